"""`gridtui history --plot`: the dashboard's plots as text."""

from __future__ import annotations

import shutil
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from ..inventory import fold
from ..jobs.queue.timeline import list_job_marks
from ..model.metrics import METRICS
from ..monitor.history import OBJECT_METRICS
from ..monitor.recorder.timeline import read_timeline
from ..monitor.timeline import Timeline, Window, combine_tracks
from ..tui.fleet.metrics import list_series, rate
from ..tui.kit import text
from ..tui.kit.chart import MARGIN, Chart, Curve, TimeAxis, describe_period
from . import output

HEIGHT = 10
LETTERS = "ABCDEFGH"
_FORMATS = {"%": text.percent, "B/s": rate, "s": text.seconds, "°C": text.degrees, "": text.number}
_TITLES = {"cpu": "CPU", "gpu": "GPU", "mem": "memory", "rtt": "round trip", "disk": "space", "temp": "temperature"}
_COLOURS = {"title": "bold", "critical": "red", "warning": "yellow", "accent": "cyan", "bar": "cyan"}
_COLOURS |= dict.fromkeys(("track", "faint", "dim", "flow0"), "dim")
_CURVE_ROLES = ("accent", "warning", "text")


def show_plots(
    path: Path | None, names: Sequence[str], metrics: Sequence[str], since: float, until: float, has_jobs: bool
) -> None:
    """Plot each object of one node, each of a few nodes, or the mean of many."""
    width = max(MARGIN + 20, shutil.get_terminal_size((100, 24)).columns - 1)
    window = Window.ending(until, until - since, width - MARGIN, 2)
    wanted = list_series(*metrics) | {f"{metric}:" for metric in metrics if metric in OBJECT_METRICS and not names[1:]}
    timeline = read_timeline(path, window, names, wanted, until)
    if has_jobs:
        timeline = replace(timeline, marks=[*timeline.marks, *list_job_marks(window, names)])
    presence = [max(bucket) for bucket in zip(*map(timeline.list_presence, names), strict=True)]
    axis = TimeAxis(window, presence, timeline.marks)
    period = " to ".join(time.strftime("%a %b %-d %H:%M", time.localtime(moment)) for moment in (since, until))
    _print([(f" {text.plain(fold(names))}", "title"), (f"  {period}", "text")])
    _print(
        [
            span
            for chunk in describe_period(timeline, axis, names, until)
            for span in ((" ", "text"), *chunk, (" ", "text"))
        ]
    )
    for metric in metrics:
        base, _, part = metric.partition(":")
        unit = METRICS[base].unit
        least = {"s": 0.001, "B/s": 1024.0}.get(unit, 1.0)
        chart = Chart(
            text.plain(" ".join(filter(None, (_TITLES.get(base, base), part)))),
            _FORMATS[unit],
            100.0 if unit == "%" else None,
            least,
            unit == "B/s",
            latest=0.0,
        )
        output.data("\n")
        for line in chart.draw(_build_curves(timeline, names, metric), axis, width, HEIGHT, "no values"):
            _print(line)


def _build_curves(timeline: Timeline, names: Sequence[str], metric: str) -> list[Curve]:
    if len(names) > len(LETTERS):
        return [Curve("mean", combine_tracks(timeline.track(name, metric) for name in names))]
    sources = [(name, name, metric) for name in names]
    objects = sorted(series for series in timeline.nodes[names[0]].tracks if series.startswith(f"{metric}:"))
    if objects:
        sources = [(series.partition(":")[2], names[0], series) for series in objects]
    return [
        Curve(
            text.plain(label),
            timeline.track(node, series),
            _CURVE_ROLES[at % len(_CURVE_ROLES)],
            chr(ord("A") + at % 26) * bool(sources[1:]),
            timeline.track(node, "loss" * (metric == "rtt")).means,
        )
        for at, (label, node, series) in enumerate(sources)
    ]


def _print(spans: Sequence[text.Span]) -> None:
    line = "".join(output.styled(part, _COLOURS[role]) if role in _COLOURS and part else part for part, role in spans)
    output.data(line.rstrip() + "\n")
