"""The runner on real systemd nodes, over a real sshd.

It runs as root and as a plain user. The tests cover the end of sessions, reboots, full disks and owners.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from gridtui.jobs import sandbox
from gridtui.jobs.model import (
    AttemptKey,
    AttemptReport,
    Cause,
    Idle,
    JobId,
    Needs,
    Phase,
    SandboxLevel,
    Spec,
    StartRequest,
)
from gridtui.jobs.runner import RunnerClient
from gridtui.model import Node
from gridtui.settings import SshSettings
from gridtui.ssh import Pool, quote
from tests.waiting import async_until

from .lab import Lab

pytestmark = pytest.mark.timeout(240)

QUEUE = "1ab00001"
NODE = "node1"
SHELLS = {"root": "/bin/sh", "grid": "busybox sh"}
numbers = itertools.count(1)


def build_request(command: str, **values: object) -> StartRequest:
    spec = Spec(command, needs=Needs(cpus=0), **values)  # type: ignore[arg-type]
    return StartRequest(AttemptKey(QUEUE, JobId(next(numbers)), 1), spec, node=NODE)


def home(user: str) -> str:
    return f"{'/root' if user == 'root' else '/home/grid'}/.local/state/gridtui/jobs"


@asynccontextmanager
async def open_runner(lab: Lab, user: str, *, shell: str = "/bin/sh", name: str = NODE) -> AsyncIterator[RunnerClient]:
    """Open a runner on a new connection."""
    node = Node(name, lab.node(name).address, user=user, identity=str(lab.key))
    async with Pool(SshSettings(config="none", known_hosts=str(lab.known_hosts), keepalive=1)) as pool:
        runner = await RunnerClient.open(await pool.connect(node), name, queue=QUEUE, shell=shell)
        try:
            yield runner
        finally:
            await runner.close()


async def start(runner: RunnerClient, wanted: StartRequest) -> AttemptReport:
    return await runner.start(wanted, sandbox.build_launcher(wanted, wanted.level))


async def ended(runner: RunnerClient, key: AttemptKey, seconds: float = 60) -> AttemptReport:
    async with asyncio.timeout(seconds):
        async for report in runner.reports():
            if report.key == key and report.phase in (Phase.ENDED, Phase.LOST):
                return report
    raise AssertionError("closed")


def sh(lab: Lab, command: str, name: str = NODE) -> str:
    return lab.run(name, ["sh", "-c", command], check=False).stdout.strip()


def is_sleeping(lab: Lab, mark: str) -> bool:
    """Return whether `sleep MARK` is running."""
    return bool(sh(lab, f"pgrep -fx 'sleep {mark}'"))


@pytest.fixture(autouse=True)
def _clean(lab: Lab) -> Iterator[None]:
    clean(lab)
    yield
    clean(lab)


def clean(lab: Lab) -> None:
    sh(lab, "pkill -9 -f '[r]unner-'; pkill -9 -x sleep; umount -l /home/grid/.local/state/gridtui")
    sh(lab, "rm -rf /root/.local/state/gridtui /home/grid/.local/state/gridtui")


@pytest.mark.parametrize("user", ["root", "grid"])
async def test_a_job_outlives_the_session_the_server_and_the_controller(lab: Lab, user: str) -> None:
    mark = "4711.5" if user == "root" else "4712.5"
    wanted = build_request(f'echo "I am $(id -un) on $GRIDTUI_NODE"; sleep {mark}; echo "slept: $?"; exit 4')
    async with open_runner(lab, user, shell=SHELLS[user]) as runner:
        assert runner.greeting.home == home(user) and "plain\n" in runner.greeting.levels
        assert runner.greeting.free and not runner.greeting.closed and not runner.greeting.session_bound
        assert (await start(runner, wanted)).phase is Phase.RUNNING
        await async_until(lambda: asyncio.to_thread(is_sleeping, lab, mark), timeout=60)
        assert await runner.read(wanted.key, 0, 100) == f"I am {user} on node1\n".encode()
    assert is_sleeping(lab, mark)
    sh(lab, "systemctl restart ssh")
    assert is_sleeping(lab, mark)
    async with open_runner(lab, user, shell=SHELLS[user]) as runner:
        [report] = await runner.poll()
        assert (report.key, report.phase) == (wanted.key, Phase.RUNNING)
        assert (await start(runner, wanted)).phase is Phase.RUNNING
        assert sh(lab, f"pgrep -fxc 'sleep {mark}'") == "1"
        sh(lab, f"pkill -fx 'sleep {mark}'")
        report = await ended(runner, wanted.key)
        assert (report.exit, report.cause) == (4, Cause.EXIT)
        assert report.tail.startswith(f"I am {user} on node1\n".encode()) and report.tail.endswith(b"slept: 143\n")
        await runner.remove([wanted.key])
        await async_until(lambda: asyncio.to_thread(lambda: sh(lab, f"ls {home(user)}/spool") == ""), timeout=60)
    if user == "root":  # no process remains: the pulse exits after ten seconds
        await async_until(lambda: asyncio.to_thread(lambda: sh(lab, "pgrep -f '[r]unner-'") == ""), timeout=60)


@pytest.mark.parametrize("user", ["root", "grid"])
async def test_new_files_are_distinguished_from_inputs(lab: Lab, user: str) -> None:
    """At every level, because some chown the inputs just before the job starts."""
    async with open_runner(lab, user, shell=SHELLS[user]) as runner:
        inputs = "mkdir work/in && echo 1 >work/in/a && echo 2 >work/in/b"
        levels = sandbox.parse_capabilities(runner.greeting.levels).levels - {SandboxLevel.CONTAINER}
        for level in sorted(levels):
            for command, names in (("cat in/*", ()), ("echo 3 >>in/b; echo 4 >new", ("in/b", "new"))):
                wanted = replace(build_request(command), level=level)
                await runner.start(wanted, sandbox.build_launcher(wanted, level), inputs)
                report = await ended(runner, wanted.key)
                _, left = await runner.list_files(wanted.key)
                assert (report.exit, report.files, tuple(sorted(left.names))) == (0, len(names), names), (level, report)
                await runner.remove([wanted.key])


@pytest.mark.invariant
async def test_pause_reboot_and_power_cut(lab: Lab) -> None:
    one = build_request("sleep 2; echo on")
    two = build_request("exec sleep 4713.5")
    three = build_request("exec sleep 4714.5")
    async with open_runner(lab, "root") as runner:
        await start(runner, one)
        await asyncio.to_thread(lab.pause, NODE)
        await asyncio.sleep(3)
        await asyncio.to_thread(lab.unpause, NODE)
    async with open_runner(lab, "root") as runner:
        [report] = [report for report in await runner.poll([one.key]) if report.phase is Phase.ENDED] or [
            await ended(runner, one.key)
        ]
        assert (report.exit, report.tail) == (0, b"on\n")
        await start(runner, two)
        levels = sandbox.parse_capabilities(runner.greeting.levels).levels
        others = [
            replace(build_request("sleep 60; echo end"), level=level)
            for level in (SandboxLevel.BWRAP, SandboxLevel.SYSTEMD)
            if level in levels
        ]
        polite = build_request("trap 'exit 0' TERM; sleep 60 & wait")
        for each in (*others, polite):
            await start(runner, each)
        await async_until(lambda: asyncio.to_thread(is_sleeping, lab, "4713.5"), timeout=60)
        keys = [two.key, polite.key, *(each.key for each in others)]
    await asyncio.to_thread(lab.restart, NODE)
    async with open_runner(lab, "root") as runner:
        # Exit statuses during a shutdown mean nothing, so the jobs must be evicted or lost.
        for report in await runner.poll(keys):
            assert report.phase is Phase.LOST or report.cause is Cause.EVICTED, report
        assert (await start(runner, two)).phase in (Phase.LOST, Phase.ENDED)
        await start(runner, three)
        await async_until(lambda: asyncio.to_thread(is_sleeping, lab, "4714.5"), timeout=60)
        await asyncio.to_thread(lab.stop, NODE)
    await asyncio.to_thread(lab.start, NODE)
    async with open_runner(lab, "root") as runner:
        assert [report.phase for report in await runner.poll([three.key])] == [Phase.LOST]
        await runner.remove([*keys, three.key, one.key])
        await async_until(lambda: asyncio.to_thread(lambda: sh(lab, f"ls {home('root')}/spool") == ""), timeout=60)


async def test_a_full_disk(lab: Lab) -> None:
    """A job that fills the disk is reported. Further jobs are rejected until there is space."""
    folder = "/home/grid/.local/state/gridtui"
    sh(
        lab,
        f"install -d -o grid -g grid /home/grid/.local /home/grid/.local/state {folder} && "
        f"mount -t tmpfs -o size=2m,uid=$(id -u grid),mode=700 none {folder}",
    )
    async with open_runner(lab, "grid") as runner:
        loud = build_request("head -c 3000000 /dev/zero; echo survived >&2; exit 0")
        await start(runner, loud)
        report = await ended(runner, loud.key)
        assert (report.phase, report.cause, report.why) == (Phase.ENDED, Cause.DISK, "no space left for its output")
        assert report.output < 3_000_000 + 100 and await runner.read(loud.key, 0, 10) == bytes(10)
        for _ in range(2):
            report = await start(runner, build_request("true"))
            report = report if report.phase is Phase.ENDED else await ended(runner, report.key)
            assert report.cause is Cause.REFUSED and "space" in report.why, report
        await runner.remove([loud.key])
        await async_until(lambda: asyncio.to_thread(lambda: sh(lab, f"ls {folder}/jobs/spool") == ""), timeout=60)
        filler = build_request("head -c 3000000 /dev/zero >fill 2>/dev/null; status=$?; rm fill; echo status $status")
        await start(runner, filler)
        report = await ended(runner, filler.key)
        assert (report.cause, report.exit) == (Cause.EXIT, 0) and report.tail.endswith(b"status 1\n")


async def test_an_owner_who_comes_back(lab: Lab) -> None:
    """Typing at a terminal freezes the job, leaving resumes it, and opting out evicts it."""
    idle = Idle(after=5, load=1000, battery=True, freeze=0, evict=600, grace=1)
    wanted = build_request("while :; do date +%s >beat; sleep 0.2; done", idle=idle)
    async with open_runner(lab, "grid") as runner, asyncio.timeout(150):
        while (first := await start(runner, wanted)).phase is not Phase.RUNNING:
            assert first.why == "a user is active"
            await asyncio.sleep(1)
        events = runner.reports()
        words = [
            "ssh",
            "-tt",
            "-F",
            str(lab.ssh_config),
            "node2" if NODE == "node2" else NODE,
            "stty -echo; exec cat >/dev/null",
        ]
        person = await asyncio.create_subprocess_exec(*words, stdin=-1, stdout=-3, stderr=-3)
        assert person.stdin is not None
        try:
            typing = asyncio.create_task(typed(person.stdin))
            assert (await anext(events)).phase is Phase.FROZEN
            typing.cancel()
        finally:
            person.kill()
            await person.wait()
        assert (await anext(events)).phase is Phase.RUNNING
        sh(lab, "mkdir -p /etc/gridtui && echo exams >/etc/gridtui/no-idle-jobs")
        try:
            report = await anext(events)
            assert (report.phase, report.cause) == (Phase.ENDED, Cause.EVICTED) and "exams" in report.why
            assert "exams" in (await runner.beat()).idle_closed
        finally:
            sh(lab, "rm -rf /etc/gridtui")


async def typed(stdin: asyncio.StreamWriter) -> None:
    for _ in itertools.count():
        stdin.write(b"x\n")
        await asyncio.sleep(1)


async def test_logind_kills_user_processes(lab: Lab) -> None:
    """With KillUserProcesses, a job survives in a user scope. Without one, the greeting warns."""
    sh(
        lab,
        "DEBIAN_FRONTEND=noninteractive apt-get -q -y --no-install-recommends install dbus-user-session libpam-systemd",
        "node2",
    )
    sh(
        lab,
        "mkdir -p /etc/systemd/logind.conf.d; printf '[Login]\\nKillUserProcesses=yes\\n' "
        ">/etc/systemd/logind.conf.d/kill.conf; systemctl restart systemd-logind",
        "node2",
    )
    try:
        async with open_runner(lab, "grid", name="node2") as runner:
            assert runner.greeting.session_bound.endswith("(KillUserProcesses); fix: loginctl enable-linger grid")
        sh(lab, "loginctl enable-linger grid; systemctl start user@$(id -u grid)", "node2")
        wanted = build_request("sleep 4715.5; exit 3")
        async with open_runner(lab, "grid", name="node2") as runner:
            assert runner.greeting.session_bound == ""
            await start(runner, wanted)
            await async_until(
                lambda: asyncio.to_thread(lambda: sh(lab, "pgrep -fx 'sleep 4715.5'", "node2") != ""), timeout=60
            )
        await async_until(
            lambda: asyncio.to_thread(lambda: "grid" not in sh(lab, "loginctl list-sessions --no-legend", "node2")),
            timeout=60,
        )
        assert sh(lab, "pgrep -fx 'sleep 4715.5'", "node2")
        async with open_runner(lab, "grid", name="node2") as runner:
            assert [report.phase for report in await runner.poll([wanted.key])] == [Phase.RUNNING]
            sh(lab, "pkill -fx 'sleep 4715.5'", "node2")
            assert (await ended(runner, wanted.key)).exit == 3
    finally:
        sh(
            lab,
            "loginctl disable-linger grid; rm -r /etc/systemd/logind.conf.d; systemctl restart systemd-logind; "
            f"{quote('rm')} -rf /home/grid/.local/state/gridtui",
            "node2",
        )
        sh(lab, "DEBIAN_FRONTEND=noninteractive apt-get -q -y purge dbus-user-session libpam-systemd", "node2")
