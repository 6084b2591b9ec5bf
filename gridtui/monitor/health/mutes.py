"""How acknowledgements, silences and maintenance affect verdicts, and their JSON form.

A *mute* suppresses a node's alert, but does not change its state. There are three groups:

- A *silence* or *maintenance* covers everything, for as long as it lasts.
- An *acknowledgement* covers the problems that existed when it was given, at the same or a lower severity. It ends for
  each problem when that is resolved. It is then stored for another day, because a less frequent check may still see
  the old alert.
- *Sleep* works like an acknowledgement, given in advance, that the node is down. So does a *planned reboot*, which also
  expires, and which covers the custom checks that fail while the node's services start. The nodes behind a parent
  *inherit* its planned reboots. An inherited mute is the only one whose `node` is not that of the verdict.

A *drain* and an *unverified reboot* are stored and shared like mutes, but cover nothing.

A problem is named by its *key*: a rule such as `disk`, or a rule and an object such as `disk:/boot`. `Mute.rules` has
the keys and states that a mute covers. There, a bare rule covers all its objects.

A mute expires at `until`, or never if that is None. `ended` is set when a user ends it, or when the problems of an
acknowledgement are resolved. A *verdict* is a node's state, with a *reason* for each problem. A *soft* reason is not
confirmed yet. A node is *blamed* if its gateway or this machine is the reason why it is down.

`watched_since` is the time from which whoever made a verdict has observed the node without a pause. Before that, a
problem may have ended and returned unseen. With 0, the verdict is taken at its word.
"""

from __future__ import annotations

import math
import time
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from ..._base.clocks import ClockMark
from ...model import (
    LOGIN_LAYERS,
    NETWORK_LAYERS,
    Layer,
    Mute,
    MuteKind,
    Node,
    Reason,
    ReasonPhase,
    State,
    Verdict,
    clean,
    list_ancestors,
    split_key,
    worst,
)
from ...model.metrics import CHECK, REBOOT_TIMEOUT, SETTLE_AFTER_BOOT
from .causes import is_down, is_observed
from .old_wording import is_scheduled_reboot
from .rules import FLAPPING, REACH, RUNNING
from .state import read_number

SCHEMA = 1
RETENTION = 86400.0
"""Seconds to store a mute after it ends."""
MAX_ACK_AGE = 365 * 86400.0
"""Seconds after which an acknowledgement that never ended is dropped; its node is probably gone."""
MAX_MUTE_DURATION = 366 * 86400.0
"""The longest duration of a mute, in seconds."""
MAX_LEAD = 3600.0
"""Seconds by which a mute with a duration may begin in the future, and still count."""
MAX_TEXT_LENGTH = 200
"""Characters of the user's name and of the comment."""
SHUTDOWN_TIME = 120.0
"""Seconds after which a node that is still up no longer counts as going to sleep."""
REBOOT_MARGIN = 30.0
"""Seconds by which the planned time of a reboot may vary, because a measurement takes time to arrive."""
NOLOGIN_TIME = 300.0
"""Seconds before a scheduled reboot in which systemd refuses all logins but root's; see shutdown(8)."""

ALERT_KINDS = frozenset(MuteKind) - {MuteKind.DRAINED, MuteKind.UNVERIFIED}
"""The kinds that suppress alerts."""
OUTAGE_KEYS = ("", "flapping", "loss", "probe", "reach")
"""The problems that are expected of a node that is down."""
_STRONGEST_FIRST = (MuteKind.ASLEEP, MuteKind.MAINTENANCE, MuteKind.SILENCED, MuteKind.REBOOTING, MuteKind.ACKNOWLEDGED)
_OUTAGE_KINDS = (MuteKind.ASLEEP, MuteKind.REBOOTING)
"""The kinds of mutes that announce that a node will be down."""
_SELECTIVE_KINDS = (MuteKind.ACKNOWLEDGED, *_OUTAGE_KINDS)
"""The kinds of mutes that cover only the problems in `Mute.rules`."""
_PERSONAL_KINDS = (MuteKind.SILENCED, MuteKind.MAINTENANCE, MuteKind.DRAINED)
"""The kinds of which each member of a team has their own, so that a short one does not cut a colleague's short."""
_SILENT = "silent"
_OVERTAKEN = "overtaken"
"""The incident of an acknowledged outage that another one has followed. The acknowledgement covers neither any more."""
_OUTAGE_INCIDENTS: Mapping[Layer | None, str] = {
    Layer.ICMP: _SILENT,
    Layer.TCP: "sshd",
    Layer.LOGIN: "login",
    Layer.SHELL: "login",
}
"""The incidents of acknowledged outages, by the layer that had failed."""
_WORSE_LAYERS: Mapping[str, Sequence[Layer]] = {"sshd": (Layer.ICMP,), "login": NETWORK_LAYERS}
"""For the incidents in which the node was running, the failed layers that its acknowledgement does not cover."""
_OUTAGE_PROBLEMS = tuple((key, State.CRITICAL) for key in OUTAGE_KEYS)


def get_location(node: Node) -> str:
    """Return the address and port, which distinguish nodes of the same name."""
    if node.local:
        return "local"
    # `public` gives `<vault>` for a value that is encrypted in the inventory, so that no secret is stored.
    address = node.public("address")
    port = node.public("port") or 22
    return f"{address}:{port}"


def is_on(nodes: Mapping[str, Node], name: str, place: str) -> bool:
    """Whether the node with this name and place is one of `nodes`, and not its namesake in another inventory."""
    return name in nodes and get_location(nodes[name]) == place


def get_id(mute: Mute) -> str:
    return mute.id or repr(mute.since)


def get_team_key(mute: Mute) -> str:
    """Return the name of a mute among those of a team."""
    return f"{mute.kind.value} {mute.node} {get_id(mute)}"


def replaces(new: Mute, old: Mute) -> bool:
    """Whether a new mute takes the place of a stored one."""
    if (new.kind, new.node, new.place) != (old.kind, old.node, old.place):
        return False
    if get_id(new) == get_id(old):
        return True
    if new.kind not in ALERT_KINDS and (new.until or old.until):
        return False  # each reboot or upgrade ends its own
    if new.kind is MuteKind.REBOOTING and (new.ended or old.ended):
        return False  # a finished reboot still counts as planned for whoever notices it later
    if new.kind is MuteKind.ACKNOWLEDGED and old.is_shared and not new.is_shared:
        return False  # the watcher will make room for the new one
    if new.kind in _PERSONAL_KINDS and (new.is_shared or old.is_shared):
        return new.who == old.who
    return True


def get_violations(verdict: Verdict) -> dict[str, State]:
    """Return the state of each problem. The key is '' for a verdict without confirmed reasons."""
    if verdict.state is State.OK:
        return {}
    confirmed = {reason.key: reason.state for reason in verdict.reasons if not reason.soft}
    return confirmed or {"": verdict.state}


def _get_incidents(verdict: Verdict) -> dict[str, str]:
    return {reason.key: reason.incident for reason in verdict.reasons if reason.incident and not reason.soft}


def create_acknowledgement(
    node: Node, verdict: Verdict, now: float, user: str, comment: str, known: Sequence[Mute] = ()
) -> Mute | None:
    """Acknowledge the node's current problems. Returns None for a healthy or blamed node.

    The result replaces the open acknowledgements among the `known` mutes, so it also covers what they cover. Those of a
    team stay apart: the watcher knows best which of their problems last.
    """
    if verdict.state is State.OK or verdict.blamed is not None:
        return None

    problems = get_violations(verdict)
    incidents = _get_incidents(verdict)
    if REACH in problems:
        incidents[REACH] = _OUTAGE_INCIDENTS.get(verdict.layer, "")
    for mute in known:
        if mute.kind is not MuteKind.ACKNOWLEDGED or mute.ended is not None or mute.is_shared:
            continue
        incidents = dict(mute.incidents) | incidents
        for key, state in mute.rules:
            # A bare rule such as `disk` is dropped in favour of its objects, such as `disk:/boot`.
            has_objects = any(other.startswith(f"{key}:") for other in problems)
            if not has_objects:
                problems[key] = worst(state, problems.get(key, State.OK))

    return Mute(
        MuteKind.ACKNOWLEDGED,
        node.name,
        since=now,
        who=clean(user, MAX_TEXT_LENGTH),
        why=clean(comment, MAX_TEXT_LENGTH),
        rules=tuple(sorted(problems.items())),
        incidents=tuple(sorted((key, incident) for key, incident in incidents.items() if incident)),
        place=get_location(node),
        clock=ClockMark.take(),
    )


def create_mute(node: Node, kind: MuteKind, now: float, until: float | None, user: str, comment: str) -> Mute:
    """Create any mute but an acknowledgement."""
    return Mute(
        kind,
        node.name,
        since=now,
        until=until,
        who=clean(user, MAX_TEXT_LENGTH),
        why=clean(comment, MAX_TEXT_LENGTH),
        rules=_OUTAGE_PROBLEMS if kind in _OUTAGE_KINDS else (),
        place=get_location(node),
        clock=ClockMark.take(),
    )


def measure_setback(mute: Mute) -> float:
    """Return the seconds by which the clock was set back since the mute got its times; 0 after a reboot."""
    return ClockMark(*mute.clock).measure_setback()


def is_active(mute: Mute, now: float) -> bool:
    """Whether a mute can have an effect at this time.

    A mute with a duration expires by the wall clock, or by the time that has really passed if the clock was set back.
    Such a mute does not count if it begins further in the future than its own duration, or than `MAX_LEAD`.
    """
    if mute.until is None:
        # An acknowledgement stays active after its end, because a less frequent check may still see the old alert.
        # It is inactive only if that end lies in the future, where it would cover new problems too.
        ends_in_future = mute.ended is not None and mute.ended > now
        return not ends_in_future

    if mute.ended == mute.until:  # a user has ended it; see `expire`
        return False
    allowed_lead = min(mute.until - mute.since, MAX_LEAD)
    if now < mute.since - allowed_lead:
        return False
    return now + measure_setback(mute) < mute.until


def is_changing_node(mute: Mute, now: float) -> bool:
    """Whether this is the drain of a reboot or an upgrade that is going on. One from `job drain` has no expiry."""
    return mute.kind is MuteKind.DRAINED and mute.until is not None and is_active(mute, now)


def expire(mutes: Iterable[Mute], now: float) -> list[Mute]:
    """Return what stays stored of mutes that a user ends.

    A silence or maintenance stays as a period in the past, because it still covers a reboot that is noticed later.
    That period is at most `RETENTION` long, and `ended == until` marks it. Nothing stays of the other kinds.
    """
    expired = []
    for mute in mutes:
        if mute.kind in (MuteKind.SILENCED, MuteKind.MAINTENANCE) and mute.since < now:
            end = min(now, mute.until or now)
            since = max(mute.since, end - RETENTION)
            expired.append(replace(mute, id=get_id(mute), since=since, until=end, ended=end))
    return expired


def is_spent(mute: Mute) -> bool:
    """Whether this is an acknowledgement whose problems have ended. It stays stored for a while; see `is_active`."""
    return mute.kind is MuteKind.ACKNOWLEDGED and mute.ended is not None


def drop_ended_acknowledgements(mutes: Iterable[Mute]) -> list[Mute]:
    """Return the mutes that apply to a verdict of the team's watcher: what it sees after such an end is new."""
    return [mute for mute in mutes if not is_spent(mute)]


def mark_cancelled(reboot: Mute, now: float) -> Mute:
    """End a scheduled reboot that does not take place. It then covers only the logins that were refused for it."""
    ended = now + measure_setback(reboot)
    incidents = ((REACH, _OUTAGE_INCIDENTS[Layer.LOGIN]),)
    return replace(reboot, ended=ended, is_cancelled=True, incidents=incidents)


def is_planned_outage(verdict: Verdict) -> bool:
    """Whether the node is muted because it sleeps or reboots."""
    return verdict.mute is not None and verdict.mute.kind in _OUTAGE_KINDS


def find_acknowledged(verdict: Verdict, mutes: Iterable[Mute], watched_since: float = 0.0) -> dict[str, Mute]:
    """Return the acknowledgement of each problem that has one, by the problem's key."""
    acknowledged = {}
    confirmed = [reason for reason in verdict.reasons if not reason.soft]
    starts = {reason.key: _find_latest_start(reason, verdict, watched_since) for reason in confirmed}
    incidents = _get_incidents(verdict)
    for mute in mutes:
        if not mute.rules:
            continue  # a silence or maintenance, which names no problems
        for key, state in get_violations(verdict).items():
            if key == REACH:
                is_news = is_other_outage(verdict, mute)
            else:
                is_news = has_new_damage(incidents.get(key, ""), known=dict(mute.incidents).get(key, ""))
            if is_news:
                continue
            since = starts.get(key, verdict.since)
            if _is_before_scheduled_reboot(mute, verdict, since):
                continue
            if _acknowledges(mute, key, state, since):
                acknowledged[key] = mute
    return acknowledged


def is_other_outage(verdict: Verdict, mute: Mute) -> bool:
    """Whether a node has died since a mute acknowledged its outage, or was dead then and has come back without SSH."""
    if verdict.layer is None:
        return False
    known = dict(mute.incidents).get(REACH, "")
    has_gone_silent = verdict.layer in _WORSE_LAYERS.get(known, ())
    has_come_back = known == _SILENT and _get_incidents(verdict).get(REACH) == RUNNING
    return has_gone_silent or has_come_back or known == _OVERTAKEN


def mark_overtaken(mute: Mute) -> Mute:
    """Return an acknowledgement that never covers an outage again, also for those who have not seen the other one."""
    incidents = dict(mute.incidents) | {REACH: _OVERTAKEN}
    return replace(mute, incidents=tuple(sorted(incidents.items())))


def inherit_reboots(nodes: Mapping[str, Node], mutes: Iterable[Mute]) -> dict[str, list[Mute]]:
    """Return the planned reboots of each node's parent, of that one's parent, and so on. Others are left out."""
    reboots: dict[str, list[Mute]] = {}
    for mute in mutes:
        if mute.kind is MuteKind.REBOOTING:
            reboots.setdefault(mute.node, []).append(replace(mute, why=f"its parent {mute.node}"))
    if not reboots:
        return {}

    inherited: dict[str, list[Mute]] = {}
    for name in nodes:
        for ancestor in reboots.keys() & list_ancestors(nodes, name):
            inherited.setdefault(name, []).extend(reboots[ancestor])
    return inherited


def _find_expected_problems(
    verdict: Verdict, reboots: Sequence[Mute], now: float, watched_since: float
) -> dict[str, Mute]:
    """Return the planned reboot, of the node or of a parent, that explains each problem, by the problem's key."""
    own_reboots = [reboot for reboot in reboots if reboot.node == verdict.node]
    return _find_settling_problems(verdict, reboots, now) | find_acknowledged(verdict, own_reboots, watched_since)


def _find_settling_problems(verdict: Verdict, reboots: Iterable[Mute], now: float) -> dict[str, Mute]:
    """Return the planned reboot for each problem that has begun with it, and still has time to end.

    Services start after their node has booted, and so do the guests of a parent.
    """
    settling = {}
    for mute in reboots:
        if _has_settled(mute, now):
            continue
        for reason in verdict.reasons:
            if not reason.soft and _has_begun_with_reboot(reason, verdict, mute):
                settling[reason.key] = mute
    return settling


def _has_begun_with_reboot(reason: Reason, verdict: Verdict, reboot: Mute) -> bool:
    """Whether a problem is a failing check, or an outage behind a parent, that has begun with a planned reboot."""
    is_inherited = reboot.node != verdict.node
    if reason.rule.partition(".")[0] == CHECK:
        may_be_refused_login = reason.state is State.UNKNOWN
    elif is_inherited and reason.key in OUTAGE_KEYS:
        may_be_refused_login = verdict.layer in LOGIN_LAYERS
    else:
        return False

    if is_inherited and may_be_refused_login:  # the parent may be the node's jump host
        return _find_nologin_start(reboot) <= reason.since <= _find_cancellation(reboot)
    return not reboot.is_cancelled and reason.since >= _find_reboot_start(reboot)


def is_rebooting(mutes: Iterable[Mute], now: float) -> bool:
    """Whether a planned reboot among the mutes is under way, or has ended so recently that services may still start."""
    reboots = [mute for mute in mutes if mute.kind is MuteKind.REBOOTING and not mute.is_cancelled]
    active = [reboot for reboot in reboots if is_active(reboot, now)]
    return any(now >= _find_reboot_start(reboot) and not _has_settled(reboot, now) for reboot in active)


def awaits_reboot(mutes: Iterable[Mute], now: float) -> bool:
    """Whether a scheduled reboot among the mutes is so near that systemd refuses logins, but has not begun."""
    reboots = [mute for mute in mutes if mute.is_scheduled and mute.ended is None and is_active(mute, now)]
    return any(_find_nologin_start(reboot) <= now <= _find_reboot_start(reboot) + REBOOT_MARGIN for reboot in reboots)


def _has_settled(reboot: Mute, now: float) -> bool:
    return reboot.ended is not None and now + measure_setback(reboot) > reboot.ended + SETTLE_AFTER_BOOT


def _find_reboot_start(mute: Mute) -> float:
    """Return when the node of a planned reboot may begin to go down, by the clock as it is now."""
    start = mute.since
    if mute.is_scheduled and mute.until is not None:
        start = mute.until - REBOOT_TIMEOUT - REBOOT_MARGIN
    return start - measure_setback(mute)


def _find_nologin_start(reboot: Mute) -> float:
    """Return when the node of a planned reboot may begin to refuse logins."""
    start = _find_reboot_start(reboot)
    return start - NOLOGIN_TIME if reboot.is_scheduled else start


def _find_cancellation(reboot: Mute) -> float:
    """Return when a reboot was seen to be cancelled, by the clock as it is now; infinity if it was not."""
    if reboot.is_cancelled and reboot.ended is not None:
        return reboot.ended - measure_setback(reboot)
    return math.inf


def _is_before_scheduled_reboot(mute: Mute, verdict: Verdict, since: float) -> bool:
    """Whether a problem has begun too early for the reboot that its node has scheduled to be the cause."""
    if not mute.is_scheduled:
        return False
    if verdict.layer in LOGIN_LAYERS:
        return since < _find_nologin_start(mute)
    return since < _find_reboot_start(mute)


def _find_latest_start(reason: Reason, verdict: Verdict, watched_since: float) -> float:
    """Return the latest time at which a problem may have begun."""
    is_remembered = is_down(verdict) and reason.key not in (*OUTAGE_KEYS, *verdict.tested_keys)
    is_from_the_past = is_remembered or reason.phase is not ReasonPhase.PRESENT or reason.rule == FLAPPING
    return reason.since if is_from_the_past else max(reason.since, watched_since)


def has_new_damage(incident: str, known: str) -> bool:
    """Whether a `Reason.incident` has a part that the `known` one lacks, such as a second failed disk."""
    return not set(incident.split()) <= set(known.split())


def _acknowledges(mute: Mute, key: str, state: State, since: float) -> bool:
    """Whether a mute covers a problem that has this key and state, and that began at `since`."""
    covered = dict(mute.rules)
    rule, _ = split_key(key)
    covered_state = covered.get(key, covered.get(rule))
    if covered_state is None:
        return False
    if worst(covered_state, state) is not covered_state:
        return False  # the problem has got worse
    if mute.ended is None:
        return True
    # An acknowledgement that has ended covers only the old problem. One that began after the end is a new one.
    ended_by_current_clock = mute.ended - measure_setback(mute)
    return since <= ended_by_current_clock


def apply_mutes(
    verdict: Verdict, mutes: Iterable[Mute], now: float, watched_since: float = 0.0, team_alerts: Container[str] = ()
) -> Verdict:
    """Return the verdict with the strongest mute that covers all its problems.

    If there is none, the node's alert stays, and `Verdict.acknowledged` lists the problems that are covered.

    `team_alerts` has the keys of the problems for which the team's watcher alerts. No planned reboot covers them: the
    watcher has seen them begin before it, even if they are new to this machine. Nor does an acknowledgement that has
    ended: the watcher has seen them return.
    """
    active = [mute for mute in mutes if mute.kind in ALERT_KINDS and is_active(mute, now)]
    # A silence or maintenance always covers everything. The other kinds do so only if they leave no problem out.
    covering = [mute for mute in active if mute.kind not in _SELECTIVE_KINDS]
    reboots = [mute for mute in active if mute.kind is MuteKind.REBOOTING]
    others = [mute for mute in active if mute.kind is not MuteKind.REBOOTING]
    expected = _find_expected_problems(verdict, reboots, now, watched_since)
    acknowledged = find_acknowledged(verdict, others, watched_since)
    acknowledged = {key: mute for key, mute in acknowledged.items() if not (is_spent(mute) and key in team_alerts)}
    by_reboot = {key: reboot for key, reboot in expected.items() if key not in team_alerts}
    rebooting = frozenset(by_reboot.keys() - acknowledged.keys())
    acknowledged |= by_reboot
    are_all_acknowledged = len(acknowledged) == len(get_violations(verdict))
    if are_all_acknowledged:
        covering += acknowledged.values()

    if not covering:
        if verdict.mute is None and verdict.acknowledged == acknowledged.keys() and verdict.rebooting == rebooting:
            return verdict  # it is up to date
        return replace(verdict, mute=None, acknowledged=frozenset(acknowledged), rebooting=rebooting)

    strongest = min(covering, key=lambda mute: _STRONGEST_FIRST.index(mute.kind))
    maintenance = verdict.maintenance or any(mute.kind is MuteKind.MAINTENANCE for mute in covering)
    # `acknowledged` is only for a node whose alert stays, so it is emptied.
    return replace(verdict, mute=strongest, maintenance=maintenance, acknowledged=frozenset(), rebooting=frozenset())


def find_resolved(mute: Mute, verdict: Verdict) -> set[str]:
    """Return the keys of the problems that a mute covers, and that the verdict no longer has."""
    if mute.ended is not None or mute.kind is MuteKind.REBOOTING:
        return set()  # it has ended already, or is a planned reboot, which a healthy verdict does not end
    if mute.kind is MuteKind.ASLEEP:
        is_recent = 0 <= time.time() - mute.since < SHUTDOWN_TIME
        if is_recent and verdict.since <= mute.since:
            return set()  # the node has not gone down yet

    covered_keys = {key for key, _ in mute.rules if is_observed(verdict, key)}
    present_keys = get_violations(verdict).keys()
    present_rules = {split_key(key)[0] for key in present_keys}  # `disk` is not resolved while `disk:/boot` lasts
    return covered_keys - present_keys - present_rules


def mark_ended(mute: Mute, ended: Mapping[str, float]) -> list[Mute]:
    """Split an acknowledgement in two: one for the problems that continue, and one for those that have ended.

    `ended` has the time at which each problem ended, by key. A part without problems is left out. The mute stays as it
    is if it has ended already, is a planned reboot, or covers none of these problems.
    """
    resolved = tuple((key, state) for key, state in mute.rules if key in ended)
    continuing = tuple((key, state) for key, state in mute.rules if key not in ended)
    if mute.ended is not None or mute.kind is MuteKind.REBOOTING or not resolved:
        return [mute]

    # If the clock was set back, the mute's start may lie in the future. Its end would then lie in the future too, and
    # the mute would cover new problems. So convert the start to the current clock.
    since = min(mute.since - measure_setback(mute), time.time())
    last_end = max(ended[key] for key, _ in resolved)
    ended_part = replace(mute, since=since, rules=resolved, ended=max(since, last_end), clock=ClockMark.take())
    if continuing:
        return [replace(mute, rules=continuing), ended_part]
    return [ended_part]


def prune(mutes: Iterable[Mute], now: float) -> list[Mute]:
    """Return the mutes that must still be stored."""
    return [mute for mute in mutes if not _is_obsolete(mute, now)]


def _is_obsolete(mute: Mute, now: float) -> bool:
    """Whether a mute is so old that it can be deleted."""
    if mute.until is not None:
        return now - mute.until > RETENTION
    if mute.kind not in _SELECTIVE_KINDS:
        return False  # maintenance without an end
    if mute.ended is None:
        return now - mute.since > MAX_ACK_AGE  # an acknowledgement or sleep that is still open
    return now - mute.ended > RETENTION


class UndeliveredEnd(NamedTuple):
    """The node of a mute that a user has ended."""

    node: str
    place: str


class WatcherVersion(NamedTuple):
    """Which state of the team's mutes a client has."""

    store: str
    """The watcher's `TeamNotes.store`."""
    instance: str
    """The start of the watcher in which `revision` counts."""
    revision: int


@dataclass(slots=True)
class TeamNotes:
    """What is stored beside the mutes in order to share them; see `team.sharing`."""

    ends: dict[str, UndeliveredEnd] = field(default_factory=dict)
    """On a client: the ends that the watcher has not confirmed, by the key of the mute."""
    watchers: dict[str, WatcherVersion] = field(default_factory=dict)
    """On a client: by the name of the watcher."""
    logins: dict[str, str] = field(default_factory=dict)
    """On a client: its user's name on each watcher."""
    outages: dict[str, list[str]] = field(default_factory=dict)
    """On a client: `TeamMutes.outages` from the latest answer of each watcher."""
    store: str = ""
    """On the watcher: a random name, which is lost together with the mutes."""
    receipts: list[str] = field(default_factory=list)
    """On the watcher: the changes that were delivered, oldest first."""

    def to_json(self) -> dict[str, Any]:
        return {
            "ends": self.ends,
            "watchers": self.watchers,
            "logins": self.logins,
            "outages": self.outages,
            "store": self.store,
            "receipts": self.receipts,
        }

    @classmethod
    def from_json(cls, document: Any) -> TeamNotes:
        """Read the notes in the document of the mutes. Never raises; damaged parts are skipped."""
        notes = cls()
        match document:
            case {"team": {"ends": dict(ends), "watchers": dict(watchers), "store": str(store), "receipts": list(got)}}:
                notes.store = store
                notes.receipts = [receipt for receipt in got if isinstance(receipt, str)]
            case _:
                return notes
        for key, end in ends.items():
            match end:
                case [str(node), str(place)]:
                    notes.ends[key] = UndeliveredEnd(node, place)
        for name, version in watchers.items():
            match version:
                case [str(store), str(instance), int(revision)]:
                    notes.watchers[name] = WatcherVersion(store, instance, revision)
        match document["team"]:
            case {"logins": dict(logins)}:
                notes.logins = {name: _read_text(login) for name, login in logins.items()}
        match document["team"]:
            case {"outages": dict(outages)}:
                for watcher, names in outages.items():
                    notes.outages[watcher] = [_read_text(name) for name in names] if isinstance(names, list) else []
        return notes


def to_json(mutes: Iterable[Mute], before: Any = None, notes: TeamNotes | None = None) -> dict[str, Any]:
    """Return the JSON document for these mutes. `before` is the document that it replaces.

    Its unknown keys, and the mutes in it that this version cannot read, are kept. A newer release may have added them.
    """
    if not isinstance(before, dict):
        before = {}
    entries = [write_mute(mute) for mute in mutes]
    unknown_entries = [item for item in _read_entries(before) if isinstance(item, dict) and read_mute(item) is None]
    document = {**before, "schema": SCHEMA, "mutes": entries + unknown_entries}
    if notes is not None and notes != TeamNotes.from_json(before):
        document["team"] = notes.to_json()
    return document


def _read_entries(document: Any) -> list[Any]:
    """Return the document's list of mutes, still as JSON; empty if the document is invalid or has another schema."""
    if not isinstance(document, dict) or document.get("schema") != SCHEMA:
        return []
    items = document.get("mutes")
    return items if isinstance(items, list) else []


def from_json(document: Any) -> list[Mute]:
    """Read the result of `to_json`. Never raises; damaged entries are skipped."""
    mutes = [read_mute(item) for item in _read_entries(document)]
    return [mute for mute in mutes if mute is not None]


def write_mute(mute: Mute) -> dict[str, Any]:
    entry = {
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
        "incidents": dict(mute.incidents),
    }
    if mute.id:
        entry["id"] = mute.id
    if mute.is_shared:
        entry["shared"] = True
    if mute.is_cancelled:
        entry["cancelled"] = True
    return entry


def read_mute(item: Any) -> Mute | None:
    """Read a mute that `write_mute` has written; None if it is invalid."""
    if not isinstance(item, dict):
        return None
    kind = _read_kind(item.get("hush"))  # the stored name of `kind`
    node = item.get("node")
    place = item.get("place")  # see `get_location`
    since = read_number(item.get("since"))
    if kind is None or since is None or not isinstance(node, str) or not isinstance(place, str):
        return None

    until = read_number(item.get("until"))
    if until is None:
        if item.get("until") is not None or kind is MuteKind.SILENCED:
            return None  # an invalid or missing end must not make a mute permanent
    elif not 0 <= until - since <= MAX_MUTE_DURATION:
        return None

    problems = _read_problems(item.get("rules"))
    if kind in _SELECTIVE_KINDS and not problems:
        return None

    why = _read_text(item.get("why"))
    return Mute(
        kind,
        node,
        since,
        until,
        who=_read_text(item.get("who")),
        why=why,
        rules=problems,
        ended=read_number(item.get("ended")),
        place=place,
        clock=ClockMark.from_json(item.get("clock")),
        # Earlier releases lack this key. Only their comment says that the node itself had scheduled the reboot.
        is_scheduled=item.get("scheduled", is_scheduled_reboot(why)) is True,
        is_cancelled=item.get("cancelled") is True,
        incidents=_read_incidents(item.get("incidents")),
        id=_read_text(item.get("id")),
        is_shared=item.get("shared") is True,
    )


def _read_kind(item: Any) -> MuteKind | None:
    for kind in MuteKind:
        if kind.value == item:
            return kind
    return None


def _read_problems(item: Any) -> tuple[tuple[str, State], ...]:
    """Turn a table such as `{"disk:/boot": "WARNING"}` into `Mute.rules`. Invalid entries are skipped."""
    if not isinstance(item, dict):
        return ()
    problems = []
    for key, state_name in item.items():
        if isinstance(key, str) and isinstance(state_name, str) and state_name in State.__members__:
            problems.append((clean(key), State[state_name]))
    return tuple(sorted(problems))


def _read_incidents(item: Any) -> tuple[tuple[str, str], ...]:
    """Turn a table of texts by key into `Mute.incidents`."""
    if not isinstance(item, dict):
        return ()
    return tuple(sorted((clean(key), clean(incident)) for key, incident in item.items() if isinstance(incident, str)))


def _read_text(item: Any) -> str:
    return clean(item, MAX_TEXT_LENGTH) if isinstance(item, str) else ""
