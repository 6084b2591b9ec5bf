"""Pass one request to the watcher's socket, and copy the reply to standard output.

This runs on the watcher's machine, under the client's login. A command works with every kind of SSH connection, and
also where sshd forwards no sockets. The client sends this file's text, followed by a call of `relay`. So it uses only
the standard library of Python 3.6.

The output begins with one line of JSON, which has:

- `owner`: the login that runs the watcher, or null if none runs.
- `is_trusted`: whether the request was sent. Any login can open a socket of that name while it is free.
- `offset`: the seconds by which this machine's clock is ahead of the client's.
"""

import contextlib
import json
import os
import pwd
import signal
import socket
import struct
import sys
import time

MIN_OFFSET = 5.0
"""Seconds. A smaller difference between the clocks may be the time that the request took to get here."""
POLL_INTERVAL = 0.2
"""Seconds between the attempts to connect."""


def build_address(node: str, owner: "int | None") -> str:
    """Return the address of a watcher's socket. `owner` is the user id for a watcher that is not shared with a group.

    It is in Linux's abstract namespace, see unix(7). That needs no directory that all logins can enter, works in the
    sandbox of a service and on a full disk, and is free again when the watcher is killed.
    """
    audience = "team" if owner is None else owner
    return f"\0gridtui-watcher/{audience}/{node}"[:100]


def get_peer(end: socket.socket) -> int:
    """Return the user id of the process at the other end of a socket."""
    layout = "iII"  # struct ucred
    credentials = end.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize(layout))
    _pid, user, _group = struct.unpack(layout, credentials)
    return int(user)


def name_user(user: int) -> str:
    try:
        return pwd.getpwuid(user).pw_name
    except KeyError:
        return str(user)


def list_groups(user: int) -> "set[int]":
    """Return the ids of the groups that a user belongs to now, whichever its running processes have."""
    try:
        entry = pwd.getpwuid(user)
    except KeyError:
        return set()
    return set(os.getgrouplist(entry.pw_name, entry.pw_gid))


def is_trusted(owner: int) -> bool:
    """Whether a watcher of this user can be ours: the user is root, our own, or has a group in common with us."""
    return owner in (0, os.geteuid()) or bool(list_groups(owner) & list_groups(os.geteuid()))


def connect(node: str) -> "socket.socket | None":
    """Connect to the team's watcher, or else to this login's own. One that is not trusted is the last choice."""
    ends = []
    for owner in (None, os.geteuid()):
        end = socket.socket(socket.AF_UNIX)
        try:
            end.connect(build_address(node, owner))
        except OSError:
            end.close()
            continue
        if is_trusted(get_peer(end)):
            return end
        ends.append(end)
    return ends[0] if ends else None


def report(**fields: object) -> None:
    sys.stdout.buffer.write(json.dumps(fields).encode() + b"\n")


def relay(node: str, request: str, sent_at: float, patience: float, timeout: int) -> None:
    """Send `request`, which is JSON, and copy the reply.

    `sent_at` is the client's time. Waits `patience` seconds for a watcher to start, and gives up after `timeout`.
    """
    signal.alarm(timeout)  # a watcher that hangs must not collect relays
    offset = time.time() - sent_at
    offset = round(offset) if abs(offset) >= MIN_OFFSET else 0

    deadline = time.monotonic() + patience
    end = connect(node)
    while end is None and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL)
        end = connect(node)
    if end is None:
        report(owner=None)
        return

    owner = get_peer(end)
    may_send = is_trusted(owner)
    report(owner=name_user(owner), is_trusted=may_send, offset=offset)
    with contextlib.suppress(OSError):  # a watcher that refuses this login replies without reading
        if may_send:
            end.sendall(f"{request}\n{offset}\n".encode())
        else:
            end.shutdown(socket.SHUT_WR)
    with contextlib.suppress(OSError):  # the client notices a reply that is incomplete
        for chunk in iter(lambda: end.recv(1 << 16), b""):
            sys.stdout.buffer.write(chunk)
