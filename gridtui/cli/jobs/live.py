"""Print a job's output as it arrives, with its progress bars, and report the attempts that fail.

An attempt is one run of a job. After a failed attempt, the job may be queued again. Functions that take `note` call it
with each message for the user.
"""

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
"""Matches the beginning of such a sequence at the end of a text, such as `ESC [3`."""
_MAX_SEQUENCE_LENGTH = 40
"""More characters than `_UNFINISHED` can match."""
_LINE = re.compile(r"[^\t\n\r]+")
"""Matches the text between the control characters that may pass."""
_MAX_NOTES = 10
"""The most retries that `report_retries` reports."""
_MAX_WATCHED_SUBMISSIONS = 100


class LivePrinter:
    """Writes one stream of a job's output, chunk by chunk.

    Unless `is_raw`, the only control characters that pass are tab, newline and carriage return.
    """

    def __init__(self, stream: TextIO, is_raw: bool = False) -> None:
        self._stream = stream
        self._is_raw = is_raw
        self._pending = ""
        """The start of an escape sequence, whose rest should come with the next chunk."""
        self._decoder = codecs.getincrementaldecoder("utf-8")("surrogateescape")
        self.is_mid_line = False
        """Whether the output so far ends without a newline."""
        self.has_replaced = False
        """Whether any control character has been replaced."""
        self._is_pipe = False
        with contextlib.suppress(OSError):
            self._is_pipe = stat.S_ISFIFO(os.fstat(stream.fileno()).st_mode)

    def write(self, chunk: bytes) -> None:
        """Write a chunk at once. An empty chunk ends the stream."""
        output.raw(self._convert(chunk), self._stream)

    async def feed(self, chunk: bytes) -> None:
        """Like `write`, but a slow reader such as a pager does not block the event loop, which may be dispatching."""
        if not self._is_pipe:
            self.write(chunk)
            return
        content = self._convert(chunk)
        # A pipe that has room takes PIPE_BUF bytes without blocking.
        for start in range(0, len(content), select.PIPE_BUF):
            _, writable, _ = select.select([], [self._stream], [], 0)  # only looks, without waiting
            if not writable:
                await self._wait_for_room()
            output.raw(content[start : start + select.PIPE_BUF], self._stream)

    async def _wait_for_room(self) -> None:
        """Wait until the pipe can be written to."""
        loop = asyncio.get_running_loop()
        has_room = asyncio.Event()
        loop.add_writer(self._stream, has_room.set)
        try:
            await has_room.wait()
        finally:
            loop.remove_writer(self._stream)

    def _convert(self, chunk: bytes) -> bytes:
        """Return the bytes to write for a chunk: without colours, and with other control characters replaced."""
        is_last = not chunk
        if not is_last:
            self.is_mid_line = not chunk.endswith(b"\n")
        if self._is_raw:
            return chunk

        text = self._pending + self._decoder.decode(chunk, final=is_last)
        self._pending = ""
        if not is_last:
            # The chunk may end in the middle of an escape sequence. Keep that part until the rest arrives.
            tail_start = max(0, len(text) - _MAX_SEQUENCE_LENGTH)
            if match := _UNFINISHED.search(text, tail_start):
                self._pending = match[0]
                text = text[: match.start()]

        text = _STYLING.sub("", text)
        safe = _LINE.sub(_clean_match, text)
        if safe != text:
            self.has_replaced = True
        return safe.encode(self._stream.encoding, "replace")

    def end_line(self) -> None:
        """Finish the job's current line, so that a message can follow on a line of its own."""
        if self.is_mid_line:
            self.write(b"\n")


def _clean_match(match: re.Match[str]) -> str:
    """Replace the control characters in the matched text, without shortening it."""
    text = match[0]
    return clean(text, limit=len(text))


def format_title(job: Job) -> str:
    """Return the line above the output of one job of an array, with its parameters: `--- 6.3 lr=0.1 seed=3`."""
    return clean(f"--- {job.id} {job.item}".rstrip(), limit=300)


async def follow_job(
    jobs: Jobs,
    id: JobId,
    streams: Sequence[LivePrinter],
    note: Callable[[str], None],
    on_start: Callable[[Job, Attempt], Awaitable[None]] | None = None,
) -> None:
    """Print the output of a job's current attempt and of all later ones, until the job has ended.

    `streams` are the printers for standard output and standard error. `on_start` is called before the output of each
    attempt. A progress board is shown only while the job waits.
    """
    attempt_number = max(1, jobs.show(id).job.attempt)  # attempts count from 1; a job has 0 before its first
    while True:
        details = jobs.show(id)
        job = details.job
        attempt = _find_attempt(details.attempts, attempt_number)
        if attempt is None or (attempt.started is None and attempt.ended is None):  # it is still to come
            if job.state in ENDED:
                return
            poll_seconds = 0.03 if job.state is JobState.STARTING else 0.1  # look more often when output is near
            await asyncio.sleep(poll_seconds)
            continue

        if attempt.started is not None:  # otherwise it has ended without starting, and has no output
            with ProgressBoard.paused():
                if on_start:
                    await on_start(job, attempt)
                await _copy_output(jobs, id, attempt_number, streams, note)
            for stream in streams:
                stream.write(b"")  # ends the stream

        _report_if_retried(jobs, id, attempt_number, note)
        attempt_number += 1


def _find_attempt(attempts: Sequence[Attempt], number: int) -> Attempt | None:
    for attempt in attempts:
        if attempt.key.attempt == number:
            return attempt
    return None


async def _copy_output(
    jobs: Jobs, id: JobId, attempt_number: int, streams: Sequence[LivePrinter], note: Callable[[str], None]
) -> None:
    """Print what one attempt writes, until it ends."""
    stdout, stderr = streams
    async with contextlib.aclosing(jobs.read_streams(id, attempt_number, follow=True, on_note=note)) as chunks:
        async for is_stderr, chunk in chunks:
            printer = stderr if is_stderr else stdout
            await printer.feed(chunk)


def _report_if_retried(jobs: Jobs, id: JobId, attempt_number: int, note: Callable[[str], None]) -> None:
    """Say why an attempt has ended, if it was not the job's last."""
    details = jobs.show(id)
    was_last = details.job.state in ENDED and details.job.attempt <= attempt_number
    if was_last:
        return
    attempt = _find_attempt(details.attempts, attempt_number)
    assert attempt is not None

    why = attempt.why
    # An attempt has no `cause` if its node has not reported how it ended, as when the node was lost. Its files may then
    # still be there, and some engines can fetch them.
    has_files_of_interest = details.spec.project or details.spec.checkpoints
    may_have_written = attempt.cause is None and attempt.started is not None
    if may_have_written and features_of(attempt.engine).fetches_unfinished and has_files_of_interest:
        why += f"; what it wrote there is not delivered: gridtui job fetch {id}"
    nodes = ", ".join((attempt.node, *attempt.peers))  # peers are the other nodes of a job that runs on several
    place = nodes or attempt.engine
    note(_describe_retry(id, attempt_number, place, why))


async def report_retries(jobs: Jobs, ids: Sequence[JobId], note: Callable[[str], None]) -> None:
    """Watch these jobs, and say why they are queued again. Each reason is reported once for each node.

    This runs until it is cancelled, or has made at least `_MAX_NOTES` reports.
    """
    numbers = sorted({id.number for id in ids})[:_MAX_WATCHED_SUBMISSIONS]
    reported: set[tuple[str, str]] = set()
    printed: set[str] = set()
    while len(reported) < _MAX_NOTES:
        for job in jobs.list(numbers=numbers, states=[JobState.QUEUED], limit=_MAX_NOTES):
            first_reason, _, _ = job.why.partition("; ")
            waits_normally = first_reason in ("", SENDING, HANDED_OVER)  # none of these tells of a failure
            has_had_attempt = job.attempt > 0
            if not has_had_attempt or waits_normally or (job.node, job.why) in reported:
                continue
            # A job that waits on a node or in a scheduler already has its next attempt. So find the last ended one.
            ended = [attempt for attempt in jobs.show(job.id).attempts if attempt.ended is not None]
            if ended:
                reported.add((job.node, job.why))
                attempt = ended[-1]
                why = attempt.why or job.why  # the job's own reason may already say what it waits for now
                text = _describe_retry(job.id, attempt.key.attempt, job.node or job.engine, why)
                if text not in printed:
                    printed.add(text)
                    note(text)
        await asyncio.sleep(0.4)  # the shortest delay of a retry is a second


def _describe_retry(id: JobId, attempt: int, place: str, why: str) -> str:
    reason = why.removeprefix(f"{place}: ")
    return clean(f"job {id} is queued again after attempt {attempt} on {place}: {reason}")
