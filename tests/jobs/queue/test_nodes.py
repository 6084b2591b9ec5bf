"""Nodes that are drained, and those that fail jobs."""

from __future__ import annotations

import pytest

from gridtui.jobs.model import (
    AttemptReport,
    Cause,
    JobId,
    Mount,
    Phase,
    Placement,
    Sandbox,
    SandboxLevel,
    Spec,
)
from gridtui.jobs.queue import Queue
from tests.jobs.queue.steps import NOW, TRUE, finish, run, start, states


def test_a_node_that_is_drained(queue: Queue, other: Queue) -> None:
    other.requests.drain("n1", "new\x07fan")
    other.requests.drain("n1", "new fan")
    standing = queue.node_restrictions()["n1"]
    assert standing.drained and standing.closed(NOW) == "drained: new fan"
    number = queue.submit(TRUE)
    run(queue, JobId(number))
    assert queue.node_restrictions()["n1"].drained, "a success does not undrain it"
    other.requests.undrain("n1")
    assert queue.node_restrictions() == {}


def test_a_node_that_fails_jobs_is_put_into_quarantine_for_longer_each_time(queue: Queue) -> None:
    def fail_only_on_n1():
        number = queue.submit(TRUE, array=range(2))
        run(queue, JobId(number, 0), node="n2", now=now)
        run(queue, JobId(number, 1), exit=1, now=now)

    now = NOW
    lengths = []
    for round in range(4):
        for _ in range(5 if round == 0 else 1):
            assert not (one := queue.node_restrictions().get("n1")) or not one.closed(now)
            fail_only_on_n1()
        standing = queue.node_restrictions()["n1"]
        assert standing.closed(now) == "in quarantine: exit status 1" and standing.quarantines == round + 1
        # Failures of its remaining jobs do not extend the quarantine.
        fail_only_on_n1()
        assert queue.node_restrictions()["n1"].quarantined == standing.quarantined
        lengths.append(standing.quarantined - now)
        now = standing.quarantined
    assert lengths == [300, 600, 1200, 2400]
    run(queue, JobId(queue.submit(TRUE)), now=now)
    assert queue.node_restrictions() == {}


def test_mistakes_in_jobs_do_not_count_against_nodes(queue: Queue) -> None:
    for _ in range(6):
        run(queue, JobId(queue.submit(TRUE)), exit=127)
    number = queue.submit(TRUE, array=range(20))
    run(queue, JobId(number, 0), node="n2")  # only the first parameter is valid
    for index in range(1, 20):
        run(queue, JobId(number, index), node=f"n{index % 2 + 1}", exit=1)
    id = JobId(queue.submit(Spec("true", sandbox=Sandbox(mounts=(Mount("/dev/null", "/usr"),)))))
    for now in range(4):
        finish(queue, *start(queue, id, now=NOW + 400 * now), cause=Cause.BROKEN, now=NOW + 400 * now)
    assert queue.node_restrictions() == {}


def test_sandboxes_that_break_count_against_the_node_alone(queue: Queue) -> None:
    number = queue.submit(TRUE)
    now = NOW
    for _ in range(3):
        (request,) = queue.dispatch.place([Placement(JobId(number), "n1", SandboxLevel.BWRAP)], now)
        report = AttemptReport(request.key, Phase.ENDED, "n1", cause=Cause.BROKEN, why="no user namespaces")
        assert queue.dispatch.apply_reports([report], now).remove == [request.key]
        assert queue.job(JobId(number)).why == "no user namespaces"
        now += 300
    assert queue.node_restrictions()["n1"].closed(now - 300) == "in quarantine: no user namespaces"
    assert states(queue, number) == ["queued"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cause", "exit"), [(Cause.WALL, 137), (Cause.MEMORY, 137), (Cause.CANCELLED, 137), (Cause.EXIT, 65)]
)
def test_job_faults_do_not_count_against_the_node(queue: Queue, cause: Cause, exit: int) -> None:
    for _ in range(9):
        finish(queue, *start(queue, JobId(queue.submit(TRUE))), exit=exit, cause=cause)
    assert queue.node_restrictions() == {}
