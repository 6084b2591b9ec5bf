"""`Fleet.alerts`, and the file `alerts.json` through which all dashboards and checks of a user share mutes.

A *mute* suppresses a node's alerts: an acknowledgement, a silence, maintenance, sleep or a planned reboot.
`health.mutes` defines their effects. A problem is named by its *key*, such as `mem` or `disk:/boot`. A node's *place*
is its address and port, which tell it from a node of the same name in another inventory.

Writers lock the file and reread it first. Readers reload it when its inode, size or mtime changes. A damaged file is
moved aside and reported, which unmutes all alerts. While the file cannot be written, a *spare copy* in another folder
takes its place.

With a team's watcher, the file also has a copy of the team's mutes and drains; see `team.sharing`.
"""

from __future__ import annotations

import asyncio
import getpass
import os
import threading
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence, Set
from dataclasses import replace
from itertools import chain

from .._base.store import spare
from ..errors import LockedError, NewerFormatError, StateError, UsageError
from ..model import (
    NOTHING,
    Mute,
    MuteKind,
    Node,
    ReasonPhase,
    Sample,
    Status,
    Verdict,
    duration,
    find_nodes,
    list_names,
)
from ..model.metrics import CERTIFICATE_DAYS, CHECK, REBOOT_TIMEOUT
from .health import mutes as rules
from .health.causes import is_unobserved
from .health.mutes import ALERT_KINDS, REBOOT_MARGIN, TeamNotes
from .health.rules import REACH

NAME = "alerts"
LOCK_TIMEOUT = 2.0
"""Seconds."""
RESOLVE_DELAY = 60.0
"""Seconds after which the acknowledgement of a problem ends that the monitor does not see, and has not seen end."""
REBOOT_LEAD = 900.0
"""Seconds before a scheduled reboot in which a sample plans its mute, and its node gets no jobs."""
_SCHEDULED = "scheduled on the node"
_NOUNS = {
    MuteKind.ACKNOWLEDGED: "acknowledgement",
    MuteKind.SILENCED: "silence",
    MuteKind.MAINTENANCE: "maintenance",
    MuteKind.ASLEEP: "sleep",
    MuteKind.REBOOTING: "planned reboot",
    MuteKind.DRAINED: "drain",
}

StoreEdit = Callable[[Sequence[Mute], TeamNotes], list[Mute]]
"""Gets the stored mutes of all inventories, and returns those to store. It may change the notes."""


def describe_end(kind: MuteKind) -> str:
    """Return the words for a log, such as `silence ended`."""
    return f"{_NOUNS[kind]} ended"


def describe_start(kind: MuteKind, seconds: float | None, why: str) -> str:
    """Return the words for a log, such as `silence for 2 h: new fans`."""
    text = f"{_NOUNS[kind]} for {duration(seconds)}" if seconds else _NOUNS[kind]
    return f"{text}: {why}" if why else text


async def _do_nothing(*arguments: object) -> None:
    pass


class UnsharedChangeError(StateError):
    """A change of mutes that other processes do not see. `reason` says why."""

    def __init__(self, reason: StateError | LockedError) -> None:
        super().__init__(f"{reason.message}; the change applies only to this process", hint=reason.hint)
        self.reason = reason


class FleetAlerts:
    """Mute and unmute alerts. The user's other dashboards follow within a second, and checks at their next run."""

    def __init__(
        self,
        nodes: Mapping[str, Node],
        status: Callable[[str], Status],
        allow_changes: Callable[[], None],
        on_change: Callable[[], None],
    ) -> None:
        """`status` returns a node's current status. `allow_changes` raises UsageError in read-only mode.

        `on_change` is called after each change, so that running monitors apply it at once.
        """
        self.store = MuteStore(nodes)
        self._nodes = nodes
        self._status = status
        self._allow_changes = allow_changes
        self._on_change = on_change
        self.record: Callable[[str, Sequence[str]], Awaitable[None]] = _do_nothing
        """Writes a change, with the names of its nodes, to the audit log."""
        self.fetch: Callable[[], Awaitable[None]] = _do_nothing
        """Stores the current mutes of the team."""
        self.deliver: Callable[[Sequence[Mute]], Awaitable[None]] = _do_nothing
        """Tells the team that these mutes have begun or ended."""

    def set_nodes(self, nodes: Mapping[str, Node]) -> None:
        self._nodes = nodes
        self.store.nodes = nodes

    def mutes(self) -> Sequence[Mute]:
        """Return the mutes in effect, as of the last check, change or monitor heartbeat."""
        return self.store.list_active(time.time())

    async def mute(
        self,
        names: Iterable[str],
        kind: MuteKind,
        *,
        seconds: float | None = None,
        comment: str = "",
        verdicts: Mapping[str, Verdict] = NOTHING,
    ) -> Sequence[Mute]:
        """Acknowledge, silence or start maintenance, and return the new mutes. A silence requires `seconds`.

        An acknowledgement covers the problems in `verdicts`, which is by node and defaults to the current ones. It
        skips healthy nodes, and those that are down only because another one is.
        Raises UsageError (read-only mode, invalid duration), or StateError if the change applies only to this process.
        """
        self._allow_changes()
        nodes = find_nodes(self._nodes, names)
        if kind not in ALERT_KINDS:
            raise UsageError(f"the kind `{kind}` mutes no alerts", hint="use `jobs.drain` or `reboot`")
        if kind is MuteKind.ACKNOWLEDGED:
            if not verdicts:
                verdicts = {node.name: self._status(node.name).verdict for node in nodes}
            mutes = self.store.build_acknowledgements(nodes, verdicts, comment)
        else:
            mutes = self.store.build_mutes(nodes, kind, seconds, comment)
        if mutes:
            try:
                await asyncio.to_thread(self.store.add, mutes)
            finally:
                self._on_change()  # even after an error, the mutes apply in this process
            await self._record(kind, describe_start(kind, seconds, mutes[0].why), mutes)
            await self.deliver(mutes)
        return self._use_team_names(mutes)

    def _use_team_names(self, mutes: Sequence[Mute]) -> list[Mute]:
        """Return the mutes with the name that the team sees, which is the user's login on the watcher."""
        names = {rules.get_team_key(mute): mute.who for mute in self.store.list_all() if mute.is_shared}
        return [replace(mute, who=names.get(rules.get_team_key(mute), mute.who)) for mute in mutes]

    async def unmute(self, names: Iterable[str], *kinds: MuteKind) -> Sequence[Mute]:
        """Remove and return the nodes' mutes of the given kinds, or of all kinds. Raises like `mute`.

        With a team's watcher, this also ends those of colleagues.
        """
        self._allow_changes()
        await self.fetch()
        try:
            removed = await asyncio.to_thread(self.store.remove, list_names(names), kinds or ALERT_KINDS)
        finally:
            self._on_change()
        ended = [mute for mute in removed if not rules.is_spent(mute)]
        for kind in dict.fromkeys(mute.kind for mute in ended):
            await self._record(kind, describe_end(kind), ended)
        await self.deliver(removed)
        return ended

    async def _record(self, kind: MuteKind, what: str, mutes: Sequence[Mute]) -> None:
        """Write the audit log for those of the mutes that are of this kind."""
        if kind is not MuteKind.ASLEEP:  # `sleep` and `wake` have entries of their own
            names = dict.fromkeys(mute.node for mute in mutes if mute.kind is kind)
            await self.record(what, list(names))


class MuteStore:
    """The stored mutes of one inventory. `refresh` and the methods that change them block; call them in a thread."""

    def __init__(self, nodes: Mapping[str, Node]) -> None:
        self.nodes = nodes
        """May be replaced; the next `refresh` follows."""
        self._indexed_nodes = nodes
        """The value of `nodes` at the last `refresh`."""
        self._known: Mapping[str, tuple[Mute, ...]] = {}
        """The mutes of this inventory, by node."""
        self._applicable: Mapping[str, tuple[Mute, ...]] = {}
        """The same, together with the planned reboots that each node inherits from its parents."""
        self.drains: Sequence[Mute] = ()
        """The drains of this inventory, including expired ones."""
        self.unverified_reboots: Sequence[Mute] = ()
        """Including expired ones."""
        self.notes = TeamNotes()
        self.team_alerts: Mapping[str, Sequence[str]] = {}
        """The keys of the problems for which the team's watcher has alerted when it last answered, by node."""
        self.is_watcher_down = False
        """Whether the latest exchange with the team's watcher has failed."""
        self._stamp: object = None
        """Identifies the version of the file that was last read or written; None if there is no file."""
        self._resolved_since: dict[tuple[str, str], float] = {}
        """Since when each acknowledged problem is gone, by node and key, until `RESOLVE_DELAY` has passed."""
        self._seen_problems: set[tuple[str, str]] = set()
        """The node and the key of each problem that `note_problems` has got, and that has not ended."""
        self._confirmed: set[tuple[str, str]] = set()
        """The node and the key of each problem that this monitor has confirmed, and has not seen end."""
        self._seen_down: set[str] = set()
        """The muted nodes that were down at the last `find_returned`."""
        self._lock = threading.Lock()
        self.error: StateError | None = None
        """The last read error. The caller clears it after reporting it."""
        self.write_error: StateError | None = None
        """Why the last change is only in the spare copy, which a reboot may delete."""

    @property
    def names(self) -> Set[str]:
        """Nodes that have or inherit mutes."""
        return self._applicable.keys()

    @property
    def team_outages(self) -> frozenset[str]:
        """The nodes that were down through no fault of a parent, when the team's watcher last answered."""
        outages: set[str] = set()
        for watcher, names in self.notes.outages.items():
            if names and any(node.watcher == watcher for node in self.nodes.values()):
                outages.update(names)
        return frozenset(outages)

    def get(self, name: str) -> Sequence[Mute]:
        """Return a node's mutes, including expired ones."""
        return self._known.get(name, ())

    def get_applicable(self, name: str) -> Sequence[Mute]:
        """Like `get`, but with the planned reboots of the node's parents."""
        return self._applicable.get(name, ())

    def is_rebooting(self, name: str, now: float) -> bool:
        """Whether a planned reboot of a node, or of a parent, explains its failures at this time."""
        return rules.is_rebooting(self.get_applicable(name), now)

    def apply(self, verdict: Verdict, now: float, watched_since: float = 0.0) -> Verdict:
        """Return the verdict with its node's current mutes, in place of those that it had. See `rules.apply_mutes`."""
        known = self.get_applicable(verdict.node)
        if not known and verdict.mute is None and not verdict.acknowledged:
            return verdict  # the usual case
        return rules.apply_mutes(verdict, known, now, watched_since, self.team_alerts.get(verdict.node, ()))

    def refresh(self) -> bool:
        """Reload the file if it changed, and return whether it did. Sets `error` instead of raising."""
        file = spare.VitalFile(NAME)
        with self._lock:
            stamp = file.read_stamp()
            has_file_changed = stamp != self._stamp
            # We keep only the mutes of our own nodes. So if `nodes` was replaced, the same file must be read again.
            must_select_again = stamp is not None and self._indexed_nodes is not self.nodes
            if not has_file_changed and not must_select_again:
                return False

            self._stamp = stamp
            self._indexed_nodes = self.nodes
            try:
                document = file.read()
                self.notes = TeamNotes.from_json(document)
                self._index(rules.from_json(document))
            except StateError as error:
                self.error = error
                self.notes = TeamNotes()
                self._index(())
            return True

    def ignore_acknowledgements(self) -> None:
        """Drop all acknowledgements in this process only, until the file is read again. Blocks."""
        self.refresh()
        self._index(mute for mute in self.list_all() if mute.kind is not MuteKind.ACKNOWLEDGED)

    def list_all(self) -> list[Mute]:
        """Return the mutes, drains and unverified reboots of all nodes, including expired ones."""
        return list(chain(*self._known.values(), self.drains, self.unverified_reboots))

    def list_active(self, now: float) -> list[Mute]:
        """Return the mutes that have neither expired nor ended, in inventory order."""
        active = []
        for name in self.nodes:
            active += [mute for mute in self.get(name) if mute.ended is None and rules.is_active(mute, now)]
        return active

    def build_acknowledgements(
        self, nodes: Iterable[Node], verdicts: Mapping[str, Verdict], comment: str
    ) -> list[Mute]:
        """Build an acknowledgement for each node that has an alert of its own."""
        now = time.time()
        user = get_user()
        acknowledgements = []
        for node in nodes:
            verdict = verdicts.get(node.name)
            if verdict is None:
                continue
            mute = rules.create_acknowledgement(node, verdict, now, user, comment, self.get(node.name))
            if mute is not None:
                acknowledgements.append(mute)
        return acknowledgements

    def build_mutes(self, nodes: Iterable[Node], kind: MuteKind, seconds: float | None, comment: str) -> list[Mute]:
        """Build a mute for each node, of any kind but an acknowledgement. Raises UsageError."""
        now = time.time()
        user = get_user()
        if seconds is None and kind is MuteKind.SILENCED:
            raise UsageError("a silence needs a duration", hint="try `15m`, `1h`, `8h`, `1d`")
        if seconds is not None and not 0 < seconds <= rules.MAX_MUTE_DURATION:
            raise UsageError("invalid duration: must be positive and at most one year")
        until = None if seconds is None else now + seconds
        return [rules.create_mute(node, kind, now, until, user, comment) for node in nodes]

    def add(self, mutes: Sequence[Mute]) -> None:
        """Store mutes, in place of those of the same node and kind.

        If this raises StateError, they still apply, but only in this process.
        """
        by_node: dict[str, list[Mute]] = {}
        for mute in mutes:
            by_node.setdefault(mute.node, []).append(mute)

        def edit(stored: Sequence[Mute], notes: TeamNotes) -> list[Mute]:
            kept = [old for old in stored if not any(rules.replaces(new, old) for new in by_node.get(old.node, ()))]
            return [*kept, *mutes]

        self.change(edit)

    def remove(self, names: Iterable[str], kinds: Collection[MuteKind] = ALERT_KINDS) -> list[Mute]:
        """End the mutes of these nodes, and return those that were active. Raises like `add`."""
        targets = set(names)
        return self.remove_if(lambda mute: mute.node in targets and mute.kind in kinds)

    def remove_if(self, is_chosen: Callable[[Mute], bool]) -> list[Mute]:
        """Like `remove`, for those of this inventory's mutes that `is_chosen` selects."""
        nodes = self.nodes
        has_watcher = any(node.watcher for node in nodes.values())
        removed: list[Mute] = []

        def edit(stored: Sequence[Mute], notes: TeamNotes) -> list[Mute]:
            nonlocal removed
            now = time.time()
            chosen = [mute for mute in stored if is_chosen(mute) and rules.is_on(nodes, mute.node, mute.place)]
            kept = [mute for mute in stored if mute not in chosen]
            removed = [mute for mute in chosen if rules.is_active(mute, now)]
            for mute in removed:
                if mute.is_shared or has_watcher:  # the watcher may have it, although its reply was lost
                    notes.ends[rules.get_team_key(mute)] = rules.UndeliveredEnd(mute.node, mute.place)
            # A silence or maintenance stays as a period in the past. It still covers a reboot that is noticed later.
            return kept + rules.expire(chosen, now)

        self.change(edit)
        return removed

    def end(self, ended: Mapping[tuple[str, str], float]) -> None:
        """Store when acknowledged problems have ended. `ended` has the times, by node and key.

        Raises like `add`, except if the file merely cannot be written.
        """
        end_times: dict[tuple[str, str], dict[str, float]] = {}  # by node and place, and then by key
        for (name, key), when in ended.items():
            node = self.nodes.get(name)
            if node:
                end_times.setdefault((name, rules.get_location(node)), {})[key] = when

        def edit(stored: Sequence[Mute], notes: TeamNotes) -> list[Mute]:
            edited = []
            for mute in stored:
                # This splits an acknowledgement in two if only some of its problems have ended.
                times = end_times.get((mute.node, mute.place), {})
                for part in self._mark_ended_for_team(mute, times):
                    edited += rules.mark_ended(part, times)
            return edited

        self.change(edit, must_share=False)  # a failing disk is reported elsewhere, by `spare.find_fault`
        self._seen_problems -= ended.keys()

    def _mark_ended_for_team(self, mute: Mute, times: Mapping[str, float]) -> list[Mute]:
        """Like `rules.mark_ended`, for the ends that the watcher may have missed. Without `is_shared`, they reach it.

        Only problems that we have seen count. We may be blind to another one, or have a result from before it.
        """
        if not self.is_watcher_down or mute.ended is not None:
            return [mute]
        witnessed = {key: when for key, when in times.items() if (mute.node, key) in self._seen_problems}
        parts = rules.mark_ended(mute, witnessed)
        return [part if part.ended is None else replace(part, is_shared=False) for part in parts]

    def note_problems(self, verdict: Verdict) -> None:
        """Remember that this machine has seen these problems of a muted node."""
        self._seen_problems.update((verdict.node, reason.key) for reason in verdict.reasons)

    def find_reboots(self, samples: Iterable[Sample], now: float) -> list[Mute]:
        """Return the mutes to `add` for reboots that nodes have scheduled, cancelled or completed."""
        changed = []
        for sample in samples:
            if void := self._find_void_reboot(sample, now):
                end = now + rules.measure_setback(void)
                changed.append(replace(void, until=end, ended=end))  # checks and guests get no time to recover
                continue
            mute = self._find_reboot_mute(sample.node, now)
            # The seconds until the reboot that the node has scheduled; None if there is none, or it was not measured.
            due_in = getattr(sample.parts.get("reboot"), "due_in", None)
            if mute is None and due_in is None:
                continue
            node = self.nodes.get(sample.node)
            if not node:
                continue
            new_mute = _update_reboot_mute(mute, node, sample, due_in, now)
            if new_mute:
                changed.append(new_mute)
        return changed

    def _find_void_reboot(self, sample: Sample, now: float) -> Mute | None:
        """Return the mute for a planned reboot, if the node has crashed after it, or in place of a scheduled one."""
        for mute in self.get(sample.node):
            if mute.kind is not MuteKind.REBOOTING or not rules.is_active(mute, now):
                continue
            earliest_boot = mute.since if mute.is_scheduled else mute.ended
            unclean_boots = [reboot.booted for reboot in sample.parts.get("reboots", ()) if reboot.clean is False]
            if earliest_boot is not None and any(booted > earliest_boot for booted in unclean_boots):
                return mute
        return None

    def _find_reboot_mute(self, name: str, now: float) -> Mute | None:
        """Return the mute for a node's planned reboot, if one is in effect."""
        for mute in self.get(name):
            if mute.kind is MuteKind.REBOOTING and mute.ended is None and rules.is_active(mute, now):
                return mute
        return None

    def find_resolved(self, verdict: Verdict) -> set[str]:
        """Return the keys of the node's acknowledged problems that the verdict no longer has."""
        resolved: set[str] = set()
        for mute in self.get(verdict.node):
            resolved |= rules.find_resolved(mute, verdict)
        return resolved

    def find_changed_outages(self, verdicts: Iterable[Verdict]) -> frozenset[str]:
        """Return the nodes that are down in another way than their acknowledgement covers."""
        return frozenset(mute.node for mute in self._list_overtaken(verdicts))

    def find_newly_overtaken(self, verdicts: Iterable[Verdict]) -> list[Mute]:
        """Return the acknowledgements for `mark_overtaken`. A failed parent tells nothing about a node's own outage."""
        unblamed = [verdict for verdict in verdicts if not verdict.blamed]
        return [mute for mute in self._list_overtaken(unblamed) if mute != rules.mark_overtaken(mute)]

    def _list_overtaken(self, verdicts: Iterable[Verdict]) -> list[Mute]:
        overtaken = []
        for verdict in verdicts:
            open_mutes = [mute for mute in self.get(verdict.node) if mute.ended is None]
            overtaken += [mute for mute in open_mutes if rules.is_other_outage(verdict, mute)]
        return overtaken

    def mark_overtaken(self, mutes: Collection[Mute]) -> None:
        """Store that these acknowledgements no longer cover their node's outage. Raises like `end`."""

        def edit(stored: Sequence[Mute], notes: TeamNotes) -> list[Mute]:
            return [rules.mark_overtaken(mute) if mute in mutes else mute for mute in stored]

        self.change(edit, must_share=False)

    def find_missed_recoveries(self, before: Verdict, verdict: Verdict) -> set[str]:
        """Return the keys of the acknowledged problems that have just left a node's verdict, if the watcher is down.

        These end at once. After a long pause, one good check clears a problem, and the next would not know of it.
        """
        if not self.is_watcher_down:
            return set()
        present_keys = {reason.key for reason in verdict.reasons}
        return (self.find_resolved(verdict) & rules.get_violations(before).keys()) - present_keys

    def find_dismissed(self, verdict: Verdict) -> set[str]:
        """Return the keys of the acknowledged problems that are no longer measured, or whose object is gone.

        The caller should drop them, because nothing else would end them.
        """
        gone_phases = (ReasonPhase.UNMEASURED, ReasonPhase.REMOVED)
        gone = {reason.key for reason in verdict.reasons if reason.phase in gone_phases}
        # A certificate cannot be seen while its check fails, but it returns with the service.
        failing_checks = [reason.object for reason in verdict.reasons if reason.rule == CHECK]
        gone -= {f"{CHECK}.{name}.{CERTIFICATE_DAYS}" for name in failing_checks}
        if not gone:
            return set()
        acknowledged = rules.find_acknowledged(verdict, self.get(verdict.node))
        return gone.intersection(acknowledged)

    def note_earlier_problems(self, verdicts: Iterable[Verdict]) -> None:
        """Tell `find_returned` and `poll_resolved` which problems there were before this monitor's start."""
        for verdict in verdicts:
            self._confirmed.update((verdict.node, reason.key) for reason in verdict.reasons if not reason.soft)
            if REACH in rules.get_violations(verdict):
                self._seen_down.add(verdict.node)

    def find_returned(self, verdicts: Iterable[Verdict], now: float) -> dict[tuple[str, str], float]:
        """Like `poll_resolved`, for the acknowledged outages of nodes that are up again.

        These end at once. A node that fails again right after its repair is news, and it was reported as resolved.
        """
        returned = {}
        seen_down = set()
        for verdict in verdicts:
            was_down = verdict.node in self._seen_down  # a check may notice an outage before this monitor does
            acknowledgements = [mute for mute in self.get(verdict.node) if mute.kind is MuteKind.ACKNOWLEDGED]
            if was_down and any(REACH in rules.find_resolved(mute, verdict) for mute in acknowledgements):
                returned[verdict.node, REACH] = now
            elif REACH in rules.get_violations(verdict) or (was_down and (is_unobserved(verdict) or not verdict.known)):
                seen_down.add(verdict.node)
        self._seen_down = seen_down
        return returned

    def poll_resolved(self, verdicts: Sequence[Verdict], now: float) -> dict[tuple[str, str], float]:
        """Return since when each acknowledged problem is over, by node and key. Call this regularly.

        One that this monitor has seen end is over at once, because it is reported as resolved. Another one may have
        been acknowledged before this monitor has noticed it, so it must be gone for `RESOLVE_DELAY`. If the node goes
        down meanwhile, the wait ends at once: what fails after its boot is news.
        """
        waiting = {}
        ended = {}
        unobserved = set()
        recovered = self._follow_confirmed(verdicts)
        for verdict in verdicts:
            self.note_problems(verdict)
            if is_unobserved(verdict):
                unobserved.add(verdict.node)
            for key in self.find_resolved(verdict):
                problem = (verdict.node, key)
                since = min(now, self._resolved_since.get(problem, now))  # the clock may have been set back
                if now - since < RESOLVE_DELAY and problem not in recovered:
                    waiting[problem] = since
                else:
                    ended[problem] = since
        for problem, since in self._resolved_since.items():
            name, key = problem
            if name in unobserved and key not in rules.OUTAGE_KEYS:
                ended[problem] = since
        self._resolved_since = waiting
        return ended

    def _follow_confirmed(self, verdicts: Iterable[Verdict]) -> set[tuple[str, str]]:
        """Update `_confirmed`, and return the problems that have just ended."""
        observed = {verdict.node: verdict for verdict in verdicts if not is_unobserved(verdict)}
        reasons = [(name, reason) for name, verdict in observed.items() for reason in verdict.reasons]
        present = {(name, reason.key) for name, reason in reasons}
        recovered = {(name, key) for name, key in self._confirmed if name in observed} - present

        # The caller stops telling us about a node that has no mutes any more.
        lasting = {(name, key) for name, key in self._confirmed - recovered if name in self.names}
        self._confirmed = lasting | {(name, reason.key) for name, reason in reasons if not reason.soft}
        return recovered

    def change(self, edit: StoreEdit, must_share: bool = True) -> None:
        """Replace the stored mutes by the result of `edit`.

        If the file cannot be locked or read, the change is made in this process only, and UnsharedChangeError is
        raised. With `must_share`, that is also raised if neither the file nor its spare copy can be written.
        """
        with self._lock:
            file = spare.VitalFile(NAME)
            try:
                with spare.lock(NAME, LOCK_TIMEOUT):
                    mutes = self._rewrite(file, edit, must_share)
                self._index(mutes)
            except (StateError, LockedError) as error:
                self._index(edit(self.list_all(), self.notes))  # apply the change to the mutes in memory instead
                raise UnsharedChangeError(error) from error
            # `_rewrite` sets `write_error` even if the spare copy was written. Other processes see that copy.
            if must_share and self.write_error and file.is_only_in_memory():
                raise UnsharedChangeError(self.write_error) from self.write_error

    def _rewrite(self, file: spare.VitalFile, edit: StoreEdit, must_share: bool) -> list[Mute]:
        """Read the locked file, `edit` its mutes, write it, and return the new mutes.

        Raises StateError if the file is from a newer release. After any other read error, this sets `error`, and with
        `must_share` reads once more, which may raise. If the file cannot be written, this only sets `write_error`.
        """
        try:
            document = file.read()
        except NewerFormatError:
            raise
        except StateError as error:
            self.error = error
            # The first read has moved a damaged file aside, so the second read normally works. If it raises too, the
            # file is still there but unreadable. We must then stop, because a new spare copy would hide its mutes.
            # Without `must_share`, we continue as if there were no file.
            document = file.read() if must_share else None

        stored = rules.from_json(document)
        notes = TeamNotes.from_json(document)
        mutes = rules.prune(edit(stored, notes), time.time())
        self.notes = notes
        self.write_error = None
        # Most replies of a team's watcher change nothing. A spare copy must get its chance to move back, though.
        is_unchanged = _list_contents(mutes) == _list_contents(stored) and notes == TeamNotes.from_json(document)
        try:
            if not is_unchanged or file.has_copy():
                file.write(rules.to_json(mutes, document, notes))
        except StateError as error:
            self.write_error = error
        self._stamp = file.read_stamp()
        return mutes

    def _index(self, mutes: Iterable[Mute]) -> None:
        """Make these mutes the known ones. Those of nodes in other inventories are left out."""
        known: dict[str, list[Mute]] = {}
        drains = []
        unverified_reboots = []
        for mute in mutes:
            if not rules.is_on(self.nodes, mute.node, mute.place):
                continue
            if mute.kind is MuteKind.DRAINED:
                drains.append(mute)
            elif mute.kind is MuteKind.UNVERIFIED:
                unverified_reboots.append(mute)
            else:
                known.setdefault(mute.node, []).append(mute)
        own = {name: tuple(mutes) for name, mutes in known.items()}
        inherited = rules.inherit_reboots(self.nodes, chain(*own.values()))
        # One assignment each, because other threads read without the lock.
        self._known = own
        self._applicable = own | {name: (*own.get(name, ()), *reboots) for name, reboots in inherited.items()}
        self.drains = tuple(drains)
        self.unverified_reboots = tuple(unverified_reboots)


def _list_contents(mutes: Iterable[Mute]) -> set[tuple[Mute, bool, bool]]:
    """Return the mutes with those of their private fields that matter, and that `==` ignores."""
    return {(mute, mute.is_shared, mute.is_scheduled) for mute in mutes}


def _update_reboot_mute(mute: Mute | None, node: Node, sample: Sample, due_in: float | None, now: float) -> Mute | None:
    """Return a new or an ended mute for a node's reboot; None if its current `mute`, or lack of one, is still right.

    `due_in` is the seconds from the measurement in `sample` to the reboot that is scheduled on the node, if any.
    """
    # The probe "reboot" is a slow one, and does not run for every sample. "taken" says when each such probe last ran.
    probe_times = sample.parts.get("taken", NOTHING)
    measured_at = probe_times.get("reboot", sample.time)
    # A mute lasts until `REBOOT_TIMEOUT` after the reboot that it is for. 0 means that no reboot is muted.
    muted_reboot_at = mute.until - REBOOT_TIMEOUT if mute and mute.until else 0.0

    is_rebooting_now = mute is not None and not mute.is_scheduled  # a mute for a later time must not replace that
    if due_in is not None and not is_rebooting_now:
        reboot_at = measured_at + due_in
        if abs(reboot_at - muted_reboot_at) <= REBOOT_MARGIN:
            return None  # the mute already covers it
        if reboot_at <= now:
            return None  # the node is shutting down
        if reboot_at - now < REBOOT_LEAD:
            until = reboot_at + REBOOT_TIMEOUT
            created = rules.create_mute(node, MuteKind.REBOOTING, now, until, user="", comment=_SCHEDULED)
            return replace(created, is_scheduled=True)

    # No reboot is coming soon.
    if mute is None:
        return None
    booted_at = sample.time - sample.metrics.get("uptime", sample.time)  # 0 if the uptime is unknown
    has_booted = booted_at > mute.since
    # systemd keeps its note of a scheduled reboot while it shuts down, so one that is gone will not take place.
    was_measured = hasattr(sample.parts.get("reboot"), "due_in")
    was_cancelled = mute.is_scheduled and was_measured and mute.since < measured_at
    if has_booted:
        # If the clock was set back since the mute began, add that, so that all its times are by the same clock.
        return replace(mute, ended=now + rules.measure_setback(mute))
    if was_cancelled:
        return rules.mark_cancelled(mute, now)
    return None


def get_user() -> str:
    """Return the login name; under sudo, that of the invoking user."""
    try:
        return os.environ.get("SUDO_USER") or getpass.getuser()
    except KeyError, OSError:  # a user id without a name
        return str(os.geteuid())
