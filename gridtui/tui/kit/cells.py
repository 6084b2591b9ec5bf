"""Terminal cells, and short control sequences (ECMA-48) that write them.

A cell is one position of the screen. A pen is the colours and attributes that text is written with. A cell is irregular
if terminals may disagree on its width, as with emoji and combining marks.

The control sequences have the form `ESC [ number letter`. The letters used here are: `H` go to a position, `C` right,
`D` left, `M` delete lines, `L` insert lines, `b` repeat the last character (REP), and `m` set the pen (SGR).
"""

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
"""The zero-width joiner, which makes one emoji out of several."""
_REPEATED = re.compile(r"([ -~])\1{5,}|([^ -~])\2{2,}")
"""Six or more copies of an ASCII character, or three or more of another one. From there on, REP saves bytes."""
_DEFAULT_BACKGROUND = "49"
_DEFAULT_COLOUR = "39"
_MAX_SINGLE_STEPS = 3
"""Up to this distance, it pays to move the cursor with one byte per step instead of with a control sequence."""
_BEGIN_FRAME = "\x1b[?2026h"
_END_FRAME = "\x1b[?2026l"
"""The terminal shows the output between these two sequences all at once."""
_UNKNOWN_LINE = -9
"""A cursor position so far above the screen that the first move cannot be relative."""


class Pen(NamedTuple):
    """The attributes and colours of text, as parameters of the control sequence SGR.

    In sorted order, each pen differs little from the next.
    """

    attributes: tuple[str, ...] = ()
    background: str = _DEFAULT_BACKGROUND
    colour: str = _DEFAULT_COLOUR
    """Empty if any colour will do."""


Cell = tuple[str, Pen, bool]
"""The text of a cell, its pen, and whether it is irregular. The second half of a wide character has no text."""
_REGULAR = False
_IRREGULAR = True


@lru_cache(4096)
def blank(pen: Pen) -> Cell:
    """Return the cell of a space that is written with this pen.

    What cannot be seen on a space is removed from the pen, so that spaces which look the same compare equal.
    """
    has_visible_attribute = any(code in pen.attributes for code in _CELL_ATTRIBUTES.values())
    if not has_visible_attribute:
        pen = Pen(attributes=(), background=pen.background, colour="")
    return " ", pen, _REGULAR


def to_cells(segments: Iterable[Segment], colours: ColorSystem) -> list[Cell]:
    """Convert Rich's segments of one line to cells, with the colours that the terminal has."""
    cells: list[Cell] = []
    for text, style, _ in segments:
        marks, new_cells = _split(text, style, colours)
        if marks and cells:
            _append_marks(cells, marks)
        cells += new_cells
    return cells


def _append_marks(cells: list[Cell], marks: str) -> None:
    """Add combining marks to the last character. If that is wide, its text is in the last cell but one."""
    last_text, _, _ = cells[-1]
    index = -1 if last_text else -2
    text, pen, _ = cells[index]
    cells[index] = (text + marks, pen, _IRREGULAR)


@lru_cache(4096)
def _split(text: str, style: Style | None, colours: ColorSystem) -> tuple[str, list[Cell]]:
    """Split a segment into cells. Return (leading combining marks, cells); the marks belong to the previous segment."""
    pen = _pen(style or Style.null(), colours)
    space = blank(pen)
    if all(map(_is_narrow, set(text))):  # the usual case, in which each character is one cell
        cell_by_char = {char: (char, pen, _REGULAR) for char in set(text)}
        cell_by_char[" "] = space
        return "", [cell_by_char[char] for char in text]

    leading_marks, *clusters = _split_clusters(text)
    second_half: Cell = ("", pen, _IRREGULAR)
    cells: list[Cell] = []
    for cluster in clusters:
        if cluster == " ":
            cells.append(space)
        else:
            is_irregular = len(cluster) > 1 or not _is_narrow(cluster)
            cells.append((cluster, pen, is_irregular))
        cells += [second_half] * (cell_len(cluster) - 1)  # only for a wide character
    return leading_marks, cells


def _split_clusters(text: str) -> list[str]:
    """Group each character with the characters without width that follow it. Control characters are left out.

    The first item is what comes before the first character that has a width. Usually it is empty.
    """
    clusters = [""]
    for char in text:
        is_control = unicodedata.category(char) == "Cc"
        if is_control:
            continue
        # A character after a joiner adds no width. `cell_len` knows that only if it gets the joiner too.
        measured = _JOINER + char if clusters[-1].endswith(_JOINER) else char
        if cell_len(measured):
            clusters.append(char)
        else:
            clusters[-1] += char
    return clusters


@lru_cache(4096)
def _is_narrow(char: str) -> bool:
    """Whether every terminal gives this character one cell."""
    if char > "\uffff" or not char.isprintable():  # most emoji are above U+FFFF
        return False
    is_mark = unicodedata.category(char).startswith("M")
    return cell_len(char) == 1 and not is_mark


@lru_cache(1024)
def _pen(style: Style, colours: ColorSystem) -> Pen:
    """Convert one of Rich's styles to a pen, with the colours that the terminal has."""
    all_attributes = _GLYPH_ATTRIBUTES | _CELL_ATTRIBUTES
    attributes = tuple(code for name, code in all_attributes.items() if getattr(style, name))
    background = _DEFAULT_BACKGROUND
    if style.bgcolor:
        background = ";".join(style.bgcolor.downgrade(colours).get_ansi_codes(foreground=False))
    colour = _DEFAULT_COLOUR
    if style.color:
        colour = ";".join(style.color.downgrade(colours).get_ansi_codes())
    return Pen(attributes, background, colour)


@dataclass
class TerminalFeatures:
    """Which of the optional control sequences may be sent to this terminal."""

    erase: bool = False
    """Erased cells take the current background (`bce` in terminfo(5))."""
    repeat: bool = False
    """REP repeats any character, not only ASCII."""
    vertical_tab: bool = False
    """VT moves down in the same column. A line feed cannot: the kernel adds a carriage return."""
    synchronise: bool = False
    """The terminal can show output all at once (mode 2026)."""

    def shorten(self, text: str) -> str:
        """Replace repeated characters by the control sequence REP, if the terminal has it."""
        if not self.repeat:
            return text
        return _REPEATED.sub(_encode_repetition, text)


def _encode_repetition(match: re.Match[str]) -> str:
    """Write the matched character once, and then REP for its other copies."""
    copies = match[0]
    return copies[0] + sequence(len(copies) - 1, "b")


def sequence(count: int, final: str) -> str:
    """Build a control sequence from its number and its final letter. A 1 is left out, because it is the default."""
    if count == 1:
        return f"\x1b[{final}"
    return f"\x1b[{count}{final}"


def move_to(x: int, y: int) -> str:
    """Build the control sequence that puts the cursor on a cell. `x` and `y` count from 0."""
    if x == 0:
        return sequence(y + 1, "H")
    return f"\x1b[{y + 1};{x + 1}H"


def _move_sideways(cells: int) -> str:
    """Build the output that moves the cursor to the right, or to the left if `cells` is negative."""
    if cells > 0:
        return sequence(cells, "C")
    cells_to_left = -cells
    if cells_to_left <= _MAX_SINGLE_STEPS:
        return "\b" * cells_to_left  # each backspace moves by one cell
    return sequence(cells_to_left, "D")


class CellWriter:
    """Collects output for the terminal. It tracks the cursor and the pen, to send only their changes.

    The output starts and ends with the default pen.
    """

    def __init__(self, width: int, features: TerminalFeatures) -> None:
        self._width = width
        self._features = features
        self._parts: list[str] = []
        self._pen = Pen()
        self._x = width
        """The cursor's column. It equals the width if the column is not certain."""
        self._y = _UNKNOWN_LINE

    def move(self, x: int, y: int) -> None:
        """Move the cursor to a cell in the way that takes the fewest bytes."""
        down = y - self._y
        is_just_below = 0 < down <= _MAX_SINGLE_STEPS
        has_vertical_tab = self._features.vertical_tab
        ways = []

        # From the cursor's own column. Terminals differ on where the cursor is after the last column.
        is_column_known = self._x < self._width
        if is_column_known and (down == 0 or (is_just_below and has_vertical_tab)):
            ways.append("\v" * down + _move_sideways(x - self._x))

        ways.append(move_to(x, y))

        # From the start of the line.
        if is_just_below:
            step_down = "\v" if has_vertical_tab else "\n"
            ways.append("\r" + step_down * down + _move_sideways(x))

        self._parts.append(min(ways, key=len))
        self._x = x
        self._y = y

    def write(self, text: str, pen: Pen, width: int | None) -> None:
        """Write text at the cursor. `width` is how many cells the cursor moves, or None if that is not certain."""
        if pen != self._pen:
            self._select(pen)
        self._parts.append(text)
        if width is None:
            self._x = self._width  # a column outside the screen tells `move` that the column is unknown
        else:
            self._x += width

    def move_lines(self, count: int, deleted: int, inserted: int) -> None:
        """Delete `count` lines at the line `deleted` and insert as many at `inserted`. The lines between scroll."""
        self._parts += [move_to(0, deleted), sequence(count, "M")]
        self._parts += [move_to(0, inserted), sequence(count, "L")]
        self._x = 0
        self._y = inserted

    def _select(self, pen: Pen) -> None:
        """Switch to another pen, and send only the parameters that differ."""
        old = self._pen
        codes = []
        loses_attribute = not set(old.attributes) <= set(pen.attributes)
        if loses_attribute:
            codes.append("0")  # reset to the default pen, and then set what remains
            old = Pen()

        # A pen without a colour accepts any, so the old one stays.
        new = Pen(pen.attributes, pen.background, pen.colour or old.colour)
        codes += [code for code in new.attributes if code not in old.attributes]
        if new.background != old.background:
            codes.append(new.background)
        if new.colour != old.colour:
            codes.append(new.colour)

        self._pen = new
        if codes:
            parameters = ";".join(codes)
            self._parts.append(f"\x1b[{parameters}m")

    def take(self) -> str:
        """Return the output since the last call, and forget it."""
        text = "".join(self._parts)
        if self._pen != Pen():
            text += "\x1b[m"  # back to the default pen
        self._parts = []
        self._pen = Pen()

        if text and self._features.synchronise:
            return f"{_BEGIN_FRAME}{text}{_END_FRAME}"
        return text
