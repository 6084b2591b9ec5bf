"""The garbage collector's settings in gridtui's own processes. A program that imports gridtui keeps its own."""

from __future__ import annotations

import atexit
import gc


def apply() -> None:
    """Make the garbage collector run rarely.

    Most objects live until the exit. With Python's defaults, scanning them takes 5 % of a check and stalls large
    fleets.
    """
    gc.set_threshold(50_000)  # new objects between two collections
    atexit.register(gc.freeze)  # otherwise the exit scans and frees them all
