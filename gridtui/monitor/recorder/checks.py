"""Record the results of `check`, so that cron alone gives a history.

A check stores one slot of values, its events, and the states that differ from the recorded ones. Regular checks of the same nodes share a
segment. Nothing tells a check its schedule, so it is learnt: two equal pauses in a row are the interval, and a longer pause is a gap.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from ...errors import LockedError, StateError
from ...events import Event, VerdictChanged
from ...model import Reach, Verdict
from ..history import measure_objects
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
    """Add a check to the recording, unless history is off or a monitor is recording. Blocks. Raises StateError."""
    if not settings.on or not (report.nodes or events):
        return
    with suppress(LockedError), closing(RecordingWriter(path, settings, for_check=True)) as writer:
        try:
            _write_report(writer, inventory, report, events)
            if writer.is_guest:
                return
            while writer.compact(report.time):
                pass
            _prune(writer, report.time)
        except StateError as error:
            if not writer.recover(error):
                raise
            _write_report(writer, inventory, report, events)
            raise StateError(f"{error.message}; started a new file") from error


def _write_report(writer: RecordingWriter, inventory: Inventory, report: CheckReport, events: Sequence[Event]) -> None:
    now = report.time
    writer.store_nodes(inventory.nodes.values(), [str(source) for source in inventory.sources])
    after_gap = _choose_segment(writer, [node.name for node in report.nodes], now)
    reaches = {node.name: node.reach or Reach(now, pending=True) for node in report.nodes}
    batch = WriteBatch(until=now + report.seconds, start=int(now) // STEP)
    batch.events = [(event, reaches.get(event.node or "")) for event in events]
    values = [[node.metrics.get(metric, codec.NAN) for metric in codec.RECORDED] for node in report.nodes]
    if values:
        batch.slots.append(b"".join(map(codec.encode, values)))
        batch.objects.append({node.name: codec.encode_objects(measure_objects(node.parts)) for node in report.nodes})
    changed = {event.node for event in events if isinstance(event, VerdictChanged) and event.time <= now}
    recorded = _summarise_recorded(writer, now)
    for node in report.nodes:
        verdict, reach = node.verdict, reaches[node.name]
        outdated = recorded.get(node.name) != _summarise(verdict, reach) or (after_gap and verdict.reasons)
        if outdated and node.name not in changed:
            confirmed = tuple(reason for reason in verdict.reasons if not reason.soft)
            batch.states.append((now, node.name, (replace(verdict, reasons=confirmed), reach)))
    writer.add(batch)


def _choose_segment(writer: RecordingWriter, names: Sequence[str], now: float) -> bool:
    """Continue the segment of the previous check of these nodes, or start one. Returns whether a gap lies before this check."""
    database = writer.database
    rows = database.rows(
        "SELECT id, value FROM spans CROSS JOIN about ON name = ? || id WHERE nodes = ? ORDER BY id DESC LIMIT 1",
        (CHECKS, writer.pack_ids(names)),
    )
    span, previous = (rows[0][0], serialiser.loads(rows[0][1])) if rows else (0, {"time": 0, "pause": 0, "interval": 0})
    pause = now - previous["time"]
    interval = previous["interval"]
    regular = _is_similar(pause, previous["pause"]) and _MIN_INTERVAL <= pause <= get_longest_pause(MAX_CHECK_INTERVAL)
    if regular and not _is_similar(pause, interval):
        interval = round(pause / STEP) * STEP
    after_gap = not -MIN_GAP <= pause <= get_longest_pause(interval)  # simultaneous checks end in any order
    # Compacting an hour of a segment again would replace its earlier values.
    compacted = database.value(
        "SELECT 1 FROM pieces WHERE tier = ? AND start = ? AND span = ?",
        (FINE.number, int(now) // FINE.window * SLOTS_PER_HOUR, span),
    )
    if after_gap or compacted or interval != previous["interval"]:
        writer.add_segment(names, now if after_gap else min(now, previous["time"]))
    else:
        writer.span = span
    if abs(pause) < _MIN_INTERVAL:
        pause = previous["pause"]
    writer.set_about(f"{CHECKS}{writer.span}", serialiser.dumps({"time": now, "pause": pause, "interval": interval}))
    return after_gap


def _is_similar(pause: float, other: float) -> bool:
    return abs(pause - other) <= STEP + other / 50


def _summarise(verdict: Verdict, reach: Reach) -> object:
    """Return a state without the texts and numbers that differ in every check."""
    problems = {(reason.key, reason.state) for reason in verdict.reasons if not reason.soft}
    mute = verdict.mute and (verdict.mute.kind, verdict.mute.until)
    return verdict.state, verdict.layer, verdict.blamed, verdict.maintenance, mute, problems, reach.up


def _summarise_recorded(writer: RecordingWriter, now: float) -> dict[str, object]:
    """Return each node's last state of today. Every day gets a snapshot, because old rows expire."""
    rows = writer.database.rows(
        "SELECT name, (SELECT body FROM happened WHERE node = nodes.id AND time BETWEEN ? AND ? AND kind IN (?, ?)"
        " ORDER BY time DESC, id DESC LIMIT 1) FROM nodes",
        (now // DAY * DAY, now, int(serialiser.RowKind.CHANGED), int(serialiser.RowKind.STATE)),
    )
    return {name: _summarise(*serialiser.read_state(name, now, serialiser.loads(body))) for name, body in rows if body}


def _prune(writer: RecordingWriter, now: float) -> None:
    """Prune once an hour. Ages count from the previous time, so a clock that is wrong for less than an hour erases nothing."""
    previous = float(writer.database.value("SELECT value FROM about WHERE name = 'pruned'") or 0)
    if abs(now - previous) >= MIN_STEADY_TIME:
        writer.prune(previous, now - previous)
        writer.set_about("pruned", str(now))
