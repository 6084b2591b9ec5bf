"""A node's page over real connections: loopback sshd, and this machine as the local node."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from gridtui.events import MessageLogged
from gridtui.exec.signals import SignalStatus
from gridtui.fleet import Fleet
from gridtui.settings import GuardSettings, Settings
from gridtui.tui.app import Dashboard
from gridtui.tui.kit.dialogs import ConfirmScreen
from gridtui.tui.node.processes import SignalScreen
from gridtui.tui.node.screen import NodeScreen
from gridtui.tui.node.widgets import ExpandedLines
from tests.ssh.openssh import Sshd

from ..screens import screen_text, table, until, wait_for_start

pytestmark = [pytest.mark.needs("sshd"), pytest.mark.timeout(120)]


@pytest.fixture(scope="module")
def sshd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sshd]:
    with Sshd(tmp_path_factory.mktemp("sshd")) as running:
        yield running


@pytest.fixture
async def fleet(sshd: Sshd, tmp_path: Path) -> AsyncIterator[Fleet]:
    path = tmp_path / "inventory.ini"
    path.write_text(sshd.inventory_line("far") + "here ansible_connection=local\n")
    fleet = Fleet.open([path], Settings(guard=GuardSettings()))
    yield fleet
    await fleet.close()


@pytest.fixture
async def watched(fleet: Fleet) -> AsyncIterator[Fleet]:
    """The fleet, once both nodes have answered."""
    async with fleet:
        await until(None, lambda: all(fleet.status(name).sample for name in fleet.nodes))
        yield fleet


@pytest.fixture
def sleeper() -> Iterator[subprocess.Popen[bytes]]:
    process = subprocess.Popen([sys.executable, "-c", "import time; print(flush=True); time.sleep(600)"], stdout=-1)
    assert process.stdout
    process.stdout.readline()
    yield process
    process.kill()
    process.wait()
    process.stdout.close()


def notes(fleet: Fleet) -> list[str]:
    return [event.text for event in fleet.log() if isinstance(event, MessageLogged)]


@pytest.mark.parametrize("node", ["far", "here"])
async def test_a_signal_reaches_only_the_listed_process(
    watched: Fleet, sleeper: subprocess.Popen[bytes], node: str
) -> None:
    found = next(one for one in await watched.top(node, 100_000) if one.pid == sleeper.pid)
    assert found.ours
    assert found.boot
    other = replace(found, started=found.started + 1)
    assert (await watched.signal(node, other, "KILL")).status is SignalStatus.GONE
    assert sleeper.poll() is None
    assert (await watched.signal(node, found, "TERM")).status is SignalStatus.SENT
    assert await asyncio.to_thread(sleeper.wait, 20) == -15
    assert (await watched.signal(node, found, "TERM")).status is SignalStatus.GONE
    content = [text for text in notes(watched) if f"to {sleeper.pid} " in text]
    assert [text.split(":", 1)[0].split()[0] for text in content] == ["SIGKILL", "SIGTERM", "SIGTERM"]
    assert content[1].endswith(": sent")


@pytest.mark.parametrize("node", ["far", "here"])
async def test_journal_and_container_queries_always_answer(watched: Fleet, node: str) -> None:
    journal = await watched.journal(node, "no-such-unit.service")
    assert journal.error
    containers = await watched.containers(node)
    assert "incomplete reply from the node" not in containers.errors
    reported = {*containers.engines, *(error.split(":")[0] for error in containers.errors)}
    assert reported == {name for name in ("docker", "podman") if shutil.which(name)}


async def test_the_page_of_a_real_node(fleet: Fleet, sleeper: subprocess.Popen[bytes]) -> None:
    app = Dashboard(fleet)
    async with app.run_test(size=(120, 40)) as pilot:
        await wait_for_start(app, pilot)
        await until(pilot, lambda: fleet.status("far").sample and fleet.status("far").facts)
        table(app).seek("far")
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, NodeScreen) and "Memory and swap" in screen_text(app))
        await pilot.press("p")
        await until(pilot, lambda: app.screen.query_one(ExpandedLines).count > 3)
        await pilot.press("slash", *str(sleeper.pid), "enter")
        lines = app.screen.query_one(ExpandedLines)
        await until(pilot, lambda: any(row.key.startswith(f"{sleeper.pid}.") for row in lines.rows))
        lines.move_cursor(next(at for at, row in enumerate(lines.rows) if row.key.startswith(f"{sleeper.pid}.")))
        await pilot.press("K")
        await until(pilot, lambda: isinstance(app.screen, SignalScreen) and app.screen.is_active)
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen) and app.screen.is_active)
        assert f"{sleeper.pid} " in screen_text(app)
        await pilot.press("y")
        await until(pilot, lambda: sleeper.poll() == -15)
        await until(pilot, lambda: any(text.endswith(": sent") for text in notes(fleet)))
