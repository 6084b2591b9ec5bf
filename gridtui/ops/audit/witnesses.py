"""Store the heads of audit logs on nodes, and read them back.

A head is the number and the hash of a log's latest entry. A node that stores heads is a witness: if the log is
rewritten, it no longer has those hashes. A node only appends, so later entries cannot hide a rewrite.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from ..._base.scripts import read_stripped_script
from ...errors import ShellError, SshError
from ...model import Node, clean
from .entries import LogHead

if TYPE_CHECKING:
    from ...ssh import Connection, Pool
    from ...ssh.masters import MasterConnection

PER_CHANGE = 3
"""The number of witnesses for each change."""
STORE_TIMEOUT = 3.0
"""Seconds by which witnesses may delay a command."""
READ_TIMEOUT = 30.0
MAX_BYTES = 16 << 20
"""The bytes that are read from each node. They hold the latest 40,000 heads with Ed25519 signatures."""

_STORE_SCRIPT = Path(__file__).with_name("store_heads.sh")
_READ_SCRIPT = Path(__file__).with_name("read_heads.sh")


def choose_witnesses(nodes: Sequence[Node]) -> list[Node]:
    """Choose a few nodes at random, of as many owners as possible. This machine is no witness to its own log."""
    shuffled = [node for node in random.sample(nodes, len(nodes)) if not node.local]
    # A node's owner is its label `owner`. A node without that label counts as an owner of its own.
    one_per_owner = {node.owner: node for node in shuffled}  # keeps the last node of each owner

    witnesses = {node.name: node for node in one_per_owner.values()}
    # If there are too few owners, further nodes fill the remaining places.
    for node in shuffled:
        witnesses[node.name] = node
    return list(witnesses.values())[:PER_CHANGE]


async def connect(pool: Pool, node: Node) -> Connection | None:
    """Return the connection to a witness, or None if it cannot be reached in time.

    Failures here and in `store_heads` are ignored, because `audit verify` counts the witnesses.
    """
    with contextlib.suppress(SshError, TimeoutError):
        async with asyncio.timeout(STORE_TIMEOUT):
            return await pool.connect(node)
    return None


async def store_heads(connection: Connection | MasterConnection | None, heads: Sequence[LogHead]) -> None:
    """Append the heads to the node's file. Failures are ignored, and so is a `connection` of None."""
    if connection is None:
        return
    lines = b"".join(head.encode() for head in heads)
    with contextlib.suppress(SshError, OSError):
        command = _build_command(_STORE_SCRIPT)
        await connection.run(command, input=lines, timeout=STORE_TIMEOUT, limit=1024)


async def read_heads(pool: Pool, node: Node) -> list[LogHead]:
    """Return the heads that are stored on a node, without duplicates and invalid lines. Raises SshError."""
    command = _build_command(_READ_SCRIPT, str(MAX_BYTES))
    connection = await pool.connect(node)
    done = await connection.run(command, timeout=READ_TIMEOUT, limit=MAX_BYTES)
    if done.exit_status:
        reason = clean(done.stderr, 200) or f"exit status {done.exit_status}"
        raise ShellError(f"cannot read the witness file: {reason}")

    distinct_lines = dict.fromkeys(done.stdout.splitlines())
    heads = [LogHead.parse(line) for line in distinct_lines]
    return [head for head in heads if head is not None]


def _build_command(script: Path, *arguments: str) -> str:
    """Return a command that contains a local sh script, and runs it on a node, whatever the login shell is."""
    from ...ssh import portable

    return "exec " + portable(read_stripped_script(script), *arguments)
