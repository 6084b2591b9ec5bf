"""The demo's fleet. Simulated nodes are on loopback and have just started, so it invents their distance and their last ten minutes."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property

from ..fleet import Fleet
from ..model import Status
from ..monitor.history import BUFFER_LENGTH
from ..sim.machine import Machine
from ..sim.population import NodeProfile, SimFault, generate_population


class DemoFleet(Fleet):
    seed = 0

    @cached_property
    def _profiles(self) -> dict[str, NodeProfile]:
        count = sum(not node.local for node in self.nodes.values())
        return {profile.name: profile for profile in generate_population(count, self.seed)}

    @cached_property
    def _past(self) -> dict[str, dict[str, list[float]]]:
        return {}

    def status(self, name: str) -> Status:
        status = super().status(name)
        if (profile := self._profiles.get(name)) is None or (trips := status.trips).avg is None:
            return status
        base, last = _find_distance(profile), trips.last and _add_distance(profile, trips.last)
        return replace(status, trips=replace(trips, last=last, min=base, avg=1.2 * base, max=2 * base, jitter=base / 4))

    def history(self, name: str, metric: str) -> Sequence[float]:
        live = super().history(name, metric)
        if (profile := self._profiles.get(name)) is None:
            return live
        live = live[next((at for at, value in enumerate(live) if value == value), len(live)) :]
        if metric in ("rtt", "echoes"):
            return [_add_distance(profile, value) for value in (*range(1 + len(live), BUFFER_LENGTH + 1), *live)]
        if not 0 < len(live) < BUFFER_LENGTH:
            return live
        if name not in self._past:
            self._past[name] = _recall(profile, self.seed, self.settings.intervals.fast)
        return [*self._past[name].get(metric, [])[len(live) :], *live]


def _find_distance(profile: NodeProfile) -> float:
    """Return the shortest round trip: to a remote site, in the server room, on the campus, or over a bad link."""
    site = (
        0.002 * len(profile.site)
        if profile.site != "centre"
        else 0.0003
        if profile.role in ("db", "storage")
        else 0.0015
    )
    return (0.09 if SimFault.SLOW in profile.faults else site) * (1 + profile.index % 5 / 5)


def _add_distance(profile: NodeProfile, measured: float) -> float:
    """The jitter derives from the measured value, so that a plot keeps its shape while it scrolls."""
    if not math.isfinite(measured):
        return measured
    return _find_distance(profile) * (1 + (abs(math.sin(measured * 1e9 + profile.index)) * 1e4 % 1) ** 4)


def _recall(profile: NodeProfile, seed: int, step: float) -> dict[str, list[float]]:
    """Run the node's model for the time before the start. The rates follow those of `sim.proc`."""
    machine = Machine(profile, seed, now := time.time())
    machine.booted += BUFFER_LENGTH * step
    past: dict[str, list[float]] = {}
    for at in range(1, BUFFER_LENGTH + 1):
        machine.advance(now + at * step)
        received = machine.network[0] * (0.3 + (0.7 * machine.cpu + 0.3 * machine.io) * 7 / 3)
        disks = machine.io * machine.disk_rate * (len(profile.hardware.disks) - 0.75)
        values = {
            "cpu": 100 * machine.cpu,
            "mem": 100 * machine.memory,
            "load": machine.load1,
            "gpu": 100 * machine.gpu,
        }
        values |= {"net.rx": received, "net.tx": 1.7 * received, "disk.read": 0.4 * disks, "disk.write": 0.6 * disks}
        for name, value in (values | {"temp": machine.temperature}).items():
            past.setdefault(name, []).append(value)
    return past
