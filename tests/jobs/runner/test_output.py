"""Short logs are stored completely; of long logs, only the start and the end."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from pathlib import Path

import pytest

from gridtui.jobs.model import Cause, Phase
from gridtui.jobs.runner import RunnerClient
from tests.waiting import async_until

from .builders import LAUNCHER, build_request
from .conftest import ended, run

pytestmark = pytest.mark.slow

LIMIT = 1 << 20


def size(folder: Path) -> int:
    return sum(file.stat().st_size for file in folder.iterdir() if file.name.startswith(("out", "end")))


async def test_short_output_is_stored_exactly(runner: RunnerClient, home: Path) -> None:
    """Binary data is unchanged."""
    report = await run(runner, build_request("printf 'a\\000\\377\\033[31m\\r\\n\\n'; printf x >&2"))
    assert report.tail == b"a\0\xff\x1b[31m\r\n\nx" and report.output == len(report.tail)
    assert await runner.read(report.key, 2, 3) == report.tail[2:5]
    assert await runner.read(report.key, -4, 2) == report.tail[-4:-2]
    assert await runner.read(report.key, 100, 10) == b""


async def test_longer_output_can_be_read_in_pieces(runner: RunnerClient) -> None:
    report = await run(runner, build_request("i=0; while [ $i -lt 9000 ]; do echo line $i; i=$((i+1)); done"))
    expected = "".join(f"line {i}\n" for i in range(9000)).encode()
    assert report.output == len(expected) and report.tail == b""
    found = b""
    while piece := await runner.read(report.key, len(found), 50_000):
        found += piece
    assert found == expected


async def test_long_output_retains_its_start_and_end(runner: RunnerClient, home: Path) -> None:
    lines = 700_000
    report = await run(runner, build_request(f"seq {lines}; echo the end", output_limit=LIMIT))
    expected = "".join(f"{i}\n" for i in range(1, lines + 1)).encode() + b"the end\n"
    assert report.output == len(expected)
    out = (home / "spool" / str(report.key) / "out").read_bytes()
    head, mark, tail = out.partition(b"\n[gridtui: ")
    left, _, tail = tail.partition(b" bytes omitted]\n")
    assert mark and len(head) + len(tail) == LIMIT
    assert expected.startswith(head) and expected.endswith(tail) and len(tail) == LIMIT // 16
    assert int(left) + LIMIT == len(expected)


@pytest.mark.invariant
async def test_output_just_over_the_limit_loses_nothing(runner: RunnerClient, home: Path) -> None:
    for more in (-1, 0, 1, LIMIT // 16 - 1):
        count = LIMIT - LIMIT // 16 + more
        report = await run(runner, build_request(f"head -c {count} /dev/zero; printf end", output_limit=LIMIT))
        out = (home / "spool" / str(report.key) / "out").read_bytes()
        assert report.output == count + 3
        if count + 3 <= LIMIT:
            assert out == bytes(count) + b"end"
        else:
            assert out.endswith(b"end") and b"omitted" in out


async def test_a_job_that_writes_without_end_is_slowed_and_costs_little_disk(runner: RunnerClient, home: Path) -> None:
    wanted = build_request("yes", output_limit=LIMIT)
    await runner.start(wanted, LAUNCHER)
    folder = home / "spool" / str(wanted.key)
    await async_until(lambda: (folder / "end.1").exists())
    largest = 0
    for _ in range(40):
        largest = max(largest, size(folder))
        await asyncio.sleep(0.05)
    await runner.terminate([wanted.key], 0)
    report = await ended(runner, wanted.key)
    assert report.cause is Cause.CANCELLED
    assert largest <= LIMIT + 4 * (256 << 10) and size(folder) < LIMIT + 200
    # two seconds of `yes` are gigabytes: at most a MiB each quarter of a second was taken of them
    assert report.output < 64 << 20 and report.elapsed is not None


@pytest.mark.parametrize("child", ["sleep 30", "sh -c 'while :; do echo more; sleep 0.01; done'", "yes"])
async def test_a_job_whose_child_keeps_the_output_open_ends(runner: RunnerClient, child: str) -> None:
    """An escaped process may hold or fill the pipe forever. The job still ends with its complete output."""
    escaped = LAUNCHER.replace("sweep() { signal KILL; }", "sweep() { :; }")
    report = await run(runner, build_request(f"setsid {child} & echo started", output_limit=LIMIT), escaped)
    assert (report.phase, report.exit) == (Phase.ENDED, 0)
    assert b"started\n" in await runner.read(report.key, 0, 1 << 18)
    assert report.output >= 8 and (child != "sleep 30" or report.tail == b"started\n")


async def test_output_is_whole_however_long_the_node_is_busy(runner: RunnerClient, home: Path) -> None:
    """The copier is stopped for longer than the timeout for escaped processes."""
    wanted = build_request("echo one; until [ -e ../tmp/go ]; do sleep 0.1; done; echo two")
    await runner.start(wanted, LAUNCHER)
    folder = home / "spool" / str(wanted.key)
    await async_until(lambda: (folder / "out").exists() and (folder / "out").stat().st_size > 0)
    copier = await find_waiting_copier(folder / "out")
    os.kill(copier, signal.SIGSTOP)
    (folder / "tmp" / "go").touch()
    await asyncio.sleep(4)
    assert not (folder / "ended").exists()
    os.kill(copier, signal.SIGCONT)
    assert (await ended(runner, wanted.key)).tail == b"one\ntwo\n"


async def test_a_job_may_close_its_output_and_go_on(runner: RunnerClient) -> None:
    report = await run(runner, build_request("echo first; exec >/dev/null 2>&1; sleep 1; exit 6"))
    assert (report.exit, report.cause, report.tail) == (6, Cause.EXIT, b"first\n")


async def test_live_output(runner: RunnerClient, home: Path) -> None:
    wanted = build_request("echo one; until [ -e ../tmp/go ]; do sleep 0.1; done; echo two")
    await runner.start(wanted, LAUNCHER)
    folder = home / "spool" / str(wanted.key)
    await async_until(lambda: (folder / "out").exists() and (folder / "out").stat().st_size > 0)
    assert await runner.read(wanted.key, 0, 100) == b"one\n"
    (folder / "tmp" / "go").touch()
    assert (await ended(runner, wanted.key)).tail == b"one\ntwo\n"


def copiers(out: Path) -> list[int]:
    """The dd(1)s that write there."""
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if (entry / "comm").read_text() == "dd\n" and (entry / "fd" / "1").resolve() == out:
                found.append(int(entry.name))
    return found


async def find_waiting_copier(out: Path) -> int:
    """The Rust dd is started anew after each write, so wait for one that stays."""

    async def find_lasting() -> set[int]:
        before = set(copiers(out))
        await asyncio.sleep(0.3)
        return before.intersection(copiers(out))

    [copier] = await async_until(find_lasting)
    return copier


async def test_output_survives_a_killed_copier(runner: RunnerClient, home: Path) -> None:
    """The OOM killer can do this. It must not be reported as a full disk."""
    wanted = build_request("echo one; until [ -e ../tmp/go ]; do sleep 0.1; done; echo two")
    await runner.start(wanted, LAUNCHER)
    out = home / "spool" / str(wanted.key) / "out"
    await async_until(lambda: out.exists() and out.stat().st_size > 0)
    copier = await find_waiting_copier(out)
    os.kill(copier, signal.SIGKILL)
    (out.parent / "tmp" / "go").touch()
    report = await ended(runner, wanted.key)
    assert (report.exit, report.cause, report.tail) == (0, Cause.EXIT, b"one\ntwo\n")
