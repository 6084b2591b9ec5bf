"""In read-only mode, no key, click, palette entry or command changes a node."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from textual.pilot import Pilot

from gridtui.settings import GuardSettings, Settings
from gridtui.tui.actions import BY_NAME, REGISTRY
from gridtui.tui.app import Dashboard
from gridtui.tui.commands import COMMANDS, CommandCall
from gridtui.tui.custom.tasks import run_in_terminal
from gridtui.tui.kit.inputs import Prompt
from gridtui.tui.kit.key_bar import KeyBar
from gridtui.tui.kit.output import OutputLines
from gridtui.tui.runs.operations import CustomTask
from gridtui.tui.runs.run_screen import THIS_MACHINE

from .checks import Checks
from .fakes.fleet import FakeFleet, mixed_fleet
from .gallery import gallery_app, gallery_fleet, open_scene
from .screens import WIDE, make_dashboard, notifications, screen_text, until, wait_for_start
from .spy import read_only, record_changes

pytestmark = pytest.mark.invariant


async def pressed(app: Dashboard, pilot: Pilot[int], key: str) -> None:
    await pilot.press(key)
    await pilot.press("y")
    await pilot.pause()


@pytest.mark.parametrize(
    ("scene", "key", "name"), [("jobs", "c", "cancel"), ("job", "h", "hold"), ("node-jobs", "D", "drain")]
)
async def test_the_same_keys_do_change_something_elsewhere(scene: str, key: str, name: str) -> None:
    """Else `no_key_changes_anything` in test_every_screen.py would prove nothing."""
    fleet = gallery_fleet()
    app = gallery_app(fleet)
    async with app.run_test(size=(120, 40)) as pilot:
        await open_scene(app, pilot, scene)
        called = record_changes(fleet)
        await pressed(app, pilot, key)
        await until(pilot, lambda: name in called)


async def test_every_route_to_an_action_is_refused() -> None:
    fleet = mixed_fleet(9, ticks=1)
    read_only(fleet)
    app = make_dashboard(fleet)
    check = Checks("fleet")
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        called = record_changes(fleet)

        async def says(do: Callable[[], Any]) -> None:
            app.clear_notifications()
            await pilot.pause()
            result = do()
            if hasattr(result, "__await__"):
                await result
            await until(pilot, lambda: any("read-only" in words for words in notifications(app)))

        for action in [action for action in REGISTRY if action.changes]:
            with check(action.name):
                await says(partial(app.run_action, f"screen.{action.name}"))
                await says(partial(app.run_action, f"app.{action.name}"))
                if (command := COMMANDS.get(action.name)) is not None:
                    await says(
                        partial(app.commands.run, CommandCall(command, "words" if command.args else "", action.name, 0))
                    )
                assert app.screen is app.fleet_screen
                assert called == []
    check.report()


async def test_enter_below_a_dry_run_is_the_key_that_runs_it() -> None:
    fleet = gallery_fleet()
    app = gallery_app(fleet)
    async with app.run_test(size=(120, 40)) as pilot:
        await open_scene(app, pilot, "dry-run")
        read_only(fleet)
        called = record_changes(fleet)
        screen = app.screen
        app.set_focus(screen.query_one(OutputLines))
        await pilot.press("enter")
        await until(pilot, lambda: any("read-only" in words for words in notifications(app)))
        assert app.screen is screen
        assert called == []


@pytest.mark.parametrize("route", ["forward", "prompt", "local command", "local command in the terminal"])
async def test_changes_that_no_action_starts_are_refused(route: str, tmp_path: Path) -> None:
    fleet = FakeFleet(3)
    app = make_dashboard(fleet)
    script = f"touch {tmp_path}/ran"
    task = CustomTask("touch", scripts={THIS_MACHINE: script}, previews={THIS_MACHINE: script}, local=True)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        if route in ("prompt", "local command"):
            await pilot.press("x")
            await until(pilot, lambda: isinstance(app.focused, Prompt))
        screen = app.screen
        read_only(fleet)
        called = record_changes(fleet)
        if route == "forward":
            app.commands.run(app.commands.parse("forwards 8080"))
        elif route == "prompt":
            await pilot.press("w", "enter")
        elif route == "local command":
            screen.run_task(task, [THIS_MACHINE])
        else:
            await run_in_terminal(app.context, task, pause=False)
        await until(pilot, lambda: "in read-only mode" in screen_text(app) + str(notifications(app)))
        assert app.screen is screen
        assert called == []
        assert not (tmp_path / "ran").exists()


async def test_palette_entries_and_clicks_are_refused() -> None:
    fleet = mixed_fleet(9, ticks=1)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        called = record_changes(fleet)
        bar = app.screen.query_one(KeyBar)
        words = screen_text(app).splitlines()[bar.region.y]
        bar.update_keys = lambda: None  # the bar would hide the key before the click
        read_only(fleet)
        for entry in app.get_system_commands(app.screen):
            if entry.help.startswith(BY_NAME["exec"].help) or entry.title == BY_NAME["exec"].help:
                entry.callback()
        await until(pilot, lambda: len(notifications(app)) == 1)
        await pilot.click(KeyBar, offset=(words.index("x exec"), 0))
        await until(pilot, lambda: len(notifications(app)) == 2)
        assert app.screen is app.fleet_screen
        assert called == []


@pytest.mark.parametrize("banner", ["", "SIMULATED NODES"])
@pytest.mark.parametrize("size", [(80, 24), (120, 40)])
async def test_every_screen_says_that_it_is_read_only(size: tuple[int, int], banner: str) -> None:
    fleet = FakeFleet(4, settings=Settings(guard=GuardSettings(read_only=True)))
    app = make_dashboard(fleet, banner)
    async with app.run_test(size=size) as pilot:
        await wait_for_start(app, pilot)
        for keys in ([], ["2"], ["enter"], ["escape", "e"], ["escape", "J"]):
            await pilot.press(*keys)
            await until(pilot, lambda: "read-only" in "".join(screen_text(app).splitlines()[:3]))


async def test_no_notice_without_read_only_mode() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        assert "read-only" not in screen_text(app)


async def test_keys_that_would_be_refused_are_not_named() -> None:
    fleet = FakeFleet(4)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        bar = app.screen.query_one(KeyBar)
        assert "x exec" in screen_text(app)
        read_only(fleet)
        bar.refresh()
        await until(pilot, lambda: "x exec" not in screen_text(app))
        assert "Enter open" in screen_text(app) and "? help" in screen_text(app)
