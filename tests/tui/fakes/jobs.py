"""A fake `Jobs` over a real queue, without nodes that run anything."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import os
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Unpack

from gridtui._base.fanout import Stop
from gridtui.errors import GridtuiError, LockedError
from gridtui.jobs.files.leftovers import LeftoverResult
from gridtui.jobs.files.results import find_leftovers
from gridtui.jobs.jobs import JobDetails
from gridtui.jobs.model import (
    After,
    Attempt,
    AttemptKey,
    AttemptReport,
    Cause,
    EngineNode,
    Input,
    Job,
    JobId,
    JobState,
    Needs,
    Phase,
    Placement,
    Sandbox,
    SandboxLevel,
    Spec,
    SubmissionStage,
)
from gridtui.jobs.placement import NodeExplanation, NodeOffer
from gridtui.jobs.queue import DispatcherInfo, NodeRestriction, Queue, SubmissionProgress, SubmissionQuery
from gridtui.jobs.spec import Submission

OPEN_QUEUES = contextlib.ExitStack()
"""Closed after each test, and at the end of a program.

Only `serve` closes a dashboard's fleet, and Pilot tests do not call it.
"""
atexit.register(OPEN_QUEUES.close)


class FakeJobs:
    """The queue is created on first use."""

    def __init__(self, now: Callable[[], float], changes: Callable[[], None]) -> None:
        self._now = now
        self._changes = changes
        self._queue: Queue | None = None
        self.dispatcher: DispatcherInfo | None = None
        """The current dispatcher."""
        self.locked = False
        """Whether another process holds the lease."""
        self.refusals: list[GridtuiError] = []
        """The errors that the next dispatches or reads raise."""
        self.output_error: GridtuiError | None = None
        """The error that `logs` raises."""
        self.dispatched: list[Stop] = []
        self.output: dict[str, list[bytes]] = {}
        """The output by job and attempt: `12.7/1`."""
        self.more = asyncio.Event()
        """Set it to end the output of running jobs."""
        self.explanations: list[NodeExplanation] = []
        self.reads = 0
        self.asked: list[JobId] = []
        self.on_warning: Callable[[str], None] = lambda text: None
        self.offered: Sequence[NodeOffer] = ()
        self.clusters: dict[str, Sequence[EngineNode] | GridtuiError | None] = {}
        """Each engine's nodes or error. None never replies."""
        self.forwarded: list[tuple[Sequence[str], bool]] = []
        self.drain_refusals: Mapping[str, str] = {}

    @property
    def queue(self) -> Queue:
        if self._queue is None:
            self._queue = OPEN_QUEUES.enter_context(Queue.open(_directory()))
        return self._queue

    def adopt(self, folder: Path) -> None:
        """Take a copy of another queue."""
        assert self._queue is None
        self._queue = OPEN_QUEUES.enter_context(Queue.open(_directory(folder)))

    # ---- Jobs ----

    def counts(self) -> dict[JobState, int]:
        self.reads += 1
        if self.refusals:
            raise self.refusals.pop(0)
        return self.queue.counts()

    def groups(self, words: Sequence[str] = ()) -> dict[SubmissionStage, int]:
        return self.queue.groups(words)

    def progress(self, **query: Unpack[SubmissionQuery]) -> list[SubmissionProgress]:
        assert query.get("numbers") or query.get("limit")
        return self.queue.progress(**query)

    def list(
        self,
        *,
        numbers: Sequence[int] = (),
        states: Iterable[JobState] = (),
        node: str = "",
        limit: int | None = None,
        skip: int = 0,
        newest: bool = False,
    ) -> list[Job]:
        assert limit or not states
        return self.queue.jobs(numbers=numbers, states=tuple(states), node=node, limit=limit, skip=skip, newest=newest)

    def show(self, id: JobId) -> JobDetails:
        queue = self.queue
        return JobDetails(queue.job(id), queue.spec(id.number), queue.attempts(id), queue.dependencies(id.number))

    def dispatcher_info(self) -> DispatcherInfo | None:
        return self.dispatcher

    def node_restrictions(self) -> dict[str, NodeRestriction]:
        return self.queue.node_restrictions()

    def usage(self, since: float, until: float, step: float) -> Sequence[float]:
        return self.queue.usage.reserved_cpus(since, until, step)

    async def when_unlocked(self, change):
        return change()

    def cancel(self, ids: Sequence[JobId]) -> Sequence[JobId]:
        self._changes()
        return self.queue.requests.cancel(ids, self._now())

    def retry(self, ids: Sequence[JobId]) -> Sequence[JobId]:
        self._changes()
        return self.queue.requests.retry(ids, self._now())

    def hold(self, ids: Sequence[JobId]) -> Sequence[JobId]:
        self._changes()
        return self.queue.requests.hold(ids)

    def release(self, ids: Sequence[JobId]) -> Sequence[JobId]:
        self._changes()
        return self.queue.requests.release(ids)

    def prioritise(self, ids: Sequence[JobId], priority: int) -> Sequence[JobId]:
        self._changes()
        return self.queue.requests.prioritise(ids, priority)

    def drain(self, node: str, why: str = "") -> None:
        self._changes()
        self.queue.requests.drain(node, why)

    def undrain(self, node: str) -> None:
        self._changes()
        self.queue.requests.undrain(node)

    async def forward_drain(self, names: Sequence[str], drained: bool, why: str = "") -> Mapping[str, str]:
        self.forwarded.append((names, drained))
        return self.drain_refusals

    def engine_names(self) -> Sequence[str]:
        return [*self.clusters]

    def engine_for(self, spec: Spec) -> str:
        return spec.engine or "ssh"

    async def engine_nodes(self, engine: str = "") -> Sequence[EngineNode]:
        if isinstance(reply := self.clusters[engine], GridtuiError):
            raise reply
        return await asyncio.Future[Sequence[EngineNode]]() if reply is None else reply

    async def by_node(self) -> Mapping[tuple[str, str], Sequence[JobId]]:
        return self.queue.by_node()

    async def offers(self, *, contact=True) -> Sequence[NodeOffer]:
        return self.offered

    async def explain(self, id: JobId) -> Sequence[NodeExplanation]:
        self.asked.append(id)
        return self.explanations

    async def preview(self, spec: Spec) -> Sequence[NodeExplanation]:
        return self.explanations

    async def submit_all(self, submissions: Sequence[Submission]) -> Sequence[int]:
        self._changes()
        if isinstance(error := self.clusters.get(submissions[0].spec.engine), GridtuiError):
            self.on_warning(str(error))
        return self.queue.submit_all(submissions, user="ada", now=self._now())

    def leftovers(self, ids: Sequence[JobId]) -> Sequence[Attempt]:
        return find_leftovers(self.queue, ids)

    async def fetch(self, ids: Sequence[JobId], *, into: str) -> Sequence[LeftoverResult]:
        self._changes()
        return []

    async def logs(self, id: JobId, attempt: int | None = None, follow: bool = False) -> AsyncIterator[bytes]:
        if self.output_error is not None:
            raise self.output_error
        for piece in self.output.get(f"{id}/{attempt or self.queue.job(id).attempt}", ()):
            yield piece
        if follow and self.queue.job(id).state in (JobState.STARTING, JobState.RUNNING):
            await self.more.wait()
            yield b"the last line\n"

    _system = SimpleNamespace(dispatching=SimpleNamespace(pause=contextlib.nullcontext))

    async def dispatch(self, stop: Stop | None = None) -> None:
        assert stop
        if self.refusals:
            raise self.refusals.pop(0)
        if self.locked:
            raise LockedError("another run holds the lock dispatcher")
        asked = asyncio.Event()
        stop.listen(asked.set)
        self.dispatched.append(stop)
        self.dispatcher = DispatcherInfo(os.getpid(), "here", self._now(), self._now())
        await asked.wait()
        self.dispatcher = None

    # ---- test controls ----

    def run(
        self, ids: Sequence[JobId], node: str, level: SandboxLevel = SandboxLevel.SYSTEMD, ago: float = 0.0
    ) -> Sequence[AttemptKey]:
        """Start jobs on a node, `ago` seconds before now."""
        then = self._now() - ago
        keys = [order.key for order in self.queue.dispatch.place([Placement(id, node, level) for id in ids], then)]
        self.queue.dispatch.apply_reports(
            [AttemptReport(key, Phase.RUNNING, node, level=level, elapsed=0.0) for key in keys], then
        )
        return keys

    def finish(
        self,
        keys: Sequence[AttemptKey],
        node: str,
        exit: int = 0,
        cause: Cause = Cause.EXIT,
        why: str = "",
        ago: float = 0.0,
        took: float = 12.0,
    ) -> None:
        then = self._now() - ago
        self.queue.dispatch.apply_reports(
            [
                AttemptReport(
                    key, Phase.ENDED, node, exit, cause, why, SandboxLevel.SYSTEMD, took, 9.5, 310 << 20, 4000
                )
                for key in keys
            ],
            then,
        )
        self.queue.dispatch.publish([(key, "/srv/frames" if not exit else "", True, "") for key in keys], then)


def _directory(template: Path | None = None) -> Path:
    folder = Path(tempfile.mkdtemp(prefix="gridtui-jobs-"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    if template is not None:
        shutil.copytree(template, folder, dirs_exist_ok=True)
    return folder


def ids(number: int, *indices: int) -> list[JobId]:
    """Elements of an array."""
    return [JobId(number, index) for index in indices]


RENDER = Spec(
    "#!/bin/sh\nset -e\nblender -b scene.blend -o frame-#### -f $GRIDTUI_INDEX\nsha256sum frame-*",
    name="render",
    labels={"project": "titles"},
    where="cpus>=4 & @linux",
    needs=Needs(cpus=2, memory=4 << 30, wall=3600.0),
    sandbox=Sandbox(least=SandboxLevel.BWRAP),
    env={"TOKEN": "hunter2"},
    inputs=(Input("/home/ada/scene.blend", "scene.blend"),),
    outputs=("frame-*.png",),
    into="/home/ada/frames/{index}",
    retries=2,
)

CLUSTERS = {
    "kubernetes": [
        EngineNode("kubernetes", "pool-a-10", "NotReady", "[red]kubelet[/]\x1b[2J stopped", 16, None, 64 << 30),
        EngineNode("kubernetes", "pool-a-9", "Ready", "", 16, 11.5, 64 << 30, 40 << 30, 0, 0, {"zone": "east"}),
    ],
    "slurm": [
        EngineNode("slurm", "gpu05", "mixed", "", 64, 16, 512 << 30, 128 << 30, 8, 2, {"partition": "gpu"}),
        EngineNode("slurm", "web01", "idle", "", 8, 8, 32 << 30, 32 << 30, 0, 0, {"partition": "all"}),
        EngineNode("slurm", "web07", "drained", "a new fan", 8, 8, 32 << 30, 32 << 30, 0, 0, {"partition": "all"}),
    ],
}

_templates: dict[float, Path] = {}


def fill_queue(jobs: FakeJobs, now: float) -> None:
    """Fill a queue from a template, which is built once per `now` because that takes a second."""
    if now not in _templates:
        template = FakeJobs(lambda: now, lambda: None)
        directory = _directory()
        template._queue = Queue.open(directory)
        _fill(template, now)
        template.queue.close()
        _templates[now] = directory
    jobs.adopt(_templates[now])
    jobs.explanations = [
        NodeExplanation("web03", "chosen", 0.91, "3.2 of 8 cores free"),
        *(NodeExplanation(f"web{n:02}", "could", 0.4, "2.1 of 4 cores free") for n in (2, 4, 5, 7)),
        NodeExplanation("web06", "no", 0.0, "drained: a new disk"),
        *(NodeExplanation(f"db{n:02}", "no", 0.0, "1.2 of 8 cores free, 2 asked for") for n in (1, 2, 3)),
        NodeExplanation("silent", "no", 0.0, "is down: tcp"),
    ]
    jobs.output["2.181/1"] = [
        b"Blender 4.2.1\n",
        *(b"Fra:181 Mem:310.2M \x1b[31m| Rendering %d / 64 samples [b]%d[/]\n" % (n, n) for n in range(1, 48)),
    ]


def _fill(jobs: FakeJobs, now: float) -> None:
    """A busy queue: a running array, dependent and held jobs, failures, hostile names and a drained node."""
    queue = jobs.queue
    queue.submit(Spec("make test", name="old"), user="ben", now=now - 9000)
    jobs.finish(jobs.run([JobId(1)], "web01", ago=8900), "web01", ago=8800)
    queue.submit(RENDER, user="ada", array=range(1, 401), now=now - 1900)
    for start in range(1, 181, 4):
        node = f"web{start % 20 + 1:02}"
        began = 1800 - start * 10
        keys = jobs.run(ids(2, *range(start, start + 4)), node, ago=began)
        jobs.finish(keys[1:], node, ago=max(0, began - 60), took=60)
        jobs.finish(
            keys[:1],
            node,
            exit=3 if start in (41, 89) else 0,
            why="no texture: [b]wood\x1b[2J" if start in (41, 89) else "",
            ago=max(0, began - 61),
            took=61,
        )
    for ago in (600, 300):
        for index in (41, 89):
            keys = jobs.run(ids(2, index), "db02", ago=ago)
            jobs.finish(keys, "db02", 3, why="no texture: [b]wood\x1b[2J", ago=ago - 10)
    running = {"web03": (181, 182), "db02": (183,), "gpu05": (184, 185, 186), "データベース東京一号機": (187,)}
    for node, indices in running.items():
        jobs.run(ids(2, *indices), node, ago=75)
    queue.submit(
        Spec("ffmpeg -i frame-%04d.png film.mp4", name="join"), user="ada", after=[After(JobId(2))], now=now - 1899
    )
    queue.submit(Spec("sleep 5", name="[red]hostile[/]\x1b[31m"), user="[b]eve", now=now - 400, held=True)
    queue.submit(Spec("python train.py", name="train", needs=Needs(8, gpus=1), priority=50), user="cyd", now=now - 300)
    jobs.run([JobId(5)], "gpu05", SandboxLevel.CONTAINER, ago=250)
    queue.submit(Spec("wc -l", name="words", priority=-10), user="ben", each=["a.txt", "b c.txt"], now=now - 200)
    queue.submit(Spec("./flaky", name="flaky"), user="ben", now=now - 150)
    jobs.finish(jobs.run([JobId(7)], "db02", ago=140), "db02", 137, Cause.MEMORY, "out of memory", ago=100)
    queue.requests.drain("web06", "a new disk")
