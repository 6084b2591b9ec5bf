"""Fetched outputs, files that remain on nodes, and the messages about both."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from gridtui.errors import SshError, UsageError
from gridtui.jobs import engines
from gridtui.jobs.dispatch import dispatcher
from gridtui.jobs.dispatch import fetch as publisher
from gridtui.jobs.jobs import Jobs
from gridtui.jobs.model import Attempt, Input, JobId, Spec, UnfetchedFiles
from gridtui.jobs.queue import Queue, transitions
from gridtui.jobs.system.access import JobAccess
from tests.jobs.engines.memory import MemoryEngine, World

from ..fake_fleet import FakeFleet


@pytest.fixture
async def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[World]:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(dispatcher, "TICK", 0.02)
    monkeypatch.setattr(JobAccess, "POLL_INTERVAL", 0.02)
    monkeypatch.setattr(transitions, "retry_delay", lambda tries: 0.0)
    world = World(tmp_path / "world", ["n1"])
    monkeypatch.setattr(engines, "create_engine", lambda *_: MemoryEngine(world))
    yield world
    await world.close()


@pytest.fixture
def here(nodes: World) -> Iterator[Jobs]:
    with contextlib.closing(Jobs(FakeFleet(["n1"]).with_jobs(engine="memory"))) as here:
        yield here


def empty(nodes: World) -> bool:
    machine = nodes.machines["n1"]
    return not machine.spool and not machine.kept


async def run(here: Jobs, spec: Spec) -> Attempt:
    """The last attempt of a job that has ended."""
    number = await here.submit(spec)
    await here.wait([JobId(number)])
    return here.show(JobId(number)).attempts[-1]


@pytest.mark.parametrize(
    ("command", "outputs", "why"),
    [
        (
            "touch result.json log.txt a b c",
            ["reslt.json"],
            "no file matches reslt.json; the job left a, b, c and 2 more on n1",
        ),
        (
            "touch a b",
            ["a", "x*", "y"],
            "no file matches x*, y; the job left b on n1",
        ),
        ("true", ["x"], "no file matches x"),
        ("touch x; exit 3", ["y"], "exit status 3"),
        ("touch x", ["x"], ""),
    ],
)
async def test_a_job_without_its_outputs_has_not_succeeded(
    here: Jobs, command: str, outputs: Sequence[str], why: str, tmp_path: Path
) -> None:
    found = await run(here, Spec(command, outputs=tuple(outputs), into=str(tmp_path / "into")))
    assert found.why == why
    assert here.show(found.key.id).job.state == ("failed" if why else "succeeded")


async def test_a_missing_output_is_not_retried(here: Jobs) -> None:
    found = await run(here, Spec("touch a", outputs=("b",), retries=3))
    assert found.key.attempt == 1 and here.show(found.key.id).job.state == "failed"


async def test_an_output_that_cannot_be_fetched(here: Jobs, monkeypatch: pytest.MonkeyPatch) -> None:
    """The ssh engine skips pipes, and links outside the job's directory."""

    async def fetch(*_: object) -> Sequence[str]:
        return ()

    monkeypatch.setattr(MemoryEngine, "fetch", fetch)
    assert (await run(here, Spec("touch a", outputs=("a",)))).why == (
        "a matches only special files or links outside the job's directory; the job left a on n1"
    )


async def test_a_remaining_file_that_cannot_be_fetched(
    here: Jobs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fetch(*what: Any) -> Sequence[str]:
        await asyncio.to_thread(what[4].mkdir, parents=True)  # as the ssh engine does
        return ()

    found = await run(here, Spec("touch a"))
    monkeypatch.setattr(MemoryEngine, "fetch", fetch)
    [one] = await here.fetch([found.key.id], into=str(tmp_path / "into"))
    assert str(one.error) == (
        "cannot fetch a from n1: removed there, or only special files or links outside the job's directory"
    )
    [one] = await here.fetch([found.key.id], outputs=["b"], into=str(tmp_path / "into"))
    assert str(one.error) == "no file matches b; n1 has a"
    assert one.remaining == found.kept and not list((tmp_path / "into").iterdir())


async def test_a_job_that_leaves_nothing_costs_no_message(
    here: Jobs, nodes: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[object] = []
    monkeypatch.setattr(MemoryEngine, "files", lambda *what: asked.append(what))
    (tmp_path / "in").touch()
    inputs = (Input(str(tmp_path / "in"), "in"),)
    for spec in (Spec("echo hi"), Spec("touch x", inputs=inputs, outputs=("x",), into=str(tmp_path / "into"))):
        assert (await run(here, spec)).kept is None
    assert not asked and empty(nodes)


async def test_files_stay_until_they_are_fetched_or_discarded(
    here: Jobs, nodes: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    found = await run(here, Spec("mkdir d; echo new > a; echo b > d/b; ln -s a l; exit 3", retries=1))
    assert found.kept == UnfetchedFiles(("a", "d/b", "l"), 3, 10)
    (tmp_path / "job-1").mkdir()
    (tmp_path / "job-1" / "a").write_text("mine\n")
    id = found.key.id
    [part, old] = await here.fetch([id], outputs=["d/*"])
    assert part.remaining == UnfetchedFiles(("a", "l"), 2) and part.error is None
    assert old.remaining == UnfetchedFiles(("a", "l"), 2), "identical files are not renamed"
    [whole, old] = await here.fetch([JobId(1), id])
    assert whole.fetched and whole.fetched.names == ("a-1", "l") and whole.remaining is None
    assert whole.fetched.note == "a renamed to a-1: the name was taken"
    folder = tmp_path / "job-1"
    assert {path.name: path.read_text() for path in folder.iterdir() if path.is_file()} == {
        "a": "mine\n",
        "a-1": "new\n",
        "l": "new\n",
    }
    assert (folder / "d" / "b").read_text() == "b\n"
    assert empty(nodes) and not any(one.kept for one in here.show(id).attempts)
    assert await here.fetch([id]) == []
    found = await run(here, Spec("touch x"))
    [gone] = await here.discard([found.key.id])
    assert gone.error is None and empty(nodes)
    assert not any(name.name.startswith(".") for name in folder.iterdir())


async def test_more_files_than_listed_names(here: Jobs, nodes: World, tmp_path: Path) -> None:
    (tmp_path / "in").write_text("sent\n")
    spec = Spec("touch $(seq 10 39) 7 8 .h", inputs=(Input(str(tmp_path / "in"), "in"),), outputs=("[1-3]?",))
    found = await run(here, spec)
    assert found.kept == UnfetchedFiles((".h",), 3)
    into = tmp_path / "into"
    [part] = await here.fetch([found.key.id], outputs=["7"], into=str(into))
    assert part.remaining == UnfetchedFiles((".h",), 3), "the file may not be among the counted ones"
    [rest] = await here.fetch([found.key.id], into=str(into))
    assert rest.remaining is None and empty(nodes)
    assert {"7", "8", ".h"} <= {path.name for path in into.iterdir()}


async def test_new_files_in_an_input_directory_are_outputs(here: Jobs, nodes: World, tmp_path: Path) -> None:
    """With more files than listed names."""
    (tmp_path / "in").write_text("sent\n")
    spec = Spec(
        "rm in; mkdir in; touch in/$(seq -s ' in/' 10 39)",
        inputs=(Input(str(tmp_path / "in"), "in"),),
        into=str(tmp_path / "into"),
    )
    assert (await run(here, replace(spec, outputs=("in/*",)))).kept is None
    found = await run(here, spec)
    assert found.kept and found.kept.files == 30
    [whole] = await here.fetch([found.key.id])
    assert whole.remaining is None and empty(nodes)


async def test_changed_inputs_are_fetched(here: Jobs, nodes: World, tmp_path: Path) -> None:
    """With more files than listed names, some of unchanged size."""
    inputs = []
    for number in range(10, 40):
        (tmp_path / f"in{number}").write_text("sent\n")
        inputs.append(Input(str(tmp_path / f"in{number}"), f"in{number}"))
    command = "for each in in1* in2*; do echo SENT > $each; done; for each in in3?; do echo more >> $each; done"
    spec = Spec(command, inputs=tuple(inputs), into=str(tmp_path / "into"))
    assert (await run(here, replace(spec, outputs=("in*",)))).kept is None
    found = await run(here, spec)
    assert found.kept and found.kept.files == 30
    [whole] = await here.fetch([found.key.id])
    assert whole.remaining is None and empty(nodes)


async def test_an_unreachable_node_keeps_its_files(here: Jobs, nodes: World, tmp_path: Path) -> None:
    found = await run(here, Spec("touch x"))
    nodes.machines["n1"].reachable = False
    for results in (await here.fetch([found.key.id], into=str(tmp_path / "into")), await here.discard([found.key.id])):
        [one] = results
        assert isinstance(one.error, SshError) and one.remaining == found.kept
    assert here.show(found.key.id).attempts[0].kept == found.kept
    nodes.machines["n1"].reachable = True
    nodes.machines["n1"].kept.clear()  # the node needed the space
    [one] = await here.fetch([found.key.id])
    assert str(one.error) == "n1 no longer has the files of job 1"
    assert not here.show(found.key.id).attempts[0].kept


async def test_elements_of_an_array_keep_their_files_apart(here: Jobs, tmp_path: Path) -> None:
    into = tmp_path / "all"
    into.mkdir()
    (into / "out.txt").write_text("of an earlier submission")
    command = f"""
        mkdir own; echo $GRIDTUI_INDEX | tee out.txt own/$GRIDTUI_INDEX
        [ $GRIDTUI_INDEX != 2 ] || ! mkdir {tmp_path}/tried
    """
    spec = Spec(command, outputs=("*.txt", "own/*"), into=str(into), retries=1)
    number = await here.submit(spec, array=range(1, 5))
    for job in await here.wait([JobId(number)]):
        assert (job.state, job.why) == ("succeeded", "")
    texts = {str(path.relative_to(into)): path.read_text() for path in into.rglob("*") if path.is_file()}
    [first] = {index for index in range(1, 5) if f"out-{number}.{index}.txt" not in texts}
    assert texts == {
        ".gridtui/.gitignore": "*\n",
        f".gridtui/replaced/{number}.{first}/out.txt": "of an earlier submission",
        "out.txt": f"{first}\n",
        **{f"out-{number}.{index}.txt": f"{index}\n" for index in range(1, 5) if index != first},
        **{f"own/{index}": f"{index}\n" for index in range(1, 5)},
    }
    notes = {str(one.key.id): one.why for one in here.leftovers([JobId(number)]) if one.exit == 0}
    assert first == 2 or notes.pop(f"{number}.{first}").startswith("moved the previous out.txt to ")
    assert notes == {
        f"{number}.{index}": f"out.txt renamed to out-{number}.{index}.txt: the name was taken"
        for index in range(1, 5)
        if index != first
    }


async def test_an_invalid_directory_does_not_block_other_jobs(
    here: Jobs, nodes: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Submitted directly to the queue, without validation."""
    monkeypatch.setattr(publisher, "RETRY_DELAY", 0.01)
    with Queue.open() as queue:
        number = queue.submit(Spec("touch a", outputs=("a",), into="/r/{no}"))
        other = queue.submit(Spec("echo hi", log="/r/{no}"))
    bad, good = await here.wait([JobId(number), JobId(other)])
    assert (bad.state, good.state) == ("failed", "succeeded")
    assert "unknown placeholder {no}" in bad.why
    assert nodes.machines["n1"].kept


async def test_conflicting_outputs_are_rejected(here: Jobs) -> None:
    spec = Spec("true", outputs=("*", "a.txt"), into="/r")
    with pytest.raises(UsageError) as caught:
        await here.submit(spec, array=[1, 2])
    assert str(caught.value) == (
        "all 2 jobs would write a.txt to /r; use one directory per job: --into '/r/{index}';"
        " or write a.txt/ if it is a directory"
    )
    await here.submit(spec, array=[1])
    await here.submit(replace(spec, into="/r/{id}"), array=[1, 2])
    await here.submit(replace(spec, outputs=("*", "a", "a.txt/")), each=["x", "y"])


async def test_the_log_is_copied_to_the_requested_file(
    here: Jobs, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    await here.submit(Spec("[ $GRIDTUI_INDEX = 1 ] || echo hi", log="logs/{index}.txt"), array=[1, 2])
    await here.wait()
    assert [(tmp_path / "logs" / f"{index}.txt").read_text() for index in (1, 2)] == ["", "hi\n"]
    assert len(list((tmp_path / "logs").iterdir())) == 2
    await here.submit(Spec("echo $GRIDTUI_INDEX", log="all.log"), array=[1, 2])
    await here.wait()
    assert [(tmp_path / f"all-2.{index}.log").read_text() for index in (1, 2)] == ["1\n", "2\n"]
    found = await run(here, Spec("echo hi", log="logs/1.txt/x"))
    assert here.show(found.key.id).job.state == "succeeded"
