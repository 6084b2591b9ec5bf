"""The invented distances and history of the demo's nodes.

The simulated nodes are on loopback and have just started. So this module invents their distance, which is the time of a
ping, and their last week.

A recording divides time into slots, in two tiers: coarse slots of a quarter of an hour, and fine ones. A piece holds
the values of many consecutive slots, one byte each.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from functools import cached_property

from ...events import NodeRebooted, VerdictChanged
from ...model import Layer, Reach, Reason, State, Status, Verdict
from ...monitor.history import PingBuffer
from ...monitor.recorder import codec
from ...monitor.recorder.schema import COARSE, DAY, FINE, StorageTier
from ...monitor.recorder.writer import ADD_PIECE, RecordingWriter, WriteBatch
from ...nodes.access import NodeAccess
from ...nodes.live import LiveState
from ...sim import proc
from ...sim.machine import Machine
from ...sim.pools import measure_pools
from ...sim.population import NodeProfile, find_distance, generate_population
from ...sim.probe_loop import use_gpu

WEEK = 7 * DAY
UNWATCHED = (4.6 * DAY, 4.2 * DAY)
"""The history has a gap between these two ages, in seconds, as if nobody had monitored the nodes."""
VARIANTS = 4
"""Nodes of one role beyond this number repeat the values of an earlier one, so that a large demo starts quickly."""
_MAX_DISTINCT_NODES = 32
"""Up to this index, nodes share their history only if they also have the same distance."""

_Period = tuple[float, float]
"""A start and an end, in seconds since the epoch."""
_Piece = tuple[int, int, int, bytes, str | None]
"""A node's values for one stretch of time, as the recording stores them: tier, start, slots, body and names."""


class DemoState(LiveState):
    """The live state of the demo's nodes, with invented round trips and an invented history."""

    def __init__(self, access: NodeAccess, seed: int) -> None:
        super().__init__(access)
        self.seed = seed

    @cached_property
    def _profiles(self) -> dict[str, NodeProfile]:
        count = sum(not node.local for node in self._access.nodes.values())
        return {profile.name: profile for profile in generate_population(count, self.seed)}

    async def _start_monitoring(self, attach: bool) -> None:
        """Invent the last week if history is on and has no recording yet. Then monitor, with invented round trips."""
        if self._access.settings.history.on and not self.recording:
            await asyncio.to_thread(self._invent_week, time.time())
        await super()._start_monitoring(attach)
        for name, profile in self._profiles.items():
            if self.monitor:
                monitored_node = self.monitor.watch(name)  # only looks the node up
                monitored_node.ring = _DistantPings(profile)  # the buffer of its recent pings

    def status(self, name: str) -> Status:
        """Return a node's status, with the statistics of its round trips replaced by invented ones."""
        status = super().status(name)
        profile = self._profiles.get(name)
        trips = status.trips
        if profile is None or trips.avg is None:  # the node is real, or has answered no ping
            return status

        distance = find_distance(profile)
        last = _add_distance(profile, trips.last) if trips.last else trips.last
        invented = replace(trips, last=last, min=distance, avg=1.2 * distance, max=2 * distance, jitter=distance / 4)
        return replace(status, trips=invented)

    def _invent_week(self, now: float) -> None:
        """Write the recording of a week that ends `now`: when the nodes were watched, their outages and metrics."""
        nodes = [self._access.nodes[name] for name in self._profiles]
        gap_start, gap_end = _find_gap(now)
        with closing(RecordingWriter(self._access.locate_recording(), self._access.settings.history)) as writer:
            writer.store_nodes(self._access.nodes.values(), sources=())
            # A segment is a period of uninterrupted recording. Each node begins both of them healthy and reachable.
            for since, until in ((now - WEEK, gap_start), (gap_end, now)):
                writer.add_segment(self._profiles, since)
                states = []
                for node in nodes:
                    healthy = Verdict(node.name, State.OK, since)
                    reachable = Reach(since)
                    states.append((since, node.name, (healthy, reachable)))
                writer.add(WriteBatch(until=until, states=states))
            self._write_events_and_metrics(writer, now)

    def _write_events_and_metrics(self, writer: RecordingWriter, now: float) -> None:
        """Write each node's outage, if it has one, and its metrics. Similar nodes get the same metrics."""
        batch = WriteBatch()
        rows = []
        pieces_by_kind: dict[object, list[_Piece]] = {}
        for profile in self._profiles.values():
            outage = _plan_outage(profile, now)
            if outage:
                batch.events += _list_events(profile, *outage)

            # Simulating a week is slow, so nodes that agree in `kind` share the result.
            kind = (profile.role, profile.faults, _choose_variant(profile), outage)
            if kind not in pieces_by_kind:
                pieces_by_kind[kind] = list(_invent_pieces(profile, self.seed, now, outage))

            node_id = writer.get_node_id(profile.name)
            segment_id = 0  # the pieces belong to no particular segment of the recording
            for tier, start, slots, body, names in pieces_by_kind[kind]:
                rows.append((tier, node_id, start, segment_id, slots, body, names))

        writer.add(batch)
        with writer.database.write() as cursor:
            cursor.executemany(ADD_PIECE, rows)


class _DistantPings(PingBuffer):
    """A node's recent pings, each replaced by one with its invented distance."""

    def __init__(self, profile: NodeProfile) -> None:
        super().__init__()
        self._profile = profile

    def add(self, rtt: float | None, time: float = math.nan) -> None:
        if rtt:  # the round-trip time, if the ping was answered
            rtt = _add_distance(self._profile, rtt)
        super().add(rtt, time)


def _choose_variant(profile: NodeProfile) -> float:
    """Return a number that two otherwise similar nodes must have in common to share their history.

    The first nodes need the same distance. The many later nodes of a large demo take turns among a few variants.
    """
    if profile.index < _MAX_DISTINCT_NODES:
        return find_distance(profile)
    return profile.index % VARIANTS


def _add_distance(profile: NodeProfile, measured: float) -> float:
    """Replace a round trip that was measured on loopback by one of between one and two times the node's distance.

    The jitter derives from the measured value, so that the table and the plots agree.
    """
    if not math.isfinite(measured):
        return measured
    pseudo_random = abs(math.sin(measured * 1e9 + profile.index)) * 1e4 % 1  # from 0 to 1
    jitter = pseudo_random**4  # mostly small
    return find_distance(profile) * (1 + jitter)


def _find_gap(now: float) -> _Period:
    """Return the period in which nobody watched the nodes."""
    start_age, end_age = UNWATCHED
    return now - start_age, now - end_age


def _plan_outage(profile: NodeProfile, now: float) -> _Period | None:
    """Return the period in which a node was down, or None. Every third of the first nodes was down once."""
    if profile.index % 3 != 1 or profile.index > 24:  # leaves the nodes 1, 4, 7 and so on up to 22
        return None
    # The factors only scatter the values.
    days_ago = 0.3 + profile.index * 0.73 % 3.6
    quarter_hours = 1 + profile.index * 7 % 16
    since = now - DAY * days_ago
    quarter_hour = 15 * 60
    return since, since + quarter_hour * quarter_hours


def _list_events(profile: NodeProfile, since: float, until: float) -> list[tuple[VerdictChanged | NodeRebooted, Reach]]:
    """Return the events of an outage: the node goes down, reboots and recovers. Each has the node's reachability.

    A verdict is a node's health. A `Reach` with only a time means that the node is reachable.
    """
    name = profile.name
    error = "no reply to ping or SSH"
    up = Verdict(name, State.OK, until)
    reason = Reason(rule="reach", state=State.CRITICAL, text=f"down: {error}", since=since)
    down = Verdict(name, State.CRITICAL, since, layer=Layer.ICMP, reasons=(reason,))
    return [
        (VerdictChanged(since, name, before=up, after=down), Reach(since, failed=Layer.ICMP, error=error)),
        (NodeRebooted(until, name, clean=profile.index % 2 == 0, booted=until - 20), Reach(until)),
        (VerdictChanged(until, name, before=down, after=up), Reach(until)),
    ]


def _invent_pieces(profile: NodeProfile, seed: int, now: float, outage: _Period | None) -> Iterator[_Piece]:
    """Yield a node's metrics for the time before the start: coarse ones for a week, and fine ones for the last hour."""
    gaps = [_find_gap(now)]
    if outage:
        gaps.append(outage)
    # A tier's `step` is the seconds of one slot, and its `window` those of one piece. The fine tier gets 5 min more.
    for tier, seconds in ((COARSE, WEEK), (FINE, FINE.window + 300)):
        slots_per_piece = tier.window // tier.step
        # For each piece's number and each metric: one encoded byte for each slot.
        pieces: dict[int, dict[str, bytearray]] = {}
        for slot, values in _simulate_slots(profile, seed, now, tier, seconds, gaps):
            piece_number, position = divmod(slot, slots_per_piece)
            piece = pieces.setdefault(piece_number, {})
            for name, value in values.items():
                if name not in piece:
                    piece[name] = bytearray(slots_per_piece)
                scale = codec.find_scale(name)  # maps this metric's values to bytes
                piece[name][position] = scale.encode(value)

        for piece_number, piece in pieces.items():
            # The number of slots, the packed bytes, and the names of the metrics that not every piece has.
            slots, body, names = codec.pack_piece({name: bytes(codes) for name, codes in piece.items()})
            first_slot = piece_number * slots_per_piece
            yield tier.number, first_slot, slots, body, names


def _simulate_slots(
    profile: NodeProfile, seed: int, now: float, tier: StorageTier, seconds: float, gaps: Sequence[_Period]
) -> Iterator[tuple[int, dict[str, float]]]:
    """Run a node's model for the last `seconds`. Yield the number and the metrics of each slot outside the `gaps`."""
    machine = Machine(profile, seed, now)
    rng = random.Random(profile.index)  # noqa: S311 - repeatable on purpose
    # The model begins at `now`, but the slots are in the past. So all of its times are shifted forward by `seconds`.
    machine.booted += seconds

    first_slot = int(now - seconds) // tier.step + 1
    last_slot = int(now) // tier.step
    for slot in range(first_slot, last_slot + 1):
        moment = slot * tier.step
        machine.advance(moment + seconds)
        if not any(since <= moment < until for since, until in gaps):
            yield slot, _read_model(machine, tier, now - moment, rng)


def _read_model(machine: Machine, tier: StorageTier, age: float, rng: random.Random) -> dict[str, float]:
    """Return a simulated machine's metrics for a slot that is `age` seconds old.

    The factors are those with which `sim.proc` produces the live values, so that the history joins them smoothly.
    """
    profile = machine.profile
    is_coarse = tier is COARSE
    # Over the week, the work follows the days: between 30 % and 100 % of the model's.
    work = 0.65 + 0.35 * math.cos(math.tau * age / DAY) if is_coarse else 1.0
    cpu = work * machine.cpu
    io = work * machine.io
    mean_traffic = machine.network[0]  # of the first interface, in bytes per second
    activity = 0.7 * cpu + 0.3 * io
    # Traffic has a steady part, and a part that follows the activity. At an activity of 0.3, they add up to the mean.
    received = mean_traffic * (0.3 + activity * 7 / 3)
    busy_disks = len(profile.hardware.disks) - 0.75  # the system disk counts only as a quarter
    disk_traffic = io * machine.disk_rate * busy_disks
    values = {
        "cpu": 100 * cpu,
        "mem": 100 * machine.memory,
        "load": work * machine.load1,
        "loss": 0.0,
        "net.rx": received,
        "net.tx": 1.7 * received,
        "disk.read": 0.4 * disk_traffic,
        "disk.write": 0.6 * disk_traffic,
        "rtt": find_distance(profile) * (1.1 + rng.random() / 5),
        **_read_volumes(machine, age),
        **_read_gpus(machine, work),
    }
    if profile.hardware.sensors:
        values["temp"] = machine.temperature

    if is_coarse:  # these slots also have the highest value, and one in a hundred has a spike
        has_spike = rng.random() < 0.01
        values[f"{codec.PEAK}cpu"] = rng.uniform(max(80, 100 * cpu), 100) if has_spike else 100 * cpu
    return values


def _read_volumes(machine: Machine, age: float) -> dict[str, float]:
    """Return how full each file system and pool was `age` seconds ago, in percent, and as `disk` the fullest."""
    values: dict[str, float] = {}
    for volume in machine.profile.hardware.volumes:
        used_now = 100 * proc.usage(machine, volume)
        weekly_growth = (used_now / 130) ** 3  # the fuller it is now, the faster it has filled up
        used = used_now * (1 - age / WEEK * weekly_growth)
        values[f"disk:{volume.mount}"] = used
        values["disk"] = max(used, values.get("disk", 0.0))
    for series, percent in measure_pools(machine).items():
        values[series] = percent * (1 - age / WEEK * 0.1)
    return values


def _read_gpus(machine: Machine, work: float) -> dict[str, float]:
    """Return each GPU's load, memory and temperature, and as `gpu` the highest load. `work` scales the load."""
    values: dict[str, float] = {}
    for index, gpu in enumerate(machine.profile.hardware.gpus):
        _uuid, memory_used, is_working = use_gpu(machine, index)
        factor = 1 if index == 0 else 0.82  # the first card works hardest
        load = 100 * work * machine.gpu * factor if is_working else 0.0
        values[f"gpu:{index}"] = load
        values["gpu"] = max(load, values.get("gpu", 0.0))
        values[f"gpu.mem.used:{index}"] = 100 * memory_used / gpu.memory
        values[f"gpu.temp:{index}"] = machine.gpu_temperature(index) if is_working else 34 + index
    return values
