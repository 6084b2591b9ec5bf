"""Append to a recording, compact finished hours and days by node, and delete old data.

All methods are short, blocking and meant for one thread. A lock file ensures a single writer; readers need no lock.
"""

from __future__ import annotations

import contextlib
import hashlib
from array import array
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from ..._base import store
from ..._base.store import files
from ..._base.store.database import Database, is_damaged, set_aside
from ...errors import GridtuiError, LockedError, StateError
from ...events import Event
from ...model import Facts, Node, Reach
from ...settings import HistorySettings
from . import codec, serialiser
from .schema import CHECKS, COARSE, DAY, FINE, MIDDLE, MIGRATIONS, STEP, TIERS

SLOTS_PER_HOUR = FINE.window // STEP
NODES_PER_STEP = 4
"""About 7 ms of CPU per call of `compact`."""
BUSY_TIMEOUT = 1.0
"""Seconds. After a timeout, the data waits for the next flush."""
CHECK_TIMEOUT = 10.0
"""Seconds to wait for a check that is writing."""
MIN_STEADY_TIME = 3600.0
"""Seconds without a clock jump before data is deleted by age, so that a wrong clock does not erase the history."""


def path_for(sources: Iterable[Path], names: Iterable[str]) -> Path:
    """Return the recording's path for an inventory, identified by `find_origin` or else its node names. Raises StateError."""
    folder = store.ensure_state_dir() / "history"
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        raise StateError(f"{folder} cannot be created: {error.strerror}") from error
    identity = "\0".join(str(source.absolute()) for source in sources) or "\n".join(names)
    return folder / f"{hashlib.sha256(identity.encode('utf-8', 'surrogateescape')).hexdigest()[:16]}.db"


@dataclass(slots=True)
class WriteBatch:
    """The data of one transaction."""

    begins: float | None = None
    """Start time of a new segment; None continues the current one."""
    nodes: Iterable[Node] = ()
    """The nodes of the segment, in the order of their values."""
    until: float = 0.0
    written: bool = False
    start: int = 0
    """The first slot."""
    slots: list[bytes] = field(default_factory=list)
    """The encoded values of all nodes, per slot."""
    objects: list[Mapping[str, Mapping[str, int]]] = field(default_factory=list)
    """Those of single file systems and GPUs, per slot, node and series."""
    events: list[tuple[Event, Reach | None]] = field(default_factory=list)
    facts: dict[str, Facts] = field(default_factory=dict)
    states: list[tuple[float, str, serialiser.StateSnapshot]] = field(default_factory=list)
    """Snapshots at the start of a segment or day."""


@dataclass(slots=True)
class _Hour:
    """An hour that is being compacted."""

    span: int
    hour: int
    nodes: Sequence[int]
    read_node: Callable[[int], codec.Piece]
    done: int = 0


class RecordingWriter:
    """A locked recording, open for writing. Its methods raise StateError."""

    def __init__(self, path: Path, settings: HistorySettings, for_check: bool = False) -> None:
        """Wait for a check that is writing. Raises LockedError if a monitor is recording."""
        self.path = path
        self._settings = settings
        self.span = 0
        self._ids: dict[str, int] = {}
        self._for_check = for_check
        self._packing: _Hour | None = None
        with contextlib.ExitStack() as stack, contextlib.ExitStack() as opening:
            # Only checks keep this first lock, so whoever finds the second one taken knows that a monitor has it.
            try:
                turn = store.lock(f"{path.stem}.check", path.parent, CHECK_TIMEOUT)
                (stack if for_check else opening).enter_context(turn)
            except LockedError as error:
                raise StateError(f"{path} cannot be written: {error.message}", hint=error.hint) from None
            self.is_guest = for_check and files.is_holder_stopped(path.with_suffix(".lock"))
            """Whether a suspended monitor has the lock. It may still add to past hours, so they must not be compacted."""
            if not self.is_guest:
                stack.enter_context(store.lock(path.stem, path.parent))
            self._open()
            self._stack = stack.pop_all()

    def _open(self) -> None:
        self.database = Database.open(
            self.path.stem, MIGRATIONS, self.path.parent, replace_damaged=True, timeout=BUSY_TIMEOUT
        )
        paths = [self.path, self.path.with_suffix(".lock"), Path(f"{self.path}-wal"), Path(f"{self.path}-shm")]
        self._open_files = {path: identity for path in paths if (identity := files.identify_file(path))}

    def find_lost_file(self) -> Path | None:
        """Return a file of the recording that was deleted or replaced since it was opened. Writing to it would still succeed."""
        if self.path not in self._open_files:  # it was deleted while it was being opened
            return self.path
        for path, identity in self._open_files.items():
            if files.identify_file(path) != identity:
                return path
        return None

    def close(self) -> None:
        """Release the file and lock. Idempotent."""
        if self.find_lost_file():
            # SQLite leaves the log of a moved database behind, and would apply it to the file that has taken its place.
            with contextlib.suppress(StateError):
                self.database.rows("PRAGMA wal_checkpoint(TRUNCATE)")
        self._open_files = {}
        self.database.close()
        self._stack.close()

    def recover(self, error: StateError) -> bool:
        """Start a new file if `error` indicates damage, and return whether it does."""
        if not is_damaged(error):
            return False
        self._open_files = {}
        self.database.close()
        set_aside(self.path)
        self._open()
        self.span = 0
        return True

    @property
    def begun(self) -> bool:
        """Whether a segment is open."""
        return self.span > 0

    def begin(self, nodes: Iterable[Node], now: float, sources: Sequence[str] = ()) -> None:
        """Start a segment with these nodes, in this order."""
        every = list(nodes)
        self.store_nodes(every, sources)
        self.add_segment([node.name for node in every], now)

    def store_nodes(self, nodes: Iterable[Node], sources: Sequence[str]) -> None:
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
        return codec.pack([array("I", [self._ids[name] for name in names]).tobytes()])

    def add_segment(self, names: Iterable[str], now: float) -> None:
        with self.database.write() as cursor:
            cursor.execute("INSERT INTO spans (since, until, nodes) VALUES (?, ?, ?)", (now, now, self.pack_ids(names)))
            self.span = cursor.lastrowid or 0

    def set_about(self, name: str, value: str) -> None:
        with self.database.write() as cursor:
            cursor.execute(_SET_ABOUT, (name, value))

    def add(self, batch: WriteBatch) -> None:
        rows = []
        for event, reach in batch.events:
            row = serialiser.encode_event(event, reach)
            if row:
                time, node, kind, body = row
                rows.append((time, self._ids.get(node) if node else None, int(kind), self.span, body))
        for time, name, (verdict, reach) in batch.states:
            body = serialiser.encode_state(verdict, reach)
            rows.append((time, self._ids[name], int(serialiser.RowKind.STATE), self.span, body))
        with self.database.write() as cursor:
            if batch.slots:
                objects = [{self._ids[name]: codes for name, codes in slot.items()} for slot in batch.objects]
                cursor.execute(
                    "INSERT OR REPLACE INTO journal VALUES (?, ?, ?, ?, ?)",
                    (self.span, batch.start, len(batch.slots), codec.pack(batch.slots), codec.pack_objects(objects)),
                )
            cursor.executemany("INSERT INTO happened (time, node, kind, span, body) VALUES (?, ?, ?, ?, ?)", rows)
            for name, facts in batch.facts.items():
                text = serialiser.encode_facts(facts)
                cursor.execute(
                    "UPDATE nodes SET facts = ? WHERE id = ? AND facts IS NOT ?", (text, self._ids[name], text)
                )
            cursor.execute("UPDATE spans SET until = max(until, ?) WHERE id = ?", (batch.until, self.span))

    # ---- compaction ----

    def compact(self, now: float) -> bool:
        """Do one idempotent compaction step, and return whether more may remain."""
        # A check leaves the current hour alone: checks of other nodes may continue their segments.
        hour = self.database.rows(
            "SELECT span, start / ? FROM journal WHERE (span <> ? AND NOT ?) OR start / ? < ? ORDER BY start LIMIT 1",
            (SLOTS_PER_HOUR, self.span, self._for_check, SLOTS_PER_HOUR, int(now) // FINE.window),
        )
        if hour:
            return self._pack_hour(*hour[0])
        day = self.database.value(
            "SELECT min(start * ?) / ? FROM pieces WHERE tier = ? AND span > 0 AND start < ?",
            (MIDDLE.step, DAY, MIDDLE.number, int(now) // DAY * DAY // MIDDLE.step),
        )
        return day is not None and self._pack_day(int(day))

    def _pack_hour(self, span: int, hour: int) -> bool:
        if self._packing is None or (self._packing.span, self._packing.hour) != (span, hour):
            self._packing = self._read_hour(span, hour)
        work = self._packing
        pieces = []
        for index in range(work.done, min(work.done + NODES_PER_STEP, len(work.nodes))):
            pieces += self._pieces(work.nodes[index], hour, span, work.read_node(index))
        done = work.done + NODES_PER_STEP >= len(work.nodes)
        with self.database.write() as cursor:
            cursor.executemany(ADD_PIECE, pieces)
            if done:
                first = hour * SLOTS_PER_HOUR
                cursor.execute(
                    "DELETE FROM journal WHERE span = ? AND start >= ? AND start < ?",
                    (span, first, first + SLOTS_PER_HOUR),
                )
        work.done += NODES_PER_STEP
        if done:
            self._packing = None
        return True

    def _read_hour(self, span: int, hour: int) -> _Hour:
        first = hour * SLOTS_PER_HOUR
        nodes = unpack_node_ids(self.database.value("SELECT nodes FROM spans WHERE id = ?", (span,)))
        rows = self.database.rows(
            "SELECT start, slots, body, objects FROM journal WHERE span = ? AND start >= ? AND start < ? ORDER BY start",
            (span, first, first + SLOTS_PER_HOUR),
        )
        return _Hour(span, hour, nodes, codec.unpack_journal(rows, first, SLOTS_PER_HOUR, nodes))

    def _pieces(self, node: int, hour: int, span: int, piece: codec.Piece) -> list[tuple[object, ...]]:
        if not any(map(any, piece.values())):
            return []
        each = MIDDLE.step // FINE.step
        start = hour * SLOTS_PER_HOUR
        return [
            (FINE.number, node, start, span, *codec.pack_piece(piece)),
            (MIDDLE.number, node, start // each, span, *codec.pack_piece(codec.shrink_piece(piece, each))),
        ]

    def _pack_day(self, day: int) -> bool:
        slots = DAY // MIDDLE.step
        first = day * slots
        nodes = self.database.rows(
            "SELECT DISTINCT node FROM pieces WHERE tier = ? AND start >= ? AND start < ? AND span > 0 LIMIT ?",
            (MIDDLE.number, first, first + slots, NODES_PER_STEP),
        )
        for (node,) in nodes:
            rows = self.database.rows(
                "SELECT start, slots, body, names FROM pieces WHERE tier = ? AND node = ? AND start >= ? AND start < ? ORDER BY span",
                (MIDDLE.number, node, first, first + slots),
            )
            hours = ((start, codec.add_peaks(codec.unpack_piece(*cells))) for start, *cells in rows)
            piece = codec.merge_pieces(hours, first, slots)
            each = COARSE.step // MIDDLE.step
            pieces = [
                (MIDDLE.number, node, first, 0, *codec.pack_piece(piece)),
                (COARSE.number, node, first // each, 0, *codec.pack_piece(codec.shrink_piece(piece, each))),
            ]
            with self.database.write() as cursor:
                cursor.execute(
                    "DELETE FROM pieces WHERE tier = ? AND node = ? AND start >= ? AND start < ?",
                    (MIDDLE.number, node, first, first + slots),
                )
                cursor.executemany(ADD_PIECE, pieces)
        return True

    # ---- retention ----

    def prune(self, now: float, steady: float) -> None:
        """Enforce the size limit and, if the clock has been `steady` for enough seconds, the age limits."""
        if steady >= MIN_STEADY_TIME:
            keep = self._settings.keep
            with self.database.write() as cursor:
                for tier in TIERS:
                    oldest = now - DAY * min(tier.days or keep, keep)
                    cursor.execute(
                        "DELETE FROM pieces WHERE tier = ? AND start < ?",
                        (tier.number, (oldest - tier.window) // tier.step),
                    )
                cursor.execute("DELETE FROM happened WHERE time < ?", (now - DAY * keep,))
                cursor.execute("DELETE FROM spans WHERE until < ? AND id <> ?", (now - DAY * keep, self.span))
                cursor.execute(
                    "DELETE FROM about WHERE name LIKE ? AND name NOT IN (SELECT ? || id FROM spans)",
                    (f"{CHECKS}%", CHECKS),
                )
            self._delete_stale_files(now - DAY * keep)
        limit = self._settings.limit * 1_000_000
        if self.count_used_bytes() > limit:
            self._shrink(int(0.9 * limit))

    def _delete_stale_files(self, oldest: float) -> None:
        """Delete the recordings of other inventories that were last written before `oldest`."""
        for path in self.path.parent.glob("*.db"):
            with contextlib.suppress(OSError, GridtuiError):
                if path != self.path and path.stat().st_mtime < oldest:
                    with store.lock(path.stem, path.parent):
                        for ending in ("", "-wal", "-shm", "-journal"):
                            Path(f"{path}{ending}").unlink(missing_ok=True)
                    for suffix in (".lock", ".check.lock"):
                        path.with_suffix(suffix).unlink(missing_ok=True)

    def count_used_bytes(self) -> int:
        pages = self.database.value("PRAGMA page_count") - self.database.value("PRAGMA freelist_count")
        return int(pages) * int(self.database.value("PRAGMA page_size"))

    def _shrink(self, wanted: int) -> None:
        for tier in TIERS:
            while self.count_used_bytes() > wanted:
                oldest = self.database.value("SELECT min(start) FROM pieces WHERE tier = ?", (tier.number,))
                if oldest is None:
                    break
                with self.database.write() as cursor:
                    cursor.execute(
                        "DELETE FROM pieces WHERE tier = ? AND start < ?", (tier.number, oldest + 6 * 3600 // tier.step)
                    )
        while self.count_used_bytes() > wanted:
            newest = self.database.value("SELECT id FROM happened ORDER BY id LIMIT 1 OFFSET 999")
            if newest is None:
                break
            with self.database.write() as cursor:
                cursor.execute("DELETE FROM happened WHERE id <= ?", (newest,))


_SET_ABOUT = "INSERT INTO about VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET value = excluded.value"
ADD_PIECE = "INSERT OR REPLACE INTO pieces (tier, node, start, span, slots, body, names) VALUES (?, ?, ?, ?, ?, ?, ?)"


def unpack_node_ids(blob: bytes | None) -> Sequence[int]:
    """Unpack a segment's node ids. Raises StateError."""
    ids = array("I")
    if blob:
        for content in codec.unpack(blob, 4):
            ids.frombytes(content)
    return ids
