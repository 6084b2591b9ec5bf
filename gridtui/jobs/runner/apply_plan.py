"""Carry out the plan that updates a workspace, which is a lasting copy of a project on a node.

This runs on the node, as `python3 -c TEXT CACHE`, in the workspace's directory. The node's Python may be old. CACHE is
the directory that has contents under their SHA-256 digests. The project's files are in root/, and new ones are prepared
in new/.

Standard input has one step per line: `ACTION MODE TIME ITEM ./NAME`. MODE is hexadecimal, and TIME has nine decimals.
ITEM is `NUMBER:DIGEST`, the name of a file in new/. The byte 0x1f stands for a line break in a name. update.sh makes
the plan and explains the actions. Its function `apply_plan` does the same work on nodes without Python.
"""

import fcntl
import hashlib
import os
import sys

FICLONE = 0x40049409
"""The request that lets a file share the blocks of another, as a reflink (ioctl_ficlone(2))."""
CHUNK_BYTES = 1 << 20
DIGEST_LENGTH = 64
LINK_MODE = 0xA000
"""The modes of symbolic links begin here. Those of files and directories are lower."""


def copy_and_hash(source: bytes, target: bytes) -> bytes:
    """Copy a file, as a reflink if possible, and return the hexadecimal digest of the copy."""
    with open(source, "rb") as original, open(target, "w+b") as copy:
        try:
            fcntl.ioctl(copy, FICLONE, original.fileno())
            is_cloned = True
        except OSError:
            is_cloned = False

        reader = copy if is_cloned else original
        checksum = hashlib.sha256()
        for chunk in iter(lambda: reader.read(CHUNK_BYTES), b""):
            checksum.update(chunk)
            if not is_cloned:
                copy.write(chunk)
    return checksum.hexdigest().encode()


def fetch(source: bytes, target: bytes, digest: bytes) -> bool:
    """Copy a regular file if it has this digest, and return whether the copy exists.

    `source` is in the cache or in root/. One in the cache that has another digest is damaged, and is removed.
    """
    if os.path.islink(source) or not os.path.isfile(source):
        return False
    if copy_and_hash(source, target) != digest:
        os.unlink(target)
        is_in_cache = not source.startswith(b"root/")
        if is_in_cache:
            os.unlink(source)
    return os.path.exists(target)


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


def apply_step(line: bytes, cache: bytes) -> None:
    """Carry out one line of the plan. Exits if a content that it needs is missing."""
    action, hexadecimal_mode, time, item, name = line.replace(b"\x1f", b"\n").split(b" ", 4)
    mode = int(hexadecimal_mode, 16)
    prepared = b"new/" + item
    path = b"root/" + name

    if action in (b"fetch", b"try"):
        # Prepare a file in new/. Copy it from the cache, or else from the workspace's own NAME.
        digest = item[-DIGEST_LENGTH:]
        is_fetched = fetch(cache + b"/" + digest, prepared, digest) or fetch(path, prepared, digest)
        if is_fetched and mode >= LINK_MODE:
            convert_to_link(prepared)
        elif is_fetched:
            adjust(prepared, mode, time)
        elif action == b"fetch":  # with `try`, the file is optional
            sys.exit("an input is missing in the node's cache")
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
    cache = os.fsencode(sys.argv[1])
    try:
        for line in sys.stdin.buffer:
            apply_step(line[:-1], cache)  # without its line break
    except OSError as error:
        hint = "if the disk is full, free space, or send less: see .gridtuiignore, --input and --checkpoint"
        sys.exit("cannot update the workspace: " + str(error.strerror) + "; " + hint)


if __name__ == "__main__":
    main()
