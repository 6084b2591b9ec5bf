"""The node screen's queries on real systemd nodes.

The tests cover journals with and without permission, signals, services and containers.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from gridtui._base.store.files import ensure_state_dir
from gridtui.errors import UsageError
from gridtui.events import MessageLogged
from gridtui.exec.signals import SignalStatus
from gridtui.fleet import Fleet
from gridtui.monitor.probes import Process
from gridtui.ops.services import ServiceChange
from gridtui.settings import GuardSettings, PostureSettings, Settings
from tests.waiting import async_until

from .lab import Lab

pytestmark = pytest.mark.timeout(120)

UNIT = "doomed.service"
NAME = "node1"


def write(lab: Lab, path: str, text: str) -> None:
    """A file on the node."""
    code = base64.b64encode(text.encode()).decode()
    lab.run(NAME, ["sh", "-c", f"echo {code} | base64 -d >{path}"])


@pytest.fixture(scope="module")
def doomed(lab: Lab) -> Iterator[Lab]:
    """node1 with a unit that has failed.

    `grid` may become root without a password, and may not read the journal by itself.
    """
    # journald asks the running process for its unit, so the script must outlive its last line.
    write(lab, "/run/doomed.sh", "echo '[b]boom[/]'\nprintf 'cut\\033[2J\\n'\nsleep 1\nexit 3\n")
    write(lab, f"/run/systemd/system/{UNIT}", "[Service]\nType=oneshot\nExecStart=/bin/sh /run/doomed.sh\n")
    lab.run(NAME, ["systemctl", "daemon-reload"])
    lab.run(NAME, ["systemctl", "start", UNIT], check=False)
    lab.run(
        NAME, ["sh", "-c", "echo 'grid ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/page && chmod 440 /etc/sudoers.d/page"]
    )
    yield lab
    lab.run(
        NAME, ["sh", "-c", f"rm -f /etc/sudoers.d/page /run/systemd/system/{UNIT}; systemctl reset-failed"], check=False
    )


def over(lab: Lab, folder: Path, settings: Settings) -> Fleet:
    """node1 twice: as root, and as a user."""
    common = (
        f"ansible_host={lab.node(NAME).address} ansible_ssh_private_key_file={lab.key}"
        f" ansible_ssh_common_args='-F none -o UserKnownHostsFile={lab.known_hosts}'"
    )
    path = folder / "inventory.ini"
    path.write_text(f"root {common} ansible_user=root\nuser {common} ansible_user=grid\n")
    return Fleet.open([path], settings)


async def watched(fleet: Fleet) -> Fleet:
    while not all(fleet.status(name).sample for name in fleet.nodes):  # noqa: ASYNC110 - no event covers all nodes
        await asyncio.sleep(0.05)
    return fleet


@pytest.fixture
async def fleet(doomed: Lab, tmp_path: Path) -> AsyncIterator[Fleet]:
    async with over(doomed, tmp_path, Settings()) as fleet:
        yield await watched(fleet)


async def test_a_failed_unit_is_found_and_its_journal_is_read(fleet: Fleet) -> None:
    await async_until(lambda: UNIT in [unit.name for unit in fleet.status("root").sample.parts["units"]], timeout=60)

    async def is_logged() -> bool:
        return any("[b]boom[/]" in line for line in (await fleet.journal("root", UNIT)).lines)

    await async_until(is_logged)  # a unit's output may reach the journal after the unit has ended
    for name in ("root", "user"):  # the user through `sudo -n`
        journal = await fleet.journal(name, UNIT)
        assert journal.error == ""
        assert journal.state["ActiveState"] == "failed"
        assert journal.state["Result"] == "exit-code"
        assert journal.state["ExecMainStatus"] == "3"
        assert any("[b]boom[/]" in line for line in journal.lines), journal.lines
        assert any("cut·[2J" in line for line in journal.lines), journal.lines
        assert not any("\x1b" in line for line in journal.lines)
    assert len((await fleet.journal("root", UNIT, 2)).lines) <= 3
    assert (await fleet.journal("root", "no-such.service")).error == "no journal entries"


async def test_an_unreadable_journal_reports_the_reason(doomed: Lab, tmp_path: Path) -> None:
    async with over(doomed, tmp_path, Settings(posture=PostureSettings(sudo=False))) as opened:
        journal = await (await watched(opened)).journal("user", UNIT)
    assert journal.barred
    assert "permission denied" in journal.error
    assert journal.state["ActiveState"] == "failed"


async def sleeping(fleet: Fleet, lab: Lab, seconds: int) -> Process:
    """A process of root on the node, as the user sees it."""
    lab.run(NAME, ["sh", "-c", f"setsid sleep {seconds} </dev/null >/dev/null 2>&1 & echo $! >/run/sleeper"])
    pid = int(lab.run(NAME, ["cat", "/run/sleeper"]).stdout)
    return next(one for one in await fleet.top("user", 100_000) if one.pid == pid)


async def test_signalling_another_users_process_needs_sudo(fleet: Fleet, doomed: Lab) -> None:
    process = await sleeping(fleet, doomed, 987_001)
    assert (process.user, process.ours) == ("root", False)
    assert (await fleet.signal("user", process, "TERM")).status is SignalStatus.DENIED
    assert (await fleet.signal("user", process, "STOP", sudo=True)).status is SignalStatus.SENT
    stopped = next(one for one in await fleet.top("root", 100_000) if one.pid == process.pid)
    assert (stopped.state, stopped.started, stopped.ours) == ("T", process.started, True)
    assert (await fleet.signal("user", process, "CONT", sudo=True)).status is SignalStatus.SENT
    assert (await fleet.signal("user", process, "KILL", sudo=True)).status is SignalStatus.SENT

    async def is_gone() -> bool:
        return (await fleet.signal("user", process, "TERM", sudo=True)).status is SignalStatus.GONE

    await async_until(is_gone)
    notes = [event.text for event in fleet.log() if isinstance(event, MessageLogged)]
    assert f"SIGKILL to {process.pid} sleep of root through sudo: sent" in notes
    assert f"SIGTERM to {process.pid} sleep of root: not sent: permission denied" in notes


async def test_a_reused_pid_is_not_signalled(fleet: Fleet, doomed: Lab) -> None:
    process = await sleeping(fleet, doomed, 987_002)
    # Force PID reuse: the kernel assigns the PID after ns_last_pid.
    reused = (
        f"kill -KILL {process.pid}; while kill -0 {process.pid} 2>/dev/null; do sleep 0.05; done; i=0; "
        f"while [ $i -lt 200 ]; do echo {process.pid - 1} >/proc/sys/kernel/ns_last_pid; "
        "setsid sleep 987003 </dev/null >/dev/null 2>&1 & "
        f"if [ $! = {process.pid} ]; then exit 0; fi; kill -KILL $!; i=$((i+1)); done; exit 1"
    )
    if doomed.run(NAME, ["sh", "-c", reused], check=False).returncode:
        pytest.skip("cannot choose PIDs on this node")
    assert (await fleet.signal("root", process, "KILL")).status is SignalStatus.GONE
    again = next(one for one in await fleet.top("root", 100_000) if one.pid == process.pid)
    assert again.started != process.started
    assert (await fleet.signal("root", again, "KILL")).status is SignalStatus.SENT


async def test_a_node_without_containers(fleet: Fleet) -> None:
    for name in ("root", "user"):
        found = await fleet.containers(name)
        assert (found.found, found.engines, found.errors) == ((), (), ())


async def test_command_lines_are_not_logged_or_stored(
    doomed: Lab, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("DEBUG")
    async with over(doomed, tmp_path, Settings()) as fleet:
        await watched(fleet)
        doomed.run(NAME, ["systemd-run", "--collect", "-p", "Type=exec", "sh", "-c", "sleep 999; : t0ken"])
        (process,) = (one for one in await fleet.top("user", 1000) if "t0ken" in one.command)
        assert (await fleet.signal("user", process, "TERM", sudo=True)).ok
        assert "t0ken" not in f"{process} {list(fleet.log())} {caplog.text}"
    assert not [path for path in ensure_state_dir().rglob("*") if path.is_file() and b"t0ken" in path.read_bytes()]


async def change(fleet: Fleet, verb: str, unit: str, node: str = "root", password: str = "") -> ServiceChange:
    async def ask(prompt: str) -> str:
        return password

    return await fleet.services.change(verb, unit, {node: await fleet.services.show(node, unit)}, ask=ask)


async def test_a_service_is_changed_with_a_sudo_password(fleet: Fleet, doomed: Lab) -> None:
    unit = "shop\\x2dweb.service"
    text = "[Service]\nExecStart=/bin/sleep 999\nExecReload=/bin/true\n[Install]\nWantedBy=multi-user.target\n"
    write(doomed, f"'/run/systemd/system/{unit}'", text)
    write(doomed, "/etc/sudoers.d/page2", "grid ALL=(ALL) PASSWD: ALL\n")
    old = doomed.run(NAME, ["getent", "shadow", "grid"]).stdout.split(":")[1]
    doomed.run(NAME, ["sh", "-c", "echo grid:s3cret | chpasswd"])
    try:
        listed = {one.name: (one.state, one.boot) for one in await fleet.services.units("user")}
        assert (listed[unit], listed[UNIT]) == (("inactive", "disabled"), ("failed", "static"))
        refused = (await change(fleet, "start", unit, "user", "wrong")).results["user"]
        assert (refused.after, refused.error) == (None, "sudo: the password was refused")
        for verb, state, boot, revertible in (
            ("start", "active", "disabled", True),
            ("restart", "active", "disabled", False),
            ("reload", "active", "disabled", False),
            ("enable", "active", "enabled", True),
            ("stop", "inactive", "enabled", True),
            ("stop", "inactive", "enabled", False),
            ("disable", "inactive", "disabled", True),
        ):
            done = await change(fleet, verb, unit, "user", "s3cret")
            result = done.results["user"]
            assert result.after and result.after.needs_sudo  # undo starts from this state
            assert (result.error, result.after.state, result.after.boot) == ("", state, boot)
            assert bool(done.revertible()) is revertible
            assert doomed.run(NAME, ["systemctl", "is-active", unit], check=False).stdout.strip() == state
    finally:
        doomed.run(NAME, ["rm", "/etc/sudoers.d/page2", f"/run/systemd/system/{unit}"])
        doomed.run(NAME, ["usermod", "-p", old, "grid"])


async def test_changes_without_the_intended_effect_are_errors(fleet: Fleet) -> None:
    assert (await change(fleet, "enable", UNIT)).results["root"].error == "the unit is still static"
    await change(fleet, "reset-failed", UNIT)
    result = (await change(fleet, "start", UNIT)).results["root"]
    assert result.before and result.after
    assert (result.before.state, result.after.state, result.after.detail) == ("inactive", "failed", "exit 3")
    assert result.error.startswith(f"Job for {UNIT} failed")


@pytest.mark.invariant
async def test_services_are_read_but_not_changed_in_read_only_mode(doomed: Lab, tmp_path: Path) -> None:
    async with over(doomed, tmp_path, Settings(guard=GuardSettings(read_only=True))) as fleet:
        ssh = await (await watched(fleet)).services.show("user", "sshd")
        assert (ssh.name, ssh.affects_access, ssh.linked) == ("ssh.service", True, False)
        assert (await fleet.services.show("user", "no-such")).state == "not installed"
        with pytest.raises(UsageError, match="read-only"):
            await change(fleet, "reset-failed", UNIT)
