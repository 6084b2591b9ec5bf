"""A node's processes, on demand. Format: proc(5), /proc/PID/stat and /proc/PID/cmdline.

All processes are read twice to compute current CPU usage. `ps` is avoided: it differs in busybox and reads more than needed.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field

from ...errors import ProbeError
from ...model import clean
from .shell import build_command

TOP_LIMIT = 32 << 20
"""Output limit in bytes: half for the readings, half for command lines."""

MAX_PROCESSES = 65536
MAX_COMMAND = 4096
"""Bytes of a command line."""
_MAX_PARTS = 1024
"""Lines of a command line; in busybox, each argument is a line."""

# pid (comm) state ppid pgrp session tty tpgid flags minflt cminflt majflt cmajflt utime stime cutime cstime priority nice threads 0 starttime vsize rss
_STAT = re.compile(
    rb"^(\d{1,10}) \((.{0,64}?)\) ([A-Za-z]) (\d{1,10})(?: -?\d{1,20}){9} (\d{1,15}) (\d{1,15}) -?\d{1,15} -?\d{1,15} -?\d{1,6} (-?\d{1,4})"
    rb" (\d{1,7}) -?\d{1,15} (\d{1,20}) \d{1,20} (-?\d{1,16})$",
    re.M,
)
_OWNER = re.compile(rb"^(\S{1,64}) /proc/(\d{1,10})$", re.M)
_COMMAND = re.compile(rb"^(\d{1,10})/cmdline:(.*)$", re.M)
_UPTIME = re.compile(rb"(\d{1,11}\.\d\d) ")
_PAGE = re.compile(rb"\s*(\d{4,7})\s*")
_LOGIN = re.compile(rb"\s*([0-9a-f-]{36})?\s+(\d{1,10}) (\S{1,64})\s*")
_TICK = 0.01


@dataclass(frozen=True, slots=True)
class Process:
    """One process."""

    pid: int
    name: str
    """The kernel's `comm`: at most 15 bytes, except for kernel threads."""
    user: str
    state: str
    """R running, S sleeping, D waiting for I/O, Z zombie, ... (proc(5))."""
    cpu: float
    """Per cent of one CPU, as `top` counts: four busy threads make 400."""
    memory: int
    """Resident, in bytes."""
    seconds: float
    """CPU time since it started."""
    threads: int
    nice: int
    parent: int
    started: int = 0
    """Start time in clock ticks since boot. With `boot` and `pid` it identifies the process uniquely."""
    boot: str = ""
    """The node's boot id; '' if unknown."""
    ours: bool = False
    """Whether the login user may signal it, as its owner or as root."""
    command: str = field(default="", repr=False)
    """The command line; '' for kernel threads and if unreadable. It may contain secrets: never store or log it."""


def top_command(pause: float = 0.5) -> str:
    """Build a command that takes two readings `pause` seconds apart (1 s if `sleep` has no fractions)."""
    seconds = min(10.0, max(0.1, pause))
    variables = {
        "PAUSE": f"{seconds:g}",
        "MAX_PARTS": _MAX_PARTS,
        "MAX_LINE": MAX_COMMAND + 32,  # with room for `PID/cmdline:`
        "MAX_COMMANDS": TOP_LIMIT // 2,
    }
    return build_command("top.sh", variables=variables)


def parse_top(text: bytes, count: int = 20) -> tuple[Process, ...]:
    """Return the top `count` processes by CPU, then memory. Raises ProbeError for incomplete output."""
    parts: dict[bytes, list[bytes]] = {}
    name = b""
    for piece in re.split(
        rb"^(@uptime|@stat|@login|@page|@owners|@self|@commands|@end)\n", text[:TOP_LIMIT], flags=re.M
    ):
        if piece[:1] == b"@" and b"\n" not in piece:
            name = piece
            parts.setdefault(name, [])
        elif name:
            parts[name].append(piece)
    stats = parts.get(b"@stat", [])
    ups = parts.get(b"@uptime", [])
    if len(stats) != 2 or len(ups) != 2 or b"@end" not in parts:
        raise ProbeError("incomplete process list")
    if stats[1].count(b"\n") > MAX_PROCESSES:
        raise ProbeError(f"cannot list more than {MAX_PROCESSES:,} processes")
    times = [_UPTIME.match(up) for up in ups]
    if times[0] is None or times[1] is None:
        raise ProbeError("malformed process list")
    seconds = float(times[1][1]) - float(times[0][1])
    page = next((int(match[1]) for piece in parts.get(b"@page", []) if (match := _PAGE.fullmatch(piece))), 4096)
    login = next((match for piece in parts.get(b"@login", []) if (match := _LOGIN.fullmatch(piece))), None)
    boot, root, login_user = (login[1] or b"", login[2] == b"0", login[3]) if login else (b"", False, b"")
    owners = {pid: user for user, pid in _rows(_OWNER, parts.get(b"@owners", []))}
    before = {(row[0], row[8]): int(row[4]) + int(row[5]) for row in _rows(_STAT, stats[:1])}
    commands: dict[bytes, list[bytes]] = {}
    for pid, line in _rows(_COMMAND, parts.get(b"@commands", [])):
        commands.setdefault(pid, []).append(line)
    reader = b"".join(parts.get(b"@self", [])).strip()
    ranked = []
    for pid, comm, state, parent, user_time, system_time, nice, threads, start, rss in _rows(_STAT, stats[1:]):
        if reader in (pid, parent):  # this query would match many searches
            continue
        spent = int(user_time) + int(system_time)
        old = before.get((pid, start), 0)  # a new process used all its time in this interval
        share = 100.0 * max(0, spent - old) * _TICK / seconds if seconds > 0 else 0.0
        ranked.append((share, max(0, int(rss)) * page, pid, comm, state, parent, spent, nice, threads, start))
    ranked.sort(key=lambda row: row[:2], reverse=True)
    return tuple(
        Process(
            int(pid),
            clean(comm, 64),
            clean(owners.get(pid, b""), 64),
            clean(state, 1),
            share,
            memory,
            spent * _TICK,
            int(threads),
            int(nice),
            int(parent),
            int(start),
            boot.decode("ascii"),
            root or (bool(login_user) and owners.get(pid) == login_user),
            _join_command(commands.get(pid, [])),
        )
        for share, memory, pid, comm, state, parent, spent, nice, threads, start in ranked[: max(0, count)]
    )


def _rows(pattern: re.Pattern[bytes], pieces: list[bytes]) -> Iterator[tuple[bytes, ...]]:
    """Like `findall`, but lets other threads run between matches."""
    return (match.groups() for piece in pieces for match in pattern.finditer(piece))


def _join_command(lines: list[bytes]) -> str:
    command = b" ".join(lines).strip()
    return clean(command[:MAX_COMMAND]) + ("…" if len(command) > MAX_COMMAND or len(lines) >= _MAX_PARTS else "")
