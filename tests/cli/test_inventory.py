"""`gridtui inventory`, run as a user runs it."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import yaml

from ..program import Program

INVENTORY = """\
all:
  vars: {ansible_password: S3CRET, gridtui_labels: {site: berlin}}
  children:
    web: {hosts: {"web[1:3]": {ansible_host: 10.0.0.1, ansible_port: 2222, ansible_user: me}}}
    db: {hosts: {db1: }}
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "inventory.yaml").write_text(INVENTORY)
    return tmp_path


def run(folder: Path, *words: str) -> tuple[int, str, str]:
    with Program(folder) as program:
        done = program.run(*words)
    assert "Traceback" not in done.stderr
    return done.status, done.stdout, done.stderr


def test_list(folder: Path) -> None:
    status, out, err = run(folder, "inventory", "list", "-w", "@web", "-x", "web2")
    assert (status, err) == (0, "")
    assert [line.split() for line in out.splitlines()] == [
        ["NODE", "ADDRESS", "PORT", "USER", "GROUPS"],
        ["web1", "10.0.0.1", "2222", "me", "web"],
        ["web3", "10.0.0.1", "2222", "me", "web"],
    ]


def test_list_as_json(folder: Path) -> None:
    status, out, _ = run(folder, "inventory", "list", "--json")
    document = json.loads(out)
    assert (status, document["schema"], len(document["nodes"])) == (0, 1, 4)
    first = next(node for node in document["nodes"] if node["name"] == "web1")
    assert (first["address"], first["port"], first["user"], first["groups"]) == ("10.0.0.1", 2222, "me", ["web"])
    assert first["vars"]["ansible_password"] == "********"
    assert "S3CRET" not in out


@pytest.mark.slow
def test_show(folder: Path) -> None:
    status, out, _ = run(folder, "inventory", "show", "db1", "web1")
    shown = list(yaml.safe_load_all(out))
    assert (status, [node["name"] for node in shown]) == (0, ["web1", "db1"])
    assert shown[0]["labels"] == {"site": "berlin"}
    assert "S3CRET" not in out


def test_graph(folder: Path) -> None:
    status, out, _ = run(folder, "inventory", "graph", "web")
    assert (status, out) == (0, "@web:\n  |--web1\n  |--web2\n  |--web3\n")
    status, _, err = run(folder, "inventory", "graph", "wbe")
    assert status == 2
    assert "did you mean web?" in err


def test_validate(folder: Path) -> None:
    assert run(folder, "inventory", "validate")[0] == 0
    bad = folder / "bad.yaml"
    bad.write_text("all:\n  hosts:\n    'a b':\n    h: {ansible_port: x}\n")
    status, out, err = run(folder, "-i", "bad.yaml", "inventory", "validate")
    assert (status, out) == (1, "")
    assert [line.split(": ")[1] for line in err.splitlines()] == ["bad.yaml:3:5", "bad.yaml:4:9"]


def test_validate_rejects_a_threshold_that_check_would_reject(folder: Path) -> None:
    (folder / "bad.yaml").write_text("all:\n  hosts: {a: , b: }\n  vars: {gridtui_thresholds: {disk: {warn: 30d}}}\n")
    status, out, err = run(folder, "-i", "bad.yaml", "inventory", "validate")
    assert (status, out, err.count("gridtui_thresholds.disk.warn: invalid")) == (1, "", 1)


@pytest.mark.slow
def test_imported_inventory_can_be_listed(folder: Path) -> None:
    (folder / "known").write_text("[web9]:2200 ssh-ed25519 AAAA\n")
    (folder / "config").write_text("Host jump\n  HostName 10.9.9.9\n")
    status, out, _ = run(folder, "inventory", "import", "--ssh-config", "config", "--known-hosts", "known")
    assert status == 0
    (folder / "made.yaml").write_text(out)
    status, out, _ = run(folder, "-i", "made.yaml", "inventory", "list", "--json")
    assert [(node["name"], node["address"], node["port"]) for node in json.loads(out)["nodes"]] == [
        ("jump", "10.9.9.9", None),
        ("web9", "web9", 2200),
    ]


@pytest.mark.slow
def test_empty_import_shows_next_steps(folder: Path) -> None:
    status, out, err = run(folder, "inventory", "import")
    assert (status, len(err.splitlines())) == (0, 1)
    assert "how to add yours" in err
    (folder / "inventory.yaml").write_text(out)
    status, out, err = run(folder, "exec", "--", "true")
    assert (status, out) == (3, "")
    assert "inventory.yaml: this inventory has no machines; add them, e.g. `all:" in err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "status", "part"),
    [
        (("inventory", "list", "-w", "wbe1"), 2, "did you mean web1?"),
        (("inventory", "list", "-w", "load<1"), 2, "live data"),
        (("-i", "none.yaml", "inventory", "list"), 1, "none.yaml: no such inventory"),
        (("inventory", "lost"), 2, "lost"),
    ],
)
def test_errors_are_one_line(words: tuple[str, ...], status: int, part: str, folder: Path) -> None:
    code, out, err = run(folder, *words)
    assert (code, out, len(err.splitlines())) == (status, "", 1)
    assert part in err


def test_a_tailnet_is_imported(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def peer(name, **more):
        return {"DNSName": f"{name}.tail1.ts.net.", "OS": "linux", "TailscaleIPs": ["100.64.0.7", "fd7a::7"]} | more

    peers = [peer("gpu", Tags=["tag:big-gpu"]), peer("phone", OS="iOS"), peer("exit", Tags=["tag:mullvad-exit-node"])]
    (folder / "tailscale").write_text(f"#!/bin/sh\ncat {folder}/status\n")
    (folder / "tailscale").chmod(0o700)
    monkeypatch.setenv("PATH", str(folder), prepend=":")
    for has_names, address in ((True, "gpu.tail1.ts.net"), (False, "100.64.0.7")):
        status = {"CurrentTailnet": {"MagicDNSEnabled": has_names}, "Peer": dict(enumerate(peers))}
        (folder / "status").write_text(json.dumps(status))
        (folder / "made.yaml").write_text(text := run(folder, "inventory", "import", "--tailscale")[1])
        nodes = json.loads(run(folder, "-i", "made.yaml", "inventory", "list", "-w", "@tag_big_gpu", "--json")[1])[
            "nodes"
        ]
        assert [(node["name"], node["address"]) for node in nodes] == [("gpu", address)]
        assert "skipped: phone (iOS)" in text and "exit" not in text
    (folder / "status").write_text('{"BackendState": "NeedsLogin", "Peer": null}')
    assert "tailscale up" in run(folder, "inventory", "import", "--tailscale")[2]
