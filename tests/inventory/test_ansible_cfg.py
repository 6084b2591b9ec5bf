"""Inventory and connection settings from ansible.cfg, compared with the real Ansible."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

import pytest

from gridtui import inventory
from gridtui.errors import InventoryError
from gridtui.inventory import ansible_cfg
from gridtui.settings import SshSettings
from gridtui.ssh.route import RouteCache

from . import peer

PROGRAM = peer.PROGRAM.with_name("ansible-config")
CASES: dict[str, tuple[dict[str, str], dict[str, str], list[str]]] = {
    "beside": ({"ansible.cfg": "inventory = a/hosts"}, {}, ["here/a/hosts"]),
    "several": ({"ansible.cfg": "inventory = a , /b,~/c,$HOME/d ; a remark"}, {}, ["here/a", "/b", "home/c", "home/d"]),
    "home": ({"../home/.ansible.cfg": "inventory = a"}, {}, ["home/a"]),
    "first file counts": ({"ansible.cfg": "forks = 9", "../home/.ansible.cfg": "inventory = a"}, {}, []),
    "named file": (
        {"ansible.cfg": "inventory = a", "x/my.cfg": "inventory = b,{{CWD}}/c"},
        {"ANSIBLE_CONFIG": "x/my.cfg"},
        ["here/x/b", "here/c"],
    ),
    "named folder": ({"x/ansible.cfg": "inventory = b"}, {"ANSIBLE_CONFIG": "x"}, ["here/x/b"]),
    "named file is missing": ({"ansible.cfg": "inventory = a"}, {"ANSIBLE_CONFIG": "x"}, ["here/a"]),
    "variable": ({"ansible.cfg": "inventory = a"}, {"ANSIBLE_INVENTORY": "b, c"}, ["here/b", "here/c"]),
}


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in [name for name in os.environ if name.startswith(("ANSIBLE_", "GRIDTUI_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    return tmp_path / "here"


def theirs() -> list[str]:
    words = [str(PROGRAM), "dump", "--only-changed", "--format", "json"]
    done = subprocess.run(words, capture_output=True, text=True, check=True)
    settings = json.loads(done.stdout)
    return next((item["value"] for item in settings if item.get("name") == "DEFAULT_HOST_LIST"), [])


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_as_ansible_finds_it(name: str, here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files, variables, expected = CASES[name]
    peer.write(here, {path: f"[defaults]\n{line}\n" for path, line in files.items()})
    for variable, value in variables.items():
        monkeypatch.setenv(variable, value)
    found = [os.path.abspath(path) for path in ansible_cfg.read_inventory_paths()[0]]
    assert found == [str(here.parent / path) for path in expected]
    assert found == theirs()


def test_world_writable_directory_is_ignored(here: Path) -> None:
    peer.write(here, {"ansible.cfg": "[defaults]\ninventory = hosts\n", "hosts": "a\n"})
    assert inventory.find() == [Path("hosts")]
    here.chmod(0o777)
    assert inventory.find() == []


def test_ansible_inventory_is_a_fallback_with_a_notice(here: Path) -> None:
    assert "gridtui inventory import > inventory.yaml" in inventory.notice()
    peer.write(here, {"ansible.cfg": "[defaults]\ninventory = hosts\n", "hosts": "a\n"})
    assert inventory.notice() == "inventory: hosts (named in ansible.cfg)"
    peer.write(here.parent, {"config/gridtui/inventory.yaml": "all: {hosts: {b: }}\n"})
    assert inventory.find() == [here.parent / "config/gridtui/inventory.yaml"]
    assert inventory.notice() == ""


def test_missing_configured_inventory_is_an_error(here: Path) -> None:
    peer.write(here, {"ansible.cfg": "[defaults]\ninventory = hosts\n"})
    with pytest.raises(InventoryError, match=r"^ansible.cfg: the inventory hosts does not exist; "):
        inventory.find()


SSH = """#!/bin/sh
# In the place of ssh: what it would do, and no connection.
for word; do [ "$word" = -G ] && exit 0; done
ssh -G -F "$HOME/config" "$@" > "$HOME/would"
exit 255
"""
CONNECTIONS: dict[str, tuple[str, dict[str, str], dict[str, str]]] = {
    "nothing": ("", {}, {}),
    "file": ("remote_user = deploy\nremote_port = 2200\nprivate_key_file = ~/fleet", {}, {}),
    "quotes": ("remote_user = 'deploy'", {}, {}),
    "inventory over file": (
        "remote_user = deploy\nremote_port = 2200\nprivate_key_file = ~/fleet",
        {},
        {"ansible_user": "me", "ansible_ssh_port": "5", "ansible_ssh_private_key_file": "~/mine"},
    ),
    "environment over file": (
        "remote_user = deploy",
        {"ANSIBLE_REMOTE_USER": "env", "ANSIBLE_PRIVATE_KEY_FILE": "~/env", "ANSIBLE_SSH_COMMON_ARGS": "-J gate"},
        {},
    ),
    "options": (
        "[ssh_connection]\nssh_args = -o ProxyJump=gate -o User=first -p 7\nssh_extra_args = -l last",
        {},
        {"ansible_user": "me", "ansible_port": "5"},
    ),
    "options come last": ("[ssh_connection]\nssh_common_args = -l last -p 9", {}, {}),
    "options of the inventory": (
        "[ssh_connection]\nssh_args = -J file\nssh_common_args = -l last",
        {},
        {"ansible_ssh_args": "-J inventory", "ansible_ssh_extra_args": "-p 9"},
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CONNECTIONS)
def test_ssh_connects_as_ansibles_would(name: str, here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text, variables, own = CONNECTIONS[name]
    home = here.parent / "home"
    config = "Host 192.0.2.9\n  User config\n  Port 1234\n  IdentityFile ~/config\n"
    inventory_text = f"all: {{hosts: {{a: {json.dumps({'ansible_host': '192.0.2.9', **own})}}}}}\n"
    peer.write(here, {"ansible.cfg": f"[defaults]\n{text}\n", "hosts.yaml": inventory_text, "ssh": SSH})
    peer.write(home, {"config": config})
    (here / "ssh").chmod(0o755)
    for variable, value in variables.items():
        monkeypatch.setenv(variable, value)
    words = [str(PROGRAM.with_name("ansible")), "a", "-i", "hosts.yaml", "-m", "raw", "-a", "true"]
    subprocess.run(words, capture_output=True, env={**os.environ, "ANSIBLE_SSH_EXECUTABLE": str(here / "ssh")})
    would = [line.partition(" ")[::2] for line in (home / "would").read_text().splitlines()]
    keys = [value for key, value in would if key == "identityfile"]
    expected = {key: value for key, value in would if key in ("user", "port", "proxyjump")}
    node = inventory.load([here / "hosts.yaml"]).nodes["a"]
    route = RouteCache(SshSettings(config=str(home / "config"))).route(node)
    assert (route.endpoint.user, str(route.endpoint.port)) == (expected["user"], expected["port"])
    assert ",".join(route.jump) == expected.get("proxyjump", "")
    assert str((route.identities or [""])[0]) == os.path.expanduser(keys[0])


def test_an_invalid_setting_is_reported_where_it_is(here: Path) -> None:
    peer.write(here, {"ansible.cfg": "[defaults]\nremote_port = x\n", "hosts.yaml": "all: {hosts: {a: }}\n"})
    with pytest.raises(InventoryError, match=r"^ansible\.cfg: ansible_port is `x`"):
        inventory.load([Path("hosts.yaml")])
    here.chmod(0o777)
    assert inventory.load([Path("hosts.yaml")]).nodes["a"].port is None
