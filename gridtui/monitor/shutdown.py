"""Find out whether a node was shut down or crashed."""

from __future__ import annotations

from importlib.resources import files
from typing import TYPE_CHECKING

from ..errors import ShellError
from ..ssh import portable

if TYPE_CHECKING:
    from ..ssh import Connection

_SCRIPT = files(__package__).joinpath("shutdown.sh").read_text()
_TIMEOUT = 5.0


async def read_shutdown(connection: Connection, sudo: bool) -> bool | None:
    """Return whether the previous boot ended with a clean shutdown; None without evidence. Raises ConnectionLost.

    With `sudo`, `sudo -n journalctl` is tried if the login itself finds nothing.
    """
    try:
        result = await connection.run(portable(_SCRIPT, "sudo -n" if sudo else ""), timeout=_TIMEOUT, limit=4096)
    except ShellError:
        return None
    return {b"clean": True, b"unclean": False}.get(result.stdout.strip())
