"""Ring buffers with one node's recent values and outages, for plots."""

from __future__ import annotations

import math
from array import array
from collections import deque
from collections.abc import Mapping, Sequence
from enum import IntEnum
from typing import Any, NamedTuple

from ..model import Reach, State, Verdict, join_key, name_gpu
from .health.causes import CONTROLLER
from .health.mutes import is_planned_outage

PLOTTED_METRICS = ("cpu", "mem", "load", "net.rx", "net.tx", "disk.read", "disk.write", "gpu", "temp")
"""Buffered once per sample. Round trips have their own buffer, with one value per ping."""

BUFFER_LENGTH = 300
"""Values per metric: ten minutes at the default interval of 2 s."""

OBJECT_METRICS = ("disk", "gpu", "gpu.mem.used", "gpu.temp")
"""Metrics that also have a series for each file system or GPU, such as `disk:/home` and `gpu:0`."""
OBJECT_INTERVAL = 10.0
"""Seconds between buffered values of those."""
MAX_CHANGES = 100

_INDEX = {name: index for index, name in enumerate(PLOTTED_METRICS)}
_WIDTH = len(PLOTTED_METRICS)
_EMPTY = array("f", [math.nan]) * (BUFFER_LENGTH * _WIDTH)
_NO_TIMES = array("d", [math.nan]) * BUFFER_LENGTH


class Presence(IntEnum):
    """What is known about a node at one time. Where several share a cell of a plot, the highest is drawn."""

    UNSEEN = 0
    UP = 1
    OFF = 2
    """Down on purpose: in maintenance, asleep or rebooting."""
    DOWN = 3


def find_presence(verdict: Verdict, reach: Reach) -> Presence:
    is_unknown = verdict.state is State.UNKNOWN and (reach.pending or not verdict.reasons)
    if is_unknown or verdict.blamed == CONTROLLER or reach.needs_login:
        return Presence.UNSEEN
    if verdict.layer is None:
        return Presence.UP
    return Presence.OFF if verdict.maintenance or is_planned_outage(verdict) else Presence.DOWN


def measure_objects(parts: Mapping[str, Any]) -> dict[str, float]:
    """Return the series of `OBJECT_METRICS` that a sample's parts have."""
    systems, gpus = (part if isinstance(part := parts.get(name), tuple) else () for name in ("filesystems", "gpus"))
    values = {join_key("disk", system.mount): system.percent for system in systems if not system.read_only}
    for gpu in gpus:
        memory = 100 * gpu.memory_used / gpu.memory if gpu.memory and gpu.memory_used is not None else None
        for metric, value in zip(OBJECT_METRICS[1:], (gpu.share, memory, gpu.celsius), strict=True):
            if value is not None and gpu.index >= 0:
                values[join_key(metric, name_gpu(gpu.number))] = value
    return values


class TimedValues(NamedTuple):
    """Values with their times, oldest first. A time is NaN where nothing was measured."""

    times: Sequence[float]
    values: Sequence[float]
    interval: float
    """The usual seconds between them."""


class LiveHistory(NamedTuple):
    """A copy of a node's buffers, which another thread may read."""

    series: Mapping[str, TimedValues]
    presence: Sequence[tuple[float, Presence]]


class PingBuffer:
    """Recent round trips in seconds: infinite if lost, NaN if not sent. An array takes a tenth of the memory of a list."""

    __slots__ = ("_times", "_values", "count")

    def __init__(self) -> None:
        self._values = array("d", [math.nan]) * BUFFER_LENGTH
        self._times = array("d", _NO_TIMES)
        self.count = 0
        """Total number of values added."""

    def add(self, rtt: float | None, time: float = math.nan) -> None:
        """Add a round trip; None means lost."""
        self._times[self.count % BUFFER_LENGTH] = time
        self._values[self.count % BUFFER_LENGTH] = math.inf if rtt is None else rtt
        self.count += 1

    def add_gap(self, count: int) -> None:
        """Record `count` pings as not sent."""
        for _ in range(min(count, BUFFER_LENGTH)):
            self.add(math.nan)

    def values(self, unsent: int = 0) -> Sequence[float]:
        """Return the buffered values, oldest first, followed by `unsent` NaNs."""
        return _pad(_read_ring(self._values, self.count, BUFFER_LENGTH), unsent)

    def times(self) -> Sequence[float]:
        return _read_ring(self._times, self.count, BUFFER_LENGTH)

    def newest(self, count: int) -> Sequence[float]:
        return _read_ring(self._values, self.count, count)


class MetricBuffer:
    """Recent values of all metrics in one flat float32 array, one row per sample: about 18 kB per node."""

    __slots__ = ("_count", "_times", "_values", "objects", "presence")

    def __init__(self) -> None:
        self._values = array("f", _EMPTY)
        self._times = array("d", _NO_TIMES)
        self._count = 0
        self.objects: deque[tuple[float, Mapping[str, float]]] = deque(maxlen=36)
        """Times and results of `measure_objects`."""
        self.presence: list[tuple[float, Presence]] = []
        """The latest changes, oldest first."""

    def add_objects(self, parts: Mapping[str, Any], time: float) -> None:
        last, before = self.objects[-1] if self.objects else (0.0, {})
        if abs(time - last) >= 0.9 * OBJECT_INTERVAL and (values := measure_objects(parts)):
            self.objects.append((time, before if values == before else values))

    def set_presence(self, presence: Presence, time: float) -> None:
        changes = self.presence
        while changes and changes[-1][0] > time:  # the clock was set back
            changes.pop()
        if not changes or changes[-1][1] is not presence:
            changes[:] = [*changes[-MAX_CHANGES:], (time, presence)]

    def add(self, metrics: Mapping[str, float], time: float = math.nan) -> None:
        """Add one sample; absent metrics become NaN."""
        self._times[self._count % BUFFER_LENGTH] = time
        at = self._count % BUFFER_LENGTH * _WIDTH
        values = self._values
        get = metrics.get
        for name in PLOTTED_METRICS:
            values[at] = get(name, math.nan)
            at += 1
        self._count += 1

    @property
    def count(self) -> int:
        """Total number of samples added."""
        return self._count

    def add_gap(self, count: int = 1) -> None:
        """Record `count` missed samples."""
        for _ in range(min(count, BUFFER_LENGTH)):
            self.add({})

    def values(self, metric: str, missed: int = 0) -> Sequence[float]:
        """Return the values of `metric`, oldest first, followed by `missed` NaNs. Raises KeyError if it is not buffered."""
        return _pad(_read_ring(self._values, self._count, BUFFER_LENGTH, _INDEX[metric], _WIDTH), missed)

    def times(self) -> Sequence[float]:
        return _read_ring(self._times, self._count, BUFFER_LENGTH)

    def newest(self, metric: str, count: int) -> Sequence[float]:
        """Like `values`, for the newest `count` values."""
        return _read_ring(self._values, self._count, count, _INDEX[metric], _WIDTH)


def _pad(values: array[float], count: int) -> array[float]:
    if not count:
        return values
    return (values + array(values.typecode, [math.nan]) * min(count, BUFFER_LENGTH))[-BUFFER_LENGTH:]


def _read_ring(ring: array[float], added: int, count: int, column: int = 0, width: int = 1) -> array[float]:
    """Return one column of the newest `count` rows, oldest first."""
    end = added % BUFFER_LENGTH * width
    start = end - min(count, added, BUFFER_LENGTH) * width + column
    return ring[start:end:width] if start >= 0 else ring[start::width] + ring[column:end:width]
