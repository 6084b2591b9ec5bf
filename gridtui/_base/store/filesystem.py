"""Detect file systems without the shared memory that the WAL mode of SQLite needs."""

from __future__ import annotations

import contextlib
import errno
import os
import re
from pathlib import Path

_MOUNTS = Path("/proc/self/mounts")
_NETWORK = re.compile(r"nfs4?|cifs|smb3|afs|ceph|lustre|gpfs|beegfs|gfs2|ocfs2|fuse\.(?:sshfs|glusterfs|ceph-fuse)")


def network_type(folder: Path) -> str:
    """Return the type of the directory's network file system, such as `nfs4`; '' if it is local or unknown."""
    types: dict[str, str] = {}
    with contextlib.suppress(OSError):
        for escaped, kind in re.findall(r"^[^ ]* ([^ ]+) ([^ ]+) .*", os.fsdecode(_MOUNTS.read_bytes()), re.M):
            types[re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), escaped)] = kind
    path = Path(os.path.realpath(folder))
    kind = next((types[point] for point in map(str, (path, *path.parents)) if point in types), "")
    return kind if _NETWORK.fullmatch(kind) else ""


def network_warning(folder: Path) -> str:
    """Return a warning if the state directory is on a network file system, else ''."""
    kind = network_type(folder)
    return kind and f"{folder} is on {kind}: the job queue and history are slower, and a lost file lock can damage them"


NETWORK_FIX = "move the directory to a local disk, and set XDG_STATE_HOME to its new parent"


def supports_wal(folder: Path) -> bool:
    """Whether the directory supports the shared memory that WAL needs. SQLite does not check; it fails later or loses updates."""
    import mmap
    import tempfile

    if network_type(folder):
        return False
    # SQLite itself reports a full or read-only directory.
    with contextlib.suppress(OSError), tempfile.TemporaryFile(dir=folder) as file:
        file.truncate(1)
        try:
            mmap.mmap(file.fileno(), 1).close()
        except OSError as error:
            return error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM)
    return True
