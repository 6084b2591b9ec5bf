"""`Fleet.exec`, as scripts call it."""

from __future__ import annotations

import asyncio
import os
from functools import partial
from pathlib import Path

import pytest

from gridtui.errors import PingError, SelectionError, UsageError
from gridtui.exec import ExecStatus, Stop, Task
from gridtui.fleet import Fleet
from gridtui.model import MuteKind
from gridtui.monitor import Monitor
from gridtui.push import TransferPlan
from gridtui.settings import GuardSettings, Settings
from tests.waiting import async_until

from ..exec import conftest
from ..ssh.openssh import Sshd

home = conftest.home
sshd = conftest.sshd


@pytest.fixture
def fleet(sshd: Sshd, tmp_path: Path) -> Fleet:
    path = tmp_path / "inventory.ini"
    path.write_text(
        "n[1:3]\n[all:vars]\n"
        f"ansible_host={sshd.address}\nansible_port={sshd.port}\nansible_user={sshd.user}\n"
        f"ansible_ssh_private_key_file={sshd.identity}\n"
        f"ansible_ssh_common_args='-F none -o UserKnownHostsFile={sshd.known_hosts}'\n"
    )
    return Fleet.open([path], Settings())


async def test_one_call(fleet: Fleet) -> None:
    found = await fleet.exec("echo hi", "n[1-2]", "n2")
    assert {name: (one.status, one.stdout) for name, one in found.items()} == {"n1": (ExecStatus.OK, b"hi\n")}


@pytest.mark.slow
async def test_held_connections_are_shared(fleet: Fleet, sshd: Sshd) -> None:
    before = sshd.logins()
    async with fleet.hold_connections():
        first, second = await asyncio.gather(fleet.exec("sleep 0.3; echo a"), fleet.exec("echo b"))
        await fleet.exec("true")
    assert sshd.logins() - before == 3
    assert {one.stdout for one in first.values()} == {b"a\n"}
    assert {one.stdout for one in second.values()} == {b"b\n"}


@pytest.mark.slow
async def test_a_call_that_ends_first_takes_no_connection_from_another(fleet: Fleet) -> None:
    slow, fast = await asyncio.gather(fleet.exec("sleep 1; echo a"), fleet.exec("true"))
    assert all(one.ok for one in [*slow.values(), *fast.values()])


@pytest.mark.slow
async def test_ending_a_watch_keeps_shared_connections(fleet: Fleet) -> None:
    async with fleet.hold_connections():
        async with fleet.monitoring():
            run = asyncio.create_task(fleet.exec("sleep 1; echo a"))
            await asyncio.sleep(0.5)
        assert all(one.ok for one in (await run).values())
    assert fleet.access.pool is None, "the last one to leave closes them"


async def test_a_failed_watch_can_be_restarted(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    async def start(self: Monitor) -> None:
        raise PingError("no way of pinging")

    with monkeypatch.context() as patch:
        patch.setattr(Monitor, "start", start)
        with pytest.raises(PingError):
            async with fleet.monitoring():
                raise AssertionError("not here")
    async with fleet.monitoring():
        assert fleet.monitor
    assert not fleet.monitor and not fleet.access.pool


@pytest.mark.invariant
async def test_read_only(fleet: Fleet) -> None:
    guarded = Fleet(fleet.inventory, Settings(guard=GuardSettings(read_only=True)))
    with pytest.raises(UsageError, match="read-only"):
        await guarded.exec("true")


async def test_errors_of_the_caller_are_raised(fleet: Fleet) -> None:
    with pytest.raises(SelectionError):
        await fleet.exec("true", "nosuch")
    with pytest.raises(UsageError):
        await fleet.exec(Task(" "))


@pytest.mark.invariant
async def test_an_earlier_stop_runs_and_sends_nothing(fleet, tmp_path):
    stop = Stop()
    stop.ask()
    (tmp_path / "file").touch()
    plan = TransferPlan((str(tmp_path / "file"),), str(tmp_path / "trace"))
    for results in (
        await fleet.exec(f"touch {tmp_path}/trace", stop=stop),
        await fleet.push(plan, stop=stop),
        await fleet.push(plan, stop=stop, via_peers=True),
    ):
        assert list(results) == ["n1", "n2", "n3"] and not any(result.ok for result in results.values())
    assert not (tmp_path / "trace").exists()


async def test_cancelling_a_call_ends_its_command(fleet, tmp_path):
    pid = tmp_path / "pid"
    call = asyncio.create_task(fleet.exec(f"echo $$ >{pid}; exec sleep 60", "n1"))
    await async_until(lambda: pid.exists() and pid.read_text())
    call.cancel()
    await asyncio.wait([call])
    assert call.cancelled() and not os.path.exists(f"/proc/{pid.read_text().strip()}")  # noqa: ASYNC240


async def test_names(fleet, tmp_path):
    assert list(await fleet.exec(f"echo n2 >>{tmp_path}/ran", names=["n2", "n2"])) == ["n2"]
    assert list(await fleet.exec(f"echo n1 >>{tmp_path}/ran", names="n1")) == ["n1"]
    for call in (partial(fleet.exec, f"echo >>{tmp_path}/ran"), fleet.examine, fleet.posture, fleet.attest):
        with pytest.raises(UsageError, match="unknown node `n9`"):
            await call(names=["n1", "n9"])
    assert (tmp_path / "ran").read_text() == "n2\nn1\n"
    assert [mute.node for mute in await fleet.mute("n1", MuteKind.MAINTENANCE)] == ["n1"]
    assert [mute.node for mute in await fleet.unmute("n1")] == ["n1"]


@pytest.mark.parametrize("kind", [str, Path])
async def test_one_path_is_one_source(fleet, tmp_path, kind):
    path = kind(tmp_path / "inventory.ini")
    assert list(Fleet.open(path, Settings()).nodes) == ["n1", "n2", "n3"]
    assert await fleet.reload(path) == ""
    assert TransferPlan(path, "/srv").sources == (str(path),)


@pytest.mark.slow
async def test_selections_use_only_a_monitor_that_has_values(fleet, sshd):
    async with fleet:
        assert await fleet.choose("n1", "cpu>=0") == [], "the monitor has no sample yet"
        await async_until(lambda: fleet.select("state=up") == ["n1", "n2", "n3"])
    assert fleet.select("state=up") == []
    before = sshd.logins()
    assert await fleet.choose("n1 & state=up") == ["n1"] and sshd.logins() == before + 1


@pytest.mark.slow
async def test_overlapping_checks_keep_the_receiver_of_notices(fleet):
    fleet.note = note = lambda node, text: None
    first = asyncio.create_task(fleet.check("n1"))
    await asyncio.sleep(0)
    second = asyncio.create_task(fleet.check("n2"))
    await asyncio.sleep(0)
    first.cancel()
    await asyncio.wait([first, second])
    assert fleet.note is note
