"""Plots: axes, lost pings and letters, drawn only when visible and changed."""

from __future__ import annotations

import math
import re
from functools import partial

import pytest
from textual.app import ComposeResult
from textual.containers import VerticalScroll

from gridtui.tui.fleet.metrics import find_metric, fit_scale
from gridtui.tui.kit import text
from gridtui.tui.kit.plot import Curve, Plot

from .host import Host

pytestmark = pytest.mark.quick

NAN = math.nan
LOST = math.inf


class Plots(Host):
    CSS = "Plot { height: 12; }"

    def compose(self) -> ComposeResult:
        with VerticalScroll():
            yield Plot("round trip", text.seconds, least=0.001, id="rtt")
            yield Plot("cpu", text.percent, high=100.0, id="cpu")
            yield Plot("powers", text.seconds, scale=partial(fit_scale, find_metric("rtt")), id="powers")
            yield Plot("below", text.percent, high=100.0, id="below")

    def plot(self, name: str) -> Plot:
        return self.query_one(f"#{name}", Plot)

    def lines(self, name: str) -> list[str]:
        plot = self.plot(name)
        return [plot.render_line(y).text.rstrip() for y in range(plot.size.height)]


async def test_axes_have_units_and_round_ticks() -> None:
    app = Plots()
    async with app.run_test(size=(80, 24)) as pilot:
        app.plot("cpu").show([Curve("", [50.0] * 200)], 2.0)
        app.plot("rtt").show([Curve("", [0.0031] * 200)], 1.0)
        await pilot.pause()
        lines = app.lines("cpu")
        assert [line[:9] for line in lines if "┤" in line] == ["    100%┤", "     50%┤", "      0%┤"]
        assert lines[-1].split() == ["−4m┘", "−3m┘", "−2m┘", "−1m┘", "now┘"]
        assert next(line.split("┤")[0].strip() for line in app.lines("rtt") if "┤" in line) == "5.0 ms"


async def test_lost_echoes_are_marked_on_the_axis() -> None:
    app = Plots()
    async with app.run_test(size=(80, 24)) as pilot:
        app.plot("rtt").show([Curve("", [0.003, LOST, NAN, 0.003])], 1.0)
        app.plot("cpu").show([Curve("", [50.0, NAN, 50.0, 50.0])], 1.0)
        await pilot.pause()
        assert re.fullmatch("[^×]+×+[^×]+", app.lines("rtt")[-2])
        assert "×" not in "".join(app.lines("cpu"))  # there it is only not known


async def test_a_minute_of_values_fills_the_width() -> None:
    app = Plots()
    async with app.run_test(size=(80, 24)) as pilot:
        app.plot("cpu").show([Curve("", [NAN] * 99 + [50.0] * 30)], 2.0)
        await pilot.pause()
        assert set(app.lines("cpu")[-2].partition("┤")[2].rstrip()) == {"⣿"} and "−30s" in app.lines("cpu")[-1]


async def test_curves_have_letters() -> None:
    app = Plots()
    async with app.run_test(size=(80, 24)) as pilot:
        app.plot("cpu").show(
            [Curve("web01", [90.0] * 200, "bar", "A"), Curve("web02", [10.0] * 200, "second", "B")], 2.0
        )
        await pilot.pause()
        lines = app.lines("cpu")
        assert "A web01 90%" in lines[0] and "B web02 10%" in lines[0]
        body = lines[1:-1]
        assert sum("A" in line for line in body) == sum("B" in line for line in body) == 1
        high = next(y for y, line in enumerate(body) if "A" in line)
        assert high < next(y for y, line in enumerate(body) if "B" in line)
        assert body[high].rstrip().endswith("A")  # at the newest value


async def test_logarithmic_scale() -> None:
    app = Plots()
    async with app.run_test(size=(80, 40)) as pilot:
        app.plot("powers").show(
            [Curve("near", [0.0003, LOST, 0.0003], "bar", "A"), Curve("far", [0.2] * 3, "second", "B")], 1.0
        )
        await pilot.pause()
        lines = app.lines("powers")
        assert [line.split("┤")[0].strip() for line in lines if "┤" in line] == [
            "1.0 s",
            "100 ms",
            "10.0 ms",
            "1.0 ms",
            "0.10 ms",
        ]
        body = lines[1:-1]
        far, near = (next(y for y, line in enumerate(body) if mark in line) for mark in "BA")
        assert far <= 2 and 5 <= near <= 8 and "×" in body[-1]


async def test_a_node_that_never_answered_is_no_empty_plot() -> None:
    app = Plots()
    async with app.run_test(size=(80, 24)) as pilot:
        app.plot("rtt").show([Curve("", [NAN, LOST, LOST])], 1.0)
        await pilot.pause()
        assert "lost" in app.lines("rtt")[0] and "×" in app.lines("rtt")[-2]


async def test_an_empty_plot_shows_its_note() -> None:
    app = Plots()
    async with app.run_test(size=(80, 24)) as pilot:
        for name in ("cpu", "rtt"):
            app.plot(name).show([Curve("", [NAN, NAN])], 2.0, "no samples")
            await pilot.pause()
            assert any("no samples" in line for line in app.lines(name))


async def test_only_what_is_seen_and_has_changed_is_drawn() -> None:
    app = Plots()
    drawn: list[str] = []
    async with app.run_test(size=(80, 20)) as pilot:
        for name in ("rtt", "cpu", "below"):
            plot = app.plot(name)

            def draw(cells: int, height: int, plot: Plot = plot) -> object:
                drawn.append(str(plot.id))
                return Plot._draw(plot, cells, height)

            plot._draw = draw  # type: ignore[method-assign, assignment]
        values = [50.0, NAN, 20.0]
        for name in ("rtt", "cpu", "below"):
            app.plot(name).show([Curve("", list(values))], 2.0)
        await pilot.pause()
        assert sorted(drawn) == ["cpu", "rtt"]
        for name in ("rtt", "cpu", "below"):
            app.plot(name).show([Curve("", list(values))], 2.0)  # equal, though NaN is not equal to itself
        await pilot.pause()
        assert len(drawn) == 2
        app.plot("cpu").show([Curve("", [*values, 30.0])], 2.0)
        await pilot.pause()
        assert sorted(drawn) == ["cpu", "cpu", "rtt"]


@pytest.mark.parametrize("size", [(20, 5), (10, 3), (200, 60), (1, 1)])
async def test_any_size(size: tuple[int, int]) -> None:
    app = Plots()
    async with app.run_test(size=(80, 24)) as pilot:
        app.plot("rtt").show([Curve("web東京", [0.001, NAN, 0.2], "bar", "A")], 1.0)
        await pilot.resize_terminal(*size)
        await pilot.pause()
        for y in range(app.plot("rtt").size.height):
            assert app.plot("rtt").render_line(y).cell_length == app.plot("rtt").size.width
