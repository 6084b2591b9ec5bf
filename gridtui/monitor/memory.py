"""`nodes-*.json`: what was last known about each node of an inventory. Checks and monitors continue from it, and add to it.

For each node, the latest observation wins. All methods but `recall` block.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from .._base import platform, store
from .._base.store import spare
from .._base.watch_socket import identify
from ..errors import LockedError, StateError
from ..events import Event, MessageLogged, VerdictChanged
from ..model import Node, State, Verdict
from .health import CONTROLLER, HealthState, has_changed
from .health.mutes import get_location
from .health.state import read_number
from .reboots import Reboot, list_reboot_events, restore_reboots

LOCK_TIMEOUT = 5.0
RETENTION = 7 * 86400.0
"""Seconds for which a node is kept that the inventory lacks. Its file may only be unreadable, or newer in another process."""


@dataclass(frozen=True, slots=True)
class NodeMemory:
    health: HealthState
    counters: Mapping[str, Any] = field(default_factory=dict)
    """As in `Examination`. `commands` has the boot, mounts, cards and results of queries."""

    @property
    def reboots(self) -> tuple[Reboot, ...]:
        return restore_reboots(self.counters.get("commands"))


def is_logged(before: Verdict | None, after: Verdict) -> bool:
    """Whether a verdict is news for the event log. The controller's alert covers the nodes that are blamed on it."""
    blamed = before.blamed if before and after.state is State.OK else after.blamed
    return after.known and blamed != CONTROLLER and has_changed(before, after)


def describe_controller(verdict: Verdict, now: float) -> MessageLogged:
    text = "; ".join(reason.text for reason in verdict.reasons) or "resolved"
    return MessageLogged(now, None, f"{CONTROLLER}: {text}", alarm=bool(verdict.reasons), is_controller_verdict=True)


def list_events(before: NodeMemory | None, after: NodeMemory) -> list[Event]:
    events: list[Event] = [*list_reboot_events(before.reboots if before else (), after.reboots)]
    old = before.health.verdict if before else None
    new = after.health.verdict
    now = after.health.time
    if is_logged(old, new):
        events.append(VerdictChanged(now, new.node, old or Verdict(new.node, State.UNKNOWN, now), new))
    return events


class FleetMemory:
    """`identity` is that of a check of all nodes. Storage errors go to `on_error`."""

    def __init__(self, identity: Sequence[str], on_error: Callable[[StateError], None]) -> None:
        self.identity = identity
        self._on_error = on_error
        self._name = f"nodes-{identify(identity)}"
        self._file = spare.VitalFile(self._name)
        self._stamp: object = None
        self._entries: dict[str, dict[str, Any]] = {}
        self._recalled: dict[str, tuple[object, NodeMemory]] = {}
        self._monitor: object = None
        """The process id of a monitor that has saved and not ended."""
        self.saved_at = 0.0

    def load(self) -> None:
        try:
            self._read()
            store.ensure_state_dir()
        except StateError as error:
            self._on_error(error)

    def can_be_kept(self) -> bool:
        """Whether the next process will know what this one saves."""
        return self._file.can_be_kept()

    def _read(self) -> None:
        stamp = self._file.read_stamp()
        if stamp and stamp == self._stamp:
            return
        # Up to 0.3.0, the file of the check had these entries, without `place`.
        file = self._file if stamp else spare.VitalFile(self._name.replace("nodes", "check"))
        document = file.read()
        if isinstance(document, dict) and isinstance(nodes := document.get("nodes"), dict):
            self._entries = {name: entry for name, entry in nodes.items() if isinstance(entry, dict)}
            self._monitor, self.saved_at = document.get("monitor"), read_number(document.get("time")) or 0.0
        self._stamp = stamp

    def recall(self, node: Node) -> NodeMemory | None:
        """Return None for a node that was never observed at its address and port."""
        entry = self._entries.get(node.name)
        place = get_location(node)
        if entry is None or entry.get("place", place) != place:
            return None
        source, memory = self._recalled.get(node.name, (None, None))
        if memory is None or source is not entry:
            health = HealthState.from_json(node.name, entry.get("memory"))
            counters = entry.get("counters")
            memory = NodeMemory(health, counters if isinstance(counters, dict) else {})
            self._recalled[node.name] = entry, memory
        return memory if memory.health.verdict.known else None

    def has_monitor(self) -> bool:
        is_recent = abs(time.time() - self.saved_at) < 600  # else another process may have its id
        return is_recent and isinstance(self._monitor, int) and platform.is_running(self._monitor)

    def save(
        self, nodes: Mapping[str, Node], observed: Mapping[str, NodeMemory], is_monitor: bool = False
    ) -> list[Event] | None:
        """Store what is not outdated, and return what no process had stored before; None on failure. `nodes` is the whole inventory."""
        try:
            with spare.lock(self._name, timeout=LOCK_TIMEOUT):
                self._read()
                events = [event for name, new in observed.items() for event in self._merge(nodes[name], new)]
                if is_monitor or self._monitor == os.getpid():
                    self._monitor = os.getpid() if is_monitor else None
                now = time.time()
                for name in self._entries.keys() - nodes.keys():
                    if now - HealthState.from_json(name, self._entries[name].get("memory")).time > RETENTION:
                        del self._entries[name]
                self._file.write({"schema": 1, "time": now, "monitor": self._monitor, "nodes": self._entries})
                self._stamp = self._file.read_stamp()
                return events
        except (StateError, LockedError) as error:
            self._on_error(error if isinstance(error, StateError) else StateError(str(error)))
            return None

    def _merge(self, node: Node, new: NodeMemory) -> list[Event]:
        old = self.recall(node)
        if old and new.health.time < old.health.time <= time.time():  # in the future if the clock was set back
            return []
        if old and not new.counters:
            new = NodeMemory(new.health, old.counters)
        entry = {"place": get_location(node), "memory": new.health.to_json(), "counters": new.counters}
        self._entries[node.name] = entry
        self._recalled[node.name] = (entry, new)
        return list_events(old, new)
