"""Resuming interrupted transfers, and how much is sent again."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from gridtui.model import Node
from gridtui.push import (
    Stop,
    TransferOptions,
    TransferPlan,
    TransferProgress,
    TransferRun,
    TransferStage,
    TransferStatus,
)
from gridtui.push.model import PARTIAL_DIRECTORY
from gridtui.settings import SshSettings
from tests.ssh.openssh import Sshd

from .conftest import needs_rsync
from .trees import fill
from .wire import Wire

pytestmark = [pytest.mark.slow, needs_rsync, pytest.mark.timeout(90)]

SIZE = 64 << 20
BLOCK = 1 << 17
"""rsync's largest block (rsync(1), `--block-size`)."""
BUFFER = 1 << 18
"""The receiver's write buffer (WRITE_SIZE and related constants in rsync)."""


def through(wire: Wire, sshd: Sshd, folder: Path) -> tuple[Node, SshSettings]:
    """The server's node behind the wire."""
    known = folder / "known_wire"
    known.write_text(sshd.known_hosts_line().replace(str(sshd.port), str(wire.port)))
    return replace(sshd.node("n"), port=wire.port), sshd.settings(known_hosts=str(known))


async def test_a_link_cut_in_the_middle_and_back(server: Sshd, tmp_path: Path) -> None:
    source = fill(tmp_path / "big", SIZE)
    there = tmp_path / "there"
    plan = TransferPlan((str(source),), f"{there}/", options=TransferOptions(timeout=3, wait=30))
    async with Wire(server.port, SIZE // 2) as wire:
        node, settings = through(wire, server, tmp_path)
        (first,) = (await TransferRun(plan, [node], settings).finish()).values()
        assert first.status in (TransferStatus.TIMEOUT, TransferStatus.UNREACHABLE), first
        assert wire.was_cut.is_set()
        wire.restore()
        # Retry immediately: the lock delays this until the old receiver has stored its partial file.
        (second,) = (await TransferRun(plan, [node], settings).finish()).values()
    assert second.ok, second
    assert (there / "big").read_bytes() == source.read_bytes()
    assert not (there / PARTIAL_DIRECTORY).exists()
    arrived = SIZE // 2
    assert second.literal <= SIZE - arrived + BLOCK + 4 * BUFFER, second
    assert second.bytes - second.literal < SIZE // 100


async def test_resuming_resends_at_most_one_block(server: Sshd, tmp_path: Path) -> None:
    source = fill(tmp_path / "big", SIZE)
    there = tmp_path / "there"
    part = there / PARTIAL_DIRECTORY / "big"
    part.parent.mkdir(parents=True)
    part.write_bytes(source.read_bytes()[: SIZE // 2 + 12345])
    plan = TransferPlan((str(source),), f"{there}/")
    (outcome,) = (await TransferRun(plan, [server.node("n")], server.settings()).finish()).values()
    assert outcome.ok
    assert outcome.literal <= SIZE - SIZE // 2 - 12345 + BLOCK
    assert (there / "big").read_bytes() == source.read_bytes()


@pytest.mark.parametrize("times", [1, 2])
async def test_a_stop_keeps_what_has_arrived(server: Sshd, tmp_path: Path, times: int) -> None:
    source = fill(tmp_path / "big", SIZE)
    there = tmp_path / "there"
    plan = TransferPlan((str(source),), f"{there}/", options=TransferOptions(rate=16 << 20, wait=30))
    stop = Stop()

    def on_progress(progress: TransferProgress) -> None:
        if progress.bytes > SIZE // 4 and not stop.count:
            for _ in range(times):
                stop.ask()

    (first,) = (
        await TransferRun(plan, [server.node("n")], server.settings(), on_progress=on_progress, stop=stop).finish()
    ).values()
    assert (first.status, first.error) == (TransferStatus.CANCELLED, "stopped")
    fast = replace(plan, options=TransferOptions(wait=30))
    (second,) = (await TransferRun(fast, [server.node("n")], server.settings()).finish()).values()
    assert second.ok
    assert second.literal < SIZE * 4 // 5, "what had arrived was sent again"
    assert (there / "big").read_bytes() == source.read_bytes()
    assert os.listdir(there) == ["big"]


async def test_the_run_timeout(server: Sshd, tmp_path: Path) -> None:
    source = fill(tmp_path / "big", 32 << 20)
    plan = TransferPlan((str(source),), f"{tmp_path}/there/", options=TransferOptions(rate=1 << 20))
    nodes = [server.node(f"n{number}") for number in range(3)]
    # a login takes 2 s on a busy machine
    outcomes = await TransferRun(plan, nodes, server.settings(), fanout=1, timeout=6).finish()
    assert [one.status for one in outcomes.values()] == [
        TransferStatus.TIMEOUT,
        TransferStatus.SKIPPED,
        TransferStatus.SKIPPED,
    ]
    assert "6 s" in outcomes["n0"].error


async def test_a_server_that_dies_in_the_middle(fresh: Callable[..., Sshd], server: Sshd, tmp_path: Path) -> None:
    source = fill(tmp_path / "big", SIZE)
    mortal = fresh()
    plan = TransferPlan((str(source),), f"{tmp_path}/there/", options=TransferOptions(rate=8 << 20))
    dead = False

    def on_progress(progress: TransferProgress) -> None:
        nonlocal dead
        if (
            progress.node == "mortal"
            and progress.stage is TransferStage.SENDING
            and progress.bytes > 4 << 20
            and not dead
        ):
            dead = True
            mortal.stop()

    settings = server.settings()
    known = tmp_path / "known"
    known.write_text(mortal.known_hosts_line() + server.known_hosts_line())
    settings = replace(settings, known_hosts=str(known))
    plan_there = replace(plan, destination=f"{tmp_path}/there/")
    outcomes = await TransferRun(plan_there, [mortal.node("mortal")], settings, on_progress=on_progress).finish()
    assert outcomes["mortal"].status is TransferStatus.UNREACHABLE, outcomes
    assert outcomes["mortal"].layer == "tcp"
    assert "connection lost" in outcomes["mortal"].error or "closed" in outcomes["mortal"].error


async def test_an_unreachable_node_does_not_delay_others(server: Sshd, tmp_path: Path) -> None:
    source = fill(tmp_path / "small", 1000)
    plan = TransferPlan((str(source),), f"{tmp_path}/there/")
    gone = Node("gone", "127.0.0.1", port=1)
    seen: list[str] = []
    outcomes = await TransferRun(
        plan, [gone, server.node("n")], server.settings(), on_result=lambda one: seen.append(one.node)
    ).finish()
    assert list(outcomes) == ["gone", "n"]
    assert (outcomes["gone"].status, outcomes["gone"].layer) == (TransferStatus.UNREACHABLE, "tcp")
    assert outcomes["gone"].error.startswith("connection refused")
    assert outcomes["n"].ok
    assert sorted(seen) == ["gone", "n"]


def test_no_tasks_are_left(server: Sshd, tmp_path: Path) -> None:
    """A run works in a loop of its own, as the command line has it, and leaves no task behind."""
    source = fill(tmp_path / "small", 1000)
    plan = TransferPlan((str(source),), f"{tmp_path}/there/")

    async def work() -> int:
        await TransferRun(plan, [server.node("n")], server.settings()).finish()
        return len(asyncio.all_tasks())

    assert asyncio.run(work()) == 1
