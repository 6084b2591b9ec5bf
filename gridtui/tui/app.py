"""The dashboard app: creates the context and the controllers, routes actions to them, and starts and stops the fleet."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

from textual import on
from textual.actions import ActionParseResult
from textual.app import App, SystemCommand
from textual.await_complete import AwaitComplete
from textual.binding import BindingType
from textual.command import Provider
from textual.dom import DOMNode
from textual.screen import Screen
from textual.types import CSSPathType
from textual.widgets import Input

from .._base.terminals import require_terminal
from .._base.ticks import wait_for_tick
from ..errors import GridtuiError, SettingsError, StateError
from .actions import BY_NAME, REGISTRY, Handlers, bindings
from .alerts.controls import MuteControls
from .command_runner import CommandRunner
from .context import DashboardContext
from .custom.controls import CustomControls
from .feed import DataChanged, FleetSource
from .fleet.columns import validate_columns
from .fleet.screen import FleetScreen
from .history.controls import REPLAY_KEYS, Playhead, ReplayControls
from .inventory.controls import InventoryControls
from .inventory.first_start import FirstStart
from .jobs.state import free_cpus
from .kit import themes
from .kit.base_app import BaseApp
from .kit.dialogs import confirm
from .kit.exit_guard import ExitGuard
from .kit.text import plural
from .menus import RowMenus
from .navigation import Navigator, preload_screens
from .page import Page

if TYPE_CHECKING:
    from ..settings import Settings
    from .replay import Replay

TICK_INTERVAL = 1.0
"""Seconds between updates of a page when no event arrives. The fleet table waits for a second tick, and only shows the time."""
TICK_DELAY = 0.15
"""Seconds after a tick of the monitor, by which the samples of a small fleet have arrived."""
BLURRED_INTERVAL = 6.0
"""Seconds between updates of numbers while the terminal has no focus. States are shown at once."""


_HERE = Path(__file__).parent
# Absolute paths: Textual resolves relative ones against the file of the running class, which may be a subclass.
_STYLESHEETS = (_HERE / "app.tcss", *sorted(_HERE.glob("*/*.tcss")))


def _palette_provider() -> type[Provider]:
    from .palette import NodeAndCommandProvider

    return NodeAndCommandProvider


class Dashboard(BaseApp):
    """The dashboard for one fleet. A fixed `clock` makes screenshots repeatable."""

    TITLE = "gridtui"
    CSS_PATH: ClassVar[CSSPathType | None] = [*_STYLESHEETS]
    BINDINGS: ClassVar[list[BindingType]] = [*bindings("app"), *bindings("replay")]
    COMMANDS = {*App.COMMANDS, _palette_provider}  # noqa: RUF012 - as declared by Textual

    def __init__(self, fleet: FleetSource, banner: str = "", clock: Callable[[], float] = time.time) -> None:
        settings = fleet.settings.dashboard
        validate_columns(settings.columns)
        custom_keys = tuple(
            command.get("key") for command in settings.commands.values() if isinstance(command, Mapping)
        )
        super().__init__(settings.keys, custom_keys)
        if settings.theme not in self.available_themes:
            raise SettingsError(
                f"dashboard.theme: unknown theme `{settings.theme}`",
                hint="use one of " + ", ".join((*themes.CYCLE, "nord", "gruvbox", "dracula", "...")),
            )
        self.failure: BaseException | None = None
        self.initial_replay: Replay | None = None
        """Set by `gridtui replay`, which shows a recording without a live fleet."""
        self.hands_over: bool | None = None
        """Whether the user wants `job handover` after quitting. None does not offer it."""
        self.load_settings: Callable[[], Settings] | None = None
        """Set it to follow changes of the settings file."""
        self.guides_first_start = False
        """Whether to offer the hosts of ssh_config and new host keys unasked."""
        self._is_started = False
        self._updated_at = 0.0
        self.context = context = DashboardContext(self, fleet, banner, clock)
        # The last choice holds until the user changes the setting or NO_COLOR.
        self._default_theme = themes.initial_theme(settings.theme, no_colour=self.no_color)
        stored = context.storage.get("theme")
        restore = stored.get("default") == self._default_theme and stored.get("name") in self.theme_names
        self.theme = stored["name"] if restore else self._default_theme
        self.fleet_screen = FleetScreen(context)
        self.mutes = MuteControls(context)
        self.history = ReplayControls(context, self.fleet_screen)
        self.navigator = context.navigator = Navigator(context, self.fleet_screen)
        self.inventory = InventoryControls(context, self.navigator)
        self._first_start = FirstStart(context, self.inventory.reload)
        context.offer_host_key = self._first_start.ask_again
        self.commands = context.commands = CommandRunner(
            context,
            self.navigator,
            self.mutes,
            self.history,
            RowMenus(context),
            self.inventory,
            CustomControls(context),
            self,
        )
        fleet.access.on_warning = self.warn
        if fleet.access.ask is None:
            fleet.access.ask = context.prompter.ask_secret
        if not context.is_guest:
            fleet.access.ask_sudo = context.ask_sudo

    @property
    def read_only(self) -> bool:
        return self.context.read_only

    # ---- start, updates and stop ----

    def get_default_screen(self) -> Screen[None]:
        return self.fleet_screen

    def on_mount(self) -> None:
        self.set_keymap(self.keys)
        # Paint the table of pending nodes before sending the first packet.
        self.call_after_refresh(self._start)
        # Fallback: that paint may never happen if an early key opens another screen.
        self.set_timer(TICK_INTERVAL, lambda: self.fleet_screen.call_later(self._start))

    def _start(self) -> None:
        # The paint may come after an early quit has cancelled the workers. Nothing would cancel new ones.
        if self._is_started or self.exiting:
            return
        self._is_started = True
        self.run_worker(self._run_feed(), group="feed", exclusive=True)
        self.run_worker(self.context.posture.load_stored(), group="posture")
        self.run_worker(preload_screens(), group="preload")
        self.run_worker(asyncio.to_thread(self.context.selection_index.warm), group="preload")
        self.run_worker(self._follow_ticks(), group="ticks")

    async def _follow_ticks(self) -> None:
        while True:
            await wait_for_tick(TICK_INTERVAL, TICK_DELAY)
            age = abs(time.time() - self._updated_at) / TICK_INTERVAL
            if age > 1.5 or (age > 0.5 and self.app_focus and not self._update_clock()):
                self.post_message(DataChanged())

    def _update_clock(self) -> bool:
        return self.screen is self.fleet_screen and not self.suspended and self.fleet_screen.update_clock()

    async def _run_feed(self) -> None:
        try:
            await self.context.feed.run(self._after_fleet_start)
        except GridtuiError as error:
            self.failure = error
            self.exit(1)

    def _after_fleet_start(self) -> None:
        if self.initial_replay is not None:
            self.history.begin_replay(self.initial_replay)
        else:
            self.run_worker(self.inventory.follow(), group="inventory")
            self.run_worker(self.context.absence.follow(), group="absence")
            if self.guides_first_start and not self.context.is_guest:
                self.run_worker(self._first_start.run(), group="first-start")
            if self.load_settings:
                from .settings_watch import follow_settings

                self.run_worker(follow_settings(self.context, self.fleet_screen, self.load_settings), group="settings")
        if not self.context.dispatch_disabled:
            self.context.dispatcher.start()

    def on_data_changed(self) -> None:
        """Update the top page, also behind a dialog. The others catch up when they are resumed."""
        context = self.context
        feed = self.context.feed
        self.history.show_playhead()
        if feed.replay is None and context.queue.usage.due(now := context.clock()):
            context.queue.usage.record_free(now, free_cpus(map(feed.status, feed.fleet.nodes)))
        if self.suspended:
            return
        changed = feed.take_changed()
        if changed and self.initial_replay is None:
            self._first_start.changed.set()
            context.notifier.update(map(feed.live_status, feed.fleet.nodes), controller=feed.fleet.live.controller)
        page = next((screen for screen in reversed(self.screen_stack) if isinstance(screen, Page)), None)
        is_urgent = changed or self.app_focus or (page is not None and page.is_outdated)
        if not is_urgent and abs(time.time() - self._updated_at) < BLURRED_INTERVAL - 0.5:
            return
        self._updated_at = time.time()
        if page is not None and page.is_mounted and self.is_running:
            with self.batch_update():
                page.update_view(changed)
                page.show_breadcrumbs()

    async def on_unmount(self) -> None:
        if self.history.replay:
            await self.history.replay.close()
        await self.context.close()

    # ---- routing to the controllers ----

    @on(Playhead.Clicked)
    def _seek(self, event: Playhead.Clicked) -> None:
        self.history.seek(event.time)

    def push_screen(self, screen: Any, *arguments: Any, **options: Any) -> Any:
        if isinstance(screen, Page):
            self.navigator.forward.clear()
        return super().push_screen(screen, *arguments, **options)

    def pop_screen(self) -> AwaitComplete:
        page = self.navigator.page
        if page is not None and page is not self.fleet_screen and not self.exiting:
            self.navigator.retain(page)
        return super().pop_screen()

    def check_action(self, action: str, parameters: tuple[object, ...]) -> bool | None:
        if action in REPLAY_KEYS:
            return self.history.replay is not None
        return action != "command_line" or self.navigator.page is not None

    async def run_action(
        self,
        action: str | ActionParseResult,
        default_namespace: DOMNode | None = None,
        namespaces: Mapping[str, DOMNode] | None = None,
    ) -> bool:
        """Every key, click, palette entry and command passes here, so read-only mode is enforced here (and again by the core)."""
        name = action.rpartition(".")[2].partition("(")[0] if isinstance(action, str) else action[1]
        if isinstance(default_namespace, Input):
            name = ""  # a text field's actions only edit text, even if named like ours (`submit`, `copy`)
        if (
            name in ("back", "clear")
            and (page := self.navigator.page)
            and page.plots
            and page.plots.resume(name == "clear")
        ):
            return True
        self.prompting = self.prompting or (name in BY_NAME and BY_NAME[name].prompt)
        handled = self.context.refuses(name) or await super().run_action(action, default_namespace, namespaces)
        self.navigator.show_breadcrumbs()
        return handled

    async def _dispatch_action(self, namespace: DOMNode, action_name: str, params: Any) -> bool:
        """Textual only calls methods of widgets, screens and the app. Try the controllers after those."""
        if await super()._dispatch_action(namespace, action_name, params):
            return True
        local = namespace.handlers.actions if isinstance(namespace, Page) else {}
        handler = local.get(action_name) or self.commands.handlers.actions.get(action_name)
        if handler is None or isinstance(getattr(handler, "__self__", None), DOMNode):
            return False
        handler(*params)
        return True

    # ---- global actions ----

    def action_help(self) -> None:
        from .help_screen import HelpScreen

        if not isinstance(self.screen, HelpScreen):
            self.push_screen(HelpScreen(self.screen))

    def action_next_theme(self) -> None:
        at = themes.CYCLE.index(self.theme) if self.theme in themes.CYCLE else -1
        self.command_theme(themes.CYCLE[(at + 1) % len(themes.CYCLE)])
        self.notify(f"theme {self.theme}", timeout=2)

    async def action_suspend(self) -> None:
        if self.context.dispatch_disabled:
            self.action_suspend_process()
            return
        from ..jobs.jobs import get_system

        async with get_system(self.context.fleet.jobs).dispatching.pause():
            self.action_suspend_process()

    @property
    def is_busy(self) -> bool:
        from .runs.run_screen import FORCED_STOP, RunScreen

        screen = self.screen
        return isinstance(screen, RunScreen) and screen.running and screen.stop_requests < FORCED_STOP

    def action_interrupt(self) -> None:
        from .runs.run_screen import RunScreen

        if self.is_busy and isinstance(self.screen, RunScreen):
            self.screen.stop()
        else:
            self.exit(0)

    def action_command_palette(self) -> None:
        from .palette import PaletteScreen

        if not isinstance(self.screen, PaletteScreen):
            self.push_screen(PaletteScreen())  # no id: the previous palette may still be closing

    def command_theme(self, name: str) -> None:
        self.theme = name
        self.context.storage.put("theme", {"name": name, "default": self._default_theme})

    async def action_quit(self) -> None:
        running = self.navigator.running().items()
        if running:
            lines = [
                (
                    f"{name} is still running on {plural(count, 'node')}"
                    + (
                        ". A node that has begun goes on by itself, but no further one starts."
                        if name in ("upgrade", "reboot")
                        else " and will be aborted."
                    ),
                    "text",
                )
                for name, count in running
            ]
            confirm(self, "Quit the dashboard?", lines, self._offer_handover)
        else:
            self._offer_handover()

    def _offer_handover(self) -> None:
        """Quit, but first ask about the jobs that would keep waiting."""

        def hand_over() -> None:
            self.hands_over = True
            self.exit(0)

        waiting = 0
        if self.hands_over is not None and not self.context.dispatch_disabled:
            with contextlib.suppress(StateError):
                holder = self.context.fleet.jobs.dispatcher_info()
                waiting = self.context.fleet.jobs.count_waiting() if holder and holder.pid == os.getpid() else 0
        if waiting:
            question = f"{waiting:,} waiting job{'s' * (waiting > 1)} would not start without the dashboard."
            lines = [(question, "text"), ("The nodes can start most jobs by themselves. Either answer quits.", "dim")]
            confirm(self, "Hand the jobs over to the nodes?", lines, hand_over, lambda: self.exit(0))
        else:
            self.exit(0)

    def get_system_commands(self, screen: Screen[Any]) -> Iterable[SystemCommand]:
        """The palette's entries: the actions of this screen, the global actions and the themes."""
        local = (screen.handlers if isinstance(screen, Page) else Handlers(screen)).actions
        for action in REGISTRY:
            if action.palette and (action.name in local or action.name in self.commands.handlers.actions):
                target = f"{'screen' if action.name in local else 'app'}.{action.name}"
                yield SystemCommand(
                    action.help, f"key {self.key(action.name)}", partial(self.call_later, self.run_action, target)
                )
        for command in self.context.custom.all():
            run = partial(self.call_later, self.run_action, command.action)
            yield SystemCommand(f"Command: {command.name}", command.summary.replace("[", "\\["), run)
        for name in self.theme_names:
            yield SystemCommand(f"Theme: {name}", "Use this theme", partial(self.command_theme, name))

    def _fatal_error(self) -> None:
        # Textual would print a traceback with local variables. Instead, `serve` raises the error after the terminal is restored.
        self.failure = self._exception
        self._close_messages_no_wait()


async def serve(app: Dashboard) -> int:
    """Run the app on the current loop, then close the fleet. Return the exit status, 128 + n after signal n.

    Raises UsageError without a terminal that can move its cursor.
    """
    require_terminal()
    loop = asyncio.get_running_loop()
    caught: list[int] = []

    def note_signal(number: int, frame: object = None) -> None:
        caught.append(number)
        guard.request_exit(128 + number)

    def shut_down(number: int) -> None:
        app.context.shells.hang_up()
        app.exit(128 + number)

    def status() -> int | None:
        if app.failure is not None:
            return 1
        return (app.return_value or 0) if app.exiting else None

    def hung_up() -> None:
        if app.terminal_driver:
            app.terminal_driver.hung_up()
        note_signal(signal.SIGHUP)
        shut_down(signal.SIGHUP)

    def abandon(message: str) -> None:
        app.context.shells.hang_up()
        if app.terminal_driver:
            app.terminal_driver.abandon(message)

    signals = (signal.SIGTERM, signal.SIGHUP, signal.SIGINT)
    with ExitGuard(status, hung_up, abandon) as guard:
        app.guard = guard
        for number in signals:
            loop.add_signal_handler(number, shut_down, number)
            # The loop is still notified (signal.set_wakeup_fd). This handler also runs while the loop is blocked.
            signal.signal(number, note_signal)
            signal.siginterrupt(number, False)
        try:
            result = await app.run_async()
        finally:
            try:
                await app.context.feed.fleet.close()
            finally:
                for number in signals:
                    loop.remove_signal_handler(number)
    if app.failure is not None:
        raise app.failure
    return 128 + caught[0] if caught else result or 0


def run(fleet: FleetSource, banner: str = "") -> int:
    """Show the dashboard until the user quits. Return the exit status, 128 + n after signal n.

    `banner` is always visible, e.g. `SIMULATED NODES`. Starts and closes `fleet`. Raises SettingsError for an unknown key or theme,
    UsageError without a usable terminal, and any error of `LiveState.start`. The terminal is restored first.
    """
    return asyncio.run(serve(Dashboard(fleet, banner)))
