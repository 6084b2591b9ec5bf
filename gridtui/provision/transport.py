"""Hardens paramiko against slow, strict or hostile servers.

paramiko reads an unlimited banner and unlimited packets before the login, so it reads through a `LimitedStream`.

RFC 4252 expects one SSH_MSG_SERVICE_REQUEST per connection. paramiko's older transport sends one per attempt, which
strict servers treat as an attack. Its newer one has no timeout and can miss an immediate reply. `LoginTransport` fixes
both.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import paramiko
from paramiko import Message, auth_handler, common, transport

from ..model import clean

_Base: Any = transport.ServiceRequestingTransport  # newer than the stubs
_Handler: Any = auth_handler.AuthOnlyHandler

_POLL_INTERVAL = 0.005


class _AuthHandler(_Handler):  # type: ignore[misc]
    """paramiko's handler for authentication, changed so that it cannot miss an immediate reply."""

    def send_auth_request(
        self, username: str, method: str, finish_message: Callable[[Message], None] | None = None
    ) -> Any:
        """Send one authentication request (RFC 4252, section 5), and wait for the reply.

        `finish_message` adds the fields that are specific to the method.
        """
        self.auth_method = method
        self.username = username
        message = Message()
        message.add_byte(common.cMSG_USERAUTH_REQUEST)
        for text in (username, "ssh-connection", method):
            message.add_string(text)
        if finish_message:
            finish_message(message)

        # The event has to exist before the request is sent, or a quick reply would be missed.
        event = threading.Event()
        self.auth_event = event
        with self.transport.lock:
            self.transport._send_message(message)
        return self.wait_for_response(event)


class LoginTransport(_Base):  # type: ignore[misc]
    """A client transport whose `auth_timeout` also covers the service request."""

    def get_auth_handler(self) -> Any:
        return _AuthHandler(self)

    def ensure_session(self) -> None:
        """Ask for the authentication service, once. Raises SSHException, EOFError, TimeoutError."""
        if self._service_userauth_accepted:  # paramiko's thread sets this when the server's reply arrives
            return
        if not self.active or not self.initial_kex_done:  # kex is the key exchange
            raise paramiko.SSHException("no session to authenticate")
        self.auth_handler = self.get_auth_handler()  # a banner may come before the service is granted
        message = Message()
        message.add_byte(common.cMSG_SERVICE_REQUEST)
        message.add_string("ssh-userauth")
        self._send_message(message)

        deadline = time.monotonic() + self.auth_timeout
        while not self._service_userauth_accepted:
            if not self.is_active():
                raise self.get_exception() or EOFError()
            if time.monotonic() > deadline:
                raise TimeoutError
            time.sleep(_POLL_INTERVAL)


LOGIN_BUDGET = 256 << 10
"""Bytes that a server may send before the login: about 12 times the key exchange and the longest banner."""


class SocketLike(Protocol):
    """The socket methods that paramiko needs. Its channels also have them."""

    def recv(self, size: int, /) -> bytes: ...
    def send(self, data: bytes, /) -> int: ...
    def settimeout(self, seconds: float | None, /) -> None: ...
    def close(self) -> None: ...


class BudgetExceeded(EOFError):
    """The server sent too much. An EOFError, so that paramiko closes the connection."""


class LimitedStream:
    """A stream that reads at most `budget` bytes. Callers raise the budget when they expect more.

    `process` is the ProxyCommand at the other end of the stream, if there is one.
    """

    def __init__(self, stream: SocketLike, process: subprocess.Popen[bytes] | None = None) -> None:
        self._stream = stream
        self._process = process
        self._closed = False  # paramiko reads this name
        self.budget = LOGIN_BUDGET
        self.received = 0
        """Total bytes read."""
        self.flooded = False
        """Whether the budget ran out."""

    def recv(self, size: int) -> bytes:
        if self.budget <= 0:
            self.flooded = True
            raise BudgetExceeded
        data = self._stream.recv(size)
        self.budget -= len(data)
        self.received += len(data)
        return data

    def send(self, data: bytes) -> int:
        return self._stream.send(data)

    def settimeout(self, seconds: float | None) -> None:
        self._stream.settimeout(seconds)

    def close(self) -> None:
        """Close the stream and terminate the ProxyCommand's process group. Idempotent."""
        self._closed = True
        with contextlib.suppress(OSError, EOFError):
            self._stream.close()
        process = self._process
        if process:
            self._process = None
            _terminate_group(process)


def _terminate_group(process: subprocess.Popen[bytes]) -> None:
    """End a process and its group: with SIGTERM, and with SIGKILL if it is still running after a second."""
    for number in (signal.SIGTERM, signal.SIGKILL):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, number)
        try:
            process.wait(1.0)
        except subprocess.TimeoutExpired:
            continue
        return


def open_tcp(host: str, port: int, timeout: float) -> LimitedStream:
    """Connect over TCP, trying each of the host's addresses. Raises OSError, TimeoutError."""
    return LimitedStream(socket.create_connection((host, port), timeout))


def open_proxy_command(command: str) -> LimitedStream:
    """Start a ProxyCommand (ssh_config(5)) in the user's shell. Raises OSError."""
    shell = shutil.which(os.environ.get("SHELL", "")) or "/bin/sh"
    ours, theirs = socket.socketpair()
    try:
        process = subprocess.Popen(
            [shell, "-c", f"exec {command}"],
            stdin=theirs.fileno(),
            stdout=theirs.fileno(),
            stderr=subprocess.DEVNULL,
            start_new_session=True,  # its own process group, so that `close` can end its children too
        )
    except BaseException:
        ours.close()
        raise
    finally:
        theirs.close()
    return LimitedStream(ours, process)


MAX_PROMPTS = 4
"""Prompts that a server may send in one login."""
_MAX_SEARCHED_CHARACTERS = 2000
"""How much of a server's text is searched with `EXPIRED`, which is slow on long texts."""

EXPIRED = re.compile(
    r"(new|current|old)\b.*password|password.*\b(expired|aged|change)|(expired|change).*password", re.I | re.S
)
"""PAM's English messages for an expired password (pam_unix(8))."""


class UnexpectedPrompt(Exception):
    """The server asked for something other than the password, or for a new one (`expired`)."""

    def __init__(self, text: str, *, expired: bool = False) -> None:
        super().__init__(text)
        self.expired = expired


class PromptResponder:
    """Answers keyboard-interactive authentication: sends the password once, and only to a hidden prompt."""

    def __init__(self, text: str) -> None:
        self._password: str | None = text
        """None once it has been sent."""
        self._prompt_count = 0

    def answer(self, title: str, instructions: str, prompts: Sequence[tuple[str, bool]]) -> list[str]:
        """Return an answer for each of the server's prompts. paramiko calls it. Raises UnexpectedPrompt.

        A prompt is its text, and whether the typed answer would be shown.
        """
        answers = []
        for text, is_shown in prompts:
            self._prompt_count += 1
            whole_text = f"{title} {instructions} {text}"[:_MAX_SEARCHED_CHARACTERS]
            # If the password has been sent already, the server may be asking for a new one.
            if self._password is None and EXPIRED.search(whole_text):
                raise UnexpectedPrompt("the password has expired", expired=True)
            if is_shown or self._password is None or self._prompt_count > MAX_PROMPTS:
                prompt = clean(text, 100)
                raise UnexpectedPrompt(f"unsupported prompt from the server: {prompt!r}")
            answers.append(self._password)
            self._password = None
        return answers
