"""Start, end and report attempts in real shells."""

from __future__ import annotations

import asyncio
import os
import shlex
import time
from pathlib import Path

import pytest

from gridtui.jobs.model import Cause, Idle, Needs, Phase, SandboxLevel
from gridtui.jobs.runner import RunnerClient
from gridtui.ssh.local import LocalConnection
from tests.waiting import async_until

from .builders import LAUNCHER, QUEUE, build_request
from .conftest import ended, here, lives, run


async def happens(path: Path) -> str:
    """Wait for the job to write a file, and return its content."""
    await async_until(lambda: path.exists() and path.read_text().strip() != "")
    return path.read_text().strip()  # noqa: ASYNC240


async def test_a_job_runs_and_its_end_is_reported(runner: RunnerClient, home: Path) -> None:
    report = await run(runner, build_request("echo out; echo err >&2; pwd; exit 3"))
    work = f"{home}/spool/{report.key}/work"
    assert (report.phase, report.exit, report.cause, report.why) == (Phase.ENDED, 3, Cause.EXIT, "")
    assert report.tail == f"out\nerr\n{work}\n".encode()
    assert (report.node, report.level, report.output) == ("here", SandboxLevel.PLAIN, len(report.tail))
    assert report.elapsed is not None and report.cpu is not None
    assert await runner.poll([report.key]) == [report]
    assert runner.folder(report.key) == str(home / "spool" / str(report.key))


async def test_a_second_start_starts_nothing(runner: RunnerClient) -> None:
    wanted = build_request("echo once >>../tmp/count; cat ../tmp/count")
    first = await run(runner, wanted)
    assert await runner.start(wanted, LAUNCHER) == first
    assert first.tail == b"once\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "status"), [("exit 0", 0), ("exit 255", 255), ("kill -9 $$", 137), ("no-such-program", 127)]
)
async def test_the_exit_status_is_as_in_a_shell(runner: RunnerClient, command: str, status: int) -> None:
    report = await run(runner, build_request(command))
    assert (report.exit, report.cause) == (status, Cause.EXIT)


async def test_the_environment_is_the_jobs_own(runner: RunnerClient) -> None:
    """Covers names that the keeper uses itself, shell metacharacters, and per-element variables."""
    values = {
        "job": "a b",
        "work": "/nowhere",
        "pid": "1",
        "PATH": os.environ["PATH"],
        "Q": 'it\'s "$(echo x)"\n\\n*',
        "key": "*",
    }
    show = "; ".join(f'printf "%s\\0" "${name}"' for name in (*values, "GRIDTUI_JOB", "GRIDTUI_INDEX", "GRIDTUI_ITEM"))
    wanted = build_request(show, env=values, index=7, item="-n 'x' $y \\z ")
    report = await run(runner, wanted)
    reported = report.tail.decode().split("\0")
    assert reported == [*values.values(), str(wanted.key.id), "7", "-n 'x' $y \\z ", ""]


@pytest.mark.slow
async def test_items_of_any_length_and_kind(runner: RunnerClient) -> None:
    for item in ("x" * 5000, "two\nlines", "\t \x01\x7f\x1b[31m", "\udcff\udc80"):
        report = await run(runner, build_request('printf %s "$GRIDTUI_ITEM" | cksum', index=1, item=item))
        raw = item.encode("utf-8", "surrogateescape")
        again = await run(runner, build_request(f"printf %s {shlex.quote(item)} | cksum"))
        assert report.tail == again.tail and report.tail.split()[1] == str(len(raw)).encode()


async def test_long_commands_and_scripts(runner: RunnerClient) -> None:
    long = "x" * 9000
    report = await run(runner, build_request(f"echo {long} | wc -c\n# {long}\necho 'a\\nb'"))
    assert report.tail.split(b"\n", 1)[0].strip() == b"9001"
    script = await run(runner, build_request('#!/usr/bin/env -S awk -f\nBEGIN { print "awk"; exit 4 }'))
    assert (script.tail, script.exit) == (b"awk\n", 4)
    assert (await run(runner, build_request("#!/bin/sh -e\nfalse\necho on"))).exit == 1


@pytest.mark.slow
async def test_inputs_are_staged_first_and_may_fail(runner: RunnerClient) -> None:
    report = await run(runner, build_request("cat in.txt"), inputs="echo here >work/in.txt")
    assert report.tail == b"here\n"
    report = await run(runner, build_request("cat in.txt"), inputs="echo first >&2; echo 'nothing there' >&2; exit 66")
    assert (report.phase, report.cause, report.why, report.exit) == (Phase.ENDED, Cause.REFUSED, "nothing there", None)


@pytest.mark.slow
async def test_a_sandbox_that_breaks_is_the_nodes_fault(runner: RunnerClient) -> None:
    broken = LAUNCHER.replace('echo began >"$job/began"', "echo 'no such wall' >&2; exit 70")
    report = await run(runner, build_request(), broken)
    assert (report.cause, report.why) == (Cause.BROKEN, "no such wall")
    refused = LAUNCHER.replace('echo began >"$job/began"', 'echo "no image" >"$job/refused"; exit 69')
    report = await run(runner, build_request(), refused)
    assert (report.cause, report.why) == (Cause.REFUSED, "no image")
    starved = LAUNCHER.replace("oom() { return 1; }", "oom() { return 0; }")
    assert (await run(runner, build_request("exit 137"), starved)).cause is Cause.MEMORY


async def test_sandbox_usage_is_reported(runner: RunnerClient) -> None:
    measured = LAUNCHER.replace("usage() { :; }", "usage() { echo 'cpu 1.25'; echo 'memory 4096'; }")
    report = await run(runner, build_request(), measured)
    assert (report.cpu, report.memory) == (1.25, 4096)


@pytest.mark.slow
async def test_wall_time(runner: RunnerClient) -> None:
    report = await run(runner, build_request("trap 'echo ending; exit 9' TERM; sleep 60 & wait", needs=Needs(wall=0.5)))
    assert (report.cause, report.exit, report.tail) == (Cause.WALL, 9, b"ending\n")
    assert report.elapsed is not None and report.elapsed >= 0.5


@pytest.mark.slow
async def test_the_time_frozen_does_not_count(runner, tmp_path):
    """As with `scontrol suspend`."""
    request = build_request(f"echo x >{tmp_path}/began; sleep 60", needs=Needs(wall=3))
    await runner.start(request, LAUNCHER)
    await happens(tmp_path / "began")
    await runner.freeze([request.key], True)
    await asyncio.sleep(4.5)
    assert (await runner.poll([request.key]))[0].phase is Phase.FROZEN
    await runner.freeze([request.key], False)
    report = await ended(runner, request.key)
    assert report.cause is Cause.WALL and report.elapsed > 6.5


@pytest.mark.slow
async def test_a_job_that_ignores_sigterm_and_forks_is_killed_whole(runner: RunnerClient, home: Path) -> None:
    wanted = build_request(
        "trap '' TERM; (while :; do sleep 1; done) & echo $! >child; "
        "sleep 1000 & echo $$ >self; while :; do sleep 1; done"
    )
    await runner.start(wanted, LAUNCHER)
    work = home / "spool" / str(wanted.key) / "work"
    pids = [await happens(work / "self"), await happens(work / "child")]
    await runner.terminate([wanted.key], 1)
    report = await ended(runner, wanted.key)
    assert (report.cause, report.exit) == (Cause.CANCELLED, 137)
    assert not any(map(lives, pids))


@pytest.mark.slow
async def test_leftover_processes_are_killed(runner: RunnerClient, home: Path) -> None:
    report = await run(runner, build_request("trap '' HUP; sleep 1000 & echo $!"))
    assert (report.cause, report.exit) == (Cause.EXIT, 0) and not lives(report.tail.decode().strip())


@pytest.mark.slow
async def test_freeze_and_resume(runner: RunnerClient, home: Path) -> None:
    wanted = build_request("echo 1 >begun; until [ -e ../tmp/go ]; do sleep 0.1; done; echo done")
    await runner.start(wanted, LAUNCHER)
    spool = home / "spool" / str(wanted.key)
    await happens(spool / "work" / "begun")
    reported = runner.reports()
    await runner.freeze([wanted.key], True)
    assert (await anext(reported)).phase is Phase.FROZEN
    assert [one.phase for one in await runner.poll([wanted.key])] == [Phase.FROZEN]
    await runner.freeze([wanted.key], False)
    assert (await anext(reported)).phase is Phase.RUNNING
    (spool / "tmp" / "go").touch()
    report = await anext(reported)
    assert (report.phase, report.tail) == (Phase.ENDED, b"done\n")


async def test_requests_before_the_start_apply(runner: RunnerClient, home: Path) -> None:
    """Its keeper does not listen yet."""
    wait = "until [ -e tmp/go ]; do sleep 0.1; done"
    stands = 'freeze() { [ "$pid" ] && : >"$job/stands"; }'
    ends, freezes = requests = build_request("exec sleep 1000"), build_request("exec sleep 1000")
    for wanted in requests:
        await runner.start(wanted, LAUNCHER.replace("freeze() { signal STOP; }", stands), wait)
        await (runner.terminate([ends.key], 30) if wanted is ends else runner.freeze([freezes.key], True))
        (home / "spool" / str(wanted.key) / "tmp" / "go").touch()
    report = await ended(runner, ends.key, 20)
    assert report.cause is Cause.CANCELLED and not (home / "spool" / str(ends.key) / "began").exists()
    await async_until((home / "spool" / str(freezes.key) / "stands").exists)


async def test_forget_kills_and_removes_a_running_job(runner: RunnerClient, home: Path) -> None:
    wanted = build_request("trap '' TERM; mkdir -p a/b; chmod 0 a/b; echo $$ >self; sleep 1000")
    await runner.start(wanted, LAUNCHER)
    pid = await happens(home / "spool" / str(wanted.key) / "work" / "self")
    await runner.remove([wanted.key])
    await async_until(lambda: not (home / "spool" / str(wanted.key)).exists())
    assert not lives(pid)
    assert [one.phase for one in await runner.poll([wanted.key])] == [Phase.UNKNOWN]


@pytest.mark.slow
async def test_forget_during_the_start_leaves_no_process(runner: RunnerClient, home: Path, tmp_path: Path) -> None:
    """Without its directory, the job could never be terminated."""
    began = tmp_path / "began"
    began.touch()
    for _ in range(20):
        wanted = build_request(f"echo $$ >>{began}; exec sleep 1000")
        await runner.start(wanted, LAUNCHER)
        await runner.remove([wanted.key])
    await async_until(lambda: not os.listdir(home / "spool"))
    await async_until(lambda: not any(map(lives, began.read_text().split())))


async def test_forgotten_attempts_are_unknown(runner: RunnerClient, home: Path) -> None:
    reports = [await run(runner, build_request()) for _ in range(3)]
    keys = [report.key for report in reports]
    assert {one.key for one in await runner.poll()} == set(keys)
    await runner.remove(keys[:2])
    assert [one.phase for one in await runner.poll(keys)] == [Phase.UNKNOWN, Phase.UNKNOWN, Phase.ENDED]
    await runner.terminate(keys, 0)
    await runner.freeze(keys, True)


async def test_another_channel_takes_over(home: Path, shell: str) -> None:
    """After a disconnect, the next channel finds the running job and receives its end."""
    first = LocalConnection("here", 10)
    runner = await RunnerClient.open(first, "here", queue=QUEUE, shell=shell)
    wanted = build_request("until [ -e ../tmp/go ]; do sleep 0.1; done; echo $GRIDTUI_JOB; exit 5")
    await runner.start(wanted, LAUNCHER)
    await first.close()  # kills the channel's whole process group
    await runner.close()
    second = LocalConnection("here", 10)
    runner = await RunnerClient.open(second, "here", queue=QUEUE, shell=shell)
    try:
        assert [(one.key, one.phase) for one in await runner.poll()] == [(wanted.key, Phase.RUNNING)]
        (home / "spool" / str(wanted.key) / "tmp" / "go").touch()
        report = await ended(runner, wanted.key)
        assert (report.exit, report.tail) == (5, f"{wanted.key.id}\n".encode())
    finally:
        await runner.close()
        await second.close()


async def test_a_new_channel_of_a_queue_cuts_off_the_old_one(runner: RunnerClient, shell: str, home: Path) -> None:
    other = LocalConnection("here", 10)
    elsewhere = await RunnerClient.open(other, "here", queue="ffff0000", shell=shell)
    newer = await RunnerClient.open(other, "here", queue=QUEUE, shell=shell)
    await async_until(lambda: not runner.is_open)
    assert elsewhere.is_open and newer.is_open
    assert len(list((here(home) / "ears").iterdir())) == 2
    await elsewhere.close()
    await newer.close()
    await other.close()


@pytest.mark.slow
async def test_owner_opt_out(runner: RunnerClient, home: Path, tmp_path: Path) -> None:
    """An opt-out file refuses new jobs and ends those that are there."""
    wanted = build_request("echo 1 >begun; exec sleep 1000")
    await runner.start(wanted, LAUNCHER)
    await happens(home / "spool" / str(wanted.key) / "work" / "begun")
    folder = tmp_path / ".config" / "gridtui"
    folder.mkdir(parents=True)
    (folder / "no-jobs").write_text("exams until Friday\n")
    refused = await runner.start(build_request(), LAUNCHER)
    assert (refused.phase, refused.cause) == (Phase.ENDED, Cause.REFUSED) and "exams until Friday" in refused.why
    report = await ended(runner, wanted.key)
    assert (report.cause, report.exit) == (Cause.EVICTED, 143) and "exams until Friday" in report.why
    assert "exams until Friday" in (await runner.beat()).closed
    (folder / "no-jobs").rename(folder / "no-idle-jobs")
    greeting = await runner.beat()
    assert greeting.closed == "" and "exams" in greeting.idle_closed
    idle = Idle(after=0, load=1000, battery=True)
    assert (await runner.start(build_request(idle=idle), LAUNCHER)).cause is Cause.REFUSED
    assert (await run(runner, build_request())).cause is Cause.EXIT


async def test_not_enough_disk_space(runner: RunnerClient) -> None:
    report = await runner.start(build_request(needs=Needs(disk=1 << 60)), LAUNCHER)
    assert (report.cause, report.why) == (Cause.REFUSED, "not enough disk space")


@pytest.mark.slow
async def test_elapsed_time(runner: RunnerClient, home: Path) -> None:
    """Durations are based on uptime, so the clock does not matter."""
    before = time.monotonic()
    report = await run(runner, build_request("sleep 0.3"))
    assert report.elapsed is not None and 0.2 <= report.elapsed <= time.monotonic() - before + 0.1
