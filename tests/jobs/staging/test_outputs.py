"""Output placeholders, and moving untrusted files into place."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

import pytest

from gridtui.errors import UsageError
from gridtui.jobs.model import JobId
from gridtui.jobs.staging.outputs import (
    MAX_ERRORS,
    PlacedOutputs,
    check_placeholders,
    expand_placeholders,
    place_outputs,
    resolve_conflicts,
)
from gridtui.jobs.staging.patterns import parse_patterns


@pytest.mark.parametrize(
    ("into", "id", "name", "path"),
    [
        ("/r/{id}", JobId(12, 7), "n", "/r/12.7"),
        ("/r/{id}", JobId(12), "n", "/r/12"),
        ("/r/{number}/{index}", JobId(12, 7), "n", "/r/12/7"),
        ("/r/{number}/{index}", JobId(12), "n", "/r/12"),
        ("/r/{name}", JobId(1), "render", "/r/render"),
        ("/r/{name}", JobId(1), "../../etc", "/r/..∕..∕etc"),
        ("/r/{name}", JobId(1), "..", "/r/_.."),
        ("/r/{name}", JobId(1), "", "/r/1"),
        ("/r/{name}", JobId(1), "{index}", "/r/{index}"),
        ("/r", JobId(1), "x", "/r"),
    ],
)
def test_placeholders(into: str, id: JobId, name: str, path: str) -> None:
    assert expand_placeholders(into, id, name) == Path(path)


@pytest.mark.parametrize("into", ["/r/{what}", "/r/{}", "/r/{id }"])
def test_unknown_placeholders(into: str) -> None:
    with pytest.raises(UsageError, match="unknown placeholder"):
        check_placeholders(into)


def settled(tmp_path: Path, *names: str) -> PlacedOutputs:
    return place_outputs(tmp_path / "arrived", tmp_path / "into", [os.fsencode(name) for name in names])


@pytest.fixture
def arrived(tmp_path: Path) -> Path:
    made = tmp_path / "arrived"
    made.mkdir()
    return made


def test_into_place(tmp_path: Path, arrived: Path) -> None:
    (arrived / "d" / "empty").mkdir(parents=True)
    (arrived / "d" / "x").write_text("x")
    (arrived / "d" / "x").chmod(0o6711)
    (arrived / "d" / "l").symlink_to("x")
    (tmp_path / "into").mkdir()
    (tmp_path / "into" / "d").mkdir()
    (tmp_path / "into" / "d" / "x").write_text("old")
    (tmp_path / "into" / "d" / "mine").write_text("mine")
    fetched = settled(tmp_path, "d", "d/x", "d/l", "d/empty")
    assert fetched == PlacedOutputs(("d/empty/", "d/l", "d/x"), (), (), 1, True)
    into = tmp_path / "into" / "d"
    assert (into / "x").read_text() == "x"
    assert os.stat(into / "x").st_mode & 0o7777 == 0o711
    assert os.readlink(into / "l") == "x"
    assert (into / "empty").is_dir()
    assert (into / "mine").read_text() == "mine"


def test_unrequested_files_are_ignored(tmp_path: Path, arrived: Path) -> None:
    (arrived / "a").write_text("a")
    (arrived / ".a.Xy12Zq").write_text("half")
    (arrived / ".gridtui-partial").mkdir()
    (arrived / ".gridtui-partial" / "b").write_text("half")
    fetched = settled(tmp_path, "a", "b")
    assert (fetched.names, fetched.missing) == (("a",), (b"b",))
    assert os.listdir(tmp_path / "into") == ["a"]


@pytest.mark.parametrize("target", ["/etc/passwd", "../../x", "..", "d/../../.."])
def test_links_that_lead_out(tmp_path: Path, arrived: Path, target: str) -> None:
    (arrived / "l").symlink_to(target)
    fetched = settled(tmp_path, "l")
    assert fetched.names == ()
    assert "points outside" in fetched.errors[0]
    assert fetched.ok, "another try would not change it"
    assert not os.listdir(tmp_path / "into")


def test_nothing_goes_through_a_link(tmp_path: Path, arrived: Path) -> None:
    """Neither a received link nor an existing one."""
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    (elsewhere / "x").write_text("mine")
    (tmp_path / "into").mkdir()
    (tmp_path / "into" / "d").symlink_to(elsewhere)
    (arrived / "d").mkdir()
    (arrived / "d" / "x").write_text("theirs")
    fetched = settled(tmp_path, "d/x")
    assert fetched.names == ()
    assert "the name is in use" in fetched.errors[0]
    assert (elsewhere / "x").read_text() == "mine"
    (arrived / "e").symlink_to(elsewhere)
    fetched = settled(tmp_path, "e/x")
    assert "expected a directory, found a link" in fetched.errors[0]
    assert (elsewhere / "x").read_text() == "mine"


def test_a_link_is_replaced_and_not_written_through(tmp_path: Path, arrived: Path) -> None:
    (tmp_path / "into").mkdir()
    (tmp_path / "precious").write_text("mine")
    (tmp_path / "into" / "x").symlink_to(tmp_path / "precious")
    (arrived / "x").write_text("theirs")
    assert settled(tmp_path, "x").names == ("x",)
    assert (tmp_path / "precious").read_text() == "mine"
    assert not (tmp_path / "into" / "x").is_symlink()


def test_a_folder_is_not_replaced_by_a_file_nor_a_file_by_a_folder(tmp_path: Path, arrived: Path) -> None:
    (tmp_path / "into" / "d").mkdir(parents=True)
    (tmp_path / "into" / "f").write_text("mine")
    (arrived / "d").write_text("file")
    (arrived / "f").mkdir()
    (arrived / "f" / "x").write_text("x")
    (arrived / "good").write_text("good")
    fetched = settled(tmp_path, "d", "f/x", "good")
    assert fetched.names == ("good",)
    assert len(fetched.errors) == 2
    assert not fetched.ok
    assert (tmp_path / "into" / "f").read_text() == "mine"


def test_a_pipe_that_arrived(tmp_path: Path, arrived: Path) -> None:
    os.mkfifo(arrived / "p")
    assert settled(tmp_path, "p").errors == ("p: not a file, directory or link",)


def test_errors_are_bounded_and_sanitised(tmp_path: Path, arrived: Path) -> None:
    names = [f"\x1b[2J{number}" for number in range(MAX_ERRORS + 50)]
    for name in names:
        (arrived / name).symlink_to("/")
    fetched = settled(tmp_path, *names)
    assert len(fetched.errors) == MAX_ERRORS
    assert not any("\x1b" in line for line in fetched.errors)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("a" * 251 + ".txt", "a" * 249 + "-7.txt"),
        ("ä" * 127, "ä" * 126 + "-7"),
        ("a" * 253 + "-7", "a" * 251 + "-7-7"),
        ("a." + "b" * 253, "-7." + "b" * 252),
    ],
    ids=["extension", "whole characters", "same as before", "long extension"],
)
def test_a_new_name_is_not_too_long(name, expected):
    path = os.fsencode(f"out/{name}")

    def taken(places):
        return [path] if places[path] == path else []

    assert resolve_conflicts([path], (), "7", taken) == {path: os.fsencode(f"out/{expected}")}


def test_conflicting_names_are_renamed(tmp_path: Path, arrived: Path) -> None:
    """An output directory is renamed as a whole, and links follow their targets."""
    (arrived / "run" / "sub").mkdir(parents=True)
    (arrived / "logs").mkdir()
    links = {"last": "a.txt", "run/back": "../a.txt", "run/beside": "sub/x", "run/l": "../logs/b"}
    files = ["a.txt", "a-7.txt", "run/sub/x", "logs/b", ".rc"]
    for name in files:
        (arrived / name).write_text(name)
    for name, target in links.items():
        (arrived / name).symlink_to(target)
    theirs = {b"a.txt", b"a-7.txt", b"run/sub/x", b"logs/b", b".rc"}

    def taken(places: Mapping[bytes, bytes]) -> list[bytes]:
        return [name for name, place in places.items() if place in theirs]

    names = [os.fsencode(name) for name in (*files, *links)]
    called = resolve_conflicts(names, parse_patterns(["*.txt", "run", "logs/*", "last", ".rc"]), "7", taken)
    assert called == {
        b"a.txt": b"a-7-7-7.txt",
        b"a-7.txt": b"a-7-7.txt",
        b"run": b"run-7",
        b"logs/b": b"logs/b-7",
        b".rc": b".rc-7",
    }
    into = tmp_path / "into"
    found = place_outputs(arrived, into, names, called)
    assert found.ok and not found.errors and len(found.names) == len(names)
    assert {name: (into / name).read_text() for name in found.names} == {
        "a-7-7-7.txt": "a.txt",
        "a-7-7.txt": "a-7.txt",
        "run-7/sub/x": "run/sub/x",
        "logs/b-7": "logs/b",
        ".rc-7": ".rc",
        "last": "a.txt",
        "run-7/back": "a.txt",
        "run-7/beside": "run/sub/x",
        "run-7/l": "logs/b",
    }
