"""Round values and times, and where they stand."""

from __future__ import annotations

import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui.tui.kit.braille import tick_values
from gridtui.tui.kit.chart import format_availability, list_ticks

SUNDAY = 1_792_886_400
"""2026-10-25 00:00 UTC. An hour later, summer time ends in Berlin."""


@pytest.mark.parametrize(
    ("zone", "step", "ticks"),
    [
        ("UTC", 2, [(0, "Sun 25"), (15, "00:00:30")]),
        ("UTC", 60, [(0, "Sun 25"), (10, "00:10"), (20, "00:20")]),
        ("UTC", 7200, [(0, "Sun 25"), (12, "Mon 26"), (24, "Tue 27")]),
        ("UTC", 86400, [(1, "Oct 26"), (15, "Nov 9")]),
        ("IST-5:30", 450, [(4, "06:00"), (12, "07:00"), (20, "08:00")]),
        ("CET-1CEST,M3.5.0,M10.5.0/3", 450, [(0, "02:00"), (8, "02:00"), (16, "03:00"), (24, "04:00")]),
    ],
)
def test_ticks_are_round_local_times(zone, step, ticks, monkeypatch):
    monkeypatch.setenv("TZ", zone)
    time.tzset()
    assert list_ticks(SUNDAY, step, 25) == ticks


@pytest.mark.parametrize(("percent", "shown"), [(100, "100%"), (99.9999, "99.99%"), (87.29, "87.2%"), (0, "0%")])
def test_an_outage_is_not_rounded_away(percent, shown):
    assert format_availability(percent) == shown


@pytest.mark.parametrize(
    ("low", "high", "most", "found"),
    [
        (0, 100, 6, [0, 20, 40, 60, 80, 100]),
        (0, 100, 5, [0, 25, 50, 75, 100]),
        (0, 100, 3, [0, 50, 100]),
        (0, 100, 2, [0, 100]),
        (0, 100, 1, [0, 100]),
        (20, 100, 5, [20, 40, 60, 80, 100]),
        (0, 0.05, 6, [0, 0.01, 0.02, 0.03, 0.04, 0.05]),
        (0, 1024, 3, [0, 512, 1024]),
        (0, 5 * 1024**2, 6, [0, *(n * 1024**2 for n in range(1, 6))]),
        (0, 7, 9, [0, 7]),
    ],
)
def test_values_are_round(low: float, high: float, most: int, found: list[float]) -> None:
    assert tick_values(low, high, most, binary=high >= 1024) == pytest.approx(found)


@given(st.sampled_from([1, 2, 5]), st.integers(-9, 12), st.integers(2, 20))
def test_there_are_never_too_many_values(lead: int, power: int, most: int) -> None:
    found = tick_values(0.0, lead * 10.0**power, most)
    assert 2 <= len(found) <= most and found[0] == 0
    assert found == sorted(found)
