"""The Serf source through real sshd with a scripted `serf`, and mDNS on loopback.

tests/lab/test_owners.py has the real Serf.
"""

import asyncio
import json
import socket

import pytest
from zeroconf import ServiceInfo, Zeroconf

from gridtui import inventory
from gridtui.fleet import Fleet
from gridtui.inventory.discovery import serf
from gridtui.inventory.discovery.names import is_valid_address
from gridtui.inventory.sources import serf_seeds
from gridtui.model import Node
from gridtui.settings import Settings

from ..program import Program
from ..ssh.openssh import Sshd

pytestmark = pytest.mark.slow


def member(name, status="alive", address="192.0.2.1", **tags):
    return {"name": name, "addr": f"{address}:7946", "status": status, "tags": tags}


@pytest.fixture
def agent(tmp_path):
    """An sshd whose `serf` prints the members that `announce` was given."""
    (tmp_path / "serf").write_text(f"#!/bin/sh\necho Welcome\nexec cat {tmp_path}/members\n")
    (tmp_path / "serf").chmod(0o755)
    with Sshd(tmp_path / "sshd", options=[f"SetEnv PATH={tmp_path}:/usr/bin:/bin HOME={tmp_path}"]) as sshd:
        sshd.own = member("a", address=sshd.address, ssh_port=str(sshd.port))
        sshd.announce = lambda *members: (tmp_path / "members").write_text(
            json.dumps({"members": [sshd.own, *members]}, indent=2)
        )
        yield sshd


def test_tags_become_labels_and_groups_but_override_nothing():
    declared = inventory.from_nodes([Node("db", "db", groups=("secret",), labels={"owner": "ann"})])
    members = [
        member("db", owner="eve", site="x"),
        member(
            "b",
            "failed",
            "[2001:db8::1]",
            role="gpu-box",
            groups="render, secret,all,plugin,serf_alive",
            ssh_port="2222",
        ),
        member("c", ssh_host="-oProxyCommand=x", site="{{ 1 }}", load="0", attested="true", serf="x", ssh_port="99999"),
        *(member(name) for name in ("{{ 1 }}", "web[1:9]", "-x", "attested", "a\n")),
        *(member("left", "left"), member("metadata", address="169.254.169.254"), member("here", address="127.0.0.1")),
        *(None, {"status": "alive", "name": 5, "tags": []}),
    ]
    document, skipped = serf.build_document(members, declared)
    assert document.pop("serf")["hosts"] == {
        "b": {
            "gridtui_label_role": "gpu-box",
            "gridtui_label_serf": "failed",
            "ansible_host": "2001:db8::1",
            "ansible_port": 2222,
        },
        "c": {"gridtui_label_serf": "alive", "ansible_host": "192.0.2.1"},
        "db": {"gridtui_label_site": "x", "gridtui_label_serf": "alive"},
    }
    groups = {name: list(group["hosts"]) for name, group in document.items()}
    assert groups == {
        "serf_alive": ["c", "db"],
        "serf_failed": ["b"],
        "render": ["b"],
        "role_gpu_box": ["b"],
        "site_x": ["db"],
    }
    assert len(skipped) == 8


@pytest.mark.parametrize(
    "address", ["0x7f.1", "2130706433", "127.1", "::ffff:127.0.0.1", "0.0.0.0", "x.localhost", "fe80::1", "a b", ""]
)
def test_members_cannot_point_at_this_machine(address):
    assert not is_valid_address(address)


def test_the_variable_may_mix_files_and_sources(monkeypatch):
    monkeypatch.setenv("GRIDTUI_INVENTORY", "a.yaml:serf:ann@a:2222,b:22:/c.ini:serf:d,e")
    assert [serf_seeds(path) or str(path) for path in inventory.find()] == [
        "a.yaml",
        "ann@a:2222,b:22",
        "/c.ini",
        "d,e",
    ]


@pytest.mark.invariant
def test_any_member_answers_and_host_keys_are_verified(agent, tmp_path):
    source = f"serf:127.0.0.77:1,{agent.user}@{agent.address}:{agent.port}"
    with Program(tmp_path) as program:
        login = {
            "ansible_ssh_private_key_file": str(agent.identity),
            "ansible_ssh_common_args": f"-o UserKnownHostsFile={agent.known_hosts}",
        }
        program.inventory(json.dumps({"all": {"vars": login}}))

        def run(*words):
            return program.run("-i", "inventory.yaml", "-i", source, *words)

        assert "no member answers" in run("inventory", "list").stderr
        with Sshd(tmp_path / "stranger", identity=agent.identity) as stranger:
            agent.announce(member("b", address=stranger.address, ssh_port=str(stranger.port)))
            done = run("exec", "--json", "--", "true")
        assert [one["status"] for one in done.json["results"]] == ["ok", "unreachable"]
        assert "host key" in done.json["results"][1]["error"] and "no machines" not in done.stderr
        agent.announce()
        assert [one["name"] for one in run("inventory", "list", "--json").json["nodes"]] == ["a"]
        (tmp_path / "serf").write_text("#!/bin/sh\nexec yes\n")
        done = run("inventory", "list")
        assert done.status == 0 and "using the last known members" in done.stderr and "\na " in done.stdout
        for invalid in ("serf:", "serf:-oX", "serf:a,,b", "serf:a:99999"):
            assert "invalid" in program.run("-i", invalid, "inventory", "list").stderr


async def test_a_started_fleet_follows_the_members(agent, tmp_path, monkeypatch):
    monkeypatch.setattr(serf, "INTERVAL", 0.1)
    (tmp_path / "hosts.ini").write_text(agent.inventory_line("a"))
    agent.announce(member("b", address=agent.address, ssh_port="1"))
    async with (
        Fleet.open([tmp_path / "hosts.ini", "serf:a"], Settings(ssh=agent.settings())) as fleet,
        asyncio.timeout(30),
    ):
        assert list(fleet.nodes) == ["a", "b"]
        agent.announce(member("c", "failed", agent.address, ssh_port="1"))
        while list(fleet.nodes) != ["a", "c"]:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        assert fleet.select("serf=failed") == ["c"]


def test_mdns_hosts_are_added_only_when_confirmed(tmp_path):
    hosts = {"pi": "192.0.2.7", "nas": "192.0.2.8", "{{x}}": "192.0.2.9", "cloud": "169.254.169.254"}
    with Program(tmp_path) as program, Zeroconf(["127.0.0.1"]) as network:
        for at, (name, address) in enumerate(hosts.items()):
            service = ServiceInfo(
                "_ssh._tcp.local.",
                f"s{at}._ssh._tcp.local.",
                2222,
                addresses=[socket.inet_aton(address)],
                server=f"{name}.local.",
            )
            network.register_service(service, cooperating_responders=True)
        path = program.inventory("# mine\nall:\n  hosts:\n    storage: {ansible_host: 192.0.2.8, ansible_port: 2222}\n")
        before = path.read_text()

        def discover(*options):
            done = program.run("inventory", "discover", "--json", "--interface", "127.0.0.1", *options)
            return {one["name"]: one["status"] for one in done.json["hosts"]}

        assert discover() == {"nas": "known", "pi": "new"} and path.read_text() == before
        assert discover("--yes") == {"nas": "known", "pi": "added"} and path.read_text().startswith("# mine\n")
        nodes = program.run("inventory", "list", "--json", "-w", "@discovered").json["nodes"]
        assert [(one["name"], one["address"], one["port"]) for one in nodes] == [("pi", "192.0.2.7", 2222)]


def test_a_source_combines_with_a_script(agent, tmp_path):
    agent.announce()
    login = {
        "ansible_ssh_private_key_file": str(agent.identity),
        "ansible_ssh_common_args": f"-o UserKnownHostsFile={agent.known_hosts}",
    }
    document = {"all": {"hosts": ["scripted"], "vars": login}, "_meta": {"hostvars": {}}}
    (tmp_path / "script").write_text(f"#!/bin/sh\necho '{json.dumps(document)}'\n")
    (tmp_path / "script").chmod(0o755)
    with Program(tmp_path) as program:
        done = program.run("-i", "script", "-i", f"serf:{agent.address}:{agent.port}", "inventory", "list", "--json")
        assert done.status == 0, done
        assert {node["name"] for node in done.json["nodes"]} == {"scripted", "a"}
