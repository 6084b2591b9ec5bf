"""Login slots and back-off."""

from __future__ import annotations

import asyncio
import random
import time

import pytest

from gridtui.ssh.throttle import Backoff, LoginThrottle, SlotLimiter

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ssh_user")]


async def hold(turns: SlotLimiter, gauge: list[int]) -> None:
    async with turns.acquire():
        gauge.append(turns.taken)
        await asyncio.sleep(0)


async def test_slots_are_bounded_and_all_waiters_served() -> None:
    turns = SlotLimiter(3)
    gauge = list[int]()
    await asyncio.gather(*(hold(turns, gauge) for _ in range(50)))
    assert (len(gauge), max(gauge), turns.taken) == (50, 3, 0)


async def test_cancelled_waiter_passes_its_slot_on() -> None:
    turns = SlotLimiter(1)
    gauge = list[int]()
    async with turns.acquire():
        first, second = (asyncio.create_task(hold(turns, gauge)) for _ in range(2))
        await asyncio.sleep(0)
    first.cancel()  # it was just granted the slot
    await asyncio.wait_for(second, 10)
    assert turns.taken == 0


async def test_lowered_limit_applies_to_waiters() -> None:
    turns = SlotLimiter(4)
    gauge = list[int]()
    async with turns.acquire(), turns.acquire():
        turns.limit = 1
        waiting = [asyncio.create_task(hold(turns, gauge)) for _ in range(5)]
        await asyncio.sleep(0)
        assert gauge == []
    await asyncio.gather(*waiting)
    assert max(gauge) == 1


async def test_busy_address_does_not_block_others() -> None:
    gate = LoginThrottle(4, 2)
    busy = ("bastion", 22)
    free = ("node", 22)
    release = asyncio.Event()

    async def at(address: tuple[str, int]) -> None:
        async with gate.for_address(address).acquire(), gate.login_slot():
            await release.wait()

    crowd = [asyncio.create_task(at(busy)) for _ in range(10)]
    await asyncio.sleep(0.05)
    assert gate.for_address(busy).taken == 2
    other = asyncio.create_task(at(free))
    await asyncio.sleep(0.1)
    assert gate.for_address(free).taken == 1
    release.set()
    await asyncio.gather(*crowd, other)


async def test_hung_logins_release_their_slots() -> None:
    """Adjacent nodes that hang must not all be served first."""
    gate = LoginThrottle(4, 4)
    done: list[int] = []
    stuck = asyncio.Event()

    async def login(number: int) -> None:
        async with gate.login_slot():
            if number < 40:
                await stuck.wait()
            await asyncio.sleep(0.001)
        done.append(number)

    logins = [asyncio.create_task(login(number)) for number in range(80)]
    await asyncio.wait(logins[40:], timeout=20)
    assert sorted(done) == list(range(40, 80))
    stuck.set()
    await asyncio.gather(*logins)
    async with gate.login_slot():
        assert gate.in_flight == 1


async def test_low_priority_waiters_come_last() -> None:
    turns = SlotLimiter(1)
    done = list[int]()

    async def one(number: int) -> None:
        async with turns.acquire(last=number < 10):
            done.append(number)

    async with turns.acquire():
        waiting = [asyncio.create_task(one(number)) for number in range(30)]
        await asyncio.sleep(0)
        assert turns.waiting == 30
    await asyncio.gather(*waiting)
    assert {*done[:20]} == {*range(10, 30)}


async def test_waiting_times_are_fair() -> None:
    """Servers disconnect clients that take too long to log in."""
    random.seed(1)
    turns = SlotLimiter(1)
    places = dict[int, int]()

    async def one(number: int) -> None:
        async with turns.acquire():
            places[number] = len(places)
            await asyncio.sleep(0)
        if number < 5000:
            await one(number + 256)

    await asyncio.gather(*(one(number) for number in range(256)))
    waits = [place - places[number - 256] for number, place in places.items() if number >= 256]
    assert max(waits) < 1000, "of which each is a login"


async def test_dead_servers_delay_others_only_briefly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gridtui.ssh.throttle.CONNECT_SLOT_SECONDS", 0.01)
    gate = LoginThrottle(4, 4)
    away = asyncio.Event()
    held = [asyncio.create_task(_knock(gate, away)) for _ in range(1000)]
    async with asyncio.timeout(20), gate.connect_slot():
        pass
    away.set()
    await asyncio.gather(*held)


async def _knock(gate: LoginThrottle, gone: asyncio.Event) -> None:
    async with gate.connect_slot():
        await gone.wait()


async def test_dropped_connections_lower_the_limit() -> None:
    gate = LoginThrottle(16, 4)
    address = ("node", 22)
    place = gate.for_address(address)
    async with place.acquire():
        assert not gate.record_drop(address), "alone, it was not our crowd"
        async with place.acquire(), place.acquire():
            assert gate.record_drop(address)
            assert gate.for_address(address).limit == 2
    assert gate.record_drop(address)
    assert gate.for_address(address).limit == 1


@pytest.mark.parametrize(("failures", "low", "high"), [(1, 0.5, 1), (2, 1, 2), (4, 4, 8), (20, 30, 60), (2000, 30, 60)])
async def test_backoff_doubles_up_to_the_maximum(failures: int, low: float, high: float) -> None:
    backoff = Backoff(1.0, 60.0)
    for _ in range(failures):
        backoff.failed()
    assert low - 0.1 <= backoff.remaining <= high


async def test_wake_ends_backoff_without_resetting_it() -> None:
    backoff = Backoff(10.0, 60.0)
    await asyncio.wait_for(backoff.wait(), 10)
    backoff.failed()
    waiting = asyncio.create_task(backoff.wait())
    await asyncio.sleep(0)
    assert not waiting.done()
    backoff.wake()
    await asyncio.wait_for(waiting, 10)
    backoff.failed()
    assert backoff.remaining > 9.9
    backoff.lost()
    assert backoff.remaining <= 10


async def test_backoff_expires() -> None:
    backoff = Backoff(0.1, 600.0)
    backoff.failed()
    begun = time.monotonic()
    await backoff.wait()
    assert time.monotonic() - begun > 0.04
