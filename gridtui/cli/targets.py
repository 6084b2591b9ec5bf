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
    """Raise UsageError, with the corrected line, if a selection is among the `words` that end the command line."""
    from ..exec.misplaced import find_misplaced

    before = context.arguments[: len(context.arguments) - len(words)]
    if not words or before[-1:] == ["--"]:
        return
    params = (param for param in click.get_current_context().command.params if isinstance(param, click.Option))
    options = {name: not (param.is_flag or param.count) for param in params for name in param.opts}
    correction = find_misplaced(words, fleet.inventory, {"-x": True, **options})
    if correction:
        corrected = shlex.join(
            ["gridtui", *before, *correction.options, *["--"] * (not is_script), *correction.command]
        )
        escape = "your own -w before the script" if is_script else "`--` before the command"
        meant = correction.options[1:] if correction.options[0] not in words else correction.options
        raise UsageError(
            f"`{shlex.join(meant)}` would be part of the command and select no nodes (if you mean that, put {escape})",
            hint=f"fix: {corrected}",
        )


def announce_nodes(fleet: FleetCore, names: Sequence[str], *, is_selected: bool) -> None:
    """On a terminal, name the nodes of a change that has no selection."""
    if not is_selected and sys.stderr.isatty():
        whole = "all " * (1 < len(names) == len(fleet.nodes))
        output.note(f"on {whole}{len(names)} node{'s' * (len(names) > 1)}: {fleet.fold(names)}")


def confirm_nodes(fleet: FleetCore, names: Sequence[str], action: str, *, is_selected: bool, yes: bool) -> bool:
    """Announce the nodes of a change, or ask if they are many. Return whether to continue."""
    from . import prompts

    if yes or len(names) <= fleet.settings.guard.confirm_above or not prompts.has_terminal():
        announce_nodes(fleet, names, is_selected=is_selected)
        return True
    return prompts.confirm(f"{action} {len(names)} nodes ({fleet.fold(names)})?")


async def confirm_losses(losses: Sequence[PlaybookLoss], *, fleet: FleetCore, stop: Stop, ask: bool) -> bool:
    """Print what hardening takes away. With `ask` and a terminal, let the user decide."""
    from ..playbooks.losses import format_losses
    from . import prompts
    from .progress import ProgressBoard

    with ProgressBoard.paused():
        output.note(output.styled("what the nodes will lose:", "yellow", sys.stderr))
        for line in format_losses(losses, fleet.fold):
            output.note(f"  {line}")
        return not (ask and prompts.has_terminal()) or await prompts.confirm_in_run("Continue?", stop)
