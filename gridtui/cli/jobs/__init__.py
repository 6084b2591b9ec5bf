"""Subcommands of `gridtui job`. Each module loads on demand, so `job list` does not wait for the imports of `job dispatch`."""

from __future__ import annotations

from ...jobs.queue import Queue
from ..base import CliContext


def open_queue(context: CliContext, *, changes: bool = False, inventory: str = "") -> Queue:
    """Open the user's queue without reading the inventory. Raises StateError, and UsageError for `changes` in read-only mode.

    `inventory` is as for `Queue.open`.
    """
    if changes:
        context.settings().guard.allow_changes()
    return Queue.open(inventory=inventory)
