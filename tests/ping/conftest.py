"""Fixtures for network namespaces and for measuring event loop stalls."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator, Callable

import pytest

from tests.monitor.faults.namespace import Namespace

TRIES = 10
"""Attempts for a half-open handshake: Linux delays the last ACK by only 40 ms, and a busy machine may stall longer."""


@contextlib.asynccontextmanager
async def standstill() -> AsyncIterator[Callable[[], float]]:
    """Provides the longest event loop stall so far, in seconds."""
    longest = 0.0

    async def watch() -> None:
        nonlocal longest
        while True:
            before = time.monotonic()
            await asyncio.sleep(0.005)
            longest = max(longest, time.monotonic() - before)

    watching = asyncio.create_task(watch())
    try:
        yield lambda: longest
    finally:
        watching.cancel()


@pytest.fixture
def namespace() -> Namespace:
    if os.geteuid() != 0:
        pytest.skip("a network namespace of its own needs root")
    return Namespace()


@pytest.fixture
def raw() -> None:
    if os.geteuid() != 0:
        pytest.skip("raw sockets need root or CAP_NET_RAW")
