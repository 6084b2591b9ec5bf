"""Recording with clock jumps, disk errors and a second recorder."""

from __future__ import annotations

import math
import sqlite3
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from gridtui._base.store import lock
from gridtui.errors import LockedError, StateError
from gridtui.events import Event, FactsReceived, MessageLogged, NodeRebooted, VerdictChanged
from gridtui.model import Facts, Layer, Reason, State, Verdict
from gridtui.monitor.precedence import Precedence
from gridtui.monitor.recorder import Recording, writer
from tests.waiting import async_until

from .recording import START, FakeSource, nodes, recorded


def known(values: Sequence[float]) -> list[float]:
    return [value for value in values if value == value]


async def test_recorded_values_are_read_back(tmp_path: Path) -> None:
    field = FakeSource(lambda name, now: 20.0 if name == "web01" else 60.0)
    await recorded(tmp_path / "a.db", field, 30)
    with Recording.open(tmp_path / "a.db") as recording:
        assert list(recording.nodes) == ["web01", "web02"]
        series = recording.series("web02", "cpu", START, START + 300)
        assert series.start == START and series.step == 10
        assert known(series.values) == [60.0] * 30
        assert set(known(recording.series("web01", "cpu", START, START + 300, 60).values)) == {20.0}
        assert not known(recording.series("web02", "gpu", START, START + 300).values)


async def test_events_and_states_are_stored_exactly(tmp_path: Path) -> None:
    field = FakeSource()
    before = Verdict("web01", State.OK, START)
    after = Verdict(
        "web01",
        State.CRITICAL,
        START + 3.25,
        Layer.TCP,
        (Reason("reach", State.CRITICAL, "no [b]route", START + 3.0),),
        flapping=True,
    )
    events: list[Event] = [
        VerdictChanged(START + 3.25, "web01", before, after),
        NodeRebooted(START + 4.5, "web02"),
        MessageLogged(START + 5.0, None, "the clock jumped", alarm=True),
        FactsReceived("web01", Facts("web01", START, os_name="Debian", cpus=8, capabilities=frozenset({"nft"}))),
    ]
    await recorded(tmp_path / "a.db", field, 2, events=events)
    with Recording.open(tmp_path / "a.db") as recording:
        assert list(recording.events(START, START + 60)) == events[:3]
        assert list(recording.events(START, START + 60, ["web02"])) == [events[1]]
        assert recording.newest(START + 60, 2) == events[1:3] and recording.newest(START + 4, 9) == events[:1]
        assert recording.alarms() == [START + 3.25, START + 4.5, START + 5.0]
        assert recording.next_event(START + 3.25) == START + 4.5 and recording.next_event(START + 5) == math.inf
        assert recording.at(START + 2)["web01"].verdict.state is State.OK
        then = recording.at(START + 15)
        assert then["web01"].verdict == after
        assert then["web01"].facts is not None and then["web01"].facts.os_name == "Debian"
        assert then["web02"].sample is not None and then["web02"].sample.metrics["cpu"] == 50.0
        assert recording.at(START - 4000)["web01"].reach.pending


async def test_an_outage_of_the_source_is_recorded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    field = FakeSource()
    unknown = replace(field.status("web01"), verdict=Verdict("web01", State.UNKNOWN, START))
    recorder = field.recorder(tmp_path / "a.db")
    await recorder.start()
    await field.slot(3)
    with monkeypatch.context() as patch:
        patch.setattr(field, "status", lambda name: unknown)
        recorder.add_event(MessageLogged(field.now, None, "cannot query Prometheus", is_controller_verdict=True))
        await field.slot(3)
    recorder.add_event(MessageLogged(field.now, None, "resolved", is_controller_verdict=True))
    await field.slot(3)
    await recorder.close()
    with Recording.open(tmp_path / "a.db") as recording:
        states = [recording.at(START + time)["web01"].verdict.state for time in (25, 55, 85)]
    assert states == [State.OK, State.UNKNOWN, State.OK]


async def test_the_clock_set_back_loses_nothing(tmp_path: Path) -> None:
    field = FakeSource(lambda name, now: 30.0)
    recorder = field.recorder(tmp_path / "a.db")
    await recorder.start()
    await field.slot(30)
    field.now -= 120  # these two minutes are recorded twice
    field.cpu = lambda name, now: 50.0
    recorder.add_event(NodeRebooted(field.now, "web01"))
    await field.slot(30)
    await recorder.close()
    with Recording.open(tmp_path / "a.db") as recording:
        values = recording.series("web01", "cpu", START, START + 600).values
        assert known(values) == [30.0] * 18 + [40.0] * 12 + [50.0] * 19  # the last one was not over
        assert len(list(recording.events(0, START + 9999))) == 1
        assert len(recording.spans) == 2


async def test_the_clock_set_forward_leaves_a_gap_and_throws_nothing_away(tmp_path: Path) -> None:
    field = FakeSource()
    recorder = field.recorder(tmp_path / "a.db")
    await recorder.start()
    await field.slot(12)
    field.now += 400 * 86400
    await field.slot(12)
    await recorder.close()
    with Recording.open(tmp_path / "a.db") as recording:
        assert len(known(recording.series("web01", "cpu", START, START + 120).values)) == 12
        later = START + 400 * 86400
        assert len(known(recording.series("web01", "cpu", later, later + 300).values)) >= 12


async def test_two_record_nothing_twice_and_the_second_takes_over(tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    one = FakeSource(lambda name, now: 10.0)
    two = FakeSource(lambda name, now: 90.0)
    first = one.recorder(path)
    second = two.recorder(path)
    await first.start()
    await one.slot()
    await async_until(lambda: first._writing and first._writing.done())
    await second.start()
    await two.slot()
    await async_until(lambda: second.error)
    assert "another run holds the lock" in second.error and not two.notices[0][1]
    await one.slot(5)
    await first.close()
    second._flushed_at -= 60
    two.now = one.now
    await two.slot()
    await async_until(lambda: not second.error)
    await two.slot(3)
    await second.close()
    with Recording.open(path) as recording:
        values = known(recording.series("web01", "cpu", START, START + 600).values)
        assert values[:6] == [10.0] * 6 and set(values[7:]) == {90.0}
        assert len(recording.spans) == 2


async def start_recorder(folder, is_background):
    source = FakeSource()
    recorder = source.recorder(folder / "a.db", precedence=Precedence(lambda: folder / "wanted", is_background))
    await recorder.start()
    await async_until(lambda: recorder._writing and recorder._writing.done())
    return source, recorder


@pytest.mark.parametrize("trouble", ["none", "cannot write", "stuck", "suspended"])
async def test_the_handover_to_the_background_monitor_loses_and_repeats_no_event(tmp_path, monkeypatch, trouble):
    running = [await start_recorder(tmp_path, is_background=False)]
    _, dashboard = running[0]
    if trouble == "cannot write":
        monkeypatch.setattr(dashboard._writer, "add", Mock(side_effect=StateError("the disk is full")))
    if trouble in ("stuck", "suspended"):
        running.clear()
    monkeypatch.setattr(writer.files, "is_holder_stopped", lambda path: trouble == "suspended")
    running.insert(0, await start_recorder(tmp_path, is_background=True))
    _, monitor = running[0]

    events = [NodeRebooted(START + 10 * slot + 5, "web01") for slot in range(7)]
    for event in events:
        for source, recorder in running:
            recorder.add_event(event)
            await source.slot()
            await async_until(recorder._writing.done)
    assert monitor.lost is (trouble == "stuck")
    assert ("does not hand it over" in monitor.error) is (trouble == "stuck")
    if trouble == "suspended":  # nothing waits for the dashboard's end
        await monitor.close()
    await dashboard.close()
    await monitor.close()
    with Recording.open(tmp_path / "a.db") as recording:
        assert list(recording.events(START, START + 600)) == events


async def test_a_dashboard_that_resumes_leaves_the_recording_to_its_guest(tmp_path, monkeypatch):
    dashboard_source, dashboard = await start_recorder(tmp_path, is_background=False)
    is_suspended = True
    monkeypatch.setattr(writer.files, "is_holder_stopped", lambda path: is_suspended)
    monitor_source, monitor = await start_recorder(tmp_path, is_background=True)
    running = [(monitor_source, monitor)]

    events = [NodeRebooted(START + 10 * slot + 5, "web01") for slot in range(8)]
    for event in events:
        if event is events[3]:
            is_suspended = False
            dashboard_source.now = monitor_source.now
            running.append((dashboard_source, dashboard))
        for source, recorder in running:
            recorder.add_event(event)
            await source.slot()
            await async_until(recorder._writing.done)
    assert (monitor.error, monitor._writer.is_guest, dashboard._writer) == ("", False, None)
    await dashboard.close()
    await monitor.close()
    with Recording.open(tmp_path / "a.db") as recording:
        assert set(recording.events(START, START + 600)) == set(events)  # both write for a moment


async def test_a_locked_file_is_waited_for_without_a_loss(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer, "BUSY_TIMEOUT", 0.05)
    path = tmp_path / "a.db"
    field = FakeSource()
    recorder = field.recorder(path)
    await recorder.start()
    await field.slot()
    await async_until(path.exists)
    await async_until(lambda: recorder._writing and recorder._writing.done())
    blocker = sqlite3.connect(path, isolation_level=None)
    blocker.execute("BEGIN IMMEDIATE")
    recorder._flushed_at -= 60
    await field.slot()
    await async_until(lambda: recorder.error and recorder._writing.done())
    assert "locked" in recorder.error and field.notices == [(f"cannot record history: {recorder.error}", True)]
    await field.slot(4)
    blocker.close()
    recorder._flushed_at -= 60
    await field.slot()
    await async_until(lambda: not recorder.error)
    assert field.notices[-1] == ("history recording resumed", False)
    await recorder.close()
    with Recording.open(path) as recording:
        assert len(known(recording.series("web01", "cpu", START, START + 600).values)) == 8


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_a_short_time_that_could_not_be_written_is_a_gap_if_it_is_lost(tmp_path, monkeypatch, is_restarted):
    async def record(slots):
        for _ in range(slots):
            recorder._flushed_at -= 60
            await source.slot()
            await async_until(recorder._writing.done)

    async def start():
        recorder = source.recorder(tmp_path / "a.db")
        await recorder.start()
        await async_until(lambda: recorder._writing and recorder._writing.done())
        return recorder

    source = FakeSource()
    recorder = await start()
    await record(2)
    last_write = source.now
    with monkeypatch.context() as full_disk:
        full_disk.setattr(writer.RecordingWriter, "add", Mock(side_effect=StateError("the disk is full")))
        await record(3)
        if is_restarted:
            await recorder.close()
    restart = source.now
    if is_restarted:
        recorder = await start()
    await record(2)
    await recorder.close()

    with Recording.open(tmp_path / "a.db") as recording:
        assert recording.gaps(START, source.now) == [(last_write, restart)] * is_restarted
        assert recording.gaps(restart - 5, source.now, "web01") == [(restart - 5, restart)] * is_restarted


async def test_a_damaged_file_is_set_aside(tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    path.write_bytes(b"no database at all" * 1000)
    field = FakeSource()
    await recorded(path, field, 6)
    assert (tmp_path / "a.db.damaged").exists()
    assert [("a.db.damaged" in text, alarm) for text, alarm in field.notices] == [(True, True)]
    with Recording.open(path) as recording:
        assert known(recording.series("web01", "cpu", START, START + 100).values)


@pytest.mark.parametrize("lost", ["*", "a.db", "a.lock", "a.db-wal", "replaced"])
async def test_a_deleted_or_replaced_recording_is_reported_once_and_continues(tmp_path: Path, lost: str) -> None:
    path = tmp_path / "a.db"
    backup = tmp_path / "backup.db"
    await recorded(backup, FakeSource(), 2, "old")
    field = FakeSource()
    recorder = field.recorder(path)
    await recorder.start()
    await field.slot(3)
    await async_until(lambda: recorder._writing.done())
    if lost == "replaced":
        backup.replace(path)
    for file in tmp_path.glob(lost):  # noqa: ASYNC240
        file.unlink()
    await field.slot()
    await async_until(lambda: recorder._writing.done())
    assert [("deleted or replaced" in text, alarm) for text, alarm in field.notices] == [(True, True)]
    with pytest.raises(LockedError), lock("a", tmp_path):
        pass
    await field.slot(3)
    await recorder.close()
    assert len(field.notices) == 1
    with Recording.open(path) as recording:
        assert known(recording.series("web01", "cpu", START + 30, START + 70).values) == [50.0] * 4
        assert recording.at(START + 65)["web01"].verdict.state is State.OK
        assert ("old" in recording.nodes) == (lost == "replaced")


async def test_a_missing_directory_is_reported(tmp_path: Path) -> None:
    field = FakeSource()
    recorder = field.recorder(tmp_path / "none" / "a.db")
    await recorder.start()
    await field.slot(12)
    await async_until(lambda: recorder.error)
    assert field.notices[0][1] and "cannot record history" in field.notices[0][0]
    await recorder.close()


async def test_plots_and_the_log_start_with_recorded_data(tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    field = FakeSource(lambda name, now: 25.0)
    events: list[Event] = [
        NodeRebooted(START + 9, "web02"),
        MessageLogged(START + 12, "web01", "x"),
        MessageLogged(START + 13, None, "y", alarm=True),
    ]
    later = MessageLogged(START + 5000, None, "seen by another dashboard, or before the clock was set back")
    await recorded(path, field, 30, events=[*events, later])
    field.now += 20
    recorder = field.recorder(path, "web01")  # web02 left the inventory
    await recorder.start()
    await field.slot()
    past = recorder.recent
    assert past is not None
    assert past.events == events[1:]
    values = past.values("web01", "cpu", 2.0, 100)
    assert len(values) == 100
    assert all(value == 25.0 for value in values[:85]) and math.isnan(values[-5])
    assert past.values("nobody", "cpu", 2.0, 100) == ()
    await recorder.close()


def test_the_lock_is_the_files(tmp_path: Path) -> None:
    with lock("a", tmp_path) as path:
        assert path.name == "a.lock"


FULL = """
import asyncio, random, resource, signal, sys
from pathlib import Path
sys.path.insert(0, {root!r})
from tests.monitor.recorder.recording import FakeSource
from tests.waiting import async_until
from gridtui.monitor.recorder import Recording

signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
names = [f"n{{number}}" for number in range(200)]

async def main():
    path = Path("a.db").resolve()
    field = FakeSource(lambda name, now: random.random() * 100)
    recorder = field.recorder(path, *names)
    await recorder.start()
    await field.slot()
    await async_until(lambda: recorder._writing.done())
    resource.setrlimit(resource.RLIMIT_FSIZE, (200_000, resource.RLIM_INFINITY))
    for _ in range(200):
        recorder._flushed_at -= 60
        await field.slot()
        await async_until(lambda: recorder._writing.done())
        if recorder.error:
            break
    print(recorder.error, recorder.lost)
    await field.slot(3)
    resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    recorder._flushed_at -= 60
    await field.slot()
    await async_until(lambda: not recorder.error)
    await recorder.close()
    with Recording.open(path) as recording:
        values = recording.series("n0", "cpu", recording.since, recording.until, 10).values
        print(sum(value != value for value in values[:-1]), field.notices[-1][0])

asyncio.run(main())
"""


@pytest.mark.slow
def test_a_full_disk_is_waited_for_without_a_loss(tmp_path: Path) -> None:
    root = str(Path(__file__).parents[3])
    done = subprocess.run(
        [sys.executable, "-c", FULL.format(root=root)], cwd=tmp_path, capture_output=True, text=True, timeout=50
    )
    assert done.returncode == 0, done.stderr
    error, after = done.stdout.splitlines()
    assert "a.db" in error and error.endswith("True")
    assert after == "0 history recording resumed"


async def test_values_stay_with_their_nodes_when_the_nodes_change(tmp_path: Path) -> None:
    field = FakeSource(lambda name, now: {"a": 20.0, "b": 40.0, "c": 60.0}[name])
    recorder = field.recorder(tmp_path / "a.db", "a", "b")
    await recorder.start()
    await field.slot(3)
    recorder.set_nodes(nodes("c", "b"))
    recorder.add_event(event := NodeRebooted(field.now, "c"))
    await field.slot(3)
    await recorder.close()
    with Recording.open(tmp_path / "a.db") as recording:
        found = {name: known(recording.series(name, "cpu", START, START + 60).values) for name in "abc"}
        assert found == {"a": [20.0] * 3, "b": [40.0] * 6, "c": [60.0] * 3}
        assert list(recording.events(START, START + 60)) == [event]


async def test_a_change_after_the_start_is_not_backdated(tmp_path: Path) -> None:
    field = FakeSource()
    field.state = State.CRITICAL
    change = VerdictChanged(START + 8, "web01", Verdict("web01", State.OK, 1), field.status("web01").verdict)
    await recorded(tmp_path / "a.db", field, 2, events=[change])
    with Recording.open(tmp_path / "a.db") as recording:
        assert [recording.at(START + time)["web01"].verdict.state for time in (7, 9)] == [State.OK, State.CRITICAL]


@pytest.mark.parametrize("seconds", [3, 10.01, 3600])
async def test_closing_does_not_bring_an_old_state_back(tmp_path, seconds):
    recorder = (field := FakeSource()).recorder(tmp_path / "a.db")
    await recorder.start()
    await field.slot(3)
    up = field.status("web01").verdict
    field.state = State.CRITICAL
    recorder.add_event(VerdictChanged(field.now, "web01", up, field.status("web01").verdict))
    field.now += seconds
    await recorder.close()
    with Recording.open(tmp_path / "a.db") as recording:
        _, (verdict, _) = recording.states(["web01"], START, field.now)["web01"][-1]
    assert verdict.state is State.CRITICAL


async def test_a_suspend_is_not_watched_time(tmp_path):
    recorder = (field := FakeSource()).recorder(tmp_path / "a.db")
    await recorder.start()
    await field.slot(3)
    asleep = field.now
    field.now += 3600
    await field.slot(2)
    await recorder.close()
    with Recording.open(tmp_path / "a.db") as recording:
        before, after = recording.list_segments(START, field.now, field.now + 999)
        assert not known(recording.series("web01", "cpu", asleep + 20, after.since // 10 * 10, step=10).values)
        assert not [time for time, _ in recording.states(["web01"], asleep, after.since - 0.01)["web01"][1:]]
    assert before.until == pytest.approx(asleep, abs=1) and after.since >= asleep + 3600


@pytest.mark.parametrize("is_noticed_at_once", [False, True])
async def test_the_state_from_before_a_suspend_is_not_recorded_after_it(tmp_path, is_noticed_at_once):
    field = FakeSource()
    up = field.status("web01").verdict
    down = Verdict("web01", State.CRITICAL, START, Layer.TCP, (Reason("reach", State.CRITICAL, "down", START),))
    recorder = field.recorder(tmp_path / "a.db")

    def change(before, after):
        field.state = after.state
        recorder.add_event(VerdictChanged(field.now, "web01", before, after))

    await recorder.start()
    change(up, down)
    await field.slot(3)
    field.now += 3600
    woke = field.now
    if is_noticed_at_once:
        change(down, up)
    await field.slot()
    if not is_noticed_at_once:
        field.now += 3
        change(down, up)
    await field.slot(3)
    await recorder.close()
    with Recording.open(tmp_path / "a.db") as recording:
        states = [recording.at(woke + seconds)["web01"].verdict.state for seconds in range(11, 40)]
        assert State.CRITICAL not in states and states[-1] is State.OK
        assert recording.at(field.now)["web02"].verdict.state is State.OK


async def test_a_remembered_state_is_not_recorded_as_observed(tmp_path, monkeypatch):
    field = FakeSource()
    field.state = State.CRITICAL
    pending = replace(field.status("web01"), verdict=Verdict("web01", State.UNKNOWN, START))
    recorder = field.recorder(tmp_path / "a.db")
    with monkeypatch.context() as patch:
        patch.setattr(field, "status", lambda name: pending)
        await recorder.start()
    recorder.add_event(VerdictChanged(START + 8, "web01", Verdict("web01", State.OK, 1), field.status("web01").verdict))
    await field.slot(2)
    await recorder.close()
    with Recording.open(tmp_path / "a.db") as recording:
        states = [recording.at(START + time)["web01"].verdict.state for time in (7, 9)]
    assert states == [State.UNKNOWN, State.CRITICAL]


async def test_a_restart_does_not_rewrite_the_seconds_before_it(tmp_path):
    source = FakeSource()
    source.state = State.CRITICAL
    await recorded(tmp_path / "a.db", source, 2)
    restarted = FakeSource()
    restarted.now = START + 28
    await recorded(tmp_path / "a.db", restarted, 2)
    with Recording.open(tmp_path / "a.db") as recording:
        states = recording.states(["web01"], START + 21, START + 40)["web01"]
    assert [(time - START, verdict.state) for time, (verdict, _) in states] == [(0, State.CRITICAL), (28, State.OK)]


async def test_a_reboot_that_the_next_monitor_notices_again_is_recorded_once(tmp_path):
    await recorded(tmp_path / "a.db", FakeSource(), 1, events=[NodeRebooted(START + 1, "web01", False, START - 20)])
    source = FakeSource()
    source.now = START + 20
    recorder = source.recorder(tmp_path / "a.db")
    await recorder.start()
    await source.slot()
    for booted in (START - 19.8, START + 25):
        recorder.add_event(NodeRebooted(source.now, "web01", False, booted))
    await recorder.close()
    with Recording.open(tmp_path / "a.db") as recording:
        assert [reboot.booted - START for reboot in recording.list_reboots(0)] == [-20, 25]


async def test_a_caller_can_wait_for_the_events_even_right_after_the_start(tmp_path):
    recorder = FakeSource().recorder(tmp_path / "a.db")
    await recorder.start()
    recorder.add_event(MessageLogged(START, "web01", "news"))
    await recorder.write_events(timeout=10)
    with Recording.open(tmp_path / "a.db") as recording:
        assert [event.text for event in recording.newest(START + 1, count=1)] == ["news"]
    await recorder.close()


async def test_an_event_and_the_values_for_a_reader_are_written_without_a_wait(tmp_path):
    source = FakeSource()
    recorder = source.recorder(tmp_path / "a.db")
    await recorder.start()
    await async_until(lambda: recorder._writing and recorder._writing.done())

    def read(reader):
        with Recording.open(tmp_path / "a.db") as recording:
            return reader(recording)

    recorder.add_event(MessageLogged(START, "web01", "news"))
    await async_until(lambda: read(lambda recording: recording.newest(START + 1, count=1)))
    await source.slot(4)
    await recorder.write_values(timeout=10)
    assert read(lambda recording: recording.series("web01", "cpu", START, START + 40).values) == [50.0] * 4
    await recorder.close()
