"""Describe jobs, engines and their nodes, in the same words for the command line and the dashboard."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from ..model.engines import SSH_ENGINE
from .model import Attempt, EngineNode, Job, JobState, Needs, Spec, Verification

if TYPE_CHECKING:
    from .placement import NodeOffer

STATE_ORDER = (
    JobState.RUNNING,
    JobState.STARTING,
    JobState.FROZEN,
    JobState.QUEUED,
    JobState.HELD,
    JobState.FAILED,
    JobState.LOST,
    JobState.CANCELLED,
    JobState.SUCCEEDED,
)


def notable_engine(name: str) -> str:
    """Return an engine's name, or "" for `ssh`, which needs no mention."""
    return "" if name == SSH_ENGINE else name


def format_engine(job: Job | Attempt) -> str:
    """Return a job's engine and its id there, such as `slurm 41_7`, or "" for `ssh`."""
    if not notable_engine(job.engine):
        return ""
    return f"{job.engine} {job.engine_id}".rstrip()


def format_options(options: Mapping[str, str]) -> str:
    """Format an engine's options, such as `partition=gpu, exclusive`."""
    return ", ".join(f"{key}={value}" if value else key for key, value in options.items())


def format_requeues(attempt: Attempt) -> str:
    """Name the nodes that an attempt has left; "" if there are none."""
    nodes = ", ".join(attempt.earlier_nodes)
    if not nodes:
        return ""
    return f"requeued by {attempt.engine} after running on {nodes}"


def describe_unconfirmed_cancel(ids: str) -> str:
    """Warn of cancelled jobs whose nodes have not said that they have stopped them. `ids` is from `format_ids`."""
    return f"cancelled, but may still run on a node: {ids}; fix: gridtui job cancel {ids}"


def summarise_offer(offer: NodeOffer) -> EngineNode:
    """Describe a node on which gridtui itself places jobs, in the same form as a scheduler's node.

    `offer` has the node's total and free resources. What is not known yet becomes None.
    """
    from .placement.rules import find_candidates, gpu_fits

    is_hardware_known = bool(offer.cpus)  # 0 until the node has been measured
    any_job = Needs()  # asks for no particular card, and for no GPU memory
    usable_gpus = None
    free_gpus = None
    if is_hardware_known:
        usable_gpus = len(find_candidates(any_job, offer.gpus))  # free or not
        free_gpus = sum(gpu_fits(any_job, gpu) for gpu in offer.gpus)

    return EngineNode(
        engine=offer.engine,
        name=offer.node,
        state="",
        closed=offer.closed,  # why the node accepts no jobs, in words
        closure=offer.closure,  # the kind of that reason
        cpus=offer.cpus if is_hardware_known else None,
        free_cpus=max(0.0, offer.cpus_free) if is_hardware_known else None,
        # Without the free memory, the total is left out too.
        memory=None if offer.memory_free is None else offer.memory,
        free_memory=None if offer.memory_free is None else max(0, offer.memory_free),
        gpus=usable_gpus,
        free_gpus=free_gpus,
    )


def format_free(free: float | None, total: float | None, unit: Callable[[float], str], separator: str = " of ") -> str:
    """Say how much of a resource is free, such as `2 of 8`. Return "" if the total is zero or unknown.

    `unit` formats each of the two amounts.
    """
    if not total:
        return ""
    free_text = "?" if free is None else unit(free)
    total_text = unit(total)
    return f"{free_text}{separator}{total_text}"


def describe_refusals(
    refusals: Mapping[str, str], drained: bool, fold: Callable[[Iterable[str]], str]
) -> Sequence[str]:
    """Say why engines have refused to drain or undrain nodes, in one line per reason.

    `refusals` has the reason for each node, and `fold` joins node names into a short text.
    """
    groups = _group_by_reason(refusals)
    done = "drained" if drained else "undrained"
    return [f"{fold(nodes)}: {done} only in this queue: {reason}" for reason, nodes in groups.items()]


def summarise_command(spec: Spec) -> str:
    """Describe what a job runs in one line: its command, or the name and hash of its script."""
    if "\n" not in spec.command.strip():
        return spec.command.strip()
    digest = hashlib.sha256(spec.command.encode("utf-8", "surrogateescape")).hexdigest()
    return f"script {spec.name} (sha256 {digest[:16]}) {spec.arguments}".strip()


def describe_verification(rule: Verification | None) -> str:
    """Describe how a job's results are verified, or return "" if they are not."""
    if rule is None:
        return ""
    text = f"{rule.quorum} equal results in at most {rule.limit} runs"
    if rule.compare:
        text += f", compared by {rule.compare}"
    if rule.sample < 1:
        # Only this share of a reliable node's results is checked.
        text += f", {rule.sample:.0%} of those from reliable nodes"
    return text


def format_place(job: Job) -> str:
    """Say where a job runs: its node and cards, such as `gpu1:gpu0,2`, or all its nodes if it has several."""
    if job.peers:
        return ",".join((job.node, *job.peers))
    if job.node and job.gpus:
        cards = ",".join(job.gpus)
        return f"{job.node}:gpu{cards}"
    return job.node


def overall_state(counts: Mapping[JobState, int]) -> JobState:
    """Choose one state for a submission from the counts of its jobs: the first in `STATE_ORDER` that any job has.

    So an active state goes before a waiting one, and that before the worst result.
    """
    for state in STATE_ORDER:
        if counts.get(state):
            return state
    return JobState.QUEUED


def format_counts(counts: Mapping[JobState, int]) -> str:
    """Format counts as `12 running, 3 failed, 640 succeeded`."""
    return ", ".join(f"{counts[state]:,} {state}" for state in STATE_ORDER if counts.get(state))


def session_bound_warnings(by_node: Mapping[str, str], fold: Callable[[Iterable[str]], str]) -> list[str]:
    """Warn about nodes whose jobs do not outlive the dispatcher's connection, one line per reason.

    `by_node` has the reason for each node, and `fold` joins node names into a short text.
    """
    groups = _group_by_reason(by_node)
    return [f"jobs on {fold(nodes)} end when the dispatcher disconnects: {reason}" for reason, nodes in groups.items()]


def _group_by_reason(reasons: Mapping[str, str]) -> dict[str, list[str]]:
    """Turn the reason of each node into the nodes of each reason."""
    groups: dict[str, list[str]] = {}
    for node, reason in reasons.items():
        groups.setdefault(reason, []).append(node)
    return groups
