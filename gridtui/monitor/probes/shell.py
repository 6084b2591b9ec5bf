"""Prepare the `.sh` files of this package for sending: drop their comments and indentation, and join their lines.

A script in a command must be one line, because the login shell csh rejects a newline inside quotes. The probe loop must
not depend on its newlines either, because bootstrap.sh may drop them.

The lines are joined by simple rules, without a parser. So these files must be formatted by `shfmt`, and must have no
comment after a command, no here-document, and no quoted text that spans lines.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from pathlib import Path

from ..._base.scripts import read_stripped_script

_FOLDER = Path(__file__).parent
# The shell allows no semicolon after these.
_OPEN_OPERATORS = ("{", "(", "|", "&", ";;")
_OPEN_KEYWORDS = ("then", "else", "do")


@cache
def read_compact(name: str) -> str:
    """Return a script of this package, such as `loop.sh`, with its lines joined. More commands can follow it directly.

    A newline stays after each function. The shell then parses one function at a time and reuses its memory, which saves
    bash 3 % of the CPU of a check. The script also works without these newlines.
    """
    text = read_stripped_script(_FOLDER / name).replace("\\\n", "")

    pieces = []
    expects_pattern = False  # whether this line is at a place where a pattern of `case` can begin
    for line in text.splitlines():
        opens_case = line.startswith("case ") and line.endswith(" in")
        is_bare_pattern = expects_pattern and line.endswith(")")  # such as `slow)`, with its commands on further lines
        is_open = line.endswith(_OPEN_OPERATORS) or line.split()[-1] in _OPEN_KEYWORDS
        if opens_case or is_bare_pattern or is_open:
            pieces.append(f"{line} ")  # a semicolon would be a syntax error here
        elif line == "}":  # the end of a function
            pieces.append("};\n")
        else:
            pieces.append(f"{line}; ")
        expects_pattern = opens_case or line.endswith(";;")
    return "".join(pieces)


def read_as_line(name: str) -> str:
    """Like `read_compact`, but return a single line."""
    return read_compact(name).replace("\n", " ")


def format_variables(variables: Mapping[str, object]) -> str:
    """Return commands that set these shell variables, to go before a script.

    Nothing is escaped, so the values must be our own or validated. The shell expands a `$` in them.
    """
    commands = []
    for name, value in variables.items():
        if " " in str(value):
            commands.append(f'{name}="{value}"; ')
        else:
            commands.append(f"{name}={value}; ")
    return "".join(commands)


def build_command(*names: str, variables: Mapping[str, object]) -> str:
    """Return a command that sets variables and runs these scripts in /bin/sh, whatever the login shell is.

    The scripts are put between single quotes, so they must contain none. Even there, csh expands a `!` unless a space
    or `=` follows it, and fish turns two backslashes into one. csh also rejects a script of more than 8 kB.
    """
    script = format_variables(variables) + "".join(map(read_as_line, names))
    return f"exec /bin/sh -c '{script}'"
