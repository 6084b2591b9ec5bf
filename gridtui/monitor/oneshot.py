"""Examine nodes once, for `check` and `facts`. A node's failure is part of its result, never an exception.

An *examination* pings a node, logs in, and takes one sample with the *probe loop*, which is a shell script on the node.
Rates, such as CPU usage, need the *counters* of an earlier sample: from the previous run, or from a second sample.
*Commands* are the custom checks and slow queries that add to a sample. `until` is always the deadline on the event
loop's clock, and infinite if there is none.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from .. import ping
from .._base.compat import renamed_members
from .._base.lookup import get_tcp_failure
from ..errors import LoginError, NameServerError, PingError, ProbeError, ShellError, SshError
from ..model import LOGIN_LAYERS, NOTHING, Facts, Layer, Node, PingMethod, Reach, RoundTrips, Sample, State, login_key
from ..model.metrics import CHECK
from . import health, probes
from .channel import NO_SHELL, SHELL_HINT, find_hung_probes
from .commands import NodeCommands
from .probes.queries import Queries
from .watcher import NO_ICMP, NO_PING_REPLY, as_setup_error, find_failed_layer, find_silent_layer, read_facts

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
"""Seconds to wait for a sample."""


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
    outside_checks: Sample | None = field(default=None, kw_only=True, repr=False)
    """Private: the results of the URL and port checks of a node that runs, but has not let us in."""
    jump_rejection: LoginError | None = field(default=None, kw_only=True, repr=False)
    """Private: why the jump host of a ping-only host has not let its checks through."""

    @property
    def watched_since(self) -> float:
        """Since when the node is observed without a pause; 0 if it was not observed. See `health.mutes`."""
        return 0.0 if self.reach.pending else self.reach.time

    @property
    def route(self) -> str | None:
        """The local address from which the node is reached. Nodes that share it fail together if the fault is here.

        It is '' without a route, `NO_DNS` if the name server has failed, and None if the node is not pinged.
        """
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
    """Examine all nodes at once, and return the results by name; None for a node that did not finish in time.

    This implements `NodeSelector.examine`. `make_pool` takes the deadline. `sample`, `facts` and `timeout` are as in
    `examine`, and so are `counters`, `also` and `rules`, but by node. `max_runtime` is in seconds, or None for no
    limit. `on_result` is called as soon as each node is done.
    """
    results: dict[str, Examination | None] = {node.name: None for node in nodes}
    until = math.inf
    if max_runtime is not None:
        until = asyncio.get_running_loop().time() + max_runtime - DEADLINE_MARGIN
    pinger = None

    async def collect(turn: int, node: Node) -> None:
        """Examine one node, and record its result. `pool` and `pinger` are opened below, before this runs."""
        result = await examine(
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
        results[node.name] = result
        if on_result:
            on_result(result)

    async with AsyncExitStack() as stack:
        if any(not node.local for node in nodes):
            with suppress(PingError):  # the login still shows whether a node is up
                pinger = ping.Pinger.open()
                stack.callback(pinger.close)
        pool = await stack.enter_async_context(make_pool(until))
        # Neighbours in an inventory tend to fail together, so do not let them all take their turns in a row.
        shuffled = random.sample(nodes, len(nodes))
        tasks = [asyncio.create_task(collect(turn, node)) for turn, node in enumerate(shuffled)]
        await _finish_tasks(tasks, max_runtime)
    return results


async def _finish_tasks(tasks: Sequence[asyncio.Task[None]], timeout: float | None) -> None:
    """Wait for the tasks, and cancel those that take longer than `timeout`. Raises the first exception of any."""
    try:
        if tasks:
            await asyncio.wait(tasks, timeout=timeout)
    finally:
        for task in tasks:
            task.cancel()
        outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    for outcome in outcomes:
        if isinstance(outcome, Exception):  # a cancellation is no `Exception`
            raise outcome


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
    """Ping `node`, log in and sample it. Without a `pinger`, the login alone shows whether it is up.

    `sample` and `facts` say what to read. `counters` are those of the previous run. `timeout` is the seconds per ping.
    `turn` is the node's index, used to pace pings. `until` is the deadline on the loop's clock. `also` runs last on the
    same connection; it must have its own timeout and never raise. With `rules`, the sample includes the commands that
    they need.
    """
    started = time.monotonic()
    now = time.time()
    ring = ping.RoundTripRing(PING_COUNT)  # it collects the pings' results, and `trips` returns their statistics
    try:
        address, port = await _find_ping_target(node, pool)
    except SshError as error:
        reach = Reach(now, failed=Layer(error.layer), error=str(error))
        seconds = time.monotonic() - started
        # `as_setup_error` returns the error if the user must fix it, and None if the node may recover by itself.
        return Examination(node, reach, ring.trips(PingMethod.ICMP), seconds=seconds, setup_error=as_setup_error(error))

    if node.ping_only and pinger and not node.local:
        exam = await _examine_by_ping(node, pinger, address, port, timeout, turn)
        if sample and rules and rules.checks:
            exam = await _add_outside_checks(exam, pool, counters, rules, until)
        return replace(exam, seconds=time.monotonic() - started)

    # The pings run at the same time as the login.
    method = PingMethod.LOCAL if node.local else PingMethod.SSH
    pings = None
    if address and pinger:
        method = pinger.method
        pings = asyncio.create_task(_send_pings(pinger, address, port, timeout, ring, _compute_ping_delay(turn)))
    try:
        exam, ssh_error = await _query_node(node, pool, counters, sample, facts, also, until, rules)
        if pings:
            await pings
    finally:
        if pings:
            pings.cancel()

    trips = ring.trips(method)
    reach = replace(exam.reach, method=method)
    if ssh_error is not None:
        all_pings_lost = trips.sent > 0 and trips.received == 0
        reach = replace(reach, failed=find_failed_layer(ssh_error, method, all_pings_lost))
    exam = replace(exam, reach=reach, trips=trips, setup_error=as_setup_error(ssh_error), address=address)
    if sample and rules and reach.failed in LOGIN_LAYERS:
        exam = await _check_without_login(exam, pool, rules, until)
    return replace(exam, seconds=time.monotonic() - started)


async def _find_ping_target(node: Node, pool: Pool) -> tuple[str, int]:
    """Return a node's resolved address and SSH port. The address is '' if the node is not pinged. Raises SshError."""
    if node.local:
        return "", 0
    endpoint = await pool.locate(node)
    if endpoint.jump and not node.ping_only:
        return "", endpoint.port  # a node behind a gateway cannot be pinged; the login shows whether it is up
    address, _ = await ping.resolve_address(endpoint.host, port=endpoint.port)
    return address, endpoint.port


def _compute_ping_delay(turn: int) -> float:
    """Return the seconds that the node with this index waits, so that all pings together keep to `ping.PACE`."""
    return turn * PING_COUNT / ping.PACE


async def _examine_by_ping(
    node: Node, pinger: ping.Pinger, host: str, port: int, timeout: float, turn: int
) -> Examination:
    """Examine a host that is only pinged, such as a switch."""
    ring = ping.RoundTripRing(PING_COUNT)
    await _send_pings(pinger, host, port, timeout, ring, _compute_ping_delay(turn))
    if ring.trips(pinger.method).received != PING_COUNT:
        # Nothing else can confirm a loss, so try again. The new results replace the old ones in the ring.
        await _send_pings(pinger, host, port, timeout, ring, delay=0.0)

    trips = ring.trips(pinger.method)
    reach = Reach(time.time(), method=pinger.method)
    if not trips.received and pinger.method is PingMethod.TCP:
        reach = replace(reach, error=NO_ICMP, pending=True)  # the host may be up, and just ignore TCP
    elif not trips.received:
        reach = replace(reach, failed=Layer.ICMP, error=NO_PING_REPLY)
    return Examination(node, reach, trips, address=host)


async def _add_outside_checks(
    exam: Examination, pool: Pool, counters: Mapping[str, Any] | None, rules: health.Rules, until: float
) -> Examination:
    """Return the examination of a ping-only host with the results of its URL and port checks.

    A host that answers one of them is up, even if it ignores pings.
    """
    node = exam.node
    commands = NodeCommands(counters.get("commands") if counters else None)
    if not exam.reach.up:
        commands.expire()  # a stored result cannot show that the host is up now
    now = time.time()
    await _run_commands(commands, node, pool, None, commands.build_sample(node.name, rules, now), rules, until)

    exam = replace(exam, jump_rejection=pool.logins.get_rejection(login_key(node)))
    if not exam.reach.up and not commands.has_reached_node():
        reach = replace(exam.reach, error=commands.explain_silence(exam.reach.error))
        if exam.jump_rejection:  # the host fails at the same layer as a node behind that jump host
            reach = replace(reach, failed=Layer.LOGIN, error=str(exam.jump_rejection), pending=False)
        elif reach.failed:
            reach = replace(reach, failed=find_silent_layer(await pool.locate(node), rules))
        commands.forget_outage()
        return replace(exam, reach=reach, counters={"commands": commands.to_json()})
    reach = Reach(exam.reach.time, method=exam.reach.method)
    sample = commands.build_sample(node.name, rules, now)
    return replace(exam, reach=reach, sample=sample, counters={"commands": commands.to_json()})


async def _check_without_login(exam: Examination, pool: Pool, rules: health.Rules, until: float) -> Examination:
    """Return the examination of a node that has not let us in, with the results of its URL and port checks.

    The failed login may be muted, as in the last minutes before a scheduled reboot. That must not hide a dead service.
    """
    checks = tuple(check for check in rules.checks if check.target)
    if not checks:
        return exam
    node = exam.node
    rules = replace(rules, checks=checks)
    commands = NodeCommands()
    now = time.time()
    await _run_commands(commands, node, pool, None, commands.build_sample(node.name, rules, now), rules, until)

    results = commands.build_sample(node.name, rules, now)
    if all(results.metrics.get(f"{CHECK}.{check.name}") == State.UNKNOWN for check in checks):
        return exam  # the login has used up the time, or the way to the ports needs it too
    return replace(exam, outside_checks=results)


async def _send_pings(
    pinger: ping.Pinger, host: str, port: int, timeout: float, ring: ping.RoundTripRing, delay: float
) -> None:
    """After `delay` seconds, send `PING_COUNT` pings in quick succession, and add their results to `ring`."""

    async def send_ping(index: int) -> None:
        await asyncio.sleep(delay + index * PING_SPACING)
        ring.add(await pinger.echo(host, timeout, port))

    await asyncio.gather(*(send_ping(index) for index in range(PING_COUNT)))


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
    """Log in, and read what is wanted: the facts, a sample, and the result of `also`.

    The arguments are those of `examine`. Returns an examination that still lacks the pings, and the SSH error if there
    was one.
    """
    # Each `return` below fills in a copy of this blank examination.
    blank = Examination(node, Reach(time.time(), pending=True), RoundTrips(PingMethod.ICMP))
    node_facts = None
    node_sample = None
    new_counters = None
    extra_result = None
    try:
        connection = await pool.connect(node)
        try:
            if facts:
                node_facts = await read_facts(node, connection, _choose_timeout(SAMPLE_TIMEOUT * 2, until), pool)
            if sample:
                node_sample, new_counters = await _take_full_sample(node, pool, connection, counters, until, rules)
            if also:
                extra_result = await also(node, connection)
        finally:
            await connection.close()
    except SshError as error:
        reach = Reach(time.time(), failed=Layer(error.layer), error=str(error), tcp_failure=get_tcp_failure(error))
        return replace(blank, reach=reach), error
    except ProbeError as error:
        return replace(blank, reach=Reach(time.time(), failed=Layer.SHELL, error=str(error))), None

    reach = Reach(time.time())  # no layer has failed, so the node is up
    exam = replace(blank, reach=reach, sample=node_sample, facts=node_facts, counters=new_counters, also=extra_result)
    return exam, None


async def _take_full_sample(
    node: Node,
    pool: Pool,
    connection: Connection,
    counters: Mapping[str, Any] | None,
    until: float,
    rules: health.Rules | None,
) -> tuple[Sample, Mapping[str, Any]]:
    """Return a sample with the results of the commands that `rules` need, and the counters for the next run."""
    sample, new_counters = await _take_sample(node, connection, counters, until)
    queries = sample.parts.get("queries")
    if isinstance(queries, Queries):
        # This part of the sample says which file server has the home directory, if any. The pool remembers that
        # server, to explain a later login that hangs.
        pool.note_home(node, queries.home.source, queries.home.address)
    if not rules:
        return sample, new_counters

    stored_commands = counters.get("commands") if counters else None
    commands = NodeCommands(stored_commands)
    # `extend` adds the stored results of earlier runs to the sample. It also finds out which commands the node needs.
    commands.extend(sample, rules)
    if await _run_commands(commands, node, pool, connection, sample, rules, until):
        commands.extend(sample, rules)  # add the new results
    return sample, {**new_counters, "commands": commands.to_json()}


async def _run_commands(
    commands: NodeCommands,
    node: Node,
    pool: Pool,
    connection: Connection | None,
    sample: Sample,
    rules: health.Rules,
    until: float,
) -> bool:
    """Run the commands that are due, and return whether there were any. A ping-only host has no `connection`.

    A slow command is given up shortly before the deadline, so that the rest of the sample counts.
    """
    due = commands.take_due(sample, rules, direct=True)
    if not due:
        return False

    tasks = {}
    for command in due:
        if connection and command.needs_login:
            run = commands.run(command, connection, sample, rules.sudo)
        else:
            run = commands.run_without_login(command, node, pool, sample)
        tasks[asyncio.create_task(run)] = command
    seconds_left = until - COMMAND_MARGIN - asyncio.get_running_loop().time()
    timeout = None if math.isinf(seconds_left) else max(0.0, seconds_left)
    try:
        await asyncio.wait(tasks, timeout=timeout)
    finally:
        late_tasks = [task for task in tasks if not task.done()]
        for task in late_tasks:
            task.cancel()
        await asyncio.wait(tasks)

    for task, command in tasks.items():
        if task in late_tasks:
            commands.give_up(command)
        else:
            task.result()  # raises an unexpected exception
    return True


def _choose_timeout(longest: float, until: float) -> float:
    """Return the seconds to wait for a reply: at most `longest`, and normally not past the deadline.

    A timeout counts as the node's failure, which is unfair if it had too few seconds. In that case, return `longest`.
    The examination is then cancelled at the time limit, and the node is reported as unknown instead of down.
    """
    from ..ssh.login import MIN_TIMEOUT  # loads asyncssh, which a check through Prometheus does not need

    seconds_left = until - asyncio.get_running_loop().time()
    if seconds_left >= MIN_TIMEOUT:
        return min(longest, seconds_left)
    return longest


async def _take_sample(
    node: Node, connection: Connection, counters: Mapping[str, Any] | None, until: float
) -> tuple[Sample, Mapping[str, Any]]:
    """Run all probes, and return the sample and its counters. Raises ProbeError or SshError.

    Without `counters` from this boot, the fast probes run a second time, to get rates. A probe that hangs on a file
    system or driver is skipped in a retry, so it does not make the whole node unknown.
    """
    from ..ssh.login import MIN_TIMEOUT

    skip: frozenset[str] = frozenset()
    while True:
        receiver = _SampleReceiver(node, counters)
        timeout = _choose_timeout(SAMPLE_TIMEOUT, until)
        channel = await connection.open(probes.COMMAND, receiver)
        try:
            receiver.channel = channel
            # The findings come from `counters`. They name searches that found nothing, which the loop does not repeat.
            channel.write(probes.script(receiver.nonce, skip, receiver.sampler.findings))
            # SLOW asks for all probes, and FAST only for the counters that change all the time.
            # A slow nvidia-smi extends the timeout, but `latest_deadline` leaves time for a retry without it.
            sample = await receiver.request(probes.Tier.SLOW, timeout, latest_deadline=until - SAMPLE_TIMEOUT / 2)
            if "cpu" not in sample.metrics:  # it has no rates
                await asyncio.sleep(RATE_PAUSE)
                sample = await receiver.request(probes.Tier.FAST, _choose_timeout(SAMPLE_TIMEOUT, until))
            return sample, receiver.sampler.counters()
        except TimeoutError:
            hung = find_hung_probes(receiver.decoder) - skip
            seconds_left = until - asyncio.get_running_loop().time()
            if not hung or seconds_left < MIN_TIMEOUT:
                raise ProbeError(f"no sample received within {round(timeout, 1):g} s") from None
            skip |= hung
        finally:
            channel.close()


class _SampleReceiver:
    """An `ssh.Receiver` that makes the replies of a probe channel awaitable."""

    def __init__(self, node: Node, counters: Mapping[str, Any] | None) -> None:
        self.nonce = probes.new_nonce()
        """A random text with which the probe loop marks the lines of its protocol."""
        self.decoder = probes.Decoder(self.nonce)
        """Encodes requests, and splits the loop's output into blocks, one for each request."""
        self.sampler = probes.Sampler(node.name, counters=counters)
        """Turns a block into a sample."""
        self.channel: Channel | None = None
        self._requested_at = 0.0
        self._error: Exception | None = None
        """The first error, after which the channel is useless."""
        self._answer: asyncio.Future[Sample] = asyncio.get_running_loop().create_future()

    async def request(self, tier: probes.Tier, timeout: float, latest_deadline: float = 0.0) -> Sample:
        """Request one sample, and wait for it. Raises TimeoutError, ProbeError or SshError.

        The time that the node waits for a slow nvidia-smi extends the timeout, but not past `latest_deadline`.
        `latest_deadline` never shortens the timeout, so its default of 0 means "no extension".
        """
        assert self.channel is not None
        if self._error:
            raise self._error  # closed before the request
        loop = asyncio.get_running_loop()
        self._answer = loop.create_future()
        self._requested_at = time.time()
        request_line = self.decoder.tick(tier)
        self.channel.write(request_line)

        deadline = loop.time() + timeout
        while True:  # `gpu_wait` grows while the node waits for nvidia-smi, so compute the deadline again
            extended_deadline = min(deadline + self.decoder.gpu_wait, latest_deadline)
            seconds_left = max(deadline, extended_deadline) - loop.time()
            if seconds_left <= 0:
                raise TimeoutError
            is_answered, _ = await asyncio.wait([self._answer], timeout=seconds_left)
            if is_answered:
                return self._answer.result()

    def received(self, data: bytes) -> None:
        """Decode output of the probe loop. A complete reply answers the waiting `request`."""
        try:
            for block in self.decoder.feed(data):
                sample = self.sampler.sample(block, time.time(), self._requested_at)
                if not self._answer.done():
                    self._answer.set_result(sample)
        except ProbeError as error:
            self._fail(error)

    def closed(self, error: SshError | None) -> None:
        """Fail because the channel has closed. Without an `error`, the login shell has exited by itself."""
        self._fail(error or ShellError(NO_SHELL, hint=SHELL_HINT))

    def _fail(self, error: Exception) -> None:
        """Make the waiting `request`, and every later one, raise an error."""
        self._error = self._error or error
        if not self._answer.done():
            self._answer.set_exception(error)
            self._answer.exception()  # mark it as retrieved; there may be no waiter
