"""Data types of playbook runs: plans and their variables, progress events and outcomes.

A "shipped" playbook comes with gridtui. A playbook "cuts the link" if it could lock us out of a node. Its change is
then "guarded": the node rolls it back by itself, unless it is confirmed within the "window" (see guard.py).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

from .._base.causes import get_default_cause
from .._base.fanout import Stop
from ..errors import Cause
from ..model import NOTHING

WINDOW = 60.0
"""Seconds until a node rolls back an unconfirmed change."""
BATCHES = ("1", "10%", "100%")
"""Default batch sizes for guarded changes: one canary, 10 %, then the rest."""


NO_PLAY = "no play targets this node"
"""The message for `Cause.NOT_APPLICABLE`, which does not count as a failure."""


@dataclass(frozen=True, slots=True)
class Playbook:
    """One playbook of the catalogue."""

    name: str
    """The file's stem, or its path if it is not in the catalogue."""
    path: Path
    title: str = ""
    """One line: the name of its first play, or the first line of its leading comment."""
    description: str = ""
    """The rest of its leading comment."""
    shipped: bool = False
    cuts: bool = False
    """Marked `# gridtui: cuts the link`: runs in batches with automatic rollback."""
    reboots: bool = False
    """Marked `# gridtui: reboots nodes`: nodes are drained of jobs first."""
    undoable: bool = False
    """Marked `# gridtui: can be undone`: supports `--undo`."""


class TaskState(StrEnum):
    """The state of a task on a node."""

    RUNNING = "running"
    OK = "ok"
    CHANGED = "changed"
    SKIPPED = "skipped"
    IGNORED = "ignored"
    """Failed with `ignore_errors`."""
    FAILED = "failed"
    UNREACHABLE = "unreachable"


class PlaybookStatus(StrEnum):
    """How a playbook ended on a node."""

    OK = "ok"
    CHANGED = "changed"
    FAILED = "failed"
    UNREACHABLE = "unreachable"
    ROLLED_BACK = "rolled-back"
    """The change was rolled back and the node is reachable."""
    LOCKED_OUT = "locked-out"
    """The change was not confirmed and the node is still unreachable."""
    MATCHING = "matching"
    """Skipped because nothing has changed since the last run."""
    CANCELLED = "cancelled"
    SKIPPED = "skipped"
    """Not started: an earlier batch failed, the run was stopped, or no play targets the node."""


@dataclass(frozen=True, slots=True)
class PlaybookPlan:
    """The playbooks and options of a run. Validated when the run starts."""

    playbooks: tuple[Playbook, ...]
    check: bool = False
    """A dry run: Ansible's `--check`."""
    diff: bool = False
    undo: bool = False
    batches: tuple[str, ...] = ()
    """The batch sizes, such as `1` and `10%`. The last one repeats.

    Without any, `batches.default` applies if a playbook cuts the link. Otherwise all nodes run at once.
    """
    window: float = WINDOW
    """Seconds until a node rolls back an unconfirmed change."""
    confirm: bool = True
    """Confirm automatically over a new login. If False, run `gridtui playbook confirm` within the window."""
    skip_matching: bool | None = None
    """Skip playbooks on nodes where nothing has changed since their last run.

    None skips only shipped playbooks, True skips the user's own too, and False skips none.
    """
    extra: Mapping[str, object] = field(default_factory=lambda: NOTHING)
    """Extra variables, with the highest precedence. Not for secrets: they are written to a temporary file."""
    tags: tuple[str, ...] = ()
    forks: int = 0
    """Nodes in parallel; 0 for all, up to a limit based on the controller's cores."""
    strategy: str = ""
    """Ansible's strategy plugin, e.g. `mitogen_linear`; empty for the default."""
    become_password: bool = False
    """Ask for sudo's password, once."""
    skip_tags: tuple[str, ...] = ()
    start_at_task: str = ""
    become: bool = False
    user: str = ""
    """The login where the inventory names none."""
    extra_sources: tuple[Path | Mapping[str, object], ...] = ()
    """Files and mappings of extra variables, which Ansible gets in this order instead of `extra`.

    `extra` then holds those of their variables that gridtui could read.
    """
    with_localhost: bool = False
    """Also run plays for `localhost`, although only some nodes are selected."""

    @property
    def is_partial(self) -> bool:
        """Whether some tasks are left out."""
        return bool(self.tags or self.skip_tags or self.start_at_task)

    @property
    def extra_files(self) -> list[Path]:
        """The files among `extra_sources`."""
        return [source for source in self.extra_sources if isinstance(source, Path)]


@dataclass(frozen=True, slots=True)
class TaskResult:
    """The result of one task on one node. `number` counts the run's tasks from 1, in starting order."""

    node: str
    number: int
    task: str
    state: TaskState
    role: str = ""
    seconds: float = 0.0
    text: str = ""
    """The error or debug message, sanitised. Empty for `no_log`."""
    diff: str = ""
    """A sanitised unified diff."""


@dataclass(frozen=True, slots=True)
class TaskStarted:
    """A task started on the nodes of the current batch."""

    number: int
    task: str
    role: str = ""
    play: str = ""


@dataclass(frozen=True, slots=True)
class BatchStarted:
    """Batch `number` (from 1) of `of` started."""

    number: int
    of: int
    nodes: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class PlaybookNotice:
    """A message outside task results, such as an Ansible warning or a rollback."""

    text: str
    node: str = ""
    alarm: bool = False


class GuardState(StrEnum):
    """The state of a guarded change on a node."""

    ARMED = "armed"
    CONFIRMED = "confirmed"
    ROLLED_BACK = "rolled-back"
    LOCKED_OUT = "locked-out"
    """Unconfirmed, and still unreachable after the window."""


@dataclass(frozen=True, slots=True)
class GuardChanged:
    """A node's guard changed state. If it is armed, `left` is the seconds until the rollback."""

    node: str
    state: GuardState
    left: float = 0.0


PlaybookEvent = TaskStarted | TaskResult | BatchStarted | PlaybookNotice | GuardChanged
PlaybookCallback = Callable[[PlaybookEvent], None]
"""Called on the event loop, in order."""
BatchWrapper = Callable[[Sequence[str], Callable[[str], None], Stop], AbstractAsyncContextManager[None]]
"""Wraps each batch of a playbook that reboots nodes. Takes the node names, a message callback and the run's stop."""


@dataclass(frozen=True, slots=True)
class PlaybookOutcome:
    """How a run ended on one node."""

    node: str
    status: PlaybookStatus
    ok: int = 0
    changed: int = 0
    failed: int = 0
    skipped: int = 0
    seconds: float = 0.0
    error: str = ""
    """One line: the task, the reason and the fix."""
    evidence: str = ""
    """The sanitised output that `-v` shows."""
    layer: str | None = None
    """The layer of the connection that failed, such as `tcp` or `login`, if the node is unreachable."""
    cause: Cause | None = field(default=None, kw_only=True, compare=False)
    """The kind of failure, or None after a success. By default it follows from the status. It is not stored."""

    def __post_init__(self) -> None:
        if self.cause is None:
            object.__setattr__(self, "cause", get_default_cause(self.status))


@dataclass(frozen=True, slots=True)
class PlaybookLoss:
    """Something that works on a node now, and that a playbook takes away."""

    node: str
    playbook: str
    what: str
    keep: str = ""
    """The variable that prevents it."""


ConfirmLosses = Callable[[Sequence[PlaybookLoss]], Awaitable[bool]]
"""Shows the losses of a run before anything changes, and returns whether to continue."""
DECLINED = "not confirmed; nothing was changed"
"""The error of a run whose losses the user did not accept."""


@dataclass(frozen=True, slots=True)
class PlaybookResult:
    """How a whole run ended."""

    run: str
    """The run id. It sorts by time and names the run's directory."""
    folder: Path
    outcomes: Mapping[str, PlaybookOutcome] = field(default_factory=dict)
    error: str = ""
    """Why the run ended early: a syntax error, a missing playbook, a rejected password, a failed play for localhost."""
    losses: tuple[PlaybookLoss, ...] = ()
    declined: bool = field(default=False, kw_only=True)
    """Whether the user did not accept the losses, so that nothing ran."""
    forced_task: str = field(default="", kw_only=True)
    """After a dry run: `FILE:LINE` of a task with `check_mode: false`, which may have changed the nodes."""
