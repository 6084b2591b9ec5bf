"""Reduce the dashboard's custom commands to the simple commands that simulated nodes know.

A custom command has placeholders. It is sent with their values in shell variables, such as `_gridtui0=web01; echo
"${_gridtui0}"`, inside a script that `ssh.portable` has encoded. This module undoes both, which gives `echo web01`.
"""

from __future__ import annotations

import re
import shlex

_SCRIPT = re.compile(r'shift\nset -- (.*) "\$@"\ncase \$SHELL in [^\n]*', re.DOTALL)
"""Matches the decoded script. Its group is the custom command, quoted for the shell."""
_ASSIGNMENT = re.compile(r"""(_gridtui\d+)=((?:[^'"; ]|'[^']*'|"'")+); """)
"""Matches one assignment, such as `_gridtui0='a b'; `. Its groups are the variable and its quoted value."""
_VARIABLE = re.compile(r"\$\{(\w+)\}")
_OCTAL_ESCAPE = re.compile(rb"\\0([0-3][0-7]{2})")


def decode_escapes(text: str) -> bytes:
    """Undo the escapes that `ssh.portable` writes for `printf %b`."""
    with_newlines = text.encode().replace(rb"\n", b"\n")
    return _OCTAL_ESCAPE.sub(lambda escape: bytes([int(escape[1], 8)]), with_newlines)


def fill_placeholders(command: str) -> str:
    """Return a custom command with its values in place, and any other command unchanged.

    Raises ValueError for unbalanced quotes.
    """
    if "_gridtui0=" not in command:  # the variable of the first placeholder
        return command
    encoded = shlex.split(command)[-1]  # the script is the last word
    match = _SCRIPT.fullmatch(decode_escapes(encoded).decode(errors="replace"))
    if match is None:
        return command

    script = _unquote(match[1])
    # Take the assignments off the front. What remains is the user's own command.
    values = {}
    while assignment := _ASSIGNMENT.match(script):
        variable, quoted_value = assignment.groups()
        values[variable] = _unquote(quoted_value)
        script = script[assignment.end() :]

    def look_up(reference: re.Match[str]) -> str:
        return values.get(reference[1], reference[0])  # an unknown variable stays as it is

    return shlex.join(_VARIABLE.sub(look_up, word) for word in shlex.split(script))


def _unquote(word: str) -> str:
    return "".join(shlex.split(word))
