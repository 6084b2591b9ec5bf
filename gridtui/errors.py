"""The exception hierarchy.

An error is one line (problem, location, fix) plus evidence that `-v` shows. Errors end a command or a connection.
Fleet operations report a failing node in their result instead of raising.
Errors and results have a `Cause` for programs. Their messages are for people, and no decision reads them.

The "controller" is the machine on which gridtui runs. A "layer" is one step on the way to a shell on a node.

    GridtuiError
    ├── UsageError               invalid option, unknown command, nothing selected
    │   ├── SpecError            invalid job specification: file, line, column
    │   ├── UnknownNodeError     a name that the inventory lacks; also a KeyError
    │   └── CommandError         invalid dashboard command: text and position
    ├── SettingsError            invalid settings file
    ├── InventoryError           invalid inventory: file, line, column
    ├── SelectionError           invalid selection expression: text and position
    ├── StateError               state directory: full, unreadable, damaged
    │   └── NewerFormatError     a file there was written by a newer gridtui
    ├── ResultsError             `Results.raise_for_status` found a failure
    ├── LockedError              another run holds the lock
    ├── PingError                no way to ping on this system
    ├── ProbeError               malformed or overdue probe output
    ├── EngineError              a job engine failed
    ├── StagingError             a job's file transfer failed: no rsync, no space, ...
    │   ├── InputError           a local input is missing, unreadable, or changes while it is read
    │   └── OutputError          an output cannot be written locally: a full disk, no permission
    └── SshError                 a node is unreachable; `layer` is the first that failed
        ├── ResolveError         the name has no address                         (layer icmp)
        │   └── NameServerError  no name server answered
        ├── ConnectError         TCP refused, unreachable or timed out           (layer tcp)
        ├── BannerError          something answered, but not SSH                 (layer banner)
        ├── LoginError           refused or unanswered login                     (layer login)
        │   ├── LoginTimeout     no response after the banner
        │   └── HostKeyError
        │       ├── HostKeyUnknown   the key is not in known_hosts
        │       └── HostKeyChanged   the key differs from the stored one
        ├── ShellError           logged in, but no shell or channel              (layer shell)
        └── ConnectionLost       an open connection ended                        (layer tcp)
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, ClassVar, Literal

from ._base.compat import install_aliases

LayerName = Literal["icmp", "tcp", "banner", "login", "shell"]


class Cause(StrEnum):
    """Why something failed on a node, or was not done there."""

    UNREACHABLE = "unreachable"
    """There is no connection, or it was lost."""
    LOGIN_REJECTED = "login-rejected"
    HOST_KEY = "host-key"
    """The node's host key is unknown, or has changed."""
    NO_SUDO_PASSWORD = "no-sudo-password"  # noqa: S105 - no secret
    WRONG_SUDO_PASSWORD = "wrong-sudo-password"  # noqa: S105 - no secret
    """This node has refused the password, or another one did so first."""
    SUDO_REFUSED = "sudo-refused"
    """sudo is missing, or does not allow this for the login."""
    PERMISSION_DENIED = "permission-denied"
    DISK_FULL = "disk-full"
    TIMEOUT = "timeout"
    IN_USE = "in-use"
    """People, jobs or their results are on the node."""
    NEW_PROBLEM = "new-problem"
    """The node is less healthy than before the change."""
    NOT_APPLICABLE = "not-applicable"
    """The operation has nothing for this node, such as a playbook whose plays name other hosts."""
    DECLINED = "declined"
    """The user did not confirm the plan."""
    STOPPED = "stopped"
    """The user stopped the run, as with Ctrl-C."""
    OTHER_NODE_FAILED = "other-node-failed"
    FAILED = "failed"
    """Any other failure, such as a command's exit status."""

    @property
    def is_sudo(self) -> bool:
        """Whether the login could not become root, so that nothing ran."""
        return self in (Cause.NO_SUDO_PASSWORD, Cause.WRONG_SUDO_PASSWORD, Cause.SUDO_REFUSED)

    @property
    def is_connection(self) -> bool:
        """Whether gridtui could not log in, or lost the node."""
        return self in (Cause.UNREACHABLE, Cause.LOGIN_REJECTED, Cause.HOST_KEY)


@dataclass(frozen=True, slots=True)
class Evidence:
    """Error details shown by `-v`. Text is already sanitised by `model.clean`."""

    node: str | None = None
    command: str | None = None
    exit_status: int | None = None
    stderr: str = ""


class GridtuiError(Exception):
    """Base class of all errors. `str(error)` is one line; `hint` is an optional fix."""

    cause = Cause.FAILED

    def __init__(
        self, message: str, *, hint: str = "", evidence: Evidence | None = None, cause: Cause | None = None
    ) -> None:
        super().__init__(message)
        if cause:
            self.cause = cause
        self.message = message
        self.hint = hint
        self.evidence = evidence or Evidence()

    def __str__(self) -> str:
        return f"{self.message}; {self.hint}" if self.hint else self.message


def _prefix_location(message: str, file: str, line: int | None, column: int | None) -> str:
    """Return `FILE:LINE:COLUMN: message`, without the parts of the location that are unknown."""
    location = ":".join(str(part) for part in (file, line, column) if part)
    return f"{location}: {message}" if location else message


class UsageError(GridtuiError):
    """An option, argument or request is invalid."""


class SpecError(UsageError):
    """Invalid job specification. `line` and `column` count from 1; `others` lists further errors in the same text."""

    def __init__(
        self,
        message: str,
        *,
        file: str = "",
        line: int | None = None,
        column: int | None = None,
        hint: str = "",
        others: Sequence[SpecError] = (),
    ) -> None:
        super().__init__(message, hint=hint)
        self.file = file
        self.line = line
        self.column = column
        self.others = tuple(others)

    def __str__(self) -> str:
        return _prefix_location(super().__str__(), self.file, self.line, self.column)


class SettingsError(GridtuiError):
    """The settings file is invalid or unreadable."""


class InventoryError(GridtuiError):
    """Invalid or unreadable inventory. `line` and `column` count from 1."""

    def __init__(
        self,
        message: str,
        *,
        file: str = "",
        line: int | None = None,
        column: int | None = None,
        hint: str = "",
        evidence: Evidence | None = None,
    ) -> None:
        super().__init__(message, hint=hint, evidence=evidence)
        self.file = file
        self.line = line
        self.column = column

    def __str__(self) -> str:
        return _prefix_location(super().__str__(), self.file, self.line, self.column)


class UnknownNodeError(UsageError, KeyError):
    """A node is not, or no longer, in the inventory."""


class CommandError(UsageError):
    """Invalid dashboard command. `position` counts characters from 0."""

    def __init__(self, message: str, *, text: str = "", position: int = 0, hint: str = "") -> None:
        super().__init__(message, hint=hint)
        self.text = text
        self.position = position


class SelectionError(GridtuiError):
    """A selection has invalid syntax or an unknown name. `position` counts characters from 0."""

    def __init__(self, message: str, *, text: str = "", position: int = 0, hint: str = "") -> None:
        super().__init__(message, hint=hint)
        self.text = text
        self.position = position


class StateError(GridtuiError):
    """The state directory cannot be read or written."""


class NewerFormatError(StateError):
    """A stored file was written by a newer gridtui. It is neither read nor overwritten."""


class ResultsError(GridtuiError):
    """An operation failed on some nodes. `failed` has their names, or the ids of jobs."""

    def __init__(self, message: str, failed: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.failed = tuple(failed)


class LockedError(GridtuiError):
    """Another run holds the lock."""


class PingError(GridtuiError):
    """No ping method is available on this system."""


class ProbeError(GridtuiError):
    """Probe output was malformed, too long or overdue."""


class EngineError(GridtuiError):
    """A job engine (`gridtui.jobs.engines`) failed or is unavailable."""


class StagingError(GridtuiError):
    """A job's files could not be transferred. Another node may succeed."""


class InputError(StagingError):
    """An input on the controller is missing, unreadable or changed while being read. Another node would fail too."""


class OutputError(StagingError):
    """An output cannot be written on the controller. It remains on the node."""


class SshError(GridtuiError):
    """A node is unreachable. `layer` is the first layer that failed."""

    cause = Cause.UNREACHABLE
    layer: ClassVar[LayerName] = "tcp"
    retry: ClassVar[bool] = True
    """Whether an automatic retry may help. False for rejected logins and host keys."""


class ResolveError(SshError):
    """The node's name has no address."""

    layer = "icmp"


class NameServerError(ResolveError):
    """No name server answered, so the node's state is unknown."""


class ConnectError(SshError):
    """The TCP connection was refused, found no route, or timed out."""

    layer = "tcp"


class BannerError(SshError):
    """Something accepted the connection, but did not answer as an SSH server."""

    layer = "banner"


class LoginError(SshError):
    """The login failed."""

    cause = Cause.LOGIN_REJECTED
    layer = "login"
    retry = False


class LoginTimeout(LoginError):
    """The server sent its SSH banner and then stopped responding."""

    cause = Cause.UNREACHABLE
    retry = True


class HostKeyError(LoginError):
    """The host key is not trusted. `fingerprint` identifies the key that the node presented (SHA256:...)."""

    cause = Cause.HOST_KEY

    def __init__(
        self, message: str, *, fingerprint: str = "", hint: str = "", evidence: Evidence | None = None
    ) -> None:
        super().__init__(message, hint=hint, evidence=evidence)
        self.fingerprint = fingerprint


class HostKeyUnknown(HostKeyError):
    """No known_hosts entry for this node."""

    new_key: Any = None
    """Private: the `NewHostKey`, if the user may simply trust it."""


class HostKeyChanged(HostKeyError):
    """The host key differs from the stored one. This raises an alert and never a prompt."""


class ShellError(SshError):
    """The login succeeded, but the node gave no shell or channel."""

    layer = "shell"


class ConnectionLost(SshError):
    """An open connection ended."""

    layer = "tcp"


install_aliases(__name__)
