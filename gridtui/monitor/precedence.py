"""Let the background monitor take the history and notifications over from a dashboard, whichever started first.

A dashboard may wait for an answer to a question, and repeats no rejected login by itself. So alerts must not depend on it.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

REQUEST_LIFETIME = 30.0
"""Seconds. The background monitor repeats its request until it has the lock."""


@dataclass(frozen=True, slots=True)
class Precedence:
    """Its methods block."""

    locate: Callable[[], Path]
    """Returns the file whose modification time is that of the last request."""
    is_background: bool

    def request(self) -> None:
        """Call this when another process holds a lock."""
        if self.is_background:
            with suppress(OSError):
                self.locate().touch(0o600)

    def must_yield(self) -> bool:
        try:
            return not self.is_background and abs(time.time() - self.locate().stat().st_mtime) < REQUEST_LIFETIME
        except OSError:
            return False
