"""Operations with a plan in the dashboard. tests/ops has their order and their checks."""

import re
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock

import pytest

from gridtui.errors import GridtuiError
from gridtui.ops.interruptions import Interruptions
from gridtui.ops.updates import Updater
from gridtui.sim.chores import get_packages
from gridtui.tui.kit.dialogs import ConfirmScreen
from gridtui.tui.maintenance.rollout_screen import RolloutScreen
from gridtui.tui.maintenance.updates import UpdatesScreen

from .fakes.fleet import FakeFleet
from .fakes.services import wait_for_replies
from .screens import make_dashboard, notices, screen_text, until, wait_for_start


@asynccontextmanager
async def open_dashboard(fleet):
    """Yield the app, and a function that presses keys and then waits for a text."""
    fleet.advance()
    app = make_dashboard(fleet)
    async with app.run_test(size=(80, 24)) as pilot:

        async def press(keys, expected):
            await pilot.press(*keys.split())
            await until(pilot, lambda: expected in " ".join(screen_text(app).split()) + notices(app))

        await wait_for_start(app, pilot)
        yield app, pilot, press


async def test_an_uninstall_goes_on_behind_other_screens():
    fleet = FakeFleet(1)
    fleet.held = {"db01"}
    async with open_dashboard(fleet) as (app, pilot, press):
        await press("ctrl+delete", "loses its firewall")
        assert not fleet.played
        await press("y", "db01 undoing firewall")
        await press("escape", "uninstall running on 1")
        await press("q", "uninstall is still running on 1 node")
        await press("n ctrl+c", "uninstall is still running on 1 node")
        await pilot.press("n", "5")
        await wait_for_replies(pilot)
        assert "undoing" not in screen_text(app)
        await press("escape ctrl+delete", "db01 undoing firewall")
        fleet.held = set()
        fleet.let_go()
        await press("", "db01 uninstalled")
        assert fleet.get_machine("db01").playbooks == [] and not app.navigator.running()


async def test_a_stop_starts_no_further_step():
    fleet = FakeFleet(1)
    fleet.held = {"db01"}
    async with open_dashboard(fleet) as (_, _, press):
        await press("ctrl+delete", "Uninstall gridtui: db01?")
        await press("y", "undoing firewall")
        await press("K", "stopping")
        fleet.let_go()
        await press("", "cannot undo ssh: stopped")
        assert fleet.get_machine("db01").playbooks == ["ssh"]


async def test_a_refusal_stays_on_the_screen_with_its_fix():
    fleet = FakeFleet(1)
    fleet.get_machine("db01").uses = "job ada has running jobs\n"
    async with open_dashboard(fleet) as (app, _, press):
        await press("ctrl+delete", "ended")
        app.clear_notifications()
        await press("", "fix: let that end, and have the results fetched")
        assert isinstance(app.screen, RolloutScreen) and not fleet.played


async def test_an_upgrade_shows_its_result_in_the_list_of_updates():
    fleet = FakeFleet(1)
    async with open_dashboard(fleet) as (app, pilot, press):
        await pilot.press("5")
        page = await wait_for_replies(pilot)
        await pilot.press("r")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        await press("y", "upgrade: done on 1 node")
        await until(pilot, lambda: not page.replies["db01"].packages)
        assert "upgraded" in screen_text(app)


async def test_the_summary_of_an_upgrade_names_a_container_that_has_ended(monkeypatch):
    ended = Interruptions(ended_containers=("cache",))
    monkeypatch.setattr("gridtui.ops.updates.parse_interruptions", lambda text: ended)
    async with open_dashboard(FakeFleet(1)) as (app, pilot, press):
        await pilot.press("5")
        await wait_for_replies(pilot)
        await pilot.press("r")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        await press("y", "upgrade: done on 1 node; the container cache ended meanwhile: db01")


async def test_a_failed_upgrade_has_its_time_because_it_may_be_repaired_since(monkeypatch):
    async def find_new_problem(*_):
        return "db has crashed"

    monkeypatch.setattr("gridtui.ops.upgrades._find_new_problem", find_new_problem)
    async with open_dashboard(FakeFleet(1)) as (app, pilot, press):
        await pilot.press("5")
        await wait_for_replies(pilot)
        await pilot.press("r")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        await press("y", "upgrade: failed on 1 node")
        await until(pilot, lambda: re.search(r"at \d\d:\d\d: failed: db has crashed", screen_text(app)))


async def test_the_list_of_updates_soon_shows_a_repair_on_the_node(monkeypatch):
    monkeypatch.setattr(UpdatesScreen, "SHORT_INTERVAL", 0.1)
    fleet = FakeFleet(1)
    packages = get_packages(fleet.get_machine("db01"))
    upgrade = "@started\n1\n@status\n0\n@stopped\nweb.service\n"
    packages.outcome = upgrade + "@failing\nweb.service\n"
    async with open_dashboard(fleet) as (app, pilot, press):
        await press("5", "down since")
        packages.outcome = upgrade
        await until(pilot, lambda: "down since" not in screen_text(app))


async def test_a_question_that_is_cut_still_names_all_nodes(monkeypatch):
    monkeypatch.setattr("gridtui.tui.maintenance.rollout.MAX_LINES", 2)
    fleet = FakeFleet(3)
    async with open_dashboard(fleet) as (_, pilot, press):
        await pilot.press("5")
        await wait_for_replies(pilot)
        await press("r", "all nodes to change: db01,gpu02,web03")


@pytest.mark.parametrize("key", ["u", "U"], ids=["download", "upgrade"])
async def test_a_failed_download_of_the_lists_stays_in_the_row(monkeypatch, key):
    monkeypatch.setattr(Updater, "_refresh", AsyncMock(return_value=GridtuiError("no mirror")))
    async with open_dashboard(FakeFleet(1)) as (app, pilot, press):
        await pilot.press("5")
        page = await wait_for_replies(pilot)
        await press(key, "no mirror")
        if isinstance(app.screen, ConfirmScreen):
            await pilot.press("n")
        await until(pilot, lambda: not app.navigator.running() and "no mirror" in page.search_text(page.rows[0]))
