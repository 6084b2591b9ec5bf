"""What the runner does for ranks, for a handover, and after an adoption."""

import asyncio
import os
import signal
import time
from dataclasses import replace
from pathlib import Path

import pytest

from gridtui.errors import ShellError
from gridtui.jobs.model import Hours, Idle, Needs, Phase
from gridtui.jobs.runner import RunnerClient
from gridtui.jobs.runner.wire import BacklogEntry

from .builders import LAUNCHER, QUEUE, build_request
from .conftest import ended, here

pytestmark = pytest.mark.slow


async def feed(runner, requests, retries=0, launcher=LAUNCHER, inputs=""):
    for request in requests:
        (report,) = await runner.store(request, launcher, inputs, 1, BacklogEntry(retries=retries))
        assert report.phase is Phase.WAITING
    await runner.close()


@pytest.fixture
async def visitor(home, connection, shell):
    """A channel that does not pause the backlog."""
    runner = await RunnerClient.open(connection, "here", shell=shell)
    yield runner
    await runner.close()


def read_words(path):
    return path.read_text().split() if path.exists() else []


async def wait_for(condition):
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def test_a_backlog_runs_in_order_within_the_slots_and_pauses_for_a_dispatcher(
    home, runner, connection, shell, tmp_path
):
    log = tmp_path / "log"
    stop = tmp_path / "stop"
    block = f"until [ -e {stop} ]; do sleep 0.1; done"
    requests = [
        build_request(f"echo {n} >>{log}; {block if n == 2 else 'sleep 0.2'}; echo {n} >>{log}", needs=Needs(cpus=1))
        for n in range(5)
    ]
    await feed(runner, requests)
    await wait_for(lambda: log.exists() and "2" in log.read_text())
    later = await RunnerClient.open(connection, "here", queue=QUEUE, shell=shell)
    try:
        reports = await later.poll([one.key for one in requests])
        assert [report.phase for report in reports] == [Phase.ENDED] * 2 + [Phase.RUNNING] + [Phase.WAITING] * 2
        assert reports[0].age > reports[0].elapsed + 0.15
        stop.touch()
        await ended(later, requests[2].key)
        await asyncio.sleep(0.6)
        assert log.read_text().split() == list("001122")
        assert [report.phase for report in await later.recall([requests[3].key])] == [Phase.UNKNOWN]
        assert (await later.start(requests[3], LAUNCHER, entry=BacklogEntry(is_stored=True))).phase is Phase.UNKNOWN
    finally:
        await later.close()
    await wait_for(lambda: not any((home / "backlog").iterdir()))
    assert log.read_text().split() == list("00112244")


async def test_a_backlog_waits_for_idle_hours_and_for_the_owner(runner, tmp_path):
    now = time.localtime()
    minute = now.tm_hour * 60 + now.tm_min

    def idle(name, begin):
        hours = Hours((minute + begin) % 1440, (minute + begin + 30) % 1440)
        return build_request(f"touch {tmp_path / name}", idle=Idle(after=0, load=99, battery=True, hours=hours))

    (opt_out := Path.home() / ".config/gridtui/no-jobs").parent.mkdir(parents=True, exist_ok=True)
    opt_out.touch()
    await feed(runner, [idle("tonight", 60), idle("now", -10)])
    await asyncio.sleep(0.6)
    assert not (tmp_path / "now").exists()
    opt_out.unlink()
    await wait_for((tmp_path / "now").exists)
    assert not (tmp_path / "tonight").exists()


@pytest.mark.parametrize("item", ["short", "two\nlines"])
async def test_a_node_uses_the_retries_of_a_job(home, runner, visitor, tmp_path, item):
    request = build_request(f"echo $GRIDTUI_ATTEMPT >>{tmp_path}/log; exit 3", index=1, item=item)
    await feed(runner, [request], retries=2)
    await wait_for(lambda: not any((home / "backlog").iterdir()))
    assert read_words(tmp_path / "log") == ["1", "2", "3"]
    reports = await visitor.poll([replace(request.key, attempt=number) for number in (1, 2, 3)])
    assert [(report.exit, report.is_continued) for report in reports] == [(3, True), (3, True), (3, False)]
    assert [report.key for report in await visitor.poll()] == [request.key]


@pytest.mark.parametrize("how", [signal.SIGTERM, signal.SIGKILL])
async def test_an_evicted_or_lost_job_resumes_from_its_checkpoint(home, runner, visitor, tmp_path, how):
    request = build_request(f"cat saved >{tmp_path}/log && exit; echo half >saved; sleep 60")
    request = replace(request, key=replace(request.key, attempt=25))  # earlier evictions are not losses
    await feed(runner, [request], launcher=f"{LAUNCHER}checkpoints=saved\n", inputs="restore_checkpoint || :")
    attempt = home / "spool" / str(request.key)
    await wait_for((attempt / "checkpoint").exists)
    (opt_out := Path.home() / ".config/gridtui/no-jobs").parent.mkdir(parents=True, exist_ok=True)
    opt_out.touch()
    os.kill(int(read_words(attempt / "keeper")[0]), how)
    await wait_for((attempt / "continued").exists)
    await visitor.remove([request.key])
    opt_out.unlink()
    await wait_for(lambda: read_words(tmp_path / "log") == ["half"])


@pytest.mark.parametrize("verb", ["cancel", "hold"])
async def test_a_request_reaches_the_attempt_that_the_controller_does_not_know(home, runner, visitor, tmp_path, verb):
    request = build_request(f"echo x >>{tmp_path}/log; [ $GRIDTUI_ATTEMPT = 1 ] || sleep 60; exit 3")
    await feed(runner, [request], retries=5)
    await wait_for(lambda: len(read_words(tmp_path / "log")) == 2)
    if verb == "cancel":
        await visitor.terminate([request.key], 0)
    else:
        await visitor.freeze([request.key], True)
        second = home / "spool" / str(replace(request.key, attempt=2))
        await wait_for(lambda: read_words(second / "state") == ["frozen"])
        os.kill(int(read_words(second / "keeper")[0]), signal.SIGKILL)
    await wait_for(lambda: not any((home / "backlog").iterdir()))
    assert len(read_words(tmp_path / "log")) == 2


async def test_an_entry_whose_script_is_damaged_does_not_start(home, runner, visitor):
    await runner.store(request := build_request(), LAUNCHER, "", 1, BacklogEntry())
    next(home.glob("backlog/*/text_*")).write_text("")
    await runner.close()
    await wait_for(lambda: not any((home / "backlog").iterdir()))
    assert (await visitor.poll([request.key]))[0].phase is Phase.UNKNOWN


async def test_an_earlier_controller_is_refused(home, connection, shell):
    adopter = await RunnerClient.open(connection, "here", queue=QUEUE, shell=shell, controller="7 ada@desk")
    try:
        for controller in ("", "6 bob@laptop"):
            with pytest.raises(ShellError, match="ada@desk has adopted this queue"):
                await RunnerClient.open(connection, "here", queue=QUEUE, shell=shell, controller=controller)
        await adopter.beat()
    finally:
        await adopter.close()


@pytest.mark.parametrize("shares_kernel", [False, True])
async def test_an_attempt_of_another_node_in_a_shared_home_is_left_alone(runner, home, shares_kernel):
    key = str(build_request().key)
    boot = here(home).name.split("@")[1] if shares_kernel else "b"
    for path in (home / "spool" / key / "keeper", home / f"run/other@{boot}/live" / key):
        path.parent.mkdir(parents=True)
        path.write_text(f"1 x 0 {boot} plain\n")
    assert await runner.poll() == []
    assert not (home / "spool" / key / "buried").exists()


async def test_the_files_of_a_released_runner_are_understood(home, connection, shell):
    finished = build_request().key
    waiting = build_request().key
    files = {
        f"spool/{finished}/keeper": "7 8 9 earlier-boot plain\n",
        f"spool/{finished}/report": "exit=3 cause=exit level=plain took=5 cpu=- memory=- wrote=0 files=0 why=\n.\n",
        f"spool/{finished}/ended": "",
        f"backlog/{QUEUE}@{here(home).name.split('@')[0]}/000001,kind,{waiting}": "",
    }
    for name, text in files.items():
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).write_text(text)
    runner = await RunnerClient.open(connection, "here", queue=QUEUE, shell=shell)
    reports = await runner.poll([finished, waiting])
    await runner.close()
    assert [(report.phase, report.exit) for report in reports] == [(Phase.ENDED, 3), (Phase.UNKNOWN, None)]
