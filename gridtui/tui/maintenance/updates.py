"""The pending updates of some nodes, by node or by package, and the keys that upgrade and reboot them.

The rollout runs an upgrade or a reboot in the background, and has a `name` only while it runs. A `Span` is a text with
its role, which names a style such as "dim". A chunk is a tuple of spans. `fold` shortens a list of nodes, as in
`web[1-3]`.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import ClassVar, NamedTuple

from textual.binding import BindingType

from ...errors import GridtuiError
from ...monitor.probes.updates import PackageUpdate
from ...ops.outcome import Status
from ...ops.reboots import Reboot
from ...ops.updates import ListUpdates, NodeUpdates, RefreshUpdates
from ...ops.upgrade_results import group_packages
from ...ops.upgrades import InstallUpdates
from ..actions import bindings
from ..hints import Extent
from ..kit import text
from ..kit.table import TableColumn
from ..kit.text import Span, StyledText
from ..node.survey import SurveyPage, group_nodes
from .rollout import Rollout

_ROLLOUT_ACTIONS = (
    "install_security",
    "apply_updates",
    "apply_security",
    "apply_and_reboot",
    "reboot",
    "reboot_when_free",
)


class UpdateRow(NamedTuple):
    """A node with its report, or a package with its nodes. The field that does not apply keeps its empty default."""

    nodes: tuple[str, ...]
    report: NodeUpdates = NodeUpdates("", Status.OK)
    package: PackageUpdate = PackageUpdate("", "", "")


def _count_column(
    title: str, count: Callable[[NodeUpdates], object], role: str, optional: bool = False
) -> TableColumn[UpdateRow]:
    """Return a right-aligned column for what `count` reads from each node's report, such as `12` or `12?`.

    A zero is left out: `0` becomes blank, and `0?` (none known, but there may be some) becomes `?`.
    """

    def format_cell(row: UpdateRow) -> Span:
        number = str(count(row.report))
        return number.lstrip("0"), role

    return TableColumn(title, format_cell, right=True, optional=optional)


def _identify_row(row: UpdateRow) -> Hashable:
    """Return what identifies a row across updates of the table: its package, or else its node."""
    return row.package if row.package.name else row.nodes


class UpdatesScreen(SurveyPage[UpdateRow, NodeUpdates]):
    """The table of updates. The base class calls `fetch` for each node, and keeps the results in `replies`."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("updates")]
    names_targets = True
    INTERVAL = 300.0
    SHORT_INTERVAL = 10.0
    """Seconds between queries of a node whose upgrade runs, or has left something to repair."""
    EMPTY = "the package lists show no updates"
    breadcrumb = "updates"

    def __init__(self, nodes: Sequence[str], rollout: Rollout, by_package: bool = False, selected: str = "") -> None:
        """The cursor starts at the node `selected`."""
        self._rollout = rollout
        self._by_package = by_package
        self._first_node = selected
        self._download_errors: dict[str, Span] = {}
        """Why the latest download of the package lists has failed, by node."""
        super().__init__(nodes, self._list_columns(), _identify_row)

    def on_mount(self) -> None:
        if self._first_node in self.nodes:
            self.fill(self.build_rows(self.replies, self.problems))
            self.table.move_cursor(self.nodes.index(self._first_node))

    def _list_columns(self) -> list[TableColumn[UpdateRow]]:
        """Return the columns of the current view: by package or by node."""
        if self._by_package:
            return [
                TableColumn("PACKAGE", lambda row: (row.package.name, "text"), min_width=24),
                TableColumn("KIND", lambda row: ("security" if row.package.security else "", "warning")),
                TableColumn(
                    "STATE", lambda row: (row.package.state, "dim" if row.package.state == "pending" else "warning")
                ),
                TableColumn("NODES", lambda row: (self.context.fleet.fold(row.nodes), "text"), has_names=True),
                TableColumn("INSTALLED", lambda row: (row.package.old, "dim"), optional=True),
                TableColumn("AVAILABLE", lambda row: (row.package.new, "dim"), optional=True),
            ]
        return [
            TableColumn("NODE", lambda row: (row.nodes[0], "strong"), has_names=True),
            _count_column("UPDATES", lambda report: report.format_count("updates"), role="text"),
            _count_column("SECURITY", lambda report: report.format_count("updates.security"), role="warning"),
            TableColumn("REBOOT", lambda row: ("needed" if row.report.reboot else "", "warning")),
            TableColumn("LISTS", lambda row: (row.report.format_age(), "dim"), right=True),  # their age
            _count_column("HELD", lambda report: report.count("held"), role="text", optional=True),
            _count_column("KEPT BACK", lambda report: report.count("kept-back"), role="text", optional=True),
            TableColumn("NOTE", self._describe, min_width=24),
        ]

    @property
    def _steps(self) -> Mapping[str, Span]:
        """What the latest upgrade, reboot or download does on each node. Other operations have their own screen."""
        if isinstance(self._rollout.operation, InstallUpdates | Reboot):
            return self._download_errors | self._rollout.steps
        return self._download_errors

    def _describe(self, row: UpdateRow) -> Span:
        """Return a node's note: its step in the rollout, or else the state of its packages."""
        report = row.report
        note = report.describe()
        if report.broken or report.describe_damage():
            role = "critical"
        elif report.is_up_to_date:
            role = "dim"
        else:
            role = "warning"
        note, role = self._steps.get(report.node, (note, role))
        failed_at = self._rollout.failure_times.get(report.node)
        if failed_at is not None and report.node in self._steps:  # it may have been repaired since
            note = f"at {text.time_of_day(failed_at)}: {note}"
        return note, role

    @property
    def selected_nodes(self) -> Sequence[str]:
        row = self.table.selected
        return row.nodes if row else ()

    def get_extent(self, action: str) -> Extent | None:
        return Extent.LISTED if action == "reboot" else super().get_extent(action)

    @property
    def listed_nodes(self) -> list[str]:
        """The screen's nodes that are still in the inventory and that gridtui logs in to."""
        nodes = self.context.fleet.nodes
        return [node for node in self.nodes if node in nodes and not nodes[node].ping_only]

    def applies(self, action: str) -> bool:
        """Return whether an action would do anything now, so that its key is offered."""
        is_rollout_running = bool(self._rollout.name)
        if action == "stop_rollout":
            return is_rollout_running
        if action == "install_security" and not self._may_need_security_updates():
            return False
        if action in _ROLLOUT_ACTIONS:
            return not is_rollout_running
        if action == "open_packages":
            return not self._by_package
        return True

    def _may_need_security_updates(self) -> bool:
        """Whether a selected node has security updates, or its count is uncertain."""
        counts = [self.replies[node].format_count("updates.security") for node in self.targets if node in self.replies]
        return counts.count("0") < len(self.targets)

    def show_progress(self, node: str, has_ended: bool) -> None:
        """Redraw when the rollout makes progress on a node, and read the node again once it has ended there."""
        if node in self.nodes:
            if has_ended:
                self._download_errors.pop(node, None)  # an upgrade downloads the lists too
                self.reload([node])  # makes the base class call `fetch` soon
            self.rebuild()  # makes it call `build_rows` soon

    async def fetch(self, node: str) -> NodeUpdates:
        """Read the pending updates of one node. Raises GridtuiError if they cannot be read."""
        outcomes = await self.context.fleet.operations.run(ListUpdates(), [node])
        report = NodeUpdates.from_outcome(outcomes[node])
        if report.pending is None:  # not even an empty list of updates
            raise GridtuiError(report.error)
        return report

    def choose_interval(self, node: str) -> float:
        report = self.replies.get(node)
        return self.SHORT_INTERVAL if report and report.is_unsettled else self.INTERVAL

    def set_reply(self, node: str, reply: NodeUpdates) -> None:
        if not reply.is_unsettled:
            self._rollout.note_repair(node)
        super().set_reply(node, reply)

    def build_rows(self, replies: Mapping[str, NodeUpdates], problems: Mapping[str, str]) -> list[UpdateRow]:
        """Return a row for each package or for each node. A node without a reply shows its problem."""
        reports = [replies.get(node) or NodeUpdates(node, Status.FAILED, problems.get(node, "")) for node in self.nodes]
        if self._by_package:
            return [UpdateRow(tuple(nodes), package=package) for package, nodes in group_packages(reports)]
        return [UpdateRow((report.node,), report) for report in reports]

    def list_notes(self) -> Mapping[str, str]:
        """Return the nodes' notes for the view by package, which has no rows of nodes to show them in."""
        if not self._by_package:
            return {}
        notes = {}
        for node, report in self.replies.items():
            if report.describe_damage() or not report.is_up_to_date:
                notes[node] = report.describe()
        steps = {node: step for node, (step, _) in self._steps.items() if node in self.replies}
        return {node: note for node, note in (notes | steps).items() if note}

    def summary(self) -> list[StyledText]:
        """Return the top line: how many nodes have replied, and how many need updates or a reboot."""
        reports = self.replies.values()
        with_updates = [report for report in reports if report.packages]
        with_security = [report for report in reports if any(package.security for package in report.packages)]
        to_reboot = [report for report in reports if report.reboot]

        chunks: list[StyledText] = [(("updates", "title"),), self.coverage()]
        if with_updates:
            chunks.append(((f"{len(with_updates)} with updates", "text"),))
        if with_security:
            chunks.append(((f"{len(with_security)} with security updates", "warning"),))
        if to_reboot:
            chunks.append(((f"{len(to_reboot)} to reboot", "warning"),))
        if self._rollout.waiting:
            chunks.append(((f"{len(self._rollout.waiting)} left in the {self._rollout.name}", "accent"),))
        return chunks

    def default_detail(self) -> list[StyledText]:
        """Return the line below the table: the selected package's versions, or the node's note and last upgrade."""
        row = self.table.selected
        if row is None:
            return []
        if self._by_package:
            return [((text.plain(f"{row.package.name} {row.package.old} → {row.package.new}"), "dim"),)]

        spans = [self._describe(row)]
        last_upgrade = row.report.last
        if last_upgrade:
            age = text.age(self.context.clock() - last_upgrade.time)
            spans.append((f"last upgrade, {age} ago: {last_upgrade.describe()}", "dim"))
            spans += [(restarts, "dim") for restarts in last_upgrade.interruptions.describe_real_restarts()]
            spans += [(ended, "dim") for ended in last_upgrade.list_ended()]
        return [((text.plain(content), role),) for content, role in spans if content]

    def on_lines_chosen(self) -> None:
        self.action_open_packages()

    def action_open_packages(self) -> None:
        if self.selected_nodes and not self._by_package:
            self.app.push_screen(UpdatesScreen(self.selected_nodes, self._rollout, by_package=True))

    def action_switch_view(self) -> None:
        self._by_package = not self._by_package
        self.table.set_columns(self._list_columns())
        self.set_rows(self.build_rows(self.replies, self.problems), empty=self.EMPTY, cursor=0)
        # The base class may be building rows for the old view in the background. Let it build them once more.
        self.rebuild()

    def action_refresh_list(self) -> None:
        """Read all nodes again. Forget the steps of a finished rollout, which would hide the nodes' new notes."""
        if not self._rollout.name:
            self._rollout.steps = {}
        super().action_refresh_list()

    def action_download_lists(self) -> None:
        """Let the nodes download their package lists in the background, and then read their updates again."""
        nodes = self.listed_nodes

        async def download() -> None:
            live_fleet = self.context.feed.fleet  # during a replay, `context.fleet` is the recording
            try:
                outcomes = await live_fleet.operations.run(RefreshUpdates(), nodes)
            except GridtuiError as error:
                self.show_message(str(error))
                return
            errors = {node: outcome.message for node, outcome in outcomes.items() if not outcome.ok}
            self._download_errors = {node: (error, "warning") for node, error in errors.items()}
            error_groups = group_nodes(errors, self.context.fleet.fold, limit=2)  # each is `REASON: web[1-3]`
            self.show_message("; ".join(error_groups))
            self.action_refresh_list()

        self.show_message("downloading the package lists…", "dim")
        self.run_worker(download, group="download", exclusive=True)  # type: ignore[arg-type]

    def action_apply_updates(self, **options: bool) -> None:
        self.show_message("")
        self._rollout.upgrade(self.listed_nodes, **options)

    def action_apply_security(self) -> None:
        self.action_apply_updates(security=True)

    def action_install_security(self) -> None:
        """Plan the security updates of the selected row's nodes only."""
        self.show_message("")
        self._rollout.upgrade(self.targets, security=True)

    def action_apply_and_reboot(self) -> None:
        self.action_apply_updates(reboot=True)

    def action_reboot(self, when_free: bool = False) -> None:
        """Reboot those of the listed nodes that need it."""
        nodes = [node for node in self.listed_nodes if node in self.replies and self.replies[node].reboot]
        self.show_message("" if nodes else "no listed node needs a reboot", role="text")
        self._rollout.reboot(nodes, when_free=when_free)  # starts nothing without nodes

    def action_reboot_when_free(self) -> None:
        self.action_reboot(when_free=True)

    def action_stop_rollout(self) -> None:
        if self._rollout.name:
            self._rollout.stop.ask()
            self.show_message("stopping: no further node is started", "warning")
