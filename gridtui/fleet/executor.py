"""A `concurrent.futures.Executor` that runs calls as jobs, for programs without an event loop.

    with gridtui.Executor("inventory.yaml", cpus=2) as pool:
        results = list(pool.map(function, items))

The fleet runs in a background thread. Calls submitted at about the same time form one job array.
"""

from __future__ import annotations

import asyncio

# This cannot be loaded while a program ends, and its threads have to outlast ours. So it is imported at once.
import concurrent.futures.thread
import contextlib
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from itertools import batched, chain, groupby, islice
from pathlib import Path
from types import TracebackType
from typing import Any, ParamSpec, TypeVar

from ..errors import UsageError
from ..jobs.functions import JobFuture, payload
from ..jobs.functions.on_node import call_initialised
from ..jobs.functions.options import resolve_paths
from ..jobs.functions.pickling import check_initialiser
from ..jobs.model import JobId, JobState
from ..jobs.spec.parsers import suggest_name
from ..settings import Settings
from .core import FleetCore
from .loop import LoopThread

BATCH_WINDOW = 0.01
"""Seconds during which further calls join the same job array."""


class GridFuture[T](Future[T]):
    """The result of one call. It can be cancelled even while running, which terminates the job."""

    def __init__(self) -> None:
        super().__init__()
        self.job: JobFuture[Any] | None = None
        """Belongs to the executor's event loop. None until the job is submitted."""

    @property
    def id(self) -> JobId | None:
        """The job id, once submitted; use it with `gridtui job logs ID`."""
        return self.job.id if self.job else None

    def cancel(self) -> bool:
        is_cancelled = super().cancel()
        if is_cancelled and self.job and not self.job.done():
            self.job.get_loop().call_soon_threadsafe(self.job.cancel)
        return is_cancelled

    def follow(self, job: JobFuture[Any]) -> None:
        """Link this future to a submitted job."""
        self.job = job
        job.add_done_callback(self._resolve)
        if self.cancelled():
            job.cancel()

    def _resolve(self, job: JobFuture[Any]) -> None:
        """Copy the outcome of the ended job into this future: its result, its exception or its cancellation."""
        if job.cancelled():
            super().cancel()
        if self.set_running_or_notify_cancel():  # if this future is cancelled, it wakes the waiters and returns False
            error = job.exception()
            if error:
                self.set_exception(error)
            else:
                self.set_result(job.result())


class Executor(concurrent.futures.Executor):
    """Run calls as jobs on the nodes of an inventory.

    Like `ProcessPoolExecutor`, but running calls can be cancelled.
    """

    def __init__(
        self,
        inventory: str | Path | Sequence[str | Path] | int | None = (),
        *,
        settings: Settings | None = None,
        max_workers: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Sequence[Any] = (),
        mp_context: object = None,
        max_tasks_per_child: int | None = None,
        **options: Any,
    ) -> None:
        """Open `inventory`, or the default one. `options` are those of `Fleet.map`. Raises InventoryError, UsageError.

        Relative paths in options refer to the working directory of this moment.

        The other arguments are those of `ProcessPoolExecutor`; so is a number in place of the inventory. `max_workers`
        limits the jobs of each `map`, and of calls that are submitted together. Each job is a new process, so
        `mp_context` and `max_tasks_per_child` have no effect.
        """
        if isinstance(inventory, int):
            max_workers = inventory
            inventory = ()
        if max_workers is not None and max_workers <= 0:
            raise ValueError("max_workers must be greater than 0")
        options = resolve_paths(options)
        self._fleet = FleetCore.open(inventory or (), settings)
        # Without `trust`, results may have only harmless types. `at_once` limits the running jobs of an array.
        defaults: dict[str, Any] = {"trust": False}
        if max_workers:
            defaults["at_once"] = max_workers
        self._options = defaults | options
        check_initialiser(initializer)
        self._initializer = partial(initializer, *initargs) if initializer else None

        self._lock = threading.Lock()
        self._batch: list[tuple[payload.PackedCalls, GridFuture[Any]]] = []
        """Calls waiting to be submitted as one array."""
        self._pending: set[Future[Any]] = set()
        """Futures that are not done."""
        self._closed = False

        # Like the standard executors, wait for pending calls if the program exits without `shutdown`.
        self._thread = LoopThread(at_exit=self.shutdown)
        exit_stack = self._thread.cleanup  # the thread closes it when it stops
        exit_stack.push_async_callback(self._fleet.close)
        # `holding` keeps the dispatcher running between calls, so that the next job starts at once.
        self._thread.run(lambda: exit_stack.enter_async_context(self._fleet.calls.holding()))

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> GridFuture[T]:
        """Schedule a call. Raises UsageError if it cannot be pickled."""
        # The calls of a batch may have different functions, so each carries its own as the first argument.
        function_and_arguments = (self._add_initializer(fn), *args)
        packed_call = payload.pack_calls([(function_and_arguments, kwargs)])
        with self._lock:
            (future,) = self._create_futures(1)
            self._batch.append((packed_call, future))
            if len(self._batch) == 1:  # the first call of a batch schedules its sending
                self._thread.start(lambda: self._send_batch(_name_function(fn)))
        return future

    def map[T](
        self,
        fn: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = None,
        buffersize: int | None = None,
    ) -> Iterator[T]:
        """Schedule one call per item, with `chunksize` calls per job, and return an iterator over the results.

        Without `chunksize`, the time that the first calls take decides how many calls form a job.

        With `buffersize`, the iterables may be endless: only that many jobs are submitted ahead of the results that
        were read. A job then has `chunksize` calls, or one.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        items = zip(*iterables, strict=False)
        name = suggest_name(_name_function(fn)) or None
        # Pickle the function only once, and now, because the caller may go on to change its variables.
        function = payload.pack_function(self._add_initializer(fn))
        if buffersize is None:
            return _iter_results(self._submit_items(function, name, items, chunksize), deadline)
        if buffersize <= 0:
            raise ValueError("buffersize must be greater than 0")
        # Each job is an array of its own, so only the size of the buffer can keep the limit `max_workers`.
        most_jobs = min(buffersize, self._options.get("at_once") or buffersize)
        chunks = batched(items, chunksize or 1, strict=False)
        jobs = (self._submit_items(function, name, chunk, len(chunk)) for chunk in chunks)
        return _iter_buffered_results(deque(islice(jobs, most_jobs)), jobs, deadline)

    def _submit_items(
        self,
        function: payload.PackedFunction,
        name: str | None,
        items: Iterable[tuple[Any, ...]],
        chunksize: int | None,
    ) -> deque[GridFuture[Any]]:
        """Schedule one call for each tuple of arguments, and return their futures."""
        # A call is a pair of its positional arguments and its keywords.
        calls = [(arguments, dict[str, Any]()) for arguments in items]
        options: dict[str, Any] = {"name": name} | self._options

        async def submit() -> AsyncIterator[list[JobFuture[Any]]]:
            """Submit the calls in one or more parts, and yield each part's futures, one for each call."""
            if chunksize is not None:
                yield await self._fleet.calls.submit(function, calls, bundle=chunksize, **options)
                return
            async for jobs in self._fleet.calls.submit_bundled(function, calls, **options):
                yield jobs

        with self._lock:
            futures = self._create_futures(len(calls))
            self._thread.start(lambda: self._send(futures, submit()))
        return deque(futures)

    def _add_initializer[T](self, function: Callable[..., T]) -> Callable[..., T]:
        """Return a function that calls the initializer, if there is one, and then `function`.

        Both end up in one pickle, so that they share their global variables.
        """
        return partial(call_initialised, self._initializer, function) if self._initializer else function

    def _create_futures(self, count: int) -> list[GridFuture[Any]]:
        """Create futures, and count them as pending. The caller holds the lock."""
        if self._closed:
            raise RuntimeError("cannot schedule new futures after shutdown")
        futures = [GridFuture[Any]() for _ in range(count)]
        self._pending.update(futures)
        for future in futures:
            future.add_done_callback(self._on_done)
        return futures

    async def _send_batch(self, name: str) -> None:
        """Wait a moment for further calls, and then submit the whole batch under the job name `name`."""
        await asyncio.sleep(BATCH_WINDOW)
        with self._lock:
            batch = self._batch
            self._batch = []
        options: dict[str, Any] = {"name": name} | self._options

        async def submit() -> AsyncIterator[list[JobFuture[Any]]]:
            # The jobs of an array share their environment variables, so begin a new array wherever those change.
            calls = [call for call, _ in batch]
            for _, group in groupby(calls, key=lambda call: call.variables.sent):
                array_calls = list(group)
                get_calls = array_calls.copy  # `submit_calls` wants a function that returns the calls, not a list
                common_function = None  # each call carries its own function
                yield await self._fleet.calls.submit_calls(common_function, get_calls, **options)

        await self._send([future for _, future in batch], submit())

    async def _send(self, futures: Sequence[GridFuture[Any]], parts: AsyncIterator[list[JobFuture[Any]]]) -> None:
        """Link each future to its job. `parts` submits the jobs, and yields them in the order of `futures`.

        If submitting fails, the futures that have no job yet get the exception.
        """
        unsent = deque(futures)
        try:
            async for jobs in parts:  # raises TypeError for reserved options such as `bundle`
                for job in jobs:
                    unsent.popleft().follow(job)
        except Exception as error:
            for future in unsent:
                if future.set_running_or_notify_cancel():
                    future.set_exception(error)

    def _on_done(self, future: Future[Any]) -> None:
        self._pending.discard(future)
        self._stop_if_finished()

    def _stop_if_finished(self) -> None:
        if self._closed and not self._pending:
            self._thread.stop()

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Accept no more calls. `cancel_futures` cancels those that have not started."""
        with self._lock:
            self._closed = True
        if cancel_futures:
            with contextlib.suppress(UsageError):  # the thread has ended
                self._thread.start(self._cancel_queued)
        self._stop_if_finished()
        if wait:
            self._thread.join()

    async def _cancel_queued(self) -> None:
        """Cancel the calls that are not submitted yet, or whose jobs still wait in the queue."""
        futures = [future for future in self._pending.copy() if isinstance(future, GridFuture)]
        numbers = {future.id.number for future in futures if future.id}
        queued_ids = set()
        if numbers:
            queued_jobs = self._fleet.jobs.list(numbers=list(numbers), states=(JobState.QUEUED, JobState.HELD))
            queued_ids = {job.id for job in queued_jobs}

        for future in futures:
            if future.id is None or future.id in queued_ids:
                future.cancel()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind and issubclass(kind, KeyboardInterrupt):  # unlike local workers, jobs do not receive the SIGINT
            for future in self._pending.copy():
                future.cancel()
        self.shutdown()


def _name_function(function: object) -> str:
    """Return a function's name for use as a job's name. `<lambda>` becomes `lambda`."""
    return str(getattr(function, "__name__", "function")).strip("<>")


def _iter_results[T](futures: deque[GridFuture[T]], deadline: float | None) -> Iterator[T]:
    """Yield results in order. Cancel the remaining calls if iteration stops early."""
    try:
        while futures:
            seconds_left = None if deadline is None else deadline - time.monotonic()
            result = futures[0].result(seconds_left)
            futures.popleft()
            yield result
    finally:
        for future in futures:
            future.cancel()


def _iter_buffered_results[T](
    submitted: deque[deque[GridFuture[T]]], further: Iterator[deque[GridFuture[T]]], deadline: float | None
) -> Iterator[T]:
    """Yield the results of the submitted jobs. After each job, take one from `further`, which submits it."""
    try:
        while submitted:
            yield from _iter_results(submitted.popleft(), deadline)
            submitted.extend(islice(further, 1))
    finally:
        for future in chain.from_iterable(submitted):
            future.cancel()


def count_slots(executor: Executor) -> int:
    """Return how many jobs with an executor's options the nodes can run at once."""
    return executor._thread.run(lambda: executor._fleet.calls.count_slots(executor._options))


# Releases offered these names.
P = ParamSpec("P")
T = TypeVar("T")
