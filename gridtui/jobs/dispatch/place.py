"""Apply the rules of `placement` to live node data, and record why jobs are waiting.

An *offer* says what a node has free for jobs. A node's *restriction* is what the queue has stored about it, such as a
drain or a quarantine. A *selection* is a job's `where`: the text that chooses its nodes.

A node's *capabilities* are what the engine has tested there; they are None unless the *runner*, the program that runs
jobs on the node, is connected. A *licence* is a named resource of which all jobs share a fixed number of units. Several
users' queues may share a node, and tell each other of their jobs through *reservations* there.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cache
from typing import NamedTuple

from ...errors import SelectionError
from ...model import NOTHING
from ...monitor.network import MachineStore
from ..engines.protocol import Engine, NodeCapabilities, Reservation
from ..model import Closure, JobId, Needs, Placement, ReadyJobs
from ..placement import (
    MAX_SAMPLE_AGE,
    Allocation,
    Licences,
    LicenceUnits,
    LoadTrace,
    NodeOffer,
    Planner,
    build_offer,
    reserve_ahead,
)
from ..placement.fairness import MAX_RESERVED_NODES
from ..placement.offers import other_reservations, running_cpus
from ..placement.rules import LicencePool, array_allowance, is_too_small
from ..queue import NodeRestriction, Queue
from ..view import JobView
from .context import AttemptTracker
from .routing import accepts_engine

_EXHAUSTED = -1
"""Stands for the end of a list of array indices. None cannot, because it is the index of a single job."""
_LOAD_SETTLED = 600.0
"""Seconds after which the load average fully reflects a job."""


class PlaceStep:
    """Builds offers from live data and plans placements."""

    def __init__(
        self, engine: Engine, fleet: JobView, tracker: AttemptTracker, licences: Mapping[str, int] = NOTHING
    ) -> None:
        """`licences` has the configured units of each licence."""
        self._engine = engine
        self._fleet = fleet
        self._tracker = tracker
        self._licences = licences
        # An engine need not have these two methods.
        self._node_error: Callable[[str], str] = getattr(engine, "last_error", lambda _: "")
        self._is_probing: Callable[[str], bool] = getattr(engine, "is_probing", lambda _: False)
        self._planner = Planner()
        self.machines = MachineStore()
        """What was last observed about each node's hardware and network. `refresh` reads it again."""
        self.falling_asleep: set[str] = set()
        """The nodes that `PowerStep` is putting to sleep."""
        self._cache: dict[str, tuple[tuple[object, ...], NodeOffer]] = {}
        """Each node's last offer with its inputs. Few of 1,000 nodes change between rounds."""
        self._other_traces: dict[str, LoadTrace] = {}
        """The load of other queues' jobs, by node."""
        self._last_offers: list[NodeOffer] = []
        """The offers of the last round."""
        self._last_placed_at = 0.0
        """When a job was last placed."""
        self._reservations: Mapping[str, Reservation] = {}
        """Reservations for waiting jobs, by node."""

    def offers(self, names: Iterable[str], restrictions: Mapping[str, NodeRestriction], now: float) -> list[NodeOffer]:
        """Return the offers of those nodes that are still in the inventory, and not assigned to another engine."""
        known = self._fleet.nodes
        engine = self._engine.name
        self.machines.refresh()
        return [
            self._offer(name, restrictions.get(name), now)
            for name in names
            if name in known and accepts_engine(known[name], engine)
        ]

    def _offer(self, name: str, restriction: NodeRestriction | None, now: float) -> NodeOffer:
        """Return a node's offer. It comes from the cache if nothing has changed that it depends on."""
        status = self._fleet.status(name)
        capabilities = self._engine.capabilities(name)
        record = self._tracker.node(name)
        reach = status.reach
        lacks_runner = capabilities is None and reach.up
        bar_kind, bar_reason = self._find_bar(name, restriction, lacks_runner, now)
        machine = self.machines.get(status.node)
        # Jobs have recently failed on a shunned node, and a suspect one has returned a wrong result.
        shunned = restriction is not None and bool(restriction.quarantines or restriction.broken)
        suspect = restriction is not None and restriction.wrong_results > 0

        sample = status.sample
        if sample is None or now - sample.time > MAX_SAMPLE_AGE:
            # Without a recent sample, build the offer each time, because its text may give the sample's age.
            cache_key: tuple[object, ...] = ()  # equals no real key
        else:
            verdict = status.verdict
            measured = (status.node, sample, status.facts, verdict.maintenance, verdict.mute, machine)
            connection = (reach.failed, reach.error, reach.pending, capabilities)
            # The record's version rises whenever this queue's jobs there take or release resources.
            cache_key = (measured, connection, bar_reason, shunned, suspect, record.version)
            if name in self._cache:
                cached_key, cached_offer = self._cache[name]
                if cached_key == cache_key:
                    return cached_offer

        shares = self._tracker.shares(name)  # the resources that this queue's jobs hold
        record.trace.follow_clock(now)  # correct the load history if the clock was set back
        self._trace_other_queues(name, capabilities, shares, now)
        offer = build_offer(
            status,
            shares,
            capabilities=capabilities,
            barred=bar_reason,
            barred_as=bar_kind,
            shunned=shunned,
            suspect=suspect,
            trace=record.trace,
            others=self._other_traces.get(name),
            machine=machine,
            now=now,
        )
        self._cache[name] = cache_key, offer
        return offer

    def _trace_other_queues(
        self, name: str, capabilities: NodeCapabilities | None, own_shares: Sequence[Allocation], now: float
    ) -> None:
        """Record how many CPUs the jobs of other queues use on a node, so that their load can be estimated.

        `own_shares` has the resources of this queue's jobs there. The history goes to `_other_traces`.
        """
        trace = self._other_traces.get(name)
        if trace is not None:
            trace.follow_clock(now)
        if capabilities is None:
            return
        cpus = running_cpus(other_reservations(capabilities, own_shares))
        if trace is None:
            trace = LoadTrace()
            trace.record(cpus, now - _LOAD_SETTLED)  # assume long-running jobs
            self._other_traces[name] = trace
        trace.record(cpus, now)

    def _find_bar(
        self, name: str, restriction: NodeRestriction | None, lacks_runner: bool, now: float
    ) -> tuple[Closure, str]:
        """Return why this queue gives a node no jobs, as a kind and as text. The text is empty if it does give some.

        `lacks_runner` means that the node is up, but the engine has no working connection to it.
        """
        if name in self.falling_asleep:
            return Closure.ASLEEP, "asleep"
        if restriction:
            reason = restriction.closed(now)
            if restriction.drained:
                kind = Closure.CHANGING if restriction.is_temporary else Closure.DRAINED
                return kind, reason
            if reason:
                return Closure.QUARANTINE, reason
        if lacks_runner:
            error = self._node_error(name)
            if error:
                kind = Closure.PROBING if self._is_probing(name) else Closure.OTHER
                return kind, f"cannot start jobs: {error}"
        return Closure.OTHER, ""

    def find_candidates(
        self, demands: Collection[tuple[str, Needs]], restrictions: Mapping[str, NodeRestriction]
    ) -> set[str]:
        """Return the nodes where a waiting job may go, judged without contacting them.

        Each of the `demands` is the selection and the needs of a job.
        """
        now = time.time()
        match = cache(self.match())  # gives the nodes of a selection; many jobs have the same selection
        names = self._fleet.nodes if demands else ()  # without demands, no offers need to be built
        drained = {name for name, restriction in restrictions.items() if restriction.drained}
        # These are the offers of the usable nodes that are no candidates yet.
        remaining = [
            offer
            for offer in self.offers(names, restrictions, now)
            if offer.closure is not Closure.MAINTENANCE and offer.node not in drained
        ]

        candidates = set[str]()
        for where, needs in demands:
            candidates.update(
                offer.node for offer in remaining if offer.node in match(where) and not is_too_small(needs, offer)
            )
            remaining = [offer for offer in remaining if offer.node not in candidates]
        return candidates

    def plan(
        self,
        ready: Sequence[ReadyJobs],
        names: Iterable[str],
        restrictions: Mapping[str, NodeRestriction],
        inputs: Mapping[int, Mapping[str, int]],
        now: float,
    ) -> Sequence[Placement]:
        """Choose nodes among `names` for the ready jobs that fit now, and remember the round for `reserve_ahead`.

        `inputs` has the known input sizes by submission and digest.
        """
        offers = self.offers(names, restrictions, now)
        self._last_offers = offers
        placements = self._planner.plan(ready, offers, self.match(), self._tracker.usage, now, inputs, self.licences())
        if placements:
            self._last_placed_at = now
        return placements

    def reserve_ahead(
        self, ready: Sequence[ReadyJobs], placed: Sequence[Placement], now: float
    ) -> Mapping[str, Reservation]:
        """Return the reservation to send to each node for the jobs that the last round could not place.

        A reservation keeps other queues from taking the resources that become free. `placed` has the placements of that
        round. An empty reservation cancels an earlier one, and makes a shared node report its free resources.
        """
        before = self._reservations
        # This is the function of the package `placement`, which chooses the nodes and what to reserve on them.
        reservations = reserve_ahead(
            ready,
            self._last_offers,
            self.match(),
            now,
            placed=placed,
            served=self._last_placed_at,
            before=before,
            licences=self.licences(),
        )

        # Leave nodes with new placements alone: those jobs need the reservation's place in line until they start.
        busy = {placement.node for placement in placed}
        for placement in placed:
            busy.update(peer.node for peer in placement.peers)
        unchanged = {node: reservation for node, reservation in before.items() if node in busy}
        self._reservations = reservations | unchanged

        to_contact = {*before, *reservations}
        if ready:
            shared_nodes = [offer.node for offer in self._last_offers if offer.reserved]  # used by other queues
            to_contact.update(shared_nodes[:MAX_RESERVED_NODES])
        empty = Reservation(queue="", user="")
        return {node: reservations.get(node, empty) for node in to_contact - busy}

    def licences(self) -> Licences:
        """Return the total and used units of each licence."""
        return {name: LicenceUnits(total, self._tracker.licences[name]) for name, total in self._licences.items()}

    @property
    def reserved_nodes(self) -> Mapping[int, str]:
        """The node that is reserved for each large submission."""
        return self._planner.kept

    def match(self) -> Callable[[str], Collection[str]]:
        """Return a function that gives the names of the nodes that match a selection at the time of its call."""

        def names(where: str) -> Collection[str]:
            try:
                return frozenset(self._fleet.select(where)) if where.strip() else frozenset(self._fleet.nodes)
            except SelectionError:
                return ()  # the inventory has changed since submission

        return names


def plan_round_robin(ready: Sequence[ReadyJobs], limit: int, licences: Licences = NOTHING) -> list[Placement]:
    """Choose up to `limit` jobs for an engine that picks the nodes itself, one of each submission in turn."""
    placements: list[Placement] = []
    pool = LicencePool(licences)
    turns = deque((submission, _iterate_allowed(submission)) for submission in ready)
    while turns and len(placements) < limit:
        # A submission gets another turn only if it places a job in this one.
        submission, indices = turns.popleft()
        spec = submission.spec
        if not pool.suffice(spec.licences):
            continue
        index = next(indices, _EXHAUSTED)
        if index == _EXHAUSTED:
            continue
        pool.take(spec.licences)
        lowest_sandbox_level = spec.sandbox.least  # the node is not known yet, so it is not known to offer more
        placements.append(Placement(JobId(submission.number, index), node="", level=lowest_sandbox_level))
        turns.append((submission, indices))
    return placements


def _iterate_allowed(submission: ReadyJobs) -> Iterator[int | None]:
    """Iterate over the indices of as many ready jobs as `--at-once` allows."""
    allowance = array_allowance(submission)
    if allowance < 0:  # no limit
        return iter(submission.ready)
    return iter(submission.ready[:allowance])


REASON_DELAY = 2.0
"""Seconds before a ready submission gets a reason. Most have started by then."""
REASON_MAX_AGE = 10.0
"""Seconds after which a reason is refreshed."""
SUBMISSIONS_PER_SECOND = 2000.0
"""An update is followed by a pause of one second for this many ready submissions."""
MAX_CHECKS = 10_000
"""Submission-node pairs per update: about 50 ms."""


class WaitReason(NamedTuple):
    """Why a submission's ready jobs have not started."""

    text: str
    is_brief: bool = False
    """It ends soon, as the first check of a node does, so it is refreshed more often."""


class _StoredReason(NamedTuple):
    """The reason that the queue has for a submission."""

    checked_at: float
    reason: WaitReason


class WaitReasons:
    """Stores in the queue why ready jobs have not started, at a limited rate and oldest reason first."""

    def __init__(
        self, queue: Queue, fleet: JobView, explain: Callable[[Sequence[ReadyJobs]], Mapping[int, WaitReason]]
    ) -> None:
        self._queue = queue
        self._fleet = fleet
        self._explain = explain
        self._ready_since: dict[int, float] = {}
        """When each submission was first seen ready."""
        self._last_reasons: dict[int, _StoredReason] = {}
        """The reason that we have last found for each submission, by its number."""
        self._next_update = 0.0

    def update(self, clock: float, stored: Iterable[ReadyJobs] = ()) -> None:
        """Refresh some reasons, and clear those of submissions that no longer wait. Raises StateError.

        `clock` is a monotonic time. `stored` has the jobs that wait in the backlogs of nodes. They need reasons too,
        but the queue does not list them as ready.
        """
        if clock < self._next_update:
            return
        ready = [*self._queue.dispatch.ready_jobs(time.time()), *stored]
        self._next_update = clock + len(ready) / SUBMISSIONS_PER_SECOND
        by_number = {submission.number: submission for submission in ready}
        for number in self._ready_since.keys() - by_number.keys():
            del self._ready_since[number]
        for number in by_number:
            self._ready_since.setdefault(number, clock)

        # The new texts by submission number. "" clears the reason of a submission that no longer waits.
        changes = {
            number: "" for number, entry in self._last_reasons.items() if entry.reason.text and number not in by_number
        }
        chosen = [by_number[number] for number in self._choose_due(clock)]
        if chosen:
            for number, reason in self._explain(chosen).items():
                previous = self._last_reasons.get(number)
                if previous is None or previous.reason.text != reason.text:
                    changes[number] = reason.text
                self._last_reasons[number] = _StoredReason(clock, reason)
        self._queue.dispatch.set_wait_reasons(changes)
        self._last_reasons = {number: entry for number, entry in self._last_reasons.items() if number in by_number}

    def _choose_due(self, clock: float) -> list[int]:
        """Return the numbers of the submissions to explain now: first those without a reason, then the oldest."""
        due = [
            number
            for number, since in self._ready_since.items()
            if clock - since >= REASON_DELAY and self._is_due(number, clock)
        ]
        due.sort(key=lambda number: self._last_reasons[number].checked_at if number in self._last_reasons else -1.0)
        node_count = max(1, len(self._fleet.nodes))
        limit = max(1, MAX_CHECKS // node_count)
        return due[:limit]

    def _is_due(self, number: int, clock: float) -> bool:
        """Whether a submission has no reason yet, or one that is too old."""
        if number not in self._last_reasons:
            return True
        checked_at, reason = self._last_reasons[number]
        max_age = REASON_DELAY if reason.is_brief else REASON_MAX_AGE
        return clock - checked_at >= max_age
