"""The columns of the fleet table, and how they share the width of the terminal.

To add a column, add an entry to `COLUMNS`; for a sampled metric, use `metric_column`. Sorting, group headers, settings,
completion and the column dialog all follow from that entry.

Widths are in terminal cells. Styled text is a tuple of (text, role) pairs. A role, such as "dim" or "critical", is a
name that the theme turns into a colour. "Trips" are the round trips of pings.

A node's "verdict" is the monitor's judgement of its health, with one "reason" for each problem. A node has `no_data`
while it has no current values, as when it is unreachable. `text.fit` pads or truncates a text to a width.
"""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import TYPE_CHECKING, Literal, NamedTuple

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
from .reasons import describe_scheduled_reboot, fit_causes, list_causes
from .usage import Usage

if TYPE_CHECKING:
    from ...monitor.posture.model import Posture

MIN_RTT_RANGE = 0.005
"""The minimum range of a round-trip sparkline, in seconds.

Differences of about 1 ms are scheduler noise and stay flat.
"""
_FIRST_WORD = re.compile(r"[a-z]+")
"""The start of a rule's name, such as `mem` in `mem.free`."""
_LOST_OR_ANSWERED = re.compile(r"×+|[^×]+")
"""A run of lost pings in a sparkline, or a run of anything else."""
_SYSTEM_FILLER = re.compile(r" (GNU/)?Linux| \(.*\)")
"""The parts of `Debian GNU/Linux 12 (bookworm)` that are left out."""
_SPARKLINE_ROLE = "flow0"
GUTTER = 2
"""Cells left of the first column, for the cursor and the marker."""
INDENT = "  "
FAR = "far"
"""A flag that is kept among the names of hidden columns, although it is no column.

While it is among them, every round trip is below 1 ms, and the column RTT gives way to other columns.
"""
OPTIONAL = frozenset({"gpu", "temp", "updates", "posture", "loss", "trips", "labels", FAR})
"""The columns that are hidden until a node has something to show in them."""
RARE = frozenset({"gpu", "posture"})
"""The columns that stay hidden without data, even if the user chose them."""
_NEAR_RTT_PRIORITY = 9
"""The priority of the column RTT while every round trip is below 1 ms."""
_ASKED_PRIORITY = 1
"""The priority of a column that the filter has asked for, if it would not fit otherwise."""
_SORT_PRIORITY = 3
"""The priority of the sort column, if it would not fit otherwise."""
_AFTER_ALL_COLUMNS = 100
"""Added to a priority to put it behind that of every column."""


@dataclass(frozen=True, slots=True)
class CellData:
    """The data from which a node's cells are rendered."""

    status: Status
    state: DisplayState
    now: float
    trips: Sequence[float]
    """Recent round-trip times, oldest first. Infinity is a lost ping, NaN a missing value."""
    stale: bool
    """Whether the last sample is so old that its values are dimmed."""
    posture: Posture | None
    history: Callable[[str], Sequence[float]]
    """Returns a metric's recent values, oldest first."""
    depth: int = 0
    """The number of groups around the node."""
    usage: Callable[[Status], Usage] = lambda status: Usage()
    """Returns who works on a node."""

    def metric(self, name: str) -> float | None:
        """Return a metric of the last sample, or None if it is not known."""
        sample = self.status.sample
        return None if sample is None else sample.metrics.get(name)


@dataclass(frozen=True, slots=True)
class ColumnTotal:
    """The value of a column in group headers: the mean of a metric, or its sum."""

    metric: str
    form: Callable[[float | None], str]
    """Formats the value."""
    summed: bool = False


@dataclass(frozen=True, slots=True)
class FleetColumn:
    """The definition of one column of the fleet table."""

    name: str
    title: str
    min_width: int
    priority: int
    """Columns with higher numbers are dropped first in narrow terminals, those with equal numbers together."""
    cell: Callable[[CellData, int], StyledText]
    """Renders a node's cell, in exactly the given width."""
    key: Callable[[Status], float | str | None] | None = None
    """Returns a node's sort key; nodes with the key None come last. Without this, the column cannot be sorted."""
    right: bool = False
    """Whether the column is aligned to the right."""
    live: bool = False
    """Whether the column shows current values, and so is empty while the node is unreachable."""
    default_from: int = 0
    """The table width from which the column is shown by default."""
    descending: bool = True
    """The initial sort direction."""
    total: ColumnTotal | None = None
    about: str = ""
    """The description in the column dialog."""

    def align(self, content: str, width: int) -> str:
        """Pad a title or total to `width` so that it stands above the column's numbers."""
        if self.right:
            content = content.rjust(self.min_width)
        return text.fit(content, width)


@lru_cache(256)
def format_bar(percent: float | None, width: int, role: str = "") -> StyledText:
    """Draw a percentage as a bar. Without a `role`, the percentage decides the colour."""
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
    """Define a sortable column for a metric of `Sample.metrics`.

    `width` is that of the number, which `form` formats. If `_GROWTH` widens the column, a percentage bar fills the
    rest. `total` says what group headers show in the column; "" means nothing.
    """

    def key(status: Status) -> float | None:
        value = None if status.sample is None else status.sample.metrics.get(metric)
        return None if value is None or math.isnan(value) else value

    def cell(data: CellData, column_width: int) -> StyledText:
        value = data.metric(metric)
        role = _choose_value_role(data, metric, value)
        is_blank = value is None and name in OPTIONAL  # a node without a GPU, for example, is not "unknown"
        digits = "" if is_blank else form(value)
        number = (text.fit(digits, min(width, column_width), right=True), role)
        if column_width <= width:
            return (number,)

        bar_role = "" if role == "text" else role  # with "", the percentage decides the colour
        return (number, (" ", role), *format_bar(value, column_width - width - 1, bar_role))

    group_total = ColumnTotal(metric, form, summed=total == "sum") if total else None
    return FleetColumn(name, title, width, priority, cell, key, right=True, live=True, total=group_total, about=about)


def _flatten(sparkline: str) -> str:
    """Make a sparkline flat if its bars differ by only one step.

    Any noise at the border of two steps causes such a difference, and it would be redrawn with every sample.
    """
    if text.LOST in sparkline:  # `×` is a lost ping, which has no height to compare
        return sparkline
    bars = sparkline.replace(" ", "")
    if not bars:
        return sparkline
    # The characters `▁▂▃▄▅▆▇` have consecutive code points.
    lowest = min(bars)
    highest = max(bars)
    if ord(highest) - ord(lowest) > 1:
        return sparkline
    return sparkline.replace(highest, lowest)


def _history_column(name: str, *metrics: str, priority: int, default_from: int, min_top: float = 0.0) -> FleetColumn:
    """Define a column such as `cpu~`, with a sparkline of the sum of `metrics`.

    By default, the values are percentages. With `min_top`, they are rates: the scale then ends at the largest value,
    but not below `min_top`.
    """
    fixed_top = None if min_top else 100.0

    def cell(data: CellData, width: int) -> StyledText:
        series = [data.history(metric)[-width:] for metric in metrics]
        values = series[0]
        if len(series) > 1:
            values = [sum(samples) for samples in zip(*series, strict=False)]
        sparkline = text.ticks(values, width, high=fixed_top, least=min_top)
        role = "faint" if data.stale else _SPARKLINE_ROLE
        return ((_flatten(sparkline), role),)

    subject = name.removesuffix("~")
    title = subject.upper() + " TREND"
    about = f"history of {subject}"
    return FleetColumn(
        name, title, min_width=9, priority=priority, cell=cell, live=True, default_from=default_from, about=about
    )


def _choose_value_role(data: CellData, metric: str, value: float | None) -> str:
    """Return the role of a metric's value: the colour of a problem if a health rule about that metric reports one.

    A rule is about a metric if their names begin with the same word, as `mem.free` and `mem` do.
    """
    if value is None or data.stale:
        return "faint"

    subject = metric.partition(".")[0]
    for reason in data.status.verdict.reasons:
        # A soft reason is not confirmed yet, and no column shows the temperature of a GPU.
        if reason.soft or reason.rule == "gpu.temp":
            continue
        match = _FIRST_WORD.match(reason.rule)
        if match and match.group() == subject:
            return STATE_ROLES[reason.state]
    return "text"


def _state_cell(data: CellData, width: int) -> StyledText:
    """Show the glyph and the label of the node's state."""
    state = data.state
    is_behind_failed_gateway = state.kind is StateKind.EXPLAINED
    # For such a node, `state.label` is like `behind gw1`. The column WHY shows that, so use the general label here.
    label = STATE_LABELS[state.kind] if is_behind_failed_gateway else state.label
    # A label such as `down: tcp` names the layer that has failed. With Prometheus, that is always `exporter`.
    # This word adds nothing and is too wide, so only `down` is shown.
    label = label.removesuffix(f": {Layer.EXPORTER}")
    role = "dim" if state.kind is StateKind.UP else state.role
    return ((state.glyph, state.role), (text.fit(f" {label}", width - 1), role))


def _name_cell(data: CellData, width: int) -> StyledText:
    """Show the node's name, indented below its groups."""
    if data.state.kind <= StateKind.WARNING:  # down, critical or warning
        role = "strong"
    elif data.state.no_data:
        role = "dim"
    else:
        role = "text"
    indent = (INDENT * data.depth)[: width // 2]  # at least half of the column is left for the name
    return ((indent + text.fit_name(data.status.node.name, width - len(indent)), role),)


def _has_problem(status: Status) -> bool:
    """Whether a node has been checked, and is not healthy."""
    verdict = status.verdict
    was_checked = bool(verdict.since) and verdict.known
    return was_checked and verdict.state is not State.OK


def _age_key(status: Status) -> float | None:
    """Return minus the start time of a node's problem, which sorts like its age. None means no problem."""
    return -status.verdict.problem_since if _has_problem(status) else None


def _age_cell(data: CellData, width: int) -> StyledText:
    """Show how long the node has had its problem."""
    age = ""
    if _has_problem(data.status):
        age = rounding.age(data.now - data.status.verdict.problem_since)
    return ((text.fit(age, width, right=True), "dim"),)


def _rtt_cell(data: CellData, width: int) -> StyledText:
    """Show the round-trip time of the last ping, `lost` if it got no reply, or `local` for this machine."""
    trips = data.status.trips
    if trips.method is PingMethod.LOCAL:
        content = "local"
        role = "dim"
    elif trips.last is None and trips.sent:
        content = "lost"
        role = "critical" if trips.received else "faint"  # a node that never replies may just block pings
    else:
        content = rounding.round_trip(trips.last)
        role = _choose_value_role(data, "rtt", trips.last)
    return ((text.fit(content, width, right=True), role),)


def _trips_cell(data: CellData, width: int) -> StyledText:
    """Show a sparkline of recent round trips, in which lost pings have the colour of a problem."""
    sparkline = _flatten(text.spark(data.trips, width, MIN_RTT_RANGE))
    if text.LOST not in sparkline:
        return ((sparkline, _SPARKLINE_ROLE),)

    spans = []
    for run in _LOST_OR_ANSWERED.findall(sparkline):
        role = "critical" if run[0] == text.LOST else _SPARKLINE_ROLE
        spans.append((run, role))
    return tuple(spans)


def _loss_cell(data: CellData, width: int) -> StyledText:
    """Show the percentage of lost pings."""
    trips = data.status.trips
    loss = 0.0 if trips.method is PingMethod.LOCAL else trips.loss
    role = "dim" if loss < 1 else _choose_value_role(data, "loss", loss)
    return ((text.fit(rounding.loss(loss), width, right=True), role),)


def format_labels(status: Status) -> str:
    """Return a node's labels, such as `site=berlin role=web`."""
    return " ".join(f"{name}={value}" for name, value in status.node.labels.items())


def _labels_cell(data: CellData, width: int) -> StyledText:
    return ((text.fit(format_labels(data.status), width), "dim"),)


def _why_cell(data: CellData, width: int) -> StyledText:
    """Show the causes of the node's problem. A node without one may still need a reboot, or have scheduled one."""
    causes = list_causes(data.status, data.state)
    scheduled_reboot = describe_scheduled_reboot(data.status)
    if scheduled_reboot and not causes:
        return ((text.fit(f" {scheduled_reboot}", width), "accent"),)
    if not causes:
        note = " needs a reboot" if data.metric("reboot") else ""
        return ((text.fit(note, width), "dim"),)
    if scheduled_reboot:
        causes.append(scheduled_reboot)

    mute = data.status.verdict.mute
    if mute is None:
        prefix = " "
        role = "dim" if data.state.kind is StateKind.UP else data.state.role
    else:
        prefix = f" {MUTE_GLYPHS[mute.hush]} "  # `hush` is the kind of mute, such as a silence
        role = "dim"
    content = prefix + fit_causes(causes, width - len(prefix))
    return ((text.fit(content, width), role),)


def _users_cell(data: CellData, width: int) -> StyledText:
    """Show who works on the node, or else `free` or `busy`. A list that is too long becomes `alice +2`."""
    usage = data.usage(data.status)
    if data.stale:
        role = "faint"
    elif usage.users:
        role = "accent"
    elif usage.word == "free":
        role = "ok"
    else:
        role = "dim"

    content = f" {usage}"
    other_users = len(usage.users) - 1
    if other_users > 0 and text.width(content) > width:
        suffix = f" +{other_users}"
        first_user = text.fit(f" {usage.users[0]}", width - len(suffix))
        content = first_user.rstrip() + suffix
    return ((text.fit(content, width), role),)


def format_system(status: Status) -> str:
    """Return a node's distribution, such as `Debian 12` or `Ubuntu 24.04.1 LTS`, or "" if it is not known."""
    facts = status.facts
    if not facts:
        return ""
    name = facts.os_name or f"{facts.os} {facts.os_version}"
    return _SYSTEM_FILLER.sub("", name).strip()


def format_kernel(status: Status) -> str:
    return status.facts.kernel if status.facts else ""


def _fact_column(name: str, width: int, read: Callable[[Status], str], about: str) -> FleetColumn:
    """Define a column for a text with a version number, which `read` takes from a node's status."""

    def cell(data: CellData, column_width: int) -> StyledText:
        content = " " + read(data.status)
        return ((text.fit(content, column_width), "dim"),)

    def key(status: Status) -> str | None:
        # Pad the numbers with zeros, so that 6.12 sorts after 6.8.
        padded = re.sub(r"\d+", lambda number: number.group().zfill(9), read(status))
        return padded or None

    title = " " + name.upper()
    return FleetColumn(
        name, title, width, priority=20, cell=cell, key=key, default_from=200, descending=False, about=about
    )


def _posture_cell(data: CellData, width: int) -> StyledText:
    """Show the security score and its grade, such as `87 B`."""
    posture = data.posture
    if posture is None or posture.score is None or posture.grade is None:
        return ((" " * width, "faint"),)
    role = "dim" if data.state.no_data else GRADE_ROLES[posture.grade]
    return ((text.fit(f"{posture.score} {posture.grade}", width, right=True), role),)


def _updates_cell(data: CellData, width: int) -> StyledText:
    """Show the pending updates: `12 (3)` means 12, of which 3 are security updates.

    A question mark means that the node's package lists are old, or that they gave no count.
    """
    count = data.metric("updates")
    security_count = data.metric("updates.security")
    lists_age = data.metric("updates.age")

    content = f"{count:.0f}" if count else ""
    if lists_age is not None and (count is None or lists_age > MAX_LISTS_AGE):
        content += "?"
    if count and security_count:
        content += f" ({security_count:.0f})"

    if data.stale:
        role = "faint"
    elif security_count:
        role = "warning"
    else:
        role = "dim"
    return ((text.fit(content, width, right=True), role),)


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
    # Two numbers in a row are the minimum width and the priority.
    # `default_from=sys.maxsize` means that a column is never shown by default.
    FleetColumn(
        "name", "NODE", 10, 0, _name_cell, lambda status: status.node.name, descending=False, about="node name"
    ),
    FleetColumn("state", "STATE", 1, 1, _state_cell, _state_key, descending=False, about="health"),
    FleetColumn("age", "AGE", 4, 3, _age_cell, _age_key, right=True, descending=False, about="age of the problem"),
    metric_column("cpu", "CPU", 4, 4, "cpu", text.percent, about="CPU in use"),
    _history_column("cpu~", "cpu", priority=12, default_from=140),
    metric_column("mem", "MEM", 4, 4, "mem", text.percent, about="memory in use"),
    _history_column("mem~", "mem", priority=18, default_from=sys.maxsize),  # flat on most fleets
    metric_column("disk", "DISK", 5, 6, "disk", text.percent, about="fullest file system"),
    metric_column("load.cpu", "LOAD/CPU", 8, 8, "load.cpu", rounding.load, about="load average per CPU"),
    replace(metric_column("load", "LOAD", 5, 8, "load", rounding.load, about="load average"), default_from=sys.maxsize),
    metric_column("gpu", "GPU", 4, 12, "gpu", text.percent, about="GPU in use"),
    metric_column("temp", "TEMP", 5, 11, "temp", text.degrees, about="hottest sensor"),
    metric_column("rx", "RX/s", 5, 14, "net.rx", rounding.traffic, total="sum", about="bytes received"),
    metric_column("tx", "TX/s", 5, 14, "net.tx", rounding.traffic, total="sum", about="bytes sent"),
    _history_column("net~", "net.rx", "net.tx", priority=17, default_from=200, min_top=10_240.0),
    metric_column("uptime", "UP", 5, 15, "uptime", rounding.age, total="", about="time since boot"),
    FleetColumn("rtt", "RTT", 6, 5, _rtt_cell, _rtt_key, right=True, live=True, total=_RTT_MEAN, about="round trip"),
    FleetColumn(
        "trips", "RTT TREND", 9, 9, _trips_cell, lambda status: status.trips.jitter, live=True, about="history of rtt"
    ),
    FleetColumn(
        "loss", "LOSS", 5, 13, _loss_cell, _loss_key, right=True, live=True, total=_LOSS_MEAN, about="lost pings"
    ),
    FleetColumn(
        "posture", "POSTURE", 8, 7, _posture_cell, _posture_key, right=True, descending=False, about="security score"
    ),
    replace(
        metric_column(
            "updates", "UPDATES", 9, 13, "updates", rounding.count, total="sum", about="pending (security) updates"
        ),
        cell=_updates_cell,
    ),
    FleetColumn("users", " USERS", 12, 7, _users_cell, live=True, about="who works there, or free"),
    _fact_column("system", width=19, read=format_system, about="distribution"),
    _fact_column("kernel", width=22, read=format_kernel, about="kernel release"),
    FleetColumn("why", " WHY", 26, 2, _why_cell, about="cause of the problem"),
    FleetColumn("labels", "LABELS", 22, 21, _labels_cell, format_labels, descending=False, about="inventory labels"),
)
"""All columns, in display order."""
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
"""When columns become wider: each priority has the new widths of some columns.

These steps compete for space with the priorities of further columns. For example, LABELS (21) appears only after WHY
has grown to 46 cells (13.5).
"""

BY_NAME = {column.name: column for column in COLUMNS}

SORTS = ("problems", "inventory", *(column.name for column in COLUMNS if column.key is not None))
"""All that the table can be sorted by."""


def validate_columns(names: Sequence[str]) -> Sequence[str]:
    """Return `names` unchanged. Raises SettingsError if one of them is not a column."""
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
    """The cells between two columns."""
    columns: tuple[tuple[FleetColumn, int], ...]
    """Each column with its width."""

    def at(self, x: int) -> FleetColumn | None:
        """Return the column at the horizontal position `x`, if there is one."""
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
    """Choose and stretch the columns that fit `width` cells. `longest_name` is the width of the longest node name.

    `without` names the columns that have no data, and may contain the flag `FAR`. `only` is the user's choice and order
    of columns, if there is one.

    `sort` is the sort column. `asked` are the columns that show why nodes match the filter, such as USERS in a search
    for a user. If one of these does not fit, it replaces less important columns.
    """
    gap = 2 if width >= 200 else 1
    wanted = {sort, *asked}.intersection(BY_NAME)
    if only:
        names = [*only, *asked]
        hidden = without & RARE  # the user's other columns are shown even without data
    else:
        names = [column.name for column in COLUMNS if width >= column.default_from or column.name in wanted]
        hidden = without

    candidates = {name: BY_NAME[name] for name in names if name not in hidden}
    are_all_nodes_near = FAR in without  # every round trip is below 1 ms, so the column RTT matters less
    if "rtt" in candidates and are_all_nodes_near:
        candidates["rtt"] = replace(candidates["rtt"], priority=_NEAR_RTT_PRIORITY)
    if "users" in candidates and "users" in asked:  # wider, so that more of the names are visible
        candidates["users"] = replace(candidates["users"], min_width=24)
    columns = list(candidates.values())

    widths = _share_width(columns, width, gap, longest_name, are_chosen=bool(only))
    is_wanted_column_missing = not wanted.issubset(widths)
    if is_wanted_column_missing:
        promoted = [_promote(column, sort, asked) for column in columns]
        widths = _share_width(promoted, width, gap, longest_name, are_chosen=bool(only))

    visible = tuple((column, widths[column.name]) for column in columns if column.name in widths)
    return TableLayout(width, gap, visible)


def _promote(column: FleetColumn, sort: str, asked: Sequence[str]) -> FleetColumn:
    """Return a column with a better priority if the filter has asked for it, or if the table is sorted by it."""
    if column.name in asked:
        return replace(column, priority=min(column.priority, _ASKED_PRIORITY))
    if column.name == sort:
        return replace(column, priority=min(column.priority, _SORT_PRIORITY))
    return column


class _WidthStep(NamedTuple):
    """Columns that are added or widened together, if there is space for all of them."""

    priority: float
    is_growth: bool
    """Whether the step widens columns that are already shown. Otherwise it adds columns."""
    widths: Mapping[str, int]


def _share_width(
    columns: Sequence[FleetColumn], table_width: int, gap: int, longest_name: int, are_chosen: bool
) -> dict[str, int]:
    """Add and widen columns by priority while there is space. Return the width of each column that fits, by name.

    `are_chosen` says that the user has chosen these columns. `gap` is the number of cells between two columns. A step
    that does not fit is skipped, but later and smaller ones may still be taken.
    """
    name_padding = 1 if table_width >= 100 else 0
    full_name_width = max(longest_name + name_padding, BY_NAME["name"].min_width)

    widths: dict[str, int] = {}
    space = table_width - GUTTER + gap  # the last column needs no gap
    for step in _plan_steps(columns, table_width, full_name_width, are_chosen):
        new_widths = step.widths
        if step.is_growth:
            new_widths = _limit_growth(step.widths, widths, space, full_name_width)

        needed = 0
        for name, width in new_widths.items():
            if name in widths:
                needed += width - widths[name]
            else:
                needed += width + gap
        if needed <= space:
            widths.update(new_widths)
            space -= needed

    # The first of these columns that is shown gets the rest.
    for name in ("labels", "why", "trips"):
        if name in widths:
            widths[name] += space
            break
    return widths


def _limit_growth(
    wanted: Mapping[str, int], shown: Mapping[str, int], space: int, full_name_width: int
) -> dict[str, int]:
    """Return the `wanted` widths of those columns that are already `shown`. `space` is the number of free cells.

    A bar or a state needs all of its wanted width. But the text columns NODE and WHY can use a part of it, so they are
    limited to the free space. NODE also grows no further than `full_name_width`, which fits the longest name.
    """
    widths = {name: width for name, width in wanted.items() if name in shown}
    if "name" in widths:
        widths["name"] = min(widths["name"], full_name_width, shown["name"] + space)
    if "why" in widths:
        widths["why"] = min(widths["why"], shown["why"] + space)
    return widths


def _plan_steps(
    columns: Sequence[FleetColumn], table_width: int, full_name_width: int, are_chosen: bool
) -> list[_WidthStep]:
    """Return the steps that add these columns and those that widen them, the most important first.

    If the user has chosen the columns, all of them are added before any gets a bar or wider text. Only the column
    STATE grows as early as usual.
    """
    # At first, long names get only a limited width, and always leave two cells for the state's glyph and a gap. A later
    # step of `_GROWTH` may widen them to `full_name_width`, which fits the longest name.
    name_limit = 16 if table_width < 110 else 24
    first_name_width = max(0, min(full_name_width, name_limit, table_width - GUTTER - 2))

    widths_by_priority: dict[int, dict[str, int]] = {}
    for column in columns:
        width = first_name_width if column.name == "name" else column.min_width
        widths_by_priority.setdefault(column.priority, {})[column.name] = width
    steps = [_WidthStep(priority, is_growth=False, widths=widths) for priority, widths in widths_by_priority.items()]

    for priority, grown_widths in _GROWTH.items():
        if are_chosen and "state" not in grown_widths:
            priority += _AFTER_ALL_COLUMNS
        steps.append(_WidthStep(priority, is_growth=True, widths=grown_widths))
    return sorted(steps, key=lambda step: (step.priority, step.is_growth))
