"""*Drain* nodes: let their running jobs end, and start no new ones there.

A *handed-over* job waits in the *backlog* of a node, and starts there without this machine. A drain takes such jobs
back, so they have to be handed over again afterwards.

A *scheduler*, such as Slurm, chooses nodes itself, and so has to be told of a drain. An *attempt* is one start of a
job. It is *placed* while it is on a node, and its `peers` are the further nodes of a job that runs on several.
`queues.whole` has the jobs of all inventories. `stop.count` is above 0 once a stop has been requested.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Container, Iterable, Mapping, Sequence
from functools import partial

from ..._base.fanout import Stop
from ...errors import LockedError
from ...model import list_names
from ...model.engines import is_scheduler
from ..model import Attempt
from ..queue import Queue
from .access import JobAccess
from .dispatching import Dispatching

_REBOOT_REASON = "reboot pending"

OnProgress = Callable[[str], None]


class NodeDrains:
    """Drains nodes for the time of a reboot or an upgrade, and tells schedulers such as Slurm about drains."""

    def __init__(self, access: JobAccess, dispatching: Dispatching) -> None:
        self._access = access
        self._dispatching = dispatching
        self._draining: set[str] = set()
        """The nodes of all open `closed` contexts."""

    @contextlib.asynccontextmanager
    async def drained(
        self, names: Sequence[str], on_progress: OnProgress, stop: Stop, patience: float | None = None
    ) -> AsyncIterator[None]:
        """Drain nodes within this context, which begins when their jobs have ended.

        It also begins after `patience` seconds (by default the setting `jobs.drain`), or when `stop` is requested. At
        its end, the nodes take jobs again, except for those that a person has drained. `on_progress` gets lines for the
        user.
        """
        # If an outer context drains a node, it has already waited for the jobs there.
        awaited = [name for name in list_names(names) if name not in self._draining]
        if patience is None:
            patience = self._access.fleet.settings.jobs.drain
        deadline = time.monotonic() + patience

        async with self.closed(awaited, _REBOOT_REASON, on_progress, stop):
            await self._await_jobs(awaited, deadline, on_progress, stop)
            yield

    @contextlib.asynccontextmanager
    async def closed(self, names: Sequence[str], why: str, on_progress: OnProgress, stop: Stop) -> AsyncIterator[None]:
        """Like `drained`, but the context begins at once, while the nodes' jobs go on."""
        access = self._access
        access.fleet.gate.admit()  # raises UsageError in read-only mode
        # `store_own` stores the loaded inventory if it is new, and returns its queue. `when_unlocked` repeats a call
        # while another process has locked the queue.
        queue = await access.when_unlocked(access.queues.store_own)
        newly_closed = [name for name in names if name not in self._draining]
        # These are the nodes that this context drains, and later undrains.
        ours = self._without_lasting_drains(newly_closed)

        self._draining.update(ours)
        try:
            for name in ours:
                await access.when_unlocked(partial(queue.requests.drain, name, why, is_temporary=True))
            await self._forward_and_report(ours, why, on_progress, drained=True)
            # Colleagues must hear of the work also if a person has drained the node, so that they do not reboot it.
            async with access.fleet.team_drains.closed(newly_closed, why):
                yield
        finally:
            self._draining.difference_update(ours)
            await self._leave_to_team(queue, ours)
            ours = self._without_lasting_drains(ours)  # a person may have drained one meanwhile
            for name in ours:
                await access.when_unlocked(partial(queue.requests.undrain, name, clear_quarantine=False))
            await self._forward_and_report(ours, why, on_progress, drained=False)
            if not stop.count:
                await self._hand_over_again(on_progress)

    async def forward(self, names: Sequence[str], drained: bool, why: str = "") -> Mapping[str, str]:
        """Tell the nodes' schedulers that they are `drained`, or no longer are. That affects all users.

        `why` is the reason for the drain. Returns the nodes for which this was refused, each with the reason.
        """
        access = self._access
        access.fleet.gate.admit()  # raises UsageError in read-only mode
        if not any(map(is_scheduler, access.list_engines())):
            return {}  # without loading an engine
        from ..dispatch.cluster.drains import forward_drain

        async with access.open_engines() as engines:
            return await forward_drain(access.fleet, access.queue, engines, list_names(names), drained, why)

    def is_handover_affected(self, names: Container[str]) -> bool:
        """Whether handed-over jobs wait on these nodes, or still wait for any node."""
        queue = self._access.queue
        handed_over_submissions = queue.handovers.read()
        if any(queue.count_waiting(number) for number in handed_over_submissions):
            return True
        placed_attempts = self._access.queues.whole.placed()
        return any(placed.is_in_backlog and self._is_on(placed.attempt, names) for placed in placed_attempts)

    async def _leave_to_team(self, queue: Queue, names: Iterable[str]) -> None:
        """End our temporary drain of the nodes that a member of the team has drained meanwhile.

        Otherwise it would outlast that drain. The nodes stay closed in their schedulers.
        """
        team_drains = self._access.fleet.team_drains.list_restrictions()
        for name in names:
            drain = team_drains.get(name)
            if drain and not drain.is_temporary:
                await self._access.when_unlocked(partial(queue.requests.undrain, name, clear_quarantine=False))
                await self._access.when_unlocked(partial(queue.requests.drain_in_engines, name, drain.why))

    def _without_lasting_drains(self, names: Iterable[str]) -> list[str]:
        """Leave out the nodes that a person has drained. They have to stay drained."""
        restrictions = self._access.queue.node_restrictions()
        lasting = {name for name, state in restrictions.items() if state.drained and not state.is_temporary}
        return [name for name in names if name not in lasting]

    async def _forward_and_report(
        self, names: Sequence[str], why: str, on_progress: OnProgress, *, drained: bool
    ) -> None:
        refusals = await self.forward(names, drained, why)
        request = "drain" if drained else "undrain"
        for name, reason in refusals.items():
            on_progress(f"{name}: cannot forward the {request}: {reason}")

    async def _await_jobs(self, names: Sequence[str], deadline: float, on_progress: OnProgress, stop: Stop) -> None:
        """Dispatch until these nodes have no jobs, until `deadline` in `time.monotonic()`, or until `stop`.

        If another process dispatches, this only waits.
        """

        def is_done() -> bool:
            return not self._count_jobs(names) or time.monotonic() > deadline

        reported_count = 0
        while True:
            count = self._count_jobs(names)
            if not count or stop.count:
                return
            jobs = "1 job" if count == 1 else f"{count} jobs"
            if time.monotonic() > deadline:
                on_progress(f"{jobs} still running, to be queued again after the reboot")
                return
            if count != reported_count:
                reported_count = count
                on_progress(f"waiting for {jobs} to end")
            try:
                await self._dispatching.run(stop, is_done)
            except LockedError:  # another process dispatches
                await asyncio.sleep(self._access.POLL_INTERVAL)

    async def _hand_over_again(self, on_progress: OnProgress) -> None:
        """Send the handed-over jobs that the drain has taken back to the nodes again."""
        queue = self._access.queue
        recalled = [number for number in queue.handovers.read() if queue.count_waiting(number)]
        if not recalled:
            return
        visit = self._dispatching.prepare_visit()
        # With `starts`, the visit would also start the jobs that fit now, and wake nodes.
        handover = await visit.hand_over(recalled, starts=False)
        for number, reason in handover.remaining.items():
            on_progress(f"job {number} waits on this machine: {reason}")

    def _count_jobs(self, names: Sequence[str]) -> int:
        """Count the jobs of all inventories on the machines of these nodes."""
        return sum(self._is_on(placed.attempt, names) for placed in self._access.queues.whole.placed())

    def _is_on(self, attempt: Attempt, names: Container[str]) -> bool:
        """Whether an attempt uses the machine of one of these nodes.

        The attempt may belong to another inventory, which has other names for the same machines.
        """
        for node in (attempt.node, *attempt.peers):
            our_names = self._access.queue.nodes.translate(attempt.key.queue, node)
            if any(name in names for name in our_names):
                return True
        return False
