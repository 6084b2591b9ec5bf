"""Logged-in users and their idle time. Formats: who(1), logind's files in /run/systemd/sessions, stat(1).

Sessions come from `who`. On a node without the file utmp (Debian 13), they also come from those sessions of logind that
have a terminal or a display. The last resort is the owners of pseudo-terminals. As in `w`, idle time is the time since
the terminal was last read.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from ...model import Unsupported, clean
from .frame import Tier
from .probe import Probe, lines

MAX_SESSIONS = 512

# The user, the terminal, and the rest of a line such as `ann pts/0 2026-01-02 09:30 (192.0.2.4)`.
# A `who` that asks logind puts the service first: `sshd pts/0`, or only `sshd` for a connection without a terminal.
# A name from a directory may have spaces, as in `jane doe`. So only padding or a usual name shows what is a service.
_WHO = re.compile(
    rb"(\S{1,64}(?: \S{1,64}){0,4}?)"
    rb"(?: {2,}[a-z-]{1,32} | (?:sshd|login|remote|sudo|su|cockpit|lightdm|sddm|gdm-[a-z]{1,32}) | +)"
    rb"((?:pts/|tty|hvc|console|:|ttyS)\S{0,30})(?: |$)(.*)"
)
_HOST = re.compile(rb"\(([^()]{1,128})\) *$")
_FIELD = re.compile(rb"/run/systemd/sessions/(\w{1,32}):(USER|TTY|TYPE|CLASS|REMOTE_HOST|STATE)=(.*)")
# When a terminal was last read, the uid of its owner, and its name.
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


class _Login(NamedTuple):
    """A login as `who` or logind reports it. The text is not sanitised yet."""

    user: bytes
    terminal: bytes
    host: bytes


def parse(who: bytes, sessions: bytes, terminals: bytes) -> tuple[LoginSession, ...] | Unsupported:
    """Parse the three sections that users.sh prints.

    `who` is a line `utmp yes` or `utmp no`, and the output of who(1). `sessions` has lines of logind's files.
    `terminals` is a line `now SECONDS`, and a line for each terminal.
    """
    head, _, who_output = who.partition(b"\n")
    if head not in (b"utmp yes", b"utmp no"):
        return Unsupported("sessions not reported")
    idle_times, owners = _parse_terminals(terminals)

    # Keep one login per user and terminal. A `who` that asks logind guesses the terminal by time, and can give the same
    # one to several connections.
    reported = [*_parse_who(who_output), *_parse_logind(sessions)]
    by_terminal = {(login.user, login.terminal): login for login in reported}
    logins = list(by_terminal.values())[:MAX_SESSIONS]

    has_records = head == b"utmp yes" or bool(sessions.strip())
    if not logins and not has_records:  # neither utmp nor logind can tell whether somebody is logged in
        logins = _guess_logins(owners)
    return tuple(
        LoginSession(clean(user, limit=64), clean(terminal, limit=32), clean(host, limit=128), idle_times.get(terminal))
        for user, terminal, host in logins
    )


def _parse_terminals(text: bytes) -> tuple[dict[bytes, float], dict[bytes, bytes]]:
    """Return the idle seconds, and the uid of the owner, both by the name of the terminal.

    `text` is a line `now SECONDS`, and lines of `_TTY`. Without the first line, there are no idle times.
    """
    now = _NOW.match(text)
    idle_times = {}
    owners = {}
    for line in lines(text, limit=4 * MAX_SESSIONS):
        if match := _TTY.fullmatch(line):
            last_read, uid, terminal = match.groups()
            owners[terminal] = uid
            if now is not None:
                idle_times[terminal] = max(0.0, float(int(now[1]) - int(last_read)))
    return idle_times, owners


def _parse_who(text: bytes) -> list[_Login]:
    """Return the logins with a terminal or a display in the output of who(1)."""
    logins = []
    for line in lines(text, limit=MAX_SESSIONS):
        if match := _WHO.match(line):
            user, terminal, rest = match.groups()
            host = _HOST.search(rest)
            logins.append(_Login(user, terminal, host[1] if host else b""))
    return logins


def _parse_logind(text: bytes) -> list[_Login]:
    """Return the open sessions of people that have a terminal or a display, from lines `PATH:NAME=VALUE`."""
    sessions: dict[bytes, dict[bytes, bytes]] = {}
    for line in lines(text, limit=8 * MAX_SESSIONS):
        if match := _FIELD.fullmatch(line):
            session_id, name, value = match.groups()
            sessions.setdefault(session_id, {})[name] = value

    logins = []
    for session in list(sessions.values())[:MAX_SESSIONS]:
        # Other classes are, for example, the `greeter` of a login screen.
        is_person = b"USER" in session and session.get(b"CLASS", b"user").startswith(b"user")
        is_open = session.get(b"STATE") != b"closing"
        has_display = session.get(b"TYPE") in (b"x11", b"wayland", b"mir")
        terminal = session.get(b"TTY", b"")
        if is_person and is_open and (has_display or terminal):
            logins.append(_Login(session[b"USER"], terminal, session.get(b"REMOTE_HOST", b"")))
    return logins


def _guess_logins(owners: dict[bytes, bytes]) -> list[_Login]:
    """Count each pseudo-terminal as a login of its owner. `owners` has the uid for each terminal."""
    logins = []
    for terminal, uid in list(owners.items())[:MAX_SESSIONS]:
        if terminal.startswith(b"pts/") and terminal != b"pts/ptmx":  # that device only creates terminals
            logins.append(_Login(b"uid " + uid, terminal, b""))
    return logins


def metrics(value: tuple[LoginSession, ...]) -> Mapping[str, float]:
    out = {"users": float(len(value))}
    idle = [session.idle for session in value if session.idle is not None]
    if idle:
        out["users.idle"] = min(idle)
    return out


PROBE = Probe("users", Tier.SLOW, parse, metrics, sections=("users.who", "users.sessions", "users.terminals"))
