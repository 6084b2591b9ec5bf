"""The format of an audit log. Each line is an entry: JSON, a tab, and a signature or `-`.

An entry's hash is the SHA-256 of its JSON and a newline, and the next entry repeats it as `prev`. A signature covers
the line `LOG NUMBER HASH`, and through the chain all earlier entries. Logs of other users are untrusted.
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
_HEAD_LINE = re.compile(
    rb"(?P<log>[\w.@-]{1,120}) (?P<number>[1-9][0-9]{0,11}) (?P<hash>[0-9a-f]{64}) "
    rb"(?P<signature>-|[A-Za-z0-9+/=]{1,8000})"
)
_MAX_TIME = 1e11
"""Seconds since the epoch. Much later times cannot be formatted."""


@dataclass(frozen=True, slots=True)
class AuditRecord:
    """One change: who, when, what, where, and the result."""

    kind: str
    """`exec`, `push`, `playbook`, `provision`, `job`, `signal`, `service`, `file`, `mute` or `shell`."""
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
    """How long the change took, if that is known."""

    @property
    def nodes(self) -> list[str]:
        all_names: list[str] = []
        for names in self.results.values():
            all_names += names
        return list(dict.fromkeys(all_names))

    @property
    def failed(self) -> list[str]:
        failed_names: list[str] = []
        for status, names in self.results.items():
            if status not in OK_STATUSES:
                failed_names += names
        return failed_names


def group_by_status(statuses: Mapping[str, object]) -> dict[str, list[str]]:
    """Turn each node's status into the nodes of each status."""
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
        """The bytes that the signature covers."""
        return f"{self.log} {self.number} {self.hash}\n".encode()

    def encode(self) -> bytes:
        return f"{self.log} {self.number} {self.hash} {self.signature}\n".encode()

    @classmethod
    def parse(cls, line: bytes) -> LogHead | None:
        """Read a line that `encode` has written, without its newline. Return None if it is invalid."""
        match = _HEAD_LINE.fullmatch(line)
        if not match:
            return None
        return cls(match["log"].decode(), int(match["number"]), match["hash"].decode(), match["signature"].decode())


def encode_entry(record: AuditRecord, previous: str) -> bytes:
    """Return the JSON of an entry, with its secrets masked. `previous` is the hash of the entry before it."""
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
    }
    if record.start:
        document["start"] = record.start
    return json.dumps(document, separators=(",", ":")).encode()


def split_line(line: bytes) -> tuple[bytes, str, str]:
    """Return a line's JSON, hash and signature. Tolerates CRLF, because logs travel by mail."""
    body, _, signature = line.rstrip(b"\r\n").partition(b"\t")
    digest = hashlib.sha256(body + b"\n").hexdigest()
    return body, digest, signature.decode("ascii", "replace") or UNSIGNED


def parse_entry(body: bytes) -> tuple[AuditRecord, str] | None:
    """Return the record and the previous entry's hash, or None if the JSON is not an entry."""
    try:
        item: dict[str, Any] = json.loads(body)
        results = {}
        for status, names in item["results"].items():
            results[clean(status, 40)] = [clean(name, 255) for name in names]
        record = AuditRecord(
            kind=clean(item["kind"], 20),
            what=clean(item["what"], MAX_TEXT),
            results=results,
            time=float(item["time"]),
            user=clean(item["user"], 120),
            log=item["log"],
            number=int(item["number"]),
            start=int(item.get("start", 0)),
        )
        is_valid = LOG_NAME.fullmatch(record.log) and 0 <= record.time < _MAX_TIME
        return (record, str(item["prev"])) if is_valid else None
    except ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError:
        return None


def parse_records(lines: Iterable[bytes]) -> Iterator[AuditRecord]:
    """Yield one record per change, joining the entries of its start and its result. Skips invalid lines."""
    # The entries of starts whose result has not come yet, by number. A result has that number in its field `start`.
    unfinished: dict[int, AuditRecord] = {}
    for line in lines:
        body, _, _ = line.partition(b"\t")
        parsed = parse_entry(body)
        if parsed is None:
            continue

        record, _previous_hash = parsed
        start = unfinished.pop(record.start, None)
        if start:
            yield replace(record, time=start.time, seconds=max(0.0, record.time - start.time))
        elif record.results.keys() == {STARTED}:
            unfinished[record.number] = record
        else:
            yield record
    yield from unfinished.values()  # changes that still run, or whose process was killed
