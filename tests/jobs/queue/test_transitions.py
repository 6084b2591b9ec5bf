"""Transitions of attempts: results, retries, losses and fencing. test_against_reference.py covers arbitrary orders."""

from __future__ import annotations

from pathlib import Path

import pytest

from gridtui.jobs.model import (
    AttemptKey,
    AttemptReport,
    Cause,
    JobId,
    JobState,
    Phase,
    Placement,
    SandboxLevel,
    Spec,
    StartRequest,
    SubmissionStage,
    UnfetchedFiles,
)
from gridtui.jobs.queue import Queue
from gridtui.jobs.queue.transitions import UNCONFIRMED
from gridtui.jobs.runner.wire import parse_report
from tests.jobs.queue.steps import NOW, TRUE, finish, ready, run, start, states


def test_an_attempt_from_beginning_to_end(queue: Queue) -> None:
    number = queue.submit(Spec("true", outputs=("x",)))
    (request,) = queue.dispatch.place([Placement(JobId(number), "n1", SandboxLevel.BWRAP, (0, 2))], NOW)
    assert queue.dispatch.start_requests([request.key]) == [request] and request.gpus == (0, 2)
    assert queue.job(JobId(number)).state is JobState.STARTING
    queue.dispatch.apply_reports(
        [AttemptReport(request.key, Phase.RUNNING, "n1", level=SandboxLevel.PLAIN, elapsed=2.0)], NOW + 5
    )
    assert queue.job(JobId(number)).started == NOW + 3, "nodes report durations, not times"
    end = AttemptReport(
        request.key, Phase.ENDED, "n1", exit=0, cause=Cause.EXIT, elapsed=10.0, cpu=1.5, memory=77, output=5, tail=b"x"
    )
    # Ended 47 s before the report.
    assert queue.dispatch.apply_reports([end], NOW + 60).fetch == [request.key]
    assert queue.job(JobId(number)).state is JobState.RUNNING, "outputs are not fetched yet"
    assert queue.placed()[0].attempt.ended == NOW + 13
    assert queue.dispatch.apply_reports([end], NOW + 61).fetch == [request.key], "reported again after a restart"
    assert queue.dispatch.publish([(request.key, "/here", True, "")], NOW + 62) == {request.key: JobState.SUCCEEDED}
    assert queue.dispatch.publish([(request.key, "/there", True, "")], NOW + 63) == {}
    (attempt,) = queue.attempts(JobId(number))
    assert (attempt.started, attempt.ended, attempt.exit, attempt.level) == (NOW + 3, NOW + 13, 0, SandboxLevel.PLAIN)
    assert (attempt.cpu, attempt.memory, attempt.fetched, attempt.cause) == (1.5, 77, "/here", Cause.EXIT)
    job = queue.job(JobId(number))
    assert (job.state, job.exit, job.why, job.node, job.started, job.ended) == (
        *(JobState.SUCCEEDED, 0, "", "n1", NOW + 3, NOW + 13),
    )
    (progress,) = queue.progress()
    assert (progress.started, progress.ended, progress.group, progress.array) == (
        NOW + 3,
        NOW + 13,
        SubmissionStage.ENDED,
        False,
    )
    assert queue.dispatch.start_requests([request.key]) == [] and queue.placed() == []
    assert queue.dispatch.apply_reports([end], NOW + 70).remove == [request.key]


@pytest.mark.parametrize(
    ("exit", "cause", "ok", "trouble", "why"),
    [
        (1, Cause.EXIT, True, "", "exit status 1"),
        (137, Cause.EXIT, True, "", "exit status 137, as after signal 9"),
        (143, Cause.WALL, True, "", "time limit exceeded"),
        (137, Cause.MEMORY, True, "", "out of memory"),
        (None, Cause.EXIT, True, "", "unknown exit status"),
        (0, Cause.EXIT, False, "disk full here", "disk full here"),
        (0, Cause.EXIT, False, "", "cannot fetch the outputs"),
        (2, Cause.EXIT, False, "no link", "exit status 2; no link"),
        (0, Cause.WALL, True, "", "time limit exceeded"),
    ],
)
def test_failure_reasons(queue: Queue, exit: int | None, cause: Cause, ok: bool, trouble: str, why: str) -> None:
    number = queue.submit(TRUE)
    (request,) = start(queue, JobId(number))
    queue.dispatch.apply_reports([AttemptReport(request.key, Phase.ENDED, "n1", exit=exit, cause=cause)], NOW)
    assert queue.dispatch.publish([(request.key, "", ok, trouble)], NOW) == {request.key: JobState.FAILED}
    job = queue.job(JobId(number))
    assert (job.state, job.exit, job.why) == (JobState.FAILED, exit, why)


def test_retries_back_off(queue: Queue) -> None:
    number = queue.submit(Spec("false", retries=3))
    now = NOW
    pauses = []
    for _ in range(3):
        run(queue, JobId(number), exit=1, now=now)
        assert states(queue, number) == ["queued"] and queue.job(JobId(number)).why == "exit status 1"
        assert start(queue, JobId(number), now=now) == [], "not before its pause is over"
        pauses.append(next(s for s in (1, 2, 4) if ready(queue, now + s)))
        now += pauses[-1]
    run(queue, JobId(number), exit=1, now=now)
    assert pauses == [1, 2, 4] and states(queue, number) == ["failed"]
    assert [one.key.attempt for one in queue.attempts(JobId(number))] == [1, 2, 3, 4]
    assert queue.requests.retry([JobId(number)], now) == [JobId(number)]
    run(queue, JobId(number), now=now)
    assert states(queue, number) == ["succeeded"] and queue.job(JobId(number)).attempt == 5
    assert queue.requests.retry([JobId(number)], now) == [], "a succeeded job does not run again"


def test_placement_learns_the_failed_nodes(queue: Queue, tmp_path: Path) -> None:
    number = queue.submit(Spec("false", retries=9), array=(1, 2))
    queue.dispatch.ready_jobs(NOW)
    run(queue, JobId(number, 1), node="n1", exit=1)
    run(queue, JobId(number, 1), node="n2", exit=1, now=NOW + 10)
    with Queue.open(tmp_path) as fresh:
        for one in (queue, fresh):
            (submission,) = one.dispatch.ready_jobs(NOW + 99)
            assert submission.avoid == {1: {"n1", "n2"}}


@pytest.mark.parametrize("phase", [Phase.LOST, Phase.UNKNOWN])
def test_a_lost_attempt_is_not_a_failure(queue: Queue, phase: Phase) -> None:
    number = queue.submit(TRUE)
    now = NOW
    for _ in range(19):
        (request,) = start(queue, JobId(number), now=now)
        queue.dispatch.apply_reports([AttemptReport(request.key, phase)], now)
        assert states(queue, number) == ["queued"]
        now += 600
    (request,) = start(queue, JobId(number), now=now)
    queue.dispatch.apply_reports([AttemptReport(request.key, phase)], now)
    assert states(queue, number) == ["lost"]
    assert queue.job(JobId(number)).why.startswith("given up after 20 attempts: ")


def test_a_job_lost_before_its_fetch_runs_again(queue: Queue) -> None:
    number = queue.submit(TRUE)
    (request,) = start(queue, JobId(number))
    assert queue.dispatch.apply_reports(
        [AttemptReport(request.key, Phase.ENDED, "n1", exit=0, cause=Cause.EXIT)], NOW
    ).fetch == [request.key]
    queue.dispatch.apply_reports([AttemptReport(request.key, Phase.LOST, "n1", why="its report cannot be read")], NOW)
    assert states(queue, number) == ["queued"]
    assert queue.dispatch.publish([(request.key, "/out", True, "")], NOW) == {}
    run(queue, JobId(number))
    assert states(queue, number) == ["succeeded"]


def test_evictions_are_unlimited(queue: Queue) -> None:
    number = queue.submit(TRUE)
    now = NOW
    for _ in range(50):
        (request,) = start(queue, JobId(number), now=now)
        now += 100
        taken = queue.dispatch.apply_reports(
            [AttemptReport(request.key, Phase.ENDED, cause=Cause.EVICTED, exit=143)], now
        )
        assert taken.remove == [] and taken.fetch == [request.key]
        queue.dispatch.publish([(request.key, "/out", True, "")], now)
    assert states(queue, number) == ["queued"] and ready(queue, now) == {number: [None]}


@pytest.mark.parametrize(("cause", "times"), [(Cause.REFUSED, 7), (Cause.EVICTED, 12)])
def test_quick_rejections_back_off(queue: Queue, cause: Cause, times: int) -> None:
    number = queue.submit(TRUE)
    now = NOW
    pauses = []
    for _ in range(times):
        (request,) = start(queue, JobId(number), now=now)
        finish(queue, request, exit=143, cause=cause, now=now)
        pauses.append(next(s for s in (0, 1, 2, 4, 8, 16, 32, 64, 128, 256, 300) if ready(queue, now + s)))
        now += pauses[-1]
    assert pauses == [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300, 300][:times]


def test_a_node_that_others_have_reserved_is_asked_again_soon(queue: Queue) -> None:
    number = queue.submit(TRUE)
    now = NOW
    for _ in range(5):
        (request,) = start(queue, JobId(number), node="n1", now=now)
        queue.dispatch.apply_reports([AttemptReport(request.key, Phase.ENDED, "n1", cause=Cause.REFUSED, exit=75)], now)
        now += 1
        (submission,) = queue.dispatch.ready_jobs(now)
        assert not submission.avoid, "the job did not fail there"


def lost(queue: Queue, *, again: bool) -> tuple[StartRequest, StartRequest | None]:
    """A job whose attempt was lost with its node; and its next one on another node."""
    number = queue.submit(Spec("true", outputs=("x",)))
    (old,) = start(queue, JobId(number), node="n1")
    assert queue.dispatch.mark_lost([old.key], "no contact", NOW) == [JobId(number)]
    return old, start(queue, JobId(number), node="n2")[0] if again else None


def ended(request: StartRequest, exit: int = 0, cause: Cause = Cause.EXIT, node: str = "") -> AttemptReport:
    return AttemptReport(request.key, Phase.ENDED, node or request.node, exit=exit, cause=cause)


@pytest.mark.invariant
def test_a_stale_attempt_never_publishes(queue: Queue) -> None:
    old, new = lost(queue, again=True)
    assert new
    old_copy = [
        ended(old, exit=1),
        AttemptReport(old.key, Phase.RUNNING, "n1"),
        AttemptReport(old.key, Phase.UNKNOWN, "n1"),
    ]
    taken = queue.dispatch.apply_reports(old_copy, NOW)
    assert (taken.fetch, taken.remove) == ([], [old.key, old.key])
    assert queue.dispatch.publish([(old.key, "/old", True, "")], NOW) == {}
    assert queue.dispatch.mark_lost([old.key], "again", NOW) == []
    finish(queue, new)
    assert states(queue, 1) == ["succeeded"]
    assert queue.dispatch.apply_reports([ended(old)], NOW).remove == [old.key]


@pytest.mark.parametrize("again", [False, True])
def test_the_result_of_a_returning_node_is_accepted(queue: Queue, other: Queue, again: bool) -> None:
    """Whether the job waits or runs elsewhere by then. Of both attempts one is published."""
    old, new = lost(queue, again=again)
    other.dispatch.ready_jobs(NOW)
    taken = queue.dispatch.apply_reports([ended(old)], NOW + 5)
    assert (taken.fetch, taken.remove) == ([old.key], [new.key] if new else [])
    assert ready(queue) == ready(other) == {}
    assert [one.attempt.key for one in queue.placed()] == [old.key]
    if new:
        assert queue.dispatch.apply_reports([ended(new)], NOW + 5).remove == [new.key]
        assert queue.dispatch.publish([(new.key, "/new", True, "")], NOW + 6) == {}
    assert queue.dispatch.publish([(old.key, "/old", True, "")], NOW + 6) == {old.key: JobState.SUCCEEDED}
    job = queue.job(JobId(1))
    assert (job.state, job.node, job.attempt, job.why) == (JobState.SUCCEEDED, "n1", 1, "")
    assert [one.fetched for one in queue.attempts(JobId(1))] == ["/old", ""][: 1 + again]


def test_a_running_lost_attempt_is_reinstated_while_its_job_waits(queue: Queue) -> None:
    old, _ = lost(queue, again=False)
    queue.requests.hold([JobId(1)])
    assert (
        queue.dispatch.apply_reports([AttemptReport(old.key, Phase.RUNNING, "n1")], NOW)
        == type(queue.dispatch.apply_reports([], NOW))()
    )
    assert states(queue, 1) == ["running"] and queue.requests.list_holds() == [old.key], "it must be frozen"
    assert [request.key for request in queue.dispatch.start_requests([old.key])] == [old.key]
    finish(queue, old, exit=1)
    assert states(queue, 1) == ["failed"]


@pytest.mark.invariant
def test_numbers_of_attempts_are_never_given_twice(queue: Queue) -> None:
    old, new = lost(queue, again=True)
    queue.dispatch.apply_reports([ended(old)], NOW)
    queue.dispatch.mark_lost([old.key], "it went away again", NOW)
    (third,) = start(queue, JobId(1), now=NOW + 600)
    assert new and [one.key.attempt for one in (old, new, third)] == [1, 2, 3]


def test_a_cancelled_job_is_not_reinstated(queue: Queue) -> None:
    old, _ = lost(queue, again=False)
    queue.requests.cancel([JobId(1)], NOW)
    assert queue.dispatch.apply_reports([ended(old)], NOW).remove == [old.key]
    queue.requests.retry([JobId(1)], NOW)
    assert queue.dispatch.apply_reports([ended(old)], NOW).remove == [old.key], (
        "it runs again: its inputs may have changed"
    )
    assert states(queue, 1) == ["queued"]


@pytest.mark.parametrize("cause", [Cause.REFUSED, Cause.EVICTED, Cause.EXIT])
def test_only_lost_attempts_are_reinstated(queue: Queue, cause: Cause) -> None:
    number = queue.submit(Spec("true", retries=3))
    (old,) = start(queue, JobId(number))
    finish(queue, old, exit=1, cause=cause)
    assert queue.dispatch.apply_reports([ended(old)], NOW).remove == [old.key]
    assert states(queue, number) == ["queued"]


def test_another_node_cannot_reinstate_an_attempt(queue: Queue) -> None:
    """Homes may be shared, so the attempt is not removed either: its own node may still report it."""
    old, _ = lost(queue, again=False)
    others = [
        ended(old, node="n2"),
        AttemptReport(old.key, Phase.LOST, "n2"),
        AttemptReport(old.key, Phase.RUNNING, "n2"),
    ]
    assert queue.dispatch.apply_reports(others, NOW) == type(queue.dispatch.apply_reports([], NOW))()
    assert queue.dispatch.apply_reports([ended(old)], NOW).fetch == [old.key]


def test_an_outdated_report_removes_no_files(queue: Queue) -> None:
    """The reply to a start may arrive after the end."""
    queue.submit(TRUE)
    (request,) = start(queue, JobId(1))
    queue.dispatch.apply_reports([AttemptReport(request.key, Phase.ENDED, "n1", exit=0, cause=Cause.EXIT)], NOW)
    queue.dispatch.publish([(request.key, "", True, "")], NOW, {request.key: UnfetchedFiles(("a",), 1)})
    for phase in (Phase.RUNNING, Phase.ENDED):
        taken = queue.dispatch.apply_reports([AttemptReport(request.key, phase, "n1")], NOW)
        assert (taken.keep, taken.remove) == ([request.key], [])
    queue.results.set_remaining_files(request.key, None)
    assert queue.dispatch.apply_reports([AttemptReport(request.key, Phase.RUNNING, "n1")], NOW).remove == [request.key]


def test_keys_of_other_queues_are_not_touched(queue: Queue) -> None:
    queue.submit(TRUE)
    (request,) = start(queue, JobId(1))
    theirs = AttemptKey("ffffffff", JobId(1), 1)
    assert (
        queue.dispatch.apply_reports([AttemptReport(theirs, phase) for phase in Phase], NOW)
        == type(queue.dispatch.apply_reports([], NOW))()
    )
    assert (
        queue.dispatch.publish([(theirs, "", True, "")], NOW) == {}
        and queue.dispatch.mark_lost([theirs], "", NOW) == []
    )
    assert queue.dispatch.start_requests([theirs, request.key]) != [] and states(queue, 1) == ["running"]


def test_an_engine_that_places_by_itself(queue: Queue) -> None:
    number = queue.submit(TRUE)
    (request,) = queue.dispatch.place([Placement(JobId(number), "", SandboxLevel.PLAIN)], NOW)
    queue.dispatch.apply_reports([AttemptReport(request.key, Phase.WAITING)], NOW)
    assert (queue.job(JobId(number)).state, queue.job(JobId(number)).node) == (JobState.QUEUED, "")
    queue.dispatch.apply_reports([AttemptReport(request.key, Phase.RUNNING, "node\x1b7")], NOW)
    assert queue.job(JobId(number)).node == "node·7" == queue.attempts(JobId(number))[0].node


def test_reports_are_sanitised(queue: Queue) -> None:
    number = queue.submit(TRUE)
    (request,) = start(queue, JobId(number))
    queue.dispatch.apply_reports(
        [AttemptReport(request.key, Phase.ENDED, exit=1, cause=Cause.EXIT, why="\x1b[2J" + "x" * 9999)], NOW
    )
    queue.dispatch.publish([(request.key, "", True, "")], NOW)
    why = queue.job(JobId(number)).why
    assert why.startswith("·[2J") and len(why) == 500


def test_an_adopted_copy_looks_for_a_moving_job_on_both_nodes(queue):
    (request,) = queue.dispatch.hand_over([Placement(id := JobId(queue.submit(TRUE)), "a", SandboxLevel.PLAIN)], 2e9)
    queue.dispatch.announce_move(request.key, "b")
    queue.controllers.take_over(1, "ada@desk", {}, {}, 1)
    assert queue.dispatch.take_back([request.key], 2e9) and queue.job(id).node == "b"
    assert not queue.dispatch.take_back([request.key], 2e9) and queue.attempts(id) == []


def test_an_attempt_that_was_lost_at_night_ends_when_its_node_starts_the_next(queue):
    id = JobId(queue.submit(TRUE))
    queue.requests.hand_over([id.number])
    (request,) = queue.dispatch.hand_over([Placement(id, "a", SandboxLevel.PLAIN)], NOW)
    queue.dispatch.apply_reports([AttemptReport(request.key, Phase.LOST, "a", is_continued=True)], NOW + 40000, "ssh")
    queue.dispatch.apply_reports(
        [AttemptReport(queue.attempts(id)[1].key, Phase.RUNNING, "a", elapsed=39900.0)], NOW + 40000, "ssh"
    )
    assert [(attempt.placed, attempt.ended) for attempt in queue.attempts(id)] == [(NOW, NOW + 100), (NOW + 100, None)]


@pytest.mark.parametrize(
    ("line", "state", "prefix"),
    [
        ("running survivors=77,x,78", JobState.RUNNING, ""),
        ("frozen survivors=77,78 took=5", JobState.FROZEN, ""),
        ("ended exit=0 cause=exit survivors=77,78 why=", JobState.SUCCEEDED, ""),
        ("ended exit=3 cause=exit survivors=77,78 why=", JobState.FAILED, "exit status 3; "),
        ("ended exit=143 cause=cancelled survivors=77,78 why=", JobState.CANCELLED, "cancelled; "),
        ("ended exit=143 cause=wall survivors=77,78 why=", JobState.FAILED, "time limit exceeded; "),
        ("ended exit=143 cause=evicted survivors=77,78 why=it is in use", JobState.QUEUED, "it is in use; "),
    ],
)
def test_survivors_are_named_and_prevent_a_retry(queue: Queue, line: str, state: JobState, prefix: str) -> None:
    id = JobId(queue.submit(Spec("true", retries=1)))
    (request,) = queue.dispatch.place([Placement(id, "n1", SandboxLevel.PLAIN)], NOW)
    queue.dispatch.apply_reports([parse_report(f"{request.key} {line}".encode(), "n1")], NOW + 5)
    queue.dispatch.publish([(request.key, "", True, "")], NOW + 6)
    warning = (
        "could not stop processes of another user on n1; fix: end them with sudo if `ps -f 77 78` still shows them"
    )
    assert queue.job(id).state is state
    assert queue.attempts(id)[-1].why == prefix + warning


@pytest.mark.parametrize("steps", ["cancel lose", "lose cancel", "lose place cancel end", "lose place lose cancel"])
def test_a_cancel_is_unconfirmed_until_every_silent_node_has_it(queue: Queue, steps: str) -> None:
    id = JobId(queue.submit(TRUE))
    keys = []
    for index, step in enumerate(["place", *steps.split()]):
        now = NOW + 10 * index
        node = f"n{len(keys)}"
        if step == "place":
            (request,) = queue.dispatch.place([Placement(id, f"n{len(keys) + 1}", SandboxLevel.PLAIN)], now)
            keys.append(request.key)
        elif step == "lose":
            queue.dispatch.mark_lost(keys[-1:], "it is silent", now, may_still_run=True)
        elif step == "cancel":
            queue.requests.cancel([id], now)
        else:
            queue.dispatch.apply_reports(
                [AttemptReport(keys[-1], Phase.ENDED, node, exit=143, cause=Cause.CANCELLED)], now
            )
            queue.dispatch.publish([(keys[-1], "", True, "")], now)
    for key in keys[: steps.count("lose")]:
        assert (queue.job(id).state, queue.job(id).why) == (JobState.CANCELLED, UNCONFIRMED)
        queue.handovers.confirm_cancels([key])
    assert queue.job(id).why == "cancelled"


def test_survivors_prevent_a_retry_in_any_wording(queue: Queue) -> None:
    id = JobId(queue.submit(Spec("true", retries=1)))
    (request,) = queue.dispatch.place([Placement(id, "n1", SandboxLevel.PLAIN)], NOW)
    report = AttemptReport(request.key, Phase.ENDED, "n1", exit=3, cause=Cause.EXIT, survivors="some remain")
    queue.dispatch.apply_reports([report], NOW + 5)
    queue.dispatch.publish([(request.key, "", True, "")], NOW + 6)
    assert queue.job(id).state is JobState.FAILED
    assert [attempt.key for attempt in queue.results.list_with_survivors(id.number)] == [request.key]
