"""Prepare the start of a project's job while it is being submitted, for `gridtui run`.

The logins and the first samples begin at once, beside the scan of the project. If the scan would have to copy much, and
a node can start the job now, the contents go straight to that node instead (reader.py).

The snapshot then lacks copies. They are needed if the job waits after all, or runs again, perhaps after hours of edits.
So `guard` makes them, unless the job succeeds within seconds.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Coroutine
from dataclasses import replace
from importlib import import_module
from typing import TYPE_CHECKING, Any, Self

from ...errors import GridtuiError, InputError
from ...model import Node, login_key
from ...model.engines import SSH_ENGINE
from ..dispatch.routing import EngineRouter, accepts_engine, find_candidates
from ..model import JobId, JobState, Spec, get_checkout, uses_workspace
from ..staging import snapshots
from ..staging.model import describe_progress
from .record import ProjectRecord, name_project

if TYPE_CHECKING:
    from ...ssh import Pool
    from ..engines.ssh import SshEngine
    from ..spec.submission import Submission
    from ..system.access import JobAccess
    from .stream import ContentStream
    from .transfer import Survey

_LINK_PATIENCE = 2.0
_MIN_RATE = 20 << 20
"""The scan waits for the link for this many seconds, and beyond that only while so many bytes per second go through.

Otherwise it copies the rest, because the job must not get edits that the user makes during a long transfer.
"""
_START_PATIENCE = 1.0
"""Seconds after which a job that is not on the expected node gets its copies."""
_RUN_PATIENCE = 5.0
"""Seconds after which any job does."""


class HeadStart:
    """The early work for one submission. Use it as a context around submitting the job and waiting for it.

    It is also the `Destination` of reader.py, whose methods run in the thread of the scan.
    """

    _spec: Spec
    """The job, from `begin` on."""

    def __init__(self, access: JobAccess) -> None:
        self._access = access
        self._loop = asyncio.get_running_loop()
        self._stack = contextlib.AsyncExitStack()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._may_send = False
        self._stopped = threading.Event()
        self._engine: SshEngine | None = None
        self._login: Node | None = None
        """The job login of the node that can start the job now."""
        self._survey: Survey | None = None
        self._stored: frozenset[str] = frozenset()
        """The digests that the node has confirmed."""
        self._has_streamed = False
        self._may_lack_copies = False
        self._finding: asyncio.Task[None] | None = None
        self._copying: asyncio.Task[None] | None = None
        self._describe: Callable[[], str] = lambda: ""

    async def __aenter__(self) -> Self:
        self._pool = await self._stack.enter_async_context(self._access.fleet.hold_connections())
        return self

    async def __aexit__(self, *_: object) -> None:
        self._stopped.set()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._stack.aclose()

    @property
    def progress(self) -> str:
        """What is being sent or copied, or ""."""
        return self._describe()

    def _spawn[Result](self, work: Coroutine[Any, Any, Result]) -> asyncio.Task[Result]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        return task

    # ---- before the scan ----

    async def begin(self, submission: Submission) -> None:
        """Begin to log in and to sample for a valid submission."""
        spec = submission.spec
        fleet = self._access.fleet
        self._spec = spec
        is_due = not (submission.held or submission.after)
        if not is_due or EngineRouter(fleet).engine_for(spec) != SSH_ENGINE:
            return
        runs_once = submission.count == 1 and not (spec.has_ranks or spec.retries or spec.verify)
        self._may_send = runs_once and uses_workspace(spec)

        likely_nodes = self._list_candidates()[:1]
        for name in likely_nodes:
            self._spawn(_log_in(self._pool, self._choose_login(name)))
        if not self._access.queue.dispatcher_info():
            # The login goes on during these slow imports. It imports none of their modules, so there is no deadlock.
            await asyncio.to_thread(import_module, "gridtui.monitor.job_logins")
            await self._stack.enter_async_context(fleet.monitoring())

    def _list_candidates(self) -> list[str]:
        """Return the nodes that the job may go to. Those with a workspace of the project come first."""
        fleet = self._access.fleet
        selected = find_candidates(fleet, self._spec.where)
        names = dict.fromkeys(name for name in selected if accepts_engine(fleet.nodes[name], SSH_ENGINE))
        return list(dict.fromkeys([*(name for name in self._list_used_nodes() if name in names), *names]))

    def _list_used_nodes(self) -> list[str]:
        root = get_checkout(self._spec).root
        return ProjectRecord(root).list_nodes() if root else []

    def _choose_login(self, name: str) -> Node:
        node = self._access.fleet.nodes[name]
        return replace(node, job_user=self._spec.user or node.job_user).for_jobs()

    # ---- for the scan ----

    def prepare(self) -> None:
        if self._may_send:
            self._loop.call_soon_threadsafe(self._start_finding)

    def find(self) -> bool:
        async def wait() -> None:
            await self._start_finding()

        if self._may_send:
            self._call(wait())
            self._may_lack_copies = self._survey is not None
        return self._may_lack_copies

    def has(self, digest: str) -> bool:
        return digest in self._stored or (self._survey is not None and self._survey.has(digest))

    def send(self, write: Callable[[ContentStream], None], total_bytes: int) -> None:
        self._call(self._send(write, total_bytes))

    def report_copied(self, done_bytes: int, total_bytes: int) -> None:
        self._describe = lambda: describe_progress("reading the project", done_bytes, total_bytes)

    def _call(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` in the event loop, and wait for it. Raises InputError if the submission is given up."""
        if self._stopped.is_set():
            work.close()
            raise InputError("reading the inputs was stopped")

        async def run() -> None:
            await self._spawn(work)

        asyncio.run_coroutine_threadsafe(run(), self._loop).result()

    def _start_finding(self) -> asyncio.Task[None]:
        if self._finding is None:
            self._finding = self._spawn(self._find_node())
        return self._finding

    async def _find_node(self) -> None:
        """Find a node that can start the job now, and ask it what it has. Without one, the scan makes all copies."""
        from ..dispatch.survey import NodeSurvey
        from ..engines.ssh import SshEngine

        access = self._access
        queue = access.queue
        has_competitors = bool(queue.dispatch.ready_jobs(time.time()))  # they may get the node first
        if has_competitors or self._stopped.is_set():
            return
        engines = await self._stack.enter_async_context(access.open_engines(queue))
        engine = engines.get(SSH_ENGINE).unguarded
        if not isinstance(engine, SshEngine):
            return
        self._engine = engine
        nodes = NodeSurvey(access.queues.build_view(queue), queue, engines, reserved={})
        candidates = self._list_candidates()
        preferred = [name for name in self._list_used_nodes()[:1] if name in candidates]
        # The node with the workspace usually gets the job, so ask it without waiting for that decision.
        surveys = {name: self._spawn(self._ask(engine, name)) for name in preferred}
        with contextlib.suppress(GridtuiError):  # the dispatcher will meet the same error, and report it
            name = await nodes.find_free_node(self._spec, candidates, preferred)
            if name:
                self._login = self._choose_login(name)
                self._survey = await (surveys.get(name) or self._ask(engine, name))

    async def _ask(self, engine: SshEngine, name: str) -> Survey | None:
        """Ask a node what it has of the project. Returns None if it is not to get a stream."""
        with contextlib.suppress(GridtuiError):
            return await engine.survey_for_stream(self._choose_login(name), self._spec, self._access.queue.id)
        return None

    async def _send(self, write: Callable[[ContentStream], None], total_bytes: int) -> None:
        assert self._engine
        assert self._login
        login = self._login
        root = get_checkout(self._spec).root

        def write_with_limit(stream: ContentStream) -> None:
            def cut_off_if_slow() -> None:
                if stream.waited_seconds > _LINK_PATIENCE + stream.sent_bytes / _MIN_RATE:
                    stream.is_open = False

            stream.on_wait = cut_off_if_slow
            began = time.monotonic()
            action = f"sending to {login.name}"
            self._describe = lambda: describe_progress(action, stream.sent_bytes, total_bytes, time.monotonic() - began)
            write(stream)

        project = name_project(self._access.queue.id, root)
        verdicts = await self._engine.workspaces.stream_to_inbox(login, project, total_bytes, write_with_limit)
        self._stored |= verdicts.stored
        self._has_streamed = True
        if verdicts.stored:
            await asyncio.to_thread(ProjectRecord(root).note_node, login.name)  # so that the job is placed there

    # ---- after the submission ----

    def pass_on(self, number: int) -> None:
        """Give the node's answer to this process's dispatcher, so that it need not ask again for this submission."""
        if self._survey and self._login and not self._has_streamed:
            self._access.early_surveys[number, login_key(self._login)] = self._survey

    async def guard(self, id: JobId) -> None:
        """Make the missing copies as soon as the job does not start where it was expected, or does not end quickly."""
        self._describe = lambda: ""
        if self._finding:
            self._finding.cancel()  # if the scan has not needed it after all
        if not self._may_lack_copies or not self._login:
            return
        self._spec = self._access.queue.spec(id.number)  # now with its snapshot
        await asyncio.to_thread(_warm_up, self._spec.snapshot)
        await asyncio.sleep(_START_PATIENCE)
        job = self._access.queue.job(id)
        if job.state is not JobState.QUEUED and job.node == self._login.name:
            await asyncio.sleep(_RUN_PATIENCE - _START_PATIENCE)
        await asyncio.shield(self._start_copying())

    async def finish(self, id: JobId) -> None:
        """Complete the copies, unless the job has succeeded."""
        if not self._may_lack_copies:
            return
        with contextlib.suppress(GridtuiError):  # the queue may be unusable, which the caller has reported
            self._spec = self._access.queue.spec(id.number)
            if self._access.queue.job(id).state is not JobState.SUCCEEDED:
                await self._start_copying()

    def _start_copying(self) -> asyncio.Task[None]:
        if self._copying is None:
            self._copying = self._spawn(asyncio.to_thread(self._copy))
        return self._copying

    def _copy(self) -> None:
        def on_progress(done_bytes: int, total_bytes: int) -> None:
            if self._stopped.is_set():
                raise InputError("reading the inputs was stopped")
            self._describe = lambda: describe_progress("keeping a copy for a retry", done_bytes, total_bytes)

        spec = self._spec
        try:
            snapshots.add_copies(spec.snapshot, spec.inputs, get_checkout(spec).root, on_progress=on_progress)
        except GridtuiError as error:
            if not self._stopped.is_set():
                text = f"cannot keep a copy of the project, so a retry needs your files unchanged: {error.message}"
                self._loop.call_soon_threadsafe(self._access.on_warning, text)


def _warm_up(snapshot: str) -> None:
    """Read a snapshot into this process's cache while the dispatcher still waits for its node."""
    with contextlib.suppress(InputError):
        snapshots.load(snapshot)


async def _log_in(pool: Pool, login: Node) -> None:
    with contextlib.suppress(GridtuiError):  # the pool remembers it for the dispatcher
        await pool.connect(login)
