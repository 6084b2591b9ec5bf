"""Extra lab nodes with a renderer and ffmpeg, for the examples. Requires a running lab."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from . import image
from .docker import docker
from .lab import FIRST, LABEL, NETWORK, RUN, SUBNET, Lab, Node

WORKSHOP = image.Recipe(
    name="workshop",
    base=image.NODE,
    packages=("ffmpeg", "povray"),
    setup="apt-get clean; rm -rf /var/lib/apt/lists/*",
)

_LABEL = f"{LABEL}.workshop"
_OFFSET = 60
"""Addresses are apart from those of other nodes: 198.18.N.71 and up."""


class Workshop:
    """A few such nodes: `work1`, `work2`, ..., with the lab's key, and an inventory of them."""

    def __init__(self, lab: Lab, count: int, folder: Path) -> None:
        self.lab = lab
        self.nodes = tuple(
            Node(f"work{number}", str(SUBNET[FIRST + _OFFSET + number])) for number in range(1, count + 1)
        )
        self.inventory = folder / "workshop.yaml"
        self._known_hosts = folder / "workshop_known_hosts"

    def make(self) -> None:
        """Make and boot them. Raises LabError."""
        self.remove()
        self.lab.build(WORKSHOP)
        for node in self.nodes:
            docker(
                "create",
                f"--name={node.container}",
                f"--hostname={node.name}",
                f"--label={_LABEL}={node.name}",
                f"--network={NETWORK}",
                f"--ip={node.address}",
                *RUN,
                WORKSHOP.tag,
            )
            docker("cp", "--archive", "-", f"{node.container}:/", stdin=self.lab._authorized_keys())
            docker("start", node.container)
        for node in self.nodes:
            self.lab.wait(node.name)
        self._write()

    def _write(self) -> None:
        keys = [
            f"{node.address} {' '.join(line.split()[:2])}\n"
            for node in self.nodes
            for line in self.lab.run(node.name, ["sh", "-c", "cat /etc/ssh/ssh_host_*_key.pub"]).stdout.splitlines()
        ]
        self._known_hosts.write_text("".join(keys))
        hosts = "".join(f"    {node.name}: {{ansible_host: {node.address}}}\n" for node in self.nodes)
        self.inventory.write_text(
            # The nodes' load is the host's.
            f"workshop:\n  hosts:\n{hosts}  vars:\n    ansible_user: root\n    gridtui_slots: 2\n"
            f"    ansible_ssh_private_key_file: {json.dumps(str(self.lab.key))}\n"
            f"    ansible_ssh_common_args: {json.dumps(f'-o UserKnownHostsFile={self._known_hosts}')}\n"
        )

    def remove(self) -> None:
        """Remove the nodes, including those of a killed run."""
        found = docker("ps", "--all", "--quiet", f"--filter=label={_LABEL}").stdout.split()
        if found:
            docker("rm", "--force", "--volumes", *found, timeout=120)


@contextmanager
def workshop(lab: Lab, folder: Path, count: int = 2) -> Iterator[Workshop]:
    """Such nodes for the length of a context."""
    made = Workshop(lab, count, folder)
    try:
        made.make()
        yield made
    finally:
        made.remove()
