"""Submissions are validated and stored unchanged."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path

import pytest

from gridtui.errors import UsageError
from gridtui.jobs.model import (
    AttemptKey,
    Hours,
    Idle,
    Input,
    JobId,
    JobState,
    Mount,
    Needs,
    Placement,
    ReadyJobs,
    Sandbox,
    SandboxLevel,
    Spec,
    StartRequest,
)
from gridtui.jobs.queue import Queue, schema
from tests.jobs.queue.steps import NOW, TRUE, ready


def test_a_submission_round_trips(queue: Queue) -> None:
    spec = Spec(
        "#!/usr/bin/python3\nprint('ü', \"'\")",
        name="na'me\udcff",
        labels={"project": "x; DROP TABLE job"},
        where="gpu.mem>=8G & @render",
        needs=Needs(2.5, 8 << 30, 2, 1 << 30, 5, 60.0),
        sandbox=Sandbox(SandboxLevel.BWRAP, SandboxLevel.SYSTEMD, True, "img", (Mount("/data", "/d", True),)),
        env={"A": "b\n\x1b[31m"},
        inputs=(Input("/home/\udcfe/x", "x"),),
        outputs=("*.png", "-rf"),
        into="/home/{id}",
        retries=3,
        priority=7,
        idle=Idle(1.0, 0.5, Hours(1320, 360), True, 3.0, 4.0, 5.0),
        pack=True,
        output_limit=1000,
    )
    assert schema.decode_spec(schema.encode_spec(spec)) == spec
    bare = schema.decode_spec(schema.encode_spec(TRUE))
    assert bare == TRUE and isinstance(hash(bare.needs), int)

    number = queue.submit(spec, user="eva", each=["a b", "", "\udcff\u2028", "x" * 5000], now=NOW)
    assert queue.spec(number) == spec
    jobs = queue.jobs()
    assert [str(job.id) for job in jobs] == ["1.1", "1.2", "1.3", "1.4"]
    assert [job.item for job in jobs] == ["a b", "", "\udcff\u2028", "x" * 5000]
    one = queue.job(JobId(1, 3))
    assert (one.user, one.name, one.priority, one.cpus, one.labels) == ("eva", "na'me?", 7, 2.5, spec.labels)
    assert (one.state, one.submitted, one.attempt, one.node) == (JobState.QUEUED, NOW, 0, "")
    (submission,) = queue.dispatch.ready_jobs(NOW)
    assert submission == ReadyJobs(1, "eva", 7, spec, NOW, submission.ready)
    (request,) = queue.dispatch.place([Placement(JobId(1, 3), "n1", SandboxLevel.BWRAP, (1,))], NOW)
    assert request == StartRequest(
        AttemptKey(queue.id, JobId(1, 3), 1), spec, "\udcff\u2028", "n1", SandboxLevel.BWRAP, (1,)
    )


def test_a_single_job_has_no_index(queue: Queue) -> None:
    number = queue.submit(TRUE)
    (job,) = queue.jobs()
    assert (str(job.id), job.user != "", job.submitted == pytest.approx(time.time(), abs=60)) == ("1", True, True)
    assert ready(queue) == {number: [None]}
    assert queue.job(JobId(number)) == job


@pytest.mark.parametrize(
    ("array", "each", "what"),
    [
        ((1, 2, 1), (), "more than once"),
        ((-1,), (), "invalid array index -1: must be 0 to 999999999"),
        ((10**9,), (), "index 1000000000"),
        ((1,), ("a",), "not both"),
        ((), ("a\0b",), "NUL"),
        ((), ("\ud800",), "cannot be encoded"),
        (range(1_000_001), (), "1,000,001 elements, at most 1,000,000"),
    ],
)
def test_invalid_arrays(queue: Queue, array: Sequence[int], each: Sequence[str], what: str) -> None:
    with pytest.raises(UsageError, match=what):
        queue.submit(TRUE, array=array, each=each)
    assert queue.jobs() == [] and queue.groups() == {}


def test_elements_start_in_the_order_of_their_indices(queue: Queue) -> None:
    number = queue.submit(TRUE, array=(7, 3, 5))
    assert ready(queue) == {number: [3, 5, 7]}
    assert [job.id.index for job in queue.jobs()] == [3, 5, 7]
    assert [job.id.index for job in queue.jobs(newest=True)] == [7, 5, 3]


def test_each_queue_has_its_own_id(queue: Queue, other: Queue, tmp_path: Path) -> None:
    assert queue.id == other.id
    assert AttemptKey.parse(str(AttemptKey(queue.id, JobId(1), 1))) == AttemptKey(queue.id, JobId(1), 1)
    (tmp_path / "second").mkdir()
    with Queue.open(tmp_path / "second") as second:
        assert second.id != queue.id
