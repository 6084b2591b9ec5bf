"""Finds what the shipped playbook `firewall` would take away from a node: mainly the ports that it closes.

`settings` are the role's variables without their prefix (see losses.py). `facts` is what the node has reported, as text
by section. `settings["unknown"]` names the variables that only Ansible can evaluate.

These sections come from losses.sh:

    sockets     `PROTOCOL ADDRESS:PORT INODE` for each listening socket, in hexadecimal as in /proc/net/tcp
    programs    `INODE NAME` for each program that holds such a socket
    ephemeral   the first and the last port that the kernel gives to clients
    mesh_port   the UDP port of gridtui's encrypted network between the nodes

These come from the role's own firewall.sh:

    table       gridtui's nftables table, if it is loaded
    intact      not empty if that table is still as gridtui has loaded it
    tables      the names of other tables that filter packets
    links       the output of `ip -o address`
    ports       sshd's ports
    login       $SSH_CONNECTION of this login
"""

from __future__ import annotations

import fnmatch
import ipaddress
import re
import runpy
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from ..errors import UsageError
from .catalogue import shipped

_DHCP_CLIENT_PORTS = ("68", "546")
_DEFAULT_EPHEMERAL_PORTS = ("32768", "60999")
"""The first and the last port that Linux gives to clients by default."""
_MDNS_PORT = 5353
_MESH_INTERFACE = "gridtui0"
_TUNNELS = ("the kernel", "tailscaled", "zerotier-one", "wireguard-go", "openvpn", "mosh-server", "nebula")
"""Programs that serve on UDP ports in the range for clients."""
_PUBLISHERS = ("docker-proxy", "conmon")
"""Programs that hold the published ports of containers."""
_SOCKET_LINE = re.compile(r"^(tcp|udp) (\w{8}|\w{32}):(\w{4}) (\d+)$", re.M)
"""A line such as `tcp 0100007F:0016 4711`: the protocol, an IPv4 or IPv6 address, the port and the inode."""

_Planner = Mapping[str, Any]
"""The functions and classes of the role's filter plugin, by name. The plugin plans the rules when the role runs."""


class _Listener(NamedTuple):
    """A port on which a program waits for other machines."""

    program: str
    protocol: str
    port: int

    def describe_port(self) -> str:
        text = f"{self.port}/{self.protocol}"
        if self.protocol == "udp" and self.port == _MDNS_PORT:
            text += " (NAME.local)"
        return text

    def format_service(self) -> str:
        """Return the entry of `firewall_services` that keeps the port open, such as `{port: 53, proto: udp}`."""
        fields = f"port: {self.port}"
        if self.protocol == "udp":
            fields += ", proto: udp"
        return "{" + fields + "}"


def tolerates_other_firewall(settings: Mapping[str, Any]) -> bool:
    """Whether `firewall_beside` allows another firewall. A value that only Ansible can evaluate counts as yes."""
    return bool(settings["beside"]) or "beside" in settings["unknown"]


def check_firewall(settings: Mapping[str, Any], facts: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield each loss, with the way to prevent it or "". Raises UsageError if the role would refuse the node."""
    # Load the role's own filter plugin, so that we judge the node exactly as the role will.
    planner = runpy.run_path(str(shipped() / "roles/firewall/filter_plugins/gridtui_firewall.py"))
    try:
        planner["validate"]({**settings, "beside": tolerates_other_firewall(settings)}, facts)
    except planner["InvalidFirewall"] as error:
        raise UsageError(str(error)) from None

    has_our_table = bool(facts["table"])
    has_other_firewall = bool(facts["tables"])
    if has_other_firewall and not has_our_table:
        other_tables = ", ".join(facts["tables"].splitlines())
        yield f"adds its rules to those of {other_tables}; a packet must pass both", ""
    if has_our_table and not facts["intact"]:
        yield "removes any rule that someone has added to gridtui's table by hand", "firewall_rules"

    for program, listeners in _find_closed_ports(planner, settings, facts).items():
        ports = ", ".join(listener.describe_port() for listener in listeners)
        services = ", ".join(listener.format_service() for listener in listeners)
        yield f"closes {ports} of {program} to all but the grid", f"firewall_services: [{services}]"


def _find_closed_ports(
    planner: _Planner, settings: Mapping[str, Any], facts: Mapping[str, str]
) -> dict[str, list[_Listener]]:
    """Return the ports that are open now and that the role would close, by program."""
    old_rules = _extract_input_chain(facts["table"])
    new_rules = _format_wanted_rules(settings)
    links = planner["parse_links"](facts["links"])  # pairs of an interface's name and one of its addresses
    trusted_addresses = [address.ip for interface, address in links if _is_trusted(interface, settings)]

    closed: dict[str, list[_Listener]] = {}
    for listener in sorted(set(_list_listeners(facts, trusted_addresses))):
        if _is_accepted(planner, new_rules, listener):
            continue
        # With `firewall_filter_published: false`, the ports of containers stay open.
        if listener.program in _PUBLISHERS and not settings["filter_published"]:
            continue
        # Without gridtui's table, every port counts as open.
        is_open_now = not facts["table"] or _is_accepted(planner, old_rules, listener)
        if is_open_now:
            closed.setdefault(listener.program, []).append(listener)
    return closed


def _extract_input_chain(table: str) -> str:
    """Return the rules of the chain `input`, given the output of `nft list table`."""
    _, _, from_chain_on = table.partition("chain input {")
    rules, _, _ = from_chain_on.partition("\n\t}")
    return rules


def _format_wanted_rules(settings: Mapping[str, Any]) -> str:
    """Return the rules that the user's variables ask for, in the syntax of nftables."""
    rules = []
    for service in settings["services"]:
        protocol = service.get("proto", "tcp")
        rules.append(f"{protocol} dport {service['port']} accept")
    return "\n".join([*rules, *settings["rules"]])


def _is_trusted(interface: str, settings: Mapping[str, Any]) -> bool:
    """Whether a network interface is exempt, so that ports on its addresses do not count as closed."""
    # `guests` are the interfaces of the node's containers and virtual machines, such as `docker0` or `br-*`.
    patterns = (*settings["interfaces"], *settings["guests"], _MESH_INTERFACE)
    return any(fnmatch.fnmatchcase(interface, pattern) for pattern in patterns)


def _is_accepted(planner: _Planner, rules: str, listener: _Listener) -> bool:
    """Whether one of these nftables rules opens the listener's port."""
    # This matches rules such as `tcp dport { 80, 8000-8010 } accept`. `th` stands for any protocol.
    pattern = "(?:" + listener.protocol + "|th) dport ([-{}0-9, ]+).*accept"
    port_lists = re.findall(pattern, rules)
    # `includes_port` says whether a text such as `{ 80, 8000-8010 }` covers one of the given ports.
    return any(planner["includes_port"](ports, [listener.port]) for ports in port_lists)


def _list_listeners(facts: Mapping[str, str], trusted_addresses: Sequence[object]) -> Iterator[_Listener]:
    """Yield the sockets that other machines can reach, except those that the firewall leaves open by itself."""
    programs = _parse_programs(facts["programs"])
    first_client_port, last_client_port = map(int, facts["ephemeral"].split() or _DEFAULT_EPHEMERAL_PORTS)
    login_port = facts["login"].split()[3:]  # the fourth and last word of $SSH_CONNECTION, if that is known
    always_open = {
        "tcp": [*facts["ports"].split(), *login_port],
        "udp": [*_DHCP_CLIENT_PORTS, facts["mesh_port"]],
    }

    for protocol, hex_address, hex_port, inode in _SOCKET_LINE.findall(facts["sockets"]):
        address = _parse_address(hex_address)
        port = int(hex_port, 16)
        program = programs.get(inode, "the kernel")  # no process holds this socket
        if address.is_loopback or address in trusted_addresses or str(port) in always_open[protocol]:
            continue
        # UDP has no listening state, so only the port tells a client from a server.
        has_client_port = protocol == "udp" and first_client_port <= port <= last_client_port
        if has_client_port and program not in _TUNNELS:
            continue
        yield _Listener(program, protocol, port)


def _parse_programs(text: str) -> dict[str, str]:
    """Return the name of the program that holds each socket, by the socket's inode."""
    programs: dict[str, str] = {}
    for inode, name in re.findall(r"^(\d+) (.+)", text, re.M):
        # systemd also holds the sockets of the services that it activates. Prefer the service's name.
        if inode not in programs or programs[inode] == "systemd":
            programs[inode] = name
    return programs


def _parse_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parse an address of /proc/net/tcp (proc(5)), such as `0100007F` for 127.0.0.1."""
    # It consists of 32-bit words. Each is in the node's byte order, which is almost always ours.
    words = re.findall(".{8}", text)
    packed = b"".join(int(word, 16).to_bytes(4, sys.byteorder) for word in words)
    address = ipaddress.ip_address(packed)
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped:
        return address.ipv4_mapped
    return address
