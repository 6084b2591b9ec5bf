"""User requests: cancel, hold, release, retry, prioritise."""

from __future__ import annotations

import pytest

from gridtui.errors import UsageError
from gridtui.jobs.model import (
    AttemptReport,
    Cause,
    JobId,
    Phase,
    Placement,
    SandboxLevel,
    Spec,
    SubmissionStage,
)
from gridtui.jobs.queue import Queue
from tests.jobs.queue.steps import NOW, TRUE, finish, ready, start, states


def test_cancel_running_jobs(queue: Queue, other: Queue) -> None:
    number = queue.submit(TRUE, array=(1, 2, 3))
    one, two = start(queue, JobId(number, 1), JobId(number, 2))
    assert other.requests.cancel([JobId(number)]) == [JobId(number, 3), JobId(number, 1), JobId(number, 2)]
    assert other.requests.cancel([JobId(number)]) == []
    assert states(queue, number) == ["running", "running", "cancelled"]
    assert set(queue.requests.list_cancels()) == {one.key, two.key}
    # One succeeded just before.
    finish(queue, one)
    finish(queue, two, exit=143, cause=Cause.CANCELLED)
    assert states(queue, number) == ["succeeded", "cancelled", "cancelled"]
    assert queue.requests.list_cancels() == [] and queue.job(JobId(number, 2)).why == "cancelled"


@pytest.mark.parametrize("phase", [Phase.LOST, Phase.UNKNOWN])
def test_cancel_an_attempt_that_the_node_lacks(queue: Queue, phase: Phase) -> None:
    number = queue.submit(TRUE)
    (request,) = queue.dispatch.place([Placement(JobId(number), "n1", SandboxLevel.PLAIN)], NOW)
    queue.requests.cancel([JobId(number)])
    queue.dispatch.apply_reports([AttemptReport(request.key, phase)], NOW)
    assert states(queue, number) == ["cancelled"] and queue.attempts(JobId(number))[0].ended == NOW


def test_a_start_request_that_never_arrived_is_sent_again(queue: Queue) -> None:
    number = queue.submit(TRUE)
    (request,) = queue.dispatch.place([Placement(JobId(number), "n1", SandboxLevel.PLAIN)], NOW)
    assert queue.dispatch.apply_reports(
        [AttemptReport(request.key, Phase.UNKNOWN)], NOW
    ) == queue.dispatch.apply_reports([], NOW)
    assert queue.dispatch.start_requests([one.attempt.key for one in queue.placed()]) == [request]


def test_holding_parts_of_an_array(queue: Queue) -> None:
    number = queue.submit(Spec("true", retries=1), array=(1, 2, 3))
    (request,) = start(queue, JobId(number, 1))
    assert queue.requests.hold([JobId(number, 1), JobId(number, 2)]) == [JobId(number, 1), JobId(number, 2)]
    assert states(queue, number) == ["running", "held", "queued"] and ready(queue) == {number: [3]}
    assert queue.placed()[0].held
    finish(queue, request, exit=1)
    assert states(queue, number) == ["held", "held", "queued"], "it does not start again by itself"
    assert queue.requests.release([JobId(number)]) == [JobId(number, 1), JobId(number, 2)]
    assert ready(queue, NOW + 1) == {number: [1, 2, 3]}


def test_held_from_the_beginning(queue: Queue) -> None:
    number = queue.submit(TRUE, array=(1, 2), held=True)
    assert ready(queue) == {} and queue.progress()[0].group is SubmissionStage.WAITING
    queue.requests.release([JobId(number, 2)])
    assert ready(queue) == {number: [2]}


def test_a_job_cancelled_after_planning_is_not_placed(queue: Queue, other: Queue) -> None:
    numbers = [queue.submit(TRUE) for _ in range(3)]
    chosen = [Placement(JobId(number), "n1", SandboxLevel.PLAIN) for number in numbers]
    other.requests.cancel([JobId(numbers[0])])
    other.requests.hold([JobId(numbers[1])])
    assert [request.key.id.number for request in queue.dispatch.place([*chosen, *chosen], NOW)] == numbers[2:]
    assert queue.dispatch.place([Placement(JobId(99), "n1", SandboxLevel.PLAIN)], NOW) == []


@pytest.mark.parametrize("what", ["cancel", "hold", "release", "retry"])
def test_jobs_that_do_not_exist(queue: Queue, what: str) -> None:
    queue.submit(TRUE, array=(1, 2))
    for id in (JobId(2), JobId(1, 3)):
        with pytest.raises(UsageError, match=f"unknown job {id}; `gridtui job list --all` lists all jobs"):
            getattr(queue.requests, what)([JobId(1, 1), id])
    assert states(queue, 1) == ["queued", "queued"], "all or nothing"
    with pytest.raises(UsageError, match=r"1 is an array; specify an element, such as 1\.1"):
        queue.job(JobId(1))
    for read in (lambda: queue.job(JobId(7)), lambda: queue.spec(7)):
        with pytest.raises(UsageError, match="unknown job 7"):
            read()


def test_priorities_are_of_whole_submissions(queue: Queue) -> None:
    number = queue.submit(TRUE, array=(1, 2))
    assert queue.requests.prioritise([JobId(number, 2)], -1000) == [JobId(number)]
    assert queue.requests.prioritise([JobId(number)], -1000) == []
    assert queue.dispatch.ready_jobs(NOW)[0].priority == queue.job(JobId(number, 1)).priority == -1000
    with pytest.raises(UsageError, match="invalid priority 1001: must be -1000 to 1000"):
        queue.requests.prioritise([JobId(number)], 1001)
