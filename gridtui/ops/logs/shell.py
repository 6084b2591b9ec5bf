"""A shell on a node that runs the functions of `node.sh`, one at a time, and exits when its input ends."""

from __future__ import annotations

import asyncio
import re
import secrets
import time
from collections.abc import AsyncIterator
from datetime import UTC, tzinfo
from importlib.resources import files
from typing import TYPE_CHECKING, Literal

from ..._base.cancellation import time_limit
from ...errors import ConnectionLost, ProbeError, SshError
from ...inventory.become import build_password_input, build_root_shell
from ...model import clean
from ...ssh import quote
from .timestamps import find_zone

if TYPE_CHECKING:
    from ...ssh import Channel, Connection

_NAME = "gridtui-logs"
COMMAND = f"/bin/sh -s {_NAME}"
SCRIPT = files(__package__).joinpath("node.sh").read_bytes()
TIMEOUT = 60.0
"""Seconds of silence after which a call fails, unless it follows a log."""
_GRACE = 1.0
_DENIED = 77
_CHUNK = 1 << 15
"""Unread bytes at which the channel pauses."""

Privilege = Literal["login", "sudo shell", "sudo program", "sudo password"]
"""A root shell can always terminate its programs, but sudoers may allow only `journalctl` or `docker`."""


class LogAccessError(ProbeError):
    """Another `Privilege` may be able to read the source."""


class LogShell:
    """The `ssh.Receiver` of one shell. Calls raise SshError or ProbeError."""

    def __init__(self, privilege: Privilege, can_escalate: bool) -> None:
        self._privilege = privilege
        self.can_escalate = can_escalate
        self.zone: tzinfo = UTC
        self.started = 0
        """The node's time when the shell started."""
        self.skew = 0.0
        """Seconds by which the node's clock is ahead."""
        self._channel: Channel | None = None
        self._unread = bytearray()
        self._changed = asyncio.Event()
        self._ended = False
        self._error: SshError | None = None

    async def open(self, connection: Connection, password: str | None = None) -> None:
        sudo = "sudo -n " if self._privilege == "sudo shell" else ""
        self._channel = await connection.open(f"exec {build_root_shell(_NAME) if password else sudo + COMMAND}", self)
        if password:
            self._channel.write(build_password_input(password))
        self._channel.write(SCRIPT + (b"sudo=1\n" if self._privilege == "sudo program" else b""))
        reply = clean((await self.call("hello")).rstrip(b"\n"), 300)
        match = re.fullmatch(r"(\d*) (\d{1,10}) ([+-][01]\d[0-5]\d) (.*)", reply, re.ASCII)
        if not match:
            raise ProbeError(f"unexpected reply from the node: {reply}")
        self.can_escalate &= match[1] != "0"
        self.started = int(match[2])
        self.zone = find_zone(match[4], match[3], self.started)
        skew = self.started - time.time()
        self.skew = skew if abs(skew) > 5 else 0.0  # less may be rounding and latency

    def now(self) -> float:
        """The time on the node."""
        return time.time() + self.skew

    def close(self) -> None:
        """Let the shell exit by itself first: closing a channel requests a signal, which sshd may log as an error."""
        self._ended = True
        if self._channel:
            self._channel.write_eof()
            self._channel.resume()
            asyncio.get_running_loop().call_later(_GRACE, self._channel.close)

    async def call(self, *words: object, limit: int = 1 << 20) -> bytes:
        """Return the output of a function."""
        output = bytearray()
        async for chunk in self.stream(*words):
            output += chunk
            if len(output) > limit:
                raise ProbeError("unexpected reply from the node: too long")
        return bytes(output)

    async def stream(self, *words: object, follow: bool = False) -> AsyncIterator[bytes]:
        """Yield the output of a function as it arrives."""
        assert self._channel is not None
        mark = secrets.token_hex(12).encode()
        self._channel.write(b"call %s %s\n" % (mark, quote(*map(str, words)).encode(errors="surrogateescape")))
        data = b""
        while mark not in data:
            # Hold back what may be the start of the mark.
            end = max(data.rfind(b"\n") + 1, len(data) - len(mark))
            if end:
                yield data[:end]
            data = data[end:] + await self._read(follow)
        data, _, result = data.partition(mark)
        yield data
        while b"\n" not in result and len(result) < 1000:
            result += await self._read(False)
        status, _, error = clean(result.strip(), 300).partition(" ")
        if status != "0":
            kind = LogAccessError if status == str(_DENIED) else ProbeError
            raise kind(error or f"cannot read the log: exit status {status}")

    async def _read(self, follow: bool) -> bytes:
        assert self._channel is not None
        await asyncio.sleep(0)  # a flood must not occupy the event loop
        while not self._unread:
            if self._ended:
                is_root_shell = self._privilege in ("sudo shell", "sudo password")
                if is_root_shell and not self.started and self._channel.exit_status in (1, 126, 127):
                    raise LogAccessError("sudo was refused")
                raise self._error or ConnectionLost(self._channel.stderr.rstrip("·") or "the session ended")
            self._changed.clear()
            self._channel.resume()
            try:
                async with time_limit(None if follow else TIMEOUT):
                    await self._changed.wait()
            except TimeoutError:
                raise ConnectionLost(f"no reply within {TIMEOUT:g} s") from None
        data = bytes(self._unread[:_CHUNK])
        del self._unread[:_CHUNK]
        return data

    def received(self, data: bytes) -> None:
        if not self._ended:
            self._unread += data
            self._changed.set()
            if self._channel and len(self._unread) > _CHUNK:
                self._channel.pause()

    def closed(self, error: SshError | None) -> None:
        self._ended = True
        self._error = error
        self._changed.set()
