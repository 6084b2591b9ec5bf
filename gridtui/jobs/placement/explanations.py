"""Explain placement decisions, by applying the planner's rules to one node at a time.

An *offer* says what a node has free; a *closed* node accepts no jobs. An *obstacle* is a text that says why a job
cannot start on a node. A *submission* is one job or an array of jobs. The *voters* of a job with `--verify` are the
owners whose nodes have computed its result already.

`match` returns the names of the nodes that a job's selection, `spec.where`, includes. `submission.avoid` has the nodes
on which each job has failed, and `submission.voters` its voters, both by the job's index in the array. `inputs` has the
size of each input file by its digest, and `offer.holds` the digests that a node has cached. A node is *shunned* if jobs
have recently failed there. `offer.slots` says that the inventory's `gridtui_slots` sets its CPUs. What is *placed* is
held by the jobs of this queue, and `offer.reserved` is what those of other queues hold.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal, NamedTuple

from ...model import NOTHING, duration, size
from ..model import Closure, Needs, ReadyJobs, SandboxLevel, Spec, uses_workspace
from ..sandbox import choose_level
from .distances import USUAL_RATE, choose_close, find_latency, weigh_transfer
from .index import STEPS, InputSizes, NodeMatcher, count_missing
from .offers import NodeOffer
from .rules import (
    EPSILON,
    after_reserving,
    count_gpus,
    exceeded_limits,
    find_candidates,
    find_obstacles,
    format_cpus,
    format_users,
    hours_obstacle,
    is_too_small,
    without_own_jobs,
)

Answer = Literal["chosen", "could", "no"]
"""Whether a node gets the job, could run it too, or cannot run it."""
_VOTED = "its owner has already computed a result"
UNSEEN_IF_READ_ONLY = "read-only mode does not see sandboxes, owners' rules, or what other users' jobs reserve"


@dataclass(frozen=True, slots=True)
class NodeExplanation:
    """Whether one node can run a job, and why."""

    node: str
    answer: Answer
    score: float
    """From 0 (cannot run) to 1; the highest is chosen."""
    reason: str
    is_selected: bool = field(default=True, kw_only=True, compare=False, repr=False)
    """Whether the node matches the job's `where`."""


class NodeReservation(NamedTuple):
    """Resources that are set aside, as jobs end, for a submission that does not fit yet."""

    number: int
    needs: Needs


def explain(
    submission: ReadyJobs,
    offers: Iterable[NodeOffer],
    match: NodeMatcher,
    now: float,
    index: int | None = None,
    inputs: InputSizes = NOTHING,
    kept: Mapping[str, NodeReservation] = NOTHING,
    knows_caches: bool = True,
    *,
    is_read_only: bool = False,
) -> list[NodeExplanation]:
    """Explain for each node whether it can run a job. The result is sorted by score, and then by name.

    `index` is the job's element of an array. `kept` has the reservations by node. `knows_caches` says whether the
    offers list the cached inputs. Read-only mode does not ask nodes what they allow, so it judges them by their
    measurements alone, and says so.
    """
    spec = submission.spec
    offers = list(offers)
    selected = frozenset(match(spec.where) if spec.where else [offer.node for offer in offers])
    # A node is not asked what it allows in read-only mode, or if the job does not select it. Such a node must not be
    # reported as "being checked".
    offers = [_assume_open(offer) if is_read_only or offer.node not in selected else offer for offer in offers]
    failed_on = submission.avoid.get(index, frozenset())
    voters = submission.voters.get(index, frozenset())
    avoids_failed_nodes = _has_alternative(spec, offers, selected, failed_on, voters, now)

    explanations = []
    for offer in offers:
        is_selected = offer.node in selected
        obstacles = find_obstacles(spec, offer, is_selected, now)
        if offer.owned_by in voters:
            obstacles.insert(0, _VOTED)
        if not obstacles and avoids_failed_nodes and offer.node in failed_on:
            obstacles = ["an earlier attempt failed there"]
        if offer.node in kept:
            obstacles = _add_reservation(obstacles, kept[offer.node], submission, offer, now)

        if obstacles:
            reason = "; ".join(obstacles)
            explanation = NodeExplanation(offer.node, answer="no", score=0.0, reason=reason, is_selected=is_selected)
        else:
            explanation = _explain_fit(submission, offer, inputs, knows_caches, is_read_only)
        if offer.policy:  # the limits that the node's owner has set
            explanation = replace(explanation, reason=f"{explanation.reason}; policy: {offer.policy}")
        explanations.append(explanation)

    explanations.sort(key=lambda explanation: (-explanation.score, explanation.node))
    if spec.nodes > 1:
        return _explain_ranks(explanations, {offer.node: offer for offer in offers}, spec.nodes, failed_on)
    if explanations and explanations[0].answer == "could":  # the best node gets the job
        explanations[0] = replace(explanations[0], answer="chosen")
    return explanations


def _has_alternative(
    spec: Spec,
    offers: Iterable[NodeOffer],
    selected: Collection[str],
    failed_on: Collection[str],
    voters: Collection[str],
    now: float,
) -> bool:
    """Whether a job that has failed on the nodes `failed_on` could run on another, once our jobs there have ended.

    If so, the job waits for that node. A job on several nodes never waits for this reason.
    """
    if not failed_on or spec.nodes != 1:
        return False
    others = (offer for offer in offers if offer.node not in failed_on and offer.owned_by not in voters)
    return any(not find_obstacles(spec, without_own_jobs(offer), offer.node in selected, now) for offer in others)


def _add_reservation(
    obstacles: list[str], reservation: NodeReservation, submission: ReadyJobs, offer: NodeOffer, now: float
) -> list[str]:
    """Return the `obstacles` of a node that has a reservation, with a note on that reservation if it matters.

    A reservation for this submission is mentioned while the job does not fit yet. A reservation for another submission
    is mentioned only if it is the job's one obstacle: the job fits the node, but not its unreserved part.
    """
    if reservation.number == submission.number:
        return ["reserved for this job", *obstacles] if obstacles else []
    if obstacles:
        return obstacles
    unreserved_part = after_reserving(offer, reservation.needs)
    if find_obstacles(submission.spec, unreserved_part, matches=True, now=now):
        return [f"reserved for job {reservation.number}"]
    return []


def _explain_fit(
    submission: ReadyJobs, offer: NodeOffer, inputs: InputSizes, knows_caches: bool, is_read_only: bool
) -> NodeExplanation:
    """Return the explanation for a node that could run the job."""
    if is_read_only:
        observed = replace(offer, levels=frozenset())  # its sandbox levels were only assumed
        description = _describe_fit(submission, observed, inputs, knows_caches)
        description += f"; {UNSEEN_IF_READ_ONLY}"
    else:
        description = _describe_fit(submission, offer, inputs, knows_caches)
    return NodeExplanation(offer.node, answer="could", score=_score(submission, offer, inputs), reason=description)


def _explain_ranks(
    explanations: Sequence[NodeExplanation], offers: Mapping[str, NodeOffer], count: int, avoided: frozenset[str]
) -> list[NodeExplanation]:
    """Adapt the explanations of single nodes to a job that needs `count` nodes. The chosen nodes come first.

    If enough nodes fit, a group of close ones is chosen, if possible without the `avoided` ones. Otherwise every answer
    becomes "no".
    """
    fitting = [offers[explanation.node] for explanation in explanations if explanation.answer != "no"]
    chosen: list[NodeOffer] = []
    if len(fitting) >= count:
        chosen, _ = choose_close(fitting, count, avoided)

    def adapt(explanation: NodeExplanation) -> NodeExplanation:
        if explanation.answer == "no":
            return explanation
        if not chosen:
            reason = f"only {len(fitting)} of {count} nodes are free; {explanation.reason}"
            return replace(explanation, answer="no", score=0.0, reason=reason)
        offer = offers[explanation.node]
        is_chosen = any(other is offer for other in chosen)
        latency = _describe_slowest_link(offer, chosen)
        return replace(
            explanation, answer="chosen" if is_chosen else "could", reason=f"{explanation.reason}, {latency}"
        )

    return sorted(map(adapt, explanations), key=lambda explanation: explanation.answer != "chosen")


def _describe_slowest_link(offer: NodeOffer, group: Sequence[NodeOffer]) -> str:
    """Describe the latency from a node to the farthest other node of a group: `0.4 ms to node2`."""
    links = [(find_latency(offer, other), other.node) for other in group if other is not offer]
    (seconds, is_measured), name = max(links)
    if math.isinf(seconds):
        return f"cannot reach {name}"
    text = f"{seconds * 1000:.1f} ms to {name}"
    return text if is_measured else f"an estimated {text}"


class _WaitCause(NamedTuple):
    """Why a job cannot run on one or many nodes. `{}` stands for the node's name or the number of nodes."""

    one: str
    many: str
    detail: str = ""
    help: str = ""


_NodesWithCause = list[tuple[str, _WaitCause]]
"""Nodes that keep a job out for the same kind of cause: the name of each, and its exact cause."""


_CLOSED_HINTS = {
    Closure.DOWN: ("down", ""),
    Closure.ASLEEP: ("asleep", "`gridtui wake` wakes nodes, and with `gridtui_power: auto` also `job wait` does"),
    Closure.DRAINED: ("drained", "`gridtui job undrain NODE` ends the drain"),
    Closure.CHANGING: ("drained", ""),
    Closure.QUARANTINE: ("in quarantine", "`gridtui job undrain NODE` ends the quarantine"),
    Closure.MAINTENANCE: ("in maintenance", "`gridtui maintenance --end NODE` ends the maintenance"),
}
"""The word and the hint for each state in which a node accepts no jobs."""
_MAX_DETAIL = 120
"""Characters of an error to show."""
_MAX_CAUSES = 3
"""Causes to show in one line."""
_END_OF_FIRST_CLAUSE = "; |: |, | [(]"
"""A regular expression for a semicolon, colon, comma or opening parenthesis between words."""
_SLOTS_HINT = "gridtui_slots in the inventory sets the CPUs for jobs"


def explain_wait(submission: ReadyJobs, offers: Sequence[NodeOffer], match: NodeMatcher, now: float) -> str:
    """Explain in one line why none of a submission's jobs starts."""
    spec = submission.spec
    if not offers:
        return "the inventory has no nodes"
    if spec.where:
        selected = frozenset(match(spec.where))
        offers = [offer for offer in offers if offer.node in selected]
        if not offers:
            return f"no node matches `{spec.where}`"
    if spec.idle is not None:  # the job runs only on unused nodes, and perhaps only at certain hours
        reason = hours_obstacle(spec.idle, now)
        if reason:
            return reason
    # A node that is too small is never contacted for this job, so it must not be reported as "being checked".
    offers = [_assume_open(offer) if is_too_small(spec.needs, offer) else offer for offer in offers]
    return _too_large(spec, offers) or _list_causes(submission, offers, now)


def _list_causes(submission: ReadyJobs, offers: Sequence[NodeOffer], now: float) -> str:
    """Describe the main causes that keep the jobs off these nodes, and end with a hint for the first cause."""
    wanted_nodes = submission.spec.nodes
    free_nodes = 0
    groups: dict[tuple[bool, str], _NodesWithCause] = {}  # by (is closed, text of the cause for many nodes)
    for offer in offers:
        cause = _find_cause(submission, offer, now)
        if cause is not None:
            groups.setdefault((bool(offer.closed), cause.many), []).append((offer.node, cause))
            continue
        free_nodes += 1
        if free_nodes >= wanted_nodes:
            return "other jobs are ahead in the queue"

    def rank(key: tuple[bool, str]) -> tuple[bool, int, str]:
        """Sort open nodes before closed ones, and then frequent causes first."""
        is_closed, text = key
        return is_closed, -len(groups[key]), text

    ranked = [groups[key] for key in sorted(groups, key=rank)]
    parts = []
    if wanted_nodes > 1:
        parts.append(f"needs {wanted_nodes} nodes, {free_nodes} free")
    parts += [_summarise(group) for group in ranked[:_MAX_CAUSES]]
    if len(ranked) > _MAX_CAUSES:
        parts.append(f"{len(ranked) - _MAX_CAUSES} other reasons")
    if ranked:
        main_group = ranked[0]
        _, main_cause = main_group[0]
        if main_cause.help:
            parts.append(main_cause.help)
    return "; ".join(parts)


def awaits_first_check(spec: Spec, offers: Iterable[NodeOffer], match: NodeMatcher) -> bool:
    """Whether a node that may suit a job is still being checked."""
    pending = {offer.node for offer in offers if offer.is_pending and not is_too_small(spec.needs, offer)}
    if pending and spec.where:
        return not pending.isdisjoint(match(spec.where))
    return bool(pending)


def _assume_open(offer: NodeOffer) -> NodeOffer:
    """Treat a node that has not been contacted as open, with all sandbox levels.

    A node that a job does not select or fit is never contacted for it. The explanation should give that reason, and
    not say that the node is still being checked.
    """
    if offer.closure is not Closure.NOT_CONTACTED or _has_zero_slots(offer):
        return offer
    return replace(offer, closed="", closure=None, levels=frozenset(SandboxLevel))


def _has_zero_slots(offer: NodeOffer) -> bool:
    """Whether the inventory keeps all jobs off the node, with `gridtui_slots: 0`."""
    return offer.slots and not offer.cpus


def _too_large(spec: Spec, offers: Sequence[NodeOffer]) -> str:
    """Return a reason if the job is known to exceed the total resources of every node, or else ""."""
    needs = spec.needs
    no_node_has = f"no node that matches `{spec.where}` has" if spec.where else "no node has"

    # An offer has 0 CPUs while their number is unknown.
    most_cpus = _largest_if_too_small(needs.cpus, [offer.cpus or None for offer in offers])
    if most_cpus is not None:
        hint = f"; {_SLOTS_HINT}" if any(offer.slots for offer in offers) else ""
        return f"{no_node_has} {format_cpus(needs.cpus)} cpus; the largest has {format_cpus(most_cpus)}{hint}"

    most_memory = _largest_if_too_small(needs.memory, [offer.memory for offer in offers])
    if most_memory is not None:
        return f"{no_node_has} {size(needs.memory)} of memory; the largest has {size(most_memory)}"

    most_gpus = _largest_if_too_small(needs.gpus, [_count_known_gpus(needs, offer) for offer in offers])
    if most_gpus is None:
        return ""
    if needs.gpu_id:
        return f"{no_node_has} the GPU {needs.gpu_id}"
    if most_gpus > 0:
        return f"{no_node_has} {needs.gpus} GPUs; the largest has {most_gpus:.0f}"
    if any(offer.gpus for offer in offers):  # no card was counted, so all of them are integrated ones
        return f"{no_node_has} a GPU other than an integrated one, which needs --gpu-id"
    return f"{no_node_has} a GPU"


def _largest_if_too_small(requested: float, amounts: Sequence[float | None]) -> float | None:
    """Return the largest amount if it is less than `requested`. Returns None if it is enough, or if one is unknown."""
    if None in amounts:
        return None
    largest = max((amount for amount in amounts if amount is not None), default=0.0)
    return largest if requested > largest + EPSILON else None


def _count_known_gpus(needs: Needs, offer: NodeOffer) -> float | None:
    """Count the cards that the job asks for. Returns None for a closed node that shows none, as it may have some."""
    count = count_gpus(needs, offer)
    if count == 0 and offer.closed:
        return None
    return count


def _find_cause(submission: ReadyJobs, offer: NodeOffer, now: float) -> _WaitCause | None:
    """Return why the submission cannot run on the node now, or None if it can."""
    spec = submission.spec
    voters = submission.voters
    # `ready` has the indices of the jobs that could start. A cause counts only if it applies to all of them.
    if voters and all(offer.owned_by in voters.get(index, ()) for index in submission.ready):
        return _WaitCause("the result from {} needs another owner", "the results from {} need another owner")

    obstacles = find_obstacles(spec, offer, matches=True, now=now)
    if not obstacles:
        if spec.nodes > 1:
            return None  # such a job also takes nodes on which it has failed, if there are no others
        if all(offer.node in submission.avoid.get(index, ()) for index in submission.ready):
            return _WaitCause("an earlier attempt failed on {}", "earlier attempts failed on {}")
        return None

    if offer.is_pending:  # the node's first check is not complete
        if _has_zero_slots(offer):  # such a node stays pending, because 0 CPUs also stands for "not known yet"
            return _WaitCause("gridtui_slots is 0 on {}", "gridtui_slots is 0 on {}")
        return _WaitCause("{} is being checked", "{} are being checked")
    if offer.closure in _CLOSED_HINTS:
        state, hint = _CLOSED_HINTS[offer.closure]
        detail = offer.closed.removeprefix(state).lstrip(": ")  # say the state only once
        return _WaitCause(f"{{}} is {state}", f"{{}} are {state}", detail=detail, help=hint)
    # A closed node, a missing sandbox or a limit of the owner matters more than who uses the CPUs and the memory.
    if offer.closed or choose_level(spec.sandbox, offer.levels) is None or exceeded_limits(spec.needs, offer):
        return _generic_cause(obstacles[0])
    return (
        _find_cpu_cause(spec.needs.cpus, offer)
        or _find_memory_cause(spec.needs.memory, offer)
        or _generic_cause(obstacles[0])
    )


def _find_cpu_cause(requested: float, offer: NodeOffer) -> _WaitCause | None:
    """Return who uses the CPUs that a job needs. Returns None if enough are free, or if the node is too small."""
    # `cpus_open` is what a new job may take. EPSILON allows for rounding errors in fractions of a CPU.
    lacks_free_cpus = requested > offer.cpus_open + EPSILON
    is_large_enough = requested <= offer.cpus + EPSILON
    if not (lacks_free_cpus and is_large_enough):
        return None

    # Blame this queue's jobs if they alone leave too few, then those of other queues, and else other programs.
    total = format_cpus(offer.cpus)
    unplaced = offer.cpus - offer.cpus_placed
    if requested > unplaced + EPSILON:
        placed = format_cpus(offer.cpus_placed)
        return _WaitCause(f"jobs hold {placed} of {total} cpus on {{}}", "jobs hold the cpus of {}")
    if requested > unplaced - offer.cpus_reserved + EPSILON:
        users = format_users(reservation for reservation in offer.reserved if reservation.cpus)
        reserved = format_cpus(offer.cpus_reserved)
        return _WaitCause(
            f"jobs of {users} hold {reserved} of {total} cpus on {{}}", "jobs of other users hold the cpus of {}"
        )
    load = format_cpus(round(offer.load, 1))
    return _WaitCause(f"background load {load} on {{}}", "background load on {}", help=_SLOTS_HINT)


def _find_memory_cause(requested: int, offer: NodeOffer) -> _WaitCause | None:
    """Return who uses the memory that a job needs. Returns None if enough is free, or if the node is too small."""
    total = offer.memory
    free = offer.memory_free
    if total is None or free is None or not free < requested <= total:
        return None

    # Blame this queue's jobs if their end would free enough, then those of other queues, and else other programs.
    placed = offer.memory_placed
    if requested <= free + placed:
        return _WaitCause(f"jobs hold {size(placed)} of {size(total)} of memory on {{}}", "jobs hold the memory of {}")
    reserved = sum(reservation.memory for reservation in offer.reserved)
    if requested <= free + placed + reserved:
        users = format_users(reservation for reservation in offer.reserved if reservation.memory)
        return _WaitCause(
            f"jobs of {users} hold {size(reserved)} of {size(total)} of memory on {{}}",
            "jobs of other users hold the memory of {}",
        )
    used = total - free - placed
    return _WaitCause(
        f"other programs use {size(used)} of {size(total)} of memory on {{}}", "other programs use the memory of {}"
    )


def _generic_cause(obstacle: str) -> _WaitCause:
    """Turn an obstacle into a cause. For many nodes it keeps only the first clause, without one node's numbers.

    `needs 2 GPUs, 1 free: 4 total` becomes `needs 2 GPUs, 1 free: 4 total (web1)`, or `needs 2 GPUs (3 nodes)`.
    """
    first_clause = re.split(_END_OF_FIRST_CLAUSE, obstacle)[0]
    return _WaitCause(f"{obstacle} ({{}})", f"{first_clause} ({{}})")


def _summarise(group: _NodesWithCause) -> str:
    """Describe nodes that have the same cause, such as `3 nodes are down, web1: timed out`."""
    first_node, cause = group[0]
    detail = _shorten(cause.detail)
    if len(group) == 1:
        text = cause.one.replace("{}", first_node)
        return f"{text}: {detail}" if detail else text

    text = cause.many.replace("{}", f"{len(group)} nodes")
    if not detail:
        return text
    if any(other.detail != cause.detail for _, other in group):
        return f"{text}, {first_node}: {detail}"  # the details differ, so name the node whose detail is shown
    return f"{text}: {detail}"


def _score(submission: ReadyJobs, offer: NodeOffer, inputs: InputSizes) -> float:
    """Rate a node that could run the job, from 0 to 1."""
    reliability = 0.0 if offer.shunned else 1.0
    nearness = 1.0
    if inputs:
        # The distance is 0 if sending the missing inputs takes no noticeable time, and grows as that time doubles.
        distance = weigh_transfer(count_missing(inputs, offer), offer)
        nearness = 1.0 / (1 + distance)
    fullness = int(_fullness(offer) * STEPS) / STEPS  # rounded down to the planner's steps
    # With `pack`, a job prefers full nodes, and otherwise empty ones.
    capacity = fullness if submission.spec.pack else 1.0 - fullness
    # Reliability, then inputs, then free capacity, as in `NodeIndex.choose_node`. Each outweighs the next.
    return round(0.5 * reliability + 0.4 * nearness + 0.1 * capacity, 4)


def _fullness(offer: NodeOffer) -> float:
    """Return the part of the node's CPUs that is in use, from 0 to 1."""
    if not offer.cpus:
        return 1.0
    used = 1.0 - offer.cpus_open / offer.cpus
    return min(1.0, max(0.0, used))


def _describe_fit(submission: ReadyJobs, offer: NodeOffer, inputs: InputSizes, knows_caches: bool) -> str:
    """Describe what a suitable node has for the job, such as `6 of 8 cpus free, sandbox plain`."""
    spec = submission.spec
    free_cpus = max(0.0, offer.cpus_free)
    parts = [f"{format_cpus(free_cpus)} of {format_cpus(offer.cpus)} cpus free"]
    if spec.needs.memory and offer.memory_free is not None:
        parts.append(f"{size(offer.memory_free)} of memory free")
    if spec.needs.gpus:
        cards = find_candidates(spec.needs, offer.gpus)
        free_cards = sum(not (gpu.taken or gpu.busy) for gpu in cards)
        parts.append(f"{free_cards} of {len(cards)} GPUs free")

    if inputs and uses_workspace(spec):
        parts.append(_describe_workspace(offer, inputs))
    elif inputs:
        parts += _describe_inputs(offer, inputs, knows_caches)

    is_user_activity_unknown = offer.owner.idle is None
    if spec.idle is not None and is_user_activity_unknown:  # the job may only run while nobody uses the node
        parts.append("the node checks for user activity")
    level = choose_level(spec.sandbox, offer.levels)
    if level is not None:
        parts.append(f"sandbox {level.word}")
    if offer.shunned:
        parts.append("last resort because of recent failures")
    return ", ".join(parts)


def _describe_workspace(offer: NodeOffer, inputs: InputSizes) -> str:
    """Say whether the node has a workspace: a copy of the job's project folder that stays there between runs.

    A project counts as two inputs. A node with an older workspace holds one of them, and one with the newest both.
    """
    held = sum(key in offer.holds for key in inputs)
    if held == 0:
        return "has no workspace of the project"
    if held == 1:
        return "has an older workspace of the project"
    return "has the newest workspace of the project"


def _describe_inputs(offer: NodeOffer, inputs: InputSizes, knows_caches: bool) -> list[str]:
    """Say how much of the inputs the node has cached, and how long it takes to send the rest."""
    missing = count_missing(inputs, offer)
    total = sum(inputs.values())
    parts = []
    if knows_caches:
        parts.append(f"holds {size(total - missing)} of {size(total)} of its inputs")
    is_transfer_noticeable = weigh_transfer(missing, offer) > 0
    if is_transfer_noticeable:
        rate = offer.network.rate or USUAL_RATE
        needed_time = duration(max(1, missing / rate))
        up_to = "" if knows_caches else "up to "
        assumed = "" if offer.network.rate else "an assumed "
        parts.append(f"{up_to}{needed_time} to send {size(missing)} at {assumed}{size(rate)}/s")
    return parts


def _shorten(error: str) -> str:
    """Shorten an error of the form `DESCRIPTION; fix: FIX; MORE`. The fix stays whole, and MORE is dropped."""
    description, separator, rest = error.partition("; fix: ")
    fix, _, _ = rest.partition("; ")
    return description[:_MAX_DETAIL] + separator + fix
