"""gridtui: see, check and use a fleet of plain Linux machines over SSH.

    with gridtui.connect("inventory.yaml") as fleet:
        print(fleet.on("@web").run("uname -r").grouped())

The API is what docs/reference/python.md documents. Everything else in the packages below is private, and may change.
Names load on first use, because `gridtui check` runs from cron every minute.
"""

from __future__ import annotations

import sys

from ._base.compat import MovedModuleFinder
from ._base.lazy import export_lazily

TYPE_CHECKING = False  # importing `typing` takes a sixth of a check that the background monitor answers
if TYPE_CHECKING:
    from .errors import GridtuiError
    from .fleet.blocking import Grid, Job, NodeGroup, connect
    from .fleet.executor import Executor
    from .fleet.grid import AsyncGrid, AsyncNodeGroup, connect_async
    from .fleet.interface import Fleet
    from .fleet.job import AsyncJob
    from .fleet.results import Progress, Result, Results
    from .fleet.sync import SyncFleet

__version__ = "0.5.0.dev0"

__all__ = [
    "AsyncGrid",
    "AsyncJob",
    "AsyncNodeGroup",
    "Executor",
    "Fleet",
    "Grid",
    "GridtuiError",
    "Job",
    "NodeGroup",
    "Progress",
    "Result",
    "Results",
    "SyncFleet",
    "__version__",
    "connect",
    "connect_async",
]

export_lazily(
    __name__,
    **{
        "errors": "GridtuiError",
        "fleet.blocking": "Grid Job NodeGroup connect",
        "fleet.executor": "Executor",
        "fleet.grid": "AsyncGrid AsyncNodeGroup connect_async",
        "fleet.interface": "Fleet",
        "fleet.job": "AsyncJob",
        "fleet.results": "Progress Result Results",
        "fleet.sync": "SyncFleet",
    },
)
sys.meta_path.insert(0, MovedModuleFinder())
