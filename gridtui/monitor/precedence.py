"""Let the background monitor take the history and notifications over from a dashboard, whichever started first.

Only the process that holds a lock records the history or sends notifications. A dashboard may wait for an answer to a
question, and repeats no rejected login by itself. So alerts must not depend on it. The background monitor asks for the
lock by touching a file, and a dashboard that sees this gives the lock up.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

REQUEST_LIFETIME = 30.0
"""Seconds for which a request counts. The background monitor repeats its request until it has the lock."""


@dataclass(frozen=True, slots=True)
class Precedence:
    """One process's side of that agreement: it either asks for a lock, or gives it up. Its methods block."""

    locate: Callable[[], Path]
    """Returns the file whose modification time is that of the last request."""
    is_background: bool
    """Whether this process is the background monitor."""

    def request(self) -> None:
        """Ask the process that holds the lock to give it up. Only the background monitor does anything here."""
        if self.is_background:
            with suppress(OSError):
                self.locate().touch(0o600)

    def must_yield(self) -> bool:
        """Whether this process must give up the lock, because the background monitor has recently asked for it."""
        if self.is_background:
            return False
        try:
            requested_at = self.locate().stat().st_mtime
        except OSError:
            return False
        # If the clock was set back, an old request lies in the future. It must not count until the clock catches up.
        return abs(time.time() - requested_at) < REQUEST_LIFETIME
