"""The standard input of `gridtui run --stdin`.

Input from a pipe or a terminal is *streamed*: the job starts at once, and gets each piece as it arrives
(runner/feed_stdin.sh). Otherwise it is *stored*: read to its end, and sent like an input file. That is done for a file,
and for jobs that this command does not stay to feed. An attempt is one run of a job.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import secrets
import select
import stat
import sys
import termios
import threading
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..._base.store import files
from ...errors import SshError, UsageError
from ...jobs.model import STDIN_INPUT, Input, StartRequest, get_streamed_stdin
from .. import output
from .terminal import find_login

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...jobs.queue import Queue
    from ...ssh import Connection, Pool

_STDIN = 0
"""Its file descriptor."""
_MAX_STORED_MB = 256
_MAX_STORED_BYTES = _MAX_STORED_MB << 20
_CHUNK = 1 << 20
_MAX_UNSAVED_CHUNKS = 16
_RETRY_INTERVAL = 1.0
_SAME_CTRL_C = 1.0
"""Seconds. If the input has ended so shortly before a signal, that signal has probably ended its producer."""
_DAY = 86400


def is_small_file() -> bool:
    """Whether standard input is a file that can be stored."""
    status = os.fstat(_STDIN)
    return stat.S_ISREG(status.st_mode) and status.st_size <= _MAX_STORED_BYTES


def _is_pipe_or_socket() -> bool:
    mode = os.fstat(_STDIN).st_mode
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)


def store_stdin(days: float, queue: Queue) -> Input:
    """Save all of standard input in a file, and return that as a job's input. Raises GridtuiError."""
    if sys.stdin.isatty():
        output.note("reading from the terminal; press Ctrl-D to finish")
    content = sys.stdin.buffer.read(_MAX_STORED_BYTES + 1)
    if len(content) > _MAX_STORED_BYTES:
        raise UsageError(f"standard input exceeds {_MAX_STORED_MB} MB", hint="save it, and use --data FILE")
    path = choose_path(days, queue)
    files.write(path, content)
    return Input(str(path), name=STDIN_INPUT)


def choose_path(days: float, queue: Queue) -> Path:
    """Return a new path for a job's standard input. Raises StateError.

    The file stays until its job has ended, and for at least `days`, so that the job can be retried.
    """
    directory = files.ensure_state_dir() / "jobs" / "stdin"
    # Another process may delete the same old inputs at the same time, so a missing file is no error.
    with files.translate_errors(directory, "be written"), contextlib.suppress(FileNotFoundError):
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        _delete_old_inputs(directory, days, queue)
    return directory / secrets.token_hex(8)


def _delete_old_inputs(directory: Path, days: float, queue: Queue) -> None:
    """Delete the saved inputs that are older than `days` and than one day, unless an active job needs them."""
    oldest = time.time() - max(1, days) * _DAY
    expired = [path for path in directory.iterdir() if path.stat().st_mtime < oldest]
    if not expired:
        return

    needed: set[str] = set()
    for submission in queue.active_submissions():
        spec = queue.spec(submission.number)
        needed.update(file.path for file in spec.inputs)
        needed.add(get_streamed_stdin(spec))
    for path in expired:
        if str(path.with_suffix("")) not in needed:  # a streamed input ends with `.part` until it is complete
            path.unlink()


class StdinStream:
    """Reads standard input as fast as it comes, and hands it to a job's attempts.

    The input is saved, so that a later attempt gets it from the beginning. If it is complete, it stays at `path` for
    `job retry`. What exceeds the limit, or the free space, is *unsaved*: it is read only as fast as the job takes it.
    """

    def __init__(self, path: str) -> None:
        self._path = Path(path)
        self._part = self._path.with_suffix(".part")
        with files.translate_errors(self._part, "be written"):
            self._file = _create_locked(self._part)
        self._closing = threading.Lock()
        """Lets `close` wait for a thread that is still writing."""
        self._saved_bytes = 0
        self._is_saving = True
        self._has_news = asyncio.Event()
        """Set when more is saved, or when the saving has ended."""
        self._unsaved: asyncio.Queue[bytes | OSError] = asyncio.Queue(_MAX_UNSAVED_CHUNKS)
        """An empty chunk is the end of the input."""
        self._is_whole = False
        """Whether the input has ended, and all of it is saved."""
        self._has_taken_unsaved = False
        self._ended_at: float | None = None
        self._is_interrupted = False
        """Whether a signal has probably ended the producer, so that the end of the input is not its real end."""
        self._is_needed = asyncio.Event()
        """Set when a job waits for the input."""

    async def read(self) -> None:
        """Read the input to its end."""
        if os.isatty(_STDIN):
            await self._is_needed.wait()  # until then, the user may be typing a passphrase
        try:
            while chunk := await _read_stdin():
                if not (self._is_saving and await asyncio.to_thread(self._save, chunk)):
                    self._stop_saving()
                    await self._unsaved.put(chunk)
                self._has_news.set()
        except OSError as error:
            self._stop_saving()
            await self._unsaved.put(error)
            return

        self._ended_at = time.monotonic()
        self._is_whole = self._is_saving
        if self._is_whole:
            await self._publish()
        self._stop_saving()
        await self._unsaved.put(b"")

    def _save(self, chunk: bytes) -> bool:
        """Append a chunk to the file, and return whether that was possible."""
        if self._saved_bytes + len(chunk) > _MAX_STORED_BYTES:
            return False
        with contextlib.suppress(OSError), self._closing:
            if self._is_saving and os.pwrite(self._file, chunk, self._saved_bytes) == len(chunk):
                self._saved_bytes += len(chunk)
                return True
        return False

    async def _publish(self) -> None:
        """Give the complete file its final name. Without that, only `job retry` fails, and says why."""
        with contextlib.suppress(OSError):
            await asyncio.to_thread(os.fsync, self._file)
            # In a thread, this could come after `close`, and publish the emptied file.
            if not self._is_interrupted:
                self._part.rename(self._path)

    def _stop_saving(self) -> None:
        self._is_saving = False
        self._has_news.set()

    def interrupt(self) -> None:
        """After a signal, give no job an end of the input that may come before the producer has said everything."""
        if self._ended_at is None or time.monotonic() - self._ended_at < _SAME_CTRL_C:
            self._is_interrupted = True
            with contextlib.suppress(OSError):
                self._path.rename(self._part)

    def close(self) -> None:
        """Leave an incomplete input behind as an empty file. A job that starts later then fails at once."""
        with self._closing:
            self._is_saving = False
        with contextlib.suppress(OSError):
            os.truncate(self._part, 0)
        os.close(self._file)

    async def _list_chunks(self) -> AsyncIterator[bytes]:
        """Yield the input from its beginning. Raises OSError if it cannot be read, or a part of it is gone."""
        if self._has_taken_unsaved:
            raise OSError(f"an earlier attempt has got it, and it is larger than {_MAX_STORED_MB} MB or the free space")
        offset = 0
        while self._is_saving or offset < self._saved_bytes:
            if offset < self._saved_bytes:
                size = min(_CHUNK, self._saved_bytes - offset)
                chunk = await asyncio.to_thread(os.pread, self._file, size, offset)
                offset += len(chunk)
                yield chunk
            else:
                self._has_news.clear()
                await self._has_news.wait()

        while not self._is_whole and (unsaved := await self._unsaved.get()):
            self._has_taken_unsaved = True
            if isinstance(unsaved, OSError):
                raise unsaved
            yield unsaved

    async def feed(self, fleet: FleetCore, request: StartRequest, note: Callable[[str], None]) -> None:
        """Stream the input to an attempt. If that fails halfway, have the attempt killed, and say why with `note`."""
        async with fleet.access.hold_connections() as pool:
            try:
                await self._send(await _connect(fleet, pool, request), request)
            except (SshError, OSError) as error:
                note(f"cannot send the standard input: {error}")
                await _abort(fleet, pool, request)

    async def _send(self, connection: Connection, request: StartRequest) -> None:
        """Send the input, and confirm that it is complete. Raises SshError or OSError."""
        from ...jobs.runner.sessions import build_stdin_command

        self._is_needed.set()
        feeder = _FeederOutput()
        channel = await connection.open(build_stdin_command(request.key, "feed"), feeder)

        async def write_all() -> None:
            async for chunk in self._list_chunks():
                channel.write(chunk)
                await channel.drain()
                await asyncio.sleep(0)  # `drain` does not wait while the channel has room
            channel.write_eof()
            await feeder.has_asked.wait()
            # A signal that has ended the producer has reached us by now, and its handler ends the job.
            if not self._is_interrupted:
                await connection.run(build_stdin_command(request.key, "confirm"))

        writing = asyncio.create_task(write_all())
        try:
            # The feeder may end first, because the job needs no more input.
            endings: set[asyncio.Future[Any]] = {writing, feeder.ended}
            await asyncio.wait(endings, return_when=asyncio.FIRST_COMPLETED)
            if writing.done():
                writing.result()  # raises its error
            error = await feeder.ended
            if error:
                raise error
        finally:
            writing.cancel()
            channel.abort()


def _create_locked(path: Path) -> int:
    """Create a file, and return its descriptor. Raises OSError.

    Its lock tells the engine (jobs/engines/ssh.py) that the input still comes.
    """
    new_path = path.with_suffix(".new")
    descriptor = os.open(new_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    new_path.rename(path)
    return descriptor


class _FeederOutput:
    """Receives the output of feed_stdin.sh, which is only its question whether the input is complete."""

    def __init__(self) -> None:
        self.has_asked = asyncio.Event()
        self.ended: asyncio.Future[SshError | None] = asyncio.get_running_loop().create_future()

    def received(self, data: bytes) -> None:
        self.has_asked.set()

    def closed(self, error: SshError | None) -> None:
        if not self.ended.done():
            self.ended.set_result(error)


async def _read_stdin() -> bytes:
    """Return the next bytes of standard input, or b"" at its end. Raises OSError.

    It is left in blocking mode, because other processes may share it.
    """
    if not (_is_pipe_or_socket() or os.isatty(_STDIN)):  # a file or /dev/null, for which the loop cannot wait
        return await asyncio.to_thread(os.read, _STDIN, _CHUNK)
    loop = asyncio.get_running_loop()
    is_readable = asyncio.Event()
    loop.add_reader(_STDIN, is_readable.set)
    try:
        await is_readable.wait()
    finally:
        loop.remove_reader(_STDIN)
    return os.read(_STDIN, _CHUNK)


async def _connect(fleet: FleetCore, pool: Pool, request: StartRequest) -> Connection:
    """Connect to the login that has an attempt, and try until that works."""
    while True:
        with contextlib.suppress(SshError):
            return await pool.connect(await find_login(fleet, pool, request))
        await asyncio.sleep(_RETRY_INTERVAL)


async def _abort(fleet: FleetCore, pool: Pool, request: StartRequest) -> None:
    """Have an attempt killed whose input is incomplete. Its node may not notice a lost connection for hours."""
    from ...jobs.runner.sessions import build_stdin_command

    while True:
        with contextlib.suppress(SshError):
            connection = await _connect(fleet, pool, request)
            await connection.run(build_stdin_command(request.key, "abort"))
            return
        await asyncio.sleep(_RETRY_INTERVAL)


def warn_of_stdin() -> None:
    """Warn if this command has standard input, which the job will not get."""
    with contextlib.suppress(OSError, ValueError):
        if _may_have_input():
            output.warning("the job gets no standard input; fix: --stdin, or </dev/null if it needs none")


def _may_have_input() -> bool:
    """Whether standard input has data, or may still get some.

    This reads nothing, because the input may belong to a loop around this command.
    """
    status = os.fstat(_STDIN)
    if stat.S_ISREG(status.st_mode):
        return status.st_size > 0
    if not _is_pipe_or_socket():
        return False

    readable, _, _ = select.select([_STDIN], [], [], 0)
    if not readable:  # the writer has not written yet
        return True
    # It has data, or is at its end. FIONREAD returns the number of waiting bytes, as a C int.
    waiting = fcntl.ioctl(_STDIN, termios.FIONREAD, bytes(4))
    return int.from_bytes(waiting, sys.byteorder) != 0
