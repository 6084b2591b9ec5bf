"""Shortcuts to start, finish and inspect jobs."""

from __future__ import annotations

from gridtui.jobs.model import (
    AttemptReport,
    Cause,
    JobId,
    Phase,
    Placement,
    SandboxLevel,
    Spec,
    StartRequest,
)
from gridtui.jobs.queue import Queue

NOW = 1_000_000.0
TRUE = Spec("true")
UNDO_FORMAT_11 = """
DROP TRIGGER attempt_version; DROP TABLE version; ALTER TABLE job DROP version; ALTER TABLE attempt DROP version;
PRAGMA user_version = 10;
"""
UNDO_FORMAT_10 = f"""{UNDO_FORMAT_11}
DROP TRIGGER attempt_survivors; DROP TRIGGER attempt_abandoned; ALTER TABLE attempt DROP has_survivors;
ALTER TABLE attempt DROP is_abandoned; ALTER TABLE attempt DROP is_sending; PRAGMA user_version = 9;
"""
UNDO_FORMAT_9 = f"""{UNDO_FORMAT_10}
DROP TRIGGER attempt_bound; DROP TRIGGER submission_bound; DROP INDEX submission_inventory; DROP TABLE inventory;
ALTER TABLE submission DROP inventory; ALTER TABLE attempt DROP bound; ALTER TABLE node DROP drained_by;
ALTER TABLE queue DROP evidence; ALTER TABLE submission DROP claimed_by;
ALTER TABLE queue DROP last_unbound; ALTER TABLE queue RENAME former_adopter TO adopter; PRAGMA user_version = 8
"""


def start(queue: Queue, *ids: JobId, node: str = "n1", now: float = NOW) -> list[StartRequest]:
    requests = queue.dispatch.place([Placement(id, node, SandboxLevel.BWRAP, (0, 2)) for id in ids], now)
    queue.dispatch.apply_reports(
        [AttemptReport(request.key, Phase.RUNNING, node, level=SandboxLevel.PLAIN) for request in requests], now
    )
    return requests


def finish(queue: Queue, *requests: StartRequest, exit: int = 0, cause: Cause = Cause.EXIT, now: float = NOW) -> None:
    taken = queue.dispatch.apply_reports(
        [AttemptReport(one.key, Phase.ENDED, one.node, exit=exit, cause=cause) for one in requests], now
    )
    queue.dispatch.publish([(key, "/out", True, "") for key in taken.fetch], now)


def run(queue: Queue, *ids: JobId, node: str = "n1", exit: int = 0, now: float = NOW) -> None:
    finish(queue, *start(queue, *ids, node=node, now=now), exit=exit, now=now)


def states(queue: Queue, number: int) -> list[str]:
    return [job.state.value for job in queue.jobs(numbers=[number])]


def ready(queue: Queue, now: float = NOW) -> dict[int, list[int | None]]:
    return {submission.number: list(submission.ready) for submission in queue.dispatch.ready_jobs(now)}
