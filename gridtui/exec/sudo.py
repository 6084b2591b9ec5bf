"""The handshake with sudo on one node, and the password shared by all nodes.

The password goes only to the standard input of a sudo that prompts for it: never into a command line, environment, file, log or message.
sudo prompts with a random marker (`-p`), and its shell prints a second marker before the command starts. The user's standard input is sent
only after that, so sudo cannot consume it.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from enum import Enum, auto

from ..model import Node, clean
from ..ssh import portable, quote

Ask = Callable[[str], Awaitable["str | None"]]

_MAX_STDERR = 1 << 16
"""Bytes of standard error searched for the markers."""


class NoPasswordError(Exception):
    """No password can be sent. The message gives the reason."""


class SudoPassword:
    """A password that is requested at the first prompt and verified on one node before the others get it.

    With central accounts, a typo sent to 200 nodes would lock the account.
    """

    def __init__(self, ask: Ask | None, missing: str = "") -> None:
        """`missing` says why there is no password, if that is known."""
        self._ask, self._missing = ask, missing
        self._asked = False
        self._secret: str | None = None
        self._lock = asyncio.Lock()
        self._accepted = False
        self._refused_by = ""

    def for_node(self, node: Node) -> SudoPassword:
        """As in Ansible, a password in the inventory wins."""
        from ..inventory import become

        async def answer(_: str) -> str | None:
            return secret

        if secret := become.find_password(node):
            return SudoPassword(answer)
        return SudoPassword(None, why) if not self._ask and (why := become.explain_missing(node)) else self

    async def get(self, node: str) -> str:
        """Return the password. The caller must then call one of the `mark_*` methods. Raises NoPasswordError."""
        if self._accepted and self._secret is not None:
            return self._secret
        await self._lock.acquire()
        try:
            if self._refused_by:
                raise NoPasswordError(f"sudo: the password was refused on {self._refused_by}, so it was not tried here")
            if not self._asked:
                self._secret = await self._ask("[sudo] password for all nodes") if self._ask else None
                self._asked = True
            if self._secret is None:
                reason = "none was given" if self._ask else "there is no terminal to ask for it"
                raise NoPasswordError(f"sudo needs a password, but {self._missing or reason}")
        except BaseException:
            self._lock.release()
            raise
        if self._accepted:  # verified while this node was waiting
            self._lock.release()
        return self._secret

    def mark_accepted(self) -> None:
        """Release the password to all nodes."""
        if not self._accepted:
            self._accepted = True
            self._lock.release()

    def mark_refused(self, node: str) -> None:
        """Withhold the password from all other nodes, unless one has already accepted it."""
        if not self._accepted:
            self._refused_by = node
            self._lock.release()

    def mark_unverified(self) -> None:
        """Let the next node verify the password, because this attempt ended without an answer."""
        if not self._accepted:
            self._lock.release()


class SudoStage(Enum):
    """The progress of the handshake."""

    WAITING = auto()
    ASKED = auto()
    ANSWERED = auto()
    WRONG = auto()
    STARTED = auto()


class SudoHandshake:
    """Parses sudo's standard error until the command starts."""

    def __init__(self) -> None:
        token = secrets.token_hex(12)
        self._prompt, self._start = f"sudo-asks-{token}:", f"sudo-runs-{token}:"
        self.stage = SudoStage.WAITING
        self.stderr = b""
        """Standard error before the command started, without the markers."""

    def command(self, text: str) -> str:
        """Return shell text that runs `text` as root in the login shell."""
        run = self._build(f'exec "$1" -c {quote(text)}', "sudo")
        # Only "$SHELL" is left to the login shell to expand: sh, bash, zsh, fish and csh all understand it.
        return f'{run} "$SHELL"'

    def script(self, text: str) -> str:
        """Return shell text that runs `text` as root in POSIX sh, with messages in English."""
        return self._build(text, "env LC_ALL=C sudo")

    def _build(self, text: str, sudo: str) -> str:
        started = f"printf %s {self._start} >&2\n"
        return f"exec {sudo} -S -p {self._prompt} -- {portable(started + text)}"

    def feed(self, data: bytes) -> bytes:
        """Consume standard error, update `stage`, and return the part that belongs to the command."""
        if self.stage is SudoStage.STARTED:
            return data
        self.stderr += data
        before, started, after = self.stderr.partition(self._start.encode())
        prompt = self._prompt.encode()
        if started:
            self.stderr = before.replace(prompt, b"")
            self.stage = SudoStage.STARTED
            return after
        if prompt in self.stderr:
            self.stderr = self.stderr.replace(prompt, b"", 1)
            self.stage = SudoStage.WRONG if self.stage in (SudoStage.ANSWERED, SudoStage.WRONG) else SudoStage.ASKED
        if len(self.stderr) > _MAX_STDERR:
            self.stderr = self.stderr[-_MAX_STDERR:]
        return b""

    def explain_failure(self, exit_status: int | None) -> str:
        """Explain in one line why the command did not start."""
        if self.stage is SudoStage.WRONG:
            return "sudo: the password was refused"
        if exit_status == 127:
            return "sudo is not installed"
        lines = [line for line in self.stderr.decode("utf-8", "replace").splitlines() if line.strip()]
        return f"sudo refused: {clean(lines[-1], 300)}" if lines else "sudo exited before the command started"
