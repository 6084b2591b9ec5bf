"""The handshake with sudo on one node.

sudo prompts with a random marker (`-p`), and its shell prints a second marker before the command starts. The user's
standard input is sent only after that, so sudo cannot consume it.
"""

from __future__ import annotations

import secrets
from enum import Enum, auto

from ..errors import Cause, GridtuiError
from ..inventory.become import WRONG_PASSWORD, Ask, NoPasswordError, SudoPassword, WrongPasswordError, explain_refusal
from ..model import clean
from ..ssh import portable, quote

__all__ = ["Ask", "NoPasswordError", "SudoHandshake", "SudoPassword", "SudoStage"]

_MAX_STDERR = 1 << 16
"""Bytes of standard error searched for the markers."""
_EXIT_COMMAND_NOT_FOUND = 127


class SudoStage(Enum):
    """The progress of the handshake."""

    WAITING = auto()
    """sudo has neither prompted nor started the command."""
    ASKED = auto()
    """sudo waits for the password."""
    ANSWERED = auto()
    """The caller sends the password, and sets this stage itself."""
    WRONG = auto()
    """sudo has refused the password."""
    STARTED = auto()
    """The command runs as root."""


class SudoHandshake:
    """Parses sudo's standard error until the command starts."""

    def __init__(self) -> None:
        token = secrets.token_hex(12)
        self._prompt = f"sudo-asks-{token}:"
        self._start_marker = f"sudo-runs-{token}:"
        self.stage = SudoStage.WAITING
        self.prompts = 0
        """How often sudo has asked for the password."""
        self.stderr = b""
        """Standard error before the command started, without the markers."""

    def command(self, text: str) -> str:
        """Return shell text that runs `text` as root in the login shell."""
        run = self._build(f'exec "$1" -c {quote(text)}', sudo="sudo")  # $1 is the "$SHELL" that is appended below
        # Only "$SHELL" is left to the login shell to expand: sh, bash, zsh, fish and csh all understand it.
        return f'{run} "$SHELL"'

    def script(self, text: str) -> str:
        """Return shell text that runs `text` as root in POSIX sh, with messages in English."""
        return self._build(text, sudo="env LC_ALL=C sudo")

    def _build(self, text: str, sudo: str) -> str:
        """Return a command in which sudo starts a shell that prints the start marker and then runs `text`.

        `sudo` is the words that call sudo. Its `-S` reads the password from the input, and `-p` sets the prompt.
        """
        print_marker = f"printf %s {self._start_marker} >&2\n"
        shell = portable(print_marker + text)  # `/bin/sh -c …`, quoted so that any login shell can pass it on
        return f"exec {sudo} -S -p {self._prompt} -- {shell}"

    def feed(self, data: bytes) -> bytes:
        """Consume standard error, update `stage`, and return the part that belongs to the command."""
        if self.stage is SudoStage.STARTED:
            return data

        self.stderr += data
        prompt = self._prompt.encode()
        before, start_marker, after = self.stderr.partition(self._start_marker.encode())
        if start_marker:
            self.stderr = before.replace(prompt, b"")
            self.stage = SudoStage.STARTED
            return after

        if prompt in self.stderr:
            self.stderr = self.stderr.replace(prompt, b"", 1)
            self.prompts += 1
            # A prompt after our answer means that the password was wrong.
            asks_again = self.stage in (SudoStage.ANSWERED, SudoStage.WRONG)
            self.stage = SudoStage.WRONG if asks_again else SudoStage.ASKED
        elif self.stage is SudoStage.ANSWERED and WRONG_PASSWORD.search(self.stderr):
            # With passwd_tries=1, sudo only complains and does not ask again.
            self.stage = SudoStage.WRONG

        if len(self.stderr) > _MAX_STDERR:
            self.stderr = self.stderr[-_MAX_STDERR:]
        return b""

    def explain_failure(self, exit_status: int | None) -> GridtuiError:
        """Return why the command did not start."""
        if self.stage is SudoStage.WRONG:
            return WrongPasswordError()
        lines = [line for line in self.stderr.decode("utf-8", "replace").splitlines() if line.strip()]
        if exit_status == _EXIT_COMMAND_NOT_FOUND:
            message = "sudo is not installed"
        elif lines:
            reason = explain_refusal(clean(lines[-1], 300))
            message = f"sudo refused: {reason}"
        else:
            message = "sudo exited before the command started"
        return GridtuiError(message, cause=Cause.SUDO_REFUSED)
