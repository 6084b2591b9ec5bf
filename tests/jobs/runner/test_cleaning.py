"""No job starts between the checks of `clean` and its removals."""

import asyncio
import os
from importlib import resources

from gridtui.jobs.model import Cause

from .builders import build_request
from .conftest import run


async def test_a_job_is_turned_away_while_clean_runs(home, runner):
    """`clean` waits at a FIFO among its checks, and then refuses: it would also remove files outside the home."""
    (home / "controllers").mkdir()
    os.mkfifo(home / "controllers/queue")
    package = resources.files("gridtui.jobs")
    files = "".join(package.joinpath(name).read_text() for name in ("runner/common.sh", "cleanup.sh"))
    script = f"refusal_status=1\n{files}"
    clean = await asyncio.create_subprocess_exec("sh", "-c", script, "sh", "", "", "queue", "0")
    with await asyncio.to_thread((home / "controllers/queue").open, "w") as fifo:
        try:
            report = await run(runner, build_request("true"))
        finally:
            fifo.write("1 another\n")
    assert await clean.wait() == 1
    assert (report.cause, report.why) == (Cause.REFUSED, "gridtui clean is running")
    assert (await run(runner, build_request("true"))).exit == 0


async def test_the_marker_of_a_killed_clean_expires(home, runner):
    (home / "cleaning.host.1").touch()
    os.utime(home / "cleaning.host.1", (0, 0))
    assert (await run(runner, build_request("true"))).exit == 0
