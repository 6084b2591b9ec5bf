"""Read series, events and node states from a recording.

Files are untrusted: texts are sanitised and decompression is bounded. Every method that reads the file raises StateError for invalid data.
"""

from __future__ import annotations

import contextlib
import math
from bisect import bisect_right
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Self

from ..._base.store.database import Database
from ...errors import StateError
from ...events import Event
from ...model import Facts, Node, PingMethod, Reach, RoundTrips, Sample, State, Status, Verdict, clean
from ..history import Presence, find_presence
from . import codec, serialiser
from .codec import RECORDED, SCALES, SERIES_NAMES, decode_series, downsample
from .schema import (
    CHECKS,
    COARSE,
    FINE,
    MAX_CHECK_INTERVAL,
    MIDDLE,
    MIGRATIONS,
    MIN_GAP,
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
_STATES = f"kind IN ({RowKind.CHANGED:d}, {RowKind.STATE:d})"
_EVENTS = f"kind <> {RowKind.STATE:d}"
_REBOOTED = int(RowKind.REBOOTED)
_IS_ALARM = f"""kind = {_REBOOTED}
    OR kind = {RowKind.NOTED:d} AND body LIKE '%"alarm":1}}'
    OR kind = {RowKind.CHANGED:d} AND (body LIKE '{{"v":{{"s":1,%' OR body LIKE '{{"v":{{"s":2,%')
        AND instr(body, '"b":') = 0 AND instr(body, '"m":1') = 0 AND instr(body, '"u":') = 0"""
_PRESENCE = f"""SELECT time, CASE WHEN body GLOB '{{"v":{{"s":[01],*' THEN NULL ELSE body END FROM happened
    WHERE node = ?1 AND time < ?3 AND {_STATES} AND time >= coalesce(
        (SELECT time FROM happened WHERE node = ?1 AND time <= ?2 AND {_STATES} ORDER BY time DESC LIMIT 1), ?2)
    ORDER BY time, id"""  # noqa: S608 - constants only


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

    def includes(self, name: str | None) -> bool:
        return name is None or self.checked is None or name in self.checked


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
            self.about = {
                str(name): clean(str(value)) for name, value in database.rows("SELECT name, value FROM about")
            }
            self.nodes: dict[str, Node] = {}
            """All recorded nodes, in order of first appearance."""
            self._ids: dict[str, int] = {}
            for number, name, body in database.rows("SELECT id, name, body FROM nodes ORDER BY id"):
                node = serialiser.read_node(str(name), serialiser.loads(body))
                self.nodes[node.name] = node
                self._ids[node.name] = int(number)
            self._names = {number: name for name, number in self._ids.items()}
            self._segments = list(self._read_segments())
            self.spans = [(segment.since, segment.until) for segment in self._segments]
            """Start and end of each recorded segment, sorted by start. They may overlap."""

    def _read_segments(self) -> Iterator[Segment]:
        names: dict[bytes, frozenset[str]] = {}
        for number, since, until, ids in self.database.rows("SELECT id, since, until, nodes FROM spans ORDER BY since"):
            segment = Segment(serialiser.read_number(since), serialiser.read_number(until))
            schedule = self.about.get(f"{CHECKS}{number}")
            if schedule:
                if ids not in names:
                    names[ids] = frozenset(self._names[node] for node in unpack_node_ids(ids) if node in self._names)
                interval = serialiser.read_number(serialiser.loads(schedule)["interval"])
                segment = replace(segment, checked=names[ids], interval=min(max(interval, 0), MAX_CHECK_INTERVAL))
            yield segment

    @classmethod
    def open(cls, path: Path) -> Self:
        database = Database.view(path, MIGRATIONS)
        try:
            return cls(database)
        except BaseException:
            database.close()
            raise

    @classmethod
    def empty(cls, nodes: Mapping[str, Node]) -> Self:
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
        # Any cell of an untrusted file may have any type.
        try:
            yield
        except (TypeError, ValueError, OverflowError, LookupError, AttributeError, RecursionError) as error:
            raise StateError(f"{self.path} is damaged: {error}") from error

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
        """Return the segments that touch a period. One whose next check is not overdue at `now` lasts until then."""
        segments = []
        for segment in self._segments:
            if segment.interval and 0 < now - segment.until <= get_longest_pause(segment.interval):
                segment = replace(segment, until=now)
            if segment.since <= until and segment.until >= since:
                segments.append(segment)
        return segments

    def gaps(self, since: float, until: float, name: str | None = None) -> list[tuple[float, float]]:
        """Return the periods longer than `MIN_GAP` in which nothing, or nothing of the node `name`, was recorded."""
        gaps = []
        end = since
        for segment in self.list_segments(since, until, max(until, self.until)):
            if segment.includes(name):
                if segment.since - end > MIN_GAP:
                    gaps.append((end, segment.since))
                end = max(end, segment.until)
        if until - end > MIN_GAP:
            gaps.append((end, until))
        return gaps

    # ---- values ----

    def oldest(self, tier: StorageTier) -> float | None:
        """Return the time of the tier's oldest value."""
        with self._translate_errors():
            piece = self.database.value("SELECT min(start) FROM pieces WHERE tier = ?", (tier.number,))
            journal = self.database.value("SELECT min(start) FROM journal")
            known = [int(piece) * tier.step] if piece is not None else []
            known += [int(journal) * FINE.step] if journal is not None else []
            return float(min(known)) if known else None

    def tier(self, step: float, since: float) -> StorageTier:
        """Choose the tier for `step`, or the next coarser one that reaches back to `since`."""
        wanted = tier_for(step)
        for tier in TIERS[wanted.number :]:
            oldest = self.oldest(tier)
            if oldest is not None and oldest <= max(since, self.since) + tier.window:
                return tier
        return wanted

    def columns(self, tier: StorageTier, first: int, slots: int, names: Iterable[str]) -> dict[str, list[bytes]]:
        """Return each node's encoded columns of `RECORDED` for `slots` slots from `first`. Nodes without data are omitted."""
        pieces = self.merge_pieces(tier, first, slots, names, frozenset(RECORDED))
        return {name: [piece[metric] for metric in RECORDED] for name, piece in pieces.items()}

    def merge_pieces(
        self, tier: StorageTier, first: int, slots: int, names: Iterable[str], wanted: frozenset[str] | None = None
    ) -> dict[str, codec.Piece]:
        """Like `columns`, for any series and their peaks; see `codec.is_wanted`."""
        by_node: dict[str, list[tuple[int, codec.Piece]]] = {}
        for name, step, start, piece in self.read_pieces(tier, first, slots, names, wanted):
            each = tier.step // step
            by_node.setdefault(name, []).append((start // each, codec.shrink_piece(piece, each) if each > 1 else piece))
        return {name: codec.merge_pieces(pieces, first, slots) for name, pieces in by_node.items()}

    def fill_columns(
        self, tier: StorageTier, first: int, slots: int, names: Iterable[str], now: float, max_age: float = math.inf
    ) -> dict[str, list[bytes]]:
        """Like `columns`, but repeat the values of a check until the next one is due, for at most `max_age` seconds."""
        repeats = {
            segment: math.ceil(min(segment.interval or MIN_GAP, max_age) / tier.step)
            for segment in self.list_segments(first * tier.step, (first + slots) * tier.step, now)
            if segment.checked
        }
        lead = max(repeats.values(), default=0)
        first, slots = first - lead, slots + lead
        by_node = self.columns(tier, first, slots, names)
        for name in by_node if repeats else ():
            columns = [bytearray(column) for column in by_node[name]]
            for segment, count in reversed(repeats.items()):
                begin, end = (int(time) // tier.step - first for time in (segment.since, segment.until))
                if segment.includes(name) and begin < end:
                    codec.repeat_values(columns, max(0, begin), min(slots, end + 1), count)
            by_node[name] = [bytes(column[lead:]) for column in columns]
        return by_node

    def read_pieces(
        self, tier: StorageTier, first: int, slots: int, names: Iterable[str], wanted: frozenset[str] | None
    ) -> list[tuple[str, int, int, codec.Piece]]:
        """Return node, seconds per slot, first slot and values of what touches these slots. The newest values have a finer step."""
        ids = {number: name for name in names if (number := self._ids.get(name)) is not None}
        minutes = tier.step // MIDDLE.step
        tens = tier.step // FINE.step
        # One snapshot, or a compaction between two queries would hide an hour.
        with self._translate_errors(), self.database.read():
            pieces = list(self._pieces(tier, first, slots, ids, wanted))
            if tier is COARSE:  # unfinished days exist only as hours in the finer tier
                pieces += self._pieces(MIDDLE, first * minutes, slots * minutes, ids, wanted, unmerged=True)
            pieces += self._journal(first * tens, slots * tens, ids, wanted)
        return pieces

    def _pieces(
        self,
        tier: StorageTier,
        first: int,
        slots: int,
        ids: Mapping[int, str],
        wanted: frozenset[str] | None,
        unmerged: bool = False,
    ) -> Iterator[tuple[str, int, int, codec.Piece]]:
        span = " AND span > 0" if unmerged else ""
        names = "names" if self._has_objects else "NULL"
        sql = f"SELECT start, slots, body, {names} FROM pieces WHERE tier = ? AND start > ? AND start < ? AND node = ?{span} ORDER BY start"  # noqa: S608 - constants only
        bounds = (tier.number, first - tier.window // tier.step, first + slots)
        for node, name in ids.items():
            for start, count, body, more in self.database.rows(sql, (*bounds, node)):
                yield name, tier.step, int(start), codec.unpack_piece(count, body, more, wanted)

    def _journal(
        self, first: int, slots: int, ids: Mapping[int, str], wanted: frozenset[str] | None
    ) -> Iterator[tuple[str, int, int, codec.Piece]]:
        """Yield the newest values, which are not compacted yet."""
        objects = "objects" if self._has_objects else "NULL"
        rows = self.database.rows(
            f"SELECT span, start, slots, body, {objects} FROM journal WHERE start + slots > ? AND start < ? ORDER BY span, start",  # noqa: S608 - constants only
            (first, first + slots),
        )
        for span, group in groupby(rows, itemgetter(0)):
            blocks = [row[1:] for row in group]
            node_ids = unpack_node_ids(self.database.value("SELECT nodes FROM spans WHERE id = ?", (span,)))
            begin = blocks[0][0] // 90 * 90  # aligned to the slots of all tiers
            end = -(-max(start + count for start, count, *_ in blocks) // 90) * 90
            if not 0 <= (end - begin) * len(node_ids) <= 1 << 26:
                raise StateError(f"{self.path} is damaged: invalid journal length")
            read_node = codec.unpack_journal(blocks, begin, end - begin, node_ids, wanted)
            for index, node in enumerate(node_ids):
                if node in ids:
                    yield ids[node], FINE.step, begin, read_node(index)

    def series(self, node: str, metric: str, since: float, until: float, step: float = 0.0) -> Series:
        """Return one of `SERIES_NAMES` or an object's series, such as `disk:/home`. Raises KeyError for other metrics.

        With `step` 0, a stored resolution is used.
        """
        tier = self.tier(step or (until - since) / 2000, since)
        each = max(1, round(step / tier.step)) if step else 1
        first = int(since) // tier.step // each * each
        slots = max(1, math.ceil(until / tier.step) - first)
        slots = -(-slots // each) * each
        wanted = frozenset(("rtt", "loss") if metric == "echoes" else (metric,))
        piece = self.merge_pieces(tier, first, slots, [node], wanted).get(node, {})
        values = decode_series(metric, lambda name: downsample(name, piece.get(name, bytes(slots)), each))
        return Series(float(first * tier.step), float(tier.step * each), values)

    # ---- events and states ----

    def events(self, since: float, until: float, names: Iterable[str] | None = None) -> Iterator[Event]:
        """Yield the events of a period in time order, optionally only those of `names`."""
        for _, event in self.numbered_events(since, until, names):
            yield event

    def numbered_events(
        self, since: float, until: float, names: Iterable[str] | None = None, after: int = 0
    ) -> Iterator[tuple[int, Event]]:
        """Like `events`, with each event's increasing id. Only ids above `after` are included."""
        wanted = None if names is None else {self._ids[name] for name in names if name in self._ids}
        condition = f"time >= ? AND time <= ? AND id > ? AND {_EVENTS} ORDER BY time, id"
        yield from self._select_events(condition, (since, until, after), wanted)

    def _select_events(
        self, condition: str, values: Sequence[float], node_ids: Container[int] | None = None
    ) -> Iterator[tuple[int, Event]]:
        """Yield the id and event of each row that meets an SQL condition."""
        sql = f"SELECT id, time, node, kind, body FROM happened WHERE {condition}"  # noqa: S608 - constants only
        with self._translate_errors():
            for number, time, node, kind, body in self.database.rows(sql, values):
                if node_ids is None or node in node_ids:
                    event = serialiser.read_event(int(kind), float(time), self._names.get(node), serialiser.loads(body))
                    if event:
                        yield int(number), event

    def newest(self, until: float, count: int) -> list[Event]:
        """Return the last `count` events up to `until`, oldest first."""
        condition = f"time <= ? AND {_EVENTS} ORDER BY time DESC, id DESC LIMIT ?"
        return [event for _, event in self._select_events(condition, (until, count))][::-1]

    def next_event(self, time: float) -> float:
        """Return the time of the next event, or infinity."""
        with self._translate_errors():
            earliest = self.database.value(f"SELECT min(time) FROM happened WHERE time > ? AND {_EVENTS}", (time,))  # noqa: S608
            return math.inf if earliest is None else float(earliest)

    def alarms(self) -> list[float]:
        """Return the times of alerts, reboots and alarms. Matches in SQL instead of parsing, as there may be a million rows."""
        with self._translate_errors():
            rows = self.database.rows(f"SELECT time FROM happened WHERE {_IS_ALARM} ORDER BY time")  # noqa: S608
            return [float(time) for (time,) in rows]

    def list_alarms(self, since: float, until: float, names: Iterable[str]) -> list[tuple[float, str, int]]:
        """Return time, node and id of the alerts and alarms of these nodes, without parsing them."""
        ids = {number: name for name in names if (number := self._ids.get(name)) is not None}
        with self._translate_errors():
            rows = self.database.rows(
                f"SELECT time, node, id FROM happened WHERE time >= ? AND time < ? AND kind <> {_REBOOTED} AND ({_IS_ALARM})",  # noqa: S608
                (since, until),
            )
            return [(float(time), ids[node], number) for time, node, number in rows if node in ids]

    def list_reboots(self, since: float) -> list[Event]:
        """Return the reboots that were noticed after a time."""
        return [event for _, event in self._select_events(f"time >= ? AND kind = {_REBOOTED}", (since,))]

    def find_event(self, number: int) -> Event | None:
        return next((event for _, event in self._select_events("id = ?", (number,))), None)

    def list_presence(self, name: str, since: float, until: float) -> list[tuple[float, Presence]]:
        """Return a node's presence at `since`, followed by its changes. Parses only the rows that may mean an outage."""
        with self._translate_errors():
            rows = self.database.rows(_PRESENCE, (self._ids.get(name), since, until))
            changes = [(-math.inf, Presence.UNSEEN)]
            for time, body in rows:
                presence = Presence.UP
                if body is not None:
                    verdict, reach = serialiser.read_state(name, float(time), serialiser.loads(body))
                    presence = find_presence(verdict, reach)
                if presence is not changes[-1][1]:
                    changes.append((float(time), presence))
            return changes

    def states(
        self, names: Iterable[str], since: float, until: float
    ) -> dict[str, list[tuple[float, serialiser.StateSnapshot]]]:
        """Return each node's state at `since`, followed by its changes up to `until`."""
        states: dict[str, list[tuple[float, serialiser.StateSnapshot]]] = {}
        with self._translate_errors():
            for name in names:
                number = self._ids.get(name)
                if number is None:
                    continue
                before = self.database.rows(
                    f"SELECT time, body FROM happened WHERE node = ? AND time <= ? AND {_STATES} ORDER BY time DESC, id DESC LIMIT 1",  # noqa: S608
                    (number, since),
                )
                within = self.database.rows(
                    f"SELECT time, body FROM happened WHERE node = ? AND time > ? AND time <= ? AND {_STATES} ORDER BY time, id",  # noqa: S608
                    (number, since, until),
                )
                states[name] = [
                    (float(time), serialiser.read_state(name, float(time), serialiser.loads(body)))
                    for time, body in (*before, *within)
                ]
        return states

    def facts(self) -> dict[str, Facts]:
        """Return each node's latest facts."""
        with self._translate_errors():
            rows = self.database.rows("SELECT id, facts FROM nodes WHERE facts IS NOT NULL")
            return {
                name: serialiser.read_facts(name, serialiser.loads(text))
                for number, text in rows
                if (name := self._names.get(number))
            }

    def load_slice(self, since: float, until: float, tier: StorageTier | None = None) -> RecordingSlice:
        tier = tier or self.tier(FINE.step, since)
        first = int(since) // tier.step
        slots = max(1, math.ceil(until / tier.step) - first)
        return RecordingSlice(
            first,
            slots,
            tier.step,
            self.nodes,
            self.fill_columns(tier, first, slots, self.nodes, self.until),
            self.states(self.nodes, since, until),
            self.facts(),
            self.list_segments(-math.inf, math.inf, self.until),
        )

    def at(self, time: float) -> Mapping[str, Status]:
        """Return every node's status at `time`."""
        stretch = self.load_slice(time, time + 1)
        return {name: stretch.status(name, time) for name in self.nodes}


class RecordingSlice:
    """A period of a recording in memory, for replays."""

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
        self._times = {name: [time for time, _ in rows] for name, rows in states.items()}

    def metrics(self, name: str, time: float) -> dict[str, float]:
        """Return the node's known metrics at `time`."""
        at = int(time) // self.step - self._first
        columns = self._columns.get(name)
        if columns is None or not 0 <= at < self._slots:
            return {}
        return {
            metric: SCALES[index].values[code] for index, metric in enumerate(RECORDED) if (code := columns[index][at])
        }

    def history(self, name: str, metric: str, time: float, count: int) -> list[float]:
        """Return `count` values of one of `SERIES_NAMES` up to `time`, oldest first."""
        columns = self._columns.get(name)
        if columns is None or metric not in SERIES_NAMES:
            return []
        end = max(0, min(self._slots, int(time) // self.step - self._first + 1))
        return decode_series(metric, lambda name: columns[codec.INDEX[name]][max(0, end - count) : end])

    def find_state(self, name: str, time: float) -> serialiser.StateSnapshot | None:
        times = self._times.get(name)
        at = bisect_right(times, time) if times else 0
        return self._states[name][at - 1][1] if at else None

    def recorded(self, time: float, name: str | None = None) -> bool:
        return any(
            segment.since - self.step <= time <= segment.until + self.step and segment.includes(name)
            for segment in self._segments
        )

    def status(self, name: str, time: float) -> Status:
        node = self._nodes[name]
        snapshot = self.find_state(name, time) if self.recorded(time, name) else None
        if snapshot is None:
            reach = Reach(time, error="not recorded at this time", pending=True)
            return Status(node, reach, RoundTrips(PingMethod.ICMP), Verdict(name, State.UNKNOWN, 0.0))
        verdict, reach = snapshot
        metrics = self.metrics(name, time)
        trips = _build_round_trips(metrics, reach.method)
        sample = Sample(name, time, metrics=metrics) if metrics.keys() - {"rtt", "loss"} else None
        if sample is not None and reach.pending:
            reach = Reach(time, method=reach.method)  # it answered after the snapshot
        return Status(node, reach, trips, verdict, sample, self._facts.get(name))


def _build_round_trips(metrics: Mapping[str, float], method: PingMethod) -> RoundTrips:
    rtt = metrics.get("rtt")
    loss = metrics.get("loss")
    if rtt is None and loss is None:
        return RoundTrips(method)
    received = round(NOMINAL_PINGS * (1 - min(100.0, loss or 0.0) / 100))
    return RoundTrips(method, NOMINAL_PINGS, received, rtt, rtt, rtt, rtt)
