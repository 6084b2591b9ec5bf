"""How an operation has ended on one node, or what it plans there."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from ..errors import Cause, GridtuiError
from ..exec.model import ExecResult


class Status(StrEnum):
    """Where an operation stands on one node."""

    OK = "ok"
    """The node has answered, or needs no change."""
    PLANNED = "planned"
    """The node needs the change, which has not started."""
    CHANGED = "changed"
    PARTIAL = "partial"
    """The node has answered only in part, or a change was stopped between two steps."""
    RUNNING = "running"
    """The change has started, and nobody has seen its end."""
    SKIPPED = "skipped"
    FAILED = "failed"
    UNREACHABLE = "unreachable"


class ScriptError(GridtuiError):
    """A script has failed on a node, or could not start there."""

    def __init__(self, result: ExecResult) -> None:
        super().__init__(result.error, cause=result.cause)
        self.exit_status = result.exit


class SkipError(GridtuiError):
    """A step leaves its node as it is, because the node is in use or the run has ended."""


def choose_status(cause: Cause) -> Status:
    """Return the status for a failure with this cause: UNREACHABLE or FAILED."""
    return Status.UNREACHABLE if cause.is_connection else Status.FAILED


@dataclass(frozen=True, slots=True)
class Outcome[Value]:
    """The result on one node. The result classes of single commands, and their JSON, are views of it."""

    node: str
    status: Status
    cause: Cause | None = None
    """Why something was not done. A change can have one too, such as an upgrade whose reboot had to wait."""
    message: str = ""
    """One line for people."""
    value: Value | None = None
    """What the operation has found, planned or done. None if the node failed before that."""

    @classmethod
    def from_error(cls, node: str, error: GridtuiError, value: Value | None = None) -> Outcome[Value]:
        status = Status.SKIPPED if isinstance(error, SkipError) else choose_status(error.cause)
        return cls(node, status, error.cause, str(error), value)

    @property
    def ok(self) -> bool:
        """Whether nothing has gone wrong, and nothing was left undone."""
        return self.cause is None

    @property
    def has_failed(self) -> bool:
        return self.status in (Status.FAILED, Status.UNREACHABLE)

    def require_value(self) -> Value:
        """Return the value of an outcome that is known to have one."""
        assert self.value is not None, f"{self.node} has no value: {self.message}"
        return self.value
