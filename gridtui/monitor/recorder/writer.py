"""Append to a recording, compact finished hours and days by node, and delete old data.

A slot is one step of time. A segment (a `span` in the tables) is a period of uninterrupted recording. New values go to
the journal, by slot. Compaction turns each finished hour into pieces, which have the values of one node in one tier
(resolution). It then merges the hours of each finished day. Pieces of whole days have the span 0.

A tier's `step` is the seconds of one slot, and its `window` is the seconds of one piece. The tier FINE has slots of 10
seconds in pieces of an hour, MIDDLE has minutes, and COARSE has quarters of an hour. Slots, hours and days are numbered
from the epoch. The column `start` holds the number of a row's first slot.

The writer is either a monitor, which records continuously, or a check: one run of `gridtui check`.

All methods are short, blocking and meant for one thread. A lock file ensures a single writer; readers need no lock.
"""

from __future__ import annotations

import contextlib
import hashlib
from array import array
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from ..._base import store
from ..._base.store import files, spare
from ..._base.store.database import Database, is_damaged, set_aside
from ...errors import GridtuiError, LockedError, StateError
from ...events import Event
from ...model import Facts, Node, Reach
from ...settings import HistorySettings
from . import codec, serialiser
from .schema import CHECKS, COARSE, DAY, FINE, MIDDLE, MIGRATIONS, STEP, TIERS

SLOTS_PER_HOUR = FINE.window // STEP
NODES_PER_STEP = 4
"""How many nodes one call of `compact` handles. That takes about 7 ms of CPU."""
BUSY_TIMEOUT = 1.0
"""Seconds. After a timeout, the data waits for the next flush."""
CHECK_TIMEOUT = 10.0
"""Seconds to wait for a check that is writing."""
MIN_STEADY_TIME = 3600.0
"""Seconds without a clock jump before data is deleted by age, so that a wrong clock does not erase the history."""

_SET_ABOUT = "INSERT INTO about VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET value = excluded.value"
ADD_PIECE = "INSERT OR REPLACE INTO pieces (tier, node, start, span, slots, body, names) VALUES (?, ?, ?, ?, ?, ?, ?)"
_WHOLE_DAY_SPAN = 0
"""The `span` of a piece in which the hours of a day are merged."""
_SHRINK_SECONDS = 6 * 3600
"""A recording that is too large loses this much of its oldest values at a time."""


def path_for(sources: Iterable[Path], names: Iterable[str]) -> Path:
    """Return the path of an inventory's recording. Raises StateError.

    The inventory is identified by the paths in `sources`. If there are none, the `names` of its nodes identify it.
    """
    folder = store.ensure_state_dir() / "history"
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        raise StateError(f"{folder} cannot be created: {error.strerror}") from error

    identity = "\0".join(str(source.absolute()) for source in sources)
    if not identity:
        identity = "\n".join(names)
    digest = hashlib.sha256(identity.encode("utf-8", "surrogateescape")).hexdigest()
    return folder / f"{digest[:16]}.db"


@dataclass(slots=True)
class WriteBatch:
    """The data of one transaction."""

    begins: float | None = None
    """Start time of a new segment; None continues the current one."""
    nodes: Iterable[Node] = ()
    """The nodes of the segment, in the order of their values."""
    until: float = 0.0
    """The time up to which the segment lasts once this batch is written."""
    written: bool = False
    start: int = 0
    """The first slot."""
    slots: list[bytes] = field(default_factory=list)
    """The encoded values of all nodes, per slot."""
    objects: list[Mapping[str, Mapping[str, int]]] = field(default_factory=list)
    """The encoded values of single file systems and GPUs, per slot, node and series."""
    events: list[tuple[Event, Reach | None]] = field(default_factory=list)
    """Each event, with the reachability of its node at that time."""
    facts: dict[str, Facts] = field(default_factory=dict)
    states: list[tuple[float, str, serialiser.StateSnapshot]] = field(default_factory=list)
    """Snapshots, such as those at the start of a segment or day: a time, a node, and its state."""


@dataclass(slots=True)
class _Hour:
    """An hour that is being compacted."""

    span: int
    hour: int
    """Its number, counted from the epoch."""
    node_ids: Sequence[int]
    read_node: Callable[[int], codec.Piece]
    """Returns the values of the node at an index of `node_ids`."""
    nodes_done: int = 0


class RecordingWriter:
    """A locked recording, open for writing. Its methods raise StateError."""

    def __init__(
        self, path: Path, settings: HistorySettings, for_check: bool = False, *, is_background: bool = False
    ) -> None:
        """Lock and open the recording. `for_check` says that the caller is a check, and not a monitor.

        This waits for a check that is writing. It raises LockedError if a monitor records. But while that one is
        suspended, a check and the background monitor may write as its guests.
        """
        self.path = path
        self._settings = settings
        self.span = 0
        """The id of the segment that is being written, or 0."""
        self._ids: dict[str, int] = {}
        """The id of each node in the table `nodes`, by name."""
        self.damage = ""
        """A message for the user if the file was found damaged while opening it, and was replaced."""
        self._for_check = for_check
        self._current_hour: _Hour | None = None

        # Every writer takes two locks: first `NAME.check.lock`, and then the main lock, `NAME.lock`.
        # A check keeps both until `close`. A monitor releases the check lock at the end of this method.
        # So if we get the check lock and the main lock is taken, a monitor must be recording.
        with contextlib.ExitStack() as until_closed, contextlib.ExitStack() as while_opening:
            check_lock_holder = until_closed if for_check else while_opening
            try:
                check_lock_holder.enter_context(store.lock(f"{path.stem}.check", path.parent, CHECK_TIMEOUT))
            except LockedError as error:
                raise StateError(f"{path} cannot be written: {error.message}", hint=error.hint) from None

            self.is_guest = (for_check or is_background) and self.is_holder_stopped()
            """Whether a suspended monitor has the main lock. It may add to past hours, so we must not compact them."""
            if not self.is_guest:
                until_closed.enter_context(store.lock(path.stem, path.parent))
            self._open()
            self._locks = until_closed.pop_all()  # these locks stay held after the `with` block

    def _set_aside(self) -> str:
        """Move the damaged file away. Return a message about that, which the next notification gets too."""
        aside = set_aside(self.path)
        text = f"the history was damaged, and starts again; its earlier data is in {aside}"
        spare.report_damage(self.path, text)
        return text

    def is_holder_stopped(self) -> bool:
        """Whether the process with the main lock is suspended."""
        return files.is_holder_stopped(self.path.with_suffix(".lock"))

    def _open(self) -> None:
        """Open the database, and remember the identity of its files for `find_lost_file`."""
        open_database = partial(Database.open, self.path.stem, MIGRATIONS, self.path.parent, timeout=BUSY_TIMEOUT)
        try:
            self.database = open_database()
        except StateError as error:
            if not is_damaged(error):
                raise
            self.damage = self._set_aside()
            self.database = open_database()
        paths = [self.path, self.path.with_suffix(".lock"), Path(f"{self.path}-wal"), Path(f"{self.path}-shm")]
        identities = {path: files.identify_file(path) for path in paths}
        self._open_files = {path: identity for path, identity in identities.items() if identity}

    def find_lost_file(self) -> Path | None:
        """Return a file of the recording that was deleted or replaced since it was opened, or None.

        Writing would not reveal that, because it still succeeds.
        """
        if self.path not in self._open_files:  # it was deleted while it was being opened
            return self.path
        for path, identity in self._open_files.items():
            if files.identify_file(path) != identity:
                return path
        return None

    def close(self) -> None:
        """Release the file and lock. Idempotent."""
        if self.find_lost_file():
            # Empty the write-ahead log. SQLite would leave it behind, and apply it to the file that has replaced ours.
            with contextlib.suppress(StateError):
                self.database.rows("PRAGMA wal_checkpoint(TRUNCATE)")
        self._open_files = {}
        self.database.close()
        self._locks.close()

    def recover(self, error: StateError) -> bool:
        """Start a new file if `error` indicates damage, and return whether it does."""
        if not is_damaged(error):
            return False
        self._open_files = {}
        self.database.close()
        self._set_aside()
        self._open()
        self.span = 0
        return True

    @property
    def begun(self) -> bool:
        """Whether a segment is open."""
        return self.span > 0

    def read_end(self) -> float:
        """Return the time up to which anyone has written; 0 for an empty recording."""
        return float(self.database.value("SELECT max(until) FROM spans") or 0)

    def begin(self, nodes: Iterable[Node], now: float, sources: Sequence[str] = ()) -> None:
        """Start a segment with these nodes, in this order. `sources` are the names of the inventory's files."""
        all_nodes = list(nodes)
        self.store_nodes(all_nodes, sources)
        self.add_segment([node.name for node in all_nodes], now)

    def store_nodes(self, nodes: Iterable[Node], sources: Sequence[str]) -> None:
        """Store or update the descriptions of these nodes, and the names of the inventory's files."""
        with self.database.write() as cursor:
            cursor.execute(_SET_ABOUT, ("sources", "\n".join(sources)))
            cursor.executemany(
                "INSERT INTO nodes (name, body) VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET body = excluded.body",
                [(node.name, serialiser.encode_node(node)) for node in nodes],
            )
        self._ids = dict(self.database.rows("SELECT name, id FROM nodes"))

    def get_node_id(self, name: str) -> int:
        return self._ids[name]

    def pack_ids(self, names: Iterable[str]) -> bytes:
        """Return the cell `nodes` for a segment with these nodes."""
        return pack_node_ids([self._ids[name] for name in names])

    def add_segment(self, names: Iterable[str], now: float) -> None:
        """Start a segment at `now`, with these nodes. They must have been stored with `store_nodes`."""
        with self.database.write() as cursor:
            cursor.execute("INSERT INTO spans (since, until, nodes) VALUES (?, ?, ?)", (now, now, self.pack_ids(names)))
            self.span = cursor.lastrowid or 0

    def set_about(self, name: str, value: str) -> None:
        """Store a value in `about`, the table of facts about the recording itself."""
        with self.database.write() as cursor:
            cursor.execute(_SET_ABOUT, (name, value))

    def add(self, batch: WriteBatch) -> None:
        """Add a batch to the current segment, in one transaction."""
        event_rows = self._encode_events_and_states(batch)
        with self.database.write() as cursor:
            if batch.slots:
                objects = [self._index_by_node_id(slot) for slot in batch.objects]
                cursor.execute(
                    "INSERT OR REPLACE INTO journal VALUES (?, ?, ?, ?, ?)",
                    (self.span, batch.start, len(batch.slots), codec.pack(batch.slots), codec.pack_objects(objects)),
                )
            cursor.executemany("INSERT INTO happened (time, node, kind, span, body) VALUES (?, ?, ?, ?, ?)", event_rows)
            for name, facts in batch.facts.items():
                text = serialiser.encode_facts(facts)
                cursor.execute(
                    "UPDATE nodes SET facts = ? WHERE id = ? AND facts IS NOT ?", (text, self._ids[name], text)
                )
            cursor.execute("UPDATE spans SET until = max(until, ?) WHERE id = ?", (batch.until, self.span))

    def _index_by_node_id(self, by_name: Mapping[str, Mapping[str, int]]) -> dict[int, Mapping[str, int]]:
        return {self._ids[name]: codes for name, codes in by_name.items()}

    def _encode_events_and_states(self, batch: WriteBatch) -> list[tuple[float, int | None, int, int, str]]:
        """Return a batch's rows for the table `happened`: time, node id, kind, segment and body."""
        rows = []
        for event, reach in batch.events:
            encoded = serialiser.encode_event(event, reach)
            if encoded:
                time, node, kind, body = encoded
                node_id = self._ids.get(node) if node else None
                rows.append((time, node_id, int(kind), self.span, body))
        for time, name, (verdict, reach) in batch.states:
            body = serialiser.encode_state(verdict, reach)
            rows.append((time, self._ids[name], int(serialiser.RowKind.STATE), self.span, body))
        return rows

    # ---- compaction ----

    def compact(self, now: float) -> bool:
        """Do one short step of compaction, and return whether more may remain. A step can safely be repeated."""
        current_hour = int(now) // FINE.window
        # Find the oldest finished hour in the journal. A row's hour is `start / SLOTS_PER_HOUR`.
        # Every hour before the current one is finished. For a monitor, so are all hours of other segments than its own.
        # A check leaves the current hour of other segments alone, because checks of other nodes may continue them.
        finished_hours = self.database.rows(
            "SELECT span, start / ? FROM journal WHERE (span <> ? AND NOT ?) OR start / ? < ? ORDER BY start LIMIT 1",
            (SLOTS_PER_HOUR, self.span, self._for_check, SLOTS_PER_HOUR, current_hour),
        )
        if finished_hours:
            span, hour = finished_hours[0]
            self._compact_hour(span, hour)
            return True

        first_slot_of_today = int(now) // DAY * DAY // MIDDLE.step
        # Find the oldest past day that still has pieces of single hours (`span > 0`).
        # A piece's day is `start * MIDDLE.step / DAY`.
        oldest_unmerged_day = self.database.value(
            "SELECT min(start * ?) / ? FROM pieces WHERE tier = ? AND span > 0 AND start < ?",
            (MIDDLE.step, DAY, MIDDLE.number, first_slot_of_today),
        )
        if oldest_unmerged_day is None:
            return False
        self._compact_day(int(oldest_unmerged_day))
        return True

    def _compact_hour(self, span: int, hour: int) -> None:
        """Write the pieces of the next few nodes for one hour of a segment. After the last node, delete its journal."""
        work = self._current_hour
        if work is None or work.span != span or work.hour != hour:
            work = self._read_hour(span, hour)
            self._current_hour = work

        end = min(work.nodes_done + NODES_PER_STEP, len(work.node_ids))
        rows = []
        for index in range(work.nodes_done, end):
            rows += _build_hour_rows(work.node_ids[index], hour, span, work.read_node(index))

        is_finished = end == len(work.node_ids)
        with self.database.write() as cursor:
            cursor.executemany(ADD_PIECE, rows)
            if is_finished:
                first = hour * SLOTS_PER_HOUR
                cursor.execute(
                    "DELETE FROM journal WHERE span = ? AND start >= ? AND start < ?",
                    (span, first, first + SLOTS_PER_HOUR),
                )
        work.nodes_done = end
        if is_finished:
            self._current_hour = None

    def _read_hour(self, span: int, hour: int) -> _Hour:
        """Load one hour of a segment from the journal."""
        first = hour * SLOTS_PER_HOUR
        node_ids = unpack_node_ids(self.database.value("SELECT nodes FROM spans WHERE id = ?", (span,)))
        rows = self.database.rows(
            "SELECT start, slots, body, objects FROM journal"
            " WHERE span = ? AND start >= ? AND start < ? ORDER BY start",
            (span, first, first + SLOTS_PER_HOUR),
        )
        return _Hour(span, hour, node_ids, codec.unpack_journal(rows, first, SLOTS_PER_HOUR, node_ids))

    def _compact_day(self, day: int) -> None:
        """Merge the hours of one day for the next few nodes."""
        slots = DAY // MIDDLE.step
        first = day * slots
        unmerged_nodes = self.database.rows(
            "SELECT DISTINCT node FROM pieces WHERE tier = ? AND start >= ? AND start < ? AND span > 0 LIMIT ?",
            (MIDDLE.number, first, first + slots, NODES_PER_STEP),
        )
        for (node_id,) in unmerged_nodes:
            self._merge_day(node_id, first, slots)

    def _merge_day(self, node_id: int, first: int, slots: int) -> None:
        """Replace one node's pieces of one day in the middle tier with a single piece, and add it to the coarse tier.

        `first` and `slots` are the day's first slot and its length in the middle tier.
        """
        where_values = (MIDDLE.number, node_id, first, first + slots)
        rows = self.database.rows(
            "SELECT start, slots, body, names FROM pieces"
            " WHERE tier = ? AND node = ? AND start >= ? AND start < ? ORDER BY span",
            where_values,
        )
        hours = []
        for start, length, body, names in rows:
            hour = codec.unpack_piece(length, body, names)
            # The day must have a column of peaks (the highest value in each slot) for each column of means.
            # Merging creates no new columns, so `add_peaks` adds the missing ones here, as copies of the means.
            hours.append((start, codec.add_peaks(hour)))

        middle_piece = codec.merge_pieces(hours, first, slots)
        factor = COARSE.step // MIDDLE.step
        coarse_piece = codec.shrink_piece(middle_piece, factor)
        new_rows = [
            (MIDDLE.number, node_id, first, _WHOLE_DAY_SPAN, *codec.pack_piece(middle_piece)),
            (COARSE.number, node_id, first // factor, _WHOLE_DAY_SPAN, *codec.pack_piece(coarse_piece)),
        ]
        with self.database.write() as cursor:
            cursor.execute("DELETE FROM pieces WHERE tier = ? AND node = ? AND start >= ? AND start < ?", where_values)
            cursor.executemany(ADD_PIECE, new_rows)

    # ---- retention ----

    def prune(self, now: float, steady: float) -> None:
        """Delete old data, to enforce the limits on size and age.

        `steady` is the seconds since the clock last jumped. If that was recent, nothing is deleted by age.
        """
        if steady >= MIN_STEADY_TIME:
            self._delete_expired(now)
        limit = self._settings.limit * 1_000_000  # the setting is in MB
        if self.count_used_bytes() > limit:
            self._shrink(max_bytes=int(0.9 * limit))  # leave room for new values

    def _delete_expired(self, now: float) -> None:
        """Delete what is older than the setting `history.keep`, and values that are older than their tier allows."""
        keep_days = self._settings.keep
        keep_since = now - DAY * keep_days
        with self.database.write() as cursor:
            for tier in TIERS:
                days = min(tier.days, keep_days) if tier.days else keep_days
                # A piece is kept until its last value has expired.
                oldest_start = now - DAY * days - tier.window
                cursor.execute(
                    "DELETE FROM pieces WHERE tier = ? AND start < ?", (tier.number, oldest_start // tier.step)
                )
            cursor.execute("DELETE FROM happened WHERE time < ?", (keep_since,))
            cursor.execute("DELETE FROM spans WHERE until < ? AND id <> ?", (keep_since, self.span))
            # A segment that checks have recorded has a row `checks:ID` in `about`. Delete it if the segment is gone.
            cursor.execute(
                "DELETE FROM about WHERE name LIKE ? AND name NOT IN (SELECT ? || id FROM spans)",
                (f"{CHECKS}%", CHECKS),
            )
        self._delete_stale_files(keep_since)

    def _delete_stale_files(self, oldest: float) -> None:
        """Delete the recordings of other inventories that were last written before `oldest`."""
        for path in self.path.parent.glob("*.db"):
            with contextlib.suppress(OSError, GridtuiError):
                if path != self.path and path.stat().st_mtime < oldest:
                    _delete_recording(path)

    def count_used_bytes(self) -> int:
        """Return the size of the database without its free pages."""
        pages = self.database.value("PRAGMA page_count") - self.database.value("PRAGMA freelist_count")
        return int(pages) * int(self.database.value("PRAGMA page_size"))

    def _shrink(self, max_bytes: int) -> None:
        """Delete the oldest data until the recording is small enough: first values, the finest first, then events."""
        for tier in TIERS:
            while self.count_used_bytes() > max_bytes:
                oldest_slot = self.database.value("SELECT min(start) FROM pieces WHERE tier = ?", (tier.number,))
                if oldest_slot is None:
                    break
                first_kept_slot = oldest_slot + _SHRINK_SECONDS // tier.step
                with self.database.write() as cursor:
                    cursor.execute("DELETE FROM pieces WHERE tier = ? AND start < ?", (tier.number, first_kept_slot))

        # Delete events in steps of 1,000.
        while self.count_used_bytes() > max_bytes:
            thousandth_id = self.database.value("SELECT id FROM happened ORDER BY id LIMIT 1 OFFSET 999")
            if thousandth_id is None:
                break
            with self.database.write() as cursor:
                cursor.execute("DELETE FROM happened WHERE id <= ?", (thousandth_id,))


def _build_hour_rows(node_id: int, hour: int, span: int, piece: codec.Piece) -> list[tuple[object, ...]]:
    """Return the rows for `ADD_PIECE` that store one node's hour in the fine and the middle tier, if it has values."""
    has_values = any(any(column) for column in piece.values())  # a byte 0 is a slot without a value
    if not has_values:
        return []
    start = hour * SLOTS_PER_HOUR
    factor = MIDDLE.step // FINE.step
    middle_piece = codec.shrink_piece(piece, factor)
    return [
        (FINE.number, node_id, start, span, *codec.pack_piece(piece)),
        (MIDDLE.number, node_id, start // factor, span, *codec.pack_piece(middle_piece)),
    ]


def _delete_recording(path: Path) -> None:
    """Delete a recording with SQLite's other files and its locks. Raises LockedError if it is being written."""
    with store.lock(path.stem, path.parent):
        for ending in ("", "-wal", "-shm", "-journal"):
            Path(f"{path}{ending}").unlink(missing_ok=True)
    for suffix in (".lock", ".check.lock"):
        path.with_suffix(suffix).unlink(missing_ok=True)


def pack_node_ids(node_ids: Sequence[int]) -> bytes:
    """Pack a segment's node ids, as numbers of four bytes."""
    return codec.pack([array("I", node_ids).tobytes()])


def unpack_node_ids(blob: bytes | None) -> Sequence[int]:
    """Undo `pack_node_ids`. Raises StateError."""
    ids = array("I")
    if blob:
        for id_bytes in codec.unpack(blob, length=4):
            ids.frombytes(id_bytes)
    return ids
