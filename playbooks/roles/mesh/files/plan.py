"""Plans the mesh's addresses, peers and relays. Reads JSON on standard input and writes JSON to standard output.

Runs on the controller, with the standard library only.

Input, after a first line that stops Ansible from parsing it: `networks`, `interface`, `keepalive`, `mtu`, `known` (keys from earlier
runs: name to `public` and `since`) and `members` (name to `endpoint`, `port`, `relay`, `addresses` and `report`, the output of
`mesh.sh key`, which is empty outside this run). Output: `nodes` (the files `settings` and `peers` of each node in this run),
`others` (peer blocks for members outside this run), `known`, and `unknown` (members without a key).

A node is trusted only about itself. The peer keys that it reports are used only for its own file.
"""

import hashlib
import ipaddress
import json
import re
import sys

KEY = re.compile(r"[A-Za-z0-9+/]{42}[AEIMQUYcgkosw048]=")
NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.:-]{0,252}")
HOST = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,252}")
INTERFACE = re.compile(r"[A-Za-z][A-Za-z0-9_-]{0,14}")
TIME = re.compile(r"[0-9]{1,11}")
MAX_NODES = 4096


class InvalidMesh(Exception):
    """The requested mesh is invalid; the text is one line for the user."""


def main():
    _, _, text = sys.stdin.read().partition("\n")
    try:
        result = plan(json.loads(text))
    except InvalidMesh as error:
        sys.exit(f"mesh: {error}")
    json.dump(result, sys.stdout, sort_keys=True)


def plan(request):
    """Return the output for a request. Raises InvalidMesh."""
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
    running = {name for name in members if reports[name]["public"]}
    # Another controller may have rotated keys since this one saved them: do not bring old keys back.
    newer = {
        name: {
            peer: key
            for peer, key in reports[name]["remembered"].items()
            if peer not in running and peer in known and key["since"] > known[peer]["since"]
        }
        for name in members
    }
    announced = running | {members[name]["relay"] for name in running if members[name]["relay"] not in newer[name]}
    nodes = {}
    others = {}
    for name in members:
        own = render_peers(
            name, members, known | newer[name], addresses, networks, request["keepalive"], reports[name]["remembered"]
        )
        if reports[name]["public"]:
            nodes[name] = {
                "settings": render_settings(interface, addresses[name], request["mtu"], name in relays),
                "peers": f"# Written by the playbook mesh.\nListenPort = {members[name]['port']}\n"
                + "".join(own.values()),
                "relay": name in relays,
            }
        elif name in known:
            others[name] = "".join(block for peer, block in own.items() if peer in announced)
    return {
        "nodes": nodes,
        "others": others,
        "known": known,
        "unknown": sorted(name for name in members if name not in known),
    }


def parse_network(text):
    try:
        network = ipaddress.ip_network(text)
    except ValueError as error:
        raise InvalidMesh(f"mesh_networks: {error}") from None
    if network.num_addresses < 4:
        raise InvalidMesh(f"mesh_networks: {network} is too small for two nodes")
    return network


def validate_member(name, member, members, networks):
    """Validate a member's name, endpoint, port and relay, which are written to WireGuard's configuration."""
    if not NAME.fullmatch(name):
        raise InvalidMesh(f"invalid node name {name!r}")
    endpoint = member["endpoint"]
    for network in networks:
        try:
            if ipaddress.ip_address(endpoint) in network:
                raise InvalidMesh(
                    f"{name}: the endpoint {endpoint} is inside the mesh ({network}): set mesh_endpoint or mesh_networks"
                )
        except ValueError:
            break  # a name
    try:
        member["endpoint"] = f"[{ipaddress.IPv6Address(endpoint)}]"
    except ValueError:
        if not HOST.fullmatch(endpoint):
            raise InvalidMesh(f"{name}: invalid endpoint {endpoint!r}") from None
    if not 0 < member["port"] < 65536:
        raise InvalidMesh(f"{name}: invalid mesh_port {member['port']}")
    relay = member["relay"]
    if relay and (relay not in members or relay == name):
        raise InvalidMesh(f"{name}: its relay {relay!r} must be another member of the mesh")
    if relay and members[relay]["relay"]:
        raise InvalidMesh(f"{name}: its relay {relay} is itself behind a relay")


def assign_addresses(members, networks):
    """Return each member's addresses (`ip_interface`), one per network."""
    addresses = {}
    taken = {}
    for name, member in members.items():
        addresses[name] = []
        given = []
        for text in member["addresses"]:
            try:
                given.append(ipaddress.ip_address(text.split("/")[0]))
            except ValueError as error:
                raise InvalidMesh(f"{name}: mesh_addresses: {error}") from None
        for network in networks:
            own = [address for address in given if address in network]
            address = own[0] if own else derive_address(name, network)
            if address in taken:
                raise InvalidMesh(
                    f"{taken[address]} and {name} have the same address {address}: set mesh_addresses for one of them"
                )
            taken[address] = name
            addresses[name].append(ipaddress.ip_interface(f"{address}/{network.prefixlen}"))
        left = [str(address) for address in given if not any(address in network for network in networks)]
        if left:
            raise InvalidMesh(f"{name}: mesh_addresses: {', '.join(left)} is outside the mesh's networks")
    return addresses


def derive_address(name, network):
    """Derive an address from the name alone, so that it is stable when members change. Never the network's first or last."""
    digest = int.from_bytes(hashlib.sha256(name.encode()).digest()[:16], "big")
    return network[1 + digest % (network.num_addresses - 2)]


def parse_report(lines):
    """Parse a node's public key and stored peers. Strict, because the node may be compromised."""
    fields = {}
    remembered = {}
    name = ""
    for line in lines[: 16 * MAX_NODES]:
        if line.startswith("| "):
            words = line.split()
            if words[1:3] == ["#", "peer"]:
                name = (
                    words[3]
                    if len(words) == 6
                    and NAME.fullmatch(words[3])
                    and KEY.fullmatch(words[4])
                    and TIME.fullmatch(words[5])
                    else ""
                )
                if name:
                    remembered[name] = {"public": words[4], "since": int(words[5])}
        else:
            field, _, value = line.partition("=")
            fields.setdefault(field, value)
    public = fields.get("public", "")
    since = fields.get("since", "")
    if not (KEY.fullmatch(public) and TIME.fullmatch(since)):
        public = ""
        since = "0"
    return {"public": public, "since": int(since), "remembered": remembered}


def collect_keys(reports, before, members):
    """Return each member's public key: from its report, else from earlier runs."""
    keys = {}
    for name in members:
        if reports[name]["public"]:
            keys[name] = {"public": reports[name]["public"], "since": reports[name]["since"]}
        elif (
            (old := before.get(name))
            and KEY.fullmatch(str(old.get("public")))
            and TIME.fullmatch(str(old.get("since")))
        ):
            keys[name] = {"public": old["public"], "since": int(old["since"])}
    owners = {}
    for name, key in keys.items():
        if key["public"] in owners:
            raise InvalidMesh(
                f"{owners[key['public']]} and {name} have the same key (cloned machine?): run mesh on both with mesh_rotate=true"
            )
        owners[key["public"]] = name
    return keys


def render_peers(name, members, known, addresses, networks, keepalive, remembered):
    """Return a node's peer blocks by peer name."""
    relay = members[name]["relay"]
    blocks = {}
    for peer in sorted(members):
        if peer == name or (relay and peer != relay):
            continue
        if members[peer]["relay"] not in ("", name):
            continue  # reached through its relay
        key = known.get(peer) or remembered.get(peer)
        if key is None:
            continue
        if relay:
            allowed = [str(network) for network in networks]
        else:
            behind = sorted(other for other in members if members[other]["relay"] == peer)
            allowed = [
                str(at.ip) + ("/32" if at.version == 4 else "/128") for one in [peer, *behind] for at in addresses[one]
            ]
        lines = [
            f"# peer {peer} {key['public']} {key['since']}",
            "[Peer]",
            f"PublicKey = {key['public']}",
            f"AllowedIPs = {', '.join(allowed)}",
        ]
        if not members[peer]["relay"]:
            lines.append(f"Endpoint = {members[peer]['endpoint']}:{members[peer]['port']}")
        if relay:
            lines.append(f"PersistentKeepalive = {keepalive}")
        blocks[peer] = "\n".join(lines) + "\n"
    return blocks


def render_settings(interface, addresses, mtu, relay):
    """The file `settings`, which the node's script and systemd read."""
    own = " ".join(str(at) for at in addresses)
    return f'# Written by the playbook mesh.\nINTERFACE="{interface}"\nADDRESSES="{own}"\nMTU="{mtu}"\nRELAY="{int(relay)}"\n'


if __name__ == "__main__":
    main()
