"""Read a `Timeline`: the newest part from a monitor's buffers, and the rest from the recording.

Everything is placed by its time, never by counting.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import lru_cache
from pathlib import Path

from ...events import Event, NodeRebooted
from ...model import NOTHING
from ..event_text import event_time, explain_event, is_alarm, label_event
from ..history import LiveHistory, Presence, TimedValues
from ..timeline import NAN, Mark, MarkKind, NodeTimeline, Period, Timeline, Track, Window
from . import codec
from .recording import Recording, Segment
from .schema import FINE, MIN_GAP, TIERS, StorageTier, tier_for


def read_timeline(
    path: Path | None,
    window: Window,
    names: Sequence[str],
    wanted: frozenset[str],
    now: float,
    live: Mapping[str, LiveHistory] = NOTHING,
    log: Sequence[Event] = (),
    each_node: bool = False,
) -> Timeline:
    """Read the series in `wanted` (see `codec.is_wanted`) up to `now`. Blocks. Raises StateError.

    `log` has the latest events. With `each_node`, a bucket has marks for each node.
    """
    with ExitStack() as stack:
        recording = None
        if path and not all(name in live and _reaches(live[name], window.since) for name in names):
            recording = stack.enter_context(Recording.open(path))
        segments = recording.list_segments(window.since, window.until, now) if recording else []
        # The value of a check stands until the next one, so it may lie before the window.
        pause = max((segment.interval or MIN_GAP for segment in segments if segment.checked), default=0.0)
        lead = min(window.length, math.ceil(pause / window.step))
        wide = Window(window.first - lead, window.length + lead, window.step)
        pieces = _read_pieces(recording, wide, names, wanted) if recording and wanted else {}
        nodes = {}
        for name in names:
            own = [segment for segment in segments if segment.includes(name)]
            history = live.get(name, LiveHistory(NOTHING, ()))
            changes = recording.list_presence(name, wide.since, wide.until) if recording else []
            periods = _list_periods(changes, own, history.presence, wide.since, min(now, wide.until))
            tracks = _build_tracks(wide, pieces.get(name, ()), history.series, periods, own, now)
            nodes[name] = NodeTimeline(
                {
                    series: Track(means[lead:], peaks[lead:])
                    for series, (means, peaks) in tracks.items()
                    if any(value == value for value in means[lead:])
                },
                [Period(max(since, window.since), *rest) for since, *rest in periods if rest[0] > window.since],  # type: ignore[arg-type]
            )
        return Timeline(window, nodes, _list_marks(recording, window, names, log, now, each_node))


def _reaches(history: LiveHistory, since: float) -> bool:
    starts = [_find_start(series) for series in history.series.values()]
    return bool(history.presence and starts) and max(history.presence[0][0], *starts) <= since


def _find_start(series: TimedValues) -> float:
    return next((time - series.interval for time in series.times if time == time), math.inf)


# ---- outages ----


def _list_periods(
    recorded: Sequence[tuple[float, Presence]],
    segments: Sequence[Segment],
    live: Sequence[tuple[float, Presence]],
    since: float,
    until: float,
) -> list[Period]:
    """A recorded state holds only while its segment lasts. From its first change on, the monitor knows better."""
    periods: list[Period] = []

    def add(changes: Sequence[tuple[float, Presence]], at: int, begin: float, end: float) -> int:
        while at < len(changes) and changes[at][0] < end:
            following = changes[at + 1][0] if at + 1 < len(changes) else math.inf
            start = max(begin, changes[at][0])
            stop = min(end, following)
            presence = changes[at][1]
            if start < stop and presence is not Presence.UNSEEN:
                if periods and periods[-1][1:] == (start, presence):
                    start = periods.pop().since
                periods.append(Period(start, stop, presence))
            if following > end:
                break
            at += 1
        return at

    position = 0
    done = since
    handover = min(until, live[0][0]) if live else until
    for segment in segments:
        position = add(recorded, position, max(done, segment.since), min(handover, segment.until))
        done = max(done, segment.until)
    add(live, 0, since, until)
    return periods


# ---- values ----

_Run = tuple[int, int, list[codec.Piece]]
"""Seconds per slot, the first slot, and pieces that follow each other."""


def _choose_tier(recording: Recording, window: Window) -> StorageTier:
    """Return the coarsest tier that is fine enough, or a coarser one if that reaches further into the window."""
    segments = recording.list_segments(window.since, window.until, window.until)
    since = max(window.since, segments[0].since if segments else 0.0)
    starts = {tier: recording.oldest(tier) for tier in TIERS[tier_for(window.step).number :]}
    return min(starts, key=lambda tier: max(since, math.inf if (start := starts[tier]) is None else start))


def _read_pieces(
    recording: Recording, window: Window, names: Sequence[str], wanted: frozenset[str]
) -> dict[str, list[_Run]]:
    tier = _choose_tier(recording, window)
    first = math.floor(window.since / tier.step)
    slots = math.ceil(window.until / tier.step) - first
    runs: dict[str, list[_Run]] = {name: [] for name in names}
    following: object = None
    for name, step, start, piece in recording.read_pieces(tier, first, slots, names, wanted):
        if following != (name, step, start):
            runs[name].append((step, start, []))
        runs[name][-1][2].append(piece)
        following = name, step, start + len(next(iter(piece.values()), b""))
    return runs


@lru_cache(16)
def _list_slots(window: Window, step: int, start: int) -> list[tuple[int, int, int]]:
    """Return each bucket with its slots, counted from `start`. A slot belongs to the bucket with its middle, or to all that it spans."""
    ratio = window.step / step
    slots = []
    for at in range(window.length):
        since = (window.first + at) * ratio
        until = (window.first + at + 1) * ratio
        if ratio < 1:
            low = math.floor(since)
            high = math.ceil(until)
        else:
            low = math.ceil(since - 0.5)
            high = math.ceil(until - 0.5)
        slots.append((at, max(0, low - start), max(0, high - start)))
    return slots


class _Buckets:
    """Adds up one series."""

    def __init__(self, window: Window) -> None:
        self._window = window
        self.sums = [0.0] * window.length
        self.seconds = [0.0] * window.length
        self.peaks = [-math.inf] * window.length

    def add_run(self, name: str, run: _Run, end: int, is_up: Sequence[bool]) -> None:
        """Add recorded slots to the buckets before `end`."""
        step, start, pieces = run
        window = self._window
        scale = codec.find_scale(name)
        columns = [piece.get(name) or bytes(len(next(iter(piece.values()), b""))) for piece in pieces]
        means = b"".join(columns)
        peak_name = codec.PEAK + name
        peaks = b"".join([piece.get(peak_name, own) for piece, own in zip(pieces, columns, strict=True)])
        touched = window.touch(start * step, (start + len(means)) * step)
        is_long = step > max(window.step, FINE.step)  # such a slot would hide an outage within it
        for at, low, high in _list_slots(window, step, start)[touched.start : max(0, min(end, touched.stop))]:
            if (is_up[at] or not is_long) and (known := means[low:high].replace(b"\0", b"")):
                self.sums[at] += scale.add_up(known) * step
                self.seconds[at] += len(known) * step
                self.peaks[at] = max(self.peaks[at], scale.values[max(peaks[low:high])])

    def add_live(self, series: TimedValues, now: float) -> None:
        """A sample describes the time since the one before. The newest also stands until the next is overdue."""
        times, values, interval = series
        first, length, step = self._window
        before = -math.inf
        patience = 2 * interval + 1
        sums = self.sums
        seconds = self.seconds
        peaks = self.peaks
        earliest = first * step - patience
        last_narrow = len(times) - 1 if step >= patience else 0
        half = interval / 2
        for index, (time, value) in enumerate(zip(times, values, strict=True), 1):
            if time < earliest or value != value or time != time:
                pass
            elif index <= last_narrow:  # the usual case, and three times as fast: it fits into one bucket
                if 0 <= (at := int((time - half) // step) - first) < length:
                    sums[at] += value * interval
                    seconds[at] += interval
                    if value > peaks[at]:
                        peaks[at] = value
            else:
                since = before if 0 < time - before <= patience else time - interval
                until = now if index == len(times) and 0 < now - time <= patience else time
                low = math.ceil(since / step - 0.5) - first
                high = math.ceil(until / step - 0.5) - first
                if low == high:  # no bucket has its middle in this time
                    low = math.floor((since + until) / 2 / step) - first
                    high = low + 1
                for at in range(low, high):
                    if 0 <= at < length:
                        sums[at] += value * interval
                        seconds[at] += interval
                        if value > peaks[at]:
                            peaks[at] = value
            before = time


def _build_tracks(
    window: Window,
    runs: Sequence[_Run],
    live: Mapping[str, TimedValues],
    periods: Sequence[Period],
    segments: Sequence[Segment],
    now: float,
) -> dict[str, Track]:
    is_up = _flag_buckets(window, (period[:2] for period in periods if period.presence is Presence.UP))
    is_checked = _flag_buckets(window, ((segment.since, segment.until) for segment in segments if segment.checked))
    repeats = [at for at in range(1, window.length) if is_checked[at] and is_up[at]]
    recorded = {name.removeprefix(codec.PEAK) for run in runs for name in set().union(*run[2])}
    tracks = {}
    for name in recorded | live.keys():
        buckets = _Buckets(window)
        end = window.locate(min(now, _find_start(live[name])) if name in live else now) + 1
        for run in runs if name in recorded else ():
            buckets.add_run(name, run, end, is_up)
        if name in live:
            buckets.add_live(live[name], now)
        means = [
            total / seconds if seconds else NAN for total, seconds in zip(buckets.sums, buckets.seconds, strict=True)
        ]
        peaks = [peak if peak > -math.inf else NAN for peak in buckets.peaks]
        for at in repeats:
            if not buckets.seconds[at]:
                means[at] = peaks[at] = means[at - 1]
        tracks[name] = Track(means, peaks)
    return tracks


def _flag_buckets(window: Window, periods: Iterable[tuple[float, float]]) -> list[bool]:
    flags = [False] * window.length
    for since, until in periods:
        touched = window.touch(since, until)
        flags[touched.start : touched.start + len(touched)] = [True] * len(touched)
    return flags


# ---- events ----


def _list_marks(
    recording: Recording | None, window: Window, names: Sequence[str], log: Sequence[Event], now: float, each_node: bool
) -> list[Mark]:
    """Parse only the first alert of each bucket: there may be 100,000."""
    nodes = set(names)
    events: dict[tuple[MarkKind, float, str], Event | int] = {}
    if recording:
        for time, node, number in recording.list_alarms(window.since, window.until, names):
            events[MarkKind.ALERT, time, node] = number
    for event in (*(recording.list_reboots(window.since) if recording else ()), *log):
        if event.node and event.node in nodes and is_alarm(event):
            booted = (event.booted or event.time) if isinstance(event, NodeRebooted) else None  # it may be noticed late
            events[MarkKind.REBOOT if booted else MarkKind.ALERT, booted or event_time(event), event.node] = event
    keys = sorted(key for key in events if window.since <= key[1] < window.until and key[1] <= now)
    totals = Counter((kind, window.locate(time), each_node and node) for kind, time, node in keys)

    def iter_marks() -> Iterator[Mark]:
        for kind, time, node in keys:
            total = totals.pop((kind, window.locate(time), each_node and node), 0)
            if total:
                entry = events[kind, time, node]
                event = (recording and recording.find_event(entry)) if isinstance(entry, int) else entry
                if event:
                    yield Mark(time, kind, node, explain_event(event, now) or label_event(event), total)

    return list(iter_marks())
