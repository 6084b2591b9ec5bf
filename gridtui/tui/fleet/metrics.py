"""The metrics of the heat map, the latency board and the comparison, each with one title, format and scale.

A node's `trips` are the statistics of its pings, and its posture is its security score.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Literal

from ...errors import UsageError
from ...model import PingMethod, Status
from ..kit import text
from ..kit.braille import Scale, ceiling
from ..kit.chart import Chart
from ..kit.completion import suggest
from ..kit.states import STATE_LABELS, StateKind, display_state

if TYPE_CHECKING:
    from ...monitor.posture.model import Posture


@dataclass(frozen=True, slots=True)
class DisplayMetric:
    """A metric as the dashboard shows it: how it is read, formatted and scaled."""

    name: str
    title: str
    form: Callable[[float | None], str]
    """Formats a value with its unit, in at most `cells` cells."""
    value: Callable[[Status, Posture | None], float | None]
    """Returns a node's value, or None if it is unknown."""
    cells: int = 5
    low: float = 0.0
    """The bottom of a linear scale."""
    high: float | None = None
    """The top of the scale. None means a round number above the largest value."""
    min_top: float = 1.0
    """The lowest top of an automatic scale. Smaller differences are noise."""
    colour_floor: float = 0.0
    """The lowest start of the colour scale, so that 60 µs does not look worse than 20 µs."""
    log: bool = False
    """Use a logarithmic scale."""
    binary: bool = False
    """Round numbers are multiples of 1024."""
    bad: Literal["high", "low", ""] = "high"
    """Which end of the scale is bad, if any."""
    has_history: bool = False
    """Whether the board and the comparison plot it."""


def _sampled(name: str) -> Callable[[Status, Posture | None], float | None]:
    """Return a function that reads the metric `name` from a node's last sample."""

    def value(status: Status, posture: Posture | None) -> float | None:
        if status.sample is None:
            return None
        number = status.sample.metrics.get(name)
        return None if number is None or math.isnan(number) else number

    return value


def _read_rtt(status: Status, posture: Posture | None) -> float | None:
    return status.trips.last


def _read_loss(status: Status, posture: Posture | None) -> float | None:
    """Return the percentage of lost pings, or None if the node has not been pinged."""
    trips = status.trips
    was_pinged = trips.sent and trips.method is not PingMethod.LOCAL
    return trips.loss if was_pinged else None


def _read_score(status: Status, posture: Posture | None) -> float | None:
    return None if posture is None or posture.score is None else float(posture.score)


def _read_state_kind(status: Status, posture: Posture | None) -> float:
    return float(display_state(status).kind)


def rate(value: float | None) -> str:
    """Format bytes per second: `512B/s`, `12.3M/s`."""
    amount = text.amount(value)
    if amount == text.UNKNOWN:
        return amount
    if amount.isdigit():
        return f"{amount}B/s"
    return f"{amount}/s"


def _format_count(value: float | None) -> str:
    return text.UNKNOWN if value is None or math.isnan(value) else f"{value:.0f}"


def _format_state_kind(value: float | None) -> str:
    return text.UNKNOWN if value is None or math.isnan(value) else STATE_LABELS[StateKind(int(value))]


METRICS: tuple[DisplayMetric, ...] = (
    DisplayMetric("cpu", "CPU", text.percent, _sampled("cpu"), high=100.0, has_history=True),
    DisplayMetric("mem", "memory", text.percent, _sampled("mem"), high=100.0, has_history=True),
    DisplayMetric("load", "load", text.number, _sampled("load"), has_history=True),
    DisplayMetric("disk", "fullest disk", text.percent, _sampled("disk"), high=100.0),
    DisplayMetric(
        "rtt",
        "round trip",
        text.seconds,
        _read_rtt,
        cells=7,
        min_top=0.001,
        colour_floor=0.0001,
        log=True,
        has_history=True,
    ),
    DisplayMetric("loss", "packet loss", text.percent, _read_loss, high=100.0),
    DisplayMetric(
        "net.rx",
        "received",
        rate,
        _sampled("net.rx"),
        cells=7,
        min_top=1024.0,
        log=True,
        binary=True,
        bad="",
        has_history=True,
    ),
    DisplayMetric(
        "net.tx",
        "sent",
        rate,
        _sampled("net.tx"),
        cells=7,
        min_top=1024.0,
        log=True,
        binary=True,
        bad="",
        has_history=True,
    ),
    DisplayMetric("gpu", "GPU", text.percent, _sampled("gpu"), high=100.0, bad="", has_history=True),
    DisplayMetric("temp", "temperature", text.degrees, _sampled("temp"), low=20.0, high=100.0, has_history=True),
    DisplayMetric("posture", "posture", _format_count, _read_score, high=100.0, bad="low"),
    DisplayMetric(
        "state", "state", _format_state_kind, _read_state_kind, cells=11, high=float(max(StateKind)), bad="low"
    ),
)
"""All metrics, in the order in which the metric key cycles through them."""

BY_NAME = {metric.name: metric for metric in METRICS}

WITH_HISTORY = tuple(metric for metric in METRICS if metric.has_history)


def find_metric(name: str) -> DisplayMetric:
    """Return the metric with this name. Raises UsageError if there is none."""
    if name not in BY_NAME:
        raise UsageError(f"unknown metric `{text.plain(name)}`", hint=suggest(name, BY_NAME))
    return BY_NAME[name]


def build_chart(metric: DisplayMetric) -> Chart:
    """Return the title, format and scale for a plot of a metric."""
    scale = partial(fit_scale, metric, fine=True) if metric.log else None
    return Chart(metric.title, metric.form, high=metric.high, least=metric.min_top, binary=metric.binary, scale=scale)


def list_series(*names: str) -> frozenset[str]:
    """Return the series that plots of these metrics need. A plot of round trips also shows lost pings."""
    if "rtt" in names:
        return frozenset((*names, "loss"))
    return frozenset(names)


def cycle_metric(metric: DisplayMetric, among: Iterable[DisplayMetric] = METRICS, step: int = 1) -> DisplayMetric:
    """Return the next (`step` 1) or previous (`step` -1) metric, wrapping around."""
    choices = list(among)
    if metric not in choices:
        return choices[0]
    return choices[(choices.index(metric) + step) % len(choices)]


def fit_scale(metric: DisplayMetric, values: Iterable[float], fine: bool = False) -> Scale:
    """Return a scale for these values. It has round ends, so that small changes do not move it.

    By default the scale is for colours. A `fine` one is for curves, and may start below the metric's `colour_floor`.
    """
    if metric.high is not None:
        return Scale(metric.low, metric.high)

    usable = [value for value in values if 0 < value < math.inf]  # also drops NaN
    largest = max(usable, default=metric.min_top)
    if not metric.log:
        round_top = ceiling((largest,), minimum=metric.min_top)  # 1, 2 or 5 times a power of ten
        return Scale(metric.low, round_top)

    # Whole powers only: finer limits would change with the jitter of the slowest node.
    base = 32.0 if metric.binary else 10.0  # every second power of 32 is a binary unit: 1k, 32k, 1M
    smallest = min(usable, default=metric.min_top)
    high = _round_to_power(max(largest, metric.min_top), base, up=True)
    low = _round_to_power(smallest, base, up=False)
    if not fine:
        low = max(low, metric.colour_floor)
    if metric.binary:
        low = max(low, metric.min_top)  # a few bytes per second are noise

    # The scale spans at least one power of the base, and at most four.
    low = min(low, high / base)
    low = max(low, high / math.pow(base, 4))
    return Scale(low, high, log=True)


def _round_to_power(value: float, base: float, up: bool) -> float:
    """Round a value up or down to a whole power of `base`."""
    exponent = math.log(value, base)
    tolerance = 1e-9  # the logarithm of an exact power may have a rounding error
    whole = math.ceil(exponent - tolerance) if up else math.floor(exponent + tolerance)
    return math.pow(base, whole)
