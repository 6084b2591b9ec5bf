"""A unit's state and recent journal, on demand. Formats: systemctl(1) `show`, journalctl(1) `-o short-iso`.

Any user can write to the journal, so its lines come last, where they cannot imitate other output.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field

from ...errors import ProbeError
from ...model import NOTHING, clean
from .shell import build_command

JOURNAL_LIMIT = 512 * 1024
"""Output limit in bytes."""
LINES = 300
"""Default number of lines."""

_MAX_LINES = 5000

_UNIT = re.compile(r"[A-Za-z0-9:_.@\\-]{1,250}\.[a-z]{1,16}")
_FIELD = re.compile(rb"([A-Za-z]{1,40})=(.{0,200})")
# A hint is journalctl's only sign that it omitted entries for lack of permission.
_DENIED = re.compile(rb"insufficient permissions|not seeing messages from other users|Permission denied", re.I)
_EMPTY = b"-- No entries --"


@dataclass(frozen=True, slots=True)
class Journal:
    """A unit's state and the end of its journal. Text is sanitised."""

    unit: str
    state: Mapping[str, str] = field(default_factory=lambda: NOTHING)
    """From `systemctl show`: ActiveState, Result, ExecMainStatus, ..."""
    lines: tuple[str, ...] = ()
    """Oldest first."""
    error: str = ""
    """Why there are no lines: no systemd, no permission."""
    barred: bool = False
    """Permission was denied."""


def journal_command(unit: str, count: int = LINES, *, sudo: bool = False) -> str:
    """Build the command, optionally with `sudo -n`. Raises ProbeError for an invalid unit name."""
    if not _UNIT.fullmatch(unit) or unit.startswith("-"):
        raise ProbeError(f"invalid unit name `{clean(unit, 80)}`")

    variables = {"LINE_COUNT": min(_MAX_LINES, max(1, count)), "AS_ROOT": "sudo -n" if sudo else ""}
    command = build_command("journal.sh", variables=variables)
    # Valid unit names are safe within single quotes in every shell.
    return f"{command} sh '{unit}'"


def parse_journal(unit: str, status: int | None, stdout: bytes, stderr: bytes) -> Journal:
    """Parse the command's result. Never raises."""
    if status == 77:
        return Journal(unit, error="systemd is not running")
    if status == 78:
        return Journal(unit, error="journalctl is not installed")
    head, _, tail = stdout[:JOURNAL_LIMIT].partition(b"\n\n")
    if stdout.startswith(b"\n"):
        head = b""
        tail = stdout[1:JOURNAL_LIMIT]
    state = {
        match[1].decode("ascii"): clean(match[2], 200) for match in map(_FIELD.fullmatch, head.split(b"\n")) if match
    }
    lines = tuple(clean(line, 2000) for line in tail.split(b"\n") if line.strip() and line.strip() != _EMPTY)
    if lines:
        return Journal(unit, state, lines[-_MAX_LINES:])
    message = next((clean(line, 300) for line in stderr.split(b"\n") if line.strip()), "")
    if _DENIED.search(stderr):
        return Journal(unit, state, error="permission denied (needs group adm or systemd-journal)", barred=True)
    if status == 124:
        return Journal(unit, state, error="journalctl timed out after 10 s")
    if status not in (0, None):
        return Journal(unit, state, error=message or f"journalctl exited with status {status}")
    return Journal(unit, state, error="no journal entries")
