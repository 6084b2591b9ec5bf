"""An in-memory ssh-agent with one key for one feeder (draft-miller-ssh-agent, section 5).

A feeder is a node that logs in to another node, the receiver, to send it data. The feeder's ssh is this agent's client.
The agent signs only SSH logins (RFC 4252, section 7), and the private key never leaves this process. If the client
binds its session (`session-bind@openssh.com`, OpenSSH 8.9), the receiver's host key must be one that the controller has
verified.

A message begins with a byte for its type. A string in a message is a length of four bytes, followed by the content.
"""

from __future__ import annotations

import asyncio
import struct
from typing import Protocol

import asyncssh

# The types of the agent's messages.
FAILURE = 5
SUCCESS = 6
REQUEST_IDENTITIES = 11
IDENTITIES_ANSWER = 12
SIGN_REQUEST = 13
SIGN_RESPONSE = 14
EXTENSION = 27

MAX_MESSAGE = 64 * 1024
"""Bytes. A login request has about 500."""
USERAUTH_REQUEST = 50
"""The type of the SSH message that asks for a login."""
HOST_BOUND_METHOD = b"publickey-hostbound-v00@openssh.com"
"""A login with a public key, whose signed data also contains the server's host key."""
METHODS = (b"publickey", HOST_BOUND_METHOD)
_UINT32_SIZE = 4


class AgentReader(Protocol):
    """An asyncio or asyncssh stream reader."""

    async def readexactly(self, n: int) -> bytes: ...


class AgentWriter(Protocol):
    """An asyncio or asyncssh stream writer."""

    def write(self, data: bytes) -> None: ...
    async def drain(self) -> None: ...
    def close(self) -> None: ...


class FeederAgent:
    """Holds one ephemeral ed25519 key, and signs logins with it."""

    def __init__(self) -> None:
        self._key = asyncssh.generate_private_key("ssh-ed25519")
        self.hosts: set[bytes] = set()
        """The public host keys, in wire format, of the nodes that the feeder may log in to."""
        self.open = True
        """A closed agent signs nothing."""

    @property
    def public(self) -> str:
        """The public key in base64."""
        _algorithm, key, *_ = self._key.export_public_key("openssh").decode().split()
        return key

    async def serve(self, reader: AgentReader, writer: AgentWriter) -> None:
        """Serve one client until it disconnects."""
        bound = _SessionBinding()
        try:
            while True:
                size = int.from_bytes(await reader.readexactly(_UINT32_SIZE), "big")
                if not 0 < size <= MAX_MESSAGE:
                    return
                message = await reader.readexactly(size)
                writer.write(_pack_string(self.answer(message, bound)))
                await writer.drain()  # stops serving a client that does not read
        except asyncio.IncompleteReadError, OSError, asyncssh.Error:
            return
        finally:
            writer.close()

    def answer(self, message: bytes, bound: _SessionBinding | None = None) -> bytes:
        """Return the reply to a message, both without length prefix. Unknown and malformed requests fail.

        `bound` holds what the same client has said earlier about its session.
        """
        if bound is None:
            bound = _SessionBinding()
        try:
            message_type = message[0]
            body = message[1:]
            if message_type == REQUEST_IDENTITIES:
                return self._list_keys()
            if message_type == SIGN_REQUEST and self.open:
                return self._sign(body, bound)
            if message_type == EXTENSION:
                return self._bind_session(body, bound)
        except ValueError, struct.error, IndexError:
            pass
        return bytes([FAILURE])

    def _list_keys(self) -> bytes:
        """Return the reply that lists our key with its comment. A closed agent lists none."""
        # `>BI` packs one byte for the type, and four bytes for the number of keys.
        if not self.open:
            return struct.pack(">BI", IDENTITIES_ANSWER, 0)
        type_and_count = struct.pack(">BI", IDENTITIES_ANSWER, 1)
        return type_and_count + _pack_string(self._key.public_data) + _pack_string(b"gridtui-peers")

    def _sign(self, body: bytes, bound: _SessionBinding) -> bytes:
        """Return the reply to a request for a signature, which consists of a key, the data, and flags."""
        key, rest = _unpack_string(body)
        data, flags = _unpack_string(rest)
        if key != self._key.public_data or len(flags) != _UINT32_SIZE or not self._is_login(data, bound):
            return bytes([FAILURE])
        signature = self._key.sign(data, b"ssh-ed25519")
        return bytes([SIGN_RESPONSE]) + _pack_string(signature)

    def _bind_session(self, body: bytes, bound: _SessionBinding) -> bytes:
        """Record in `bound` which host and session the client is connected to, and return the reply.

        `body` has the extension's name, the server's host key and the session's id. Any other extension fails, and so
        does a client's second attempt to bind.
        """
        extension, rest = _unpack_string(body)
        if extension != b"session-bind@openssh.com" or bound.host is not None:
            return bytes([FAILURE])

        host, rest = _unpack_string(rest)
        session, _ = _unpack_string(rest)
        if host not in self.hosts:
            bound.host = b""  # sign nothing more for this client
            return bytes([FAILURE])
        bound.host = host
        bound.session = session
        return bytes([SUCCESS])

    def _is_login(self, data: bytes, bound: _SessionBinding) -> bool:
        """Return whether `data` is the signed part of a login with this key to an allowed host. Raises ValueError.

        RFC 4252, section 7, lists the fields in the order in which they are read here.
        """
        session, rest = _unpack_string(data)
        if not rest or rest[0] != USERAUTH_REQUEST:
            return False

        _user, rest = _unpack_string(rest[1:])
        service, rest = _unpack_string(rest)
        method, rest = _unpack_string(rest)
        has_signature = rest[:1] == b"\1"
        if service != b"ssh-connection" or method not in METHODS or not has_signature:
            return False

        algorithm, rest = _unpack_string(rest[1:])
        key, rest = _unpack_string(rest)
        if method == HOST_BOUND_METHOD:
            host, rest = _unpack_string(rest)
            if host not in self.hosts:
                return False
        if rest or algorithm != b"ssh-ed25519" or key != self._key.public_data:
            return False

        if bound.host is None:  # older clients do not bind their sessions
            return True
        return bound.host in self.hosts and bound.session == session


class _SessionBinding:
    """The session that one client is bound to."""

    def __init__(self) -> None:
        self.host: bytes | None = None
        """The server's host key. None until the client binds its session, and empty if that host is not allowed."""
        self.session = b""


def _pack_string(data: bytes) -> bytes:
    return struct.pack(">I", len(data)) + data


def _unpack_string(data: bytes) -> tuple[bytes, bytes]:
    """Return the content of the first string (RFC 4251, section 5), and the data after it. Raises ValueError."""
    size = int.from_bytes(data[:_UINT32_SIZE], "big")
    end = _UINT32_SIZE + size
    if len(data) < end:
        raise ValueError("truncated message")
    return data[_UINT32_SIZE:end], data[end:]
