"""Compare the queue with the reference under random requests and reports, through two connections and across restarts.

No job is lost, runs twice at once or succeeds twice, and the stored totals and the ready cache agree with the tables.
"""

from __future__ import annotations

import random
import tempfile
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from gridtui._base.store.database import Database
from gridtui.errors import UsageError
from gridtui.jobs.model import (
    ENDED,
    PLACED,
    After,
    AfterCondition,
    AttemptKey,
    AttemptReport,
    Cause,
    JobId,
    JobState,
    Phase,
    Placement,
    SandboxLevel,
    Spec,
    SubmissionStage,
)
from gridtui.jobs.queue import Queue
from tests.jobs.queue.reference import ReferenceQueue

pytestmark = pytest.mark.slow

SEEDS = st.integers(0, 1 << 64)
PHASES = [Phase.RUNNING, Phase.FROZEN, Phase.ENDED, Phase.ENDED, Phase.LOST, Phase.UNKNOWN, Phase.WAITING]
CAUSES = [None, Cause.EXIT, Cause.EXIT, Cause.EXIT, Cause.CANCELLED, *Cause]


STEPS = [
    *("submit", "submit", "place", "place", "place", "take", "take", "take", "publish", "publish", "publish"),
    *(
        "wait",
        "wait",
        "look",
        "look",
        "lose",
        "lose",
        "restart",
        "prune",
        "cancel",
        "hold",
        "release",
        "retry",
        "retry",
    ),
]


def opened(folder: Path) -> Queue:
    queue = Queue.open(folder)
    # Power cuts are not the subject here, and fsync(2) is what takes most of the time.
    queue._database._connection.execute("PRAGMA synchronous = OFF")
    return queue


class QueueComparison(RuleBasedStateMachine):
    """Every step is done to the queue and to the model."""

    def __init__(self) -> None:
        super().__init__()
        self.place_ = tempfile.TemporaryDirectory()
        self.folder = Path(self.place_.name)
        self.queue = opened(self.folder)
        self.other = opened(self.folder)
        self.reference = ReferenceQueue(self.queue.id)
        self.now = 1000.0
        self.keys: list[AttemptKey] = [AttemptKey("00000000", JobId(1), 1)]
        self.last = 0

    def teardown(self) -> None:
        try:
            self.look(random.Random(0))
        finally:
            self.queue.close()
            self.other.close()
            self.place_.cleanup()

    # A single rule: with one rule per step, Hypothesis omits many in each run and few jobs progress.
    @rule(what=st.sampled_from(STEPS), seed=SEEDS)
    def step(self, what: str, seed: int) -> None:
        rng = random.Random(seed)
        if what == "submit" or not self.reference.all:
            self.submit(rng)
        elif what in ("cancel", "hold", "release", "retry"):
            self.ask(what, rng)
        else:
            does = (self.place, self.take, self.publish, self.lose, self.wait, self.look, self.restart, self.prune)
            ways: dict[str, Callable[[random.Random], None]] = {one.__name__: one for one in does}
            ways[what](rng)

    def one_of_both(self, rng: random.Random) -> Queue:
        return rng.choice((self.queue, self.other))

    def some_id(self, rng: random.Random, whole: bool = True) -> JobId:
        id = rng.choice(list(self.reference.jobs()))
        return JobId(id.number) if whole and rng.random() < 0.4 else id

    def some_keys(self, rng: random.Random) -> list[AttemptKey]:
        """Prefer current and lost attempts."""
        count = [key for key in self.keys if self.reference.current(key)]
        lost = [AttemptKey(self.queue.id, id, one) for id, job in self.reference.jobs().items() for one in job.lost]
        kinds = [kind for kind in (count, count, count, lost, self.keys) if kind]
        return [rng.choice(rng.choice(kinds)) for _ in range(rng.randint(1, 4))]

    def submit(self, rng: random.Random) -> None:
        retries = rng.randint(0, 2)
        held = rng.random() < 0.2
        after = tuple(
            After(self.some_id(rng), rng.choice(list(AfterCondition)))
            for _ in range(rng.choice((0, 0, 1, 2)))
            if self.reference.all
        )
        indices: Sequence[int | None] = [None]
        array: tuple[int, ...] = ()
        items: tuple[str, ...] = ()
        if size := rng.choice((0, 0, 1, 3, 6)):
            if rng.random() < 0.5:
                items = tuple(f"item {n}" for n in range(size))
                indices = list(range(1, size + 1))
            else:
                array = tuple(rng.sample(range(20), size))
                indices = sorted(array)
        spec = Spec("true", retries=retries, name=f"n{retries}")
        number = self.one_of_both(rng).submit(spec, array=array, each=items, after=after, held=held, now=self.now)
        assert number > self.last
        self.last = number
        self.reference.submit(number, indices, retries, tuple(dict.fromkeys(after)), held)

    def place(self, rng: random.Random) -> None:
        share = rng.choice((0.3, 1.0))
        ids = [
            JobId(submission.number, index)
            for submission in self.queue.dispatch.ready_jobs(self.now)
            for index in submission.ready
        ]
        chosen = [id for id in ids if rng.random() < share]
        # Add outdated placements.
        chosen += [self.some_id(rng, whole=False) for _ in range(2)]
        requests = self.queue.dispatch.place([Placement(id, "n1", SandboxLevel.PLAIN) for id in chosen], self.now)
        assert [request.key for request in requests] == self.reference.place(chosen, self.now)
        assert len({request.key.id for request in requests}) == len(requests)
        self.keys += [request.key for request in requests]
        assert self.queue.dispatch.start_requests([request.key for request in requests]) == requests

    def take(self, rng: random.Random) -> None:
        reports = []
        usual = rng.random() < 0.7
        for key in self.some_keys(rng):
            phase = rng.choice((Phase.RUNNING, Phase.ENDED, Phase.ENDED) if usual else PHASES)
            cause = (Cause.EXIT if usual else rng.choice(CAUSES)) if phase is Phase.ENDED else None
            status = rng.choice([0, 0, 0, 1, 137, None]) if phase is Phase.ENDED else None
            reports.append(
                AttemptReport(key, phase, "n1", exit=status, cause=cause, elapsed=rng.choice([None, 0.5, 9.0]))
            )
        taken = self.queue.dispatch.apply_reports(reports, self.now)
        expected = []
        for report in reports:
            if other := self.reference.come_back(report):
                expected.append((other, "forget"))
            expected.append((report.key, self.reference.take(report, self.now)))
        assert taken.fetch == [key for key, what in expected if what == "fetch"]
        assert taken.remove == [key for key, what in expected if what == "forget"]

    def publish(self, rng: random.Random) -> None:
        over = [key for key in self.keys if (job := self.reference.current(key)) and job.over]
        keys = [*over, *self.some_keys(rng)] if rng.random() < 0.5 else self.some_keys(rng)
        ok = rng.random() < 0.8
        states = self.queue.dispatch.publish([(key, "/out", ok, "") for key in keys], self.now)
        expected = {}
        for key in keys:
            if state := self.reference.published(key, ok, self.now):
                expected[key] = state
        assert states == expected

    def lose(self, rng: random.Random) -> None:
        keys = self.some_keys(rng)[:2]
        lost = self.queue.dispatch.mark_lost(keys, "rebooted", self.now)
        assert lost == [key.id for key in keys if self.reference.lose(key, self.now)]

    def ask(self, what: str, rng: random.Random) -> None:
        id = self.some_id(rng)
        queue = self.one_of_both(rng)
        ways: dict[str, tuple[Callable[[], list[JobId]], Callable[[], set[JobId] | None]]] = {
            "cancel": (lambda: queue.requests.cancel([id], self.now), lambda: self.reference.cancel(id)),
            "hold": (lambda: queue.requests.hold([id]), lambda: self.reference.hold(id)),
            "release": (lambda: queue.requests.release([id]), lambda: self.reference.release(id)),
            "retry": (lambda: queue.requests.retry([id], self.now), lambda: self.reference.retry(id, self.now)),
        }
        real, model = ways[what]
        expected = model()
        if expected is None:
            with pytest.raises(UsageError, match="retry the dependency first"):
                real()
        else:
            changed = real()
            assert len(changed) == len(set(changed))
            assert set(changed) == expected

    def wait(self, rng: random.Random) -> None:
        self.now += rng.choice((0.5, 2.0, 10.0, 400.0))

    def restart(self, rng: random.Random) -> None:
        self.queue.close()
        self.queue = opened(self.folder)
        assert self.queue.id == self.reference.queue

    def prune(self, rng: random.Random) -> None:
        assert set(self.one_of_both(rng).dispatch.prune(self.now, days=-1)) == self.reference.prune()

    # Not an invariant: the hard case is several changes by other connections between two reads.
    def look(self, rng: random.Random) -> None:
        ready = self.queue.dispatch.ready_jobs(self.now)
        assert {
            JobId(submission.number, index) for submission in ready for index in submission.ready
        } == self.reference.ready(self.now)
        assert all(
            submission.ready and list(submission.ready) == sorted(submission.ready, key=lambda i: i or 0)
            for submission in ready
        )
        # The updated cache equals a fresh one.
        fresh = opened(self.folder)
        anew = {submission.number: submission for submission in fresh.dispatch.ready_jobs(self.now)}
        fresh.close()
        assert {submission.number for submission in ready} == anew.keys()
        for submission in ready:
            again = anew[submission.number]
            assert (submission.running, submission.priority, submission.spec, list(submission.ready)) == (
                *(again.running, again.priority, again.spec, list(again.ready)),
            )
            assert all(submission.avoid.get(index) == again.avoid.get(index) for index in submission.ready)

    @invariant()
    def jobs_are_alike(self) -> None:
        expected = self.reference.jobs()
        for queue in (self.queue, self.other):
            jobs = queue.jobs()
            assert [job.id for job in jobs] == list(expected)
            assert {job.id: (job.state, job.attempt) for job in jobs} == {
                id: (job.state, job.attempt) for id, job in expected.items()
            }
        assert all(job.successes <= 1 for job in expected.values())
        assert all(job.successes == (job.state is JobState.SUCCEEDED) for job in expected.values())

    @invariant()
    def sums_are_right(self) -> None:
        jobs = self.reference.jobs()
        assert self.queue.counts() == Counter(job.state for job in jobs.values())
        groups = Counter[SubmissionStage]()
        progress = {one.number: one for one in self.queue.progress()}
        assert progress.keys() == self.reference.all.keys()
        for number, one in self.reference.all.items():
            states = Counter(job.state for job in one.jobs.values())
            placed = any(state in PLACED for state in states)
            group = (
                SubmissionStage.RUNNING
                if placed
                else SubmissionStage.ENDED
                if ENDED.issuperset(states)
                else SubmissionStage.WAITING
            )
            groups[group] += 1
            assert (progress[number].counts, progress[number].group) == (states, group)
            assert progress[number].waits == one.waits
            assert {each.after: each.met for each in self.queue.dependencies(number)} == one.after
        assert self.queue.groups() == groups
        for group in SubmissionStage:
            assert {one.number for one in self.queue.progress(group=group)} == {
                number for number, one in progress.items() if one.group is group
            }

    @invariant()
    def one_attempt_is_open_where_a_node_has_it(self) -> None:
        expected = {
            AttemptKey(self.reference.queue, id, job.attempt): job
            for id, job in self.reference.jobs().items()
            if job.state in PLACED
        }
        placed = {one.attempt.key: one for one in self.queue.placed()}
        assert placed.keys() == expected.keys()
        for key, job in expected.items():
            one = placed[key]
            assert (one.state, one.cancelled, one.held) == (job.state, job.request == "cancel", job.request == "hold")
            assert (one.attempt.ended is not None) == (job.over is not None)
        assert set(self.queue.requests.list_cancels()) == {
            key for key, job in expected.items() if job.request == "cancel"
        }
        for id, job in self.reference.jobs().items():
            attempts = self.queue.attempts(id)
            assert [one.key.attempt for one in attempts] == list(job.placed), "no number is given twice"
            open_ones = [one.key for one in attempts if one.ended is None]
            assert open_ones == [key for key in expected if key.id == id and not job.over]
            assert all(one.ended is None or one.ended >= one.placed for one in attempts)

    @invariant()
    def the_file_is_whole(self) -> None:
        database: Database = self.queue._database
        assert database.value("PRAGMA integrity_check") == "ok"
        assert database.rows("PRAGMA foreign_key_check") == []


QueueComparison.TestCase.settings = settings(
    max_examples=20, stateful_step_count=30, deadline=None, suppress_health_check=list(HealthCheck)
)
TestQueueComparison = pytest.mark.timeout(300)(QueueComparison.TestCase)


@pytest.mark.parametrize("seed", range(4))
def test_a_long_walk(seed: int) -> None:
    """Longer than the sequences that Hypothesis prefers."""
    rng = random.Random(seed)
    both = QueueComparison()
    try:
        for _ in range(60):
            for _ in range(6):
                both.step(rng.choice(STEPS), rng.getrandbits(64))
            both.jobs_are_alike()
            both.sums_are_right()
            both.one_attempt_is_open_where_a_node_has_it()
        both.the_file_is_whole()
    finally:
        both.teardown()
