"""Messages between the main process and a worker: pickled lists of tuples, each with a length prefix.

Pickle is safe here: the socket pair is private to two processes of one program, and node output travels only as data inside the values.
"""

from __future__ import annotations

import asyncio
import copyreg
import io
import pickle
import socket
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from types import MappingProxyType
from typing import Any

Message = tuple[Any, ...]
"""A kind, followed by arguments."""

HEARTBEAT = 1.0
"""Seconds between a worker's signs of life."""
MAX_BACKLOG = 4 << 20
"""Unread bytes above which a link is congested: about 1,000 samples."""
MAX_FRAME = 128


def _freeze(values: dict[Any, Any]) -> Mapping[Any, Any]:
    return MappingProxyType(values)


_REDUCERS: dict[type, Any] = {**copyreg.dispatch_table, MappingProxyType: lambda proxy: (_freeze, (proxy.copy(),))}


class WorkerLink:
    """One end of the socket pair."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._outbox: list[Message] = []

    @classmethod
    async def open(cls, end: socket.socket) -> WorkerLink:
        return cls(*await asyncio.open_unix_connection(sock=end, limit=1 << 20))

    @property
    def congested(self) -> bool:
        return self._writer.transport.get_write_buffer_size() > MAX_BACKLOG

    def send(self, *message: Any) -> None:
        """Queue a message. Those of one iteration of the event loop travel together."""
        if not self._outbox:
            asyncio.get_running_loop().call_soon(self._flush)
        self._outbox.append(message)

    def split(self) -> None:
        """End the frame if it is full. The receiver runs nothing else between the messages of a frame."""
        if len(self._outbox) >= MAX_FRAME:
            self._flush()

    def _flush(self) -> None:
        messages = self._outbox
        self._outbox = []
        if messages and not self._writer.is_closing():
            pickler = pickle.Pickler(frame := io.BytesIO(), pickle.HIGHEST_PROTOCOL)
            pickler.dispatch_table = _REDUCERS
            pickler.dump(messages)
            self._writer.write(frame.tell().to_bytes(4) + frame.getvalue())

    async def receive(self) -> AsyncIterator[list[Message]]:
        """Yield messages until either end closes."""
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                size = int.from_bytes(await self._reader.readexactly(4))
                yield pickle.loads(await self._reader.readexactly(size))  # noqa: S301
                await asyncio.sleep(0)

    def close(self) -> None:
        self._writer.transport.abort()
