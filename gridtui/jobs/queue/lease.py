"""The lease that allows one dispatcher for each inventory, and the socket that wakes it.

The *dispatcher* is the process that starts and follows jobs. It holds the *lease*, which is a lock on the file
`dispatcher.lock`. The kernel releases that when its holder dies; times never decide who holds a lease.
`dispatcher.json` only describes the holder, and its modification time is the holder's *heartbeat*.

A datagram to `dispatcher.wake` makes new jobs start at once; if it is lost, the dispatcher notices them within a
second. The files of further inventories begin with `dispatcher-ID` instead.

A job is *handed over* if it is put into a node's *backlog*: a list that the node works through without a dispatcher.
"""

from __future__ import annotations

import contextlib
import os
import re
import socket
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Self

from ..._base import platform
from ..._base.store import files, lock
from ...errors import StateError, UsageError
from .scope import Scope

if TYPE_CHECKING:
    from .inventories import InventoryRecords

NAME = "dispatcher"
_HEARTBEAT_TIMEOUT = 60.0
"""Seconds without a heartbeat after which a dispatcher on another machine counts as gone."""
_STALL_TIMEOUT = 15.0
"""Seconds without a heartbeat after which users are told that the dispatcher is stopped or hangs."""
_MAX_MESSAGE = 64 << 10
_WAKE_UP = b"\0"
"""The datagram that only wakes the dispatcher, and has no message."""


@dataclass(frozen=True, slots=True)
class DispatcherInfo:
    """The process that holds the lease."""

    pid: int
    host: str
    since: float
    beat: float
    """The time of the last heartbeat."""
    fleeting: Mapping[str, str] = field(default_factory=dict)
    """Why jobs end with the dispatcher's connection, by node."""
    volatile: frozenset[str] = frozenset()
    """Nodes whose backlogs wait for a dispatcher after a reboot."""
    silent: frozenset[str] = frozenset()
    """Nodes that keep their handed-over jobs although they do not answer."""
    is_stand_in: bool = False
    """It was started with another inventory that has some of the same nodes."""
    watcher_warning: str = field(default="", kw_only=True, repr=False)
    """Private: why it cannot follow the team's watcher, or ''."""

    @property
    def silence(self) -> float:
        """Seconds since the last heartbeat.

        A heartbeat in the future means that the holder has not run since the clock was set back. So a heartbeat that is
        a minute ahead counts like one that is a minute old.
        """
        return abs(time.time() - self.beat)

    def describe_stall(self) -> str:
        """Return a warning if the dispatcher has shown no sign of life for a while, or else ""."""
        is_stalled = self.silence > _STALL_TIMEOUT
        return f"the dispatcher, process {self.pid}, is stopped or hangs" if is_stalled else ""


class DispatcherLease:
    """`Queue.lease`: the right to dispatch one inventory's jobs, and the messages to and from its holder."""

    def __init__(self, folder: Path, scope: Scope, inventories: InventoryRecords) -> None:
        self._folder = folder
        self._name = scope.lease_name
        self._inventories = inventories

    @contextlib.contextmanager
    def hold(self, *, is_stand_in: bool = False) -> Iterator[WakeSocket]:
        """Hold the lease, and listen for messages. Raises LockedError at once if it is taken."""
        with hold_lease(self._folder, self._name, is_stand_in), WakeSocket(self._folder, self._name) as waker:
            yield waker

    def read_holder(self, inventory: str = "") -> DispatcherInfo | None:
        """Return the running dispatcher, if any, of this inventory or of the one with the given id."""
        name = self._name_lease(inventory) if inventory else self._name
        return read_holder(self._folder, name)

    def read_last_heartbeat(self) -> float | None:
        """Return when a dispatcher last ran, or None if none ever did.

        A running or killed one has its `.json` file. One that ends normally removes that, and touches the `.lock` file.
        """
        for suffix in ("json", "lock"):
            with contextlib.suppress(OSError):
                return (self._folder / f"{self._name}.{suffix}").stat().st_mtime
        return None

    def require_backlogs(self) -> None:
        """Raise UsageError if the running dispatcher is too old to hand jobs over."""
        require_support(self._folder, "backlogs", "hand over")

    def tell_dispatcher(self, message: bytes) -> None:
        """Send a message to `WakeSocket.on_message` of this inventory's dispatcher."""
        wake_dispatcher(self._folder, self._name, message)

    def wake_all(self, message: bytes = b"") -> None:
        """Wake the dispatchers of all inventories: their jobs may share nodes, or depend on each other. Never fails."""
        with contextlib.suppress(StateError):
            for inventory in self._inventories.list_ids():
                wake_dispatcher(self._folder, self._name_lease(inventory), message)

    def update_heartbeat(self) -> None:
        """Show that the holder is alive, without waiting for the disk. Call this every few seconds."""
        with contextlib.suppress(OSError):
            os.utime(self._folder / f"{self._name}.json")

    def set_session_bound(self, reasons: Mapping[str, str]) -> None:
        """Publish why jobs end with the dispatcher's connection, by node. Raises StateError."""
        self._update_holder(fleeting=dict(reasons))

    def set_backlog_problems(self, volatile: Collection[str], silent: Collection[str]) -> None:
        """Publish the fields `volatile` and `silent` of `DispatcherInfo`. Raises StateError."""
        self._update_holder(volatile=sorted(volatile), silent=sorted(silent))

    def set_watcher_warning(self, text: str) -> None:
        """Publish the field `watcher_warning` of `DispatcherInfo`. Raises StateError."""
        self._update_holder(watcher_warning=text)

    def _update_holder(self, **values: object) -> None:
        path = self._folder / f"{self._name}.json"
        document = files.read_json(path) or {}
        files.write_json(path, {**document, **values})

    def _name_lease(self, inventory: str) -> str:
        """Return the name of an inventory's lease files, without a suffix."""
        is_first = inventory == self._inventories.first_id
        return Scope(inventory, is_first).lease_name


@contextlib.contextmanager
def hold_lease(directory: Path, name: str, is_stand_in: bool = False) -> Iterator[None]:
    """Hold the lease `name`, and describe this process in `NAME.json` meanwhile. See `DispatcherInfo` for the fields.

    Raises LockedError at once if another process holds it.
    """
    with lock(name, directory):
        document = {
            "pid": os.getpid(),
            "host": socket.gethostname(),
            "since": time.time(),
            "born": platform.read_start_time(os.getpid()),
            # The features that this version supports; see `require_support`.
            "engines": True,
            "projects": True,
            "cards": True,
            "ranks": True,
            "backlogs": True,
            "workspaces": True,
            "inventories": True,
            "stand_in": is_stand_in,
        }
        files.write_json(directory / f"{name}.json", document)
        try:
            yield
        finally:
            with contextlib.suppress(OSError):
                (directory / f"{name}.json").unlink()
                os.utime(directory / f"{name}.lock")  # for `read_last_heartbeat`


def read_holder(directory: Path, name: str) -> DispatcherInfo | None:
    """Return the lease holder from its `.json` file, without touching the lock.

    Returns None if that file is missing or invalid, or if its process is gone.
    """
    path = directory / f"{name}.json"
    try:
        document = files.read_json(path)
        heartbeat = path.stat().st_mtime
        reasons = {str(node): str(reason) for node, reason in document.get("fleeting", {}).items()}
        dispatcher = DispatcherInfo(
            pid=int(document["pid"]),
            host=str(document["host"]),
            since=float(document["since"]),
            beat=heartbeat,
            fleeting=reasons,
            volatile=frozenset(map(str, document.get("volatile", ()))),
            silent=frozenset(map(str, document.get("silent", ()))),
            is_stand_in=bool(document.get("stand_in")),
            watcher_warning=str(document.get("watcher_warning", "")),
        )
    except StateError, FileNotFoundError, AttributeError, KeyError, TypeError, ValueError:
        return None

    if dispatcher.host == socket.gethostname():
        # A killed process leaves the file behind. The start time detects a reused pid.
        is_alive = platform.read_start_time(dispatcher.pid) == document.get("born")
    else:
        # That machine shares the state directory, but its processes cannot be seen.
        is_alive = dispatcher.silence < _HEARTBEAT_TIMEOUT
    return dispatcher if is_alive else None


def require_support(directory: Path, feature: str, action: str) -> None:
    """Raise UsageError if the lease holder is of a version that lacks a feature that `hold_lease` lists.

    `action` names what is refused, as in `cannot submit: ...`. Only the first inventory's lease, `NAME`, is checked:
    the older versions know no other.
    """
    holder = read_holder(directory, NAME)
    if not holder:
        return
    document = files.read_json(directory / f"{NAME}.json")
    if document and feature not in document:
        raise UsageError(
            f"cannot {action}: the dispatcher (pid {holder.pid} on {holder.host}) is an older gridtui",
            hint="restart it; running jobs continue",
        )


def identify_process() -> str:
    """Return a name for this process that no later one has: `HOST PID START_TIME`."""
    host = socket.gethostname()
    pid = os.getpid()
    start_time = platform.read_start_time(pid)
    return f"{host} {pid} {start_time}"


def is_process_gone(identity: str) -> bool:
    """Whether the process that a result of `identify_process` names has ended. An invalid name counts as ended."""
    match = re.fullmatch(r"(.*) ([0-9]+) (-?[0-9]+)", identity)
    if match is None:
        return True
    host, pid, start_time = match.groups()
    if host != socket.gethostname():
        return False  # that machine shares the state directory, but its processes cannot be seen
    return platform.read_start_time(int(pid)) != int(start_time)


def wake_dispatcher(directory: Path, name: str, message: bytes = b"") -> None:
    """Wake the holder of the lease `name`, and pass it `message` if there is one. Never fails.

    If the socket is full, a plain wake-up is dropped at once, and a message after a short wait.
    """
    with (
        contextlib.suppress(OSError),
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender,
    ):
        sender.settimeout(0.2 if message else 0)
        if message:
            sender.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * _MAX_MESSAGE)  # the default of macOS is 2 kB
        datagram = message or _WAKE_UP
        # The helper finds a shorter path to the socket if the real one is too long for the system.
        platform.call_with_socket_path(str(directory), f"{name}.wake", lambda path: sender.sendto(datagram, path))


class WakeSocket:
    """The lease holder's end of the wake-up socket; a context manager. Raises StateError."""

    def __init__(self, directory: Path, name: str = NAME) -> None:
        self._path = directory / f"{name}.wake"
        self.on_message: Callable[[bytes], None] = lambda message: None
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        try:
            self._socket.setblocking(False)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * _MAX_MESSAGE)
            # This process holds the lease, so an existing socket is stale.
            self._path.unlink(missing_ok=True)
            platform.call_with_socket_path(str(directory), self._path.name, self._socket.bind)
        except OSError as error:
            self._socket.close()
            raise StateError(f"cannot create {self._path}: {error.strerror}") from error

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()
        with contextlib.suppress(OSError):
            self._path.unlink()

    def drain(self) -> bool:
        """Consume all wake-ups, and return whether there were any. Messages among them go to `on_message`."""
        woken = False
        with contextlib.suppress(BlockingIOError):
            while message := self._socket.recv(_MAX_MESSAGE):
                woken = True
                if message != _WAKE_UP:
                    self.on_message(message)
        return woken

    async def wait(self, timeout: float | None = None) -> bool:
        """Wait for wake-ups and consume them. Returns False on timeout."""
        import asyncio

        if self.drain():
            return True
        loop = asyncio.get_running_loop()
        readable = asyncio.Event()
        loop.add_reader(self._socket, readable.set)
        try:
            async with asyncio.timeout(timeout):
                await readable.wait()
        except TimeoutError:
            pass
        finally:
            loop.remove_reader(self._socket)
        return self.drain()
