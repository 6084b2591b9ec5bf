"""The built-in engine, without remote nodes."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from gridtui.errors import ConnectionLost, LoginError
from gridtui.jobs.engines import ssh
from gridtui.jobs.model import AttemptKey, Input, JobId, Spec, StartRequest
from gridtui.model import Node
from gridtui.settings import Settings, SshSettings

KEY = AttemptKey("0abcdef0", JobId(1), 1)


class Endless(ssh.SshEngine):
    """Its node sends an endless log."""

    async def read(self, node: str, key: AttemptKey, offset: int, limit: int) -> bytes:
        return b"x" * limit


async def test_an_endless_log_is_truncated(tmp_path: Path) -> None:
    log = tmp_path / "log"
    await Endless(SimpleNamespace(settings=Settings())).fetch("n1", KEY, (), tmp_path, log, 1_000_000)
    assert log.stat().st_size == 1_000_000 + ssh.LOG_MARGIN


@pytest.mark.needs("rsync")
async def test_cancel_during_an_input_transfer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The transfer continues for other jobs, without progress messages for this one."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (tmp_path / "a").write_text("a")
    spec = Spec("true", inputs=(Input(str(tmp_path / "a"), "a"),))
    here = SimpleNamespace(
        nodes={"here": Node("here", "here", local=True)}, settings=Settings(ssh=SshSettings(config="none"))
    )
    engine = ssh.SshEngine(cast(Any, here))
    starting = asyncio.create_task(engine.start([StartRequest(KEY, spec, node="here")]))
    while not engine.progress:  # noqa: ASYNC110 - there is no event for this
        await asyncio.sleep(0.001)
    starting.cancel()
    await asyncio.gather(starting, return_exceptions=True)
    assert engine._stage
    await engine._stage.send_inputs(here.nodes["here"], spec.inputs)  # wait for the transfer
    assert engine.progress == {}
    await engine.close()


@pytest.mark.parametrize(("kind", "tries"), [(LoginError, 1), (ConnectionLost, ssh.TRANSFER_TRIES)])
async def test_an_input_that_cannot_be_sent_says_why(monkeypatch, kind, tries):
    async def fail(*_, **__):
        raise kind("no key")

    engine = ssh.SshEngine(SimpleNamespace(nodes={"n": Node("n", "n")}, settings=Settings()))
    monkeypatch.setattr(ssh.Stage, "send_inputs", fail)
    monkeypatch.setattr(engine, "capabilities", lambda node: "known")
    request = StartRequest(KEY, Spec("true", inputs=(Input("/a", "a"),)), node="n")
    for _ in range(tries - 1):
        assert not await engine.start([request]) and engine.progress == {KEY: "cannot send the input: no key"}
    assert [report.why for report in await engine.start([request])] == ["cannot send the input: no key"]
    await engine.close()
