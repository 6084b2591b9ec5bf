"""Compare the broadcast to lab nodes behind slow links with other ways to copy.

These are our star, plain parallel rsync, and the physical limit (size ÷ rate).

Every node's uplink, and this machine's towards the lab, is shaped with `tc tbf`. All nodes share this machine's
processors, so its load during each run is printed: near 100 % the result is limited by CPU rather than by the links.

    python -m benchmarks.broadcast [--nodes 8] [--rate 100] [--large 100] [--small 10000] [--peers-only]
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks import measure
from benchmarks.peers import list_ssh_options
from gridtui import inventory
from gridtui.model import Node
from gridtui.push import TransferPlan
from gridtui.push.model import TransferProgress, TransferResult, TransferStage
from gridtui.push.peers import broadcast
from gridtui.push.run import TransferRun
from gridtui.settings import SshSettings
from gridtui.ssh import Pool
from tests.lab.docker import docker
from tests.lab.lab import NETWORK, Lab, narrate

MAX_RATIO = 2.2
"""Target, as a multiple of the physical limit."""
TARGET = "/tmp/broadcast"
"""On tmpfs: creating a file on the nodes' overlay costs 0.75 ms of CPU, far more than on a real file system."""
BURST = "256kb"
"""20 ms at 100 Mbit/s. Below 64 kB the kernel would split every segment into packets, which wastes CPU."""


@dataclass(frozen=True, slots=True)
class Payload:
    """A directory to send, with its size in bytes and its digest."""

    title: str
    folder: Path
    size: int
    digest: str


DIGEST = "find . -type f -print0 | LC_ALL=C sort -z | xargs -0 cat | sha256sum"


def large(parent: Path, megabytes: int) -> Payload:
    """Create one incompressible file."""
    folder = parent / "large"
    folder.mkdir()
    with (folder / "image").open("wb") as file:
        for _ in range(megabytes):
            file.write(os.urandom(1_000_000))
    return Payload(f"one file of {megabytes} MB", folder, megabytes * 1_000_000, _digest(folder))


def small(parent: Path, count: int) -> Payload:
    """Create files of 4 kB, 100 per directory."""
    folder = parent / "small"
    for number in range(count):
        path = folder / f"{number // 100:04}" / f"{number:06}"
        if not number % 100:
            path.parent.mkdir(parents=True)
        path.write_bytes(os.urandom(4000))
    return Payload(f"{count:,} files of 4 kB", folder, count * 4000, _digest(folder))


def _digest(folder: Path) -> str:
    return subprocess.run(["sh", "-c", DIGEST], cwd=folder, capture_output=True, text=True, check=True).stdout.split()[
        0
    ]


@contextmanager
def shaped(lab: Lab, rate: int) -> Iterator[None]:
    """Limit all uplinks to `rate` Mbit/s for the duration of the context."""
    network = json.loads(docker("network", "inspect", NETWORK).stdout)[0]["Id"][:12]
    bridge = f"br-{network}"
    args = ["root", "tbf", "rate", f"{rate}mbit", "burst", BURST, "latency", "100ms"]
    try:
        for node in lab.nodes:
            lab.run(node.name, ["tc", "qdisc", "replace", "dev", "eth0", *args])
        # Limits only the controller: traffic between nodes is bridged past this queue.
        subprocess.run(["tc", "qdisc", "replace", "dev", bridge, *args], check=True)
        yield
    finally:
        subprocess.run(["tc", "qdisc", "del", "dev", bridge, "root"], check=False)
        for node in lab.nodes:
            lab.run(node.name, ["tc", "qdisc", "del", "dev", "eth0", "root"], check=False)


def run_on_all(lab: Lab, script: str) -> list[str]:
    """Run a script on every node, without using its network."""
    with ThreadPoolExecutor(8) as pool:
        return [
            done.stdout.strip() for done in pool.map(lambda node: lab.run(node.name, ["sh", "-c", script]), lab.nodes)
        ]


def cpu_seconds() -> tuple[float, float]:
    """Return this machine's busy and total CPU seconds."""
    ticks = [int(word) for word in Path("/proc/stat").read_text().splitlines()[0].split()[1:9]]
    return (sum(ticks) - ticks[3] - ticks[4]) / 100, sum(ticks) / 100


async def peers(payload: Payload, nodes: list[Node], pool: Pool, verbose: bool) -> list[TransferResult]:
    """The broadcast."""
    began = time.monotonic()
    stages = dict[str, TransferStage]()

    def say(text: str) -> None:
        if verbose:
            print(f"    {time.monotonic() - began:6.2f} {text}")

    def on_progress(progress: TransferProgress) -> None:
        if stages.get(progress.node) is not progress.stage:
            say(f"{progress.node} {progress.stage}")
        stages[progress.node] = progress.stage

    return await broadcast(
        TransferPlan((f"{payload.folder}/",), TARGET), nodes, pool, SshSettings(), on_progress, on_notice=say
    )


async def star(payload: Payload, nodes: list[Node], pool: Pool, verbose: bool) -> list[TransferResult]:
    """Send every copy from the controller."""
    run = TransferRun(TransferPlan((f"{payload.folder}/",), TARGET), nodes, SshSettings(), pool=pool)
    return list((await run.finish()).values())


async def plain(payload: Payload, nodes: list[Node], pool: Pool, verbose: bool) -> list[TransferResult]:
    """`rsync -a` for each node, all at once."""
    lab = Lab(login="root")
    ssh = " -o ".join((f"ssh -F {lab.ssh_config}", *list_ssh_options()))
    running = [
        await asyncio.create_subprocess_exec("rsync", "-a", "-e", ssh, f"{payload.folder}/", f"{node.name}:{TARGET}")
        for node in nodes
    ]
    if any([await process.wait() for process in running]):
        raise SystemExit("rsync failed")
    return []


async def compare(lab: Lab, payload: Payload, rate: int, methods: list[str], verbose: bool) -> None:
    nodes = list(inventory.load([lab.inventory]).nodes.values())
    limit = payload.size * 8 / (rate * 1e6)
    print(f"\n{payload.title} to {len(nodes)} nodes, uplinks of {rate} Mbit/s: the limit is {limit:.1f} s", flush=True)
    for method in methods:
        run_on_all(lab, f"rm -rf {TARGET}")
        async with Pool(SshSettings()) as pool:
            await asyncio.gather(*(pool.connect(node) for node in nodes))  # exclude logins from the measurement
            busy, all_ = cpu_seconds()
            began = time.monotonic()
            outcomes = await {"peers": peers, "star": star, "rsync": plain}[method](payload, nodes, pool, verbose)
            wall = time.monotonic() - began
            busy = cpu_seconds()[0] - busy
            all_ = cpu_seconds()[1] - all_
        wrong = [one for one in outcomes if not one.ok or (method == "peers" and one.via != "peers")]
        if wrong:
            raise SystemExit("\n".join(f"{one.node}: {one.status} via {one.via} {one.error}" for one in wrong))
        if set(run_on_all(lab, f"cd {TARGET} && {DIGEST}")) != {f"{payload.digest}  -"}:
            raise SystemExit(f"{method}: a copy differs from the source")
        print(
            f"  {method:6} {wall:7.1f} s  {wall / limit:5.2f} times the limit   "
            f"processors {100 * busy / all_:3.0f} % busy",
            flush=True,
        )
        if method == "peers":
            measure.check_target("time against the limit of the links", wall / limit, MAX_RATIO)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=8)
    parser.add_argument("--rate", type=int, default=100, help="Mbit/s of every uplink")
    parser.add_argument("--large", type=int, default=100, help="MB of the one file; 0 leaves it out")
    parser.add_argument("--small", type=int, default=10_000, help="how many files of 4 kB; 0 leaves them out")
    parser.add_argument("--peers-only", action="store_true")
    parser.add_argument("--verbose", action="store_true")
    options = parser.parse_args()
    lab = Lab(say=narrate, login="root")
    methods = ["peers"] if options.peers_only else ["peers", "star", "rsync"]
    with lab.lock(timeout=900), tempfile.TemporaryDirectory(prefix="gridtui-bench-") as parent:
        before = len(lab.nodes)
        try:
            lab.up(max(options.nodes, before))
            payloads = [large(Path(parent), options.large)] if options.large else []
            payloads += [small(Path(parent), options.small)] if options.small else []
            with shaped(lab, options.rate):
                for payload in payloads:
                    asyncio.run(compare(lab, payload, options.rate, methods, options.verbose))
            run_on_all(lab, f"rm -rf {TARGET}")
        finally:
            if before:
                lab.up(before)
            else:
                lab.down()


if __name__ == "__main__":
    main()
