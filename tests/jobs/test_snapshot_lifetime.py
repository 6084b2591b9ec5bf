"""How long a snapshot of inputs is stored."""

from __future__ import annotations

import json
import math
from pathlib import Path

import pytest

from gridtui.cli.main import main
from gridtui.errors import InputError
from gridtui.jobs.jobs import Jobs
from gridtui.jobs.model import Idle, Input, JobId, Spec
from gridtui.jobs.queue import Queue
from gridtui.jobs.staging import snapshots
from tests.jobs.engines.memory import World

from .fake_fleet import FakeFleet
from .test_jobs import _quick, fleet, here, world

__all__ = ["_quick", "fleet", "here", "world"]


async def test_a_retryable_job_keeps_its_inputs(
    here: Jobs, fleet: FakeFleet, world: World, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "in").write_text("in")
    inputs = (Input(str(tmp_path / "in"), "in"),)
    number = await here.submit(Spec(f"[ -e {tmp_path}/go ]", inputs=inputs))
    assert await here.submit(Spec("true", inputs=inputs, late_inputs=True)) == number + 1
    snapshot = here.show(JobId(number)).spec.snapshot
    with Queue.open() as queue:
        assert queue.specs.list_snapshots() == {snapshot: True}
        await here.wait()
        assert queue.specs.list_snapshots() == {snapshot: True}, "it failed"
        (tmp_path / "go").touch()
        here.retry([JobId(number)])
        await here.wait()
        assert queue.specs.list_snapshots() == {snapshot: False}
    main(["job", "show", str(number), "--json"])
    (shown,) = json.loads(capsys.readouterr().out)["inputs"]
    assert (shown["name"], shown["size"], len(shown["sha256"])) == ("in", 2, 64)


async def test_a_specification_may_contain_infinity(here: Jobs, tmp_path: Path) -> None:
    """Python writes `Infinity`, which SQLite rejects as malformed JSON."""
    (tmp_path / "in").write_text("in")
    inputs = (Input(str(tmp_path / "in"), "in"),)
    number = await here.submit(Spec("true", inputs=inputs, idle=Idle(load=math.inf)))
    with Queue.open() as queue:
        assert queue.specs.list_snapshots() == {here.show(JobId(number)).spec.snapshot: True}


async def test_nothing_is_submitted_without_its_inputs(here: Jobs, tmp_path: Path) -> None:
    (tmp_path / "folder").mkdir()
    (tmp_path / "folder" / "link").symlink_to("/nowhere/at/all")
    with pytest.raises(InputError, match="is a link to a missing file"):
        await here.submit(Spec("true", inputs=(Input(str(tmp_path / "folder"), "in"),)))
    assert here.list() == []


async def test_the_dispatcher_removes_unused_snapshots(here: Jobs, world: World, tmp_path: Path) -> None:
    (tmp_path / "in").write_text("in")
    number = await here.submit(Spec("true", inputs=(Input(str(tmp_path / "in"), "in"),)))
    await here.wait()
    source = Path(*snapshots.load(here.show(JobId(number)).spec.snapshot)[1].values())
    await here.submit(Spec(f"while [ -e {source} ]; do sleep 0.02; done"))
    await here.wait()
