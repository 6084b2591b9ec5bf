"""Drawn plots against the samples that were recorded or buffered.

The dots are read back from the braille characters.
"""

import math
import random
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from gridtui.events import NodeRebooted, VerdictChanged
from gridtui.model import Layer, Node, Reach, Reason, Sample, State, Verdict
from gridtui.monitor import health, state
from gridtui.monitor.history import Presence, measure_objects
from gridtui.monitor.probes.filesystems import FileSystem
from gridtui.monitor.probes.gpus import Gpu
from gridtui.monitor.recorder import Recording, codec, export_recording
from gridtui.monitor.recorder.schema import CHECKS, DAY
from gridtui.monitor.recorder.timeline import read_timeline
from gridtui.monitor.recorder.writer import RecordingWriter, WriteBatch
from gridtui.monitor.timeline import MarkKind, Window
from gridtui.settings import HistorySettings, Settings
from gridtui.tui.history.time_view import RANGES
from gridtui.tui.kit import text
from gridtui.tui.kit.chart import LABEL_WIDTH, MARGIN, Chart, Curve, TimeAxis

NOW = 1_790_000_000.0
NODE = Node("web1", "198.18.0.1")
ROWS = 10
DOT = 100 / (4 * ROWS - 1)
UP = Verdict("web1", State.OK, 0.0)
DOWN = Verdict("web1", State.CRITICAL, 0.0, Layer.TCP, (Reason("reach", State.CRITICAL, "refused", 0.0),))
BITS = ((0x01, 0x02, 0x04, 0x40), (0x08, 0x10, 0x20, 0x80))


def draw(timeline, series="cpu"):
    """Return the height of the highest dot in each bucket, in percent or None, and the baseline without marks."""
    window = timeline.window
    axis = TimeAxis(window, timeline.list_presence("web1"))
    chart = Chart("cpu", text.percent, 100.0)
    lines = chart.draw([Curve("", timeline.track("web1", series))], axis, window.length // 2 + MARGIN, ROWS + 3)
    rows = ["".join(part for part, _ in line)[LABEL_WIDTH + 1 :] for line in lines[1:-1]]
    tops = []
    for at in range(window.length):
        cells = [ord(row[at // 2]) - 0x2800 for row in rows[:ROWS]]
        dots = [cell > 0 and cell & bit for cell in cells for bit in BITS[at % 2]]
        tops.append(next((100 - y * DOT for y, dot in enumerate(dots) if dot), None))
    return tops, rows[-1]


def write(writer, since, values, outage=None, objects=None):
    """Record one value every ten seconds, except during the outage. Returns the samples."""
    writer.begin([NODE], since)
    batch = WriteBatch(until=since + 10 * len(values), states=[(since, "web1", (UP, Reach(since)))])
    if outage:
        batch.events = [(VerdictChanged(outage[0], "web1", UP, DOWN), None)]
        batch.events += [(VerdictChanged(outage[1], "web1", DOWN, UP), None)]
    writer.add(batch)
    samples = []
    for first in range(0, len(values), 6):  # whole minutes, like the recorder
        batch = WriteBatch(start=int(since) // 10 + first)
        for slot, value in enumerate(values[first : first + 6], batch.start):
            is_up = not outage or not outage[0] <= slot * 10 < outage[1]
            samples += [(slot * 10 + 5, value)] * is_up
            batch.slots.append(codec.encode([value if is_up and m == "cpu" else math.nan for m in codec.RECORDED]))
            batch.objects.append({"web1": codec.encode_objects({name: value for name in objects or () if is_up})})
        writer.add(batch)
    return samples


def open_writer(path):
    writer = RecordingWriter(path, HistorySettings())
    writer.database.value("PRAGMA synchronous = OFF")
    return closing(writer)


def compact(writer, now=NOW):
    while writer.compact(now):
        pass
    writer.prune(now, math.inf)


@pytest.mark.parametrize("seed", range(6))
def test_plots_show_the_recorded_samples(seed, tmp_path):
    rng = random.Random(seed)
    samples = []
    watched = []
    outages = []
    overlaps = []
    ages = sorted((math.exp(rng.uniform(math.log(200), math.log(89 * DAY))) for _ in range(8)), reverse=True)
    with open_writer(tmp_path / "a.db") as writer:
        for age in ages:
            since = max((NOW - age) // 60 * 60, watched[-1][1] if watched else 0)
            if watched and rng.random() < 0.2:  # the clock was set back
                overlaps.append((since := watched[-1][1] - 60 * rng.randint(1, 30), watched[-1][1]))
            if (minutes := min(rng.randint(2, 90), int(NOW - since) // 60)) < 2:
                continue
            level = rng.uniform(5, 40)
            values = [rng.uniform(80, 100) if rng.random() < 0.004 else level for _ in range(6 * minutes)]
            start = since + 10 * rng.randrange(1, 6 * minutes - 2)
            outage = (start, min(start + rng.choice((20, 80, 1800)), since + 60 * minutes - 10))
            outages += [outage] * (rng.random() < 0.5)
            samples += write(writer, since, values, outage if outage in outages else None, ["disk:/home"])
            watched.append((since, since + 60 * minutes))
        compact(writer)

    def touches(periods, since, until):
        return any(begin < until and end > since for begin, end in periods)

    for seconds in RANGES.values():
        for until in (NOW, *(min(NOW, end + rng.uniform(0, seconds / 2)) for _, end in rng.sample(watched, 2))):
            window = Window.ending(until, seconds + 1e-3, rng.randint(20, 120), 2)  # no ties at the edges
            timeline = read_timeline(tmp_path / "a.db", window, ["web1"], frozenset({"cpu", "disk:"}), NOW)
            tops, baseline = draw(timeline)
            age = NOW - window.since
            assert draw(timeline, "disk:/home")[0] == tops
            slot = 900 if age > 14 * DAY or window.step >= 900 else 60 if age > 2 * DAY or window.step >= 60 else 10
            for at, top in enumerate(tops):
                since = window.since + at * window.step
                near = [value for time, value in samples if since - slot <= time <= since + window.step + slot]
                assert top is None or (near and min(near) - DOT <= top <= max(near) + DOT), (seconds, at)
            for time, value in samples:
                if window.since + slot < time < window.until - slot and not touches(overlaps, time - slot, time + slot):
                    near = [tops[at] or 0 for at in window.touch(time - slot, time + slot)]
                    assert max(near) >= value - DOT, (seconds, time)
            for x, sign in enumerate(baseline):
                cell = window.since + 2 * x * window.step, window.since + 2 * (x + 1) * window.step
                if not overlaps or cell[1] < min(overlaps)[0]:
                    assert sign in ("×" if touches(outages, *cell) else "─┬" if touches(watched, *cell) else "·")
            if not overlaps and touches(watched, window.since, window.until):
                lengths = [
                    sum(max(0, min(end, window.until) - max(begin, window.since)) for begin, end in periods)
                    for periods in (outages, watched)
                ]
                assert timeline.measure_availability(["web1"]) == pytest.approx(100 - 100 * lengths[0] / lengths[1])


@pytest.fixture
def live(monkeypatch):
    """A monitored node with a manual clock."""
    clock = SimpleNamespace(now=NOW)
    monkeypatch.setattr(state, "time", SimpleNamespace(time=lambda: clock.now))
    host = SimpleNamespace(intervals=Settings().intervals, skew=0.0, emit=id, on_change=id)
    rules = health.rules_by_node([NODE], Settings())["web1"]
    return clock, state.MonitoredNode(NODE, rules, host)


@pytest.mark.parametrize("seed", range(20))
def test_plots_show_the_buffered_samples(seed, live):
    clock, node = live
    rng = random.Random(seed)
    samples = []
    for _ in range(rng.randint(20, 400)):
        clock.now += rng.choice((2, 2, 2, 0.3, 2.4))
        if rng.random() < 0.02:
            for _ in range(rng.randint(0, 30)):  # the number of attempts says nothing about the time
                node.mark_down(Layer.TCP, "refused")
            clock.now += rng.choice((19, 80, -40, 7200))
        samples.append((clock.now, rng.uniform(0, 100)))
        node.add_sample(Sample("web1", clock.now, metrics={"cpu": samples[-1][1]}))
    clock.now += rng.choice((0, 80))
    window = Window.ending(clock.now, 300, rng.randint(20, 200), 2)
    timeline = read_timeline(
        None, window, ["web1"], frozenset({"cpu"}), clock.now, {"web1": node.copy_history({"cpu"})}
    )
    tops, _ = draw(timeline)
    for at, top in enumerate(tops):
        since = window.since + at * window.step
        near = [value for time, value in samples if since - 2 <= time <= since + window.step + 3]
        assert top is None or (near and min(near) - DOT <= top <= max(near) + DOT)
    for time, value in samples[-100:]:
        if window.since + 3 < time <= clock.now:
            assert max(tops[at] or 0 for at in window.touch(time - 3, time + 0.1)) >= value - DOT


@pytest.mark.parametrize(("seconds", "attempts"), [(80, 7), (19, 22), (6, 1)])
def test_a_gap_in_the_recent_values_is_as_long_as_the_outage(seconds, attempts, live):
    clock, node = live
    node.add_sample(Sample("web1", clock.now, metrics={"cpu": 1.0}))
    for _ in range(attempts):
        node.mark_down(Layer.TCP, "refused")
    clock.now += seconds
    assert node.count_missed_samples() == pytest.approx(seconds / 2, abs=1)
    node.add_sample(Sample("web1", clock.now, metrics={"cpu": 1.0}))
    assert len(node.history.values("cpu")) - 2 == pytest.approx(seconds / 2, abs=1)


def test_the_buffer_continues_the_recording(tmp_path, live):
    clock, node = live
    with open_writer(tmp_path / "a.db") as writer:
        write(writer, NOW - 3620, [20.0] * 354)  # the last 80 s are not written yet
    node.history.set_presence(Presence.UP, NOW - 200)
    for clock.now in range(int(NOW) - 200, int(NOW) + 1, 2):
        node.add_sample(Sample("web1", clock.now, metrics={"cpu": 20.0}))
    for seconds in (300, 3600):
        window = Window.ending(NOW, seconds, 50, 2)
        history = {"web1": node.copy_history({"cpu"})}
        tops, baseline = draw(read_timeline(tmp_path / "a.db", window, ["web1"], frozenset({"cpu"}), NOW, history))
        assert tops[:-1] == [pytest.approx(20, abs=DOT)] * 99 and set(baseline) == set("─┬")


def test_the_value_of_a_check_stands_until_the_next_one(tmp_path):
    with open_writer(tmp_path / "a.db") as writer:
        write(writer, NOW - 1820, [50.0, *[math.nan] * 29] * 4)
        writer.set_about(f"{CHECKS}{writer.span}", '{"interval": 300}')
    window = Window.ending(NOW, 3600, 60, 2)
    tops, baseline = draw(read_timeline(tmp_path / "a.db", window, ["web1"], frozenset({"cpu"}), NOW))
    drawn = [at for at, top in enumerate(tops) if top]
    assert drawn == list(window.touch(NOW - 1820, NOW - 620)) and baseline[-8:] == "·" * 8


def test_a_reboot_is_marked_when_it_happened_and_not_when_it_was_noticed(tmp_path):
    events = [
        NodeRebooted(NOW, "web1", False, NOW - 2000),
        *(VerdictChanged(NOW - t, "web1", UP, DOWN) for t in (9, 8)),
    ]
    with open_writer(tmp_path / "a.db") as writer:
        writer.begin([NODE], NOW - 10)
        writer.add(WriteBatch(until=NOW, events=[(event, None) for event in events]))
    timeline = read_timeline(tmp_path / "a.db", Window.ending(NOW, 3600, 60), ["web1"], frozenset(), NOW, log=events)
    assert [(mark.kind, NOW - mark.time, mark.total) for mark in timeline.marks] == [
        (MarkKind.ALERT, 9, 2),
        (MarkKind.REBOOT, 2000, 1),
    ]


def test_each_writable_file_system_and_each_gpu_has_a_series():
    systems = [FileSystem(mount, "ext4", "8:1", mount == "/cd", 10, 3, 1, None, None) for mount in ("/", "/a b", "/cd")]
    gpus = Gpu("A", share=7.0, memory=8, memory_used=2, celsius=40.0), Gpu("B", index=1, share=0.0), Gpu("C", index=-1)
    assert measure_objects({"filesystems": tuple(systems), "gpus": gpus}) == {
        "disk:/": 75,
        "disk:/a b": 75,
        "gpu:0": 7,
        "gpu.mem.used:0": 25,
        "gpu.temp:0": 40,
        "gpu:1": 0,
    }


@pytest.mark.parametrize(("redacted", "name"), [(False, "disk:/home/ann"), (True, "disk:part1")])
def test_an_export_keeps_peaks_and_objects(redacted, name, tmp_path):
    with open_writer(tmp_path / "a.db") as writer:
        write(writer, NOW // 60 * 60 - 20 * DAY, [10.0] * 50 + [90.0] + [10.0] * 69, objects=["disk:/home/ann"])
        compact(writer)
    with Recording.open(tmp_path / "a.db") as recording:
        export_recording(recording, tmp_path / "b.rec", NOW - 30 * DAY, NOW, ["web1"], redacted)
    node = "node01" if redacted else "web1"
    window = Window.ending(NOW, 30 * DAY, 50)
    tracks = read_timeline(tmp_path / "b.rec", window, [node], frozenset({"cpu", "disk:"}), NOW).nodes[node].tracks
    assert {series: track.summarise()[1] for series, track in tracks.items()} == {"cpu": 90, name: 90}
    assert (b"ann" in (tmp_path / "b.rec").read_bytes()) != redacted


def test_a_recording_of_version_1_is_plotted_and_continued(tmp_path):
    path = Path(shutil.copy(Path(__file__).with_name("recorder") / "version-1.db", tmp_path / "a.db"))
    window = Window.ending(NOW, 7 * DAY, 70, 2)
    wanted = frozenset({"cpu", "disk:"})

    def read():
        with closing(sqlite3.connect(path)) as database:
            (version,) = database.execute("PRAGMA user_version").fetchone()
        timeline = read_timeline(path, window, ["web1"], wanted, NOW)
        return version, [round(top / 10) for top in draw(timeline)[0] if top], set(timeline.nodes["web1"].tracks)

    assert read() == (1, [3, 5, 7], {"cpu"})  # a packed day, a packed hour and the journal
    with open_writer(path) as writer:
        write(writer, NOW // 60 * 60 - 60, [90.0] * 6, objects=["disk:/"])
        compact(writer, NOW + DAY)
    assert read() == (2, [3, 5, 7, 9], {"cpu", "disk:/"})
