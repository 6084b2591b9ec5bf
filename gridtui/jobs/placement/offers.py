"""Compute a node's *offer*: the resources that it has free for jobs.

A *sample* is the latest measurement of a node, and its *capabilities* are what the engine knows about it. A *share* is
the `Allocation` of one job of this queue. The *background load* is the load that no job causes.

Each job must count once. A newly placed job is reserved but not yet measured. A running job is both. Therefore:

    used memory = max(reserved, measured + reserved but not yet visible)
    used CPUs   = reserved + max(0, load - load caused by jobs)

Jobs of other queues count in the same way. What they hold on a node is a `Reservation`. One that is made *ahead* is for
jobs that still wait. The *policy* has the limits that the node's owner has set for jobs; a limit of 0 means none.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from ..._base.compat import renamed_keywords, renamed_members
from ...model import Layer, MuteKind, Node, Sample, Status, duration
from ...model.engines import SSH_ENGINE
from ...monitor.health import describe_mute
from ...monitor.mutes import REBOOT_LEAD
from ...monitor.network import Machine, split_interfaces
from ...monitor.probes.gpus import Gpu
from ..engines.protocol import NodeCapabilities, OwnerPolicy, Reservation
from ..model import Closure, JobLimits, Needs, SandboxLevel

LOAD_TIME_CONSTANT = 60.0
"""Seconds; from kernel/sched/loadavg.c."""
_TRACE_LENGTH = 256
"""Changes to retain, because the load is needed for the time of a sample that is a few seconds old."""


def visible_fraction(age: float) -> float:
    """Return the fraction of a task that the one-minute load average shows after `age` seconds."""
    return 1.0 - math.exp(-age / LOAD_TIME_CONSTANT) if age > 0 else 0.0


class LoadTrace:
    """Estimates the share of jobs in a node's load average, by applying the kernel's formula to their reserved CPUs.

    A new job does not show in the average yet, and an ended job shows for minutes.
    """

    __slots__ = ("_cpus", "_loads", "_times")

    def __init__(self) -> None:
        # One entry in each list per change: its time, the reserved CPUs from then on, and the load at that time.
        self._times: list[float] = []
        self._cpus: list[float] = []
        self._loads: list[float] = []

    def record(self, cpus: float, now: float) -> None:
        """Record the reserved CPUs from `now` on. If the clock was set back, no time has passed."""
        if not self._times:
            self._append(now, cpus, 0.0)
            return
        now = max(now, self._times[-1])
        if cpus == self._cpus[-1]:
            return  # only changes are stored
        if now == self._times[-1]:  # a second change at the same time replaces the first
            self._cpus[-1] = cpus
            return
        self._append(now, cpus, self.load(now))
        if len(self._times) >= 2 * _TRACE_LENGTH:  # drop the older half
            for history in (self._times, self._cpus, self._loads):
                del history[:_TRACE_LENGTH]

    def follow_clock(self, now: float) -> None:
        """If the clock was set back by more than `MAX_SAMPLE_AGE`, move the history back so that it ends at `now`."""
        if self._times and self._times[-1] > now + MAX_SAMPLE_AGE:
            shift = self._times[-1] - now
            self._times = [time - shift for time in self._times]

    def load(self, when: float) -> float:
        """Return the jobs' share of the load average at that time."""
        last_change = bisect_right(self._times, when) - 1
        if last_change < 0:  # `when` is before the oldest entry
            return self._loads[0] if self._times else 0.0
        # Since that change, the load has been approaching the reserved CPUs exponentially.
        cpus = self._cpus[last_change]
        decay = math.exp((self._times[last_change] - when) / LOAD_TIME_CONSTANT)
        return cpus + (self._loads[last_change] - cpus) * decay

    def _append(self, time: float, cpus: float, load: float) -> None:
        self._times.append(time)
        self._cpus.append(cpus)
        self._loads.append(load)


MAX_SAMPLE_AGE = 60.0
"""Seconds after which a sample is too old, or three of the node's intervals if that is longer."""
_PENDING = {
    Closure.UNCHECKED: "not checked yet",
    Closure.CPUS_UNKNOWN: "CPU count not known yet",
    Closure.NOT_CONTACTED: "capabilities not known yet",
}
"""Why a node accepts no jobs during its first check."""
PENDING_REASONS = tuple(_PENDING.values())
"""A released name. Use `NodeOffer.is_pending`."""
MAX_JOBS_PER_CPU = 8
"""Limits the number of small jobs on a node, because each job has a supervising shell."""
_MIN_JOB_SLOTS = 16
"""Even the smallest node accepts this many jobs."""


@dataclass(frozen=True, slots=True)
class Allocation:
    """The resources that one attempt holds on its node."""

    needs: Needs
    gpus: tuple[int, ...] = ()
    since: float = 0.0
    """When the attempt was placed."""
    memory: int | None = None
    """Last measured use in bytes, if known."""
    queue: str = ""


@dataclass(frozen=True, slots=True)
class OfferedGpu:
    """One GPU. Memory is in bytes; None if unknown."""

    index: int
    memory: int | None = None
    free: int | None = None
    busy: bool = False
    """Used by another program, or reserved by another queue."""
    taken: bool = False
    """Assigned to a job of this queue."""
    shared: float = 0.0
    """The sum of the parts that jobs of this queue hold; 0 unless the card is shared."""
    integrated: bool = False
    """Only for jobs that name it."""
    problem: str = ""
    """Why the card is broken. It is then also `busy`."""
    users: tuple[str, ...] = ()
    """The users of the card's processes that are not jobs."""
    unified: bool = False
    """Whether `memory` and `free` are those of the main memory."""


@dataclass(frozen=True, slots=True)
class OwnerActivity:
    """User activity on a node, which decides whether idle jobs may run."""

    idle: float | None = None
    """Seconds since the last activity of any user; infinite without logins; None if unknown."""
    battery: bool = False
    word: str = ""
    """The owner's reason for refusing idle jobs, if any."""


@dataclass(frozen=True, slots=True)
class NetworkPlace:
    """Where a node is on the network; see `distances.py`. Zero means unknown."""

    rate: float = 0.0
    """Bytes per second for inputs."""
    rtt: float = 0.0
    """Seconds of a round trip from the controller."""
    subnet: str = ""
    latency: Mapping[str, float] = field(default_factory=dict, hash=False)
    """Measured seconds of a round trip to other nodes, by name."""
    blocked: frozenset[str] = frozenset()
    """The nodes that this one cannot reach."""


@renamed_members(room="job_slots")
@renamed_keywords(room="job_slots")
@dataclass(frozen=True, slots=True)
class NodeOffer:
    """One node's resources and availability."""

    node: str
    closed: str = ""
    """Why the node accepts no jobs; empty if it does."""
    shunned: bool = False
    """Jobs failed there recently, so the node is a last resort."""
    cpus: float = 0.0
    """The total, or `gridtui_slots` if set."""
    cpus_placed: float = 0.0
    """Held by the jobs of this queue."""
    load: float = 0.0
    """The one-minute load average without the jobs of any queue. Ignored if slots are set."""
    slots: bool = False
    """Whether `cpus` comes from `gridtui_slots`."""
    reserved: tuple[Reservation, ...] = ()
    """Reservations of other queues."""
    memory: int | None = None
    memory_placed: int = 0
    memory_free: int | None = None
    """Bytes available for more jobs; None if unknown."""
    disk_free: int | None = None
    """Bytes available for job directories."""
    gpus: tuple[OfferedGpu, ...] = ()
    levels: frozenset[SandboxLevel] = frozenset()
    owner: OwnerActivity = OwnerActivity()
    holds: frozenset[str] = frozenset()
    """Digests of the cached inputs."""
    jobs: int = 0
    """Jobs of this queue on the node."""
    job_slots: int = 16
    """How many more jobs the node accepts."""
    degraded: str = ""
    """Why jobs get a weaker sandbox than the node has installed, if they do."""
    engine: str = SSH_ENGINE
    owned_by: str = ""
    """See `Node.owner`."""
    policy: OwnerPolicy | None = None
    limits: JobLimits | None = None
    network: NetworkPlace = NetworkPlace()
    closure: Closure | None = field(default=None, kw_only=True)
    """The kind of `closed`; None if the node accepts jobs."""

    @property
    def is_pending(self) -> bool:
        """Whether the node is closed only because its first check is not complete."""
        return self.closure in _PENDING

    @property
    def cpus_reserved(self) -> float:
        """CPUs reserved by other queues."""
        return sum(reservation.cpus for reservation in self.reserved)

    @property
    def cpus_free(self) -> float:
        """Free CPUs, for display. May be negative."""
        load = 0.0 if self.slots else self.load
        return self._limit(self.cpus - self.cpus_placed - self.cpus_reserved - load)

    @property
    def cpus_open(self) -> float:
        """CPUs that a job may take. A little background load is tolerated, but reservations never exceed the total."""
        unreserved = self.cpus - self.cpus_placed - self.cpus_reserved
        if self.slots:  # with `gridtui_slots`, the load does not count
            return self._limit(unreserved)
        left_by_load = unreserved - self.load + tolerated_load(self.cpus)
        return self._limit(min(unreserved, left_by_load))

    def _limit(self, cpus: float) -> float:
        """Reduce free CPUs to what the owner's policy still allows."""
        if self.policy and self.policy.cpus:
            return min(cpus, self.policy.cpus - self.cpus_placed)
        return cpus

    @property
    def cpus_most(self) -> float:
        """CPUs that a job may take once this queue's jobs there have ended."""
        return self.cpus_open + self.cpus_placed


def other_reservations(capabilities: NodeCapabilities | None, shares: Iterable[Allocation]) -> tuple[Reservation, ...]:
    """Return what other queues have reserved on the node.

    In read-only mode, `capabilities` also has this queue's reservations, because the engine does not know our queue's
    id. They are recognised by the id in our own `shares`, and left out.
    """
    if capabilities is None or not capabilities.reserved:
        return ()
    own_queues = {share.queue for share in shares}
    return tuple(reservation for reservation in capabilities.reserved if reservation.queue not in own_queues)


def running_cpus(reserved: Iterable[Reservation]) -> float:
    """Sum the CPUs that are reserved for running jobs."""
    return sum(reservation.cpus for reservation in reserved if not reservation.ahead)


def tolerated_load(cpus: float) -> float:
    """Return the load to ignore, so that system activity does not block a job that needs all CPUs."""
    return max(0.5, cpus / 20)


@renamed_keywords(ground="capabilities")
def build_offer(
    status: Status,
    shares: Iterable[Allocation] = (),
    *,
    capabilities: NodeCapabilities | None,
    barred: str = "",
    barred_as: Closure = Closure.OTHER,
    shunned: bool = False,
    suspect: bool = False,
    trace: LoadTrace | None = None,
    others: LoadTrace | None = None,
    machine: Machine | None = None,
    now: float,
) -> NodeOffer:
    """Build a node's offer from its status, this queue's jobs there (`shares`), and the engine's `capabilities`.

    - `barred` is a reason to accept no jobs, such as a drain or a quarantine, and `barred_as` is its kind.
    - Jobs have recently failed on a `shunned` node. A `suspect` node has returned a wrong result.
    - `trace` is the load of this queue's jobs. Without it, recently ended jobs count as background load.
    - `others` is the load of other queues' jobs. Without it, they are assumed to be long-running.
    - `machine` has what was last observed about the node's network: its transfer rate and its latencies.

    A suspect node gets only one job at a time.
    """
    placed = tuple(shares)
    sample = status.sample
    reserved = other_reservations(capabilities, placed)
    policy = capabilities.policy if capabilities is not None else None

    slots = configured_slots(status.node)
    cpus = _measured_cpus(status) if slots is None else slots
    max_jobs = 1 if suspect else max(_MIN_JOB_SLOTS, math.ceil(MAX_JOBS_PER_CPU * cpus))

    memory, memory_free = _total_and_free_memory(sample, placed, reserved)
    memory_placed = sum(share.needs.memory for share in placed)
    if policy and policy.memory and memory_free is not None:
        memory_free = min(memory_free, policy.memory - memory_placed)

    closure, closed = (barred_as, barred) if barred else _find_closure(status, cpus, capabilities, now)
    return NodeOffer(
        node=status.node.name,
        closed=closed,
        closure=closure,
        shunned=shunned or suspect,
        cpus=cpus,
        cpus_placed=sum(share.needs.cpus for share in placed),
        load=_background_load(sample, placed, reserved, trace, others),
        slots=slots is not None,
        reserved=reserved,
        memory=memory,
        memory_placed=memory_placed,
        memory_free=memory_free,
        disk_free=_free_disk(capabilities, placed),
        gpus=_offered_gpus(sample, placed, reserved),
        levels=capabilities.levels if capabilities is not None else frozenset(),
        owner=_owner_activity(sample, capabilities),
        holds=capabilities.holds if capabilities is not None else frozenset(),
        jobs=len(placed),
        job_slots=max(0, max_jobs - len(placed)),
        degraded=capabilities.degraded if capabilities is not None else "",
        owned_by=status.node.owner,
        policy=policy,
        limits=capabilities.limits if capabilities is not None else None,
        network=_locate(status, machine or Machine()),
    )


def _measured_cpus(status: Status) -> float:
    """Return the node's number of CPUs, or 0 if it is not known yet."""
    return float(status.facts.cpus) if status.facts is not None else 0.0


def _free_disk(capabilities: NodeCapabilities | None, shares: Iterable[Allocation]) -> int | None:
    """Return the bytes that are free for the directories of more jobs, or None if that is unknown."""
    if capabilities is None or capabilities.disk is None:
        return None
    # A job writes until it ends, so its whole request stays reserved.
    return capabilities.disk - sum(share.needs.disk for share in shares)


def _locate(status: Status, machine: Machine) -> NetworkPlace:
    """Return where the node is on the network. Its first interface decides the subnet."""
    # `split_interfaces` parses lines such as `eth0 52:54:00:12:34:56 192.0.2.4/24`, and skips the invalid ones.
    interfaces = split_interfaces(status.facts.interfaces[:1]) if status.facts else ()
    # Both are bytes per second: the observed rate, and the limit that the inventory sets.
    known_rates = [rate for rate in (machine.rate, status.node.bwlimit) if rate]
    fastest_round_trip = status.trips.min
    return NetworkPlace(
        rate=min(known_rates, default=0.0),
        rtt=fastest_round_trip or 0.0,
        subnet=str(interfaces[0].address.network) if interfaces else "",
        latency=machine.latency,
        # `machine.blocked` has the nodes to which a connection has failed. `cannot_reach` ignores old failures.
        blocked=frozenset(filter(machine.cannot_reach, machine.blocked)),
    )


def _find_closure(
    status: Status, cpus: float, capabilities: NodeCapabilities | None, now: float
) -> tuple[Closure | None, str]:
    """Return why a node accepts no jobs, as a kind and as text; None and "" if it does."""
    reach = status.reach
    if status.node.maintenance or status.verdict.maintenance:
        mute = status.verdict.mute
        if mute and mute.is_shared and mute.kind is MuteKind.MAINTENANCE:
            return Closure.MAINTENANCE, describe_mute(mute)  # it may be a colleague's, so say who and why
        return Closure.MAINTENANCE, "in maintenance"
    if reach.failed is not None:  # the first layer of the connection that has failed, from ping to the shell
        logs_in_as_job_user = status.node.job_user and status.node.job_user == status.node.user
        if logs_in_as_job_user and reach.failed in (Layer.LOGIN, Layer.SHELL):
            return Closure.DOWN, f"down: cannot use gridtui_job_user: {reach.error}"
        if status.verdict.asleep:
            return Closure.ASLEEP, "asleep"
        return Closure.DOWN, f"down: {reach.error or reach.failed.value}"
    if reach.pending and reach.error:  # the node cannot be observed; without an error, its first check is under way
        return Closure.OTHER, reach.error
    if reach.pending or status.sample is None:
        return Closure.UNCHECKED, _PENDING[Closure.UNCHECKED]

    age = now - status.sample.time
    if age > max(MAX_SAMPLE_AGE, 3 * (status.node.interval or 0.0)):
        return Closure.OTHER, f"last measured {duration(age)} ago"
    # The seconds until a scheduled reboot, if the sample shows one.
    reboot_in = getattr(status.sample.parts.get("reboot"), "due_in", None)
    if reboot_in is not None and reboot_in < REBOOT_LEAD:
        return Closure.OTHER, "about to reboot"

    if not cpus:
        return Closure.CPUS_UNKNOWN, _PENDING[Closure.CPUS_UNKNOWN]
    if capabilities is None:
        return Closure.NOT_CONTACTED, _PENDING[Closure.NOT_CONTACTED]
    if not capabilities.closed:  # the reason why its owner refuses jobs, if any
        return None, ""
    if capabilities.is_outside_hours:
        return Closure.OUTSIDE_HOURS, capabilities.closed
    return Closure.OTHER, capabilities.closed


def configured_slots(node: Node) -> float | None:
    """Return the node's `gridtui_slots`, or None if unset or invalid."""
    value = node.vars.get("gridtui_slots")
    if value is None:
        return None
    try:
        slots = float(value)
    except TypeError, ValueError:
        return None  # inventory validation reports it
    return slots if math.isfinite(slots) and slots >= 0 else None


def _background_load(
    sample: Sample | None,
    shares: Iterable[Allocation],
    reserved: Iterable[Reservation],
    own_trace: LoadTrace | None,
    other_trace: LoadTrace | None,
) -> float:
    """Return the load average without the jobs of this queue (`shares`) and of other queues (`reserved`)."""
    if sample is None:
        return 0.0
    load = sample.metrics.get("load")
    if load is None:
        return 0.0
    # A trace also knows the jobs that have ended. Without one, the load is estimated from the current jobs.
    if own_trace is not None:
        own_load = own_trace.load(sample.time)
    else:
        own_load = sum(share.needs.cpus * visible_fraction(sample.time - share.since) for share in shares)
    other_load = other_trace.load(sample.time) if other_trace is not None else running_cpus(reserved)
    load_without_own = max(0.0, load - own_load)
    return max(0.0, load_without_own - other_load)


def _total_and_free_memory(
    sample: Sample | None, shares: Iterable[Allocation], reserved: Iterable[Reservation]
) -> tuple[int | None, int | None]:
    """Return the node's total memory and what is free for more jobs, in bytes. Each is None if it is unknown."""
    if sample is None:
        return None, None
    total = sample.metrics.get("mem.total")
    if total is None:
        return None, None
    measured_free = sample.metrics.get("mem.free")
    if measured_free is None:
        return int(total), None

    placed = 0.0
    not_yet_visible = 0.0  # what this queue's jobs have requested, but the sample does not show as used
    for share in shares:
        requested = share.needs.memory
        placed += requested
        if share.since >= sample.time:  # it was placed after the sample
            not_yet_visible += requested
        elif share.memory is not None:
            not_yet_visible += max(0, requested - share.memory)
        else:
            # Usage is unknown. Programs allocate early, so assume that memory becomes visible as load does.
            not_yet_visible += requested * (1.0 - visible_fraction(sample.time - share.since))

    promised = placed + sum(reservation.memory for reservation in reserved)
    expected_use = total - measured_free + not_yet_visible
    return int(total), int(total - max(promised, expected_use))


def _offered_gpus(
    sample: Sample | None, shares: Iterable[Allocation], reserved: Iterable[Reservation]
) -> tuple[OfferedGpu, ...]:
    """Return the node's GPUs, with what this queue (`shares`) and other queues (`reserved`) hold of them."""
    gpus = sample.parts.get("gpus") if sample is not None else None
    if not isinstance(gpus, tuple):
        return ()
    held: dict[int, float] = {}  # by card, the sum of the fractions that our jobs have; 0 for a whole card
    for share in shares:
        for index in share.gpus:
            held[index] = held.get(index, 0.0) + share.needs.gpu_share
    held_by_others: set[int] = set()
    for reservation in reserved:
        held_by_others.update(reservation.gpus)
    return tuple(_offer_gpu(gpu, held, held_by_others) for gpu in gpus if isinstance(gpu, Gpu))


def _offer_gpu(gpu: Gpu, held: Mapping[int, float], held_by_others: Collection[int]) -> OfferedGpu:
    """Describe one measured card for placement.

    `held` has the cards of this queue's jobs, each with the sum of the fractions that they hold, or 0 if one job has
    all of it. `held_by_others` has the cards of other queues.
    """
    # The processes of jobs are left out, because reservations account for them. The sample may show an ended job.
    users = tuple(dict.fromkeys(process.user or "a hidden user" for process in gpu.processes if not process.job))
    number = gpu.number
    taken = number in held
    shared = held.get(number, 0.0)
    is_free_or_shared = not taken or bool(shared)  # otherwise one of our jobs has the whole card
    competes_with_users = is_free_or_shared and bool(users)
    has_unexplained_load = not taken and gpu.is_loaded
    busy = number in held_by_others or competes_with_users or has_unexplained_load or bool(gpu.problem)
    # A fault of the driver has no key, and concerns no single card. Other problems begin with the card's name.
    problem = f"{gpu.title} {gpu.problem}" if gpu.key and gpu.problem else gpu.problem
    return OfferedGpu(
        index=number,
        memory=gpu.memory,
        free=gpu.memory_free,
        busy=busy,
        taken=taken,
        shared=shared,
        integrated=gpu.integrated,
        problem=problem,
        users=users,
        unified=gpu.unified,
    )


def _owner_activity(sample: Sample | None, capabilities: NodeCapabilities | None) -> OwnerActivity:
    """Return what decides whether a node may run idle jobs, which are only for nodes that nobody uses."""
    refusal = capabilities.idle_closed if capabilities is not None else ""
    if sample is None:
        return OwnerActivity(word=refusal)
    idle = sample.metrics.get("users.idle")  # seconds since the last activity; "users" counts the logins
    # With logins but no idle time, it stays unknown: a user may be active in a graphical session.
    if idle is None and sample.metrics.get("users") == 0:
        idle = math.inf
    is_on_battery = bool(sample.metrics.get("battery.on", 0.0))
    return OwnerActivity(idle=idle, battery=is_on_battery, word=refusal)
