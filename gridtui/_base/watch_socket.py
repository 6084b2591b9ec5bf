"""The socket of the background monitor, and the short path on which `gridtui check` asks it.

Importing click alone takes longer than the monitor's answer, so this module imports almost nothing, and the monitor parses the arguments.
It declines whatever it cannot answer exactly as a direct check would; errors are therefore always reported by the usual path.
"""

from __future__ import annotations

import _socket
import marshal
import os
import sys

from . import platform

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Any

TIMEOUT = 3.0
"""Seconds of silence after which the monitor counts as hung. While it works, it sends empty frames."""


def identify(origin: Iterable[str | os.PathLike[str]]) -> str:
    """Return a short name for an inventory, from the result of `find_origin`."""
    import hashlib

    return hashlib.sha256(os.fsencode("\0".join(map(str, origin)))).hexdigest()[:16]


def get_directory() -> str:
    base = os.environ.get("XDG_STATE_HOME", "")  # as `settings.state_folder`
    return os.path.join(base if base.startswith("/") else os.path.expanduser("~/.local/state"), "gridtui", "watch")


_FORMAT = 1
"""Raise it when a class that the monitor sends gets other fields. Updating a checkout may leave this file as it is."""


def get_build() -> tuple[str, int, int, int]:
    """Identify the installed code. A monitor that was started before an upgrade must not be used."""
    return os.path.realpath(__file__), os.stat(__file__).st_ctime_ns, sys.hexversion, _FORMAT


def open_socket(name: str, listen: bool = False) -> _socket.socket:
    """Connect to a monitor of this user, or bind its socket. Raises OSError."""
    directory = get_directory()
    end = _socket.socket(_socket.AF_UNIX)
    try:
        end.settimeout(TIMEOUT)
        platform.call_with_socket_path(directory, name, end.bind if listen else end.connect)
        if not listen and platform.get_peer_user(end, os.path.join(directory, name)) != os.geteuid():
            raise PermissionError("the monitor belongs to another user")
    except OSError:
        end.close()
        raise
    return end


def encode(value: Any) -> bytes:
    data = marshal.dumps(value)
    return len(data).to_bytes(4) + data


def receive(end: _socket.socket) -> Any:
    """Return the monitor's reply: a tuple, or the reason why it declines. Raises OSError."""

    def read(size: int) -> bytearray:
        data = bytearray()
        while len(data) < size:
            part = end.recv(min(size - len(data), 1 << 20))
            if not part:
                raise ConnectionResetError
            data += part
        return data

    while (value := marshal.loads(read(int.from_bytes(read(4))))) is None:  # noqa: S302  # from this user's own process
        pass
    return value


def ask_check(args: list[str]) -> int | None:
    """Let a monitor answer this command line, print its report and return the exit status. None if no monitor answers."""
    try:
        names = os.listdir(get_directory())
        terminal = sys.stdout.isatty()
        request = encode(("check", get_build(), (args, os.getcwd(), dict(os.environ), terminal)))
    except (OSError, AttributeError):
        return None
    for name in names:
        try:
            end = open_socket(name)
            try:
                end.sendall(request)
                reply = receive(end)
            finally:
                end.close()
        except (OSError, ValueError, EOFError):
            continue
        if isinstance(reply, tuple):
            return _print_reply(*reply)
        if reply and not {"-v", "-vv", "--verbose"}.isdisjoint(args):
            sys.stderr.write(f"not using a background monitor: {reply}\n")
    return None


def _print_reply(status: int, text: str, warnings: list[str], file: str) -> int:
    unknown = 3
    for warning in warnings:
        _warn(f"{warning}\n")
    if file:
        from pathlib import Path

        from .. import errors
        from . import store

        try:
            store.write(Path(file), text.encode(), mode=0o644)
            return status
        except errors.StateError as error:
            status, text = unknown, f"UNKNOWN: {error}\n"
    data = memoryview(text.encode(sys.stdout.encoding, "backslashreplace"))
    try:
        while data:
            data = data[os.write(1, data) :]
    except BrokenPipeError:
        return unknown
    except OSError as error:
        _warn(f"cannot write to standard output: {error.strerror}; using standard error\n{text}")
    return status


def _warn(text: str) -> None:
    """Write without a buffer, so that a full disk does not change the exit status."""
    try:
        os.write(2, f"warning: {text}".encode(errors="backslashreplace"))
    except OSError:
        return
