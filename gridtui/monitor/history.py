"""Ring buffers with one node's recent values, for plots."""

from __future__ import annotations

import math
from array import array
from collections.abc import Mapping, Sequence

PLOTTED_METRICS = ("cpu", "mem", "load", "net.rx", "net.tx", "disk.read", "disk.write", "gpu", "temp")
"""Buffered once per sample. Round trips have their own buffer, with one value per ping."""

BUFFER_LENGTH = 300
"""Values per metric: ten minutes at the default interval of 2 s."""

_INDEX = {name: index for index, name in enumerate(PLOTTED_METRICS)}
_WIDTH = len(PLOTTED_METRICS)
_EMPTY = array("f", [math.nan]) * (BUFFER_LENGTH * _WIDTH)


class PingBuffer:
    """Recent round trips in seconds: infinite if lost, NaN if not sent. An array takes a tenth of the memory of a list."""

    __slots__ = ("_values", "count")

    def __init__(self) -> None:
        self._values = array("d", [math.nan]) * BUFFER_LENGTH
        self.count = 0
        """Total number of values added."""

    def add(self, rtt: float | None) -> None:
        """Add a round trip; None means lost."""
        self._values[self.count % BUFFER_LENGTH] = math.inf if rtt is None else rtt
        self.count += 1

    def add_gap(self, count: int) -> None:
        """Record `count` pings as not sent."""
        for _ in range(min(count, BUFFER_LENGTH)):
            self.add(math.nan)

    def values(self, unsent: int = 0) -> Sequence[float]:
        """Return the buffered values, oldest first, followed by `unsent` NaNs."""
        values = _read_ring(self._values, self.count, BUFFER_LENGTH)
        return (values + array("d", [math.nan]) * min(unsent, BUFFER_LENGTH))[-BUFFER_LENGTH:] if unsent else values

    def newest(self, count: int) -> Sequence[float]:
        return _read_ring(self._values, self.count, count)


class MetricBuffer:
    """Recent values of all metrics in one flat float32 array, one row per sample: 10.8 kB per node."""

    __slots__ = ("_count", "_values")

    def __init__(self) -> None:
        self._values = array("f", _EMPTY)
        self._count = 0

    def add(self, metrics: Mapping[str, float]) -> None:
        """Add one sample; absent metrics become NaN."""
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

    def values(self, metric: str) -> Sequence[float]:
        """Return the values of `metric`, oldest first. Raises KeyError if it is not buffered."""
        return self.newest(metric, BUFFER_LENGTH)

    def newest(self, metric: str, count: int) -> Sequence[float]:
        """Like `values`, for the newest `count` values."""
        return _read_ring(self._values, self._count, count, _INDEX[metric], _WIDTH)


def _read_ring(ring: array[float], added: int, count: int, column: int = 0, width: int = 1) -> array[float]:
    """Return one column of the newest `count` rows, oldest first."""
    end = added % BUFFER_LENGTH * width
    start = end - min(count, added, BUFFER_LENGTH) * width + column
    return ring[start:end:width] if start >= 0 else ring[start::width] + ring[column:end:width]
