"""The state of a playbook run: task results per node, the log, grouped failures and changes, and guards.

The results form a grid, with a row per node and a column per task. A "batch" is a set of nodes that run the tasks
together. A "guard" is a timer on a node that rolls a risky change back unless gridtui confirms it in time.

Thousands of results arrive per second, so `on_progress` takes microseconds and draws nothing; the screen polls. Each
cell is one byte and identical texts are shared: 1,000 nodes × 200 tasks take 200 kB.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from ...playbooks.model import (
    BatchStarted,
    GuardChanged,
    GuardState,
    PlaybookEvent,
    PlaybookNotice,
    PlaybookOutcome,
    PlaybookResult,
    PlaybookStatus,
    TaskResult,
    TaskStarted,
    TaskState,
)

STATES: tuple[TaskState | None, ...] = (None, *TaskState)
"""A cell of the grid holds an index into this tuple. 0 means that the task has no result for the node."""
_CODES: Mapping[TaskState, int] = {state: code for code, state in enumerate(STATES) if state is not None}
_FATAL_STATES = frozenset({TaskState.FAILED, TaskState.UNREACHABLE})
MAX_LOG_LINES = 5000
_MAX_LOGGED_NAMES = 6
MAX_TEXT_CHARS = 64 << 20
"""The limit for messages and diffs in memory. The run's directory has the rest."""

_GUARD_FAILURES = {GuardState.ROLLED_BACK: PlaybookStatus.ROLLED_BACK, GuardState.LOCKED_OUT: PlaybookStatus.LOCKED_OUT}
RETRY_STATUSES = frozenset(
    {
        PlaybookStatus.FAILED,
        PlaybookStatus.UNREACHABLE,
        PlaybookStatus.ROLLED_BACK,
        PlaybookStatus.LOCKED_OUT,
        PlaybookStatus.CANCELLED,
        PlaybookStatus.SKIPPED,
    }
)


@dataclass(frozen=True, slots=True)
class TaskColumn:
    """A column: one task, however many batches it ran in."""

    name: str
    role: str = ""
    play: str = ""

    @property
    def title(self) -> str:
        """As Ansible writes it: `firewall : Install nftables`."""
        return f"{self.role} : {self.name}" if self.role else self.name


Key = tuple[object, ...]
"""Identifies a group: (column, state, text) for failures, and (column, diff) for changes."""


@dataclass(slots=True)
class TaskResultGroup:
    """Nodes on which a task gave the same text or the same diff."""

    task: int
    """The task's column."""
    state: TaskState
    text: str
    names: list[str] = field(default_factory=list)


class PlaybookRunState:
    """Everything that is known about one playbook run on the nodes `names`.

    `clock` returns the wall time, for the log and the guards' countdowns.
    """

    def __init__(self, names: Iterable[str], clock: Callable[[], float] = time.time, dry: bool = False) -> None:
        self.names = list(names)
        self.dry = dry
        self.tasks: list[TaskColumn] = []
        self.outcomes: dict[str, PlaybookOutcome] = {}
        self.batch: BatchStarted | None = None
        self.log: deque[tuple[str, str]] = deque(maxlen=MAX_LOG_LINES)
        """(role, line), oldest first. The role, such as `dim`, is the line's style."""
        self.log_count = 0
        """The number of lines ever logged, to detect new ones."""
        self.version = 0
        """Grows with every failure and change."""
        self.failures: dict[Key, TaskResultGroup] = {}
        self.changes: dict[Key, TaskResultGroup] = {}
        self.result: PlaybookResult | None = None
        self._clock = clock
        self._rows = {name: index for index, name in enumerate(self.names)}
        self._cells = [bytearray() for _ in self.names]
        """For each row, one byte per column: an index into `STATES`."""
        self._latest_columns = [-1] * len(self.names)
        """For each row, the column of its latest result; -1 before the first."""
        self._row_counts: list[Counter[TaskState]] = [Counter() for _ in self.names]
        self._column_counts: list[Counter[TaskState]] = []
        self._columns_by_number: dict[object, int] = {}
        """The column for each task number of the events, or for (role, task) if a result has no number."""
        self._used_columns: set[int] = set()
        """The columns whose task has started in this batch."""
        self._newest_column = -1
        """The column of the task that started last; -1 before the first."""
        self._guards: dict[str, tuple[GuardState, float]] = {}
        """For each node, the state of its guard and the time at which it would roll back."""
        self._texts: dict[str, str] = {}
        """The one shared copy of each distinct message and diff."""
        self._text_budget = MAX_TEXT_CHARS
        """How many more characters `_texts` may take."""
        self._started_nodes: set[str] | None = None
        """The nodes whose batch has started; None until a batch is reported."""
        self._outputs: dict[str, dict[int, tuple[str, str]]] = {}
        """For each node, (text, diff) by column."""

    # ---- updates ----

    def on_progress(self, event: PlaybookEvent) -> None:
        """Record an event of the run."""
        match event:
            case TaskResult():
                self._record_result(event)
            case TaskStarted():
                column = self._assign_column(event.number, TaskColumn(event.task, event.role, event.play))
                self._newest_column = column
                self._log(f"task {column + 1}: {self.tasks[column].title}", "dim")
            case BatchStarted():
                self._start_batch(event)
            case GuardChanged():
                rollback_time = self._clock() + event.left  # `left` is in seconds
                self._guards[event.node] = event.state, rollback_time
            case PlaybookNotice():
                message = f"{event.node}: {event.text}" if event.node else event.text
                self._log(message, "warning" if event.alarm else "text")

    def finish(self, result: PlaybookResult) -> None:
        """Record the result of the whole run. A node that appears only in this result gets a row too."""
        self.result = result
        self.outcomes.update(result.outcomes)
        for name in result.outcomes:
            self._assign_row(name)
        if result.error:
            self._log(result.error, "critical")

    def log_error(self, reason: str) -> None:
        """Log the reason why the run could not start."""
        self._log(reason, "critical")

    def on_result(self, outcome: PlaybookOutcome) -> None:
        """Record a node that has finished while others continue."""
        self.outcomes[outcome.node] = outcome

    def _log(self, message: str, role: str) -> None:
        stamp = time.strftime("%H:%M:%S", time.localtime(self._clock()))
        for line in message.splitlines() or [""]:
            self.log.append((role, f"{stamp} {line}"))
            self.log_count += 1

    def _start_batch(self, batch: BatchStarted) -> None:
        """Record that the nodes of a batch start. It is logged if the run has several (`of` is their number)."""
        self.batch = batch
        self._used_columns = set()  # the batch repeats the tasks, and so reuses their columns
        # Nodes wait until their batch starts.
        self._started_nodes = (self._started_nodes or set()) | set(batch.nodes)
        if batch.of > 1:
            names = ", ".join(batch.nodes[:_MAX_LOGGED_NAMES])
            if len(batch.nodes) > _MAX_LOGGED_NAMES:
                names += ", ..."
            self._log(f"batch {batch.number} of {batch.of}: {names}", "accent")

    def _assign_column(self, number: object, task: TaskColumn) -> int:
        """Return the column of a task that starts. `number` identifies this start in the run's events."""
        column = self._columns_by_number.get(number)
        if column is None:
            column = self._reuse_or_add_column(task)
            self._columns_by_number[number] = column
        self._used_columns.add(column)
        return column

    def _reuse_or_add_column(self, task: TaskColumn) -> int:
        """Return the column that the task had in an earlier batch, otherwise a new one.

        Two tasks can have the same name, so a column that this batch has already used is not taken again.
        """
        for column, other in enumerate(self.tasks):
            if other == task and column not in self._used_columns:
                return column
        self.tasks.append(task)
        self._column_counts.append(Counter())
        return len(self.tasks) - 1

    def _assign_row(self, name: str) -> int:
        """Return a node's row. A node that was not among the targets gets a new one."""
        row = self._rows.get(name)
        if row is None:  # e.g. a play over localhost
            row = len(self.names)
            self._rows[name] = row
            self.names.append(name)
            self._cells.append(bytearray())
            self._latest_columns.append(-1)
            self._row_counts.append(Counter())
        return row

    def _record_result(self, result: TaskResult) -> None:
        """Record the result of one task on one node: its cell, the counts, and its output."""
        row = self._assign_row(result.node)
        # A result has no task number if the task's start was not reported.
        number = result.number or (result.role, result.task)
        column = self._columns_by_number.get(number)
        if column is None:
            column = self._assign_column(number, TaskColumn(result.task, result.role))

        cells = self._cells[row]
        if len(cells) <= column:
            cells.extend(bytes(column + 1 - len(cells)))  # zeros: no result
        # A cell can get a second result, such as `ok` after `running`. The counts then lose the first.
        before = STATES[cells[column]]
        if before is not result.state:
            if before is not None:
                self._row_counts[row][before] -= 1
                self._column_counts[column][before] -= 1
            self._row_counts[row][result.state] += 1
            self._column_counts[column][result.state] += 1
            cells[column] = _CODES[result.state]

        self._latest_columns[row] = column
        if self._started_nodes is not None:
            self._started_nodes.add(result.node)  # a node with a result has started, even if no batch has named it
        if result.text or result.diff:
            self._store_output(result, column)
        elif result.state in _FATAL_STATES:
            # A failure without a message is listed too.
            self._add_to_group(self.failures, key=(column, result.state, ""), result=result, column=column, text="")

    def _store_output(self, result: TaskResult, column: int) -> None:
        """Keep a result's text and diff, and add the node to the groups of failures and changes.

        A failure that ends the run for the node is also logged. `IGNORED` is a failure after which the node continues.
        """
        text = self._intern(result.text)
        diff = self._intern(result.diff)
        self._outputs.setdefault(result.node, {})[column] = text, diff
        if result.state in _FATAL_STATES or result.state is TaskState.IGNORED:
            self._add_to_group(self.failures, (column, result.state, text), result, column, text)
        if diff:
            self._add_to_group(self.changes, (column, diff), result, column, diff)
        if result.state in _FATAL_STATES:
            first_line = text.partition("\n")[0]
            message = f"{result.node}: {result.state} at {self.tasks[column].title}: {first_line}"
            self._log(message.rstrip(": "), "critical")

    def _add_to_group(
        self, groups: dict[Key, TaskResultGroup], key: Key, result: TaskResult, column: int, text: str
    ) -> None:
        """Add a result's node to the group `key`, which is created if it is new."""
        group = groups.get(key)
        if group is None:
            group = TaskResultGroup(column, result.state, text)
            groups[key] = group
        is_repeated = group.names and group.names[-1] == result.node
        if not is_repeated:
            group.names.append(result.node)
        self.version += 1

    def _intern(self, text: str) -> str:
        """Return the shared copy of a text. A new text that would exceed the memory limit gives a placeholder."""
        if not text:
            return ""
        shared = self._texts.get(text)
        if shared is not None:
            return shared
        if len(text) > self._text_budget:
            return "(too much output: see the run's directory)"
        self._text_budget -= len(text)
        self._texts[text] = text
        return text

    # ---- queries ----

    def cells(self, row: int) -> bytearray:
        """A node's task states as indexes into `STATES`; shorter than `tasks` if the node is behind."""
        return self._cells[row]

    def row(self, name: str) -> int:
        """A node's row index. Raises KeyError."""
        return self._rows[name]

    def current_column(self, row: int) -> int:
        """The column of the task that a node runs now, or ran last; -1 before the first.

        The nodes of a batch advance together. So an active node without a result for the newest task is running it.
        """
        name = self.names[row]
        newest = self._newest_column
        is_run_in_progress = newest >= 0 and self.result is None
        if is_run_in_progress and not self.is_waiting(name):
            cells = self._cells[row]
            has_result = newest < len(cells) and cells[newest] != 0
            if not has_result and self.status(name) is None:
                return newest
        return self._latest_columns[row]

    def node_counts(self, row: int) -> Mapping[TaskState, int]:
        """The number of a node's tasks in each state."""
        return self._row_counts[row]

    def task_counts(self, column: int) -> Mapping[TaskState, int]:
        """The number of a task's nodes in each state."""
        return self._column_counts[column]

    def node_output(self, name: str) -> Mapping[int, tuple[str, str]]:
        """A node's (text, diff) by column."""
        return self._outputs.get(name, {})

    def node_version(self, name: str) -> int:
        """A number that tells the screen when to redraw a node. Its value has no meaning of its own.

        It is a sum of counts that only grow. So it changes when the node gets a result for another task, or ends.
        """
        row = self._rows.get(name)
        if row is None:
            return 0
        result_count = sum(self._row_counts[row].values())
        version = result_count + len(self._cells[row])
        if name in self.outcomes:
            version += 1
        return version

    def is_waiting(self, name: str) -> bool:
        """Whether a node still waits for its batch, or for the first task if there are no batches."""
        has_results = self._latest_columns[self._rows[name]] >= 0
        if has_results:
            return False
        if self._started_nodes is None:
            return self._newest_column < 0
        return name not in self._started_nodes

    def status(self, name: str) -> PlaybookStatus | None:
        """A node's status; None while it runs. Failures are known before the run ends."""
        outcome = self.outcomes.get(name)
        if outcome is not None:
            return outcome.status
        if name in self._guards:
            guard_state, _deadline = self._guards[name]
            if guard_state in _GUARD_FAILURES:
                return _GUARD_FAILURES[guard_state]
        counts = self._row_counts[self._rows[name]]
        if counts[TaskState.UNREACHABLE]:
            return PlaybookStatus.UNREACHABLE
        return PlaybookStatus.FAILED if counts[TaskState.FAILED] else None

    def running(self) -> list[str]:
        """Nodes that have not ended."""
        return [name for name in self.names if self.status(name) is None]

    def guards(self) -> Mapping[GuardState, int]:
        """The number of guards in each state."""
        return Counter(state for state, _ in self._guards.values())

    def seconds_to_rollback(self) -> float | None:
        """Seconds until the first armed guard rolls back; None if none is armed."""
        deadlines = [deadline for state, deadline in self._guards.values() if state is GuardState.ARMED]
        if not deadlines:
            return None
        return max(0.0, min(deadlines) - self._clock())

    def guard(self, name: str) -> tuple[GuardState, float] | None:
        """A node's guard state and, if armed, its remaining seconds."""
        if name not in self._guards:
            return None
        state, deadline = self._guards[name]
        return state, max(0.0, deadline - self._clock())

    def failed(self) -> list[str]:
        """The nodes that need a retry, in order."""
        return [name for name in self.names if self.status(name) in RETRY_STATUSES]

    def changed(self) -> list[str]:
        """Nodes on which something changed, or would have."""
        return [name for row, name in enumerate(self.names) if self._row_counts[row][TaskState.CHANGED]]


def sort_groups(
    groups: Iterable[TaskResultGroup], fold: Callable[[Iterable[str]], str]
) -> list[tuple[TaskResultGroup, str]]:
    """Groups in the order of their tasks, the largest first, each with its node set."""
    ordered: Sequence[TaskResultGroup] = sorted(groups, key=lambda group: (group.task, -len(group.names)))
    return [(group, fold(group.names)) for group in ordered]
