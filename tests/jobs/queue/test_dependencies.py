"""Dependencies between submissions."""

from __future__ import annotations

from dataclasses import replace

import pytest

from gridtui.errors import UsageError
from gridtui.jobs.model import (
    After,
    AfterCondition,
    JobId,
)
from gridtui.jobs.queue import JobDependency, Queue
from tests.jobs.queue.steps import NOW, TRUE, ready, run, start, states


@pytest.mark.parametrize(
    ("how", "exits", "expected"),
    [
        (AfterCondition.OK, (0, 0), "queued"),
        (AfterCondition.OK, (0, 1), "cancelled"),
        (AfterCondition.ANY, (1, 1), "queued"),
        (AfterCondition.FAILED, (0, 1), "queued"),
        (AfterCondition.FAILED, (0, 0), "cancelled"),
        ("ok", (0, 0), "queued"),
        ("any", (1, 1), "queued"),
        ("failed", (0, 1), "queued"),
    ],
)
@pytest.mark.parametrize("late", [False, True])
def test_after_an_array(queue: Queue, how: AfterCondition, exits: tuple[int, int], expected: str, late: bool) -> None:
    first = queue.submit(TRUE, array=(1, 2))
    if not late:
        second = queue.submit(TRUE, after=[After(JobId(first), how)])
        assert second not in ready(queue) and queue.progress()[1].waits
        assert queue.job(JobId(second)).why == f"depends on {first}"
    run(queue, JobId(first, 1), exit=exits[0])
    if not late:
        assert states(queue, second) == ["queued"] and second not in ready(queue), "not before all of it has ended"
        assert start(queue, JobId(second)) == []
    run(queue, JobId(first, 2), exit=exits[1])
    if late:
        second = queue.submit(TRUE, after=[After(JobId(first), how)])
    assert states(queue, second) == [expected]
    assert (second in ready(queue)) is (expected == "queued")
    assert queue.dependencies(second) == [JobDependency(After(JobId(first), how), expected == "queued")]
    if expected == "cancelled":
        end = "failed" if how is AfterCondition.OK else "succeeded"
        why = f"depends on {first}, which" if how is AfterCondition.OK else f"depends on the failure of {first}, which"
        assert queue.job(JobId(second)).why == f"{why} {end}"


def test_after_an_element(queue: Queue) -> None:
    first = queue.submit(TRUE, array=(1, 2))
    second = queue.submit(TRUE, array=(1, 2), after=[After(JobId(first, 2)), After(JobId(first, 2))])
    run(queue, JobId(first, 2))
    assert ready(queue) == {first: [1], second: [1, 2]}


def test_a_chain_is_cancelled_at_once_and_retried_from_its_start(queue: Queue) -> None:
    numbers = [queue.submit(TRUE)]
    for _ in range(3):
        numbers.append(queue.submit(TRUE, after=[After(JobId(numbers[-1]))]))
    last = queue.submit(TRUE, after=[After(JobId(numbers[-1]), AfterCondition.ANY)])
    queue.requests.cancel([JobId(numbers[0])])
    assert [states(queue, number) for number in numbers] == [["cancelled"]] * 4
    assert ready(queue) == {last: [None]}
    assert queue.job(JobId(numbers[3])).why == f"depends on {numbers[2]}, which was cancelled"
    with pytest.raises(
        UsageError, match=f"{numbers[2]} depends on {numbers[1]}, which was cancelled; retry the dependency first"
    ):
        queue.requests.retry([JobId(numbers[2])])
    queue.requests.retry([JobId(number) for number in reversed(numbers)])
    assert ready(queue) == {numbers[0]: [None], last: [None]}
    for number in numbers:
        run(queue, JobId(number))
    assert [states(queue, number) for number in numbers] == [["succeeded"]] * 4


@pytest.mark.parametrize("together", [False, True])
def test_a_retried_job_waits_again_and_its_old_inputs_are_named(queue, together):
    first = queue.submit(replace(TRUE, outputs=("*.txt",)))
    second = queue.submit(TRUE, after=[After(JobId(first), AfterCondition.ANY)])
    run(queue, JobId(first), exit=1, now=NOW)
    queue.specs.pin_snapshot(second, "abc")
    run(queue, JobId(second), exit=1, now=NOW + 1)
    assert queue.describe_outdated_inputs(second) == ""

    if together:
        queue.requests.retry([JobId(first), JobId(second)])
        assert ready(queue) == {first: [None]}
    else:
        queue.requests.retry([JobId(first)])
        run(queue, JobId(first), now=NOW + 2)
        queue.requests.retry([JobId(second)])
    assert f"without the new results of job {first}" in queue.describe_outdated_inputs(second)


def test_cycles_are_impossible(queue: Queue) -> None:
    for id in (JobId(1), JobId(2), JobId(7, 1)):
        with pytest.raises(UsageError, match=f"unknown job {id} in dependency"):
            queue.submit(TRUE, after=[After(id)])
    assert queue.jobs() == []


def test_many_dependencies_are_abbreviated(queue: Queue) -> None:
    numbers = [queue.submit(TRUE) for _ in range(6)]
    last = queue.submit(TRUE, after=[After(JobId(number)) for number in numbers])
    assert queue.job(JobId(last)).why == "depends on 1, 2, 3 and 3 more"
