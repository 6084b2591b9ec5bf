"""The state machine of one monitored node: its connection, samples and pings.

A node is reached through *layers*: ICMP, TCP, sshd's banner, the login and the shell. A node that is down is reported
with the first layer that fails. Samples arrive over a *channel* of its SSH connection.

A lost ping starts a *verification*: first over the open channel, then layer by layer (ICMP, TCP, banner). A lossy link
thus raises no alert, and a dead node is reported within seconds. A connection outlives a stopped sshd, so the port is
tested too.

A *ping-only* host, such as a switch, gets no login. *Facts* are the properties of a node that rarely change. A node is
*enrolled* if its boot is verified with a *quote* from its TPM, which is called *attestation*.

The base class keeps the node's `reach`. It is `pending` until the first attempt has ended. After that it is `up`, or
names the layer that has `failed`. `_host` is the monitor, which is told of each change. The *pool* owns the SSH
connections, and pauses between failed logins. A node's *commands* are its custom checks and slow queries, which run
beside the samples. `SshError.retry` says whether another automatic attempt may help.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Container
from dataclasses import replace
from functools import cached_property, partial
from types import MappingProxyType
from typing import TYPE_CHECKING

from .. import ping
from .._base import platform
from .._base.lookup import get_tcp_failure
from ..errors import HostKeyUnknown, NameServerError, PingError, ProbeError, ResolveError, ShellError, SshError
from ..events import MessageLogged
from ..inventory.gridtui_vars import ATTESTED
from ..model import NETWORK_LAYERS, Facts, Layer, Node, PingMethod, Reach, Sample
from ..ping.layers import Diagnosis, examine_banner, examine_tcp
from ..ssh.shared import InteractiveLoginError
from . import health, probes
from .channel import FIRST_SKIP_DURATION, SHELL_HINT, SKIP_DURATION, ProbeBatch, ProbeChannel
from .commands import INTERVAL, NodeCommands
from .health.triggers import list_ending_metrics
from .state import MonitoredNode, NodeHost

if TYPE_CHECKING:
    from ..ssh import Connection, Endpoint, Pool
    from .memory import NodeMemory
    from .posture_schedule import PostureDigest


def find_failed_layer(error: SshError, method: PingMethod, lost: bool) -> Layer:
    """Return the first layer that failed. `lost` means that pings by `method` get no reply.

    A node that answers neither ICMP nor TCP failed at ICMP. A refused connection is an answer, even if a firewall drops
    pings.
    """
    layer = Layer(error.layer)
    icmp_is_lost = lost and method in (PingMethod.ICMP, PingMethod.RAW)
    was_refused = isinstance(error.__cause__, ConnectionRefusedError)
    if layer is Layer.TCP and icmp_is_lost and not was_refused:
        return Layer.ICMP
    return layer


def find_silent_layer(endpoint: Endpoint | None, rules: health.Rules) -> Layer:
    """Return the layer at which a ping-only host fails that answers neither pings nor checks.

    Behind a jump host, that is TCP, as for a node there. Its parent, which is not pinged, can then be the cause.
    """
    if endpoint and endpoint.jump and rules.checks:
        return Layer.TCP
    return Layer.ICMP


def as_setup_error(error: SshError | None) -> SshError | None:
    """Return `error` if the user must fix it (host key, login, name, login shell).

    Return None if the node may recover by itself.
    """
    if error is None:
        return None
    # An unknown name and an unusable shell are tried again automatically, but need the user too.
    if not error.retry or isinstance(error, ResolveError | ShellError):
        return error
    return None


CHANNEL_TIMEOUT = 0.5
"""Seconds for the open channel to reply after a lost ping, before the banner is tested."""
HANDSHAKE_TIMEOUT = 1.25
"""Seconds for a TCP handshake; a lost SYN is resent after 1 s (RFC 6298).

With the ping interval and timeout, a power loss is detected within 3.25 s.
"""
BANNER_TIMEOUT = 1.5
"""Seconds for sshd to send its banner."""
RECONNECT_GRACE = 3.0
"""Seconds after a lost connection in which one failed attempt is tolerated; sshd restarts faster."""
PORT_INTERVAL = 30.0
"""Seconds between tests of a connected node's SSH port. `ufw limit` allows only five connections in that time."""
PORT_RETRY = 10.0
"""Seconds until the next test after a refusal. The second one in a row counts."""
MAX_INITIAL_LOSSES = 3
"""Lost pings that start a verification although none was ever answered. After that, ICMP is assumed to be filtered."""
MAX_PINGS_LOST = 5
"""Lost pings in a row after which a ping-only host is down.

Nothing else can confirm it, and a busy switch answers pings last.
"""
NO_PING_REPLY = "no reply to ping"
NO_ICMP = "cannot ping: this user may not send ICMP, and TCP gets no reply; fix: see `gridtui doctor`"
WAITING = "the login waits for your answer, here or in another gridtui"
QUESTION_POLL = 1.0
"""Seconds between looks at whether a login waits for the user."""
PROBE_PAUSE = 30.0
"""Seconds before a failed channel is reopened; the cause is the shell, not the network."""
ATTEST_INTERVAL = 60.0
"""Seconds between quotes of an enrolled node."""
FACTS_TIMEOUT = 20.0
MIN_BATCH_NODES = 100
"""The number of nodes from which their samples are always processed in batches."""
_STARTS_PER_SECOND = 500


class NodeWatcher(MonitoredNode):
    """Monitors one node. `run` is its main task; the rest runs in callbacks from the event loop."""

    def __init__(
        self, node: Node, rules: health.Rules, host: NodeHost, pool: Pool, pinger: ping.Pinger | None, batch: ProbeBatch
    ) -> None:
        """All watchers share the `pinger`, which is None if none is open, and the `batch` that processes samples."""
        super().__init__(node, rules, host, PingMethod.LOCAL if node.local else PingMethod.ICMP)
        self._pool = pool
        self._pinger = pinger
        self._batch = batch
        self._loop = asyncio.get_running_loop()
        self._endpoint: Endpoint | None = None
        self._address = ""
        """The resolved address; '' while it is unknown, and for a node that is local or behind a gateway."""
        self._route: str | None = None
        self._route_reach: Reach | None = None
        """The value of `reach` when `_route` was looked up."""
        self._dns_failed = False
        self._connection: Connection | None = None
        self._channel: ProbeChannel | None = None
        self._skip: frozenset[str] = frozenset()
        """The probes that have hung, and that the next channel leaves out."""
        self._retried_at = -math.inf
        """When skipped probes were last tried again, on the event loop's clock."""
        self._refusal: Diagnosis | None = None
        """Set while the node is still connected, but refuses new connections."""
        self._failures = 0
        """Failed attempts to connect, in a row."""
        self._lost_at: float | None = None
        """When the connection was lost, on the loop's clock; None while samples arrive."""
        self._pings_lost = 0
        """Lost pings in a row."""
        self._ping_answered = False
        """Whether any ping was ever answered."""
        self._silent_since = 0.0
        """When a ping-only host last stopped answering pings."""
        self._rechecked_at = 0.0
        """When its checks were last repeated for that reason."""
        self._verification: asyncio.Task[None] | None = None
        self._retry: asyncio.Event | None = None
        """Setting it ends `_wait`."""
        self._early_retry_at = 0.0
        """When a ping reply may next cut short the pause between logins, on the monotonic clock."""
        self._commands = NodeCommands()
        self._command_tasks: set[asyncio.Task[None]] = set()

    @property
    def logins_pending(self) -> bool:
        """Whether other nodes are waiting to log in."""
        return self._pool.has_backlog

    @property
    def route(self) -> str | None:
        """The local address from which the node is reached; see `health.find_lost_routes`.

        It is `health.NO_DNS` if no name server answers, and None if the node has no known address. It is cached until
        reachability changes.
        """
        if self._route_reach is not self.reach:
            self._route_reach = self.reach
            if self._dns_failed:
                self._route = health.NO_DNS
            elif self._address:
                self._route = ping.find_source_address(self._address)
            else:
                self._route = None
        return self._route

    @property
    def answering(self) -> bool:
        """Whether the node's name resolves and its latest ping was not lost."""
        return not self._pings_lost and not self._dns_failed

    @property
    def connection(self) -> Connection | None:
        return self._connection

    def log(self, text: str, alarm: bool = False) -> None:
        """Add a message about this node to the event log."""
        self._host.emit(MessageLogged(time.time(), self.node.name, text, alarm))

    # ---- main task ----

    async def run(self) -> None:
        """Connect, sample and reconnect until cancelled. Failures become the node's status."""
        try:
            await self._locate()
            while self.node.ping_only:  # no login is needed; `_on_ping` judges such a host
                await self._wait(PROBE_PAUSE)
                if self.reach.failed:
                    await self._locate()  # the name may resolve differently now
            while True:
                await self._connect_and_follow()
        finally:
            self.stop()

    async def _connect_and_follow(self) -> None:
        """Try once to log in. If that works, read samples until the connection ends."""
        try:
            self._connection = await self._connect()
        except SshError as error:
            await self._on_connect_error(error)
            endpoint = self._endpoint
            # If `endpoint.host` differs from our address, it is a name, and it may have another address by now.
            # A node behind a gateway (`jump`) is not resolved by this machine.
            if endpoint and not endpoint.jump and self._address != endpoint.host:
                await self._locate()
            return

        try:
            await self._follow(self._connection)
        finally:
            self._connection = None

    async def _connect(self) -> Connection:
        """Log in. Raises SshError.

        A login may wait for the user's answer, such as a password, without end. The node must not seem to be up
        meanwhile, so a timer checks regularly whether the login is waiting.
        """
        timer: asyncio.TimerHandle

        def poll() -> None:
            nonlocal timer
            timer = self._loop.call_later(QUESTION_POLL, poll)
            self._report_open_question()

        timer = self._loop.call_later(QUESTION_POLL, poll)
        try:
            return await self._pool.connect(self.node)
        finally:
            timer.cancel()

    def _report_open_question(self) -> None:
        """If the login waits for the user, show that in the node's status, unless the node is down anyway."""
        # This method itself marks a waiting node as failed at LOGIN. So only another layer shows a real outage.
        is_down_anyway = self.reach.failed not in (None, Layer.LOGIN) and self._pings_lost > 0
        if is_down_anyway or not self._pool.waits_for_user(self.node):
            return
        if not self.reach.pending:
            self._mark_needs_login(InteractiveLoginError(WAITING))
        elif self.reach.error != WAITING:
            self._postpone_first_login(WAITING)

    def _postpone_first_login(self, reason: str, setup_error: SshError | None = None) -> None:
        """Show that the first login waits for the user's answer. That raises no alert: the node stays pending."""
        self.setup_error = setup_error
        self.reach = replace(self.reach, error=reason, needs_login=True)
        self._host.on_change(self)

    def _mark_needs_login(self, error: SshError) -> None:
        """Mark the node as down because its login needs the user.

        If the node has stopped answering pings meanwhile, report that instead, because a login could not help.
        """
        if self._ping_answered and self._pings_lost >= MAX_PINGS_LOST:
            self.mark_down(Layer.ICMP, NO_PING_REPLY)
        else:
            self.mark_down(Layer.LOGIN, str(error), setup_error=error, needs_login=True)

    def stop(self) -> None:
        """End sampling at once; cancelling `run` takes effect later."""
        if self._verification:
            self._verification.cancel()
        for task in self._command_tasks:
            task.cancel()
        if self._channel:
            self._channel.close()

    def update(self, node: Node, rules: health.Rules) -> None:
        """Adopt a changed node that has the same login, and apply its new intervals at once."""
        before = self.node
        super().update(node, rules)
        if node.ping_interval != before.ping_interval:
            self._start_pings()
        if node.interval != before.interval and self._channel:
            self._channel.reschedule()

    def restore(self, memory: NodeMemory | None, posture: PostureDigest | None) -> None:
        """Continue from what an earlier process knew about the node. Its commands all run again."""
        super().restore(memory, posture)
        stored_commands = memory.counters.get("commands") if memory else None
        self._commands = NodeCommands(stored_commands)
        self._commands.expire()  # makes them due; the stored results only serve for comparison

    def describe_commands(self) -> object:
        """Return the results of the node's custom checks and queries as JSON, for storing them."""
        return self._commands.to_json()

    def drop_unmeasured(self, keys: Container[str]) -> None:
        """End the problems in `keys` that are no longer measured, including those of removed GPUs and file systems."""
        super().drop_unmeasured(keys)
        self._commands.forget_removed(keys)

    def retry(self) -> None:
        """Reconnect now, even after a rejected login, and test the node's URLs and ports again."""
        self._commands.repeat_outside_checks(older_than=time.time())
        self._pool.forget(self.node)  # clears its back-off, its rejected login and its cached route
        self._end_waiting()

    def _end_waiting(self) -> None:
        """End the pause before the next attempt, whether the pool or this watcher is waiting."""
        self.wake()
        if self._retry:
            self._retry.set()

    def wake(self) -> None:
        """End the pool's pause before the next attempt to connect."""
        self._pool.wake(self.node)

    def refresh(self) -> None:
        """Take a full sample soon, if the node is connected. Also test its URLs, ports and containers again."""
        now = time.time()
        self._commands.repeat_outside_checks(older_than=now)
        self._commands.recheck_containers(now)
        if self._channel:
            self._channel.refresh()

    def on_resume(self) -> None:
        """After a suspend of this machine, test the connection instead of timing it out. Measure everything again."""
        self._commands.expire()
        self.wake()
        self._pings_lost = 0
        if self._channel:
            self._channel.reset_timeout()
            self._channel.refresh()  # asks for a full sample

    async def _locate(self) -> None:
        """Resolve the address and start pinging, unless the node is local or behind a gateway.

        While that fails, the node is marked as down, and this keeps trying.
        """
        if self.node.local:
            return
        while True:
            try:
                self._endpoint = await self._pool.locate(self.node)
                is_behind_gateway = self._endpoint.jump
                # A ping-only host has no samples, so it is pinged directly even if it has a gateway.
                if is_behind_gateway and not self.node.ping_only:
                    self.method = PingMethod.SSH  # it cannot be pinged, so its samples serve as pings
                    return
                self._address, _ = await ping.resolve_address(self._endpoint.host, port=self._endpoint.port)
                break
            except SshError as error:
                self._dns_failed = isinstance(error, NameServerError)
                self.mark_down(Layer(error.layer), str(error), as_setup_error(error))
                await self._wait(PROBE_PAUSE)
        self._dns_failed = False
        # Fill the cache of the property `route`.
        self._route = ping.find_source_address(self._address)
        self._route_reach = self.reach
        self._start_pings()

    def _start_pings(self) -> None:
        """Ping the node regularly from now on, if there is a pinger and the address is known."""
        pinger = self._pinger
        if pinger is None or not self._endpoint or not self._address:
            return
        self.method = pinger.method
        intervals = self._host.intervals
        interval = self.node.ping_interval or intervals.ping
        timeout = intervals.ping_timeout
        port = self._endpoint.port
        # With `_together`, the pings of a small fleet are sent in one burst, so that the event loop wakes less often.
        pinger.watch(self.node.name, self._address, interval, timeout, self._on_ping, port, _together=True)

    def _are_pings_lost(self) -> bool:
        """Whether the node ignores pings. One loss may be chance. A node that was silent stays so until it replies."""
        last_state = self.last_state
        was_silent = last_state is not None and last_state.verdict.layer is Layer.ICMP
        return self._pings_lost >= 2 or (was_silent and not self._ping_answered)

    async def _on_connect_error(self, error: SshError) -> None:
        """Mark the node as down, unless this may be a short restart of sshd. Wait if another attempt is pointless."""
        self._failures += 1
        now = self._loop.time()
        if self._lost_at is None:
            self._lost_at = now

        is_interactive = isinstance(error, InteractiveLoginError)  # it needs a password, a code or a passphrase
        has_new_key = isinstance(error, HostKeyUnknown) and error.new_key  # the user only has to trust the host key
        may_be_restart = self.reach.up and self._failures == 1 and now - self._lost_at < RECONNECT_GRACE
        if has_new_key and self.reach.pending and self._host.asks_about_host_keys:
            self._postpone_first_login(str(error), setup_error=error)
        elif is_interactive or has_new_key:
            self._mark_needs_login(error)
        elif not (may_be_restart and error.retry):
            layer = find_failed_layer(error, self.method, lost=self._are_pings_lost())
            self.mark_down(layer, str(error), as_setup_error(error), tcp_failure=get_tcp_failure(error))

        if error.retry:
            return  # the pool pauses before the next attempt
        if is_interactive:
            # The user may log in with OpenSSH meanwhile, and leave a master connection that we can share. The pool's
            # next attempt only looks for such a connection, and does not try to log in again.
            await self._wait(PROBE_PAUSE)
        else:
            await self._wait(None)  # until the user asks for a retry

    async def _follow(self, connection: Connection) -> None:
        """Read facts and samples over one connection until it ends."""
        facts_task = asyncio.create_task(self._load_facts(connection))
        port_task = asyncio.create_task(self._watch_port())
        self._skip = frozenset()
        try:
            while connection.is_open:
                is_usable = await self._follow_channel(connection)
                if not is_usable:
                    break
            # `_on_connect_error` uses these two to tolerate a short restart of sshd.
            self._lost_at = self._loop.time()
            self._failures = 0
        finally:
            facts_task.cancel()
            port_task.cancel()
            self._refusal = None
            if self.facts and "attestation" in self.facts.extra:  # no longer valid: the node may be rebooting
                self.set_facts(_with_attestation(self.facts, ""))

    async def _follow_channel(self, connection: Connection) -> bool:
        """Read samples over one new channel until it ends. Return False if the connection itself has failed."""
        has_just_retried = self._loop.time() - self._retried_at < SKIP_DURATION
        skip_duration = SKIP_DURATION if has_just_retried else FIRST_SKIP_DURATION
        channel = ProbeChannel(self, self._host.intervals, self._skip, self._batch, skip_duration)
        self._channel = channel
        try:
            await channel.follow(connection)
            # The channel ends without an error only when it is time to try the skipped probes again.
            self._skip = frozenset()
            self._retried_at = self._loop.time()
        except ShellError as error:
            self.mark_down(Layer.SHELL, str(error), setup_error=error)
            await self._wait(PROBE_PAUSE, connection)
        except SshError:
            return False
        except ProbeError as error:
            await self._on_probe_error(error, channel.hung_probes, connection)
        finally:
            channel.close()
            self._channel = None
        return True

    async def _on_probe_error(self, error: ProbeError, hung_probes: frozenset[str], connection: Connection) -> None:
        """Handle an invalid or overdue reply: continue at once without the probes that hung, or else pause."""
        if self.reach.failed in NETWORK_LAYERS:  # a network failure that is already reported
            await self._wait(PROBE_PAUSE, connection)
        elif hung_probes:
            self._skip |= hung_probes
            names = ", ".join(sorted(hung_probes))
            self.log(f"{error}; continuing without {names}", alarm=True)
        else:
            self.log(str(error), alarm=True)
            self.mark_down(Layer.SHELL, str(error))
            await self._wait(PROBE_PAUSE, connection)

    async def _watch_port(self) -> None:
        """Keep `_refusal` up to date, until cancelled. sshd does not see these handshakes, which stay half open."""
        if self._endpoint is None or not self._address or not platform.LINUX:
            return
        test_port = partial(examine_tcp, self._address, self._endpoint.port, HANDSHAKE_TIMEOUT, self._answers_icmp)
        if (await test_port()).is_refused:
            return  # the login has come another way, as through OpenSSH's master connection or from a BindAddress

        was_refused = False
        while True:
            await asyncio.sleep(PORT_RETRY if was_refused else PORT_INTERVAL)
            diagnosis = await test_port()
            if diagnosis.is_refused:
                self._refusal = diagnosis if was_refused else None
                was_refused = True
            elif diagnosis.layer is None:  # a lost handshake shows nothing
                self._refusal = None
                was_refused = False

    async def _load_facts(self, connection: Connection) -> None:
        """Read the node's facts. If it can be attested, repeat that until cancelled, and log each change."""
        try:
            facts = await read_facts(self.node, connection, FACTS_TIMEOUT, self._pool)
        except SshError as error:
            self.log(f"cannot read facts: {error}")
            return
        self.set_facts(facts)

        # `facts.extra["attestation"]` exists only for an enrolled node. It is `ATTESTED`, or says what is wrong.
        # Any other node that has tpm2-tools may be enrolled later, so the loop runs for it too.
        logged_result = ATTESTED  # a success needs no message at first
        while "attestation" in facts.extra or "tpm2-tools" in facts.capabilities:
            result = facts.extra.get("attestation", ATTESTED)
            if result != logged_result:
                logged_result = result
                self.log(f"attestation: {result}", alarm=result != ATTESTED)
            await asyncio.sleep(ATTEST_INTERVAL)
            facts = await _attest(facts, self.node, connection, self._pool)
            if facts != self.facts:
                self.set_facts(facts)

    async def _wait(self, seconds: float | None, connection: Connection | None = None) -> None:
        """Wait for a retry, for `seconds` (None is for ever), or until `connection` closes."""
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

    def _on_ping(self, _node_name: str, rtt: float | None) -> None:
        """Handle the result of one ping: its round trip in seconds, or None if it was lost."""
        self.add_ping(rtt)
        if self.node.ping_only:
            self._evaluate_ping(rtt)
        elif rtt is None:
            self._pings_lost += 1
            # If no ping was ever answered, ICMP is probably filtered, and further losses mean nothing.
            if self._ping_answered or self._pings_lost <= MAX_INITIAL_LOSSES:
                self.verify_reach()
            if self._ping_answered and self._pings_lost == MAX_PINGS_LOST:
                self._note_silence()
        else:
            is_back = self._pings_lost > 0
            self._ping_answered = True
            self._pings_lost = 0
            if self.reach.failed in NETWORK_LAYERS:
                self._retry_early(is_back)

    def _note_silence(self) -> None:
        """Record that a node no longer answers pings, if only its sshd or login had failed so far.

        The next attempt to log in would show that too, but may be a minute away, or may wait for the user.
        """
        uses_icmp = self.method in (PingMethod.ICMP, PingMethod.RAW)
        awaits_trust = self.reach.pending and self.setup_error is not None  # its host key is unknown
        if uses_icmp and (awaits_trust or self.reach.failed not in (None, Layer.ICMP)):
            self.mark_down(Layer.ICMP, NO_PING_REPLY)

    def _retry_early(self, is_back: bool) -> None:
        """Log in sooner to a node that is down but answers pings. `is_back` says that it has just begun to answer.

        A booting node answers pings before sshd listens, so later replies also cause attempts. Those are throttled,
        because a thousand nodes that refuse for good must not fill a core.
        """
        if is_back:
            self._end_waiting()
        elif time.monotonic() >= self._early_retry_at:
            self._end_waiting()
            # All nodes share this throttle, which gives out the next free time.
            self._early_retry_at = self._pool.logins.throttle.reserve_retry()

    def _evaluate_ping(self, rtt: float | None) -> None:
        """Judge a ping-only host by its checks, and by the result of one more ping. None means that it was lost."""
        now = time.time()
        if rtt is None:
            self._pings_lost += 1
        else:
            self._pings_lost = 0
            self._ping_answered = True
        if self._ping_answered and self._pings_lost == 1:
            self._silent_since = now
        # Only a check can now tell whether the host is there, so its interval must not delay the answer.
        is_recheck_due = self._pings_lost == 2 or now - self._rechecked_at > INTERVAL
        if self._pings_lost >= 2 and is_recheck_due:
            self._rechecked_at = now
            self._commands.repeat_outside_checks(older_than=max(self._silent_since, now - INTERVAL))

        # A host that ignores pings is up as long as it answers a check. An answer from before it fell silent is void.
        has_answered_check = rtt is None and self._commands.has_reached_node(since=self._silent_since)
        is_up = rtt is not None or has_answered_check
        if is_up and self.reach.failed:
            self._commands.forget_outage(keep_answers=has_answered_check)
        checks = self._follow_checks(now)
        if is_up:
            self.mark_answering(checks)
            return

        awaits_first_answer = checks is not None and checks.parts["pending"] and not self._ping_answered
        if self._pings_lost < MAX_PINGS_LOST or awaits_first_answer:
            return
        if self.method is PingMethod.TCP and not self._ping_answered:  # TCP stands in where ICMP may not be sent
            self.mark_unknown(NO_ICMP)  # the host may be up, and just ignore TCP
        else:
            layer = find_silent_layer(self._endpoint, self.rules)
            self.mark_down(layer, self._commands.explain_silence(NO_PING_REPLY))

    def _follow_checks(self, now: float) -> Sample | None:
        """Start the due checks of a ping-only host, and return their latest results; None if it has no checks."""
        checks = self._commands.build_sample(self.node.name, self.rules, now)
        if not self.rules.checks:
            return None
        self._start_commands(checks, connection=None)
        return checks

    def verify_reach(self) -> None:
        """Start a verification of a node that counts as up, unless one is running."""
        if self.reach.up and self._verification is None and not self.node.ping_only:
            self._verification = asyncio.create_task(self._verify())
            self._verification.add_done_callback(self._on_verified)

    def _on_verified(self, task: asyncio.Task[None]) -> None:
        """Allow the next verification, now that this one has ended."""
        self._verification = None
        if not task.cancelled():
            task.result()  # passes an unexpected exception on to the event loop

    async def _verify(self) -> None:
        """Mark the node as down, unless it answers on the open channel, or sshd accepts a connection and greets.

        The channel is asked while a TCP handshake is already under way. If it replies, the banner is not tested.
        """
        endpoint = self._endpoint
        started = self._loop.time()
        handshake: asyncio.Task[Diagnosis] | None = None
        if endpoint is not None and self._address:
            slowest_trip = self.trips().max or 0.0
            timeout = HANDSHAKE_TIMEOUT + min(1.0, slowest_trip)  # allow an extra round trip for a distant node
            # `examine_tcp` calls `_answers_icmp` after a failed handshake, to choose between the layers ICMP and TCP.
            handshake = asyncio.create_task(examine_tcp(self._address, endpoint.port, timeout, self._answers_icmp))

        try:
            if self._channel:
                self._channel.request_now()
                await asyncio.sleep(CHANNEL_TIMEOUT)
            if self._has_answered(started) or not self.reach.up:
                return  # the node is alive, or has been marked as down meanwhile
            if handshake is None or endpoint is None:
                return  # the node is local or behind a gateway, so nothing else can be tested

            # A sample may arrive during each wait, and shows that the node is alive. So check for one after each step.
            diagnosis = await handshake  # its `layer` is the one that failed, or None
            if diagnosis.layer is None and not self._has_answered(started):
                answers_icmp = self._answers_icmp()
                diagnosis = await examine_banner(self._address, endpoint.port, BANNER_TIMEOUT, icmp=answers_icmp)
            if diagnosis.layer is not None and not self._has_answered(started):
                self.mark_down(diagnosis.layer, diagnosis.reason, tcp_failure=diagnosis.tcp_failure)
        finally:
            if handshake is not None:
                handshake.cancel()

    def _answers_icmp(self) -> bool:
        """Whether ICMP is answered, or not in use."""
        return self._pings_lost == 0 or self.method not in (PingMethod.ICMP, PingMethod.RAW)

    def _has_answered(self, since: float) -> bool:
        """Whether the open channel delivered a sample after `since`."""
        return self._channel is not None and self._channel.answered_at >= since

    def list_ending_metrics(self) -> list[str]:
        """Return the metrics of the problems that the next sample may end."""
        if not self.state.verdict.reasons:  # only a quick test
            return []
        return list_ending_metrics(self.state.levels, self.rules)

    def on_sample(self, sample: Sample, rtt: float, rechecked: Container[str] = ()) -> None:
        """Record a sample that arrived `rtt` seconds after its request, and start the commands that are due.

        `rechecked` has the metrics that were measured again after an action on the node.
        """
        if self.method is PingMethod.SSH:  # behind a gateway, the samples serve as pings
            self.add_ping(rtt)
        self._failures = 0
        self._lost_at = None
        if self._refusal:  # it is down for everyone else, and all must see the same problem
            self.mark_down(Layer.TCP, self._refusal.reason, tcp_failure=self._refusal.tcp_failure)
            return

        if self.reach.failed:
            self._commands.forget_outage()
        self._commands.extend(sample, self.rules)  # adds their latest results to the sample
        # The pool notes which file system has the login's home directory, so that it can explain a login that hangs.
        home = self._commands.home
        if home is not None:
            self._pool.note_home(self.node, home.source, home.address)
        self.add_sample(sample, rechecked)
        for metric in self.list_ending_metrics():
            self._commands.expire_query(metric)

        if self._connection:
            self._start_commands(sample, self._connection)

    def _start_commands(self, sample: Sample, connection: Connection | None) -> None:
        """Start the commands that are due. A ping-only host has no `connection`."""
        for command in self._commands.take_due(sample, self.rules):
            if connection and command.needs_login:
                run = self._commands.run(command, connection, sample, self.rules.sudo)
            else:
                run = self._commands.run_without_login(command, self.node, self._pool, sample)
            task = asyncio.create_task(run)
            self._command_tasks.add(task)
            task.add_done_callback(self._on_command_done)

    def _on_command_done(self, task: asyncio.Task[None]) -> None:
        self._command_tasks.discard(task)
        if not task.cancelled():
            task.result()  # passes an unexpected exception on to the event loop


class SshSource:
    """The `NodeSource` that runs one watcher per node in this process."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._pinger: ping.Pinger | None = None
        self._pinger_tried = False
        self._runs: dict[str, tuple[NodeWatcher, asyncio.Task[None]]] = {}
        """The watcher of each node, and its main task."""
        self._tasks: set[asyncio.Task[None]] = set()
        """The main tasks, including those of removed nodes that have not ended yet."""

    @property
    def method(self) -> PingMethod:
        """How round trips are measured."""
        return self._pinger.method if self._pinger else PingMethod.TCP

    @cached_property
    def _batch(self) -> ProbeBatch:
        return ProbeBatch()  # needs a running event loop

    def add(self, node: Node, rules: health.Rules, host: NodeHost) -> MonitoredNode:
        """Start a watcher for a node, and return it. The first remote node opens the pinger that all of them share."""
        if not node.local and not self._pinger_tried:
            self._pinger_tried = True
            try:
                self._pinger = ping.Pinger.open()
            except PingError as error:
                host.emit(MessageLogged(time.time(), node=None, text=str(error)))

        watch = NodeWatcher(node, rules, host, self._pool, self._pinger, self._batch)
        task = asyncio.create_task(self._run(watch))
        self._runs[node.name] = watch, task
        self._tasks.add(task)
        self._batch.enabled = len(self._runs) >= MIN_BATCH_NODES
        return watch

    def remove(self, name: str) -> None:
        """Stop the watcher of a node, and its pings."""
        watch, task = self._runs.pop(name)
        task.cancel()
        task.add_done_callback(self._tasks.discard)
        watch.stop()
        if self._pinger:
            self._pinger.unwatch(name)

    async def close(self) -> None:
        """Stop all watchers, and wait for them to end."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._tasks.clear()
        self._batch.close()
        if self._pinger:
            self._pinger.close()
            self._pinger = None

    async def _run(self, watch: NodeWatcher) -> None:
        """Run a watcher, and log the bug if it fails."""
        # Stagger the starts, so that a thousand nodes are not resolved in one loop iteration.
        await asyncio.sleep(random.random() * len(self._runs) / _STARTS_PER_SECOND)  # noqa: S311
        try:
            await watch.run()
        except Exception as error:
            watch.log(f"internal error: {type(error).__name__}: {error}", alarm=True)
            raise


async def read_facts(node: Node, connection: Connection, timeout: float, pool: Pool) -> Facts:
    """Read a node's facts, and attest the node if it is enrolled.

    Raises SshError, also if the login shell does not run the command.
    """
    result = await connection.run(probes.facts_command(), timeout=timeout)
    facts = probes.parse_facts(node.name, result.stdout, time.time())
    if not facts.kernel and not facts.memory:  # every Linux machine reports these, so the command has not run
        status = f" (exit status {result.exit_status})" if result.exit_status else ""
        raise ShellError(f"logged in, but the node sent no facts{status}", hint=SHELL_HINT)
    return await _attest(facts, node, connection, pool)


async def _attest(facts: Facts, node: Node, connection: Connection, pool: Pool) -> Facts:
    """Return the facts with the result of a new attestation; without a result if the node is not enrolled.

    The result is valid as long as this connection, which a reboot would end.
    """
    from . import attestation

    if not attestation.is_enrolled(facts.node):
        return _with_attestation(facts, "")

    # The account that runs jobs is the one that may use the TPM. If it differs from ours, it needs its own connection.
    job_login = node.for_jobs()
    if job_login is not node:
        try:
            connection = await pool.connect(job_login)
        except SshError as error:
            return _with_attestation(facts, f"{attestation.AttestationStatus.UNREACHABLE}: {error}")

    result = await attestation.attest_node(facts.node, connection, explain=False)
    if result.ok:
        return _with_attestation(facts, ATTESTED)
    # The reason may be the node's own text. The status before it keeps that from ever being equal to `ATTESTED`.
    return _with_attestation(facts, f"{result.status}: {result.why}")


def _with_attestation(facts: Facts, text: str) -> Facts:
    """Return the facts with `text` as the result of the attestation. '' removes the result."""
    if facts.extra.get("attestation", "") == text:
        return facts
    extra = {**facts.extra, "attestation": text}
    return replace(facts, extra=MappingProxyType({name: value for name, value in extra.items() if value}))
