"""Logs of real systemd nodes: the journal, sudo and reboots."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest

from gridtui.settings import PostureSettings, Settings

from ..ssh.log_follower import LogCollector, follow
from .lab import Lab
from .test_node_page import NAME, over

pytestmark = pytest.mark.timeout(120)

DENIED = "permission denied (needs group adm or systemd-journal)"
WRITE = """
import socket, sys
for text in sys.argv[2:]:
    entry = f"MESSAGE={text}\\nPRIORITY={3 if text.isupper() else 6}\\nOBJECT_SYSTEMD_UNIT={sys.argv[1]}.service\\n"
    socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(entry.encode(), "/run/systemd/journal/socket")
"""


def sh(lab: Lab, script: str) -> str:
    return lab.run(NAME, ["sh", "-c", script]).stdout


def write(lab: Lab, unit: str, *texts: str) -> None:
    lab.run(NAME, ["sh", "-c", 'python3 -c "$@" && journalctl --sync', "sh", WRITE, unit, *texts])


async def test_units_priority_since_and_lines(lab: Lab, tmp_path: Path) -> None:
    fleet = over(lab, tmp_path, Settings())
    start = time.time()
    write(lab, "shop", "one", "TWO", "three")
    async with fleet.hold_connections():
        assert (await LogCollector().read(fleet, "root", units="sho*", since=start, lines=2)).texts == ["TWO", "three"]
        assert (await LogCollector().read(fleet, "root", units="shop", since=start + 3600)).texts == []
        for until, count in ((start - 2, 0), (time.time() + 2, 3)):
            assert len((await LogCollector().read(fleet, "root", units="shop", until=until)).texts) == count
        log = await LogCollector().read(fleet, "root", units=["shop", "shpo"], priority="err")
        assert (log.texts, log.messages) == (["TWO"], ["unknown unit shpo"])
        sh(lab, "mv /usr/bin/journalctl /root/")
        try:
            assert (await LogCollector().read(fleet, "root")).messages == ["journalctl is not installed"]
        finally:
            sh(lab, "mv /root/journalctl /usr/bin/")


@pytest.mark.parametrize("allowed", ["ALL", "/usr/bin/journalctl"])
async def test_sudo_leaves_no_process(lab: Lab, tmp_path: Path, allowed: str) -> None:
    sh(lab, f"rm -f /etc/sudoers.d/*; echo 'grid ALL=(ALL) NOPASSWD: {allowed}' >/etc/sudoers.d/logs")
    fleet = over(lab, tmp_path, Settings())
    async with fleet.hold_connections():
        async with follow(fleet, "user", units="ssh", lines=0) as log:
            write(lab, "ssh", allowed)
            await log.wait_for(allowed)
        await log.until(lambda: not sh(lab, "pgrep -f 'journalct[l]|gridtui-log[s]' || true"))


@pytest.mark.parametrize(("rule", "sudo"), [("ALL", True), ("NOPASSWD: ALL", False)])
async def test_missing_permission_is_named(lab: Lab, tmp_path: Path, rule: str, sudo: bool) -> None:
    sh(lab, f"rm -f /etc/sudoers.d/*; echo 'grid ALL=(ALL) {rule}' >/etc/sudoers.d/logs; echo open >/tmp/open")
    fleet = over(lab, tmp_path, Settings(posture=PostureSettings(sudo=sudo)))
    log = await LogCollector().read(fleet, "user", units="ssh", files=["/root/*.log", "/tmp/open"])
    assert (log.texts, sorted(log.messages)) == (["open"], [DENIED, "permission denied: /root/*.log"])


@pytest.mark.invariant
async def test_a_reboot_loses_and_repeats_nothing(lab: Lab, tmp_path: Path) -> None:
    sh(lab, "mkdir -p /var/log/journal; journalctl --flush")
    write(lab, "boot", "old")
    async with follow(over(lab, tmp_path, Settings()), "root", units="boot") as log:
        write(lab, "boot", "live")
        await log.wait_for("live")
        sh(lab, "systemctl stop ssh; kill $(ps -o ppid= -p $(pgrep -of 'gridtui-log[s]'))")
        write(lab, "boot", "unseen")
        await asyncio.to_thread(lab.restart, NAME)
        write(lab, "boot", "new")
        await log.wait_for("new")
    assert log.texts == ["old", "live", "unseen", "new"]
    assert {notice.kind for notice in log.notices} == {"ready", "unreachable"}
