"""Import asyncssh faster.

asyncssh looks for optional C libraries. For each one that ldconfig does not list, Python starts the compiler and the
linker to search for it. This module prevents that.
"""

from __future__ import annotations

import importlib
import os


def import_asyncssh() -> None:
    """Import asyncssh with a PATH in which no program can be found.

    Where gcc is installed, this saves a fifth of the time of a short command. Call it before any thread runs programs,
    because that thread would see the same PATH.
    """
    path = os.environ.get("PATH")
    # Without a PATH, or with libraries in LD_LIBRARY_PATH, which only the linker finds, do nothing. asyncssh is then
    # imported in the normal way when it is first needed.
    if path is None or os.environ.get("LD_LIBRARY_PATH"):
        return

    os.environ["PATH"] = os.devnull
    try:
        importlib.import_module("asyncssh")
    finally:
        os.environ["PATH"] = path
