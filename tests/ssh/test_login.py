"""The savings of `ssh.patches` apply to the installed asyncssh."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import asyncssh
import pytest
from asyncssh.connection import SSHConnection
from asyncssh.constants import MSG_CHANNEL_DATA, MSG_CHANNEL_REQUEST, MSG_IGNORE
from asyncssh.packet import SSHPacketLogger

from gridtui.ssh import Pool, patches

from .fixtures import MakeSshd

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ssh_user")]


@pytest.mark.parametrize(
    ("cipher", "ignores"),
    [
        ("aes128-gcm@openssh.com", False),
        ("chacha20-poly1305@openssh.com", False),
        ("aes256-ctr", True),
    ],
)
async def test_ignore_packets(
    cipher: str, ignores: bool, make_sshd: MakeSshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[int] = []
    send = SSHConnection._send_packet

    def spy(self: SSHConnection, kind: int, parts: Any, handler: Any = None) -> None:
        if isinstance(self, asyncssh.SSHClientConnection):
            sent.append(kind)
        send(self, kind, parts, handler)

    monkeypatch.setattr(SSHConnection, "_send_packet", spy)
    config = tmp_path / "config"
    config.write_text(f"Ciphers {cipher}\n")
    sshd = make_sshd()
    async with Pool(sshd.settings(config=str(config))) as pool:
        connection = await pool.connect(sshd.node())
        sent.clear()
        assert (await connection.run("echo well")).stdout == b"well\n"
        assert MSG_CHANNEL_REQUEST in sent
        assert (MSG_IGNORE in sent) is ignores


@pytest.mark.parametrize("supported", [True, False])
async def test_packets_keep_the_keepalive_timer(
    supported: bool, make_sshd: MakeSshd, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Fails if asyncssh changes the internals that `defer_keepalive_timer` uses."""
    monkeypatch.setattr(patches, "APPLY", supported)
    sshd = make_sshd()
    async with Pool(sshd.settings(keepalive=1000)) as pool:
        connection: Any = await pool.connect(sshd.node())
        timer = connection.ssh._keepalive_timer
        assert (await connection.run("echo well")).stdout == b"well\n"
        assert (connection.ssh._keepalive_timer is timer) is supported
        connection.ssh._keepalive_timer_callback()
        assert connection.ssh._keepalive_count == (0 if supported else 1), "a recent packet postpones the keepalive"
    assert connection.ssh._keepalive_timer is None


@pytest.mark.slow
async def test_an_idle_connection_outlives_many_keepalives(make_sshd: MakeSshd) -> None:
    sshd = make_sshd()
    async with Pool(sshd.settings(keepalive=0.3)) as pool:
        connection = await pool.connect(sshd.node())
        assert (await connection.run("sleep 3; echo well")).stdout == b"well\n"


async def test_no_log_messages_or_arguments_are_kept(make_sshd: MakeSshd, monkeypatch: pytest.MonkeyPatch) -> None:
    logged: list[int] = []
    monkeypatch.setattr(SSHPacketLogger, "_log_packet", lambda self, text, kind, *_: logged.append(kind))
    sshd = make_sshd()
    async with Pool(sshd.settings()) as pool:
        connection: Any = await pool.connect(sshd.node())
        assert (await connection.run("cat", input=b"well")).stdout == b"well"
        assert logged and MSG_CHANNEL_DATA not in logged
        assert connection.ssh._options.kwargs == {}
