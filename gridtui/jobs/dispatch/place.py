"""Apply the rules of `placement` to live node data, and record why jobs are waiting."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import cache
from typing import NamedTuple

from ...errors import SelectionError
from ...model import NOTHING
from ...monitor.network import MachineStore
from ..engines.protocol import Engine, Reservation
from ..model import Closure, JobId, Needs, Placement, ReadyJobs
from ..placement import (
    MAX_SAMPLE_AGE,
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
        self._node_error: Callable[[str], str] = getattr(engine, "last_error", lambda _: "")
        self._is_probing: Callable[[str], bool] = getattr(engine, "is_probing", lambda _: False)
        self._planner = Planner()
        self.machines = MachineStore()
        self.falling_asleep: set[str] = set()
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

    def _offer(self, name: str, restrictions: NodeRestriction | None, now: float) -> NodeOffer:
        status = self._fleet.status(name)
        capabilities = self._engine.capabilities(name)
        record = self._tracker.node(name)
        lacks_runner = capabilities is None and status.reach.up
        barred_as, barred = self._find_bar(name, restrictions, lacks_runner, now)
        machine = self.machines.get(status.node)
        shunned = restrictions is not None and bool(restrictions.quarantines or restrictions.broken)
        suspect = restrictions is not None and restrictions.wrong_results > 0
        reach = status.reach
        sample = status.sample
        if sample is None or now - sample.time > MAX_SAMPLE_AGE:
            cache_key: tuple[object, ...] = ()  # not cached: the message contains the sample's age
        else:
            cache_key = (
                *(status.node, sample, status.facts, status.verdict.maintenance, status.verdict.asleep, machine),
                *(reach.failed, reach.error, reach.pending, capabilities, barred, shunned, suspect, record.version),
            )
            if name in self._cache and self._cache[name][0] == cache_key:
                return self._cache[name][1]
        shares = self._tracker.shares(name)
        for trace in filter(None, (record.trace, self._other_traces.get(name))):
            trace.follow_clock(now)
        if capabilities is not None:
            cpus = running_cpus(other_reservations(capabilities, shares))
            if name not in self._other_traces:
                self._other_traces[name] = LoadTrace()
                self._other_traces[name].record(cpus, now - _LOAD_SETTLED)  # assume long-running jobs
            self._other_traces[name].record(cpus, now)
        result = build_offer(
            status,
            shares,
            capabilities=capabilities,
            barred=barred,
            barred_as=barred_as,
            shunned=shunned,
            suspect=suspect,
            trace=record.trace,
            others=self._other_traces.get(name),
            machine=machine,
            now=now,
        )
        self._cache[name] = cache_key, result
        return result

    def _find_bar(
        self, name: str, restrictions: NodeRestriction | None, lacks_runner: bool, now: float
    ) -> tuple[Closure, str]:
        """Return why this queue gives a node no jobs, as a kind and as text. The text is empty if it does."""
        if name in self.falling_asleep:
            return Closure.ASLEEP, "asleep"
        if restrictions and (reason := restrictions.closed(now)):
            return Closure.DRAINED if restrictions.drained else Closure.QUARANTINE, reason
        if lacks_runner and (error := self._node_error(name)):
            return Closure.PROBING if self._is_probing(name) else Closure.OTHER, f"cannot start jobs: {error}"
        return Closure.OTHER, ""

    def find_candidates(
        self, demands: Collection[tuple[str, Needs]], restrictions: Mapping[str, NodeRestriction]
    ) -> set[str]:
        """Return the nodes where a job with one of these selections and needs may go, judged without contacting them."""
        now = time.time()
        match = cache(self.match())
        candidates = set[str]()
        offers = [
            offer
            for offer in self.offers(self._fleet.nodes if demands else (), restrictions, now)
            if offer.closure is not Closure.MAINTENANCE
            and not (offer.node in restrictions and restrictions[offer.node].drained)
        ]
        for where, needs in demands:
            candidates.update(
                offer.node for offer in offers if offer.node in match(where) and not is_too_small(needs, offer)
            )
            offers = [offer for offer in offers if offer.node not in candidates]
        return candidates

    def plan(
        self,
        ready: Sequence[ReadyJobs],
        names: Iterable[str],
        restrictions: Mapping[str, NodeRestriction],
        inputs: Mapping[int, Mapping[str, int]],
        now: float,
    ) -> Sequence[Placement]:
        """Plan one round. `inputs` has the known input sizes by submission and digest."""
        self._last_offers = offers = self.offers(names, restrictions, now)
        placements = self._planner.plan(ready, offers, self.match(), self._tracker.usage, now, inputs, self.licences())
        self._last_placed_at = now if placements else self._last_placed_at
        return placements

    def reserve_ahead(
        self, ready: Sequence[ReadyJobs], placed: Sequence[Placement], now: float
    ) -> Mapping[str, Reservation]:
        """Return the reservation to send to each node for the jobs that the last round could not place.

        An empty reservation cancels an earlier one, and makes a shared node report its free resources.
        """
        before = self._reservations
        busy = {rank.node for first in placed for rank in (first, *first.peers)}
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
        self._reservations = reservations | {node: reservation for node, reservation in before.items() if node in busy}
        shared = [offer.node for offer in self._last_offers if offer.reserved][:MAX_RESERVED_NODES] if ready else []
        to_contact = {*before, *reservations, *shared} - busy
        return {node: reservations.get(node, Reservation("", "")) for node in to_contact}

    def licences(self) -> Licences:
        """Return the total and used units of each licence."""
        return {name: LicenceUnits(total, self._tracker.licences[name]) for name, total in self._licences.items()}

    @property
    def reserved_nodes(self) -> Mapping[int, str]:
        """The node that is reserved for each large submission."""
        return self._planner.kept

    def match(self) -> Callable[[str], Collection[str]]:
        """Return a function that resolves a selection with current values."""

        def names(where: str) -> Collection[str]:
            try:
                return frozenset(self._fleet.select(where)) if where.strip() else frozenset(self._fleet.nodes)
            except SelectionError:
                return ()  # the inventory has changed since submission

        return names


def plan_round_robin(ready: Sequence[ReadyJobs], limit: int, licences: Licences = NOTHING) -> list[Placement]:
    """Choose up to `limit` jobs for a self-placing engine, round robin over the submissions."""
    placements: list[Placement] = []
    units = LicencePool(licences)
    left = [
        (
            submission,
            iter(submission.ready if (allowed := array_allowance(submission)) < 0 else submission.ready[:allowed]),
        )
        for submission in ready
    ]
    while left and len(placements) < limit:
        for pair in tuple(left):
            submission, indices = pair
            if not units.suffice(submission.spec.licences) or (index := next(indices, _EXHAUSTED)) == _EXHAUSTED:
                left.remove(pair)
                continue
            units.take(submission.spec.licences)
            placements.append(Placement(JobId(submission.number, index), "", submission.spec.sandbox.least))
            if len(placements) >= limit:
                break
    return placements


REASON_DELAY = 2.0
"""Seconds before a ready submission gets a reason. Most have started by then."""
REASON_MAX_AGE = 10.0
"""Seconds after which a reason is refreshed."""
SUBMISSIONS_PER_SECOND = 2000.0
"""More submissions make updates less frequent."""
MAX_CHECKS = 10_000
"""Submission-node pairs per update: about 50 ms."""


class WaitReason(NamedTuple):
    """Why a submission's ready jobs have not started."""

    text: str
    is_brief: bool = False
    """It ends soon, as the first check of a node does, so it is refreshed more often."""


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
        self._stored: dict[int, tuple[float, WaitReason]] = {}
        self._next_update = 0.0

    def update(self, clock: float, stored: Iterable[ReadyJobs] = ()) -> None:
        """Refresh some reasons. `clock` is monotonic, and `stored` has the jobs that wait in backlogs. Raises StateError."""
        if clock < self._next_update:
            return
        now = time.time()
        ready = [*self._queue.dispatch.ready_jobs(now), *stored]
        self._next_update = clock + len(ready) / SUBMISSIONS_PER_SECOND
        by_number = {submission.number: submission for submission in ready}
        for number in self._ready_since.keys() - by_number.keys():
            del self._ready_since[number]
        for number in by_number:
            self._ready_since.setdefault(number, clock)
        changes = {
            number: "" for number, (_, reason) in self._stored.items() if reason.text and number not in by_number
        }
        due = [
            number
            for number, since in self._ready_since.items()
            if clock - since >= REASON_DELAY and self._is_due(number, clock)
        ]
        names = self._fleet.nodes
        due.sort(key=lambda number: self._stored[number][0] if number in self._stored else -1.0)
        chosen = due[: max(1, MAX_CHECKS // max(1, len(names)))]
        if chosen:
            for number, reason in self._explain([by_number[number] for number in chosen]).items():
                if number not in self._stored or self._stored[number][1].text != reason.text:
                    changes[number] = reason.text
                self._stored[number] = clock, reason
        self._queue.dispatch.set_wait_reasons(changes)
        self._stored = {number: entry for number, entry in self._stored.items() if number in by_number}

    def _is_due(self, number: int, clock: float) -> bool:
        if number not in self._stored:
            return True
        then, reason = self._stored[number]
        return clock - then >= (REASON_DELAY if reason.is_brief else REASON_MAX_AGE)
