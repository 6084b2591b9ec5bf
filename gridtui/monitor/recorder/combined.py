"""Read the watcher's recording and this machine's as one.

For each node, the watcher's record counts wherever it has one. This machine's fills the rest: nodes that the watcher
does not know, the time before it was set up or while it was down or cut off, and the last minute, which it has not
written yet.

Both come as excerpts (see `excerpt`). The *coverage* of a node is the time in which the watcher has recorded it.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from operator import attrgetter
from pathlib import Path

from ..._base.store.database import Database
from ...events import Event, NodeRebooted, VerdictChanged
from ...model import Node, Reach, State, Verdict
from ..health.causes import CONTROLLER
from . import serialiser
from .excerpt import Excerpt, HistoryRequest, NodeExcerpt, Rows, crop_pieces, cut_excerpt
from .recording import Recording, Segment, StoredPiece, StoredRow
from .schema import MIGRATIONS, MIN_GAP, STEP, TIERS, StorageTier
from .serialiser import RowKind

_STATE_KINDS = (RowKind.CHANGED, RowKind.STATE)


class Coverage:
    """The time in which one node was recorded. Pauses of less than a slot do not count."""

    def __init__(self, segments: Iterable[Segment]) -> None:
        """The `segments` are sorted by their start."""
        self._starts: list[float] = []
        self._ends: list[float] = []
        for segment in segments:
            if self._ends and segment.since < self._ends[-1] + STEP:
                self._ends[-1] = max(self._ends[-1], segment.until)
            else:
                self._starts.append(segment.since)
                self._ends.append(segment.until)

    def __contains__(self, time: float) -> bool:
        index = bisect_right(self._starts, time) - 1
        return index >= 0 and time <= self._ends[index]

    def iter_periods(self, since: float, until: float) -> Iterator[tuple[float, float]]:
        """Yield the start and the end of each covered period that overlaps the time from `since` to `until`."""
        for index in range(bisect_right(self._ends, since), bisect_right(self._starts, until)):
            yield self._starts[index], self._ends[index]

    def subtract_from(self, segment: Segment) -> Iterator[Segment]:
        """Yield the parts of a segment that are not covered."""
        begin = segment.since
        for start, end in self.iter_periods(segment.since, segment.until):
            if begin < start:
                yield replace(segment, since=begin, until=start)
            begin = end
        if begin < segment.until or segment.until not in self:  # the segment of a single check has no length
            yield replace(segment, since=begin)


def drop_covered_events(events: Iterable[Event], watched: Excerpt) -> list[Event]:
    """Return this machine's events without the changes and reboots of which the watcher has its own record."""
    coverages = {name: Coverage(node.segments) for name, node in watched.nodes.items()}

    def is_covered(event: Event) -> bool:
        if not isinstance(event, VerdictChanged | NodeRebooted) or event.node not in coverages:
            return False
        coverage = coverages[event.node]
        is_old_reboot = isinstance(event, NodeRebooted) and event.booted is not None and event.booted in coverage
        return is_old_reboot or event.time in coverage

    return [event for event in events if not is_covered(event)]


def open_combined(
    path: Path | None, watched: Excerpt, request: HistoryRequest, nodes: Mapping[str, Node]
) -> CombinedRecording:
    """Combine the watcher's excerpt with this machine's recording at `path`. Blocks. Raises StateError.

    The result has only what `request` asks for. `nodes` has the descriptions of the requested nodes.
    """
    own = Excerpt()
    if path:
        with Recording.open(path) as recording:
            own = cut_excerpt(recording, request)
    return CombinedRecording(watched, own, request, nodes)


class CombinedRecording(Recording):
    """A recording in memory, made of the watcher's excerpt and this machine's `own`."""

    def __init__(self, watched: Excerpt, own: Excerpt, request: HistoryRequest, nodes: Mapping[str, Node]) -> None:
        self._excerpts = [excerpt for excerpt in (watched, own) if excerpt.until]
        self._watched_until = watched.until
        self._parts: dict[str, tuple[NodeExcerpt, NodeExcerpt]] = {}
        """By node: the watcher's part, and what is left of this machine's."""
        for name in request.nodes:
            own_part = own.nodes.get(name) or NodeExcerpt(name)
            watched_part = _drop_blind_periods(watched.nodes.get(name) or NodeExcerpt(name), own_part)
            self._parts[name] = _divide_time(watched_part, own_part, request, watched.until)

        self._complete_since = {}
        watched_parts = [watched_part for watched_part, _ in self._parts.values()]
        own_parts = [own_part for _, own_part in self._parts.values()]
        for tier in TIERS:
            self._complete_since[tier] = max(
                _find_end_of_loss(watched, watched_parts, tier, request.since),
                _find_end_of_loss(own, own_parts, tier, request.since),
            )

        database = Database.memory(MIGRATIONS)
        try:
            self._fill(database, nodes, [*watched.messages, *own.messages])
            super().__init__(database)
        except BaseException:
            database.close()
            raise

    def _fill(self, database: Database, nodes: Mapping[str, Node], messages: Sequence[StoredRow]) -> None:
        """Store the nodes and the rows. Values and segments stay in `_parts`."""
        rows: list[tuple[float, int | None, int, str]] = [(row.time, None, row.kind, row.body) for row in messages]
        with database.write() as cursor:
            for node_id, (name, (watched, own)) in enumerate(self._parts.items(), 1):
                body = serialiser.encode_node(nodes.get(name) or Node(name, address=name))  # it may be removed by now
                facts = watched.facts or own.facts
                cursor.execute("INSERT INTO nodes VALUES (?, ?, ?, ?)", (node_id, name, body, facts))
                # Of two rows with the same time, the later one counts.
                rows += [(row.time, node_id, row.kind, row.body) for row in (*own.rows, *watched.rows)]
            cursor.executemany("INSERT INTO happened (time, node, kind, span, body) VALUES (?, ?, ?, 0, ?)", rows)

    def _read_segments(self) -> Iterator[Segment]:
        """Yield all segments, sorted by their start. Nodes that have an equal one share it."""
        names_by_period: dict[tuple[float, float, bool, float], list[str]] = {}
        for name, (watched, own) in self._parts.items():
            for segment in (*watched.segments, *own.segments):
                key = (segment.since, segment.until, segment.checked is not None, segment.interval)
                names_by_period.setdefault(key, []).append(name)
        for (since, until, is_checked, interval), names in sorted(names_by_period.items()):
            nodes = frozenset(names)
            yield Segment(since, until, nodes if is_checked else None, interval, nodes)

    def _is_interruption(self, before: Segment, after: Segment) -> bool:
        is_unwritten = after.since > self._watched_until > 0  # the watcher may still have that time in its memory
        return super()._is_interruption(before, after) and not is_unwritten

    @property
    def since(self) -> float:
        return min((excerpt.since for excerpt in self._excerpts), default=0.0)

    @property
    def until(self) -> float:
        return max((excerpt.until for excerpt in self._excerpts), default=0.0)

    def oldest(self, tier: StorageTier) -> float | None:
        times = [excerpt.oldest.get(tier) for excerpt in self._excerpts]
        return min((time for time in times if time is not None), default=None)

    def find_complete_since(self, tier: StorageTier) -> float | None:
        return self._complete_since[tier] or self.oldest(tier)

    def read_pieces(
        self, tier: StorageTier, first: int, slots: int, names: Iterable[str], wanted: frozenset[str] | None
    ) -> list[StoredPiece]:
        pieces = []
        for name in names:
            for part in self._parts.get(name, ()):
                # An excerpt lacks the coarser tiers if a finer one has all its values.
                fine_enough = [other for other in TIERS[: tier.number + 1] if other in part.pieces]
                if fine_enough:
                    selected = [stored.select(wanted) for stored in part.pieces[fine_enough[-1]]]
                    pieces += crop_pieces(selected, first * tier.step, (first + slots) * tier.step)
        return pieces


def _find_end_of_loss(excerpt: Excerpt, parts: Iterable[NodeExcerpt], tier: StorageTier, since: float) -> float:
    """Return up to when a recording has deleted the values of a tier, or 0 if it has all that these parts need."""
    starts = [segment.since for part in parts for segment in part.segments if segment.until >= since]
    needed_since = max(since, min(starts, default=math.inf))
    oldest = excerpt.oldest.get(tier)
    if oldest is None:
        oldest = excerpt.until
    return oldest if oldest > needed_since + MIN_GAP else 0.0


def _drop_blind_periods(watched: NodeExcerpt, own: NodeExcerpt) -> NodeExcerpt:
    """Return the watcher's part without the periods that it blames on itself, if this machine has recorded them.

    Without such a record they stay, because the watcher cannot tell its lost network from an outage of all nodes.
    """
    states = [row for row in watched.rows if row.kind in _STATE_KINDS]
    if not states or not watched.segments or not own.segments:
        return watched
    own_coverage = Coverage(own.segments)
    ends = [*(row.time for row in states[1:]), max(segment.until for segment in watched.segments)]
    periods = {}
    for row, end in zip(states, ends, strict=True):
        period = Segment(row.time, max(row.time, end))
        if _is_blind(watched.name, row) and not any(own_coverage.subtract_from(period)):
            periods[row] = period
    if not periods:
        return watched

    blindness = Coverage(periods.values())
    segments = [rest for segment in watched.segments for rest in blindness.subtract_from(segment)]
    rows = [row for row in watched.rows if row not in periods]
    pieces = {tier: [_blank_covered(piece, blindness) for piece in stored] for tier, stored in watched.pieces.items()}
    return replace(watched, segments=segments, rows=rows, pieces=pieces)


def _is_blind(name: str, row: StoredRow) -> bool:
    if '"b":' not in row.body:  # nobody is blamed; this saves parsing most rows
        return False
    verdict, _ = serialiser.read_state(name, row.time, serialiser.loads(row.body))
    return verdict.blamed == CONTROLLER


def _divide_time(
    watched: NodeExcerpt, own: NodeExcerpt, request: HistoryRequest, written_until: float
) -> tuple[NodeExcerpt, NodeExcerpt]:
    """Return both parts of one node, of which `own` keeps only the time that the watcher has not recorded.

    `written_until` is the end of the watcher's whole recording.
    """
    if not own.segments and watched.segments:
        return watched, NodeExcerpt(own.name, facts=own.facts)
    if own.segments and not watched.segments:
        return NodeExcerpt(watched.name, facts=watched.facts), own
    if not own.segments:  # nobody has recorded the period, but the last state before it may be known
        return watched, own

    value_coverage = Coverage(watched.segments)
    pieces = {}
    if any(rest for segment in own.segments for rest in value_coverage.subtract_from(segment)):
        for tier, stored_pieces in own.pieces.items():
            pieces[tier] = [_blank_covered(stored, value_coverage) for stored in stored_pieces]

    coverage = Coverage(_prolong_problems(watched, written_until))
    segments = [rest for segment in own.segments for rest in coverage.subtract_from(segment)]
    segments.sort(key=attrgetter("since"))

    # A message tells what this machine has seen or done, which the watcher cannot know.
    own_rows = [row for row in own.rows if row.kind == RowKind.NOTED or _is_news(row, coverage, request.since)]
    own_rows += [row for row in _find_unnoticed_problems(own, segments, watched) if row not in own_rows]
    own_rows += _find_unnoticed_recoveries(own, set(own_rows), watched)
    own_rows = _drop_known_reboots(own_rows, watched)
    remaining = replace(own, segments=segments, rows=own_rows, pieces=pieces)
    if request.rows is not Rows.ALL or not segments:
        return watched, remaining

    # A state holds until the next row, also if that is of the other recording. So repeat it at each change-over.
    own_snapshots = _take_snapshots(own, segments, request.since)
    watched_snapshots = _take_snapshots(watched, watched.segments, request.since)
    snapshots = _drop_repetitions([*own_snapshots, *watched_snapshots], [*own_rows, *watched.rows])
    return replace(watched, rows=[*watched.rows, *snapshots]), remaining


def _prolong_problems(watched: NodeExcerpt, written_until: float) -> list[Segment]:
    """Return the watcher's segments. If the current one ends while the node has a problem, it lasts `MIN_GAP` longer.

    The watcher writes values once a minute, but a recovery at once. In that minute, this machine may not have confirmed
    the problem yet, and its state would look like a recovery.
    """
    states = [row for row in watched.rows if row.kind in _STATE_KINDS]
    times = [row.time for row in states]
    segments = []
    for segment in watched.segments:
        earlier_states = bisect_right(times, segment.until + STEP)
        is_current = segment.until >= written_until
        if is_current and earlier_states and _has_problem(watched.name, states[earlier_states - 1]):
            segment = replace(segment, until=segment.until + MIN_GAP)
        segments.append(segment)
    return segments


def _has_problem(name: str, row: StoredRow) -> bool:
    verdict, _ = serialiser.read_state(name, row.time, serialiser.loads(row.body))
    return verdict.state in (State.WARNING, State.CRITICAL)


def _is_news(row: StoredRow, coverage: Coverage, since: float) -> bool:
    """Whether a row of this machine is in the period that begins at `since`, at a time that is not covered."""
    return row.time >= since and row.time not in coverage


def _find_unnoticed_problems(own: NodeExcerpt, segments: Iterable[Segment], watched: NodeExcerpt) -> list[StoredRow]:
    """Return this machine's changes to a problem that the watcher has missed, because it stopped just afterwards.

    `segments` are the periods in which only this machine has recorded the node.
    """
    changes = [row for row in own.rows if row.kind == RowKind.CHANGED]
    times = [row.time for row in changes]
    watched_times = [row.time for row in watched.rows if row.kind == RowKind.CHANGED]
    unnoticed = []
    for segment in segments:
        earlier_changes = bisect_right(times, segment.since)
        if not earlier_changes:
            continue
        last = changes[earlier_changes - 1]
        is_recent = segment.since - last.time < MIN_GAP
        was_noticed = bisect_right(watched_times, last.time - MIN_GAP) < bisect_right(watched_times, segment.since)
        if is_recent and not was_noticed and _has_problem(own.name, last) and last not in unnoticed:
            unnoticed.append(last)
    return unnoticed


def _find_unnoticed_recoveries(own: NodeExcerpt, shown: Container[StoredRow], watched: NodeExcerpt) -> list[StoredRow]:
    """Return this machine's recoveries from the `shown` problems of which the watcher has never learnt."""
    watched_states = [row for row in watched.rows if row.kind in _STATE_KINDS]
    times = [row.time for row in watched_states]
    unnoticed = []
    for problem, recovery in pairwise(row for row in own.rows if row.kind == RowKind.CHANGED):
        if problem not in shown or recovery in shown:
            continue
        if not _has_problem(own.name, problem) or _has_problem(own.name, recovery):
            continue
        # The watcher's states from its return until it would have confirmed the problem.
        meanwhile = watched_states[bisect_right(times, problem.time) : bisect_right(times, recovery.time + MIN_GAP)]
        if meanwhile and not any(row.kind == RowKind.CHANGED or _has_problem(own.name, row) for row in meanwhile):
            unnoticed.append(recovery)
    return unnoticed


def _drop_known_reboots(rows: Iterable[StoredRow], watched: NodeExcerpt) -> list[StoredRow]:
    """Return this machine's rows without the reboots that the watcher has too. Each is stored when it is noticed."""
    known = [booted for row in watched.rows if (booted := _read_boot_time(watched.name, row))]

    def is_known(row: StoredRow) -> bool:
        booted = _read_boot_time(watched.name, row)
        return booted is not None and any(abs(booted - other) < STEP for other in known)

    return [row for row in rows if not is_known(row)]


def _read_boot_time(name: str, row: StoredRow) -> float | None:
    """Return when the node has booted, if the row is a reboot that says so."""
    if row.kind != RowKind.REBOOTED:
        return None
    event = serialiser.read_event(row.kind, row.time, name, serialiser.loads(row.body))
    return event.booted if isinstance(event, NodeRebooted) else None


def _take_snapshots(part: NodeExcerpt, segments: Iterable[Segment], since: float) -> list[StoredRow]:
    """Return a snapshot for the start of each segment, or for `since` if that is later, with the part's state then."""
    states = [row for row in part.rows if row.kind in _STATE_KINDS]
    times = [row.time for row in states]
    snapshots = []
    for segment in segments:
        if segment.until < since and not segment.interval:
            continue
        time = max(since, segment.since)
        earlier_states = bisect_right(times, time)
        if earlier_states:
            body = states[earlier_states - 1].body
        else:
            body = serialiser.encode_state(Verdict(part.name, State.UNKNOWN, time), Reach(time, pending=True))
        snapshots.append(StoredRow(0, time, int(RowKind.STATE), body))
    return snapshots


def _drop_repetitions(snapshots: Iterable[StoredRow], rows: Iterable[StoredRow]) -> list[StoredRow]:
    """Return the snapshots that differ from the state before them, which an earlier one or one of the `rows` has."""
    states = [(row, False) for row in rows if row.kind in _STATE_KINDS]
    states += [(snapshot, True) for snapshot in snapshots]
    needed = []
    current_body = ""
    for row, is_snapshot in sorted(states, key=lambda entry: entry[0].time):
        if is_snapshot and row.body != current_body:
            needed.append(row)
        current_body = row.body
    return needed


def _blank_covered(stored: StoredPiece, coverage: Coverage) -> StoredPiece:
    """Remove the values of the slots whose middle is covered."""
    columns = {name: bytearray(codes) for name, codes in stored.piece.items()}
    for since, until in coverage.iter_periods(stored.since, stored.until):
        begin = math.ceil((max(since, stored.since) - stored.since) / stored.step - 0.5)
        end = math.ceil((min(until, stored.until) - stored.since) / stored.step - 0.5)
        for column in columns.values():
            column[begin:end] = bytes(end - begin)
    return stored._replace(piece={name: bytes(column) for name, column in columns.items()})
