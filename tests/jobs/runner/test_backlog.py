"""What the runner does for ranks, for a handover, and after an adoption."""

import asyncio
import time
from pathlib import Path

import pytest

from gridtui.errors import ShellError
from gridtui.jobs.model import Hours, Idle, Needs, Phase
from gridtui.jobs.runner import RunnerClient

from .conftest import ended, here
from .orders import LAUNCHER, QUEUE, order


async def feed(runner, orders, slots=1):
    for position, one in enumerate(orders):
        await runner.store(position, one, LAUNCHER, "", slots)
    assert await runner.feed(len(orders))


async def wait_for(condition):
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.05)


async def test_a_backlog_runs_in_order_within_the_slots_and_is_recalled(runner, connection, shell, tmp_path):
    log, stop = tmp_path / "log", tmp_path / "stop"
    block = f"until [ -e {stop} ]; do sleep 0.1; done"
    orders = [
        order(f"echo {n} >>{log}; {block if n == 2 else 'sleep 0.2'}; echo {n} >>{log}", needs=Needs(cpus=1))
        for n in range(5)
    ]
    await feed(runner, orders)
    await runner.close()
    await wait_for(lambda: log.exists() and "2" in log.read_text())
    later = await RunnerClient.open(connection, "here", queue=QUEUE, shell=shell)
    try:
        reports = await later.poll([one.key for one in orders])
        assert [report.phase for report in reports] == [Phase.ENDED] * 2 + [Phase.RUNNING] + [Phase.UNKNOWN] * 2
        assert reports[0].age > reports[0].elapsed + 0.15
        stop.touch()
        await ended(later, orders[2].key)
        await asyncio.sleep(0.6)
        assert log.read_text().split() == list("001122")
    finally:
        await later.close()


async def test_a_backlog_waits_for_idle_hours_and_for_the_owner(runner, tmp_path):
    now = time.localtime()
    minute = now.tm_hour * 60 + now.tm_min

    def idle(name, begin):
        hours = Hours((minute + begin) % 1440, (minute + begin + 30) % 1440)
        return order(f"touch {tmp_path / name}", idle=Idle(after=0, load=99, battery=True, hours=hours))

    (opt_out := Path.home() / ".config/gridtui/no-jobs").parent.mkdir(parents=True, exist_ok=True)
    opt_out.touch()
    await feed(runner, [idle("tonight", 60), idle("now", -10)])
    await asyncio.sleep(0.6)
    assert not (tmp_path / "now").exists()
    opt_out.unlink()
    await wait_for((tmp_path / "now").exists)
    assert not (tmp_path / "tonight").exists()


async def test_an_incomplete_backlog_does_not_start(runner):
    await runner.store(0, order(), LAUNCHER, "", None)
    assert not await runner.feed(2)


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
    key, boot = str(order().key), here(home).name.split("@")[1] if shares_kernel else "b"
    for path in (home / "spool" / key / "keeper", home / f"run/other@{boot}/live" / key):
        path.parent.mkdir(parents=True)
        path.write_text(f"1 x 0 {boot} plain\n")
    assert await runner.poll() == []
    assert not (home / "spool" / key / "buried").exists()
