"""The objects behind the public class `Jobs`. gridtui's own front ends may use them; programs may not rely on them.

One queue holds the jobs of all inventories that a user has on this machine. The *fleet* is the inventory that this
process has loaded. The *dispatcher* is the one process that starts and follows an inventory's jobs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from .access import JobAccess
from .dispatching import Dispatching
from .drains import NodeDrains
from .files import JobFiles
from .ownership import JobOwnership
from .submitting import Submitter
from .waiting import JobWaiter

if TYPE_CHECKING:
    from ..view import JobView


class JobSystem:
    """Creates the objects that work on one fleet's jobs, and gives each the ones that it needs."""

    def __init__(self, fleet: JobView) -> None:
        self.access = JobAccess(fleet)
        self.queues = self.access.queues
        self.submitter = Submitter(self.access)
        self.ownership = JobOwnership(self.access)
        self.dispatching = Dispatching(self.access, self.ownership)
        self.waiter = JobWaiter(self.access, self.ownership, self.dispatching, self.submitter)
        self.drains = NodeDrains(self.access, self.dispatching)
        self.files = JobFiles(self.access, self.ownership)
