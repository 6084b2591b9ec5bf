"""`Fleet.alerts`, and the file `alerts.json` through which all dashboards and checks of a user share mutes.

Writers lock the file and reread it first. Readers reload it when its inode, size or mtime changes. A damaged file is moved aside and
reported, which unmutes all alerts. While the file cannot be written, its spare copy takes its place.
"""

from __future__ import annotations

import asyncio
import getpass
import os
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Set
from dataclasses import replace

from .._base.store import spare
from ..errors import LockedError, NewerFormatError, StateError, UsageError
from ..model import NOTHING, Mute, MuteKind, Node, ReasonPhase, Sample, Status, Verdict, find_nodes, list_names
from .health import mutes as rules

NAME = "alerts"
LOCK_TIMEOUT = 2.0
"""Seconds."""
RESOLVE_DELAY = 60.0
"""Seconds without an acknowledged problem after which its acknowledgement ends."""
REBOOT_TIMEOUT = 600.0
"""Seconds after which a reboot is overdue, as in Ansible."""
REBOOT_LEAD = 900.0
"""Seconds before a scheduled reboot in which a sample mutes it, and its node gets no jobs."""
_SCHEDULED = "scheduled on the node"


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
        self.store = MuteStore(nodes)
        self._nodes = nodes
        self._status = status
        self._allow_changes = allow_changes
        self._on_change = on_change

    def set_nodes(self, nodes: Mapping[str, Node]) -> None:
        self._nodes = self.store.nodes = nodes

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

        An acknowledgement covers `verdicts`, by default those of the running fleet, and skips healthy and blamed nodes.
        Raises UsageError (read-only mode, invalid duration), or StateError if the change applies only to this process.
        """
        self._allow_changes()
        nodes = find_nodes(self._nodes, names)
        if kind is MuteKind.ACKNOWLEDGED:
            verdicts = verdicts or {node.name: self._status(node.name).verdict for node in nodes}
            mutes = self.store.build_acknowledgements(nodes, verdicts, comment)
        else:
            mutes = self.store.build_mutes(nodes, kind, seconds, comment)
        if mutes:
            try:
                await asyncio.to_thread(self.store.add, mutes)
            finally:
                self._on_change()
        return mutes

    async def unmute(self, names: Iterable[str], *kinds: MuteKind) -> Sequence[Mute]:
        """Remove and return the nodes' mutes of the given kinds, or of all kinds. Raises like `mute`."""
        self._allow_changes()
        try:
            return await asyncio.to_thread(self.store.remove, list_names(names), kinds or tuple(MuteKind))
        finally:
            self._on_change()


class MuteStore:
    """The stored mutes of one inventory. `refresh`, `add`, `remove` and `end` block; call them in a thread."""

    def __init__(self, nodes: Mapping[str, Node]) -> None:
        self.nodes = self._indexed = nodes
        """May be replaced; the next `refresh` follows."""
        self._known: Mapping[str, tuple[Mute, ...]] = {}
        self._stamp: object = None
        self._resolved_since: dict[tuple[str, str], float] = {}
        self._lock = threading.Lock()
        self.error: StateError | None = None
        """The last read error. The caller clears it after reporting it."""
        self.write_error: StateError | None = None
        """Why the last change is only in the spare copy, which a reboot may delete."""

    @property
    def names(self) -> Set[str]:
        """Nodes that have mutes."""
        return self._known.keys()

    def get(self, name: str) -> Sequence[Mute]:
        """Return a node's mutes, including expired ones."""
        return self._known.get(name, ())

    def apply(self, verdict: Verdict, now: float) -> Verdict:
        known = self._known.get(verdict.node)
        if known is None:
            return verdict if verdict.mute is None and not verdict.acknowledged else rules.apply_mutes(verdict, (), now)
        return rules.apply_mutes(verdict, known, now)

    def refresh(self) -> bool:
        """Reload the file if it changed, and return whether it did. Sets `error` instead of raising."""
        file = spare.VitalFile(NAME)
        with self._lock:
            stamp = file.read_stamp()
            if stamp == self._stamp and (stamp is None or self._indexed is self.nodes):
                return False
            self._stamp, self._indexed = stamp, self.nodes
            try:
                self._index(rules.from_json(file.read()))
            except StateError as error:
                self.error = error
                self._index(())
            return True

    def ignore_acknowledgements(self) -> None:
        """Let them cover nothing in this process, until the file changes. Blocks."""
        self.refresh()
        mutes = [mute for known in self._known.values() for mute in known]
        self._index(mute for mute in mutes if mute.kind is not MuteKind.ACKNOWLEDGED)

    def list_active(self, now: float) -> list[Mute]:
        """Return the mutes that have neither expired nor ended, in inventory order."""
        return [
            mute for name in self.nodes for mute in self.get(name) if mute.ended is None and rules.is_active(mute, now)
        ]

    def build_acknowledgements(
        self, nodes: Iterable[Node], verdicts: Mapping[str, Verdict], comment: str
    ) -> list[Mute]:
        """Build an acknowledgement for each node that has an alert of its own."""
        now = time.time()
        user = _get_user()
        acknowledgements = (
            rules.create_acknowledgement(node, verdict, now, user, comment, self.get(node.name))
            for node in nodes
            if (verdict := verdicts.get(node.name)) is not None
        )
        return [mute for mute in acknowledgements if mute is not None]

    def build_mutes(self, nodes: Iterable[Node], kind: MuteKind, seconds: float | None, comment: str) -> list[Mute]:
        """Build a silence or maintenance for each node. Raises UsageError."""
        now = time.time()
        user = _get_user()
        if seconds is None and kind is MuteKind.SILENCED:
            raise UsageError("a silence needs a duration", hint="try `15m`, `1h`, `8h`, `1d`")
        if seconds is not None and not 0 < seconds <= rules.MAX_MUTE_DURATION:
            raise UsageError("invalid duration: must be positive and at most one year")
        until = None if seconds is None else now + seconds
        return [rules.create_mute(node, kind, now, until, user, comment) for node in nodes]

    def add(self, mutes: Sequence[Mute]) -> None:
        """Store mutes, replacing those of the same node and kind. After a StateError they apply only in this process."""
        new = {(mute.kind, mute.node, mute.place) for mute in mutes}
        self._change(lambda known: [*(mute for mute in known if (mute.kind, mute.node, mute.place) not in new), *mutes])

    def remove(self, names: Iterable[str], kinds: Collection[MuteKind] = frozenset(MuteKind)) -> list[Mute]:
        """End and return the mutes of these nodes. Raises like `add`."""
        targets = {(name, rules.get_location(node)) for name in names if (node := self.nodes.get(name))}
        removed: list[Mute] = []

        def edit(known: Sequence[Mute]) -> list[Mute]:
            now = time.time()
            chosen = [mute for mute in known if (mute.node, mute.place) in targets and mute.kind in kinds]
            removed[:] = [mute for mute in chosen if rules.is_active(mute, now)]
            return [*(mute for mute in known if mute not in chosen), *rules.expire(chosen, now)]

        self._change(edit)
        return removed

    def end(self, ended: Mapping[tuple[str, str], float]) -> None:
        """Set the end time of acknowledged problems, given by node and key. Raises like `add`, but not for a failing disk."""
        places: dict[tuple[str, str], dict[str, float]] = {}
        for (name, key), when in ended.items():
            node = self.nodes.get(name)
            if node:
                places.setdefault((name, rules.get_location(node)), {})[key] = when

        def edit(known: Sequence[Mute]) -> list[Mute]:
            return [part for mute in known for part in rules.mark_ended(mute, places.get((mute.node, mute.place), {}))]

        self._change(edit, must_share=False)  # `spare.find_fault` reports the disk

    def find_reboots(self, samples: Iterable[Sample], now: float) -> list[Mute]:
        """Return the mutes to `add` for reboots that nodes have scheduled, cancelled or completed."""
        changed = []
        for sample in samples:
            known = (mute for mute in self.get(sample.node) if mute.kind is MuteKind.REBOOTING and mute.ended is None)
            mute = next((mute for mute in known if rules.is_active(mute, now)), None)
            due_in = getattr(sample.parts.get("reboot"), "due_in", None)
            if (mute is None and due_in is None) or not (node := self.nodes.get(sample.node)):
                continue
            taken = sample.parts.get("taken", NOTHING).get("reboot", sample.time)
            muted_for = mute.until - REBOOT_TIMEOUT if mute and mute.until else 0.0
            # The margins cover the time between a measurement and its arrival.
            if due_in is not None and 0 < taken + due_in - now < REBOOT_LEAD:
                if taken + due_in > muted_for + 30:
                    until = taken + due_in + REBOOT_TIMEOUT
                    created = rules.create_mute(node, MuteKind.REBOOTING, now, until, "", _SCHEDULED)
                    changed.append(replace(created, is_scheduled=True))
            elif mute:
                has_booted = sample.time - sample.metrics.get("uptime", sample.time) > mute.since
                if has_booted or (mute.is_scheduled and mute.since < taken < muted_for - 30):
                    changed.append(replace(mute, ended=now + rules.measure_setback(mute)))
        return changed

    def find_resolved(self, verdict: Verdict) -> set[str]:
        return {key for mute in self.get(verdict.node) for key in rules.find_resolved(mute, verdict)}

    def find_dismissed(self, verdict: Verdict) -> set[str]:
        """Return the problems that were acknowledged and are no longer measured, or whose card is gone. Nothing else would end them."""
        gone = {
            reason.key for reason in verdict.reasons if reason.phase in (ReasonPhase.UNMEASURED, ReasonPhase.REMOVED)
        }
        return gone and gone & rules.find_acknowledged(verdict, self.get(verdict.node)).keys()

    def poll_resolved(self, verdicts: Iterable[Verdict], now: float) -> dict[tuple[str, str], float]:
        """Return the acknowledged problems that have been gone for `RESOLVE_DELAY`, and since when. Call it regularly."""
        problems = [(verdict.node, key) for verdict in verdicts for key in self.find_resolved(verdict)]
        # The clock may be set back.
        since = {problem: min(now, self._resolved_since.get(problem, now)) for problem in problems}
        self._resolved_since = {problem: when for problem, when in since.items() if now - when < RESOLVE_DELAY}
        return {problem: when for problem, when in since.items() if problem not in self._resolved_since}

    def _change(self, edit: Callable[[Sequence[Mute]], list[Mute]], must_share: bool = True) -> None:
        with self._lock:
            self._write(edit, must_share)

    def _write(self, edit: Callable[[Sequence[Mute]], list[Mute]], must_share: bool) -> None:
        file = spare.VitalFile(NAME)
        try:
            with spare.lock(NAME, LOCK_TIMEOUT):
                try:
                    document = file.read()
                except NewerFormatError:
                    raise
                except StateError as error:
                    self.error = error
                    # A damaged file was set aside. One that still cannot be read must not be hidden by a copy.
                    document = file.read() if must_share else None
                mutes = rules.prune(edit(rules.from_json(document)), time.time())
                self.write_error = None
                try:
                    file.write(rules.to_json(mutes, document))
                except StateError as error:
                    self.write_error = error
                self._stamp = file.read_stamp()
            self._index(mutes)
        except (StateError, LockedError) as error:
            self._index(edit([mute for known in self._known.values() for mute in known]))
            raise UnsharedChangeError(error) from error
        if must_share and self.write_error and file.is_only_in_memory():
            raise UnsharedChangeError(self.write_error) from self.write_error

    def _index(self, mutes: Iterable[Mute]) -> None:
        known: dict[str, list[Mute]] = {}
        for mute in mutes:
            node = self.nodes.get(mute.node)
            if node is not None and rules.get_location(node) == mute.place:
                known.setdefault(mute.node, []).append(mute)
        # One assignment, because other threads read without the lock.
        self._known = {name: tuple(mutes) for name, mutes in known.items()}


def _get_user() -> str:
    """Return the login name; under sudo, that of the invoking user."""
    try:
        return os.environ.get("SUDO_USER") or getpass.getuser()
    except (KeyError, OSError):  # a user id without a name
        return str(os.geteuid())
