"""Table, map and board share the cursor, filter, marks and order."""

from __future__ import annotations

import pytest

from gridtui.errors import UsageError
from gridtui.model import Layer
from gridtui.tui.app import Dashboard
from gridtui.tui.fleet.heat_map import HeatMap
from gridtui.tui.fleet.metrics import METRICS
from gridtui.tui.fleet.views import LAYOUTS
from gridtui.tui.node.screen import NodeScreen

from ..fakes.fleet import FakeFleet
from ..screens import WIDE, make_dashboard, notifications, screen_text, table, until, wait_for_start


def layout(app: Dashboard) -> str:
    return app.fleet_screen.nodes.layout


async def test_keys() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        seen = [layout(app)]
        for _ in LAYOUTS:
            await pilot.press("v")
            seen.append(layout(app))
        assert seen == [*LAYOUTS, LAYOUTS[0]]
        await pilot.press("2")
        assert layout(app) == "map"
        assert app.focused is app.fleet_screen.query_one(HeatMap)
        await until(pilot, lambda: "STATE" not in screen_text(app))
        await pilot.press("m")
        pane = app.fleet_screen.nodes.metric_pane
        assert pane is not None and pane.metric == METRICS[1]
        await until(pilot, lambda: METRICS[1].title in screen_text(app))
        await pilot.press("3")
        assert layout(app) == "board"
        await pilot.press("1", "m")
        assert layout(app) == "table"
        assert notifications(app)[-1].startswith("switch to the map or the board")


async def test_the_cursor_the_filter_the_marks_and_the_folds_are_shared() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("down", "down", "down")
        here = table(app).node
        for key in ("2", "3", "1"):
            await pilot.press(key)
            assert app.fleet_screen.nodes.pane.node == here
        await pilot.press("2", "space")
        assert app.context.marks.names == [here]
        beside = app.fleet_screen.nodes.pane.node
        assert beside != here  # the cursor advances
        await pilot.press("1")
        assert table(app).node == beside
        await pilot.press("2", "slash", *"gpu", "enter")
        await until(pilot, lambda: app.focused is app.fleet_screen.nodes.body)
        assert app.fleet_screen.nodes.pane.names and all(
            name.startswith("gpu") for name in app.fleet_screen.nodes.pane.names
        )
        assert app.fleet_screen.targets == [here]
        await pilot.press("escape", "u", "Z")
        assert app.fleet_screen.nodes.pane.names == []
        await pilot.press("3")
        assert app.fleet_screen.nodes.pane.names == []
        await pilot.press("Z")
        assert len(app.fleet_screen.nodes.pane.names) == len(app.context.fleet.nodes)


@pytest.mark.parametrize("key", ["1", "2", "3"])
async def test_the_selection_survives_layout_and_state_changes(key: str) -> None:
    fleet = FakeFleet(12)
    fleet.advance(2)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("2" if key == "1" else "1", "down", "right", "j")
        here = app.fleet_screen.nodes.pane.node
        await pilot.press(key)
        for name in list(fleet.nodes)[-3:]:
            fleet.fail(name, Layer.TCP, "refused")
        await until(pilot, lambda: "✖ 3 down" in screen_text(app))
        assert app.fleet_screen.nodes.pane.node == here


@pytest.mark.parametrize("key", ["2", "3"])
async def test_node_pages_follow_the_order_of_each_layout(key: str) -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press(key)
        names = app.fleet_screen.nodes.shown
        app.fleet_screen.nodes.pane.seek(names[1])
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, NodeScreen) and app.screen.node == names[1])
        await pilot.press("right_square_bracket", "escape")
        await until(pilot, lambda: app.screen is app.fleet_screen)
        assert app.fleet_screen.nodes.pane.node == names[2]


async def test_tiles_stay_at_their_places_unless_they_are_sorted_on_purpose() -> None:
    fleet = FakeFleet(12)
    fleet.advance(2)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("2")
        fleet.fail(list(fleet.nodes)[-1], Layer.TCP, "refused")
        await until(pilot, lambda: "✖ 1 down" in screen_text(app))
        assert app.fleet_screen.nodes.pane.names == list(fleet.nodes)
        app.fleet_screen.nodes.command_sort("cpu")
        assert app.fleet_screen.nodes.pane.names != list(fleet.nodes)


async def test_commands() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        screen = app.fleet_screen
        screen.nodes.command_layout("map temp")
        assert screen.nodes.metric_pane is not None and screen.nodes.metric_pane.metric.name == "temp"
        screen.nodes.command_layout("table")
        assert layout(app) == "table"
        for words in ("mapp", "", "map cpuu", "board posture", "table cpu"):
            with pytest.raises(UsageError):
                screen.nodes.command_layout(words)


@pytest.mark.parametrize("size", [(80, 24), (120, 40), (200, 60), (40, 10), (20, 5)])
async def test_every_layout_at_any_size(size: tuple[int, int]) -> None:
    app = make_dashboard()
    async with app.run_test(size=size) as pilot:
        await wait_for_start(app, pilot)
        for key in ("2", "u", "m", "3", "m", "down", "Z", "z", "1", "2"):
            await pilot.press(key)
        await pilot.resize_terminal(20, 5)
        await pilot.press("3", "j", "2", "l", "space", "1", "k")
        await pilot.resize_terminal(*WIDE)
        await until(pilot, lambda: "● " in screen_text(app) and app.size.width == WIDE[0])
        assert len(app.fleet_screen.nodes.shown) == len(app.context.fleet.nodes)


@pytest.mark.parametrize("key", ["1", "2", "3"])
async def test_actions_apply_to_the_cursor_of_the_visible_layout(key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    app = make_dashboard()
    opened: list[list[str]] = []
    monkeypatch.setattr(app.context.shells, "open", opened.append)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press(key, "j", "j")
        there = app.fleet_screen.nodes.pane.node
        assert there is not None
        await pilot.press("s", "R")
        assert opened == [[there]]
        assert isinstance(app.context.fleet, FakeFleet)
        assert app.context.fleet.retried == [there]
