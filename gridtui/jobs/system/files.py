"""Read the logs of jobs, and fetch or delete their *leftovers*: the files that are still on the nodes.

The *fleet* is the inventory that this process has loaded. Each job belongs to the queue of one inventory. An *attempt*
is one start of a job, and its `kept` describes its leftovers.

Early releases did not store a job's inventory. `queues.earlier` has their jobs. That queue is *mixed* if they come from
several inventories. A fleet must then *claim* a job, by making sure that it is on one of its own machines.

The methods `require_…` (ownership.py) raise UsageError if the fleet cannot reach or claim a job. Their `verb`, such as
"logs", is the command for the error's hint: `gridtui job VERB`. `require_reach` also returns the job's queue, as
`queues.get_owner` does.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from ...model.engines import SSH_ENGINE, may_use_runner
from ..model import ENDED, PLACED, Attempt, Job, JobId, is_among
from ..queue import Queue
from ..spec.arrays import format_ids
from .access import JobAccess
from .ownership import JobOwnership

if TYPE_CHECKING:
    from ..files.leftovers import LeftoverFiles, LeftoverResult

    LeftoverAction = Callable[[LeftoverFiles, Sequence[JobId]], Awaitable[Sequence[LeftoverResult]]]


class JobFiles:
    """Reaches the logs and files of jobs, through the nodes that the fleet shares with each job's inventory."""

    def __init__(self, access: JobAccess, ownership: JobOwnership) -> None:
        self._access = access
        self._queues = access.queues
        self._ownership = ownership

    async def read_streams(
        self, id: JobId, attempt: int | None, follow: bool, on_note: Callable[[str], None] | None
    ) -> AsyncGenerator[tuple[bool, bytes]]:
        """Yield the output of one attempt of a job, as pairs of (is standard error, data); see `Jobs.logs`.

        With None, `attempt` is the current one. `follow` waits for more output. `on_note` is told if the node is
        unreachable.
        """
        from ..files.logs import read_streams

        queue = self._queues.get_owner(id.number)
        job = queue.job(id)
        if _needs_node_for_log(job, attempt, follow):
            if self._queues.is_mixed(queue.id):
                await self._ownership.require_claims({id.number}, "logs")
            job_nodes = (job.node, *job.peers)  # a job may run on several nodes
            # The busy nodes are those with active attempts. They exclude nodes that a scheduler such as Slurm has
            # chosen, which need not be in the fleet.
            needed_nodes = queue.list_busy_nodes().intersection(job_nodes)
            queue = self._ownership.require_reach(id.number, "logs", needed_nodes)
        async with (
            self._access.open_engines(queue) as engines,
            contextlib.aclosing(read_streams(queue, engines, id, attempt, follow, on_note)) as pairs,
        ):
            async for pair in pairs:
                yield pair

    def list_leftovers(self, ids: Sequence[JobId]) -> Sequence[Attempt]:
        """Return the ended attempts of these jobs that have files on nodes, or a note on their outputs."""
        from ..files.results import find_leftovers

        return find_leftovers(self._access.queue, ids)

    async def fetch(self, ids: Sequence[JobId], outputs: Sequence[str], into: str) -> Sequence[LeftoverResult]:
        """Fetch the jobs' files that match the patterns `outputs` to the directory `into`; see `Jobs.fetch`."""
        return await self._visit_leftovers(ids, "fetch", lambda files, own_ids: files.fetch(own_ids, outputs, into))

    async def discard(self, ids: Sequence[JobId]) -> Sequence[LeftoverResult]:
        """Delete the files that these jobs have left on their nodes."""
        return await self._visit_leftovers(ids, "discard", self._discard_with_audit)

    @contextlib.asynccontextmanager
    async def open_leftovers(self, queue: Queue) -> AsyncIterator[LeftoverFiles]:
        """Yield an object that fetches and deletes the files of a queue's jobs."""
        from ..files.leftovers import LeftoverFiles

        async with self._access.open_engines(queue) as engines:
            yield LeftoverFiles(queue, engines, concurrency=self._access.fleet.settings.jobs.fetches)

    async def _visit_leftovers(
        self, ids: Sequence[JobId], verb: str, action: LeftoverAction
    ) -> Sequence[LeftoverResult]:
        """Call `action` once for the jobs of each inventory. `verb` is the command, as in `gridtui job VERB`."""
        self._access.fleet.gate.admit()  # raises UsageError in read-only mode
        # Without ids, `action` is still called once, for the fleet's own queue.
        ids_by_queue: dict[Queue, list[JobId]] = {} if ids else {self._access.queue: []}
        for id in ids:
            # No particular node is required. The fleet must only share some node with the job's inventory.
            queue = self._ownership.require_reach(id.number, verb, nodes=())
            ids_by_queue.setdefault(queue, []).append(id)

        results: list[LeftoverResult] = []
        for queue, own_ids in ids_by_queue.items():
            if self._queues.is_mixed(queue.id):
                await self._require_earlier_files(own_ids, verb)
            async with self.open_leftovers(queue) as files:
                results += await action(files, own_ids)
        return results

    async def _require_earlier_files(self, ids: Sequence[JobId], verb: str) -> None:
        """Raise UsageError unless the fleet has the machines with the files of these jobs of a mixed queue.

        Another machine with the same name would answer that the files are gone.
        """
        earlier = self._queues.earlier
        claims = self._queues.claims

        # Jobs that are still active must be claimed. `placed` lists their attempts.
        active_ids = [placed.attempt.key.id for placed in earlier.placed()]
        numbers_to_claim = {id.number for id in active_ids if is_among(id, ids)}
        await self._ownership.require_claims(numbers_to_claim, verb)

        # For each attempt that has ended, we need proof that the fleet's node is the machine on which it ran.
        async with self._access.open_engines(earlier) as engines:
            for attempt in self.list_leftovers(ids):
                if not attempt.kept or not may_use_runner(attempt.engine):
                    continue  # it has no leftovers, or they are with a scheduler such as Slurm
                if claims.is_certain(attempt.node):
                    continue  # the name has never meant another machine
                if attempt.node in self._access.fleet.nodes:
                    on_node = await engines.get(SSH_ENGINE).files(attempt.node, attempt.key)
                    if on_node.files:
                        continue  # so this is the right machine
                raise self._queues.build_error(attempt.key.id.number, verb)

    async def _discard_with_audit(self, files: LeftoverFiles, ids: Sequence[JobId]) -> Sequence[LeftoverResult]:
        """Delete the jobs' files, and write that into the audit log. If interrupted, the result counts as unknown."""
        nodes_by_status = {"unknown": {attempt.node for attempt in self.list_leftovers(ids) if attempt.kept}}
        try:
            results = await files.discard(ids)
            nodes = {result.node for result in results}
            failed = {result.node for result in results if result.error}
            nodes_by_status = {"ok": nodes - failed, "failed": failed}
            return results
        finally:
            await self._audit_discard(ids, nodes_by_status)

    async def _audit_discard(self, ids: Sequence[JobId], nodes_by_status: Mapping[str, set[str]]) -> None:
        """Add a discard to the audit log, unless it concerned no node. The statuses are ok, failed and unknown."""
        from ...ops.audit import AuditRecord

        fleet = self._access.fleet
        outcome = {status: sorted(names) for status, names in nodes_by_status.items() if names}
        if not outcome:
            return

        # Witnesses are nodes that store proof of the new entry. `for_jobs` gives a node the login that its jobs use.
        witnesses = [fleet.nodes[name].for_jobs() for name in outcome.get("ok", ()) if name in fleet.nodes]
        # The usual `fleet.audit.record` does not fit, because a scheduler's nodes need not be in the inventory.
        record = AuditRecord("job", f"discard {format_ids(ids)}", outcome)
        await fleet.audit.add([record], witnesses)


def _needs_node_for_log(job: Job, attempt: int | None, follow: bool) -> bool:
    """Whether the wanted log is on a node, or will be. Logs of ended attempts are stored on this machine."""
    is_earlier_attempt = (attempt or job.attempt) < job.attempt
    if job.state in ENDED or is_earlier_attempt:
        return False
    is_on_node = job.state in PLACED
    return is_on_node or follow  # with `follow`, we wait until a queued job is on a node
