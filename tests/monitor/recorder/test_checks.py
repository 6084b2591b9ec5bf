"""Recordings that checks write."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from gridtui import inventory
from gridtui.cli.recordings import note_gaps, read_statuses
from gridtui.events import MessageLogged, NodeRebooted, StatusUpdated
from gridtui.inventory import from_nodes
from gridtui.model import Reach, State, Verdict
from gridtui.monitor.health import CheckReport, NodeReport
from gridtui.monitor.recorder import Recording, export_recording
from gridtui.monitor.recorder.checks import record_check
from gridtui.monitor.recorder.schema import DAY
from gridtui.monitor.recorder.writer import RecordingWriter
from gridtui.servers.mcp.queries import _describe_gaps
from gridtui.settings import HistorySettings
from tests.waiting import async_until

from .recording import START, FakeSource, nodes

INVENTORY = from_nodes(nodes("a", "b").values())


@pytest.fixture
def path(tmp_path):
    return tmp_path / "a.db"


def check(path, *offsets, names="ab", cpu=40.0, state=State.OK, events=(), **settings):
    for offset in offsets:
        now = START + offset
        reports = tuple(NodeReport(Verdict(name, state, START), Reach(now), {"cpu": cpu}) for name in names)
        record_check(path, HistorySettings(**settings), INVENTORY, CheckReport(now, 2, reports), events)


def read_values(path, until, step=10):
    with Recording.open(path) as recording:
        return [value for value in recording.series("a", "cpu", START, START + until, step).values if value == value]


@pytest.mark.parametrize("every", [60, 300, 3600])
def test_only_missed_checks_are_a_gap(path, every):
    runs = [0, 1, 2, 3, 3.3, 4, 5, 6, 9, 10, 11]  # one by hand; then the laptop is closed
    check(path, *(run * every + run % 2 for run in runs))
    assert read_values(path, 12 * every) == [40] * len(runs)
    with Recording.open(path) as recording:
        export_recording(recording, path.with_name("export"), START, START + DAY, ["a"], redacted=False)
    for file in (path, path.with_name("export")):
        with Recording.open(file) as recording:
            gaps = recording.gaps(START + every, START + 11.9 * every)
            assert gaps == [(START + 6 * every + 2, START + 9 * every + 1)]
            assert recording.at(START + 4.9 * every)["a"].sample.metrics == {"cpu": 40}
            assert recording.at(START + 6.5 * every)["a"].reach.pending
            assert len(recording.spans) <= 4 and len(recording.states("a", START, START + DAY)["a"]) == 1


def test_gaps_are_named_for_the_nodes_that_have_them(path, capsys):
    check(path, *range(0, 601, 60), names="a")
    check(path, 0, 600, names="b")
    with Recording.open(path) as recording:
        note_gaps(recording, ["a", "b"], START, START + 600)
        assert _describe_gaps(recording, ["a", "b"], START, START + 600) == "up to 598 s, depending on the node"
    (note,) = capsys.readouterr().err.splitlines()
    assert "of this period for b; the latest gap is from" in note


def test_a_check_says_nothing_about_other_nodes(path):
    check(path, 0)
    check(path, *range(60, 601, 60), names="a")
    check(path, 630, names="b", cpu=90, state=State.WARNING)
    with Recording.open(path) as recording:
        assert [recording.gaps(START, START + 640, name) for name in "ab"] == [[], [(START + 2, START + 630)]]
        assert recording.at(START + 300)["b"].reach.pending
        recorded_nodes = inventory.from_nodes(recording.nodes.values())
        statuses = read_statuses(recording, START + 640)
        for where, name in (("cpu<50", "a"), ("cpu>50 & state=warning", "b")):
            assert list(inventory.select(where, recorded_nodes).resolve(recorded_nodes, statuses.get)) == [name]


def test_checks_pause_for_a_monitor_and_keep_the_hour_that_it_compacted(path):
    check(path, 0, 60, 120)
    with closing(RecordingWriter(path, HistorySettings())) as monitor:
        check(path, 130, cpu=99)
        while monitor.compact(START + 140):
            pass
    check(path, 180, 3600)
    assert read_values(path, 4000) == [40] * 5


def test_simultaneous_checks_lose_no_events(path):
    events = [NodeRebooted(START, "a", clean, booted) for clean in (None, True, False) for booted in (None, START - 9)]
    with ThreadPoolExecutor(6) as threads:
        list(threads.map(lambda event: check(path, 0, events=[event]), events))
    with Recording.open(path) as recording:
        assert set(recording.events(START, START + 1)) == set(events)


async def test_a_monitor_waits_for_a_check_and_records_states_without_events(path):
    source = FakeSource()
    event = MessageLogged(START, None, "started")
    recorder = source.recorder(path, "a")
    with closing(RecordingWriter(path, HistorySettings(), for_check=True)):
        await recorder.start()
        recorder.add_event(event)
        await source.slot(2)
        await asyncio.sleep(0.05)
    source.state = State.WARNING
    recorder.add_event(StatusUpdated("a", source.status("a")))
    await recorder.close()
    with Recording.open(path) as recording:
        assert list(recording.events(START, START + 60)) == [event] and not source.notices
        assert [recording.at(time)["a"].verdict.state for time in (START, source.now)] == [State.OK, State.WARNING]


@pytest.mark.parametrize(("every", "plotted"), [(60, [40] * 30), (300, [40] * 30), (3600, [])])
async def test_live_plots_begin_with_recent_checks(path, every, plotted):
    check(path, *range(-10 * every, 1, every))
    source = FakeSource()
    source.now += every / 2
    recorder = source.recorder(path, "a")
    await recorder.start()
    await async_until(lambda: recorder.recent)
    await recorder.close()
    assert list(recorder.recent.values("a", "cpu", 10, 30)) == plotted


def test_old_data_expires_but_not_by_a_wrong_clock(path):
    check(path, 0, 999 * DAY, 999 * DAY + 60, 3600, keep=2)
    assert read_values(path, 7200, 900) == [40, 40]
    check(path, *range(DAY, 6 * DAY, DAY), keep=2)
    assert read_values(path, 7200, 900) == []
    with Recording.open(path) as recording:
        assert recording.at(START + 5 * DAY)["a"].verdict.state is State.OK


def test_the_size_limit_applies(path):
    check(path, 0, events=[MessageLogged(START, None, "x" * 500)] * 4000, limit=1)
    with closing(RecordingWriter(path, HistorySettings())) as writer:
        assert writer.count_used_bytes() < 1e6
