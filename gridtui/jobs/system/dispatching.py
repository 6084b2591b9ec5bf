"""Run the dispatcher in this process: for long, or for one short *visit* to the nodes.

The dispatcher starts and follows the jobs of one inventory. Only the process that holds that inventory's *lease* may
run it. The *fleet* is the inventory that this process has loaded. While it dispatches, it also *stands in* for other
inventories that share nodes with it and have no dispatcher; see `inventories.py`.

One file has the jobs of all inventories, and a `Queue` is one inventory's view of it. `queues.whole` sees them all.
`queues.store_own()` stores the fleet's current nodes in the file, and returns the fleet's queue.

An *attempt* is one start of a job on a node. Early releases did not store a job's inventory. A queue that has such jobs
of several inventories is *mixed*, and a fleet has to *claim* those that are its own. `stop.count` is above 0 once a
stop has been requested.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from ..._base.fanout import Stop
from ...errors import GridtuiError, StateError, UsageError
from ...model.engines import is_scheduler
from ..inventories import STEP_BACK, StandIns
from ..queue import Queue
from ..queue.renames import NewAddresses
from .access import JobAccess
from .ownership import STOP_TIMEOUT, JobOwnership

if TYPE_CHECKING:
    from ..dispatch.dispatcher import Dispatcher
    from ..visits import Handover, NodeVisit

_MISSING_MACHINE = (
    "it has jobs, but the inventory no longer leads to it, so they cannot be stopped and may run twice; "
    "fix: put its address back into the inventory, and repeat this command"
)


class Dispatching:
    """Starts, pauses and stops this process's dispatchers. Jobs keep running when a dispatcher stops."""

    def __init__(self, access: JobAccess, ownership: JobOwnership) -> None:
        self._access = access
        self._fleet = access.fleet
        self._queues = access.queues
        self._ownership = ownership
        self._stand_ins = StandIns(self._queues, self._open_dispatcher, partial(access.warn, None))
        self._stop: Stop | None = None
        """Stops the fleet's own dispatcher. None while that is not running."""
        self._stopped = asyncio.Event()
        """Set while the fleet's own dispatcher is not running."""
        self._stopped.set()
        self._resumed = asyncio.Event()
        """Set except during a pause. Each pause creates a new event, so that `run` can tell that there was one."""
        self._resumed.set()
        self._reload: asyncio.Task[None] | None = None
        self._reload_error = ""
        self._missing_nodes: set[str] = set()
        """Nodes that have attempts but are not in the inventory, and about which the user was warned."""

    async def run(self, stop: Stop | None, until: Callable[[], bool] | None) -> None:
        """Dispatch until `stop` is requested or `until()` is true. Raises LockedError if another process dispatches.

        After a pause, and after some reloads of the inventory, the dispatcher ends and a new one takes its place.
        """
        stop = stop or Stop()

        def needs_restart() -> bool:
            """Whether there was a pause, or a reload has brought another fleet or other names of nodes."""
            # `resumed` and `queue` are what the loop below had when it started the current dispatcher.
            was_paused = self._resumed is not resumed  # each pause creates a new event
            if was_paused:
                return True
            is_other_fleet = self._queues.store_own() is not queue  # each inventory has its own `Queue` object
            if is_other_fleet:
                return True
            can_continue = self._queues.follow_reload(queue)  # records the new nodes, unless some were renamed or moved
            return not can_continue

        def should_end() -> bool:
            with self._queues.whole.nonblocking():  # a locked queue must not hold up the event loop for long
                return needs_restart() or (until is not None and until())

        self._fleet.gate.admit()  # raises UsageError in read-only mode
        async with contextlib.AsyncExitStack() as stack:
            while True:
                resumed = self._resumed
                await resumed.wait()
                queue = await self._access.when_unlocked(self._queues.store_own)
                await self._disconnect_rerouted()
                async with self._open_dispatcher(queue, stop) as dispatcher, self._stand_ins.running():
                    dispatcher.before_placing = partial(self._require_current_inventory, queue)
                    await dispatcher.run(stop, should_end)
                    if stop.count or not needs_restart():
                        return
                    # Some jobs end with their connection, so keep the connections for the next dispatcher.
                    await stack.enter_async_context(self._fleet.hold_connections())

    def is_idle(self) -> bool:
        """Whether the running dispatcher has nothing left to do. Held jobs do not count."""
        queue = self._access.queue
        if queue.list_unfinished(limit=1, with_held=False) or not self._stand_ins.is_idle:
            return False
        # A held job may be on a node or with a scheduler. Its cancel or release must still be sent there.
        if queue.requests.list_cancels() or queue.requests.list_releases():
            return False
        dispatcher = self._access.dispatcher
        # It is current once it has heard from schedulers such as Slurm, and has told them of drained nodes.
        return dispatcher is not None and dispatcher.is_current

    async def stop(self) -> None:
        """Stop the fleet's dispatcher, if this process runs it."""
        if self._stop is not None:
            self._stop.ask()
            await self._await_stop()

    @property
    def is_paused(self) -> bool:
        return not self._resumed.is_set()

    @contextlib.asynccontextmanager
    async def pause(self) -> AsyncIterator[None]:
        """Stop the dispatcher and give up the lease within this context, for Ctrl-Z.

        Afterwards, `run` starts a new dispatcher. It raises LockedError if another process has taken the lease
        meanwhile.
        """
        resumed = asyncio.Event()
        self._resumed = resumed
        try:
            if self._stop is not None:
                self._access.queue.wake()  # so that the dispatcher notices the pause now
                await self._await_stop()
            yield
        finally:
            resumed.set()

    async def _await_stop(self) -> None:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._stopped.wait(), STOP_TIMEOUT)

    def take_session_warnings(self, reported: set[str]) -> Sequence[str]:
        """Return warnings about the nodes whose jobs end with this process's connection.

        Nodes in `reported` are skipped, and the others are added to it.
        """
        from ...inventory import fold
        from ..summaries import session_bound_warnings

        holder = self._access.queue.dispatcher_info()  # the process that has the lease
        # `fleeting` has those nodes, each with the reason why its jobs end with the connection.
        reasons = holder.fleeting if holder is not None and holder.pid == os.getpid() else {}
        new_reasons = {node: reason for node, reason in reasons.items() if node not in reported}
        reported.update(new_reasons)
        return session_bound_warnings(new_reasons, fold)

    # ---- short visits ----

    def prepare_visit(self, inventory: str = "") -> NodeVisit:
        """Return a visit for the jobs of the inventory with this id; by default the fleet's."""
        from ..visits import NodeVisit

        own = self._queues.store_own()
        self._queues.claim_certain()  # the jobs of a mixed queue that are known to be on our machines
        queue = self._queues.get(inventory) if inventory else own
        view = self._queues.build_dispatch_view(queue)
        open_dispatcher = partial(self._open_dispatcher, queue)
        open_replicas = partial(self._access.open_replicas, queue)
        return NodeVisit(view, queue, open_dispatcher, open_replicas)

    async def hand_over(self) -> Handover:
        """Send the waiting jobs of all inventories to their nodes, so that they start without this machine.

        The result's `remaining` has the numbers of the submissions that still wait here, each with the reason.
        """
        from ..visits import Handover

        self._fleet.gate.admit()  # raises UsageError in read-only mode
        result = Handover()
        self._queues.claim_certain()  # the jobs of a mixed queue that are known to be on our machines
        for inventory in self._queues.whole.inventories.list_active():
            queue = self._queues.get(inventory)
            numbers = queue.list_unfinished()
            unclaimed = self._ownership.list_unclaimed(queue)
            for number in unclaimed:
                if queue.count_waiting(number):  # some of its jobs are on no node yet
                    error = self._queues.build_error(number, "wait")  # its hint suggests `gridtui job wait`
                    result.remaining[number] = f"{error}; {error.hint}"
            if self._queues.can_dispatch(queue):
                # Store the request. The visit carries it out, and starts no job besides.
                await self._access.when_unlocked(partial(self._access.queue.requests.hand_over, numbers))
                result.add(await self.prepare_visit(queue.id).hand_over(numbers, starts=False))
            else:
                fix = self._queues.format_fix(queue, "job handover")
                for number in numbers:
                    if queue.count_waiting(number):
                        result.remaining[number] = f"it belongs to another inventory; {fix}"
        return result

    # ---- opening a dispatcher ----

    @contextlib.asynccontextmanager
    async def _open_dispatcher(self, queue: Queue, stop: Stop) -> AsyncIterator[Dispatcher]:
        """Take the lease of a queue's inventory, and yield a dispatcher for it.

        Raises LockedError if the inventory has a dispatcher, and UsageError if the fleet cannot stand in for it.
        """
        from ..dispatch.dispatcher import Dispatcher

        access = self._access
        self._fleet.gate.admit()  # raises UsageError in read-only mode
        queue.controllers.require_current()  # raises StateError if the queue was replaced, or another machine has it
        is_own = queue is access.queue
        if is_own:  # if another process stands in for our inventory, ask it to give up the lease
            await self._ownership.dismiss_stand_in(queue)

        def on_message(message: bytes) -> None:
            """Handle a message of another process: the secrets of a job, or the request that a stand-in end."""
            if message == STEP_BACK:
                if not is_own:  # only a stand-in has to give way
                    stop.ask()
            else:
                access.secrets.receive(message)

        async with contextlib.AsyncExitStack() as stack:
            stack.callback(self._note_stop, stop)
            # Take the lease. With it comes the waker: a socket through which other processes send us messages.
            waker = stack.enter_context(queue.lease.hold(is_stand_in=not is_own))
            waker.on_message = on_message
            await self._follow_edits(queue)
            if not self._queues.can_dispatch(queue):  # only with the lease is that certain
                hint = self._queues.format_fix(queue, "job wait")
                raise UsageError("cannot dispatch the jobs of another inventory", hint=hint)
            if is_own:
                self._stop = stop
                self._stopped.clear()

            await self._hold_former_nodes(queue, stack)
            engines = await stack.enter_async_context(access.open_engines(queue, is_dispatching=True))
            replicas = await stack.enter_async_context(access.open_replicas(queue))
            view = self._queues.build_dispatch_view(queue)
            dispatcher = Dispatcher(queue, waker, engines, view, access.warn, replicas)
            if is_own:
                access.dispatcher = dispatcher
                stack.callback(setattr, access, "dispatcher", None)
            await stack.enter_async_context(self._fleet.monitoring())  # placement needs samples of the nodes
            yield dispatcher

    async def _hold_former_nodes(self, queue: Queue, stack: contextlib.AsyncExitStack) -> None:
        """If a reload has removed the queue's nodes from the fleet, keep their connections until `stack` closes."""
        former = self._queues.find_former(queue)
        if former:
            pool = await stack.enter_async_context(self._fleet.hold_connections())
            job_logins = [node.for_jobs() for node in former.values()]
            stack.callback(pool.retire, job_logins)  # closes their connections once their commands have ended

    def _note_stop(self, stop: Stop) -> None:
        """Record that the fleet's own dispatcher has ended, if `stop` is the one that it was opened with.

        Any other `stop` belongs to a stand-in, or to a call that did not get the lease.
        """
        if self._stop is stop:
            self._stop = None
            self._stopped.set()

    # ---- edits of the inventory ----

    async def _follow_edits(self, queue: Queue) -> None:
        """Keep the attempts with their machines after an edit of the inventory. Needs the queue's lease.

        A node may have a new name or a new address. This also warns, once, of each node that has attempts but is no
        longer in the inventory.
        """
        answers = await self._ask_readdressed_nodes(queue)
        await self._access.when_unlocked(partial(self._queues.follow_renames, queue, answers))
        if queue is self._access.queue and not self._queues.is_mixed(queue.id):
            missing = queue.list_busy_nodes() - self._fleet.nodes.keys()
            for name in sorted(missing - self._missing_nodes):
                self._access.warn(name, _MISSING_MACHINE)
            self._missing_nodes = missing

    async def _ask_readdressed_nodes(self, queue: Queue) -> NewAddresses:
        """Ask the busy nodes that have a new address whether they are still the machines with the attempts."""
        names = self._queues.list_readdressed(queue)
        if not names:
            return NewAddresses()
        attempts = [placed.attempt for placed in queue.placed() if not is_scheduler(placed.attempt.engine)]
        knows_attempts = await self._ownership.ask_new_addresses(attempts, names)
        replaced = frozenset(name for name, knows in knows_attempts.items() if not knows)
        silent = frozenset(names - knows_attempts.keys())
        return NewAddresses(replaced, silent=silent)

    def _require_current_inventory(self, queue: Queue) -> None:
        """Raise StateError if another process has read a newer version of the inventory, and start to reload it here.

        The dispatcher calls this before it places jobs. The error makes them wait.
        """
        if not self._queues.is_outdated(queue):
            return
        if self._reload is None or self._reload.done():
            self._reload = asyncio.create_task(self._reload_inventory())
        raise StateError(self._reload_error or "the inventory has changed")

    async def _reload_inventory(self) -> None:
        try:
            await self._fleet.live.reload()
        except GridtuiError as error:
            self._reload_error = f"cannot load the changed inventory: {error}"
        else:
            self._reload_error = ""

    async def _disconnect_rerouted(self) -> None:
        """Close the connections of the nodes that ssh_config leads to other machines since the last reload."""
        while self._queues.rerouted:
            node = self._queues.rerouted.pop()
            async with self._fleet.hold_connections() as pool:
                await pool.disconnect(node)
                await pool.disconnect(node.for_jobs())  # jobs may log in as another user
