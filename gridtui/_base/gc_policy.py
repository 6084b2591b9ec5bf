"""The garbage collector's settings in gridtui's own processes. A program that imports gridtui keeps its own."""

from __future__ import annotations

import atexit
import gc

_THRESHOLD = 50_000
"""New objects between two collections."""
_FIRST_THRESHOLD = 500_000


def apply() -> None:
    """Make the garbage collector run rarely.

    Most objects live until the exit. With Python's defaults, scanning them takes 5 % of a check and stalls large
    fleets.
    """
    gc.set_threshold(_THRESHOLD)
    atexit.register(gc.freeze)  # otherwise the exit scans and frees them all


def postpone() -> None:
    """Put off the next collection, so that a short command with many imports has none. They take 60 ms in `run`."""

    def restore(phase: str, details: dict[str, int]) -> None:
        gc.set_threshold(_THRESHOLD)

    if gc.get_threshold()[0] == _THRESHOLD:  # otherwise this is not our own process
        gc.set_threshold(_FIRST_THRESHOLD)
        gc.callbacks.append(restore)
