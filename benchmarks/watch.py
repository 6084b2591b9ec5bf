"""Compare `gridtui check` of 1,000 simulated nodes with and without the background monitor.

All of them share this machine's CPUs.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks import measure
from gridtui import sim

GRIDTUI = Path(sys.executable).with_name("gridtui")


def compare(inventory: Path, env: dict[str, str], pid: int, runs: int) -> None:
    def check(*words: str) -> measure.Cost:
        time.sleep(1)  # each node has new values, as in a run from cron
        return measure.command(GRIDTUI, "-i", inventory, "check", *words, env=env, expect=(0, 1, 2))

    def list_states(cost: measure.Cost) -> list[object]:
        return [(node["name"], node["state"], node["layer"]) for node in json.loads(cost.output)["nodes"]]

    costs = {"--direct": measure.median(lambda: check("--direct", "--json"))}
    for words in ((), ("--changed",), ("--format", "nagios"), ("--json",), ("--format", "prometheus")):
        costs[" ".join(words) or "text"] = measure.median(lambda words=words: check(*words), runs)
    measure.table("check; CPU and memory are the client's", costs, against="--direct")
    before = measure.process_cpu(pid)
    time.sleep(runs)
    load = (measure.process_cpu(pid) - before) / runs
    print(f"  the monitor uses {load:.0%} of a CPU and {measure.process_peak(pid) / 1e6:.0f} MB")
    different = sum(a != b for a, b in zip(list_states(costs["--json"]), list_states(costs["--direct"]), strict=True))
    if different:
        raise RuntimeError(f"the monitor has another result for {different} nodes")
    measure.check_target("seconds", costs["text"].wall, 0.1)


async def main(count: int, runs: int) -> None:
    print(measure.machine())
    with tempfile.TemporaryDirectory(prefix="gridtui-bench-") as folder:
        env = {"XDG_STATE_HOME": f"{folder}/state", "XDG_CONFIG_HOME": f"{folder}/config"}
        async with sim.start_process(count, Path(folder, "nodes"), calm=True, timeout=300) as nodes:
            argv = [GRIDTUI, "-i", nodes.inventory, "watch"]
            with subprocess.Popen(argv, env=os.environ | env, stderr=subprocess.DEVNULL) as monitor:
                try:
                    await asyncio.sleep(10 + count / 50)
                    compare(nodes.inventory, env, monitor.pid, runs)
                finally:
                    monitor.terminate()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=1000)
    parser.add_argument("--runs", type=int, default=15)
    options = parser.parse_args()
    asyncio.run(main(options.nodes, options.runs))
