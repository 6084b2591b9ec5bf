"""gridtui: see, check and use a fleet of plain Linux machines over SSH.

The public API is loaded lazily, because `gridtui check` runs from cron every minute:

    from gridtui import Fleet

    async with Fleet.open(["inventory.yaml"]) as fleet:
        async for event in fleet.events():
            print(event)

`SyncFleet` has the same methods as blocking calls.
"""

from __future__ import annotations

TYPE_CHECKING = False  # importing `typing` takes a sixth of a check that the background monitor answers
if TYPE_CHECKING:
    from typing import Any

    from .executor import Executor as Executor
    from .fleet import Fleet as Fleet
    from .sync import SyncFleet as SyncFleet

__version__ = "0.3.0.dev0"

__all__ = ["Executor", "Fleet", "SyncFleet", "__version__"]


def __getattr__(name: str) -> Any:
    if name == "Fleet":
        from .fleet import Fleet

        return Fleet
    if name == "Executor":
        from .executor import Executor

        return Executor
    if name == "SyncFleet":
        from .sync import SyncFleet

        return SyncFleet
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
