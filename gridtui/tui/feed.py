"""The feed that turns fleet events into screen updates.

Thousands of events arrive per second, but only a few messages are posted. The data stays in `StatusFeed` until the app
reads it, so nothing is lost when one message replaces another.

A replay shows a recording in place of the live fleet. A verdict is the judgement of a node's health.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from textual.message import Message

from ..events import Event, StatusUpdated
from ..model import Status

if TYPE_CHECKING:
    from ..fleet.core import FleetCore
    from .replay import Replay

READ_INTERVAL = 0.5
"""Seconds between reads of the event queue, and so the minimum time between repaints of values."""


type FleetSource = FleetCore | Replay
"""What the dashboard shows. The type check makes sure that a replay has all that the screens use."""


class DataChanged(Message, bubble=False):
    """The feed has new data, or a second has passed."""

    def can_replace(self, message: Message) -> bool:
        return isinstance(message, DataChanged)


class StatusFeed:
    """The latest status of every node, and whether more than numbers changed since the app last checked."""

    def __init__(
        self, fleet: FleetSource, post: Callable[[Message], object], clock: Callable[[], float] = time.time
    ) -> None:
        self.fleet = fleet
        self.wall_clock = clock
        self._post = post
        self._statuses = {name: self.read_live_status(name) for name in fleet.nodes}
        self._changed = False
        self.replay: Replay | None = None
        """Shown instead of the fleet, whose events are still read."""

    @property
    def source(self) -> FleetSource:
        """What the dashboard shows now: the replay if there is one, otherwise the fleet."""
        return self.fleet if self.replay is None else self.replay

    def now(self) -> float:
        """The displayed time: the position of the replay, or the wall clock."""
        if self.replay is not None and self.replay.time:
            return self.replay.time
        return self.wall_clock()

    def reload_nodes(self) -> None:
        """Follow a changed `fleet.nodes`. Removed nodes keep a status, because open screens may still show them."""
        self._statuses = {name: self.read_live_status(name) for name in {*self._statuses, *self.fleet.nodes}}
        if self.replay is not None:
            self.replay.set_nodes(self.fleet.nodes)
        self._changed = True

    def invalidate(self) -> None:
        """Make the next `take_changed` return True, so that the screen is updated completely."""
        self._changed = True

    def status(self, name: str) -> Status:
        """The status from the node's latest event.

        It is cheap enough to call for all nodes. But its ping times are only as recent as that event.
        """
        return self.replay.status(name) if self.replay is not None else self._statuses[name]

    def live_status(self, name: str) -> Status:
        """Like `status`, but ignores a replay."""
        return self._statuses[name]

    def fresh_status(self, name: str) -> Status:
        """The current status, with the latest ping times. It costs more than `status`: use it for visible nodes."""
        if self.replay is not None:
            return self.replay.status(name)
        status = self.read_live_status(name)
        self._store(name, status)
        return status

    def read_live_status(self, name: str) -> Status:
        """The current status, with the problems that only the team's watcher sees. Ignores a replay."""
        live = self.fleet.live
        return live.add_watched_problems(live.status(name))

    def take_changed(self) -> bool:
        """Whether a verdict, a fact or the event log changed since the last call."""
        changed = self._changed
        self._changed = False
        return changed

    async def run(self, started: Callable[[], None] = lambda: None) -> None:
        """Start the fleet, call `started`, and read the fleet's events until it is closed.

        Each event is stored at once, but `DataChanged` is posted only when no further event is waiting. We then pause
        for `READ_INTERVAL`. Raises any error of `LiveState.start`.
        """
        await self.fleet.live.start()
        started()
        for name in self._statuses:
            self._statuses[name] = self.read_live_status(name)
        self._changed = True

        loop = asyncio.get_running_loop()
        drained = asyncio.Event()
        posted_at = 0.0

        def on_drained() -> None:
            nonlocal posted_at
            posted_at = loop.time()
            drained.set()
            self._post(DataChanged())

        # The `async for` lets other callbacks run only when it has to wait for an event. So `on_drained` runs as soon
        # as the queue of events is empty, and not before.
        loop.call_soon(on_drained)
        async for event in self.fleet.live.events():
            self._apply(event)
            if drained.is_set():
                # This is the first event since `DataChanged` was posted. Pause, or each of 2,500 events per second
                # would wake this task. Meanwhile, the queue keeps the latest event of each node.
                await asyncio.sleep(posted_at + READ_INTERVAL - loop.time())
                drained.clear()
                loop.call_soon(on_drained)

    def _apply(self, event: Event) -> None:
        """Store the status that an event brings, and note whether more than numbers changed."""
        if isinstance(event, StatusUpdated):
            self._store(event.node, self.fleet.live.add_watched_problems(event.status))
            return

        # Every other kind of event counts as a change. It brings no status, so fetch that of its node, if it has one.
        self._changed = True
        if event.node is not None and event.node in self._statuses:
            self._statuses[event.node] = self.read_live_status(event.node)

    def _store(self, name: str, status: Status) -> None:
        before = self._statuses.get(name)
        self._statuses[name] = status
        if (
            before is None
            or before.reach.up != status.reach.up
            or before.reach.error != status.reach.error
            or before.verdict.alert != status.verdict.alert
            # No other event reports that a healthy node entered maintenance, or a change that only the watcher sees.
            or before.verdict.maintenance != status.verdict.maintenance
            or before.verdict.state is not status.verdict.state
            or len(before.verdict.reasons) != len(status.verdict.reasons)
        ):
            self._changed = True
