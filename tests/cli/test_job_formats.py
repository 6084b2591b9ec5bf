"""Formatting of usage hints, wait times and wait reasons."""

from __future__ import annotations

import time
from types import SimpleNamespace

import pytest

from gridtui.cli.jobs import formats, wait
from gridtui.jobs.model import (
    Attempt,
    AttemptKey,
    AttemptReport,
    Cause,
    Idle,
    Job,
    JobId,
    JobState,
    Needs,
    Phase,
    Placement,
    SandboxLevel,
    Spec,
)
from gridtui.jobs.queue import Queue

from ..program import Program

GB = 1 << 30


def attempt(cpu: float | None, memory: int | None, seconds: float | None = 100.0) -> Attempt:
    ended = None if seconds is None else 1010.0 + seconds
    return Attempt(AttemptKey("0" * 8, JobId(1), 1), "n1", 1000.0, 1010.0, ended, cpu=cpu, memory=memory)


@pytest.mark.parametrize(
    ("needs", "used", "hints"),
    [
        (Needs(8, 16 * GB), attempt(110.0, 2 * GB), ["requested 16.0 GB, used 2.0 GB", "requested 8 CPUs, used 1.1"]),
        (Needs(1, 2 * GB), attempt(790.0, 16 * GB), ["requested 2.0 GB, used 16.0 GB", "requested 1 CPU, used 7.9"]),
        (Needs(2, 4 * GB), attempt(130.0, 3 * GB), []),
        (Needs(0.5, GB // 2), attempt(1.0, 1), []),
        (Needs(8, 16 * GB), attempt(None, None), []),
        (Needs(8, 16 * GB), attempt(1.0, GB, seconds=5.0), []),
        (Needs(8, 16 * GB), attempt(None, None, seconds=None), []),
        (Needs(0, 0), attempt(500.0, GB), ["requested 0 CPUs, used 5.0"]),
    ],
)
def test_usage_hints(needs: Needs, used: Attempt, hints: list[str]) -> None:
    assert formats.usage_hints(Spec("true", needs=needs), used) == hints


def test_idle_jobs_get_no_cpu_hint() -> None:
    assert formats.usage_hints(Spec("true", needs=Needs(8), idle=Idle()), attempt(1.0, None)) == []


def test_wait_time() -> None:
    job = Job(JobId(1), "a", "ada", JobState.RUNNING, submitted=950.0)
    assert formats.format_wait_time(job, attempt(None, None)) == "1 min"
    assert formats.format_wait_time(Job(JobId(1), "a", "ada", JobState.QUEUED, time.time() - 12), None) == "12 s"
    assert formats.format_wait_time(Job(JobId(1), "a", "ada", JobState.CANCELLED, 950.0, ended=970.0), None) == "20 s"


def test_list_shows_wait_reasons_and_usage(program: Program, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(program.state))
    now = time.time()
    with Queue.open() as queue:
        number = queue.submit(Spec("true", name="a", retries=1), each=["one", "two"], user="ada", now=now - 30)
        requests = queue.dispatch.place(
            [Placement(JobId(number, index), "n1", SandboxLevel.PLAIN) for index in (1, 2)], now
        )
        ends = [
            AttemptReport(request.key, Phase.ENDED, "n1", exit=1, cause=Cause.EXIT, cpu=2.5, memory=7)
            for request in requests
        ]
        queue.dispatch.apply_reports(ends, now)
        queue.dispatch.publish([(request.key, "", True, "") for request in requests], now + 60)
    at = time.strftime("%H:%M:%S", time.localtime(now + 61))
    assert f"exit status 1; retry at {at}" in program.run("job", "list").stdout
    assert f"two: exit status 1; retry at {at}" in program.run("job", "list", "--elements").stdout
    for job in program.run("job", "list", "--json").json["jobs"]:
        assert (job["cpu"], job["memory"], job["waited"]) == (2.5, 7, pytest.approx(30))


def test_the_summary_tells_how_long_the_jobs_took(capsys):
    done = {"state": JobState.SUCCEEDED, "submitted": 1000.0}
    wait.print_summary([SimpleNamespace(**done, ended=1060.0), SimpleNamespace(**done, ended=8200.0)])
    assert capsys.readouterr().err == "2 jobs in 2 h: 2 succeeded\n"
