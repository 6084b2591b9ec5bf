"""Make sure that a command reaches the nodes that the user means, and takes away only what the user accepts."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Sequence, Sized
from typing import TYPE_CHECKING

import click

from ..errors import UsageError
from . import exits, output
from .base import CliContext

if TYPE_CHECKING:
    from .._base.fanout import Stop
    from ..fleet.core import FleetCore
    from ..playbooks import PlaybookLoss


def require_selected(nodes: Sized) -> None:
    """End the command with a warning and `exits.NOTHING` if there are no nodes."""
    if not nodes:
        output.warning("nothing is selected")
        raise click.exceptions.Exit(exits.NOTHING)


async def choose_nodes(fleet: FleetCore, where: str, exclude: str) -> list[str]:
    """Return the names that `-w` and `-x` select. If there are none, end the command as `require_selected` does."""
    names = await fleet.selector.choose(where, exclude)
    require_selected(names)
    return names


def reject_misplaced(context: CliContext, fleet: FleetCore, words: Sequence[str], *, is_script: bool = False) -> None:
    """Raise UsageError if the user has put a selection of nodes into the command that is to run on them.

    `words` are that command, at the end of our command line, as in `gridtui exec uptime -w web1`. The error's hint has
    the corrected line. After `--`, all words are accepted. `is_script` says that `words` are a script with its
    arguments, which needs no `--` before it.
    """
    from ..exec.misplaced import find_misplaced

    own_arguments = context.arguments[: len(context.arguments) - len(words)]  # all that precedes `words`
    has_separator = own_arguments[-1:] == ["--"]
    if not words or has_separator:
        return
    # For both `web1 uptime` and `uptime -w web1`, the correction has the options `-w web1` and the command `uptime`.
    correction = find_misplaced(words, fleet.inventory, _list_options())
    if not correction:
        return

    separator = [] if is_script else ["--"]
    corrected_line = shlex.join(["gridtui", *own_arguments, *correction.options, *separator, *correction.command])
    # The message quotes only what the user has typed. For `web1 uptime`, that is `web1` without the added `-w`.
    was_option_added = correction.options[0] not in words
    misplaced = shlex.join(correction.options[1:] if was_option_added else correction.options)
    remedy = "your own -w before the script" if is_script else "`--` before the command"
    raise UsageError(
        f"`{misplaced}` would be part of the command and select no nodes (if you mean that, put {remedy})",
        hint=f"fix: {corrected_line}",
    )


def warn_of_split_script(words: Sequence[str]) -> None:
    """Warn if `words`, which are joined with spaces into a command, lose quotes that matter, as `sh -c 'a b'` does."""
    from ..exec.quoting import explain_split_script

    if warning := explain_split_script(words):
        output.warning(warning)


def _list_options() -> dict[str, bool]:
    """Return the names of the running command's options, each with whether it takes a value."""
    takes_value = {"-x": True}  # it excludes nodes, and is recognised even in a command that lacks it
    for parameter in click.get_current_context().command.params:
        if isinstance(parameter, click.Option):
            for name in parameter.opts:
                takes_value[name] = not (parameter.is_flag or parameter.count)
    return takes_value


def announce_nodes(fleet: FleetCore, names: Sequence[str], *, is_selected: bool) -> None:
    """Name the nodes of a change on the terminal, unless the user has selected them (`is_selected`)."""
    if is_selected or not sys.stderr.isatty():
        return
    count = len(names)
    if count <= 1:
        nodes = f"{count} node"
    elif count == len(fleet.nodes):
        nodes = f"all {count} nodes"
    else:
        nodes = f"{count} nodes"
    output.note(f"on {nodes}: {fleet.fold(names)}")


def confirm_nodes(fleet: FleetCore, names: Sequence[str], action: str, *, is_selected: bool, yes: bool) -> bool:
    """Ask before a change to many nodes, and return whether to continue. `action` is a verb such as `Clean`.

    With `yes` (--yes), with few nodes or without a terminal, nothing is asked, and `announce_nodes` names the nodes.
    """
    from . import prompts

    if yes or len(names) <= fleet.settings.guard.confirm_above or not prompts.has_terminal():
        announce_nodes(fleet, names, is_selected=is_selected)
        return True
    return prompts.confirm(f"{action} {len(names)} nodes ({fleet.fold(names)})?")


async def confirm_losses(losses: Sequence[PlaybookLoss], *, fleet: FleetCore, stop: Stop, ask: bool) -> bool:
    """Print what works on the nodes now and would be taken away by a playbook. Return whether to go on.

    With `ask` and a terminal, the user decides, and a request to `stop` answers no. Otherwise the result is True.
    """
    from ..playbooks.losses import format_losses
    from . import prompts
    from .progress import ProgressBoard

    with ProgressBoard.paused():
        output.note(output.styled("what the nodes will lose:", "yellow", sys.stderr))
        for line in format_losses(losses, fleet.fold):
            output.note(f"  {line}")
        if ask and prompts.has_terminal():
            return await prompts.confirm_in_run("Continue?", stop)
        return True
