"""Store contents under their SHA-256 digests, and verify each while it is written.

This runs on the node, as `python3 -c TEXT TASK DIRECTORY VERIFIED PROJECT BYTES`. The node's Python may be old.
DIRECTORY is the cache or an inbox (workspace.sh), whose `objects/` gets the contents. Unless it has BYTES free, nothing
is stored, because a full disk would harm other jobs. There are two tasks:

    receive   Standard input has, for each content, a line `DIGEST SIZE` and then the bytes.
    restock   Standard input has a digest per line. Each is copied from a workspace in the directory PROJECT, if one has
              it. The workspaces' manifests (update.sh) say where to look.

At its end, it prints `ok DIGEST` for each content that it has stored, and `wrong DIGEST` for each that had another
digest. Each content is complete or absent, so a transfer that was interrupted need not begin again.

The file VERIFIED gets a line `DIGEST INODE SIZE CTIME` for each content. While that is the status of its object,
apply_plan.py need not read it again.
"""

from __future__ import annotations

import contextlib
import errno
import glob
import hashlib
import os
import signal
import stat
import sys
from typing import BinaryIO

CHUNK_BYTES = 1 << 20
STALL_SECONDS = 600
"""After this time without data, the controller is gone, although its connection may never be closed."""


class ObjectStore:
    """The directory that gets the contents. `verified` is the file that lists them."""

    def __init__(self, directory: str, verified: BinaryIO) -> None:
        self._objects = directory + "/objects/"
        self._partial = directory + "/new." + os.urandom(8).hex()
        self._verified = verified
        self.added: list[str] = []
        """The digests that this store has brought."""

    def add(self, digest: str, source: BinaryIO, size: int) -> bool:
        """Store the next `size` bytes of `source`, if they have this digest. Raises EOFError if they are missing."""
        checksum = hashlib.sha256()
        handle = os.open(self._partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o400)
        is_stored = False
        try:
            while size:
                signal.alarm(STALL_SECONDS)
                chunk = source.read(min(size, CHUNK_BYTES))
                if not chunk:
                    raise EOFError
                size -= len(chunk)
                checksum.update(chunk)
                while chunk:
                    chunk = chunk[os.write(handle, chunk) :]
            if checksum.hexdigest() == digest:
                os.rename(self._partial, self._objects + digest)
                self.added.append(digest)
                is_stored = True
                self._note_verified(digest, os.fstat(handle))
        finally:
            if not is_stored:
                os.unlink(self._partial)
            os.close(handle)
        return is_stored

    def remove_added(self) -> None:
        for digest in self.added:
            with contextlib.suppress(OSError):
                os.unlink(self._objects + digest)

    def _note_verified(self, digest: str, status: os.stat_result) -> None:
        self._verified.write(f"{digest} {status.st_ino} {status.st_size} {status.st_ctime_ns}\n".encode())


def receive(store: ObjectStore) -> list[str]:
    """Store the contents on standard input, until it ends. Returns the digests of the wrong ones."""
    stream = sys.stdin.buffer
    wrong = []
    for line in stream:
        if not line.endswith(b"\n"):
            break
        digest, size = line.decode().split()
        try:
            if not store.add(digest, stream, int(size)):
                wrong.append(digest)
        except EOFError:
            break
    return wrong


def restock(store: ObjectStore, project: str) -> None:
    """Copy the contents that standard input names from the project's workspaces."""
    wanted = set(sys.stdin.buffer.read().split())
    for workspace in glob.glob(glob.escape(project) + "/*/"):
        try:
            with open(workspace + "manifest", "rb") as manifest:
                lines = manifest.read().split(b"\n")
        except OSError:
            continue
        for line in lines:
            digest, _, status = line.partition(b" ")
            if digest not in wanted:
                continue
            name = status.partition(b" ./")[2].replace(b"\x1f", b"\n")
            if copy_file(store, digest.decode(), os.fsencode(workspace) + b"root/" + name):
                wanted.remove(digest)


def copy_file(store: ObjectStore, digest: str, path: bytes) -> bool:
    """Store a file if it still has this digest. A job may have put anything in its place."""
    try:
        handle = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW)
    except OSError:
        return False
    try:
        status = os.fstat(handle)
        if not stat.S_ISREG(status.st_mode):
            return False
        with open(handle, "rb", closefd=False) as source:
            return store.add(digest, source, status.st_size)
    except EOFError:
        return False
    finally:
        os.close(handle)


def main() -> None:
    task, directory, verified_path, project, needed_bytes = sys.argv[1:]
    for number in (signal.SIGALRM, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: sys.exit(1))  # so that the partial file is removed
    signal.alarm(STALL_SECONDS)

    store = None
    wrong = []
    try:
        os.makedirs(directory + "/objects", exist_ok=True)
        disk = os.statvfs(directory)
        if int(needed_bytes) > disk.f_bavail * disk.f_frsize:
            sys.exit(os.strerror(errno.ENOSPC))
        with open(verified_path, "ab") as verified:
            store = ObjectStore(directory, verified)
            if task == "receive":
                wrong = receive(store)
            else:
                restock(store, project)
    except OSError as error:
        if store:
            store.remove_added()  # they are of no use without the rest, and would leave the disk full
        sys.exit(error.strerror)
    sys.stdout.writelines(f"ok {digest}\n" for digest in store.added)
    sys.stdout.writelines(f"wrong {digest}\n" for digest in wrong)


if __name__ == "__main__":
    main()
