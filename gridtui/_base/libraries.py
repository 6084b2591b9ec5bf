"""The versions of libraries on which gridtui's use of their private parts was tested. Other versions get a slower, public way."""

from __future__ import annotations

from importlib import import_module

TESTED = {"asyncssh": ("2.25",), "textual": ("8.2",)}
"""Minor releases. To add one, install it and run tests/_base/test_libraries.py, then tests/ssh or tests/tui."""


def is_tested(library: str) -> bool:
    version: str = import_module(library).__version__
    return ".".join(version.split(".")[:2]) in TESTED[library]
