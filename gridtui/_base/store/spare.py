"""Keep the files that alerts depend on usable while the state directory is full, read-only or damaged.

What cannot be written there becomes a *spare copy*: in a private directory below /dev/shm or /tmp, where the next run
from cron finds it, or else in the memory of this process. A copy is *current* while the file that it replaces is
unchanged or missing, and readers then prefer it. The next successful write, or `find_fault`, moves it back. All
functions block.
"""

from __future__ import annotations

import errno
import hashlib
import json
import os
import stat
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any

from ...errors import LockedError, StateError
from ...settings import state_folder
from . import files

PLACES = ("/dev/shm", "/tmp")  # noqa: S108 - `_is_private` guards them
"""Where the directories for spare copies are created. Not XDG_RUNTIME_DIR or TMPDIR, which cron lacks."""
PROBE_SIZE = 8192
"""Bytes to write when testing a directory.

Some file systems store smaller files in their metadata, which may have room when the disk is full.
"""
_SIGNS_OF_DAMAGE = (errno.EACCES, errno.EPERM, errno.EIO, errno.EBADMSG, errno.ELOOP)
"""Errors of reading that concern the file, unlike a lack of memory or of descriptors."""
_UNREADABLE = "unreadable"

_copies_in_memory: dict[Path, str] = {}
_locks_in_memory: dict[Path, threading.Lock] = {}
_unreported_damage: dict[Path, str] = {}


@dataclass(frozen=True)
class _Copy:
    """A spare copy: the document that could not be written, and what was known about the file at that time."""

    document: Any
    replaces: str
    """The digest of the file when the copy was made."""
    error: str
    """Why the file could not be written."""
    is_file_damaged: bool = False
    """Whether the file must be set aside before it is replaced."""


class VitalFile:
    """The file `name`.json in the state directory, with its spare copy. Writers hold `lock(name)`."""

    def __init__(self, name: str) -> None:
        self.path, self._spare_paths = _locate(name, state_folder(), tuple(PLACES))

    def read_stamp(self) -> object:
        """Return a value that changes when the file or a spare copy changes; None if neither exists."""
        stamps = [_read_stamp(path) for path in (self.path, *self._spare_paths)]
        stamps.append(_copies_in_memory.get(self.path))
        return stamps if any(stamps) else None

    def read(self, migrations: Sequence[Callable[[dict[str, Any]], dict[str, Any]]] = ()) -> Any:
        """Return the document from a current spare copy, or else from the file; None if there is neither.

        `migrations` upgrade an old document, one version each. Raises StateError if the file is unreadable, damaged or
        too new. A damaged file is set aside, so the next call succeeds.
        """
        copy = self._read_copy()
        if copy and self._is_current(copy):
            return files.migrate(self.path, copy.document, migrations)
        if not os.path.lexists(self.path):
            return None
        files.ensure_state_dir()  # raises if the directory cannot be trusted
        if not os.path.isfile(self.path):
            raise self.set_aside("it is not a regular file")
        with files.translate_errors(self.path, "be read"):
            try:
                content = self.path.read_bytes()
            except OSError as error:
                if error.errno not in _SIGNS_OF_DAMAGE:
                    raise
                raise self.set_aside(str(error.strerror)) from None
        try:
            document = files.parse_json(content)
        except ValueError as error:
            raise self.set_aside(str(error)) from None
        return files.migrate(self.path, document, migrations)

    def has_copy(self) -> bool:
        return self._read_copy() is not None

    def is_only_in_memory(self) -> bool:
        """Whether the last write reached no file, so that other processes do not see it."""
        return self.path in _copies_in_memory

    def read_overtaken_copy(self) -> Any:
        """Return the document of a copy that no longer counts, because the file has changed since; else None."""
        copy = self._read_copy()
        if copy is None or self._is_current(copy):
            return None
        return copy.document

    def write(self, document: Any) -> None:
        """Write the document to the file, and remove the spare copies.

        If that fails, the document becomes a spare copy, and StateError is raised.
        """
        copy = self._read_copy()
        # If `set_aside` could not move a damaged file, it has noted that in the copy. Move it now, to keep its data.
        is_file_damaged = copy is not None and copy.is_file_damaged and self._is_current(copy)
        try:
            files.ensure_state_dir()
            if is_file_damaged and os.path.lexists(self.path):
                self._move_aside()
                is_file_damaged = False
            files.write_json(self.path, document)
        except StateError as error:
            self._keep_copy(
                _Copy(document, replaces=self._digest_file(), error=str(error), is_file_damaged=is_file_damaged)
            )
            raise
        if copy:
            self._discard_copies()

    def set_aside(self, reason: str) -> StateError:
        """Stop using a damaged file, without deleting it, and return the error for the caller to raise.

        `take_damage_reports` reports the error too.
        """
        copy = self._read_copy()
        # `read` prefers a current copy to the file. So if there is one, it has the invalid content.
        if copy and self._is_current(copy):
            self._discard_copies()
            copy = None
        try:
            aside = self._move_aside()
            hint = f"it was moved to {aside.name}, and its data is no longer used"
        except StateError as failure:
            hint = "it cannot be moved aside yet, and its data is no longer used"
            # Hide the damaged file behind a new copy, which readers prefer. An older copy's data is better than none.
            document = copy.document if copy else None
            self._keep_copy(_Copy(document, replaces=self._digest_file(), error=str(failure), is_file_damaged=True))
        error = StateError(f"{self.path} is damaged: {reason}", hint=hint)
        report_damage(self.path, str(error))
        return error

    def can_be_kept(self) -> bool:
        """Whether the next process will see what is written now: the state directory or a spare one has room for it."""
        size = PROBE_SIZE
        with suppress(OSError):
            size += self.path.stat().st_size
        with suppress(StateError):
            _probe(files.ensure_state_dir(), size)
            return True
        for folder in _create_spare_folders():
            with suppress(StateError):
                _probe(folder, size)
                return True
        return False

    def restore(self) -> None:
        """Write a current spare copy back to the file, or remove a copy that is no longer current.

        Raises StateError if a copy remains, because the write fails or because another writer holds the lock.
        """
        try:
            with lock(self.path.stem):
                copy = self._read_copy()
                if copy and self._is_current(copy):
                    self.write(copy.document)
                else:
                    self._discard_copies()
        except LockedError:
            copy = self._read_copy()
            if copy:
                raise StateError(copy.error) from None

    def _move_aside(self) -> Path:
        """Rename the file to the first free one of `*.damaged`, `*.damaged.2` and so on. Return the new path."""
        aside = self.path.with_name(f"{self.path.name}.damaged")
        number = 1
        while os.path.lexists(aside):
            number += 1
            aside = self.path.with_name(f"{self.path.name}.damaged.{number}")
        with files.translate_errors(self.path, "be moved aside"):
            os.rename(self.path, aside)
        return aside

    def _digest_file(self) -> str:
        """Return the SHA-256 of the file's content; "" if it is missing, and `_UNREADABLE` if it cannot be read."""
        if not os.path.lexists(self.path):
            return ""
        with suppress(OSError):
            if self.path.is_file():
                return hashlib.sha256(self.path.read_bytes()).hexdigest()
        return _UNREADABLE

    def _is_current(self, copy: _Copy) -> bool:
        """Whether the copy still counts: the file is missing, or has not changed since the copy was made."""
        return self._digest_file() in ("", copy.replaces)

    def _read_copy(self) -> _Copy | None:
        """Return the spare copy from memory, or else from the first spare directory that has one; otherwise None."""
        text = _copies_in_memory.get(self.path)
        if text:
            return _Copy(**json.loads(text))
        for path in self._spare_paths:
            with suppress(OSError, ValueError, TypeError):
                if _is_private(path.parent):
                    return _Copy(**files.parse_json(path.read_bytes()))
        return None

    def _keep_copy(self, copy: _Copy) -> None:
        """Store a spare copy in the first spare directory that accepts it, or else in memory. Remove all others."""
        text = json.dumps(vars(copy))
        for folder in _create_spare_folders():
            with suppress(StateError):
                files.write(folder / self.path.name, text)
                self._discard_copies(but=folder)
                return
        _copies_in_memory[self.path] = text
        self._remove_spare_files()

    def _discard_copies(self, but: Path | None = None) -> None:
        """Remove the spare copies from memory and from all directories except `but`."""
        self._remove_spare_files(but)
        _copies_in_memory.pop(self.path, None)

    def _remove_spare_files(self, but: Path | None = None) -> None:
        for path in self._spare_paths:
            if path.parent != but and _is_private(path.parent):
                with suppress(OSError):
                    path.unlink()
                    path.parent.rmdir()  # unless it has other files


@contextmanager
def lock(name: str, timeout: float = 0.0) -> Iterator[Path | None]:
    """Hold the lock `name` like `store.lock`, even if the state directory fails. Raises only LockedError.

    Yields the path of the lock in the state directory, or None if a lock in another place had to be used.
    """
    path = state_folder() / f"{name}.lock"
    # If the file system has turned read-only, another process may still hold this lock from before. So lock the same
    # file, opened only for reading, instead of a substitute.
    read_only = os.path.isfile(path) and not os.access(path, os.W_OK)
    with ExitStack() as stack:
        try:
            held = stack.enter_context(files.lock(name, timeout=timeout, read_only=read_only))
        except StateError:
            held = None
            stack.enter_context(_lock_elsewhere(path, timeout))
        yield held


@contextmanager
def _lock_elsewhere(path: Path, timeout: float) -> Iterator[None]:
    """Hold a substitute for the lock at `path`: in a spare directory, or else only among this process's threads."""
    with ExitStack() as stack:
        for folder in _create_spare_folders():
            with suppress(StateError):
                stack.enter_context(files.lock(path.stem, at=folder, timeout=timeout))
                break
        else:  # no spare directory works
            between_threads = _locks_in_memory.setdefault(path, threading.Lock())
            if not between_threads.acquire(timeout=timeout):
                raise LockedError(f"another thread holds the lock {path.stem}")
            stack.callback(between_threads.release)
        yield


def find_fault() -> str:
    """Move the spare copies back if possible, and return why the state directory still fails; '' if it works."""
    try:
        folder = files.ensure_state_dir()
        _probe(folder, PROBE_SIZE)
        for name in _list_copies():
            VitalFile(name).restore()
        _check_lock_files(folder)
    except StateError as error:
        return str(error)
    return ""


def _check_lock_files(folder: Path) -> None:
    """Raise StateError unless each lock in the directory is a regular file that we may read and write."""
    for path in sorted(folder.glob("*.lock")):
        is_usable = os.path.isfile(path) and not os.path.islink(path) and os.access(path, os.R_OK | os.W_OK)
        if not is_usable:
            raise StateError(f"{path} cannot be locked", hint="remove it")


def report_damage(path: Path, text: str) -> None:
    """Have the next notification say that a file in the state directory was damaged or lost."""
    _unreported_damage[path] = text


def take_damage_reports() -> list[str]:
    """Return a line for each file that this process has found damaged or lost since the last call."""
    paths = [path for path in list(_unreported_damage) if path.is_relative_to(state_folder())]
    reports = [_unreported_damage.pop(path, "") for path in paths]
    return [report for report in reports if report]  # another thread may have taken one


def _list_copies() -> list[str]:
    """Return the names, without `.json`, of the files that have a spare copy."""
    paths = [path for path in list(_copies_in_memory) if path.parent == state_folder()]
    for folder in filter(_is_private, _list_spare_folders()):
        with suppress(OSError):
            paths += folder.glob("*.json")
    return sorted({path.stem for path in paths})


def _probe(folder: Path, size: int) -> None:
    """Raise StateError unless the directory accepts a new file of this size."""
    path = folder / f".probe.{os.urandom(6).hex()}.tmp"
    with files.translate_errors(folder, "be written"), path.open("xb") as file:
        path.unlink()  # at once, so that nothing remains if the write fails
        file.write(bytes(size))


def _read_stamp(path: Path) -> object:
    """Return a value that changes when the file does, or None if the file is missing."""
    try:
        info = path.stat()
    except OSError:
        return None
    return info.st_ino, info.st_size, info.st_mtime_ns


def name_spare_folder(state: Path) -> str:
    """Return the name of the directory with the spare copies of a state directory."""
    digest = hashlib.sha256(os.fsencode(state)).hexdigest()[:16]
    return f"gridtui-spare-{os.geteuid()}-{digest}"


@lru_cache(32)
def _locate(name: str, state: Path, places: tuple[str, ...]) -> tuple[Path, tuple[Path, ...]]:
    """Return the path of a vital file, and those of its spare copies. A monitor asks for them every second."""
    file_name = f"{name}.json"
    spare_paths = tuple(folder / file_name for folder in _locate_spare_folders(state, places))
    return state / file_name, spare_paths


def _list_spare_folders() -> list[Path]:
    return _locate_spare_folders(state_folder(), PLACES)


def _locate_spare_folders(state: Path, places: Sequence[str]) -> list[Path]:
    name = name_spare_folder(state)
    return [Path(place, name) for place in places]


def _create_spare_folders() -> Iterator[Path]:
    """Yield the spare directories that are safe to use. Each is created only when the caller asks for it."""
    for folder in _list_spare_folders():
        with suppress(OSError):
            folder.mkdir(mode=0o700)
        if _is_private(folder):
            yield folder


def _is_private(folder: Path) -> bool:
    """Whether this is a real directory that only our user can access. Anybody could have created one of this name."""
    try:
        info = folder.lstat()
    except OSError:
        return False
    is_open_to_others = info.st_mode & 0o077
    return stat.S_ISDIR(info.st_mode) and info.st_uid == os.geteuid() and not is_open_to_others
