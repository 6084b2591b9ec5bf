"""The wall clock jumps by a day."""

from __future__ import annotations

import json
import time

import pytest

from gridtui.errors import LockedError
from gridtui.jobs.dispatch.context import AttemptTracker
from gridtui.jobs.dispatch.place import PlaceStep
from gridtui.jobs.model import Cause, JobId, Spec
from tests.jobs.engines.memory import MemoryEngine, World
from tests.jobs.fake_fleet import FakeFleet
from tests.jobs.queue.steps import TRUE, finish, ready, run, start

DAY = 86400.0
JUMPS = pytest.mark.parametrize("jump", [DAY, -DAY])


def set_clock(monkeypatch, jump):
    read = time.time
    monkeypatch.setattr(time, "time", lambda: read() + jump)


@JUMPS
def test_the_lease_stays_with_its_holder_and_a_stopped_one_is_noticed(queue, other, monkeypatch, jump):
    with queue.lease.hold():
        set_clock(monkeypatch, jump)
        with pytest.raises(LockedError), other.lease.hold():
            pass
        assert "is stopped or hangs" in other.dispatcher_info().describe_stall()


@JUMPS
def test_a_dead_dispatcher_of_another_machine_does_not_count(queue, tmp_path, monkeypatch, jump):
    (tmp_path / "dispatcher.json").write_text(json.dumps({"schema": 1, "pid": 1, "host": "elsewhere", "since": 0}))
    assert queue.dispatcher_info()
    set_clock(monkeypatch, jump)
    assert not queue.dispatcher_info()


@JUMPS
def test_a_retry_is_not_postponed(queue, jump):
    run(queue, JobId(queue.submit(Spec("false", retries=1))), exit=1, now=time.time())
    assert ready(queue, time.time() + jump) == {1: [None]}


@JUMPS
def test_a_quarantine_does_not_last_a_day(queue, monkeypatch, jump):
    for _ in range(5):
        now = time.time()
        finish(queue, *start(queue, JobId(queue.submit(TRUE)), now=now), exit=1, cause=Cause.DISK, now=now)
    assert queue.node_restrictions()["n1"].closed(time.time())
    set_clock(monkeypatch, jump)
    assert not queue.node_restrictions()["n1"].closed(time.time())


async def test_the_load_of_our_own_jobs_is_still_known_after_the_clock_was_set_back(tmp_path, monkeypatch):
    """Otherwise it counts as that of other programs, and keeps further jobs away."""
    tracker = AttemptTracker()
    trace = tracker.node("n1").trace
    trace.record(0, time.time() - 1200)
    trace.record(3, time.time() - 600)
    set_clock(monkeypatch, -DAY)
    PlaceStep(MemoryEngine(World(tmp_path, ["n1"])), FakeFleet(["n1"]), tracker).offers(["n1"], {}, time.time())
    assert trace.load(time.time() + 600) == pytest.approx(3, abs=0.01)
