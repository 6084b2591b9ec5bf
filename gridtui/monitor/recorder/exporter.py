"""Export part of a recording to a standalone file.

Redaction replaces names of nodes, groups and users, addresses, ports, labels and all texts. Numbers, times, states, layers and rule names
are unchanged.
"""

from __future__ import annotations

import math
import os
import re
import tempfile
from array import array
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from ..._base.store.database import Database
from ...errors import StateError
from . import codec as packing
from . import serialiser
from .recording import Recording
from .schema import CHECKS, MIGRATIONS, TIERS, StorageTier
from .serialiser import RowKind
from .writer import ADD_PIECE

_RULE = re.compile(r"[a-z]+(\.[a-z]+)*", re.ASCII)
_FACTS = ("time", "os", "os_version", "arch", "cpus", "cores", "sockets", "memory")
"""Facts that do not identify a machine."""


class _Anonymiser:
    """Replaces equal texts with equal placeholders within one export."""

    def __init__(self, names: Iterable[str]) -> None:
        every = list(names)
        width = max(2, len(str(len(every))))
        self._nodes = {name: f"node{number:0{width}}" for number, name in enumerate(every, 1)}
        self._numbers = {name: number for number, name in enumerate(every, 1)}
        self._placeholders: dict[str, dict[str, str]] = {}

    def redact_name(self, name: str) -> str:
        if name not in self._nodes:  # a parent that was never recorded
            return self._placeholder("other", name)
        return self._nodes[name]

    def _placeholder(self, kind: str, text: str) -> str:
        assigned = self._placeholders.setdefault(kind, {})
        return assigned.setdefault(text, f"{kind}{len(assigned) + 1}")

    def redact_node(self, name: str, data: Mapping[str, Any]) -> str:
        number = self._numbers[name]
        redacted: dict[str, Any] = {"address": f"198.18.{number // 250 % 250}.{number % 250 + 1}"}
        for key in ("local", "maintenance", "interval", "ping_interval"):
            if key in data:
                redacted[key] = data[key]
        if data.get("user"):
            redacted["user"] = self._placeholder("user", str(data["user"]))
        if data.get("parent"):
            redacted["parent"] = self.redact_name(str(data["parent"]))
        redacted["groups"] = [self._placeholder("group", str(group)) for group in data.get("groups", ())]
        labels = dict(data.get("labels", {}))
        redacted["labels"] = {
            self._placeholder("label", str(key)): self._placeholder("value", str(value))
            for key, value in labels.items()
        }
        return serialiser.dumps(redacted)

    def redact_series(self, name: str) -> str:
        metric, _, mount = name.partition(":")
        is_named = metric.endswith("disk") and mount
        return f"{metric}:{self._placeholder('part', f'disk:{mount}')}" if is_named else name

    def redact_facts(self, data: Mapping[str, Any]) -> str:
        return serialiser.dumps({key: data[key] for key in _FACTS if key in data})

    def redact_event(self, kind: int, data: dict[str, Any]) -> str:
        if kind == RowKind.NOTED:
            return serialiser.dumps(
                {"text": self._placeholder("note ", str(data.get("text"))), "alarm": data.get("alarm", 0)}
            )
        for key in ("v", "w"):
            if key in data:
                self._redact_verdict(data[key])
        if "e" in data.get("c", {}):
            data["c"]["e"] = self._placeholder("text ", str(data["c"]["e"]))
            data["c"].pop("k", None)  # it may have a port
        return serialiser.dumps(data)

    def _redact_verdict(self, data: dict[str, Any]) -> None:
        if "b" in data:
            data["b"] = self.redact_name(str(data["b"]))
        if "u" in data:
            kind, since, until, who, _ = data["u"]
            data["u"] = [kind, since, until, self._placeholder("user", str(who)) if who else "", ""]
        for reason in data.get("r", ()):
            rule = _RULE.match(str(reason[0]))
            word = rule.group() if rule else "rule"
            if reason[0] != word:
                reason[0] = f"{word}:{self._placeholder('part', str(reason[0]))}"
            reason[2] = f"{word}: {self._placeholder('text ', str(reason[2]))}"


NODES_PER_CHUNK = 200
"""Limits memory use."""


def export_recording(
    recording: Recording, path: Path, since: float, until: float, names: Sequence[str], redacted: bool = True
) -> int:
    """Atomically write a period of some nodes to a new file, and return its size in bytes. Raises StateError."""
    if path.exists():
        raise StateError(f"{path} already exists", hint="name another file, or remove it")
    try:
        with tempfile.TemporaryDirectory(prefix=".gridtui-export-", dir=path.parent) as folder:
            database = Database.open("recording", MIGRATIONS, Path(folder))
            try:
                _copy(recording, database, since, until, names, redacted)
                # Without WAL, the file also opens in a read-only directory.
                database.value("PRAGMA journal_mode = DELETE")
            finally:
                database.close()
            os.replace(Path(folder, "recording.db"), path)
        return path.stat().st_size
    except OSError as error:
        raise StateError(f"{path} cannot be written: {error.strerror or error}") from error


def _copy(
    recording: Recording, database: Database, since: float, until: float, names: Sequence[str], redacted: bool
) -> None:
    redactor = _Anonymiser(names) if redacted else None
    source = recording.database
    numbers = {recording.get_node_id(name): name for name in names}
    with database.write() as cursor:
        cursor.execute("INSERT INTO about VALUES ('exported', ?)", ("redacted" if redacted else "plain",))
        for number, body, facts in source.rows("SELECT id, body, facts FROM nodes"):
            name = numbers.get(number)
            if name is None:
                continue
            if redactor:
                body = redactor.redact_node(name, serialiser.loads(body))
                facts = redactor.redact_facts(serialiser.loads(facts)) if facts else None
            shown = redactor.redact_name(name) if redactor else name
            cursor.execute("INSERT INTO nodes VALUES (?, ?, ?, ?)", (number, shown, body, facts))
        for span, segment in enumerate(recording.list_segments(since, until, recording.until), 1):
            begin = max(since, segment.since)
            end = min(until, segment.until)
            ids = array("I", [number for number, name in numbers.items() if segment.includes(name)])
            if begin < end and ids:
                cursor.execute(
                    "INSERT INTO spans VALUES (?, ?, ?, ?)", (span, begin, end, packing.pack([ids.tobytes()]))
                )
                if segment.checked:
                    schedule = serialiser.dumps({"interval": segment.interval})
                    cursor.execute("INSERT INTO about VALUES (?, ?)", (f"{CHECKS}{span}", schedule))
        for name, states in recording.states(names, since, since).items():
            for time, (verdict, reach) in states:
                body = serialiser.encode_state(verdict, reach)
                if redactor:
                    body = redactor.redact_event(RowKind.STATE, serialiser.loads(body))
                cursor.execute(_INSERT_EVENT, (max(time, since), recording.get_node_id(name), int(RowKind.STATE), body))
        rows = source.rows(
            "SELECT time, node, kind, body FROM happened WHERE time > ? AND time <= ? ORDER BY time, id", (since, until)
        )
        for time, node, kind, body in rows:
            if node is None or node in numbers:
                if redactor:
                    body = redactor.redact_event(kind, serialiser.loads(body))
                cursor.execute(_INSERT_EVENT, (time, node, kind, body))
    for tier in TIERS:
        for first, slots in _iter_windows(recording, tier, since, until):
            for at in range(0, len(names), NODES_PER_CHUNK):
                pieces = recording.merge_pieces(tier, first, slots, names[at : at + NODES_PER_CHUNK])
                lead = max(0, int(since) // tier.step - first)
                rest = min(slots, math.ceil(until / tier.step) - first)
                with database.write() as cursor:
                    for name, piece in pieces.items():
                        cells = packing.pack_piece(_prepare_piece(piece, lead, rest, redactor))
                        cursor.execute(ADD_PIECE, (tier.number, recording.get_node_id(name), first, 0, *cells))


_INSERT_EVENT = "INSERT INTO happened (time, node, kind, span, body) VALUES (?, ?, ?, 1, ?)"


def _iter_windows(recording: Recording, tier: StorageTier, since: float, until: float) -> Iterator[tuple[int, int]]:
    """Yield the first slot and length of each window that overlaps the period."""
    oldest = recording.oldest(tier)
    if oldest is None:
        return
    slots = tier.window // tier.step
    begin = int(max(since, oldest)) // tier.window
    for window in range(begin, math.ceil(min(until, recording.until + tier.window) / tier.window)):
        yield window * slots, slots


def _prepare_piece(piece: packing.Piece, lead: int, rest: int, redactor: _Anonymiser | None) -> packing.Piece:
    """Blank the slots outside the exported period, and redact mount points."""
    rename = redactor.redact_series if redactor else str
    return {rename(name): bytes(lead) + codes[lead:rest] + bytes(len(codes) - rest) for name, codes in piece.items()}
