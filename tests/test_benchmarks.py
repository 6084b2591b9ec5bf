"""Each benchmark at a tiny size, so that it cannot rot. Their figures mean nothing here."""

import subprocess
import sys
from pathlib import Path

import pytest

from .programs import need

pytestmark = [pytest.mark.slow, pytest.mark.repeat, pytest.mark.timeout(1500)]

ROOT = Path(__file__).parents[1]
TINY = {
    "broadcast": ("--nodes 2 --large 2 --small 400", "dockerd tc", "rsync"),
    "check": ("--nodes 1 2 --simulated 2 --runs 1", "sshd", "CPU against bare logins"),
    "check_cost": ("--runs 1", "dockerd", "against a bare login"),
    "dashboard": ("--rows 30 --seconds 1 --keys 4 --starts 1", "btop", "glances"),
    "exec": ("--nodes 1 2 --runs 1 --commands true", "sshd pdsh parallel-ssh", "parallel-ssh library"),
    "growth": ("", "", "target"),
    "hardening": ("base", "dockerd nmap ssh-audit", "posture score"),
    "history": ("--nodes 2 --rounds 1", "ssh", "key meanwhile"),
    "jobs": ("--jobs 4 --starts 1", "dockerd parallel", "srun"),
    "key_exchange": ("", "sshd", "mlkem768x25519"),
    "ping": ("--hosts 10 --runs 1 --seconds 1", "fping", "per cent of a core"),
    "playbook": ("--nodes 1 --runs 1 --playbooks base", "sshd dockerd", "repeat, 1 shipped"),
    "probe_cost": ("", "prometheus-node-exporter", "relative to a scrape"),
    "prometheus": ("--nodes 2", "prometheus", "2 samples"),
    "provision": ("", "dockerd", "from a bare node"),
    "push": ("--times 1 --size 1 --files 5", "sshd rsync", "5 small files"),
    "queue": ("--alone 2 --many 10 --jobs 2000", "", "wall against the best peer"),
    "du": ("--files 2000", "dockerd", "relative to du"),
    "run": ("--calls 10 --files 5", "dockerd", "relative to Dask"),
    "scale": ("--nodes 2 --seconds 3", "ssh", "times that of streams"),
    "slow_link": ("--rounds 1 --rate 1000000 --round-trip 0.01 --models buffered", "btop", "Textual"),
    "urls": ("--runs 1 --timeout 1", "", "timeouts later"),
    "team_history": ("--nodes 6 --rounds 1", "sshd", "first contact"),
    "users": ("--accounts 20 --sources files nslcd", "dockerd", "accounts from nslcd"),
    "watch": ("--nodes 2 --runs 1", "ssh", "the monitor uses"),
}


@pytest.mark.parametrize(
    "name", [file.stem for file in sorted(ROOT.glob("benchmarks/*.py")) if "__main__" in file.read_text()]
)
def test_a_benchmark_runs_to_its_end(name):
    arguments, programs, expected = TINY[name]
    for program in programs.split():
        need(program)
    command = [sys.executable, "-m", f"benchmarks.{name}", *arguments.split()]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert expected in done.stdout
