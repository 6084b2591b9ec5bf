"""The format of a log. Each line is an entry: JSON, a tab, and a signature or `-`.

An entry's hash is the SHA-256 of its JSON and a newline, and the next entry repeats it as `prev`. A signature covers the line
`LOG NUMBER HASH`, and through the chain all earlier entries. Logs of other users are untrusted.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from ...model import clean
from .masking import MAX_TEXT, mask_secrets

SCHEMA = 1
NAMESPACE = "gridtui-audit"
"""Prevents a signature from being used for another purpose (ssh-keygen(1), -n)."""
UNSIGNED = "-"
STARTED = "started"
"""The status of every node in the entry that precedes a change."""
LOG_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.@-]{0,119}", re.ASCII)
OK_STATUSES = frozenset(
    {"ok", "changed", "unchanged", "matching", "succeeded", "confirmed", "opened", "running", STARTED}
)


@dataclass(frozen=True, slots=True)
class AuditRecord:
    """One change: who, when, what, where, and the result."""

    kind: str
    """`exec`, `push`, `playbook`, `provision`, `job`, `signal`, `service`, `file` or `shell`."""
    what: str
    results: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """Nodes by status."""
    time: float = 0.0
    user: str = ""
    """`login@host` of the controller."""
    log: str = ""
    number: int = 0
    """The entry's line in its log, from 1."""
    start: int = 0
    """The number of the entry that was written before this change, if there is one."""
    seconds: float | None = None

    @property
    def nodes(self) -> list[str]:
        return list(dict.fromkeys(name for names in self.results.values() for name in names))

    @property
    def failed(self) -> list[str]:
        return [name for status, names in self.results.items() if status not in OK_STATUSES for name in names]


def group_by_status(statuses: Mapping[str, object]) -> dict[str, list[str]]:
    groups: dict[str, list[str]] = {}
    for name, status in statuses.items():
        groups.setdefault(str(status), []).append(name)
    return groups


@dataclass(frozen=True, slots=True)
class LogHead:
    """The state of a log after one entry. This is what is signed, and what witnesses store."""

    log: str
    number: int
    hash: str
    signature: str = UNSIGNED
    """The base64 lines of `ssh-keygen -Y sign`, joined."""

    @property
    def statement(self) -> bytes:
        return f"{self.log} {self.number} {self.hash}\n".encode()

    def encode(self) -> bytes:
        return f"{self.log} {self.number} {self.hash} {self.signature}\n".encode()

    @classmethod
    def parse(cls, line: bytes) -> LogHead | None:
        match = re.fullmatch(rb"([\w.@-]{1,120}) ([1-9][0-9]{0,11}) ([0-9a-f]{64}) (-|[A-Za-z0-9+/=]{1,8000})", line)
        return cls(match[1].decode(), int(match[2]), match[3].decode(), match[4].decode()) if match else None


def encode_entry(record: AuditRecord, previous: str) -> bytes:
    """Return the JSON of an entry."""
    document = {
        "schema": SCHEMA,
        "log": record.log,
        "number": record.number,
        "prev": previous,
        "time": round(record.time, 3),
        "user": record.user,
        "kind": record.kind,
        "what": mask_secrets(record.what),
        "results": record.results,
        **({"start": record.start} if record.start else {}),
    }
    return json.dumps(document, separators=(",", ":")).encode()


def split_line(line: bytes) -> tuple[bytes, str, str]:
    """Return a line's JSON, hash and signature. Tolerates CRLF, because logs travel by mail."""
    body, _, signature = line.rstrip(b"\r\n").partition(b"\t")
    return body, hashlib.sha256(body + b"\n").hexdigest(), signature.decode("ascii", "replace") or UNSIGNED


def parse_entry(body: bytes) -> tuple[AuditRecord, str] | None:
    """Return the record and the previous entry's hash, or None if the JSON is not an entry."""
    try:
        item: dict[str, Any] = json.loads(body)
        results = {clean(key, 40): [clean(name, 255) for name in names] for key, names in item["results"].items()}
        record = AuditRecord(
            clean(item["kind"], 20),
            clean(item["what"], MAX_TEXT),
            results,
            float(item["time"]),
            clean(item["user"], 120),
            item["log"],
            int(item["number"]),
            int(item.get("start", 0)),
        )
        valid = LOG_NAME.fullmatch(record.log) and 0 <= record.time < 1e11
        return (record, str(item["prev"])) if valid else None
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError):
        return None


def parse_records(lines: Iterable[bytes]) -> Iterator[AuditRecord]:
    """Yield one record per change, joining the entries of its start and its result. Skips invalid lines."""
    unfinished: dict[int, AuditRecord] = {}
    for line in lines:
        parsed = parse_entry(line.partition(b"\t")[0])
        if parsed:
            record = parsed[0]
            start = unfinished.pop(record.start, None)
            if start:
                yield replace(record, time=start.time, seconds=max(0.0, record.time - start.time))
            elif record.results.keys() == {STARTED}:
                unfinished[record.number] = record
            else:
                yield record
    yield from unfinished.values()
