"""Quote arguments and scripts for a node's login shell."""

from __future__ import annotations

import re
import shlex

_SPECIAL = re.compile(r"[^ -~]|['\\!]")
"""A character that is not printable ASCII, or a single quote, a backslash or `!`."""


def quote(*words: str) -> str:
    """Quote and join arguments for a POSIX shell (XCU 2.2.2). Raises ValueError if one contains NUL."""
    if any("\0" in word for word in words):
        raise ValueError("cannot pass an argument with a NUL character to a shell")
    return " ".join(map(shlex.quote, words))


def portable(text: str, *arguments: str) -> str:
    """Build a command that runs the POSIX sh script `text` from any login shell: sh, bash, zsh, fish, csh, tcsh.

    Inside quotes, csh rejects newlines and expands `!`, and fish interprets backslashes. Such characters are sent as
    escapes, which printf(1) decodes on the node.

    The script gets `arguments`, and then any words that the caller appends to the command. Raises ValueError like
    `quote`.
    """
    script = "shift\n"  # at first, $1 is the encoded script itself
    if arguments:
        script += f'set -- {quote(*arguments)} "$@"\n'
    script += text

    encoded = _SPECIAL.sub(_escape_for_printf, script)
    # For that sh, `gridtui` is $0 and the encoded script is $1. printf decodes the script, and eval runs it.
    return f"""/bin/sh -c 'eval "$(printf %b "$1")"' gridtui '{encoded}'"""


def _escape_for_printf(match: re.Match[str]) -> str:
    """Write each byte of the matched character as an escape for `printf %b`."""
    if match[0] == "\n":
        return r"\n"  # shorter than octal: a script may have thousands, and the size of a command is limited
    data = match[0].encode("utf-8", "surrogateescape")
    return "".join(f"\\0{byte:03o}" for byte in data)
