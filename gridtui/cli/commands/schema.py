"""`gridtui schema`: the JSON Schemas of all `--json` output."""

from __future__ import annotations

import difflib
from collections.abc import Sequence

import click

from ...errors import UsageError
from .. import exits, output
from ..base import CliContext, subcommand


@subcommand("schema")
@click.argument("words", nargs=-1, metavar="[COMMAND]...")
def command(context: CliContext, words: tuple[str, ...]) -> int:
    """Print the JSON Schema (2020-12) of a command's --json output: `gridtui schema job list`. Without COMMAND, list
    the commands.
    """
    from ..schemas import build_schema, list_commands

    name = " ".join(words)
    names = list_commands()
    if not name:
        output.data("\n".join(names))
    elif name in names:
        output.document(build_schema(name))
    else:
        raise UsageError(f"unknown schema `{name}`", hint=_suggest_names(name, names))
    return exits.OK


def _suggest_names(unknown_name: str, names: Sequence[str]) -> str:
    """Return a hint with the subcommands of a name such as `job`, or else with the most similar name."""
    guesses = [name for name in names if name.startswith(f"{unknown_name} ")]
    if not guesses:
        guesses = difflib.get_close_matches(unknown_name, names, n=1)
    if not guesses:
        return "`gridtui schema` lists them"
    return "try " + ", ".join(f"`{guess}`" for guess in guesses)
