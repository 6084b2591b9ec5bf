"""Record a running monitor: collect its events and one value per metric every ten seconds, and write them in a thread.

Such a step of ten seconds is a slot, and slots are numbered from the epoch. A segment is a period of uninterrupted
recording with the same nodes. A batch is the data that is written in one transaction. A snapshot has the state of every
node, so that a replay can start from it. A node's state is its verdict (its health) and its reach (whether it answers).
Only one process at a time can write a recording, and the background monitor comes before a dashboard.

The event loop spends about 40 µs per node and slot. If the disk is full or the file is locked, data is buffered for an
hour and monitoring continues.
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
from typing import Any, Protocol

from ..._base.store import spare
from ...errors import GridtuiError, LockedError, StateError
from ...events import Event, FactsReceived, MessageLogged, NodeRebooted, StatusUpdated, VerdictChanged
from ...model import Node, Reach, State, Status, Verdict, clean
from ...settings import HistorySettings
from ..event_text import event_time
from ..history import CATCH_UP_TIME, measure_objects, select_check_times
from ..precedence import Precedence
from . import codec
from .codec import SERIES_NAMES, decode_series
from .recording import Recording
from .schema import DAY, FINE, STEP
from .writer import SLOTS_PER_HOUR, RecordingWriter, WriteBatch

RECENT_SLOTS = 90
"""How many slots `RecentHistory` has. These 15 minutes are more than the longest plot at the default intervals."""
MAX_PLOTTED_AGE = 300.0
"""Seconds for which a live plot shows the value of a check. An older one would be mistaken for a recent measurement."""
RECENT_EVENTS = 1000
"""The size of the event log."""


class RecentHistory:
    """Values and events recorded just before the start, to prefill plots and the event log."""

    def __init__(self, until: float, columns: Mapping[str, Sequence[bytes]], events: Sequence[Event] = ()) -> None:
        """`columns` has, by node, one column for each recorded metric, with one encoded byte per slot.

        A column has `RECENT_SLOTS` slots, the last of which contains the time `until`.
        """
        self.until = until
        self.events = events
        """Oldest first."""
        self._columns = columns
        self._first = int(until) // STEP + 1 - RECENT_SLOTS
        """The number of the first slot in the columns."""

    def values(self, name: str, metric: str, interval: float, count: int) -> Sequence[float]:
        """Return up to `count` values of a node that are `interval` seconds apart and end at `until`, oldest first.

        Each is the newest value in its interval, or NaN if there is none. Gaps before the first value are omitted.
        """
        columns = self._columns.get(name)
        if columns is None or count <= 0 or metric not in SERIES_NAMES:
            return ()
        # `decode_series` returns one value per slot. It calls the lambda for each column that the metric is made from.
        values = decode_series(metric, lambda column_name: columns[codec.INDEX[column_name]])
        oldest = _find_first_value(values)
        if oldest is None:
            return ()

        # Positions and lengths are measured in slots from here on.
        newest = self.until / STEP - self._first
        slots_per_interval = interval / STEP
        count = min(count, math.ceil((newest - oldest) / slots_per_interval))
        # Each interval reaches from one bound to the next, and does not include that next bound. For example, with
        # `newest` 89.5 and two intervals of three slots, the bounds are 84, 87 and 90.
        bounds = [max(0, math.floor(newest - back * slots_per_interval) + 1) for back in range(count, -1, -1)]

        resampled = []
        for begin, end in pairwise(bounds):
            # Look for the last value before `end`. An interval shorter than a slot repeats the slot's value.
            position = end - 1
            while position > begin and math.isnan(values[position]):
                position -= 1
            resampled.append(values[position])
        return resampled


def _find_first_value(values: Sequence[float]) -> int | None:
    """Return the index of the first value that is not NaN, or None."""
    for index, value in enumerate(values):
        if not math.isnan(value):
            return index
    return None


FLUSH_INTERVAL = 60.0
"""Seconds between writes. That is the most that a power failure can lose."""
NEWS_DELAY = 0.25
"""Seconds after which an event is written, together with those that have followed it."""
_SAME_BOOT = 1.5
"""Seconds by which two calculations of one boot's time may differ."""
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
HANDOVER_TIMEOUT = 45.0
"""Seconds after which a dashboard should have given the recording to the background monitor."""


class SampleSource(Protocol):
    """What a `Recorder` needs from the monitor that it records."""

    def read_values(self, name: str) -> Sequence[float]:
        """Return one value per metric of `RECORDED` since the last call; NaN if there is none."""

    def status(self, name: str) -> Status: ...


class Recorder:
    """Records a monitor's nodes between `start` and `close`.

    `on_notice(text, alarm)` is called when recording stops or resumes. `sources` names the inventory's files.
    `precedence` lets the background monitor take the recording over from a dashboard. `path` returns the recording's
    file. `clock` and `pause` read the wall clock and sleep.
    """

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
        self._is_background = precedence is not None and precedence.is_background
        self._thread = ThreadPoolExecutor(1, "history")
        self._writer: RecordingWriter | None = None
        self._batch = WriteBatch()
        """The batch that is being filled."""
        self._pending: list[WriteBatch] = []
        """The finished batches that are not written yet, oldest first."""
        self._started_at = 0.0
        self._last_slot = 0
        """The latest slot whose values were collected."""
        self._has_snapshot = False
        """Whether the current segment has its first snapshot."""
        self._verdicts_at_slot_start: dict[str, Verdict] = {}
        """The verdict that a node had at the start of this slot, if it has changed since."""
        self._unobserved_verdicts: dict[str, Verdict] = {}
        """The verdicts of the nodes that were not observed yet at `start`. It is emptied after the first slot."""
        self._controller_changed = False
        """Whether the health of the controller, which is this machine, has changed.

        A snapshot is then due, because an outage of the source changes the nodes' states without an event for each.
        """
        self._chunk_pause = CHUNK_PAUSE
        now = time.monotonic()
        self._steady_since = now
        """When the wall clock has last jumped."""
        self._flushed_at = now
        self._pruned_at = now - PRUNE_INTERVAL / 2  # so the first pruning comes after half an interval
        self._resumed_at = 0.0
        """When recording has begun or a pause has ended, if in the current slot. No snapshot is dated earlier."""
        self._caught_up_at: float | None = None
        """After a pause: when the states can be trusted again, so that a snapshot is due."""
        self._locked_since: float | None = None
        """Since when the background monitor waits for another process to hand the recording over."""
        self._task: asyncio.Task[None] | None = None
        self._writing: asyncio.Task[None] | None = None
        """Writing is a separate task, so that a slow disk does not cause missed slots."""
        self._news_timer: asyncio.TimerHandle | None = None

    async def start(self) -> None:
        """Begin a segment, and start the task that collects the values."""
        self._last_slot = self._get_current_slot() - 1
        self._started_at = self._clock()
        self._resumed_at = self._started_at
        self._start_segment()
        verdicts = {name: self._source.status(name).verdict for name in self._nodes}
        self._unobserved_verdicts = {name: verdict for name, verdict in verdicts.items() if not verdict.known}
        self._task = asyncio.create_task(self._report_crash(self._record))

    async def close(self) -> None:
        """Write pending data and release the lock."""
        if self._task is None:
            return
        if self._news_timer:
            self._news_timer.cancel()
        tasks = [task for task in (self._task, self._writing) if task]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._task = None

        # Collect the unfinished slot and write everything, without the pauses that keep the screen responsive.
        self._chunk_pause = 0.0
        with contextlib.suppress(TimeoutError, GridtuiError):
            async with asyncio.timeout(CLOSE_TIMEOUT):
                await self._release_if_lost()
                writer = await self._in_thread(self._open)
                finished_slot = self._get_current_slot() - 1
                next_slot = self._last_slot + 1
                if self._last_slot <= finished_slot <= next_slot:  # after a longer pause, the values are old
                    await self._collect_slot(next_slot)
                await self._write(writer)
                await self._in_thread(writer.close)

        if self._writer is not None:  # in case the steps above have failed; closing twice does no harm
            self._thread.submit(self._writer.close)
        self._thread.shutdown(wait=False)

    def set_nodes(self, nodes: Mapping[str, Node]) -> None:
        """Record these nodes from now on, in a new segment."""
        # Record the final state of each removed node. Otherwise replays would show its previous one forever.
        for name in self._nodes.keys() - nodes.keys():
            self._add_state(name, self._source.status(name))
        self._queue_batch()
        self._batch.begins = self._clock()  # a batch with this time starts a new segment
        self._nodes = nodes

    def add_event(self, event: Event) -> None:
        """Add an event of the monitor to the current batch. New facts and statuses are stored, but not as events."""
        if isinstance(event, FactsReceived):
            if event.node in self._nodes:
                self._batch.facts[event.node] = event.facts
            return
        if isinstance(event, StatusUpdated):
            if event.node in self._nodes:
                self._add_state(event.node, event.status)
            return

        if isinstance(event, NodeRebooted) and self._has_recorded(event):
            return

        if isinstance(event, VerdictChanged):
            # A snapshot is dated at the start of its slot, but taken at the end. So remember the verdict at the start.
            # For a node that was not observed yet, `event.before` may be a verdict from an earlier run of the monitor.
            verdict_before = self._unobserved_verdicts.get(event.node, event.before)
            self._verdicts_at_slot_start.setdefault(event.node, verdict_before)
        if isinstance(event, MessageLogged) and event.is_controller_verdict:  # the controller's health has changed
            self._controller_changed = True

        reach = None
        if event.node and event.node in self._nodes:
            reach = self._source.status(event.node).reach
        self._batch.events.append((event, reach))
        del self._batch.events[:-MAX_PENDING_EVENTS]  # keep only the newest
        self._plan_news()

    def _has_recorded(self, reboot: NodeRebooted) -> bool:
        """Whether an earlier monitor has recorded this reboot. It was then killed before it could remember that."""
        if self.recent is None or reboot.booted is None:
            return False
        earlier = [event for event in self.recent.events if isinstance(event, NodeRebooted)]
        boot_times = [event.booted for event in earlier if event.node == reboot.node and event.booted]
        return any(abs(booted - reboot.booted) < _SAME_BOOT for booted in boot_times)

    def recall_logged(self, name: str) -> Verdict | None:
        """Return the verdict in a node's last change before the start, if that is among the recent events."""
        for event in reversed(self.recent.events if self.recent else ()):
            if isinstance(event, VerdictChanged) and event.node == name:
                return event.after
        return None

    async def write_values(self, timeout: float) -> None:
        """Write the values of the finished slots now, for a reader who waits up to `timeout` seconds for them."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self._await_writing()
                if self._batch.slots and self._is_recording:
                    self._schedule_flush()
                    await self._await_writing()

    async def write_events(self, timeout: float) -> None:
        """Write the events so far, and wait up to `timeout` seconds for that."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                if self._has_unwritten_events:
                    await self._await_writing()
                if self._has_unwritten_events and not self.error:
                    self._schedule_flush()
                    await self._await_writing()

    @property
    def _has_unwritten_events(self) -> bool:
        return self._task is not None and any(batch.events for batch in (*self._pending, self._batch))

    async def _await_writing(self) -> None:
        if self._writing:
            await asyncio.wait([self._writing])  # unlike `await`, this does not pass a cancellation on to the task

    @property
    def _is_recording(self) -> bool:
        """Whether this process has the recording open, and its last write has worked."""
        return self._writer is not None and not self._writer.is_guest and not self.error

    def _plan_news(self) -> None:
        if self._task and not self._task.done() and self._news_timer is None:
            self._news_timer = asyncio.get_running_loop().call_later(NEWS_DELAY, self._write_news)

    def _write_news(self) -> None:
        """Write the new events. If that is not possible now, the end of the slot brings the next attempt."""
        self._news_timer = None
        if self._writing and not self._writing.done():
            self._plan_news()
        elif self._batch.events and self._is_recording:
            self._schedule_flush()

    def _add_state(self, name: str, status: Status) -> None:
        self._batch.states.append((self._clock(), name, (status.verdict, status.reach)))

    # ---- collection ----

    async def _report_crash(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run the work of a task. If a bug ends it, tell the user; monitoring continues."""
        try:
            await work()
        except Exception as error:
            error_type = type(error).__name__
            self._set_error(f"internal error: {error_type}: {error}", alarm=True)
            raise

    async def _record(self) -> None:
        """Collect the values after each slot, and start a write when one is due. Runs until it is cancelled."""
        await self._load_recent()
        self._schedule_flush()
        while True:
            # Wake slightly late, so that the wall clock has passed the end of the slot.
            rest_of_slot = STEP - self._clock() % STEP
            await self._pause(rest_of_slot + 0.05)
            finished_slot = self._get_current_slot() - 1
            if finished_slot == self._last_slot:
                continue  # the clock was set back by less than a slot; values go into the next one
            if finished_slot > self._last_slot + 1:
                self._skip_pause(finished_slot)
            else:
                await self._collect_slot(finished_slot)
            if await self._is_flush_due(finished_slot):
                self._schedule_flush()

    def _skip_pause(self, finished_slot: int) -> None:
        """Begin a new segment after a suspend. The monitor still has the values from before it, so none are stored."""
        self._start_segment()
        self._steady_since = time.monotonic()
        self._resumed_at = self._clock()
        self._caught_up_at = self._resumed_at + CATCH_UP_TIME
        self._last_slot = finished_slot
        self._flushed_at = -math.inf  # write at once, so that readers see the gap

    async def _is_flush_due(self, finished_slot: int) -> bool:
        """Whether to write now. Values can wait for `FLUSH_INTERVAL`, unless the hour has ended. Events cannot wait.

        A write also replaces a lost file, and hands the recording over to the background monitor.
        """
        is_time = time.monotonic() - self._flushed_at >= FLUSH_INTERVAL
        is_file_lost = await self._is_file_lost()
        must_hand_over = bool(self._writer and self._precedence and await asyncio.to_thread(self._must_yield))
        is_guest = self._writer is not None and self._writer.is_guest
        is_handover_due = must_hand_over or is_guest or self._locked_since is not None
        has_news = bool(self._batch.events or self._batch.states)
        has_hour_ended = (finished_slot + 1) % SLOTS_PER_HOUR == 0
        return is_time or is_file_lost or is_handover_due or has_news or has_hour_ended

    async def _is_file_lost(self) -> bool:
        """Whether a file of the open recording was deleted or replaced."""
        if self._writer is None:
            return False
        # Not in the writer's thread, which may be busy for longer than a slot.
        lost_file = await asyncio.to_thread(self._writer.find_lost_file)
        return lost_file is not None

    def _schedule_flush(self) -> None:
        """Start a task that writes the collected data, unless one is still running."""
        self._flushed_at = time.monotonic()
        if self._writing is None or self._writing.done():
            self._writing = asyncio.create_task(self._report_crash(self._flush))

    def _get_current_slot(self) -> int:
        return int(self._clock()) // STEP

    async def _collect_slot(self, slot: int) -> None:
        """Add the values of all nodes for one slot to the current batch, and a snapshot if one is due."""
        if slot != self._last_slot + 1:
            # A clock jump or suspend starts a new segment, even if it overlaps an old one.
            self._start_segment()
            self._steady_since = time.monotonic()
        elif slot % SLOTS_PER_HOUR == 0:
            self._queue_batch()  # hours are compacted one by one, so a batch must not span two

        await self._snapshot_if_due(slot)
        self._resumed_at = 0.0
        self._verdicts_at_slot_start.clear()
        self._unobserved_verdicts.clear()

        values, objects = await self._encode_values()  # objects are single file systems and GPUs
        if not self._batch.slots:
            self._batch.start = slot
        # The nodes may have changed while we waited. A new node gets zeros, which mean no value.
        self._batch.slots.append(b"".join(values.get(name) or bytes(codec.COUNT) for name in self._nodes))
        self._batch.objects.append({name: codes for name, codes in objects.items() if name in self._nodes})
        self._last_slot = slot

    async def _snapshot_if_due(self, slot: int) -> None:
        """Record the state of every node at the start of a segment or a day, and if events do not tell all changes.

        After a pause, the nodes are first recorded as not checked yet.
        """
        is_new_day = slot * STEP // DAY != self._last_slot * STEP // DAY
        if not self._has_snapshot or is_new_day:
            start = max(slot * STEP, self._resumed_at)
            verdicts = self._verdicts_at_slot_start
            if self._caught_up_at is not None:
                verdicts = {name: Verdict(name, State.UNKNOWN, start) for name in self._nodes}
            await self._snapshot_states(start, verdicts)

        wait = 0.0 if self._caught_up_at is None else self._caught_up_at - self._clock()
        is_catching_up = 0 < wait <= CATCH_UP_TIME  # a longer wait means that the clock was set back
        may_lack_changes = self._controller_changed or self._caught_up_at is not None
        if may_lack_changes and not is_catching_up:
            self._caught_up_at = None
            self._controller_changed = False
            await self._snapshot_states(self._clock(), earlier_verdicts={})

    async def _encode_values(self) -> tuple[dict[str, bytes], dict[str, dict[str, int]]]:
        """Return by node the encoded values of the metrics `RECORDED`, and those of single file systems and GPUs."""
        values = {}
        objects = {}
        async for name in self._iter_names():
            codes = codec.encode(self._source.read_values(name))
            values[name] = codes
            # If even the memory has no value (code 0), the node has sent no sample for this slot.
            has_current_sample = codes[codec.INDEX["mem"]] != 0
            node = self._nodes.get(name)
            if has_current_sample or (node and node.ping_only):  # a ping-only host has no memory, but may have checks
                status = self._source.status(name)
                sample = status.sample
                if sample and (has_current_sample or status.reach.up):
                    series = measure_objects(sample.parts) | select_check_times(sample.metrics)
                    objects[name] = codec.encode_objects(series)
        return values, objects

    async def _snapshot_states(self, at: float, earlier_verdicts: Mapping[str, Verdict]) -> None:
        """Record the state of every node at a time, as a starting point for replays.

        `earlier_verdicts` has the verdict at that time for the nodes that have changed since.
        """
        states = {}
        async for name in self._iter_names():
            status = self._source.status(name)
            earlier = earlier_verdicts.get(name)
            if earlier:
                # The reach at that time was not kept, so derive it from the verdict. Its `layer` is the step at which
                # the connection has failed, or None.
                states[name] = (earlier, Reach(at, earlier.layer, pending=not earlier.known))
            else:
                states[name] = (status.verdict, status.reach)
        # The nodes may have changed meanwhile.
        self._batch.states += [(at, name, state) for name, state in states.items() if name in self._nodes]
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
        batch.until = self._find_end(batch)
        batch.nodes = self._nodes.values()
        self._batch = WriteBatch()
        self._pending.append(batch)

        while len(self._pending) > 1 and sum(len(pending.slots) for pending in self._pending) > MAX_PENDING_SLOTS:
            self._drop_oldest_values()

    def _find_end(self, batch: WriteBatch) -> float:
        """Return the time up to which a batch has observed the nodes.

        That is now, unless this process was suspended. It is then the last sign of life before that: for any time that
        a watcher's segment includes, its team ignores what others have recorded.
        """
        now = self._clock()
        collected_at = (self._last_slot + 1) * STEP
        due_at = collected_at + STEP + 1  # `_record` always wakes a bit late
        if now <= due_at:
            return now
        signs_of_life = [collected_at, *(event_time(event) for event, _ in batch.events)]
        return max(when for when in signs_of_life if when <= due_at)

    def _drop_oldest_values(self) -> None:
        """Drop the oldest pending batch. The next one inherits its events, its states and the start of its segment."""
        oldest = self._pending.pop(0)
        heir = self._pending[0]
        heir.events[:0] = oldest.events  # in front of its own
        del heir.events[:-MAX_PENDING_EVENTS]  # keep only the newest

        names = {node.name for node in heir.nodes}
        newest_states = oldest.states[-MAX_PENDING_EVENTS:]
        heir.states[:0] = [(at, name, state) for at, name, state in newest_states if name in names]
        if heir.begins is None:
            heir.begins = oldest.begins

    def _start_segment(self) -> None:
        """Make the data from now on a new segment, which begins with a snapshot."""
        if self._batch.slots or self._batch.events or self._batch.facts:
            self._queue_batch()
        self._batch.begins = self._clock()
        self._has_snapshot = False

    # ---- writing ----

    async def _flush(self) -> None:
        """Write all collected data, and then compact and prune the recording. A failure is reported, not raised."""
        try:
            await self._release_if_lost()
            writer = await self._in_thread(self._open)
            await self._write(writer)
            self._clear_error()
            if writer.is_guest:
                await self._ask_suspended_holder(writer)
                return
            # This comes before the compaction, because the background monitor may be writing as our guest.
            await self._in_thread(self._release_if_requested)
            if self._writer is writer:
                await self._compact_and_prune(writer)
        except LockedError as error:
            if self._is_background:
                self._await_handover(error)
            else:
                self._leave_to_other_process(error)
        except StateError as error:
            if self._writer is not None and await self._try_recover(self._writer, error):
                self._start_segment()
                self._set_error(f"{error}; started a new file", alarm=True)
            else:
                self._set_error(str(error), alarm=True)
            # While we keep the lock, the background monitor cannot tell its team that the history fails.
            with contextlib.suppress(StateError):
                await self._in_thread(self._release_if_requested)

    def _report_damage(self, writer: RecordingWriter) -> None:
        """Raise one alarm if the writer has replaced a damaged recording."""
        if writer.damage:
            is_alarm = True
            self._on_notice(clean(writer.damage), is_alarm)
            writer.damage = ""

    async def _ask_suspended_holder(self, writer: RecordingWriter) -> None:
        """Ask the suspended dashboard for its lock. Once it runs again or has ended, stop writing as its guest."""
        if self._precedence:
            await self._in_thread(self._precedence.request)
        if not await self._in_thread(writer.is_holder_stopped):
            await self._in_thread(self._close_writer, writer)
            self._locked_since = self._clock()
            self._start_segment()

    def _leave_to_other_process(self, error: LockedError) -> None:
        """Drop the collected data, because another process records the same nodes."""
        self._pending.clear()
        self._batch = WriteBatch()
        self._start_segment()
        self._set_error(str(error), alarm=False)

    def _await_handover(self, error: LockedError) -> None:
        """Keep the collected data, because the process with the lock may be unable to write."""
        if self._locked_since is None:
            self._locked_since = self._clock()
        self._start_segment()  # each batch must stand alone, because `_drop_recorded_batches` may drop earlier ones
        if self._clock() - self._locked_since < HANDOVER_TIMEOUT:
            self._set_error(str(error), alarm=False)
        else:
            self._set_error(f"{error.message}, and does not hand it over; fix: close that dashboard", alarm=True)

    async def _drop_recorded_batches(self, writer: RecordingWriter) -> None:
        """After a handover, drop the kept data for the time that the other process has recorded."""
        recorded_until = await self._in_thread(writer.read_end)
        # Both processes end a batch just after a slot, and either may be first. So one more second is allowed.
        self._pending = [batch for batch in self._pending if batch.until > recorded_until + 1]
        self._locked_since = None

    async def _release_if_lost(self) -> None:
        """Give up a recording that was deleted or replaced, so that `_open` creates it again."""
        lost = await self._in_thread(self._close_lost_writer)
        if lost is None:
            return
        text = f"{lost} was deleted or replaced; recording starts again, and earlier history may be lost"
        spare.report_damage(lost, text)  # the next notification mentions it

        # The new file needs what is otherwise written only once: the start of a segment, a snapshot, and the facts.
        oldest = self._pending[0] if self._pending else self._batch
        if oldest.begins is None and oldest.slots:
            oldest.begins = oldest.start * STEP
        self._has_snapshot = False
        for name in self._nodes:
            facts = self._source.status(name).facts
            if facts:
                self._batch.facts[name] = facts
        is_alarm = True
        self._on_notice(clean(text), is_alarm)

    def _close_lost_writer(self) -> Path | None:
        """If a file of the recording was deleted or replaced, close the writer and return that file's path."""
        if self._writer is None:
            return None
        lost = self._writer.find_lost_file()
        if lost:
            self._close_writer(self._writer)
        return lost

    def _close_writer(self, writer: RecordingWriter) -> None:
        """Close the writer, so that `_open` creates a new one. That holds even if closing fails."""
        self._writer = None
        writer.close()

    def _open(self) -> RecordingWriter:
        """Return the writer, and create it if needed. Raises LockedError if another process records, or should."""
        if self._writer is None:
            if self._must_yield():
                raise LockedError("the background monitor does that")
            try:
                # It is assigned here in the thread. The awaiting task may be cancelled, which would leak the lock.
                self._writer = RecordingWriter(self._path(), self._settings, is_background=self._is_background)
            except LockedError:
                # If this process is the background monitor, this asks the other process to stop recording.
                if self._precedence:
                    self._precedence.request()
                raise
        return self._writer

    def _must_yield(self) -> bool:
        """Whether the background monitor has asked to take the recording over. Blocks."""
        return self._precedence is not None and self._precedence.must_yield()

    def _release_if_requested(self) -> None:
        """Close the recording if the background monitor has asked for it."""
        if self._writer and self._must_yield():
            self._close_writer(self._writer)

    async def _write(self, writer: RecordingWriter) -> None:
        """Write the current batch and all pending ones, oldest first."""
        self._report_damage(writer)
        if self._locked_since is not None:
            await self._drop_recorded_batches(writer)
        self._queue_batch()
        while self._pending:
            batch = self._pending[0]
            await self._in_thread(self._add, writer, batch)
            self._pending.remove(batch)

    def _add(self, writer: RecordingWriter, batch: WriteBatch) -> None:
        """Write one batch, and first start a segment if it needs one. Runs in the writer's thread."""
        if batch.written:
            return  # written by a call whose task was cancelled
        # A writer that was just opened has no segment yet, even if the batch would continue one.
        if batch.begins is not None or not writer.begun:
            segment_start = batch.until if batch.begins is None else batch.begins
            writer.begin(batch.nodes, segment_start, self._sources)
            batch.begins = None  # if `add` fails, the next try must not begin another segment
        writer.add(batch)
        batch.written = True

    async def _compact_and_prune(self, writer: RecordingWriter) -> None:
        """Compact all finished hours and days in short steps, and once an hour delete old data."""
        has_more = True
        while has_more:
            has_more = await self._in_thread(writer.compact, self._clock())
            await asyncio.sleep(COMPACTION_PAUSE)
        if time.monotonic() - self._pruned_at >= PRUNE_INTERVAL:
            self._pruned_at = time.monotonic()
            # Data is deleted by age only if the clock has not jumped for long enough.
            steady_seconds = time.monotonic() - self._steady_since
            await self._in_thread(writer.prune, self._clock(), steady_seconds)

    async def _try_recover(self, writer: RecordingWriter, error: StateError) -> bool:
        """Start a new file if the error means that the old one is damaged. Return whether that was done."""
        try:
            return await self._in_thread(writer.recover, error)
        except StateError:
            return False

    async def _load_recent(self) -> None:
        with contextlib.suppress(GridtuiError):  # the next flush reports the same error
            self.recent = await self._in_thread(self._read_recent)

    def _read_recent(self) -> RecentHistory | None:
        """Read the last minutes of values and the latest events, or return None if there is no recording yet."""
        path = self._path()
        if not path.exists():
            return None
        with Recording.open(path) as recording:
            now = self._clock()
            first_slot = int(now) // STEP + 1 - RECENT_SLOTS
            # At the finest resolution. The values of a check are repeated until the next one, up to the maximum age.
            columns = recording.fill_columns(FINE, first_slot, RECENT_SLOTS, self._nodes, now, MAX_PLOTTED_AGE)
            # Skip later events from another dashboard; this process sees them itself.
            events = recording.newest(until=self._started_at, count=RECENT_EVENTS)
            own_events = [event for event in events if event.node is None or event.node in self._nodes]
            return RecentHistory(now, columns, own_events)

    async def _in_thread[Result](self, work: Callable[..., Result], *arguments: object) -> Result:
        """Call a function in the one thread that uses the recording."""
        return await asyncio.get_running_loop().run_in_executor(self._thread, work, *arguments)

    def _set_error(self, text: str, alarm: bool) -> None:
        """Note why this process does not record, and tell the user once. `alarm` means that data is being lost."""
        self.lost = alarm
        if text != self.error:
            self.error = text
            self._on_notice(f"cannot record history: {clean(text)}", alarm)

    def _clear_error(self) -> None:
        """Note that recording works, and tell the user if it did not before."""
        self.lost = False
        if self.error:
            self.error = ""
            is_alarm = False
            self._on_notice("history recording resumed", is_alarm)
