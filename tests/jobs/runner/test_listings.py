"""The runner's lists of files are exact with any stat, and what cannot be parsed is an error."""

import os
import subprocess
from pathlib import Path

import pytest

from gridtui._base.scripts import read_stripped_script
from gridtui.errors import StagingError
from gridtui.jobs.files import running
from gridtui.jobs.model import Spec, with_checkout
from gridtui.jobs.runner.installer import list_parts
from gridtui.jobs.workspaces.changes import Changes

from .imitations import hide_printf, write_program

NAMES = ("a  b", "line\nbreak", "é\udcff", " .x", "1.0123456789 z")
TIME = 1_755_300_000_123_456_789
"""No float has this value."""
SPEC = with_checkout(Spec("true"), root="/p")


@pytest.fixture
def attempt(tmp_path):
    """A directory that serves both as that of an attempt, and as that of its workspace."""
    root = tmp_path / "attempt" / "root"
    record = root / "v/lib/python3/site-packages/a.dist-info/RECORD"
    record.parent.mkdir(parents=True)
    for path in (record, root / "v/pyvenv.cfg", *(root / name for name in NAMES)):
        path.write_text("x")
        os.utime(path, ns=(TIME, TIME))
    (root / NAMES[0]).chmod(0o4705)
    (root / "link").symlink_to("nowhere")
    os.mkfifo(root / "pipe")
    root.with_name("work").symlink_to("root")
    return root.parent


def call(folder: Path, command: str, programs: Path | None = None) -> subprocess.CompletedProcess[bytes]:
    parts = [path for path in list_parts() if path.stem in ("files", "changes", "update", "checkpoints")]
    path = f"{programs}:{os.environ['PATH']}" if programs else os.environ["PATH"]
    argv = ["sh", "-c", read_stripped_script(*parts) + command]
    return subprocess.run(argv, cwd=folder, env={"PATH": path, "LC_ALL": "C"}, capture_output=True, check=False)


def test_the_listing_has_the_exact_status_of_each_file(attempt):
    """The lines are also those that earlier releases got from GNU's stat, so their manifests stay valid."""
    expected = set()
    for path in (attempt / "root").rglob("*"):
        info = path.lstat()
        ctime, mtime = (f"{time // 10**9}.{time % 10**9:09}" for time in (info.st_ctime_ns, info.st_mtime_ns))
        name = str(path.relative_to(attempt / "root")).replace("\n", "\x1f")
        if not name.endswith(".dist-info"):
            expected.add(f"{ctime} {info.st_ino} {info.st_size} {info.st_mode:x} {mtime} ./{name}")
    assert call(attempt, "list_workspace").returncode == 0
    assert set(os.fsdecode((attempt / "listing").read_bytes()).split("\n")[:-1]) == expected


def test_inputs_are_listed_as_by_earlier_releases(attempt):
    (attempt / "root" / NAMES[0]).touch()
    info = (attempt / "root" / NAMES[0]).stat()
    time = f"{info.st_ctime_ns // 10**9}.{info.st_ctime_ns % 10**9:09}"
    assert f"{time} {info.st_ino} 1 4705 {time} ./a  b\n".encode() in call(attempt, "list_work").stdout


@pytest.mark.parametrize("line", ["what", "1,5 1 1 81a4 1,5 ./a//", "1 1 1 81a4 1 ./a"])
def test_a_listing_that_cannot_be_parsed_fails(attempt, tmp_path, line):
    write_program(tmp_path / "bin/stat", f"echo '{line}'")
    programs = hide_printf(tmp_path / "bin")
    done = call(attempt, "list_workspace", programs)
    assert done.returncode == 1 and b"unexpected output of find or stat" in done.stderr
    (attempt / "workspace").symlink_to(".")
    assert call(attempt, "remove_trees() { :; }; mkdir() { :; }; copy_results", programs).returncode == 1
    assert b"all its files count as results" in (attempt / "out").read_bytes()
    # A count of 0 would let the node delete the results.
    done = call(attempt, "count_files", programs)
    assert (done.returncode, done.stdout) == (1, b"")


def parse_changes(text: str) -> Changes:
    return Changes.parse(text.encode(), SPEC, level=None)


@pytest.mark.parametrize(
    ("printed", "nanoseconds"),
    [
        ("1755300000.123456789", TIME),
        ("1755300000.1234567", TIME - 89),
        ("1755300000.5", 1_755_300_000_500_000_000),
        ("1755300000", 1_755_300_000 * 10**9),
    ],
)
def test_a_time_may_have_fewer_decimals(printed, nanoseconds):
    changes = parse_changes(f"= {printed}\0+ 81a4 {printed} ./p/a\0")
    assert (changes.started, changes.files) == (nanoseconds, {"a": (0o100644, nanoseconds)})


def test_numbers_may_be_missing_where_the_node_could_not_read_them():
    assert parse_changes("= \0!  /gone\0") == Changes(outside=["/gone"])


@pytest.mark.parametrize(
    "text",
    ["", "= ?\0", "- ./p/a\0", "= 1\0+ 81a4 1,5 ./p/a\0", "= 1\0- ./p/a", "= 1\0- ./p/../a\0", "= 1\0@ ./p/a\0\0"],
)
def test_a_change_that_cannot_be_parsed_is_an_error(text):
    with pytest.raises(StagingError, match="cannot list the results: unexpected reply"):
        parse_changes(text)


def test_a_file_of_a_running_job_that_cannot_be_parsed_is_an_error():
    with pytest.raises(StagingError, match="unexpected reply: 1 1,5"):
        running._parse_listing("1 1.5 ./a\n1 1,5 ./b\n")
