"""Immutable values: the plan, progress and result of a transfer.

File names use surrogates for non-UTF-8 bytes (PEP 383, as in `sys.argv`). Text from nodes is sanitised.
"""

from __future__ import annotations

import os
import posixpath
import re
from dataclasses import dataclass, field
from enum import StrEnum
from typing import cast

from .._base.causes import get_default_cause
from ..errors import Cause, LayerName, SshError, UsageError

FANOUT = 16
"""Default number of concurrent transfers. They share one uplink, and each needs two local processes."""
TIMEOUT = 60
"""Seconds without data after which rsync gives up, on both sides."""
WAIT = 90.0
"""Seconds to wait for the destination's lock.

This is longer than TIMEOUT, so that a transfer with a broken link has released the lock by then.
"""
PARTIAL_DIRECTORY = ".gridtui-partial"
"""The directory, next to a file, that stores its partial data for the next transfer."""


class Direction(StrEnum):
    """The direction of a transfer, seen from the controller."""

    PUSH = "push"
    PULL = "pull"


class TransferStatus(StrEnum):
    """The status of a transfer on one node. The values match those of `exec`."""

    OK = "ok"
    FAILED = "failed"
    """For example: permission denied, disk full, vanished source, rsync missing, destination locked."""
    TIMEOUT = "timeout"
    """No data arrived for too long, or the run's timeout expired."""
    UNREACHABLE = "unreachable"
    """The login failed or the connection was lost."""
    CANCELLED = "cancelled"
    """The transfer was running when the run was stopped. Partial data remains for the next one."""
    SKIPPED = "skipped"
    """Never started."""


class TransferStage(StrEnum):
    """The current phase of a transfer."""

    WAITING = "waiting"
    CONNECTING = "connecting"
    LOCKED = "locked"
    """Another transfer to the same destination is running."""
    SENDING = "sending"
    """Data is being sent or compared."""
    VERIFYING = "verifying"
    """Checksums are being verified."""
    DONE = "done"


@dataclass(frozen=True, slots=True)
class TransferOptions:
    """Options for all nodes of a transfer. Times are in seconds."""

    delete: bool = False
    """Delete files that are not in the source."""
    careful: bool = True
    """Resolve the targets of `delete` on the node first, and refuse if logins or the system depend on them."""
    dry_run: bool = False
    rate: int | None = None
    """Maximum bytes per second for each node."""
    filters: tuple[str, ...] = ()
    """Rules in order, as rsync options: `--exclude=*.o`, `--include=*/`, `--filter=...`."""
    sudo: bool = False
    """Run rsync as root on the node."""
    chmod: str = ""
    """As rsync's `--chmod`."""
    chown: str = ""
    """As rsync's `--chown`: `user:group`."""
    sparse: bool = False
    hard_links: bool = False
    checksum: bool = False
    """Compare contents, not sizes and times."""
    compress: bool = False
    whole_file: bool = False
    """Disable the delta algorithm, for links that are faster than the disks."""
    timeout: int = TIMEOUT
    wait: float = WAIT
    """Time to wait for the destination's lock. With 0, fail immediately."""
    more: tuple[str, ...] = ()
    """Extra rsync options, placed last."""
    allow_lockout: bool = False
    """Copy files that make a login fail, as when revoking a key."""

    def __post_init__(self) -> None:
        for text in (self.chmod, self.chown, *self.filters, *self.more):
            if "\0" in text:
                raise UsageError("invalid option: contains a NUL character")


@dataclass(frozen=True, slots=True)
class TransferPlan:
    """The sources and destination of a transfer. Raises UsageError if they are invalid."""

    sources: tuple[str, ...]
    """Local paths for a push, remote paths for a pull.

    A trailing slash means the directory's contents (rsync(1), USAGE).
    """
    destination: str
    """A remote path for a push. For a pull, the local directory that gets one subdirectory per node."""
    direction: Direction = Direction.PUSH
    options: TransferOptions = field(default_factory=TransferOptions)

    def __post_init__(self) -> None:
        """Validate the paths. Raises UsageError."""
        # Accept a single path too. Otherwise each of its characters would be a source, and the first may be `/`.
        sources = cast(object, self.sources)  # the type checker would assume that it is a tuple
        if isinstance(sources, str | os.PathLike):
            # The class is frozen, so a plain assignment would fail.
            object.__setattr__(self, "sources", (os.fspath(sources),))

        if not self.sources or not all(self.sources) or not self.destination:
            raise UsageError("source and destination must not be empty")
        if any("\0" in text for text in (*self.sources, self.destination)):
            raise UsageError("invalid file name: contains a NUL character")

        remote_paths = [self.destination] if self.direction is Direction.PUSH else self.sources
        for text in remote_paths:
            is_own_home = text == "~" or text.startswith("~/")
            if text.startswith("~") and not is_own_home:
                raise UsageError(
                    f"invalid path {text!r}: ~user is not supported",
                    hint="use the full path, or ./~ for a name that starts with ~",
                )


def remote_path(path: str) -> str:
    """Prepare a remote path for rsync: `~/a` and `a` both become `./a`, which is in the login's home directory."""
    if path == "~":
        return "./"
    if path.startswith("~/"):
        path = path[2:].lstrip("/") or "./"
    if path.startswith(("/", "./", "../")) or path in (".", ".."):
        return path
    # Without `./`, rsync would read `name:` as a host and `-name` as an option.
    return f"./{path}"


WILDCARD = re.compile(r"[*?[]")
"""The characters that make a remote path a pattern for rsync."""


def escape_wildcards(path: str) -> str:
    """Return a pattern for rsync that matches only this path, if it exists: `a*b` becomes `a[*]b`.

    A backslash stays as it is, because rsync has no reliable escape for it.
    """
    return WILDCARD.sub(r"[\g<0>]", path)


def means_contents(source: str) -> bool:
    """Return whether a source means a directory's contents, like `site/` or `.`, and not the directory itself.

    See rsync(1), USAGE.
    """
    return os.path.basename(source) in ("", ".", "..")


def normalise_destination(path: str) -> str:
    """Remove `.` and redundant slashes, so that equivalent destinations share a lock. Does not resolve links."""
    return posixpath.normpath(remote_path(path))


@dataclass(frozen=True, slots=True)
class TransferProgress:
    """The cumulative progress of one node."""

    node: str
    stage: TransferStage
    bytes: int = 0
    """Content transferred so far."""
    total: int | None = None
    """Total content in bytes, estimated until it is known."""
    rate: float = 0.0
    """Bytes per second, over the last few seconds."""
    files: int = 0
    """Files transferred."""
    left: int | None = None
    """Known files that have not been checked yet."""
    feeder: str = ""
    """The node that sends the data. Empty for the controller."""

    @property
    def remaining(self) -> float | None:
        """Seconds left at the current rate."""
        if self.total is None or self.rate <= 0:
            return None
        return max(0, self.total - self.bytes) / self.rate


@dataclass(frozen=True, slots=True)
class TransferResult:
    """The result of a transfer on one node."""

    node: str
    status: TransferStatus
    exit: int | None = None
    """rsync's exit status (rsync(1), EXIT VALUES); None when it never ran."""
    bytes: int = 0
    """Bytes sent and received, as counted by rsync (without SSH overhead)."""
    size: int = 0
    """Total size of the transferred files in bytes."""
    literal: int = 0
    """Bytes of content actually sent. The receiver already had the rest."""
    files: int = 0
    """Regular files transferred, or that a dry run would transfer."""
    deleted: int = 0
    seconds: float = 0.0
    """Duration including the login."""
    error: str = ""
    """One sanitised line that explains a failure."""
    stderr: tuple[str, ...] = ()
    """The first and last error lines of rsync and ssh, sanitised."""
    layer: LayerName | None = None
    """The layer that failed, if the node is unreachable."""
    via: str = "rsync"
    """`rsync`, `sftp` or `peers`."""
    feeder: str = ""
    """The node that sent the data. Empty for the controller."""
    changes: tuple[str, ...] = ()
    """rsync's itemised changes (`%i %n%L`), sanitised."""
    warning: str = ""
    """One sanitised line about a result that the user may not expect, such as a link that was copied as a link."""
    cause: Cause | None = field(default=None, kw_only=True, compare=False)
    """None if the result is ok. The default follows from the status."""
    fix_script: str = field(default="", kw_only=True, compare=False)
    """What root can run on the node to remove the reason of the failure. It never comes from the node."""

    def __post_init__(self) -> None:
        if self.cause is None:
            # The class is frozen, so a plain assignment would fail.
            object.__setattr__(self, "cause", get_default_cause(self.status))

    @classmethod
    def from_ssh_error(cls, node: str, error: SshError) -> TransferResult:
        """Return the result of a node on which the transfer could not start."""
        reason = str(error).removeprefix(f"{node}: ")
        return cls(node, TransferStatus.UNREACHABLE, layer=error.layer, error=reason, cause=error.cause)

    @property
    def ok(self) -> bool:
        return self.status is TransferStatus.OK
