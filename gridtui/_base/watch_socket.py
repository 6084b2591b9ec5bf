"""The socket of the background monitor (`gridtui watch`), and the short path on which `gridtui check` asks it.

Importing click alone takes longer than the monitor's answer, so this module imports almost nothing, and the monitor
parses the arguments. The monitor declines whatever it cannot answer exactly as a direct check would; errors are
therefore always reported by the usual path.

Each message is a "frame": a length of 4 bytes, and then one value in the format of `marshal`.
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
"""Seconds of silence after which the monitor counts as hung. While it works, it sends frames with None."""
_LENGTH_BYTES = 4
_MAX_CHUNK = 1 << 20
_EXIT_UNKNOWN = 3
"""The exit status of a check whose result is unknown."""


def identify(origin: Iterable[str | os.PathLike[str]]) -> str:
    """Return a short name for an inventory.

    `origin` has the paths that identify it (`inventory.identity.find_origin`).
    """
    import hashlib

    text = "\0".join(map(str, origin))
    return hashlib.sha256(os.fsencode(text)).hexdigest()[:16]


def get_directory() -> str:
    """Return the directory with the sockets of this user's monitors, one for each inventory."""
    base = os.environ.get("XDG_STATE_HOME", "")  # as in `settings.state_folder`, which is too slow to import
    if not base.startswith("/"):
        base = os.path.expanduser("~/.local/state")
    return os.path.join(base, "gridtui", "watch")


_FORMAT = 1
"""The version of the messages. Increase it when a class that the monitor sends gets other fields.

The time of this file is not enough for `get_build`, because updating a checkout may leave this file as it is.
"""


def get_build() -> tuple[str, int, int, int]:
    """Identify the installed code. A monitor that was started before an upgrade must not be used."""
    return os.path.realpath(__file__), os.stat(__file__).st_ctime_ns, sys.hexversion, _FORMAT


def open_socket(name: str, listen: bool = False) -> _socket.socket:
    """Connect to the socket `name` of one of this user's monitors. Raises OSError.

    With `listen`, which is for the monitor itself, bind that socket instead.
    """
    directory = get_directory()
    end = _socket.socket(_socket.AF_UNIX)
    try:
        end.settimeout(TIMEOUT)
        # `call_with_socket_path` calls the method with the socket's path, or with a short alias if that is too long.
        if listen:
            platform.call_with_socket_path(directory, name, end.bind)
        else:
            platform.call_with_socket_path(directory, name, end.connect)
            if platform.get_peer_user(end, os.path.join(directory, name)) != os.geteuid():
                raise PermissionError("the monitor belongs to another user")
    except OSError:
        end.close()
        raise
    return end


def encode(value: Any) -> bytes:
    """Return the frame for a value."""
    data = marshal.dumps(value)
    return len(data).to_bytes(_LENGTH_BYTES) + data


def receive(end: _socket.socket) -> Any:
    """Wait for the monitor's reply, and return it. Raises OSError.

    A tuple is the answer to the request. A string is the reason why the monitor declines, and may be empty.
    """
    while True:
        length = int.from_bytes(_read_exactly(end, _LENGTH_BYTES))
        value = marshal.loads(_read_exactly(end, length))  # noqa: S302  # from this user's own process
        if value is not None:  # None only shows that the monitor is still working
            return value


def _read_exactly(end: _socket.socket, size: int) -> bytearray:
    """Read `size` bytes. Raises OSError, also if the connection ends before that."""
    data = bytearray()
    while len(data) < size:
        part = end.recv(min(size - len(data), _MAX_CHUNK))
        if not part:
            raise ConnectionResetError
        data += part
    return data


def ask_check(args: list[str]) -> int | None:
    """Let a monitor answer this command line, print its report and return the exit status.

    The result is None if no monitor answers.
    """
    try:
        names = os.listdir(get_directory())
        is_terminal = sys.stdout.isatty()
        invocation = (args, os.getcwd(), dict(os.environ), is_terminal)
        request = encode(("check", get_build(), invocation))
    except OSError, AttributeError:  # AttributeError: there is no standard output
        return None

    is_verbose = "-v" in args or "-vv" in args or "--verbose" in args
    # Each socket belongs to the monitor of one inventory. Ask them in turn, until one accepts.
    for name in names:
        try:
            reply = _ask_monitor(name, request)
        except OSError, ValueError, EOFError:  # the monitor is gone or hangs, or its reply is invalid
            continue
        if isinstance(reply, tuple):
            return _print_reply(*reply)  # the exit status, the report, the warnings and the file of --output
        if reply and is_verbose:  # the monitor has declined, and this text says why
            sys.stderr.write(f"not using a background monitor: {reply}\n")
    return None


def _ask_monitor(name: str, request: bytes) -> Any:
    """Send a frame to the monitor with this socket name, and return its reply."""
    end = open_socket(name)
    try:
        end.sendall(request)
        return receive(end)
    finally:
        end.close()


def _print_reply(status: int, text: str, warnings: list[str], file: str) -> int:
    """Print the warnings and the report `text`, or write the report to `file` if that is not empty.

    Return the check's exit status `status`. It becomes UNKNOWN if the file cannot be written, in which case the error
    is printed, or if the reader has closed standard output.
    """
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
            status = _EXIT_UNKNOWN
            text = f"UNKNOWN: {error}\n"

    unwritten = memoryview(text.encode(sys.stdout.encoding, "backslashreplace"))
    try:
        while unwritten:
            count = os.write(1, unwritten)  # standard output, without a buffer
            unwritten = unwritten[count:]
    except BrokenPipeError:
        return _EXIT_UNKNOWN
    except OSError as error:
        _warn(f"cannot write to standard output: {error.strerror}; using standard error\n{text}")
    return status


def _warn(text: str) -> None:
    """Write a warning to standard error, without a buffer, so that a full disk does not change the exit status."""
    try:
        os.write(2, f"warning: {text}".encode(errors="backslashreplace"))
    except OSError:
        return
