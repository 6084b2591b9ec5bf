"""Find, terminate and report processes that tests leave behind.

A process belongs to a directory if its command line or environment names a path in it. The runner's heartbeat outlives
the last attempt by ten seconds, so it is terminated without a report.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

GRACE = 5.0
"""Seconds that a process gets to exit by itself."""


def belongs(pid: int, folder: Path) -> bool:
    """Whether another live process belongs to a directory."""
    if pid == os.getpid():
        return False
    with contextlib.suppress(OSError):
        about = Path(f"/proc/{pid}")
        words = (about / "cmdline").read_bytes() + b"\0" + (about / "environ").read_bytes()
        name = os.fsencode(folder)
        return any(name + end in words for end in (b"/", b"\0", b":"))
    return False


def of(folder: Path) -> Iterator[int]:
    for found in Path("/proc").glob("[0-9]*"):
        if belongs(int(found.name), folder):
            yield int(found.name)


def end(folder: Path) -> list[str]:
    """Terminate a directory's processes, and return those that did not exit by themselves."""
    until = time.monotonic() + GRACE
    while (left := _told(folder)) and time.monotonic() < until:
        time.sleep(0.05)
    words = [_words(pid) for pid in left]
    kill(folder)
    return [word for word in words if word]


def kill(folder: Path) -> None:
    """Kill a directory's processes, including those that start meanwhile."""
    until = time.monotonic() + GRACE
    while (pids := list(of(folder))) and time.monotonic() < until:
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.01)


def _told(folder: Path) -> list[int]:
    pulses = set()
    for where, _, files in os.walk(folder):  # tolerates concurrent removal
        with contextlib.suppress(OSError, ValueError, IndexError):
            if "pulse" in files:
                pulses.add(int(Path(where, "pulse").read_text().split()[0]))
    return [pid for pid in of(folder) if pid not in pulses and _parent(pid) not in pulses]


def _parent(pid: int) -> int:
    with contextlib.suppress(OSError, ValueError, IndexError):
        return int(Path(f"/proc/{pid}/stat").read_text().rsplit(") ", 1)[1].split()[1])
    return 0


def _words(pid: int) -> str:
    with contextlib.suppress(OSError):
        state = Path(f"/proc/{pid}/stat").read_text().rsplit(") ", 1)[1][0]
        return (
            f"{pid} {state} "
            f"{Path(f'/proc/{pid}/cmdline').read_bytes().replace(bytes(1), b' ').decode('utf-8', 'replace')}"
        )
    return ""


def environments(folder: Path) -> list[Path]:
    """The Python environments that a test made on this machine: their lists name its folder."""
    lists = Path("/var/tmp").glob("gridtui-python-*/requirements.txt")
    return [one.parent for one in lists if str(folder) in one.read_text()]
