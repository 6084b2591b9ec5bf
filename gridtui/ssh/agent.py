"""Keep the keys that the user has unlocked, and lend them to the system's `ssh` through an agent (draft-ietf-sshm-ssh-agent).

One passphrase thus serves all pools, rsync and Ansible. The keys stay in this process for as long as the prompt function exists.
"""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING

from .._base import platform

if TYPE_CHECKING:
    import asyncssh

PassphrasePrompt = Callable[[str], Awaitable[str | None]]

_FAILURE, _LIST, _LISTED, _SIGN, _SIGNED, _EXTENSION = (bytes([number]) for number in (5, 11, 12, 13, 14, 27))
_RSA = {2: b"rsa-sha2-256", 4: b"rsa-sha2-512"}
_MAX_MESSAGE = 256 << 10

_unlocked: weakref.WeakKeyDictionary[PassphrasePrompt, dict[bytes, asyncssh.SSHKey]] = weakref.WeakKeyDictionary()


def get_unlocked(ask: PassphrasePrompt | None) -> dict[bytes, asyncssh.SSHKey]:
    """The keys that this prompt has unlocked, by the content of their encrypted file."""
    with contextlib.suppress(TypeError):  # not every callable has weak references
        if ask:
            return _unlocked.setdefault(ask, {})
    return {}


@contextlib.asynccontextmanager
async def serve(ask: PassphrasePrompt | None, upstream: str | None) -> AsyncIterator[str]:
    """Yield the socket of an agent with the unlocked keys and those of the agent at `upstream`; '' if none is unlocked."""
    keys = get_unlocked(ask)
    if not keys:
        yield ""
        return
    clients: set[asyncio.Task[None]] = set()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        clients.add(task := asyncio.create_task(_answer(reader, writer, keys, upstream)))
        task.add_done_callback(clients.discard)

    with tempfile.TemporaryDirectory(prefix="gridtui-", dir=platform.get_short_temporary_directory()) as folder:
        server = await asyncio.start_unix_server(accept, Path(folder, "agent"))
        try:
            yield f"{folder}/agent"
        finally:
            server.close()
            for task in clients:
                task.cancel()
            await asyncio.gather(*clients, return_exceptions=True)


async def _answer(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    unlocked: dict[bytes, asyncssh.SSHKey],
    upstream: str | None,
) -> None:
    keys = {key.public_data: key for key in unlocked.values()}
    with contextlib.ExitStack() as stack, contextlib.suppress(OSError, EOFError, ValueError):
        stack.callback(writer.close)
        other = None
        with contextlib.suppress(OSError):
            other = await asyncio.open_unix_connection(upstream) if upstream else None
            if other:
                stack.callback(other[1].close)
        while True:
            request = await _read(reader)
            reply = _FAILURE
            kind, (first, rest) = request[:1], _split(request[1:])
            if kind == _EXTENSION and first == b"session-bind@openssh.com" and request[-1]:
                keys = {}  # ForwardAgent was meant for the user's agent
            if kind == _SIGN and (key := keys.get(first)):
                data, flags = _split(rest)
                algorithm = _RSA.get(int.from_bytes(flags) & 6) if key.algorithm == b"ssh-rsa" else None
                reply = _SIGNED + _join(key.sign(data, algorithm or key.algorithm))
            elif other:
                other[1].write(_join(request))
                reply = await _read(other[0])
            if kind == _LIST:
                count, listed = (int.from_bytes(reply[1:5]), reply[5:]) if reply[:1] == _LISTED else (0, b"")
                own = b"".join(_join(blob) + _join(b"gridtui") for blob in keys)
                reply = _LISTED + (count + len(keys)).to_bytes(4) + own + listed
            writer.write(_join(reply))
            await writer.drain()


async def _read(reader: asyncio.StreamReader) -> bytes:
    size = int.from_bytes(await reader.readexactly(4))
    if size > _MAX_MESSAGE:
        raise ValueError(size)
    return await reader.readexactly(size)


def _join(data: bytes) -> bytes:
    return len(data).to_bytes(4) + data


def _split(data: bytes) -> tuple[bytes, bytes]:
    end = 4 + int.from_bytes(data[:4])
    return data[4:end], data[end:]
