"""Escalations, durations and mutes while the wall clock is set in both directions."""

import json
import os
import time
from dataclasses import replace

import pytest

from gridtui import inventory
from gridtui._base import platform, store
from gridtui._base.watch_socket import identify
from gridtui.model import MuteKind, State, Verdict
from gridtui.monitor.health import CheckReport, NodeReport
from gridtui.monitor.mutes import MuteStore
from gridtui.monitor.notify import Outbox
from gridtui.monitor.notify.alerts import find_problems
from gridtui.monitor.notify.live import add_report
from gridtui.settings import state_folder

from .test_outbox import NOON, Site, down

HOUR = 3600
DAY = 86400


class Clocks:
    """The wall clock, which can be set, and the boot clock, which cannot."""

    def __init__(self):
        self.wall = NOON
        self.boot = 1000.0

    def wait(self, seconds):
        self.wall += seconds
        self.boot += seconds

    def set_and_reboot(self, seconds):
        self.wall += seconds
        for path in state_folder().glob("*.json"):
            document = json.loads(path.read_text())
            for entry in (document, *document.get("mutes", ())):
                entry["clock"] = ["an earlier boot", 0.0]
            path.write_text(json.dumps(document))


@pytest.fixture
def clocks(monkeypatch):
    clocks = Clocks()
    monkeypatch.setattr(time, "time", lambda: clocks.wall)
    monkeypatch.setattr(platform, "read_boot_clock", lambda: clocks.boot)
    return clocks


needs_boot_id = pytest.mark.skipif(not os.path.exists("/proc/sys/kernel/random/boot_id"), reason="no boot id")


def observe(site, verdict):
    findings = find_problems({verdict.node: verdict}, [], "", lambda rule: True)
    messages = Outbox(site.settings, time.time).add_findings("scope", findings, None)
    return [message.tag or message.body.splitlines()[0] for message in messages]


def new_outage():
    verdict = down("localhost")
    return replace(verdict, since=time.time(), reasons=(replace(verdict.reasons[0], since=time.time()),))


def open_mutes():
    mutes = MuteStore(inventory.localhost().nodes)
    mutes.refresh()
    return mutes


def silence(seconds):
    mutes = open_mutes()
    mutes.add(mutes.build_mutes(mutes.nodes.values(), MuteKind.SILENCED, seconds, ""))


def is_muted():
    return not open_mutes().apply(new_outage(), time.time()).alert


@needs_boot_id
@pytest.mark.parametrize("jump", [DAY, -DAY, 600, -600])
def test_escalation_and_duration_follow_the_time_that_has_passed(tmp_path, clocks, jump):
    site = Site(tmp_path)
    observe(site, down("n001"))
    clocks.wait(1700)
    clocks.wall += jump
    assert observe(site, down("n001")) == []
    clocks.wait(100)
    assert observe(site, down("n001")) == ["escalation"]
    assert "after 30 min" in observe(site, Verdict("n001", State.OK, NOON))[0]


def test_an_announcement_from_the_future_counts_from_now(tmp_path, clocks):
    site = Site(tmp_path)
    observe(site, down("n001"))
    clocks.set_and_reboot(-DAY)
    assert observe(site, down("n001")) == []
    clocks.wait(1800)
    assert observe(site, down("n001")) == ["escalation"]


def test_a_check_takes_over_from_a_monitor_that_last_polled_in_the_future(tmp_path):
    report = CheckReport(NOON, 0, (NodeReport(down("localhost")),))
    with store.lock(f"notify-{identify(())}") as lock:
        lock.write_text("1\n")
        os.utime(lock, (0, time.time() + DAY))
        assert add_report(Site(tmp_path).outbox, inventory.localhost(), report)


@needs_boot_id
@pytest.mark.parametrize(("seconds", "setback"), [(HOUR, DAY), (DAY, DAY), (8 * HOUR, 5 * HOUR), (HOUR, 600)])
def test_a_silence_is_over_after_its_duration_and_does_not_return(clocks, seconds, setback):
    silence(seconds)
    clocks.wall -= setback
    clocks.wait(seconds)
    for _ in range(50):
        assert not is_muted()
        clocks.wait(HOUR / 2)


def test_a_silence_from_tomorrow_hides_nothing_today(clocks):
    silence(2 * DAY)
    clocks.set_and_reboot(-DAY)
    assert not is_muted()


@pytest.mark.parametrize("when", ["before its end", "after its end"])
@pytest.mark.parametrize("reboots", [False, True])
def test_an_acknowledgement_from_tomorrow_does_not_cover_the_next_outage(clocks, when, reboots):
    def set_back():
        if reboots:
            clocks.set_and_reboot(-DAY)
        else:
            clocks.wall -= DAY

    mutes = open_mutes()
    mutes.add(mutes.build_acknowledgements(mutes.nodes.values(), {"localhost": new_outage()}, ""))
    assert is_muted()
    if when == "before its end":
        set_back()
    clocks.wait(60)
    open_mutes().end({("localhost", "reach"): time.time()})
    if when == "after its end":
        set_back()
    clocks.wait(60)
    assert not is_muted()
