"""An in-memory ssh-agent with one key for one feeder (draft-miller-ssh-agent, section 5).

It signs only SSH logins (RFC 4252, section 7), and the private key never leaves this process. If the client binds its session
(`session-bind@openssh.com`, OpenSSH 8.9), the receiver's host key must be one that the controller has verified.
"""

from __future__ import annotations

import asyncio
import struct
from typing import Protocol

import asyncssh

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
METHODS = (b"publickey", b"publickey-hostbound-v00@openssh.com")


class AgentReader(Protocol):
    """An asyncio or asyncssh stream reader."""

    async def readexactly(self, n: int) -> bytes: ...


class AgentWriter(Protocol):
    """An asyncio or asyncssh stream writer."""

    def write(self, data: bytes) -> None: ...
    async def drain(self) -> None: ...
    def close(self) -> None: ...


class FeederAgent:
    """Holds one ephemeral ed25519 key. `hosts` are the public host keys (wire format) that the feeder may log in to."""

    def __init__(self) -> None:
        self._key = asyncssh.generate_private_key("ssh-ed25519")
        self.hosts: set[bytes] = set()
        self.open = True
        """A closed agent signs nothing."""

    @property
    def public(self) -> str:
        """The public key in base64."""
        return self._key.export_public_key("openssh").decode().split()[1]

    async def serve(self, reader: AgentReader, writer: AgentWriter) -> None:
        """Serve one client until it disconnects."""
        bound = _SessionBinding()
        try:
            while True:
                (size,) = struct.unpack(">I", await reader.readexactly(4))
                if not 0 < size <= MAX_MESSAGE:
                    return
                answer = self.answer(await reader.readexactly(size), bound)
                writer.write(struct.pack(">I", len(answer)) + answer)
                await writer.drain()  # stops serving a client that does not read
        except (asyncio.IncompleteReadError, OSError, asyncssh.Error):
            return
        finally:
            writer.close()

    def answer(self, message: bytes, bound: _SessionBinding | None = None) -> bytes:
        """Return the reply to a message, both without length prefix. Unknown requests fail."""
        bound = bound if bound is not None else _SessionBinding()
        try:
            if message[0] == REQUEST_IDENTITIES:
                keys = [_pack_string(self._key.public_data) + _pack_string(b"gridtui-peers")] if self.open else []
                return struct.pack(">BI", IDENTITIES_ANSWER, len(keys)) + b"".join(keys)
            if message[0] == SIGN_REQUEST and self.open:
                blob, rest = _unpack_string(message[1:])
                data, rest = _unpack_string(rest)
                if blob == self._key.public_data and len(rest) == 4 and self._is_login(data, bound):
                    return bytes([SIGN_RESPONSE]) + _pack_string(self._key.sign(data, b"ssh-ed25519"))
            if message[0] == EXTENSION:
                name, rest = _unpack_string(message[1:])
                if name == b"session-bind@openssh.com" and bound.host is None:
                    host, rest = _unpack_string(rest)
                    session, _ = _unpack_string(rest)
                    if host in self.hosts:
                        bound.host = host
                        bound.session = session
                        return bytes([SUCCESS])
                    bound.host = b""  # unknown host: sign nothing more for this client
        except (ValueError, struct.error, IndexError):
            pass
        return bytes([FAILURE])

    def _is_login(self, data: bytes, bound: _SessionBinding) -> bool:
        """Return whether `data` is the signed part of a login with this key to an allowed host."""
        session, rest = _unpack_string(data)
        if not rest or rest[0] != USERAUTH_REQUEST:
            return False
        _user, rest = _unpack_string(rest[1:])
        service, rest = _unpack_string(rest)
        method, rest = _unpack_string(rest)
        if service != b"ssh-connection" or method not in METHODS or rest[:1] != b"\1":
            return False
        algorithm, rest = _unpack_string(rest[1:])
        key, rest = _unpack_string(rest)
        if method == METHODS[1]:
            host, rest = _unpack_string(rest)
            if host not in self.hosts:
                return False
        known = bound.host is None or (bound.host in self.hosts and bound.session == session)
        return known and algorithm == b"ssh-ed25519" and key == self._key.public_data and not rest


class _SessionBinding:
    """The session that one client is bound to."""

    def __init__(self) -> None:
        self.host: bytes | None = None
        self.session = b""


def _pack_string(data: bytes) -> bytes:
    return struct.pack(">I", len(data)) + data


def _unpack_string(data: bytes) -> tuple[bytes, bytes]:
    """Split off the first string (RFC 4251, section 5). Raises ValueError."""
    if len(data) < 4 or len(data) - 4 < (size := struct.unpack(">I", data[:4])[0]):
        raise ValueError("truncated message")
    return data[4 : 4 + size], data[4 + size :]
