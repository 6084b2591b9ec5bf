"""A line or two about what happened since the user last saw the dashboard.

It is read from the recording, whose timeline has the periods in which each node was watched, and marks for reboots and
alerts. A `Span` is a text with the name of its style, and a `StyledText` is a sequence of spans.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from ...errors import GridtuiError
from ...model import duration
from ...monitor.history import Presence
from ...monitor.timeline import MarkKind, Timeline, Window
from ..feed import StatusFeed
from ..kit.storage import DashboardStorage
from ..kit.text import Span, StyledText, plain, plural, total_width
from .watcher import MissedTime, measure_missed_time, read_team_timeline

MIN_ABSENCE = 600.0
"""Seconds. After a shorter absence, the line appears only if something happened."""
MIN_PAUSE = 60.0
"""Seconds by which the clock must jump to count as a closed laptop or a suspended program."""
MIN_UNWATCHED = 70.0
"""Seconds of missing recording that are not reported, because another monitor has not written its last minute yet."""
TICK = 5.0
"""Seconds between two looks at the clock."""
SAVE_TICKS = 60
"""The time of the visit is stored once in so many ticks."""
READS = 6
"""An absence is read from the recording so many times, once in each tick.

One read is not enough: the first logins after an absence discover reboots and problems that nobody has seen yet.
"""
WATCHER_READS = 60
"""It is read so many times while the team's watcher does not answer. A laptop's network may come up late."""
MAX_INVENTORIES = 20
"""The time of the last visit is remembered for so many other inventories."""
KEEP_RECORDING: StyledText = ((": run ", "dim"), ("gridtui watch --install", "text"))
"""Follows `nobody watched`, and says how to change that."""
_NOTHING_MISSED = MissedTime()
_SEPARATOR: Span = ("; ", "dim")


def lacks_background_monitor(feed: StatusFeed) -> bool:
    """Whether the nodes are recorded only while the dashboard is open, so that `KEEP_RECORDING` is good advice."""
    if feed.replay is not None:
        return False
    fleet = feed.fleet
    return fleet.settings.history.on and not fleet.live.attached and fleet.live.team_history is None


class AbsenceReport(NamedTuple):
    """What to tell the user about an absence."""

    heading: str
    """Such as `since Mon 18:02: `."""
    news: Sequence[Span]
    """What happened, the worst first."""
    gaps: Sequence[StyledText]
    """What nobody has seen. Without this, the news would look complete."""

    def format_lines(self, cells: int) -> list[StyledText]:
        """Return the report as one line if that fits `cells` cells. Otherwise the gaps get a line of their own."""
        heading: Span = (self.heading, "strong")
        news = [(item,) for item in self.news]
        whole_line = (heading, *_join([*news, *self.gaps]))
        if total_width(whole_line) <= cells:
            return [whole_line]

        # Leave out the least important news, but say so.
        first_line = (heading, *_join(news))
        shown = len(news)
        while shown > 1 and total_width(first_line) > cells:
            shown -= 1
            more = ((f"{len(news) - shown} more", "dim"),)
            first_line = (heading, *_join([*news[:shown], more]))
        return [first_line, _join(self.gaps)] if self.gaps else [first_line]


def _join(items: Sequence[StyledText]) -> StyledText:
    spans: list[Span] = []
    for item in items:
        spans += (_SEPARATOR, *item) if spans else item
    return tuple(spans)


class Absence:
    """Notices when the user has been away, and keeps a report about that time."""

    def __init__(self, feed: StatusFeed, storage: DashboardStorage) -> None:
        self._feed = feed
        self._storage = storage
        self.report: AbsenceReport | None = None
        """None without an absence, and once it is dismissed."""
        self._reads_left = 0
        """How many more times the current absence is read."""
        self._retries_left = 0
        """How many more reads do not count, because the watcher's history is missing."""
        self._is_following = False
        """Whether `follow` has read the time of the last visit. Until then, `save` must not overwrite it."""
        self._untold_since: float | None = None
        """The start of the absence, while its line lacks the watcher's history. The next visit then tells it."""

    @property
    def _key(self) -> str:
        """The key under which the time of the last visit is stored: the inventory's paths."""
        return ":".join(str(source.absolute()) for source in self._feed.fleet.inventory.sources)

    def format_lines(self, cells: int) -> list[StyledText]:
        """Return the lines to show in `cells` cells: none, one or two."""
        return self.report.format_lines(cells) if self.report else []

    def dismiss(self) -> None:
        self.report = None
        self._reads_left = 0

    def save(self) -> None:
        """Remember that the user has seen this inventory until now."""
        if not self._is_following:
            return
        # The entries are in the order of their last use, so the oldest are dropped.
        others = [(key, moment) for key, moment in self._storage.get("seen").items() if key != self._key]
        last_seen = dict(others[-MAX_INVENTORIES:])
        last_seen[self._key] = self._untold_since or self._feed.wall_clock()
        self._storage.put("seen", last_seen)

    async def follow(self) -> None:
        """Watch for absences for as long as the dashboard is open, and keep `report` up to date.

        The time since the last visit is an absence, and so is every later jump of the clock, as when a laptop was
        closed. The time of this visit is saved now and then.
        """
        clock = self._feed.wall_clock
        last_seen = self._storage.get("seen").get(self._key)
        self._is_following = True
        absent_since = absent_until = 0.0  # the latest absence; it is read in several ticks
        for tick in itertools.count():
            now = clock()
            # At the first tick, `last_seen` is the stored time of the last visit, which may be missing or invalid. Any
            # gap counts then. At later ticks, `last_seen` is the time of the previous tick.
            min_gap = 0.0 if tick == 0 else MIN_PAUSE
            if isinstance(last_seen, float | int) and 0 < last_seen < now - min_gap:
                absent_since = last_seen
                absent_until = now
                self._reads_left = READS
                self._retries_left = WATCHER_READS
                team = self._feed.fleet.live.team_history
                if team and tick:
                    team.expire()
            if tick % SAVE_TICKS == 0:
                self.save()
            if self._reads_left:
                with suppress(GridtuiError):  # the recorder and the queue report their own errors
                    report = await self._read(absent_since, absent_until, now)
                    self.report = report if self._reads_left else None  # it may have been dismissed during the read
                self._count_read(absent_since)
            last_seen = now
            await asyncio.sleep(TICK)

    def _count_read(self, absent_since: float) -> None:
        team = self._feed.fleet.live.team_history
        lacks_watcher = team is not None and team.error is not None
        self._untold_since = absent_since if lacks_watcher else None
        if lacks_watcher and self._retries_left:
            self._retries_left -= 1
        else:
            self._reads_left = max(0, self._reads_left - 1)

    async def _read(self, since: float, until: float, now: float) -> AbsenceReport | None:
        """Read and describe what happened between `since` and `until`. Raises GridtuiError."""
        from ...jobs.queue.timeline import count_ended_jobs  # too slow for the first paint
        from ...monitor.recorder.excerpt import HistoryRequest
        from ...monitor.recorder.timeline import read_timeline

        live = self._feed.fleet.live
        names = tuple(self._feed.fleet.nodes)
        # A window has `length` buckets of `step` seconds, and begins at the time `first * step`. So this one has a
        # single bucket, which begins at `since` and lasts for decades.
        window = Window(first=1, length=1, step=since)
        request = HistoryRequest(window.since, window.until, names)

        team = live.team_history
        if team and team.is_due(request):
            await team.refresh(request)
        excerpt = team.recall(request) if team else None
        missing_watcher = team.link.name if team and team.error else ""
        log = live.log()
        advice = KEEP_RECORDING if lacks_background_monitor(self._feed) else ()

        def read() -> AbsenceReport | None:
            missed = _NOTHING_MISSED
            if team and excerpt:
                timeline = read_team_timeline(team, excerpt, request, window, now, {}, log, each_node=True)
                missed = measure_missed_time(team, excerpt, request, until)
            else:
                no_metrics: frozenset[str] = frozenset()
                timeline = read_timeline(live.recording, window, names, no_metrics, now, log=log, each_node=True)
            jobs = count_ended_jobs(since, names)
            return describe_absence(timeline, until, jobs, missing_watcher, missed, advice)

        return await asyncio.to_thread(read)


def describe_absence(
    timeline: Timeline,
    until: float,
    jobs: tuple[int, int],
    missing_watcher: str = "",
    missed: MissedTime = _NOTHING_MISSED,
    advice: StyledText = (),
) -> AbsenceReport | None:
    """Return the report about an absence, such as `since Mon 18:02: web1 down for 12 min; db2 rebooted`.

    The absence lasts from the start of the timeline to `until`. `jobs` has the numbers of jobs that have succeeded and
    failed. The result is None after a short absence in which nothing happened. `missing_watcher` is the name of the
    team's watcher, if the timeline lacks its history. `missed` is the time that the watcher has not seen. `advice`
    follows `nobody watched`.
    """
    since = timeline.window.since
    absent = until - since  # all durations here are in seconds
    downtimes, watched_by_node = _measure_periods(timeline, until)
    has_watcher_paused = missed.unrecorded >= 1
    news = _list_news(timeline, downtimes, jobs, has_gaps=has_watcher_paused)
    if not news and not has_watcher_paused and absent < MIN_ABSENCE:
        return None

    gaps: list[StyledText] = []
    watched = max(watched_by_node.values(), default=0.0)
    unwatched = absent - watched
    # A watcher should have no gap at all. Any other is mentioned if it is more than 5 % of the absence. If almost
    # nothing was watched, the gap is the whole absence, and its length is left out.
    if has_watcher_paused:
        gaps.append(((f"nobody watched for {duration(missed.unrecorded)}", "warning"),))
    elif unwatched > max(MIN_UNWATCHED, absent / 20):
        gap = "this machine did not watch" if missing_watcher else "nobody watched"
        if watched > MIN_UNWATCHED:
            gap += f" for {duration(unwatched)}"
        gaps.append(((gap, "dim"), *advice))
    if missed.blind >= 1:
        blindness = f"the watcher reached no node for {duration(missed.blind)}, maybe by its own fault"
        gaps.append(((blindness, "warning"),))
    # Some nodes may be missing from a recording, as when this machine could reach only itself.
    shortfalls = {name: watched - seconds for name, seconds in watched_by_node.items()}
    unseen = [name for name, seconds in shortfalls.items() if seconds > MIN_UNWATCHED]
    if unseen:
        gaps.append(((f"{_name_nodes(unseen)} not seen for {duration(max(shortfalls.values()))}", "dim"),))
    if not news and not gaps:
        news.append(("no outage, reboot or alert", "text"))
    if missing_watcher:
        gaps.append(((f"no history from {plain(missing_watcher)}", "warning"),))

    is_within_six_days = absent < 6 * 86400
    time_format = "%a %H:%M" if is_within_six_days else "%b %-d"  # `Mon 18:02` or `Nov 22`
    start = time.strftime(time_format, time.localtime(since))
    return AbsenceReport(f"since {start}: ", news, gaps)


def _measure_periods(timeline: Timeline, until: float) -> tuple[dict[str, float], dict[str, float]]:
    """Return the downtime of each node that was down for a second or more, and for how long each node was watched.

    Both are in seconds. What comes after `until` does not count.
    """
    downtimes = {}
    watched = {}
    for name, node in timeline.nodes.items():
        # A node was watched during each of its periods. The presence says whether it was up or down then.
        lengths = [(presence, max(0.0, min(end, until) - start)) for start, end, presence in node.periods]
        watched[name] = sum(seconds for _, seconds in lengths)
        downtime = sum(seconds for presence, seconds in lengths if presence is Presence.DOWN)
        if downtime >= 1:
            downtimes[name] = downtime
    return downtimes, watched


def _list_news(timeline: Timeline, downtimes: dict[str, float], jobs: tuple[int, int], has_gaps: bool) -> list[Span]:
    """Return what happened, the worst first: outages, crashes, failed jobs, reboots, alerts and successful jobs."""
    succeeded, failed = jobs
    news = []
    if downtimes:
        nodes = _name_nodes(list(downtimes))
        longest = duration(max(downtimes.values()))
        if len(downtimes) > 1:
            longest = f"up to {longest}"
        state = "seen down" if has_gaps else "down"  # an outage may have gone on in a gap
        news.append((f"{nodes} {state} for {longest}", "critical"))
    crashed = [mark.node for mark in timeline.marks if mark.has_crash]
    if crashed:
        news.append((f"{_name_nodes(crashed)} crashed or lost power", "critical"))
    if failed:
        news.append((plural(failed, "job") + " failed", "warning"))

    rebooted = [mark.node for mark in timeline.marks if mark.kind is MarkKind.REBOOT and not mark.has_crash]
    if rebooted:
        news.append((f"{_name_nodes(rebooted)} rebooted", "warning"))

    alerts = [mark for mark in timeline.marks if mark.kind is MarkKind.ALERT]
    if alerts:
        # One mark stands for `total` alerts of its node.
        total = plural(sum(mark.total for mark in alerts), "alert")
        nodes = _name_nodes([mark.node for mark in alerts])
        news.append((f"{total} on {nodes}", "warning"))
    if succeeded:
        news.append((plural(succeeded, "job") + " succeeded", "text"))
    return news


def _name_nodes(names: Sequence[str]) -> str:
    """Return the nodes in short form, such as `web[1-3]`, or only their number if that is too long."""
    from ...inventory import fold

    text = plain(fold(names))
    return text if len(text) <= 24 else plural(len(set(names)), "node")
