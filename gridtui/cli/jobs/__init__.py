"""Subcommands of `gridtui job`.

Each module loads on demand, so `job list` does not wait for the imports of `job dispatch`.

The queue is a database on this machine. It holds submissions, each with a number and with one job or an array of jobs.
Each submission belongs to the inventory that it was submitted with, which is called its owner. A job of an earlier
release may have no certain owner; an inventory can then claim it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from ...jobs.model import JobId
from ...jobs.queue import Queue
from ..base import CliContext

if TYPE_CHECKING:
    from ...fleet.core import FleetCore


def open_queue(context: CliContext, *, inventory: str = "") -> Queue:
    """Open the user's queue without reading the inventory. Raises StateError.

    `inventory` is the id of the inventory whose jobs are meant, as for `Queue.open`. `context` is not used.
    """
    return Queue.open(inventory=inventory)


def choose_fleet(context: CliContext, ids: Sequence[JobId]) -> FleetCore:
    """Open the fleet for a command about these jobs, or about all unfinished ones if `ids` is empty.

    Use the inventory that `-i` names. Without that option, use the owner of the jobs if they all have the same, and
    otherwise the default inventory.
    """
    if context.sources:  # the paths that `-i` names
        return context.prompting_fleet()  # a fleet whose logins may ask for passphrases

    with open_queue(context) as queue:
        inventories = queue.inventories
        if ids:
            # For a job of an earlier release, the inventory that has claimed it counts as its owner.
            owners = {inventories.earlier.find_claim(id.number) or inventories.find_owner(id.number) for id in ids}
        else:
            owners = set(inventories.list_active())  # those that have unfinished jobs
        if len(owners) == 1:
            owner = inventories.get(owners.pop())
            context = replace(context, sources=owner.find_sources())  # as if `-i` had named the owner
    return context.prompting_fleet()
