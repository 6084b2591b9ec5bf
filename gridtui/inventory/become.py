"""The sudo password: from a node's variables, where it is often encrypted, or typed once for all nodes.

It goes only to the standard input of sudo: never into a command line, environment, file, log or message.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from pathlib import Path

from ..errors import Cause, GridtuiError
from ..model import Node
from ..ssh.quote import portable
from . import loader, templates, vault
from .documents import VaultValue

Ask = Callable[[str], Awaitable["str | None"]]
RunCommand = Callable[[str, bytes], Awaitable[bytes]]
"""Runs a shell command with this input on a node, and returns its output."""

REMEMBER = 900.0
"""Seconds after its last use for which an accepted password is kept, as by sudo itself."""
TRIES = 3
QUESTION = "[sudo] password for all nodes"
WRONG_PASSWORD = re.compile(rb"incorrect (password|authentication)|try again|Authentication failed")
_NEEDS_PASSWORD = re.compile(rb"(password|authentication) is required")
_NO_TERMINAL = "there is no terminal to ask for it; fix: use --become-password-fd, or sudo_password in Python"
_INPUT_MARK = "gridtui-input"
_NAMES = ("ansible_sudo_pass", "ansible_become_pass", "ansible_become_password")
"""In Ansible's order of precedence."""


def explain_refusal(line: str) -> str:
    """Return a message of sudo. That of sudo-rs for a missing rule does not name its cause."""
    return re.sub(r"I'm sorry (\S+)\. I'm afraid I can't do that", r"sudoers does not allow this for \1", line)


class NoPasswordError(GridtuiError):
    """No password can be sent. The message gives the reason."""

    cause = Cause.NO_SUDO_PASSWORD


class WrongPasswordError(NoPasswordError):
    """sudo has refused the password on this node, or on `other_node` before any had accepted it."""

    cause = Cause.WRONG_SUDO_PASSWORD

    def __init__(self, other_node: str = "") -> None:
        where = f" on {other_node}, so it was not tried here" if other_node else ""
        super().__init__(f"sudo: the password was refused{where}")


class SudoPrompt:
    """An `Ask` that repeats an accepted password for a while, so that one command or dashboard asks once.

    A person at the keyboard gets several `tries`.
    """

    def __init__(self, ask: Ask, tries: int = TRIES) -> None:
        self._ask = ask
        self.tries = tries
        self._secret: str | None = None
        self._expiry: asyncio.TimerHandle | None = None
        self._until = 0.0

    @property
    def is_known(self) -> bool:
        # The loop's clock stops while a laptop sleeps.
        return self._secret is not None and time.time() < self._until

    async def __call__(self, question: str) -> str | None:
        return self._secret if self.is_known else await self._ask(question)

    def remember(self, secret: str | None) -> None:
        if self._expiry:
            self._expiry.cancel()
        self._secret, self._until = secret, time.time() + REMEMBER
        self._expiry = asyncio.get_running_loop().call_later(REMEMBER, self.remember, None) if secret else None


class SudoPassword:
    """A password that is requested at the first prompt and verified on one node before the others get it.

    With central accounts, a typo sent to 200 nodes would lock the account.
    """

    def __init__(self, ask: Ask | None, missing: str = "") -> None:
        """`missing` says why there is no password, if that is known."""
        self._ask = ask
        self._missing = missing
        self._asked = False
        self._retries = ask.tries - 1 if isinstance(ask, SudoPrompt) else 0
        self._secret: str | None = None
        self._lock = asyncio.Lock()
        self._accepted = False
        self._refusing: list[str] = []
        self._stored: dict[str, SudoPassword] = {}

    @property
    def _rejected_by(self) -> str:
        """The node that refused the password before any had accepted it, or ""."""
        return self._refusing[0] if self._refusing and not self._accepted else ""

    def for_node(self, node: Node) -> SudoPassword:
        """As in Ansible, a password in the inventory wins."""
        secret = find_password(node)
        if secret:
            return self._stored.setdefault(secret, SudoPassword(answer_with(secret)))
        return SudoPassword(None, why) if not self._ask and (why := explain_missing(node)) else self

    async def get(self, node: str) -> str:
        """Return the password. The caller must then call one of the `mark_*` methods. Raises NoPasswordError."""
        if node in self._refusing:
            raise WrongPasswordError()
        if self._accepted and self._secret is not None:
            return self._secret
        await self._lock.acquire()
        try:
            if self._rejected_by:
                raise WrongPasswordError(self._rejected_by)
            if not self._asked:
                self._secret = await self._ask(QUESTION) if self._ask else None
                self._asked = True
            if self._secret is None:
                reason = "none was given" if self._ask else _NO_TERMINAL
                raise NoPasswordError(f"sudo needs a password, but {self._missing or reason}")
        except BaseException:
            self._lock.release()
            raise
        if self._accepted:  # verified while this node was waiting
            self._lock.release()
        return self._secret

    @property
    def may_retry(self) -> bool:
        return self._retries > 0 and not self._accepted

    async def retry(self, node: str) -> str | None:
        """Ask for another password, instead of `mark_refused`. The other nodes go on waiting."""
        assert isinstance(self._ask, SudoPrompt)
        self._retries = self._retries - 1
        self._asked = False
        self._secret = None
        self._ask.remember(None)
        self._secret = await self._ask(f"{node} refused it. {QUESTION}")
        self._asked = True
        return self._secret

    async def repeat(self, question: str) -> str | None:
        """Return the accepted password, or else ask."""
        if self._accepted or not self._ask:
            return self._secret
        return await self._ask(question)

    def mark_accepted(self) -> None:
        """Release the password to all nodes."""
        if not self._accepted:
            self._accepted = True
            self._lock.release()
            if isinstance(self._ask, SudoPrompt):
                self._ask.remember(self._secret)

    def mark_refused(self, node: str) -> None:
        """Withhold the password from this node, and from all others unless one has already accepted it."""
        self._refusing.append(node)
        if not self._accepted:
            self._lock.release()
            if isinstance(self._ask, SudoPrompt):
                self._ask.remember(None)

    def mark_unverified(self) -> None:
        """Let the next node verify the password, because this attempt ended without an answer."""
        if not self._accepted:
            self._lock.release()

    async def verify(self, node: Node, run: RunCommand, program: str = "true") -> str | None:
        """Return the password that sudo takes for `program`, or None if it asks for none. For commands that cannot answer a prompt.

        Raises NoPasswordError, and what `run` raises.
        """

        def try_sudo(options: str, input: bytes) -> Awaitable[bytes]:
            script = f'[ "$(id -u)" = 0 ] || LC_ALL=C sudo {options} {program} 2>&1 >/dev/null; echo "status $?"'
            return run(f"exec {portable(script)}", input)

        if not _NEEDS_PASSWORD.search(await try_sudo("-n", b"")):
            return None
        password = self.for_node(node)
        secret = await password.get(node.name)
        try:
            reply = await try_sudo("-k -S -p :", f"{secret}\n".encode())
            while WRONG_PASSWORD.search(reply) and password.may_retry and (typed := await password.retry(node.name)):
                secret, reply = typed, await try_sudo("-k -S -p :", f"{typed}\n".encode())
        except BaseException:
            password.mark_unverified()
            raise
        if reply.endswith(b"status 0\n"):
            password.mark_accepted()
        elif WRONG_PASSWORD.search(reply):
            password.mark_refused(node.name)
            raise WrongPasswordError()
        else:  # sudoers forbids it, as the command itself will report
            password.mark_unverified()
        return secret


def answer_with(secret: str) -> Ask:
    """Return a prompt that needs no terminal."""

    async def answer(_: str) -> str:
        return take_first_line(secret)

    return answer


def take_first_line(secret: str) -> str:
    """sudo would count each further line as another attempt, or pass it on to the command."""
    return secret.partition("\n")[0].removesuffix("\r")


def build_root_shell(name: str, sudo: str = "sudo -S -p :") -> str:
    """Return a command that runs its input as root, after `build_password_input`."""
    # If sudo does not ask, the shell must not run the password.
    skip = f'while read -r l && [ "$l" != {_INPUT_MARK} ]; do :; done; exec /bin/sh -s {name}'
    return f"{sudo} {portable(skip)}"


def build_password_input(secret: str) -> bytes:
    return f"{secret}\n{_INPUT_MARK}\n".encode()


def find_password(node: Node) -> str | None:
    """Return the node's password, unless it has none or `unlock_passwords` has not evaluated it."""
    value = _find_value(node)
    if isinstance(value, VaultValue):
        return take_first_line(value.plain) if isinstance(value.plain, str) else None
    if not isinstance(value, str | int) or value == "" or templates.has_template(value):
        return None
    return take_first_line(str(value))


def explain_missing(node: Node) -> str:
    """Return why `unlock_passwords` could not evaluate the node's password, or ""."""
    value = _find_value(node)
    return f"cannot evaluate the inventory's: {value}" if isinstance(value, templates.TemplateError) else ""


def unlock_passwords(nodes: Sequence[Node], sources: Sequence[Path]) -> list[Node]:
    """Return the nodes with their passwords decrypted and evaluated. Blocks, and may run the vault's password program."""
    if all(map(find_password, nodes)):
        return list(nodes)
    secrets = vault.Vault(is_unlocked=True)
    unlocked = loader.parse(sources, vault=secrets).inventory.nodes if any(vault.list_encrypted_files(sources)) else {}

    def unlock(node: Node) -> Node:
        complete = unlocked.get(node.name, node)
        value = _find_value(complete)
        if value is None:
            return node
        scope = templates.TemplateScope({**complete.vars, "inventory_hostname": node.name}, secrets.decrypt_value)
        try:
            value = VaultValue(plain=str(templates.render(value, scope)))
        except templates.TemplateError as error:
            value = error
        return replace(node, vars={**node.vars, _NAMES[0]: value})

    return list(map(unlock, nodes))


def _find_value(node: Node) -> object:
    return next((node.vars[name] for name in _NAMES if node.vars.get(name) is not None), None)
