"""The firewall and the mesh on each Debian release.

The tests cover the administrators' access, published ports, a relay, and undo. They build on each other.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest
import yaml

from ..program import Program
from . import image
from .lab import NUMBER, SUBNET, Lab

DEBIAN = (pytest.param(12, marks=pytest.mark.repeat), 13)
pytestmark = pytest.mark.timeout(240)

NODE1 = str(SUBNET[11])
REMOTE = f"198.19.{NUMBER}.5"
REMOTE_NETWORK = f"198.19.{NUMBER}.0/24"
# A container as Docker and podman connect it: a namespace, DNAT for its published ports, masquerading for its own
# traffic.
CONTAINER = """
ip netns add box
ip link add podman0 type veth peer name eth0 netns box
ip address add 198.19.255.1/24 dev podman0; ip link set podman0 up
ip -n box address add 198.19.255.2/24 dev eth0; ip -n box link set eth0 up; ip -n box route add default via 198.19.255.1
sysctl -qw net.ipv4.ip_forward=1
ip netns exec box busybox httpd -p 80 -h /srv
nft -f - <<NFT
table ip engine {
    chain pre { type nat hook prerouting priority -100; tcp dport { 8001, 8002, 9005 } dnat to 198.19.255.2:80; }
    chain post { type nat hook postrouting priority 100; ip saddr 198.19.255.0/24 masquerade; }
}
NFT
"""


class Site:
    """node1 is the relay of node3, and sees node3 at an address in another network, as behind NAT."""

    def __init__(self, lab: Lab, program: Program) -> None:
        self.lab = lab
        self.program = program

    def sh(self, name: str, command: str) -> str:
        return self.lab.run(name, ["sh", "-ec", command]).stdout

    def run(self, *words: str, **variables: object) -> Any:
        inventory = yaml.safe_load(self.lab.inventory.read_text())
        inventory["lab"]["hosts"]["node3"]["mesh_relay"] = "node1"
        services = [{"port": 80}, {"port": 8001}, {"port": "9000-9300", "from": [REMOTE]}]
        inventory["lab"]["vars"] |= {"firewall_services": services, **variables}
        path = self.program.inventory(yaml.safe_dump(inventory))
        done = self.program.run("-i", path, "playbook", "run", *words, "--confirm-within", "240", "--json")
        assert done.status == 0, done
        return done.json

    def reaches(self, name: str, host: str, port: int, seconds: int = 40, inside: str = "") -> bool:
        code = f"import socket; socket.create_connection(('{host}', {port}), {seconds})"
        return self.lab.run(name, [*inside.split(), "python3", "-c", code], check=False).returncode == 0


@pytest.fixture(scope="module")
def site(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with Program(tmp_path_factory.mktemp("site")) as program:
        site = Site(lab, program)
        site.sh("node3", f"ip address add {REMOTE}/32 dev eth0; ip route add {NODE1} dev eth0 src {REMOTE}")
        site.sh("node1", f"ip route add {REMOTE_NETWORK} via {SUBNET[13]}; {CONTAINER}")
        site.sh("node1", "echo 'grid ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/test")
        for end in (1, 2):
            address = f"ip address add fd18:{NUMBER}::{end}/64 dev eth0 nodad"
            site.sh(f"node{end}", f"sysctl -qw net.ipv6.conf.eth0.disable_ipv6=0; {address}")
        runs = [("firewall", "-w", "node[1-2]", "--batch", "100%"), ("mesh", "--batch", "2")]
        for words in runs if lab.recipe == image.NODE else reversed(runs):
            site.run(*words)
        yield site


def test_tcp_works_over_the_mesh_and_its_relay(site: Site) -> None:
    for source, target in (("node3", "node1"), ("node2", "node1"), ("node3", "node2")):
        address = site.sh(target, "ip -o address show dev gridtui0 scope global").split()[3].partition("/")[0]
        assert site.reaches(source, address, 22), (source, target)
    assert {one["status"] for one in site.run("mesh", "--batch", "100%")["results"]} <= {"ok", "matching"}
    assert {one["status"] for one in site.run("firewall", "-w", "node[1-2]")["results"]} == {"matching"}


def test_published_ports_are_closed_unless_listed(site: Site) -> None:
    assert site.reaches("node3", NODE1, 8001) and site.reaches("node3", NODE1, 9005)
    assert not site.reaches("node3", NODE1, 8002, 1)
    assert site.reaches("node2", NODE1, 8002)
    for host, port in ((NODE1, 8002), (str(SUBNET[12]), 22)):
        assert site.reaches("node1", host, port, inside="ip netns exec box")


def test_administrators_in_two_networks_both_keep_access(site: Site) -> None:
    neighbour = SUBNET[99]
    site.sh("node2", f"ip address add {neighbour}/32 dev eth0; ip route add {NODE1} dev eth0 src {neighbour}")
    assert not site.reaches("node3", NODE1, 22, 1)
    site.sh("node1", f"nft add element inet gridtui controllers4 '{{ {REMOTE} }}'")
    site.sh(  # ports that only a reboot would open
        "node1",
        "printf 'Port 22\\nPort 2201\\n' >/etc/ssh/sshd_config.d/port.conf; systemctl -q enable ssh.socket; "
        "cd /etc/systemd/system; "
        "mkdir ssh.socket.d; printf '[Socket]\\nListenStream=[::]:2202\\n' >ssh.socket.d/port.conf",
    )
    # The second administrator comes through a jump host, and sudo hides SSH_CONNECTION.
    jump = f"-o UserKnownHostsFile={site.lab.known_hosts} -o ProxyCommand='ssh -F {site.lab.ssh_config} -W %h:%p node3'"
    output = json.dumps(site.run("firewall", "-w", "node1", ansible_user="grid", ansible_ssh_common_args=jump))
    assert f"SSH before: {SUBNET}, {REMOTE}, fd18:" in output
    assert f"SSH after: {SUBNET}, {REMOTE_NETWORK}, {REMOTE}, fd18:" in output
    assert f"-e firewall_remove={SUBNET},fd18:" in output
    assert "{ 22, 2201, 2202 } ct state new jump ssh" in site.sh("node1", "nft list table inet gridtui")
    assert site.lab.ssh("node1", "echo first") == "first\n"
    assert site.reaches("node2", NODE1, 22) and site.reaches("node2", f"fd18:{NUMBER}::1", 22)
    assert site.reaches("node3", NODE1, 22)

    site.run("firewall", "-w", "node1", "-e", f"firewall_remove={REMOTE_NETWORK},{REMOTE}")
    assert not site.reaches("node3", NODE1, 22, 1)


def test_undoing_the_mesh_leaves_no_key_unit_process_or_open_port(site: Site) -> None:
    site.sh("node1", "cp /etc/gridtui/mesh/private.key /tmp/key")
    site.run("mesh", "--undo", "-w", "node1")
    left = (
        "set +e; grep -rlsFf /tmp/key /etc /var/lib/gridtui /root; pgrep -l wireguard; "
        "systemctl list-units --all --no-legend 'gridtui-mesh*'; nft list ruleset | grep -e gridtui0 -e 51820; true"
    )
    assert site.sh("node1", left) == ""
