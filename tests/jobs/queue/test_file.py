"""Failures of the queue's file."""

from __future__ import annotations

import contextlib
import sqlite3
from pathlib import Path

import pytest

from gridtui.errors import StateError
from gridtui.jobs.model import JobId, Placement, SandboxLevel
from gridtui.jobs.queue import Queue
from tests._base.store.disks import disk
from tests.jobs.queue.steps import TRUE, UNDO_FORMAT_9, UNDO_FORMAT_10, finish, ready, start, states


@pytest.mark.slow
def test_a_full_disk(tmp_path: Path) -> None:
    with disk(tmp_path / "small", kilobytes=1500) as folder, Queue.open(folder) as queue:
        number = queue.submit(TRUE, array=range(10))
        (request,) = start(queue, JobId(number, 1))
        with pytest.raises(StateError, match=r"queue\.db cannot be written: the disk is full; free some space there"):
            queue.submit(TRUE, array=range(100_000))
        assert len(queue.jobs()) == 10 and ready(queue)[number] == [0, *range(2, 10)]
        finish(queue, request)
        assert states(queue, number).count("succeeded") == 1


def test_a_damaged_file_is_left_as_it_is(tmp_path: Path) -> None:
    with Queue.open(tmp_path) as queue:
        queue.submit(TRUE, array=range(1000))
    path = tmp_path / "queue.db"
    path.write_bytes(b"\0" * 100 + path.read_bytes()[100:])
    before = path.read_bytes()
    with pytest.raises(StateError, match=r"queue\.db is damaged: .*sqlite3 queue\.db \.recover"):
        Queue.open(tmp_path)
    assert path.read_bytes() == before


def test_a_locked_file_times_out(queue: Queue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    queue.submit(TRUE)
    queue._database._connection.execute("PRAGMA busy_timeout = 50")
    with sqlite3.connect(tmp_path / "queue.db", isolation_level=None) as holder:
        holder.execute("BEGIN EXCLUSIVE")
        with pytest.raises(StateError, match="locked by another process"):
            queue.requests.cancel([JobId(1)])
        assert states(queue, 1) == ["queued"]
        holder.execute("ROLLBACK")
    holder.close()
    assert queue.requests.cancel([JobId(1)]) == [JobId(1)]


def test_a_backlog_of_format_7_counts_as_an_explicit_handover(tmp_path):
    with Queue.open(tmp_path) as queue:
        queue.dispatch.hand_over([Placement(JobId(queue.submit(TRUE)), "a", SandboxLevel.PLAIN)], 2e9)
        queue.submit(TRUE)
        jobs = queue.jobs()
    with contextlib.closing(sqlite3.connect(tmp_path / "queue.db")) as file:
        file.executescript(UNDO_FORMAT_9)
        file.executescript(
            "DROP INDEX submission_handover; ALTER TABLE submission DROP handover; ALTER TABLE submission DROP unsent;"
            " ALTER TABLE attempt DROP continued; ALTER TABLE attempt DROP destination; PRAGMA user_version = 7"
        )
    with Queue.open(tmp_path) as queue:
        assert {number: handed.mode for number, handed in queue.handovers.read().items()} == {1: "explicit"}
        assert queue.jobs() == jobs


@pytest.mark.parametrize("is_still_open", [False, True])
def test_the_reasons_of_format_9_become_facts(tmp_path, is_still_open):
    """An earlier release has written them before the upgrade, or goes on writing them after it."""
    with Queue.open(tmp_path) as queue:
        ids = [JobId(queue.submit(TRUE)) for _ in range(3)]
        requests = queue.dispatch.hand_over([Placement(id, "a", SandboxLevel.PLAIN) for id in ids], 2e9)
    with contextlib.closing(sqlite3.connect(tmp_path / "queue.db")) as file:
        if not is_still_open:
            file.executescript(UNDO_FORMAT_10)
        file.executescript("""
            UPDATE attempt SET why = 'no contact with a for too long', lost = 1 WHERE number = 1;
            UPDATE attempt SET why = 'cancelled; could not stop processes of another user on a' WHERE number = 2;
        """)
    with Queue.open(tmp_path) as queue:
        assert queue.handovers.list_abandoned([1, 2, 3]) == {requests[0].key: "a"}
        assert [len(queue.results.list_with_survivors(id.number)) for id in ids] == [0, 1, 0]
        assert queue.handovers.list_unconfirmed(3) == {ids[2]}
