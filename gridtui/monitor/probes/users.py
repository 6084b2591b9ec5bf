"""Logged-in users and their idle time. Formats: who(1), logind's files in /run/systemd/sessions, stat(1).

Sessions come from `who` and, without utmp (Debian 13), from logind sessions with a terminal or display. The last resort is the owners of
pseudo-terminals. As in `w`, idle time is the time since the terminal was last read.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from ...model import Unsupported, clean
from .frame import Tier
from .probe import Probe, lines

MAX_SESSIONS = 512

# A `who` that asks logind puts the service first: `sshd pts/0`, or only `sshd` for a connection without a terminal.
_WHO = re.compile(rb"(\S{1,64}) +(?:[a-z-]{1,32} )??((?:pts/|tty|hvc|console|:|ttyS)\S{0,30})(?: |$)(.*)")
_HOST = re.compile(rb"\(([^()]{1,128})\) *$")
_FIELD = re.compile(rb"/run/systemd/sessions/(\w{1,32}):(USER|TTY|TYPE|CLASS|REMOTE_HOST|STATE)=(.*)")
_TTY = re.compile(rb"(\d{1,11}) (\d{1,10}) /dev/(\S{1,32})")
_NOW = re.compile(rb"now (\d{1,11})(?:\.\d{1,9})?")


@dataclass(frozen=True, slots=True)
class LoginSession:
    """One login."""

    user: str
    terminal: str
    host: str
    """Remote host; '' for the console or if unknown."""
    idle: float | None
    """Seconds since the terminal was last read; None without a terminal."""


def parse(who: bytes, sessions: bytes, terminals: bytes) -> tuple[LoginSession, ...] | Unsupported:
    """Parse `utmp yes|no` plus `who` output, logind's fields, and `now SECONDS` plus the access times of terminals."""
    head, _, rest = who.partition(b"\n")
    if head not in (b"utmp yes", b"utmp no"):
        return Unsupported("sessions not reported")
    now = _NOW.match(terminals)
    idle: dict[bytes, float] = {}
    owner: dict[bytes, str] = {}
    for line in lines(terminals, 4 * MAX_SESSIONS):
        if match := _TTY.fullmatch(line):
            if now is not None:
                idle[match[3]] = max(0.0, float(int(now[1]) - int(match[1])))
            owner[match[3]] = match[2].decode("ascii")
    # Deduplicate by terminal: a logind-based `who` guesses it by time and can assign it to several connections.
    login_sessions = {entry[:2]: _session(*entry, idle) for entry in (*_who(rest), *_logind(sessions))}
    if login_sessions or head == b"utmp yes" or sessions.strip():
        return tuple(login_sessions.values())[:MAX_SESSIONS]
    return tuple(
        _session(f"uid {uid}".encode(), name, b"", idle)
        for name, uid in list(owner.items())[:MAX_SESSIONS]
        if name.startswith(b"pts/") and name != b"pts/ptmx"
    )


def _session(user: bytes, terminal: bytes, host: bytes, idle: Mapping[bytes, float]) -> LoginSession:
    return LoginSession(clean(user, 64), clean(terminal, 32), clean(host, 128), idle.get(terminal))


def _who(text: bytes) -> list[tuple[bytes, bytes, bytes]]:
    sessions = []
    for line in lines(text, MAX_SESSIONS):
        if match := _WHO.match(line):
            host = _HOST.search(match[3])
            sessions.append((match[1], match[2], host[1] if host else b""))
    return sessions


def _logind(text: bytes) -> list[tuple[bytes, bytes, bytes]]:
    fields: dict[bytes, dict[bytes, bytes]] = {}
    for line in lines(text, 8 * MAX_SESSIONS):
        if match := _FIELD.fullmatch(line):
            fields.setdefault(match[1], {})[match[2]] = match[3]
    sessions = []
    for session in list(fields.values())[:MAX_SESSIONS]:
        screen = session.get(b"TYPE") in (b"x11", b"wayland", b"mir")
        is_user = session.get(b"CLASS", b"user").startswith(b"user") and session.get(b"STATE") != b"closing"
        if is_user and b"USER" in session and (screen or session.get(b"TTY")):
            sessions.append((session[b"USER"], session.get(b"TTY", b""), session.get(b"REMOTE_HOST", b"")))
    return sessions


def metrics(value: tuple[LoginSession, ...]) -> Mapping[str, float]:
    out = {"users": float(len(value))}
    idle = [session.idle for session in value if session.idle is not None]
    if idle:
        out["users.idle"] = min(idle)
    return out


PROBE = Probe("users", Tier.SLOW, parse, metrics, sections=("users.who", "users.sessions", "users.terminals"))
