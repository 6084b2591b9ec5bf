"""The first login: passwords, interactive prompts, changed host keys and invalid servers."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import logging.handlers
import os
import stat
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import asyncssh
import paramiko
import pytest

from gridtui.errors import (
    BannerError,
    ConnectError,
    ConnectionLost,
    HostKeyChanged,
    HostKeyUnknown,
    LoginError,
    LoginTimeout,
    SshError,
)
from gridtui.model import Node
from gridtui.provision import Password, connect, fetch_host_key, is_host_known, keys, pin_host_key, scripts
from gridtui.settings import SshSettings
from gridtui.ssh import Pool, preamble, quote
from gridtui.ssh.route import RouteCache

from ..ssh.fixtures import MakeSshd
from ..ssh.openssh import Agent, Sshd, keygen, public
from ..ssh.test_faults import closes, floods, says, serving, silent

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ssh_user")]

SECRET = "s3cret-of-the-node"
WAYS = ("password", "keyboard-interactive")


class PasswordServer(asyncssh.SSHServer):
    """A password server with the given authentication methods and keyboard-interactive prompts."""

    def __init__(self, ways: tuple[str, ...], questions: list[list[tuple[str, bool]]]) -> None:
        self.ways = ways
        self.questions = questions
        self.tries: list[str] = []

    def begin_auth(self, username: str) -> bool:
        return True

    def password_auth_supported(self) -> bool:
        return "password" in self.ways

    def kbdint_auth_supported(self) -> bool:
        return "keyboard-interactive" in self.ways

    def public_key_auth_supported(self) -> bool:
        return "publickey" in self.ways

    def validate_public_key(self, username: str, key: asyncssh.SSHKey) -> bool:
        self.tries.append("key")
        return False

    def validate_password(self, username: str, password: str) -> bool:
        self.tries.append(f"password {password}")
        return password == SECRET

    def get_kbdint_challenge(self, username: str, lang: str, submethods: str) -> Any:
        self._left = [list(round_) for round_ in self.questions]
        return "", "", "", self._left.pop(0)

    def validate_kbdint_response(self, username: str, responses: Any) -> Any:
        self.tries.append(f"interactive {' '.join(responses)}")
        if self._left:
            return "", "", "", self._left.pop(0)
        return list(responses) == [SECRET]


@contextlib.asynccontextmanager
async def password_server(
    tmp_path: Path, ways: tuple[str, ...] = ("password",), questions: list[list[tuple[str, bool]]] | None = None
) -> AsyncIterator[tuple[Node, SshSettings, PasswordServer]]:
    """Start a password server, with settings that trust its key."""
    server = PasswordServer(ways, questions or [[("Password: ", False)]])
    key = asyncssh.generate_private_key("ssh-ed25519")

    async def run(process: asyncssh.SSHServerProcess[str]) -> None:
        process.stdout.write(f"ran {preamble.remove_marker(process.command or '')}\n")
        process.exit(3)

    acceptor = await asyncssh.create_server(
        lambda: server, "127.0.0.1", 0, server_host_keys=[key], process_factory=run, login_timeout=20
    )
    port = acceptor.sockets[0].getsockname()[1]
    known_hosts = tmp_path / "known_hosts"
    known_hosts.write_text(f"[127.0.0.1]:{port} {key.export_public_key('openssh').decode()}")
    try:
        yield (
            Node("new1", "127.0.0.1", port=port, user="root"),
            SshSettings(config="none", known_hosts=str(known_hosts), login_timeout=10),
            server,
        )
    finally:
        acceptor.close()
        await acceptor.wait_closed()
        await asyncio.sleep(0.05)


async def connect_and_run(node: Node, settings: SshSettings, password: str | Password | None, **values: Any) -> Any:
    """Connect in a thread and run one command."""

    def work() -> Any:
        with connect(node, password=password, settings=settings, **values) as contact:
            done = contact.run("hello")
            return contact.auth_method, done.stdout, done.exit_status

    return await asyncio.to_thread(work)


@pytest.mark.parametrize("ways", [("password",), ("keyboard-interactive",), WAYS, ("publickey", *WAYS)])
async def test_login_with_a_password(tmp_path: Path, ways: tuple[str, ...]) -> None:
    async with password_server(tmp_path, ways) as (node, settings, server):
        way, output, status = await connect_and_run(node, settings, SECRET)
    assert (output, status) == (b"ran hello\n", 3)
    assert way == next(name for name in WAYS if name in ways)
    assert len([one for one in server.tries if one != "key"]) == 1


@pytest.mark.parametrize("ways", [("password",), ("keyboard-interactive",), WAYS])
async def test_a_wrong_password_is_tried_once(tmp_path: Path, ways: tuple[str, ...]) -> None:
    secret = Password("not this one")
    async with password_server(tmp_path, ways) as (node, settings, server):
        with pytest.raises(LoginError, match="permission denied") as refused:
            await connect_and_run(node, settings, secret)
        assert len(server.tries) == 1
        with pytest.raises(LoginError, match="already tried"):
            await connect_and_run(node, settings, secret)
        assert len(server.tries) == 1
    assert not refused.value.retry
    assert "not this one" not in f"{refused.value!r} {refused.value} {refused.value.evidence} {secret!r}"


@pytest.mark.parametrize(
    ("questions", "why"),
    [
        ([[("Password: ", False)], [("New password: ", False)]], "expired"),
        ([[("Password: ", False)], [("Current password: ", False)]], "expired"),
        ([[("Your name: ", True)]], "unsupported prompt"),
        ([[("Password: ", False), ("Code: ", False)]], "unsupported prompt"),
        ([[("Password: ", False)], [("Password: ", False)]], "unsupported prompt"),
        ([[("\x1b]0;evil\x07", True)]], "unsupported prompt"),
    ],
)
async def test_a_server_that_asks_for_more_gets_nothing(
    tmp_path: Path, questions: list[list[tuple[str, bool]]], why: str
) -> None:
    async with password_server(tmp_path, ("keyboard-interactive",), questions) as (node, settings, server):
        with pytest.raises(LoginError, match=why) as refused:
            await connect_and_run(node, settings, SECRET)
    assert sum(SECRET in one for one in server.tries) <= 1
    assert "\x1b" not in str(refused.value)


async def test_missing_credentials_suggest_a_password(tmp_path: Path) -> None:
    async with password_server(tmp_path) as (node, settings, server):
        with pytest.raises(LoginError, match="--ask-password"):
            await connect_and_run(node, settings, None)
    assert server.tries == []


async def test_an_untrusted_server_gets_no_password(tmp_path: Path) -> None:
    async with password_server(tmp_path) as (node, settings, server):
        unknown = replace(settings, known_hosts=str(tmp_path / "none"))
        with pytest.raises(HostKeyUnknown, match="SHA256:"):
            await connect_and_run(node, unknown, SECRET)
        (tmp_path / "known_hosts").write_text(f"[127.0.0.1]:{node.port} {public(keygen(tmp_path / 'other'))}\n")
        for choice in ("strict", "accept-new"):
            with pytest.raises(HostKeyChanged, match="CHANGED"):
                await connect_and_run(node, replace(settings, host_keys=choice), SECRET)
    assert server.tries == []


@pytest.mark.invariant
async def test_fetching_pinning_and_accepting_host_keys(tmp_path: Path) -> None:
    async with password_server(tmp_path) as (node, settings, _):
        true = (
            await asyncio.to_thread(subprocess.run, ["ssh-keygen", "-lf", settings.known_hosts], capture_output=True)
        ).stdout
        mine = tmp_path / "mine"
        fresh = replace(settings, known_hosts=str(mine))
        assert not is_host_known(node, settings=fresh)
        shown = await asyncio.to_thread(fetch_host_key, node, settings=fresh)
        assert shown.fingerprint in true.decode() and shown.kind == "ED25519"
        assert not mine.exists()
        pin_host_key(shown, node, settings=fresh)
        assert mine.read_text() == f"[127.0.0.1]:{node.port} {shown.key}\n"
        assert stat.S_IMODE(mine.stat().st_mode) == 0o600
        assert is_host_known(node, settings=fresh)
        assert (await connect_and_run(node, fresh, SECRET))[0] == "password"
        other = replace(settings, known_hosts=str(tmp_path / "accepted"))
        assert (await connect_and_run(node, other, SECRET, accept_new=True))[0] == "password"
        assert shown.key in (tmp_path / "accepted").read_text()


async def test_many_threads_pin_one_line_each(tmp_path: Path) -> None:
    async with password_server(tmp_path) as (node, settings, _):
        shown = await asyncio.to_thread(fetch_host_key, node, settings=settings)
        fresh = replace(settings, known_hosts=str(tmp_path / "many"))
        names = [replace(shown, name=f"new{number}") for number in range(20)]
        threads = [
            threading.Thread(target=pin_host_key, args=(one, node), kwargs={"settings": fresh})
            for one in names
            for _ in range(2)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            await asyncio.to_thread(thread.join)
    assert sorted((tmp_path / "many").read_text().splitlines()) == sorted(f"{one.name} {one.key}" for one in names)


async def endless_lines(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while not reader.at_eof():
        writer.write(b"hello\r\n" * 1000)
        await writer.drain()


async def endless_packets(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    # SSH_MSG_IGNORE (RFC 4253, 11.2) of 32 kB, for ever
    packet = (32764 + 4).to_bytes(4, "big") + b"\x04" + b"\x02" + (32758).to_bytes(4, "big") + b"x" * 32758 + b"pad!"
    while not reader.at_eof():
        writer.write(packet)
        await writer.drain()


Talk = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


@pytest.mark.parametrize(
    ("talk", "kind"),
    [
        (closes, BannerError),
        (silent, BannerError),
        (says(b"220 mail \x1b[31m ESMTP\r\n", then=closes), BannerError),
        (floods, BannerError),
        (endless_lines, BannerError),
        (says(b"SSH-2.0-x\r\n", then=floods), SshError),
        (says(b"SSH-2.0-x\r\n", then=endless_packets), SshError),
        (says(b"SSH-2.0-x\r\n"), LoginTimeout),
        (says(b"SSH-1.5-old\r\n"), SshError),
    ],
)
async def test_an_invalid_server_fails(
    talk: Talk, kind: type[SshError], caplog: pytest.LogCaptureFixture, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = SshSettings(config="none", known_hosts=str(tmp_path / "none"), connect_timeout=0.7, login_timeout=1.5)
    # Not caplog's handler, which also listens to loggers that do not propagate.
    root_handler = logging.handlers.BufferingHandler(capacity=10**6)
    monkeypatch.setattr(logging.getLogger(), "handlers", [root_handler])
    with caplog.at_level(logging.DEBUG):
        async with serving(talk) as node:
            for work in (connect, fetch_host_key):
                with pytest.raises(kind) as error:
                    await asyncio.to_thread(work, node, settings=settings)
                assert "\x1b" not in str(error.value)
    assert not [record for record in root_handler.buffer if "paramiko" in record.name]
    left = [thread for thread in threading.enumerate() if isinstance(thread, paramiko.Transport)]
    for thread in left:
        await asyncio.to_thread(thread.join, 5)
    assert not any(thread.is_alive() for thread in left)


async def test_connection_refused() -> None:
    with pytest.raises(ConnectError, match="refused"):
        await asyncio.to_thread(connect, "root@127.0.0.1:1", settings=SshSettings(config="none"))


# A real sshd: keys and authorized_keys


def own_key(sshd: Sshd, file: Path | None = None) -> keys.ControllerKey:
    settings = sshd.settings()
    return keys.find_key(RouteCache(settings).route(sshd.node()), file)


def test_a_real_sshd_floods_and_hangs(shared: Sshd) -> None:
    with connect(shared.node(), settings=shared.settings()) as contact:
        assert contact.auth_method == "key"
        for command in ("yes", "yes >&2", "cat /dev/zero"):
            before = contact.wire.received
            flood = contact.run(command, limit=1000, timeout=20)
            assert flood.truncated and len(flood.stdout + flood.stderr) == 1000
            assert contact.run("echo on").stdout == b"on\n"
            assert contact.wire.received - before < 3 << 20, "paramiko's window of 2 MB, and little more"
        with pytest.raises(SshError, match=r"after 0.5 s"):
            contact.run("sleep 600", timeout=0.5)
        assert contact.run("cat", input=b"x" * 100_000, timeout=10).stdout == b"x" * 100_000
        assert contact.run("printf hi; exit 7").exit_status == 7
        for _ in range(2):
            with pytest.raises(ConnectionLost):
                contact.run("kill -9 $PPID")


def test_a_lost_connection_is_not_an_exit_status(shared: Sshd, monkeypatch: pytest.MonkeyPatch) -> None:
    def unlink(
        channel: paramiko.Channel, unlink: Callable[[paramiko.Channel], None] = paramiko.Channel._unlink
    ) -> None:
        unlink(channel)
        time.sleep(0.1)  # the other thread gets its turn here

    monkeypatch.setattr(paramiko.Channel, "_unlink", unlink)
    with connect(shared.node(), settings=shared.settings()) as contact, pytest.raises(ConnectionLost):
        contact.run("kill -9 $PPID")


@pytest.mark.parametrize("command", ["yes", "yes >&2"])
def test_late_output_does_not_break_the_connection(shared: Sshd, monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    def close(number: int, close: Callable[[int], None] = os.close) -> None:
        close(number)
        time.sleep(0.1)  # the other thread gets its turn here

    monkeypatch.setattr("paramiko.pipe.os", SimpleNamespace(pipe=os.pipe, read=os.read, write=os.write, close=close))
    with connect(shared.node(), settings=shared.settings()) as contact:
        for _ in range(5):
            assert contact.run(command, limit=1000, timeout=20).truncated
            assert contact.run("echo on").stdout == b"on\n"


def test_an_agent_signs_for_an_encrypted_key(
    make_sshd: MakeSshd, tmp_path: Path, agent: Agent, monkeypatch: pytest.MonkeyPatch
) -> None:
    sshd = make_sshd()
    locked = keygen(tmp_path / "locked", passphrase="open sesame")
    sshd.authorize(locked)
    node = replace(sshd.node(), identity=str(locked))
    with pytest.raises(LoginError):
        connect(node, settings=sshd.settings())
    plain = keygen(tmp_path / "same")
    sshd.authorize(plain)
    agent.add(plain)
    monkeypatch.setenv("SSH_AUTH_SOCK", str(agent.socket))
    with connect(replace(node, identity=str(plain) + ".pub"), settings=sshd.settings()) as contact:
        assert contact.auth_method == "key"


def test_through_a_jump_host(make_sshd: MakeSshd, tmp_path: Path) -> None:
    jump = make_sshd()
    inner = make_sshd()
    both = tmp_path / "both"
    both.write_text(jump.known_hosts.read_text() + inner.known_hosts.read_text())
    inner.authorize(jump.identity)
    config = tmp_path / "config"
    config.write_text(
        f"Host new1\n  HostName {inner.address}\n  Port {inner.port}\n  ProxyJump way\n  IdentityFile {jump.identity}\n"
        f"Host way\n  HostName {jump.address}\n  Port {jump.port}\n  IdentityFile {jump.identity}\n"
    )
    settings = SshSettings(config=str(config), known_hosts=str(both))
    with connect("new1", settings=settings) as contact:
        assert contact.run("echo inside").stdout == b"inside\n"
    assert "direct-tcpip" in jump.log() or jump.logins() == 1
    assert inner.logins() == 1
    jump.stop()
    with pytest.raises(ConnectError, match="jump host"):
        connect("new1", settings=settings)


def test_through_a_proxy_command(shared: Sshd, tmp_path: Path) -> None:
    config = tmp_path / "config"
    program = (
        f"{sys.executable} -c 'import socket,sys,threading,os; "
        f's=socket.create_connection(("127.0.0.1",{shared.port})); '
        "threading.Thread(target=lambda: [s.sendall(d) for d in iter(lambda: "
        'os.read(0,9999), b"")], daemon=True).start(); '
        '[os.write(1,d) for d in iter(lambda: s.recv(9999), b"")]\''
    )
    config.write_text(
        f"Host new1\n  HostName 127.0.0.1\n  Port {shared.port}\n  ProxyCommand {program}\n"
        f"  IdentityFile {shared.identity}\n"
    )
    with connect("new1", settings=SshSettings(config=str(config), known_hosts=str(shared.known_hosts))) as contact:
        assert contact.run("echo inside").stdout == b"inside\n"


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (None, "{key}\n"),
        ("", "{key}\n"),
        ("# mine\nssh-rsa AAAA other", "# mine\nssh-rsa AAAA other\n{key}\n"),
        ("ssh-rsa AAAA other\n", "ssh-rsa AAAA other\n{key}\n"),
        ("#{key}\n", "#{key}\n{key}\n"),
        ('from="10.0.0.0/8" {words} another comment\n', 'from="10.0.0.0/8" {words} another comment\n'),
    ],
)
def test_the_key_is_added_once_and_the_rest_stays(shared: Sshd, tmp_path: Path, before: str | None, after: str) -> None:
    home = tmp_path / "their home"
    home.mkdir()
    key = own_key(shared)
    file = home / ".ssh" / "authorized_keys"
    fill = {"key": key.public, "words": key.without_comment}
    if before is not None:
        file.parent.mkdir(mode=0o777)
        file.parent.chmod(0o777)
        file.write_text(before.format(**fill))
        file.chmod(0o666)
    command = f"HOME={quote(str(home))} /bin/sh -c {quote(scripts.AUTHORIZE_SCRIPT)}"
    with connect(shared.node(), settings=shared.settings()) as contact:
        for expected in (b"present" if before and "from=" in before else b"added", b"present"):
            done = contact.run(command, input=key.public.encode() + b"\n")
            assert (done.exit_status, done.stdout.strip()) == (0, expected), done
            assert file.read_text() == after.format(**fill)
            assert not stat.S_IMODE(file.stat().st_mode) & 0o022
            assert not stat.S_IMODE(file.parent.stat().st_mode) & 0o022
    if before is None:
        assert stat.S_IMODE(file.stat().st_mode) == 0o600 and stat.S_IMODE(file.parent.stat().st_mode) == 0o700


def test_inspect_a_node(shared: Sshd) -> None:
    with connect(shared.node(), settings=shared.settings()) as contact:
        found = scripts.parse_node_info(contact.run(scripts.build_inspect_command()).stdout)
    assert found.uid == os.getuid()
    assert found.usable_python and "su" in found.has


def test_the_example_runs_as_a_plain_script(shared: Sshd, home: Path, tmp_path: Path) -> None:
    (home / ".ssh" / "known_hosts").write_text(shared.known_hosts.read_text())
    (home / ".ssh" / "config").write_text(f"Host 127.0.0.1\n  Port {shared.port}\n  IdentityFile {shared.identity}\n")
    script = Path(__file__).parents[2] / "docs" / "examples" / "first_contact.py"
    done = subprocess.run(
        [sys.executable, "-W", "error", "-W", "default::UserWarning", str(script), f"{shared.user}@127.0.0.1"],
        input="\n",
        env={**os.environ, "HOME": str(home), "PYTHONPATH": str(script.parents[2])},
        capture_output=True,
        text=True,
        timeout=40,
        check=False,
    )
    assert done.returncode == 0, done
    assert shared.user in done.stdout


@pytest.mark.invariant
async def test_the_host_key_that_logins_ask_for_is_pinned(make_sshd: MakeSshd, tmp_path: Path) -> None:
    sshd = make_sshd(host_key_types=("ed25519", "rsa"))
    node = sshd.node(ssh_options={"hostkeyalgorithms": "rsa-sha2-512"})
    settings = sshd.settings(known_hosts=str(tmp_path / "pins"))
    shown = await asyncio.to_thread(fetch_host_key, node, settings=settings)
    pin_host_key(shown, node, settings=settings)
    async with Pool(settings) as pool:
        await pool.connect(node)
    with await asyncio.to_thread(connect, node, settings=settings):
        assert shown.kind == "RSA"
