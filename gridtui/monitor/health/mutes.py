"""How acknowledgements, silences and maintenance affect verdicts, and their JSON form.

A mute suppresses the alert but does not change the state. An acknowledgement covers the problems that existed when it was given, at the
same or a lower severity. It ends for each problem when that is resolved. It is then stored for another day, because a less frequent check may
still see the old alert. Sleep works like an acknowledgement, given in advance, that the node is down. So does a planned reboot, which also expires.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from ..._base.clocks import ClockMark
from ...model import Mute, MuteKind, Node, State, Verdict, clean, split_key, worst
from .causes import is_unobserved
from .old_wording import is_scheduled_reboot
from .state import read_number

SCHEMA = 1
RETENTION = 86400.0
"""Seconds to store a mute after it ends."""
MAX_ACK_AGE = 365 * 86400.0
"""Seconds after which an acknowledgement that never ended is dropped; its node is probably gone."""
MAX_MUTE_DURATION = 366 * 86400.0
"""Seconds."""
MAX_LEAD = 3600.0
"""Seconds by which a mute with a duration may begin in the future, and still count."""
MAX_TEXT_LENGTH = 200
"""Characters."""
SHUTDOWN_TIME = 120.0
"""Seconds after which a node that is still up no longer counts as going to sleep."""

_RANK = (MuteKind.ASLEEP, MuteKind.MAINTENANCE, MuteKind.SILENCED, MuteKind.REBOOTING, MuteKind.ACKNOWLEDGED)
_OF_OUTAGES = (MuteKind.ASLEEP, MuteKind.REBOOTING)
_OF_PROBLEMS = (MuteKind.ACKNOWLEDGED, *_OF_OUTAGES)
_OUTAGE_PROBLEMS = tuple((key, State.CRITICAL) for key in ("", "flapping", "loss", "probe", "reach"))


def get_location(node: Node) -> str:
    """Return the address and port, which distinguish nodes of the same name."""
    return "local" if node.local else f"{node.public('address')}:{node.public('port') or 22}"


def get_violations(verdict: Verdict) -> dict[str, State]:
    """Return the state of each problem. The key is '' for a verdict without confirmed reasons."""
    if verdict.state is State.OK:
        return {}
    return {reason.key: reason.state for reason in verdict.reasons if not reason.soft} or {"": verdict.state}


def create_acknowledgement(
    node: Node, verdict: Verdict, now: float, user: str, comment: str, known: Sequence[Mute] = ()
) -> Mute | None:
    """Acknowledge the node's current problems and those that `known` covers. Returns None for a healthy or blamed node."""
    if verdict.state is State.OK or verdict.blamed is not None:
        return None
    rules = get_violations(verdict)
    for mute in known:
        if mute.kind is MuteKind.ACKNOWLEDGED and mute.ended is None:
            for key, state in mute.rules:
                if not any(other.startswith(f"{key}:") for other in rules):
                    rules[key] = worst(state, rules.get(key, State.OK))
    return Mute(
        MuteKind.ACKNOWLEDGED,
        node.name,
        now,
        who=clean(user, MAX_TEXT_LENGTH),
        why=clean(comment, MAX_TEXT_LENGTH),
        rules=tuple(sorted(rules.items())),
        place=get_location(node),
        clock=ClockMark.take(),
    )


def create_mute(node: Node, kind: MuteKind, now: float, until: float | None, user: str, comment: str) -> Mute:
    """Create any mute but an acknowledgement."""
    return Mute(
        kind,
        node.name,
        now,
        until,
        clean(user, MAX_TEXT_LENGTH),
        clean(comment, MAX_TEXT_LENGTH),
        _OUTAGE_PROBLEMS if kind in _OF_OUTAGES else (),
        place=get_location(node),
        clock=ClockMark.take(),
    )


def measure_setback(mute: Mute) -> float:
    """Return the seconds by which the clock was set back since the mute got its times; 0 after a reboot."""
    return ClockMark(*mute.clock).measure_setback()


def is_active(mute: Mute, now: float) -> bool:
    """Whether the mute has expired neither by the wall clock nor by the time that has really passed.

    One with times from the future does not count, except within a short lead.
    """
    if mute.until is None:
        return mute.ended is None or mute.ended <= now
    lead = min(mute.until - mute.since, MAX_LEAD)
    if mute.ended == mute.until or now < mute.since - lead:
        return False
    return now + measure_setback(mute) < mute.until


def expire(mutes: Iterable[Mute], now: float) -> list[Mute]:
    """Return what remains of mutes that a user ends: a silence or maintenance still covers a reboot that is noticed later."""
    ends = ((mute, min(now, mute.until or now)) for mute in mutes if mute.kind not in _OF_PROBLEMS and mute.since < now)
    return [replace(mute, since=max(mute.since, end - RETENTION), until=end, ended=end) for mute, end in ends]


def is_planned_outage(verdict: Verdict) -> bool:
    return verdict.mute is not None and verdict.mute.kind in _OF_OUTAGES


def find_acknowledged(verdict: Verdict, mutes: Iterable[Mute]) -> dict[str, Mute]:
    """Return the acknowledgement of each problem that has one."""
    acknowledged = {}
    starts = {reason.key: reason.since for reason in verdict.reasons if not reason.soft}
    for mute in mutes:
        covered = dict(mute.rules)
        for key, state in get_violations(verdict).items() if covered else ():
            limit = covered.get(key, covered.get(split_key(key)[0]))
            is_same = mute.ended is None or starts.get(key, verdict.since) <= mute.ended - measure_setback(mute)
            if limit is not None and worst(limit, state) is limit and is_same:
                acknowledged[key] = mute
    return acknowledged


def apply_mutes(verdict: Verdict, mutes: Iterable[Mute], now: float) -> Verdict:
    """Attach the strongest mute that covers all problems: maintenance, then silence, then acknowledgement."""
    active = [mute for mute in mutes if is_active(mute, now)]
    covering = [mute for mute in active if mute.kind not in _OF_PROBLEMS]
    acknowledged = find_acknowledged(verdict, active)
    if len(acknowledged) == len(get_violations(verdict)):
        covering += acknowledged.values()
    if not covering:
        is_current = verdict.mute is None and verdict.acknowledged == acknowledged.keys()
        return verdict if is_current else replace(verdict, mute=None, acknowledged=frozenset(acknowledged))
    mute = min(covering, key=lambda mute: _RANK.index(mute.kind))
    maintenance = verdict.maintenance or any(other.kind is MuteKind.MAINTENANCE for other in covering)
    return replace(verdict, mute=mute, maintenance=maintenance, acknowledged=frozenset())


def find_resolved(mute: Mute, verdict: Verdict) -> set[str]:
    """Return the acknowledged problems that are gone. While a node is down, its metrics are unknown."""
    if mute.ended is not None or mute.kind is MuteKind.REBOOTING or is_unobserved(verdict):
        return set()
    if mute.kind is MuteKind.ASLEEP and 0 <= time.time() - mute.since < SHUTDOWN_TIME and verdict.since <= mute.since:
        return set()
    present = get_violations(verdict)
    return {key for key, _ in mute.rules} - present.keys() - {split_key(key)[0] for key in present}


def mark_ended(mute: Mute, ended: Mapping[str, float]) -> list[Mute]:
    """Split an acknowledgement into the problems that continue, and those that have `ended` at these times."""
    gone = tuple(rule for rule in mute.rules if rule[0] in ended)
    if mute.ended is not None or mute.kind is MuteKind.REBOOTING or not gone:
        return [mute]
    rest = replace(mute, rules=tuple(rule for rule in mute.rules if rule not in gone))
    since = min(mute.since - measure_setback(mute), time.time())  # an end in the future would cover new problems
    when = max(since, *(ended[key] for key, _ in gone))
    over = replace(mute, since=since, rules=gone, ended=when, clock=ClockMark.take())
    return [part for part in (rest, over) if part.rules]


def prune(mutes: Iterable[Mute], now: float) -> list[Mute]:
    return [mute for mute in mutes if not _is_obsolete(mute, now)]


def _is_obsolete(mute: Mute, now: float) -> bool:
    if mute.kind in _OF_PROBLEMS and mute.until is None:
        return now - mute.since > MAX_ACK_AGE if mute.ended is None else now - mute.ended > RETENTION
    return mute.until is not None and now - mute.until > RETENTION


def to_json(mutes: Iterable[Mute], before: Any = None) -> dict[str, Any]:
    """Serialise mutes, preserving keys and entries of `before` that this version does not understand."""
    before = before if isinstance(before, dict) else {}
    unknown = [item for item in _read_entries(before) if isinstance(item, dict) and _read_mute(item) is None]
    return {**before, "schema": SCHEMA, "mutes": [*(_write_mute(mute) for mute in mutes), *unknown]}


def _read_entries(document: Any) -> list[Any]:
    items = document.get("mutes") if isinstance(document, dict) and document.get("schema") == SCHEMA else None
    return items if isinstance(items, list) else []


def from_json(document: Any) -> list[Mute]:
    """Never raises; damaged entries are skipped."""
    return [mute for item in _read_entries(document) if (mute := _read_mute(item)) is not None]


def _write_mute(mute: Mute) -> dict[str, Any]:
    return {
        "hush": mute.kind.value,
        "node": mute.node,
        "place": mute.place,
        "since": mute.since,
        "until": mute.until,
        "who": mute.who,
        "why": mute.why,
        "rules": {rule: state.name for rule, state in mute.rules},
        "ended": mute.ended,
        "clock": list(mute.clock),
        "scheduled": mute.is_scheduled,
    }


def _read_mute(item: Any) -> Mute | None:
    if not isinstance(item, dict):
        return None
    kind = next((kind for kind in MuteKind if kind.value == item.get("hush")), None)
    node = item.get("node")
    where = item.get("place")
    since = read_number(item.get("since"))
    if kind is None or not isinstance(node, str) or not isinstance(where, str) or since is None:
        return None
    until = read_number(item.get("until"))
    ended = read_number(item.get("ended"))
    # An invalid end time must not make a mute permanent.
    if (item.get("until") is not None and until is None) or (kind is MuteKind.SILENCED and until is None):
        return None
    if until is not None and not 0 <= until - since <= MAX_MUTE_DURATION:
        return None
    rules = item.get("rules")
    known = _read_rules(rules if isinstance(rules, dict) else {})
    if kind in _OF_PROBLEMS and not known:
        return None
    who = _read_text(item.get("who"))
    why = _read_text(item.get("why"))
    clock = ClockMark.from_json(item.get("clock"))
    is_scheduled = item.get("scheduled", is_scheduled_reboot(why)) is True
    return Mute(kind, node, since, until, who, why, known, ended, where, clock, is_scheduled=is_scheduled)


def _read_rules(state_names: Mapping[Any, Any]) -> tuple[tuple[str, State], ...]:
    return tuple(
        sorted(
            (clean(rule), State[name])
            for rule, name in state_names.items()
            if isinstance(rule, str) and isinstance(name, str) and name in State.__members__
        )
    )


def _read_text(item: Any) -> str:
    return clean(item, MAX_TEXT_LENGTH) if isinstance(item, str) else ""
