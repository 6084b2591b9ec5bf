"""`Fleet` under random starts, stops, cancellations, overlapping calls and closes."""

import asyncio
import contextlib
import random

import pytest

from gridtui.errors import LockedError
from gridtui.exec import Stop
from gridtui.fleet import Fleet
from gridtui.model import Node
from gridtui.monitor import Monitor

from ..exec import conftest
from ..monitor.fleets import inventory_of, quick

home = conftest.home
sshd = conftest.sshd

pytestmark = pytest.mark.invariant


class Driver:
    """Each method is one call of a program. `play` overlaps and cancels them at random."""

    def __init__(self, fleet, folder, seed):
        self.fleet = fleet
        self.folder = folder
        self.random = random.Random(seed)
        self.stops = []
        self.closes = 0
        self.closing = 0
        self.at_return = {}

    async def pause(self):
        for _ in range(self.random.randrange(6)):
            await asyncio.sleep(0)
        await asyncio.sleep(self.random.choice((0, 0, 0.003, 0.03, 0.1)))

    @contextlib.contextmanager
    def watch_closes(self):
        before = self.closes
        was_closing = self.closing
        yield lambda: was_closing or self.closes != before

    async def start(self):
        with self.watch_closes() as closed:
            await self.fleet.start()
            assert self.fleet.monitor or closed()

    async def close(self):
        self.closes += 1
        self.closing += 1
        try:
            await self.fleet.close()
        except asyncio.CancelledError:
            await self.fleet.close()  # the first one goes on in the background
            raise
        finally:
            self.closing -= 1

    async def monitor(self):
        with self.watch_closes() as closed:
            async with self.fleet.monitoring():
                for _ in range(2):
                    assert closed() or self.fleet.monitor.watch("far")
                    await self.pause()

    async def hold(self):
        async with self.fleet.hold_connections():
            await self.pause()

    async def check(self):
        with contextlib.suppress(LockedError):
            await self.fleet.check("near")

    async def stop(self):
        if self.stops:
            self.stops.pop(self.random.randrange(len(self.stops))).ask()

    async def exec(self):
        self.stops.append(stop := Stop())
        trace = self.folder / f"trace{self.random.getrandbits(32)}"
        trace.touch()
        await self.pause()
        stopped = stop.count
        with self.watch_closes() as closed:
            try:
                command = f'sleep 0.1; [ "$SSH_CLIENT" ] && n=far || n=near; echo $n >>{trace}'
                results = await self.fleet.exec(command, names=["far", "near", "far"], stop=stop)
                ran = trace.read_text().split()
                assert len(ran) == len(set(ran)) and not (stopped and ran)
                assert {name for name, result in results.items() if result.ok} <= set(ran)
                assert stop.count or closed() or all(result.ok for result in results.values()), results
            finally:
                if not closed():  # a command survives the loss of its connection
                    self.at_return[trace] = trace.read_text()

    async def play(self, steps):
        calls = (
            self.start,
            self.close,
            self.monitor,
            self.monitor,
            self.hold,
            self.check,
            self.stop,
            self.exec,
            self.exec,
        )
        tasks = []
        cancelled = set()
        for _ in range(steps):
            tasks.append(asyncio.create_task(self.random.choice(calls)()))
            await self.pause()
            if self.random.random() < 0.3 and (task := self.random.choice(tasks[-3:])) not in cancelled:
                cancelled.add(task)
                task.cancel()
        await asyncio.wait(tasks)
        for task in tasks:
            assert task in cancelled if task.cancelled() else task.result() is None


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 12))])
async def test_any_order_of_calls(sshd, tmp_path, monkeypatch, seed):
    monkeypatch.delenv("SSH_CLIENT", raising=False)
    running = set()
    start = Monitor.start
    close = Monitor.close

    async def start_once(monitor):
        assert not running, "two monitors at a time"
        running.add(monitor)
        await start(monitor)

    async def close_once(monitor):
        await close(monitor)
        running.remove(monitor)

    monkeypatch.setattr(Monitor, "start", start_once)
    monkeypatch.setattr(Monitor, "close", close_once)
    before = asyncio.all_tasks()
    fleet = Fleet(inventory_of(sshd.node("far"), Node("near", "localhost", local=True)), quick(sshd.settings()))
    driver = Driver(fleet, tmp_path, seed)
    await driver.play(40)
    await fleet.close()
    assert not running and fleet.select("state=up") == []
    await asyncio.sleep(0.3)
    assert asyncio.all_tasks() == before
    assert {trace: trace.read_text() for trace in driver.at_return} == driver.at_return, "it ran after its call ended"
