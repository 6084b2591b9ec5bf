"""The journal of a simulated node as lines of text, for `journalctl` and for the page of a failed unit."""

from __future__ import annotations

import time
from itertools import islice

from .logs import HISTORY, PRIORITIES, SimJournal
from .machine import Machine
from .population import SimFault
from .services import find_last_backup, get_units

_BACKUP = "backup.service"
_ALL_PRIORITIES = PRIORITIES.index("debug")
_UNIT_LINES = 300
# The journal of one night's failed backup.
_STEPS = (
    "Starting backup.service - Nightly backup of /srv to the storage node...",
    "backup[{pid}]: scanning for changes since the last run",
    "backup[{pid}]: {files} files, {size} GB to send",
    "backup[{pid}]: store01: connection reset by peer; trying again in 30 s",
    "backup[{pid}]: store01: connection reset by peer; trying again in 60 s",
    "backup[{pid}]: store01: connection reset by peer; giving up",
    "backup.service: Main process exited, code=exited, status=4/NOPERMISSION",
    "backup.service: Failed with result 'exit-code'.",
    "Failed to start backup.service - Nightly backup of /srv to the storage node.",
)
_SECONDS_PER_STEP = 19
_DAY = 86400


def describe_unit(name: str, machine: Machine) -> str:
    """Imitate the output of `probes.journal_command`: a unit's state, an empty line, and the end of its journal."""
    unit = get_units(machine).get(name)
    if unit is None:
        state = "ActiveState=inactive\nResult=success\n"
    elif unit.state == "failed":
        failed_at = find_last_backup(machine) + _SECONDS_PER_STEP * len(_STEPS)
        since = time.strftime("%a %Y-%m-%d %H:%M:%S UTC", time.gmtime(failed_at))
        state = (
            "ActiveState=failed\nSubState=failed\nResult=exit-code\nExecMainCode=1\nExecMainStatus=4\nNRestarts=0\n"
            f"StateChangeTimestamp={since}\n"
        )
    else:
        state = f"ActiveState={unit.state}\nResult=success\n"
    return f"{state}\n{read_journal(machine, name, _UNIT_LINES)}"


def read_journal(machine: Machine, unit: str, count: int, max_priority: int = _ALL_PRIORITIES) -> str:
    """Return the last `count` lines of the units that match the pattern `unit`, as `journalctl` prints them."""
    journal = SimJournal(machine)
    units = journal.match_units([unit])
    if units == {"backup"}:
        lines = _list_backups(machine)[-count:]
    else:
        now = int(time.time())
        newest_first = journal.read(range(now, now - HISTORY, -1), units, max_priority)
        entries = list(islice(newest_first, count))
        lines = [
            _format_line(machine, entry.microseconds / 1e6, f"{entry.unit}: {entry.text}")
            for entry in reversed(entries)
        ]
    return "".join(lines) or "-- No entries --\n"


def _format_line(machine: Machine, when: float, message: str) -> str:
    stamp = time.strftime("%Y-%m-%dT%H:%M:%S+0000", time.gmtime(when))
    return f"{stamp} {machine.profile.name} {message}\n"


def _list_backups(machine: Machine) -> list[str]:
    """Return the lines of the last seven nights if the backup has failed, and one line if the user has started it."""
    lines = []
    if SimFault.UNIT in machine.profile.faults:
        for nights_ago in range(6, -1, -1):
            lines += _list_failed_backup(machine, nights_ago)
    unit = get_units(machine)[_BACKUP]
    if unit.state == "active":
        lines.append(_format_line(machine, unit.since, f"systemd[1]: Started {_BACKUP} - {unit.description}."))
    return lines


def _list_failed_backup(machine: Machine, nights_ago: int) -> list[str]:
    """Return the lines of one night. Its process id, file count and size only have to differ from the other nights."""
    start = find_last_backup(machine) - _DAY * nights_ago
    pid = 31000 - nights_ago * 2711
    lines = []
    for index, step in enumerate(_STEPS):
        sender = "" if step.startswith("backup[") else "systemd[1]: "
        message = step.format(pid=pid, files=41_200 + 37 * nights_ago, size=12 + nights_ago)
        lines.append(_format_line(machine, start + _SECONDS_PER_STEP * index, sender + message))
    return lines
