"""One unit on many nodes: its state on each, changes and their results."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import ClassVar, NamedTuple

from textual.binding import BindingType

from ...monitor.probes.services import CONTAINER, MISSING, Service, unit_name
from ...ops.services import INVERSE, ServiceChange, ServiceResult
from ..actions import bindings
from ..kit import text
from ..kit.dialogs import confirm
from ..kit.table import TableColumn
from ..kit.text import Span, StyledText
from ..node.survey import START_RATE, WAITING, SurveyPage
from .changes import (
    ACTION_VERBS,
    HiddenContainers,
    ServiceKeys,
    apply_change,
    describe_effect,
    explain_skip,
    open_unit_logs,
    preview_change,
)

PREVIEW_WAIT = 3.0
"""Seconds for which a change from the unit list waits for slow nodes, which are then skipped."""
_STATES = {
    "failed": (0, "✖", "critical"),
    "active": (2, "●", "ok"),
    "inactive": (3, "○", "dim"),
    MISSING: (5, "·", "faint"),
}


def style_state(state: str) -> tuple[int, str, str]:
    """The sort rank, symbol and role of a unit's state."""
    return _STATES.get(state, (1, "▸", "warning"))


class UnitRow(NamedTuple):
    node: str
    service: Service
    """Without a reply, the name is empty and the detail is the reason."""

    @property
    def style(self) -> tuple[int, str, str]:
        return style_state(self.service.state) if self.service.name else (4, "?", "unknown")


def _number_column(title: str, field: str, show: Callable[[int], str] = str) -> TableColumn[UnitRow]:
    return TableColumn(
        title,
        lambda row: (show(value) if (value := getattr(row.service, field)) else "", "dim"),
        right=True,
        optional=True,
    )


_COLUMNS: tuple[TableColumn[UnitRow], ...] = (
    TableColumn("NODE", lambda row: (row.node, "strong")),
    TableColumn("STATE", lambda row: (f"{row.style[1]} {row.service.state}", row.style[2])),
    TableColumn("DETAIL", lambda row: (row.service.detail, "text"), min_width=12),
    TableColumn("AT BOOT", lambda row: (row.service.boot, "text"), optional=True),
    _number_column("FOR", "age", text.age),
    _number_column("MEM", "memory", text.amount),
    _number_column("PID", "pid"),
    _number_column("RESTARTS", "restarts"),
)


class UnitScreen(SurveyPage[UnitRow, Service]):
    BINDINGS: ClassVar[list[BindingType]] = [*bindings("unit")]
    EMPTY = "no nodes selected"

    def __init__(
        self,
        nodes: Sequence[str],
        unit: str,
        verb: str = "",
        on_change: Callable[[list[str]], None] = lambda nodes: None,
    ) -> None:
        """With a `verb`, that change is proposed for all nodes. Raises UsageError for an invalid name."""
        self.unit = unit_name(unit)
        super().__init__(nodes, _COLUMNS, lambda row: row.node)
        self._proposal = verb
        self._report_change = on_change
        self.table.marked = lambda row: row.node in self.context.marks

    @property
    def breadcrumb(self) -> str:
        return self.unit

    def controllers(self) -> Sequence[object]:
        return [
            ServiceKeys(lambda verb: self._request(verb, self.targets)),
            HiddenContainers(self),
            *super().controllers(),
        ]

    @property
    def selected_nodes(self) -> Sequence[str]:
        row = self.table.selected
        return [row.node] if row else ()

    @property
    def targets(self) -> list[str]:
        """Marks on nodes outside this page do not count."""
        marks = self.context.marks
        known = self.context.fleet.nodes
        return [node for node in self.nodes if node in marks and node in known] or super().targets

    def applies(self, action: str) -> bool:
        verb = ACTION_VERBS.get(action)
        if verb:
            return any(describe_effect(verb, self.replies[node]) for node in self.targets if node in self.replies)
        if action == "sudo":
            return self.unit.startswith(CONTAINER) and bool(HiddenContainers(self).nodes)
        if action in ("mark", "mark_all"):
            return len(self.nodes) > 1
        return action != "undo_change" or bool(self._find_undo()[1])

    # ---- display ----

    async def fetch(self, node: str) -> Service:
        return await self.context.fleet.services.show(node, self.unit)

    def build_rows(self, replies: Mapping[str, Service], problems: Mapping[str, str]) -> Sequence[UnitRow]:
        rows = [UnitRow(node, replies.get(node) or Service("", "unknown", problems[node])) for node in self.nodes]
        return sorted(rows, key=lambda row: (row.style, row.node))

    def set_rows(self, rows: Sequence[UnitRow], empty: str = "", cursor: int | None = None) -> None:
        columns = (*_COLUMNS, TableColumn("LAST CHANGE", self._describe_change, min_width=20))
        filled = [column for column in columns if any(column.cell(row)[0] for row in rows)]
        if filled != self.table.columns:
            self.table.set_columns(filled)
        super().set_rows(rows, empty, cursor)
        if self._proposal and WAITING not in self.problems.values():
            self.call_later(self._propose)

    def summary(self) -> list[StyledText]:
        counts = Counter((row.style, row.service.state) for row in self.rows)
        marked = sum(map(self.context.marks.__contains__, self.nodes))
        return [
            ((self.unit, "strong"),),
            *(((f"{glyph} {count} {state}", role),) for ((_, glyph, role), state), count in counts.items()),
            *([((f"{marked} marked", "accent"),)] if marked else []),
        ]

    def default_detail(self) -> list[StyledText]:
        row = self.table.selected
        if row is None:
            return []
        change = self._describe_change(row)
        return [(change if change[1] == "critical" else (row.service.description or row.service.detail, "dim"),)]

    @property
    def _changes(self) -> Sequence[ServiceChange]:
        return self.context.feed.fleet.services.changes(self.unit)[::-1]

    def _describe_change(self, row: UnitRow) -> Span:
        change = next((change for change in self._changes if row.node in change.nodes), None)
        if change is None:
            return "", "text"
        result = change.results.get(row.node)
        if result is None:
            return f"{change.verb}: in progress", "warning"
        return text.plain(f"{change.verb}: {result.error or 'done'}"), "critical" if result.error else "ok"

    # ---- changes ----

    def on_mount(self) -> None:
        self.set_timer(PREVIEW_WAIT + len(self.nodes) / START_RATE, self._propose)

    def on_key(self) -> None:
        self._proposal = ""  # a late dialog would take keys that are meant for the page

    def _propose(self) -> None:
        verb = self._proposal
        self._proposal = ""
        if verb and self.is_active:
            self._request(verb, self.nodes)

    def _request(self, verb: str, nodes: Sequence[str]) -> None:
        known = {node: self.replies[node] for node in nodes if node in self.replies}
        targets = {node: service for node, service in known.items() if describe_effect(verb, service)}
        skipped = {
            node: self.problems.get(node) or explain_skip(verb, known[node]) for node in nodes if node not in targets
        }
        if targets:
            self._confirm(verb.capitalize(), verb, targets, skipped)
        else:
            reasons = ", ".join(sorted({*skipped.values()})) or "no node selected"
            self.app.notify(f"cannot {verb} {self.unit}: {reasons}", severity="warning")

    def _confirm(self, title: str, verb: str, targets: Mapping[str, Service], skipped: Mapping[str, str]) -> None:
        context = self.context

        def start() -> None:
            context.app.run_worker(apply_change(context, verb, self.unit, targets, self._show_result), group="services")
            self.rebuild()

        lines = preview_change(verb, targets, skipped, context.fleet.fold)
        confirm(context.app, f"{title} {self.unit} on {context.marks.describe([*targets])}?", lines, start)

    def _show_result(self, node: str, result: ServiceResult) -> None:
        self.reload([node])
        self._report_change([node])
        if result.after and node in self.nodes:
            self.set_reply(node, result.after)
        self.rebuild()

    def _find_undo(self) -> tuple[str, Mapping[str, Service]]:
        """The verb and targets that revert the latest change that reached a node."""
        for change in self._changes:
            if change.nodes.isdisjoint(self.nodes):
                continue
            if len(change.results) < len(change.nodes) or any(result.after for result in change.results.values()):
                return INVERSE.get(change.verb, ""), change.revertible()
        return "", {}

    def action_undo_change(self) -> None:
        verb, targets = self._find_undo()
        if targets:
            self._confirm(f"Undo: {verb}", verb, targets, {})
        else:
            self.app.notify("nothing to undo", severity="warning")

    # ---- other keys ----

    def action_logs(self) -> None:
        open_unit_logs(self.context, self.targets, self._find_real_name(self.targets))

    def action_journal(self) -> None:
        nodes = super().targets
        if nodes and not self.context.refuses("logs"):
            open_unit_logs(self.context, nodes, self._find_real_name(nodes))

    def _find_real_name(self, nodes: Sequence[str]) -> str:
        """journalctl does not resolve aliases."""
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
