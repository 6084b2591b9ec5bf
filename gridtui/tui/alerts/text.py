"""Build and format the rows of the alert list, and parse the input of the mute dialog.

A verdict is the monitor's judgement of a node's health. Its `layer` is the step at which the connection fails if the
node is down, and `blamed` is the parent, such as a gateway, whose outage explains that. A soft reason is a problem that
is still pending. A mute keeps a node's problems from raising alerts. Its `hush` is its kind: an acknowledgement, a
silence or maintenance.

A `Span` is a text with its role, which names a style such as "dim", and a `StyledText` is a sequence of spans. Widths
are in terminal cells.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass

from ...errors import UsageError
from ...events import Event, VerdictChanged
from ...model import Mute, MuteKind, State, Verdict, amounts
from ...monitor.event_text import list_closed_problems
from ...monitor.health import describe_mute, has_changed
from ...monitor.health.mutes import MAX_MUTE_DURATION
from ...monitor.health.report import Alert, AlertGroups
from ..fleet.reasons import fit_causes, format_cause
from ..kit import text
from ..kit.states import GLYPHS, MUTE_GLYPHS, ROLES, STATE_LABELS, StateKind
from ..kit.text import Span, StyledText, plural

MAX_RESOLVED = 100
DURATIONS = ("15m", "1h", "8h", "1d")
"""The durations that the mute dialog suggests."""
DEFAULT_SILENCE = "1h"
SECTION_PREFIX = "\n"
"""The start of a section's key. No node name contains it."""
_MIN_WIDTH_FOR_STATE = 60
_MIN_WIDTH_FOR_SINCE = 100

_CUT_OFF = StateKind.EXPLAINED
"""The state of a node that is unreachable because its parent is."""
_KINDS = {
    State.CRITICAL: StateKind.CRITICAL,
    State.WARNING: StateKind.WARNING,
    State.UNKNOWN: StateKind.UNKNOWN,
    State.OK: StateKind.UP,
}

MUTED_TITLE = "acknowledged, silenced, in maintenance, asleep or rebooting"
RESOLVED_TITLE = "recently ended"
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
    is_closed: bool = False
    """Whether a problem has ended only because it is no longer measured. It may still be there."""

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
        """The key under which the list remembers that this section is folded."""
        return SECTION_PREFIX + self.title


@dataclass(frozen=True, slots=True)
class DependentNode:
    """A node that is unreachable because its parent is."""

    node: str
    parent: str


AlertRow = Alert | DependentNode | Mute | ResolvedAlert | AlertSection


def find_resolved(events: Iterable[Event]) -> list[ResolvedAlert]:
    """Return the latest resolved alerts, newest first.

    `events` are oldest first. After a pause in monitoring, a node's previous verdict is not `known`. Its last known
    verdict then counts, so that an alert from before the pause resolves when the node is next found healthy.
    """
    alerts = []
    last_known: dict[str, Verdict] = {}
    for event in events:
        if not isinstance(event, VerdictChanged):
            continue
        before = event.before
        earlier = last_known.get(event.node, before)
        if not before.known or not has_changed(earlier, before):  # its texts do not count the good samples yet
            before = earlier

        has_recovered = event.after.state is State.OK and before.state is not State.OK
        had_own_alert = before.known and before.blamed is None
        if has_recovered and had_own_alert:
            alerts.append(ResolvedAlert(before, event.time, is_closed=bool(list_closed_problems(event))))
        last_known[event.node] = event.after if event.after.known else before
    return list(reversed(alerts[-MAX_RESOLVED:]))


def build_rows(
    groups: AlertGroups, mutes: Sequence[Mute], resolved: Sequence[ResolvedAlert], opened: Set[str], folded: Set[str]
) -> list[AlertRow]:
    """Return the rows of the list: the active alerts, a section of muted nodes, and one of resolved alerts.

    `opened` holds the parents whose dependent nodes are listed, and `folded` the keys of the collapsed sections.
    """
    rows = _list_with_dependents(groups.active, opened)

    healthy_mutes = _list_healthy_mutes(groups, mutes)
    muted_section = AlertSection(MUTED_TITLE, len(groups.muted) + len(healthy_mutes))
    if muted_section.count:
        rows.append(muted_section)
        if muted_section.key not in folded:
            rows += _list_with_dependents(groups.muted, opened)
            rows += healthy_mutes

    resolved_section = AlertSection(RESOLVED_TITLE, len(resolved))
    if resolved_section.count:
        rows.append(resolved_section)
        if resolved_section.key not in folded:
            rows += resolved
    return rows


def _list_healthy_mutes(groups: AlertGroups, mutes: Sequence[Mute]) -> list[Mute]:
    """Return the mutes of the nodes that have neither an active nor a muted alert."""
    unhealthy = {alert.node for alert in (*groups.active, *groups.muted)}
    return [mute for mute in mutes if mute.node not in unhealthy]


def _list_with_dependents(alerts: Iterable[Alert], opened: Set[str]) -> list[AlertRow]:
    """Return the alerts, each followed by the nodes behind it if its node is in `opened`."""
    rows: list[AlertRow] = []
    for alert in alerts:
        rows.append(alert)
        if alert.node in opened:
            rows += [DependentNode(name, alert.node) for name in alert.behind]
    return rows


RowKey = tuple[type[AlertRow], str, float]
"""A row's class, its node or section key, and the time of a resolved alert, of which a node can have several."""


def row_key(row: AlertRow) -> RowKey:
    """Identify a row across updates of the list."""
    if isinstance(row, AlertSection):
        return type(row), row.key, 0.0
    if isinstance(row, ResolvedAlert):
        return type(row), row.node, row.time
    return type(row), row.node, 0.0


def format_summary(groups: AlertGroups, mutes: Sequence[Mute], resolved: int, watcher_notice: str) -> list[StyledText]:
    """Return the numbers of active, muted and resolved alerts, by kind.

    Each is one text, such as `1 recently ended`. The nodes behind a failed parent have a count of their own.
    The total is left out, because it is in the corner of every screen.
    `watcher_notice` says what is the matter with the team's watcher, such as an alert that only it can see.
    """
    spans: list[Span] = []
    if watcher_notice:
        spans.append((f"{GLYPHS[StateKind.WARNING]} {watcher_notice}; see `gridtui alerts`", "warning"))
    if not groups.active:
        spans.append(("none seen from here" if watcher_notice else "no alerts", "strong"))
    active_counts = Counter(_kind(alert.verdict) for alert in groups.active)
    for kind in StateKind:
        count = active_counts[kind]
        if count:
            spans.append((f"{GLYPHS[kind]} {count} {STATE_LABELS[kind]}", ROLES[kind]))

    behind = sum(len(alert.behind) for alert in (*groups.active, *groups.muted))
    if behind:
        spans.append((f"{GLYPHS[_CUT_OFF]} {behind} {STATE_LABELS[_CUT_OFF]}", "dim"))
    for mute_kind, count in _count_mutes(groups, mutes).items():
        if count:
            spans.append((f"{MUTE_GLYPHS[mute_kind]} {count} {mute_kind}", "dim"))
    if resolved:
        spans.append((f"{resolved} {RESOLVED_TITLE}", "dim"))
    return [(span,) for span in spans]


def _count_mutes(groups: AlertGroups, mutes: Sequence[Mute]) -> dict[MuteKind, int]:
    """Count the muted alerts and the mutes of healthy nodes, by kind."""
    counts = dict.fromkeys(MuteKind, 0)
    for alert in groups.muted:
        # A muted alert without a mute belongs to a node that the inventory puts in maintenance.
        kind = alert.verdict.mute.hush if alert.verdict.mute else MuteKind.MAINTENANCE
        counts[kind] += 1
    for mute in _list_healthy_mutes(groups, mutes):
        counts[mute.hush] += 1
    return counts


# ---- lines ----


def _join_columns(name_width: int, width: int, node: Span, state: Span, age: Span, since: Span) -> StyledText:
    """Fit the columns NODE, STATE, AGE and SINCE into a line of `width` cells.

    A narrow line leaves out SINCE. A very narrow one also shows only the state's glyph, its first character.
    """
    node_text, node_role = node
    state_text, state_role = state
    age_text, age_role = age
    since_text, since_role = since

    glyph = state_text[0]
    state_cell = text.fit(state_text, 14) if width >= _MIN_WIDTH_FOR_STATE else glyph
    since_width = 13 if width >= _MIN_WIDTH_FOR_SINCE else 0
    return (
        (text.fit_name(node_text, name_width) + "  ", node_role),
        (state_cell, state_role),
        (text.fit(age_text, 8, right=True) + "  ", age_role),
        (text.fit(since_text, since_width), since_role),
    )


def format_titles(name_width: int, width: int) -> StyledText:
    """Format the column titles for a line of `width` cells."""
    # A very narrow line has only one cell for the state, which would show the title as `S`.
    state = "STATE" if width >= _MIN_WIDTH_FOR_STATE else " "
    titles = [(title, "header") for title in ("NODE", state, "AGE", "SINCE")]
    return (*_join_columns(name_width, width, *titles), ("WHY", "header"))


def format_row(row: AlertRow, name_width: int, now: float, width: int, opened: bool = False) -> StyledText:
    """Format a row for a line of `width` cells. `opened` says whether the rows that belong to it are shown."""
    arrow = "▾" if opened else "▸"
    if isinstance(row, AlertSection):
        return ((f"{arrow} {row.title}  ", "title"), (str(row.count), "dim"))
    if isinstance(row, DependentNode):
        return _format_dependent_node(row, name_width, width)

    # Muted and resolved rows have a dim state, and are indented below their section's heading.
    state_role = _choose_state_role(row)
    is_highlighted = state_role != "dim"
    since = _since(row)
    columns = _join_columns(
        name_width,
        width,
        node=(row.node, "strong") if is_highlighted else (f"  {row.node}", "text"),
        state=(_format_state(row), state_role),
        age=(text.age(now - since), "dim"),
        since=(_format_time(since, now), "dim"),
    )

    behind = ""
    if isinstance(row, Alert) and row.behind:
        nodes = plural(len(row.behind), "node")
        behind = f"  {arrow} {nodes} behind it"
    room = width - text.total_width(columns) - len(behind)
    why = fit_causes(_list_causes(row), max(20, room))
    note = _format_note(row, now)
    if note:
        note = f"; {note}"
    return (*columns, (why, "text" if is_highlighted else "dim"), (behind, "accent"), (note, "dim"))


def _choose_state_role(row: Alert | Mute | ResolvedAlert) -> str:
    """Return the style of the STATE column. Only an active alert has a colour."""
    # `verdict.alert` is true if the node is unhealthy, and neither muted nor behind a failed parent.
    if isinstance(row, Alert) and row.verdict.alert:
        return ROLES[_kind(row.verdict)]
    return "dim"


def _format_dependent_node(row: DependentNode, name_width: int, width: int) -> StyledText:
    state = f"{GLYPHS[_CUT_OFF]} {STATE_LABELS[_CUT_OFF]}"
    blank = ("", "dim")
    columns = _join_columns(name_width, width, (f"  {row.node}", "dim"), (state, "dim"), age=blank, since=blank)
    return (*columns, (text.plain(f"behind {row.parent}"), "dim"))


def _list_causes(row: Alert | Mute | ResolvedAlert) -> list[str]:
    """Return the texts for the WHY column. Pending problems are left out."""
    if isinstance(row, Mute):  # a mute has a row of its own only if its node has no alert
        return ["healthy"]
    causes = []
    for reason in row.verdict.reasons:
        if reason.soft:
            continue
        cause = format_cause(reason.text)
        if reason.key in row.verdict.rebooting:
            cause += " (muted by a planned reboot)"
        elif reason.key in row.verdict.acknowledged:
            cause += " (acknowledged)"
        causes.append(cause)
    return causes or ["no data"]


def _format_note(row: Alert | Mute | ResolvedAlert, now: float) -> str:
    """Return how long a resolved alert lasted, or describe the row's mute. It is "" for an unmuted alert."""
    if isinstance(row, ResolvedAlert):
        duration = text.age(row.time - row.verdict.since)
        past = f"was {_plain_state(row.verdict)} for {duration}"
        return f"no longer measured; {past}" if row.is_closed else past
    mute = row if isinstance(row, Mute) else row.verdict.mute
    return "" if mute is None else text.plain(describe_mute(mute, now))


def explain(row: AlertRow, now: float) -> str:
    """Return the full explanation of a row: each cause with its rule, then the mute or how long the alert lasted.

    A dependent node only names its parent, and a heading gives "".
    """
    if isinstance(row, AlertSection):
        return ""
    if isinstance(row, DependentNode):
        return f"behind {text.plain(row.parent)}: no separate alert"

    parts = []
    if not isinstance(row, Mute):
        for reason in row.verdict.reasons:
            rule = text.plain(reason.key)
            pending = ", pending" if reason.soft else ""
            parts.append(f"{format_cause(reason.text)} (rule {rule}{pending})")
    note = _format_note(row, now)
    if note:
        parts.append(note)
    return "; ".join(parts)


def list_cells(row: AlertRow, now: float) -> list[tuple[str, str]]:
    """Return the (title, full text) of each value in a row, for the clipboard. A heading has none."""
    if isinstance(row, AlertSection):
        return []
    cells = [("node", text.plain(row.node))]
    if not isinstance(row, DependentNode):
        state = _format_state(row)[2:]  # without the glyph and the space after it
        cells.append(("state", state))
        cells.append(("since", _format_time(_since(row), now)))
    cells.append(("why", explain(row, now)))
    return cells


def _format_time(when: float, now: float) -> str:
    """Format a local time: with seconds if it is today, and otherwise with the date."""
    then = time.localtime(when)
    today = time.localtime(now)
    is_today = (then.tm_year, then.tm_yday) == (today.tm_year, today.tm_yday)
    return time.strftime("%H:%M:%S" if is_today else "%m-%d %H:%M", then)


def _since(row: Alert | Mute | ResolvedAlert) -> float:
    """Return when the problem or the mute began, or when the alert was resolved."""
    if isinstance(row, Alert):
        return row.verdict.problem_since
    return row.since if isinstance(row, Mute) else row.time


def _format_state(row: Alert | Mute | ResolvedAlert) -> str:
    """Return the text for the STATE column: a glyph, a space and the state."""
    if isinstance(row, ResolvedAlert):
        return f"{GLYPHS[StateKind.UNKNOWN]} closed" if row.is_closed else f"{GLYPHS[StateKind.UP]} resolved"
    mute = row if isinstance(row, Mute) else row.verdict.mute
    if mute is not None:
        return f"{MUTE_GLYPHS[mute.hush]} {mute.hush}"
    assert isinstance(row, Alert)
    # Maintenance that is set in the inventory has no mute.
    if row.verdict.maintenance:
        return f"{MUTE_GLYPHS[MuteKind.MAINTENANCE]} {MuteKind.MAINTENANCE}"
    return f"{GLYPHS[_kind(row.verdict)]} {_plain_state(row.verdict)}"


def _plain_state(verdict: Verdict) -> str:
    """Return a verdict's state without a glyph, as in `critical` or `down: icmp`."""
    return f"down: {verdict.layer}" if verdict.layer is not None else STATE_LABELS[_kind(verdict)]


def _kind(verdict: Verdict) -> StateKind:
    """Return the kind of state that decides a verdict's glyph, label and style."""
    return StateKind.DOWN if verdict.layer is not None else _KINDS[verdict.state]


# ---- mute input ----


def parse_mute(kind: MuteKind, value: str) -> tuple[float | None, str]:
    """Parse `1h new fans` into seconds and a reason. Raises UsageError.

    The duration is required for a silence and optional for maintenance. An acknowledgement has none.
    """
    value = value.strip()
    if kind is MuteKind.ACKNOWLEDGED:
        return None, value
    seconds_and_reason = amounts.split_duration(value, most=MAX_MUTE_DURATION)
    if seconds_and_reason:
        return seconds_and_reason
    if kind is MuteKind.SILENCED:
        examples = ", ".join(f"`{duration}`" for duration in DURATIONS)
        raise UsageError("a silence needs a duration", hint=f"try {examples}")
    return None, value


def cycle_duration(kind: MuteKind, value: str, step: int) -> str:
    """Replace the duration in the input `value` with the next (1) or previous (-1) suggestion.

    For example, `1h new fans` becomes `8h new fans`. A duration that is not among the suggestions becomes the first of
    them. An acknowledgement has no duration, so its input stays as it is.
    """
    if kind is MuteKind.ACKNOWLEDGED:
        return value
    seconds, reason = _split_off_duration(value)

    choices = DURATIONS if kind is MuteKind.SILENCED else ("", *DURATIONS)  # maintenance needs no duration
    choice_seconds = [amounts.parse_duration(choice or "0") for choice in choices]
    index = 0
    if seconds in choice_seconds:
        index = (choice_seconds.index(seconds) + step) % len(choices)
    return f"{choices[index]} {reason}".lstrip()


def _split_off_duration(value: str) -> tuple[float, str]:
    """Split `1h new fans` into seconds and a reason. A missing or invalid duration gives 0 seconds."""
    try:
        seconds_and_reason = amounts.split_duration(value)
    except UsageError:  # the first word is an invalid duration
        _, _, reason = value.strip().partition(" ")
        return 0.0, reason
    if seconds_and_reason is None:  # the input does not begin with a duration
        return 0.0, value.strip()
    return seconds_and_reason


def preview_mute(kind: MuteKind, value: str, now: float) -> StyledText:
    """Describe the mute that the input would create, or its error."""
    try:
        seconds, reason = parse_mute(kind, value)
    except UsageError as error:
        return ((str(error), "critical"),)
    until = None if seconds is None else now + seconds
    preview = describe_mute(Mute(kind, node="", since=now, until=until, why=reason), now)
    if kind is MuteKind.ACKNOWLEDGED:
        if not reason:  # otherwise the preview ends with the reason, as in `acknowledged: new fans`
            preview += ", until it resolves or gets worse"
    elif until is None:
        preview += " until unmuted"
    return ((text.plain(preview), "accent"),)
