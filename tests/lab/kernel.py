"""A lab node with its own kernel: cgroup v2 only, logind, block devices and real reboots.

It is User-mode Linux inside a container of the lab, and has that container's files and address.
"""

from __future__ import annotations

import shlex
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from ..program import Program
from . import image
from .docker import LabError, call, docker
from .lab import LOGIN, Lab, Node

_SETUP = """
set -eu
systemctl unmask systemd-udevd.service
systemctl enable systemd-networkd.service
systemctl mask systemd-networkd-wait-online.service
ln -s /dev/null /etc/systemd/system-generators/systemd-ssh-generator
mkdir -p /usr/lib/modules
cp -a /usr/lib/uml/modules/* /usr/lib/modules/
depmod "$(ls /usr/lib/modules)"
touch /etc/.updated /var/.updated
# Each command of a test would start and stop the service manager of root.
mkdir -p /var/lib/systemd/linger && touch /var/lib/systemd/linger/root
"""
_AMX_SOURCE = Path(__file__).with_name("kernel_amx.c").read_text()
_COMPILE = f"printf %s {shlex.quote(_AMX_SOURCE)} | tcc -shared -o /usr/lib/uml/amx.so -\n"
_PACKAGES = ("bubblewrap", "e2fsprogs", "kmod", "libc6-dev", "tcc", "udev", "user-mode-linux")
IMAGES = {
    release: image.Recipe(f"kernel{release}", base, _PACKAGES, _SETUP + _COMPILE)
    for release, base in image.DEBIAN.items()
}


class KernelLab(Lab):
    """A lab whose nodes run their own kernel.

    Each node has two empty disks, /dev/ubdb and /dev/ubdc. `run` logs in, because `docker exec` reaches only the
    container.
    """

    def run(
        self, name: str, argv: Sequence[str], *, check: bool = True, timeout: float = 60, user: str = "root"
    ) -> subprocess.CompletedProcess[str]:
        return call(
            ["ssh", "-F", str(self.ssh_config), "-l", user, name, shlex.join(argv)], check=check, timeout=timeout
        )

    def stop(self, name: str) -> float:
        docker("kill", self.node(name).container)
        return time.clock_gettime(time.CLOCK_BOOTTIME)

    def restart(self, name: str, *, wait: bool = True) -> None:
        boot = self.read_boot_id(name)
        self.run(name, ["systemctl", "reboot"], check=False)
        deadline = time.monotonic() + 300
        while wait and self.read_boot_id(name) in {boot, ""}:
            if time.monotonic() > deadline:
                raise LabError(f"{name} did not come back: see docker logs {self.node(name).container}")
            time.sleep(1)
        if wait:
            self.wait(name)

    def read_boot_id(self, name: str) -> str:
        """Empty if the node does not answer."""
        return self.run(name, ["cat", "/proc/sys/kernel/random/boot_id"], check=False).stdout

    def wait(self, name: str, *, timeout: float = 300) -> None:
        while docker("exec", self.node(name).container, "test", "-e", "/disks/a.img", check=False).returncode:
            if self.states()[name] != "running":
                raise LabError(f"{name} did not start: see docker logs {self.node(name).container}")
            time.sleep(0.5)
        self._write_files(self.nodes)
        super().wait(name, timeout=timeout)

    def _create(self, node: Node, options: Sequence[str] = (), command: Sequence[str] = ()) -> None:
        boot = Path(__file__).with_name("kernel.sh").read_text()
        resolver = Path("/etc/resolv.conf").read_text()  # Docker's own is on the container's loopback
        super()._create(
            node,
            [f"--env=RESOLVER={resolver}", "--volume=/disks", "--device=/dev/net/tun", "--init"],
            ["bash", "-c", boot],
        )


SLOW = "[ssh]\nconnect_timeout = 30\nlogin_timeout = 60\nkeepalive = 30\n"
"""Settings for a node that starts ten processes per second."""
GREEDY = """for n in 1 2 3; do python3 -c 'import time; x = b"x" * (80 << 20); time.sleep(60)' & done; wait"""
"""Three processes of 80 MB."""


@contextmanager
def open_program(lab: Lab, folder: Path, login: str = LOGIN) -> Iterator[Program]:
    """Yield gridtui, set up for this login."""
    with Program(folder) as program:
        program.settings(SLOW)
        inventory = program.inventory(lab.inventory_as(login) + "    gridtui_slots: 2\n")
        program.env["GRIDTUI_INVENTORY"] = str(inventory)
        yield program
