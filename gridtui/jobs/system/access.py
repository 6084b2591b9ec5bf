"""Open what work on jobs needs: the queue, the engines that run jobs, and the queue's copies on nodes (*replicas*).

The *fleet* is the inventory that this process has loaded. The *dispatcher* is the one process that starts and follows
an inventory's jobs.

One file has the jobs of all inventories, and a `Queue` is one inventory's view of it. `queues.whole` sees them all.
`queues.build_view(queue)` is the fleet with only the nodes that the jobs of that queue may use.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import TYPE_CHECKING

from ..._base.store import database
from ...errors import SelectionError, StateError, UsageError
from ...settings import state_folder
from ..dispatch.routing import engines_in_use
from ..inventories import InventoryQueues
from ..queue import Queue
from ..queue.connection import NAME
from ..secrets import SecretStore

if TYPE_CHECKING:
    # Imported lazily: `gridtui job submit` must not wait for asyncssh.
    from ..dispatch.dispatcher import Dispatcher
    from ..dispatch.engine_set import EngineSet
    from ..dispatch.survey import NodeSurvey
    from ..engines import Engine
    from ..replicas import Replicas
    from ..view import JobView
    from ..workspaces.transfer import EarlySurveys

_LOCK_WAIT_ON_LOOP = 0.4
"""Seconds for which a synchronous change may block an event loop. Other processes normally lock for milliseconds."""
_LOCK_RETRY = 0.01


def queue_exists() -> bool:
    """Whether the queue file exists. Does not create it."""
    return (state_folder() / f"{NAME}.db").exists()


class JobAccess:
    """What all parts of `JobSystem` share: the fleet, the queue, the engines, and where warnings go."""

    POLL_INTERVAL = 0.2
    """Seconds between checks of a queue that another process dispatches."""

    def __init__(self, fleet: JobView) -> None:
        self.fleet = fleet
        self.queues = InventoryQueues(fleet)
        self.secrets = SecretStore()
        self.early_surveys: EarlySurveys = {}
        """What head starts have learnt about nodes, for the engine `ssh`."""
        self.on_warning: Callable[[str], None] = lambda text: None
        fleet.on_warning = lambda text: self.on_warning(text)  # callers replace `on_warning` later
        self.dispatcher: Dispatcher | None = None
        """The dispatcher of the fleet's own inventory, while this process runs it."""

    @property
    def queue(self) -> Queue:
        """The queue as the fleet's inventory sees it."""
        return self.queues.own

    def warn(self, node: str | None, text: str) -> None:
        """Report a problem of one node, or of none, as an event of the fleet and to `on_warning`."""
        self.fleet.alarm(node, text)
        self.on_warning(f"{node}: {text}" if node else text)

    async def when_unlocked[R](self, change: Callable[[], R]) -> R:
        """Call `change`. While another process locks the queue, try again without blocking the event loop."""
        deadline = time.monotonic() + database.BUSY_TIMEOUT
        while True:
            try:
                # The change may use either view. With 0 seconds, both raise at once if the file is locked.
                with self.queue.nonblocking(0), self.queues.whole.nonblocking(0):
                    return change()
            except StateError as error:
                if not database.is_locked(error) or time.monotonic() > deadline:
                    raise
            await asyncio.sleep(_LOCK_RETRY)

    @contextlib.contextmanager
    def changing(self) -> Iterator[Queue]:
        """Yield the fleet's queue for a synchronous change. Raises UsageError in read-only mode.

        If another process keeps the queue locked, the change raises StateError. On an event loop, it does so much
        sooner.
        """
        self.fleet.gate.admit()  # the check for read-only mode
        lock_timeout = _LOCK_WAIT_ON_LOOP if _is_on_event_loop() else database.BUSY_TIMEOUT
        # `store_own` writes the fleet's current nodes to the file through `whole`, so that view needs the timeout too.
        with self.queues.whole.nonblocking(lock_timeout):
            queue = self.queues.store_own()
        with queue.nonblocking(lock_timeout):
            yield queue

    def list_engines(self) -> Sequence[str]:
        """Return the engines that the settings, the inventory or active jobs use. Does not create the queue."""
        queue = self.queue if queue_exists() else None
        return engines_in_use(self.fleet, queue)

    def open_engines(self, queue: Queue | None = None, *, is_dispatching: bool = False) -> EngineSet:
        """Return the engines for a queue's inventory; by default the fleet's. Each is loaded at its first use.

        `is_dispatching` is for a new dispatcher, which gets engines of its own. Other callers borrow those of the
        running dispatcher where possible, because these already have connections.
        """
        from ..dispatch.engine_set import EngineSet

        # For the queue of another inventory, this has only the nodes that may be contacted for its jobs.
        fleet = self.queues.build_engine_view(queue) if queue else self.fleet
        is_whole_fleet = fleet is self.fleet
        dispatched = queue if is_dispatching else None
        borrowed = {}
        if self.dispatcher and is_whole_fleet and not dispatched:
            borrowed = self.dispatcher.engines.loaded

        def create(name: str) -> Engine:
            return self._create_engine(name, fleet, dispatched)

        default_engine = fleet.settings.jobs.engine
        return EngineSet(create, default_engine, self.warn, borrowed)

    def _create_engine(self, name: str, fleet: JobView, dispatched: Queue | None) -> Engine:
        """Load an engine. `dispatched` is the queue whose jobs it will start, or None if it will only look."""
        from ..engines import create_engine

        queue_id = dispatched.id if dispatched else ""
        engine = create_engine(name, fleet, queue_id)
        # Only some engines have the attributes `secrets`, `early_surveys` and `controller`.
        if isinstance(getattr(engine, "secrets", None), SecretStore):
            engine.secrets = self.secrets  # type: ignore[attr-defined]
        if dispatched and hasattr(engine, "early_surveys"):
            engine.early_surveys = self.early_surveys
        if dispatched and hasattr(engine, "controller"):
            # The controller is the machine that owns the queue. The epoch counts how often `job adopt` has moved the
            # queue to another one. Nodes obey the controller with the highest epoch.
            epoch, controller = dispatched.controllers.read()
            if epoch:
                engine.controller = f"{epoch} {controller}"
        return engine

    @contextlib.asynccontextmanager
    async def open_survey(self, queue: Queue | None = None) -> AsyncIterator[NodeSurvey]:
        """Yield an object that asks the nodes of a queue's inventory what they can run; by default the fleet's."""
        from ..dispatch.survey import NodeSurvey

        queue = queue or self.queue
        # Only the dispatcher of this queue knows which nodes it has reserved for large submissions.
        reserved = self.dispatcher.reserved_nodes if self.dispatcher and queue is self.queue else {}
        async with self.open_engines(queue) as engines:
            yield NodeSurvey(self.queues.build_view(queue), queue, engines, reserved)

    @contextlib.asynccontextmanager
    async def open_replicas(self, queue: Queue) -> AsyncIterator[Replicas | None]:
        """Yield an object that keeps the queue's copies on nodes, or None if the queue is to have none.

        If the setting `jobs.replicas` cannot be applied to this inventory, that is an error only if there is no other
        inventory. Otherwise this warns, and yields None.
        """
        # In a mixed queue, an earlier release has stored the jobs of several inventories. It gets no copy, because the
        # nodes of one inventory would then have the jobs of all.
        if not self.fleet.settings.jobs.replicas or self.queues.is_mixed(queue.id):
            yield None
            return
        from ..replicas import Replicas

        self.fleet.gate.admit()  # raises UsageError in read-only mode
        replicas = None
        try:
            replicas = Replicas(self.queues.build_view(queue), queue, self.warn)
        except (UsageError, SelectionError) as error:
            if len(queue.inventories.list_ids()) == 1:
                raise
            # All inventories share the setting, which may name the nodes of only one.
            self.warn(None, f"the jobs of this inventory have no copy on nodes: {error}")
        try:
            yield replicas
        finally:
            if replicas:
                await replicas.aclose()


def _is_on_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
