"""Ping against fping on the same loopback addresses, in the same run: wall, CPU, and the quality of the round trips.

    python -m benchmarks.ping [--hosts 1000,5000] [--runs 5]

Needs root or CAP_NET_RAW (or unprivileged ICMP sockets) and fping. Aim: no slower than `fping -i1` for the
`gridtui ping` command with its interpreter; and for 1,000 watched nodes at one echo a second a few per cent of a core.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import shutil
import statistics
import sys
import tempfile
import time
from pathlib import Path

from benchmarks import measure
from gridtui import ping

SWEEP = """
import asyncio, sys
from gridtui import ping
result = asyncio.run(ping.sweep({host: host for host in sys.stdin.read().split()}, timeout=1))
alive = sum(swept.trips.received for swept in result.values())
print(alive, "alive")
"""
"""A minimal program around the library: the lower bound for the command."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hosts", default="1000,5000", help="comma-separated host counts")
    parser.add_argument("--runs", type=int, default=5, help="take the median of this many runs")
    parser.add_argument("--seconds", type=float, default=10, help="how long to watch 1,000 nodes")
    parser.add_argument("--library", action="store_true", help="leave the `gridtui ping` command out")
    options = parser.parse_args()
    if shutil.which("fping") is None:
        sys.exit("fping is not installed: apt-get install fping")
    print(measure.machine())
    for count in map(int, options.hosts.split(",")):
        against_fping(count, options.runs, not options.library)
    asyncio.run(measure_monitoring(1000, options.seconds))


def addresses(count: int) -> list[str]:
    return [f"127.1.{number >> 8}.{number & 255}" for number in range(1, count + 1)]


def against_fping(count: int, runs: int, command: bool) -> None:
    hosts = addresses(count)
    lines = "\n".join(hosts).encode()

    def fping() -> measure.Cost:
        cost = measure.command("fping", "-q", "-i1", "-c1", "-t1000", stdin=lines)
        if cost.output.count("1/1/0%") != count:
            raise RuntimeError("fping did not reach every address")
        return cost

    def library() -> measure.Cost:
        swept, cost = measure.call(lambda: asyncio.run(ping.sweep({host: host for host in hosts}, timeout=1)))
        if any(one.trips.received != 1 for one in swept.values()):
            raise RuntimeError("the sweep did not reach every address")
        trips.extend(one.trips.avg or 0.0 for one in swept.values())
        return cost

    def program() -> measure.Cost:
        cost = measure.command(sys.executable, "-c", SWEEP, stdin=lines)
        if cost.output != f"{count} alive\n":
            raise RuntimeError(f"the program did not reach every address: {cost.output[-500:]}")
        return cost

    trips: list[float] = []
    with tempfile.TemporaryDirectory() as folder:
        methods = {"fping -i1": fping, "gridtui.ping, in process": library, "gridtui.ping, own interpreter": program}
        if command:
            inventory = Path(folder, "inventory.ini")
            inventory.write_text("\n".join(hosts) + "\n")
            words = (sys.executable, "-m", "gridtui", "-i", inventory, "ping", "-c", "1")
            methods["gridtui ping"] = lambda: measure.command(*words)
        costs = measure.interleave(methods, runs)
    measure.table(f"{count} loopback addresses, one echo each", costs, against="fping -i1")
    theirs = [float(number) / 1000 for number in re.findall(r"max = [\d.]+/([\d.]+)/", costs["fping -i1"].output)]
    print(
        f"  median round trip: fping {statistics.median(theirs) * 1e6:.0f} µs, "
        f"ours {statistics.median(trips) * 1e6:.0f} µs;"
        f" 99th percentile: {statistics.quantiles(theirs, n=100)[98] * 1e6:.0f} µs, "
        f"{statistics.quantiles(trips, n=100)[98] * 1e6:.0f} µs"
    )
    name, ours = list(costs.items())[-1]
    peer = costs["fping -i1"]
    measure.check_target(f"{name}: wall time relative to fping", ours.wall / peer.wall, 1.0)


async def measure_monitoring(count: int, seconds: float) -> None:
    """Measure pinging `count` nodes once a second. On loopback this includes generating the replies."""
    rings = {host: ping.RoundTripRing(300) for host in addresses(count)}
    received = [0]

    def on_echo(key: str, rtt: float | None) -> None:
        rings[key].add(rtt)
        received[0] += 1

    with ping.Pinger.open() as pinger:
        for host in rings:
            pinger.watch(host, host, 1.0, 1.0, on_echo)
        await asyncio.sleep(2)  # past the first round, with its socket and imports
        before = received[0]
        _, cost = await measure.acall(asyncio.sleep(seconds))
        echoes = received[0] - before
        figures = [ring.trips(pinger.method) for ring in rings.values()]
    print(f"\n{count} nodes watched at 1 s, {pinger.method.value}, for {seconds:g} s")
    lost = sum(one.sent - one.received for one in figures)
    median = statistics.median(one.avg or 0.0 for one in figures)
    print(
        f"  {echoes} echoes, {lost} lost, {cost.cpu / echoes * 1e6:.0f} µs of CPU each, "
        f"median round trip {median * 1e6:.0f} µs"
    )
    start = time.perf_counter()
    for ring in rings.values():
        ring.trips(pinger.method)
    print(f"  figures of a ring: {(time.perf_counter() - start) / count * 1e6:.1f} µs")
    measure.check_target("per cent of a core", cost.cpu / cost.wall * 100, 10.0)


if __name__ == "__main__":
    main()
