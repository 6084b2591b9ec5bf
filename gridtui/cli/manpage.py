"""The man page, built from the commands.

Its format is groff_man(7): `.SH` begins a section, `.SS` a subsection, `.PP` a paragraph, and `.TP` an entry of a list.
Lines between `.nf` and `.fi` are not joined.
"""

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
_ESCAPES = {"\\": r"\e", "-": r"\-", "'": r"\(aq", '"': r"\(dq", "~": r"\(ti", "^": r"\(ha", "|": r"|\:"}
"""The characters that groff would interpret or change. `\\:` permits a line break."""


def build(root: click.Command) -> str:
    """Return the page gridtui(1)."""
    context = click.Context(root, info_name="gridtui")
    lines = [
        f'.TH GRIDTUI 1 "" "gridtui {__version__}" "User Commands"',
        *(".nh", ".ad l", ".ds AD l"),  # do not hyphenate, which would break options; align to the left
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
    """Yield a subsection for each command of a group, and for the commands that those have in turn."""
    group = parent.command
    if not isinstance(group, click.Group):
        return
    for name in group.list_commands(parent):
        command = group.get_command(parent, name)
        if command and not command.hidden:
            context = click.Context(command, parent, name)
            # Commands are nested at most two deep.
            levels = [parent.parent, parent, context] if parent.parent else [parent, context]
            path = " ".join(level.info_name or "" for level in levels)  # such as `gridtui job list`
            yield f".SS {_escape(path)}"
            yield _escape(" ".join([f"`{path}`", *command.collect_usage_pieces(context)]))
            yield from _format_help(command)
            yield from _format_options(command, context)
            yield from _format_commands(context)


def _format_help(command: click.Command) -> Iterator[str]:
    """Yield the lines for a command's help text and epilog."""
    for text in (command.help, command.epilog):
        public_text, _, _ = inspect.cleandoc(text or "").partition("\f")  # click hides what follows a form feed
        for paragraph in public_text.split("\n\n"):
            if paragraph:
                yield from _format_paragraph(paragraph)


def _format_paragraph(paragraph: str) -> list[str]:
    """Return the groff lines for one paragraph of a help text."""
    first_line, *other_lines = paragraph.strip("\n").splitlines()
    if first_line.strip() == "\b":  # click's mark for lines that are not joined
        return [".PP", ".nf", *map(_escape, other_lines), ".fi"]
    return [".PP", _escape(" ".join(paragraph.split()))]


def _format_options(command: click.Command, context: click.Context) -> Iterator[str]:
    """Yield the list of a command's options. `-i` and `-v` are listed only once, with the global options."""
    shared = ("inventory", "verbose") if context.parent else ()  # only the root command has no parent
    options = [
        parameter
        for parameter in command.params
        if isinstance(parameter, click.Option) and parameter.name not in shared
    ]
    records = [option.get_help_record(context) for option in options]  # None for a hidden option
    return _format_list(record for record in records if record)


def _format_list(items: Iterable[tuple[str, str]]) -> Iterator[str]:
    for term, text in items:
        yield from (".TP", _escape(f"`{term}`"), _escape(" ".join(text.split())))


def _escape(text: str) -> str:
    """Make one line of text literal, with `code` in bold. A long list of choices may break after `|`."""
    escaped = "".join(_escape_character(char) for char in text)
    if escaped.startswith("."):  # such a line would be a command for groff
        escaped = r"\&" + escaped
    # `\fB` switches to bold, and `\fR` back to the regular font.
    return re.sub(r"`([^`]*)`", r"\\fB\1\\fR", escaped)


def _escape_character(char: str) -> str:
    if char.isascii():
        return _ESCAPES.get(char, char)
    return rf"\[u{ord(char):04X}]"
