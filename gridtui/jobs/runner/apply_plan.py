"""Carry out the plan that updates a workspace, which is a lasting copy of a project on a node.

This runs on the node, as `python3 -c TEXT CACHE INBOX VERIFIED SPARE`, in the workspace's directory. The node's Python
may be old. The project's files are in root/, and new ones are prepared in new/. The directories CACHE and INBOX have
contents under their SHA-256 digests. Those in CACHE are copied, and those in INBOX are moved. The file VERIFIED lists
the ones that store_contents.py has verified. The copies from CACHE must leave SPARE bytes free.

Standard input has one step per line: `ACTION MODE TIME ITEM ./NAME`. MODE is hexadecimal, and TIME has nine decimals.
ITEM is `NUMBER:DIGEST`, the name of a file in new/. The byte 0x1f stands for a line break in a name. update.sh makes
the plan and explains the actions. Its function `apply_plan` does the same work on nodes without Python.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import os
import sys

FICLONE = 0x40049409
"""The request that lets a file share the blocks of another, as a reflink (ioctl_ficlone(2))."""
MEGABYTE = 1 << 20
CHUNK_BYTES = MEGABYTE
DIGEST_LENGTH = 64
LINK_MODE = 0xA000
"""The modes of symbolic links begin here. Those of files and directories are lower."""
EXIT_MISSING = 66
EXIT_UNWRITABLE = 73
"""EX_NOINPUT and EX_CANTCREAT of sysexits.h. After any other error, update.sh does the work itself."""


def require_space(needed_bytes: int) -> None:
    """Raise OSError if the workspace's disk lacks this much space. Filling it would harm the jobs that run."""
    disk = os.statvfs(".")
    free_bytes = disk.f_bavail * disk.f_frsize
    is_known = disk.f_blocks > 0  # some network file systems report no size
    if is_known and needed_bytes > free_bytes:
        amounts = f"{max(needed_bytes / MEGABYTE, 0.1):.1f} MB needed, {free_bytes / MEGABYTE:.1f} MB free"
        raise OSError(errno.ENOSPC, f"{os.strerror(errno.ENOSPC)} ({amounts})")


def copy_and_hash(source: bytes, target: bytes, later_bytes: int = 0) -> bytes:
    """Copy a file, as a reflink if possible, and return the hexadecimal digest of the copy.

    `later_bytes` must be free afterwards. Other jobs may be copying too, so the space is checked for each chunk.
    """
    with open(source, "rb") as original, open(target, "w+b") as copy:
        try:
            fcntl.ioctl(copy, FICLONE, original.fileno())
            is_cloned = True
        except OSError:
            is_cloned = False

        reader = copy if is_cloned else original
        checksum = hashlib.sha256()
        size = os.fstat(original.fileno()).st_size
        for chunk in iter(lambda: reader.read(CHUNK_BYTES), b""):
            checksum.update(chunk)
            if not is_cloned:
                require_space(size - copy.tell() + later_bytes)
                copy.write(chunk)
    return checksum.hexdigest().encode()


def fetch(source: bytes, target: bytes, digest: bytes, later_bytes: int = 0) -> bool:
    """Copy a regular file if it has this digest, and return whether the copy exists.

    `source` is an object or in root/. An object that has another digest is damaged, and is removed.
    """
    if not os.path.isfile(source) or os.path.islink(source):
        return False
    if copy_and_hash(source, target, later_bytes) != digest:
        os.unlink(target)
        is_object = not source.startswith(b"root/")
        if is_object:
            os.unlink(source)
    return os.path.exists(target)


def hash_file(path: bytes) -> bytes:
    checksum = hashlib.sha256()
    with open(path, "rb") as file:
        for chunk in iter(lambda: file.read(CHUNK_BYTES), b""):
            checksum.update(chunk)
    return checksum.hexdigest().encode()


class Inbox:
    """The contents that were sent only for this job."""

    def __init__(self, directory: bytes, verified_path: bytes) -> None:
        self._directory = directory
        self._moved: dict[bytes, bytes] = {}
        """Where each content has gone, because several files may need it."""
        self._verified: set[bytes] = set()
        try:
            with open(verified_path, "rb") as verified:
                self._verified = set(verified)
            os.unlink(verified_path)
        except FileNotFoundError:
            pass

    def take(self, digest: bytes, target: bytes, may_move: bool) -> bool:
        """Create `target` with this content, and return whether that has worked. A damaged object is removed."""
        if digest in self._moved:
            return copy_and_hash(self._moved[digest], target) == digest
        source = self._directory + b"/" + digest
        if not may_move:
            return fetch(source, target, digest)

        try:
            status = os.lstat(source)
            os.rename(source, target)
        except FileNotFoundError:
            return False
        except OSError as error:
            if error.errno != errno.EXDEV:  # the workspaces may be on another disk
                raise
            return fetch(source, target, digest)

        line = b"%s %d %d %d\n" % (digest, status.st_ino, status.st_size, status.st_ctime_ns)
        if line not in self._verified and hash_file(target) != digest:
            os.unlink(target)
            return False
        self._moved[digest] = target
        return True


def adjust(path: bytes, mode: int, time: bytes) -> None:
    """Set a file's permissions and times."""
    os.chmod(path, mode & 0o777)
    nanoseconds = int(time.replace(b".", b""))  # it has exactly nine decimals
    os.utime(path, ns=(nanoseconds, nanoseconds))


def convert_to_link(path: bytes) -> None:
    """Replace a file with a symbolic link whose target is the file's content."""
    with open(path, "rb") as file:
        target = file.read()
    os.unlink(path)
    os.symlink(target, path)


def remove(path: bytes) -> None:
    """Remove a file, a link or a whole directory, if it exists, even if a job has taken away permissions."""
    if os.path.isdir(path) and not os.path.islink(path):
        os.chmod(path, 0o700)
        for child in os.listdir(path):
            remove(path + b"/" + child)
        os.rmdir(path)
    elif os.path.lexists(path):
        os.unlink(path)


def fail(status: int, message: str) -> None:
    sys.stderr.write(message + "\n")
    sys.exit(status)


def measure_step(line: bytes, cache: bytes) -> int:
    """Return how many bytes a line of the plan copies from the cache."""
    action, _, _, item, _ = line.split(b" ", 4)
    if action not in (b"fetch", b"try"):
        return 0
    try:
        return os.path.getsize(cache + b"/" + item[-DIGEST_LENGTH:])
    except OSError:
        return 0


def apply_step(line: bytes, cache: bytes, inbox: Inbox, later_bytes: int) -> None:
    """Carry out one line of the plan. Exits if a content that it needs is missing.

    `later_bytes` must be free after a copy from the cache.
    """
    action, hexadecimal_mode, time, item, name = line.replace(b"\x1f", b"\n").split(b" ", 4)
    mode = int(hexadecimal_mode, 16)
    prepared = b"new/" + item
    path = b"root/" + name

    if action in (b"fetch", b"try"):
        # Prepare a file in new/. Take it from the cache, the inbox, or else from the workspace's own NAME.
        digest = item[-DIGEST_LENGTH:]
        is_link = mode >= LINK_MODE
        is_fetched = (
            fetch(cache + b"/" + digest, prepared, digest, later_bytes)
            or inbox.take(digest, prepared, may_move=not is_link)
            or fetch(path, prepared, digest)
        )
        if is_fetched and is_link:
            convert_to_link(prepared)
        elif is_fetched:
            adjust(prepared, mode, time)
        elif action == b"fetch":  # with `try`, the file is optional
            fail(EXIT_MISSING, "a file of the project was deleted or changed on the node, perhaps to free space")
    elif action == b"remove":
        remove(path)
    elif action == b"directory":
        os.makedirs(path, exist_ok=True)
        os.chmod(path, mode & 0o777)
    elif action == b"place" and os.path.lexists(prepared):  # an optional file may not have been fetched
        os.rename(prepared, path)
    elif action == b"adjust":
        adjust(path, mode, time)


def main() -> None:
    cache, inbox_directory, verified_path, spare_bytes = map(os.fsencode, sys.argv[1:])
    try:
        inbox = Inbox(inbox_directory, verified_path)
        lines = [line[:-1] for line in sys.stdin.buffer]  # without their line breaks
        steps = [(line, measure_step(line, cache)) for line in lines]
        later_bytes = int(spare_bytes) + sum(size for _, size in steps)
        for line, size in steps:
            later_bytes -= size
            apply_step(line, cache, inbox, later_bytes)
    except OSError as error:
        hint = "if the disk is full, free space, add --fresh, or send less: see .gridtuiignore and --input"
        fail(EXIT_UNWRITABLE, "cannot update the workspace: " + str(error.strerror) + "; " + hint)


if __name__ == "__main__":
    main()
