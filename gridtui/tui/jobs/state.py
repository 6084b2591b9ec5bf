"""The dashboard's view of the job queue, its CPU usage history, and the background dispatcher.

Each read is a short transaction on the event loop and delays key presses. So reads cover only one page or stored
totals, happen at most once a second, and become rarer if they are slow, as on a busy disk.

The dispatcher places queued jobs on nodes. Only the process that holds the queue's lease may dispatch. The usage
history divides time into steps of `USAGE_STEP` seconds, which are numbered from the Unix epoch.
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
"""The periods that the chart chooses from."""
MAX_QUERY_STEPS = 30
FAST_QUERY = 0.0015
"""After a query that took fewer seconds than this, the next one covers twice as many steps."""
SLOW_QUERY = 0.005
"""After a query that took more seconds than this, the next one covers fewer steps."""
MAX_SLOW_QUERIES = 3
"""After this many slow queries of a single step in a row, older steps are given up.

At 100 jobs a second, they are too expensive to read.
"""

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
        if not status.reach.up or sample is None or facts is None or not facts.cpus:
            continue
        load = sample.metrics.get("load")
        if load is not None:
            free += max(0.0, facts.cpus - load)
    return free


def _step_at(moment: float) -> int:
    """Return the number of the step that contains a moment."""
    return int(moment // USAGE_STEP)


class CpuUsageHistory:
    """Used and free CPUs over the last hour, by this machine's clock.

    Usage by jobs is backfilled from the queue. Free CPUs are known only since the dashboard started.
    """

    def __init__(self) -> None:
        self._used: dict[int, float] = {}
        """The CPUs that jobs used, by step."""
        self._free: dict[int, float] = {}
        """The free CPUs, by step."""
        self._query_steps = 1
        """How many steps the next query may cover."""
        self._slow_queries = 0
        self._oldest_allowed_step = 0
        """The oldest step that may be queried."""

    def due(self, now: float) -> bool:
        """Whether `record_free` should be called."""
        last_complete_step = _step_at(now) - 1
        return last_complete_step not in self._free

    def record_free(self, now: float, cpus: float) -> None:
        """Record the free CPUs for the last complete step, in line with the usage by jobs."""
        last_complete_step = _step_at(now) - 1
        _store_steps(self._free, now, [(last_complete_step, cpus)])

    def missing(self, now: float) -> tuple[int, int] | None:
        """Return the steps to query next, as the first step and the end (exclusive), or None if there are none.

        They are the newest complete steps whose usage is not known yet.
        """
        current = _step_at(now)
        oldest = current - USAGE_STEPS
        unknown_steps = (step for step in reversed(range(oldest, current)) if step not in self._used)
        last = next(unknown_steps, None)
        if last is None or last < self._oldest_allowed_step:
            return None

        # Extend the range backwards over unknown steps, as far as one query may go.
        end = last + 1
        earliest = max(oldest, end - self._query_steps)
        first = last
        while first > earliest and first - 1 not in self._used:
            first -= 1
        return first, end

    def adapt_query_size(self, first: int, seconds: float) -> None:
        """Make the next query smaller after a slow one, and larger after a fast one.

        The query began at step `first` and took `seconds`. If even single steps stay slow, older steps are given up.
        """
        if seconds > SLOW_QUERY:
            if self._query_steps == 1:
                self._slow_queries += 1
            self._query_steps = max(1, self._query_steps // 4)
            if self._slow_queries >= MAX_SLOW_QUERIES:
                self._oldest_allowed_step = first
        elif seconds < FAST_QUERY:
            self._query_steps = min(MAX_QUERY_STEPS, self._query_steps * 2)
            self._slow_queries = 0

    def record_used(self, now: float, first: int, cpus: Sequence[float]) -> None:
        """Record the CPUs that jobs used, starting at step `first`."""
        _store_steps(self._used, now, enumerate(cpus, start=first))

    def curves(self, now: float) -> tuple[list[float], list[float]]:
        """The used and the free CPUs per complete step, oldest first; NaN if unknown."""
        end = _step_at(now)
        steps = range(end - USAGE_STEPS, end)
        return (
            [self._used.get(step, math.nan) for step in steps],
            [self._free.get(step, math.nan) for step in steps],
        )

    def chart(self, now: float, points: int) -> tuple[list[float], list[float], float]:
        """Return the used and the free CPUs as `points` values each, and the seconds that one value covers.

        The period is the shortest of `CHART_MINUTES` that goes back to the first use by jobs.
        """
        used, free = self.curves(now)
        first_used_index = next((index for index, cpus in enumerate(used) if cpus > 0), USAGE_STEPS)
        seconds_since_first_use = (USAGE_STEPS - first_used_index) * USAGE_STEP
        long_enough = [minutes for minutes in CHART_MINUTES if 60 * minutes >= seconds_since_first_use]

        seconds = 60 * min(long_enough)
        steps = seconds // USAGE_STEP
        return _resample(used[-steps:], points), _resample(free[-steps:], points), seconds / points


def _resample(values: Sequence[float], points: int) -> list[float]:
    """Stretch or shrink a curve to `points` values. Peaks and the last value are preserved."""
    starts = [point * len(values) // points for point in range(points)]
    resampled = []
    for start, next_start in pairwise(starts):
        end = max(start + 1, next_start)  # when stretching, several points start at the same value
        resampled.append(max(values[start:end]))
    resampled.append(values[-1])
    return resampled


def _store_steps(history: dict[int, float], now: float, values: Iterable[tuple[int, float]]) -> None:
    """Add (step, value) pairs to a history, and drop the steps that are too old."""
    history.update(values)
    oldest = _step_at(now) - USAGE_STEPS - 1
    # Also drop future steps, which remain after the clock was set back.
    newest = _step_at(now) + 1
    expired = [step for step in history if not oldest <= step <= newest]
    for step in expired:
        del history[step]


class QueueSnapshot:
    """Queue totals shared by all screens. A failed read sets `error` and leaves the previous data."""

    def __init__(self, jobs: Callable[[], Jobs], clock: Callable[[], float]) -> None:
        self._jobs = jobs
        self._clock = clock
        self._next_read = 0.0
        """The monotonic time at which the next read is due."""
        self._read_seconds = 0.0
        """How long the reads of the current refresh have taken."""
        self.node = ""
        self.on_node: Sequence[Job] = ()
        """The first jobs of `node`."""
        self.error = ""
        self.counts: Mapping[JobState, int] = {}
        self.groups: Mapping[SubmissionStage, int] = {}
        """The numbers of running, waiting and ended submissions. An array of jobs is one submission."""
        self.holder: DispatcherInfo | None = None
        """The dispatcher that holds the lease, or None if none is running."""
        self.availability: Mapping[str, NodeRestriction] = {}
        """The restrictions of nodes, such as being drained."""
        self.usage = CpuUsageHistory()
        self._has_cluster = False
        self._checked_nodes: object = None
        """The inventory's nodes for which `_has_cluster` was computed."""

    def has_cluster(self, fleet: FleetSource) -> bool:
        """Whether an engine other than `ssh` is configured. Computed once per inventory, without the queue."""
        if self._checked_nodes is not fleet.nodes:
            engines = configured_engines(fleet.settings.jobs, fleet.nodes)
            self._has_cluster = any(map(is_scheduler, engines))
            self._checked_nodes = fleet.nodes
        return self._has_cluster

    @property
    def jobs(self) -> Jobs:
        return self._jobs()

    def due(self) -> bool:
        """Return whether it is time for the next read."""
        return time.monotonic() >= self._next_read

    def invalidate(self) -> None:
        """Allow the next read immediately, as after a change."""
        self._next_read = 0.0

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Measure the time of a read, and store its failure in `error` instead of raising it.

        Wrap every read of the queue in this.
        """
        started = time.monotonic()
        try:
            yield
        except GridtuiError as error:
            self.error = str(error)
        self._read_seconds += time.monotonic() - started

    def read(self) -> bool:
        """Read the totals if a read is due, and return whether it was.

        If so, the caller makes its own reads, and then calls `schedule_next_read`.
        """
        if not self.due():
            return False
        self._read_seconds = 0.0
        self.error = ""
        with self.reading():
            jobs = self.jobs
            # Each pair is stored only after both of its reads have succeeded.
            counts = jobs.counts()
            groups = jobs.groups()
            self.counts = counts
            self.groups = groups

            holder = jobs.dispatcher_info()
            availability = jobs.node_restrictions()
            self.holder = holder
            self.availability = availability
        self._read_usage()
        return True

    def _read_usage(self) -> None:
        """Fill the newest gap in the usage history, with at most one query."""
        now = self._clock()
        gap = self.usage.missing(now)
        if gap is None:
            return

        first, end = gap
        started = time.perf_counter()
        with self.reading():
            cpus = self.jobs.usage(first * USAGE_STEP, end * USAGE_STEP, USAGE_STEP)
            self.usage.record_used(now, first, cpus)
        self.usage.adapt_query_size(first, time.perf_counter() - started)

    def schedule_next_read(self) -> None:
        """Set the time of the next read by how long this one took. Call it after the last read of a refresh."""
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
        """Prepare the dispatcher. With `on_demand`, it leaves the queue to other processes while that has no jobs."""
        self._jobs = jobs
        self._on_demand = on_demand
        self._task: asyncio.Task[None] | None = None
        self._stop = Stop()
        """Counts the requests to stop: the first is graceful, and the second forces it."""
        self._stopping = asyncio.Event()
        """Set with the first request to stop. It ends the pause between two tries."""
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
            self._stop.ask()  # the second request forces the stop
            task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task

    async def _run(self) -> None:
        """Dispatch until stopped, and try again after a pause whenever dispatching ends or fails.

        The pause is longer after a failure, unless that is a UsageError. On demand, dispatching starts only if there
        are jobs, and ends when they are done.
        """
        while not self._stop.count:  # the number of requests to stop
            pause = LEASE_RETRY_DELAY
            try:
                if not self._on_demand:
                    await self._jobs().dispatch(stop=self._stop)
                elif self._jobs().has_active_jobs():
                    await self._jobs().dispatch(stop=self._stop, until_done=True)
                self.error = ""
            except LockedError:  # another process dispatches
                self.error = ""
            except GridtuiError as error:
                self.error = str(error)
                if not isinstance(error, UsageError):
                    pause = ERROR_RETRY_DELAY
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stopping.wait(), pause)
