"""Real power cuts and reboots, as a login without groups sees them."""

from __future__ import annotations

import asyncio
import shlex
import time

import pytest

from gridtui.fleet import Fleet
from gridtui.monitor.shutdown import read_shutdowns
from gridtui.settings import Settings

from .lab import Lab


async def read_all_after(lab, script, sudo=False, seen_at=0.0):
    lab.run("node1", ["sh", "-ec", f"cd /var/log; {script}"])
    fleet = Fleet.open([lab.inventory], Settings())
    async with fleet.hold_connections() as pool:
        return await read_shutdowns(await pool.connect(fleet.nodes["node1"]), sudo, seen_at)


async def read_after(lab, script, sudo=False):
    return (await read_all_after(lab, script, sudo)).are_clean


async def test_the_first_boot_is_no_crash(lab: Lab) -> None:
    assert await read_after(lab, "true", sudo=True) is None


@pytest.mark.parametrize("is_clean", [True, False])
async def test_each_source_gives_the_answer_or_none(lab: Lab, is_clean: bool) -> None:
    lab.run("node1", ["cp", "/var/log/wtmp", "/var/log/stale"])
    for step in [lab.restart] if is_clean else [lab.stop, lab.start]:
        await asyncio.to_thread(step, "node1")
    assert await read_after(lab, "true") is is_clean
    assert await read_after(lab, "mv wtmp wtmp.1; touch wtmp") is is_clean
    assert await read_after(lab, "mv wtmp.1 saved; mv stale wtmp") is None
    assert await read_after(lab, "true", sudo=True) is is_clean
    assert await read_after(lab, "gpasswd -a lab adm") is is_clean
    lab.run("node1", ["sh", "-c", "gpasswd -d lab adm; mv /var/log/saved /var/log/wtmp"])


@pytest.mark.parametrize(("login_time", "is_clean"), [("23:59:59", True), ("00:00:02", True), ("00:05:00", False)])
async def test_a_login_after_a_shutdown_shows_a_boot_unless_it_follows_at_once(lab, login_time, is_clean):
    records = [
        "[1] [00000] [~~  ] [shutdown] [~    ] [6.1] [0.0.0.0] [2026-01-01T23:59:59,100000+00:00]",
        f"[7] [01463] [ts/0] [ada     ] [pts/0] [-  ] [0.0.0.0] [2026-01-02T{login_time},200000+00:00]",
    ]
    dump = f"printf '%s\\n' {shlex.join(records)}; utmpdump /run/utmp | grep '^.2.'"
    try:
        assert await read_after(lab, f"mv wtmp saved; ({dump}) | utmpdump --reverse > wtmp") is is_clean
    finally:
        lab.run("node1", ["mv", "/var/log/saved", "/var/log/wtmp"])


async def test_a_clean_reboot_does_not_hide_a_crash_before_it(lab: Lab) -> None:
    seen_times = []
    for steps in ([lab.stop, lab.start], [lab.restart], [lab.restart]):
        seen_times.append(time.time())
        await asyncio.sleep(3)  # the script counts in whole seconds, and no machine boots as fast as a container
        for step in steps:
            await asyncio.to_thread(step, "node1")

    only_journal = "gpasswd -a lab adm; [ -e saved ] || mv wtmp saved"
    for script in ("true", only_journal):
        answers = [await read_all_after(lab, script, seen_at=seen_at) for seen_at in seen_times]
        assert answers == [(False, 3), (True, 2), (True, 1)]
    lab.run("node1", ["sh", "-c", "gpasswd -d lab adm; mv /var/log/saved /var/log/wtmp"])
