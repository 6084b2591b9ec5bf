"""A worker process: monitor the nodes that the main process assigns, until the link closes.

The *link* is the socket to the main process. It is *congested* while that has fallen behind with reading. `source.py`
has the other side of each message.
"""

from __future__ import annotations

import asyncio
import itertools
import signal
import socket
import time
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from ..._base import gc_policy, platform
from ...errors import LoginError, SshError
from ...events import Event, MessageLogged
from ...model import Node, clean
from ...settings import Intervals, SshSettings
from ...ssh import Pool
from ...ssh.keys import Keyring
from ...ssh.registry import LoginRegistry
from ...ssh.throttle import LoginThrottle
from .. import health
from ..bus import LOG_SIZE
from ..history import MetricBuffer
from ..state import MonitoredNode
from ..watcher import SshSource
from .link import HEARTBEAT, Message, WorkerLink
from .reports import NodeReporter, PingForwarder


class RemoteRegistry(LoginRegistry):
    """A login registry that leaves each decision to the main process, so that its limits hold for all workers together.

    Each request gets a *ticket*, which is a number that the reply repeats. A `key` identifies one login on one node,
    and an `address` is the host and the port of an SSH server.
    """

    def __init__(self, throttle: LoginThrottle, link: WorkerLink) -> None:
        super().__init__(throttle)
        self._link = link
        self._tickets = itertools.count()
        self._replies: dict[int, asyncio.Future[Any]] = {}

    @asynccontextmanager
    async def _request(self, *request: Any) -> AsyncIterator[Any]:
        """Send a request to the main process, and yield its reply to the `async with` block.

        The main process is told how that block ends: `fail` with the SshError if there is one, and then always `end`.
        """
        ticket = next(self._tickets)
        self._replies[ticket] = asyncio.get_running_loop().create_future()
        self._link.send("request", ticket, request)
        try:
            yield await self._replies[ticket]
        except SshError as error:
            self._link.send("fail", ticket, error)
            raise
        finally:
            del self._replies[ticket]
            self._link.send("end", ticket)

    def on_reply(self, ticket: int, value: Any) -> None:
        """Pass the main process's reply to the request with this ticket, if that is still waiting."""
        reply = self._replies.get(ticket)
        if reply and not reply.done():
            reply.set_result(value)

    @asynccontextmanager
    async def admit(self, key: object, address: tuple[str, int]) -> AsyncIterator[None]:
        """Wait until the main process allows a login, and hold that slot. Raises the SshError that it answers with."""
        async with self._request("admit", key, address) as error:
            if error:
                raise error
            yield

    async def record_drop(self, address: tuple[str, int]) -> bool:
        """Report that a server has silently dropped a connection. Returns whether to try again."""
        async with self._request("drop", address) as retry:
            return bool(retry)

    async def fetch_key(self, path: Path) -> tuple[bytes, str]:
        """Have the main process unlock a key file. Returns the key, and a text that describes any problem."""
        async with self._request("unlock", path) as (key, problem):
            return key, problem

    async def ask(self, question: str) -> str | None:
        """Have the main process put a question to the user. Returns None if there is no answer."""
        async with self._request("ask", question) as answer:
            return None if answer is None else str(answer)

    def reject(self, key: object, error: LoginError) -> None:
        """Tell the main process that a login was rejected, so that nobody repeats it."""
        self._link.send("reject", key, error)

    def forget(self, key: object) -> None:
        """Tell the main process that a rejected login may be tried again."""
        self._link.send("forget", key)

    def notify(self, node: str, text: str, once: bool = False) -> None:
        """Pass the main process a note for the user. With `once`, the same text is never shown again."""
        self._link.send("notify", node, text, once)


class WorkerMonitor:
    """Watches the nodes of this worker, and reports their changes to the main process.

    Each node has a *watch*, which pings and samples it. This object is the `NodeHost` of those watches: they call its
    `emit` and `on_change`. While the link is congested, it keeps only the newest state of each node.
    """

    def __init__(self, link: WorkerLink, intervals: Intervals, ssh: SshSettings, prompts: bool) -> None:
        """`prompts` says whether the main process can ask the user, for a passphrase for example."""
        self.intervals = intervals
        self.skew = 0.0
        """Seconds by which this machine's clock is behind most nodes, as the main process reports it."""
        self.asks_about_host_keys = False
        self._link = link

        # The pool has the SSH connections. Its limits on logins and its passphrase prompts go through the main process.
        self._pool = Pool(ssh)
        self._logins = RemoteRegistry(self._pool.logins.throttle, link)
        self._pool.logins = self._logins
        self._pool.keys = Keyring(ask=self._logins.ask, fetch=self._logins.fetch_key) if prompts else Keyring()

        self._source = SshSource(self._pool)
        self._reporters: dict[str, NodeReporter] = {}
        self._unreported: set[str] = set()
        """The nodes that have changed since their last report."""
        self._messages: deque[MessageLogged] = deque(maxlen=LOG_SIZE)
        self._unread_history = MetricBuffer()
        """One buffer that all nodes write to and nobody reads, because the main process keeps the history."""
        self._heartbeat = asyncio.create_task(self._run_heartbeat())
        asyncio.get_running_loop().set_exception_handler(self._on_exception)

    def handle(self, message: Message) -> None:
        """Act on one message from the main process."""
        match message:
            case "reply", ticket, value:
                self._logins.on_reply(ticket, value)
            case "add", number, node, rules:
                self._add(number, node, rules)
            case "remove", name:
                self._source.remove(name)
                reporter = self._reporters.pop(name)
                self._pool.retire([reporter.watch.node])  # closes its connection once that is idle
                self._unreported.discard(name)
            case "call", name, method, *arguments if name in self._reporters:
                watch = self._reporters[name].watch
                getattr(watch, method)(*arguments)
            case "skew", skew:
                self.skew = skew

    def _add(self, number: int, node: Node, rules: health.Rules) -> None:
        """Start watching a node. `number` stands for it in the messages to the main process."""
        watch = self._source.add(node, rules, host=self)
        # The main process stores the metrics and the round trips of pings, so replace the watch's buffers for both.
        watch.history = self._unread_history
        watch.ring = PingForwarder(number, self._link)
        self._reporters[node.name] = NodeReporter(number, watch, self._link)

    async def close(self) -> None:
        self._heartbeat.cancel()
        await self._source.close()
        await self._pool.close()

    def emit(self, event: Event) -> None:
        """Pass a log message to the main process. Other events are dropped."""
        if isinstance(event, MessageLogged):  # the main process derives other events from reports
            self._messages.append(event)
            self._send_pending()

    def on_change(self, watch: MonitoredNode) -> None:
        """Report a node that has changed, as soon as the link allows."""
        if watch.node.name in self._reporters:
            self._unreported.add(watch.node.name)
            self._send_pending()

    def _send_pending(self) -> None:
        """Send the waiting log messages and reports, until the link is congested."""
        while self._messages and not self._link.congested:
            self._link.send("log", self._messages.popleft())
        while self._unreported and not self._link.congested:
            name = self._unreported.pop()
            self._reporters[name].report()
            # The link sends messages in batches. A full batch is sent here, so that it never ends inside a report.
            self._link.split()

    async def _run_heartbeat(self) -> None:
        """Regularly send what congestion has held back, and a sign of life."""
        while True:
            self._send_pending()
            if not self._link.congested:
                self._link.send("alive")
            await asyncio.sleep(HEARTBEAT)

    def _on_exception(self, _: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Send an exception that reached the event loop to the main process's log."""
        error = context.get("exception")
        cause = f"{type(error).__name__}: {error}" if error else context["message"]
        self.emit(MessageLogged(time.time(), None, f"internal error in a worker process: {clean(cause, 300)}"))


async def _serve(end: socket.socket) -> None:
    """Handle the messages of the main process until the link closes. The first one, `start`, has the settings."""
    # Ignore Ctrl-C. Unlike SIG_IGN, a handler is not inherited by the programs that this process starts.
    signal.signal(signal.SIGINT, lambda *_: None)
    link = await WorkerLink.open(end)
    monitor = None
    async for messages in link.receive():
        for message in messages:
            if monitor is None:
                _kind, intervals, ssh_settings, prompts, asks_about_host_keys = message
                monitor = WorkerMonitor(link, intervals, ssh_settings, prompts)
                monitor.asks_about_host_keys = asks_about_host_keys
            else:
                monitor.handle(message)
    link.close()
    if monitor:
        await monitor.close()


def main(descriptor: int) -> None:
    """Run a worker process. `descriptor` is its end of the link."""
    # Have the kernel kill this process when its parent ends. A frozen worker would not notice that the link closes.
    request_signal = platform.prepare_parent_signal(signal.SIGKILL)
    if request_signal:  # None on other systems than Linux
        request_signal()

    gc_policy.apply()  # tune Python's garbage collector
    end = socket.socket(fileno=descriptor)
    end.set_inheritable(False)
    asyncio.run(_serve(end))
