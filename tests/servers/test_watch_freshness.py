"""A check through the background monitor does not repeat a problem that was repaired since the last slow sample."""

import asyncio
import os

import pytest

from gridtui import Fleet
from gridtui.model import State
from gridtui.monitor.probes import loop
from gridtui.servers.watch import checks, server
from gridtui.settings import Intervals, Settings
from tests.thresholds import CALM
from tests.waiting import async_until

pytestmark = pytest.mark.slow


async def test_a_repair_counts_at_once_and_the_age_of_the_rest_is_named(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    (who := tmp_path / "who").write_text("#!/bin/sh\necho 'ada pts/0'\n")
    who.chmod(0o755)
    monkeypatch.setattr(loop, "_PATH", f"{tmp_path}:{os.defpath}")
    (inventory := tmp_path / "inventory.yaml").write_text("all: {hosts: {here: {ansible_connection: local}}}")
    settings = Settings(thresholds=CALM | {"users": "0/"}, intervals=Intervals(fast=0.5, slow=3600))
    fleet, stop = Fleet.open(inventory, settings), asyncio.Future()
    watch = server.WatchServer(fleet, None, lambda text: None)
    running = asyncio.create_task(watch.run(stop))
    options = {"damp": False, "is_unattended": False, "max_runtime": 30, "all_metrics": False}
    try:
        await async_until(lambda: hasattr(watch, "checks") and len(fleet.history("here", "mem")) > 6)
        await async_until(lambda: fleet.monitor.watch("here").is_complete)
        assert fleet.status("here").verdict.state is State.WARNING
        who.write_text("#!/bin/sh\n")
        report = await watch.checks.check("", "", {}, {}, agent="", warnings=[], on_warning=print, **options)
    finally:
        stop.set_result(None)
        await running
    assert report.state is State.OK
    monkeypatch.setattr(checks, "NOTABLE_AGE", -60)
    assert "`check --direct` measures now" in checks.describe_age(report)
