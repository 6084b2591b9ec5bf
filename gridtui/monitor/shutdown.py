"""Find out whether a node was shut down or crashed."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from .._base.scripts import read_stripped_script
from ..errors import ShellError
from ..ssh import portable

if TYPE_CHECKING:
    from ..ssh import Connection

_SCRIPT = Path(__file__).with_name("shutdown.sh")
_TIMEOUT = 5.0


class Shutdowns(NamedTuple):
    """What a node's logs say about its shutdowns since it was last seen. A field is None without evidence."""

    are_clean: bool | None = None
    number: int | None = None


async def read_shutdowns(connection: Connection, sudo: bool, seen_at: float = 0.0) -> Shutdowns:
    """Ask a node that has rebooted how often it went down, and how. Raises ConnectionLost.

    With `sudo`, `sudo -n journalctl` is tried if the login itself finds nothing. `seen_at` is a time at which the
    last known boot was running. If it is 0, only the last shutdown is judged.
    """
    sudo_command = "sudo -n" if sudo else ""
    seconds_ago = str(int(time.time() - seen_at)) if 0 < seen_at <= time.time() else ""
    command = portable(read_stripped_script(_SCRIPT), sudo_command, seconds_ago)  # runs it from any login shell
    try:
        result = await connection.run(command, timeout=_TIMEOUT, limit=4096)
    except ShellError:
        return Shutdowns()

    ends = [line for line in result.stdout.splitlines() if line in (b"clean", b"unclean", b"unknown")]
    if not ends:
        return Shutdowns()
    number = len(ends) if seconds_ago else None
    if b"unclean" in ends:
        return Shutdowns(False, number)
    return Shutdowns(None if b"unknown" in ends else True, number)
