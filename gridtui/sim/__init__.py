"""Simulated nodes with real SSH servers on loopback, for the demo, tests and benchmarks.

Client commands are recognised, never executed.

    async with sim.start_process(200, folder) as running:   # a child process that exits with the context
        Fleet.open([running.inventory])

`sim.serve(...)` does the same within the running loop. Only `serve` loads an SSH library.

Private, except for the names that docs/reference/python.md documents.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from .._base.compat import install_aliases
from .._base.lazy import export_lazily
from .process import SimProcessInfo, start_process

if TYPE_CHECKING:
    from .server import Simulation, serve

__all__ = ["SimProcessInfo", "Simulation", "serve", "start_process"]


export_lazily(__name__, server="Simulation serve")


install_aliases(__name__)
