"""Run gridtui's own scripts on single nodes, as the login or as root."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from ..errors import Cause, SshError
from ..inventory.become import Ask, SudoPassword, find_password, unlock_passwords
from ..model import Node, clean
from ..ssh import portable
from .execution import Execution, OnLines, OutputBudget
from .model import ExecResult, ExecStatus, Task

if TYPE_CHECKING:
    from ..ssh import Pool


class SudoSession:
    """The sudo passwords of one run or screen.

    The user is asked once, and a wrong password is tried on one node only.
    """

    def __init__(self, ask: Ask | None) -> None:
        self._ask = ask
        self._password = SudoPassword(ask)
        self._unlocked: dict[str, Node] = {}
        """Copies of nodes whose passwords from the inventory have been read, by name."""

    def reset(self) -> None:
        """Forget a refused password, so that the user is asked again."""
        self._password = SudoPassword(self._ask)

    async def unlock(self, nodes: Sequence[Node], sources: Sequence[Path]) -> None:
        """Read the passwords that the inventory's files (`sources`) have for these nodes.

        This may ask for the vault's password.
        """
        locked = [node for node in nodes if node.name not in self._unlocked]
        if locked:
            unlocked = await asyncio.to_thread(unlock_passwords, locked, sources)
            self._unlocked |= {node.name: node for node in unlocked}

    def get_password(self, node: Node) -> SudoPassword:
        """Return the node's password from the inventory, or else the one that the user is asked for."""
        return self._password.for_node(self._unlocked.get(node.name, node))

    def can_answer(self, node: Node) -> bool:
        """Return whether the inventory has a password for the node, or the user can be asked."""
        return bool(self._ask or find_password(self._unlocked.get(node.name, node)))

    async def ask(self, question: str) -> str | None:
        """Answer a playbook's prompt with the password that a node has accepted, or else ask the user."""
        return await self._password.repeat(question)


class ScriptRunner:
    """Runs commands over the pool's connections. `sources` are the inventory's files."""

    def __init__(self, pool: Pool, sudo: SudoSession, sources: Sequence[Path] = ()) -> None:
        self.pool = pool
        self.sudo = sudo
        self._sources = sources

    async def run(
        self,
        node: Node,
        script: str,
        *arguments: str,
        root: bool = False,
        timeout: float | None = 120,
        limit: int = 8 << 20,
        on_lines: OnLines | None = None,
    ) -> ExecResult:
        """Run a POSIX sh script. A result that is not ok has an `error`.

        The script is sent as input, because sudo logs its command line. `limit` is how many bytes of each output are
        stored. A longer output counts as a failure, unless `on_lines` has received it.
        """
        # `sh -s` reads its script from the input. `portable` makes the line work in any login shell.
        command = "exec " + portable('exec /bin/sh -s -- "$@"', *arguments)
        # The redirection keeps the script's commands from reading the input, which holds the script itself.
        stdin = os.fsencode(f"{{\n{script}\n}} </dev/null\n")
        task = Task(command, stdin, sudo=root, timeout=timeout, limit=limit)

        result = await self.execute(node, task, on_lines)
        if result.ok and result.truncated and not on_lines:
            return replace(result, status=ExecStatus.FAILED, error="the node's reply is too long", cause=Cause.FAILED)
        if result.ok:
            return result
        return replace(result, error=explain_failure(result))

    async def execute(self, node: Node, task: Task, on_lines: OnLines | None = None) -> ExecResult:
        """Run a task on one node. If the login is root, sudo is left out, because the node may not have it."""
        try:
            connection = await self.pool.connect(node)
            if task.sudo and await self._is_root(node):
                task = replace(task, sudo=False)
        except SshError as error:
            return ExecResult.from_ssh_error(node.name, error)

        password = None
        if task.sudo:
            await self.sudo.unlock([node], self._sources)
            password = self.sudo.get_password(node)
        budget = OutputBudget(2 * task.limit)  # standard output and standard error
        return await Execution(node.name, task, connection, budget, on_lines=on_lines, password=password).finish()

    async def _is_root(self, node: Node) -> bool:
        if node.local:
            return os.geteuid() == 0
        target = await self.pool.locate(node)
        return target.user == "root"


def explain_failure(result: ExecResult) -> str:
    """Return one line about a command that has failed: gridtui's reason, or else the command's last message."""
    _, _, last_line = result.stderr.strip().rpartition(b"\n")
    return result.error or clean(last_line, 300) or f"exit status {result.exit}"


def is_sudo_failure(result: ExecResult) -> bool:
    """Return whether a command did not start, because the login could not become root."""
    return result.cause is not None and result.cause.is_sudo
