"""Despite repeated requests and killed processes, a job starts at most once and its reports are accurate."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import signal
import tempfile
import time
from collections import Counter
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from gridtui.errors import SshError
from gridtui.jobs.model import AttemptKey, AttemptReport, Cause, Needs, StartRequest
from gridtui.jobs.model import Phase as Stands
from gridtui.jobs.runner import RunnerClient
from gridtui.ssh.local import LocalConnection
from tests import leftovers
from tests.waiting import async_until

from .builders import LAUNCHER, QUEUE, build_request
from .conftest import SHELLS, ended, furnish, here, lives, run

OTHER = "ffff0000"

actions = st.lists(
    st.one_of(
        st.tuples(st.just("start"), st.integers(0, 3), st.sampled_from([QUEUE, OTHER])),
        st.tuples(st.just("kill"), st.integers(0, 99), st.just("")),
        st.tuples(st.just("wait"), st.integers(0, 200), st.just("")),
        st.tuples(st.just("open"), st.just(0), st.sampled_from([QUEUE, OTHER])),
    ),
    min_size=4,
    max_size=16,
)


class World:
    """A node, four start requests, and two controllers that may be cut off."""

    def __init__(self, folder: Path, shell: str) -> None:
        self.folder = folder
        self.shell = shell
        self.log = folder / "log"
        self.log.touch()
        line = f">>{self.log}"
        self.requests = [
            build_request(f"echo begin $GRIDTUI_NUMBER {line}; sleep 0.15; echo end $GRIDTUI_NUMBER {line}")
            for _ in range(4)
        ]
        self.runners: dict[str, RunnerClient] = {}
        self.opening = asyncio.Lock()
        self.connection = LocalConnection("here", 20)

    async def open(self, queue: str) -> RunnerClient:
        """Reconnect a controller."""
        if old := self.runners.pop(queue, None):
            await old.close()
        for _ in range(5):  # a greeting may be killed, too
            with contextlib.suppress(SshError):
                self.runners[queue] = await RunnerClient.open(self.connection, "here", queue=queue, shell=self.shell)
                return self.runners[queue]
        raise AssertionError("no runner")

    async def renew(self, broken: RunnerClient | None) -> RunnerClient:
        """Reconnect once for all callers with the same broken runner: each new channel closes the previous one."""
        async with self.opening:
            runner = self.runners.get(QUEUE)
            return runner if runner and runner is not broken else await self.open(QUEUE)

    async def start(self, wanted: StartRequest, queue: str) -> AttemptReport | None:
        runner = self.runners.get(queue) or await self.open(queue)
        with contextlib.suppress(SshError):
            return await runner.start(wanted, LAUNCHER)
        await self.open(queue)
        return None

    def kill(self, which: int) -> None:
        """Kill one of the runner's processes."""
        found = []
        for entry in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                words = (entry / "cmdline").read_bytes()
                if os.fsencode(self.folder) in words and b"/runner-" in words:
                    found.append(int(entry.name))
        if found:
            with contextlib.suppress(ProcessLookupError):
                os.kill(sorted(found)[which % len(found)], signal.SIGKILL)

    def lines(self) -> Counter[str]:
        return Counter(self.log.read_text().splitlines())

    async def settle(self, key: AttemptKey) -> AttemptReport:
        """As an engine does: unknown ones are started, others are waited for."""
        wanted = next(one for one in self.requests if one.key == key)
        # If a keeper is killed before it has written its file, the attempt counts as running for over a minute.
        async with asyncio.timeout(150):
            for _ in range(10_000):
                runner = await self.renew(None)
                try:
                    [report] = await runner.poll([key])
                    if report.phase is Stands.UNKNOWN:
                        await runner.start(wanted, LAUNCHER)
                    elif report.phase in (Stands.ENDED, Stands.LOST):
                        return report
                    else:
                        await runner.beat()
                except SshError:
                    await self.renew(runner)
                await asyncio.sleep(0.05)
        raise AssertionError("never")


async def play(folder: Path, shell: str, steps: list[tuple[str, int, str]]) -> None:
    world = World(folder, shell)
    try:
        for verb, number, queue in steps:
            match verb:
                case "start":
                    await world.start(world.requests[number], queue)
                case "kill":
                    await asyncio.to_thread(world.kill, number)
                case "wait":
                    await asyncio.sleep(number / 1000)
                case "open":
                    await world.open(queue)
        reports = await asyncio.gather(*(world.settle(one.key) for one in world.requests))
        await asyncio.sleep(0.4)  # longer than a job: one that goes on although it was called lost would show
        lines = world.lines()
        for report in reports:
            number = report.key.id.number
            begun, done = lines[f"begin {number}"], lines[f"end {number}"]
            assert begun <= 1 and done <= begun, (report, lines)
            if report.phase is Stands.ENDED and report.exit == 0:
                assert (begun, done, report.cause) == (1, 1, Cause.EXIT), (report, lines)
    finally:
        for runner in world.runners.values():
            await runner.close()
        await world.connection.close()


@pytest.mark.slow
@pytest.mark.invariant
@pytest.mark.timeout(300)
@pytest.mark.parametrize("shell", list(SHELLS))
def test_a_job_starts_at_most_once_and_reports_are_accurate(shell: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # A killed listener may leave a channel that is open and mute.
    monkeypatch.setattr("gridtui.jobs.runner.client.REPLY_TIMEOUT", 5.0)

    @settings(
        max_examples=8 if shell == "dash" else 3,  # a second each, and more where a beat has to notice
        deadline=None,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
        database=None,
    )
    @given(steps=actions)
    def once(steps: list[tuple[str, int, str]]) -> None:
        with tempfile.TemporaryDirectory(prefix="gridtui-once-", ignore_cleanup_errors=True) as folder:
            monkeypatch.setenv("XDG_STATE_HOME", folder)
            monkeypatch.setenv("GRIDTUI_CLAIMS", f"{folder}/claims")
            furnish(Path(folder) / "gridtui" / "jobs")
            try:
                asyncio.run(play(Path(folder), SHELLS[shell], steps))
            finally:
                leftovers.kill(Path(folder))

    once()


async def test_many_starts_of_one_request_at_once(
    runner: RunnerClient, connection: LocalConnection, shell: str, home: Path
) -> None:
    other = await RunnerClient.open(connection, "here", queue=OTHER, shell=shell)
    log = home / "log"
    wanted = [build_request(f"echo $GRIDTUI_JOB >>{log}") for _ in range(8)]
    await asyncio.gather(*(one.start(each, LAUNCHER) for each in wanted for one in (runner, other, runner, other)))
    await async_until(lambda: log.exists() and len(log.read_text().splitlines()) >= len(wanted))
    for each in wanted:
        assert (await run(runner, each)).exit == 0
    assert sorted(log.read_text().split()) == sorted(str(each.key.id) for each in wanted)
    await other.close()


@pytest.mark.slow
async def test_an_attempt_is_known_from_its_start_on(runner: RunnerClient) -> None:
    """Otherwise a concurrent poll would report it as lost, and it would run twice."""
    for _ in range(20):
        wanted = build_request("exec sleep 1000")
        _, [report] = await asyncio.gather(runner.start(wanted, LAUNCHER), runner.poll([wanted.key]))
        assert report.phase is Stands.RUNNING


async def keeper(home: Path, wanted: StartRequest) -> int:
    file = home / "spool" / str(wanted.key) / "keeper"
    await async_until(lambda: file.exists() and file.read_text().endswith("\n"))
    return int(file.read_text().split()[0])


async def end(number: int) -> None:
    os.kill(number, signal.SIGKILL)
    await async_until(lambda: not lives(str(number)))


async def test_a_keeper_that_is_killed_is_a_loss_and_takes_the_job_with_it(runner: RunnerClient, home: Path) -> None:
    wanted = build_request("trap '' TERM; echo $$ >self; while :; do sleep 1; done")
    await runner.start(wanted, LAUNCHER)
    own = home / "spool" / str(wanted.key) / "work" / "self"
    await async_until(lambda: own.exists() and own.read_text().strip() != "")
    await end(await keeper(home, wanted))
    assert lives(own.read_text().strip())
    [report] = await runner.poll([wanted.key])
    assert (report.phase, report.why) == (Stands.LOST, "its supervisor process died")
    await async_until(lambda: not lives(own.read_text().strip()))  # SIGKILL takes effect asynchronously
    assert (await runner.start(wanted, LAUNCHER)).phase is Stands.LOST
    await runner.remove([wanted.key])
    await async_until(lambda: not (home / "spool" / str(wanted.key)).exists())


async def test_a_job_reported_as_lost_cannot_start(runner: RunnerClient, home: Path) -> None:
    """The keeper is killed just before its job starts."""
    wanted = build_request("echo began >>../tmp/began")
    report = await run(runner, wanted, inputs=": >pid")
    assert report.cause is Cause.BROKEN and not (home / "spool" / str(wanted.key) / "tmp" / "began").exists()


async def test_a_keeper_that_sleeps_too_long_begins_nothing(runner: RunnerClient, home: Path) -> None:
    """The keeper's file stays empty for over a minute. Once reported as lost, its job must not start."""
    wanted = build_request("echo began >>../tmp/began")
    folder = home / "spool" / str(wanted.key)
    (folder / "work").mkdir(parents=True)
    (folder / "keeper").touch()
    [report] = await runner.poll([wanted.key])
    assert report.phase is Stands.RUNNING and not (folder / "pid").exists()
    os.utime(folder / "keeper", (time.time() - 300, time.time() - 300))
    for _ in range(2):
        [report] = await runner.poll([wanted.key])
        assert (report.phase, report.why) == (Stands.LOST, "its supervisor process died")
    assert (folder / "pid").exists(), "this file prevents the start"


async def test_a_job_that_outlived_its_node_is_lost(runner: RunnerClient, home: Path) -> None:
    """Covers a new boot id and a reused PID."""
    wanted = build_request("exec sleep 1000")
    await runner.start(wanted, LAUNCHER)
    number = await keeper(home, wanted)
    file = home / "spool" / str(wanted.key) / "keeper"
    words = file.read_text().split()
    file.write_text(f"{words[0]} {words[1]} {words[2]} 00000000-0000-0000-0000-000000000000 plain\n")
    [report] = await runner.poll([wanted.key])
    assert (report.phase, report.why) == (Stands.LOST, "the node rebooted")
    file.write_text(f"{words[0]} {int(words[1]) - 1} {words[2]} {words[3]} plain\n")
    [report] = await runner.poll([wanted.key])
    assert (report.phase, report.why) == (Stands.LOST, "its supervisor process died")
    os.kill(number, signal.SIGKILL)


async def test_a_lost_keeper_is_noticed_by_itself(
    home: Path, connection: LocalConnection, shell: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gridtui.jobs.runner.client.HEARTBEAT_INTERVAL", 0.2)
    runner = await RunnerClient.open(connection, "here", queue=QUEUE, shell=shell)
    wanted = build_request("exec sleep 1000")
    await runner.start(wanted, LAUNCHER)
    await end(await keeper(home, wanted))
    async with asyncio.timeout(40):
        async for report in runner.reports():
            assert (report.key, report.phase) == (wanted.key, Stands.LOST)
            break
    await runner.close()


@pytest.mark.slow
async def test_the_pulse_is_started_again(runner: RunnerClient, home: Path) -> None:
    wanted = build_request("exec sleep 1000", needs=Needs(wall=1.5))
    await runner.start(wanted, LAUNCHER)
    pulse = here(home) / "pulse"
    await async_until(lambda: pulse.exists() and pulse.read_text().strip() != "")
    os.kill(int(pulse.read_text().split()[0]), signal.SIGKILL)
    await runner.beat()
    report = await run(runner, wanted)
    assert report.cause is Cause.WALL


@pytest.mark.slow
async def test_stale_channels_are_cleaned_up(
    runner: RunnerClient, home: Path, shell: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The pool is renamed before removal, so a concurrent start never gets a partial directory."""
    await runner.start(build_request("exec sleep 1000"), LAUNCHER)
    main = int((next((here(home) / "ears").iterdir()) / "main").read_text().split()[0])
    os.kill(main, signal.SIGKILL)
    await async_until(lambda: not runner.is_open)
    assert list(here(home).glob("pool.*"))
    removing = tmp_path / "removing"
    tools = tmp_path / "tools"
    tools.mkdir()
    (tools / "rm").write_text(f'#!/bin/sh\necho {here(home)}/pool.* >>{removing}\nexec {shutil.which("rm")} "$@"\n')
    (tools / "rm").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tools}:{os.environ['PATH']}")
    second = LocalConnection("here", 4)
    newer = await RunnerClient.open(second, "here", queue=OTHER, shell=shell)
    assert len(list((here(home) / "ears").iterdir())) == 1 and not list(here(home).glob("pool.*"))
    assert set(removing.read_text().split()) == {f"{here(home)}/pool.*"}
    await newer.close()
    await second.close()


def children(number: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{number}/task/{number}/children").read_text().split()]


@pytest.mark.slow
async def test_both_children_of_the_keeper_are_killed(runner: RunnerClient, home: Path) -> None:
    """The one that waits for the job, and the one that copies its output."""
    wanted = build_request("sleep 1")
    await runner.start(wanted, LAUNCHER)
    number = await keeper(home, wanted)
    pid = home / "spool" / str(wanted.key) / "pid"
    await async_until(lambda: pid.exists() and pid.read_text() != "")
    for child in children(number):
        os.kill(child, signal.SIGKILL)
    assert (await ended(runner, wanted.key)).cause is Cause.BROKEN


@pytest.mark.slow
async def test_a_delayed_keeper_reports_the_real_exit(runner: RunnerClient, home: Path) -> None:
    """Its first check comes after its children have reported the end and exited."""
    wanted = build_request("until [ -e ../tmp/go ]; do sleep 0.1; done; exit 3")
    await runner.start(wanted, LAUNCHER)
    number = await keeper(home, wanted)
    folder = home / "spool" / str(wanted.key)
    await async_until(lambda: (folder / "began").exists())
    tellers = children(number)
    os.kill(number, signal.SIGSTOP)
    await asyncio.sleep(1.5)  # queue a tick before the end
    (folder / "tmp" / "go").touch()
    await async_until(lambda: not any(lives(str(one)) for one in tellers))
    os.kill(number, signal.SIGCONT)
    report = await ended(runner, wanted.key)
    assert (report.exit, report.cause) == (3, Cause.EXIT)
