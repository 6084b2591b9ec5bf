"""The recorded averages of pings."""

from __future__ import annotations

import math

import pytest

from gridtui.monitor.monitor import _average_pings

NAN = math.nan
LOST = math.inf


@pytest.mark.parametrize(
    ("trips", "rtt", "loss"),
    [
        ([], NAN, NAN),
        ([NAN, NAN], NAN, NAN),  # none was sent
        ([LOST, LOST], NAN, 100.0),
        ([LOST, NAN], NAN, 100.0),
        ([0.1, 0.3, LOST, LOST, NAN], 0.2, 50.0),
    ],
)
def test_only_echoes_that_were_sent_count(trips: list[float], rtt: float, loss: float) -> None:
    assert _average_pings(trips) == pytest.approx((rtt, loss), nan_ok=True)
