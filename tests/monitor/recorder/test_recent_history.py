"""Plot values from before the start."""

from __future__ import annotations

import math

import pytest

from gridtui.monitor.recorder.codec import INDEX, SCALES
from gridtui.monitor.recorder.recorder import RECENT_SLOTS, RecentHistory
from gridtui.monitor.recorder.schema import STEP


@pytest.mark.parametrize("step", [0.2, 1.0, 1.5, 2.7, 6.0, 89.0])
def test_a_value_that_is_alone_is_shown_wherever_it_is(step: float) -> None:
    for at in range(RECENT_SLOTS):
        codes = bytearray(RECENT_SLOTS)
        codes[at] = 5
        past = RecentHistory(1_000_000.31 * STEP, {"web01": [bytes(codes)] * len(INDEX)})
        assert SCALES[INDEX["mem"]].values[5] in past.values("web01", "mem", step * STEP, 10_000)


def test_each_value_is_the_newest_of_its_interval() -> None:
    """Also where nothing was measured at its very end."""
    codes = bytearray(RECENT_SLOTS)
    codes[60] = 5
    codes[70] = 7
    codes[86] = 9
    until = 1_000_000.5 * STEP
    past = RecentHistory(until, {"web01": [bytes(codes)] * len(INDEX)})
    every = past.values("web01", "mem", STEP, RECENT_SLOTS)
    assert [at for at, value in enumerate(every, RECENT_SLOTS - len(every)) if value == value] == [60, 70, 86]
    five, seven, nine = (value for value in every if value == value)
    assert past.values("web01", "mem", 10 * STEP, 3) == [five, seven, nine]
    alone = past.values("web01", "mem", 6 * STEP, 100)
    assert [value for value in alone if not math.isnan(value)] == [five, seven, nine]
