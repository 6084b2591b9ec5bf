"""Starts that nodes refuse again and again."""

from __future__ import annotations

import pytest

from gridtui.jobs.model import (
    AttemptReport,
    Cause,
    Idle,
    JobId,
    JobState,
    Phase,
    Placement,
    SandboxLevel,
    Spec,
    with_checkout,
)
from gridtui.jobs.queue import Queue
from gridtui.jobs.queue.reports import OCCUPIED
from tests.jobs.queue.steps import NOW, TRUE, finish, start

QUOTA = "cannot place the inputs: Disk quota exceeded"
HOUR = 3600.0


def refuse(queue: Queue, id: JobId, times: int, node: str = "n1", exit: int | None = None, now: float = NOW) -> int:
    """Refuse each start of a job, and return how many there were."""
    for count in range(times):
        now += HOUR
        requests = queue.dispatch.place([Placement(id, node, SandboxLevel.PLAIN)], now)
        if not requests:
            return count
        report = AttemptReport(requests[0].key, Phase.ENDED, node, exit=exit, cause=Cause.REFUSED, why=QUOTA)
        queue.dispatch.apply_reports([report], now)
    return times


def test_a_job_that_is_always_refused_fails_with_the_cause_and_can_be_retried(queue):
    id = JobId(queue.submit(TRUE))
    for _ in range(2):
        assert refuse(queue, id, 50) == 8
        assert (queue.job(id).state, queue.job(id).why) == (JobState.FAILED, f"cannot start after 8 tries: {QUOTA}")
        queue.requests.retry([id])


@pytest.mark.parametrize(
    ("spec", "options"),
    [
        pytest.param(TRUE, {"exit": OCCUPIED}, id="colleagues have reserved the node"),
        pytest.param(TRUE, {"node": ""}, id="a scheduler takes no more jobs now"),
        pytest.param(Spec("true", idle=Idle()), {}, id="the owner may be active"),
    ],
)
def test_a_job_that_only_has_to_wait_stays_queued(queue, spec, options):
    assert refuse(queue, JobId(queue.submit(spec)), 50, **options) == 50


def submit_in(queue: Queue, root: str) -> JobId:
    return JobId(queue.submit(with_checkout(TRUE, root=root)))


@pytest.mark.parametrize(("root", "node", "tries"), [("/a", "n1", 50), ("/b", "n1", 8), ("/a", "n2", 8)])
def test_a_job_waits_while_another_of_its_project_has_a_workspace_on_the_node(queue, root, node, tries):
    start(queue, submit_in(queue, root), node=node)
    assert refuse(queue, submit_in(queue, "/a"), 50) == tries


@pytest.mark.parametrize(
    ("cause", "seconds_ago", "state"),
    [(Cause.EXIT, 5, JobState.QUEUED), (Cause.EXIT, 200, JobState.FAILED), (Cause.REFUSED, 5, JobState.FAILED)],
)
def test_a_job_also_waits_between_two_jobs_of_its_project(queue, cause, seconds_ago, state):
    last_try = NOW + 8 * HOUR
    finish(queue, *start(queue, submit_in(queue, "/a")), cause=cause, now=last_try - seconds_ago)
    start(queue, submit_in(queue, "/a"), now=last_try - 1)  # it may yet be refused
    id = submit_in(queue, "/a")
    refuse(queue, id, 8)
    assert queue.job(id).state is state


def test_a_job_gets_to_try_every_node(queue):
    id = JobId(queue.submit(TRUE))
    assert all(refuse(queue, id, 1, node=f"n{at}", now=NOW + at * HOUR) for at in range(20))


def test_refusals_count_only_in_a_row(queue):
    id = JobId(queue.submit(TRUE))
    refuse(queue, id, 7)
    (request,) = start(queue, id, now=NOW + 10 * HOUR)
    queue.dispatch.mark_lost([request.key], "rebooted", NOW + 10 * HOUR)
    assert refuse(queue, id, 50, now=NOW + 10 * HOUR) == 8
