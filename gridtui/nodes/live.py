"""What is known about the nodes right now, and the monitor that keeps it current.

The *monitor* pings and samples the nodes continuously. Its code is imported on first use. The *background monitor* is
another process that does the same; an *attached* monitor takes its samples from there instead of connecting to the
nodes. The *recorder* writes the history of an inventory to a file, its *recording*. A *mute* suppresses a node's
alerts. An inventory's *origin* is the paths after which its state files are named.

A *verdict* is a node's health, with the reasons for it. A monitor has one *watch* for each node, which holds its state.
A node has an *admin login*, and may have a separate *job login*, under which jobs run. Serf is a program that tracks
the *members* of a cluster; a *Serf source* is an inventory file that lists them.
"""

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
from ..model import Mute, PingMethod, Reach, RoundTrips, State, Status, Verdict, list_names
from ..settings import describe_monitoring, state_folder
from .access import NodeAccess
lazy from .._base import watch_socket

if TYPE_CHECKING:
    from ..inventory import Inventory
    from ..monitor import Examination, Monitor
    from ..monitor.attached import AttachedSource
    from ..monitor.health import ReasonDetail
    from ..monitor.history import LiveHistory
    from ..monitor.memory_sync import MemorySync
    from ..monitor.mutes import FleetAlerts
    from ..monitor.notify.live import LiveNotifier
    from ..monitor.precedence import Precedence
    from ..monitor.prometheus.live import PrometheusSource
    from ..monitor.recorder import Recorder
    from ..ssh import Connection, Pool
    from .team_history import TeamHistory
    from .watcher_link import WatcherLink

_FIRST_FACT_PAUSES = (5, 25)
"""Seconds before the facts of the nodes are stored for the first and the second time."""
_FACT_PAUSE = 300
"""Seconds between the later times."""
_RECORD_TIMEOUT = 2.0
"""Seconds for which saving the memory waits for a slow recorder."""


class LiveState:
    """The statuses, events and mutes of the nodes.

    It monitors the nodes from `start` to `close`, or within a `monitoring` context.
    """

    def __init__(self, access: NodeAccess) -> None:
        self._access = access
        self.on_members_changed: Callable[[], Awaitable[object]] = self.reload
        """Called while the monitor runs, when the members of a Serf source have changed."""
        self.notifies = False
        """Whether to send notifications about alerts while the monitor runs, if they are configured."""
        self.asks_about_host_keys = False
        """Whether the user is asked to trust new host keys. A node that waits for that is then no outage."""
        self.attached = False
        """Whether the samples come from the background monitor."""
        self.is_background = False
        """Whether this process is the background monitor itself."""
        self.monitor: Monitor | None = None
        """The running monitor."""
        self.job_monitor: Monitor | None = None
        """The running monitor of the job logins, which follows the same inventory and mutes; see `JobView`."""
        self._last_monitor: Monitor | None = None
        """The latest monitor. It answers `status`, `history` and `log`, also after `close`."""
        self._tasks: list[asyncio.Task[None]] = []
        self._open_contexts = 0
        """How many `monitoring` contexts are open."""
        self._started = False
        """Whether `start` keeps the monitor running until `close`."""
        self._reload_error = ""
        """Why the last `reload` failed."""
        self._alerts: FleetAlerts | None = None
        self._team_history: TeamHistory | None = None
        self._notifier: LiveNotifier | None = None
        self._recorder: Recorder | None = None
        self._watcher: WatcherLink | None = None
        self._followed: WatcherLink | None = None
        """The watcher that the running monitor follows."""
        self.record_mute: Callable[[str, Sequence[str]], Awaitable[None]] | None = None
        """See `FleetAlerts.record`."""

    async def reload(self, sources: str | Path | Sequence[str | Path] | None = None) -> str:
        """Read the inventory again, optionally from other `sources`, and return a summary of the changes.

        Whoever still holds the old mapping of nodes sees no change in it. Raises InventoryError or SettingsError, and
        then keeps the old inventory.
        """
        from ..inventory.reload import load_again

        paths = self._access.inventory.sources if sources is None else list_paths(sources)
        discovered = None
        if self._access.prometheus and not paths:  # without files, Prometheus says which nodes there are
            discovered = self._access.prometheus.inventory

        try:
            loaded = discovered or await asyncio.to_thread(load_again, self._access.inventory, paths)
            # `lifecycle.run` keeps the replacement from overlapping with a start or a stop of the monitor.
            changes = await self._access.lifecycle.run(self._replace_inventory(loaded))
        except GridtuiError as error:
            self._reload_error = str(error)
            raise
        self._reload_error = ""
        return changes

    def set_thresholds(self, thresholds: dict[str, Any]) -> bool:
        """Replace the thresholds of the settings. Raises SettingsError.

        Returns False and changes nothing if no monitor runs, or if the background monitor applies its own.
        """
        if self.monitor is None or self.attached:
            return False
        self.monitor.set_thresholds(thresholds)
        self._access.settings = replace(self._access.settings, thresholds=thresholds)
        return True

    async def _replace_inventory(self, loaded: Inventory) -> str:
        """Give a new inventory to the monitors, the recorder and the mutes. Return a summary of the changes, or ''.

        If the new inventory no longer has a login, its connection is closed once it is idle.
        """
        from ..inventory import reload

        old_nodes = self._access.nodes
        monitor = self.monitor
        # An inventory with another origin has another recording, so close the current one.
        if self._recorder and monitor and find_origin(loaded) != find_origin(self._access.inventory):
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
            # Start a recorder if none runs. Do so even if `set_nodes` has raised, and the old inventory stays.
            if monitor and self._access.settings.history.on and not self._recorder:
                # The method `log` joins the recording's events and the monitor's, and would show some of them twice.
                monitor.bus.log.clear()
                await self._start_recorder(monitor)

        new_nodes = self._access.nodes  # these are now the nodes of `loaded`
        self.alerts.set_nodes(new_nodes)
        if monitor:
            await self._follow_watcher(self.watcher)
        if self._access.pool:
            self._access.pool.retire(reload.find_obsolete_logins(old_nodes, new_nodes))

        changes = reload.describe_changes(old_nodes, new_nodes)
        if changes and monitor:
            if self._recorder:
                self._recorder.set_nodes(new_nodes)
            _log_message(monitor, f"inventory reloaded: {changes}")
        return changes

    async def start(self, *, attach: bool = True) -> None:
        """Monitor until `close`, without waiting for any node.

        With `attach`, use the background monitor if it is running.
        """
        async with self.monitoring(attach=attach):
            # With `_started` set, the monitor keeps running after this context.
            # It is not set if a concurrent `close` has already stopped the monitor.
            self._started = self.monitor is not None

    @asynccontextmanager
    async def monitoring(self, *, attach: bool = True) -> AsyncIterator[None]:
        """Monitor the nodes for the duration of the context. A monitor that is already running is shared.

        With `attach`, use the background monitor if it is running. The last context to exit stops the monitor, unless
        `start` was called.
        """

        async def start_if_stopped() -> None:
            if self.monitor is not None:
                return
            # The connections stay open while they have a holder. `_stop_monitoring` subtracts this one again.
            self._access.holders += 1
            try:
                await self._start_monitoring(attach)
            except BaseException:
                await self._stop_monitoring()
                self._last_monitor = None
                raise

        async def stop_if_unused() -> None:
            # Another context may have begun while this step waited for its turn.
            if self.monitor and not self._open_contexts and not self._started:
                await self._stop_monitoring()
                self._last_monitor = None

        self._open_contexts += 1
        try:
            # `lifecycle.run` makes each start or stop wait until the previous one has finished.
            await self._access.lifecycle.run(start_if_stopped())
            yield
        finally:
            self._open_contexts -= 1
            if not self._open_contexts and not self._started:
                await self._access.lifecycle.run(stop_if_unused())

    async def _start_monitoring(self, attach: bool) -> None:
        """Start the monitor, the recorder and the tasks that run beside them."""
        # These imports are slow, so let other tasks run in between.
        await import_in_steps(
            "asyncssh", "gridtui.ssh.pool", "gridtui.monitor.probes.catalogue", "gridtui.monitor.monitor"
        )
        from ..monitor import Monitor

        access = self._access
        memory = await self._load_memory()

        # The samples come from Prometheus, from the background monitor, or else from our own connections.
        prometheus = self._create_prometheus_source()
        access.pool = access.pool or access.make_pool()
        background = None
        if attach and not prometheus and access.settings.monitor.attach:
            background = await self._attach(access.pool)  # on success, this sets `self.attached`

        source = prometheus or background
        monitor = Monitor(access.nodes, access.settings, access.pool, mutes=self.alerts.store, source=source)
        monitor.recall = memory.recall  # each node continues from what was stored about it
        monitor.asks_about_host_keys = self.asks_about_host_keys
        self.monitor = monitor
        self._last_monitor = monitor
        access.on_alarm = lambda node, text: _log_message(monitor, text, node=node, alarm=True)
        access.on_news = lambda text: _log_message(monitor, text)
        if self.attached:
            _log_message(monitor, "using the background monitor")
        await self._follow_watcher(self.watcher)
        await monitor.start()

        if access.settings.history.on:
            await self._start_recorder(monitor)
        if not self.attached:  # otherwise the background monitor has been watching the nodes
            unwatched_time_message = memory.describe_absence(has_watcher=self.watcher is not None)
            if unwatched_time_message:
                _log_message(monitor, unwatched_time_message)

        keep_saving_memory = memory.run(monitor, is_attached=lambda: self.attached)
        self._start_task(keep_saving_memory)
        if prometheus:
            prometheus.start(monitor)
        for work in self.list_upkeep(monitor):
            self._start_task(work)
        if self.notifies:
            self._start_task(self._follow_alerts(monitor))

    def _start_task(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` in a task, which is cancelled when the monitor stops."""
        self._tasks.append(asyncio.create_task(work))

    def _create_prometheus_source(self) -> PrometheusSource | None:
        """Return the monitor's source of samples if that is Prometheus, or else None."""
        if not self._access.prometheus:
            return None
        from ..monitor.prometheus.live import PrometheusSource

        self._access.prometheus.require_nodes()
        return PrometheusSource(self._access.prometheus)

    async def _load_memory(self) -> MemorySync:
        """Load what earlier checks and monitors have stored about the nodes, and the security scans ("posture")."""
        from ..monitor.memory_sync import MemorySync
        from ..monitor.posture_schedule import get_store_path

        has_posture = self._access.settings.posture.check and not self._access.prometheus

        def locate_posture_store() -> Path | None:
            if not has_posture:
                return None
            return get_store_path(find_origin(self._access.inventory))

        memory = MemorySync(self._access.identify_check, locate_posture_store, self.is_background, self.record_events)
        await asyncio.to_thread(memory.load)
        return memory

    async def record_events(self, timeout: float = _RECORD_TIMEOUT) -> None:
        """Have the events so far written, and wait up to `timeout` seconds for that."""
        if self._recorder:
            await self._recorder.write_events(timeout)

    def has_background_monitor(self) -> bool:
        """Whether this inventory has a background monitor, to judge by its socket."""
        return Path(watch_socket.get_directory(), self._name_socket()).is_socket()

    def _name_socket(self) -> str:
        return watch_socket.identify(find_origin(self._access.inventory))

    async def _attach(self, pool: Pool) -> AttachedSource | None:
        """Connect to this inventory's background monitor. Return None if there is none that can be used."""
        if not await asyncio.to_thread(self.has_background_monitor):
            return None
        from ..monitor.attached import AttachedSource

        def detach() -> None:
            self.attached = False
            if self.monitor:
                self.monitor.use_ssh()
                _log_message(self.monitor, "the background monitor is no longer available; connecting to the nodes")

        # The background monitor gets these two with our request, and may decline it.
        own_settings = describe_monitoring(self._access.configured)
        ssh_agent = os.environ.get("SSH_AUTH_SOCK", "")
        source = await AttachedSource.open(self._name_socket(), (own_settings, ssh_agent), pool)
        if source:
            self.attached = True
            source.on_lost = detach
        return source

    def list_upkeep(self, monitor: Monitor) -> list[Coroutine[Any, Any, None]]:
        """Return the coroutines to run beside any monitor, whether it uses the admin login or the job login."""
        upkeep = []
        if any(serf_seeds(source) for source in self._access.inventory.sources):
            upkeep.append(self._follow_members())
        upkeep.append(self._remember_facts(monitor))
        return upkeep

    async def _remember_facts(self, monitor: Monitor) -> None:
        """Store the facts that `gridtui wake` needs for each node: regularly, and once more when cancelled."""
        from ..monitor.network import MachineStore

        machines = MachineStore()

        def remember() -> Awaitable[None]:
            observed = [(node, monitor.status(name).facts) for name, node in self._access.nodes.items()]
            return asyncio.to_thread(machines.remember, observed)

        try:
            for pause in itertools.chain(_FIRST_FACT_PAUSES, itertools.repeat(_FACT_PAUSE)):
                await asyncio.sleep(pause)
                await remember()
        finally:
            await remember()

    async def _follow_alerts(self, monitor: Monitor) -> None:
        """Send notifications about the monitor's alerts, until cancelled."""
        from ..monitor.notify.live import LiveNotifier

        def get_reload_error() -> str:
            # Only the background monitor sends a notification about a failed reload. A dashboard shows the error.
            return self._reload_error if self.is_background else ""

        self._notifier = LiveNotifier(
            self._access.settings,
            inventory=lambda: self._access.inventory,
            monitor=monitor,
            precedence=self._get_precedence(),
            inventory_error=get_reload_error,
        )
        await self._notifier.run()

    @property
    def cannot_notify(self) -> bool:
        """Whether the monitor has notification services, and fails to send to one of them."""
        return self._notifier is not None and self._notifier.is_failing

    def _get_precedence(self) -> Precedence:
        """Return the object through which other processes leave recording and notifying to the background monitor."""
        from .._base.watch_socket import identify
        from ..monitor.precedence import Precedence

        def locate_request() -> Path:
            """Return the lock file with which the background monitor asks the others to give way."""
            name = identify(find_origin(self._access.inventory))
            return state_folder() / f"wanted-{name}.lock"

        return Precedence(locate_request, self.is_background)

    async def _follow_members(self) -> None:
        """Refresh the members of the inventory's Serf sources, until cancelled. Report each new warning once."""
        from ..inventory.discovery.serf import INTERVAL

        reported: Sequence[str] = self._access.warnings
        while True:
            await asyncio.sleep(INTERVAL)
            try:
                warnings = await asyncio.to_thread(
                    refresh_members, self._access.inventory.sources, lambda: self._access.settings
                )
                if self._have_members_changed():
                    await self.on_members_changed()
            except (GridtuiError, OSError) as error:
                warnings = [str(error)]
            for text in set(warnings).difference(reported):
                self._access.alarm(None, text)
            reported = warnings

    def _have_members_changed(self) -> bool:
        """Whether the file of a Serf source is newer than the loaded inventory. Another process may have written it."""
        inventory = self._access.inventory
        serf_files = [path for path in inventory.sources if serf_seeds(path)]
        return any(path.stat().st_mtime >= inventory.loaded_at for path in serf_files)

    async def close(self) -> None:
        """Stop monitoring, and close all connections."""

        async def disconnect() -> None:
            if self.monitor:
                await self._stop_monitoring()
            await self._access.close_pool(force=True)

        if self._watcher:
            await self._watcher.close()
        await self._access.lifecycle.run(disconnect())

    async def _stop_monitoring(self) -> None:
        """Stop the tasks, the recorder and the monitor. Close the connections, unless someone else holds them."""
        monitor = self.monitor
        self.monitor = None
        self._access.on_alarm = None
        self._access.on_news = None
        self._started = False
        try:
            await self._follow_watcher(None)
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
            self._access.holders -= 1  # `monitoring` has counted the monitor as a user of the connections
            await self._access.close_pool()

    async def _start_recorder(self, monitor: Monitor) -> None:
        """Start recording. Monitoring continues if that fails or another process is recording."""
        from ..monitor import recorder

        def on_notice(text: str, alarm: bool) -> None:
            # While attached, it is no news that another process is recording.
            if alarm or not self.attached:
                _log_message(monitor, text, alarm=alarm)

        self._recorder = recorder.Recorder(
            path=self._access.locate_recording,
            settings=self._access.settings.history,
            nodes=self._access.nodes,
            source=monitor.create_averager(recorder.RECORDED),
            on_notice=on_notice,
            sources=[str(source) for source in find_origin(self._access.inventory)],
            precedence=self._get_precedence(),
        )
        monitor.bus.listener = self._recorder.add_event
        monitor.recall_logged = self._recorder.recall_logged
        await self._recorder.start()

    @property
    def recording(self) -> Path | None:
        """The path of this inventory's recording, or None if there is none. Raises StateError."""
        path = self._access.locate_recording()
        return path if path.exists() else None

    @property
    def team_history(self) -> TeamHistory | None:
        """The history that the team's watcher has recorded; None if the inventory names no watcher."""
        link = self.watcher
        if link is None:
            return None
        if self._team_history is None or self._team_history.link is not link:
            from .team_history import TeamHistory

            self._team_history = TeamHistory(link, self._access, lambda: self.recording)
        return self._team_history

    async def update_recording(self, timeout: float) -> None:
        """Have the latest values written, and wait up to `timeout` seconds for that."""
        if self._recorder:
            await self._recorder.write_values(timeout)

    @property
    def recording_error(self) -> str:
        """Why recording currently fails, or ''."""
        if self._recorder and self._recorder.lost:
            return self._recorder.error
        return ""

    @property
    def controller(self) -> Verdict | None:
        """The verdict on this machine, if it has a problem that makes nodes appear unhealthy."""
        verdict = self.monitor.controller if self.monitor else None
        return verdict if verdict and verdict.reasons else None

    def status(self, name: str) -> Status:
        """Return a node's status without blocking. Raises KeyError.

        Before `start`, the status is pending. After `close`, it is the last one that the monitor had.
        """
        return self._last_monitor.status(name) if self._last_monitor else self.build_status(name)

    def build_status(self, name: str, exam: Examination | None = None) -> Status:
        """Build a node's status without a monitor, for selections.

        `exam` is a single measurement of the node. Without one, the status is pending: nothing is known yet.
        """
        now = time.time()
        node = self._access.nodes[name]
        reach = exam.reach if exam else Reach(now, pending=True)
        if reach.pending:
            state = State.UNKNOWN
        elif reach.up:
            state = State.OK
        else:
            state = State.CRITICAL

        verdict = Verdict(name, state, since=now, layer=reach.failed, maintenance=node.maintenance)
        # Mutes apply only if they are loaded already. Importing them would delay the dashboard's first paint, which
        # asks for every node.
        if self._alerts:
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
        # Until the monitor's buffer is full, put older values in front: from Prometheus, or from the recording.
        missing = monitor.length - len(live)
        if missing <= 0:
            return live

        if self._access.prometheus:
            earlier = self._access.prometheus.charts.get((name, metric))
            if earlier:
                return [*earlier[-missing:], *live]

        # The recording would overlap with the values that the background monitor has sent.
        past = self._recorder.recent if self._recorder and not self.attached else None
        if past is None:
            return live
        node = monitor.watch(name).node
        intervals = self._access.settings.intervals
        if metric in ("rtt", "echoes"):
            interval = node.ping_interval or intervals.ping
        else:
            interval = node.interval or intervals.fast
        return [*past.values(name, metric, interval, missing), *live]

    def copy_histories(self, names: Iterable[str], wanted: Container[str]) -> dict[str, LiveHistory]:
        """Return the monitor's values of the `wanted` metrics with their times, by node, for `read_timeline`."""
        monitor = self._last_monitor
        if monitor is None:
            return {}
        histories = {name: monitor.watch(name).copy_history(wanted) for name in names}
        prometheus = self._access.prometheus
        if not prometheus:
            return histories
        # Add the values that were read from Prometheus.
        return {name: prometheus.extend_history(name, history) for name, history in histories.items()}

    def log(self) -> Sequence[Event]:
        """Return the last 1,000 events except status updates, oldest first.

        Includes events that were recorded before the start, and those that were fetched from the team's watcher.
        """
        events = self._list_own_events()
        if self._team_history and self._team_history.link is self.watcher:
            return self._team_history.merge_log(events)
        return events

    def _list_own_events(self) -> Sequence[Event]:
        monitor = self._last_monitor
        if monitor is None:
            return ()
        live = monitor.bus.log
        past = self._recorder.recent if self._recorder else None
        missing = (live.maxlen or 0) - len(live)
        if past and missing:
            return (*past.events[-missing:], *live)
        return tuple(live)

    async def events(self, *, statuses: bool = True) -> AsyncGenerator[Event]:
        """Yield new events until `close`. With `statuses`, these include the updates of each node's status.

        Each caller has its own bounded queue, which keeps only the newest status update of a node.
        """
        if self.monitor:
            async for event in self.monitor.events(statuses):
                yield event

    async def follow_news(self, *, from_start: bool) -> AsyncGenerator[Event]:
        """Yield the events that are worth a line of output.

        With `from_start`, begin with the events of the nodes that answered while the monitor started.
        """
        from ..monitor.event_text import is_news

        if not self.monitor:
            return
        bus = self.monitor.bus
        earlier = [event for event in bus.log if event.node] if from_start else []
        async for event in bus.read(statuses=False, earlier=earlier):
            if isinstance(event, VerdictChanged) and not event.before.known:  # the node's first verdict
                event = _find_logged_change(event, bus.log)
            if is_news(event):
                yield event

    def refresh(self, names: Iterable[str]) -> None:
        """Request a full sample of these nodes, so that a repair shows within two seconds.

        Nodes that are not connected are skipped.
        """
        if self.monitor:
            self.monitor.refresh(list_names(names))

    def retry(self, name: str) -> None:
        """Reconnect to a node now, even after a rejected login."""
        if self.monitor:
            # The pool remembers rejected logins. The watch's `retry` clears only the admin login, not the job login.
            self.monitor.pool.forget(self._access.nodes[name].for_jobs())
            self.monitor.watch(name).retry()
            if self.attached and self.status(name).reach.needs_login:  # a person must type a password or a code
                self._tasks = [task for task in self._tasks if not task.done()]  # drop those of earlier logins
                self._start_task(self._log_in(self.monitor, name))
        if self.job_monitor:
            self.job_monitor.watch(name).retry()

    async def _log_in(self, monitor: Monitor, name: str) -> None:
        """Log in to a node for the background monitor, which cannot ask for a password or a code.

        This login leaves an SSH master connection open, which the background monitor then uses.
        """
        try:
            await monitor.pool.connect(self._access.nodes[name])
        except SshError as error:
            _log_message(monitor, str(error), node=name)
        monitor.watch(name).retry()

    async def connect_admin(self, name: str) -> Connection:
        """Return a connection to a monitored node as the admin login, which may use sudo. Raises SshError."""
        watch = self.monitor.watch(name) if self.monitor else None
        pool = self._access.pool
        if watch is None or pool is None:
            raise ShellError(f"{name} is not connected")
        if watch.connection is not None:
            return watch.connection

        # The monitor has no connection of its own if it gets its samples from elsewhere.
        may_be_reachable = watch.reach.up or self._access.prometheus
        if not may_be_reachable:
            raise ShellError(f"{name} is not connected")
        node = self._access.nodes[name]
        pool.wake(node)  # skip the pause after an earlier failure
        return await pool.connect(node)

    def get_setup_error(self, name: str) -> SshError | None:
        """Return what the user must fix before gridtui can log in to a node."""
        watch = self.monitor.watch(name) if self.monitor else None
        if watch and (watch.reach.failed or watch.reach.needs_login):
            return watch.setup_error
        return None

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

            self._alerts = FleetAlerts(
                self._access.nodes, self.status, allow_changes=self._access.require_writable, on_change=self.apply_mutes
            )
            self._alerts.fetch = self.sync_mutes
            self._alerts.deliver = self.deliver_mutes
            if self.record_mute:
                self._alerts.record = self.record_mute
        return self._alerts

    @property
    def watcher(self) -> WatcherLink | None:
        """The way to the team's watcher; None if the inventory names none."""
        name = self._access.inventory.watcher
        if name is None:
            return None
        if self._watcher is None or self._watcher.name != name:
            from .watcher_link import WatcherLink

            self._watcher = WatcherLink(name, self._access, self.alerts.store, on_change=self._on_watcher_answer)
        return self._watcher

    @property
    def watcher_error(self) -> str:
        """Why the running monitor cannot use the team's watcher, or ''."""
        return self._followed.warning if self._followed else ""

    @property
    def watcher_notice(self) -> str:
        """A few words for the dashboard if something is wrong with the team's watcher, or ''."""
        watcher = self._followed
        if watcher is None:
            return ""
        if watcher.error:
            return "no watcher"
        if watcher.answer and watcher.answer.cannot_notify:
            return "watcher cannot notify"
        if watcher.answer and watcher.answer.cannot_record:
            return "watcher not recording"

        unseen = watcher.list_unseen_alerts(lambda name: self.add_watched_problems(self.status(name)).verdict)
        if not unseen:
            return ""
        if len(unseen) == 1:
            return f"watcher alerts on {unseen[0]}"
        return f"watcher alerts on {len(unseen)} more nodes"

    def _on_watcher_answer(self) -> None:
        """Apply the team's mutes, and measure again where only the watcher sees a problem."""
        self.apply_mutes()
        if self.monitor and self._watcher:
            self.refresh(self._watcher.list_unseen_alerts(lambda name: self.status(name).verdict))

    def add_watched_problems(self, status: Status) -> Status:
        """Return a status as the dashboard shows it: with the problems that only the team's watcher sees."""
        if self._followed is None:
            return status
        verdict = self._followed.add_watched_problems(status.verdict)
        return status if verdict is status.verdict else replace(status, verdict=verdict)

    async def _follow_watcher(self, watcher: WatcherLink | None) -> None:
        """Follow this watcher, and no longer the previous one."""
        previous = self._followed
        if watcher is previous:
            return
        self._followed = watcher
        if watcher:
            watcher.start_following()
        if previous:
            await previous.stop_following()

    async def sync_mutes(self) -> None:
        """Exchange mutes with the team's watcher, if there is one. A failure is left in `watcher.error`."""
        if self.watcher:
            await self.watcher.sync_promptly()

    async def deliver_mutes(self, changed: Sequence[Mute]) -> None:
        """Tell the team's watcher that these mutes have begun or ended. Warn the user if the team will not know."""
        if self.watcher:
            await self.watcher.deliver(changed)

    def apply_mutes(self) -> None:
        """Make the running monitors follow a change of the mutes."""
        if self.monitor:
            self.monitor.apply_mutes()
        if self.job_monitor:
            self.job_monitor.apply_mutes()


def list_paths(sources: str | Path | Sequence[str | Path]) -> tuple[Path, ...]:
    """Convert one source, or several, into a tuple of paths."""
    if isinstance(sources, str | os.PathLike):
        return (Path(sources),)
    return tuple(Path(source) for source in sources)


def _log_message(monitor: Monitor, text: str, *, node: str | None = None, alarm: bool = False) -> None:
    """Add a message to the monitor's events. Without `node`, it is about this machine."""
    monitor.emit(MessageLogged(time.time(), node, text, alarm=alarm))


def _find_logged_change(change: VerdictChanged, log: Iterable[Event]) -> Event:
    """Return the log's version of a node's first verdict, or else `change` itself.

    The log's version starts from the state that was remembered from an earlier run, and not from "unknown".
    """
    # Both versions have the same object as their new verdict. Other kinds of events have no field `after`.
    for logged in log:
        if getattr(logged, "after", None) is change.after:
            return logged
    return change
