"""Who or what uses a node. The test itself is a script of the role `reboot`, because the reboot window runs it without a controller."""

from __future__ import annotations

import re
from functools import cache
from typing import TYPE_CHECKING, NamedTuple

from ..model import clean
from ..ssh import portable
from .catalogue import shipped

if TYPE_CHECKING:
    from ..ssh import Connection

_MAX_USES = 500


class NodeUse(NamedTuple):
    """One line of uses.sh, which lists the kinds. `user` may be empty."""

    user: str
    kind: str
    text: str

    def __str__(self) -> str:
        return f"{self.user} {self.text}".lstrip()


@cache
def build_script() -> str:
    """Return the script whose output `parse_uses` reads."""
    parts = (shipped() / "roles/reboot/files" / name for name in ("gpus.sh", "uses.sh"))
    return "".join(path.read_text("utf-8") for path in parts) + 'list_uses "${1-}"; echo end'


def parse_uses(output: str) -> list[NodeUse]:
    """Return the uses by user. An incomplete answer never reads as a free node."""
    rows = re.findall(r"^([a-z]{1,16}) (\S+) (.+)", output, re.M)[:_MAX_USES]
    uses = {NodeUse("" if user == "-" else clean(user, 64), kind, clean(text, 200)) for kind, user, text in rows}
    if output.splitlines()[-1:] != ["end"]:
        uses.add(NodeUse("", "unknown", "cannot tell who uses the node: its answer is incomplete"))
    return sorted(uses, key=lambda use: (not use.user, use))


@cache
def _build_command(sudo: bool) -> str:
    run = '/bin/sh -c "$1" gridtui-uses "${XDG_STATE_HOME:-$HOME/.local/state}"'
    return "exec " + portable(f"sudo -n {run} || {run}" if sudo else run, build_script())


async def read_uses(connection: Connection, *, sudo: bool = False) -> list[NodeUse]:
    """Ask a node; with `sudo`, as root if that needs no password. Raises SshError."""
    done = await connection.run(_build_command(sudo), timeout=100, limit=1 << 18)
    return parse_uses(done.stdout.decode("utf-8", "replace"))
