"""The watcher's history, as a laptop reads it."""

import json
import random
import zlib
from collections import Counter
from contextlib import closing
from dataclasses import replace
from itertools import groupby
from operator import itemgetter
from types import SimpleNamespace

import pytest

from gridtui.cli.commands.events import _list_gaps
from gridtui.events import MessageLogged, NodeRebooted, VerdictChanged
from gridtui.model import Reason, State, Verdict
from gridtui.monitor.history import LiveHistory, Presence, TimedValues
from gridtui.monitor.recorder import Recording, codec, export_recording
from gridtui.monitor.recorder.combined import CombinedRecording
from gridtui.monitor.recorder.excerpt import HistoryRequest, cut_excerpt
from gridtui.monitor.recorder.recording import Segment
from gridtui.monitor.recorder.schema import DAY
from gridtui.monitor.recorder.timeline import read_timeline
from gridtui.monitor.recorder.writer import RecordingWriter, WriteBatch
from gridtui.monitor.team import history
from gridtui.monitor.team.protocol import Reply, Request, RequestRefused, WatcherError
from gridtui.monitor.timeline import Window
from gridtui.nodes import team_history
from gridtui.settings import HistorySettings
from gridtui.tui.history.watcher import measure_missed_time, read_team_timeline

from ..recorder.recording import START, nodes
from .histories import FakeLink, build_blind_verdict, build_verdict, connect, open_history, record

NAMES = ("web1", "web2", "db1")
HOUR = 3600
SEGMENTS = [(0, 2.5), (3 * 24, 3 * 24 + 1), (17 * 24 + 17, 17 * 24 + 19.3), (20 * 24, 20 * 24 + 1.2), (481.5, 482.7)]
"""In hours. At the end, the first ones are left only in the coarse tier, and the third is no longer in the fine one."""
CPU = frozenset({"cpu"})


@pytest.fixture(scope="module")
def long_recording(tmp_path_factory):
    path = tmp_path_factory.mktemp("watcher") / "a.db"
    for seed, (since, until) in enumerate(SEGMENTS):
        record(path, START + since * HOUR + 3, START + until * HOUR, NAMES, seed=seed)
    return path


def describe(timeline):
    """Return a timeline in a form that can be compared, although it has NaNs and sums in any order."""
    tracks = {
        (name, series): [f"{value:.9g}" for value in (*track.means, *track.peaks)]
        for name, node in timeline.nodes.items()
        for series, track in node.tracks.items()
    }
    return tracks, {name: node.periods for name, node in timeline.nodes.items()}, timeline.marks


def count_events(recording, since, until, names):
    """Count each change and reboot. Messages count once, because those of both machines are shown."""
    counts = Counter(recording.events(since, until, names))
    return {event: 1 if isinstance(event, MessageLogged) else count for event, count in counts.items()}


@pytest.mark.parametrize("seed", range(4))
async def test_the_laptop_shows_what_the_watcher_shows(long_recording, seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(history, "PAGE_BYTES", rng.choice([1, 10**6]))
    link = FakeLink(long_recording)
    own_path = rng.choice([None, long_recording])  # a second record of the same time must change nothing
    with Recording.open(long_recording) as watched:
        for _ in range(25):
            names = tuple(rng.sample(NAMES, rng.randint(1, 3)))
            until = START + rng.uniform(*rng.choice(SEGMENTS)) * HOUR + rng.choice([0, 0, HOUR])
            seconds = rng.choice([300, HOUR, 5 * HOUR, DAY, 7 * DAY, 90 * DAY])
            since = until - seconds
            window = Window.ending(until, seconds, rng.randint(20, 200), split=2)
            series = frozenset(rng.sample(["cpu", "rtt", "net.rx", "disk:"], 2))
            request = HistoryRequest(window.since, window.until, names, series, window.step)
            with await open_history(link, request, own_path) as shown:
                expected = describe(read_timeline(watched, window, names, series, until))
                assert describe(read_timeline(shown, window, names, series, until)) == expected

            step = max(10, seconds / rng.randint(5, 500))
            request = HistoryRequest(since - 2 * step, until + 2 * step, names, CPU, step)
            with await open_history(link, request, own_path) as shown:
                for read in (
                    lambda recording: recording.series(names[0], "cpu", since, until, step),  # noqa: B023
                    lambda recording: recording.gaps(since, until, names[0]),  # noqa: B023
                    lambda recording: recording.states(names, since, until),  # noqa: B023
                ):
                    assert repr(read(shown)) == repr(read(watched))
                assert count_events(shown, since, until, names) == count_events(watched, since, until, names)


@pytest.mark.slow
async def test_an_export_has_what_one_on_the_watcher_has(long_recording, tmp_path):
    since, until = START + HOUR, START + 482 * HOUR
    with await open_history(FakeLink(long_recording), HistoryRequest(since, until, NAMES, series=None)) as shown:
        export_recording(shown, tmp_path / "laptop.rec", since, until, NAMES, redacted=False)
    with Recording.open(long_recording) as watched:
        export_recording(watched, tmp_path / "watcher.rec", since, until, NAMES, redacted=False)
    for seconds in (HOUR, DAY, 5 * DAY, 30 * DAY):
        window = Window.ending(until, seconds, 100)
        laptop, watcher = (
            describe(read_timeline(tmp_path / name, window, NAMES, CPU | {"disk:"}, until))
            for name in ("laptop.rec", "watcher.rec")
        )
        assert laptop == watcher


def read_hours(recording, name):
    """Return the CPU usage and the presence of a node in each of the first six hours."""
    window = Window(int(START) // HOUR, 6, HOUR)
    timeline = read_timeline(recording, window, [name], CPU, START + 6 * HOUR)
    usage = [mean if mean == mean else None for mean in timeline.track(name, "cpu").means]
    return usage, [presence.name for presence in timeline.list_presence(name)]


@pytest.mark.parametrize("is_exported", [False, True])
async def test_this_machine_fills_what_the_watcher_lacks(tmp_path, is_exported):
    watcher, laptop = tmp_path / "watcher.db", tmp_path / "laptop.db"
    record(watcher, START + HOUR, START + 2 * HOUR, ["web1"], cpu=10)
    record(watcher, START + 3 * HOUR, START + 5 * HOUR, ["web1", "new"], cpu=10)
    record(laptop, START, START + 4 * HOUR, ["web1", "new", "mine"], cpu=80, is_down=True)
    request = HistoryRequest(START, START + 6 * HOUR, ("web1", "new", "mine"), series=None)
    with await open_history(FakeLink(watcher), request, laptop) as combined:
        export_recording(combined, tmp_path / "a.rec", request.since, request.until, request.nodes, redacted=False)
        shown = tmp_path / "a.rec" if is_exported else combined
        assert read_hours(shown, "web1") == ([80, 10, 80, 10, 10, None], ["DOWN", "UP", "DOWN", "UP", "UP", "UNSEEN"])
        assert read_hours(shown, "new") == ([80, 80, 80, 10, 10, None], ["DOWN"] * 3 + ["UP", "UP", "UNSEEN"])
        assert read_hours(shown, "mine") == ([80] * 4 + [None] * 2, ["DOWN"] * 4 + ["UNSEEN"] * 2)


@pytest.mark.parametrize(("is_down", "states"), [(True, [State.CRITICAL]), (False, [State.OK, State.CRITICAL])])
async def test_in_the_unwritten_minute_this_machine_adds_problems_but_no_recovery(tmp_path, is_down, states):
    watcher, laptop = tmp_path / "watcher.db", tmp_path / "laptop.db"
    record(watcher, START, START + HOUR, ["web1"], cpu=10, is_down=is_down)
    record(laptop, START + HOUR + 20, START + HOUR + 40, ["web1"], cpu=80, is_down=not is_down)
    request = HistoryRequest(START + 60, START + HOUR + 60, ("web1",), CPU, step=10)
    with await open_history(FakeLink(watcher), request, laptop) as shown:
        changes = shown.states(["web1"], request.since, request.until)["web1"]
        assert [verdict.state for _, (verdict, _) in changes] == states
        assert 80 in shown.series("web1", "cpu", START + HOUR, request.until, step=10).values
        assert shown.gaps(request.since, request.until, "web1") == []


async def test_this_machine_fills_a_stop_of_the_watcher_also_for_a_node_with_a_problem(tmp_path):
    watcher, laptop = tmp_path / "watcher.db", tmp_path / "laptop.db"
    record(watcher, START, START + 600, ["web1"], cpu=10, is_down=True)
    record(watcher, START + 680, START + 900, ["web1"], cpu=10, is_down=True)
    record(laptop, START + 300, START + 800, ["web1"], cpu=80)
    request = HistoryRequest(START + 60, START + 900, ("web1",))
    with await open_history(FakeLink(watcher), request, laptop) as shown:
        changes = shown.states(["web1"], request.since, request.until)["web1"]
        assert [verdict.state for _, (verdict, _) in changes] == [State.CRITICAL, State.OK, State.CRITICAL]
        assert shown.gaps(request.since, request.until, "web1") == []


@pytest.mark.parametrize(
    ("is_down", "next_check", "gaps", "states"),
    [
        (True, State.CRITICAL, [(600, 800)], [(0, "OK"), (510, "CRITICAL")]),
        (True, None, [(600, 940)], [(0, "OK"), (510, "CRITICAL"), (940, "OK")]),
        (False, None, [], [(0, "OK")]),
    ],
)
def test_a_check_does_not_outlive_a_change_that_the_watcher_has_seen(tmp_path, is_down, next_check, gaps, states):
    """The laptop checks every five minutes, from 500 s on. The watcher stops at 600 s."""
    up, down = build_verdict("web1", START, False), build_verdict("web1", START + 510, True)
    failures = [VerdictChanged(START + 510, "web1", up, down)] if is_down else []
    record(tmp_path / "watcher.db", START, START + 600, ["web1"], cpu=10, events=failures)
    snapshots = [(START + 800, down)] if next_check else []
    record(tmp_path / "laptop.db", START + 500, START + 1100, ["web1"], cpu=80, snapshots=snapshots)
    request = HistoryRequest(START, START + 1100, ("web1",))
    with Recording.open(tmp_path / "watcher.db") as watcher, Recording.open(tmp_path / "laptop.db") as laptop:
        checks = Segment(START + 500, START + 1100, checked=frozenset(["web1"]), interval=300)
        laptop.list_stored_segments = lambda since, until: [checks]
        shown = CombinedRecording(cut_excerpt(watcher, request), cut_excerpt(laptop, request), request, {})
    with shown:
        assert shown.gaps(START, request.until, "web1") == [(START + since, START + until) for since, until in gaps]
        changes = shown.states(["web1"], START, request.until)["web1"]
    shown_states = [(time - START, verdict.state.name) for time, (verdict, _) in changes]
    assert [next(group) for _, group in groupby(shown_states, key=itemgetter(1))] == states


@pytest.mark.parametrize(("first_seen", "states"), [(801, "OK CRITICAL"), (818, "OK CRITICAL OK CRITICAL")])
async def test_a_problem_from_a_gap_lasts_while_the_watcher_confirms_it(tmp_path, first_seen, states):
    def fail(time, since):
        return VerdictChanged(time, "web1", build_verdict("web1", START, False), build_verdict("web1", since, True))

    watcher, laptop = tmp_path / "watcher.db", tmp_path / "laptop.db"
    record(watcher, START, START + 600, ["web1"], cpu=10)
    record(watcher, START + 800, START + 1200, ["web1"], cpu=10, events=[fail(START + 820, START + first_seen)])
    record(laptop, START + 500, START + 802, ["web1"], cpu=80, events=[fail(START + 700, START + 700)])
    request = HistoryRequest(START, START + 1200, ("web1",))
    with await open_history(FakeLink(watcher), request, laptop) as shown:
        changes = shown.states(["web1"], START, request.until)["web1"]
    assert " ".join(name for name, _ in groupby(verdict.state.name for _, (verdict, _) in changes)) == states


@pytest.mark.parametrize("has_watcher_noticed", [False, True])
async def test_events_around_a_stop_of_the_watcher_are_listed_once(tmp_path, has_watcher_noticed):
    def fail(time):
        return VerdictChanged(time, "web1", build_verdict("web1", START, False), build_verdict("web1", time, True))

    watcher, laptop = tmp_path / "watcher.db", tmp_path / "laptop.db"
    stop = START + 600
    watched_events = [NodeRebooted(START + 100, "web1", True, booted=START + 90)]
    if has_watcher_noticed:
        watched_events.append(fail(stop - 5))
    record(watcher, START, stop, ["web1"], cpu=10, events=watched_events)
    own_events = [fail(stop - 20), NodeRebooted(stop + 100, "web1", True, booted=START + 91)]
    record(laptop, stop - 60, stop + 300, ["web1"], cpu=80, events=own_events)
    request = HistoryRequest(START, stop + 300, ("web1",))
    with await open_history(FakeLink(watcher), request, laptop) as shown:
        times = [event.time for event in shown.events(request.since, request.until)]
    assert times == [START + 100, stop - 5 if has_watcher_noticed else stop]
    with await open_history(FakeLink(watcher), replace(request, since=stop + 50), laptop) as shown:
        assert list(shown.events(stop + 50, request.until)) == []


@pytest.mark.parametrize("is_down_for_watcher", [False, True])
async def test_a_problem_from_a_gap_ends_in_the_events_unless_the_watcher_has_it(tmp_path, is_down_for_watcher):
    watcher, laptop = tmp_path / "watcher.db", tmp_path / "laptop.db"
    up, down = build_verdict("web1", START, False), build_verdict("web1", START + 700, True)
    record(watcher, START, START + 600, ["web1"], cpu=10)
    record(watcher, START + 800, START + 1200, ["web1"], cpu=10, is_down=is_down_for_watcher)
    changes = [VerdictChanged(START + 700, "web1", up, down), VerdictChanged(START + 830, "web1", down, up)]
    record(laptop, START + 500, START + 900, ["web1"], cpu=80, events=changes)
    request = HistoryRequest(START, START + 1200, ("web1",))
    with await open_history(FakeLink(watcher), request, laptop) as shown:
        assert list(shown.events(request.since, request.until)) == changes[: 1 if is_down_for_watcher else 2]


@pytest.mark.parametrize(
    ("has_rebooted", "has_watcher_seen", "is_doubtful"),
    [(True, False, True), (True, True, False), (False, False, False)],
)
async def test_a_unit_that_a_reboot_has_reset_in_a_gap_is_not_just_recovered(
    tmp_path, has_rebooted, has_watcher_seen, is_doubtful
):
    def fail(time):
        reason = Reason("units.failed", State.WARNING, "backup.service has failed", time, object="backup.service")
        failed = Verdict("web1", State.WARNING, time, reasons=(reason,))
        return VerdictChanged(time, "web1", build_verdict("web1", START, False), failed)

    watcher, laptop = tmp_path / "watcher.db", tmp_path / "laptop.db"
    record(watcher, START, START + 600, ["web1"], cpu=10, events=[fail(START + 550)] if has_watcher_seen else [])
    reboots = [NodeRebooted(START + 905, "web1", True, booted=START + 850)] if has_rebooted else []
    record(watcher, START + 900, START + 1500, ["web1"], cpu=10, events=reboots)
    record(laptop, START + 620, START + 800, ["web1"], cpu=80, events=[fail(START + 700)])
    request = HistoryRequest(START, START + 1500, ("web1",))
    with await open_history(FakeLink(watcher), request, laptop) as shown:
        texts = [event.text for event in shown.events(request.since, request.until) if isinstance(event, MessageLogged)]
    doubt = "the watcher has not seen backup.service fail, and cannot tell whether it has succeeded since"
    assert texts == ([doubt] if is_doubtful else [])


def record_blind_watcher(folder):
    """The watcher is cut off from 300 to 600. The laptop runs until 500, and sees an outage from 400 to 450."""
    watcher, laptop = folder / "watcher.db", folder / "laptop.db"
    up, down = build_verdict("web1", START, False), build_verdict("web1", START + 400, True)
    blindness = [(START + 300, build_blind_verdict("web1", START + 300)), (START + 600, up)]
    record(watcher, START, START + 900, ["web1"], cpu=10, snapshots=blindness)
    changes = [VerdictChanged(START + 400, "web1", up, down), VerdictChanged(START + 450, "web1", down, up)]
    record(laptop, START, START + 500, ["web1"], cpu=80, events=changes)
    return FakeLink(watcher), laptop, changes


@pytest.mark.parametrize("has_own_recording", [False, True])
async def test_a_time_that_the_watcher_blames_on_itself_is_filled_or_else_an_outage(tmp_path, has_own_recording):
    link, laptop, _ = record_blind_watcher(tmp_path)
    request = HistoryRequest(START, START + 900, ("web1",), CPU, step=10)
    blind_since = 500 if has_own_recording else 300
    with await open_history(link, request, laptop if has_own_recording else None) as shown:
        timeline = read_timeline(shown, Window(1, 1, START), ["web1"], frozenset(), START + 900)
        periods = timeline.nodes["web1"].periods
        outages = [(since - START, until - START) for since, until, presence in periods if presence is Presence.DOWN]
        assert outages == [(400, 450)] * has_own_recording + [(blind_since, 600)]

        ((observer, names, blind),) = shown.list_blindness(["web1"], START, START + 900)
        assert (observer, names, list(blind)) == ("the watcher", ("web1",), [(START + blind_since, START + 600)])

        values = shown.series("web1", "cpu", START, START + 900, step=10).values
        assert values == [10] * 30 + [80 if has_own_recording else 10] * 20 + [10] * 40


@pytest.mark.parametrize("has_own_recording", [False, True])
async def test_the_log_has_what_this_machine_saw_while_the_watcher_was_cut_off(tmp_path, has_own_recording):
    link, laptop, changes = record_blind_watcher(tmp_path)
    team = connect(link, nodes("web1"), laptop if has_own_recording else None)
    await team.refresh_log()
    assert team.merge_log(changes) == changes
    assert team.merge_log([]) == (changes if has_own_recording else [])


async def test_an_absence_counts_only_the_blind_time_that_nobody_has_filled(tmp_path):
    link, laptop, _ = record_blind_watcher(tmp_path)
    team = connect(link, nodes("web1"), laptop)
    request = HistoryRequest(START, START + 900, ("web1",))
    assert measure_missed_time(team, await team.fetch(request), request, until=START + 560) == (60, 0)


async def test_an_absence_counts_a_short_stop_of_the_watcher_but_not_its_unwritten_minute(tmp_path):
    record(tmp_path / "a.db", START, START + 600, ["web1"], cpu=10)
    record(tmp_path / "a.db", START + 620, START + 900, ["web1"], cpu=10)
    team = connect(FakeLink(tmp_path / "a.db"), nodes("web1"))
    request = HistoryRequest(START, START + DAY, ("web1",))
    assert measure_missed_time(team, await team.fetch(request), request, until=START + 960) == (0, 20)


async def test_the_log_lacks_what_a_starting_dashboard_finds_changed_since_its_last_run(tmp_path):
    up, down = build_verdict("web1", START, False), build_verdict("web1", START + 100, True)
    watched = [VerdictChanged(START + 100, "web1", up, down), VerdictChanged(START + 200, "web1", down, up)]
    record(tmp_path / "a.db", START, START + 600, ["web1"], cpu=10, events=watched)
    team = connect(FakeLink(tmp_path / "a.db"), nodes("web1"))
    await team.refresh_log()
    old_news = VerdictChanged(START + 610, "web1", down, up)
    news = [VerdictChanged(START + 620, "web1", up, down), VerdictChanged(START + 630, "web1", down, up)]
    assert team.merge_log([old_news, *news]) == watched + news


async def test_a_starting_dashboard_does_not_revive_its_last_state(tmp_path):
    watcher, laptop = tmp_path / "watcher.db", tmp_path / "laptop.db"
    record(watcher, START, START + 600, ["web1"], cpu=10)
    record(laptop, START + 580, START + 581, ["web1"], cpu=80, is_down=True)
    with closing(RecordingWriter(laptop, HistorySettings())) as writer:
        writer.begin(nodes("web1").values(), START + 630)
        writer.add(WriteBatch(until=START + 631))
    with await open_history(FakeLink(watcher), HistoryRequest(START, START + 900, ("web1",)), laptop) as shown:
        assert not list(shown.events(START, START + 900))


async def test_an_outage_whose_start_was_lost_in_a_crash_is_an_event(tmp_path):
    record(tmp_path / "a.db", START, START + 600, ["web1"], cpu=10)
    record(tmp_path / "a.db", START + 630, START + 650, ["web1"], cpu=10, is_down=True)
    with await open_history(FakeLink(tmp_path / "a.db"), HistoryRequest(START, START + 900, ("web1",))) as shown:
        (event,) = shown.events(START, START + 900)
    assert (event.time, event.before.state, event.after.state) == (START + 630, State.OK, State.CRITICAL)


async def test_the_end_of_an_outage_is_listed_although_all_else_of_it_was_lost_in_a_crash(tmp_path):
    down, up = build_verdict("web1", START + 605, True), build_verdict("web1", START + 631, False)
    recovery = VerdictChanged(START + 631, "web1", down, up)
    record(tmp_path / "a.db", START, START + 600, ["web1"], cpu=10)
    record(tmp_path / "a.db", START + 630, START + 650, ["web1"], cpu=10, events=[recovery])
    with await open_history(FakeLink(tmp_path / "a.db"), HistoryRequest(START, START + 900, ("web1",))) as shown:
        assert list(shown.events(START, START + 900)) == [recovery]


async def test_a_recovery_that_is_confirmed_late_has_the_time_of_its_first_sighting(tmp_path):
    watcher, laptop = tmp_path / "watcher.db", tmp_path / "laptop.db"
    failure = VerdictChanged(START + 50, "web1", build_verdict("web1", 1, False), build_verdict("web1", START, True))
    record(laptop, START, START + 60, ["web1"], cpu=80, events=[failure])
    record(watcher, START + 100, START + 150, ["web1"], cpu=10)
    record(watcher, START + 300, START + 600, ["web1"], cpu=10)
    with await open_history(FakeLink(watcher), HistoryRequest(START, START + 900, ("web1",)), laptop) as shown:
        assert [event.time - START for event in shown.events(START, START + 900)] == [50, 100]


def build_problem(since, is_down):
    if is_down:
        return build_verdict("web1", since, is_down=True)
    return Verdict("web1", State.WARNING, since, reasons=(Reason("units.failed", State.WARNING, "failed", since),))


@pytest.mark.parametrize(
    ("is_down", "runs", "relapse", "times"),
    [
        (True, [(100, 400)], 102, [50]),  # the same outage, which the watcher finds at once
        (True, [(100, 400)], 130, [50, 100, 135]),
        (True, [(100, 140), (160, 400)], 160, [50, 100, 165]),
        (False, [(100, 400)], 102, [50]),
        (False, [(100, 400)], 130, [50, 135]),  # the watcher may have measured it only now
        (False, [(100, 160), (180, 230), (250, 400)], 250, [50, 100, 255]),
    ],
)
async def test_a_problem_from_a_gap_does_not_hide_its_return(tmp_path, is_down, runs, relapse, times):
    watcher, laptop = tmp_path / "watcher.db", tmp_path / "laptop.db"
    up = build_verdict("web1", START, is_down=False)
    first = VerdictChanged(START + 50, "web1", up, build_problem(START + 50, is_down))
    second = VerdictChanged(START + relapse + 5, "web1", up, build_problem(START + relapse, is_down))
    record(laptop, START, START + 60, ["web1"], cpu=80, events=[first])
    for since, until in runs:
        events = [second] if since <= relapse < until else []
        record(watcher, START + since, START + until, ["web1"], cpu=10, events=events)
    with await open_history(FakeLink(watcher), HistoryRequest(START, START + 900, ("web1",)), laptop) as shown:
        events = list(shown.events(START, START + 900))
    assert [event.time - START for event in events] == times
    assert events[-1].before.state is State.OK


@pytest.mark.parametrize("pause", [40, 600])
@pytest.mark.parametrize(("since", "until"), [(-20, 5), (10, 30), (-5, 700), (35, 45), (500, 520), (-60, -10)])
async def test_any_period_has_its_part_of_a_gap(tmp_path, pause, since, until):
    stop = START + 600
    record(tmp_path / "a.db", START, stop, ["web1"], cpu=10)
    record(tmp_path / "a.db", stop + pause, stop + 900, ["web1"], cpu=10)
    request = HistoryRequest(stop + since, stop + until, ("web1",))
    begin, end = max(since, 0), min(until, pause)
    with await open_history(FakeLink(tmp_path / "a.db"), request) as shown:
        assert shown.gaps(request.since, request.until, "web1") == [(stop + begin, stop + end)] * (begin < end)


async def test_a_node_that_the_watcher_has_dropped_has_a_gap_at_once(tmp_path):
    record(tmp_path / "a.db", START, START + 600, ["web1", "web2"], cpu=10)
    record(tmp_path / "a.db", START + 600, START + 610, ["web2"], cpu=10)
    request = HistoryRequest(START, START + 620, ("web1", "web2"), series=None)
    with await open_history(FakeLink(tmp_path / "a.db"), request) as shown:
        export_recording(shown, tmp_path / "a.rec", request.since, request.until, request.nodes, redacted=False)
        with Recording.open(tmp_path / "a.rec") as exported:
            for recording in (shown, exported):
                assert recording.gaps(START, START + 620, "web1") == [(START + 600, START + 620)]
                assert recording.gaps(START, START + 620, "web2") == []
                assert _list_gaps(recording, request.nodes, START, START + 620) == [(START + 600, START + 620)]


def test_an_alert_that_begins_with_the_end_of_a_mute_is_an_alarm(tmp_path):
    down = build_verdict("web1", START, is_down=True)
    muted = replace(down, maintenance=True)
    events = [VerdictChanged(START + 10, "web1", down, muted), VerdictChanged(START + 20, "web1", muted, down)]
    record(tmp_path / "a.db", START, START + 60, ["web1"], cpu=10, events=events)
    with Recording.open(tmp_path / "a.db") as recording:
        assert recording.alarms() == [START + 20]


@pytest.mark.parametrize(
    ("seconds", "is_down", "pending"), [(2, False, []), (2, True, [(101, 102)]), (17, False, [(101, 110)])]
)
def test_a_node_is_pending_unless_it_is_soon_found_healthy(tmp_path, seconds, is_down, pending):
    unknown = (START + 100, Verdict("web1", State.UNKNOWN, START + 100))
    found = (START + 100 + seconds, build_verdict("web1", START + 100 + seconds, is_down))
    record(tmp_path / "a.db", START, START + 600, ["web1"], cpu=10, snapshots=[unknown, found])
    with Recording.open(tmp_path / "a.db") as recording:
        periods = recording.list_pending("web1", START + 101, START + 110)
    assert [(since - START, until - START) for since, until in periods] == pending


def test_the_pauses_of_a_monitor_that_keeps_crashing_are_gaps(tmp_path):
    record(tmp_path / "a.db", START, START + 600, ["web1"], cpu=10)
    for start in (605, 612, 619):
        record(tmp_path / "a.db", START + start, START + start + 2, ["web1"], cpu=10)
    with Recording.open(tmp_path / "a.db") as recording:
        assert recording.gaps(START, START + 620) == [(START + 607, START + 612), (START + 614, START + 619)]


@pytest.mark.parametrize(("is_compacted", "mean"), [(False, 64), (True, 80)])
async def test_a_minute_of_this_machine_does_not_outweigh_the_watcher(tmp_path, is_compacted, mean):
    watcher, laptop = tmp_path / "watcher.db", tmp_path / "laptop.db"
    record(watcher, START, START + 240, ["web1"], cpu=80)
    record(laptop, START + 240, START + 300, ["web1"], cpu=0)
    if is_compacted:
        for path in (watcher, laptop):
            record(path, START + 2 * DAY, START + 2 * DAY + 60, ["web1"], cpu=0)
    request = HistoryRequest(START, START + 900, ("web1",), CPU, step=900)
    with await open_history(FakeLink(watcher), request, laptop) as shown:
        assert list(shown.series("web1", "cpu", START, START + 900, step=900).values) == [mean]


def test_a_single_check_does_not_hide_a_monitors_gap(tmp_path):
    record(tmp_path / "a.db", START, START + 600, ["web1"], cpu=10)
    record(tmp_path / "a.db", START + 720, START + 900, ["web1"], cpu=10)
    with Recording.open(tmp_path / "a.db") as recording:
        first, last = recording._segments
        recording._segments = [first, Segment(START + 660, START + 660, checked=frozenset(["web1"])), last]
        assert recording.gaps(START, START + 900, "web1") == [(START + 600, START + 660), (START + 660, START + 720)]


async def test_a_tier_that_this_machine_has_deleted_is_not_chosen(tmp_path):
    watcher, laptop = tmp_path / "watcher.db", tmp_path / "laptop.db"
    record(watcher, START + HOUR, START + 2 * HOUR, ["web1"], cpu=10)
    record(laptop, START, START + HOUR, ["web1"], cpu=80)
    record(laptop, START + 3 * DAY, START + 3 * DAY + 60, ["web1"], cpu=80)
    request = HistoryRequest(START, START + 2 * HOUR, ("web1",), CPU, step=10)
    with await open_history(FakeLink(watcher), request, laptop) as shown:
        values = shown.series("web1", "cpu", request.since, request.until, step=10).values
    assert values == [80] * 60 + [10] * 60


@pytest.mark.parametrize("offset", [-3 * HOUR - 20, 40 * DAY + 20])
async def test_times_are_moved_to_this_machines_clock(tmp_path, offset):
    def build_change(moment):
        return VerdictChanged(
            moment, "web1", build_verdict("web1", moment - 9, False), build_verdict("web1", moment, True)
        )

    since = START + HOUR + offset
    record(tmp_path / "a.db", since, since + HOUR, ["web1"], cpu=10, events=[build_change(since + 60)])
    request = HistoryRequest(START, START + 6 * HOUR, ("web1",), CPU, step=10)
    with await open_history(FakeLink(tmp_path / "a.db", offset), request) as shown:
        assert list(shown.events(0, 1e11)) == [build_change(START + HOUR + 60)]
        values = shown.series("web1", "cpu", START, START + 3 * HOUR, step=10).values
        assert [index for index, value in enumerate(values) if value == 10] == list(range(360, 720))


async def test_a_local_node_is_another_machine_on_the_watcher(long_recording):
    inventory = nodes("web1", "web2")
    inventory["web1"] = replace(inventory["web1"], local=True)
    excerpt = await connect(FakeLink(long_recording), inventory).fetch(HistoryRequest(0, 1e11, ("web1", "web2")))
    assert list(excerpt.nodes) == ["web2"]


async def test_the_week_of_a_closed_laptop_is_not_hidden_by_its_buffers(tmp_path):
    record(tmp_path / "a.db", START, START + 5 * HOUR, ["web1"], cpu=10)
    presence = [(START, Presence.UP), (START + HOUR, Presence.UNSEEN), (START + 5 * HOUR, Presence.UP)]
    samples = TimedValues([START + HOUR - 2, START + 5 * HOUR + 2], [80.0, 80.0], 2.0)
    window = Window(int(START) // HOUR, 6, HOUR)
    request = HistoryRequest(window.since, window.until, ("web1",), CPU, window.step)
    team = connect(FakeLink(tmp_path / "a.db"), nodes("web1"))
    live = {"web1": LiveHistory({"cpu": samples}, presence)}
    timeline = read_team_timeline(team, await team.fetch(request), request, window, START + 6 * HOUR, live, ())
    assert timeline.track("web1", "cpu").means == [10] * 5 + [80]
    assert timeline.list_presence("web1") == [Presence.UP] * 6


async def test_the_log_has_each_change_once(tmp_path):
    def build_change(moment):
        return VerdictChanged(moment, "web1", build_verdict("web1", START, False), build_verdict("web1", moment, True))

    record(tmp_path / "a.db", START, START + HOUR, ["web1"], cpu=10, events=[build_change(START + 60)])
    team = connect(FakeLink(tmp_path / "a.db"), nodes("web1"))
    assert await team.refresh_log() and not await team.refresh_log()
    own = [build_change(START + 62), MessageLogged(START + 70, "web1", "SIGTERM to 5"), build_change(START + 2 * HOUR)]
    assert team.merge_log(own) == [build_change(START + 60), *own[1:]]


@pytest.mark.parametrize(("seconds_ago", "is_due"), [(10, True), (300, False)])
async def test_the_log_is_fetched_again_soon_if_the_watcher_may_lag(tmp_path, monkeypatch, seconds_ago, is_due):
    now = START + HOUR
    monkeypatch.setattr(team_history, "time", SimpleNamespace(time=lambda: now))
    record(tmp_path / "a.db", START, now, ["web1"], cpu=10)
    team = connect(FakeLink(tmp_path / "a.db"), nodes("web1"))
    await team.refresh_log()
    now += 100
    await team.refresh_log()

    down = build_verdict("web1", now - seconds_ago, True)
    team.merge_log([VerdictChanged(now - seconds_ago, "web1", build_verdict("web1", START, False), down)])
    now += 100
    assert await team.refresh_log() is is_due


async def test_addresses_and_the_watchers_own_messages_stay_there(tmp_path):
    messages = [MessageLogged(START + 5, None, "cannot notify https://h/secret", alarm) for alarm in (True, False)]
    record(tmp_path / "a.db", START, START + 60, ["web1"], cpu=10, events=messages)
    link = FakeLink(tmp_path / "a.db")
    with await open_history(link, HistoryRequest(0, 1e11, ("web1",), series=None)) as shown:
        (event,) = shown.events(0, 1e11)
    assert event.alarm and "the watcher mon1 had a problem" in event.text
    sent = str(link.answers[0].fields) + str(codec.inflate(link.answers[0].payload))
    assert "secret" not in sent and "198.18" not in sent

    (tmp_path / "a.db").write_text("no database" * 99)
    with pytest.raises(WatcherError, match="cannot read its recording") as caught:
        await open_history(link, HistoryRequest(0, 1e11, ("web1",)))
    assert str(tmp_path) not in str(caught.value)


async def test_a_node_with_too_many_events_is_refused(long_recording, monkeypatch):
    monkeypatch.setattr(history, "MAX_ROWS", 3)
    with pytest.raises(WatcherError, match="too much history of web1; fix: choose a shorter period"):
        await open_history(FakeLink(long_recording), HistoryRequest(0, 1e11, NAMES))


NONSENSE = [None, True, -1, 0, 1.5, 1e300, 10**30, float("nan"), "", "x", "\ud800", [], [[]], ["a"] * 300, {}, "{}"]


def spoil(rng, value):
    """Return a copy of a JSON value with nonsense in one place."""
    if isinstance(value, str) and value.startswith("{"):
        return json.dumps(spoil(rng, json.loads(value)))
    if not isinstance(value, list | dict) or not value or rng.random() < 0.1:
        return rng.choice(NONSENSE)
    copy = value.copy()
    key = rng.choice(list(value) if isinstance(value, dict) else range(len(value)))
    copy[key] = spoil(rng, value[key])
    return copy


def test_any_request_is_answered_or_refused(long_recording):
    rng = random.Random(1)
    valid = history.encode_request(HistoryRequest(START, START + HOUR, ("web1",), CPU, 60, 5))
    refusals = 0
    for _ in range(150):
        request = Request("history", spoil(rng, valid), rng.choice([0, -9e9, 9e9]), "ann")
        try:
            history.answer_history(lambda: long_recording, request)
        except RequestRefused:
            refusals += 1
    assert 0 < refusals < 150


@pytest.mark.slow
async def test_any_answer_is_readable_or_rejected(long_recording):
    rng = random.Random(1)

    def alter(reply):
        if rng.random() < 0.2:
            return Reply(spoil(rng, dict(reply.fields)), reply.payload)
        line, _, columns = codec.inflate(reply.payload).partition(b"\n")
        return Reply(reply.fields, codec.pack([json.dumps(spoil(rng, json.loads(line))).encode(), b"\n", columns]))

    link = FakeLink(long_recording, offset=10)
    link.alter = alter
    window = Window.ending(START + 482 * HOUR, 3 * HOUR, 50)
    request = HistoryRequest(window.since, window.until, ("web1",), CPU, window.step)
    rejections = 0
    for _ in range(400):
        try:
            shown = await open_history(link, request, long_recording)
        except WatcherError:
            rejections += 1
            continue
        with shown:
            read_timeline(shown, window, ["web1"], CPU, window.until)
            shown.series("web1", "cpu", window.since, window.until, window.step)
            assert shown.at(window.until)["web1"].verdict.state in State
            list(shown.events(0, 1e11))
    assert 0 < rejections < 400


async def test_an_answer_that_inflates_too_much_is_rejected(long_recording, monkeypatch):
    monkeypatch.setattr(codec, "MAX_BLOB_BYTES", 100_000)
    link = FakeLink(long_recording)
    link.alter = lambda reply: Reply(reply.fields, zlib.compress(bytes(200_000), wbits=codec.RAW_DEFLATE))
    with pytest.raises(WatcherError, match="its history is invalid"):
        await open_history(link, HistoryRequest(START, START + 60, ("web1",)))
