"""Export part of a recording to a standalone file.

Redaction replaces the names of nodes, groups and users, addresses, ports, labels and all texts. Numbers, times, states,
layers and the names of rules are unchanged. `serialiser` explains the one-letter keys of the stored JSON.

A slot is one step of time, and a tier is one resolution at which values are stored. A piece has one node's values for
consecutive slots, as one byte per slot for each series. A segment (in the table `spans`) is a period of uninterrupted
recording. The table `happened` has events and snapshots of states, and `about` has facts about the recording itself.
"""

from __future__ import annotations

import math
import os
import re
import sqlite3
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from ..._base.store.database import Database
from ...errors import StateError
from ...model.metrics import is_check_time
from . import codec, serialiser
from .recording import Recording
from .schema import CHECKS, COARSE, MIDDLE, MIGRATIONS, TIERS, StorageTier
from .serialiser import RowKind
from .writer import ADD_PIECE, pack_node_ids

NODES_PER_CHUNK = 200
"""The values of this many nodes are copied at a time. That limits the use of memory."""
_RULE_NAME = re.compile(r"[a-z]+(\.[a-z]+)*", re.ASCII)
"""The name of a rule, like `disk` or `units.failed`. In a reason's key, the name of an object may follow."""
_HARMLESS_FACTS = ("time", "os", "os_version", "arch", "cpus", "cores", "sockets", "memory")
"""Facts that do not identify a machine."""
_NO_SEGMENT = 0
"""The column `span` of a piece that is merged from all segments, and so belongs to none."""
_INSERT_EVENT = "INSERT INTO happened (time, node, kind, span, body) VALUES (?, ?, ?, 1, ?)"


class _Anonymiser:
    """Replaces names and texts with placeholders such as `node01` and `user2`. Equal texts get equal placeholders."""

    def __init__(self, names: Iterable[str]) -> None:
        """`names` are the nodes of the export."""
        all_names = list(names)
        digits = max(2, len(str(len(all_names))))
        self._node_names = {name: f"node{number:0{digits}}" for number, name in enumerate(all_names, 1)}
        self._node_numbers = {name: number for number, name in enumerate(all_names, 1)}
        self._placeholders: dict[str, dict[str, str]] = {}

    def redact_name(self, name: str) -> str:
        """Return the placeholder of a node's name."""
        if name not in self._node_names:  # a parent that was never recorded
            return self._replace("other", name)
        return self._node_names[name]

    def _replace(self, kind: str, text: str) -> str:
        """Return the placeholder of a text: `kind`, and a number that counts the different texts of this kind."""
        assigned = self._placeholders.setdefault(kind, {})
        next_number = len(assigned) + 1
        return assigned.setdefault(text, f"{kind}{next_number}")

    def _invent_address(self, name: str) -> str:
        """Return an address for a node in 198.18.0.0/15, which is reserved for tests."""
        subnet, host = divmod(self._node_numbers[name], 250)
        return f"198.18.{subnet % 250}.{host + 1}"

    def redact_node(self, name: str, data: Mapping[str, Any]) -> str:
        """Return the redacted JSON of a node's description, which `data` has as it is stored.

        Settings that identify nothing are copied. Fields that are not named here, such as the port, are dropped.
        """
        redacted: dict[str, Any] = {"address": self._invent_address(name)}
        for key in ("local", "maintenance", "interval", "ping_interval"):
            if key in data:
                redacted[key] = data[key]
        if data.get("user"):
            redacted["user"] = self._replace("user", str(data["user"]))
        if data.get("parent"):
            redacted["parent"] = self.redact_name(str(data["parent"]))
        redacted["groups"] = [self._replace("group", str(group)) for group in data.get("groups", ())]
        labels = dict(data.get("labels", {}))
        redacted["labels"] = {
            self._replace("label", str(key)): self._replace("value", str(value)) for key, value in labels.items()
        }
        return serialiser.dumps(redacted)

    def redact_series(self, name: str) -> str:
        """Replace the mount point, pool or check in the name of a series like `disk:/home`. Others are unchanged."""
        if is_check_time(name.removeprefix(codec.PEAK)):
            prefix, check, label = name.split(".")
            return f"{prefix}.{self._replace('check', check)}.{label}"
        metric, _, object_name = name.partition(":")
        if not object_name or metric.removeprefix(codec.PEAK) not in ("disk", "pool", "pool.meta"):
            return name
        placeholder = self._replace("part", name.removeprefix(codec.PEAK))
        return f"{metric}:{placeholder}"

    def redact_facts(self, data: Mapping[str, Any]) -> str:
        return serialiser.dumps({key: data[key] for key in _HARMLESS_FACTS if key in data})

    def redact_event(self, kind: int, data: dict[str, Any]) -> str:
        """Return the redacted JSON of a row of the table `happened`. `data` is its body, and is changed."""
        if kind == RowKind.NOTED:  # a message in the event log
            text = self._replace("note ", str(data.get("text")))
            return serialiser.dumps({"text": text, "alarm": data.get("alarm", 0)})

        for key in ("v", "w"):  # the verdict, and the one before
            if key in data:
                self._redact_verdict(data[key])
        reach = data.get("c", {})  # whether the node answers
        if "e" in reach:  # its error message
            reach["e"] = self._replace("text ", str(reach["e"]))
            reach.pop("k", None)  # its TCP failure, which may have a port
        return serialiser.dumps(data)

    def _redact_verdict(self, verdict: dict[str, Any]) -> None:
        """Redact a stored verdict in place: the blamed node (b), the mute (u) and the reasons (r)."""
        if "b" in verdict:
            verdict["b"] = self.redact_name(str(verdict["b"]))
        if "u" in verdict:
            kind, since, until, who, _why = verdict["u"]
            redacted_who = self._replace("user", str(who)) if who else ""
            verdict["u"] = [kind, since, until, redacted_who, ""]
        for reason in verdict.get("r", ()):
            self._redact_reason(reason)

    def _redact_reason(self, reason: list[Any]) -> None:
        """Redact a stored reason in place. It begins with its key, such as `disk:/home`, its state and its text."""
        key = reason[0]
        match = _RULE_NAME.match(str(key))
        rule = match[0] if match else "rule"
        if key != rule:  # the key also names an object, such as a mount point
            reason[0] = f"{rule}:" + self._replace("part", str(key))
        text = reason[2]
        reason[2] = f"{rule}: " + self._replace("text ", str(text))


def export_recording(
    recording: Recording, path: Path, since: float, until: float, names: Sequence[str], redacted: bool = True
) -> int:
    """Atomically write a period of some nodes to a new file, and return its size in bytes. Raises StateError.

    `names` are the nodes. With `redacted`, names, addresses and texts are replaced by placeholders.
    """
    if path.exists():
        raise StateError(f"{path} already exists", hint="name another file, or remove it")
    try:
        with tempfile.TemporaryDirectory(prefix=".gridtui-export-", dir=path.parent) as folder:
            database = Database.open("recording", MIGRATIONS, Path(folder))
            try:
                _Export(recording, since, until, names, redacted).write_to(database)
                # Without WAL, the file also opens in a read-only directory.
                database.value("PRAGMA journal_mode = DELETE")
            finally:
                database.close()
            os.replace(Path(folder, "recording.db"), path)
        return path.stat().st_size
    except OSError as error:
        reason = error.strerror or error
        raise StateError(f"{path} cannot be written: {reason}") from error


class _Export:
    """Copies a period of some nodes from a recording into another database. The nodes keep their ids."""

    def __init__(self, recording: Recording, since: float, until: float, names: Sequence[str], redacted: bool) -> None:
        self._recording = recording
        self._since = since
        self._until = until
        self._names = names
        self._names_by_id = {recording.get_node_id(name): name for name in names}
        self._anonymiser = _Anonymiser(names) if redacted else None

    def write_to(self, database: Database) -> None:
        """Fill an empty recording."""
        with database.write() as cursor:
            mode = "redacted" if self._anonymiser else "plain"
            cursor.execute("INSERT INTO about VALUES ('exported', ?)", (mode,))
            self._copy_nodes(cursor)
            self._copy_segments(cursor)
            self._copy_initial_states(cursor)
            self._copy_events(cursor)

        for tier in TIERS:
            for first, slots in self._iter_windows(tier):
                self._copy_values(database, tier, first, slots)

    def _copy_nodes(self, cursor: sqlite3.Cursor) -> None:
        """Copy the description and the facts of each exported node."""
        anonymiser = self._anonymiser
        for node_id, body, facts in self._recording.database.rows("SELECT id, body, facts FROM nodes"):
            name = self._names_by_id.get(node_id)
            if name is None:
                continue
            if anonymiser:
                body = anonymiser.redact_node(name, serialiser.loads(body))
                facts = anonymiser.redact_facts(serialiser.loads(facts)) if facts else None
                name = anonymiser.redact_name(name)
            cursor.execute("INSERT INTO nodes VALUES (?, ?, ?, ?)", (node_id, name, body, facts))

    def _copy_segments(self, cursor: sqlite3.Cursor) -> None:
        """Copy the segments that have exported nodes, cut to the period."""
        segments = self._recording.list_segments(self._since, self._until, self._recording.until)
        for segment_id, segment in enumerate(segments, 1):
            begin = max(self._since, segment.since)
            end = min(self._until, segment.until)
            node_ids = [node_id for node_id, name in self._names_by_id.items() if segment.includes(name)]
            if begin >= end or not node_ids:
                continue
            cursor.execute("INSERT INTO spans VALUES (?, ?, ?, ?)", (segment_id, begin, end, pack_node_ids(node_ids)))
            if segment.checked:  # it was recorded by checks and not by a monitor, which a row in `about` must say
                schedule = serialiser.dumps({"interval": segment.interval})
                cursor.execute("INSERT INTO about VALUES (?, ?)", (f"{CHECKS}{segment_id}", schedule))

    def _copy_initial_states(self, cursor: sqlite3.Cursor) -> None:
        """Store the state that each node has at the beginning of the period."""
        # For a period without a length, a node has at most one state: the last one up to that time.
        for name, states in self._recording.states(self._names, self._since, self._since).items():
            node_id = self._recording.get_node_id(name)
            for time, (verdict, reach) in states:
                body = serialiser.encode_state(verdict, reach)
                self._insert_event(cursor, max(time, self._since), node_id, int(RowKind.STATE), body)

    def _copy_events(self, cursor: sqlite3.Cursor) -> None:
        """Copy the period's events and states of the exported nodes, and those that belong to no node."""
        rows = self._recording.database.rows(
            "SELECT time, node, kind, body FROM happened WHERE time > ? AND time <= ? ORDER BY time, id",
            (self._since, self._until),
        )
        for time, node_id, kind, body in rows:
            if node_id is None or node_id in self._names_by_id:
                self._insert_event(cursor, time, node_id, kind, body)

    def _insert_event(self, cursor: sqlite3.Cursor, time: float, node_id: int | None, kind: int, body: str) -> None:
        if self._anonymiser:
            body = self._anonymiser.redact_event(kind, serialiser.loads(body))
        cursor.execute(_INSERT_EVENT, (time, node_id, kind, body))

    def _iter_windows(self, tier: StorageTier) -> Iterator[tuple[int, int]]:
        """Yield the first slot and the length of each of a tier's windows (hours or days) that overlaps the period."""
        # The coarse values of a day that is not compacted yet come from the middle tier.
        sources = (COARSE, MIDDLE) if tier is COARSE else (tier,)
        oldest = min((time for time in map(self._recording.oldest, sources) if time is not None), default=None)
        if oldest is None:
            return
        slots = tier.window // tier.step  # both are in seconds
        begin = max(self._since, oldest)
        # The period may reach far beyond the end of the recording. Stop one window after that end.
        end = min(self._until, self._recording.until + tier.window)
        for window in range(int(begin) // tier.window, math.ceil(end / tier.window)):
            yield window * slots, slots

    def _copy_values(self, database: Database, tier: StorageTier, first: int, slots: int) -> None:
        """Copy the values of one window of a tier, which has `slots` slots from `first`, as one piece for each node."""
        # Only this part of the window lies in the period.
        begin = max(0, int(self._since) // tier.step - first)
        end = min(slots, math.ceil(self._until / tier.step) - first)

        for offset in range(0, len(self._names), NODES_PER_CHUNK):
            names = self._names[offset : offset + NODES_PER_CHUNK]
            pieces = self._recording.merge_pieces(tier, first, slots, names)
            with database.write() as cursor:
                for name, piece in pieces.items():
                    cells = codec.pack_piece(self._prepare_piece(piece, begin, end))
                    node_id = self._recording.get_node_id(name)
                    cursor.execute(ADD_PIECE, (tier.number, node_id, first, _NO_SEGMENT, *cells))

    def _prepare_piece(self, piece: codec.Piece, begin: int, end: int) -> codec.Piece:
        """Blank a piece's slots before `begin` and from `end` on, and redact the mount points in its names."""
        prepared = {}
        for name, codes in piece.items():
            new_name = self._anonymiser.redact_series(name) if self._anonymiser else name
            # `bytes(N)` is N zeros, and a zero means that a slot has no value.
            prepared[new_name] = bytes(begin) + codes[begin:end] + bytes(len(codes) - end)
        return prepared
