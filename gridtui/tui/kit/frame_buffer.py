"""What the terminal shows, what it should show, and the output that turns one into the other.

A true colour costs 19 bytes and a cursor move about 5, so the changed cells are written colour by colour, not line by
line.

A cell is a tuple of (text, pen, is irregular), and a pen is the colours and attributes of text. An irregular cell is
one whose width terminals may disagree on. The second half of a wide character is a cell without text. `blank(pen)` is
a space; its pen has no text colour if that would be invisible. A run is a row of adjacent cells that one pen can write.

The terminal's `features` say which optional control sequences it has. With `erase`, erased cells take the background of
the current pen, so that erasing can replace spaces. `shorten` replaces repeated characters by a control sequence.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import compress, count, groupby
from operator import itemgetter, ne
from typing import Final, NamedTuple

from .cells import Cell, CellWriter, Pen, TerminalFeatures, blank, sequence

MOVE_BYTES = 5
"""The typical cost of a cursor move."""
STAGED_BYTES = 2000
"""Bytes from which a slow link gets a frame in stages."""
_GRAPHICS = re.compile(r"(?: |\x1b\[\d*[bX]|[\u2500-\u259f\u2800-\u28ff])+")
"""Output without words: spaces, sequences that repeat or erase, box drawing, blocks and braille."""
_UNKNOWN: Cell = ("", Pen(), False)
"""Stands for a cell whose content on the terminal is not known. It differs from every real cell."""
_ERASE = "\x1b[K"
"""Erases from the cursor to the end of the line."""
_SCROLL_BYTES = 4 * MOVE_BYTES
"""The cost of scrolling, which takes four control sequences."""
_MAX_BACKSPACES = 3
"""More backspaces than this are no shorter than a cursor move."""

# The positions in a cell. Cells are plain tuples for speed.
_TEXT: Final = 0
_PEN: Final = 1
_IRREGULAR: Final = 2
_text = itemgetter(_TEXT)
_irregular = itemgetter(_IRREGULAR)


class _CellRun(NamedTuple):
    """Adjacent cells that one pen can write."""

    pen: Pen
    y: int
    x: int
    text: str
    cells: int
    """How far the cursor moves; 0 if the run erases its line."""


class FrameBuffer:
    """Two copies of the screen: the cells that are wanted, and those that the terminal shows.

    `put` changes the wanted cells, and `render` returns the output that makes the terminal show them.
    """

    def __init__(self, width: int, height: int) -> None:
        self.width = width
        self.height = height
        self._wanted = [[blank(Pen())] * width for _ in range(height)]
        self._shown: list[list[Cell]] = []
        self._frame = 0
        self._painted = [0] * height
        """The frame that last wrote each line."""
        self.pending: set[int] = set()
        """Lines that the terminal does not show yet."""
        self.urgent: set[int] = set()
        """The pending lines that the user waits for."""
        self.invalidate()

    def invalidate(self) -> None:
        """Assume nothing about what the terminal shows."""
        # All lines can share one list, because a shown line is only ever replaced as a whole.
        self._shown = [[_UNKNOWN] * self.width] * self.height
        self.pending = set(range(self.height))
        self.urgent = set(range(self.height))

    def put(self, x: int, y: int, cells: list[Cell], urgent: bool = False) -> bool:
        """Set the wanted cells of line `y`, from column `x` on. Return whether anything changed."""
        row = self._wanted[y]
        end = min(self.width, x + len(cells))
        if row[x:end] == cells:
            return False

        # If a wide character is cut in two, the half that remains becomes a space.
        starts_in_wide_character = not row[x][_TEXT]
        if starts_in_wide_character:
            row[x - 1] = blank(row[x][_PEN])
        ends_in_wide_character = end < self.width and not row[end][_TEXT]
        if ends_in_wide_character:
            row[end] = blank(row[end][_PEN])
        fitting = end - x
        row[x:end] = cells[:fitting]
        is_cut_by_edge = fitting < len(cells) and not cells[fitting][_TEXT]
        if is_cut_by_edge:
            row[-1] = blank(row[-1][_PEN])

        self.pending.add(y)
        if urgent:
            self.urgent.add(y)
        return True

    def prefer(self, lines: Iterable[int]) -> None:
        """Make `render` write these lines before others, by treating them as the least recently written."""
        for y in lines:
            self._painted[y] = 0

    def render(self, features: TerminalFeatures, budget: float = math.inf) -> str:
        """Return the output that updates the pending lines, and count them as shown.

        A finite `budget` means that the link is slow. Then whole lines are updated until about that many bytes are
        used: only the urgent lines if there are any, and the least recently written first.
        """
        self._frame += 1
        is_slow_link = budget < math.inf
        writer = CellWriter(self.width, features)

        # Searching for lines that have only moved saves bytes, but costs CPU time. On a fast link, that pays only if
        # most lines have changed.
        scroll_threshold = 3 if is_slow_link else self.height / 2
        if len(self.pending) > scroll_threshold:
            self._scroll(writer)

        lines = self.urgent if self.urgent and is_slow_link else self.pending
        runs = self._update_lines(lines, writer, features, budget)
        is_staged = is_slow_link and _cost(runs) > STAGED_BYTES
        stages = self._split_into_stages(runs) if is_staged else [runs]

        # `writer` collects output until `take` returns it. So the first stage also carries what `_scroll` and
        # `_update_lines` have written.
        output = ""
        for stage in stages:
            for run in _in_order(stage, features):
                writer.move(run.x, run.y)
                writer.write(run.text, run.pen, run.cells)
            output += writer.take()
        return output

    def _update_lines(
        self, lines: set[int], writer: CellWriter, features: TerminalFeatures, budget: float
    ) -> list[_CellRun]:
        """Return the runs that update some of the pending `lines`, and record those lines as shown.

        The least recently written lines come first, until about `budget` bytes are used. The others stay pending. A
        line with irregular cells has no runs: it goes to `writer` at once.
        """
        runs: list[_CellRun] = []
        for y in sorted(lines, key=lambda y: (self._painted[y], y)):
            old = self._shown[y]
            new = self._wanted[y]
            if old != new:
                if budget <= 0:
                    break
                if any(map(_irregular, old)) or any(map(_irregular, new)):
                    _rewrite(writer, y, new, features)
                    budget -= 2 * self.width  # an estimate of two bytes per cell
                else:
                    line_runs = _plan_line(y, old, new, features)
                    budget -= _cost(line_runs)
                    runs += line_runs
                self._shown[y] = new.copy()
                self._painted[y] = self._frame
            self.pending.discard(y)
            self.urgent.discard(y)
        return runs

    def _split_into_stages(self, runs: list[_CellRun]) -> list[list[_CellRun]]:
        """Split a large frame into three parts, so that a slow link shows the most useful one first.

        The header and footer confirm the key. Then comes the other text, and last the bars, borders and charts. The
        split costs little, because the parts share few pens.
        """
        # A pen that writes any words counts as text. The footer is recognised by having the header's background.
        text_pens = {run.pen for run in runs if not _GRAPHICS.fullmatch(run.text)}
        backgrounds = [row[0][_PEN].background for row in self._wanted]
        header_background = backgrounds[0]

        header_and_footer = []
        other_text = []
        graphics = []
        for run in runs:
            if run.pen not in text_pens:
                graphics.append(run)
            elif backgrounds[run.y] == header_background:
                header_and_footer.append(run)
            else:
                other_text.append(run)
        return [header_and_footer, other_text, graphics]

    def _scroll(self, writer: CellWriter) -> None:
        """Let the terminal move a block of lines up or down, if fewer cells differ afterwards."""
        moves = self._find_moves()
        if not moves:
            return
        shifts = Counter(source - target for target, source in moves)
        shift, _ = shifts.most_common(1)[0]  # positive if the text moves up
        if not shift:
            return

        # The block spans all lines that take part in the most common shift.
        involved: list[int] = []
        for target, source in moves:
            if source - target == shift:
                involved += (target, source)
        top = min(involved)
        bottom = max(involved) + 1

        # The terminal scrolls a block by deleting `distance` lines at one end, and inserting as many at the other end.
        # `before` and `after` are what the block shows without and with that scrolling.
        distance = abs(shift)
        before = self._shown[top:bottom]
        new_row = [_UNKNOWN] * self.width
        if shift > 0:
            after = before[distance:] + [new_row] * distance
            deleted_at = top
            inserted_at = bottom - distance
        else:
            after = [new_row] * distance + before[:-distance]
            deleted_at = bottom - distance
            inserted_at = top
        cost_with_scrolling = self._count_differences(after, top, new_row) + _SCROLL_BYTES
        cost_without_scrolling = self._count_differences(before, top)
        if cost_with_scrolling >= cost_without_scrolling:
            return

        self._shown[top:bottom] = after
        self.prefer(range(inserted_at, inserted_at + distance))  # the inserted lines are empty, so fill them first
        self.pending.update(range(top, bottom))
        writer.move_lines(distance, deleted_at, inserted_at)

    def _count_differences(self, rows: list[list[Cell]], top: int, new_row: list[Cell] | None = None) -> int:
        """Count the cells in which `rows` differ from the wanted lines from `top` on.

        `new_row` is the row that scrolling inserts. Half of its cells are assumed to differ.
        """
        differences = 0
        for y, row in enumerate(rows, start=top):
            if row is new_row:
                differences += self.width // 2
            else:
                differences += sum(map(ne, row, self._wanted[y], strict=False))
        return differences

    def _find_moves(self) -> list[tuple[int, int]]:
        """Find text that has moved to another line. Return (line that wants it, line that shows it) for each piece.

        Lines are compared in quarters, because the rest of a line may have changed, like a scroll bar. A quarter that
        several lines show is ignored.
        """
        step = self.width // 4 + 1

        def split_into_quarters(row: list[Cell]) -> list[tuple[int, str]]:
            text = "".join(map(_text, row))
            return [(x, text[x : x + step]) for x in range(0, len(text), step)]

        # For each quarter, as (column, text): the line that shows it, or None if several do.
        sources: dict[tuple[int, str], int | None] = {}
        for y in self.pending:
            for quarter in split_into_quarters(self._shown[y]):
                sources[quarter] = None if quarter in sources else y

        moves = []
        for y in self.pending:
            for quarter in split_into_quarters(self._wanted[y]):
                source = sources.get(quarter)
                if source is not None:
                    moves.append((y, source))
        return moves


def _cost(runs: list[_CellRun]) -> int:
    """Estimate the bytes that it takes to write some runs."""
    return sum(len(run.text.encode(errors="replace")) + MOVE_BYTES for run in runs)


def _in_order(runs: list[_CellRun], features: TerminalFeatures) -> Iterator[_CellRun]:
    """Yield runs in an order that needs few bytes: first those that erase a line (they have no cells), then pen by pen.

    If the terminal has the vertical tab, a run is followed by the run just below its end, if that has the same pen.
    Getting there is cheap, because a vertical tab and a backspace take one byte each.
    """
    yield from sorted(run for run in runs if not run.cells)

    remaining = {(run.pen, run.y, run.x): run for run in runs if run.cells}
    for start in sorted(remaining):
        run = remaining.pop(start, None)  # None if it was yielded as a part of a column
        while run is not None:
            yield run
            run = _pop_run_below(run, remaining) if features.vertical_tab else None


def _pop_run_below(run: _CellRun, remaining: dict[tuple[Pen, int, int], _CellRun]) -> _CellRun | None:
    """Remove and return a run with the same pen that begins below the end of `run`, or a few cells left of that."""
    end = run.x + run.cells
    for backspaces in range(_MAX_BACKSPACES + 1):
        below = remaining.pop((run.pen, run.y + 1, end - backspaces), None)
        if below is not None:
            return below
    return None


def _plan_line(y: int, old: list[Cell], new: list[Cell], features: TerminalFeatures) -> list[_CellRun]:
    """Return the runs that turn the old line into the new one. They erase the line first if that is shorter."""
    runs = _find_changed_runs(y, old, new, features)
    if not features.erase:
        return runs

    # Erasing fills the line with one background. Guess that the one in the middle is the most common.
    middle_pen = new[len(new) // 2][_PEN]
    space = blank(Pen(background=middle_pen.background))
    cells_to_write_after_erasing = len(new) - new.count(space)
    if _cost(runs) <= cells_to_write_after_erasing:  # each takes a byte or more, so erasing cannot be shorter
        return runs

    erasure = _CellRun(space[_PEN], y, x=0, text=_ERASE, cells=0)
    erased_line = [space] * len(new)
    runs_with_erasure = [erasure, *_find_changed_runs(y, erased_line, new, features)]
    # Erased lines get a bonus of one byte per run: their runs line up in columns, which makes moves cheaper.
    if _cost(runs_with_erasure) - len(runs_with_erasure) < _cost(runs):
        return runs_with_erasure
    return runs


def _find_changed_runs(y: int, old: list[Cell], new: list[Cell], features: TerminalFeatures) -> list[_CellRun]:
    """Group the cells in which two lines differ into runs."""
    # Each x with old[x] != new[x], but faster than a loop.
    changed_columns = compress(count(), map(ne, old, new, strict=False))

    runs = []
    # The current run covers new[start:end]. `end` is 0 until the first run begins, so `if end` means "there is a run".
    pen = Pen()
    start = 0
    end = 0
    for x in changed_columns:
        cell_pen = new[x][_PEN]
        # Try to extend the current run up to `x`. Rewriting a short gap costs less than moving the cursor over it.
        if end and x - end < MOVE_BYTES:
            if x == end and cell_pen == pen:  # the usual case: no gap, and the same pen
                end += 1
                continue
            shared_pen = _find_shared_pen(pen, new[end:x], cell_pen)
            if shared_pen is not None:
                pen = shared_pen
                end = x + 1
                continue

        # The run cannot be extended. Finish it, and begin a new one at `x`.
        if end:
            runs.append(_encode(pen, y, start, new[start:end], features))
        pen = cell_pen
        start = x
        end = x + 1

    if end:
        runs.append(_encode(pen, y, start, new[start:end], features))
    return runs


def _find_shared_pen(run_pen: Pen, gap: list[Cell], next_pen: Pen) -> Pen | None:
    """Return one pen that can write a run, the unchanged cells after it (`gap`), and the next changed cell.

    Return None if they need several pens, or if the gap has characters beyond ASCII, which take several bytes each.
    Spaces have no text colour, so they can join the text on either side if the background is the same.
    """
    has_only_spaces = not run_pen.colour
    # `blank(pen)[_PEN]` is the pen of a space that was written with `pen`. If the spaces of `next_pen` look like those
    # of the run, then `next_pen` can write the whole run.
    can_switch_pen = has_only_spaces and blank(next_pen)[_PEN] == run_pen
    pen = next_pen if can_switch_pen else run_pen

    # `pen` can write two kinds of cells: text that has this pen, and spaces that look like its own.
    usable = (pen, blank(pen)[_PEN])
    if next_pen not in usable:
        return None
    for text, gap_pen, _ in gap:
        if gap_pen not in usable or text > "~":  # "~" is the last printable character of ASCII
            return None
    return pen


def _encode(pen: Pen, y: int, x: int, cells: list[Cell], features: TerminalFeatures) -> _CellRun:
    """Make a run of cells, with the shortest text that this terminal understands."""
    text = "".join(map(_text, cells))
    width = len(text.rstrip(" ")) or 1  # at least one cell, because a run without cells means an erased line
    trailing_spaces = len(text) - width
    # Erased cells get only a background, so spaces with attributes, such as underlined ones, have to be written.
    if features.erase and trailing_spaces > MOVE_BYTES and not blank(pen)[_PEN].attributes:
        erase_spaces = sequence(trailing_spaces, "X")  # ECH erases cells, and does not move the cursor
        return _CellRun(pen, y, x, features.shorten(text[:width]) + erase_spaces, width)
    return _CellRun(pen, y, x, features.shorten(text), len(text))


def _rewrite(writer: CellWriter, y: int, row: list[Cell], features: TerminalFeatures) -> None:
    """Erase a line that has or had irregular cells, and write all of it from the left.

    The cursor is positioned anew for each group of cells. So if the terminal gives a character another width than
    expected, the rest of the line stays in place.
    """
    x = 0
    writer.move(0, y)
    writer.write(_ERASE, Pen(background=row[0][_PEN].background), width=0)
    for (pen, irregular), group in groupby(row, itemgetter(_PEN, _IRREGULAR)):
        texts = list(map(_text, group))
        writer.move(x, y)
        if irregular:
            # `width` is how far the cursor moves. None says that this is not certain.
            writer.write("".join(texts), pen, width=None)
        else:
            writer.write(features.shorten("".join(texts)), pen, width=len(texts))
        x += len(texts)
