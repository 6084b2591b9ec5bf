"""Show a recording in the dashboard as if it were a live fleet.

`Replay` has the members of a `FleetCore` that the screens use; see `FleetSource`. Files are read in a thread, and every
operation that needs a node is refused.

A recording stores values in tiers, each with its own step, which is the seconds between two values. A stretch is the
part of a recording that is loaded into memory.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

from .. import inventory as inventories
from ..errors import StateError, UsageError
from ..events import Event
from ..model import Mute, Node, PingMethod, Reach, RoundTrips, State, Status, Verdict
from ..monitor.recorder import Recording, RecordingSlice
from ..monitor.recorder.schema import FINE
from ..settings import Settings

if TYPE_CHECKING:
    from ..monitor.health import ReasonDetail
    from ..monitor.history import LiveHistory
    from ..monitor.posture.model import PostureReport

PAST_VALUES = 300
"""The number of past values loaded for plots."""
READ_AHEAD = 360
"""The number of steps loaded beyond the requested time."""
MAX_EVENTS = 1000


class Replay:
    """A recording with a current position. `start` opens it, and `seek` moves the position."""

    # Members of a live fleet that the screens read or set. They have no effect in a replay.
    attached = False
    prometheus = None
    team_history = None
    ask: Any = None
    ask_sudo: Any = None
    on_warning: Any = None
    confirm: Any = None
    on_members_changed: Any = None

    def __init__(self, path: Path, settings: Settings, nodes: Mapping[str, Node] | None = None) -> None:
        """Prepare to show the recording at `path`, which is not opened yet. `nodes` defaults to all its nodes."""
        self.path = path

        # The screens use a replay in place of a `FleetCore`, and also in place of these objects of it.
        self.access = self
        self.live = self
        self.selector = self
        self.queries = self
        self.alerts = self

        self.time = 0.0
        """The displayed time."""
        self.target = 0.0
        """The latest requested time. Relative seeks start here, so that no key is lost while `time` catches up."""
        self.since = 0.0
        """The start of the recording."""
        self.until = 0.0
        """The end of the recording."""
        self.step = float(FINE.step)
        """Seconds between values at the current position."""
        self.alarms: Sequence[float] = ()
        """The times of alerts."""

        # The screens must see a read-only fleet that is sampled and pinged once per step.
        guard = replace(settings.guard, read_only=True)
        intervals = replace(settings.intervals, fast=self.step, ping=self.step)
        self.settings = replace(settings, guard=guard, intervals=intervals)
        self.set_nodes(nodes or {})

        self._statuses: Mapping[str, Status] = {}
        self._recording: Recording | None = None
        self._stretch: RecordingSlice | None = None
        """The loaded part of the recording."""
        self._log: Sequence[Event] = ()
        """The latest events, which are valid from `_log_since` to `_log_until`."""
        self._log_since = 0.0
        self._log_until = 0.0
        self._thread = ThreadPoolExecutor(1, "replay")
        self._closed = asyncio.Event()
        self._moving: asyncio.Task[None] | None = None
        """The task that brings `time` to `target`."""

    def set_nodes(self, nodes: Mapping[str, Node]) -> None:
        self.nodes: Mapping[str, Node] = {name: _without_intervals(node) for name, node in nodes.items()}
        self.inventory = inventories.from_nodes(self.nodes.values())

    # ---- position ----

    def open(self) -> None:
        """Open the file, blocking. Raises StateError."""
        self._thread.submit(self._open).result()

    def _open(self) -> None:
        """Open the recording, unless it is open, and read its period, its nodes and the times of its alerts."""
        if self._recording is not None:
            return
        recording = Recording.open(self.path)
        if not recording.spans:  # the periods in which something was recorded
            recording.close()
            raise StateError(f"{self.path}: the recording is empty")
        self._recording = recording
        self.since = recording.since
        self.until = recording.until
        if not self.nodes:
            self.set_nodes(recording.nodes)
        self.alarms = recording.alarms()

    def seek(self, time: float) -> Awaitable[None]:
        """Go to a time, clamped to the recording. Return an awaitable that ends when that time is loaded.

        Concurrent requests share one task, and the latest wins. Cancelling one of them does not stop that task.
        Awaiting raises StateError if the recording cannot be read.
        """
        self.target = max(self.since, min(self.until, time))
        if self._moving is None or self._moving.done():
            self._moving = asyncio.create_task(self._move())
        return asyncio.shield(self._moving)

    async def _move(self) -> None:
        """Load the requested time, and repeat that if another time was requested meanwhile."""
        try:
            while self.target != self.time:
                target = self.target
                self._statuses, self._log = await self._in_thread(self._load_state, target)
                self.time = target
        finally:
            self.target = self.time  # after a failure, relative seeks start from the displayed time

    def _load_state(self, time: float) -> tuple[Mapping[str, Status], Sequence[Event]]:
        """Return the status of each recorded node and the latest events at a time. This runs in the thread.

        If the loaded stretch does not cover the time, load another one, which may change `step`.
        """
        recording = self._recording
        assert recording is not None
        recorded_nodes = recording.nodes

        stretch = self._stretch
        if stretch is None or not self._is_loaded(stretch, time):
            tier = recording.tier(FINE.step, since=time)  # the finest one that reaches back to this time
            stretch = recording.load_slice(time - PAST_VALUES * tier.step, time + READ_AHEAD * tier.step, tier)
            self._stretch = stretch
            self.step = float(tier.step)

        statuses = {}
        for name, node in self.nodes.items():
            if name in recorded_nodes:
                statuses[name] = replace(stretch.status(name, time), node=node)

        # The list of events stays the same until the next event happens.
        log = self._log
        if not self._log_since <= time < self._log_until:
            log = recording.newest(time, MAX_EVENTS)
            self._log_until = recording.next_event(time)
            self._log_since = time
        return statuses, log

    def _is_loaded(self, stretch: RecordingSlice, time: float) -> bool:
        """Whether the stretch covers `time`, and also the earlier values that the plots show at that time."""
        if not stretch.since <= time < stretch.until:
            return False
        recorded_past = time - self.since
        loaded_past = time - stretch.since
        needed_past = min(PAST_VALUES * stretch.step, recorded_past)
        return loaded_past >= needed_past

    def covers(self, time: float) -> bool:
        """Whether the recording has data at this time."""
        return self._stretch is not None and self._stretch.recorded(time)

    def next_start(self, time: float) -> float | None:
        """The start of the next recorded period, if any."""
        spans = self._recording.spans if self._recording else ()
        return next((since for since, _ in spans if since > time), None)

    def alarm_after(self, time: float) -> float | None:
        """The time of the next alert, if any."""
        index = bisect_right(self.alarms, time)
        return self.alarms[index] if index < len(self.alarms) else None

    def alarm_before(self, time: float) -> float | None:
        """The time of the previous alert, if any."""
        index = bisect_left(self.alarms, time)
        return self.alarms[index - 1] if index > 0 else None

    async def _in_thread[Result](self, work: Callable[..., Result], *arguments: Any) -> Result:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work, *arguments)

    # ---- FleetSource: queries ----

    async def start(self) -> None:
        """Open the recording at its start, unless it is already positioned. Raises StateError."""
        await self._in_thread(self._open)
        if not self.time:  # it is 0 until the first seek
            await self.seek(self.since)

    async def close(self) -> None:
        """Close the recording and stop a seek in progress. This does not wait for the thread."""
        if self._closed.is_set():
            return
        self._closed.set()
        self._thread.submit(lambda: self._recording.close() if self._recording else None)
        self._thread.shutdown(wait=False)
        if self._moving is not None:
            self._moving.cancel()
            await asyncio.gather(self._moving, return_exceptions=True)

    async def events(self) -> AsyncIterator[Event]:
        """Wait until the replay is closed, and yield nothing. The caller of `seek` refreshes the screen."""
        await self._closed.wait()
        no_events: tuple[Event, ...] = ()
        for event in no_events:  # the `yield` makes this a generator
            yield event

    def status(self, name: str) -> Status:
        """A node's status at the current position. It is pending if nothing was recorded."""
        status = self._statuses.get(name)
        if status is not None:
            return status
        reach = Reach(self.time, error="not recorded at this time", pending=True)
        node = self.nodes.get(name) or Node(name, address=name)  # an open page may show a removed node
        return Status(node, reach, RoundTrips(PingMethod.ICMP), Verdict(name, State.UNKNOWN, since=0.0))

    def history(self, name: str, metric: str) -> Sequence[float]:
        """Values up to the current position, `step` seconds apart."""
        return self._stretch.history(name, metric, self.time, PAST_VALUES) if self._stretch else ()

    def copy_histories(self, names: Iterable[str], wanted: Container[str]) -> dict[str, LiveHistory]:
        return {}  # plots read the recording

    def log(self) -> Sequence[Event]:
        return self._log

    def select(self, text: str) -> list[str]:
        return inventories.select(text, self.inventory).resolve(self.inventory, self.status)

    def refresh(self, names: Iterable[str]) -> None:
        """A recording has no new samples."""

    def fold(self, names: Iterable[str]) -> str:
        return inventories.fold(names)

    @property
    def ping_method(self) -> PingMethod:
        """How the nodes were pinged, judged by the first one."""
        statuses = iter(self._statuses.values())
        first = next(statuses, None)
        return PingMethod.ICMP if first is None else first.trips.method

    def explain_verdict(self, name: str) -> Sequence[ReasonDetail]:
        return ()  # only verdicts are recorded, not rule evaluations

    def mutes(self) -> Sequence[Mute]:
        """The mutes that were active at the current position."""
        mutes = [status.verdict.mute for status in self._statuses.values()]
        return [mute for mute in mutes if mute is not None]

    async def newer_posture(
        self, known_times: Mapping[str, float], on_error: Callable[[StateError], None] | None
    ) -> AsyncIterator[PostureReport]:
        """Yield nothing, because a recording has no posture reports."""
        no_reports: tuple[PostureReport, ...] = ()
        for report in no_reports:  # the `yield` makes this a generator
            yield report

    def read_posture_stamp(self) -> int:
        return 0

    @property
    def recording(self) -> Path | None:
        return self.path

    @property
    def recording_error(self) -> str:
        return ""

    @property
    def watcher(self) -> None:
        return None

    @property
    def watcher_notice(self) -> str:
        return ""

    def add_watched_problems(self, status: Status) -> Status:
        return status

    @property
    def controller(self) -> None:
        return None  # recorded in the verdicts of the affected nodes instead

    # ---- FleetSource: refused operations ----

    def require_writable(self) -> NoReturn:
        raise UsageError("not available in a replay")

    @property
    def jobs(self) -> Any:
        return self.require_writable()

    # Reading any of these properties is refused, like reading `jobs`.
    audit = jobs
    services = jobs
    files = jobs
    forwards = jobs
    gate = jobs
    changes = jobs
    operations = jobs

    def _refuse(self, *_: Any, **__: Any) -> Any:
        self.require_writable()

    async def _refuse_later(self, *_: Any, **__: Any) -> Any:
        self.require_writable()

    retry = _refuse
    playbooks = _refuse
    playbook_runs = _refuse
    logs = _refuse

    # These are coroutines in a live fleet, so they are refused when they are awaited.
    top = _refuse_later
    list_uses = _refuse_later
    journal = _refuse_later
    containers = _refuse_later
    posture = _refuse_later
    reload = _refuse_later
    mute = _refuse_later
    unmute = _refuse_later
    find_sudo_password = _refuse_later


def _without_intervals(node: Node) -> Node:
    # Recorded values have the recording's interval, not the node's.
    return replace(node, interval=None, ping_interval=None)
