"""Parse listening sockets, firewall rules and published container ports.

Formats: ss(8) (`-H -n -l -t -u -p`), /proc/net/{tcp,udp}{,6} (proc(5)), the input chains of `nft list ruleset`, the first and last line of
`iptables -S INPUT`, and DNAT rules of both (for nft prefixed with `FAMILY TABLE/CHAIN`).
"""

from __future__ import annotations

import contextlib
import ipaddress
import re
from collections.abc import Mapping
from dataclasses import replace

from ...model import Unsupported, clean
from .model import ListeningPort
from .scan import NOT_REPORTED, Firewall

MAX_PORTS = 512

_SS = re.compile(
    rb"(tcp|udp) +(?:LISTEN|UNCONN) +[0-9]{1,10} +[0-9]{1,10} +(\S{1,80}):([0-9]{1,5}) +\S{1,80}:(?:\*|[0-9]{1,5})(?: +(.*))?"
)
_USER = re.compile(rb'users:\(\("(.{1,64}?)",pid=([0-9]{1,10}),')
_UNIT = re.compile(
    rb"/proc/([0-9]{1,10})/cgroup:[0-9]{1,3}:[a-z=]{0,16}:(?:/\S*)?/([A-Za-z0-9:_.@\\-]{1,128}\.(?:service|socket|scope))(?:/\S*)?"
)
_PROC = re.compile(
    rb"(tcp|udp)(6?) +[0-9]+: ([0-9A-F]{8}|[0-9A-F]{32}):([0-9A-F]{4}) [0-9A-F]{8,32}:[0-9A-F]{4} (0A|07)(?: .*)?"
)
_SSH_SOCKET = re.compile(rb"^(sshd?\.socket) Listen=\S{1,80}:([0-9]{1,5}) \(Stream\)$", re.M)


def ports(sections: Mapping[str, bytes]) -> tuple[ListeningPort, ...] | Unsupported:
    """List up to `MAX_PORTS` listening sockets, sorted by protocol, port and address."""
    if "ports.ss" in sections:
        units = _units(sections.get("ports.units", b""))
        listed = [port for line in sections["ports.ss"].split(b"\n") if (port := _ss(line.rstrip(), units))]
    elif "ports.proc" in sections:
        listed = [port for line in sections["ports.proc"].split(b"\n") if (port := _proc(line.rstrip()))]
    else:
        return NOT_REPORTED
    activated = {
        ("tcp", int(number)): unit.decode() for unit, number in _SSH_SOCKET.findall(sections.get("ports.sshd", b""))
    }
    for at, port in enumerate(listed):
        if port.process in ("", "systemd") and (unit := activated.get((port.protocol, port.port))):
            listed[at] = replace(port, unit=unit)
    # Workers and threads that share a socket are listed once.
    unique = {(port.protocol, port.port, port.address): port for port in reversed(listed)}
    return tuple(unique[key] for key in sorted(unique))[:MAX_PORTS]


def _ss(line: bytes, units: Mapping[bytes, str]) -> ListeningPort | None:
    match = _SS.fullmatch(line)
    if not match:
        return None
    address, public = _address(match[2])
    number = int(match[3])
    if not address or not 0 < number < 65536:
        return None
    user = _USER.match(match[4] or b"")
    process, unit = (clean(user[1], 32), units.get(user[2], "")) if user else ("", "")
    return ListeningPort(match[1].decode("ascii"), address, number, public, process, unit)


def _units(text: bytes) -> dict[bytes, str]:
    units: dict[bytes, str] = {}
    for line in text.split(b"\n")[: 2 * MAX_PORTS]:
        if match := _UNIT.fullmatch(line.rstrip()):
            units.setdefault(match[1], match[2].decode("ascii"))
    return units


def _address(text: bytes) -> tuple[str, bool]:
    """Parse `*`, `0.0.0.0`, `[::]`, `127.0.0.53%lo` or `[fe80::1]%eth0` into (address, is not loopback). An invalid address is ''."""
    if text == b"*":
        return "*", True
    host, _, zone = text.decode("ascii", "replace").replace("[", "").replace("]", "").partition("%")
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return "", False
    return _text(address), not _loopback(address) and zone != "lo"


def _text(address: ipaddress.IPv4Address | ipaddress.IPv6Address) -> str:
    """Mapped addresses as ss(8) writes them; `str` does so only since Python 3.13."""
    mapped = getattr(address, "ipv4_mapped", None)
    return f"::ffff:{mapped}" if mapped else str(address)


def _loopback(address: ipaddress.IPv4Address | ipaddress.IPv6Address) -> bool:
    mapped = getattr(address, "ipv4_mapped", None)
    return bool(mapped.is_loopback if mapped else address.is_loopback)


def _proc(line: bytes) -> ListeningPort | None:
    match = _PROC.fullmatch(line)
    if not match or bool(match[2]) != (len(match[3]) == 32) or (match[1] == b"tcp") != (match[5] == b"0A"):
        return None
    # 32-bit words in the node's byte order, assumed to be little-endian.
    raw = bytes.fromhex(match[3].decode("ascii"))
    words = [raw[index : index + 4][::-1] for index in range(0, len(raw), 4)]
    address = ipaddress.ip_address(b"".join(words))
    number = int(match[4], 16)
    return ListeningPort(match[1].decode("ascii"), _text(address), number, not _loopback(address)) if number else None


_CHAIN = re.compile(
    r"([a-z0-9]{1,8}) (\S{1,64})\|[^|]{0,64}\|\s*type filter hook input [^|]{0,120}?policy (accept|drop);[^|]{0,40}\|(.{0,400})"
)
# An unconditional rule. Counters and logging may precede the verdict.
_LAST = re.compile(
    r"(?:counter(?: packets \d+ bytes \d+)? )?(?:log(?: \S+)* )?(?:counter(?: packets \d+ bytes \d+)? )?(?:drop|reject(?: with [a-z0-9 -]+)?)(?: # handle \d+)?(?: comment \".{0,100}\")?"
)


def firewall(sections: Mapping[str, bytes]) -> Firewall | Unsupported:
    """Determine whether an input chain denies by default, through its policy or an unconditional last rule.

    Earlier allow rules are not evaluated.
    """
    if sections.keys().isdisjoint(("firewall.nft", "firewall.iptables", "firewall.ip6tables", "firewall.none")):
        return NOT_REPORTED
    drops: dict[int, str] = {}
    for line in sections.get("firewall.nft", b"").split(b"\n")[:64]:
        match = _CHAIN.fullmatch(clean(line.replace(b"\t", b" "), 600).strip())
        if match and match[1] in ("inet", "ip", "ip6") and (match[3] == "drop" or _LAST.fullmatch(match[4].strip())):
            for version in (4, 6):
                if match[1] in ("inet", "ip" if version == 4 else "ip6"):
                    drops.setdefault(version, f"nft {match[1]} {match[2]}")
    for version, name in ((4, "iptables"), (6, "ip6tables")):
        if _dropped(sections.get(f"firewall.{name}", b"")):
            drops.setdefault(version, name)
    by = ", ".join(dict.fromkeys(drops.values()))
    return Firewall(4 in drops, 6 in drops, by)


_RULE = re.compile(rb"-A INPUT(?: -m comment --comment \S{1,64})? -j (?:DROP|REJECT(?: --reject-with [a-z0-9-]+)?)")


def _dropped(text: bytes) -> bool:
    rows = [line.strip() for line in text.split(b"\n")[:2]]
    return rows[0] == b"-P INPUT DROP" or bool(_RULE.fullmatch(rows[-1]))


_PORTS = re.compile(r"\b(tcp|udp) (?:--)?dport ([0-9]{1,5})(?:[-:]([0-9]{1,5}))? ")
_ADDRESS = re.compile(r"(?:[^!] -d| daddr) ([0-9a-f.:]{2,45})[ /]")
# A rule that denies by default, not one for a single source or port; or that of ufw-docker.
_DENIES = re.compile(
    r"(?:! -s \S+ )?(?:-i \S+ )?(?:-m conntrack --ctstate NEW )?-j (?:DROP|REJECT.*)|.*-j ufw-docker-logging-deny"
)


def published_ports(sections: Mapping[str, bytes]) -> tuple[ListeningPort, ...] | None:
    """List published container ports that neither the playbook `firewall` nor DOCKER-USER covers; None if the rules were not read.

    Docker and podman publish ports with DNAT. These packets are forwarded and bypass all input chains.
    """
    if "firewall.dnat" not in sections:
        return None
    nft, ipv4, ipv6 = (
        sections.get(f"firewall.dnat.{name}", b"").decode("ascii", "replace").split("\n")[:MAX_PORTS]
        for name in ("nft", "iptables", "ip6tables")
    )
    if "covered" in nft:
        return ()
    listed: set[ListeningPort] = set()
    nft6 = [rule for rule in nft if "ip6" in rule.split()]
    nft4 = [rule for rule in nft if "ip6" not in rule.split()]
    for rules, anywhere in ((nft4 + ipv4, "0.0.0.0"), (nft6 + ipv6, "::")):  # noqa: S104  # only shown
        docker_covered = _docker_user_denies(rules)
        for rule in rules:
            if len(listed) < MAX_PORTS and " dnat " in rule.lower() and not (docker_covered and "DOCKER" in rule):
                listed.update(_rule_ports(rule, anywhere))
    return tuple(sorted(listed, key=lambda port: (port.protocol, port.port, port.address)))


def _rule_ports(rule: str, anywhere: str) -> list[ListeningPort]:
    numbers = _PORTS.search(rule)
    bound = _ADDRESS.search(rule)
    with contextlib.suppress(ValueError):
        address = ipaddress.ip_address(bound[1] if bound else anywhere)
        if numbers and not address.is_loopback:
            span = range(int(numbers[2]), min(int(numbers[3] or numbers[2]), 65535) + 1)
            return [
                ListeningPort(numbers[1], str(address), number, True, "published container port")
                for number in span[:MAX_PORTS]
            ]
    return []


def _docker_user_denies(rules: list[str]) -> bool:
    for rule in (rule.partition("-A DOCKER-USER ")[2] for rule in rules):
        if rule in ("-j RETURN", "-j ACCEPT"):
            break
        if _DENIES.fullmatch(rule):
            return True
    return False
