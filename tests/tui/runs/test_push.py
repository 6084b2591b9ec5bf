"""The push screen: keys, confirmation, progress and results."""

from __future__ import annotations

from pathlib import Path

import pytest
from textual.pilot import Pilot

from gridtui.errors import UsageError
from gridtui.push import TransferProgress, TransferResult, TransferStage, TransferStatus
from gridtui.settings import GuardSettings, Settings
from gridtui.tui.app import Dashboard
from gridtui.tui.kit.dialogs import ConfirmScreen
from gridtui.tui.kit.inputs import Prompt
from gridtui.tui.kit.text import width
from gridtui.tui.runs import paths, transfers
from gridtui.tui.runs.push_screen import PushScreen
from gridtui.tui.runs.transfers import TransferLines

from ..fakes.fleet import FakeFleet
from ..screens import WIDE, make_dashboard, notices, screen_text, until, wait_for_start

MANY = Settings(guard=GuardSettings(confirm_above=1000))


async def opened(pilot: Pilot[int], app: Dashboard) -> PushScreen:
    """The push screen over all nodes."""
    await wait_for_start(app, pilot)
    await pilot.press("asterisk", "P")
    await until(pilot, lambda: isinstance(app.screen, PushScreen) and isinstance(app.focused, Prompt))
    screen = app.screen
    assert isinstance(screen, PushScreen)
    return screen


async def fill(pilot: Pilot[int], app: Dashboard, sources: str, destination: str) -> None:
    """Fill in the form and send it."""
    app.screen.query_one("#sources", Prompt).value = sources
    await pilot.press("enter")
    app.screen.query_one("#destination", Prompt).value = destination
    await pilot.press("enter")


@pytest.mark.quick
async def test_progress_sum_and_summary(tmp_path: Path) -> None:
    (tmp_path / "a file").write_text("x")
    fleet = FakeFleet(14, settings=MANY)
    fleet.held = {"gpu02", "web03"}
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        screen = await opened(pilot, app)
        await pilot.press("f2")
        await until(pilot, lambda: "via peers" in screen_text(app))
        await fill(pilot, app, f"'{tmp_path}/a file'", "/srv/x y")
        await until(pilot, lambda: "▸ 2 running" in screen_text(app) and "7%" in screen_text(app))
        plan, names, peers = fleet.pushed[0]
        assert (plan.sources, plan.destination, peers) == ((f"{tmp_path}/a file",), "/srv/x y", True)
        assert names == tuple(fleet.nodes)
        assert "2.9M/s" in screen_text(app) and "left" in screen_text(app)
        assert "web01 feeds [b]web02[/]" in screen_text(app)
        assert "FROM" in screen_text(app)
        fleet.let_go()
        await until(pilot, lambda: not screen.running)
        await until(pilot, lambda: "● 13 ok" in screen_text(app) and "✖ 1 failed" in screen_text(app))
        table = app.screen.query_one(TransferLines)
        assert table.node == "web06"  # failures come first
        assert "no space left on device: [b]/srv·[2J" in screen_text(app)
        await pilot.press("down")
        assert "failed: web06: no space" in screen_text(app)
        await pilot.press("P")
        assert isinstance(app.focused, Prompt)
        await pilot.press("escape")
        await until(pilot, lambda: app.focused is table)
        await pilot.press("escape")
        await until(pilot, lambda: app.screen is app.fleet_screen)


@pytest.mark.parametrize(
    ("sources", "destination", "words"),
    [
        ("", "/srv", "must not be empty"),
        ("'open", "/srv", "invalid sources"),
        ("/no/such/thing", "/srv", "no such file or directory"),
        ("/etc/hostname", "~other/x", "~user is not supported"),
    ],
)
async def test_invalid_paths_are_reported(sources: str, destination: str, words: str) -> None:
    fleet = FakeFleet(3)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(pilot, app)
        await fill(pilot, app, sources, destination)
        await until(pilot, lambda: words in screen_text(app))
        assert not fleet.pushed


async def test_many_nodes_need_confirmation_and_a_push_can_be_stopped(tmp_path: Path) -> None:
    fleet = FakeFleet(14, settings=Settings(guard=GuardSettings(confirm_above=13)))
    fleet.held = set(fleet.nodes)
    app = make_dashboard(fleet)
    async with app.run_test(size=(80, 24)) as pilot:
        screen = await opened(pilot, app)
        await fill(pilot, app, str(tmp_path), "/srv")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        await pilot.press("n")
        await until(pilot, lambda: "nothing was run" in screen_text(app))
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        await pilot.press("y")
        await until(pilot, lambda: screen.running and len(fleet.pushed) == 1)
        await pilot.press("backspace")
        await until(pilot, lambda: "push running on 14" in screen_text(app))
        await pilot.press("enter", "P")  # from a node's page: it is shown as it runs
        await until(pilot, lambda: app.screen is screen and "running" in screen_text(app))
        await pilot.press("escape", "y")
        await until(pilot, lambda: not screen.running and "14 cancelled" in screen_text(app))


@pytest.mark.invariant
async def test_read_only_mode_refuses_push() -> None:
    app = make_dashboard(FakeFleet(3, settings=Settings(guard=GuardSettings(read_only=True))))
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("P")
        await until(pilot, lambda: notices(app))
        assert app.screen is app.fleet_screen


@pytest.mark.parametrize("cells", [8, 40, 76, 110, 156])
@pytest.mark.parametrize(
    ("progress", "done"),
    [
        (None, None),
        (TransferProgress("a", TransferStage.LOCKED), None),
        (TransferProgress("a", TransferStage.SENDING, 5, None, 1.0), None),
        (TransferProgress("a", TransferStage.SENDING, 5 << 40, 4 << 40, 1e12, 10**6, 4, "データ" * 20), None),
        (None, TransferResult("a", TransferStatus.OK, 0, 1, 2, 3, 4)),
        (None, TransferResult("a", TransferStatus.UNREACHABLE, layer="tcp", error="x" * 400)),
    ],
)
def test_rows_fit_their_columns(progress: TransferProgress | None, done: TransferResult | None, cells: int) -> None:
    built = "".join(words for words, _ in transfers.format_row("データ[b]\x1b", progress, done, cells))
    assert "\x1b" not in built
    assert width(built) <= max(cells + 1, 62)
    if done is None or done.ok:
        assert width(built) == width("".join(words for words, _ in transfers.format_titles(cells)))


@pytest.mark.parametrize(
    ("line", "before", "word"),
    [("", "", ""), ("a ", "a ", ""), ("a b/c", "a ", "b/c"), ("a 'b c", "a ", "b c"), ("a\\ b", "", "a b")],
)
def test_the_last_source_is_completed(line: str, before: str, word: str) -> None:
    assert paths.split_last_word(line) == (before, word)


async def test_applying_an_aborted_dry_run_needs_confirmation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def abort(*_: object, **__: object) -> None:
        raise UsageError("cannot compare")

    fleet = FakeFleet(2, settings=MANY)
    monkeypatch.setattr(fleet, "push", abort)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        screen = await opened(pilot, app)
        screen.query_one("#sources", Prompt).value = str(tmp_path)
        screen.query_one("#destination", Prompt).value = "/srv"
        await pilot.press("f3")
        await until(pilot, lambda: "cannot compare" in screen_text(app))
        await pilot.press("r")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
