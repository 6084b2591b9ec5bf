"""The short history against plain lists."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui.monitor.history import BUFFER_LENGTH, PLOTTED_METRICS, MetricBuffer, PingBuffer

values = st.dictionaries(st.sampled_from([*PLOTTED_METRICS, "loss"]), st.floats(width=32, allow_nan=False), max_size=4)


@pytest.mark.slow
@given(st.lists(st.one_of(st.none(), values), max_size=40), st.integers(0, 2 * BUFFER_LENGTH))
def test_it_is_the_last_values_of_each_metric(steps: list[dict[str, float] | None], lead: int) -> None:
    history = MetricBuffer()
    expected: dict[str, list[float]] = {name: [] for name in PLOTTED_METRICS}
    for step in [{"cpu": float(number)} for number in range(lead)] + steps:
        if step is None:
            history.add_gap()
        else:
            history.add(step)
        for name in PLOTTED_METRICS:
            expected[name].append((step or {}).get(name, math.nan))
    for name in PLOTTED_METRICS:
        kept = list(history.values(name))
        assert len(kept) == min(len(expected[name]), BUFFER_LENGTH)
        assert all(
            seen == wanted or (math.isnan(seen) and math.isnan(wanted))
            for seen, wanted in zip(kept, expected[name][-BUFFER_LENGTH:], strict=True)
        )


@pytest.mark.parametrize("count", [0, 1, BUFFER_LENGTH - 1, BUFFER_LENGTH, BUFFER_LENGTH + 1, 3 * BUFFER_LENGTH])
def test_round_trips_are_the_last_ones(count: int) -> None:
    trips = PingBuffer()
    for number in range(count):
        trips.add(float(number))
    assert list(trips.values()) == [float(number) for number in range(max(0, count - BUFFER_LENGTH), count)]
    for newest in (0, 1, 5, BUFFER_LENGTH + 5):
        assert [*trips.newest(newest)] == [*trips.values()][max(0, len(trips.values()) - newest) :]
    trips.add(None)
    assert trips.values()[-1] == math.inf
    assert trips.count == count + 1


@pytest.mark.parametrize("lead", [0, 1, BUFFER_LENGTH - 2, BUFFER_LENGTH, 2 * BUFFER_LENGTH + 1])
@pytest.mark.parametrize("gap", [0, 1, 3, BUFFER_LENGTH, 9 * BUFFER_LENGTH])
def test_echoes_that_were_not_sent_are_neither_answered_nor_lost(lead: int, gap: int) -> None:
    trips = PingBuffer()
    expected = [1.0] * lead
    for value in expected:
        trips.add(value)
    before = list(trips.values(gap))
    trips.add_gap(gap)
    assert [str(value) for value in before] == [str(value) for value in trips.values()]
    trips.add(None)
    expected += [math.nan] * gap + [math.inf]
    assert [str(value) for value in trips.values()] == [str(value) for value in expected[-BUFFER_LENGTH:]]


def test_values_are_a_copy() -> None:
    history = MetricBuffer()
    history.add({"cpu": 1.0})
    before = history.values("cpu")
    history.add({"cpu": 2.0})
    assert list(before) == [1.0]


def test_an_unbuffered_metric() -> None:
    with pytest.raises(KeyError):
        MetricBuffer().values("loss")
