"""Decide which jobs of the queue this process may serve.

A job belongs to the inventory for which it was submitted, and the *fleet* is the inventory that this process has
loaded. Early releases did not store a job's inventory. If they were used with several, the queue is *mixed*, and a
fleet *claims* such a job once it is certain that the job is on one of its machines; see `claims.py`.

An *attempt* is one start of a job. A *stand-in* dispatches the jobs of another inventory that has no dispatcher.

A *submission* is what one `job submit` creates: a job or an array of jobs, with one `number`. One file has the jobs of
all inventories, and a `Queue` is one inventory's view of it. `queues.whole` sees them all, and `queues.earlier` those
of early releases. `dispatcher_info()` describes the process that holds a queue's *lease*, which is the right to start
its jobs.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

from ...errors import GridtuiError
from ...model.engines import SSH_ENGINE
from ..inventories import STEP_BACK
from ..model import Attempt, AttemptKey, JobId, Phase
from ..queue import Queue
from ..spec.arrays import format_ids
from .access import JobAccess

if TYPE_CHECKING:
    from ..dispatch.engine_set import EngineSet

STOP_TIMEOUT = 5.0
"""Seconds to wait for a dispatcher to stop."""


class JobOwnership:
    """Finds out which jobs are the fleet's, and asks the nodes where the queue alone cannot tell."""

    def __init__(self, access: JobAccess) -> None:
        self._access = access
        self._queues = access.queues

    def require_reach(self, number: int, verb: str, nodes: Collection[str]) -> Queue:
        """Return the queue for a submission's inventory.

        Raises UsageError if the fleet lacks one of these `nodes`, or shares no node at all with that inventory.
        `verb` is the command for the error's hint, as in `gridtui job VERB`.
        """
        queue = self._queues.get_owner(number)
        if not self._queues.can_reach(queue, nodes):
            raise self._queues.build_error(number, verb)
        return queue

    def list_servable(self) -> Sequence[JobId]:
        """Return the unfinished submissions that the fleet can serve, and warn about the others."""
        numbers = self._queues.whole.list_unfinished()
        unserved = self.find_unserved(numbers, counts_dispatchers=False)
        ids_by_queue: dict[Queue, list[JobId]] = {}
        for number, queue in unserved.items():
            ids_by_queue.setdefault(queue, []).append(JobId(number))
        for queue, ids in ids_by_queue.items():
            self._warn_of_foreign_jobs(queue, ids)
        return [JobId(number) for number in numbers if number not in unserved]

    def _warn_of_foreign_jobs(self, queue: Queue, ids: Sequence[JobId]) -> None:
        if self._queues.is_mixed(queue.id):
            origin = "an earlier gridtui, which did not record its inventory"
            fix = self._queues.format_fix(queue, "job wait ID")
        else:
            origin = "another inventory"
            fix = self._queues.format_fix(queue, "job wait")
        self._access.on_warning(f"not waiting for job {format_ids(ids, 200)} of {origin}; {fix}")

    def find_unserved(self, numbers: Collection[int], *, counts_dispatchers: bool = True) -> dict[int, Queue]:
        """Return those of the submissions that this fleet cannot dispatch, each with the queue of its inventory.

        Either they are in a mixed queue and the fleet has not claimed them, or they belong to another inventory that
        the fleet cannot stand in for. With `counts_dispatchers`, the second kind is left out if another process
        dispatches that inventory.
        """
        unserved: dict[int, Queue] = {}
        for inventory in self._queues.whole.inventories.list_active():
            queue = self._queues.get(inventory)
            holder = queue.dispatcher_info()
            # The first kind. If a mixed queue has a dispatcher that is no stand-in, that is an earlier release, which
            # serves all its jobs.
            if not holder or holder.is_stand_in:
                unclaimed = self.list_unclaimed(queue).intersection(numbers)
                unserved |= dict.fromkeys(sorted(unclaimed), queue)

            # The second kind.
            has_other_dispatcher = holder is not None and holder.pid != os.getpid()
            if queue is self._access.queue or (counts_dispatchers and has_other_dispatcher):
                continue
            # An adoption means that another machine has taken the queue over.
            can_dispatch = self._queues.can_dispatch(queue) and not queue.controllers.describe_adoption()
            unfinished = set(queue.list_unfinished()).intersection(numbers)
            for number in sorted(unfinished):
                is_served = can_dispatch and self._queues.can_place(queue, number)  # we have the nodes that it needs
                if not is_served:
                    unserved[number] = queue
        return unserved

    async def dismiss_stand_in(self, queue: Queue) -> None:
        """Ask a stand-in to give up the queue's lease, and wait a little for that.

        A stand-in may lack nodes or groups of this inventory, and its process may go on running for days.
        """
        deadline = time.monotonic() + STOP_TIMEOUT
        while True:
            holder = queue.dispatcher_info()
            if not holder or not holder.is_stand_in or time.monotonic() >= deadline:
                return
            queue.lease.tell_dispatcher(STEP_BACK)
            await asyncio.sleep(self._access.POLL_INTERVAL)

    # ---- mixed queues ----

    def list_unclaimed(self, queue: Queue) -> set[int]:
        """Return the unfinished submissions of a mixed queue that the fleet has not claimed."""
        if not self._queues.is_mixed(queue.id):
            return set()
        return set(self._queues.earlier.list_unfinished()).difference(queue.list_unfinished())

    async def claim_earlier(self, named: Collection[int] = ()) -> None:
        """In a mixed queue, claim the jobs that are on the fleet's machines.

        A submission that has no attempt gives no clue. It is claimed only if its number is in `named`.
        """
        # First claim the jobs that the queue alone shows to be on the fleet's machines.
        await self._access.when_unlocked(self._queues.claim_certain)
        earlier = self._queues.earlier
        if not self._queues.is_mixed(earlier.id) or not earlier.has_active_jobs():
            return

        claims = self._queues.claims
        # If a node's name has meant other machines too, only the node can say whether it has the attempts.
        async with self._access.open_engines(earlier) as engines:
            is_known = await self._ask_for_attempts(engines, claims.list_doubtful(), origin="an earlier gridtui")
        on_our_nodes = {key for key in is_known if is_known[key]}
        claimable = claims.choose(named, on_our_nodes)  # only looks; `claims.claim` stores the claims
        # Also go on if the user has named a job that the fleet has claimed already.
        if claimable or any(claims.is_own(number) for number in named):
            self._access.fleet.gate.admit()  # raises UsageError in read-only mode
            await self.dismiss_stand_in(earlier)
            await self._access.when_unlocked(partial(claims.claim, named, on_our_nodes))

    async def require_claims(self, numbers: Collection[int], verb: str) -> None:
        """Raise UsageError unless the fleet has claimed these submissions of a mixed queue, or can claim them now."""
        if not all(map(self._queues.claims.is_own, numbers)):
            await self.claim_earlier()
        for number in sorted(numbers):
            if not self._queues.claims.is_own(number):
                raise self._queues.build_error(number, verb)

    # ---- edited addresses ----

    async def follow_new_addresses(self) -> None:
        """Let the fleet take over a stored inventory, if it is that inventory with all its addresses changed.

        After such an edit, the stored inventory looks like another fleet. It is the same one if each node that should
        have attempts knows one of them at its new address.
        """
        if self._access.fleet.settings.guard.read_only:
            return
        # The candidates come from the same files as the fleet, but share no node with it.
        for queue in self._queues.list_replaced():
            busy = queue.list_busy_nodes()
            attempts = [placed.attempt for placed in queue.placed()]
            knows_attempts = await self.ask_new_addresses(attempts, busy)
            if all(knows_attempts.get(node) for node in busy):
                inventories = self._queues.whole.inventories
                await self._access.when_unlocked(partial(inventories.replace, queue.id, self._queues.loaded))

    async def ask_new_addresses(self, attempts: Iterable[Attempt], nodes: Container[str]) -> dict[str, bool]:
        """Return for each of these nodes whether it knows one of its attempts. A silent node is left out."""
        keys_by_node: dict[str, list[AttemptKey]] = {}
        for attempt in attempts:
            # A job may run on several nodes. Each knows the attempt under a key with its own position, the rank.
            for rank, node in enumerate((attempt.node, *attempt.peers)):
                if node in nodes:
                    keys_by_node.setdefault(node, []).append(attempt.key.of_rank(rank))
        async with self._access.open_engines() as engines:
            is_known = await self._ask_for_attempts(engines, keys_by_node, origin="its former address")

        knows_attempts = {}
        for node, keys in keys_by_node.items():
            answers = [is_known[key] for key in keys if key in is_known]
            if answers:
                knows_attempts[node] = any(answers)
        return knows_attempts

    async def _ask_for_attempts(
        self, engines: EngineSet, keys_by_node: Mapping[str, Sequence[AttemptKey]], origin: str
    ) -> dict[AttemptKey, bool]:
        """Return for each attempt whether its node knows it. Those of silent nodes are left out.

        `origin` says in a warning where the attempts come from.
        """
        is_known: dict[AttemptKey, bool] = {}

        async def ask(node: str, keys: Sequence[AttemptKey]) -> None:
            try:
                reports = await engines.get(SSH_ENGINE).poll(node, keys)
            except GridtuiError as error:
                self._access.on_warning(f"cannot ask {node} for the jobs of {origin}: {error}")
                return
            asked = set(keys)
            for report in reports:
                if report.key in asked:
                    is_known[report.key] = report.phase is not Phase.UNKNOWN

        await asyncio.gather(*(ask(node, keys) for node, keys in keys_by_node.items()))
        return is_known
