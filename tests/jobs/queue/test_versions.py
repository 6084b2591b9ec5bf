"""Versions of a submission's inputs, kept shells, and format 11 of the queue, which has brought both."""

import contextlib
import sqlite3

import pytest

from gridtui.jobs.model import Cause, JobId, JobState, Spec, get_checkout, with_streamed_stdin, with_terminal
from gridtui.jobs.queue import Queue
from gridtui.jobs.queue.versions import InputVersion
from tests.jobs.queue.steps import NOW, TRUE, UNDO_FORMAT_11, finish, run, start

FIRST, SECOND, THIRD = (JobId(1, index) for index in (1, 2, 3))
EDITED = InputVersion(NOW + 5, "edited", "abc", is_dirty=True)


def test_each_attempt_keeps_the_version_that_it_got(queue, other):
    queue.submit(Spec("true", snapshot="submitted"), array=[1, 2, 3])
    run(queue, FIRST, SECOND, exit=1)
    assert other.requests.retry_updated([FIRST, THIRD], {1: EDITED}) == [FIRST]
    other.requests.retry([SECOND])

    requests = start(queue, FIRST, SECOND, THIRD)
    assert [request.spec.snapshot for request in requests] == ["edited", "submitted", "submitted"]
    assert get_checkout(requests[0].spec).commit == "abc"
    repeated = queue.dispatch.start_requests([request.key for request in requests])
    assert [request.spec for request in repeated] == [request.spec for request in requests]
    assert [queue.specs.get_for_attempt(one.key).snapshot for one in queue.attempts(FIRST)] == ["submitted", "edited"]
    assert queue.specs.list_snapshots() == {"submitted": True, "edited": True}

    # A plain retry repeats the latest version. An update that never ran does not count as run.
    finish(queue, *requests, exit=1)
    queue.requests.retry([FIRST])
    queue.requests.retry_updated([SECOND], {1: EDITED._replace(snapshot="again")})
    assert queue.specs.list_job_versions(1) == {FIRST: 2, SECOND: 3, THIRD: 1}
    queue.requests.cancel([SECOND])
    assert queue.specs.list_job_versions(1)[SECOND] == 1


@pytest.mark.parametrize(("keep", "states"), [(0, ["queued", "queued"]), (60, ["lost", "failed"])])
def test_a_kept_shell_is_not_started_again(queue, keep, states):
    ids = [JobId(queue.submit(with_terminal(TRUE, keep))) for _ in range(2)]
    lost, evicted = start(queue, *ids)
    queue.dispatch.mark_lost([lost.key], "the node rebooted", NOW)
    finish(queue, evicted, exit=143, cause=Cause.EVICTED)
    assert [queue.job(id).state for id in ids] == states


@pytest.mark.invariant
def test_format_10_is_migrated_and_its_dispatcher_cannot_start_what_it_would_run_wrongly(tmp_path):
    with Queue.open(tmp_path) as queue:
        run(queue, JobId(queue.submit(Spec("true", snapshot="submitted"))), exit=1)
    with contextlib.closing(sqlite3.connect(tmp_path / "queue.db", isolation_level=None)) as earlier:
        earlier.executescript(UNDO_FORMAT_11)

        def place(number):
            columns = "number, element, attempt, node, cpus, level, placed, engine, unaudited, bound"
            earlier.execute(f"INSERT INTO attempt ({columns}) VALUES (?, -1, 9, 'a', 1, 0, 0, 'ssh', 2, 1)", (number,))

        with Queue.open(tmp_path) as queue:
            (attempt,) = queue.attempts(JobId(1))
            assert (attempt.version, attempt.exit, queue.job(JobId(1)).state) == (1, 1, JobState.FAILED)
            queue.requests.retry_updated([JobId(1)], {1: EDITED})
            for number in 1, queue.submit(with_terminal(TRUE, 60)), queue.submit(with_streamed_stdin(TRUE, "/in")):
                with pytest.raises(sqlite3.IntegrityError, match="restart this process"):
                    place(number)
            place(queue.submit(with_terminal(TRUE)))
