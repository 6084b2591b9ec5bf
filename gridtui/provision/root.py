"""Runs commands as root on a new node: directly, through sudo, or through su.

The password is sent only to the standard input of sudo or su, when prompted, and is tried once per node.
"""

from __future__ import annotations

import re
import secrets
from contextlib import suppress

import paramiko

from .._base.causes import parse_cause
from ..errors import Cause, GridtuiError, ShellError
from ..exec.sudo import SudoHandshake, SudoStage
from ..model import clean
from ..ssh import portable, quote
from ..ssh.connection import Completed
from . import connection
from .connection import TRANSPORT_ERRORS, LoginConnection, StderrHandler
from .password import Password, PasswordUnavailable

_HELD = b"held\n"
_MAX_PROMPT_BYTES = 1 << 16
"""Bytes of su's output that are searched for its prompt."""
_LOCK_WAIT = 20.0


class RootError(GridtuiError):
    """Cannot become root on this node."""


class SuHandshake(SudoHandshake):
    """Parses su's output until the command starts. su has no custom prompt and asks only once."""

    def __init__(self) -> None:
        super().__init__()
        self._mark = f"su-runs-{secrets.token_hex(12)}:".encode()

    def script(self, text: str) -> str:
        inner = portable(f"printf %s {self._mark.decode()} >&2\n{text}")
        return f"exec env LC_ALL=C su root -c {quote(f'exec {inner}')}"

    def feed(self, data: bytes) -> bytes:
        if self.stage is SudoStage.STARTED:
            return data
        self.stderr += data
        before, started, after = self.stderr.partition(self._mark)
        if started:
            self.stderr = before
            self.stage = SudoStage.STARTED
            return after
        if self.stage is SudoStage.WAITING and re.search(rb"assword", self.stderr):
            self.stage = SudoStage.ASKED
            self.stderr = b""
        elif self.stage is SudoStage.ANSWERED and re.search(rb"failure|incorrect|denied", self.stderr, re.I):
            self.stage = SudoStage.WRONG
        self.stderr = self.stderr[-_MAX_PROMPT_BYTES:]
        return b""

    def explain_failure(self, exit_status: int | None) -> GridtuiError:
        if self.stage is SudoStage.WRONG:
            return GridtuiError("su: the password was refused", cause=Cause.WRONG_SUDO_PASSWORD)
        if exit_status == 127:
            return GridtuiError("su is not installed", cause=Cause.SUDO_REFUSED)
        lines = [line for line in self.stderr.decode("utf-8", "replace").splitlines() if line.strip()]
        message = f"su refused: {clean(lines[-1], 300)}" if lines else "su exited before the command started"
        return GridtuiError(message, cause=Cause.SUDO_REFUSED)


class RootShell:
    """Runs scripts as root. `method` is `sudo`, `su`, or empty if the login is root."""

    def __init__(self, contact: LoginConnection, method: str, secret: Password) -> None:
        self.contact = contact
        self.method = method
        self.asked = False
        self.secret = secret
        self._refused = ""
        self._held: paramiko.Channel | None = None

    def run(self, text: str, *, input: bytes = b"", timeout: float = 60.0, limit: int = 1 << 20) -> Completed:
        """Run a POSIX shell script as root. Raises RootError, ConnectionLost, ShellError."""
        if not self.method:
            return self.contact.run(f"exec {portable(text)}", input=input, timeout=timeout, limit=limit)
        handshake = SuHandshake() if self.method == "su" else SudoHandshake()
        command = handshake.script(text)
        on_stderr = self._make_handler(handshake, input, end=True)
        try:
            done = connection.run_command(self.contact, command, timeout=timeout, limit=limit, on_stderr=on_stderr)
        except GridtuiError:
            self.secret.abandon(self.contact.node)
            raise
        self._check_started(handshake, done.exit_status)
        return done

    def _make_handler(self, handshake: SudoHandshake, input: bytes, *, end: bool) -> StderrHandler:
        """Return a handler that answers the password prompt and then sends `input`. With `end`, it then closes the input."""
        is_finished = False

        def on_stderr(channel: paramiko.Channel, data: bytes) -> bytes:
            nonlocal is_finished
            if is_finished:
                return data
            rest = handshake.feed(data)
            if handshake.stage is SudoStage.ASKED:
                try:
                    text = self.secret.take(self.contact.node)
                except PasswordUnavailable as error:
                    self._refused = str(error)
                    is_finished = True
                    channel.shutdown_write()
                else:
                    handshake.stage = SudoStage.ANSWERED
                    self.asked = True
                    channel.sendall(text.encode() + b"\n")
            elif handshake.stage is SudoStage.WRONG:
                is_finished = True
                channel.shutdown_write()
            elif handshake.stage is SudoStage.STARTED:
                is_finished = True
                if self.asked:
                    self.secret.accepted(self.contact.node)
                channel.sendall(input)
                if end:
                    channel.shutdown_write()
            return rest

        return on_stderr

    def _check_started(self, handshake: SudoHandshake, exit_status: int) -> None:
        """If the command never started, record the password's result and raise RootError."""
        if handshake.stage is SudoStage.STARTED:
            return
        node = self.contact.node
        where = self.contact.where
        if self._refused:
            raise RootError(
                f"{where}: {self.method} requires a password: {self._refused}",
                hint="use --ask-password, --ask-become-pass for a different password, or --user root",
                cause=Cause.WRONG_SUDO_PASSWORD if self.secret.offered() else Cause.NO_SUDO_PASSWORD,
            )
        if handshake.stage is SudoStage.WRONG:
            self.secret.refused(node)
        elif handshake.stage is SudoStage.ANSWERED:
            # sudo accepts the correct password of a user who has no sudo rights.
            allowed = not any(text in handshake.stderr for text in (b"sudoers", b"not allowed", b"I'm afraid I can't"))
            (self.secret.refused if allowed else self.secret.accepted)(node)
        failure = handshake.explain_failure(exit_status)
        raise RootError(
            f"{where}: {failure}",
            hint="use --ask-become-pass, or log in as root with --user root",
            cause=failure.cause,
        )

    def lock(self, text: str) -> None:
        """Hold a lock until the connection closes. The script must print `held`, then read its input. Raises ShellError, RootError."""
        contact = self.contact
        handshake = (SuHandshake() if self.method == "su" else SudoHandshake()) if self.method else None
        command = handshake.script(text) if handshake else f"exec {portable(text)}"
        on_stderr = self._make_handler(handshake, b"", end=False) if handshake else None
        contact.wire.budget = 1 << 30
        try:
            self._held = held = contact.transport.open_session(timeout=connection.CHANNEL_TIMEOUT)
            acquired, error, status = connection.await_line(held, command, _HELD, _LOCK_WAIT, on_stderr)
        except TRANSPORT_ERRORS as problem:
            self.secret.abandon(contact.node)
            raise ShellError(f"{contact.where}: cannot open a channel: {clean(str(problem), 200)}") from None
        if acquired:
            if self.asked:  # the start marker is on the other stream and may arrive later
                self.secret.accepted(contact.node)
            return
        with suppress(*TRANSPORT_ERRORS):
            held.close()
        if handshake:
            self._check_started(handshake, status)
        reason = clean(error.strip(), 300)
        raise RootError(f"{contact.where}: {reason or 'cannot acquire the lock'}", cause=parse_cause(reason))
