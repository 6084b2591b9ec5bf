"""Time everyday work on lab nodes.

`gridtui run` is compared with rsync and ssh, and `Executor.map` with `ProcessPoolExecutor` and Dask.

    python -m benchmarks.run [--calls 5000] [--files 10000] [--megabytes 500] [--only run]

- `run`: the whole command `gridtui run -- true` in a git repository: the first time, after one edit, and in an empty
  folder. The peer is `rsync -a` there, `ssh`, and `rsync -a` back, with their defaults and without `.git`. Each figure
  is the median of five runs that alternate with the peer's, on one node with logind, as a user without sudo. The floor
  is a script that only imports asyncssh, logs in, and runs `true`.
- `map`: tiny calls on three nodes with default arguments, from creating the executor to the last result. Dask has one
  single-threaded worker per CPU on each node, and is timed both with and without starting them. It needs the same minor
  version of Python here and on the nodes.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks import measure, peers
from gridtui import Executor
from tests.lab import controller
from tests.lab.docker import docker
from tests.lab.lab import Lab, narrate

CPUS = os.cpu_count() or 1
RUNS = 5
LOGIN = "grid"
OURS = "gridtui"
PEER = "rsync and ssh"
FLOOR = "floor"
ONLY_LOG_IN = """
import asyncio, sys, asyncssh
async def main(config, user):
    async with asyncssh.connect("node1", config=[config], username=user) as connection:
        await connection.run("true", check=True)
asyncio.run(main(*sys.argv[1:]))
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--calls", type=int, default=5000)
    parser.add_argument("--files", type=int, default=10_000)
    parser.add_argument("--megabytes", type=int, default=500)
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
                compare_run(lab, folder, options)
            if options.only != "run":
                compare_map(lab, inventory, options)
        finally:
            lab.down()


class Project:
    """A folder whose runs on node1 are measured, with gridtui and by hand."""

    def __init__(self, lab: Lab, folder: Path) -> None:
        self._lab = lab
        self._folder = folder
        folder.mkdir()
        inventory = folder.with_suffix(".yaml")
        # Without slots, a job would wait while the load of the earlier runs is still high.
        inventory.write_text(f"{lab.inventory_as(LOGIN)}    gridtui_slots: {CPUS}\n")
        ssh = f"ssh -F {lab.ssh_config} -l {LOGIN}"
        copy = f"rsync -a --no-o --no-g --exclude .git -e '{ssh}'"  # as for a user who is not root
        there = f"node1:peer-{folder.name}/"
        self.commands = {
            OURS: [sys.executable, "-m", "gridtui", f"-i{inventory}", "run", "-w", "node1", "--", "true"],
            PEER: ["sh", "-ec", f"{copy} ./ {there}; {ssh} node1 true; {copy} {there} ./"],
            FLOOR: [sys.executable, "-c", ONLY_LOG_IN, str(lab.ssh_config), LOGIN],
        }
        self.processes: dict[str, int] = {}
        """How many processes each tool's last run has started on the node."""

    def fill(self, files: int, megabytes: int) -> None:
        """Make it a git repository of files that cannot be compressed."""
        for number in range(files):
            path = self._folder / f"package{number // 50}" / f"module{number}.py"
            path.parent.mkdir(exist_ok=True)
            path.write_bytes(os.urandom(megabytes * 10**6 // files))
        git = "git -c user.name=b -c user.email=b@example.net -c core.compression=0 -c gc.auto=0"
        subprocess.run(f"git init -q; {git} add .; {git} commit -qm 1", shell=True, cwd=self._folder, check=True)

    def edit(self) -> None:
        (self._folder / "package0/module0.py").write_bytes(os.urandom(random.randrange(4000, 9000)))

    def forget(self) -> None:
        """Remove all that both tools have stored of projects, here and on the node."""
        for name in ("inputs", "projects"):
            shutil.rmtree(Path(os.environ["XDG_STATE_HOME"], "gridtui/jobs", name), ignore_errors=True)
        removal = "cd && rm -rf peer-* .local/state/gridtui/workspaces .local/state/gridtui/jobs/cache"
        self._lab.run("node1", ["sh", "-c", removal], user=LOGIN, timeout=600)

    def measure(self, tool: str, prepare: Callable[[], None] = lambda: None) -> measure.Cost:
        prepare()
        os.sync()  # so that no run pays for the writes of the one before
        first_process = self._read_process_id()
        cost = measure.command(*self.commands[tool], cwd=self._folder, timeout=1200)
        self.processes[tool] = self._read_process_id() - first_process
        return cost

    def _read_process_id(self) -> int:
        return int(self._lab.run("node1", ["sh", "-c", "echo $$"]).stdout)

    def compare(self, title: str, target: float, tools: Sequence[str], prepare: Callable[[], None]) -> None:
        costs = measure.interleave({tool: partial(self.measure, tool, prepare) for tool in tools}, RUNS)
        measure.table(title, costs, against=PEER)
        print("  processes on the node: " + ", ".join(f"{tool} {self.processes[tool]}" for tool in tools))
        measure.check_target("time relative to rsync and ssh", costs[OURS].wall / costs[PEER].wall, target)


def compare_run(lab: Lab, folder: Path, options: argparse.Namespace) -> None:
    empty = Project(lab, folder / "empty")
    for tool in (OURS, PEER):
        empty.measure(tool)  # the node gets the runner, and tests its sandboxes
    empty.compare("an empty project", 1.1, (OURS, PEER, FLOOR), prepare=lambda: None)

    project = Project(lab, folder / "project")
    project.fill(options.files, options.megabytes)
    size = f"{options.files:,} files, {options.megabytes:,} MB"
    project.compare(f"the first time, {size}", 2, (OURS, PEER), prepare=project.forget)
    project.measure(OURS)  # the peer's last run has removed the workspace
    project.compare(f"after one edit, {size}", 1.3, (OURS, PEER), prepare=project.edit)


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
