"""The state of a playbook run: task results per node, the log, grouped failures and changes, and guards.

Thousands of results arrive per second, so `on_progress` takes microseconds and draws nothing; the screen polls. Each cell is one byte and
identical texts are shared: 1,000 nodes × 200 tasks take 200 kB.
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
_CODES: Mapping[TaskState, int] = {state: code for code, state in enumerate(STATES) if state is not None}
_FATAL_STATES = frozenset({TaskState.FAILED, TaskState.UNREACHABLE})
MAX_LOG_LINES = 5000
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


@dataclass(slots=True)
class TaskResultGroup:
    """Nodes on which a task gave the same text or the same diff."""

    task: int
    state: TaskState
    text: str
    names: list[str] = field(default_factory=list)


class PlaybookRunState:
    """One run on `names`. `clock` returns the wall time, for the log and the guards' countdowns."""

    def __init__(self, names: Iterable[str], clock: Callable[[], float] = time.time, dry: bool = False) -> None:
        self.names = list(names)
        self.dry = dry
        self.tasks: list[TaskColumn] = []
        self.outcomes: dict[str, PlaybookOutcome] = {}
        self.batch: BatchStarted | None = None
        self.log: deque[tuple[str, str]] = deque(maxlen=MAX_LOG_LINES)
        """(role, line), oldest first."""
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
        self._latest = [-1] * len(self.names)
        self._counts: list[Counter[TaskState]] = [Counter() for _ in self.names]
        self._columns: list[Counter[TaskState]] = []
        self._number: dict[object, int] = {}
        self._used: set[int] = set()
        """The columns whose task has started in this batch."""
        self._newest = -1
        self._guards: dict[str, tuple[GuardState, float]] = {}
        self._texts: dict[str, str] = {}
        self._text_budget = MAX_TEXT_CHARS
        self._begun: set[str] | None = None
        self._results: dict[str, dict[int, tuple[str, str]]] = {}

    # ---- updates ----

    def on_progress(self, event: PlaybookEvent) -> None:
        match event:
            case TaskResult():
                self._result(event)
            case TaskStarted():
                self._newest = self._column(event.number, TaskColumn(event.task, event.role, event.play))
                self._log(f"task {self._newest + 1}: {self.tasks[self._newest].title}", "dim")
            case BatchStarted():
                self._batch(event)
            case GuardChanged():
                self._guards[event.node] = event.state, self._clock() + event.left
            case PlaybookNotice():
                self._log(
                    f"{event.node}: {event.text}" if event.node else event.text, "warning" if event.alarm else "text"
                )

    def finish(self, result: PlaybookResult) -> None:
        self.result = result
        self.outcomes.update(result.outcomes)
        for name in result.outcomes:
            self._row(name)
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

    def _batch(self, batch: BatchStarted) -> None:
        self.batch = batch
        self._used = set()
        # Nodes wait until their batch starts.
        self._begun = (self._begun or set()) | set(batch.nodes)
        if batch.of > 1:
            some = ", ".join(batch.nodes[:6]) + (", ..." if len(batch.nodes) > 6 else "")
            self._log(f"batch {batch.number} of {batch.of}: {some}", "accent")

    def _column(self, number: object, task: TaskColumn) -> int:
        """The column of a task. Later batches repeat the tasks and reuse their columns."""
        column = self._number.get(number)
        if column is None:
            free = (at for at, other in enumerate(self.tasks) if other == task and at not in self._used)
            column = next(free, len(self.tasks))
            if column == len(self.tasks):
                self.tasks.append(task)
                self._columns.append(Counter())
            self._number[number] = column
        self._used.add(column)
        return column

    def _row(self, name: str) -> int:
        row = self._rows.get(name)
        if row is None:  # e.g. a play over localhost
            row = self._rows[name] = len(self.names)
            self.names.append(name)
            self._cells.append(bytearray())
            self._latest.append(-1)
            self._counts.append(Counter())
        return row

    def _result(self, result: TaskResult) -> None:
        row = self._row(result.node)
        # A result has no task number if the task's start was not reported.
        number = result.number or (result.role, result.task)
        column = self._number.get(number)
        if column is None:
            column = self._column(number, TaskColumn(result.task, result.role))
        cells = self._cells[row]
        if len(cells) <= column:
            cells.extend(bytes(column + 1 - len(cells)))
        before = STATES[cells[column]]
        if before is not result.state:
            if before is not None:
                self._counts[row][before] -= 1
                self._columns[column][before] -= 1
            self._counts[row][result.state] += 1
            self._columns[column][result.state] += 1
            cells[column] = _CODES[result.state]
        self._latest[row] = column
        if self._begun is not None:
            self._begun.add(result.node)
        if result.text or result.diff:
            self._store_output(result, column)
        elif result.state in _FATAL_STATES:
            self._add_to_group(self.failures, (column, result.state, ""), result, column, "")

    def _store_output(self, result: TaskResult, column: int) -> None:
        text = self._intern(result.text)
        diff = self._intern(result.diff)
        self._results.setdefault(result.node, {})[column] = text, diff
        if result.state in _FATAL_STATES or result.state is TaskState.IGNORED:
            self._add_to_group(self.failures, (column, result.state, text), result, column, text)
        if diff:
            self._add_to_group(self.changes, (column, diff), result, column, diff)
        if result.state in _FATAL_STATES:
            first = text.partition("\n")[0]
            self._log(f"{result.node}: {result.state} at {self.tasks[column].title}: {first}".rstrip(": "), "critical")

    def _add_to_group(
        self, groups: dict[Key, TaskResultGroup], key: Key, result: TaskResult, column: int, text: str
    ) -> None:
        group = groups.get(key)
        if group is None:
            group = groups[key] = TaskResultGroup(column, result.state, text)
        if result.node not in group.names[-1:]:
            group.names.append(result.node)
        self.version += 1

    def _intern(self, text: str) -> str:
        """Share identical texts. Beyond the memory limit, return a placeholder."""
        if not text:
            return ""
        shared = self._texts.get(text)
        if shared is None:
            if len(text) > self._text_budget:
                return "(too much output: see the run's directory)"
            self._text_budget -= len(text)
            shared = self._texts[text] = text
        return shared

    # ---- queries ----

    def cells(self, row: int) -> bytearray:
        """A node's task states as indexes into `STATES`; shorter than `tasks` if the node is behind."""
        return self._cells[row]

    def row(self, name: str) -> int:
        """A node's row index. Raises KeyError."""
        return self._rows[name]

    def current_column(self, row: int) -> int:
        """A node's current or last column; -1 before the first. The nodes of a batch advance together."""
        if self._newest >= 0 and self.result is None and not self.is_waiting(name := self.names[row]):
            cells = self._cells[row]
            if (len(cells) <= self._newest or not cells[self._newest]) and self.status(name) is None:
                return self._newest
        return self._latest[row]

    def node_counts(self, row: int) -> Mapping[TaskState, int]:
        """The number of a node's tasks in each state."""
        return self._counts[row]

    def task_counts(self, column: int) -> Mapping[TaskState, int]:
        """The number of a task's nodes in each state."""
        return self._columns[column]

    def node_output(self, name: str) -> Mapping[int, tuple[str, str]]:
        """A node's (text, diff) by column."""
        return self._results.get(name, {})

    def node_version(self, name: str) -> int:
        """Increases with every update of a node."""
        row = self._rows.get(name)
        return 0 if row is None else sum(self._counts[row].values()) + len(self._cells[row]) + (name in self.outcomes)

    def is_waiting(self, name: str) -> bool:
        if self._latest[self._rows[name]] >= 0:
            return False
        return self._newest < 0 if self._begun is None else name not in self._begun

    def status(self, name: str) -> PlaybookStatus | None:
        """A node's status; None while it runs. Failures are known before the run ends."""
        outcome = self.outcomes.get(name)
        if outcome is not None:
            return outcome.status
        guard = self._guards.get(name)
        if guard is not None and guard[0] in _GUARD_FAILURES:
            return _GUARD_FAILURES[guard[0]]
        counts = self._counts[self._rows[name]]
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
        until = [end for state, end in self._guards.values() if state is GuardState.ARMED]
        return max(0.0, min(until) - self._clock()) if until else None

    def guard(self, name: str) -> tuple[GuardState, float] | None:
        """A node's guard state and, if armed, its remaining seconds."""
        found = self._guards.get(name)
        return None if found is None else (found[0], max(0.0, found[1] - self._clock()))

    def failed(self) -> list[str]:
        """The nodes that need a retry, in order."""
        return [name for name in self.names if self.status(name) in RETRY_STATUSES]

    def changed(self) -> list[str]:
        """Nodes on which something changed, or would have."""
        return [name for row, name in enumerate(self.names) if self._counts[row][TaskState.CHANGED]]


def sort_groups(
    groups: Iterable[TaskResultGroup], fold: Callable[[Iterable[str]], str]
) -> list[tuple[TaskResultGroup, str]]:
    """Groups in the order of their tasks, the largest first, each with its node set."""
    ordered: Sequence[TaskResultGroup] = sorted(groups, key=lambda group: (group.task, -len(group.names)))
    return [(group, fold(group.names)) for group in ordered]
