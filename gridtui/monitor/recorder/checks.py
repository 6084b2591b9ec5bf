"""Record the results of `check`, so that cron alone gives a history.

A check stores one slot (a step of ten seconds) of values, its events, and the states that differ from the recorded
ones. Regular checks of the same nodes share a segment, which is a period that counts as recorded without a gap.
Nothing tells a check its schedule, so it is learnt: two equal pauses in a row are the interval, and a longer pause is
a gap.

The tables call a segment a `span`. Compacting moves the values of finished hours from the journal into the table
`pieces`, and pruning deletes old data. A verdict is a node's health with its reasons, and its reach says whether it
answers. A `soft` reason is not confirmed by enough samples yet.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ...errors import LockedError, StateError
from ...events import Event, VerdictChanged
from ...model import Reach, Verdict
from ..health.messages import find_expiry
from ..history import measure_objects, select_check_times
from . import codec, serialiser
from .schema import CHECKS, DAY, FINE, MAX_CHECK_INTERVAL, MIN_GAP, STEP, get_longest_pause
from .writer import MIN_STEADY_TIME, SLOTS_PER_HOUR, RecordingWriter, WriteBatch

if TYPE_CHECKING:
    from ...inventory import Inventory
    from ...settings import HistorySettings
    from ..health import CheckReport

_MIN_INTERVAL = 30.0
"""Seconds. A shorter pause says nothing about the schedule."""


def record_check(
    path: Path, settings: HistorySettings, inventory: Inventory, report: CheckReport, events: Sequence[Event]
) -> None:
    """Add a check to the recording, unless history is off or a monitor is recording. Blocks. Raises StateError.

    If the file is damaged, a new one is started and gets the check. StateError is still raised, to report the loss.
    """
    if not settings.on or not (report.nodes or events):
        return
    # LockedError means that another process is recording.
    with suppress(LockedError), closing(RecordingWriter(path, settings, for_check=True)) as writer:
        try:
            _write_report(writer, inventory, report, events)
            if writer.damage:
                raise StateError(writer.damage)
            if writer.is_guest:  # a suspended monitor owns the recording, and may still add to past hours
                return
            while writer.compact(report.time):  # each call does one step, and returns whether more may remain
                pass
            _prune(writer, report.time)
        except StateError as error:
            if not writer.recover(error):
                raise
            _write_report(writer, inventory, report, events)
            raise StateError(f"{error.message}; started a new file") from error


def _write_report(writer: RecordingWriter, inventory: Inventory, report: CheckReport, events: Sequence[Event]) -> None:
    """Write the nodes, values, events and changed states of one check."""
    now = report.time
    writer.store_nodes(inventory.nodes.values(), [str(source) for source in inventory.sources])
    after_gap = _choose_segment(writer, [node.name for node in report.nodes], now)

    # `pending` stands for a node whose reachability is not known.
    reaches = {node.name: node.reach or Reach(now, pending=True) for node in report.nodes}
    slot_number = int(now) // STEP
    check_end = now + report.seconds
    batch = WriteBatch(until=check_end, start=slot_number)
    batch.events = [(event, reaches.get(event.node or "")) for event in events]
    if report.nodes:
        # One slot: the metrics of all nodes, and the values of their single file systems and GPUs (objects).
        batch.slots.append(b"".join(_encode_metrics(node.metrics) for node in report.nodes))
        objects = {node.name: measure_objects(node.parts) | select_check_times(node.metrics) for node in report.nodes}
        batch.objects.append({name: codec.encode_objects(values) for name, values in objects.items()})

    recorded = _summarise_recorded(writer, now)
    changes = {event.node: event for event in events if isinstance(event, VerdictChanged)}
    for node in report.nodes:
        verdict = node.verdict
        reach = reaches[node.name]
        summary = _summarise(verdict, reach)
        confirmed = tuple(reason for reason in verdict.reasons if not reason.soft)
        snapshot = (replace(verdict, reasons=confirmed), reach)

        # After a gap, a node with problems gets a snapshot even if they are the same as before.
        needs_state = recorded.get(node.name) != summary or (after_gap and verdict.reasons)
        change = changes.get(node.name)  # it has a state too
        if needs_state and (change is None or change.time > now):
            batch.states.append((now, node.name, snapshot))
        if change and _summarise(change.after, reach) != summary:  # a plain check reports more than is confirmed
            batch.states.append((max(now, change.time), node.name, snapshot))
    writer.add(batch)


def _encode_metrics(metrics: Mapping[str, float]) -> bytes:
    return codec.encode([metrics.get(name, codec.NAN) for name in codec.RECORDED])


def _choose_segment(writer: RecordingWriter, names: Sequence[str], now: float) -> bool:
    """Make the writer continue the segment of the previous check of these nodes, or start a new one.

    Return whether a gap lies before this check.
    """
    segment_id, previous = _find_previous_check(writer, names)
    pause = now - previous["time"]
    interval = _learn_interval(pause, previous["pause"], previous["interval"])
    # The pause can be negative, because simultaneous checks end in any order.
    is_on_time = -MIN_GAP <= pause <= get_longest_pause(interval)
    after_gap = not is_on_time
    # If the current hour of the old segment is compacted already, we need a new segment. Adding to that hour would get
    # it compacted again, which would replace its earlier values.
    hour = int(now) // FINE.window  # a piece of the finest tier covers one hour
    first_slot_of_hour = hour * SLOTS_PER_HOUR
    is_hour_compacted = writer.database.value(
        "SELECT 1 FROM pieces WHERE tier = ? AND start = ? AND span = ?", (FINE.number, first_slot_of_hour, segment_id)
    )

    if after_gap:
        writer.add_segment(names, now)
    elif is_hour_compacted or interval != previous["interval"]:
        writer.add_segment(names, min(now, previous["time"]))  # it begins where the old one ends
    else:
        writer.span = segment_id  # continue the old segment

    if abs(pause) < _MIN_INTERVAL:
        pause = previous["pause"]  # such a short pause says nothing about the schedule
    schedule = {"time": now, "pause": pause, "interval": interval}
    writer.set_about(f"{CHECKS}{writer.span}", serialiser.dumps(schedule))
    return after_gap


def _find_previous_check(writer: RecordingWriter, names: Sequence[str]) -> tuple[int, dict[str, Any]]:
    """Return the id of the latest segment of checks of exactly these nodes, and its schedule.

    The schedule has the `time` of the last check, the `pause` before it, and the `interval` that was learnt.
    If there is no such segment, all these numbers are 0.
    """
    rows = writer.database.rows(
        # The schedule of a segment is in the table `about`, under the name `checks:ID`.
        "SELECT id, value FROM spans CROSS JOIN about ON name = ? || id WHERE nodes = ? ORDER BY id DESC LIMIT 1",
        (CHECKS, writer.pack_ids(names)),
    )
    if not rows:
        return 0, {"time": 0, "pause": 0, "interval": 0}
    segment_id, schedule = rows[0]
    return segment_id, serialiser.loads(schedule)


def _learn_interval(pause: float, previous_pause: float, known_interval: float) -> float:
    """Return the seconds between regular checks, rounded to whole slots.

    `pause` is the time before this check, and `previous_pause` the time before the last one. The `known_interval`
    stays, unless these two are similar to each other and differ from it.
    """
    is_plausible = _MIN_INTERVAL <= pause <= get_longest_pause(MAX_CHECK_INTERVAL)
    if _is_similar(pause, previous_pause) and is_plausible and not _is_similar(pause, known_interval):
        return round(pause / STEP) * STEP
    return known_interval


def _is_similar(pause: float, other: float) -> bool:
    """Whether two pauses differ by at most one slot plus 2 %."""
    return abs(pause - other) <= STEP + other / 50


def _summarise(verdict: Verdict, reach: Reach) -> object:
    """Return a node's state for comparisons, without the texts and numbers that differ in every check."""
    problems = {(reason.key, reason.state) for reason in verdict.reasons if not reason.soft}
    mute = (verdict.mute.kind, find_expiry(verdict.mute)) if verdict.mute else None
    return verdict.state, verdict.layer, verdict.blamed, verdict.maintenance, mute, problems, reach.up


def _summarise_recorded(writer: RecordingWriter, now: float) -> dict[str, object]:
    """Return the summary of each node's last state of today.

    Earlier days are ignored, so that every day gets a snapshot. That is needed because old rows expire.
    """
    start_of_day = now // DAY * DAY
    rows = writer.database.rows(
        # For each node, the newest row that has a state: a change of its verdict, or a snapshot.
        "SELECT name, (SELECT body FROM happened WHERE node = nodes.id AND time BETWEEN ? AND ? AND kind IN (?, ?)"
        " ORDER BY time DESC, id DESC LIMIT 1) FROM nodes",
        (start_of_day, now, int(serialiser.RowKind.CHANGED), int(serialiser.RowKind.STATE)),
    )
    summaries = {}
    for name, body in rows:
        if body:
            verdict, reach = serialiser.read_state(name, now, serialiser.loads(body))
            summaries[name] = _summarise(verdict, reach)
    return summaries


def _prune(writer: RecordingWriter, now: float) -> None:
    """Delete old data, once an hour.

    Ages count from the time of the previous pruning. So a clock that is wrong for less than an hour erases nothing.
    """
    pruned_at = float(writer.database.value("SELECT value FROM about WHERE name = 'pruned'") or 0)
    elapsed = now - pruned_at  # negative if the clock was set back
    if abs(elapsed) >= MIN_STEADY_TIME:
        # With a negative `steady`, the writer enforces only the size limit, and deletes nothing by age.
        writer.prune(now=pruned_at, steady=elapsed)
        writer.set_about("pruned", str(now))
