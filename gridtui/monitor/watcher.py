"""The state machine of one monitored node: its connection, samples and pings.

A lost ping starts a verification: first over the open channel, then layer by layer (ICMP, TCP, banner). A lossy link thus raises no alert,
and a dead node is reported within seconds.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Container
from dataclasses import replace
from functools import cached_property
from types import MappingProxyType
from typing import TYPE_CHECKING

from .. import ping
from .._base.lookup import get_tcp_failure
from ..errors import HostKeyUnknown, NameServerError, PingError, ProbeError, ResolveError, ShellError, SshError
from ..events import MessageLogged
from ..inventory.gridtui_vars import ATTESTED
from ..model import Facts, Layer, Node, PingMethod, Reach, Sample
from ..ping.layers import Diagnosis, examine_banner, examine_tcp
from ..ssh.shared import InteractiveLoginError
from . import health, probes
from .channel import SHELL_HINT, ProbeBatch, ProbeChannel
from .commands import NodeCommands
from .state import NETWORK_LAYERS, MonitoredNode, NodeHost

if TYPE_CHECKING:
    from ..ssh import Connection, Endpoint, Pool
    from .memory import NodeMemory
    from .posture_schedule import PostureDigest


def find_failed_layer(error: SshError, method: PingMethod, lost: bool) -> Layer:
    """Return the first layer that failed. `lost` means that pings by `method` get no reply.

    A node that answers neither ICMP nor TCP failed at ICMP. A refused connection is an answer, even if a firewall drops pings.
    """
    layer = Layer(error.layer)
    measured = method in (PingMethod.ICMP, PingMethod.RAW)
    if layer is Layer.TCP and lost and measured and not isinstance(error.__cause__, ConnectionRefusedError):
        return Layer.ICMP
    return layer


def as_setup_error(error: SshError | None) -> SshError | None:
    """Return `error` if the user must fix it (host key, login, name, login shell); None if the node may recover by itself."""
    return error if error and (not error.retry or isinstance(error, ResolveError | ShellError)) else None


CHANNEL_TIMEOUT = 0.5
"""Seconds for the open channel to reply after a lost ping, before the banner is tested."""
HANDSHAKE_TIMEOUT = 1.25
"""Seconds; a lost SYN is resent after 1 s (RFC 6298). With the ping interval and timeout, a power loss is detected within 3.25 s."""
BANNER_TIMEOUT = 1.5
RECONNECT_GRACE = 3.0
"""Seconds after a lost connection in which one failed attempt is tolerated; sshd restarts faster."""
MAX_INITIAL_LOSSES = 3
"""Lost pings that start a verification although none was ever answered. After that, ICMP is assumed to be filtered."""
MAX_PINGS_LOST = 5
"""Lost pings in a row after which a ping-only host is down. Nothing else can confirm it, and switches answer pings last."""
NO_PING_REPLY = "no reply to ping"
NO_ICMP = "cannot ping: this user may not send ICMP, and TCP gets no reply; fix: see `gridtui doctor`"
WAITING = "the login waits for your answer, here or in another gridtui"
QUESTION_POLL = 1.0
PROBE_PAUSE = 30.0
"""Seconds before a failed channel is reopened; the cause is the shell, not the network."""
ATTEST_INTERVAL = 60.0
"""Seconds between quotes of an enrolled node."""
FACTS_TIMEOUT = 20.0
MIN_BATCH_NODES = 100


class NodeWatcher(MonitoredNode):
    """Monitors one node. `run` is its main task; the rest runs in callbacks from the event loop."""

    def __init__(
        self, node: Node, rules: health.Rules, host: NodeHost, pool: Pool, pinger: ping.Pinger | None, batch: ProbeBatch
    ) -> None:
        super().__init__(node, rules, host, PingMethod.LOCAL if node.local else PingMethod.ICMP)
        self._pool = pool
        self._pinger = pinger
        self._batch = batch
        self._loop = asyncio.get_running_loop()
        self._endpoint: Endpoint | None = None
        self._address = ""
        self._route: str | None = None
        self._route_reach: Reach | None = None
        self._dns_failed = False
        self._connection: Connection | None = None
        self._channel: ProbeChannel | None = None
        self._skip: frozenset[str] = frozenset()
        self._failures = 0
        self._lost_at: float | None = None
        self._pings_lost = 0
        self._ping_answered = False
        self._verification: asyncio.Task[None] | None = None
        self._retry: asyncio.Event | None = None
        self._early_retry_at = 0.0
        self._commands = NodeCommands()
        self._command_tasks: set[asyncio.Task[None]] = set()

    @property
    def logins_pending(self) -> bool:
        return self._pool.has_backlog

    @property
    def route(self) -> str | None:
        """Cached until reachability changes."""
        if self._route_reach is not self.reach:
            self._route_reach = self.reach
            if self._dns_failed:
                self._route = health.NO_DNS
            else:
                self._route = ping.find_source_address(self._address) if self._address else None
        return self._route

    @property
    def answering(self) -> bool:
        return not self._pings_lost and not self._dns_failed

    @property
    def connection(self) -> Connection | None:
        return self._connection

    def log(self, text: str, alarm: bool = False) -> None:
        self._host.emit(MessageLogged(time.time(), self.node.name, text, alarm))

    # ---- main task ----

    async def run(self) -> None:
        """Connect, sample and reconnect until cancelled. Failures become the node's status."""
        try:
            await self._locate()
            while self.node.ping_only:
                await self._wait(PROBE_PAUSE)
                if self.reach.failed:
                    await self._locate()  # the name may resolve differently now
            while True:
                try:
                    self._connection = await self._connect()
                except SshError as error:
                    await self._on_connect_error(error)
                    if self._endpoint and not self._endpoint.jump and self._address != self._endpoint.host:
                        await self._locate()  # the name may resolve differently now
                    continue
                try:
                    await self._follow(self._connection)
                finally:
                    self._connection = None
        finally:
            self.stop()

    async def _connect(self) -> Connection:
        """A login may wait for an answer without end, and the node must not look up meanwhile."""
        timer: asyncio.TimerHandle

        def check() -> None:
            nonlocal timer
            timer = self._loop.call_later(QUESTION_POLL, check)
            is_down = self.reach.failed not in (None, Layer.LOGIN) and self._pings_lost
            if is_down or not self._pool.waits_for_user(self.node):
                return
            if not self.reach.pending:
                self._mark_needs_login(InteractiveLoginError(WAITING))
            elif not self.reach.needs_login:  # no alert for the first login
                self.reach = replace(self.reach, error=WAITING, needs_login=True)
                self._host.on_change(self)

        timer = self._loop.call_later(QUESTION_POLL, check)
        try:
            return await self._pool.connect(self.node)
        finally:
            timer.cancel()

    def _mark_needs_login(self, error: SshError) -> None:
        if self._ping_answered and self._pings_lost >= MAX_PINGS_LOST:
            self.mark_down(Layer.ICMP, NO_PING_REPLY)
        else:
            self.mark_down(Layer.LOGIN, str(error), error, needs_login=True)

    def stop(self) -> None:
        """End sampling at once; cancelling `run` takes effect later."""
        if self._verification:
            self._verification.cancel()
        for task in self._command_tasks:
            task.cancel()
        if self._channel:
            self._channel.close()

    def update(self, node: Node, rules: health.Rules) -> None:
        before = self.node
        super().update(node, rules)
        if node.ping_interval != before.ping_interval:
            self._start_pings()
        if node.interval != before.interval and self._channel:
            self._channel.reschedule()

    def restore(self, memory: NodeMemory | None, posture: PostureDigest | None) -> None:
        super().restore(memory, posture)
        self._commands = NodeCommands(memory.counters.get("commands") if memory else None)
        self._commands.expire()

    def describe_commands(self) -> object:
        return self._commands.to_json()

    def drop_unmeasured(self, keys: Container[str]) -> None:
        super().drop_unmeasured(keys)
        self._commands.forget_gpus(keys)

    def retry(self) -> None:
        self._pool.forget(self.node)
        self._end_waiting()

    def _end_waiting(self) -> None:
        self.wake()
        if self._retry:
            self._retry.set()

    def wake(self) -> None:
        self._pool.wake(self.node)

    def refresh(self) -> None:
        if self._channel:
            self._channel.refresh()

    def on_resume(self) -> None:
        """After a suspend of the controller, test the connection instead of timing it out, and measure everything again."""
        self._commands.expire()
        self.wake()
        self._pings_lost = 0
        if self._channel:
            self._channel.reset_timeout()
            self._channel.refresh()

    async def _locate(self) -> None:
        """Resolve the address and start pinging, unless the node is local or behind a gateway."""
        if self.node.local:
            return
        while True:
            try:
                self._endpoint = await self._pool.locate(self.node)
                if self._endpoint.jump and not self.node.ping_only:
                    self.method = PingMethod.SSH
                    return
                self._address, _ = await ping.resolve_address(self._endpoint.host, port=self._endpoint.port)
                break
            except SshError as error:
                self._dns_failed = isinstance(error, NameServerError)
                self.mark_down(Layer(error.layer), str(error), as_setup_error(error))
                await self._wait(PROBE_PAUSE)
        self._dns_failed = False
        self._route, self._route_reach = ping.find_source_address(self._address), self.reach
        self._start_pings()

    def _start_pings(self) -> None:
        pinger = self._pinger
        if pinger is not None and self._endpoint and self._address:
            self.method = pinger.method
            intervals = self._host.intervals
            every = self.node.ping_interval or intervals.ping
            timeout = intervals.ping_timeout
            port = self._endpoint.port
            pinger.watch(self.node.name, self._address, every, timeout, self._on_ping, port, _together=True)

    async def _on_connect_error(self, error: SshError) -> None:
        self._failures += 1
        now = self._loop.time()
        if self._lost_at is None:
            self._lost_at = now
        confirmed = self._failures >= 2 or now - self._lost_at >= RECONNECT_GRACE or not self.reach.up
        if isinstance(error, InteractiveLoginError) or (isinstance(error, HostKeyUnknown) and error.new_key):
            self._mark_needs_login(error)
        elif confirmed or not error.retry:
            layer = find_failed_layer(error, self.method, self._pings_lost >= 2)
            self.mark_down(layer, str(error), as_setup_error(error), tcp_failure=get_tcp_failure(error))
        if not error.retry:  # the pool only looks whether a master has been opened
            await self._wait(PROBE_PAUSE if isinstance(error, InteractiveLoginError) else None)

    async def _follow(self, connection: Connection) -> None:
        """Read samples over one connection until it ends."""
        facts = asyncio.create_task(self._load_facts(connection))
        self._skip = frozenset()
        try:
            while connection.is_open:
                channel = self._channel = ProbeChannel(self, self._host.intervals, self._skip, self._batch)
                try:
                    await channel.follow(connection)
                    self._skip = frozenset()
                except ShellError as error:
                    self.mark_down(Layer.SHELL, str(error), error)
                    await self._wait(PROBE_PAUSE, connection)
                except SshError:
                    break
                except ProbeError as error:
                    if self.reach.failed in NETWORK_LAYERS:  # a network failure that is already reported
                        await self._wait(PROBE_PAUSE, connection)
                        continue
                    self._skip |= channel.hung_probes
                    text = str(error)
                    if channel.hung_probes:
                        text += f"; continuing without {', '.join(sorted(channel.hung_probes))}"
                    self.log(text, alarm=True)
                    if not channel.hung_probes:
                        self.mark_down(Layer.SHELL, text)
                        await self._wait(PROBE_PAUSE, connection)
                finally:
                    channel.close()
                    self._channel = None
            self._lost_at = self._loop.time()
            self._failures = 0
        finally:
            facts.cancel()
            if self.facts and "attestation" in self.facts.extra:  # the node may be rebooting
                self.set_facts(_with_attestation(self.facts, ""))

    async def _load_facts(self, connection: Connection) -> None:
        try:
            facts = await read_facts(self.node, connection, FACTS_TIMEOUT, self._pool)
        except SshError as error:
            self.log(f"cannot read facts: {error}")
            return
        self.set_facts(facts)
        reported = ATTESTED
        while "attestation" in facts.extra or "tpm2-tools" in facts.capabilities:  # it may be enrolled later
            text = facts.extra.get("attestation", ATTESTED)
            if text != reported:
                reported = text
                self.log(f"attestation: {text}", alarm=text != ATTESTED)
            await asyncio.sleep(ATTEST_INTERVAL)
            facts = await _attest(facts, self.node, connection, self._pool)
            if facts != self.facts:
                self.set_facts(facts)

    async def _wait(self, seconds: float | None, connection: Connection | None = None) -> None:
        """Wait for a retry, for `seconds`, or until `connection` closes."""
        self._retry = asyncio.Event()
        waits: list[asyncio.Future[object]] = [asyncio.ensure_future(self._retry.wait())]
        if connection is not None:
            waits.append(asyncio.ensure_future(connection.closed()))
        try:
            await asyncio.wait(waits, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for wait in waits:
                wait.cancel()

    # ---- callbacks ----

    def _on_ping(self, _: str, rtt: float | None) -> None:
        self.add_ping(rtt)
        if self.node.ping_only:
            self._evaluate_ping(rtt)
            return
        if rtt is not None:
            self._ping_answered = True
            back = self._pings_lost > 0
            self._pings_lost = 0
            # A booting node answers pings before sshd listens. A thousand that refuse for good must not fill a core.
            if self.reach.failed in NETWORK_LAYERS and (back or time.monotonic() >= self._early_retry_at):
                self._end_waiting()
                if not back:
                    self._early_retry_at = self._pool.logins.throttle.reserve_retry()
            return
        self._pings_lost += 1
        if self._ping_answered or self._pings_lost <= MAX_INITIAL_LOSSES:
            self.verify_reach()

    def _evaluate_ping(self, rtt: float | None) -> None:
        self._pings_lost = 0 if rtt is not None else self._pings_lost + 1
        self._ping_answered |= rtt is not None
        if rtt is not None:
            self.mark_answering()
        elif self._pings_lost >= MAX_PINGS_LOST and (self._ping_answered or self.method is not PingMethod.TCP):
            self.mark_down(Layer.ICMP, NO_PING_REPLY)
        elif self._pings_lost >= MAX_PINGS_LOST:
            self.mark_unknown(NO_ICMP)

    def verify_reach(self) -> None:
        if self.reach.up and self._verification is None and not self.node.ping_only:
            self._verification = asyncio.create_task(self._verify())
            self._verification.add_done_callback(self._on_verified)

    def _on_verified(self, task: asyncio.Task[None]) -> None:
        self._verification = None
        if not task.cancelled() and (error := task.exception()):
            raise error

    async def _verify(self) -> None:
        """Mark the node down unless it answers. A reply on the open channel avoids a new connection to sshd."""
        endpoint = self._endpoint
        started = self._loop.time()
        handshake: asyncio.Task[Diagnosis] | None = None
        if endpoint is not None and self._address:
            # Allow an extra round trip for a distant node.
            timeout = HANDSHAKE_TIMEOUT + min(1.0, self.trips().max or 0.0)
            handshake = asyncio.create_task(examine_tcp(self._address, endpoint.port, timeout, self._answers_icmp))
        try:
            channel = self._channel
            if channel:
                channel.request_now()
                await asyncio.sleep(CHANNEL_TIMEOUT)
            if self._answered(started) or handshake is None or endpoint is None or not self.reach.up:
                return
            diagnosis = await handshake
            if diagnosis.layer is None and not self._answered(started):
                diagnosis = await examine_banner(
                    self._address, endpoint.port, BANNER_TIMEOUT, icmp=self._answers_icmp()
                )
            if diagnosis.layer is not None and not self._answered(started):
                self.mark_down(diagnosis.layer, diagnosis.reason, tcp_failure=diagnosis.tcp_failure)
        finally:
            if handshake is not None:
                handshake.cancel()

    def _answers_icmp(self) -> bool:
        """Whether ICMP is answered, or not in use."""
        return self._pings_lost < 1 or self.method not in (PingMethod.ICMP, PingMethod.RAW)

    def _answered(self, since: float) -> bool:
        """Whether the open channel delivered a sample after `since`."""
        return self._channel is not None and self._channel.answered_at >= since

    def on_sample(self, sample: Sample, rtt: float, rechecked: Container[str] = ()) -> None:
        if self.method is PingMethod.SSH:
            self.add_ping(rtt)
        self._failures = 0
        self._lost_at = None
        self._commands.extend(sample, self.rules)
        home = self._commands.home
        if home is not None:
            self._pool.note_home(self.node, home.source, home.address)
        self.add_sample(sample, rechecked)
        connection = self._connection
        if connection:
            for command in self._commands.take_due(sample, self.rules):
                task = asyncio.create_task(self._commands.run(command, connection, sample, self.rules.sudo))
                self._command_tasks.add(task)
                task.add_done_callback(self._on_command_done)

    def _on_command_done(self, task: asyncio.Task[None]) -> None:
        self._command_tasks.discard(task)
        if not task.cancelled():
            task.result()


class SshSource:
    """Runs one watcher per node in this process."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._pinger: ping.Pinger | None = None
        self._pinger_tried = False
        self._runs: dict[str, tuple[NodeWatcher, asyncio.Task[None]]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def method(self) -> PingMethod:
        return self._pinger.method if self._pinger else PingMethod.TCP

    @cached_property
    def _batch(self) -> ProbeBatch:
        return ProbeBatch()  # needs a running event loop

    def add(self, node: Node, rules: health.Rules, host: NodeHost) -> MonitoredNode:
        if not node.local and not self._pinger_tried:
            self._pinger_tried = True
            try:
                self._pinger = ping.Pinger.open()
            except PingError as error:
                host.emit(MessageLogged(time.time(), None, str(error)))
        watch = NodeWatcher(node, rules, host, self._pool, self._pinger, self._batch)
        task = asyncio.create_task(self._run(watch))
        self._runs[node.name] = watch, task
        self._tasks.add(task)
        self._batch.enabled = len(self._runs) >= MIN_BATCH_NODES
        return watch

    def remove(self, name: str) -> None:
        watch, task = self._runs.pop(name)
        task.cancel()
        task.add_done_callback(self._tasks.discard)
        watch.stop()
        if self._pinger:
            self._pinger.unwatch(name)

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._tasks.clear()
        self._batch.close()
        if self._pinger:
            self._pinger.close()
            self._pinger = None

    async def _run(self, watch: NodeWatcher) -> None:
        # Stagger the starts, so that a thousand nodes are not resolved in one loop iteration.
        await asyncio.sleep(random.random() * len(self._runs) / 500)  # noqa: S311
        try:
            await watch.run()
        except Exception as error:
            watch.log(f"internal error: {type(error).__name__}: {error}", alarm=True)
            raise


async def read_facts(node: Node, connection: Connection, timeout: float, pool: Pool) -> Facts:
    """Raises SshError, also if the login shell does not run the command."""
    result = await connection.run(probes.facts_command(), timeout=timeout)
    facts = probes.parse_facts(node.name, result.stdout, time.time())
    if not facts.kernel and not facts.memory:
        status = f" (exit status {result.exit_status})" if result.exit_status else ""
        raise ShellError(f"logged in, but the node sent no facts{status}", hint=SHELL_HINT)
    return await _attest(facts, node, connection, pool)


async def _attest(facts: Facts, node: Node, connection: Connection, pool: Pool) -> Facts:
    """Attest an enrolled node. The result belongs to this connection, which a reboot would end."""
    from . import attestation

    if not attestation.is_enrolled(facts.node):
        return _with_attestation(facts, "")
    login = node.for_jobs()
    if login is not node:  # which is the one that may use the TPM
        try:
            connection = await pool.connect(login)
        except SshError as error:
            return _with_attestation(facts, f"{attestation.AttestationStatus.UNREACHABLE}: {error}")
    result = await attestation.attest_node(facts.node, connection, explain=False)
    # The prefix matters: the reason may be the node's own text.
    return _with_attestation(facts, ATTESTED if result.ok else f"{result.status}: {result.why}")


def _with_attestation(facts: Facts, text: str) -> Facts:
    if facts.extra.get("attestation", "") == text:
        return facts
    extra = {**facts.extra, "attestation": text}
    return replace(facts, extra=MappingProxyType({name: value for name, value in extra.items() if value}))
