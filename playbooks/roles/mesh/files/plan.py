"""Plan the addresses, peers and relays of the mesh, an encrypted network (WireGuard) between the nodes.

Runs on the controller, the machine that runs the playbook, with the standard library only. It reads JSON on standard
input, after a first line that stops Ansible from parsing it, and writes JSON to standard output.

A "member" is a node of the mesh, whether or not it takes part in this run. A member's "peers" are the members that it
talks to directly. A member that others cannot reach has a "relay": another member, which forwards its packets.
A "key" has the fields `public` and `since` (the time when it was made).

Input:
    networks, interface, keepalive, mtu   the role's variables
    known     the key of each member, from earlier runs
    members   `endpoint`, `port`, `relay`, `addresses` and `report` for each member. The report is the output of
              `mesh.sh key`, and is empty for a member outside this run.

Output:
    nodes     the files `settings` and `peers` for each member in this run
    others    for each member outside this run, the blocks of its file `peers` that this run updates
    known     the key of each member
    unknown   the members without a key

A node is trusted only about itself. The peer keys that it reports are used only for its own file.
"""

import hashlib
import ipaddress
import json
import re
import sys
from contextlib import suppress

KEY = re.compile(r"[A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]=")
"""32 bytes in base64."""
NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.:-]{0,252}")
HOST = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,252}")
INTERFACE = re.compile(r"[A-Za-z][A-Za-z0-9_-]{0,14}")
TIME = re.compile(r"[0-9]{1,11}")
MAX_NODES = 4096
MAX_REPORT_LINES = 16 * MAX_NODES
HEADER = "# Written by the playbook mesh.\n"


class InvalidMesh(Exception):
    """The requested mesh is invalid; the text is one line for the user."""


def main():
    """Read the request from standard input, after its first line, and print the plan or an error."""
    _, _, text = sys.stdin.read().partition("\n")
    try:
        result = plan(json.loads(text))
    except InvalidMesh as error:
        sys.exit(f"mesh: {error}")
    json.dump(result, sys.stdout, sort_keys=True)


def plan(request):
    """Return the output for a request. The top of this file describes both. Raises InvalidMesh."""
    members = request["members"]
    interface = request["interface"]
    if not INTERFACE.fullmatch(interface):
        raise InvalidMesh(f"invalid mesh_interface {interface!r}")
    networks = [parse_network(text) for text in request["networks"]]
    if not networks:
        raise InvalidMesh("mesh_networks is empty")
    for name, member in members.items():
        validate_member(name, member, members, networks)

    addresses = assign_addresses(members, networks)
    reports = {name: parse_report(member["report"]) for name, member in members.items()}
    known = collect_keys(reports, request["known"], members)
    relays = {member["relay"] for member in members.values()} - {""}
    running = {name for name in members if reports[name]["public"]}  # only the members in this run report a key
    remembered = {name: reports[name]["remembered"] for name in members}  # the keys in each one's present file `peers`
    newer_keys = {name: find_newer_keys(remembered[name], known, running) for name in members}
    announced = find_announced(members, running, newer_keys)

    nodes = {}
    others = {}
    for name in members:
        # A known key replaces the one that the member remembers, unless the remembered key is among the newer ones.
        keys = remembered[name] | known | newer_keys[name]
        blocks = render_peers(name, members, keys, addresses, networks, request["keepalive"])
        if name in running:
            port = members[name]["port"]
            nodes[name] = {
                "settings": render_settings(interface, addresses[name], request["mtu"], name in relays),
                "peers": f"{HEADER}ListenPort = {port}\n" + "".join(blocks.values()),
                "relay": name in relays,
            }
        elif name in known:  # outside this run, but it has a key from an earlier one
            others[name] = "".join(block for peer, block in blocks.items() if peer in announced)

    unknown = sorted(name for name in members if name not in known)
    return {"nodes": nodes, "others": others, "known": known, "unknown": unknown}


def find_newer_keys(remembered, known, running):
    """Return those keys in a node's file `peers` that are newer than the known ones, for members outside this run.

    `remembered` has the keys in that file, and `known` the controller's, both by name. `running` names the members in
    this run. Another controller may have rotated keys since this one saved them, and old keys must not come back.
    """
    outside = [peer for peer in remembered if peer in known and peer not in running]
    return {peer: remembered[peer] for peer in outside if remembered[peer]["since"] > known[peer]["since"]}


def find_announced(members, running, newer_keys):
    """Return the names of the members in this run, and of their relays.

    A member outside this run gets updates only for these peers. `running` names the members in this run, and
    `newer_keys` has the result of find_newer_keys for each member.
    """
    announced = set(running)
    for name in running:
        relay = members[name]["relay"]  # "" without a relay, which is harmless because no peer has that name
        # If the member has a newer key for its relay, the controller's key is outdated and must not be spread.
        if relay not in newer_keys[name]:
            announced.add(relay)
    return announced


def parse_network(text):
    """Return one network of mesh_networks. Raises InvalidMesh."""
    try:
        network = ipaddress.ip_network(text)
    except ValueError as error:
        raise InvalidMesh(f"mesh_networks: {error}") from None
    if network.num_addresses < 4:
        raise InvalidMesh(f"mesh_networks: {network} is too small for two nodes")
    return network


def validate_endpoint(name, endpoint, networks):
    """Return a member's host name or address as WireGuard needs it: IPv6 in brackets.

    The endpoint is where other members send the encrypted packets, so it must be outside the mesh's `networks`.
    Raises InvalidMesh.
    """
    try:
        address = ipaddress.ip_address(endpoint)
    except ValueError:
        address = None  # a host name

    for network in networks:
        if address is not None and address in network:
            fix = "set mesh_endpoint or mesh_networks"
            raise InvalidMesh(f"{name}: the endpoint {endpoint} is inside the mesh ({network}): {fix}")

    with suppress(ValueError):  # raised for anything but an IPv6 address
        return f"[{ipaddress.IPv6Address(endpoint)}]"
    if not HOST.fullmatch(endpoint):
        raise InvalidMesh(f"{name}: invalid endpoint {endpoint!r}")
    return endpoint


def validate_member(name, member, members, networks):
    """Check a member's name, endpoint, port and relay, which are written to WireGuard's configuration.

    It replaces the member's endpoint with the form for that file. Raises InvalidMesh.
    """
    if not NAME.fullmatch(name):
        raise InvalidMesh(f"invalid node name {name!r}")
    member["endpoint"] = validate_endpoint(name, member["endpoint"], networks)
    if not 0 < member["port"] < 65536:
        raise InvalidMesh(f"{name}: invalid mesh_port {member['port']}")

    relay = member["relay"]
    if relay and (relay not in members or relay == name):
        raise InvalidMesh(f"{name}: its relay {relay!r} must be another member of the mesh")
    if relay and members[relay]["relay"]:
        raise InvalidMesh(f"{name}: its relay {relay} is itself behind a relay")


def parse_given_addresses(name, member):
    """Return the addresses in a member's mesh_addresses, without prefix lengths. Raises InvalidMesh."""
    try:
        return [ipaddress.ip_address(text.split("/")[0]) for text in member["addresses"]]
    except ValueError as error:
        raise InvalidMesh(f"{name}: mesh_addresses: {error}") from None


def assign_addresses(members, networks):
    """Return each member's addresses (`ip_interface`), one per network: the given one, or else a derived one."""
    addresses = {}
    owners = {}
    for name, member in members.items():
        addresses[name] = []
        given = parse_given_addresses(name, member)
        for network in networks:
            inside = [address for address in given if address in network]
            address = inside[0] if inside else derive_address(name, network)
            if address in owners:
                raise InvalidMesh(
                    f"{owners[address]} and {name} have the same address {address}: set mesh_addresses for one of them"
                )
            owners[address] = name
            addresses[name].append(ipaddress.ip_interface(f"{address}/{network.prefixlen}"))

        outside = [str(address) for address in given if not any(address in network for network in networks)]
        if outside:
            listing = ", ".join(outside)
            raise InvalidMesh(f"{name}: mesh_addresses: {listing} is outside the mesh's networks")
    return addresses


def derive_address(name, network):
    """Return an address in the network that depends only on the name, so that it is stable when members change.

    It is never the network's first or last address.
    """
    digest = int.from_bytes(hashlib.sha256(name.encode()).digest()[:16], "big")
    return network[1 + digest % (network.num_addresses - 2)]


def parse_report(lines):
    """Return a node's key from its report, and as `remembered` the keys of its peers, by name.

    A report has the lines `public=KEY` and `since=SECONDS`, and the lines of the node's file `peers`, each after `| `.
    `public` is "" if the report has no valid key. Invalid lines are ignored, because the node may be compromised.
    """
    fields = {}
    remembered = {}
    for line in lines[:MAX_REPORT_LINES]:
        if not line.startswith("| "):
            field, _, value = line.partition("=")
            fields.setdefault(field, value)
            continue

        # A line of the node's file `peers`. Each block there begins with `# peer NAME PUBLIC SINCE`.
        words = line.split()[1:]
        if len(words) == 5 and words[:2] == ["#", "peer"]:
            name, public, since = words[2:]
            if NAME.fullmatch(name) and is_valid_key(public, since):
                remembered[name] = {"public": public, "since": int(since)}

    public = fields.get("public", "")
    since = fields.get("since", "")
    if not is_valid_key(public, since):
        return {"public": "", "since": 0, "remembered": remembered}
    return {"public": public, "since": int(since), "remembered": remembered}


def is_valid_key(public, since):
    """Return whether the texts are a public key and a time in seconds."""
    return bool(KEY.fullmatch(public) and TIME.fullmatch(since))


def collect_keys(reports, earlier_keys, members):
    """Return each member's key: from its report, else from earlier runs. Raises InvalidMesh if two are the same."""
    keys = {}
    for name in members:
        report = reports[name]
        earlier = earlier_keys.get(name)
        if report["public"]:
            keys[name] = {"public": report["public"], "since": report["since"]}
        elif earlier and is_valid_key(str(earlier.get("public")), str(earlier.get("since"))):
            keys[name] = {"public": earlier["public"], "since": int(earlier["since"])}

    owners = {}
    for name, key in keys.items():
        public = key["public"]
        if public in owners:
            fix = "run mesh on both with mesh_rotate=true"
            raise InvalidMesh(f"{owners[public]} and {name} have the same key (cloned machine?): {fix}")
        owners[public] = name
    return keys


def list_addresses_behind(peer, members, addresses):
    """Return the addresses of a peer, and of all members whose relay it is, each as a network of one address."""
    relayed = sorted(other for other in members if members[other]["relay"] == peer)
    networks = []
    for name in [peer, *relayed]:
        networks += [f"{address.ip}/{address.max_prefixlen}" for address in addresses[name]]
    return networks


def render_peers(name, members, keys, addresses, networks, keepalive):
    """Return the blocks of a member's file `peers`, by the peer's name. A peer without a key gets no block.

    A member with a relay has only that peer, and sends everything to it. `keys` and `addresses` are by member.
    `keepalive` is the seconds between the packets with which such a member keeps the way from its relay open.
    """
    relay = members[name]["relay"]
    blocks = {}
    for peer in sorted(members):
        if peer == name or peer not in keys:
            continue
        if relay and peer != relay:
            continue
        relay_of_peer = members[peer]["relay"]
        is_behind_other_relay = relay_of_peer not in ("", name)
        if is_behind_other_relay:
            continue  # only its own relay talks to this peer directly

        key = keys[peer]
        allowed = [str(network) for network in networks] if relay else list_addresses_behind(peer, members, addresses)
        lines = [
            f"# peer {peer} {key['public']} {key['since']}",
            "[Peer]",
            f"PublicKey = {key['public']}",
            "AllowedIPs = " + ", ".join(allowed),
        ]
        if not relay_of_peer:  # a peer behind a relay cannot be reached, and connects by itself
            lines.append(f"Endpoint = {members[peer]['endpoint']}:{members[peer]['port']}")
        if relay:
            lines.append(f"PersistentKeepalive = {keepalive}")
        blocks[peer] = "\n".join(lines) + "\n"
    return blocks


def render_settings(interface, addresses, mtu, is_relay):
    """Return the text of the file `settings`, which the node's script and systemd read."""
    values = {
        "INTERFACE": interface,
        "ADDRESSES": " ".join(str(address) for address in addresses),
        "MTU": mtu,
        "RELAY": int(is_relay),
    }
    return HEADER + "".join(f'{name}="{value}"\n' for name, value in values.items())


if __name__ == "__main__":
    main()
