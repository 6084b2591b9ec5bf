"""Announce the end of submissions that have `notify`. The outbox remembers which it has, so any dispatcher can continue."""

from __future__ import annotations

import asyncio

from ..._base.ticks import wait_for_tick
from ...errors import GridtuiError
from ...model import State, duration
from ...settings import NotifySettings
from ..engines.guarded import WarningCallback
from ..model import JobState
from ..queue import Queue, SubmissionProgress

INTERVAL = 2.0
"""Seconds."""


class NotifyStep:
    def __init__(self, queue: Queue, settings: NotifySettings, on_warning: WarningCallback) -> None:
        self._queue = queue
        self._settings = settings
        self._on_warning = on_warning
        self._change = 0
        self._used = False
        self._error = ""

    async def run(self) -> None:
        while True:
            await wait_for_tick(INTERVAL)
            await self.announce()

    async def announce(self, last: bool = False) -> None:
        if not self._settings.path.exists():
            return
        try:
            errors = await asyncio.to_thread(self._announce, last)
        except GridtuiError as error:
            errors = [f"cannot notify: {error}"] if str(error) != self._error else []
            self._error = str(error)
        for text in errors:
            self._on_warning(None, text)

    def _announce(self, last: bool) -> list[str]:
        with self._queue.reopen() as queue:
            change, ended = queue.announcements.ended_with_notify(self._change)
            lines = {
                f"{queue.id}.{submission.number}": (submission.ended or 0.0, *_describe(queue, submission))
                for submission in ended
            }
        errors = []
        if ended or self._used:
            from ...monitor.notify import Outbox

            self._used, outbox = True, Outbox(self._settings)
            outbox.add_jobs(lines, complete=not self._change, send_now=last)
            errors = outbox.deliver()
        self._change = change
        return errors


def _describe(queue: Queue, submission: SubmissionProgress) -> tuple[State, str, str]:
    """Return the state, title and text of the notification."""
    bad = [state for state in submission.counts if state is not JobState.SUCCEEDED]
    result = ", ".join(f"{count} {state}" if submission.array else state for state, count in submission.counts.items())
    text = f"job {submission.number}{f' ({submission.name})' if submission.name else ''}: {result}"
    if submission.started and submission.ended:
        text += f" after {duration(submission.ended - submission.started)}"
    title = text
    for job in queue.jobs(numbers=[submission.number], states=bad, limit=1) if bad else ():
        why = job.why or (f"exit status {job.exit}" if job.exit else "")
        text += f"; {job.id}{job.node and f' on {job.node}'}: {why}" if why else ""
    return State.WARNING if bad else State.OK, title, text
