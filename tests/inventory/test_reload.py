"""Noticing changed files, and rejecting broken ones."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from gridtui.errors import InventoryError
from gridtui.inventory import ansible_cli, load, localhost
from gridtui.inventory.reload import PATIENCE, InventoryWatch, load_again


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "site").mkdir()
    (tmp_path / "site/hosts").write_text("a\n")
    return tmp_path / "site"


@pytest.mark.parametrize(
    ("source", "change", "reported_at"),
    [
        ("hosts", "echo b >>hosts", [1]),
        ("hosts", "echo b >new; touch -r hosts new; mv new hosts", [1]),
        ("hosts", "mkdir -p group_vars/all; echo 'x: 1' >group_vars/all/x.yml", [1]),
        ("hosts", "mkdir host_vars; echo 'x: 1' >host_vars/a", [1]),
        ("hosts", ": >hosts", [PATIENCE]),
        ("hosts", "mv hosts hosts~", [PATIENCE]),
        ("hosts", "echo b >other", []),
        (".", "echo b >other", [1]),
        (".", "echo b >.hosts.swp; ln -s . loop", []),
    ],
)
def test_a_change_is_reported_once_it_has_settled(
    folder: Path, source: str, change: str, reported_at: list[int]
) -> None:
    inventory = load([folder / source])
    watch = InventoryWatch(inventory)
    subprocess.run(["sh", "-c", change], cwd=folder, check=True)
    assert [at for at in range(2 * PATIENCE) if watch.poll(inventory.sources)] == reported_at


@pytest.mark.parametrize("text", ["b\nc d\n", "b\na ansible_host='{{ missing }}'\n"])
def test_a_new_error_in_a_directory_is_not_skipped(folder: Path, text: str) -> None:
    before = load([folder])
    (folder / "more").write_text(text)
    with pytest.raises(InventoryError, match="more:2"):
        load_again(before, [folder])
    assert "a" in load_again(load([folder]), [folder]).nodes


def test_a_pipe_is_not_read_again(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(InventoryError, match="cannot read a pipe again"):
        load_again(localhost(), [tmp_path / "pipe"])


def test_a_deleted_working_directory_is_an_inventory_error(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(folder)
    watch = InventoryWatch(before := load([Path("hosts")]))
    shutil.rmtree(folder)
    assert any(watch.poll(before.sources) for _ in range(2 * PATIENCE))
    with pytest.raises(InventoryError):
        load_again(before, before.sources)


@pytest.mark.slow
@pytest.mark.timeout(120)
@pytest.mark.skipif(ansible_cli.find() is None, reason="ansible-inventory is not installed")
def test_a_script_is_run_again_and_its_failure_removes_no_nodes(folder: Path) -> None:
    before = load([folder])
    (script := folder / "cloud").write_text("""#!/bin/sh\necho '{"web": ["b"], "_meta": {"hostvars": {}}}'""")
    script.chmod(0o755)
    after = load_again(before, [folder])
    assert after.dynamic and set(after.nodes) == {"a", "b"}
    script.write_text("#!/bin/sh\nexit 1")
    with pytest.raises(InventoryError, match="cloud"):
        load_again(after, [folder])
