"""Runs commands as root on a new node: directly, through sudo, or through su.

The password is sent only to the standard input of sudo or su, when prompted, and is tried once per node.

A "handshake" follows the error output of sudo or su until the command starts. Its stage goes from WAITING to ASKED at
the prompt, and to ANSWERED when the password is sent. It ends as STARTED, or as WRONG if the password is refused.

All nodes share one `Password`, and may wait for one node to verify it. So after `take`, we must tell it the result:
`accepted`, `refused`, or `abandon` if the attempt has ended without a verdict.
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
"""What a lock's script prints once it has the lock."""
_MAX_PROMPT_BYTES = 1 << 16
"""Bytes of su's output that are searched for its prompt."""
_LOCK_WAIT = 20.0
_LOCK_BUDGET = 1 << 30
"""Bytes that the node may send from the lock's start until the next command."""
_NOT_FOUND = 127
"""The exit status for a program that does not exist."""
_NO_SUDO_RIGHTS = (b"sudoers", b"not allowed", b"I'm afraid I can't")
"""Words with which sudo and sudo-rs refuse a user who has given the correct password."""


class RootError(GridtuiError):
    """Cannot become root on this node."""


class SuHandshake(SudoHandshake):
    """Parses su's output until the command starts. su has no custom prompt and asks only once."""

    def __init__(self) -> None:
        super().__init__()
        self._mark = f"su-runs-{secrets.token_hex(12)}:".encode()
        """The command prints this first, to show that su has let it start."""

    def script(self, text: str) -> str:
        """Return the command that runs a shell script through su."""
        marked_script = f"printf %s {self._mark.decode()} >&2\n{text}"
        return "exec env LC_ALL=C su root -c " + quote("exec " + portable(marked_script))

    def feed(self, data: bytes) -> bytes:
        """Read a chunk of error output and advance the stage. Return the part of it that is the command's own."""
        if self.stage is SudoStage.STARTED:
            return data
        self.stderr += data
        before, mark, after = self.stderr.partition(self._mark)
        if mark:
            self.stderr = before
            self.stage = SudoStage.STARTED
            return after

        if self.stage is SudoStage.WAITING and b"assword" in self.stderr:  # with a small or a capital P
            self.stage = SudoStage.ASKED
            self.stderr = b""
        elif self.stage is SudoStage.ANSWERED and re.search(rb"failure|incorrect|denied", self.stderr, re.I):
            self.stage = SudoStage.WRONG
        self.stderr = self.stderr[-_MAX_PROMPT_BYTES:]
        return b""

    def explain_failure(self, exit_status: int | None) -> GridtuiError:
        """Return why the command has not started."""
        if self.stage is SudoStage.WRONG:
            return GridtuiError("su: the password was refused", cause=Cause.WRONG_SUDO_PASSWORD)
        if exit_status == _NOT_FOUND:
            return GridtuiError("su is not installed", cause=Cause.SUDO_REFUSED)
        lines = [line for line in self.stderr.decode("utf-8", "replace").splitlines() if line.strip()]
        if not lines:
            return GridtuiError("su exited before the command started", cause=Cause.SUDO_REFUSED)
        return GridtuiError("su refused: " + clean(lines[-1], 300), cause=Cause.SUDO_REFUSED)


class RootShell:
    """Runs scripts as root over the connection `contact`. `method` is `sudo`, `su`, or empty if the login is root."""

    def __init__(self, contact: LoginConnection, method: str, secret: Password) -> None:
        self.contact = contact
        self.method = method
        self.asked = False
        """Whether sudo or su has asked for the password, and has been given it."""
        self.secret = secret
        self._why_no_password = ""
        """Why a prompt for the password could not be answered, if that has happened."""
        self._lock_channel: paramiko.Channel | None = None
        """Kept here so that the channel stays open, and with it the lock."""

    def run(self, text: str, *, input: bytes = b"", timeout: float = 60.0, limit: int = 1 << 20) -> Completed:
        """Run a POSIX shell script as root. Raises RootError, ConnectionLost, ShellError.

        `timeout` is in seconds. Of each output stream, `limit` bytes are kept.
        """
        if not self.method:
            return self.contact.run(f"exec {portable(text)}", input=input, timeout=timeout, limit=limit)

        handshake = self._create_handshake()
        command = handshake.script(text)
        on_stderr = self._make_handler(handshake, input, close_input=True)
        try:
            done = connection.run_command(self.contact, command, timeout=timeout, limit=limit, on_stderr=on_stderr)
        except GridtuiError:
            self.secret.abandon(self.contact.node)
            raise
        self._check_started(handshake, done.exit_status)
        return done

    def _create_handshake(self) -> SudoHandshake:
        return SuHandshake() if self.method == "su" else SudoHandshake()

    def _make_handler(self, handshake: SudoHandshake, input: bytes, *, close_input: bool) -> StderrHandler:
        """Return a handler for error output that answers the password prompt, and sends `input` once the command runs.

        With `close_input`, it then closes the command's input.
        """
        is_finished = False  # whether the handshake is over, so that further output just passes through

        def on_stderr(channel: paramiko.Channel, data: bytes) -> bytes:
            nonlocal is_finished
            if is_finished:
                return data

            own_output = handshake.feed(data)
            if handshake.stage is SudoStage.ASKED:
                has_sent_password = self._answer_prompt(channel, handshake)
                is_finished = not has_sent_password
            elif handshake.stage is SudoStage.WRONG:
                is_finished = True
                channel.shutdown_write()  # at the end of its input, sudo stops asking again
            elif handshake.stage is SudoStage.STARTED:
                is_finished = True
                if self.asked:
                    self.secret.accepted(self.contact.node)
                channel.sendall(input)
                if close_input:
                    channel.shutdown_write()
            return own_output

        return on_stderr

    def _answer_prompt(self, channel: paramiko.Channel, handshake: SudoHandshake) -> bool:
        """Send the password and return True. If it must not be sent, close the input instead and return False."""
        try:
            password = self.secret.take(self.contact.node)
        except PasswordUnavailable as error:
            self._why_no_password = str(error)
            channel.shutdown_write()
            return False
        handshake.stage = SudoStage.ANSWERED
        self.asked = True
        channel.sendall(password.encode() + b"\n")
        return True

    def _check_started(self, handshake: SudoHandshake, exit_status: int) -> None:
        """If the command never started, record the password's result and raise RootError."""
        if handshake.stage is SudoStage.STARTED:
            return
        node = self.contact.node
        where = self.contact.where
        if self._why_no_password:
            # We have not answered the prompt. If the user has `offered` a password, we held it back because an earlier
            # attempt with it had failed. Otherwise we have none.
            raise RootError(
                f"{where}: {self.method} requires a password: {self._why_no_password}",
                hint="use --ask-password, --ask-become-pass for a different password, or --user root",
                cause=Cause.WRONG_SUDO_PASSWORD if self.secret.offered() else Cause.NO_SUDO_PASSWORD,
            )

        if handshake.stage is SudoStage.WRONG:
            self.secret.refused(node)
        elif handshake.stage is SudoStage.ANSWERED:
            # We sent the password, but the command did not start. The password counts as refused, unless sudo says that
            # the user has no sudo rights: sudo says that only after a correct password.
            lacks_sudo_rights = any(words in handshake.stderr for words in _NO_SUDO_RIGHTS)
            if lacks_sudo_rights:
                self.secret.accepted(node)
            else:
                self.secret.refused(node)

        failure = handshake.explain_failure(exit_status)
        raise RootError(
            f"{where}: {failure}",
            hint="use --ask-become-pass, or log in as root with --user root",
            cause=failure.cause,
        )

    def lock(self, text: str) -> None:
        """Start a script as root that holds a lock until the connection closes. Raises ShellError, RootError.

        The script must print `held` once it has the lock, and then read its input.
        """
        contact = self.contact
        if self.method:
            handshake = self._create_handshake()
            command = handshake.script(text)
            on_stderr = self._make_handler(handshake, input=b"", close_input=False)
        else:
            handshake = None
            command = f"exec {portable(text)}"
            on_stderr = None

        # The connection is cut once the node has sent `budget` bytes. So each command must set a budget for itself.
        contact.wire.budget = _LOCK_BUDGET
        try:
            channel = contact.transport.open_session(timeout=connection.CHANNEL_TIMEOUT)
            self._lock_channel = channel
            is_held, stderr, exit_status = connection.await_line(
                channel, command, line=_HELD, timeout=_LOCK_WAIT, on_stderr=on_stderr
            )
        except TRANSPORT_ERRORS as error:
            self.secret.abandon(contact.node)
            reason = clean(str(error), 200)
            raise ShellError(f"{contact.where}: cannot open a channel: {reason}") from None

        if is_held:
            # Normally, `on_stderr` reports that the password was accepted. But `held` comes on standard output, and may
            # arrive before the error output shows that the script has started.
            if self.asked:
                self.secret.accepted(contact.node)
            return

        with suppress(*TRANSPORT_ERRORS):
            channel.close()
        if handshake:
            self._check_started(handshake, exit_status)  # raises if sudo or su is to blame
        reason = clean(stderr.strip(), 300)
        message = reason or "cannot acquire the lock"
        raise RootError(f"{contact.where}: {message}", cause=parse_cause(reason))
