"""The plots of the node screen, and their curves.

A node's timeline has one track for each series, with a mean and a peak for each point in time. A series is a metric,
such as `disk`, or a metric of one object, such as `disk:/var` or `gpu:0`. A role, such as `flow3`, names a colour.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from ...model import Status
from ...monitor.timeline import NodeTimeline, Track
from ..fleet.metrics import rate
from ..kit import text
from ..kit.chart import Chart, Curve, find_initial
from ..kit.themes import CURVE_ROLES

CHARTS = {
    "cpu": Chart("CPU", text.percent, high=100.0),
    "mem": Chart("memory", text.percent, high=100.0),
    "net": Chart("network", rate, least=1024.0, binary=True),
    "disk": Chart("disk I/O", rate, least=1024.0, binary=True),
    "gpu": Chart("GPU", text.percent, high=100.0),
    "rtt": Chart("round trip", text.seconds, least=0.001),
    "filesystems": Chart("space", text.percent, high=100.0),
    "pools": Chart("pools", text.percent, high=100.0),
    "load": Chart("load", text.number),
}
_PAIRS = {"net": ("rx", "tx"), "disk": ("read", "write")}
"""The plots that have two series, such as `net.rx` and `net.tx`."""
_MAIN_METRICS = {"net": "net.rx", "disk": "disk.read", "filesystems": "disk", "pools": "pool"}
"""The metric that a plot needs, where it differs from the plot's name."""
SERIES = frozenset(
    {"cpu", "mem", "net.rx", "net.tx", "disk.read", "disk.write", "gpu", "gpu:", "rtt", "loss", "disk", "disk:", "load"}
    | {"pool:", "pool.meta:"}
)
"""All series that the plots need. A name that ends with a colon stands for all objects."""
MAX_MOUNTS = 3
"""The fullest file systems share a plot. The expanded panel plots any other."""


def build_curves(timeline: NodeTimeline, name: str) -> list[Curve]:
    """Return the curves of the plot `name`, which is a key of `CHARTS`."""
    if name in _PAIRS:
        first, second = _PAIRS[name]
        return [
            Curve(first, _read_track(timeline, f"{name}.{first}"), role="curve0", letter=find_initial(first)),
            Curve(second, _read_track(timeline, f"{name}.{second}"), role="curve1", letter=find_initial(second)),
        ]
    if name == "filesystems":
        return _build_fullest_curves(timeline)
    if name == "pools":
        metadata = {f"{pool} meta": track for pool, track in _list_objects(timeline, "pool.meta").items()}
        return _build_highest_curves(_list_objects(timeline, "pool") | metadata, label_width=18)
    if name == "gpu":
        gpus = _list_objects(timeline, "gpu")
        if len(gpus) > 1:
            return _build_gpu_curves(gpus)

    # A single curve needs no name. The plot of the round-trip time also shows lost pings.
    loss = _read_track(timeline, "loss").means if name == "rtt" else ()
    return [Curve(name="", track=_read_track(timeline, name), role="flow3", loss=loss)]


def _build_gpu_curves(gpus: dict[str, Track]) -> list[Curve]:
    """Return one curve per GPU, marked with the last digit of its number."""
    numbers = sorted(gpus, key=lambda number: (len(number), number))  # `10` comes after `9`
    curves = []
    for index, number in enumerate(numbers):
        role = CURVE_ROLES[index % len(CURVE_ROLES)]
        curves.append(Curve(name="", track=gpus[number], role=role, letter=number[-1]))
    return curves


def _build_highest_curves(tracks: dict[str, Track], label_width: int) -> list[Curve]:
    """Return the curves of the tracks with the highest peaks. The keys are mount points or pools."""

    def rank(name: str) -> tuple[float, str]:
        _mean, peak = tracks[name].summarise()
        return -peak, name

    highest = sorted(tracks, key=rank)[:MAX_MOUNTS]
    curves = []
    for name, role in zip(sorted(highest), CURVE_ROLES, strict=False):
        curves.append(Curve(_shorten(name, label_width), tracks[name], role))
    return _add_letters(curves)


def _add_letters(curves: list[Curve]) -> list[Curve]:
    """Mark each of several curves with the initial of its name, or with its number if that would not identify it."""
    if len(curves) < 2:
        return curves
    letters = [find_initial(curve.name) for curve in curves]
    are_readable = all(letter.isascii() and letter.strip() for letter in letters)
    if len(set(letters)) < len(letters) or not are_readable:
        letters = [str(number) for number in range(1, len(curves) + 1)]
    return [replace(curve, letter=letter) for curve, letter in zip(curves, letters, strict=True)]


def _build_fullest_curves(timeline: NodeTimeline) -> list[Curve]:
    """Return the curves of the fullest file systems."""
    curves = _build_highest_curves(_list_objects(timeline, "disk"), label_width=12)
    return _add_overall_curve(timeline, curves)


def _add_overall_curve(timeline: NodeTimeline, curves: list[Curve]) -> list[Curve]:
    """Add the curve of whichever file system was the fullest, if it covers clearly more time than `curves`.

    A recording of version 1 has no other series about file systems.
    """
    overall = _read_track(timeline, "disk")
    most_values = max((_count_values(curve.track) for curve in curves), default=0)
    clearly_more_values = 1.1 * most_values + 2
    if not curves or _count_values(overall) > clearly_more_values:
        return _add_letters([Curve("fullest", overall, role="curve4" if curves else "flow3"), *curves])
    return curves


def _read_track(timeline: NodeTimeline, series: str) -> Track:
    return timeline.tracks.get(series, Track())


def build_mount_curves(timeline: NodeTimeline, mount: str) -> list[Curve]:
    """Return the curve of one file system. If none is selected, as on a node that is down, return the fullest."""
    if not mount:
        return _build_fullest_curves(timeline)
    curve = Curve(text.plain(mount), _read_track(timeline, f"disk:{mount}"), role="flow3")
    return _add_overall_curve(timeline, [curve])


def is_shown(name: str, curves: Sequence[Curve], status: Status) -> bool:
    """Return whether a plot is worth showing: the node has its metric now, or had it in the plotted range."""
    if name == "cpu":  # the first plot always stays, to show outages
        return True
    if name == "rtt":
        is_measured = bool(status.trips.sent)  # the node is being pinged
    else:
        metric = _MAIN_METRICS.get(name, name)
        is_measured = status.sample is not None and metric in status.sample.metrics
    return is_measured or any(curve.track.means or curve.loss for curve in curves)


def _list_objects(timeline: NodeTimeline, metric: str) -> dict[str, Track]:
    """Return the tracks of a metric by object: for `disk`, the series `disk:/var` has the key `/var`."""
    prefix = f"{metric}:"
    return {
        name.removeprefix(prefix): track
        for name, track in timeline.tracks.items()
        if name.startswith(prefix) and name != prefix
    }


def _count_values(track: Track) -> int:
    """Return the number of points in time for which a track has a value."""
    return sum(value == value for value in track.means)  # only NaN differs from itself


def _shorten(name: str, width: int) -> str:
    """Shorten a mount point or a pool's name to `width` characters, keeping its end."""
    return text.plain(name if len(name) <= width else "…" + name[1 - width :])
