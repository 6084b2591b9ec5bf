"""Build the gridtui commands in printed fixes, so that they reach the same fleet when they are pasted."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterable, Mapping

from ..model import clean
from . import output
from .base import CliContext


def format_command(context: CliContext, *words: str) -> str:
    """Return a command line with the inventory and settings of this run."""
    options = [("-i", source) for source in context.sources]
    argv = ["gridtui"]
    for option, value in (*options, ("-c", context.config), ("--source", context.monitor_source)):
        argv += [option, str(value)] if value else []
    return shlex.join([*argv, *words])


def complete_hint(context: CliContext, hint: str) -> str:
    """Add the inventory and settings to a command at the start or between backticks, except those for help."""
    return re.sub(
        r"(?:(?<=`)|^(?=gridtui (?:playbook|check)))gridtui(?= [a-z](?![^`]*--help))",
        lambda _: format_command(context),
        hint,
    )


def print_node_fixes(
    context: CliContext,
    scripts: Mapping[str, str],
    problems: Iterable[tuple[str, str]],
    fold: Callable[[Iterable[str]], str],
) -> None:
    """Print one command for all nodes with the same problem. `problems` are pairs of node and message.

    `scripts` maps a part of a message to what root must run. A node's message can only select a script, never write one.
    """
    groups: dict[str, set[str]] = {}
    for node, message in problems:
        for part, script in scripts.items():
            if part in message:
                groups.setdefault(script, set()).add(node)
    for script, nodes in groups.items():
        output.note(clean(f"fix: {format_command(context, 'exec', '--sudo', '-w', fold(nodes), '--', script)}"))
