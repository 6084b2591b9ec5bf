"""Reach the nodes briefly, for commands that do not stay to dispatch: hand jobs over, stop them, or collect their results.

If another process dispatches, these functions wait for it to do the work, and take its place if it ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from .._base.fanout import Stop
from ..errors import LockedError, UsageError
from ..model.engines import features_of, is_scheduler
from .dispatch.routing import EngineRouter, find_candidates
from .engines.ssh import SshEngine
from .model import AttemptKey, JobId, JobState, is_among
from .queue.inventories import identify_node

if TYPE_CHECKING:
    from .dispatch.dispatcher import Dispatcher
    from .queue import Queue
    from .queue.lease import DispatcherInfo
    from .replicas import Replicas
    from .view import JobView

GLANCE_TIMEOUT, VISIT_TIMEOUT = 5.0, 15.0
"""Seconds that a query, and a change, wait for nodes. Transfers of a handover have no limit."""
_POLL_INTERVAL = 0.1
_STOP_DELAY = 1.0
"""Seconds after which a node knows which processes of a lost attempt it cannot stop. It is asked only once."""


@dataclass(slots=True)
class Handover:
    nodes: dict[str, int] = field(default_factory=dict)
    """Jobs in the backlog of each node."""
    remaining: dict[int, str] = field(default_factory=dict)
    """By submission, why jobs still need this machine."""
    independent: Counter[str] = field(default_factory=Counter)
    """Jobs that go on without this machine, running or not, by node or scheduler."""
    dependent: int = 0
    volatile: list[str] = field(default_factory=list)
    """Nodes that are known not to resume after a reboot."""

    def add(self, other: Handover) -> None:
        """Add the result for another inventory."""
        self.nodes = dict(Counter(self.nodes) + Counter(other.nodes))
        self.remaining |= other.remaining
        self.independent.update(other.independent)
        self.dependent += other.dependent
        self.volatile = sorted({*self.volatile, *other.volatile})


class NodeVisit:
    """Methods raise like `Jobs.dispatch`."""

    def __init__(
        self,
        fleet: JobView,
        queue: Queue,
        open_dispatcher: Callable[[Stop], contextlib.AbstractAsyncContextManager[Dispatcher]],
        open_replicas: Callable[[], contextlib.AbstractAsyncContextManager[Replicas | None]],
    ) -> None:
        self._fleet = fleet
        self._queue = queue
        self._open_dispatcher = open_dispatcher
        self._open_replicas = open_replicas
        self._holder: DispatcherInfo | None = None
        """The dispatcher of the last visit: this process or another."""

    async def _visit(
        self,
        timeout: float,
        is_done: Callable[[], bool],
        starts: Callable[[str], bool] = lambda _: False,
        awaited: Collection[int] | None = None,
        asked: Collection[str] = (),
    ) -> set[str]:
        """See `Dispatcher.visit`. `is_done` judges the work of another dispatcher."""
        deadline = time.monotonic() + timeout
        while True:
            with contextlib.suppress(LockedError):
                async with self._open_dispatcher(Stop()) as dispatcher:
                    silent = await dispatcher.visit(timeout, starts, awaited, asked)
                    self._holder = self._queue.dispatcher_info()
                    return silent
            holder = self._holder = self._queue.dispatcher_info()
            is_stalled = holder is None or holder.silence > timeout
            extension = 0.0 if is_stalled or awaited is None else self._fleet.settings.jobs.lost_after
            if is_done() or time.monotonic() > deadline + extension:
                return set()
            await asyncio.sleep(_POLL_INTERVAL)

    async def collect(self, numbers: Collection[int] = ()) -> set[str]:
        """Update the states of all jobs, and return the nodes that did not answer. Waits for the finished results of `numbers`."""

        def is_done() -> bool:
            return not any(
                placed.attempt.ended and placed.attempt.key.id.number in numbers for placed in self._queue.placed()
            )

        return await self._visit(GLANCE_TIMEOUT, is_done, awaited=numbers or None)

    async def hand_over(self, numbers: Sequence[int], *, starts: bool) -> Handover:
        """Get the jobs of these handed-over submissions to the nodes. With `starts`, also start what fits now, and wake nodes."""
        queue = self._queue
        deadline = time.monotonic() + VISIT_TIMEOUT
        try:
            queue.lease.require_backlogs()
        except UsageError as error:
            return self.describe(numbers, str(error))
        queue.handovers.set_reasons(dict.fromkeys(numbers, ""))
        queue.wake()
        own = {number for number in numbers if self._uses_backlogs(number)}

        def is_done() -> bool:
            awaited = own if time.monotonic() > deadline else set(numbers)
            handed = queue.handovers.read()
            ready = {submission.number for submission in queue.dispatch.ready_jobs(time.time())}
            return all(handed[number].unsent for number in awaited & ready & handed.keys()) and not any(
                map(queue.handovers.list_unconfirmed, awaited)
            )

        await self._visit(VISIT_TIMEOUT, is_done, lambda engine: starts or is_scheduler(engine), awaited=())
        holder = queue.dispatcher_info()
        return self.describe(numbers, holder.describe_stall() if holder else "")

    def _uses_backlogs(self, number: int) -> bool:
        with contextlib.suppress(UsageError):
            engine = EngineRouter(self._fleet).engine_for(self._queue.spec(number))
            return features_of(engine).has_backlogs
        return False

    def describe(self, numbers: Sequence[int], obstacle: str = "") -> Handover:
        """Say where the jobs of these submissions are, by the queue. `obstacle` is why nothing was tried."""
        queue = self._queue
        result = Handover()
        wanted = set(numbers)
        handed = queue.handovers.read()
        holder = queue.dispatcher_info() or self._holder
        stored = Counter[str]()
        drained = {name for name, restriction in queue.node_restrictions().items() if restriction.drained}
        unconfirmed = {id for number in numbers for id in queue.handovers.list_unconfirmed(number)}

        def record_dependent(number: int, count: int, reason: str) -> None:
            result.dependent += count
            result.remaining.setdefault(number, reason)

        for placed in queue.placed():
            attempt = placed.attempt
            number = placed.attempt.key.id.number
            if number not in wanted or placed.cancelled or placed.held:
                continue
            place = attempt.engine if is_scheduler(attempt.engine) else attempt.node
            if attempt.key.id in unconfirmed or (obstacle and placed.is_in_backlog and place in drained):
                record_dependent(number, 1, obstacle or f"{place} has not confirmed them")
            elif holder and place in holder.fleeting:
                record_dependent(number, 1, f"on {place}, {holder.fleeting[place]}")
            elif placed.state is not JobState.HELD:
                result.independent.update({**dict.fromkeys(attempt.peers, 0), place: 1})
                stored[place] += placed.is_in_backlog
        for submission in queue.active_submissions():
            number = submission.number
            if number in wanted and (count := queue.count_waiting(number)):
                reason = (
                    submission.why if submission.waits else obstacle or (number in handed and handed[number].unsent)
                )
                record_dependent(number, count, reason or "not ready to start yet")
        result.nodes = dict(+stored)
        result.volatile = sorted(holder.volatile.intersection(result.independent)) if holder else []
        return result

    async def deliver(self, ids: Collection[JobId], nodes: Collection[str]) -> dict[str, str]:
        """Deliver the requests to cancel, hold or release `ids`, and empty the backlogs of `nodes`. Returns errors by node."""
        await self._follow_edits()
        queue = self._queue
        handed = self._queue.handovers.read()
        requests: dict[str, dict[AttemptKey, str]] = defaultdict(dict)
        for placed in queue.placed():
            key, request = placed.attempt.key, "cancel" if placed.cancelled else "hold" if placed.held else "release"
            if is_scheduler(placed.attempt.engine):
                continue
            if is_among(key.id, ids):
                for rank, node in enumerate((placed.attempt.node, *placed.attempt.peers)):
                    requests[node][key.of_rank(rank)] = request
            elif placed.attempt.node in nodes and key.id.number in handed:
                requests[placed.attempt.node][key] = "recall"
        current = {(placed.attempt.node, placed.attempt.key.id) for placed in queue.placed()}
        being_cancelled = {key.id for key in queue.requests.list_cancels()}
        being_held = {key.id for key in queue.requests.list_holds()}
        abandoned: dict[AttemptKey, str] = {}
        for key, node in queue.handovers.list_abandoned({id.number for id in ids} or handed).items():
            if (node, key.id) in current or not (node in nodes or is_among(key.id, ids)):
                continue
            abandoned[key] = node
            state = queue.job(key.id).state
            if key.id in being_cancelled or state is JobState.CANCELLED:
                requests[node][key] = "cancel"
            elif key.id in being_held or state is JobState.HELD:
                requests[node][key] = "hold"
            else:
                requests[node][key] = "recall"
        # Without the queue's name, these channels neither pause a backlog nor replace those of a dispatcher.
        engine = SshEngine(self._fleet)
        errors = {}

        async def send(node: str) -> None:
            if not await engine.control_jobs(node, requests[node], self._fleet.settings.jobs.grace):
                errors[node] = engine.last_error(node).removeprefix(f"{node}: ") or (
                    "no confirmation" if node in self._fleet.nodes else "not in the inventory"
                )

        try:
            await asyncio.gather(*map(send, requests))
        finally:
            await engine.close()
        reached = {
            (node, key)
            for node in requests.keys() - errors
            for key, request in requests[node].items()
            if request != "release"
        }

        def is_done() -> bool:
            """A dispatcher may have been sending one of the jobs meanwhile."""
            unstarted = (
                placed.attempt for placed in queue.placed() if placed.state in (JobState.QUEUED, JobState.STARTING)
            )
            return reached.isdisjoint((attempt.node, attempt.key) for attempt in unstarted)

        asked = set(abandoned.values()) - errors.keys()
        if asked:
            cancelled = (key for key, node in abandoned.items() if node in asked and requests[node][key] == "cancel")
            queue.handovers.confirm_cancels(cancelled)
            await asyncio.sleep(_STOP_DELAY)
        if requests.keys() - errors:
            await self._visit(GLANCE_TIMEOUT, is_done, asked=asked)
        return errors

    async def _follow_edits(self) -> None:
        """Open a dispatcher if attempts may have to get other node names. Otherwise, a request could go to the wrong machine."""
        nodes = {name: identify_node(node, self._fleet.settings.ssh) for name, node in self._fleet.nodes.items()}
        if self._queue.renames.has_renamed_attempts(nodes) or self._queue.renames.list_readdressed(nodes):
            with contextlib.suppress(LockedError):  # that dispatcher still has the right connections
                async with self._open_dispatcher(Stop()):
                    pass

    async def recall_share(self, opened: Collection[str]) -> set[int]:
        """Take back the ends of the backlogs for nodes that accept jobs again. Returns the submissions to hand over anew."""
        await self.collect()
        backlogs: dict[int, dict[str, list[AttemptKey]]] = defaultdict(lambda: defaultdict(list))
        for placed in self._queue.placed():
            if placed.is_in_backlog and (key := placed.attempt.key).attempt == 1:
                backlogs[key.id.number][placed.attempt.node].append(key)
        shares: dict[str, list[AttemptKey]] = defaultdict(list)
        for number, holders in backlogs.items():
            spec = self._queue.spec(number)
            takers = set(opened).intersection(find_candidates(self._fleet, spec.where)) - holders.keys()
            # A GPU that a colleague uses by now would not take its jobs again.
            for node, keys in holders.items() if takers and not spec.needs.gpus else ():
                kept = math.ceil(len(keys) * len(holders) / (len(holders) + len(takers)))
                shares[node] += sorted(keys, key=lambda key: key.id)[kept:]
        engine = SshEngine(self._fleet)
        try:
            await asyncio.gather(*(engine.recall(node, keys) for node, keys in shares.items() if keys))
        finally:
            await engine.close()
        return {key.id.number for keys in shares.values() for key in keys}

    async def copy_queue(self) -> None:
        """Update the replicas, and warn about those that are unreachable."""
        self._queue.controllers.require_current()
        async with self._open_replicas() as replicas:
            if replicas:
                await replicas.copy()
