"""The team's watcher: the socket through which other logins share a background monitor's mutes, alerts and history.

`monitor.team.protocol` defines the messages. Clients are other people's processes, and none may delay an alert. So
whatever can be slow runs in threads that the monitor does not use, and each client has a limited time and size.
"""

from __future__ import annotations

import asyncio
import grp
import os
import secrets
import socket
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Container
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from ..._base import platform
from ...errors import GridtuiError, UsageError
from ...events import MessageLogged
from ...model import Mute, MuteKind, ReasonPhase, Verdict, clean
from ...monitor.health import describe_mute, is_down
from ...monitor.mutes import describe_end
from ...monitor.team import notes, protocol, relay, sharing
from ...monitor.team.history import answer_history
from ...monitor.team.protocol import Refusal, Reply, Request, RequestRefused
from ...monitor.team.verdicts import encode_verdicts, hides_containers
from .checks import MAX_DIRECT, RECHECK_POLL, measure_again

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...monitor.state import MonitoredNode

MAX_CLIENTS_PER_LOGIN = 64
"""Connections at once. Several people may share one login, and each of their dashboards keeps one open."""
MAX_CLIENTS = 256
MEASURE_TIMEOUT = 4.0
"""Seconds for measuring nodes again. A client waits a second longer."""
RECORDING_TIMEOUT = 0.5
"""Seconds for which a request waits until the latest values or events are written."""
READ_TIMEOUT = 5.0
"""Seconds for a client's request."""
WRITE_TIMEOUT = 120.0
"""Seconds for the reply, which may be a long history on a slow network."""
POLL_INTERVAL = 1.0
"""Seconds between the looks for changes that no client has made, while a client waits."""


def require_group(group: str) -> None:
    """Raise UsageError unless this login can share a watcher with the group."""
    if not platform.LINUX:
        raise UsageError("cannot share the monitor: --share needs Linux")
    login = relay.name_user(os.geteuid())
    try:
        entry = grp.getgrnam(group)
    except KeyError, ValueError:
        hint = f"fix: sudo groupadd {group} && sudo gpasswd --add {login} {group}"
        raise UsageError(clean(f"unknown group `{group}`"), hint=clean(hint)) from None
    # Clients trust only a watcher that has a group in common with them; see `relay.is_trusted`.
    if os.geteuid() != 0 and entry.gr_gid not in relay.list_groups(os.geteuid()):
        hint = f"fix: sudo gpasswd --add {login} {group}"
        raise UsageError(f"cannot share with {group}: your login {login} is not in that group", hint=hint)


class TeamServer:
    """Answers the members of `group`, and this process's own login. It does nothing while no watcher is named."""

    def __init__(self, fleet: FleetCore, group: str) -> None:
        self._fleet = fleet
        self._group = group
        self._instance = secrets.token_hex(8)
        self._observations = sharing.Observations()
        self._handlers: dict[str, Callable[[Request], Awaitable[Reply]]] = {
            "mutes": self._exchange_mutes,
            "alerts": self._list_alerts,
            "measure": self._measure_again,
            "history": self._read_history,
        }
        self._threads = {kind: ThreadPoolExecutor(1, f"team-{kind}") for kind in ("access", "parse", *self._handlers)}
        """One thread for each kind of work, so that a slow name service or a long history holds up nothing else."""
        self._listener: asyncio.Server | None = None
        self._name: str | None = None
        """The watcher's name in the address of `_listener`."""
        self._error = ""
        self._clients: dict[asyncio.Task[None], int] = {}
        """The user id of each connection, by its task."""
        self._published: tuple[tuple[str, ...], list[Mute]] = ((), [])
        """The nodes and the mutes of `_revision`."""
        self._revision = 0
        self._changed = asyncio.Event()
        """Set when the revision rises, and then replaced."""

    # ---- the socket ----

    async def listen(self) -> None:
        """Open the socket for the watcher that the inventory names now. Call this regularly: it tries again."""
        name = self._fleet.inventory.watcher
        if name == self._name or not platform.LINUX:
            return
        self._stop_listening()
        if name is None:
            return

        end = socket.socket(socket.AF_UNIX)
        try:
            end.bind(relay.build_address(name, None if self._group else os.geteuid()))
        except OSError as error:
            end.close()
            self._report_taken(name, error)
            return
        # With this note, the other processes of this login know that they share their files with the watcher.
        await asyncio.to_thread(notes.write, notes.INSTANCES, name, self._instance)
        self._listener = await asyncio.start_unix_server(self._on_connection, sock=end, limit=protocol.MAX_REQUEST)
        self._name = name
        self._error = ""
        if self._fleet.live.watcher:
            self._fleet.live.watcher.own_instance = self._instance

    def _report_taken(self, name: str, error: OSError) -> None:
        hint = "fix: stop the process that `sudo ss -xlp | grep gridtui-watcher` shows"
        text = f"cannot be the watcher {name}: {error.strerror}; {hint}"
        if text != self._error and self._fleet.live.monitor:
            self._error = text
            self._fleet.access.alarm(None, text)

    def _stop_listening(self) -> None:
        if self._listener:
            self._listener.close()
        self._listener = None
        self._name = None

    async def close(self) -> None:
        self._stop_listening()
        clients = list(self._clients)
        for client in clients:
            client.cancel()
        await asyncio.gather(*clients, return_exceptions=True)
        for thread in self._threads.values():
            thread.shutdown(wait=False, cancel_futures=True)

    async def _run[Result](self, thread: str, work: Callable[[], Result]) -> Result:
        return await asyncio.get_running_loop().run_in_executor(self._threads[thread], work)

    def _on_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        user = relay.get_peer(writer.get_extra_info("socket"))
        is_full = len(self._clients) >= MAX_CLIENTS or Counter(self._clients.values())[user] >= MAX_CLIENTS_PER_LOGIN
        if is_full:
            writer.transport.abort()
            return
        client = asyncio.create_task(self._serve(user, reader, writer))
        self._clients[client] = user
        client.add_done_callback(self._clients.pop)

    async def _serve(self, user: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer one request."""
        try:
            reply = await self._build_reply(user, reader)
            async with asyncio.timeout(WRITE_TIMEOUT):
                writer.write(reply)
                writer.close()
                await writer.wait_closed()
        except OSError, EOFError:  # also TimeoutError
            pass  # the client has left, or is stuck
        finally:
            writer.transport.abort()

    async def _build_reply(self, user: int, reader: asyncio.StreamReader) -> bytes:
        login, has_access = await self._run("access", partial(self._identify, user))
        try:
            if not has_access:
                raise RequestRefused(Refusal.NO_ACCESS)
            request = await self._read_request(reader, login)
            reply = await self._handle(request)
        except RequestRefused as refused:
            return protocol.encode_refusal(refused, login=login, group=self._group)
        encode = partial(protocol.encode_reply, reply, instance=self._instance, login=login, group=self._group)
        return await self._run("parse", encode)

    def _identify(self, user: int) -> tuple[str, bool]:
        """Return a client's login, and whether it has access. Blocks.

        The group is looked up each time, so that joining and leaving it take effect without a restart.
        """
        login = relay.name_user(user)
        if user == os.geteuid():
            return login, True
        try:
            return login, bool(self._group) and grp.getgrnam(self._group).gr_gid in relay.list_groups(user)
        except KeyError, OSError:
            return login, False

    async def _read_request(self, reader: asyncio.StreamReader, login: str) -> Request:
        try:
            async with asyncio.timeout(READ_TIMEOUT):
                line = await reader.readuntil()
                offset_line = await reader.readuntil()
        except asyncio.LimitOverrunError:
            raise RequestRefused(Refusal.INVALID, "the request is too large") from None
        return await self._run("parse", partial(protocol.decode_request, line, offset_line, login))

    async def _handle(self, request: Request) -> Reply:
        handler = self._handlers.get(request.kind)
        if handler is None:
            raise RequestRefused(Refusal.UNKNOWN_KIND)
        try:
            return await handler(request)
        except RequestRefused:
            raise
        except GridtuiError as error:
            raise RequestRefused(Refusal.FAILED, error.message) from None
        except Exception as error:  # whatever a client sends, monitoring must continue
            raise RequestRefused(Refusal.FAILED, f"internal error: {type(error).__name__}: {error}") from None

    # ---- history ----

    @property
    def _cannot_record(self) -> bool:
        return bool(self._fleet.live.recording_error) or not self._fleet.settings.history.on

    async def _read_history(self, request: Request) -> Reply:
        live = self._fleet.live
        await live.update_recording(RECORDING_TIMEOUT)  # or a laptop that has just been opened would lack a minute
        reply = await self._run("history", partial(answer_history, lambda: live.recording, request))
        return Reply({**reply.fields, "cannot_record": self._cannot_record}, reply.payload)

    # ---- alerts ----

    async def _list_alerts(self, request: Request) -> Reply:
        verdicts = list(self._collect_verdicts().values())
        controller = self._fleet.live.controller
        if controller:
            verdicts.append(controller)
        return Reply(await self._run("alerts", partial(encode_verdicts, verdicts)))

    async def _measure_again(self, request: Request) -> Reply:
        """Reply when the nodes that a client names were measured again, so that it learns of a change at once."""
        monitor = self._fleet.live.monitor
        names = request.fields.get("nodes")
        if monitor is None or not isinstance(names, list):
            return Reply({})
        known = dict.fromkeys(name for name in names if isinstance(name, str) and name in self._fleet.nodes)
        watches = [monitor.watch(name) for name in list(known)[:MAX_DIRECT]]

        deadline = time.monotonic() + MEASURE_TIMEOUT
        await measure_again(watches)
        while time.monotonic() < deadline and any(map(_awaits_containers, watches)):  # noqa: ASYNC110 - no event tells
            await asyncio.sleep(RECHECK_POLL)
        return Reply({})

    def note_observed_nodes(self) -> None:
        """Note since when each node is observed. Call this every second."""
        names = self._list_observed_nodes() if self._listener else []
        self._observations.note(names, time.time(), self._recall_observation)

    def _recall_observation(self, name: str) -> float:
        """Return when a node was last observed before this monitor's start; 0 if it never was."""
        monitor = self._fleet.live.monitor
        memory = monitor.watch(name).remembered if monitor else None
        return memory.health.time if memory else 0.0

    def _list_observed_nodes(self) -> list[str]:
        """Return the nodes of which the monitor has a current verdict."""
        monitor = self._fleet.live.monitor
        if monitor is None or monitor.is_catching_up:
            return []
        names = []
        for name in self._fleet.nodes:
            watch = monitor.watch(name)
            if not watch.reach.pending and (watch.is_complete or watch.published.reasons):
                names.append(name)
        return names

    def _collect_verdicts(self) -> dict[str, Verdict]:
        """Return the verdicts without mutes, for the nodes that the monitor currently observes."""
        verdicts = {}
        for name in self._list_observed_nodes():
            status = self._fleet.live.status(name)
            verdicts[name] = replace(status.verdict, mute=None, maintenance=status.node.maintenance)
        return verdicts

    def _list_alerting_problems(self, names: Container[str]) -> dict[str, list[str]]:
        """Return the keys of the problems that raise an alert, for those of the nodes that have any."""
        problems = {}
        for name in self._list_observed_nodes():
            verdict = self._fleet.live.status(name).verdict
            if name in names and verdict.alert:
                lasting = [reason for reason in verdict.reasons if reason.phase is not ReasonPhase.RECOVERING]
                keys = [reason.key for reason in lasting if not reason.soft]
                problems[name] = [key for key in keys if key not in verdict.acknowledged]
        return problems

    def _is_down_by_itself(self, name: str) -> bool:
        """Whether a node is down, and not blamed. Just after the monitor's start, its memory decides."""
        monitor = self._fleet.live.monitor
        if monitor is None:
            return False
        watch = monitor.watch(name)
        verdict = watch.published
        if not verdict.known and watch.remembered:
            verdict = watch.remembered.health.verdict
        return is_down(verdict) and not verdict.blamed

    def _sees_containers(self, name: str) -> bool:
        """Whether the monitor measures a node, and none of its containers is in a blind spot."""
        monitor = self._fleet.live.monitor
        sample = monitor.watch(name).sample if monitor else None
        return sample is not None and not hides_containers(sample.parts.get("blind_spots", ()))

    # ---- mutes ----

    async def _exchange_mutes(self, request: Request) -> Reply:
        """Store a client's changes, and reply with all mutes. If the client has those already, wait for a change."""
        store = self._fleet.alerts.store
        nodes = sharing.select_common_nodes(store.nodes, request)
        verdicts = self._collect_verdicts()
        observations = self._observations
        delivery = sharing.Delivery(request, nodes, verdicts, observations.since, time.time(), observations.paused_at)
        await self._run("mutes", partial(self._store, delivery))
        self._fleet.live.apply_mutes()
        self._publish()
        await self._record(delivery)

        wait = request.fields.get("wait")
        if request.fields.get("after") == [self._instance, self._revision] and isinstance(wait, int | float):
            await self._await_change(min(protocol.MAX_WAIT, wait))
        _, mutes = self._published
        nodes = sharing.select_common_nodes(store.nodes, request)  # they may have changed during the wait
        fields: dict[str, Any] = {"nodes": list(nodes), "revision": self._revision, "store": store.notes.store}
        fields["checks"] = {name: [check.name for check in node.checks] for name, node in nodes.items()}
        fields["cannot_record"] = self._cannot_record
        fields["cannot_notify"] = self._fleet.live.cannot_notify
        fields["alerts"] = self._list_alerting_problems(nodes)
        unhealthy = [verdict for name, verdict in self._collect_verdicts().items() if name in nodes and verdict.reasons]
        fields |= await self._run("mutes", partial(encode_verdicts, unhealthy))
        fields["outages"] = [name for name in nodes if self._is_down_by_itself(name)]
        fields["sees_containers"] = [name for name in nodes if self._sees_containers(name)]
        fields["declined"] = delivery.declined
        fields["mutes"] = await self._run("mutes", partial(sharing.encode_team_mutes, mutes))
        return Reply(fields)

    def _store(self, delivery: sharing.Delivery) -> None:
        """Apply a delivery to the stored mutes. Blocks. After StateError, the client keeps it and tries again."""
        store = self._fleet.alerts.store
        store.refresh()
        fields = delivery.request.fields
        if fields.get("mutes") or fields.get("recoveries") or fields.get("ends"):
            store.change(delivery.apply)
        elif not store.notes.store:
            store.change(delivery.apply, must_share=False)

    def _publish(self) -> None:
        """Begin a new revision if the nodes or the mutes have changed, and wake the clients that wait for that."""
        current = (tuple(self._fleet.nodes), self._fleet.alerts.store.list_all())
        if current != self._published:
            self._published = current
            self._revision += 1
            self._changed.set()
            self._changed = asyncio.Event()

    async def _await_change(self, seconds: float) -> None:
        revision = self._revision
        deadline = time.monotonic() + seconds
        while self._revision == revision and time.monotonic() < deadline:
            try:
                async with asyncio.timeout(min(POLL_INTERVAL, deadline - time.monotonic())):
                    await self._changed.wait()
            except TimeoutError:
                self._publish()  # the monitor itself ends acknowledgements and reboots

    async def _record(self, delivery: sharing.Delivery) -> None:
        """Put a delivery's changes into the events, which the team sees, and into this machine's audit log."""
        from ...ops.audit import AuditRecord

        login = delivery.request.login
        monitor = self._fleet.live.monitor
        nodes_by_text: dict[str, list[str]] = {}
        for change in delivery.changes:
            if change.kind is MuteKind.UNVERIFIED:
                continue  # the reboot's drain and mute are there already
            if change.mute:
                text = describe_mute(change.mute, with_zone=True)  # it is stored, and read on other machines
            elif change.purpose:
                text = f"temporary drain ({change.purpose}) ended by {login}"
            else:
                text = f"{describe_end(change.kind)} by {login}"
            nodes_by_text.setdefault(text, []).append(change.node)
            if monitor:
                monitor.emit(MessageLogged(time.time(), change.node, text))
        if nodes_by_text:
            records = [AuditRecord("mute", text, {"changed": names}) for text, names in nodes_by_text.items()]
            await self._fleet.audit.add(records)
            await self._fleet.live.record_events(RECORDING_TIMEOUT)  # a kill must not lose what we confirm


def _awaits_containers(watch: MonitoredNode) -> bool:
    """Whether the new state of a node's containers is still to come. That arrives one sample after the rest."""
    return watch.sample is not None and bool(watch.sample.parts.get("pending"))
