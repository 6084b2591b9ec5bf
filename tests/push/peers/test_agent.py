"""The agent's compatibility with OpenSSH, and the requests that it refuses."""

from __future__ import annotations

import asyncio
import os
import struct
from pathlib import Path

import asyncssh
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gridtui.push.peers.agent import FAILURE, SIGN_RESPONSE, FeederAgent, _SessionBinding


def string(data: bytes) -> bytes:
    return struct.pack(">I", len(data)) + data


def login(
    agent: FeederAgent, *, service: bytes = b"ssh-connection", method: bytes = b"publickey", session: bytes = b"s" * 32
) -> bytes:
    """The signed part of a login (RFC 4252, section 7)."""
    return (
        string(session)
        + b"\x32"
        + string(b"root")
        + string(service)
        + string(method)
        + b"\1"
        + string(b"ssh-ed25519")
        + string(blob(agent))
    )


def blob(agent: FeederAgent) -> bytes:
    return asyncssh.import_public_key(f"ssh-ed25519 {agent.public}").public_data


def sign(agent: FeederAgent, data: bytes) -> bytes:
    return b"\x0d" + string(blob(agent)) + string(data) + struct.pack(">I", 0)


def bind(host: bytes, session: bytes = b"s" * 32) -> bytes:
    return b"\x1b" + string(b"session-bind@openssh.com") + string(host) + string(session) + string(b"sig") + b"\0"


async def test_ssh_add_sees_one_key_and_cannot_add_another(tmp_path: Path) -> None:
    agent = FeederAgent()
    server = await asyncio.start_unix_server(agent.serve, tmp_path / "agent")
    key = asyncssh.generate_private_key("ssh-ed25519")
    (tmp_path / "key").write_bytes(key.export_private_key())
    (tmp_path / "key").chmod(0o600)

    async def add(*words: str) -> tuple[int | None, str]:
        process = await asyncio.create_subprocess_exec(
            "ssh-add",
            *words,
            env={**os.environ, "SSH_AUTH_SOCK": str(tmp_path / "agent")},
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            stdin=asyncio.subprocess.DEVNULL,
        )
        out, _ = await process.communicate()
        return process.returncode, out.decode()

    async with server:
        assert await add("-L") == (0, f"ssh-ed25519 {agent.public} gridtui-peers\n")
        assert (await add(str(tmp_path / "key")))[0] != 0
        assert (await add("-D"))[0] != 0
        agent.open = False
        assert "no identities" in (await add("-L"))[1]


def test_it_signs_a_login_and_the_signature_is_right() -> None:
    agent = FeederAgent()
    data = login(agent)
    answer = agent.answer(sign(agent, data))
    assert answer[0] == SIGN_RESPONSE
    key = asyncssh.import_public_key(f"ssh-ed25519 {agent.public}")
    assert key.verify(data, answer[5:])


@pytest.mark.parametrize(
    "spoil",
    [
        lambda agent: login(agent, service=b"ssh-userauth"),
        lambda agent: login(agent, method=b"hostbased"),
        lambda agent: login(agent) + b"x",
        lambda agent: login(FeederAgent()),
        lambda agent: b"SSHSIG" + string(b"file") + string(b"text"),
        lambda agent: b"",
    ],
)
def test_it_signs_nothing_else(spoil: object) -> None:
    agent = FeederAgent()
    assert callable(spoil)
    assert agent.answer(sign(agent, spoil(agent))) == bytes([FAILURE])


def test_nothing_is_signed_for_an_unknown_host() -> None:
    agent = FeederAgent()
    bound = _SessionBinding()
    agent.hosts.add(b"known")
    assert agent.answer(bind(b"other"), bound) == bytes([FAILURE])
    assert agent.answer(sign(agent, login(agent)), bound) == bytes([FAILURE])


def test_only_the_bound_session_is_signed() -> None:
    agent = FeederAgent()
    bound = _SessionBinding()
    agent.hosts.add(b"known")
    assert agent.answer(bind(b"known"), bound) != bytes([FAILURE])
    assert agent.answer(sign(agent, login(agent)), bound)[0] == SIGN_RESPONSE
    assert agent.answer(sign(agent, login(agent, session=b"t" * 32)), bound) == bytes([FAILURE])


def test_a_closed_agent_signs_nothing() -> None:
    agent = FeederAgent()
    agent.open = False
    assert agent.answer(sign(agent, login(agent))) == bytes([FAILURE])


@settings(deadline=None)
@given(st.binary(min_size=0, max_size=200))
def test_noise_is_refused(data: bytes) -> None:
    answer = FeederAgent().answer(data)
    assert answer == bytes([FAILURE]) or data[0] == 11


@pytest.mark.slow
async def test_a_client_that_does_not_read_is_throttled(tmp_path: Path) -> None:
    """Unread replies must not accumulate in memory."""
    agent = FeederAgent()
    served: list[asyncio.StreamWriter] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        served.append(writer)
        await agent.serve(reader, writer)

    server = await asyncio.start_unix_server(serve, tmp_path / "agent")
    _, writer = await asyncio.open_unix_connection(tmp_path / "agent", limit=1024)

    async def flood() -> None:
        while True:
            writer.write((struct.pack(">I", 1) + b"\x0b") * 1000)
            await writer.drain()
            assert not served or served[0].transport.get_write_buffer_size() < 1 << 20

    try:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(flood(), 1)
    finally:
        writer.transport.abort()
        server.close()
