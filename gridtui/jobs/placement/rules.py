"""The rules for whether one job may start on one node: resources, sandbox, idle conditions, array limits and licences.

An *offer* says what a node has free. An *obstacle* is a text that says why a job cannot start. An *idle job* may only
run while nobody uses the node. A *card* is a GPU; a job takes whole cards, or a share of one. `index.py` applies the
same rules to many nodes at once.

In an offer, what is *placed* is held by the jobs of this queue, and what is *reserved* by those of other queues.
`closed` is the reason why the node accepts no jobs, if any. `slots` says that the inventory sets its number of CPUs. A
card is `taken` if a job of this queue has it, and `busy` if anyone else has, or if it is broken. Its `shared` is the
sum of the shares that our jobs hold, and is 0 if one job has all of it. `free` is its free memory.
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

EPSILON = 1e-9
"""Tolerance for sums of fractional CPUs."""
SHARE_TOLERANCE = 0.05
"""The part of a card's memory that the driver and a desktop may use. Four quarters must still fit on such a card."""


def idle_obstacle(idle: Idle, offer: NodeOffer, now: float) -> str:
    """Return why an idle job cannot start on the node, or "" if it can.

    It is no obstacle if the activity of users is unknown, because the node checks it again.
    """
    owner = offer.owner
    if owner.word:  # the owner's reason for refusing idle jobs
        return owner.word
    reason = hours_obstacle(idle, now)
    if reason:
        return reason
    # `owner.idle` is the seconds since a user was last active, and `idle.after` is how many the job requires.
    if owner.idle is not None and owner.idle < idle.after:
        return f"a user was active {duration(owner.idle)} ago, needs {duration(idle.after)} of inactivity"
    if owner.battery and not idle.battery:  # the node is on battery, and the job does not allow that
        return "runs on battery"
    if offer.load > idle.load * offer.cpus + EPSILON:  # `idle.load` is the highest allowed load per CPU
        load_per_cpu = offer.load / offer.cpus if offer.cpus else offer.load
        return f"background load {load_per_cpu:.2f} per cpu, at most {idle.load:g}"
    return ""


def hours_obstacle(idle: Idle, now: float) -> str:
    """Return why an idle job cannot start at the controller's time of day, or "" if it can."""
    if idle.hours is None:
        return ""
    local = time.localtime(now)
    minute_of_day = 60 * local.tm_hour + local.tm_min
    if idle.hours.holds(minute_of_day):
        return ""
    return f"outside the idle hours, {_format_minute(idle.hours.begin)} to {_format_minute(idle.hours.end)}"


def _format_minute(minute_of_day: int) -> str:
    """Format the minutes since midnight as a time of day: 90 becomes `01:30`."""
    hour, minute = divmod(minute_of_day, 60)
    return f"{hour % 24:02d}:{minute:02d}"


def find_candidates(needs: Needs, gpus: Iterable[OfferedGpu]) -> list[OfferedGpu]:
    """Return the cards that the job asks for, free or not."""
    return [gpu for gpu in gpus if _is_candidate(needs, gpu)]


def _is_candidate(needs: Needs, gpu: OfferedGpu) -> bool:
    """Whether the job asks for this card. An integrated card is only for jobs that name it."""
    if needs.gpu_id:
        return name_gpu(gpu.index) in needs.gpu_id.split(",")
    return not gpu.integrated


def gpu_fits(needs: Needs, gpu: OfferedGpu) -> bool:
    """Whether the job can use the GPU now."""
    if gpu.busy or not _is_candidate(needs, gpu):
        return False

    # A job that names an amount of memory gets no card whose free memory is unknown.
    if needs.gpu_memory and (gpu.free or 0) < needs.gpu_memory:
        return False
    # A job that asks for a share, such as half a card, needs that part of the memory, if the card reports its memory.
    if needs.gpu_share and gpu.free is not None:
        memory_for_share = (needs.gpu_share - SHARE_TOLERANCE) * (gpu.memory or 0)
        if gpu.free < memory_for_share:
            return False

    if gpu.taken:
        taken_share = gpu.shared  # the sum of the shares of the card's jobs; 0 if one job has the whole card
        all_jobs_share = bool(needs.gpu_share and taken_share)
        return all_jobs_share and taken_share + needs.gpu_share <= 1 + EPSILON
    if needs.gpu_memory:
        return True  # the requested memory is free, as checked above
    # Without a memory request, a card counts as occupied if more memory is in use than a desktop needs.
    uses_main_memory = gpu.unified or gpu.integrated
    return not is_filled(gpu.memory, gpu.free, is_shared=uses_main_memory)


def choose_gpus(needs: Needs, gpus: Iterable[OfferedGpu]) -> tuple[int, ...] | None:
    """Return the numbers of the GPUs that the job should get, or None if too few are suitable."""
    if not needs.gpus:
        return ()
    fitting = [gpu for gpu in gpus if gpu_fits(needs, gpu)]
    if len(fitting) < needs.gpus:
        return None
    fitting.sort(key=_rank_gpu)
    return tuple(sorted(gpu.index for gpu in fitting[: needs.gpus]))


def _rank_gpu(gpu: OfferedGpu) -> tuple[float, int, int, int]:
    """Sort cards by preference: shared ones first, then empty ones, and of these the smallest.

    This fills shared cards with further shares, and leaves large cards to large jobs.
    """
    used_gigabytes = 0  # no finer unit, because the driver's own use depends on the model
    if gpu.memory is not None and gpu.free is not None:
        used_gigabytes = (gpu.memory - gpu.free) // 2**30
    return -gpu.shared, used_gigabytes, gpu.memory or 0, gpu.index


def take_gpus(gpus: Iterable[OfferedGpu], chosen: Container[int], share: float) -> tuple[OfferedGpu, ...]:
    """Return all cards as they are after a job has taken a `share` of the chosen ones. 0 stands for whole cards."""
    cards = []
    for gpu in gpus:
        if gpu.index in chosen:
            shared = gpu.shared + share if share else 0.0
            cards.append(replace(gpu, taken=True, shared=shared))
        else:
            cards.append(gpu)
    return tuple(cards)


def find_obstacles(spec: Spec, offer: NodeOffer, matches: bool, now: float) -> list[str]:
    """List all reasons why the job cannot start on the node, the most permanent first.

    `matches` says whether the job's selection of nodes, `spec.where`, includes this node.
    """
    obstacles = []
    if offer.closed:
        obstacles.append(offer.closed)
    if not matches:
        obstacles.append(f"does not match `{spec.where}`")
    # `levels` are the kinds of sandbox that the node supports. A closed node may not have been asked for them.
    are_sandboxes_known = offer.levels or not offer.closed
    if are_sandboxes_known and choose_level(spec.sandbox, offer.levels) is None:
        obstacles.append(_describe_sandbox(spec.sandbox, offer))
    # The owner's limits reduce what is free, so a shortage is reported only if no limit explains it.
    exceeded = exceeded_limits(spec.needs, offer)
    if exceeded:
        obstacles += exceeded
    else:
        obstacles += _find_shortages(spec.needs, offer)
    # For a closed node, the only idle condition worth reporting is its owner's refusal.
    if spec.idle is not None and (not offer.closed or offer.owner.word):
        reason = idle_obstacle(spec.idle, offer, now)
        if reason:
            obstacles.append(reason)
    return obstacles


def is_too_small(needs: Needs, offer: NodeOffer) -> bool:
    """Whether the job exceeds the node's total resources.

    Unknown CPUs and memory count as enough. But a node whose GPUs are not known yet counts as having none.
    """
    are_cpus_known = offer.cpus > 0 or offer.slots  # 0 means unknown, unless the inventory has set it
    if are_cpus_known and needs.cpus > offer.cpus + EPSILON:
        return True
    if offer.memory and needs.memory > offer.memory:
        return True
    return needs.gpus > count_gpus(needs, offer)


def count_gpus(needs: Needs, offer: NodeOffer) -> float:
    """Count the node's cards that the job asks for. The result is infinite if a broken driver hides the number."""
    has_broken_driver = any(gpu.index < 0 for gpu in offer.gpus)
    if has_broken_driver:
        return math.inf
    return len(find_candidates(needs, offer.gpus))


def exceeded_limits(needs: Needs, offer: NodeOffer) -> list[str]:
    """Return one obstacle that names the owner's limits which the job exceeds, or an empty list.

    This queue's jobs on the node count towards the limits.
    """
    policy = offer.policy
    if policy is None:
        return []
    limits = []
    if policy.cpus and needs.cpus and needs.cpus + offer.cpus_placed > policy.cpus + EPSILON:
        in_use = f" ({format_cpus(offer.cpus_placed)} in use)" if offer.cpus_placed else ""
        limits.append(f"{format_cpus(policy.cpus)} cpus{in_use}")
    if policy.memory and needs.memory and needs.memory + offer.memory_placed > policy.memory:
        in_use = f" ({size(offer.memory_placed)} in use)" if offer.memory_placed else ""
        limits.append(f"{size(policy.memory)} of memory{in_use}")
    if policy.wall and needs.wall and needs.wall > policy.wall:
        limits.append(f"{duration(policy.wall)} per job")
    if not limits:
        return []
    return ["its owner allows only " + " and ".join(limits)]


def without_own_jobs(offer: NodeOffer) -> NodeOffer:
    """Return the offer as it will be when this queue's jobs on the node have ended."""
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
    reserved_gpus = choose_gpus(needs, offer.gpus)
    if reserved_gpus is None:  # too few are free, so reserve all that are
        reserved_gpus = tuple(gpu.index for gpu in offer.gpus if gpu_fits(needs, gpu))
    return replace(
        offer,
        cpus_placed=offer.cpus_placed + needs.cpus,
        memory_free=None if offer.memory_free is None else offer.memory_free - needs.memory,
        disk_free=None if offer.disk_free is None else offer.disk_free - needs.disk,
        gpus=take_gpus(offer.gpus, reserved_gpus, needs.gpu_share),
    )


def _find_shortages(needs: Needs, offer: NodeOffer) -> list[str]:
    """Describe each resource of which the node has too little free.

    An unknown amount is not reported for a closed node, which has a better reason already.
    """
    shortages = []
    # `cpus_open` is what a job may take: the free CPUs, with a little background load tolerated.
    if offer.cpus and needs.cpus and needs.cpus > offer.cpus_open + EPSILON:
        shortages.append(_describe_cpus(needs.cpus, offer))

    if needs.memory:
        if offer.memory_free is None and not offer.closed:
            shortages.append("free memory unknown")
        if offer.memory_free is not None and needs.memory > offer.memory_free:
            shortages.append(_describe_memory(needs.memory, offer))

    are_gpus_known = offer.gpus or not offer.closed
    if needs.gpus and choose_gpus(needs, offer.gpus) is None and are_gpus_known:
        shortages.append(_describe_gpus(needs, offer))

    if needs.disk:
        if offer.disk_free is None and not offer.closed:
            shortages.append("free disk space unknown")
        if offer.disk_free is not None and needs.disk > offer.disk_free:
            shortages.append(f"needs {size(needs.disk)} of disk, {size(max(0, offer.disk_free))} free")

    if not offer.job_slots and not offer.closed:  # `job_slots` is how many more jobs the node accepts
        shortages.append(f"has {offer.jobs} jobs, the maximum")
    return shortages


def format_users(reserved: Iterable[Reservation]) -> str:
    """Return the users who hold these reservations, such as `ada, bob`."""
    users = {reservation.user for reservation in reserved}
    return ", ".join(sorted(users))


def _describe_cpus(requested: float, offer: NodeOffer) -> str:
    """Say that the node has too few free CPUs, and what uses the others."""
    wanted = format_cpus(requested)
    total = format_cpus(offer.cpus)
    if requested > offer.cpus + EPSILON:
        return f"needs {wanted} cpus, has {total}"

    parts = [f"{total} slots" if offer.slots else f"{total} total", f"{format_cpus(offer.cpus_placed)} placed"]
    if offer.cpus_reserved:
        users = format_users(reservation for reservation in offer.reserved if reservation.cpus)
        parts.append(f"{format_cpus(offer.cpus_reserved)} reserved by {users}")
    if not offer.slots:
        parts.append(f"background load {offer.load:.1f}")
    free = format_cpus(max(0.0, offer.cpus_free))
    return f"needs {wanted} cpus, {free} free: " + ", ".join(parts)


def _describe_memory(requested: int, offer: NodeOffer) -> str:
    """Say that the node has too little free memory, and what uses the rest."""
    if offer.memory is not None and requested > offer.memory:
        return f"needs {size(requested)} of memory, has {size(offer.memory)}"

    free = offer.memory_free or 0
    total = offer.memory or 0
    parts = [f"{size(total)} total", f"{size(offer.memory_placed)} placed"]
    reserved = sum(reservation.memory for reservation in offer.reserved)
    if reserved:
        users = format_users(reservation for reservation in offer.reserved if reservation.memory)
        parts.append(f"{size(reserved)} reserved by {users}")
    used_by_programs = max(0, total - free - offer.memory_placed - reserved)
    parts.append(f"{size(used_by_programs)} used by other programs")
    shown_free = size(max(0, free))
    return f"needs {size(requested)} of memory, {shown_free} free: " + ", ".join(parts)


def format_gpus(needs: Needs) -> str:
    """Describe the GPUs that a job asks for: `2 GPUs`, `0.25 of a GPU` or `1 GPU (card 3)`."""
    if needs.gpu_share:
        wanted = f"{needs.gpu_share:g} of a GPU"
    elif needs.gpus > 1:
        wanted = f"{needs.gpus} GPUs"
    else:
        wanted = f"{needs.gpus} GPU"
    return f"{wanted} (card {needs.gpu_id})" if needs.gpu_id else wanted


def _describe_gpus(needs: Needs, offer: NodeOffer) -> str:
    """Say why the node's GPUs are not enough: `needs 2 GPUs, 1 free: 4 total, 3 busy; in use by ada`."""
    wanted = format_gpus(needs)
    if needs.gpu_memory:
        wanted += f" with {size(needs.gpu_memory)} free"
    cards = find_candidates(needs, offer.gpus)
    problems = [gpu.problem for gpu in offer.gpus if gpu.problem]
    if not cards and not problems:
        if not offer.gpus:
            return f"needs {wanted}, has none"
        if needs.gpu_id:
            return f"needs {wanted}, has no such card"
        # The job has named no card, and so asks for all but integrated ones. Therefore the node has only those.
        integrated = name_gpu(offer.gpus[0].index)
        return f"needs {wanted}, has only an integrated one: ask for it with --gpu-id {integrated}"

    states = Counter(_describe_gpu_state(needs, gpu) for gpu in cards)
    unusable_states = ("placed", "busy", "with too little memory", "broken")
    counts = [f"{len(cards)} total"]
    counts += [f"{states[state]} {state}" for state in unusable_states if states[state]]
    text = f"needs {wanted}, {states['free']} free: " + ", ".join(counts)

    users = _format_gpu_users(cards)
    if users:
        text += f"; in use by {users}"
    if problems:
        text += f"; {problems[0]}"
    return text


def _describe_gpu_state(needs: Needs, gpu: OfferedGpu) -> str:
    """Return the words under which `_describe_gpus` counts a card: "free", or why the job cannot use it."""
    if gpu_fits(needs, gpu):
        return "free"
    if gpu.problem:
        return "broken"
    if gpu.taken:
        return "placed"
    if gpu.busy:
        return "busy"
    return "with too little memory"


def _format_gpu_users(gpus: Iterable[OfferedGpu]) -> str:
    """Return the users of the busy cards, each once, such as `ada, bob`."""
    users: list[str] = []
    for gpu in gpus:
        if gpu.busy:
            users += gpu.users
    return ", ".join(dict.fromkeys(users))


def _describe_sandbox(sandbox: Sandbox, offer: NodeOffer) -> str:
    """Say that the node has none of the sandbox levels that the job accepts."""
    available = ", ".join(level.word for level in sorted(offer.levels)) or "none"
    if sandbox.image:
        return f"cannot run containers without podman, or Docker and the group docker; available: {available}"
    # The job accepts the levels from `least` to `most`. A level's `word` is its name, such as `plain`.
    accepted = sandbox.least.word
    if sandbox.most != sandbox.least:
        accepted += f" to {sandbox.most.word}"
    return f"needs sandbox {accepted}; available: {available}"


def format_cpus(value: float) -> str:
    """Format a CPU count without trailing zeros: `8`, `3.5`, `0.25`."""
    return f"{value:.2f}".rstrip("0").rstrip(".")


MIN_WEIGHT = 0.1
"""The CPUs that a job counts as at least, so that jobs without CPUs also take turns."""
GPU_WEIGHT = 4.0
"""The CPUs that one GPU counts as."""


def job_weight(needs: Needs) -> float:
    """Return how much a job adds to its user's usage, in CPUs."""
    return max(MIN_WEIGHT, needs.cpus) + GPU_WEIGHT * needs.gpu_amount


class LicenceUnits(NamedTuple):
    """The total and used units of one licence."""

    total: int
    used: int = 0


Licences = Mapping[str, LicenceUnits]


def array_allowance(submission: ReadyJobs) -> int:
    """Return how many more jobs of an array may start under `at_once`, its limit on running jobs; -1 for no limit."""
    if not submission.spec.at_once:
        return -1
    return max(0, submission.spec.at_once - submission.running)


def limit_obstacle(submission: ReadyJobs, licences: Licences) -> str:
    """Return the array or licence limit that blocks the submission, or "" if there is none."""
    if array_allowance(submission) == 0:
        return f"array limit reached: {submission.running} of {submission.spec.at_once} running"
    for name, wanted_units in submission.spec.licences.items():
        if name not in licences:
            return f"licence {name}: not in the settings"
        total, used = licences[name]
        if wanted_units > total:
            return f"licence {name}: needs {wanted_units}, {total} configured"
        if wanted_units > total - used:
            in_use = f"licence {name}: {used} of {total} in use"
            return f"{in_use}, needs {wanted_units}" if used < total else in_use
    return ""


class LicencePool:
    """The free licence units during one round."""

    def __init__(self, licences: Licences = NOTHING) -> None:
        self._total = {name: units.total for name, units in licences.items()}
        self._left = {name: units.total - units.used for name, units in licences.items()}

    def suffice(self, requested: Mapping[str, int]) -> bool:
        """Whether enough units of each requested licence are free."""
        return all(self._left.get(name, 0) >= count for name, count in requested.items())

    def take(self, requested: Mapping[str, int]) -> None:
        """Allocate units to a job, or reserve them for one. Requests that exceed the total are ignored."""
        if all(self._total.get(name, 0) >= count for name, count in requested.items()):
            for name, count in requested.items():
                self._left[name] -= count
