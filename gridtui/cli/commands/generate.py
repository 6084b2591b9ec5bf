"""`gridtui generate`: shell completion, the man page, and command definitions for Icinga and Nagios."""

from __future__ import annotations

import click

from ...errors import UsageError
from .. import completion, exits, output
from ..base import CliContext, selection_options, subcommand

_MONITORS = ("icinga", "nagios")


@subcommand("generate")
@click.argument("kind", type=click.Choice((*completion.SCRIPTS, "man", *_MONITORS)))
@selection_options
@click.option("--complete", "line", hidden=True, allow_from_autoenv=False)
@click.option("--word", hidden=True, allow_from_autoenv=False)
def command(context: CliContext, kind: str, where: str, exclude: str, line: str | None, word: str | None) -> int:
    """Print a completion script, the man page, or command definitions for a monitoring system.

    \b
    gridtui generate bash > ~/.local/share/bash-completion/completions/gridtui
    gridtui generate zsh > DIRECTORY_IN_FPATH/_gridtui
    gridtui generate fish > ~/.config/fish/completions/gridtui.fish
    gridtui generate man > ~/.local/share/man/man1/gridtui.1
    gridtui generate icinga | sudo tee /etc/icinga2/conf.d/gridtui.conf
    gridtui generate nagios | sudo tee /etc/nagios4/conf.d/gridtui.cfg

    The definitions run `check --format nagios` with the current inventory and settings, for the nodes that -w and -x
    select.
    """
    root = click.get_current_context().find_root().command  # `gridtui` itself, with all its subcommands
    if kind in _MONITORS:
        from .. import definitions

        output.data(definitions.build(context, kind, where, exclude))
    elif where or exclude:
        raise UsageError(f"cannot use -w or -x with `{kind}`", hint="they apply to icinga and nagios")
    elif kind == "man":
        from .. import manpage

        output.data(manpage.build(root))
    elif line is None:
        output.data(completion.SCRIPTS[kind])
    else:
        # A completion script is calling. `line` is what the user has typed, and `word` the end that bash may replace.
        for candidate in completion.complete(root, kind, line, word):
            output.data(candidate)
    return exits.OK
