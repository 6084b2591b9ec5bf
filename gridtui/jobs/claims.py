"""Decide which jobs of an earlier release the loaded inventory takes care of, in a mixed queue.

Earlier releases did not store a job's inventory. A queue is *mixed* if it has such jobs for several fleets; see
`queue/earlier.py`. An inventory *claims* the submissions that are its own. Attempts that it has not claimed are
*foreign*. An attempt's *places* are its nodes, or `SCHEDULERS` if a scheduler has it.

A *submission* is one job or array of jobs, and is known by its `number`. An *attempt* is one run of a job, and
`attempt.key.id.number` is its submission. `queue.placed()` lists the *active* attempts: those on a node or in a
*scheduler*, such as Slurm. Without a scheduler, gridtui's own *runner* script starts the attempt on a node. A
*dispatcher* is the process that starts and follows jobs, and it holds a lock, the *lease*.

The inventory dispatches its claimed jobs as a stand-in for the first inventory, because their attempts keep the keys of
that one. So only one inventory does that at a time.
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
    """The claims of the loaded inventory on the jobs of earlier releases. Methods raise StateError.

    `queue` has all these jobs. `inventory` is the id of the loaded inventory, and `nodes` are its nodes.
    """

    def __init__(self, queue: Queue, inventory: str, nodes: Mapping[str, Node]) -> None:
        self._queue = queue
        self._inventory = inventory
        self._nodes = nodes
        self._addresses = queue.inventories.earlier.read_evidence().addresses
        """For each node that the earlier release has used for jobs, the addresses that its name has had."""
        self._busy_nodes = queue.list_busy_nodes()
        """The nodes that have attempts, except for nodes that a scheduler has chosen."""

    def is_own(self, number: int) -> bool:
        """Whether the loaded inventory has claimed a submission."""
        return self._queue.inventories.earlier.find_claim(number) == self._inventory

    def is_certain(self, name: str) -> bool:
        """Whether the name has only ever meant the machine that it means in the loaded inventory."""
        if name not in self._nodes:
            return False
        current_address = self._nodes[name].public("address")  # `<vault>` if it is encrypted
        return self._addresses.get(name) == [current_address]

    def list_doubtful(self) -> dict[str, list[AttemptKey]]:
        """Return, by node, the foreign attempts that may or may not be on the inventory's machines.

        Their node's name has meant other machines too, so only that node can say whether it has them.
        """
        doubtful = defaultdict(list)
        for attempt in self._list_foreign():
            is_on_node = may_use_runner(attempt.engine)  # also true if an early release has stored no engine
            if is_on_node and attempt.node in self._nodes and not self.is_certain(attempt.node):
                doubtful[attempt.node].append(attempt.key)
        return doubtful

    def list_closed(self) -> set[str]:
        """Return the places with foreign attempts, which the dispatcher of the loaded inventory must avoid.

        It does not know these attempts, and so it would remove them.
        """
        closed: set[str] = set()
        for attempt in self._list_foreign():
            closed.update(self._list_places(attempt))

        # `claim` takes all attempts of a machine or none. So where the inventory has one of its own, the foreign
        # attempts with the same node name are on another machine.
        for placed in self._queue.placed():
            if self.is_own(placed.attempt.key.id.number):
                closed.difference_update(self._list_places(placed.attempt))
        return closed

    def claim(self, named: Collection[int] = (), found: Collection[AttemptKey] = ()) -> None:
        """Claim the submissions whose attempts are on the inventory's machines, and the `named` ones that have none.

        `named` has the numbers that the user has given. `found` has doubtful attempts that their nodes have confirmed.
        Does nothing while another dispatcher holds the lease for the jobs of earlier releases.
        """
        # The first `choose` avoids taking the lease for nothing. The queue may change until the second one.
        if self.choose(named, found):
            with contextlib.suppress(LockedError), self._queue.lease.hold(is_stand_in=True):
                self._queue.claim(self.choose(named, found), self._inventory)

    def choose(self, named: Collection[int], found: Collection[AttemptKey]) -> set[int]:
        """Return the submissions that `claim` would take with these arguments.

        A submission with attempts is taken if all their places are confirmed to be the inventory's, and it shares none
        with a refused submission. One without attempts is taken only if it is `named`.
        """
        attempts = self._list_foreign()
        # Nothing tells whose scheduler has an attempt. If the user names one such job, all count as this inventory's.
        is_scheduler_named = any(
            attempt.key.id.number in named for attempt in attempts if SCHEDULERS in self._list_places(attempt)
        )

        own_places: dict[int, set[str]] = defaultdict(set)  # by submission, its places that are the inventory's
        refused = set()  # submissions that have an attempt elsewhere
        for attempt in attempts:
            number = attempt.key.id.number
            places = self._list_places(attempt)
            if SCHEDULERS in places:
                confirmed = list(places) if is_scheduler_named else []
            else:
                confirmed = [node for node in places if self.is_certain(node) or attempt.key in found]
            own_places[number].update(confirmed)

            # `found` confirms all nodes of an attempt, but the inventory may still lack one of them.
            has_unknown_node = any(place != SCHEDULERS and place not in self._nodes for place in places)
            if len(confirmed) < len(places) or has_unknown_node:
                refused.add(number)
        refused = _extend_to_shared_places(refused, own_places)

        unfinished = self._queue.list_unfinished()
        named_by_user = {number for number in unfinished if number in named and self._is_open(number)}
        with_attempts = own_places.keys()
        return (named_by_user | with_attempts) - refused

    def _list_places(self, attempt: Attempt) -> tuple[str, ...]:
        """Return the nodes of an active attempt, or `SCHEDULERS`."""
        # An early release has stored no engine. Then `_busy_nodes` shows whether gridtui has chosen the node.
        is_on_node = features_of(attempt.engine).uses_runner or attempt.node in self._busy_nodes
        # `peers` are the further nodes of a job that runs on several.
        return (attempt.node, *attempt.peers) if is_on_node else (SCHEDULERS,)

    def _is_open(self, number: int) -> bool:
        """Whether the user may give a waiting submission to the loaded inventory.

        That is so if nobody has claimed it. It is also so if the inventory that has claimed it is another one that
        shares nodes with the loaded one, such as a copy or a part of it.
        """
        records = self._queue.inventories
        claimant_id = records.earlier.find_claim(number)
        if not claimant_id:
            return True
        if claimant_id == self._inventory:  # there is nothing left to claim
            return False
        shared_nodes = records.get(claimant_id).list_shared(records.get(self._inventory))
        return bool(shared_nodes)

    def _list_foreign(self) -> list[Attempt]:
        """Return the active attempts of the submissions that the loaded inventory has not claimed."""
        attempts = [placed.attempt for placed in self._queue.placed()]
        numbers = {attempt.key.id.number for attempt in attempts}
        foreign = {number for number in numbers if not self.is_own(number)}
        return [attempt for attempt in attempts if attempt.key.id.number in foreign]


def _extend_to_shared_places(refused: set[int], places: Mapping[int, set[str]]) -> set[int]:
    """Return the refused submissions, and all that share a place with them, directly or through others.

    An inventory must take all attempts of a machine or none. `places` has the places of each submission.
    """
    while True:
        closed = set[str]().union(*(places[number] for number in refused))
        blocked = {number for number in places if places[number] & closed}
        if blocked <= refused:
            return refused
        refused = refused | blocked
