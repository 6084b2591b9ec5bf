"""The metrics of the heat map, the latency board and the comparison, each with one title, format and scale."""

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
    """`value` returns None if the metric is unknown for a node."""

    name: str
    title: str
    form: Callable[[float | None], str]
    """Formats a value with its unit, in at most `cells` cells."""
    value: Callable[[Status, Posture | None], float | None]
    cells: int = 5
    low: float = 0.0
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
    def value(status: Status, posture: Posture | None) -> float | None:
        number = None if status.sample is None else status.sample.metrics.get(name)
        return None if number is None or number != number else number

    return value


def _rtt(status: Status, posture: Posture | None) -> float | None:
    return status.trips.last


def _loss(status: Status, posture: Posture | None) -> float | None:
    trips = status.trips
    return trips.loss if trips.sent and trips.method is not PingMethod.LOCAL else None


def _score(status: Status, posture: Posture | None) -> float | None:
    return None if posture is None or posture.score is None else float(posture.score)


def _kind(status: Status, posture: Posture | None) -> float:
    return float(display_state(status).kind)


def rate(value: float | None) -> str:
    """Bytes per second: `512B/s`, `12.3M/s`."""
    known = text.amount(value)
    return known if known == text.UNKNOWN else f"{known}{'B' * known.isdigit()}/s"


def _count(value: float | None) -> str:
    return text.UNKNOWN if value is None or math.isnan(value) else f"{value:.0f}"


def _state_label(value: float | None) -> str:
    return text.UNKNOWN if value is None or math.isnan(value) else STATE_LABELS[StateKind(int(value))]


METRICS: tuple[DisplayMetric, ...] = (
    DisplayMetric("cpu", "CPU", text.percent, _sampled("cpu"), high=100.0, has_history=True),
    DisplayMetric("mem", "memory", text.percent, _sampled("mem"), high=100.0, has_history=True),
    DisplayMetric("load", "load", text.number, _sampled("load"), has_history=True),
    DisplayMetric("disk", "fullest disk", text.percent, _sampled("disk"), high=100.0),
    DisplayMetric(
        "rtt", "round trip", text.seconds, _rtt, cells=7, min_top=0.001, colour_floor=0.0001, log=True, has_history=True
    ),
    DisplayMetric("loss", "packet loss", text.percent, _loss, high=100.0),
    DisplayMetric(
        "net.rx",
        "received",
        rate,
        _sampled("net.rx"),
        7,
        min_top=1024.0,
        log=True,
        binary=True,
        bad="",
        has_history=True,
    ),
    DisplayMetric(
        "net.tx", "sent", rate, _sampled("net.tx"), 7, min_top=1024.0, log=True, binary=True, bad="", has_history=True
    ),
    DisplayMetric("gpu", "GPU", text.percent, _sampled("gpu"), high=100.0, bad="", has_history=True),
    DisplayMetric("temp", "temperature", text.degrees, _sampled("temp"), low=20.0, high=100.0, has_history=True),
    DisplayMetric("posture", "posture", _count, _score, high=100.0, bad="low"),
    DisplayMetric("state", "state", _state_label, _kind, cells=11, high=float(max(StateKind)), bad="low"),
)
"""In the order in which the metric key cycles through them."""

BY_NAME = {metric.name: metric for metric in METRICS}

WITH_HISTORY = tuple(metric for metric in METRICS if metric.has_history)


def find_metric(name: str) -> DisplayMetric:
    """Raises UsageError."""
    if name not in BY_NAME:
        raise UsageError(f"unknown metric `{text.plain(name)}`", hint=suggest(name, BY_NAME))
    return BY_NAME[name]


def build_chart(metric: DisplayMetric) -> Chart:
    scale = partial(fit_scale, metric, fine=True) if metric.log else None
    return Chart(metric.title, metric.form, metric.high, metric.min_top, metric.binary, scale)


def list_series(*names: str) -> frozenset[str]:
    """The series that plots of these metrics need."""
    return frozenset((*names, "loss") if "rtt" in names else names)


def cycle_metric(metric: DisplayMetric, among: Iterable[DisplayMetric] = METRICS, step: int = 1) -> DisplayMetric:
    """The next (1) or previous (-1) metric, wrapping around."""
    known = list(among)
    return known[(known.index(metric) + step) % len(known)] if metric in known else known[0]


def fit_scale(metric: DisplayMetric, values: Iterable[float], fine: bool = False) -> Scale:
    """A scale with round ends, so that small changes do not move it. `fine` ignores the colour floor, for curves."""
    if metric.high is not None:
        return Scale(metric.low, metric.high)
    known = [value for value in values if value == value and value > 0 and value != math.inf]
    top = max(known, default=metric.min_top)
    if not metric.log:
        return Scale(metric.low, ceiling((top,), metric.min_top))
    # Whole powers only: finer limits would change with the jitter of the slowest node.
    base = 32.0 if metric.binary else 10.0
    high = _power(max(top, metric.min_top), base, up=True)
    low = _power(min(known, default=metric.min_top), base, up=False)
    if not fine:
        low = max(low, metric.colour_floor)
    if metric.binary:
        low = max(low, metric.min_top)  # a few bytes per second are noise
    return Scale(max(min(low, high / base), high / math.pow(base, 4)), high, log=True)


def _power(value: float, base: float, up: bool) -> float:
    exponent = math.log(value, base)
    whole = math.ceil(exponent - 1e-9) if up else math.floor(exponent + 1e-9)
    return math.pow(base, whole)
