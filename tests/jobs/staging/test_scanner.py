"""Scan inputs: directories, links, rejected and changing files, and the digest cache."""

from __future__ import annotations

import hashlib
import os
import socket
import time
from collections.abc import Callable
from io import FileIO
from pathlib import Path

import pytest

from gridtui.errors import InputError
from gridtui.jobs.model import Input
from gridtui.jobs.staging import scanner
from gridtui.jobs.staging.model import InputDirectory, InputFile, InputSymlink
from gridtui.jobs.staging.scanner import DigestCache, scan_inputs


def entries(*inputs: Input) -> dict[str, object]:
    found, _ = scan_inputs(inputs, DigestCache())
    return {entry.name: entry for entry in found}


def test_a_named_link_is_followed_and_one_in_a_folder_kept(tmp_path: Path) -> None:
    folder = tmp_path / "folder"
    folder.mkdir()
    (folder / "a").write_text("a")
    (folder / "to-a").symlink_to("a")
    (tmp_path / "outside").write_text("outside")
    (folder / "to-outside").symlink_to("../outside")
    (folder / "absolute").symlink_to(folder / "a")
    (tmp_path / "named").symlink_to("folder")
    found = entries(Input(str(tmp_path / "named"), "in"), Input(str(folder / "to-a"), "b"))
    assert found["in/to-a"] == InputSymlink("in/to-a", "a")
    outside = found["in/to-outside"]
    assert isinstance(outside, InputFile)
    assert outside.digest == hashlib.sha256(b"outside").hexdigest()
    assert isinstance(found["in/absolute"], InputFile), "it would lead elsewhere on the node"
    assert isinstance(found["b"], InputFile)
    assert isinstance(found["in"], InputDirectory)


def pipe(path: Path) -> None:
    os.mkfifo(path)


def listening(path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as made:
        made.bind(str(path))


@pytest.mark.parametrize(
    ("make", "why"),
    [
        (lambda path: path.symlink_to("/usr"), "a link to a directory outside the input"),
        (lambda path: path.symlink_to("/nowhere/at/all"), "a link to a missing file"),
        (lambda path: path.symlink_to("loop"), ""),
        (pipe, "not a file, directory or link"),
        (listening, "not a file|no such device"),
    ],
)
def test_unsupported_files_are_named(tmp_path: Path, make: Callable[[Path], None], why: str) -> None:
    folder = tmp_path / "folder"
    folder.mkdir()
    make(folder / "loop")
    if not why:  # a link in a circle stays a link
        assert entries(Input(str(folder), "in"))["in/loop"] == InputSymlink("in/loop", "loop")
        return
    with pytest.raises(InputError, match=why) as caught:
        entries(Input(str(folder), "in"))
    assert "loop" in str(caught.value)


def test_a_missing_input_is_named(tmp_path: Path) -> None:
    with pytest.raises(InputError, match=r"input .*/nothing: no such file"):
        entries(Input(str(tmp_path / "nothing"), "x"))


@pytest.mark.parametrize(("one", "other"), [("x", "x"), ("x", "x/y"), ("x/y", "x")])
def test_two_inputs_of_one_name(tmp_path: Path, one: str, other: str) -> None:
    (tmp_path / "a").write_text("a")
    with pytest.raises(InputError, match="duplicate input name x"):
        entries(Input(str(tmp_path / "a"), one), Input(str(tmp_path / "a"), other))


def test_two_folders_of_one_name_are_joined(tmp_path: Path) -> None:
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
        (tmp_path / name / name).write_text(name)
    found = entries(Input(str(tmp_path / "a"), "in"), Input(str(tmp_path / "b"), "in"))
    assert {"in", "in/a", "in/b"} == found.keys()


def test_modes_are_preserved_with_owner_access(tmp_path: Path) -> None:
    folder = tmp_path / "folder"
    (folder / "closed").mkdir(parents=True)
    (folder / "x").write_text("x")
    (folder / "x").chmod(0o4751)
    (folder / "closed").chmod(0o2555)
    found = entries(Input(str(folder), "in"))
    assert getattr(found["in/x"], "mode", 0) == 0o751
    assert getattr(found["in/closed"], "mode", 0) == 0o755
    (folder / "closed").chmod(0o755)


@pytest.mark.parametrize(("mode", "writes", "expected"), [("a", 99, b"begin"), ("w", 1, b"1" * 9), ("w", 99, None)])
def test_a_file_that_is_written_to_while_it_is_read(tmp_path, mode, writes, expected):
    path = tmp_path / "log"
    done = []
    path.write_text("begin")

    def busy(pieces):
        content = b"".join(pieces)
        if len(done) < writes:
            done.append(1)
            with path.open(mode) as other:
                other.write(str(len(done)) * 9 * len(done))
        return content

    if expected:
        assert scanner.read_stable(str(path), busy)[0] == expected
    else:
        with pytest.raises(InputError, match="keeps changing while it is read"):
            scanner.read_stable(str(path), busy)


def test_unchanged_files_are_not_read_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    read: list[str] = []
    real = scanner.read_stable

    def counted(path: str, how: Callable[[FileIO], str]) -> tuple[str, os.stat_result]:
        read.append(path)
        return real(path, how)

    monkeypatch.setattr(scanner, "read_stable", counted)
    path = tmp_path / "a"
    path.write_bytes(b"x" * scanner.MIN_STORED_BYTES)
    monkeypatch.setattr(time, "time", lambda: os.stat(path).st_ctime + 10)
    known = DigestCache(tmp_path)
    known.load()
    first, _ = known(str(path))
    assert known(str(path))[0] == first
    assert len(read) == 1
    again = DigestCache(tmp_path)
    again.load()
    known.close()
    again.load()
    assert again(str(path))[0] == first
    assert len(read) == 1, "large ones are remembered by all processes"
    seen = os.stat(path)
    path.write_bytes(b"y" * scanner.MIN_STORED_BYTES)
    os.utime(path, ns=(seen.st_atime_ns, seen.st_mtime_ns))
    assert again(str(path))[0] != first, "the change's time cannot be set back"
    again.close()


def test_recent_files_are_not_cached(tmp_path: Path) -> None:
    """Another write in the same tick of the clock would leave the same times."""
    path = tmp_path / "a"
    path.write_text("one")
    known = DigestCache(tmp_path)
    known(str(path))
    assert not known._known


def test_a_damaged_database_is_ignored(tmp_path: Path) -> None:
    (tmp_path / "digests.db").write_text("nonsense" * 1000)
    (tmp_path / "a").write_text("a")
    known = DigestCache(tmp_path)
    known.load()
    assert known(str(tmp_path / "a"))[0] == hashlib.sha256(b"a").hexdigest()
    known.close()
