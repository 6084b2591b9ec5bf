"""Store, read and follow job logs. A log is on its node while the attempt runs, and on the controller afterwards.

<state>/jobs/<queue>/<number>/<index or ->.<attempt>.log       the log; <attempt>-<rank> for further nodes
<state>/jobs/<queue>/<number>/<index or ->.<attempt>/          the outputs, if the job has no `into`
<state>/jobs/<queue>/<number>/<index or ->.checkpoint/         see checkpoints.py
<state>/jobs/<queue>/<number>/<index or ->.delivered.json      the files that a project has got back
<state>/jobs/<queue>/<number>/<index or ->.ports.json          the ports that `run` forwards to the job

An attempt is one try to run a job. A job that runs on several nodes at once has one numbered rank on each.
`<number>` is the submission, and `<index>` is a job's position in an array; it is None for a single job. A job is
`PLACED` while it is on a node. Its *project* is a local folder that it runs in a copy of.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from ..._base.store import ensure_state_dir, write_json
from ...errors import EngineError, SshError, StateError, UsageError
from ...model import clean, size
from ...model.engines import features_of
from ..model import ENDED, PLACED, PROJECT_INPUT, Attempt, AttemptKey, JobId, JobState, Spec
from ..staging import expand_placeholders
from ..staging.outputs import is_shared_path
from .streams import RankLabeller, StreamSplitter

if TYPE_CHECKING:
    from ..dispatch.engine_set import EngineSet
    from ..queue import Queue

CHUNK_SIZE = 64 << 10
MIN_INTERVAL = 0.1
"""Seconds between two reads of a followed log, right after new output."""
MAX_INTERVAL = 1.0
"""Seconds between two reads after a quiet period."""
_STATE_INTERVAL = 0.05
"""Seconds between two looks at the job's state, while waiting for the next read."""
FOLLOW_TIMEOUT = 60.0
"""Seconds without a response after which following fails."""

_STYLING = re.compile(rb"\x1b\[[0-9;?]{0,30}[A-Za-z]")
"""Colours and movements of the cursor (ECMA-48)."""

_Reader = Callable[[bytes], list[tuple[bool, bytes]]]
"""Turns the next chunk of a log into pieces (is standard error, data). An empty chunk ends the log."""


class JobLogStore:
    """The stored logs. Each inventory has a directory, which is named like the prefix of its attempts' keys."""

    def __init__(self, queue: str) -> None:
        self._root = ensure_state_dir() / "jobs" / queue

    def log(self, key: AttemptKey) -> Path:
        """Return the path of a log. The file may be missing if the attempt printed nothing."""
        return self._path(key, ".log")

    def outputs(self, key: AttemptKey, spec: Spec) -> Path:
        """Return the directory for an attempt's outputs.

        That is the directory that the user has chosen with `into`, or else the job's project, or else one in this
        store. If the project's files were not sent to the node, the outputs go to a new folder in the project.
        """
        if spec.into:
            return expand_placeholders(spec.into, key.id, spec.name)
        if not spec.project:
            return self._path(key, "")
        is_project_sent = any(job_input.name == PROJECT_INPUT for job_input in spec.inputs)
        if is_project_sent:
            return Path(spec.project)
        return Path(spec.project, expand_placeholders("job-{number}/{index}", key.id, ""))

    def checkpoints(self, key: AttemptKey) -> Path:
        """Return the directory of a job's checkpoints, `<index>.checkpoint`. All its attempts share it."""
        return self.log(key).with_suffix("").with_suffix(".checkpoint")  # drops `.log`, and replaces `.<attempt>`

    def delivered(self, key: AttemptKey) -> Path:
        """Return the file that lists what a job's attempts have delivered to its project."""
        return self.checkpoints(key).with_suffix(".delivered.json")

    def list_delivered(self, number: int) -> list[Path]:
        """Return the files of `delivered` for all jobs of an array. There are none for a single job."""
        return list((self._root / str(number)).glob("[0-9]*.delivered.json"))

    def ports(self, key: AttemptKey) -> Path:
        """Return the file that lists the forwarded ports of a job (../shells.py). All its attempts share it."""
        return self.checkpoints(key).with_suffix(".ports.json")

    def early(self, key: AttemptKey) -> Path:
        """Return the file that lists what was fetched while the attempt ran."""
        return self._path(key, ".early.json")

    def start_early_delivery(self, key: AttemptKey) -> None:
        """Create the file of `early`. It has to exist before the first fetch from a running attempt."""
        self.prepare(key)
        if not self.early(key).exists():
            write_json(self.early(key), {"schema": 1})

    def read_tail(self, key: AttemptKey, limit: int = 4096) -> bytes:
        """Return the last `limit` bytes of a stored log, or b"" if there is none."""
        with contextlib.suppress(OSError), self.log(key).open("rb") as stream:
            log_size = stream.seek(0, os.SEEK_END)
            stream.seek(max(0, log_size - limit))
            return stream.read()
        return b""

    def read_last_line(self, key: AttemptKey, *, prefers_stdout: bool) -> str:
        """Return the last line with text in a stored log, without colours, or "". It is not sanitised.

        With `prefers_stdout`, a line of standard error counts only if the end of the log has no other.
        """
        splitter = StreamSplitter()
        pieces = splitter.feed(self.read_tail(key, CHUNK_SIZE)) + splitter.feed(b"")
        stdout = b"".join(data for is_stderr, data in pieces if not is_stderr)
        # A warning of the node is a piece of its own (`log_warning` in the runner), and is not the job's output.
        both = b"".join(data for is_stderr, data in pieces if not (is_stderr and data.startswith(b"gridtui: ")))
        stdout_line = _find_last_line(stdout) if prefers_stdout else ""
        return stdout_line or _find_last_line(both)

    def unverified(self, key: AttemptKey) -> Path:
        """Return where the outputs of a verified job wait until they are accepted."""
        return self._path(key, ".unverified")

    def write(self, key: AttemptKey, text: bytes) -> None:
        """Store a log. Raises StateError."""
        path = self.prepare(key)
        part = path.with_suffix(".part")
        try:
            part.write_bytes(text)
            os.replace(part, path)
        except OSError as error:
            raise StateError(f"cannot write {path}: {error.strerror}") from error

    def prepare(self, key: AttemptKey) -> Path:
        """Create the log's directory and return the log's path. Raises StateError."""
        path = self.log(key)
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise StateError(f"cannot create {path.parent}: {error.strerror}") from error
        return path

    def copy(self, key: AttemptKey, spec: Spec) -> str:
        """Copy a stored log to the file that the user has chosen with `--log`, if any. Blocks.

        Returns a message about a failure or a file that was moved out of the way, and otherwise "".
        """
        if not spec.log:
            return ""
        logs = self._list_logs(key, spec)
        if not logs:
            return ""
        from .replacement import ReplacementGuard

        try:
            path = _prepare_copy_path(key, spec)
            part = path.with_name(f".{path.name}.{key}")  # a hidden name, until the copy is complete
            guard = ReplacementGuard(path.parent, key)
            guard.keeps_all = True  # even if the job got that file, it has not written the log to it
            try:
                # The copy of an earlier attempt's log needs no backup, because that log is in the store.
                needs_backup = not self._is_earlier_copy(key, spec, path, scratch=part)
                _concatenate_logs(logs, part)
                if needs_backup:
                    guard.make_room(part, path)
                os.replace(part, path)
            finally:
                part.unlink(missing_ok=True)
        except (OSError, ValueError, UsageError) as error:
            reason = error.strerror if isinstance(error, OSError) else str(error)
            return f"cannot copy the log to {clean(spec.log, 200)}: {reason}"
        return guard.describe(spec.project)  # says where a file was moved; "" if none was

    def _list_logs(self, key: AttemptKey, spec: Spec) -> list[tuple[Path, _Reader]]:
        """Return the stored log of each rank of an attempt, with a reader for it."""
        logs = []
        for rank, reader in enumerate(_build_readers(spec)):
            log = self.log(key.of_rank(rank))
            if log.exists():
                logs.append((log, reader))
        return logs

    def _is_earlier_copy(self, key: AttemptKey, spec: Spec, path: Path, scratch: Path) -> bool:
        """Whether `path` is the unchanged copy of the last log before this attempt. Uses the free name `scratch`."""
        from .replacement import is_same_file

        for attempt in reversed(range(1, key.attempt)):
            if logs := self._list_logs(replace(key, attempt=attempt), spec):
                _concatenate_logs(logs, scratch)
                is_same = is_same_file(bytes(scratch), bytes(path))
                scratch.unlink()
                return is_same
        return False

    def remove(self, numbers: Iterable[int]) -> None:
        """Delete the logs and outputs of pruned submissions, except in directories that the user chose."""
        for number in numbers:
            with contextlib.suppress(OSError):
                shutil.rmtree(self._root / str(number))

    def _path(self, key: AttemptKey, suffix: str) -> Path:
        """Return a path of an attempt, as the module's docstring shows them. The key may be of another queue."""
        index = "-" if key.id.index is None else key.id.index
        rank = f"-{key.rank}" if key.rank else ""
        directory = self._root.with_name(key.queue) / str(key.id.number)
        return directory / f"{index}.{key.attempt}{rank}{suffix}"


def _find_last_line(output: bytes) -> str:
    """Return the last line that has text. A carriage return, as in a progress bar, begins a line too."""
    for line in reversed(_STYLING.sub(b"", output).splitlines()):
        if line.strip():
            return line.strip().decode("utf-8", "replace").replace("\t", " ")
    return ""


def _prepare_copy_path(key: AttemptKey, spec: Spec) -> Path:
    """Return the path for the user's copy of a log, and create its directory. Raises ValueError if it is no file."""
    path = expand_placeholders(spec.log, key.id, spec.name)
    # Without `{index}` or `{id}` in the path, all jobs of an array would share one file. So add the job's id.
    if key.id.index is not None and is_shared_path(spec.log):
        path = path.with_name(f"{path.stem}-{key.id}{path.suffix}")
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.exists() and not path.is_file():
        raise ValueError("not a regular file")
    return path


def _concatenate_logs(logs: Iterable[tuple[Path, _Reader]], path: Path) -> None:
    """Pass each log through its reader, and write the results one after the other to `path`."""
    with path.open("wb") as target:
        for log, reader in logs:
            with log.open("rb") as source:
                while chunk := source.read(CHUNK_SIZE):
                    target.writelines(data for _, data in reader(chunk))
                target.writelines(data for _, data in reader(b""))


def _build_readers(spec: Spec) -> list[_Reader]:
    """Return a reader for each log of an attempt, in the order of the ranks.

    The lines of ranks get the rank's number as a label. In the log of a project's job, markers tell standard error from
    standard output. Any other log counts as standard output.
    """
    has_log_per_rank = features_of(spec.engine).uses_runner  # true for gridtui's own engine, but not for schedulers
    if spec.has_ranks and has_log_per_rank:
        return [RankLabeller(rank, spec.mpi).feed for rank in range(spec.nodes)]
    if spec.has_ranks and spec.mpi:  # a scheduler has only one log, but under MPI each line's rank is known
        return [RankLabeller(0, spec.mpi).feed]
    if spec.project:
        return [StreamSplitter().feed]
    return [_read_as_stdout]


def _read_as_stdout(chunk: bytes) -> list[tuple[bool, bytes]]:
    """The reader for a log that does not tell the two streams apart."""
    return [(False, chunk)] if chunk else []


async def read_streams(
    queue: Queue,
    engines: EngineSet,
    id: JobId,
    number: int | None,
    follow: bool,
    on_unreachable: Callable[[str], None] | None,
) -> AsyncGenerator[tuple[bool, bytes]]:
    """Yield the output of a job as (is standard error, data), for `Jobs.read_streams`.

    `read_log` explains the arguments. Ranks are read one after the other, but with `follow` at the same time.
    """
    readers = _build_readers(queue.spec(id.number))
    logs = JobLogStore(queue.id)

    async def read(rank: int) -> AsyncIterator[tuple[bool, bytes]]:
        async for chunk in read_log(queue, logs, engines, id, number, follow, on_unreachable, rank):
            for piece in readers[rank](chunk):
                yield piece
        for piece in readers[rank](b""):  # the end of the log, which flushes the reader
            yield piece

    if len(readers) == 1 or not follow:
        for rank in range(len(readers)):
            async for piece in read(rank):
                yield piece
        return

    # Each rank's task puts its pieces here, and then None or its error.
    arrived: asyncio.Queue[tuple[bool, bytes] | Exception | None] = asyncio.Queue(len(readers))

    async def pump(rank: int) -> None:
        try:
            async for piece in read(rank):
                await arrived.put(piece)
            await arrived.put(None)
        except Exception as error:
            await arrived.put(error)

    tasks = [asyncio.create_task(pump(rank)) for rank in range(len(readers))]
    try:
        unfinished = len(tasks)
        while unfinished:
            item = await arrived.get()
            if item is None:
                unfinished -= 1
            elif isinstance(item, Exception):
                raise item
            else:
                yield item
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def read_log(
    queue: Queue,
    logs: JobLogStore,
    engines: EngineSet,
    id: JobId,
    number: int | None,
    follow: bool,
    on_unreachable: Callable[[str], None] | None = None,
    rank: int = 0,
) -> AsyncIterator[bytes]:
    """Yield the raw log of one rank of a job, from its node or from the store. See `Jobs.logs`.

    `number` chooses an attempt, and None means the latest. With `follow`, wait for more output until that attempt has
    ended, or without `number` until the job has ended. `on_unreachable` gets notices for the user; without it, the
    first failure to reach the node is raised.
    """
    queue.job(id)  # raises UsageError for an unknown job
    position = _LogPosition(queue, engines, id, follow, on_unreachable)
    current_number = number  # of the attempt that is being read; None means that the job's latest attempt is next
    finished_number = 0  # of the last attempt that was read to its end
    while True:
        job = queue.job(id)
        # `job.attempt` is the number of the latest attempt. It goes down if an attempt is taken back while it still
        # waits on its node.
        was_taken_back = current_number is not None and current_number > job.attempt
        if number is None and was_taken_back:
            current_number = None
        attempt = _find_attempt(queue, id, current_number or job.attempt)
        if attempt is None or attempt.key.attempt == finished_number:
            if not follow or job.state in ENDED:
                return
            await asyncio.sleep(MIN_INTERVAL)  # the next attempt is not on a node yet
            continue

        current_number = attempt.key.attempt
        if rank:  # the attempt itself is rank 0, and `peers` has the nodes from rank 1 on
            attempt = replace(attempt, key=attempt.key.of_rank(rank), node=attempt.peers[rank - 1])
        position.rewind_if_requeued(attempt)
        is_earlier_attempt = current_number != job.attempt
        has_left_node = job.state not in PLACED and attempt.ended is not None
        if is_earlier_attempt or has_left_node:  # so its log is in the store
            for chunk in _read_stored(logs, attempt, position.offset):
                yield chunk
            if number is not None or not follow:
                return
            # Go on with the next attempt, if the job gets one.
            position.reset()
            finished_number = current_number
            current_number = None
            continue

        if job.state in (JobState.RUNNING, JobState.FROZEN):
            try:
                while chunk := await position.read_from_node(attempt):
                    yield chunk
                    position.report_output_limit(len(chunk))
            except (SshError, EngineError) as error:
                if queue.job(id).state not in PLACED:
                    continue  # the dispatcher has stored the log and closed the connection
                if not position.tolerate_failure(error, attempt):
                    raise
        if not follow:
            return
        await position.wait_for_output(job.state)


class _LogPosition:
    """How far `read_log` has read a log, and how long it waits before it asks the node again."""

    def __init__(
        self, queue: Queue, engines: EngineSet, id: JobId, follow: bool, on_notice: Callable[[str], None] | None
    ) -> None:
        self._queue = queue
        self._engines = engines
        self._id = id
        self._follow = follow
        self._on_notice = on_notice
        self._output_limit = queue.spec(id.number).output_limit
        self._clock = asyncio.get_running_loop().time
        self._requeues = 0
        """How often a scheduler has started the attempt again, as far as we have noticed."""
        self.offset = 0
        """The number of bytes that were read."""
        self._delay = MIN_INTERVAL
        self._failing_since: float | None = None
        """When the reads began to fail, or None if they work."""

    def reset(self) -> None:
        """Prepare for the log of the next attempt."""
        self.offset = 0
        self._delay = MIN_INTERVAL
        self._failing_since = None

    def rewind_if_requeued(self, attempt: Attempt) -> None:
        """Go back to the beginning if a scheduler has started the attempt again, which begins a new log."""
        if self._requeues != len(attempt.earlier_nodes):
            self.offset = 0
            self._requeues = len(attempt.earlier_nodes)

    async def read_from_node(self, attempt: Attempt) -> bytes:
        """Return the next chunk of a running attempt's log, or b"" if it has no more for now."""
        engine = self._engines.get(attempt.engine)  # each time, because a borrowed engine may be closed between reads
        chunk = await engine.read(attempt.node, attempt.key, self.offset, CHUNK_SIZE)
        if chunk:
            self.offset += len(chunk)
            self._delay = MIN_INTERVAL
        else:
            self._failing_since = None
        return chunk

    def report_output_limit(self, chunk_size: int) -> None:
        """Tell the user if the log stops growing with the chunk that was just read."""
        limit = self._output_limit
        head_size = limit - limit // 16  # the node keeps the last sixteenth for the end of the output
        has_just_filled_head = self.offset - chunk_size < head_size <= self.offset
        if self._on_notice and has_just_filled_head:
            self._on_notice(f"the log has reached --output-limit {size(limit)}; its end follows after the job")

    def tolerate_failure(self, error: Exception, attempt: Attempt) -> bool:
        """Return whether to try again after a failed read. If so, tell the user about the first failure in a row.

        We try again only while following, and only if the user can be told. After `FOLLOW_TIMEOUT`, we give up, unless
        the job runs on several nodes or has forwarded ports.
        """
        if not self._follow or self._on_notice is None:
            return False
        # The dispatcher starts a job with ranks again elsewhere. A forward comes back when the laptop has a network.
        has_ports = JobLogStore(attempt.key.queue).ports(attempt.key).exists()
        waits_for_ever = bool(attempt.peers) or has_ports
        if self._failing_since is not None:
            return waits_for_ever or self._clock() - self._failing_since <= FOLLOW_TIMEOUT

        self._failing_since = self._clock()
        duration = "" if waits_for_ever else f" for {FOLLOW_TIMEOUT:g} s"
        self._on_notice(f"{error}; retrying{duration}")
        return True

    async def wait_for_output(self, state: JobState) -> None:
        """Pause until the next read is due, or the job leaves `state`. The pauses grow while the log is quiet."""
        due = self._clock() + self._delay
        # Poll the queue, because another process may end the job.
        while self._clock() < due and self._queue.job(self._id).state is state:  # noqa: ASYNC110
            await asyncio.sleep(_STATE_INTERVAL)
        self._delay = min(MAX_INTERVAL, self._delay * 1.5)


def _find_attempt(queue: Queue, id: JobId, number: int) -> Attempt | None:
    """Return an attempt, or None for number 0 (not started yet). Raises UsageError if it does not exist."""
    if not number:
        return None
    attempts = queue.attempts(id)
    for attempt in attempts:
        if attempt.key.attempt == number:
            return attempt
    raise UsageError(f"unknown attempt {number}: job {id} has {len(attempts)}")


def _read_stored(logs: JobLogStore, attempt: Attempt, offset: int) -> Iterator[bytes]:
    """Yield a stored log from `offset`. An attempt that printed nothing or was lost has none."""
    path = logs.log(attempt.key)
    try:
        with path.open("rb") as stream:
            stream.seek(offset)
            while chunk := stream.read(CHUNK_SIZE):
                yield chunk
    except FileNotFoundError:
        return
    except OSError as error:
        raise StateError(f"cannot read {path}: {error.strerror}") from error
