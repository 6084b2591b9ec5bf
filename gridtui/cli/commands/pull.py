"""`gridtui pull`: copy files from many nodes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import click

from ...errors import UsageError
from .. import passwords
from ..base import CliContext, run, selection_options, subcommand
from .push import parse_options, run_transfer, transfer_options


@subcommand(
    "pull",
    short_help="Copy files from many nodes, into one directory per node.",
    brief="-i -w -x --dry-run --exclude --delete --sudo --bwlimit",
)
@selection_options
@click.option("--delete", is_flag=True, help="Delete local files that are no longer on the node.")
@transfer_options
@click.argument("paths", nargs=-1, required=True, type=click.UNPROCESSED, metavar="SRC... DEST")
def command(context: CliContext, paths: Sequence[str], **values: Any) -> int:
    """Copy SRC from the selected nodes to DEST/<node> on this machine.

    A relative SRC starts at the node's home directory. Quote patterns such as `/var/log/*.log` so that the node expands
    them.

    The exit status is the same as for `push`.
    """
    from ...push import Direction, TransferPlan

    *sources, destination = paths
    if not sources:
        raise UsageError("pull needs at least one SRC and a DEST")
    plan = TransferPlan(tuple(sources), destination, direction=Direction.PULL, options=parse_options(values))
    fleet = context.prompting_fleet()  # its logins may ask for passphrases on the terminal
    # With one of these two options, the sudo password is read now. Otherwise the fleet asks when a node needs it.
    passwords.offer_prompt(fleet, values["ask_become_pass"], values["become_password_fd"])
    return run(run_transfer(context, fleet, plan, values))
