"""Decide which jobs of an earlier release the loaded inventory takes care of, in a mixed queue; see `queue/earlier.py`.

It dispatches them as a stand-in, because their attempts keep the keys of the first inventory. So one inventory does that at a time.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Collection, Mapping

from ..errors import LockedError
from ..model import Node
from ..model.engines import features_of, may_use_runner
from .model import Attempt, AttemptKey
from .queue import Queue
from .queue.earlier import SCHEDULERS


class Claims:
    """`queue` has all jobs of earlier releases. `inventory` and `nodes` are those of the loaded inventory. Methods raise StateError."""

    def __init__(self, queue: Queue, inventory: str, nodes: Mapping[str, Node]) -> None:
        self._queue = queue
        self._inventory = inventory
        self._nodes = nodes
        self._addresses = queue.inventories.earlier.read_evidence().addresses
        self._busy_nodes = queue.list_busy_nodes()

    def is_own(self, number: int) -> bool:
        return self._queue.inventories.earlier.find_claim(number) == self._inventory

    def is_certain(self, name: str) -> bool:
        """Whether the name has only ever meant the machine that it means in the loaded inventory."""
        return name in self._nodes and self._addresses.get(name) == [self._nodes[name].public("address")]

    def list_doubtful(self) -> dict[str, list[AttemptKey]]:
        """Return the attempts of which only the node with their node's name can say whether it has them."""
        doubtful = defaultdict(list)
        for attempt in self._list_foreign():
            is_on_node = may_use_runner(attempt.engine)
            if is_on_node and attempt.node in self._nodes and not self.is_certain(attempt.node):
                doubtful[attempt.node].append(attempt.key)
        return doubtful

    def list_closed(self) -> set[str]:
        """Return the places that a dispatcher must avoid: it would remove the attempts there that it does not know."""
        foreign = {place for attempt in self._list_foreign() for place in self._list_places(attempt)}
        own = [placed.attempt for placed in self._queue.placed() if self.is_own(placed.attempt.key.id.number)]
        # `claim` takes all attempts of a machine or none, so the foreign ones with the same name are on another machine.
        return foreign.difference(*map(self._list_places, own))

    def claim(self, named: Collection[int] = (), found: Collection[AttemptKey] = ()) -> None:
        """Claim the submissions whose attempts are on the inventory's machines, and the `named` ones that have none.

        `found` has doubtful attempts that their nodes have confirmed. Does nothing while such jobs are being dispatched.
        """
        if self.choose(named, found):
            with contextlib.suppress(LockedError), self._queue.lease.hold(is_stand_in=True):
                self._queue.claim(self.choose(named, found), self._inventory)

    def choose(self, named: Collection[int], found: Collection[AttemptKey]) -> set[int]:
        """Return the submissions that `claim` would take."""
        attempts = self._list_foreign()
        is_scheduler_named = any(
            attempt.key.id.number in named for attempt in attempts if SCHEDULERS in self._list_places(attempt)
        )
        places: dict[int, set[str]] = defaultdict(set)
        refused = set()
        for attempt in attempts:
            names = self._list_places(attempt)
            if SCHEDULERS in names:
                here = list(names) if is_scheduler_named else []
            else:
                here = [name for name in names if self.is_certain(name) or attempt.key in found]
            places[attempt.key.id.number].update(here)
            if len(here) < len(names) or not set(names) <= {SCHEDULERS, *self._nodes}:
                refused.add(attempt.key.id.number)
        while True:  # take all attempts of a machine or none
            closed = {place for number in refused for place in places[number]}
            blocked = {number for number in places if places[number] & closed} - refused
            if not blocked:
                break
            refused |= blocked
        waiting = {number for number in self._queue.list_unfinished() if number in named and self._is_open(number)}
        return (waiting | places.keys()) - refused

    def _list_places(self, attempt: Attempt) -> tuple[str, ...]:
        """Return the nodes of an active attempt, or `SCHEDULERS`."""
        is_on_node = features_of(attempt.engine).uses_runner or attempt.node in self._busy_nodes
        return (attempt.node, *attempt.peers) if is_on_node else (SCHEDULERS,)

    def _is_open(self, number: int) -> bool:
        """Whether the user may give a waiting submission to the inventory: nobody has it, or a copy or part of the inventory."""
        records = self._queue.inventories
        claim = records.earlier.find_claim(number)
        if not claim:
            return True
        return claim != self._inventory and bool(records.get(claim).list_shared(records.get(self._inventory)))

    def _list_foreign(self) -> list[Attempt]:
        attempts = [placed.attempt for placed in self._queue.placed()]
        foreign = {number for number in {attempt.key.id.number for attempt in attempts} if not self.is_own(number)}
        return [attempt for attempt in attempts if attempt.key.id.number in foreign]
