"""Resolve host names concurrently, without caching, and choose among their addresses.

A dead name server blocks a thread for up to 30 s. asyncio's executor has few threads and waits for them at exit, so
this module uses its own daemon threads.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket
import threading
from collections.abc import Callable, Sequence
from itertools import zip_longest
from queue import SimpleQueue
from typing import Any, NamedTuple

from ..errors import ConnectError, Evidence, SshError
from ..model import TcpFailure
from . import platform

THREADS = 256
ATTEMPT_DELAY = 0.25
"""Seconds until the next address is tried as well (RFC 8305, 5)."""
NO_REPLY = TcpFailure(is_refused=False)


class TcpError(ConnectError):
    """A failed TCP connection. `failure` is None unless it has failed in one of the usual ways."""

    def __init__(
        self, message: str, *, hint: str = "", evidence: Evidence | None = None, failure: TcpFailure | None = None
    ) -> None:
        super().__init__(message, hint=hint, evidence=evidence)
        self.failure = failure


def classify_errno(number: int | None, port: int | None) -> TcpFailure | None:
    """Return what an error number of connect(2) says about the host: it refused, or did not reply. Otherwise None."""
    if number == errno.ECONNREFUSED:
        return TcpFailure(is_refused=True, port=port)
    if number in (errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.EHOSTDOWN):
        return NO_REPLY
    return None


def get_tcp_failure(error: SshError) -> TcpFailure | None:
    return error.failure if isinstance(error, TcpError) else None


class ResolvedAddress(NamedTuple):
    """One result of getaddrinfo(3)."""

    family: int
    address: tuple[Any, ...]


class _LookupRequest(NamedTuple):
    """A name for a thread to resolve, and the future that gets the result."""

    host: str
    port: int
    family: int
    loop: asyncio.AbstractEventLoop
    future: asyncio.Future[list[ResolvedAddress]]


_requests: SimpleQueue[_LookupRequest] = SimpleQueue()
_threads = 0
"""How many threads have been started. They never end."""
_unfinished = 0
"""How many requests are waiting or being resolved."""
_counting = threading.Lock()
"""Protects the two counts."""


async def resolve_host(host: str, port: int, family: int = 0) -> list[ResolvedAddress]:
    """Return the TCP addresses of a name or IP address, preferred first.

    `family` is AF_INET, AF_INET6, or 0 for both. Raises OSError (socket.gaierror) or UnicodeError.
    """
    global _threads, _unfinished

    with contextlib.suppress(socket.gaierror):  # an IP address needs no name server, and so no thread
        return _getaddrinfo(host, port, family, socket.AI_NUMERICHOST)

    loop = asyncio.get_running_loop()
    future: asyncio.Future[list[ResolvedAddress]] = loop.create_future()
    with _counting:
        are_all_threads_busy = _threads <= _unfinished
        if are_all_threads_busy and _threads < THREADS:
            threading.Thread(target=_serve_requests, name="names", daemon=True).start()
            _threads += 1
        _unfinished += 1
    _requests.put(_LookupRequest(host, port, family, loop, future))
    return await future


async def connect_first(
    addresses: Sequence[ResolvedAddress], prepare: Callable[[socket.socket], None]
) -> tuple[socket.socket, ResolvedAddress]:
    """Connect to the first address that accepts, and return the socket and that address.

    As in RFC 8305, the attempts start one after another and then run in parallel. `prepare` gets each socket before it
    connects. If all attempts fail, this raises the OSError of a refusal, or else the last one.
    """
    loop = asyncio.get_running_loop()

    async def connect(target: ResolvedAddress) -> tuple[socket.socket, ResolvedAddress]:
        sock = platform.open_socket(target.family)
        try:
            prepare(sock)
            await loop.sock_connect(sock, target.address)
        except BaseException:
            sock.close()
            raise
        return sock, target

    if len(addresses) == 1:
        return await connect(addresses[0])

    waiting = _alternate_families(addresses)
    running: set[asyncio.Task[tuple[socket.socket, ResolvedAddress]]] = set()
    failure = OSError("the name has no address")
    try:
        while waiting or running:
            if waiting:
                running.add(asyncio.create_task(connect(waiting.pop(0))))
            delay = ATTEMPT_DELAY if waiting else None
            finished, _ = await asyncio.wait(running, timeout=delay, return_when=asyncio.FIRST_COMPLETED)
            for task in finished:
                running.remove(task)
                try:
                    return task.result()
                except OSError as error:
                    # Keep a refusal, because it shows that the host is up.
                    if not isinstance(failure, ConnectionRefusedError):
                        failure = error
        raise failure
    finally:
        # Cancel the other attempts. One that has connected in the meantime leaves a socket, which must be closed.
        for task in running:
            had_finished = not task.cancel()
            if had_finished and not task.exception():
                unused_socket, _ = task.result()
                unused_socket.close()


def _alternate_families(addresses: Sequence[ResolvedAddress]) -> list[ResolvedAddress]:
    """Order the addresses so that IPv6 and IPv4 take turns, beginning with the family of the first address."""
    preferred = [target for target in addresses if target.family == addresses[0].family]
    others = [target for target in addresses if target not in preferred]
    ordered: list[ResolvedAddress] = []
    for pair in zip_longest(preferred, others):
        ordered += [target for target in pair if target]
    return ordered


def _getaddrinfo(host: str, port: int, family: int, flags: int = 0) -> list[ResolvedAddress]:
    entries = socket.getaddrinfo(host, port, family, socket.SOCK_STREAM, 0, flags)  # 0: any protocol
    return [ResolvedAddress(family, address) for family, _type, _protocol, _name, address in entries]


def _serve_requests() -> None:
    """Resolve queued names for ever, in a thread, and hand each result to the event loop that asked for it."""
    global _unfinished
    while True:
        host, port, family, loop, future = _requests.get()
        error: Exception | None = None
        addresses: list[ResolvedAddress] = []
        try:
            addresses = _getaddrinfo(host, port, family)
        except Exception as failure:  # raised in the caller
            error = failure
        with _counting:
            _unfinished -= 1
        with contextlib.suppress(RuntimeError):  # the loop is already closed
            loop.call_soon_threadsafe(_set_result, future, addresses, error)


def _set_result(
    future: asyncio.Future[list[ResolvedAddress]], addresses: list[ResolvedAddress], error: Exception | None
) -> None:
    """Complete the future of a request, unless it was cancelled in the meantime."""
    if future.done():
        return
    if error:
        future.set_exception(error)
    else:
        future.set_result(addresses)
