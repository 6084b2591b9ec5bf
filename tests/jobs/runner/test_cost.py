"""Count the processes that a job and a poll start on the node. Each costs a millisecond of CPU."""

from __future__ import annotations

import os
import shutil
from collections import Counter
from pathlib import Path

import pytest

from gridtui.jobs.model import AttemptKey, JobId, Phase
from gridtui.jobs.runner import RunnerClient
from gridtui.ssh.local import LocalConnection

from .builders import QUEUE, build_request
from .conftest import run

PROGRAMS = [
    "awk",
    "base64",
    "cat",
    "chmod",
    "cut",
    "date",
    "dd",
    "df",
    "find",
    "grep",
    "head",
    "id",
    "kill",
    "ln",
    "ls",
    "loginctl",
    "mkdir",
    "mkfifo",
    "mv",
    "nice",
    "od",
    "ps",
    "rm",
    "sed",
    "setsid",
    "sleep",
    "sort",
    "stat",
    "tail",
    "timeout",
    "touch",
    "tr",
    "uname",
    "wc",
]


class Counted:
    """Programs started since the last `take`."""

    def __init__(self, log: Path) -> None:
        self._log = log

    def take(self) -> Counter[str]:
        found = Counter(self._log.read_text().split())
        self._log.write_text("")
        del found["sleep"], found["rm"]  # the pulse's
        return found


@pytest.fixture
def counted(shell: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Counted:
    monkeypatch.setattr("gridtui.jobs.runner.client.HEARTBEAT_INTERVAL", 1000.0)  # beats only when asked for
    folder = tmp_path / "bin"
    log = tmp_path / "log"
    folder.mkdir()
    log.touch()
    for name in PROGRAMS:
        if real := shutil.which(name):
            (folder / name).write_text(f'#!/bin/sh\necho {name} >>{log}\nexec {real} "$@"\n')
            (folder / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")
    return Counted(log)


@pytest.mark.slow
async def test_processes_per_job_and_poll(
    counted: Counted, home: Path, connection: LocalConnection, shell: str
) -> None:
    runner = await RunnerClient.open(connection, "here", queue=QUEUE, shell=shell)
    await run(runner, build_request())
    counted.take()
    for _ in range(20):
        assert (await run(runner, build_request())).exit == 0
    found = counted.take()
    folders = {name: found.pop(name, 0) for name in ("mkdir", "mkfifo")}
    found.pop("wc", 0)  # needed if busybox dd prints no byte count
    # One each for the directory, the output and the test launcher's session.
    assert found == {"mv": 20, "dd": 20, "setsid": 20}
    assert all(count <= 3 for count in folders.values()), folders

    key = AttemptKey(QUEUE, JobId(10**8), 1)
    for number in range(1000):  # ended jobs that are not fetched yet
        old = home / "spool" / str(AttemptKey(QUEUE, JobId(10**8 + number), 1))
        old.mkdir()
        for name, text in {"keeper": "1 1 1 x plain\n", "report": "exit=0 cause=exit took=1\n", "ended": ""}.items():
            (old / name).write_text(text)
    assert [report.phase for report in await runner.poll([key])] == [Phase.ENDED]
    assert (await runner.poll([build_request().key]))[0].phase is Phase.UNKNOWN
    assert counted.take() == {}
    assert len(await runner.poll()) == 1021
    await runner.beat()
    assert counted.take() == {"df": 1}
    await runner.remove([AttemptKey(QUEUE, JobId(10**8 + number), 1) for number in range(1000)])
    assert [report.phase for report in await runner.poll([key])] == [Phase.UNKNOWN]
    await runner.close()
