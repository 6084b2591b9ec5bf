"""The state directory, atomic writes, versioned JSON files, and locks between processes."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import glob
import json
import os
import re
import stat
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from ...errors import LockedError, NewerFormatError, StateError
from ...settings import state_folder

_STALE_AGE = 3600.0
"""Seconds after which a temporary file counts as abandoned."""

_VERSION = re.compile(rb'\s*\{\s*"schema"\s*:\s*([0-9]{1,9})\b')
"""Matches the beginning of a versioned JSON file: `{"schema": 2`."""
_MAX_NAME_PREFIX = 200
"""How many characters of a file's name its temporary file repeats. A whole name may have only 255 bytes."""

_HINTS = {
    errno.ENOSPC: "free some space there",
    errno.EDQUOT: "free some space there: the quota is used up",
    errno.EFBIG: "the limit on file sizes (ulimit -f) is too low",
    errno.EROFS: "it is on a read-only file system; set XDG_STATE_HOME to another directory",
    errno.EACCES: "check its owner (ls -ld), or set XDG_STATE_HOME to another directory",
    errno.EPERM: "check its owner (ls -ld), or set XDG_STATE_HOME to another directory",
}


def ensure_state_dir() -> Path:
    """Return the state directory, creating it with mode 0700 if needed. Raises StateError.

    A directory of another user is rejected, because its content cannot be trusted. Loose permissions are fixed
    silently; they are no reason to fail a check.
    """
    path = state_folder()
    with translate_errors(path, "be created"):
        # The XDG base directory specification asks for 0700 on missing parents too.
        for above in reversed(path.parents):
            if not above.exists():
                above.mkdir(mode=0o700, exist_ok=True)
        path.mkdir(mode=0o700, exist_ok=True)
    with translate_errors(path, "be used"):
        info = path.stat()
        if not stat.S_ISDIR(info.st_mode):
            raise StateError(f"the state path {path} is not a directory", hint="move it out of the way")
        if info.st_uid != os.geteuid():
            raise StateError(
                f"the state directory {path} belongs to another user (uid {info.st_uid})",
                hint="take it over with chown, or set XDG_STATE_HOME",
            )
        is_open_to_others = stat.S_IMODE(info.st_mode) & 0o077
        if is_open_to_others:
            path.chmod(0o700)
    return path


def write(path: Path, data: bytes | str, mode: int = 0o600) -> None:
    """Replace `path` atomically: write a temporary file, fsync and rename it. Raises StateError.

    On failure the old content remains. `mode` ignores the umask. Symbolic links are followed.
    """
    content = data.encode() if isinstance(data, str) else data
    with translate_errors(path, "be written"):
        target = Path(os.path.realpath(path))
        if target.exists() and not target.is_file():
            # A rename would replace /dev/null with a regular file.
            raise StateError(f"{path} is not a regular file", hint="name a file, or use standard output")

        # Hidden and with another suffix, so that a collector reading *.prom ignores it.
        random_part = os.urandom(6).hex()
        temporary = target.with_name(f".{target.name[:_MAX_NAME_PREFIX]}.{random_part}.tmp")
        handle = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        try:
            _write_and_close(handle, content, mode)
            os.replace(temporary, target)
        except BaseException:
            with contextlib.suppress(OSError):
                temporary.unlink()
            raise
        _sync_directory(target.parent)
        _remove_stale(target)


def _write_and_close(handle: int, content: bytes, mode: int) -> None:
    """Write all of `content` to a descriptor, set the file's mode, and wait until both are on the disk."""
    try:
        unwritten = memoryview(content)
        while unwritten:
            count = os.write(handle, unwritten)
            unwritten = unwritten[count:]
        os.fchmod(handle, mode)
        os.fsync(handle)
    finally:
        os.close(handle)


def _remove_stale(target: Path) -> None:
    """Remove old temporary files left by killed writers of `target`."""
    with contextlib.suppress(OSError):
        prefix = glob.escape(target.name[:_MAX_NAME_PREFIX])
        for path in target.parent.glob(f".{prefix}.*.tmp"):
            if time.time() - path.stat().st_mtime > _STALE_AGE:
                path.unlink()


def write_json(path: Path, document: Any, mode: int = 0o600) -> None:
    """Write JSON atomically. Raises ValueError for NaN and infinities.

    A document may have the version of its format as its first field, `schema`; the default is 1. If the existing file
    has a higher version than `document`, this raises NewerFormatError and leaves the file as it is.
    """
    with contextlib.suppress(OSError), path.open("rb") as file:
        match = _VERSION.match(file.read(100))
        if match and int(match[1]) > _version(document):
            raise _newer_error(path)
    text = json.dumps(document, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    # A file name that is not UTF-8 has surrogates. Their escapes, such as `\udce9`, are those of JSON too.
    write(path, text.encode(errors="backslashreplace") + b"\n", mode)


def _version(document: Any) -> int:
    """Return the version of a document's format: its field `schema`, or 1 if it has none."""
    schema = document.get("schema") if isinstance(document, dict) else None
    return schema if type(schema) is int else 1


def _newer_error(path: Path) -> NewerFormatError:
    return NewerFormatError(f"{path} was written by a newer gridtui", hint="upgrade gridtui, or move the file away")


def read_json(path: Path, migrations: Sequence[Callable[[dict[str, Any]], dict[str, Any]]] = ()) -> Any:
    """Read a JSON file, or return None if it does not exist. Raises StateError, or NewerFormatError.

    `migrations` upgrade each version to the next, starting at 1. A damaged file is renamed to `*.damaged` before the
    error is raised, so the next run starts with a new one.
    """
    with translate_errors(path, "be read"):
        try:
            content = path.read_bytes()
        except FileNotFoundError:
            return None
    try:
        document = parse_json(content)
    except ValueError as error:
        aside = path.with_name(path.name + ".damaged")
        with translate_errors(path, "be moved aside"):
            os.replace(path, aside)
        raise StateError(
            f"{path} is damaged: {error}", hint=f"it was moved to {aside.name}, and its data is no longer used"
        ) from None
    return migrate(path, document, migrations)


def parse_json(content: bytes) -> Any:
    """Parse the content of a JSON file. Raises ValueError, with one line that describes the damage."""
    try:
        return json.loads(content)
    # RecursionError: deeply nested brackets.
    except (ValueError, RecursionError) as error:
        if not content.strip():
            raise ValueError("it is empty") from None
        first_line = str(error).splitlines()[0]
        raise ValueError(first_line) from None


def migrate(path: Path, document: Any, migrations: Sequence[Callable[[dict[str, Any]], dict[str, Any]]]) -> Any:
    """Upgrade a document that was read from `path` to the current version. Raises NewerFormatError.

    The first of the `migrations` turns version 1 into version 2, the second turns 2 into 3, and so on.
    """
    version = _version(document)
    current_version = len(migrations) + 1
    if version > current_version:
        raise _newer_error(path)
    for upgrade in migrations[version - 1 :]:
        document = upgrade(document)
    return document


def _sync_directory(path: Path) -> None:
    """Make a rename in this directory survive a power failure. Some file systems cannot, which is ignored."""
    with contextlib.suppress(OSError):
        handle = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(handle)
        finally:
            os.close(handle)


@contextlib.contextmanager
def translate_errors(path: Path, verb: str, hint: str = "") -> Iterator[None]:
    """Translate OSError to StateError: `PATH cannot VERB: reason`, with a `verb` such as `be read`.

    `hint` is used only for the errors that have none in `_HINTS`.
    """
    try:
        yield
    except OSError as error:
        hint = _HINTS.get(error.errno or 0, hint)
        raise StateError(f"{path} cannot {verb}: {error.strerror or error}", hint=hint) from error


_LOCK_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,99}", re.ASCII)
_LOCK_POLL_INTERVAL = 0.02


class LockHeld(LockedError):
    """A lock file is held by another run."""

    holder = ""
    """A remark about that run, to append to a message; empty if nothing is known."""


@contextlib.contextmanager
def lock(name: str, at: Path | None = None, timeout: float = 0.0, read_only: bool = False) -> Iterator[Path]:
    """Hold the lock `name` during the block, and yield the path of its file, in the state directory or in `at`.

    This is a flock(2), so the kernel releases it if the process dies. If it is held, even by this process, the call
    blocks up to `timeout` seconds, and then raises LockedError with the holder's pid. Raises StateError if the file is
    unusable. The file is never removed, because that would race. With `read_only`, it must exist.
    """
    if not _LOCK_NAME.fullmatch(name):
        raise ValueError(f"invalid lock name {name!r}")
    path = (at or ensure_state_dir()) / f"{name}.lock"
    access = os.O_RDONLY if read_only else os.O_RDWR | os.O_CREAT
    with translate_errors(path, "be opened", hint="remove it"):
        handle = os.open(path, access | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    try:
        try:
            _wait_for_lock(handle, name, timeout)
        except OSError as error:
            raise StateError(
                f"{path} cannot be locked: {error.strerror}", hint="set XDG_STATE_HOME to a directory on a local disk"
            ) from error
        # Store our pid for the messages of other runs. That is optional: a full disk must not stop a check.
        with contextlib.suppress(OSError):
            os.ftruncate(handle, 0)
            os.pwrite(handle, f"{os.getpid()}\n".encode(), 0)
        yield path
    finally:
        os.close(handle)


def _wait_for_lock(handle: int, name: str, timeout: float) -> None:
    """Lock an open file. Raises LockHeld if that is not possible within `timeout` seconds, or OSError."""
    deadline = time.monotonic() + timeout
    while not _try_lock(handle):
        if time.monotonic() >= deadline:
            holder = _describe_holder(handle)
            error = LockHeld(f"another run holds the lock {name}{holder}", hint="wait for it, or terminate it")
            error.holder = holder
            raise error
        time.sleep(_LOCK_POLL_INTERVAL)


def identify_file(path: Path) -> tuple[int, int] | None:
    """Return a file's device and inode, or None if it is missing.

    While the file is open, no other file can get the same two numbers.
    """
    try:
        info = path.stat()
    except OSError:
        return None
    return info.st_dev, info.st_ino


def is_holder_stopped(path: Path) -> bool:
    """Whether the process that has this lock was suspended, as by Ctrl-Z. Always False without proc(5)."""
    try:
        pid = int(path.read_text())
        status_line = Path(f"/proc/{pid}/stat").read_text()
    except OSError, ValueError:
        return False
    # The line begins like `4711 (python3) T`, where T is the state "stopped".
    _, _, after_name = status_line.rpartition(")")
    return after_name.startswith(" T")


def _try_lock(handle: int) -> bool:
    """Lock an open file without waiting. Return False if somebody else has the lock."""
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _describe_holder(handle: int) -> str:
    """Return ` (process 4711)` with the pid in a lock file, or "" if the file has none."""
    try:
        pid = int(os.pread(handle, 32, 0))
    except OSError, ValueError:
        return ""
    return f" (process {pid})"
