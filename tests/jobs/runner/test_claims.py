"""Reservations of several queues never exceed a node's capacity, and their holders are reported."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from gridtui.jobs.engines.protocol import Reservation
from gridtui.jobs.model import AttemptKey, AttemptReport, Cause, Needs, Phase, StartRequest
from gridtui.jobs.runner import RunnerClient
from gridtui.ssh.local import LocalConnection
from tests.waiting import async_until

from .builders import LAUNCHER, QUEUE, build_request
from .conftest import ended, run

OTHER = "ffff0000"
GB = 1 << 30
TOTAL = next(
    int(line.split()[1]) << 10 for line in Path("/proc/meminfo").read_text().splitlines() if "MemTotal" in line
)


@pytest.fixture
async def other(
    runner: RunnerClient, connection: LocalConnection, shell: str, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[RunnerClient]:
    """The runner of another user's queue."""
    monkeypatch.setattr("gridtui.jobs.runner.client.getpass.getuser", lambda: "alice")
    other = await RunnerClient.open(connection, "here", queue=OTHER, shell=shell)
    yield other
    await other.close()


def asks(queue: str, command: str = "exec sleep 1000", gpus: tuple[int, ...] = (), **needs: Any) -> StartRequest:
    made = build_request(command, needs=Needs(**{"cpus": 0, **needs}))
    return StartRequest(AttemptKey(queue, made.key.id, 1), made.spec, node="here", gpus=gpus)


async def start(runner: RunnerClient, wanted: StartRequest, slots: float | None = None) -> AttemptReport:
    """Return the report once the job runs or is rejected."""
    await runner.start(wanted, LAUNCHER, slots=slots)
    folder = Path(runner.folder(wanted.key))
    await async_until(lambda: (folder / "began").exists() or (folder / "ended").exists())
    [report] = await runner.poll([wanted.key])
    return report


@pytest.mark.slow
@pytest.mark.parametrize(
    ("held", "asked", "slots", "why"),
    [
        ({"cpus": 3}, {"cpus": 1.5}, 4, "its CPUs are reserved: 3 of 4 by alice"),
        ({"cpus": 0.25}, {"cpus": 0.5}, 0.7, "its CPUs are reserved: 0.25 of 0.7 by alice"),
        ({"memory": TOTAL // 2}, {"memory": TOTAL - GB}, None, "GB by alice"),
        ({"gpus": (0, 2)}, {"gpus": (1, 2)}, None, "its GPU 2 is reserved by alice"),
    ],
)
async def test_resources_reserved_by_another_queue_are_refused(
    runner: RunnerClient,
    other: RunnerClient,
    held: dict[str, Any],
    asked: dict[str, Any],
    slots: float | None,
    why: str,
) -> None:
    first = asks(OTHER, **held)
    assert (await start(other, first, slots)).phase is Phase.RUNNING
    report = await start(runner, asks(QUEUE, **asked), slots)
    assert (report.cause, report.exit) == (Cause.REFUSED, 75) and report.why.endswith(why), report
    small = {name: value * 0 if name != "gpus" else (1,) for name, value in asked.items()}
    assert (await run(runner, asks(QUEUE, "true", **small))).exit == 0
    reported = (await runner.beat()).reserved
    assert reported == (
        Reservation(OTHER, "alice", float(held.get("cpus", 0)), held.get("memory", 0), held.get("gpus", ())),
    )
    await other.terminate([first.key], 0)
    await ended(other, first.key)
    assert (await run(runner, asks(QUEUE, "true", **asked))).exit == 0, "it is free when its end is reported"
    assert (await runner.beat()).reserved == ()


@pytest.mark.slow
async def test_concurrent_starts_fill_the_node_exactly(
    runner: RunnerClient, other: RunnerClient, tmp_path: Path
) -> None:
    """Neither too many, nor too few because both backed off."""
    log = tmp_path / "log"
    command = f"echo x >>{log}; exec sleep 1000"
    wanted = [
        (each, asks(queue, command, cpus=1)) for each, queue in ((runner, QUEUE), (other, OTHER)) for _ in range(5)
    ]
    await asyncio.gather(*(each.start(one, LAUNCHER, slots=3) for each, one in wanted))
    reports: list[AttemptReport] = []
    async with asyncio.timeout(30):
        while sum(report.cause is Cause.REFUSED for report in reports) < 7:
            reports = await runner.poll()
            await asyncio.sleep(0.05)
    await async_until(lambda: len(log.read_text().split()) == 3)
    assert sum(report.phase is Phase.RUNNING for report in reports) == 3


@pytest.mark.slow
async def test_a_claim_ends_with_its_keeper_and_outlives_its_file(
    runner: RunnerClient, home: Path, tmp_path: Path
) -> None:
    """logind removes a user's files at logout (RemoveIPC)."""
    wanted = asks(QUEUE, cpus=1)
    await start(runner, wanted, 1)
    claims = tmp_path / "claims"
    assert claims.stat().st_mode & 0o7777 == 0o1777
    [claim] = claims.iterdir()
    claim.unlink()
    await async_until(claim.exists)
    assert (await start(runner, asks(QUEUE, cpus=1), 1)).cause is Cause.REFUSED
    os.kill(int((home / "spool" / str(wanted.key) / "keeper").read_text().split()[0]), signal.SIGKILL)
    assert (await run(runner, asks(QUEUE, "true", cpus=1))).exit == 0
    await async_until(lambda: not list(claims.iterdir()))  # the pulse removes stale claims


async def test_invalid_claim_names_are_ignored(runner: RunnerClient, tmp_path: Path) -> None:
    claims = tmp_path / "claims"
    claims.mkdir(mode=0o1777)
    pid, born = os.getpid(), Path("/proc/self/stat").read_text().rsplit(") ", 1)[1].split()[19]  # noqa: ASYNC240
    for name in (
        "x",
        f"0,{OTHER}.1.-.1,eve,{pid},{born},09,0,-",
        f"0,{OTHER}.1.-.1,eve,{pid},{born},$(touch x),0,-",
        f"0,{OTHER}.1.-.1,eve,{pid},{born},,0,-",
        f"0,*,*,{pid},{born},0,0,*",
        f"0,{OTHER}.1.-.1,\x1b[2J,{pid},{born},1000000,0,-",
        f"0,{OTHER}.1.-.1,e\nve,{pid},{born},1000000,0,-",
        f"0,{OTHER},eve,{pid},{born},1000000,0,-,1,2",  # expired
        f"0,{OTHER},eve,{pid},{born},1000000,0,-,x,999999999999",
    ):
        (claims / name).touch()
    (claims / f"0,{OTHER}.2.-.1,eve,{pid},{born},1000000,0,-").symlink_to("/dev/null")
    assert (await run(runner, asks(QUEUE, "true", cpus=1))).exit == 0
    assert (await runner.beat()).reserved == ()


async def test_a_job_that_is_refused_leaves_no_claim(runner: RunnerClient, tmp_path: Path) -> None:
    """Where no other job of this login runs, no pulse removes it."""
    claims = tmp_path / "claims"
    claims.mkdir(mode=0o1777)
    pid, born = os.getpid(), Path("/proc/self/stat").read_text().rsplit(") ", 1)[1].split()[19]  # noqa: ASYNC240
    (claims / f"0,{OTHER}.1.-.1,eve,{pid},{born},1000,0,-").touch()
    assert (await start(runner, asks(QUEUE, cpus=1), 1)).cause is Cause.REFUSED
    assert len(list(claims.iterdir())) == 1


async def test_jobs_run_where_nothing_can_be_claimed(runner: RunnerClient, tmp_path: Path) -> None:
    (tmp_path / "claims").touch()
    assert (await run(runner, asks(QUEUE, "true", cpus=1))).exit == 0


def ahead(runner: RunnerClient) -> list[tuple[str, float]]:
    return [(one.queue, one.cpus) for one in runner.greeting.reserved if one.ahead]


@pytest.mark.slow
async def test_an_advance_reservation_blocks_other_queues(
    runner: RunnerClient, other: RunnerClient, tmp_path: Path
) -> None:
    """The other queue fills the node, and would refill it for ever."""
    first = asks(OTHER, cpus=2)
    await start(other, first, 2)
    for cpus in (1, 2, 2):
        await runner.reserve(Reservation("", "", cpus, 4096, (0, 3)))
    assert runner.greeting.reserved == (Reservation(OTHER, "alice", 2),)
    assert len(list((tmp_path / "claims").iterdir())) == 2, "what it had reserved before is gone"
    [reported] = [one for one in (await other.beat()).reserved if one.ahead]
    assert (reported.queue, reported.cpus, reported.memory, reported.gpus) == (QUEUE, 2, 4096, (0, 3))
    await other.terminate([first.key], 0)
    await ended(other, first.key)
    assert (await start(other, asks(OTHER, cpus=1), 2)).why.startswith("its CPUs are reserved: 2 of 2 by ")
    await other.reserve(Reservation("", "", 2))
    assert (ahead(runner), ahead(other)) == ([], [(QUEUE, 2)]), "the oldest reservation wins"
    mine = asks(QUEUE, cpus=2)
    assert (await start(runner, mine, 2)).phase is Phase.RUNNING
    await runner.reserve(Reservation("", ""))
    await other.reserve(Reservation("", "", 2))
    assert (ahead(runner), ahead(other)) == ([(OTHER, 2)], [])
    await runner.terminate([mine.key], 0)
    await ended(runner, mine.key)
    assert (await start(runner, asks(QUEUE, cpus=1), 2)).cause is Cause.REFUSED, "turns"
    await other.close()
    assert (await run(runner, asks(QUEUE, "true", cpus=1))).exit == 0, "it ends with its channel"


@pytest.mark.slow
async def test_an_advance_reservation_applies_immediately(runner: RunnerClient, other: RunnerClient) -> None:
    """Even within the same centisecond."""
    for _ in range(20):
        await runner.reserve(Reservation("", "", 2))
        await other.beat()
        assert ahead(other) == [(QUEUE, 2)]
        await runner.reserve(Reservation("", ""))


async def test_reserve_preserves_the_heartbeat_result(runner: RunnerClient, tmp_path: Path) -> None:
    """Both requests run concurrently."""
    (tmp_path / ".config" / "gridtui").mkdir(parents=True)
    (tmp_path / ".config" / "gridtui" / "no-jobs").touch()
    await asyncio.gather(runner.beat(), runner.reserve(Reservation("", "", 2)))
    assert runner.greeting.closed
