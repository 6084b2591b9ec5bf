"""Import asyncssh without starting the compiler and the linker, which Python asks for each optional C library that ldconfig does not list."""

from __future__ import annotations

import importlib
import os


def import_asyncssh() -> None:
    """Saves a fifth of a short command where gcc is installed. Call it before any thread runs programs: PATH is empty meanwhile."""
    path = os.environ.get("PATH")
    if path is None or os.environ.get("LD_LIBRARY_PATH"):  # only the linker searches there
        return
    os.environ["PATH"] = os.devnull
    try:
        importlib.import_module("asyncssh")
    finally:
        os.environ["PATH"] = path
