"""What differs between Linux and macOS as the controller (the machine on which gridtui runs).

The portable ways also work on Linux, where the tests force them. `check` loads this module first, so it imports almost
nothing.
"""

from __future__ import annotations

import _socket
import os
import sys
import time

TYPE_CHECKING = False
if TYPE_CHECKING:
    import socket
    from collections.abc import Callable
    from typing import IO

LINUX = sys.platform == "linux" and hasattr(os, "O_PATH")
"""Whether /proc and the calls of Linux may be used."""

MAX_SOCKET_PATH = 107 if LINUX else 103
"""Bytes in sun_path, without its NUL: unix(7), and <sys/un.h> of macOS."""
MAX_CONTROL_PATH = MAX_SOCKET_PATH - 17
"""ssh first binds a master's socket to a name that is 17 characters longer."""

_PR_SET_PDEATHSIG = 1
_STARTTIME_FIELD = 19
"""The position of `starttime` among the fields of /proc/PID/stat that follow the command's name (proc(5))."""


def has_aes() -> bool:
    """Whether the processor has AES instructions. Every Mac has."""
    try:
        with open("/proc/cpuinfo", "rb") as file:
            return b"aes" in file.read(8192).split()
    except OSError:
        return sys.platform == "darwin"


def get_short_temporary_directory() -> str | None:
    """Return where to create a temporary directory for sockets, whose paths must be short.

    The result is `/tmp` if TMPDIR is long, as on macOS, where TMPDIR has about 50 characters. Otherwise the result is
    None, which makes `tempfile` use its default.
    """
    default = os.fsencode(os.environ.get("TMPDIR", ""))
    return None if len(default) <= 16 else "/tmp"  # noqa: S108


def call_with_socket_path(directory: str, name: str, call: Callable[[str], object]) -> None:
    """Call `bind`, `connect` or `sendto` with a path to the socket `name` in `directory`. Raises OSError.

    If the real path is too long for a socket, `call` gets a shorter one that leads to the same file.
    """
    path = os.path.join(directory, name)
    if len(os.fsencode(path)) <= MAX_SOCKET_PATH:
        call(path)
    elif LINUX:
        # A descriptor of the directory has a short path in /proc.
        handle = os.open(directory, os.O_PATH | os.O_DIRECTORY)
        try:
            call(f"/proc/self/fd/{handle}/{name}")
        finally:
            os.close(handle)
    else:
        import tempfile

        # Without /proc, go through a temporary link to the directory.
        with tempfile.TemporaryDirectory(dir=get_short_temporary_directory()) as short:
            os.symlink(os.path.abspath(directory), f"{short}/d")
            call(f"{short}/d/{name}")


def get_peer_user(end: _socket.socket, path: str) -> int:
    """Return the user id of the process that listens at `path`, to which `end` is connected.

    Only Linux tells it directly. Elsewhere, this is the owner of the socket file, which that process created.
    """
    if not LINUX:
        return os.lstat(path).st_uid
    # struct ucred has a pid, a uid and a gid, of 4 bytes each.
    credentials = end.getsockopt(_socket.SOL_SOCKET, _socket.SO_PEERCRED, 12)
    return int.from_bytes(credentials[4:8], sys.byteorder)


def read_boot_clock() -> float:
    """Return the seconds on a clock that nobody can set, and that also runs during a suspend.

    On macOS, CLOCK_MONOTONIC is such a clock, although `time.monotonic` is not.
    """
    return time.clock_gettime(time.CLOCK_BOOTTIME if LINUX else time.CLOCK_MONOTONIC)


def count_cores() -> int:
    """Return how many CPUs this process may use."""
    return os.process_cpu_count() or 1


def is_running(pid: int) -> bool:
    """Whether a process with this id exists, whoever owns it."""
    try:
        os.kill(pid, 0)  # signal 0 sends nothing
    except ProcessLookupError, OverflowError:  # OverflowError: the number is too large for a pid
        return False
    except PermissionError:  # it exists, and belongs to another user
        pass
    return True


def is_zombie(pid: int) -> bool:
    """Whether a process has ended, and only its parent has yet to notice. Always False outside Linux."""
    try:
        fields = _read_stat(pid)
    except OSError:
        return False
    return fields[:1] == [b"Z"]


def _read_stat(pid: int) -> list[bytes]:
    """Return the fields of /proc/PID/stat that follow the command's name; see proc(5). Raises OSError."""
    with open(f"/proc/{pid}/stat", "rb") as file:
        _, _, fields = file.read().rpartition(b")")  # the name, in parentheses, may contain spaces
    return fields.split()


def read_start_time(pid: int) -> int:
    """Return a number that distinguishes a process from a later one with the same id; -1 if it does not exist.

    Only compare it for equality: outside Linux, it is a checksum of the start time that ps(1) prints.
    """
    try:
        if LINUX:
            return int(_read_stat(pid)[_STARTTIME_FIELD])  # ticks after boot
        import subprocess
        import zlib

        argv = ["/bin/ps", "-o", "lstart=", "-p", str(pid)]
        env = {"TZ": "UTC0"}  # so that the text does not depend on the time zone
        ps = subprocess.run(argv, env=env, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    except OSError, IndexError, ValueError:
        return -1
    started = ps.stdout.strip()
    return zlib.crc32(started) if started else -1


def prepare_parent_signal(number: int) -> Callable[[], object] | None:
    """Return a function for a child process to call, so that it gets the signal `number` when its parent dies.

    This works even if the parent dies by SIGKILL. Only Linux can do it; elsewhere the result is None.
    """
    if not LINUX:
        return None
    import ctypes

    prctl = ctypes.CDLL(None).prctl  # prctl(2) from the C library, which is already loaded
    return lambda: prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(number), 0, 0, 0)


def open_unnamed_file() -> IO[bytes]:
    """Open a temporary file without a name. It is in memory if possible, which works with a full disk.

    Pythons that are built for old systems, such as conda's, lack `memfd_create`.
    """
    if hasattr(os, "memfd_create"):
        return open(os.memfd_create("gridtui"), "w+b")
    import tempfile

    return tempfile.TemporaryFile()


def open_socket(family: int, kind: int = _socket.SOCK_STREAM) -> socket.socket:
    """Return a non-blocking socket."""
    import socket

    end = socket.socket(family, kind)
    end.setblocking(False)
    return end
