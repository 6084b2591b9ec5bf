"""Servers that misbehave: each becomes one clear error of the right layer, in time, and leaves nothing behind."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import gc
import os
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import asyncssh
import pytest

from gridtui.errors import (
    BannerError,
    ConnectError,
    ConnectionLost,
    LoginError,
    LoginTimeout,
    ResolveError,
    ShellError,
    SshError,
)
from gridtui.model import Node
from gridtui.settings import SshSettings
from gridtui.ssh import Pool, failures, preamble
from gridtui.ssh.failures import LoginStage
from tests.waiting import TIMEOUT

from .test_contract import RecordingReceiver

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ssh_user")]

HOST = "127.0.0.1"
Talk = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


@contextlib.asynccontextmanager
async def serving(talk: Talk) -> AsyncIterator[Node]:
    """Run a TCP server with the given behaviour."""

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError, asyncio.CancelledError):
            await talk(reader, writer)
        writer.close()

    server = await asyncio.start_server(handle, HOST, 0)
    try:
        yield Node("odd", HOST, port=server.sockets[0].getsockname()[1], user="u")
    finally:
        server.close()
        await server.wait_closed()
        await asyncio.sleep(0.05)  # the handlers see the end of their connections


async def silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await reader.read()


async def closes(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    return


async def resets(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.transport.abort()


def says(data: bytes, *, then: Talk = silent) -> Talk:
    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(data)
        await writer.drain()
        await then(reader, writer)

    return talk


async def floods(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while not reader.at_eof():
        writer.write(b"x" * 65536)
        await writer.drain()


HELLO = b"SSH-2.0-Odd\r\n"


@pytest.mark.parametrize(
    ("talk", "kind", "text"),
    [
        (silent, BannerError, "no SSH banner within 0.5 s"),
        (closes, BannerError, "closed the connection before the SSH banner"),
        (resets, BannerError, "closed the connection before the SSH banner"),
        (floods, BannerError, "not an SSH server"),
        (says(b"HTTP/1.1 400 Bad Request\r\n\r\n", then=closes), BannerError, "before the SSH banner"),
        (says(b"220 mail\r\n"), BannerError, "no SSH banner"),
        (says(b"\x1b[2J\r\n" * 5000), BannerError, "not an SSH server"),
        (says(b"SSH-1.5-Old\r\n"), BannerError, "not an SSH server"),
        (says(b"SSH-2.0-\xff\xfe\r\n"), SshError, "odd|u@127"),
        (says(HELLO), LoginTimeout, "login timed out"),
        (says(HELLO, then=closes), LoginTimeout, "ended during the login"),
        (says(HELLO, then=floods), LoginTimeout, "login aborted|ended during"),
        (says(HELLO + b"\0\0\0\x0c\x0a\x14" + b"\xff" * 500), LoginTimeout, "login aborted"),
    ],
)
async def test_non_ssh_servers(talk: Talk, kind: type[SshError], text: str) -> None:
    patience = 0.5 if "no SSH banner" in text or "timed out" in text else 4.0
    settings = SshSettings(config="none", connect_timeout=patience, login_timeout=2 * patience)
    async with serving(talk) as node, Pool(settings) as pool:
        with pytest.raises(kind, match=text) as caught:
            await pool.connect(node)
        assert str(caught.value).isprintable()
        assert caught.value.retry
        assert caught.value.evidence.node == "odd"


async def test_event_loop_lag_extends_the_timeout(shared: Any) -> None:
    """With thousands of nodes the event loop may be blocked for longer than the timeout."""
    async with Pool(shared.settings(connect_timeout=0.3)) as pool:
        asyncio.get_running_loop().call_later(0.01, time.sleep, 1.0)
        assert (await pool.connect(shared.node())).is_open


async def test_silent_node_does_not_block_others(shared: Any) -> None:
    """The healthy node is asked last, and answers while the silent ones are still being waited for."""
    async with serving(silent) as odd, Pool(shared.settings(connect_timeout=600, login_timeout=600)) as pool:
        waiting = [asyncio.create_task(pool.connect(Node(f"s{n}", HOST, port=odd.port))) for n in range(4)]
        await asyncio.sleep(0.2)
        connection = await asyncio.wait_for(pool.connect(shared.node()), TIMEOUT)
        assert (await connection.run("echo on")).stdout == b"on\n"
        assert not any(task.done() for task in waiting)
    await asyncio.gather(*waiting, return_exceptions=True)


# An asyncssh server whose behaviour depends on the command


class Session(asyncssh.SSHServerSession[bytes]):
    signals: list[str]

    def __init__(self) -> None:
        self.signals = []

    def connection_made(self, chan: asyncssh.SSHServerChannel[bytes]) -> None:
        self.chan = chan

    def exec_requested(self, command: str) -> bool:
        self.command = preamble.remove_marker(command)
        return self.command != "refuse"

    def session_started(self) -> None:
        match self.command:
            case "no status":
                self.chan.write(b"out")
                self.chan.close()
            case "odd signal":
                self.chan.exit_with_signal("\x1b[31mODD@odd")
            case "markup":
                self.chan.write_stderr(b"[red]\x1b]0;t\x07\xff\r\n")
                self.chan.exit(1)
            case "drop":
                connection = self.chan.get_connection()
                connection.abort()

    def signal_received(self, signal: str) -> None:
        self.signals.append(signal)


class Server(asyncssh.SSHServer):
    sessions: list[Session]

    def begin_auth(self, username: str) -> bool:
        return False

    def session_requested(self) -> Session:
        session = Session()
        self.sessions.append(session)
        return session


@contextlib.asynccontextmanager
async def odd_server(tmp_path: Path, **options: Any) -> AsyncIterator[tuple[Pool, Node, list[Session]]]:
    key = asyncssh.generate_private_key("ssh-ed25519")
    Server.sessions = []
    server = await asyncssh.listen(HOST, 0, server_factory=Server, server_host_keys=[key], encoding=None, **options)
    port = server.get_port()
    (tmp_path / "known").write_text(f"[{HOST}]:{port} {key.export_public_key().decode()}")
    async with Pool(SshSettings(config="none", known_hosts=str(tmp_path / "known"))) as pool:
        yield pool, Node("odd", HOST, port=port, user="u"), Server.sessions
    server.close()
    await server.wait_closed()


async def test_a_refused_command_is_a_shell_error(tmp_path: Path) -> None:
    async with odd_server(tmp_path) as (pool, node, _):
        connection = await pool.connect(node)
        with pytest.raises(ShellError, match="cannot run commands"):
            await connection.run("refuse")


async def test_a_command_without_a_status(tmp_path: Path) -> None:
    async with odd_server(tmp_path) as (pool, node, _):
        done = await (await pool.connect(node)).run("no status")
        assert (done.exit_status, done.stdout) == (-1, b"out")


async def test_unknown_signal(tmp_path: Path) -> None:
    async with odd_server(tmp_path) as (pool, node, _):
        done = await (await pool.connect(node)).run("odd signal")
        assert (done.exit_status, done.signal) == (-1, "·[31mODD@odd")


async def test_evidence_is_sanitised(tmp_path: Path) -> None:
    async with odd_server(tmp_path) as (pool, node, _):
        receiver = RecordingReceiver()
        await (await pool.connect(node)).open("markup", receiver)
        await asyncio.wait_for(receiver.ended.wait(), 5)
        [error] = receiver.ends
        assert error is not None
        assert error.evidence.stderr == "[red]·]0;t·�"


async def test_a_connection_that_drops_in_the_middle(tmp_path: Path) -> None:
    async with odd_server(tmp_path) as (pool, node, _):
        connection = await pool.connect(node)
        with pytest.raises(ConnectionLost):
            await connection.run("drop")
        assert isinstance(await connection.closed(), ConnectionLost)


async def test_abandoned_command_gets_a_signal(tmp_path: Path) -> None:
    async with odd_server(tmp_path) as (pool, node, sessions):
        connection = await pool.connect(node)
        with pytest.raises(ShellError, match="did not end"):
            await connection.run("wait", timeout=1)
        receiver = RecordingReceiver()
        channel = await connection.open("wait", receiver)
        channel.close()
        await asyncio.wait_for(receiver.ended.wait(), 5)
        assert [session.signals for session in sessions] == [["TERM"], ["TERM"]]


async def test_no_algorithm_in_common(tmp_path: Path, home: Path) -> None:
    async with odd_server(tmp_path, kex_algs=["diffie-hellman-group14-sha256"]) as (_, node, _sessions):
        (home / ".ssh" / "config").write_text("KexAlgorithms curve25519-sha256\n")
        async with Pool(SshSettings(known_hosts=str(tmp_path / "known"))) as pool:
            with pytest.raises(LoginError, match="no algorithm in common") as caught:
                await pool.connect(node)
            assert not caught.value.retry


async def test_cheapest_ciphers_are_preferred(tmp_path: Path, home: Path) -> None:
    async with odd_server(tmp_path) as (pool, node, _):
        found: Any = await pool.connect(node)
        assert found.ssh.get_extra_info("send_cipher") == "aes128-gcm@openssh.com"
        (home / ".ssh" / "config").write_text("Ciphers aes256-ctr\n")
        async with Pool(SshSettings(known_hosts=str(tmp_path / "known"))) as other:
            chosen: Any = await other.connect(node)
            assert chosen.ssh.get_extra_info("send_cipher") == "aes256-ctr"


@pytest.mark.parametrize(
    ("error", "stage", "kind", "text"),
    [
        (socket.gaierror(-2, "Name or service not known"), LoginStage.CONNECT, ResolveError, "cannot resolve"),
        (OSError(errno.EHOSTUNREACH, "x"), LoginStage.CONNECT, ConnectError, "no route to host; the node is off"),
        (OSError(errno.EMFILE, "x"), LoginStage.CONNECT, ConnectError, "ulimit"),
        (OSError(errno.ETIMEDOUT, "x"), LoginStage.CONNECT, ConnectError, "timed out"),
        (OSError("Multiple exceptions: [Errno 111] a, [Errno 111] b"), LoginStage.CONNECT, ConnectError, "refused"),
        (TimeoutError(), LoginStage.CONNECT, ConnectError, "no TCP connection within 5 s"),
        (TimeoutError(), LoginStage.BANNER, BannerError, "no SSH banner within 5 s"),
        (TimeoutError(), LoginStage.LOGIN, LoginTimeout, "login timed out"),
        (EOFError(), LoginStage.BANNER, BannerError, "before the SSH banner"),
        (ConnectionResetError(), LoginStage.LOGIN, LoginTimeout, "ended during the login"),
        (asyncssh.ProtocolError("Bad\x1b[2Jpacket"), LoginStage.LOGIN, LoginTimeout, "login aborted: Bad·"),
        (
            asyncssh.ChannelOpenError(2, "refused\n"),
            LoginStage.CONNECT,
            ConnectError,
            "jump host cannot reach it: refused·",
        ),
        (ValueError("odd\n"), LoginStage.LOGIN, LoginTimeout, "login aborted: ValueError: odd·"),
    ],
)
def test_library_errors_are_translated(error: Exception, stage: LoginStage, kind: type[SshError], text: str) -> None:
    found = failures.translate_login_error(error, stage, "u@h", "node", seconds=5.0)
    public_kind = next(parent for parent in type(found).__mro__ if parent.__module__ == "gridtui.errors")
    assert public_kind is kind
    assert text in str(found)
    assert str(found).startswith("u@h: ")
    assert str(found).isprintable()


async def test_cancelled_login_leaks_nothing(shared: Any) -> None:
    """Nothing open, and no failure that the event loop would print a traceback of."""
    told: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: told.append(context))
    before = len(os.listdir("/proc/self/fd"))
    async with Pool(shared.settings()) as pool:
        for step in range(50):
            login = asyncio.create_task(pool.connect(replace(shared.node("n"), name=f"n{step}")))
            await asyncio.sleep(step / 1000)
            login.cancel()
            await asyncio.wait([login])
    del login
    gc.collect()
    await asyncio.sleep(0.1)  # the event loop closes sockets in its next rounds
    assert (len(os.listdir("/proc/self/fd")), told) == (before, [])
