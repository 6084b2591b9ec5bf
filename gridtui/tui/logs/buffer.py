"""The lines of the logs screen: a buffer of limited size, its filter, and saving to a file.

The "backlog" is the lines that a node had logged before the screen began to follow it.
"""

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
_TRIM_ABOVE = 1.1
"""The buffer may grow to this multiple of its limits, so that it is not trimmed for every new line."""
_TIME = attrgetter("line.time")
_TERM = re.compile(r'(!?)(?:"([^"]*)"?|(\S*))')
"""Matches a term of a filter. The groups are an optional `!`, and then either a "quoted phrase" or `one|other`."""


class LogRow:
    """A line, prepared for drawing and searching."""

    __slots__ = ("extra_cells", "line", "searched", "text")

    def __init__(self, line: LogLine) -> None:
        self.line = line
        self.text = line.text.expandtabs(4)
        self.searched = f"{line.node} {line.source} {self.text}".lower()
        """The text in which filters search."""
        self.extra_cells = max(0, width(self.text) - len(self.text))
        """The additional cells that wide characters take."""


class LogFilter:
    """A filter for log lines: terms that must all match, ignoring case.

    For example, `timeout|refused !health "GET /"` selects lines with one of the first two words, without the third, and
    with the phrase. Terms are not regular expressions: a half-typed one can take minutes and cannot be interrupted.
    """

    def __init__(self, text: str = "") -> None:
        self.text = text
        self._terms: list[tuple[bool, re.Pattern[str]]] = []
        """For each term, whether it is negated, and a pattern that matches any of its words."""
        self.words: list[str] = []
        """The words to highlight."""
        for negated, phrase, choices in _TERM.findall(text.lower()):
            words = [word for word in (phrase, *choices.split("|")) if word]
            if not words:
                continue
            any_word = re.compile("|".join(map(re.escape, words)))
            self._terms.append((bool(negated), any_word))
            if not negated:
                self.words += words

    def select(self, rows: Iterable[LogRow]) -> list[LogRow]:
        """The rows that pass the filter, as a new list."""
        for negated, pattern in self._terms:
            if negated:
                rows = [row for row in rows if not pattern.search(row.searched)]
            else:
                rows = [row for row in rows if pattern.search(row.searched)]
        return list(rows)


class LogBuffer:
    """The newest log lines, up to a limit. New rows wait until `flush`, so a paused screen does not change."""

    def __init__(self) -> None:
        self.filter = LogFilter()
        self.clear()

    def clear(self) -> None:
        self.rows: list[LogRow] = []
        self.shown: list[LogRow] = []
        """The rows that pass the filter. The list is replaced, unless rows were only appended."""
        self.waiting: list[LogRow] = []
        """The new rows that `flush` has not moved into `rows` yet."""
        self.dropped = 0
        """The number of lines that were lost to a limit."""
        self._size = 0
        """The number of characters in `rows`."""
        self._waiting_size = 0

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
        """Move the waiting rows into `rows` and `shown`.

        Only the backlog is sorted in by time. Other lines go to the end, so that they stay visible even if a node's
        clock is slow.
        """
        fresh = self.waiting
        self.waiting = []
        self._size += self._waiting_size
        self._waiting_size = 0

        backlog = sorted((row for row in fresh if row.line.backlog), key=_TIME)
        if backlog:
            self.rows = list(heapq.merge(self.rows, backlog, key=_TIME))
            fresh = [row for row in fresh if not row.line.backlog]
        self.rows += fresh

        is_too_large = len(self.rows) > MAX_ROWS * _TRIM_ABOVE or self._size > MAX_CHARACTERS * _TRIM_ABOVE
        if is_too_large:
            self._trim()
        if is_too_large or backlog:
            self.shown = self.filter.select(self.rows)
        else:
            self.shown += self.filter.select(fresh)

    def _trim(self) -> None:
        """Drop the oldest rows until the buffer is within its limits, but keep the newest matches of the filter."""
        spared = self._rows_to_spare()
        kept_old_rows: list[LogRow] = []
        row_count = len(self.rows)
        position = 0
        while row_count > MAX_ROWS or self._size > MAX_CHARACTERS:
            row = self.rows[position]
            position += 1
            if row in spared:
                kept_old_rows.append(row)
            else:
                row_count -= 1
                self._size -= len(row.line.text)
                self.dropped += 1
        # The loop has only counted the dropped rows. Remove them all at once.
        self.rows[:position] = kept_old_rows

    def _rows_to_spare(self) -> set[LogRow]:
        """The newest matches of the filter, which a flood of other lines must not push out.

        They take at most a quarter of `MAX_ROWS`. If they have half of `MAX_CHARACTERS` or more, none is spared.
        """
        if not self.filter.text:
            return set()
        max_matches = MAX_ROWS // 4
        matches = self.shown[-max_matches:]
        characters = sum(len(row.text) for row in matches)
        return set(matches) if characters < MAX_CHARACTERS // 2 else set()


def format_rows(rows: Iterable[LogRow]) -> str:
    """The rows as plain text, for a file or the clipboard."""
    lines = (row.line for row in rows)
    return "".join(f"{format_time(line.time)} {clean(line.node)} {line.source}: {line.text}\n" for line in lines)


def _open_private(path: str, flags: int) -> int:
    """An opener for `open` that creates the file so that only its owner can read it."""
    return os.open(path, flags, 0o600)


def save_rows(rows: Iterable[LogRow], path: str) -> str:
    """Write a new private file and return its full path. Blocks. Raises UsageError."""
    if not path:
        raise UsageError("enter a file name")
    created = False
    try:
        path = os.path.abspath(os.path.expanduser(path))
        with open(path, "x", encoding="utf-8", opener=_open_private) as file:
            created = True
            file.write(format_rows(rows))
    except OSError as error:
        if created:
            os.unlink(path)
        raise UsageError(f"cannot save {clean(path)}: {error.strerror}", hint="choose another name") from None
    return path
