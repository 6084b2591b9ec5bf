"""Detect file systems without the shared memory that the WAL mode of SQLite needs."""

from __future__ import annotations

import contextlib
import errno
import os
import re
from pathlib import Path

_MOUNTS = Path("/proc/self/mounts")
_NETWORK = re.compile(r"nfs4?|cifs|smb3|afs|ceph|lustre|gpfs|beegfs|gfs2|ocfs2|fuse\.(?:sshfs|glusterfs|ceph-fuse)")
_MOUNT_LINE = re.compile(r"^[^ ]* ([^ ]+) ([^ ]+) .*", re.M)
"""Finds the mount point and the type in a line such as `server:/home /home nfs4 rw 0 0`."""
_OCTAL_ESCAPE = re.compile(r"\\([0-7]{3})")
r"""Matches an escaped character of a mount point, such as `\040` for a space."""


def network_type(folder: Path) -> str:
    """Return the type of the directory's network file system, such as `nfs4`; '' if it is local or unknown."""
    types = _read_mount_types()
    path = Path(os.path.realpath(folder))
    for directory in (path, *path.parents):  # the nearest mount point counts
        kind = types.get(str(directory))
        if kind:
            return kind if _NETWORK.fullmatch(kind) else ""
    return ""


def _read_mount_types() -> dict[str, str]:
    """Return the type of file system at each mount point. The result is empty if there is no /proc."""
    try:
        mounts = os.fsdecode(_MOUNTS.read_bytes())
    except OSError:
        return {}
    types = {}
    for escaped_point, kind in _MOUNT_LINE.findall(mounts):
        point = _OCTAL_ESCAPE.sub(lambda octal: chr(int(octal[1], 8)), escaped_point)
        types[point] = kind
    return types


def network_warning(folder: Path) -> str:
    """Return a warning if the state directory is on a network file system, else ''."""
    kind = network_type(folder)
    if not kind:
        return ""
    return f"{folder} is on {kind}: the job queue and history are slower, and a lost file lock can damage them"


NETWORK_FIX = "move the directory to a local disk, and set XDG_STATE_HOME to its new parent"


def supports_wal(folder: Path) -> bool:
    """Whether the directory supports the shared memory that SQLite's write-ahead log (WAL) needs.

    SQLite does not check this; it fails later or loses updates.
    """
    import mmap
    import tempfile

    if network_type(folder):
        return False
    # SQLite itself reports a full or read-only directory.
    with contextlib.suppress(OSError), tempfile.TemporaryFile(dir=folder) as file:
        # Test it as SQLite would use it: map a file, here of one byte, into shared memory.
        file.truncate(1)
        try:
            mmap.mmap(file.fileno(), 1).close()
        except OSError as error:
            # A lack of descriptors or memory is not the fault of the file system.
            return error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM)
    return True
