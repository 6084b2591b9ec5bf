"""Read the shell scripts that gridtui sends to nodes. They are `.sh` files beside the modules that use them."""

from __future__ import annotations

from functools import cache
from pathlib import Path


@cache
def read_script(*paths: Path) -> str:
    """Return the text of one script, or of several scripts joined into one."""
    return "\n".join(path.read_text("utf-8") for path in paths)


@cache
def read_stripped_script(*paths: Path) -> str:
    """Like `read_script`, but without comment lines, empty lines and indentation. Use it where the size matters.

    This works line by line, and does not parse the shell's syntax. So the script's here-documents and quoted strings
    must not depend on what is removed. A comment after a command stays.
    """
    lines = [line.strip() for line in read_script(*paths).split("\n")]
    code = [line for line in lines if line and not line.startswith("#")]
    return "".join(f"{line}\n" for line in code)
