"""Measure latency, loss and throughput from node to node, for `ping --between` and the dashboard.

`portable(script, *arguments)` builds a command that runs a sh script from any login shell.
"""

from __future__ import annotations

import asyncio
import random
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from ..._base.scripts import read_stripped_script
from ...errors import SshError
from ...model import Node, clean, size
from ...monitor.network import (
    FIREWALL_HINT,
    Interface,
    MachineStore,
    choose_addresses,
    read_interfaces,
    split_interfaces,
)
from ...ssh import Pool, portable

MAX_MATRIX = 16
"""Up to this number of nodes, all pairs are pinged."""
PING_PARTNERS = 8
"""With more nodes, each one pings this many others."""
BANDWIDTH_PARTNERS = 3
"""The number of others to which each node measures its throughput."""
_MAX_RUNNING = 64
"""The most nodes that ping at once, and the most tests of throughput that run at once."""
_MAX_RATE_DIGITS = 15
"""A node's output is untrusted, so only this much of it is read as a rate."""

_PING_SCRIPT = Path(__file__).with_name("ping.sh")
_PYTHON_SCRIPT = Path(__file__).with_name("run_python.sh")
_COUNTS = re.compile(r"(?P<sent>\d{1,6}) packets transmitted, (?P<received>\d{1,6}) (?:packets )?received")
_TIMES = re.compile(r"= [\d.]{1,12}/(?P<average>\d{1,6}(?:\.\d{1,6})?)/")
"""The milliseconds in `rtt min/avg/max/mdev = 0.031/0.045/0.058/0.011 ms`."""


@dataclass(slots=True)
class Link:
    """The measurements of one direction between two nodes. A figure is None if it was not measured."""

    source: str
    target: str
    address: str = ""
    sent: int = 0
    received: int = 0
    avg: float | None = None
    """Seconds of a round trip."""
    bandwidth: int | None = None
    """Bytes per second."""
    error: str = ""

    @property
    def loss(self) -> float | None:
        """The percentage of pings that got no reply, or None if none was sent."""
        return 100 * (self.sent - self.received) / self.sent if self.sent else None

    def format_latency(self) -> str:
        """Return a text such as `0.45 ms` or `12 ms 33% lost`. It is `lost` without a reply, `?` without a ping."""
        if self.avg is None:
            return "lost" if self.sent else "?"
        decimals = 2 if self.avg < 0.01 else 0
        text = f"{self.avg * 1000:.{decimals}f} ms"
        return f"{text} {self.loss:.0f}% lost" if self.loss else text

    def format_bandwidth(self) -> str:
        return "" if self.bandwidth is None else f"{size(self.bandwidth)}/s"


def choose_pairs(count: int) -> list[tuple[int, int]]:
    """Return the pairs to measure among `count` nodes, as the positions of the source and the target.

    For few nodes, these are all ordered pairs. Otherwise they are a sample. They come in rounds of `count` pairs: in
    each round, every node sends to the one that is a certain distance further on, so it also receives once.
    """
    distances = list(range(1, count))
    if count > MAX_MATRIX:
        spacing = (count - 1) // PING_PARTNERS
        distances = distances[::spacing][:PING_PARTNERS]

    pairs = []
    for distance in distances:
        pairs += [(source, (source + distance) % count) for source in range(count)]
    return pairs


async def measure_links(
    pool: Pool,
    nodes: Sequence[Node],
    count: int = 3,
    interval: float = 0.2,
    timeout: float = 1.0,
    bandwidth: bool = False,
) -> list[Link]:
    """Ping between the nodes, and return a link for each measured pair, in the order of `nodes`.

    Each link gets `count` pings, `interval` seconds apart, with `timeout` seconds for a reply. With `bandwidth`, the
    throughput of some links is measured too. A failure is not raised, but becomes the `error` of its links.

    The latencies are also stored on disk, for choosing the nodes on which jobs run.
    """
    by_name = {node.name: node for node in nodes}
    links = [Link(nodes[source].name, nodes[target].name) for source, target in choose_pairs(len(nodes))]
    links_by_source = await _find_addresses(pool, nodes, links)
    slots = asyncio.Semaphore(_MAX_RUNNING)

    async def ping_from(source: str) -> None:
        async with slots:
            await _ping_targets(pool, by_name[source], links_by_source[source], count, interval, timeout)

    await asyncio.gather(*(ping_from(source) for source in links_by_source))

    updates = []
    for source, own_links in links_by_source.items():
        latencies = {link.target: link.avg for link in own_links if link.avg is not None}
        updates.append((by_name[source], {"latency": latencies}))
    await asyncio.to_thread(MachineStore().update, updates)

    if bandwidth:
        # `choose_pairs` orders the links in rounds, and each round gives every node one partner.
        first_rounds = links[: BANDWIDTH_PARTNERS * len(nodes)]
        await _measure_bandwidths(pool, by_name, [link for link in first_rounds if link.address])
    positions = {name: position for position, name in enumerate(by_name)}
    return sorted(links, key=lambda link: (positions[link.source], positions[link.target]))


async def _find_addresses(pool: Pool, nodes: Sequence[Node], links: Sequence[Link]) -> dict[str, list[Link]]:
    """Give each link the address of its target, or an error. Return the links with an address, by their source."""
    interfaces: dict[str, Sequence[Interface]] = {}
    errors: dict[str, str] = {}
    """By node, why it cannot take part. The text is "" for a node that can."""

    async def ask(node: Node) -> None:
        try:
            connection = await pool.connect(node)
            lines = await read_interfaces(connection)  # one for each address: `eth0 52:54:00:12:34:56 192.0.2.4/24`
            interfaces[node.name] = split_interfaces(lines)
        except SshError as error:
            errors[node.name] = f"{node.name}: {error}"
        else:
            errors[node.name] = "" if interfaces[node.name] else f"{node.name}: cannot find its address"

    await asyncio.gather(*(ask(node) for node in nodes))

    by_name = {node.name: node for node in nodes}
    links_by_source: dict[str, list[Link]] = defaultdict(list)
    for link in links:
        link.error = errors[link.source] or errors[link.target]
        if link.error:
            continue
        ends = [link.source, link.target]
        # The choice depends on both ends: a network that they share is preferred.
        _, target_interface = choose_addresses([by_name[end] for end in ends], [interfaces[end] for end in ends])
        link.address = target_interface.ip
        links_by_source[link.source].append(link)
    return links_by_source


async def _ping_targets(
    pool: Pool, source: Node, links: Sequence[Link], count: int, interval: float, timeout: float
) -> None:
    """Let `source` ping the targets of its links, all at once, and store each result or error in its link."""
    # Without root, ping may refuse a shorter interval. Its timeout is in whole seconds.
    ping_interval = max(0.2, interval)
    ping_timeout = max(1, round(timeout))
    addresses = [link.address for link in links]
    script = read_stripped_script(_PING_SCRIPT)
    try:
        connection = await pool.connect(source)
        command = portable(script, str(count), f"{ping_interval:g}", str(ping_timeout), *addresses)
        done = await connection.run(command, timeout=count * (interval + timeout) + 30)
        lines = done.stdout.decode(errors="replace").splitlines()
        script_error = clean(done.stderr.strip(), 200)
    except SshError as error:
        lines = []
        script_error = str(error)

    # Each line has the position of an address, from 0, and then all of ping's output for it: `2 PING 192.0.2.4 ...`.
    outputs = {}
    for line in lines:
        number, _, output = line.partition(" ")
        outputs[number] = output
    for position, link in enumerate(links):
        # If a link has no line, `_parse_ping` gets the script's error instead, and stores it as the link's error.
        text = outputs.get(str(position), script_error)
        _parse_ping(link, text)


def _parse_ping(link: Link, text: str) -> None:
    """Store the summary of iputils' or busybox's ping in the link. Any other text becomes its error."""
    counts = _COUNTS.search(text)
    if not counts:
        reason = clean(text, 200) or "no answer from ping"
        link.error = f"{link.source}: {reason}"
        return

    link.sent = int(counts["sent"])
    link.received = min(link.sent, int(counts["received"]))  # the loss must not become negative
    times = _TIMES.search(text)
    if link.received and times:
        link.avg = float(times["average"]) / 1000


async def _measure_bandwidths(pool: Pool, nodes: Mapping[str, Node], links: Sequence[Link]) -> None:
    """Measure the throughput of these links in batches, so that each node takes part in one test at a time."""
    waiting = links
    while waiting:
        busy_nodes: set[str] = set()
        batch: list[Link] = []
        later = []
        for link in waiting:
            ends = {link.source, link.target}
            if len(batch) < _MAX_RUNNING and busy_nodes.isdisjoint(ends):
                busy_nodes |= ends
                batch.append(link)
            else:
                later.append(link)

        tests = [_measure_bandwidth(pool, link, nodes[link.source], nodes[link.target]) for link in batch]
        await asyncio.gather(*tests)
        waiting = later


async def _measure_bandwidth(pool: Pool, link: Link, source: Node, target: Node) -> None:
    """Run throughput.py on both ends of a link, and store the rate or an error in the link."""
    program = Path(__file__).with_name("throughput.py").read_bytes()
    launcher = read_stripped_script(_PYTHON_SCRIPT)  # runs the Python program on its standard input
    port = str(random.randrange(20000, 32000))  # noqa: S311
    rate_limits = [node.bwlimit for node in (source, target) if node.bwlimit]
    rate_limit = min(rate_limits, default=0)  # bytes per second; 0 is no limit

    async def run_on(node: Node, *arguments: str) -> tuple[bytes, str]:
        """Return the program's output, and its error or ""."""
        try:
            connection = await pool.connect(node)
            done = await connection.run(portable(launcher, *arguments), input=program, timeout=30)
        except SshError as error:
            return b"", f"{node.name}: {error}"
        # A socket's timeout is not reported, because it would hide the real cause: the other end has failed, or
        # cannot be reached.
        timed_out = done.stderr.strip().endswith(b"timed out")
        if done.exit_status and not timed_out:
            return done.stdout, f"{node.name}: {clean(done.stderr.strip(), 200)}"
        return done.stdout, ""

    # The receiver prints the bytes per second that have arrived. The sender prints nothing.
    receiver = run_on(target, "receive", link.address, port)
    sender = run_on(source, "send", link.address, port, str(rate_limit))
    (rate, receiver_error), (_, sender_error) = await asyncio.gather(receiver, sender)
    try:
        link.bandwidth = max(0, int(rate[:_MAX_RATE_DIGITS]))
    except ValueError:  # the receiver has printed no rate
        no_connection = f"{link.source} cannot connect to {link.target}; {FIREWALL_HINT}"
        link.error = receiver_error or sender_error or no_connection


def build_table(links: Sequence[Link], bandwidth: bool = False) -> tuple[list[str], list[list[str]]]:
    """Return the head and the rows of a table of latencies, or of bandwidths.

    For few nodes, it is a matrix with a row per sender. Otherwise it has a row per pair, the worst first.
    """
    names = list(dict.fromkeys(link.source for link in links))
    cells = {}
    for link in links:
        cells[link.source, link.target] = link.format_bandwidth() if bandwidth else link.format_latency()

    rows = []
    if len(names) <= MAX_MATRIX:
        for source in names:
            row = [cells.get((source, target), "-") for target in names]
            rows.append([source, *row])
        return ["FROM \\ TO", *names], rows

    if bandwidth:
        title = "BANDWIDTH"
        worst_first = sorted(links, key=lambda link: link.bandwidth or 0)
    else:
        title = "LATENCY"
        # The fewest replies come first, and among equals the slowest link.
        worst_first = sorted(links, key=lambda link: (link.received, -(link.avg or 0)))
    for link in worst_first:
        cell = cells[link.source, link.target]
        if cell:  # empty for a bandwidth that was not measured
            rows.append([link.source, link.target, cell])
    return ["FROM", "TO", title], rows
