"""What the dashboard does with the room that a small fleet leaves, and with a changed settings file."""

from dataclasses import replace

from gridtui.settings import Settings
from gridtui.tui import Dashboard, commands, settings_watch
from gridtui.tui.fleet.columns import FAR, arrange_columns
from gridtui.tui.fleet.graphs import FleetGraphs

from ..fakes.fleet import mixed_fleet
from ..screens import until


def test_a_constant_round_trip_gives_way_to_the_disk():
    near, far = (
        {column.name for column, _ in arrange_columns(79, 10, hidden).columns}
        for hidden in (frozenset({FAR}), frozenset())
    )
    assert "disk" in near - far and "rtt" in far - near


def test_an_abbreviation_takes_the_first_harmless_match():
    assert commands.parse("svc nginx").command.name == "services"
    assert commands._guess_command("exc", commands.COMMANDS) is None


async def test_plots_use_free_lines_and_settings_are_followed(monkeypatch):
    monkeypatch.setattr(settings_watch, "INTERVAL", 0.01)
    app = Dashboard(mixed_fleet(12, 20))
    files = [Settings()]
    loads = []
    app.load_settings = lambda: loads.append(1) or files[-1]
    async with app.run_test(size=(120, 40)) as pilot:
        graphs = app.screen.query_one(FleetGraphs)
        await until(pilot, lambda: loads and graphs.display)
        wanted = replace(
            Settings().dashboard, theme="light", columns=("name", "cpu"), bell=not Settings().dashboard.bell
        )
        files.append(replace(Settings(), dashboard=wanted))
        await until(pilot, lambda: app.theme == "gridtui-light")
        assert app.fleet_screen.nodes.table.visible_columns == {"name", "cpu"}
        await until(pilot, lambda: any("restart to apply dashboard.bell" in one.message for one in app._notifications))
        await pilot.resize_terminal(120, 20)
        await until(pilot, lambda: not graphs.display)
