"""Fill a job directory from the node's cache, in each shell and with a damaged cache."""

from __future__ import annotations

import io
import os
import shutil
import subprocess
import tarfile
import tempfile
import time
from pathlib import Path

import pytest

from gridtui.jobs.model import Input
from gridtui.jobs.staging.index import EMPTY_MANIFEST, pack_index
from gridtui.jobs.staging.model import (
    EXIT_MISSING,
    EXIT_UNWRITABLE,
    InputDirectory,
    InputEntry,
    InputFile,
    InputSymlink,
)

from .cache import SHELLS, Cache, hostile, looked, tree


@pytest.mark.parametrize("shell", SHELLS)
def test_everything_arrives_as_it_is(tmp_path: Path, shell: str) -> None:
    source = hostile(tmp_path / "source")
    manifest = looked(Input(str(source), "data"), Input(str(source / "plain"), "deep/er/-single"))
    cache = Cache(tmp_path / "node", shell)
    cache.hold(manifest)
    code, output, work = cache.place(manifest)
    assert (code, output) == (0, "")
    assert tree(work / "data") == tree(source)
    assert (work / "deep" / "er" / "-single").read_text() == "hello"
    assert os.stat(work / "deep").st_mode & 0o777 == 0o755
    assert {path.stat().st_nlink for path in work.rglob("*") if path.is_file() and not path.is_symlink()} == {1}


@pytest.mark.parametrize("shell", SHELLS)
def test_jobs_get_private_copies(tmp_path: Path, shell: str) -> None:
    (tmp_path / "a").write_text("before")
    manifest = looked(Input(str(tmp_path / "a"), "a"), Input(str(tmp_path / "a"), "b"))
    cache = Cache(tmp_path / "node", shell)
    cache.hold(manifest)
    _, _, first = cache.place(manifest, "1")
    (first / "a").write_text("after")
    assert (first / "b").read_text() == "before"
    code, _, second = cache.place(manifest, "2")
    assert code == 0
    assert (second / "a").read_text() == "before"


@pytest.mark.slow
@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize("how", ["changed", "shorter", "empty", "gone", "index", "no index"])
def test_a_damaged_cache_is_found_before_the_job_sees_it(tmp_path: Path, shell: str, how: str) -> None:
    (tmp_path / "a").write_text("content")
    (tmp_path / "good").write_text("good")
    manifest = looked(Input(str(tmp_path / "a"), "a"), Input(str(tmp_path / "good"), "good"))
    cache = Cache(tmp_path / "node", shell)
    cache.hold(manifest)
    (digest,) = [found for found, source in manifest.sources.items() if source.endswith("/a")]
    victim = cache.objects / (manifest.id if "index" in how else digest)
    seen = victim.stat()
    if how in ("gone", "no index"):
        victim.unlink()
    else:
        victim.chmod(0o600)
        victim.write_text({"changed": "CONTENT", "shorter": "cont", "empty": "", "index": "x"}[how])
        os.utime(victim, ns=(seen.st_atime_ns, seen.st_mtime_ns))  # silent corruption
    code, output, work = cache.place(manifest, "1")
    assert code == EXIT_MISSING
    assert ("damaged" in output) is (how not in ("gone", "no index"))
    assert not list(work.iterdir())
    assert not victim.exists(), "it has to come again"
    assert len(list(cache.objects.iterdir())) == 2, "and nothing else"
    victim.unlink(missing_ok=True)
    cache.hold(manifest)
    assert cache.place(manifest, "2")[0] == 0


@pytest.mark.parametrize("shell", SHELLS)
def test_used_objects_are_touched(tmp_path: Path, shell: str) -> None:
    (tmp_path / "a").write_text("content")
    manifest = looked(Input(str(tmp_path / "a"), "a"))
    cache = Cache(tmp_path / "node", shell)
    cache.hold(manifest)
    for found in cache.objects.iterdir():
        os.utime(found, (1, 1))
    assert cache.place(manifest)[0] == 0
    assert all(time.time() - found.stat().st_mtime < 60 for found in cache.objects.iterdir())


def test_an_empty_input_directory(tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    manifest = looked(Input(str(tmp_path / "empty"), "x"))
    cache = Cache(tmp_path / "node")
    cache.hold(manifest)
    code, output, work = cache.place(manifest)
    assert (code, output) == (0, "")
    assert [path.name for path in work.iterdir()] == ["x"]


def test_a_job_folder_that_cannot_be_written(tmp_path: Path) -> None:
    (tmp_path / "a").write_text("content")
    manifest = looked(Input(str(tmp_path / "a"), "a"))
    cache = Cache(tmp_path / "node")
    cache.hold(manifest)
    (tmp_path / "node" / "spool" / "k").mkdir(parents=True)
    (tmp_path / "node" / "spool" / "k" / "work").write_text("in the way")
    done = subprocess.run(
        ["dash", "-c", manifest.text],
        cwd=tmp_path / "node" / "spool" / "k",
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == EXIT_UNWRITABLE
    assert "cannot copy" in done.stderr


def test_missing_tar(tmp_path: Path) -> None:
    (tmp_path / "a").write_text("content")
    manifest = looked(Input(str(tmp_path / "a"), "a"))
    cache = Cache(tmp_path / "node", "busybox")
    cache.hold(manifest)
    (tmp_path / "node" / "bin" / "tar").unlink()
    code, output, _ = cache.place(manifest)
    assert (code, output) == (69, "cannot unpack the inputs: tar is not installed")


@pytest.mark.slow
@pytest.mark.parametrize("shell", SHELLS)
def test_many_files(tmp_path: Path, shell: str) -> None:
    """More than a command line holds or a loop should touch one by one, so the index is compressed."""
    source = tmp_path / "many"
    source.mkdir()
    for number in range(1500):
        (source / f"{number}-{'n' * 150}").write_text(str(number % 700))
    manifest = looked(Input(str(source), "many"))
    assert len(manifest.index) < 1500 * 512 / 4, "a header a file would be more"
    assert len(manifest.digests) == 701
    cache = Cache(tmp_path / "node", shell)
    cache.hold(manifest)
    for found in cache.objects.iterdir():
        os.utime(found, (1, 1))
    code, output, work = cache.place(manifest)
    assert (code, output) == (0, "")
    assert tree(work / "many") == tree(source)
    assert min(found.stat().st_mtime for found in cache.objects.iterdir()) > 1, "all of it was used"


def test_the_same_inputs_give_the_same_index() -> None:
    entries: list[InputEntry] = [
        InputDirectory("d", 0o755),
        InputFile("d/x", 0o644, "ab" * 32, 3),
        InputSymlink("d/l", "x"),
    ]
    assert pack_index(entries) == pack_index(entries)
    with tarfile.open(fileobj=io.BytesIO(pack_index(entries))) as archive:
        names = archive.getnames()
    assert names == ["need", "modes", "modes/0644", "tree", "tree/d", "tree/d/x", "tree/d/l"]


def test_the_empty_manifest() -> None:
    assert not EMPTY_MANIFEST
    assert (EMPTY_MANIFEST.text, EMPTY_MANIFEST.digests) == ("", {})


@pytest.mark.parametrize("shell", SHELLS)
def test_a_cache_without_hard_links(tmp_path: Path, shell: str) -> None:
    """The cache is on another file system."""
    other = Path("/dev/shm")
    if not other.is_dir() or other.stat().st_dev == tmp_path.stat().st_dev:
        pytest.skip("there is no second file system here")
    source = hostile(tmp_path / "source")
    manifest = looked(Input(str(source), "data"))
    cache = Cache(tmp_path / "node", shell)
    cache.hold(manifest)
    elsewhere = Path(tempfile.mkdtemp(dir=other))
    try:
        shutil.move(cache.objects, elsewhere / "objects")
        cache.objects.symlink_to(elsewhere / "objects")
        code, output, work = cache.place(manifest)
        assert (code, output) == (0, "")
        assert tree(work / "data") == tree(source)
    finally:
        shutil.rmtree(elsewhere)


@pytest.mark.parametrize("shell", SHELLS)
def test_a_project_keeps_its_modification_times(tmp_path, shell):
    project = hostile(tmp_path / "project")
    cache = Cache(tmp_path / "node", shell)
    names = [path.relative_to(project) for path in project.rglob("*") if path.is_file() and not path.is_symlink()]
    times = [10**18 + at * 10**9 + 5 * (shell != "busybox") for at in range(len(names))]
    for name, mtime in zip(names, times, strict=True):
        os.utime(project / name, ns=(0, mtime))
    cache.hold(manifest := looked(Input(str(project), ".")))
    status, _, work = cache.place(manifest)
    assert status == 0 and [(work / name).stat().st_mtime_ns for name in names] == times
