"""Destination locks and the SFTP fallback."""

from __future__ import annotations

import asyncio
import fcntl
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import asyncssh
import pytest
from asyncssh.packet import PacketDecodeError

from gridtui.model import Node
from gridtui.push import (
    Direction,
    SftpMode,
    Stop,
    TransferOptions,
    TransferPlan,
    TransferProgress,
    TransferRun,
    TransferStage,
    TransferStatus,
    command,
)
from gridtui.settings import SshSettings
from gridtui.ssh import Pool
from tests.ssh.openssh import Sshd

from .conftest import needs_rsync
from .trees import fill, snapshot_tree

pytestmark = [pytest.mark.slow, needs_rsync]

LOCKS = Path(f"/tmp/.gridtui-{os.getuid()}")
SIZE = 8 << 20
SLOW = TransferOptions(rate=128 << 10)


def locks(destination: str) -> bool:
    return (LOCKS / command.lock_name(destination)).exists()


@asynccontextmanager
async def sending(server: Sshd, plan: TransferPlan) -> AsyncIterator[Stop]:
    """A transfer to or from `n` that takes a minute, unless it is stopped."""
    seen: list[TransferProgress] = []
    stop = Stop()
    run = TransferRun(
        replace(plan, options=SLOW), [server.node("n")], server.settings(), on_progress=seen.append, stop=stop
    )
    task = asyncio.create_task(run.finish())
    while not any(one.stage is TransferStage.SENDING for one in seen):
        assert not task.done(), task.result()
        await asyncio.sleep(0.01)
    yield stop
    assert stop.count or not task.done()
    stop.ask()
    await task


@pytest.mark.parametrize("waits", [False, True])
async def test_two_pushes_to_one_destination(server: Sshd, tmp_path: Path, waits: bool) -> None:
    small = fill(tmp_path / "small", 1000)
    there = f"{tmp_path}/there/"
    async with sending(server, TransferPlan((str(fill(tmp_path / "file", SIZE)),), there)) as first:

        def on_progress(progress: TransferProgress) -> None:
            if progress.stage is TransferStage.LOCKED:
                first.ask()

        # Another spelling of the destination, from what the node sees as another controller.
        plan = TransferPlan((str(small),), there + "./", options=TransferOptions(wait=50 if waits else 0))
        (second,) = (
            await TransferRun(plan, [server.node("m")], server.settings(), on_progress=on_progress).finish()
        ).values()
        assert (second.ok, bool(first.count)) == (waits, waits)
        if not waits:
            assert second.status is TransferStatus.FAILED
            assert "another transfer" in second.error
        elsewhere = replace(plan, destination=f"{tmp_path}/elsewhere/", options=TransferOptions(wait=0))
        (third,) = (await TransferRun(elsewhere, [server.node("n")], server.settings()).finish()).values()
        assert third.ok
    assert not locks(there), "the lock file was left"


async def test_a_stop_ends_the_waiting(server: Sshd, tmp_path: Path) -> None:
    plan = TransferPlan((str(fill(tmp_path / "file", SIZE)),), f"{tmp_path}/there/", options=TransferOptions(wait=50))
    stop = Stop()

    def on_progress(progress: TransferProgress) -> None:
        if progress.stage is TransferStage.LOCKED:
            stop.ask()

    async with sending(server, plan):
        (second,) = (
            await TransferRun(plan, [server.node("m")], server.settings(), on_progress=on_progress, stop=stop).finish()
        ).values()
        assert second.status is TransferStatus.CANCELLED


async def test_two_pulls_into_one_directory(server: Sshd, tmp_path: Path) -> None:
    here = f"{tmp_path}/here"
    async with sending(server, TransferPlan((str(fill(tmp_path / "file", SIZE)),), here, Direction.PULL)):
        plan = TransferPlan((str(fill(tmp_path / "small", 1000)),), here, Direction.PULL, TransferOptions(wait=0))
        outcomes = await TransferRun(plan, [server.node("n"), server.node("m")], server.settings()).finish()
        assert outcomes["n"].status is TransferStatus.FAILED
        assert "another transfer" in outcomes["n"].error
        assert outcomes["m"].ok


@pytest.mark.parametrize("kind", ["file", "link", "link to a file", "pipe", "folder", "unreadable"])
def test_unexpected_lock_file_types(server: Sshd, tmp_path: Path, kind: str) -> None:
    """A stale file or a pipe does not block, and a link is not followed."""
    there = f"{tmp_path}/there/"
    lock = LOCKS / command.lock_name(there)
    source = fill(tmp_path / "file", 1000)
    plan = TransferPlan((str(source),), there, options=TransferOptions(wait=0, timeout=5))
    LOCKS.mkdir(mode=0o700, exist_ok=True)
    try:
        with open(tmp_path / "busy", "w") as busy:
            match kind:
                case "file":
                    lock.write_text("left")
                case "link":
                    lock.symlink_to(tmp_path / "trap")
                case "link to a file":
                    fcntl.flock(busy, fcntl.LOCK_EX)
                    lock.symlink_to(tmp_path / "busy")
                case "pipe":
                    os.mkfifo(lock)
                case "folder":
                    lock.mkdir()
                case "unreadable":
                    lock.touch(mode=0)
            assert asyncio.run(TransferRun(plan, [server.node("n")], server.settings()).finish())["n"].ok
        assert not (tmp_path / "trap").exists()
    finally:
        if kind == "folder":
            lock.rmdir()
        else:
            lock.unlink(missing_ok=True)


@pytest.fixture
def bare(fresh: Callable[..., Sshd], tmp_path: Path) -> Sshd:
    """A server where `rsync` is not found."""
    tools = tmp_path / "tools"
    tools.mkdir()
    for tool in ("flock", "rm", "cat"):
        (tools / tool).symlink_to(f"/usr/bin/{tool}")
    return fresh(f"SetEnv PATH={tools}")


async def test_without_rsync(bare: Sshd, tmp_path: Path) -> None:
    source = tmp_path / "site"
    fill(source / "sub" / "file", 300_000)
    (source / "link").symlink_to("sub/file")
    (source / "sub").chmod(0o750)
    plan = TransferPlan((f"{source}/",), f"{tmp_path}/there")
    nodes = [bare.node("n")]
    refused = (await TransferRun(plan, nodes, bare.settings(), sftp=SftpMode.NEVER).finish())["n"]
    assert (refused.status, refused.exit) == (TransferStatus.FAILED, 127)
    assert refused.error.startswith("rsync is not installed: ")
    async with Pool(bare.settings()) as pool:
        outcome = (await TransferRun(plan, nodes, bare.settings(), pool=pool).finish())["n"]
        assert (outcome.status, outcome.via, outcome.files) == (TransferStatus.OK, "sftp", 1), outcome
        assert snapshot_tree(tmp_path / "there") == snapshot_tree(source)
        again = (await TransferRun(plan, nodes, bare.settings(), pool=pool).finish())["n"]
        assert (again.files, again.bytes) == (0, 0)
        more = replace(plan, options=TransferOptions(delete=True))
        beyond = (await TransferRun(more, nodes, bare.settings(), pool=pool).finish())["n"]
        assert beyond.status is TransferStatus.FAILED
        assert "SFTP does not support --delete" in beyond.error
        assert "rsync is not installed (" in beyond.error


async def test_sftp_does_not_follow_local_links(server: Sshd, tmp_path: Path) -> None:
    """A node that replaces a link by a directory must not cause writes outside its pull directory."""
    there = tmp_path / "there"
    outside = tmp_path / "outside"
    outside.mkdir()
    fill(there / "sub" / "file", 10)
    (tmp_path / "here" / "n").mkdir(parents=True)
    (tmp_path / "here" / "n" / "sub").symlink_to(outside)
    plan = TransferPlan((f"{there}/",), f"{tmp_path}/here", Direction.PULL)
    async with Pool(server.settings()) as pool:
        outcome = (
            await TransferRun(plan, [server.node("n")], server.settings(), pool=pool, sftp=SftpMode.ONLY).finish()
        )["n"]
    assert outcome.status is TransferStatus.FAILED
    assert "a directory would replace the link" in outcome.error
    assert list(outside.iterdir()) == []


class _Odd(asyncssh.SFTPServer):
    """A server that returns invalid link targets."""

    def readlink(self, path: bytes) -> bytes:
        return b"a\0b"


@pytest.mark.parametrize(("garbled", "expected_reason"), [(False, "invalid link target"), (True, "unexpected reply")])
async def test_invalid_sftp_replies_fail_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, garbled: bool, expected_reason: str
) -> None:
    if garbled:
        # asyncssh's error for a truncated reply
        async def too_short(client: asyncssh.SFTPClient, path: bytes) -> bytes:
            raise PacketDecodeError("Incomplete packet")

        monkeypatch.setattr(asyncssh.SFTPClient, "readlink", too_short)

    class Server(asyncssh.SSHServer):
        def begin_auth(self, username: str) -> bool:
            return False

    (tmp_path / "there").mkdir()
    (tmp_path / "there" / "link").symlink_to("x")
    key = asyncssh.generate_private_key("ssh-ed25519")
    known = tmp_path / "known"
    listener = await asyncssh.create_server(
        Server, "127.0.0.1", 0, server_host_keys=[key], sftp_factory=lambda chan: _Odd(chan)
    )
    async with listener:
        port = listener.get_port()
        known.write_text(f"[127.0.0.1]:{port} {key.export_public_key().decode()}")
        settings = SshSettings(config="none", known_hosts=str(known))
        node = Node("n", "127.0.0.1", port=port, user="u")
        plan = TransferPlan((f"{tmp_path}/there/",), f"{tmp_path}/here", Direction.PULL)
        async with Pool(settings) as pool:
            outcome = (await TransferRun(plan, [node], settings, pool=pool, sftp=SftpMode.ONLY).finish())["n"]
    assert outcome.status is TransferStatus.FAILED, outcome
    assert expected_reason in outcome.error


async def test_sftp_temporary_files_are_private(server: Sshd, tmp_path: Path) -> None:
    """Only the owner can read a file until it has its final mode and name."""
    secret = fill(tmp_path / "site" / "secret", 8 << 20)
    secret.chmod(0o600)
    for direction, source, place in (
        (Direction.PUSH, secret, tmp_path / "there"),
        (Direction.PULL, secret, tmp_path / "here"),
    ):
        modes: set[int] = set()

        def on_progress(progress: TransferProgress, place: Path = place, modes: set[int] = modes) -> None:
            modes |= {found.stat().st_mode & 0o777 for found in place.rglob(".secret.*")}

        plan = TransferPlan((str(source),), f"{place}/", direction)
        async with Pool(server.settings()) as pool:
            run = TransferRun(
                plan, [server.node("n")], server.settings(), pool=pool, sftp=SftpMode.ONLY, on_progress=on_progress
            )
            assert (await run.finish())["n"].ok
        assert modes == {0o600}, direction
