"""What is known about the nodes right now, and the monitor that keeps it current. The monitor loads on first use."""

from __future__ import annotations

import asyncio
import itertools
import os
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Container, Coroutine, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .._base.lazy import import_in_steps
from ..errors import GridtuiError, ShellError, SshError
from ..events import Event, MessageLogged, VerdictChanged
from ..inventory.discovery import refresh_members
from ..inventory.identity import find_origin
from ..inventory.sources import serf_seeds
from ..model import PingMethod, Reach, RoundTrips, State, Status, Verdict, list_names
from ..settings import describe_monitoring, state_folder
from .access import NodeAccess

if TYPE_CHECKING:
    from ..inventory import Inventory
    from ..monitor import Examination, Monitor
    from ..monitor.attached import AttachedSource
    from ..monitor.health import ReasonDetail
    from ..monitor.history import LiveHistory
    from ..monitor.memory_sync import MemorySync
    from ..monitor.mutes import FleetAlerts
    from ..monitor.precedence import Precedence
    from ..monitor.recorder import Recorder
    from ..ssh import Connection, Pool


class LiveState:
    """The statuses, events and mutes of the nodes. It monitors them from `start` to `close`, or within `monitoring`."""

    def __init__(self, access: NodeAccess) -> None:
        self._access = access
        self.on_members_changed: Callable[[], Awaitable[object]] = self.reload
        """Called while the monitor runs, when the members of a Serf source have changed."""
        self.notifies = False
        """Whether to send notifications about alerts while the monitor runs, if they are configured."""
        self.attached = False
        """Whether the samples come from the background monitor."""
        self.is_background = False
        self.monitor: Monitor | None = None
        """The running monitor."""
        self.job_monitor: Monitor | None = None
        """The running monitor of the job logins, which follows the same inventory and mutes; see `JobView`."""
        self._last_monitor: Monitor | None = None
        """Answers `status`, `history` and `log`, also after `close`."""
        self._tasks: list[asyncio.Task[None]] = []
        self._watchers = 0
        """The `monitoring` contexts."""
        self._started = False
        """Whether `start` keeps the monitor running until `close`."""
        self._reload_error = ""
        """Why the last `reload` failed."""
        self._alerts: FleetAlerts | None = None
        self._recorder: Recorder | None = None

    async def reload(self, sources: str | Path | Sequence[str | Path] | None = None) -> str:
        """Read the inventory again, optionally from other `sources`, and return a summary of the changes.

        `nodes` becomes a new mapping. Raises InventoryError or SettingsError, and then keeps the old inventory.
        """
        from ..inventory import reload

        paths = self._access.inventory.sources if sources is None else list_paths(sources)
        discovered = self._access.prometheus.inventory if self._access.prometheus and not paths else None
        try:
            loaded = discovered or await asyncio.to_thread(reload.load_again, self._access.inventory, paths)
            changes = await self._access.lifecycle.run(self._replace_inventory(loaded))
        except GridtuiError as error:
            self._reload_error = str(error)
            raise
        self._reload_error = ""
        return changes

    def set_thresholds(self, thresholds: dict[str, Any]) -> bool:
        """Replace the thresholds of the settings, unless the background monitor applies its own. Raises SettingsError."""
        if self.monitor is None or self.attached:
            return False
        self.monitor.set_thresholds(thresholds)
        self._access.settings = replace(self._access.settings, thresholds=thresholds)
        return True

    async def _replace_inventory(self, loaded: Inventory) -> str:
        from ..inventory import reload

        before = self._access.nodes
        monitor = self.monitor
        if (
            self._recorder and monitor and find_origin(loaded) != find_origin(self._access.inventory)
        ):  # another recording
            await self._recorder.close()
            self._recorder = None
        try:
            if monitor:
                monitor.set_nodes(loaded.nodes)
            if self.job_monitor:
                self.job_monitor.set_nodes(loaded.nodes)
            self._access.inventory = loaded
            self._access.warnings = loaded.warnings
        finally:
            if monitor and self._access.settings.history.on and not self._recorder:
                monitor.bus.log.clear()  # `log` would repeat events that this recording has
                await self._start_recorder(monitor)
        self.alerts.set_nodes(self._access.nodes)
        if self._access.pool:
            self._access.pool.retire(reload.find_obsolete_logins(before, self._access.nodes))
        changes = reload.describe_changes(before, self._access.nodes)
        if changes and monitor:
            if self._recorder:
                self._recorder.set_nodes(self._access.nodes)
            monitor.emit(MessageLogged(time.time(), None, f"inventory reloaded: {changes}"))
        return changes

    async def start(self, *, attach: bool = True) -> None:
        """Monitor until `close`, without waiting for any node. With `attach`, use the background monitor if it is running."""
        async with self.monitoring(attach=attach):
            self._started = self.monitor is not None  # unless `close` overtook this call

    @asynccontextmanager
    async def monitoring(self, *, attach: bool = True) -> AsyncIterator[None]:
        """Monitor the nodes for the duration of the context, unless the fleet is already started."""

        async def enter() -> None:
            if self.monitor is None:
                self._access.holders += 1
                try:
                    await self._start_monitoring(attach)
                except BaseException:
                    await self._stop_monitoring()
                    self._last_monitor = None
                    raise

        async def stop_watching() -> None:
            if self.monitor and not self._watchers and not self._started:
                await self._stop_monitoring()
                self._last_monitor = None

        self._watchers += 1
        try:
            await self._access.lifecycle.run(enter())
            yield
        finally:
            self._watchers -= 1
            if not self._watchers and not self._started:
                await self._access.lifecycle.run(stop_watching())

    async def _start_monitoring(self, attach: bool) -> None:
        await import_in_steps(
            "asyncssh", "gridtui.ssh.pool", "gridtui.monitor.probes.catalogue", "gridtui.monitor.monitor"
        )
        from ..monitor import Monitor

        memory = await self._load_memory()
        source = None
        if self._access.prometheus:
            from ..monitor.prometheus.live import PrometheusSource

            self._access.prometheus.require_nodes()
            source = PrometheusSource(self._access.prometheus)
        self._access.pool = self._access.pool or self._access.make_pool()
        shared = (
            await self._attach(self._access.pool)
            if attach and not source and self._access.settings.monitor.attach
            else None
        )
        monitor = Monitor(
            self._access.nodes, self._access.settings, self._access.pool, self.alerts.store, source or shared
        )
        monitor.recall = memory.recall
        self.monitor = self._last_monitor = monitor
        self._access.on_alarm = lambda node, text: monitor.emit(MessageLogged(time.time(), node, text, alarm=True))
        if self.attached:
            monitor.emit(MessageLogged(time.time(), None, "using the background monitor"))
        await monitor.start()
        if self._access.settings.history.on:
            await self._start_recorder(monitor)
        if not self.attached and (absence := memory.describe_absence()):
            monitor.emit(MessageLogged(time.time(), None, absence))
        self._tasks.append(asyncio.create_task(memory.run(monitor, lambda: self.attached)))
        if source:
            source.start(monitor)
        self._tasks += map(asyncio.create_task, self.list_upkeep(monitor))
        if self.notifies:
            self._tasks.append(asyncio.create_task(self._follow_alerts(monitor)))

    async def _load_memory(self) -> MemorySync:
        from ..monitor.memory_sync import MemorySync
        from ..monitor.posture_schedule import get_store_path

        has_posture = self._access.settings.posture.check and not self._access.prometheus
        memory = MemorySync(
            self._access.identify_check,
            lambda: get_store_path(find_origin(self._access.inventory)) if has_posture else None,
        )
        await asyncio.to_thread(memory.load)
        return memory

    async def _attach(self, pool: Pool) -> AttachedSource | None:
        from .._base import watch_socket

        name = watch_socket.identify(find_origin(self._access.inventory))
        if not await asyncio.to_thread(Path(watch_socket.get_directory(), name).is_socket):
            return None
        from ..monitor.attached import AttachedSource

        def detach() -> None:
            self.attached = False
            if self.monitor:
                self.monitor.use_ssh()
                text = "the background monitor is no longer available; connecting to the nodes"
                self.monitor.emit(MessageLogged(time.time(), None, text))

        request = describe_monitoring(self._access.configured), os.environ.get("SSH_AUTH_SOCK", "")
        source = await AttachedSource.open(name, request, pool)
        if source:
            self.attached = True
            source.on_lost = detach
        return source

    def list_upkeep(self, monitor: Monitor) -> list[Coroutine[Any, Any, None]]:
        """Return the work beside a monitor that does not depend on its login."""
        members = [self._follow_members()] if any(map(serf_seeds, self._access.inventory.sources)) else []
        return [*members, self._remember_facts(monitor)]

    async def _remember_facts(self, monitor: Monitor) -> None:
        """Store what it takes to wake each node."""
        from ..monitor.network import MachineStore

        machines = MachineStore()

        def remember() -> Awaitable[None]:
            observed = [(node, monitor.status(name).facts) for name, node in self._access.nodes.items()]
            return asyncio.to_thread(machines.remember, observed)

        try:
            for pause in itertools.chain((5, 25), itertools.repeat(300)):
                await asyncio.sleep(pause)
                await remember()
        finally:
            await remember()

    async def _follow_alerts(self, monitor: Monitor) -> None:
        from ..monitor.notify.live import LiveNotifier

        notifier = LiveNotifier(
            self._access.settings,
            lambda: self._access.inventory,
            monitor,
            self._get_precedence(),
            lambda: self._reload_error if self.is_background else "",  # a dashboard shows it
        )
        await notifier.run()

    def _get_precedence(self) -> Precedence:
        from .._base.watch_socket import identify
        from ..monitor.precedence import Precedence

        return Precedence(
            lambda: state_folder() / f"wanted-{identify(find_origin(self._access.inventory))}.lock", self.is_background
        )

    async def _follow_members(self) -> None:
        from ..inventory.discovery.serf import INTERVAL

        reported: Sequence[str] = self._access.warnings
        while True:
            await asyncio.sleep(INTERVAL)
            try:
                warnings = await asyncio.to_thread(
                    refresh_members, self._access.inventory.sources, lambda: self._access.settings
                )
                # Another process may have written the change first.
                if any(
                    path.stat().st_mtime >= self._access.inventory.loaded_at
                    for path in self._access.inventory.sources
                    if serf_seeds(path)
                ):
                    await self.on_members_changed()
            except (GridtuiError, OSError) as error:
                warnings = [str(error)]
            for text in set(warnings).difference(reported):
                self._access.alarm(None, text)
            reported = warnings

    async def close(self) -> None:
        """Stop monitoring, and close all connections."""

        async def disconnect() -> None:
            if self.monitor:
                await self._stop_monitoring()
            await self._access.close_pool(force=True)

        await self._access.lifecycle.run(disconnect())

    async def _stop_monitoring(self) -> None:
        monitor = self.monitor
        self.monitor = None
        self._access.on_alarm = None
        self._started = False
        try:
            while self._tasks:
                task = self._tasks.pop()
                task.cancel()
                await asyncio.wait([task])
            if self._recorder:
                await self._recorder.close()
            if monitor:
                await monitor.close()
        finally:
            self.attached = False
            self._access.holders -= 1
            await self._access.close_pool()

    async def _start_recorder(self, monitor: Monitor) -> None:
        """Start recording. Monitoring continues if that fails or another process is recording."""
        from ..monitor import recorder

        def on_notice(text: str, alarm: bool) -> None:
            if alarm or not self.attached:  # the background monitor is expected to hold the lock
                monitor.emit(MessageLogged(time.time(), None, text, alarm=alarm))

        self._recorder = recorder.Recorder(
            self._access.locate_recording,
            self._access.settings.history,
            self._access.nodes,
            monitor.create_averager(recorder.RECORDED),
            on_notice,
            [str(source) for source in find_origin(self._access.inventory)],
            precedence=self._get_precedence(),
        )
        monitor.bus.listener = self._recorder.add_event
        await self._recorder.start()

    @property
    def recording(self) -> Path | None:
        """The path of this inventory's recording, or None if there is none. Raises StateError."""
        path = self._access.locate_recording()
        return path if path.exists() else None

    @property
    def recording_error(self) -> str:
        """Why recording currently fails, or ''."""
        return self._recorder.error if self._recorder and self._recorder.lost else ""

    @property
    def controller(self) -> Verdict | None:
        """The controller's verdict, if it has a problem that makes nodes appear unhealthy."""
        verdict = self.monitor.controller if self.monitor else None
        return verdict if verdict and verdict.reasons else None

    def status(self, name: str) -> Status:
        """Return a node's status without blocking: pending before `start`, and the last one after `close`. Raises KeyError."""
        return self._last_monitor.status(name) if self._last_monitor else self.build_status(name)

    def build_status(self, name: str, exam: Examination | None = None) -> Status:
        """Build the status that selections use while the fleet is not started."""
        now = time.time()
        node = self._access.nodes[name]
        reach = exam.reach if exam else Reach(now, pending=True)
        state = State.UNKNOWN if reach.pending else State.OK if reach.up else State.CRITICAL
        verdict = Verdict(name, state, now, reach.failed, maintenance=node.maintenance)
        if self._alerts:  # not imported just for this: the dashboard's first paint asks for every node
            verdict = self._alerts.store.apply(verdict, now)
        if exam is None:
            return Status(node, reach, RoundTrips(PingMethod.ICMP), verdict)
        return Status(node, reach, exam.trips, verdict, exam.sample, exam.facts)

    def history(self, name: str, metric: str) -> Sequence[float]:
        """Return recent values of `rtt`, `echoes` or a plotted metric, oldest first, with NaN for gaps.

        Includes values recorded before the start. `echoes` is like `rtt`, but infinite for a lost ping.
        """
        monitor = self._last_monitor
        if monitor is None:
            return ()
        live = monitor.history(name, metric)
        past = self._recorder.recent if self._recorder and not self.attached else None  # it would overlap
        missing = monitor.length - len(live)
        if missing > 0 and self._access.prometheus and (earlier := self._access.prometheus.charts.get((name, metric))):
            return [*earlier[-missing:], *live]
        if past is None or missing <= 0:
            return live
        node = monitor.watch(name).node
        intervals = self._access.settings.intervals
        echoes = metric in ("rtt", "echoes")
        every = node.ping_interval or intervals.ping if echoes else node.interval or intervals.fast
        return [*past.values(name, metric, every, missing), *live]

    def copy_histories(self, names: Iterable[str], wanted: Container[str]) -> dict[str, LiveHistory]:
        """Return the monitor's values with their times, for `read_timeline`."""
        monitor = self._last_monitor
        if monitor is None:
            return {}
        histories = {name: monitor.watch(name).copy_history(wanted) for name in names}
        return (
            {name: self._access.prometheus.extend_history(name, own) for name, own in histories.items()}
            if self._access.prometheus
            else histories
        )

    def log(self) -> Sequence[Event]:
        """Return the last 1,000 events except status updates, oldest first, including those recorded before the start."""
        monitor = self._last_monitor
        if monitor is None:
            return ()
        live = monitor.bus.log
        past = self._recorder.recent if self._recorder else None
        missing = (live.maxlen or 0) - len(live)
        return (*past.events[-missing:], *live) if past and missing else tuple(live)

    async def events(self, *, statuses: bool = True) -> AsyncGenerator[Event, None]:
        """Yield new events until `close`. Each caller has its own bounded queue; updates of `statuses` coalesce per node."""
        if self.monitor:
            async for event in self.monitor.events(statuses):
                yield event

    async def follow_news(self, *, from_start: bool) -> AsyncGenerator[Event, None]:
        """Yield the events that are worth a line. `from_start` includes those of nodes that answered while the monitor started."""
        from ..monitor.event_text import is_news

        if self.monitor:
            bus = self.monitor.bus
            async for event in bus.read(False, [event for event in bus.log if event.node] if from_start else ()):
                if isinstance(event, VerdictChanged) and not event.before.known:  # the log knows the remembered state
                    event = next((logged for logged in bus.log if getattr(logged, "after", None) is event.after), event)
                if is_news(event):
                    yield event

    def refresh(self, names: Iterable[str]) -> None:
        """Request a full sample of these nodes, so that a repair shows within two seconds. Skips nodes that are not connected."""
        if self.monitor:
            self.monitor.refresh(list_names(names))

    def retry(self, name: str) -> None:
        """Reconnect to a node now, even after a rejected login."""
        if self.monitor:
            self.monitor.pool.forget(self._access.nodes[name].for_jobs())  # the watcher resets only its own login
            self.monitor.watch(name).retry()
            if self.attached and self.status(name).reach.needs_login:
                self._tasks = [task for task in self._tasks if not task.done()]
                self._tasks.append(asyncio.create_task(self._log_in(self.monitor, name)))
        if self.job_monitor:
            self.job_monitor.watch(name).retry()

    async def _log_in(self, monitor: Monitor, name: str) -> None:
        """The background monitor cannot ask questions, but it uses the master that this login leaves."""
        try:
            await monitor.pool.connect(self._access.nodes[name])
        except SshError as error:
            monitor.emit(MessageLogged(time.time(), name, str(error)))
        monitor.watch(name).retry()

    async def connect_admin(self, name: str) -> Connection:
        """Return a connection to a monitored node as the admin login, which may use sudo. Raises SshError."""
        watch = self.monitor.watch(name) if self.monitor else None
        if (
            watch is None
            or self._access.pool is None
            or not (watch.connection or watch.reach.up or self._access.prometheus)
        ):
            raise ShellError(f"{name} is not connected")
        if watch.connection is None:
            self._access.pool.wake(node := self._access.nodes[name])
            return await self._access.pool.connect(node)
        return watch.connection

    def get_setup_error(self, name: str) -> SshError | None:
        """Return what the user must fix before gridtui can log in to a node."""
        watch = self.monitor.watch(name) if self.monitor else None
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
        if self._access.prometheus:
            return PingMethod.NONE
        return self.monitor.method if self.monitor else PingMethod.ICMP

    @property
    def alerts(self) -> FleetAlerts:
        """Acknowledgements, silences and maintenance."""
        if self._alerts is None:
            from ..monitor.mutes import FleetAlerts

            self._alerts = FleetAlerts(self._access.nodes, self.status, self._access.require_writable, self.apply_mutes)
        return self._alerts

    def apply_mutes(self) -> None:
        for monitor in filter(None, (self.monitor, self.job_monitor)):
            monitor.apply_mutes()


def list_paths(sources: str | Path | Sequence[str | Path]) -> tuple[Path, ...]:
    return tuple(map(Path, [sources] if isinstance(sources, str | os.PathLike) else sources))
