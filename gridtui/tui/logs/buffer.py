"""The bounded lines of the logs screen, their filter, and saving."""

from __future__ import annotations

import heapq
import os
import re
from collections.abc import Iterable, Sequence
from operator import attrgetter

from ...errors import UsageError
from ...model import clean
from ...ops.logs.model import LogLine, format_time
from ..kit.text import width

MAX_ROWS = 20_000
MAX_CHARACTERS = 8 << 20
_TIME = attrgetter("line.time")
_TERM = re.compile(r'(!?)(?:"([^"]*)"?|(\S*))')


class LogRow:
    """A line, prepared for drawing and searching."""

    __slots__ = ("extra_cells", "line", "searched", "text")

    def __init__(self, line: LogLine) -> None:
        self.line = line
        self.text = line.text.expandtabs(4)
        self.searched = f"{line.node} {line.source} {self.text}".lower()
        self.extra_cells = max(0, width(self.text) - len(self.text))


class LogFilter:
    """Words that must all occur, ignoring case: `timeout|refused !health "GET /"`.

    Not regular expressions: a half-typed one can take minutes and cannot be interrupted.
    """

    def __init__(self, text: str = "") -> None:
        self.text = text
        self._terms: list[tuple[bool, re.Pattern[str]]] = []
        self.words: list[str] = []
        """The words to highlight."""
        for negated, phrase, choices in _TERM.findall(text.lower()):
            words = [word for word in (phrase, *choices.split("|")) if word]
            if words:
                self._terms.append((bool(negated), re.compile("|".join(map(re.escape, words)))))
                self.words += [] if negated else words

    def select(self, rows: Iterable[LogRow]) -> list[LogRow]:
        for negated, pattern in self._terms:
            rows = [row for row in rows if (pattern.search(row.searched) is None) == negated]
        return list(rows)


class LogBuffer:
    """New rows wait until `flush`, so a paused screen does not change."""

    def __init__(self) -> None:
        self.filter = LogFilter()
        self.clear()

    def clear(self) -> None:
        self.rows: list[LogRow] = []
        self.shown: list[LogRow] = []
        """The rows that pass the filter. The list is replaced, unless rows were only appended."""
        self.waiting: list[LogRow] = []
        self.dropped = 0
        self._size = self._waiting_size = 0

    @property
    def is_full(self) -> bool:
        """Whether reading must wait for `flush`."""
        return len(self.waiting) >= MAX_ROWS // 2 or self._waiting_size >= MAX_CHARACTERS // 2

    def add(self, lines: Sequence[LogLine]) -> None:
        self.waiting += map(LogRow, lines)
        self._waiting_size += sum(len(line.text) for line in lines)

    def set_filter(self, text: str) -> None:
        self.filter = LogFilter(text)
        self.shown = self.filter.select(self.rows)

    def flush(self) -> None:
        """Append the waiting rows. Only a backlog goes between older rows: new lines stay visible even if a node's clock is slow."""
        fresh = self.waiting
        self.waiting = []
        self._size = self._size + self._waiting_size
        self._waiting_size = 0
        backlog = sorted((row for row in fresh if row.line.backlog), key=_TIME)
        if backlog:
            self.rows = list(heapq.merge(self.rows, backlog, key=_TIME))
            fresh = [row for row in fresh if not row.line.backlog]
        self.rows += fresh
        if self._trim() or backlog:
            self.shown = self.filter.select(self.rows)
        else:
            self.shown += self.filter.select(fresh)

    def _trim(self) -> bool:
        """Drop the oldest rows, but keep rare matches of the filter, which a flood would push out."""
        if len(self.rows) <= MAX_ROWS * 1.1 and self._size <= MAX_CHARACTERS * 1.1:
            return False
        matches = self.shown[-MAX_ROWS // 4 :] if self.filter.text else []
        spared = set(matches) if sum(len(row.text) for row in matches) < MAX_CHARACTERS // 2 else set()
        kept: list[LogRow] = []
        at = 0
        while len(kept) + len(self.rows) - at > MAX_ROWS or self._size > MAX_CHARACTERS:
            row = self.rows[at]
            if row in spared:
                kept.append(row)
            else:
                self._size -= len(row.line.text)
                self.dropped += 1
            at += 1
        self.rows[:at] = kept
        return True


def format_rows(rows: Iterable[LogRow]) -> str:
    lines = (row.line for row in rows)
    return "".join(f"{format_time(line.time)} {clean(line.node)} {line.source}: {line.text}\n" for line in lines)


def save_rows(rows: Iterable[LogRow], path: str) -> str:
    """Write a new private file and return its full path. Blocks. Raises UsageError."""
    if not path:
        raise UsageError("enter a file name")
    created = False
    try:
        path = os.path.abspath(os.path.expanduser(path))
        with open(path, "x", encoding="utf-8", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            created = True
            file.write(format_rows(rows))
    except OSError as error:
        if created:
            os.unlink(path)
        raise UsageError(f"cannot save {clean(path)}: {error.strerror}", hint="choose another name") from None
    return path
