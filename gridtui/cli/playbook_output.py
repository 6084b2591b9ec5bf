"""Output of playbook runs: progress, diffs, the summary and JSON."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable, Sequence
from dataclasses import asdict

from .._base.fanout import WOULD_CHANGE, Fold
from ..model import clean
from ..playbooks import (
    BatchStarted,
    PlaybookEvent,
    PlaybookNotice,
    PlaybookOutcome,
    PlaybookPlan,
    PlaybookResult,
    TaskResult,
    TaskStarted,
    TaskState,
    summary,
)
from . import output
from .progress import ProgressBoard, ProgressRow, print_diff, print_totals

_MAX_TASKS = 40
"""The number of recent tasks shown per node."""
_GLYPHS: dict[TaskState | None, str] = {
    TaskState.RUNNING: "▸",
    TaskState.OK: "·",
    TaskState.CHANGED: "●",
    TaskState.SKIPPED: "-",
    TaskState.IGNORED: "~",
    TaskState.FAILED: "✗",
    TaskState.UNREACHABLE: "!",
}
_FAILED = (TaskState.FAILED, TaskState.UNREACHABLE)


class PlaybookBoard(ProgressBoard):
    """Shows each node's tasks on a terminal, and otherwise prints one line per task.

    The base class draws the rows if the board is `enabled`, which needs a terminal. Its `update` schedules a redraw,
    and its `note` prints a permanent line above the rows.
    """

    def __init__(
        self, names: Sequence[str], fold: Fold, *, quiet: bool = False, is_brief: bool = False, dry_run: bool = False
    ) -> None:
        """Start a board for the nodes in `names`. `fold` writes names as `web[1-3]`, and `quiet` shows nothing.

        `is_brief` leaves out the lines of tasks that change nothing and have no message.
        """
        super().__init__(quiet=quiet)
        self._fold = fold
        self._is_brief = is_brief
        self._dry_run = dry_run
        self._states: dict[str, dict[int, TaskState]] = {name: {} for name in names}
        """For each node, the state of each task by its number."""
        self._done: set[str] = set()
        self._batch: tuple[str, ...] = tuple(names)
        """The nodes on which the playbook is running now."""
        self._title = ""
        self._number = 0
        """The number of the current task, whose name is in `_title`. It is 0 before the first task."""
        self._started = time.monotonic()
        self._pending: list[TaskResult] = []
        """The results that `flush` has not printed yet."""
        self.results: list[TaskResult] = []
        """All results that have a diff or a message."""

    def on_progress(self, progress: PlaybookEvent) -> None:
        """Take in one event of the run. The results of a task are collected, and printed when the next task begins."""
        match progress:
            case TaskStarted():
                self.flush()
                self._title = _format_title(progress)
                self._number = progress.number
                self._started = time.monotonic()
            case TaskResult():
                self._states[progress.node][progress.number] = progress.state
                if progress.diff or progress.text:
                    self.results.append(progress)
                self._pending.append(progress)
            case BatchStarted():
                self.flush()
                self._batch = progress.nodes
                self.note(f"batch {progress.number} of {progress.of}: {self._fold(progress.nodes)}", "bold")
            case PlaybookNotice():
                text = f"{clean(progress.node)}: {progress.text}" if progress.node else progress.text
                self.note(text, "yellow" if progress.alarm else "dim")
        self.update()

    def on_result(self, outcome: PlaybookOutcome) -> None:
        self._done.add(outcome.node)
        self.update()

    def flush(self) -> None:
        """Print the pending task results, with one line for all nodes that have an equal result."""
        pending = self._pending
        self._pending = []
        groups: dict[tuple[int, str, TaskState, str], list[str]] = {}
        for result in pending:
            key = (result.number, _format_title(result), result.state, _format_message(result))
            groups.setdefault(key, []).append(result.node)

        for (number, title, state, text), nodes in groups.items():
            if not text and not self._needs_line(state):
                continue
            label = WOULD_CHANGE if self._dry_run and state is TaskState.CHANGED else state
            line = f"{number:3} {title}: {label}: {self._fold(nodes)}"
            self.note(f"{line}: {text}" if text else line, "red" if state in _FAILED else "")

    def _needs_line(self, state: TaskState) -> bool:
        """Whether a result with this state is printed even if it has no message."""
        if state in _FAILED:
            return True
        if self.enabled:  # the rows already show the state
            return False
        is_unchanged = state in (TaskState.OK, TaskState.SKIPPED)
        return not (self._is_brief and is_unchanged)

    def clear(self) -> None:
        self.flush()
        super().clear()

    def build_rows(self) -> list[ProgressRow]:
        if not self._number:  # a prompt may appear before the first task
            return []
        return [ProgressRow(name, self._format_tasks(name)) for name in self._batch if name not in self._done]

    def build_footer(self) -> ProgressRow:
        active = [name for name in self._batch if name not in self._done]
        finished_task = [name for name in active if self._number in self._states[name]]
        progress = f"{len(finished_task)}/{len(active)} nodes"
        seconds = round(time.monotonic() - self._started)
        return ProgressRow("", f"task {self._number}: {self._title}  {progress}  {seconds} s")

    def _format_tasks(self, name: str) -> str:
        """Return one character for each of a node's recent tasks."""
        # The current task counts as running, unless the node already has a result for it.
        states = {self._number: TaskState.RUNNING} | self._states[name]
        recent_numbers = range(1, self._number + 1)[-_MAX_TASKS:]
        # A task that did not apply to the node, such as a handler that was not notified, leaves a space.
        return "".join(_GLYPHS.get(states.get(number), " ") for number in recent_numbers)


def _format_title(event: TaskStarted | TaskResult) -> str:
    return f"{event.role}: {event.task}" if event.role else event.task


def _format_message(result: TaskResult) -> str:
    """Return the part of a task's message that is printed.

    Usually that is the first line. If a successful task has a message of several lines, all of them are printed,
    indented below the task's title.
    """
    first_line, _, _ = result.text.partition("\n")
    has_several_lines = "\n" in result.text
    if result.state in (TaskState.OK, TaskState.CHANGED) and has_several_lines:
        return "".join(f"\n      {line}" for line in result.text.splitlines())
    return first_line


def print_diffs(results: Iterable[TaskResult], fold: Fold) -> None:
    """Print each distinct diff once, under its nodes."""
    groups = summary.group_identical(results, lambda result: result.diff)
    for group in groups:
        print_diff(f"==== {fold(group.nodes)} ({len(group.nodes)}): {group.title}", group.text.split("\n"))
    output.flush()


def print_summary(result: PlaybookResult, seconds: float, fold: Fold, verbosity: int, *, dry_run: bool = False) -> None:
    """Print the totals, the failures and where the run is stored, to standard error.

    With `verbosity` (-v), also print each node's error output.
    """
    outcomes = list(result.outcomes.values())
    print_totals(summary.headline(outcomes, seconds, dry_run=dry_run), summary.describe_failures(outcomes, fold))
    if verbosity:
        for outcome in outcomes:
            for line in outcome.evidence.splitlines():
                output.note(f"  {clean(outcome.node)}: {line}")
    output.note(output.styled(f"stored as {result.run} in {result.folder}", "dim", sys.stderr))


def print_json(
    plan: PlaybookPlan, result: PlaybookResult, tasks: Sequence[TaskResult], started: float, seconds: float
) -> None:
    """Print the result of `playbook run --json`."""
    output.document(
        {
            "schema": 1,
            "run": result.run,
            "folder": str(result.folder),
            "playbooks": [playbook.name for playbook in plan.playbooks],
            "check": plan.check,
            "time": started,
            "seconds": round(seconds, 6),
            "error": result.error or None,
            "results": [outcome_document(outcome) for outcome in result.outcomes.values()],
            "losses": [asdict(loss) for loss in result.losses],
            "tasks": [_encode_task(task) for task in tasks],
        },
        ascii_only=True,
    )


def _encode_task(task: TaskResult) -> dict[str, object]:
    return {
        "number": task.number,
        "task": task.task,
        "role": task.role,
        "node": task.node,
        "state": task.state,
        "text": task.text,
        "diff": task.diff,
    }


def outcome_document(outcome: PlaybookOutcome) -> dict[str, object]:
    """Return a node's result as a JSON object."""
    return {
        "node": outcome.node,
        "status": outcome.status,
        "ok": outcome.ok,
        "changed": outcome.changed,
        "failed": outcome.failed,
        "skipped": outcome.skipped,
        "seconds": round(outcome.seconds, 6),
        "error": outcome.error or None,
        "evidence": outcome.evidence or None,
        "layer": outcome.layer,
    }
