"""Draw curves over time as styled text, for the dashboard and `gridtui history --plot`.

Time is divided into buckets of equal length, and one cell of the terminal holds two buckets. A track has the mean and
the peak of each bucket, or NaN where there is no value. A span is a text and its role; the role decides the colour.
Presence tells whether a node was up, down or not watched. A mark is an event, such as a reboot, on the time axis.

A `Presence` with a higher value is worse. A window has `length` buckets of `step` seconds, from `since` to `until`, and
`window.locate(time)` is the index of the bucket that contains a time.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import filterfalse, groupby

from ...monitor.history import Presence
from ...monitor.timeline import Mark, MarkKind, Timeline, Track, Window
from . import braille
from .braille import Scale
from .text import LOST, UNKNOWN, Span, StyledText, fit, plain, total_width, width

LABEL_WIDTH = 8
MARGIN = LABEL_WIDTH + 2
"""Cells of a plot's width that hold no values."""
LETTER_SPACING = 26
"""Cells between repetitions of a curve's letter."""
MIN_LOSS = 1.0
"""The percentage of lost pings from which a cell is marked. In a long range, nearly every cell has lost one."""

MARKS: Mapping[MarkKind, Span] = {
    MarkKind.REBOOT: ("↻", "warning"),
    MarkKind.ALERT: ("!", "critical"),
    MarkKind.JOB: ("▸", "accent"),
}
PRESENCE: Mapping[Presence, Span] = {
    Presence.UNSEEN: ("·", "faint"),
    Presence.UP: ("─", "faint"),
    Presence.OFF: ("z", "dim"),
    Presence.DOWN: (LOST, "critical"),
}
PRESENCE_LABELS = {Presence.DOWN: "down", Presence.OFF: "off as planned", Presence.UNSEEN: "nobody watched"}
_MINUTE = 60
_HOUR = 3600
_DAY = 86400
_TICKS = (
    10,
    30,
    *(minutes * _MINUTE for minutes in (1, 2, 5, 10, 15, 30)),
    *(hours * _HOUR for hours in (1, 2, 3, 6, 12)),
    *(days * _DAY for days in (1, 2, 7, 14, 28, 91)),
)
"""The possible seconds between two labels of the time axis."""
_MONDAY = 4 * _DAY
"""The first Monday in Unix time. Ticks count from here, so that weekly ones fall on Mondays."""
_FRAME_LINES = 3
"""The lines of a plot that hold no values: the title, the baseline and the times."""
_PEAK_ROLE = "flow0"
"""A muted colour, which sets the peaks of a single curve apart from its filled area."""
_CURSOR_ROLE = "match"
"""Inverted text, as for a match of a search."""
_ALL_LOST = math.inf
"""Stands for the value of a period in which every ping was lost."""
_LEGEND_LAYOUTS = (
    ("name", "value", "peak"),
    ("name", "value"),
    ("value",),
    ("name",),
)
"""What a legend shows of each curve. The first layout that fits is used."""


@dataclass(frozen=True, slots=True)
class Curve:
    """One line of a plot, with its name for the legend."""

    name: str
    track: Track
    role: str = "bar"
    letter: str = ""
    """Identifies the curve without colour. A legend leaves it out beside a name of which it is the initial."""
    loss: Sequence[float] = ()
    """The percentage of lost pings in each bucket."""


@dataclass(frozen=True, slots=True)
class TimeAxis:
    """The horizontal axis that all plots of a screen share."""

    window: Window
    presence: Sequence[Presence] = ()
    """By bucket; empty if it does not apply."""
    marks: Sequence[Mark] = ()
    cursor: float | None = None

    def locate_cursor(self, split: int = 2) -> slice | None:
        """Return the buckets of the cursor's cell, or None if no cursor is in view. A cell has `split` buckets."""
        if self.cursor is None:
            return None
        cell = self.window.locate(self.cursor) // split
        first_bucket = cell * split
        if 0 <= first_bucket < self.window.length:
            return slice(first_bucket, first_bucket + split)
        return None


@dataclass(frozen=True, slots=True)
class Chart:
    """The title and the scale of a plot."""

    title: str
    form: Callable[[float | None], str]
    """Formats a value with its unit."""
    high: float | None = None
    """The top of the scale. Without it, that is a round number above the values and `least`."""
    least: float = 1.0
    binary: bool = False
    """Whether the values are bytes, whose labels should be round in units of 1024."""
    scale: Callable[[Sequence[float]], Scale] | None = None
    """Derives a logarithmic scale from the values instead."""
    latest: float = 301.0
    """Seconds of the longest range whose legend has the latest value, instead of the mean and the peak."""

    def draw(
        self, curves: Sequence[Curve], axis: TimeAxis, cells: int, height: int, note: str = ""
    ) -> list[list[Span]]:
        """Draw the plot as `height` lines of `cells` cells. If there is no room for values, draw only the title.

        A single curve is filled. Dots above a curve lead to its peaks. `note` is shown if there are no values.
        """
        heading = self.title[:1].upper() + self.title[1:]
        title = [(f" {heading}", "title")]
        title += self._format_legend(curves, axis, cells - 1 - width(self.title))
        rule = "─" * (cells - total_width(title) - 2)
        lines = [[*title, (f" {rule}", "track")]]
        if height <= _FRAME_LINES:
            return lines

        lines += self._draw_body(curves, axis, height - _FRAME_LINES, note)
        baseline, times = draw_axis(axis)
        lines.append([(" " * LABEL_WIDTH + "└", "track"), *baseline])
        lines.append([(" " * (LABEL_WIDTH + 1) + times, "faint")])
        return lines

    def _format_legend(self, curves: Sequence[Curve], axis: TimeAxis, space: int) -> list[Span]:
        """Format the name, value and peak of each curve. Drop peaks, then names, then values until the legend fits."""
        # The order of `curves` can change, because a selected curve is drawn last. The legend keeps one order.
        by_letter = sorted(curves, key=lambda curve: curve.letter)
        readings = [self._format_reading(curve, axis) for curve in by_letter]

        legend: list[Span] = []
        for layout in _LEGEND_LAYOUTS:
            legend = []
            for curve, (value, peak) in zip(by_letter, readings, strict=True):
                legend += _format_legend_entry(curve, value, peak, layout, is_alone=len(curves) == 1)
            if total_width(legend) <= space:
                break
        return legend

    def _format_reading(self, curve: Curve, axis: TimeAxis) -> tuple[str, str]:
        """Return the value and the peak of a curve for the legend. The peak is empty if it adds nothing."""
        value, peak = read_curve(curve, axis, self.latest)
        value_text = "lost" if value == _ALL_LOST else self.form(value)
        peak_text = self.form(peak)
        if peak_text in (value_text, UNKNOWN):
            return value_text, ""
        return value_text, f" ↑{peak_text}"

    def _draw_body(self, curves: Sequence[Curve], axis: TimeAxis, rows: int, note: str) -> list[list[Span]]:
        """Draw the lines between the title and the baseline: the labels of the scale, and the curves."""
        known: list[float] = []  # all values but NaN
        for curve in curves:
            known += filterfalse(math.isnan, curve.track.means)
            known += filterfalse(math.isnan, curve.track.peaks)

        if not known:
            high = 1.0  # any scale will do
            labels = [""] * rows
        elif self.scale:
            scale = self.scale(known)
            base = 32.0 if self.binary else 10.0  # every second power of 32 is a unit of bytes: 1K, 32K, 1M
            labels = _label_powers(scale, rows, self.form, base)
            # The canvas is linear. So it gets each value's position on the logarithmic scale, from 0 to 1.
            curves = [_apply_scale(curve, scale) for curve in curves]
            high = 1.0
        else:
            high = self.high or braille.ceiling(known, minimum=self.least, base=1024.0 if self.binary else 10.0)
            labels = braille.axis_labels(0.0, high, rows, self.form, self.binary)

        canvas = _Canvas(columns=axis.window.length // 2, rows=rows, high=high)
        canvas.draw_curves(curves)
        canvas.draw_signs(curves)
        if not known:
            canvas.draw_note(note)

        cursor = axis.locate_cursor()
        cursor_column = cursor.start // 2 if cursor else None
        body = []
        for y, label in enumerate(labels):
            edge = "┤" if label else "│"
            margin = [(fit(label, LABEL_WIDTH, right=True), "faint"), (edge, "track")]
            body.append(margin + canvas.format_row(y, cursor_column))
        return body


class _Canvas:
    """The cells of a plot that hold its values, on a scale from 0 to `high`.

    Each cell has braille dots, or a glyph such as a letter that covers them.
    """

    def __init__(self, columns: int, rows: int, high: float) -> None:
        self._columns = columns
        self._rows = rows
        self._high = high
        self._dots = [[0] * columns for _ in range(rows)]
        self._roles = [["track"] * columns for _ in range(rows)]
        self._glyphs: list[dict[int, Span]] = [{} for _ in range(rows)]
        """The glyphs of each row, by column."""

    def draw_curves(self, curves: Sequence[Curve]) -> None:
        """Draw the peaks of all curves, and then their means on top. A single curve is filled."""
        is_alone = len(curves) == 1
        for curve in curves:
            means, peaks = curve.track
            grid = braille.draw_peaks(means, peaks, self._columns, self._rows, self._high, fill=is_alone)
            self._add_dots(grid, _PEAK_ROLE if is_alone else curve.role)
        for curve in curves:
            grid = braille.draw_curve(curve.track.means, self._columns, self._rows, 0.0, self._high, fill=is_alone)
            self._add_dots(grid, curve.role)

    def _add_dots(self, grid: braille.DotGrid, role: str) -> None:
        """Add the dots of a grid. A cell has only one colour, so it takes the role of the dots that came last."""
        for y, row in enumerate(grid):
            if not any(row):
                continue
            for x, bits in enumerate(row):
                if bits:
                    self._dots[y][x] |= bits
                    self._roles[y][x] = role

    def draw_signs(self, curves: Sequence[Curve]) -> None:
        """Put each curve's letter on its line, and a sign into the lowest row wherever it lost pings."""
        for number, curve in enumerate(curves):
            if curve.letter:
                for x, value in _place_letters(curve.track.means, number, len(curves)):
                    y = braille.row_of(value, self._rows, 0.0, self._high)
                    self._glyphs[y][x] = (curve.letter, curve.role)

            # If there are curves with letters, the colour tells whose pings were lost.
            loss_role = curve.role if curve.letter else "critical"
            for bucket, loss in enumerate(curve.loss):
                if loss >= MIN_LOSS:
                    self._glyphs[-1][bucket // 2] = (LOST, loss_role)

    def draw_note(self, note: str) -> None:
        """Write a text into the middle, unless there are signs of lost pings."""
        has_lost_pings = bool(self._glyphs[-1])  # their signs are in the lowest row
        if has_lost_pings:
            return
        centred = fit(note.center(self._columns), self._columns)
        self._glyphs[self._rows // 2] = {x: (char, "faint") for x, char in enumerate(centred)}

    def format_row(self, y: int, cursor_column: int | None) -> list[Span]:
        """Return one row as styled text. The cursor is a vertical line behind the curves."""
        chars = list(braille.row_text(self._dots[y]))
        roles = self._roles[y].copy()
        for x, (char, role) in self._glyphs[y].items():
            chars[x] = char
            roles[x] = role
        if cursor_column is not None:
            if chars[cursor_column] == " ":
                chars[cursor_column] = "│"
            roles[cursor_column] = "strong"
        return join_cells(chars, roles)


def _apply_scale(curve: Curve, scale: Scale) -> Curve:
    """Return a copy of a curve whose values are positions on a scale, from 0 to 1. NaN stays NaN."""

    def convert(values: Sequence[float]) -> list[float]:
        return [value if math.isnan(value) else scale.share(value) for value in values]

    return replace(curve, track=Track(convert(curve.track.means), convert(curve.track.peaks)))


def find_initial(name: str) -> str:
    """Return the letter that suggests a curve's name: `r` for `read`, `p` for `/var/lib/postgresql`, `/` for `/`."""
    _, _, last_part = name.rpartition("/")
    return (last_part or name)[:1].lower()


def _format_legend_entry(curve: Curve, value: str, peak: str, layout: Sequence[str], is_alone: bool) -> list[Span]:
    """Format one curve of a legend, with the parts that `layout` names. Without its name, it gets its letter."""
    label = curve.letter
    if "name" in layout and curve.name:
        needs_letter = curve.letter not in ("", find_initial(curve.name))
        label = f"{curve.letter} {curve.name}" if needs_letter else curve.name
    if "value" not in layout:
        value = ""
    if "peak" not in layout:
        peak = ""

    if label:
        return [(f"  {label} ", curve.role), (value, "strong"), (peak, "dim")]
    # Without a label, only the colour tells which of several curves the value belongs to.
    value_role = "strong" if is_alone else curve.role
    return [(" ", curve.role), (value, value_role), (peak, "dim")]


def read_curve(curve: Curve, axis: TimeAxis, latest: float) -> tuple[float, float]:
    """Return the (value, peak) that a legend shows. The value is infinite if there are only lost pings.

    With a cursor, these are the mean and the peak of its cell. Otherwise they cover the whole range. But if the range
    is at most `latest` seconds long, the value is the newest one, and the peak is NaN.
    """
    window = axis.window
    buckets = axis.locate_cursor()
    shows_newest = False
    if buckets is None:
        shows_newest = window.length * window.step <= latest
        buckets = _find_newest_bucket(curve, window.length) if shows_newest else slice(None)

    mean, peak = curve.track.summarise(buckets)
    if math.isnan(mean) and any(loss >= MIN_LOSS for loss in curve.loss[buckets]):
        return _ALL_LOST, math.nan
    if shows_newest:
        return mean, math.nan
    return mean, peak


def _find_newest_bucket(curve: Curve, length: int) -> slice:
    """Return the newest of the last three buckets that has a value or a loss. If none has, the slice is empty.

    The very last bucket is not enough, because the last cell reaches into the future.
    """
    for index in (length - 1, length - 2, length - 3):
        bucket = slice(index, index + 1)
        values = (*curve.track.means[bucket], *curve.loss[bucket])
        if any(not math.isnan(value) for value in values):
            return bucket
    return slice(0, 0)


def draw_axis(axis: TimeAxis, split: int = 2) -> tuple[list[Span], str]:
    """Return the baseline with outages and marks, and the clock times that go below it. A cell has `split` buckets."""
    window = axis.window
    presence = axis.presence or [Presence.UP] * window.length
    # Each cell gets the sign of its worst bucket.
    cells = [PRESENCE[max(presence[first : first + split])] for first in range(0, window.length, split)]

    times = ""
    for x, label in list_ticks(window.since, window.step * split, len(cells)):
        centred_start = x - len(label) // 2
        start = max(0, min(centred_start, len(cells) - len(label)))
        if times and start <= len(times):
            continue  # it would touch the previous label
        times = times.ljust(start) + label
        if cells[x] == PRESENCE[Presence.UP]:  # a tick does not hide an outage or a gap
            cells[x] = ("┬", "faint")

    _add_marks(cells, axis, split)

    cursor = axis.locate_cursor(split)
    if cursor:
        x = cursor.start // split
        char, _ = cells[x]
        cells[x] = (char, _CURSOR_ROLE)

    chars, roles = zip(*cells, strict=True)
    return join_cells(chars, roles), times[: len(cells)]


def _add_marks(cells: list[Span], axis: TimeAxis, split: int) -> None:
    """Put the marks into the cells of a baseline. If several share a cell, the most important overwrites the others."""
    kinds = list(MarkKind)  # the most important comes first
    most_important_last = sorted(axis.marks, key=lambda mark: kinds.index(mark.kind), reverse=True)
    for mark in most_important_last:
        x = axis.window.locate(mark.time) // split
        if not 0 <= x < len(cells):
            continue
        if mark.kind is MarkKind.JOB and cells[x] == PRESENCE[Presence.DOWN]:
            continue  # a job does not hide an outage
        cells[x] = MARKS[mark.kind]


def list_ticks(since: float, step: float, cells: int) -> list[tuple[int, str]]:
    """Return (cell, label) for each cell of a time axis that contains a round local time.

    The axis begins at the time `since`, and has `cells` cells of `step` seconds.
    """
    gap = _choose_tick_gap(step)
    ticks = []
    for x in range(cells):
        cell_start = since + x * step
        # Count in local time and from a Monday, so that the multiples of `gap` are round times for the user.
        local_start = cell_start + time.localtime(cell_start).tm_gmtoff - _MONDAY
        next_tick = math.ceil(local_start / gap) * gap
        if next_tick < local_start + step:
            ticks.append((x, _format_tick(next_tick + _MONDAY, gap)))
    return ticks


def _choose_tick_gap(step: float) -> int:
    """Return the fewest seconds between two ticks that leave room for their labels, if a cell has `step` seconds."""
    for gap in _TICKS:
        label_cells = 10 if gap < _MINUTE else 8  # a label with seconds is longer
        if gap >= step * label_cells:
            return gap
    return _TICKS[-1]


def _format_tick(local_time: int, gap: int) -> str:
    """Format a tick as precisely as the `gap` between ticks needs. `local_time` includes the time zone's offset."""
    if gap > _DAY:
        form = "%b %-d"  # Nov 22
    elif local_time % _DAY == 0:
        form = "%a %-d"  # Sun 22
    elif gap < _MINUTE:
        form = "%H:%M:%S"
    else:
        form = "%H:%M"
    return time.strftime(form, time.gmtime(local_time))


def join_cells(chars: Sequence[str], roles: Sequence[str]) -> list[Span]:
    """Join neighbouring cells with the same role into spans.

    A blank cell joins the span before it, whatever its role, because fewer spans paint faster.
    """
    span_roles = []
    role = "track"
    for char, cell_role in zip(chars, roles, strict=True):
        if char != " ":
            role = cell_role
        span_roles.append(role)

    text = "".join(chars)
    spans = []
    start = 0
    for role, group in groupby(span_roles):
        end = start + len(list(group))
        spans.append((text[start:end], role))
        start = end
    return spans


def describe_period(
    timeline: Timeline, axis: TimeAxis, nodes: Sequence[str], now: float, selected: str | None = None
) -> list[StyledText]:
    """Describe the plotted period, as the chunks of one line.

    They give the availability of the nodes and of the selected one, the share of the time that was watched, and the
    meaning of the signs on the axis.
    """
    subjects = [("", nodes)]
    if selected and len(nodes) > 1:
        subjects.append((f"{plain(selected)} ", [selected]))
    chunks: list[StyledText] = []
    for label, names in subjects:
        percent = timeline.measure_availability(names)
        if percent is not None:
            chunks.append(((f"{label}up ", "dim"), (format_availability(percent), "text")))

    # `count_seconds` adds up the nodes' watched time for each presence. Take the mean of all nodes.
    watched_seconds = sum(timeline.count_seconds(nodes).values()) / max(1, len(nodes))
    past_seconds = min(now, axis.window.until) - axis.window.since
    watched_percent = 100 * watched_seconds / max(1.0, past_seconds)
    if watched_percent < 99:
        share = "<1%" if 0 < watched_percent < 1 else f"{watched_percent:.0f}%"
        chunks.append((("watched ", "dim"), (share, "text")))

    return chunks + _explain_signs(axis, now)


def _explain_signs(axis: TimeAxis, now: float) -> list[StyledText]:
    """Return each sign that occurs on the baseline, together with its meaning."""
    # The axis reaches into the future, which nobody has watched. So UNSEEN needs explaining only if it is in the past.
    in_past = set(axis.presence[: axis.window.locate(now)])
    presences = in_past | (set(axis.presence) - {Presence.UNSEEN})
    kinds = {mark.kind for mark in axis.marks}

    signs = [(PRESENCE[presence], label) for presence, label in PRESENCE_LABELS.items() if presence in presences]
    signs += [(sign, str(kind)) for kind, sign in MARKS.items() if kind in kinds]
    return [explain_sign(sign, label) for sign, label in signs]


def explain_sign(sign: Span, meaning: str) -> StyledText:
    return sign, (f" {meaning}", "faint")


def format_availability(percent: float | None) -> str:
    """Format an availability, such as `100%`, `99.95%` or `87.2%`. It rounds down, so that an outage always shows."""
    if percent is None:
        return UNKNOWN
    if percent in (0, 100):
        digits = 0
    elif percent > 99:
        digits = 2
    else:
        digits = 1
    rounded_down = math.floor(percent * 10**digits) / 10**digits
    return f"{rounded_down:.{digits}f}%"


def _place_letters(values: Sequence[float], number: int, count: int) -> list[tuple[int, float]]:
    """Return the places, as (column, value), at which the letter of curve `number` of `count` curves is drawn.

    The letter repeats from the newest value backwards. Each curve has another offset, so that letters do not collide.
    """
    # `value == value` is a fast way to skip NaN, which is the only value that is not equal to itself.
    points = [(bucket // 2, value) for bucket, value in enumerate(values) if value == value]
    newest_first = points[::-2]  # take only every second point, because a column has two buckets
    offset = number * max(2, LETTER_SPACING // count)
    places = newest_first[offset::LETTER_SPACING]
    return places or newest_first[:1]  # a curve that is shorter than its offset gets one letter, at its end


def _label_powers(scale: Scale, rows: int, form: Callable[[float | None], str], base: float) -> list[str]:
    """Return the label of each row on a logarithmic scale: one per power of `base`, or fewer if space is short."""
    ratio = scale.high / scale.low
    # A step leads from one label to the next. For example, the labels 1, 10, 100 and 1000 have three steps.
    steps = max(1, round(math.log(ratio, base)))
    max_steps = max(1, (rows - 1) // 2)  # leave an empty row between two labels
    while steps > max_steps:
        if steps % 2 == 0:
            steps //= 2  # drop every second label
        else:
            steps = 1  # an odd number cannot be halved, so label only the bottom and the top

    labels = [""] * rows
    for step in range(steps + 1):
        share = step / steps
        value = scale.low * math.pow(ratio, share)
        rounded = float(f"{value:.6g}")  # 999.9999999 becomes 1000
        labels[braille.row_of(share, rows, low=0.0, high=1.0)] = form(rounded)
    return labels
