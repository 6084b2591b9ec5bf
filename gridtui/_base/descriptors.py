"""The open-file limit of this process. Each connection needs one descriptor."""

from __future__ import annotations

import resource
from contextlib import suppress

_MAX_FILES = 1 << 17
"""Child processes inherit the limit, and some close every descriptor up to it."""
_MACOS_FILES = 10240
"""OPEN_MAX. macOS may refuse more, although its hard limit is infinite (its setrlimit(2))."""


def raise_limit() -> None:
    """Raise the soft limit towards the hard limit. The default of 1,024 exists only for programs that use select(2)."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _MAX_FILES if hard == resource.RLIM_INFINITY else min(hard, _MAX_FILES)
    for limit in (wanted, min(wanted, _MACOS_FILES)):
        if soft != resource.RLIM_INFINITY and soft < limit:
            with suppress(OSError, ValueError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
                return
