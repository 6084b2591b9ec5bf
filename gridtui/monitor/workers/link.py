"""Messages between the main process and a worker.

A message is a tuple. Messages travel in *frames*: a pickled list of them, after four bytes that give its length.

Pickle is safe here: the socket pair is private to two processes of one program, and node output travels only as data
inside the values.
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
"""Messages after which `split` ends a frame."""
_LENGTH_BYTES = 4


def _freeze(values: dict[Any, Any]) -> Mapping[Any, Any]:
    """Rebuild a read-only mapping in the receiving process. Pickle cannot name `MappingProxyType` itself."""
    return MappingProxyType(values)


def _reduce_proxy(proxy: MappingProxyType[Any, Any]) -> tuple[Any, ...]:
    """Tell pickle how to send a read-only mapping: as a call of `_freeze` with a plain dictionary."""
    return _freeze, (proxy.copy(),)


_REDUCERS: dict[type, Any] = {**copyreg.dispatch_table, MappingProxyType: _reduce_proxy}


class WorkerLink:
    """Sends and receives messages at one end of the socket pair."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._outbox: list[Message] = []

    @classmethod
    async def open(cls, end: socket.socket) -> WorkerLink:
        """Return a link over a connected Unix socket."""
        reader, writer = await asyncio.open_unix_connection(sock=end, limit=1 << 20)
        return cls(reader, writer)

    @property
    def congested(self) -> bool:
        """Whether the other end has fallen so far behind that senders should hold back."""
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
        """Send the queued messages as one frame. They are dropped if the link is closed."""
        messages = self._outbox
        self._outbox = []
        if not messages or self._writer.is_closing():
            return
        buffer = io.BytesIO()
        pickler = pickle.Pickler(buffer, pickle.HIGHEST_PROTOCOL)
        pickler.dispatch_table = _REDUCERS
        pickler.dump(messages)
        frame = buffer.getvalue()
        self._writer.write(len(frame).to_bytes(_LENGTH_BYTES) + frame)

    async def receive(self) -> AsyncIterator[list[Message]]:
        """Yield the messages of each frame, until either end closes."""
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                size = int.from_bytes(await self._reader.readexactly(_LENGTH_BYTES))
                yield pickle.loads(await self._reader.readexactly(size))  # noqa: S301
                await asyncio.sleep(0)  # a backlog must not starve other tasks

    def close(self) -> None:
        self._writer.transport.abort()
