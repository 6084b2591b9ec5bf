"""A monitor that is killed must not have stored a reboot that its history lacks."""

import asyncio
import time
from dataclasses import asdict
from types import SimpleNamespace

from gridtui import Fleet
from gridtui.events import MessageLogged
from gridtui.model import Node, Sample
from gridtui.monitor import health, memory_sync
from gridtui.monitor.boot_memory import BootMemory
from gridtui.monitor.memory import FleetMemory
from gridtui.monitor.reboots import Reboot
from gridtui.monitor.recorder import Recording, recorder
from gridtui.monitor.state import MonitoredNode
from gridtui.settings import Intervals, Settings, SshSettings

from .fleets import inventory_of, quick, watching

NODE = Node("n1", "127.0.0.1", port=9)


def test_a_reboot_is_remembered_only_after_its_event(monkeypatch):
    events = []
    host = SimpleNamespace(intervals=Intervals(), skew=0.0, on_change=lambda watch: None, emit=events.append)
    watch = MonitoredNode(NODE, health.rules_for(NODE, Settings(), live=True), host)
    reboot = Reboot("n1", "boot", booted=time.time() - 9, noticed=time.time(), clean=False)
    monkeypatch.setattr(MonitoredNode, "describe_commands", lambda _: {"reboots": [asdict(reboot)]})

    watch.add_sample(Sample("n1", time.time(), "boot", {}, {"uptime": 9.0}))
    assert (len(events), watch.remember().reboots) == (0, ())
    watch.add_sample(Sample("n1", time.time(), "boot", {"reboots": (reboot,)}, {"uptime": 11.0}))
    assert (len(events), watch.remember().reboots) == (1, (reboot,))


def test_a_sample_that_has_waited_through_a_suspend_does_not_prolong_its_boot():
    memory = BootMemory()
    for read_at, uptime in [(1000, 100), (5000, 4100), (90000, 4102)]:
        memory.note_seen(Sample("n1", read_at, metrics={"uptime": uptime}))
        memory = BootMemory.from_json(memory.to_json())
    assert 4900 < memory.seen_at <= 5002


async def test_the_memory_is_saved_after_the_events(monkeypatch):
    monkeypatch.setattr(recorder, "NEWS_DELAY", 3600)
    monkeypatch.setattr(memory_sync, "POLL_INTERVAL", 0.05)
    fleet = Fleet(inventory_of(NODE), quick(SshSettings(config="none")))
    recorded_at_save = []

    def read_events(*_, **__):
        with Recording.open(fleet.live.recording) as recording:
            recorded_at_save.append(recording.newest(time.time(), count=100))

    async with watching(fleet) as watched:
        await watched.until(lambda: fleet.status("n1").verdict.alert, 20, "down")
        await asyncio.sleep(0.5)  # the outage is saved meanwhile
        monkeypatch.setattr(FleetMemory, "save", read_events)
        fleet.live.monitor.emit(MessageLogged(time.time(), "n1", "news"))
        await watched.until(lambda: bool(recorded_at_save), 10, "saved")
    assert "news" in [getattr(event, "text", "") for event in recorded_at_save[0]]
