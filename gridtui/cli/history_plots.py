"""`gridtui history --plot`: the dashboard's plots as text.

Lines are built from spans. A span is a piece of text with a role, such as `title`, which selects its colour. A series
is the values of one metric, such as `cpu`, or of one object, such as `disk:/home`. A track holds a series for the
plotted time, which is divided into buckets. `text.plain` removes control characters.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Sequence
from dataclasses import replace
from string import ascii_uppercase

from ..inventory import fold
from ..jobs.queue.timeline import list_job_marks
from ..model.metrics import METRICS
from ..monitor.history import OBJECT_METRICS
from ..monitor.recorder import Recording
from ..monitor.recorder.timeline import read_timeline
from ..monitor.timeline import Timeline, Track, Window, combine_tracks
from ..tui.fleet.metrics import list_series, rate
from ..tui.kit import text
from ..tui.kit.chart import MARGIN, Chart, Curve, TimeAxis, describe_period
from . import output

HEIGHT = 10
LETTERS = "ABCDEFGH"
"""The letters that identify curves. With more nodes than letters, their mean is plotted."""
_FORMATS = {"%": text.percent, "B/s": rate, "s": text.seconds, "°C": text.degrees, "": text.number}
_LEAST_TOPS = {"s": 0.001, "B/s": 1024.0}
"""By unit, the least value at the top of a plot's scale. For other units it is 1."""
_TITLES = {"cpu": "CPU", "gpu": "GPU", "mem": "memory", "rtt": "round trip", "disk": "space", "temp": "temperature"}
_TITLES["pool.meta"] = "metadata of pool"
_COLOURS = {"title": "bold", "critical": "red", "warning": "yellow", "accent": "cyan", "bar": "cyan"}
_COLOURS |= dict.fromkeys(("track", "faint", "dim", "flow0"), "dim")
_CURVE_ROLES = ("accent", "warning", "text")


def _measure_width() -> int:
    return max(MARGIN + 20, shutil.get_terminal_size(fallback=(100, 24)).columns - 1)


def choose_window(since: float, until: float) -> Window:
    """Return the buckets of time in which a period is plotted."""
    # `MARGIN` columns of a plot hold no values. Each remaining column shows two buckets of time (`split`).
    return Window.ending(until, seconds=until - since, cells=_measure_width() - MARGIN, split=2)


def choose_series(names: Sequence[str], metrics: Sequence[str]) -> frozenset[str]:
    """Return the series that the plots of these nodes and metrics need."""
    series = list_series(*metrics)  # the metrics themselves, and `loss` if `rtt` is among them
    if len(names) <= 1:  # `disk:` asks for the series of all objects, such as `disk:/home`
        series = series | {f"{metric}:" for metric in metrics if metric in OBJECT_METRICS}
    return series


def show_plots(
    recording: Recording, names: Sequence[str], metrics: Sequence[str], since: float, until: float, has_jobs: bool
) -> None:
    """Print one plot for each metric. With `has_jobs`, also mark the jobs.

    For a single node, each of its objects (such as disks or GPUs) gets a curve. For a few nodes, each node gets one.
    For many nodes, there is only their mean.
    """
    width = _measure_width()
    window = choose_window(since, until)
    timeline = read_timeline(recording, window, names, choose_series(names, metrics), now=until)
    if has_jobs:
        timeline = replace(timeline, marks=[*timeline.marks, *list_job_marks(window, names)])

    # A node has one presence for each bucket of time: UNSEEN < UP < OFF < DOWN. The axis shows the worst of all nodes.
    presence_of_nodes = [timeline.list_presence(name) for name in names]
    presence = [max(bucket) for bucket in zip(*presence_of_nodes, strict=True)]
    axis = TimeAxis(window, presence, timeline.marks)

    _print_heading(timeline, axis, names, since, until)
    for metric in metrics:
        chart = _build_chart(metric)
        output.data("\n")
        for line in chart.draw(_build_curves(timeline, names, metric), axis, width, HEIGHT, note="no values"):
            _print(line)


def _print_heading(timeline: Timeline, axis: TimeAxis, names: Sequence[str], since: float, until: float) -> None:
    """Print the nodes and the period, and then a summary of that period."""
    period = " to ".join(time.strftime("%a %b %-d %H:%M", time.localtime(moment)) for moment in (since, until))
    nodes = text.plain(fold(names))
    _print([(f" {nodes}", "title"), (f"  {period}", "text")])

    space = (" ", "text")
    summary: list[text.Span] = []
    for chunk in describe_period(timeline, axis, names, until):
        summary += [space, *chunk, space]
    _print(summary)


def _build_chart(metric: str) -> Chart:
    """Return the title and scale of the plot for a metric, such as `cpu` or `disk:/home`."""
    base_metric, _, object_name = metric.partition(":")
    unit = METRICS[base_metric].unit
    title = _TITLES.get(base_metric, base_metric)
    if object_name:
        title += f" {object_name}"
    return Chart(
        text.plain(title),
        _FORMATS[unit],
        high=100.0 if unit == "%" else None,
        least=_LEAST_TOPS.get(unit, 1.0),
        binary=unit == "B/s",  # the scale is rounded in powers of two
        # If a period is at most this many seconds long, its legend has the latest value. We want the mean and the peak.
        latest=0.0,
    )


def _build_curves(timeline: Timeline, names: Sequence[str], metric: str) -> list[Curve]:
    """Return the curves of one plot: the mean of many nodes, or one curve for each object, or one for each node."""
    if len(names) > len(LETTERS):
        return [Curve("mean", combine_tracks(timeline.track(name, metric) for name in names))]

    # Each source is a label, a node and the name of a series.
    first_node = names[0]
    prefix = f"{metric}:"
    object_series = sorted(series for series in timeline.nodes[first_node].tracks if series.startswith(prefix))
    if object_series:  # `show_plots` reads these only if there is a single node
        sources = [(series.partition(":")[2], first_node, series) for series in object_series]
    else:
        sources = [(name, name, metric) for name in names]

    curves = []
    for index, (label, node, series) in enumerate(sources):
        role = _CURVE_ROLES[index % len(_CURVE_ROLES)]
        letter = ascii_uppercase[index % len(ascii_uppercase)] if len(sources) > 1 else ""
        # A plot of round-trip times also shows the lost pings. `Track()` is empty.
        loss = timeline.track(node, "loss") if metric == "rtt" else Track()
        curves.append(Curve(text.plain(label), timeline.track(node, series), role, letter, loss=loss.means))
    return curves


def _print(spans: Sequence[text.Span]) -> None:
    """Print one line. A span is a piece of text with its role, which selects the colour."""
    line = ""
    for part, role in spans:
        if part and role in _COLOURS:
            line += output.styled(part, _COLOURS[role])
        else:
            line += part
    output.data(line.rstrip() + "\n")
