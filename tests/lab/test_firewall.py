"""The playbook `firewall` on real nodes: open ports, other tables, refused settings and undo."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from .lab import Lab
from .plays import Played, play

pytestmark = pytest.mark.timeout(300)

PORTS = (*range(20, 31), 53, 80, 443, 5000, 8080, 9090, 9091)
"""The ports to scan."""
MINE, OFFERED = 8080, 9090
"""A service for the grid only, and a public one."""

# Tables like those of container engines and libvirt: user-defined chains, NAT, a forward chain, sets.
OTHERS = """
table ip docker-like {
	chain DOCKER { tcp dport 5000 dnat to 172.17.0.2:80; }
	chain PREROUTING { type nat hook prerouting priority dstnat; policy accept; fib daddr type local jump DOCKER; }
	chain POSTROUTING { type nat hook postrouting priority srcnat; policy accept; ip saddr 172.17.0.0/16 masquerade; }
	chain FORWARD { type filter hook forward priority filter; policy drop; ip saddr 172.17.0.0/16 accept; }
}
table inet netavark-like {
	chain INPUT { type filter hook input priority filter; policy accept; ip saddr 10.88.0.0/16 udp dport 53 accept; }
	chain nv_2f259bab { ip daddr 10.88.0.0/16 accept; ip daddr != 224.0.0.0/4 masquerade; }
	chain POSTROUTING { type nat hook postrouting priority srcnat; policy accept; \
ip saddr 10.88.0.0/16 jump nv_2f259bab; }
}
table ip6 libvirt-like {
	set networks { type ipv6_addr; flags interval; elements = { fd00:1::/64 }; }
	chain guest_input { ip6 saddr @networks accept; }
}
"""


class Node1:
    """node1 with listening services and other programs' rules, tested from the controller and node2."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.address = lab.node("node1").address
        self.subnet = self.address.split(".")[2]
        self.v6 = f"fd18:{self.subnet}::11"

    def sh(self, command: str, name: str = "node1", check: bool = True) -> str:
        return self.lab.run(name, ["sh", "-c", command], check=check).stdout

    def play(self, *words: str, must_succeed: bool = True, **extra: object) -> Played:
        services = [{"port": OFFERED}, {"port": "9091", "from": ["192.0.2.0/24", "2001:db8::/32"]}]
        variables: dict[str, Any] = {"firewall_services": services, **extra}
        return play(self.lab, "firewall", *words, hosts="node1", must_succeed=must_succeed, **variables)

    def others(self) -> str:
        """Every table but ours, without counters."""
        return self.sh(
            "for t in $(nft list tables | grep -v ' gridtui$' | "
            "sed 's/^table //; s/ /:/'); do nft -s list table ${t%:*} ${t#*:}; done"
        )

    def mine(self) -> str:
        """Our table, without the rate limiter's entries."""
        return self.sh(
            r"nft -s list table inet gridtui | awk '/^\tset counted/ {skip = 1} !skip {print} /^\t}/ {skip = 0}'",
            check=False,
        )

    def left(self) -> str:
        """The files, units and tables that the playbook could leave behind."""
        return self.sh(
            "find /etc/systemd /etc/gridtui /var/lib/gridtui -xdev 2>/dev/null | "
            "grep -v -e /changes -e '/guard' -e /count -e '/record$' -e '/gridtui$' | sort; "
            "systemctl list-unit-files --no-legend | grep -e nftables -e gridtui; nft list tables | grep gridtui",
            check=False,
        )

    def reach(self, port: int, host: str = "", name: str = "node2") -> bool:
        """Whether another node gets a connection."""
        text = "import socket,sys; socket.create_connection((sys.argv[1], int(sys.argv[2])), 2)"
        done = self.lab.run(name, ["python3", "-c", text, host or self.address, str(port)], check=False)
        return done.returncode == 0


async def scan(address: str) -> set[int]:
    """Return the PORTS that accept a connection from the controller."""

    async def one(port: int) -> int | None:
        try:
            async with asyncio.timeout(2):
                _, writer = await asyncio.open_connection(address, port)
        except OSError, TimeoutError:
            return None
        writer.close()
        return port

    return {port for port in await asyncio.gather(*map(one, PORTS)) if port}


@pytest.fixture(scope="module")
def node(lab: Lab) -> Iterator[Node1]:
    """Set up the services, IPv6 between the nodes, and the other tables."""
    node = Node1(lab)
    for name in ("node1", "node2"):
        end = 10 + int(name[-1])
        node.sh(
            "sysctl -qw net.ipv6.conf.all.disable_ipv6=0; "
            f"ip -6 addr replace fd18:{node.subnet}::{end}/64 dev eth0 nodad",
            name,
        )
    for port in (MINE, OFFERED):
        serve = (
            "import http.server as h; s = type('S', (h.HTTPServer,), dict(address_family=10)); "
            f"s(('::', {port}), h.SimpleHTTPRequestHandler).serve_forever()"
        )
        lab.run("node1", ["systemd-run", "-q", f"--unit=serve-{port}", "python3", "-c", serve])
    lab.run("node1", ["sh", "-c", 'printf %s "$1" | nft -f -', "sh", OTHERS])
    yield node
    node.play(gridtui_undo=True)
    for table in ("ip docker-like", "inet netavark-like", "ip6 libvirt-like"):
        node.sh(f"nft delete table {table}", check=False)
    node.sh(f"systemctl stop serve-{MINE} serve-{OFFERED}; rm -rf /var/lib/gridtui", check=False)
    for name in ("node1", "node2"):
        node.sh("sysctl -qw net.ipv6.conf.all.disable_ipv6=1", name)


@pytest.fixture
def nothing_changed(node: Node1) -> Iterator[None]:
    """Assert that rules, files and the guard's state are unchanged after the test."""
    before = node.others(), node.mine(), node.left(), node.sh("/var/lib/gridtui/guard status", check=False)
    yield
    assert (node.others(), node.mine(), node.left(), node.sh("/var/lib/gridtui/guard status", check=False)) == before


@pytest.mark.usefixtures("nothing_changed")
def test_an_old_nft_is_refused(node: Node1) -> None:
    node.sh(
        "printf '#!/bin/sh\\necho nftables v0.8.2 \\\\(Joe Btfsplk\\\\)\\n' > /usr/local/sbin/nft; "
        "chmod 755 /usr/local/sbin/nft"
    )
    try:
        refused = node.play(must_succeed=False)
    finally:
        node.sh("rm /usr/local/sbin/nft")
    assert refused.status != 0
    assert "nft 0.8.2 is too old: 0.9.0 is needed; nothing was changed" in refused.output


@pytest.mark.usefixtures("nothing_changed")
def test_another_firewall_is_refused(node: Node1) -> None:
    node.sh("systemd-run -q --unit=firewalld.service sleep 300")
    try:
        refused = node.play(must_succeed=False)
        assert "firewalld is active here" in refused.output
        assert node.play("--check", firewall_beside=True).changed["node1"] > 0
    finally:
        node.sh("systemctl stop firewalld.service")


@pytest.mark.usefixtures("nothing_changed")
def test_an_existing_ruleset_is_refused(node):
    node.sh("nft 'table inet own { chain in { type filter hook input priority 0; policy drop; accept; }; }'")
    try:
        assert "the nftables table inet own is active here" in node.play(must_succeed=False).output
    finally:
        node.sh("nft delete table inet own")


@pytest.mark.usefixtures("nothing_changed")
def test_invalid_rules_are_refused(node: Node1) -> None:
    refused = node.play(must_succeed=False, firewall_rules=["tcp dport nonsense accept"])
    assert "nonsense" in refused.output and refused.failed == {"node1": 1} and refused.changed == {"node1": 0}
    wrongs: tuple[dict[str, Any], ...] = (
        {"firewall_services": [{"port": "22; flush ruleset"}]},
        {"firewall_interfaces": ['lo" accept']},
    )
    for wrong in wrongs:
        refused = node.play(must_succeed=False, **wrong)
        assert refused.failed == {"node1": 1} and refused.changed == {"node1": 0}, refused.output


def test_unlisted_ports_are_closed(node: Node1) -> None:
    others = node.others()
    left = node.left()
    assert asyncio.run(scan(node.address)) == {22, MINE, OFFERED}
    would = node.play("--check", "--diff")
    assert "+\t\ttype filter hook input priority 0; policy drop;" in would.output
    assert "SSH before: any address" in would.output and f"SSH after: 198.18.{node.subnet}.0/24, " in would.output
    assert node.mine() == "" and node.left() == left
    assert node.play().changed["node1"] >= 2

    # From outside the grid, from inside, and over IPv6, where no address belongs to the grid.
    assert asyncio.run(scan(node.address)) == {22, OFFERED}
    assert node.reach(MINE) and node.reach(OFFERED)
    assert node.reach(OFFERED, node.v6) and not node.reach(MINE, node.v6) and node.reach(22, node.v6)
    for host in (node.address, node.v6):
        node.sh(f"ping -q -c 2 -W 2 {host}", "node2")
    assert node.sh("python3 -c 'import socket; socket.create_connection((\"127.0.0.1\", 8080), 2)' && echo to itself")
    assert node.sh(f"ping -q -c 1 -W 2 198.18.{node.subnet}.1 && echo out").endswith("out\n")
    assert node.others() == others

    rules = node.mine()
    again = node.play()
    assert again.changed == {"node1": 0}, again.output
    assert node.play("--check", "--diff").changed == {"node1": 0}
    assert node.mine() == rules
    assert node.sh("/var/lib/gridtui/guard status").count("\n") == 1  # runs without changes arm nothing


def test_manual_changes_are_reverted(node: Node1) -> None:
    """A deleted table, and a manually added rule."""
    others = node.others()
    rules = node.mine()
    node.sh("nft delete table inet gridtui")
    assert node.play().changed["node1"] >= 1
    assert node.mine() == rules
    node.sh("nft insert rule inet gridtui input tcp dport 8080 accept")
    assert node.play().changed["node1"] >= 1
    assert node.mine() == rules and node.others() == others


def test_every_boot_loads_our_table_alone(node: Node1) -> None:
    rules = node.mine()
    node.lab.restart("node1")
    assert node.mine() == rules
    assert node.sh("systemctl is-active gridtui-firewall.service").strip() == "active"
    assert node.sh("systemctl is-enabled nftables.service", check=False).strip() != "enabled"
    assert asyncio.run(scan(node.address)) == {22}  # the test services do not survive a reboot
    # Docker put its rules in when the node started, and they are there beside ours
    assert "DOCKER_OUTPUT" in node.others()
    assert node.lab.ssh("node1", "echo well").strip() == "well"


def test_ssh_connections_are_rate_limited(node: Node1) -> None:
    """Connections over the rate limit are dropped.

    The rate is one a second here, so a login works again at once when the connections stop.
    """
    node.play(firewall_ssh_rate="60/minute", firewall_ssh_burst=5)

    async def knock() -> int:
        async def one() -> bool:
            try:
                async with asyncio.timeout(0.9):  # before the second SYN
                    _, writer = await asyncio.open_connection(node.address, 22)
            except OSError, TimeoutError:
                return False
            writer.close()
            return True

        return sum(await asyncio.gather(*(one() for _ in range(15))))

    assert 1 <= asyncio.run(knock()) <= 8
    assert node.lab.ssh("node1", "echo well").strip() == "well"
    assert node.play(firewall_ssh_rate="60/minute", firewall_ssh_burst=5).changed == {"node1": 0}


def test_undoing_leaves_nothing(node: Node1) -> None:
    others = node.others()
    node.play("--check", gridtui_undo=True)
    assert node.mine()
    assert node.play(gridtui_undo=True).changed["node1"] >= 1
    assert node.mine() == "" and node.others() == others
    left = node.left()
    assert "gridtui" not in left, left
    assert node.play(gridtui_undo=True).changed == {"node1": 0}
