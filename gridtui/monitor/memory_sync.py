"""Keep a running monitor in step with the stored state of its inventory: save what it observes, and read posture reports."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from .._base.ticks import wait_for_tick
from ..errors import StateError
from ..events import MessageLogged
from ..model import Node, duration
from .memory import FleetMemory, NodeMemory
from .posture_schedule import PostureDigest, PostureSchedule

if TYPE_CHECKING:
    from .monitor import Monitor

POLL_INTERVAL = 1.0
"""Seconds for each hundred nodes. News is saved at the next poll."""
IDLE_POLLS = 60
"""Polls after which the memory is saved without news."""
POSTURE_POLLS = 4
"""Polls after which posture reports are read without news."""


class MemorySync:
    """`identify` returns the identity of a check of all nodes, which changes with the inventory's files."""

    def __init__(self, identify: Callable[[], Sequence[str]], locate_posture: Callable[[], Path | None]) -> None:
        self._identify = identify
        self._locate_posture = locate_posture
        self._memory: FleetMemory | None = None
        self._posture = PostureSchedule()
        self._errors: dict[str, bool] = {}
        """Whether each was logged."""

    def _on_error(self, error: StateError) -> None:
        self._errors.setdefault(f"{error}; continuing without stored state", False)

    def load(self) -> FleetMemory:
        """Read the memory once for each identity, and posture reports whenever they change. Blocks."""
        identity = self._identify()
        if identity != (self._memory and self._memory.identity) or self._memory is None:
            self._memory, self._posture = FleetMemory(identity, self._on_error), PostureSchedule()
            self._memory.load()
        try:
            path = self._locate_posture()
            if path:
                self._posture.refresh(path, 0.0)
        except StateError as error:
            self._on_error(error)
        return self._memory

    def recall(self, node: Node) -> tuple[NodeMemory | None, PostureDigest | None]:
        return self._memory.recall(node) if self._memory else None, self._posture.summaries.get(node.name)

    def describe_absence(self) -> str:
        """Name the time before this start in which nobody watched; '' if there is none."""
        if not self._memory or not 0 < (since := self._memory.saved_at) < time.time() or self._memory.has_monitor():
            return ""
        start = time.strftime("%b %d %H:%M", time.localtime(since))
        return f"monitoring started; nobody watched for {duration(time.time() - since)}, since {start}"

    async def run(self, monitor: Monitor, is_attached: Callable[[], bool]) -> None:
        """Save a last time when cancelled."""
        saved = None
        polls = 0
        try:
            while True:
                await wait_for_tick(POLL_INTERVAL * max(1, len(monitor.nodes) / 100))
                if is_attached() or monitor.is_catching_up:  # others know better
                    continue
                polls += 1
                complete = sum(monitor.watch(name).is_complete for name in monitor.nodes)
                version = monitor.bus.count, complete, polls // IDLE_POLLS
                if version == saved and polls % POSTURE_POLLS:
                    continue
                memory = await asyncio.to_thread(self.load)
                for watch in map(monitor.watch, monitor.nodes):
                    digest = self._posture.summaries.get(watch.node.name)
                    if digest is not watch.posture:
                        watch.set_posture(digest)
                if version != saved:
                    saved = version
                    await _save(memory, monitor, True)
                for text in [text for text, is_logged in self._errors.items() if not is_logged]:
                    self._errors[text] = True
                    monitor.emit(MessageLogged(time.time(), None, text))
        finally:
            if self._memory and not (is_attached() or monitor.is_catching_up):
                await _save(self._memory, monitor, False)


async def _save(memory: FleetMemory, monitor: Monitor, continues: bool) -> None:
    nodes = monitor.nodes
    observed = {}
    for count, watch in enumerate(list(map(monitor.watch, nodes))):
        known = watch.remember()
        if known:
            observed[watch.node.name] = known
        if count % 50 == 49:
            await asyncio.sleep(0)
    if observed:
        await asyncio.to_thread(memory.save, nodes, observed, continues)
