"""The open-file limit of this process. Each connection needs one descriptor."""

from __future__ import annotations

import resource
from contextlib import suppress

_MAX_FILES = 1 << 17
"""The highest limit that we ask for. Child processes inherit it, and some close every descriptor up to it."""
_MACOS_FILES = 10240
"""OPEN_MAX. macOS may refuse more, although its hard limit is infinite (its setrlimit(2))."""


def raise_limit() -> None:
    """Raise the soft limit on open files towards the hard limit.

    The default of 1,024 exists only for programs that use select(2).
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return

    wanted = _MAX_FILES if hard == resource.RLIM_INFINITY else min(hard, _MAX_FILES)
    fallback = min(wanted, _MACOS_FILES)
    # Stop at the first limit that the system accepts, and never lower the limit.
    for limit in (wanted, fallback):
        if soft < limit:
            with suppress(OSError, ValueError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
                return
