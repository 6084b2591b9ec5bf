"""The list of log lines: time, node, source and text, wrapped or scrolled sideways."""

from __future__ import annotations

import re
import time
from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import cycle

from textual import events, on
from textual.scrollbar import ScrollTo, ScrollUp

from ...ops.logs.model import format_time
from ..kit.lines import Lines
from ..kit.output import SHIFT_CELLS
from ..kit.text import Span, StyledText, fit, plain, width
from .buffer import LogFilter, LogRow

NODE_ROLES = ("primary", "ok", "violet", "curve4", "accent", "heat3", "curve1")
_PRIORITY_ROLES = {0: "critical", 1: "critical", 2: "critical", 3: "critical", 4: "warning", 7: "dim"}
_WIDE = 100
"""Cells from which times have milliseconds."""


class LogLines(Lines):
    """Stays at the end until the user moves up."""

    def __init__(self, clock: Callable[[], float]) -> None:
        super().__init__(id="list")
        self._clock = clock
        self.paused = self.wrapped = False
        self.rows: Sequence[LogRow] = ()
        self._starts = [0]
        """The first screen line of each row, then the total."""
        self._shift = 0
        self._marks: list[tuple[re.Pattern[str], str]] = []
        self._shape: tuple[object, ...] = ()
        self._columns = (0, 0, 0)
        self._text_cells = 1
        self.set_nodes(())

    def set_nodes(self, names: Sequence[str]) -> None:
        self._roles = dict(zip(names, cycle(NODE_ROLES)))
        self._node_cells = 0
        self._sources: dict[str, str] = {}

    def set_marks(self, filtered: LogFilter, highlighted: LogFilter) -> None:
        self._marks = [
            (re.compile("|".join(map(re.escape, log_filter.words)), re.IGNORECASE), role)
            for log_filter, role in ((filtered, "key"), (highlighted, "match"))
            if log_filter.words
        ]

    def row_index(self, index: int) -> int:
        return bisect_right(self._starts, index) - 1

    @property
    def selected(self) -> LogRow | None:
        return self.rows[self.row_index(self.cursor)] if self.count else None

    def select_row(self, at: int) -> None:
        self.move_cursor(self._starts[at])

    def set_rows(self, rows: Sequence[LogRow]) -> None:
        """Show other rows, or the same list after rows were appended. While paused, the cursor stays on its row."""
        selected = self.selected
        cursor = self.cursor
        offset = self.cursor - self.scroll_offset.y
        self._fit_columns(rows[len(self._starts) - 1 :] if rows is self.rows else rows)
        shape = (self.wrapped, self._text_cells)
        rebuilt = rows is not self.rows or shape != self._shape
        if rebuilt:
            self.rows = rows
            self._shape = shape
            self._starts = [0]
        starts = self._starts
        for row in rows[len(starts) - 1 :]:
            starts.append(starts[-1] + (-(-len(row.text) // self._step(row)) or 1 if self.wrapped else 1))
        if not self.paused or (rebuilt and selected not in rows):
            cursor = starts[-1]
            offset = 0
        elif rebuilt:
            cursor = starts[rows.index(selected)]
        with self.prevent(self.Moved):
            self.reload_lines(starts[-1], cursor)
        if rebuilt or not self.paused:
            self.scroll_to(y=cursor - max(0, min(offset, self.size.height - 1)), animate=False, force=True)
        if not rows:
            self.refresh()  # the placeholder may have changed

    def _fit_columns(self, fresh: Sequence[LogRow]) -> None:
        """Omit the node and the source while there is only one."""
        if len(self._sources) < 100 and (new := {row.line.source for row in fresh} - self._sources.keys()):
            names = {source: source.rpartition("/")[2] for source in (*self._sources, *new)}
            depth = 1 if len(set(names.values())) == len(names) else 2
            self._sources = {source: "/".join(source.split("/")[-depth:]) for source in names}
        if len(self._roles) > 1:
            self._node_cells = max([self._node_cells, *map(width, {row.line.node for row in fresh})])
        cells = self.size.width - 3  # cursor, marker and scrollbar
        source = max(map(width, self._sources.values())) if len(self._sources) > 1 else 0
        self._columns = (12 if cells >= _WIDE else 8, min(self._node_cells, cells // 5), min(source, cells // 8))
        self._text_cells = max(4, cells - sum(column + 2 for column in self._columns if column))

    def _step(self, row: LogRow) -> int:
        """The number of characters that surely fit on a line."""
        return max(self._text_cells // 2, self._text_cells - row.extra_cells)

    def parts(self, index: int) -> StyledText:
        at = self.row_index(index)
        row = self.rows[at]
        piece = index - self._starts[at]
        line = row.line
        labels = (
            (self._format_time(line.time), "faint"),
            (line.node, self._roles.get(line.node, "text")),
            (self._sources.get(line.source, line.source), "dim"),
        )
        spans = [
            (fit("" if piece else label, width) + "  ", role)
            for (label, role), width in zip(labels, self._columns, strict=True)
            if width
        ]
        if self.wrapped:
            return (*spans, *self._mark(row, piece * self._step(row), self._step(row)))
        spans += [("…", "faint")] if self._shift else []
        return (*spans, *self._mark(row, self._shift, self._text_cells + 2))

    def _format_time(self, when: float) -> str:
        """The time of day for today's lines, otherwise the date."""
        text = format_time(when)
        width = self._columns[0]
        if text[:10] == format_time(self._clock())[:10]:
            return text[11 : 11 + width]
        return time.strftime("%b %d %H:%M" if width > 8 else "%b %d", time.localtime(when))

    def _mark(self, row: LogRow, start: int, length: int) -> list[Span]:
        text = row.text[start : start + length]
        priority = row.line.priority
        roles = [_PRIORITY_ROLES.get(6 if priority is None else priority, "text")] * len(text)
        for pattern, role in self._marks:
            margin = len(pattern.pattern)  # a match may cross the edge
            for match in pattern.finditer(row.text, max(0, start - margin), start + length + margin):
                for at in range(max(0, match.start() - start), min(len(text), match.end() - start)):
                    roles[at] = role
        cuts = [at for at in range(len(text)) if not at or roles[at] != roles[at - 1]]
        return [(text[at:end], roles[at]) for at, end in zip(cuts, [*cuts[1:], len(text)], strict=False)]

    def cells(self, index: int) -> list[tuple[str, str]]:
        line = self.rows[self.row_index(index)].line
        return [
            ("time", format_time(line.time)),
            ("node", plain(line.node)),
            ("source", line.source),
            ("text", line.text),
        ]

    def shift(self, step: int) -> None:
        longest = max((len(self.rows[self.row_index(index)].text) for index in range(*self._visible())), default=0)
        self._shift = max(0, min(self._shift + step * SHIFT_CELLS, longest - self._text_cells // 2))
        self.set_rows(self.rows)

    def on_resize(self, event: events.Resize) -> None:
        self.call_next(lambda: self.set_rows(self.rows))

    def move_cursor(self, index: int) -> None:
        self.paused |= max(0, index) < self.count - 1
        super().move_cursor(index)

    @on(events.MouseScrollUp)
    @on(ScrollUp)
    @on(ScrollTo)
    def _pause(self) -> None:
        self.paused |= bool(self.count)
        self.post_message(self.Moved())

    def action_last(self) -> None:
        self.paused = False
        self.set_rows(self.rows)
        self.post_message(self.Moved())
