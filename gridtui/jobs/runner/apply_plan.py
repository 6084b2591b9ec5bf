"""Carry out the plan that updates a workspace, which is a lasting copy of a project on a node.

This runs on the node, as `python3 -c TEXT CACHE INBOX VERIFIED SPARE RESERVED`, in the workspace's directory. The
node's Python may be old. The project's files are in root/, and new ones are prepared in new/. The directories CACHE and
INBOX have contents under their SHA-256 digests. Those in CACHE are copied, and those in INBOX are moved. The file
VERIFIED lists the ones that store_contents.py has verified. The copies need SPARE bytes beyond their own size, and must
not use the RESERVED bytes (disk.sh).

Standard input has one step per line: `ACTION MODE TIME ITEM ./NAME`. MODE is hexadecimal, and TIME has nine decimals.
ITEM is `NUMBER:DIGEST`, the name of a file in new/. The byte 0x1f stands for a line break in a name. update.sh makes
the plan and explains the actions. Its function `apply_plan` does the same work on nodes without Python.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import os
import stat
import sys

FICLONE = 0x40049409
"""The request that lets a file share the blocks of another, as a reflink (ioctl_ficlone(2))."""
MEGABYTE = 1 << 20
CHUNK_BYTES = MEGABYTE
SMALL_COPY_BYTES = MEGABYTE
"""A smaller copy may use reserved space. Also in disk.sh."""
DIGEST_LENGTH = 64
LINK_MODE = 0xA000
"""The modes of symbolic links begin here. Those of files and directories are lower."""
EXIT_MISSING = 66
EXIT_UNWRITABLE = 73
"""EX_NOINPUT and EX_CANTCREAT of sysexits.h. After any other error, update.sh does the work itself."""


class Copier:
    """Copies files into the workspace without filling its disk, which would harm the jobs that run."""

    def __init__(self, reserved_bytes: int) -> None:
        self._reserved_bytes = reserved_bytes
        self.later_bytes = 0
        """What must still fit after the next copy."""

    def fetch(self, source: bytes, target: bytes, digest: bytes) -> bool:
        """Copy a regular file if it has this digest, and return whether the copy exists.

        `source` is an object, or in root/ or new/. An object that has another digest is damaged, and is removed.
        """
        if not os.path.isfile(source) or os.path.islink(source):
            return False
        if self._copy_and_hash(source, target) != digest:
            os.unlink(target)
            is_object = not source.startswith((b"root/", b"new/"))
            if is_object:
                os.unlink(source)
        return os.path.exists(target)

    def _copy_and_hash(self, source: bytes, target: bytes) -> bytes:
        """Copy a file, as a reflink if possible, and return the hexadecimal digest of the copy.

        Other jobs may be copying too, so the space is checked for each chunk.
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
                    self._require_space(size - copy.tell() + self.later_bytes)
                    copy.write(chunk)
        return checksum.hexdigest().encode()

    def _require_space(self, needed_bytes: int) -> None:
        """Raise OSError if the workspace's disk lacks this much space."""
        disk = os.statvfs(".")
        free_bytes = disk.f_bavail * disk.f_frsize
        reserved_bytes = self._reserved_bytes if needed_bytes >= SMALL_COPY_BYTES else 0
        is_known = disk.f_blocks > 0  # some network file systems report no size
        if is_known and needed_bytes + reserved_bytes > free_bytes:
            amounts = f"{max(needed_bytes / MEGABYTE, 0.1):.1f} MB needed, {free_bytes / MEGABYTE:.1f} MB free"
            if reserved_bytes:
                amounts += f", {reserved_bytes / MEGABYTE:.1f} MB must stay free"
            raise OSError(errno.ENOSPC, f"{os.strerror(errno.ENOSPC)} ({amounts})")


def hash_file(path: bytes) -> bytes:
    checksum = hashlib.sha256()
    with open(path, "rb") as file:
        for chunk in iter(lambda: file.read(CHUNK_BYTES), b""):
            checksum.update(chunk)
    return checksum.hexdigest().encode()


class Inbox:
    """The contents that were sent only for this job."""

    def __init__(self, directory: bytes, verified_path: bytes, copier: Copier) -> None:
        self._directory = directory
        self._copier = copier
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
            return self._copier.fetch(self._moved[digest], target, digest)
        source = self._directory + b"/" + digest
        if not may_move:
            return self._copier.fetch(source, target, digest)

        try:
            status = os.lstat(source)
            os.rename(source, target)
        except FileNotFoundError:
            return False
        except OSError as error:
            if error.errno != errno.EXDEV:  # the workspaces may be on another disk
                raise
            return self._copier.fetch(source, target, digest)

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


def list_outgoing(lines: list[bytes]) -> set[bytes]:
    """Return the paths that the plan removes or replaces."""
    paths = set()
    for line in lines:
        action, _, _, _, name = line.split(b" ", 4)
        if action in (b"remove", b"place"):
            paths.add(b"root/" + name)
    return paths


def reuse_outgoing(path: bytes, target: bytes, digest: bytes, outgoing: set[bytes]) -> bool:
    """Link a file to `target` if it is about to go, and has this digest. So a renamed file needs no space.

    Returns whether that has worked. A file with several links may belong to a data set, or is reused already.
    """
    ancestor = path
    while ancestor and ancestor not in outgoing:
        ancestor = os.path.dirname(ancestor)
    if not ancestor:
        return False
    if os.path.realpath(path) != os.path.abspath(path):  # a job's symbolic link may lead out of the workspace
        return False

    try:
        status = os.lstat(path)
        is_reusable = stat.S_ISREG(status.st_mode) and status.st_nlink == 1 and hash_file(path) == digest
        if is_reusable:
            os.link(path, target)
    except OSError:  # the file may be missing, and not every file system has hard links
        return False
    return is_reusable


def place(prepared: bytes, path: bytes) -> None:
    """Move a prepared file to its place, unless it is an optional one that could not be fetched."""
    if os.path.lexists(prepared):
        os.rename(prepared, path)
    if os.path.lexists(prepared):  # rename(2) does nothing if both names are links to one file
        os.unlink(prepared)


def apply_step(line: bytes, cache: bytes, inbox: Inbox, copier: Copier, outgoing: set[bytes]) -> None:
    """Carry out one line of the plan. Exits if a content that it needs is missing."""
    action, hexadecimal_mode, time, item, name = line.split(b" ", 4)
    mode = int(hexadecimal_mode, 16)
    prepared = b"new/" + item
    path = b"root/" + name

    if action in (b"fetch", b"try"):
        # Prepare a file in new/. Take it from the cache, the inbox, or else from the workspace's own NAME.
        digest = item[-DIGEST_LENGTH:]
        is_link = mode >= LINK_MODE
        is_fetched = (
            copier.fetch(cache + b"/" + digest, prepared, digest)
            or inbox.take(digest, prepared, may_move=not is_link)
            or reuse_outgoing(path, prepared, digest, outgoing)
            or copier.fetch(path, prepared, digest)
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
    elif action == b"place":
        place(prepared, path)
    elif action == b"adjust":
        adjust(path, mode, time)


def main() -> None:
    cache, inbox_directory, verified_path, spare_bytes, reserved_bytes = map(os.fsencode, sys.argv[1:])
    try:
        copier = Copier(int(reserved_bytes))
        inbox = Inbox(inbox_directory, verified_path, copier)
        lines = [line[:-1].replace(b"\x1f", b"\n") for line in sys.stdin.buffer]
        outgoing = list_outgoing(lines)
        steps = [(line, measure_step(line, cache)) for line in lines]
        copier.later_bytes = int(spare_bytes) + sum(size for _, size in steps)
        for line, size in steps:
            copier.later_bytes -= size
            apply_step(line, cache, inbox, copier, outgoing)
    except OSError as error:
        hint = "if the disk is full, free space, add --fresh, or send less: see .gridtuiignore and --input"
        fail(EXIT_UNWRITABLE, "cannot update the workspace: " + str(error.strerror) + "; " + hint)


if __name__ == "__main__":
    main()
