"""Compare gridtui with GNU parallel and Slurm: 1,000 jobs of `true` over four systemd nodes.

It also measures the time from a submit until the job runs.

    python -m benchmarks.jobs [--jobs 1000] [--starts 50] [--no-slurm]

- `gridtui, LEVEL`: `gridtui job submit --sandbox LEVEL --array 1-1000 --wait -- true` as a command, Python's start, the
  logins and the end of the last job included, with the state on disk. `plain` is what GNU parallel does, `systemd` what
  a job gets unless it asks for something else. A container's cost is podman's own: `tests/lab/sandbox_cost.py`.
- `GNU parallel`: `--sshlogin` of the same nodes over ssh's master connections, opened beforehand. The masters' CPU is
  not counted, which favours the peer. With its defaults, it logs in for each job.
- `Slurm`: an array of 1,000, from sbatch until the queue is empty. Its daemons are ready on the nodes, without
  accounting and without cgroups. The row describes this small lab: Slurm publishes 500 jobs a second.

Each tool runs one job per CPU on a node. The nodes are temporary containers on this machine (docs/DEVELOPMENT.md), so
wall time mostly reflects total CPU. The columns `nodes` and `here` show CPU per job on the nodes and on the controller.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import math
import os
import shlex
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from benchmarks import measure, peers
from benchmarks.measure import Cost
from benchmarks.slurm import RECIPE, Slurm
from gridtui._base.fanout import Stop
from gridtui.fleet import Fleet
from gridtui.jobs import JobId, Sandbox, SandboxLevel, Spec
from gridtui.jobs.model import ENDED
from tests.lab import image
from tests.lab.docker import LabError
from tests.lab.lab import Lab, narrate

BIN = Path(sys.executable).parent
NODES = 4
PEER = "GNU parallel"
DEFAULTS = "GNU parallel, defaults"
SLURM = "Slurm"
LEVELS = {f"gridtui, {level.word}": level for level in (SandboxLevel.PLAIN, SandboxLevel.BWRAP, SandboxLevel.SYSTEMD)}
START = 0.1
"""Target median seconds from submission to start."""
_TIMEOUT = 1800.0


@dataclass(frozen=True, slots=True)
class Run:
    """The result of one method. `nodes` is the CPU seconds of all nodes."""

    cost: Cost
    nodes: float


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=1000)
    parser.add_argument("--starts", type=int, default=50, help="jobs whose start is timed, one after the other")
    parser.add_argument("--no-slurm", action="store_true")
    options = parser.parse_args()
    print(f"jobs; {measure.machine()}; load {os.getloadavg()[0]:.1f} before")
    with nodes(slurm=not options.no_slurm) as lab, tempfile.TemporaryDirectory(prefix="gt-") as name:
        compare(lab, Path(name), options)


@contextlib.contextmanager
def nodes(*, slurm: bool) -> Iterator[Lab]:
    """Start four fresh nodes, without Slurm if its image cannot be built."""
    lab = Lab(recipe=RECIPE if slurm else image.NODE, say=narrate, login="root")
    with lab.lock(timeout=60):
        if lab.nodes:
            raise LabError("the lab is in use; fix: run `tests/lab/lab down`, or set another GRIDTUI_LAB_NUMBER")
        try:
            try:
                lab.up(NODES)
            except LabError as error:
                if not slurm:
                    raise
                print(f"  no image with Slurm: {error}")
                lab.recipe = image.NODE
                lab.up(NODES)
            for node in lab.nodes:
                lab.run(node.name, ["apt-get", "install", "--yes", "--quiet", "bubblewrap"])
            yield lab
        finally:
            lab.down()


def compare(lab: Lab, folder: Path, options: argparse.Namespace) -> None:
    cpus = os.cpu_count() or 1
    # Use fixed slots: the peers ignore node load, which here is this machine's.
    slots = folder / "slots.yaml"
    slots.write_text(f"lab:\n  vars:\n    gridtui_slots: {cpus}\n")
    inventory = [lab.inventory, slots]
    for name, value in environment(folder / "starts").items():
        os.environ[name] = value
    starts = asyncio.run(time_starts(inventory, options.starts))
    methods: dict[str, Callable[[], Cost]] = {
        title: partial(time_gridtui, inventory, folder / level.word, ("--sandbox", level.word), options.jobs)
        for title, level in LEVELS.items()
    } | {
        PEER: partial(parallel, lab, folder / "p", True, cpus, options.jobs),
        DEFAULTS: partial(parallel, lab, folder / "d", False, cpus, options.jobs),
    }
    runs = {title: _run(lab, method) for title, method in methods.items()}
    if lab.recipe == RECIPE:
        try:
            cluster = Slurm(lab)
            cluster.start(cpus)
            runs[SLURM] = _run(lab, partial(cluster.array, options.jobs))
            starts["srun"] = cluster.starts(options.starts)
        except LabError as error:
            print(f"  cannot start Slurm: {error}")
    _throughput(runs, options.jobs)
    _starts(starts)
    plain = next(iter(LEVELS))  # the others also isolate jobs, which the peer does not
    measure.check_target(f"wall against {PEER}, {plain}", runs[plain].cost.wall / runs[PEER].cost.wall, 1)
    measure.check_target(f"node CPU against {PEER}, {plain}", runs[plain].nodes / runs[PEER].nodes, 1)
    for title in LEVELS:
        measure.check_target(f"seconds from submit to start, {title}, median", statistics.median(starts[title]), START)


def _run(lab: Lab, method: Callable[[], Cost]) -> Run:
    before = _node_cpu(lab)
    return Run(method(), _node_cpu(lab) - before)


def time_gridtui(inventory: Sequence[Path], folder: Path, args: Sequence[str], count: int) -> Cost:
    """`gridtui job submit --wait`, with a queue of its own."""
    argv: list[str | Path] = [BIN / "gridtui", *(word for path in inventory for word in ("-i", path))]
    argv += ["job", "submit", "--array", f"1-{count}", *args, "--wait", "--", "true"]
    return measure.command(*argv, env=environment(folder), timeout=_TIMEOUT)


def parallel(lab: Lab, folder: Path, masters: bool, cpus: int, count: int) -> Cost:
    """Run GNU parallel with explicit slots, since detecting them needs it installed on the nodes.

    ssh masters are started beforehand: the option -M of version 20221122 (Debian 12) silently loses jobs.
    """
    folder.mkdir()
    config = folder / "ssh_config"
    log = folder / "log"
    persist = f"Host *\n  ControlMaster auto\n  ControlPersist {_TIMEOUT:.0f}\n  ControlPath {folder}/%C\n"
    config.write_text(peers.tune_ssh(lab.ssh_config.read_text() + persist) if masters else lab.ssh_config.read_text())
    argv: list[str | Path] = ["parallel", "--will-cite", "--joblog", log]
    for node in lab.nodes:
        argv += ["--sshlogin", f"{cpus}/ssh -F {shlex.quote(str(config))} {node.name}"]
    env = {"HOME": str(folder), "PARALLEL_HOME": str(folder / "parallel")}
    (folder / "parallel").mkdir()
    try:
        for node in lab.nodes if masters else ():
            measure.command("ssh", "-F", config, node.name, "true")
        cost = measure.command(*argv, "true", ":::", *map(str, range(1, count + 1)), env=env, timeout=_TIMEOUT)
    finally:
        for node in lab.nodes if masters else ():
            measure.command("ssh", "-F", config, "-O", "exit", node.name, expect=None)
    ran = len(log.read_text().splitlines()) - 1
    if ran != count:
        raise RuntimeError(f"GNU parallel ran {ran} of {count} jobs")
    return cost


def environment(folder: Path) -> dict[str, str]:
    """Return the environment of a new user."""
    return {"XDG_STATE_HOME": str(folder / "state"), "XDG_CONFIG_HOME": str(folder / "config")}


async def time_starts(inventory: Sequence[Path], count: int) -> dict[str, Sequence[float]]:
    """Measure seconds from `Fleet.submit` to the job's timestamp. Nodes share this machine's clock."""
    found: dict[str, Sequence[float]] = {}
    stop = Stop()
    async with Fleet.open(inventory) as fleet, asyncio.TaskGroup() as group:
        group.create_task(fleet.jobs.dispatch(stop))
        for title, level in LEVELS.items():
            spec = Spec("date +%s.%N", sandbox=Sandbox(level, level))
            for name in fleet.nodes:  # once each: the first job of a connection, and of a level, takes longer
                await _start(fleet, replace(spec, where=name))
            found[title] = [await _start(fleet, spec) for _ in range(count)]
        stop.ask()
    return found


async def _start(fleet: Fleet, spec: Spec) -> float:
    before = time.time()
    number = await fleet.submit(spec)
    await _end(fleet, number)
    output = b"".join([piece async for piece in fleet.jobs.logs(JobId(number))])
    return float(output) - before


async def _end(fleet: Fleet, number: int) -> None:
    async with asyncio.timeout(120):
        while fleet.jobs.show(JobId(number)).job.state not in ENDED:
            await asyncio.sleep(0.02)


def _node_cpu(lab: Lab) -> float:
    """Seconds of CPU of all processes in the nodes so far (cgroup-v1 cpuacct, else cgroup-v2)."""
    script = (
        "cat /sys/fs/cgroup/cpuacct/cpuacct.usage 2>/dev/null || "
        "sed -n 's/^usage_usec \\(.*\\)/\\1000/p' /sys/fs/cgroup/cpu.stat"
    )
    return sum(int(lab.run(node.name, ["sh", "-c", script]).stdout) for node in lab.nodes) / 1e9


def _throughput(runs: Mapping[str, Run], count: int) -> None:
    print(f"\n{count:,} jobs of `true` over {NODES} nodes (ms of CPU a job)")
    walls = [runs[title].cost.wall if title in runs else math.nan for title in (PEER, SLURM)]
    print(f"  {'':22} {'wall s':>8} {'jobs/s':>8} {'parallel':>8} {'Slurm':>8}  {'here':>7} {'nodes':>7}")
    for title, run in runs.items():
        here = "-" if title == SLURM else f"{1000 * run.cost.cpu / count:.1f}"
        print(
            f"  {title:22} {run.cost.wall:8.1f} {count / run.cost.wall:8.1f}"
            f" {walls[0] / run.cost.wall:7.1f}x {walls[1] / run.cost.wall:7.1f}x  "
            f"{here:>7} {1000 * run.nodes / count:7.1f}"
        )


def _starts(starts: Mapping[str, Sequence[float]]) -> None:
    print("\nfrom the submit of one job until it runs, warm, ms")
    print(f"  {'':22} {'median':>8} {'99th':>8}")
    for title, found in starts.items():
        worst = sorted(found)[min(len(found) - 1, int(0.99 * len(found)))]
        print(f"  {title:22} {1000 * statistics.median(found):8.0f} {1000 * worst:8.0f}")


if __name__ == "__main__":
    main()
