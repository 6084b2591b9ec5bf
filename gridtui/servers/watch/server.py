"""The background monitor: keep a fleet monitored, follow its inventory, and serve the socket of `watch_socket`.

Two kinds of clients use the socket: `gridtui check` asks for a report, and a dashboard "attaches" to share the
monitor's samples. A request that is "declined" makes the client do the work itself. A lock file ensures that each
inventory has only one monitor. The monitor can have two more "roles": dispatching jobs and exporting metrics.
If the inventory names a watcher, the monitor has a second socket for the team; see `team`.

A "frame" is one message on the socket: its size in four bytes, and then a value encoded with `marshal`. A "build"
identifies an installation of gridtui.
"""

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
from .team import TeamServer

MAX_REQUEST = 4 << 20
"""The most bytes that are read of a request. A longer request is cut off, so it cannot be decoded."""
POSTURE_INTERVAL = 60.0
"""Seconds between looks for due posture scans."""
WATCHDOG_INTERVAL = 10.0
CLAIM_INTERVAL = 1.0
"""Seconds between looks at the lock and the socket. While the lock is deleted, a second monitor can start."""
STANDBY_INTERVAL = 1.0
"""Seconds between looks at the dispatcher's lease, which says who may dispatch jobs."""
REPORT_INTERVAL = 1.0
"""Seconds between looks for new warnings of the running dispatcher."""
RESTART_INTERVAL = 10.0
"""Seconds until a failed dispatcher or exporter is started again."""

Reply = Callable[[Any], Awaitable[None]]
CheckHandler = Callable[["WatchServer", Any, Reply], Awaitable[None]]
"""Answers a request of `ask_check`, or raises CheckDeclined or GridtuiError."""


@cache
def _take_notify_socket() -> str:
    """Return the address for `notify_systemd`, or "", and remove it from the environment."""
    return os.environ.pop("NOTIFY_SOCKET", "")  # child processes must not report as the service


def notify_systemd(text: str) -> None:
    """Send a status such as `READY=1` to systemd, if it has started this process. See sd_notify(3)."""
    address = _take_notify_socket()
    if not address:
        return
    if address.startswith("@"):  # a socket in the abstract namespace, whose real name begins with NUL
        address = "\0" + address[1:]
    with suppress(OSError), platform.open_socket(socket.AF_UNIX, socket.SOCK_DGRAM) as end:
        end.sendto(text.encode(), address)


def _bind(path: Path) -> socket.socket:
    """Create the monitor's socket at `path`, replacing an old one. Raises StateError."""
    with translate_errors(path, "be created"):
        path.parent.mkdir(mode=0o700, exist_ok=True)
        path.unlink(missing_ok=True)
        bound = watch_socket.open_socket(path.name, listen=True)  # it knows the directory of the sockets
        # `bound` has the low-level class of the C module `_socket`. asyncio needs a `socket.socket`.
        return socket.socket(fileno=bound.detach())


def _describe_reboot(event: NodeRebooted) -> str:
    text = f"{event.node}: rebooted"
    explanation = explain_event(event, event.time)
    return f"{text}; {explanation}" if explanation else text


def _describe_change(event: VerdictChanged) -> str:
    """Return a log line with a node's new state, its confirmed problems, and how they are muted."""
    verdict = event.after
    details = [reason.text for reason in verdict.reasons if not reason.soft]  # a soft one is not confirmed yet
    if details and verdict.mute:
        details.append(verdict.mute.kind.value)
    return f"{event.node}: " + "; ".join([verdict.state.name, *details])


async def _read_request(reader: asyncio.StreamReader) -> Any:
    """Read the client's frame, which has the kind of request, the client's build, and the request itself."""
    async with asyncio.timeout(watch_socket.TIMEOUT):
        size = int.from_bytes(await reader.readexactly(4))
        data = await reader.readexactly(min(MAX_REQUEST, size))
        return marshal.loads(data)  # noqa: S302  # the directory has mode 0700


class _Claim:
    """The lock or the socket: a file that serves its purpose only while it is still at its path."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._identity = identify_file(path)

    def is_lost(self) -> bool:
        """Whether the file was deleted or replaced."""
        return identify_file(self.path) != self._identity


class WatchServer:
    """The background monitor. With `jobs` it is also the dispatcher, and with `export` the exporter.

    `share` is the group whose members may use it as the team's watcher.
    """

    checks: LiveChecks

    def __init__(
        self,
        fleet: FleetCore,
        on_check: CheckHandler,
        log: Callable[[str], None],
        *,
        jobs: bool = False,
        export: bool = False,
        share: str = "",
    ) -> None:
        self._team = TeamServer(fleet, share)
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
        if self._invalid or self._reloading.locked():
            return False
        return self._files.is_current()

    async def run(self, stop: asyncio.Future[Any]) -> None:
        """Serve until `stop` is done. Raises LockedError if another monitor has this inventory."""
        notify_systemd("STATUS=starting")
        with self._held:
            with suppress(StateError):  # `_listen` reports it
                self._take_lock()
            try:
                await self._start()
                try:
                    await self._work(stop)
                finally:
                    await self._shut_down()
            finally:
                await self._team.close()
                await self.fleet.close()

    async def _start(self) -> None:
        """Start monitoring the nodes, and open the socket."""
        live = self.fleet.live
        live.is_background = True
        await self._team.listen()  # first, because the monitor asks the watcher, which may be this process
        await live.start(attach=False)  # monitor the nodes here, and do not look for a background monitor to share
        assert live.monitor
        self.checks = LiveChecks(self.fleet, live.monitor, on_error=lambda error: self.log(str(error)))
        await self._listen()

    async def _shut_down(self) -> None:
        """Close the socket, end the roles and the clients' requests, and save the state of the checks."""
        self._stop_listening()
        if self._jobs:
            await self.fleet.jobs.stop_dispatcher()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, self.checks.close(), return_exceptions=True)

    def _take_lock(self) -> None:
        """Take the lock of this inventory's monitor, unless we have it. Raises LockedError or StateError."""
        if self._lock:
            return
        try:
            path = self._held.enter_context(store.lock(f"watch-{self.name}"))
        except LockHeld as error:
            raise LockedError(f"a background monitor is already running for this inventory{error.holder}") from None
        self._lock = _Claim(path)

    async def _listen(self) -> None:
        """Open the socket, unless it is open. A failure is only logged, because `_keep_listening` tries again.

        The monitor is useful without the socket: alerts do not need it, and checks connect by themselves.
        """
        if self._listener:
            return
        path = Path(watch_socket.get_directory(), self.name)
        try:
            self._take_lock()
            bound_socket = _bind(path)
        except (StateError, LockedError) as error:
            if str(error) != self._listen_error:
                self._listen_error = str(error)
                self.log(f"cannot answer checks and dashboards: {error}")
            return
        self._listen_error = ""
        self._socket = _Claim(path)
        # We remove the socket's file ourselves. asyncio would use the short path that was bound, which has expired.
        self._listener = await asyncio.start_unix_server(self._on_connection, sock=bound_socket, cleanup_socket=False)

    def _on_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._spawn(self._serve(reader, writer))

    def _stop_listening(self) -> None:
        """Close the socket, and remove its file if that is still ours."""
        if self._socket and not self._socket.is_lost():  # otherwise, the path may be another monitor's
            with suppress(OSError):  # the file system may have become read-only
                self._socket.path.unlink()
        if self._listener:
            self._listener.close()
        self._socket = None
        self._listener = None

    def _find_lost_claim(self) -> _Claim | None:
        """Return the lock or the socket if its file was deleted or replaced. If both were, return the lock."""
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
                spare.report_damage(lost.path, text)  # the next notification tells the user
                self._stop_listening()
            is_lock_lost = lost is not None and lost is self._lock
            if is_lock_lost:
                self._held.close()
                self._lock = None
            await self._listen()
            await self._team.listen()
            self._team.note_observed_nodes()
            if is_lock_lost:
                # The state directory may have lost `inventories.json` too. That file lets a moved inventory keep the
                # old names of its state files. Reload the inventory to find out which names apply now.
                self._spawn(self._reload())

    async def _work(self, stop: asyncio.Future[Any]) -> None:
        """Run the monitor's tasks and roles, and show systemd that it is alive, until `stop` is done."""
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(self._log_events()),
                group.create_task(self._follow_files()),
                group.create_task(self._scan_posture()),
                group.create_task(self._keep_listening()),
                group.create_task(send_heartbeats(self.fleet.settings.notify, self.log)),
            ]
            # The roles are not in the group, because they must run until `_shut_down` ends them.
            if self._jobs:
                self._spawn(self._keep_running("dispatch jobs", self._dispatch_jobs))
            if self._export:
                self._spawn(self._keep_running("export metrics", self._export_metrics))

            notify_systemd("READY=1\nSTATUS=monitoring")
            count = len(self.fleet.nodes)
            noun = "node" if count == 1 else "nodes"
            self.log(f"monitoring {count:,} {noun}")

            while not stop.done():
                notify_systemd("WATCHDOG=1")
                self.checks.retry_logins()  # repeats the rejected logins whose pause is over
                await asyncio.wait([stop], timeout=WATCHDOG_INTERVAL)
            for task in tasks:
                task.cancel()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` in a task that is cancelled when the monitor shuts down."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _keep_running(self, role: str, work: Callable[[Callable[[str], None]], Awaitable[None]]) -> None:
        """Run `work` again whenever it ends. It gets a function that reports its state.

        `role` names the work in messages, as in `cannot dispatch jobs`.
        """

        def report(text: str, alarm: bool = False) -> None:
            """Log the role's state, or raise an alarm, and show it in systemd's status. A repeated text is skipped."""
            if self._reported.get(role) == text:
                return
            self._reported[role] = text
            if alarm:
                self.fleet.access.alarm(node=None, text=text)
            else:
                self.log(text)
            status = "; ".join(["monitoring", *self._reported.values()])
            notify_systemd(f"STATUS={clean(status, 1000)}")

        while True:
            pause = RESTART_INTERVAL
            try:
                await work(report)
            except LockedError as error:  # another process has this role, so wait to take it over
                report(f"standing by to {role}: {error.message}")
                pause = STANDBY_INTERVAL
            except GridtuiError as error:
                report(f"cannot {role}: {error}", alarm=True)
            except Exception as error:  # whatever the cause, monitoring and alerts must continue
                report(f"cannot {role}: internal error: {error!r}", alarm=True)
            await asyncio.sleep(pause)

    async def _dispatch_jobs(self, report: Callable[[str], None]) -> None:
        """Run the job dispatcher and log its warnings, until it ends. Raises the dispatcher's error."""
        dispatcher = asyncio.create_task(self.fleet.jobs.dispatch())
        warned_nodes = set[str]()  # `take_session_warnings` adds to it, and warns about each node only once
        try:
            while True:
                # Wait before the first report, because the dispatcher ends at once if another one is running.
                finished, _ = await asyncio.wait([dispatcher], timeout=REPORT_INTERVAL)
                if finished:
                    break
                report("dispatching jobs")
                # These warn of nodes whose jobs would end with this process's connection.
                for text in self.fleet.job_system.dispatching.take_session_warnings(warned_nodes):
                    self.log(text)
        finally:
            dispatcher.cancel()
            await asyncio.gather(dispatcher, return_exceptions=True)
        dispatcher.result()

    async def _export_metrics(self, report: Callable[[str], None]) -> None:
        """Serve the metrics of all nodes to Prometheus, until cancelled."""
        exporter.require_extra()
        from ..exporter.server import FleetExporter

        all_nodes = combine_selections(where="", exclude="", inventory=self.fleet.inventory)
        # Drop its warnings. They are about policies, and the code that sends notifications reports them too.
        metrics = FleetExporter(self.fleet, all_nodes, warn=lambda text: None)
        hint = "stop the program that uses it, such as `gridtui export`"
        async with metrics.listen(*exporter.ADDRESS, hint=hint) as url:
            report(f"exporting metrics at {url}")
            await asyncio.Future()  # never completes

    async def _log_events(self) -> None:
        """Log messages, reboots and changes of state, except for a node that is healthy when it is first seen."""
        async for event in self.fleet.live.events(statuses=False):
            if isinstance(event, MessageLogged):
                self.log(f"{event.node}: {event.text}" if event.node else event.text)
            elif isinstance(event, NodeRebooted):
                self.log(_describe_reboot(event))
            elif isinstance(event, VerdictChanged) and is_news(event):
                self.log(_describe_change(event))

    async def _follow_files(self) -> None:
        """Reload the inventory whenever its files change."""
        await self._files.follow(get_inventory=lambda: self.fleet.inventory, reload=self._reload, rerun=True)

    async def _reload(self) -> None:
        """Load the inventory again. If it is invalid, keep the old one and log the error once."""
        async with self._reloading:
            try:
                await self.fleet.live.reload()
                self._invalid = ""
            except GridtuiError as error:
                if str(error) != self._invalid:
                    self.log(f"inventory not reloaded: {error}")
                self._invalid = str(error)

    async def _scan_posture(self) -> None:
        """Run the security scans that are due, again and again. There are none if the samples come from Prometheus."""
        while not self.fleet.prometheus:
            try:
                await self.checks.scan_posture()
            except (StateError, LockedError) as error:
                self.log(str(error))
            await asyncio.sleep(min(POSTURE_INTERVAL, self.fleet.settings.posture.every))

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer one client, whose request is of the kind `check` or `attach`.

        Until the reply, the client gets a frame with None every second, as a sign of life. A reply that is a string
        declines the request. The string is the reason, and may be empty.
        """

        async def send_signs_of_life() -> None:
            while True:
                await asyncio.sleep(1)
                writer.write(watch_socket.encode(None))

        async def reply(value: Any) -> None:
            signs_of_life.cancel()
            writer.write(watch_socket.encode(value))
            await writer.drain()

        signs_of_life = asyncio.create_task(send_signs_of_life())
        try:
            kind, build, request = await _read_request(reader)
            # Test whether the client is still there: this write fails if it has left, for example while the monitor
            # was suspended. A change of state is reported only once, so a check without a client would lose it.
            writer.write(watch_socket.encode(None))
            await writer.drain()
            try:
                self._decline_if_unfit(kind, build)
                if kind == "check":
                    await self._on_check(self, request, reply)
                else:
                    await self._attach(request, reply, WorkerLink(reader, writer))
            except CheckDeclined as declined:
                await reply(str(declined))
            except GridtuiError:  # the client finds and reports it too
                await reply("")
        except OSError, EOFError:
            pass  # the client has left
        except Exception as error:  # the client continues without the monitor
            self.log(f"internal error: {type(error).__name__}: {error}")
        finally:
            signs_of_life.cancel()
            writer.close()

    def _decline_if_unfit(self, kind: str, build: object) -> None:
        """Raise CheckDeclined if the monitor's answer could differ from what the client would find by itself."""
        monitor = self.fleet.live.monitor
        # After this process was suspended, its data is too old for any client.
        if monitor and monitor.is_catching_up:
            raise CheckDeclined("it was suspended until a moment ago")
        # After a brief stall, its data is still good enough for a dashboard, but not for a check.
        if kind == "check" and monitor and monitor.is_behind:
            raise CheckDeclined("it stood still until a moment ago")
        if build != self._build:
            raise CheckDeclined("it runs another installation of gridtui; restart it")
        if self.fleet.prometheus or not self.is_current():
            raise CheckDeclined("its inventory has changed, or it reads from Prometheus")

    async def _attach(self, request: tuple[str, str], reply: Reply, link: WorkerLink) -> None:
        """Share the monitor's nodes with a client, such as a dashboard, until it leaves.

        The request has the client's settings and SSH agent. Raises CheckDeclined if the client might see something else
        with those.
        """
        fleet = self.fleet
        settings, agent = request
        assert fleet.live.monitor
        if settings != describe_monitoring(fleet.access.configured) or self.checks.has_other_keys(fleet.nodes, agent):
            raise CheckDeclined
        ping_method = fleet.live.monitor.method
        await reply((ping_method.value,))  # a tuple accepts the request, whereas a string would decline it
        await share_nodes(fleet.live.monitor, link)
