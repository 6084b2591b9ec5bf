"""What all operations on a fleet share: its inventory, connections, monitor, audit log and job queue. Each loads on first use."""

from __future__ import annotations

import asyncio
import itertools
import math
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Coroutine, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from .. import inventory as inventories
from .._base.cancellation import ShieldedSteps
from .._base.lazy import import_in_steps
from ..errors import GridtuiError, SelectionError, ShellError, SshError
from ..events import Event, MessageLogged
from ..inventory.discovery import refresh_members
from ..inventory.identity import find_origin
from ..inventory.sources import serf_seeds
from ..model import (
    Node,
    PingMethod,
    Reach,
    RoundTrips,
    State,
    Status,
    Verdict,
    clean,
    list_names,
)
from ..model.metrics import CHECK
from ..settings import Settings, describe_monitoring, load, scale_intervals, state_folder

if TYPE_CHECKING:
    from ..exec.scripts import ScriptRunner
    from ..inventory import Inventory
    from ..inventory.become import SudoPrompt
    from ..inventory.selections import Selection
    from ..jobs.jobs import Jobs
    from ..monitor import Examination, Monitor
    from ..monitor.attached import AttachedSource
    from ..monitor.health import ReasonDetail
    from ..monitor.history import LiveHistory
    from ..monitor.memory_sync import MemorySync
    from ..monitor.mutes import FleetAlerts
    from ..monitor.precedence import Precedence
    from ..monitor.prometheus.reader import PrometheusReader
    from ..monitor.recorder import Recorder
    from ..ops.audit import AuditTrail
    from ..ssh import Connection, Pool
    from .job_view import JobView

SecretPrompt = Callable[[str], Awaitable["str | None"]]
"""Prompts the user for a secret, such as a passphrase. Returns None if no user is present."""


class FleetCore:
    """The nodes of one inventory. An async context manager: `start` on entry, `close` on exit."""

    def __init__(self, inventory: Inventory, settings: Settings, ask: SecretPrompt | None = None) -> None:
        self.inventory = inventory
        self.warnings: Sequence[str] = inventory.warnings
        """Warnings about the inventory and settings, one line each."""
        self.configured = settings
        """`settings` before they were adapted to the size of the fleet."""
        self.settings = scale_intervals(settings, len(inventory.nodes))
        self.ask = ask
        self._ask_sudo: SudoPrompt | None = None
        """Set by a front end that can ask for the sudo password."""
        self.note: Callable[[str, str], None] | None = None
        """Called with (node, text) for connection notices, such as a pinned host key, while the fleet is not started."""
        self.on_members_changed: Callable[[], Awaitable[object]] = self.reload
        """Called while the fleet is started, when the members of a Serf source have changed."""
        self.notifies = False
        """Whether to send notifications about alerts while started, if they are configured."""
        self.attached = False
        """Whether the samples come from the background monitor."""
        self._is_background = False
        self._tasks: list[asyncio.Task[None]] = []
        self._monitor: Monitor | None = None
        """The running monitor."""
        self._last_monitor: Monitor | None = None
        """Answers `status`, `history` and `log`, also after `close`."""
        self._pool: Pool | None = None
        self._holders = 0
        """The `hold_connections` contexts and the running monitor."""
        self._watchers = 0
        """The `monitoring` contexts."""
        self._started = False
        """Whether `start` keeps the monitor running until `close`."""
        self._lifecycle = ShieldedSteps()
        """Everything that starts, changes or stops the monitor, or closes the connections."""
        self._jobs: Jobs | None = None
        self._alerts: FleetAlerts | None = None
        self._audit: AuditTrail | None = None
        self._recorder: Recorder | None = None
        self.prometheus: PrometheusReader | None = None
        """The source of samples, unless that is SSH. For the front ends; not a stable interface."""
        if settings.monitor.source != "ssh":
            from ..monitor.prometheus import reader

            self.prometheus = reader.PrometheusReader(settings, self.reload)
            intervals = replace(self.settings.intervals, fast=self.prometheus.interval)
            self.settings = replace(self.settings, intervals=intervals)

    @classmethod
    def open(
        cls,
        sources: str | Path | Sequence[str | Path] = (),
        settings: Settings | None = None,
        ask: SecretPrompt | None = None,
        *,
        timeout: float | None = None,
    ) -> Self:
        """Read the inventory from `sources` or the default locations, else use Prometheus's targets or this machine.

        `timeout` limits the seconds spent waiting for the targets. Raises InventoryError.
        """
        paths = inventories.find(_list_paths(sources))
        warnings = refresh_members(paths, lambda: settings or load())
        inventory = inventories.load(paths) if paths else inventories.localhost()
        fleet = cls(inventory, settings or load(), ask)
        fleet.warnings = (*warnings, *fleet.warnings)
        if fleet.prometheus and not paths:
            fleet.inventory = fleet.prometheus.discover(timeout)
            fleet.warnings = fleet.inventory.warnings
        return fleet

    @property
    def nodes(self) -> Mapping[str, Node]:
        """All nodes by name, in inventory order."""
        return self.inventory.nodes

    async def reload(self, sources: str | Path | Sequence[str | Path] | None = None) -> str:
        """Read the inventory again, optionally from other `sources`, and return a summary of the changes.

        `nodes` becomes a new mapping. Raises InventoryError or SettingsError, and then keeps the old inventory.
        """
        from ..inventory import reload

        paths = self.inventory.sources if sources is None else _list_paths(sources)
        discovered = self.prometheus.inventory if self.prometheus and not paths else None
        loaded = discovered or await asyncio.to_thread(reload.load_again, self.inventory, paths)
        return await self._lifecycle.run(self._replace_inventory(loaded))

    def _set_thresholds(self, thresholds: dict[str, Any]) -> bool:
        """Replace the thresholds of the settings, unless the background monitor applies its own. Raises SettingsError."""
        if self._monitor is None or self.attached:
            return False
        self._monitor.set_thresholds(thresholds)
        self.settings = replace(self.settings, thresholds=thresholds)
        return True

    async def _replace_inventory(self, loaded: Inventory) -> str:
        from ..inventory import reload

        before, monitor = self.nodes, self._monitor
        if self._recorder and monitor and find_origin(loaded) != find_origin(self.inventory):  # another recording
            await self._recorder.close()
            self._recorder = None
        try:
            if monitor:
                monitor.set_nodes(loaded.nodes)
            self._job_view.set_nodes(loaded.nodes)
            self.inventory, self.warnings = loaded, loaded.warnings
        finally:
            if monitor and self.settings.history.on and not self._recorder:
                monitor.bus.log.clear()  # `log` would repeat events that this recording has
                await self._start_recorder(monitor)
        self.alerts.set_nodes(self.nodes)
        if self._pool:
            self._pool.retire(reload.find_obsolete_logins(before, self.nodes))
        if (changes := reload.describe_changes(before, self.nodes)) and monitor:
            if self._recorder:
                self._recorder.set_nodes(self.nodes)
            monitor.emit(MessageLogged(time.time(), None, f"inventory reloaded: {changes}"))
        return changes

    async def start(self, *, attach: bool = True) -> None:
        """Monitor until `close`, without waiting for any node. With `attach`, use the background monitor if it is running."""
        async with self._monitoring(attach):
            self._started = self._monitor is not None  # unless `close` overtook this call

    @asynccontextmanager
    async def _monitoring(self, attach: bool) -> AsyncIterator[None]:
        async def enter() -> None:
            if self._monitor is None:
                self._holders += 1
                try:
                    await self._start_monitoring(attach)
                except BaseException:
                    await self._stop_monitoring()
                    self._last_monitor = None
                    raise

        async def stop_watching() -> None:
            if self._monitor and not self._watchers and not self._started:
                await self._stop_monitoring()
                self._last_monitor = None

        self._watchers += 1
        try:
            await self._lifecycle.run(enter())
            yield
        finally:
            self._watchers -= 1
            if not self._watchers and not self._started:
                await self._lifecycle.run(stop_watching())

    async def _start_monitoring(self, attach: bool) -> None:
        await import_in_steps(
            "asyncssh", "gridtui.ssh.pool", "gridtui.monitor.probes.catalogue", "gridtui.monitor.monitor"
        )
        from ..monitor import Monitor

        memory, source = await self._load_memory(), None
        if self.prometheus:
            from ..monitor.prometheus.live import PrometheusSource

            self.prometheus.require_nodes()
            source = PrometheusSource(self.prometheus)
        self._pool = self._pool or self._make_pool()
        shared = await self._attach(self._pool) if attach and not source and self.settings.monitor.attach else None
        monitor = Monitor(self.nodes, self.settings, self._pool, self.alerts.store, source or shared)
        monitor.recall = memory.recall
        self._monitor = self._last_monitor = monitor
        if self.attached:
            monitor.emit(MessageLogged(time.time(), None, "using the background monitor"))
        await monitor.start()
        if self.settings.history.on:
            await self._start_recorder(monitor)
        if not self.attached and (absence := memory.describe_absence()):
            monitor.emit(MessageLogged(time.time(), None, absence))
        self._tasks.append(asyncio.create_task(memory.run(monitor, lambda: self.attached)))
        if source:
            source.start(monitor)
        self._tasks += map(asyncio.create_task, self._list_upkeep(monitor))
        if self.notifies:
            self._tasks.append(asyncio.create_task(self._follow_alerts(monitor)))

    async def _load_memory(self) -> MemorySync:
        from ..monitor.memory_sync import MemorySync
        from ..monitor.posture_schedule import get_store_path

        has_posture = self.settings.posture.check and not self.prometheus
        memory = MemorySync(
            lambda: identify_check(self), lambda: get_store_path(find_origin(self.inventory)) if has_posture else None
        )
        await asyncio.to_thread(memory.load)
        return memory

    async def _attach(self, pool: Pool) -> AttachedSource | None:
        from .._base import watch_socket

        name = watch_socket.identify(find_origin(self.inventory))
        if not await asyncio.to_thread(Path(watch_socket.get_directory(), name).is_socket):
            return None
        from ..monitor.attached import AttachedSource

        def detach() -> None:
            self.attached = False
            if self._monitor:
                self._monitor.use_ssh()
                text = "the background monitor is no longer available; connecting to the nodes"
                self._monitor.emit(MessageLogged(time.time(), None, text))

        request = describe_monitoring(self.configured), os.environ.get("SSH_AUTH_SOCK", "")
        if source := await AttachedSource.open(name, request, pool):
            self.attached, source.on_lost = True, detach
        return source

    def _list_upkeep(self, monitor: Monitor) -> list[Coroutine[Any, Any, None]]:
        """Return the work beside a monitor that does not depend on its login."""
        members = [self._follow_members()] if any(map(serf_seeds, self.inventory.sources)) else []
        return [*members, self._remember_facts(monitor)]

    async def _remember_facts(self, monitor: Monitor) -> None:
        """Store what it takes to wake each node."""
        from ..monitor.network import MachineStore

        machines = MachineStore()

        def remember() -> Awaitable[None]:
            observed = [(node, monitor.status(name).facts) for name, node in self.nodes.items()]
            return asyncio.to_thread(machines.remember, observed)

        try:
            for pause in itertools.chain((5, 25), itertools.repeat(300)):
                await asyncio.sleep(pause)
                await remember()
        finally:
            await remember()

    async def _follow_alerts(self, monitor: Monitor) -> None:
        from ..monitor.notify.live import LiveNotifier

        await LiveNotifier(self.settings, lambda: self.inventory, monitor, self._get_precedence()).run()

    def _get_precedence(self) -> Precedence:
        from .._base.watch_socket import identify
        from ..monitor.precedence import Precedence

        return Precedence(
            lambda: state_folder() / f"wanted-{identify(find_origin(self.inventory))}.lock", self._is_background
        )

    @property
    def monitor(self) -> Monitor | None:
        """For the background monitor; not a stable interface."""
        return self._monitor

    async def _follow_members(self) -> None:
        from ..inventory.discovery.serf import INTERVAL

        reported: Sequence[str] = self.warnings
        while True:
            await asyncio.sleep(INTERVAL)
            try:
                warnings = await asyncio.to_thread(refresh_members, self.inventory.sources, lambda: self.settings)
                # Another process may have written the change first.
                if any(
                    path.stat().st_mtime >= self.inventory.loaded_at
                    for path in self.inventory.sources
                    if serf_seeds(path)
                ):
                    await self.on_members_changed()
            except (GridtuiError, OSError) as error:
                warnings = [str(error)]
            for text in set(warnings).difference(reported):
                self.alarm(None, text)
            reported = warnings

    async def close(self) -> None:
        """Stop dispatching and monitoring, and close all connections."""
        if self._jobs:
            await self._jobs.stop_dispatcher()
            await self._job_view.close()
        await self._lifecycle.run(self._disconnect())
        if self._jobs:
            self._jobs.close()
            self._jobs = None

    async def _disconnect(self) -> None:
        if self._monitor:
            await self._stop_monitoring()
        await self._close_pool(force=True)

    async def _stop_monitoring(self) -> None:
        monitor, self._monitor = self._monitor, None
        self._started = False
        try:
            while self._tasks:
                (task := self._tasks.pop()).cancel()
                await asyncio.wait([task])
            if self._recorder:
                await self._recorder.close()
            if monitor:
                await monitor.close()
        finally:
            self.attached = False
            self._holders -= 1
            await self._close_pool()

    async def _close_pool(self, *, force: bool = False) -> None:
        if self._pool and (force or not self._holders):
            pool, self._pool = self._pool, None
            await pool.close()

    async def _start_recorder(self, monitor: Monitor) -> None:
        """Start recording. Monitoring continues if that fails or another process is recording."""
        from ..monitor import recorder

        def on_notice(text: str, alarm: bool) -> None:
            if alarm or not self.attached:  # the background monitor is expected to hold the lock
                monitor.emit(MessageLogged(time.time(), None, text, alarm=alarm))

        sources = find_origin(self.inventory)
        self._recorder = recorder.Recorder(
            lambda: recorder.path_for(sources, self.prometheus.identity if self.prometheus else self.nodes),
            self.settings.history,
            self.nodes,
            monitor.create_averager(recorder.RECORDED),
            on_notice,
            [str(source) for source in sources],
            precedence=self._get_precedence(),
        )
        monitor.bus.listener = self._recorder.add_event
        await self._recorder.start()

    @property
    def recording(self) -> Path | None:
        """The path of this inventory's recording, or None if there is none. Raises StateError."""
        from ..monitor import recorder

        path = recorder.path_for(
            find_origin(self.inventory), self.prometheus.identity if self.prometheus else self.nodes
        )
        return path if path.exists() else None

    @property
    def recording_error(self) -> str:
        """Why recording currently fails, or ''."""
        return self._recorder.error if self._recorder and self._recorder.lost else ""

    @property
    def controller(self) -> Verdict | None:
        """The controller's verdict, if it has a problem that makes nodes appear unhealthy."""
        verdict = self._monitor.controller if self._monitor else None
        return verdict if verdict and verdict.reasons else None

    @asynccontextmanager
    async def monitoring(self) -> AsyncIterator[None]:
        """Monitor the nodes for the duration of the context, unless the fleet is already started."""
        async with self._monitoring(attach=True):
            yield

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def status(self, name: str) -> Status:
        """Return a node's status without blocking: pending before `start`, and the last one after `close`. Raises KeyError."""
        return self._last_monitor.status(name) if self._last_monitor else self.build_status(name)

    def select(self, text: str) -> list[str]:
        """Resolve a selection against current values, in inventory order. Raises SelectionError."""
        chosen = inventories.select(text, self.inventory)
        self._validate_selection(chosen)
        return chosen.resolve(self.inventory, self.status if self._monitor else self.build_status)

    def _validate_selection(self, chosen: Selection) -> None:
        for name in (field.split(".")[1] for field in chosen.fields if field.startswith(f"{CHECK}.")):
            if not any(check.name == name for node in self.nodes.values() for check in node.checks):
                raise SelectionError(f"unknown check `{clean(name, 60)}`", hint="define it in gridtui_checks")
        if self.prometheus:
            from ..monitor.prometheus import require_fields

            self.prometheus.require_nodes()
            require_fields(chosen.fields)

    def fold(self, names: Iterable[str]) -> str:
        """Fold names into a node set such as `web[01-20]`."""
        return inventories.fold(list_names(names))

    def history(self, name: str, metric: str) -> Sequence[float]:
        """Return recent values of `rtt`, `echoes` or a plotted metric, oldest first, with NaN for gaps.

        Includes values recorded before the start. `echoes` is like `rtt`, but infinite for a lost ping.
        """
        if (monitor := self._last_monitor) is None:
            return ()
        live = monitor.history(name, metric)
        past = self._recorder.recent if self._recorder and not self.attached else None  # it would overlap
        missing = monitor.length - len(live)
        if missing > 0 and self.prometheus and (earlier := self.prometheus.charts.get((name, metric))):
            return [*earlier[-missing:], *live]
        if past is None or missing <= 0:
            return live
        node, intervals = monitor.watch(name).node, self.settings.intervals
        echoes = metric in ("rtt", "echoes")
        every = node.ping_interval or intervals.ping if echoes else node.interval or intervals.fast
        return [*past.values(name, metric, every, missing), *live]

    def _copy_histories(self, names: Iterable[str], wanted: Container[str]) -> dict[str, LiveHistory]:
        """Return the monitor's values with their times, for `read_timeline`."""
        if (monitor := self._last_monitor) is None:
            return {}
        histories = {name: monitor.watch(name).copy_history(wanted) for name in names}
        return (
            {name: self.prometheus.extend_history(name, own) for name, own in histories.items()}
            if self.prometheus
            else histories
        )

    def log(self) -> Sequence[Event]:
        """Return the last 1,000 events except status updates, oldest first, including those recorded before the start."""
        if (monitor := self._last_monitor) is None:
            return ()
        live = monitor.bus.log
        past = self._recorder.recent if self._recorder else None
        missing = (live.maxlen or 0) - len(live)
        return (*past.events[-missing:], *live) if past and missing else tuple(live)

    async def events(self, *, statuses: bool = True) -> AsyncIterator[Event]:
        """Yield new events until `close`. Each caller has its own bounded queue; updates of `statuses` coalesce per node."""
        if self._monitor:
            async for event in self._monitor.events(statuses):
                yield event

    def refresh(self, names: Iterable[str]) -> None:
        """Request a full sample of these nodes, so that a repair shows within two seconds. Skips nodes that are not connected."""
        if self._monitor:
            self._monitor.refresh(list_names(names))

    def retry(self, name: str) -> None:
        """Reconnect to a node now, even after a rejected login."""
        if self._monitor:
            self._monitor.pool.forget(self.nodes[name].for_jobs())  # the watcher resets only its own login
            self._monitor.watch(name).retry()
            if self.attached and self.status(name).reach.needs_login:
                self._tasks = [task for task in self._tasks if not task.done()]
                self._tasks.append(asyncio.create_task(self._log_in(self._monitor, name)))
        self._job_view.retry_login(name)

    async def _log_in(self, monitor: Monitor, name: str) -> None:
        """The background monitor cannot ask questions, but it uses the master that this login leaves."""
        try:
            await monitor.pool.connect(self.nodes[name])
        except SshError as error:
            monitor.emit(MessageLogged(time.time(), name, str(error)))
        monitor.watch(name).retry()

    async def _connect_admin(self, name: str) -> Connection:
        """Return a connection to a monitored node as the admin login, which may use sudo. Raises SshError."""
        watch = self._monitor.watch(name) if self._monitor else None
        if watch is None or self._pool is None or not (watch.connection or watch.reach.up or self.prometheus):
            raise ShellError(f"{name} is not connected")
        if watch.connection is None:
            self._pool.wake(node := self.nodes[name])
            return await self._pool.connect(node)
        return watch.connection

    def _get_setup_error(self, name: str) -> SshError | None:
        """Return what the user must fix before gridtui can log in to a node."""
        watch = self._monitor.watch(name) if self._monitor else None
        return watch.setup_error if watch and watch.reach.failed else None

    def explain_verdict(self, name: str) -> Sequence[ReasonDetail]:
        """Return the threshold and sample counts behind each reason of a node's verdict."""
        from ..monitor.health import explain_verdict

        if not self._last_monitor:
            return ()
        watch = self._last_monitor.watch(name)
        return explain_verdict(watch.status().verdict, watch.state, watch.rules)

    @property
    def ping_method(self) -> PingMethod:
        """How round trips are measured."""
        if self.prometheus:
            return PingMethod.NONE
        return self._monitor.method if self._monitor else PingMethod.ICMP

    @property
    def alerts(self) -> FleetAlerts:
        """Acknowledgements, silences and maintenance."""
        if self._alerts is None:
            from ..monitor.mutes import FleetAlerts

            self._alerts = FleetAlerts(self.nodes, self.status, self.require_writable, self._on_mutes_changed)
        return self._alerts

    def _on_mutes_changed(self) -> None:
        if self._monitor:
            self._monitor.apply_mutes()
        if self._jobs:
            self._job_view.apply_mutes()

    @property
    def audit(self) -> AuditTrail:
        """The log of changes. `gridtui.ops.audit.read_records` lists them."""
        from ..ops.audit import AuditTrail

        self._audit = self._audit or AuditTrail(self, lambda: self._pool.keys.list_login_keys() if self._pool else {})
        return self._audit

    @property
    def jobs(self) -> Jobs:
        """The job queue and its dispatcher."""
        from ..jobs.jobs import Jobs

        self._jobs = self._jobs or Jobs(self._job_view)
        return self._jobs

    @cached_property
    def _job_view(self) -> JobView:
        from .job_view import JobView

        return JobView(self)

    def require_writable(self) -> None:
        """Raise UsageError in read-only mode."""
        self.settings.guard.allow_changes()

    @asynccontextmanager
    async def hold_connections(self) -> AsyncIterator[Pool]:
        """Keep connections open between calls, without monitoring. The last context to exit closes them, unless the fleet is started."""
        self._pool = self._pool or self._make_pool()
        self._holders += 1
        try:
            yield self._pool
        finally:
            self._holders -= 1
            if not self._holders:
                await self._lifecycle.run(self._close_pool())

    def _create_runner(self, ask: SecretPrompt | None = None) -> ScriptRunner:
        """Needs a started fleet, or `hold_connections`."""
        from ..exec.scripts import ScriptRunner

        if self._pool is None:
            raise ShellError("not connected")
        return ScriptRunner(self._pool, ask or self._ask_sudo, self.inventory.sources)

    @asynccontextmanager
    async def _run_scripts(
        self, nodes: Sequence[Node] = (), ask: SecretPrompt | None = None
    ) -> AsyncIterator[ScriptRunner]:
        """Hold connections for an operation. `nodes` are those on which it needs root."""
        async with self.hold_connections():
            await (runner := self._create_runner(ask)).unlock(nodes)
            yield runner

    def candidates(self, chosen: Selection) -> list[str]:
        """Return the nodes that may match a selection; exact if it needs no live values. Raises SelectionError."""
        self._validate_selection(chosen)
        if chosen.needs:
            if "state" in chosen.fields and not self._monitor:  # depends on sleep
                self.alerts.store.refresh()
            return chosen.candidates(self.inventory)
        matcher = chosen.bind(self.inventory)
        if matcher.static is None:  # depends on maintenance
            self.alerts.store.refresh()
        return matcher.names(self.build_status)

    def build_status(self, name: str, exam: Examination | None = None) -> Status:
        """Build the status that selections use while the fleet is not started."""
        now, node = time.time(), self.nodes[name]
        reach = exam.reach if exam else Reach(now, pending=True)
        state = State.UNKNOWN if reach.pending else State.OK if reach.up else State.CRITICAL
        verdict = Verdict(name, state, now, reach.failed, maintenance=node.maintenance)
        if self._alerts:  # not imported just for this: the dashboard's first paint asks for every node
            verdict = self._alerts.store.apply(verdict, now)
        if exam is None:
            return Status(node, reach, RoundTrips(PingMethod.ICMP), verdict)
        return Status(node, reach, exam.trips, verdict, exam.sample, exam.facts)

    def _make_pool(
        self, until: float = math.inf, last: Container[str] = (), on_notice: Callable[[str, str], None] | None = None
    ) -> Pool:
        from ..ssh import Pool

        return Pool(self.settings.ssh, ask=self.ask, note=on_notice or self.alarm, until=until, last=last)

    def alarm(self, node: str | None, text: str) -> None:
        """Log an alarm, or pass it to `note` if the fleet is not started. `node` is None for the controller."""
        if self._monitor:
            self._monitor.emit(MessageLogged(time.time(), node, text, alarm=True))
        elif self.note:
            self.note(node or "", text)


def identify_check(fleet: FleetCore, where: str = "", exclude: str = "") -> list[str]:
    sources = map(str, find_origin(fleet.inventory))
    return [*sources, where, exclude, *(fleet.prometheus.identity if fleet.prometheus else ())]


def _list_paths(sources: str | Path | Sequence[str | Path]) -> tuple[Path, ...]:
    return tuple(map(Path, [sources] if isinstance(sources, str | os.PathLike) else sources))
