"""Use this machine as a node, with a separate home per test, in each supported shell."""

from __future__ import annotations

import asyncio
import os
import subprocess
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from gridtui.jobs.model import AttemptKey, AttemptReport, StartRequest
from gridtui.jobs.runner import VERSION, RunnerClient, build_script
from gridtui.ssh.local import LocalConnection
from tests import leftovers

from .builders import LAUNCHER, QUEUE

SHELLS = {"dash": "dash", "bash": "bash --posix", "busybox": "busybox sh"}


@pytest.fixture(params=list(SHELLS))
def shell(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> str:
    """The shell command. With busybox, all utilities come from busybox too."""
    if request.param == "busybox":
        folder = tmp_path_factory.mktemp("busybox")
        subprocess.run(["busybox", "--install", "-s", str(folder)], check=True)
        monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")
    return SHELLS[request.param]


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The runner's directory, with the script and the probe result already installed."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("GRIDTUI_CLAIMS", str(tmp_path / "claims"))  # other tests are other nodes
    home = tmp_path / "gridtui" / "jobs"
    furnish(home)
    return home


def furnish(home: Path) -> None:
    """Install the script and a probe result."""
    here(home).mkdir(parents=True)
    # Shorten the keeper's check interval and its wait for open output from five seconds to one.
    text = build_script()
    for usual, quick in (
        (b"TICK_SECONDS=5", b"TICK_SECONDS=1"),
        (b"CHECK_INTERVAL=450", b"CHECK_INTERVAL=50"),
        (b"DRAIN_TIMEOUT=500", b"DRAIN_TIMEOUT=100"),
    ):
        assert usual in text
        text = text.replace(usual, quick)
    (home / f"runner-{VERSION}").write_bytes(text)
    (here(home) / f"levels-{VERSION}").write_text("plain\nlimits ulimit\n")


def here(home: Path) -> Path:
    """Return the runtime directory for this host and boot."""
    host = Path("/proc/sys/kernel/hostname").read_text().strip()
    return home / "run" / f"{host}@{Path('/proc/sys/kernel/random/boot_id').read_text().strip()}"


@pytest.fixture
async def connection() -> AsyncIterator[LocalConnection]:
    connection = LocalConnection("here", 10)
    yield connection
    await connection.close()


@pytest.fixture
async def runner(home: Path, connection: LocalConnection, shell: str) -> AsyncIterator[RunnerClient]:
    runner = await RunnerClient.open(connection, "here", queue=QUEUE, shell=shell)
    yield runner
    await runner.close()


@pytest.fixture(autouse=True)
def _swept(tmp_path: Path) -> Iterator[None]:
    yield
    leftovers.kill(tmp_path)


def lives(pid: str) -> bool:
    """Return whether a process exists and is not a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(") ", 1)[1][0] not in "ZX"
    except OSError:
        return False


async def ended(runner: RunnerClient, key: AttemptKey, seconds: float = 30) -> AttemptReport:
    """Wait for an attempt's final event."""
    async with asyncio.timeout(seconds):
        async for report in runner.reports():
            if report.key == key and report.phase.value in ("ended", "lost"):
                return report
    raise AssertionError("closed")


async def run(runner: RunnerClient, request: StartRequest, launcher: str = LAUNCHER, inputs: str = "") -> AttemptReport:
    """Start it and wait for its end."""
    report = await runner.start(request, launcher, inputs)
    return await ended(runner, request.key) if report.phase.value == "running" else report
