"""Run the posture scan through a sudo that needs a password.

The posture scan is the script that reads a node's security settings. By itself, it can only try `sudo -n`.
"""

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

_PRINT_LOGIN = portable('echo "$(id -u):$(id -un):${SSH_CONNECTION:-}"')
"""Runs without sudo. The scan evaluates sshd's Match blocks for this user and address, and sudo would hide both."""


class SudoPosture:
    """Scans nodes as root with one password, which is verified on one node before the others get it.

    `gate` limits how many scans run at the same time.
    """

    def __init__(self, password: str, gate: asyncio.Semaphore) -> None:
        self._password = SudoPassword(answer_with(password))
        self._gate = gate

    async def ask(self, node: Node, pool: Pool) -> tuple[posture.Scan | None, ExecResult]:
        """Scan a node, and return the scan and the command's result. If the scan is None, the result has an `error`."""
        try:
            connection = await pool.connect(node)
            login = await connection.run(_PRINT_LOGIN, timeout=posture.TIMEOUT, limit=1024)
        except SshError as error:
            return None, ExecResult.from_ssh_error(node.name, error)

        # The reply is like `1000:ann:192.0.2.1 50000 192.0.2.7 22`.
        uid, _, rest = clean(login.stdout.strip()).partition(":")
        user, _, ssh_connection = rest.partition(":")
        nonce = posture.new_nonce()  # a random word that marks the sections of the scan's output
        # The scan takes the login's user from $U, and its SSH_CONNECTION from $C.
        script = f"U={quote(user)} C={quote(ssh_connection)}\n".encode() + posture.script(nonce)
        task = Task(posture.COMMAND, stdin=script, sudo=uid != "0", timeout=posture.TIMEOUT, limit=posture.LIMIT)
        budget = OutputBudget(posture.LIMIT)  # the bytes of output to store; no other node shares them
        async with self._gate:
            execution = Execution(node.name, task, connection, budget, password=self._password)
            result = await execution.finish()  # this both starts the command and waits for its end
        if result.error:
            return None, result

        # `services` would be the node's services from an earlier scan, which this scan does not reuse.
        scan = posture.parse(result.stdout, nonce, now=time.time(), services=None)
        if not scan:
            return None, replace(result, error="unexpected reply from the node")
        return scan, result
