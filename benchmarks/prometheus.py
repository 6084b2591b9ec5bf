"""Monitor many nodes through a real Prometheus with synthetic series.

It measures the cost of one round, and the delays of the event loop.

python -m benchmarks.prometheus [--nodes 5000]
"""

from __future__ import annotations

import argparse
import asyncio
import resource
import tempfile
import time
from pathlib import Path

from benchmarks import measure
from benchmarks.prometheus_server import build_series, describe_machine, run_prometheus, write_series
from gridtui import Fleet
from gridtui.cli.base import run
from gridtui.settings import HistorySettings, MonitorSettings, Settings

TICK = 0.01


async def measure_round(fleet: Fleet) -> None:
    async with fleet:
        started = time.monotonic()
        cpu = time.process_time()
        last = list(fleet.nodes)[-1]
        delays = []
        while not fleet.status(last).verdict.known:
            before = time.monotonic()
            await asyncio.sleep(TICK)
            delays.append(time.monotonic() - before - TICK)
        sampled = sum(fleet.status(name).sample is not None for name in fleet.nodes)
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10
        print(
            f"{sampled} samples in {time.monotonic() - started:.1f} s, {time.process_time() - cpu:.1f} s CPU, {peak} MB"
        )
    delays.sort()
    print(f"loop delay, 99th percentile: {1000 * delays[len(delays) * 99 // 100]:.0f} ms")
    measure.check_target("longest loop delay in seconds", delays[-1], 0.25)
    if sampled != len(fleet.nodes):
        raise RuntimeError(f"only {sampled} of {len(fleet.nodes)} nodes were sampled")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=5000)
    count = parser.parse_args().nodes
    print(measure.machine())
    with tempfile.TemporaryDirectory() as folder, run_prometheus(Path(folder)) as address:
        now = int(time.time())
        for name in (f"node{number}" for number in range(1, count + 1)):
            write_series(
                address, build_series(describe_machine(name), (now - 60, now), instance=f"{name}.invalid:9100")
            )
        inventory = Path(folder, "hosts.ini")
        inventory.write_text(f"node[1:{count}]\n")
        settings = Settings(monitor=MonitorSettings(f"prometheus={address}"), history=HistorySettings(on=False))
        run(measure_round(Fleet.open([inventory], settings)))


if __name__ == "__main__":
    main()
