"""Scales, axes and curves for plots that are drawn with braille characters.

A cell is one character of the terminal. It has two columns and four rows of dots. Rows count from the top. So
the dot at (x, y) is in the column `x // 2` and the row `y // 4` of the cells, and its bit is `_BITS[y % 4][x % 2]`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import filterfalse

_ROUND = (1.0, 2.0, 2.5, 5.0)
"""A number is round if it is one of these times a power of ten."""
# The bit of each dot in a braille cell (Unicode block 2800), by row from the top and column.
_BITS = ((0x01, 0x08), (0x02, 0x10), (0x04, 0x20), (0x40, 0x80))
DotGrid = list[list[int]]
"""Rows of cells, top first. Each cell is a bit mask of dots."""
_CHARS = " " + "".join(chr(0x2800 | bits) for bits in range(1, 256))
"""The character for each bit mask."""
STEPS = 7
"""The number of steps of a scale. Each has its own glyph and shade."""


def tick_values(low: float, high: float, limit: int, binary: bool = False) -> list[float]:
    """Return the values to label on an axis: at most `limit` evenly spaced ones, a round distance apart.

    `low` and `high` are always included. With `binary`, the distance is round in units of 1024, such as 256 MiB.
    """
    extent = high - low
    # Try to divide the axis into equal parts, the most first. There is one more label than there are parts.
    for parts in (10, 8, 5, 4, 3, 2):
        if parts < limit and _is_round(extent / parts, binary):
            return [low + extent * part / parts for part in range(parts + 1)]
    return [low, high]


def _is_round(value: float, binary: bool) -> bool:
    """Whether a value is a number such as 20, 250 or 0.5. With `binary`, 20 KiB and powers of two are round."""
    if value <= 0 or value == math.inf:
        return False
    # Adding 1e-9 keeps a rounding error from putting an exact power below its own exponent.
    if binary:
        unit = math.pow(1024.0, math.floor(math.log(value, 1024) + 1e-9))
        value /= unit
        is_power_of_two = math.log2(value) % 1 == 0
        if is_power_of_two:
            return True
    exponent = math.floor(math.log10(value) + 1e-9)
    mantissa = value / math.pow(10.0, exponent)
    return any(abs(mantissa - step) < 1e-6 * step for step in _ROUND)


def draw_curve(values: Sequence[float], width: int, rows: int, low: float, high: float, fill: bool = False) -> DotGrid:
    """Draw the latest values into a grid of `width` by `rows` cells, right-aligned and one per column of dots.

    NaN leaves a gap. `fill` also fills the area below the line. Values are clamped to `low`..`high`.
    """
    grid: DotGrid = [[0] * width for _ in range(rows)]
    if width <= 0 or rows <= 0:
        return grid
    dot_columns = width * 2
    bottom = rows * 4 - 1  # the lowest row of dots
    recent = values[-dot_columns:]
    span = high - low

    previous_y: int | None = None
    for x, value in enumerate(recent, start=dot_columns - len(recent)):
        if value != value:  # NaN
            previous_y = None
            continue
        y = bottom
        if span > 0:
            clamped = min(max(value, low), high)  # before scaling, or the product may overflow
            y -= round((clamped - low) / span * bottom)

        if fill:
            dots = range(y, bottom + 1)
        elif previous_y is None or previous_y == y:  # a single dot
            dots = range(y, y + 1)
        elif previous_y < y:  # the curve falls: a vertical line from just below the previous dot down to this one
            dots = range(previous_y + 1, y + 1)
        else:  # the curve rises: a vertical line from this dot down to just above the previous one
            dots = range(y, previous_y)
        cell = x // 2
        column = x % 2
        for dot in dots:
            grid[dot // 4][cell] |= _BITS[dot % 4][column]
        previous_y = y
    return grid


def draw_peaks(
    means: Sequence[float], peaks: Sequence[float], width: int, rows: int, high: float, fill: bool
) -> DotGrid:
    """Draw a dotted line from each peak down to its mean, on a scale from 0 to `high`.

    The grid has `width` by `rows` cells, and each value gets one column of dots. `fill` says that the curve of the
    means is filled. If it is not, a line ends earlier where it reaches the height of a neighbouring peak.
    """
    grid: DotGrid = [[0] * width for _ in range(rows)]
    bottom = rows * 4 - 1

    def find_dot_row(value: float) -> int:
        clamped = min(max(value, 0.0), high)
        return bottom - round(clamped / high * bottom)

    for x, (mean, peak) in enumerate(zip(means[: 2 * width], peaks, strict=False)):
        if not peak > mean:  # also if one of them is NaN
            continue
        foot = mean
        if not fill:
            previous_peak = peaks[x - 1] if x > 0 else mean
            next_peak = peaks[x + 1] if x + 1 < len(peaks) else mean
            foot = max(mean, previous_peak, next_peak)

        start = find_dot_row(peak)
        end = max(start + 1, find_dot_row(foot))  # the peak itself is always drawn
        for dot in range(start, end, 2):  # every second dot
            grid[dot // 4][x // 2] |= _BITS[dot % 4][x % 2]
    return grid


def row_text(row: Sequence[int]) -> str:
    """Convert a row of a `DotGrid` to its characters."""
    return "".join([_CHARS[bits] for bits in row])


def row_of(value: float, rows: int, low: float, high: float) -> int:
    """Return the row of cells, from the top, in which `draw_curve` draws a value."""
    if high <= low:
        return rows - 1
    bottom = rows * 4 - 1
    clamped = min(max(value, low), high)
    dot_row = bottom - round((clamped - low) / (high - low) * bottom)
    return dot_row // 4


def ceiling(values: Sequence[float], minimum: float = 1.0, base: float = 10.0) -> float:
    """Return a round number that is at least as high as all values and as `minimum`. NaN is ignored.

    With a `base` of 10, that is 1, 2 or 5 times a power of ten: 130 gives 200. Any other `base` stands for 1024. The
    result is then round in KiB, MiB and so on: 130 MiB gives 200 MiB.
    """
    highest = max(filterfalse(math.isnan, values), default=0.0)
    highest = max(highest, minimum)
    tolerance = 1e-12  # for rounding errors
    if base == 10.0:
        power = 10.0 ** math.floor(math.log10(highest))
        steps: tuple[float, ...] = (1, 2, 5, 10)
    else:
        power = 1024.0 ** math.floor(math.log(highest, 1024) + tolerance)
        steps = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1024)

    for step in steps:
        if step * power >= highest * (1 - tolerance):
            return step * power
    return steps[-1] * power


def axis_labels(low: float, high: float, rows: int, name: Callable[[float], str], binary: bool = False) -> list[str]:
    """Return the label of each row of a vertical axis, top first. `name` formats a value.

    The labels are round values at least three rows apart. The rows between them get empty strings.
    """
    labels = [""] * rows
    if rows <= 0:
        return labels
    if rows == 1:
        return [name(high)]
    max_labels = 1 + max(1, (rows - 1) // 3)
    for value in tick_values(low, high, max_labels, binary):
        labels[row_of(value, rows, low, high)] = name(value)
    return labels


@dataclass(frozen=True, slots=True)
class Scale:
    """A linear or logarithmic range of values."""

    low: float
    high: float
    log: bool = False

    def share(self, value: float) -> float:
        """The position of a value, clamped to 0..1."""
        if self.high <= self.low or value <= self.low:
            return 0.0
        if value >= self.high:
            return 1.0
        if self.log:
            return math.log(value / self.low) / math.log(self.high / self.low)
        return (value - self.low) / (self.high - self.low)

    def step(self, value: float) -> int:
        """The step of a value, 0 to STEPS - 1."""
        return min(STEPS - 1, int(self.share(value) * STEPS))

    def edge(self, step: int) -> float:
        """The value at which a step begins."""
        share = step / STEPS
        if self.log:
            return self.low * math.pow(self.high / self.low, share)
        return self.low + (self.high - self.low) * share
