"""Keep each job on the nodes of the inventory for which it was submitted.

`queue/inventories.py` stores these inventories. A `Queue` is opened for one of them, and has its id. The *fleet* is
this process's view of the inventory that it has *loaded*, and its *own* queue is the one for that inventory.

A *submission* is one job or array of jobs, and is known by its `number`. An *attempt* is one run of a job, and a *busy*
node has one. A *dispatcher* starts and follows the jobs of one queue, and holds a lock for that, the *lease*.
`queue.dispatcher_info()` is None while there is none. A *view* is the fleet, or a part of its nodes, as jobs see it.

A process dispatches the jobs of its own queue. While no other process does, it also *stands in* for the inventories
that have some of the same nodes: copies, parts and wholes. It then sees only the *shared* nodes, which have the same
name, machine and login in both.

If a reload replaces all nodes, the files have another inventory from then on. The process remembers the *former* nodes,
and follows the attempts on them to their end. It places no jobs there.

Earlier releases did not store a job's inventory. Their jobs are in the *first* inventory, which is *mixed* if they
belong to several fleets. Each fleet then *claims* its own; see `queue/earlier.py`.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

from .._base.fanout import Stop
from .._base.ticks import wait_for_tick
from ..errors import GridtuiError, LockedError, SelectionError, StateError, UsageError
from ..events import Event, StatusUpdated
from ..model import Node, clean, login_key
from .claims import Claims
from .dispatch.routing import find_candidates
from .queue import Queue
from .queue.earlier import SCHEDULERS
from .queue.inventories import NodeIdentity, StoredInventory, identify_node
from .queue.renames import NewAddresses

if TYPE_CHECKING:
    from ..inventory import Selection
    from .dispatch.dispatcher import Dispatcher
    from .view import JobView

INTERVAL = 1.0
"""Seconds between looks for jobs of other inventories."""
STEP_BACK = b"step back"
"""The message with which an inventory's own dispatcher asks a stand-in for the lease."""
PAUSE = 10.0
"""Seconds before a stand-in that has stepped back or failed tries again."""


class SharedNodes:
    """A `JobView` that has only the given nodes."""

    def __init__(self, fleet: JobView, nodes: Mapping[str, Node]) -> None:
        self._fleet = fleet
        self.nodes = nodes

    def __getattr__(self, name: str) -> Any:
        return getattr(self._fleet, name)

    def select(self, text: str) -> list[str]:
        return [name for name in self._fleet.select(text) if name in self.nodes]

    def candidates(self, chosen: Selection) -> list[str]:
        return [name for name in self._fleet.candidates(chosen) if name in self.nodes]

    async def events(self) -> AsyncIterator[Event]:
        """Yield the status updates of these nodes. All other events are dropped."""
        async for event in self._fleet.events():
            if isinstance(event, StatusUpdated) and event.node in self.nodes:
                yield event


class InventoryQueues:
    """Opens the queue for each inventory, and says what the loaded one may do for the others.

    Methods raise StateError.
    """

    def __init__(self, fleet: JobView) -> None:
        self._fleet = fleet
        self._opened: dict[tuple[str, str], Queue] = {}
        """By inventory, and by the inventory that has claimed the jobs, if any."""
        self._description: StoredInventory | None = None
        self._described_nodes: Mapping[str, Node] = {}
        """The nodes from which `_description` was made. A reload replaces the fleet's mapping."""
        self._own_id = ""
        self._stored: StoredInventory | None = None
        """The description with which `_own_id` was stored."""
        self._followed: StoredInventory | None = None
        """The description that `follow_renames` has last seen."""
        self._has_loaded_first = False
        """Whether `describe` has tried to read the nodes of the first inventory from its files."""
        self._last_nodes: dict[str, Mapping[str, Node]] = {}
        """The nodes that the fleet last had, for each inventory that it has been."""
        self.rerouted: list[Node] = []
        """Nodes that ssh_config leads elsewhere since a reload.

        Their connections must be closed before a job starts there.
        """

    def close(self) -> None:
        for queue in self._opened.values():
            queue.close()
        self._opened.clear()
        self._stored = None

    def get(self, inventory: str) -> Queue:
        """Return the queue for the inventory with this id.

        The id '' stands for all inventories. If the inventory is mixed, the queue has only the jobs that the fleet has
        claimed.
        """
        if inventory and self.is_mixed(inventory):
            return self._open(inventory, claimed_by=self.own.id)
        return self._open(inventory)

    def _open(self, inventory: str, claimed_by: str = "") -> Queue:
        if (inventory, claimed_by) not in self._opened:
            queue = Queue.open(inventory=inventory, claimed_by=claimed_by)
            queue.nodes.list_team_drains = self._fleet.team_drains.list_restrictions
            self._opened[inventory, claimed_by] = queue
        return self._opened[inventory, claimed_by]

    def is_mixed(self, inventory: str) -> bool:
        """Whether this id has the jobs that an earlier release has taken for several fleets; see `queue/earlier.py`."""
        records = self.whole.inventories
        return inventory == records.first_id and records.earlier.is_mixed

    @property
    def earlier(self) -> Queue:
        """The queue with all jobs of earlier releases, whoever has claimed them."""
        return self._open(self.whole.inventories.first_id)

    @property
    def claims(self) -> Claims:
        """The fleet's claims on the jobs of earlier releases. Use it only if the first inventory is mixed."""
        return Claims(self.earlier, self.own.id, self._fleet.nodes)

    def claim_certain(self) -> None:
        """Claim the jobs of an earlier release that are known to be on the fleet's machines."""
        records = self.whole.inventories
        first_has_unfinished_jobs = records.first_id in records.list_active()
        if not first_has_unfinished_jobs:
            return
        if self.own.id == records.first_id:
            return  # these jobs are the fleet's already

        self.store_own()  # a claim refers to the id of the fleet's inventory
        # `describe` reads the files of the first inventory, and marks it as mixed if they lack nodes that its jobs use.
        self.describe(self.earlier)
        if records.earlier.is_mixed:
            self.claims.claim()

    @property
    def whole(self) -> Queue:
        """The queue with the attempts of all inventories."""
        return self.get("")

    @property
    def loaded(self) -> StoredInventory:
        """The description of the fleet's inventory. It is a new object after each reload."""
        nodes = self._fleet.nodes
        if self._description is None or self._described_nodes is not nodes:
            sources = self._fleet.access.inventory.sources
            description = StoredInventory.describe(sources, nodes, self._fleet.settings.ssh)
            if self._description is not None:
                self._note_rerouted(self._described_nodes, self._description, description)
            self._described_nodes = nodes
            self._description = description
        return self._description

    def _note_rerouted(self, old_nodes: Mapping[str, Node], old: StoredInventory, new: StoredInventory) -> None:
        """After a reload, add to `rerouted` each node whose login has changed only in ssh_config.

        `old_nodes` and `old` are from before the reload, and `new` from after it.
        """
        # The descriptions have each node's destination: its machine and login, after ssh_config has been applied.
        with_same_destination = old.list_shared(new)
        for name, node in self._fleet.nodes.items():
            if name not in old_nodes:
                continue
            # A `login_key` has only what the inventory says.
            is_same_in_inventory = login_key(old_nodes[name].for_jobs()) == login_key(node.for_jobs())
            if is_same_in_inventory and name not in with_same_destination:
                self.rerouted.append(node)

    def is_outdated(self, queue: Queue) -> bool:
        """Whether the fleet's nodes differ from those that are stored for its inventory.

        Another process has then read the files later, and has stored what it found.
        """
        stored = queue.inventories.get(queue.id)
        has_nodes_from_files = bool(self.loaded.files and self.loaded.nodes)
        return has_nodes_from_files and stored.nodes != self.loaded.nodes

    @property
    def own(self) -> Queue:
        """The queue for the fleet's inventory, which need not be stored yet."""
        if self._stored is not self.loaded:
            # Not stored since the last load, so find the id that it has or would get.
            return self._open(self.whole.inventories.find(self.loaded, previous=self._own_id))
        return self._open(self._own_id)

    def store_own(self) -> Queue:
        """Store the current nodes of the fleet's inventory if they are new, and return its queue."""
        loaded = self.loaded
        if self._stored is not loaded:
            self._own_id = self.whole.inventories.store(loaded, previous=self._own_id)
            self._stored = loaded
            if loaded.nodes:
                self._last_nodes[self._own_id] = self._fleet.nodes
        return self._open(self._own_id)

    def list_readdressed(self, queue: Queue) -> set[str]:
        """Return the busy nodes that have a new address. Ask them for their attempts before `follow_renames`."""
        if self.is_mixed(queue.id):
            return set()
        return queue.renames.list_readdressed(self._identify_nodes(queue))

    def follow_renames(self, queue: Queue, answers: NewAddresses) -> None:
        """Give a queue's attempts the names that their machines have now.

        Call it with the lease, before the dispatcher starts. `answers` is what the nodes from `list_readdressed` have
        said about their attempts. The attempts of a mixed queue are not renamed.
        """
        if not self.is_mixed(queue.id):
            queue.renames.record_nodes(self._identify_nodes(queue), answers)
        if queue is self.own:
            self._followed = self.loaded

    def _identify_nodes(self, queue: Queue) -> dict[str, NodeIdentity]:
        """Return the identities of those of the fleet's nodes that the jobs of a queue may use."""
        names = self.build_view(queue).nodes
        return {name: node for name, node in (self.loaded.nodes or {}).items() if name in names}

    def follow_reload(self, queue: Queue) -> bool:
        """Record the nodes after a reload, while the fleet's own dispatcher runs.

        Returns False, and records nothing, if the dispatcher has to start again because nodes were renamed or rerouted.
        """
        loaded = self.loaded
        if self._followed is not loaded:
            if self.rerouted or queue.renames.has_renamed_attempts(loaded.nodes or {}):
                return False
            # No node has to be asked, because the dispatcher's connections to the old addresses stay open.
            self.follow_renames(queue, answers=NewAddresses())
        return True

    def get_owner(self, number: int) -> Queue:
        """Return the queue for a submission's inventory. Raises UsageError for an unknown job."""
        return self.get(self.whole.inventories.find_owner(number))

    def describe(self, queue: Queue) -> StoredInventory:
        """Return the files and nodes of a queue's inventory. A mixed one is described as the loaded one."""
        if queue.id == queue.inventories.first_id and not self._has_loaded_first:
            # An earlier release has not stored its nodes. Try once to read them from its files.
            self._has_loaded_first = True
            self.whole.inventories.load_first(self._fleet.settings.ssh)
        if self.is_mixed(queue.id):
            return replace(self.loaded, id=queue.id)
        return queue.inventories.get(queue.id)

    def build_view(self, queue: Queue) -> JobView:
        """Return those of the fleet's nodes that the jobs of a queue may use."""
        if queue is self.own:
            return self._fleet
        return self._restrict(self._list_shared(queue))

    def build_engine_view(self, queue: Queue) -> JobView:
        """Return the nodes that may be contacted for the jobs of a queue: its former ones, if it has any."""
        former = self.find_former(queue)
        if former:
            return cast("JobView", SharedNodes(self._fleet, former))
        return self.build_view(queue)

    def build_dispatch_view(self, queue: Queue) -> JobView:
        """Return the nodes on which the jobs of a queue may be dispatched."""
        if self.is_mixed(queue.id):
            # A closed node has attempts that the fleet has not claimed, and that its dispatcher would remove.
            return self._restrict(self._fleet.nodes.keys() - self.claims.list_closed())
        return self.build_view(queue)

    def _restrict(self, names: Collection[str]) -> JobView:
        """Return a view of the fleet that has only these nodes."""
        nodes = {name: node for name, node in self._fleet.nodes.items() if name in names}
        return cast("JobView", SharedNodes(self._fleet, nodes))

    def _list_shared(self, queue: Queue) -> set[str]:
        return self.describe(queue).list_shared(self.loaded)

    def find_former(self, queue: Queue) -> dict[str, Node]:
        """Return the nodes that the fleet had for a queue's inventory, if a reload has replaced them all, or else {}.

        A node is left out if it no longer leads to the machine and login that are stored for that inventory.
        """
        if queue.id not in self._last_nodes:
            return {}  # the fleet has never had this inventory
        if queue is self.own or self._list_shared(queue):
            return {}  # the fleet still has its nodes, or some of them
        stored = self.describe(queue).nodes or {}  # another process may have stored an edit since
        nodes = self._last_nodes[queue.id]
        settings = self._fleet.settings.ssh
        return {name: node for name, node in nodes.items() if identify_node(node, settings) == stored.get(name)}

    def can_reach(self, queue: Queue, names: Collection[str]) -> bool:
        """Whether these nodes of a queue's inventory are also nodes of the fleet, or former ones."""
        if queue is self.own:
            return True
        reachable = self._list_shared(queue) or set(self.find_former(queue))
        return bool(reachable) and reachable.issuperset(names)

    def covers(self, queue: Queue) -> bool:
        """Whether a queue is the fleet's own, or the fleet has all the machines of its inventory."""
        return self.can_reach(queue, self.describe(queue).nodes or ())

    def can_dispatch(self, queue: Queue) -> bool:
        """Whether this process may be the dispatcher of a queue.

        It has to reach all nodes that have attempts, because otherwise it would take them for lost. In a mixed queue,
        it also needs claimed jobs, and no scheduler may have jobs that it has not claimed.
        """
        if not self.can_reach(queue, queue.list_busy_nodes()):
            return False
        if self.is_mixed(queue.id):
            # Unlike `earlier`, a queue from `get` has only the jobs that the fleet has claimed.
            has_claimed_jobs = queue is not self.earlier and queue.has_active_jobs()
            # `list_closed` names the places with attempts that the fleet has not claimed. All schedulers are one place.
            return has_claimed_jobs and SCHEDULERS not in self.claims.list_closed()
        return True

    def can_place(self, queue: Queue, number: int) -> bool:
        """Whether the fleet has the nodes that a submission's waiting jobs need. True if no job waits."""
        if queue is self.own or not queue.count_waiting(number):
            return True
        if self.find_former(queue):
            return False  # only former nodes are left, and no job is placed on them
        spec = queue.spec(number)
        try:
            names = find_candidates(self.build_view(queue), spec.where)
        except SelectionError:  # it names a node or a group that only its own inventory has
            return False
        # `spec.nodes` is how many nodes each job needs. If the fleet has all nodes of the job's inventory and they are
        # too few, that inventory's own dispatcher could do no better.
        return len(names) >= spec.nodes or self.covers(queue)

    def build_error(self, number: int, verb: str) -> UsageError:
        """Return the refusal of `gridtui job VERB NUMBER`, for a job that the fleet cannot serve."""
        hint = self.format_fix(self.get_owner(number), f"job {verb} {number}")
        if self.is_mixed(self.get_owner(number).id):
            explanation = self.earlier.inventories.earlier.explain(number)
            return UsageError(f"job {number} {explanation}", hint=hint)
        return UsageError(f"job {number} belongs to another inventory", hint=hint)

    def format_fix(self, queue: Queue, words: str) -> str:
        """Say how to run a gridtui command for the jobs of a queue. `words` is the command, such as `job wait 12`."""
        stored = self.describe(queue)
        if self.is_mixed(queue.id):
            return f"fix: gridtui -i FILE {words}, where FILE is the job's inventory"
        # Its files are of no use if they are gone, or if they now have the loaded inventory instead.
        if stored.files and (stored.is_gone or stored.files == self.loaded.files):
            files = clean(", ".join(stored.files), 1000)
            return f"fix: gridtui -i FILE {words}, where FILE has the nodes that {files} had at the submission"
        return f"fix: {stored.format_command(words)}"

    def list_replaced(self) -> list[Queue]:
        """Return the queues whose inventory seems to be the loaded one, before all nodes got new addresses."""
        return [queue for queue in self._list_other_active() if self._seems_replaced(queue)]

    def _seems_replaced(self, queue: Queue) -> bool:
        """Whether a queue's inventory seems to be the loaded one, before all nodes got new addresses.

        It then has the same files, and the fleet still has the names of its busy nodes, but no node is shared. A queue
        that is mixed or has a dispatcher never counts.
        """
        has_same_files = self.loaded.files and self.describe(queue).files == self.loaded.files
        if not has_same_files:
            return False
        if self.is_mixed(queue.id) or self._list_shared(queue) or queue.dispatcher_info():
            return False
        busy = queue.list_busy_nodes()
        return bool(busy) and busy <= self._fleet.nodes.keys()

    def _list_other_active(self) -> list[Queue]:
        """Return the queues of the other inventories that have unfinished jobs."""
        return [self.get(id) for id in self.whole.inventories.list_active() if id != self.own.id]

    def list_unattended(self) -> list[Queue]:
        """Return the other inventories' queues that have no dispatcher, and that this process could do work for.

        First, it claims the jobs of earlier releases that are certainly the fleet's.
        """
        self.claim_certain()
        others = self._list_other_active()
        return [
            queue
            for queue in others
            if not queue.dispatcher_info() and self.can_dispatch(queue) and self.has_work(queue)
        ]

    def has_work(self, queue: Queue) -> bool:
        """Whether this process could do something for a queue: pass on requests, follow attempts, or start jobs."""
        is_taken_over = bool(queue.controllers.describe_adoption())  # another machine now controls the queue
        if is_taken_over:
            return False
        if queue.requests.list_cancels() or queue.requests.list_releases():  # to release is to undo `job hold`
            return True
        if self.find_former(queue) and queue.list_busy_nodes():
            return True
        return any(self.can_place(queue, number) for number in queue.list_unfinished(with_held=False))


OpenDispatcher = Callable[[Queue, Stop], contextlib.AbstractAsyncContextManager["Dispatcher"]]


class StandIns:
    """Dispatches the jobs of other inventories, as long as the process dispatches those of its own."""

    def __init__(
        self, queues: InventoryQueues, open_dispatcher: OpenDispatcher, on_warning: Callable[[str], None]
    ) -> None:
        self._queues = queues
        self._open_dispatcher = open_dispatcher
        self._on_warning = on_warning
        self._running: dict[str, Stop] = {}
        """By inventory, the means to stop its stand-in."""
        self._not_before: dict[str, float] = {}
        """By inventory, when the pause ends that follows a failure, or a request to stop such as `STEP_BACK`."""
        self._errors: dict[str, str] = {}
        """By inventory, the last error that was reported. It is not repeated."""

    @property
    def is_idle(self) -> bool:
        """Whether no stand-in runs, and none is about to start. Raises StateError."""
        return not self._running and not self._list_due()

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Start stand-ins as they are needed while this context is open. At its end, stop them and wait for them."""
        tasks: set[asyncio.Task[None]] = set()
        watching = asyncio.create_task(self._watch(tasks))
        try:
            yield
        finally:
            watching.cancel()
            for stop in self._running.values():
                stop.ask()
            await asyncio.gather(*tasks)

    def _list_due(self) -> list[Queue]:
        """Return the queues that need a stand-in now: they have none, and are not in a pause."""
        unattended = [queue for queue in self._queues.list_unattended() if queue.id not in self._running]
        return [queue for queue in unattended if time.monotonic() >= self._not_before.get(queue.id, -math.inf)]

    async def _watch(self, tasks: set[asyncio.Task[None]]) -> None:
        """Keep looking for queues that need a stand-in, and start one for each. `tasks` holds those that run."""
        while True:
            with contextlib.suppress(StateError):  # the inventory's own dispatcher reports it
                for queue in self._list_due():
                    stop = Stop()
                    self._running[queue.id] = stop
                    task = asyncio.create_task(self._stand_in(queue, stop))
                    tasks.add(task)
                    task.add_done_callback(tasks.discard)
            await wait_for_tick(INTERVAL)

    async def _stand_in(self, queue: Queue, stop: Stop) -> None:
        """Dispatch another inventory's jobs until no work is left, either inventory changes, or `stop` is asked."""
        loaded = self._queues.loaded
        stored = self._queues.describe(queue)

        def is_done() -> bool:
            if self._queues.loaded is not loaded or self._queues.describe(queue) != stored:
                return True  # one of the two inventories has changed
            if self._queues.get(queue.id) is not queue:
                return True  # its jobs are now in another `Queue`, for example because it has turned out to be mixed
            # `dispatcher` is assigned below, and calls this function while it runs.
            has_caught_up_with_schedulers = dispatcher.is_current
            return has_caught_up_with_schedulers and not self._queues.has_work(queue)

        has_failed = False
        try:
            async with self._open_dispatcher(queue, stop) as dispatcher:
                await dispatcher.run(stop, until=is_done)
        except LockedError:
            pass  # another process was faster
        except GridtuiError as error:
            has_failed = True
            if self._errors.get(queue.id) != str(error):
                self._errors[queue.id] = str(error)
                self._on_warning(f"cannot dispatch the jobs of another inventory: {error}")
        finally:
            del self._running[queue.id]
            was_asked_to_stop = stop.count > 0
            if was_asked_to_stop or has_failed:
                self._not_before[queue.id] = time.monotonic() + PAUSE
