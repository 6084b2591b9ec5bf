"""Share the nodes of the background monitor with other processes, in the reports that its workers use.

Blame, mutes and history are computed on both sides. The client sends `add`, `remove` and `call`; the monitor reports a node only while
both have the same login for it.
"""

from __future__ import annotations

import asyncio
import itertools
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from .._base import watch_socket
from ..model import Node, PingMethod, login_key
from . import health
from .state import PING_WINDOW, MonitoredNode, NodeHost
from .workers.link import Message, WorkerLink
from .workers.reports import MirroredNode, NodeReporter

if TYPE_CHECKING:
    from ..ssh import Pool
    from .monitor import Monitor

INTERVAL = 0.25
"""Seconds between reports."""
MAX_SILENCE = 5
"""Seconds without a report after which the monitor counts as hung."""
MAX_MISMATCH = 10.0
"""Seconds that the monitor gets to reload its inventory and find a node that the client has."""
_CALLS = ("refresh", "retry", "wake")


class AttachedSource:
    """A `NodeSource`. `on_lost` is called once if the monitor ends, hangs or has other nodes."""

    def __init__(self, link: WorkerLink, method: PingMethod, pool: Pool) -> None:
        self.method = method
        self.on_lost: Callable[[], None] = lambda: None
        self._link = link
        self._pool = pool
        self._nodes: dict[int, MirroredNode] = {}
        self._numbers: dict[str, int] = {}
        self._count = itertools.count()
        self._silence = 0
        """Counted rather than timed, so that a pause of this process does not count."""
        self._tasks = [asyncio.create_task(self._follow()), asyncio.create_task(self._run_watchdog())]

    @classmethod
    async def open(cls, name: str, request: tuple[Any, ...], pool: Pool) -> AttachedSource | None:
        """Return None unless a monitor listens on the socket `name` and accepts the request."""

        def connect() -> tuple[socket.socket, PingMethod] | None:
            with suppress(OSError, ValueError, EOFError):
                end = watch_socket.open_socket(name)
                try:
                    end.sendall(watch_socket.encode(("attach", watch_socket.get_build(), request)))
                    reply = watch_socket.receive(end)
                    if isinstance(reply, tuple):
                        return socket.socket(fileno=end.detach()), PingMethod(reply[0])
                finally:
                    end.close()
            return None

        accepted = await asyncio.to_thread(connect)
        return cls(await WorkerLink.open(accepted[0]), accepted[1], pool) if accepted else None

    def add(self, node: Node, rules: health.Rules, host: NodeHost) -> MonitoredNode:
        number = self._numbers[node.name] = next(self._count)
        self._nodes[number] = MirroredNode(node, rules, host, self._pool, self._forward)
        self._link.send("add", number, node.name, login_key(node))
        return self._nodes[number]

    def _forward(self, *message: Any) -> None:
        if message[2] in _CALLS:
            self._link.send(*message)

    def remove(self, name: str) -> None:
        del self._nodes[number := self._numbers.pop(name)]
        self._link.send("remove", number)

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        self._link.close()
        await asyncio.wait(self._tasks)

    async def _follow(self) -> None:
        with suppress(Exception):  # whatever the cause, monitoring must continue without the monitor
            async for messages in self._link.receive():
                self._silence = 0
                for message in messages:
                    self._handle(message)
        self._link.close()
        self._tasks[1].cancel()
        self.on_lost()

    def _handle(self, message: Message) -> None:
        match message:
            case "report", number, changes, sample if number in self._nodes:
                self._nodes[number].apply(changes, sample)
            case "pings", number, trips if number in self._nodes:
                for rtt in trips:
                    if rtt == rtt:  # the node finds gaps itself
                        self._nodes[number].add_ping(None if rtt == float("inf") else rtt)
            case "history", number, ring, history if number in self._nodes:
                self._nodes[number].ring = ring
                self._nodes[number].history = history
            case "outage", number, text if number in self._nodes:
                self._nodes[number].mark_unobserved(text)

    async def _run_watchdog(self) -> None:
        while self._silence < MAX_SILENCE:
            await asyncio.sleep(1)
            self._silence += 1
        self._link.close()


@dataclass(slots=True)
class _Subscription:
    name: str
    key: tuple[object, ...]
    matched_at: float
    reporter: NodeReporter | None = None
    pings: int = 0
    version: tuple[object, ...] = ()


async def share_nodes(monitor: Monitor, link: WorkerLink) -> None:
    """Serve one `AttachedSource` until it leaves. A client that does not read misses samples, and delays nothing."""
    wanted: dict[int, _Subscription] = {}

    async def listen() -> None:
        async for messages in link.receive():
            for message in messages:
                match message:
                    case "add", number, name, key:
                        wanted[number] = _Subscription(name, key, time.monotonic())
                    case "remove", number:
                        del wanted[number]
                    case "call", name, method if name in monitor.nodes and method in _CALLS:
                        getattr(monitor.watch(name), method)()

    listener = asyncio.create_task(listen())
    try:
        while not (await asyncio.wait([listener], timeout=INTERVAL))[0]:
            if not link.congested:
                link.send("alive")
            for count, (number, subscription) in enumerate(tuple(wanted.items())):
                if count % 100 == 99:
                    await asyncio.sleep(0)
                if link.congested:
                    break
                if not _report(monitor, link, number, subscription):
                    return
    finally:
        listener.cancel()
        link.close()


def _report(monitor: Monitor, link: WorkerLink, number: int, subscription: _Subscription) -> bool:
    """Send what changed. Returns False if the node has been missing for too long."""
    watch = monitor.watch(subscription.name) if subscription.name in monitor.nodes else None
    first = subscription.reporter is None or subscription.reporter.watch is not watch
    if watch is None or (first and login_key(watch.node) != subscription.key):
        return time.monotonic() - subscription.matched_at < MAX_MISMATCH
    if first or subscription.reporter is None:
        subscription.reporter, subscription.pings = NodeReporter(number, watch, link), watch.ring.count - PING_WINDOW
    subscription.matched_at = time.monotonic()
    if watch.ring.count != subscription.pings:
        link.send("pings", number, list(watch.ring.newest(watch.ring.count - subscription.pings)))
        subscription.pings = watch.ring.count
    version = watch.sample, watch.state, watch.reach, watch.facts
    if first or any(now is not before for now, before in zip(version, subscription.version, strict=True)):
        subscription.version = version
        if watch.outage:
            link.send("outage", number, watch.outage)
        else:
            subscription.reporter.report()
    if first:
        link.send("history", number, watch.ring, watch.history)
    link.split()
    return True
