"""Deliver a monitor's events to its readers."""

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
        self._status = status
        self._readers: list[_Subscriber] = []
        self._closed = False
        self.log: deque[Event] = deque(maxlen=LOG_SIZE)
        self.listener: Callable[[Event], None] | None = None
        """Called synchronously for every event except status updates, and by `record_status`."""
        self.count = 0
        """Events so far."""

    def close(self) -> None:
        """End every reader once it has drained its queue."""
        self._closed = True
        for reader in self._readers:
            reader.wake.set()

    def notify_status(self, node: str) -> None:
        for reader in self._readers:
            if reader.statuses:
                reader.updated[node] = None
                reader.wake.set()

    def record_status(self, node: str) -> None:
        """Pass the listener a change of state that no event reports."""
        if self.listener:
            self.listener(StatusUpdated(node, self._status(node)))

    def emit(self, event: Event) -> None:
        self.record(event)
        self.deliver(event)

    def record(self, event: Event) -> None:
        self.log.append(event)
        if self.listener:
            self.listener(event)

    def deliver(self, event: Event) -> None:
        self.count += 1
        for reader in self._readers:
            reader.events.append(event)
            reader.wake.set()

    async def read(self, statuses: bool = True, earlier: Iterable[Event] = ()) -> AsyncIterator[Event]:
        """Yield `earlier`, then new events until the bus is closed. Log events come before pending status updates."""
        reader = _Subscriber(statuses)
        reader.events.extend(earlier)
        reader.wake.set()
        self._readers.append(reader)
        try:
            while not self._closed or reader.events or reader.updated:
                if not self._closed:
                    await reader.wake.wait()
                reader.wake.clear()
                while reader.events or reader.updated:
                    if reader.events:
                        yield reader.events.popleft()
                        continue
                    node = next(iter(reader.updated))
                    del reader.updated[node]
                    yield StatusUpdated(node, self._status(node))
        finally:
            self._readers.remove(reader)


class _Subscriber:
    __slots__ = ("events", "statuses", "updated", "wake")

    def __init__(self, statuses: bool) -> None:
        self.statuses = statuses
        self.events: deque[Event] = deque(maxlen=LOG_SIZE)
        self.updated: dict[str, None] = {}
        self.wake = asyncio.Event()
