"""Run something on many nodes, stop it, and summarise the results.

A failing node is a value in the result and does not end the other nodes. A "run" is one operation on all of its nodes.
A "halt" is its early end: by a stop request, by its deadline, or after too many failures.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from enum import StrEnum
from typing import Literal, NamedTuple, Protocol

from ..errors import Cause
from ..model import Node, duration

STOPPED = "the run was stopped before this node started"
WOULD_CHANGE = "would change"

Fold = Callable[[Iterable[str]], str]
"""Folds node names into a node set: `web[01-20]`."""

_FAILURES = ("unreachable", "timeout", "failed", "locked-out")
_SEVERITY = ("skipped", "cancelled", "rolled-back", *_FAILURES)
"""Status values, the worst last. Others sort first."""


class NodeResult[S: StrEnum](Protocol):
    """The common part of the results of commands, transfers, playbooks and provisioning."""

    @property
    def node(self) -> str: ...
    @property
    def status(self) -> S: ...
    @property
    def error(self) -> str: ...


class Stop:
    """A handle that stops a run from outside: gracefully at the first request, immediately at the second."""

    def __init__(self) -> None:
        self.count = 0
        self._callbacks: list[Callable[[], object]] = []

    def ask(self) -> None:
        """Request a stop."""
        self.count += 1
        for callback in tuple(self._callbacks):
            callback()

    def listen(self, on_request: Callable[[], object]) -> None:
        """Register a callback for every request."""
        self._callbacks.append(on_request)


async def until_stopped[T](work: Awaitable[T], stop: Stop) -> T | None:
    """Await `work` and return its result. If a stop is requested first, cancel the work and return None."""
    task = asyncio.ensure_future(work)
    stop.listen(task.cancel)
    try:
        # A request that came before `listen` has not cancelled the task, so do not wait in that case.
        if not stop.count:
            await asyncio.wait([task])
    finally:
        task.cancel()
        await asyncio.wait([task])
    return None if task.cancelled() else task.result()


class Halt(NamedTuple):
    """The cause of a run's early end, and the status value for the nodes that it affects."""

    status: Literal["cancelled", "timeout", "skipped"]
    reason: str

    @property
    def cause(self) -> Cause:
        match self.status:
            case "cancelled":
                return Cause.STOPPED
            case "timeout":
                return Cause.TIMEOUT
            case "skipped":
                return Cause.OTHER_NODE_FAILED


_CANCELLED = Halt("cancelled", "stopped")


class HaltedError(Exception):
    """Ends the work on a node after a halt."""

    def __init__(self, halt: Halt) -> None:
        super().__init__(halt.reason)
        self.status = halt.status
        self.reason = halt.reason
        self.cause = halt.cause


class Interruptible(Protocol):
    """Work on one node that must be terminated, not just cancelled, and then reports its own result."""

    def interrupt(self, status: str, reason: str) -> None:
        """Terminate gracefully."""

    def abandon(self) -> None:
        """Terminate without waiting."""


class FanOut[R: NodeResult[StrEnum]]:
    """Runs work on nodes and collects one result for each.

    No node starts after a stop request, the deadline, or more than `max_failures` failures. The first two also
    interrupt running nodes. `skipped(name, reason, cause)` builds the result of a node that has none.

    This class does not limit concurrency. The work must wait for its own turn after logging in, so that unreachable
    nodes never keep others waiting.
    """

    def __init__(
        self,
        nodes: Sequence[Node],
        skipped: Callable[[str, str, Cause], R],
        *,
        max_failures: int | None = None,
        on_result: Callable[[R], None] | None = None,
        stop: Stop | None = None,
    ) -> None:
        self.nodes = nodes
        self.results: dict[str, R] = {}
        self.halted: Halt | None = None
        self.stop = stop or Stop()
        self._skipped = skipped
        self._on_result = on_result
        self._failures = 0
        self._max_failures = max_failures
        self._running: set[Interruptible] = set()
        self._waiting: set[asyncio.Timeout] = set()
        """The time limits of the current `interruptible` blocks. A halt makes them expire."""
        self.stop.listen(self._on_stop)
        if self.stop.count:  # the stop was requested before we listened
            self._on_stop()

    async def run(self, nodes: Iterable[Node], work: Callable[[Node], Awaitable[R]], *, serial: bool = False) -> None:
        """Run `work` on one batch of nodes and record the results. With `serial`, one node at a time, in order.

        Cancelling this call acts like a stop request, because merely closing a channel leaves its command running.
        """

        async def run_node(node: Node) -> None:
            try:
                self.raise_if_halted()
                self.record(await work(node))
            except HaltedError:
                self._skip(node)

        async def run_all() -> None:
            async with asyncio.TaskGroup() as group:
                for node in nodes:
                    task = group.create_task(run_node(node))
                    if serial:
                        await task

        batch = asyncio.create_task(run_all())
        try:
            await asyncio.shield(batch)
        except asyncio.CancelledError:
            self._halt(_CANCELLED)
            await batch  # let the nodes end; without the shield, a second cancellation cancels them
            raise

    def record(self, result: R) -> None:
        """Store and report a node's result, and halt if too many nodes have failed."""
        self.results[result.node] = result
        if result.status in _FAILURES:
            self._failures += 1
        has_too_many_failures = self._max_failures is not None and self._failures > self._max_failures
        if has_too_many_failures and not self.halted:
            noun = "failure" if self._failures == 1 else "failures"
            self.halted = Halt("skipped", f"stopped: {self._failures} {noun}, {self._max_failures} allowed")
        if self._on_result:
            self._on_result(result)

    def finish(self) -> dict[str, R]:
        """Skip the nodes without a result, and return all results in node order."""
        for node in self.nodes:
            if node.name not in self.results:
                self._skip(node)
        return {node.name: self.results[node.name] for node in self.nodes}

    def raise_if_halted(self) -> None:
        """Raise HaltedError if no more work may start."""
        if self.halted:
            raise HaltedError(self.halted)

    @contextlib.contextmanager
    def deadline(self, seconds: float | None) -> Iterator[None]:
        """Halt the run if the block takes longer than `seconds`."""
        if seconds is None:
            yield
            return
        halt = Halt("timeout", f"the run timed out after {seconds:g} s")
        timer = asyncio.get_running_loop().call_later(seconds, self._halt, halt)
        try:
            yield
        finally:
            timer.cancel()

    @contextlib.asynccontextmanager
    async def interruptible(self) -> AsyncIterator[None]:
        """Cancel the block on a stop request or at the deadline, and raise HaltedError."""
        self.raise_if_halted()
        try:
            async with asyncio.timeout(None) as scope:  # no limit, until `_halt` makes it expire
                self._waiting.add(scope)
                try:
                    yield
                finally:
                    self._waiting.discard(scope)
        except TimeoutError:
            if scope.expired():  # otherwise the TimeoutError comes from the block itself
                self.raise_if_halted()
            raise

    @contextlib.contextmanager
    def running(self, operation: Interruptible) -> Iterator[None]:
        """Forward stop requests and the deadline to `operation` during the block.

        Raises HaltedError if the operation may not start.
        """
        self.raise_if_halted()
        self._running.add(operation)
        try:
            yield
        finally:
            self._running.discard(operation)

    def _skip(self, node: Node) -> None:
        """Record the result of a node that did not run because of a halt."""
        halt = self.halted or _CANCELLED
        reason = STOPPED if halt.cause is Cause.STOPPED else halt.reason
        self.record(self._skipped(node.name, reason, halt.cause))

    def _on_stop(self) -> None:
        """Halt the run. From the second request on, also stop waiting for the running operations."""
        self._halt(_CANCELLED)
        if self.stop.count > 1:
            for operation in tuple(self._running):
                operation.abandon()

    def _halt(self, halt: Halt) -> None:
        """Let no more nodes start, and interrupt those that wait or run. The first halt remains the run's reason."""
        self.halted = self.halted or halt
        while self._waiting:
            scope = self._waiting.pop()
            scope.reschedule(0)  # a time in the past, so it expires at once
        for operation in tuple(self._running):
            operation.interrupt(halt.status, halt.reason)


def compute_batch_sizes(total: int, shares: Sequence[tuple[int, bool]]) -> list[int]:
    """Divide `total` nodes into batches of at least one node, like Ansible's `serial`. Return their sizes.

    Each share gives the size of one batch: a number, and whether that is a percentage of all nodes. The last share
    repeats. For 10 nodes, `[(1, False), (50, True)]` gives `[1, 5, 4]`. Without shares, there is one batch.
    """
    wanted = []
    for number, is_percent in shares:
        wanted.append(total * number // 100 if is_percent else number)
    if not wanted:
        wanted.append(total)

    sizes: list[int] = []
    left = total
    while left:
        size = wanted[len(sizes)] if len(sizes) < len(wanted) else wanted[-1]
        size = min(left, max(1, size))
        sizes.append(size)
        left -= size
    return sizes


def format_headline[S: StrEnum](
    results: Iterable[NodeResult[S]], seconds: float, labels: Mapping[S, str] | None = None
) -> str:
    """Return a summary such as `50 nodes in 1.2 s: 47 ok, 2 failed, 1 unreachable`.

    The counts have the order of the status enum. `labels` gives other words for some statuses.
    """
    return _format_counts(_count_statuses(results, labels), seconds)


def format_dry_run_headline[S: StrEnum](
    results: Sequence[NodeResult[S]],
    seconds: float,
    changing: Collection[str],
    labels: Mapping[S, str] | None = None,
) -> str:
    """Return `3 nodes in 1.2 s: 2 would change, 1 ok`. `changing` are the names of the nodes that would change."""
    counts = Counter(WOULD_CHANGE for _ in changing)  # has no entry if no node would change
    others = [result for result in results if result.node not in changing]
    counts.update(_count_statuses(others, labels))
    return _format_counts(counts, seconds)


def _count_statuses[S: StrEnum](results: Iterable[NodeResult[S]], labels: Mapping[S, str] | None) -> Counter[str]:
    """Count the results by their status, or by its label if it has one, in the order of the status enum."""
    labels = labels or {}
    statuses = sorted((result.status for result in results), key=_get_position_in_enum)
    return Counter(labels.get(status, status) for status in statuses)


def _get_position_in_enum(status: StrEnum) -> int:
    names = list(type(status).__members__)
    return names.index(status.name)


def _format_counts(counts: Counter[str], seconds: float) -> str:
    """Return a line such as `3 nodes in 1.2 s: 2 ok, 1 failed`."""
    total = counts.total()
    noun = "node" if total == 1 else "nodes"
    elapsed = f"{seconds:.1f} s" if seconds < 60 else duration(seconds)
    details = ", ".join(f"{count} {label}" for label, count in counts.items()) or "nothing to do"
    return f"{total} {noun} in {elapsed}: {details}"


def format_failures[S: StrEnum](
    results: Iterable[NodeResult[S]], fold: Fold, ok: Sequence[str] = ("ok",)
) -> list[tuple[S, str]]:
    """Return a status and a line, such as `failed: web[01-02]: exit 1`, for each distinct status and error.

    The statuses in `ok` are left out. The worst comes last, where it stays visible on a terminal.
    """
    groups: dict[tuple[S, str], list[str]] = {}
    for result in results:
        if result.status not in ok:
            groups.setdefault((result.status, result.error), []).append(result.node)

    def rank_group(key: tuple[S, str]) -> int:
        status, _ = key
        return _SEVERITY.index(status) if status in _SEVERITY else -1

    lines = []
    for status, error in sorted(groups, key=rank_group):
        parts = (status, fold(groups[status, error]), error)
        line = ": ".join(part for part in parts if part)
        lines.append((status, line))
    return lines
