"""The controller's clock jumps by a day. That must neither delay a verdict, nor make old data look fresh."""

from __future__ import annotations

import asyncio
import json
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from gridtui._base import platform
from gridtui.model import NOTHING, Node, Sample, State
from gridtui.monitor import health, monitor
from gridtui.monitor.commands import NodeCommands
from gridtui.monitor.posture_schedule import PostureDigest, PostureSchedule
from gridtui.monitor.probes.oom import OomKills
from gridtui.monitor.state import MonitoredNode
from gridtui.servers.watch.checks import _is_current
from gridtui.settings import Intervals, Settings

from ..waiting import async_until

DAY = 86400.0
NODE = Node("n1", "n1")
JUMPS = pytest.mark.parametrize("jump", [DAY, -DAY])


@pytest.fixture
def clocks(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """`elapsed` moves both the wall clock and the boot clock, and `jump` only the former."""
    clocks = SimpleNamespace(elapsed=0.0, jump=0.0)
    monkeypatch.setattr(time, "time", lambda: 1.8e9 + clocks.elapsed + clocks.jump)
    monkeypatch.setattr(platform, "read_boot_clock", lambda: 100.0 + clocks.elapsed)
    return clocks


def watch_samples(clocks: SimpleNamespace, disks: list[float], watch: MonitoredNode | None = None) -> MonitoredNode:
    host = SimpleNamespace(intervals=Intervals(), skew=0.0, on_change=lambda watch: None)
    watch = watch or MonitoredNode(NODE, health.rules_for(NODE, Settings(), live=True), host)
    for disk in disks:
        clocks.elapsed += 2
        watch.add_sample(Sample("n1", time.time(), "boot", NOTHING, {"uptime": 5000.0, "disk": disk}))
    return watch


@JUMPS
def test_the_count_of_bad_samples_goes_on(clocks: SimpleNamespace, jump: float) -> None:
    watch = watch_samples(clocks, [10, 10, 99, 99, 99, 99])
    clocks.jump = jump
    verdict = watch_samples(clocks, [99], watch).state.verdict
    assert verdict.state is State.CRITICAL
    assert verdict.problem_since <= time.time()


def test_a_real_pause_restarts_the_count(clocks: SimpleNamespace) -> None:
    watch = watch_samples(clocks, [10, 10, 99, 99, 99, 99])
    clocks.elapsed += DAY
    assert watch_samples(clocks, [99], watch).state.verdict.state is State.OK


@JUMPS
def test_an_old_sample_does_not_answer_a_check(clocks: SimpleNamespace, jump: float) -> None:
    watch = watch_samples(clocks, [10, 10])
    assert _is_current(watch, needs_facts=False)
    clocks.jump = jump
    clocks.elapsed += 60
    assert not _is_current(watch, needs_facts=False)


@pytest.mark.parametrize(
    ("change", "is_behind", "is_catching_up"),
    [
        ({"jump": DAY}, False, False),
        ({"jump": -DAY}, False, False),
        ({"elapsed": 8.0}, True, False),  # the process was stopped
        ({"elapsed": 60.0, "jump": -DAY}, True, True),
    ],
)
async def test_only_a_real_pause_makes_a_monitor_distrust_itself(
    clocks: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, change: dict, is_behind: bool, is_catching_up: bool
) -> None:
    monkeypatch.setattr(monitor, "wait_for_tick", lambda seconds: asyncio.sleep(0))
    running = monitor.Monitor({}, Settings(), None)
    heartbeat = asyncio.create_task(running._run_heartbeat())
    vars(clocks).update(change)
    assert (running.is_catching_up, running.is_behind) == (is_catching_up, is_behind)
    controller = running.controller
    await async_until(lambda: running.controller is not controller)
    assert (running.is_catching_up, running.is_behind) == (is_catching_up, is_behind)
    assert running.controller.since <= time.time()
    heartbeat.cancel()


def test_a_posture_report_from_the_future_hides_no_later_one(clocks: SimpleNamespace, tmp_path: Path) -> None:
    schedule = PostureSchedule()
    file = tmp_path / "posture.json"
    schedule.summaries["n1"] = PostureDigest(due=time.time() + 2 * DAY, time=time.time() + DAY, score=90)
    assert schedule.list_due(["n1"], time.time(), DAY) == ["n1"]
    later = PostureDigest(due=0.0, time=time.time(), score=40, worse=("root may log in",))
    file.write_text(json.dumps({"nodes": {"n1": {"brief": later.to_json()}}}))
    schedule.refresh(file, DAY)
    assert schedule.summaries["n1"].worse == later.worse


def test_a_kill_for_memory_outlasts_a_clock_that_is_set_back() -> None:
    commands = NodeCommands()
    steps = [(0, DAY), (1, DAY + 30), (1, 60), (1, 700)]
    assert [commands._count_kills(OomKills(total, 0), now).value for total, now in steps] == [0, 1, 1, 0]
