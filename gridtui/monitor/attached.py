"""Share the nodes of the background monitor with other processes, in the reports that its workers use.

A client, such as a dashboard, *attaches* to the background monitor over a Unix socket, instead of logging in to the
nodes itself. `AttachedSource` is the client's side, and `share_nodes` is the monitor's. Blame, mutes and history are
computed on both sides.

The client sends `add`, `remove` and `call`. It gives each node a number, by which the monitor's messages name the node.
The monitor reports a node only while both have the same login for it.

A *watcher* (`watch`) holds what is known about one node, and `watch.ring` has its recent pings. On the client, it is a
`MirroredNode`, which the reports update. A link is *congested* while the other side does not read fast enough.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import socket
import time
from collections.abc import Callable, Iterable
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
"""The methods of a node that a client may call in the monitor."""
_NODES_PER_TURN = 100
"""Nodes that are reported before other tasks get a turn."""


class AttachedSource:
    """The `NodeSource` that gets its nodes from the background monitor.

    `on_lost` is called once if the monitor ends, hangs or has other nodes.
    """

    def __init__(self, link: WorkerLink, method: PingMethod, pool: Pool) -> None:
        self.method = method
        self.on_lost: Callable[[], None] = lambda: None
        self._link = link
        self._pool = pool
        self._nodes: dict[int, MirroredNode] = {}
        self._numbers: dict[str, int] = {}
        self._next_numbers = itertools.count()
        self._silence = 0
        """Seconds since the last report. Counted rather than timed, so that a pause of this process does not count."""
        self._follower = asyncio.create_task(self._follow())
        self._watchdog = asyncio.create_task(self._run_watchdog())

    @classmethod
    async def open(cls, name: str, request: tuple[Any, ...], pool: Pool) -> AttachedSource | None:
        """Attach to the monitor on the socket `name`. Return None if none listens, or if it declines the request.

        `request` has the client's settings for monitoring and the path of its SSH agent, by which the monitor decides.
        """
        accepted = await asyncio.to_thread(_request_attachment, name, request)
        if not accepted:
            return None
        connection, method = accepted
        return cls(await WorkerLink.open(connection), method, pool)

    def add(self, node: Node, rules: health.Rules, host: NodeHost) -> MonitoredNode:
        """Ask the monitor for reports about a node, and return the copy that they will update."""
        number = next(self._next_numbers)
        self._numbers[node.name] = number
        self._nodes[number] = MirroredNode(node, rules, host, self._pool, self._forward)
        self._link.send("add", number, node.name, login_key(node))
        return self._nodes[number]

    def _forward(self, kind: str, node: str, method: object, *arguments: Any) -> None:
        """Pass a message of a `MirroredNode`, such as `("call", "web1", "refresh")`, on to the monitor.

        Only the methods in `_CALLS` pass. The other messages are meant for a worker process, and are dropped.
        """
        if method in _CALLS:
            self._link.send(kind, node, method, *arguments)

    def remove(self, name: str) -> None:
        """Tell the monitor that reports about a node are no longer wanted."""
        number = self._numbers.pop(name)
        del self._nodes[number]
        self._link.send("remove", number)

    async def close(self) -> None:
        self._follower.cancel()
        self._watchdog.cancel()
        self._link.close()
        await asyncio.wait([self._follower, self._watchdog])

    async def _follow(self) -> None:
        """Handle the monitor's messages until the link ends, and then call `on_lost`."""
        with suppress(Exception):  # whatever the cause, monitoring must continue without the monitor
            async for messages in self._link.receive():
                self._silence = 0
                for message in messages:
                    self._handle(message)
        self._link.close()
        self._watchdog.cancel()
        self.on_lost()

    def _handle(self, message: Message) -> None:
        """Apply one message of the monitor to its node. One about a node that was removed meanwhile is ignored."""
        match message:
            case "report", number, changes, sample if number in self._nodes:
                self._nodes[number].apply(changes, sample)
            case "pings", number, trips if number in self._nodes:
                _add_pings(self._nodes[number], trips)
            case "history", number, ring, history if number in self._nodes:
                self._nodes[number].ring = ring
                self._nodes[number].history = history
            case "outage", number, text if number in self._nodes:  # the monitor cannot observe the node
                self._nodes[number].mark_unobserved(text)

    async def _run_watchdog(self) -> None:
        """Close the link if the monitor stays silent for too long."""
        while self._silence < MAX_SILENCE:
            await asyncio.sleep(1)
            self._silence += 1
        self._link.close()


def _request_attachment(name: str, request: tuple[Any, ...]) -> tuple[socket.socket, PingMethod] | None:
    """Connect to the socket `name` and ask to attach. Blocks.

    Returns the connection and the monitor's ping method; None if there is no monitor, or if it declines.
    """
    with suppress(OSError, ValueError, EOFError):
        connection = watch_socket.open_socket(name)
        try:
            # `get_build` identifies the installed code, because a monitor from before an upgrade must not be used.
            connection.sendall(watch_socket.encode(("attach", watch_socket.get_build(), request)))
            reply = watch_socket.receive(connection)
            if isinstance(reply, tuple):  # it accepts; the first item is its ping method
                # `detach` moves the descriptor to the new socket, so that the `finally` below does not close it.
                return socket.socket(fileno=connection.detach()), PingMethod(reply[0])
        finally:
            connection.close()
    return None


def _add_pings(node: MirroredNode, trips: Iterable[float]) -> None:
    """Record round trips from a `PingBuffer`, in which a lost ping is infinite and a gap is NaN."""
    for rtt in trips:
        if rtt == math.inf:
            node.add_ping(None)
        elif not math.isnan(rtt):  # the node finds gaps itself
            node.add_ping(rtt)


@dataclass(slots=True)
class _Subscription:
    """A node that a client wants reports about, and what it has been sent so far."""

    name: str
    login: tuple[object, ...]
    """The `login_key` that the client has for the node."""
    matched_at: float
    """When the monitor last had this node with this login, on the monotonic clock."""
    reporter: NodeReporter | None = None
    sent_pings: int = 0
    """The value of `watch.ring.count` when pings were last sent. That count only rises, even when the ring is full."""
    sent_values: tuple[object, ...] = ()
    """The sample, state, reach and facts at the last report."""


async def share_nodes(monitor: Monitor, link: WorkerLink) -> None:
    """Serve one `AttachedSource` until it leaves, or wants a node that the monitor lacks.

    A client that does not read misses samples, and delays nothing.
    """
    subscriptions: dict[int, _Subscription] = {}
    listener = asyncio.create_task(_listen(monitor, link, subscriptions))
    try:
        while True:
            has_left, _ = await asyncio.wait([listener], timeout=INTERVAL)
            if has_left:
                return
            has_all_nodes = await _report_all(monitor, link, subscriptions)
            if not has_all_nodes:
                return
    finally:
        listener.cancel()
        link.close()


async def _listen(monitor: Monitor, link: WorkerLink, subscriptions: dict[int, _Subscription]) -> None:
    """Handle a client's messages until it leaves. They change `subscriptions`, or call a method of a node."""
    async for messages in link.receive():
        for message in messages:
            match message:
                case "add", number, name, login:
                    subscriptions[number] = _Subscription(name, login, time.monotonic())
                case "remove", number:
                    del subscriptions[number]
                case "call", name, method if name in monitor.nodes and method in _CALLS:
                    getattr(monitor.watch(name), method)()


async def _report_all(monitor: Monitor, link: WorkerLink, subscriptions: dict[int, _Subscription]) -> bool:
    """Send one round of reports, as far as the client keeps up. Returns False if a node is missing for too long."""
    if not link.congested:
        link.send("alive")  # for the client's watchdog, in case nothing has changed
    for position, (number, subscription) in enumerate(tuple(subscriptions.items()), start=1):
        if position % _NODES_PER_TURN == 0:
            await asyncio.sleep(0)
        if link.congested:
            break
        if not _report(monitor, link, number, subscription):
            return False
    return True


def _report(monitor: Monitor, link: WorkerLink, number: int, subscription: _Subscription) -> bool:
    """Send what has changed about one node. Returns False if the monitor has lacked that node for too long."""
    watch = monitor.watch(subscription.name) if subscription.name in monitor.nodes else None
    # A report also counts as the first if the monitor has replaced the watcher, as after an edit of the inventory.
    is_first = subscription.reporter is None or subscription.reporter.watch is not watch
    if watch is None or (is_first and login_key(watch.node) != subscription.login):
        # The monitor lacks the node, or logs in differently. It may be about to reload its inventory.
        return time.monotonic() - subscription.matched_at < MAX_MISMATCH
    subscription.matched_at = time.monotonic()

    if is_first:
        subscription.reporter = NodeReporter(number, watch, link)
        # Treat the last `PING_WINDOW` pings as not sent yet, because the client needs them for its statistics.
        subscription.sent_pings = watch.ring.count - PING_WINDOW
    assert subscription.reporter is not None

    new_pings = watch.ring.count - subscription.sent_pings
    if new_pings:
        link.send("pings", number, list(watch.ring.newest(new_pings)))
        subscription.sent_pings = watch.ring.count

    # These values never change in place, so it is enough to compare their identities.
    values = (watch.sample, watch.state, watch.reach, watch.facts)
    if is_first or any(value is not sent for value, sent in zip(values, subscription.sent_values, strict=True)):
        subscription.sent_values = values
        if watch.outage:  # the reason why the monitor cannot observe the node
            link.send("outage", number, watch.outage)
        else:
            subscription.reporter.report()

    if is_first:
        link.send("history", number, watch.ring, watch.history)
    # The link sends messages in batches. A full batch may end here, so that the messages of one node stay together.
    link.split()
    return True
