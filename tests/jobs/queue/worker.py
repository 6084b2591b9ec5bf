"""A process that uses a queue until it is killed: `python -m tests.jobs.queue.worker DIRECTORY SEED COUNT`.

It sends itself SIGKILL within a transaction, after COUNT SQLite instructions, and prints one line per committed
operation.
"""

from __future__ import annotations

import os
import random
import signal
import sys
from pathlib import Path

from gridtui.jobs.model import PLACED, AttemptReport, Cause, JobId, JobState, Phase, Placement, SandboxLevel, Spec
from gridtui.jobs.queue import Queue

EVERY = 20
"""Instructions between checks of the count."""


def main(folder: Path, seed: int, count: int) -> None:
    rng = random.Random(seed)
    queue = Queue.open(folder)
    left = count

    def step() -> int:
        nonlocal left
        left -= EVERY
        if left <= 0:
            os.kill(os.getpid(), signal.SIGKILL)
        return 0

    queue._database._connection.set_progress_handler(step, EVERY)
    now = 1000.0
    while True:
        now += 1.0
        what = rng.random()
        if what < 0.1:
            size = rng.randint(1, 30)
            number = queue.submit(Spec("true", retries=2), array=range(size), now=now)
            say("submitted", number, size)
        elif what < 0.15:
            if numbers := [one.number for one in queue.progress()]:
                for id in queue.requests.cancel([JobId(rng.choice(numbers), 0)], now):
                    if queue.job(id).state is JobState.CANCELLED:
                        say("cancelled", id)
        elif what < 0.5:
            ready = [
                JobId(submission.number, index)
                for submission in queue.dispatch.ready_jobs(now)
                for index in submission.ready
            ][:10]
            for request in queue.dispatch.place([Placement(id, "n1", SandboxLevel.PLAIN) for id in ready], now):
                say("placed", request.key)
        else:
            keys = [one.attempt.key for one in queue.placed() if one.state in PLACED][:8]
            reports = [
                AttemptReport(key, Phase.ENDED, "n1", exit=rng.choice((0, 0, 1)), cause=Cause.EXIT) for key in keys
            ]
            taken = queue.dispatch.apply_reports(reports, now)
            for key, state in queue.dispatch.publish([(key, "/x", True, "") for key in taken.fetch], now).items():
                say("published", key, state)


def say(*words: object) -> None:
    """Confirm an operation. Call only after its commit."""
    os.write(1, (" ".join(map(str, words)) + "\n").encode())


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))
