"""Results survive a misspelt pattern, a missing pattern, and name conflicts within an array."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from gridtui import Fleet
from gridtui.jobs import JobId, JobState, Spec

from .lab import Lab


@pytest.mark.invariant
@pytest.mark.timeout(120)
async def test_no_result_is_lost(lab: Lab, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    slots = tmp_path / "slots.yaml"
    slots.write_text("lab:\n  vars:\n    gridtui_slots: 8\n")  # the nodes' load is the host's
    into = tmp_path / "into"
    shared = tmp_path / "all"
    async with Fleet.open([lab.inventory, slots]) as fleet:
        misspelt = Spec("echo 42 > result.json", outputs=("reslt.json",), into=str(into), where="node1", retries=3)
        array = Spec("mkdir run; echo $GRIDTUI_INDEX | tee out.txt run/x", outputs=("*.txt", "r*"), into=str(shared))
        first = await fleet.submit(misspelt)
        second = await fleet.submit(Spec("mkdir out; echo 42 > out/result; echo said"))
        third = await fleet.submit(array, array=range(1, 5))
        async with asyncio.timeout(90):
            failed, *others = await fleet.jobs.wait()

        assert (failed.state, failed.attempt) == (JobState.FAILED, 1), "a retry would not help"
        assert failed.why == "no file matches reslt.json; the job left result.json on node1"
        assert {job.state for job in others} == {JobState.SUCCEEDED}
        assert [str(one.key.id) for one in fleet.jobs.leftovers([JobId(first), JobId(second)])] == ["1", "2"]
        assert not [one.error for one in await fleet.jobs.fetch([JobId(first), JobId(second)]) if one.error]
        assert (into / "result.json").read_text() == "42\n"
        assert (tmp_path / "job-2" / "out" / "result").read_text() == "42\n"
        assert b"".join([piece async for piece in fleet.jobs.logs(JobId(second))]) == b"said\n"
        assert await fleet.jobs.fetch([JobId(first), JobId(second), JobId(third)]) == []

    found = {str(path.relative_to(shared)): path.read_text() for path in shared.rglob("*") if path.is_file()}
    assert sorted(found.values()) == sorted(f"{index}\n" for index in range(1, 5) for _ in range(2))
    assert {"out.txt", "run/x"} < found.keys()
    for index in range(1, 5):
        assert (
            found.get(f"out-3.{index}.txt", f"{index}\n") == found.get(f"run-3.{index}/x", f"{index}\n") == f"{index}\n"
        )
