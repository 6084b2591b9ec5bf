"""Log files and containers through a real sshd, and the journals of simulated nodes."""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from gridtui import sim
from gridtui.fleet import Fleet
from gridtui.ops.logs import LogQuery, files, readers, stream
from gridtui.settings import GuardSettings, PostureSettings, Settings

from ..ssh.fixtures import MakeSshd
from ..ssh.log_follower import LogCollector, follow
from ..ssh.openssh import Sshd

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ssh_user")]


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("DELAY", "FILE_INTERVAL", "_TICK"):
        monkeypatch.setattr(stream, name, 0.02)
    monkeypatch.setattr(readers, "RETRY", 0.05)


def make_fleet(folder: Path, *servers: Sshd) -> Fleet:
    inventory = folder / "inventory.ini"
    inventory.write_text(
        "".join(
            f"n{at} ansible_host={one.address} ansible_port={one.port} ansible_user={one.user}"
            f" ansible_ssh_private_key_file={one.identity}\n"
            for at, one in enumerate(servers)
        )
    )
    ssh = servers[0].settings(backoff=0.05, login_timeout=600)
    return Fleet.open(
        [inventory], Settings(ssh=ssh, guard=GuardSettings(read_only=True), posture=PostureSettings(sudo=False))
    )


@pytest.fixture
def fleet(shared: Sshd, tmp_path: Path) -> Fleet:
    return make_fleet(tmp_path, shared)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    append(tmp_path / "app.log", "one\n")
    return tmp_path / "app.log"


def append(path: Path, text: str) -> None:
    with path.open("a") as file:
        file.write(text)


@pytest.mark.parametrize("shell", ["sh", "bash", "busybox sh"])
async def test_files_are_merged_with_their_continuation_lines(
    fleet: Fleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shell: str
) -> None:
    monkeypatch.setattr("gridtui.ops.logs.shell.COMMAND", f"env TZ=JST-9 {shell} -s")
    append(tmp_path / "it's $(x) [1].log", "2024-01-01 09:00:01 a\nTraceback b\n  c\n2024-01-01 09:00:03 e")
    append(tmp_path / "-ü.log", "2024-01-01T00:00:02Z d\r\n")
    append(tmp_path / "empty.log", "")
    log = await LogCollector().read(fleet, files=f"{tmp_path}/*.log")
    assert ([text[-1] for text in log.texts], log.messages) == (list("abcde"), [])
    log = await LogCollector().read(fleet, files=f"{tmp_path}/it's $(x) [1].log", lines=2)
    assert [text[-1] for text in log.texts] == ["c", "e"]


async def test_since_goes_back_as_far_as_the_memory_allows(
    fleet: Fleet, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    texts = [f"{1_700_000_000 + at} x" for at in range(3000)]
    append(path, "\n".join(texts))
    log = await LogCollector().read(fleet, files=str(path), since=1_700_000_500)
    assert (log.texts, log.messages) == (texts[500:], [])
    monkeypatch.setattr(stream, "BACKLOG_MEMORY", 8000)
    log = await LogCollector().read(fleet, files=str(path), since=1_700_000_500)
    assert log.texts == texts[-len(log.texts) :]
    assert log.messages == [f"{path}: limit reached; older lines are not shown"]


def stamp(minutes: int, hours: float = 0) -> str:
    return time.strftime("%F %T", time.gmtime(time.time() - 60 * minutes + 3600 * hours))


@pytest.mark.parametrize(
    ("zone", "rows", "shown", "note"),
    [
        ("CET-1", [(50, 1), (1, 1)], 1, ""),
        ("CET-1", [(50, 0), (1, 0)], 1, "fit UTC, not the node's zone"),
        ("PST8", [(50, 0), (1, 0)], 1, "fit UTC, not the node's zone"),
        ("UTC", [(50, 5.5), (1, 5.5)], 1, "fit UTC+05:30"),
        ("UTC", [(50, -7), (1, -7)], 1, "fit UTC-07:00"),
        ("UTC", [(50, 0), (9, 0), (8, -2), (0, 0)], 3, ""),
        ("UTC", [(50, 0), "another format"], 0, "but its last timestamp is 50 min old"),
        ("UTC", ["no", "times"], 2, "no timestamps found"),
        ("UTC", [(1, 0)], 1, "not read: app.log.2.gz"),
    ],
)
async def test_a_period_has_its_lines_or_a_note(fleet, path, monkeypatch, zone, rows, shown, note):
    monkeypatch.setattr("gridtui.ops.logs.shell.COMMAND", f"env TZ={zone} sh -s")
    texts = [row if isinstance(row, str) else stamp(*row) for row in rows]
    path.write_text("\n".join(texts) + "\n")
    for name in ("app.log.2.gz", "app.log.3.gz") if "not read" in note else ():
        append(path.with_name(name), "x")
        os.utime(path.with_name(name), (0, 0) if "3" in name else None)
    log = await LogCollector().read(fleet, files=str(path), since=time.time() - 1800)
    assert log.texts == texts[len(texts) - shown :]
    assert [note in message for message in log.messages] == [True] * bool(note), log.messages


async def test_a_period_follows_a_wrong_clock(fleet, path, monkeypatch):
    path.write_text(f"{stamp(50)}Z\n{stamp(1)}Z\n")
    now = time.time() + 7200
    monkeypatch.setattr("gridtui.ops.logs.shell.time", type("Clock", (), {"time": lambda: now}))
    log = await LogCollector().read(fleet, files=str(path), since=now - 1800)
    assert len(log.texts) == 1
    assert log.messages[0].startswith("the node's clock is 2 h behind")


async def test_unreadable_files_are_named(fleet: Fleet, path: Path, tmp_path: Path) -> None:
    append(tmp_path / "wtmp", "a\0\0")
    log = await LogCollector().read(fleet, files=[str(path), f"{tmp_path}/no*", str(tmp_path), f"{tmp_path}/wtmp"])
    assert log.texts == ["one"]
    assert [text.replace(str(tmp_path), "T") for text in log.messages] == [
        "no such file: T/no*; not a plain text file: T; not a plain text file: T/wtmp"
    ]


async def test_a_name_that_is_not_utf8_is_read(fleet: Fleet, tmp_path: Path) -> None:
    append(tmp_path / os.fsdecode(b"caf\351.txt"), "latin\n")
    assert (await LogCollector().read(fleet, files=[f"{tmp_path}/caf*"])).texts == ["latin"]


def copy_and_truncate(path: Path, copy: Path) -> None:
    shutil.copy(path, copy)
    path.write_text("")


@pytest.mark.invariant
@pytest.mark.parametrize("glob", ["", "*"])
@pytest.mark.parametrize("rotate", [Path.rename, copy_and_truncate])
async def test_a_rotation_during_an_outage_loses_and_repeats_nothing(
    make_sshd: MakeSshd, path: Path, rotate: Callable[[Path, Path], object], glob: str
) -> None:
    sshd = make_sshd()
    append(path, "tw")
    many = [f"line {at:099}" for at in range(3000)]
    async with follow(make_fleet(path.parent, sshd), files=f"{path}{glob}") as log:
        sshd.stop()
        append(path, "\n".join(["o", *many, ""]))
        rotate(path, old := path.with_name("app.log.1"))
        append(path, "longer than the old offset\n")
        sshd.start()
        await log.wait_for("longer than the old offset")
        append(old, "late\n")
        await log.wait_for("late")
    assert log.texts == ["one", "two", *many, "longer than the old offset", "late"]
    assert {notice.kind for notice in log.notices} == {"ready", "unreachable"}


async def test_repeated_rotations_while_following(fleet: Fleet, path: Path) -> None:
    async with follow(fleet, files=str(path), lines=0) as log:
        for turn in range(6):
            append(path, f"{2 * turn}\n")
            os.rename(path, f"{path}.1")
            append(path, f"{2 * turn + 1}\n")
            await log.wait_for(str(2 * turn + 1))
    assert log.texts == [str(number) for number in range(12)]


async def test_a_skipped_rotation_is_named(make_sshd: MakeSshd, path: Path) -> None:
    async with follow(make_fleet(path.parent, sshd := make_sshd()), files=str(path)) as log:
        sshd.stop()
        os.utime(path, (1, 1))
        os.rename(path, f"{path}.2")
        append(Path(f"{path}.1"), "two\n")
        append(path, "three\n")
        sshd.start()
        await log.wait_for("three")
    assert f"{path} was rotated several times; {path}.1 was not read" in log.messages


async def test_a_file_that_appears_and_is_truncated(fleet: Fleet, tmp_path: Path) -> None:
    async with follow(fleet, files=f"{tmp_path}/*.log") as log:
        append(path := tmp_path / "new.log", "first\n")
        await log.wait_for("first")
        copy_and_truncate(path, tmp_path / "elsewhere")
        append(path, "second\n")
        await log.wait_for("second")
    assert log.texts == ["first", "second"]
    assert log.messages == [f"no such file: {tmp_path}/*.log", f"{path} was truncated or removed; lines may be missing"]


async def test_every_line_of_a_flood_is_shown_or_counted(
    make_sshd: MakeSshd, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files, "MAX_LAG", 200_000)
    async with follow(make_fleet(path.parent, make_sshd()), files=str(path), lines=0) as log:
        append(path, f"{'x' * 99}\n" * 20_000 + "end\n")
        await log.wait_for("end")
    assert 0 < sum(notice.dropped for notice in log.notices) == 20_001 - len(log.texts)
    assert set(log.texts) == {"x" * 99, "end"}


async def test_a_frozen_node_does_not_hold_back_the_others(
    shared: Sshd, make_sshd: MakeSshd, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "PATIENCE", 0.1)
    (frozen := make_sshd()).freeze()
    async with follow(make_fleet(path.parent, shared, frozen), files=str(path)) as log:
        await log.wait_for("one")
        assert [notice.node for notice in log.notices] == ["n0"]
    frozen.thaw()


ENGINE = """#!/bin/sh
case $* in
ps*) printf 'abcdef\\tweb-1\\timage\\tUp\\n' ;;
container*web-1) echo true ;;
container*) echo 'Error: No such container' >&2; exit 1 ;;
*--follow*) exec tail -n +1 -f LOG >&2 ;;
*) cat LOG ;;
esac
"""
STOPPED_DOCKER = """#!/bin/sh
echo 'Cannot connect to the Docker daemon at unix:///var/run/docker.sock. Is the docker daemon running?' >&2
exit 1
"""
EMPTY_PODMAN = """#!/bin/sh
[ "$1" = ps ] && exit
echo 'Error: no such container web-1' >&2
exit 125
"""


async def test_containers_continue_and_leave_no_process(make_sshd: MakeSshd, tmp_path: Path) -> None:
    path = tmp_path / "container.log"
    line = "2024-01-01T00:00:00.123456789Z same\n"
    for engine in ("docker", "podman"):
        append(tmp_path / engine, ENGINE.replace("LOG", str(path)))
        (tmp_path / engine).chmod(0o755)
    append(path, line * 2)
    sshd = make_sshd(options=[f"SetEnv PATH={tmp_path}:/usr/bin:/bin"])
    fleet = make_fleet(tmp_path, sshd)
    async with fleet.hold_connections():
        async with follow(fleet, containers="web-*") as log:
            await log.wait_for("same")
            sshd.stop()
            append(path, f"{line}2024-01-01T02:00:00+01:00 end\n")
            sshd.start()
            await log.wait_for("end")
            assert count_processes(path)
        assert log.texts == ["same", "same", "same", "end"]
        await log.until(lambda: not count_processes(path))
        assert (await LogCollector().read(fleet, containers="db")).messages == ["unknown container db"]


@pytest.mark.parametrize("name", ["web-1", "web-*"])
@pytest.mark.parametrize("engines", [["docker"], ["docker", "podman"]], ids=" ".join)
async def test_following_waits_for_a_stopped_docker(
    make_sshd: MakeSshd, tmp_path: Path, engines: list[str], name: str
) -> None:
    append(tmp_path / "container.log", "2024-01-01T00:00:00.123456789Z back\n")
    scripts = {"docker": STOPPED_DOCKER, "podman": EMPTY_PODMAN}
    for engine in engines:
        append(tmp_path / engine, scripts[engine])
        (tmp_path / engine).chmod(0o755)
    fleet = make_fleet(tmp_path, make_sshd(options=[f"SetEnv PATH={tmp_path}:/usr/bin:/bin"]))
    async with fleet.hold_connections():
        assert (await LogCollector().read(fleet, containers=name)).messages == ["docker: the daemon is not running"]
        async with follow(fleet, containers=name) as log:
            assert log.messages == ["docker: the daemon is not running"]
            append(tmp_path / "started", ENGINE.replace("LOG", str(tmp_path / "container.log")))
            (tmp_path / "started").chmod(0o755)
            (tmp_path / "started").rename(tmp_path / "docker")
            await log.wait_for("back")
            assert {notice.source: notice.text for notice in log.notices}[f"container {name}"] == ""


def count_processes(path: Path) -> int:
    return int(subprocess.run(["pgrep", "-cf", str(path)], capture_output=True, check=False).stdout)


async def test_simulated_nodes(tmp_path: Path) -> None:
    async with sim.serve(6, tmp_path / "sim", calm=True) as simulation:
        fleet = Fleet.open([simulation.folder.inventory], Settings())
        lines = [line async for batch in fleet.logs(LogQuery("ssh", lines=3)) for line in batch]
        assert sorted((line.node, line.source) for line in lines) == sorted(
            (name, "ssh") for name in [*fleet.nodes] * 3
        )
        assert set((await LogCollector().read(fleet, files="x")).messages) == {"simulated nodes have no log files"}
        async with follow(fleet, lines=0) as log:
            await log.until(lambda: log.texts)
        assert not log.messages


async def test_following_stops_for_nodes_that_a_reload_changes(shared: Sshd, tmp_path: Path, path: Path) -> None:
    fleet = make_fleet(tmp_path, shared, shared, shared)
    async with follow(fleet, files=str(path)) as log:
        await log.until(lambda: len(log.texts) == 3)
        kept, changed, _ = (tmp_path / "inventory.ini").read_text().splitlines()
        (tmp_path / "inventory.ini").write_text(f"{kept}\n{changed}-other\n")
        await fleet.reload()
        await log.until(lambda: len(log.messages) == 2)
        append(path, "two\n")
        await log.wait_for("two")
    assert log.messages == ["its login changed; read the log again", "no longer in the inventory"]
    assert log.texts.count("two") == 1
