"""Replays, opened from the live dashboard or from a file."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from textual.pilot import Pilot

from gridtui.errors import GridtuiError, SelectionError, StateError, UsageError
from gridtui.events import VerdictChanged
from gridtui.model import Mute, MuteKind, Reach, State, Verdict
from gridtui.monitor.recorder.writer import RecordingWriter, WriteBatch
from gridtui.settings import HistorySettings
from gridtui.tui.app import Dashboard
from gridtui.tui.fleet.latency_board import LatencyBoard
from gridtui.tui.history.controls import SPEEDS, Playhead, draw_timeline, timeline_cell
from gridtui.tui.replay import Replay

from .fakes.fleet import START, FakeFleet
from .fakes.recording import OUTAGE, recording
from .screens import WIDE, make_dashboard, notices, screen_text, table, until, wait_for_start


@pytest.fixture(scope="module")
def recorded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    fleet = FakeFleet(6)
    return recording(tmp_path_factory.mktemp("recording") / "a.db", fleet.nodes)


@pytest.fixture
def fleet(recorded: Path) -> FakeFleet:
    fleet = FakeFleet(6)
    fleet.advance(3)
    fleet.recording = recorded
    return fleet


async def opened(app: Dashboard, pilot: Pilot[int]) -> Replay:
    await wait_for_start(app, pilot)
    await pilot.press("H")
    await until(pilot, lambda: app.history.replay and app.screen.query(Playhead))
    assert app.history.replay is not None
    await pilot.press("semicolon")  # pause
    await settled(app, pilot)
    return app.history.replay


def notified(app: Dashboard, words: str) -> bool:
    return words in notices(app)


async def settled(app: Dashboard, pilot: Pilot[int]) -> None:
    await until(
        pilot, lambda: not [worker for worker in app.workers if worker.group == "replay" and not worker.is_finished]
    )


async def test_from_live_to_the_past_and_back(fleet: FakeFleet) -> None:
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        replay = await opened(app, pilot)
        assert START - 600 <= replay.time <= START - 580
        assert app.context.clock() == replay.time
        text = screen_text(app)
        assert "‖ 20" in text and "×10" in text and "H live" in text
        assert list(app.context.fleet.nodes) == list(fleet.nodes)
        await pilot.press("H")
        await until(pilot, lambda: app.history.replay is None)
        await settled(app, pilot)
        assert app.context.clock() == fleet.now
        assert not app.screen.query(Playhead)
        await pilot.press("semicolon", "comma")  # mean nothing now
        assert app.history.replay is None


async def test_a_board_opened_live_shows_recorded_values(fleet: FakeFleet) -> None:
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("3")
        await until(pilot, lambda: app.screen.query(LatencyBoard))
        await opened(app, pilot)
        board = app.screen.query_one(LatencyBoard)
        name = next(iter(fleet.nodes))
        assert max(fleet.history(name, "rtt")) < 0.5
        await until(pilot, lambda: board._timeline.track(name, "rtt").summarise()[0] == pytest.approx(1, rel=0.05))


async def test_every_key_of_a_replay(fleet: FakeFleet) -> None:
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        replay = await opened(app, pilot)

        async def press(*keys: str) -> float:
            before = replay.time
            await pilot.press(*keys)
            await settled(app, pilot)
            return replay.time - before

        assert await press("full_stop") == 10
        assert await press("comma") == -10
        assert await press("right_curly_bracket") == 300
        assert await press("left_curly_bracket") == -300
        await press("left_parenthesis")
        assert replay.time == OUTAGE
        await until(pilot, lambda: "down: tcp" in screen_text(app))
        assert "connection refused" in screen_text(app) and "✖ 1 down" in screen_text(app)
        assert table(app).names[0] == next(iter(fleet.nodes))
        await press("right_parenthesis")
        assert replay.time == OUTAGE  # there is no later alert
        await until(pilot, lambda: notified(app, "no more alerts"))
        speed = app.history._speed
        await press("plus")
        assert app.history._speed == SPEEDS[SPEEDS.index(int(speed)) + 1]
        await press("minus", "minus")
        assert app.history._speed == SPEEDS[SPEEDS.index(int(speed)) - 1]
        for _ in range(40):
            await press("minus")
        assert app.history._speed == SPEEDS[0]


@pytest.mark.quick
async def test_rapid_steps_accumulate(fleet: FakeFleet) -> None:
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        replay = await opened(app, pilot)
        before = replay.time
        for _ in range(3):
            app.history.action_step_back()
        assert replay.time == before
        await settled(app, pilot)
        assert replay.time == before - 3 * replay.step
        app.history.seek(replay.until)
        app.history.action_play()  # from the beginning, though a tick comes before that is read
        app.history._tick()
        await settled(app, pilot)
        assert replay.time < replay.until and app.history._playing


async def test_playback_skips_gaps_and_stops_at_the_end(fleet: FakeFleet) -> None:
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        replay = await opened(app, pilot)
        app.history.seek(START - 1230)
        await settled(app, pilot)
        app.history._speed = 60.0
        app.history._playing = True
        for _ in range(3):
            app.history._tick()
            await settled(app, pilot)
        assert replay.time >= START - 600
        app.history._speed = 1800.0
        app.history._tick()
        await settled(app, pilot)
        assert replay.time == replay.until and not app.history._playing
        app.history._speed = 1.0  # however long a key takes here, it is not at the end again
        await pilot.press("semicolon")
        await settled(app, pilot)
        assert replay.time < replay.until  # from the beginning again


async def test_nothing_in_a_replay_reaches_a_node(fleet: FakeFleet) -> None:
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(app, pilot)
        for key in ("x", "P", "b", "s", "J", "o", "O", "R"):
            await pilot.press(key)
            await pilot.pause()
            assert app.screen is app.fleet_screen, key
        assert not (fleet.ran or fleet.pushed or fleet.played or fleet.retried or fleet.posture_checks)


async def test_pages_show_the_moment(fleet: FakeFleet) -> None:
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(app, pilot)
        await pilot.press("left_parenthesis", "enter")
        await until(pilot, lambda: app.screen.query(Playhead) and app.screen is not app.fleet_screen)
        name = next(iter(fleet.nodes))
        await until(pilot, lambda: name in screen_text(app) and "down: tcp" in screen_text(app))
        await pilot.press("escape", "e")
        await until(pilot, lambda: "event log" in screen_text(app) and "down: tcp" in screen_text(app))


async def test_from_an_event_to_its_moment(fleet: FakeFleet) -> None:
    name = next(iter(fleet.nodes))
    verdict = Verdict(name, State.OK, OUTAGE)
    fleet._log.append(VerdictChanged(OUTAGE, name, verdict, replace(verdict, state=State.CRITICAL)))
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("e")
        await until(pilot, lambda: "event log" in screen_text(app))
        replay = await _history(app, pilot)
        assert OUTAGE - 30 <= replay.time <= OUTAGE


async def _history(app: Dashboard, pilot: Pilot[int]) -> Replay:
    await pilot.press("H")
    await until(pilot, lambda: app.history.replay)
    assert app.history.replay is not None
    app.history._playing = False
    await settled(app, pilot)
    return app.history.replay


async def test_the_command_takes_a_moment(fleet: FakeFleet) -> None:
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("colon", *("space" if char == " " else char for char in "history 90min"), "enter")
        await until(pilot, lambda: app.history.replay)
        app.history._playing = False
        await settled(app, pilot)
        assert app.history.replay is not None and START - 5400 <= app.history.replay.time <= START - 5380
        with pytest.raises(UsageError, match="invalid time"):
            app.history.command_history("soon")


@pytest.mark.quick
async def test_a_click_on_the_bar_goes_there(fleet: FakeFleet) -> None:
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        replay = await opened(app, pilot)
        bar = app.screen.query_one(Playhead)
        await pilot.click(bar, offset=(40, 0))
        await settled(app, pilot)
        assert replay.time < START - 3000


@pytest.mark.parametrize("is_open", [False, True], ids=["opening", "open"])
async def test_quitting_closes_the_recording(fleet: FakeFleet, monkeypatch: pytest.MonkeyPatch, is_open: bool) -> None:
    """The fixture `closed_databases` checks it."""
    seeking = asyncio.Event()
    if not is_open:
        monkeypatch.setattr(Replay, "seek", lambda *_: seeking.set() or asyncio.Future())
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("H")
        await until(pilot, lambda: app.history.replay or seeking.is_set())


@pytest.mark.quick
async def test_a_file_without_a_live_fleet(recorded: Path, fleet: FakeFleet) -> None:
    replay = Replay(recorded, fleet.settings)
    replay.open()
    app = Dashboard(replay, "RECORDING")
    app.initial_replay = replay
    async with app.run_test(size=(80, 24)) as pilot:
        await until(pilot, lambda: table(app).names and app.history.replay)
        await until(pilot, lambda: app.screen.query(Playhead))
        assert sorted(table(app).names) == sorted(fleet.nodes)
        assert "RECORDING" in screen_text(app)
        await pilot.press("H")
        await until(pilot, lambda: notified(app, "cannot go live"))


async def test_a_missing_or_damaged_recording_is_reported(fleet: FakeFleet, tmp_path: Path) -> None:
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        fleet.recording = None
        await pilot.press("H")
        await until(pilot, lambda: notified(app, "no recording of these nodes yet"))
        fleet.recording = tmp_path / "text"
        fleet.recording.write_text("no database" * 99)
        await pilot.press("H")
        await until(pilot, lambda: notified(app, "damaged"))
        assert app.history.replay is None


@pytest.fixture
def replay(recorded: Path) -> Replay:
    made = Replay(recorded, FakeFleet(1).settings)
    made.open()
    return made


@pytest.mark.quick
async def test_a_replay_is_a_source(replay: Replay) -> None:
    await replay.seek(START - 300)
    name = next(iter(replay.nodes))
    assert replay.status(name).sample is not None
    assert replay.select("cpu>90 & @web") and replay.select("cpu<10 , @*")
    with pytest.raises(SelectionError):
        replay.select("nonsense>")
    values = replay.history(name, "cpu")
    assert len(values) == 300 and values[-1] > values[-20]
    assert replay.history(name, "nonsense") == []
    for refused in (replay.alerts.mute, replay.queries.top, replay.live.reload):
        with pytest.raises(UsageError, match="not available in a replay"):
            await refused("x")
    for method in (
        replay.access.require_writable,
        replay.queries.playbooks,
        lambda: replay.jobs,
        lambda: replay.changes,
    ):
        with pytest.raises(GridtuiError):
            method()
    assert [event.node for event in replay.log()] == [name, name]
    await replay.seek(OUTAGE - 1)
    assert not replay.log()
    await replay.seek(0)
    assert replay.time == replay.since
    await replay.close()


async def test_mutes_are_replayed(tmp_path: Path) -> None:
    fleet = FakeFleet(2)
    name = next(iter(fleet.nodes))
    tape = RecordingWriter(tmp_path / "a.db", HistorySettings())
    tape.begin(fleet.nodes.values(), START - 600)
    well = Verdict(name, State.OK, START - 600)
    mute = Mute(MuteKind.SILENCED, name, START - 300, START, "ada", "new fans")
    said = VerdictChanged(START - 300, name, well, replace(well, mute=mute))
    states = [(START - 600, one, (replace(well, node=one), Reach(START - 600))) for one in fleet.nodes]
    tape.add(WriteBatch(states=states, events=[(said, Reach(START - 300))], until=START))
    tape.close()
    replay = Replay(tmp_path / "a.db", fleet.settings)
    await replay.start()
    assert replay.mutes() == []
    await replay.seek(START - 200)
    assert replay.mutes() == [mute]
    await replay.close()


def test_an_empty_recording_is_refused(tmp_path: Path) -> None:
    RecordingWriter(tmp_path / "a.db", HistorySettings()).close()
    with pytest.raises(StateError, match="the recording is empty"):
        Replay(tmp_path / "a.db", FakeFleet(1).settings).open()


@pytest.mark.parametrize(
    ("now", "alarms", "text"),
    [
        (0, (), "●─────────"),
        (50, (), "━━━━●─────"),
        (100, (20, 21, 80), "━━!━━━━!━●"),
        (-5, (500,), "●────────!"),
    ],
)
def test_the_track(now: float, alarms: tuple[float, ...], text: str) -> None:
    marks = {timeline_cell(10, 0, 100, when) for when in alarms}
    assert "".join(words for words, _ in draw_timeline(10, timeline_cell(10, 0, 100, now), marks)) == text


async def test_a_recording_failure_is_shown(fleet: FakeFleet) -> None:
    app = make_dashboard(fleet)
    async with app.run_test(size=(80, 24)) as pilot:
        await wait_for_start(app, pilot)
        assert "not recording" not in screen_text(app)
        fleet.recording_error = "/state/history/a.db cannot be written: the disk is full"
        app.fleet_screen.nodes.order()
        await until(pilot, lambda: "▲ not recording" in screen_text(app))
