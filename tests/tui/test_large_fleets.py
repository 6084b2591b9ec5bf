"""Large fleets, mass state changes and events of unknown nodes."""

from __future__ import annotations

from dataclasses import replace

import pytest

from gridtui.events import StatusUpdated, VerdictChanged
from gridtui.model import Layer, Node, PingMethod, Reach, RoundTrips, State, Status, Verdict
from gridtui.tui.actions import BY_NAME
from gridtui.tui.feed import DataChanged

from .fakes.fleet import FakeFleet, mixed_fleet
from .gallery import settle
from .screens import make_dashboard, screen_text, table, until, wait_for_start


async def test_five_thousand_rows() -> None:
    """Sorting, grouping and filtering work, and only visible rows are built."""
    fleet = FakeFleet(5000)
    fleet.advance(1, full=False)
    app = make_dashboard(fleet)
    async with app.run_test(size=(120, 40)) as pilot:
        await wait_for_start(app, pilot)
        lines = table(app)
        assert "5000 nodes" in screen_text(app)
        await pilot.press("end")
        assert lines.cursor == 4999
        assert len(lines._line_cache) <= 2 * lines.size.height
        await pilot.press("home")
        for key in (BY_NAME["column_right"].key, BY_NAME["reverse"].key, BY_NAME["group"].key, BY_NAME["problems"].key):
            await pilot.press(key.split(",")[0])
            fleet.advance(1, full=False)
            app.on_data_changed()
            await pilot.pause()
            await pilot.press("end", "pageup", "home")
        assert len(lines._line_cache) <= 2 * lines.size.height
        assert len(lines._strips) <= 2 * lines.size.height
        wanted = list(fleet.nodes)[4321]
        await pilot.press("slash", *wanted, "enter")
        await until(pilot, lambda: lines.names == [wanted])
    assert app.failure is None


@pytest.mark.parametrize("group", ["", "state"])
@pytest.mark.parametrize("look", ["1", "2", "3"])
async def test_nodes_that_come_and_go(look: str, group: str) -> None:
    """A third of all goes down at once, then another, and all come back.

    The cursor stays on its node, and the counts are right.
    """
    fleet = FakeFleet(300)
    fleet.advance(1)
    names = list(fleet.nodes)
    app = make_dashboard(fleet)
    async with app.run_test(size=(120, 40)) as pilot:
        await wait_for_start(app, pilot)
        app.fleet_screen.nodes.command_group(group)
        await pilot.press(look, "slash", *names[150], "enter", "slash", "ctrl+u", "enter")
        assert app.fleet_screen.nodes.selected_nodes == [names[150]]
        for first, counted in ((0, " 100 down"), (1, " 200 down"), (None, " 300 up")):
            for name in names if first is None else names[first::3]:
                if first is None:
                    fleet.heal(name)
                else:
                    fleet.fail(name, Layer.ICMP, "no answer")
            fleet.advance(1, full=False)
            await until(pilot, lambda: counted in screen_text(app))  # noqa: B023 - waited for at once
            assert app.fleet_screen.nodes.selected_nodes == [names[150]]
    assert app.failure is None


async def test_events_of_unknown_nodes() -> None:
    """An event may come for a node that has left the inventory, or is not in it yet."""
    fleet = mixed_fleet(20, ticks=4)
    app = make_dashboard(fleet)
    async with app.run_test(size=(120, 40)) as pilot:
        await wait_for_start(app, pilot)
        stranger = Node("stranger", "198.18.99.1")
        reach = Reach(fleet.now)
        verdict = Verdict("stranger", State.OK, fleet.now)
        status = Status(stranger, reach, RoundTrips(PingMethod.ICMP), verdict)
        fleet.emit(StatusUpdated("stranger", status))
        fleet.note("stranger", "was renamed", alarm=True)
        fleet.emit(VerdictChanged(fleet.now, "stranger", verdict, replace(verdict, state=State.CRITICAL)))
        fleet.note(None, "done")
        await until(pilot, lambda: "stranger" in app.context.feed._statuses)
        app.post_message(DataChanged())
        await pilot.press("e")
        await until(pilot, lambda: "was renamed" in screen_text(app))
        await pilot.press("enter")
        await settle(app, pilot)
        await pilot.press("escape", "escape")
        await until(pilot, lambda: app.screen is app.fleet_screen)
        assert "stranger" not in table(app).names
    assert app.failure is None
