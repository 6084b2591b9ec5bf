"""The module `gridtui_files`, run as Ansible runs it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

MODULE = Path(__file__).parents[2] / "playbooks/roles/record/library/gridtui_files.py"


def write(*files: dict[str, object], preview: bool = False) -> Any:
    owned = [{"owner": str(os.getuid()), "group": str(os.getgid()), **file} for file in files]
    arguments = {"files": owned, "_ansible_check_mode": preview, "_ansible_diff": preview}
    request = json.dumps({"ANSIBLE_MODULE_ARGS": arguments}, default=str).encode()
    done = subprocess.run([sys.executable, MODULE], input=request, capture_output=True, check=False, umask=0o077)
    return json.loads(done.stdout)


@pytest.mark.slow
def test_preview_write_repeat_and_remove(tmp_path: Path) -> None:
    path = tmp_path / "new" / "file"
    file: dict[str, object] = {"path": path, "content": "é\n", "mode": "0640", "validate": "test -s %s"}
    assert write(file, preview=True)["diff"][0]["after"] == "é\n"
    assert not path.parent.exists()
    first = write(file)
    assert (first["paths"], first["diff"]) == ([str(path)], [])
    assert (path.stat().st_mode & 0o777, path.parent.stat().st_mode & 0o777) == (0o640, 0o755)
    assert not write(file)["changed"]
    path.chmod(0o666)
    assert write(file)["changed"]
    assert [write({"path": path, "absent": True})["changed"] for _ in range(2)] == [True, False]
    assert not list(path.parent.iterdir())


def test_one_invalid_file_changes_none(tmp_path: Path) -> None:
    result = write(
        {"path": tmp_path / "a", "content": ""}, {"path": tmp_path / "b", "content": "", "validate": "false"}
    )
    assert result["msg"].startswith(f"invalid content for {tmp_path}/b")
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_a_failure_is_one_line_and_leaves_no_temporary_file(tmp_path: Path) -> None:
    assert write({"path": tmp_path, "content": ""})["msg"] == f"cannot write {tmp_path}: Is a directory"
    assert write({"path": tmp_path / "a", "content": "", "owner": "no-such-user"})["failed"]
    assert not list(tmp_path.iterdir())


def test_a_link_is_replaced_and_its_target_stays(tmp_path: Path) -> None:
    target = tmp_path / "target"
    link = tmp_path / "link"
    target.touch(0o600)
    link.symlink_to(target)
    write({"path": link, "content": ""})
    assert not link.is_symlink() and target.stat().st_mode & 0o777 == 0o600
