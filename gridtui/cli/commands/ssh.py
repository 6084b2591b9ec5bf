"""`gridtui ssh`: a shell on one node."""

from __future__ import annotations

import os
from collections.abc import Sequence

import click

from ...errors import GridtuiError, UsageError
from ...model import clean
from ..base import CliContext, run, subcommand
from ..targets import warn_of_split_script


@subcommand("ssh")
@click.argument("node")
@click.argument("words", nargs=-1, metavar="[-- COMMAND...]")
def command(context: CliContext, node: str, words: Sequence[str]) -> int:
    """Open a shell on a node, with the address, user, key and jump hosts of the inventory.

    NODE is a name, or a selection of one node. The exit status is that of ssh.
    """
    fleet = context.fleet()
    names = [node] if node in fleet.nodes else run(fleet.selector.choose(node))
    if len(names) != 1:
        selected = fleet.fold(names) or "no node"
        hint = "name one node, or use `gridtui exec`"
        raise UsageError(clean(f"`{node}` selects {selected}", limit=300), hint=hint)

    warn_of_split_script(words)
    argv = fleet.changes.shell(names[0], command=" ".join(words))  # a command line of ssh, or of a local shell
    try:
        os.execvp(argv[0], argv)  # noqa: S606 - a fixed program
    except OSError as error:
        raise GridtuiError(f"cannot run {argv[0]}: {error.strerror}") from None
