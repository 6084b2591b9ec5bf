"""A shell on a node that runs the functions of `node.sh`, one at a time, and exits when its input ends.

The output of each call is followed by a line `MARK STATUS ERROR`. The mark is random, so that no log can contain it.
"""

from __future__ import annotations

import asyncio
import re
import secrets
import time
from collections.abc import AsyncIterator
from datetime import UTC, tzinfo
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from ..._base.scripts import read_stripped_script
from ...errors import ConnectionLost, ProbeError, SshError
from ...inventory.become import build_password_input, build_root_shell
from ...model import clean
from ...ssh import quote
from .timestamps import find_zone

if TYPE_CHECKING:
    from ...ssh import Channel, Connection

_NAME = "gridtui-logs"
COMMAND = f"/bin/sh -s {_NAME}"
_SCRIPT = Path(__file__).with_name("node.sh")
TIMEOUT = 60.0
"""Seconds of silence after which a call fails, unless it follows a log."""
_GRACE = 1.0
"""Seconds that the shell gets to exit by itself."""
_DENIED = 77
"""The status of a call that has failed, but may succeed for root."""
_SUDO_FAILURES = (1, 126, 127)
"""The exit statuses if sudo refuses, cannot be run, or is missing."""
_MIN_SKEW = 5
"""Seconds. A smaller difference between the clocks may be rounding and latency."""
_HELLO = re.compile(r"(?P<uid>\d*) (?P<time>\d{1,10}) (?P<offset>[+-][01]\d[0-5]\d) (?P<zone_file>.*)", re.ASCII)
"""The reply to `hello`: the shell's uid, the seconds since the epoch, the offset from UTC, and the zone's file."""
_CHUNK = 1 << 15
"""Unread bytes at which the channel pauses."""

Privilege = Literal["login", "sudo shell", "sudo program", "sudo password"]
"""How a log is read: as the login, in a root shell, with sudo for each program, or in a root shell with a password.

A root shell can always terminate its programs, but sudoers may allow only `journalctl` or `docker`.
"""


class LogAccessError(ProbeError):
    """Access to a source was denied. Another `Privilege` may be able to read it."""


class LogShell:
    """One shell on a node. Calls raise SshError or ProbeError.

    It is the `ssh.Receiver` of its channel, which calls `received` and `closed`.
    """

    def __init__(self, privilege: Privilege, can_escalate: bool) -> None:
        self._privilege = privilege
        self.can_escalate = can_escalate
        """Whether another privilege is left to try, if this one is denied."""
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
        """Start the shell, send it the functions, and learn the node's clock and zone. `password` is for sudo."""
        if password:
            command = build_root_shell(_NAME)
        elif self._privilege == "sudo shell":
            command = f"sudo -n {COMMAND}"
        else:
            command = COMMAND
        script = read_stripped_script(_SCRIPT)
        if self._privilege == "sudo program":
            script += "sudo=1\n"  # node.sh then starts its programs with `sudo -n`

        self._channel = await connection.open(f"exec {command}", self)
        if password:
            self._channel.write(build_password_input(password))
        self._channel.write(script.encode())
        self._read_hello(await self.call("hello"))

    def _read_hello(self, output: bytes) -> None:
        """Store what the function `hello` has printed: whether we are root, and the node's time and zone."""
        reply = clean(output.rstrip(b"\n"), 300)
        hello = _HELLO.fullmatch(reply)
        if not hello:
            raise ProbeError(f"unexpected reply from the node: {reply}")
        if hello["uid"] == "0":
            self.can_escalate = False
        self.started = int(hello["time"])
        self.zone = find_zone(hello["zone_file"], hello["offset"], self.started)
        skew = self.started - time.time()
        self.skew = skew if abs(skew) > _MIN_SKEW else 0.0

    def now(self) -> float:
        """The time on the node."""
        return time.time() + self.skew

    def close(self) -> None:
        """End the shell's input, and close its channel a moment later.

        The shell should exit by itself first: closing a channel requests a signal, which sshd may log as an error.
        """
        self._ended = True
        if self._channel:
            self._channel.write_eof()
            self._channel.resume()  # `received` may have paused it
            asyncio.get_running_loop().call_later(_GRACE, self._channel.close)

    async def call(self, *words: object, limit: int = 1 << 20) -> bytes:
        """Run a function of node.sh with its arguments, and return its output, of at most `limit` bytes."""
        output = bytearray()
        async for chunk in self.stream(*words):
            output += chunk
            if len(output) > limit:
                raise ProbeError("unexpected reply from the node: too long")
        return bytes(output)

    async def stream(self, *words: object, follow: bool = False) -> AsyncIterator[bytes]:
        """Run a function of node.sh, and yield its output as it arrives. With `follow`, it may be silent for ever."""
        assert self._channel is not None
        mark = secrets.token_hex(12).encode()
        request = quote(*map(str, words)).encode(errors="surrogateescape")
        self._channel.write(b"call %s %s\n" % (mark, request))

        data = b""
        while mark not in data:
            # The end of `data` may be the start of the mark, and must not be yielded yet. Everything up to the last
            # newline is safe, because the mark contains none. So is everything before the last `len(mark)` bytes.
            safe_length = max(data.rfind(b"\n") + 1, len(data) - len(mark))
            if safe_length:
                yield data[:safe_length]
            data = data[safe_length:] + await self._read(follow)
        data, _, result = data.partition(mark)
        yield data
        await self._check_result(result)

    async def _check_result(self, result: bytes) -> None:
        """Read the line `STATUS ERROR`, whose start is in `result`, and raise an error unless the status is 0."""
        while b"\n" not in result and len(result) < 1000:
            result += await self._read(follow=False)
        status, _, error = clean(result.strip(), 300).partition(" ")
        if status == "0":
            return
        message = error or f"cannot read the log: exit status {status}"
        if status == str(_DENIED):
            raise LogAccessError(message)
        raise ProbeError(message)

    async def _read(self, follow: bool) -> bytes:
        """Return the next bytes of output. Without `follow`, wait for them no longer than TIMEOUT."""
        assert self._channel is not None
        await asyncio.sleep(0)  # a flood must not occupy the event loop
        while not self._unread:
            if self._ended:
                raise self._explain_end(self._channel)
            self._changed.clear()
            self._channel.resume()
            try:
                async with asyncio.timeout(None if follow else TIMEOUT):
                    await self._changed.wait()
            except TimeoutError:
                raise ConnectionLost(f"no reply within {TIMEOUT:g} s") from None
        data = bytes(self._unread[:_CHUNK])
        del self._unread[:_CHUNK]
        return data

    def _explain_end(self, channel: Channel) -> Exception:
        """Return the error for a shell that has ended in the middle of a call."""
        is_root_shell = self._privilege in ("sudo shell", "sudo password")
        has_said_hello = bool(self.started)
        if is_root_shell and not has_said_hello and channel.exit_status in _SUDO_FAILURES:
            return LogAccessError("sudo was refused")
        # `stderr` is sanitised, which has turned its last newline into a `·`.
        return self._error or ConnectionLost(channel.stderr.rstrip("·") or "the session ended")

    def received(self, data: bytes) -> None:
        """Store output of the shell for `_read`. If much is unread, pause the channel until `_read` resumes it."""
        if not self._ended:
            self._unread += data
            self._changed.set()
            if self._channel and len(self._unread) > _CHUNK:
                self._channel.pause()

    def closed(self, error: SshError | None) -> None:
        self._ended = True
        self._error = error
        self._changed.set()
