"""The feed turns many events into few messages without losing data."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from textual.message import Message

from gridtui.model import Layer, State
from gridtui.tui.feed import DataChanged, StatusFeed

from .fakes.fleet import FakeFleet
from .screens import until


async def test_a_flood_becomes_few_messages_and_the_newest_status_is_known() -> None:
    fleet = FakeFleet(200)
    posted: list[Message] = []
    feed = StatusFeed(fleet, posted.append)
    task = asyncio.create_task(feed.run())
    try:
        await until(None, lambda: posted)
        for _ in range(5):
            fleet.advance(1)
            await asyncio.sleep(0.01)
        await until(None, lambda: all(feed.status(name) == fleet.status(name) for name in fleet.nodes))
        assert 1 <= len(posted) <= 4  # of 1,000 events
        assert all(isinstance(message, DataChanged) for message in posted)
    finally:
        task.cancel()


async def test_new_numbers_alone_are_not_a_change() -> None:
    fleet = FakeFleet(3)
    fleet.advance(1)
    posted: list[Message] = []
    feed = StatusFeed(fleet, posted.append)
    task = asyncio.create_task(feed.run())
    name = next(iter(fleet.nodes))

    async def changed() -> bool:
        before = len(posted)
        await until(None, lambda: len(posted) > before)
        return feed.take_changed()

    try:
        assert await changed()  # the start itself
        assert not feed.take_changed()
        fleet.advance(1)
        assert not await changed()
        fleet.fail(name, Layer.TCP, "refused")
        assert await changed()
        assert feed.status(name).verdict.layer is Layer.TCP
        assert not feed.take_changed()

        fleet.add_watched_problems = lambda status: replace(
            status, verdict=replace(status.verdict, state=State.WARNING)
        )
        fleet.advance(1)
        assert await changed()
        assert {feed.status(name).verdict.state for name in fleet.nodes} == {State.WARNING}
    finally:
        task.cancel()
