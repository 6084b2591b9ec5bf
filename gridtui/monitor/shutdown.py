"""Find out whether a node was shut down or crashed."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING

from .._base.scripts import read_stripped_script
from ..errors import ShellError
from ..ssh import portable

if TYPE_CHECKING:
    from ..ssh import Connection

_SCRIPT = Path(__file__).with_name("shutdown.sh")
_TIMEOUT = 5.0


async def read_shutdown(connection: Connection, sudo: bool, seen_at: float = 0.0) -> bool | None:
    """Return whether the previous boot ended with a clean shutdown; None without evidence. Raises ConnectionLost.

    With `sudo`, `sudo -n journalctl` is tried if the login itself finds nothing. `seen_at` is a time at which the
    last known boot was running, or 0. If the node has booted twice since, a clean shutdown proves nothing.
    """
    sudo_command = "sudo -n" if sudo else ""
    seconds_ago = str(int(time.time() - seen_at)) if 0 < seen_at <= time.time() else ""
    command = portable(read_stripped_script(_SCRIPT), sudo_command, seconds_ago)  # runs it from any login shell
    try:
        result = await connection.run(command, timeout=_TIMEOUT, limit=4096)
    except ShellError:
        return None

    answer = result.stdout.strip()
    if answer == b"clean":
        return True
    if answer == b"unclean":
        return False
    return None
