"""Many OpenSSH nodes on one machine: one sshd behind many loopback addresses, with configuration for each tool.

All nodes share the same cores, so wall time is dominated by the server. Client CPU is the better comparison.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks import measure, peers
from tests.ssh.openssh import Sshd, public

FANOUT = "64"
FLOOR = "floor: the servers"


@dataclass(frozen=True, slots=True)
class Farm:
    """`count` names, n1 to nN, that all lead to one sshd."""

    count: int
    inventory: Path
    """For gridtui and Ansible."""
    ssh_config: Path
    """For `ssh -F`, with gridtui's cryptography."""
    default_config: Path
    """The same with OpenSSH's defaults."""
    environment: dict[str, str]
    """Keeps the programs' own state out of the home folder."""

    @property
    def node_set(self) -> str:
        """The names as ClusterShell and pdsh write them."""
        return "n1" if self.count == 1 else f"n[1-{self.count}]"

    def build_clush(self, config: Path, command: str) -> list[str | Path]:
        clush = Path(sys.executable).with_name("clush")
        return [clush, "-b", "-S", "-f", FANOUT, "--options", f"-F {config}", "-w", self.node_set, command]


def measure_floor(run: Callable[[], measure.Cost]) -> measure.Cost:
    """Return what `run` costs besides its own processes.

    On a quiet machine, that is the cost of the servers. The wall time is that CPU time, spread over all cores.
    """

    def read_busy() -> float:
        user, nice, system, _, _, irq, soft = map(int, Path("/proc/stat").read_text().split()[1:8])
        return (user + nice + system + irq + soft) / os.sysconf("SC_CLK_TCK")

    before = read_busy()
    own = run().cpu
    served = max(0.0, read_busy() - before - own)
    return measure.Cost(served / (os.cpu_count() or 1), served, 0)


@contextmanager
def farm(folder: Path, count: int, *more: str) -> Iterator[Farm]:
    """Run sshd with `more` sshd_config lines, and write an inventory and ssh_config for it."""
    home = folder / "home"
    home.mkdir(parents=True)
    # Use an empty home: a slow ~/.bashrc would dominate every login.
    options = [
        f"SetEnv HOME={home}",
        "MaxStartups 1000",
        "MaxSessions 100",
        "UseDNS no",
        "PerSourceMaxStartups none",
        "LogLevel ERROR",
    ]
    with Sshd(folder / "sshd", options=[*options, *more], address="0.0.0.0") as sshd:
        known = folder / "known_hosts"
        known.write_text(f"[127.9.*]:{sshd.port} {' '.join(public(sshd.host_keys[0]).split()[:2])}\n")
        addresses = {f"n{index}": f"127.9.{index // 250}.{index % 250 + 1}" for index in range(1, count + 1)}
        config = folder / "ssh_config"
        defaults = folder / "default_config"
        lines = [f"Host {name}\n  HostName {address}\n" for name, address in addresses.items()]
        common = {
            "Port": sshd.port,
            "User": sshd.user,
            "IdentityFile": sshd.identity,
            "IdentitiesOnly": "yes",
            "UserKnownHostsFile": known,
            "BatchMode": "yes",
            "LogLevel": "ERROR",
        }
        defaults.write_text(
            "".join(lines) + "Host *\n" + "".join(f"  {key} {value}\n" for key, value in common.items())
        )
        config.write_text(peers.tune_ssh(defaults.read_text()))
        inventory = folder / "inventory.ini"
        hosts = [f"{name} ansible_host={address}\n" for name, address in addresses.items()]
        variables = [
            f"ansible_port={sshd.port}",
            f"ansible_user={sshd.user}",
            f"ansible_ssh_private_key_file={sshd.identity}",
            f"ansible_ssh_common_args='-F none -o IdentitiesOnly=yes -o UserKnownHostsFile={known}'",
            "ansible_python_interpreter=/usr/bin/python3",
        ]
        inventory.write_text("".join(hosts) + "[all:vars]\n" + "\n".join(variables) + "\n")
        environment = {
            "PYTHONDONTWRITEBYTECODE": "",  # a cron job has its byte code cached
            "XDG_STATE_HOME": str(folder / "state"),
            "XDG_CONFIG_HOME": str(folder / "config"),
            "ANSIBLE_LOCAL_TEMP": str(folder / "ansible"),
            "ANSIBLE_DEPRECATION_WARNINGS": "False",
            "PDSH_SSH_ARGS_APPEND": f"-F {config}",
        }
        yield Farm(count, inventory, config, defaults, environment)
