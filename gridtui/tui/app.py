"""The dashboard app: creates the context and the controllers, routes actions to them, and starts and stops the fleet.

A page is a full screen, as opposed to a dialog. A controller is an object that is no widget, but implements actions
and `:` commands. The feed brings the fleet's data. A guest is the user of a read-only browser.

A replay shows a recording in place of the live fleet; `history` controls it. The dispatcher is the process that starts
queued jobs, which may be this one. A handover lets the nodes start the waiting jobs by themselves. The app is
`suspended` while another program, such as a shell, has the terminal.
"""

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
from .actions import BY_NAME, REGISTRY, SELECTED_NAMES, Handlers, bindings
from .alerts.controls import MuteControls
from .command_runner import CommandRunner
from .context import DashboardContext
from .custom.controls import CustomControls
from .feed import DataChanged, FleetSource
from .fleet.columns import validate_columns
from .fleet.screen import FleetScreen
from .history.controls import REPLAY_KEYS, Playhead, ReplayControls
from .history.watcher import follow_log
from .inventory.controls import InventoryControls
from .inventory.first_start import FirstStart
from .jobs.state import free_cpus
from .kit import themes
from .kit.base_app import BaseApp
from .kit.dialogs import ConfirmScreen, confirm
from .kit.exit_guard import ExitGuard
from .kit.text import plural
from .menus import RowMenus
from .navigation import Navigator, preload_screens
from .node_actions import RepairActions, SelectionKeys
from .page import Page

if TYPE_CHECKING:
    from ..settings import Settings
    from .replay import Replay

TICK_INTERVAL = 1.0
"""Seconds between updates of a page when no event arrives.

At the first such tick, the fleet table only updates its clock. It waits for a second tick before it updates its rows.
"""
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


def _get_action_name(action: str | ActionParseResult) -> str:
    """Return the bare name of one of Textual's actions, such as `go_to` for `app.go_to(2)`."""
    if not isinstance(action, str):
        _namespace, name, _parameters = action
        return name
    _, _, call = action.rpartition(".")
    name, _, _ = call.partition("(")
    return name


class Dashboard(BaseApp):
    """The dashboard for one fleet. A fixed `clock` makes screenshots repeatable."""

    TITLE = "gridtui"
    CSS_PATH: ClassVar[CSSPathType | None] = [*_STYLESHEETS]
    BINDINGS: ClassVar[list[BindingType]] = [*bindings("app"), *bindings("selected"), *bindings("replay")]
    COMMANDS = {*App.COMMANDS, _palette_provider}  # noqa: RUF012 - as declared by Textual

    def __init__(self, fleet: FleetSource, banner: str = "", clock: Callable[[], float] = time.time) -> None:
        settings = fleet.settings.dashboard
        validate_columns(settings.columns)
        # The base class checks the keys of custom commands too. A command that is no table is invalid, and has no key.
        custom_commands = [command for command in settings.commands.values() if isinstance(command, Mapping)]
        custom_keys = tuple(command.get("key") for command in custom_commands)
        super().__init__(settings.keys, custom_keys)
        if themes.expand_name(settings.theme) not in self.available_themes:
            raise SettingsError(
                f"dashboard.theme: unknown theme `{settings.theme}`",
                hint="use one of " + ", ".join((*themes.CYCLE, "nord", "gruvbox", "dracula", "...")),
            )

        self.failure: BaseException | None = None
        self.initial_replay: Replay | None = None
        """Set by `gridtui replay`, which shows a recording without a live fleet."""
        self.hands_over: bool | None = None
        """Set it to False to offer a handover when the user quits. It becomes True if the user accepts."""
        self.load_settings: Callable[[], Settings] | None = None
        """Set it to follow changes of the settings file."""
        self.guides_first_start = False
        """Whether to offer the hosts of ssh_config and new host keys unasked."""
        self._is_started = False
        self._updated_at = 0.0
        """When the top page was last updated, on the wall clock."""

        self.context = DashboardContext(self, fleet, banner, clock)
        self._default_theme = themes.initial_theme(settings.theme, no_colour=self.no_color)
        self._restore_theme()
        self._create_controllers()

        # Show the warnings of logins in the dashboard, and ask for passphrases and sudo passwords in its dialogs.
        fleet.access.on_warning = self.warn
        fleet.access.confirm = self.context.prompter.confirm
        if fleet.access.ask is None:
            fleet.access.ask = self.context.prompter.ask_secret
        if not self.context.is_guest:
            fleet.access.ask_sudo = self.context.ask_sudo

    def _restore_theme(self) -> None:
        """Use the theme that the user chose last. That choice holds until the user changes the setting or NO_COLOR."""
        # `command_theme` has stored the chosen `name`, together with the `default` that applied at that time.
        stored = self.context.storage.get("theme")
        is_valid = stored.get("default") == self._default_theme and stored.get("name") in self.theme_names
        self.theme = stored["name"] if is_valid else self._default_theme

    def _create_controllers(self) -> None:
        """Create the fleet screen and the controllers, and give the context those that the screens need."""
        context = self.context
        self.fleet_screen = FleetScreen(context)
        self.mutes = MuteControls(context)
        self.history = ReplayControls(context, self.fleet_screen)
        self.navigator = Navigator(context, self.fleet_screen)
        context.navigator = self.navigator

        self.inventory = InventoryControls(context, self.navigator)
        self._first_start = FirstStart(context, self.inventory.reload)
        context.offer_host_key = self._first_start.ask_again

        self._selection_keys = Handlers(SelectionKeys(context, self.navigator.list_targets))
        self.commands = CommandRunner(
            context,
            self.navigator,
            self.mutes,
            self.history,
            RowMenus(context, self._selection_keys),
            RepairActions(context, self.navigator.list_targets),
            self.inventory,
            CustomControls(context),
            self,
        )
        context.commands = self.commands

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
        # That paint may never happen if an early key opens another screen. So a timer also has the fleet screen call
        # `_start`, which ignores a second call.
        self.set_timer(TICK_INTERVAL, lambda: self.fleet_screen.call_later(self._start))

    def _start(self) -> None:
        """Start the feed and the other background work, once."""
        # The paint may come after an early quit has cancelled the workers. Nothing would cancel new ones.
        if self._is_started or self.exiting:
            return
        self._is_started = True
        self.run_worker(self._run_feed(), group="feed", exclusive=True)
        self.run_worker(self.context.posture.follow_stored(), group="stored-posture")
        # Import the other screens and prepare the completion of node selections now, so that no key waits for that.
        self.run_worker(preload_screens(), group="preload")
        self.run_worker(asyncio.to_thread(self.context.selection_index.warm), group="preload")
        self.run_worker(self._follow_ticks(), group="ticks")

    async def _follow_ticks(self) -> None:
        """Keep the top page current while no events arrive.

        One tick after the last update, it is enough to move the clock, and only if the terminal has the focus. From the
        second tick on, a whole update is requested. The limits are 0.5 and 1.5, because ticks are not exactly on time.
        """
        while True:
            await wait_for_tick(TICK_INTERVAL, TICK_DELAY)
            ticks_since_update = abs(time.time() - self._updated_at) / TICK_INTERVAL
            if ticks_since_update > 1.5:
                self.post_message(DataChanged())
            elif ticks_since_update > 0.5 and self.app_focus:
                is_clock_enough = self._update_clock()
                if not is_clock_enough:
                    self.post_message(DataChanged())

    def _update_clock(self) -> bool:
        """Update only the clock of the fleet screen. Return False if the top page needs a whole update instead."""
        return self.screen is self.fleet_screen and not self.suspended and self.fleet_screen.update_clock()

    async def _run_feed(self) -> None:
        """Start the fleet and read its events. After an error, end the app; `serve` then raises that error."""
        try:
            await self.context.feed.run(self._after_fleet_start)
        except GridtuiError as error:
            self.failure = error
            self.exit(1)

    def _after_fleet_start(self) -> None:
        """Begin the replay or the work that needs a live fleet, and then the dispatching of jobs."""
        if self.initial_replay is not None:
            self.history.begin_replay(self.initial_replay)
        else:
            # Reload the inventory when its files change, and tell the user what has happened while they were away.
            self.run_worker(self.inventory.follow(), group="inventory")
            self.run_worker(self.context.absence.follow(), group="absence")
            self.run_worker(follow_log(self.context.feed), group="watcher-log")
            if self.guides_first_start and not self.context.is_guest:
                self.run_worker(self._first_start.run(), group="first-start")
            if self.load_settings:
                from .settings_watch import follow_settings

                self.run_worker(follow_settings(self.context, self.fleet_screen, self.load_settings), group="settings")
        if not self.context.dispatch_disabled:
            self.context.dispatcher.start()

    def on_data_changed(self) -> None:
        """Take the feed's new data: record the free CPUs, notify the user of alerts, and update the top page."""
        context = self.context
        feed = context.feed
        self.history.show_playhead()  # the position of the replay, if one is shown
        if feed.replay is None:
            self._record_free_cpus()
        if self.suspended:
            return

        changed = feed.take_changed()  # whether more than numbers changed, such as the state of a node
        has_live_fleet = self.initial_replay is None
        if changed and has_live_fleet:
            self._first_start.changed.set()  # it may now have an unknown host key to ask about
            alert_of_this_machine = feed.fleet.live.controller
            context.notifier.update(map(feed.live_status, feed.fleet.nodes), controller=alert_of_this_machine)
        self._update_top_page(changed)

    def _record_free_cpus(self) -> None:
        """Add the number of free CPUs to the history of the job queue's usage, if a new value is due."""
        feed = self.context.feed
        usage = self.context.queue.usage
        now = self.context.clock()
        if usage.due(now):
            usage.record_free(now, free_cpus(map(feed.status, feed.fleet.nodes)))

    def _update_top_page(self, changed: bool) -> None:
        """Update the top page, also behind a dialog. The others catch up when they are resumed.

        `changed` is true if more than numbers changed. Numbers alone can wait while the terminal has no focus.
        """
        pages = [screen for screen in self.screen_stack if isinstance(screen, Page)]
        page = pages[-1] if pages else None
        # A page is outdated if its last update has postponed a part of a change.
        is_urgent = changed or self.app_focus or (page is not None and page.is_outdated)
        is_due = abs(time.time() - self._updated_at) >= BLURRED_INTERVAL - 0.5  # a tick may come a little early
        if not is_urgent and not is_due:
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
        """Open a screen. As in a browser, a new page ends the history for going forward."""
        if isinstance(screen, Page):
            self.navigator.forward.clear()
        return super().push_screen(screen, *arguments, **options)

    def pop_screen(self) -> AwaitComplete:
        """Close the top screen. A page is kept, so that the user can go forward to it again."""
        page = self.navigator.page
        if page is not None and page is not self.fleet_screen and not self.exiting:
            self.navigator.retain(page)
        return super().pop_screen()

    def check_action(self, action: str, parameters: tuple[object, ...]) -> bool | None:
        """Tell Textual whether the key of a global action is active now."""
        if action in REPLAY_KEYS:
            return self.history.replay is not None
        if action == "command_line":
            return self.navigator.page is not None
        return True

    async def run_action(
        self,
        action: str | ActionParseResult,
        default_namespace: DOMNode | None = None,
        namespaces: Mapping[str, DOMNode] | None = None,
    ) -> bool:
        """Run an action unless it is refused, and return whether it was handled.

        Every key, click, palette entry and command passes here, so read-only mode is enforced here (and again by the
        core).
        """
        name = _get_action_name(action)
        if isinstance(default_namespace, Input):
            name = ""  # a text field's actions only edit text, even if named like ours (`submit`, `copy`)

        # While the plots show the past, these two actions only return them to the present.
        if name in ("back", "clear") and self._return_plots_to_present(name):
            return True

        opens_prompt = name in BY_NAME and BY_NAME[name].prompt
        if opens_prompt:
            # If no prompt opens after all, `BaseApp` drops the text that is typed next, or it would run as shortcuts.
            self.prompting = True
        if self.context.refuses(name):  # this also shows the reason
            handled = True
        else:
            handled = await super().run_action(action, default_namespace, namespaces)
        self.navigator.show_breadcrumbs()
        return handled

    def _return_plots_to_present(self, action_name: str) -> bool:
        """Move the plots of the current page from the past to the present. Return whether they were moved.

        The action `clear` does that on every page. `back` does it only on the page where the user has left the present.
        """
        page = self.navigator.page
        if not page or not page.plots:
            return False
        return page.plots.resume(always=action_name == "clear")

    async def _dispatch_action(self, namespace: DOMNode, action_name: str, params: Any) -> bool:
        """Call the method that implements an action. Return whether there is one.

        Textual only calls methods of widgets, screens and the app. Try the controllers after those.
        """
        page = self.navigator.page
        if page and action_name in SELECTED_NAMES:
            if page.ignores(action_name):
                page.refuse_key(action_name)
                return True
            namespace = page  # the app has the key, but the page may have its own way to do it
        if await super()._dispatch_action(namespace, action_name, params):
            return True

        page_actions = namespace.handlers.actions if isinstance(namespace, Page) else {}
        handler = page_actions.get(action_name) or self.commands.handlers.actions.get(action_name)
        if handler is None and action_name in SELECTED_NAMES:
            handler = self._selection_keys.actions[action_name]
        if handler is None:
            return False
        # The handler may be a method of the page or of the app. Textual calls such methods itself.
        owner = getattr(handler, "__self__", None)
        if isinstance(owner, DOMNode):
            return False
        handler(*params)
        return True

    # ---- global actions ----

    def action_help(self) -> None:
        from .help_screen import HelpScreen

        if not isinstance(self.screen, HelpScreen):
            self.push_screen(HelpScreen(self.screen))

    def action_next_theme(self) -> None:
        index = 0
        if self.theme in themes.CYCLE:
            index = (themes.CYCLE.index(self.theme) + 1) % len(themes.CYCLE)
        self.command_theme(themes.CYCLE[index])
        self.notify(f"theme {self.theme}", timeout=2)

    async def action_suspend(self) -> None:
        """Suspend the process, as Ctrl-Z does in other programs. The dispatching of jobs pauses meanwhile."""
        if self.context.dispatch_disabled:
            self.action_suspend_process()
            return
        from ..jobs.jobs import get_system

        async with get_system(self.context.fleet.jobs).dispatching.pause():
            self.action_suspend_process()

    @property
    def is_busy(self) -> bool:
        """Whether Ctrl-C has an operation to stop: the top screen runs one, and the user has not yet forced its end."""
        from .runs.run_screen import FORCED_STOP, RunScreen

        screen = self.screen
        return isinstance(screen, RunScreen) and screen.running and screen.stop_requests < FORCED_STOP

    async def action_interrupt(self) -> None:
        """Stop the operation of the current screen, or else quit. If another operation runs, ask first, but once."""
        from .runs.run_screen import RunScreen

        if self.is_busy and isinstance(self.screen, RunScreen):
            self.screen.stop()
        elif self.navigator.running() and not isinstance(self.screen, ConfirmScreen):
            await self.action_quit()
        else:
            self.exit(0)

    def action_command_palette(self) -> None:
        from .palette import PaletteScreen

        if not isinstance(self.screen, PaletteScreen):
            # Textual gives its palette a fixed id. That would clash with a previous palette that is still closing.
            self.push_screen(PaletteScreen())

    def command_theme(self, name: str) -> None:
        self.theme = themes.expand_name(name)
        self.context.storage.put("theme", {"name": self.theme, "default": self._default_theme})

    async def action_quit(self) -> None:
        """Quit, after confirmation if an operation is still running."""
        running = self.navigator.running()
        if running:
            # Each line is a text and the name of its style.
            lines = [(_describe_running(operation, node_count), "text") for operation, node_count in running.items()]
            confirm(self, "Quit the dashboard?", lines, on_yes=self._offer_handover)
        else:
            self._offer_handover()

    def _offer_handover(self) -> None:
        """Quit, but first ask about the jobs that would keep waiting."""

        def hand_over() -> None:
            self.hands_over = True  # the code that has started the dashboard does the handover after the exit
            self.exit(0)

        waiting = self._count_jobs_to_hand_over()
        if not waiting:
            self.exit(0)
            return

        noun = "jobs" if waiting > 1 else "job"
        lines = [
            (f"{waiting:,} waiting {noun} would not start without the dashboard.", "text"),
            ("The nodes can start most jobs by themselves. Either answer quits.", "dim"),
        ]
        confirm(self, "Hand the jobs over to the nodes?", lines, on_yes=hand_over, on_no=lambda: self.exit(0))

    def _count_jobs_to_hand_over(self) -> int:
        """Count the waiting jobs, if this process is their dispatcher and may offer a handover. Otherwise return 0."""
        if self.hands_over is None or self.context.dispatch_disabled:
            return 0
        with contextlib.suppress(StateError):
            jobs = self.context.fleet.jobs
            dispatcher = jobs.dispatcher_info()
            if dispatcher and dispatcher.pid == os.getpid():
                return jobs.count_waiting()
        return 0

    def get_system_commands(self, screen: Screen[Any]) -> Iterable[SystemCommand]:
        """The palette's entries: the actions of this screen, the global actions, custom commands and the themes."""
        screen_handlers = screen.handlers if isinstance(screen, Page) else Handlers(screen)
        for action in REGISTRY:
            if not action.palette:
                continue
            if action.name in screen_handlers.actions:
                target = f"screen.{action.name}"
            elif action.name in self.commands.handlers.actions:
                target = f"app.{action.name}"
            else:
                continue
            key = self.key(action.name)
            yield SystemCommand(action.help, f"key {key}", partial(self.call_later, self.run_action, target))

        for command in self.context.custom.all():
            run = partial(self.call_later, self.run_action, command.action)
            summary = command.summary.replace("[", "\\[")  # the palette would read it as markup
            yield SystemCommand(f"Command: {command.name}", summary, run)

        for name in self.theme_names:
            yield SystemCommand(f"Theme: {name}", "Use this theme", partial(self.command_theme, name))

    def _fatal_error(self) -> None:
        """End the app after an exception, which `serve` raises once the terminal is restored.

        This overrides a private method of Textual, which would print a traceback with local variables.
        """
        self.failure = self._exception
        self._close_messages_no_wait()


def _describe_running(operation: str, node_count: int) -> str:
    """Tell the user what quitting means for an operation that is still running."""
    nodes = plural(node_count, "node")
    fact = f"{operation} is still running on {nodes}"
    if operation in ("upgrade", "reboot"):
        return f"{fact}. A node that has begun goes on by itself, but no further one starts."
    return f"{fact} and will be aborted."


class _Shutdown:
    """Ends a running dashboard when a signal arrives or its terminal disconnects.

    Its `guard` terminates the process if that shutdown hangs.
    """

    _SIGNALS = (signal.SIGTERM, signal.SIGHUP, signal.SIGINT)

    def __init__(self, app: Dashboard) -> None:
        self._app = app
        self._loop = asyncio.get_running_loop()
        self.caught_signals: list[int] = []
        self.guard = ExitGuard(status=self._get_exit_status, hung_up=self._on_hang_up, abandon=self._abandon)

    def install_signal_handlers(self) -> None:
        """Give each signal two handlers: one on the event loop, and one that also runs while the loop is blocked."""
        for number in self._SIGNALS:
            self._loop.add_signal_handler(number, self._exit_app, number)
            signal.signal(number, self._note_signal)  # the loop is still notified (signal.set_wakeup_fd)
            signal.siginterrupt(number, False)  # restart interrupted system calls; `signal.signal` turns that off

    def remove_signal_handlers(self) -> None:
        for number in self._SIGNALS:
            self._loop.remove_signal_handler(number)

    def _note_signal(self, number: int, frame: object = None) -> None:
        """Record a signal for the exit status, and tell the guard that the process must now end."""
        self.caught_signals.append(number)
        self.guard.request_exit(128 + number)

    def _exit_app(self, signal_number: int) -> None:
        self._app.context.shells.hang_up()
        self._app.exit(128 + signal_number)

    def _get_exit_status(self) -> int | None:
        """Return the status with which the app is exiting, or None if it is not."""
        if self._app.failure is not None:
            return 1
        if not self._app.exiting:
            return None
        return self._app.return_value or 0

    def _on_hang_up(self) -> None:
        """Treat a disconnected terminal like SIGHUP."""
        if self._app.terminal_driver:
            self._app.terminal_driver.hung_up()  # the driver stops reading keys
        self._note_signal(signal.SIGHUP)
        self._exit_app(signal.SIGHUP)

    def _abandon(self, message: str) -> None:
        """End the shells, restore the terminal and print a message, just before the guard terminates the process."""
        self._app.context.shells.hang_up()
        if self._app.terminal_driver:
            self._app.terminal_driver.abandon(message)


async def serve(app: Dashboard) -> int:
    """Run the app on the current loop, then close the fleet. Return the exit status, 128 + n after signal n.

    Raises UsageError without a terminal that can move its cursor.
    """
    require_terminal()
    shutdown = _Shutdown(app)
    with shutdown.guard:
        app.guard = shutdown.guard
        shutdown.install_signal_handlers()
        try:
            result = await app.run_async()
        finally:
            try:
                await app.context.feed.fleet.close()
            finally:
                shutdown.remove_signal_handlers()

    if app.failure is not None:
        raise app.failure
    if shutdown.caught_signals:
        return 128 + shutdown.caught_signals[0]
    return result or 0


def run(fleet: FleetSource, banner: str = "") -> int:
    """Show the dashboard until the user quits. Return the exit status, 128 + n after signal n.

    `banner` is always visible, e.g. `SIMULATED NODES`. Starts and closes `fleet`. Raises SettingsError for an unknown
    key or theme, UsageError without a usable terminal, and any error of `LiveState.start`. The terminal is restored
    first.
    """
    return asyncio.run(serve(Dashboard(fleet, banner)))
