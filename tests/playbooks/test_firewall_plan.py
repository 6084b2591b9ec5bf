"""The firewall's plan: who may log in by default, which entries are kept, and what the user is shown."""

from __future__ import annotations

import runpy
import shlex
from pathlib import Path
from typing import Any

import pytest
import yaml

ROLE = Path(__file__).parents[2] / "playbooks" / "roles" / "firewall"
PLUGIN = runpy.run_path(str(ROLE / "filter_plugins" / "gridtui_firewall.py"))
DEFAULTS = yaml.safe_load((ROLE / "defaults" / "main.yml").read_text().replace("firewall_", ""))


def links(*addresses: str) -> str:
    lines = [f"2: eth0    inet{'6' * (':' in one)} {one} scope global" for one in addresses]
    return "\n".join([*lines, "3: docker0    inet 172.17.0.1/16 scope global"])


def rules(elements: str, rule: str = "", name: str = "controllers4") -> str:
    return (
        f"\tset {name} {{\n\t\tauto-merge\n\t\telements = {{ {elements} }}\n\t}}\n"
        f'\tchain input {{\n\t\tiifname "lo" accept\n\t\ttcp dport 22 ct state 0x8 jump ssh\n\t\t{rule}\n\t}}'
    )


def plan(node: dict[str, str], **settings: object) -> Any:
    parts = dict.fromkeys(("version", "systemd", "others", "ports", "mesh", "file", "intact"), "")
    parts |= {"login": "192.0.2.9 4000 192.0.2.1 22", "links": links("192.0.2.1/24"), "table": node.get("file", "")}
    output = "".join(f"== {name}\n{text}\n" for name, text in (parts | node).items())
    return PLUGIN["plan_firewall"](output, {**DEFAULTS, "hosts": [], "resolved": {}, **settings})


@pytest.mark.parametrize(
    ("client", "controller", "expected"),
    [
        pytest.param("10.0.1.9", "10.0.1.9/22 fe80::9/64", "10.0.0.0/22 fd01::/64 fe80::9", id="same link"),
        pytest.param("fd01::9", "fd01::9/128", "10.0.0.0/22 fd01::/64", id="over IPv6"),
        pytest.param("10.8.1.9", "10.8.1.9/23 fd08::9/64 fe80::9/64", "10.8.0.0/23 fd08::/64", id="routed"),
        pytest.param("10.8.1.9", "10.8.1.9/32", "10.8.1.0/24", id="VPN"),
        pytest.param("10.8.1.9", "192.168.1.9/24 2a00:1::9/64", "10.8.1.0/24", id="jump host"),
        pytest.param("11.0.0.9", "192.168.1.9/24 2a00:1::9/64 fd08::9/64", "11.0.0.9 2a00:1::/64", id="NAT"),
        pytest.param("fe80::9", "", "fe80::9", id="link-local"),
        pytest.param("127.0.0.1", "10.0.1.9/22", "127.0.0.1", id="tunnel"),
    ],
)
def test_default_networks(client: str, controller: str, expected: str) -> None:
    node = PLUGIN["parse_links"](links("10.0.0.1/22", "fd01::1/64", "fe80::1/64"))
    found = PLUGIN["detect_admin_networks"](client, node, PLUGIN["parse_links"](links(*controller.split())))
    assert found == set(expected.split())


@pytest.mark.parametrize(
    ("node", "kind", "kept"),
    [
        ({"file": rules("10.0.0.7"), "table": ""}, "controllers", {"10.0.0.7"}),
        ({"file": rules("10.0.0.7"), "table": rules("10.0.0.7-10.0.0.8")}, "controllers", {"10.0.0.7", "10.0.0.8"}),
        ({"file": rules("", "ip saddr { 10.0.0.7 } tcp dport 20-30 accept")}, "controllers", {"10.0.0.7"}),
        ({"file": rules("10.0.0.7", "tcp dport 443 accept")}, "controllers", {"10.0.0.7"}),
        ({"file": rules("", "tcp dport 22 accept")}, "controllers", {"0.0.0.0/0", "::/0"}),
        ({"file": rules("", 'iifname "tun*" accept')}, "interfaces", {"tun*"}),
        ({"file": rules("fd01::7,\n\t\t fd01::9, ;junk", name="grid6")}, "grid", {"fd01::7", "fd01::9"}),
    ],
)
def test_entries_stay_until_the_printed_option_removes_them(node: dict[str, str], kind: str, kept: set[str]) -> None:
    fresh = plan({})[kind]
    first = plan(node)
    assert set(first[kind]) == {*fresh, *kept}
    option = shlex.split(first["notes"][0])[-1].removeprefix("firewall_remove=")
    assert plan(node, remove=option)[kind] == plan(node, remove="all")[kind] == fresh


def test_named_controllers_replace_the_default_and_keep_earlier_entries() -> None:
    found = plan({"file": rules("10.0.0.7"), "ports": "2222"}, controllers="10.1.0.0/16", remove=["10.1.0.5"])
    assert found["summary"] == ["SSH before: 10.0.0.7 (port 22)", "SSH after: 10.0.0.7, 10.1.0.0/16 (port 22, 2222)"]
    assert "still allowed by the settings, this login or a larger network: 10.1.0.5" in found["notes"]
    assert "warning: this login comes from 192.0.2.9, which is not listed" in found["notes"]


@pytest.mark.parametrize("name", ["controllers", "grid", "remove", "ssh_ports"])
@pytest.mark.parametrize("value", ["10.0.0.256", "10.0.0.0/33", "a;b"])
def test_invalid_values(name: str, value: str) -> None:
    assert plan({}, **{name: [value]})["error"].startswith(f"invalid value `{value}` in firewall_{name}; try ")


def test_a_run_from_the_console_needs_a_known_administrator() -> None:
    assert plan({"login": ""})["error"].endswith("fix: -e firewall_controllers=NETWORK")
    assert plan({"login": "", "file": rules("10.0.0.7")})["controllers"] == ["10.0.0.7"]


def test_ports_that_sshd_does_not_print_must_be_named() -> None:
    assert plan({"ports": "unknown"})["error"].endswith("fix: -e firewall_ssh_ports=PORT")
    assert plan({"ports": "unknown"}, ssh_ports=[2222])["ports"] == [22, 2222]
