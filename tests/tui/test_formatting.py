"""The formatting of events, node panels and summaries, and the contrast of themes."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from itertools import combinations, product

import pytest
from textual.color import Color, rgb_to_lab

from gridtui.events import Event, FactsReceived, MessageLogged, NodeRebooted, VerdictChanged
from gridtui.model import Facts, Layer, Node, Reach, Reason, RoundTrips, Sample, State, Status, Unsupported, Verdict
from gridtui.model import PingMethod as Method
from gridtui.monitor.event_text import is_alarm
from gridtui.tui.alerts import event_text
from gridtui.tui.fleet import summary
from gridtui.tui.fleet.order import GroupHeader
from gridtui.tui.kit import themes
from gridtui.tui.kit.states import StateKind
from gridtui.tui.kit.text import StyledText, width
from gridtui.tui.node import resource_panels, system_panels
from gridtui.tui.node.panel_text import PanelData

from .fakes.fleet import START, mixed_fleet

Formatter = Callable[[Status, int], Sequence[StyledText]]

OK = Verdict("web01", State.OK, START)
DOWN = Verdict("web01", State.CRITICAL, START, Layer.LOGIN, (Reason("reach", State.CRITICAL, "refused\x1b[2J", START),))


def words(parts: tuple[tuple[str, str], ...]) -> str:
    return " ".join("".join(part for part, _ in parts).split())


@pytest.mark.parametrize(
    ("event", "line", "alarming"),
    [
        (VerdictChanged(START, "web01", OK, DOWN), "14:13:20 web01 down: login refused·[2J was up", True),
        (VerdictChanged(START, "web01", DOWN, OK), "14:13:20 web01 up was down: login", False),
        (NodeRebooted(START, "web01"), "14:13:20 web01 rebooted", True),
        (MessageLogged(START, None, "slept for [b]1 h[/]"), "14:13:20 gridtui note slept for [b]1 h[/]", False),
        (MessageLogged(START, "web01", "key changed", alarm=True), "14:13:20 web01 alarm key changed", True),
        (MessageLogged(START - 86400 * 3, "web01", "old"), "09-18 14:13:20 web01 note old", False),
    ],
)
def test_event_lines(event: Event, line: str, alarming: bool) -> None:
    assert words(event_text.format_event(event, 8, START)) == line
    assert event_text.is_listed(event)
    assert is_alarm(event) == alarming


def test_new_facts_are_not_listed() -> None:
    assert not event_text.is_listed(FactsReceived("web01", Facts("web01")))


def test_a_dependent_node_names_its_parent() -> None:
    blamed = Verdict("web01", State.CRITICAL, START, Layer.TCP, blamed="gw1")
    assert event_text.format_verdict(blamed) == ("behind gw1", "dim")


FORMATTERS: list[Formatter] = [
    resource_panels.format_cpu,
    resource_panels.format_memory,
    resource_panels.format_disks,
    resource_panels.format_network,
    lambda status, cells: [row.parts for row in resource_panels.filesystem_rows(PanelData(status, START), cells)],
    resource_panels.format_temperatures,
    resource_panels.format_gpus,
    system_panels.format_users,
    lambda status, cells: [row.parts for row in system_panels.units_rows(PanelData(status, START), cells)],
]


def status(**parts: object) -> Status:
    sample = Sample("web01", START, parts=parts)
    return Status(Node("web01", "x"), Reach(START), RoundTrips(Method.ICMP), OK, sample)


@pytest.mark.parametrize("formatter", FORMATTERS)
def test_an_unmeasured_probe(formatter: Formatter) -> None:
    assert "not measured yet" in words(formatter(status(), 40)[0])


@pytest.mark.parametrize("formatter", FORMATTERS)
def test_an_unsupported_probe_shows_the_reason(formatter: Formatter) -> None:
    names = ("cpu", "memory", "disks", "network", "filesystems", "temperatures", "gpus", "users", "units")
    reported = formatter(status(**dict.fromkeys(names, Unsupported("no\x1b such thing"))), 40)
    assert words(reported[0]) == "not on this node: no· such thing"


@pytest.mark.parametrize("cells", [12, 40, 80])
@pytest.mark.parametrize(
    "formatter",
    [*FORMATTERS, resource_panels.format_connection, system_panels.format_facts, system_panels.format_inventory],
)
def test_panels_sanitise_node_text(formatter: Formatter, cells: int) -> None:
    fleet = mixed_fleet(8, ticks=3)
    for name in fleet.nodes:
        for line in formatter(fleet.status(name), cells):
            assert not any(char in "".join(part for part, _ in line) for char in "\x1b\n\x07")


def test_very_many_cores_take_one_character_each() -> None:
    from gridtui.monitor.probes.cpu import Core, Cpu

    cores = tuple(Core(number, number / 2) for number in range(192))
    lines = resource_panels.format_cpu(status(cpu=Cpu(192, 50.0, 40.0, 10.0, 0.0, 0.0, cores)), 60)
    assert len(lines) <= 7
    assert all(width("".join(part for part, _ in line)) <= 60 for line in lines[2:])


@pytest.mark.parametrize("method", Method)
def test_the_ping_method_is_shown_with_its_reason(method: Method) -> None:
    reported = words(summary.format_ping(method)[0])
    assert reported.startswith("ping ")
    assert "(" in reported


def test_unknown_aggregates_are_hidden() -> None:
    assert summary.format_totals(GroupHeader("", {})) == []
    assert summary.format_counts({StateKind.UP: 1}, 1)[0][0][0] == "1 node"


_PALETTES = [themes.Palette(theme.name, theme.to_color_system().generate()) for theme in themes.THEMES]
_GROUNDS = [*themes._SURFACES, *(ramp for ramp in themes._RAMPS if not ramp.startswith("curve"))]


def _contrast(palette: themes.Palette, role: str, surface: str) -> float:
    style = palette.style(role, surface)
    assert style.color and style.color.triplet and style.bgcolor and style.bgcolor.triplet
    return themes.contrast(Color(*style.color.triplet), Color(*style.bgcolor.triplet))


def test_contrast_follows_wcag() -> None:
    assert themes.contrast(Color(0, 0, 0), Color(255, 255, 255)) == pytest.approx(21.0)
    assert themes.contrast(Color(119, 119, 119), Color(255, 255, 255)) == pytest.approx(4.48, abs=0.01)


@pytest.mark.parametrize("palette", _PALETTES, ids=lambda palette: palette.name)
@pytest.mark.parametrize("surface", _GROUNDS)
def test_text_can_be_read_in_every_theme_on_every_surface(palette: themes.Palette, surface: str) -> None:
    least = 7.0 if palette.name == "gridtui-contrast" else 4.5
    read = set(themes._ROLES) - themes._GRAPHIC_ROLES
    assert {role: ratio for role in read if (ratio := _contrast(palette, role, surface)) < least} == {}


@pytest.mark.parametrize("palette", _PALETTES, ids=lambda palette: palette.name)
def test_shapes_can_be_seen_in_every_theme_on_every_surface(palette: themes.Palette) -> None:
    least = 4.5 if palette.name == "gridtui-contrast" else 3.0
    shapes = themes._GRAPHIC_ROLES - {"track"}
    seen = {(role, surface): _contrast(palette, role, surface) for role in shapes for surface in themes._SURFACES}
    assert {pair: ratio for pair, ratio in seen.items() if ratio < least} == {}


def _measure_distance(palette: themes.Palette, *roles: str) -> float:
    """The distance of two colours (CIE 1976). About 2 can just be seen; thin lines need much more."""
    first, second = (rgb_to_lab(Color(*palette.style(role).color.triplet)) for role in roles)
    return math.dist(first, second)


@pytest.mark.parametrize("palette", _PALETTES, ids=lambda palette: palette.name)
def test_curves_differ_from_each_other_and_from_problems(palette: themes.Palette) -> None:
    is_grey = palette.name == "gridtui-mono"
    least_by_count = {2: 45, 3: 20, 6: 7} if is_grey else {2: 70, 3: 50, 6: 25}
    for count, least in least_by_count.items():
        for pair in combinations(themes.CURVE_ROLES[:count], 2):
            assert _measure_distance(palette, *pair) >= least, pair
    if not is_grey:
        for pair in product(themes.CURVE_ROLES, ("warning", "critical")):
            assert _measure_distance(palette, *pair) >= 35, pair


def test_critical_is_brightest_without_colours() -> None:
    assert themes.initial_theme("gridtui-dark", no_colour=False) == "gridtui-dark"
    assert themes.initial_theme("gridtui-light", no_colour=True) == "gridtui-light"
    name = themes.initial_theme("gridtui-dark", no_colour=True)
    palette = next(one for one in _PALETTES if one.name == name)
    tones = [_contrast(palette, role, "base") for role in ("critical", "warning", "text", "dim")]
    assert tones == sorted(tones, reverse=True)
    for role in themes._ROLES:
        colour = palette.style(role).color
        assert colour and colour.triplet and len({*colour.triplet}) == 1, "the palette itself is grey"


@pytest.mark.parametrize("palette", _PALETTES, ids=lambda palette: palette.name)
def test_minor_roles_have_less_contrast(palette: themes.Palette) -> None:
    text, dim, faint, track = (_contrast(palette, role, "base") for role in ("text", "dim", "faint", "track"))
    assert text > dim > faint > track
