"""`gridtui events --follow` for a team: new events from the watcher's recording, and from this machine's.

While the watcher answers and sees a node, that node's changes come only from the watcher. Otherwise they come from
this machine's recording. An *excerpt* is the part of a recording that a request gets, and a *row* is a stored event.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from dataclasses import replace

from ..events import Event, MessageLogged
from ..inventory import fold
from ..monitor.event_text import event_time
from ..monitor.recorder import Recording, serialiser
from ..monitor.recorder.excerpt import Excerpt, HistoryRequest, cut_excerpt
from ..monitor.recorder.merged_rows import NodeRecord
from ..monitor.recorder.schema import MIN_GAP
from ..monitor.team.history import LAST_TIME
from . import output
from .recordings import History

POLL_INTERVAL = 3.0
"""Seconds between the requests. Each starts a small program on the watcher."""
RETRY_INTERVAL = 15.0
"""Seconds between the requests while they fail."""
OVERLAP = 300.0
"""Seconds before the end of a recording at which the next request begins. Events are written a little late."""


class _Cursor:
    """Remembers which events of one recording are known."""

    def __init__(self, request: HistoryRequest) -> None:
        self.request = request
        """What to read next."""
        self._last_numbers: dict[str | None, int] = {}
        """By node, the highest number of a known row."""

    def advance(self, excerpt: Excerpt) -> list[Event]:
        """Return the events of an excerpt that are new."""
        rows_by_node = [(None, excerpt.messages), *((name, node.rows) for name, node in excerpt.nodes.items())]
        events = []
        for name, rows in rows_by_node:
            last_number = self._last_numbers.get(name, 0)
            new_rows = [row for row in rows if row.number > last_number and row.time >= self.request.since]
            events += [serialiser.read_event(row.kind, row.time, name, serialiser.loads(row.body)) for row in new_rows]
            self._last_numbers[name] = max((row.number for row in new_rows), default=last_number)

        since = max(self.request.since, min(excerpt.until, time.time()) - OVERLAP)
        self.request = replace(self.request, since=since, until=LAST_TIME)
        return [event for event in events if event]


class TeamFollower:
    """Lists the events of a period, and then follows the new ones."""

    def __init__(self, history: History, request: HistoryRequest, *, is_filtered: bool) -> None:
        """With `is_filtered`, events that belong to no node are left out."""
        history.may_be_empty = True  # the watcher may come back
        self._history = history
        self._request = request
        self._is_filtered = is_filtered
        self._watched = _Cursor(request)
        self._own = _Cursor(request)
        self._watched_nodes: set[str] = set()
        """The nodes that the watcher sees and records now."""
        self._is_blind = False
        """Whether the watcher has blamed the failure of some nodes on itself, in its latest answer."""

    def start(self) -> Recording:
        """Return a recording with the events so far. Raises StateError."""
        self._read_own()
        excerpt = None if self._history.error else self._history.fetch(self._request)
        if excerpt:
            self._watched.advance(excerpt)
        return self._history.combine(excerpt, self._request)

    def follow(self) -> Iterator[Event]:
        """Yield new events for ever. Standard output is flushed before each pause."""
        retry_at = 0.0
        while True:
            output.flush()
            self._history.wait(POLL_INTERVAL)
            events = []
            if time.monotonic() >= retry_at:
                events = self._read_watched()
                if self._history.error:
                    retry_at = time.monotonic() + RETRY_INTERVAL
            events += self._drop_duplicates(self._read_own())
            yield from sorted((event for event in events if event.node or not self._is_filtered), key=event_time)

    def _read_watched(self) -> list[Event]:
        self._watched_nodes = set()
        excerpt = self._history.fetch(self._watched.request)
        if excerpt is None:
            return []
        now = time.time()
        blind_nodes = set()
        for name, node in excerpt.nodes.items():
            # A watcher that has just started counts too, although it has written no state yet.
            is_recording = any(segment.until >= now - MIN_GAP for segment in node.segments)
            if not is_recording:
                continue
            if now in NodeRecord(node).blind:
                blind_nodes.add(name)
            else:
                self._watched_nodes.add(name)
        if blind_nodes and not self._is_blind:
            output.note(f"the watcher cannot reach {fold(blind_nodes)}; showing what this machine records of them")
        self._is_blind = bool(blind_nodes)
        return self._watched.advance(excerpt)

    def _read_own(self) -> list[Event]:
        fleet = self._history.fleet
        path = fleet.live.recording if fleet else None
        if path is None:
            return []
        with Recording.open(path) as recording:
            return self._own.advance(cut_excerpt(recording, self._own.request))

    def _drop_duplicates(self, own_events: Iterable[Event]) -> list[Event]:
        """Return this machine's events without the changes and reboots that the watcher reports too."""
        watched = self._watched_nodes
        return [event for event in own_events if isinstance(event, MessageLogged) or event.node not in watched]
