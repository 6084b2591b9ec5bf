"""Copy a part of a recording into memory, free of the ids and the tables of its file.

Such a copy is an *excerpt*. The team's watcher sends excerpts of its recording, and `combined` reads them.
`recording` explains slots, tiers, pieces and segments. A *row* is an event or a snapshot of a node's state.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from . import codec, serialiser
from .recording import Recording, Segment, StoredPiece, StoredRow
from .schema import COARSE, GAP_MARGIN, MAX_CHECK_INTERVAL, MIN_GAP, TIERS, StorageTier, get_longest_pause, tier_for

_SLOTS_PER_BATCH = 400_000
"""The values of several nodes are read together, because they share the journal. This limits the memory for that."""
_MAX_BATCH = 50


@dataclass(frozen=True, slots=True)
class HistoryRequest:
    """What a reader needs of a recording."""

    since: float
    until: float
    nodes: tuple[str, ...]
    series: frozenset[str] | None = frozenset()
    """The wanted series; see `codec.is_wanted`. None asks for all of them, and for the facts of the nodes."""
    step: float = 0.0
    """The seconds between the values that the reader shows. 0 asks for every stored resolution."""
    newest: int = 0
    """If it is not 0, rows that are older than the recording's last so many events are left out."""

    def covers(self, other: HistoryRequest) -> bool:
        """Whether the answer to this request also answers the `other` one, if with finer values than it needs."""
        return (
            self.since <= other.since
            and self.until >= other.until
            and (self.series, self.newest) == (other.series, other.newest)
            and bool(self.step) == bool(other.step)
            and tier_for(self.step).step <= tier_for(other.step).step
            and set(self.nodes).issuperset(other.nodes)
        )


@dataclass(frozen=True, slots=True)
class NodeExcerpt:
    """What an excerpt has of one node."""

    name: str
    segments: Sequence[Segment] = ()
    """Those in which this node was recorded, sorted by their start."""
    rows: Sequence[StoredRow] = ()
    """Oldest first. Every reader needs them, because the states tell when the recording machine was cut off."""
    pieces: Mapping[StorageTier, Sequence[StoredPiece]] = field(default_factory=dict)
    facts: str | None = None
    """As they are stored."""


@dataclass(frozen=True, slots=True)
class Excerpt:
    """A period of some nodes. Its `since`, `until` and `oldest` describe the whole recording, as in `Recording`."""

    since: float = 0.0
    until: float = 0.0
    oldest: Mapping[StorageTier, float | None] = field(default_factory=dict)
    nodes: Mapping[str, NodeExcerpt] = field(default_factory=dict)
    """Only the nodes that the recording has."""
    messages: Sequence[StoredRow] = ()
    """The events that belong to no node."""


def cut_excerpt(recording: Recording, request: HistoryRequest) -> Excerpt:
    """Return all that a request asks for. Raises StateError."""
    cutter = ExcerptCutter(recording, request)
    nodes = {node.name: node for node in cutter.iter_nodes()}
    return Excerpt(recording.since, recording.until, cutter.oldest, nodes, cutter.list_messages())


class ExcerptCutter:
    """Reads an excerpt node by node, so that the caller can stop at any time. Its methods raise StateError."""

    def __init__(self, recording: Recording, request: HistoryRequest, max_rows: int = -1) -> None:
        """`max_rows` limits the rows that are read of each node. By default there is no limit."""
        self._recording = recording
        self._request = request
        self._max_rows = max_rows
        self.oldest = {tier: recording.oldest(tier) for tier in TIERS}

        # A segment of checks lasts until its next check is overdue, and the values of a check stand until the next.
        earliest = request.since - get_longest_pause(MAX_CHECK_INTERVAL)
        self._segments = recording.list_stored_segments(earliest, request.until + GAP_MARGIN)
        pauses = [segment.interval or MIN_GAP for segment in self._segments if segment.checked]
        self._since = request.since - max(pauses, default=0.0)

        self._rows_since = self._since - GAP_MARGIN  # whose record counts at the start depends on what came just before
        if request.newest:
            self._rows_since = max(self._rows_since, recording.find_start_of_newest(request.newest))

    def list_messages(self) -> list[StoredRow]:
        """Return the events that belong to no node."""
        return self._list_rows(None)

    def iter_nodes(self) -> Iterator[NodeExcerpt]:
        """Yield the requested nodes that the recording has, in the order of the request."""
        names = [name for name in self._request.nodes if name in self._recording.nodes]
        facts = self._recording.facts() if self._request.series is None else {}
        slots_by_tier = {tier: self._locate_slots(tier) for tier in self._choose_tiers()}
        slots_per_node = sum(len(slots) for slots in slots_by_tier.values())
        batch_size = max(1, min(_MAX_BATCH, _SLOTS_PER_BATCH // max(1, slots_per_node)))

        for offset in range(0, len(names), batch_size):
            batch = names[offset : offset + batch_size]
            pieces = {tier: self._read_pieces(tier, slots, batch) for tier, slots in slots_by_tier.items()}
            for name in batch:
                yield NodeExcerpt(
                    name,
                    segments=[segment for segment in self._segments if segment.includes(name)],
                    rows=self._list_rows(name),
                    pieces={tier: by_node[name] for tier, by_node in pieces.items()},
                    facts=serialiser.encode_facts(facts[name]) if name in facts else None,
                )

    def _list_rows(self, name: str | None) -> list[StoredRow]:
        return self._recording.list_rows(name, self._rows_since, self._request.until, self._max_rows)

    def _choose_tiers(self) -> Sequence[StorageTier]:
        """Return the tiers that a reader may choose: the fitting one, and coarser ones until one is old enough."""
        if self._request.series == frozenset():
            return ()
        if not self._request.step:
            return TIERS
        needed_since = max(self._since, self._recording.since)
        tiers = []
        for tier in TIERS[tier_for(self._request.step).number :]:
            tiers.append(tier)
            oldest = self.oldest[tier]
            if oldest is not None and oldest <= needed_since:
                break
        return tiers

    def _locate_slots(self, tier: StorageTier) -> range:
        """Return the slots of a tier that lie in the period, and in which the recording may have values."""
        if not self._recording.spans:
            return range(0)
        since = max(self._since, self._recording.since - COARSE.step)
        oldest = self.oldest[tier]
        if oldest is not None and tier is not COARSE:  # the coarse tier also reads the hours of the middle one
            since = max(since, oldest)
        until = min(self._request.until, self._recording.until + COARSE.step)
        return align_slots(since, until, tier.step)

    def _read_pieces(self, tier: StorageTier, slots: range, names: Sequence[str]) -> dict[str, list[StoredPiece]]:
        """Return the pieces of each node. Those that follow each other are joined, and all are cut to the slots."""
        runs: dict[str, list[list[StoredPiece]]] = {name: [] for name in names}
        if slots:
            for stored in self._recording.read_pieces(tier, slots.start, len(slots), names, self._request.series):
                own_runs = runs[stored.node]
                if not own_runs or not _is_continued(own_runs[-1][-1], by=stored):
                    own_runs.append([])
                own_runs[-1].append(stored)

        since = slots.start * tier.step
        until = slots.stop * tier.step
        return {name: crop_pieces(map(_join_pieces, own_runs), since, until) for name, own_runs in runs.items()}


def _is_continued(stored: StoredPiece, by: StoredPiece) -> bool:
    return stored.step == by.step and stored.until == by.since


def _join_pieces(run: Sequence[StoredPiece]) -> StoredPiece:
    """Return one piece for pieces that follow each other without a gap."""
    pieces = [stored.piece for stored in run]
    joined = {}
    for name in dict.fromkeys(name for piece in pieces for name in piece):
        means_name = name.removeprefix(codec.PEAK)  # missing peaks equal the means
        columns = [piece.get(name) or piece.get(means_name) or bytes(codec.count_slots(piece)) for piece in pieces]
        joined[name] = b"".join(columns)
    return run[0]._replace(piece=joined)


def align_slots(since: float, until: float, step: int) -> range:
    """Return the slots of `step` seconds in a period, which is first widened to whole slots of the coarsest tier.

    A piece with such bounds can be shrunk to every tier.
    """
    factor = COARSE.step // step
    return range(math.floor(since / COARSE.step) * factor, math.ceil(until / COARSE.step) * factor)


def crop_pieces(pieces: Iterable[StoredPiece], since: float, until: float) -> list[StoredPiece]:
    """Return the parts of some pieces that lie in a period, with the bounds that `align_slots` gives."""
    cropped = []
    for stored in pieces:
        begin = max(since, stored.since)
        end = min(until, stored.until)
        if begin < end:
            slots = align_slots(begin, end, stored.step)
            piece = codec.merge_pieces([(stored.start, stored.piece)], slots.start, len(slots))
            cropped.append(stored._replace(start=slots.start, piece=piece))
    return cropped


def shift_excerpt(excerpt: Excerpt, seconds: float) -> Excerpt:
    """Return an excerpt in which everything is `seconds` later. Values move by whole slots."""
    if not seconds or not excerpt.until:
        return excerpt
    return Excerpt(
        since=excerpt.since + seconds,
        until=excerpt.until + seconds,
        oldest={tier: None if time is None else time + seconds for tier, time in excerpt.oldest.items()},
        nodes={name: _shift_node(node, seconds) for name, node in excerpt.nodes.items()},
        messages=[_shift_row(row, seconds) for row in excerpt.messages],
    )


def _shift_node(node: NodeExcerpt, seconds: float) -> NodeExcerpt:
    segments = [
        replace(segment, since=segment.since + seconds, until=segment.until + seconds) for segment in node.segments
    ]
    pieces = {}
    for tier, stored_pieces in node.pieces.items():
        pieces[tier] = [stored._replace(start=stored.start + round(seconds / stored.step)) for stored in stored_pieces]
    return replace(node, segments=segments, rows=[_shift_row(row, seconds) for row in node.rows], pieces=pieces)


def _shift_row(row: StoredRow, seconds: float) -> StoredRow:
    return row._replace(time=row.time + seconds, body=serialiser.shift_times(row.kind, row.body, seconds))
