"""Terminal cells, and short control sequences (ECMA-48) that write them."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from rich.cells import cell_len
from rich.color import ColorSystem
from rich.segment import Segment
from rich.style import Style

_GLYPH_ATTRIBUTES = {"bold": "1", "dim": "2", "italic": "3", "blink": "5", "blink2": "6", "conceal": "8"}
_CELL_ATTRIBUTES = {"underline": "4", "reverse": "7", "strike": "9", "underline2": "21", "overline": "53"}
"""These are also visible on a space."""
_JOINER = "\u200d"
_REPEATED = re.compile(r"([ -~])\1{5,}|([^ -~])\2{2,}")


class Pen(NamedTuple):
    """SGR parameters. In sorted order, each pen differs little from the next."""

    attributes: tuple[str, ...] = ()
    background: str = "49"
    colour: str = "39"
    """Empty if any colour will do."""


Cell = tuple[str, Pen, bool]
"""Text, pen, and whether terminals may disagree on the width. The second half of a wide character has no text."""


@lru_cache(4096)
def blank(pen: Pen) -> Cell:
    """A space written with this pen. Spaces that look the same are equal."""
    visible = any(code in pen.attributes for code in _CELL_ATTRIBUTES.values())
    return " ", pen if visible else Pen((), pen.background, ""), False


def to_cells(segments: Iterable[Segment], colours: ColorSystem) -> list[Cell]:
    cells: list[Cell] = []
    for text, style, _ in segments:
        marks, more = _split(text, style, colours)
        if marks and cells:
            at = -1 if cells[-1][0] else -2
            cells[at] = cells[at][0] + marks, cells[at][1], True
        cells += more
    return cells


@lru_cache(4096)
def _split(text: str, style: Style | None, colours: ColorSystem) -> tuple[str, list[Cell]]:
    """The combining marks that belong to the previous segment, and the cells."""
    pen = _pen(style or Style.null(), colours)
    space = blank(pen)
    if all(map(_is_narrow, set(text))):
        known = {char: (char, pen, False) for char in set(text)} | {" ": space}
        return "", [known[char] for char in text]
    clusters = [""]
    for char in text:
        if unicodedata.category(char) == "Cc":
            continue
        if cell_len(_JOINER + char if clusters[-1].endswith(_JOINER) else char):
            clusters.append(char)
        else:
            clusters[-1] += char
    cells: list[Cell] = []
    for cluster in clusters[1:]:
        cells.append(space if cluster == " " else (cluster, pen, len(cluster) > 1 or not _is_narrow(cluster)))
        cells += [("", pen, True)] * (cell_len(cluster) - 1)
    return clusters[0], cells


@lru_cache(4096)
def _is_narrow(char: str) -> bool:
    """Whether every terminal gives this character one cell."""
    return char <= "\uffff" and char.isprintable() and cell_len(char) == 1 and unicodedata.category(char)[0] != "M"


@lru_cache(1024)
def _pen(style: Style, colours: ColorSystem) -> Pen:
    return Pen(
        tuple(code for name, code in (_GLYPH_ATTRIBUTES | _CELL_ATTRIBUTES).items() if getattr(style, name)),
        ";".join(style.bgcolor.downgrade(colours).get_ansi_codes(foreground=False)) if style.bgcolor else "49",
        ";".join(style.color.downgrade(colours).get_ansi_codes()) if style.color else "39",
    )


@dataclass
class TerminalFeatures:
    """Sequences that not every terminal has."""

    erase: bool = False
    """Erased cells take the current background (`bce` in terminfo(5))."""
    repeat: bool = False
    """REP repeats any character, not only ASCII."""
    vertical_tab: bool = False
    """VT moves down in the same column. A line feed cannot: the kernel adds a carriage return."""
    synchronise: bool = False
    """The terminal can show output all at once (mode 2026)."""

    def shorten(self, text: str) -> str:
        return _REPEATED.sub(lambda run: run[0][0] + sequence(len(run[0]) - 1, "b"), text) if self.repeat else text


def sequence(count: int, final: str) -> str:
    """A control sequence whose parameter defaults to 1."""
    return f"\x1b[{'' if count == 1 else count}{final}"


def move_to(x: int, y: int) -> str:
    return f"\x1b[{y + 1};{x + 1}H" if x else sequence(y + 1, "H")


class CellWriter:
    """Collects output. It tracks the cursor and the pen, to send only their changes. It starts and ends with the default pen."""

    def __init__(self, width: int, features: TerminalFeatures) -> None:
        self._width = width
        self._features = features
        self._parts: list[str] = []
        self._pen = Pen()
        self._x = width
        self._y = -9

    def move(self, x: int, y: int) -> None:
        down = y - self._y
        right = x - self._x
        ways = [move_to(x, y)]
        if 0 < down < 4:
            ways.append("\r" + ("\v" if self._features.vertical_tab else "\n") * down + (sequence(x, "C") if x else ""))
        # Terminals differ on where the cursor is after the last column.
        if self._x < self._width and (not down or (0 < down < 4 and self._features.vertical_tab)):
            across = "\b" * -right if -4 < right <= 0 else sequence(abs(right), "C" if right > 0 else "D")
            ways.insert(0, "\v" * down + across)
        self._parts.append(min(ways, key=len))
        self._x = x
        self._y = y

    def write(self, text: str, pen: Pen, width: int | None) -> None:
        """`cells` is how far the cursor moves, if that is certain."""
        if pen != self._pen:
            self._select(pen)
        self._parts.append(text)
        self._x = self._width if width is None else self._x + width

    def move_lines(self, count: int, deleted: int, inserted: int) -> None:
        """Delete lines and insert as many, which scrolls the lines in between."""
        self._parts += move_to(0, deleted), sequence(count, "M"), move_to(0, inserted), sequence(count, "L")
        self._x = 0
        self._y = inserted

    def _select(self, pen: Pen) -> None:
        old = self._pen
        codes = []
        if not set(old.attributes) <= set(pen.attributes):
            old = Pen()
            codes = ["0"]
        self._pen = pen = Pen(pen.attributes, pen.background, pen.colour or old.colour)
        codes += [code for code in pen.attributes if code not in old.attributes]
        codes += [new for new, before in zip(pen[1:], old[1:], strict=True) if new != before]
        if codes:
            self._parts.append(f"\x1b[{';'.join(codes)}m")

    def take(self) -> str:
        """The output since the last call."""
        text = "".join(self._parts) + ("" if self._pen == Pen() else "\x1b[m")
        self._parts, self._pen = [], Pen()
        return f"\x1b[?2026h{text}\x1b[?2026l" if text and self._features.synchronise else text
