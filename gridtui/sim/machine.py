"""The model of a simulated machine: load, traffic, temperature, users and counters.

Activity is a sum of sine waves (periods from half a minute to a day) and short bursts, which has a closed-form integral. Counters are these
integrals, so at any sampling rate they never decrease and their rates match the displayed activity. Load averages, temperature and pressure
are smoothed exponentially, as in the kernel.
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


class ActivityCurve:
    """Activity between 0 and 1, with its integral. `at(t)` is for t >= 0 seconds."""

    __slots__ = ("_height", "_mean", "_period", "_shift", "_waves", "_width")

    def __init__(self, mean: float, rng: random.Random, variation: float = 0.85) -> None:
        """`mean` is from 0 to 1. `variation`, also from 0 to 1, is the share of the headroom that waves and bursts use."""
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
        self._waves = tuple(
            (amplitude * share / sum(shares), _TAU / period, rng.uniform(0, _TAU))
            for share, period in zip(shares, periods, strict=True)
        )
        self._period = rng.uniform(100, 400)
        self._width = rng.uniform(12, 40)
        self._shift = rng.uniform(0, self._period)
        # Leave headroom for single cores, which vary around the mean (`Machine.core_seconds`).
        self._height = max(0.0, 1 - mean - amplitude - 0.15 * min(mean, 1 - mean)) * variation * rng.uniform(0.2, 1)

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
            value += burst
            total += area - self._burst(self._shift)[1]
        return value, total

    def _burst(self, t: float) -> tuple[float, float]:
        """A raised cosine of `_width` seconds at the start of every `_period`."""
        count, into = divmod(t, self._period)
        width = self._width
        area = count * self._height * width / 2
        if into >= width:
            return 0.0, area + self._height * width / 2
        angle = _TAU * into / width
        return (
            self._height * (1 - math.cos(angle)) / 2,
            area + self._height * (into - width / _TAU * math.sin(angle)) / 2,
        )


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
        hardware = profile.hardware
        faults = profile.faults
        rng = random.Random(f"machine {seed} {profile.index}")  # noqa: S311 - repeatable on purpose
        busy = 0.97 if SimFault.LOAD in faults else min(0.8, hardware.busy * rng.uniform(0.6, 1.4))
        self.profile = profile
        self._rng = rng
        self._cpu = ActivityCurve(busy, rng)
        self._io = ActivityCurve(min(0.6, 0.6 * busy + 0.03), rng)
        self._gpu = (
            ActivityCurve(0.93 if SimFault.HOT in faults else rng.uniform(0.3, 0.75), rng) if hardware.gpus else None
        )
        self._wobbles = tuple((_TAU / rng.uniform(15, 90), rng.uniform(0, _TAU)) for _ in range(min(8, hardware.cpus)))
        self._wobble_size = 0.8 * min(busy * 0.15, (1 - busy) * 0.15)
        self._queue = 4.2 if SimFault.LOAD in faults else rng.uniform(0.85, 1.15)
        self._memory_base = rng.uniform(0.2, 0.5)
        self._memory_phase = rng.uniform(0, _TAU)
        self._ambient = 27.0 if profile.parent else rng.uniform(21, 25)
        self._user_count = (
            rng.choice((0, 0, 0, 1, 1, 2))
            if profile.role in ("gpu", "render", "storage")
            else rng.choice((0, 0, 0, 0, 1))
        )
        self.network = tuple(mean * rng.uniform(0.5, 1.6) for _, mean in hardware.nics)
        """Mean traffic of each interface, bytes a second."""
        self.disk_rate = rng.uniform(0.3, 1.6) * (4e6 if profile.role == "pi" else 5e7)
        """Bytes a second on each disk at full activity."""
        self.clock = rng.choice((-1, 1)) * rng.uniform(40, 200) if SimFault.CLOCK in faults else 0.0
        """The node's clock minus the true time, seconds."""
        self.full = SimFault.DISK in faults
        self.spool = Spool()
        self.latency = 0.35 if SimFault.SLOW in faults else 0.0
        """Mean reply delay in seconds."""
        self.boot(now - rng.uniform(0.5, 200) * 86400)
        self._last = now - 86400.0  # lets the averages settle before the first sample
        for ago in (900, 300, 90, 30, 0):
            self.advance(now - ago)

    def boot(self, now: float) -> None:
        """Reset all counters and choose a new boot id."""
        self.boot_id = str(uuid.UUID(int=self._rng.getrandbits(128), version=4))
        self.booted = now
        self._last = now
        self.spool.reboot()
        self._job_seconds = 0.0
        self.cpu = self.io = self.gpu = 0.0
        self.cpu_seconds = self.io_seconds = 0.0
        """Integrals of `cpu` and `io`: seconds at full activity since the boot."""
        self.uptime = 0.0
        self.load1 = self.load5 = self.load15 = 0.0
        self.running = 1
        """Runnable tasks."""
        self.cpu10 = self.cpu60 = self.cpu300 = 0.0
        self.io10 = self.io60 = self.io300 = 0.0
        self.heat = self.gpu_heat = 0.0
        self.memory = self._memory_base * 0.3

    def advance(self, now: float) -> None:
        """Bring the machine to `now`. Time that runs backwards is ignored: counters are monotonic."""
        step = now - self._last
        if step <= 0:
            return
        self._last = now
        t = self.uptime = now - self.booted
        cpu, self.cpu_seconds = self._cpu.at(t)
        io, self.io_seconds = self._io.at(t)
        # Jobs use the remaining capacity, which is added to the integral.
        cpus = self.profile.hardware.cpus
        job_cpus = self.spool.settle(now)
        share = max(0.0, min(job_cpus / cpus, 0.99 - self._wobble_size - cpu))
        self._job_seconds += share * step
        cpu += share
        self.cpu_seconds += self._job_seconds
        self.cpu = cpu
        self.io = io
        fade10 = math.exp(-step / 10)
        fade60 = math.exp(-step / 60)
        fade300 = math.exp(-step / 300)
        runnable = cpus * ((cpu - share) * self._queue + 0.1 * io) + job_cpus
        self.running = max(1, round(runnable))
        self.load1 = runnable + (self.load1 - runnable) * fade60
        self.load5 = runnable + (self.load5 - runnable) * fade300
        self.load15 = runnable + (self.load15 - runnable) * math.exp(-step / 900)
        self.cpu10 = cpu + (self.cpu10 - cpu) * fade10
        self.cpu60 = cpu + (self.cpu60 - cpu) * fade60
        self.cpu300 = cpu + (self.cpu300 - cpu) * fade300
        self.io10 = io + (self.io10 - io) * fade10
        self.io60 = io + (self.io60 - io) * fade60
        self.io300 = io + (self.io300 - io) * fade300
        inertia = math.exp(-step / 25)
        self.heat = cpu + (self.heat - cpu) * inertia
        self.memory = self._memory_base + 0.1 * math.sin(_TAU * t / 2900 + self._memory_phase) + 0.25 * self.cpu60
        if self._gpu:
            gpu, _ = self._gpu.at(t)
            self.gpu = gpu
            self.gpu_heat = gpu + (self.gpu_heat - gpu) * inertia

    @property
    def now(self) -> float:
        """The node's own clock at the last `advance`, seconds since the epoch."""
        return self._last + self.clock

    @property
    def temperature(self) -> float:
        """CPU package, °C. Follows the load within half a minute."""
        return self._ambient + 14 + 42 * self.heat

    def gpu_temperature(self, index: int) -> float:
        """°C."""
        hot = index == 0 and SimFault.HOT in self.profile.faults
        return self._ambient + 12 + 3 * index + (60 if hot else 42) * self.gpu_heat

    def core_seconds(self) -> list[float]:
        """Return busy seconds per logical CPU. Neighbours deviate in opposite directions, so the total is unaffected."""
        t = self.uptime
        size = self._wobble_size
        swing = [size / speed * (math.cos(phase) - math.cos(speed * t + phase)) for speed, phase in self._wobbles[::2]]
        busy = self.cpu_seconds
        count = len(swing)
        return [
            busy + (swing[core // 2 % count] if core % 2 == 0 else -swing[core // 2 % count])
            for core in range(self.profile.hardware.cpus)
        ]

    def sessions(self) -> list[SimSession]:
        """List the current sessions. Users log in, type occasionally and log out."""
        sessions = []
        now = self.now
        for index in range(self._user_count):
            stay = 5400.0 + 1700 * index
            shift = (self._memory_phase + index) * 900
            since = now - (now + shift) % stay
            pause = 240.0 + 60 * index
            active = max(since, now - (now + shift) % pause)
            user = ("ada", "grace", "linus", "ken")[(self.profile.index + index) % 4]
            sessions.append(SimSession(user, f"pts/{index}", f"10.20.0.{20 + self.profile.index % 200}", since, active))
        return sessions

    def processes(self) -> list[SimProcess]:
        """List the main processes, busiest first. Each has a fixed share of CPU time, so that usage and totals agree."""
        hardware = self.profile.hardware
        share = 100 * self.cpu * hardware.cpus
        seconds = self.cpu_seconds * hardware.cpus
        rows = []
        part = 0.62
        for rank, command in enumerate((*hardware.services, "systemd-journald", "sshd", "systemd", "cron")):
            user = {"postgres": "postgres", "nginx": "www-data", "blender": "render"}.get(command, "root")
            pid = 1 if command == "systemd" else 700 + 37 * rank
            rss = int(hardware.memory * self.memory * 0.5 / (rank + 1) ** 2)
            rows.append(SimProcess(pid, user, command, share * part, rss, seconds * part))
            part *= 0.38
        return rows + [process for index in range(len(hardware.gpus)) if (process := self.gpu_process(index))]

    def gpu_process(self, index: int) -> SimProcess | None:
        """Return the process on a card. Of the second cards, some are free and some are held by a forgotten notebook."""
        turn = (int(re.sub(r"\D", "", self.profile.name) or 1) - 1) % 3
        user, command = (
            (("", ""), ("student", NOTEBOOK), ("render", "blender"))[turn] if index else ("research", "train")
        )
        return SimProcess(48211 + index, user, command, 0.0, 1 << 28, 0.0) if user else None
