"""Read series, events and node states from a recording.

A slot is one step of time, and slots are numbered from the epoch. A tier is one resolution at which values are stored.
A column has one byte per slot for one series, and a piece has the columns of one node (see `codec`). The newest values
are still in the journal, at the finest step. The table `happened` has events and snapshots of states (see
`serialiser`).

The tiers are FINE, MIDDLE and COARSE. A tier's `step` is the seconds per slot, and its `window` is the seconds that one
piece covers at most. A segment (in the table `spans`) is a period that a monitor or a series of checks has recorded.
An argument `wanted` has names of series, or prefixes such as `disk:`; None means all series.

Files are untrusted: texts are sanitised and decompression is bounded. Every method that reads the file raises
StateError for invalid data.
"""

from __future__ import annotations

import contextlib
import math
from bisect import bisect_right
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import chain, groupby, pairwise
from operator import attrgetter, itemgetter
from pathlib import Path
from typing import NamedTuple, Self

from ..._base.store.database import Database
from ...errors import StateError
from ...events import Event
from ...model import Facts, Node, PingMethod, Reach, RoundTrips, Sample, State, Status, Verdict, clean
from ..health.causes import OBSERVERS
from ..history import Presence, find_presence
from . import codec, serialiser
from .codec import RECORDED, SCALES, SERIES_NAMES, decode_series, downsample
from .coverage import Coverage, Period
from .schema import (
    CHECKS,
    COARSE,
    FINE,
    GAP_MARGIN,
    MAX_CHECK_INTERVAL,
    MIDDLE,
    MIGRATIONS,
    MIN_GAP,
    STEP,
    TABLES,
    TIERS,
    StorageTier,
    get_longest_pause,
    tier_for,
)
from .serialiser import RowKind
from .writer import unpack_node_ids

NOMINAL_PINGS = 200
"""Expresses a recorded loss, which has a resolution of 0.5 %, as a count of pings."""
_HANDOVER_TIME = 1.0
"""The most seconds between two segments of one process, as when its inventory changes."""
_AUTOMATIC_POINTS = 2000
"""A series whose step is not given comes from a tier that has at least this many values in the period."""

# Conditions on rows of the table `happened`. The SQL in this module is put together only from such constants.
_HAS_STATE = f"kind IN ({RowKind.CHANGED:d}, {RowKind.STATE:d})"
_IS_EVENT = f"kind <> {RowKind.STATE:d}"
_REBOOTED = int(RowKind.REBOOTED)
# An alarm is a reboot, a message that is marked as one, or a change to WARNING ("s":1) or CRITICAL ("s":2).
# A change does not count if another node is blamed ("b"), or the node is in maintenance ("m") or muted ("u").
# Nor does it if some of the node's problems have only ended ("e").
_NEW_VERDICT = """substr(body, 1, instr(body || ',"w":{', ',"w":{'))"""  # the previous one follows as "w"
_IS_ALARM = f"""kind = {_REBOOTED}
    OR kind = {RowKind.NOTED:d} AND body LIKE '%"alarm":1}}'
    OR kind = {RowKind.CHANGED:d} AND (body LIKE '{{"v":{{"s":1,%' OR body LIKE '{{"v":{{"s":2,%')
        AND body NOT LIKE '%,"e":1}}'
        AND instr({_NEW_VERDICT}, '"b":') = 0
        AND instr({_NEW_VERDICT}, '"m":1') = 0
        AND instr({_NEW_VERDICT}, '"u":') = 0"""
# The states of the node ?1, from its last one up to the time ?2, until the time ?3.
_FROM_STATES = f"""FROM happened
    WHERE node = ?1 AND time < ?3 AND {_HAS_STATE} AND time >= coalesce(
        (SELECT time FROM happened WHERE node = ?1 AND time <= ?2 AND {_HAS_STATE} ORDER BY time DESC LIMIT 1), ?2)
    ORDER BY time, id"""  # noqa: S608 - constants only
# The body is NULL for the states OK ("s":0) and WARNING ("s":1), in which a node is certainly up.
_SELECT_PRESENCE = f"""SELECT time, CASE WHEN body GLOB '{{"v":{{"s":[01],*' THEN NULL ELSE body END {_FROM_STATES}"""
# The body is NULL except for the state UNKNOWN ("s":3). The last column says whether the state is OK.
_SELECT_PENDING = f"""SELECT time, CASE WHEN body GLOB '{{"v":{{"s":3,*' THEN body END, body GLOB '{{"v":{{"s":0,*'
    {_FROM_STATES}"""


class StoredPiece(NamedTuple):
    """Some consecutive values of one node, as they are stored."""

    node: str
    step: int
    """The seconds per slot."""
    start: int
    """The first slot."""
    piece: codec.Piece

    @property
    def since(self) -> int:
        return self.start * self.step

    @property
    def until(self) -> int:
        return (self.start + codec.count_slots(self.piece)) * self.step

    def select(self, wanted: frozenset[str] | None) -> StoredPiece:
        """Return this piece with only the `wanted` series and their peaks."""
        names = [name for name in self.piece if codec.is_wanted(name.removeprefix(codec.PEAK), wanted)]
        return self._replace(piece={name: self.piece[name] for name in names})


class StoredRow(NamedTuple):
    """An event or a snapshot of a state, as it is stored in the table `happened`."""

    number: int
    """Its id. Rows that were written later have higher ones."""
    time: float
    kind: int
    """A `RowKind`."""
    body: str


def _merge_overlaps(pieces: Sequence[StoredPiece], finer_than: int) -> list[StoredPiece]:
    """Merge the fine pieces of a node that overlap, so that each of their values gets the same weight in a mean.

    Shrunk one by one, a piece with one value in a coarse slot would count as much as one that fills the rest of it.
    """
    merged = [stored for stored in pieces if stored.step >= finer_than]
    fine_pieces = [stored for stored in pieces if stored.step < finer_than]
    fine_pieces.sort(key=attrgetter("node", "step", "start"))
    for (node, step), of_node in groupby(fine_pieces, key=attrgetter("node", "step")):
        runs: list[list[StoredPiece]] = []
        run_until = -math.inf
        for stored in of_node:
            if stored.since >= run_until:
                runs.append([])
            runs[-1].append(stored)
            run_until = max(run_until, stored.until)
        for run in runs:
            first = run[0].start
            slots = max(stored.until for stored in run) // step - first
            piece = codec.merge_pieces([(stored.start, stored.piece) for stored in run], first, slots)
            merged.append(StoredPiece(node, step, first, piece))
    return merged


def _round_up(number: int, multiple: int) -> int:
    return (number + multiple - 1) // multiple * multiple


@dataclass(frozen=True, slots=True)
class Series:
    """Values of one metric, `step` seconds apart from `start`, with NaN for gaps."""

    start: float
    step: float
    values: Sequence[float]


@dataclass(frozen=True, slots=True)
class Segment:
    """A period that a monitor or a series of checks has recorded."""

    since: float
    until: float
    checked: frozenset[str] | None = None
    """The nodes of the checks; None for a monitor."""
    interval: float = 0.0
    """Seconds between the checks, if they are regular."""
    nodes: frozenset[str] | None = None
    """The nodes that it has recorded; None for all."""

    @property
    def has_ended_early(self) -> bool:
        """Whether this is a monitor's segment that is shorter than one slot."""
        return self.checked is None and self.until - self.since < STEP

    def includes(self, name: str | None) -> bool:
        """Whether the segment has recorded this node. None stands for any node."""
        nodes = self.nodes if self.checked is None else self.checked
        return name is None or nodes is None or name in nodes


class Blindness(NamedTuple):
    """The time in which a recording machine has blamed the failure of some nodes on itself.

    It cannot tell its own lost network from an outage of them all, and it logs no event for any of them.
    """

    observer: str
    """One of `OBSERVERS`."""
    nodes: tuple[str, ...]
    periods: Coverage


class _Pause(NamedTuple):
    """A time without a segment. `before` and `after` are its neighbours, or None if these are far away."""

    since: float
    until: float
    before: Segment | None
    after: Segment | None

    @property
    def touches_check(self) -> bool:
        return any(segment and segment.checked is not None for segment in (self.before, self.after))


class Recording:
    """An open recording. A context manager; not thread-safe."""

    def __init__(self, database: Database) -> None:
        self.path = database.path
        self.database = database
        with self._translate_errors():
            tables = {name for (name,) in database.rows("SELECT name FROM sqlite_master WHERE type = 'table'")}
            if not tables.issuperset(TABLES):
                raise StateError(f"{self.path} is not a recording")
            self._has_objects = database.value("PRAGMA user_version") > 1
            """Whether the file is new enough to have series of single file systems and GPUs."""
            self.about = {
                str(name): clean(str(value)) for name, value in database.rows("SELECT name, value FROM about")
            }
            """Facts about the recording itself."""

            self.nodes: dict[str, Node] = {}
            """All recorded nodes, in order of first appearance."""
            self._ids: dict[str, int] = {}
            for node_id, name, body in database.rows("SELECT id, name, body FROM nodes ORDER BY id"):
                node = serialiser.read_node(str(name), serialiser.loads(body))
                self.nodes[node.name] = node
                self._ids[node.name] = int(node_id)
            self._names = {node_id: name for name, node_id in self._ids.items()}

            self._segments = list(self._read_segments())
            self.spans = [(segment.since, segment.until) for segment in self._segments]
            """Start and end of each recorded segment, sorted by start. They may overlap."""

    def _read_segments(self) -> Iterator[Segment]:
        """Yield all segments, sorted by their start."""
        # An export may come from two recordings, which have each recorded some of its nodes.
        return self._select_segments(-math.inf, math.inf, with_nodes="exported" in self.about)

    def list_stored_segments(self, since: float, until: float) -> list[Segment]:
        """Return the segments that touch a period. None is extended, and those of monitors name their nodes too."""
        with self._translate_errors():
            return list(self._select_segments(since, until, with_nodes=True))

    def _select_segments(self, earliest: float, latest: float, with_nodes: bool) -> Iterator[Segment]:
        """Yield the segments that touch a period, sorted by their start."""
        unpack_names = cache(self._unpack_names)  # many segments have the same nodes
        rows = self.database.rows("SELECT id, since, until, nodes FROM spans ORDER BY since")
        for segment_id, since, until, packed_ids in rows:
            segment = Segment(serialiser.read_number(since), serialiser.read_number(until))
            if segment.until < earliest or segment.since > latest:
                continue
            # A segment of checks has a row `checks:ID` in the table `about`, with their interval as JSON.
            schedule = self.about.get(f"{CHECKS}{segment_id}")
            if schedule:
                interval = serialiser.read_number(serialiser.loads(schedule)["interval"])
                interval = min(max(interval, 0), MAX_CHECK_INTERVAL)
                segment = replace(segment, checked=unpack_names(packed_ids), interval=interval)
            elif with_nodes:
                segment = replace(segment, nodes=unpack_names(packed_ids))
            yield segment

    def _unpack_names(self, packed_ids: bytes) -> frozenset[str]:
        return frozenset(self._names[node_id] for node_id in unpack_node_ids(packed_ids) if node_id in self._names)

    def _index_by_id(self, names: Iterable[str]) -> dict[int, str]:
        """Return these names of nodes by their ids. Nodes that were never recorded are left out."""
        return {self._ids[name]: name for name in names if name in self._ids}

    @classmethod
    def open(cls, path: Path) -> Self:
        """Open a recording's file for reading."""
        database = Database.view(path, MIGRATIONS)
        try:
            return cls(database)
        except BaseException:
            database.close()
            raise

    @classmethod
    def empty(cls, nodes: Mapping[str, Node]) -> Self:
        """Create a recording in memory that has these nodes, and no data."""
        recording = cls(Database.memory(MIGRATIONS))
        recording.nodes.update(nodes)
        return recording

    def close(self) -> None:
        self.database.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Turn built-in errors into StateError. They are expected: any cell of an untrusted file may have any type."""
        try:
            yield
        except (TypeError, ValueError, OverflowError, LookupError, AttributeError, RecursionError) as error:
            raise StateError(f"{self.path} is damaged: {error}") from error

    def has_node(self, name: str) -> bool:
        return name in self._ids

    def get_node_id(self, name: str) -> int:
        return self._ids[name]

    @property
    def since(self) -> float:
        """Start time; 0 if empty."""
        return min((since for since, _ in self.spans), default=0.0)

    @property
    def until(self) -> float:
        """End time; 0 if empty."""
        return max((until for _, until in self.spans), default=0.0)

    def list_segments(self, since: float, until: float, now: float) -> list[Segment]:
        """Return the segments that touch a period.

        A segment of regular checks is extended until `now`, unless its next check is overdue by then.
        """
        segments = []
        for segment in self._segments:
            if segment.interval and 0 < now - segment.until <= get_longest_pause(segment.interval):
                segment = replace(segment, until=now)
            if segment.since <= until and segment.until >= since:
                segments.append(segment)
        return segments

    def list_checked_only(self, name: str | None, since: float, until: float) -> Coverage:
        """Return when in a period no monitor ran, but runs of `check` keep that from counting as a gap."""
        # Look beyond the period, so that its ends do not decide whether a pause counts.
        latest_known_time = max(until, self.until)
        first = max(since - GAP_MARGIN, self.since)
        last = min(until + GAP_MARGIN, latest_known_time)
        segments = [segment for segment in self.list_segments(first, last, latest_known_time) if segment.includes(name)]
        checked = Coverage((segment.since, segment.until) for segment in segments if segment.checked)
        if not checked:
            return checked
        monitored = Coverage((segment.since, segment.until) for segment in segments if not segment.checked)

        pauses = []
        for begin, end in monitored.iter_uncovered(first, last):
            next_check, _ = checked.find_next(begin)
            if end - begin > STEP and next_check <= end:
                pauses.append((begin, end))
        return Coverage(Coverage(pauses).iter_covered(since, until)) - Coverage(self.gaps(since, until, name))

    def list_unwatched(self, since: float, until: float, name: str | None = None) -> list[Period]:
        """Return the periods that a reader must not take for quiet. Without a team's watcher, these are the `gaps`."""
        return self.gaps(since, until, name)

    def gaps(self, since: float, until: float, name: str | None = None) -> list[tuple[float, float]]:
        """Return the periods in which nothing, or nothing of the node `name`, was recorded."""
        gaps = []
        for pause in self._list_pauses(since, until, name):
            begin = max(since, pause.since)
            end = min(until, pause.until)
            # Between two monitors, the whole pause counts, even if only a moment of it lies in the period.
            length = end - begin if pause.touches_check else pause.until - pause.since
            is_interruption = pause.before and pause.after and self._is_interruption(pause.before, pause.after)
            is_dropped = name and pause.before and not pause.after and self._was_dropped(name, pause.since)
            if begin < end and (length > MIN_GAP or is_interruption or is_dropped):
                gaps.append((begin, end))
        return gaps

    def _list_pauses(self, since: float, until: float, name: str | None) -> list[_Pause]:
        """Return the times between a node's segments, from `GAP_MARGIN` before a period until as long after it."""
        # The time between two regular checks is no pause. So `list_segments` extends such segments up to this time.
        latest_known_time = max(until, self.until)
        horizon = min(until + GAP_MARGIN, latest_known_time)
        covered_until = since - GAP_MARGIN

        pauses = []
        previous: Segment | None = None  # of the segments so far, the one that ends last
        for segment in self.list_segments(covered_until, horizon, now=latest_known_time):
            if not segment.includes(name):
                continue
            if segment.since > covered_until:
                pauses.append(_Pause(covered_until, segment.since, previous, segment))
            if previous is None or segment.until > previous.until:
                previous = segment
                covered_until = segment.until
        if horizon > covered_until:
            pauses.append(_Pause(covered_until, horizon, previous, after=None))
        return pauses

    def _is_interruption(self, before: Segment, after: Segment) -> bool:
        """Whether a monitor has paused between two segments for longer than a restart takes.

        Regular checks stand in for a monitor, but a single one does not. Monitors that end right after their start,
        again and again, confirm no state that could go on.
        """
        has_monitor = before.checked is None or after.checked is None
        has_regular_checks = bool(before.interval or after.interval)
        keeps_crashing = before.has_ended_early and after.has_ended_early
        longest_restart = _HANDOVER_TIME if keeps_crashing else STEP
        return has_monitor and not has_regular_checks and after.since - before.until > longest_restart

    def _was_dropped(self, name: str, recorded_until: float) -> bool:
        """Whether a monitor has gone on without this node, so that no unwritten values of it are to be expected."""
        later_segments = [segment for segment in self._segments if segment.since >= recorded_until]
        return any(segment.checked is None and not segment.includes(name) for segment in later_segments)

    # ---- values ----

    def oldest(self, tier: StorageTier) -> float | None:
        """Return the time of the oldest value that can be read in a tier, or None if there is none."""
        with self._translate_errors():
            piece_slot = self.database.value("SELECT min(start) FROM pieces WHERE tier = ?", (tier.number,))
            journal_slot = self.database.value("SELECT min(start) FROM journal")
            times = []
            if piece_slot is not None:
                times.append(int(piece_slot) * tier.step)
            if journal_slot is not None:
                times.append(int(journal_slot) * FINE.step)
            return float(min(times)) if times else None

    def find_complete_since(self, tier: StorageTier) -> float | None:
        """Return from when on no value of a tier has been deleted, or None if it has no values."""
        return self.oldest(tier)

    def tier(self, step: float, since: float) -> StorageTier:
        """Choose the tier for values that are `step` seconds apart, from the time `since` on.

        Finer tiers are deleted sooner. So if the fitting tier does not reach back that far, take the next coarser one
        that does. If none does, take the fitting one.
        """
        fitting = tier_for(step)
        for tier in TIERS[fitting.number :]:  # from fine to coarse
            oldest = self.find_complete_since(tier)
            if oldest is None:
                continue
            needed_since = max(since, self.since)  # no tier has values from before the recording began
            if oldest <= needed_since + tier.window:  # it is acceptable if the first window is missing
                return tier
        return fitting

    def columns(self, tier: StorageTier, first: int, slots: int, names: Iterable[str]) -> dict[str, list[bytes]]:
        """Return the columns of the metrics `RECORDED` for each of these nodes, with `slots` slots from `first`.

        Nodes without data are omitted.
        """
        pieces = self.merge_pieces(tier, first, slots, names, frozenset(RECORDED))
        columns = {}
        for name, piece in pieces.items():
            columns[name] = [piece[metric] for metric in RECORDED]
        return columns

    def merge_pieces(
        self, tier: StorageTier, first: int, slots: int, names: Iterable[str], wanted: frozenset[str] | None = None
    ) -> dict[str, codec.Piece]:
        """Return one piece for each of these nodes that has data, with `slots` slots of a tier from the slot `first`.

        A piece has the `wanted` series and their peaks, merged from all stored pieces that touch these slots.
        """
        pieces_by_node: dict[str, list[tuple[int, codec.Piece]]] = {}
        stored_pieces = self.read_pieces(tier, first, slots, names, wanted)
        for name, step, start, piece in _merge_overlaps(stored_pieces, finer_than=tier.step):
            factor = tier.step // step
            if factor > 1:  # the newest values have a finer step than the tier
                piece = codec.shrink_piece(piece, factor)
            pieces_by_node.setdefault(name, []).append((start // factor, piece))
        return {name: codec.merge_pieces(pieces, first, slots) for name, pieces in pieces_by_node.items()}

    def fill_columns(
        self, tier: StorageTier, first: int, slots: int, names: Iterable[str], now: float, max_age: float = math.inf
    ) -> dict[str, list[bytes]]:
        """Like `columns`, but repeat the values of a check until the next one is due, for at most `max_age` seconds."""
        repeats: dict[Segment, int] = {}  # for each segment of checks, for how many slots a value is repeated
        for segment in self.list_segments(first * tier.step, (first + slots) * tier.step, now):
            if segment.checked:
                # Irregular checks have no interval. Their values last until the pause counts as a gap.
                seconds = min(segment.interval or MIN_GAP, max_age)
                repeats[segment] = math.ceil(seconds / tier.step)
        if not repeats:
            return self.columns(tier, first, slots, names)

        # A check before the first slot may still be valid in it. So begin earlier, and cut that off at the end.
        lead = max(repeats.values())  # in slots
        early_first = first - lead
        total_slots = slots + lead
        filled = {}
        for name, stored_columns in self.columns(tier, early_first, total_slots, names).items():
            columns = [bytearray(column) for column in stored_columns]
            # Where segments overlap, the later one fills the empty slots first.
            for segment, count in reversed(repeats.items()):
                # These are the positions of the segment's first and last slot in the columns.
                begin = int(segment.since) // tier.step - early_first
                last = int(segment.until) // tier.step - early_first
                if segment.includes(name) and begin < last:
                    codec.repeat_values(columns, begin=max(0, begin), end=min(total_slots, last + 1), most=count)
            filled[name] = [bytes(column[lead:]) for column in columns]
        return filled

    def read_pieces(
        self, tier: StorageTier, first: int, slots: int, names: Iterable[str], wanted: frozenset[str] | None
    ) -> list[StoredPiece]:
        """Return the stored pieces of these nodes that touch `slots` slots from `first` of a tier.

        The newest ones have a finer step than the tier, because they are not compacted yet.
        """
        nodes = self._index_by_id(names)
        # Read in one transaction. Otherwise a compaction between two queries would hide an hour.
        with self._translate_errors(), self.database.read():
            pieces = list(self._read_tier(tier, first, slots, nodes, wanted))
            if tier is COARSE:  # unfinished days exist only as hours in the middle tier
                factor = tier.step // MIDDLE.step
                pieces += self._read_tier(MIDDLE, first * factor, slots * factor, nodes, wanted, only_hours=True)
            factor = tier.step // FINE.step
            pieces += self._read_journal(first * factor, slots * factor, nodes, wanted)
        return pieces

    def _read_tier(
        self,
        tier: StorageTier,
        first: int,
        slots: int,
        nodes: Mapping[int, str],
        wanted: frozenset[str] | None,
        only_hours: bool = False,
    ) -> Iterator[StoredPiece]:
        """Yield a tier's pieces that touch these slots, node by node. `only_hours` skips the pieces of whole days."""
        # The piece of an hour has the id of its segment in `span`, and that of a whole day has 0.
        hours_condition = " AND span > 0" if only_hours else ""
        # Older files lack this column, which names the further series of a piece.
        names_column = "names" if self._has_objects else "NULL"
        sql = (
            f"SELECT start, slots, body, {names_column} FROM pieces"  # noqa: S608 - constants only
            f" WHERE tier = ? AND start > ? AND start < ? AND node = ?{hours_condition} ORDER BY start"
        )
        slots_per_piece = tier.window // tier.step
        for node_id, name in nodes.items():
            # A piece that starts before `first` may reach into the slots.
            rows = self.database.rows(sql, (tier.number, first - slots_per_piece, first + slots, node_id))
            for start, length, body, extra_names in rows:
                yield StoredPiece(name, tier.step, int(start), codec.unpack_piece(length, body, extra_names, wanted))

    def _read_journal(
        self, first: int, slots: int, nodes: Mapping[int, str], wanted: frozenset[str] | None
    ) -> Iterator[StoredPiece]:
        """Yield the newest values, which are not compacted yet, as one piece for each segment and node.

        `first` and `slots` count slots of the finest tier. `nodes` has the names of the nodes to read, by their ids.
        """
        # Older files lack this column, which has the series of single file systems and GPUs.
        objects_column = "objects" if self._has_objects else "NULL"
        rows = self.database.rows(
            f"SELECT span, start, slots, body, {objects_column} FROM journal"  # noqa: S608 - constants only
            " WHERE start + slots > ? AND start < ? ORDER BY span, start",
            (first, first + slots),
        )
        # A piece begins and ends at a slot of the coarsest tier, so that it can be shrunk to every tier.
        alignment = COARSE.step // FINE.step
        for segment_id, rows_of_segment in groupby(rows, key=itemgetter(0)):
            blocks = [(start, length, body, objects) for _, start, length, body, objects in rows_of_segment]
            node_ids = unpack_node_ids(self.database.value("SELECT nodes FROM spans WHERE id = ?", (segment_id,)))

            first_start, *_ = blocks[0]
            begin = first_start // alignment * alignment
            end = _round_up(max(start + length for start, length, _, _ in blocks), alignment)
            # A damaged file must not make us allocate unlimited memory.
            if not 0 <= (end - begin) * len(node_ids) <= codec.MAX_BLOB_BYTES:
                raise StateError(f"{self.path} is damaged: invalid journal length")

            # The blocks have the values of all nodes. We get a function that extracts one node's piece from them.
            extract_piece = codec.unpack_journal(blocks, begin, end - begin, node_ids, wanted)
            for index, node_id in enumerate(node_ids):
                if node_id in nodes:
                    yield StoredPiece(nodes[node_id], FINE.step, begin, extract_piece(index))

    def series(self, node: str, metric: str, since: float, until: float, step: float = 0.0) -> Series:
        """Return one of `SERIES_NAMES` or an object's series, such as `disk:/home`. Raises KeyError for other metrics.

        The values are about `step` seconds apart. With `step` 0, a stored resolution is used.
        """
        if step:
            tier = self.tier(step, since)
            slots_per_value = max(1, round(step / tier.step))
        else:
            tier = self.tier((until - since) / _AUTOMATIC_POINTS, since)
            slots_per_value = 1

        # Widen the period to whole values: round its first slot down, and its length up.
        slot_of_since = int(since) // tier.step
        first = slot_of_since // slots_per_value * slots_per_value
        slots = _round_up(max(1, math.ceil(until / tier.step) - first), slots_per_value)

        # `echoes` is not stored. It is computed from the round-trip time and the loss of pings.
        stored_names = ("rtt", "loss") if metric == "echoes" else (metric,)
        piece = self.merge_pieces(tier, first, slots, [node], frozenset(stored_names)).get(node, {})

        def read_column(name: str) -> bytes:
            empty_column = bytes(slots)  # the byte 0 means no value
            return downsample(name, piece.get(name, empty_column), slots_per_value)

        values = decode_series(metric, read_column)
        return Series(float(first * tier.step), float(tier.step * slots_per_value), values)

    # ---- events and states ----

    def events(self, since: float, until: float, names: Iterable[str] | None = None) -> Iterator[Event]:
        """Yield the events of a period in time order, optionally only those of `names`."""
        for _, event in self.numbered_events(since, until, names):
            yield event

    def numbered_events(
        self, since: float, until: float, names: Iterable[str] | None = None, after: int = 0
    ) -> Iterator[tuple[int, Event]]:
        """Like `events`, with each event's increasing id. Only ids above `after` are included."""
        node_ids = None if names is None else self._index_by_id(names)
        condition = f"time >= ? AND time <= ? AND id > ? AND {_IS_EVENT} ORDER BY time, id"
        yield from self._select_events(condition, (since, until, after), node_ids)

    def _select_events(
        self, condition: str, values: Sequence[float], node_ids: Container[int] | None = None
    ) -> Iterator[tuple[int, Event]]:
        """Yield the id and the event of each row that meets an SQL condition, optionally only for some nodes.

        `values` fill the `?` in the condition. Rows that are no events are skipped.
        """
        sql = f"SELECT id, time, node, kind, body FROM happened WHERE {condition}"  # noqa: S608 - constants only
        with self._translate_errors():
            for event_id, time, node_id, kind, body in self.database.rows(sql, values):
                if node_ids is not None and node_id not in node_ids:
                    continue
                event = serialiser.read_event(int(kind), float(time), self._names.get(node_id), serialiser.loads(body))
                if event:
                    yield int(event_id), event

    def newest(self, until: float, count: int) -> list[Event]:
        """Return the last `count` events up to `until`, oldest first."""
        condition = f"time <= ? AND {_IS_EVENT} ORDER BY time DESC, id DESC LIMIT ?"
        events = [event for _, event in self._select_events(condition, (until, count))]
        events.reverse()
        return events

    def find_start_of_newest(self, count: int) -> float:
        """Return the time of the first of the last `count` events, or 0 if there are fewer."""
        sql = f"SELECT time FROM happened WHERE {_IS_EVENT} ORDER BY time DESC LIMIT 1 OFFSET ?"  # noqa: S608
        with self._translate_errors():
            return float(self.database.value(sql, (count - 1,)) or 0)

    def list_rows(self, name: str | None, since: float, until: float, limit: int = -1) -> list[StoredRow]:
        """Return a node's last state before a period, and its events and snapshots in it, oldest first and not parsed.

        With None, return the events of no node. `limit` is the most rows of the period.
        """
        node_id = None if name is None else self._ids[name]
        select = "SELECT id, time, kind, body FROM happened WHERE node IS ?"
        last_before = f"{select} AND time < ? AND {_HAS_STATE} ORDER BY time DESC, id DESC LIMIT 1"
        within = f"{select} AND time >= ? AND time <= ? ORDER BY time, id LIMIT ?"
        with self._translate_errors():
            rows = [
                *self.database.rows(last_before, (node_id, since)),
                *self.database.rows(within, (node_id, since, until, limit)),
            ]
            return [StoredRow(int(number), float(time), int(kind), str(body)) for number, time, kind, body in rows]

    def next_event(self, time: float) -> float:
        """Return the time of the next event, or infinity."""
        sql = f"SELECT min(time) FROM happened WHERE time > ? AND {_IS_EVENT}"  # noqa: S608
        with self._translate_errors():
            earliest = self.database.value(sql, (time,))
            return math.inf if earliest is None else float(earliest)

    def alarms(self) -> list[float]:
        """Return the times of all rows that meet `_IS_ALARM`. SQL finds them: a million rows are too many to parse."""
        with self._translate_errors():
            rows = self.database.rows(f"SELECT time FROM happened WHERE {_IS_ALARM} ORDER BY time")  # noqa: S608
            return [float(time) for (time,) in rows]

    def list_alarms(self, since: float, until: float, names: Iterable[str]) -> list[tuple[float, str, int]]:
        """Return the time, the node and the event id of each alarm of these nodes, without parsing the events.

        These are the rows that meet `_IS_ALARM`, except for reboots.
        """
        nodes = self._index_by_id(names)
        with self._translate_errors():
            rows = self.database.rows(
                "SELECT time, node, id FROM happened"  # noqa: S608
                f" WHERE time >= ? AND time < ? AND kind <> {_REBOOTED} AND ({_IS_ALARM})",
                (since, until),
            )
            return [(float(time), nodes[node_id], event_id) for time, node_id, event_id in rows if node_id in nodes]

    def list_reboots(self, since: float) -> list[Event]:
        """Return the reboots that were noticed after a time."""
        return [event for _, event in self._select_events(f"time >= ? AND kind = {_REBOOTED}", (since,))]

    def find_event(self, number: int) -> Event | None:
        """Return the event with this id, or None."""
        events = [event for _, event in self._select_events("id = ?", (number,))]
        return events[0] if events else None

    def list_presence(self, name: str, since: float, until: float) -> list[tuple[float, Presence]]:
        """Return whether a node is up, off or down at `since`, and each later change with its time.

        The list begins with UNSEEN at minus infinity. Only the rows that may mean an outage are parsed.
        """
        with self._translate_errors():
            rows = self.database.rows(_SELECT_PRESENCE, (self._ids.get(name), since, until))
            previous = Presence.UNSEEN
            changes = [(-math.inf, previous)]
            for time, body in rows:
                presence = Presence.UP  # the query omits the body if the node is certainly up
                if body is not None:
                    verdict, reach = serialiser.read_state(name, float(time), serialiser.loads(body))
                    presence = find_presence(verdict, reach)
                if presence is not previous:
                    changes.append((float(time), presence))
                    previous = presence
            return changes

    def list_blindness(self, names: Iterable[str], since: float, until: float) -> list[Blindness]:
        """Return when in a period this machine, and when the watcher, was cut off from some of these nodes."""
        periods: dict[str, dict[str, Coverage]] = {observer: {} for observer in OBSERVERS}
        for name in names:
            for observer, blamed in self._list_blamed_periods(name, since, until).items():
                recorded = Coverage(blamed) - Coverage(self.gaps(since, until, name))
                if observer in periods and recorded.seconds:
                    periods[observer][name] = recorded
        return [
            Blindness(observer, tuple(by_node), Coverage(chain.from_iterable(by_node.values())))
            for observer, by_node in periods.items()
            if by_node
        ]

    def list_pending(self, name: str, since: float, until: float) -> Coverage:
        """Return when in a period a monitor ran, but had no verdict for a node yet.

        The moment in which it finds a healthy node healthy does not count.
        """
        periods = []
        horizon = until + STEP
        with self._translate_errors():
            rows = list(self.database.rows(_SELECT_PENDING, (self._ids.get(name), since, horizon)))
            for (time, body, _), (end, _, ends_healthy) in pairwise([*rows, (horizon, None, False)]):
                if body is None or (ends_healthy and end - time < STEP):
                    continue
                verdict, _ = serialiser.read_state(name, float(time), serialiser.loads(body))
                if not verdict.known and time < until and end > since:
                    periods.append((max(since, time), min(until, end)))
        if not periods:
            return Coverage(())
        return Coverage(periods) - Coverage(self.gaps(since, until, name))

    def _list_blamed_periods(self, name: str, since: float, until: float) -> dict[str, list[Period]]:
        """Return the periods in which a node's failure was blamed on a machine, by that machine."""
        periods: dict[str, list[Period]] = {}
        with self._translate_errors():
            rows = list(self.database.rows(_SELECT_PRESENCE, (self._ids.get(name), since, until)))
            for (time, body), (end, _) in pairwise([*rows, (until, None)]):
                if body is not None and '"b":' in body:  # this saves parsing most rows
                    verdict, _ = serialiser.read_state(name, float(time), serialiser.loads(body))
                    periods.setdefault(verdict.blamed or "", []).append((max(since, time), max(since, end)))
        return periods

    def states(
        self, names: Iterable[str], since: float, until: float
    ) -> dict[str, list[tuple[float, serialiser.StateSnapshot]]]:
        """Return each node's state at `since`, followed by its changes up to `until`. Each comes with its time."""
        with self._translate_errors():
            return {name: self._read_states(name, since, until) for name in names if name in self._ids}

    def _read_states(self, name: str, since: float, until: float) -> list[tuple[float, serialiser.StateSnapshot]]:
        """Return the result of `states` for one recorded node."""
        node_id = self._ids[name]
        last_before = self.database.rows(
            "SELECT time, body FROM happened"  # noqa: S608
            f" WHERE node = ? AND time <= ? AND {_HAS_STATE} ORDER BY time DESC, id DESC LIMIT 1",
            (node_id, since),
        )
        within = self.database.rows(
            "SELECT time, body FROM happened"  # noqa: S608
            f" WHERE node = ? AND time > ? AND time <= ? AND {_HAS_STATE} ORDER BY time, id",
            (node_id, since, until),
        )
        return [
            (float(time), serialiser.read_state(name, float(time), serialiser.loads(body)))
            for time, body in (*last_before, *within)
        ]

    def facts(self) -> dict[str, Facts]:
        """Return each node's latest facts."""
        facts = {}
        with self._translate_errors():
            for node_id, text in self.database.rows("SELECT id, facts FROM nodes WHERE facts IS NOT NULL"):
                name = self._names.get(node_id)
                if name:
                    facts[name] = serialiser.read_facts(name, serialiser.loads(text))
        return facts

    def load_slice(self, since: float, until: float, tier: StorageTier | None = None) -> RecordingSlice:
        """Load a period of all nodes into memory. By default, use the finest tier that reaches back to `since`."""
        tier = tier or self.tier(FINE.step, since)
        first = int(since) // tier.step
        slots = max(1, math.ceil(until / tier.step) - first)
        # In a replay, the present is the end of the recording.
        return RecordingSlice(
            first,
            slots,
            tier.step,
            self.nodes,
            columns=self.fill_columns(tier, first, slots, self.nodes, now=self.until),
            states=self.states(self.nodes, since, until),
            facts=self.facts(),
            segments=self.list_segments(-math.inf, math.inf, now=self.until),
        )

    def at(self, time: float) -> Mapping[str, Status]:
        """Return every node's status at `time`."""
        moment = self.load_slice(time, time + 1)
        return {name: moment.status(name, time) for name in self.nodes}


class RecordingSlice:
    """A period of a recording in memory, for replays.

    It has `slots` slots of `step` seconds, from the slot `first`. All mappings are by node name. A node's `columns` are
    those of the metrics `RECORDED`, in that order, and its `states` are pairs of a time and a state, oldest first.
    """

    def __init__(
        self,
        first: int,
        slots: int,
        step: int,
        nodes: Mapping[str, Node],
        columns: Mapping[str, Sequence[bytes]],
        states: Mapping[str, Sequence[tuple[float, serialiser.StateSnapshot]]],
        facts: Mapping[str, Facts],
        segments: Sequence[Segment],
    ) -> None:
        self.step = step
        self.since = float(first * step)
        self.until = float((first + slots) * step)
        self._first = first
        self._slots = slots
        self._nodes = nodes
        self._columns = columns
        self._states = states
        self._facts = facts
        self._segments = segments
        self._state_times: dict[str, list[float]] = {}
        for name, timed_states in states.items():
            self._state_times[name] = [time for time, _ in timed_states]

    def _locate(self, time: float) -> int:
        """Return the position of a time in the columns. It may lie outside of them."""
        return int(time) // self.step - self._first

    def metrics(self, name: str, time: float) -> dict[str, float]:
        """Return the node's known metrics at `time`."""
        position = self._locate(time)
        columns = self._columns.get(name)
        if columns is None or not 0 <= position < self._slots:
            return {}

        metrics = {}
        for index, scale in enumerate(SCALES):
            code = columns[index][position]
            if code:  # the byte 0 means no value
                metrics[scale.metric] = scale.values[code]
        return metrics

    def history(self, name: str, metric: str, time: float, count: int) -> list[float]:
        """Return `count` values of one of `SERIES_NAMES` up to `time`, oldest first."""
        columns = self._columns.get(name)
        if columns is None or metric not in SERIES_NAMES:
            return []
        end = max(0, min(self._slots, self._locate(time) + 1))
        begin = max(0, end - count)

        def read_column(stored_metric: str) -> bytes:
            return columns[codec.INDEX[stored_metric]][begin:end]

        # `decode_series` reads the columns that it needs. The metric `echoes` is computed from two of them.
        return decode_series(metric, read_column)

    def find_state(self, name: str, time: float) -> serialiser.StateSnapshot | None:
        """Return a node's last recorded state up to `time`, or None if it has none yet."""
        earlier_states = bisect_right(self._state_times.get(name, ()), time)
        if earlier_states == 0:
            return None
        _, state = self._states[name][earlier_states - 1]
        return state

    def recorded(self, time: float, name: str | None = None) -> bool:
        """Whether anything, or the node `name`, was being recorded at `time`, give or take one slot."""
        return any(
            segment.since - self.step <= time <= segment.until + self.step and segment.includes(name)
            for segment in self._segments
        )

    def status(self, name: str, time: float) -> Status:
        """Rebuild the status that a monitor had for a node at `time`. It is UNKNOWN if nothing was recorded then."""
        node = self._nodes[name]
        snapshot = self.find_state(name, time) if self.recorded(time, name) else None
        if snapshot is None:
            reach = Reach(time, error="not recorded at this time", pending=True)
            return Status(node, reach, RoundTrips(PingMethod.ICMP), Verdict(name, State.UNKNOWN, since=0.0))

        verdict, reach = snapshot
        metrics = self.metrics(name, time)
        trips = _build_round_trips(metrics, reach.method)
        sample = None
        if metrics.keys() - {"rtt", "loss"}:  # these two come from pings, and not from a sample
            sample = Sample(name, time, metrics=metrics)
            # The snapshot may say that the node was not reached yet. The sample shows that it has answered since.
            if reach.pending:
                reach = Reach(time, method=reach.method)
        return Status(node, reach, trips, verdict, sample, self._facts.get(name))


def _build_round_trips(metrics: Mapping[str, float], method: PingMethod) -> RoundTrips:
    """Make up the statistics of pings that fit a recorded round-trip time and a recorded loss in percent."""
    rtt = metrics.get("rtt")
    loss = metrics.get("loss")
    if rtt is None and loss is None:
        return RoundTrips(method)
    lost_share = min(100.0, loss or 0.0) / 100
    received = round(NOMINAL_PINGS * (1 - lost_share))
    return RoundTrips(method, sent=NOMINAL_PINGS, received=received, last=rtt, min=rtt, avg=rtt, max=rtt)
