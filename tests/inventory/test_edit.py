"""Edits change the intended bytes only, or are refused with a reason."""

from __future__ import annotations

import json
import os
import random
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from gridtui.errors import InventoryError, UsageError
from gridtui.inventory import find, load, localhost
from gridtui.inventory.edit import NodeFields, plan_node, plan_removal
from gridtui.inventory.patch import FilePatch, InventoryPatch
from gridtui.settings import GuardSettings

YAML = """\
# Größe 🖥
all:
    vars:
        ansible_user: ops
        gridtui_label_site: oslo
    children:
        web:
            hosts:
                web1:  # first
                    ansible_host: '192.0.2.1'  # static
                    token: !vault |
                        $ANSIBLE_VAULT;1.1;AES256
                        6162

        # databases
        db:
            hosts:
                db1: &db {ansible_port: 2222}
                db2: *db
                r[1:3]:
                db3: {gridtui_labels: {rack: 1, row: "b"}}
"""
INI = """\
; Größe
[web]
web1   ansible_host="192.0.2.1"  x='a b'  # first

[all:vars]
ansible_user=ops
[db]
  r[1:3]
  db1:2222
"""
WEB1 = YAML[YAML.index("                web1") : YAML.index("\n        # data")]
STYLES: dict[str, Callable[[str], bytes]] = {
    "plain": str.encode,
    "windows": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "latin-unterminated": lambda text: text.rstrip("\n").encode("latin-1", "replace"),
}
GUARD = GuardSettings()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    (tmp_path / "hosts").write_text(YAML)
    return tmp_path / "hosts"


def plan(path: Path, node: str, /, **fields: Any) -> InventoryPatch:
    """Without `node`, add one; without `fields`, remove it."""
    inventory = load([path])
    old = NodeFields.read(inventory, node) if node else NodeFields()
    return plan_node(inventory, old, replace(old, **fields)) if fields else plan_removal(inventory, [node])


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize(
    ("text", "node", "fields", "expected"),
    [
        (YAML, "web1", {"address": "192.0.2.9"}, YAML.replace("2.1", "2.9")),
        (YAML, "web1", {"name": "no"}, YAML.replace("web1", "'no'")),
        (YAML, "web1", {"port": "22"}, YAML.replace("6162", f"6162\n{' ' * 20}ansible_port: 22")),
        (YAML, "web1", {"groups": ("db",)}, YAML.replace(WEB1, "") + WEB1),
        (YAML, "web1", {}, YAML.replace(WEB1, "")),
        (YAML, "db2", {"user": "ada"}, YAML.replace("*db", "{<<: *db, ansible_user: ada}")),
        (YAML, "db3", {"labels": {"row": "c", "site": "oslo"}}, YAML.replace('rack: 1, row: "b"', 'row: "c"')),
        (YAML, "db3", {"labels": {"rack": "1"}}, YAML.replace(', row: "b"}', "}, gridtui_label_site: ''")),
        (YAML, "r2", {"gateway": "web1"}, f"{YAML}{' ' * 16}r2: {{gridtui_parent: web1}}\n"),
        (YAML, "", {"name": "a", "groups": ("x",)}, f"{YAML}        x:\n            hosts:\n                a:\n"),
        (INI, "web1", {"address": "192.0.2.9"}, INI.replace("2.1", "2.9")),
        (INI, "web1", {"address": ""}, INI.replace('   ansible_host="192.0.2.1"', "")),
        (INI, "web1", {"labels": {"v": "1.10"}}, INI.replace("b'", "b' gridtui_label_v=\"'1.10'\"")),
        (INI, "db1", {"name": "db9"}, INI.replace("db1", "db9")),
        (INI, "db1", {}, INI.replace("  db1:2222\n", "")),
        (INI, "r2", {"jump_host": "a@b"}, f"{INI}  r2 ansible_ssh_common_args='-o ProxyJump=a@b'\n"),
        (INI, "", {"name": "a", "port": "23", "groups": ("x",)}, f"{INI}\n[x]\na ansible_port=23\n"),
    ],
    ids=lambda value: "" if "\n" in value else None,
)
def test_only_the_intended_bytes_change(
    path: Path, style: str, text: str, node: str, fields: dict[str, Any], expected: str
) -> None:
    path.write_bytes(STYLES[style](text))
    patch = plan(path, node, **fields)
    patch.write(GUARD)
    assert path.read_bytes() == STYLES[style](expected)
    patch.reverse().write(GUARD)
    assert path.read_bytes() == STYLES[style](text)


@pytest.mark.parametrize(
    ("node", "fields", "reason"),
    [
        ("r2", {}, r"hosts:20: r2 is part of the range r\[1:3\]"),
        ("r2", {"name": "x"}, "range"),
        ("r2", {"groups": ()}, "range"),
        ("db1", {"port": "22"}, "hosts:18: this would also change db2"),
        ("db1", {}, "undefined alias"),
        ("db2", {"port": ""}, "ansible_port would be wrong"),
        ("web1", {"user": ""}, "hosts:4:9: cannot clear the user of web1: it is inherited"),
    ],
)
def test_unsafe_changes_are_refused(path: Path, node: str, fields: dict[str, Any], reason: str) -> None:
    with pytest.raises(InventoryError, match=reason):
        plan(path, node, **fields)


@pytest.mark.parametrize(
    "fields",
    [
        *({"name": name} for name in ("", "db1", "-x", "a b", "a:22", "a[1:2]")),
        *({"address": address} for address in ("-o", "a:22", "{{ x }}", "a\nb")),
        *({"port": port} for port in ("0", "65536", "x")),
        *({"labels": labels} for labels in ({"cpu": "1"}, {"a": ""}, {"a": "{{ x }}"})),
        *({"gateway": name} for name in ("web1", "missing")),
        {"groups": ("a:vars",)},
    ],
)
def test_invalid_input_is_rejected(path: Path, fields: dict[str, Any]) -> None:
    with pytest.raises(UsageError):
        plan(path, "web1", **fields)


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        "[a]\nn0\n",
        "---\na:\n  hosts:\n    n0: ~\nb:\n  hosts: {}\n...\n",
        "all: {hosts: {n0}, children: {a: , b: {hosts: }}}",
        json.dumps({"a": {"hosts": {"n0": {"ansible_port": 5}}}}, indent=2),
    ],
)
def test_random_edits_are_read_back(path: Path, text: str) -> None:
    path.write_text(text)
    choose = random.Random(1)
    for _ in range(60):
        name = f"n{choose.randrange(4)}"
        known = name in load([path]).nodes
        fields: dict[str, Any] = {
            "name": name,
            "address": choose.choice(["", "::1", "1.5", "true"]),
            "port": choose.choice(["", "22"]),
            "jump_host": choose.choice(["", "a@[::1]:22,b"]),
            "groups": tuple(group for group in "abc" if choose.random() < 0.4),
            "labels": {key: choose.choice(["no", "a: #b", "'\"\\", "ü,}", "010"]) for key in choose.sample("xyz", 2)},
        }
        if known and choose.random() < 0.2:
            plan(path, name).write(GUARD)
            assert name not in load([path]).nodes
        else:
            plan(path, name if known else "", **fields).write(GUARD)
            assert NodeFields.read(load([path]), name) == NodeFields(**fields)
        assert text[0] != "{" or json.loads(path.read_text())


def test_host_vars_are_edited_where_they_are(path: Path) -> None:
    file = path.with_name("host_vars") / "web1.yml"
    file.parent.mkdir()
    file.write_text("ansible_ssh_user: ada # admin\n")
    plan(path, "web1", user="bob").write(GUARD)
    assert (file.read_text(), path.read_text()) == ("ansible_ssh_user: bob # admin\n", YAML)
    assert plan(path, "web1").notes == (f"{file} is kept.",)
    with pytest.raises(InventoryError, match="must be renamed too"):
        plan(path, "web1", name="www")


def test_a_directory_gets_the_node_in_the_file_of_its_group(path: Path) -> None:
    path.with_name("more.ini").write_text("[gpu]\n")
    (file,) = plan(path.parent, "", name="g1", groups=("gpu",)).files
    assert (file.path.name, file.after) == ("more.ini", b"[gpu]\ng1\n")


def test_writing_keeps_the_link_and_the_mode(path: Path) -> None:
    link = path.with_name("link")
    link.symlink_to(path)
    path.chmod(0o640)
    plan(link, "web1").write(GUARD)
    assert link.is_symlink() and path.stat().st_mode & 0o777 == 0o640 and "web1" not in path.read_text()


@pytest.mark.parametrize(
    ("interfere", "reason"),
    [
        (lambda path: path.write_text(f"{YAML}# later\n"), "changed by another program"),
        (lambda path: path.chmod(0o444), "read-only"),
        (lambda path: os.link(path, path.with_name("other")), "hard links"),
    ],
)
def test_a_refused_write_changes_nothing(path: Path, interfere: Callable[[Path], object], reason: str) -> None:
    patch = plan(path, "web1")
    with pytest.raises(UsageError, match="read-only"):
        patch.write(GuardSettings(read_only=True))
    interfere(path)
    with pytest.raises(InventoryError, match=reason):
        patch.write(GUARD)
    assert path.read_text().startswith(YAML) and not list(path.parent.glob(".gridtui*"))


def test_the_first_node_creates_the_inventory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    patch = plan_node(localhost(), NodeFields(), NodeFields("a", "192.0.2.1"))
    patch.write(GUARD)
    assert find()[0].read_text() == "all:\n  hosts:\n    a:\n      ansible_host: 192.0.2.1\n"
    patch.reverse().write(GUARD)
    assert not patch.sources[0].exists() and not patch.reverse().sources


@pytest.mark.parametrize(
    "text",
    ["a ansible_password='x y=HIDE' b=SHOW", "password=a b=HIDE\nSHOW", "tokens:\n- HIDE\nb: SHOW", "SHOW: {pw: HIDE}"],
)
def test_diffs_hide_secrets(text: str) -> None:
    diff = "\n".join(FilePatch(Path(), text.encode(), b"").diff())
    assert "SHOW" in diff and "HIDE" not in diff


def test_clearing_a_jump_host_leaves_quoted_options_alone(tmp_path: Path) -> None:
    (path := tmp_path / "hosts").write_text("""a ansible_ssh_common_args='-J old -o ProxyCommand="ssh -J b c"'\n""")
    old = NodeFields.read(inventory := load([path]), "a")
    plan_node(inventory, old, replace(old, jump_host="")).write(GuardSettings())
    assert path.read_text() == """a ansible_ssh_common_args='-o ProxyCommand="ssh -J b c"'\n"""
