"""The mesh's plan (playbooks/roles/mesh/files/plan.py): addresses, peers, relays, and what a hostile node may claim."""

from __future__ import annotations

import base64
import importlib.util
import ipaddress
import json
import re
import subprocess
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

FILE = Path(__file__).parents[2] / "playbooks" / "roles" / "mesh" / "files" / "plan.py"
ULA = "fd67:7269:6474:7569::/64"


def load() -> ModuleType:
    spec = importlib.util.spec_from_file_location("mesh_plan", FILE)
    assert spec and spec.loader
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


PLAN = load()


def key(number: int) -> str:
    return base64.b64encode(number.to_bytes(32, "big")).decode()


def member(number: int = 0, **more: Any) -> dict[str, Any]:
    """A member with the key `number`, in this run; 0: not in it."""
    report = [f"public={key(number)}", f"since={1000 + number}"] if number else []
    return {
        "endpoint": f"192.0.2.{number or 200}",
        "port": 51820,
        "relay": "",
        "addresses": [],
        "report": report,
        **more,
    }


def question(members: dict[str, Any], **more: Any) -> dict[str, Any]:
    return {
        "networks": [ULA],
        "interface": "gridtui0",
        "keepalive": 25,
        "mtu": 1420,
        "known": {},
        "members": members,
        **more,
    }


def peers(answer: Any, name: str) -> dict[str, dict[str, str]]:
    """The peers of a node's file by name, each with its lines' fields."""
    found: dict[str, dict[str, str]] = {}
    for block in answer["nodes"][name]["peers"].split("# peer ")[1:]:
        head, *lines = block.splitlines()
        found[head.split()[0]] = dict(line.split(" = ") for line in lines[1:])
    return found


def address(answer: Any, name: str) -> list[str]:
    listed = re.search(r'ADDRESSES="(.*)"', answer["nodes"][name]["settings"])
    assert listed
    return [word.split("/")[0] for word in listed[1].split()]


def test_all_nodes_are_peers() -> None:
    answer = PLAN.plan(question({f"n{i}": member(i) for i in (1, 2, 3)}, networks=[ULA, "10.77.0.0/16"]))
    assert answer["unknown"] == [] and answer["others"] == {}
    for name in ("n1", "n2", "n3"):
        found = peers(answer, name)
        assert set(found) == {"n1", "n2", "n3"} - {name}
        for peer, fields in found.items():
            assert fields["PublicKey"] == key(int(peer[1]))
            assert fields["Endpoint"] == f"192.0.2.{peer[1]}:51820"
            six, four = address(answer, peer)
            assert fields["AllowedIPs"] == f"{six}/128, {four}/32"
            assert "PersistentKeepalive" not in fields


def test_behind_a_relay() -> None:
    members = {"relay": member(1), "open": member(2), "a": member(3, relay="relay"), "b": member(4, relay="relay")}
    answer = PLAN.plan(question(members))
    assert [name for name in members if answer["nodes"][name]["relay"]] == ["relay"]
    assert set(peers(answer, "open")) == {"relay"}
    through = peers(answer, "open")["relay"]["AllowedIPs"]
    assert through == ", ".join(f"{address(answer, name)[0]}/128" for name in ("relay", "a", "b"))
    assert peers(answer, "a") == {
        "relay": {"PublicKey": key(1), "AllowedIPs": ULA, "Endpoint": "192.0.2.1:51820", "PersistentKeepalive": "25"}
    }
    at_relay = peers(answer, "relay")
    assert set(at_relay) == {"open", "a", "b"}
    assert "Endpoint" not in at_relay["a"] and "Endpoint" in at_relay["open"]


def test_members_outside_the_run_use_stored_keys_and_are_updated() -> None:
    members = {"n1": member(1), "n2": member(), "n3": member()}
    answer = PLAN.plan(question(members, known={"n2": {"public": key(2), "since": 7}}))
    assert set(peers(answer, "n1")) == {"n2"}
    assert answer["unknown"] == ["n3"]
    assert set(answer["others"]) == {"n2"} and f"# peer n1 {key(1)} 1001" in answer["others"]["n2"]
    assert answer["known"]["n2"] == {"public": key(2), "since": 7}


def test_reported_peers_affect_only_the_reporting_node() -> None:
    lines = [f"| # peer n3 {key(9)} 5", "| [Peer]", f"| PublicKey = {key(9)}"]
    members = {"n1": member(1), "n2": member(2), "n3": member()}
    members["n1"]["report"] += lines
    answer = PLAN.plan(question(members))
    assert peers(answer, "n1")["n3"]["PublicKey"] == key(9)
    assert "n3" not in peers(answer, "n2") and "n3" not in answer["known"] and "n3" not in answer["others"]
    # The newer key wins: another controller may have rotated it. Saved keys are not sent to other members.
    saved = {"n3": {"public": key(3), "since": 1}, "n4": {"public": key(4), "since": 1}}
    answer = PLAN.plan(question({**members, "n4": member()}, known=saved))
    assert [peers(answer, name)["n3"]["PublicKey"] for name in ("n1", "n2")] == [key(9), key(3)]
    assert re.findall(r"# peer (\S+)", answer["others"]["n4"]) == ["n1", "n2"]
    answer = PLAN.plan(question(members, known={"n3": {"public": key(3), "since": 6}}))
    assert peers(answer, "n1")["n3"]["PublicKey"] == key(3)


@pytest.mark.parametrize(
    "lines",
    [
        ["public=" + key(1)],
        ["since=5"],
        ["public=short", "since=5"],
        ["public=" + key(1) + "\nEndpoint = 203.0.113.9:1", "since=5"],
        ["public=" + key(1), "since=-5"],
        [f"| # peer n2 {key(5)} 5 ; rm", "| # peer n2"],
        ["|", "| ", "=", ""],
    ],
)
def test_an_invalid_report_gives_no_key(lines: list[str]) -> None:
    answer = PLAN.plan(question({"n1": member(report=lines), "n2": member(2)}))
    assert set(answer["nodes"]) == {"n2"} and answer["unknown"] == ["n1"]
    assert "203.0.113.9" not in json.dumps(answer)


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"members": {"n1": member(1), "n2": member(1)}}, "n1 and n2 have the same key"),
        ({"members": {"n1": member(1, relay="n9")}}, "must be another member"),
        ({"members": {"n1": member(1, relay="n1")}}, "must be another member"),
        (
            {"members": {"n1": member(1, relay="n2"), "n2": member(2, relay="n3"), "n3": member(3)}},
            "itself behind a relay",
        ),
        ({"members": {"n1": member(1, endpoint="a b")}}, "invalid endpoint"),
        ({"members": {"n1": member(1, endpoint="x\ny")}}, "invalid endpoint"),
        ({"members": {"n1": member(1, endpoint="fd67:7269:6474:7569::1")}}, "inside the mesh"),
        ({"members": {"n1": member(1, port=0)}}, "invalid mesh_port"),
        ({"members": {"n 1": member(1)}}, "invalid node name"),
        ({"members": {"n1": member(1, addresses=["10.0.0.1"])}}, "outside the mesh's networks"),
        ({"members": {"n1": member(1, addresses=["x"])}}, "mesh_addresses"),
        (
            {"members": {"n1": member(1), "n2": member(2), "n3": member(3)}, "networks": ["10.0.0.0/30"]},
            "have the same address",
        ),
        ({"networks": []}, "empty"),
        ({"networks": ["10.0.0.1/16"]}, "mesh_networks"),
        ({"networks": ["10.0.0.0/31"]}, "too small"),
        ({"interface": "a b"}, "interface"),
        ({"interface": 'x"; reboot'}, "interface"),
    ],
)
def test_invalid_settings_give_one_line(change: dict[str, Any], text: str) -> None:
    with pytest.raises(PLAN.InvalidMesh, match=text) as refused:
        PLAN.plan(question({"n1": member(1)}) | change)
    assert "\n" not in str(refused.value)


def test_as_a_program() -> None:
    asked = "mesh\n" + json.dumps(question({"n1": member(1)}))
    done = subprocess.run([sys.executable, str(FILE)], input=asked, capture_output=True, text=True, check=False)
    assert done.returncode == 0 and set(json.loads(done.stdout)["nodes"]) == {"n1"}
    asked = "mesh\n" + json.dumps(question({"n1": member(1)}, networks=[]))
    done = subprocess.run([sys.executable, str(FILE)], input=asked, capture_output=True, text=True, check=False)
    assert done.returncode == 1 and done.stderr == "mesh: mesh_networks is empty\n"


NAMES = st.lists(st.from_regex(r"[a-z][a-z0-9-]{0,12}", fullmatch=True), min_size=2, max_size=12, unique=True)


@pytest.mark.slow
@given(NAMES, st.data())
def test_every_packet_has_one_route(names: list[str], data: st.DataObject) -> None:
    """For each pair, exactly one peer takes the other's address; and the way over relays ends at it."""
    relays = data.draw(st.lists(st.sampled_from(names), max_size=3, unique=True))
    open_ = [name for name in names if name not in relays]
    hidden = data.draw(st.lists(st.sampled_from(open_), unique=True)) if relays and open_ else []
    members = {
        name: member(index + 1, relay=data.draw(st.sampled_from(relays)) if name in hidden else "")
        for index, name in enumerate(names)
    }
    answer = PLAN.plan(question(members))
    for name in names:
        for other in set(names) - {name}:
            target = ipaddress.ip_address(address(answer, other)[0])
            at = name
            steps = 0
            while at != other:
                ways = [
                    peer
                    for peer, fields in peers(answer, at).items()
                    if any(target in ipaddress.ip_network(one) for one in fields["AllowedIPs"].split(", "))
                ]
                assert len(ways) == 1, (at, other)
                at = ways[0]
                steps = steps + 1
                assert steps <= 3


@pytest.mark.slow
@given(
    st.from_regex(r"[a-z][a-z0-9-]{0,30}", fullmatch=True),
    st.sampled_from([ULA, "10.77.0.0/16", "10.0.0.0/24", "192.168.7.0/29"]),
)
def test_an_address_follows_from_the_name_and_lies_inside(name: str, text: str) -> None:
    inside = ipaddress.ip_network(text)
    found = PLAN.derive_address(name, inside)
    assert found in inside and found == PLAN.derive_address(name, inside)
    assert found not in (inside[0], inside[-1])
