"""Exit statuses. `check` and `alerts` use the values of `model.State` instead."""

from __future__ import annotations

from collections.abc import Collection

OK = 0
FAILED = 1
"""The operation failed on a node, or something is invalid or missing."""
USAGE = 2
NOTHING = 3
"""The selection is empty."""
UNREACHABLE = 4
INTERRUPTED = 130
"""128 + SIGINT, as in shells."""
TERMINATED = 143
"""128 + SIGTERM."""
INTERNAL = 70
"""A bug in gridtui (EX_SOFTWARE in sysexits.h)."""


def choose_status(statuses: Collection[str], *, is_ok: bool | None = None) -> int:
    """Return the exit status for the nodes' status values. Unreachable takes precedence over failed.

    `is_ok` says whether the command succeeded. By default, every status must be `ok` for that.
    """
    if "unreachable" in statuses:
        return UNREACHABLE
    if is_ok is None:
        is_ok = all(status == "ok" for status in statuses)
    return OK if is_ok else FAILED
