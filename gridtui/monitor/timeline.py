"""What plots show: the values, outages and events of some nodes in equal buckets of time. `recorder.timeline` reads it."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from .history import Presence

NAN = math.nan


class Window(NamedTuple):
    """`length` buckets of `step` seconds. The first begins at `first * step`, so values keep their bucket while a plot scrolls."""

    first: int
    length: int
    step: float

    @classmethod
    def ending(cls, until: float, seconds: float, cells: int, split: int = 1) -> Window:
        """Return `cells` cells of `split` buckets each. The last cell contains `until`."""
        cells = max(1, cells)
        return cls((math.ceil(until * cells / seconds) - cells) * split, cells * split, seconds / cells / split)

    @property
    def since(self) -> float:
        return self.first * self.step

    @property
    def until(self) -> float:
        return (self.first + self.length) * self.step

    def locate(self, time: float) -> int:
        """Return the bucket of a time, which may lie outside."""
        return math.floor(time / self.step) - self.first

    def touch(self, since: float, until: float) -> range:
        """Return the buckets that overlap a period."""
        return range(max(0, self.locate(since)), min(self.length, math.ceil(until / self.step) - self.first))


class Track(NamedTuple):
    """The mean and the highest value of one series in each bucket; NaN if there is none."""

    means: Sequence[float] = ()
    peaks: Sequence[float] = ()

    def summarise(self, buckets: slice = slice(None)) -> tuple[float, float]:
        means = [value for value in self.means[buckets] if value == value]
        peaks = (value for value in self.peaks[buckets] if value == value)
        return sum(means) / len(means) if means else NAN, max(peaks, default=NAN)


def combine_tracks(tracks: Iterable[Track]) -> Track:
    """Return the mean of several nodes, and the highest peak of any."""
    known = [track for track in tracks if track.means]
    buckets = zip(*(zip(*series, strict=True) for series in zip(*known, strict=True)), strict=True)
    return Track(*zip(*(Track(*bucket).summarise() for bucket in buckets), strict=True))


class Period(NamedTuple):
    since: float
    until: float
    presence: Presence


@dataclass(frozen=True, slots=True)
class NodeTimeline:
    tracks: Mapping[str, Track] = field(default_factory=dict)
    """By the name of the series, if it has any value."""
    periods: Sequence[Period] = ()
    """In order. Nobody watched the node between them."""


class MarkKind(StrEnum):
    """Most important first."""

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


@dataclass(frozen=True, slots=True)
class Timeline:
    window: Window
    nodes: Mapping[str, NodeTimeline] = field(default_factory=dict)
    marks: Sequence[Mark] = ()

    def track(self, node: str, series: str) -> Track:
        return self.nodes[node].tracks.get(series, Track()) if node in self.nodes else Track()

    def list_presence(self, node: str) -> list[Presence]:
        """Return the worst presence in each bucket, so that no outage is too short to be seen."""
        buckets = [Presence.UNSEEN] * self.window.length
        periods = self.nodes[node].periods if node in self.nodes else ()
        for since, until, presence in sorted(periods, key=lambda period: period.presence):
            touched = self.window.touch(since, until)
            buckets[touched.start : touched.start + len(touched)] = [presence] * len(touched)
        return buckets

    def count_seconds(self, nodes: Iterable[str]) -> Mapping[Presence, float]:
        """Add up the time that these nodes were up, off and down."""
        seconds = dict.fromkeys(Presence, 0.0)
        for name in self.nodes.keys() & set(nodes):
            for since, until, presence in self.nodes[name].periods:
                seconds[presence] += until - since
        return seconds

    def measure_availability(self, nodes: Iterable[str]) -> float | None:
        """Return the percentage of the watched time in which these nodes were up, without planned outages."""
        seconds = self.count_seconds(nodes)
        watched = seconds[Presence.UP] + seconds[Presence.DOWN]
        return 100 * seconds[Presence.UP] / watched if watched else None
