"""Port forwards through a real sshd."""

import asyncio
import contextlib
import random

import pytest

from gridtui import inventory
from gridtui.errors import UsageError
from gridtui.fleet import Fleet
from gridtui.ops import forwards
from gridtui.settings import GuardSettings, Settings
from tests.waiting import async_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ssh_user")]


def open_fleet(sshd, **settings):
    settings = Settings(ssh=sshd.settings(backoff=0.05, backoff_max=0.1), **settings)
    return Fleet(inventory.from_nodes([sshd.node()]), settings)


@pytest.fixture
async def sshd_and_fleet(make_sshd, request, monkeypatch):
    monkeypatch.setattr(forwards, "RETRY_INTERVAL", 0.05)
    sshd = make_sshd(options=getattr(request, "param", ()))
    fleet = open_fleet(sshd)
    yield sshd, fleet
    await fleet.close()


@pytest.fixture
async def target():
    """A server that replies with the reversed request, only after the client's end of file."""

    async def reverse(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            writer.write((await reader.read())[::-1])
            await writer.drain()

    async with await asyncio.start_server(reverse, "127.0.0.1", 0) as server:
        server.port = server.sockets[0].getsockname()[1]
        yield server


async def exchange(forward, data=b""):
    reader, writer = await asyncio.open_connection("127.0.0.1", forward.local_port)
    with contextlib.closing(writer):
        writer.write(data)
        writer.write_eof()
        return await reader.read()


@pytest.mark.parametrize(
    ("spec", "parsed"),
    [
        (" 80 ", (None, "localhost", 80)),
        ("8080:80", (8080, "localhost", 80)),
        ("db.example:5432", (None, "db.example", 5432)),
        ("192.0.2.1:443", (None, "192.0.2.1", 443)),
        ("0:[::1]:65535", (0, "::1", 65535)),
    ],
)
def test_parse(spec, parsed):
    assert forwards.parse_forward(spec) == parsed


@pytest.mark.parametrize("spec", ["", "0", "65536", "70000:80", "http", "80:", "0.0.0.0:80:web:80", "-1", "1:a b:2"])
def test_invalid(spec):
    with pytest.raises(UsageError, match=r"^invalid "):
        forwards.parse_forward(spec)


@pytest.fixture(params=["asyncssh", "master"])
def transport(request, sshd_and_fleet):
    with sshd_and_fleet[0].share_master() if request.param == "master" else contextlib.nullcontext():
        yield request.param


@pytest.mark.invariant
@pytest.mark.parametrize("sshd_and_fleet", [["MaxSessions 1"]], indirect=True)
async def test_many_clients_share_one_login_and_lose_no_byte(target, sshd_and_fleet, transport):
    sshd, fleet = sshd_and_fleet
    forward = await fleet.forwards.add("node", str(target.port))
    assert forward.local_port != target.port  # taken by the target
    requests = [random.Random(size).randbytes(size) for size in (12 << 20, *range(40))]
    assert await asyncio.gather(*(exchange(forward, one) for one in requests)) == [one[::-1] for one in requests]
    await async_until(lambda: not forward.clients)
    assert forward.sent == forward.received == sum(map(len, requests))
    assert sshd.logins() == 1


async def test_a_forward_survives_an_outage_and_frees_its_port_when_removed(target, sshd_and_fleet):
    sshd, fleet = sshd_and_fleet
    forward = await fleet.forwards.add("node", f"0:{target.port}")
    for end in (lambda: asyncio.to_thread(sshd.stop), lambda: fleet.forwards.remove(forward)):
        await async_until(lambda: forward.connected)
        assert await exchange(forward, b"ab") == b"ba"
        await async_until(lambda: not forward.clients)
        reader, writer = await asyncio.open_connection("127.0.0.1", forward.local_port)
        with contextlib.closing(writer):
            await async_until(lambda: forward.clients)
            await end()
            assert await reader.read() == b""
        await async_until(lambda: not forward.connected and not forward.clients)
        await asyncio.to_thread(sshd.restart)
    assert list(fleet.forwards) == []
    assert (await fleet.forwards.add("node", str(forward.local_port))).local_port == forward.local_port


@pytest.mark.parametrize(
    ("sshd_and_fleet", "reason"),
    [([], "Connection refused"), (["AllowTcpForwarding no"], "AllowTcpForwarding")],
    indirect=["sshd_and_fleet"],
)
async def test_a_failed_client_leaves_its_reason(target, sshd_and_fleet, transport, reason):
    forward = await sshd_and_fleet[1].forwards.add("node", f"0:{target.port}")
    target.close()
    assert await exchange(forward) == b""
    await async_until(lambda: not forward.clients and forward.error)
    assert forward.error.startswith(f"cannot reach localhost:{target.port}: ")
    assert (reason if transport == "asyncssh" else "the port is closed, or forwarding is not allowed") in forward.error


async def test_refusals_add_nothing(target, sshd_and_fleet):
    sshd, fleet = sshd_and_fleet
    for one, node, message in (
        (fleet, "node", f"cannot listen on port {target.port}: address already in use"),
        (fleet, "other", "unknown node `other`"),
        (open_fleet(sshd, guard=GuardSettings(read_only=True)), "node", "read-only"),
    ):
        with pytest.raises(UsageError, match=message):
            await one.forwards.add(node, f"{target.port}:80")
        assert list(one.forwards) == []
