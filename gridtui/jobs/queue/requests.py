"""What users ask for: cancel, retry, hold, release and drain. `control.py` has the rules for jobs.

The *dispatcher* is the process that starts and stops jobs on the nodes. It holds the *lease*, through which other
processes wake it. A *drained* node gets no new jobs. Several inventories may share the queue, so a node is stored under
a name that is *qualified* with its inventory.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from ..model import AttemptKey, JobId
from . import control, handovers, nodes, queries
from .connection import QueueConnection
from .inventories import InventoryRecords
from .lease import DispatcherLease, identify_process
from .transaction import QueueTransaction
from .versions import InputVersion, add_version


class UserRequests:
    """`Queue.requests`: stores a user's request and wakes the dispatcher, which carries it out on the nodes.

    An id without an index means the whole submission. Methods that take ids return the jobs that changed.
    """

    def __init__(
        self,
        connection: QueueConnection,
        lease: DispatcherLease,
        node_records: nodes.NodeRecords,
        inventories: InventoryRecords,
    ) -> None:
        self._connection = connection
        self._database = connection.database
        self._scope = connection.scope
        self._lease = lease
        self._nodes = node_records
        self._inventories = inventories

    def cancel(self, ids: Sequence[JobId], now: float | None = None) -> list[JobId]:
        """Cancel waiting jobs, and ask the dispatcher to terminate running ones."""
        return self._change(lambda tx: control.cancel(tx, ids), now)

    def interrupt(self, ids: Sequence[JobId]) -> list[JobId]:
        """Like `cancel`, but running jobs get SIGINT first. A later `cancel` ends the wait."""
        return self._change(lambda tx: control.cancel(tx, ids, request="interrupt"), now=None)

    def retry(self, ids: Sequence[JobId], now: float | None = None) -> list[JobId]:
        """Queue failed, lost or cancelled jobs again, with all their retries. Jobs that wait for a retry stop waiting.

        Raises UsageError for a failed dependency, and for a job that an earlier release has run with another inventory.
        """
        self._inventories.require_retry({id.number for id in ids})
        return self._change(lambda tx: control.retry(tx, ids), now)

    def retry_updated(self, ids: Sequence[JobId], inputs: Mapping[int, InputVersion]) -> list[JobId]:
        """Like `retry`, but the retried jobs get new `inputs`. These are by the number of their submission."""
        self._inventories.require_retry({id.number for id in ids})

        def retry_and_update(tx: QueueTransaction) -> list[JobId]:
            retried = control.retry(tx, ids)
            for number, version in inputs.items():
                jobs = [id for id in retried if id.number == number]
                if jobs:
                    add_version(tx, number, version, jobs)
            return retried

        return self._change(retry_and_update)

    def hold(self, ids: Sequence[JobId]) -> list[JobId]:
        """Hold queued jobs, and ask the dispatcher to freeze running ones."""
        return self._change(lambda tx: control.hold(tx, ids))

    def release(self, ids: Sequence[JobId]) -> list[JobId]:
        """Undo `hold`: queue held jobs again, and let frozen ones continue."""
        return self._change(lambda tx: control.release(tx, ids))

    def prioritise(self, ids: Sequence[JobId], priority: int) -> list[JobId]:
        """Set the priority (-1000 to 1000) of whole submissions, even if an id names an element."""
        return self._change(lambda tx: control.prioritise(tx, ids, priority))

    def drain(self, node: str, why: str = "", *, is_temporary: bool = False) -> None:
        """Stop placing jobs on a node. A temporary drain ends with this process."""
        with self._connection.transaction() as tx:
            nodes.drain(tx, node, why, process=identify_process() if is_temporary else "")
        self._lease.wake_all()

    def drain_in_engines(self, node: str, why: str) -> None:
        """Like `drain`, for a drain that is stored elsewhere."""
        with self._connection.transaction() as tx:
            nodes.request_engine_drain(tx, node, why)
        self._lease.wake_all()

    def undrain(self, node: str, *, clear_quarantine: bool = True) -> None:
        """Resume placing jobs on a node, and end its quarantine, which keeps jobs off a node after failures.

        The quarantine ends in any case. `clear_quarantine` only decides whether the queue also forgets the wrong
        results that the node has given for verified jobs.
        """
        own_name = self._scope.qualify(node)
        with self._connection.transaction() as tx:
            # Other inventories may have drained the same machine under their own names.
            qualified_names = {own_name, *self._nodes.list_drains(node)}
            for name in qualified_names:
                nodes.undrain(tx, name)
            if clear_quarantine:
                tx.cursor.execute("DELETE FROM reliability WHERE node = ? AND wrong > 0", (own_name,))
        self._lease.wake_all()

    def hand_over(self, numbers: Sequence[int]) -> None:
        """Ask the dispatcher to give the jobs of these submissions to the nodes, as `gridtui job handover` does."""
        self._lease.require_backlogs()  # raises UsageError if the running dispatcher is too old for this
        with self._connection.transaction() as tx:
            # The mode "explicit" means that the jobs do not run again elsewhere if their node stops answering.
            handovers.set_mode(tx, numbers, mode="explicit")
        self._lease.wake_all()

    def list_cancels(self) -> list[AttemptKey]:
        """Return the active attempts that are to be cancelled or interrupted."""
        with self._database.read() as cursor:
            return queries.select_requests(cursor, self._scope, "cancel", "interrupt")

    def list_interrupts(self) -> list[AttemptKey]:
        with self._database.read() as cursor:
            return queries.select_requests(cursor, self._scope, "interrupt")

    def list_holds(self) -> list[AttemptKey]:
        with self._database.read() as cursor:
            return queries.select_requests(cursor, self._scope, "hold")

    def list_releases(self) -> list[AttemptKey]:
        with self._database.read() as cursor:
            return queries.select_requests(cursor, self._scope, "release")

    def end_abandoned_drains(self) -> None:
        """Undrain the nodes whose temporary drain has lost its process.

        The queue already treats them as open, but their engines have not been told yet.
        """
        if self._nodes.list_abandoned_drains():
            with self._connection.transaction() as tx:
                # List them again, because a person may have drained one since.
                for stored in self._nodes.list_abandoned_drains():
                    nodes.undrain(tx, stored)

    def _change(self, request: Callable[[QueueTransaction], list[JobId]], now: float | None = None) -> list[JobId]:
        """Run `request` in a transaction, and return the jobs that it has changed. If any, wake the dispatchers."""
        with self._connection.transaction(now) as tx:
            changed = request(tx)
        if changed:
            self._lease.wake_all()
        return changed
