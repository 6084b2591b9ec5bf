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

# Exit statuses of journal.sh, and of `timeout`.
_NO_SYSTEMD = 77
_NO_JOURNALCTL = 78
_TIMED_OUT = 124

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
    """Whether permission was denied."""


def journal_command(unit: str, count: int = LINES, *, sudo: bool = False) -> str:
    """Return the command that prints a unit's state and the last `count` lines of its journal.

    With `sudo`, the journal is read through `sudo -n`. Raises ProbeError for an invalid unit name.
    """
    if not _UNIT.fullmatch(unit) or unit.startswith("-"):
        raise ProbeError(f"invalid unit name `{clean(unit, limit=80)}`")

    variables = {"LINE_COUNT": min(_MAX_LINES, max(1, count)), "AS_ROOT": "sudo -n" if sudo else ""}
    command = build_command("journal.sh", variables=variables)
    # After `sh -c SCRIPT`, the word `sh` becomes $0 and the unit becomes $1.
    # Valid unit names are safe within single quotes in every shell.
    return f"{command} sh '{unit}'"


def parse_journal(unit: str, status: int | None, stdout: bytes, stderr: bytes) -> Journal:
    """Parse the exit status and the output of `journal_command`. Never raises."""
    if status == _NO_SYSTEMD:
        return Journal(unit, error="systemd is not running")
    if status == _NO_JOURNALCTL:
        return Journal(unit, error="journalctl is not installed")

    # An empty line ends the unit's properties, of which there may be none.
    if stdout.startswith(b"\n"):
        properties = b""
        entries = stdout[1:JOURNAL_LIMIT]
    else:
        properties, _, entries = stdout[:JOURNAL_LIMIT].partition(b"\n\n")

    state = {}
    for line in properties.split(b"\n"):
        if match := _FIELD.fullmatch(line):
            state[match[1].decode("ascii")] = clean(match[2], limit=200)

    lines = tuple(clean(line, limit=2000) for line in entries.split(b"\n") if line.strip() not in (b"", _EMPTY))
    if lines:
        return Journal(unit, state, lines[-_MAX_LINES:])
    if _DENIED.search(stderr):
        return Journal(unit, state, error="permission denied (needs group adm or systemd-journal)", barred=True)
    return Journal(unit, state, error=_explain_empty_journal(status, stderr))


def _explain_empty_journal(status: int | None, stderr: bytes) -> str:
    """Say why journalctl has printed no entries."""
    if status in (0, None):
        return "no journal entries"
    if status == _TIMED_OUT:
        return "journalctl timed out after 10 s"
    errors = [line for line in stderr.split(b"\n") if line.strip()]
    message = clean(errors[0], limit=300) if errors else ""
    return message or f"journalctl exited with status {status}"
