"""The progress of any operation that has a plan, such as an uninstall: one row for each node.

Such a run is a rollout, and has a `name` only while it runs. A `Span` is a text and its role, which names a style.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar, NamedTuple

from textual.binding import BindingType

from ..actions import bindings
from ..kit import text
from ..kit.bars import TextLine
from ..kit.table import TableColumn
from ..kit.text import Span, StyledText
from ..page import TablePage
from .rollout import Rollout


class StepRow(NamedTuple):
    """A node, and the text and style for what happens on it."""

    node: str
    step: Span


COLUMNS: tuple[TableColumn[StepRow], ...] = (
    TableColumn("NODE", lambda row: (row.node, "strong"), has_names=True),
    TableColumn("STEP", lambda row: row.step, min_width=24),
)


class RolloutScreen(TablePage[StepRow]):
    """The screen that shows a rollout: an operation that runs on many nodes. That goes on if the screen closes."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("rollout")]

    def __init__(self, rollout: Rollout) -> None:
        super().__init__(COLUMNS, key=lambda row: row.node)
        self._rollout = rollout

    @property
    def breadcrumb(self) -> str:
        operation = self._rollout.operation
        return operation.name if operation else "rollout"

    @property
    def selected_nodes(self) -> Sequence[str]:
        row = self.table.selected
        return [row.node] if row else []

    def applies(self, action: str) -> bool:
        if action == "stop_rollout":
            return bool(self._rollout.name)  # it has a name only while it runs
        return True

    def show_progress(self, node: str, has_ended: bool) -> None:
        self.show()

    def on_screen_resume(self) -> None:
        self.show()

    def on_resize(self) -> None:
        self.show_detail()

    def show(self) -> None:
        # A node shows its current step if it has one, and otherwise its plan or result.
        steps = self._rollout.outcomes | self._rollout.steps
        self.fill([StepRow(node, step) for node, step in steps.items()])
        super().show()

    def summary(self) -> list[StyledText]:
        nodes = text.plural(len(self.rows), "node")
        return [((self.breadcrumb, "title"),), ((nodes, "text"),), (self._describe_state(),)]

    def _describe_state(self) -> Span:
        rollout = self._rollout
        if not rollout.name:
            return "ended", "dim"
        is_stop_requested = rollout.stop.count > 0
        if is_stop_requested:
            return "stopping: no further step is started", "warning"
        return f"{len(rollout.waiting)} left", "accent"

    def show_detail(self) -> None:
        """Show the selected step in full below the table, in up to half of the screen.

        The table cuts a long step, whose end often has the fix.
        """
        row = self.table.selected
        step, role = row.step if row else ("", "text")
        wrapped = text.wrap(text.plain(step), max(self.size.width - 2, 8))
        lines = wrapped[: self.size.height // 2]

        detail = self.query_one("#detail", TextLine)
        detail.styles.height = max(len(lines), 1)
        styled_lines: list[StyledText] = [((line, role),) for line in lines]
        # Each row of a `TextLine` is a pair: the texts on the left, and the texts on the right.
        rows = [([styled_line], ()) for styled_line in styled_lines]
        detail.show(*rows)

    def action_show_node(self) -> None:
        row = self.table.selected
        if row and row.node in self.context.fleet.nodes:
            self.context.navigator.open_node(row.node)

    def action_stop_rollout(self) -> None:
        if self._rollout.name:
            self._rollout.stop.ask()
            self.show()
