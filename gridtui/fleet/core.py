"""`Fleet`, the interface for front ends and scripts. It delegates to the other packages and imports them on demand.

    async with Fleet.open(["inventory.yaml"]) as fleet:
        async for event in fleet.events():
            ...

One-shot methods need no start: `await Fleet.open(["inventory.yaml"]).check()`. They share these parameters:

- `where` selects nodes and `leave` excludes nodes; `names` (one or several) overrides both. Results are in inventory order,
  or that of `names`. An unknown name raises UnknownNodeError.
- `told` is called with progress and `ended` with each node's result; `stop` cancels the run.

In read-only mode, methods that change nodes raise UsageError, except for dry runs.
"""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Container, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, TypeVar

from .. import inventory as inventories
from .._base.cancellation import ShieldedSteps
from .._base.compat import install_aliases
from .._base.lazy import import_in_steps
from ..errors import GridtuiError, SelectionError, ShellError, SshError, StateError, UsageError
from ..events import Event, MessageLogged
from ..inventory.discovery import refresh_members
from ..inventory.sources import serf_seeds
from ..model import (
    NOTHING,
    Mute,
    MuteKind,
    Node,
    PingMethod,
    Reach,
    RoundTrips,
    State,
    Status,
    Verdict,
    clean,
    find_nodes,
    list_names,
)
from ..model.metrics import CHECK, FROM_COMMANDS
from ..settings import Settings, describe_monitoring, load, scale_intervals, state_folder

if TYPE_CHECKING:
    from .. import exec as execs
    from .. import playbooks as books
    from .. import provision as provisions
    from .. import push as pushes
    from ..exec.services import Services
    from ..exec.signals import SignalResult
    from ..inventory import Inventory
    from ..inventory.selections import Selection
    from ..jobs.functions import Environment, FunctionCalls, JobFuture
    from ..jobs.jobs import Jobs
    from ..jobs.model import Spec
    from ..jobs.spec import Submission
    from ..monitor import Examination, Monitor
    from ..monitor.attached import AttachedSource
    from ..monitor.attestation import Attestation
    from ..monitor.health import CheckReport, Range, ReasonDetail, Rules
    from ..monitor.mutes import FleetAlerts
    from ..monitor.oneshot import ExtraQuery
    from ..monitor.posture import PostureReport
    from ..monitor.probes import Containers, Journal, Process
    from ..monitor.prometheus.reader import PrometheusReader
    from ..monitor.recorder import Recorder
    from ..ops.audit import AuditTrail
    from ..ops.files.access import NodeFiles
    from ..ops.forwards import Forwards
    from ..ops.logs import LogLine, LogNotice, LogQuery
    from ..playbooks.guard import GuardResult
    from ..playbooks.model import ConfirmLosses
    from ..playbooks.pauses import ConfirmPause
    from ..ssh import Connection, Pool

T = TypeVar("T")
R = TypeVar("R")
_Result = TypeVar("_Result", bound="execs.ExecResult | pushes.TransferResult | books.PlaybookOutcome")
_Outcome = TypeVar("_Outcome", bound="execs.ExecResult | pushes.TransferResult | provisions.ProvisionOutcome")

SecretPrompt = Callable[[str], Awaitable["str | None"]]
"""Prompts the user for a secret, such as a passphrase. Returns None if no user is present."""


@dataclass(frozen=True, slots=True)
class NodePing:
    """The ping statistics of one node. `error` explains why no ping could be sent."""

    node: Node
    trips: RoundTrips
    error: str = ""


class Fleet:
    """The nodes of one inventory. An async context manager: `start` on entry, `close` on exit."""

    def __init__(self, inventory: Inventory, settings: Settings, ask: SecretPrompt | None = None) -> None:
        self.inventory = inventory
        self.warnings: Sequence[str] = inventory.warnings
        """Warnings about the inventory and settings, one line each."""
        self.configured = settings
        """`settings` before they were adapted to the size of the fleet."""
        self.settings = scale_intervals(settings, len(inventory.nodes))
        self.ask = ask
        self.note: Callable[[str, str], None] | None = None
        """Called with (node, text) for connection notices, such as a pinned host key, while the fleet is not started."""
        self.on_members_changed: Callable[[], Awaitable[object]] = self.reload
        """Called while the fleet is started, when the members of a Serf source have changed."""
        self.notifies = False
        """Whether to send notifications about alerts while started, if they are configured."""
        self.attached = False
        """Whether the samples come from the background monitor."""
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
        self._services: Services | None = None
        self._calls: FunctionCalls | None = None
        self._alerts: FleetAlerts | None = None
        self._audit: AuditTrail | None = None
        self._files: NodeFiles | None = None
        self._forwards: Forwards | None = None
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
        return await self._lifecycle.run(self._replace_inventory(loaded, paths))

    def _set_thresholds(self, thresholds: dict[str, Any]) -> bool:
        """Replace the thresholds of the settings, unless the background monitor applies its own. Raises SettingsError."""
        if self._monitor is None or self.attached:
            return False
        self._monitor.set_thresholds(thresholds)
        self.settings = replace(self.settings, thresholds=thresholds)
        return True

    async def _replace_inventory(self, loaded: Inventory, paths: Sequence[Path]) -> str:
        from ..inventory import reload

        before, monitor = self.nodes, self._monitor
        if self._recorder and monitor and paths != self.inventory.sources:  # which have another recording
            await self._recorder.close()
            self._recorder = None
        try:
            if monitor:
                monitor.set_nodes({name: node.for_jobs() for name, node in loaded.nodes.items()})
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

    # ---- continuous monitoring ----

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

        async def leave() -> None:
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
                await self._lifecycle.run(leave())

    async def _start_monitoring(self, attach: bool) -> None:
        await import_in_steps(
            "asyncssh", "gridtui.ssh.pool", "gridtui.monitor.probes.catalogue", "gridtui.monitor.monitor"
        )
        from ..monitor import Monitor

        source = None
        if self.prometheus:
            from ..monitor.prometheus.live import PrometheusSource

            self.prometheus.require_nodes()
            source = PrometheusSource(self.prometheus)
        self._pool = self._pool or self._make_pool()
        shared = await self._attach(self._pool) if attach and not source and self.settings.monitor.attach else None
        nodes = {name: node.for_jobs() for name, node in self.nodes.items()}
        monitor = Monitor(nodes, self.settings, self._pool, self.alerts.store, source or shared)
        self._monitor = self._last_monitor = monitor
        if self.attached:
            monitor.emit(MessageLogged(time.time(), None, "using the background monitor"))
        await monitor.start()
        if self.settings.history.on:
            await self._start_recorder(monitor)
        if source:
            source.start(monitor)
        if any(map(serf_seeds, self.inventory.sources)):
            self._tasks.append(asyncio.create_task(self._follow_members()))
        if self.notifies:
            self._tasks.append(asyncio.create_task(self._follow_alerts(monitor)))

    async def _attach(self, pool: Pool) -> AttachedSource | None:
        from .._base import watch_socket

        name = watch_socket.identify(map(str, self.inventory.sources))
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

    async def _follow_alerts(self, monitor: Monitor) -> None:
        from ..monitor.notify.live import LiveNotifier

        await LiveNotifier(self.settings, lambda: self.inventory, monitor).run()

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
        if self._forwards:
            await self._forwards.close()
        if self._calls:
            await self._calls.close()
            self._calls = None
        if self._jobs:
            await self._jobs.stop_dispatcher()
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
        self._started = self.attached = False
        try:
            while self._tasks:
                (task := self._tasks.pop()).cancel()
                await asyncio.wait([task])
            if self._recorder:
                await self._recorder.close()
            if monitor:
                await monitor.close()
        finally:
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

        sources = self.inventory.sources
        self._recorder = recorder.Recorder(
            lambda: recorder.path_for(sources, self.prometheus.identity if self.prometheus else self.nodes),
            self.settings.history,
            self.nodes,
            monitor.create_averager(recorder.RECORDED),
            on_notice,
            [str(source) for source in sources],
        )
        monitor.bus.listener = self._recorder.add_event
        await self._recorder.start()

    @property
    def recording(self) -> Path | None:
        """The path of this inventory's recording, or None if there is none. Raises StateError."""
        from ..monitor import recorder

        path = recorder.path_for(self.inventory.sources, self.prometheus.identity if self.prometheus else self.nodes)
        return path if path.exists() else None

    @property
    def recording_error(self) -> str:
        """Why recording currently fails, or ''."""
        return self._recorder.error if self._recorder and self._recorder.lost else ""

    @property
    def controller(self) -> Verdict | None:
        """The controller's verdict, if it has a problem that makes nodes appear unhealthy."""
        found = self._monitor.controller if self._monitor else None
        return found if found and found.reasons else None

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

    def _with_refresh(self, ended: Callable[[_Result], None] | None) -> Callable[[_Result], None]:
        def refresh(result: _Result) -> None:
            self.refresh([result.node])
            if ended:
                ended(result)

        return refresh

    def retry(self, name: str) -> None:
        """Reconnect to a node now, even after a rejected login."""
        if self._monitor:
            self._monitor.pool.forget(self.nodes[name])  # the watcher resets only the job login
            self._monitor.watch(name).retry()

    async def top(self, name: str, count: int = 20) -> tuple[Process, ...]:
        """Return the `count` busiest processes of a node. Raises SshError or ProbeError."""
        from ..monitor import queries

        return await queries.list_processes(await self._connect_admin(name), count)

    async def journal(self, name: str, unit: str, lines: int = 300) -> Journal:
        """Return a unit's result and latest journal lines, with `sudo -n` if needed and allowed by `posture.sudo`. Raises like `top`."""
        from ..monitor import queries

        return await queries.read_journal(await self._connect_admin(name), unit, lines, self.settings.posture.sudo)

    async def containers(self, name: str) -> Containers:
        """Return a node's Docker and Podman containers, with `sudo -n` if needed and allowed by `posture.sudo`. Raises SshError."""
        from ..monitor import queries

        return await queries.list_containers(await self._connect_admin(name), self.settings.posture.sudo)

    @property
    def services(self) -> Services:
        """The systemd units of the nodes, while the fleet is started."""
        from ..exec.services import Services

        self._services = self._services or Services(self, self._connect_admin)
        return self._services

    async def _connect_admin(self, name: str) -> Connection:
        """Return a connection to a monitored node as the admin login, which may use sudo. Raises SshError."""
        watch = self._monitor.watch(name) if self._monitor else None
        if watch is None or self._pool is None or not (watch.connection or watch.reach.up or self.prometheus):
            raise ShellError(f"{name} is not connected")
        if (node := self.nodes[name]).job_user or watch.connection is None:
            self._pool.wake(node)
            return await self._pool.connect(node)
        return watch.connection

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

    # ---- alerts ----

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

    def mutes(self) -> Sequence[Mute]:
        """Alias of `alerts.mutes`."""
        return self.alerts.mutes()

    async def mute(
        self,
        names: Iterable[str],
        hush: MuteKind,
        *,
        seconds: float | None = None,
        why: str = "",
        verdicts: Mapping[str, Verdict] = NOTHING,
    ) -> Sequence[Mute]:
        """Alias of `alerts.mute`."""
        return await self.alerts.mute(names, hush, seconds=seconds, comment=why, verdicts=verdicts)

    async def unmute(self, names: Iterable[str], *hushes: MuteKind) -> Sequence[Mute]:
        """Alias of `alerts.unmute`."""
        return await self.alerts.unmute(names, *hushes)

    # ---- one-shot queries ----

    async def check(
        self,
        where: str = "",
        leave: str = "",
        *,
        warn: Mapping[str, Range | None] = NOTHING,
        crit: Mapping[str, Range | None] = NOTHING,
        max_runtime: float | None = None,
        seen: Callable[[Examination], None] | None = None,
        problem: Callable[[StateError], None] | None = None,
        warning: Callable[[str], None] | None = None,
        keep: bool = True,
        damp: bool = False,
    ) -> CheckReport:
        """Run one health check. Raises SelectionError, SettingsError, or LockedError if the same check is running.

        Nodes not reached within `max_runtime` seconds are UNKNOWN. With `damp`, a state changes only when consecutive runs agree. Without
        `keep`, the check stores nothing, takes no lock and skips posture. Callbacks: `seen` gets each node's result, `problem` non-fatal
        storage errors, and `warning` the `warnings` that are new since the previous run.
        """
        from ..monitor.check import run_check

        return await run_check(self, where, leave, warn, crit, max_runtime, seen, problem, warning, keep, damp)

    async def facts(
        self,
        where: str = "",
        leave: str = "",
        *,
        max_runtime: float | None = None,
        seen: Callable[[Examination], None] | None = None,
    ) -> dict[str, Examination | None]:
        """Return each selected node's facts, or the layer that failed. Raises SelectionError."""
        exams = await self.examine(where, leave, sample=False, facts=True, max_runtime=max_runtime, seen=seen)
        return {name: exam for name, exam in exams.items() if not self.nodes[name].ping_only}

    async def posture(
        self,
        where: str = "",
        leave: str = "",
        *,
        names: Iterable[str] | None = None,
        every: float = 0.0,
        sudo: bool | None = None,
        password: str | None = None,
        seen: Callable[[PostureReport], None] | None = None,
        problem: Callable[[StateError], None] | None = None,
    ) -> dict[str, PostureReport]:
        """Return and store a posture report for each selected node. Raises SelectionError.

        Reports younger than `every` seconds are reused. `sudo` defaults to the setting. With `password`, non-root logins use sudo, and a
        rejection is that node's `error`. Callbacks: `seen` gets each new report, `problem` non-fatal storage errors.
        """
        from ..exec.posture import SudoPosture
        from ..monitor import posture_scans as postures

        nodes = await self._resolve_nodes(names, where, leave)
        stored = postures.open_store(self.nodes, self.inventory.sources, problem)
        settings = self.settings.posture if sudo is None else replace(self.settings.posture, sudo=sudo)
        gate = asyncio.Semaphore(postures.MAX_CONCURRENT)
        as_root = SudoPosture(password, gate).ask if password and sudo is not False else None
        return await postures.collect_reports(
            nodes, stored, every, settings, self.hold_connections, gate, as_root, seen, problem
        )

    async def attest(
        self, where: str = "", leave: str = "", *, names: Iterable[str] | None = None, enrol: bool = False
    ) -> dict[str, Attestation]:
        """Verify a fresh TPM quote of each selected node, as its job login. `enrol` makes it the baseline. Raises SelectionError."""
        from ..monitor.attestation import Attestation, AttestationStatus, attest_node

        async def attest(node: Node) -> Attestation:
            try:
                return await attest_node(node.name, await pool.connect(node.for_jobs()), enrol=enrol)
            except SshError as error:
                return Attestation(node.name, AttestationStatus.UNREACHABLE, str(error))

        nodes = await self._resolve_nodes(names, where, leave)
        async with self.hold_connections() as pool:
            return {result.node: result for result in await asyncio.gather(*map(attest, nodes))}

    async def stored_posture(self, problem: Callable[[StateError], None] | None = None) -> AsyncIterator[PostureReport]:
        """Yield the stored posture reports without contacting any node. Each takes 1 ms, so other tasks run in between."""
        from ..monitor import posture_scans as postures

        record = postures.open_store(self.nodes, self.inventory.sources, problem)
        for name in self.nodes:
            if record.answer(name):
                yield record.build_report(name)
                await asyncio.sleep(0)

    async def ping(
        self, where: str = "", leave: str = "", *, count: int = 3, interval: float = 1.0, timeout: float = 1.0
    ) -> dict[str, NodePing]:
        """Ping the selected nodes. Raises SelectionError or PingError."""
        from ..monitor import queries

        nodes = [self.nodes[name] for name in await self._select_once(where, leave)]
        results = await queries.ping_nodes(nodes, self.settings, count, interval, timeout)
        return {node.name: NodePing(node, *results[node.name]) for node in nodes}

    async def logs(
        self,
        query: LogQuery,
        where: str = "",
        leave: str = "",
        *,
        names: Iterable[str] | None = None,
        told: Callable[[LogNotice], None] | None = None,
    ) -> AsyncGenerator[Sequence[LogLine], None]:
        """Yield batches of log lines, merged by time. Uses sudo like `journal`. Raises SelectionError or UsageError.

        Failing nodes are reported only to `told`. Close the generator (`contextlib.aclosing`) to stop following.
        """
        from ..ops.logs.stream import LogStream

        chosen = [node.name for node in await self._resolve_nodes(names, where, leave)]
        async with self.hold_connections() as pool:
            stream = LogStream(query, chosen, lambda: self.nodes, pool, self.settings.posture.sudo, told)
            async with aclosing(stream.batches()) as batches:
                async for batch in batches:
                    yield batch

    # ---- changes ----

    @property
    def audit(self) -> AuditTrail:
        """The log of changes. `gridtui.ops.audit.read_records` lists them."""
        from ..ops.audit import AuditTrail

        self._audit = self._audit or AuditTrail(self, lambda: self._pool.keys.list_login_keys() if self._pool else {})
        return self._audit

    async def _audited(
        self, kind: str, what: str, nodes: Sequence[Node], change: Callable[[], Awaitable[dict[str, _Outcome]]]
    ) -> dict[str, _Outcome]:
        async with self.audit.record(kind, what, nodes) as statuses:
            results = await change()
            statuses.update((name, result.status) for name, result in results.items())
            return results

    async def exec(
        self,
        task: execs.Task | str,
        where: str = "",
        leave: str = "",
        *,
        names: Iterable[str] | None = None,
        plan: execs.ExecPlan | None = None,
        lines: execs.OnLines | None = None,
        ended: Callable[[execs.ExecResult], None] | None = None,
        ask: SecretPrompt | None = None,
        stop: execs.Stop | None = None,
    ) -> dict[str, execs.ExecResult]:
        """Run a command on the selected nodes. Raises SelectionError or UsageError.

        `lines` gets output as it arrives, and `ask` prompts for the sudo password.
        """
        from .. import exec as execs

        task = execs.Task(task) if isinstance(task, str) else task
        self.require_writable()
        ended = self._with_refresh(ended)
        nodes = await self._resolve_nodes(names, where, leave)
        nodes = await self._unlock_sudo_passwords(nodes) if task.sudo else nodes
        async with self.hold_connections() as pool:
            run = execs.ExecRun(
                task, nodes, pool, plan or execs.ExecPlan(), lines=lines, ended=ended, ask=ask, stop=stop
            )
            kind, text, succeeded = task.summary or ("exec", task.command, lambda _: True)
            async with self.audit.record(kind, f"sudo {text}" if task.sudo else text, nodes) as statuses:
                results = await run.finish()
                for name, result in results.items():
                    statuses[name] = "failed" if result.ok and not succeeded(result) else result.status
                return results

    async def signal(
        self, name: str, process: Process, signal: str, *, sudo: bool = False, ask: SecretPrompt | None = None
    ) -> SignalResult:
        """Send `TERM`, `KILL`, `HUP`, `INT`, `STOP` or `CONT` to a process from `top`, and log the result. Raises UsageError.

        A process that has reused the pid is never signalled. `ask` prompts for the sudo password.
        """
        from .. import exec as execs
        from ..exec import signals

        self.require_writable()
        command = signals.build_command(process.pid, process.started, process.boot, signal)
        task = execs.Task(command, sudo=sudo, timeout=signals.TIMEOUT_SUDO if sudo else signals.TIMEOUT, limit=4096)
        text = f"kill -{signal} {process.pid} ({process.name} of {process.user})"
        summary = execs.model.TaskSummary("signal", text, lambda result: signals.parse_result(result).ok)
        outcomes = await self.exec(replace(task, summary=summary), names=[name], ask=ask)
        done = signals.parse_result(outcomes[name])
        through = " through sudo" if sudo else ""
        if self._monitor:
            text = f"SIG{signal} to {process.pid} {process.name} of {process.user}{through}: {done.text}"
            self._monitor.emit(MessageLogged(time.time(), name, text))
        return done

    async def push(
        self,
        plan: pushes.TransferPlan,
        where: str = "",
        leave: str = "",
        *,
        names: Iterable[str] | None = None,
        fanout: int | None = None,
        timeout: float | None = None,
        rate: int | None = None,
        sftp: pushes.SftpMode | None = None,
        via_peers: bool = False,
        say: Callable[[str], None] | None = None,
        told: pushes.OnTransferProgress | None = None,
        ended: Callable[[pushes.TransferResult], None] | None = None,
        stop: pushes.Stop | None = None,
    ) -> dict[str, pushes.TransferResult]:
        """Copy files to or from the selected nodes. Raises SelectionError or UsageError.

        `rate` limits all nodes together. With `via_peers`, nodes forward the data to each other, and `say` gets a line when the topology
        changes.
        """
        from .. import push as pushes

        if changes := plan.direction is pushes.Direction.PUSH and not plan.options.dry_run:
            self.require_writable()
            ended = self._with_refresh(ended)
        nodes = await self._resolve_nodes(names, where, leave)

        async def send_via_peers() -> dict[str, pushes.TransferResult]:
            from ..push.peers import broadcast

            pool, ssh = await stack.enter_async_context(self.hold_connections()), self.settings.ssh
            done = await broadcast(plan, nodes, pool, ssh, told, ended=ended, say=say, stop=stop, timeout=timeout)
            return {outcome.node: outcome for outcome in done}

        async def send() -> dict[str, pushes.TransferResult]:
            return await pushes.TransferRun(
                plan,
                nodes,
                self.settings.ssh,
                pool=lambda: stack.enter_async_context(self.hold_connections()),
                fanout=fanout or pushes.FANOUT,
                timeout=timeout,
                rate=rate,
                sftp=sftp or pushes.SftpMode.AUTO,
                told=told,
                ended=ended,
                stop=stop,
            ).finish()

        what = f"{' '.join(plan.sources)} → {plan.destination}{' (--delete)' if plan.options.delete else ''}"
        async with AsyncExitStack() as stack:
            return await self._audited("push", what, nodes if changes else (), send_via_peers if via_peers else send)

    def shell(self, name: str, command: str = "", *, job_login: bool = False) -> list[str]:
        """Return the arguments for an interactive shell or `command` on a node. Raises KeyError, ResolveError or UsageError.

        Uses the system's `ssh` with gridtui's route, identity and host keys, or the local shell. May read files.
        """
        from ..ssh import system

        self.require_writable()
        node = self.nodes[name]
        argv = system.session_argv(node.for_jobs() if job_login else node, self.settings.ssh, command)
        self.audit.add_shell(name, "inside a job" if job_login else command or "login shell")
        return argv

    @property
    def files(self) -> NodeFiles:
        """The dashboard's access to files on nodes."""
        from ..ops.files.access import NodeFiles

        self._files = self._files or NodeFiles(self)
        return self._files

    @property
    def forwards(self) -> Forwards:
        """Local ports that are forwarded to nodes."""
        if self._forwards is None:
            from ..ops.forwards import Forwards

            self._forwards = Forwards(lambda: self.nodes, self.hold_connections, self.require_writable)
        return self._forwards

    def playbooks(self) -> books.Catalogue:
        """Return the bundled playbooks and those in `playbooks.paths`."""
        from .. import playbooks as books

        return books.read(self.settings.playbooks.paths)

    def playbook_runs(self) -> Sequence[books.artefacts.StoredRun]:
        """Return the stored playbook runs, oldest first. Raises StateError."""
        from .. import playbooks as books

        return books.artefacts.runs()

    async def playbook(
        self,
        plan: books.PlaybookPlan,
        where: str = "",
        leave: str = "",
        *,
        names: Iterable[str] | None = None,
        told: books.PlaybookCallback | None = None,
        ended: Callable[[books.PlaybookOutcome], None] | None = None,
        ask: SecretPrompt | None = None,
        stop: books.Stop | None = None,
        confirm_losses: ConfirmLosses | None = None,
        confirm_pause: ConfirmPause | None = None,
    ) -> books.PlaybookResult:
        """Run playbooks on the selected nodes. `ask` prompts for the sudo password.

        `confirm_losses` sees what hardening would take away, and can decline. `confirm_pause` answers `pause` tasks.

        Raises SelectionError, UsageError, LockedError or StateError.
        """
        from .. import playbooks as books

        if self.prometheus and not self.inventory.sources:
            fix = f"fix: gridtui --source prometheus={self.prometheus.url} inventory import > inventory.yaml"
            raise UsageError("cannot run playbooks without an inventory file", hint=fix)
        if not plan.check:
            self.require_writable()
            ended = self._with_refresh(ended)
        nodes = await self._resolve_nodes(names, where, leave)
        run = books.PlaybookRun(
            plan,
            [_apply_login(node, plan) for node in await self._unlock_sudo_passwords(nodes)],
            self.inventory.sources,
            self.settings,
            self.hold_connections,
            told=told,
            ended=ended,
            ask=ask,
            passphrase=self.ask,
            stop=stop,
            around=self._get_drain_hook(plan),
            inventory=self.inventory,
            confirm_losses=confirm_losses,
            confirm_pause=confirm_pause,
        )
        if plan.undo and not plan.check:
            _forget_provisioning(nodes, [playbook.name for playbook in plan.playbooks])
        # The values of variables may be secrets.
        words = [*(one.name for one in plan.playbooks), *["--undo"] * plan.undo, *(f"-e {name}" for name in plan.extra)]
        async with self.audit.record("playbook", " ".join(words), () if plan.check else nodes) as statuses:
            result = await run.finish()
            statuses.update((name, outcome.status) for name, outcome in result.outcomes.items())
            return result

    async def _unlock_sudo_passwords(self, nodes: Sequence[Node]) -> list[Node]:
        from ..inventory.become import unlock_passwords

        return await asyncio.to_thread(unlock_passwords, nodes, self.inventory.sources)

    def _get_drain_hook(self, plan: books.PlaybookPlan) -> books.BatchWrapper | None:
        """Return a hook that lets jobs finish before a reboot, if one is needed."""
        from ..jobs.jobs import queue_exists

        if plan.check or not any(playbook.reboots for playbook in plan.playbooks):
            return None
        return self.jobs.drained if queue_exists() and self.jobs.has_active_jobs() else None

    async def confirm_playbook(
        self,
        run: str = "",
        where: str = "",
        leave: str = "",
        *,
        password: str | None = None,
        told: books.PlaybookCallback | None = None,
    ) -> dict[str, GuardResult]:
        """Confirm a run's guarded changes through a new login to each node. `run` is an id or prefix; the default is the last run.

        Raises SelectionError, StateError, or UsageError for an unknown or unguarded run.
        """
        return await self._decide("confirm", run, where, leave, password, told)

    async def rollback_playbook(
        self,
        run: str = "",
        where: str = "",
        leave: str = "",
        *,
        password: str | None = None,
        told: books.PlaybookCallback | None = None,
    ) -> dict[str, GuardResult]:
        """Roll back a run's guarded changes, even if they were confirmed. Raises like `confirm_playbook`."""
        self.require_writable()
        results = await self._decide("rollback", run, where, leave, password, told)
        self.refresh(results)
        return results

    async def _decide(
        self,
        verb: str,
        run: str,
        where: str,
        leave: str,
        password: str | None,
        on_progress: books.PlaybookCallback | None,
    ) -> dict[str, GuardResult]:
        from ..playbooks import artefacts, guard
        from ..playbooks.guard import GuardAccess

        stored = artefacts.find_guarded(run)
        chosen = await self.choose(where, leave) if where or leave else list(self.nodes)
        nodes = [self.nodes[name] for name in chosen if name in stored.nodes]
        if verb == "rollback":
            _forget_provisioning(nodes, stored.playbooks)
        async with self.audit.record(
            "playbook", f"{verb} {', '.join(stored.playbooks)} ({stored.run})", nodes
        ) as statuses:
            access = GuardAccess(self.settings.ssh, password, self.ask)
            results = await guard.confirm_or_roll_back(verb, nodes, stored.changes, access, on_progress)
            statuses.update((name, result.fate) for name, result in results.items())
            return results

    async def provision(
        self,
        plan: provisions.ProvisionPlan,
        where: str = "",
        leave: str = "",
        *,
        names: Iterable[str] | None = None,
        told: provisions.StepCallback | None = None,
        ended: Callable[[provisions.ProvisionOutcome], None] | None = None,
        vouch: provisions.ConfirmHostKeys | None = None,
        stop: provisions.Stop | None = None,
        confirm_losses: ConfirmLosses | None = None,
    ) -> dict[str, provisions.ProvisionOutcome]:
        """Provision the selected nodes; idempotent. `vouch` asks the user to confirm all unknown host keys at once.

        `confirm_losses` sees what hardening would take away, and can decline.

        Raises SelectionError, UsageError, LockedError or StateError.
        """
        from .. import provision as provisions

        if not plan.dry_run:
            self.require_writable()
        nodes = await self._resolve_nodes(names, where, leave)
        run = provisions.ProvisionRun(
            plan,
            nodes,
            self.inventory.sources,
            self.settings,
            told=told,
            ended=ended,
            vouch=vouch,
            ask=self.ask,
            stop=stop,
            confirm_losses=confirm_losses,
        )
        what = f"profile {plan.profile or 'default'}"
        return await self._audited("provision", what, () if plan.dry_run else nodes, run.finish)

    @property
    def jobs(self) -> Jobs:
        """The job queue and its dispatcher."""
        from ..jobs.jobs import Jobs

        self._jobs = self._jobs or Jobs(self)
        return self._jobs

    async def submit(self, spec: Spec | str, **options: Any) -> int:
        """Queue a job specification or command, and return its number. Options and errors are those of `Jobs.submit`."""
        from ..jobs.model import Spec

        return await self.jobs.submit(Spec(spec) if isinstance(spec, str) else spec, **options)

    async def prepare_environments(self, submissions: Iterable[Submission]) -> Sequence[Submission]:
        """Create the Python environments that submissions require, before `Jobs.submit_all`. Raises like `environment`."""
        return [await self.calls.prepare(one) if one.requirements else one for one in submissions]

    # ---- Python functions as jobs ----

    @property
    def calls(self) -> FunctionCalls:
        """This fleet's pending function calls."""
        from ..jobs.functions import FunctionCalls

        self._calls = self._calls or FunctionCalls(self.jobs, self._exec_as_job_user, probed=not self.prometheus)
        return self._calls

    async def environment(self, requirements: str | Path | Sequence[str], where: str = "") -> Environment:
        """Create or reuse a Python environment on all reachable nodes, from a file or list. Raises UsageError if it fails everywhere."""
        return await self.calls.environment(requirements, where)

    async def _exec_as_job_user(self, task: execs.Task, where: str) -> Mapping[str, execs.ExecResult]:
        """Run a command as the job login on all candidates of a selection."""
        from .. import exec as execs

        self.require_writable()
        names = self.candidates(inventories.combine_selections(where, "", self.inventory))
        nodes = [self.nodes[name].for_jobs() for name in names]
        async with self.hold_connections() as pool:
            run = execs.ExecRun(task, nodes, pool, execs.ExecPlan())
            return await self._audited("job", "prepare a Python environment", nodes, run.finish)

    async def map(
        self,
        function: Callable[[T], R],
        items: Iterable[T],
        *,
        bundle: int = 1,
        return_exceptions: bool = False,
        trust: bool = False,
        **options: Any,
    ) -> list[R]:
        """Call `function` for each item as jobs of `bundle` items, and return the results in order.

        The first exception is raised here and cancels the rest, unless `return_exceptions` is set. `options` are job options such as
        `cpus=2, where="@render"`. `trust` allows results of any type, which lets a node run code here. Raises JobError if a call has no
        result, and UsageError if it cannot be sent.
        """
        futures = await self.submit_map(function, items, bundle=bundle, trust=trust, **options)
        return await self.calls.gather(futures, return_exceptions)

    async def submit_map(
        self, function: Callable[[T], R], items: Iterable[T], *, bundle: int = 1, trust: bool = False, **options: Any
    ) -> list[JobFuture[R]]:
        """Like `map`, but return one future per item."""
        return await self.calls.submit(
            function, [((item,), {}) for item in items], bundle=bundle, trust=trust, **options
        )

    async def submit_function(
        self, function: Callable[..., R], /, *arguments: Any, trust: bool = False, **options: Any
    ) -> JobFuture[R]:
        """Submit one call and return its future. Use `functools.partial` for keyword arguments."""
        (future,) = await self.calls.submit(function, [(arguments, {})], trust=trust, **options)
        return future

    async def results(self, *numbers: int, return_exceptions: bool = False, trust: bool = False) -> list[Any]:
        """Wait for the results of calls that any process submitted, by submission number."""
        futures = [future for number in numbers for future in self.calls.find(number, trust=trust)]
        return list(await asyncio.gather(*futures, return_exceptions=return_exceptions))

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

    async def choose(self, where: str = "", leave: str = "", *, ping_only: bool = False) -> list[str]:
        """Return the selected names in inventory order, examining nodes first if the selection needs live values.

        Without `ping_only`, such hosts are left out, and a selection of nothing else raises SelectionError.
        """
        names = await self._choose(where, leave)
        logins = names if ping_only else [name for name in names if not self.nodes[name].ping_only]
        if names and not logins:
            raise SelectionError(f"cannot log in to {self.fold(names)}: gridtui_ping_only is set")
        return logins

    async def _choose(self, where: str, leave: str) -> list[str]:
        if self._monitor and (where.strip() or leave.strip()) and self._has_values(where.strip(), leave.strip()):
            left = set(self.select(leave)) if leave.strip() else set()
            found = self.select(where) if where.strip() else list(self.nodes)
            names = [name for name in found if name not in left]
            self._require_samples(where, leave, (name for name in names if not self.status(name).reach.up))
            return names
        return list(await self._select_once(where, leave))

    def _has_values(self, where: str, leave: str) -> bool:
        """Whether the monitor can answer yet. Just after the start, `leave="cpu>50"` would exclude nothing."""
        chosen, required = inventories.combine_selections(where, leave, self.inventory), inventories.RequiredData
        for status in map(self.status, chosen.candidates(self.inventory) if chosen.needs else ()):
            has_sample = required.SAMPLE not in chosen.needs or (status.sample and "cpu" in status.sample.metrics)
            has_facts = required.FACTS not in chosen.needs or status.facts
            if status.reach.pending or (status.reach.up and not (status.node.ping_only or (has_sample and has_facts))):
                return False
        return True

    async def _resolve_nodes(self, names: Iterable[str] | None, where: str, leave: str) -> list[Node]:
        wanted = await self.choose(where, leave) if names is None else names
        return find_nodes(self.nodes, wanted)

    async def _select_once(self, where: str, leave: str) -> Sequence[str]:
        chosen = inventories.combine_selections(where, leave, self.inventory)
        if not chosen.needs:
            return self.candidates(chosen)
        exams = await self.examine(where, leave, sample=False)
        self._require_samples(where, leave, (name for name, exam in exams.items() if not (exam and exam.reach.up)))
        return list(exams)

    def _require_samples(self, where: str, leave: str, unmeasured: Iterable[str]) -> None:
        """A node that Prometheus does not scrape may accept SSH, and must not slip through `-x cpu>50`."""
        if self.prometheus and (names := list(unmeasured)):
            from ..inventory.conditions import is_live

            fields = inventories.combine_selections(where.strip(), leave.strip()).fields - {"state", "layer"}
            if field := min(filter(is_live, fields), default=""):
                hint = "add `state=up` to the selection, or use `gridtui --source ssh`"
                raise SelectionError(f"cannot test `{field}` on {self.fold(names)}: no data in Prometheus", hint=hint)

    def candidates(self, chosen: Selection) -> list[str]:
        """Return the nodes that may match a selection; exact if it needs no live values. Raises SelectionError."""
        self._validate_selection(chosen)
        if chosen.needs:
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

    async def examine(
        self,
        where: str = "",
        leave: str = "",
        *,
        names: Iterable[str] | None = None,
        sample: bool = True,
        facts: bool = False,
        counters: Mapping[str, Mapping[str, Any]] | None = None,
        max_runtime: float | None = None,
        seen: Callable[[Examination], None] | None = None,
        also: Mapping[str, ExtraQuery] = NOTHING,
        last: Container[str] = (),
        on_notice: Callable[[str, str], None] | None = None,
        rules: Mapping[str, Rules] = NOTHING,
    ) -> dict[str, Examination | None]:
        """Examine the selected nodes concurrently. Nodes not reached within `max_runtime` map to None. Raises SelectionError.

        A selection by live values is resolved after examining all its candidates. `also` maps names to an extra query; nodes in `last` log
        in after all others. `on_notice` gets the connection notices of this call in place of `note`. Nodes with `rules` also run their custom
        checks and slow queries.
        """
        from ..monitor.health import rules_by_node
        from ..monitor.oneshot import examine_nodes

        chosen = inventories.combine_selections(*((where, leave) if names is None else ("", "")), self.inventory)
        nodes = find_nodes(self.nodes, self.candidates(chosen) if names is None else names)
        sample, facts = (
            sample or inventories.RequiredData.SAMPLE in chosen.needs,
            facts or inventories.RequiredData.FACTS in chosen.needs,
        )
        if not rules and any(name.startswith(FROM_COMMANDS) for name in chosen.fields):
            rules = rules_by_node(nodes, self.settings)
        make_pool, timeout = (
            partial(self._make_pool, last=last, on_notice=on_notice),
            self.settings.intervals.ping_timeout,
        )
        if self.prometheus:
            found = await self.prometheus.examine(self.nodes, max_runtime)
            results: dict[str, Examination | None] = {node.name: found[node.name] for node in nodes}
            if seen:
                for node in nodes:
                    seen(found[node.name])
        else:
            results = await examine_nodes(
                nodes, make_pool, sample, facts, counters or {}, also, timeout, max_runtime, seen, rules
            )
        if not chosen.needs:
            return results
        names = chosen.resolve(self.inventory, lambda name: self.build_status(name, results.get(name)))
        return {name: results[name] for name in names if name in results}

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


def _apply_login(node: Node, plan: books.PlaybookPlan) -> Node:
    """As in Ansible, `-e` overrides the inventory, and the inventory overrides `--user`."""
    is_unnamed = plan.user and node.vars.keys().isdisjoint(("ansible_user", "ansible_ssh_user"))
    return inventories.override_login(replace(node, user=plan.user) if is_unnamed else node, plan.extra)


def _forget_provisioning(nodes: Iterable[Node], playbooks: Sequence[str]) -> None:
    """Make `provision` run these playbooks again."""
    if (state_folder() / "provision").is_dir():
        from ..provision.state import forget_playbooks

        forget_playbooks([node.name for node in nodes], playbooks)


def _list_paths(sources: str | Path | Sequence[str | Path]) -> tuple[Path, ...]:
    return tuple(map(Path, [sources] if isinstance(sources, str | os.PathLike) else sources))


install_aliases(__name__)
