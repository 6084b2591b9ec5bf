"""The node screen: panels, processes, signals, journals, containers and problems."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from textual.pilot import Pilot

from gridtui.errors import ShellError
from gridtui.model import Layer, Node, Reach, Reason, RoundTrips, State, Status, Unsupported, Verdict
from gridtui.model import PingMethod as Method
from gridtui.monitor.health import Range, ReasonDetail
from gridtui.monitor.probes import Containers, Journal, Process
from gridtui.monitor.probes.cpu import Core
from gridtui.playbooks.uses import parse_uses
from gridtui.settings import GuardSettings, Settings
from gridtui.tui.app import Dashboard
from gridtui.tui.fleet.screen import FleetScreen
from gridtui.tui.kit.dialogs import ConfirmScreen, SecretScreen
from gridtui.tui.kit.text import StyledText, width
from gridtui.tui.node import panels, processes, system_panels
from gridtui.tui.node.panel_text import LazyRows, PanelData, PanelRow, filter_rows, find_row
from gridtui.tui.node.problems import problem_rows
from gridtui.tui.node.processes import SignalScreen
from gridtui.tui.node.query import LOADING, NodeQuery, QueryResult
from gridtui.tui.node.resource_panels import format_cores
from gridtui.tui.node.screen import NodeScreen
from gridtui.tui.node.widgets import ExpandedLines, ExpandedPanel, MinorPanel, NodeOverview, NodePanel

from ..fakes.fleet import START, FakeFleet, mixed_fleet
from ..screens import make_dashboard, notices, screen_text, table, until, wait_for_start

SIZE = (120, 40)


async def page(pilot: Pilot[int], app: Dashboard, name: str = "") -> NodeScreen:
    """The page of a node, opened from the table."""
    await wait_for_start(app, pilot)
    table(app).seek(name or next(iter(app.context.fleet.nodes)))
    await pilot.press("enter")
    await until(pilot, lambda: isinstance(app.screen, NodeScreen) and app.screen.query(NodeOverview))
    screen = app.screen
    assert isinstance(screen, NodeScreen)
    return screen


def rows_of(app: Dashboard) -> list[str]:
    lines = app.screen.query_one(ExpandedLines)
    return ["".join(words for words, _ in row.parts) for row in lines.rows]


UNHEALTHY = "web03"


# ---- the panels ----


@pytest.mark.parametrize("size", [(80, 24), (120, 40), (200, 60), (40, 10), (20, 5)])
async def test_all_panels_are_shown_and_fit(size: tuple[int, int]) -> None:
    app = make_dashboard()
    async with app.run_test(size=size) as pilot:
        screen = await page(pilot, app, UNHEALTHY)
        await until(pilot, lambda: screen.query_one("#panel-cpu").size.width)
        shown = [panel for panel in screen.query(NodePanel) if panel.display]
        assert {panel.spec.name for panel in shown} >= {
            "why",
            "cpu",
            "memory",
            "pressure",
            "disks",
            "events",
            "absent",
        }
        for panel in shown:
            assert panel.region.right <= size[0]
        closed = [panel for panel in shown if isinstance(panel, MinorPanel) and not panel.has_class("-open")]
        assert {panel.region.height for panel in closed} == {1}
        assert len({panel.region.x for panel in closed}) == (2 if size[0] >= 110 else 1)


@pytest.mark.parametrize("size", [(80, 24), (120, 35)])
async def test_the_problem_comes_before_the_plots_and_processes(size):
    app = make_dashboard()
    async with app.run_test(size=size) as pilot:
        await page(pilot, app, UNHEALTHY)
        in_order = ("used by ada", "◆ /var is 97 % full", "critical above 95 %", "d disk usage", " CPU ", "postgres")
        await until(pilot, lambda: all(words in screen_text(app) for words in in_order))
        positions = [screen_text(app).index(words) for words in in_order]
        assert positions == sorted(positions)
        assert "rule " not in screen_text(app)


async def test_a_minor_panel_is_open_only_while_it_has_a_problem():
    app = make_dashboard(fleet := FakeFleet(3))
    fleet.advance(4)
    async with app.run_test(size=SIZE) as pilot:
        screen = await page(pilot, app)
        panel = screen.query_one("#panel-filesystems")
        await until(pilot, lambda: panel.region.height == 1)
        fleet.violate(screen.node, ("disk", State.CRITICAL, "/ is 97 % full", 97.0))
        await until(pilot, lambda: panel.region.height == 3 and "MB free" in screen_text(app))
        assert screen.query_one("#minor").children[0] is panel
        fleet.violate(screen.node)
        await until(pilot, lambda: panel.region.height == 1 and "MB free" not in screen_text(app))


async def test_a_click_on_a_closed_panel_opens_it_with_its_plot():
    app = make_dashboard()
    async with app.run_test(size=SIZE) as pilot:
        await page(pilot, app, "web06")
        await until(pilot, lambda: "/s received" in screen_text(app))
        await pilot.click("#panel-network")
        await until(pilot, lambda: "eno1" in screen_text(app) and "Network  rx" in screen_text(app))


async def test_the_history_of_a_node_without_a_sample_can_be_opened():
    app = make_dashboard(fleet := mixed_fleet(12, ticks=4))
    history = fleet.copy_histories(["web06"], {"net.rx", "net.tx"})
    fleet.copy_histories = lambda names, wanted: dict.fromkeys(names, history["web06"])
    fleet.fail("web06", Layer.TCP, "connection refused")
    fleet.fakes["web06"].sample = None
    async with app.run_test(size=SIZE) as pilot:
        await page(pilot, app, "web06")
        await until(pilot, lambda: "Network           only history" in screen_text(app))


async def test_processes_are_asked_for_with_the_first_sample(monkeypatch):
    monkeypatch.setattr("gridtui.tui.node.screen.PROCESS_INTERVAL", 3600.0)
    app = make_dashboard(fleet := FakeFleet(3))
    async with app.run_test(size=SIZE) as pilot:
        await page(pilot, app)
        assert "postgres" not in screen_text(app)
        fleet.advance(1)
        await until(pilot, lambda: "postgres" in screen_text(app))


async def test_a_frozen_node_keeps_its_dated_process_list():
    app = make_dashboard(fleet := mixed_fleet(12, ticks=4))
    dated = time.strftime("as of %H:%M:%S", time.gmtime(fleet.now))
    async with app.run_test(size=SIZE) as pilot:
        await page(pilot, app, "web06")
        await until(pilot, lambda: "postgres" in screen_text(app))
        assert dated not in screen_text(app)
        fleet.now += 60
        fleet.fail("web06", Layer.SHELL, "no sample for 60 s")
        for _ in range(2):  # also after a visit to the table
            await until(pilot, lambda: dated in screen_text(app) and "postgres" in screen_text(app))
            assert {role for row in app.screen.query_one("#panel-processes")._lines[1:] for _, role in row} == {"faint"}
            await pilot.press("escape")
            await page(pilot, app, "web06")


async def test_a_user_without_a_terminal_is_listed() -> None:
    fleet = mixed_fleet(12, ticks=4)
    fleet.list_uses = lambda name: asyncio.sleep(0, parse_uses("process ann runs sleep\nend"))
    app = make_dashboard(fleet)
    async with app.run_test(size=(200, 60)) as pilot:
        await page(pilot, app, "web06")
        await until(pilot, lambda: "used by ada, ann" in screen_text(app))
        await pilot.click("#panel-users")
        await until(pilot, lambda: "ann runs sleep" in screen_text(app))


async def test_empty_panels_are_hidden() -> None:
    app = make_dashboard()
    async with app.run_test(size=SIZE) as pilot:
        screen = await page(pilot, app, "web06")
        await until(pilot, lambda: screen.query_one("#panel-cpu").size.width)
        for name in ("why", "gpus", "units", "containers", "jobs"):
            assert not screen.query_one(f"#panel-{name}").display, name
        screen._expand("absent")
        await until(pilot, lambda: "no nvidia-smi" in screen_text(app))


async def test_a_panel_is_rebuilt_only_when_its_data_changes() -> None:
    fleet = mixed_fleet(12, ticks=4)
    app = make_dashboard(fleet)
    async with app.run_test(size=SIZE) as pilot:
        screen = await page(pilot, app, "web06")
        await until(pilot, lambda: screen.query_one("#panel-cpu").size.width)
        built: list[str] = []

        def spy(panel: NodePanel) -> None:
            before = panel.show

            def show(make: Callable[[int], Sequence[StyledText]]) -> None:
                built.append(panel.spec.name)
                before(make)

            panel.show = show  # type: ignore[method-assign]

        for panel in screen.query(NodePanel):
            spy(panel)
        screen.update_view(False)
        screen.update_view(True)
        assert built == []
        fleet.advance(1)
        await until(pilot, lambda: "cpu" in built)
        assert {"facts", "inventory", "events", "why"}.isdisjoint(built)


async def test_tab_selects_a_panel_and_enter_expands_it() -> None:
    app = make_dashboard()
    async with app.run_test(size=SIZE) as pilot:
        screen = await page(pilot, app, UNHEALTHY)
        await until(pilot, lambda: screen.query_one("#panel-cpu").size.width)
        assert isinstance(app.focused, NodeOverview)
        await pilot.press("tab")
        assert isinstance(app.focused, NodePanel)
        assert app.focused.spec.name == "why"
        await pilot.press("tab", "enter")
        await until(pilot, lambda: isinstance(app.focused, ExpandedLines))
        assert app.screen.query_one(ExpandedPanel).spec is not None
        assert not screen.query_one(NodeOverview).display
        assert screen.subview == "processes"
        await pilot.press("escape")
        await until(pilot, lambda: isinstance(app.focused, NodePanel) and screen.query_one(NodeOverview).display)
        assert app.focused.spec.name == "processes"
        await pilot.press("escape")
        await until(pilot, lambda: isinstance(app.screen, FleetScreen))


async def test_the_overview_scrolls_with_list_keys() -> None:
    app = make_dashboard()
    async with app.run_test(size=(80, 24)) as pilot:
        screen = await page(pilot, app, UNHEALTHY)
        body = screen.query_one(NodeOverview)
        await until(pilot, lambda: body.max_scroll_y > 10)
        for key, line in (
            ("j", 1),
            ("down", 2),
            ("k", 1),
            ("g", 0),
            ("G", body.max_scroll_y),
            ("home", 0),
            ("pagedown", body.size.height - 1),
            ("pageup", 0),
        ):
            await pilot.press(key)
            await until(pilot, lambda: body.scroll_offset.y == line)  # noqa: B023 - waited for at once


async def test_an_expanded_panel_updates() -> None:
    fleet = mixed_fleet(12, ticks=4)
    app = make_dashboard(fleet)
    async with app.run_test(size=SIZE) as pilot:
        screen = await page(pilot, app, UNHEALTHY)
        screen._expand("events")
        await until(pilot, lambda: rows_of(app))
        count = len(rows_of(app))
        fleet.note(UNHEALTHY, "something [b]else[/]")
        await until(pilot, lambda: len(rows_of(app)) == count + 1)
        assert "something [b]else[/]" in screen_text(app)


@pytest.mark.quick
async def test_lines_are_filtered() -> None:
    fleet = mixed_fleet(12, ticks=4)
    app = make_dashboard(fleet)
    async with app.run_test(size=SIZE) as pilot:
        await page(pilot, app)
        await pilot.press("p")
        await until(pilot, lambda: len(rows_of(app)) == 3)
        await pilot.press("slash", *"ada", "enter")
        await until(pilot, lambda: len(app.screen.query_one(ExpandedLines).rows) == 1)
        assert "1 of 3 match ada" in screen_text(app)
        assert isinstance(app.focused, ExpandedLines)
        await pilot.press("escape")
        await until(pilot, lambda: len(app.screen.query_one(ExpandedLines).rows) == 3)
        await pilot.press("escape")
        await until(pilot, lambda: app.screen.query_one(NodeOverview).display)


async def test_the_filter_applies_to_the_focused_panel() -> None:
    app = make_dashboard()
    async with app.run_test(size=SIZE) as pilot:
        screen = await page(pilot, app, UNHEALTHY)
        await until(pilot, lambda: screen.query_one("#panel-filesystems").size.width)
        await pilot.press("slash")
        await until(pilot, lambda: "select a panel with Tab" in notices(app))
        screen.set_focus(screen.query_one("#panel-filesystems"))
        await pilot.press("slash", *"efi")
        await until(pilot, lambda: len(app.screen.query_one(ExpandedLines).rows) == 1)


async def test_switching_nodes_resets_queries() -> None:
    app = make_dashboard()
    async with app.run_test(size=SIZE) as pilot:
        screen = await page(pilot, app)
        await pilot.press("p")
        await until(pilot, lambda: len(rows_of(app)) == 3)
        app.context.fleet.processes = app.context.fleet.processes[:1]
        await pilot.press("right_square_bracket")
        await until(pilot, lambda: screen.query_one(NodeOverview).display)
        assert len(screen._processes.result.value or ()) <= 1


# ---- processes ----


async def test_processes_are_sorted() -> None:
    app = make_dashboard()
    async with app.run_test(size=SIZE) as pilot:
        await page(pilot, app)
        await pilot.press("p")
        await until(pilot, lambda: len(rows_of(app)) == 3)

        def pids() -> list[int]:
            return [int(line.split()[0]) for line in rows_of(app)]

        assert pids() == [4021, 33, 812]
        for key, order in (
            ("greater_than_sign", [812, 4021, 33]),  # memory
            ("greater_than_sign", [4021, 33, 812]),  # time
            ("greater_than_sign", [33, 812, 4021]),  # number
            ("greater_than_sign", [33, 812, 4021]),  # name
            ("r", [4021, 812, 33]),
            ("less_than_sign", [33, 812, 4021]),
        ):
            await pilot.press(key)
            await until(pilot, lambda: pids() == order)  # noqa: B023 - waited for at once
        assert "▲PID" in screen_text(app)


async def test_the_cursor_stays_on_its_process() -> None:
    fleet = mixed_fleet(12, ticks=4)
    app = make_dashboard(fleet)
    async with app.run_test(size=SIZE) as pilot:
        screen = await page(pilot, app)
        await pilot.press("p")
        await until(pilot, lambda: len(rows_of(app)) == 3)
        await pilot.press("down")
        assert app.screen.query_one(ExpandedLines).key == "33.12"
        fleet.processes.insert(1, Process(99, "new", "root", "R", 50.0, 0, 1.0, 1, 0, 1, 5))
        screen._query_processes()
        await until(pilot, lambda: len(rows_of(app)) == 4)
        assert app.screen.query_one(ExpandedLines).key == "33.12"


async def test_only_visible_processes_are_formatted(monkeypatch: pytest.MonkeyPatch) -> None:
    fleet = mixed_fleet(12, ticks=4)
    fleet.processes[:] = [Process(n, f"p{n}", "root", "S", n / 100, n, 1.0, 1, 0, 1, n) for n in range(2, 5000)]
    built = 0
    before = processes._format_line

    def line(*words: Any) -> StyledText:
        nonlocal built
        built += 1
        return before(*words)

    monkeypatch.setattr(processes, "_format_line", line)
    app = make_dashboard(fleet)
    async with app.run_test(size=SIZE) as pilot:
        screen = await page(pilot, app)
        await pilot.press("p")
        await until(pilot, lambda: app.screen.query_one(ExpandedLines).count == 4998)
        await pilot.press("G")
        await until(pilot, lambda: app.screen.query_one(ExpandedLines).key == "2.2")
        fleet.processes.append(Process(9999, "new", "root", "S", 99.0, 1, 1.0, 1, 0, 1, 9))
        screen._query_processes()
        await until(pilot, lambda: app.screen.query_one(ExpandedLines).count == 4999)
        assert app.screen.query_one(ExpandedLines).key == "2.2"
        assert built < 1000


async def signal(pilot: Pilot[int], app: Dashboard, *keys: str) -> None:
    """Select a signal with `keys` and wait for the confirmation dialog."""
    await pilot.press("K")
    await until(pilot, lambda: isinstance(app.screen, SignalScreen) and "terminate gracefully" in screen_text(app))
    await pilot.press(*keys, "enter")
    await until(pilot, lambda: isinstance(app.screen, ConfirmScreen) and "Send " in screen_text(app))


async def test_a_signal_is_selected_and_confirmed() -> None:
    fleet = mixed_fleet(12, ticks=4)
    app = make_dashboard(fleet)
    async with app.run_test(size=SIZE) as pilot:
        node = (await page(pilot, app)).node
        await pilot.press("K")
        await until(pilot, lambda: "no process selected" in notices(app))
        await pilot.press("p")
        await until(pilot, lambda: len(rows_of(app)) == 3)
        await pilot.press("G")
        await signal(pilot, app, "down")
        asked = screen_text(app)
        assert "812 ada-shell of ada" in asked
        assert "KILL: kill immediately" in asked
        assert "sudo" not in asked
        await pilot.press("n")
        await until(pilot, lambda: "nothing was sent" in notices(app))
        assert fleet.signals == []
        await signal(pilot, app, "down")
        await pilot.press("y")
        await until(pilot, lambda: fleet.signals == [(node, 812, "KILL", False)])
        await until(pilot, lambda: len(rows_of(app)) == 2)


async def test_another_users_process_is_signalled_with_sudo() -> None:
    fleet = mixed_fleet(12, ticks=4)
    app = make_dashboard(fleet)
    async with app.run_test(size=SIZE) as pilot:
        node = (await page(pilot, app)).node
        await pilot.press("p")
        await until(pilot, lambda: len(rows_of(app)) == 3)
        await signal(pilot, app)
        assert "with sudo" in screen_text(app)
        await pilot.press("y")
        await until(pilot, lambda: isinstance(app.screen, SecretScreen))
        await pilot.press(*"s3cret", "enter")
        await until(pilot, lambda: fleet.secret == "s3cret" and fleet.signals == [(node, 4021, "TERM", True)])


async def test_an_exited_process_is_reported() -> None:
    fleet = mixed_fleet(12, ticks=4)
    app = make_dashboard(fleet)
    async with app.run_test(size=SIZE) as pilot:
        await page(pilot, app)
        await pilot.press("p")
        await until(pilot, lambda: len(rows_of(app)) == 3)
        await pilot.press("G")
        await signal(pilot, app)
        fleet.processes.clear()
        await pilot.press("y")
        await until(pilot, lambda: "not sent: the process has exited" in notices(app))


@pytest.mark.invariant
async def test_read_only_sends_nothing() -> None:
    fleet = mixed_fleet(12, ticks=4, settings=Settings(guard=GuardSettings(read_only=True)))
    app = make_dashboard(fleet)
    async with app.run_test(size=SIZE) as pilot:
        await page(pilot, app)
        await pilot.press("p")
        await until(pilot, lambda: len(rows_of(app)) == 3)
        await pilot.press("K")
        await until(pilot, lambda: "read-only" in notices(app))
        assert isinstance(app.screen, NodeScreen)
        assert fleet.signals == []


# ---- units and containers ----


async def test_enter_on_a_failed_unit_shows_the_end_of_its_journal() -> None:
    app = make_dashboard()
    async with app.run_test(size=SIZE) as pilot:
        screen = await page(pilot, app, UNHEALTHY)
        await until(pilot, lambda: screen.query_one("#panel-units").display)
        screen.set_focus(screen.query_one("#panel-units"))
        await pilot.press("enter")
        await until(pilot, lambda: "certbot.service" in screen_text(app) and screen._expanded == ["units"])
        await pilot.press("enter")
        await until(pilot, lambda: "[b]try[/] 59 failed" in screen_text(app))
        assert "Journal of certbot.service" in screen_text(app)
        await pilot.press("g")
        await until(pilot, lambda: "failed, exit-code, status 1" in screen_text(app))
        await pilot.press("escape")
        await until(pilot, lambda: screen._expanded == ["units"])
        await pilot.press("enter", "escape", "escape")
        await until(pilot, lambda: not screen._expanded)


async def test_an_unreadable_journal_shows_the_reason() -> None:
    fleet = mixed_fleet(12, ticks=4)
    fleet.journals.clear()
    app = make_dashboard(fleet)
    async with app.run_test(size=SIZE) as pilot:
        screen = await page(pilot, app, UNHEALTHY)
        await until(pilot, lambda: screen.query_one("#panel-units").display)
        screen._expand("units")
        await until(pilot, lambda: len(rows_of(app)) > 0)
        await pilot.press("enter")
        error = (await fleet.journal(UNHEALTHY, "certbot.service")).error
        await until(pilot, lambda: error and error in screen_text(app))


async def test_containers_are_queried_on_demand() -> None:
    app = make_dashboard()
    async with app.run_test(size=SIZE) as pilot:
        screen = await page(pilot, app)
        assert not screen.query_one("#panel-containers").display
        await pilot.press("c")
        await until(pilot, lambda: "web-[b]1[/]" in screen_text(app))
        assert (await app.context.fleet.containers(screen.node)).errors[0] in screen_text(app)
        await pilot.press("escape")
        await until(pilot, lambda: screen.query_one("#panel-containers").display)
        await pilot.press("c", "c")
        await until(pilot, lambda: not screen.query_one("#panel-containers").display and not screen._expanded)


# ---- the pure parts ----


@pytest.mark.parametrize("cells", [20, 38, 60, 120, 198])
@pytest.mark.parametrize("number", [1, 2, 64, 128, 1024])
@pytest.mark.parametrize("whole", [True, False])
def test_any_number_of_cores(number: int, cells: int, whole: bool) -> None:
    lines = format_cores([Core(n, None if n % 7 == 3 else n % 101) for n in range(number)], cells, whole)
    content = "".join(words for parts in lines for words, _ in parts)
    assert all(sum(width(words) for words, _ in parts) <= max(cells, 20) + 2 for parts in lines)
    if whole:
        assert content.count("%") == len([n for n in range(number) if n % 7 != 3])
    else:
        assert len(lines) <= max(8, -(-number // (max(1, (cells - 5) // 9) * 8)))


def a_view(*grounds: ReasonDetail) -> PanelData:
    reasons = tuple(capabilities.reason for capabilities in grounds)
    verdict = Verdict("a", State.CRITICAL, START, reasons=reasons)
    status = Status(Node("a", "198.18.0.1"), Reach(START), RoundTrips(Method.ICMP), verdict)
    return PanelData(status, START + 185, grounds)


@pytest.mark.parametrize(
    ("capabilities", "words"),
    [
        (
            ReasonDetail(Reason("disk", State.CRITICAL, "/ is full", START, 97.0), Range.parse("95"), 1.0, 0, 5),
            "critical above 95 %; for 3m",
        ),
        (
            ReasonDetail(
                Reason("mem.free", State.WARNING, "little", START, 2**30), Range.parse("8G:", "B"), None, 2, 5
            ),
            "warning below 8.0 GB; for 3m; 2 of 5 samples in a row are healthy",
        ),
        (
            ReasonDetail(Reason("clock", State.WARNING, "off", START, 2.5, soft=True), Range.parse("-1:1"), 0.2, 3, 5),
            "warning below -1 s or above 1 s; for 3m; pending: 3 of 5 samples in a row",
        ),
        (
            ReasonDetail(Reason("load", State.WARNING, "odd", START, 5.0), Range.parse("@4:6"), None, 0, 1),
            "warning from 4 up to 6; for 3m",
        ),
        (ReasonDetail(Reason("flapping", State.WARNING, "comes and goes", START)), "for 3m"),
        (
            ReasonDetail(Reason("oom.kills", State.WARNING, "killed", START, 1.0), Range.parse("0"), None, 0, 1),
            "for 3m",
        ),
    ],
)
def test_problems_show_their_threshold_and_when_expanded_their_rule(capabilities: ReasonDetail, words: str) -> None:
    rows = problem_rows(a_view(capabilities), 200)
    assert capabilities.reason.text in "".join(part for part, _ in rows[0].parts)
    assert "".join(part for part, _ in rows[1].parts).strip() == words
    expanded_rows = problem_rows(replace(a_view(capabilities), expanded=True), 200)
    assert expanded_rows[1].parts[0][0].endswith(f"; rule {capabilities.reason.rule}")


@given(st.integers(1, 100), st.lists(st.text(max_size=4), max_size=3))
def test_lazy_rows_filter_like_plain_rows(count: int, words: list[str]) -> None:
    items = [f"{n} é[b]{n % 3}" for n in range(count)]
    later = LazyRows(items, lambda one: ((one, "text"),), lambda one: one, lambda one: one)
    plain = [PanelRow(((one, "text"),), one) for one in items]
    lower = [word.lower() for word in words]
    assert list(filter_rows(later, lower)) == list(filter_rows(plain, lower))
    assert len(later) == count
    assert list(later[:3]) == plain[:3]
    assert find_row(later, items[-1]) == find_row(plain, items[-1]) == items.index(items[-1])
    assert find_row(later, "nowhere") is None


def test_process_sort_orders() -> None:
    found = FakeFleet(1).processes
    assert [one.pid for one in processes.sort_processes(found, "mem", False)] == [812, 4021, 33]
    assert [one.pid for one in processes.sort_processes(found, "pid", True)] == [4021, 812, 33]
    for cells in (20, 40, 55, 80, 200):
        view = PanelData(a_view().status, START, processes=QueryResult(tuple(found)))
        assert all(width("".join(part for part, _ in row.parts)) for row in processes.process_rows(view, cells))


def test_no_containers() -> None:
    status = a_view().status

    def render(found: Containers) -> str:
        view = PanelData(status, START, containers=QueryResult(found))
        spec = next(spec for spec in panels.PANELS if spec.name == "containers")
        return "\n".join("".join(part for part, _ in row.parts) for row in spec.rows(view, 80))

    assert render(Containers()) == "neither docker nor podman is installed"
    assert render(Containers(engines=("podman",))) == "podman: no containers"
    assert render(Containers(errors=("docker: the daemon is not running",))) == "docker: the daemon is not running"


def test_a_hostile_journal_is_plain_text_in_lines_that_fit() -> None:
    answer = Journal("a.service", {"ActiveState": "failed"}, ("2026 [red]x[/] " + "y" * 300, "データ" * 40))
    for row in system_panels.journal_rows(answer, 60):
        assert sum(width(words) for words, _ in row.parts) <= 62


def test_nothing_is_unsupported_before_the_first_sample() -> None:
    status = a_view().status
    assert system_panels.format_unsupported(status, 60) == []
    assert Unsupported("no GPU").why


async def test_a_reset_query_ignores_a_late_result() -> None:
    received: list[QueryResult | None] = []
    query = NodeQuery(lambda: received.append(query.result))
    gate = asyncio.Event()

    async def slow() -> int:
        await gate.wait()
        return 1

    async def refused() -> int:
        raise ShellError("[b]no[/]\x1b[2J")

    asking = asyncio.create_task(query.run(slow))
    await asyncio.sleep(0)
    await query.run(refused)  # one query at a time
    assert received == [LOADING]
    query.reset()
    gate.set()
    await asking
    assert query.result is None
    await query.run(refused)
    assert query.result == QueryResult(message="[b]no[/]·[2J")
