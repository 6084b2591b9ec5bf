"""Examine nodes once, for `check` and `facts`. A node's failure is part of its result, never an exception."""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from .. import ping
from .._base.compat import renamed_members
from .._base.lookup import get_tcp_failure
from ..errors import NameServerError, PingError, ProbeError, ShellError, SshError
from ..model import NOTHING, Facts, Layer, Node, PingMethod, Reach, RoundTrips, Sample
from . import health, probes
from .channel import NO_SHELL, SHELL_HINT, find_hung_probes
from .commands import NodeCommands
from .probes.queries import Queries
from .watcher import NO_ICMP, NO_PING_REPLY, as_setup_error, find_failed_layer, read_facts

if TYPE_CHECKING:
    from ..ssh import Channel, Connection, Pool

ExtraQuery = Callable[["Node", "Connection"], Awaitable[Any]]
"""An extra query over the connection of an examination."""

DEADLINE_MARGIN = 0.25
"""Seconds before the time limit at which silent nodes are reported as down."""
COMMAND_MARGIN = 1.0
"""Seconds before that at which commands are given up."""
PING_COUNT = 3
PING_SPACING = 0.03
"""Seconds between pings; all are sent while the login runs."""
RATE_PAUSE = 0.2
"""Seconds between the two samples that rates need if there are no stored counters."""
SAMPLE_TIMEOUT = 10.0
"""Seconds."""


@renamed_members(way="route")
@dataclass(frozen=True, slots=True)
class Examination:
    """The result of examining one node."""

    node: Node
    reach: Reach
    trips: RoundTrips
    sample: Sample | None = None
    facts: Facts | None = None
    counters: Mapping[str, Any] | None = None
    """JSON-serialisable counters for the next run's rates."""
    also: Any = None
    """The result of the extra query."""
    seconds: float = 0.0
    setup_error: SshError | None = None
    """An error that the user must fix."""
    address: str = ""
    """The resolved address; '' if it is unknown or the node is behind a gateway."""

    @property
    def route(self) -> str | None:
        """The route to the node, as defined by `health.find_lost_routes`."""
        if isinstance(self.setup_error, NameServerError):
            return health.NO_DNS
        return ping.find_source_address(self.address) if self.address else None


async def examine_nodes(
    nodes: Sequence[Node],
    make_pool: Callable[[float], Pool],
    sample: bool,
    facts: bool,
    counters: Mapping[str, Mapping[str, Any]],
    also: Mapping[str, ExtraQuery],
    timeout: float,
    max_runtime: float | None,
    on_result: Callable[[Examination], None] | None,
    rules: Mapping[str, health.Rules] = NOTHING,
) -> dict[str, Examination | None]:
    """Implement `NodeSelector.examine`. `make_pool` takes the deadline on the loop's clock."""
    results: dict[str, Examination | None] = {node.name: None for node in nodes}
    until = math.inf if max_runtime is None else asyncio.get_running_loop().time() + max_runtime - DEADLINE_MARGIN
    pinger = None

    async def collect(turn: int, node: Node) -> None:
        results[node.name] = result = await examine(
            node,
            pool,
            pinger,
            counters=counters.get(node.name),
            sample=sample,
            facts=facts,
            timeout=timeout,
            also=also.get(node.name),
            turn=turn,
            until=until,
            rules=rules.get(node.name),
        )
        if on_result:
            on_result(result)

    async with AsyncExitStack() as stack:
        if any(not node.local for node in nodes):
            with suppress(PingError):  # the login still shows whether a node is up
                pinger = ping.Pinger.open()
                stack.callback(pinger.close)
        pool = await stack.enter_async_context(make_pool(until))
        # Shuffled, because neighbours in an inventory tend to fail together.
        tasks = [asyncio.create_task(collect(turn, node)) for turn, node in enumerate(random.sample(nodes, len(nodes)))]
        try:
            if tasks:
                await asyncio.wait(tasks, timeout=max_runtime)
        finally:
            for task in tasks:
                task.cancel()
            errors = await asyncio.gather(*tasks, return_exceptions=True)
        for error in errors:
            if isinstance(error, Exception):
                raise error
    return results


async def examine(
    node: Node,
    pool: Pool,
    pinger: ping.Pinger | None,
    *,
    counters: Mapping[str, Any] | None = None,
    sample: bool = True,
    facts: bool = False,
    timeout: float = 1.0,
    also: ExtraQuery | None = None,
    turn: int = 0,
    until: float = math.inf,
    rules: health.Rules | None = None,
) -> Examination:
    """Ping `node`, log in and sample it. `counters` are those of the previous run; `timeout` is the seconds per ping.

    `turn` is the node's index, used to pace pings. `until` is the deadline on the loop's clock. `also` runs last on the same connection; it
    must have its own timeout and never raise. With `rules`, the sample includes the commands that they need.
    """
    started = time.monotonic()
    now = time.time()
    ring = ping.RoundTripRing(PING_COUNT)
    method = PingMethod.LOCAL if node.local else PingMethod.SSH
    target = ""
    echoes = None
    if not node.local:
        try:
            endpoint = await pool.locate(node)
            # A node behind a gateway cannot be pinged; the login shows whether it is up.
            is_hidden = endpoint.jump and not node.ping_only
            target = "" if is_hidden else (await ping.resolve_address(endpoint.host, port=endpoint.port))[0]
        except SshError as error:
            failed = Reach(now, Layer(error.layer), str(error))
            seconds = time.monotonic() - started
            return Examination(
                node, failed, ring.trips(PingMethod.ICMP), seconds=seconds, setup_error=as_setup_error(error)
            )
        if node.ping_only and pinger:
            return await _examine_by_ping(node, pinger, target, endpoint.port, timeout, turn)
        if target and pinger:
            method = pinger.method
            begin = turn * PING_COUNT / ping.PACE
            echoes = asyncio.create_task(_send_pings(pinger, target, endpoint.port, timeout, ring, begin))
    try:
        exam, ssh_error = await _query_node(node, pool, counters, sample, facts, also, until, rules)
        if echoes:
            await echoes
    finally:
        if echoes:
            echoes.cancel()
    trips = ring.trips(method)
    reach = replace(exam.reach, method=method)
    if ssh_error is not None:
        reach = replace(reach, failed=find_failed_layer(ssh_error, method, trips.sent > 0 and trips.received == 0))
    seconds = time.monotonic() - started
    return replace(
        exam, reach=reach, trips=trips, seconds=seconds, setup_error=as_setup_error(ssh_error), address=target
    )


async def _examine_by_ping(
    node: Node, pinger: ping.Pinger, host: str, port: int, timeout: float, turn: int
) -> Examination:
    started = time.monotonic()
    ring = ping.RoundTripRing(PING_COUNT)
    for begin in (turn * PING_COUNT / ping.PACE, 0.0):  # nothing else can confirm a loss
        await _send_pings(pinger, host, port, timeout, ring, begin)
        if ring.trips(pinger.method).received == PING_COUNT:
            break
    trips = ring.trips(pinger.method)
    reach = Reach(time.time(), method=pinger.method)
    if not trips.received and pinger.method is PingMethod.TCP:
        reach = replace(reach, error=NO_ICMP, pending=True)
    elif not trips.received:
        reach = replace(reach, failed=Layer.ICMP, error=NO_PING_REPLY)
    return Examination(node, reach, trips, seconds=time.monotonic() - started, address=host)


async def _send_pings(
    pinger: ping.Pinger, host: str, port: int, timeout: float, ring: ping.RoundTripRing, begin: float
) -> None:
    async def one(after: float) -> None:
        await asyncio.sleep(after)
        ring.add(await pinger.echo(host, timeout, port))

    await asyncio.gather(*(one(begin + index * PING_SPACING) for index in range(PING_COUNT)))


async def _query_node(
    node: Node,
    pool: Pool,
    counters: Mapping[str, Any] | None,
    sample: bool,
    facts: bool,
    also: ExtraQuery | None,
    until: float,
    rules: health.Rules | None,
) -> tuple[Examination, SshError | None]:
    """Return the result without pings, and the SSH error if there was one."""
    blank = Examination(node, Reach(time.time(), pending=True), RoundTrips(PingMethod.ICMP))
    try:
        connection = await pool.connect(node)
        try:
            node_facts = None
            if facts:
                node_facts = await read_facts(node, connection, _choose_timeout(SAMPLE_TIMEOUT * 2, until), pool)
            latest, after = await _take_sample(node, connection, counters, until) if sample else (None, None)
            if latest and isinstance(queries := latest.parts.get("queries"), Queries):
                pool.note_home(node, queries.home.source, queries.home.address)
            if latest and after is not None and rules:
                commands = NodeCommands((counters or {}).get("commands"))
                await _run_commands(commands, connection, latest, rules, until)
                after = {**after, "commands": commands.to_json()}
            extra = await also(node, connection) if also else None
        finally:
            await connection.close()
    except SshError as error:
        reach = Reach(time.time(), Layer(error.layer), str(error), tcp_failure=get_tcp_failure(error))
        return replace(blank, reach=reach), error
    except ProbeError as error:
        return replace(blank, reach=Reach(time.time(), Layer.SHELL, str(error))), None
    return replace(blank, reach=Reach(time.time()), sample=latest, facts=node_facts, counters=after, also=extra), None


async def _run_commands(
    commands: NodeCommands, connection: Connection, sample: Sample, rules: health.Rules, until: float
) -> None:
    """Extend the sample. A slow command ends before the deadline, so that the rest of the sample counts."""
    commands.extend(sample, rules)
    due = commands.take_due(sample, rules, direct=True)
    if due:
        tasks = {asyncio.create_task(commands.run(command, connection, sample, rules.sudo)): command for command in due}
        left = until - COMMAND_MARGIN - asyncio.get_running_loop().time()
        try:
            await asyncio.wait(tasks, timeout=None if math.isinf(left) else max(0.0, left))
        finally:
            late = [task for task in tasks if task.cancel()]
            await asyncio.wait(tasks)
        for task, command in tasks.items():
            if task in late:
                commands.give_up(command)
            else:
                task.result()
        commands.extend(sample, rules)


def _choose_timeout(longest: float, until: float) -> float:
    """Return the seconds to wait for a reply. If too few are left, wait past the deadline, so the node is unknown instead of down."""
    from ..ssh.login import MIN_TIMEOUT  # loads asyncssh, which a check through Prometheus does not need

    left = until - asyncio.get_running_loop().time()
    return min(longest, left) if left >= MIN_TIMEOUT else longest


async def _take_sample(
    node: Node, connection: Connection, counters: Mapping[str, Any] | None, until: float
) -> tuple[Sample, Mapping[str, Any]]:
    """Run all probes, and the fast ones again if there are no counters from this boot.

    A probe that hangs on a file system or driver is skipped in a retry, so it does not make the whole node unknown.
    """
    from ..ssh.login import MIN_TIMEOUT

    skip: frozenset[str] = frozenset()
    while True:
        receiver = _SampleReceiver(node, counters)
        timeout = _choose_timeout(SAMPLE_TIMEOUT, until)
        channel = await connection.open(probes.COMMAND, receiver)
        try:
            receiver.channel = channel
            channel.write(probes.script(receiver.nonce, skip, receiver.reading.findings))
            latest = await receiver.request(probes.Tier.SLOW, timeout, until - SAMPLE_TIMEOUT / 2)
            if "cpu" not in latest.metrics:
                await asyncio.sleep(RATE_PAUSE)
                latest = await receiver.request(probes.Tier.FAST, _choose_timeout(SAMPLE_TIMEOUT, until))
            return latest, receiver.reading.counters()
        except TimeoutError:
            hung = find_hung_probes(receiver.decoder) - skip
            if not hung or until - asyncio.get_running_loop().time() < MIN_TIMEOUT:
                raise ProbeError(f"no sample received within {round(timeout, 1):g} s") from None
            skip |= hung
        finally:
            channel.close()


class _SampleReceiver:
    """An `ssh.Receiver` that makes the replies of a probe channel awaitable."""

    def __init__(self, node: Node, counters: Mapping[str, Any] | None) -> None:
        self.nonce = probes.new_nonce()
        self.decoder = probes.Decoder(self.nonce)
        self.reading = probes.Sampler(node.name, counters=counters)
        self.channel: Channel | None = None
        self._requested_at = 0.0
        self._ended: Exception | None = None
        self._answer: asyncio.Future[Sample] = asyncio.get_running_loop().create_future()

    async def request(self, tier: probes.Tier, timeout: float, latest: float = 0.0) -> Sample:
        """Request one sample. A slow nvidia-smi extends the timeout up to the loop's time `latest`. Raises TimeoutError, ProbeError or SshError."""
        assert self.channel is not None
        if self._ended:
            raise self._ended  # closed before the request
        self._answer = asyncio.get_running_loop().create_future()
        self._requested_at = time.time()
        self.channel.write(self.decoder.tick(tier))
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        while (left := max(deadline, min(deadline + self.decoder.gpu_wait, latest)) - loop.time()) > 0:
            if (await asyncio.wait([self._answer], timeout=left))[0]:
                return self._answer.result()
        raise TimeoutError

    def received(self, data: bytes) -> None:
        try:
            for block in self.decoder.feed(data):
                sample = self.reading.sample(block, time.time(), self._requested_at)
                if not self._answer.done():
                    self._answer.set_result(sample)
        except ProbeError as error:
            self._fail(error)

    def closed(self, error: SshError | None) -> None:
        self._fail(error or ShellError(NO_SHELL, hint=SHELL_HINT))

    def _fail(self, error: Exception) -> None:
        self._ended = self._ended or error
        if not self._answer.done():
            self._answer.set_exception(error)
            self._answer.exception()  # mark it as retrieved; there may be no waiter
