"""A fleet that two worker processes monitor, over real servers."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from gridtui.errors import SettingsError
from gridtui.events import FactsReceived, MessageLogged
from gridtui.fleet import Fleet
from gridtui.model import Layer, MuteKind, Node, State
from gridtui.monitor import health, monitor, workers
from gridtui.monitor.recorder import Recording
from gridtui.monitor.workers import source
from gridtui.settings import Intervals, MonitorSettings, Settings, SshSettings

from ..ssh.openssh import Sshd, keygen
from .fleets import inventory_of, quick, watching

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.needs("sshd")]

WAIT = 90
WARNING = {"uptime": {"warn": 1}}


@pytest.fixture
def sshd(tmp_path: Path) -> Iterator[Sshd]:
    with Sshd(tmp_path / "sshd") as server:
        yield server


@pytest.fixture
def inner(tmp_path: Path) -> Iterator[Sshd]:
    with Sshd(tmp_path / "inner") as server:
        yield server


def two_workers(ssh: SshSettings) -> Settings:
    ssh = replace(ssh, backoff=0.1, logins_per_host=1, connect_timeout=WAIT, login_timeout=WAIT)
    return replace(
        quick(ssh, Intervals(ping=0.2, fast=0.3, slow=3600, overdue=WAIT)), monitor=MonitorSettings(workers=2)
    )


def find_worker(fleet: Fleet, index: int) -> int:
    return int(fleet.monitor._source.workers[index].pid)


def is_running(pid: int) -> bool:
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    return False


async def test_a_single_view(sshd: Sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hosts = tmp_path / "hosts"

    def write(**variables: str) -> None:
        hosts.write_text("".join(f"{sshd.inventory_line(name).strip()} {text}\n" for name, text in variables.items()))

    def part(name: str) -> Any:
        return sample.parts[name] if (sample := fleet.status("a").sample) else None

    write(gw="", a="", gone="")
    fleet = Fleet.open([hosts], two_workers(sshd.settings()))
    async with watching(fleet) as watched:
        await watched.all_up(list(fleet.nodes), WAIT)
        await watched.until(lambda: fleet.select("cpu.core>=0 & rtt>0") == list(fleet.nodes), WAIT, "rates and pings")
        await watched.until(lambda: sum(isinstance(event, FactsReceived) for event in fleet.log()) == 3, WAIT, "facts")
        assert part("memory").total > 0 and fleet.history("a", "mem")[-1] > 0 and fleet.history("a", "echoes")
        assert await fleet.top("a", 1)
        taken = part("taken")["filesystems"]
        fleet.refresh(["a"])
        await watched.until(lambda: part("taken")["filesystems"] > taken, WAIT, "refresh")

        write(gw="", a=f'gridtui_parent=gw gridtui_thresholds="{WARNING}"', new="")
        await fleet.reload()
        await watched.all_up(["new"], WAIT)
        await watched.until(lambda: fleet.status("a").verdict.state is State.WARNING, WAIT, "new threshold")
        assert str(fleet.explain_verdict("a")[0].range) == "1"
        await fleet.mute(["a"], MuteKind.ACKNOWLEDGED)
        assert fleet.status("a").verdict.mute and fleet.status("gone").sample is None

        monkeypatch.setattr(monitor, "PARENT_GRACE", 0.1)
        await asyncio.to_thread(sshd.stop)
        await watched.until(lambda: fleet.status("a").verdict.blamed == "gw", WAIT, "blame")
        await watched.until(lambda: fleet.status("new").verdict.state is State.CRITICAL, WAIT, "new is down")
        pids = {find_worker(fleet, 0), find_worker(fleet, 1)}
    assert len(pids) == 2 and not any(map(is_running, pids))
    assert asyncio.all_tasks() == {asyncio.current_task()}
    assert fleet.recording
    with Recording.open(fleet.recording) as recording:
        assert {"gw", "a", "new"} <= {event.node for event in recording.newest(time.time(), 100)}


async def test_logins_are_coordinated(sshd: Sshd, inner: Sshd, tmp_path: Path) -> None:
    """Both host keys are new, and at first the gateway `sshd` rejects the encrypted key."""
    key = keygen(tmp_path / "locked", passphrase="secret")
    questions = []
    (tmp_path / "config").write_text(f"IdentityFile {key}\nIdentityAgent none\n")
    sshd.known_hosts.write_text("")

    async def ask(question: str) -> str:
        questions.append(question)
        return "secret"

    names = ["a", "b", "c", "d"]
    jump = {"proxyjump": f"{sshd.address}:{sshd.port}"}
    nodes = [Node(name, inner.address, inner.port, ssh_options=jump) for name in names]
    settings = two_workers(sshd.settings(config=str(tmp_path / "config"), host_keys="accept-new"))
    fleet = Fleet(inventory_of(*nodes), settings, ask)
    async with watching(fleet) as watched:

        def rejected() -> bool:
            return all(fleet.status(name).verdict.layer is Layer.LOGIN for name in names)

        await watched.until(rejected, WAIT, "rejection")
        os.kill(pid := find_worker(fleet, 0), signal.SIGKILL)
        await watched.until(lambda: find_worker(fleet, 0) != pid and rejected(), WAIT, "restart")
        await watched.until(lambda: "Failed publickey" in sshd.log(), WAIT, "log")
        assert sshd.log().count("Failed publickey") == 1
        sshd.authorize(key)
        inner.authorize(key)
        for name in names:
            fleet.retry(name)
        await watched.all_up(names, WAIT)
    assert len(questions) == 1
    assert len(sshd.known_hosts.read_text().splitlines()) == 2


async def test_workers_share_the_limit_per_host(sshd: Sshd) -> None:
    sshd.freeze()
    fleet = Fleet(inventory_of(sshd.node("a"), sshd.node("b")), two_workers(sshd.settings()))
    async with watching(fleet) as watched, fleet.hold_connections() as pool:
        slots = pool.logins.throttle.for_address((sshd.address, sshd.port))
        await watched.until(lambda: (slots.taken, slots.waiting) == (1, 1), WAIT, "one login waits")
        sshd.thaw()
        await watched.all_up(["a", "b"], WAIT)
        assert not slots.taken


async def test_a_frozen_worker_is_shown_and_replaced(sshd: Sshd, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(source, "STALE_AFTER", 2)
    monkeypatch.setattr(source, "FROZEN_AFTER", 1000)
    fleet = Fleet(inventory_of(sshd.node("a", thresholds=WARNING)), two_workers(sshd.settings()))
    async with watching(fleet) as watched:
        await watched.all_up(["a"], WAIT)
        since = fleet.status("a").verdict.since
        pid = find_worker(fleet, 0)
        os.kill(pid, signal.SIGINT)
        os.kill(pid, signal.SIGSTOP)
        await watched.until(lambda: bool(fleet.controller and fleet.status("a").reach.pending), WAIT, "alert")
        status = fleet.status("a")
        assert (status.sample, status.verdict.state, status.verdict.blamed) == (None, State.UNKNOWN, health.CONTROLLER)
        assert status.reach.error == "worker process 1 does not respond"
        os.kill(pid, signal.SIGCONT)
        await watched.all_up(["a"], WAIT)
        assert find_worker(fleet, 0) == pid

        os.kill(pid, signal.SIGSTOP)
        with monkeypatch.context() as patch:
            patch.setattr(source, "FROZEN_AFTER", 2)
            await watched.until(lambda: find_worker(fleet, 0) != pid, WAIT, "restart")
        await watched.all_up(["a"], WAIT)
        assert not is_running(pid)
        assert fleet.status("a").verdict.since == since and len(watched.changes("a")) == 1, "the alert continues"


async def test_a_worker_that_cannot_start_gives_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(source, "_BOOTSTRAP", "import missing")
    fleet = Fleet(inventory_of(Node("a", "a", local=True)), two_workers(SshSettings()))
    async with watching(fleet) as watched:
        await watched.until(lambda: fleet.controller is not None, WAIT, "alert")
        (event,) = fleet.log()
        assert isinstance(event, MessageLogged) and event.alarm and "No module named 'missing'" in event.text


SCRIPT = """
import asyncio
from gridtui import Fleet, inventory, settings

async def main():
    async with Fleet(inventory.localhost(), settings.Settings(monitor=settings.MonitorSettings(workers=2))) as fleet:
        await anext(fleet.events())
        print(fleet.monitor._source.workers[0].pid, flush=True)
        await asyncio.Event().wait()

asyncio.run(main())
"""


async def test_a_frozen_worker_ends_with_a_killed_script_without_main_guard(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    script = await asyncio.create_subprocess_exec(
        sys.executable, tmp_path / "script.py", stdout=asyncio.subprocess.PIPE
    )
    try:
        assert script.stdout
        pid = int(await script.stdout.readline())
        assert os.getsid(pid) == pid
        os.kill(pid, signal.SIGSTOP)
    finally:
        script.kill()
        await script.communicate()
    while is_running(pid):  # noqa: ASYNC110
        await asyncio.sleep(0.05)


@pytest.mark.parametrize(
    ("setting", "nodes", "cores", "count"),
    [
        (0, 1000, 8, 1),
        (0, 1001, 8, 2),
        (0, 5000, 8, 8),
        (0, 5000, 1, 1),
        (0, 5000, 96, 10),
        (1, 5000, 8, 1),
        (3, 9, 1, 3),
    ],
)
def test_worker_count(setting: int, nodes: int, cores: int, count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workers, "count_usable_cores", lambda: cores)
    assert workers.choose_worker_count(setting, nodes) == count
    with pytest.raises(SettingsError, match="use 1 to 64"):
        workers.choose_worker_count(65, nodes)


def test_a_quota_limits_the_cores(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(8))
    assert workers.count_usable_cores(tmp_path) == 8
    files = {
        "proc/self/cgroup": "0::/a/b",
        "sys/fs/cgroup/a/cpu.max": "250000 100000",
        "sys/fs/cgroup/a/b/cpu.max": "max 100000",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert workers.count_usable_cores(tmp_path) == 3
