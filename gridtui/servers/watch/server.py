"""Keep a fleet monitored, follow its inventory, and serve the socket of `watch_socket`."""

from __future__ import annotations

import asyncio
import marshal
import os
import socket
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path
from typing import Any

from ..._base import platform, store, watch_socket
from ..._base.cancellation import time_limit
from ..._base.store import spare
from ..._base.store.files import LockHeld, identify_file, translate_errors
from ..._base.ticks import wait_for_tick
from ...errors import GridtuiError, LockedError, StateError
from ...events import MessageLogged, NodeRebooted, VerdictChanged
from ...fleet.core import FleetCore
from ...inventory import combine_selections
from ...inventory.identity import find_origin
from ...inventory.reload import InventoryWatch
from ...model import clean
from ...monitor.attached import share_nodes
from ...monitor.event_text import explain_event, is_news
from ...monitor.notify.live import send_heartbeats
from ...monitor.workers.link import WorkerLink
from ...settings import describe_monitoring
from .. import exporter
from .checks import CheckDeclined, LiveChecks

MAX_REQUEST = 4 << 20
POSTURE_INTERVAL = 60.0
"""Seconds between looks for due posture scans."""
WATCHDOG_INTERVAL = 10.0
CLAIM_INTERVAL = 1.0
"""Seconds between looks at the lock and the socket. While the lock is deleted, a second monitor can start."""
STANDBY_INTERVAL, RESTART_INTERVAL = 1.0, 10.0
"""Seconds between looks at the dispatcher's lease, and until a failed dispatcher or exporter is started again."""

Reply = Callable[[Any], Awaitable[None]]
CheckHandler = Callable[["WatchServer", Any, Reply], Awaitable[None]]
"""Answers a request of `ask_check`, or raises CheckDeclined or GridtuiError."""


@cache
def _take_notify_socket() -> str:
    return os.environ.pop("NOTIFY_SOCKET", "")  # child processes must not report as the service


def notify_systemd(text: str) -> None:
    """See sd_notify(3)."""
    address = _take_notify_socket()
    if address:
        with suppress(OSError), platform.open_socket(socket.AF_UNIX, socket.SOCK_DGRAM) as end:
            end.sendto(text.encode(), address.replace("@", "\0", 1) if address[0] == "@" else address)


def _bind(path: Path) -> socket.socket:
    with translate_errors(path, "be created"):
        path.parent.mkdir(mode=0o700, exist_ok=True)
        path.unlink(missing_ok=True)
        return socket.socket(fileno=watch_socket.open_socket(path.name, listen=True).detach())


class _Claim:
    """The lock or the socket: a file that serves its purpose only while it is still at its path."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._identity = identify_file(path)

    def is_lost(self) -> bool:
        return identify_file(self.path) != self._identity


class WatchServer:
    """The background monitor. With `jobs` it is also the dispatcher, and with `export` the exporter."""

    checks: LiveChecks

    def __init__(
        self,
        fleet: FleetCore,
        on_check: CheckHandler,
        log: Callable[[str], None],
        *,
        jobs: bool = False,
        export: bool = False,
    ) -> None:
        self._jobs = jobs
        self._export = export
        self._reported: dict[str, str] = {}
        """The last message about each of those two roles."""
        self.fleet = fleet
        self.log = log
        self._on_check = on_check
        self.name = watch_socket.identify(find_origin(fleet.inventory))
        self._build = watch_socket.get_build()
        self._files = InventoryWatch(fleet.inventory)
        self._invalid = ""
        """Why the inventory's files cannot be loaded."""
        self._reloading = asyncio.Lock()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._held = ExitStack()
        """Releases the lock."""
        self._lock: _Claim | None = None
        self._socket: _Claim | None = None
        self._listener: asyncio.Server | None = None
        self._listen_error = ""

    def is_current(self) -> bool:
        """Whether the monitored inventory is what its files say now."""
        return not (self._invalid or self._reloading.locked()) and self._files.is_current()

    async def run(self, stop: asyncio.Future[Any]) -> None:
        """Serve until `stop` is done. Raises LockedError if another monitor has this inventory."""
        fleet = self.fleet
        notify_systemd("STATUS=starting")
        with self._held:
            with suppress(StateError):  # `_listen` reports it
                self._take_lock()
            try:
                fleet.live.is_background = True
                await fleet.live.start(attach=False)
                assert fleet.live.monitor
                self.checks = LiveChecks(fleet, fleet.live.monitor, lambda error: self.log(str(error)))
                await self._listen()
                try:
                    await self._work(stop)
                finally:
                    self._stop_listening()
                    if self._jobs:
                        await fleet.jobs.stop_dispatcher()
                    for task in self._tasks:
                        task.cancel()
                    await asyncio.gather(*self._tasks, self.checks.close(), return_exceptions=True)
            finally:
                await fleet.close()

    def _take_lock(self) -> None:
        """Raises LockedError or StateError."""
        if self._lock:
            return
        try:
            path = self._held.enter_context(store.lock(f"watch-{self.name}"))
        except LockHeld as error:
            raise LockedError(f"a background monitor is already running for this inventory{error.holder}") from None
        self._lock = _Claim(path)

    async def _listen(self) -> None:
        """Open the socket as soon as the state directory allows it. Alerts do not need it, and checks connect by themselves."""
        if self._listener:
            return
        path = Path(watch_socket.get_directory(), self.name)
        try:
            self._take_lock()
            end = _bind(path)
        except (StateError, LockedError) as error:
            if str(error) != self._listen_error:
                self._listen_error = str(error)
                self.log(f"cannot answer checks and dashboards: {error}")
            return
        self._listen_error = ""
        self._socket = _Claim(path)
        self._listener = await asyncio.start_unix_server(lambda *ends: self._spawn(self._serve(*ends)), sock=end)

    def _stop_listening(self) -> None:
        if self._socket and not self._socket.is_lost():  # otherwise, the path may be another monitor's
            with suppress(OSError):  # the file system may have become read-only
                self._socket.path.unlink()
        if self._listener:
            self._listener.close()
        self._socket = None
        self._listener = None

    def _find_lost_claim(self) -> _Claim | None:
        for claim in (self._lock, self._socket):
            if claim and claim.is_lost():
                return claim
        return None

    async def _keep_listening(self) -> None:
        """Create the lock and the socket again when they were deleted, as with the whole state directory."""
        while True:
            await wait_for_tick(CLAIM_INTERVAL)
            lost = await asyncio.to_thread(self._find_lost_claim)
            if lost:
                text = f"{lost.path} was deleted or replaced; the monitor creates it again"
                self.log(text)
                spare.report_damage(lost.path, text)
                self._stop_listening()
            is_lock_lost = lost is not None and lost is self._lock
            if is_lock_lost:
                self._held.close()
                self._lock = None
            await self._listen()
            if is_lock_lost:
                # The list of inventories may be gone too. One that has moved then has another name for its state.
                self._spawn(self._reload())

    async def _work(self, stop: asyncio.Future[Any]) -> None:
        async with asyncio.TaskGroup() as group:
            parts = [group.create_task(part()) for part in (self._log_events, self._follow_files, self._scan_posture)]
            parts.append(group.create_task(self._keep_listening()))
            parts.append(group.create_task(send_heartbeats(self.fleet.settings.notify, self.log)))
            if self._jobs:
                self._spawn(self._keep_running("dispatch jobs", self._dispatch_jobs))
            if self._export:
                self._spawn(self._keep_running("export metrics", self._export_metrics))
            notify_systemd("READY=1\nSTATUS=monitoring")
            self.log(f"monitoring {len(self.fleet.nodes):,} node{'s' * (len(self.fleet.nodes) != 1)}")
            while not stop.done():
                notify_systemd("WATCHDOG=1")
                self.checks.retry_logins()
                await asyncio.wait([stop], timeout=WATCHDOG_INTERVAL)
            for task in parts:
                task.cancel()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._tasks.discard)

    async def _keep_running(self, role: str, work: Callable[[Callable[[str], None]], Awaitable[None]]) -> None:
        """Run `work` again whenever it ends. It gets a function that reports its state."""

        def report(text: str, alarm: bool = False) -> None:
            if self._reported.get(role) != text:
                self._reported[role] = text
                if alarm:
                    self.fleet.access.alarm(None, text)
                else:
                    self.log(text)
                notify_systemd(f"STATUS={clean('; '.join(['monitoring', *self._reported.values()]), 1000)}")

        while True:
            pause = RESTART_INTERVAL
            try:
                await work(report)
            except LockedError as error:
                report(f"standing by to {role}: {error.message}")
                pause = STANDBY_INTERVAL
            except GridtuiError as error:
                report(f"cannot {role}: {error}", alarm=True)
            except Exception as error:  # whatever the cause, monitoring and alerts must continue
                report(f"cannot {role}: internal error: {error!r}", alarm=True)
            await asyncio.sleep(pause)

    async def _dispatch_jobs(self, report: Callable[[str], None]) -> None:
        dispatcher = asyncio.create_task(self.fleet.jobs.dispatch())
        warned = set[str]()
        try:
            while not (await asyncio.wait([dispatcher], timeout=STANDBY_INTERVAL))[0]:
                report("dispatching jobs")
                for text in self.fleet.job_system.dispatching.take_session_warnings(warned):
                    self.log(text)
        finally:
            dispatcher.cancel()
            await asyncio.gather(dispatcher, return_exceptions=True)
        dispatcher.result()

    async def _export_metrics(self, report: Callable[[str], None]) -> None:
        exporter.require_extra()
        from ..exporter.server import FleetExporter

        # Its warnings are about policies, which the notifier reports too.
        metrics = FleetExporter(self.fleet, combine_selections("", "", self.fleet.inventory), lambda text: None)
        hint = "stop the program that uses it, such as `gridtui export`"
        async with metrics.listen(*exporter.ADDRESS, hint=hint) as url:
            report(f"exporting metrics at {url}")
            await asyncio.Future()

    async def _log_events(self) -> None:
        async for event in self.fleet.live.events(statuses=False):
            if isinstance(event, MessageLogged):
                self.log(f"{event.node}: {event.text}" if event.node else event.text)
            elif isinstance(event, NodeRebooted):
                self.log("; ".join(filter(None, (f"{event.node}: rebooted", explain_event(event, event.time)))))
            elif isinstance(event, VerdictChanged) and is_news(event):
                texts = [reason.text for reason in event.after.reasons if not reason.soft]
                if texts and event.after.mute:
                    texts.append(event.after.mute.kind.value)
                self.log(f"{event.node}: {'; '.join([event.after.state.name, *texts])}")

    async def _follow_files(self) -> None:
        await self._files.follow(lambda: self.fleet.inventory, self._reload, rerun=True)

    async def _reload(self) -> None:
        async with self._reloading:
            try:
                await self.fleet.live.reload()
                self._invalid = ""
            except GridtuiError as error:
                if str(error) != self._invalid:
                    self.log(f"inventory not reloaded: {error}")
                self._invalid = str(error)

    async def _scan_posture(self) -> None:
        while not self.fleet.prometheus:
            try:
                await self.checks.scan_posture()
            except (StateError, LockedError) as error:
                self.log(str(error))
            await asyncio.sleep(min(POSTURE_INTERVAL, self.fleet.settings.posture.every))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async def send_signs_of_life() -> None:
            while True:
                await asyncio.sleep(1)
                writer.write(watch_socket.encode(None))

        async def reply(value: Any) -> None:
            alive.cancel()
            writer.write(watch_socket.encode(value))
            await writer.drain()

        alive = asyncio.create_task(send_signs_of_life())
        try:
            async with time_limit(watch_socket.TIMEOUT):
                size = min(MAX_REQUEST, int.from_bytes(await reader.readexactly(4)))
                kind, build, request = marshal.loads(await reader.readexactly(size))  # noqa: S302  # the directory has mode 0700
            # This fails if the client gave up while the monitor was stopped. Its check would take news from the next one.
            writer.write(watch_socket.encode(None))
            await writer.drain()
            try:
                if self.fleet.live.monitor and self.fleet.live.monitor.is_catching_up:
                    raise CheckDeclined("it was suspended until a moment ago")
                if kind == "check" and self.fleet.live.monitor and self.fleet.live.monitor.is_behind:
                    raise CheckDeclined("it stood still until a moment ago")
                if build != self._build:
                    raise CheckDeclined("it runs another installation of gridtui; restart it")
                if self.fleet.prometheus or not self.is_current():
                    raise CheckDeclined("its inventory has changed, or it reads from Prometheus")
                if kind == "check":
                    await self._on_check(self, request, reply)
                else:
                    await self._attach(request, reply, WorkerLink(reader, writer))
            except CheckDeclined as declined:
                await reply(str(declined))
            except GridtuiError:  # the client finds and reports it too
                await reply("")
        except (OSError, EOFError):
            pass  # the client has left
        except Exception as error:  # the client continues without the monitor
            self.log(f"internal error: {type(error).__name__}: {error}")
        finally:
            alive.cancel()
            writer.close()

    async def _attach(self, request: tuple[str, str], reply: Reply, link: WorkerLink) -> None:
        fleet = self.fleet
        settings, agent = request
        assert fleet.live.monitor
        if settings != describe_monitoring(fleet.access.configured) or self.checks.has_other_keys(fleet.nodes, agent):
            raise CheckDeclined
        await reply((fleet.live.monitor.method.value,))
        await share_nodes(fleet.live.monitor, link)
