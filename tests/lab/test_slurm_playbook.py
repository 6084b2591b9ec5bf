"""The playbook slurm: the life of one cluster. The tests build on each other.

GRIDTUI_LAB_DEBIAN=13 runs them with Slurm 24.11 instead of 22.05.
"""

from __future__ import annotations

import base64
import json
import os
from collections.abc import Iterator

import pytest

from tests.waiting import until

from ..program import Program
from . import slurm
from .lab import Lab
from .plays import play

pytestmark = pytest.mark.timeout(240)

IMAGES = slurm.IMAGES
DEBIAN = (int(os.environ.get("GRIDTUI_LAB_DEBIAN", "12")),)
NODES = ("node1", "node2", "node3")
VARIABLES = {
    "slurm_users": ["alice", {"name": "bob", "share": 3, "limits": {"jobs": 1, "submitted": 2}}],
    "slurm_settings": {"SlurmctldTimeout": 10, "JobAcctGatherFrequency": 1},
}


class PlaybookCluster:
    def __init__(self, lab: Lab, program: Program) -> None:
        self.lab = lab
        self.program = program

    def run(self, *words: str, succeeds: bool = True) -> str:
        variables = [word for name, value in VARIABLES.items() for word in ("-e", f"{name}={json.dumps(value)}")]
        done = self.program.run("-i", str(self.lab.inventory), "playbook", "run", "slurm", *variables, *words)
        assert (done.status == 0) == succeeds, done.stderr
        return done.stdout + done.stderr

    def shell(self, node: str, script: str, user: str = "root") -> str:
        return self.lab.run(node, ["sh", "-c", f"cd /tmp; {script}"], user=user, timeout=240).stdout.strip()

    def expect(self, node: str, script: str, wanted: str) -> None:
        def ask():
            return self.shell(node, f"{script} || :")

        until(lambda: ask() == wanted, lambda: (script, ask()), 240)

    def submit(self, node: str, name: str, options: str = "", user: str = "alice") -> str:
        """Submit a job that logs each start in /tmp/NAME.runs, and ends when /tmp/NAME.end exists."""
        script = f"echo run >>{name}.runs; until [ -e {name}.end ]; do sleep 0.5; done"
        return self.shell(node, f"sbatch --parsable -w {node} -J {name} {options} --wrap '{script}'", user)

    def expect_state(self, name: str, state: str) -> None:
        self.expect("node2", f"squeue -h -t all -n {name} -o %T", state)

    def finish(self, node: str, *names: str) -> None:
        for name in names:
            self.shell(node, f"touch {name}.end")
            self.expect_state(name, "COMPLETED")
            assert self.shell(node, f"cat {name}.runs") == "run"


@pytest.fixture(scope="module")
def cluster(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[PlaybookCluster]:
    with Program(tmp_path_factory.mktemp("slurm")) as program:
        yield PlaybookCluster(lab, program)


def test_a_dry_run_on_new_nodes(cluster: PlaybookCluster) -> None:
    output = cluster.run("--check", "--diff", "-w", "node1")
    assert "+NodeName=node1 " in output and "+create user alice with uid 20000" in output
    cluster.shell("node1", "! test -e /var/lib/gridtui -o -e /etc/munge -o -e /etc/slurm/slurm.conf")


def test_a_node_joins_while_a_job_runs(cluster: PlaybookCluster, lab: Lab) -> None:
    output = cluster.run("--diff", "-w", "node[1-2]")
    cluster.submit("node1", "early")
    cluster.expect_state("early", "RUNNING")
    # node3 gets a GPU, and writable cgroups within its container.
    cluster.shell("node3", "mknod /dev/nvidia0 c 1 7")  # the same device as /dev/full
    cluster.shell("node3", "awk '$3 == \"cgroup\" { print $2 }' /proc/mounts | xargs -rn1 mount -o remount,bind,rw")
    cluster.shell("node1", "echo '# mine' >>/etc/slurm/slurm.conf")
    output += play(lab, "slurm", "--diff", "-vvv", "-l", "node3", "-e", json.dumps(VARIABLES)).output
    assert "node1: note: the edits in /etc/slurm/slurm.conf are saved" in output
    cluster.shell("node1", "grep mine /var/backups/gridtui/slurm-*/etc/slurm/slurm.conf && rm -r /var/backups/gridtui")
    assert sorted(cluster.shell("node1", "srun -N3 printenv SLURMD_NODENAME", "alice").split()) == list(NODES)
    assert cluster.shell("node1", "srun --gpus=1 printenv SLURMD_NODENAME CUDA_VISIBLE_DEVICES", "alice") == "node3\n0"
    cluster.finish("node1", "early")

    key = base64.b64decode(cluster.shell("node3", "base64 /etc/munge/munge.key"))
    texts = [path.read_bytes() for path in cluster.program.folder.rglob("*") if path.is_file()]
    texts += [output.encode(), *(cluster.shell(node, "journalctl -a").encode() for node in NODES)]
    assert not any(form[:24] in text for form in (key, key.hex().encode(), base64.b64encode(key)) for text in texts)


def test_further_runs_change_nothing(cluster: PlaybookCluster) -> None:
    assert ": 3 ok\n" in cluster.run()  # not `matching`: a node has joined
    assert ": 1 matching\n" in cluster.run("-w", "node3")


def test_memory_is_limited_with_and_without_cgroups(cluster: PlaybookCluster) -> None:
    script = """python3 -c 'import time; x = b\\"x\\" * (150 << 20); time.sleep(900)'"""
    for node in ("node1", "node3"):
        cluster.shell(node, f'sbatch -w {node} --mem=40 -o memory.log --wrap "{script}"', "alice")
    cluster.expect("node1", "squeue -h", "")
    for node in ("node1", "node3"):
        confined = "task/cgroup" in cluster.shell(node, "cat /etc/slurm/slurm.conf")
        assert ("Killed" if confined else "memory limit") in cluster.shell(node, "cat memory.log")


def test_users_have_shares_and_limits(cluster: PlaybookCluster) -> None:
    cluster.submit("node1", "first", user="bob")
    cluster.expect_state("first", "RUNNING")
    cluster.submit("node1", "second", user="bob")
    cluster.expect("node1", "squeue -h -n second -o %r", "AssocMaxJobsLimit")
    assert "AssocMaxSubmitJobLimit" in cluster.shell("node3", "! sbatch --wrap true 2>&1", "bob")
    assert "Invalid account" in cluster.shell("node3", "! sbatch --wrap true 2>&1", "daemon")
    assert cluster.shell("node3", "sshare -nPU -u alice,bob -o user,rawshares") == "alice|1\nbob|3"
    cluster.finish("node1", "first", "second")
    cluster.expect("node3", "sacct -nXP -u bob --name=first -o state", "COMPLETED")


def test_the_queue_survives_a_power_cut_of_the_controller_and_its_return(cluster: PlaybookCluster, lab: Lab) -> None:
    running = cluster.submit("node3", "running")
    cluster.expect_state("running", "RUNNING")
    cluster.submit("node3", "waiter", f"-d afterok:{running}")
    cluster.expect("node2", "grep -q waiter /var/lib/gridtui-slurm/state/job_state && echo copied", "copied")
    lab.stop("node1")
    cluster.expect("node2", "cat /var/lib/gridtui-slurm/role", "active")
    cluster.finish("node3", "running")
    cluster.expect("node3", "cat waiter.runs", "run")
    cluster.submit("node3", "late", "--exclusive")
    lab.start("node1")
    cluster.expect("node2", "cat /var/lib/gridtui-slurm/role", "standby")
    cluster.finish("node3", "running", "waiter", "late")


def test_the_controller_leaves_while_a_job_runs(cluster: PlaybookCluster) -> None:
    cluster.submit("node3", "survivor")
    cluster.expect_state("survivor", "RUNNING")
    assert "cannot remove node3: jobs are running" in cluster.run("--undo", "-w", "node3", succeeds=False)
    assert "controller: node2, backup: node3" in cluster.run("--undo", "-w", "node1")
    assert cluster.shell("node3", "sinfo -h -o %N") == "node[2-3]"
    cluster.finish("node3", "survivor")


def test_undo_leaves_only_the_accounting_history(cluster: PlaybookCluster) -> None:
    cluster.run("--undo")
    cluster.shell("node2", "grep -q survivor /var/backups/gridtui/slurm-*.sql")
    for node in NODES:
        files = (
            "ls -d /etc/munge /etc/slurm/[scg]* /var/lib/gridtui-* /usr/bin/sbatch; find /etc/systemd -name '*slurm*'"
        )
        assert cluster.shell(node, f"{files}; id alice; pgrep -l 'slurm|munge|maria|rsync' || :") == ""
