"""The controller's cost of monitoring many simulated nodes, relative to plain SSH streams.

    python -m benchmarks.scale [--nodes 1000] [--seconds 30] [--workers N] [--ping SECONDS]

Each client runs in its own process, and is measured once all nodes have answered. The simulator's CPU time is not
counted.

- `streams`: asyncssh with the same logins, channels and script. Replies are counted and discarded.
- `gridtui`: a `Fleet` with the default settings, so it also parses, evaluates, pings and records. All events are read.
  History buffers have their full size from the start. CPU and memory include worker processes.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import os
import sys
import tempfile
import time
from dataclasses import asdict, dataclass
from pathlib import Path

from benchmarks import measure
from gridtui import sim
from gridtui.settings import Intervals, MonitorSettings, Settings

INTERVAL = Intervals().fast
CONNECT_TIMEOUT = 300.0


@dataclass(frozen=True, slots=True)
class ScaleResult:
    connect: float
    seconds: float
    cpu: float
    main_cpu: float
    """Without worker processes."""
    memory: int
    """Sum of the peak resident sets."""
    processes: int
    samples: int
    lags: list[float]
    """Delays of a timer, sorted."""


class SampleMeter:
    """Measures this process and its children while a client counts its `samples`."""

    def __init__(self, seconds: float) -> None:
        self.samples = 0
        self._seconds = seconds
        self._started = time.perf_counter()

    async def measure(self) -> None:
        """Print the result. Call this when all nodes are connected."""
        connect = time.perf_counter() - self._started
        await asyncio.sleep(2 * INTERVAL)
        pids = measure.process_family(os.getpid())
        before = list(map(measure.process_cpu, pids))
        began = time.perf_counter()
        self.samples = 0
        lags = []
        while (now := time.perf_counter()) - began < self._seconds:
            await asyncio.sleep(0.1)
            lags.append(time.perf_counter() - now - 0.1)
        cpu = [measure.process_cpu(pid) - used for pid, used in zip(pids, before, strict=True)]
        memory = sum(map(measure.process_peak, pids))
        result = ScaleResult(connect, now - began, sum(cpu), cpu[0], memory, len(pids), self.samples, sorted(lags))
        print(json.dumps(asdict(result)))


async def run_gridtui(options: argparse.Namespace) -> None:
    from gridtui.events import StatusUpdated
    from gridtui.fleet import Fleet

    meter = SampleMeter(options.seconds)
    connected = asyncio.Event()

    async def count(fleet: Fleet) -> None:
        seen: dict[str, float] = {}
        nodes = len(fleet.nodes)
        async for event in fleet.events():
            if (
                isinstance(event, StatusUpdated)
                and (sample := event.status.sample)
                and seen.get(event.node) != sample.time
            ):
                seen[event.node] = sample.time
                meter.samples += 1
                if len(seen) == nodes:
                    connected.set()

    settings = Settings(intervals=Intervals(ping=options.ping), monitor=MonitorSettings(workers=options.workers))
    async with Fleet.open([options.inventory], settings) as fleet:
        counting = asyncio.create_task(count(fleet))
        await asyncio.wait_for(connected.wait(), CONNECT_TIMEOUT)
        await meter.measure()
    await counting


async def run_streams(options: argparse.Namespace) -> None:
    import asyncssh

    from gridtui import inventory
    from gridtui._base import descriptors
    from gridtui.model import Node
    from gridtui.monitor import probes

    meter = SampleMeter(options.seconds)
    loop = asyncio.get_running_loop()
    descriptors.raise_limit()
    nodes = list(inventory.load([options.inventory]).nodes.values())
    nonce = probes.new_nonce()
    mark = f"@{nonce} end ".encode()
    script = probes.script(nonce)
    known_hosts = asyncssh.read_known_hosts(nodes[0].ssh_options["userknownhostsfile"])
    key = asyncssh.read_private_key(str(nodes[0].identity))
    turn = asyncio.Semaphore(16)

    class ReplyCounter(asyncssh.SSHClientSession[bytes]):
        def data_received(self, data: bytes, datatype: asyncssh.DataType) -> None:
            meter.samples += mark in data[-64:]

    async def login(node: Node) -> tuple[asyncssh.SSHClientConnection, asyncssh.SSHClientChannel[bytes]]:
        async with turn:
            connection = await asyncssh.connect(
                node.address,
                node.port or 22,
                username=node.user,
                client_keys=[key],
                known_hosts=known_hosts,
                config=None,
                encryption_algs=["aes128-gcm@openssh.com"],
                agent_path=None,
            )
            channel, _ = await connection.create_session(ReplyCounter, probes.COMMAND, encoding=None)
            channel.write(script)
            return connection, channel

    def request(channel: asyncssh.SSHClientChannel[bytes], number: int, due: float) -> None:
        if not channel.is_closing():
            channel.write(probes.tick(probes.Tier.FAST, number))
            loop.call_at(due + INTERVAL, request, channel, number + 1, due + INTERVAL)

    opened = await asyncio.wait_for(asyncio.gather(*map(login, nodes)), CONNECT_TIMEOUT)
    start = loop.time()
    for index, (_, channel) in enumerate(opened):
        loop.call_at(due := start + INTERVAL * index / len(nodes), request, channel, 1, due)
    await meter.measure()
    for connection, _ in opened:
        connection.abort()
    await asyncio.gather(*(connection.wait_closed() for connection, _ in opened))


CLIENTS = {"streams": run_streams, "gridtui": run_gridtui}


async def compare(nodes: int, folder: Path) -> None:
    print(f"scale: {nodes} nodes, sampled every {INTERVAL:g} s; {measure.machine()}")
    costs = {}
    async with sim.start_process(nodes, folder, calm=True, timeout=CONNECT_TIMEOUT) as running:
        for name in CLIENTS:
            words = [
                "-W",
                "ignore",
                "-m",
                "benchmarks.scale",
                *sys.argv[1:],
                f"--client={name}",
                f"--inventory={running.inventory}",
            ]
            env = {"XDG_STATE_HOME": str(folder / "state")}
            done = await asyncio.to_thread(measure.command, sys.executable, *words, env=env, timeout=3600)
            run = ScaleResult(**json.loads(done.output))
            costs[name] = run.cpu / run.samples
            delivered = 100 * run.samples * INTERVAL / nodes / run.seconds
            print(
                f"  {name}: {1e6 * costs[name]:.0f} µs per sample, {100 * run.cpu / run.seconds:.1f} % of a core"
                f" ({100 * run.main_cpu / run.seconds:.1f} % in the main process of {run.processes}), "
                f"{run.memory / 1e6:.0f} MB\n"
                f"           connected in {run.connect:.1f} s, {delivered:.1f} % of samples delivered,"
                f" loop lag {1e3 * run.lags[len(run.lags) * 95 // 100]:.0f} ms (95th percentile), "
                f"{1e3 * run.lags[-1]:.0f} ms (worst)",
                flush=True,
            )
    ratio = costs["gridtui"] / (costs["streams"] or math.nan)  # a short run may take less than a clock tick
    print(f"  CPU per sample: {ratio:.2f} times that of streams")
    measure.check_target("percent of samples missed", max(0.0, 100 - delivered), 2)
    if nodes == 1000:
        measure.check_target("CPU ratio", ratio, 1.3)
        measure.check_target("MB", run.memory / 1e6, 150)


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure the controller's cost of monitoring simulated nodes.")
    parser.add_argument("--nodes", type=int, default=1000)
    parser.add_argument("--seconds", type=float, default=30.0)
    parser.add_argument("--workers", type=int, default=0, help="the setting monitor.workers")
    parser.add_argument("--ping", type=float, default=Intervals().ping, help="the setting intervals.ping")
    parser.add_argument("--client", choices=CLIENTS, help=argparse.SUPPRESS)
    parser.add_argument("--inventory", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.client:
        asyncio.run(CLIENTS[options.client](options))
        return
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(compare(options.nodes, Path(folder)))


if __name__ == "__main__":
    main()
