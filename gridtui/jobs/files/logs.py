"""Store, read and follow job logs. A log is on its node while the attempt runs, and on the controller afterwards.

<state>/jobs/<queue>/<number>/<index or ->.<attempt>.log       the log; <attempt>-<rank> for further nodes
<state>/jobs/<queue>/<number>/<index or ->.<attempt>/          the outputs, if the job has no `into`
<state>/jobs/<queue>/<number>/<index or ->.checkpoint/         see checkpoints.py
<state>/jobs/<queue>/<number>/<index or ->.delivered.json      the files that a project has got back
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from itertools import chain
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


class JobLogStore:
    """The stored logs. Each inventory has a directory, which is named like the prefix of its attempts' keys."""

    def __init__(self, queue: str) -> None:
        self._root = ensure_state_dir() / "jobs" / queue

    def log(self, key: AttemptKey) -> Path:
        """Return the path of a log. The file may be missing if the attempt printed nothing."""
        return self._path(key, ".log")

    def outputs(self, key: AttemptKey, spec: Spec) -> Path:
        """Return the directory for an attempt's outputs."""
        if spec.project and not spec.into:
            is_sent = any(job_input.name == PROJECT_INPUT for job_input in spec.inputs)
            return Path(spec.project, "" if is_sent else expand_placeholders("job-{number}/{index}", key.id, ""))
        return expand_placeholders(spec.into, key.id, spec.name) if spec.into else self._path(key, "")

    def checkpoints(self, key: AttemptKey) -> Path:
        return self.log(key).with_suffix("").with_suffix(".checkpoint")

    def delivered(self, key: AttemptKey) -> Path:
        return self.checkpoints(key).with_suffix(".delivered.json")

    def early(self, key: AttemptKey) -> Path:
        """Return the record of the files that were fetched while the attempt ran. It exists before the first."""
        return self._path(key, ".early.json")

    def start_early_delivery(self, key: AttemptKey) -> None:
        self.prepare(key)
        if not self.early(key).exists():
            write_json(self.early(key), {"schema": 1})

    def read_tail(self, key: AttemptKey) -> bytes:
        """Return the end of a stored log, if there is one."""
        with contextlib.suppress(OSError), self.log(key).open("rb") as stream:
            stream.seek(max(0, stream.seek(0, os.SEEK_END) - 4096))
            return stream.read()
        return b""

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
        """Copy a stored log to `spec.log`, and return a message or "". Blocks."""
        logs = (
            [(self.log(key.of_rank(rank)), reader) for rank, reader in enumerate(_build_readers(spec))]
            if spec.log
            else []
        )
        logs = [(log, reader) for log, reader in logs if log.exists()]
        if not logs:
            return ""
        from .replacement import ReplacementGuard

        try:
            path = expand_placeholders(spec.log, key.id, spec.name)
            if key.id.index is not None and is_shared_path(spec.log):  # one file per array element
                path = path.with_name(f"{path.stem}-{key.id}{path.suffix}")
            path.parent.mkdir(parents=True, exist_ok=True)
            if path.exists() and not path.is_file():
                raise ValueError("not a regular file")
            part = path.with_name(f".{path.name}.{key}")
            guard = ReplacementGuard(path.parent, key.id)
            try:
                with part.open("wb") as target:
                    for log, feed in logs:
                        with log.open("rb") as source:
                            for chunk in chain(iter(partial(source.read, CHUNK_SIZE), b""), [b""]):
                                target.writelines(data for _, data in feed(chunk))
                # The log of an earlier attempt remains in the store.
                if not any(self.log(replace(key, attempt=number)).exists() for number in range(1, key.attempt)):
                    guard.make_room(part, path)
                os.replace(part, path)
            finally:
                part.unlink(missing_ok=True)
        except (OSError, ValueError, UsageError) as error:
            reason = error.strerror if isinstance(error, OSError) else str(error)
            return f"cannot copy the log to {clean(spec.log, 200)}: {reason}"
        return guard.describe(spec.project)

    def remove(self, numbers: Iterable[int]) -> None:
        """Delete the logs and outputs of pruned submissions, except in directories that the user chose."""
        for number in numbers:
            with contextlib.suppress(OSError):
                shutil.rmtree(self._root / str(number))

    def _path(self, key: AttemptKey, suffix: str) -> Path:
        index = "-" if key.id.index is None else key.id.index
        rank = f"-{key.rank}" if key.rank else ""
        directory = self._root.with_name(key.queue) / str(key.id.number)
        return directory / f"{index}.{key.attempt}{rank}{suffix}"


CHUNK_SIZE = 64 << 10
MIN_INTERVAL, MAX_INTERVAL = 0.1, 1.0
"""Seconds between reads: right after new output, and after a quiet period."""
_STATE_INTERVAL = 0.05
FOLLOW_TIMEOUT = 60.0
"""Seconds without a response after which following fails."""


def _build_readers(spec: Spec) -> list[Callable[[bytes], list[tuple[bool, bytes]]]]:
    """Return a function for each log of an attempt, which turns its chunks into (is standard error, data)."""
    has_log_per_rank = features_of(spec.engine).uses_runner
    if spec.has_ranks and (spec.mpi or has_log_per_rank):
        logs = spec.nodes if has_log_per_rank else 1
        return [RankLabeller(rank, spec.mpi).feed for rank in range(logs)]
    return [StreamSplitter().feed if spec.project else lambda chunk: [(False, chunk)] * bool(chunk)]


async def read_streams(
    queue: Queue,
    engines: EngineSet,
    id: JobId,
    number: int | None,
    follow: bool,
    on_unreachable: Callable[[str], None] | None,
) -> AsyncGenerator[tuple[bool, bytes]]:
    """Implement `Jobs.read_streams`. Ranks are read one after the other, and followed together."""
    readers = _build_readers(queue.spec(id.number))
    logs = JobLogStore(queue.id)

    async def read(rank: int) -> AsyncIterator[tuple[bool, bytes]]:
        async for chunk in read_log(queue, logs, engines, id, number, follow, on_unreachable, rank):
            for pair in readers[rank](chunk):
                yield pair
        for pair in readers[rank](b""):
            yield pair

    if len(readers) == 1 or not follow:
        for rank in range(len(readers)):
            async for pair in read(rank):
                yield pair
        return
    arrived: asyncio.Queue[tuple[bool, bytes] | Exception | None] = asyncio.Queue(len(readers))

    async def pump(rank: int) -> None:
        try:
            async for pair in read(rank):
                await arrived.put(pair)
            await arrived.put(None)
        except Exception as error:
            await arrived.put(error)

    tasks = [asyncio.create_task(pump(rank)) for rank in range(len(readers))]
    try:
        for _ in tasks:
            while (item := await arrived.get()) is not None:
                if isinstance(item, Exception):
                    raise item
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
    """Yield the raw log of one rank; see `Jobs.logs`."""
    queue.job(id)  # raises UsageError for an unknown job
    offset = 0
    delay = MIN_INTERVAL
    finished = 0
    current = number
    requeues = 0
    limit = queue.spec(id.number).output_limit
    clock = asyncio.get_running_loop().time
    since: float | None = None
    while True:
        job = queue.job(id)
        if number is None and (current or 0) > job.attempt:  # it was taken back from a backlog
            current = None
        attempt = _find_attempt(queue, id, current or job.attempt)
        if attempt is None or attempt.key.attempt == finished:
            if not follow or job.state in ENDED:
                return
            await asyncio.sleep(MIN_INTERVAL)  # not placed yet
            continue
        current = attempt.key.attempt
        if rank:
            attempt = replace(attempt, key=attempt.key.of_rank(rank), node=attempt.peers[rank - 1])
        if requeues != len(attempt.earlier_nodes):  # the scheduler has started the attempt again, with a new log
            offset = 0
            requeues = len(attempt.earlier_nodes)
        if current != job.attempt or (job.state not in PLACED and attempt.ended is not None):
            for chunk in _read_stored(logs, attempt, offset):
                yield chunk
            if number is not None or not follow:
                return
            offset = 0
            delay = MIN_INTERVAL
            since = None
            finished = current
            current = None
            continue
        if job.state in (JobState.RUNNING, JobState.FROZEN):
            try:  # a borrowed engine may be closed between two reads
                while data := await engines.get(attempt.engine).read(attempt.node, attempt.key, offset, CHUNK_SIZE):
                    offset += len(data)
                    delay = MIN_INTERVAL
                    yield data
                    if on_unreachable and offset - len(data) < limit - limit // 16 <= offset:
                        on_unreachable(
                            f"the log has reached --output-limit {size(limit)}; its end follows after the job"
                        )
                since = None
            except (SshError, EngineError) as error:
                if queue.job(id).state not in PLACED:
                    continue  # the dispatcher has stored the log and closed the connection
                # The dispatcher starts a job with ranks again elsewhere.
                is_late = since is not None and clock() - since > FOLLOW_TIMEOUT and not attempt.peers
                if not follow or on_unreachable is None or is_late:
                    raise
                if since is None:
                    since = clock()
                    on_unreachable(f"{error}; retrying{'' if attempt.peers else f' for {FOLLOW_TIMEOUT:g} s'}")
        if not follow:
            return
        due = clock() + delay
        while clock() < due and queue.job(id).state is job.state:  # noqa: ASYNC110 - another process may end it
            await asyncio.sleep(_STATE_INTERVAL)
        delay = min(MAX_INTERVAL, delay * 1.5)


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
            yield from iter(lambda: stream.read(CHUNK_SIZE), b"")
    except FileNotFoundError:
        return
    except OSError as error:
        raise StateError(f"cannot read {path}: {error.strerror}") from error
