"""The column dialog and its stored choice."""

from __future__ import annotations

import pytest

from gridtui.errors import SettingsError
from gridtui.settings import DashboardSettings, Settings
from gridtui.tui.app import Dashboard
from gridtui.tui.fleet.columns import COLUMNS
from gridtui.tui.fleet.dialogs import ColumnLines, ColumnsScreen
from gridtui.tui.kit.storage import DashboardStorage

from ..fakes.fleet import FakeFleet, mixed_fleet
from ..screens import WIDE, make_dashboard, notifications, screen_text, table, until, wait_for_start

NAMES = [column.name for column in COLUMNS]


def columns(app: Dashboard) -> list[str]:
    return [column.name for column, _ in table(app).column_layout.columns]


def lines(app: Dashboard) -> ColumnLines:
    return app.screen.query_one(ColumnLines)


async def test_keys_and_the_table_behind() -> None:
    app = make_dashboard()
    async with app.run_test(size=(240, 40)) as pilot:
        await wait_for_start(app, pilot)
        app.fleet_screen.update_totals()
        before = columns(app)
        await pilot.press("C")
        await until(pilot, lambda: isinstance(app.screen, ColumnsScreen) and "Columns" in screen_text(app))
        assert lines(app).names == NAMES
        assert "[x] state" in screen_text(app)
        await pilot.press("down", "down", "space")
        assert columns(app) == [name for name in before if name != "age"]  # at once, behind
        assert "[ ] age" in screen_text(app)
        await pilot.press("enter", "K")
        assert columns(app)[:3] == ["name", "age", "state"]
        assert lines(app).selected == "age"
        await pilot.press("J", "J")
        assert columns(app)[:4] == ["name", "state", "cpu", "age"]
        await pilot.press("r")
        assert columns(app) == before
        await pilot.press("escape")
        assert app.screen is app.fleet_screen
        assert app.focused is table(app)


async def test_the_choice_is_stored_and_reset_restores_the_settings() -> None:
    settings = Settings(dashboard=DashboardSettings(columns=("state", "name", "cpu")))
    fleet = FakeFleet(5, settings=settings)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        assert columns(app) == ["state", "name", "cpu"]
        await pilot.press("C", "down", "down", "space", "escape")
        assert columns(app) == ["state", "name"]
    app = make_dashboard(FakeFleet(5, settings=settings))
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        assert columns(app) == ["state", "name"]
        await pilot.press("C", "r")
        assert columns(app) == ["state", "name", "cpu"]
        assert lines(app).chosen == ["state", "name", "cpu"]
    app = make_dashboard(FakeFleet(5, settings=settings))
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        assert columns(app) == ["state", "name", "cpu"]


@pytest.mark.parametrize("kept", [{"names": []}, {"names": "cpu"}, {"names": [1, "no-such"]}, {"other": 1}, {}])
async def test_an_invalid_stored_choice_is_ignored(kept: dict[str, object]) -> None:
    storage = DashboardStorage()
    storage.put("columns", kept)
    await storage.close()
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        assert app.fleet_screen.views.columns == ()
        assert "name" in columns(app)


async def test_one_column_stays() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        app.fleet_screen.views.command_columns("cpu")
        await pilot.press("C", "space")
        assert columns(app) == ["cpu"]
        assert notifications(app)[-1] == "cannot hide the last column"


async def test_command() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        app.fleet_screen.views.command_columns("name,cpu, state,cpu")
        assert columns(app) == ["name", "cpu", "state"]
        with pytest.raises(SettingsError):
            app.fleet_screen.views.command_columns("name,cpuu")
        assert columns(app) == ["name", "cpu", "state"]


async def test_headers_name_their_group_without_the_name_column() -> None:
    app = make_dashboard(mixed_fleet(20, ticks=4))
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        app.fleet_screen.views.command_columns("cpu,mem")
        await pilot.press("u", "Z")
        await until(pilot, lambda: "▸ web" in screen_text(app))


@pytest.mark.parametrize("size", [(80, 24), (20, 5)])
async def test_in_a_small_terminal(size: tuple[int, int]) -> None:
    app = make_dashboard()
    async with app.run_test(size=size) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("C")
        await until(pilot, lambda: isinstance(app.screen, ColumnsScreen))
        await pilot.press("G")
        await until(pilot, lambda: "labels" in screen_text(app))
        await pilot.press("space", "g")
        await until(pilot, lambda: "state" in screen_text(app))
