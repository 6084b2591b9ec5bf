"""Deliver a monitor's events to its readers.

Events go to three places: to the *log*, to the *listener*, which stores them, and to each *reader*, such as a
dashboard. A *status update* only says that a node's values have changed. It is not logged.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable

from ..events import Event, StatusUpdated
from ..model import Status

LOG_SIZE = 1000
"""Events in the log and in each reader's queue, not counting status updates."""


class EventBus:
    """Delivers events to any number of readers through bounded queues.

    A status is built when it is read, so a slow reader gets the newest one and unread ones cost nothing.
    """

    def __init__(self, status: Callable[[str], Status]) -> None:
        """`status` returns the current status of a node."""
        self._status = status
        self._readers: list[_Subscriber] = []
        self._closed = False
        self.log: deque[Event] = deque(maxlen=LOG_SIZE)
        self.listener: Callable[[Event], None] | None = None
        """Called synchronously for every event except status updates, and by `record_status`."""
        self.count = 0
        """The number of events that were delivered so far."""

    def close(self) -> None:
        """End every reader once it has drained its queue."""
        self._closed = True
        for reader in self._readers:
            reader.wake.set()

    def notify_status(self, node: str) -> None:
        """Tell the readers that want status updates that a node has a new status."""
        for reader in self._readers:
            if reader.wants_statuses:
                reader.updated_nodes[node] = None
                reader.wake.set()

    def record_status(self, node: str) -> None:
        """Pass a node's current status to the listener, but not to the log or the readers.

        This is for a change that has to be stored, although no event reports it.
        """
        if self.listener:
            self.listener(StatusUpdated(node, self._status(node)))

    def emit(self, event: Event) -> None:
        """Record an event, and deliver it."""
        self.record(event)
        self.deliver(event)

    def record(self, event: Event) -> None:
        """Add an event to the log, and pass it to the listener."""
        self.log.append(event)
        if self.listener:
            self.listener(event)

    def deliver(self, event: Event) -> None:
        """Queue an event for each reader."""
        self.count += 1
        for reader in self._readers:
            reader.events.append(event)
            reader.wake.set()

    async def read(self, statuses: bool = True, earlier: Iterable[Event] = ()) -> AsyncIterator[Event]:
        """Yield `earlier`, and then new events until the bus is closed.

        With `statuses`, also yield status updates, whenever no other event is waiting.
        """
        reader = _Subscriber(statuses)
        reader.events.extend(earlier)
        self._readers.append(reader)
        try:
            while True:
                if reader.events:
                    yield reader.events.popleft()
                elif reader.updated_nodes:
                    oldest = next(iter(reader.updated_nodes))
                    del reader.updated_nodes[oldest]
                    yield StatusUpdated(oldest, self._status(oldest))
                elif self._closed:
                    return
                else:
                    reader.wake.clear()
                    await reader.wake.wait()
        finally:
            self._readers.remove(reader)


class _Subscriber:
    """What waits for one reader."""

    __slots__ = ("events", "updated_nodes", "wake", "wants_statuses")

    def __init__(self, wants_statuses: bool) -> None:
        self.wants_statuses = wants_statuses
        self.events: deque[Event] = deque(maxlen=LOG_SIZE)
        self.updated_nodes: dict[str, None] = {}
        """The nodes with a new status. This is a set that keeps its order."""
        self.wake = asyncio.Event()
