"""Races between keys, updates or workers and screens that are opening or closing."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

import pytest
from textual import events
from textual.app import App, ComposeResult
from textual.binding import Binding
from textual.command import CommandInput, CommandList, CommandPalette, Hit, Hits
from textual.css.query import NoMatches
from textual.screen import Screen
from textual.system_commands import SystemCommandsProvider
from textual.widget import Widget
from textual.widgets import LoadingIndicator

from gridtui.jobs.model import JobId
from gridtui.tui.actions import REGISTRY
from gridtui.tui.app import Dashboard
from gridtui.tui.feed import DataChanged
from gridtui.tui.kit.dialogs import ConfirmScreen, SecretScreen
from gridtui.tui.kit.panel import Panel
from gridtui.tui.page import CommandLine, Page
from gridtui.tui.palette import PaletteScreen
from tests.waiting import TIMEOUT

from ..fakes.fleet import mixed_fleet
from ..fakes.jobs import fill_queue
from ..screens import make_dashboard, until, wait_for_start


def run_screen(app: Dashboard, name: str) -> None:
    """Open a fresh instance of a singleton screen."""
    for screen in app.navigator._singletons.values():
        app.uninstall_screen(screen)
    app.navigator._singletons.clear()
    app.navigator.open_run(name, list(app.context.fleet.nodes))


OPEN: dict[str, Callable[[Dashboard], object]] = {
    "node": lambda app: app.navigator.open_node(next(iter(app.context.fleet.nodes))),
    "events": lambda app: app.navigator.open_events(),
    "help": lambda app: app.action_help(),
    "exec": lambda app: run_screen(app, "exec"),
    "push": lambda app: run_screen(app, "push"),
    "runs": lambda app: app.navigator.open_runs(),
    "posture": lambda app: app.navigator.open_posture(next(iter(app.context.fleet.nodes))),
    "jobs": lambda app: app.navigator.open_jobs(),
    "array": lambda app: app.navigator.open_array(2),
    "job": lambda app: app.navigator.open_job(JobId(2, 181)),
    "palette": lambda app: app.action_command_palette(),
    "confirm": lambda app: app.push_screen(ConfirmScreen("Sure?", [("words", "text")], "y", "n")),
    "secret": lambda app: app.push_screen(SecretScreen("Password:")),
}


def full_board() -> Dashboard:
    """With jobs too."""
    fleet = mixed_fleet(20, ticks=4)
    fill_queue(fleet.jobs, fleet.now)
    return make_dashboard(fleet)


def keys_of(name: str) -> list[str]:
    """A key for each action of a screen, plus Enter and an unbound key."""
    words = [action.key for action in REGISTRY if {"array": "jobs"}.get(name, name) in action.scopes]
    if name == "palette":
        words = [binding.key for binding in CommandPalette.BINDINGS if isinstance(binding, Binding)]
    return [*dict.fromkeys([*(keys.split(",")[0].strip() for keys in words), "enter", "z"])]


def forwarded(key: str) -> events.Key:
    """A key that has been through the screen and comes back to the app."""
    event = events.Key(key, key if len(key) == 1 else None)
    event._set_forwarded()
    return event


@pytest.mark.parametrize("name", OPEN)
async def test_a_key_before_the_screen_is_mounted(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A key bubbles back from the old screen while the new one is on top but has no widgets yet."""
    app = full_board()
    go_on = asyncio.Event()
    on_top = asyncio.Event()
    compose = Screen.mount_composed_widgets

    async def late(screen: Screen[object], widgets: list[Widget]) -> None:
        await go_on.wait()
        await compose(screen, widgets)

    def opened() -> None:
        OPEN[name](app)
        on_top.set()

    async with app.run_test(size=(100, 30)) as pilot:
        await wait_for_start(app, pilot)
        monkeypatch.setattr(Screen, "mount_composed_widgets", late)
        for key in keys_of(name):
            go_on.clear()
            on_top.clear()
            app.fleet_screen.call_later(opened)
            await asyncio.wait_for(on_top.wait(), TIMEOUT)
            app.post_message(forwarded(key))
            app.post_message(DataChanged())
            for _ in range(20):
                await asyncio.sleep(0)
            go_on.set()
            await until(pilot, lambda: app.screen.is_mounted)
            assert app.failure is None, key
            while len(app.screen_stack) > 1:
                await app.pop_screen()
    assert app.failure is None


@pytest.mark.parametrize("name", OPEN)
async def test_keys_after_quitting(name: str) -> None:
    app = make_dashboard()
    async with app.run_test(size=(100, 30)) as pilot:
        await wait_for_start(app, pilot)
        app.fleet_screen.call_later(lambda: OPEN[name](app))
        await until(pilot, lambda: app.screen is not app.fleet_screen and app.screen.is_mounted)
        leaving = app.screen
        app.exit(0)
        for child in leaving.children:
            await child._close_messages()
        leaving._nodes._clear()
        for key in keys_of(name):
            await app.on_event(forwarded(key))
    assert app.failure is None


@pytest.mark.parametrize("name", OPEN)
async def test_updates_during_shutdown(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """During shutdown, timers and queued callbacks run after the widgets are removed."""
    app = make_dashboard()
    looked: list[bool] = []

    def look(screen: Screen[object]) -> None:
        looked.append(True)
        screen.query_one("#keys")

    async def close() -> None:
        leaving = app.screen
        for child in leaving.children:
            await child._close_messages()
        leaving._nodes._clear()
        app.post_message(DataChanged())
        leaving.call_later(look, leaving)
        await asyncio.sleep(0.05)
        await Dashboard._close_all(app)

    async with app.run_test(size=(100, 30)) as pilot:
        await wait_for_start(app, pilot)
        app.fleet_screen.call_later(lambda: OPEN[name](app))
        await until(pilot, lambda: app.screen is not app.fleet_screen and app.screen.is_mounted)
        monkeypatch.setattr(app, "_close_all", close)
    assert looked
    assert app.failure is None


async def test_an_after_refresh_callback_of_a_closed_screen() -> None:
    """Textual runs the callback on whichever screen is on top."""
    app = full_board()
    looked: list[bool] = []
    async with app.run_test(size=(100, 30)) as pilot:
        await wait_for_start(app, pilot)
        app.fleet_screen.call_later(app.navigator.open_jobs)
        await until(pilot, lambda: app.screen is not app.fleet_screen and app.screen.is_mounted)
        leaving = app.screen

        def look() -> None:
            looked.append(True)
            leaving.query_one("#keys")

        await app.pop_screen()
        app.screen._invoke_later(look, leaving)
        app.screen.refresh()
        await until(pilot, lambda: looked)
        await pilot.pause()
        assert app.failure is None


@pytest.mark.quick
async def test_a_missing_widget_on_an_open_screen_is_an_error() -> None:
    app = make_dashboard()

    async def look() -> None:
        async with app.run_test(size=(100, 30)) as pilot:
            await wait_for_start(app, pilot)
            app.screen.call_later(lambda: app.screen.query_one("#nothing"))
            await until(pilot, lambda: app.failure)

    with pytest.raises(NoMatches):
        await look()
    assert isinstance(app.failure, NoMatches)


@pytest.mark.parametrize("leave", ["pop", "exit"])
@pytest.mark.parametrize("name", OPEN)
async def test_a_screen_closed_while_mounting(name: str, leave: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Pending messages arrive at a screen that was closed before its widgets were mounted."""
    app = full_board()
    composing = asyncio.Event()
    go_on = asyncio.Event()
    compose = Screen.mount_composed_widgets
    made: list[Screen[object]] = []

    async def late(screen: Screen[object], widgets: list[Widget]) -> None:
        made.append(screen)
        composing.set()
        await go_on.wait()
        if screen._pruning:
            return  # as a mount does that comes after the widgets were taken away
        await compose(screen, widgets)

    async with app.run_test(size=(100, 30)) as pilot:
        await wait_for_start(app, pilot)
        monkeypatch.setattr(Screen, "mount_composed_widgets", late)
        app.fleet_screen.call_later(lambda: OPEN[name](app))
        await asyncio.wait_for(composing.wait(), TIMEOUT)
        if leave == "pop":
            leaving = app.pop_screen()
        else:
            app.exit(0)
        for _ in range(20):
            await asyncio.sleep(0)
        go_on.set()
        if leave == "pop":
            await leaving
            await until(pilot, lambda: app.screen is app.fleet_screen and made[0].is_mounted)
    assert app.failure is None


@pytest.mark.parametrize("found", [0, 1])
@pytest.mark.parametrize("leave", ["escape", "exit"])
async def test_a_palette_closed_while_searching(monkeypatch: pytest.MonkeyPatch, leave: str, found: int) -> None:
    """Text typed after the closing key starts a search while the widgets are being removed."""
    searching, gone, answer, go_on = (asyncio.Event() for _ in range(4))

    async def search(provider: SystemCommandsProvider, words: str) -> Hits:
        searching.set()
        await answer.wait()
        for _ in range(found):
            yield Hit(1, words, lambda: None)

    async def late(widget: Widget) -> None:
        gone.set()  # the list, an earlier sibling, is already removed
        await go_on.wait()

    async def end() -> None:
        await gone.wait()
        answer.set()
        await asyncio.sleep(0.3)  # longer than the palette looks for answers (0.1 s), and than what it does then
        go_on.set()

    monkeypatch.setattr(SystemCommandsProvider, "search", search)
    monkeypatch.setattr(LoadingIndicator, "_on_unmount", late)
    monkeypatch.setattr(CommandPalette, "_NO_MATCHES_COUNTDOWN", 0.01)
    monkeypatch.setattr(CommandPalette, "_BUSY_COUNTDOWN", 0.01)
    app = make_dashboard()
    async with app.run_test(size=(100, 30)) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("ctrl+p")
        await until(
            pilot, lambda: isinstance(app.screen, PaletteScreen) and app.screen.query_one(CommandList).option_count
        )
        palette = app.screen
        assert isinstance(palette, PaletteScreen)
        typed = CommandInput.Changed(palette.query_one(CommandInput), "words")
        if leave == "escape":
            await palette.run_action("escape")
            palette.post_message(typed)
        else:
            palette.post_message(typed)
            await asyncio.wait_for(searching.wait(), TIMEOUT)
            app.exit(0)
        ending = asyncio.create_task(end())
    await ending
    assert app.failure is None


async def test_a_palette_opens_while_the_previous_one_closes(monkeypatch: pytest.MonkeyPatch) -> None:
    go_on = asyncio.Event()

    async def late(widget: Widget) -> None:
        await go_on.wait()

    monkeypatch.setattr(LoadingIndicator, "_on_unmount", late)
    app = make_dashboard()
    async with app.run_test(size=(100, 30)) as pilot:
        await wait_for_start(app, pilot)
        app.action_command_palette()
        await until(pilot, lambda: isinstance(app.screen, PaletteScreen) and app.screen.query(CommandList))
        first = app.screen
        leaving = app.pop_screen()
        app.action_command_palette()
        second = app.screen
        go_on.set()
        await leaving
        assert isinstance(second, PaletteScreen) and second is not first and app.screen is second
    assert app.failure is None


async def test_a_worker_that_ends_after_the_dashboard() -> None:
    app = make_dashboard()

    async def late() -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        app.screen.query_one("#gone")  # like a worker whose result arrives during shutdown

    async with app.run_test(size=(100, 30)) as pilot:
        await wait_for_start(app, pilot)
        worker = app.run_worker(late())
        await pilot.pause()
        app.exit(0)
    assert worker.is_finished and app.failure is None


@pytest.mark.parametrize("name", ["node", "events", "jobs"])
async def test_a_new_screen_does_not_steal_focus_from_the_command_line(name: str) -> None:
    app = full_board()
    async with app.run_test(size=(100, 30)) as pilot:
        await wait_for_start(app, pilot)
        OPEN[name](app)
        screen = app.screen
        assert isinstance(screen, Page)
        await screen._mounted_event.wait()
        screen.open_command_line()
        for _ in range(3):
            await pilot.pause()
        assert screen.query_one(CommandLine).line.has_focus


async def test_a_panel_that_grows_while_its_last_height_is_laid_out() -> None:
    class Page(App[None]):
        CSS = "Panel { height: auto; }"

        def compose(self) -> ComposeResult:
            yield Panel("Why")

    app = Page()
    async with app.run_test() as pilot:
        panel = app.query_one(Panel)
        for height in (1, 11, 4):
            panel.show(lambda cells, height=height: [(("a line", "text"),)] * height)
            app.screen._refresh_layout()
        await pilot.pause()
        assert panel.size.height == 4 + 2


async def test_the_fleet_starts_also_when_the_first_paint_never_comes(monkeypatch: pytest.MonkeyPatch) -> None:
    """An early key covers the screen whose paint the start waits for."""
    monkeypatch.setattr(Dashboard, "call_after_refresh", lambda *words: True)
    monkeypatch.setattr("gridtui.tui.app.TICK_INTERVAL", 0.05)
    app = make_dashboard()
    async with app.run_test(size=(100, 30)) as pilot:
        await until(pilot, lambda: getattr(app.context.fleet, "started", False))
    assert app.failure is None


async def test_a_first_paint_after_quitting_starts_nothing(monkeypatch):
    monkeypatch.setattr(Dashboard, "call_after_refresh", lambda *words: True)
    monkeypatch.setattr("gridtui.tui.app.TICK_INTERVAL", 1e6)
    app = make_dashboard()
    async with app.run_test():
        app.exit(0)
        app._start()
        assert not [worker for worker in app.workers if worker.group == "feed"]


async def test_a_worker_cancelled_before_its_start_leaves_no_coroutine() -> None:
    app = full_board()
    async with app.run_test() as pilot:
        app.run_worker(work := asyncio.sleep(0)).cancel()
        await until(pilot, lambda: work.cr_frame is None)


async def test_without_focus_numbers_wait_and_states_do_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gridtui.tui.app.BLURRED_INTERVAL", 1e12)
    app = make_dashboard()
    updates = []
    async with app.run_test() as pilot:
        await wait_for_start(app, pilot)
        app.post_message(events.AppBlur())
        await until(pilot, lambda: not app.app_focus)
        app.on_data_changed()
        app.fleet_screen.is_outdated = False  # a busy machine postpones the sort
        monkeypatch.setattr(app.fleet_screen, "update_view", updates.append)
        app.on_data_changed()
        assert updates == []
        app.context.feed.invalidate()
        app.on_data_changed()
        assert updates == [True]
        app.fleet_screen.is_outdated = True  # the sort was postponed
        app.on_data_changed()
        assert updates == [True, False]
