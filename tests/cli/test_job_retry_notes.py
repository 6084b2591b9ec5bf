"""`job wait` says once why a job is queued again."""

import asyncio
from types import SimpleNamespace

from gridtui.cli.jobs.live import report_retries
from gridtui.jobs.model import JobId


async def test_a_retry_is_reported_once_although_the_job_gets_other_reasons():
    id = JobId(1)
    attempt = SimpleNamespace(key=SimpleNamespace(attempt=1), ended=1.0, why="no space left")
    reasons = ["no space left", "needs 1 CPU"]
    has_seen_all = asyncio.Event()

    def list_jobs(**_):
        if not reasons:
            has_seen_all.set()
            return []
        return [SimpleNamespace(id=id, attempt=1, node="n1", why=reasons.pop(0))]

    jobs = SimpleNamespace(list=list_jobs, show=lambda _: SimpleNamespace(attempts=[attempt]))
    notes = []
    reporting = asyncio.create_task(report_retries(jobs, [id], notes.append))
    await has_seen_all.wait()
    reporting.cancel()
    await asyncio.wait([reporting])
    assert notes == ["job 1 is queued again after attempt 1 on n1: no space left"]
