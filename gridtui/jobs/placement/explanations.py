"""Explain placement decisions, by applying the planner's rules to one node at a time."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping, Sequence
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
    _is_selected: bool = field(default=True, kw_only=True, compare=False, repr=False)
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
    """Return one explanation per node, by score and then name.

    `index` is the array element; `kept` has reservations by node.
    Read-only mode contacts no runner, so it judges the nodes by their samples alone, and says so.
    """
    names = frozenset(match(submission.spec.where)) if submission.spec.where else None
    if is_read_only:
        offers = [_assume_open(offer) for offer in offers]
    else:
        offers = [offer if names is None or offer.node in names else _assume_open(offer) for offer in offers]
    failed = submission.avoid.get(index, frozenset())
    obstacles = {
        offer.node: find_obstacles(submission.spec, offer, names is None or offer.node in names, now)
        for offer in offers
    }
    voters = submission.voters.get(index, frozenset())
    for offer in offers:
        if offer.owned_by in voters:
            obstacles[offer.node].insert(0, _VOTED)
    # After a failure a job waits for other nodes, even full ones, if any are suitable.
    elsewhere = (
        bool(failed)
        and submission.spec.nodes == 1
        and any(
            not find_obstacles(submission.spec, without_own_jobs(offer), names is None or offer.node in names, now)
            for offer in offers
            if offer.node not in failed and offer.owned_by not in voters
        )
    )
    explanations = []
    for offer in offers:
        reason = obstacles[offer.node]
        if offer.node in failed and not reason and elsewhere:
            reason = ["an earlier attempt failed there"]
        reservation = kept.get(offer.node)
        if reservation:
            if reservation.number == submission.number:
                reason = ["reserved for this job", *reason] if reason else []
            elif not reason and find_obstacles(submission.spec, after_reserving(offer, reservation.needs), True, now):
                reason = [f"reserved for job {reservation.number}"]
        if reason:
            text = "; ".join(reason)
        elif is_read_only:
            observed = replace(offer, levels=frozenset())
            text = f"{_describe_fit(submission, observed, inputs, knows_caches)}; {UNSEEN_IF_READ_ONLY}"
        else:
            text = _describe_fit(submission, offer, inputs, knows_caches)
        text += f"; policy: {offer.policy}" if offer.policy else ""
        answer: Answer = "no" if reason else "could"
        score = 0.0 if reason else _score(submission, offer, inputs)
        is_selected = names is None or offer.node in names
        explanations.append(NodeExplanation(offer.node, answer, score, text, _is_selected=is_selected))
    explanations.sort(key=lambda explanation: (-explanation.score, explanation.node))
    if submission.spec.nodes > 1:
        return _explain_ranks(explanations, {offer.node: offer for offer in offers}, submission.spec.nodes, failed)
    if explanations and explanations[0].answer == "could":
        first = explanations[0]
        explanations[0] = NodeExplanation(first.node, "chosen", first.score, first.reason)
    return explanations


def _explain_ranks(
    explanations: Sequence[NodeExplanation], offers: Mapping[str, NodeOffer], count: int, avoided: frozenset[str]
) -> list[NodeExplanation]:
    fitting = [offers[explanation.node] for explanation in explanations if explanation.answer != "no"]
    chosen = choose_close(fitting, count, avoided)[0] if len(fitting) >= count else []

    def extend(own: NodeExplanation) -> NodeExplanation:
        if own.answer == "no":
            return own
        if not chosen:
            return replace(
                own, answer="no", score=0.0, reason=f"only {len(fitting)} of {count} nodes are free; {own.reason}"
            )
        offer = offers[own.node]
        seconds, is_measured, name = max(
            (*find_latency(offer, other), other.node) for other in chosen if other is not offer
        )
        text = f"{'' if is_measured else 'an estimated '}{seconds * 1000:.1f} ms to {name}"
        text = f"{own.reason}, {f'cannot reach {name}' if math.isinf(seconds) else text}"
        return replace(own, answer="chosen" if any(other is offer for other in chosen) else "could", reason=text)

    return sorted(map(extend, explanations), key=lambda explanation: explanation.answer != "chosen")


class _WaitCause(NamedTuple):
    """Why a job cannot run on one or many nodes. `{}` stands for the node's name or the number of nodes."""

    one: str
    many: str
    detail: str = ""
    help: str = ""


_CLOSED_HINTS = {
    Closure.DOWN: ("down", ""),
    Closure.ASLEEP: ("asleep", "`gridtui wake` wakes nodes, and with `gridtui_power: auto` also `job wait` does"),
    Closure.DRAINED: ("drained", "`gridtui job undrain NODE` ends the drain"),
    Closure.QUARANTINE: ("in quarantine", "`gridtui job undrain NODE` ends the quarantine"),
    Closure.MAINTENANCE: ("in maintenance", "`gridtui maintenance --end NODE` ends the maintenance"),
}
"""The word and the hint for each state in which a node accepts no jobs."""
_MAX_DETAIL = 120
"""Characters of an error to show."""
_SLOTS_HINT = "gridtui_slots in the inventory sets the CPUs for jobs"


def explain_wait(submission: ReadyJobs, offers: Sequence[NodeOffer], match: NodeMatcher, now: float) -> str:
    """Explain in one line why none of a submission's jobs starts: causes (available nodes first), then a hint."""
    spec = submission.spec
    matching = ""
    if not offers:
        return "the inventory has no nodes"
    if spec.where:
        names = frozenset(match(spec.where))
        matching = f" that matches `{spec.where}`"
        offers = [offer for offer in offers if offer.node in names]
        if not offers:
            return f"no node matches `{spec.where}`"
    if spec.idle is not None and (reason := hours_obstacle(spec.idle, now)):
        return reason
    offers = [_assume_open(offer) if is_too_small(spec.needs, offer) else offer for offer in offers]
    reason = _too_large(spec.needs, offers, matching)
    if reason:
        return reason
    groups: dict[tuple[bool, str], list[tuple[str, _WaitCause]]] = {}
    free = 0
    for offer in offers:
        cause = _find_cause(submission, offer, now)
        if cause is not None:
            groups.setdefault((bool(offer.closed), cause.many), []).append((offer.node, cause))
        elif (free := free + 1) >= spec.nodes:
            return "other jobs are ahead in the queue"
    order = sorted(groups, key=lambda key: (key[0], -len(groups[key]), key[1]))
    parts = [f"needs {spec.nodes} nodes, {free} free"] * (spec.nodes > 1) + [
        _summarise(groups[key]) for key in order[:3]
    ]
    if len(order) > 3:
        parts.append(f"{len(order) - 3} other reasons")
    if order and (hint := groups[order[0]][0][1].help):
        parts.append(hint)
    return "; ".join(parts)


def awaits_first_check(spec: Spec, offers: Iterable[NodeOffer], match: NodeMatcher) -> bool:
    """Whether a node that may suit a job is still being checked."""
    pending = {offer.node for offer in offers if offer.is_pending and not is_too_small(spec.needs, offer)}
    if pending and spec.where:
        return not pending.isdisjoint(match(spec.where))
    return bool(pending)


def _assume_open(offer: NodeOffer) -> NodeOffer:
    """A node that a job does not select or fit is never contacted for it, so that is the reason to report."""
    if offer.closure is not Closure.NOT_CONTACTED or (offer.slots and not offer.cpus):
        return offer
    return replace(offer, closed="", closure=None, levels=frozenset(SandboxLevel))


def _too_large(needs: Needs, offers: Sequence[NodeOffer], matching: str) -> str:
    """Return a reason if the job is known to exceed the total resources of every node."""

    def insufficient(requested: float, amounts: Iterable[float | None]) -> float | None:
        """Return the largest amount if it is insufficient."""
        known = list(amounts)
        largest = max((amount for amount in known if amount is not None), default=0.0)
        return largest if None not in known and requested > largest + EPSILON else None

    none = f"no node{matching} has"
    cpus = insufficient(needs.cpus, (offer.cpus or None for offer in offers))
    if cpus is not None:
        hint = f"; {_SLOTS_HINT}" if any(offer.slots for offer in offers) else ""
        return f"{none} {format_cpus(needs.cpus)} cpus; the largest has {format_cpus(cpus)}{hint}"
    memory = insufficient(needs.memory, (offer.memory for offer in offers))
    if memory is not None:
        return f"{none} {size(needs.memory)} of memory; the largest has {size(memory)}"
    gpus = insufficient(needs.gpus, (count_gpus(needs, offer) or (None if offer.closed else 0) for offer in offers))
    if gpus is not None and needs.gpu_id:
        return f"{none} the GPU {needs.gpu_id}"
    if gpus == 0 and any(offer.gpus for offer in offers):
        return f"{none} a GPU other than an integrated one, which needs --gpu-id"
    if gpus is not None:
        return f"{none} {needs.gpus} GPUs; the largest has {gpus:.0f}" if gpus else f"{none} a GPU"
    return ""


def _find_cause(submission: ReadyJobs, offer: NodeOffer, now: float) -> _WaitCause | None:
    """Return why the submission cannot run on the node now, or None if it can."""
    needs = submission.spec.needs
    if submission.voters and all(offer.owned_by in submission.voters.get(index, ()) for index in submission.ready):
        return _WaitCause("the result from {} needs another owner", "the results from {} need another owner")
    obstacles = find_obstacles(submission.spec, offer, True, now)
    if not obstacles:
        if submission.spec.nodes > 1 or any(
            offer.node not in submission.avoid.get(index, ()) for index in submission.ready
        ):
            return None
        return _WaitCause("an earlier attempt failed on {}", "earlier attempts failed on {}")
    if offer.is_pending:
        if offer.slots and not offer.cpus:
            return _WaitCause("gridtui_slots is 0 on {}", "gridtui_slots is 0 on {}")
        return _WaitCause("{} is being checked", "{} are being checked")
    if offer.closure in _CLOSED_HINTS:
        state, hint = _CLOSED_HINTS[offer.closure]
        detail = offer.closed.removeprefix(state).removeprefix(": ")  # say the state only once
        return _WaitCause(f"{{}} is {state}", f"{{}} are {state}", detail, hint)
    if offer.closed or choose_level(submission.spec.sandbox, offer.levels) is None or exceeded_limits(needs, offer):
        return _generic_cause(obstacles[0])
    if offer.cpus_open + EPSILON < needs.cpus <= offer.cpus + EPSILON:
        unplaced = offer.cpus - offer.cpus_placed
        if needs.cpus <= unplaced + EPSILON:
            if needs.cpus > unplaced - offer.cpus_reserved + EPSILON:
                users = format_users(reservation for reservation in offer.reserved if reservation.cpus)
                reserved = f"{format_cpus(offer.cpus_reserved)} of {format_cpus(offer.cpus)}"
                return _WaitCause(
                    f"jobs of {users} hold {reserved} cpus on {{}}", "jobs of other users hold the cpus of {}"
                )
            return _WaitCause(
                f"background load {format_cpus(round(offer.load, 1))} on {{}}",
                "background load on {}",
                help=_SLOTS_HINT,
            )
        placed = f"{format_cpus(offer.cpus_placed)} of {format_cpus(offer.cpus)}"
        return _WaitCause(f"jobs hold {placed} cpus on {{}}", "jobs hold the cpus of {}")
    whole = offer.memory
    free = offer.memory_free
    if whole is not None and free is not None and free < needs.memory <= whole:
        ours = offer.memory_placed
        if needs.memory <= free + ours:
            return _WaitCause(
                f"jobs hold {size(ours)} of {size(whole)} of memory on {{}}", "jobs hold the memory of {}"
            )
        others = sum(reservation.memory for reservation in offer.reserved)
        if needs.memory <= free + ours + others:
            users = format_users(reservation for reservation in offer.reserved if reservation.memory)
            have = f"hold {size(others)} of {size(whole)} of memory"
            return _WaitCause(f"jobs of {users} {have} on {{}}", "jobs of other users hold the memory of {}")
        used = f"{size(whole - free - ours)} of {size(whole)}"
        return _WaitCause(f"other programs use {used} of memory on {{}}", "other programs use the memory of {}")
    return _generic_cause(obstacles[0])


def _generic_cause(reason: str) -> _WaitCause:
    """Wrap an obstacle. The plural form omits node-specific numbers."""
    return _WaitCause(f"{reason} ({{}})", f"{re.split('; |: |, | [(]', reason)[0]} ({{}})")


def _summarise(causes: Sequence[tuple[str, _WaitCause]]) -> str:
    """Summarise nodes that have the same cause."""
    node, cause = causes[0]
    detail = _shorten(cause.detail)
    if len(causes) == 1:
        return cause.one.replace("{}", node) + (f": {detail}" if detail else "")
    text = cause.many.replace("{}", f"{len(causes)} nodes")
    if detail and any(other.detail != cause.detail for _, other in causes):
        return f"{text}, {node}: {detail}"
    return f"{text}: {detail}" if detail else text


def _score(submission: ReadyJobs, offer: NodeOffer, inputs: InputSizes) -> float:
    near = 1.0 / (1 + weigh_transfer(count_missing(inputs, offer), offer)) if inputs else 1.0
    full = _fullness(offer)
    step = int(full * STEPS) / STEPS
    capacity = step if submission.spec.pack else 1.0 - step
    # Reliability, then inputs, then free capacity, as in `NodeIndex.choose_node`. Each outweighs the next.
    return round((0.0 if offer.shunned else 0.5) + 0.4 * near + 0.1 * capacity, 4)


def _fullness(offer: NodeOffer) -> float:
    return min(1.0, max(0.0, 1.0 - offer.cpus_open / offer.cpus)) if offer.cpus else 1.0


def _describe_fit(submission: ReadyJobs, offer: NodeOffer, inputs: InputSizes, knows_caches: bool) -> str:
    parts = [f"{format_cpus(max(0.0, offer.cpus_free))} of {format_cpus(offer.cpus)} cpus free"]
    if submission.spec.needs.memory and offer.memory_free is not None:
        parts.append(f"{size(offer.memory_free)} of memory free")
    if submission.spec.needs.gpus:
        cards = find_candidates(submission.spec.needs, offer.gpus)
        parts.append(f"{sum(not (gpu.taken or gpu.busy) for gpu in cards)} of {len(cards)} GPUs free")
    if inputs and uses_workspace(submission.spec):
        held = sum(key in offer.holds for key in inputs)
        parts.append(f"has {('no', 'an older', 'the newest')[held]} workspace of the project")
    elif inputs:
        missing = count_missing(inputs, offer)
        total = sum(inputs.values())
        rate = offer.network.rate
        parts += [f"holds {size(total - missing)} of {size(total)} of its inputs"] * knows_caches
        if weigh_transfer(missing, offer):
            needed = f"{'' if knows_caches else 'up to '}{duration(max(1, missing / (rate or USUAL_RATE)))}"
            parts.append(
                f"{needed} to send {size(missing)} at {'' if rate else 'an assumed '}{size(rate or USUAL_RATE)}/s"
            )
    if submission.spec.idle is not None and offer.owner.idle is None:
        parts.append("the node checks for user activity")
    level = choose_level(submission.spec.sandbox, offer.levels)
    if level is not None:
        parts.append(f"sandbox {level.word}")
    if offer.shunned:
        parts.append("last resort because of recent failures")
    return ", ".join(parts)


def _shorten(error: str) -> str:
    """Cut the description of an error, but not its fix."""
    text, mark, rest = error.partition("; fix: ")
    return text[:_MAX_DETAIL] + mark + rest.partition("; ")[0]
