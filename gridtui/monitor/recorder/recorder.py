"""Collect events and one value per metric every ten seconds (a slot), and write them in a thread.

The event loop spends about 40 µs per node and slot. If the disk is full or the file is locked, data is buffered for an hour and monitoring
continues.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path
from typing import Any, Protocol, TypeVar

from ..._base.cancellation import time_limit
from ..._base.store import spare
from ...errors import GridtuiError, LockedError, StateError
from ...events import Event, FactsReceived, MessageLogged, StatusUpdated, VerdictChanged
from ...model import Node, Reach, Status, Verdict, clean
from ...settings import HistorySettings
from ..history import measure_objects
from ..precedence import Precedence
from . import codec
from .codec import SERIES_NAMES, decode_series
from .recording import Recording
from .schema import DAY, FINE, STEP
from .writer import SLOTS_PER_HOUR, RecordingWriter, WriteBatch

RECENT_SLOTS = 90
"""15 minutes: more than the longest plot at the default intervals."""
MAX_PLOTTED_AGE = 300.0
"""Seconds for which a live plot shows the value of a check. An older one would pass for a measurement of the last minutes."""
RECENT_EVENTS = 1000
"""The size of the event log."""


class RecentHistory:
    """Values and events recorded just before the start, to prefill plots and the event log."""

    def __init__(self, until: float, columns: Mapping[str, Sequence[bytes]], events: Sequence[Event] = ()) -> None:
        """`columns` hold `RECENT_SLOTS` slots, the last of which contains `until`."""
        self.until = until
        self.events = events
        """Oldest first."""
        self._columns = columns
        self._first = int(until) // STEP + 1 - RECENT_SLOTS

    def values(self, name: str, metric: str, interval: float, count: int) -> Sequence[float]:
        """Return up to `count` values ending at `until`, oldest first: the newest of each `interval`, or NaN. Leading gaps are omitted."""
        columns = self._columns.get(name)
        if columns is None or count <= 0 or metric not in SERIES_NAMES:
            return ()
        values = decode_series(metric, lambda name: columns[codec.INDEX[name]])
        begin = self.until / STEP - self._first
        step = interval / STEP
        oldest = next((at for at, value in enumerate(values) if value == value), None)
        if oldest is None:
            return ()
        count = min(count, math.ceil((begin - oldest) / step))
        resampled = []
        # An interval shorter than a slot repeats the slot's value.
        ends = [max(0, math.floor(begin - back * step) + 1) for back in range(count, -1, -1)]
        for before, end in pairwise(ends):
            at = end - 1
            while at > before and values[at] != values[at]:
                at -= 1
            resampled.append(values[at])
        return resampled


FLUSH_INTERVAL = 60.0
"""Seconds; the most that a power failure can lose."""
MAX_PENDING_SLOTS = SLOTS_PER_HOUR
MAX_PENDING_EVENTS = 10_000
PRUNE_INTERVAL = 3600.0
NODES_PER_CHUNK = 32
"""Nodes to process before yielding to the loop: about 1.3 ms."""
CHUNK_PAUSE = 0.005
"""Seconds between chunks, enough to handle a key press. 5,000 nodes take one second."""
COMPACTION_PAUSE = 0.02
"""Seconds between compaction steps, each of which holds the GIL for milliseconds."""
CLOSE_TIMEOUT = 5.0

Result = TypeVar("Result")


class SampleSource(Protocol):
    def read_values(self, name: str) -> Sequence[float]:
        """Return one value per metric of `RECORDED` since the last call; NaN if there is none."""

    def status(self, name: str) -> Status: ...


class Recorder:
    """Records between `start` and `close`. `on_notice(text, alarm)` is called when recording stops or resumes."""

    def __init__(
        self,
        path: Callable[[], Path],
        settings: HistorySettings,
        nodes: Mapping[str, Node],
        source: SampleSource,
        on_notice: Callable[[str, bool], None] = lambda text, alarm: None,
        sources: Sequence[str] = (),
        clock: Callable[[], float] = time.time,
        pause: Callable[[float], Awaitable[None]] = asyncio.sleep,
        precedence: Precedence | None = None,
    ) -> None:
        self.error = ""
        """Why this process is not recording, or ''."""
        self.lost = False
        """Whether data is being lost. False if another process records instead."""
        self.recent: RecentHistory | None = None
        self._path = path
        self._settings = settings
        self._nodes = nodes
        self._source = source
        self._on_notice = on_notice
        self._sources = sources
        self._clock = clock
        self._pause = pause
        self._precedence = precedence
        self._thread = ThreadPoolExecutor(1, "history")
        self._writer: RecordingWriter | None = None
        self._batch = WriteBatch()
        self._pending: list[WriteBatch] = []
        self._began = 0.0
        self._last_slot = 0
        self._has_snapshot = False
        self._before: dict[str, Verdict] = {}
        """The verdict at the start of this slot, where it has changed since."""
        self._first_verdicts: dict[str, Verdict] = {}
        """During the first slot: the nodes that began unobserved. Their first event continues from a remembered verdict instead."""
        self._controller_changed = False
        """An outage of the source changes the nodes' states without an event for each."""
        self._chunk_pause = CHUNK_PAUSE
        self._steady_since = self._flushed_at = time.monotonic()
        self._pruned_at = self._steady_since - PRUNE_INTERVAL / 2
        self._task: asyncio.Task[None] | None = None
        self._writing: asyncio.Task[None] | None = None
        """A separate task, so that a slow disk does not cause missed slots."""

    async def start(self) -> None:
        self._last_slot = self._slot() - 1
        self._began = self._clock()
        self._start_segment()
        verdicts = {name: self._source.status(name).verdict for name in self._nodes}
        self._first_verdicts = {name: verdict for name, verdict in verdicts.items() if not verdict.known}
        self._task = asyncio.create_task(self._report_crash(self._record))

    async def close(self) -> None:
        """Write pending data and release the lock."""
        if self._task is None:
            return
        tasks = [task for task in (self._task, self._writing) if task]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._task = None
        self._chunk_pause = 0.0
        with contextlib.suppress(TimeoutError, GridtuiError):
            async with time_limit(CLOSE_TIMEOUT):
                await self._release_if_lost()
                writer = await self._in_thread(self._open)
                if self._slot() > self._last_slot:
                    await self._collect_slot(self._slot())
                await self._write(writer)
                await self._in_thread(writer.close)
        if self._writer is not None:
            self._thread.submit(self._writer.close)
        self._thread.shutdown(wait=False)

    def set_nodes(self, nodes: Mapping[str, Node]) -> None:
        """Record these nodes from now on, in a new segment."""
        for name in self._nodes.keys() - nodes.keys():  # otherwise replays would show their last state forever
            status = self._source.status(name)
            self._batch.states.append((self._clock(), name, (status.verdict, status.reach)))
        self._queue_batch()
        self._batch.begins = self._clock()
        self._nodes = nodes

    def add_event(self, event: Event) -> None:
        if isinstance(event, FactsReceived):
            if event.node in self._nodes:
                self._batch.facts[event.node] = event.facts
            return
        if isinstance(event, VerdictChanged):
            self._before.setdefault(event.node, self._first_verdicts.get(event.node, event.before))
        if isinstance(event, MessageLogged) and event.is_controller_verdict:
            self._controller_changed = True
        if isinstance(event, StatusUpdated):
            if event.node in self._nodes:
                self._batch.states.append((self._clock(), event.node, (event.status.verdict, event.status.reach)))
            return
        reach = self._source.status(event.node).reach if event.node in self._nodes and event.node else None
        self._batch.events.append((event, reach))
        del self._batch.events[:-MAX_PENDING_EVENTS]

    # ---- collection ----

    async def _report_crash(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        try:
            await work()
        except Exception as error:
            # Report the bug; monitoring continues.
            self._set_error(f"internal error: {type(error).__name__}: {error}", alarm=True)
            raise

    async def _record(self) -> None:
        await self._load_recent()
        self._schedule_flush()
        while True:
            # Wake slightly late, so that the wall clock has passed the end of the slot.
            await self._pause(STEP - self._clock() % STEP + 0.05)
            slot = self._slot() - 1
            if slot == self._last_slot:
                continue  # the clock was set back by less than a slot; values go into the next one
            await self._collect_slot(slot)
            due = time.monotonic() - self._flushed_at >= FLUSH_INTERVAL
            due |= await self._is_file_lost()
            due |= bool(self._writer and self._precedence and await asyncio.to_thread(self._must_yield))
            if due or self._batch.events or self._batch.states or slot % SLOTS_PER_HOUR == SLOTS_PER_HOUR - 1:
                self._schedule_flush()

    async def _is_file_lost(self) -> bool:
        # Not in the writer's thread, which may be busy for longer than a slot.
        return self._writer is not None and await asyncio.to_thread(self._writer.find_lost_file) is not None

    def _schedule_flush(self) -> None:
        self._flushed_at = time.monotonic()
        if self._writing is None or self._writing.done():
            self._writing = asyncio.create_task(self._report_crash(self._flush))

    def _slot(self) -> int:
        return int(self._clock()) // STEP

    async def _collect_slot(self, slot: int) -> None:
        if slot != self._last_slot + 1:
            # A clock jump or suspend starts a new segment, even if it overlaps an old one.
            self._start_segment()
            self._steady_since = time.monotonic()
        elif slot % SLOTS_PER_HOUR == 0:
            self._queue_batch()
        if not self._has_snapshot or slot * STEP // DAY != self._last_slot * STEP // DAY:
            await self._snapshot_states(slot * STEP, self._before)
        elif self._controller_changed:
            self._controller_changed = False
            await self._snapshot_states(self._clock(), {})
        self._before.clear()
        self._first_verdicts.clear()
        encoded = {}
        objects = {}
        async for name in self._iter_names():
            encoded[name] = codec.encode(self._source.read_values(name))
            is_current = encoded[name][codec.INDEX["mem"]] != 0
            if is_current and (sample := self._source.status(name).sample):
                objects[name] = codec.encode_objects(measure_objects(sample.parts))
        if not self._batch.slots:
            self._batch.start = slot
        # The nodes may have changed meanwhile.
        self._batch.slots.append(b"".join(encoded.get(name) or bytes(codec.COUNT) for name in self._nodes))
        self._batch.objects.append({name: codes for name, codes in objects.items() if name in self._nodes})
        self._last_slot = slot

    async def _snapshot_states(self, now: float, before: Mapping[str, Verdict]) -> None:
        """Record every node's state, as a starting point for replays."""
        states = []
        async for name in self._iter_names():
            status = self._source.status(name)
            was = before.get(name)
            state = (was, Reach(now, was.layer, pending=not was.known)) if was else (status.verdict, status.reach)
            states.append((now, name, state))
        self._batch.states += [state for state in states if state[1] in self._nodes]
        self._has_snapshot = True

    async def _iter_names(self) -> AsyncIterator[str]:
        """Yield all node names, pausing regularly for other tasks."""
        for index, name in enumerate(self._nodes, 1):
            yield name
            if index % NODES_PER_CHUNK == 0:
                await asyncio.sleep(self._chunk_pause)

    def _queue_batch(self) -> None:
        """Queue the current batch for writing, dropping the oldest slots if too many are pending."""
        batch = self._batch
        # After a suspend, the segment ends with the slot in which the machine fell asleep.
        batch.until, batch.nodes = min(self._clock(), (self._last_slot + 2) * STEP + 1), self._nodes.values()
        self._batch = WriteBatch()
        self._pending.append(batch)
        while len(self._pending) > 1 and sum(len(batch.slots) for batch in self._pending) > MAX_PENDING_SLOTS:
            oldest = self._pending.pop(0)
            following = self._pending[0]
            following.events[:0] = oldest.events
            del following.events[:-MAX_PENDING_EVENTS]
            names = {node.name for node in following.nodes}
            following.states[:0] = [state for state in oldest.states[-MAX_PENDING_EVENTS:] if state[1] in names]
            if following.begins is None:
                following.begins = oldest.begins

    def _start_segment(self) -> None:
        if self._batch.slots or self._batch.events or self._batch.facts:
            self._queue_batch()
        self._batch.begins = self._clock()
        self._has_snapshot = False

    # ---- writing ----

    async def _flush(self) -> None:
        try:
            await self._release_if_lost()
            writer = await self._in_thread(self._open)
            await self._write(writer)
            self._clear_error()
            await self._compact_and_prune(writer)
            await self._in_thread(self._release_if_requested)
        except LockedError as error:
            # Another process records the same nodes, so nothing is lost.
            self._pending.clear()
            self._batch = WriteBatch()
            self._start_segment()
            self._set_error(str(error), alarm=False)
        except StateError as error:
            if self._writer is not None and await self._try_recover(self._writer, error):
                self._start_segment()
                self._set_error(f"{error}; started a new file", alarm=True)
            else:
                self._set_error(str(error), alarm=True)

    async def _release_if_lost(self) -> None:
        """Give up a recording that was deleted or replaced, so that `_open` creates it again."""
        lost = await self._in_thread(self._close_lost_writer)
        if lost is None:
            return
        text = f"{lost} was deleted or replaced; recording starts again, and earlier history may be lost"
        spare.report_damage(lost, text)
        # The new file needs what is otherwise written only once.
        oldest = self._pending[0] if self._pending else self._batch
        if oldest.begins is None and oldest.slots:
            oldest.begins = oldest.start * STEP
        self._has_snapshot = False
        for name in self._nodes:
            facts = self._source.status(name).facts
            if facts:
                self._batch.facts[name] = facts
        self._on_notice(clean(text), True)

    def _close_lost_writer(self) -> Path | None:
        if self._writer is None:
            return None
        lost = self._writer.find_lost_file()
        if lost:
            writer = self._writer
            self._writer = None
            writer.close()
        return lost

    def _open(self) -> RecordingWriter:
        # Assigned in the thread: the awaiting task may be cancelled, which would leak the lock.
        if self._writer is None:
            if self._must_yield():
                raise LockedError("the background monitor does that")
            try:
                self._writer = RecordingWriter(self._path(), self._settings)
            except LockedError:
                if self._precedence:
                    self._precedence.request()
                raise
        return self._writer

    def _must_yield(self) -> bool:
        return self._precedence is not None and self._precedence.must_yield()

    def _release_if_requested(self) -> None:
        if self._writer and self._must_yield():
            writer = self._writer
            self._writer = None
            writer.close()

    async def _write(self, writer: RecordingWriter) -> None:
        self._queue_batch()
        while self._pending:
            batch = self._pending[0]
            await self._in_thread(self._add, writer, batch)
            self._pending.remove(batch)

    def _add(self, writer: RecordingWriter, batch: WriteBatch) -> None:
        if batch.written:
            return  # written by a call whose task was cancelled
        if batch.begins is not None or not writer.begun:
            writer.begin(batch.nodes, batch.until if batch.begins is None else batch.begins, self._sources)
            batch.begins = None
        writer.add(batch)
        batch.written = True

    async def _compact_and_prune(self, writer: RecordingWriter) -> None:
        more = True
        while more:
            more = await self._in_thread(writer.compact, self._clock())
            await asyncio.sleep(COMPACTION_PAUSE)
        if time.monotonic() - self._pruned_at >= PRUNE_INTERVAL:
            self._pruned_at = time.monotonic()
            await self._in_thread(writer.prune, self._clock(), time.monotonic() - self._steady_since)

    async def _try_recover(self, writer: RecordingWriter, error: StateError) -> bool:
        try:
            return await self._in_thread(writer.recover, error)
        except StateError:
            return False

    async def _load_recent(self) -> None:
        with contextlib.suppress(GridtuiError):  # the next flush reports the same error
            self.recent = await self._in_thread(self._read_recent)

    def _read_recent(self) -> RecentHistory | None:
        path = self._path()
        if not path.exists():
            return None
        with Recording.open(path) as recording:
            now = self._clock()
            last = int(now) // STEP
            columns = recording.fill_columns(
                FINE, last + 1 - RECENT_SLOTS, RECENT_SLOTS, self._nodes, now, MAX_PLOTTED_AGE
            )
            # Skip later events from another dashboard; this process sees them itself.
            events = recording.newest(self._began, RECENT_EVENTS)
            return RecentHistory(
                now, columns, [event for event in events if event.node is None or event.node in self._nodes]
            )

    async def _in_thread(self, work: Callable[..., Result], *arguments: object) -> Result:
        return await asyncio.get_running_loop().run_in_executor(self._thread, work, *arguments)

    def _set_error(self, text: str, alarm: bool) -> None:
        self.lost = alarm
        if text != self.error:
            self.error = text
            self._on_notice(f"cannot record history: {clean(text)}", alarm)

    def _clear_error(self) -> None:
        self.lost = False
        if self.error:
            self.error = ""
            self._on_notice("history recording resumed", False)
