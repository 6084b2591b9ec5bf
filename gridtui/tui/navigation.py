"""Open screens, and go back and forward between them.

A page is a full screen, as opposed to a dialog. A subview is a state of a page, such as a filter, that has a breadcrumb
of its own. A rollout is an operation on several nodes, such as an upgrade, that goes on when its screen is closed.

Textual destroys a closed screen unless it is "installed". `context.refuses(action)` tells whether an action is
forbidden, as in read-only mode or in the replay of a recording, and then shows the reason.

Screens are imported on first use, so that the first paint waits for none.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from textual.screen import Screen

from .._base.lazy import import_in_steps
from ..errors import GridtuiError, UsageError
from .context import DashboardContext
from .fleet.screen import FleetScreen
from .kit.breadcrumbs import ForwardHistory, ForwardStep
from .page import Page

if TYPE_CHECKING:
    from ..jobs.model import JobId
    from ..ops.logs import LogQuery
    from ..ops.operation import Operation as NodeOperation
    from ..playbooks.artefacts import StoredRun
    from ..playbooks.model import PlaybookPlan
    from .maintenance.rollout import Rollout
    from .runs.catalog_screen import PlaybooksScreen
    from .runs.operations import Operation
    from .runs.playbook_screen import PlaybookScreen
    from .runs.run_screen import RunScreen

LOGS_AFTER_CURSOR = 30.0
"""Seconds. The logs at the cursor of a plot are the lines that led up to this time after it."""
LAZY_SCREENS = (
    "node.process_search",
    "services.screen",
    "node.screen",
    "help_screen",
    "palette",
    "alerts.screen",
    "alerts.events_screen",
    "alerts.mute_dialog",
    "fleet.compare",
    "fleet.dialogs",
    "inventory.dialogs",
    "jobs.screen",
    "jobs.job_screen",
    "posture.screen",
    "forwards.screen",
    "files.browser",
    "logs.screen",
    "custom.screen",
    "custom.tasks",
    "runs.activity_log",
    "runs.activity_screen",
    "runs.catalog_screen",
    "runs.history_screen",
    "jobs.forms",
    "jobs.nodes_screen",
    "gpus",
    "maintenance.updates",
    "maintenance.space",
    "maintenance.users",
    "maintenance.rollout_screen",
)


async def preload_screens() -> None:
    """Import the remaining screens, so that the key that opens one does not wait."""
    await import_in_steps(*(f"{__package__}.{name}" for name in LAZY_SCREENS))


class _Breadcrumb(NamedTuple):
    """One label of the path to the current page, and where a click on it leads."""

    label: str
    depth: int
    """The number of screens that stay on the stack."""
    closes_subview: bool


class Navigator:
    """Opens and closes screens, and keeps their history like a browser.

    A closed page keeps its state until the user opens another one. `home` is the fleet screen.
    """

    def __init__(self, context: DashboardContext, home: FleetScreen) -> None:
        self._context = context
        self._app = context.app
        self.home = home
        self.forward = ForwardHistory()
        self._retained: set[Page] = set()
        """Pages that are installed only for `forward`."""
        self._singletons: dict[type[Screen[None]], Screen[None]] = {}
        self._rollout: Rollout | None = None

    # ---- back and forward ----

    @property
    def page(self) -> Page | None:
        """The top screen; None if it is a dialog or the app is closing."""
        stack = self._app.screen_stack
        return stack[-1] if stack and isinstance(stack[-1], Page) else None

    def retain(self, page: Page) -> None:
        """Keep a page that is about to close, so that the user can go forward to it again.

        The forward history later calls `reopen` if the user does that, or `discard` when it drops the page. A page that
        was installed already, such as a singleton, is never discarded here.
        """
        app = self._app
        if not app.is_screen_installed(page):
            app.install_screen(page, f"retained-{id(page)}")
            self._retained.add(page)

        def reopen() -> None:
            if page not in app.screen_stack:
                app.push_screen(page)
                app.call_next(app.refresh_css)  # the theme may have changed

        def discard() -> None:
            if page in self._retained and page not in app.screen_stack:
                self._retained.discard(page)
                app.uninstall_screen(page)
                page.remove()

        self.forward.push(ForwardStep(page.breadcrumb, reopen, discard))

    def breadcrumbs(self) -> list[str]:
        return [crumb.label for crumb in self._path()]

    def _path(self) -> list[_Breadcrumb]:
        """Return a breadcrumb for each open page, and another one for its subview if it has one.

        A click on the page's own breadcrumb leads to the plain page, and so closes the subview.
        """
        path = []
        for depth, screen in enumerate(self._app.screen_stack, 1):
            if isinstance(screen, Page):
                path.append(_Breadcrumb(screen.breadcrumb, depth, closes_subview=bool(screen.subview)))
                if screen.subview:
                    path.append(_Breadcrumb(screen.subview, depth, closes_subview=False))
        return path

    def go_to(self, depth: int) -> None:
        """Close screens until `depth` are left. The fleet screen, at the bottom, always stays."""
        while len(self._app.screen_stack) > max(1, depth):
            self._app.pop_screen()

    def show_breadcrumbs(self) -> None:
        page = self.page
        if page is not None:
            page.show_breadcrumbs()

    def action_navigate_back(self) -> None:
        """Leave the subview of the current page, or else the page itself."""
        page = self.page
        if page is None:
            return
        if page.subview:
            page.close_subview()
        elif page is not self.home:
            self._app.pop_screen()

    def action_navigate_forward(self) -> None:
        """Reopen what the user last went back from."""
        if self.page is None:
            return
        try:
            has_reopened = self.forward.forward()
        except GridtuiError as error:
            self._app.warn(error)
            return
        if not has_reopened:
            self._app.notify("no screen to go forward to", timeout=2)

    def action_go_to(self, index: int) -> None:
        """Go to the breadcrumb that was clicked. `index` counts from the left, beginning at 0."""
        path = self._path()
        if index >= len(path):
            return
        crumb = path[index]
        self.go_to(crumb.depth)
        page = self.page
        if crumb.closes_subview and page is not None:
            page.close_subview()

    def show(self, screen: Screen[None]) -> None:
        """Go back to a screen if it is on the stack, otherwise open it."""
        if screen in self._app.screen_stack:
            self.go_to(self._app.screen_stack.index(screen) + 1)
        else:
            self._app.push_screen(screen)

    def _show_once(self, kind: type[Page], **arguments: Any) -> None:
        """Go back to the page of this class if one is open, otherwise open a new one with these arguments."""
        opened = [screen for screen in self._app.screen_stack if isinstance(screen, kind)]
        self.show(opened[0] if opened else kind(**arguments))

    def singleton[ScreenT: Screen[None]](self, kind: type[ScreenT]) -> ScreenT:
        """The only instance of a screen that keeps its state and its workers while it is closed."""
        if kind not in self._singletons:
            self._singletons[kind] = kind()
            self._app.install_screen(self._singletons[kind], kind.__name__)
        return cast("ScreenT", self._singletons[kind])

    def list_targets(self) -> list[str]:
        """Return the nodes that an action on the current page applies to."""
        return self.page.targets if self.page else []

    def find_one_node(self, targets: Sequence[str]) -> str:
        """Return the node for an action that can show only one: that under the cursor, or else the first target."""
        selected = self.page.selected_nodes if self.page else ()
        known = [name for name in (*selected, *targets) if name in self._context.fleet.nodes]
        return known[0] if known else ""

    def neighbour(self, name: str, step: int) -> str | None:
        """Move the fleet's cursor to the node `step` rows below `name`, and return that node."""
        return self.home.nodes.neighbour(name, step)

    # ---- nodes, alerts and jobs ----

    def open_node(self, name: str) -> None:
        from .node.screen import NodeScreen

        self._app.push_screen(NodeScreen(name))

    def open_posture(self, name: str) -> None:
        from .posture.screen import PostureScreen

        self._app.push_screen(PostureScreen(name))

    def open_services(self, nodes: Sequence[str], unit: str = "", verb: str = "") -> None:
        """Open one unit on these nodes, or without `unit` all services. Raises UsageError for an invalid unit name.

        With a `verb` such as `restart`, the unit's page asks whether to make that change.
        """
        from .services.screen import ServicesScreen
        from .services.unit_screen import UnitScreen

        self._app.push_screen(UnitScreen(nodes, unit, verb) if unit else ServicesScreen(nodes))

    def open_processes(self, nodes: Sequence[str], search: str = "") -> None:
        from .node.process_search import ProcessSearchScreen

        self._app.push_screen(ProcessSearchScreen(nodes, search))

    def open_updates(self, nodes: Sequence[str], reboot: bool = False) -> None:
        """Open the page of updates. With `reboot`, also propose to reboot these nodes; the page shows the progress."""
        from .maintenance.updates import UpdatesScreen

        nodes = self._keep_logins(nodes)
        if nodes:
            self._app.push_screen(UpdatesScreen(nodes, self._get_rollout(), selected=self.find_one_node(nodes)))
            if reboot:
                self._get_rollout().reboot(nodes)

    def install_security(self, nodes: Sequence[str]) -> None:
        """Open the page of updates, and propose to install the security updates of these nodes."""
        nodes = self._keep_logins(nodes)
        if nodes:
            self.open_updates(nodes)
            self._get_rollout().upgrade(nodes, security=True)
        else:
            self._app.warn("select a node that gridtui logs in to")

    def open_rollout(self, operation: NodeOperation[Any], nodes: Sequence[str], title: str = "") -> None:
        """Plan an operation, ask, and show its progress. While one of its kind runs, show that one instead."""
        from .maintenance.rollout_screen import RolloutScreen

        rollout = self._get_rollout()

        def is_in_progress() -> bool:
            return rollout.name == operation.name  # a rollout has the name of the operation that it is running

        if not is_in_progress():
            # This starts nothing if no nodes are left. It only warns if another kind of operation is running.
            rollout.start(operation, self._keep_logins(nodes), title=title)
        if is_in_progress():
            self._app.push_screen(RolloutScreen(rollout))

    def _get_rollout(self) -> Rollout:
        """Return the dashboard's only rollout, which is created on first use."""
        from .maintenance.rollout import Rollout

        if self._rollout is None:
            self._rollout = Rollout(self._context)
        return self._rollout

    def open_space(self, node: str, path: str = "", by_files: bool = False) -> None:
        """Open the page that shows what fills a directory on a node.

        With `by_files`, it sorts by the number of files instead of their size.
        """
        from .maintenance.space import SpaceScreen

        if not self._context.refuses("du") and self._can_log_in(node):
            self._app.push_screen(SpaceScreen(node, path, by_files))

    def open_users(self, nodes: Sequence[str]) -> None:
        from .maintenance.users import UsersScreen

        self._app.push_screen(UsersScreen(self._keep_logins(nodes)))

    def _keep_logins(self, names: Sequence[str]) -> list[str]:
        """Return only the nodes that gridtui can log in to."""
        return [name for name in names if self._can_log_in(name)]

    def _can_log_in(self, name: str) -> bool:
        """Whether a node is in the inventory, and is not a device that gridtui only pings."""
        nodes = self._context.fleet.nodes
        return name in nodes and not nodes[name].ping_only

    def open_alerts(self) -> None:
        from .alerts.screen import AlertsScreen

        if not isinstance(self.page, AlertsScreen):
            self._app.push_screen(AlertsScreen())

    def open_events(self) -> None:
        from .alerts.events_screen import EventsScreen

        self._app.push_screen(EventsScreen())

    def open_files(self, node: str, path: str = "") -> None:
        from .files.browser import FilesScreen

        self._app.push_screen(FilesScreen(node, path))

    def open_forwards(self, nodes: Sequence[str], spec: str = "") -> None:
        from .forwards.screen import ForwardsScreen

        self._app.push_screen(ForwardsScreen(nodes, spec))

    def open_logs(self, nodes: Sequence[str], unit: str = "", file: str = "", container: str = "") -> None:
        """Open the logs of a systemd unit, a file or a container, or without any of them the whole journal."""
        from ..ops.logs import LogQuery

        try:
            # Each field takes one name or several. An empty tuple means none.
            self.open_log_query(nodes, LogQuery(units=unit or (), files=file or (), containers=container or ()))
        except UsageError as error:
            self._app.warn(error)

    def open_log_query(self, nodes: Sequence[str], query: LogQuery) -> None:
        """Open the logs of these nodes. If the page has plots with a cursor, show the journal up to that time."""
        from .logs.screen import LogsScreen

        cursor = self._context.time_view.cursor  # the time at which the user points in the plots, if any
        has_plots = self.page is not None and self.page.plots is not None
        reads_only_journal = not query.files and not query.containers
        if cursor and has_plots and reads_only_journal:
            query = replace(query, until=cursor + LOGS_AFTER_CURSOR)
        if nodes and not self._context.refuses("logs"):
            self._app.push_screen(LogsScreen(nodes, query))

    def open_jobs(self) -> None:
        from .jobs.screen import JobsScreen

        if not isinstance(self.page, JobsScreen):
            self._app.push_screen(JobsScreen(self._context))

    def open_array(self, number: int) -> None:
        """Open the list of the tasks of a job array."""
        from .jobs.screen import JobsScreen

        self._app.push_screen(JobsScreen(self._context, number))

    def open_job(self, id: JobId) -> None:
        from .jobs.job_screen import JobScreen

        self._app.push_screen(JobScreen(id))

    def action_nodes(self) -> None:
        from .jobs.nodes_screen import EngineNodesScreen

        self._show_once(EngineNodesScreen)

    def action_gpus(self) -> None:
        from .gpus import GpusScreen

        self._show_once(GpusScreen, selected=self.find_one_node(()))

    def action_network(self) -> None:
        """Open the latencies between the marked nodes, or else between all nodes that are up."""
        from .network import NetworkScreen

        fleet = self._context.fleet
        # `targets` returns the marked nodes, or its argument if none is marked.
        names = self._context.marks.targets(name for name in fleet.nodes if fleet.live.status(name).reach.up)
        # Measuring needs a login, and gridtui never logs in to a `ping_only` node, such as a switch.
        self.show(NetworkScreen([name for name in names if not fleet.nodes[name].ping_only]))

    # ---- exec, push and playbooks ----

    def run_screen(self, name: str) -> RunScreen:
        """The screen for `exec`, `push` or `playbook`."""
        from .runs.exec_screen import ExecScreen
        from .runs.playbook_screen import PlaybookScreen
        from .runs.push_screen import PushScreen

        kinds: dict[str, type[RunScreen]] = {"exec": ExecScreen, "push": PushScreen, "playbook": PlaybookScreen}
        return self.singleton(kinds[name])

    @property
    def playbook_screen(self) -> PlaybookScreen:
        return cast("PlaybookScreen", self.run_screen("playbook"))

    @property
    def playbooks_screen(self) -> PlaybooksScreen:
        from .runs.catalog_screen import PlaybooksScreen

        return self.singleton(PlaybooksScreen)

    def running(self) -> dict[str, int]:
        """Return the names of the operations in progress, such as `exec`, each with its number of unfinished nodes."""
        unfinished = {}
        if self._rollout and self._rollout.name:  # it has a name only while it runs
            unfinished[self._rollout.name] = len(self._rollout.waiting)
        if not self._singletons:
            return unfinished  # no screen can be running anything, so save the time for the import below
        from .runs.run_screen import RunScreen

        for screen in self._singletons.values():
            if isinstance(screen, RunScreen) and screen.running:
                unfinished[screen.NOUN] = screen.unfinished_count()
        return unfinished

    def open_run(self, name: str, nodes: Sequence[str]) -> None:
        """Open `exec` or `push` for these nodes, or show the operation in progress there."""
        if self._context.refuses(name):
            return
        screen = self.run_screen(name)
        screen.set_targets(nodes)
        screen.call_when_shown(screen.focus_results if screen.running else screen.focus_input)
        self.show(screen)

    def run_command(self, command: str, nodes: Sequence[str]) -> None:
        """Run a command on the exec screen. Raises UsageError while another command runs."""
        from .runs.exec_screen import ExecScreen

        screen = self.singleton(ExecScreen)
        if screen.running:
            raise UsageError("a command is still running: stop it or wait")
        screen.set_targets(nodes)
        screen.call_when_shown(lambda: screen.run_typed(command))
        self.show(screen)

    def open_playbooks(self, nodes: Sequence[str]) -> None:
        """Open the playbook list, or the last run if it is in progress or its result was not viewed yet."""
        last_run = self.playbook_screen
        if last_run.running or not last_run.result_seen:
            self.show(last_run)
        else:
            catalog = self.playbooks_screen
            catalog.set_targets(nodes)
            self.show(catalog)

    def open_playbook(self, plan: PlaybookPlan, nodes: Sequence[str], dry: bool) -> None:
        """Run a plan on these nodes, after a dry run if `dry`. If a playbook is running already, only show that run."""
        if not self.playbook_screen.running:
            self.playbook_screen.schedule_run(plan, nodes, dry)
        self.show(self.playbook_screen)

    def open_runs(self) -> None:
        from .runs.history_screen import RunsScreen

        self._show_once(RunsScreen)

    async def open_stored_run(self, run: StoredRun) -> None:
        """Show an earlier run of a playbook. Raises StateError if it cannot be read."""
        activity = self._context.activity  # the log of operations, which may still have this run in memory
        screen = self.playbook_screen
        operation = activity.find_operation(run) or await activity.load_operation(run)
        screen.show_operation(operation)
        self.show(screen)

    def open_operation(self, operation: Operation) -> None:
        """Show a running or finished operation. Raises UsageError while another one of its kind runs."""
        screen = self.run_screen(operation.KIND)
        if screen.operation is not operation:
            if screen.running:
                raise UsageError(f"cannot open this entry: another {screen.NOUN} is still running")
            screen.show_operation(operation)
        self.show(screen)

    def action_activity(self) -> None:
        from .runs.activity_screen import ActivityScreen

        self._show_once(ActivityScreen)
