"""Hide warnings from libraries unless `-v` is given: users cannot act on them.

A program that imports gridtui keeps its own filters; only warnings attributed to these libraries are hidden. The
command line hides all warnings, including those of Python child processes.
"""

from __future__ import annotations

import sys
import warnings

_LIBRARIES = r"(asyncssh|paramiko|cryptography|ClusterShell|ansible_runner)\b"

_shown = bool(sys.warnoptions)
"""Set by `-v`, `python -W` or PYTHONWARNINGS."""

if not _shown:
    warnings.filterwarnings("ignore", module=_LIBRARIES, append=True)


def hide() -> None:
    """Hide all warnings in this process."""
    if not _shown:
        warnings.simplefilter("ignore")


def show() -> None:
    """Show each warning once, in this process and in future child processes."""
    global _shown
    _shown = True
    warnings.simplefilter("default")


def python_options() -> list[str]:
    """Return the interpreter options that hide the warnings of a child process, unless warnings are shown.

    PYTHONWARNINGS would not do: it has no effect on scripts that use `python -E`.
    """
    return [] if _shown else ["-W", "ignore"]
