"""Ring buffers with one node's recent values and outages, for plots.

A ring buffer has `BUFFER_LENGTH` rows, and each new row overwrites the oldest one. NaN marks a gap. An *object* is a
single file system, pool or GPU. The *parts* of a sample are its detailed results, by probe.
"""

from __future__ import annotations

import math
from array import array
from collections import deque
from collections.abc import Mapping, Sequence
from enum import IntEnum
from typing import Any, NamedTuple

from ..model import Reach, State, Verdict, join_key, name_gpu
from ..model.metrics import is_check_time
from .health.causes import CONTROLLER
from .health.mutes import is_planned_outage

PLOTTED_METRICS = ("cpu", "mem", "load", "net.rx", "net.tx", "disk.read", "disk.write", "gpu", "temp")
"""Buffered once per sample. Round trips have their own buffer, with one value per ping."""

BUFFER_LENGTH = 300
"""Values per metric: ten minutes at the default interval of 2 s."""

OBJECT_METRICS = ("disk", "pool", "pool.meta", "gpu", "gpu.mem.used", "gpu.temp")
"""Metrics that have a series for each file system, pool or GPU, such as `disk:/home` and `gpu:0`."""
OBJECT_INTERVAL = 10.0
"""Seconds between buffered values of those."""
MAX_OBJECT_ROWS = 36
"""Buffered values per object."""
MAX_CHANGES = 100
"""The earlier changes of presence that are kept."""
CATCH_UP_TIME = 15.0
"""Seconds after a suspend in which a monitor's verdicts may still be those from before it."""

_COLUMNS = {name: column for column, name in enumerate(PLOTTED_METRICS)}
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
    """Return whether a node is up, down or down on purpose.

    It is unseen if we cannot tell: it was not checked yet, the fault is on this machine, or the login waits for a
    person. A node that the team's watcher cannot reach is down in any case, because its whole rack may have failed.
    """
    is_unchecked = verdict.state is State.UNKNOWN and (reach.pending or not verdict.reasons or verdict.blamed)
    if is_unchecked or verdict.blamed == CONTROLLER or reach.needs_login:
        return Presence.UNSEEN
    if verdict.layer is None:  # no layer of the connection has failed
        return Presence.UP
    if verdict.maintenance or is_planned_outage(verdict):
        return Presence.OFF
    return Presence.DOWN


def measure_objects(parts: Mapping[str, Any]) -> dict[str, float]:
    """Return the values of `OBJECT_METRICS` in a sample's parts, by the name of the series, such as `disk:/home`."""
    values = {}
    for system in _get_items(parts, "filesystems"):
        if not system.read_only:
            values[join_key("disk", system.mount)] = system.percent

    for pool in _get_items(parts, "pool_details"):
        if pool.percent is not None:
            values[join_key("pool", pool.name)] = pool.percent
        if pool.metadata_percent is not None:
            values[join_key("pool.meta", pool.name)] = pool.metadata_percent

    for gpu in _get_items(parts, "gpus"):
        if gpu.index < 0:
            continue  # the driver does not list this card
        name = name_gpu(gpu.number)
        if gpu.share is not None:
            values[join_key("gpu", name)] = gpu.share  # its load in percent
        if gpu.memory and gpu.memory_used is not None:
            values[join_key("gpu.mem.used", name)] = 100 * gpu.memory_used / gpu.memory
        if gpu.celsius is not None:
            values[join_key("gpu.temp", name)] = gpu.celsius
    return values


def select_check_times(metrics: Mapping[str, float]) -> dict[str, float]:
    """Return the response times of a node's custom checks, which are recorded like the values of objects."""
    # Read only the values that are needed: `cpu.core` would parse the counters of every core.
    return {name: metrics[name] for name in metrics if is_check_time(name)}


def _get_items(parts: Mapping[str, Any], name: str) -> tuple[Any, ...]:
    """Return the items of one part of a sample; none if it was not measured."""
    part = parts.get(name)
    return part if isinstance(part, tuple) else ()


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
    """Recent round trips in seconds: infinite if lost, NaN if not sent.

    They are kept in an array, which takes a tenth of the memory of a list.
    """

    __slots__ = ("_times", "_values", "count")

    def __init__(self) -> None:
        self._values = array("d", [math.nan]) * BUFFER_LENGTH
        self._times = array("d", _NO_TIMES)
        self.count = 0
        """Total number of values added."""

    def add(self, rtt: float | None, time: float = math.nan) -> None:
        """Add a round trip; None means lost."""
        row = self.count % BUFFER_LENGTH
        self._times[row] = time
        self._values[row] = math.inf if rtt is None else rtt
        self.count += 1

    def add_gap(self, count: int) -> None:
        """Record `count` pings as not sent."""
        for _ in range(min(count, BUFFER_LENGTH)):
            self.add(math.nan)

    def values(self, unsent: int = 0) -> Sequence[float]:
        """Return the buffered values, oldest first, followed by `unsent` NaNs."""
        return _pad(_read_ring(self._values, self.count, BUFFER_LENGTH), unsent)

    def times(self) -> Sequence[float]:
        """Return the times of the buffered values, oldest first."""
        return _read_ring(self._times, self.count, BUFFER_LENGTH)

    def newest(self, count: int) -> Sequence[float]:
        """Return the newest `count` values, oldest first."""
        return _read_ring(self._values, self.count, count)


class MetricBuffer:
    """Recent values of all metrics in one flat float32 array, one row per sample: about 18 kB per node."""

    __slots__ = ("_count", "_times", "_values", "objects", "presence")

    def __init__(self) -> None:
        self._values = array("f", _EMPTY)
        self._times = array("d", _NO_TIMES)
        self._count = 0
        self.objects: deque[tuple[float, Mapping[str, float]]] = deque(maxlen=MAX_OBJECT_ROWS)
        """Times and results of `measure_objects`."""
        self.presence: list[tuple[float, Presence]] = []
        """The latest changes, oldest first."""

    def add_objects(self, parts: Mapping[str, Any], time: float) -> None:
        """Add the values of a sample's file systems and GPUs, if about `OBJECT_INTERVAL` has passed since the last."""
        last_time, last_values = self.objects[-1] if self.objects else (0.0, {})
        if abs(time - last_time) < 0.9 * OBJECT_INTERVAL:  # samples may come a little early
            return
        values: Mapping[str, float] = measure_objects(parts)
        if not values:
            return
        if values == last_values:
            values = last_values  # equal rows share one dictionary, which saves memory
        self.objects.append((time, values))

    def set_presence(self, presence: Presence, time: float) -> None:
        """Record a node's presence from this time on, if it has changed."""
        changes = self.presence
        # If the clock was set back, some changes lie in the future. Drop them, and compare with the last one left.
        while changes:
            last_time, last_presence = changes[-1]
            if last_time > time:
                changes.pop()
            elif last_presence is presence:
                return  # nothing has changed
            else:
                break
        del changes[:-MAX_CHANGES]  # keep only the newest
        changes.append((time, presence))

    def add(self, metrics: Mapping[str, float], time: float = math.nan) -> None:
        """Add one sample; absent metrics become NaN."""
        row = self._count % BUFFER_LENGTH
        self._times[row] = time
        values = self._values
        for position, name in enumerate(PLOTTED_METRICS, start=row * _WIDTH):
            values[position] = metrics.get(name, math.nan)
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
        """Return the values of `metric`, oldest first, followed by `missed` NaNs.

        Raises KeyError if that metric is not buffered.
        """
        column = _read_ring(self._values, self._count, BUFFER_LENGTH, _COLUMNS[metric], _WIDTH)
        return _pad(column, missed)

    def times(self) -> Sequence[float]:
        """Return the times of the buffered samples, oldest first."""
        return _read_ring(self._times, self._count, BUFFER_LENGTH)

    def newest(self, metric: str, count: int) -> Sequence[float]:
        """Like `values`, for the newest `count` values."""
        return _read_ring(self._values, self._count, count, _COLUMNS[metric], _WIDTH)


def _pad(values: array[float], count: int) -> array[float]:
    """Return the values followed by `count` NaNs, without the oldest ones that exceed `BUFFER_LENGTH`."""
    if not count:
        return values
    gap = array(values.typecode, [math.nan]) * min(count, BUFFER_LENGTH)
    return (values + gap)[-BUFFER_LENGTH:]


def _read_ring(ring: array[float], added: int, count: int, column: int = 0, width: int = 1) -> array[float]:
    """Return one column of the newest `count` rows of a ring buffer, oldest first.

    The flat array `ring` holds its rows one after the other, each with `width` values. `added` is the number of rows
    that were ever added.
    """
    rows = min(count, added, BUFFER_LENGTH)
    end = (added % BUFFER_LENGTH) * width  # where the next row will be written
    start = end - rows * width + column
    if start >= 0:
        return ring[start:end:width]
    # The rows wrap around: the older ones are at the end of the array, where a negative index counts from.
    return ring[start::width] + ring[column:end:width]
