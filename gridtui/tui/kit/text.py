"""Format numbers, names, bars and sparklines as plain text of known width. Missing values are `UNKNOWN`, never zero."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Sequence
from functools import lru_cache

from rich.cells import cell_len, set_cell_size

from ...model import clean

Span = tuple[str, str]
"""Text and its role, which the theme maps to a style."""
StyledText = tuple[Span, ...]
"""A line or part of one. Plain tuples, because thousands of rows are built and compared per second."""

UNKNOWN = "·"

LOST = "×"
"""A lost ping in a sparkline."""

_ADDRESS = re.compile(r"(^|^down(?: at \w+)?: )[^\s@]+@\S+: ")
_TICKS = "▁▂▃▄▅▆▇"  # no full block, which would touch the row above


def width(text: str) -> int:
    """The width in terminal cells."""
    return len(text) if text.isascii() else cell_len(text)


def total_width(spans: Iterable[Span]) -> int:
    return sum(width(text) for text, _ in spans)


def fit(text: str, cells: int, right: bool = False) -> str:
    """Sanitise text, and pad or truncate it to exactly `cells` cells. Wide characters are never split."""
    return (_fit_cell if len(text) < 32 else _fit)(text, cells, right)


def _fit(text: str, cells: int, right: bool) -> str:
    if cells <= 0:
        return ""
    text = clean(text)
    have = width(text)
    if have > cells:
        return set_cell_size(text, cells - 1) + "…"
    pad = " " * (cells - have)
    return pad + text if right else text + pad


_fit_cell = lru_cache(4096)(_fit)
"""Tables repeat the same names and numbers with every sample."""


def plain(text: str) -> str:
    """Sanitise text from a node or an inventory."""
    return clean(text)


def strip_address(error: str) -> str:
    """Strip `user@host:port: ` from an error, for rows that already name the node."""
    return _ADDRESS.sub(r"\1", plain(error), count=1)


def percent(value: float | None) -> str:
    """`7%`, `100%`."""
    return UNKNOWN if _missing(value) else f"{value:.0f}%"


def seconds(value: float | None) -> str:
    """A round-trip time in at most seven cells: `0 ms`, `14 µs`, `0.21 ms`, `240 ms`, `1.2 s`, or `lost` for infinity."""
    if value is None or math.isnan(value):
        return UNKNOWN
    if value == math.inf:
        return "lost"
    milli = value * 1000
    if milli < 0.1:
        micro = milli * 1000
        return "0 ms" if micro <= 0 else "<1 µs" if micro < 0.5 else f"{micro:.0f} µs"
    if milli < 1:
        return f"{milli:.2f} ms"
    if milli < 100:
        return f"{milli:.1f} ms"
    if milli < 1000:
        return f"{milli:.0f} ms"
    return f"{value:.1f} s"


def number(value: float | None) -> str:
    """A plain number in at most five cells: `0.42`, `12.3`, `140`, `3.2k`."""
    if value is None or math.isnan(value):
        return UNKNOWN
    if value < 10:
        return f"{value:.2f}"
    if value < 100:
        return f"{value:.1f}"
    if value < 10_000:
        return f"{value:.0f}"
    return f"{value / 1000:.0f}k"


def amount(value: float | None) -> str:
    """Bytes in at most five cells: `0`, `512`, `1.5k`, `12.3M` (1 k = 1024)."""
    if value is None or math.isnan(value):
        return UNKNOWN
    if value < 1000:
        return f"{value:.0f}"
    for unit in "kMGTP":
        value /= 1024
        if value < 1000 or unit == "P":
            break
    return f"{value:.0f}{unit}" if value >= 100 else f"{value:.1f}{unit}"


def degrees(value: float | None) -> str:
    """`47°`."""
    return UNKNOWN if _missing(value) else f"{value:.0f}°"


def age(value: float | None) -> str:
    """A duration in at most seven cells: `42s`, `3m`, `2h 5m`, `12d 3h`, `400d`."""
    if value is None or math.isnan(value):
        return UNKNOWN
    left = max(0, int(value))
    if left < 60:
        return f"{left}s"
    if left < 3600:
        return f"{left // 60}m"
    if left < 86400:
        return f"{left // 3600}h {left % 3600 // 60}m"
    days = left // 86400
    hours = left % 86400 // 3600
    return f"{days}d {hours}h" if days < 100 else f"{days}d"


def bar(value: float | None, width: int) -> tuple[str, str]:
    """A percentage bar as (filled, rest). Line weight makes it readable without colour."""
    if value is None or math.isnan(value):
        return "", " " * width
    halves = round(max(0.0, min(100.0, value)) / 100 * width * 2)
    if value > 0 and not halves:
        halves = 1
    filled = "━" * (halves // 2) + "╸" * (halves % 2)
    return filled, "─" * (width - len(filled))


def spark(values: Sequence[float], width: int, least: float = 0.0) -> str:
    """A right-aligned sparkline of the latest values. Infinity is `LOST`, NaN a blank.

    The scale runs from the smallest value to at least twice that value, and spans at least `least`. A steady series therefore stays flat.
    """
    recent = values[-width:] if width > 0 else ()
    known = [value for value in recent if -math.inf < value < math.inf]
    low = min(known, default=0.0)
    span = max(max(known, default=0.0) - low, low, least, 1e-9)
    return "".join(
        [
            " " if value != value else LOST if value == math.inf else _TICKS[min(6, int((value - low) / span * 6.999))]
            for value in recent
        ]
    ).rjust(width)


def ticks(values: Sequence[float], width: int, high: float | None = None, least: float = 1.0) -> str:
    """A right-aligned sparkline from zero to `high` (default: the largest value), but at least to `least`. NaN is a blank."""
    recent = values[-width:] if width > 0 else ()
    top = high if high is not None else max((value for value in recent if value == value), default=least)
    top = max(top, least)
    return "".join(
        [" " if value != value else _TICKS[min(6, max(0, int(value / top * 6.999)))] for value in recent]
    ).rjust(width)


def _missing(value: float | None) -> bool:
    return value is None or math.isnan(value)


def window(text: str, start: int, width: int) -> str:
    """Up to `cells` cells of sanitised text, from cell `start`. A wide character that is cut at the left becomes a space."""
    if text.isascii():
        return text[start : start + width]
    at = used = 0
    shown: list[str] = []
    for char in text:
        needed = cell_len(char)
        if at >= start:
            if used + needed > width:
                break
            shown.append(char)
            used += needed
        elif at + needed > start:
            shown.append(" ")
            used += 1
        at += needed
    return "".join(shown)


def wrap(text: str, cells: int) -> list[str]:
    """Wrap sanitised text to a width, preferably after spaces and commas."""
    lines: list[str] = []
    line = ""
    space = cells
    for piece in re.findall(r"[^ ,]*[ ,]?", text):
        needed = width(piece)
        if needed > space and line:
            lines.append(line.rstrip())
            line = ""
            space = cells
        while needed > cells:
            head = window(piece, 0, cells)
            lines.append(head)
            piece = piece[len(head) :]
            needed = width(piece)
        line += piece
        space -= needed
    return [*lines, line.rstrip()] if line.strip() or not lines else lines


def plural(count: int, noun: str) -> str:
    """`1 node`, `3 nodes`."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def format_elapsed(duration: float) -> str:
    """Seconds with one decimal below a minute, otherwise like `age`."""
    return f"{duration:.1f} s" if duration < 60 else age(duration)
