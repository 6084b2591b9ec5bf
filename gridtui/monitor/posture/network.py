"""Parse the sections of a scan about listening sockets, firewall rules and published container ports.

`sections` is the output of scan.sh, split by the names of its sections. The formats are:
- ss(8) with `-H -n -l -t -u -p`, or else /proc/net/tcp, tcp6, udp and udp6 (proc(5)),
- a summary of each input chain in `nft list ruleset`, and the first and last line of `iptables -S INPUT`,
- the DNAT rules of both. Those of nft begin with `FAMILY TABLE/CHAIN`.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Mapping
from dataclasses import replace

from ...model import Unsupported, clean
from .model import ListeningPort
from .scan import NOT_REPORTED, Firewall

MAX_PORTS = 512
_HIGHEST_PORT = 65535


# ---- listening sockets ----

# For example `tcp LISTEN 0 128 0.0.0.0:22 0.0.0.0:* users:(("sshd",pid=812,fd=3))`.
_SS_ROW = re.compile(
    rb"(?P<protocol>tcp|udp) +(?:LISTEN|UNCONN) +[0-9]{1,10} +[0-9]{1,10} +"
    rb"(?P<address>\S{1,80}):(?P<port>[0-9]{1,5}) +"
    rb"\S{1,80}:(?:\*|[0-9]{1,5})"
    rb"(?: +(?P<processes>.*))?"
)
_FIRST_PROCESS = re.compile(rb'users:\(\("(?P<name>.{1,64}?)",pid=(?P<pid>[0-9]{1,10}),')
# For example `/proc/812/cgroup:0::/system.slice/ssh.service`.
_CGROUP_ROW = re.compile(
    rb"/proc/(?P<pid>[0-9]{1,10})/cgroup:[0-9]{1,3}:[a-z=]{0,16}:(?:/\S*)?/"
    rb"(?P<unit>[A-Za-z0-9:_.@\\-]{1,128}\.(?:service|socket|scope))(?:/\S*)?"
)
# For example `tcp    0: 0100007F:0016 00000000:0000 0A ...`, which is 127.0.0.1:22.
_PROC_ROW = re.compile(
    rb"(?P<protocol>tcp|udp)(?P<ipv6>6?) +[0-9]+: "
    rb"(?P<address>[0-9A-F]{8}|[0-9A-F]{32}):(?P<port>[0-9A-F]{4}) "
    rb"[0-9A-F]{8,32}:[0-9A-F]{4} (?P<state>0A|07)(?: .*)?"
)
_LISTENING_STATES = {b"tcp": b"0A", b"udp": b"07"}
"""The state in /proc/net of a TCP listener, and of a UDP socket without a peer."""
# For example `ssh.socket Listen=[::]:22 (Stream)`. The groups are the unit and the port.
_SSH_SOCKET_ROW = re.compile(rb"^(sshd?\.socket) Listen=\S{1,80}:([0-9]{1,5}) \(Stream\)$", re.M)


def parse_ports(sections: Mapping[str, bytes]) -> tuple[ListeningPort, ...] | Unsupported:
    """List up to `MAX_PORTS` listening sockets, sorted by protocol, port and address.

    They come from ss, or else from /proc/net, which does not tell their processes.
    """
    if "ports.ss" in sections:
        units = _parse_units(sections.get("ports.units", b""))
        parsed = [_parse_ss_row(row.rstrip(), units) for row in sections["ports.ss"].split(b"\n")]
    elif "ports.proc" in sections:
        parsed = [_parse_proc_row(row.rstrip()) for row in sections["ports.proc"].split(b"\n")]
    else:
        return NOT_REPORTED

    # With socket activation, systemd listens in place of sshd.
    ssh_socket_rows = _SSH_SOCKET_ROW.findall(sections.get("ports.sshd", b""))
    ssh_socket_units = {("tcp", int(number)): unit.decode() for unit, number in ssh_socket_rows}

    ports: dict[tuple[str, int, str], ListeningPort] = {}
    for port in parsed:
        if port is None:
            continue
        socket_unit = ssh_socket_units.get((port.protocol, port.port))
        if socket_unit and port.process in ("", "systemd"):  # '' is a process that the scan could not see
            port = replace(port, unit=socket_unit)
        # Workers and threads that share a socket are listed once.
        ports.setdefault(_get_sort_key(port), port)
    return tuple(sorted(ports.values(), key=_get_sort_key)[:MAX_PORTS])


def _get_sort_key(port: ListeningPort) -> tuple[str, int, str]:
    return port.protocol, port.port, port.address


def _parse_ss_row(row: bytes, units: Mapping[bytes, str]) -> ListeningPort | None:
    """Parse one line of ss, or return None if it is invalid. `units` has the systemd unit of each process id."""
    match = _SS_ROW.fullmatch(row)
    if not match:
        return None
    address, public = _parse_ss_address(match["address"])
    number = int(match["port"])
    if not address or not 1 <= number <= _HIGHEST_PORT:
        return None

    process_name = ""
    unit = ""
    process = _FIRST_PROCESS.match(match["processes"] or b"")
    if process:
        process_name = clean(process["name"], 32)
        unit = units.get(process["pid"], "")
    protocol = match["protocol"].decode("ascii")
    return ListeningPort(protocol, address, number, public, process=process_name, unit=unit)


def _parse_units(text: bytes) -> dict[bytes, str]:
    """Return the systemd unit of each process id, from the lines of the processes' cgroup files."""
    units: dict[bytes, str] = {}
    for row in text.split(b"\n")[: 2 * MAX_PORTS]:
        if match := _CGROUP_ROW.fullmatch(row.rstrip()):
            units.setdefault(match["pid"], match["unit"].decode("ascii"))
    return units


def _parse_ss_address(text: bytes) -> tuple[str, bool]:
    """Return an address of ss without brackets and interface, and whether other machines can reach it.

    The text looks like `*`, `0.0.0.0`, `[::]`, `127.0.0.53%lo` or `[fe80::1]%eth0`. An invalid address gives ''.
    """
    if text == b"*":
        return "*", True
    without_brackets = text.decode("ascii", "replace").replace("[", "").replace("]", "")
    host, _, interface = without_brackets.partition("%")
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return "", False
    public = not address.is_loopback and interface != "lo"
    return str(address), public


def _parse_proc_row(row: bytes) -> ListeningPort | None:
    """Parse one line of a table in /proc/net. Return None if it is invalid, or not a listening socket."""
    match = _PROC_ROW.fullmatch(row)
    if not match:
        return None
    expected_digits = 32 if match["ipv6"] else 8
    if len(match["address"]) != expected_digits:
        return None
    if match["state"] != _LISTENING_STATES[match["protocol"]]:
        return None
    number = int(match["port"], 16)
    if number == 0:
        return None

    # The address consists of 32-bit words in the node's byte order, which is assumed to be little-endian.
    raw = bytes.fromhex(match["address"].decode("ascii"))
    words = [raw[start : start + 4] for start in range(0, len(raw), 4)]
    address = ipaddress.ip_address(b"".join(word[::-1] for word in words))
    protocol = match["protocol"].decode("ascii")
    return ListeningPort(protocol, str(address), number, public=not address.is_loopback)


# ---- the firewall ----

_FIREWALL_SECTIONS = ("firewall.nft", "firewall.iptables", "firewall.ip6tables", "firewall.none")
# scan.sh's summary of a chain, such as `inet gridtui|input|type filter hook input priority 0; policy drop;|LAST RULE`.
_NFT_INPUT_CHAIN = re.compile(
    r"(?P<family>[a-z0-9]{1,8}) (?P<table>\S{1,64})\|[^|]{0,64}\|"
    r"\s*type filter hook input [^|]{0,120}?policy (?P<policy>accept|drop);[^|]{0,40}\|"
    r"(?P<last_rule>.{0,400})"
)
_IP_VERSIONS_OF_FAMILY = {"inet": (4, 6), "ip": (4,), "ip6": (6,)}
# A rule that drops or rejects without a condition. Counters and logging may precede the verdict.
_NFT_DENIES_ALL = re.compile(
    r"(?:counter(?: packets \d+ bytes \d+)? )?"
    r"(?:log(?: \S+)* )?"
    r"(?:counter(?: packets \d+ bytes \d+)? )?"
    r"(?:drop|reject(?: with [a-z0-9 -]+)?)"
    r"(?: # handle \d+)?(?: comment \".{0,100}\")?"
)
_IPTABLES_DENIES_ALL = re.compile(
    rb"-A INPUT(?: -m comment --comment \S{1,64})? -j (?:DROP|REJECT(?: --reject-with [a-z0-9-]+)?)"
)


def parse_firewall(sections: Mapping[str, bytes]) -> Firewall | Unsupported:
    """Determine whether an input chain denies by default, through its policy or an unconditional last rule.

    Earlier allow rules are not evaluated.
    """
    if not any(name in sections for name in _FIREWALL_SECTIONS):
        return NOT_REPORTED

    denied_by: dict[int, str] = {}  # for IP version 4 and 6, the first rule set that denies it
    for row in sections.get("firewall.nft", b"").split(b"\n")[:64]:
        summary = clean(row.replace(b"\t", b" "), 600).strip()
        chain = _NFT_INPUT_CHAIN.fullmatch(summary)
        if not chain or chain["family"] not in _IP_VERSIONS_OF_FAMILY:
            continue
        if chain["policy"] == "drop" or _NFT_DENIES_ALL.fullmatch(chain["last_rule"].strip()):
            for version in _IP_VERSIONS_OF_FAMILY[chain["family"]]:
                denied_by.setdefault(version, f"nft {chain['family']} {chain['table']}")

    for version, program in ((4, "iptables"), (6, "ip6tables")):
        if _iptables_denies_by_default(sections.get(f"firewall.{program}", b"")):
            denied_by.setdefault(version, program)

    rule_sets = dict.fromkeys(denied_by.values())  # each name once
    return Firewall(drops4=4 in denied_by, drops6=6 in denied_by, by=", ".join(rule_sets))


def _iptables_denies_by_default(text: bytes) -> bool:
    """Whether the chain INPUT denies by default. `text` is its policy, and then its last rule if it has one."""
    rows = [line.strip() for line in text.split(b"\n")[:2]]
    policy = rows[0]
    last_rule = rows[-1]
    return policy == b"-P INPUT DROP" or bool(_IPTABLES_DENIES_ALL.fullmatch(last_rule))


# ---- published container ports ----

# For example `tcp dport 8080-8090 ` in nft, and `tcp --dport 8080:8090 ` in iptables.
_DESTINATION_PORTS = re.compile(
    r"\b(?P<protocol>tcp|udp) (?:--)?dport (?P<first>[0-9]{1,5})(?:[-:](?P<last>[0-9]{1,5}))? "
)
# For example ` daddr 192.0.2.1 ` in nft, and ` -d 192.0.2.1/32` in iptables, but not the negation `! -d`.
_DESTINATION_ADDRESS = re.compile(r"(?:[^!] -d| daddr) ([0-9a-f.:]{2,45})[ /]")
_DOCKER_USER_DENIES = re.compile(
    # A rule that denies by default, and not only for a single source or port,
    r"(?:! -s \S+ )?(?:-i \S+ )?(?:-m conntrack --ctstate NEW )?-j (?:DROP|REJECT.*)"
    # or the rule of the tool ufw-docker.
    r"|.*-j ufw-docker-logging-deny"
)


def parse_published_ports(sections: Mapping[str, bytes]) -> tuple[ListeningPort, ...] | None:
    """List the published container ports that no firewall covers. Return None if the rules were not read.

    Docker and podman publish ports with DNAT. These packets are forwarded, and so bypass all input chains.
    Only the playbook `firewall` or rules in the chain DOCKER-USER cover them.
    """
    if "firewall.dnat" not in sections:
        return None
    nft_rules = _read_dnat_rules(sections, "nft")
    if "covered" in nft_rules:  # scan.sh prints this line if the playbook `firewall` protects all published ports
        return ()

    # nft lists the rules of both IP versions together. Those for IPv6 have the word `ip6`.
    ipv4_rules = [rule for rule in nft_rules if "ip6" not in rule.split()] + _read_dnat_rules(sections, "iptables")
    ipv6_rules = [rule for rule in nft_rules if "ip6" in rule.split()] + _read_dnat_rules(sections, "ip6tables")

    ports: set[ListeningPort] = set()
    for rules, any_address in ((ipv4_rules, "0.0.0.0"), (ipv6_rules, "::")):  # noqa: S104  # only shown
        is_docker_covered = _docker_user_denies_by_default(rules)
        for rule in rules:
            # DOCKER-USER covers only the ports in Docker's own chains, and not those of podman.
            if is_docker_covered and "DOCKER" in rule:
                continue
            publishes_ports = " dnat " in rule.lower()  # nft writes `dnat`, and iptables `DNAT`
            if publishes_ports and len(ports) < MAX_PORTS:
                ports.update(_parse_dnat_rule(rule, any_address))
    return tuple(sorted(ports, key=_get_sort_key))


def _read_dnat_rules(sections: Mapping[str, bytes], program: str) -> list[str]:
    """Return the DNAT rules and the rules of DOCKER-USER that `nft`, `iptables` or `ip6tables` has listed."""
    text = sections.get(f"firewall.dnat.{program}", b"").decode("ascii", "replace")
    return text.split("\n")[:MAX_PORTS]


def _parse_dnat_rule(rule: str, any_address: str) -> list[ListeningPort]:
    """List the ports that a DNAT rule opens to the network. `any_address` is used if the rule names no address."""
    port_match = _DESTINATION_PORTS.search(rule)
    address_match = _DESTINATION_ADDRESS.search(rule)
    try:
        address = ipaddress.ip_address(address_match[1] if address_match else any_address)
    except ValueError:
        return []
    if not port_match or address.is_loopback:
        return []

    first = int(port_match["first"])
    last = int(port_match["last"] or first)
    numbers = range(first, min(last, _HIGHEST_PORT) + 1)
    return [
        ListeningPort(port_match["protocol"], str(address), number, public=True, process="published container port")
        for number in numbers[:MAX_PORTS]
    ]


def _docker_user_denies_by_default(rules: list[str]) -> bool:
    """Whether the chain DOCKER-USER has a rule that denies by default, before any rule that lets everything pass."""
    for line in rules:
        _, _, rule = line.partition("-A DOCKER-USER ")  # empty for the rules of other chains
        if rule in ("-j RETURN", "-j ACCEPT"):
            return False
        if _DOCKER_USER_DENIES.fullmatch(rule):
            return True
    return False
