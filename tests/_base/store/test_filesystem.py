"""Databases on file systems where WAL mode does not work."""

from __future__ import annotations

import errno
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from gridtui._base.store import filesystem
from gridtui._base.store.database import Database
from gridtui.cli.commands import doctor
from gridtui.cli.main import CliContext

from .test_database import FIRST, add, words


@pytest.fixture
def nfs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    mounts = {"my\\040home/local": "ext4", "my\\040home": "nfs4"}
    (tmp_path / "mounts").write_text("".join(f"x {tmp_path}/{at} {kind} rw 0 0\n" for at, kind in mounts.items()))
    monkeypatch.setattr(filesystem, "_MOUNTS", tmp_path / "mounts")
    return tmp_path / "my home"


def test_the_nearest_mount_decides(tmp_path: Path, nfs: Path) -> None:
    (tmp_path / "link").symlink_to(nfs)
    folders = (nfs, tmp_path / "link/state", nfs / "local/state", tmp_path / "my home2")
    assert [filesystem.network_type(folder) for folder in folders] == ["nfs4", "nfs4", "", ""]


@pytest.mark.parametrize("network", [True, False], ids=["nfs", "no shared memory"])
def test_a_log_is_converted_without_loss(
    tmp_path: Path, nfs: Path, monkeypatch: pytest.MonkeyPatch, network: bool
) -> None:
    folder = nfs if network else tmp_path / "fuse"
    folder.mkdir()
    with closing(Database.open("words", [FIRST], tmp_path)) as local:
        add(local, "in the log")
        for name in ("words.db", "words.db-wal"):
            shutil.copy(tmp_path / name, folder)
    (folder / "words.db-shm").mkdir()  # any use of shared memory fails
    if not network:
        monkeypatch.setattr("mmap.mmap", Mock(side_effect=OSError(errno.ENODEV, "No such device")))

    def write(word: str) -> None:
        with closing(Database.open("words", [FIRST], folder)) as db:
            add(db, word)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(write, "abcd"))
    with closing(Database.open("words", [FIRST], folder)) as db:
        write("e")
        assert (db.value("PRAGMA journal_mode"), db.value("PRAGMA synchronous")) == ("delete", 3)
        assert words(db) == [*"abcde", "first", "in the log"]


def test_nfs_is_a_warning(nfs: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(nfs))
    finding = doctor._check_state()
    assert not finding.ok and not finding.needed and finding.text.startswith(f"{nfs}/gridtui is on nfs4: ")
    CliContext().warn_of_network_state()
    assert capsys.readouterr().err == f"warning: {finding.text}; fix: {finding.fix}\n"
