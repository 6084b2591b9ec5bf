"""Read the watcher's recording and this machine's as one.

For each node, the watcher's record counts wherever it has one. This machine's fills the rest: nodes that the watcher
does not know, the time before it was set up or while it was down or cut off, and the last seconds, which it has not
written yet.

Both come as excerpts (see `excerpt`). `merged_rows` merges their states and events, and explains *sight*.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from ..._base.store.database import Database
from ...events import Event, MessageLogged, NodeRebooted, VerdictChanged
from ...model import Node
from . import serialiser
from .coverage import Coverage, Period
from .excerpt import Excerpt, HistoryRequest, NodeExcerpt, crop_pieces, cut_excerpt
from .merged_rows import NodeRecord, drop_outdated_checks, merge_rows
from .recording import Recording, Segment, StoredPiece, StoredRow
from .schema import MIGRATIONS, MIN_GAP, STEP, TIERS, StorageTier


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
        """By node: what counts of the watcher's values and segments, and of this machine's."""
        self._records: dict[str, tuple[NodeRecord, NodeRecord]] = {}
        """By node: the watcher's record, and this machine's."""
        rows: dict[str | None, Sequence[StoredRow]] = {None: [*watched.messages, *own.messages]}
        for name in request.nodes:
            watched_part = watched.nodes.get(name) or NodeExcerpt(name)
            watched_record = NodeRecord(watched_part)
            own_part = drop_outdated_checks(own.nodes.get(name) or NodeExcerpt(name), watched_record)
            records = watched_record, NodeRecord(own_part)
            self._records[name] = records
            self._parts[name] = _divide_values(watched_part, own_part, records)
            rows[name] = merge_rows(*records, request, watched.until)

        self._own_messages: set[tuple[str | None, float]] = {(None, row.time) for row in own.messages}
        for name, (_, own_record) in self._records.items():
            self._own_messages.update((name, row.time) for row in own_record.messages)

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
            self._fill(database, nodes, rows)
            super().__init__(database)
        except BaseException:
            database.close()
            raise

    def _fill(
        self, database: Database, nodes: Mapping[str, Node], rows: Mapping[str | None, Sequence[StoredRow]]
    ) -> None:
        """Store the nodes, and the rows of each node and of none. Values and segments stay in `_parts`."""
        node_ids: dict[str | None, int] = {name: node_id for node_id, name in enumerate(self._parts, 1)}
        with database.write() as cursor:
            for name, (watched, own) in self._parts.items():
                body = serialiser.encode_node(nodes.get(name) or Node(name, address=name))  # it may be removed by now
                facts = watched.facts or own.facts
                cursor.execute("INSERT INTO nodes VALUES (?, ?, ?, ?)", (node_ids[name], name, body, facts))
            for owner, own_rows in rows.items():
                cells = [(row.time, node_ids.get(owner), row.kind, row.body) for row in own_rows]
                cursor.executemany("INSERT INTO happened (time, node, kind, span, body) VALUES (?, ?, ?, 0, ?)", cells)

    def lacks(self, event: Event) -> bool:
        """Whether an event of this machine's monitor is to be shown besides this recording. It may be closed by now."""
        if isinstance(event, MessageLogged):
            return (event.node, event.time) not in self._own_messages
        if not isinstance(event, VerdictChanged | NodeRebooted) or event.node not in self._records:
            return True
        watched, own = self._records[event.node]
        if event.time in own.recorded:
            return False
        return not watched.covers_reboot(event) if isinstance(event, NodeRebooted) else event.time not in watched.sight

    def find_end_of_sight(self, name: str) -> float:
        """Return up to when the watcher has values of a node, or minus infinity. Its unfinished slot has none."""
        watched, _ = self._records[name]
        _, until = watched.sight.last
        return until // STEP * STEP if watched.sight else until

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

    def list_unwatched(self, since: float, until: float, name: str | None = None) -> list[Period]:
        """A team expects a record without pauses, so the time between runs of `check` counts too."""
        return list(Coverage(self.gaps(since, until, name)) | self.list_checked_only(name, since, until))

    def _is_interruption(self, before: Segment, after: Segment) -> bool:
        is_unwritten = after.since > self._watched_until > 0  # the watcher may still have that time in its memory
        return super()._is_interruption(before, after) and not is_unwritten

    def _was_dropped(self, name: str, recorded_until: float) -> bool:
        watched, _ = self._records[name]
        _, watched_until = watched.recorded.last
        return recorded_until <= watched_until < self._watched_until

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


def _divide_values(
    watched: NodeExcerpt, own: NodeExcerpt, records: tuple[NodeRecord, NodeRecord]
) -> tuple[NodeExcerpt, NodeExcerpt]:
    """Return both parts of one node, each with only the values that count. `own` also loses its other segments."""
    watched_record, own_record = records
    segments = [
        replace(segment, since=since, until=until)
        for segment in own.segments
        for since, until in watched_record.sight.iter_uncovered(segment.since, segment.until)
    ]
    if not segments:
        return watched, NodeExcerpt(own.name, facts=own.facts)

    # A check is shorter than the slot that has its values.
    own_slots = Coverage((since // STEP * STEP, math.ceil(until / STEP) * STEP) for since, until in own_record.sight)
    replaced = own_slots - watched_record.sight
    return (
        _blank_values(watched, lost=replaced, kept=watched_record.sight),
        _blank_values(replace(own, segments=segments), lost=watched_record.sight, kept=replaced),
    )


def _blank_values(part: NodeExcerpt, lost: Coverage, kept: Coverage) -> NodeExcerpt:
    """Remove the values of the slots that have more of the time `lost` than of the time `kept`."""
    pieces = {tier: [_blank_piece(stored, lost, kept) for stored in pieces] for tier, pieces in part.pieces.items()}
    return replace(part, pieces=pieces)


def _blank_piece(stored: StoredPiece, lost: Coverage, kept: Coverage) -> StoredPiece:
    def is_lost(index: int) -> bool:
        since = stored.since + index * stored.step
        return lost.measure(since, since + stored.step) > kept.measure(since, since + stored.step)

    columns = {name: bytearray(codes) for name, codes in stored.piece.items()}
    for since, until in lost.iter_covered(stored.since, stored.until):
        begin = math.floor((since - stored.since) / stored.step)
        end = math.ceil((until - stored.since) / stored.step)
        # Only the first and the last slot can have both kinds of time.
        if not is_lost(begin):
            begin += 1
        if not is_lost(end - 1):
            end -= 1
        if begin < end:
            for column in columns.values():
                column[begin:end] = bytes(end - begin)
    return stored._replace(piece={name: bytes(column) for name, column in columns.items()})
