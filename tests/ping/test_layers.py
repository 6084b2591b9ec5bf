"""Name resolution, TCP, the SSH banner and layer diagnosis, against real servers on loopback."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import asyncssh
import pytest

from gridtui._base import platform
from gridtui.errors import BannerError, ConnectError, ResolveError
from gridtui.model import Layer, PingMethod
from gridtui.ping import Pinger, check_tcp, diagnose, diagnose_tcp, find_source_address, read_banner, resolve_address

from .conftest import TRIES, Namespace


@asynccontextmanager
async def server(*pieces: bytes, close: bool = True, host: str = "127.0.0.1") -> AsyncIterator[int]:
    """Yield the port of a server that sends `pieces`, then closes or stays silent."""
    ends: list[asyncio.StreamWriter] = []

    async def talk(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        ends.append(writer)
        for piece in pieces:
            writer.write(piece)
            await asyncio.sleep(0)
        if close:
            writer.close()

    running = await asyncio.start_server(talk, host, 0)
    try:
        yield running.sockets[0].getsockname()[1]
    finally:
        running.close()
        for writer in ends:
            writer.transport.abort()
        await running.wait_closed()


@pytest.mark.parametrize(
    ("pieces", "expected"),
    [
        ([b"SSH-2.0-OpenSSH_9.2p1 Debian-2+deb12u3\r\n"], "SSH-2.0-OpenSSH_9.2p1 Debian-2+deb12u3"),
        ([b"SSH-2.0-dropbear\n"], "SSH-2.0-dropbear"),
        ([b"SSH-1.99-Cisco-1.25\r\n"], "SSH-1.99-Cisco-1.25"),
        ([b"SS", b"H-2", b".0-x\r", b"\n"], "SSH-2.0-x"),
        ([b"Welcome\r\n\r\nNo SSH-2.0-here\r\n", b"SSH-2.0-x\r\n"], "SSH-2.0-x"),
        ([b"x" * 5000 + b"\r\n" + b"SSH-2.0-x\r\n"], "SSH-2.0-x"),
        ([b"SSH-2.0-x\r\n" + b"\0" * 9000], "SSH-2.0-x"),
        ([b"SSH-2.0-" + b"x" * 245 + b"\r\n"], "SSH-2.0-" + "x" * 245),
        ([b"SSH-2.0-\x1b[2Jx\xff\x00\r\n"], "SSH-2.0-·[2Jx�·"),
    ],
    ids=[
        "openssh",
        "no CR",
        "1.99",
        "in pieces",
        "lines before",
        "long line before",
        "more after",
        "longest",
        "hostile",
    ],
)
async def test_valid_banner(pieces: list[bytes], expected: str) -> None:
    async with server(*pieces, close=False) as port:
        assert await read_banner("127.0.0.1", port, 5) == expected


async def test_a_real_ssh_server() -> None:
    async with asyncssh.listen("::1", 0, server_host_keys=[asyncssh.generate_private_key("ssh-ed25519")]) as real:
        assert (await read_banner("::1", real.get_port(), 5)).startswith("SSH-2.0-AsyncSSH")
        assert await diagnose("::1", real.get_port(), 5) == (None, "")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pieces", "text"),
    [
        ([], "closed the connection before the SSH banner; sshd may be throttling"),
        ([b"Exceeded MaxStartups\r\n"], "sent 'Exceeded MaxStartups' and closed before the SSH banner"),
        ([b"SSH-2.0"], "sent 'SSH-2.0' and closed before the SSH banner"),
        ([b"SSH-1.5-old\r\n"], "unsupported protocol 'SSH-1.5-old', not SSH 2.0"),
        ([b"SSH-2.0-" + b"x" * 246 + b"\r\n"], "longer than 255 bytes"),
        ([b"SSH-2.0-" + b"x" * 300], "longer than 255 bytes"),
        ([b"HTTP/1.1 400 \x1b[31mBad\r\n\r\n", b"y" * 20000], "received 'HTTP/1.1 400 ·[31mBad'"),
        ([b"z" * 20000], "no SSH banner in the first 16384 bytes"),
        ([b"\n" * 20000], "no SSH banner in the first 16384 bytes"),
    ],
)
@pytest.mark.parametrize("close", [True, False])
async def test_invalid_banner(pieces: list[bytes], text: str, close: bool) -> None:
    patience = 10.0
    if not close and "closed" in text:
        patience = 0.5
        text = "received no SSH banner within 0.5 s"
    async with server(*pieces, close=close) as port:
        with pytest.raises(BannerError) as caught:
            await read_banner("127.0.0.1", port, patience)
        assert text in str(caught.value)
        assert str(caught.value).startswith(f"127.0.0.1 port {port}: ")
        assert str(caught.value).isprintable()
        assert await diagnose("127.0.0.1", port, patience, True) == (Layer.BANNER, str(caught.value))


async def test_endless_banner_is_cut_off() -> None:
    async def talk(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while not writer.is_closing():
            writer.write(b"all work and no play\r\n" * 100)
            await writer.drain()

    def quiet(_: asyncio.AbstractEventLoop, context: dict[str, object]) -> None:
        assert isinstance(context.get("exception"), ConnectionError)  # the server notices the disconnect

    asyncio.get_running_loop().set_exception_handler(quiet)
    async with await asyncio.start_server(talk, "127.0.0.1", 0) as running:
        with pytest.raises(BannerError, match="16384 bytes"):
            await read_banner("127.0.0.1", running.sockets[0].getsockname()[1], 5)


@pytest.mark.skipif(not platform.LINUX, reason="only Linux has it")
async def test_tcp_leaves_no_connection(unused_tcp_port: int) -> None:
    accepted: list[object] = []
    async with await asyncio.start_server(lambda *streams: accepted.append(streams), "127.0.0.1", 0) as running:
        for _ in range(TRIES):
            accepted.clear()
            for _ in range(20):
                await check_tcp("127.0.0.1", running.sockets[0].getsockname()[1], 5)
                assert await diagnose_tcp("127.0.0.1", running.sockets[0].getsockname()[1], 5, lambda: False) == (
                    None,
                    "",
                )
            await asyncio.sleep(0.1)
            if not accepted:
                break
    assert not accepted
    with pytest.raises(
        ConnectError, match=f"127.0.0.1 port {unused_tcp_port}: connection refused; is sshd running"
    ) as caught:
        await check_tcp("127.0.0.1", unused_tcp_port, 5)
    assert isinstance(caught.value.__cause__, ConnectionRefusedError)


@pytest.mark.parametrize(("host", "port"), [("node1", 22), ("127.0.0.1", 70000), ("\x1b[0m", 22)])
async def test_connection_errors(host: str, port: int) -> None:
    with pytest.raises(ConnectError) as caught:
        await check_tcp(host, port, 5)
    assert str(caught.value).isprintable()


@pytest.mark.slow
def test_the_first_layer_that_fails(namespace: Namespace) -> None:
    async def work(namespace: Namespace) -> None:
        with namespace.router(), Pinger.open(PingMethod.RAW) as pinger:
            # This machine's own address says nothing about its network.
            own_address = find_source_address("198.18.2.1")
            assert own_address and find_source_address(own_address) is None
            # No reply and no ICMP error.
            layer, why = await diagnose("198.18.2.1", 22, 0.3, pinger=pinger)
            assert (layer, why) == (Layer.ICMP, "no answer")
            layer, why = await diagnose("198.18.2.1", 22, 0.3)
            assert (layer, why) == (Layer.ICMP, "198.18.2.1 port 22: no answer within 0.3 s")
            # The router sends an ICMP error.
            layer, why = await diagnose("198.18.1.1", 22, 5, pinger=pinger)
            assert (layer, why) == (Layer.ICMP, "destination host unreachable, reported by 198.18.0.1")
            # It answers echoes, but no TCP.
            layer, why = await diagnose("198.18.2.1", 22, 0.3, True)
            assert layer is Layer.TCP
            assert "no answer within 0.3 s" in why
            # A refused connection is an answer, whatever ICMP says.
            layer, why = await diagnose("198.18.0.1", 22, 5, False)
            assert layer is Layer.TCP
            assert "connection refused" in why
            # A half-open handshake gives the same result, using the latest ping state.
            for answering, layer in ((True, Layer.TCP), (False, Layer.ICMP)):
                assert (await diagnose_tcp("198.18.2.1", 22, 0.3, lambda answering=answering: answering))[0] is layer  # type: ignore[misc]
            assert (await diagnose_tcp("198.18.0.1", 22, 5, lambda: False))[0] is Layer.TCP
            # ICMP is filtered, but all else works.
            namespace.sysctl("ipv4.icmp_echo_ignore_all", "1")
            async with server(b"SSH-2.0-x\r\n") as port:
                assert await diagnose("127.0.0.1", port, 0.5, pinger=pinger) == (None, "")
                assert await diagnose("127.0.0.1", port, 5, False) == (None, "")

    namespace.run(work)


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("127.0.0.1", ("127.0.0.1", socket.AF_INET)),
        ("::1", ("::1", socket.AF_INET6)),
        ("[::1]", ("::1", socket.AF_INET6)),
        ("fe80::1%lo", ("fe80::1%lo", socket.AF_INET6)),
        ("127.1", ("127.0.0.1", socket.AF_INET)),
    ],
)
async def test_address_needs_no_lookup(host: str, expected: tuple[str, int]) -> None:
    assert await resolve_address(host) == expected


async def test_a_name_is_looked_up() -> None:
    assert (await resolve_address("localhost"))[0] in ("127.0.0.1", "::1")


@pytest.mark.parametrize("host", ["", "no-such-host.invalid", "a\0b", "x" * 300, "a..b", "\x1b[31mred", "[]", "-"])
async def test_a_name_without_an_address(host: str) -> None:
    with pytest.raises(ResolveError) as caught:
        await resolve_address(host)
    assert str(caught.value).isprintable()
    assert caught.value.layer == "icmp"


async def test_dead_name_server_times_out_without_blocking(monkeypatch: pytest.MonkeyPatch) -> None:
    """Closing the event loop, which waits for its own threads, is not blocked either."""
    asked = threading.Semaphore(0)
    ended = threading.Event()
    real = socket.getaddrinfo

    def silent(host: str, *words: Any) -> Any:
        if host.startswith("node") and not words[-1]:
            asked.release()
            ended.wait()
            raise socket.gaierror
        return real(host, *words)

    monkeypatch.setattr(socket, "getaddrinfo", silent)
    try:
        dead = [asyncio.create_task(resolve_address(f"node{number}", 50)) for number in range(100)]
        for _ in dead:
            assert await asyncio.to_thread(asked.acquire, timeout=30)
        assert (await resolve_address("localhost", 30))[0] in ("127.0.0.1", "::1")
        with pytest.raises(ResolveError, match=r"no name server answered within 0.1 s"):
            await resolve_address("node", 0.1)
        assert all(one.cancel() for one in dead)
    finally:
        ended.set()


@pytest.mark.slow
def test_lookups_reuse_their_threads():
    script = """
import asyncio, threading
from gridtui._base.lookup import resolve_host

async def main():
    for _ in range(200):
        await asyncio.gather(*(resolve_host("localhost", 22) for _ in range(10)))
    print(threading.active_count() - 1)

asyncio.run(main())
"""
    assert int(subprocess.check_output([sys.executable, "-c", script])) <= 10
