"""The playbook `mesh` on real nodes: connectivity, encryption, private keys and rollback."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.waiting import until

from .docker import call
from .lab import Lab
from .plays import Played, play

pytestmark = pytest.mark.timeout(240)

NAMES = ("node1", "node2", "node3")
BEFORE = (
    "find /etc -xdev | grep -v gridtui-guard | sort; nft list tables; ip -o link | cut -d: -f2 | cut -d@ -f1; "
    "dpkg-query -W; "
    "cat /proc/sys/net/ipv6/conf/all/forwarding; systemctl list-units --failed --plain --no-legend"
)
# Counts packets of WireGuard on eth0, and those with one or the other text in them; ends when it has seen both kinds of
# traffic.
SNIFF = r"""
import socket, sys, time
s = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.ntohs(3))
s.bind(("eth0", 0)); s.settimeout(0.2)
print("ready", flush=True)
end, wg, plain, secret = time.time() + 20, 0, 0, 0
while time.time() < end and not (wg > 8 and plain > 1):
    try: data = s.recv(65535)
    except TimeoutError: continue
    wg += b"\xca\x6c" in data[34:38]
    plain += b"plaintext" in data
    secret += b"!secret!" in data
print(wg, plain, secret)
"""


class Mesh:
    """Runs the playbook and inspects the mesh."""

    def __init__(self, lab: Lab, folder: Path) -> None:
        self.lab = lab
        self.folder = folder
        self.keys = folder / "keys.json"
        self.output = ""
        self.before = {name: self.sh(name, BEFORE) for name in NAMES}

    def play(
        self, *words: str, must_succeed: bool = True, hosts: str = "all", inventory: Path | None = None, **extra: object
    ) -> Played:
        more: dict[str, Any] = {
            "gridtui_serial": "100%",
            "mesh_keys_file": str(self.keys),
            "mesh_networks": ["fd67:7269:6474:7569::/64", "10.77.0.0/16"],
            **extra,
        }
        played = play(self.lab, "mesh", *words, hosts=hosts, must_succeed=must_succeed, inventory=inventory, **more)
        self.output += played.output
        return played

    def sh(self, name: str, command: str, check: bool = True) -> str:
        return self.lab.run(name, ["sh", "-c", command], check=check, timeout=60).stdout

    def addresses(self, name: str) -> list[str]:
        listed = self.sh(name, "ip -o address show dev gridtui0 scope global").split()
        return [listed[at + 1].split("/")[0] for at, word in enumerate(listed) if word in ("inet", "inet6")]

    def reaches(self, name: str, address: str, seconds: int = 3) -> bool:
        return self.lab.run(name, ["ping", "-c1", f"-w{seconds}", address], check=False).returncode == 0

    def all_pairs_connect(self) -> None:
        for name in NAMES:
            for address in self.addresses(name):
                for other in NAMES:
                    # WireGuard reconnects to a restarted peer after 15 s of silence.
                    assert other == name or self.reaches(other, address, 40), f"{other} to {name} ({address})"

    def public(self, name: str) -> str:
        return self.sh(name, "wg show gridtui0 public-key").strip()


@pytest.fixture(scope="module")
def mesh(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mesh]:
    """Set up once, in check mode first; a second run changes nothing."""
    mesh = Mesh(lab, tmp_path_factory.mktemp("mesh"))
    would = mesh.play("--check", "--diff")
    assert all(count >= 1 for count in would.changed.values())
    assert mesh.sh("node1", "ls /etc/gridtui 2>/dev/null || true") == "" and not mesh.keys.exists()
    first = mesh.play("--diff", gridtui_serial=["1", "10%", "100%"])
    assert all(count > 1 for count in first.changed.values())
    again = mesh.play("--diff")
    assert again.changed == dict.fromkeys(NAMES, 0), again.output
    yield mesh
    mesh.play(gridtui_undo=True)


def test_all_pairs_connect(mesh: Mesh) -> None:
    mesh.all_pairs_connect()
    assert len({address for name in NAMES for address in mesh.addresses(name)}) == 6
    assert mesh.lab.run("node1", ["systemctl", "is-enabled", "gridtui-mesh.service"]).stdout.strip() == "enabled"


def test_traffic_is_encrypted(mesh: Mesh) -> None:
    found: list[str] = []
    node1 = mesh.lab.node("node1").address
    node2 = mesh.addresses("node2")[0]
    sniffer = threading.Thread(target=lambda: found.append(mesh.lab.run("node1", ["python3", "-c", SNIFF]).stdout))
    sniffer.start()
    deadline = time.monotonic() + 30
    while sniffer.is_alive():
        assert time.monotonic() < deadline
        # The same ping past the mesh shows that the sniffer would see it.
        mesh.lab.run("node1", ["ping", "-c4", "-i0.2", "-p", b"!secret!".hex(), node2], check=False)
        mesh.lab.run("node2", ["ping", "-c2", "-i0.2", "-p", b"plaintext".hex(), node1], check=False)
    wireguard, plain, secret = map(int, found[0].split()[1:])
    assert wireguard > 8 and plain > 1
    assert secret == 0


def test_private_keys_never_leave_their_node(mesh: Mesh) -> None:
    mesh.play("-vvv", "--check")
    for name in NAMES:
        private = mesh.sh(name, "cat /etc/gridtui/mesh/private.key").strip()
        assert len(private) == 44
        assert mesh.sh(name, "stat -c '%a %U' /etc/gridtui/mesh/private.key /etc/gridtui/mesh").split() == [
            "600",
            "root",
            "700",
            "root",
        ]
        assert private not in mesh.output
        files = [path for root in (mesh.folder, mesh.lab.folder) for path in root.rglob("*") if path.is_file()]
        assert files and not any(private.encode() in path.read_bytes() for path in files)
        assert private not in mesh.sh(name, "journalctl --no-pager; ps -eo args")
    assert {name: key["public"] for name, key in json.loads(mesh.keys.read_text()).items()} == {
        name: mesh.public(name) for name in NAMES
    }


def test_rotation_leaves_it_working(mesh: Mesh) -> None:
    before = {name: mesh.public(name) for name in NAMES}
    addresses = {name: mesh.addresses(name) for name in NAMES}
    mesh.play(mesh_rotate=True)
    assert not {mesh.public(name) for name in NAMES} & set(before.values())
    assert {name: mesh.addresses(name) for name in NAMES} == addresses
    mesh.all_pairs_connect()


def test_rotating_one_key_updates_the_other_members(mesh: Mesh) -> None:
    before = {name: mesh.public(name) for name in NAMES}
    played = mesh.play("--limit", "node2", mesh_rotate=True)
    assert set(played.recap) == {"node2"}
    assert {name for name in NAMES if mesh.public(name) != before[name]} == {"node2"}
    mesh.all_pairs_connect()
    # A controller without stored keys leaves the node's peers unchanged.
    kept = mesh.sh("node3", "cat /etc/gridtui/mesh/peers")
    mesh.play("--limit", "node3", mesh_keys_file=str(mesh.folder / "empty.json"))
    assert mesh.sh("node3", "cat /etc/gridtui/mesh/peers") == kept
    mesh.all_pairs_connect()


def test_drift_changes_the_state_and_is_repaired(mesh: Mesh) -> None:
    state = "sh /etc/gridtui/mesh/mesh state"
    before = {name: mesh.sh(name, state) for name in NAMES}
    mesh.sh("node1", f"wg set gridtui0 peer {mesh.public('node2')} remove")
    mesh.sh("node2", "chmod 644 /etc/gridtui/mesh/private.key")
    assert [name for name in NAMES if mesh.sh(name, state) != before[name]] == ["node1", "node2"]
    mesh.play("--limit", "node1,node2")
    assert {name: mesh.sh(name, state) for name in NAMES} == before


def test_the_mesh_survives_a_reboot(mesh: Mesh) -> None:
    mesh.lab.restart("node2")
    mesh.all_pairs_connect()
    # wireguard-go is restarted if it dies.
    if mesh.lab.run("node2", ["systemctl", "-q", "is-active", "gridtui-mesh-go"], check=False).returncode == 0:
        mesh.sh("node2", "systemctl kill -s KILL gridtui-mesh-go")
        until(lambda: mesh.sh("node2", "ip -o address show dev gridtui0 scope global", check=False))
        until(lambda: mesh.reaches("node1", mesh.addresses("node2")[0]))


def test_a_node_behind_nat_is_reached_through_the_relay(mesh: Mesh) -> None:
    inventory = yaml.safe_load(mesh.lab.inventory.read_text())
    inventory["lab"]["hosts"]["node3"]["mesh_relay"] = "node1"
    changed = mesh.folder / "inventory.yaml"
    changed.write_text(yaml.safe_dump(inventory))
    # node2 cannot reach node3, and node1 can only reply.
    mesh.sh(
        "node3",
        f"""nft -f - <<'NFT'
table inet natted {{
    chain input {{
        type filter hook input priority -10;
        ip saddr {mesh.lab.node("node2").address} udp dport 51820 drop
        udp dport 51820 ct state new drop
    }}
}}
NFT""",
    )
    try:
        assert not mesh.reaches("node2", mesh.addresses("node3")[0], 2)
        mesh.play(inventory=changed)
        mesh.all_pairs_connect()
        assert mesh.public("node3") not in mesh.sh("node2", "wg show gridtui0")
        assert mesh.sh("node3", "wg show gridtui0 peers").split() == [mesh.public("node1")]
        # The relay forwards only mesh traffic.
        assert "drop" in mesh.sh("node1", "nft list table inet gridtui-mesh")
        again = mesh.play(inventory=changed)
        assert again.changed == dict.fromkeys(NAMES, 0), again.output
    finally:
        mesh.sh("node3", "nft delete table inet natted")


@pytest.mark.invariant
def test_a_mesh_that_locks_out_is_rolled_back(mesh: Mesh) -> None:
    """A network that the controller itself is in: the node's answers would go into the tunnel."""
    controller = mesh.lab.node("node2").address.rsplit(".", 1)[0] + ".0/29"
    before = mesh.sh("node2", "cat /etc/gridtui/mesh/settings")
    played = mesh.play(
        "--limit",
        "node2",
        must_succeed=False,
        mesh_networks=[controller],
        mesh_group="nobody",
        gridtui_window=20,
        ansible_ssh_timeout=5,
        mesh_tell=False,
        mesh_keys_file=str(mesh.folder / "copy.json"),
    )
    assert sum(played.failed.values()) >= 1
    until(lambda: mesh.sh("node2", "cat /etc/gridtui/mesh/settings", check=False) == before, timeout=150)
    login = ["ssh", "-F", str(mesh.lab.ssh_config), "node2", "echo back"]
    until(lambda: call(login, check=False).stdout == "back\n", timeout=90)
    until(lambda: "rolled-back" in mesh.sh("node2", "/var/lib/gridtui/guard status").splitlines()[-1])
    assert mesh.reaches("node2", mesh.addresses("node1")[0], 10)


def test_undo_leaves_nothing(mesh: Mesh) -> None:
    would = mesh.play("--check", gridtui_undo=True)
    assert all(count >= 1 for count in would.changed.values()) and mesh.addresses("node1")
    mesh.play(gridtui_undo=True)
    for name in NAMES:
        assert set(mesh.sh(name, BEFORE).splitlines()) == set(mesh.before[name].splitlines())
    again = mesh.play(gridtui_undo=True)
    assert again.changed == dict.fromkeys(NAMES, 0), again.output
