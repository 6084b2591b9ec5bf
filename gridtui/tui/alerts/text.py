"""Build and format the rows of the alert list, and parse the input of the mute dialog."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass

from ...errors import UsageError
from ...events import Event, VerdictChanged
from ...model import Mute, MuteKind, State, Verdict, amounts
from ...monitor.health import describe_mute
from ...monitor.health.mutes import MAX_MUTE_DURATION
from ...monitor.health.report import Alert, AlertGroups
from ..fleet.reasons import fit_causes, format_cause
from ..kit import text
from ..kit.states import GLYPHS, MUTE_GLYPHS, ROLES, STATE_LABELS, StateKind
from ..kit.text import Span, StyledText, plural

MAX_RESOLVED = 100
DURATIONS = ("15m", "1h", "8h", "1d")
"""The durations that the mute dialog suggests."""

_KINDS = {
    State.CRITICAL: StateKind.CRITICAL,
    State.WARNING: StateKind.WARNING,
    State.UNKNOWN: StateKind.UNKNOWN,
    State.OK: StateKind.UP,
}

MUTED_TITLE = "acknowledged, silenced or in maintenance"
RESOLVED_TITLE = "recently resolved"
MUTE_TITLES: Mapping[MuteKind, str] = {
    MuteKind.ACKNOWLEDGED: "Acknowledge",
    MuteKind.SILENCED: "Silence",
    MuteKind.MAINTENANCE: "Start maintenance on",
}


@dataclass(frozen=True, slots=True)
class ResolvedAlert:
    """A past alert whose node is healthy again."""

    verdict: Verdict
    """The last verdict before the recovery."""
    time: float

    @property
    def node(self) -> str:
        return self.verdict.node


@dataclass(frozen=True, slots=True)
class AlertSection:
    """The heading of a foldable section."""

    title: str
    count: int

    @property
    def key(self) -> str:
        """The fold key. The newline keeps it distinct from node names."""
        return f"\n{self.title}"


@dataclass(frozen=True, slots=True)
class DependentNode:
    """A node that is unreachable because its parent is."""

    node: str
    parent: str


AlertRow = Alert | DependentNode | Mute | ResolvedAlert | AlertSection


def find_resolved(events: Iterable[Event]) -> list[ResolvedAlert]:
    """The resolved alerts, newest first. If monitoring was off, an alert resolves when its node is next found healthy."""
    alerts = []
    last = dict[str, Verdict]()
    for event in events:
        if isinstance(event, VerdictChanged):
            before = event.before if event.before.known else last.get(event.node, event.before)
            if event.after.state is State.OK is not before.state and before.known and before.blamed is None:
                alerts.append(ResolvedAlert(before, event.time))
            last[event.node] = event.after if event.after.known else before
    return alerts[: -MAX_RESOLVED - 1 : -1]


def build_rows(
    groups: AlertGroups, mutes: Sequence[Mute], resolved: Sequence[ResolvedAlert], opened: Set[str], folded: Set[str]
) -> list[AlertRow]:
    """`opened` holds the expanded parents, `folded` the keys of the collapsed sections."""
    lines: list[AlertRow] = _entries(groups.active, opened)
    unhealthy = {alert.node for alert in (*groups.active, *groups.muted)}
    healthy = [mute for mute in mutes if mute.node not in unhealthy]
    parts: Sequence[tuple[AlertSection, Sequence[AlertRow]]] = (
        (AlertSection(MUTED_TITLE, len(groups.muted) + len(healthy)), [*_entries(groups.muted, opened), *healthy]),
        (AlertSection(RESOLVED_TITLE, len(resolved)), resolved),
    )
    for heading, part in parts:
        if heading.count:
            lines += [heading, *(part if heading.key not in folded else ())]
    return lines


def _entries(alerts: Iterable[Alert], opened: Set[str]) -> list[AlertRow]:
    lines: list[AlertRow] = []
    for alert in alerts:
        lines.append(alert)
        if alert.node in opened:
            lines += [DependentNode(name, alert.node) for name in alert.behind]
    return lines


RowKey = tuple[type[AlertRow], str, float]


def row_key(row: AlertRow) -> RowKey:
    """Identify a row across updates of the list."""
    if isinstance(row, AlertSection):
        return type(row), row.key, 0.0
    return type(row), row.node, row.time if isinstance(row, ResolvedAlert) else 0.0


def format_summary(groups: AlertGroups, mutes: Sequence[Mute], resolved: int) -> list[StyledText]:
    """The numbers of active, muted and resolved alerts."""
    # The total is in the corner, as on every screen.
    first: list[StyledText] = [] if groups.active else [(("no alerts", "strong"),)]
    kinds = Counter(_kind(alert.verdict) for alert in groups.active)
    first += [
        ((f"{GLYPHS[kind]} {kinds[kind]} {STATE_LABELS[kind]}", ROLES[kind]),) for kind in StateKind if kinds[kind]
    ]
    behind = sum(len(alert.behind) for alert in (*groups.active, *groups.muted))
    if behind:
        first.append(((f"{GLYPHS[StateKind.EXPLAINED]} {behind} {STATE_LABELS[StateKind.EXPLAINED]}", "dim"),))
    counts = dict.fromkeys(MuteKind, 0)
    unhealthy = {alert.node for alert in (*groups.active, *groups.muted)}
    for alert in groups.muted:
        counts[alert.verdict.mute.hush if alert.verdict.mute else MuteKind.MAINTENANCE] += 1
    for mute in mutes:
        counts[mute.hush] += mute.node not in unhealthy
    second: list[StyledText] = [
        ((f"{MUTE_GLYPHS[kind]} {number} {kind}", "dim"),) for kind, number in counts.items() if number
    ]
    if resolved:
        second.append(((f"{resolved} {RESOLVED_TITLE}", "dim"),))
    return [*first, *second]


# ---- lines ----


def _join_columns(name: int, width: int, node: Span, state: Span, age: Span, since: Span) -> StyledText:
    """The columns before WHY. Narrow screens show only the glyph of the state."""
    return (
        (text.fit(node[0], name) + "  ", node[1]),
        (state[0][0] if width < 60 else text.fit(state[0], 14), state[1]),
        (text.fit(age[0], 8, right=True) + "  ", age[1]),
        (text.fit(since[0], 13 if width >= 100 else 0), since[1]),
    )


def format_titles(name: int, width: int) -> StyledText:
    titles = ("NODE", "STATE" if width >= 60 else " ", "AGE", "SINCE")
    return (*_join_columns(name, width, *((title, "header") for title in titles)), ("WHY", "header"))


def format_row(row: AlertRow, name: int, now: float, width: int, opened: bool = False) -> StyledText:
    """Format a row for a width of `cells`, with `name` cells for the node name."""
    fold = "▾" if opened else "▸"
    if isinstance(row, AlertSection):
        return ((f"{fold} {row.title}  ", "title"), (str(row.count), "dim"))
    if isinstance(row, DependentNode):
        values = (f"  {row.node}", f"{GLYPHS[StateKind.EXPLAINED]} {STATE_LABELS[StateKind.EXPLAINED]}", "", "")
        return (
            *_join_columns(name, width, *((value, "dim") for value in values)),
            (text.plain(f"behind {row.parent}"), "dim"),
        )
    role = _role(row.verdict) if isinstance(row, Alert) and row.verdict.alert else "dim"
    active = role != "dim"
    parts = _join_columns(
        name,
        width,
        (row.node, "strong") if active else (f"  {row.node}", "text"),
        (_state(row), role),
        (text.age(now - _since(row)), "dim"),
        (_clock(_since(row), now), "dim"),
    )
    behind = f"  {fold} {plural(len(row.behind), 'node')} behind it" if isinstance(row, Alert) and row.behind else ""
    why = fit_causes(_list_causes(row), max(20, width - text.total_width(parts) - len(behind)))
    note = _format_note(row, now)
    return (*parts, (why, "text" if active else "dim"), (behind, "accent"), (note and f"; {note}", "dim"))


def _list_causes(row: Alert | Mute | ResolvedAlert) -> list[str]:
    if isinstance(row, Mute):
        return ["healthy"]
    return [
        format_cause(reason.text) + " (acknowledged)" * (reason.key in row.verdict.acknowledged)
        for reason in row.verdict.reasons
        if not reason.soft
    ] or ["no data"]


def _format_note(row: Alert | Mute | ResolvedAlert, now: float) -> str:
    if isinstance(row, ResolvedAlert):
        return f"was {_plain_state(row.verdict)} for {text.age(row.time - row.verdict.since)}"
    mute = row if isinstance(row, Mute) else row.verdict.mute
    return "" if mute is None else text.plain(describe_mute(mute, now))


def explain(row: AlertRow, now: float) -> str:
    """The full causes of a row with their rules and advice, and its mute."""
    if isinstance(row, AlertSection):
        return ""
    if isinstance(row, DependentNode):
        return f"behind {text.plain(row.parent)}: no separate alert"
    causes = [
        f"{format_cause(reason.text)} (rule {text.plain(reason.key)}{', pending' if reason.soft else ''})"
        for reason in (() if isinstance(row, Mute) else row.verdict.reasons)
    ]
    return "; ".join(filter(None, (*causes, _format_note(row, now))))


def list_cells(row: AlertRow, now: float) -> list[tuple[str, str]]:
    """The full values of a row, for the clipboard."""
    if isinstance(row, AlertSection):
        return []
    more = [] if isinstance(row, DependentNode) else [("state", _state(row)[2:]), ("since", _clock(_since(row), now))]
    return [("node", text.plain(row.node)), *more, ("why", explain(row, now))]


def _clock(when: float, now: float) -> str:
    then = time.localtime(when)
    return time.strftime("%H:%M:%S" if then[:3] == time.localtime(now)[:3] else "%m-%d %H:%M", then)


def _since(row: Alert | Mute | ResolvedAlert) -> float:
    if isinstance(row, Alert):
        return row.verdict.problem_since
    return row.since if isinstance(row, Mute) else row.time


def _state(row: Alert | Mute | ResolvedAlert) -> str:
    if isinstance(row, ResolvedAlert):
        return f"{GLYPHS[StateKind.UP]} resolved"
    mute = row if isinstance(row, Mute) else row.verdict.mute
    if mute is not None:
        return f"{MUTE_GLYPHS[mute.hush]} {mute.hush}"
    assert isinstance(row, Alert)
    if row.verdict.maintenance:
        return f"{MUTE_GLYPHS[MuteKind.MAINTENANCE]} {MuteKind.MAINTENANCE}"
    return f"{GLYPHS[_kind(row.verdict)]} {_plain_state(row.verdict)}"


def _plain_state(verdict: Verdict) -> str:
    return f"down: {verdict.layer}" if verdict.layer is not None else STATE_LABELS[_kind(verdict)]


def _kind(verdict: Verdict) -> StateKind:
    return StateKind.DOWN if verdict.layer is not None else _KINDS[verdict.state]


def _role(verdict: Verdict) -> str:
    return ROLES[_kind(verdict)]


# ---- mute input ----


def parse_mute(kind: MuteKind, value: str) -> tuple[float | None, str]:
    """Parse `1h new fans` into seconds and a reason. Raises UsageError.

    The duration is required for a silence and optional for maintenance. An acknowledgement has none.
    """
    value = value.strip()
    if kind is MuteKind.ACKNOWLEDGED:
        return None, value
    found = amounts.split_duration(value, most=MAX_MUTE_DURATION)
    if found:
        return found
    if kind is MuteKind.SILENCED:
        raise UsageError("a silence needs a duration", hint=f"try {', '.join(f'`{span}`' for span in DURATIONS)}")
    return None, value


def cycle_duration(kind: MuteKind, value: str, step: int) -> str:
    """Replace the duration in the input with the next or previous suggestion."""
    if kind is MuteKind.ACKNOWLEDGED:
        return value
    choices = DURATIONS if kind is MuteKind.SILENCED else ("", *DURATIONS)
    try:
        seconds, rest = amounts.split_duration(value) or (0.0, value.strip())
    except UsageError:
        seconds, rest = 0.0, value.strip().partition(" ")[2]
    known = [amounts.parse_duration(span or "0") for span in choices]
    at = (known.index(seconds) + step) % len(choices) if seconds in known else 0
    return f"{choices[at]} {rest}".lstrip()


def preview_mute(kind: MuteKind, value: str, now: float) -> StyledText:
    """Describe the mute that the input would create, or its error."""
    try:
        seconds, reason = parse_mute(kind, value)
    except UsageError as error:
        return ((str(error), "critical"),)
    until = None if seconds is None else now + seconds
    preview = describe_mute(Mute(kind, "", now, until, why=reason), now)
    if kind is MuteKind.ACKNOWLEDGED:
        preview += "" if reason else ", until it resolves or gets worse"
    elif until is None:
        preview += " until unmuted"
    return ((text.plain(preview), "accent"),)
