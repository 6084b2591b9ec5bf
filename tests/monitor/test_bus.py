"""The bus: in order, coalescing, bounded, for any number of readers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from gridtui.events import Event, MessageLogged, StatusUpdated
from gridtui.model import Node, PingMethod, Reach, RoundTrips, State, Status, Verdict
from gridtui.monitor.bus import LOG_SIZE, EventBus


class StatusFactory:
    """Builds timestamped statuses and counts them."""

    def __init__(self) -> None:
        self.now = 0.0
        self.made = 0

    def status(self, name: str) -> Status:
        self.made += 1
        return Status(Node(name, name), Reach(self.now), RoundTrips(PingMethod.ICMP), Verdict(name, State.OK, self.now))


async def take(events: AsyncIterator[Event], count: int) -> list[Event]:
    async with asyncio.timeout(5):
        return [await anext(events) for _ in range(count)]


async def reading(bus: EventBus) -> tuple[AsyncIterator[Event], asyncio.Task[list[Event]]]:
    """Subscribe, and return the reader and a task for its first event."""
    events = bus.read()
    first = asyncio.create_task(take(events, 1))
    await asyncio.sleep(0)
    return events, first


async def test_status_updates_coalesce() -> None:
    statuses = StatusFactory()
    bus = EventBus(statuses.status)
    events, first = await reading(bus)
    for statuses.now in range(1000):
        bus.notify_status("a")
        bus.notify_status("b")
    seen = [*await first, *await take(events, 1)]
    assert [(event.node, event.status.reach.time) for event in seen if isinstance(event, StatusUpdated)] == [
        ("a", 999),
        ("b", 999),
    ]
    assert statuses.made == 2, "unread statuses are never built"


async def test_events_come_in_order_before_status_updates() -> None:
    bus = EventBus(StatusFactory().status)
    events, first = await reading(bus)
    bus.notify_status("a")
    for number in range(3):
        bus.emit(MessageLogged(number, None, str(number)))
    reported = [*await first, *await take(events, 3)]
    assert [event.text if isinstance(event, MessageLogged) else "seen" for event in reported] == ["0", "1", "2", "seen"]


async def test_a_reader_that_sleeps_costs_a_bounded_queue() -> None:
    bus = EventBus(StatusFactory().status)
    events, first = await reading(bus)
    for number in range(3 * LOG_SIZE):
        bus.emit(MessageLogged(number, None, ""))
        bus.notify_status(f"node{number % 7}")
    reported = [*await first, *await take(events, LOG_SIZE - 1 + 7)]
    times = [event.time for event in reported if isinstance(event, MessageLogged)]
    assert times == list(range(2 * LOG_SIZE, 3 * LOG_SIZE)), "the oldest are the ones to go"
    assert len(bus.log) == LOG_SIZE


async def test_every_reader_gets_everything_and_one_that_leaves_is_forgotten() -> None:
    bus = EventBus(StatusFactory().status)
    readers = [await reading(bus) for _ in range(3)]
    bus.emit(MessageLogged(1, None, "one"))
    bus.notify_status("a")
    for events, first in readers:
        assert [type(event) for event in [*await first, *await take(events, 1)]] == [MessageLogged, StatusUpdated]
    for events, _ in readers[:2]:
        await events.aclose()  # type: ignore[attr-defined]
    waiting = asyncio.create_task(take(readers[2][0], 1))
    await asyncio.sleep(0)
    bus.emit(MessageLogged(2, None, "two"))
    assert len(await waiting) == 1
    assert len(bus._readers) == 1


async def test_a_closed_bus_ends_its_readers_once_they_have_all() -> None:
    bus = EventBus(StatusFactory().status)
    events, first = await reading(bus)
    idle, nothing = await reading(bus)
    bus.emit(MessageLogged(1.0, None, "one"))
    assert len(await first) == len(await nothing) == 1
    bus.emit(MessageLogged(2.0, None, "two"))
    bus.notify_status("n1")
    bus.close()
    async with asyncio.timeout(5):
        for reader in (events, idle):
            assert [type(event) for event in [event async for event in reader]] == [MessageLogged, StatusUpdated]
        assert [event async for event in bus.read()] == []
