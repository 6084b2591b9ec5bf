"""Files that a job leaves: counted at its end, retained, and removed when the node needs space."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from gridtui.jobs.model import AttemptKey, Cause, JobId, Needs, Phase
from gridtui.jobs.runner import RunnerClient
from gridtui.ssh.local import LocalConnection
from tests.waiting import async_until

from .builders import LAUNCHER, QUEUE, build_request
from .conftest import run

INPUTS = "mkdir work/in && echo one >work/in/a && echo two >'work/in/b c' && ln -s a work/in/link"
DAY = 86400.0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "inputs", "names"),
    [
        ("true", "", []),
        ("mkdir -p a/b; cd a; touch ../c; rm ../c", "", []),
        ("echo 12345 >out; mkdir d; echo 1 >d/.hidden", "", ["d/.hidden", "out"]),
        ("echo >..odd", "", ["..odd"]),
        ("ln -s nowhere link", "", ["link"]),
        ("cat in/*", INPUTS, []),
        ("echo more >>'in/b c'; echo new >new", INPUTS, ["in/b c", "new"]),
        # As archives do it: a file that is older than the job.
        ("touch -t 200001010000 new; rm in/a", INPUTS, ["new"]),
    ],
)
async def test_remaining_files_are_counted(
    runner: RunnerClient, shell: str, command: str, inputs: str, names: list[str]
) -> None:
    # A node's /bin/sh and its stat date files alike: to the second where they are busybox's.
    report = await run(runner, build_request(command), LAUNCHER.replace("/bin/sh", shell), inputs)
    _, left = await runner.list_files(report.key)
    assert (report.files, sorted(left.names), left.files) == (len(names), names, len(names))


async def test_names_may_hold_anything(runner: RunnerClient) -> None:
    report = await run(
        runner, build_request("echo x >\"$(printf 'a\\nb \\033[2J')\"; for n in 1 2 3 4; do echo x >$n; done")
    )
    _, left = await runner.list_files(report.key)
    assert (left.files, left.bytes) == (5, 10)
    assert [name for name in left.names if len(name) > 1] == ["a·b ·[2J"]


async def test_the_list_of_names_is_truncated(runner: RunnerClient) -> None:
    report = await run(runner, build_request("i=0; while [ $i -lt 90 ]; do : >$i; i=$((i+1)); done"))
    _, left = await runner.list_files(report.key)
    assert (report.files, left.files, len(left.names)) == (90, 90, 20)
    long = "x" * 200
    report = await run(runner, build_request(f"i=0; while [ $i -lt 30 ]; do : >{long}$i; i=$((i+1)); done"))
    _, left = await runner.list_files(report.key)
    assert left.files == 30 and 10 < len(left.names) < 20 and {len(name) for name in left.names} <= {201, 202}


async def test_keep_retains_only_the_files(runner: RunnerClient, home: Path) -> None:
    wanted = build_request("echo 1 >result; echo 2 >$GRIDTUI_NUMBER; mkdir sub; chmod 0 sub")
    report = await run(runner, wanted)
    runs = build_request("exec sleep 1000")
    await runner.start(runs, LAUNCHER)
    for _ in range(2):  # repeated, as after a lost reply
        await runner.keep([report.key, runs.key])
    assert [(one.key, one.phase) for one in await runner.poll()] == [(runs.key, Phase.RUNNING)]
    assert [one.phase for one in await runner.poll([report.key])] == [Phase.UNKNOWN]
    folder, left = await runner.list_files(report.key)
    assert folder == str(home / "kept" / str(report.key) / "work")
    assert (Path(folder) / "result").read_text() == "1\n" and left.files == 2
    await async_until(lambda: sorted(os.listdir(home / "kept" / str(report.key))) == ["report", "work"])
    await runner.remove([report.key, runs.key])
    await async_until(lambda: not os.listdir(home / "kept") and not os.listdir(home / "spool"))
    assert (await runner.list_files(report.key))[0] == ""


def keep(home: Path, number: int, days: float, size: int) -> Path:
    """Create retained files of this age and size."""
    folder = home / "kept" / str(AttemptKey(QUEUE, JobId(number), 1))
    (folder / "work").mkdir(parents=True)
    (folder / "report").write_text(f"exit=0 cause=exit files=1 bytes=1 disk={size} why= disk=9\n.\n")
    os.utime(folder, (time.time() - days * DAY,) * 2)
    return folder


async def tidied(home: Path, connection: LocalConnection, shell: str) -> list[int]:
    """Trigger pruning and return the remaining job numbers."""
    (home / "yielding").unlink(missing_ok=True)
    runner = await RunnerClient.open(connection, "here", queue=QUEUE, shell=shell)
    await runner.beat()
    await async_until((home / "yielding").exists)
    await runner.close()
    return sorted(int(name.split(".")[1]) for name in os.listdir(home / "kept"))


@pytest.mark.slow
async def test_files_are_pruned_by_age_and_size(home: Path, connection: LocalConnection, shell: str) -> None:
    for number, days in enumerate((9.0, 7.5, 6.5, 3.0), 1):
        keep(home, number, days, 1 << 30)
    assert await tidied(home, connection, shell) == [3, 4]
    keep(home, 5, 2.0, 8 << 30)
    assert await tidied(home, connection, shell) == [4, 5]
    keep(home, 6, 0.5, 20 << 30)
    assert await tidied(home, connection, shell) == [6], "the newest stays for a day, whatever its size"
    os.utime(home / "kept" / str(AttemptKey(QUEUE, JobId(6), 1)), (time.time() - 1.5 * DAY,) * 2)
    assert await tidied(home, connection, shell) == []


async def test_an_interrupted_keep_is_completed(home: Path, connection: LocalConnection, shell: str) -> None:
    folder = keep(home, 1, 0.1, 1)
    (folder / "tmp" / "deep").mkdir(parents=True)
    (folder / "keeper").write_text("1 1 1 x plain\n")
    assert await tidied(home, connection, shell) == [1]
    assert sorted(os.listdir(folder)) == ["report", "work"]


async def test_files_are_removed_when_a_job_needs_space(runner: RunnerClient, home: Path) -> None:
    """Only where that helps, the oldest first, and they are offered as free."""
    free = runner.greeting.free
    assert free is not None
    for number, days in enumerate((3.0, 2.0, 1.5, 0.5), 1):
        keep(home, number, days, 2 << 30)
    asked = await runner.start(build_request(needs=Needs(disk=1 << 60)), LAUNCHER)
    assert (asked.cause, len(os.listdir(home / "kept"))) == (Cause.REFUSED, 4)
    assert (await runner.beat()).free == pytest.approx(free + (6 << 30), abs=1 << 30)
    await runner.start(build_request(needs=Needs(disk=free + (3 << 30))), LAUNCHER)
    assert sorted(int(name.split(".")[1]) for name in os.listdir(home / "kept")) == [3, 4]
