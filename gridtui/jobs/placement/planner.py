"""Plan one round of placements: jobs take turns, and each goes to the best node that fits.

A large job could starve behind small ones. So if a job has waited long, and would fit on a node without this queue's jobs, the node that
lacks the least is reserved for it. The reservation uses the job's turn and counts towards its user's usage. There is no backfill.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from heapq import heapify, heappop, heappush, heapreplace
from types import MappingProxyType

from ...model import NOTHING
from ..model import JobId, Placement, ReadyJobs
from .index import InputSizes, JobProfile, NodeIndex, NodeMatcher
from .offers import NodeOffer
from .rules import LicencePool, Licences, array_allowance


@dataclass(slots=True, eq=False)
class SubmissionTurn:
    """One submission's state during a round."""

    submission: ReadyJobs
    profile: JobProfile | None = None
    next: int = 0
    """Position of the next job in `lot.ready`."""
    allowance: int = -1
    """How many more jobs may start; negative for no limit."""


_SortKey = tuple[int, int, float, int, SubmissionTurn]
"""Negated priority, running jobs, submission time, number."""


class _UserQueue:
    """One user's submissions. Most get at most one turn and stay in a sorted list; the others move to a heap."""

    __slots__ = ("again", "fresh", "oldest")

    def __init__(self, keys: list[_SortKey]) -> None:
        self.oldest = min(key[2] for key in keys)
        keys.sort(reverse=True)
        self.fresh = keys
        self.again: list[_SortKey] = []

    def first(self) -> _SortKey:
        fresh = self.fresh
        again = self.again
        if fresh and (not again or fresh[-1] < again[0]):
            return fresh[-1]
        return again[0]

    def drop(self) -> None:
        """Remove the first submission."""
        fresh = self.fresh
        again = self.again
        if fresh and (not again or fresh[-1] < again[0]):
            fresh.pop()
        else:
            heappop(again)

    def count_running(self) -> None:
        """Count one more running job for the first submission."""
        fresh = self.fresh
        again = self.again
        if fresh and (not again or fresh[-1] < again[0]):
            priority, running, submitted, number, turn = fresh.pop()
            heappush(again, (priority, running + 1, submitted, number, turn))
        else:
            priority, running, submitted, number, turn = again[0]
            heapreplace(again, (priority, running + 1, submitted, number, turn))


class TurnOrder:
    """Hands out turns of one job each, so that users, and the arrays of one user, share the nodes evenly.

    The user with the lowest usage goes first, then the one who has waited longest. A user's submissions are ordered by priority, fewest
    running jobs, then age.
    """

    def __init__(
        self, turns: Iterable[SubmissionTurn], usage: Mapping[str, float], served: Mapping[str, float]
    ) -> None:
        """`served` has the time of each user's last placement."""
        keys: dict[str, list[_SortKey]] = defaultdict(list)
        for turn in turns:
            submission = turn.submission
            key = (-submission.priority, submission.running, submission.submitted, submission.number, turn)
            keys[submission.user].append(key)
        queues = [(user, _UserQueue(mine)) for user, mine in keys.items()]
        self._users = [
            (usage.get(user, 0.0), max(queue.oldest, served.get(user, 0.0)), user, queue) for user, queue in queues
        ]
        heapify(self._users)

    def next(self) -> SubmissionTurn | None:
        """Return the next submission, or None if none is left."""
        return self._users[0][3].first()[4] if self._users else None

    def next_per_user(self) -> list[SubmissionTurn]:
        """Return each user's next submission, in turn order."""
        return [user[3].first()[4] for user in sorted(self._users, key=lambda user: user[:3])]

    def record_placement(self, cost: float, *, last: bool = False) -> None:
        """Charge the current submission for a placed job."""
        queue = self._users[0][3]
        if last:
            queue.drop()
        else:
            queue.count_running()
        self._charge(cost)

    def skip(self, cost: float = 0.0) -> None:
        """Remove the current submission from this round. A reservation costs as much as a running job."""
        self._users[0][3].drop()
        self._charge(cost)

    def _charge(self, cost: float) -> None:
        usage, since, user, queue = self._users[0]
        if not queue.fresh and not queue.again:
            heappop(self._users)
        elif cost:
            heapreplace(self._users, (usage + cost, since, user, queue))


NO_INPUTS: Mapping[int, InputSizes] = MappingProxyType({})
RESERVE_AFTER = 300.0
"""Seconds of waiting before resources are reserved for a job."""
NODES_PER_RESERVATION = 10
"""At most one in this many nodes is reserved, and one per user."""


class Planner:
    """Plans placement rounds, and remembers reservations between them."""

    def __init__(self, reserve_after: float = RESERVE_AFTER) -> None:
        self._reserve_after = reserve_after
        self._kept: dict[int, str] = {}
        self._served: dict[str, float] = {}

    @property
    def kept(self) -> Mapping[int, str]:
        """The node that is reserved for each large submission."""
        return dict(self._kept)

    def plan(
        self,
        ready: Sequence[ReadyJobs],
        offers: Iterable[NodeOffer],
        match: NodeMatcher,
        usage: Mapping[str, float],
        now: float,
        inputs: Mapping[int, InputSizes] = NO_INPUTS,
        licences: Licences = NOTHING,
    ) -> list[Placement]:
        """Return placements in the order of decision.

        `match` is called once per distinct selection. `usage` has the current CPUs per user, and `inputs` the input sizes by submission and
        digest.
        """
        ready = [submission for submission in ready if submission.ready]
        if not ready:
            self._kept = {}
            return []
        node_index = NodeIndex(offers, ready, match, now, inputs)
        current = _PlacementRound(
            node_index, now, self._reserve_after, self._kept, self._served, inputs, LicencePool(licences)
        )
        placements = current.run(ready, usage)
        self._kept = current.kept
        return placements


def plan(
    ready: Sequence[ReadyJobs],
    offers: Iterable[NodeOffer],
    match: NodeMatcher,
    usage: Mapping[str, float],
    now: float,
    inputs: Mapping[int, InputSizes] = NO_INPUTS,
    licences: Licences = NOTHING,
) -> list[Placement]:
    """Plan a single round, without earlier reservations."""
    return Planner().plan(ready, offers, match, usage, now, inputs, licences)


class _PlacementRound:
    def __init__(
        self,
        node_index: NodeIndex,
        now: float,
        reserve_after: float,
        kept: Mapping[int, str],
        served: dict[str, float],
        inputs: Mapping[int, InputSizes],
        licences: LicencePool,
    ) -> None:
        self._nodes = node_index
        self._now = now
        self._reserve_after = reserve_after
        self._before = kept
        self._inputs = inputs
        self._licences = licences
        self._served = served
        self._max_reservations = max(1, len(node_index.offers) // NODES_PER_RESERVATION)
        self._reserving_users: set[str] = set()
        self._placements: list[Placement] = []
        self.kept: dict[int, str] = {}

    def run(self, ready: Sequence[ReadyJobs], usage: Mapping[str, float]) -> list[Placement]:
        used = dict(usage)
        waiting = [SubmissionTurn(submission) for submission in ready]
        for submission_turn in waiting:
            if submission_turn.submission.spec.at_once:
                submission_turn.allowance = array_allowance(submission_turn.submission)
        if self._before:
            self._resume({turn.submission.number: turn for turn in waiting}, used)
            waiting = [turn for turn in waiting if turn.next < len(turn.submission.ready)]
        turns = TurnOrder((turn for turn in waiting if turn.allowance), used, self._served)
        while (turn := turns.next()) is not None:
            requested = turn.submission.spec.licences
            if requested and not self._licences.suffice(requested):
                due = self._waits_long(turn.submission) and turn.submission.number not in self.kept
                if due and self._nodes.possible(self._profile(turn)):
                    self._licences.take(requested)  # otherwise small jobs take each released unit
                turns.skip()
                continue
            profile = turn.profile or self._profile(turn)
            if self._place(turn, profile):
                if requested:
                    self._licences.take(requested)
                turns.record_placement(
                    profile.cost * turn.submission.spec.nodes,
                    last=not turn.allowance or turn.next >= len(turn.submission.ready),
                )
            elif self._nodes.is_full():
                for first in turns.next_per_user():
                    self._reserve_if_due(first)
                break
            else:
                turns.skip(profile.cost if self._reserve_if_due(turn) else 0.0)
        return self._placements

    def _profile(self, turn: SubmissionTurn) -> JobProfile:
        if turn.profile is None:
            turn.profile = self._nodes.profile(turn.submission.spec, self._inputs.get(turn.submission.number))
        return turn.profile

    def _place(self, turn: SubmissionTurn, profile: JobProfile) -> bool:
        """Place the submission's next job, and return whether it fits."""
        node_index = self._nodes
        submission = turn.submission
        nodes = fitting = node_index.fitting(profile)
        if not fitting:
            return False
        chosen: Sequence[int] = ()
        if submission.spec.nodes > 1:
            avoided = submission.avoid.get(submission.ready[turn.next], ())
            chosen = node_index.choose_ranks(profile, submission.spec.nodes, avoided)
            if not chosen:
                return False
        elif submission.avoid or submission.voters:
            nodes = self._skip(turn, profile, fitting)
            if not nodes:
                return False
        index = submission.ready[turn.next]
        turn.next += 1
        turn.allowance -= 1
        self._served[submission.user] = self._now
        id = JobId(submission.number, index)
        placement = self._take(
            id, turn, profile, chosen[0] if chosen else node_index.choose_node(profile, fitting, nodes)
        )
        if chosen:
            placement = replace(placement, peers=tuple(self._take(id, turn, profile, node) for node in chosen[1:]))
        self._placements.append(placement)
        return True

    def _take(self, id: JobId, turn: SubmissionTurn, profile: JobProfile, node: int) -> Placement:
        level = profile.levels[node]
        offer = self._nodes.offers[node]
        assert level is not None
        limits = offer.limits and offer.limits.for_sandbox(turn.submission.spec.sandbox)
        return Placement(id, offer.node, level, self._nodes.take(profile, node), limits)

    def _skip(self, turn: SubmissionTurn, profile: JobProfile, fitting: int) -> int:
        """Advance to the next job that has usable nodes, and return them. A job avoids nodes where it failed, if others exist."""
        node_index = self._nodes
        submission = turn.submission
        while turn.next < len(submission.ready):
            index = submission.ready[turn.next]
            others = allowed = node_index.of_other_owners(submission.voters.get(index))
            failed = submission.avoid.get(index)
            if failed:
                others &= ~node_index.node_set(failed)
            nodes = fitting & others
            if nodes:
                return nodes
            if fitting & allowed and not node_index.possible(profile) & others:
                return fitting & allowed
            turn.next += 1
        return 0

    def _resume(self, waiting: Mapping[int, SubmissionTurn], used: dict[str, float]) -> None:
        """Serve the reservations of the previous round first. Those jobs have already had their turn."""
        for number, name in self._before.items():
            turn = waiting.get(number)
            if turn is None or (user := turn.submission.user) in self._reserving_users:
                continue
            if not turn.allowance or not self._licences.suffice(turn.submission.spec.licences):
                continue
            profile = self._profile(turn)
            if self._place(turn, profile):
                self._licences.take(turn.submission.spec.licences)
            else:
                nodes = self._possible(turn, profile)
                if nodes.bit_count() < turn.submission.spec.nodes:
                    continue
                self._reserve(turn, profile, nodes, name)
            used[user] = used.get(user, 0.0) + profile.cost

    def _possible(self, turn: SubmissionTurn, profile: JobProfile) -> int:
        """Return the nodes that are worth reserving for the submission's first job."""
        return self._nodes.possible(profile) & self._nodes.of_other_owners(
            turn.submission.voters.get(turn.submission.ready[0])
        )

    def _waits_long(self, submission: ReadyJobs) -> bool:
        """A submission from the future is older than the last change of the clock."""
        return abs(self._now - submission.submitted) > self._reserve_after

    def _reserve_if_due(self, turn: SubmissionTurn) -> bool:
        """Reserve a node if the submission has waited long and could run there later."""
        submission = turn.submission
        if (
            len(self.kept) >= self._max_reservations
            or submission.user in self._reserving_users
            or not self._waits_long(submission)
        ):
            return False
        profile = self._profile(turn)
        nodes = self._possible(turn, profile)
        if not self._nodes.fitting(profile).bit_count() < submission.spec.nodes <= nodes.bit_count():
            return False  # if it fits, it has failed there
        self._reserve(turn, profile, nodes)
        return True

    def _reserve(self, turn: SubmissionTurn, profile: JobProfile, nodes: int, stay: str = "") -> None:
        for _ in range(turn.submission.spec.nodes):
            node = self._nodes.closest_fit(profile, nodes, stay)
            self._nodes.reserve(profile, node)
            nodes &= ~(1 << node)
        self._licences.take(turn.submission.spec.licences)  # otherwise a small job's licence cancels the reservation
        self._reserving_users.add(turn.submission.user)
        self.kept[turn.submission.number] = self._nodes.offers[node].node
