"""The in-memory state of commands, pushes and playbook runs, independent of the screens that show them.

A "status" is a word for how a node has ended, such as `ok`, `would change` or `failed`. An `Activity` is an entry of
the activity log. A span is a text with its role, such as `dim`, which the theme turns into a colour.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

from ...exec import Task
from ...inventory import fold
from ..kit.text import Span, fit, plural
from . import playbook_text
from .activity import OK_STATUSES, Activity, ActivityKind, count_statuses
from .playbook_state import PlaybookRunState
from .results import ExecResults

if TYPE_CHECKING:
    from ...playbooks.model import PlaybookPlan
    from ...push import TransferPlan, TransferProgress, TransferResult

MAX_PREVIEW_LINES = 10
"""Leaves room for the nodes and the keys in a confirmation."""


class Operation:
    """A command, push or playbook run on some nodes, running or finished.

    `names` are the nodes of the latest start, which may be a retry on some of the nodes.
    """

    KIND: ClassVar[ActivityKind]

    def __init__(self, names: Sequence[str], started: float) -> None:
        self.names: tuple[str, ...] = tuple(names)
        self.started = started
        self.duration: float | None = None
        """The total seconds; None while running."""
        self.error = ""
        """The error that aborted the operation."""
        self._entry: Activity | None = None

    @property
    def running(self) -> bool:
        return self.duration is None

    def seconds(self, now: float) -> float:
        """The elapsed or total seconds."""
        return now - self.started if self.duration is None else self.duration

    def finish(self, now: float) -> None:
        self.duration = now - self.started

    # ---- for subclasses ----

    @property
    def kind(self) -> ActivityKind:
        """The kind in the activity log. `KIND` selects the screen."""
        return self.KIND

    def describe(self) -> str:
        raise NotImplementedError

    def statuses(self) -> Mapping[str, str]:
        """The status of each finished node."""
        raise NotImplementedError

    def all_nodes(self) -> Sequence[str]:
        """All nodes of the operation, including those that a retry has left out."""
        return self.names

    def percent_done(self, ended: int) -> float | None:
        """The progress when `ended` nodes have finished."""
        total = len(self.all_nodes())
        return 100.0 * ended / total if total else None

    # ---- results ----

    def failed(self) -> list[str]:
        """The nodes that have ended and need a retry."""
        return _select_failed(self.all_nodes(), self.statuses())

    def to_activity(self) -> Activity:
        """The entry that describes this operation in the activity log.

        The entry of a finished operation is cached until it is started again, because building one reads every node's
        status, and 100 operations on 5,000 nodes have 500,000.
        """
        cached = self._entry
        if cached is not None and not cached.running:
            was_restarted = cached.seconds != self.duration or cached.started != self.started
            if not was_restarted:
                return cached

        names = tuple(self.all_nodes())
        statuses = self.statuses()
        self._entry = Activity(
            id=id(self),
            kind=self.kind,
            description=self.describe(),
            started=self.started,
            names=names,
            count=len(names),
            seconds=self.duration,
            running=self.running,
            percent=self.percent_done(len(statuses)) if self.running else None,
            status_counts=count_statuses(statuses.values()),
            failed=tuple(_select_failed(names, statuses)),
            note=self.error,
            source=self,
        )
        return self._entry


def _select_failed(names: Iterable[str], statuses: Mapping[str, str]) -> list[str]:
    """The nodes among `names` whose status needs a retry. A node without a status has not ended."""
    if OK_STATUSES.issuperset(statuses.values()):  # a shortcut for the usual case
        return []
    return [name for name in names if name in statuses and statuses[name] not in OK_STATUSES]


@dataclass(frozen=True, slots=True)
class CustomTask(Task):
    """A custom command with its placeholders filled in. `command` is only a label."""

    scripts: Mapping[str, str] = field(default_factory=dict)
    """The command line for each node."""
    previews: Mapping[str, str] = field(default_factory=dict)
    """The same commands in readable form."""
    local: bool = False
    """All commands run on this machine."""
    confirm: bool = False
    """The user must confirm it, however few nodes it runs on."""

    def command_for(self, node: str) -> str:
        return self.scripts[node]


def preview_task(task: Task, names: Sequence[str]) -> list[Span]:
    """The lines that show the final command in a confirmation. If it differs between nodes, show the first few."""
    nodes_by_command: dict[str, list[str]] = {}
    for name in names:
        command = task.previews[name] if isinstance(task, CustomTask) else task.command
        nodes_by_command.setdefault(command, []).append(name)

    lines: list[Span] = []
    for shown_count, (command, nodes) in enumerate(nodes_by_command.items()):
        if len(lines) >= 3:  # no room for another command
            lines.append((f"… and {len(nodes_by_command) - shown_count} more", "dim"))
            break
        if len(nodes_by_command) > 1:
            node_set = fit(fold(nodes), cells=40).rstrip()  # such as `web[01-03]`
            command = f"{node_set}: {command}"
        lines += _preview_command(command)

    if task.sudo:
        lines.append(("as root", "warning"))
    return lines


def _preview_command(command: str) -> list[Span]:
    """The first lines of a command, and the number of the others."""
    command_lines = command.splitlines()
    preview = [(line, "strong") for line in command_lines[:MAX_PREVIEW_LINES]]
    omitted = len(command_lines) - MAX_PREVIEW_LINES
    if omitted > 0:
        preview.append(("… and " + plural(omitted, "more line"), "dim"))
    return preview


class ExecOperation(Operation):
    """A shell command or a custom command, with its results."""

    KIND = ActivityKind.EXEC

    def __init__(self, task: Task, names: Sequence[str], started: float) -> None:
        super().__init__(names, started)
        self.task = task
        self.results = ExecResults()
        self.output_missing = False
        """Whether the output was discarded or never stored."""
        self.log: Path | None = None
        """The joblog file."""

    @property
    def kind(self) -> ActivityKind:
        return ActivityKind.CUSTOM if isinstance(self.task, CustomTask) else self.KIND

    def restart(self, names: Sequence[str], now: float) -> None:
        """Start again on some nodes. The others keep their results."""
        self.names = tuple(names)
        self.started = now
        self.duration = None

    def describe(self) -> str:
        return f"sudo {self.task.command}" if self.task.sudo else self.task.command

    def all_nodes(self) -> Sequence[str]:
        return (*self.results.outcomes, *self.results.running) or self.names

    def statuses(self) -> Mapping[str, str]:
        return {name: str(outcome.status) for name, outcome in self.results.outcomes.items()}


class PushOperation(Operation):
    """A push, with the progress and result of each node. With `peers`, nodes pass the files on to each other."""

    KIND = ActivityKind.PUSH

    def __init__(self, plan: TransferPlan, peers: bool, names: Sequence[str], started: float) -> None:
        super().__init__(names, started)
        self.plan = plan
        self.peers = peers
        self.progress: dict[str, TransferProgress] = {}
        self.done: dict[str, TransferResult] = {}

    @property
    def dry(self) -> bool:
        return self.plan.options.dry_run

    def describe(self) -> str:
        return describe_transfer(self.plan)

    def statuses(self) -> Mapping[str, str]:
        return {name: transfer_status(outcome, self.dry) for name, outcome in self.done.items()}

    def on_progress(self, progress: TransferProgress) -> None:
        self.progress[progress.node] = progress

    def on_result(self, outcome: TransferResult) -> None:
        """Record a node that has finished, and set its progress to 100 %."""
        from ...push import TransferProgress, TransferStage

        self.done[outcome.node] = outcome
        before = self.progress.get(outcome.node)
        # The count of bytes must not fall below what was already shown.
        total = max(outcome.size, before.bytes if before else 0)
        self.progress[outcome.node] = TransferProgress(
            outcome.node, TransferStage.DONE, bytes=total, total=total, files=outcome.files, feeder=outcome.feeder
        )

    def percent_done(self, ended: int) -> float | None:
        """The progress in bytes, which ignores the number of `ended` nodes. None while the total size is unknown."""
        from ...push import summary

        return transfer_percent(summary.sum_progress(self.progress, len(self.names)))


class PlaybookOperation(Operation):
    """A playbook run.

    `stored` is true if it was loaded from disk. `guarded` is true if such a run had guards: timers on the nodes that
    can roll the change back. A plan with `check` is a dry run.
    """

    KIND = ActivityKind.PLAYBOOK

    def __init__(
        self,
        plan: PlaybookPlan,
        run_state: PlaybookRunState,
        names: Sequence[str],
        started: float,
        *,
        stored: bool = False,
        guarded: bool = False,
    ) -> None:
        super().__init__(names, started)
        self.plan = plan
        self.state = run_state
        self.stored = stored
        self.guarded = guarded

    @property
    def folder(self) -> Path | None:
        """The run's directory, known once the run has ended."""
        result = self.state.result
        return result.folder if result is not None else None

    def describe(self) -> str:
        return playbook_text.plan_title(self.plan)

    def all_nodes(self) -> Sequence[str]:
        return self.state.names

    def statuses(self) -> Mapping[str, str]:
        return {
            name: playbook_text.status_label(outcome.status, self.plan.check)
            for name, outcome in self.state.outcomes.items()
        }


def describe_transfer(plan: TransferPlan) -> str:
    """For example `site/ → /srv/www (dry run)`."""
    sources = " ".join(plan.sources)
    description = f"{sources} → {plan.destination}"
    return f"{description} (dry run)" if plan.options.dry_run else description


def transfer_status(result: TransferResult, dry: bool) -> str:
    """A node's status. After a successful dry run, it says whether the push would change the node."""
    if dry and result.ok:
        return playbook_text.WOULD_CHANGE if result.changes else "matching"
    return str(result.status)


def transfer_percent(progress: TransferProgress | None) -> float | None:
    """The percentage of bytes that are transferred, or None while the total size is unknown."""
    if progress is None or not progress.total:
        return None
    return min(100.0, 100.0 * progress.bytes / progress.total)
