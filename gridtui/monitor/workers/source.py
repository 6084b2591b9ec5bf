"""Start, feed and supervise worker processes.

This is the side of the main process; `child.py` has the other side of each message. The *link* is the socket to a
worker. Messages name a node by a *number*, and a *mirror* is the main process's copy of that node. A worker asks before
each login, and for the user's answers. Each such request has a *ticket*, which is a number that the reply repeats.
"""

from __future__ import annotations

import asyncio
import itertools
import socket
import sys
import time
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from typing import Any, NamedTuple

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
"""Seconds to wait for a worker to end: once after its link is closed, and again after it is killed."""
_STDERR_TAIL = 4096
"""The bytes that are kept from the end of a worker's error output."""

# The program of a worker. Its arguments are the descriptor of its link, and `sys.path`.
# Unlike multiprocessing, this does not import the user's script.
_BOOTSTRAP = f"import sys; sys.path[:] = sys.argv[2:]; from {__package__}.child import main; main(int(sys.argv[1]))"


class WorkerSource:
    """The `NodeSource` that spreads nodes evenly over up to `count` workers. A node stays with its worker."""

    def __init__(self, count: int, settings: SshSettings, pool: Pool) -> None:
        self.workers: list[WorkerProcess] = []
        self._count = count
        self._pool = pool
        logins_per_worker = max(1, settings.logins // count)
        self._settings = replace(settings, logins=logins_per_worker)
        self._places: dict[str, tuple[WorkerProcess, int]] = {}
        """The worker and the number of each node."""
        self._numbers = itertools.count()
        """A node that is added again gets a new number, so that late reports about its old login are ignored."""

    @cached_property
    def method(self) -> PingMethod:
        """How the workers measure round trips."""
        return choose_method().method

    def add(self, node: Node, rules: health.Rules, host: NodeHost) -> MonitoredNode:
        """Give a node to the worker that has the fewest, and return its mirror. Workers start as they are needed.

        `rules` decide the node's health. `host` is the monitor, which is told of the node's changes and events.
        """
        if len(self.workers) < self._count:
            worker_number = len(self.workers) + 1
            self.workers.append(WorkerProcess(worker_number, self._settings, self._pool, host))

        worker = min(self.workers, key=lambda worker: len(worker.nodes))
        number = next(self._numbers)
        mirror = MirroredNode(node, rules, host, self._pool, worker.send)
        self._places[node.name] = (worker, number)
        worker.nodes[number] = mirror
        # `assign` sends the node to the worker. A worker that is not running yet gets all its nodes when it starts.
        if worker.link:
            mirror.assign(number)
        return mirror

    def remove(self, name: str) -> None:
        """Take a node away from its worker."""
        worker, number = self._places.pop(name)
        del worker.nodes[number]
        worker.send("remove", name)

    async def close(self) -> None:
        """End all workers, and wait for them."""
        for worker in self.workers:
            worker.task.cancel()
        await asyncio.gather(*(worker.task for worker in self.workers), return_exceptions=True)


class _Request(NamedTuple):
    """A request of a worker that has not ended yet."""

    task: asyncio.Task[None]
    """Sends the reply. For a login, it then holds the slot."""
    failure: asyncio.Future[SshError]
    """Is set if the worker reports that the login has failed."""


class WorkerProcess:
    """Keeps one worker running until `task` is cancelled."""

    def __init__(self, number: int, settings: SshSettings, pool: Pool, host: NodeHost) -> None:
        self.nodes: dict[int, MirroredNode] = {}
        """The mirrors of this worker's nodes, by number."""
        self.link: WorkerLink | None = None
        """None while no process runs."""
        self.pid = 0
        self._name = f"worker process {number}"
        self._settings = settings
        self._pool = pool
        self._host = host
        self._missed = 0
        """Missed heartbeats in a row. Counted rather than timed, so that a pause of this process does not count."""
        self._requests: dict[int, _Request] = {}
        """By ticket."""
        self.task = asyncio.create_task(self._supervise())

    def send(self, *message: Any) -> None:
        """Send a message to the worker. It is dropped if none is running."""
        if self.link:
            self.link.send(*message)

    async def _supervise(self) -> None:
        """Run one process after another, with growing pauses if they end early."""
        backoff = Backoff(self._settings.backoff, self._settings.backoff_max)
        while True:
            started = time.monotonic()
            try:
                cause = await self._run()
            except Exception as error:
                description = clean(str(error), 200) or type(error).__name__
                cause = f"failed: {description}"
            self._mark_unobserved(f"{cause}; restarting it")

            if time.monotonic() - started > STABLE_AFTER:
                backoff.succeeded()  # forget the earlier failures, so that the next pause is the shortest
            backoff.failed()  # set the pause, which doubles with each failure in a row
            await backoff.wait()

    async def _run(self) -> str:
        """Run one process until it ends or freezes, and return what happened, such as `was killed by signal 9`."""
        process, link = await _start_worker()
        self.link = link
        self.pid = process.pid
        self._missed = -START_ALLOWANCE  # counting from below 0 gives the new process more time for its first message
        exit_text = asyncio.create_task(_describe_exit(process))
        watchdog = asyncio.create_task(self._run_watchdog(link))
        try:
            await self._follow(link)
        finally:
            self.link = None
            link.close()
            await self._stop(process, exit_text, watchdog)

        if exit_text.done() and self._missed < FROZEN_AFTER:
            return exit_text.result()
        return "does not respond"

    async def _stop(
        self, process: asyncio.subprocess.Process, exit_text: asyncio.Task[str], watchdog: asyncio.Task[None]
    ) -> None:
        """End a process whose link is closed, and cancel its watchdog and its open requests.

        A process that still responds gets time to end by itself. The task `exit_text` is done once it has ended.
        """
        cancelled = [watchdog, *(request.task for request in self._requests.values())]
        self._requests.clear()
        for task in cancelled:
            task.cancel()

        tasks = [exit_text, *cancelled]
        is_responsive = self._missed < STALE_AFTER
        try:
            await asyncio.wait(tasks, timeout=EXIT_TIMEOUT if is_responsive else 0)
        finally:
            with suppress(ProcessLookupError):
                process.kill()
            await asyncio.wait(tasks, timeout=EXIT_TIMEOUT)
            exit_text.cancel()

    async def _follow(self, link: WorkerLink) -> None:
        """Give a new worker its settings and nodes, and handle its messages until the link closes."""
        can_ask_user = self._pool.keys.can_unlock
        link.send("start", self._host.intervals, self._settings, can_ask_user, self._host.asks_about_host_keys)
        for number, mirror in self.nodes.items():
            mirror.assign(number)

        async for messages in link.receive():
            for message in messages:
                self._handle(message)
            if self._missed >= STALE_AFTER:  # it responds again
                for mirror in self.nodes.values():
                    mirror.apply(changes={}, packed=None)  # after an empty report, the node is no longer unknown
            self._missed = 0

    async def _run_watchdog(self, link: WorkerLink) -> None:
        """Count the heartbeats that the worker misses: first show its nodes as unknown, and finally close its link.

        With each beat, the worker is also told the error of this machine's clock.
        """
        while self._missed < FROZEN_AFTER:
            if self._missed == STALE_AFTER:
                self._mark_unobserved("does not respond")
            await asyncio.sleep(HEARTBEAT)
            link.send("skew", self._host.skew)
            self._missed += 1
        link.close()

    def _mark_unobserved(self, cause: str) -> None:
        """Show all the worker's nodes as unknown, and say why."""
        for mirror in self.nodes.values():
            mirror.mark_unobserved(f"{self._name} {cause}")

    def _handle(self, message: Message) -> None:
        """Act on one message from the worker. One about a node that was removed meanwhile is ignored."""
        match message:
            case "ping", number, rtt if number in self.nodes:
                self.nodes[number].add_ping(rtt)
            case "report", number, changes, sample if number in self.nodes:
                self.nodes[number].apply(changes, sample)
            case "log", event:
                self._host.emit(event)
            case "reject" | "forget" | "notify" as method, *arguments:
                # `logins` is the registry that tracks the logins of all workers. These calls of it need no reply.
                getattr(self._pool.logins, method)(*arguments)
            # Each `request` is closed by `end`. If the login that it has allowed fails, `fail` comes in between.
            case "request", ticket, request:
                failure = asyncio.get_running_loop().create_future()
                task = asyncio.create_task(self._answer(ticket, request, failure))
                self._requests[ticket] = _Request(task, failure)
            case "fail", ticket, error:
                self._requests[ticket].failure.set_result(error)
            case "end", ticket:
                task, failure = self._requests.pop(ticket)
                if not failure.done():  # after a failure, the task ends by itself
                    task.cancel()

    async def _answer(self, ticket: int, request: Message, failure: asyncio.Future[SshError]) -> None:
        """Carry out a worker's request, and send the reply. `failure` gets the error if the worker's login fails.

        unlock   decrypt the key file `path`; the reply has the key, and a text that describes any problem
        ask      put a question to the user
        drop     record that a server has silently dropped a connection; the reply is whether to try again
        admit    wait until the login that `key` identifies may be tried
        """
        match request:
            case "unlock", path:
                self.send("reply", ticket, await self._pool.keys.export(path))
            case "ask", question:
                self.send("reply", ticket, await self._ask_user(question))
            case "drop", address:
                self.send("reply", ticket, await self._pool.logins.record_drop(address))
            case "admit", key, address:
                await self._admit_login(ticket, key, address, failure)

    async def _ask_user(self, question: str) -> str | None:
        """Return the user's answer; None if nobody can be asked, or if asking fails."""
        with suppress(Exception):  # the worker must get a reply
            ask = self._pool.keys.ask
            if ask:
                return await ask(question)
        return None

    async def _admit_login(
        self, ticket: int, key: object, address: tuple[str, int], failure: asyncio.Future[SshError]
    ) -> None:
        """Wait for a login slot, and hold it for the worker. The reply is None, or the error that forbids the login.

        The slot is held until this task is cancelled, or until the worker reports a `failure`.
        """
        try:
            async with self._pool.logins.admit(key, address):
                self.send("reply", ticket, None)
                login_error = await failure
                raise login_error  # inside the block, so that the registry learns of it
        except SshError as error:
            if not failure.done():  # the error is from `admit`, not from the worker
                self.send("reply", ticket, error)


async def _start_worker() -> tuple[asyncio.subprocess.Process, WorkerLink]:
    """Start a worker process, and return it with the link to it."""
    our_end, worker_end = socket.socketpair()
    with worker_end:
        link = await WorkerLink.open(our_end)
        try:
            descriptor = worker_end.fileno()
            command = [sys.executable, "-W", "ignore", "-c", _BOOTSTRAP, str(descriptor), *map(str, sys.path)]
            process = await asyncio.create_subprocess_exec(
                *command,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.DEVNULL,
                stderr=asyncio.subprocess.PIPE,
                pass_fds=[descriptor],
                start_new_session=True,  # without a terminal, and so without its signals
            )
        except BaseException:
            link.close()
            raise
    return process, link


async def _describe_exit(process: asyncio.subprocess.Process) -> str:
    """Wait for a process to end, and describe that by its signal, its last line of error output, or its status."""
    assert process.stderr
    tail = b""
    while chunk := await process.stderr.read(_STDERR_TAIL):
        tail = (tail + chunk)[-_STDERR_TAIL:]

    status = await process.wait()
    if status < 0:
        return f"was killed by signal {-status}"
    last_line = clean(tail.strip().split(b"\n")[-1], 200)
    return f"failed: {last_line}" if last_line else f"exited with status {status}"
