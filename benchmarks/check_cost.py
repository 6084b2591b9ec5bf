"""What one `gridtui check` costs a lab node with systemd: the CPU of all its processes, against `ssh NODE true`.

Logins follow each other within seconds, so neither pays for the start of the user's systemd, which would hide the
difference.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

from benchmarks import measure, peers
from tests.lab.docker import docker
from tests.lab.lab import Lab, narrate
from tests.thresholds import disable_rules

TARGET = 1.6


def read_cpu(pid: str) -> float:
    """Return the seconds of a container. They are read from outside, because a command in it would count too."""
    cgroup = Path(f"/proc/{pid}/root/sys/fs/cgroup")
    if (cgroup / "cpuacct").exists():
        return int((cgroup / "cpuacct/cpuacct.usage").read_text()) / 1e9
    return int((cgroup / "cpu.stat").read_text().split()[1]) / 1e6


def compare(lab: Lab, folder: Path, times: int) -> None:
    (folder / "settings.toml").write_text(disable_rules())
    environment = {"XDG_STATE_HOME": str(folder), "GRIDTUI_CONFIG": str(folder / "settings.toml")}
    pid = docker("inspect", "--format", "{{.State.Pid}}", lab.node("node1").container).stdout.strip()

    def run(*words: str | Path) -> measure.Cost:
        before = read_cpu(pid)
        wall = measure.command(*words, env=environment).wall
        time.sleep(0.3)  # the logout
        return measure.Cost(wall, read_cpu(pid) - before, 0)

    options = [word for option in peers.list_ssh_options() for word in ("-o", option)]
    runs = {
        "gridtui check": partial(run, sys.executable, "-m", "gridtui", "-i", lab.inventory, "check", "-w", "node1"),
        "ssh": partial(run, "ssh", "-F", lab.ssh_config, *options, "-l", "lab", "node1", "true"),
    }
    measure.interleave(runs, 2)  # the first check has no state
    costs = measure.interleave(runs, times)
    measure.table("one node; CPU is the node's", costs, against="ssh")
    measure.check_target("the node's CPU against a bare login", costs["gridtui check"].cpu / costs["ssh"].cpu, TARGET)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=15)
    times = parser.parse_args().runs
    print(f"check_cost; {measure.machine()}")
    lab = Lab(say=narrate)
    with lab.lock(timeout=60), tempfile.TemporaryDirectory(prefix="gt-") as folder:
        try:
            lab.remake()
            compare(lab, Path(folder), times)
        finally:
            lab.down()


if __name__ == "__main__":
    main()
