"""Resolve host names concurrently, without caching.

A dead name server blocks a thread for up to 30 s. asyncio's executor has few threads and waits for them at exit, so this module uses its
own daemon threads.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from queue import SimpleQueue
from typing import Any, NamedTuple

THREADS = 256


class ResolvedAddress(NamedTuple):
    """One result of getaddrinfo(3)."""

    family: int
    address: tuple[Any, ...]


class _LookupRequest(NamedTuple):
    host: str
    port: int
    family: int
    loop: asyncio.AbstractEventLoop
    future: asyncio.Future[list[ResolvedAddress]]


_requests: SimpleQueue[_LookupRequest] = SimpleQueue()
_threads = _unfinished = 0
_counting = threading.Lock()


async def resolve_host(host: str, port: int, family: int = 0) -> list[ResolvedAddress]:
    """Return the TCP addresses of a name or IP address, preferred first. Raises OSError (socket.gaierror), UnicodeError."""
    with contextlib.suppress(socket.gaierror):
        return _getaddrinfo(host, port, family, socket.AI_NUMERICHOST)
    global _threads, _unfinished
    loop = asyncio.get_running_loop()
    future: asyncio.Future[list[ResolvedAddress]] = loop.create_future()
    with _counting:
        if _threads <= _unfinished and _threads < THREADS:
            threading.Thread(target=_serve_requests, name="names", daemon=True).start()
            _threads += 1
        _unfinished += 1
    _requests.put(_LookupRequest(host, port, family, loop, future))
    return await future


def _getaddrinfo(host: str, port: int, family: int, flags: int = 0) -> list[ResolvedAddress]:
    found = socket.getaddrinfo(host, port, family, socket.SOCK_STREAM, 0, flags)
    return [ResolvedAddress(family, address) for family, _, _, _, address in found]


def _serve_requests() -> None:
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
    if future.done():
        return
    if error:
        future.set_exception(error)
    else:
        future.set_result(addresses)
