"""Custom commands in the dashboard: keys, forms, confirmation, the list and saving."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest

from gridtui.exec import log
from gridtui.model import Layer, Node
from gridtui.settings import DashboardSettings, Settings
from gridtui.tui.custom.screen import CustomScreen
from gridtui.tui.kit.dialogs import ConfirmScreen
from gridtui.tui.kit.forms import FieldInput, FormScreen, MenuScreen

from ..fakes.fleet import FakeFleet
from ..screens import WIDE, make_dashboard, notices, screen_text, until, wait_for_start
from ..spy import read_only


def fleet_with(**command: object) -> FakeFleet:
    return FakeFleet(2, settings=Settings(dashboard=DashboardSettings(commands={"mine": {"key": "f6", **command}})))


@pytest.mark.quick
async def test_a_key_asks_for_parameters_and_confirms_the_final_command() -> None:
    fleet = fleet_with(
        command="show {node} {unit} {level}", parameters={"unit": "", "level": ["err", "info"]}, confirm=True
    )
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("asterisk", "f6")
        await until(pilot, lambda: "unit needs a value" in screen_text(app))
        await pilot.press(*"a b", "down", "right", "enter")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        assert "gpu02: show gpu02 'a b' info" in screen_text(app) and not fleet.ran
        await pilot.press("y")
        await until(pilot, lambda: "mine: show {node} 'a b' info  ● 2 ok" in screen_text(app))
        await pilot.press("A", "r")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen) and "show db01 'a b' info" in screen_text(app))
    assert log.read_last() is None  # `exec --retry-failed` would run the label
    assert [(entry.kind, entry.names) for entry in app.context.activity.entries() if entry.kind != "job"] == [
        ("custom", ("db01", "gpu02"))
    ]


@pytest.mark.invariant
async def test_commands_are_listed_everywhere_and_refused_in_read_only_mode() -> None:
    fleet = fleet_with(command="id", description="Show [/]ids")
    app = make_dashboard(fleet)
    async with app.run_test(size=(160, 120)) as pilot:
        await wait_for_start(app, pilot)
        assert [one.word for one in app.commands.complete("custom m")] == ["mine"]
        for keys in (["exclamation_mark"], ["question_mark"], ["ctrl+p", *"mine"]):
            await pilot.press(*keys)
            await until(pilot, lambda: "Show [/]ids" in screen_text(app))
            await pilot.press("escape")
            await until(pilot, lambda: app.screen is app.fleet_screen)
        await pilot.press("X")
        await until(pilot, lambda: isinstance(app.screen, MenuScreen))
        await pilot.press("f6")
        await until(pilot, lambda: "● 1 ok" in screen_text(app))
        read_only(fleet)
        await pilot.press("escape", "f6")
        await until(pilot, lambda: "read-only" in notices(app))
        assert [task.command_for("db01") for task, _ in fleet.ran] == ["id"]


async def test_save_run_edit_and_delete() -> None:
    app = make_dashboard(FakeFleet(2))
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("x", *"du {d}", "f4")
        await until(pilot, lambda: "stays as text: {d}" in screen_text(app))
        app.screen.query(FieldInput)[2].value = "d=/var|'/a b'"
        await pilot.press(*"du", "enter")
        await until(pilot, lambda: "saved du" in notices(app))
    app = make_dashboard(FakeFleet(2))
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("exclamation_mark", "e", "2", "enter")
        await until(pilot, lambda: isinstance(app.screen, CustomScreen) and "du2" in screen_text(app))
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, FormScreen))
        await pilot.press("right", "enter")
        await until(pilot, lambda: "du2: du '/a b'  ● 1 ok" in screen_text(app))
        await pilot.press("escape", "d", "y")
        await until(pilot, lambda: "press n to save a command" in screen_text(app))


@pytest.mark.parametrize(("placeholder", "lines"), [("{nodes}", ["db01 gpu02"]), ("{node}", ["db01", "gpu02"])])
async def test_local_commands(placeholder: str, lines: list[str], tmp_path: Path) -> None:
    fleet = fleet_with(command=f"echo {placeholder} >> {{file}}", local=True, parameters={"file": ""})
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("asterisk")
        app.commands.run(app.commands.parse(f"custom mine file='{tmp_path}/a b'"))
        await until(pilot, lambda: f"● {len(lines)} ok" in screen_text(app) and not app.navigator.running())
        assert "Results on this machine" in screen_text(app) and not fleet.ran
    assert sorted((tmp_path / "a b").read_text().splitlines()) == lines


@pytest.mark.quick
async def test_terminal_commands_run_in_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    app = make_dashboard(fleet_with(command="test {node} = db01", terminal=True))
    outputs = []

    async def run(argv: Sequence[str]) -> int:
        process = await asyncio.create_subprocess_exec(*argv, stdin=-1, stdout=-1)
        outputs.append((await process.communicate(b"\n"))[0].decode())
        return await process.wait()

    monkeypatch.setattr(app.context.shells, "run_foreground", run)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("asterisk", "f6")
        await until(pilot, lambda: "gpu02: exit 1" in notices(app))
        assert outputs[0] == "db01 ❯ test db01 = db01\n\n[exit 0] press Enter to continue "
        (entry,) = app.context.activity.entries()
        assert (entry.status_counts, entry.failed) == ((("failed", 1), ("done", 1)), ("gpu02",))


async def test_a_failing_gateway_does_not_widen_the_selection() -> None:
    racks = [Node(f"rack{number}", f"198.18.9.{number}", parent="gate") for number in (2, 3, 4)]
    fleet = FakeFleet(2, [Node("gate", "198.18.9.1"), *racks])
    fleet.advance(3)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        view = app.fleet_screen.nodes
        await pilot.press("home", *["down"] * view.lines.index("rack3"))
        for name in ("gate", "rack2", "rack3", "rack4"):
            fleet.fail(name, Layer.TCP, "no answer")
        await until(pilot, lambda: "3 nodes" in screen_text(app) and view.headers)
        assert app.fleet_screen.targets == ["rack3"]
        await pilot.press("z")
        await until(pilot, lambda: app.fleet_screen.targets == ["rack2", "rack3", "rack4"])
        view.grouping = "state"
        view.order()
        view.action_fold_all()
        assert {key.partition("/")[0] for key in view.folded} == {"state"}  # saved views store these keys
