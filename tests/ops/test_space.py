"""space.sh on real directories, against `du -x`."""

import os
import random
import shutil
import subprocess
from pathlib import Path

import pytest

from gridtui.ops import space
from gridtui.ops.space import SpaceReader, SpaceReport, identify_cache

NAMES = ("a", "two  blanks ", " d f", "new\nline", "-dash", "back\\slash", "*", "%s", "é", os.fsdecode(b"\xff"), "0")


def measure(path, awk="awk"):
    script = f'awk() {{ command {awk} "$@"; }}\n' + Path(space.__file__).with_suffix(".sh").read_text()
    output = subprocess.run(["sh", "-c", script, "sh", "du", path, "pip"], capture_output=True, check=True).stdout
    reader = SpaceReader(report := SpaceReport("a", str(path)), lambda: None)
    reader.feed("a", "stdout", output.split(b"\n"))
    assert reader.has_ended and not report.error
    return report, len(output)


def du(path, *options):
    return int(subprocess.run(["du", "-sx", *options, path], capture_output=True, check=True).stdout.split()[0])


@pytest.mark.parametrize(("seed", "awk"), enumerate(("awk", "mawk", "gawk", "busybox awk")))
def test_a_random_tree(tmp_path, seed, awk):
    if not shutil.which(awk.split()[0]):
        pytest.skip(f"{awk} is not installed")
    pick = random.Random(seed)
    directories = [tmp_path]
    for number in range(200):
        path = pick.choice(directories) / f"{pick.choice(NAMES)}{number}{pick.choice(NAMES)}"
        if (kind := pick.randrange(8)) < 2:
            path.mkdir()
            directories.append(path)
        elif kind == 2:
            path.symlink_to(tmp_path)
        else:
            path.write_bytes(b"x" * pick.choice((0, 1, 5000, 300_000)))
            os.truncate(path, 1 << 30) if kind == 3 else os.link(path, f"{path}.link") if kind == 4 else None
    report, _ = measure(tmp_path, awk)
    assert len(report.directories) > 3
    assert report.repeated_links == du(tmp_path, "--inodes", "--count-links") - du(tmp_path, "--inodes") > 0
    for path, directory in report.directories.items():
        assert (directory.bytes, directory.files) == (du(path, "-B1"), du(path, "--inodes"))
        assert (directory.owners, directory.file_owners) == (
            {os.getuid(): directory.bytes},
            {os.getuid(): directory.files},
        )
        assert all(entry.bytes == du(Path(path, entry.name), "-B1") for entry in directory.entries)


def test_a_large_directory_lists_its_largest_files_and_adds_up_the_rest(tmp_path):
    (directory := tmp_path / ".cache/pip").mkdir(parents=True)
    for number in range(3000):
        (directory / str(number)).write_bytes(b"x" * (1 << 20 if number % 1000 == 7 else 1))
    report, traffic = measure(tmp_path)
    listed = report.directories[str(directory)]
    assert [entry.name for entry in listed.list_entries()[:3]] == ["1007", "2007", "7"]
    assert listed.rest[1] + len(listed.entries) == 3000 and traffic < 10_000
    assert [(cache.name, cache.bytes) for cache in report.caches] == [("pip", du(directory, "-B1"))]


@pytest.mark.parametrize(
    ("path", "name"),
    [
        ("/home/ann/.cache/huggingface", "Hugging Face"),
        ("/opt/miniforge3/pkgs", "conda"),
        ("/var/lib/docker/overlay2", "Docker"),
        ("/home/ann/.local/share/docker/containers", "Docker"),
        ("/var/lib/docker", None),  # it has the volumes too
        ("/var/lib/docker.old/overlay2", None),
        ("/var/lib/containers/storage/overlay", "Podman"),
        ("/var/log/journal", "journal"),
        ("/home/ann/.local/state/gridtui", "gridtui"),
        ("/usr/lib/python3/dist-packages/pip", None),
        ("/home/ann/project/pkgs", None),
    ],
)
def test_caches(path, name):
    assert getattr(identify_cache("a", path, 1), "name", None) == name


@pytest.mark.slow
@pytest.mark.timeout(30)
def test_a_directory_that_never_stops_growing(tmp_path):
    """Only the endless part of find's output is faked."""
    (tmp_path / "spool").mkdir()
    endless = r"""find() { command find "$@"; [ "$2" != -xdev ] || yes 'new,2 8 0 f name' | tr ',\n' '\0\0'; }"""
    script = Path(space.__file__).with_suffix(".sh").read_text().replace("chase_seconds=10", "chase_seconds=0")
    words = ["timeout", "20", "sh", "-c", f"{endless}\n{script}", "sh", "du", tmp_path, "pip"]
    output = subprocess.run(words, capture_output=True, check=True).stdout
    reader = SpaceReader(report := SpaceReport("a", str(tmp_path)), lambda: None)
    reader.feed("a", "stdout", output.split(b"\n"))
    assert report.error == f"the result is partial: {tmp_path}/spool grows as fast as it is counted"
    assert report.top.files > 500


@pytest.mark.parametrize("line", ["entry 8 1 f ? a", "directory 8 x", "deleted 8 x", "system 4096 ?", "entry 1e+10 a"])
def test_a_line_that_cannot_be_parsed_is_reported(line):
    SpaceReader(report := SpaceReport("a", "/"), lambda: None).feed("a", "stdout", [line.encode()])
    assert report.error.startswith("the result is partial: unexpected reply")
