"""The state machine of one monitored node: its connection, samples and pings.

A lost ping starts a verification: first over the open channel, then layer by layer (ICMP, TCP, banner). A lossy link thus raises no alert,
and a dead node is reported within seconds.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Protocol

from .. import health, ping, probes
from ..errors import NameServerError, ProbeError, ResolveError, ShellError, SshError
from ..events import Event, FactsReceived, MessageLogged, NodeRebooted
from ..model import Facts, Layer, Node, PingMethod, Reach, RoundTrips, Sample, Status, Verdict
from .channel import SHELL_HINT, ProbeChannel
from .history import MetricBuffer, PingBuffer

if TYPE_CHECKING:
    from ..settings import Intervals
    from ..ssh import Connection, Endpoint, Pool


class _MergedMetrics(Mapping[str, float]):
    """Ping and sample metrics as one mapping. Avoids a copy for every sample of every node."""

    __slots__ = ("_sampled", "_trips")

    def __init__(self, trips: dict[str, float], sampled: Mapping[str, float]) -> None:
        self._trips = trips
        self._sampled = sampled

    def __getitem__(self, name: str) -> float:
        return self._trips[name] if name in self._trips else self._sampled[name]

    def get(self, name: str, default: Any = None) -> Any:
        value = self._trips.get(name)
        return self._sampled.get(name, default) if value is None else value

    def __iter__(self) -> Iterator[str]:
        yield from self._trips
        yield from self._sampled

    def __len__(self) -> int:
        return len(self._trips) + len(self._sampled)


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


def trip_metrics(trips: RoundTrips) -> dict[str, float]:
    """Return the known ping metrics: times in seconds, `loss` in percent."""
    values = {
        "rtt": trips.last,
        "rtt.min": trips.min,
        "rtt.avg": trips.avg,
        "rtt.max": trips.max,
        "jitter": trips.jitter,
        "loss": trips.loss if trips.sent else None,
    }
    return {name: value for name, value in values.items() if value is not None}


PING_WINDOW = 60
"""Pings used for statistics: one minute at the default interval."""
CHANNEL_TIMEOUT = 0.5
"""Seconds for the open channel to reply after a lost ping, before the banner is tested."""
HANDSHAKE_TIMEOUT = 1.25
"""Seconds; a lost SYN is resent after 1 s (RFC 6298). With the ping interval and timeout, a power loss is detected within 3.25 s."""
BANNER_TIMEOUT = 1.5
RECONNECT_GRACE = 3.0
"""Seconds after a lost connection in which one failed attempt is tolerated; sshd restarts faster."""
MAX_INITIAL_LOSSES = 3
"""Lost pings that start a verification although none was ever answered. After that, ICMP is assumed to be filtered."""
PROBE_PAUSE = 30.0
"""Seconds before a failed channel is reopened; the cause is the shell, not the network."""
FACTS_TIMEOUT = 20.0
GAP_MARGIN = 3.0
"""Seconds, beyond three intervals and a timeout, before late values count as a gap."""
_NETWORK_LAYERS = (Layer.ICMP, Layer.TCP)
"""After a failure at these layers, a ping reply suggests that the node is back."""


class WatcherHost(Protocol):
    """The part of `Monitor` that a watcher uses."""

    pool: Pool
    pinger: ping.Pinger | None
    intervals: Intervals
    skew: float
    """Seconds that the controller's clock is behind most nodes; 0 if it is correct."""

    def emit(self, event: Event) -> None: ...
    def on_change(self, watch: NodeWatcher) -> None:
        """Handle a change of the node's status and possibly its verdict."""


class NodeWatcher:
    """Monitors one node. `run` is its main task; the rest runs in callbacks from the event loop."""

    def __init__(self, node: Node, rules: health.Rules, host: WatcherHost) -> None:
        self.node = node
        self.rules = rules
        self.method = PingMethod.LOCAL if node.local else PingMethod.ICMP
        self.ring = PingBuffer()
        """For plots; statistics use `_recent`."""
        self.history = MetricBuffer()
        self.facts: Facts | None = None
        self.sample: Sample | None = None
        self._last_ping_at = now = time.time()
        self.reach = Reach(time=now, pending=True, method=self.method)
        self.state = health.evaluate(
            health.HealthState.blank(node.name, now), health.Observation(reach=self.reach, time=now), rules
        )
        self.published: Verdict = self.state.verdict
        """The verdict with blame and mutes applied; set by `Monitor`."""
        self._recent = ping.RoundTripRing(PING_WINDOW)
        self._host = host
        self._loop = asyncio.get_running_loop()
        self._endpoint: Endpoint | None = None
        self._address = ""
        self._route: str | None = None
        self._route_known = False
        self._dns_failed = False
        self._connection: Connection | None = None
        self._channel: ProbeChannel | None = None
        self._skip: frozenset[str] = frozenset()
        self._failures = 0
        self._lost_at: float | None = None
        self._pings_lost = 0
        self._ping_answered = False
        self._verification: asyncio.Task[None] | None = None
        self._retry = asyncio.Event()

    def status(self) -> Status:
        return Status(self.node, self.reach, self.trips(), self.published, self.sample, self.facts)

    def trips(self) -> RoundTrips:
        return self._recent.trips(self.method)

    def echoes(self) -> Sequence[float]:
        """Return recent round trips, oldest first: infinite if lost, NaN if not sent (during a suspend, for example)."""
        return self.ring.values(self._count_unsent())

    def _count_unsent(self) -> int:
        if self.node.local:
            return 0
        by_samples = self.method is PingMethod.SSH
        every = self._sample_interval if by_samples else self.node.ping_interval or self._host.intervals.ping
        return self._count_missed(self._last_ping_at, every)

    @property
    def _sample_interval(self) -> float:
        return self.node.interval or self._host.intervals.fast

    def _count_missed(self, since: float, every: float) -> int:
        """Count the values missed since a time. Uses the wall clock, which keeps running during a suspend."""
        pause = time.time() - since
        return int(pause / every) - 1 if pause > self._host.intervals.ping_timeout + 3 * every + GAP_MARGIN else 0

    @property
    def logins_pending(self) -> bool:
        return self._host.pool.has_backlog

    @property
    def route(self) -> str | None:
        """The route as defined by `health.find_lost_routes`, cached until reachability changes."""
        if not self._route_known:
            self._route_known = True
            self._route = (
                health.NO_DNS
                if self._dns_failed
                else ping.find_source_address(self._address)
                if self._address
                else None
            )
        return self._route

    @property
    def silent(self) -> bool:
        """Whether the node is down and answers neither ping nor TCP."""
        return self.state.verdict.layer in _NETWORK_LAYERS and not self.answering

    @property
    def answering(self) -> bool:
        """Whether the latest ping was answered, or the node is not pinged."""
        return not self._pings_lost and not self._dns_failed

    @property
    def connection(self) -> Connection | None:
        return self._connection

    # ---- main task ----

    async def run(self) -> None:
        """Connect, sample and reconnect until cancelled. Failures become the node's status."""
        try:
            await self._locate()
            while True:
                try:
                    self._connection = await self._host.pool.connect(self.node)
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

    def stop(self) -> None:
        """End sampling at once; cancelling `run` takes effect later."""
        if self._verification:
            self._verification.cancel()
        if self._channel:
            self._channel.close()

    def update(self, node: Node, rules: health.Rules) -> None:
        """Adopt a changed node that has the same login."""
        before, self.node, self.rules = self.node, node, rules
        self.state = replace(self.state, verdict=replace(self.state.verdict, maintenance=node.maintenance))
        if node.ping_interval != before.ping_interval:
            self._start_pings()
        if node.interval != before.interval and self._channel:
            self._channel.reschedule()
        self._host.on_change(self)

    def retry(self) -> None:
        """Reconnect now, even after a rejected login."""
        self._host.pool.forget(self.node)
        self._host.pool.wake(self.node)
        self._retry.set()

    def refresh(self) -> None:
        """Take a full sample soon, if the node is connected."""
        if self._channel:
            self._channel.refresh()

    def on_resume(self) -> None:
        """After a suspend of the controller, test the connection instead of timing it out."""
        self._pings_lost = 0
        if self._channel:
            self._channel.reset_timeout()

    async def _locate(self) -> None:
        """Resolve the address and start pinging, unless the node is local or behind a gateway."""
        if self.node.local:
            return
        while True:
            try:
                self._endpoint = await self._host.pool.locate(self.node)
                if self._endpoint.jump:
                    self.method = PingMethod.SSH
                    return
                self._address, _ = await ping.resolve_address(self._endpoint.host)
                break
            except SshError as error:
                self._dns_failed = isinstance(error, NameServerError)
                self._mark_down(Layer(error.layer), str(error))
                await self._wait(PROBE_PAUSE)
        self._dns_failed = False
        self._route, self._route_known = ping.find_source_address(self._address), True
        self._start_pings()

    def _start_pings(self) -> None:
        pinger = self._host.pinger
        if pinger is not None and self._endpoint and self._address:
            self.method = pinger.method
            intervals = self._host.intervals
            every = self.node.ping_interval or intervals.ping
            pinger.watch(
                self.node.name, self._address, every, intervals.ping_timeout, self._on_ping, self._endpoint.port
            )

    async def _on_connect_error(self, error: SshError) -> None:
        self._failures += 1
        now = self._loop.time()
        if self._lost_at is None:
            self._lost_at = now
        confirmed = self._failures >= 2 or now - self._lost_at >= RECONNECT_GRACE or not self.reach.up
        if confirmed or not error.retry:
            self._mark_down(find_failed_layer(error, self.method, self._pings_lost >= 2), str(error))
        if not error.retry:
            await self._wait(None)

    async def _follow(self, connection: Connection) -> None:
        """Read samples over one connection until it ends."""
        facts = asyncio.create_task(self._load_facts(connection))
        self._skip = frozenset()
        try:
            while connection.is_open:
                channel = self._channel = ProbeChannel(self, self._host.intervals, self._skip)
                try:
                    await channel.follow(connection)
                    self._skip = frozenset()
                except ShellError as error:
                    self._mark_down(Layer.SHELL, str(error))
                    await self._wait(PROBE_PAUSE, connection)
                except SshError:
                    break
                except ProbeError as error:
                    if self.reach.failed in _NETWORK_LAYERS:  # a network failure that is already reported
                        await self._wait(PROBE_PAUSE, connection)
                        continue
                    self._skip |= channel.hung_probes
                    text = str(error)
                    if channel.hung_probes:
                        text += f"; continuing without {', '.join(sorted(channel.hung_probes))}"
                    self._host.emit(MessageLogged(time.time(), self.node.name, text, alarm=True))
                    if not channel.hung_probes:
                        self._mark_down(Layer.SHELL, text)
                        await self._wait(PROBE_PAUSE, connection)
                finally:
                    channel.close()
                    self._channel = None
            self._lost_at = self._loop.time()
            self._failures = 0
        finally:
            facts.cancel()

    async def _load_facts(self, connection: Connection) -> None:
        try:
            self.facts = await read_facts(self.node, connection, FACTS_TIMEOUT)
        except SshError as error:
            self._host.emit(MessageLogged(time.time(), self.node.name, f"cannot read facts: {error}"))
            return
        self._host.emit(FactsReceived(self.node.name, self.facts))
        self._host.on_change(self)

    async def _wait(self, seconds: float | None, connection: Connection | None = None) -> None:
        """Wait for a retry, for `seconds`, or until `connection` closes."""
        self._retry.clear()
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
        self._add(rtt)
        if rtt is not None:
            self._ping_answered = True
            self._pings_lost = 0
            if self.reach.failed in _NETWORK_LAYERS:
                self._host.pool.wake(self.node)
                self._retry.set()
            return
        self._pings_lost += 1
        if self._ping_answered or self._pings_lost <= MAX_INITIAL_LOSSES:
            self.verify_reach()

    def _add(self, rtt: float | None) -> None:
        self.ring.add_gap(self._count_unsent())
        self._last_ping_at = time.time()
        self.ring.add(rtt)
        self._recent.add(rtt)

    def verify_reach(self) -> None:
        if self.reach.up and self._verification is None:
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
        handshake: asyncio.Task[tuple[Layer | None, str]] | None = None
        if endpoint is not None and self._address:
            # Allow an extra round trip for a distant node.
            timeout = HANDSHAKE_TIMEOUT + min(1.0, self.trips().max or 0.0)
            handshake = asyncio.create_task(
                ping.diagnose_tcp(self._address, endpoint.port, timeout, self._answers_icmp)
            )
        try:
            if channel := self._channel:
                channel.request_now()
                await asyncio.sleep(CHANNEL_TIMEOUT)
            if self._answered(started) or handshake is None or endpoint is None or not self.reach.up:
                return
            layer, reason = await handshake
            if layer is None and not self._answered(started):
                layer, reason = await ping.diagnose(
                    self._address, endpoint.port, BANNER_TIMEOUT, icmp=self._answers_icmp()
                )
            if layer is not None and not self._answered(started):
                self._mark_down(layer, reason)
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
        previous = self.sample
        if previous and previous.boot_id and sample.boot_id and previous.boot_id != sample.boot_id:
            self._host.emit(NodeRebooted(sample.time, self.node.name))
        if self.method is PingMethod.SSH:
            self._add(rtt)
        self.sample = sample
        if previous and self.reach.up:  # while down, each failed attempt already added a gap
            self.history.add_gap(self._count_missed(previous.time, self._sample_interval))
        self.history.add(sample.metrics)
        self._failures = 0
        self._lost_at = None
        if not self.reach.up:
            # Pings lost during the outage must not raise a loss alert.
            self._recent = ping.RoundTripRing(PING_WINDOW)
            self.reach = Reach(sample.time, method=self.method)
            self._route_known = False
        ping_metrics = trip_metrics(self.trips())
        if self._host.skew and "clock" in sample.metrics:
            ping_metrics["clock"] = sample.metrics["clock"] - self._host.skew
        metrics = _MergedMetrics(ping_metrics, sample.metrics)
        self._evaluate(health.Observation(self.reach, metrics, sample.parts, sample.time, rechecked=rechecked))

    def _mark_down(self, layer: Layer, error: str) -> None:
        now = time.time()
        if self.reach.failed is not layer or self.reach.error != error:
            self.reach = Reach(now, layer, error, self.method)
            self._route_known = False
        self.history.add_gap()
        self._evaluate(health.Observation(reach=self.reach, time=now))

    def _evaluate(self, observation: health.Observation) -> None:
        self.state = health.evaluate(self.state, observation, self.rules)
        self._host.on_change(self)


async def read_facts(node: Node, connection: Connection, timeout: float) -> Facts:
    """Raises SshError, also if the login shell does not run the command."""
    result = await connection.run(probes.facts_command(), timeout=timeout)
    facts = probes.parse_facts(node.name, result.stdout, time.time())
    if not facts.kernel and not facts.memory:
        status = f" (exit status {result.exit_status})" if result.exit_status else ""
        raise ShellError(f"logged in, but the node sent no facts{status}", hint=SHELL_HINT)
    return facts
