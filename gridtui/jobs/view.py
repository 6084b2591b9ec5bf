"""The fleet as jobs see it.

A node may have a *job login*: a separate user that runs its jobs. Health is judged as `ansible_user`. But programs,
devices and the owners of GPU processes look different to the job login, and some users have no other. So if the
inventory has job logins, placement takes its own samples through them. These samples are never shown, recorded or
announced as health.

`live.monitor` is the fleet's own monitor, and `live.job_monitor` the one for the job logins. Each is None unless it
runs. `node.for_jobs()` returns the node with its job login as the user, or the same object if it has none. A
*selection* is the text with which a job chooses its nodes, such as `@render`.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from .. import inventory as inventories
from .._base.compat import renamed_members
from ..errors import SelectionError
from ..events import Event, StatusUpdated, VerdictChanged
from ..model import Layer, Node, Status
from ..model.metrics import FROM_COMMANDS
from .team_drains import TeamDrains

if TYPE_CHECKING:
    from ..monitor import Monitor
    from ..monitor.bus import EventBus
    from ..nodes.access import NodeAccess, SecretPrompt
    from ..nodes.live import LiveState
    from ..nodes.selector import NodeSelector
    from ..ops.audit import AuditTrail
    from ..ops.executor import OperationExecutor
    from ..ops.gate import ChangeGate
    from ..settings import Settings

IDLE_AFTER = 300.0
"""Seconds without jobs after which a monitored fleet closes its job logins."""
_STATE_OTHER_THAN_REACHABILITY = r"(?i)state\W+(?!up|down|asleep|maintenance)\w"
"""Matches `state=critical`, but not `state=up`: any login can find out whether a node is up."""


@lru_cache(1024)
def _tests_health(where: str) -> bool:
    """Whether the node selection `where` uses values that only the fleet's own monitor has."""
    if not where.strip():
        return False
    try:
        fields = inventories.select(where).fields
    except SelectionError:  # placement reports it
        return False
    if "state" in fields and re.search(_STATE_OTHER_THAN_REACHABILITY, where):
        return True
    # These fields need extra commands (SMART, custom checks) or sudo, which the job logins' monitor does not use.
    return any(name.startswith((*FROM_COMMANDS, "posture.")) for name in fields)


@renamed_members(holding="hold_connections")
class JobView:
    """What `Jobs`, the dispatcher and the engines know about the nodes. It is the engines' `NodeSource`."""

    def __init__(
        self,
        access: NodeAccess,
        live: LiveState,
        selector: NodeSelector,
        gate: ChangeGate,
        get_executor: Callable[[], OperationExecutor],
    ) -> None:
        self.access = access
        self.live = live
        self.gate = gate
        self._selector = selector
        self._get_executor = get_executor
        self.hold_connections = access.hold_connections
        self.candidates = selector.candidates
        self.judges_health = False
        """Whether `monitoring` also starts the fleet's own monitor if placement does not need it."""
        self.only_places = False
        """Whether to take only the samples for placement, even without job logins, because the process is short-lived.

        That spares the nodes the slow queries of health, such as counting updates. A background monitor is used anyway.
        """
        self.on_warning: Callable[[str], None] = lambda text: None
        """Gets the warnings about the team's watcher."""
        self.team_drains = TeamDrains(access, live)
        self._bus: EventBus | None = None
        self._tasks: dict[object, asyncio.Task[None]] = {}
        """The background tasks, by the method that each runs."""
        self._open_contexts = 0
        """How many `monitoring` contexts are open."""
        self._needed_at = 0.0
        """When jobs last needed the samples of the job logins."""
        self._checked_nodes: Mapping[str, Node] | None = None
        """The nodes for which `_any_job_login` was found out. A reload replaces the mapping."""
        self._any_job_login = False
        self._is_self_reliant = False
        """Whether `only_places` applies, because there is no background monitor."""

    @property
    def nodes(self) -> Mapping[str, Node]:
        return self.access.nodes

    @property
    def settings(self) -> Settings:
        return self.access.settings

    @property
    def ask(self) -> SecretPrompt | None:
        return self.access.ask

    @property
    def audit(self) -> AuditTrail:
        return self.gate.get_audit()

    @property
    def operations(self) -> OperationExecutor:
        return self._get_executor()

    @property
    def watcher_warning(self) -> str:
        """The line that says why the team's watcher cannot be used, or ''."""
        return self.live.watcher.warning if self.live.watcher else ""

    @property
    def _needs_own_samples(self) -> bool:
        """Whether placement needs samples of its own: some node has a job login, or see `only_places`."""
        if self._checked_nodes is not self.nodes:
            self._any_job_login = any(node.for_jobs() is not node for node in self.nodes.values())
            self._is_self_reliant = self.only_places and not self.live.has_background_monitor()
            self._checked_nodes = self.nodes
        return (self._any_job_login or self._is_self_reliant) and not self.access.prometheus

    @asynccontextmanager
    async def monitoring(self) -> AsyncIterator[None]:
        """Keep the nodes sampled for placement while this context is open. Several callers may use it at once."""
        async with AsyncExitStack() as stack:
            # Share the fleet's own monitor if it runs. Start it only if health is wanted, or placement depends on it.
            if self.live.monitor or self.judges_health or not self._needs_own_samples:
                await stack.enter_async_context(self.live.monitoring())
            self._open_contexts += 1
            try:
                if not self.live.monitor:
                    self.sample_for([""])  # the empty selection means all nodes
                await stack.enter_async_context(self._following_team())
                yield
            finally:
                self._open_contexts -= 1
                if not self._open_contexts:
                    await self.close()

    @asynccontextmanager
    async def _following_team(self) -> AsyncIterator[None]:
        """Follow the team's maintenance and drains. The context begins once they are known, or after a short wait."""
        watcher = self.live.watcher
        if watcher is None:
            yield
            return

        def on_warning(text: str) -> None:
            if self.live.monitor:  # it takes the warning as an event. Without it, the warning is printed.
                self.on_warning(text)

        watcher.on_warning = on_warning
        async with watcher.following():
            await watcher.catch_up()
            yield

    def sample_for(self, selections: Iterable[str]) -> None:
        """Start the monitors that `status` and `select` need for jobs with these selections.

        Repeat the call while there are such jobs, or the sampling may end after `IDLE_AFTER`. It does nothing outside
        `monitoring`, or if the fleet's own monitor is enough.
        """
        if not self._needs_own_samples or not self._open_contexts:
            return
        distinct = set(selections)
        if not distinct:
            return

        self._needed_at = time.monotonic()
        self._start(self._sample_job_logins)
        if any(map(_tests_health, distinct)):
            self._start(self._monitor_health)

    def _start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `work` in the background, unless it already runs. If its task has failed, raise that error."""
        if work not in self._tasks:
            self._tasks[work] = asyncio.create_task(work())
        elif self._tasks[work].done():
            self._tasks.pop(work).result()

    async def close(self) -> None:
        """End the background tasks, and wait for them."""
        tasks = self._tasks.values()
        self._tasks = {}
        self.live.job_monitor = None
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    async def _monitor_health(self) -> None:
        """Keep the fleet's own monitor running until this task is cancelled."""
        async with self.live.monitoring():
            await asyncio.Future()  # never completes

    async def _sample_job_logins(self) -> None:
        """Run a monitor that samples the nodes through their job logins.

        If the fleet's own monitor runs too, this one ends when no job has needed it for `IDLE_AFTER` seconds.
        """
        from ..monitor.job_logins import JobLoginMonitor

        async with self.hold_connections() as pool, AsyncExitStack() as stack, asyncio.TaskGroup() as group:
            monitor = JobLoginMonitor(self.nodes, self.settings, pool, self.live.alerts.store)
            self.live.job_monitor = monitor
            stack.push_async_callback(monitor.close)
            await monitor.start()

            coroutines = [self._forward(monitor.events()), self._report_failed_logins(monitor)]
            if not self.live.monitor:  # the upkeep is background work that has to run beside one of the two monitors
                coroutines += self.live.list_upkeep(monitor)
            tasks = [group.create_task(coroutine) for coroutine in coroutines]

            # Keep sampling while this is the only monitor, or while jobs have recently needed it.
            while not self.live.monitor or time.monotonic() - self._needed_at < IDLE_AFTER:  # noqa: ASYNC110
                await asyncio.sleep(IDLE_AFTER / 10)

            self.live.job_monitor = None
            del self._tasks[self._sample_job_logins]  # so that `sample_for` can start a new task
            # Close the connections of the job logins, as soon as their commands have ended.
            pool.retire(node.for_jobs() for node in self.nodes.values() if node.for_jobs() is not node)
            for task in tasks:
                task.cancel()

    async def _report_failed_logins(self, monitor: Monitor) -> None:
        """Publish a warning whenever a job login or its shell fails."""
        async for event in monitor.events(statuses=False):
            is_failure = isinstance(event, VerdictChanged) and event.after.layer in (Layer.LOGIN, Layer.SHELL)
            if not is_failure or not event.node:
                continue
            status = monitor.status(event.node)
            if status.node.job_user:  # otherwise it is the ordinary login, whose failures are a matter of health
                self.alarm(event.node, f"cannot start jobs: {status.reach.error}")

    def alarm(self, node: str | None, text: str) -> None:
        """Publish a warning about a node, or about this machine if `node` is None."""
        if self._open_contexts and not self.live.monitor:
            # Without that monitor, `access.alarm` would print the text. But inside `monitoring`, the dispatcher's
            # warnings already reach the user through `Jobs.on_warning`.
            return
        self.access.alarm(node, text)

    def status(self, name: str) -> Status:
        """Return a node's status for placement: as its job login sees it, if job logins are being sampled.

        While a selection needs the node's health, and that is not known yet, the status has no sample.
        """
        try:
            if self.live.job_monitor:
                status = self.live.job_monitor.status(name)
            elif self._sample_job_logins in self._tasks:  # that monitor is still starting
                status = self.live.build_status(name)  # a pending status, without measurements
            else:
                status = self.live.status(name)
        except KeyError:
            # The node had left the inventory before sampling began. The fleet's own monitor may still know it.
            status = self.live.status(name)

        if self._monitor_health in self._tasks and name in self.nodes and not self._is_health_known(name):
            # A node without a sample gets no jobs. Otherwise, `! state=critical` would match too early.
            return replace(status, sample=None)
        watcher = self.live.watcher
        if watcher and watcher.is_catching_up:  # after a suspend, the node may have gone into maintenance
            return replace(status, sample=None)
        return status

    def _is_health_known(self, name: str) -> bool:
        """Whether the fleet's own monitor has found a node down, or has run all of its checks there at least once."""
        watch = self.live.monitor.watch(name) if self.live.monitor else None
        if not watch or watch.reach.pending:  # not monitored, or not contacted yet
            return False
        return not watch.reach.up or watch.is_complete

    def select(self, text: str) -> list[str]:
        """Return the names of the nodes that a job's selection matches now. Raises SelectionError."""

        def read_health(name: str) -> Status:
            """Return the status from the fleet's own monitor, with the facts that the job login sees."""
            status = self.live.status(name)
            return replace(status, facts=self.status(name).facts)

        selection = inventories.select(text, self.access.inventory)
        self._selector.validate(selection)
        read_status = read_health if _tests_health(text) else self.status
        return selection.resolve(self.access.inventory, read_status)

    async def events(self) -> AsyncIterator[Event]:
        """Yield an event whenever either monitor has updated a node. It carries the result of `status`."""
        from ..monitor.bus import EventBus

        self._bus = self._bus or EventBus(self.status)
        # This forwards the fleet's own monitor. `_sample_job_logins` forwards the other one.
        forwarding = asyncio.create_task(self._forward(self.live.events()))
        try:
            async for event in self._bus.read():
                yield event
        finally:
            forwarding.cancel()

    async def _forward(self, monitor_events: AsyncIterator[Event]) -> None:
        """Make `self.events()` yield an event for each status update among a monitor's events."""
        async for event in monitor_events:
            if self._bus and isinstance(event, StatusUpdated):
                self._bus.notify_status(event.node)
