"""Finds who or what uses a node: logins, jobs, GPU processes and so on.

The test itself is uses.sh of the role `reboot`. It lives there because a node with a reboot window also runs it by
itself, without a controller.
"""

from __future__ import annotations

import re
from functools import cache
from typing import TYPE_CHECKING, NamedTuple

from .._base.scripts import read_stripped_script
from ..model import clean
from ..ssh import portable
from .catalogue import shipped

if TYPE_CHECKING:
    from ..ssh import Connection

_MAX_USES = 500
_MAX_REPLY_BYTES = 256 << 10
_USE_LINE = re.compile(r"^([a-z]{1,16}) (\S+) (.+)", re.M)
"""A line of uses.sh: `KIND USER TEXT`. USER is `-` for nobody in particular."""


class NodeUse(NamedTuple):
    """One way in which a node is in use. uses.sh lists the kinds. `user` is empty for nobody in particular."""

    user: str
    kind: str
    text: str

    def __str__(self) -> str:
        return f"{self.user} {self.text}".lstrip()


@cache
def build_script() -> str:
    """Return the script whose output `parse_uses` reads. Its optional argument is the login's state directory."""
    folder = shipped() / "roles/reboot/files"
    functions = read_stripped_script(folder / "gpus.sh", folder / "judge.sh", folder / "uses.sh")
    return functions + 'list_uses "${1-}"; echo end'


def parse_uses(output: str) -> list[NodeUse]:
    """Return the uses, sorted by user, and those of nobody in particular last.

    An incomplete answer counts as a use, so that the node never looks free by mistake.
    """
    uses = set()
    for kind, user, text in _USE_LINE.findall(output)[:_MAX_USES]:
        name = "" if user == "-" else clean(user, 64)
        uses.add(NodeUse(name, kind, clean(text, 200)))

    lines = output.splitlines()
    if not lines or lines[-1] != "end":  # the script of `build_script` prints that last
        uses.add(NodeUse("", "unknown", "cannot tell who uses the node: its answer is incomplete"))
    return sorted(uses, key=lambda use: (use.user == "", use))


@cache
def _build_command(sudo: bool) -> str:
    """Return the command that runs the script.

    With `sudo`, it first tries as root without a password (`sudo -n`), and falls back to the login's own rights.
    """
    # `portable(command, TEXT)` runs `command` with TEXT as its $1. Here, that is the script. `sh -c` runs it under the
    # name gridtui-uses, with the login's state directory as its argument.
    command = '/bin/sh -c "$1" gridtui-uses "${XDG_STATE_HOME:-$HOME/.local/state}"'
    if sudo:
        command = f"sudo -n {command} || {command}"
    return "exec " + portable(command, build_script())


async def read_uses(connection: Connection, *, sudo: bool = False) -> list[NodeUse]:
    """Ask a node who uses it. With `sudo`, ask as root if that needs no password. Raises SshError."""
    done = await connection.run(_build_command(sudo), timeout=100, limit=_MAX_REPLY_BYTES)
    return parse_uses(done.stdout.decode("utf-8", "replace"))
