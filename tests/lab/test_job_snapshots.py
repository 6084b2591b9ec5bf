"""All jobs of a submission get the same inputs, even if the local files change while some are queued."""

from __future__ import annotations

from pathlib import Path

import pytest

from gridtui.jobs import JobState, Spec
from gridtui.jobs.model import Input

from .lab import Lab
from .test_jobs import NAMES, _own_state, dispatched, inventory

__all__ = ["_own_state", "inventory"]


@pytest.mark.timeout(90)
async def test_an_array_runs_one_version_of_its_script(lab: Lab, inventory: list[Path], tmp_path: Path) -> None:
    script = tmp_path / "run.sh"
    data = tmp_path / "data"
    script.write_text("sleep 1; echo one $(cat data/*)\n")
    data.mkdir()
    (data / "a").write_text("one\n")
    spec = Spec("sh run.sh", inputs=(Input(str(script), "run.sh"), Input(str(data), "data")))
    async with dispatched(lab, inventory) as grid:
        for name in NAMES[1:]:
            grid.jobs.drain(name)
        number = await grid.fleet.submit(spec, array=range(1, 13))
        await grid.until(lambda: grid.jobs.counts().get(JobState.RUNNING))
        grid.jobs.drain(NAMES[0])
        script.write_text("echo two\n")
        (data / "a").unlink()
        assert grid.jobs.counts().get(JobState.QUEUED), "some wait"
    async with dispatched(lab, inventory) as grid:  # another dispatcher, which has not seen the files
        for name in NAMES[1:]:
            grid.jobs.undrain(name)
        await grid.until(lambda: not grid.jobs.has_active_jobs())
        jobs = grid.jobs.list(numbers=[number])
        assert {job.state for job in jobs} == {JobState.SUCCEEDED}
        assert len({job.node for job in jobs}) > 1
        texts = {b"".join([piece async for piece in grid.jobs.logs(job.id)]) for job in jobs}
        assert texts == {b"one one\n"}
