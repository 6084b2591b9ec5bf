"""Reduce the dashboard's custom commands to the simple commands that simulated nodes know."""

from __future__ import annotations

import re
import shlex

_SCRIPT = re.compile(r'shift\nset -- (.*) "\$@"\ncase \$SHELL in [^\n]*', re.DOTALL)
_ASSIGNMENT = re.compile(r"""(_gridtui\d+)=((?:[^'"; ]|'[^']*'|"'")+); """)


def fill_placeholders(command: str) -> str:
    """Return a custom command with its values in place, and any other command unchanged. Raises ValueError for unbalanced quotes."""
    if "_gridtui0=" not in command:
        return command
    decoded = re.sub(rb"\\0([0-3][0-7]{2})", lambda code: bytes([int(code[1], 8)]), shlex.split(command)[-1].encode())
    match = _SCRIPT.fullmatch(decoded.decode(errors="replace"))
    if match is None:
        return command
    script = "".join(shlex.split(match[1]))
    values = {}
    while assignment := _ASSIGNMENT.match(script):
        values[assignment[1]], script = "".join(shlex.split(assignment[2])), script[assignment.end() :]
    return shlex.join(
        re.sub(r"\$\{(\w+)\}", lambda other: values.get(other[1], other[0]), word) for word in shlex.split(script)
    )
