"""What the dashboard's plots, its line about an absence and its event log share when the team has a watcher.

An *excerpt* is the part of the watcher's recording that one request has asked for.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from ...events import Event
from ...monitor.health.causes import WATCHER
from ...monitor.history import LiveHistory
from ...monitor.timeline import Timeline, Window
from ..feed import StatusFeed
from ..kit.text import StyledText, plain

if TYPE_CHECKING:
    from ...monitor.recorder.excerpt import Excerpt, HistoryRequest
    from ...nodes.team_history import TeamHistory

TICK = 5.0
"""Seconds between two looks at whether the event log is due."""


async def follow_log(feed: StatusFeed) -> None:
    """Keep the watcher's events in the event log, for as long as the dashboard is open."""
    while True:
        team = feed.fleet.live.team_history  # a changed inventory may name another watcher
        if team and await team.refresh_log():
            feed.invalidate()
        await asyncio.sleep(TICK)


def read_team_timeline(
    team: TeamHistory,
    excerpt: Excerpt,
    request: HistoryRequest,
    window: Window,
    now: float,
    live: Mapping[str, LiveHistory],
    log: Sequence[Event],
    each_node: bool = False,
) -> Timeline:
    """Like `read_timeline`, from the watcher's answer to a request and from this machine's recording. Blocks."""
    from ...monitor.recorder.timeline import read_timeline, trim_history

    series = request.series or frozenset()
    with team.open(excerpt, request) as recording:
        histories = dict(live)
        for name in live.keys() & recording.nodes.keys():
            seen_until = recording.find_end_of_sight(name)
            if seen_until > -math.inf:
                histories[name] = trim_history(live[name], seen_until)
        events = [event for event in log if recording.lacks(event)]
        return read_timeline(recording, window, request.nodes, series, now, histories, events, each_node)


class MissedTime(NamedTuple):
    """The seconds of a period in which neither the watcher nor this machine has seen the nodes."""

    blind: float = 0.0
    """The watcher was cut off."""
    unrecorded: float = 0.0
    """It was stopped or frozen. The last minute, which it has not written yet, does not count."""


def measure_missed_time(team: TeamHistory, excerpt: Excerpt, request: HistoryRequest, until: float) -> MissedTime:
    """Return what is missing of a request's period before `until`. Blocks."""
    with team.open(excerpt, request) as recording:
        found = recording.list_blindness(request.nodes, request.since, until)
        gaps = recording.list_unwatched(request.since, until)
    return MissedTime(
        blind=sum(blindness.periods.seconds for blindness in found if blindness.observer == WATCHER),
        unrecorded=sum(end - begin for begin, end in gaps),
    )


def describe_failure(team: TeamHistory | None) -> list[StyledText]:
    """Return the chunks of a line that say that the watcher's history is missing, and why; none if it is not."""
    if team is None or team.error is None:
        return []
    return [((f"no history from {plain(team.link.name)}", "warning"), (f": {plain(team.error.reason)}", "dim"))]
