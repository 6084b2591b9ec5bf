"""Queries: filters, pages, cost, usage over time and pruning."""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count

import pytest

from gridtui.errors import UsageError
from gridtui.jobs.model import (
    After,
    AttemptReport,
    Cause,
    JobId,
    JobState,
    Needs,
    Phase,
    Placement,
    SandboxLevel,
    Spec,
    SubmissionStage,
)
from gridtui.jobs.queue import JobUsage, Queue
from tests.jobs.queue.steps import NOW, TRUE, finish, ready, run, start


def test_job_filters(queue: Queue) -> None:
    first = queue.submit(Spec("true", name="a"), user="eva", array=range(5))
    second = queue.submit(Spec("true", name="b"), user="max")
    run(queue, JobId(first, 1), node="n2", exit=1)
    start(queue, JobId(second))

    def ids(**asked: object) -> list[str]:
        return [str(job.id) for job in queue.jobs(**asked)]  # type: ignore[arg-type]

    assert ids(user="max") == ids(name="b") == ids(states=[JobState.RUNNING]) == ids(node="n1") == ["2"]
    assert ids(states=[JobState.FAILED]) == ids(node="n2") == ["1.1"]
    assert ids(states=[JobState.QUEUED, JobState.FAILED], user="eva") == ["1.0", "1.1", "1.2", "1.3", "1.4"]
    assert ids(numbers=[first], states=[JobState.QUEUED], limit=2, skip=1) == ["1.2", "1.3"]
    assert ids(newest=True, limit=2) == ["2", "1.4"]
    assert ids(numbers=[9]) == ids(name="c") == ids(states=[JobState.LOST]) == []


def test_progress_by_group_and_page(queue: Queue) -> None:
    numbers = [queue.submit(TRUE) for _ in range(6)]
    for now, number in enumerate((3, 1, 2)):
        run(queue, JobId(number), now=NOW + now)
    start(queue, JobId(5))
    assert [one.number for one in queue.progress(group=SubmissionStage.ENDED)] == [2, 1, 3]
    assert [one.number for one in queue.progress(group=SubmissionStage.ENDED, limit=1, skip=1)] == [1]
    assert [one.number for one in queue.progress(group=SubmissionStage.WAITING)] == [4, 6]
    assert [one.number for one in queue.progress(group=SubmissionStage.RUNNING)] == [5]
    assert [one.number for one in queue.progress(newest=True, limit=2)] == [6, 5]
    assert [one.number for one in queue.progress(numbers=[6, 2])] == [2, 6]
    assert queue.groups() == {SubmissionStage.ENDED: 3, SubmissionStage.RUNNING: 1, SubmissionStage.WAITING: 2}
    assert queue.counts() == {JobState.SUCCEEDED: 3, JobState.RUNNING: 1, JobState.QUEUED: 2}
    assert len(numbers) == sum(one.jobs for one in queue.progress())


def _tick(ticks: Iterator[int]) -> int:
    next(ticks)
    return 0


@pytest.mark.slow
def test_dashboard_queries_do_not_grow_with_the_queue(queue: Queue) -> None:
    """Counted in SQLite instructions."""
    connection = queue._database._connection
    connection.execute("PRAGMA synchronous = OFF")
    asked: dict[str, Callable[[], object]] = {
        **{f"progress {group}": partial(queue.progress, group=group, limit=10) for group in SubmissionStage},
        "page": lambda: queue.jobs(numbers=[1], states=[JobState.QUEUED], limit=10),
        "last page": lambda: queue.jobs(numbers=[1], states=[JobState.QUEUED], limit=10, newest=True),
        "all": lambda: queue.jobs(limit=10),
        "newest": lambda: queue.jobs(limit=10, newest=True),
        "running": lambda: queue.jobs(states=[JobState.RUNNING], limit=10),
        **{
            one.__name__: one
            for one in (
                queue.placed,
                queue.requests.list_cancels,
                queue.requests.list_holds,
                queue.groups,
                queue.counts,
            )
        },
    }

    def costs() -> dict[str, int]:
        found = {}
        for name, ask in asked.items():
            ticks = count()
            connection.set_progress_handler(partial(_tick, ticks), 10)
            ask()
            connection.set_progress_handler(None, 0)
            found[name] = 10 * next(ticks)
        return found

    for now in range(36):
        queue.submit(TRUE, array=range(20) if not now else ())
        if 12 < now <= 24:
            run(queue, JobId(now + 1), now=NOW + now)
    start(queue, *(JobId(number) for number in range(2, 14)), JobId(1, 7))
    few = costs()
    start(queue, JobId(queue.submit(TRUE, array=range(20_000)), 7))
    for now in range(150):
        run(queue, JobId(queue.submit(TRUE)), now=NOW + now)
        queue.submit(TRUE)
    many = costs()
    assert all(many[name] < 2 * few[name] + 500 for name in few), (few, many)


def test_use_over_time(queue: Queue) -> None:
    long = queue.submit(Spec("true", needs=Needs(cpus=2.0)))
    short = queue.submit(TRUE)
    waits = queue.submit(TRUE)
    (first,) = start(queue, JobId(long), now=NOW)
    queue.dispatch.place([Placement(JobId(waits), "", SandboxLevel.PLAIN)], NOW)
    (second,) = start(queue, JobId(short), now=NOW + 15)
    finish(queue, second, now=NOW + 20)
    assert queue.usage.reserved_cpus(NOW - 10, NOW + 50, 10) == pytest.approx([0, 2, 2.5, 2, 2, 2])
    finish(queue, first, now=NOW + 25)
    assert queue.usage.reserved_cpus(NOW - 10, NOW + 50, 10) == pytest.approx([0, 2, 2.5, 1, 0, 0])
    assert queue.usage.reserved_cpus(NOW + 5, NOW + 6, 1) == pytest.approx([2])
    for step in (0, -1, 1e-9, 1e9):
        with pytest.raises(UsageError, match="invalid time range"):
            queue.usage.reserved_cpus(NOW, NOW + 10, step)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_usage_is_the_sum_of_attempts(queue: Queue, seed: int) -> None:
    rng = random.Random(seed)
    queue._database._connection.execute("PRAGMA synchronous = OFF")
    for _ in range(60):
        id = JobId(queue.submit(Spec("true", needs=Needs(cpus=rng.choice((0.0, 0.5, 1.0, 3.0))))))
        placed = NOW + rng.uniform(0, 100)
        (request,) = queue.dispatch.place([Placement(id, rng.choice(("", "n1")), SandboxLevel.PLAIN)], placed)
        began = placed + rng.choice((0.0, 5.0))
        if rng.random() < 0.8:
            queue.dispatch.apply_reports([AttemptReport(request.key, Phase.RUNNING, "n1")], began)
        if rng.random() < 0.8:
            ended = began + rng.choice((0.0, 0.1, 3.0, 10.0, 77.0))
            if rng.random() < 0.8:
                finish(queue, request, now=ended)
            else:
                queue.dispatch.mark_lost([request.key], "", ended)
    attempts = [(one, job.cpus) for job in queue.jobs() for one in queue.attempts(job.id)]
    for _ in range(20):
        since = NOW + rng.uniform(-20, 150)
        step = rng.choice((0.3, 1.0, 10.0, 40.0))
        steps = rng.randint(1, 8)
        expected = [0.0] * steps
        for one, cpus in attempts:
            if not one.node:
                continue  # still in its engine's queue
            begin = one.placed if one.started is None else one.started
            end = one.ended or math.inf
            for index in range(steps):
                at = since + index * step
                expected[index] += cpus * max(0.0, min(end, at + step) - max(begin, at)) / step
        assert queue.usage.reserved_cpus(since, since + steps * step + step / 2, step) == pytest.approx(
            expected, abs=1e-6
        )


def test_old_submissions_are_pruned(queue: Queue) -> None:
    old = queue.submit(TRUE)
    late = queue.submit(TRUE, array=(1, 2))
    open_one = queue.submit(TRUE, array=(1, 2))
    (request,) = start(queue, JobId(old))
    finish(queue, request)
    run(queue, JobId(late, 1), JobId(late, 2), now=NOW + 86400)
    run(queue, JobId(open_one, 1))
    assert queue.dispatch.prune(NOW + 86400 * 1.5, days=1) == [old]
    assert queue.dispatch.apply_reports([AttemptReport(request.key, Phase.ENDED, exit=0)], NOW).remove == [request.key]
    assert queue.attempts(JobId(old)) == [] and queue.counts() == {JobState.SUCCEEDED: 3, JobState.QUEUED: 1}
    assert queue.dispatch.prune(NOW, days=9, most=2) == [] and queue.dispatch.prune(NOW, days=9, most=1) == [late]
    assert [one.number for one in queue.progress()] == [open_one]
    assert queue.submit(TRUE) == open_one + 1
    queue.requests.cancel([JobId(open_one), JobId(open_one + 1)], NOW)
    assert len(queue.dispatch.prune(NOW + 1e9)) == 2 and queue.groups() == {}
    assert queue.submit(TRUE) == open_one + 2, "numbers are in keys: none is given twice"


def test_prune_limit(queue: Queue) -> None:
    numbers = [queue.submit(TRUE) for _ in range(5)]
    for at, number in enumerate(numbers):
        run(queue, JobId(number), now=NOW + at)
    later = NOW + 1e9
    assert [set(queue.dispatch.prune(later, limit=2)) for _ in range(4)] == [{1, 2}, {3, 4}, {5}, set()]


def test_only_waiting_jobs_show_a_wait_reason(queue: Queue, other: Queue) -> None:
    first = queue.submit(TRUE)
    array = queue.submit(TRUE, array=(1, 2))
    after = queue.submit(TRUE, after=[After(JobId(array))])
    other.dispatch.ready_jobs(NOW)
    queue.dispatch.set_wait_reasons({first: "needs 1 cpus, 0\033 free", array: "down", after: "no"})
    start(queue, JobId(array, 1))
    assert [job.why for job in other.jobs()] == ["needs 1 cpus, 0· free", "", "down", f"depends on {array}"]
    assert [one.why for one in other.progress()] == ["needs 1 cpus, 0· free", "down", f"depends on {array}"]
    queue.requests.hold([JobId(first)])
    assert queue.job(JobId(first)).why == "" and queue.progress(numbers=[first])[0].why == ""
    queue.requests.release([JobId(first)])
    queue.dispatch.clear_wait_reasons()
    assert {one.why for one in other.progress()} == {"", f"depends on {array}"}
    assert ready(queue) == {first: [None], array: [2]}, "the ready cache is unaffected"


def test_start_progress_is_shown_until_the_job_runs(queue: Queue) -> None:
    ids = [JobId(queue.submit(Spec("true", retries=1))) for _ in range(2)]
    first, second = queue.dispatch.place([Placement(id, "n1", SandboxLevel.PLAIN) for id in ids], NOW)
    queue.dispatch.set_start_progress({first.key: "copies 3 GB\033", second.key: "copies 1 GB"})
    assert [job.why for job in queue.jobs()] == ["copies 3 GB·", "copies 1 GB"]
    queue.dispatch.apply_reports([AttemptReport(first.key, Phase.RUNNING, "n1")], NOW)
    finish(queue, second, exit=1)
    queue.dispatch.set_start_progress({first.key: "late", second.key: "late"})
    assert [job.why for job in queue.jobs()] == ["", "exit status 1"]
    (again,) = start(queue, ids[1], now=NOW + 1)
    queue.dispatch.set_start_progress({second.key: "of an earlier attempt"})
    assert queue.job(again.key.id).why == ""


def test_the_retry_time_is_shown(queue: Queue) -> None:
    now = time.time()
    run(queue, JobId(queue.submit(Spec("false", retries=1))), exit=1, now=now + 60)
    at = time.strftime("%H:%M:%S", time.localtime(now + 61))
    assert queue.job(JobId(1)).why == f"exit status 1; retry at {at}"


def test_job_usage(queue: Queue) -> None:
    number = queue.submit(Spec("true", retries=1), array=(1, 2, 3))
    for exit, cpu, now in ((1, 5.0, NOW), (0, 7.0, NOW + 100)):
        (request,) = start(queue, JobId(number, 1), now=now)
        end = AttemptReport(request.key, Phase.ENDED, "n1", exit=exit, cause=Cause.EXIT, cpu=cpu, memory=9)
        queue.dispatch.apply_reports([end], now + 1)
        queue.dispatch.publish([(request.key, "", True, "")], now + 1)
    queue.dispatch.place([Placement(JobId(number, 2), "n1", SandboxLevel.PLAIN)], NOW)
    assert queue.usage.job_usage([number]) == {
        JobId(number, 1): JobUsage(7.0, 9, began=NOW),
        JobId(number, 2): JobUsage(),
    }


def test_words_choose_submissions(queue: Queue) -> None:
    """Every word must match the name, user, a label, a state or the number."""
    one = queue.submit(Spec("true", name="Render 50%", labels={"project": "Titles", "team": "x"}), user="ada", now=1)
    two = queue.submit(Spec("true", name="render_b"), user="ben", array=[1, 2], now=2)
    three = queue.submit(Spec("true", name="o'clock"), user="ada", held=True, now=3)

    def chosen(words: str) -> list[int]:
        found = queue.progress(words=words.split())
        assert sum(queue.groups(words.split()).values()) == len(found)
        assert queue.progress(words=words.split(), group=SubmissionStage.WAITING, limit=1, skip=1) == found[1:2]
        return [one.number for one in found]

    for words, numbers in {
        "": [one, two, three],
        "RENDER": [one, two],
        "render ada": [one],
        "project=titles": [one],
        "team": [one],
        "ct=t": [one],
        "held": [three],
        "queue": [one, two],
        "queued ben": [two],
        str(two): [two],
        "%": [one],
        "_": [two],
        "o'": [three],
        "'": [three],
        "failed": [],
        "Ä": [],
    }.items():
        assert chosen(words) == numbers, words
    assert chosen(" ".join(["r"] * 500) + "x" * 5000) == [one, two]
