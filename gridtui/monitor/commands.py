"""Add to a node's samples what the probe loop cannot measure: custom checks, slow queries, and faults that only their history shows."""

from __future__ import annotations

import asyncio
import hashlib
import math
import re
import time
from collections import Counter
from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from typing import TYPE_CHECKING, Any

from ..errors import ProbeError, ShellError, SshError
from ..model import CustomCheck, Reading, Sample, Unsupported, clean, duration, join_key, size
from ..model.metrics import CHECK
from .gpus import IdleCards, compare_cards, get_gpus, restore_idle, track_idle
from .health import Rules
from .health.messages import TOP_RESOURCES
from .probes import commands
from .probes.faults import NETWORK_TYPES
from .probes.oom import OomKills
from .probes.probe import find_maxima
from .probes.sampler import SampleMetrics, SampleParts
from .probes.top import MAX_PROCESSES, Process
from .queries import list_processes
from .reboots import MAX_REBOOTS, RETENTION, Reboot, identify_boot, restore_reboots

if TYPE_CHECKING:
    from ..ssh import Connection

INTERVAL = 60.0
"""Seconds between runs of a command without an interval of its own, in a monitor."""
OOM_WINDOW = 600.0
"""Seconds for which a kill is a problem."""
SUDO_PAUSE = 86400.0
"""Seconds before a refused sudo is tried again, because nodes log each refusal."""
MAX_RUNNING = 4
"""Per node: sshd allows ten sessions by default."""
_QUERIES = {
    "disks": ("smart.state", 1800.0),
    "containers": ("containers.failed", None),
    "mounts": ("mounts.state", None),
}
"""Function of `commands.sh` -> its rule and interval."""
_TOP, _SHUTDOWN = "top", "shutdown"


@dataclass(frozen=True, slots=True)
class _Command:
    id: str
    """Changes with the command, so that an edited check runs at once."""
    rule: str
    interval: float | None = None
    check: CustomCheck | None = None


@dataclass(frozen=True, slots=True)
class _Result:
    time: float
    readings: Mapping[str, Reading] | None = None
    """None if the query failed."""
    values: Mapping[str, float] = field(default_factory=dict)
    """Performance data."""
    problem: str = ""
    """What cannot be watched, and why."""


@dataclass(slots=True)
class _Memory:
    """What is known since the node's boot."""

    boot_id: str = ""
    results: dict[str, _Result] = field(default_factory=dict)
    refused: dict[str, float] = field(default_factory=dict)
    """When sudo was refused, by query."""
    writable: list[str] = field(default_factory=list)
    oom: tuple[int, int] | None = None
    kills: list[tuple[float, int]] = field(default_factory=list)
    idle: IdleCards = field(default_factory=dict)
    gpus: dict[str, str] = field(default_factory=dict)
    """The title of each card by its key, also from earlier boots."""
    reboots: tuple[Reboot, ...] = ()
    has_rebooted: bool = False
    """Whether this boot is still missing in `reboots`."""

    @classmethod
    def from_json(cls, data: Any) -> _Memory:
        """Damaged data costs only the history."""

        def read(entry: Any) -> _Result:
            found = entry["readings"] and {
                clean(name): Reading(math.nan if value is None else float(value), clean(text))
                for name, (value, text) in entry["readings"].items()
            }
            values = {clean(name): float(value) for name, value in entry["values"].items()}
            return _Result(float(entry["time"]), found, values, clean(entry["problem"]))

        try:
            return cls(
                data["boot_id"],
                {id: read(entry) for id, entry in data["results"].items()},
                {id: float(when) for id, when in data["refused"].items()},
                list(map(str, data["writable"])),
                (int(data["oom"][0]), int(data["oom"][1])) if data["oom"] else None,
                [(float(when), int(count)) for when, count in data["kills"]],
                restore_idle(data.get("idle")),
                {clean(key): clean(title) for key, title in data.get("gpus", {}).items()},
                reboots=restore_reboots(data),
                has_rebooted=data.get("has_rebooted") is True,
            )
        except (LookupError, TypeError, ValueError, AttributeError, OverflowError):
            return cls()

    def to_json(self) -> dict[str, Any]:
        data = asdict(self)
        for result in data["results"].values():
            for name, entry in (result["readings"] or {}).items():
                result["readings"][name] = None if math.isnan(entry["value"]) else entry["value"], entry["text"]
        return data


class NodeCommands:
    """The commands of one node, with their latest results. `check` stores them between runs."""

    def __init__(self, stored: object = None) -> None:
        self._memory = _Memory.from_json(stored) if stored else _Memory()
        self._commands: list[_Command] = []
        self._running: set[str] = set()
        self._expired: dict[str, _Result] = {}
        self._slots = asyncio.Semaphore(MAX_RUNNING)
        self._basis: tuple[object, object] = None, None
        """The slow parts and the rules from which the following were built."""
        self._parts: dict[str, Any] = {}
        self._metrics: dict[str, float] = {}

    def to_json(self) -> dict[str, Any]:
        memory = self._memory
        return (replace(memory, results=self._expired | memory.results) if self._expired else memory).to_json()

    def expire(self) -> None:
        """Run all commands again. Their stored results only serve for comparison."""
        self._expired, self._memory.results = self._memory.results, {}

    def forget_gpus(self, problems: Container[str]) -> None:
        """Accept that the cards with these problem keys were removed."""
        known = self._memory.gpus
        self._memory.gpus = {key: title for key, title in known.items() if join_key("gpu.state", key) not in problems}
        self._basis = None, None

    # ---- samples ----

    def extend(self, sample: Sample, rules: Rules) -> None:
        """Add the latest results to a new sample, as metrics and as the parts `readings`, `top`, `idle`, `pending` and `unwatched`."""
        parts, metrics = sample.parts, sample.metrics
        if type(parts) is SampleParts and type(metrics) is SampleMetrics and metrics.eager:
            stale = self._metrics
            if parts.slow is not self._basis[0] or rules is not self._basis[1]:
                self._basis = parts.slow, rules
                self._rebuild(sample, parts.slow, rules)
            if parts.slow.get("readings"):  # extended before
                for name in stale:
                    metrics.eager.pop(name, None)
            parts.slow = self._parts
            metrics.eager.update(self._metrics)

    def _rebuild(self, sample: Sample, slow: Mapping[str, Any], rules: Rules) -> None:
        self._follow_boots(sample)
        results, needed = self._memory.results, slow.get("queries")
        self._commands = [
            _Command(name, rule, interval)
            for name, (rule, interval) in _QUERIES.items()
            if isinstance(needed, frozenset) and name in needed and rule in rules.metrics
        ]
        self._commands += [_Command(_identify(check), CHECK, check.interval, check) for check in rules.checks]
        self._commands += [_Command(_SHUTDOWN, "")] if self._memory.has_rebooted else []
        for id in results.keys() - {_TOP, *(command.id for command in self._commands)}:
            del results[id]
        readings: dict[str, dict[str, Reading]] = {}
        for part in slow.get("faults"), slow.get("restarts"):
            readings |= part if isinstance(part, dict) else {}
        if "fs.readonly" in readings:
            readings["fs.readonly"] = self._find_turned_read_only(readings["fs.readonly"])
            if isinstance(needed, frozenset) and "mounts" not in needed:
                readings["mounts.state"] = {}
        if isinstance(kills := slow.get("oom"), OomKills):
            readings["oom.kills"] = {"": self._count_kills(kills, sample.time)}
        memory, gpus = self._memory, get_gpus(slow)
        if gpus or (memory.gpus and slow.get("gpus") not in (None, Unsupported("skipped"))):
            readings["gpu.state"] = compare_cards(memory.gpus, gpus)
            memory.idle = track_idle(memory.idle, gpus, slow["taken"]["gpus"])
        values: dict[str, float] = {}
        for command in self._commands:
            result = results.get(command.id)
            if check := command.check:
                found = result.readings if result and result.readings else {check.name: Reading(math.nan)}
                readings.setdefault(CHECK, {}).update(found)
                values |= dict(result.values) if result else {}
            elif result and result.readings is not None:
                readings[command.rule] = dict(result.readings)
        top = results.get(_TOP)
        self._metrics = {**find_maxima(readings), **values}
        self._parts = {
            **slow,
            "readings": readings,
            "idle": memory.idle,
            "reboots": memory.reboots,
            "top": {name: reading.text for name, reading in (top.readings or {}).items()} if top else {},
            "pending": any(command.id not in results for command in self._commands),
            "unwatched": tuple(result.problem for result in results.values() if result.problem),
        }

    def _follow_boots(self, sample: Sample) -> None:
        memory, boot = self._memory, identify_boot(sample)
        if boot.startswith(memory.boot_id):  # either may be unknown, or lack the start of a container
            memory.boot_id = boot
        elif not memory.boot_id.startswith(boot):
            self._memory, self._expired = _Memory(boot, gpus=memory.gpus, reboots=memory.reboots, has_rebooted=True), {}
        self._memory.reboots = tuple(reboot for reboot in memory.reboots if sample.time - reboot.noticed < RETENTION)

    async def _record_reboot(self, connection: Connection, sample: Sample, sudo: bool) -> _Result:
        from .shutdown import read_shutdown

        memory, booted = self._memory, sample.time - sample.metrics.get("uptime", 0.0)
        reboot = Reboot(sample.node, memory.boot_id, booted, sample.time, await read_shutdown(connection, sudo))
        memory.reboots, memory.has_rebooted = (*memory.reboots, reboot)[-MAX_REBOOTS:], False
        return _Result(0.0)

    def _find_turned_read_only(self, readings: Mapping[str, Reading]) -> dict[str, Reading]:
        before = set(self._memory.writable)
        self._memory.writable = [name for name, reading in readings.items() if not reading.text or name in before]
        return {
            name: replace(reading, value=1.0) if reading.text and name in before else reading
            for name, reading in readings.items()
        }

    def _count_kills(self, counters: OomKills, now: float) -> Reading:
        """Kills before the first sample do not count: their time is unknown."""
        memory = self._memory
        total, by_jobs = memory.oom or (counters.total, counters.by_jobs)
        new = counters.total - total - max(0, counters.by_jobs - by_jobs)
        # A job's counter is read later, and may be ahead of the total.
        memory.oom = counters.total - min(0, new) * (counters.by_jobs > by_jobs), counters.by_jobs
        memory.kills = [kill for kill in memory.kills if 0 <= now - kill[0] < OOM_WINDOW] + [(now, new)] * (new > 0)
        count = sum(count for _, count in memory.kills)
        return Reading(float(count), f"out of memory: the kernel killed {count} process{'es' * (count != 1)}")

    # ---- commands ----

    def take_due(self, sample: Sample, rules: Rules, direct: bool = False) -> list[_Command]:
        """Return the commands that the caller must now `run`. `direct` is for a check, which cron may start a little early."""
        results, wanted = self._memory.results, self._commands
        for name in TOP_RESOURCES.keys() & rules.zones.keys():
            low, high = rules.zones[name]
            if (value := sample.metrics.get(name)) is not None and not low <= value <= high:
                wanted = [*wanted, _Command(_TOP, "")]
                break
        else:
            results.pop(_TOP, None)  # the next alert has its own
        due = []
        for command in wanted:
            pause = 0.95 * (command.interval or 0) if direct else command.interval or INTERVAL
            last = results.get(command.id)
            if command.id not in self._running and not (last and 0 <= sample.time - last.time < pause):
                self._running.add(command.id)
                due.append(command)
        return due

    async def run(self, command: _Command, connection: Connection, sample: Sample, sudo: bool) -> str:
        """Store the result, unless the connection ends. Returns what cannot be watched, if that is news."""
        before = self._memory.results.get(command.id) or self._expired.get(command.id) or _Result(0.0)
        try:
            async with self._slots:
                if command.check:
                    result = await _run_check(command.check, connection)
                elif command.id == _SHUTDOWN:
                    result = await self._record_reboot(connection, sample, sudo)
                elif command.id == _TOP:
                    result = await _find_top(connection)
                else:
                    result = await self._query(command.id, connection, before, sample, sudo)
        except SshError:
            return ""
        finally:
            self._running.discard(command.id)
        self._memory.results[command.id], self._basis = replace(result, time=sample.time), (None, None)
        return result.problem if result.problem != before.problem else ""

    def give_up(self, command: _Command) -> None:
        """Record that a check had no time left for a command. It stays due."""
        if check := command.check:
            self._memory.results[command.id] = _describe_failure(check, "did not finish within --max-runtime")
            self._basis = None, None

    async def _query(self, name: str, connection: Connection, before: _Result, sample: Sample, sudo: bool) -> _Result:
        refused = self._memory.refused
        sudo = sudo and not 0 <= sample.time - refused.get(name, -math.inf) < SUDO_PAUSE
        script, output = commands.build_input(name, NETWORK_TYPES, sudo=sudo), None
        with suppress(ShellError):
            done = await connection.run(commands.SHELL, input=script, timeout=2 * INTERVAL, limit=commands.LIMIT)
            output = None if done.truncated else commands.strip_noise(done.stdout)
        if output is None:
            return _Result(0.0, problem=f"{name} are not watched: the query failed")
        if re.search(rb"^@refused$", output, re.M):
            refused[name] = sample.time
        if name == "disks":
            readings = commands.parse_disks(output, before.readings or {}) or None
        elif name == "containers":
            now = sample.time + sample.metrics.get("clock", 0.0)
            readings = commands.parse_containers(output, before.readings or {}, now)
        else:
            readings = commands.parse_mounts(output)
        problem = re.search(rb"^@problem (.*)", output, re.M)
        return _Result(0.0, readings, problem=clean(problem[1], 200) if problem else "")


def _identify(check: CustomCheck) -> str:
    digest = hashlib.sha256(f"{check.sudo} {check.timeout} {check.command}".encode(errors="replace")).hexdigest()
    return f"{check.name} {digest[:4]}"  # too short to reveal a secret


def _describe_failure(check: CustomCheck, text: str) -> _Result:
    return _Result(0.0, {check.name: Reading(3.0, f"check {check.name} {text}")}, {f"{CHECK}.{check.name}": 3.0})


async def _run_check(check: CustomCheck, connection: Connection) -> _Result:
    script, started = (
        commands.build_input("plugin", f"{check.timeout:g}", check.command, sudo=check.sudo),
        time.monotonic(),
    )
    late = _describe_failure(check, f"did not finish within {duration(check.timeout)}")
    try:
        done = await connection.run(commands.SHELL, input=script, timeout=check.timeout + 5, limit=1 << 16)
    except ShellError as error:
        return late if time.monotonic() - started >= check.timeout else _describe_failure(check, f"cannot run: {error}")
    if done.exit_status not in (0, 1, 2, 3) and time.monotonic() - started >= check.timeout:
        return late
    output = commands.strip_noise(done.stdout) or b""
    reading, data = commands.parse_plugin(check.name, done.exit_status, output, done.stderr)
    values = {f"{CHECK}.{check.name}.{label}": value for label, value in data.items()}
    return _Result(0.0, {check.name: reading}, {f"{CHECK}.{check.name}": reading.value, **values})


async def _find_top(connection: Connection) -> _Result:
    try:
        return _Result(0.0, describe_top(await list_processes(connection, MAX_PROCESSES)))
    except (ProbeError, ShellError):
        return _Result(0.0)


def describe_top(processes: Iterable[Process]) -> dict[str, Reading]:
    """Name the program and user with the most memory and the most load. Processes that wait for a CPU or a disk are load too."""
    memory, load = Counter[str](), Counter[str]()
    for process in processes:
        name = f"{process.name} (user {process.user})"
        memory[name] += process.memory
        load[name] += int(process.cpu) + 100 * (process.state in "RD")
    readings = {}
    for name, used in (+memory).most_common(1):
        readings["mem"] = Reading(0.0, f"{name}, {size(used)}")
    for name, _ in (+load).most_common(1):
        readings["cpu"] = Reading(0.0, name)
    return readings
