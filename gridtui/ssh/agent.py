"""Keep the keys that the user has unlocked, and lend them to the system's `ssh` through a small SSH agent.

One passphrase thus serves all connection pools, rsync and Ansible. The keys belong to the function that has asked for
their passphrases, and stay in this process for as long as that function exists.

The protocol is draft-ietf-sshm-ssh-agent. A message begins with one byte for its type. A "string" is a length of four
bytes, followed by that many bytes. The "upstream" agent is the user's own, which gets the requests that ours cannot
answer.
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
"""Shows a question to the user. Returns the answer, or None if the user gives none."""

_Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]

# The types of messages.
_FAILURE = bytes([5])
_REQUEST_IDENTITIES = bytes([11])
_IDENTITIES_ANSWER = bytes([12])
_SIGN_REQUEST = bytes([13])
_SIGN_RESPONSE = bytes([14])
_EXTENSION = bytes([27])

_RSA_ALGORITHMS = {2: b"rsa-sha2-256", 4: b"rsa-sha2-512"}
"""The signature algorithm that each flag of a sign request asks for."""
_RSA_FLAGS = 2 | 4
_MAX_MESSAGE_BYTES = 256 << 10

_unlocked: weakref.WeakKeyDictionary[PassphrasePrompt, dict[bytes, asyncssh.SSHKey]] = weakref.WeakKeyDictionary()


def get_unlocked(ask: PassphrasePrompt | None) -> dict[bytes, asyncssh.SSHKey]:
    """Return the keys that were unlocked with passphrases from `ask`, by the content of their encrypted file.

    Callers add keys to the returned dictionary. Without `ask`, it is a new one each time, so nothing is kept.
    """
    with contextlib.suppress(TypeError):  # not every callable has weak references
        if ask:
            return _unlocked.setdefault(ask, {})
    return {}


@contextlib.asynccontextmanager
async def serve(ask: PassphrasePrompt | None, upstream: str | None) -> AsyncIterator[str]:
    """Run an agent that has the unlocked keys, and those of the agent at the socket `upstream`.

    Yields the path of its socket. If no key is unlocked, no agent runs, and it yields "".
    """
    keys = get_unlocked(ask)
    if not keys:
        yield ""
        return

    clients: set[asyncio.Task[None]] = set()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(_serve_client(reader, writer, keys, upstream))
        clients.add(task)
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


async def _serve_client(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    unlocked: dict[bytes, asyncssh.SSHKey],
    upstream_path: str | None,
) -> None:
    """Answer the requests of one client, until it disconnects or sends an invalid message."""
    keys = {key.public_data: key for key in unlocked.values()}
    with contextlib.ExitStack() as stack, contextlib.suppress(OSError, EOFError, ValueError):
        stack.callback(writer.close)

        upstream = None
        if upstream_path:
            with contextlib.suppress(OSError):
                upstream = await asyncio.open_unix_connection(upstream_path)
                _, upstream_writer = upstream
                stack.callback(upstream_writer.close)

        while True:
            request = await _read_message(reader)
            if _announces_forwarding(request):
                keys = {}  # With ForwardAgent, the user has meant to forward their own agent, and not these keys.
            reply = await _answer(request, keys, upstream)
            writer.write(_pack_string(reply))
            await writer.drain()


def _announces_forwarding(request: bytes) -> bool:
    """Whether ssh says with this request that it forwards the connection to a server (OpenSSH's PROTOCOL.agent)."""
    if request[:1] != _EXTENSION:
        return False
    extension, _ = _unpack_string(request[1:])
    is_forwarding = bool(request[-1])  # this flag is the last field of `session-bind`
    return extension == b"session-bind@openssh.com" and is_forwarding


async def _answer(request: bytes, keys: dict[bytes, asyncssh.SSHKey], upstream: _Streams | None) -> bytes:
    """Return the reply to one request. `keys` are our own, by their public key.

    We sign with our own keys, and add them to the list of identities. All else is left to the upstream agent, and
    fails without one.
    """
    kind = request[:1]
    if kind == _SIGN_REQUEST:
        public_key, arguments = _unpack_string(request[1:])
        if public_key in keys:
            return _sign(keys[public_key], arguments)

    reply = _FAILURE
    if upstream:
        upstream_reader, upstream_writer = upstream
        upstream_writer.write(_pack_string(request))
        reply = await _read_message(upstream_reader)

    if kind == _REQUEST_IDENTITIES:
        return _list_identities(keys, reply)
    return reply


def _sign(key: asyncssh.SSHKey, arguments: bytes) -> bytes:
    """Return the reply to a sign request. Its `arguments` are the data as a string, and then the flags."""
    data, flags = _unpack_string(arguments)
    algorithm = key.algorithm
    if algorithm == b"ssh-rsa":  # only with RSA, the client chooses among several hash functions
        rsa_flag = int.from_bytes(flags) & _RSA_FLAGS
        algorithm = _RSA_ALGORITHMS.get(rsa_flag, algorithm)
    return _SIGN_RESPONSE + _pack_string(key.sign(data, algorithm))


def _list_identities(keys: dict[bytes, asyncssh.SSHKey], upstream_reply: bytes) -> bytes:
    """Return the reply that lists our keys, and then those of the upstream agent.

    After the type, such a reply has the number of keys in four bytes, and then each key with a comment.
    """
    count = len(keys)
    entries = b"".join(_pack_string(public_key) + _pack_string(b"gridtui") for public_key in keys)
    if upstream_reply[:1] == _IDENTITIES_ANSWER:
        count += int.from_bytes(upstream_reply[1:5])
        entries += upstream_reply[5:]
    return _IDENTITIES_ANSWER + count.to_bytes(4) + entries


async def _read_message(reader: asyncio.StreamReader) -> bytes:
    """Read one message, which is sent as a string. Raises EOFError, or ValueError if it is too long."""
    size = int.from_bytes(await reader.readexactly(4))
    if size > _MAX_MESSAGE_BYTES:
        raise ValueError(size)
    return await reader.readexactly(size)


def _pack_string(data: bytes) -> bytes:
    return len(data).to_bytes(4) + data


def _unpack_string(data: bytes) -> tuple[bytes, bytes]:
    """Return the content of the string at the start of `data`, and the bytes after it."""
    end = 4 + int.from_bytes(data[:4])
    return data[4:end], data[end:]
