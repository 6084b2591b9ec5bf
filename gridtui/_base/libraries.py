"""The versions of libraries on which gridtui's use of their private parts was tested.

With other versions, gridtui takes a slower way that uses only their public API.
"""

from __future__ import annotations

from importlib import import_module

TESTED = {"asyncssh": ("2.26",), "textual": ("8.2",)}
"""Minor releases. To add one, install it and run tests/_base/test_libraries.py, then tests/ssh or tests/tui."""


def is_tested(library: str) -> bool:
    """Whether the installed release of the library is in `TESTED`."""
    version: str = import_module(library).__version__
    minor_release = ".".join(version.split(".")[:2])
    return minor_release in TESTED[library]
