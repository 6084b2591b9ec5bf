"""What plots show: the values, outages and events of some nodes, in equal *buckets* of time.

`recorder.timeline` fills these classes from the recordings. A *series* is one metric of a node, such as `cpu` or
`disk:/home`. Times are seconds since the epoch.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from .history import Presence

NAN = math.nan


class Window(NamedTuple):
    """The period that a plot shows: `length` buckets of `step` seconds.

    The first bucket begins at `first * step`, so values keep their bucket while a plot scrolls.
    """

    first: int
    length: int
    step: float

    @classmethod
    def ending(cls, until: float, seconds: float, cells: int, split: int = 1) -> Window:
        """Return a window of `seconds` for a plot that is `cells` wide, with `split` buckets in each cell.

        The last cell contains the time `until`.
        """
        cells = max(1, cells)
        # One cell lasts `seconds / cells`. Cells are numbered from the epoch.
        end_cell = math.ceil(until * cells / seconds)
        first_cell = end_cell - cells
        return cls(first=first_cell * split, length=cells * split, step=seconds / cells / split)

    @property
    def since(self) -> float:
        return self.first * self.step

    @property
    def until(self) -> float:
        return (self.first + self.length) * self.step

    def locate(self, time: float) -> int:
        """Return the index of the bucket that contains a time. It may lie outside the window."""
        return math.floor(time / self.step) - self.first

    def touch(self, since: float, until: float) -> range:
        """Return the buckets that overlap a period."""
        start = self.locate(since)
        stop = math.ceil(until / self.step) - self.first
        return range(max(0, start), min(self.length, stop))


class Track(NamedTuple):
    """The mean and the highest value of one series in each bucket; NaN if there is none."""

    means: Sequence[float] = ()
    peaks: Sequence[float] = ()

    def summarise(self, buckets: slice = slice(None)) -> tuple[float, float]:
        """Return the mean and the highest value in these buckets, by default in all. Each is NaN if there is none."""
        return _summarise(self.means[buckets], self.peaks[buckets])


def _summarise(means: Iterable[float], peaks: Iterable[float]) -> tuple[float, float]:
    """Return the mean of `means` and the highest of `peaks`, ignoring NaNs. Each is NaN if nothing else is left."""
    # Only NaN differs from itself. This runs for every cell of a plot, and is faster than `math.isnan`.
    known_means = [value for value in means if value == value]
    known_peaks = [value for value in peaks if value == value]
    mean = sum(known_means) / len(known_means) if known_means else NAN
    return mean, max(known_peaks, default=NAN)


def combine_tracks(tracks: Iterable[Track]) -> Track:
    """Return one track for several nodes. Each bucket has their mean, and the highest peak of any."""
    filled = [track for track in tracks if track.means]
    means_by_bucket = zip(*(track.means for track in filled), strict=True)
    peaks_by_bucket = zip(*(track.peaks for track in filled), strict=True)

    combined_means = []
    combined_peaks = []
    for means, peaks in zip(means_by_bucket, peaks_by_bucket, strict=True):
        mean, peak = _summarise(means, peaks)
        combined_means.append(mean)
        combined_peaks.append(peak)
    return Track(tuple(combined_means), tuple(combined_peaks))


class Period(NamedTuple):
    """A stretch of time in which a node was up, off or down."""

    since: float
    until: float
    presence: Presence


@dataclass(frozen=True, slots=True)
class NodeTimeline:
    """The values and the outages of one node."""

    tracks: Mapping[str, Track] = field(default_factory=dict)
    """By the name of the series, if it has any value."""
    periods: Sequence[Period] = ()
    """In order. Nobody watched the node between them."""


class MarkKind(StrEnum):
    """The kinds of events that a plot marks, most important first."""

    REBOOT = "reboot"
    ALERT = "alert"
    JOB = "job"


class Mark(NamedTuple):
    """The first event of one kind in a bucket, and how many there are."""

    time: float
    kind: MarkKind
    node: str
    text: str
    total: int = 1
    has_crash: bool = False
    """Whether one of the reboots has followed a crash or a power loss."""


@dataclass(frozen=True, slots=True)
class Timeline:
    """The values, outages and events of some nodes within one window of time."""

    window: Window
    nodes: Mapping[str, NodeTimeline] = field(default_factory=dict)
    marks: Sequence[Mark] = ()

    def track(self, node: str, series: str) -> Track:
        """Return one series of a node; an empty track if it has no values."""
        if node not in self.nodes:
            return Track()
        return self.nodes[node].tracks.get(series, Track())

    def find_oldest(self) -> float | None:
        """Return the first time at which a node was watched or an event is marked; None if there is neither."""
        period_starts = [node.periods[0].since for node in self.nodes.values() if node.periods]
        mark_times = [mark.time for mark in self.marks]
        return min(period_starts + mark_times, default=None)

    def list_presence(self, node: str) -> list[Presence]:
        """Return the worst presence in each bucket, so that no outage is too short to be seen."""
        buckets = [Presence.UNSEEN] * self.window.length
        periods = self.nodes[node].periods if node in self.nodes else ()
        # `Presence` is ordered UNSEEN, UP, OFF, DOWN. So worse periods come later, and overwrite the others.
        for since, until, presence in sorted(periods, key=lambda period: period.presence):
            touched = self.window.touch(since, until)
            if touched:
                buckets[touched.start : touched.stop] = [presence] * len(touched)
        return buckets

    def count_seconds(self, nodes: Iterable[str]) -> Mapping[Presence, float]:
        """Add up the time that these nodes were up, off and down."""
        seconds = dict.fromkeys(Presence, 0.0)
        for name in self.nodes.keys() & set(nodes):
            for since, until, presence in self.nodes[name].periods:
                seconds[presence] += until - since
        return seconds

    def measure_availability(self, nodes: Iterable[str]) -> float | None:
        """Return the percentage of the watched time in which these nodes were up, without planned outages.

        Return None if they were not watched at all.
        """
        seconds = self.count_seconds(nodes)
        watched = seconds[Presence.UP] + seconds[Presence.DOWN]  # planned outages are `Presence.OFF`
        return 100 * seconds[Presence.UP] / watched if watched else None
