"""Compare the cost of one sample on a node with one scrape of node_exporter.

Needs `prometheus-node-exporter` or `node_exporter` in PATH, and starts it on a loopback port. The CPU time covers the
probe's shell with its children, and the exporter with its HTTP server, but neither sshd nor TLS.
"""

from __future__ import annotations

import http.client
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing
from typing import NamedTuple

from benchmarks import measure
from gridtui.monitor import probes

SAMPLES = 400
SLOW_SAMPLES = 40
SCRAPES = 60
ROUNDS = 3


class Loop:
    """The probe loop on this machine."""

    def __init__(self) -> None:
        nonce = probes.new_nonce()
        self.decoder = probes.Decoder(nonce)
        self.sampler = probes.Sampler("here")
        self.process = subprocess.Popen(
            ["/bin/sh", "-c", probes.COMMAND], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
        )
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.input = self.process.stdin
        self.output = self.process.stdout
        self.input.write(probes.script(nonce))

    def ask(self, tier: probes.Tier) -> int:
        """Take one sample and return its size."""
        sent = time.time()
        self.input.write(self.decoder.tick(tier))
        while True:
            data = self.output.read(1 << 16)
            assert data, "the loop ended"
            for block in self.decoder.feed(data):
                return self.sampler.sample(block, time.time(), sent).cost.bytes

    def close(self) -> None:
        self.input.close()
        self.process.wait(timeout=10)
        self.output.close()


class Exporter:
    """node_exporter on a loopback port."""

    def __init__(self, program: str) -> None:
        with closing(socket.socket()) as free:
            free.bind(("127.0.0.1", 0))
            self.port = int(free.getsockname()[1])
        self.process = subprocess.Popen(
            [program, f"--web.listen-address=127.0.0.1:{self.port}"],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        self._wait_until_ready()

    def _wait_until_ready(self) -> None:
        give_up = time.monotonic() + 20
        while True:
            try:
                self.scrape()
                return
            except OSError:
                if time.monotonic() > give_up:
                    raise
                time.sleep(0.1)

    def scrape(self) -> int:
        """Scrape once and return the size."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=10)
        try:
            connection.request("GET", "/metrics")
            return len(connection.getresponse().read())
        finally:
            connection.close()

    def close(self) -> None:
        self.process.terminate()
        self.process.wait(timeout=10)


class Cost(NamedTuple):
    """What one sample or scrape costs: seconds of CPU, and bytes."""

    cpu: float
    size: float


def measure_cost(pid: int, run: Callable[[], int], times: int) -> Cost:
    """Call `run` this many times, and return the mean cost of one call to the process `pid`. `run` returns bytes."""
    start = measure.process_cpu(pid)
    size = 0
    for _ in range(times):
        size += run()
    return Cost((measure.process_cpu(pid) - start) / times, size / times)


def measure_medians(loop: Loop, exporter: Exporter) -> dict[str, Cost]:
    """Return the median cost of a scrape, a fast sample and a slow sample."""
    loop.ask(probes.Tier.SLOW)
    rounds: dict[str, list[Cost]] = {"node_exporter": [], "fast sample": [], "slow sample": []}
    # Interleaved, so that background load affects all equally.
    for _ in range(ROUNDS):
        rounds["node_exporter"].append(measure_cost(exporter.process.pid, exporter.scrape, SCRAPES))
        rounds["fast sample"].append(measure_cost(loop.process.pid, lambda: loop.ask(probes.Tier.FAST), SAMPLES))
        rounds["slow sample"].append(measure_cost(loop.process.pid, lambda: loop.ask(probes.Tier.SLOW), SLOW_SAMPLES))
    return {name: sorted(costs)[ROUNDS // 2] for name, costs in rounds.items()}


def print_results(costs: dict[str, Cost]) -> None:
    """Print each cost relative to a scrape, and check the target for a fast sample."""
    scrape = costs["node_exporter"]
    fast = costs["fast sample"]
    slow = costs["slow sample"]
    print(f"\n  {'':14} {'CPU ms':>8} {'ratio':>8} {'bytes':>8} {'ratio':>8}")
    for name, (cpu, size) in costs.items():
        print(f"  {name:14} {cpu * 1000:8.2f} {cpu / scrape.cpu:7.2f}x {size:8.0f} {size / scrape.size:7.2f}x")

    # Default intervals: a sample every 2 s, every fifteenth of them slow. Prometheus scrapes every 15 s.
    ours = (14 * fast.cpu + slow.cpu) / 30
    theirs = scrape.cpu / 15
    print(f"\n  of a core, watched every 2 s and 30 s: {ours:.3%}; node_exporter scraped every 15 s: {theirs:.3%}")
    measure.check_target("CPU of a fast sample relative to a scrape", fast.cpu / scrape.cpu, 0.25)


def main() -> None:
    program = shutil.which("prometheus-node-exporter") or shutil.which("node_exporter")
    if program is None:
        sys.exit("node_exporter is not installed: apt-get install prometheus-node-exporter")
    print(f"One sample of the probe against one scrape of node_exporter. {measure.machine()}")
    with closing(Loop()) as loop, closing(Exporter(program)) as exporter:
        costs = measure_medians(loop, exporter)
    print_results(costs)


if __name__ == "__main__":
    main()
