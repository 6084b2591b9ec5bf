"""Coarse numbers for the fleet table. Digits that change with every sample distract the reader and cost bandwidth."""

from __future__ import annotations

from ..kit import text


def round_trip(value: float | None) -> str:
    """`<1 ms`, `21 ms`, `1.2 s`."""
    if value is None or not value < 0.1:
        return text.seconds(value).replace("1000 ms", "1.0 s")
    return "<1 ms" if value < 0.001 else f"{value * 1000:.0f} ms"


def loss(value: float | None) -> str:
    """`<1%`, `12%`, or nothing without loss."""
    return "" if not value else "<1%" if value < 0.5 else text.percent(value)


def load(value: float | None) -> str:
    """`0.4`, `12`."""
    if value is None or not value < 100:
        return text.number(value)
    return f"{value:.1f}" if value < 9.95 else f"{value:.0f}"


def traffic(value: float | None) -> str:
    """Bytes: `<1k`, `55k`, `1.2M`, `39M`."""
    if value is None or value != value:
        return text.UNKNOWN
    if value < 1000:
        return "<1k"
    exact = text.amount(value)
    number = float(exact[:-1])
    unit = exact[-1]
    return exact if number < 10 and unit != "k" else f"{number:.0f}{unit}"


def age(value: float | None) -> str:
    """`42s`, `2h`, `12d`."""
    return text.age(value).partition(" ")[0]


def count(value: float | None) -> str:
    return f"{value:.0f}" if value else ""
