"""The plots of the node screen, and their curves."""

from __future__ import annotations

from collections.abc import Sequence

from ...model import Status
from ...monitor.timeline import NodeTimeline, Track
from ..fleet.metrics import rate
from ..kit import text
from ..kit.chart import Chart, Curve

CHARTS = {
    "cpu": Chart("CPU", text.percent, 100.0),
    "mem": Chart("memory", text.percent, 100.0),
    "net": Chart("network", rate, least=1024.0, binary=True),
    "disk": Chart("disk I/O", rate, least=1024.0, binary=True),
    "gpu": Chart("GPU", text.percent, 100.0),
    "rtt": Chart("round trip", text.seconds, least=0.001),
    "filesystems": Chart("space", text.percent, 100.0),
    "load": Chart("load", text.number),
}
_PAIRS = {"net": ("rx", "tx"), "disk": ("read", "write")}
SERIES = frozenset(
    {"cpu", "mem", "net.rx", "net.tx", "disk.read", "disk.write", "gpu", "gpu:", "rtt", "loss", "disk", "disk:", "load"}
)
MAX_MOUNTS = 3
"""The fullest file systems share a plot. The expanded panel plots any other."""


def build_curves(timeline: NodeTimeline, name: str) -> list[Curve]:
    def read(series: str) -> Track:
        return timeline.tracks.get(series, Track())

    if name in _PAIRS:
        return [
            Curve(part, read(f"{name}.{part}"), role)
            for part, role in zip(_PAIRS[name], ("flow3", "second"), strict=True)
        ]
    if name == "gpu" and len(cards := _list_objects(timeline, "gpu")) > 1:
        labels = sorted(cards, key=lambda label: (len(label), label))
        return [Curve("", cards[label], f"curve{at % 6}", label[-1]) for at, label in enumerate(labels)]
    if name == "filesystems":
        mounts = _list_objects(timeline, "disk")
        fullest = sorted(mounts, key=lambda mount: (-mounts[mount].summarise()[1], mount))[:MAX_MOUNTS]
        curves = [Curve(_shorten(mount), mounts[mount], f"curve{2 * at}") for at, mount in enumerate(sorted(fullest))]
        if not curves or _count_values(read("disk")) > 1.1 * max(_count_values(curve.track) for curve in curves) + 2:
            curves.insert(0, Curve("fullest", read("disk"), "flow0"))  # a recording of version 1 has only this
        return curves
    return [Curve("", read(name), "flow3", loss=read("loss").means if name == "rtt" else ())]


def build_mount_curves(timeline: NodeTimeline, mount: str) -> list[Curve]:
    return [Curve(text.plain(mount), timeline.tracks.get(f"disk:{mount}", Track()), "flow3")]


def is_shown(name: str, curves: Sequence[Curve], status: Status) -> bool:
    """Hide what the node has neither now nor in the range. The first plot stays, to show outages."""
    metric = {"net": "net.rx", "disk": "disk.read", "filesystems": "disk"}.get(name, name)
    is_measured = status.trips.sent if name == "rtt" else status.sample and metric in status.sample.metrics
    return name == "cpu" or bool(is_measured) or any(curve.track.means or curve.loss for curve in curves)


def _list_objects(timeline: NodeTimeline, metric: str) -> dict[str, Track]:
    prefix = f"{metric}:"
    return {
        name.removeprefix(prefix): track
        for name, track in timeline.tracks.items()
        if name.startswith(prefix) and name != prefix
    }


def _count_values(track: Track) -> int:
    return sum(value == value for value in track.means)


def _shorten(mount: str) -> str:
    return text.plain(mount if len(mount) <= 12 else "…" + mount[-11:])
