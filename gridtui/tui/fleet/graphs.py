"""Plots of the whole fleet and the selected node, in the lines that a small fleet leaves empty."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from itertools import zip_longest

from textual.app import ComposeResult
from textual.containers import Horizontal

from ...model import PingMethod
from ..feed import FleetSource
from ..kit.plot import Curve, Plot
from ..kit.text import fit, plain
from .compare import build_plot
from .metrics import BY_NAME, history_interval

MIN_HEIGHT, MAX_HEIGHT = 6, 30
MIN_WIDTH = 38
INTERVAL = 10.0
"""Seconds between redraws. Every cell of a plot moves, so each redraw costs as much traffic as seconds of the table."""
_METRICS = ("rtt", "cpu", "load", "mem")


class FleetGraphs(Horizontal):
    DEFAULT_CSS = "FleetGraphs { display: none; Plot { width: 1fr; height: 100%; } }"

    def __init__(self) -> None:
        super().__init__()
        self._shown: tuple[object, ...] = ()
        self._due = 0.0
        self._means: dict[str, Sequence[float]] = {}
        self._plots = {name: build_plot(BY_NAME[name]) for name in _METRICS}

    def compose(self) -> ComposeResult:
        yield from self._plots.values()

    def show(self, fleet: FleetSource, node: str | None, width: int, lines: int) -> None:
        """`lines` is the free height."""
        count = width // MIN_WIDTH if lines >= MIN_HEIGHT and fleet.nodes else 0
        shown, now = (id(fleet), count, min(lines, MAX_HEIGHT), node), time.monotonic()
        self.display = count > 0
        if not count or (shown == self._shown and now < self._due):
            return
        if shown[:3] != self._shown[:3] or now >= self._due:
            names = _METRICS[fleet.ping_method in (PingMethod.LOCAL, PingMethod.NONE) :][:count]
            self._means = {
                name: _average([fleet.history(node, BY_NAME[name].series) for node in fleet.nodes]) for name in names
            }
            # At the start, each sample is news.
            self._due = now + (INTERVAL if sum(value == value for value in self._means[names[0]]) > 10 else 0)
        self._shown, self.styles.height = shown, min(lines, MAX_HEIGHT)
        for name, plot in self._plots.items():
            plot.display = name in self._means
            if plot.display:
                self._draw(plot, fleet, node, name)

    def _draw(self, plot: Plot, fleet: FleetSource, node: str | None, name: str) -> None:
        curves = [Curve("mean", self._means[name], "flow1")]
        if node and node in fleet.nodes and len(fleet.nodes) > 1:
            curves.append(Curve(fit(plain(node), 16).rstrip(), fleet.history(node, BY_NAME[name].series), "second"))
        plot.show(curves, history_interval(next(iter(fleet.nodes.values())), fleet.settings, name))


def _average(series: Sequence[Sequence[float]]) -> list[float]:
    """Average the known values of each moment. All series end now."""
    moments = (
        [value for value in values if value < math.inf]
        for values in zip_longest(*map(reversed, series), fillvalue=math.nan)
    )
    return [sum(known) / len(known) if known else math.nan for known in moments][::-1]
