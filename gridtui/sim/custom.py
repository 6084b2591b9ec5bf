"""Take off the layers in which gridtui wraps a command, so that a simulated node sees what the user has typed.

There are four layers: the encoding of `ssh.portable`, sudo, the trap of a command in a terminal, and the placeholders
of a custom command. The last are sent as shell variables, so `_gridtui0=web01; echo "${_gridtui0}"` means `echo web01`.
"""

from __future__ import annotations

import re
import shlex
from typing import NamedTuple

WORD = r"""(?:'[^']*'|"(?:\\.|[^"\\])*"|\\.|[^\s;&|<>'"\\])+"""
"""The pattern of one word of a shell command, with its quotes."""

_PORTABLE = re.compile(r"""(?:exec )?/bin/sh -c 'eval "\$\(printf %b "\$1"\)"' gridtui '([^']*)'""")
"""Matches the result of `ssh.portable`. Its group is the encoded script."""
_SUDO = re.compile(r'exec sudo -S -p \S+ -- (.*) "\$SHELL"', re.DOTALL)
_SUDO_SCRIPT = re.compile(r'printf %s (\S+) >&2\nexec "\$1" -c (.*)', re.DOTALL)
"""Matches the script that sudo runs. Its groups are the start marker and the quoted command."""
_IN_TERMINAL = re.compile(r"trap : INT; (sudo -- )?(.*); exit \$\?", re.DOTALL)
_CHOOSE_SHELL = re.compile(r'set -- (.*) "\$@"\ncase \$SHELL in [^\n]*', re.DOTALL)
"""Matches the script around a custom command. Its group is that command, quoted for the shell."""
_ASSIGNMENT = re.compile(r"""(_gridtui\d+)=((?:[^'"; ]|'[^']*'|"'")+); """)
"""Matches one assignment, such as `_gridtui0='a b'; `. Its groups are the variable and its quoted value."""
_VARIABLE = re.compile(r"\$\{(_gridtui\d+)\}")
_OCTAL_ESCAPE = re.compile(rb"\\0([0-3][0-7]{2})")


class SudoCall(NamedTuple):
    """A command that the client runs through sudo."""

    marker: str
    """The text on standard error from which the client learns that sudo has started the command."""
    command: str


def decode_escapes(text: str) -> bytes:
    """Undo the escapes that `ssh.portable` writes for `printf %b`."""
    with_newlines = text.encode().replace(rb"\n", b"\n")
    return _OCTAL_ESCAPE.sub(lambda escape: bytes([int(escape[1], 8)]), with_newlines)


def decode_script(command: str) -> str:
    """Return the script that `ssh.portable` has encoded in a command, or "" for any other command."""
    match = _PORTABLE.fullmatch(command)
    if match is None:
        return ""
    return decode_escapes(match[1]).decode(errors="replace").removeprefix("shift\n")


def parse_sudo(command: str) -> SudoCall | None:
    """Return what a command of `SudoHandshake` runs as root, or None for other commands."""
    call = _SUDO.fullmatch(command)
    if call is None:
        return None
    script = _SUDO_SCRIPT.fullmatch(decode_script(call[1]))
    if script is None:
        return None
    marker, quoted_command = script.groups()
    try:
        return SudoCall(marker, unquote(quoted_command))
    except ValueError:
        return None


def fill_placeholders(command: str) -> str:
    """Return a custom command with its values in place, and any other command unchanged.

    Raises ValueError for unbalanced quotes.
    """
    decoded = decode_script(command)
    if in_terminal := _IN_TERMINAL.fullmatch(decoded):
        sudo = "sudo " if in_terminal[1] else ""
        return sudo + fill_placeholders(in_terminal[2])
    match = _CHOOSE_SHELL.fullmatch(decoded)
    if match is None:
        return command

    script = unquote(match[1])
    # Take the assignments off the front. What remains is the user's own command.
    values = {}
    while assignment := _ASSIGNMENT.match(script):
        variable, quoted_value = assignment.groups()
        values[variable] = unquote(quoted_value)
        script = script[assignment.end() :]

    def look_up(reference: re.Match[str]) -> str:
        return values.get(reference[1], reference[0])  # an unknown variable stays as it is

    def fill_word(word: re.Match[str]) -> str:
        if not _VARIABLE.search(word[0]):
            return word[0]
        return shlex.quote(_VARIABLE.sub(look_up, unquote(word[0])))

    return re.sub(WORD, fill_word, script)


def unquote(word: str) -> str:
    """Return a word of a shell command without its quotes. Raises ValueError if they are unbalanced."""
    return "".join(shlex.split(word))
