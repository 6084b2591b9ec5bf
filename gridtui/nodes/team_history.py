"""Get history from the team's watcher, and keep the latest answers for the dashboard.

An *excerpt* is the part of the watcher's recording that one request asks for (`monitor.recorder.excerpt`). Readers see
it combined with this machine's recording (`monitor.recorder.combined`). All times here are by this machine's clock.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from ..errors import StateError
from ..events import Event, VerdictChanged
from ..model import Node, Verdict
from ..monitor.event_text import event_time
from ..monitor.health import has_changed
from ..monitor.recorder.combined import CombinedRecording, open_combined
from ..monitor.recorder.excerpt import Excerpt, HistoryRequest, shift_excerpt
from ..monitor.recorder.merged_rows import CONFIRMATION_TIME
from ..monitor.team import history
from ..monitor.team.history import LAST_TIME, Page
from ..monitor.team.protocol import WatcherError, describe_lost_recording
from ..monitor.team.sharing import list_local_nodes
from .access import NodeAccess

if TYPE_CHECKING:
    from .watcher_link import WatcherLink

TIMEOUT = 10.0
"""Seconds to wait for one page of an answer."""
MAX_BYTES = 512_000_000
"""Of all pages of one answer, without compression."""
CLOCK_TOLERANCE = 3.0
"""Seconds. A smaller change in the offset of the clocks is noise, and must not move what is shown."""
WRITE_INTERVAL = 72.0
"""Seconds after which a recorder has certainly written again. It waits a minute, and then for the end of a slot."""
MIN_AGE = 15.0
"""Seconds before a request is repeated, whether it has succeeded or failed."""
LOG_AGE = 600.0
"""Seconds after which the event log is fetched again. Until then, this machine's own events continue it."""
LOG_LENGTH = 1000
KEPT_ANSWERS = 12


class _KeptAnswer(NamedTuple):
    request: HistoryRequest
    excerpt: Excerpt
    asked_at: float


class _Log(NamedTuple):
    events: Sequence[Event]
    """The latest ones of both recordings."""
    lacks: Callable[[Event], bool]
    """Whether an event of this machine's monitor must be added to them."""


class TeamHistory:
    """The history that the team's watcher has recorded."""

    def __init__(self, link: WatcherLink, access: NodeAccess, find_recording: Callable[[], Path | None]) -> None:
        """`find_recording` returns the path of this machine's recording."""
        self.link = link
        self.error: WatcherError | None = None
        """Why the latest `refresh` has failed."""
        self.is_own = False
        """Whether the watcher has turned out to write this machine's recording, so that it need not be asked."""
        self.warning = ""
        """Why the latest answer is incomplete."""
        self._access = access
        self._find_recording = find_recording
        self._offset = 0.0
        """The seconds by which the watcher's clock is ahead."""
        self._failed_at = 0.0
        self._expired_at = 0.0
        """Answers from before this time are renewed."""
        self._log_age = MIN_AGE
        """The first log lacks the minute before our start, which this machine has not seen either."""
        self._answers: list[_KeptAnswer] = []
        """Newest first."""
        self._log_answer: _KeptAnswer | None = None
        self._log: _Log | None = None

    # ---- one request ----

    async def fetch(self, request: HistoryRequest) -> Excerpt | None:
        """Ask the watcher. Return None if its recording is this machine's own. Raises WatcherError."""
        own_machine = list_local_nodes(self._access.nodes, self.link.name)  # on the watcher, it may be another one
        names = [name for name in request.nodes if name not in own_machine]
        pages: list[Page] = []
        async with self._access.hold_connections():  # all pages share one login
            while names or not pages:
                page = await self._fetch_page(replace(request, nodes=tuple(names[: history.MAX_NODES])))
                if page is None:
                    return None
                pages.append(page)
                del names[: page.done]
                if sum(page.size for page in pages) > MAX_BYTES:
                    hint = "fix: choose fewer nodes, or a shorter period"
                    raise WatcherError(self.link.name, "it has too much history for one request", hint=hint)

        nodes = {name: node for page in pages for name, node in page.excerpt.nodes.items()}
        return await asyncio.to_thread(shift_excerpt, replace(pages[0].excerpt, nodes=nodes), -self._offset)

    async def _fetch_page(self, request: HistoryRequest) -> Page | None:
        if self.is_own:
            return None
        fields = history.encode_request(request)
        answer = await self.link.ask("history", fields, timeout=TIMEOUT, limit=history.MAX_PAGE_BYTES)
        self.warning = str(describe_lost_recording(self.link.name)) if answer.cannot_record else ""
        if answer.is_own:
            self.is_own = True
            return None
        if abs(answer.offset - self._offset) > CLOCK_TOLERANCE:
            self._offset = answer.offset
        try:
            page = await asyncio.to_thread(history.read_page, request, answer.fields, answer.payload, self.link.name)
        except StateError as error:
            hint = "fix: run the same release of gridtui there and here"
            raise WatcherError(self.link.name, "its history is invalid", hint=hint) from error
        return page

    def open(
        self, excerpt: Excerpt, request: HistoryRequest, nodes: Mapping[str, Node] | None = None
    ) -> CombinedRecording:
        """Combine the answer to a request with this machine's recording. Blocks. Raises StateError.

        `nodes` has the descriptions of the requested nodes. By default, they are those of the inventory.
        """
        return open_combined(self._find_recording(), excerpt, request, nodes or self._access.nodes)

    def explain_replay(self) -> str:
        """Return the note that a replay does not show the watcher's recording, and how to get that."""
        return (
            f"a replay shows this machine's recording; for that of the watcher {self.link.name},"
            " run `gridtui history export --plain FILE`, then `gridtui replay FILE`"
        )

    # ---- kept answers, for the dashboard ----

    def recall(self, request: HistoryRequest) -> Excerpt | None:
        """Return the latest kept answer to a request, however old it is; None if there is none."""
        answer = self._find_answer(request)
        return answer.excerpt if answer else None

    def is_due(self, request: HistoryRequest) -> bool:
        """Whether the watcher should be asked now, because no fresh answer is kept."""
        # While a plot has not moved by one step, this machine's own recording is a good enough continuation.
        return self._needs_renewal(self._find_answer(request), min_age=max(MIN_AGE, request.step))

    def expire(self) -> None:
        """Make all kept answers due, because this machine has not recorded the time since then."""
        self._expired_at = time.time()

    def _find_answer(self, request: HistoryRequest) -> _KeptAnswer | None:
        return next((answer for answer in self._answers if answer.request.covers(request)), None)

    def _needs_renewal(self, answer: _KeptAnswer | None, min_age: float) -> bool:
        now = time.time()  # unlike the monotonic clock, this one runs while a laptop is closed
        if self.is_own or self._failed_at <= now < self._failed_at + MIN_AGE:
            return False
        if answer is None or self.error or not self._expired_at <= answer.asked_at <= now:
            return True
        if answer.request.until < answer.excerpt.until:  # the watcher will add nothing to this period
            return False
        return now >= max(answer.asked_at + min_age, answer.excerpt.until + WRITE_INTERVAL)

    async def refresh(self, request: HistoryRequest) -> None:
        """Ask the watcher, and keep its answer for `recall`. A failure sets `error`."""
        answer = await self._try_fetch(request)
        if answer:
            others = [other for other in self._answers if not request.covers(other.request)]
            self._answers = [answer, *others][:KEPT_ANSWERS]

    async def _try_fetch(self, request: HistoryRequest) -> _KeptAnswer | None:
        asked_at = time.time()
        try:
            excerpt = await self.fetch(request)
        except WatcherError as error:
            self.error = error
            self._failed_at = time.time()
            return None
        self.error = None
        return _KeptAnswer(request, excerpt, asked_at) if excerpt else None

    # ---- the event log ----

    async def refresh_log(self) -> bool:
        """Fetch the watcher's latest events for `merge_log`, if that is due. Return whether it was."""
        nodes = self._access.nodes
        request = HistoryRequest(0.0, LAST_TIME, tuple(nodes), newest=LOG_LENGTH)
        kept = self._log_answer
        if not self._needs_renewal(kept if kept and kept.request == request else None, self._log_age):
            return False
        answer = await self._try_fetch(request)
        if answer:
            self._log_age = LOG_AGE if kept else MIN_AGE
            self._log = await asyncio.to_thread(self._read_log, answer, nodes)
            self._log_answer = answer
        return True

    def _read_log(self, answer: _KeptAnswer, nodes: Mapping[str, Node]) -> _Log:
        try:
            recording = self.open(answer.excerpt, answer.request, nodes)
        except StateError:  # this machine's recorder reports that
            recording = CombinedRecording(answer.excerpt, Excerpt(), answer.request, nodes)
        with recording:
            return _Log(recording.newest(LAST_TIME, LOG_LENGTH), recording.lacks)

    def merge_log(self, own_events: Sequence[Event]) -> Sequence[Event]:
        """Return the latest events of both recordings, and those of this machine that they lack, oldest first."""
        if self._log is None or self._log_answer is None:
            return own_events
        asked_at = self._log_answer.asked_at
        if any(asked_at - CONFIRMATION_TIME < event_time(event) <= asked_at for event in own_events):
            self._log_age = MIN_AGE  # the watcher may not have confirmed that event yet, so ask again soon

        added = [event for event in own_events if self._log.lacks(event)]
        watched_until = self._log_answer.excerpt.until + CONFIRMATION_TIME  # with its unwritten minute
        return _add_news(self._log.events, added, watched_until)[-LOG_LENGTH:]


def _add_news(recorded: Sequence[Event], added: Sequence[Event], watched_until: float) -> list[Event]:
    """Merge events by time, without the added changes up to `watched_until` that repeat a node's last one.

    A monitor that has just started reports each difference from its last run, which the watcher has long recorded.
    """
    entries = [(event, False) for event in recorded] + [(event, True) for event in added]
    entries.sort(key=lambda entry: event_time(entry[0]))

    events = []
    verdicts: dict[str, Verdict] = {}
    for event, is_added in entries:
        if isinstance(event, VerdictChanged):
            is_repetition = not has_changed(verdicts.get(event.node), event.after)
            if is_added and is_repetition and event.time <= watched_until:
                continue
            verdicts[event.node] = event.after
        events.append(event)
    return events
