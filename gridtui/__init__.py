"""gridtui: see, check and use a fleet of plain Linux machines over SSH.

The public API is loaded lazily, because `gridtui check` runs from cron every minute:

    from gridtui import Fleet

    async with Fleet.open(["inventory.yaml"]) as fleet:
        async for event in fleet.events():
            print(event)

`SyncFleet` has the same methods as blocking calls.
"""

from __future__ import annotations

from ._base.compat import install_module_aliases
from ._base.lazy import export_lazily

TYPE_CHECKING = False  # importing `typing` takes a sixth of a check that the background monitor answers
if TYPE_CHECKING:
    from .fleet.core import Fleet as Fleet
    from .fleet.executor import Executor as Executor
    from .fleet.sync import SyncFleet as SyncFleet

__version__ = "0.3.0.dev0"

__all__ = ["Executor", "Fleet", "SyncFleet", "__version__"]


export_lazily(__name__, **{"fleet.core": "Fleet", "fleet.executor": "Executor", "fleet.sync": "SyncFleet"})
install_module_aliases(__path__)
