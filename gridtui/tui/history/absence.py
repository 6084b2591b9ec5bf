"""One line about what happened since the user last saw the dashboard."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Sequence
from contextlib import suppress

from ...errors import GridtuiError
from ...events import Event
from ...model import duration
from ...monitor.history import Presence
from ...monitor.timeline import MarkKind, Timeline, Window
from ..feed import FleetSource, StatusFeed
from ..kit.storage import DashboardStorage
from ..kit.text import StyledText, plain, plural

MIN_ABSENCE = 600.0
"""Seconds. After a shorter absence, the line appears only if something happened."""
MIN_PAUSE = 60.0
"""Seconds by which the clock must jump to count as a closed laptop or a suspended program."""
MIN_UNWATCHED = 70.0
"""Seconds. The last minute of another monitor is not written yet."""
TICK = 5.0
SAVE_TICKS = 60
READS = 6
"""One in each tick: the first logins find reboots and problems that nobody saw."""
MAX_INVENTORIES = 20


class Absence:
    def __init__(self, feed: StatusFeed, storage: DashboardStorage) -> None:
        self._feed = feed
        self._storage = storage
        self.chunks: Sequence[StyledText] = ()
        """Empty without an absence, and once it is dismissed."""
        self._reads = 0
        self._is_following = False

    @property
    def _key(self) -> str:
        return ":".join(str(source.absolute()) for source in self._feed.fleet.inventory.sources)

    def dismiss(self) -> None:
        self.chunks = ()
        self._reads = 0

    def save(self) -> None:
        """Remember that the user has seen this inventory until now."""
        if self._is_following:
            others = [item for item in self._storage.get("seen").items() if item[0] != self._key]
            self._storage.put("seen", dict([*others[-MAX_INVENTORIES:], (self._key, self._feed.wall_clock())]))

    async def follow(self) -> None:
        """Run while the dashboard is open."""
        fleet = self._feed.fleet
        clock = self._feed.wall_clock
        seen = self._storage.get("seen").get(self._key)
        self._is_following = True
        for tick in itertools.count():
            now = clock()
            if isinstance(seen, float | int) and 0 < seen < now - MIN_PAUSE * bool(tick):
                period = (seen, now)
                self._reads = READS
            if not tick % SAVE_TICKS:
                self.save()
            if self._reads:
                with suppress(GridtuiError):  # the recorder and the queue report their own errors
                    chunks = await asyncio.to_thread(
                        _read_absence, fleet, list(fleet.nodes), fleet.live.log(), *period, now
                    )
                    self.chunks = chunks if self._reads else ()
                self._reads = max(0, self._reads - 1)
            seen = now
            await asyncio.sleep(TICK)


def _read_absence(
    fleet: FleetSource, names: Sequence[str], log: Sequence[Event], since: float, until: float, now: float
) -> list[StyledText]:
    from ...jobs.queue.timeline import count_ended_jobs  # too slow for the first paint
    from ...monitor.recorder.timeline import read_timeline

    window = Window(1, 1, since)  # one bucket, from `since` until decades later
    timeline = read_timeline(fleet.live.recording, window, names, frozenset(), now, log=log, each_node=True)
    return describe_absence(timeline, until, count_ended_jobs(since, names))


def describe_absence(timeline: Timeline, until: float, jobs: tuple[int, int]) -> list[StyledText]:
    """`since Mon 18:02: web1 down for 12 min; db2 rebooted; …`, the worst first. `jobs` have succeeded and failed."""
    since = timeline.window.since
    news = []
    down = {}
    watched = 0.0
    for name, node in timeline.nodes.items():
        lengths = [(presence, max(0.0, min(end, until) - start)) for start, end, presence in node.periods]
        watched = max(watched, sum(seconds for _, seconds in lengths))
        seconds = sum(seconds for presence, seconds in lengths if presence is Presence.DOWN)
        if seconds >= 1:
            down[name] = seconds
    if down:
        news.append(
            (
                f"{_name_nodes(list(down))} down for {'up to ' * (len(down) > 1)}{duration(max(down.values()))}",
                "critical",
            )
        )
    succeeded, failed = jobs
    news += [(f"{plural(failed, 'job')} failed", "warning")] * bool(failed)
    rebooted = [mark.node for mark in timeline.marks if mark.kind is MarkKind.REBOOT]
    if rebooted:
        news.append((f"{_name_nodes(rebooted)} rebooted", "warning"))
    alerts = [mark for mark in timeline.marks if mark.kind is MarkKind.ALERT]
    if alerts:
        total = plural(sum(mark.total for mark in alerts), "alert")
        news.append((f"{total} on {_name_nodes([mark.node for mark in alerts])}", "warning"))
    news += [(f"{plural(succeeded, 'job')} succeeded", "text")] * bool(succeeded)
    if not news and until - since < MIN_ABSENCE:
        return []
    unwatched = until - since - watched
    if unwatched > max(MIN_UNWATCHED, (until - since) / 20):
        news.append(("nobody watched" + f" for {duration(unwatched)}" * (watched > MIN_UNWATCHED), "dim"))
    start = time.strftime("%a %H:%M" if until - since < 6 * 86400 else "%b %-d", time.localtime(since))
    spans = [part for span in news or [("no outage, reboot or alert", "text")] for part in (span, ("; ", "dim"))]
    return [((f"since {start}: ", "strong"), *spans[:-1])]


def _name_nodes(names: Sequence[str]) -> str:
    from ...inventory import fold

    text = plain(fold(names))
    return text if len(text) <= 24 else plural(len(set(names)), "node")
