"""The sudo password: from a node's variables, where it is often encrypted, or typed once for all nodes.

It goes only to the standard input of sudo: never into a command line, environment, file, log or message.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from .._base.scripts import read_stripped_script
from ..errors import Cause, GridtuiError
from ..model import Node
from ..ssh.quote import portable
from . import loader, templates, vault
from .documents import VaultValue

Ask = Callable[[str], Awaitable["str | None"]]
"""Shows a question, and returns the password that the user has typed, or None."""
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
"""The line between the password and the script in the input of a root shell."""
_ROOT_SHELL = Path(__file__).with_name("root_shell.sh")
_READ_PASSWORD = "-k -S -p :"  # noqa: S105
"""Options of sudo: ignore an earlier authentication, and read the password from the input, with `:` as the prompt."""
_VARIABLES = ("ansible_sudo_pass", "ansible_become_pass", "ansible_become_password")
"""The variables that may hold the password. As in Ansible, the first one that is set wins."""


def explain_refusal(line: str) -> str:
    """Return a line from sudo for display.

    If sudoers has no rule for a command, the message of sudo-rs does not name the cause. That message is reworded.
    """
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
        """When the password expires, in seconds since the epoch."""

    @property
    def is_known(self) -> bool:
        """Whether a password is remembered."""
        # The timer alone is not enough, because the event loop's clock stops while a laptop sleeps.
        return self._secret is not None and time.time() < self._until

    async def __call__(self, question: str) -> str | None:
        return self._secret if self.is_known else await self._ask(question)

    def remember(self, secret: str | None) -> None:
        """Keep a password for `REMEMBER` seconds from now. With None, forget the current password."""
        if self._expiry:
            self._expiry.cancel()
            self._expiry = None

        self._secret = secret
        self._until = time.time() + REMEMBER
        if secret:
            self._expiry = asyncio.get_running_loop().call_later(REMEMBER, self.remember, None)


class SudoPassword:
    """A password that is requested at the first prompt and verified on one node before the others get it.

    With central accounts, a typo sent to 200 nodes would lock the account. So the first node that calls `get` takes a
    lock, and the other nodes wait. That node releases the lock by calling one of the `mark_*` methods. Once a node has
    accepted the password, the lock is no longer needed.
    """

    def __init__(self, ask: Ask | None, missing: str = "") -> None:
        """`ask` is None if there is no way to get a password. `missing` then says why, if that is known."""
        self._ask = ask
        self._missing = missing
        self._asked = False
        self._retries = ask.tries - 1 if isinstance(ask, SudoPrompt) else 0
        """How often the user may still type it again. Only a `SudoPrompt` can give a different answer."""
        self._secret: str | None = None
        self._lock = asyncio.Lock()
        """Held by the node that is verifying the password."""
        self._accepted = False
        """Whether any node has accepted the password."""
        self._refusing: list[str] = []
        """The nodes that have refused it, in order."""
        self._stored: dict[str, SudoPassword] = {}
        """One object for each password from the inventory, so that each is verified on one node too."""

    @property
    def _blocking_node(self) -> str:
        """The node that refused the password before any had accepted it, or ""."""
        return self._refusing[0] if self._refusing and not self._accepted else ""

    def for_node(self, node: Node) -> SudoPassword:
        """Return the password to use on a node. As in Ansible, one from the inventory wins over a typed one."""
        secret = find_password(node)
        if secret:
            return self._stored.setdefault(secret, SudoPassword(answer_with(secret)))

        if not self._ask:
            reason = explain_missing(node)
            if reason:
                return SudoPassword(None, reason)
        return self

    async def get(self, node: str) -> str:
        """Return the password for the node with this name. Raises NoPasswordError.

        The first call asks for it. While another node verifies it, this waits. The caller must then report sudo's
        answer with one of the `mark_*` methods.
        """
        if node in self._refusing:  # this node has already refused the password
            raise WrongPasswordError()
        if self._accepted and self._secret is not None:
            return self._secret

        await self._lock.acquire()
        try:
            if self._blocking_node:  # another node has refused it, and none has accepted it
                raise WrongPasswordError(self._blocking_node)
            if not self._asked:
                self._secret = await self._ask(QUESTION) if self._ask else None
                self._asked = True
            if self._secret is None:
                reason = "none was given" if self._ask else _NO_TERMINAL
                raise NoPasswordError(f"sudo needs a password, but {self._missing or reason}")
        except BaseException:
            self._lock.release()
            raise

        # The lock stays held while this node verifies the password, unless another node has done so in the meantime.
        if self._accepted:
            self._lock.release()
        return self._secret

    @property
    def may_retry(self) -> bool:
        """Whether the user may type another password after a refusal."""
        return self._retries > 0 and not self._accepted

    async def retry(self, node: str) -> str | None:
        """Ask for another password after `node` has refused one. Return it, or None if the user gives none.

        Call this instead of `mark_refused`, and only if `may_retry`. The other nodes go on waiting.
        """
        assert isinstance(self._ask, SudoPrompt)
        self._retries -= 1

        # Forget the refused password first. If the question below is interrupted, the next `get` then asks again.
        self._asked = False
        self._secret = None
        self._ask.remember(None)

        self._secret = await self._ask(f"{node} refused it. {QUESTION}")
        self._asked = True
        return self._secret

    async def repeat(self, question: str) -> str | None:
        """Answer the `question` with which another program, such as a playbook, asks for the sudo password.

        If a node has accepted the password, that is the answer. Otherwise the user is asked, if there is a way to ask.
        """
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
        """Return the password that sudo takes for `program` on a node, or None if it asks for none.

        This is for commands that cannot answer a prompt. Raises NoPasswordError, and what `run` raises.
        """
        reply = await _try_sudo(run, "-n", program, input=b"")  # -n: fail instead of asking
        if not _NEEDS_PASSWORD.search(reply):
            return None

        password = self.for_node(node)
        secret = await password.get(node.name)
        try:
            reply = await _try_sudo(run, _READ_PASSWORD, program, f"{secret}\n".encode())
            while WRONG_PASSWORD.search(reply) and password.may_retry:
                typed = await password.retry(node.name)
                if not typed:
                    break
                secret = typed
                reply = await _try_sudo(run, _READ_PASSWORD, program, f"{secret}\n".encode())
        except BaseException:
            password.mark_unverified()
            raise

        has_succeeded = reply.endswith(b"status 0\n")
        if has_succeeded:
            password.mark_accepted()
        elif WRONG_PASSWORD.search(reply):
            password.mark_refused(node.name)
            raise WrongPasswordError()
        else:  # sudoers forbids it, as the command itself will report
            password.mark_unverified()
        return secret


async def _try_sudo(run: RunCommand, options: str, program: str, input: bytes) -> bytes:
    """Run `program` with sudo on a node, unless the login is root. Return the error output, and a line `status N`."""
    script = f'[ "$(id -u)" = 0 ] || LC_ALL=C sudo {options} {program} 2>&1 >/dev/null; echo "status $?"'
    command = portable(script)  # runs the script with /bin/sh, whatever the login shell is
    return await run(f"exec {command}", input)


def answer_with(secret: str) -> Ask:
    """Return an `Ask` that always answers with this password, and so needs no terminal."""

    async def answer(_: str) -> str:
        return take_first_line(secret)

    return answer


def take_first_line(secret: str) -> str:
    """Return the first line of a password.

    sudo would count each further line as another attempt, or pass it on to the command.
    """
    return secret.partition("\n")[0].removesuffix("\r")


def build_root_shell(name: str, sudo: str = "sudo -S -p :") -> str:
    """Return a command that runs a script as root. Its input must be `build_password_input`, and then the script.

    `name` is an argument for the shell, which `ps` shows. It may be ''. `sudo` is the command before the shell.
    By default, it reads the password from the input (`-S`), with `:` as the prompt (`-p`).
    """
    arguments = [name] if name else []
    command = portable(read_stripped_script(_ROOT_SHELL), _INPUT_MARK, *arguments)
    return f"{sudo} {command}"


def build_password_input(secret: str) -> bytes:
    """Return what the command from `build_root_shell` must read before its script."""
    return f"{secret}\n{_INPUT_MARK}\n".encode()


def find_password(node: Node) -> str | None:
    """Return the node's password from the inventory. None if it has none, or if it still needs `unlock_passwords`."""
    value = _find_value(node)
    if isinstance(value, VaultValue):
        is_decrypted = isinstance(value.plain, str)
        return take_first_line(value.plain) if is_decrypted else None
    if not isinstance(value, str | int) or value == "" or templates.has_template(value):
        return None
    return take_first_line(str(value))


def explain_missing(node: Node) -> str:
    """Return why `unlock_passwords` could not evaluate the node's password, or ""."""
    value = _find_value(node)
    if isinstance(value, templates.TemplateError):
        return f"cannot evaluate the inventory's: {value}"
    return ""


def unlock_passwords(nodes: Sequence[Node], sources: Sequence[Path]) -> list[Node]:
    """Return the nodes with their passwords decrypted and evaluated. Blocks, and may run the vault's password program.

    Where that fails, the variable holds the TemplateError, for `explain_missing`.
    """
    if all(find_password(node) for node in nodes):
        return list(nodes)

    # The password may be in an encrypted file, which was not decrypted when the inventory was loaded.
    secrets = vault.Vault(is_unlocked=True)
    reloaded: Mapping[str, Node] = {}
    if any(vault.list_encrypted_files(sources)):
        reloaded = loader.parse(sources, vault=secrets).inventory.nodes

    def unlock(node: Node) -> Node:
        full_node = reloaded.get(node.name, node)  # also has the variables from encrypted files
        value = _find_value(full_node)
        if value is None:
            return node

        scope = templates.TemplateScope({**full_node.vars, "inventory_hostname": node.name}, secrets.decrypt_value)
        try:
            # A VaultValue prints as `<vault>`, so the password cannot get into any output.
            value = VaultValue(plain=str(templates.render(value, scope)))
        except templates.TemplateError as error:
            value = error
        winning_variable = _VARIABLES[0]
        return replace(node, vars={**node.vars, winning_variable: value})

    return [unlock(node) for node in nodes]


def _find_value(node: Node) -> object:
    """Return the value of the node's password variable as it is, or None."""
    for name in _VARIABLES:
        value = node.vars.get(name)
        if value is not None:
            return value
    return None
