"""`nodes-*.json`: what was last known about each node of an inventory.

Checks and monitors continue from this *memory*, and add to it. For each node, the latest observation wins. A node's
*place* is its address and port. All methods but `recall` block.

A *verdict* is a node's state with its reasons. It is *known* once the node has been checked. The *controller* is this
machine. A node is *blamed* on it if the fault is here, such as a lost network.

There is one exception to the latest observation. A monitor's old connection goes on working when sshd stops or a key is
removed, so it does not disprove that a check has failed to log in since. `health.reach` counts such failures.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from .._base import platform, store
from .._base.store import spare
from .._base.watch_socket import identify
from ..errors import LockedError, StateError
from ..events import Event, MessageLogged, VerdictChanged
from ..model import Node, ReasonPhase, State, Verdict
from ..model.metrics import CHECK
from .health import CONTROLLER, HealthState, has_changed
from .health.mutes import get_location
from .health.state import INACTIVE, read_number
from .reboots import Reboot, list_reboot_events, restore_reboots

LOCK_TIMEOUT = 5.0
RETENTION = 7 * 86400.0
"""Seconds for which a node is kept that the inventory lacks.

The node's inventory file may only be unreadable for now, or another process may have read a newer version of it.
"""
_MONITOR_TIMEOUT = 600.0
"""Seconds after its last save for which a monitor's process id is trusted. Later, another process may have it."""


@dataclass(frozen=True, slots=True)
class NodeMemory:
    """What is remembered about one node."""

    health: HealthState
    counters: Mapping[str, Any] = field(default_factory=dict)
    """As in `Examination`. The entry `commands` has the boot, mounts, cards and results of queries."""
    connected_at: float | None = None
    """Since when the monitor that saves this is connected to the node, or 0. None for a check. It is not stored."""

    @property
    def reboots(self) -> tuple[Reboot, ...]:
        return restore_reboots(self.counters.get("commands"))

    def has_failed_login(self, after: float) -> bool:
        """Whether attempts to reach the node are failing, and began to fail after this time."""
        reach = self.health.reach
        return reach is not INACTIVE and reach.crit.since > after

    def with_reach_of(self, other: NodeMemory) -> NodeMemory:
        """Return this memory with the other one's count of failed attempts to reach the node."""
        return replace(self, health=replace(self.health, reach=other.health.reach))


def is_logged(before: Verdict | None, after: Verdict) -> bool:
    """Whether the change from the verdict `before` (None if there was none) to `after` belongs in the event log.

    A node that is blamed on the controller is not logged, because the controller's own alert covers it. Neither is its
    recovery.
    """
    blamed = after.blamed
    if before and after.state is State.OK:  # for a recovery, the earlier blame counts
        blamed = before.blamed
    return after.known and blamed != CONTROLLER and has_changed(before, after)


def describe_controller(verdict: Verdict, now: float) -> MessageLogged:
    """Return the log message for a change of the controller's own verdict."""
    text = "; ".join(reason.text for reason in verdict.reasons) or "resolved"
    return MessageLogged(
        now, node=None, text=f"{CONTROLLER}: {text}", alarm=bool(verdict.reasons), is_controller_verdict=True
    )


def list_events(before: NodeMemory | None, after: NodeMemory) -> list[Event]:
    """Return the reboots and the change of verdict between two memories of a node. `before` is None for a new node."""
    old_reboots = before.reboots if before else ()
    events: list[Event] = list(list_reboot_events(old_reboots, after.reboots))

    old_verdict = before.health.verdict if before else None
    new_verdict = after.health.verdict
    if is_logged(old_verdict, new_verdict):
        node = new_verdict.node
        now = after.health.time
        shown_before = old_verdict or Verdict(node, State.UNKNOWN, since=now)
        events.append(VerdictChanged(now, node, shown_before, new_verdict))
    return events


class FleetMemory:
    """The stored memory of all nodes of one inventory.

    `identity` tells the inventory from others, and determines the file's name. A check of all nodes has the same
    identity. Storage errors go to `on_error`.
    """

    def __init__(self, identity: Sequence[str], on_error: Callable[[StateError], None]) -> None:
        self.identity = identity
        self._on_error = on_error
        self._name = f"nodes-{identify(identity)}"
        self._file = spare.VitalFile(self._name)
        self._stamp: object = None
        """Identifies the version of the file that was last read or written."""
        self._entries: dict[str, dict[str, Any]] = {}
        """The JSON of each node."""
        self._recalled: dict[str, tuple[object, NodeMemory]] = {}
        """A cache, by node: the entry that was last parsed, and the result."""
        self._monitor: object = None
        """The process id of a monitor that has saved and not ended."""
        self.saved_at = 0.0
        """When the file was written, as of the last read; 0 if there is none."""
        self.failed_checks: dict[str, float] = {}
        """By node: when `gridtui check` has last found a problem with a custom check, if its latest run did.

        A monitor must learn of that, although its own next sample replaces the node's entry.
        """

    def load(self) -> None:
        """Read the file, and create the state directory if it is missing."""
        try:
            self._read()
            store.ensure_state_dir()
        except StateError as error:
            self._on_error(error)

    def refresh(self) -> None:
        """Read the file again, if another process has changed it."""
        try:
            if self._file.read_stamp():
                self._read()
        except StateError as error:
            self._on_error(error)

    def can_be_kept(self) -> bool:
        """Whether the next process will know what this one saves."""
        return self._file.can_be_kept()

    def _read(self) -> None:
        """Read the file, unless it has not changed. Raises StateError."""
        stamp = self._file.read_stamp()
        if stamp and stamp == self._stamp:
            return

        file = self._file
        if not stamp:
            # There is no such file yet. Up to 0.3.0, `check-*.json` had these entries, without `place`.
            file = spare.VitalFile(self._name.replace("nodes", "check"))
        document = file.read()
        if isinstance(document, dict) and isinstance(document.get("nodes"), dict):
            self._entries = {name: entry for name, entry in document["nodes"].items() if isinstance(entry, dict)}
            self._monitor = document.get("monitor")
            self.saved_at = read_number(document.get("time")) or 0.0
            failed_checks = document.get("failed_checks")
            self.failed_checks = failed_checks if isinstance(failed_checks, dict) else {}
        self._stamp = stamp

    def recall(self, node: Node) -> NodeMemory | None:
        """Return what is known about a node; None if it was never observed at its address and port."""
        entry = self._entries.get(node.name)
        place = get_location(node)
        if entry is None or entry.get("place", place) != place:  # an old entry without a place counts as a match
            return None

        cached_entry, memory = self._recalled.get(node.name, (None, None))
        # Parse the entry if it is not in the cache, or if `_read` has replaced it since it was cached.
        if memory is None or cached_entry is not entry:
            health = HealthState.from_json(node.name, entry.get("memory"))
            counters = entry.get("counters")
            memory = NodeMemory(health, counters if isinstance(counters, dict) else {})
            self._recalled[node.name] = entry, memory
        return memory if memory.health.verdict.known else None

    def has_monitor(self) -> bool:
        """Whether a monitor has saved this memory recently, and is still running."""
        is_recent = abs(time.time() - self.saved_at) < _MONITOR_TIMEOUT
        return is_recent and isinstance(self._monitor, int) and platform.is_running(self._monitor)

    def save(
        self, nodes: Mapping[str, Node], observed: Mapping[str, NodeMemory], is_monitor: bool = False
    ) -> list[Event] | None:
        """Store the `observed` nodes, except where another process has stored something newer.

        Returns the events that no process had stored before; None on failure. `nodes` is the whole inventory.
        `is_monitor` says that this process goes on watching.
        """
        try:
            with spare.lock(self._name, timeout=LOCK_TIMEOUT):
                self._read()
                events = []
                for name, memory in observed.items():
                    events += self._merge(nodes[name], memory)
                    if memory.connected_at is None:  # it is not from a monitor
                        self._note_failed_checks(memory.health)
                self._write(nodes, is_monitor)
                return events
        except StateError as error:
            self._on_error(error)
        except LockedError as error:
            self._on_error(StateError(str(error)))
        return None

    def _note_failed_checks(self, health: HealthState) -> None:
        verdict = health.verdict
        present = [reason for reason in verdict.reasons if reason.phase is ReasonPhase.PRESENT]
        if any(reason.rule.partition(".")[0] == CHECK for reason in present):
            self.failed_checks[verdict.node] = health.time
        else:
            self.failed_checks.pop(verdict.node, None)

    def _write(self, nodes: Mapping[str, Node], is_monitor: bool) -> None:
        """Write the file. The caller holds the lock, and the arguments are those of `save`.

        An entry that is not among `nodes` is dropped once it is older than `RETENTION`.
        """
        if is_monitor:
            self._monitor = os.getpid()
        elif self._monitor == os.getpid():  # this monitor is ending
            self._monitor = None

        now = time.time()
        for name in self._entries.keys() - nodes.keys():
            observed_at = HealthState.from_json(name, self._entries[name].get("memory")).time
            if now - observed_at > RETENTION:
                del self._entries[name]

        document = {"schema": 1, "time": now, "monitor": self._monitor, "nodes": self._entries}
        failed_checks = {name: found_at for name, found_at in self.failed_checks.items() if name in self._entries}
        if failed_checks:
            document["failed_checks"] = failed_checks
        self._file.write(document)
        self._stamp = self._file.read_stamp()

    def _merge(self, node: Node, new: NodeMemory) -> list[Event]:
        """Store `new` as a node's entry, and return the events that have happened since the old entry."""
        old = self.recall(node)
        if old:
            new = self._combine(old, new)
        if new is old:
            return []

        entry = {"place": get_location(node), "memory": new.health.to_json(), "counters": new.counters}
        self._entries[node.name] = entry
        self._recalled[node.name] = (entry, new)
        return list_events(old, new)

    def _combine(self, old: NodeMemory, new: NodeMemory) -> NodeMemory:
        """Return what to store about a node. That is `old` itself if the new observation does not count."""
        # A time in the future is not later, because then the clock was set back.
        is_old_later = new.health.time < old.health.time <= time.time()
        if is_old_later:
            # A monitor may have saved while a check was failing to log in.
            is_failed_check = new.connected_at is None and new.has_failed_login(after=0)
            hides_failure = is_failed_check and not old.health.verdict.layer and self.has_monitor()
            return old.with_reach_of(new) if hides_failure else old

        if new.connected_at and old.has_failed_login(after=new.connected_at):
            is_confirmed = old.health.reach.crit.on
            if is_confirmed:
                return old
            new = new.with_reach_of(old)  # so that the next check can confirm it

        # `new` may have no counters, for example because the node is down. The next run then needs the old ones.
        return new if new.counters else replace(new, counters=old.counters)
