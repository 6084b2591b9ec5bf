"""A started fleet records, loads recent history, and continues if recording fails."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from gridtui.events import MessageLogged
from gridtui.fleet import Fleet
from gridtui.monitor.recorder import Recording
from gridtui.settings import HistorySettings, Intervals, Settings
from tests.waiting import async_until

from ...thresholds import CALM

QUICK = Settings(intervals=Intervals(fast=0.2), thresholds=CALM)


@pytest.mark.slow
async def test_plots_are_prefilled_after_a_restart() -> None:
    async with Fleet.open(settings=QUICK) as fleet:
        await async_until(lambda: len(fleet.history("localhost", "mem")) > 3)
        assert fleet.recording_error == ""
        fleet.alarm(None, "before the restart")
    path = fleet.recording
    assert path is not None
    with Recording.open(path) as recording:
        assert [
            value
            for value in recording.series("localhost", "mem", recording.since, recording.until + 10).values
            if value == value
        ]
        assert recording.facts()["localhost"].cpus > 0
    slow = replace(QUICK, intervals=Intervals(fast=60.0))
    async with Fleet.open(settings=slow) as fleet:
        await async_until(lambda: fleet.live._recorder and fleet.live._recorder.recent)
        await async_until(lambda: fleet.history("localhost", "mem"))
        values = fleet.history("localhost", "mem")
        assert [value for value in values if value == value]
        before, start = (event.text for event in fleet.log() if isinstance(event, MessageLogged))
        assert before == "before the restart" and "nobody watched" in start


async def test_it_can_be_switched_off() -> None:
    async with Fleet.open(settings=replace(QUICK, history=HistorySettings(on=False))) as fleet:
        await async_until(lambda: fleet.history("localhost", "mem"))
    assert fleet.recording is None


async def test_an_unusable_directory_is_logged_and_monitoring_continues(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    (tmp_path / "gridtui").mkdir(mode=0o700)
    (tmp_path / "gridtui" / "history").write_text("no folder")
    async with Fleet.open(settings=QUICK) as fleet:
        await async_until(lambda: fleet.history("localhost", "mem"))
        await async_until(lambda: fleet.recording_error)
        reported = [event for event in fleet.log() if isinstance(event, MessageLogged) and event.alarm]
        assert any("cannot record history" in event.text for event in reported)


async def test_a_second_fleet_over_the_same_nodes_misses_nothing() -> None:
    async with Fleet.open(settings=QUICK) as first:
        await async_until(lambda: first.live._recorder and first.live._recorder._writer)
        async with Fleet.open(settings=QUICK) as second:
            await async_until(lambda: second.live._recorder and second.live._recorder.error)
            assert second.recording_error == ""
            assert not [event for event in second.log() if isinstance(event, MessageLogged) and event.alarm]
