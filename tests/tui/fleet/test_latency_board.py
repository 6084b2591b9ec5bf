"""The latency board: statistics, timelines and the widget."""

from __future__ import annotations

import math
from contextlib import asynccontextmanager

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui.model import Layer
from gridtui.monitor.history import Presence
from gridtui.monitor.timeline import Track
from gridtui.tui.fleet import latency_board
from gridtui.tui.fleet.columns import GUTTER
from gridtui.tui.fleet.latency_board import (
    MIN_TIMELINE_WIDTH,
    HistoryStats,
    LatencyBoard,
    arrange_board,
    compute_stats,
    format_cells,
    list_cells,
)
from gridtui.tui.fleet.metrics import METRICS, DisplayMetric, find_metric
from gridtui.tui.kit import text
from gridtui.tui.kit.braille import Scale
from gridtui.tui.kit.states import DisplayState, StateKind

from ..fakes.fleet import FakeFleet, mixed_fleet
from ..screens import make_dashboard, until, wait_for_start

pytestmark = pytest.mark.quick

NAN = math.nan
RTT = find_metric("rtt")
UP = DisplayState(StateKind.UP, "up")
SCALE = Scale(0.0001, 0.1, log=True)


def track(*values):
    return Track(values, [2 * value for value in values])


@pytest.mark.parametrize(
    ("values", "loss", "stats"),
    [
        ([], [], HistoryStats()),
        ([NAN, NAN], [100, 100], HistoryStats(lost=100.0)),
        ([NAN, 1, NAN, 3, 4], [NAN, 0, 100, 0, 0], HistoryStats(1, 3, 4, 8, 25)),
        (range(1, 101), [], HistoryStats(1, 50.5, 95, 200)),
    ],
)
def test_figures(values, loss, stats):
    assert compute_stats(track(*values), track(*loss)) == stats


def test_a_cell_shows_an_outage_before_a_loss_before_its_peak():
    up = Presence.UP
    down = Presence.DOWN
    unseen = Presence.UNSEEN
    off = Presence.OFF
    values = track(0.0005, 0.01, 0.0005, NAN, 0.0005, NAN, NAN, NAN, NAN, NAN, NAN, NAN)
    loss = track(0, 0, 0, 100, 0, 100)
    cells = list_cells(values, loss, [up, up, up, up, up, down, unseen, unseen, off, off, up, up], 2)
    assert cells == [0.02, math.inf, down, unseen, off, up]
    assert format_cells(cells, SCALE)[1:3] == (("×", "warning"), ("×", "critical"))
    assert "".join(part for part, _ in format_cells(cells, SCALE, cursor=5)) == "▆××·z│"


@given(st.integers(20, 250), st.integers(1, 60), st.sampled_from(METRICS))
def test_a_row_keeps_to_its_cells(width: int, longest: int, metric: DisplayMetric) -> None:
    layout = arrange_board(width, longest, metric)
    line = format_cells([0.02] * layout.timeline, SCALE)
    stats = compute_stats(track(0.001), track(0), 99.99)
    parts = latency_board.format_row("n東" * 30, UP, 0.001, stats, line, metric, layout)
    assert sum(text.width(words) for words, _ in parts) <= width - GUTTER
    if width >= 30:
        assert layout.timeline >= MIN_TIMELINE_WIDTH


@pytest.mark.parametrize(
    ("width", "columns"),
    [
        (160, ["now", "min", "med", "p95", "max", "loss", "up"]),
        (110, ["now", "med", "p95", "loss", "up"]),
        (80, ["now", "p95", "loss", "up"]),
        (70, ["now", "loss", "up"]),
        (40, ["now"]),
    ],
)
def test_statistics_are_dropped_before_the_timeline(width: int, columns: list[str]) -> None:
    assert arrange_board(width, 10, RTT).stats == columns
    assert "loss" not in arrange_board(width, 10, find_metric("cpu")).stats


# ---- the widget ----


@asynccontextmanager
async def show_board(fleet, size=(120, 24)):
    app = make_dashboard(fleet)
    async with app.run_test(size=size) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("3")
        await until(pilot, lambda: app.fleet_screen.plots.timeline.nodes)
        yield app.fleet_screen.nodes.board, pilot


def read_lines(board):
    return [board.render_line(y).text.rstrip() for y in range(board.size.height)]


async def test_each_node_has_a_row_on_one_axis():
    fleet = FakeFleet(6)
    fleet.advance(30)
    fleet.fail("db01", Layer.ICMP, "no answer")
    fleet.advance(30)
    async with show_board(fleet) as (board, pilot):
        legend, times, titles, first, *rest = read_lines(board)
        assert legend.startswith(" round trip") and "× lost" in legend
        assert times.split() == ["14:13", "14:14", "14:15"]  # two minutes of data are shown as three
        assert titles.split()[:7] == ["NODE", "NOW", "MED", "P95", "MAX", "LOSS", "UP"]
        assert "✖ db01" in first and " down " in first and " 50.0% " in first and " 100% " in rest[0]
        assert first.count("×") == pytest.approx(board.request.cells / 3, abs=2)
        await pilot.click(LatencyBoard, offset=(5, 0))
        assert board.node == "db01"
        await pilot.click(LatencyBoard, offset=(5, 6))
        assert board.node == board.names[3]


async def test_only_visible_histories_are_read():
    fleet = FakeFleet(200)
    fleet.advance(3)
    async with show_board(fleet) as (board, pilot):
        plots = board.screen.plots
        await until(pilot, lambda: set(plots.timeline.nodes) == set(board.names[: board.size.height - 3]))
        await pilot.press("G")
        await until(pilot, lambda: board.names[-1] in plots.timeline.nodes)
        assert len(plots.timeline.nodes) < 20


async def test_other_metrics_have_a_board_too():
    async with show_board(mixed_fleet(12, 5)) as (board, pilot):
        for metric in board.metrics:
            board.set_metric(metric)
            await pilot.pause()
            assert metric.title in read_lines(board)[0]
            assert ("LOSS" in read_lines(board)[2]) is (metric.name == "rtt")
        board.set_metric(find_metric("disk"))
        assert board.metric.has_history
