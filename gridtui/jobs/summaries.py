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
    """Return `slurm 41_7`, or "" for `ssh`."""
    return notable_engine(job.engine) and f"{job.engine} {job.engine_id}".rstrip()


def format_options(options: Mapping[str, str]) -> str:
    """Return `partition=gpu, exclusive`."""
    return ", ".join(f"{key}={value}" if value else key for key, value in options.items())


def format_requeues(attempt: Attempt) -> str:
    """Name the nodes that an attempt has left; "" if there are none."""
    nodes = ", ".join(attempt.earlier_nodes)
    return nodes and f"requeued by {attempt.engine} after running on {nodes}"


def describe_unconfirmed_cancel(ids: str) -> str:
    """Warn of cancelled jobs whose nodes have not said that they have stopped them. `ids` is from `format_ids`."""
    return f"cancelled, but may still run on a node: {ids}; fix: gridtui job cancel {ids}"


def summarise_offer(offer: NodeOffer) -> EngineNode:
    """Describe a node on which gridtui itself places jobs like a scheduler's node."""
    from .placement.rules import find_candidates, gpu_fits

    known = bool(offer.cpus)
    return EngineNode(
        offer.engine,
        offer.node,
        "",
        offer.closed,
        offer.cpus if known else None,
        max(0.0, offer.cpus_free) if known else None,
        None if offer.memory_free is None else offer.memory,
        None if offer.memory_free is None else max(0, offer.memory_free),
        len(find_candidates(Needs(), offer.gpus)) if known else None,
        sum(gpu_fits(Needs(), gpu) for gpu in offer.gpus) if known else None,
        closure=offer.closure,
    )


def format_free(free: float | None, total: float | None, unit: Callable[[float], str], separator: str = " of ") -> str:
    """Return `2 of 8`, or "" if the node has none or the total is unknown."""
    return f"{'?' if free is None else unit(free)}{separator}{unit(total)}" if total else ""


def describe_refusals(
    refusals: Mapping[str, str], drained: bool, fold: Callable[[Iterable[str]], str]
) -> Sequence[str]:
    """Turn the result of `Jobs.forward_drain` into one line per reason."""
    groups: dict[str, list[str]] = {}
    for node, reason in refusals.items():
        groups.setdefault(reason, []).append(node)
    done = "drained" if drained else "undrained"
    return [f"{fold(nodes)}: {done} only in this queue: {reason}" for reason, nodes in groups.items()]


def summarise_command(spec: Spec) -> str:
    """Describe what a job runs in one line: its command, or the name and hash of its script."""
    if "\n" not in spec.command.strip():
        return spec.command.strip()
    digest = hashlib.sha256(spec.command.encode("utf-8", "surrogateescape")).hexdigest()
    return f"script {spec.name} (sha256 {digest[:16]}) {spec.arguments}".strip()


def describe_verification(rule: Verification | None) -> str:
    if rule is None:
        return ""
    text = f"{rule.quorum} equal results in at most {rule.limit} runs"
    text += f", compared by {rule.compare}" if rule.compare else ""
    return text + (f", {rule.sample:.0%} of those from reliable nodes" if rule.sample < 1 else "")


def format_place(job: Job) -> str:
    """Return the node, and the job's cards after it: `gpu1:gpu0,2`; or all nodes."""
    if job.peers:
        return ",".join((job.node, *job.peers))
    return f"{job.node}:gpu{','.join(job.gpus)}" if job.node and job.gpus else job.node


def overall_state(counts: Mapping[JobState, int]) -> JobState:
    """Choose one state for a submission: active, else waiting, else the worst result."""
    return next((state for state in STATE_ORDER if counts.get(state)), JobState.QUEUED)


def format_counts(counts: Mapping[JobState, int]) -> str:
    """Format counts as `12 running, 3 failed, 640 succeeded`."""
    return ", ".join(f"{counts[state]:,} {state}" for state in STATE_ORDER if counts.get(state))


def session_bound_warnings(by_node: Mapping[str, str], fold: Callable[[Iterable[str]], str]) -> list[str]:
    """Warn about nodes whose jobs do not outlive the dispatcher's connection, one line per reason."""
    reasons: dict[str, list[str]] = {}
    for node, reason in by_node.items():
        reasons.setdefault(reason, []).append(node)
    return [f"jobs on {fold(names)} end when the dispatcher disconnects: {reason}" for reason, names in reasons.items()]
