"""Counting results, the reliability of nodes, and the placement of further runs."""

import contextlib
import random
import sqlite3

import pytest

from gridtui._base.store.database import Database
from gridtui.jobs.dispatch.verify import count_votes, digest_result
from gridtui.jobs.model import (
    FUNCTION_OUTPUTS,
    AttemptKey,
    AttemptReport,
    Cause,
    JobId,
    Phase,
    Placement,
    ReadyJobs,
    ResultVerdict,
    SandboxLevel,
    Spec,
    Verification,
)
from gridtui.jobs.placement import NodeOffer, explain, plan
from gridtui.jobs.queue import Queue
from gridtui.jobs.queue.schema import MIGRATIONS, encode_spec
from gridtui.jobs.queue.verification import Vote

VERIFIED = Spec("true", verify=Verification())


def decide(rule, results, more_owners=True):
    """`results` has one word per run: a letter for the owner, and one for the result."""
    *earlier, last = (Vote(number, word[0], word[0], word[1]) for number, word in enumerate(results.split(), 1))
    return count_votes(rule, earlier, last, more_owners)


@pytest.mark.parametrize(
    ("quorum", "runs", "results", "more_owners", "verdict", "wrong"),
    [
        (2, 0, "aX", True, "pending", ""),
        (2, 0, "aX bX", False, "confirmed", ""),
        (2, 0, "aX aX", True, "pending", ""),
        (2, 0, "aX bY", False, "undecided", ""),
        (2, 2, "aX bY", True, "undecided", ""),
        (2, 3, "aX bY cY", True, "confirmed", "a"),
        (2, 3, "aX bY cZ", True, "undecided", ""),
        (2, 0, "aX bY cZ dY", True, "confirmed", "ac"),
        (3, 4, "aX bY cZ", True, "undecided", ""),
    ],
)
def test_votes(quorum, runs, results, more_owners, verdict, wrong):
    verification = decide(Verification(quorum, runs), results, more_owners)
    assert (verification.verdict, "".join(one.node for one in verification.wrong)) == (verdict, wrong)


def test_the_digest_covers_names_contents_and_links_but_not_the_log(tmp_path):
    def digest(number, files):
        for name, content in files.items():
            (path := tmp_path / str(number) / name).parent.mkdir(parents=True, exist_ok=True)
            path.symlink_to(content[1:]) if content.startswith("@") else path.write_text(content)
        (log := tmp_path / "log").write_text(str(number))
        return digest_result(Spec("true", outputs=("*",)), AttemptKey("q", JobId(7), 1), tmp_path / str(number), log)

    trees = [
        {},
        {"a": ""},
        {"a": "1"},
        {"b": "1"},
        {"d/a": "1"},
        {"a": "@1"},
        {"a": "@/"},
        {"a": "1", "b": "2"},
        {"a": "2", "b": "1"},
    ]
    assert len({digest(*pair) for pair in enumerate(trees)}) == len(trees)
    assert digest(100, {"a": "1"}) == digest(101, {"a": "1"})


GOOD = b"\ngridtui-result:R09PRA==\n"
BAD = b"\ngridtui-result:QkFE\n"
NOISE = b"late output\n" * 500


@pytest.mark.parametrize(
    ("first", "second", "equal"),
    [
        ((b"a" + GOOD, None), (b"b" + GOOD + NOISE, None), True),
        ((GOOD + NOISE, None), (BAD + NOISE, None), False),
        ((GOOD, None), (GOOD + BAD, None), False),
        ((b"", "7.1"), (NOISE, "7.2"), True),
        ((b"", "7.1"), (BAD + NOISE, "7.2"), False),
        ((b"", "7.1"), (b"", "8.2"), False),
    ],
    ids=["same value", "hidden values", "second value", "same file", "value overrides file", "file of another job"],
)
def test_the_digest_of_a_function_covers_what_the_caller_will_read(tmp_path, first, second, equal):
    def digest(attempt, output, file):
        (directory := tmp_path / str(attempt) / FUNCTION_OUTPUTS[0]).mkdir(parents=True)
        if file:
            (directory / file).write_text("long value")
        (log := tmp_path / "log").write_bytes(output)
        return digest_result(
            Spec("true", outputs=FUNCTION_OUTPUTS), AttemptKey("q", JobId(7), attempt), directory.parent, log
        )

    assert (digest(1, *first) == digest(2, *second)) is equal


def run_job(queue, results):
    id = JobId(queue.submit(VERIFIED))
    for count, word in enumerate(results.split(), 1):
        assert [dict(submission.voters) for submission in queue.dispatch.ready_jobs(1.0)] == [
            {None: set(results[: 3 * (count - 1) : 3])} if count > 1 else {}
        ]
        (request,) = queue.dispatch.place([Placement(id, word[0], SandboxLevel.PLAIN)], 1.0, "ssh")
        queue.dispatch.apply_reports([AttemptReport(request.key, Phase.ENDED, word[0], 0, Cause.EXIT)], 1.0, "ssh")
        verification = count_votes(
            Verification(), queue.results.votes(request.key, "")[0], Vote(count, word[0], word[0], word[1]), True
        )
        queue.dispatch.publish([(request.key, "", True, "")], 1.0, verifications={request.key: verification})
    assert queue.attempts(id)[-1].verdict is ResultVerdict.CONFIRMED


def test_reliability_is_earned_lost_and_regained():
    with Queue.open() as queue:

        def state():
            restriction = queue.node_restrictions().get("a")
            return queue.results.votes(AttemptKey(queue.id, JobId(1), 1), "a")[1], restriction and restriction.closed(
                1e12
            )

        for count in range(10):
            assert state() == (False, None), count
            run_job(queue, "aX bX")
        assert state() == (True, None)
        run_job(queue, "aY bX cX")
        for _ in range(99):
            run_job(queue, "aX bX")
        assert state() == (False, "")
        run_job(queue, "aX bX")
        assert state() == (True, None)
        for _ in range(3):
            run_job(queue, "aY bX cX")
        run_job(queue, "aX bX")
        queue.requests.undrain("a", clear_quarantine=False)  # as after a reboot
        assert state() == (False, "in quarantine: 3 wrong results, the last in job 114")


@pytest.mark.invariant
@pytest.mark.parametrize("seed", range(50))
def test_no_owner_runs_a_job_twice_and_the_explanation_agrees(seed):
    generator = random.Random(seed)
    levels = frozenset({SandboxLevel.PLAIN})
    offers = [
        NodeOffer(f"n{n}", cpus=generator.randint(1, 3), levels=levels, owned_by=generator.choice("abc"))
        for n in range(5)
    ]
    voters = {index: frozenset(generator.sample("abc", generator.randint(0, 3))) for index in range(12)}
    avoid = {index: frozenset({f"n{generator.randrange(5)}"}) for index in range(0, 12, 3)}
    owners = {offer.node: offer.owned_by for offer in offers}
    submission = ReadyJobs(1, "u", 0, VERIFIED, 0.0, range(12), voters=voters, avoid=avoid)
    assert not [
        one for one in plan([submission], offers, lambda _: owners, {}, 1.0) if owners[one.node] in voters[one.id.index]
    ]
    for index in range(12):
        single = ReadyJobs(1, "u", 0, VERIFIED, 0.0, [index], voters=voters, avoid=avoid)
        possible = {one.node for one in explain(single, offers, lambda _: owners, 1.0, index) if one.answer != "no"}
        placed = {one.node for one in plan([single], offers, lambda _: owners, {}, 1.0)}
        assert placed <= possible and bool(placed) == bool(possible) == bool({*owners.values()} - voters[index])


@pytest.mark.invariant
@pytest.mark.parametrize("version", [4, 5, 6])
def test_earlier_versions_are_migrated_and_cannot_skip_verification(tmp_path, version):
    insert = (
        "INSERT INTO attempt (number, element, attempt, node, cpus, level, placed, ended, exit, engine)"
        " VALUES (?, -1, 1, 'a', 1, 0, 0, 1, 0, 'ssh')"
    )
    with contextlib.closing(Database.open("queue", MIGRATIONS[:version], tmp_path)) as old, old.write() as cursor:
        cursor.execute(
            "INSERT INTO submission (name, user, priority, submitted, cpus, labels, retries, is_array, stage)"
            " VALUES ('', 'u', 0, 0, 1, '{}', 0, 0, 'ended')"
        )
        cursor.execute("INSERT INTO spec VALUES (1, ?)", (encode_spec(Spec("true")),))
        cursor.execute("INSERT INTO job (number, element, state, attempt) VALUES (1, -1, 'succeeded', 1)")
        cursor.execute(insert, (1,))
    with Queue.open(tmp_path) as queue, contextlib.closing(sqlite3.connect(tmp_path / "queue.db")) as earlier:
        assert [(one.node, one.exit, one.verdict, one.limits, one.peers) for one in queue.attempts(JobId(1))] == [
            ("a", 0, None, None, ())
        ]
        assert (queue.spec(1), queue.announcements.list_unaudited(10)) == (Spec("true"), [])
        number = queue.submit(VERIFIED)
        with pytest.raises(sqlite3.IntegrityError, match="restart this process"):
            earlier.execute(insert, (number,))
