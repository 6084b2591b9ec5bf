"""An event loop in a thread of its own, and the wrappers that turn a fleet's methods into blocking calls.

Plain methods run in that thread too, because SQLite connections belong to one thread.

A `Stop` ends an operation in good order: `stop.ask()` requests that, and `stop.count` says how often it was requested.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import threading
import weakref
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Generator,
    Iterator,
)
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack
from typing import Any, Concatenate

from .._base.fanout import Stop
from ..errors import UsageError
from .core import FleetCore


class LoopThread:
    """An event loop that runs calls for other threads."""

    def __init__(self, at_exit: Callable[[], object] | None = None) -> None:
        """Start the thread. If the program ends while it runs, `at_exit` is called in place of `close`."""
        self.at_exit = at_exit or self.close
        self.cleanup = AsyncExitStack()
        """Closed on the loop, after the last call."""
        # The lock is reentrant: while a thread holds it, garbage collection may close an iterator, which needs it too.
        self._lock = threading.RLock()
        self._closed = False
        self._error: Exception | None = None
        self._calls: dict[asyncio.Task[Any], Callable[[], object]] = {}
        """The running calls, and how to interrupt each."""

        ready = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve(ready)), name="gridtui", daemon=True)
        self._thread.start()
        ready.wait()
        # Closing needs thread pools, which Python shuts down before it calls the handlers of the module `atexit`.
        # A handler that is registered with this private function runs earlier.
        threading._register_atexit(_close_at_exit, weakref.ref(self))  # type: ignore[attr-defined]

    async def _serve(self, ready: threading.Event) -> None:
        """The thread's main function: set `ready`, wait for `stop`, and then end the running calls and clean up."""
        self._loop = asyncio.get_running_loop()
        self._stopped = asyncio.Event()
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
                self._error = error  # `join` raises it

    @property
    def is_current(self) -> bool:
        """Whether the caller runs in the loop's thread."""
        return threading.current_thread() is self._thread

    @property
    def can_wait(self) -> bool:
        """Whether the caller may use `run`: the loop is open, and the caller is in another thread."""
        return not self._closed and not self.is_current

    def run[R](self, work: Callable[[], Awaitable[R]], stop: Stop | None = None) -> R:
        """Run `work` on the loop, wait for it, and return its result. Raises UsageError if the loop is closed.

        Ctrl-C requests `stop`, or cancels the work if there is no `stop`, and then waits for its cleanup. A second
        Ctrl-C cancels the work and waits no longer.
        """
        if self.is_current:
            raise UsageError("cannot wait for the fleet inside one of its callbacks")
        done = threading.Event()
        tasks: list[asyncio.Task[R]] = []  # `start` puts the one task here, in the loop's thread

        async def call() -> R:  # `create_task` needs a coroutine, but `work` may return any awaitable
            return await work()

        def start() -> None:
            task = asyncio.create_task(call())
            tasks.append(task)
            self._calls[task] = stop.ask if stop else task.cancel
            task.add_done_callback(self._calls.pop)  # a callback gets the task, so this removes it from `_calls`
            task.add_done_callback(lambda _: done.set())

        def cancel() -> None:
            tasks[0].cancel()

        self._schedule(start)
        try:
            done.wait()
        except BaseException:  # usually KeyboardInterrupt
            with contextlib.suppress(UsageError):  # the loop is closed
                try:
                    self._schedule(stop.ask if stop else cancel)
                    done.wait()
                finally:  # for a second Ctrl-C; cancelling a task that is done has no effect
                    self._schedule(cancel)
            raise

        was_interrupted = tasks[0].cancelled() or (stop and stop.count)
        if self._closed and was_interrupted:  # `close` has cut the work short, so its result is incomplete
            raise _closed_error()
        return tasks[0].result()

    def _schedule(self, callback: Callable[[], object]) -> None:
        """Make the loop call `callback` soon. Raises UsageError if the loop is closed."""
        with self._lock:
            if self._closed:
                raise _closed_error()
            self._loop.call_soon_threadsafe(callback)

    def call[R](self, function: Callable[[], R]) -> R:
        """Call a plain function on the loop. This also works from one of its callbacks."""

        async def work() -> R:
            return function()

        return function() if self.is_current else self.run(work)

    def start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Begin `work` without waiting for it. Closing lets it finish."""

        def start() -> None:
            task = asyncio.create_task(work())
            self._calls[task] = lambda: None  # closing does not interrupt it
            task.add_done_callback(self._calls.pop)

        self._schedule(start)

    def stop(self) -> None:
        """Begin to close."""
        with contextlib.suppress(UsageError):
            self._schedule(self._stopped.set)

    def close(self) -> None:
        """Cancel the running calls, clean up, and end the thread."""
        self.stop()
        self.join()

    def join(self) -> None:
        """Wait until the thread has ended. If its cleanup has failed, raise that error, but only once."""
        if not self.is_current:
            self._thread.join()
        error = self._error
        self._error = None
        if error:
            raise error


def open_in_thread[F: FleetCore](open_fleet: Callable[[], F]) -> tuple[LoopThread, F]:
    """Open a fleet for a new thread, which holds its connections and closes it in the end."""
    thread = LoopThread()

    async def enter() -> F:
        fleet = await asyncio.to_thread(open_fleet)
        await thread.cleanup.enter_async_context(fleet.access.hold_connections())
        thread.cleanup.push_async_callback(fleet.close)
        return fleet

    try:
        return thread, thread.run(enter)
    except BaseException:
        thread.close()
        raise


def _close_at_exit(reference: weakref.ref[LoopThread]) -> None:
    thread = reference()
    if thread:
        thread.at_exit()


def _closed_error() -> UsageError:
    return UsageError("the fleet is closed", hint="connect again")


class Proxy:
    """The base of classes that forward their calls to an object on the loop. `target` returns that object."""

    def __init__(self, thread: LoopThread, target: Callable[[], Any]) -> None:
        self._thread = thread
        self._target = target


def blocking[T, **P, R](method: Callable[Concatenate[T, P], Awaitable[R]]) -> Callable[Concatenate[Proxy, P], R]:
    """Turn a coroutine method into a blocking method for a `Proxy`.

    If the method has a parameter `stop`, it always gets a `Stop`, which Ctrl-C then requests. Cancelling the task
    instead would leave commands running on the nodes.
    """
    signature = inspect.signature(method)

    @functools.wraps(method)
    def call(self: Proxy, /, *args: P.args, **kwargs: P.kwargs) -> R:
        positional = signature.bind_partial(self, *args)  # finds the parameter's name for each positional argument
        keywords: dict[str, Any] = kwargs
        stop = None
        if "stop" in positional.arguments:  # the caller has passed it by position, but it may be None
            stop = positional.arguments["stop"] or Stop()
            positional.arguments["stop"] = stop  # this also changes `positional.args`
        elif "stop" in signature.parameters:  # the caller has passed it by keyword, or not at all
            stop = keywords.get("stop") or Stop()
            keywords["stop"] = stop
        args_without_self = positional.args[1:]
        return self._thread.run(lambda: method(self._target(), *args_without_self, **keywords), stop)

    return call


def plain[T, **P, R](method: Callable[Concatenate[T, P], R]) -> Callable[Concatenate[Proxy, P], R]:
    """Turn an ordinary method into one for a `Proxy`, which calls it in the loop's thread."""

    @functools.wraps(method)
    def call(self: Proxy, /, *args: P.args, **kwargs: P.kwargs) -> R:
        return self._thread.call(lambda: method(self._target(), *args, **kwargs))

    return call


def blocking_iterator[T, **P, R](
    method: Callable[Concatenate[T, P], AsyncIterator[R]],
) -> Callable[Concatenate[Proxy, P], Generator[R]]:
    """Turn a method that returns an async iterator into a generator method for a `Proxy`."""

    @functools.wraps(method)
    def call(self: Proxy, /, *args: P.args, **kwargs: P.kwargs) -> Generator[R]:
        items: Any = plain(method)(self, *args, **kwargs)  # the async iterator, created in the loop's thread
        try:
            with contextlib.suppress(StopAsyncIteration):
                while True:
                    yield self._thread.run(items.__anext__)
        finally:
            if self._thread.can_wait:  # otherwise the loop closes it
                self._thread.run(items.aclose)

    return call


def blocking_context[T, **P](
    method: Callable[Concatenate[T, P], AbstractAsyncContextManager[object]],
) -> Callable[Concatenate[Proxy, P], AbstractContextManager[None]]:
    """Turn a method for `async with` into a method of a `Proxy` for a plain `with`."""

    @functools.wraps(method)
    def call(self: Proxy, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[None]:
        stack = AsyncExitStack()
        try:
            self._thread.run(lambda: stack.enter_async_context(method(self._target(), *args, **kwargs)))
            yield
        finally:
            if self._thread.can_wait:
                self._thread.run(stack.aclose)

    return contextlib.contextmanager(call)
