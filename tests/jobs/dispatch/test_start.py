"""Inputs that did not exist at submission get one snapshot when the first job can start."""

from __future__ import annotations

import errno
import hashlib
import os
from pathlib import Path
from typing import Any

import pytest

from gridtui.jobs.dispatch import start
from gridtui.jobs.model import After, AfterCondition, Input, JobId, JobState, Spec
from gridtui.jobs.queue import Queue, transitions
from gridtui.jobs.staging import snapshots
from tests.jobs.engines.memory import World
from tests.waiting import async_until

from ..fake_fleet import FakeFleet
from .test_dispatcher import _quick, dispatching, ended, grid, queue, state, world

__all__ = ["_quick", "grid", "queue", "world"]


async def test_a_job_gets_inputs_created_by_its_dependency(
    queue: Queue, world: World, grid: FakeFleet, tmp_path: Path
) -> None:
    path = tmp_path / "made"
    first = queue.submit(Spec(f"until [ -e {tmp_path}/go ]; do sleep 0.02; done; echo one > {path}"))
    inputs = (Input(str(path), "in"),)
    second = queue.submit(Spec("cat in", inputs=inputs), array=range(1, 21), after=[After(JobId(first))])
    async with dispatching(queue, world, grid):
        await async_until(lambda: state(queue, first) is JobState.RUNNING)
        assert not queue.spec(second).snapshot
        (tmp_path / "go").touch()
        await async_until(lambda: ended(queue))
    requests = [held.request for held in world.held if held.request.key.id.number == second]
    assert len(requests) == 20
    (snapshot,) = {request.spec.snapshot for request in requests}
    assert snapshot == queue.spec(second).snapshot
    assert [one.digest for one in snapshots.list_files(snapshot) or ()] == [hashlib.sha256(b"one\n").hexdigest()]


async def test_late_inputs_have_no_snapshot(queue: Queue, world: World, grid: FakeFleet, tmp_path: Path) -> None:
    (tmp_path / "in").write_text("in")
    number = queue.submit(Spec("cat in", inputs=(Input(str(tmp_path / "in"), "in"),), late_inputs=True))
    async with dispatching(queue, world, grid):
        await async_until(lambda: ended(queue))
    assert (state(queue, number), queue.spec(number).snapshot) == (JobState.SUCCEEDED, "")


async def test_a_missing_input_fails_the_jobs(queue: Queue, world: World, grid: FakeFleet, tmp_path: Path) -> None:
    number = queue.submit(Spec("cat in", inputs=(Input(str(tmp_path / "in"), "in"),)), array=range(1, 31))
    after = queue.submit(Spec("true"), after=[After(JobId(number), AfterCondition.FAILED)])
    async with dispatching(queue, world, grid):
        await async_until(lambda: ended(queue))
    jobs = queue.jobs(numbers=[number])
    assert {(job.state, job.why) for job in jobs} == {
        (JobState.FAILED, f"input {tmp_path}/in: no such file or directory")
    }
    assert state(queue, after) is JobState.SUCCEEDED
    assert not any(one.request.key.id.number == number for one in world.held), "no request was sent"


async def test_inputs_that_cannot_be_copied_for_a_while(
    queue: Queue, world: World, grid: FakeFleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object, **__: object) -> Any:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(start, "SNAPSHOT_RETRY", 0.1)
    monkeypatch.setattr(transitions, "retry_delay", lambda tries: 0.1)
    (tmp_path / "in").write_text("in")
    number = queue.submit(Spec("cat in", inputs=(Input(str(tmp_path / "in"), "in"),)))
    async with dispatching(queue, world, grid):
        with monkeypatch.context() as broken:
            broken.setattr(snapshots, "TemporaryDirectory", full)
            await async_until(lambda: "No space left on device" in queue.job(JobId(number)).why)
        await async_until(lambda: ended(queue))
    assert state(queue, number) is JobState.SUCCEEDED
