"""The interface that the dashboard needs from a fleet, and the feed that turns fleet events into screen updates.

Thousands of events arrive per second, but only a few messages are posted. The data stays in `StatusFeed` until the app reads it, so nothing
is lost when one message replaces another.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from textual.message import Message

from ..errors import StateError
from ..events import Event, StatusUpdated
from ..model import Mute, MuteKind, Node, PingMethod, Status, Verdict
from ..settings import Settings

if TYPE_CHECKING:
    from .. import exec as execs
    from .. import push as pushes
    from .._base.fanout import Stop
    from ..exec.services import Services
    from ..exec.signals import SignalResult
    from ..inventory import Inventory
    from ..jobs.files.leftovers import CollectionResult
    from ..jobs.jobs import JobDetails
    from ..jobs.model import Attempt, EngineNode, Job, JobId, JobState, Spec, SubmissionStage
    from ..jobs.placement import NodeExplanation, NodeOffer
    from ..jobs.queue import DispatcherInfo, NodeRestriction, SubmissionProgress
    from ..jobs.spec import Submission
    from ..monitor.health import ReasonDetail
    from ..monitor.posture.model import PostureReport
    from ..monitor.probes import Containers, Journal, Process
    from ..ops.files.access import NodeFiles
    from ..ops.forwards import Forwards
    from ..ops.logs import LogLine, LogNotice, LogQuery
    from ..playbooks.artefacts import StoredRun
    from ..playbooks.catalogue import Catalogue
    from ..playbooks.guard import GuardResult
    from ..playbooks.model import ConfirmLosses, PlaybookCallback, PlaybookOutcome, PlaybookPlan, PlaybookResult

READ_INTERVAL = 0.5
"""Seconds between reads of the event queue, and so the minimum time between repaints of values."""


class JobSource(Protocol):
    """The part of `jobs.Jobs` that the dashboard uses. Each synchronous method is one short transaction."""

    on_warning: Callable[[str], None]

    def counts(self) -> Mapping[JobState, int]: ...
    def groups(self, words: Sequence[str] = ()) -> Mapping[SubmissionStage, int]: ...
    def progress(
        self,
        *,
        group: SubmissionStage | None = None,
        numbers: Sequence[int] = (),
        limit: int | None = None,
        skip: int = 0,
        words: Sequence[str] = (),
    ) -> Sequence[SubmissionProgress]: ...
    def list(
        self,
        *,
        numbers: Sequence[int] = (),
        states: Iterable[JobState] = (),
        node: str = "",
        limit: int | None = None,
        skip: int = 0,
        newest: bool = False,
    ) -> Sequence[Job]: ...
    def show(self, id: JobId) -> JobDetails: ...
    def dispatcher_info(self) -> DispatcherInfo | None: ...
    def node_restrictions(self) -> Mapping[str, NodeRestriction]: ...
    def usage(self, since: float, until: float, step: float) -> Sequence[float]: ...
    async def when_unlocked(self, change: Callable[[], str]) -> str: ...
    def cancel(self, ids: Sequence[JobId]) -> Sequence[JobId]: ...
    def retry(self, ids: Sequence[JobId]) -> Sequence[JobId]: ...
    def hold(self, ids: Sequence[JobId]) -> Sequence[JobId]: ...
    def release(self, ids: Sequence[JobId]) -> Sequence[JobId]: ...
    def prioritise(self, ids: Sequence[JobId], priority: int) -> Sequence[JobId]: ...
    def drain(self, node: str, why: str = "") -> None: ...
    def undrain(self, node: str) -> None: ...
    async def forward_drain(self, names: Sequence[str], drained: bool, why: str = "") -> Mapping[str, str]: ...
    def engine_names(self) -> Sequence[str]: ...
    def engine_for(self, spec: Spec) -> str: ...
    async def engine_nodes(self, engine: str = "") -> Sequence[EngineNode]: ...
    async def by_node(self) -> Mapping[tuple[str, str], Sequence[JobId]]: ...
    async def offers(self, *, contact: bool = True) -> Sequence[NodeOffer]: ...
    def leftovers(self, ids: Sequence[JobId]) -> Sequence[Attempt]: ...
    async def fetch(self, ids: Sequence[JobId], *, into: str) -> Sequence[CollectionResult]: ...
    async def submit_all(self, submissions: Sequence[Submission]) -> Sequence[int]: ...
    async def preview(self, spec: Spec) -> Sequence[NodeExplanation]: ...
    async def explain(self, id: JobId) -> Sequence[NodeExplanation]: ...
    def logs(self, id: JobId, attempt: int | None = None, follow: bool = False) -> AsyncIterator[bytes]: ...
    async def dispatch(self, stop: Stop | None = None) -> None: ...


class FleetSource(Protocol):
    """The part of `fleet.Fleet` that the dashboard uses."""

    ask: Callable[[str], Awaitable[str | None]] | None

    @property
    def nodes(self) -> Mapping[str, Node]: ...
    @property
    def inventory(self) -> Inventory: ...
    @property
    def settings(self) -> Settings: ...
    @property
    def ping_method(self) -> PingMethod: ...
    @property
    def jobs(self) -> JobSource: ...
    @property
    def files(self) -> NodeFiles: ...
    @property
    def forwards(self) -> Forwards: ...
    @property
    def services(self) -> Services: ...
    @property
    def recording(self) -> Path | None: ...
    @property
    def recording_error(self) -> str: ...
    @property
    def controller(self) -> Verdict | None: ...
    def status(self, name: str) -> Status: ...
    def select(self, text: str) -> list[str]: ...
    def history(self, name: str, metric: str) -> Sequence[float]: ...
    def log(self) -> Sequence[Event]: ...
    def events(self) -> AsyncIterator[Event]: ...
    async def start(self) -> None: ...
    async def close(self) -> None: ...
    async def reload(self, sources: Sequence[Path] | None = None) -> str: ...
    def refresh(self, names: Iterable[str]) -> None: ...
    def retry(self, name: str) -> None: ...
    async def top(self, name: str, count: int = 20) -> tuple[Process, ...]: ...
    async def journal(self, name: str, unit: str, lines: int = 300) -> Journal: ...
    def logs(
        self, query: LogQuery, *, names: Iterable[str] | None = None, told: Callable[[LogNotice], None] | None = None
    ) -> AsyncGenerator[Sequence[LogLine], None]: ...
    async def containers(self, name: str) -> Containers: ...
    def explain_verdict(self, name: str) -> Sequence[ReasonDetail]: ...
    async def signal(
        self,
        name: str,
        process: Process,
        signal: str,
        *,
        sudo: bool = False,
        ask: Callable[[str], Awaitable[str | None]] | None = None,
    ) -> SignalResult: ...
    def fold(self, names: Iterable[str]) -> str: ...
    def require_writable(self) -> None: ...
    async def exec(
        self,
        task: execs.Task | str,
        *,
        names: Iterable[str] | None = None,
        lines: execs.OnLines | None = None,
        ended: Callable[[execs.ExecResult], None] | None = None,
        ask: Callable[[str], Awaitable[str | None]] | None = None,
        stop: execs.Stop | None = None,
    ) -> dict[str, execs.ExecResult]: ...
    async def push(
        self,
        plan: pushes.TransferPlan,
        *,
        names: Iterable[str] | None = None,
        via_peers: bool = False,
        say: Callable[[str], None] | None = None,
        told: pushes.OnTransferProgress | None = None,
        ended: Callable[[pushes.TransferResult], None] | None = None,
        stop: pushes.Stop | None = None,
    ) -> dict[str, pushes.TransferResult]: ...
    def shell(self, name: str, command: str = "") -> list[str]: ...
    def playbooks(self) -> Catalogue: ...
    def playbook_runs(self) -> Sequence[StoredRun]: ...
    async def playbook(
        self,
        plan: PlaybookPlan,
        *,
        names: Iterable[str] | None = None,
        told: PlaybookCallback | None = None,
        ended: Callable[[PlaybookOutcome], None] | None = None,
        ask: Callable[[str], Awaitable[str | None]] | None = None,
        stop: Stop | None = None,
        confirm_losses: ConfirmLosses | None = None,
        confirm_pause: Callable[[str], Awaitable[bool]] | None = None,
    ) -> PlaybookResult: ...
    async def rollback_playbook(
        self,
        run: str = "",
        where: str = "",
        *,
        password: str | None = None,
        told: PlaybookCallback | None = None,
    ) -> Mapping[str, GuardResult]: ...
    def mutes(self) -> Sequence[Mute]: ...
    async def mute(
        self, names: Iterable[str], hush: MuteKind, *, seconds: float | None = None, why: str = ""
    ) -> Sequence[Mute]: ...
    async def unmute(self, names: Iterable[str], *hushes: MuteKind) -> Sequence[Mute]: ...
    async def posture(self, *, names: Iterable[str] | None = None) -> Mapping[str, PostureReport]: ...
    def stored_posture(self, problem: Callable[[StateError], None] | None = None) -> AsyncIterator[PostureReport]: ...


class RecordedSource(FleetSource, Protocol):
    """A recording that is shown instead of the fleet."""

    @property
    def time(self) -> float: ...
    def set_nodes(self, nodes: Mapping[str, Node]) -> None: ...


class DataChanged(Message, bubble=False):
    """The feed has new data, or a second has passed."""

    def can_replace(self, message: Message) -> bool:
        return isinstance(message, DataChanged)


class StatusFeed:
    """The latest status of every node, and whether more than numbers changed since the app last checked."""

    def __init__(
        self, fleet: FleetSource, post: Callable[[Message], object], clock: Callable[[], float] = time.time
    ) -> None:
        self.fleet = fleet
        self.wall_clock = clock
        self._post = post
        self._statuses = {name: fleet.status(name) for name in fleet.nodes}
        self._changed = False
        self.replay: RecordedSource | None = None
        """Shown instead of the fleet, whose events are still read."""

    @property
    def source(self) -> FleetSource:
        return self.fleet if self.replay is None else self.replay

    def now(self) -> float:
        """The displayed time: the position of the replay, or the wall clock."""
        return (self.replay is not None and self.replay.time) or self.wall_clock()

    def reload_nodes(self) -> None:
        """Follow a changed `fleet.nodes`. Removed nodes keep a status, because open screens may still show them."""
        self._statuses = {name: self.fleet.status(name) for name in {*self._statuses, *self.fleet.nodes}}
        if self.replay is not None:
            self.replay.set_nodes(self.fleet.nodes)
        self._changed = True

    def invalidate(self) -> None:
        self._changed = True

    def status(self, name: str) -> Status:
        """The status from the node's latest event. Cheap enough for all nodes, but its round trips are as old as its sample."""
        return self.replay.status(name) if self.replay is not None else self._statuses[name]

    def live_status(self, name: str) -> Status:
        """Like `status`, but ignores a replay."""
        return self._statuses[name]

    def fresh_status(self, name: str) -> Status:
        """The current status, including round trips. Use it for visible nodes only."""
        if self.replay is not None:
            return self.replay.status(name)
        status = self._statuses[name] = self.fleet.status(name)
        return status

    def take_changed(self) -> bool:
        """Whether a verdict, a fact or the event log changed since the last call."""
        changed, self._changed = self._changed, False
        return changed

    async def run(self, started: Callable[[], None] = lambda: None) -> None:
        """Start the fleet and read its events until it is closed. Raises any error of `Fleet.start`."""
        await self.fleet.start()
        started()
        for name in self._statuses:
            self._statuses[name] = self.fleet.status(name)
        self._changed = True
        loop = asyncio.get_running_loop()
        drained = asyncio.Event()

        def on_drained() -> None:
            # Runs once this task waits, that is, when the queue is drained.
            drained.set()
            self._post(DataChanged())

        loop.call_soon(on_drained)
        async for event in self.fleet.events():
            self._apply(event)
            # Pause after draining the queue; meanwhile it keeps the latest event per node. Otherwise each of 2,500 events per second would
            # wake this task.
            if drained.is_set():
                await asyncio.sleep(READ_INTERVAL)
                drained.clear()
                loop.call_soon(on_drained)

    def _apply(self, event: Event) -> None:
        if isinstance(event, StatusUpdated):
            before = self._statuses.get(event.node)
            self._statuses[event.node] = event.status
            verdict = event.status.verdict
            if (
                before is None
                or before.reach.up != event.status.reach.up
                or before.verdict.alert != verdict.alert
                # No other event reports that a healthy node entered maintenance.
                or before.verdict.maintenance != verdict.maintenance
            ):
                self._changed = True
            return
        self._changed = True
        if event.node is not None and event.node in self._statuses:
            self._statuses[event.node] = self.fleet.status(event.node)
