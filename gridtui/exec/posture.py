"""Run the posture script through a sudo that needs a password. The script itself can only try `sudo -n`."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace

from ..errors import SshError
from ..inventory.become import answer_with
from ..model import Node, clean
from ..monitor import posture
from ..ssh import Pool, portable, quote
from .execution import Execution, OutputBudget
from .model import ExecResult, Task
from .sudo import SudoPassword

# sshd's Match blocks are evaluated for this user and address, and sudo hides both.
_LOGIN = portable('echo "$(id -u):$(id -un):${SSH_CONNECTION:-}"')


class SudoPosture:
    """One run with one password, which is verified on one node before the others get it."""

    def __init__(self, password: str, gate: asyncio.Semaphore) -> None:
        self._password = SudoPassword(answer_with(password))
        self._gate = gate

    async def ask(self, node: Node, pool: Pool) -> tuple[posture.Scan | None, ExecResult]:
        """Return the node's reply and the command's result. Without a reply, the result has an `error`."""
        try:
            connection = await pool.connect(node)
            login = await connection.run(_LOGIN, timeout=posture.TIMEOUT, limit=1024)
        except SshError as error:
            return None, ExecResult.from_ssh_error(node.name, error)
        uid, _, rest = clean(login.stdout.strip()).partition(":")
        user, _, address = rest.partition(":")
        nonce = posture.new_nonce()
        script = f"U={quote(user)} C={quote(address)}\n".encode() + posture.script(nonce)
        task = Task(posture.COMMAND, script, sudo=uid != "0", timeout=posture.TIMEOUT, limit=posture.LIMIT)
        async with self._gate:
            done = await Execution(
                node.name, task, connection, OutputBudget(posture.LIMIT), password=self._password
            ).finish()
        answer = None if done.error else posture.parse(done.stdout, nonce, time.time(), None)
        return answer, done if answer else replace(done, error=done.error or "unexpected reply from the node")
