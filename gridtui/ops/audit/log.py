"""Read and append to the files of the audit logs. All functions block and raise StateError.

<state>/audit/<log>.log            written here; the name changes with the login, host name or machine id
<state>/audit/imported/<log>.log   copies of other users' logs

A log's head is the number and the hash of its latest entry. Witnesses are the nodes that store such heads.
Each line of a log is an entry's JSON, a tab, and a signature or `-`. Each entry repeats the hash of the one before.
"""

from __future__ import annotations

import contextlib
import getpass
import hashlib
import os
import re
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO

from ..._base.store import files
from ...settings import state_folder
from .entries import UNSIGNED, AuditRecord, LogHead, encode_entry, parse_entry, parse_records, split_line

LOCK_TIMEOUT = 20.0
"""Seconds to wait while other processes append and sign."""


def own_user() -> str:
    """Return `login@host`, the principal of this user's signatures."""
    try:
        login = getpass.getuser()
    except KeyError, OSError:
        login = str(os.getuid())
    host = os.uname().nodename.split(".")[0]
    parts = [re.sub(r"\W", "_", part, flags=re.ASCII)[:50] for part in (login, host)]
    return "@".join(parts)


def own_path() -> Path:
    """Return the file of this user's log.

    Its name is derived from the machine and the state folder. So a deleted log begins again under the same name, and
    the heads that witnesses have stored for that name reveal the deletion.
    """
    machine = b""
    with contextlib.suppress(OSError):
        machine = Path("/etc/machine-id").read_bytes()
    digest = hashlib.sha256(machine + os.fsencode(state_folder())).hexdigest()[:8]
    return state_folder() / "audit" / f"{own_user()}-{digest}.log"


def imported_path(log: str) -> Path:
    return state_folder() / "audit" / "imported" / f"{log}.log"


def is_imported(path: Path) -> bool:
    return path.parent.name == "imported"


def list_logs() -> list[Path]:
    return sorted((state_folder() / "audit").glob("**/*.log"))


def read_lines(path: Path, tail: int = 0) -> Iterator[bytes]:
    """Yield the lines of a log, or of its last `tail` bytes. Omits a last line that is still being written."""
    with files.translate_errors(path, "be read"), contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        if tail:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(0, size - tail))
        yield from (line for line in file if line.endswith(b"\n"))


def read_records(tail: int = 0) -> list[AuditRecord]:
    """Return the changes of all logs, oldest first, without verifying them. `tail` limits the bytes read per log."""
    records: list[AuditRecord] = []
    for path in list_logs():
        records += parse_records(read_lines(path, tail))
    return sorted(records, key=lambda record: (record.time, record.log, record.number))


def append(records: Sequence[AuditRecord], sign: Callable[[bytes], str] | None = None) -> LogHead:
    """Append entries to this user's log, sign the last one, and return the log's new head.

    `sign` returns the signature of some bytes, or "" if it cannot sign. Without one, the entry stays unsigned.
    """
    files.ensure_state_dir()
    path = own_path()
    user = own_user()
    with files.translate_errors(path, "be written"):
        path.parent.mkdir(mode=0o700, exist_ok=True)
        with files.lock("audit", path.parent, LOCK_TIMEOUT), open(path, "a+b", opener=_open_private) as file:
            head = _read_head(file, path.stem)
            lines, head = _encode_lines(records, user, head, sign)
            file.write(lines)
            file.flush()
            os.fsync(file.fileno())  # a witness must never be ahead of the log
    return head


def _encode_lines(
    records: Sequence[AuditRecord], user: str, head: LogHead, sign: Callable[[bytes], str] | None
) -> tuple[bytes, LogHead]:
    """Return the lines that continue a log after `head`, and its new head. Only the last line is signed."""
    bodies = []
    for record in records:
        entry = replace(record, time=time.time(), user=user, log=head.log, number=head.number + 1)
        body = encode_entry(entry, head.hash)
        bodies.append(body)
        _body, digest, _signature = split_line(body)  # this also computes the entry's hash
        head = LogHead(head.log, entry.number, digest)

    signature = sign(head.statement) if sign else ""
    head = replace(head, signature=signature or UNSIGNED)
    unsigned_end = f"\t{UNSIGNED}\n".encode()
    last_end = f"\t{head.signature}\n".encode()
    lines = unsigned_end.join(bodies) + last_end  # `join` puts `unsigned_end` after each body except the last
    return lines, head


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _read_head(file: BinaryIO, log: str) -> LogHead:
    """Return the head of the log in `file`, whose name is `log`. Remove what an interrupted write left at its end."""
    size = file.seek(0, os.SEEK_END)
    # Read more and more of the end, until it has a whole line. The first of `lines` may lack its start.
    length = 4096
    while True:
        file.seek(max(0, size - length))
        *lines, partial = file.read().split(b"\n")
        if len(lines) > 1 or length >= size:
            break
        length *= 8

    if partial:
        file.truncate(size - len(partial))
    if not lines:
        return LogHead(log, number=0, hash="")

    body, digest, _signature = split_line(lines[-1])
    parsed = parse_entry(body)
    if parsed:
        record, _previous_hash = parsed
        return LogHead(log, record.number, digest)
    # The last line is damaged, so count the lines instead.
    file.seek(0)
    return LogHead(log, sum(1 for _ in file), digest)
