"""Input snapshots: content, lifetime and errors."""

from __future__ import annotations

import asyncio
import errno
import os
import random
import stat
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from gridtui.errors import InputError, StateError
from gridtui.jobs.model import After, Input, JobId, Spec
from gridtui.jobs.spec.submission import Submission
from gridtui.jobs.staging import Stage, scanner, snapshots
from gridtui.jobs.staging.scanner import DigestCache, scan_inputs
from gridtui.model import Node
from gridtui.settings import SshSettings

from .cache import hostile


@pytest.fixture(autouse=True)
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return tmp_path / "state" / "gridtui" / "jobs" / "inputs"


async def take(*paths: Path) -> str:
    inputs = tuple(Input(str(path), path.name) for path in paths)
    async with snapshots.take_snapshots([inputs]) as found:
        return found[inputs]


def contents(snapshot: str) -> dict[str, bytes]:
    """Return file contents by digest."""
    return read(snapshots.load(snapshot)[1])


def read(sources: Mapping[str, str]) -> dict[str, bytes]:
    return {digest: Path(path).read_bytes() for digest, path in sources.items()}


def left(root: Path) -> dict[str, int]:
    """Count the entries of each directory."""
    return {path.name: len(list(path.iterdir())) for path in root.iterdir() if path.is_dir()}


async def test_a_snapshot_preserves_the_content(tmp_path: Path, root: Path) -> None:
    source = hostile(tmp_path / "source")
    entries, sources = scan_inputs([Input(str(source), "source")], DigestCache())
    before = read(sources)
    snapshot = await take(source)
    for path in source.rglob("*"):
        if path.is_file() and not path.is_symlink():
            path.chmod(0o600)
            path.write_text("changed")
    found, _ = snapshots.load(snapshot)
    assert sorted(found, key=lambda one: one.name) == sorted(entries, key=lambda one: one.name)
    assert contents(snapshot) == before
    assert left(root) == {"objects": len(before), "snapshots": 1}


@pytest.mark.parametrize("size", [10, scanner.MIN_STORED_BYTES + 10])
async def test_identical_content_is_stored_once(
    tmp_path: Path, root: Path, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    def read_status(path):
        """All fields of `stat` but the access time, which reading changes."""
        status = list(path.stat())
        del status[stat.ST_ATIME]
        return status

    one = tmp_path / "one"
    other = tmp_path / "other"
    for path in (one, other):
        path.write_bytes(b"x" * size)
    first = await take(one)
    (kept,) = (root / "objects").iterdir()
    seen = read_status(kept)
    assert await take(one) == first
    assert await take(other) != first, "it has another name in the job's folder"
    assert [read_status(path) for path in (root / "objects").iterdir()] == [seen]
    monkeypatch.setattr(snapshots, "_MAX_FSYNCS", 0)
    one.write_bytes(b"y" * size)
    second = await take(one)
    assert [set(content) for content in contents(second).values()] == [{ord("y")}]
    assert [set(content) for content in contents(first).values()] == [{ord("x")}]


async def test_which_submissions_get_a_snapshot(tmp_path: Path) -> None:
    (tmp_path / "a").write_text("a")
    here, gone = (Input(str(tmp_path / name), name) for name in ("a", "not yet"))
    submissions = [
        Submission(Spec("here", inputs=(here,))),
        Submission(Spec("again", inputs=(here,), snapshot="of another submission")),
        Submission(Spec("none", snapshot="of another submission")),
        Submission(Spec("late", inputs=(here,), late_inputs=True)),
        Submission(Spec("after", inputs=(here,)), after=(After(JobId(1)),)),
        Submission(Spec("not yet", inputs=(here, gone))),
    ]
    async with snapshots.attach_snapshots(submissions) as ready:
        found = [one.spec.snapshot for one in ready]
    assert found[0] == found[1] == await take(tmp_path / "a")
    assert found[2:] == [""] * 4


async def test_unused_snapshots_are_pruned(tmp_path: Path, root: Path) -> None:
    for name in ("waits", "done", "forgotten"):
        (tmp_path / name).write_text(name)
    waits, done, _ = [await take(tmp_path / name) for name in ("waits", "done", "forgotten")]
    (root / "new-of a process that was killed").mkdir()
    inputs = (Input(str(tmp_path / "waits"), "x"),)
    needed: Mapping[str, bool] = {waits: True, done: False}
    async with snapshots.take_snapshots([inputs]):
        snapshots.prune(lambda: needed)
        assert left(root)["objects"] == 3, "not while the queue may get one"

    def locked() -> Mapping[str, bool]:
        raise StateError("the queue is locked")

    snapshots.prune(locked)
    assert left(root)["objects"] == 3
    snapshots.prune(lambda: needed)
    assert contents(waits)
    assert [one.name for one in snapshots.list_files(done) or ()] == ["done"], "for people"
    assert left(root) == {"objects": 1, "snapshots": 2}


async def test_a_submission_waits_while_others_are_removed(tmp_path: Path) -> None:
    (tmp_path / "a").write_text("a")
    snapshot = await take(tmp_path / "a")
    removing = threading.Event()
    go = threading.Event()

    def needed() -> Mapping[str, bool]:
        removing.set()
        go.wait(10)
        return {}

    pruning = asyncio.create_task(asyncio.to_thread(snapshots.prune, needed))
    await asyncio.to_thread(removing.wait, 10)
    taking = asyncio.create_task(take(tmp_path / "a"))
    await asyncio.sleep(0.1)
    assert not taking.done()
    go.set()
    assert await taking == snapshot
    await pruning
    assert list(contents(snapshot).values()) == [b"a"]


@pytest.mark.slow
async def test_concurrent_submit_and_prune(tmp_path: Path) -> None:
    """Nothing is removed that the queue knows of."""
    rng = random.Random(1)
    queue: dict[str, bool] = {}
    for number in range(5):
        (tmp_path / str(number)).write_text(str(number))
    over = False

    async def submits() -> None:
        for _ in range(30):
            inputs = tuple(Input(str(tmp_path / str(number)), str(number)) for number in rng.sample(range(5), 2))
            async with snapshots.take_snapshots([inputs]) as found:
                queue[found[inputs]] = True
            assert len(contents(found[inputs])) == 2
            if rng.random() < 0.5:
                queue.pop(rng.choice(list(queue)))

    async def removes() -> None:
        while not over:
            await asyncio.to_thread(snapshots.prune, lambda: dict(queue))

    removing = asyncio.create_task(removes())
    await asyncio.gather(submits(), submits())
    over = True
    await removing
    assert all(len(contents(snapshot)) == 2 for snapshot in queue)


async def test_a_full_disk(tmp_path: Path, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object) -> Any:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    (tmp_path / "small").write_text("small")
    (tmp_path / "more").write_bytes(bytes(scanner.MIN_STORED_BYTES))
    monkeypatch.setattr(snapshots, "read_start", full)
    with pytest.raises(StateError) as caught:
        await take(tmp_path / "small", tmp_path / "more")
    assert str(caught.value) == (
        f"{root} cannot hold a copy of the inputs: No space left on device; "
        "free some space there, or submit with --late-inputs"
    )
    assert left(root) == {"objects": 0, "snapshots": 0}, "it takes no space itself"


async def test_a_state_folder_that_cannot_be_used(tmp_path: Path, root: Path) -> None:
    (tmp_path / "a").write_text("a")
    root.parent.parent.mkdir(parents=True)
    root.parent.write_text("no folder")
    with pytest.raises(StateError, match=r"inputs/objects cannot be made: "):
        await take(tmp_path / "a")


async def test_cancelling_stops_reading(tmp_path: Path, root: Path) -> None:
    """Ctrl-C: a process ends when its threads have. Reading all of this file would take many minutes."""
    with (tmp_path / "large").open("wb") as stream:
        stream.truncate(1 << 40)
    taking = asyncio.create_task(take(tmp_path / "large"))
    await asyncio.sleep(0.2)
    taking.cancel()
    with pytest.raises(asyncio.CancelledError):
        await taking
    await asyncio.get_running_loop().shutdown_default_executor()
    assert left(root) == {"objects": 0, "snapshots": 0}


async def test_a_snapshot_that_is_gone(tmp_path: Path, root: Path) -> None:
    (tmp_path / "a").write_text("a")
    snapshot = await take(tmp_path / "a")
    (root / "snapshots" / snapshot).unlink()
    with pytest.raises(InputError, match="are no longer stored; submit the job again"):
        snapshots.load(snapshot)
    assert snapshots.list_files(snapshot) is None


@pytest.mark.needs("rsync")
async def test_to_a_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A large file is not copied, so after a change only the node's cache can provide it."""
    monkeypatch.setattr(snapshots, "MAX_COPY_BYTES", 4)
    monkeypatch.setattr(scanner, "MAX_COPY_BYTES", 4)
    small = tmp_path / "a"
    large = tmp_path / "large"
    link = tmp_path / "link"
    small.write_text("a")
    large.write_text("large")
    link.symlink_to(large)
    inputs = Input(str(small), "a"), Input(str(link), "b")
    async with snapshots.take_snapshots([inputs]) as found:
        snapshot = found[inputs]
    small.write_text("changed")
    link.unlink()
    here = Node("here", "here", local=True)
    async with Stage(SshSettings(config="none")) as stage:
        manifest = await stage.send_inputs(here, inputs, snapshot)
        assert manifest.digests.keys() == stage.get_cached_digests("here")
        large.write_text("LARGE")
        assert await stage.send_inputs(here, inputs, snapshot) == manifest, "it is cached"
    cache = tmp_path / "state" / "gridtui" / "jobs" / "cache" / "objects"
    assert {path.read_bytes() for path in cache.iterdir()} == {b"a", b"large", manifest.index}
    async with Stage(SshSettings(config="none")) as stage:  # has not listed the cache yet
        assert await stage.send_inputs(here, inputs, snapshot) == manifest
        for path in cache.iterdir():
            path.unlink()
        stage.invalidate_cache("here")
        with pytest.raises(InputError) as caught:
            await stage.send_inputs(here, inputs, snapshot)
    assert str(caught.value) == (
        f"input {large} was changed after the job was submitted (files over 64 MiB are not copied);"
        " submit the job again, or use --late-inputs"
    )


async def test_a_failed_scan_does_not_fail_the_next_one(tmp_path, monkeypatch):
    (tmp_path / "a").write_text("a")
    inputs = (Input(str(tmp_path / "a"), "a"),)
    has_started = threading.Event()
    may_fail = threading.Event()

    def fail_once(*arguments):
        if has_started.is_set():
            return scan_inputs(*arguments)
        has_started.set()
        may_fail.wait(60)
        raise InputError("a has vanished")

    monkeypatch.setattr(scanner, "scan_inputs", fail_once)
    async with Stage(SshSettings(config="none")) as stage:
        first = asyncio.create_task(stage.manifest(inputs))
        await asyncio.to_thread(has_started.wait, 60)
        second = asyncio.create_task(stage.manifest(inputs))
        await asyncio.sleep(0)  # it now waits for the first
        may_fail.set()
        with pytest.raises(InputError, match="vanished"):
            await first
        assert len((await second).entries) == 1
