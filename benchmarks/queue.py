"""Compare the job queue with SQLite queues from PyPI (put, get, done), and measure it with 100,000 jobs.

    python -m benchmarks.queue [--alone 200] [--many 10000] [--jobs 100000]

The peers are huey's storage, litequeue and persist-queue.
All commit with synchronous=FULL, as gridtui does. They track no attempts, nodes, retries, dependencies or counts,
and huey deletes a job when it hands it out. `--alone` commits every step of every job; `--many` enqueues in one batch
and takes 64 at a time, where supported.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import importlib
import resource
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol

from benchmarks import measure
from benchmarks.peers import install
from gridtui.jobs.model import (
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

BATCH = 64
SPEC = Spec("render --frame $GRIDTUI_INDEX", retries=2)


class QueueAdapter(Protocol):
    """A queue under test. Each call is durable when it returns."""

    def put(self, jobs: int) -> None:
        """Enqueue jobs, as one batch if supported."""

    def work(self, jobs: int) -> int:
        """Take and complete up to `jobs` jobs, and return their number."""


class GridtuiQueue:
    def __init__(self, folder: Path) -> None:
        self.queue = Queue.open(folder)

    def put(self, jobs: int) -> None:
        self.queue.submit(SPEC, array=range(jobs) if jobs > 1 else ())

    def work(self, jobs: int) -> int:
        now = time.time()
        chosen: list[Placement] = []
        for submission in self.queue.dispatch.ready_jobs(now):
            chosen += [
                Placement(JobId(submission.number, index), "n1", SandboxLevel.PLAIN)
                for index in submission.ready[:jobs]
            ]
            if len(chosen) >= jobs:
                break
        orders = self.queue.dispatch.place(chosen[:jobs], now)
        ended = [AttemptReport(order.key, Phase.ENDED, "n1", exit=0, cause=Cause.EXIT) for order in orders]
        taken = self.queue.dispatch.apply_reports(ended, now)
        return len(self.queue.dispatch.publish([(key, "/out", True, "") for key in taken.fetch], now))


class Litequeue:
    def __init__(self, folder: Path) -> None:
        self.queue: Any = importlib.import_module("litequeue").LiteQueue(folder / "lite.db")
        self.queue.conn.execute("PRAGMA synchronous = FULL")

    def put(self, jobs: int) -> None:
        with self.queue.transaction() if jobs > 1 else contextlib.nullcontext():
            for number in range(jobs):
                self.queue.put(f"{SPEC.command} {number}")

    def work(self, jobs: int) -> int:
        # pop is a transaction of its own
        found = [message for _ in range(jobs) if (message := self.queue.pop()) is not None]
        with self.queue.transaction() if jobs > 1 else contextlib.nullcontext():
            for message in found:
                self.queue.done(message.message_id, claim_id=message.claim_id)
        return len(found)


class PersistQueue:
    def __init__(self, folder: Path) -> None:
        self.queue: Any = importlib.import_module("persistqueue").SQLiteAckQueue(str(folder / "persist"))

    def put(self, jobs: int) -> None:
        for number in range(jobs):
            self.queue.put(f"{SPEC.command} {number}")

    def work(self, jobs: int) -> int:
        found = [self.queue.get() for _ in range(min(jobs, self.queue.size))]
        for item in found:
            self.queue.ack(item)
        return len(found)


class Huey:
    def __init__(self, folder: Path) -> None:
        storage = importlib.import_module("huey.storage").SqliteStorage
        self.queue: Any = storage("jobs", filename=str(folder / "huey.db"), fsync=True)

    def put(self, jobs: int) -> None:
        for number in range(jobs):
            self.queue.enqueue(f"{SPEC.command} {number}".encode())

    def work(self, jobs: int) -> int:
        found = [data for _ in range(jobs) if (data := self.queue.dequeue()) is not None]
        for data in found:
            self.queue.put_data(data, b"0", is_result=True)
        return len(found)


QUEUES: dict[str, Callable[[Path], QueueAdapter]] = {
    "gridtui": GridtuiQueue,
    "litequeue": Litequeue,
    "persist-queue": PersistQueue,
    "huey": Huey,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--alone", type=int, default=200)
    parser.add_argument("--many", type=int, default=10_000)
    parser.add_argument("--jobs", type=int, default=100_000)
    arguments = parser.parse_args()
    print(measure.machine())
    sys.path.append(str(install("queues")))
    with tempfile.TemporaryDirectory() as name:
        measure_large_queue(Path(name), arguments.jobs)
        compare(Path(name), arguments.alone, 1)
        compare(Path(name), arguments.many, BATCH)


def compare(base: Path, jobs: int, batch: int) -> None:
    runs: dict[str, list[measure.Cost]] = {}
    # Interleaved, so that background load affects all equally.
    for name, make in list(QUEUES.items()) * (5 if batch == 1 else 1):
        with tempfile.TemporaryDirectory(dir=base) as folder:
            method = make(Path(folder))
            _, cost = measure.call(lambda method=method: process_all(method, jobs, batch))  # type: ignore[misc]
            runs.setdefault(name, []).append(cost)
    costs = {name: measure.median_of(each) for name, each in runs.items()}
    peers = [name for name in costs if name != "gridtui"]
    best = min(peers, key=lambda name: costs[name].wall)
    how = "one by one" if batch == 1 else f"put at once, {batch} at a time"
    measure.table(f"{jobs} jobs put, taken and done, {how}", costs, against=best)
    ours = costs["gridtui"]
    peer = costs[best]
    if batch == 1:
        # Compare CPU: wall time is bound by the disk, with four larger commits per job against three.
        measure.check_target(f"CPU against the best peer ({best})", ours.cpu / peer.cpu, 4.0)
    else:
        measure.check_target(f"wall against the best peer ({best})", ours.wall / peer.wall, 0.5)


def process_all(method: QueueAdapter, jobs: int, batch: int) -> None:
    if batch == 1:
        for _ in range(jobs):
            method.put(1)
    else:
        method.put(jobs)
    done = 0
    while found := method.work(batch):
        done += found
    if done != jobs:
        raise RuntimeError(f"{done} of {jobs} jobs were done")


def measure_large_queue(base: Path, jobs: int) -> None:
    """Measure frequent operations and memory with a large queue."""
    folder = base / "ours"
    folder.mkdir()
    before = memory()
    queue = Queue.open(folder)
    numbers = [queue.submit(SPEC, array=range(jobs // 10)) for _ in range(9)]
    print(
        f"\n{jobs:,} jobs queued in 10 submissions, one step of {BATCH} jobs (median of 9; the wall, the disk included)"
    )
    elements = range(jobs)
    used = time.process_time()
    timed("submit an array of all in one", lambda: queue.submit(SPEC, array=elements), 1)
    submitted = time.process_time() - used
    queue.requests.cancel([JobId(numbers[-1] + 1)])
    queue.submit(SPEC, array=range(jobs // 10))
    first, _ = timed("lots, the first time", lambda: queue.dispatch.ready_jobs(time.time()), 1)
    gc.collect()
    resident = memory() - before
    steady, ready = timed("lots, nothing changed", lambda: queue.dispatch.ready_jobs(time.time()))
    spent: dict[str, list[float]] = {}
    for _ in range(9):
        step(queue, spent)
    del ready
    worst = 0.0
    for name, walls in spent.items():
        middle = sorted(walls)[len(walls) // 2]
        worst = max(worst, middle)
        print(f"  {name:38} {1000 * middle:9.2f} ms")
    progress, _ = timed("progress of all submissions", queue.progress)
    for name, query in {
        "progress, one group": lambda: queue.progress(group=SubmissionStage.WAITING, limit=100),
        "counts and groups": lambda: (queue.counts(), queue.groups()),
        "a page of 100 jobs": lambda: queue.jobs(numbers=numbers[:1], states=[JobState.QUEUED], limit=100),
        "placed jobs": queue.placed,
        "pending requests": queue.requests.list_cancels,
        "use over the last hour": lambda: queue.usage.reserved_cpus(time.time() - 3600, time.time(), 60.0),
    }.items():
        timed(name, query)
    queue.close()
    size = (folder / "queue.db").stat().st_size
    print(f"  {'memory of the index and SQLite':38} {resident / 1e6:9.1f} MB")
    print(f"  {'on the disk, for each job':38} {size / (2 * jobs):9.1f} bytes")
    measure.check_target(f"seconds of CPU to submit {jobs:,} elements", submitted, 1.0)
    measure.check_target("ms for lots while nothing changed", 1000 * steady, 1.0)
    measure.check_target(f"ms for the slowest of lots, place, take and published of {BATCH}", 1000 * worst, 20.0)
    measure.check_target("ms for progress of all", 1000 * progress, 20.0)
    measure.check_target("seconds for the first lots", first, 0.5)


def step(queue: Queue, spent: dict[str, list[float]]) -> None:
    """Process one batch as a dispatcher does."""

    def time_of(name: str, do: Callable[[], Any]) -> Any:
        begin = time.perf_counter()
        done = do()
        spent.setdefault(name, []).append(time.perf_counter() - begin)
        return done

    ready = time_of("lots, after a step", lambda: queue.dispatch.ready_jobs(time.time()))
    chosen = [Placement(JobId(ready[0].number, index), "n1", SandboxLevel.PLAIN) for index in ready[0].ready[:BATCH]]
    orders = time_of("place", lambda: queue.dispatch.place(chosen, time.time()))
    runs = [AttemptReport(order.key, Phase.RUNNING, "n1") for order in orders]
    time_of("take, they run", lambda: queue.dispatch.apply_reports(runs, time.time()))
    ends = [AttemptReport(order.key, Phase.ENDED, "n1", exit=0, cause=Cause.EXIT, elapsed=1.0) for order in orders]
    taken = time_of("take, they ended", lambda: queue.dispatch.apply_reports(ends, time.time()))
    time_of("published", lambda: queue.dispatch.publish([(key, "/out", True, "") for key in taken.fetch], time.time()))


def timed(name: str, query: Callable[[], Any], times: int = 9) -> tuple[float, Any]:
    """Print and return the median wall time, with the last result."""
    walls = []
    found = None
    for _ in range(times):
        begin = time.perf_counter()
        found = query()
        walls.append(time.perf_counter() - begin)
    middle = sorted(walls)[times // 2]
    print(f"  {name:38} {1000 * middle:9.2f} ms")
    return middle, found


def memory() -> int:
    """Bytes resident now (proc(5), statm)."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()


if __name__ == "__main__":
    main()
