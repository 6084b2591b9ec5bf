"""Reach the nodes briefly, for commands that do not stay to dispatch.

Such a *visit* hands jobs over, stops them, or collects their results. If another process dispatches, it waits for that
one to do the work, and takes its place if it ends.

Jobs that are *handed over* go into *backlogs*: lists that the nodes work through without this machine. To *recall* an
attempt is to take it out of its backlog. An attempt is *abandoned* if it was given up because its node stopped
answering; it may still run there.

A *submission* is one job or an array, and has a number. An *attempt* is one run of a job. It is *placed* from the
moment it is given to a node or a scheduler until its results are here. A *drained* node accepts no new jobs.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import TYPE_CHECKING

from .._base.fanout import Stop
from ..errors import LockedError, UsageError
from ..model.engines import features_of, is_scheduler
from .dispatch.routing import EngineRouter, find_candidates
from .engines.ssh import SshEngine
from .model import AttemptKey, JobId, JobState, is_among
from .queue.inventories import identify_node
from .queue.transitions import has_unwritable_outputs

if TYPE_CHECKING:
    from .dispatch.dispatcher import Dispatcher
    from .queue import PlacedAttempt, Queue
    from .queue.handovers import HandedSubmission
    from .queue.lease import DispatcherInfo
    from .replicas import Replicas
    from .view import JobView

GLANCE_TIMEOUT = 5.0
"""Seconds that a query waits for nodes."""
VISIT_TIMEOUT = 15.0
"""Seconds that a change waits for nodes. Transfers of a handover have no limit."""
_POLL_INTERVAL = 0.1
_STOP_DELAY = 1.0
"""Seconds after which a node knows which processes of a lost attempt it cannot stop. It is asked only once."""

_Requests = dict[str, dict[AttemptKey, str]]
"""By node and attempt, one of "cancel", "hold", "release" and "recall"."""


@dataclass(slots=True)
class Handover:
    """Where the jobs are after a handover, and which of them still need this machine."""

    nodes: dict[str, int] = field(default_factory=dict)
    """Jobs in the backlog of each node."""
    remaining: dict[int, str] = field(default_factory=dict)
    """By submission, why jobs still need this machine."""
    independent: Counter[str] = field(default_factory=Counter)
    """Jobs that go on without this machine, running or not, by node or scheduler."""
    dependent: int = 0
    """The number of jobs that still need this machine."""
    volatile: list[str] = field(default_factory=list)
    """Nodes that are known not to resume after a reboot."""

    def add(self, other: Handover) -> None:
        """Add the result for another inventory."""
        self.nodes = dict(Counter(self.nodes) + Counter(other.nodes))
        self.remaining |= other.remaining
        self.independent.update(other.independent)
        self.dependent += other.dependent
        self.volatile = sorted({*self.volatile, *other.volatile})


def _add_dependent(handover: Handover, number: int, count: int, reason: str) -> None:
    """Count jobs of a submission that still need this machine. The submission's first reason is kept."""
    handover.dependent += count
    handover.remaining.setdefault(number, reason)


def _choose_request(placed: PlacedAttempt) -> str:
    """Return the request that brings an attempt on its node into the state that the user wants."""
    if placed.cancelled:
        return "cancel"
    if placed.held:
        return "hold"
    return "release"


class NodeVisit:
    """Short contacts with the nodes for the jobs of one queue. Methods raise like `Jobs.dispatch`."""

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
        """Dispatch until the queue and the nodes agree, and return the nodes that did not answer.

        - `starts` says for an engine's name whether that engine may also start jobs.
        - If `awaited` is None, the visit ends after `timeout` seconds. Otherwise it still completes the transfers to
          nodes, and fetches the results of the submissions with these numbers.
        - The `asked` nodes are polled even if their attempts count as lost.

        If another process is the dispatcher, this waits until `is_done` or the timeout, and returns no nodes.
        """
        deadline = time.monotonic() + timeout
        while True:
            with contextlib.suppress(LockedError):
                async with self._open_dispatcher(Stop()) as dispatcher:
                    silent = await dispatcher.visit(timeout, starts, awaited, asked)
                    self._holder = self._queue.dispatcher_info()
                    return silent

            # Another process dispatches. As long as it is alive, it gets more time for transfers.
            self._holder = self._queue.dispatcher_info()
            is_alive = self._holder is not None and self._holder.silence <= timeout  # the age of its heartbeat
            extension = 0.0
            if is_alive and awaited is not None:
                extension = self._fleet.settings.jobs.lost_after
            if is_done() or time.monotonic() > deadline + extension:
                return set()
            await asyncio.sleep(_POLL_INTERVAL)

    async def collect(self, numbers: Collection[int] = ()) -> set[str]:
        """Update the states of all jobs, and return the nodes that did not answer.

        For the submissions `numbers`, it also waits until the results of ended attempts are fetched, unless they cannot
        be written.
        """

        def is_done() -> bool:
            # An attempt that has ended stays placed until its results are fetched.
            attempts = (placed.attempt for placed in self._queue.placed())
            unfetched = (attempt.key.id for attempt in attempts if attempt.ended and attempt.key.id.number in numbers)
            return all(has_unwritable_outputs(self._queue.job(id)) for id in unfetched)

        # Without `numbers`, pass None. Only then does the visit end at the timeout, even if transfers still run.
        return await self._visit(GLANCE_TIMEOUT, is_done, awaited=numbers or None)

    async def hand_over(self, numbers: Sequence[int], *, starts: bool) -> Handover:
        """Get the jobs of these handed-over submissions to the nodes, and say where they are then.

        With `starts`, also start what fits now, and wake nodes.
        """
        queue = self._queue
        deadline = time.monotonic() + VISIT_TIMEOUT
        try:
            queue.lease.require_backlogs()  # raises if the running dispatcher is too old to hand jobs over
        except UsageError as error:
            return self.describe(numbers, obstacle=str(error))

        # Clear the reasons why jobs were not sent earlier. Then a dispatcher, here or elsewhere, tries them at once.
        queue.handovers.set_reasons(dict.fromkeys(numbers, ""))
        queue.wake()
        for_backlogs = {number for number in numbers if self._uses_backlogs(number)}

        def is_done() -> bool:
            # After the deadline, wait only for transfers to backlogs, and no longer for schedulers.
            is_late = time.monotonic() > deadline
            return self._is_handover_settled(for_backlogs if is_late else set(numbers))

        def may_start(engine: str) -> bool:
            return starts or is_scheduler(engine)  # a scheduler gets its jobs by a start request

        await self._visit(VISIT_TIMEOUT, is_done, starts=may_start, awaited=())  # completes all transfers
        holder = queue.dispatcher_info()
        obstacle = holder.describe_stall() if holder else ""  # not empty if another process dispatches, but hangs
        return self.describe(numbers, obstacle)

    def _is_handover_settled(self, numbers: set[int]) -> bool:
        """Whether each ready job of these submissions is confirmed by its node, or has a reason for being unsent."""
        handed = self._queue.handovers.read()
        ready = {submission.number for submission in self._queue.dispatch.ready_jobs(time.time())}
        with_unsent_jobs = numbers & ready & handed.keys()
        reasons = (handed[number].unsent for number in with_unsent_jobs)  # "" until a dispatcher has tried to send them
        if not all(reasons):
            return False
        return not any(self._queue.handovers.list_unconfirmed(number) for number in numbers)

    def _uses_backlogs(self, number: int) -> bool:
        """Whether the engine of a submission hands jobs over by putting them into backlogs."""
        with contextlib.suppress(UsageError):
            engine = EngineRouter(self._fleet).engine_for(self._queue.spec(number))
            return features_of(engine).has_backlogs
        return False

    def describe(self, numbers: Sequence[int], obstacle: str = "") -> Handover:
        """Say where the jobs of these submissions are, according to the queue. `obstacle` is why nothing was tried."""
        result = Handover()
        handed = self._queue.handovers.read()
        # If no dispatcher runs now, use what the dispatcher of the last visit knew about the nodes.
        holder = self._queue.dispatcher_info() or self._holder
        self._count_placed(result, numbers, obstacle, holder)
        self._count_waiting(result, set(numbers), obstacle, handed)
        if holder:
            places_with_jobs = result.independent.keys()
            result.volatile = sorted(holder.volatile.intersection(places_with_jobs))
        return result

    def _count_placed(
        self, result: Handover, numbers: Sequence[int], obstacle: str, holder: DispatcherInfo | None
    ) -> None:
        """Add the jobs that nodes or schedulers have to `result`. Cancelled and held jobs do not count.

        A job counts as dependent on this machine if its node has not confirmed it, or would end it when the dispatcher
        `holder` disconnects. It also does if it waits on a drained node, and `obstacle` keeps it from being recalled.
        """
        queue = self._queue
        wanted = set(numbers)
        drained = {name for name, restriction in queue.node_restrictions().items() if restriction.drained}
        unconfirmed: set[JobId] = set()
        for number in numbers:
            unconfirmed |= queue.handovers.list_unconfirmed(number)

        in_backlog = Counter[str]()
        for placed in queue.placed():
            attempt = placed.attempt
            number = attempt.key.id.number
            if number not in wanted or placed.cancelled or placed.held:
                continue

            place = attempt.engine if is_scheduler(attempt.engine) else attempt.node
            is_stuck = obstacle and placed.is_in_backlog and place in drained
            if attempt.key.id in unconfirmed or is_stuck:
                _add_dependent(result, number, 1, obstacle or f"{place} has not confirmed them")
            elif holder and place in holder.fleeting:  # jobs there end with the dispatcher's connection
                _add_dependent(result, number, 1, f"on {place}, {holder.fleeting[place]}")
            elif placed.state is not JobState.HELD:  # a job can be held although no request (`placed.held`) is stored
                # A job on several nodes counts on the first. Its other nodes, the `peers`, are listed with 0.
                for peer in attempt.peers:
                    result.independent.setdefault(peer, 0)
                result.independent[place] += 1
                in_backlog[place] += int(placed.is_in_backlog)
        result.nodes = {node: count for node, count in in_backlog.items() if count}

    def _count_waiting(
        self, result: Handover, numbers: set[int], obstacle: str, handed: Mapping[int, HandedSubmission]
    ) -> None:
        """Add the jobs that no node or scheduler has yet to `result`, each submission with the reason for that.

        `obstacle` is as in `describe`, and `handed` has the handed-over submissions by number.
        """
        for submission in self._queue.active_submissions():
            number = submission.number
            if number not in numbers:
                continue
            count = self._queue.count_waiting(number)
            if not count:
                continue

            if submission.waits:  # for a dependency
                reason = submission.why
            elif obstacle:
                reason = obstacle
            elif number in handed:
                reason = handed[number].unsent  # why the dispatcher has not sent the jobs
            else:
                reason = ""
            _add_dependent(result, number, count, reason or "not ready to start yet")

    async def deliver(self, ids: Collection[JobId], nodes: Collection[str]) -> dict[str, str]:
        """Deliver the requests to cancel, hold or release `ids`, and empty the backlogs of `nodes`.

        Returns the errors by node.
        """
        await self._follow_inventory_edits()
        handed = self._queue.handovers.read()
        requests = self._build_requests(ids, nodes, handed)
        abandoned = self._add_abandoned(requests, ids, nodes, handed)
        errors = await self._send_requests(requests)
        delivered = {node: by_key for node, by_key in requests.items() if node not in errors}

        # Some nodes with abandoned attempts have answered after all. Record the cancels that they got, and poll them.
        asked = set(abandoned.values()) - errors.keys()
        if asked:
            cancelled = (key for key, node in abandoned.items() if node in asked and requests[node][key] == "cancel")
            self._queue.handovers.confirm_cancels(cancelled)
            await asyncio.sleep(_STOP_DELAY)  # give the nodes time to stop the attempts before the visit polls them
        if delivered:
            await self._visit(GLANCE_TIMEOUT, lambda: self._have_taken_effect(delivered), asked=asked)
        return errors

    def _build_requests(self, ids: Collection[JobId], nodes: Collection[str], handed: Collection[int]) -> _Requests:
        """Return the requests for the attempts of `ids`, and recalls for the `handed` submissions on `nodes`."""
        requests: _Requests = defaultdict(dict)
        for placed in self._queue.placed():
            attempt = placed.attempt
            key = attempt.key
            if is_scheduler(attempt.engine):
                continue
            if is_among(key.id, ids):
                # A job on several nodes has a key for each of them, and each gets the request.
                for rank, node in enumerate((attempt.node, *attempt.peers)):
                    requests[node][key.of_rank(rank)] = _choose_request(placed)
            elif attempt.node in nodes and key.id.number in handed:
                requests[attempt.node][key] = "recall"
        return requests

    def _add_abandoned(
        self, requests: _Requests, ids: Collection[JobId], nodes: Collection[str], handed: Collection[int]
    ) -> dict[AttemptKey, str]:
        """Add requests for the abandoned attempts of `ids` or on `nodes`. Return these attempts, each with its node.

        `handed` has the numbers of the handed-over submissions. An attempt is recalled, unless its job is cancelled or
        held.
        """
        queue = self._queue
        current = {(placed.attempt.node, placed.attempt.key.id) for placed in queue.placed()}
        being_cancelled = {key.id for key in queue.requests.list_cancels()}
        being_held = {key.id for key in queue.requests.list_holds()}
        numbers = {id.number for id in ids} or handed  # without `ids`, look at all handed-over submissions

        abandoned = {}
        for key, node in queue.handovers.list_abandoned(numbers).items():
            is_concerned = node in nodes or is_among(key.id, ids)
            has_newer_attempt_there = (node, key.id) in current
            if not is_concerned or has_newer_attempt_there:
                continue

            abandoned[key] = node
            state = queue.job(key.id).state
            if key.id in being_cancelled or state is JobState.CANCELLED:
                requests[node][key] = "cancel"
            elif key.id in being_held or state is JobState.HELD:
                requests[node][key] = "hold"
            else:
                requests[node][key] = "recall"
        return abandoned

    async def _send_requests(self, requests: _Requests) -> dict[str, str]:
        """Send requests to all their nodes at once, and return the errors by node."""
        # This engine is not given the queue's id, so the nodes do not take it for a dispatcher. Otherwise, they would
        # pause their backlogs, and replace the channels of the real dispatcher.
        engine = SshEngine(self._fleet)
        errors = {}

        async def send(node: str) -> None:
            is_confirmed = await engine.control_jobs(node, requests[node], self._fleet.settings.jobs.grace)
            if is_confirmed:
                return
            error = engine.last_error(node).removeprefix(f"{node}: ")
            if not error:
                error = "no confirmation" if node in self._fleet.nodes else "not in the inventory"
            errors[node] = error

        try:
            await asyncio.gather(*map(send, requests))
        finally:
            await engine.close()
        return errors

    def _have_taken_effect(self, delivered: _Requests) -> bool:
        """Whether the queue shows the effect of the `delivered` requests to cancel, hold or recall.

        That is so when none of their attempts is still queued or starting. It can take a while, because a dispatcher
        may have been sending an attempt to its node at the same time.
        """
        for placed in self._queue.placed():
            if placed.state in (JobState.QUEUED, JobState.STARTING):
                request = delivered.get(placed.attempt.node, {}).get(placed.attempt.key)
                if request is not None and request != "release":
                    return False
        return True

    async def _follow_inventory_edits(self) -> None:
        """Update the node names of stored attempts, if the inventory has renamed nodes or changed their addresses.

        Opening a dispatcher does that as a side effect. Without it, a request could go to the wrong machine.
        """
        nodes = {name: identify_node(node, self._fleet.settings.ssh) for name, node in self._fleet.nodes.items()}
        if self._queue.renames.has_renamed_attempts(nodes) or self._queue.renames.list_readdressed(nodes):
            with contextlib.suppress(LockedError):  # a running dispatcher is still connected to the right machines
                async with self._open_dispatcher(Stop()):
                    pass

    async def recall_share(self, opened: Collection[str]) -> set[int]:
        """Take back the ends of the backlogs, so that the `opened` nodes, which accept jobs again, get their share.

        Returns the submissions to hand over anew.
        """
        await self.collect()
        shares: dict[str, list[AttemptKey]] = defaultdict(list)
        for number, backlogs in self._list_first_attempts_in_backlogs().items():
            spec = self._queue.spec(number)
            new_nodes = set(opened).intersection(find_candidates(self._fleet, spec.where)) - backlogs.keys()
            # GPU jobs are not recalled. A colleague may use their GPU by now, and then they could not return to it.
            if not new_nodes or spec.needs.gpus:
                continue
            # For example, if one node joins three others, each of these keeps three quarters of its backlog.
            all_nodes = len(backlogs) + len(new_nodes)
            for node, keys in backlogs.items():
                kept = math.ceil(len(keys) * len(backlogs) / all_nodes)
                shares[node] += sorted(keys, key=lambda key: key.id)[kept:]

        engine = SshEngine(self._fleet)
        try:
            await asyncio.gather(*(engine.recall(node, keys) for node, keys in shares.items() if keys))
        finally:
            await engine.close()
        return {key.id.number for key in chain.from_iterable(shares.values())}

    def _list_first_attempts_in_backlogs(self) -> dict[int, dict[str, list[AttemptKey]]]:
        """Return the attempts that wait in backlogs and are not retries, by submission and node."""
        backlogs: dict[int, dict[str, list[AttemptKey]]] = defaultdict(lambda: defaultdict(list))
        for placed in self._queue.placed():
            key = placed.attempt.key
            if placed.is_in_backlog and key.attempt == 1:
                backlogs[key.id.number][placed.attempt.node].append(key)
        return backlogs

    async def copy_queue(self) -> None:
        """Update the queue's copies on the nodes of `jobs.replicas`, if any, and warn about unreachable ones.

        Raises StateError if the queue was deleted, or another machine has adopted it.
        """
        self._queue.controllers.require_current()
        async with self._open_replicas() as replicas:
            if replicas:
                await replicas.copy()
