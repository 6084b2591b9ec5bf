"""The fleet filter: search words, selections, errors, counts and the cursor."""

from __future__ import annotations

import pytest
from textual import events
from textual.pilot import Pilot
from textual.widgets import Input

from gridtui.model import Layer, Node, State
from gridtui.tui.app import Dashboard
from gridtui.tui.feed import DataChanged
from gridtui.tui.kit.inputs import Candidates, CompletingInput

from ..fakes.fleet import FakeFleet
from ..screens import WIDE, make_dashboard, screen_text, table, until, wait_for_start


def healthy_fleet(count: int = 40) -> FakeFleet:
    fleet = FakeFleet(count)
    fleet.advance(2)
    return fleet


def box(app: Dashboard) -> CompletingInput:
    return app.fleet_screen.query_one("#filter", CompletingInput)


async def filtered(app: Dashboard, pilot: Pilot[int], words: str) -> None:
    """Type a filter, and wait until it is in force."""
    await pilot.press("slash")
    app.post_message(events.Paste(words))
    await until(pilot, lambda: app.fleet_screen.nodes.selection == words)


async def force_update(app: Dashboard, pilot: Pilot[int]) -> None:
    """Force an update, including the order."""
    app.context.feed.invalidate()
    app.fleet_screen.nodes.ordered_at = 0.0
    app.post_message(DataChanged())
    await until(pilot, lambda: app.fleet_screen.nodes.ordered_at)


async def test_plain_words_filter_while_they_are_typed() -> None:
    fleet = healthy_fleet()
    app = make_dashboard(fleet)
    wanted = [name for name in fleet.nodes if "web0" in name]
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("end", "slash", *"web0")
        await until(pilot, lambda: table(app).names == wanted)
        assert 1 < len(wanted) < 10
        count = f"{len(wanted)} of 40 nodes"
        lines = screen_text(app).splitlines()
        assert count in lines[2] and lines[-3].rstrip().endswith(count)
        assert table(app).node == wanted[0]
        await pilot.press("enter")
        await until(pilot, lambda: app.focused is table(app))
        assert count in screen_text(app) and table(app).names == wanted


@pytest.mark.parametrize("words", ["198.18.0.1", "OSLO gpu", "site=oslo", "refused"])
async def test_address_labels_and_reasons(words: str) -> None:
    fleet = healthy_fleet()
    fleet.fail("db04", Layer.TCP, "connection refused")
    wanted = {
        "198.18.0.1": lambda node: node.address.startswith("198.18.0.1"),
        "OSLO gpu": lambda node: node.labels == {"role": "gpu", "site": "oslo"},
        "site=oslo": lambda node: node.labels["site"] == "oslo",
        "refused": lambda node: node.name == "db04",
    }[words]
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await filtered(app, pilot, words)
        assert sorted(table(app).names) == [name for name, node in sorted(fleet.nodes.items()) if wanted(node)]


async def test_a_filter_without_matches() -> None:
    fleet = healthy_fleet()
    app = make_dashboard(fleet)
    async with app.run_test(size=(80, 24)) as pilot:
        await wait_for_start(app, pilot)
        await filtered(app, pilot, "no{b]such")
        for look in ("table", "board", "map"):
            app.fleet_screen.nodes.command_layout(look)
            await until(pilot, lambda: 'no node matches "no{b]such"   Esc shows all nodes' in screen_text(app))
            assert app.fleet_screen.nodes.shown == [] and "0 of 40 nodes" in screen_text(app)
        await pilot.press("enter")
        assert "no node matches" in screen_text(app)
        await pilot.press("escape")
        await until(pilot, lambda: len(app.fleet_screen.nodes.shown) == 40)
        assert "no node matches" not in screen_text(app)


@pytest.mark.parametrize(("words", "wrong"), [("cpu>", "a number is missing"), ("@we", "unknown group `we`")])
@pytest.mark.parametrize("size", [(80, 24), (60, 12), WIDE])
async def test_errors_are_shown_above_completions(words: str, wrong: str, size: tuple[int, int]) -> None:
    app = make_dashboard(healthy_fleet())
    async with app.run_test(size=size) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("slash", *words)
        await until(pilot, lambda: wrong in screen_text(app))
        candidates = app.screen.query_one(Candidates)
        assert candidates.display and candidates.completions  # Tab still helps
        assert len(table(app).names) == 40
        await pilot.press("enter")
        assert isinstance(app.focused, Input) and wrong in screen_text(app)
        await pilot.press("ctrl+u", *"web")
        await until(pilot, lambda: app.fleet_screen.nodes.selection == "web")
        assert wrong not in screen_text(app)


# ---- the cursor ----


async def test_the_first_match_is_under_the_cursor() -> None:
    fleet = healthy_fleet(150)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        wanted = [name for name in fleet.nodes if "web" in name]
        table(app).seek(wanted[5])
        await filtered(app, pilot, "web")
        assert table(app).node == wanted[0]  # not the one that was there
        fleet.violate(wanted[7], ("disk", State.CRITICAL, "/ is full", 99.0))
        await force_update(app, pilot)
        assert table(app).names[0] == wanted[7] and table(app).node == wanted[0]  # updates do not move it
        await pilot.press("enter", "escape")
        await until(pilot, lambda: len(table(app).names) == 150)
        assert table(app).node == wanted[0]


async def test_an_exact_name_comes_before_longer_ones() -> None:
    short = Node("gpu1", "198.18.9.9")
    fleet = FakeFleet(120, [Node("gpu10", "198.18.9.8"), short])
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        app.fleet_screen.nodes.command_sort("name")
        app.fleet_screen.nodes.action_reverse()
        await filtered(app, pilot, "gpu1")
        assert table(app).names[0] != "gpu1" == table(app).node


async def test_a_found_node_stays_when_the_filter_goes_and_others_become_worse() -> None:
    fleet = healthy_fleet()
    first, *_, last = fleet.nodes
    fleet.violate(last, ("disk", State.WARNING, "/ is 90 % full", 90.0))
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await filtered(app, pilot, last)
        await pilot.press("escape")
        assert table(app).node == last == table(app).names[0]
        fleet.violate(first, ("disk", State.CRITICAL, "/ is full", 99.0))
        await force_update(app, pilot)
        assert table(app).names[0] == first and table(app).node == last


async def test_leaving_at_once_finds_the_node_too() -> None:
    fleet = healthy_fleet()
    name = list(fleet.nodes)[20]
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("slash")
        app.post_message(events.Paste(name))
        await pilot.press("escape")
        assert table(app).node == name and len(table(app).names) == 40


async def test_a_short_terminal_shows_the_filter() -> None:
    app = make_dashboard(healthy_fleet())
    async with app.run_test(size=(60, 12)) as pilot:
        await wait_for_start(app, pilot)
        await filtered(app, pilot, "web0")
        await pilot.press("enter")
        await until(pilot, lambda: "filter web0  3 of 40 nodes" in screen_text(app))


async def test_nodes_come_and_go_with_their_reason() -> None:
    fleet = healthy_fleet()
    one, two, *_ = fleet.nodes
    fleet.fail(two, Layer.TCP, "timeout")
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await filtered(app, pilot, "timeout")
        assert table(app).names == [two]
        fleet.fail(one, Layer.TCP, "timeout")
        await until(pilot, lambda: table(app).names == [one, two])
        assert table(app).node == two and "2 of 40 nodes" in screen_text(app)
        fleet.heal(one)
        fleet.heal(two)
        await until(pilot, lambda: 'no node matches "timeout"' in screen_text(app))


# ---- the box ----


async def test_typing_begins_a_new_filter_and_an_arrow_key_changes_the_old_one() -> None:
    app = make_dashboard(healthy_fleet())
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await filtered(app, pilot, "web")
        await pilot.press("enter", "slash", *"db", "enter")
        assert app.fleet_screen.nodes.selection == "db"
        await pilot.press("slash", "right", *"0", "enter")
        assert app.fleet_screen.nodes.selection == "db0"
        await pilot.press("slash", "enter")
        assert app.fleet_screen.nodes.selection == "db0"


async def test_names_are_offered_behind_other_words() -> None:
    app = make_dashboard(healthy_fleet())
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("slash", *"oslo gpu0")
        await until(pilot, lambda: app.screen.query_one(Candidates).completions)
        await pilot.press("tab")
        assert box(app).value.startswith("oslo gpu0") and box(app).value.split()[1] in app.context.fleet.nodes


async def test_views_and_commands_take_words_too() -> None:
    app = make_dashboard(healthy_fleet())
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        screen = app.fleet_screen
        screen.filter.command_filter("oslo web")
        shown = screen.nodes.shown
        assert 0 < len(shown) < 40 and screen.subview == "oslo web"
        screen.views.command_save("mine")
        screen.filter.command_filter("state=down")
        assert screen.nodes.shown == []
        screen.views.command_view("mine")
        assert screen.nodes.shown == shown and screen.nodes.selection == "oslo web"


async def test_keys_that_edit_are_done_in_the_order_in_which_they_are_typed() -> None:
    """Fast typing and slow links deliver keys in bursts."""
    app = make_dashboard(healthy_fleet())
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("slash", *"old")
        for key in ("ctrl+u", *"wbe", "backspace", "backspace", *"eb", "home", *"x", "delete", "end", *"0"):
            app.post_message(events.Key(key, key if len(key) == 1 else None))
        await until(pilot, lambda: app.fleet_screen.nodes.selection == "xeb0")
        assert box(app).value == "xeb0"
