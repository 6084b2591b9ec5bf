"""Misbehaving nodes produce a result in time and do not affect other nodes."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import asyncssh
import pytest

from gridtui.exec import ExecPlan, ExecResult, ExecRun, ExecStatus, Stream, Task
from gridtui.model import Node
from gridtui.settings import SshSettings
from gridtui.ssh import Pool, preamble

HOST = "127.0.0.1"


class Session(asyncssh.SSHServerSession[bytes]):
    """The command selects the behaviour."""

    def connection_made(self, chan: asyncssh.SSHServerChannel[bytes]) -> None:
        self.chan = chan

    def exec_requested(self, command: str) -> bool:
        self.command = preamble.remove_marker(command)
        return self.command != "refuse"

    def eof_received(self) -> bool:
        return True

    def session_started(self) -> None:
        match self.command.split():
            case ["silent"]:
                pass
            case ["no-status"]:
                self.chan.write(b"out")
                self.chan.close()
            case ["endless-line"]:
                for _ in range(100):
                    self.chan.write(b"x" * 10_000)
                self.chan.write(b"\n")
                self.chan.exit(0)
            case ["odd-signal"]:
                self.chan.exit_with_signal("\x1b[31mODD")
            case ["drop"]:
                self.chan.write(b"half")
                self.chan.get_connection().abort()
            case ["exec", "sudo", *_]:
                self.chan.write(f"{preamble.MARK}\n".encode())
                self.chan.write_stderr(b"\x1b]0;evil\x07sudo: " + b"no " * 100_000)
                self.chan.exit(1)


class Server(asyncssh.SSHServer):
    def begin_auth(self, username: str) -> bool:
        return False

    def session_requested(self) -> Session:
        return Session()


@pytest.fixture
async def odd(tmp_path: Path) -> AsyncIterator[tuple[Pool, list[Node]]]:
    key = asyncssh.generate_private_key("ssh-ed25519")
    server = await asyncssh.listen(HOST, 0, server_factory=Server, server_host_keys=[key], encoding=None)
    port = server.get_port()
    (tmp_path / "known").write_text(f"[{HOST}]:{port} {key.export_public_key().decode()}")
    async with Pool(SshSettings(config="none", known_hosts=str(tmp_path / "known"))) as pool:
        yield pool, [Node("odd", HOST, port=port, user="u"), Node("here", "localhost", local=True)]
    server.close()
    with contextlib.suppress(TimeoutError):
        await server.wait_closed()


async def one(odd: tuple[Pool, list[Node]], task: Task) -> ExecResult:
    pool, nodes = odd
    return (await ExecRun(task, nodes, pool, ExecPlan()).finish())["odd"]


async def test_no_status(odd: tuple[Pool, list[Node]]) -> None:
    found = await one(odd, Task("no-status"))
    assert (found.status, found.exit, found.stdout) == (ExecStatus.FAILED, None, b"out")
    assert found.error == "the node reported no exit status"


async def test_a_refused_channel(odd: tuple[Pool, list[Node]]) -> None:
    found = await one(odd, Task("refuse"))
    assert (found.status, found.layer, found.left) == (ExecStatus.UNREACHABLE, "shell", False)


async def test_a_silent_command_that_cannot_be_ended(
    odd: tuple[Pool, list[Node]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gridtui.exec.run.GRACE", 0.1)
    monkeypatch.setattr("gridtui.ssh.remote.REAP_TIMEOUT", 0.3)
    found = await one(odd, Task("silent", timeout=0.2))
    assert (found.status, found.left) == (ExecStatus.TIMEOUT, True)


async def test_an_unknown_signal_name_is_sanitised(odd: tuple[Pool, list[Node]]) -> None:
    found = await one(odd, Task("odd-signal"))
    assert found.status is ExecStatus.FAILED
    assert found.error == "terminated by an unknown signal"


async def test_a_dropped_connection(odd: tuple[Pool, list[Node]]) -> None:
    found = await one(odd, Task("drop"))
    assert (found.status, found.left) == (ExecStatus.UNREACHABLE, True)
    assert "connection lost" in found.error


async def test_a_line_of_a_megabyte_is_cut(odd: tuple[Pool, list[Node]]) -> None:
    pool, nodes = odd
    lengths: list[int] = []

    def lines(node: str, stream: Stream, lines: object) -> None:
        assert isinstance(lines, list)
        lengths.extend(map(len, lines))

    await ExecRun(Task("endless-line", limit=0), nodes[:1], pool, ExecPlan(), on_lines=lines).finish()
    assert lengths == [65536 + 4]


async def test_long_sudo_errors_are_truncated(odd: tuple[Pool, list[Node]]) -> None:
    found = await one(odd, Task("id", sudo=True))
    assert found.status is ExecStatus.FAILED
    assert found.error.startswith("sudo refused: ")
    assert len(found.error) < 400
    assert found.error.isprintable()
