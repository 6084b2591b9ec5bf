"""Decide who may log in to a node, and describe the change. Runs on the controller, with the standard library only."""

from __future__ import annotations

import re
import shlex
import socket
import subprocess
from collections.abc import Iterable, Mapping
from contextlib import suppress
from ipaddress import (
    IPv4Interface,
    IPv4Network,
    IPv6Interface,
    IPv6Network,
    collapse_addresses,
    ip_address,
    ip_interface,
    ip_network,
    summarize_address_range,
)
from typing import Any

Network = IPv4Network | IPv6Network
Links = list[tuple[str, IPv4Interface | IPv6Interface]]
Access = dict[str, set[str]]
"""Who reaches sshd: the networks in `controllers`, `grid` and `rules`, and the names in `interfaces`."""

ANYWHERE = {"0.0.0.0/0", "::/0"}
INTERFACE = r"[A-Za-z0-9_.-]{1,15}[*]?"
HOST = r"(?![0-9.]+$)[\w.-]+"


class InvalidFirewall(Exception):
    """The firewall cannot be set up as requested; the text is one line for the user."""


def parse_network(text: str) -> Network | None:
    try:
        return ip_network(text.partition("%")[0], strict=False)
    except ValueError:
        return None


def format_network(network: Network) -> str:
    return str(network[0] if network.num_addresses == 1 else network)


def split_list(value: str | Iterable[object]) -> list[str]:
    """Accept `a,b` for a list, because `-e name=a,b` gives a string."""
    return value.replace(",", " ").split() if isinstance(value, str) else [str(item) for item in value]


def resolve_names(items: Iterable[str]) -> dict[str, list[str]]:
    """The addresses of the items that are host names; none for an unknown name."""
    addresses: dict[str, list[str]] = {item: [] for item in items if re.fullmatch(HOST, item)}
    for name in addresses:
        with suppress(OSError, UnicodeError):
            addresses[name] = sorted({str(answer[4][0]) for answer in socket.getaddrinfo(name, None)})
    return addresses


def parse_networks(items: Iterable[str]) -> set[str]:
    """Normalise addresses, networks and nft's ranges, and skip everything else."""
    networks: list[Network | None] = []
    for item in items:
        first, _, last = item.partition("-")
        with suppress(ValueError, TypeError):
            networks += summarize_address_range(ip_address(first), ip_address(last)) if last else [parse_network(item)]
    return {format_network(network) for network in networks if network}


def uncovered(items: set[str], others: set[str]) -> set[str]:
    """The items that allow something that `others` together do not."""
    networks: list[Any] = [network for network in map(parse_network, others) if network]
    merged = [one for version in (4, 6) for one in collapse_addresses(n for n in networks if n.version == version)]
    return {
        item
        for item in items - others
        if not ((network := parse_network(item)) and any(network[0] in one and network[-1] in one for one in merged))
    }


def parse_links(text: str) -> Links:
    """Read the output of `ip -o address`."""
    links = []
    for name, address in re.findall(rf"^\d+: ({INTERFACE}) +inet6? (\S+)", text, re.M):
        with suppress(ValueError):
            links.append((name, ip_interface(address)))
    return links


def read_local_links() -> Links:
    for program in ("ip", "/sbin/ip"):
        with suppress(OSError, subprocess.SubprocessError):
            return parse_links(subprocess.check_output([program, "-o", "address"], text=True, timeout=10))
    return []


def detect_admin_networks(client: str, node: Links, controller: Links) -> set[str]:
    """The administrators' networks, given the address that the node sees this login come from."""
    source = ip_address(client)
    if source.is_loopback:  # a tunnel that ends on the node
        return {client}
    # Every interface has the same link-local network, so that network identifies no link.
    shared = {name for name, at in node if source in at.network and not at.is_link_local}
    own = {name for name, at in controller if at.ip == source}
    nearby = [at for name, at in node if name in shared and not at.is_link_local]
    nearby += [at for name, at in controller if name in own and (shared or not at.is_link_local)]
    if source.is_global and not nearby:  # NAT: over IPv6 the controller has its own address
        nearby = [at for _, at in controller if at.version == 6 and at.is_global]
    nearby = [at for at in nearby if source in at.network or 6 in (at.version, source.version)]
    if not any(source in at.network for at in nearby):
        nearby.append(ip_interface(client))
    networks = set()
    for at in nearby:
        if at.is_link_local:
            networks.add(str(at.ip))
        elif at.network.num_addresses > 1 or (at.version == 4 and at.is_global):
            networks.add(str(at.network))  # do not trust the neighbours of a single public address
        else:
            networks.add(f"{at.ip}/{24 if at.version == 4 else 64}")
    return parse_networks(networks)


def parse_ssh_ports(ruleset: str) -> list[int]:
    match = re.search(r"tcp dport ([{}0-9, ]+) ct state \w+ jump ssh", ruleset)
    return sorted(map(int, re.findall(r"\d{1,5}", match[1]))) if match else []


def includes_port(text: str, ports: list[int]) -> bool:
    ranges = re.findall(r"(\d{1,5})(?:-(\d{1,5}))?", text)
    return any(int(first) <= port <= int(last or first) for first, last in ranges for port in ports)


def parse_access(ruleset: str, ports: list[int]) -> Access:
    """Who reaches the ports according to our rules file, or to `nft list table`."""
    access: Access = {"controllers": set(), "grid": set(), "rules": set()}
    for name, elements in re.findall(r"set (controllers|grid)[46] \{[^{}]*\{([^{}]*)\}", ruleset):
        access[name] |= parse_networks(split_list(elements))
    chain = ruleset.partition("chain input {")[2].partition("\n\t}")[0]
    access["interfaces"] = set(re.findall(rf'^\s*iifname "({INTERFACE})" accept$', chain, re.M)) - {"lo"}
    rule = r"^\t*(?:ip6? saddr (\{[^{}]*\}|\S+) )?(?:tcp dport ([-{}0-9, ]+) )?(?:counter )?accept\b"
    for sources, opened in re.findall(rule, chain, re.M):
        if not opened or includes_port(opened, ports):
            access["rules"] |= parse_networks(split_list(sources.strip("{}"))) if sources else ANYWHERE
    return access


def describe_access(access: Access, ports: list[int], mesh: bool) -> str:
    sources = access["controllers"] | access["rules"]
    words = sorted(sources) + [f"interface {name}" for name in sorted(access["interfaces"])]
    count = len(access["grid"])
    if count:
        words.append(f"{count} grid address{'es' if count > 1 else ''}")
    if mesh:
        words.append("the mesh")
    return f"{'any address' if sources >= ANYWHERE else ', '.join(words)} (port {', '.join(map(str, ports))})"


def validate(settings: Mapping[str, Any], node: Mapping[str, str]) -> None:
    """Raise InvalidFirewall for invalid settings and for a node that cannot load the rules."""

    def require(valid: object, name: str, value: object, example: str) -> None:
        if not valid:
            raise InvalidFirewall(f"invalid value `{value}` in firewall_{name}; try {example}")

    require(re.fullmatch(r"[a-z][a-z0-9_]{0,30}", settings["table"]), "table", settings["table"], "gridtui")
    for port in split_list(settings["ssh_ports"]):
        require(port.isdecimal() and 0 < int(port) < 65536, "ssh_ports", port, "22")
    for name in ("services", "grid_ports"):
        for item in settings[name]:
            require(re.fullmatch(r"\d{1,5}(-\d{1,5})?", str(item["port"])), name, item["port"], "22 or 8000-8010")
            for source in item.get("from", []):
                require(parse_network(source) and "%" not in source, name, source, "from: [192.0.2.0/24]")
    for name in ("interfaces", "guests"):
        for item in split_list(settings[name]):
            require(re.fullmatch(INTERFACE, item), name, item, "eth1 or br-*")
    for name in ("controllers", "grid", "remove"):
        for item in split_list(settings[name]):
            named = re.fullmatch(HOST, item.removesuffix("*") if name == "remove" else item)
            require(named or parse_network(item), name, item, "192.0.2.1, 192.0.2.0/24 or 2001:db8::/64")
    if node["others"] and not settings["beside"]:
        other = re.sub(r"[^\w -]", "?", node["others"].splitlines()[0][:100])
        raise InvalidFirewall(f"{other} is active here: disable it, or use both with the variable firewall_beside=true")
    if "unknown" in node["ports"] and not split_list(settings["ssh_ports"]):
        raise InvalidFirewall(
            "cannot find sshd's ports: sshd -T did not print listenaddress; fix: -e firewall_ssh_ports=PORT"
        )
    if old := re.match(r"0\.[0-8]\b[.0-9]*", node["version"]):
        raise InvalidFirewall(f"nft {old[0]} is too old: 0.9.0 is needed")


def plan_access(settings: Mapping[str, Any], node: Mapping[str, str]) -> dict[str, Any]:
    """Add what the settings allow to what the node already allows. Raises InvalidFirewall."""
    controllers = split_list(settings["controllers"])
    grid = split_list(settings["grid"]) + list(settings["hosts"])
    names = {**settings["resolved"], **resolve_names(set(controllers + grid) - set(settings["resolved"]))}
    login = node["login"].removeprefix("::ffff:").split()
    listening = [*split_list(settings["ssh_ports"]), *node["ports"].split(), *login[3:4]]
    ports = sorted({int(port) for port in listening if port.isdecimal() and 0 < int(port) < 65536}) or [22]

    wanted = parse_access("\n".join(["chain input {", *settings["rules"]]), ports)
    wanted["interfaces"] |= set(split_list(settings["interfaces"]))
    for kind, items in (("controllers", controllers), ("grid", grid)):
        wanted[kind] = parse_networks(address for item in items for address in names.get(item, [item]))
    for service in settings["services"]:
        if service.get("proto", "tcp") == "tcp" and includes_port(str(service["port"]), ports):
            wanted["rules"] |= parse_networks(service.get("from") or ANYWHERE)
    notes = [f"cannot resolve {name} in firewall_controllers" for name in controllers if names.get(name) == []]
    client = next((one for one in parse_networks(login[:1]) if "/" not in one), "")
    if client and not controllers:
        wanted["controllers"] = detect_admin_networks(client, parse_links(node["links"]), read_local_links())
        if client in wanted["controllers"]:
            notes.append(f"the network of {client} is unknown; if this address can change, set firewall_controllers")

    saved, live = (parse_access(node[part], parse_ssh_ports(node[part])) for part in ("file", "table"))
    # The kernel merges adjacent entries, so the loaded table contributes only what the file lacks.
    before = {kind: saved[kind] | uncovered(live[kind], saved[kind]) for kind in saved}
    kept = {**before, "rules": set()}
    kept["controllers"] = before["controllers"] | uncovered(before["rules"], wanted["rules"])
    remove = {format_network(n) if (n := parse_network(item)) else item for item in split_list(settings["remove"])}
    after = {kind: wanted[kind] | (set() if "all" in remove else kept[kind] - remove) for kind in wanted}
    if not (after["controllers"] or after["rules"] or settings["rules"]):
        reason = notes[0] if notes else "cannot find the address of this login"
        raise InvalidFirewall(f"{reason}; fix: -e firewall_controllers=NETWORK")

    allowed = set().union(*after.values())
    removed = sorted(item for kind in kept for item in kept[kind] - after[kind])
    if removed:
        notes.append(f"removed: {', '.join(removed)}")
    remaining = sorted(remove - uncovered(remove, allowed))
    if remaining:
        notes.append(f"still allowed by the settings, this login or a larger network: {', '.join(remaining)}")
    extra = sorted({item for kind in after for item in uncovered(after[kind], wanted[kind])})
    if extra:
        notes.append(f"kept from earlier rules; to remove: -e {shlex.quote('firewall_remove=' + ','.join(extra))}")
    if client and uncovered({client}, allowed):
        notes.append(f"warning: this login comes from {client}, which is not listed")
    if settings["filter_published"] and "published ports" not in node["file"]:
        notes.append("published container ports are filtered too; open them with firewall_services")

    mesh = bool(node["mesh"])
    old = "any address (no gridtui rules loaded)"
    if node["table"]:
        loaded = {kind: before[kind] - uncovered(before[kind], live[kind]) for kind in live}
        loaded = {kind: loaded[kind] | uncovered(live[kind], loaded[kind]) for kind in live}
        old = describe_access(loaded, parse_ssh_ports(node["table"]), mesh and "@mesh" in node["table"])
    new = describe_access(after, ports, mesh) + (", subject to firewall_rules" if settings["rules"] else "")
    return {
        **{kind: sorted(items) for kind, items in after.items()},
        "ports": ports,
        "names": sorted(names),
        "notes": notes,
        "summary": [f"SSH before: {old}", f"SSH after: {new}"],
    }


def plan_firewall(output: str, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Turn the output of `firewall.sh look` and the role's variables into a plan, or into an `error`."""
    parts = re.split(r"^== (\w+)$", output, flags=re.M)
    node = {name: text.strip() for name, text in zip(parts[1::2], parts[2::2], strict=True)}
    try:
        validate(settings, node)
        plan = plan_access(settings, node)
    except InvalidFirewall as error:
        return {"error": str(error)}
    digest = node["intact"] if node["intact"].isalnum() else ""
    return {**plan, "error": "", "digest": digest, "nft": bool(node["version"]), "systemd": bool(node["systemd"])}


class FilterModule:
    def filters(self) -> dict[str, object]:
        return {"gridtui_firewall_plan": plan_firewall, "gridtui_firewall_resolve": resolve_names}
