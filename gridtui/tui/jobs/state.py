"""The dashboard's view of the job queue, its CPU usage history, and the background dispatcher.

Each read is a short transaction on the event loop and delays key presses. So reads cover only one page or stored totals, happen at most
once a second, and become rarer if they are slow, as on a busy disk.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import pairwise
from typing import TYPE_CHECKING

from ..._base.fanout import Stop
from ...errors import GridtuiError, LockedError, UsageError
from ...model import Status
from ...model.engines import is_scheduler
from ...settings import configured_engines

if TYPE_CHECKING:
    from ...jobs import Jobs
    from ...jobs.model import Job, JobState, SubmissionStage
    from ...jobs.queue import DispatcherInfo, NodeRestriction
    from ..feed import FleetSource

USAGE_STEP = 10
"""Seconds per step of the usage history."""
USAGE_STEPS = 360
"""One hour."""
CHART_MINUTES = (2, 3, 5, 10, 15, 20, 30, 45, 60)
MAX_QUERY_STEPS = 30
FAST_QUERY, SLOW_QUERY = 0.0015, 0.005
"""Query times in seconds below which the next query covers twice as many steps, and above which it covers fewer."""
MAX_SLOW_QUERIES = 3
"""Consecutive slow single-step queries after which older steps are given up. At 100 jobs a second they are too expensive."""

READ_INTERVAL = 1.0
"""Minimum seconds between two reads."""
READ_BACKOFF = 50
"""Wait this many times a read's duration before the next one, which limits reading to 2 % of a core."""
MAX_NODE_JOBS = 12
LEASE_RETRY_DELAY = 3.0
"""Seconds between attempts to get the lease while another process holds it."""
ERROR_RETRY_DELAY = 30.0
"""Seconds before a retry after any other error."""
STOP_TIMEOUT = 5.0
"""Seconds allowed for a graceful stop."""


def free_cpus(statuses: Iterable[Status]) -> float:
    """The CPUs of all reachable nodes, minus their load."""
    free = 0.0
    for status in statuses:
        sample = status.sample
        facts = status.facts
        if status.reach.up and sample is not None and facts is not None and facts.cpus:
            load = sample.metrics.get("load")
            if load is not None:
                free += max(0.0, facts.cpus - load)
    return free


class CpuUsageHistory:
    """Used and free CPUs over the last hour, by the controller's clock.

    Usage by jobs is backfilled from the queue. Free CPUs are known only since the dashboard started.
    """

    def __init__(self) -> None:
        self._used: dict[int, float] = {}
        self._free: dict[int, float] = {}
        self._query_steps = 1
        self._slow_queries = 0
        self._floor = 0
        """The oldest step that may be queried."""

    def due(self, now: float) -> bool:
        """Whether `record_free` should be called."""
        return int(now // USAGE_STEP) - 1 not in self._free

    def record_free(self, now: float, cpus: float) -> None:
        """Record the free CPUs for the last complete step, in line with the usage by jobs."""
        _store_steps(self._free, now, [(int(now // USAGE_STEP) - 1, cpus)])

    def missing(self, now: float) -> tuple[int, int] | None:
        """The newest range of complete steps (end exclusive) whose usage is not known yet."""
        end = int(now // USAGE_STEP)
        last = next((step for step in range(end - 1, end - 1 - USAGE_STEPS, -1) if step not in self._used), None)
        if last is None or last < self._floor:
            return None
        first = last
        while first - 1 not in self._used and first - 1 >= end - USAGE_STEPS and last - first + 1 < self._query_steps:
            first -= 1
        return first, last + 1

    def adapt_query_size(self, first: int, seconds: float) -> None:
        """Adapt the query size to the duration of the query that started at step `first`."""
        if seconds > SLOW_QUERY:
            self._slow_queries += self._query_steps == 1
            self._query_steps = max(1, self._query_steps // 4)
            if self._slow_queries >= MAX_SLOW_QUERIES:
                self._floor = first
        elif seconds < FAST_QUERY:
            self._query_steps = min(MAX_QUERY_STEPS, self._query_steps * 2)
            self._slow_queries = 0

    def record_used(self, now: float, first: int, cpus: Sequence[float]) -> None:
        """Record the CPUs that jobs used, starting at step `first`."""
        _store_steps(self._used, now, ((first + at, value) for at, value in enumerate(cpus)))

    def curves(self, now: float) -> tuple[list[float], list[float]]:
        """The used and the free CPUs per complete step, oldest first; NaN if unknown."""
        end = int(now // USAGE_STEP)
        steps = range(end - USAGE_STEPS, end)
        return (
            [self._used.get(step, math.nan) for step in steps],
            [self._free.get(step, math.nan) for step in steps],
        )

    def chart(self, now: float, points: int) -> tuple[list[float], list[float], float]:
        """Like `curves`, but from the first use by jobs and resampled to `points` values. Also returns the seconds per value."""
        used, free = self.curves(now)
        age = next((USAGE_STEPS - at for at, value in enumerate(used) if value > 0), 0) * USAGE_STEP
        seconds = next(60 * minutes for minutes in CHART_MINUTES if 60 * minutes >= age)
        steps = seconds // USAGE_STEP
        return _resample(used[-steps:], points), _resample(free[-steps:], points), seconds / points


def _resample(values: Sequence[float], points: int) -> list[float]:
    """Stretch or shrink a curve. Peaks and the last value are preserved."""
    edges = [at * len(values) // points for at in range(points)]
    return [*(max(values[first : max(first + 1, end)]) for first, end in pairwise(edges)), values[-1]]


def _store_steps(history: dict[int, float], now: float, values: Iterable[tuple[int, float]]) -> None:
    history.update(values)
    oldest = int(now // USAGE_STEP) - USAGE_STEPS - 1
    # Also drop future steps, which remain after the clock was set back.
    newest = int(now // USAGE_STEP) + 1
    for step in [step for step in history if not oldest <= step <= newest]:
        del history[step]


class QueueSnapshot:
    """Queue totals shared by all screens. A failed read sets `error` and leaves the previous data."""

    def __init__(self, jobs: Callable[[], Jobs], clock: Callable[[], float]) -> None:
        self._jobs = jobs
        self._clock = clock
        self._next_read = 0.0
        self._read_seconds = 0.0
        self.node = ""
        self.on_node: Sequence[Job] = ()
        """The first jobs of `node`."""
        self.error = ""
        self.counts: Mapping[JobState, int] = {}
        self.groups: Mapping[SubmissionStage, int] = {}
        self.holder: DispatcherInfo | None = None
        self.availability: Mapping[str, NodeRestriction] = {}
        self.usage = CpuUsageHistory()
        self._cluster: tuple[object, bool] = None, False

    def has_cluster(self, fleet: FleetSource) -> bool:
        """Whether an engine other than `ssh` is configured. Computed once per inventory, without the queue."""
        if self._cluster[0] is not fleet.nodes:
            engines = configured_engines(fleet.settings.jobs, fleet.nodes)
            self._cluster = fleet.nodes, any(map(is_scheduler, engines))
        return self._cluster[1]

    @property
    def jobs(self) -> Jobs:
        return self._jobs()

    def due(self) -> bool:
        return time.monotonic() >= self._next_read

    def invalidate(self) -> None:
        """Allow the next read immediately, as after a change."""
        self._next_read = 0.0

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Wrap every read in this: it adds up the time and stores a failure in `error` instead of raising it."""
        started = time.monotonic()
        try:
            yield
        except GridtuiError as error:
            self.error = str(error)
        self._read_seconds += time.monotonic() - started

    def read(self) -> bool:
        """Read the totals if a read is due, and return whether it was."""
        if not self.due():
            return False
        self._read_seconds = 0.0
        self.error = ""
        with self.reading():
            jobs = self.jobs
            self.counts, self.groups = jobs.counts(), jobs.groups()
            self.holder, self.availability = jobs.dispatcher_info(), jobs.node_restrictions()
        span = self.usage.missing(now := self._clock())
        if span is not None:
            first, end = span
            before = time.perf_counter()
            with self.reading():
                self.usage.record_used(now, first, self.jobs.usage(first * USAGE_STEP, end * USAGE_STEP, USAGE_STEP))
            self.usage.adapt_query_size(first, time.perf_counter() - before)
        return True

    def schedule_next_read(self) -> None:
        """Call after the last read of a refresh."""
        self._next_read = time.monotonic() + max(READ_INTERVAL, READ_BACKOFF * self._read_seconds)

    def read_node(self, name: str) -> None:
        """Read a node's jobs into `on_node` if a read is due or the node has changed."""
        if self.node == name and not self.due():
            return
        from ...jobs.model import PLACED

        self.node = name
        self._read_seconds = 0.0
        self.error = ""
        with self.reading():
            self.availability = self.jobs.node_restrictions()
            self.on_node = self.jobs.list(node=name, states=PLACED, limit=MAX_NODE_JOBS)
        self.schedule_next_read()


class BackgroundDispatcher:
    """Dispatches jobs while the dashboard runs. Start it after the fleet, and stop it before the fleet closes."""

    def __init__(self, jobs: Callable[[], Jobs], on_demand: bool = False) -> None:
        """`on_demand` leaves the queue to others while it has no jobs."""
        self._jobs = jobs
        self._on_demand = on_demand
        self._task: asyncio.Task[None] | None = None
        self._stop = Stop()
        self._stopping = asyncio.Event()
        self.error = ""

    def start(self) -> None:
        """Start dispatching, with retries until stopped."""
        if self._task is None and not self._stop.count:
            self._task = asyncio.create_task(self._run(), name="dispatching")

    async def stop(self) -> None:
        """Stop gracefully, or by force after a timeout. Jobs on nodes continue. Idempotent."""
        self._stop.ask()
        self._stopping.set()
        task = self._task
        self._task = None
        if task is None:
            return
        done, _ = await asyncio.wait([task], timeout=STOP_TIMEOUT)
        if not done:
            self._stop.ask()
            task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task

    async def _run(self) -> None:
        while not self._stop.count:
            pause = LEASE_RETRY_DELAY
            try:
                if not self._on_demand:
                    await self._jobs().dispatch(stop=self._stop)
                elif self._jobs().has_active_jobs():
                    await self._jobs().dispatch(stop=self._stop, until_done=True)
                self.error = ""
            except LockedError:
                self.error = ""
            except GridtuiError as error:
                self.error, pause = str(error), pause if isinstance(error, UsageError) else ERROR_RETRY_DELAY
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stopping.wait(), pause)
