"""Caching of the sandbox probe."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from gridtui.errors import ShellError
from gridtui.jobs.runner import VERSION, RunnerClient, client
from gridtui.ssh.local import LocalConnection

from .builders import QUEUE
from .conftest import here


@pytest.mark.slow
async def test_sandboxes_are_tried_again_once_programs_were_changed(
    home: Path, connection: LocalConnection, shell: str
) -> None:
    note = here(home) / f"levels-{VERSION}"

    async def levels() -> list[str]:
        runner = await RunnerClient.open(connection, "here", queue=QUEUE, shell=shell)
        await runner.close()
        return runner.greeting.levels.splitlines()

    noted = note.read_text().splitlines()
    assert await levels() == noted, "nothing was installed since"
    os.utime(note, (0, 0))
    found = await levels()
    assert found != noted and "plain" in found
    assert await levels() == found == note.read_text().splitlines()


@pytest.mark.slow
async def test_a_slow_probe_outlives_the_channel(home, connection, tmp_path, monkeypatch):
    """The next channel gets its result."""
    (programs := tmp_path / "bin").mkdir()
    (programs / "bwrap").write_text(
        f"#!/bin/sh\necho >>{tmp_path}/calls; until [ -e {tmp_path}/go ]; do sleep 0.1; done\n"
    )
    (programs / "bwrap").chmod(0o755)
    monkeypatch.setenv("PATH", f"{programs}:{os.environ['PATH']}")
    (here(home) / f"levels-{VERSION}").unlink()
    with monkeypatch.context() as patch:
        patch.setattr(client, "GREETING_TIMEOUT", 1.0)
        for _ in range(2):
            with pytest.raises(ShellError, match="still testing its sandboxes"):
                await RunnerClient.open(connection, "here", queue=QUEUE)
    (tmp_path / "go").touch()
    runner = await RunnerClient.open(connection, "here", queue=QUEUE)
    await runner.close()
    assert "plain" in runner.greeting.levels.splitlines()
    assert (tmp_path / "calls").read_text() == "\n"
    assert not list(home.glob("probe.*"))
