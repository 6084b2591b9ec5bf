"""How a client and the team's watcher agree on mutes. Nothing here reads a file or uses the network.

The watcher's mutes are the team's. A client stores a *copy* of each among its own, with `is_shared` set, so that they
apply as usual, also while the watcher is unreachable. What a user changes is stored first and delivered later: it is in
the client's *outbox* until the watcher has confirmed it. In one *exchange*, the client sends its outbox, and gets all
the team's mutes back.

A mute is named by its *team key*, which stays the same on all machines. An end names the key of the mute that the user
saw, so a late end cannot hit a later mute. The watcher keeps a *receipt* for each change, so one that is delivered
twice takes effect once. `health.mutes.TeamNotes` has what both sides store for this.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from ..._base.clocks import ClockMark
from ...model import Mute, MuteKind, Node, Verdict, split_key
from ..health import mutes as rules
from ..health.mutes import TeamNotes
from .protocol import Answer, Request
from .relay import MIN_OFFSET

MAX_RECEIPTS = 20_000
"""How many delivered changes the watcher remembers."""
FIRST_LOOK = 15.0
"""Seconds in which a watcher that has just begun to observe a node notices the problems that were already there."""
SCHEDULE_NOTICE = 45.0
"""Seconds in which a watcher notices a reboot that is scheduled on a node. It looks every 30 seconds."""
_MAX_KEY_LENGTH = 500
_MAX_PROBLEMS = 2000
_MAX_AGE = 100 * 365 * 86400.0
"""Seconds. Times that are much further from now cannot be formatted."""


# ---- the client ----


class Outbox(NamedTuple):
    """The changes that the watcher has not confirmed."""

    mutes: frozenset[Mute] = frozenset()
    ends: frozenset[str] = frozenset()
    """The keys of the mutes that a user has ended."""

    def is_within(self, other: Outbox) -> bool:
        return self.mutes <= other.mutes and self.ends <= other.ends


def collect_outbox(stored: Iterable[Mute], notes: TeamNotes, nodes: Mapping[str, Node], now: float) -> Outbox:
    """Return what is to be delivered for these nodes."""
    mutes = [mute for mute in stored if _is_undelivered(mute, now)]
    ends = [key for key, end in notes.ends.items() if rules.is_on(nodes, end.node, end.place)]
    return Outbox(frozenset(mutes), frozenset(ends))


def _is_undelivered(mute: Mute, now: float) -> bool:
    if mute.is_shared or mute.is_scheduled:  # the watcher sees a reboot that is scheduled on the node by itself
        return False
    if mute.kind is MuteKind.REBOOTING:  # after its end, it still covers the outage that the watcher has seen
        return rules.is_active(mute, now)
    return _is_recovery(mute) or (mute.ended is None and rules.is_active(mute, now))


def _is_recovery(mute: Mute) -> bool:
    """Whether this is a part of a team's acknowledgement, for problems that have ended. A private one has no id."""
    return rules.is_spent(mute) and bool(mute.id)


def encode_outbox(outbox: Outbox) -> dict[str, Any]:
    oldest_first = sorted(outbox.mutes, key=lambda mute: mute.since)
    return {
        "mutes": {rules.get_team_key(mute): _encode(mute) for mute in oldest_first if not _is_recovery(mute)},
        "recoveries": [_encode(mute) for mute in oldest_first if _is_recovery(mute)],
        "ends": sorted(outbox.ends),
    }


def list_local_nodes(nodes: Mapping[str, Node], watcher: str) -> list[str]:
    """Return the nodes that are the client's own machine, unless that is the watcher's too."""
    if watcher in nodes and nodes[watcher].local:
        return []
    return [name for name, node in nodes.items() if node.local]


@dataclass(frozen=True, slots=True)
class TeamMutes:
    """The watcher's side of an exchange, as the client reads it."""

    nodes: Mapping[str, Node]
    """Those of the client's nodes that the watcher knows."""
    mutes: Sequence[Mute]
    declined: Mapping[str, Sequence[str]]
    """The keys of the sent mutes that the watcher has not taken. For an acknowledgement, with those problems."""
    seen: rules.WatcherVersion
    login: str
    outages: list[str] = field(default_factory=list)
    """The nodes that are down, and that the watcher blames on nobody else."""
    alerts: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """The keys of the problems for which the watcher alerts, by node."""


def read_team_mutes(answer: Answer, nodes: Mapping[str, Node]) -> TeamMutes | None:
    """Read the reply of an exchange. Return None if it is invalid."""
    match answer.fields:
        case {"nodes": list(names), "mutes": list(entries), "declined": dict(declined), "store": str(store)}:
            revision = answer.fields.get("revision")
        case _:
            return None
    if not isinstance(revision, int):
        return None

    known = {name: nodes[name] for name in names if isinstance(name, str) and name in nodes}
    mutes = [_decode(entry, known, -answer.offset) for entry in entries]
    outages = answer.fields.get("outages")
    return TeamMutes(
        known,
        mutes=[mute for mute in mutes if mute],
        declined={key: problems if isinstance(problems, list) else [] for key, problems in declined.items()},
        seen=rules.WatcherVersion(store[:100], answer.instance, revision),
        login=answer.login,
        outages=[name for name in known if name in outages] if isinstance(outages, list) else [],
        alerts=_read_alerts(answer.fields.get("alerts"), known),
    )


def _read_alerts(entries: Any, names: Container[str]) -> dict[str, list[str]]:
    if not isinstance(entries, dict):
        return {}
    return {name: keys for name, keys in entries.items() if name in names and isinstance(keys, list)}


def merge(stored: Sequence[Mute], notes: TeamNotes, watcher: str, sent: Outbox, team: TeamMutes) -> list[Mute]:
    """Return the client's mutes after an exchange, and update `notes`. `sent` is the outbox that was delivered."""
    before = notes.watchers.get(watcher)
    if before and before.instance == team.seen.instance and before.revision > team.seen.revision:
        return list(stored)  # another process has already stored a later reply
    notes.watchers[watcher] = team.seen
    confirm_ends(notes, sent)
    # A new watcher, or one that has lost its file, has not heard of the old mutes. Everyone brings their own again.
    is_new_store = before is None or before.store != team.seen.store
    team_keys = {rules.get_team_key(mute) for mute in team.mutes}

    own = []
    for mute in stored:
        key = rules.get_team_key(mute)
        if not rules.is_on(team.nodes, mute.node, mute.place):
            own.append(mute)
        elif mute.is_shared:
            if is_new_store and mute.who == team.login and key not in team_keys:
                own.append(replace(mute, is_shared=False))
        elif _is_left_to_watcher(mute):
            continue
        elif mute not in sent.mutes:
            own.append(mute)
        elif key in team.declined:
            own += _keep_declined(mute, team.declined[key])

    # What was changed here during the exchange is newer than the reply. Only an acknowledgement can have two parts.
    changed = {rules.get_team_key(mute) for mute in own if mute.kind is not MuteKind.ACKNOWLEDGED}
    outdated = changed | notes.ends.keys()
    return own + [mute for mute in team.mutes if rules.get_team_key(mute) not in outdated]


def _is_left_to_watcher(mute: Mute) -> bool:
    """Whether the client saw a scheduled reboot so long ago that the watcher has it too, unless it was cancelled."""
    is_coming = mute.is_scheduled and mute.ended is None
    return is_coming and time.time() + rules.measure_setback(mute) - mute.since > SCHEDULE_NOTICE


def confirm_ends(notes: TeamNotes, sent: Outbox) -> None:
    for key in sent.ends:
        notes.ends.pop(key, None)


def _keep_declined(mute: Mute, problems: Sequence[str]) -> list[Mute]:
    """Return what stays private of a mute. Of an acknowledgement, that is the part for these problems."""
    if mute.kind is not MuteKind.ACKNOWLEDGED or not problems:
        return [mute]
    return _limit_acknowledgement(mute, problems)


# ---- the watcher ----


def select_common_nodes(nodes: Mapping[str, Node], request: Request) -> dict[str, Node]:
    """Return the watcher's nodes, without those that are local on both sides, and so two different machines."""
    names = request.fields.get("local")
    local_there = {name for name in names if isinstance(name, str)} if isinstance(names, list) else set()
    return {name: node for name, node in nodes.items() if not (node.local and name in local_there)}


class Observations:
    """When the watcher has observed each node. `Delivery` explains `since` and `paused_at`."""

    def __init__(self) -> None:
        self.since: Mapping[str, float] = {}
        self.paused_at: Mapping[str, float] = {}
        self._seen_at: dict[str, float] = {}
        """The latest moment of an observation that has lasted long enough to find each problem."""
        self._noted_at = 0.0

    def note(self, names: Iterable[str], now: float, recall: Callable[[str], float]) -> None:
        """Note the nodes that are observed now. `recall` returns a node's last observation before this process."""
        has_stood_still = now - self._noted_at > FIRST_LOOK
        self._noted_at = now
        since = {}
        paused_at = {}
        for name in names:
            if name in self.since and not has_stood_still:
                since[name] = self.since[name]
                paused_at[name] = self.paused_at[name]
            else:
                since[name] = now
                paused_at[name] = self._seen_at.get(name) or recall(name)
            if now - since[name] > FIRST_LOOK:
                self._seen_at[name] = now
        # One assignment each, because a delivery reads them in another thread.
        self.since = since
        self.paused_at = paused_at


class SharedChange(NamedTuple):
    """A mute that a user has begun or ended."""

    node: str
    kind: MuteKind
    mute: Mute | None
    """The new mute; None for an end."""
    purpose: str = ""
    """For the end of the drain of a reboot or an upgrade, what that was for. A person's drain may go on."""


@dataclass(slots=True)
class Delivery:
    """A client's outbox on the watcher. `apply` stores it, and notes the outcome."""

    request: Request
    nodes: Mapping[str, Node]
    verdicts: Mapping[str, Verdict]
    observed_since: Mapping[str, float]
    """For each node that has a verdict, since when the watcher has observed it without a pause."""
    now: float
    paused_at: Mapping[str, float] = field(default_factory=dict)
    """For each such node, when the watcher's previous observation of it has ended, if that is known."""
    declined: dict[str, list[str]] = field(default_factory=dict)
    """As in `TeamMutes`."""
    changes: list[SharedChange] = field(default_factory=list)

    def apply(self, stored: Sequence[Mute], notes: TeamNotes) -> list[Mute]:
        """Return the watcher's mutes with the delivered changes, and update `notes`."""
        notes.store = notes.store or secrets.token_hex(8)
        self.changes = []
        receipts = dict.fromkeys(notes.receipts)
        mutes = self._end_mutes(stored, receipts)
        mutes = self._end_recovered_problems(mutes)

        entries = self.request.fields.get("mutes")
        added = []
        for key, entry in entries.items() if isinstance(entries, dict) else ():
            mute = self._admit(key, entry, receipts)
            if mute:
                added.append(mute)
        notes.receipts = list(receipts)[-MAX_RECEIPTS:]
        return self._add_mutes(mutes, added)

    def _end_mutes(self, stored: Sequence[Mute], receipts: dict[str, None]) -> list[Mute]:
        ends = self.request.fields.get("ends")
        keys = {key[:_MAX_KEY_LENGTH] for key in ends if isinstance(key, str)} if isinstance(ends, list) else set()

        mutes = []
        matched: dict[str, list[Mute]] = {}
        for mute in stored:
            key = rules.get_team_key(mute)
            # The node of a shared mute may have left the inventory for a while.
            is_of_team = mute.is_shared or rules.is_on(self.nodes, mute.node, mute.place)
            if key in keys and is_of_team:
                matched.setdefault(key, []).append(mute)
                mutes += rules.expire([mute], self.now)
            else:
                mutes.append(mute)

        for key in sorted(keys):
            # The watcher's own login has already removed the mute from the file. Then only the receipt is left.
            was_in_effect = key in receipts
            if key in matched:
                was_in_effect = not all(rules.is_spent(mute) for mute in matched[key])
            if was_in_effect and f"{key} ended" not in receipts:
                self._note_end(key, matched.get(key, ()))
            receipts[f"{key} ended"] = None
        return mutes

    def _end_recovered_problems(self, stored: Sequence[Mute]) -> list[Mute]:
        """End the acknowledgements of problems whose end the client has seen while the watcher was not watching."""
        entries = self.request.fields.get("recoveries")
        end_times: dict[str, dict[str, float]] = {}  # by the key of the mute, and then by problem
        for entry in entries if isinstance(entries, list) else ():
            recovery = _decode(entry, self.nodes, self.request.offset)
            if recovery is None or recovery.ended is None or not _is_recovery(recovery):
                continue
            if recovery.ended < self.observed_since.get(recovery.node, self.now):
                problems = end_times.setdefault(rules.get_team_key(recovery), {})
                problems |= dict.fromkeys(dict(recovery.rules), recovery.ended)

        mutes = []
        for mute in stored:
            if _is_recovery(mute) and not mute.is_shared:  # the watcher's own login has stored it in the same file
                mute = replace(mute, is_shared=True)
            mutes += rules.mark_ended(mute, end_times.get(rules.get_team_key(mute), {}))
        return mutes

    def _note_end(self, key: str, ended: Iterable[Mute]) -> None:
        kind, _, node_and_id = key.partition(" ")
        node, _, _ = node_and_id.rpartition(" ")
        purposes = [mute.why for mute in ended if mute.kind is MuteKind.DRAINED and mute.until is not None]
        if node in self.nodes:
            self.changes.append(SharedChange(node, MuteKind(kind), mute=None, purpose=", ".join(purposes)))

    def _admit(self, key: str, entry: Any, receipts: dict[str, None]) -> Mute | None:
        """Return the mute to store for an entry of the request; None if it is declined or was delivered before."""
        mute = _decode(entry, self.nodes, self.request.offset)
        if mute is None or key != rules.get_team_key(mute):
            self.declined[key] = []
            return None
        if f"{key} ended" in receipts:
            return None
        mute = replace(mute, who=self.request.login, is_scheduled=False)

        if mute.kind is MuteKind.ACKNOWLEDGED:
            return self._admit_acknowledgement(mute, receipts)

        # The same key comes again for the end of a reboot, and to prolong a drain.
        is_prolonged = mute.kind is MuteKind.DRAINED and mute.until is not None
        receipt = key if mute.ended is None else f"{key} finished"
        if not is_prolonged and (receipt in receipts or f"{key} finished" in receipts):
            return None
        receipts[receipt] = None
        return mute

    def _admit_acknowledgement(self, mute: Mute, receipts: dict[str, None]) -> Mute | None:
        """Return the part of an acknowledgement for the problems that the watcher has seen since about then.

        A problem that only the client sees, such as its own lost network, must not mute a real outage. It is declined,
        and stays private. If the watcher sees it begin later, it is a new one, and the client drops that part too.
        """
        key = rules.get_team_key(mute)
        # Clocks that differ by less than `MIN_OFFSET` are not converted. Any later problem may be a new failure.
        latest_start = mute.since + MIN_OFFSET
        if self.paused_at.get(mute.node, 0.0) < latest_start:  # the watcher could not notice it until its return
            first_look_end = self.observed_since.get(mute.node, self.now) + FIRST_LOOK
            latest_start = max(latest_start, first_look_end)
        covered = []
        for problem, _ in mute.rules:
            receipt = f"{key} for {problem}"
            if receipt in receipts:
                continue
            start = self._find_start(mute.node, problem)
            if start is None:
                self.declined.setdefault(key, []).append(problem)
                continue
            receipts[receipt] = None
            if start <= latest_start:
                covered.append(problem)
        if not covered:
            return None
        receipts[key] = None
        return _limit_acknowledgement(mute, covered)[0]

    def _find_start(self, node: str, problem: str) -> float | None:
        """Return since when the watcher has seen a problem of a node; None if it does not see it."""
        verdict = self.verdicts.get(node)
        starts = []
        for reason in verdict.reasons if verdict else ():
            rule, _ = split_key(reason.key)
            if problem in (reason.key, rule, ""):
                starts.append(reason.since)
        return min(starts, default=None)

    def _add_mutes(self, stored: Sequence[Mute], added: Sequence[Mute]) -> list[Mute]:
        by_node: dict[str, list[Mute]] = {}
        for mute in stored:
            by_node.setdefault(mute.node, []).append(mute)

        for new in added:
            others = by_node.get(new.node, [])
            is_known = any(old.is_shared and rules.get_team_key(old) == rules.get_team_key(new) for old in others)
            if not is_known and new.ended is None:
                self.changes.append(SharedChange(new.node, new.kind, new))
            by_node[new.node] = [*(kept for old in others for kept in _make_room(old, new)), new]
        return [mute for mutes in by_node.values() for mute in mutes]


def _make_room(old: Mute, new: Mute) -> list[Mute]:
    """Return what stays of a stored mute when a new one is delivered."""
    if not rules.replaces(new, old):
        return [old]
    if new.kind is MuteKind.ACKNOWLEDGED:
        if old.ended is not None:
            return [old]
        taken = dict(new.rules)
        return _limit_acknowledgement(old, [problem for problem, _ in old.rules if problem not in taken])
    is_late = old.since > new.since and rules.get_team_key(old) != rules.get_team_key(new)
    return [old] if is_late else []


def encode_team_mutes(mutes: Iterable[Mute]) -> list[dict[str, Any]]:
    return [_encode(mute) for mute in mutes]


# ---- both ----


def _limit_acknowledgement(mute: Mute, problems: Sequence[str]) -> list[Mute]:
    """Return the part of an acknowledgement that covers these problems; nothing if it covers none of them."""
    covered = tuple((problem, state) for problem, state in mute.rules if problem in problems)
    return [replace(mute, rules=covered)] if covered else []


def _encode(mute: Mute) -> dict[str, Any]:
    """Return a mute as JSON, with its times by this machine's clock as it is now."""
    current = _shift(mute, -rules.measure_setback(mute))
    # The other side knows the node by its name. It may reach it at another address.
    return rules.write_mute(replace(current, place="", clock=("", 0.0)))


def _decode(entry: Any, nodes: Mapping[str, Node], offset: float) -> Mute | None:
    """Read the result of `_encode`, and move its times by `offset`. Return None for an invalid mute or unknown node."""
    mute = rules.read_mute(entry)
    if mute is None or mute.node not in nodes:
        return None
    now = time.time()
    distances = [abs(moment + offset - now) for moment in (mute.since, mute.ended) if moment is not None]
    if max(distances) > _MAX_AGE or len(mute.rules) + len(mute.incidents) > _MAX_PROBLEMS:
        return None
    place = rules.get_location(nodes[mute.node])
    return replace(_shift(mute, offset), place=place, clock=ClockMark.take(), is_shared=True)


def _shift(mute: Mute, seconds: float) -> Mute:
    return replace(
        mute,
        id=rules.get_id(mute),
        since=mute.since + seconds,
        until=None if mute.until is None else mute.until + seconds,
        ended=None if mute.ended is None else mute.ended + seconds,
    )
