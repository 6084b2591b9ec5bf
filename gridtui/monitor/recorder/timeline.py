"""Read a `Timeline`, the data for a plot: its newest part from a monitor's buffers, and the rest from the recording.

A `Window` divides the plotted time into buckets of equal length. A `Track` has the mean and the peak of one series in
each bucket. The recording has steps of its own, the slots, and a piece has the values of one node for consecutive
slots (see `codec`). A segment is a period that was recorded. A node's presence says whether it is up, off or down.

A window has `length` buckets of `step` seconds, and the first begins at the time `first * step`. A segment is `checked`
if single runs of `gridtui check` have recorded it, and not a monitor. "Live" data is that in a monitor's buffers.

Everything is placed by its time, never by counting.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from ...events import Event, NodeRebooted
from ...model import NOTHING
from ..event_text import event_time, explain_event, is_alarm, label_event
from ..history import LiveHistory, Presence, TimedValues
from ..timeline import NAN, Mark, MarkKind, NodeTimeline, Period, Timeline, Track, Window
from . import codec
from .recording import Recording, Segment
from .schema import FINE, MIN_GAP, TIERS, StorageTier, tier_for


def read_timeline(
    source: Path | Recording | None,
    window: Window,
    names: Sequence[str],
    wanted: frozenset[str],
    now: float,
    live: Mapping[str, LiveHistory] = NOTHING,
    log: Sequence[Event] = (),
    each_node: bool = False,
) -> Timeline:
    """Read the `wanted` series (see `codec.is_wanted`), the outages and the alerts of some nodes, up to `now`.

    `source` is the recording or its path, `live` has the monitor's buffers by node, and `log` has its latest events.
    With `each_node`, a bucket has marks for each node. Blocks. Raises StateError.
    """
    with ExitStack() as stack:
        recording = None
        if isinstance(source, Recording):
            recording = source
        elif source and not _all_reach_back(window, names, live):
            recording = stack.enter_context(Recording.open(source))
        segments = recording.list_segments(window.since, window.until, now) if recording else []

        # The data is read for a window that may begin earlier. `_crop` then cuts it back to the one that was asked for.
        wide = _widen_for_checks(window, segments)
        runs = _read_runs(recording, wide, names, wanted) if recording and wanted else {}
        nodes = {}
        for name in names:
            own_segments = [segment for segment in segments if segment.includes(name)]
            history = live.get(name, LiveHistory(series=NOTHING, presence=()))
            changes = recording.list_presence(name, wide.since, wide.until) if recording else []
            periods = _list_periods(changes, own_segments, history.presence, wide.since, min(now, wide.until))
            tracks = _build_tracks(wide, runs.get(name, ()), history.series, periods, own_segments, now)
            nodes[name] = _crop(tracks, periods, wide, window)
        return Timeline(window, nodes, _list_marks(recording, window, names, log, now, each_node))


def _all_reach_back(window: Window, names: Sequence[str], live: Mapping[str, LiveHistory]) -> bool:
    """Whether every node has live buffers that reach back to the start of the window."""
    return all(name in live and _reaches_back(live[name], window.since) for name in names)


def has_seen_all(window: Window, names: Sequence[str], live: Mapping[str, LiveHistory]) -> bool:
    """Whether the live buffers have a whole window of these nodes, without a gap."""
    if not _all_reach_back(window, names, live):
        return False
    return all(_find_end_of_last_gap(live[name]) <= window.since for name in names)


def _find_end_of_last_gap(history: LiveHistory) -> float:
    """Return since when the monitor has seen a node without a break, or infinity if it does not see it now."""
    seen_since = math.inf
    for time, presence in reversed(history.presence):
        if presence is Presence.UNSEEN:
            break
        seen_since = time
    return seen_since


def trim_history(history: LiveHistory, recorded_until: float) -> LiveHistory:
    """Return a node's buffers without the time for which another machine's recording is the better source.

    That is the time up to the end of their last gap, as when a laptop was closed. The presence also loses the time up
    to `recorded_until`, so that everybody sees the same outages.
    """
    seen_since = _find_end_of_last_gap(history)
    had_gap = any(time < seen_since and presence is not Presence.UNSEEN for time, presence in history.presence)

    series = history.series
    if had_gap:
        series = {}
        for name, (times, values, interval) in history.series.items():
            series[name] = TimedValues([time if time >= seen_since else NAN for time in times], values, interval)

    since = max(seen_since, recorded_until)
    changes = [(time, presence) for time, presence in history.presence if time > since]
    earlier = [presence for time, presence in history.presence if time <= since]
    if earlier and since < math.inf:
        changes.insert(0, (since, earlier[-1]))
    return LiveHistory(series, changes)


def _widen_for_checks(window: Window, segments: Sequence[Segment]) -> Window:
    """Extend a window to the past, by up to its own length, so that it includes the last check before it.

    The values of a check stand until the next one, so they may be needed for the first buckets.
    """
    # Irregular checks have no interval. For them, take the longest pause that is not yet a gap.
    pauses = [segment.interval or MIN_GAP for segment in segments if segment.checked]
    extra_buckets = min(window.length, math.ceil(max(pauses, default=0.0) / window.step))
    return Window(first=window.first - extra_buckets, length=window.length + extra_buckets, step=window.step)


def _crop(tracks: Mapping[str, Track], periods: Sequence[Period], wide: Window, window: Window) -> NodeTimeline:
    """Cut one node's data for the `wide` window back to `window`. Tracks without a value in it are dropped."""
    extra_buckets = wide.length - window.length
    cropped_tracks = {}
    for series, track in tracks.items():
        means = track.means[extra_buckets:]
        if any(mean == mean for mean in means):  # only NaN differs from itself
            cropped_tracks[series] = Track(means, track.peaks[extra_buckets:])

    cropped_periods = [
        Period(max(period.since, window.since), period.until, period.presence)
        for period in periods
        if period.until > window.since
    ]
    return NodeTimeline(cropped_tracks, cropped_periods)


def _reaches_back(history: LiveHistory, since: float) -> bool:
    """Whether a node's buffers have its presence and all its series from `since` on."""
    if not history.presence or not history.series:
        return False
    presence_start, _ = history.presence[0]
    series_starts = [_find_start(series) for series in history.series.values()]
    return max(presence_start, *series_starts) <= since


def _find_start(series: TimedValues) -> float:
    """Return the time from which a live series has data, or infinity if it has none.

    A value describes the interval before its time. A time is NaN where nothing was measured.
    """
    for time in series.times:
        if not math.isnan(time):
            return time - series.interval
    return math.inf


# ---- outages ----


def _list_periods(
    recorded: Sequence[tuple[float, Presence]],
    segments: Sequence[Segment],
    live: Sequence[tuple[float, Presence]],
    since: float,
    until: float,
) -> list[Period]:
    """Return the periods in which one node was up, off or down, from its `recorded` and its `live` changes.

    A change is a time and the presence from then on. A recorded presence holds only while a segment lasts. From the
    first live change on, the recorded ones are ignored. The periods are cut to the time from `since` to `until`.
    """
    recorded_until = until
    if live:
        first_live_time, _ = live[0]
        recorded_until = min(until, first_live_time)

    periods: list[Period] = []
    position = 0  # the first recorded change that may still matter
    done_until = since
    for segment in segments:
        begin = max(done_until, segment.since)  # segments may overlap
        end = min(recorded_until, segment.until)
        position = _append_periods(periods, recorded, position, begin, end)
        done_until = max(done_until, segment.until)
    _append_periods(periods, live, position=0, begin=since, end=until)
    return periods


def _append_periods(
    periods: list[Period], changes: Sequence[tuple[float, Presence]], position: int, begin: float, end: float
) -> int:
    """Append to `periods` what the changes of presence say about the time from `begin` to `end`.

    Each change holds until the next one. Those before `position` are skipped. Return the position at which a call for
    a later time must go on.
    """
    while position < len(changes):
        changed_at, presence = changes[position]
        if changed_at >= end:
            break
        next_change_at = math.inf
        if position + 1 < len(changes):
            next_change_at, _ = changes[position + 1]

        start = max(begin, changed_at)
        stop = min(end, next_change_at)
        if start < stop and presence is not Presence.UNSEEN:  # a time in which we cannot tell gets no period
            continues_last = periods and periods[-1].until == start and periods[-1].presence == presence
            if continues_last:
                start = periods.pop().since
            periods.append(Period(start, stop, presence))

        if next_change_at > end:
            break  # this change still holds after `end`
        position += 1
    return position


# ---- values ----


class _Run(NamedTuple):
    """Pieces of one node that follow each other without a gap."""

    step: int
    """The seconds per slot."""
    start: int
    """The first slot of the first piece."""
    pieces: list[codec.Piece]


def _choose_tier(recording: Recording, window: Window) -> StorageTier:
    """Return the coarsest tier that is fine enough, or a coarser one if that reaches further back into the window.

    A tier is one resolution at which values are stored. Finer tiers are deleted sooner.
    """
    segments = recording.list_segments(window.since, window.until, window.until)
    recorded_since = segments[0].since if segments else 0.0
    needed_since = max(window.since, recorded_since)

    def find_first_useful_time(tier: StorageTier) -> float:
        oldest = recording.find_complete_since(tier)
        return math.inf if oldest is None else max(needed_since, oldest)

    finest = tier_for(window.step)
    # TIERS goes from fine to coarse, so among tiers that reach equally far back, `min` takes the finest.
    return min(TIERS[finest.number :], key=find_first_useful_time)


def _read_runs(
    recording: Recording, window: Window, names: Sequence[str], wanted: frozenset[str]
) -> dict[str, list[_Run]]:
    """Read the pieces of each node that touch a window, and join those that follow each other into runs."""
    tier = _choose_tier(recording, window)
    first = math.floor(window.since / tier.step)
    slots = math.ceil(window.until / tier.step) - first

    runs: dict[str, list[_Run]] = {name: [] for name in names}
    continuation = None  # the node, step and start of a piece that would continue the last run
    for name, step, start, piece in recording.read_pieces(tier, first, slots, names, wanted):
        if (name, step, start) != continuation:
            runs[name].append(_Run(step, start, []))
        runs[name][-1].pieces.append(piece)
        continuation = (name, step, start + codec.count_slots(piece))
    return runs


@lru_cache(16)
def _list_slots(window: Window, step: int, start: int) -> list[tuple[int, int, int]]:
    """Return for each bucket its number, its first slot, and the slot after its last one. Slots count from `start`.

    A slot of `step` seconds belongs to the bucket that has its middle. If slots are longer than buckets, it belongs to
    all that it overlaps.
    """
    slots_per_bucket = window.step / step
    ranges = []
    for bucket in range(window.length):
        # The bucket's bounds, measured in slots.
        since = (window.first + bucket) * slots_per_bucket
        until = (window.first + bucket + 1) * slots_per_bucket
        if slots_per_bucket < 1:
            low = math.floor(since)
            high = math.ceil(until)
        else:
            low = math.ceil(since - 0.5)
            high = math.ceil(until - 0.5)
        ranges.append((bucket, max(0, low - start), max(0, high - start)))
    return ranges


class _Buckets:
    """Adds up the values of one series in each bucket of a window."""

    def __init__(self, window: Window) -> None:
        self._window = window
        self.sums = [0.0] * window.length
        """Each value counts as often as the seconds that it describes."""
        self.seconds = [0.0] * window.length
        self.peaks = [-math.inf] * window.length

    def add_run(self, name: str, run: _Run, end: int, is_up: Sequence[bool]) -> None:
        """Add the recorded values of the series `name` to the buckets before `end`.

        `is_up` tells for each bucket whether the node was up in it.
        """
        step, start, pieces = run
        window = self._window
        scale = codec.find_scale(name)  # turns the stored bytes back into values
        means, peaks = _join_columns(name, pieces)
        touched = window.touch(start * step, (start + len(means)) * step)  # the buckets that the run overlaps
        stop = max(0, min(end, touched.stop))
        # A slot that is longer than a bucket would also give its value to buckets in which the node was down.
        # That is accepted only for the shortest slots, those of the tier FINE.
        could_hide_outage = step > max(window.step, FINE.step)

        for bucket, low, high in _list_slots(window, step, start)[touched.start : stop]:
            if could_hide_outage and not is_up[bucket]:
                continue
            # Each byte encodes the value of one slot. 0 means no value, and a higher byte means a higher value.
            known = means[low:high].replace(b"\0", b"")
            if known:
                self.sums[bucket] += scale.add_up(known) * step
                self.seconds[bucket] += len(known) * step
                self.peaks[bucket] = max(self.peaks[bucket], scale.values[max(peaks[low:high])])

    def add_live(self, series: TimedValues, now: float) -> None:
        """Add the samples from a monitor's buffer.

        A sample describes the time since the one before it. The newest also stands until the next one is overdue.
        This runs for every sample at every repaint, so its loop calls no helper functions.
        """
        times, values, interval = series
        first, length, step = self._window
        sums = self.sums
        seconds = self.seconds
        peaks = self.peaks
        longest_pause = 2 * interval + 1  # after that, a sample is overdue
        earliest = first * step - longest_pause
        half_interval = interval / 2
        newest_index = len(times) - 1
        # If the buckets are longer than any pause, a sample simply goes into one bucket. So does a sample whose time is
        # shorter than a bucket. The exception is the newest sample, which may stand until `now`.
        has_long_buckets = step >= longest_pause

        previous_time = -math.inf
        for index, (time, value) in enumerate(zip(times, values, strict=True)):
            if time < earliest or value != value or time != time:
                pass  # too old, or NaN, which alone differs from itself
            elif index < newest_index and (has_long_buckets or 0 < time - previous_time < step):
                # This is the usual case, and three times as fast as the general one below.
                middle = time - half_interval if has_long_buckets else (previous_time + time) / 2
                bucket = int(middle // step) - first
                if 0 <= bucket < length:
                    sums[bucket] += value * interval
                    seconds[bucket] += interval
                    if value > peaks[bucket]:
                        peaks[bucket] = value
            else:
                # The sample's time begins at the previous sample. After a gap, it begins one interval ago.
                since = previous_time if 0 < time - previous_time <= longest_pause else time - interval
                # The newest sample stands until now, unless the next one is overdue.
                until = now if index == newest_index and 0 < now - time <= longest_pause else time
                # The value goes into each bucket whose middle lies in that time: those in `range(low, high)`.
                low = math.ceil(since / step - 0.5) - first
                high = math.ceil(until / step - 0.5) - first
                if low == high:  # there is no such bucket, so take the one with the middle of that time
                    low = math.floor((since + until) / 2 / step) - first
                    high = low + 1
                for bucket in range(low, high):
                    if 0 <= bucket < length:
                        sums[bucket] += value * interval
                        seconds[bucket] += interval
                        if value > peaks[bucket]:
                            peaks[bucket] = value
            previous_time = time

    def build_track(self, repeatable: Iterable[int]) -> Track:
        """Return the mean and the peak of each bucket, or NaN if it has no value.

        If a `repeatable` bucket has no value, it gets the mean of the bucket before it.
        """
        means = [total / seconds if seconds else NAN for total, seconds in zip(self.sums, self.seconds, strict=True)]
        peaks = [peak if peak > -math.inf else NAN for peak in self.peaks]
        for bucket in repeatable:
            if not self.seconds[bucket]:
                means[bucket] = means[bucket - 1]
                peaks[bucket] = means[bucket - 1]
        return Track(means, peaks)


def _join_columns(name: str, pieces: Sequence[codec.Piece]) -> tuple[bytes, bytes]:
    """Return the encoded means and peaks of one series over consecutive pieces. It is blank where a piece lacks it."""
    peak_name = codec.PEAK + name
    means = []
    peaks = []
    for piece in pieces:
        column = piece.get(name) or bytes(codec.count_slots(piece))
        means.append(column)
        peaks.append(piece.get(peak_name, column))
    return b"".join(means), b"".join(peaks)


def _build_tracks(
    window: Window,
    runs: Sequence[_Run],
    live: Mapping[str, TimedValues],
    periods: Sequence[Period],
    segments: Sequence[Segment],
    now: float,
) -> dict[str, Track]:
    """Return a track for each of one node's series, from its recorded `runs` and its `live` buffers.

    `periods` say when the node was up, and `segments` are those that have recorded it.
    """
    up_periods = [(period.since, period.until) for period in periods if period.presence is Presence.UP]
    checked_periods = [(segment.since, segment.until) for segment in segments if segment.checked]
    is_up = _flag_buckets(window, up_periods)
    is_checked = _flag_buckets(window, checked_periods)
    # The values of a check stand until the next one, as long as the node is up.
    repeatable = [bucket for bucket in range(1, window.length) if is_checked[bucket] and is_up[bucket]]

    recorded_names = _list_series(runs)
    tracks = {}
    for name in recorded_names | live.keys():
        buckets = _Buckets(window)
        if name in recorded_names:
            # Recorded values are needed only up to where the live ones begin.
            recorded_until = min(now, _find_start(live[name])) if name in live else now
            end = window.locate(recorded_until) + 1
            for run in runs:
                buckets.add_run(name, run, end, is_up)
        if name in live:
            buckets.add_live(live[name], now)
        tracks[name] = buckets.build_track(repeatable)
    return tracks


def _list_series(runs: Sequence[_Run]) -> set[str]:
    """Return the names of all series that occur in the runs."""
    column_names: set[str] = set()
    for run in runs:
        for piece in run.pieces:
            column_names.update(piece)
    return {name.removeprefix(codec.PEAK) for name in column_names}


def _flag_buckets(window: Window, periods: Iterable[tuple[float, float]]) -> list[bool]:
    """Return for each bucket whether one of the periods overlaps it."""
    flags = [False] * window.length
    for since, until in periods:
        touched = window.touch(since, until)
        flags[touched.start : touched.start + len(touched)] = [True] * len(touched)
    return flags


# ---- events ----

_MarkKey = tuple[MarkKind, float, str]
"""The kind, the time and the node of an event that may get a mark."""


def _list_marks(
    recording: Recording | None, window: Window, names: Sequence[str], log: Sequence[Event], now: float, each_node: bool
) -> list[Mark]:
    """Return a mark for the first alert and for the first reboot in each bucket, with the number of all of them.

    The events of the nodes `names` come from the recording and from `log`, the monitor's latest events. With
    `each_node`, every node gets its own marks. Only the first events are parsed: there may be 100,000 alerts.
    """
    events = _collect_alarms(recording, window, names, log)
    first_keys: dict[tuple[MarkKind, int, str | None], _MarkKey] = {}
    totals: Counter[object] = Counter()
    groups_with_crash = set()
    for key in sorted(events):
        kind, time, node = key
        if window.since <= time < window.until and time <= now:
            group = (kind, window.locate(time), node if each_node else None)
            first_keys.setdefault(group, key)
            totals[group] += 1
            if _is_crash(events[key]):
                groups_with_crash.add(group)

    marks = []
    for group, (kind, time, node) in first_keys.items():
        event: Event | int | None = events[kind, time, node]
        if isinstance(event, int):  # the id of a recorded event that is not parsed yet
            event = recording.find_event(event) if recording else None
        if event:
            text = explain_event(event, now) or label_event(event)  # its details, or else only its kind
            marks.append(Mark(time, kind, node, text, totals[group], has_crash=group in groups_with_crash))
    return marks


def _is_crash(event: Event | int) -> bool:
    return isinstance(event, NodeRebooted) and event.clean is False


def _collect_alarms(
    recording: Recording | None, window: Window, names: Sequence[str], log: Sequence[Event]
) -> dict[_MarkKey, Event | int]:
    """Return the alerts and reboots of these nodes, each once. A recorded alert is not parsed: only its id is given."""
    events: dict[_MarkKey, Event | int] = {}
    recorded_reboots = []
    if recording:
        for time, node, event_id in recording.list_alarms(window.since, window.until, names):
            events[MarkKind.ALERT, time, node] = event_id
        recorded_reboots = recording.list_reboots(window.since)

    nodes = set(names)
    for event in (*recorded_reboots, *log):
        if not event.node or event.node not in nodes or not is_alarm(event):
            continue
        if isinstance(event, NodeRebooted):
            booted_at = event.booted or event.time  # a reboot may be noticed late
            events[MarkKind.REBOOT, booted_at, event.node] = event
        else:
            events[MarkKind.ALERT, event_time(event), event.node] = event
    return events
