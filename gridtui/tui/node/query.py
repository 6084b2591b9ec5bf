"""On-demand queries of one node: its processes, its containers, and a unit's journal."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import Any

from ...errors import GridtuiError
from ...model import PingMethod
from ..feed import StatusFeed
from ..kit import text

KEPT_PROCESS_LISTS = 20
"""The number of nodes whose last process list is kept, to show it at once, and while they are unreachable."""
QUERY_TIMEOUT = 60.0
"""A fallback limit in seconds; each query has its own shorter timeout."""
REST_FACTOR = 3
"""A repeated query rests this many times as long as it took, which limits the load on large nodes and slow links."""


@dataclass(frozen=True, slots=True)
class QueryResult:
    """A value, or a message to show instead."""

    value: Any = None
    message: str = ""
    role: str = "warning"
    """The colour of the message."""
    time: float = 0.0
    """When the value was read."""
    is_outdated: bool = False
    """Whether a later query has failed, so that this value is only the last known one."""


LOADING = QueryResult(message="loading …", role="faint")


def can_query_unasked(feed: StatusFeed, node: str) -> bool:
    """Return whether a screen may query a node without being asked to: the monitor is logged in to it."""
    status = feed.status(node)
    if feed.replay is not None or not status.reach.up or status.sample is None or status.node.ping_only:
        return False
    # If the metrics come from Prometheus, the monitor neither pings the node nor logs in to it.
    uses_prometheus = feed.fleet.live.ping_method is PingMethod.NONE
    return not uses_prometheus


def keep_processes(kept_lists: dict[str, QueryResult], node: str, result: QueryResult) -> None:
    """Add a node's process list to the kept ones, and drop the oldest."""
    kept_lists.pop(node, None)  # inserting the node again makes it the newest entry
    kept_lists[node] = result
    for name in list(kept_lists)[:-KEPT_PROCESS_LISTS]:
        del kept_lists[name]


async def _fetch_result(query: Callable[[], Awaitable[Any]], if_empty: str) -> QueryResult:
    """Await a query, and return its value, or a message for an error, a timeout or an empty value."""
    try:
        value = await asyncio.wait_for(query(), QUERY_TIMEOUT)
    except GridtuiError as error:
        return QueryResult(message=text.plain(str(error)))
    except TimeoutError:
        return QueryResult(message=f"the node did not answer in {QUERY_TIMEOUT:.0f} s")
    if if_empty and not value:
        return QueryResult(message=if_empty)
    return QueryResult(value)


class NodeQuery:
    """A repeatable query. Its last result stays available until the next one arrives."""

    def __init__(self, on_change: Callable[[], None], clock: Callable[[], float] | None = None) -> None:
        """`on_change` is called whenever `run` has set a new `result`.

        With a `clock`, each value gets the time at which it was read, and a failed query keeps the last value.
        """
        self._on_change = on_change
        self._clock = clock
        self.result: QueryResult | None = None
        self.rested_at = 0.0
        """The earliest monotonic time for an automatic repeat."""
        self._generation = 0
        """Counts the resets, so that a running query can tell that its result is no longer wanted."""
        self._in_progress = False

    @property
    def active(self) -> bool:
        """Whether the query has run since the last reset."""
        return self.result is not None

    def reset(self) -> None:
        """Discard the result, including one that is still on its way."""
        self._generation += 1
        self.result = None
        self._in_progress = False

    async def run(self, query: Callable[[], Awaitable[Any]], if_empty: str = "") -> None:
        """Run the query and store its result, unless it is already in progress.

        An error becomes the result's message. So does `if_empty`, if it is given and the value is empty.
        """
        if self._in_progress:
            return
        generation = self._generation
        started = time.monotonic()
        self._in_progress = True
        if self.result is None:
            self.result = LOADING
            self._on_change()

        try:
            result = await _fetch_result(query, if_empty)
        finally:
            was_reset = generation != self._generation
            if not was_reset:  # after a reset, `_in_progress` may belong to a newer run
                self._in_progress = False
        if was_reset:
            return

        if self._clock:
            if result.value:
                result = replace(result, time=self._clock())
            elif self.result.value:  # the query has brought no value, so keep the last one
                result = replace(self.result, is_outdated=True)
        now = time.monotonic()
        self.result = result
        self.rested_at = now + REST_FACTOR * (now - started)
        self._on_change()
