"""Coarse numbers for the fleet table.

Digits that change with every sample distract the reader and cost bandwidth. A value is None or NaN if it is unknown.
"""

from __future__ import annotations

import math

from ..kit import text


def round_trip(value: float | None) -> str:
    """Format a round-trip time in seconds: `<1 ms`, `21 ms`, `1.2 s`."""
    if value is not None and value < 0.001:
        return "<1 ms"
    if value is not None and value < 0.1:
        return f"{value * 1000:.0f} ms"
    return text.seconds(value).replace("1000 ms", "1.0 s")  # just under a second is rounded up


def loss(value: float | None) -> str:
    """Format a percentage of lost pings: `<1%`, `12%`, or "" without loss."""
    if not value:
        return ""
    if value < 0.5:
        return "<1%"
    return text.percent(value)


def load(value: float | None) -> str:
    """Format a load average: `0.4`, `12`."""
    if value is not None and value < 9.95:  # more would be rounded to `10.0`
        return f"{value:.1f}"
    if value is not None and value < 100:
        return f"{value:.0f}"
    return text.number(value)


def traffic(value: float | None) -> str:
    """Format a number of bytes: `<1k`, `55k`, `1.2M`, `39M`."""
    if value is None or math.isnan(value):
        return text.UNKNOWN
    if value < 1000:
        return "<1k"

    exact = text.amount(value)  # such as `39.4M`
    number = float(exact[:-1])
    unit = exact[-1]
    keeps_decimal = number < 10 and unit != "k"
    return exact if keeps_decimal else f"{number:.0f}{unit}"


def age(value: float | None) -> str:
    """Format a duration in seconds with only its largest unit: `42s`, `2h`, `12d`."""
    return text.age(value).partition(" ")[0]


def count(value: float | None) -> str:
    """Format a whole number. Zero and None give ""."""
    return f"{value:.0f}" if value else ""
