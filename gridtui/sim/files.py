"""The keys, known_hosts and inventory needed to reach the simulated nodes.

Each run writes them afresh, only within the caller's directory (mode 0700).
"""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import asyncssh

from .population import USER as USER
from .population import NodeProfile, SimFault


@dataclass(frozen=True, slots=True)
class SimEndpoint:
    """A node's listening address and host key."""

    profile: NodeProfile
    host: str
    port: int
    key: asyncssh.SSHKey


@dataclass(frozen=True, slots=True)
class SimFiles:
    """Paths of the generated files."""

    path: Path

    @property
    def inventory(self) -> Path:
        return self.path / "inventory.yaml"

    @property
    def known_hosts(self) -> Path:
        return self.path / "known_hosts"

    @property
    def identity(self) -> Path:
        return self.path / "id_ed25519"


def write(path: Path, endpoints: Sequence[SimEndpoint], login: asyncssh.SSHKey, with_local: bool = False) -> SimFiles:
    """Write the private key `login`, known_hosts and the inventory into the directory `path`. Raises OSError.

    The directory is created if needed. With `with_local`, the inventory also lists this machine.
    """
    path = path.absolute()
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    path.chmod(0o700)
    folder = SimFiles(path)
    _put(folder.identity, login.export_private_key("openssh"))
    _put(folder.known_hosts, known_hosts(endpoints))
    _put(folder.inventory, inventory(folder, endpoints, with_local).encode())
    return folder


def known_hosts(endpoints: Iterable[SimEndpoint]) -> bytes:
    """Format known_hosts (sshd(8)), with missing or wrong keys for nodes that have these faults."""
    lines = []
    for endpoint in endpoints:
        if SimFault.UNKNOWN_KEY in endpoint.profile.faults:
            continue
        key = endpoint.key
        if SimFault.CHANGED_KEY in endpoint.profile.faults:
            key = asyncssh.generate_private_key("ssh-ed25519")
        host = endpoint.host if endpoint.port == 22 else f"[{endpoint.host}]:{endpoint.port}"
        lines.append(b"%s %s" % (host.encode(), key.export_public_key("openssh")))
    return b"".join(lines)


def inventory(folder: SimFiles, endpoints: Sequence[SimEndpoint], with_local: bool) -> str:
    """Format an Ansible YAML inventory. Ambiguous strings are quoted as JSON, a subset of YAML."""
    ports = {endpoint.port for endpoint in endpoints}
    shared_port = endpoints[0].port if len(ports) == 1 else None
    identity = json.dumps(str(folder.identity))
    ssh_options = json.dumps(_format_ssh_options(folder.known_hosts))

    lines = [
        "# SIMULATED nodes: none of them is real. Written by `python -m gridtui.sim`; valid while that process runs.",
        "all:",
    ]
    if with_local:
        lines += [
            "  hosts:",
            "    this-machine:  # this one is real",
            "      ansible_connection: local",
            "      gridtui_labels: {site: here, role: controller}",
        ]
    lines += [
        "  children:",
        "    simulated:",
        "      vars:",
        "        simulated: true",
        f"        ansible_user: {USER}",
        f"        ansible_ssh_private_key_file: {identity}",
        f"        ansible_ssh_common_args: {ssh_options}",
    ]
    if shared_port is not None:
        lines.append(f"        ansible_port: {shared_port}")
    lines.append("      children:")
    lines += _format_role_groups(endpoints, own_ports=shared_port is None)
    lines += _format_site_groups(endpoints)
    return "\n".join(lines) + "\n"


def _format_role_groups(endpoints: Sequence[SimEndpoint], own_ports: bool) -> list[str]:
    """Return the inventory's lines with one group for each role. They define the nodes and their variables.

    `own_ports` means that the nodes share no port, so that each needs its own `ansible_port`.
    """
    roles: dict[str, list[SimEndpoint]] = {}
    for endpoint in endpoints:
        roles.setdefault(endpoint.profile.role, []).append(endpoint)

    lines = []
    for role, members in roles.items():
        lines += [f"        {role}:", "          hosts:"]
        for endpoint in members:
            lines.append(f"            {endpoint.profile.name}:")
            for name, value in _build_variables(endpoint, own_ports).items():
                lines.append(f"              {name}: {_format_yaml(value)}")
    return lines


def _format_site_groups(endpoints: Sequence[SimEndpoint]) -> list[str]:
    """Return the inventory's lines with one group for each site."""
    sites: dict[str, list[str]] = {}
    for endpoint in endpoints:
        sites.setdefault(endpoint.profile.site, []).append(endpoint.profile.name)

    lines = []
    for site, names in sites.items():
        lines += [f"    site_{site}:", "      hosts:"]
        lines += [f"        {name}:" for name in names]
    return lines


def _build_variables(endpoint: SimEndpoint, own_port: bool) -> dict[str, object]:
    """Return a node's inventory variables. They include its port only with `own_port`."""
    profile = endpoint.profile
    values: dict[str, object] = {"ansible_host": endpoint.host}
    if own_port:
        values["ansible_port"] = endpoint.port
    values["gridtui_labels"] = profile.labels
    if profile.parent:
        values["gridtui_parent"] = profile.parent
    if SimFault.MAINTENANCE in profile.faults:
        values["gridtui_maintenance"] = True
    return values


def _format_yaml(value: object) -> str:
    """Return a value in YAML's one-line style. Texts must not need quotes."""
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{name}: {item}" for name, item in value.items()) + "}"
    return json.dumps(value) if isinstance(value, bool | int) else str(value)


def _format_ssh_options(known_hosts: Path) -> str:
    """Return the options that make ssh use only the simulation's known_hosts and key."""
    # ssh splits the value at spaces again (ssh_config(5)), so such a path needs inner quotes.
    path = str(known_hosts)
    value = f'"{path}"' if shlex.quote(path) != path else path
    return shlex.join(["-o", f"UserKnownHostsFile={value}", "-o", "IdentitiesOnly=yes"])


def _put(path: Path, data: bytes) -> None:
    """Replace `path` with `data`, mode 0600."""
    path.unlink(missing_ok=True)
    handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with os.fdopen(handle, "wb") as file:
        file.write(data)
