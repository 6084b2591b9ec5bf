"""`SyncFleet`: the methods of `Fleet` as blocking calls, for scripts and notebooks.

    with SyncFleet.open(["inventory.yaml"]) as fleet:
        print(fleet.check().state)

The fleet lives on an event loop in a thread of its own. Plain methods run there too, because SQLite connections belong to one thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import threading
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack
from pathlib import Path
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from .._base.fanout import Stop
from ..errors import UsageError
from ..jobs.functions import JobFuture
from ..jobs.jobs import Jobs
from ..model import Node
from ..monitor.mutes import FleetAlerts
from ..settings import Settings
from .core import Fleet, SecretPrompt
from .executor import GridFuture

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R")


class _LoopThread:
    """An event loop that runs calls for other threads."""

    def __init__(self) -> None:
        self.cleanup = AsyncExitStack()
        """Closed on the loop, after the last call."""
        self._lock = threading.RLock()  # garbage collection may close an iterator at any time
        self._closed = False
        self._error: Exception | None = None
        self._calls: dict[asyncio.Task[Any], Callable[[], object]] = {}
        """The running calls, and how to interrupt each."""
        ready = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve(ready)), name="gridtui", daemon=True)
        self._thread.start()
        ready.wait()
        # Unlike with `atexit`, the thread pools that closing needs still work.
        threading._register_atexit(_close_at_exit, weakref.ref(self))  # type: ignore[attr-defined]

    async def _serve(self, ready: threading.Event) -> None:
        self._loop, self._stopped = asyncio.get_running_loop(), asyncio.Event()
        ready.set()
        try:
            await self._stopped.wait()
        finally:  # also after `sys.exit` in a callback
            with self._lock:
                self._closed = True
            await asyncio.sleep(0)  # calls that were scheduled until now become tasks
            for interrupt in self._calls.values():
                interrupt()
            await asyncio.gather(*self._calls, return_exceptions=True)
            try:
                await self.cleanup.aclose()
            except Exception as error:
                self._error = error

    @property
    def is_current(self) -> bool:
        return threading.current_thread() is self._thread

    @property
    def can_wait(self) -> bool:
        return not self._closed and not self.is_current

    def run(self, work: Callable[[], Awaitable[R]], stop: Stop | None = None) -> R:
        """Wait for `work`. Ctrl-C requests `stop`, or else cancels, and waits for the cleanup. Another Ctrl-C waits no longer."""
        if self.is_current:
            raise UsageError("cannot wait for the fleet inside one of its callbacks")
        done = threading.Event()
        tasks: list[asyncio.Task[R]] = []

        async def call() -> R:
            return await work()

        def start() -> None:
            tasks.append(task := asyncio.create_task(call()))
            self._calls[task] = stop.ask if stop else task.cancel
            task.add_done_callback(self._calls.pop)
            task.add_done_callback(lambda _: done.set())

        self._schedule(start)
        try:
            done.wait()
        except BaseException:
            with contextlib.suppress(UsageError):
                try:
                    self._schedule(lambda: stop.ask() if stop else tasks[0].cancel())
                    done.wait()
                finally:
                    self._schedule(lambda: tasks[0].cancel())
            raise
        if self._closed and (tasks[0].cancelled() or (stop and stop.count)):
            raise _closed_error()
        return tasks[0].result()

    def _schedule(self, callback: Callable[[], object]) -> None:
        with self._lock:
            if self._closed:
                raise _closed_error()
            self._loop.call_soon_threadsafe(callback)

    def close(self) -> None:
        """Cancel the running calls, clean up, and end the thread."""
        with contextlib.suppress(UsageError):
            self._schedule(self._stopped.set)
        if not self.is_current:
            self._thread.join()
        error, self._error = self._error, None
        if error:
            raise error


def _close_at_exit(reference: weakref.ref[_LoopThread]) -> None:
    if thread := reference():
        thread.close()


def _closed_error() -> UsageError:
    return UsageError("the fleet is closed", hint="open another with `SyncFleet.open`")


class _Proxy:
    """Forwards calls to an object on the loop."""

    def __init__(self, thread: _LoopThread, target: Callable[[], Any]) -> None:
        self._thread, self._target = thread, target


def _blocking(method: Callable[Concatenate[T, P], Awaitable[R]]) -> Callable[Concatenate[_Proxy, P], R]:
    signature = inspect.signature(method)

    @functools.wraps(method)
    def call(self: _Proxy, /, *args: P.args, **kwargs: P.kwargs) -> R:
        given, stop = signature.bind(self, *args, **kwargs), None
        if "stop" in signature.parameters:  # cancelling the task would leave commands running on the nodes
            stop = given.arguments["stop"] = given.arguments.get("stop") or Stop()
        return self._thread.run(lambda: method(self._target(), *given.args[1:], **given.kwargs), stop)

    return call


def _plain(method: Callable[Concatenate[T, P], R]) -> Callable[Concatenate[_Proxy, P], R]:
    @functools.wraps(method)
    def call(self: _Proxy, /, *args: P.args, **kwargs: P.kwargs) -> R:
        async def work() -> R:
            return method(self._target(), *args, **kwargs)

        return method(self._target(), *args, **kwargs) if self._thread.is_current else self._thread.run(work)

    return call


def _change(method: Callable[Concatenate[Jobs, P], R]) -> Callable[Concatenate[_Proxy, P], R]:
    @functools.wraps(method)
    def call(self: _Proxy, /, *args: P.args, **kwargs: P.kwargs) -> R:
        def change() -> R:
            return method(self._target(), *args, **kwargs)

        return change() if self._thread.is_current else self._thread.run(lambda: self._target().when_unlocked(change))

    return call


def _iterator(
    method: Callable[Concatenate[T, P], AsyncIterator[R]],
) -> Callable[Concatenate[_Proxy, P], Generator[R, None, None]]:
    @functools.wraps(method)
    def call(self: _Proxy, /, *args: P.args, **kwargs: P.kwargs) -> Generator[R, None, None]:
        items: Any = _plain(method)(self, *args, **kwargs)
        try:
            with contextlib.suppress(StopAsyncIteration):
                while True:
                    yield self._thread.run(items.__anext__)
        finally:
            if self._thread.can_wait:  # otherwise the loop closes it
                self._thread.run(items.aclose)

    return call


def _context(
    method: Callable[Concatenate[T, P], AbstractAsyncContextManager[object]],
) -> Callable[Concatenate[_Proxy, P], AbstractContextManager[None]]:
    @functools.wraps(method)
    def call(self: _Proxy, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[None]:
        stack = AsyncExitStack()
        try:
            self._thread.run(lambda: stack.enter_async_context(method(self._target(), *args, **kwargs)))
            yield
        finally:
            if self._thread.can_wait:
                self._thread.run(stack.aclose)

    return contextlib.contextmanager(call)


def _follow(job: JobFuture[R]) -> GridFuture[R]:
    future = GridFuture[R]()
    future.follow(job)
    return future


class SyncJobs(_Proxy):
    """The job queue; see `Jobs`."""

    list = _plain(Jobs.list)
    show = _plain(Jobs.show)
    progress = _plain(Jobs.progress)
    groups = _plain(Jobs.groups)
    counts = _plain(Jobs.counts)
    usage = _plain(Jobs.usage)
    node_restrictions = _plain(Jobs.node_restrictions)
    dispatcher_info = _plain(Jobs.dispatcher_info)
    engine_for = _plain(Jobs.engine_for)
    engine_names = _plain(Jobs.engine_names)
    has_active_jobs = _plain(Jobs.has_active_jobs)
    leftovers = _plain(Jobs.leftovers)
    cancel = _change(Jobs.cancel)
    retry = _change(Jobs.retry)
    hold = _change(Jobs.hold)
    release = _change(Jobs.release)
    prioritise = _change(Jobs.prioritise)
    drain = _change(Jobs.drain)
    undrain = _change(Jobs.undrain)
    submit = _blocking(Jobs.submit)
    submit_all = _blocking(Jobs.submit_all)
    wait = _blocking(Jobs.wait)
    dispatch = _blocking(Jobs.dispatch)
    stop_dispatcher = _blocking(Jobs.stop_dispatcher)
    by_node = _blocking(Jobs.by_node)
    offers = _blocking(Jobs.offers)
    engine_nodes = _blocking(Jobs.engine_nodes)
    explain = _blocking(Jobs.explain)
    preview = _blocking(Jobs.preview)
    forward_drain = _blocking(Jobs.forward_drain)
    fetch = _blocking(Jobs.fetch)
    discard = _blocking(Jobs.discard)
    logs = _iterator(Jobs.logs)
    drained = _context(Jobs.drained)


class SyncAlerts(_Proxy):
    """Acknowledgements, silences and maintenance; see `FleetAlerts`."""

    mutes = _plain(FleetAlerts.mutes)
    mute = _blocking(FleetAlerts.mute)
    unmute = _blocking(FleetAlerts.unmute)


class SyncFleet(_Proxy):
    """A `Fleet` whose methods block, with the same parameters, results and errors. Any thread may call them.

    It connects only to the nodes that a call needs, and reuses connections until `close`. `status` and `events` need `start` or
    `monitoring`. Callbacks run in the fleet's thread, where only plain methods such as `status` work.
    """

    def __init__(self, thread: _LoopThread, fleet: Fleet) -> None:
        """Use `open`."""
        super().__init__(thread, lambda: fleet)
        self._fleet = fleet
        self.jobs = SyncJobs(thread, lambda: fleet.jobs)
        self.alerts = SyncAlerts(thread, lambda: fleet.alerts)

    @classmethod
    def open(
        cls,
        sources: str | Path | Sequence[str | Path] = (),
        settings: Settings | None = None,
        ask: SecretPrompt | None = None,
        *,
        timeout: float | None = None,
    ) -> Self:
        """Read the inventory like `Fleet.open`. Raises InventoryError."""
        thread = _LoopThread()

        async def open_fleet() -> Fleet:
            fleet = await asyncio.to_thread(Fleet.open, sources, settings, ask, timeout=timeout)
            await thread.cleanup.enter_async_context(fleet.hold_connections())
            thread.cleanup.push_async_callback(fleet.close)
            return fleet

        try:
            return cls(thread, thread.run(open_fleet))
        except BaseException:
            thread.close()
            raise

    def close(self) -> None:
        """Cancel running calls, stop monitoring and close all connections. Jobs keep running. Later calls raise UsageError."""
        self._thread.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def nodes(self) -> Mapping[str, Node]:
        """All nodes by name, in inventory order."""
        return self._fleet.nodes

    @property
    def warnings(self) -> Sequence[str]:
        """Warnings about the inventory and settings, one line each."""
        return self._fleet.warnings

    def run(self, work: Callable[[Fleet], Awaitable[R]]) -> R:
        """Wait for anything else that `Fleet` offers: `fleet.run(lambda fleet: fleet.forwards.add("web1", "8080:80"))`."""
        return self._thread.run(lambda: work(self._fleet))

    def submit_map(self, function: Callable[[T], R], items: Iterable[T], **options: Any) -> list[GridFuture[R]]:
        """Like `Fleet.submit_map`, with futures of `concurrent.futures`."""

        async def submit(fleet: Fleet) -> list[GridFuture[R]]:
            return [_follow(job) for job in await fleet.submit_map(function, items, **options)]

        return self.run(submit)

    def submit_function(self, function: Callable[..., R], /, *arguments: Any, **options: Any) -> GridFuture[R]:
        """Like `Fleet.submit_function`, with a future of `concurrent.futures`."""

        async def submit(fleet: Fleet) -> GridFuture[R]:
            return _follow(await fleet.submit_function(function, *arguments, **options))

        return self.run(submit)

    status = _plain(Fleet.status)
    select = _plain(Fleet.select)
    fold = _plain(Fleet.fold)
    history = _plain(Fleet.history)
    log = _plain(Fleet.log)
    refresh = _plain(Fleet.refresh)
    retry = _plain(Fleet.retry)
    explain_verdict = _plain(Fleet.explain_verdict)
    mutes = _plain(Fleet.mutes)
    shell = _plain(Fleet.shell)
    playbooks = _plain(Fleet.playbooks)
    playbook_runs = _plain(Fleet.playbook_runs)
    start = _blocking(Fleet.start)
    reload = _blocking(Fleet.reload)
    choose = _blocking(Fleet.choose)
    examine = _blocking(Fleet.examine)
    check = _blocking(Fleet.check)
    ping = _blocking(Fleet.ping)
    facts = _blocking(Fleet.facts)
    posture = _blocking(Fleet.posture)
    attest = _blocking(Fleet.attest)
    top = _blocking(Fleet.top)
    journal = _blocking(Fleet.journal)
    containers = _blocking(Fleet.containers)
    mute = _blocking(Fleet.mute)
    unmute = _blocking(Fleet.unmute)
    exec = _blocking(Fleet.exec)
    signal = _blocking(Fleet.signal)
    push = _blocking(Fleet.push)
    playbook = _blocking(Fleet.playbook)
    confirm_playbook = _blocking(Fleet.confirm_playbook)
    rollback_playbook = _blocking(Fleet.rollback_playbook)
    provision = _blocking(Fleet.provision)
    submit = _blocking(Fleet.submit)  # type: ignore[arg-type]  # `**options` could contain `self`
    prepare_environments = _blocking(Fleet.prepare_environments)
    environment = _blocking(Fleet.environment)
    map = _blocking(Fleet.map)  # type: ignore[arg-type]  # `**options` could contain `self`
    results = _blocking(Fleet.results)
    events = _iterator(Fleet.events)
    logs = _iterator(Fleet.logs)
    stored_posture = _iterator(Fleet.stored_posture)
    monitoring = _context(Fleet.monitoring)
