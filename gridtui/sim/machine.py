"""The model of a simulated machine: load, traffic, temperature, users and counters.

Activity is a sum of sine waves (periods from half a minute to a day) and short bursts, which has a closed-form
integral. Counters are these integrals, so at any sampling rate they never decrease and their rates match the displayed
activity. Load averages, temperature and pressure are smoothed exponentially, as in the kernel.

The random numbers are seeded, so a change to the order in which they are drawn changes every machine.
"""

from __future__ import annotations

import math
import random
import re
import uuid
from dataclasses import dataclass

from .population import NodeProfile, SimFault
from .spool import Spool

HERTZ = 100
"""Ticks a second in /proc/stat (USER_HZ, proc(5))."""
_TAU = 2 * math.pi

NOTEBOOK = "jupyter-lab"
"""The program that holds a GPU's memory without computing."""
_SERVICE_USERS = {"postgres": "postgres", "nginx": "www-data", "blender": "render"}
"""The services that do not run as root."""
_PEOPLE = ("ada", "grace", "linus", "ken")


class ActivityCurve:
    """Activity between 0 and 1, with its integral. `at(t)` is for t >= 0 seconds."""

    __slots__ = ("_height", "_mean", "_period", "_shift", "_waves", "_width")

    def __init__(self, mean: float, rng: random.Random, variation: float = 0.85) -> None:
        """Draw five waves and a periodic burst around `mean`, which is from 0 to 1.

        `variation`, also from 0 to 1, says how much of the available range the waves and bursts use.
        """
        amplitude = variation * min(mean, 1 - mean)
        shares = [rng.uniform(0.5, 1) for _ in range(5)]
        periods = (
            rng.uniform(20, 60),
            rng.uniform(90, 240),
            rng.uniform(400, 1500),
            rng.uniform(5000, 20000),
            86400.0,
        )
        self._mean = mean
        # Each wave has a size, a speed in radians a second, and a phase.
        self._waves = tuple(
            (amplitude * share / sum(shares), _TAU / period, rng.uniform(0, _TAU))
            for share, period in zip(shares, periods, strict=True)
        )

        # A burst of `_width` seconds comes every `_period` seconds. `_shift` makes curves burst at different times.
        self._period = rng.uniform(100, 400)
        self._width = rng.uniform(12, 40)
        self._shift = rng.uniform(0, self._period)
        # On top of the waves, a burst must stay below 1. So must single cores, which vary around the curve.
        room_for_cores = 0.15 * min(mean, 1 - mean)
        headroom = max(0.0, 1 - mean - amplitude - room_for_cores)
        self._height = headroom * variation * rng.uniform(0.2, 1)

    def at(self, t: float) -> tuple[float, float]:
        """Value at `t`, and its integral from 0 to `t`."""
        value = self._mean
        total = self._mean * t
        for size, speed, phase in self._waves:
            angle = speed * t + phase
            value += size * math.sin(angle)
            total += size / speed * (math.cos(phase) - math.cos(angle))
        if self._height:
            burst, area = self._burst(t + self._shift)
            _, area_before_start = self._burst(self._shift)
            value += burst
            total += area - area_before_start
        return value, total

    def _burst(self, t: float) -> tuple[float, float]:
        """Return the value of the bursts at `t`, and their integral from 0 to `t`.

        A burst is a raised cosine (a smooth hill) of `_width` seconds at the start of every `_period`.
        """
        past_periods, into_period = divmod(t, self._period)
        width = self._width
        past_area = past_periods * self._height * width / 2
        if into_period >= width:  # this period's burst is over
            return 0.0, past_area + self._height * width / 2

        angle = _TAU * into_period / width
        value = self._height * (1 - math.cos(angle)) / 2
        current_area = self._height * (into_period - width / _TAU * math.sin(angle)) / 2
        return value, past_area + current_area


@dataclass(frozen=True, slots=True)
class SimSession:
    """A logged-in user. Times are seconds since the epoch on the node's clock."""

    user: str
    tty: str
    origin: str
    since: float
    active: float
    """When a key was last pressed."""


@dataclass(frozen=True, slots=True)
class SimProcess:
    """One line of a process list; `share` is per cent of one CPU."""

    pid: int
    user: str
    command: str
    share: float
    rss: int
    """Bytes."""
    seconds: float
    """CPU time so far."""


class Machine:
    """The state of one node as of the last `advance(now)`.

    `now` is the controller's wall clock in seconds. Shares are from 0 to 1.
    """

    def __init__(self, profile: NodeProfile, seed: int, now: float) -> None:
        self.profile = profile
        rng = random.Random(f"machine {seed} {profile.index}")  # noqa: S311 - repeatable on purpose
        self._rng = rng
        self._choose_activity(rng)

        # The usual share of memory in use, and the phase of the slow wave around it.
        self._memory_base = rng.uniform(0.2, 0.5)
        self._memory_phase = rng.uniform(0, _TAU)
        self._ambient = 27.0 if profile.parent else rng.uniform(21, 25)  # °C; warmer for a board behind a gateway
        if profile.role in ("gpu", "render", "storage"):
            self._user_count = rng.choice((0, 0, 0, 1, 1, 2))
        else:
            self._user_count = rng.choice((0, 0, 0, 0, 1))
        self.network = tuple(mean * rng.uniform(0.5, 1.6) for _, mean in profile.hardware.nics)
        """Mean traffic of each interface, bytes a second."""
        usual_disk_rate = 4e6 if profile.role == "pi" else 5e7
        self.disk_rate = rng.uniform(0.3, 1.6) * usual_disk_rate
        """Bytes a second on each disk at full activity."""

        self.clock = 0.0
        """The node's clock minus the true time, seconds."""
        if SimFault.CLOCK in profile.faults:
            self.clock = rng.choice((-1, 1)) * rng.uniform(40, 200)
        self.full = SimFault.DISK in profile.faults
        """Whether the last file system is nearly full."""
        self.latency = 0.35 if SimFault.SLOW in profile.faults else 0.0
        """Mean reply delay in seconds."""
        self.spool = Spool()
        self.deleted_files: set[str] = set()
        """The paths of the large files that the user has deleted."""

        days_up = rng.uniform(0.5, 200)
        self.boot(now - days_up * 86400)
        # The averages start at 0. Let them settle before the first sample: in one step of a day, and then short ones.
        self._last = now - 86400.0
        for seconds_ago in (900, 300, 90, 30, 0):
            self.advance(now - seconds_ago)

    def _choose_activity(self, rng: random.Random) -> None:
        """Draw the curves of CPU, disk and GPU activity, each around a mean share that suits the role and faults."""
        hardware = self.profile.hardware
        is_overloaded = SimFault.LOAD in self.profile.faults
        busy = 0.97 if is_overloaded else min(0.8, hardware.busy * rng.uniform(0.6, 1.4))
        self._cpu = ActivityCurve(busy, rng)
        self._io = ActivityCurve(min(0.6, 0.6 * busy + 0.03), rng)
        self._gpu: ActivityCurve | None = None
        if hardware.gpus:
            gpu_busy = 0.93 if SimFault.HOT in self.profile.faults else rng.uniform(0.3, 0.75)
            self._gpu = ActivityCurve(gpu_busy, rng)

        wobbles = []
        for _ in range(min(8, hardware.cpus)):
            period = rng.uniform(15, 90)
            phase = rng.uniform(0, _TAU)
            wobbles.append((_TAU / period, phase))
        self._wobbles = tuple(wobbles)
        """The speed and phase of the sine waves by which single cores differ from the mean."""
        self._wobble_size = 0.8 * min(busy * 0.15, (1 - busy) * 0.15)
        """The size of those waves. It fits into the room that `ActivityCurve` leaves for them."""
        self._tasks_per_busy_cpu = 4.2 if is_overloaded else rng.uniform(0.85, 1.15)
        """Turns CPU use into the load average."""

    def boot(self, now: float) -> None:
        """Reset all counters and choose a new boot id."""
        self.boot_id = str(uuid.UUID(int=self._rng.getrandbits(128), version=4))
        self.booted = now
        self._last = now
        self.spool.reboot()
        self._job_seconds = 0.0
        """The part of `cpu_seconds` that jobs have caused."""
        self.uptime = 0.0

        # The present activity.
        self.cpu = 0.0
        self.io = 0.0
        self.gpu = 0.0
        self.running = 1
        """Runnable tasks."""

        # The integrals of `cpu` and `io`: seconds at full activity since the boot.
        self.cpu_seconds = 0.0
        self.io_seconds = 0.0

        # Load averages over 1, 5 and 15 minutes, and the averages of `cpu` and `io` over 10, 60 and 300 seconds.
        self.load1 = 0.0
        self.load5 = 0.0
        self.load15 = 0.0
        self.cpu10 = 0.0
        self.cpu60 = 0.0
        self.cpu300 = 0.0
        self.io10 = 0.0
        self.io60 = 0.0
        self.io300 = 0.0

        # `cpu` and `gpu` with the delay of a heat sink.
        self.heat = 0.0
        self.gpu_heat = 0.0

        self.memory = self._memory_base * 0.3
        """The share of memory in use. It is low just after the boot."""

    def advance(self, now: float) -> None:
        """Bring the machine to `now`. Time that runs backwards is ignored: counters are monotonic."""
        step = now - self._last
        if step <= 0:
            return
        self._last = now
        self.uptime = now - self.booted
        own_cpu, own_cpu_seconds = self._cpu.at(self.uptime)
        self.io, self.io_seconds = self._io.at(self.uptime)

        # Jobs get what is left of the CPUs. Even a core at the top of its wobble must stay below 100 %.
        cpus = self.profile.hardware.cpus
        job_cpus = self.spool.settle(now)  # ends the jobs that are due, and returns the CPUs of the others
        spare_share = 0.99 - self._wobble_size - own_cpu
        job_share = max(0.0, min(job_cpus / cpus, spare_share))
        self._job_seconds += job_share * step
        self.cpu_seconds = own_cpu_seconds + self._job_seconds
        self.cpu = own_cpu + job_share

        # The load counts the machine's own tasks, some that wait for disks, and one for each CPU of a job.
        share_without_jobs = self.cpu - job_share
        tasks_per_cpu = share_without_jobs * self._tasks_per_busy_cpu + 0.1 * self.io
        runnable = cpus * tasks_per_cpu + job_cpus
        self.running = max(1, round(runnable))
        if self._gpu:
            self.gpu, _ = self._gpu.at(self.uptime)
        self._update_averages(runnable, step)

        # The use of memory swings slowly, and rises with the activity of the last minute.
        slow_wave = 0.1 * math.sin(_TAU * self.uptime / 2900 + self._memory_phase)
        self.memory = self._memory_base + slow_wave + 0.25 * self.cpu60

    def _update_averages(self, runnable: float, step: float) -> None:
        """Move each average towards the present value, as far as it gets in `step` seconds."""
        # The share of the distance that remains, for averages over 10, 25, 60, 300 and 900 seconds.
        fade10 = math.exp(-step / 10)
        fade25 = math.exp(-step / 25)
        fade60 = math.exp(-step / 60)
        fade300 = math.exp(-step / 300)
        fade900 = math.exp(-step / 900)

        self.load1 = runnable + (self.load1 - runnable) * fade60
        self.load5 = runnable + (self.load5 - runnable) * fade300
        self.load15 = runnable + (self.load15 - runnable) * fade900

        cpu = self.cpu
        self.cpu10 = cpu + (self.cpu10 - cpu) * fade10
        self.cpu60 = cpu + (self.cpu60 - cpu) * fade60
        self.cpu300 = cpu + (self.cpu300 - cpu) * fade300

        io = self.io
        self.io10 = io + (self.io10 - io) * fade10
        self.io60 = io + (self.io60 - io) * fade60
        self.io300 = io + (self.io300 - io) * fade300

        self.heat = cpu + (self.heat - cpu) * fade25
        self.gpu_heat = self.gpu + (self.gpu_heat - self.gpu) * fade25

    @property
    def now(self) -> float:
        """The node's own clock at the last `advance`, seconds since the epoch."""
        return self._last + self.clock

    @property
    def temperature(self) -> float:
        """CPU package, °C. Follows the load within half a minute."""
        return self._ambient + 14 + 42 * self.heat

    def gpu_temperature(self, index: int) -> float:
        """Return a card's temperature in °C. With the fault HOT, the first card heats up more."""
        is_hot = index == 0 and SimFault.HOT in self.profile.faults
        rise_at_full_load = 60 if is_hot else 42
        return self._ambient + 12 + 3 * index + rise_at_full_load * self.gpu_heat

    def core_seconds(self) -> list[float]:
        """Return the busy seconds of each logical CPU since the boot.

        The two CPUs of a pair deviate from the mean in opposite directions, so the total is unaffected.
        """
        # The integral of each pair's sine wave.
        deviations = [
            self._wobble_size / speed * (math.cos(phase) - math.cos(speed * self.uptime + phase))
            for speed, phase in self._wobbles[::2]  # one wave for two CPUs
        ]
        seconds = []
        for core in range(self.profile.hardware.cpus):
            pair = core // 2
            deviation = deviations[pair % len(deviations)]
            if core % 2 == 0:
                seconds.append(self.cpu_seconds + deviation)
            else:
                seconds.append(self.cpu_seconds - deviation)
        return seconds

    def sessions(self) -> list[SimSession]:
        """List the current sessions. Users log in, type occasionally and log out."""
        sessions = []
        now = self.now
        origin = f"10.20.0.{20 + self.profile.index % 200}"
        for index in range(self._user_count):
            # Each user logs in anew every `stay` seconds, and types every `pause` seconds.
            stay = 5400.0 + 1700 * index
            pause = 240.0 + 60 * index
            # Users and machines must not all act at once. `_memory_phase` is just a random number of this machine.
            shift = (self._memory_phase + index) * 900
            since = now - (now + shift) % stay
            active = max(since, now - (now + shift) % pause)
            user = _PEOPLE[(self.profile.index + index) % len(_PEOPLE)]
            sessions.append(SimSession(user, f"pts/{index}", origin, since, active))
        return sessions

    def processes(self) -> list[SimProcess]:
        """List the main processes, busiest first, and then those on the GPUs.

        Each has a fixed part of the CPU time, so that its usage and its total agree.
        """
        hardware = self.profile.hardware
        total_percent = 100 * self.cpu * hardware.cpus
        total_seconds = self.cpu_seconds * hardware.cpus
        processes = []
        part = 0.62  # each process takes 62 % of what the earlier ones have left
        for rank, command in enumerate((*hardware.services, "systemd-journald", "sshd", "systemd", "cron")):
            is_training = command == "python3" and bool(hardware.gpus)
            user = "research" if is_training else _SERVICE_USERS.get(command, "root")
            pid = 1 if command == "systemd" else 700 + 37 * rank
            # The first process has half of the memory in use, the second an eighth, and so on.
            rss = int(hardware.memory * self.memory * 0.5 / (rank + 1) ** 2)
            processes.append(SimProcess(pid, user, command, total_percent * part, rss, total_seconds * part))
            part *= 0.38

        for index in range(len(hardware.gpus)):
            process = self.gpu_process(index)
            if process:
                processes.append(process)
        return processes

    def gpu_process(self, index: int) -> SimProcess | None:
        """Return the process on a card, or None if the card is free.

        The first card always trains a model. From node to node, the second one is in turn free, held by a forgotten
        notebook, or rendering.
        """
        digits = re.sub(r"\D", "", self.profile.name)
        turn = (int(digits or 1) - 1) % 3  # 0 for gpu01, 1 for gpu02, 2 for gpu03, and then 0 again
        if index == 0:
            user = "research"
            command = "train"
        elif turn == 0:
            return None
        elif turn == 1:
            user = "student"
            command = NOTEBOOK
        else:
            user = "render"
            command = "blender"
        return SimProcess(48211 + index, user, command, share=0.0, rss=256 << 20, seconds=0.0)
