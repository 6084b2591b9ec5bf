"""A queue of format 8, whose jobs have no inventory, and the processes of earlier releases that still have it open."""

from __future__ import annotations

import contextlib
import json
import sqlite3

import pytest

from gridtui.errors import UsageError
from gridtui.fleet import Fleet
from gridtui.inventory import load
from gridtui.jobs.jobs import get_system
from gridtui.jobs.model import JobId
from gridtui.jobs.queue import Queue
from gridtui.settings import Settings
from tests.jobs.queue.steps import TRUE, UNDO_FORMAT_9, start

INVENTORIES = {
    "lab": "n1 ansible_host=192.0.2.1",
    "copy": "n1 ansible_host=192.0.2.1",
    "home": "n1 ansible_host=198.51.100.1",
    "other": "nas",
}


@pytest.fixture
def state(tmp_path, monkeypatch):
    """Job 1 runs on n1, and job 2 waits."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    for name, text in INVENTORIES.items():
        (tmp_path / name).write_text(text)
    with Queue.open() as queue:
        start(queue, JobId(queue.submit(TRUE)))
        queue.submit(TRUE)
        queue.requests.drain("n1", "new disk")
        queue.requests.drain("n2", "reboot pending")
    with contextlib.closing(sqlite3.connect(tmp_path / "gridtui/queue.db")) as file:
        file.executescript(UNDO_FORMAT_9)
    return tmp_path / "gridtui"


@pytest.mark.invariant
@pytest.mark.parametrize(
    ("noted", "loaded", "serves"),
    [
        ("lab", "lab", True),
        ("lab", "copy", True),
        ("lab", "home", False),
        ("moved away", "lab", True),
        ("moved away", "other", False),
        (None, "lab", True),
        (None, "other", False),
    ],
)
async def test_jobs_belong_to_the_inventory_that_was_last_used(state, noted, loaded, serves):
    if noted:
        paths = [str(state.parent / noted)]
        (state / "queue-hosts.json").write_text(json.dumps({"schema": 1, "files": paths, "sources": paths}))
    with contextlib.closing(Fleet(load([state.parent / loaded]), Settings()).jobs) as jobs:
        await jobs.submit(TRUE)
        assert get_system(jobs).queues.can_dispatch(get_system(jobs).queues.get_owner(1)) is serves
        assert list(jobs.node_restrictions()) == (["n1"] if serves else [])
        assert [job.state for job in jobs.list()] == ["running", "queued", "queued"]


def test_an_ended_job_of_another_host_list_is_not_retried(state):
    (state / "queue-hosts.json").write_text(json.dumps({"schema": 1, "list": "", "firsts": [[1, "a,"], [2, ""]]}))
    with Queue.open() as queue:
        assert queue.requests.retry([JobId(2)]) == []
        with pytest.raises(UsageError, match="has run it with another inventory"):
            queue.requests.retry([JobId(1)])


@pytest.mark.invariant
def test_an_older_process_goes_on_only_with_its_own_jobs(state):
    place = "INSERT INTO attempt (number, element, attempt, node, cpus, level, placed) VALUES (?, -1, 1, 'n1', 1, 0, 0)"
    submit = (
        "INSERT INTO submission (name, user, priority, submitted, cpus, labels, retries, is_array, stage)"
        " VALUES ('', '', 0, 0, 1, '{}', 0, 0, 'waiting')"
    )
    with contextlib.closing(sqlite3.connect(state / "queue.db", isolation_level=None)) as older, Queue.open() as queue:
        older.execute(place, (2,))
        for statement in ((place, (queue.submit(TRUE),)), (submit,)):
            with pytest.raises(sqlite3.IntegrityError, match="restart this process"):
                older.execute(*statement)
        with pytest.raises(sqlite3.OperationalError):
            older.execute("SELECT adopter FROM queue")  # before it takes the lease


async def test_nothing_is_submitted_while_an_older_process_dispatches(state):
    with Queue.open() as queue, queue.lease.hold():
        holder = json.loads((state / "dispatcher.json").read_text())
        del holder["inventories"]
        (state / "dispatcher.json").write_text(json.dumps(holder))
        with (
            contextlib.closing(Fleet(load([state.parent / "home"]), Settings()).jobs) as jobs,
            pytest.raises(UsageError, match="is an older gridtui"),
        ):
            await jobs.submit(TRUE)
