"""Charts: scales, legends, lost pings, letters and marks.

tests/monitor/test_timeline.py compares their dots with the samples.
"""

import math
from dataclasses import replace

import pytest
from textual.containers import VerticalScroll

from gridtui.monitor.history import Presence
from gridtui.monitor.timeline import Mark, MarkKind, NodeTimeline, Track, Window, combine_tracks
from gridtui.tui.fleet.metrics import build_chart, find_metric
from gridtui.tui.kit import text
from gridtui.tui.kit.chart import MARGIN, Chart, Curve, TimeAxis
from gridtui.tui.kit.plot import Plot
from gridtui.tui.node.plots import build_curves

from ..host import Host

pytestmark = pytest.mark.quick

NAN = math.nan
CPU = Chart("cpu", text.percent, 100.0)
RTT = Chart("round trip", text.seconds, least=0.001)
AXIS = TimeAxis(Window.ending(36000, 300, 60, 2))
"""09:55 to 10:00."""


def track(*values):
    values = [values[at * len(values) // 120] for at in range(120)]
    return Track(values, values)


def draw(chart, *curves, axis=AXIS, note=""):
    return ["".join(part for part, _ in line).rstrip() for line in chart.draw(curves, axis, 60 + MARGIN, 13, note)]


def test_axes_have_units_and_round_ticks():
    lines = draw(CPU, Curve("", track(50.0)))
    assert [line[:9] for line in lines if "┤" in line] == ["    100%┤", "     50%┤", "      0%┤"]
    assert lines[-1].split() == ["09:55", "09:56", "09:57", "09:58", "09:59"]
    assert draw(RTT, Curve("", track(0.0031)))[1].startswith("  5.0 ms┤")


@pytest.mark.parametrize(
    ("axis", "legend"),
    [
        (AXIS, "30%"),
        (replace(AXIS, cursor=35850), "80%"),
        (replace(AXIS, window=Window.ending(36000, 3600, 60, 2)), "40% ↑80%"),
    ],
)
def test_the_legend_has_the_latest_value_or_that_of_the_cursor_or_the_mean(axis, legend):
    assert draw(CPU, Curve("", track(10.0, 80.0, 30.0)), axis=axis)[0].startswith(f" Cpu {legend} ─")


def test_the_legend_has_no_value_of_a_silent_node():
    assert draw(CPU, Curve("", track(10.0, NAN)))[0].startswith(" Cpu · ─")


def test_lost_pings_are_marked_and_missing_values_are_not():
    lines = draw(RTT, Curve("", track(0.003, NAN, NAN), loss=track(0, NAN, 100).means))
    assert "lost" in lines[0] and lines[-3].endswith("⣿" + " " * 20 + "×" * 20)


def test_the_baseline_shows_outages_and_marks():
    presence = [Presence(at // 30) for at in range(120)]
    marks = [Mark(time, kind, "a", "") for time, kind in zip((35715, 35725, 35735), MarkKind, strict=True)]
    baseline = draw(CPU, axis=replace(AXIS, presence=presence, marks=[*marks, Mark(35716, MarkKind.JOB, "a", "")]))[-2]
    assert baseline == "        └···↻·!·▸·······─────────┬─────" + "z" * 15 + "×" * 15


def test_curves_have_letters():
    title, *body = draw(CPU, Curve("web01", track(90.0), "bar", "A"), Curve("web02", track(10.0), "curve1", "B"))
    assert "A web01 90%" in title and "B web02 10%" in title
    assert [[y for y, line in enumerate(body) if letter in line] for letter in "AB"] == [[1], [8]]
    assert body[1].endswith("A")  # at the newest value


def test_logarithmic_scale():
    lines = draw(
        build_chart(find_metric("rtt")), Curve("", track(0.0003), letter="A"), Curve("", track(0.2), letter="B")
    )
    assert [line[:8].strip() for line in lines if "┤" in line] == ["1.0 s", "100 ms", "10.0 ms", "1.0 ms", "0.10 ms"]
    assert [[y for y, line in enumerate(lines[1:]) if letter in line] for letter in "AB"] == [[8], [1]]


def test_an_empty_plot_shows_its_note():
    assert "no samples" in draw(CPU, Curve("", Track()), note="no samples")[6]


def test_the_mean_of_nodes_skips_missing_values_and_keeps_the_highest_peak():
    tracks = Track([1.0, 3.0], [2.0, 9.0]), Track([NAN, 5.0], [NAN, 5.0]), Track()
    assert combine_tracks(tracks) == ((1.0, 4.0), (2.0, 9.0))


async def test_only_what_is_seen_and_has_changed_is_drawn(monkeypatch):
    drawn = []
    plots = [Plot(replace(CPU, title=title)) for title in "abc"]
    monkeypatch.setattr(Chart, "draw", lambda chart, *_: drawn.append(chart.title) or [])

    class Plots(Host):
        CSS = "Plot { height: 12; }"

        def compose(self):
            yield VerticalScroll(*plots)

    async with Plots().run_test(size=(80, 20)) as pilot:
        for last, count in ((20.0, 1), (20.0, 1), (30.0, 2)):
            for plot in plots:
                plot.show([Curve("", track(NAN, last))], AXIS)
            await pilot.pause()
            assert sorted(drawn) == sorted("ab" * count)


@pytest.mark.parametrize(
    ("plot", "series", "legend", "letters"),
    [
        ("net", ["net.rx", "net.tx"], "rx 20%  tx 80%", "rt"),
        ("disk", ["disk.read", "disk.write"], "read 20%  write 80%", "rw"),
        ("filesystems", ["disk:/", "disk:/srv/home"], "/ 20%  /srv/home 80%", "/h"),
        ("filesystems", ["disk:/data1", "disk:/data2"], "1 /data1 20%  2 /data2 80%", "12"),
    ],
)
def test_the_curves_of_a_node_can_be_told_apart_without_colour(plot, series, legend, letters):
    tracks = dict(zip(series, (track(20.0), track(80.0)), strict=True))
    title, *body, _baseline, _times = draw(CPU, *build_curves(NodeTimeline(tracks), plot))
    assert legend in title
    assert set(letters) <= {char for line in body for char in line[MARGIN:]}
