"""Store the heads of logs on nodes, and read them back. A node only appends, so later entries cannot hide a rewrite."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Sequence
from typing import TYPE_CHECKING

from ..._base.cancellation import time_limit
from ...errors import ShellError, SshError
from ...model import Node, clean
from .entries import LogHead

if TYPE_CHECKING:
    from ...ssh import Connection, Pool
    from ...ssh.masters import MasterConnection

PER_CHANGE = 3
STORE_TIMEOUT = 3.0
"""Seconds by which witnesses may delay a command."""
READ_TIMEOUT = 30.0
MAX_BYTES = 16 << 20
"""Per node: the latest 40,000 heads with Ed25519 signatures."""

_FILE = ".local/state/gridtui/witness"
_STORE = f'umask 077; f="$HOME/{_FILE}"; [ -f "$f" ] || mkdir -p "${{f%/*}}" && exec cat >>"$f"'
# Root also reads what other logins have stored.
_READ = (
    f'own="$HOME/{_FILE}"; for f in /root/{_FILE} /home/*/{_FILE}; do [ "$f" = "$own" ] || [ ! -f "$f" ] || set -- "$@" "$f"; done; '
    f'cat "$@" "$own" 2>/dev/null | tail -c {MAX_BYTES}'
)


def choose_witnesses(nodes: Sequence[Node]) -> list[Node]:
    """Choose a few nodes at random, of as many owners as possible. This machine is no witness to its own log."""
    shuffled = [node for node in random.sample(nodes, len(nodes)) if not node.local]
    one_per_owner = {node.owner: node for node in shuffled}
    return list({node.name: node for node in (*one_per_owner.values(), *shuffled)}.values())[:PER_CHANGE]


async def connect(pool: Pool, node: Node) -> Connection | None:
    """Return the connection to a witness. Failures here and in `store_heads` are ignored: `audit verify` counts the witnesses."""
    with contextlib.suppress(SshError, TimeoutError):
        async with time_limit(STORE_TIMEOUT):
            return await pool.connect(node)
    return None


async def store_heads(connection: Connection | MasterConnection | None, heads: Sequence[LogHead]) -> None:
    """Append the heads to the node's file."""
    from ...ssh import portable

    with contextlib.suppress(SshError, OSError):
        if connection:
            lines = b"".join(head.encode() for head in heads)
            await connection.run(f"exec {portable(_STORE)}", input=lines, timeout=STORE_TIMEOUT, limit=1024)


async def read_heads(pool: Pool, node: Node) -> list[LogHead]:
    """Return the heads that one login of a node has stored. Raises SshError."""
    from ...ssh import portable

    done = await (await pool.connect(node)).run(f"exec {portable(_READ)}", timeout=READ_TIMEOUT, limit=MAX_BYTES)
    if done.exit_status:
        raise ShellError(
            f"cannot read the witness file: {clean(done.stderr, 200) or f'exit status {done.exit_status}'}"
        )
    return list(filter(None, map(LogHead.parse, dict.fromkeys(done.stdout.splitlines()))))
