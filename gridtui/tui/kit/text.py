"""Format numbers, names, bars and sparklines as plain text of known width.

Widths are in cells of the terminal; a wide character takes two. Missing values are `UNKNOWN`, never zero.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import filterfalse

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
"""`user@host:port: ` at the start of an error, or after a prefix such as `down at tcp: `, which is group 1."""
_TICKS = "▁▂▃▄▅▆▇"  # no full block, which would touch the row above
_HIGHEST_TICK = len(_TICKS) - 1
_TICK_SCALE = 6.999
"""Turns a share from 0 to 1 into an index of `_TICKS`. It is just below their number, so that 1 is in range."""
_MAX_CACHED_LENGTH = 31
_DOMAIN_END = 3
"""The cells that a shortened name keeps of its domain, if its first part needs the rest."""


def width(text: str) -> int:
    """The width in terminal cells."""
    return len(text) if text.isascii() else cell_len(text)


def total_width(spans: Iterable[Span]) -> int:
    return sum(width(text) for text, _ in spans)


def fit(text: str, cells: int, right: bool = False) -> str:
    """Sanitise text, and pad or truncate it to exactly `cells` cells. Wide characters are never split."""
    if len(text) <= _MAX_CACHED_LENGTH:
        return _fit_cell(text, cells, right)
    return _fit(text, cells, right)


def _fit(text: str, cells: int, right: bool) -> str:
    """Do the work of `fit`. `right` aligns the text to the right."""
    if cells <= 0:
        return ""
    text = clean(text)
    have = width(text)
    if have > cells:
        return set_cell_size(text, cells - 1) + "…"
    pad = " " * (cells - have)
    return pad + text if right else text + pad


_fit_cell = lru_cache(4096)(_fit)
"""`_fit` with a cache, because tables repeat the same names and numbers with every sample."""


@lru_cache(4096)
def fit_name(name: str, cells: int) -> str:
    """Like `fit`, for the name of a node. A long name loses its middle, because similar names differ at their ends.

    For example, `render-farm-node-01` becomes `rende…ode-01`. A name with a domain keeps the end of its first part
    too: `render-farm-node-01.example.org` becomes `rende…ode-01…org`.
    """
    name = clean(name)
    if width(name) <= cells or cells < 2:
        return fit(name, cells)

    host, has_domain, _ = name.partition(".")
    if not has_domain:
        return fit(_cut_middle(name, cells), cells)

    domain_cells = min(_DOMAIN_END, cells // 4)
    host_cells = cells - domain_cells - 1  # one cell is for the `…` before the end of the domain
    if width(host) > host_cells:
        shortened = _cut_middle(host, host_cells) + "…" + _take_end(name, domain_cells)
    else:
        shortened = _cut_middle(name, cells, min_start=width(host))
    return fit(shortened, cells)


def _cut_middle(text: str, cells: int, min_start: int = 0) -> str:
    """Replace the middle of a text by `…`, so that it fits `cells`. At least `min_start` cells stay before that."""
    start_cells = max(min_start, (cells - 1) // 2)
    return window(text, 0, start_cells) + "…" + _take_end(text, cells - 1 - start_cells)


def _take_end(text: str, cells: int) -> str:
    return window(text, max(0, width(text) - cells), cells).lstrip()


def plain(text: str) -> str:
    """Sanitise text from a node or an inventory."""
    return clean(text)


def strip_address(error: str) -> str:
    """Strip `user@host:port: ` from an error, for rows that already name the node."""
    return _ADDRESS.sub(r"\1", plain(error), count=1)


def percent(value: float | None) -> str:
    """Format a percentage, such as `7%` or `100%`."""
    return UNKNOWN if _missing(value) else f"{value:.0f}%"


def seconds(value: float | None) -> str:
    """Format a round-trip time in at most seven cells.

    Examples are `0 ms`, `14 µs`, `0.21 ms`, `240 ms` and `1.2 s`. Infinity is `lost`.
    """
    if value is None or math.isnan(value):
        return UNKNOWN
    if value == math.inf:
        return "lost"
    milli = value * 1000
    if milli < 0.1:
        micro = milli * 1000
        if micro <= 0:
            return "0 ms"
        return "<1 µs" if micro < 0.5 else f"{micro:.0f} µs"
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
    """Format a temperature, such as `47°`."""
    return UNKNOWN if _missing(value) else f"{value:.0f}°"


def age(value: float | None) -> str:
    """A duration in at most seven cells: `42s`, `3m`, `2h 5m`, `12d 3h`, `400d`."""
    if value is None or math.isnan(value):
        return UNKNOWN
    total = max(0, int(value))
    if total < 60:
        return f"{total}s"
    minutes = total // 60
    if minutes < 60:
        return f"{minutes}m"
    hours, minutes = divmod(minutes, 60)
    if hours < 24:
        return f"{hours}h {minutes}m"
    days, hours = divmod(hours, 24)
    return f"{days}d {hours}h" if days < 100 else f"{days}d"


def time_of_day(moment: float) -> str:
    """A moment in seconds since the epoch, as local hours and minutes: `14:32`."""
    return time.strftime("%H:%M", time.localtime(moment))


def bar(value: float | None, width: int) -> tuple[str, str]:
    """Draw the percentage `value` as a bar of `width` cells, and return its filled part and the rest.

    For example, 50 in four cells is `━━` and `──`. The weight of the line makes it readable without colour.
    """
    if value is None or math.isnan(value):
        return "", " " * width
    share = max(0.0, min(100.0, value)) / 100
    half_cells = round(share * width * 2)
    if value > 0 and not half_cells:
        half_cells = 1  # a small value must not look like zero
    filled = "━" * (half_cells // 2)
    if half_cells % 2:
        filled += "╸"
    return filled, "─" * (width - len(filled))


def spark(values: Sequence[float], width: int, least: float = 0.0) -> str:
    """Draw the latest values as a right-aligned sparkline. Infinity is `LOST`, and NaN a blank.

    The scale starts at the smallest value. So that small changes do not look dramatic, it ends no lower than twice
    that value, and no lower than that value plus `least`.
    """
    recent = values[-width:] if width > 0 else ()
    finite = list(filter(math.isfinite, recent))
    low = min(finite, default=0.0)
    high = max(finite, default=0.0)
    span = max(high - low, low, least, 1e-9)  # never zero

    chars = []
    for value in recent:
        if value != value:  # NaN
            chars.append(" ")
        elif value == math.inf:
            chars.append(LOST)
        else:
            level = int((value - low) / span * _TICK_SCALE)
            chars.append(_TICKS[min(_HIGHEST_TICK, level)])
    return "".join(chars).rjust(width)


def ticks(values: Sequence[float], width: int, high: float | None = None, least: float = 1.0) -> str:
    """Draw the latest values as a right-aligned sparkline whose scale begins at zero. NaN is a blank.

    The scale ends at `high`, or by default at the largest value. It never ends below `least`.
    """
    recent = values[-width:] if width > 0 else ()
    if high is None:
        high = max(filterfalse(math.isnan, recent), default=least)
    high = max(high, least)

    chars = []
    for value in recent:
        if value != value:  # NaN
            chars.append(" ")
        else:
            level = int(value / high * _TICK_SCALE)
            chars.append(_TICKS[min(_HIGHEST_TICK, max(0, level))])
    return "".join(chars).rjust(width)


def _missing(value: float | None) -> bool:
    return value is None or math.isnan(value)


def window(text: str, start: int, width: int) -> str:
    """Cut up to `width` cells out of sanitised text, from the cell `start` on.

    A wide character that is cut at the left becomes a space. One that does not fit at the right is left out.
    """
    if text.isascii():
        return text[start : start + width]
    position = 0  # the cell of `text` at which `char` begins
    used = 0  # the width of `shown`
    shown: list[str] = []
    for char in text:
        char_width = cell_len(char)
        if position >= start:
            if used + char_width > width:
                break
            shown.append(char)
            used += char_width
        elif position + char_width > start:  # only its right half is in the window
            shown.append(" ")
            used += 1
        position += char_width
    return "".join(shown)


def wrap(text: str, cells: int) -> list[str]:
    """Wrap sanitised text to a width, preferably after spaces and commas."""
    lines: list[str] = []
    line = ""
    space = cells
    for piece in re.findall(r"[^ ,]*[ ,]?", text):  # each word, with the space or comma after it
        needed = width(piece)
        if needed > space and line:
            lines.append(line.rstrip())
            line = ""
            space = cells
        while needed > cells:  # the word is longer than a whole line
            head = window(piece, 0, cells)
            lines.append(head)
            piece = piece[len(head) :]
            needed = width(piece)
        line += piece
        space -= needed

    if line.strip() or not lines:
        lines.append(line.rstrip())
    return lines


def plural(count: int, noun: str) -> str:
    """Put a number before a noun in the right form, such as `1 node` or `3 nodes`."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def format_elapsed(duration: float) -> str:
    """Seconds with one decimal below a minute, otherwise like `age`."""
    return f"{duration:.1f} s" if duration < 60 else age(duration)
