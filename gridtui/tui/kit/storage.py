"""Store the dashboard's saved views, columns and input history, but never secrets.

Each document is a JSON file (mode 0600) in `dashboard/` in the state directory. Damaged files and files of other users
count as empty. Errors are reported once per document and never stop the dashboard.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from ..._base.store import files
from ...errors import GridtuiError, StateError

MAX_FILE_BYTES = 1 << 20
_NAME = re.compile(r"[a-z]+(-[a-z]+)*")
"""A valid name of a document: lower-case words with hyphens between them."""
MAX_HISTORY = 200
MAX_LINE_LENGTH = 2000


class DashboardStorage:
    """Small named documents. Each is read once; a thread writes the latest version."""

    def __init__(self, on_error: Callable[[GridtuiError], None] = lambda error: None, persistent: bool = True) -> None:
        """`on_error` is called if a document cannot be read or written. Without `persistent`, nothing is written."""
        self._on_error = on_error
        self._persistent = persistent
        self._documents: dict[str, dict[str, Any]] = {}
        self._dirty: set[str] = set()
        self._reported: set[str] = set()
        self._writing: asyncio.Task[None] | None = None
        self._histories: dict[str, InputHistory] = {}

    def history(self, kind: str) -> InputHistory:
        """The input history of one kind of prompt, including earlier sessions.

        All histories are stored in the document "typed", as lists of lines by kind.
        """

        def save(lines: list[str]) -> None:
            document = self.get("typed")
            document[kind] = lines
            self.put("typed", document)

        if kind not in self._histories:
            stored = self.get("typed").get(kind)
            self._histories[kind] = InputHistory(stored if isinstance(stored, list) else (), save)
        return self._histories[kind]

    def get(self, name: str) -> dict[str, Any]:
        """A copy of the document, or an empty one."""
        if name not in self._documents:
            self._documents[name] = self._read(name)
        return _copy_document(self._documents[name])

    def put(self, name: str, value: dict[str, Any]) -> None:
        """Store a document in the background. Needs a running event loop."""
        self._documents[name] = _copy_document(value)
        self._dirty.add(name)
        if self._persistent and (self._writing is None or self._writing.done()):
            self._writing = asyncio.get_running_loop().create_task(self._write())

    async def close(self) -> None:
        """Wait until everything is written."""
        if self._writing is not None:
            await self._writing

    async def _write(self) -> None:
        """Write the changed documents to their files, one after the other."""
        while self._dirty:
            name = self._dirty.pop()
            document = {"schema": 1, **self._documents[name]}  # "schema" is the version of the file format
            try:
                await asyncio.to_thread(_write_file, name, document)
            except StateError as error:
                self.report_error(name, error)

    def _read(self, name: str) -> dict[str, Any]:
        """Read a document from its file. It is empty if the file is missing or cannot be read."""
        try:
            path = _path(name)
            if path.exists() and path.stat().st_size > MAX_FILE_BYTES:
                raise StateError(f"cannot read {path}: file too large", hint="move or delete the file")
            document = files.read_json(path)
        except StateError as error:
            self.report_error(name, error)
            return {}
        except OSError:
            return {}  # deleted in the meantime
        if not isinstance(document, dict):
            return {}
        return {key: value for key, value in document.items() if key != "schema"}

    def report_error(self, name: str, error: GridtuiError) -> None:
        """Report an error, once per document."""
        if name not in self._reported:
            self._reported.add(name)
            self._on_error(error)


def _copy_document(document: dict[str, Any]) -> dict[str, Any]:
    """Return a deep copy, in the form that the document has after it was written to its file and read again."""
    copy: dict[str, Any] = json.loads(json.dumps(document))
    return copy


def _path(name: str) -> Path:
    if not _NAME.fullmatch(name):
        raise ValueError(f"invalid document name {name!r}")
    return files.ensure_state_dir() / "dashboard" / f"{name}.json"


def _write_file(name: str, document: dict[str, Any]) -> None:
    """Write a document to its file, and create the directory if needed. Blocks. Raises StateError."""
    path = _path(name)
    try:
        path.parent.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        raise StateError(f"cannot create {path.parent}: {error.strerror or error}") from error
    files.write_json(path, document)


def _is_valid_line(line: str) -> bool:
    return bool(line.strip()) and line.isprintable() and len(line) <= MAX_LINE_LENGTH


class InputHistory:
    """The unique lines that were entered in one kind of prompt, oldest first.

    `kept` has the lines of earlier sessions. `save` receives the lines to store for later sessions.
    """

    def __init__(self, kept: Iterable[object] = (), save: Callable[[list[str]], None] | None = None) -> None:
        self._lines: dict[str, bool] = {}
        """Each line, and whether it may be stored on disk."""
        self._save = save
        self._draft = ""
        """The text that was in the prompt when the user began to browse the earlier lines."""
        self._at: int | None = None
        """The index of the line that is shown while browsing, otherwise None."""
        for line in kept:
            if isinstance(line, str) and _is_valid_line(line):
                self._lines[line] = True
        self._trim()

    @property
    def lines(self) -> list[str]:
        return list(self._lines)

    def remember(self, line: str, kept: bool = True) -> None:
        """Make `line` the newest line, unless it is blank, too long or not printable. End browsing.

        A line that is not `kept` stays in memory only. If it was stored earlier, it is removed from the disk.
        """
        self.reset()
        line = line.strip()
        if not _is_valid_line(line):
            return
        was_stored = self._lines.pop(line, False)
        self._lines[line] = kept
        self._trim()
        if self._save is not None and (kept or was_stored):
            self._save([line for line, stored in self._lines.items() if stored])

    def reset(self) -> None:
        """End browsing, so that `older` starts at the latest line again."""
        self._at = None
        self._draft = ""

    def older(self, typed: str) -> str | None:
        """The previous line that starts with the text typed before browsing, or None."""
        if self._at is None:
            self._draft = typed
            self._at = len(self._lines)
        return self._browse(-1)

    def newer(self) -> str | None:
        """The next matching line, and finally the typed text. None if not browsing."""
        return None if self._at is None else self._browse(1)

    def _browse(self, step: int) -> str | None:
        """Return the next older (-1) or newer (1) line that continues the typed text.

        If there is no older one, return None. If there is no newer one, end browsing and return the typed text.
        """
        assert self._at is not None
        lines = list(self._lines)
        index = self._at + step
        while 0 <= index < len(lines):
            if lines[index].startswith(self._draft) and lines[index] != self._draft:
                self._at = index
                return lines[index]
            index += step

        if step > 0:
            draft = self._draft
            self.reset()
            return draft
        return None

    def _trim(self) -> None:
        excess = max(0, len(self._lines) - MAX_HISTORY)
        for line in list(self._lines)[:excess]:
            del self._lines[line]
