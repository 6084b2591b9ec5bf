"""The list of log lines: time, node, source and text, wrapped or scrolled sideways.

A "row" is one line of a log. When it is wrapped, it takes several screen lines. The cursor and the `index` arguments
count screen lines. Widths are in cells of the terminal, and a "role" is the name of a style in the theme.
"""

from __future__ import annotations

import math
import re
import time
from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import cycle, groupby
from typing import NamedTuple

from textual import events, on
from textual.scrollbar import ScrollTo, ScrollUp

from ...ops.logs.model import format_time
from ..kit.lines import Lines
from ..kit.output import SHIFT_CELLS
from ..kit.text import Span, StyledText, fit_name, plain, width
from .buffer import LogFilter, LogRow

NODE_ROLES = ("primary", "ok", "violet", "curve4", "accent", "heat3", "curve1")
_PRIORITY_ROLES = {0: "critical", 1: "critical", 2: "critical", 3: "critical", 4: "warning", 7: "dim"}
"""The role of a line by its syslog priority: 0 to 3 are errors or worse, 4 is a warning, and 7 is for debugging."""
_INFO_PRIORITY = 6
_WIDE = 100
"""Cells from which times have milliseconds."""
_SHORT_TIME_WIDTH = len("14:30:05")
_LONG_TIME_WIDTH = len("14:30:05.123")
_COLUMN_GAP = "  "
_MAX_SOURCES = 100
"""Once this many sources are known, further ones get no short label."""


class _ColumnWidths(NamedTuple):
    """The widths of the columns before the text. 0 hides a column."""

    time: int
    node: int
    source: int


def _label_sources(sources: Sequence[str]) -> dict[str, str]:
    """Map each source to a short label: its file name, or its directory and file name if two names are equal."""
    file_names = {source.rpartition("/")[2] for source in sources}
    depth = 1 if len(file_names) == len(sources) else 2
    return {source: "/".join(source.split("/")[-depth:]) for source in sources}


def _join_equal_roles(text: str, roles: Sequence[str]) -> list[Span]:
    """Build spans from a text and the role of each of its characters."""
    spans: list[Span] = []
    start = 0
    for role, run in groupby(roles):
        end = start + len(list(run))
        spans.append((text[start:end], role))
        start = end
    return spans


class LogLines(Lines):
    """The list of log rows. It stays at the end until the user moves up, which pauses it."""

    def __init__(self, clock: Callable[[], float]) -> None:
        super().__init__(id="list")
        self._clock = clock
        self.paused = False
        self.wrapped = False
        self.rows: Sequence[LogRow] = ()
        self._starts = [0]
        """The first screen line of each row, then the total."""
        self._shift = 0
        """The number of characters by which the text is scrolled sideways."""
        self._marks: list[tuple[re.Pattern[str], str]] = []
        """The patterns to highlight, each with its role."""
        self._shape: tuple[object, ...] = ()
        """The settings for which `_starts` was computed."""
        self._columns = _ColumnWidths(0, 0, 0)
        self._text_cells = 1
        """The width that the columns leave for the text."""
        self.set_nodes(())

    def set_nodes(self, names: Sequence[str]) -> None:
        """Prepare for the log of these nodes: give each a colour, and forget the widths of the columns."""
        self._node_roles = dict(zip(names, cycle(NODE_ROLES)))
        self._node_cells = 0
        """The width of the longest name among the nodes that have sent a line."""
        self._source_labels: dict[str, str] = {}

    def set_marks(self, filtered: LogFilter, highlighted: LogFilter) -> None:
        """Show the words of `filtered` in bold (the role "emphasis"), and those of `highlighted` inverted ("match")."""
        self._marks = []
        for log_filter, role in ((filtered, "emphasis"), (highlighted, "match")):
            if log_filter.words:
                any_word = "|".join(map(re.escape, log_filter.words))
                self._marks.append((re.compile(any_word, re.IGNORECASE), role))

    def row_index(self, index: int) -> int:
        """The index of the row to which a screen line belongs."""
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
        lines_above_cursor = cursor - self.scroll_offset.y
        rebuilt = self._lay_out_rows(rows)  # if so, the selected row may be on another screen line now
        line_count = self._starts[-1]

        lost_selection = self.paused and rebuilt and selected not in rows
        if not self.paused or lost_selection:
            cursor = line_count  # one past the end, which `reload_lines` turns into the last line
            lines_above_cursor = 0
        elif rebuilt:
            cursor = self._starts[rows.index(selected)]

        # Give the list its new length and cursor. The screen must not take that for a move by the user.
        with self.prevent(self.Moved):
            self.reload_lines(line_count, cursor)

        # Scroll so that the cursor is at the same height as before, or to the end.
        if rebuilt or not self.paused:
            lines_above_cursor = max(0, min(lines_above_cursor, self.size.height - 1))
            self.scroll_to(y=cursor - lines_above_cursor, animate=False, force=True)
        if not rows:
            self.refresh()  # the placeholder may have changed

    def _lay_out_rows(self, rows: Sequence[LogRow]) -> bool:
        """Update the columns and `_starts`. Return True if all rows were laid out anew, not only appended ones."""
        is_same_list = rows is self.rows
        new_rows = rows[self._count_laid_out_rows() :] if is_same_list else rows
        self._fit_columns(new_rows)

        shape = (self.wrapped, self._text_cells)
        rebuilt = not is_same_list or shape != self._shape
        if rebuilt:
            self.rows = rows
            self._shape = shape
            self._starts = [0]

        starts = self._starts
        for row in rows[self._count_laid_out_rows() :]:
            height = 1
            if self.wrapped and row.text:
                height = math.ceil(len(row.text) / self._characters_per_line(row))
            starts.append(starts[-1] + height)
        return rebuilt

    def _count_laid_out_rows(self) -> int:
        return len(self._starts) - 1

    def _fit_columns(self, fresh: Sequence[LogRow]) -> None:
        """Adapt the columns to new rows and to the widget's width.

        The columns for the node and the source are hidden while there is only one node or source.
        """
        if len(self._source_labels) < _MAX_SOURCES:
            new_sources = {row.line.source for row in fresh} - self._source_labels.keys()
            if new_sources:
                self._source_labels = _label_sources([*self._source_labels, *new_sources])
        source_cells = 0
        if len(self._source_labels) > 1:
            source_cells = max(map(width, self._source_labels.values()))

        if len(self._node_roles) > 1:
            for node in {row.line.node for row in fresh}:
                self._node_cells = max(self._node_cells, width(node))

        cells = self.size.width - 3  # cursor, marker and scrollbar
        self._columns = _ColumnWidths(
            time=_LONG_TIME_WIDTH if cells >= _WIDE else _SHORT_TIME_WIDTH,
            node=min(self._node_cells, cells // 5),
            source=min(source_cells, cells // 8),
        )
        used = sum(column + len(_COLUMN_GAP) for column in self._columns if column)
        self._text_cells = max(4, cells - used)

    def _characters_per_line(self, row: LogRow) -> int:
        """The number of characters that surely fit on a line, even if all wide ones (two cells each) are on it."""
        return max(self._text_cells // 2, self._text_cells - row.extra_cells)

    def parts(self, index: int) -> StyledText:
        """Format a screen line: the columns, which are blank where a wrapped row continues, and the text."""
        row_index = self.row_index(index)
        row = self.rows[row_index]
        line_in_row = index - self._starts[row_index]
        line = row.line
        labels = (
            (self._format_time(line.time), "faint"),
            (line.node, self._node_roles.get(line.node, "text")),
            (self._source_labels.get(line.source, line.source), "dim"),
        )

        spans: list[Span] = []
        for (label, role), column_width in zip(labels, self._columns, strict=True):
            if column_width:
                content = label if line_in_row == 0 else ""
                spans.append((fit_name(content, column_width) + _COLUMN_GAP, role))

        if self.wrapped:
            length = self._characters_per_line(row)
            spans += self._format_text(row, line_in_row * length, length)
        else:
            if self._shift:
                spans.append(("…", "faint"))
            spans += self._format_text(row, self._shift, self._text_cells + 2)  # a little more than fits
        return tuple(spans)

    def _format_time(self, when: float) -> str:
        """The time of day for today's lines, otherwise the date."""
        date, time_of_day = format_time(when).split(" ")
        today, _ = format_time(self._clock()).split(" ")
        if date == today:
            return time_of_day[: self._columns.time]
        pattern = "%b %d %H:%M" if self._columns.time > _SHORT_TIME_WIDTH else "%b %d"
        return time.strftime(pattern, time.localtime(when))

    def _format_text(self, row: LogRow, start: int, length: int) -> list[Span]:
        """A slice of a row's text, in the style of its priority and with the marked words highlighted."""
        text = row.text[start : start + length]
        priority = _INFO_PRIORITY if row.line.priority is None else row.line.priority
        roles = [_PRIORITY_ROLES.get(priority, "text")] * len(text)  # one per character

        for pattern, role in self._marks:
            # A word may lie only partly in the slice, so search beyond both of its ends. The pattern consists of plain
            # words, so no match is longer than the pattern's own text.
            margin = len(pattern.pattern)
            for match in pattern.finditer(row.text, max(0, start - margin), start + length + margin):
                first = max(0, match.start() - start)
                end = min(len(text), match.end() - start)
                for position in range(first, end):
                    roles[position] = role
        return _join_equal_roles(text, roles)

    def cells(self, index: int) -> list[tuple[str, str]]:
        """The untruncated row as (label, text), for the clipboard."""
        line = self.rows[self.row_index(index)].line
        return [
            ("time", format_time(line.time)),
            ("node", plain(line.node)),
            ("source", line.source),
            ("text", line.text),
        ]

    def shift(self, step: int) -> None:
        """Scroll the text left (`step` -1) or right (1). The end of the longest visible row stays in view."""
        first_line, end_line = self._visible()
        visible_rows = [self.rows[self.row_index(index)] for index in range(first_line, end_line)]
        longest = max((len(row.text) for row in visible_rows), default=0)
        max_shift = longest - self._text_cells // 2
        self._shift = max(0, min(self._shift + step * SHIFT_CELLS, max_shift))
        self.set_rows(self.rows)  # to redraw them

    def on_resize(self, event: events.Resize) -> None:
        self.call_next(lambda: self.set_rows(self.rows))

    def move_cursor(self, index: int) -> None:
        """Move the cursor. Moving it to any line but the last pauses the log."""
        target_line = max(0, index)  # moving up from the first line gives a negative index
        last_line = self.count - 1
        if target_line < last_line:
            self.paused = True
        super().move_cursor(index)

    @on(events.MouseScrollUp)
    @on(ScrollUp)
    @on(ScrollTo)
    def _pause(self) -> None:
        """Pause the log when the user scrolls with the mouse, and have the screen show that."""
        if self.count:
            self.paused = True
        self.post_message(self.Moved())

    def action_last(self) -> None:
        self.paused = False
        self.set_rows(self.rows)
        self.post_message(self.Moved())
