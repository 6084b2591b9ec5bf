"""The state directory and atomic writes, on real and full file systems."""

from __future__ import annotations

import contextlib
import json
import os
import resource
import signal
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from gridtui._base.store import ensure_state_dir, read_json, write, write_json
from gridtui.errors import NewerFormatError, StateError


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


@contextlib.contextmanager
def umask(mask: int) -> Iterator[None]:
    before = os.umask(mask)
    try:
        yield
    finally:
        os.umask(before)


@pytest.fixture
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A home without any state yet."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home/.local/state"))
    return tmp_path / "home/.local/state/gridtui"


@pytest.mark.parametrize("mask", [0, 0o022, 0o077])
def test_the_directory_is_created_private(state: Path, mask: int) -> None:
    with umask(mask):
        assert ensure_state_dir() == state
    assert mode(state) == mode(state.parent) == 0o700
    assert ensure_state_dir() == state


def test_loose_directory_permissions_are_fixed(state: Path) -> None:
    state.mkdir(parents=True)
    state.chmod(0o777)
    assert mode(ensure_state_dir()) == 0o700


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives a folder away")
def test_another_users_directory_is_rejected(state: Path) -> None:
    state.mkdir(parents=True)
    os.chown(state, 12345, 12345)
    with pytest.raises(StateError, match=r"belongs to another user \(uid 12345\); take it over with chown"):
        ensure_state_dir()


def test_a_file_in_place_of_the_directory(state: Path) -> None:
    state.parent.mkdir(parents=True)
    state.write_text("")
    with pytest.raises(StateError, match="gridtui cannot be created: File exists"):
        ensure_state_dir()


@pytest.mark.parametrize("mask", [0, 0o077])
@pytest.mark.parametrize("wanted", [0o600, 0o644])
def test_write_replaces_whole_files(tmp_path: Path, mask: int, wanted: int) -> None:
    path = tmp_path / "x.prom"
    path.write_text("old")
    held = path.open()
    with umask(mask):
        write(path, "new\n", wanted)
    assert path.read_text() == "new\n" and mode(path) == wanted
    assert held.read() == "old"  # an open reader keeps the old file
    held.close()
    assert [entry.name for entry in tmp_path.iterdir()] == ["x.prom"]


def test_a_link_stays_a_link(tmp_path: Path) -> None:
    (tmp_path / "real").mkdir()
    link = tmp_path / "link"
    link.symlink_to("real/file")
    write(link, b"1")
    assert link.is_symlink() and (tmp_path / "real/file").read_bytes() == b"1"


@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("missing/x", "cannot be written: No such file or directory"),
        (".", "is not a regular file; name a file"),
        ("x/y", "Not a dir"),
    ],
)
def test_where_nothing_can_be_written(tmp_path: Path, name: str, error: str) -> None:
    (tmp_path / "x").write_text("")
    with pytest.raises(StateError, match=error):
        write(tmp_path / name, "data")


def test_a_special_file_is_not_replaced(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(StateError, match="pipe is not a regular file"):
        write(tmp_path / "pipe", "data")
    assert (tmp_path / "pipe").is_fifo()


@pytest.mark.invariant
def test_the_old_content_survives_a_limit(tmp_path: Path) -> None:
    path = tmp_path / "state.json"
    write(path, "old")
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    # Python ignores SIGXFSZ, so the write fails with EFBIG after the first 8 kB, as it would at a full disk.
    assert signal.getsignal(signal.SIGXFSZ) is signal.SIG_IGN
    resource.setrlimit(resource.RLIMIT_FSIZE, (8192, before[1]))
    try:
        with pytest.raises(StateError, match=r"state.json cannot be written: File too large; the limit on file sizes"):
            write(path, "x" * 100_000)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    assert path.read_text() == "old"
    assert [entry.name for entry in tmp_path.iterdir()] == ["state.json"]


@pytest.fixture
def tiny(tmp_path: Path) -> Iterator[Path]:
    """A file system of 64 kB."""
    place = tmp_path / "tiny"
    place.mkdir()
    done = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=64k", "tiny", str(place)], capture_output=True, check=False
    )
    if done.returncode:
        pytest.skip(f"no tmpfs can be mounted here: {done.stderr.decode().strip()}")
    try:
        yield place
    finally:
        subprocess.run(["umount", str(place)], check=True)


@pytest.mark.invariant
def test_the_old_content_survives_a_full_disk(tiny: Path) -> None:
    path = tiny / "state.json"
    write_json(path, {"old": True})
    with pytest.raises(StateError, match="cannot be written: No space left on device; free some space there"):
        write(path, b"x" * 200_000)
    assert read_json(path) == {"old": True}
    assert [entry.name for entry in tiny.iterdir()] == ["state.json"]
    write_json(path, {"new": "y" * 20_000})  # the failed attempt's space is free again


@pytest.mark.invariant
def test_a_killed_writer_leaves_the_old_content(tmp_path: Path) -> None:
    path = tmp_path / "state.json"
    write(path, "old")
    program = (
        "import os, signal, sys\nfrom pathlib import Path\nfrom gridtui import store\n"
        "os.fsync = lambda handle: os.kill(os.getpid(), signal.SIGKILL)\n"
        "store.write(Path(sys.argv[1]), 'new')\n"
    )
    done = subprocess.run([sys.executable, "-c", program, str(path)], check=False)
    assert done.returncode == -signal.SIGKILL and path.read_text() == "old"
    [left] = [entry for entry in tmp_path.iterdir() if entry != path]
    write(path, "new")  # the temporary file may still be in use
    assert left.exists()
    os.utime(left, (1.0, 1.0))
    write(path, "newer")
    assert [entry.name for entry in tmp_path.iterdir()] == ["state.json"]


def test_json_keeps_a_file_name_that_is_not_utf8(tmp_path):
    name = os.fsdecode(b"\\l\351")
    write_json(tmp_path / "a", [name])
    assert read_json(tmp_path / "a") == [name]


def test_json(tmp_path: Path) -> None:
    path = tmp_path / "x.json"
    assert read_json(path) is None
    write_json(path, {"a": [1, 2.5, None, "µ"]})
    assert read_json(path) == {"a": [1, 2.5, None, "µ"]} and mode(path) == 0o600
    with pytest.raises(ValueError):
        write_json(path, float("nan"))
    assert read_json(path) == {"a": [1, 2.5, None, "µ"]}


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (b"", "it is empty"),
        (b'{"a": 1', "Expecting"),
        (b"\xff\xfe\x00", "decode|Expecting"),
        pytest.param(b"[" * 200_000, "recursion|Stack overflow", id="deep"),
    ],
)
def test_damaged_json_is_moved_aside(tmp_path: Path, content: bytes, why: str) -> None:
    path = tmp_path / "x.json"
    path.write_bytes(content)
    with pytest.raises(StateError, match=f"x.json is damaged: .*({why}).*; it was moved to x.json.damaged"):
        read_json(path)
    assert read_json(path) is None
    assert (tmp_path / "x.json.damaged").read_bytes() == content


def test_a_directory_in_place_of_a_file(tmp_path: Path) -> None:
    with pytest.raises(StateError, match="cannot be read: Is a directory"):
        read_json(tmp_path)


@pytest.mark.invariant
def test_an_older_document_is_migrated_and_a_newer_one_left_alone(tmp_path: Path) -> None:
    path = tmp_path / "x.json"
    steps = [lambda old: {"schema": 2, "b": old["a"]}, lambda old: {"schema": 3, "c": old["b"]}]
    for document, found in (
        ({"a": 1}, 1),
        ({"schema": 1, "a": 2}, 2),
        ({"schema": 2, "b": 3}, 3),
        ({"schema": 3, "c": 4}, 4),
    ):
        path.write_text(json.dumps(document))
        assert read_json(path, steps) == {"schema": 3, "c": found}
    for text in ('{"schema": 4, "d": 5}', ' {\n  "schema" : 4,\n "d": 5}'):
        path.write_text(text)
        for act in (
            lambda: read_json(path, steps),
            lambda: write_json(path, {"schema": 3, "c": 6}),
            lambda: write_json(path, {}),
        ):
            with pytest.raises(NewerFormatError, match="written by a newer gridtui; upgrade"):
                act()
        assert path.read_text() == text
    write_json(path, {"schema": 4, "d": 6})
    assert read_json(path, [*steps, dict])["d"] == 6
