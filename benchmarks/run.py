"""Everyday work on three lab nodes: `gridtui run` against `gridtui exec`, and `Executor.map` against `ProcessPoolExecutor` and Dask.

    python -m benchmarks.run [--calls 5000] [--files 2000]

- `run`: seconds from the start of gridtui until the command starts, for an unchanged project that the node has seen.
- `map`: tiny calls with default arguments, from creating the executor to the last result. Dask has one single-threaded worker per CPU on
  each node, and is timed both with and without starting them. It needs the same minor version of Python here and on the nodes.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

from benchmarks import measure, peers
from gridtui import Executor
from tests.lab.docker import docker
from tests.lab.lab import Lab, narrate

CPUS = os.cpu_count() or 1
RUNS = 5


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--calls", type=int, default=5000)
    parser.add_argument("--files", type=int, default=2000)
    options = parser.parse_args()
    print(f"run; {measure.machine()}; load {os.getloadavg()[0]:.1f} before")
    lab = Lab(say=narrate)
    with lab.lock(timeout=60), tempfile.TemporaryDirectory(prefix="gt-") as name:
        folder = Path(name)
        os.environ["XDG_STATE_HOME"] = str(folder / "state")
        (folder / "slots.yaml").write_text(f"lab:\n  vars:\n    gridtui_slots: {CPUS}\n")
        try:
            lab.remake(at_least=3)
            inventory = [lab.inventory, folder / "slots.yaml"]
            compare_run(inventory, folder / "project", options.files)
            compare_map(lab, inventory, options)
        finally:
            lab.down()


def compare_run(inventory: list[Path], project: Path, files: int) -> None:
    for number in range(files):
        path = project / f"package{number // 50}" / f"module{number}.py"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"# {number}\n" * 400)

    def time_start(verb: str) -> float:
        words = [sys.executable, "-m", "gridtui", *(f"-i{path}" for path in inventory), verb, "-w", "node1"]
        began = time.time()  # the nodes share this machine's clock
        done = subprocess.run([*words, "--", "date +%s.%N"], cwd=project, capture_output=True, check=True)
        return float(done.stdout.split()[-1]) - began

    first = time_start("run")
    run, peer = (statistics.median(time_start(verb) for _ in range(RUNS)) for verb in ("run", "exec"))
    print(f"  start with {files:,} files: first run {first:.2f} s, later runs {run:.2f} s, exec {peer:.2f} s")
    measure.check_target("seconds by which run starts later than exec", run - peer, 2)


def compare_map(lab: Lab, inventory: list[Path], options: argparse.Namespace) -> None:
    items = range(-options.calls, 0)
    expected = list(map(abs, items))

    def time_map(create: Callable[[], Any]) -> float:
        began = time.monotonic()
        with create() as pool:
            assert list(pool.map(abs, items)) == expected
            return time.monotonic() - began

    ours, pool = (
        statistics.median(time_map(create) for _ in range(RUNS))
        for create in (lambda: Executor(inventory), ProcessPoolExecutor)
    )
    print(f"  {options.calls:,} calls: gridtui {ours:.2f} s, ProcessPoolExecutor {pool:.2f} s")
    measure.check_target("time relative to ProcessPoolExecutor", ours / pool, 8)
    start, dask = time_dask(lab, str(peers.install("dask")), items)
    print(f"  Dask: {dask:.2f} s, after {start:.2f} s for starting its workers")
    measure.check_target("time relative to Dask with running workers", ours / dask, 1)


def time_dask(lab: Lab, directory: str, items: range) -> tuple[float, float]:
    sys.path.insert(0, directory)
    from distributed import Client, LocalCluster

    for node in lab.nodes:
        docker("cp", directory, f"{node.container}:/opt/dask")
    began = time.monotonic()
    gateway = lab.nodes[0].address.rpartition(".")[0] + ".1"
    with LocalCluster(n_workers=0, host=gateway, dashboard_address=None) as cluster, Client(cluster) as client:
        worker = f"python3 -m dask worker {cluster.scheduler_address} --nworkers {CPUS} --nthreads 1 --no-dashboard"
        for node in lab.nodes:
            lab.run(node.name, ["systemd-run", "--setenv=PYTHONPATH=/opt/dask", *worker.split()])
        client.wait_for_workers(len(lab.nodes) * CPUS, timeout=120)
        start, times = time.monotonic() - began, []
        for _ in range(RUNS):
            began = time.monotonic()
            client.gather(client.map(abs, items, pure=False))
            times.append(time.monotonic() - began)
    return start, statistics.median(times)


if __name__ == "__main__":
    main()
