"""Time everyday work on three lab nodes.

`gridtui run` is compared with rsync and ssh, and `Executor.map` with `ProcessPoolExecutor` and Dask.

    python -m benchmarks.run [--calls 5000] [--files 2000] [--megabytes 8] [--only run]

- `run`: a whole second run after one edit of a git repository, with one result. The peer is `rsync -a` there, `ssh`,
  and `rsync -a` back, with their defaults and without `.git`. The two alternate. `--files 20000 --megabytes 1000` is
  the large case.
- `map`: tiny calls with default arguments, from creating the executor to the last result. Dask has one single-threaded
  worker per CPU on each node, and is timed both with and without starting them. It needs the same minor version of
  Python here and on the nodes.
"""

from __future__ import annotations

import argparse
import os
import random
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
from tests.lab import controller
from tests.lab.docker import docker
from tests.lab.lab import Lab, narrate

CPUS = os.cpu_count() or 1
RUNS = 5


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--calls", type=int, default=5000)
    parser.add_argument("--files", type=int, default=2000)
    parser.add_argument("--megabytes", type=int, default=8)
    parser.add_argument("--only", choices=["run", "map"])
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
            if options.only != "map":
                compare_run(lab, inventory, folder / "project", options)
            if options.only != "run":
                compare_map(lab, inventory, options)
        finally:
            lab.down()


def compare_run(lab: Lab, inventory: list[Path], project: Path, options: argparse.Namespace) -> None:
    for number in range(options.files):
        path = project / f"package{number // 50}" / f"module{number}.py"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(os.urandom(options.megabytes * 10**6 // options.files))
    identity = "-c user.name=b -c user.email=b@example.net -c core.compression=0 -c gc.auto=0"
    subprocess.run(
        f"git init -q; git {identity} add .; git {identity} commit -qm 1", shell=True, cwd=project, check=True
    )
    command = "cp package0/module0.py result"
    ssh = f"ssh -F {lab.inventory.with_name('ssh_config')} -l lab"
    ours = [sys.executable, "-m", "gridtui", *(f"-i{path}" for path in inventory), "run", "-w", "node1", "--", command]
    copy = f"rsync -a --no-o --no-g --exclude .git -e '{ssh}'"  # as for a user who is not root
    peer = ["sh", "-ec", f"{copy} ./ node1:peer/; {ssh} node1 'cd peer && {command}'; {copy} node1:peer/ ./"]

    def time_run(words: list[str]) -> float:
        (project / "package0/module0.py").write_bytes(edit := os.urandom(random.randrange(4000, 9000)))
        began = time.monotonic()
        subprocess.run(words, cwd=project, stdin=subprocess.DEVNULL, capture_output=True, check=True)
        seconds = time.monotonic() - began
        assert (project / "result").read_bytes() == edit
        return seconds

    first = time_run(ours), time_run(peer)
    os.sync()
    run, rsync = map(statistics.median, zip(*((time_run(ours), time_run(peer)) for _ in range(RUNS)), strict=True))
    print(f"  {options.files:,} files, {options.megabytes:,} MB: first run {first[0]:.1f} s, rsync {first[1]:.1f} s")
    print(f"  after one edit: gridtui {run:.2f} s, rsync and ssh {rsync:.2f} s")
    measure.check_target("time relative to rsync and ssh", run / rsync, 1.5)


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
        controller.copy(node.container, *controller.PYTHON)  # Dask needs the same Python everywhere
    began = time.monotonic()
    gateway = lab.nodes[0].address.rpartition(".")[0] + ".1"
    with LocalCluster(n_workers=0, host=gateway, dashboard_address=None) as cluster, Client(cluster) as client:
        python = f"{sys.base_prefix}/bin/python3"
        worker = f"{python} -m dask worker {cluster.scheduler_address} --nworkers {CPUS} --nthreads 1 --no-dashboard"
        for node in lab.nodes:
            lab.run(node.name, ["systemd-run", "--setenv=PYTHONPATH=/opt/dask", *worker.split()])
        client.wait_for_workers(len(lab.nodes) * CPUS, timeout=120)
        start = time.monotonic() - began
        times = []
        for _ in range(RUNS):
            began = time.monotonic()
            client.gather(client.map(abs, items, pure=False))
            times.append(time.monotonic() - began)
    return start, statistics.median(times)


if __name__ == "__main__":
    main()
