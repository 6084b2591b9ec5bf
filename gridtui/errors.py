"""The exception hierarchy.

An error is one line (problem, location, fix) plus evidence that `-v` shows. Errors end a command or a connection.
Fleet operations report a failing node in their result instead of raising.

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
from typing import Any, ClassVar, Literal

from ._base.compat import install_aliases

LayerName = Literal["icmp", "tcp", "banner", "login", "shell"]


@dataclass(frozen=True, slots=True)
class Evidence:
    """Error details shown by `-v`. Text is already sanitised by `model.clean`."""

    node: str | None = None
    command: str | None = None
    exit_status: int | None = None
    stderr: str = ""


class GridtuiError(Exception):
    """Base class of all errors. `str(error)` is one line; `hint` is an optional fix."""

    def __init__(self, message: str, *, hint: str = "", evidence: Evidence | None = None) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
        self.evidence = evidence or Evidence()

    def __str__(self) -> str:
        return f"{self.message}; {self.hint}" if self.hint else self.message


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
        where = ":".join(str(part) for part in (self.file, self.line, self.column) if part)
        return f"{where}: {super().__str__()}" if where else super().__str__()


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
        where = ":".join(str(part) for part in (self.file, self.line, self.column) if part)
        return f"{where}: {super().__str__()}" if where else super().__str__()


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

    layer: ClassVar[LayerName] = "tcp"
    retry: ClassVar[bool] = True
    """Whether an automatic retry may help. False for rejected logins and host keys."""


class ResolveError(SshError):
    layer = "icmp"


class NameServerError(ResolveError):
    """No name server answered, so the node's state is unknown."""


class ConnectError(SshError):
    layer = "tcp"


class BannerError(SshError):
    layer = "banner"


class LoginError(SshError):
    """The login failed."""

    layer = "login"
    retry = False


class LoginTimeout(LoginError):
    """The server sent its SSH banner and then stopped responding."""

    retry = True


class HostKeyError(LoginError):
    """The host key is not trusted. `fingerprint` identifies the key that the node presented (SHA256:...)."""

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
    layer = "shell"


class ConnectionLost(SshError):
    layer = "tcp"


install_aliases(__name__)
