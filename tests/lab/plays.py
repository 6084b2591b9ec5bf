"""Runs shipped playbooks on lab nodes with plain `ansible-playbook`: they must work without gridtui."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from .docker import ENV
from .lab import Lab

ROOT = Path(__file__).parents[2]
SEVEN = ("base", "ssh", "firewall", "sandbox", "ids", "updates", "mesh")
"""The shipped playbooks that set a node up."""
_RECAP = re.compile(r"^(\S+) +: +((?:\w+=\d+ *)+)$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Played:
    """Exit status, output, and the recap's counts by node (`ok`, `changed`, `failed`, `unreachable`, ...)."""

    status: int
    output: str
    recap: Mapping[str, Mapping[str, int]]

    @property
    def changed(self) -> dict[str, int]:
        return {node: counts["changed"] for node, counts in self.recap.items()}

    @property
    def failed(self) -> dict[str, int]:
        return {node: counts["failed"] + counts["unreachable"] for node, counts in self.recap.items()}


def play(
    lab: Lab,
    playbook: str | Path,
    *words: str,
    hosts: str = "all",
    must_succeed: bool = True,
    inventory: Path | None = None,
    **extra: object,
) -> Played:
    """Run a playbook by name or path.

    With `must_succeed`, assert success on all nodes. `inventory` replaces the lab's.
    """
    path = ROOT / "playbooks" / f"{playbook}.yml" if isinstance(playbook, str) else playbook
    # A long window tolerates a busy machine, and costs nothing when the change is confirmed.
    variables = {"gridtui_hosts": hosts, **({"gridtui_window": 240} if must_succeed else {}), **extra}
    done = subprocess.run(
        [
            *(
                str(Path(sys.executable).with_name("ansible-playbook")),
                "-i",
                str(inventory or lab.inventory),
                str(path),
            ),
            *("-e", json.dumps(variables), *words),
        ],
        env={
            **ENV,
            "ANSIBLE_HOME": str(lab.folder / "ansible"),
            "ANSIBLE_ROLES_PATH": str(ROOT / "playbooks" / "roles"),
            "ANSIBLE_PIPELINING": "1",
            "ANSIBLE_NOCOLOR": "1",
            "ANSIBLE_FORKS": "4",
            "ANSIBLE_INTERNAL_POLL_INTERVAL": "0.01",  # the default, 1 ms, takes CPU time from the nodes
        },
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=1200,
        check=False,
        text=True,
    )
    recap = {
        node: {name: int(value) for name, value in (pair.split("=") for pair in counts.split())}
        for node, counts in _RECAP.findall(done.stdout)
    }
    played = Played(done.returncode, done.stdout, recap)
    if must_succeed:
        assert played.status == 0 and recap and not any(played.failed.values()), played.output
    return played
