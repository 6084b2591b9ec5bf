"""Caching of the sandbox probe."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from gridtui.jobs.runner import VERSION, RunnerClient
from gridtui.ssh.local import LocalConnection

from .conftest import here
from .orders import QUEUE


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
