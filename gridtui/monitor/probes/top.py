"""A node's processes, on demand. Format: proc(5), /proc/PID/stat and /proc/PID/cmdline.

top.sh reads all processes twice, so that we can compute their current CPU usage. It avoids `ps`, which differs in
busybox and reads more than we need.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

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

# pid (comm) state ppid pgrp session tty tpgid flags minflt cminflt majflt cmajflt utime stime cutime cstime priority
# nice threads 0 starttime vsize rss. Times are in clock ticks.
_STAT = re.compile(
    rb"^(?P<pid>\d{1,10}) \((?P<name>.{0,64}?)\) (?P<state>[A-Za-z]) (?P<parent>\d{1,10})(?: -?\d{1,20}){9}"
    rb" (?P<user_time>\d{1,15}) (?P<system_time>\d{1,15}) -?\d{1,15} -?\d{1,15} -?\d{1,6} (?P<nice>-?\d{1,4})"
    rb" (?P<threads>\d{1,7}) -?\d{1,15} (?P<started>\d{1,20}) \d{1,20} (?P<pages>-?\d{1,16})$",
    re.M,
)
_MARKER = re.compile(rb"^(@uptime|@stat|@login|@page|@owners|@self|@commands|@end)\n", re.M)
# Such as `ann /proc/1234`.
_OWNER = re.compile(rb"^(\S.{0,255}) /proc/(\d{1,10})$", re.M)
# Such as `1234/cmdline:python train.py`. One process can have several such lines.
_COMMAND = re.compile(rb"^(\d{1,10})/cmdline:(.*)$", re.M)
_UPTIME = re.compile(rb"(\d{1,11}\.\d\d) ")
_PAGE = re.compile(rb"\s*(\d{4,7})\s*")
_LOGIN = re.compile(rb"\s*(?P<boot>[0-9a-f-]{36})?\s+(?P<uid>\d{1,10}) (?P<user>\S.{0,255})\s*")
_TICK = 0.01  # seconds

Sections = dict[bytes, list[bytes]]
"""The texts that follow each marker, such as `@stat`. A marker can occur more than once."""
Usage = tuple[float, int, re.Match[bytes]]
"""What a process uses: percent of one CPU, and bytes. The third item is its match of `_STAT`."""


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


class _Login(NamedTuple):
    """The node's boot id, and the user who has asked. The texts are empty if they are unknown."""

    boot: str = ""
    user: bytes = b""
    is_root: bool = False


def top_command(pause: float = 0.5) -> str:
    """Build a command that takes two readings `pause` seconds apart (1 s if `sleep` has no fractions)."""
    seconds = min(10.0, max(0.1, pause))
    variables = {
        "PAUSE": f"{seconds:g}",
        "MAX_PARTS": _MAX_PARTS,
        "MAX_LINE": MAX_COMMAND + 32,  # with room for `PID/cmdline:`
        "MAX_COMMANDS": TOP_LIMIT // 2,  # the bytes of all command lines together
    }
    return build_command("top.sh", variables=variables)


def parse_top(text: bytes, count: int = 20) -> tuple[Process, ...]:
    """Return the top `count` processes by CPU, then memory. Raises ProbeError for incomplete output."""
    sections = _split_sections(text[:TOP_LIMIT])
    usages = _measure_usage(sections)
    usages.sort(key=lambda usage: usage[:2], reverse=True)  # by CPU, then memory

    login = _parse_login(sections)
    owners = {pid: user for user, pid in _find_rows(_OWNER, sections.get(b"@owners", []))}
    command_lines: dict[bytes, list[bytes]] = {}
    for pid, line in _find_rows(_COMMAND, sections.get(b"@commands", [])):
        command_lines.setdefault(pid, []).append(line)

    processes = []
    for cpu, memory, stat in usages[: max(0, count)]:
        pid, name, state, parent, user_time, system_time, nice, threads, started, _ = stat.groups()
        process = Process(
            pid=int(pid),
            name=clean(name, limit=64),
            user=clean(owners.get(pid, b""), limit=64),
            state=state.decode("ascii"),
            cpu=cpu,
            memory=memory,
            seconds=(int(user_time) + int(system_time)) * _TICK,
            threads=int(threads),
            nice=int(nice),
            parent=int(parent),
            started=int(started),
            boot=login.boot,
            ours=login.is_root or owners.get(pid) == login.user,
            command=_join_command(command_lines.get(pid, [])),
        )
        processes.append(process)
    return tuple(processes)


def _split_sections(text: bytes) -> Sections:
    """Split the output of top.sh at its markers."""
    sections: Sections = {}
    marker = b""
    # The pieces are markers and the texts between them, in turn. A text may begin with `@` too, but it has a newline.
    for piece in _MARKER.split(text):
        is_marker = piece.startswith(b"@") and b"\n" not in piece
        if is_marker:
            marker = piece
            sections.setdefault(marker, [])
        elif marker:
            sections[marker].append(piece)
    return sections


def _measure_usage(sections: Sections) -> list[Usage]:
    """Compare the two readings, and return the usage of each process. Raises ProbeError if they are incomplete."""
    readings = sections.get(b"@stat", [])
    uptimes = sections.get(b"@uptime", [])
    if len(readings) != 2 or len(uptimes) != 2 or b"@end" not in sections:
        raise ProbeError("incomplete process list")
    first_reading, second_reading = readings
    if second_reading.count(b"\n") > MAX_PROCESSES:
        raise ProbeError(f"cannot list more than {MAX_PROCESSES:,} processes")

    seconds = _parse_uptime(uptimes[1]) - _parse_uptime(uptimes[0])
    page_size = _parse_page_size(sections)
    own_pid = b"".join(sections.get(b"@self", [])).strip()

    # A PID can be used again, so the start time is part of the key.
    ticks_before = {}
    for stat in _STAT.finditer(first_reading):
        ticks_before[stat["pid"], stat["started"]] = int(stat["user_time"]) + int(stat["system_time"])

    usages = []
    for stat in _STAT.finditer(second_reading):
        pid, _, _, parent, user_time, system_time, _, _, started, pages = stat.groups()
        # Leave out top.sh and its children. Its command line has the whole script, which would match many of the
        # user's searches.
        if own_pid in (pid, parent):
            continue
        # A new process has used all its time since the first reading.
        ticks = max(0, int(user_time) + int(system_time) - ticks_before.get((pid, started), 0))
        cpu = 100.0 * ticks * _TICK / seconds if seconds > 0 else 0.0
        memory = max(0, int(pages)) * page_size
        usages.append((cpu, memory, stat))
    return usages


def _parse_uptime(text: bytes) -> float:
    """Return the seconds in /proc/uptime. Raises ProbeError if it is malformed."""
    match = _UPTIME.match(text)
    if match is None:
        raise ProbeError("malformed process list")
    return float(match[1])


def _parse_page_size(sections: Sections) -> int:
    """Return the bytes of a memory page on the node, or the usual size if it has not told us."""
    for text in sections.get(b"@page", []):
        if match := _PAGE.fullmatch(text):
            return int(match[1])
    return 4096


def _parse_login(sections: Sections) -> _Login:
    """Parse the section `@login`: the boot id, and a line `UID NAME`."""
    for text in sections.get(b"@login", []):
        if match := _LOGIN.fullmatch(text):
            boot = match["boot"] or b""
            return _Login(boot.decode("ascii"), match["user"], is_root=match["uid"] == b"0")
    return _Login()


def _find_rows(pattern: re.Pattern[bytes], texts: list[bytes]) -> Iterator[tuple[bytes, ...]]:
    """Yield the groups of each match in the texts. Unlike `findall`, this lets other threads run between matches."""
    for text in texts:
        for match in pattern.finditer(text):
            yield match.groups()


def _join_command(lines: list[bytes]) -> str:
    """Join the lines of a command line into sanitised text, which ends in `…` if it was cut."""
    command = b" ".join(lines).strip()
    text = clean(command[:MAX_COMMAND])
    is_cut = len(command) > MAX_COMMAND or len(lines) >= _MAX_PARTS
    return text + "…" if is_cut else text
