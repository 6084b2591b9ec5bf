"""The demo's fleet. Simulated nodes are on loopback and have just started, so it invents their distance and their last week."""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any

from ..errors import UsageError
from ..events import NodeRebooted, VerdictChanged
from ..fleet.changes import Changes
from ..fleet.core import FleetCore
from ..fleet.uninstall import Uninstall
from ..model import Layer, Reach, Reason, State, Status, Verdict
from ..monitor.history import PingBuffer
from ..monitor.recorder import codec
from ..monitor.recorder.schema import COARSE, DAY, FINE, StorageTier
from ..monitor.recorder.writer import ADD_PIECE, RecordingWriter, WriteBatch
from ..nodes.access import NodeAccess
from ..nodes.live import LiveState
from ..ops.executor import OperationExecutor
from ..ops.operation import Operation
from ..ops.outcome import Outcome, Value
from ..ops.updates import RefreshUpdates
from ..ops.upgrades import InstallUpdates
from ..playbooks.model import PlaybookOutcome, PlaybookPlan, PlaybookResult, PlaybookStatus
from ..settings import Settings
from ..sim import proc
from ..sim.machine import Machine
from ..sim.population import NodeProfile, SimFault, generate_population
from ..sim.probe_loop import use_gpu

WEEK = 7 * DAY
UNWATCHED = (4.6 * DAY, 4.2 * DAY)
"""Ages between which nobody watched."""
VARIANTS = 4
"""Nodes of one role beyond this number repeat the values of an earlier one, so that a large demo starts quickly."""


def open_demo(inventory: Path, settings: Settings, seed: int) -> FleetCore:
    fleet = FleetCore.open([inventory], settings)
    access = fleet.access
    access.inventory = replace(access.inventory, nodes=dict(sorted(access.nodes.items())))
    fleet.live = _DemoState(access, seed)
    fleet.changes = _DemoChanges(
        access, fleet.live, fleet.selector, fleet.gate, lambda: fleet.jobs, lambda: fleet.operations
    )
    fleet.operations = _DemoExecutor(access, fleet.live, fleet.gate, fleet.operations.upkeep)
    return fleet


class _DemoChanges(Changes):
    async def playbook(self, plan: PlaybookPlan, *selection: str, **options: Any) -> PlaybookResult:
        """Simulated nodes cannot run Ansible. They only reboot."""
        names = options.get("names") or await self._selector.choose(*selection)
        simulated = _list_simulated(self._access, names)
        if not simulated:
            return await super().playbook(plan, *selection, **options)
        if plan.check or not all(playbook.reboots for playbook in plan.playbooks):
            raise UsageError("simulated nodes cannot run playbooks")
        for name in simulated:
            await self._access.create_runner().run(self._access.nodes[name], "", "gridtui-reboot", "now")
        return PlaybookResult("", Path(), {name: PlaybookOutcome(name, PlaybookStatus.CHANGED) for name in simulated})


class _DemoExecutor(OperationExecutor):
    async def run(self, operation: Operation[Value], names: Iterable[str], **options: Any) -> dict[str, Outcome[Value]]:
        if isinstance(operation, Uninstall):
            raise UsageError("simulated nodes have nothing to uninstall")
        if isinstance(operation, RefreshUpdates | InstallUpdates):
            names = _list_simulated(self.access, list(names))
        return await super().run(operation, names, **options)


def _list_simulated(access: NodeAccess, names: Sequence[str]) -> list[str]:
    """The demo never upgrades or reboots this machine."""
    return [name for name in names if not access.nodes[name].local]


class _DemoState(LiveState):
    def __init__(self, access: NodeAccess, seed: int) -> None:
        super().__init__(access)
        self.seed = seed

    @cached_property
    def _profiles(self) -> dict[str, NodeProfile]:
        count = sum(not node.local for node in self._access.nodes.values())
        return {profile.name: profile for profile in generate_population(count, self.seed)}

    async def _start_monitoring(self, attach: bool) -> None:
        if self._access.settings.history.on and not self.recording:
            await asyncio.to_thread(self._invent_week, time.time())
        await super()._start_monitoring(attach)
        for name, profile in self._profiles.items():
            if self.monitor:
                self.monitor.watch(name).ring = _DistantPings(profile)

    def status(self, name: str) -> Status:
        status = super().status(name)
        profile = self._profiles.get(name)
        if profile is None or (trips := status.trips).avg is None:
            return status
        base = _find_distance(profile)
        last = trips.last and _add_distance(profile, trips.last)
        return replace(status, trips=replace(trips, last=last, min=base, avg=1.2 * base, max=2 * base, jitter=base / 4))

    def _invent_week(self, now: float) -> None:
        nodes = [self._access.nodes[name] for name in self._profiles]
        with closing(RecordingWriter(self._access.locate_recording(), self._access.settings.history)) as writer:
            writer.store_nodes(self._access.nodes.values(), ())
            for since, until in ((now - WEEK, now - UNWATCHED[0]), (now - UNWATCHED[1], now)):
                writer.add_segment(self._profiles, since)
                states = [(since, node.name, (Verdict(node.name, State.OK, since), Reach(since))) for node in nodes]
                writer.add(WriteBatch(until=until, states=states))
            batch = WriteBatch()
            rows = []
            invented: dict[object, list[tuple[int, int, int, bytes, str | None]]] = {}
            for profile in self._profiles.values():
                outage = _plan_outage(profile, now)
                batch.events += _list_events(profile, *outage) if outage else ()
                key = (
                    profile.role,
                    profile.faults,
                    _find_distance(profile) if profile.index < 32 else profile.index % VARIANTS,
                    outage,
                )
                if key not in invented:
                    invented[key] = list(_invent_pieces(profile, self.seed, now, outage))
                node = writer.get_node_id(profile.name)
                rows += [(tier, node, start, 0, *cells) for tier, start, *cells in invented[key]]
            writer.add(batch)
            with writer.database.write() as cursor:
                cursor.executemany(ADD_PIECE, rows)


class _DistantPings(PingBuffer):
    def __init__(self, profile: NodeProfile) -> None:
        super().__init__()
        self._profile = profile

    def add(self, rtt: float | None, time: float = math.nan) -> None:
        super().add(rtt and _add_distance(self._profile, rtt), time)


def _find_distance(profile: NodeProfile) -> float:
    """Return the shortest round trip: to a remote site, in the server room, on the campus, or over a bad link."""
    if profile.site != "centre":
        site = 0.002 * len(profile.site)
    else:
        site = 0.0003 if profile.role in ("db", "storage") else 0.0015
    return (0.09 if SimFault.SLOW in profile.faults else site) * (1 + profile.index % 5 / 5)


def _add_distance(profile: NodeProfile, measured: float) -> float:
    """The jitter derives from the measured value, so that the table and the plots agree."""
    if not math.isfinite(measured):
        return measured
    return _find_distance(profile) * (1 + (abs(math.sin(measured * 1e9 + profile.index)) * 1e4 % 1) ** 4)


def _plan_outage(profile: NodeProfile, now: float) -> tuple[float, float] | None:
    """Every third of the first nodes was down once, for a quarter of an hour to four hours."""
    if profile.index % 3 != 1 or profile.index > 24:
        return None
    since = now - DAY * (0.3 + profile.index * 0.73 % 3.6)
    return since, since + 900 * (1 + profile.index * 7 % 16)


def _list_events(profile: NodeProfile, since: float, until: float) -> list[tuple[VerdictChanged | NodeRebooted, Reach]]:
    name = profile.name
    error = "no reply to ping or SSH"
    up = Verdict(name, State.OK, until)
    down = Verdict(name, State.CRITICAL, since, Layer.ICMP, (Reason("reach", State.CRITICAL, f"down: {error}", since),))
    return [
        (VerdictChanged(since, name, up, down), Reach(since, Layer.ICMP, error)),
        (NodeRebooted(until, name, profile.index % 2 == 0, until - 20), Reach(until)),
        (VerdictChanged(until, name, down, up), Reach(until)),
    ]


def _invent_pieces(
    profile: NodeProfile, seed: int, now: float, outage: tuple[float, float] | None
) -> Iterator[tuple[int, int, int, bytes, str | None]]:
    """Run the node's model for the time before the start: quarters of an hour for a week, and every slot of the last hour."""
    gaps = [(now - UNWATCHED[0], now - UNWATCHED[1]), *([outage] if outage else ())]
    for tier, seconds in ((COARSE, WEEK), (FINE, FINE.window + 300)):
        machine, rng = Machine(profile, seed, now), random.Random(profile.index)  # noqa: S311 - repeatable on purpose
        machine.booted += seconds
        slots = tier.window // tier.step
        pieces: dict[int, dict[str, bytearray]] = {}
        for slot in range(int(now - seconds) // tier.step + 1, int(now) // tier.step + 1):
            machine.advance((moment := slot * tier.step) + seconds)
            if not any(since <= moment < until for since, until in gaps):
                piece = pieces.setdefault(slot // slots, {})
                for name, value in _read_model(machine, tier, now - moment, rng).items():
                    if name not in piece:
                        piece[name] = bytearray(slots)
                    piece[name][slot % slots] = codec.find_scale(name).encode(value)
        for number, piece in pieces.items():
            yield tier.number, number * slots, *codec.pack_piece({name: bytes(codes) for name, codes in piece.items()})


def _read_model(machine: Machine, tier: StorageTier, age: float, rng: random.Random) -> dict[str, float]:
    """The rates follow those of `sim.proc`. Over the week, work follows the days and disks fill up."""
    profile = machine.profile
    is_coarse = tier is COARSE
    work = 0.65 + 0.35 * math.cos(math.tau * age / DAY) if is_coarse else 1.0
    cpu = work * machine.cpu
    io = work * machine.io
    received = machine.network[0] * (0.3 + (0.7 * cpu + 0.3 * io) * 7 / 3)
    disks = io * machine.disk_rate * (len(profile.hardware.disks) - 0.75)
    values = {"cpu": 100 * cpu, "mem": 100 * machine.memory, "load": work * machine.load1, "loss": 0.0}
    values |= {"net.rx": received, "net.tx": 1.7 * received, "disk.read": 0.4 * disks, "disk.write": 0.6 * disks}
    values["rtt"] = _find_distance(profile) * (1.1 + rng.random() / 5)
    for volume in profile.hardware.volumes:
        used = 100 * proc.usage(machine, volume)
        values[f"disk:{volume.mount}"] = used = used * (1 - age / WEEK * (used / 130) ** 3)
        values["disk"] = max(used, values.get("disk", 0.0))
    for index, gpu in enumerate(profile.hardware.gpus):
        _, used, works = use_gpu(machine, index)
        share = 100 * work * machine.gpu * (0.82 if index else 1) * works
        values |= {f"gpu:{index}": share, "gpu": max(share, values.get("gpu", 0.0))}
        values[f"gpu.mem.used:{index}"] = 100 * used / gpu.memory
        values[f"gpu.temp:{index}"] = machine.gpu_temperature(index) if works else 34 + index
    if profile.hardware.sensors:
        values["temp"] = machine.temperature
    if is_coarse and rng.random() < 0.01:
        values[f"{codec.PEAK}cpu"] = rng.uniform(max(80, 100 * cpu), 100)
    elif is_coarse:
        values[f"{codec.PEAK}cpu"] = 100 * cpu
    return values
