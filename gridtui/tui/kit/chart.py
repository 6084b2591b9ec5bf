"""Draw curves over time as styled text, for the dashboard and `gridtui history --plot`. A cell holds two buckets of a timeline."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby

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
_DAY = 86400
_TICKS = (30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200, *(_DAY * n for n in (1, 2, 7, 14, 28, 91)))
_MONDAY = 4 * _DAY


@dataclass(frozen=True, slots=True)
class Curve:
    name: str
    track: Track
    role: str = "bar"
    letter: str = ""
    """Identifies the curve without colour."""
    loss: Sequence[float] = ()
    """The percentage of lost pings in each bucket."""


@dataclass(frozen=True, slots=True)
class TimeAxis:
    """What all plots of a screen share."""

    window: Window
    presence: Sequence[Presence] = ()
    """By bucket; empty if it does not apply."""
    marks: Sequence[Mark] = ()
    cursor: float | None = None

    def locate_cursor(self, split: int = 2) -> slice | None:
        """Return the buckets of the cursor's cell."""
        at = -1 if self.cursor is None else self.window.locate(self.cursor) // split * split
        return slice(at, at + split) if 0 <= at < self.window.length else None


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
    scale: Callable[[Sequence[float]], Scale] | None = None
    """Derives a logarithmic scale from the values instead."""
    latest: float = 301.0
    """Seconds of the longest range whose legend has the latest value, instead of the mean and the peak."""

    def draw(
        self, curves: Sequence[Curve], axis: TimeAxis, cells: int, height: int, note: str = ""
    ) -> list[list[Span]]:
        """Return `height` lines. A single curve is an area. Dots above a curve lead to its peaks. `note` stands in for missing values."""
        title = [(f" {self.title[:1].upper()}{self.title[1:]}", "title")]
        title += self._format_legend(curves, axis, cells - 1 - width(self.title))
        lines = [[*title, (" " + "─" * (cells - total_width(title) - 2), "track")]]
        if height > 3:
            lines += self._draw_body(curves, axis, height - 3, note)
            baseline, labels = draw_axis(axis)
            lines += [[(" " * LABEL_WIDTH + "└", "track"), *baseline], [(" " * (LABEL_WIDTH + 1) + labels, "faint")]]
        return lines

    def _format_legend(self, curves: Sequence[Curve], axis: TimeAxis, space: int) -> list[Span]:
        """Drop peaks, then names, then values until the legend fits."""
        rows = []
        for curve in sorted(curves, key=lambda curve: curve.letter):  # the drawing order changes
            value, peak = read_curve(curve, axis, self.latest)
            text = "lost" if value == math.inf else self.form(value)
            rows.append((curve, text, f" ↑{self.form(peak)}" if self.form(peak) not in (text, UNKNOWN) else ""))
        parts: list[Span] = []
        for has_peak, has_name, has_value in ((1, 1, 1), (0, 1, 1), (0, 0, 1), (0, 1, 0)):
            parts = []
            for curve, text, more in rows:
                name = " ".join(filter(None, (curve.letter, curve.name))) if has_name else curve.letter
                parts += [
                    (f"  {name} " if name else " ", curve.role),
                    (text * has_value, "strong" if name or not rows[1:] else curve.role),
                    (more * has_peak, "dim"),
                ]
            if total_width(parts) <= space:
                break
        return parts

    def _draw_body(self, curves: Sequence[Curve], axis: TimeAxis, rows: int, note: str) -> list[list[Span]]:
        columns = axis.window.length // 2
        cursor = axis.locate_cursor()
        known = [value for curve in curves for series in curve.track for value in series if value == value]
        high, share, labels = 1.0, None, [""] * rows
        if known and self.scale:
            scale = self.scale(known)
            share = scale.share
            labels = _label_powers(scale, rows, self.form, 32.0 if self.binary else 10.0)
        elif known:
            high = self.high or braille.ceiling(known, self.least, 1024.0 if self.binary else 10.0)
            labels = braille.axis_labels(0.0, high, rows, self.form, self.binary)
        dots = [[0] * columns for _ in range(rows)]
        roles = [["track"] * columns for _ in range(rows)]
        glyphs: list[dict[int, Span]] = [{} for _ in range(rows)]
        lines = []
        peaks = []
        for number, curve in enumerate(curves):
            means, tops = ([share(v) if v == v else v for v in series] if share else series for series in curve.track)
            peaks.append(
                (
                    braille.draw_peaks(means, tops, columns, rows, high, not curves[1:]),
                    curve.role if curves[1:] else "flow0",
                )
            )
            lines.append((braille.draw_curve(means, columns, rows, 0.0, high, len(curves) == 1), curve.role))
            for x, value in _place_letters(means, number, len(curves)) if curve.letter else ():
                glyphs[braille.row_of(value, rows, 0.0, high)][x] = curve.letter, curve.role
            for at in (at for at, loss in enumerate(curve.loss) if loss >= MIN_LOSS):
                glyphs[-1][at // 2] = LOST, curve.role if curve.letter else "critical"
        for grid, role in (*peaks, *lines):  # a cell has only one colour: the last one
            for y, row in enumerate(grid):
                for x in (x for x, bits in enumerate(row) if bits) if any(row) else ():
                    dots[y][x] |= row[x]
                    roles[y][x] = role
        if not known and not glyphs[-1]:
            glyphs[rows // 2] = {x: (char, "faint") for x, char in enumerate(fit(note.center(columns), columns))}
        body = []
        for y in range(rows):
            chars = list(braille.row_text(dots[y]))
            for x, (char, role) in glyphs[y].items():
                chars[x] = char
                roles[y][x] = role
            if cursor:
                x = cursor.start // 2
                chars[x] = "│" if chars[x] == " " else chars[x]
                roles[y][x] = "strong"
            label = [(fit(labels[y], LABEL_WIDTH, right=True), "faint"), ("┤" if labels[y] else "│", "track")]
            body.append(label + join_cells(chars, roles[y]))
        return body


def read_curve(curve: Curve, axis: TimeAxis, latest: float) -> tuple[float, float]:
    """Return the value that a legend shows, infinite for lost pings, and its peak."""
    window = axis.window
    buckets = axis.locate_cursor()
    is_latest = not buckets and window.length * window.step <= latest
    if is_latest:
        newest = range(window.length - 1, window.length - 4, -1)  # the last cell reaches into the future
        at = next(
            (at for at in newest if any(v == v for v in (*curve.track.means[at : at + 1], *curve.loss[at : at + 1]))),
            -1,
        )
        buckets = slice(at, at + 1)
    mean, peak = curve.track.summarise(buckets or slice(None))
    if mean != mean and any(loss >= MIN_LOSS for loss in curve.loss[buckets or slice(None)]):
        return math.inf, math.nan
    return mean, math.nan if is_latest else peak


def draw_axis(axis: TimeAxis, split: int = 2) -> tuple[list[Span], str]:
    """Return the baseline with outages and marks, and the clock times that go below it. A cell has `split` buckets."""
    window = axis.window
    presence = axis.presence or [Presence.UP] * axis.window.length
    cells = [PRESENCE[max(presence[at : at + split])] for at in range(0, window.length, split)]
    labels = ""
    for x, label in list_ticks(window.since, window.step * split, len(cells)):
        start = max(0, min(x - len(label) // 2, len(cells) - len(label)))
        if start > len(labels) or not labels:
            labels = labels.ljust(start) + label
            cells[x] = ("┬", "faint") if cells[x] == PRESENCE[Presence.UP] else cells[x]
    for mark in sorted(axis.marks, key=lambda mark: list(MarkKind).index(mark.kind), reverse=True):
        x = window.locate(mark.time) // split
        if 0 <= x < len(cells) and (mark.kind is not MarkKind.JOB or cells[x] != PRESENCE[Presence.DOWN]):
            cells[x] = MARKS[mark.kind]
    cursor = axis.locate_cursor(split)
    if cursor:
        cells[cursor.start // split] = cells[cursor.start // split][0], "match"
    return join_cells(*zip(*cells, strict=True)), labels[: len(cells)]


def list_ticks(since: float, step: float, cells: int) -> list[tuple[int, str]]:
    """Return the cells of `step` seconds that contain a round local time, with their labels."""
    gap = next((gap for gap in _TICKS if gap >= step * (10 if gap < 60 else 8)), _TICKS[-1])
    ticks = []
    for x in range(cells):
        begin = since + x * step
        local = begin + time.localtime(begin).tm_gmtoff - _MONDAY
        tick = math.ceil(local / gap) * gap
        if tick < local + step:
            form = "%b %-d" if gap > _DAY else "%a %-d" if not tick % _DAY else "%H:%M:%S" if gap < 60 else "%H:%M"
            ticks.append((x, time.strftime(form, time.gmtime(tick + _MONDAY))))
    return ticks


def join_cells(chars: Sequence[str], roles: Sequence[str]) -> list[Span]:
    """Blank cells join the previous span: fewer spans paint faster."""
    role = "track"
    owners = [role := role if char == " " else cell_role for char, cell_role in zip(chars, roles, strict=True)]
    spans = []
    text = "".join(chars)
    start = 0
    for role, group in groupby(owners):
        spans.append((text[start : (start := start + len(list(group)))], role))
    return spans


def describe_period(
    timeline: Timeline, axis: TimeAxis, nodes: Sequence[str], now: float, selected: str | None = None
) -> list[StyledText]:
    """The availability of the nodes and of the selected one, the share that was watched, and the signs on the axis."""
    chunks: list[StyledText] = []
    for label, names in (("", nodes), *([(f"{plain(selected)} ", [selected])] if selected and nodes[1:] else ())):
        percent = timeline.measure_availability(names)
        if percent is not None:
            chunks.append(((f"{label}up ", "dim"), (format_availability(percent), "text")))
    watched = sum(timeline.count_seconds(nodes).values()) / max(1, len(nodes))
    share = 100 * watched / max(1.0, min(now, axis.window.until) - axis.window.since)
    if share < 99:
        chunks.append((("watched ", "dim"), ("<1%" if 0 < share < 1 else f"{share:.0f}%", "text")))
    shown = set(axis.presence[: axis.window.locate(now)])
    kinds = {mark.kind for mark in axis.marks}
    shown |= set(axis.presence) - {Presence.UNSEEN}  # nobody has watched the future
    signs = [(PRESENCE[presence], label) for presence, label in PRESENCE_LABELS.items() if presence in shown]
    signs += [(sign, str(kind)) for kind, sign in MARKS.items() if kind in kinds]
    return chunks + [(sign, (f" {label}", "faint")) for sign, label in signs]


def format_availability(percent: float | None) -> str:
    """`100%`, `99.95%`, `87.2%`. An outage is never rounded away."""
    if percent is None:
        return UNKNOWN
    digits = 0 if percent in (0, 100) else 2 if percent > 99 else 1
    return f"{math.floor(percent * 10**digits) / 10**digits:.{digits}f}%"


def _place_letters(values: Sequence[float], number: int, count: int) -> list[tuple[int, float]]:
    """Return cells and values for the letter of a curve. They repeat from its newest value, with a different offset for each curve."""
    cells = [(at // 2, value) for at, value in enumerate(values) if value == value][::-2]
    return cells[number * max(2, LETTER_SPACING // count) :: LETTER_SPACING] or cells[:1]


def _label_powers(scale: Scale, rows: int, form: Callable[[float | None], str], base: float) -> list[str]:
    """The label of each row on a logarithmic scale."""
    labels = [""] * rows
    parts = max(1, round(math.log(scale.high / scale.low, base)))
    while parts > max(1, (rows - 1) // 2):
        parts = parts // 2 if parts % 2 == 0 else 1
    for part in range(parts + 1):
        share = part / parts
        value = scale.low * math.pow(scale.high / scale.low, share)
        labels[braille.row_of(share, rows, 0.0, 1.0)] = form(float(f"{value:.6g}"))
    return labels
