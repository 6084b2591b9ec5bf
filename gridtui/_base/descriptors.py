"""The open-file limit of this process. Each connection needs one descriptor."""

from __future__ import annotations

import resource
from contextlib import suppress

_MAX_FILES = 1 << 17
"""Child processes inherit the limit, and some close every descriptor up to it."""


def raise_limit() -> None:
    """Raise the soft limit towards the hard limit. The default of 1,024 exists only for programs that use select(2)."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _MAX_FILES if hard == resource.RLIM_INFINITY else min(hard, _MAX_FILES)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
