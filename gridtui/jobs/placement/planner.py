"""Plan one round of placements: jobs take turns, and each goes to the best node that fits.

A *submission* is one job or an array of jobs. A user's *usage* is what the user's jobs hold, counted in CPUs. A
*profile* has a job's requirements in the form that `NodeIndex` needs. A node is known by its number there, and a set of
nodes is an integer with one bit per node, so `a & b` has the nodes that are in both.

A large job could starve behind small ones. So if a job has waited long, and would fit on a node without this queue's
jobs, the node that lacks the least is reserved for it. The reservation uses the job's turn and counts towards its
user's usage. There is no backfill: small jobs cannot borrow what is reserved.

`submission.ready` has the array indices of the jobs that could start. By these indices, `submission.avoid` has the
nodes on which a job has failed, and `submission.voters` the owners whose nodes must not run it again. `NodeIndex` calls
a node *fitting* if a job can start there now, and *possible* if it can once this queue's jobs there have ended.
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
    """Position of the next job in `submission.ready`."""
    allowance: int = -1
    """How many more jobs may start; negative for no limit."""


_SortKey = tuple[int, int, float, int, SubmissionTurn]
"""A submission's place in line: its negated priority, running jobs, submission time and number, then its state."""


class _UserQueue:
    """One user's submissions, in the order of their turns.

    Most submissions get at most one turn, so they stay in the sorted list `fresh`, whose last entry comes first.
    Those that have had a turn and want more move to the heap `again`.
    """

    __slots__ = ("again", "fresh", "oldest")

    def __init__(self, keys: list[_SortKey]) -> None:
        self.oldest = min(submitted for _, _, submitted, _, _ in keys)
        """The time of the earliest submission."""
        keys.sort(reverse=True)
        self.fresh = keys
        self.again: list[_SortKey] = []

    def first(self) -> SubmissionTurn:
        """Return the submission whose turn it is."""
        fresh = self.fresh
        again = self.again
        is_fresh_first = fresh and (not again or fresh[-1] < again[0])
        _, _, _, _, turn = fresh[-1] if is_fresh_first else again[0]
        return turn

    def drop(self) -> None:
        """Remove the first submission."""
        fresh = self.fresh
        again = self.again
        is_fresh_first = fresh and (not again or fresh[-1] < again[0])
        if is_fresh_first:
            fresh.pop()
        else:
            heappop(again)

    def count_running(self) -> None:
        """Count one more running job for the first submission, which moves it back in line."""
        fresh = self.fresh
        again = self.again
        is_fresh_first = fresh and (not again or fresh[-1] < again[0])
        if is_fresh_first:
            priority, running, submitted, number, turn = fresh.pop()
            heappush(again, (priority, running + 1, submitted, number, turn))
        else:
            priority, running, submitted, number, turn = again[0]
            heapreplace(again, (priority, running + 1, submitted, number, turn))


class TurnOrder:
    """Hands out turns of one job each, so that users, and the arrays of one user, share the nodes evenly.

    The user with the lowest usage goes first, then the one who has waited longest. A user's submissions are ordered by
    priority, fewest running jobs, then age.
    """

    def __init__(
        self, turns: Iterable[SubmissionTurn], usage: Mapping[str, float], served: Mapping[str, float]
    ) -> None:
        """`served` has the time of each user's last placement."""
        keys_by_user: dict[str, list[_SortKey]] = defaultdict(list)
        for turn in turns:
            submission = turn.submission
            key = (-submission.priority, submission.running, submission.submitted, submission.number, turn)
            keys_by_user[submission.user].append(key)

        self._users: list[tuple[float, float, str, _UserQueue]] = []
        """A heap with each user's usage, start of waiting, name and submissions. The first entry has the turn."""
        for user, keys in keys_by_user.items():
            queue = _UserQueue(keys)
            waiting_since = max(queue.oldest, served.get(user, 0.0))
            self._users.append((usage.get(user, 0.0), waiting_since, user, queue))
        heapify(self._users)

    def next(self) -> SubmissionTurn | None:
        """Return the next submission, or None if none is left."""
        if not self._users:
            return None
        _, _, _, queue = self._users[0]
        return queue.first()

    def next_per_user(self) -> list[SubmissionTurn]:
        """Return each user's next submission, in turn order."""
        return [queue.first() for _, _, _, queue in sorted(self._users)]

    def record_placement(self, cost: float, *, last: bool = False) -> None:
        """Charge the current submission for a placed job. After its `last` job, it gets no more turns."""
        _, _, _, queue = self._users[0]
        if last:
            queue.drop()
        else:
            queue.count_running()
        self._charge(cost)

    def skip(self, cost: float = 0.0) -> None:
        """Remove the current submission from this round. A reservation costs as much as a running job."""
        _, _, _, queue = self._users[0]
        queue.drop()
        self._charge(cost)

    def _charge(self, cost: float) -> None:
        """Add `cost` to the current user's usage, or remove the user if no submission is left."""
        usage, waiting_since, user, queue = self._users[0]
        if not queue.fresh and not queue.again:
            heappop(self._users)
        elif cost:
            heapreplace(self._users, (usage + cost, waiting_since, user, queue))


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
        """The nodes that the last round has reserved, by submission number."""
        self._served: dict[str, float] = {}
        """When a job of each user was last placed."""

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
        """Choose nodes for the ready jobs that fit, and return the placements in the order of decision.

        `offers` says what each node has free. `match` resolves a job's selection to node names, and is called once per
        distinct selection. `usage` has the current CPUs per user. `inputs` has the sizes of the inputs, by submission
        number and digest. `licences` has the total and the used units of each licence.
        """
        ready = [submission for submission in ready if submission.ready]
        if not ready:
            self._kept = {}
            return []
        node_index = NodeIndex(offers, ready, match, now, inputs)
        this_round = _PlacementRound(
            node_index, now, self._reserve_after, self._kept, self._served, inputs, LicencePool(licences)
        )
        placements = this_round.run(ready, usage)
        self._kept = this_round.kept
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
    """The state of one call of `Planner.plan`."""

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
        """`kept` has the nodes that the previous round has reserved, by submission number.

        `served` has the time of each user's last placement, and this round updates it in place. A job that has waited
        for `reserve_after` seconds may get a reservation.
        """
        self._nodes = node_index
        self._now = now
        self._reserve_after = reserve_after
        self._kept_before = kept
        self._inputs = inputs
        self._licences = licences
        self._served = served
        self._max_reservations = max(1, len(node_index.offers) // NODES_PER_RESERVATION)
        self._reserving_users: set[str] = set()
        """The users who have their one reservation of this round."""
        self._placements: list[Placement] = []
        self.kept: dict[int, str] = {}
        """The node that this round has reserved for each large submission, by the submission's number."""

    def run(self, ready: Sequence[ReadyJobs], usage: Mapping[str, float]) -> list[Placement]:
        """Give the submissions turns until no more jobs fit, and return the placements."""
        turns = self._line_up(ready, usage)
        while True:
            turn = turns.next()
            if turn is None:
                break
            submission = turn.submission
            licences = submission.spec.licences
            if licences and not self._licences.suffice(licences):
                self._reserve_licences_if_due(turn)
                turns.skip()
                continue

            profile = turn.profile or self._profile(turn)
            if self._place(turn, profile):
                if licences:
                    self._licences.take(licences)
                is_last = turn.allowance == 0 or turn.next >= len(submission.ready)
                turns.record_placement(profile.cost * submission.spec.nodes, last=is_last)
            elif self._nodes.is_full():
                # No other job can fit either. Give each user a chance of a reservation, and end the round.
                for first_of_user in turns.next_per_user():
                    self._reserve_if_due(first_of_user)
                break
            elif self._reserve_if_due(turn):
                turns.skip(profile.cost)
            else:
                turns.skip()
        return self._placements

    def _line_up(self, ready: Sequence[ReadyJobs], usage: Mapping[str, float]) -> TurnOrder:
        """Serve the reservations of the previous round, and return the order of the submissions that still wait."""
        usage = dict(usage)
        waiting = [SubmissionTurn(submission) for submission in ready]
        for turn in waiting:
            if turn.submission.spec.at_once:  # a limit on its running jobs
                turn.allowance = array_allowance(turn.submission)
        if self._kept_before:
            self._resume({turn.submission.number: turn for turn in waiting}, usage)
            # That may have placed a submission's last job.
            waiting = [turn for turn in waiting if turn.next < len(turn.submission.ready)]
        allowed = (turn for turn in waiting if turn.allowance != 0)
        return TurnOrder(allowed, usage, self._served)

    def _reserve_licences_if_due(self, turn: SubmissionTurn) -> None:
        """Reserve licences for a submission that has waited long. Otherwise small jobs take each released unit."""
        submission = turn.submission
        # A submission in `kept` has got its licences together with its node.
        is_due = self._waits_long(submission) and submission.number not in self.kept
        if is_due and self._nodes.possible(self._profile(turn)):
            self._licences.take(submission.spec.licences)

    def _profile(self, turn: SubmissionTurn) -> JobProfile:
        """Return the submission's profile, which is looked up on first use."""
        if turn.profile is None:
            turn.profile = self._nodes.profile(turn.submission.spec, self._inputs.get(turn.submission.number))
        return turn.profile

    def _place(self, turn: SubmissionTurn, profile: JobProfile) -> bool:
        """Place the submission's next job. Returns False if it has to wait."""
        submission = turn.submission
        fitting = self._nodes.fitting(profile)
        if not fitting:
            return False

        if submission.spec.nodes > 1:
            placement = self._take_several_nodes(turn, profile)
            if placement is None:
                return False
        else:
            usable = fitting
            if submission.avoid or submission.voters:
                usable = self._advance_to_placeable(turn, profile, fitting)
                if not usable:
                    return False
            node = self._nodes.choose_node(profile, fitting, usable)
            placement = self._take(turn, profile, node)

        self._placements.append(placement)
        self._served[submission.user] = self._now
        turn.next += 1
        turn.allowance -= 1  # a negative allowance, which means no limit, stays negative
        return True

    def _take_several_nodes(self, turn: SubmissionTurn, profile: JobProfile) -> Placement | None:
        """Allocate the nodes for the next job, which needs several. Returns None if it has to wait."""
        submission = turn.submission
        avoided = submission.avoid.get(submission.ready[turn.next], ())
        nodes = self._nodes.choose_ranks(profile, submission.spec.nodes, avoided)
        if not nodes:
            return None
        first, *peers = (self._take(turn, profile, node) for node in nodes)
        return replace(first, peers=tuple(peers))  # the placement on the first node carries the others

    def _take(self, turn: SubmissionTurn, profile: JobProfile, node: int) -> Placement:
        """Allocate the resources of the submission's next job on a node, and return that placement."""
        submission = turn.submission
        job_id = JobId(submission.number, submission.ready[turn.next])
        offer = self._nodes.offers[node]
        level = profile.levels[node]
        assert level is not None  # a node fits only if it has a sandbox level that suits the job
        # The limits that the node's kernel will enforce. They are None if Docker runs the job.
        limits = offer.limits.for_sandbox(submission.spec.sandbox) if offer.limits else None
        gpus = self._nodes.take(profile, node)
        return Placement(job_id, offer.node, level, gpus, limits)

    def _advance_to_placeable(self, turn: SubmissionTurn, profile: JobProfile, fitting: int) -> int:
        """Move `turn.next` to the first job that may use some of the `fitting` nodes. Returns those, or 0 for none.

        A job with `--verify` must not run on the nodes of its voters, the owners who have computed its result. A job
        avoids the nodes where it has failed, unless no other node could ever run it.
        """
        node_index = self._nodes
        submission = turn.submission
        while turn.next < len(submission.ready):
            index = submission.ready[turn.next]
            allowed = node_index.of_other_owners(submission.voters.get(index))
            failed_on = submission.avoid.get(index)
            preferred = allowed & ~node_index.node_set(failed_on) if failed_on else allowed
            if fitting & preferred:
                return fitting & preferred
            if fitting & allowed:
                is_worth_waiting = node_index.possible(profile) & preferred
                if not is_worth_waiting:
                    return fitting & allowed
            turn.next += 1
        return 0

    def _resume(self, waiting: Mapping[int, SubmissionTurn], usage: dict[str, float]) -> None:
        """Place the jobs that had a reservation in the previous round, or renew it, and add them to `usage`.

        They come before all others, because they have already had their turn.
        """
        for number, reserved_node in self._kept_before.items():
            turn = waiting.get(number)
            if turn is None:
                continue  # it no longer has a ready job
            spec = turn.submission.spec
            user = turn.submission.user
            if user in self._reserving_users:
                continue  # a user has at most one reservation
            if turn.allowance == 0 or not self._licences.suffice(spec.licences):
                continue  # the job could not start even on a free node

            profile = self._profile(turn)
            if self._place(turn, profile):
                self._licences.take(spec.licences)
            else:
                nodes = self._reservable_nodes(turn, profile)
                if nodes.bit_count() < spec.nodes:
                    continue  # too few nodes could run it even later, so the reservation ends
                self._reserve(turn, profile, nodes, stay=reserved_node)
            usage[user] = usage.get(user, 0.0) + profile.cost

    def _reservable_nodes(self, turn: SubmissionTurn, profile: JobProfile) -> int:
        """Return the nodes that are worth reserving for the submission's first job."""
        voters = turn.submission.voters.get(turn.submission.ready[0])
        return self._nodes.possible(profile) & self._nodes.of_other_owners(voters)

    def _waits_long(self, submission: ReadyJobs) -> bool:
        """Whether the submission has waited long enough for a reservation.

        A submission time far in the future counts too: the clock has been set back since.
        """
        return abs(self._now - submission.submitted) > self._reserve_after

    def _reserve_if_due(self, turn: SubmissionTurn) -> bool:
        """Reserve a node if the submission has waited long and could run there later. Returns whether it did."""
        submission = turn.submission
        if (
            len(self.kept) >= self._max_reservations
            or submission.user in self._reserving_users
            or not self._waits_long(submission)
        ):
            return False
        profile = self._profile(turn)
        nodes = self._reservable_nodes(turn, profile)
        if self._nodes.fitting(profile).bit_count() >= submission.spec.nodes:
            return False  # there is room, so the job only waits because it has failed there
        if nodes.bit_count() < submission.spec.nodes:
            return False  # too few nodes could run it even later
        self._reserve(turn, profile, nodes)
        return True

    def _reserve(self, turn: SubmissionTurn, profile: JobProfile, nodes: int, stay: str = "") -> None:
        """Reserve a job's licences, and its resources on the best of `nodes`. The node named `stay` wins a tie."""
        for _ in range(turn.submission.spec.nodes):
            node = self._nodes.closest_fit(profile, nodes, stay)
            self._nodes.reserve(profile, node)
            nodes &= ~(1 << node)  # a job on several nodes needs different ones
        self._licences.take(turn.submission.spec.licences)  # otherwise a small job's licence cancels the reservation
        self._reserving_users.add(turn.submission.user)
        # Of several nodes, only the last is remembered for the next round.
        self.kept[turn.submission.number] = self._nodes.offers[node].node
