"""Announce the end of submissions that have `notify`.

The *outbox* sends the notifications. It remembers which submissions it has announced, so any dispatcher can continue.
"""

from __future__ import annotations

import asyncio

from ..._base.ticks import wait_for_tick
from ...errors import GridtuiError
from ...model import State, duration
from ...settings import NotifySettings
from ..engines.guarded import WarningCallback
from ..model import Job, JobState
from ..queue import Queue, SubmissionProgress

INTERVAL = 2.0
"""Seconds between checks for ended submissions."""


class NotifyStep:
    """Passes ended submissions to the outbox."""

    def __init__(self, queue: Queue, settings: NotifySettings, on_warning: WarningCallback) -> None:
        self._queue = queue
        self._settings = settings
        self._on_warning = on_warning
        self._seen_change = 0
        """The queue's change number at the last check; 0 before the first."""
        self._has_used_outbox = False
        self._last_error = ""

    async def run(self) -> None:
        while True:
            await wait_for_tick(INTERVAL)
            await self.announce()

    async def announce(self, last: bool = False) -> None:
        """Announce what has ended, and warn of failures. `last` sends at once, for a dispatcher that is stopping."""
        if not self._settings.path.exists():  # no notification services are set up
            return
        try:
            errors = await asyncio.to_thread(self._announce, last)
        except GridtuiError as error:
            is_repeated = str(error) == self._last_error
            self._last_error = str(error)
            errors = [] if is_repeated else [f"cannot notify: {error}"]
        for text in errors:
            self._on_warning(None, text)  # None: the warning is about no particular node

    def _announce(self, last: bool) -> list[str]:
        """Pass newly ended submissions to the outbox, and return its delivery errors. Runs in a thread.

        `last` is as in `announce`. Once the outbox has been used, each call also lets it deliver what it still holds.
        """
        # By `QUEUE.NUMBER`: the end time, state, title and text.
        notifications: dict[str, tuple[float, State, str, str]] = {}
        with self._queue.reopen() as queue:  # this thread needs its own connection to the database
            # The change number rises with each change of the queue. Only submissions with newer changes are returned.
            change_number, ended = queue.announcements.ended_with_notify(after=self._seen_change)
            for submission in ended:
                state, title, text = _describe(queue, submission)
                notifications[f"{queue.id}.{submission.number}"] = (submission.ended or 0.0, state, title, text)

        errors = []
        if ended or self._has_used_outbox:
            from ...monitor.notify import Outbox

            outbox = Outbox(self._settings)
            self._has_used_outbox = True
            # Only the first check finds all ended submissions. `complete` lets the outbox forget those not among them.
            is_first_check = not self._seen_change
            outbox.add_jobs(notifications, complete=is_first_check, send_now=last)
            errors = outbox.deliver()
        self._seen_change = change_number
        return errors


def _describe(queue: Queue, submission: SubmissionProgress) -> tuple[State, str, str]:
    """Return the state, title and text of a notification. The text adds why the first unsuccessful job ended."""
    # `counts` has the number of jobs in each state. The result is `3 succeeded, 1 failed`, or `failed` for one job.
    if submission.array:
        result = ", ".join(f"{count} {state}" for state, count in submission.counts.items())
    else:
        result = ", ".join(submission.counts)
    name = f" ({submission.name})" if submission.name else ""
    title = f"job {submission.number}{name}: {result}"
    if submission.started and submission.ended:
        title += f" after {duration(submission.ended - submission.started)}"

    text = title
    bad_states = [state for state in submission.counts if state is not JobState.SUCCEEDED]
    if not bad_states:
        return State.OK, title, text
    bad_jobs = queue.jobs(numbers=[submission.number], states=bad_states, limit=1)
    if bad_jobs:
        text += _format_failure(bad_jobs[0])
    return State.WARNING, title, text


def _format_failure(job: Job) -> str:
    """Return a suffix such as `; 12.3 on web1: exit status 1`, or "" if it is unknown why the job has ended."""
    why = job.why
    if not why and job.exit:
        why = f"exit status {job.exit}"
    if not why:
        return ""
    on_node = f" on {job.node}" if job.node else ""
    return f"; {job.id}{on_node}: {why}"
