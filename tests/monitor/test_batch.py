"""Batched requests and replies, against simulated nodes."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from gridtui import sim
from gridtui.fleet import Fleet
from gridtui.monitor import channel, watcher
from gridtui.settings import Intervals, Settings

from .fleets import watching

pytestmark = pytest.mark.needs("ssh")


@pytest.mark.timeout(300)
async def test_batched_nodes_are_refreshed_and_rescheduled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watcher, "MIN_BATCH_NODES", 1)
    monkeypatch.setattr(channel, "BATCH_SLOT", 0.01)
    async with sim.serve(3, tmp_path, calm=True):
        fleet = Fleet.open([tmp_path / "inventory.yaml"], Settings(intervals=Intervals(fast=3600)))
        idle, refreshed, faster = fleet.nodes
        async with watching(fleet) as watched:
            await watched.all_up(list(fleet.nodes), 90)
            await watched.until(
                lambda: all("cpu" in fleet.status(name).sample.metrics for name in fleet.nodes), 90, "the first rates"
            )
            monitor = fleet.monitor
            fleet.refresh([refreshed])
            monitor.set_nodes({**fleet.nodes, faster: replace(fleet.nodes[faster], interval=0.2)})
            await watched.until(lambda: len(fleet.history(refreshed, "mem")) == 3, 90, "refresh")
            await watched.until(lambda: len(fleet.history(faster, "mem")) > 4, 90, "new interval")
            assert len(fleet.history(idle, "mem")) == 2
            slots = monitor._source._batch._slots
            assert sum(len(callbacks) for _, callbacks in slots.values()) == 3, "one timer per node"
    assert not slots


@pytest.mark.timeout(300)
async def test_a_small_fleet_is_sampled_at_once(tmp_path: Path) -> None:
    async with sim.serve(3, tmp_path, calm=True):
        fleet = Fleet.open([tmp_path / "inventory.yaml"], Settings(intervals=Intervals(fast=1)))
        async with watching(fleet) as watched:
            await watched.until(lambda: all(len(fleet.history(name, "mem")) > 3 for name in fleet.nodes), 90, "samples")
            assert max(len(callbacks) for _, callbacks in fleet.monitor._source._batch._slots.values()) == 3
