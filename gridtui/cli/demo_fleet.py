"""The fleet of `gridtui demo`: an ordinary one, in which the parts in `demo` replace some others."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from ..fleet.core import FleetCore
from ..jobs.jobs import Jobs
from ..settings import Settings
from .demo.changes import DemoChanges, DemoExecutor, DemoJobs
from .demo.guard import DemoGate
from .demo.history import DemoState


class _DemoFleet(FleetCore):
    """A fleet whose jobs stay on the simulated nodes."""

    @property
    def jobs(self) -> Jobs:
        self._jobs = self._jobs or DemoJobs(self.job_view)
        return self._jobs


def open_demo(inventory: Path, settings: Settings, seed: int) -> FleetCore:
    """Open the fleet of the demo's inventory. `seed` must be the one from which its nodes were generated.

    Call it on the event loop.
    """
    fleet = _DemoFleet.open([inventory], settings)
    access = fleet.access
    access.inventory = replace(access.inventory, nodes=dict(sorted(access.nodes.items())))  # by name
    fleet.live = DemoState(access, seed)
    fleet.live.asks_about_host_keys = True
    fleet.gate = DemoGate(access, lambda: fleet.audit)
    fleet.changes = DemoChanges(
        access,
        fleet.live,
        fleet.selector,
        fleet.gate,
        get_jobs=lambda: fleet.jobs,
        get_executor=lambda: fleet.operations,
    )
    fleet.operations = DemoExecutor(access, fleet.live, fleet.gate, fleet.operations.upkeep)
    return fleet
