"""Run gridtui's own scripts on single nodes, as the login or as root."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from ..errors import SshError
from ..inventory.become import Ask, SudoPassword, unlock_passwords
from ..model import Node, clean
from ..ssh import portable
from .execution import Execution, OnLines, OutputBudget
from .model import ExecResult, ExecStatus, Task

if TYPE_CHECKING:
    from ..ssh import Pool


@cache
def read_script(*paths: Path) -> str:
    return "\n".join(path.read_text("utf-8") for path in paths)


class ScriptRunner:
    """One for each operation, so that all its nodes and steps share one sudo password. `sources` are the inventory's files."""

    def __init__(self, pool: Pool, ask: Ask | None, sources: Sequence[Path] = ()) -> None:
        self.pool, self._password, self._sources = pool, SudoPassword(ask), sources
        self._unlocked: dict[str, Node] = {}

    async def ask(self, question: str) -> str | None:
        """A prompt for other operations of this run, which repeats the accepted password."""
        return await self._password.repeat(question)

    async def unlock(self, nodes: Sequence[Node]) -> None:
        """Read the sudo passwords that the inventory has for these nodes, which may take the vault."""
        if nodes := [node for node in nodes if node.name not in self._unlocked]:
            unlocked = await asyncio.to_thread(unlock_passwords, nodes, self._sources)
            self._unlocked |= {node.name: node for node in unlocked}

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

        The script is sent as input, because sudo logs its command line.
        """
        try:
            connection = await self.pool.connect(node)
            is_root = os.geteuid() == 0 if node.local else (await self.pool.locate(node)).user == "root"
        except SshError as error:
            return ExecResult.from_ssh_error(node.name, error)
        await self.unlock([node] * (root and not is_root))
        command = "exec " + portable('exec /bin/sh -s -- "$@"', *arguments)
        task = Task(command, os.fsencode(f"{{\n{script}\n}} </dev/null\n"), root and not is_root, timeout, limit)
        password = self._password.for_node(self._unlocked.get(node.name, node))
        result = await Execution(
            node.name, task, connection, OutputBudget(2 * limit), on_lines=on_lines, password=password
        ).finish()
        if result.ok and result.truncated and not on_lines:
            return replace(result, status=ExecStatus.FAILED, error="the node's reply is too long")
        if result.ok or result.error:
            return result
        reason = clean(result.stderr.strip().rpartition(b"\n")[2], 300)
        return replace(result, error=reason or f"exit status {result.exit}")


def is_sudo_failure(result: ExecResult) -> bool:
    """Whether a script did not start, because the login could not become root."""
    return result.cause is not None and result.cause.is_sudo
