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

    A Serf source, `serf:NODE`, is a file with the members that NODE last reported. Call this before the sources are
    loaded. `settings` is called only if there is such a source.
    """
    has_serf_source = any(map(serf_seeds, sources))
    if not has_serf_source:
        return []
    from .serf import refresh_sources

    return refresh_sources(sources, settings().ssh)
