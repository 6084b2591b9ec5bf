"""Build the gridtui commands in printed fixes, so that they reach the same fleet when they are pasted."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterable, Mapping

from ..model import clean
from . import output
from .base import CliContext

_PROGRAM_IN_HINT = r"""(?x)
    (?: (?<=`) | ^(?=gridtui\ (?:playbook|check)) )  # after a backtick, or at the start for these two commands
    gridtui
    (?= \ [a-z] (?![^`]*--help) )                    # a command follows, and it does not ask for help
"""


def format_command(context: CliContext, *words: str) -> str:
    """Return a command line with the inventory and settings of this run."""
    argv = ["gridtui"]
    for source in context.sources:
        argv += ["-i", str(source)]
    if context.config:
        argv += ["-c", str(context.config)]
    if context.monitor_source:
        argv += ["--source", context.monitor_source]
    return shlex.join([*argv, *words])


def complete_hint(context: CliContext, hint: str) -> str:
    """Add the inventory and settings of this run to the gridtui commands in an error's hint.

    For example, `gridtui check` becomes `gridtui -i hosts.yaml check`. Commands that ask for help stay as they are.
    """
    return re.sub(_PROGRAM_IN_HINT, lambda _: format_command(context), hint)


def print_node_fixes(
    context: CliContext,
    scripts: Mapping[str, str],
    problems: Iterable[tuple[str, str]],
    fold: Callable[[Iterable[str]], str],
) -> None:
    """Print one `gridtui exec` command for all nodes with the same problem.

    `problems` are pairs of a node and its error message. If a message contains a key of `scripts`, the value is the
    shell script that fixes it as root. So a node's message can only select a script, never write one. `fold` writes
    names as `web[1-3]`.
    """
    nodes_by_script: dict[str, set[str]] = {}
    for node, message in problems:
        for part, script in scripts.items():
            if part in message:
                nodes_by_script.setdefault(script, set()).add(node)
    for script, nodes in nodes_by_script.items():
        command = format_command(context, "exec", "--sudo", "-w", fold(nodes), "--", script)
        output.note(clean(f"fix: {command}"))
