"""The rules for whether one job may start on one node: resources, sandbox, idle conditions, array limits and licences.

`index.py` applies the same rules to many nodes at once.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Container, Iterable, Mapping
from dataclasses import replace
from typing import NamedTuple

from ...model import NOTHING, duration, name_gpu, size
from ...monitor.probes.gpus import is_filled
from ..engines.protocol import Reservation
from ..model import Idle, Needs, ReadyJobs, Sandbox, Spec
from ..sandbox import choose_level
from .offers import NodeOffer, OfferedGpu


def idle_obstacle(idle: Idle, offer: NodeOffer, now: float) -> str:
    """Return why an idle job cannot start on the node, or "". Unknown activity is no obstacle: the node checks it again."""
    owner = offer.owner
    if owner.word:
        return owner.word
    reason = hours_obstacle(idle, now)
    if reason != "":
        return reason
    if owner.idle is not None and owner.idle < idle.after:
        return f"a user was active {duration(owner.idle)} ago, needs {duration(idle.after)} of inactivity"
    if owner.battery and not idle.battery:
        return "runs on battery"
    if offer.load > idle.load * offer.cpus + 1e-9:
        share = offer.load / offer.cpus if offer.cpus else offer.load
        return f"background load {share:.2f} per cpu, at most {idle.load:g}"
    return ""


def hours_obstacle(idle: Idle, now: float) -> str:
    """Return why an idle job cannot start at the controller's time of day, or "" if it can."""
    if idle.hours is None:
        return ""
    local = time.localtime(now)
    if idle.hours.holds(60 * local.tm_hour + local.tm_min):
        return ""
    return f"outside the idle hours, {_format_minute(idle.hours.begin)} to {_format_minute(idle.hours.end)}"


def _format_minute(minute: int) -> str:
    return f"{minute // 60 % 24:02d}:{minute % 60:02d}"


EPSILON = 1e-9
"""Tolerance for sums of fractional CPUs."""


SHARE_TOLERANCE = 0.05
"""The driver and a desktop use this part of a card, which must not keep out the last quarter."""


def find_candidates(needs: Needs, gpus: Iterable[OfferedGpu]) -> list[OfferedGpu]:
    """Return the cards that the job asks for, free or not."""
    return [gpu for gpu in gpus if _is_candidate(needs, gpu)]


def _is_candidate(needs: Needs, gpu: OfferedGpu) -> bool:
    return name_gpu(gpu.index) in needs.gpu_id.split(",") if needs.gpu_id else not gpu.integrated


def gpu_fits(needs: Needs, gpu: OfferedGpu) -> bool:
    """Whether the job can use the GPU. Without a memory request, a card with more than a desktop's memory in use is taken."""
    if gpu.busy or not _is_candidate(needs, gpu) or (needs.gpu_memory and (gpu.free or 0) < needs.gpu_memory):
        return False
    if gpu.free is not None and gpu.free < (needs.gpu_share - SHARE_TOLERANCE) * (gpu.memory or 0):
        return False
    if gpu.taken:
        return bool(needs.gpu_share and gpu.shared) and gpu.shared + needs.gpu_share <= 1 + EPSILON
    return bool(needs.gpu_memory) or not is_filled(gpu.memory, gpu.free, gpu.unified or gpu.integrated)


def choose_gpus(needs: Needs, gpus: Iterable[OfferedGpu]) -> tuple[int, ...] | None:
    """Return the numbers of suitable GPUs, or None if there are too few.

    Parts fill shared cards first. Then come empty cards, and of these the smallest, which leaves large ones to large jobs.
    """
    if not needs.gpus:
        return ()

    def rank(gpu: OfferedGpu) -> tuple[float, int, int, int]:
        # In gigabytes, because the driver's own use depends on the model.
        used = 0 if gpu.memory is None or gpu.free is None else (gpu.memory - gpu.free) >> 30
        return -gpu.shared, used, gpu.memory or 0, gpu.index

    fitting = sorted(rank(gpu) for gpu in gpus if gpu_fits(needs, gpu))
    return tuple(sorted(candidate[-1] for candidate in fitting[: needs.gpus])) if len(fitting) >= needs.gpus else None


def take_gpus(gpus: Iterable[OfferedGpu], chosen: Container[int], share: float) -> tuple[OfferedGpu, ...]:
    """Return the cards after a job has taken a `share` of the chosen ones, or with 0 all of each."""
    return tuple(
        replace(gpu, taken=True, shared=share and gpu.shared + share) if gpu.index in chosen else gpu for gpu in gpus
    )


def find_obstacles(spec: Spec, offer: NodeOffer, matches: bool, now: float) -> list[str]:
    """List all reasons why the job cannot start on the node, the most permanent first."""
    obstacles = []
    if offer.closed:
        obstacles.append(offer.closed)
    if not matches:
        obstacles.append(f"does not match `{spec.where}`")
    if choose_level(spec.sandbox, offer.levels) is None and (offer.levels or not offer.closed):
        obstacles.append(_describe_sandbox(spec.sandbox, offer))
    obstacles += exceeded_limits(spec.needs, offer) or _find_shortages(spec.needs, offer)
    if (
        spec.idle is not None
        and (not offer.closed or offer.owner.word)
        and (reason := idle_obstacle(spec.idle, offer, now))
    ):
        obstacles.append(reason)
    return obstacles


def is_too_small(needs: Needs, offer: NodeOffer) -> bool:
    """Whether the job exceeds the node's total resources, as far as they are known. GPUs must be known."""
    lacks_cpus = (offer.cpus > 0 or offer.slots) and needs.cpus > offer.cpus + EPSILON
    return lacks_cpus or needs.memory > (offer.memory or math.inf) or needs.gpus > count_gpus(needs, offer)


def count_gpus(needs: Needs, offer: NodeOffer) -> float:
    """Count the cards that the job asks for. A broken driver hides how many there are."""
    return math.inf if any(gpu.index < 0 for gpu in offer.gpus) else len(find_candidates(needs, offer.gpus))


def exceeded_limits(needs: Needs, offer: NodeOffer) -> list[str]:
    """List the limits of the owner's policy that the job exceeds, together with this queue's jobs on the node."""
    policy = offer.policy
    if policy is None:
        return []
    limits = []
    if policy.cpus and needs.cpus and needs.cpus + offer.cpus_placed > policy.cpus + EPSILON:
        limits.append(
            f"{format_cpus(policy.cpus)} cpus{f' ({format_cpus(offer.cpus_placed)} in use)' if offer.cpus_placed else ''}"
        )
    if policy.memory and needs.memory and needs.memory + offer.memory_placed > policy.memory:
        limits.append(
            f"{size(policy.memory)} of memory{f' ({size(offer.memory_placed)} in use)' if offer.memory_placed else ''}"
        )
    if policy.wall and needs.wall and needs.wall > policy.wall:
        limits.append(f"{duration(policy.wall)} per job")
    return [f"its owner allows only {' and '.join(limits)}"] if limits else []


def without_own_jobs(offer: NodeOffer) -> NodeOffer:
    return replace(
        offer,
        cpus_placed=0.0,
        memory_placed=0,
        memory_free=None if offer.memory_free is None else offer.memory_free + offer.memory_placed,
        gpus=tuple(replace(gpu, taken=False, shared=0.0) for gpu in offer.gpus),
        jobs=0,
        job_slots=offer.job_slots + offer.jobs,
    )


def after_reserving(offer: NodeOffer, needs: Needs) -> NodeOffer:
    """Return the offer that remains after reserving `needs`."""
    gpus = [gpu.index for gpu in offer.gpus if gpu_fits(needs, gpu)] if needs.gpus else []
    kept = choose_gpus(needs, offer.gpus) or gpus
    return replace(
        offer,
        cpus_placed=offer.cpus_placed + needs.cpus,
        memory_free=None if offer.memory_free is None else offer.memory_free - needs.memory,
        disk_free=None if offer.disk_free is None else offer.disk_free - needs.disk,
        gpus=take_gpus(offer.gpus, kept, needs.gpu_share),
    )


def _find_shortages(needs: Needs, offer: NodeOffer) -> list[str]:
    shortages = []
    if offer.cpus and needs.cpus and needs.cpus > offer.cpus_open + EPSILON:
        shortages.append(_describe_cpus(needs.cpus, offer))
    if needs.memory and (offer.memory_free is None or needs.memory > offer.memory_free):
        if offer.memory_free is not None:
            shortages.append(_describe_memory(needs.memory, offer))
        elif not offer.closed:
            shortages.append("free memory unknown")
    if needs.gpus and choose_gpus(needs, offer.gpus) is None and (offer.gpus or not offer.closed):
        shortages.append(_describe_gpus(needs, offer))
    if needs.disk and (offer.disk_free is None or needs.disk > offer.disk_free):
        if offer.disk_free is not None:
            shortages.append(f"needs {size(needs.disk)} of disk, {size(max(0, offer.disk_free))} free")
        elif not offer.closed:
            shortages.append("free disk space unknown")
    if not offer.job_slots and not offer.closed:
        shortages.append(f"has {offer.jobs} jobs, the maximum")
    return shortages


def format_users(reserved: Iterable[Reservation]) -> str:
    return ", ".join(sorted({reservation.user for reservation in reserved}))


def _describe_cpus(requested: float, offer: NodeOffer) -> str:
    of = "slots" if offer.slots else "total"
    parts = [f"{format_cpus(offer.cpus)} {of}", f"{format_cpus(offer.cpus_placed)} placed"]
    if offer.cpus_reserved:
        by = format_users(reservation for reservation in offer.reserved if reservation.cpus)
        parts.append(f"{format_cpus(offer.cpus_reserved)} reserved by {by}")
    if not offer.slots:
        parts.append(f"background load {offer.load:.1f}")
    if requested > offer.cpus + EPSILON:
        return f"needs {format_cpus(requested)} cpus, has {format_cpus(offer.cpus)}"
    return f"needs {format_cpus(requested)} cpus, {format_cpus(max(0.0, offer.cpus_free))} free: {', '.join(parts)}"


def _describe_memory(requested: int, offer: NodeOffer) -> str:
    if offer.memory is not None and requested > offer.memory:
        return f"needs {size(requested)} of memory, has {size(offer.memory)}"
    free = offer.memory_free or 0
    total = offer.memory or 0
    parts = [f"{size(total)} total", f"{size(offer.memory_placed)} placed"]
    others = sum(reservation.memory for reservation in offer.reserved)
    if others:
        parts.append(
            f"{size(others)} reserved by {format_users(reservation for reservation in offer.reserved if reservation.memory)}"
        )
    parts.append(f"{size(max(0, total - free - offer.memory_placed - others))} used by other programs")
    return f"needs {size(requested)} of memory, {size(max(0, free))} free: {', '.join(parts)}"


def format_gpus(needs: Needs) -> str:
    """Return `2 GPUs`, `0.25 of a GPU` or `1 GPU (card 3)`."""
    wanted = f"{needs.gpu_share:g} of a GPU" if needs.gpu_share else f"{needs.gpus} GPU{'s' if needs.gpus > 1 else ''}"
    return f"{wanted} (card {needs.gpu_id})" if needs.gpu_id else wanted


def _describe_gpus(needs: Needs, offer: NodeOffer) -> str:
    wanted = format_gpus(needs) + (f" with {size(needs.gpu_memory)} free" if needs.gpu_memory else "")
    cards = find_candidates(needs, offer.gpus)
    problems = [gpu.problem for gpu in offer.gpus if gpu.problem]
    if not cards and not problems:
        if offer.gpus and not needs.gpu_id:
            return (
                f"needs {wanted}, has only an integrated one: ask for it with --gpu-id {name_gpu(offer.gpus[0].index)}"
            )
        return f"needs {wanted}, has {'no such card' if offer.gpus else 'none'}"
    states = Counter(
        "free"
        if gpu_fits(needs, gpu)
        else "broken"
        if gpu.problem
        else "placed"
        if gpu.taken
        else "busy"
        if gpu.busy
        else "with too little memory"
        for gpu in cards
    )
    parts = [
        f"{states[what]} {what}" for what in ("placed", "busy", "with too little memory", "broken") if states[what]
    ]
    text = f"needs {wanted}, {states['free']} free: {', '.join([f'{len(cards)} total', *parts])}"
    users = ", ".join(dict.fromkeys(user for gpu in cards if gpu.busy for user in gpu.users))
    return "; ".join([text, *[f"in use by {users}"] * bool(users), *problems[:1]])


def _describe_sandbox(sandbox: Sandbox, offer: NodeOffer) -> str:
    has = ", ".join(level.word for level in sorted(offer.levels)) or "none"
    if sandbox.image:
        return f"cannot run containers; available: {has}"
    span = sandbox.least.word if sandbox.least == sandbox.most else f"{sandbox.least.word} to {sandbox.most.word}"
    return f"needs sandbox {span}; available: {has}"


def format_cpus(value: float) -> str:
    """Format a CPU count without trailing zeros: `8`, `3.5`, `0.25`."""
    return f"{value:.2f}".rstrip("0").rstrip(".")


MIN_WEIGHT = 0.1
"""So that jobs without CPUs also take turns."""
GPU_WEIGHT = 4.0


def job_weight(needs: Needs) -> float:
    """Return how much a job adds to its user's usage, in CPUs."""
    return max(MIN_WEIGHT, needs.cpus) + GPU_WEIGHT * needs.gpu_amount


class LicenceUnits(NamedTuple):
    """The total and used units of one licence."""

    total: int
    used: int = 0


Licences = Mapping[str, LicenceUnits]


def array_allowance(submission: ReadyJobs) -> int:
    """Return how many more jobs of a submission may start; -1 for no limit."""
    return max(0, submission.spec.at_once - submission.running) if submission.spec.at_once else -1


def limit_obstacle(submission: ReadyJobs, licences: Licences) -> str:
    """Return the array or licence limit that blocks the submission, or "" if there is none."""
    if not array_allowance(submission):
        return f"array limit reached: {submission.running} of {submission.spec.at_once} running"
    for name, needs in submission.spec.licences.items():
        if name not in licences:
            return f"licence {name}: not in the settings"
        total, used = licences[name]
        if needs > total:
            return f"licence {name}: needs {needs}, {total} configured"
        if needs > total - used:
            return f"licence {name}: {used} of {total} in use{f', needs {needs}' if used < total else ''}"
    return ""


class LicencePool:
    """The free licence units during one round."""

    def __init__(self, licences: Licences = NOTHING) -> None:
        self._total = {name: units.total for name, units in licences.items()}
        self._left = {name: units.total - units.used for name, units in licences.items()}

    def suffice(self, requested: Mapping[str, int]) -> bool:
        return all(self._left.get(name, 0) >= needs for name, needs in requested.items())

    def take(self, requested: Mapping[str, int]) -> None:
        """Allocate units to a job, or reserve them for one. Requests that exceed the total are ignored."""
        if all(self._total.get(name, 0) >= needs for name, needs in requested.items()):
            for name, needs in requested.items():
                self._left[name] -= needs
