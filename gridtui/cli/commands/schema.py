"""`gridtui schema`: the JSON Schemas of all `--json` output."""

from __future__ import annotations

import difflib

import click

from ...errors import UsageError
from .. import exits, output
from ..base import CliContext, subcommand


@subcommand("schema")
@click.argument("words", nargs=-1, metavar="[COMMAND]...")
def command(context: CliContext, words: tuple[str, ...]) -> int:
    """Print the JSON Schema (2020-12) of a command's --json output: `gridtui schema job list`. Without COMMAND, list the commands."""
    from ..schemas import build_schema, list_commands

    name = " ".join(words)
    names = list_commands()
    if not name:
        output.data("\n".join(names))
    elif name in names:
        output.document(build_schema(name))
    else:
        near = [other for other in names if other.startswith(f"{name} ")] or difflib.get_close_matches(name, names, 1)
        hint = f"try {', '.join(f'`{guess}`' for guess in near)}" if near else "`gridtui schema` lists them"
        raise UsageError(f"unknown schema `{name}`", hint=hint)
    return exits.OK
