"""The columns of the fleet table and their layout.

To add a column, add an entry to `COLUMNS`; for a sampled metric, use `metric_column`. Sorting, group headers, settings, completion and the
column dialog all follow from that entry.
"""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import TYPE_CHECKING, Literal

from ...errors import SettingsError
from ...model import Layer, PingMethod, State, Status
from ...model.metrics import MAX_LISTS_AGE
from ..kit import text
from ..kit.completion import suggest
from ..kit.states import (
    GRADE_ROLES,
    MUTE_GLYPHS,
    STATE_LABELS,
    STATE_ROLES,
    DisplayState,
    StateKind,
    display_state,
    usage_role,
)
from ..kit.text import StyledText
from . import rounding
from .reasons import fit_causes, list_causes
from .usage import Usage

if TYPE_CHECKING:
    from ...monitor.posture.model import Posture
MIN_RTT_RANGE = 0.005
"""The minimum range of a round-trip sparkline, in seconds. Differences of about 1 ms are scheduler noise and stay flat."""
_WORD = re.compile(r"[a-z]+")
GUTTER = 2
"""Cells left of the first column, for the cursor and the marker."""
INDENT = "  "
FAR = "far"
"""Not a column: while it is hidden, every round trip is below 1 ms, and RTT gives way to other columns."""
OPTIONAL = frozenset({"gpu", "temp", "updates", "posture", "loss", "trips", "labels", FAR})
"""Hidden until a node has something to show in them."""
RARE = frozenset({"gpu", "posture"})
"""Hidden without data even if the user chose them."""


@dataclass(frozen=True, slots=True)
class CellData:
    """The data from which a node's cells are rendered."""

    status: Status
    state: DisplayState
    now: float
    trips: Sequence[float]
    """Recent round-trip times, oldest first. Infinity is a lost ping, NaN a missing value."""
    stale: bool
    posture: Posture | None
    history: Callable[[str], Sequence[float]]
    """Returns a metric's recent values, oldest first."""
    depth: int = 0
    """The number of groups around the node."""
    usage: Callable[[Status], Usage] = lambda status: Usage()

    def metric(self, name: str) -> float | None:
        sample = self.status.sample
        return None if sample is None else sample.metrics.get(name)


@dataclass(frozen=True, slots=True)
class ColumnTotal:
    """The value of a column in group headers: the mean of a metric, or its sum."""

    metric: str
    form: Callable[[float | None], str]
    summed: bool = False


@dataclass(frozen=True, slots=True)
class FleetColumn:
    """`cell` renders text of exactly the given width. `key` makes the column sortable; nodes with the key None come last."""

    name: str
    title: str
    min_width: int
    priority: int
    """Columns with higher numbers are dropped first in narrow terminals, those with equal numbers together."""
    cell: Callable[[CellData, int], StyledText]
    key: Callable[[Status], float | str | None] | None = None
    right: bool = False
    live: bool = False
    """Empty while the node is unreachable."""
    default_from: int = 0
    """The table width from which the column is shown by default."""
    descending: bool = True
    """The initial sort direction."""
    total: ColumnTotal | None = None
    about: str = ""
    """The description in the column dialog."""

    def align(self, content: str, width: int) -> str:
        """Place a title or total above the column's numbers."""
        return text.fit(content.rjust(self.min_width) if self.right else content, width)


@lru_cache(256)
def format_bar(percent: float | None, width: int, role: str = "") -> StyledText:
    """A bar in the colour of `role`, or else of `usage_role`."""
    filled, rest = text.bar(percent, width)
    return ((filled, role or usage_role(percent)), (rest, "track"))


def metric_column(
    name: str,
    title: str,
    width: int,
    priority: int,
    metric: str,
    form: Callable[[float | None], str],
    *,
    total: Literal["mean", "sum", ""] = "mean",
    about: str = "",
) -> FleetColumn:
    """A sortable column for a metric of `Sample.metrics`. If `_GROWTH` widens it, it gets a percentage bar."""

    def key(status: Status) -> float | None:
        value = None if status.sample is None else status.sample.metrics.get(metric)
        return None if value is None or math.isnan(value) else value

    def cell(data: CellData, cells: int) -> StyledText:
        value = data.metric(metric)
        role = _role(data, metric, value)
        number = (text.fit("" if value is None and name in OPTIONAL else form(value), min(width, cells), True), role)
        if cells <= width:
            return (number,)
        return (number, (" ", role), *format_bar(value, cells - width - 1, "" if role == "text" else role))

    header = ColumnTotal(metric, form, total == "sum") if total else None
    return FleetColumn(name, title, width, priority, cell, key, right=True, live=True, total=header, about=about)


def _flatten(line: str) -> str:
    """A single step counts as flat: any noise at the border of two steps causes it, and would be redrawn with every sample."""
    steps = line.replace(" ", "") or " "
    return line if text.LOST in line or ord(max(steps)) - ord(min(steps)) > 1 else line.replace(max(steps), min(steps))


def _history_column(name: str, priority: int, default_from: int, *metrics: str, least: float = 0.0) -> FleetColumn:
    """A sparkline of a percentage or, with the `least` top of its scale, of a sum of rates."""

    def cell(data: CellData, width: int) -> StyledText:
        series = [data.history(metric)[-width:] for metric in metrics]
        values = series[0] if len(series) == 1 else [sum(samples) for samples in zip(*series, strict=False)]
        line = text.ticks(values, width, None if least else 100.0, least)
        return ((_flatten(line), "faint" if data.stale else "flow0"),)

    about = f"history of {name[:-1]}"
    return FleetColumn(
        name, f"{name[:-1].upper()} TREND", 9, priority, cell, live=True, default_from=default_from, about=about
    )


def _role(data: CellData, name: str, value: float | None) -> str:
    if value is None or data.stale:
        return "faint"
    noun = name.partition(".")[0]
    for reason in data.status.verdict.reasons:
        if reason.soft or reason.rule == "gpu.temp":  # no column shows that value
            continue
        match = _WORD.match(reason.rule)
        if match and match.group() == noun:
            return STATE_ROLES[reason.state]
    return "text"


def _state(data: CellData, width: int) -> StyledText:
    state = data.state
    label = STATE_LABELS[state.kind] if state.kind is StateKind.EXPLAINED else state.label
    label = label.removesuffix(f": {Layer.EXPORTER}")  # too wide, and the only layer of its source
    role = "dim" if state.kind is StateKind.UP else state.role
    return ((state.glyph, state.role), (text.fit(f" {label}", width - 1), role))


def _name(data: CellData, width: int) -> StyledText:
    kind = data.state.kind
    role = "strong" if kind <= StateKind.WARNING else "dim" if data.state.no_data else "text"
    return ((text.fit(INDENT * data.depth + data.status.node.name, width), role),)


def _age_key(status: Status) -> float | None:
    """Minus the start of a node's problem, which sorts like its age."""
    verdict = status.verdict
    return -verdict.problem_since if verdict.since and verdict.known and verdict.state is not State.OK else None


def _age(data: CellData, width: int) -> StyledText:
    key = _age_key(data.status)
    return ((text.fit("" if key is None else rounding.age(data.now + key), width, right=True), "dim"),)


def _rtt(data: CellData, width: int) -> StyledText:
    trips = data.status.trips
    if trips.method is PingMethod.LOCAL:
        return ((text.fit("local", width, right=True), "dim"),)
    if trips.last is None and trips.sent:
        return ((text.fit("lost", width, right=True), "critical" if trips.received else "faint"),)
    return ((text.fit(rounding.round_trip(trips.last), width, right=True), _role(data, "rtt", trips.last)),)


def _spark(data: CellData, width: int) -> StyledText:
    line = _flatten(text.spark(data.trips, width, MIN_RTT_RANGE))
    if text.LOST not in line:
        return ((line, "flow0"),)
    return tuple((part, "critical" if part[0] == text.LOST else "flow0") for part in re.findall(r"×+|[^×]+", line))


def _loss(data: CellData, width: int) -> StyledText:
    trips = data.status.trips
    loss = 0.0 if trips.method is PingMethod.LOCAL else trips.loss
    return ((text.fit(rounding.loss(loss), width, right=True), "dim" if loss < 1 else _role(data, "loss", loss)),)


def format_labels(status: Status) -> str:
    """`site=berlin role=web`."""
    return " ".join(f"{name}={value}" for name, value in status.node.labels.items())


def _labels(data: CellData, width: int) -> StyledText:
    return ((text.fit(format_labels(data.status), width), "dim"),)


def _reason(data: CellData, width: int) -> StyledText:
    causes = list_causes(data.status, data.state)
    if not causes:
        return ((text.fit(" needs a reboot" * bool(data.metric("reboot")), width), "dim"),)
    verdict = data.status.verdict
    # A muted node keeps its state, but its reason is dimmed.
    quiet = verdict.mute is not None or data.state.kind is StateKind.UP
    lead = f" {MUTE_GLYPHS[verdict.mute.hush]} " if verdict.mute is not None else " "
    return ((text.fit(lead + fit_causes(causes, width - len(lead)), width), "dim" if quiet else data.state.role),)


def _users(data: CellData, width: int) -> StyledText:
    usage = data.usage(data.status)
    role = "faint" if data.stale else "accent" if usage.users else "ok" if usage.word == "free" else "dim"
    content = f" {usage}"
    more = f" +{len(usage.users) - 1}"
    if usage.users[1:] and text.width(content) > width:
        content = text.fit(f" {usage.users[0]}", width - len(more)).rstrip() + more
    return ((text.fit(content, width), role),)


def format_system(status: Status) -> str:
    """`Debian 12`, `Ubuntu 24.04.1 LTS`."""
    facts = status.facts
    name = (facts.os_name or f"{facts.os} {facts.os_version}") if facts else ""
    return re.sub(r" (GNU/)?Linux| \(.*\)", "", name).strip()


def format_kernel(status: Status) -> str:
    return status.facts.kernel if status.facts else ""


def _fact_column(name: str, width: int, read: Callable[[Status], str], about: str) -> FleetColumn:
    def cell(data: CellData, cells: int) -> StyledText:
        return ((text.fit(f" {read(data.status)}", cells), "dim"),)

    def key(status: Status) -> str | None:
        return re.sub(r"\d+", lambda number: number[0].zfill(9), read(status)) or None  # 6.12 is after 6.8

    return FleetColumn(name, f" {name.upper()}", width, 20, cell, key, default_from=200, descending=False, about=about)


def _posture(data: CellData, width: int) -> StyledText:
    posture = data.posture
    if posture is None or posture.score is None or posture.grade is None:
        return ((" " * width, "faint"),)
    role = "dim" if data.state.no_data else GRADE_ROLES[posture.grade]
    return ((text.fit(f"{posture.score} {posture.grade}", width, right=True), role),)


def _updates(data: CellData, width: int) -> StyledText:
    """`12 (3)` with three security updates. Old lists add a question mark."""
    count, security, age = map(data.metric, ("updates", "updates.security", "updates.age"))
    doubt = "?" * (age is not None and (count is None or age > MAX_LISTS_AGE))
    content = f"{count:.0f}{doubt}" + f" ({security or 0:.0f})" * bool(security) if count else doubt
    return ((text.fit(content, width, right=True), "faint" if data.stale else "warning" if security else "dim"),)


def _posture_key(status: Status) -> None:
    """A placeholder sort key: the score is not part of a status, so `order` looks it up separately."""


def _loss_key(status: Status) -> float | None:
    return status.trips.loss if status.trips.sent else None


def _state_key(status: Status) -> float:
    return float(display_state(status).kind)


def _rtt_key(status: Status) -> float | None:
    return status.trips.last


_RTT_MEAN = ColumnTotal("rtt", rounding.round_trip)
_LOSS_MEAN = ColumnTotal("loss", rounding.loss)
COLUMNS: tuple[FleetColumn, ...] = (
    FleetColumn("name", "NODE", 10, 0, _name, lambda status: status.node.name, descending=False, about="node name"),
    FleetColumn("state", "STATE", 1, 1, _state, _state_key, descending=False, about="health"),
    FleetColumn("age", "AGE", 4, 3, _age, _age_key, right=True, descending=False, about="age of the problem"),
    metric_column("cpu", "CPU", 4, 4, "cpu", text.percent, about="CPU in use"),
    _history_column("cpu~", 12, 140, "cpu"),
    metric_column("mem", "MEM", 4, 4, "mem", text.percent, about="memory in use"),
    _history_column("mem~", 18, sys.maxsize, "mem"),  # flat on most fleets
    metric_column("disk", "DISK", 5, 6, "disk", text.percent, about="fullest file system"),
    metric_column("load.cpu", "LOAD/CPU", 8, 8, "load.cpu", rounding.load, about="load average per CPU"),
    replace(metric_column("load", "LOAD", 5, 8, "load", rounding.load, about="load average"), default_from=sys.maxsize),
    metric_column("gpu", "GPU", 4, 12, "gpu", text.percent, about="GPU in use"),
    metric_column("temp", "TEMP", 5, 11, "temp", text.degrees, about="hottest sensor"),
    metric_column("rx", "RX/s", 5, 14, "net.rx", rounding.traffic, total="sum", about="bytes received"),
    metric_column("tx", "TX/s", 5, 14, "net.tx", rounding.traffic, total="sum", about="bytes sent"),
    _history_column("net~", 17, 200, "net.rx", "net.tx", least=10_240.0),
    metric_column("uptime", "UP", 5, 15, "uptime", rounding.age, total="", about="time since boot"),
    FleetColumn("rtt", "RTT", 6, 5, _rtt, _rtt_key, right=True, live=True, total=_RTT_MEAN, about="round trip"),
    FleetColumn(
        "trips", "RTT TREND", 9, 9, _spark, lambda status: status.trips.jitter, live=True, about="history of rtt"
    ),
    FleetColumn("loss", "LOSS", 5, 13, _loss, _loss_key, right=True, live=True, total=_LOSS_MEAN, about="lost pings"),
    FleetColumn(
        "posture", "POSTURE", 8, 7, _posture, _posture_key, right=True, descending=False, about="security score"
    ),
    replace(
        metric_column(
            "updates", "UPDATES", 9, 13, "updates", rounding.count, total="sum", about="pending (security) updates"
        ),
        cell=_updates,
    ),
    FleetColumn("users", " USERS", 12, 7, _users, live=True, about="who works there, or free"),
    _fact_column("system", 19, format_system, "distribution"),
    _fact_column("kernel", 22, format_kernel, "kernel release"),
    FleetColumn("why", " WHY", 26, 2, _reason, about="cause of the problem"),
    FleetColumn("labels", "LABELS", 22, 21, _labels, format_labels, descending=False, about="inventory labels"),
)
"""In display order."""
_GROWTH: Mapping[float, Mapping[str, int]] = {
    1.5: {"state": 14},
    8.2: {"why": 32},
    8.4: {"name": 40},
    8.6: {"cpu": 9, "mem": 9},
    8.8: {"why": 36},
    10: {"cpu": 11, "mem": 11},
    13.5: {"why": 46},
    21.5: {"cpu~": 14, "net~": 14, "mem~": 14, "trips": 14},
    22: {"labels": 36, "users": 24},
    23: {"cpu": 15, "mem": 15},
    24: {"disk": 16},
    25: {"why": 60},
}
"""Wider columns, by priority. They compete with further columns, so LABELS appears only after WHY has grown."""

BY_NAME = {column.name: column for column in COLUMNS}

SORTS = ("problems", "inventory", *(column.name for column in COLUMNS if column.key is not None))


def validate_columns(names: Sequence[str]) -> Sequence[str]:
    """Raises SettingsError for an unknown column."""
    for name in names:
        if name not in BY_NAME:
            hint = suggest(name, BY_NAME)
            raise SettingsError(f"dashboard.columns: unknown column `{name}`", hint=hint)
    return names


@dataclass(frozen=True, slots=True)
class TableLayout:
    """The visible columns for one table width."""

    width: int
    gap: int
    columns: tuple[tuple[FleetColumn, int], ...]
    """Each column with its width."""

    def at(self, x: int) -> FleetColumn | None:
        """The column under the cell `x`."""
        left = GUTTER
        for column, width in self.columns:
            if left <= x < left + width + self.gap:
                return column
            left += width + self.gap
        return None


def arrange_columns(
    width: int,
    longest_name: int,
    without: frozenset[str] = frozenset(),
    only: Sequence[str] = (),
    sort: str = "",
    asked: Sequence[str] = (),
) -> TableLayout:
    """Choose and stretch the columns that fit `width` cells.

    `without` names columns without data. `only` is the user's choice and order. The column `sort` replaces less important ones,
    and so do those that the filter has `asked` for.
    """
    gap = 2 if width >= 200 else 1
    wanted = {sort, *asked}
    candidates = [BY_NAME[name] for name in dict.fromkeys((*only, *asked) if only else ())] or [
        column for column in COLUMNS if width >= column.default_from or column.name in wanted
    ]
    candidates = [column for column in candidates if column.name not in (without & RARE if only else without)]
    if FAR in without:
        candidates = [replace(column, priority=9) if column.name == "rtt" else column for column in candidates]
    if "users" in asked:
        candidates = [replace(column, min_width=24) if column.name == "users" else column for column in candidates]
    widths = _share_width(candidates, width, gap, longest_name, bool(only))
    if wanted.intersection(BY_NAME).difference(widths):
        ranks = {sort: 3} | dict.fromkeys(asked, 1)
        promoted = [replace(column, priority=min(column.priority, ranks.get(column.name, 99))) for column in candidates]
        widths = _share_width(promoted, width, gap, longest_name, bool(only))
    return TableLayout(
        width, gap, tuple((column, widths[column.name]) for column in candidates if column.name in widths)
    )


def _share_width(columns: Sequence[FleetColumn], width: int, gap: int, name: int, chosen: bool) -> dict[str, int]:
    """Add and widen columns by priority. If the user has `chosen` the columns, all are added before bars and wide text."""
    name = max(name + (width >= 100), BY_NAME["name"].min_width)
    steps: dict[float, dict[str, int]] = {}
    for column in columns:
        least = min(name, 16 if width < 110 else 24, width - GUTTER - 2) if column.name == "name" else column.min_width
        steps.setdefault(column.priority, {})[column.name] = max(0, least)
    plan = [(priority, False, step) for priority, step in steps.items()]
    plan += [(at + 100 * (chosen and "state" not in step), True, dict(step)) for at, step in _GROWTH.items()]
    widths: dict[str, int] = {}
    space = width - GUTTER + gap
    for _, grows, step in sorted(plan, key=lambda entry: entry[:2]):
        if grows:
            # Text uses any remaining space, but a bar or a state needs all of its width.
            most = {"name": min(name, widths.get("name", 0) + space), "why": widths.get("why", 0) + space}
            step = {key: min(width, most.get(key, width)) for key, width in step.items() if key in widths}
        needed = sum(width - widths.get(key, -gap) for key, width in step.items())
        if needed <= space:
            widths |= step
            space -= needed
    last = next((key for key in ("labels", "why", "trips") if key in widths), None)
    if last:
        widths[last] += space
    return widths
