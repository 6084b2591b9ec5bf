"""What the terminal shows, what it should show, and the output that turns one into the other.

A true colour costs 19 bytes and a cursor move about 5, so the changed cells are written colour by colour, not line by line.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import compress, count, groupby
from operator import itemgetter, ne
from typing import NamedTuple

from .cells import Cell, CellWriter, Pen, TerminalFeatures, blank, sequence

MOVE_BYTES = 5
"""The typical cost of a cursor move."""
STAGED_BYTES = 2000
"""Bytes from which a slow link gets a frame in stages."""
_GRAPHICS = re.compile(r"(?: |\x1b\[\d*[bX]|[\u2500-\u259f\u2800-\u28ff])+")
_UNKNOWN: Cell = ("", Pen(), False)
_ERASE = "\x1b[K"
_text = itemgetter(0)
_irregular = itemgetter(2)


class _CellRun(NamedTuple):
    """Adjacent cells that one pen can write."""

    pen: Pen
    y: int
    x: int
    text: str
    cells: int
    """How far the cursor moves; 0 if the run erases its line."""


class FrameBuffer:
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
        self._shown = [[_UNKNOWN] * self.width] * self.height
        self.pending, self.urgent = set(range(self.height)), set(range(self.height))

    def put(self, x: int, y: int, cells: list[Cell], urgent: bool = False) -> bool:
        """Return whether anything changed."""
        row = self._wanted[y]
        end = min(self.width, x + len(cells))
        if row[x:end] == cells:
            return False
        # Half of a wide character becomes a space.
        if not row[x][0]:
            row[x - 1] = blank(row[x][1])
        if end < self.width and not row[end][0]:
            row[end] = blank(row[end][1])
        row[x:end] = cells[: end - x]
        if end - x < len(cells) and not cells[end - x][0]:
            row[-1] = blank(row[-1][1])
        self.pending.add(y)
        if urgent:
            self.urgent.add(y)
        return True

    def prefer(self, lines: Iterable[int]) -> None:
        """Move lines to the front of the queue."""
        for y in lines:
            self._painted[y] = 0

    def render(self, features: TerminalFeatures, budget: float = math.inf) -> str:
        """Update whole lines until about `budget` bytes are used: the urgent lines if there are any, least recently written first."""
        self._frame += 1
        writer = CellWriter(self.width, features)
        if len(self.pending) > (3 if budget < math.inf else self.height / 2):  # on a fast link, CPU time counts more
            self._scroll(writer)
        runs: list[_CellRun] = []
        lines = self.urgent if self.urgent and budget < math.inf else self.pending
        for y in sorted(lines, key=lambda y: (self._painted[y], y)):
            old = self._shown[y]
            new = self._wanted[y]
            if old != new:
                if budget <= 0:
                    break
                if any(map(_irregular, old)) or any(map(_irregular, new)):
                    _rewrite(writer, y, new, features)
                    budget -= 2 * self.width
                else:
                    cell_runs = _update(y, old, new, features)
                    budget -= _cost(cell_runs)
                    runs += cell_runs
                self._shown[y], self._painted[y] = new.copy(), self._frame
            self.pending.discard(y)
            self.urgent.discard(y)
        output = ""
        for stage in self._stages(runs) if budget < math.inf and _cost(runs) > STAGED_BYTES else [runs]:
            for run in _in_order(stage, features):
                writer.move(run.x, run.y)
                writer.write(run.text, run.pen, run.cells)
            output += writer.take()
        return output

    def _stages(self, runs: list[_CellRun]) -> list[list[_CellRun]]:
        """Header and footer, which confirm the key; the other text; bars, borders and charts. They share few pens."""
        text = {run.pen for run in runs if not _GRAPHICS.fullmatch(run.text)}
        backgrounds = [row[0][1].background for row in self._wanted]
        stages: list[list[_CellRun]] = [[], [], []]
        for run in runs:
            stages[backgrounds[run.y] != backgrounds[0] if run.pen in text else 2].append(run)
        return stages

    def _scroll(self, writer: CellWriter) -> None:
        """Move a block of lines up or down, if fewer cells differ afterwards."""
        moves = self._find_moves()
        if not moves:
            return
        shift = Counter(source - y for y, source in moves).most_common(1)[0][0]
        if not shift:
            return
        ends = [end for y, source in moves if source - y == shift for end in (y, source)]
        top = min(ends)
        bottom = max(ends) + 1
        lines = abs(shift)
        before = self._shown[top:bottom]
        gap = [[_UNKNOWN] * self.width] * lines
        after = before[lines:] + gap if shift > 0 else gap + before[:-lines]

        def differences(rows: list[list[Cell]]) -> int:
            return sum(
                self.width // 2 if old is gap[0] else sum(map(ne, old, new))
                for old, new in zip(rows, self._wanted[top:bottom], strict=True)
            )

        if differences(after) + 4 * MOVE_BYTES >= differences(before):
            return
        deleted, inserted = (top, bottom - lines) if shift > 0 else (bottom - lines, top)
        self._shown[top:bottom] = after
        self.prefer(range(inserted, inserted + lines))
        self.pending.update(range(top, bottom))
        writer.move_lines(lines, deleted, inserted)

    def _find_moves(self) -> list[tuple[int, int]]:
        """Pairs of a line and the only line that shows a quarter of its text now. The rest may have changed, like a scroll bar."""
        step = self.width // 4 + 1

        def quarters(row: list[Cell]) -> Iterator[tuple[int, str]]:
            text = "".join(map(_text, row))
            return ((x, text[x : x + step]) for x in range(0, len(text), step))

        sources: dict[tuple[int, str], int] = {}
        for y in self.pending:
            for part in quarters(self._shown[y]):
                sources[part] = -1 if part in sources else y
        return [
            (y, sources[part]) for y in self.pending for part in quarters(self._wanted[y]) if sources.get(part, -1) >= 0
        ]


def _cost(runs: list[_CellRun]) -> int:
    return sum(len(run.text.encode(errors="replace")) + MOVE_BYTES for run in runs)


def _in_order(runs: list[_CellRun], features: TerminalFeatures) -> Iterator[_CellRun]:
    """Erasures first, then pen by pen. Follow a narrow column downwards: VT and backspace take one byte each."""
    yield from sorted(run for run in runs if not run.cells)
    left = {run[:3]: run for run in runs if run.cells}
    for start in sorted(left):
        run = left.pop(start, None)
        while run is not None:
            yield run
            pen, y, x, _, width = run
            run = None
            for back in range(4 * features.vertical_tab):
                run = run or left.pop((pen, y + 1, x + width - back), None)


def _update(y: int, old: list[Cell], new: list[Cell], features: TerminalFeatures) -> list[_CellRun]:
    """Write the changed cells, or erase the line first if that is shorter."""
    runs = _changes(y, old, new, features)
    if not features.erase:
        return runs
    space = blank(Pen(background=new[len(new) // 2][1].background))
    if _cost(runs) <= len(new) - new.count(space):
        return runs
    fresh = [_CellRun(space[1], y, 0, _ERASE, 0), *_changes(y, [space] * len(new), new, features)]
    # Erased lines get a bonus: their runs line up in columns, which makes moves cheaper.
    return fresh if _cost(fresh) - len(fresh) < _cost(runs) else runs


def _changes(y: int, old: list[Cell], new: list[Cell], features: TerminalFeatures) -> list[_CellRun]:
    spans: list[tuple[Pen, int, int]] = []
    pen = Pen()
    start = 0
    end = 0
    for x in compress(count(), map(ne, old, new)):
        own = new[x][1]
        if end and x - end < MOVE_BYTES:
            if x == end and own == pen:
                end += 1
                continue
            # Spaces join the text on either side, and rewriting a short gap costs less than moving over it.
            joint = own if not pen.colour and blank(own)[1] == pen else pen
            usable = joint, blank(joint)[1]
            if own in usable and (x == end or all(cell[1] in usable and cell[0] <= "~" for cell in new[end:x])):
                pen = joint
                end = x + 1
                continue
        spans.append((pen, start, end))
        pen = own
        start = x
        end = x + 1
    spans.append((pen, start, end))
    return [_encode(pen, y, start, "".join(map(_text, new[start:end])), features) for pen, start, end in spans[1:]]


def _encode(pen: Pen, y: int, x: int, text: str, features: TerminalFeatures) -> _CellRun:
    width = len(text.rstrip(" ")) or 1
    if features.erase and len(text) - width > MOVE_BYTES and not blank(pen)[1].attributes:
        return _CellRun(pen, y, x, features.shorten(text[:width]) + sequence(len(text) - width, "X"), width)
    return _CellRun(pen, y, x, features.shorten(text), len(text))


def _rewrite(writer: CellWriter, y: int, row: list[Cell], features: TerminalFeatures) -> None:
    """Write a whole line from the left. If the terminal gives a character another width, the rest stays in place."""
    x = 0
    writer.move(0, y)
    writer.write(_ERASE, Pen(background=row[0][1].background), 0)
    for (pen, irregular), group in groupby(row, itemgetter(1, 2)):
        texts = list(map(_text, group))
        writer.move(x, y)
        if irregular:
            writer.write("".join(texts), pen, None)
        else:
            writer.write(features.shorten("".join(texts)), pen, len(texts))
        x += len(texts)
