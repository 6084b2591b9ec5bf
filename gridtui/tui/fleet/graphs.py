"""Plots of the whole fleet and the selected node: in the lines that a small fleet leaves empty, or on request."""

from __future__ import annotations

import time

from textual.app import ComposeResult
from textual.containers import Horizontal

from ...model import PingMethod
from ...monitor.timeline import Timeline, Track, combine_tracks
from ..feed import FleetSource
from ..history.plots import PagePlots, PlotRequest
from ..kit.chart import MARGIN, Curve
from ..kit.plot import Plot
from ..kit.text import fit, plain
from .metrics import BY_NAME, build_chart

MIN_HEIGHT = 7
MAX_HEIGHT = 30
MIN_WIDTH = 38
INTERVAL = 15.0
"""Seconds between redraws. Every cell of a plot moves, so each redraw costs as much traffic as seconds of the table."""
_METRICS = ("cpu", "mem", "rtt", "net.rx")


class FleetGraphs(Horizontal):
    DEFAULT_CSS = "FleetGraphs { display: none; Plot { width: 1fr; height: 100%; } }"

    def __init__(self) -> None:
        super().__init__()
        self.request = PlotRequest()
        self._plots = {name: Plot(build_chart(BY_NAME[name])) for name in _METRICS}
        self._means: tuple[Timeline | None, dict[str, Track]] = None, {}
        self._started = time.monotonic()

    def compose(self) -> ComposeResult:
        yield from self._plots.values()

    def arrange_plots(self, fleet: FleetSource, width: int, lines: int) -> None:
        """`lines` is the free height."""
        has_pings = fleet.live.ping_method not in (PingMethod.LOCAL, PingMethod.NONE)
        names = [name for name in _METRICS if has_pings or name != "rtt"][: max(1, width // MIN_WIDTH)]
        self.display = lines >= MIN_HEIGHT and width >= MIN_WIDTH and bool(fleet.nodes)
        self.request = PlotRequest()
        if self.display:
            self.styles.height = min(lines, MAX_HEIGHT)
            for name, plot in self._plots.items():
                plot.display = name in names
            interval = INTERVAL if time.monotonic() > self._started + INTERVAL else 2.0  # the first samples are news
            self.request = PlotRequest(tuple(fleet.nodes), frozenset(names), width // len(names) - MARGIN, interval)

    def draw(self, plots: PagePlots, node: str | None) -> None:
        timeline = plots.timeline
        nodes = self.request.nodes
        if self._means[0] is not timeline:
            tracks = {name: combine_tracks(timeline.track(node, name) for node in nodes) for name in _METRICS}
            if timeline.window.until - timeline.window.since < 600:  # the table names the busiest node of the present
                tracks = {name: Track(track.means, track.means) for name, track in tracks.items()}
            self._means = timeline, tracks
        axis = plots.build_axis(nodes, node)
        for name, plot in self._plots.items():
            curves = [Curve("mean" * bool(nodes[1:]), self._means[1][name], "flow1")]
            if node and nodes[1:]:
                curves.append(Curve(fit(plain(node), 16).rstrip(), timeline.track(node, name), "second"))
            plot.show(curves, axis, plots.note)
