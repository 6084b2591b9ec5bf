"""Subcommands of `gridtui job`. Each module loads on demand, so `job list` does not wait for the imports of `job dispatch`."""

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

    `inventory` is as for `Queue.open`.
    """
    return Queue.open(inventory=inventory)


def choose_fleet(context: CliContext, ids: Sequence[JobId]) -> FleetCore:
    """Open the inventory of `-i`. Without that option, open that of these jobs (default: all unfinished), if they have the same."""
    if not context.sources:
        with open_queue(context) as queue:
            records = queue.inventories
            owners = {records.earlier.find_claim(id.number) or records.find_owner(id.number) for id in ids}
            owners = owners or set(records.list_active())
            if len(owners) == 1:
                context = replace(context, sources=records.get(owners.pop()).find_sources())
    return context.prompting_fleet()
