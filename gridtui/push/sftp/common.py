"""What uploads and downloads over SFTP share: their error, their counters, and a few checks."""

from __future__ import annotations

import os
import secrets
import stat
import time
from collections.abc import Callable

from ...errors import GridtuiError
from ...model import clean
from .. import conflicts
from ..model import TransferProgress, TransferStage

_MAX_DEPTH = 200
"""Limits recursion, because a node could report an endless tree."""
_REPORT_INTERVAL = 0.2
"""Minimum seconds between two reports of progress."""


class SftpTransferError(GridtuiError):
    """Fails the transfer with one sanitised line."""


class SftpTotals:
    """Counts the files and bytes of one node's transfer, and reports them as progress."""

    def __init__(self, node: str, on_progress: Callable[[TransferProgress], None]) -> None:
        self._node = node
        self._on_progress = on_progress
        self._reported_at = 0.0
        self.files = 0
        self.size = 0
        """The total size of the complete files."""
        self.transferred = 0
        """The bytes copied so far, including those of an incomplete file."""

    def make_progress_handler(self) -> Callable[[bytes, bytes, int, int], None]:
        """Return the callback that asyncssh calls while it copies the next file."""
        before = self.transferred

        def on_copied(_source: bytes, _target: bytes, copied: int, _total: int) -> None:
            self.transferred = before + copied
            self._report()

        return on_copied

    def count_file(self, size: int) -> None:
        """Record a complete file."""
        self.files += 1
        self.size += size
        self._report()

    def _report(self) -> None:
        """Report the progress, unless the last report is too recent."""
        now = time.monotonic()
        if now - self._reported_at > _REPORT_INTERVAL:
            self._reported_at = now
            self._on_progress(TransferProgress(self._node, TransferStage.SENDING, self.transferred, files=self.files))


def check_depth(directory: bytes, depth: int) -> None:
    """Raise SftpTransferError if a directory lies too many levels below its source."""
    if depth > _MAX_DEPTH:
        raise SftpTransferError(f"directories are nested too deeply: {clean(directory, 300)}")


def refuse_other_type(target: bytes, old_mode: int, new_mode: int) -> None:
    """Raise SftpTransferError if `target` would be replaced by another type of file.

    The check before the transfer refuses this too, but only if the account can run a shell.
    """
    if stat.S_IFMT(old_mode) != stat.S_IFMT(new_mode):
        raise SftpTransferError(conflicts.explain_other_type(os.fsdecode(target), old_mode, new_mode))


def make_temporary_name(target: bytes) -> bytes:
    """Return a random, hidden path next to the target, such as `dir/.name.1a2b3c4d`."""
    directory, name = os.path.split(target)
    short_name = name[:200]  # a whole name may have only 255 bytes
    suffix = secrets.token_hex(4).encode()
    return os.path.join(directory, b"." + short_name + b"." + suffix)


def to_bytes(value: bytes | str | None) -> bytes:
    """Return a name or content from asyncssh as bytes. None becomes empty."""
    if isinstance(value, bytes):
        return value
    return (value or "").encode("utf-8", "surrogateescape")
