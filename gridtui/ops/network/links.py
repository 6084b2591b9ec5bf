"""Measure latency, loss and throughput from node to node, for `ping --between` and the dashboard."""

from __future__ import annotations

import asyncio
import contextlib
import random
import re
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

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
"""Nodes up to which all pairs are pinged."""
PING_PARTNERS = 8
BANDWIDTH_PARTNERS = 3
_MAX_RUNNING = 64

_PING = """
command -v ping >/dev/null || { echo 'ping is not installed' >&2; exit 1; }
options="-n -q -c $1 -i $2 -W $3"; shift 3; set -f; export LC_ALL=C; n=0
for address; do (said=$(ping $options "$address" 2>&1); echo $n $said) & n=$((n + 1)); done; wait
"""
_PYTHON = 'command -v python3 >/dev/null || { echo "python3 is not installed" >&2; exit 1; }; exec python3 - "$@"'
_COUNTS = re.compile(r"(\d{1,6}) packets transmitted, (\d{1,6}) (?:packets )?received")
_TIMES = re.compile(r"= [\d.]{1,12}/(\d{1,6}(?:\.\d{1,6})?)/")


@dataclass(slots=True)
class Link:
    """One direction between two nodes. None means not measured."""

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
        return 100 * (self.sent - self.received) / self.sent if self.sent else None

    def format_latency(self) -> str:
        if self.avg is None:
            return "lost" if self.sent else "?"
        text = f"{self.avg * 1000:.2f} ms" if self.avg < 0.01 else f"{self.avg * 1000:.0f} ms"
        return f"{text} {self.loss:.0f}% lost" if self.loss else text

    def format_bandwidth(self) -> str:
        return "" if self.bandwidth is None else f"{size(self.bandwidth)}/s"


def choose_pairs(count: int) -> list[tuple[int, int]]:
    """Return all ordered pairs, or a sample in which each node sends and receives equally often. Ordered by round."""
    steps = list(range(1, count))
    if count > MAX_MATRIX:
        steps = steps[:: (count - 1) // PING_PARTNERS][:PING_PARTNERS]
    return [(at, (at + step) % count) for step in steps for at in range(count)]


async def measure_links(
    pool: Pool,
    nodes: Sequence[Node],
    count: int = 3,
    interval: float = 0.2,
    timeout: float = 1.0,
    bandwidth: bool = False,
) -> list[Link]:
    """Ping between the nodes, and store the latencies for placement. A failure is the `error` of its links."""
    by_name = {node.name: node for node in nodes}
    slots = asyncio.Semaphore(_MAX_RUNNING)
    links = [Link(nodes[source].name, nodes[target].name) for source, target in choose_pairs(len(nodes))]
    interfaces: dict[str, Sequence[Interface]] = {}
    errors: dict[str, str] = {}

    async def locate(node: Node) -> None:
        try:
            interfaces[node.name] = split_interfaces(await read_interfaces(await pool.connect(node)))
        except SshError as error:
            errors[node.name] = f"{node.name}: {error}"
        else:
            errors[node.name] = "" if interfaces[node.name] else f"{node.name}: cannot find its address"

    async def ping(name: str, own: Sequence[Link]) -> None:
        arguments = str(count), f"{max(0.2, interval):g}", str(max(1, round(timeout))), *(link.address for link in own)
        try:
            async with slots:
                connection = await pool.connect(by_name[name])
                done = await connection.run(portable(_PING, *arguments), timeout=count * (interval + timeout) + 30)
            lines, problem = done.stdout.decode(errors="replace").splitlines(), clean(done.stderr.strip(), 200)
        except SshError as error:
            lines, problem = [], str(error)
        replies = {line.partition(" ")[0]: line.partition(" ")[2] for line in lines}
        for at, link in enumerate(own):
            _parse_ping(link, replies.get(str(at), problem))

    await asyncio.gather(*map(locate, nodes))
    by_source: dict[str, list[Link]] = defaultdict(list)
    for link in links:
        link.error = errors[link.source] or errors[link.target]
        if not link.error:
            pair = link.source, link.target
            link.address = choose_addresses([by_name[end] for end in pair], [interfaces[end] for end in pair])[1].ip
            by_source[link.source].append(link)
    await asyncio.gather(*(ping(name, own) for name, own in by_source.items()))
    latencies = [
        (by_name[name], {"latency": {link.target: link.avg for link in own if link.avg is not None}})
        for name, own in by_source.items()
    ]
    await asyncio.to_thread(MachineStore().update, latencies)
    if bandwidth:
        waiting = [link for link in links[: BANDWIDTH_PARTNERS * len(nodes)] if link.address]
        while waiting:  # a node takes part in one test at a time
            busy, batch, later = set[str](), list[Link](), list[Link]()
            for link in waiting:
                if len(batch) < _MAX_RUNNING and busy.isdisjoint((link.source, link.target)):
                    busy |= {link.source, link.target}
                    batch.append(link)
                else:
                    later.append(link)
            await asyncio.gather(*(_send(pool, link, by_name[link.source], by_name[link.target]) for link in batch))
            waiting = later
    positions = {name: at for at, name in enumerate(by_name)}
    return sorted(links, key=lambda link: (positions[link.source], positions[link.target]))


def _parse_ping(link: Link, text: str) -> None:
    """Read the summary of iputils or busybox."""
    if counts := _COUNTS.search(text):
        link.sent, link.received = int(counts[1]), min(int(counts[1]), int(counts[2]))
        link.avg = float(times[1]) / 1000 if link.received and (times := _TIMES.search(text)) else None
    else:
        link.error = f"{link.source}: {clean(text, 200) or 'no answer from ping'}"


async def _send(pool: Pool, link: Link, source: Node, target: Node) -> None:
    program = Path(__file__).with_name("throughput.py").read_bytes()
    port = str(random.randrange(20000, 32000))  # noqa: S311
    limit = min(filter(None, (source.bwlimit, target.bwlimit)), default=0)

    async def run(node: Node, *arguments: str) -> tuple[bytes, str]:
        try:
            done = await (await pool.connect(node)).run(portable(_PYTHON, *arguments), input=program, timeout=30)
        except SshError as error:
            return b"", f"{node.name}: {error}"
        # Python's words for a socket's timeout. It only means that the other end has failed, or cannot be reached.
        timed_out = done.stderr.strip().endswith(b"timed out")
        if not done.exit_status or timed_out:
            return done.stdout, ""
        return done.stdout, f"{node.name}: {clean(done.stderr.strip(), 200)}"

    (rate, receiver_error), (_, sender_error) = await asyncio.gather(
        run(target, "receive", link.address, port), run(source, "send", link.address, port, str(limit))
    )
    with contextlib.suppress(ValueError):
        link.bandwidth = max(0, int(rate[:15]))
        return
    link.error = receiver_error or sender_error or f"{link.source} cannot connect to {link.target}; {FIREWALL_HINT}"


def build_table(links: Sequence[Link], bandwidth: bool = False) -> tuple[list[str], list[list[str]]]:
    """Return head and rows: a matrix with a row per sender, or for many nodes a row per pair, the worst first."""
    names = list(dict.fromkeys(link.source for link in links))
    cells = {
        (link.source, link.target): link.format_bandwidth() if bandwidth else link.format_latency() for link in links
    }
    if len(names) <= MAX_MATRIX:
        return ["FROM \\ TO", *names], [[row, *(cells.get((row, column), "-") for column in names)] for row in names]
    worst = sorted(links, key=lambda link: (link.bandwidth or 0,) if bandwidth else (link.received, -(link.avg or 0)))
    rows = [[link.source, link.target, cell] for link in worst if (cell := cells[link.source, link.target])]
    return ["FROM", "TO", "BANDWIDTH" if bandwidth else "LATENCY"], rows
