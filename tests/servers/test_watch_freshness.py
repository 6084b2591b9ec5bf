"""The background monitor's view can be older or narrower than a direct one. Commands correct that, or say so."""

import asyncio
import os
import shutil

import pytest

from gridtui import Fleet
from gridtui.model import State
from gridtui.monitor.probes import loop
from gridtui.servers.watch import checks, server
from gridtui.settings import Intervals, Settings
from tests.program import Program
from tests.thresholds import CALM
from tests.waiting import async_until, until

pytestmark = pytest.mark.slow


async def test_a_repair_counts_at_once_and_the_age_of_the_rest_is_named(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    # The probe also finds this machine's real sessions, so the limit is well above them.
    (who := tmp_path / "who").write_text("#!/bin/sh\nseq -f 'user%g pts/0' 30\n")
    who.chmod(0o755)
    monkeypatch.setattr(loop, "_PATH", f"{tmp_path}:{os.defpath}")
    (inventory := tmp_path / "inventory.yaml").write_text("all: {hosts: {here: {ansible_connection: local}}}")
    settings = Settings(thresholds=CALM | {"users": "20/"}, intervals=Intervals(fast=0.5, slow=3600))
    fleet = Fleet.open(inventory, settings)
    stop = asyncio.Future()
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


@pytest.mark.skipif(bool(shutil.which("podman")), reason="it would hide the fake one")
def test_doctor_names_a_blind_spot_that_only_the_monitor_has(tmp_path):
    (folder := tmp_path / "bin").mkdir()
    (folder / "podman").write_text("#!/bin/sh\nexit 1\n")
    (folder / "podman").chmod(0o755)
    (storage := tmp_path / "containers/storage/vfs-containers").mkdir(parents=True)
    (storage / "containers.json").write_text('[{"id": "1"}]')
    with Program(tmp_path) as program:
        program.inventory("all: {hosts: {here: {ansible_connection: local}}}")
        program.start("watch", env={"PATH": f"{folder}:{program.env['PATH']}", "XDG_DATA_HOME": str(tmp_path)})
        until(lambda: "podman" in program.run("check", "--json", fresh=True).stdout, timeout=60)
        assert "here: for the background monitor, containers are not watched" in program.run("doctor").stdout
