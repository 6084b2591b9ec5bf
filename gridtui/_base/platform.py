"""What differs between Linux and macOS as the controller. The portable ways also work on Linux, where the tests force them.

`check` loads this module first, so it imports almost nothing.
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


def has_aes() -> bool:
    """Whether the processor has AES instructions. Every Mac has."""
    try:
        with open("/proc/cpuinfo", "rb") as file:
            return b"aes" in file.read(8192).split()
    except OSError:
        return sys.platform == "darwin"


def get_short_temporary_directory() -> str | None:
    """The `dir` for a temporary directory with sockets. TMPDIR has about 50 characters on macOS."""
    return None if len(os.fsencode(os.environ.get("TMPDIR", ""))) <= 16 else "/tmp"  # noqa: S108


def call_with_socket_path(directory: str, name: str, call: Callable[[str], object]) -> None:
    """Pass a name for a socket in `directory` to `bind`, `connect` or `sendto`, however long the real one is. Raises OSError."""
    path = os.path.join(directory, name)
    if len(os.fsencode(path)) <= MAX_SOCKET_PATH:
        call(path)
    elif LINUX:
        handle = os.open(directory, os.O_PATH | os.O_DIRECTORY)
        try:
            call(f"/proc/self/fd/{handle}/{name}")
        finally:
            os.close(handle)
    else:
        import tempfile

        with tempfile.TemporaryDirectory(dir=get_short_temporary_directory()) as short:
            os.symlink(os.path.abspath(directory), f"{short}/d")
            call(f"{short}/d/{name}")


def get_peer_user(end: _socket.socket, path: str) -> int:
    """The user id of the process that listens at `path`. Elsewhere than on Linux, that of the socket, which it created."""
    if LINUX:
        return int.from_bytes(end.getsockopt(_socket.SOL_SOCKET, _socket.SO_PEERCRED, 12)[4:8], sys.byteorder)
    return os.lstat(path).st_uid


def read_boot_clock() -> float:
    """Seconds on a clock that also runs during a suspend. On macOS, CLOCK_MONOTONIC does, and `time.monotonic` does not."""
    return time.clock_gettime(time.CLOCK_BOOTTIME if LINUX else time.CLOCK_MONOTONIC)


def count_cores() -> int:
    return len(os.sched_getaffinity(0)) if LINUX else os.cpu_count() or 1


def is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except (ProcessLookupError, OverflowError):
        return False
    except PermissionError:
        pass
    return True


def read_start_time(pid: int) -> int:
    """Return a number that tells a process from a later one with its id; -1 if it does not exist."""
    try:
        if LINUX:
            with open(f"/proc/{pid}/stat", "rb") as file:
                return int(file.read().rpartition(b")")[2].split()[19])  # ticks after boot
        import subprocess
        import zlib

        argv = ["/bin/ps", "-o", "lstart=", "-p", str(pid)]
        env = {"TZ": "UTC0"}
        text = subprocess.run(argv, env=env, stdin=subprocess.DEVNULL, capture_output=True, check=False).stdout.strip()
    except (OSError, IndexError, ValueError):
        return -1
    return zlib.crc32(text) if text else -1


def prepare_parent_signal(number: int) -> Callable[[], object] | None:
    """Return a function that makes its process get a signal when the parent dies, even by SIGKILL. Only Linux can."""
    if not LINUX:
        return None
    import ctypes

    prctl = ctypes.CDLL(None).prctl
    return lambda: prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(number), 0, 0, 0)


def open_unnamed_file() -> IO[bytes]:
    """Prefer memory, which works with a full disk. Pythons that are built for old systems, such as conda's, lack the call for it."""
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
