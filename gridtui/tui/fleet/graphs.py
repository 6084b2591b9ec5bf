"""The plots below the fleet table, which show the mean of all nodes and the selected node.

They appear in the lines that a small fleet leaves empty, or on request. A timeline holds the loaded history of some
nodes. A track is one series in it, with a mean and a peak for each point in time.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from textual.app import ComposeResult
from textual.containers import Horizontal

from ...model import PingMethod
from ...monitor.timeline import Timeline, Track, combine_tracks
from ..feed import FleetSource
from ..history.plots import PagePlots, PlotRequest
from ..kit.chart import MARGIN, Curve, find_initial
from ..kit.plot import Plot
from ..kit.text import fit_name
from .metrics import BY_NAME, build_chart

MIN_HEIGHT = 7
MAX_HEIGHT = 30
MIN_WIDTH = 38
INTERVAL = 15.0
"""Seconds between redraws.

Every cell of a plot moves, so one redraw sends as much to the terminal as the table does in several seconds.
"""
FIRST_INTERVAL = 2.0
"""Seconds between redraws just after the start, when every sample is news."""
_START_PERIOD = INTERVAL
"""Seconds after the start during which `FIRST_INTERVAL` applies."""
MIN_PEAK_RANGE = 600
"""The shortest range, in seconds, for which peaks are plotted. For the present, the table names the busiest node."""
_METRICS = ("cpu", "mem", "rtt", "net.rx")
_NODE_SIGN = "•"
"""Marks the curve of the selected node."""


def _average_nodes(timeline: Timeline, nodes: Sequence[str], metric: str) -> Track:
    """Return one track with the mean of a metric over all `nodes`.

    For a short range, the peaks are set to the means, so that no peaks are plotted.
    """
    track = combine_tracks(timeline.track(node, metric) for node in nodes)
    if timeline.window.until - timeline.window.since < MIN_PEAK_RANGE:
        return Track(means=track.means, peaks=track.means)
    return track


class FleetGraphs(Horizontal):
    """A row of plots: CPU, memory, round trips and received bytes, as many as fit."""

    DEFAULT_CSS = "FleetGraphs { display: none; Plot { width: 1fr; height: 100%; } }"

    def __init__(self) -> None:
        super().__init__()
        self.request = PlotRequest()
        self._plots = {name: Plot(build_chart(BY_NAME[name])) for name in _METRICS}
        self._means: dict[str, Track] = {}
        """The mean of all nodes, by metric."""
        self._means_timeline: Timeline | None = None
        """The timeline from which `_means` was computed."""
        self._started = time.monotonic()

    def compose(self) -> ComposeResult:
        yield from self._plots.values()

    def arrange_plots(self, fleet: FleetSource, width: int, lines: int) -> None:
        """Show the plots that fit `width` cells and `lines` free lines, and set `request` to the data they need."""
        self.display = lines >= MIN_HEIGHT and width >= MIN_WIDTH and bool(fleet.nodes)
        self.request = PlotRequest()
        if not self.display:
            return

        names = list(_METRICS)
        # These methods send no pings over the network, so there are no round trips to plot.
        if fleet.live.ping_method in (PingMethod.LOCAL, PingMethod.NONE):
            names.remove("rtt")
        names = names[: max(1, width // MIN_WIDTH)]
        self.styles.height = min(lines, MAX_HEIGHT)
        for name, plot in self._plots.items():
            plot.display = name in names

        has_just_started = time.monotonic() <= self._started + _START_PERIOD
        interval = FIRST_INTERVAL if has_just_started else INTERVAL
        plot_width = width // len(names) - MARGIN  # the cells that hold values
        self.request = PlotRequest(
            nodes=tuple(fleet.nodes), series=frozenset(names), cells=plot_width, interval=interval
        )

    def draw(self, plots: PagePlots, node: str | None) -> None:
        """Draw the fleet's mean in every plot. In a fleet of several nodes, also draw the selected `node`.

        `plots` holds the loaded history. A curve's `role` names its colour in the theme.
        """
        timeline = plots.timeline
        nodes = self.request.nodes
        if self._means_timeline is not timeline:
            self._means = {name: _average_nodes(timeline, nodes, name) for name in _METRICS}
            self._means_timeline = timeline

        has_several_nodes = len(nodes) > 1
        mean_label = "mean" if has_several_nodes else ""
        has_node_curve = node is not None and has_several_nodes
        mean_letter = find_initial(mean_label) if has_node_curve else ""
        # The time axis marks the outages of the selected node. If no node is selected, it marks those of all nodes.
        axis = plots.build_axis(nodes, selected=node)
        for name, plot in self._plots.items():
            curves = [Curve(mean_label, self._means[name], role="curve0", letter=mean_letter)]
            if node and has_node_curve:
                node_label = fit_name(node, 16).rstrip()
                curves.append(Curve(node_label, timeline.track(node, name), role="curve1", letter=_NODE_SIGN))
            plot.show(curves, axis, plots.note)  # the note appears if there are no values
