"""Read a file that the user has named. By mistake, that may be a disk image or a device without an end."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import BinaryIO

MAX_BYTES = 32_000_000
"""More than any list, key or playbook needs."""


def read_limited(stream: BinaryIO, limit: int = MAX_BYTES) -> bytes:
    """Return the rest of a stream. Raises OSError, whose `strerror` names the limit if there is more."""
    data = stream.read(limit + 1)
    check_size(len(data), limit)
    return data


def read_file(path: Path, limit: int = MAX_BYTES) -> bytes:
    """Return a file's content. Raises like `read_limited`."""
    with path.open("rb") as stream:
        check_size(os.fstat(stream.fileno()).st_size, limit)
        return read_limited(stream, limit)


def check_size(size: int, limit: int = MAX_BYTES) -> None:
    """Raise OSError if a file of this size is too large."""
    if size > limit:
        raise OSError(errno.EFBIG, f"it is larger than the limit of {limit // 1_000_000} MB")
