"""The state and services that screens share. Screens import this module, never the app.

An action is something that the user can do with a key, a menu entry or a `:` command; `BY_NAME` has them all. A replay
shows a recording in place of the live fleet. The dashboard runs in a terminal, or in a browser with `gridtui serve`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property
from typing import TYPE_CHECKING, Any, Protocol, cast

from textual.dom import DOMNode
from textual.screen import Screen

from ..errors import GridtuiError, UsageError
from .actions import BY_NAME, Effect
from .alerts.notifier import AlertNotifier
from .custom.model import CommandStore
from .feed import FleetSource, StatusFeed
from .fleet.completion import SelectionIndex
from .fleet.usage import UsageSurvey
from .fleet.views import ViewStore
from .history.absence import Absence
from .history.time_view import TimeView
from .jobs.state import BackgroundDispatcher, QueueSnapshot
from .kit.base_app import BaseApp
from .kit.dialogs import SecretPrompter
from .kit.marks import Marks
from .kit.storage import DashboardStorage
from .posture.state import PostureCache
from .shells import NEEDS_TERMINAL, Shells

if TYPE_CHECKING:
    from ..inventory.become import SudoPrompt
    from ..jobs.model import JobId
    from ..ops.logs import LogQuery
    from ..ops.operation import Operation as NodeOperation
    from ..playbooks.artefacts import StoredRun
    from ..playbooks.model import PlaybookPlan
    from .commands import CommandCall, CommandSpec
    from .kit.breadcrumbs import ForwardHistory
    from .kit.completion import Completion
    from .node.query import QueryResult
    from .runs.activity_log import ActivityLog
    from .runs.operations import Operation

GUEST_REFUSAL = "not available in a read-only browser; fix: gridtui serve --allow-changes"


class Navigation(Protocol):
    """How screens open other screens without importing them. Implemented by `navigation.Navigator`."""

    forward: ForwardHistory

    def breadcrumbs(self) -> list[str]: ...
    def singleton[ScreenT: Screen[None]](self, kind: type[ScreenT]) -> ScreenT: ...
    def show(self, screen: Screen[None]) -> None: ...
    def running(self) -> dict[str, int]: ...
    def find_one_node(self, targets: Sequence[str]) -> str: ...
    def neighbour(self, name: str, step: int) -> str | None: ...
    def open_node(self, name: str) -> None: ...
    def open_services(self, nodes: Sequence[str], unit: str = "", verb: str = "") -> None: ...
    def open_processes(self, nodes: Sequence[str], search: str = "") -> None: ...
    def open_updates(self, nodes: Sequence[str], reboot: bool = False) -> None: ...
    def install_security(self, nodes: Sequence[str]) -> None: ...
    def open_rollout(self, operation: NodeOperation[Any], nodes: Sequence[str], title: str = "") -> None: ...
    def open_space(self, node: str, path: str = "", by_files: bool = False) -> None: ...
    def open_users(self, nodes: Sequence[str]) -> None: ...
    def open_alerts(self) -> None: ...
    def open_events(self) -> None: ...
    def open_posture(self, name: str) -> None: ...
    def open_files(self, node: str, path: str = "") -> None: ...
    def open_forwards(self, nodes: Sequence[str], spec: str = "") -> None: ...
    def open_logs(self, nodes: Sequence[str], unit: str = "", file: str = "", container: str = "") -> None: ...
    def open_log_query(self, nodes: Sequence[str], query: LogQuery) -> None: ...
    def open_jobs(self) -> None: ...
    def open_array(self, number: int) -> None: ...
    def open_job(self, id: JobId) -> None: ...
    def open_run(self, name: str, nodes: Sequence[str]) -> None: ...
    def run_command(self, command: str, nodes: Sequence[str]) -> None: ...
    def open_playbooks(self, nodes: Sequence[str]) -> None: ...
    def open_playbook(self, plan: PlaybookPlan, nodes: Sequence[str], dry: bool) -> None: ...
    def open_runs(self) -> None: ...
    def open_operation(self, operation: Operation) -> None: ...
    async def open_stored_run(self, run: StoredRun) -> None: ...


class Commands(Protocol):
    """The `:` commands. Implemented by `command_runner.CommandRunner`."""

    def available(self, screen: Screen[Any]) -> Mapping[str, CommandSpec]: ...
    def complete(self, line: str) -> list[Completion]: ...
    def parse(self, line: str) -> CommandCall: ...
    def run(self, call: CommandCall) -> None: ...


class DashboardContext:
    """The state and services of one dashboard, which all its screens share.

    The app sets `navigator`, `commands` and `offer_host_key` afterwards, because they depend on the screens.
    """

    navigator: Navigation
    commands: Commands
    offer_host_key: Callable[[str], bool]
    """Opens the dialog for a node's unknown host key, and returns whether it has one."""

    def __init__(self, app: BaseApp, fleet: FleetSource, banner: str, clock: Callable[[], float]) -> None:
        from ..inventory.host_list import is_host_list

        settings = fleet.settings.dashboard
        self.app = app
        self.keys = app.keys
        """The key map, by the name of the action."""
        self.key = app.key
        """A function that returns an action's key, formatted for display."""
        self.banner = banner
        self.feed = StatusFeed(fleet, app.post_message, clock)
        self.clock = self.feed.now
        self.marks = Marks(fleet.nodes)
        self.time_view = TimeView()
        self.is_guest = app.in_browser and fleet.settings.guard.read_only
        """Whether the user may only look. In a terminal, a read-only user has a shell on this machine anyway."""

        self.storage = DashboardStorage(app.warn, persistent=not self.is_guest)
        self.absence = Absence(self.feed, self.storage)
        self.views = ViewStore(settings.views, self.storage)
        self.custom = CommandStore(settings.commands, app.keys, app.warn)
        self.prompter = SecretPrompter(app)
        self.posture = PostureCache(app, self.feed)
        self.usage = UsageSurvey(self.feed)
        self.processes: dict[str, QueryResult] = {}
        """The last process lists of the latest nodes, as evidence if one freezes."""
        self.queue = QueueSnapshot(lambda: fleet.jobs, clock)
        # A host list, as in `-i web1,web2,`, is an ad-hoc inventory. Its dispatcher runs only if there are jobs.
        has_host_list = any(is_host_list(source) for source in fleet.inventory.sources)
        self.dispatcher = BackgroundDispatcher(lambda: fleet.jobs, on_demand=has_host_list)
        self.shells = Shells(app, self.feed, self.refuses)

        ring_bell = app.bell if settings.bell else None
        set_title = app.set_title if settings.title else None
        self.notifier = AlertNotifier(ring_bell, set_title)

    @property
    def fleet(self) -> FleetSource:
        """The live fleet, or the recording during a replay."""
        return self.feed.source

    @cached_property
    def ask_sudo(self) -> SudoPrompt:
        from ..inventory.become import SudoPrompt

        return SudoPrompt(self.prompter.ask_secret)

    def expect_sudo_prompt(self, *, needs_sudo: bool = True) -> AbstractContextManager[None]:
        """Return a context for work that may use sudo. See `BaseApp.expect_password`."""
        may_ask = needs_sudo and not self.ask_sudo.is_known
        return self.app.expect_password() if may_ask else nullcontext()

    def expect_password_after_question(self, *, needs_sudo: bool) -> AbstractContextManager[None]:
        """Like `expect_sudo_prompt`, for a change that was just confirmed. Users then type the password from habit."""
        if needs_sudo and self.ask_sudo.is_known:
            self.app.expect_needless_password()
        return self.expect_sudo_prompt(needs_sudo=needs_sudo)

    @cached_property
    def selection_index(self) -> SelectionIndex:
        return SelectionIndex(self.fleet.nodes, self.feed.status)

    @cached_property
    def activity(self) -> ActivityLog:
        from .runs.activity_log import ActivityLog  # imports exec, jobs and playbooks: too slow for the first paint

        return ActivityLog(self.feed, self.shells, self.storage)

    @property
    def read_only(self) -> bool:
        return self.fleet.settings.guard.read_only

    @property
    def dispatch_disabled(self) -> str:
        """The reason why this dashboard does not dispatch jobs; empty if it may."""
        if self.read_only:
            return "read-only mode"
        if not self.fleet.settings.dashboard.dispatch:
            return "dashboard.dispatch is false"
        return ""

    def browser_refusal(self, name: str) -> str:
        """The reason why an action is not available in this browser; empty if it is, and in a terminal."""
        action = BY_NAME.get(name)
        if action is None or not self.app.in_browser:
            return ""
        if action.terminal:  # it hands the terminal to another program, such as a shell
            return NEEDS_TERMINAL
        is_harmless = action.effect is Effect.LOOKS  # it changes no node, and does not use the rights of our user
        if self.is_guest and not is_harmless:
            return GUEST_REFUSAL
        return ""

    def require_allowed(self, name: str) -> None:
        """Raise UsageError if the browser, a replay or read-only mode forbids an action.

        Every key, menu entry and `:` command passes here. Code that does an action's work on another route, such as
        Enter in a prompt, calls this or `refuses` with that action's name.
        """
        action = BY_NAME.get(name)
        if action is None:
            return  # one of Textual's actions, or a command that only changes the view
        reason = self.browser_refusal(name)
        if reason:
            raise UsageError(reason)
        needs_live_nodes = action.live
        if needs_live_nodes and self.feed.replay is not None:
            raise UsageError("not available in a replay")
        if action.changes:
            self.fleet.access.require_writable()  # raises in read-only mode

    def refuses(self, name: str) -> bool:
        """Whether `require_allowed` forbids an action. If so, show the reason."""
        try:
            self.require_allowed(name)
        except GridtuiError as error:
            self.app.warn(error)
            return True
        return False

    def retry(self, name: str) -> None:
        """Connect to a node now instead of after its back-off. If its host key is unknown, ask about that instead."""
        if name not in self.fleet.nodes:
            self.app.warn(f"{name} is not in the inventory")
            return
        if self.offer_host_key(name):
            return

        # If the node's login waits for a password, code or passphrase, retry all nodes that wait for one. One answer
        # may serve them all, for example if they are behind the same jump host.
        fleet = self.fleet
        needing_login = [node for node in fleet.nodes if self.feed.status(node).reach.needs_login]
        to_retry = needing_login if name in needing_login else [name]
        for node in to_retry:
            fleet.live.retry(node)
        self.app.notify(f"retrying {name}", timeout=3)

    async def close(self) -> None:
        """End the shells and the background work, and save what is kept for the next session."""
        await self.shells.close()
        if "activity" in vars(self):  # else the cached property was never used, and we must not create it now
            await self.activity.close()
        await self.usage.close()
        await self.dispatcher.stop()
        # Store when the user last looked, so that the next session can report what has happened since.
        self.absence.save()
        await self.storage.close()


def get_context(node: DOMNode) -> DashboardContext:
    """The context of the dashboard that a widget or screen belongs to."""
    context: DashboardContext = cast("Any", node.app).context
    return context
