"""What the dashboard refuses in a browser, beyond read-only mode. tests/servers/test_serve.py uses a real browser."""

from __future__ import annotations

from dataclasses import replace

import pytest

from gridtui.settings import state_folder
from gridtui.tui.actions import REGISTRY, Effect
from gridtui.tui.app import Dashboard
from gridtui.tui.context import GUEST_REFUSAL
from gridtui.tui.shells import NEEDS_TERMINAL

from .gallery import gallery_app, gallery_fleet, open_scene
from .screens import WIDE, notifications, screen_text, until, wait_for_start
from .spy import read_only


@pytest.fixture(autouse=True)
def browser(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TEXTUAL_DRIVER", "textual.drivers.web_driver:WebDriver")


@pytest.fixture
def guest() -> Dashboard:
    fleet = gallery_fleet()
    read_only(fleet)
    return gallery_app(fleet)


async def test_a_guest_is_refused_every_restricted_action(guest: Dashboard) -> None:
    restricted = [action for action in REGISTRY if action.effect is not Effect.LOOKS and not action.terminal]
    async with guest.run_test(size=WIDE) as pilot:
        await wait_for_start(guest, pilot)
        for action in restricted:
            guest.clear_notifications()
            await guest.run_action(f"screen.{action.name}")
            await until(pilot, lambda: GUEST_REFUSAL in notifications(guest))
            assert guest.screen is guest.fleet_screen, action.name
            assert not guest.fleet_screen.offers(action)


async def test_a_guest_cannot_use_the_sudo_password(guest: Dashboard) -> None:
    async with guest.run_test(size=WIDE) as pilot:
        await open_scene(guest, pilot, "services")
        await pilot.press("f2")
        await until(pilot, lambda: GUEST_REFUSAL in notifications(guest))


async def test_a_guest_cannot_start_a_dry_run_with_the_mouse(guest: Dashboard) -> None:
    async with guest.run_test(size=WIDE) as pilot:
        await wait_for_start(guest, pilot)
        await pilot.press("b")
        await until(pilot, lambda: "available" in screen_text(guest))
        await pilot.click("#list", offset=(4, 0), times=2)
        await until(pilot, lambda: GUEST_REFUSAL in screen_text(guest))
        assert not guest.navigator.running()


@pytest.mark.parametrize("command", ["logs", "files"])
async def test_a_guest_cannot_read_files(guest: Dashboard, command: str) -> None:
    async with guest.run_test(size=WIDE) as pilot:
        await wait_for_start(guest, pilot)
        await pilot.press(*f":{command} /key", "enter")
        await until(pilot, lambda: GUEST_REFUSAL in notifications(guest) or GUEST_REFUSAL in screen_text(guest))


async def test_a_guest_stores_no_preferences(guest: Dashboard) -> None:
    async with guest.run_test(size=WIDE) as pilot:
        await wait_for_start(guest, pilot)
        await pilot.press(*":save mine", "enter")
        await until(pilot, lambda: "mine" in guest.context.views.all())
    assert not (state_folder() / "dashboard").exists()


@pytest.mark.quick
async def test_programs_that_need_a_terminal_give_a_notice() -> None:
    fleet = gallery_fleet()
    commands = {"top": {"command": "top", "terminal": True}}
    fleet.settings = replace(fleet.settings, dashboard=replace(fleet.settings.dashboard, commands=commands))
    app = gallery_app(fleet)
    names = [action.name for action in REGISTRY if action.terminal]
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        for attempt in (
            *(lambda name=name: app.call_later(app.run_action, f"app.{name}") for name in names),
            lambda: app.call_later(app.run_action, "app.custom('top')"),
            lambda: app.context.shells.open(list(fleet.nodes)[:1]),  # as from the activity list
        ):
            app.clear_notifications()
            attempt()
            await until(pilot, lambda: NEEDS_TERMINAL in notifications(app))
        assert app.context.shells.opened == []
