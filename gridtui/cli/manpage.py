"""The man page, built from the commands. Format: groff_man(7)."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterable, Iterator

import click

from .. import __version__

_LISTS = {
    "EXIT STATUS": {
        "0": "Success. `check` and `alerts`: OK.",
        "1": "Failure on a node, or an invalid inventory or settings file. `check` and `alerts`: WARNING.",
        "2": "Usage error. `check` and `alerts`: CRITICAL.",
        "3": "No node is selected. `check` and `alerts`: UNKNOWN, which includes all errors.",
        "4": "A node is unreachable. Takes precedence over 1.",
        "70": "Internal error.",
        "130, 143": "Ended by SIGINT or SIGTERM.",
    },
    "ENVIRONMENT": {
        "GRIDTUI_INVENTORY": "Inventories, separated by colons. Used without `-i`.",
        "GRIDTUI_CONFIG": "The settings file. Used without `-c`.",
        "GRIDTUI_READ_ONLY": "With `1`, like `--read-only`. It also holds for the Python API.",
        "GRIDTUI_*": "Other options, by command and name: `GRIDTUI_HOST_KEYS`, `GRIDTUI_CHECK_FORMAT`.",
        "XDG_CONFIG_HOME, XDG_STATE_HOME": "Replace `~/.config` and `~/.local/state`.",
        "SSH_AUTH_SOCK": "The socket of the SSH agent.",
        "NO_COLOR": "Disables colour.",
    },
    "FILES": {
        "./inventory.yaml, ~/.config/gridtui/inventory.yaml": "The default inventories, before the one in ansible.cfg.",
        "~/.config/gridtui/config.toml": "The settings.",
        "~/.local/state/gridtui/": "The state: alerts, history, jobs and the audit log.",
        "~/.ssh/config, ~/.ssh/known_hosts": "Shared with `ssh`.",
    },
}


def build(root: click.Command) -> str:
    """Return the page gridtui(1)."""
    context = click.Context(root, info_name="gridtui")
    lines = [
        f'.TH GRIDTUI 1 "" "gridtui {__version__}" "User Commands"',
        *(".nh", ".ad l", ".ds AD l"),  # options must not be hyphenated
        ".SH NAME",
        r"gridtui \- monitor and use Linux machines over SSH",
        ".SH SYNOPSIS",
        _escape("`gridtui` [OPTIONS] [COMMAND [ARGUMENTS]...]"),
        ".SH DESCRIPTION",
        *_format_help(root),
        ".SH OPTIONS",
        _escape("These precede the command; `-i` and `-v` may also follow it. Every command accepts `--help`."),
        *_format_options(root, context),
        ".SH COMMANDS",
        *_format_commands(context),
    ]
    for title, items in _LISTS.items():
        lines += [f".SH {title}", *_format_list(items.items())]
    return "\n".join([*lines, ".SH SEE ALSO", _escape("`ssh_config`(5), `ansible-inventory`(1)")])


def _format_commands(parent: click.Context) -> Iterator[str]:
    group = parent.command
    if not isinstance(group, click.Group):
        return
    for name in group.list_commands(parent):
        command = group.get_command(parent, name)
        if command and not command.hidden:
            context = click.Context(command, parent, name)
            path = " ".join(level.info_name or "" for level in (parent.parent, parent, context) if level)
            yield f".SS {_escape(path)}"
            yield _escape(" ".join([f"`{path}`", *command.collect_usage_pieces(context)]))
            yield from _format_help(command)
            yield from _format_options(command, context)
            yield from _format_commands(context)


def _format_help(command: click.Command) -> Iterator[str]:
    for text in (command.help, command.epilog):
        for paragraph in filter(None, inspect.cleandoc(text or "").partition("\f")[0].split("\n\n")):
            first, *rest = paragraph.strip("\n").splitlines()
            if first.strip() == "\b":  # click's mark for lines that are not joined
                yield from (".PP", ".nf", *map(_escape, rest), ".fi")
            else:
                yield from (".PP", _escape(" ".join(paragraph.split())))


def _format_options(command: click.Command, context: click.Context) -> Iterator[str]:
    """`-i` and `-v` are listed only once, with the global options."""
    shared = ("inventory", "verbose") if context.parent else ()
    options = [
        parameter
        for parameter in command.params
        if isinstance(parameter, click.Option) and parameter.name not in shared
    ]
    return _format_list(filter(None, (option.get_help_record(context) for option in options)))


def _format_list(items: Iterable[tuple[str, str]]) -> Iterator[str]:
    for term, text in items:
        yield from (".TP", _escape(f"`{term}`"), _escape(" ".join(text.split())))


def _escape(text: str) -> str:
    """Make one line of text literal, with `code` in bold. A long list of choices may break after `|`."""
    special = {"\\": r"\e", "-": r"\-", "'": r"\(aq", '"': r"\(dq", "~": r"\(ti", "^": r"\(ha", "|": r"|\:"}
    text = "".join(special.get(char, char if char.isascii() else rf"\[u{ord(char):04X}]") for char in text)
    return r"\&" * text.startswith(".") + re.sub(r"`([^`]*)`", r"\\fB\1\\fR", text)
