"""Inputs and outputs with a login shell that prints a banner, with tcsh, and with MaxSessions 1."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from gridtui import Fleet
from gridtui.jobs import Spec
from gridtui.jobs.model import Input
from gridtui.push import TransferPlan
from gridtui.push.peers import broadcast
from gridtui.ssh import Pool

from .lab import Lab

GREETS = "sed -i '1i echo Welcome' /home/lab/.bashrc"
TCSH = """export DEBIAN_FRONTEND=noninteractive
install() { apt-get -q -y --no-install-recommends install tcsh; }
{ install || { apt-get -q update && install; }; } && chsh -s /bin/tcsh lab && echo 'echo Hello' >/home/lab/.tcshrc"""
ONE_SESSION = "echo 'MaxSessions 1' >/etc/ssh/sshd_config.d/one.conf && systemctl reload ssh"


@pytest.fixture
async def fleet(lab: Lab, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Fleet]:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    slots = tmp_path / "slots.yaml"
    slots.write_text("lab:\n  vars:\n    gridtui_slots: 8\n")
    fleet = Fleet.open([lab.inventory, slots])
    yield fleet
    await fleet.close()


async def answers(fleet: Fleet, folder: Path, *names: str) -> list[str]:
    """Run a job on each node and return the outputs."""
    (folder / "number").write_text("6\n")
    for name in names:
        inputs = (Input(str(folder / "number"), "number"),)
        text = "read a <number; echo $((a * 7)) >answer"
        await fleet.submit(Spec(text, inputs=inputs, outputs=("answer",), into=str(folder / name), where=name))
    async with asyncio.timeout(60):
        assert {str(job.state) for job in await fleet.jobs.wait()} == {"succeeded"}
    return [(folder / name / "answer").read_text() for name in names]


@pytest.mark.timeout(120)
async def test_a_login_shell_may_greet_or_be_tcsh(lab: Lab, fleet: Fleet, tmp_path: Path) -> None:
    for name, change in (("node1", GREETS), ("node2", TCSH), ("node3", GREETS)):
        await asyncio.to_thread(lab.run, name, ["sh", "-c", change])
    assert await answers(fleet, tmp_path, "node1", "node2") == ["42\n"] * 2
    data = tmp_path / "data"
    data.write_bytes(bytes(range(256)) * (1 << 13))
    settings = fleet.settings.ssh
    async with Pool(settings) as pool:
        outcomes = await broadcast(TransferPlan((str(data),), "/home/lab/"), list(fleet.nodes.values()), pool, settings)
    assert [(outcome.via, outcome.error) for outcome in outcomes] == [("peers", "")] * 3
    assert any(outcome.feeder for outcome in outcomes)


@pytest.mark.timeout(120)
async def test_one_session_per_connection_is_enough(lab: Lab, fleet: Fleet, tmp_path: Path) -> None:
    await asyncio.to_thread(lab.run, "node3", ["sh", "-c", ONE_SESSION])
    assert await answers(fleet, tmp_path, "node3") == ["42\n"]
