"""Find nodes through Serf and mDNS.

Discovery provides names and addresses, never trust: host keys are verified as always.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from ...settings import Settings
from ..sources import serf_seeds


def refresh_members(sources: Sequence[Path], settings: Callable[[], Settings]) -> list[str]:
    """Update the files of the Serf sources among `sources`, and return warnings. Blocks. Raises InventoryError.

    Call this before the sources are loaded.
    """
    if not any(map(serf_seeds, sources)):
        return []
    from .serf import refresh_sources

    return refresh_sources(sources, settings().ssh)
