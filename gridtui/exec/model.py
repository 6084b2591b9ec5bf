"""Immutable values: the command to run, the plan of a run, and the result on each node."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from .._base.causes import get_default_cause
from .._base.compat import renamed_members
from .._base.fanout import compute_batch_sizes
from ..errors import Cause, LayerName, SshError, UsageError
from ..model.amounts import invalid, parse_share

LIMIT = 1 << 20
"""Default number of bytes stored per stream and node."""


class ExecStatus(StrEnum):
    """The status of a command on one node."""

    OK = "ok"
    FAILED = "failed"
    """Non-zero or missing exit status, a signal, too much output, or a refusal by sudo."""
    TIMEOUT = "timeout"
    """The node's timeout or the run's timeout expired."""
    UNREACHABLE = "unreachable"
    """No connection, no channel, or the connection was lost while the command ran."""
    CANCELLED = "cancelled"
    """The command was running when the run was stopped."""
    SKIPPED = "skipped"
    """Never started: the run was stopped, or too many nodes had failed."""


class TaskSummary(NamedTuple):
    """How the audit log describes one of gridtui's own scripts."""

    kind: str
    text: str
    succeeded: Callable[[ExecResult], bool]
    """Reads the outcome from the output of a script that exited with 0."""


@dataclass(frozen=True, slots=True)
class Task:
    """A command for many nodes. Raises UsageError if it is invalid."""

    command: str
    """Shell text for the node's login shell. Non-UTF-8 bytes are surrogates, as in `sys.argv`."""
    stdin: bytes = field(default=b"", repr=False)
    """Standard input for every node, followed by end of file."""
    sudo: bool = False
    """Run the whole command text as root."""
    timeout: float | None = None
    """Seconds per node, counted after the login. None means no limit."""
    limit: int = LIMIT
    """Bytes stored of standard output, and separately of standard error."""
    summary: TaskSummary | None = field(default=None, kw_only=True, compare=False)

    def __post_init__(self) -> None:
        if not self.command.strip():
            raise UsageError("no command to run", hint="put the command after `--`: gridtui exec -- uname -a")
        if "\0" in self.command:
            raise UsageError("invalid command: contains a NUL character")

    def command_for(self, node: str) -> str:
        """Return the shell text for one node. A subclass may vary it."""
        return self.command


@dataclass(frozen=True, slots=True)
class ExecResult:
    """The result of a task on one node. Output is raw and untrusted."""

    node: str
    status: ExecStatus
    exit: int | None = None
    """Like `$?`: 128 + n after signal n. None if the command did not start or no status was reported."""
    stdout: bytes = field(default=b"", repr=False)
    stderr: bytes = field(default=b"", repr=False)
    seconds: float = 0.0
    """Run time, excluding the login."""
    layer: LayerName | None = None
    """The layer that failed, if the node is unreachable."""
    error: str = ""
    """One sanitised line, if the exit status alone does not explain the failure."""
    truncated: bool = False
    """The output exceeded the limit."""
    left: bool = False
    """The command may still be running."""
    cause: Cause | None = field(default=None, kw_only=True, compare=False)
    """None if the result is ok. The default follows from the status."""

    def __post_init__(self) -> None:
        if self.cause is None:
            # The class is frozen, so a plain assignment would fail.
            object.__setattr__(self, "cause", get_default_cause(self.status))

    @classmethod
    def from_ssh_error(cls, node: str, error: SshError) -> ExecResult:
        """Return the result of a node on which the command could not start."""
        return cls(node, ExecStatus.UNREACHABLE, layer=error.layer, error=str(error), cause=error.cause)

    @property
    def ok(self) -> bool:
        return self.status is ExecStatus.OK


def join_command(words: Sequence[str]) -> str:
    """Join arguments into a command, with spaces and without quoting.

    ssh(1) does the same, so that both `uname -a` and `'ls | wc -l'` work.
    """
    return " ".join(words)


FANOUT = 256
"""Default number of concurrent commands. The pool has a lower limit for concurrent logins."""


@dataclass(frozen=True, slots=True)
class NodeCount:
    """A number of nodes, or a percentage of all selected nodes."""

    value: int
    percent: bool = False

    def of(self, total: int) -> int:
        """Return the number of nodes if `total` nodes are selected. A percentage is rounded down."""
        return self.value * total // 100 if self.percent else self.value

    def __str__(self) -> str:
        return f"{self.value}%" if self.percent else str(self.value)


@renamed_members(tolerated="allowed_failures")
@dataclass(frozen=True, slots=True)
class ExecPlan:
    """Concurrency, batches and limits of a run."""

    fanout: int = FANOUT
    batches: tuple[NodeCount, ...] = ()
    """Batch sizes, like Ansible's `serial`: the last one repeats. Empty means a single batch."""
    max_failures: NodeCount | None = None
    """Stop when more nodes than this have failed. None means 0 with batches, otherwise no limit."""
    timeout: float | None = None
    """Seconds for the whole run."""

    def sizes(self, total: int) -> list[int]:
        """Return the batch sizes. Each is at least 1, and they add up to `total`."""
        return compute_batch_sizes(total, [(batch.value, batch.percent) for batch in self.batches])

    def allowed_failures(self, total: int) -> int:
        """Return how many nodes may fail before the run stops."""
        if self.max_failures is not None:
            return self.max_failures.of(total)
        return 0 if self.batches else total


def parse_node_count(text: str) -> NodeCount:
    """Parse `5` or `10%`. Raises UsageError."""
    return NodeCount(*parse_share(text))


def parse_batches(text: str) -> tuple[NodeCount, ...]:
    """Parse `1,10%,100%`. Raises UsageError."""
    sizes = tuple(parse_node_count(part) for part in text.split(","))
    if any(size.value == 0 for size in sizes):
        raise invalid("share", text, "a batch needs a node")
    return sizes
