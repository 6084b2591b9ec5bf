"""Decide who may log in to a node through its firewall, and describe the change.

Runs on the controller, the machine that runs the playbook, with the standard library only.

"This login" is the SSH connection that runs the playbook. The "grid" is the nodes of the inventory, and the "mesh" is
the WireGuard network between them. A run adds to what a node already allows, and removes only what the setting `remove`
names.

`settings` are the role's variables, without the prefix `firewall_`. Among them:

    controllers   the administrators' addresses and networks, which may log in
    services      ports to open, each with `port` and optionally `proto` and `from`
    rules         further rules in the syntax of nft
    beside        whether to continue although another firewall is active
    hosts         the names or addresses of the grid's nodes
    resolved      the addresses of host names that were already looked up

`node` is the output of `firewall.sh look`, as text by section. A section is empty if the node has no such thing:

    version   the version of nft
    systemd   not empty if the node runs systemd
    others    the other active firewalls, one per line
    ports     sshd's ports, or the word `unknown`
    login     the addresses and ports of this login
    links     the output of `ip -o address`
    mesh      the interface of the mesh
    file      our rules file
    table     our rules as the kernel has loaded them
    intact    the digest of the rules file, if nothing has been changed since it was loaded
"""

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
Address = IPv4Interface | IPv6Interface
"""An address together with its network, such as 192.0.2.1/24."""
Links = list[tuple[str, Address]]
"""A machine's addresses, each with the name of its interface."""
Access = dict[str, set[str]]
"""Who reaches sshd: the networks in `controllers`, `grid` and `rules`, and the names in `interfaces`."""

ANYWHERE = {"0.0.0.0/0", "::/0"}
INTERFACE = r"[A-Za-z0-9_.-]{1,15}[*]?"
"""The name of an interface, such as `eth1` or `br-*`."""
HOST = r"(?![0-9.]+$)[\w.-]+"
"""A host name, but not an IPv4 address."""
NAMED_SET = r"set (controllers|grid)[46] \{[^{}]*\{([^{}]*)\}"
"""The kind and the elements in a text such as `set grid4 { type ipv4_addr; elements = { 192.0.2.1, 192.0.2.2 }`."""
ACCEPT_RULE = r"^\t*(?:ip6? saddr (\{[^{}]*\}|\S+) )?(?:tcp dport ([-{}0-9, ]+) )?(?:counter )?accept\b"
"""The sources and ports in a rule such as `ip saddr 192.0.2.0/24 tcp dport { 22, 80 } accept`. Each is optional."""


class InvalidFirewall(Exception):
    """The firewall cannot be set up as requested; the text is one line for the user."""


def parse_network(text: str) -> Network | None:
    """Return the network for an address or a network, or None for any other text. A zone such as `%eth0` is ignored."""
    try:
        return ip_network(text.partition("%")[0], strict=False)
    except ValueError:
        return None


def format_network(network: Network) -> str:
    """Return the network as text. A single address has no prefix length."""
    return str(network[0] if network.num_addresses == 1 else network)


def split_list(value: str | Iterable[object]) -> list[str]:
    """Return a list setting as a list of texts. It may be written `a,b`, because `-e name=a,b` gives a string."""
    return value.replace(",", " ").split() if isinstance(value, str) else [str(item) for item in value]


def is_port(text: str) -> bool:
    return text.isdecimal() and 0 < int(text) < 65536


def resolve_names(items: Iterable[str]) -> dict[str, list[str]]:
    """Return the addresses of those items that are host names. An unknown name gets an empty list."""
    addresses: dict[str, list[str]] = {item: [] for item in items if re.fullmatch(HOST, item)}
    for name in addresses:
        with suppress(OSError, UnicodeError):
            answers = socket.getaddrinfo(name, None)
            addresses[name] = sorted({str(socket_address[0]) for *_, socket_address in answers})
    return addresses


def parse_networks(items: Iterable[str]) -> set[str]:
    """Return the addresses, networks and ranges (`FIRST-LAST`) among the items as normalised networks, in text."""
    networks: list[Network | None] = []
    for item in items:
        first, _, last = item.partition("-")
        with suppress(ValueError, TypeError):
            if last:
                networks += summarize_address_range(ip_address(first), ip_address(last))
            else:
                networks.append(parse_network(item))
    return {format_network(network) for network in networks if network}


def find_uncovered(items: set[str], others: set[str]) -> set[str]:
    """Return the items that allow something that `others` together do not. Both hold networks or interface names.

    For example, 192.0.2.0/24 is covered by 192.0.2.0/25 with 192.0.2.128/25. An interface is covered only by its name.
    """
    other_networks: list[Any] = [network for network in map(parse_network, others) if network]
    merged = []
    for version in (4, 6):
        merged += collapse_addresses(network for network in other_networks if network.version == version)

    uncovered = set()
    for item in items - others:
        network = parse_network(item)
        is_covered = network and any(network[0] in larger and network[-1] in larger for larger in merged)
        if not is_covered:
            uncovered.add(item)
    return uncovered


def parse_links(text: str) -> Links:
    """Return the interfaces and addresses in lines of `ip -o address`, such as `2: eth0    inet 192.0.2.1/24 ...`."""
    links = []
    for name, address in re.findall(rf"^\d+: ({INTERFACE}) +inet6? (\S+)", text, re.M):
        with suppress(ValueError):
            links.append((name, ip_interface(address)))
    return links


def read_local_links() -> Links:
    """Return the controller's own interfaces and addresses, or none if the program `ip` fails."""
    for program in ("ip", "/sbin/ip"):
        with suppress(OSError, subprocess.SubprocessError):
            return parse_links(subprocess.check_output([program, "-o", "address"], text=True, timeout=10))
    return []


def list_nearby_addresses(client: str, node: Links, controller: Links) -> list[Address]:
    """Return the addresses of both machines on the link that this login comes from, in IPv4 and IPv6.

    `client` is the address that the node sees this login come from. `node` and `controller` are the addresses of the
    two machines. At least one address of the result has a network that contains `client`.
    """
    source = ip_address(client)

    # Take the node's addresses on each interface whose network contains `source`. Link-local addresses are left out,
    # because every interface has the same link-local network.
    routable = [(name, address) for name, address in node if not address.is_link_local]
    shared_interfaces = {name for name, address in routable if source in address.network}
    nearby = [address for name, address in routable if name in shared_interfaces]

    # Add the controller's addresses on the interface that has `source`. Link-local ones work only on the same link.
    is_same_link = bool(shared_interfaces)
    sending_interfaces = {name for name, address in controller if address.ip == source}
    for name, address in controller:
        if name in sending_interfaces and (is_same_link or not address.is_link_local):
            nearby.append(address)

    # If `source` is public and neither machine is on its network, the controller is behind NAT. IPv6 normally has no
    # NAT, so a login over IPv6 would come from one of the controller's own public addresses.
    if source.is_global and not nearby:
        nearby = [address for _, address in controller if address.version == 6 and address.is_global]
    if source.version == 4:  # other IPv4 networks on the link are not ours
        nearby = [address for address in nearby if address.version == 6 or source in address.network]
    if not any(source in address.network for address in nearby):
        nearby.append(ip_interface(client))
    return nearby


def choose_trusted_network(address: Address) -> str:
    """Return the network that may log in, given one of the administrators' addresses.

    That is the address's own network. If it has only that one address, the usual size of a local network is assumed.
    A link-local address stands only for itself, because every link has the same link-local network.
    """
    if address.is_link_local:
        return str(address.ip)
    if address.network.num_addresses > 1:
        return str(address.network)

    # The neighbours of a public IPv4 address may be strangers, so its network stays a /32.
    if address.version == 4 and address.is_global:
        return str(address.network)
    usual_prefix_length = 24 if address.version == 4 else 64
    return f"{address.ip}/{usual_prefix_length}"


def detect_admin_networks(client: str, node: Links, controller: Links) -> set[str]:
    """Return the administrators' networks, given the address that the node sees this login come from."""
    if ip_address(client).is_loopback:  # a tunnel that ends on the node
        return {client}
    nearby = list_nearby_addresses(client, node, controller)
    return parse_networks(choose_trusted_network(address) for address in nearby)


def parse_ssh_ports(ruleset: str) -> list[int]:
    """Return the ports that our rules treat as sshd's. The rule is like `tcp dport { 22 } ct state new jump ssh`."""
    match = re.search(r"tcp dport ([{}0-9, ]+) ct state \w+ jump ssh", ruleset)
    return sorted(map(int, re.findall(r"\d{1,5}", match[1]))) if match else []


def includes_port(text: str, ports: list[int]) -> bool:
    """Return whether a text such as `{ 22, 8000-8010 }` includes one of the ports."""
    for first, last in re.findall(r"(\d{1,5})(?:-(\d{1,5}))?", text):
        if any(int(first) <= port <= int(last or first) for port in ports):
            return True
    return False


def parse_access(ruleset: str, ports: list[int]) -> Access:
    """Return who reaches the ports, according to our rules file or to the output of `nft list table`.

    `controllers` and `grid` come from the sets of those names. `interfaces` and `rules` come from the chain `input`.
    """
    access: Access = {"controllers": set(), "grid": set(), "rules": set()}
    for kind, elements in re.findall(NAMED_SET, ruleset):
        access[kind] |= parse_networks(split_list(elements))

    after_chain_start = ruleset.partition("chain input {")[2]
    chain = after_chain_start.partition("\n\t}")[0]
    open_interfaces = re.findall(rf'^\s*iifname "({INTERFACE})" accept$', chain, re.M)
    access["interfaces"] = set(open_interfaces) - {"lo"}

    # A rule without ports opens all ports, and a rule without sources is for everyone.
    for sources, opened_ports in re.findall(ACCEPT_RULE, chain, re.M):
        if opened_ports and not includes_port(opened_ports, ports):
            continue
        if sources:
            access["rules"] |= parse_networks(split_list(sources.strip("{}")))
        else:
            access["rules"] |= ANYWHERE
    return access


def describe_access(access: Access, ports: list[int], has_mesh: bool) -> str:
    """Return who may log in, such as `192.0.2.0/24, 3 grid addresses, the mesh (port 22)`."""
    port_list = ", ".join(map(str, ports))
    sources = access["controllers"] | access["rules"]
    if sources >= ANYWHERE:
        return f"any address (port {port_list})"

    parts = sorted(sources) + [f"interface {name}" for name in sorted(access["interfaces"])]
    grid_size = len(access["grid"])
    if grid_size == 1:
        parts.append("1 grid address")
    elif grid_size > 1:
        parts.append(f"{grid_size} grid addresses")
    if has_mesh:
        parts.append("the mesh")
    return ", ".join(parts) + f" (port {port_list})"


def validate_settings(settings: Mapping[str, Any]) -> None:
    """Raise InvalidFirewall for the first invalid value in the settings."""

    def require(is_valid: object, name: str, value: object, example: str) -> None:
        if not is_valid:
            raise InvalidFirewall(f"invalid value `{value}` in firewall_{name}; try {example}")

    require(re.fullmatch(r"[a-z][a-z0-9_]{0,30}", settings["table"]), "table", settings["table"], "gridtui")
    for port in split_list(settings["ssh_ports"]):
        require(is_port(port), "ssh_ports", port, "22")

    for name in ("services", "grid_ports"):  # lists of ports to open
        for service in settings[name]:
            port = service["port"]
            require(re.fullmatch(r"\d{1,5}(-\d{1,5})?", str(port)), name, port, "22 or 8000-8010")
            for source in service.get("from", []):
                require(parse_network(source) and "%" not in source, name, source, "from: [192.0.2.0/24]")

    for name in ("interfaces", "guests"):  # lists of interfaces
        for item in split_list(settings[name]):
            require(re.fullmatch(INTERFACE, item), name, item, "eth1 or br-*")

    for name in ("controllers", "grid", "remove"):
        for item in split_list(settings[name]):
            # `remove` can also name an interface, such as `br-*`.
            is_name = re.fullmatch(HOST, item.removesuffix("*") if name == "remove" else item)
            require(is_name or parse_network(item), name, item, "192.0.2.1, 192.0.2.0/24 or 2001:db8::/64")


def validate(settings: Mapping[str, Any], node: Mapping[str, str]) -> None:
    """Raise InvalidFirewall for invalid settings and for a node that cannot load the rules."""
    validate_settings(settings)
    if node["others"] and not settings["beside"]:
        first_firewall = node["others"].splitlines()[0]
        name = re.sub(r"[^\w -]", "?", first_firewall[:100])
        raise InvalidFirewall(f"{name} is active here: disable it, or use both with the variable firewall_beside=true")
    if "unknown" in node["ports"] and not split_list(settings["ssh_ports"]):
        raise InvalidFirewall(
            "cannot find sshd's ports: sshd -T did not print listenaddress; fix: -e firewall_ssh_ports=PORT"
        )
    if old_version := re.match(r"0\.[0-8]\b[.0-9]*", node["version"]):  # 0.0 to 0.8.x
        raise InvalidFirewall(f"nft {old_version[0]} is too old: 0.9.0 is needed")


def split_login(node: Mapping[str, str]) -> list[str]:
    """Return the client's address and port, and the node's address and port, of this login. Empty if unknown."""
    # `::ffff:192.0.2.1` is an IPv4 address in the form of IPv6.
    return node["login"].removeprefix("::ffff:").split()


def find_client(node: Mapping[str, str]) -> str:
    """Return the address that the node sees this login come from, or "" if it is unknown."""
    fields = split_login(node)
    if not fields:
        return ""
    # `parse_networks` normalises the address, and drops invalid text. It writes a single address without a `/`.
    addresses = [network for network in parse_networks([fields[0]]) if "/" not in network]
    return addresses[0] if addresses else ""


def choose_ssh_ports(settings: Mapping[str, Any], node: Mapping[str, str]) -> list[int]:
    """Return the ports to open for SSH: those of the settings, of sshd and of this login, or else 22."""
    login_port = split_login(node)[3:4]  # the node's port, as a list that is empty if the login is unknown
    candidates = [*split_list(settings["ssh_ports"]), *node["ports"].split(), *login_port]
    return sorted({int(port) for port in candidates if is_port(port)}) or [22]


def list_grid_members(settings: Mapping[str, Any]) -> list[str]:
    """Return the names, addresses and networks of the grid: those of the setting, and the inventory's hosts."""
    return split_list(settings["grid"]) + list(settings["hosts"])


def replace_names(items: list[str], resolved: Mapping[str, list[str]]) -> list[str]:
    """Return the items, with each host name replaced by its addresses."""
    addresses = []
    for item in items:
        addresses += resolved.get(item, [item])
    return addresses


def find_wanted_access(settings: Mapping[str, Any], ports: list[int], resolved: Mapping[str, list[str]]) -> Access:
    """Return who reaches the SSH ports by the settings alone. `resolved` has the addresses of host names."""
    # The administrator's own rules are read as if they were a ruleset's chain `input`.
    own_rules = "\n".join(["chain input {", *settings["rules"]])
    wanted = parse_access(own_rules, ports)
    wanted["interfaces"] |= set(split_list(settings["interfaces"]))
    wanted["controllers"] = parse_networks(replace_names(split_list(settings["controllers"]), resolved))
    wanted["grid"] = parse_networks(replace_names(list_grid_members(settings), resolved))
    for service in settings["services"]:
        if service.get("proto", "tcp") == "tcp" and includes_port(str(service["port"]), ports):
            wanted["rules"] |= parse_networks(service.get("from") or ANYWHERE)
    return wanted


def parse_ssh_access(ruleset: str) -> Access:
    """Return who reaches the ports that these rules treat as sshd's."""
    return parse_access(ruleset, parse_ssh_ports(ruleset))


def find_current_access(node: Mapping[str, str]) -> Access:
    """Return who may log in now, by the node's rules file or by its loaded table."""
    saved = parse_ssh_access(node["file"])
    loaded = parse_ssh_access(node["table"])
    # The kernel merges adjacent entries, so the loaded table contributes only what the file lacks.
    return {kind: saved[kind] | find_uncovered(loaded[kind], saved[kind]) for kind in saved}


def find_access_to_keep(current: Access, wanted: Access) -> Access:
    """Return the current access as the new rules would keep it.

    Earlier rules are not kept as such. Sources that only they have allowed become controllers.
    """
    lost_sources = find_uncovered(current["rules"], wanted["rules"])
    return {**current, "rules": set(), "controllers": current["controllers"] | lost_sources}


def parse_removals(settings: Mapping[str, Any]) -> set[str]:
    """Return what the setting `remove` names: normalised networks, names of interfaces, or the word `all`."""
    removals = set()
    for item in split_list(settings["remove"]):
        network = parse_network(item)
        removals.add(format_network(network) if network else item)
    return removals


def explain_access(wanted: Access, kept: Access, after: Access, removals: set[str], client: str) -> list[str]:
    """Return notes on what is removed, what stays although the settings lack it, and whether this login is allowed.

    `wanted` is the access by the settings, and `kept` is what the node already allows. `after` is the planned access:
    `wanted`, and that part of `kept` which is not in `removals`. `client` is the address of this login, or "".
    """
    allowed = set().union(*after.values())
    removed = []
    unwanted = set()
    for kind in after:
        removed += kept[kind] - after[kind]
        unwanted |= find_uncovered(after[kind], wanted[kind])
    still_allowed = removals - find_uncovered(removals, allowed)

    notes = []
    if removed:
        notes.append("removed: " + ", ".join(sorted(removed)))
    if still_allowed:
        networks = ", ".join(sorted(still_allowed))
        notes.append(f"still allowed by the settings, this login or a larger network: {networks}")
    if unwanted:
        variable = shlex.quote("firewall_remove=" + ",".join(sorted(unwanted)))
        notes.append(f"kept from earlier rules; to remove: -e {variable}")
    if client and find_uncovered({client}, allowed):
        notes.append(f"warning: this login comes from {client}, which is not listed")
    return notes


def describe_loaded_access(node: Mapping[str, str], current: Access) -> str:
    """Describe who may log in by the rules that the kernel has loaded.

    The kernel merges adjacent networks, which the administrator would not recognise. So this names the entries of
    `current`, the access by the rules file and the table, as far as the loaded rules cover them.
    """
    table = node["table"]
    if not table:
        return "any address (no gridtui rules loaded)"

    access: Access = {}
    for kind, loaded in parse_ssh_access(table).items():
        in_effect = current[kind] - find_uncovered(current[kind], loaded)
        only_in_table = find_uncovered(loaded, in_effect)
        access[kind] = in_effect | only_in_table
    has_mesh = bool(node["mesh"]) and "@mesh" in table
    return describe_access(access, parse_ssh_ports(table), has_mesh)


def plan_access(settings: Mapping[str, Any], node: Mapping[str, str]) -> dict[str, Any]:
    """Add what the settings allow to what the node already allows. Raises InvalidFirewall if nobody could log in.

    The result has the lists of an Access, the SSH `ports`, the host `names`, and `notes` and a `summary` for the user.
    """
    controllers = split_list(settings["controllers"])
    unresolved = set(controllers + list_grid_members(settings)) - set(settings["resolved"])
    resolved = {**settings["resolved"], **resolve_names(unresolved)}
    notes = [f"cannot resolve {name} in firewall_controllers" for name in controllers if resolved.get(name) == []]

    ports = choose_ssh_ports(settings, node)
    wanted = find_wanted_access(settings, ports, resolved)
    client = find_client(node)
    if client and not controllers:
        wanted["controllers"] = detect_admin_networks(client, parse_links(node["links"]), read_local_links())
        if client in wanted["controllers"]:  # only the single address, and no network around it
            notes.append(f"the network of {client} is unknown; if this address can change, set firewall_controllers")

    current = find_current_access(node)
    kept = find_access_to_keep(current, wanted)
    removals = parse_removals(settings)
    # `remove: all` drops everything that the settings do not ask for.
    after = wanted if "all" in removals else {kind: wanted[kind] | (kept[kind] - removals) for kind in wanted}
    # Any of the administrator's own rules may allow a login, even in a form that `parse_access` does not understand.
    allows_some_login = after["controllers"] or after["rules"] or settings["rules"]
    if not allows_some_login:
        # The only notes so far are about controllers whose names cannot be resolved.
        reason = notes[0] if notes else "cannot find the address of this login"
        raise InvalidFirewall(f"{reason}; fix: -e firewall_controllers=NETWORK")

    notes += explain_access(wanted, kept, after, removals, client)
    # Say this only once: our rules file has these words if it already filters the ports that containers publish.
    if settings["filter_published"] and "published ports" not in node["file"]:
        notes.append("published container ports are filtered too; open them with firewall_services")

    old_summary = describe_loaded_access(node, current)
    new_summary = describe_access(after, ports, has_mesh=bool(node["mesh"]))
    if settings["rules"]:
        new_summary += ", subject to firewall_rules"
    return {
        **{kind: sorted(items) for kind, items in after.items()},
        "ports": ports,
        "names": sorted(resolved),
        "notes": notes,
        "summary": [f"SSH before: {old_summary}", f"SSH after: {new_summary}"],
    }


def plan_firewall(output: str, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Turn the output of `firewall.sh look` and the role's variables into a plan, or into an `error`.

    The plan is the result of plan_access with three more fields. `digest` is that of the installed rules, or "" if they
    are missing or were changed. `nft` and `systemd` say whether the node has these programs.
    """
    # Each section begins with a line `== NAME`. After the first part, names and texts alternate.
    parts = re.split(r"^== (\w+)$", output, flags=re.M)
    node = {name: text.strip() for name, text in zip(parts[1::2], parts[2::2], strict=True)}
    try:
        validate(settings, node)
        plan = plan_access(settings, node)
    except InvalidFirewall as error:
        return {"error": str(error)}
    # A digest is hexadecimal. Do not pass any other text from the node on to Ansible.
    digest = node["intact"] if node["intact"].isalnum() else ""
    return {**plan, "error": "", "digest": digest, "nft": bool(node["version"]), "systemd": bool(node["systemd"])}


class FilterModule:
    """The filters that Ansible loads from this file."""

    def filters(self) -> dict[str, object]:
        return {"gridtui_firewall_plan": plan_firewall, "gridtui_firewall_resolve": resolve_names}
