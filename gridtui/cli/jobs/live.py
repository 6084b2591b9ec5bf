"""Print a job's output as it arrives, with its progress bars, and report the attempts that fail."""

from __future__ import annotations

import asyncio
import codecs
import contextlib
import os
import re
import select
import stat
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, TextIO

from ...jobs.model import ENDED, Attempt, Job, JobId, JobState
from ...jobs.queue.transitions import HANDED_OVER, SENDING
from ...model import clean
from ...model.engines import features_of
from .. import output
from ..progress import ProgressBoard

if TYPE_CHECKING:
    from ...jobs.jobs import Jobs

_STYLING = re.compile(r"\x1b\[[0-9;]{0,30}[mAK]")
"""Colours, and the cursor movements of progress bars (ECMA-48). They are dropped."""
_UNFINISHED = re.compile(r"\x1b(?:\[[0-9;]{0,30})?\Z")
_LINE = re.compile(r"[^\t\n\r]+")
_MAX_NOTES = 10


class LivePrinter:
    """Writes one stream of a job. Unless `is_raw`, the only control characters that pass are tab, newline and carriage return."""

    def __init__(self, stream: TextIO, is_raw: bool = False) -> None:
        self._stream = stream
        self._is_raw = is_raw
        self._pending = ""
        self._decoder = codecs.getincrementaldecoder("utf-8")("surrogateescape")
        self.is_mid_line = self.has_replaced = self._is_pipe = False
        with contextlib.suppress(OSError):
            self._is_pipe = stat.S_ISFIFO(os.fstat(stream.fileno()).st_mode)

    def write(self, chunk: bytes) -> None:
        """An empty chunk ends the stream."""
        output.raw(self._convert(chunk), self._stream)

    async def feed(self, chunk: bytes) -> None:
        """Like `write`, but a slow reader such as a pager does not block the event loop, which may be dispatching."""
        if not self._is_pipe:
            self.write(chunk)
            return
        content = self._convert(chunk)
        loop = asyncio.get_running_loop()
        has_room = asyncio.Event()
        for start in range(0, len(content), select.PIPE_BUF):
            if not select.select([], [self._stream], [], 0)[1]:
                has_room.clear()
                loop.add_writer(self._stream, has_room.set)
                try:
                    await has_room.wait()
                finally:
                    loop.remove_writer(self._stream)
            output.raw(content[start : start + select.PIPE_BUF], self._stream)

    def _convert(self, chunk: bytes) -> bytes:
        self.is_mid_line = not chunk.endswith(b"\n") if chunk else self.is_mid_line
        if not self._is_raw:
            text = self._pending + self._decoder.decode(chunk, final=not chunk)
            end = match.start() if chunk and (match := _UNFINISHED.search(text, max(0, len(text) - 40))) else len(text)
            text, self._pending = _STYLING.sub("", text[:end]), text[end:]
            safe = _LINE.sub(lambda line: clean(line[0], len(line[0])), text)
            self.has_replaced |= safe != text
            chunk = safe.encode(self._stream.encoding, "replace")
        return chunk

    def end_line(self) -> None:
        if self.is_mid_line:
            self.write(b"\n")


async def follow_job(
    jobs: Jobs,
    id: JobId,
    streams: Sequence[LivePrinter],
    note: Callable[[str], None],
    on_start: Callable[[Job, Attempt], Awaitable[None]] | None = None,
) -> None:
    """Print the current and all later attempts to `streams` (output, errors). A board is shown only while the job waits."""
    number = max(1, jobs.show(id).job.attempt)
    while True:
        details = jobs.show(id)
        job = details.job
        attempt = next((attempt for attempt in details.attempts if attempt.key.attempt == number), None)
        if attempt is None or (attempt.started is None and attempt.ended is None):
            if job.state in ENDED:
                return
            await asyncio.sleep(0.03 if job.state is JobState.STARTING else 0.1)
            continue
        if attempt.started is not None:
            with ProgressBoard.paused():
                if on_start:
                    await on_start(job, attempt)
                async with contextlib.aclosing(jobs.read_streams(id, number, True, note)) as chunks:
                    async for is_stderr, chunk in chunks:
                        await streams[is_stderr].feed(chunk)
            for stream in streams:
                stream.write(b"")
        details = jobs.show(id)
        if details.job.state not in ENDED or details.job.attempt > number:
            attempt = next(attempt for attempt in details.attempts if attempt.key.attempt == number)
            why = attempt.why
            if (
                attempt.cause is None
                and features_of(attempt.engine).fetches_unfinished
                and (details.spec.project or details.spec.checkpoints)
            ):
                why += f"; what it wrote there is not delivered: gridtui job fetch {id}"
            note(_describe_retry(id, number, ", ".join((attempt.node, *attempt.peers)) or attempt.engine, why))
        number += 1


async def report_retries(jobs: Jobs, ids: Sequence[JobId], note: Callable[[str], None]) -> None:
    """Report the first few reasons for which jobs are queued again."""
    numbers = sorted({id.number for id in ids})[:100]
    reported = set[tuple[str, str]]()
    while len(reported) < _MAX_NOTES:
        for job in jobs.list(numbers=numbers, states=[JobState.QUEUED], limit=_MAX_NOTES):
            if (
                not job.attempt
                or job.why.partition("; ")[0] in ("", SENDING, HANDED_OVER)
                or (job.node, job.why) in reported
            ):
                continue
            # In a backlog or a scheduler, the job already has its next attempt.
            ended = [attempt for attempt in jobs.show(job.id).attempts if attempt.ended is not None]
            if ended:
                reported.add((job.node, job.why))
                note(_describe_retry(job.id, ended[-1].key.attempt, job.node or job.engine, job.why))
        await asyncio.sleep(0.4)  # the shortest delay of a retry is a second


def _describe_retry(id: JobId, attempt: int, node: str, why: str) -> str:
    return clean(f"job {id} is queued again after attempt {attempt} on {node}: {why}")
