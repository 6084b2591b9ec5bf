"""The fleet as jobs see it.

Health is judged as `ansible_user`. But programs, devices and the owners of GPU processes look different to the job login, and some users
have no other. So if the inventory has job logins, placement takes its own samples. They are never shown, recorded or announced as health.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from .. import inventory as inventories
from .._base.compat import renamed_members
from ..errors import SelectionError
from ..events import Event, StatusUpdated, VerdictChanged
from ..model import Layer, Node, Status
from ..model.metrics import FROM_COMMANDS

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


@lru_cache(1024)
def _tests_health(where: str) -> bool:
    with suppress(SelectionError):  # placement reports it
        fields = inventories.select(where).fields if where.strip() else ()
        if "state" in fields and re.search(r"(?i)state\W+(?!up|down|asleep|maintenance)\w", where):
            return True
        return any(name.startswith((*FROM_COMMANDS, "posture.")) for name in fields)
    return False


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
        self._bus: EventBus | None = None
        self._tasks: dict[object, asyncio.Task[None]] = {}
        """By the method that each runs."""
        self._users = 0
        self._needed_at = 0.0
        self._logins: tuple[object, bool] = None, False
        """The nodes that `_has_logins` has last seen, and its answer."""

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
    def _has_logins(self) -> bool:
        if self._logins[0] is not self.nodes:
            self._logins = self.nodes, any(node.for_jobs() is not node for node in self.nodes.values())
        return self._logins[1] and not self.access.prometheus

    @asynccontextmanager
    async def monitoring(self) -> AsyncIterator[None]:
        async with AsyncExitStack() as stack:
            if self.live.monitor or self.judges_health or not self._has_logins:
                await stack.enter_async_context(self.live.monitoring())
            self._users += 1
            try:
                if not self.live.monitor:
                    self.sample_for([""])
                yield
            finally:
                self._users -= 1
                if not self._users:
                    await self.close()

    def sample_for(self, selections: Iterable[str]) -> None:
        """Make `status` and `select` valid for jobs with these selections. Repeat it while there are such jobs."""
        if self._has_logins and self._users and (distinct := set(selections)):
            self._needed_at = time.monotonic()
            self._start(self._sample_job_logins)
            if any(map(_tests_health, distinct)):
                self._start(self._monitor_health)

    def _start(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        if work not in self._tasks:
            self._tasks[work] = asyncio.create_task(work())
        elif self._tasks[work].done():
            self._tasks.pop(work).result()  # raises

    async def close(self) -> None:
        tasks = self._tasks.values()
        self._tasks = {}
        self.live.job_monitor = None
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    async def _monitor_health(self) -> None:
        async with self.live.monitoring():
            await asyncio.Future()

    async def _sample_job_logins(self) -> None:
        from ..monitor.job_logins import JobLoginMonitor

        async with self.hold_connections() as pool, AsyncExitStack() as stack, asyncio.TaskGroup() as group:
            monitor = self.live.job_monitor = JobLoginMonitor(self.nodes, self.settings, pool, self.live.alerts.store)
            stack.push_async_callback(monitor.close)
            await monitor.start()
            parts = [self._forward(monitor.events()), self._report_failed_logins(monitor)]
            parts += [] if self.live.monitor else self.live.list_upkeep(monitor)
            tasks = list(map(group.create_task, parts))
            while not self.live.monitor or time.monotonic() - self._needed_at < IDLE_AFTER:  # noqa: ASYNC110
                await asyncio.sleep(IDLE_AFTER / 10)
            self.live.job_monitor = None
            del self._tasks[self._sample_job_logins]
            pool.retire(login for node in self.nodes.values() if (login := node.for_jobs()) is not node)
            for task in tasks:
                task.cancel()

    async def _report_failed_logins(self, monitor: Monitor) -> None:
        async for event in monitor.events(False):
            is_failure = isinstance(event, VerdictChanged) and event.after.layer in (Layer.LOGIN, Layer.SHELL)
            if is_failure and event.node and (status := monitor.status(event.node)).node.job_user:
                self.alarm(event.node, f"cannot start jobs: {status.reach.error}")

    def alarm(self, node: str | None, text: str) -> None:
        """Publish a warning about a node, or about this machine if `node` is None."""
        if self.live.monitor or not self._users:  # else it would be printed beside `Jobs.on_warning`
            self.access.alarm(node, text)

    def status(self, name: str) -> Status:
        try:
            if self.live.job_monitor:
                status = self.live.job_monitor.status(name)
            else:
                status = (
                    self.live.build_status(name) if self._sample_job_logins in self._tasks else self.live.status(name)
                )
        except KeyError:  # removed from the inventory before sampling began
            status = self.live.status(name)
        if self._monitor_health in self._tasks and name in self.nodes:
            watch = self.live.monitor and self.live.monitor.watch(name)
            if not watch or watch.reach.pending or (watch.reach.up and not watch.is_complete):
                return replace(status, sample=None)  # or `! state=critical` would match too early
        return status

    def select(self, text: str) -> list[str]:
        def read_health(name: str) -> Status:
            status = self.live.status(name)
            return replace(status, facts=self.status(name).facts)

        chosen = inventories.select(text, self.access.inventory)
        self._selector.validate(chosen)
        return chosen.resolve(self.access.inventory, read_health if _tests_health(text) else self.status)

    async def events(self) -> AsyncIterator[Event]:
        """Yield the updates of `status`."""
        from ..monitor.bus import EventBus

        self._bus = self._bus or EventBus(self.status)
        forwarding = asyncio.create_task(self._forward(self.live.events()))
        try:
            async for event in self._bus.read():
                yield event
        finally:
            forwarding.cancel()

    async def _forward(self, events: AsyncIterator[Event]) -> None:
        async for event in events:
            if self._bus and isinstance(event, StatusUpdated):
                self._bus.notify_status(event.node)
