"""A running fleet over a real sshd while its inventory changes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from gridtui.errors import InventoryError, SettingsError, UsageError
from gridtui.fleet import Fleet
from gridtui.model import MuteKind, State
from gridtui.monitor.recorder import Recording
from gridtui.push import TransferPlan
from gridtui.settings import Intervals, SshSettings
from gridtui.ssh import pool

from ..ssh.openssh import Sshd
from .fleets import quick, watching

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120), pytest.mark.needs("sshd")]

SETTINGS = quick(SshSettings(config="none"), Intervals(fast=0.3))
WARNING = """gridtui_thresholds="{'uptime': {'warn': 1}}" """


@pytest.fixture
def write(tmp_path: Path) -> Iterator[Callable[..., Path]]:
    with Sshd(tmp_path / "sshd") as sshd:
        node = sshd.node("any")
        common = (
            f"[all:vars]\nansible_host={node.address}\nansible_port={node.port}\nansible_private_key_file={sshd.identity}\n"
            f"ansible_ssh_common_args=-o UserKnownHostsFile={sshd.known_hosts}"
        )

        def write_hosts(*hosts: str) -> Path:
            (tmp_path / "hosts").write_text("\n".join((*hosts, common)))
            return tmp_path / "hosts"

        yield write_hosts


async def test_only_a_changed_login_reconnects(write: Callable[..., Path]) -> None:
    fleet = Fleet.open([write(f"same {WARNING}", "label", "moved", "gone")], SETTINGS)
    async with watching(fleet) as watched:
        await watched.all_up(list(fleet.nodes))
        await fleet.mute(["same", "gone"], MuteKind.MAINTENANCE)
        since = fleet.status("same").verdict.since
        memory = list(fleet.history("label", "mem"))
        before = await fleet.exec("echo $SSH_CONNECTION")

        write(f"same {WARNING}", f"label gridtui_label_a=b {WARNING}", "moved ansible_ssh_extra_args=-x", "new")
        assert await fleet.reload() == "added new; removed gone; changed label,moved"
        await watched.all_up(list(fleet.nodes))
        after = await fleet.exec("echo $SSH_CONNECTION", names=["same", "label", "moved"])
        assert [name for name in after if after[name].stdout != before[name].stdout] == ["moved"]
        verdict = fleet.status("same").verdict
        assert (verdict.state, verdict.since, verdict.maintenance) == (State.WARNING, since, True)
        assert list(fleet.history("label", "mem"))[: len(memory)] == memory
        await watched.until(lambda: fleet.status("label").verdict.state is State.WARNING, 30, "new threshold")
        assert fleet.status("gone").reach.error == "removed from the inventory"
        with pytest.raises(UsageError, match="unknown node `gone`"):
            await fleet.exec("true", names=["gone"])

        nodes = fleet.nodes
        for line, error in (("a b", InventoryError), (f"a {WARNING.replace('uptime', 'x')}", SettingsError)):
            write(line)
            with pytest.raises(error):
                await fleet.reload()
            assert fleet.nodes is nodes and fleet.status("same").reach.up
        write("gone")
        await fleet.reload()
        await watched.all_up(["gone"])
        await watched.until(lambda: fleet.status("gone").verdict.maintenance, 30, "stored mute")
    assert fleet.recording
    with Recording.open(fleet.recording) as recording:
        assert "new" in recording.nodes and recording.at(recording.until)["same"].verdict.state is State.UNKNOWN


async def test_a_command_outlives_its_node(
    write: Callable[..., Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool, "RETIRE_DELAY", 0.02)
    async with Fleet.open([write("a")], SETTINGS) as fleet, fleet.hold_connections() as connections:
        started = asyncio.Event()
        connection = await connections.connect(fleet.nodes["a"])
        command = f"echo started; until [ -e {tmp_path}/go ]; do sleep 0.1; done; sleep 0.3"
        run = asyncio.create_task(fleet.exec(command, on_lines=lambda *_: started.set()))
        await started.wait()
        write()
        await fleet.reload()
        (tmp_path / "go").touch()
        assert (await run)["a"].exit == 0
        assert await connection.closed() is None


async def test_a_forward_follows_its_node(write: Callable[..., Path], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "RETIRE_DELAY", 0.02)
    fleet = Fleet.open([write("a")], SETTINGS)
    async with watching(fleet) as watched:
        forward = await fleet.forwards.add("a", f"0:127.0.0.1:{fleet.nodes['a'].port}")
        for line, reply in (("a", b"S"), ("a ansible_ssh_extra_args=-x", b"S"), ("", b"")):
            write(line)
            await fleet.reload()
            reader, writer = await asyncio.open_connection("127.0.0.1", forward.local_port)
            assert await reader.read(1) == reply
            writer.close()
        await watched.until(lambda: not forward.connected and "no longer" in forward.error, 30, "removal")


async def test_a_push_requests_a_sample(write: Callable[..., Path], tmp_path: Path) -> None:
    fleet = Fleet.open([path := write("a gridtui_interval=3600")], SETTINGS)
    async with watching(fleet) as watched:
        await watched.all_up(["a"])
        await watched.until(lambda: fleet.status("a").sample is not None, 30, "sample")
        before = fleet.status("a").sample
        assert (await fleet.push(TransferPlan((str(path),), str(tmp_path / "copy"))))["a"].ok
        await watched.until(lambda: fleet.status("a").sample is not before, 30, "refresh")
