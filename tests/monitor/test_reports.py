"""A worker's state arrives in the main process unchanged, through a link with a bounded backlog."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import AsyncIterator

import pytest

from gridtui.model import Layer, Node
from gridtui.monitor import Monitor, health, probes
from gridtui.monitor.watcher import NodeWatcher
from gridtui.monitor.workers import link
from gridtui.monitor.workers.child import WorkerMonitor
from gridtui.monitor.workers.link import WorkerLink
from gridtui.monitor.workers.reports import MirroredNode
from gridtui.settings import Settings
from gridtui.sim.machine import Machine
from gridtui.sim.population import generate_population
from gridtui.sim.probe_loop import SimProbeLoop
from gridtui.ssh import Pool

SETTINGS = Settings(thresholds={"cpu": "20/40"})


class LinkedNode:
    """Both sides of one node, which the test feeds with simulated samples."""

    def __init__(self, main: WorkerLink, child: WorkerLink) -> None:
        node = Node("n", "n", local=True, vars={"password": "secret"})
        pool = Pool(SETTINGS.ssh)
        self.worker = WorkerMonitor(child, SETTINGS.intervals, SETTINGS.ssh, False)
        rules = health.rules_for(node, SETTINGS)
        self.mirror = MirroredNode(
            node, rules, Monitor({}, SETTINGS, pool), pool, lambda *message: self.worker.handle(message)
        )
        self.mirror.assign(0)
        self.watch = self.worker._reporters["n"].watch
        self._frames = main.receive()
        self._now = time.time()
        nonce = probes.new_nonce()
        self._node = SimProbeLoop(Machine(generate_population(1, 0, True)[0], 0, self._now), lambda: self._now)
        self._node.feed(probes.script(nonce))
        self._decoder = probes.Decoder(nonce)
        self._sampler = probes.Sampler("n")

    def add_sample(self, tier: probes.Tier) -> None:
        self._now += 2
        (block,) = self._decoder.feed(self._node.feed(self._decoder.tick(tier)), self._now)
        self.watch.add_sample(self._sampler.sample(block, self._now, self._now))

    async def catch_up(self) -> None:
        while (self.mirror.reach, self.mirror.sample and self.mirror.sample.time) != (self.watch.reach, self._now):
            for kind, *arguments in await anext(self._frames):
                if kind == "report":
                    self.mirror.apply(*arguments[1:])


@pytest.fixture
async def linked(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LinkedNode]:
    monkeypatch.setattr(NodeWatcher, "run", lambda _: asyncio.Event().wait())
    main, child = [await WorkerLink.open(end) for end in socket.socketpair()]
    node = LinkedNode(main, child)
    yield node
    main.close()
    child.close()
    await node.worker.close()


async def test_the_mirror_equals_the_original(linked: LinkedNode) -> None:
    watch = linked.watch
    mirror = linked.mirror
    assert not watch.node.vars
    for step in range(40):
        if step % 11 == 10:
            watch.mark_down(Layer.TCP, "refused")
        else:
            linked.add_sample(probes.Tier.FAST if step % 7 else probes.Tier.SLOW)
        await linked.catch_up()
        assert (mirror.sample, mirror.state.verdict, mirror.state.levels) == (
            watch.sample,
            watch.state.verdict,
            watch.state.levels,
        )
    assert str(mirror.history.values("cpu")) == str(watch.history.values("cpu"))


@pytest.mark.slow
async def test_a_busy_main_process_gets_the_newest_sample(linked: LinkedNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link, "MAX_BACKLOG", 1000)
    linked.worker._link._writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
    for step in range(500):
        linked.add_sample(probes.Tier.SLOW if step == 400 else probes.Tier.FAST)
    await linked.catch_up()
    assert linked.mirror.sample == linked.watch.sample
    assert linked.mirror.history.count <= link.MAX_FRAME + 1
