"""The directory for ControlMaster sockets."""

from __future__ import annotations

import tempfile
from pathlib import Path

import pytest

from gridtui.ssh import masters

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ssh_user")]


def test_only_our_stale_directories_are_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Other programs share $XDG_RUNTIME_DIR."""
    base = tmp_path / "runtime"
    base.mkdir(mode=0o700)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(base))
    monkeypatch.setattr(masters, "_MAX_PATH", 4096)
    foreign = base / "ssh-999999999-abcdefgh"
    dead = base / "ssh-gridtui-999999999-abcdefgh"
    alive = base / "ssh-gridtui-1-abcdefgh"
    for folder in (foreign, dead, alive):
        folder.mkdir()
    made = masters._make_socket_directory()
    assert made.parent == base
    assert made.stat().st_mode & 0o777 == 0o700
    assert {found.name for found in base.iterdir()} == {foreign.name, alive.name, made.name}
    assert masters._make_socket_directory().exists()
    assert made.exists(), "its maker lives"


def test_socket_paths_stay_short(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    long = tmp_path / ("x" * 100)
    long.mkdir()
    for name in ("XDG_RUNTIME_DIR", "XDG_STATE_HOME"):
        monkeypatch.setenv(name, str(long))
    monkeypatch.setattr(tempfile, "tempdir", str(long))
    made = masters._make_socket_directory()
    made.rmdir()
    assert made.parent == Path("/tmp")
