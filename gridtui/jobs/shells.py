"""What this machine knows about the people who work in a running job: terminals, editors and forwarded ports.

A *kept* shell is a job with `--keep`. It is *detached* while no terminal or editor is connected to it, and its node
ends it after the time of `--keep` (runner/keep.sh). Each attempt that somebody has entered has a *record*, which is the
directory `<state>/jobs/shells/KEY`. It is removed when the attempt has ended. Its files:

    seen            Each connection holds a shared lock on it, and updates its time while the node answers.
    terminal        A token of the terminal that was attached last. That one also holds `terminal.lock`.
    identity, known_hosts, login    For `job ssh-config`: our key, the job's host key, and the login on the node.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from .._base.store import files
from ..errors import StateError, UsageError
from ..settings import state_folder
from .model import PLACED, AttemptKey, Job, JobId, JobState, get_keep

if TYPE_CHECKING:
    from .queue import Queue

HEARTBEAT_INTERVAL = 5.0
"""Seconds between the signs of life of a connection."""
_MAX_SILENCE = 20.0
"""Seconds without one, after which a connection counts as lost although its process runs."""


class ShellRecord:
    """The record of one attempt. A full disk must not keep a user out of a shell, so writing it may fail silently."""

    def __init__(self, key: AttemptKey) -> None:
        self.directory = _locate_records() / str(key)
        self.identity = self.directory / "identity"
        self.known_hosts = self.directory / "known_hosts"
        self.login = self.directory / "login"
        self._seen = self.directory / "seen"
        self._terminal = self.directory / "terminal"

    def create(self) -> None:
        """Create the directory. Raises StateError."""
        files.ensure_state_dir()
        with files.translate_errors(self.directory, "be made"):
            self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)

    @contextlib.contextmanager
    def connect(self) -> Iterator[None]:
        """Count as a connection during the block, for as long as `touch` is called regularly."""
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(OSError, StateError):
                self.create()
                seen = stack.enter_context(self._seen.open("ab"))
                fcntl.flock(seen, fcntl.LOCK_SH)
            yield

    def touch(self) -> None:
        """Note that the node has just heard from a connection."""
        with contextlib.suppress(OSError):
            os.utime(self._seen)

    def read_last_seen(self) -> float | None:
        with contextlib.suppress(OSError):
            return self._seen.stat().st_mtime
        return None

    def is_connected(self) -> bool:
        """Whether a terminal or an editor is connected now."""
        try:
            with self._seen.open("rb") as seen:
                fcntl.flock(seen, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return time.time() - (self.read_last_seen() or 0.0) < _MAX_SILENCE
        except OSError:
            return False
        return False

    def write_terminal(self, token: str) -> bool:
        """Tell the attached terminal to make way for the one with this token. Return whether that worked."""
        with contextlib.suppress(StateError):
            self.create()
            files.write(self._terminal, token)
            return True
        return False

    def has_other_terminal(self, token: str) -> bool:
        """Whether another terminal has been attached after the one with this token."""
        with contextlib.suppress(OSError):
            return self._terminal.read_text() != token
        return False


def find_detached_end(queue: Queue, job: Job) -> float | None:
    """Return when a detached shell will end. Return None for any other job."""
    if job.state is not JobState.RUNNING or job.started is None:
        return None
    spec = queue.spec(job.id.number)
    if not get_keep(spec):
        return None
    attempt = queue.attempts(job.id)[-1]
    record = ShellRecord(attempt.key)
    if attempt.ended is not None or record.is_connected():
        return None

    end = (record.read_last_seen() or job.started) + get_keep(spec)
    if spec.needs.wall:
        return min(end, job.started + spec.needs.wall)
    return end


def remove_ended_records(queue: Queue) -> None:
    """Remove the records, and so the keys, of the attempts that have ended."""
    with contextlib.suppress(OSError, StateError):
        for directory in _locate_records().iterdir():
            key = AttemptKey.parse(directory.name)
            if key and not _is_on_node(queue, key):
                shutil.rmtree(directory, ignore_errors=True)


def _is_on_node(queue: Queue, key: AttemptKey) -> bool:
    with contextlib.suppress(UsageError):  # the job has expired
        job = queue.job(key.id)
        return job.attempt == key.attempt and job.state in PLACED
    return False


def _locate_records() -> Path:
    return state_folder() / "jobs" / "shells"


class JobPort(NamedTuple):
    """A port of a job that `gridtui run` forwards. `run --attach` forwards it again."""

    local: int | None
    """The port on this machine. It is None until one is chosen."""
    host: str
    """As the node sees it; normally `localhost`."""
    port: int

    @property
    def target(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def read_ports(queue: Queue, id: JobId) -> list[JobPort]:
    """Return the ports that were forwarded to a job."""
    with contextlib.suppress(StateError, TypeError, KeyError):  # the file may be missing or damaged
        return [JobPort(**entry) for entry in files.read_json(_locate_ports(queue, id))["ports"]]
    return []


def write_ports(queue: Queue, id: JobId, ports: Sequence[JobPort]) -> None:
    """Store the ports of a job. Raises StateError."""
    path = _locate_ports(queue, id)
    with files.translate_errors(path.parent, "be made"):
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    files.write_json(path, {"schema": 1, "ports": [port._asdict() for port in ports]})


def _locate_ports(queue: Queue, id: JobId) -> Path:
    from .files.logs import JobLogStore

    inventory = queue.inventories.find_owner(id.number)
    return JobLogStore(inventory).ports(AttemptKey(inventory, id, attempt=1))
