"""The part of the queue that belongs to one inventory."""

from __future__ import annotations

import re
from dataclasses import dataclass

from ...errors import StateError

_QUALIFIED = re.compile(r"([0-9a-f]{8})/(.*)", re.DOTALL)
"""A name with the id of its inventory, such as `0123abcd/node1`."""


@dataclass(frozen=True, slots=True)
class Scope:
    """Says which rows of `queue.db`, and which files beside it, belong to one inventory."""

    id: str
    """Eight hexadecimal digits that prefix the keys of the inventory's attempts."""
    is_first: bool
    """The first inventory has the id of the queue itself, and with it everything that earlier releases have stored."""
    shows_all: bool = False
    """Queries also return the jobs of the other inventories."""
    claimed_by: str = ""
    """If set, only the jobs that the inventory with this id has claimed belong to the scope; see `earlier.py`."""

    def __post_init__(self) -> None:
        # The ids become part of SQL and of paths. They cannot be trusted, because `queue.db` may have come from a node.
        ids = [self.id, self.claimed_by] if self.claimed_by else [self.id]
        if not all(re.fullmatch(r"[0-9a-f]{8}", str(id)) for id in ids):
            raise StateError("the job queue is damaged: invalid id of an inventory")

    @property
    def condition(self) -> str:
        """SQL that selects the inventory's rows, in a statement on the table `submission`."""
        if self.claimed_by:
            return f"inventory = '{self.id}' AND claimed_by = '{self.claimed_by}'"
        return "1" if self.shows_all else f"inventory = '{self.id}'"

    @property
    def lease_name(self) -> str:
        """The name, without a suffix, of the files with which the inventory's dispatcher excludes others."""
        return "dispatcher" if self.is_first else f"dispatcher-{self.id}"

    def qualify(self, name: str) -> str:
        """Return the name under which a node or an engine is stored.

        Another inventory may use the same name for something else.
        """
        return name if self.is_first else f"{self.id}/{name}"

    def find_name(self, stored: str) -> str | None:
        """Reverse `qualify`. Returns None for what another inventory has stored."""
        match = _QUALIFIED.fullmatch(stored)
        if match is None:
            return stored if self.is_first else None
        inventory, name = match.groups()
        return name if inventory == self.id else None


def split_name(stored: str, first_id: str) -> tuple[str, str]:
    """Split a stored name such as `0123abcd/node1` into the id of its inventory and the plain name.

    A name without an id belongs to the first inventory, whose id is `first_id`.
    """
    match = _QUALIFIED.fullmatch(stored)
    if match is None:
        return first_id, stored
    inventory, name = match.groups()
    return inventory, name
