"""One systemd unit or container on many nodes: its state on each, changes and their results.

A `Service` is that unit on one node. A verb is a command of systemctl, such as `restart`. The base class `SurveyPage`
calls `fetch` for each node, and keeps the results in `replies`, or else the reason in `problems`. A span is a text with
its role, which the theme turns into a colour.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from typing import Any, ClassVar, NamedTuple

from textual.binding import BindingType

from ...model import Reason
from ...monitor.probes.services import CONTAINER, MISSING, Service, unit_name
from ...ops.docker_units import DOCKER_UNITS
from ...ops.services import INVERSE, ServiceChange, ServiceResult
from ..actions import bindings
from ..kit import text
from ..kit.dialogs import confirm
from ..kit.states import STATE_ROLES
from ..kit.table import TableColumn
from ..kit.text import Span, StyledText
from ..node.survey import START_RATE, WAITING, SurveyPage
from ..node_actions import open_unit_logs
from ..steps import choose_repair, find_unit_problem
from . import usage
from .changes import (
    ACTION_VERBS,
    HiddenContainers,
    ServiceKeys,
    apply_change,
    describe_effect,
    describe_repaired,
    explain_skip,
    label_unit,
    preview_change,
)
from .sorting import Sorting

PREVIEW_WAIT = 3.0
"""Seconds for which a change from the unit list waits for slow nodes, which are then skipped."""
_DOCKER_WAIT = 12.0
"""Further seconds for a unit of Docker. A hung one, the usual reason for a restart, needs 10 to list no containers."""


class StateStyle(NamedTuple):
    """How the state of a unit is sorted and shown."""

    rank: int
    """Lower ranks come first."""
    glyph: str
    role: str


_STATES = {
    "failed": StateStyle(0, "✖", "critical"),
    "active": StateStyle(2, "●", "ok"),
    "inactive": StateStyle(3, "○", "dim"),
    MISSING: StateStyle(5, "·", "faint"),
}
_OTHER_STATE = StateStyle(1, "▸", "warning")
"""For all other states, such as `activating`."""
_NO_REPLY = StateStyle(4, "?", "unknown")


def style_state(state: str) -> StateStyle:
    """Return the sort rank, glyph and role of a unit's state."""
    return _STATES.get(state, _OTHER_STATE)


class UnitRow(NamedTuple):
    """A row of the table: the unit on one node."""

    node: str
    service: Service
    """Without a reply, the name is empty and the detail is the reason."""

    @property
    def style(self) -> StateStyle:
        return style_state(self.service.state) if self.service.name else _NO_REPLY


def _number_column(title: str, field: str, format_number: Callable[[int], str] = str) -> TableColumn[UnitRow]:
    """Define a column for a numeric field of `Service`. It is empty where the number is zero or unknown."""

    def format_cell(row: UnitRow) -> Span:
        value = getattr(row.service, field)
        content = format_number(value) if value else ""
        return content, "dim"

    return TableColumn(title, format_cell, right=True, optional=True)


_COLUMNS: tuple[TableColumn[UnitRow], ...] = (
    TableColumn("NODE", lambda row: (row.node, "strong"), has_names=True),
    TableColumn("STATE", lambda row: (f"{row.style.glyph} {row.service.state}", row.style.role)),
    TableColumn("DETAIL", lambda row: (row.service.detail, "text"), min_width=12),
    TableColumn("AT BOOT", lambda row: (row.service.boot, "text"), optional=True),
    _number_column("FOR", "age", text.age),
    TableColumn("CPU", lambda row: usage.format_cpu([row.service]), right=True, optional=True),
    TableColumn("MEM", lambda row: usage.format_memory([row.service]), right=True, optional=True),
    _number_column("PID", "pid"),
    _number_column("RESTARTS", "restarts"),
)
_SORT_KEYS: Mapping[str, Callable[[UnitRow], Any]] = {
    "STATE": lambda row: (row.style, row.node),
    "CPU": lambda row: usage.rank_highest_first([row.service.cpu]),
    "MEM": lambda row: usage.rank_highest_first([row.service.memory]),
    "NODE": lambda row: row.node,
}


class UnitScreen(SurveyPage[UnitRow, Service]):
    """The page that shows one unit with a row for each node, and starts, stops or otherwise changes it."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("unit")]
    names_targets = True
    EMPTY = "no nodes selected"

    def __init__(
        self,
        nodes: Sequence[str],
        unit: str,
        verb: str = "",
        on_change: Callable[[list[str]], None] = lambda nodes: None,
    ) -> None:
        """With a `verb`, the page asks by itself whether to make that change on all nodes.

        `on_change` is called with the nodes on which a change has ended. Raises UsageError for an invalid unit name.
        """
        self.unit = unit_name(unit)
        super().__init__(nodes, _COLUMNS, key=lambda row: row.node)
        self._proposal = verb
        """The verb for which a confirmation opens by itself once the nodes have replied, or ""."""
        self._skips_slow_nodes = False
        self._before_question = ExitStack()
        """Open until that confirmation. Meanwhile, users type `y` and their password from habit."""
        self._report_change = on_change
        self._sorting = Sorting(_SORT_KEYS, self._list_titles, on_change=self._sort_rows)
        self.table.marked = lambda row: row.node in self.context.marks

    @property
    def breadcrumb(self) -> str:
        return self.unit

    def controllers(self) -> Sequence[object]:
        """Return the objects that handle further keys: those that change the unit, for sudo, and for sorting."""
        return [
            ServiceKeys(lambda verb: self._request(verb, self.targets)),
            HiddenContainers(self),
            self._sorting,
            *super().controllers(),
        ]

    @property
    def selected_nodes(self) -> Sequence[str]:
        row = self.table.selected
        return [row.node] if row else ()

    @property
    def targets(self) -> list[str]:
        """The nodes that a key acts on: the marked ones on this page, or else the selected one."""
        marks = self.context.marks
        inventory = self.context.fleet.nodes
        marked = [node for node in self.nodes if node in marks and node in inventory]
        return marked or super().targets

    def applies(self, action: str) -> bool:
        """Return whether an action makes sense now, so that its key is offered."""
        verb = ACTION_VERBS.get(action)
        if verb:
            # The effect is empty where the verb would change nothing.
            return any(describe_effect(verb, self.replies[node]) for node in self.targets if node in self.replies)
        if action == "sudo":  # asks for the password, for nodes on which only root can list some containers
            return self.unit.startswith(CONTAINER) and bool(HiddenContainers(self).nodes)
        if action in ("mark", "mark_all", "column_left", "column_right"):
            return len(self.nodes) > 1
        if action == "undo_change":
            _verb, undo_targets = self._find_undo()
            return bool(undo_targets)
        return True

    # ---- display ----

    async def fetch(self, node: str) -> Service:
        # A proposed change skips slow nodes, so it must not wait for a measurement.
        return await self.context.fleet.services.show(node, self.unit, measure=not self._proposal)

    def build_rows(self, replies: Mapping[str, Service], problems: Mapping[str, str]) -> Sequence[UnitRow]:
        """Return one row per node, by default the worst state first."""
        rows = []
        for node in self.nodes:
            service = replies.get(node) or Service(name="", state="unknown", detail=problems[node])
            rows.append(UnitRow(node, service))
        return self._sorting.sort(rows)

    def _list_columns(self, rows: Sequence[UnitRow]) -> list[TableColumn[UnitRow]]:
        """Return the columns that are not empty in these rows."""
        filled_columns = []
        for column in (*_COLUMNS, TableColumn("LAST CHANGE", self._describe_change, min_width=21)):
            cells = map(column.cell, rows)
            if any(content for content, _role in cells):
                filled_columns.append(column)
        return filled_columns

    def _list_titles(self) -> list[str]:
        return [column.title for column in self._list_columns(self.rows)]

    def _sort_rows(self) -> None:
        """Show the rows in a new order at once, with the cursor at the top."""
        self.set_rows(self._sorting.sort(self.rows), empty=self.EMPTY, cursor=0)
        self.rebuild()  # a thread may still be building rows in the old order

    def set_rows(self, rows: Sequence[UnitRow], empty: str = "", cursor: int | None = None) -> None:
        """Show the rows without the columns that are empty. Once all nodes have replied, propose the pending change.

        `empty` is the text for a table without rows, and `cursor` is the row to select, if any.
        """
        columns = [self._sorting.mark(column) for column in self._list_columns(rows)]
        if columns != self.table.columns:
            self.table.set_columns(columns)

        super().set_rows(rows, empty, cursor)
        self._propose_if_ready()

    def summary(self) -> list[StyledText]:
        """Return the top line: the unit, the number of nodes in each state, and the number of marked nodes."""
        chunks: list[StyledText] = [((label_unit(self.unit), "strong"),)]
        counts = Counter((row.style, row.service.state) for row in self.rows)
        for (style, state), count in counts.items():
            chunks.append(((f"{style.glyph} {count} {state}", style.role),))
        marked_count = sum(node in self.context.marks for node in self.nodes)
        if marked_count:
            chunks.append(((f"{marked_count} marked", "accent"),))
        return chunks

    def default_detail(self) -> list[StyledText]:
        """Return the line below the table: a failed change on the selected node, its problem, or a description."""
        row = self.table.selected
        if row is None:
            return []
        outcome, role = self._describe_change(row)
        has_change_failed = role == "critical"
        if has_change_failed:
            return [((outcome, role),)]
        if problem := self._find_problem(row):
            return [((text.plain(f"alert: {problem.text}"), STATE_ROLES[problem.state]),)]
        description = row.service.description or row.service.detail
        return [((description, "dim"),)]

    def _find_problem(self, row: UnitRow) -> Reason | None:
        """Return the monitor's problem with a unit that runs. One that keeps crashing runs at almost any moment."""
        if not row.service.running:
            return None
        return find_unit_problem(self.context.feed.status(row.node), self.unit)

    @property
    def _changes(self) -> Sequence[ServiceChange]:
        """The changes that were made to this unit, the latest first."""
        return self.context.feed.fleet.services.changes(self.unit)[::-1]

    def _describe_change(self, row: UnitRow) -> Span:
        """Return the latest change on a row's node, such as `restart: done (14:32)`. It is empty without one."""
        for change in self._changes:
            if row.node in change.nodes:
                outcome, role = self._describe_outcome(change, row)
                return text.plain(f"{outcome} ({text.time_of_day(change.started)})"), role
        return "", "text"

    def _describe_outcome(self, change: ServiceChange, row: UnitRow) -> Span:
        result = change.results.get(row.node)
        if result is None:
            return f"{change.verb}: in progress", "warning"
        if result.is_needless:
            return f"{change.verb}: was not needed", "text"
        if result.error:
            return f"{change.verb}: {result.error}", "critical"
        has_run = result.after is not None and result.after.running
        if has_run and row.service.state == "failed":
            return f"{change.verb}: done, but it has failed since", "critical"
        if self._find_problem(row):
            return f"alert not over yet; {change.verb}: done", "warning"
        return f"{change.verb}: done", "ok"

    # ---- changes ----

    def on_mount(self) -> None:
        """Propose the pending change after some time, even if only some nodes have replied by then."""
        if not self._proposal:
            return
        self._before_question.enter_context(self.context.app.expect_password())
        seconds_to_start_queries = len(self.nodes) / START_RATE
        wait = PREVIEW_WAIT + seconds_to_start_queries
        if self.unit in DOCKER_UNITS:
            wait += _DOCKER_WAIT
        self.set_timer(wait, self._stop_waiting)

    def on_unmount(self) -> None:
        self._before_question.close()

    def _stop_waiting(self) -> None:
        self._skips_slow_nodes = True
        self._propose_if_ready()

    def _propose_if_ready(self) -> None:
        # `problems` has the text `WAITING` for a node that has neither replied nor failed yet.
        have_all_replied = WAITING not in self.problems.values()
        if self._proposal and (have_all_replied or (self._skips_slow_nodes and self.replies)):
            self.call_later(self._propose)

    def on_key(self) -> None:
        """Cancel the proposal: a late dialog would take keys that are meant for the page."""
        if self._proposal:
            key = self.context.key(f"{self._proposal}_unit")
            self.context.app.warn(f"no {self._proposal} yet: your key came before the question; press {key} to get it")
        self._proposal = ""
        self._before_question.close()

    def _propose(self) -> None:
        """Ask the user to confirm the change with which the page was opened. This happens at most once."""
        verb = self._proposal
        self._proposal = ""
        self._before_question.close()
        if not verb or not self.is_active:
            return
        if verb == "restart" and self.nodes and all(map(self._has_outdated_failure, self.nodes)):
            self.context.app.warn(describe_repaired(self.unit, self.context.fleet.fold(self.nodes)))
            self.context.feed.fleet.live.refresh(self.nodes)
        else:
            self._request(verb, self.nodes)

    def _has_outdated_failure(self, node: str) -> bool:
        """Whether the unit runs, although the monitor still reports it as failed or stopped."""
        if node not in self.replies or self.replies[node].state != "active":
            return False
        status = self.context.feed.status(node)
        problem = find_unit_problem(status, self.unit)
        is_reported_down = problem is not None and problem.rule in ("units.failed", "packages.broken")
        return is_reported_down and choose_repair(status, self.unit) == "restart"  # and not only disabled

    def _request(self, verb: str, nodes: Sequence[str]) -> None:
        """Ask the user to confirm a change on those of `nodes` to which it applies, or say why it applies to none."""
        targets: dict[str, Service] = {}
        skipped: dict[str, str] = {}
        for node in nodes:
            would_change = node in self.replies and describe_effect(verb, self.replies[node]) != ""
            if would_change:
                targets[node] = self.replies[node]
            else:
                skipped[node] = self.problems.get(node) or explain_skip(verb, self.replies[node])

        if targets:
            self._confirm(verb.capitalize(), verb, targets, skipped)
        else:
            reasons = ", ".join(sorted(set(skipped.values()))) or "no node selected"
            self.app.notify(f"cannot {verb} {self.unit}: {reasons}", severity="warning")

    def _confirm(self, title: str, verb: str, targets: Mapping[str, Service], skipped: Mapping[str, str]) -> None:
        """Show the preview of a change, and make the change if the user agrees.

        `title` begins the question, such as `Restart`. `targets` has the unit on each node to change, and `skipped`
        has a reason for each node that is left out.
        """
        context = self.context

        def start() -> None:
            repaired = self._list_repaired(targets) if verb == "restart" else []
            if repaired:
                context.app.warn(describe_repaired(self.unit, context.fleet.fold(repaired)))
                return
            # The worker belongs to the app, so that the change continues if this page is closed.
            change = apply_change(context, verb, self.unit, targets, on_result=self._show_result)
            context.app.run_worker(change, group="services")
            self.rebuild()  # the rows will now say `in progress`

        lines = preview_change(verb, targets, skipped, context.fleet.fold)
        where = context.marks.describe(list(targets))
        confirm(context.app, f"{title} {self.unit} on {where}?", lines, on_yes=start)

    def _list_repaired(self, earlier: Mapping[str, Service]) -> list[str]:
        """Return the nodes on which the unit was down, and runs by now. A colleague may have started it."""
        down = [node for node, service in earlier.items() if service.state in ("failed", "inactive")]
        return [node for node in down if node in self.replies and self.replies[node].running]

    def _show_result(self, node: str, result: ServiceResult) -> None:
        """Update the page when a change has ended on one node."""
        self.reload([node])  # queries it again soon, and ignores a reply that is still on its way
        self._report_change([node])
        # Until the new reply arrives, show the state that was read right after the change.
        if result.after and node in self.nodes:
            self.set_reply(node, result.after)
        self.rebuild()  # builds the rows again, for the column LAST CHANGE

    def _find_undo(self) -> tuple[str, Mapping[str, Service]]:
        """Return the verb that reverts the latest change on this page's nodes, and the unit on each node to revert.

        A finished change that has reached no node is passed over. There are no nodes if there is nothing to undo.
        """
        for change in self._changes:
            if change.nodes.isdisjoint(self.nodes):
                continue
            is_in_progress = len(change.results) < len(change.nodes)
            # `after` is the unit's state after the change, or None if that could not be read.
            has_reached_node = any(result.after for result in change.results.values())
            if is_in_progress or has_reached_node:
                inverse_verb = INVERSE.get(change.verb, "")  # not every verb has one
                units_to_revert = change.revertible()  # only where that verb would restore the earlier state
                return inverse_verb, units_to_revert
        return "", {}

    def action_undo_change(self) -> None:
        verb, targets = self._find_undo()
        if targets:
            self._confirm(f"Undo: {verb}", verb, targets, skipped={})
        else:
            self.app.notify("nothing to undo", severity="warning")

    # ---- other keys ----

    def action_logs(self) -> None:
        open_unit_logs(self.context, self.targets, self._find_real_name(self.targets))

    def action_journal(self) -> None:
        """Open the unit's logs on the selected node only, whatever is marked."""
        nodes = super().targets
        # This does the work of the action `logs`, so it needs that permission. A refusal shows its reason.
        if nodes and not self.context.refuses("logs"):
            open_unit_logs(self.context, nodes, self._find_real_name(nodes))

    def _find_real_name(self, nodes: Sequence[str]) -> str:
        """Return the unit's own name if these nodes agree on it, otherwise the name with which the page was opened.

        The page may have been opened with an alias, which journalctl does not resolve.
        """
        names = {self.replies[node].name for node in nodes if node in self.replies}
        return names.pop() if len(names) == 1 else self.unit

    def on_lines_chosen(self) -> None:
        self.action_journal()

    def on_lines_marked(self) -> None:
        self._toggle_marks(self.selected_nodes)

    def action_mark(self) -> None:
        self._toggle_marks(self.selected_nodes)
        self.table.advance()

    def action_mark_all(self) -> None:
        self._toggle_marks([row.node for row in self.table.rows])

    def action_clear_marks(self) -> None:
        self._toggle_marks(self.context.marks.names)

    def _toggle_marks(self, nodes: Sequence[str]) -> None:
        self.context.marks.toggle_all([node for node in nodes if node in self.context.fleet.nodes])
        self.table.refresh()
        self.show()
