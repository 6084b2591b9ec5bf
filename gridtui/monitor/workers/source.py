"""Start, feed and supervise worker processes."""

from __future__ import annotations

import asyncio
import itertools
import socket
import sys
import time
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from typing import Any

from ...errors import SshError
from ...model import Node, PingMethod, clean
from ...ping.icmp import choose_method
from ...settings import SshSettings
from ...ssh import Pool
from ...ssh.throttle import Backoff
from .. import health
from ..state import MonitoredNode, NodeHost
from .link import HEARTBEAT, Message, WorkerLink
from .reports import MirroredNode

STALE_AFTER = 5
"""Missed heartbeats after which a worker's nodes are shown as unknown."""
FROZEN_AFTER = 20
"""Missed heartbeats after which a worker is replaced."""
START_ALLOWANCE = 40
"""Further heartbeats that a new worker may miss while it imports its modules."""
STABLE_AFTER = 60.0
"""Seconds of life after which a worker's end does not lengthen the pause before the next start."""
EXIT_TIMEOUT = 3.0

# Unlike multiprocessing, this does not import the user's script.
_BOOTSTRAP = f"import sys; sys.path[:] = sys.argv[2:]; from {__package__}.child import main; main(int(sys.argv[1]))"


class WorkerSource:
    """Spreads nodes evenly over up to `count` workers. A node stays with its worker."""

    def __init__(self, count: int, settings: SshSettings, pool: Pool) -> None:
        self.workers: list[WorkerProcess] = []
        self._count = count
        self._pool = pool
        self._settings = replace(settings, logins=max(1, settings.logins // count))
        self._places: dict[str, tuple[WorkerProcess, int]] = {}
        self._numbers = itertools.count()
        """A node that is added again gets a new number, so that late reports about its old login are ignored."""

    @cached_property
    def method(self) -> PingMethod:
        return choose_method().method

    def add(self, node: Node, rules: health.Rules, host: NodeHost) -> MonitoredNode:
        if len(self.workers) < self._count:
            self.workers.append(WorkerProcess(len(self.workers) + 1, self._settings, self._pool, host))
        worker, number = min(self.workers, key=lambda worker: len(worker.nodes)), next(self._numbers)
        self._places[node.name] = worker, number
        mirror = worker.nodes[number] = MirroredNode(node, rules, host, self._pool, worker.send)
        if worker.link:
            mirror.assign(number)
        return mirror

    def remove(self, name: str) -> None:
        worker, number = self._places.pop(name)
        del worker.nodes[number]
        worker.send("remove", name)

    async def close(self) -> None:
        for worker in self.workers:
            worker.task.cancel()
        await asyncio.gather(*(worker.task for worker in self.workers), return_exceptions=True)


class WorkerProcess:
    """Keeps one worker running until `task` is cancelled."""

    def __init__(self, number: int, settings: SshSettings, pool: Pool, host: NodeHost) -> None:
        self.nodes: dict[int, MirroredNode] = {}
        self.link: WorkerLink | None = None
        self.pid = 0
        self._name = f"worker process {number}"
        self._settings = settings
        self._pool = pool
        self._host = host
        self._missed = 0
        """Counted rather than timed, so that a pause of this process does not count."""
        self._requests: dict[int, tuple[asyncio.Task[None], asyncio.Future[SshError]]] = {}
        self.task = asyncio.create_task(self._supervise())

    def send(self, *message: Any) -> None:
        if self.link:
            self.link.send(*message)

    async def _supervise(self) -> None:
        backoff = Backoff(self._settings.backoff, self._settings.backoff_max)
        while True:
            started = time.monotonic()
            try:
                cause = await self._run()
            except Exception as error:
                cause = f"failed: {clean(str(error), 200) or type(error).__name__}"
            self._mark_unobserved(f"{cause}; restarting it")
            if time.monotonic() - started > STABLE_AFTER:
                backoff.succeeded()
            backoff.failed()
            await backoff.wait()

    async def _run(self) -> str:
        """Run one process, and describe its end."""
        ours, theirs = socket.socketpair()
        with theirs:
            link = await WorkerLink.open(ours)
            try:
                process = await asyncio.create_subprocess_exec(
                    *(sys.executable, "-W", "ignore", "-c", _BOOTSTRAP, str(theirs.fileno()), *map(str, sys.path)),
                    stdin=asyncio.subprocess.DEVNULL,
                    stdout=asyncio.subprocess.DEVNULL,
                    stderr=asyncio.subprocess.PIPE,
                    pass_fds=[theirs.fileno()],
                    start_new_session=True,  # without a terminal, and so without its signals
                )
            except BaseException:
                link.close()
                raise
        self.link = link
        self.pid = process.pid
        self._missed = -START_ALLOWANCE
        ended = asyncio.create_task(_describe_exit(process))
        watchdog = asyncio.create_task(self._run_watchdog(link))
        try:
            await self._follow(link)
        finally:
            self.link = None
            link.close()
            tasks = [ended, watchdog, *(task for task, _ in self._requests.values())]
            self._requests.clear()
            for task in tasks[1:]:
                task.cancel()
            try:
                await asyncio.wait(tasks, timeout=EXIT_TIMEOUT if self._missed < STALE_AFTER else 0)
            finally:
                with suppress(ProcessLookupError):
                    process.kill()
                await asyncio.wait(tasks, timeout=EXIT_TIMEOUT)
                ended.cancel()
        return ended.result() if ended.done() and self._missed < FROZEN_AFTER else "does not respond"

    async def _follow(self, link: WorkerLink) -> None:
        link.send("start", self._host.intervals, self._settings, self._pool.keys.can_unlock)
        for number, mirror in self.nodes.items():
            mirror.assign(number)
        async for messages in link.receive():
            for message in messages:
                self._handle(message)
            if self._missed >= STALE_AFTER:
                for mirror in self.nodes.values():
                    mirror.apply({}, None)
            self._missed = 0

    async def _run_watchdog(self, link: WorkerLink) -> None:
        while self._missed < FROZEN_AFTER:
            if self._missed == STALE_AFTER:
                self._mark_unobserved("does not respond")
            await asyncio.sleep(HEARTBEAT)
            link.send("skew", self._host.skew)
            self._missed += 1
        link.close()

    def _mark_unobserved(self, cause: str) -> None:
        for mirror in self.nodes.values():
            mirror.mark_unobserved(f"{self._name} {cause}")

    def _handle(self, message: Message) -> None:
        match message:
            case "ping", number, rtt if number in self.nodes:
                self.nodes[number].add_ping(rtt)
            case "report", number, changes, sample if number in self.nodes:
                self.nodes[number].apply(changes, sample)
            case "log", event:
                self._host.emit(event)
            case "reject" | "forget" | "notify" as method, *arguments:
                getattr(self._pool.logins, method)(*arguments)
            case "request", ticket, request:
                failure = asyncio.get_running_loop().create_future()
                self._requests[ticket] = asyncio.create_task(self._answer(ticket, request, failure)), failure
            case "fail", ticket, error:
                self._requests[ticket][1].set_result(error)
            case "end", ticket:
                task, failure = self._requests.pop(ticket)
                if not failure.done():
                    task.cancel()

    async def _answer(self, ticket: int, request: Message, failure: asyncio.Future[SshError]) -> None:
        """Answer a request. An admitted login holds its slot until `failure` is set or this task is cancelled."""
        match request:
            case "unlock", path:
                self.send("reply", ticket, await self._pool.keys.export(path))
            case "ask", question:
                answer = None
                with suppress(Exception):  # the worker must get a reply
                    ask = self._pool.keys.ask
                    answer = await ask(question) if ask else None
                self.send("reply", ticket, answer)
            case "drop", address:
                self.send("reply", ticket, await self._pool.logins.record_drop(address))
            case "admit", key, address:
                try:
                    async with self._pool.logins.admit(key, address):
                        self.send("reply", ticket, None)
                        raise await failure
                except SshError as error:
                    if not failure.done():
                        self.send("reply", ticket, error)


async def _describe_exit(process: asyncio.subprocess.Process) -> str:
    assert process.stderr
    tail = b""
    while data := await process.stderr.read(4096):
        tail = (tail + data)[-4096:]
    status = await process.wait()
    if status < 0:
        return f"was killed by signal {-status}"
    last = clean(tail.strip().rpartition(b"\n")[2], 200)
    return f"failed: {last}" if last else f"exited with status {status}"
