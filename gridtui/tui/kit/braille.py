"""Scales, axes and curves for plots. A braille cell has two columns and four rows of dots."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

_ROUND = (1.0, 2.0, 2.5, 5.0)
# The bit of each dot in a braille cell (Unicode block 2800), by row from the top and column.
_BITS = ((0x01, 0x08), (0x02, 0x10), (0x04, 0x20), (0x40, 0x80))
DotGrid = list[list[int]]
"""Rows of cells, top first. Each cell is a bit mask of dots."""
_CHARS = " " + "".join(chr(0x2800 | bits) for bits in range(1, 256))
STEPS = 7
"""The number of steps of a scale. Each has its own glyph and shade."""


def tick_values(low: float, high: float, limit: int, binary: bool = False) -> list[float]:
    """A limited number of round values from `low` to `high`, always including both. `binary` rounds in powers of 1024."""
    extent = high - low
    for parts in (10, 8, 5, 4, 3, 2):
        if parts < limit and _is_round(extent / parts, binary):
            return [low + extent * part / parts for part in range(parts + 1)]
    return [low, high]


def _is_round(value: float, binary: bool) -> bool:
    if value <= 0 or value == math.inf:
        return False
    if binary:
        value /= math.pow(1024.0, math.floor(math.log(value, 1024) + 1e-9))
        if math.log2(value) % 1 == 0:
            return True
    mantissa = value / math.pow(10.0, math.floor(math.log10(value) + 1e-9))
    return any(abs(mantissa - step) < 1e-6 * step for step in _ROUND)


def draw_curve(values: Sequence[float], width: int, rows: int, low: float, high: float, fill: bool = False) -> DotGrid:
    """Draw the latest values right-aligned, one per dot column.

    NaN leaves a gap. `fill` also fills the area below the line. Values are clamped to `low`..`high`.
    """
    grid: DotGrid = [[0] * width for _ in range(rows)]
    dots_x = width * 2
    dots_y = rows * 4
    recent = values[-dots_x:] if dots_x > 0 else ()
    top = dots_y - 1
    if top < 0:
        return grid
    span = high - low
    start = dots_x - len(recent)
    before: int | None = None
    for offset, value in enumerate(recent):
        if value != value:  # NaN
            before = None
            continue
        # Clamp before scaling, or the product may overflow.
        y = top - round((min(max(value, low), high) - low) / span * top) if span > 0 else top
        x = start + offset
        cell = x >> 1
        column = x & 1
        if fill:
            first = y
            last = top
        elif before is None or before == y:
            first = last = y
        elif before < y:
            first = before + 1
            last = y
        else:
            first = y
            last = before - 1
        for dot in range(first, last + 1):
            grid[dot >> 2][cell] |= _BITS[dot & 3][column]
        before = y
    return grid


def draw_peaks(
    means: Sequence[float], peaks: Sequence[float], width: int, rows: int, high: float, fill: bool
) -> DotGrid:
    """Draw every second dot from each peak down to its mean. Without `fill`, stop at the height of the neighbouring peaks."""
    grid: DotGrid = [[0] * width for _ in range(rows)]
    top = rows * 4 - 1
    for x, (mean, peak) in enumerate(zip(means[: 2 * width], peaks, strict=False)):
        if peak > mean:
            foot = mean if fill else max(mean, *peaks[max(0, x - 1) : x], *peaks[x + 1 : x + 2], mean)
            first, last = (top - round(min(max(value, 0.0), high) / high * top) for value in (peak, foot))
            for dot in range(first, max(first + 1, last), 2):
                grid[dot >> 2][x >> 1] |= _BITS[dot & 3][x & 1]
    return grid


def row_text(row: Sequence[int]) -> str:
    return "".join([_CHARS[bits] for bits in row])


def row_of(value: float, rows: int, low: float, high: float) -> int:
    """The row of cells, from the top, in which `curve` draws a value."""
    top = rows * 4 - 1
    if high <= low:
        return rows - 1
    return (top - round((min(max(value, low), high) - low) / (high - low) * top)) >> 2


def ceiling(values: Sequence[float], minimum: float = 1.0, base: float = 10.0) -> float:
    """A round upper bound of `values` and the minimum: 1, 2 or 5 times a power of ten, or of 1024 in binary units."""
    highest = max((value for value in values if value == value), default=0.0)
    highest = max(highest, minimum)
    if base == 10.0:
        power = 10.0 ** math.floor(math.log10(highest))
        steps: tuple[float, ...] = (1, 2, 5, 10)
    else:
        power = 1024.0 ** math.floor(math.log(highest, 1024) + 1e-12)
        steps = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1024)
    return next((step * power for step in steps if step * power >= highest * (1 - 1e-12)), steps[-1] * power)


def axis_labels(low: float, high: float, rows: int, name: Callable[[float], str], binary: bool = False) -> list[str]:
    """The label of each row, top first: round values at least three rows apart, and empty strings between them."""
    labels = [""] * rows
    if rows <= 0:
        return labels
    if rows == 1:
        return [name(high)]
    for value in tick_values(low, high, 1 + max(1, (rows - 1) // 3), binary):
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
