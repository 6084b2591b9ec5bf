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
from ..model import CustomCheck, Reading, Sample, clean, duration, join_key, size
from ..model.metrics import CHECK, UPDATE_COUNTS
from .blind_spots import FIND_HANG, find_failed_probes, select_spots, suggest_ignoring
from .gpus import IdleCards, compare_cards, get_gpus, restore_idle, track_idle
from .health import Rules
from .health.messages import TOP_RESOURCES
from .health.report import BlindSpot
from .probes import commands, filesystems, unfinished
from .probes.commands import Result
from .probes.faults import NETWORK_TYPES
from .probes.oom import OomKills
from .probes.packages import Packages
from .probes.probe import SKIPPED, find_maxima
from .probes.queries import Home, Queries
from .probes.sampler import SampleMetrics, SampleParts
from .probes.smart import Count, Counts
from .probes.top import MAX_PROCESSES, Process
from .queries import list_processes
from .reboots import MAX_REBOOTS, RETENTION, Reboot, identify_boot, restore_reboots

if TYPE_CHECKING:
    from ..ssh import Connection

INTERVAL = 60.0
"""Seconds between runs of a command without an interval of its own, in a monitor."""
DORMANT_INTERVAL = 1800.0
"""Seconds between questions to a Docker without a socket. It is asked at once when the socket appears."""
OOM_WINDOW = 600.0
"""Seconds for which a kill is a problem."""
SUDO_PAUSE = 86400.0
"""Seconds before a refused sudo is tried again, because nodes log each refusal. A change of sudoers ends the pause."""
MAX_RUNNING = 4
"""Per node: sshd allows ten sessions by default."""
_QUERIES = {
    "disks": ("smart.state", 1800.0),
    "containers": ("containers.failed", None),
    "mounts": ("mounts.state", None),
}
"""Function of `commands.sh` -> its rule and interval."""
_SHUTDOWN = "shutdown"
_RERUNS = "reruns"
_TOP = "top"
_SPACE = "space"
_UPDATES = "updates"


@dataclass(frozen=True, slots=True)
class _Command:
    id: str
    """Changes with the command, so that an edited check runs at once."""
    rule: str
    interval: float | None = None
    check: CustomCheck | None = None
    stamp: str = ""
    """Changes with what a query can see, so that it runs at once."""
    points: tuple[str, ...] = ()
    """The mount points that `space` is asked for."""


@dataclass(slots=True)
class _Memory:
    """What is known since the node's boot."""

    boot_id: str = ""
    results: dict[str, Result] = field(default_factory=dict)
    refused: dict[str, float] = field(default_factory=dict)
    """When sudo was refused, by program."""
    writable: list[str] = field(default_factory=list)
    oom: tuple[int, int] | None = None
    kills: list[tuple[float, int]] = field(default_factory=list)
    idle: IdleCards = field(default_factory=dict)
    gpus: dict[str, str] = field(default_factory=dict)
    """The title of each card by its key, also from earlier boots."""
    reboots: tuple[Reboot, ...] = ()
    has_rebooted: bool = False
    """Whether this boot is still missing in `reboots`."""
    failed_units: tuple[str, ...] = ()
    awaited_units: tuple[str, ...] = ()
    """Those that failed in an earlier boot, and whose timer has not run them again."""
    stamp: str = ""
    """The `Queries.stamp` to which `refused` applies."""
    defects: Counts = field(default_factory=dict)
    """Those of the disks, also from earlier boots."""

    @classmethod
    def from_json(cls, data: Any) -> _Memory:
        """Damaged data costs only the history."""

        def read(entry: Any) -> Result:
            readings = {
                clean(name): Reading(math.nan if value is None else float(value), clean(text))
                for name, (value, text) in (entry["readings"] or {}).items()
            }
            values = {clean(name): float(value) for name, value in entry["values"].items()}
            spots = tuple(BlindSpot(*(clean(text, 500) for text in spot)) for spot in entry.get("blind_spots", ()))
            sources = {clean(name): clean(source) for name, source in entry.get("sources", {}).items()}
            stamp = str(entry.get("stamp", ""))
            is_measured = bool(entry.get("is_measured", entry["readings"] is not None))
            return Result(float(entry["time"]), readings, values, spots, sources, stamp, is_measured)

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
                failed_units=tuple(map(clean, data.get("failed_units", ()))),
                awaited_units=tuple(map(clean, data.get("awaited_units", ()))),
                stamp=str(data.get("stamp", "")),
                defects={
                    clean(key): Count(int(highest), int(earlier), int(announced), float(grown))
                    for key, (highest, earlier, announced, grown) in data.get("defects", {}).items()
                },
            )
        except (LookupError, TypeError, ValueError, AttributeError, OverflowError):
            return cls()

    def to_json(self) -> dict[str, Any]:
        data = asdict(self)
        data["defects"] = {key: list(count) for key, count in self.defects.items()}
        for result in data["results"].values():
            result["blind_spots"] = list(map(list, result["blind_spots"]))
            for name, entry in result["readings"].items():
                result["readings"][name] = None if math.isnan(entry["value"]) else entry["value"], entry["text"]
        return data


class NodeCommands:
    """The commands of one node, with their latest results. `check` stores them between runs."""

    def __init__(self, stored: object = None) -> None:
        self._memory = _Memory.from_json(stored) if stored else _Memory()
        self._commands: list[_Command] = []
        self._running: set[str] = set()
        self._expired: dict[str, Result] = {}
        self._slots = asyncio.Semaphore(MAX_RUNNING)
        self._basis: tuple[object, object] = None, None
        """The slow parts and the rules from which the following were built."""
        self._parts: dict[str, Any] = {}
        self._metrics: dict[str, float] = {}
        self.home: Home | None = None
        """None while it is unknown."""

    def to_json(self) -> dict[str, Any]:
        memory = self._memory
        return (replace(memory, results=self._expired | memory.results) if self._expired else memory).to_json()

    def expire(self) -> None:
        """Run all commands again. Their stored results only serve for comparison."""
        self._expired = self._expired | self._memory.results
        self._memory.results = {}
        self._basis = None, None

    def forget_gpus(self, problems: Container[str]) -> None:
        """Accept that the cards with these problem keys were removed."""
        known = self._memory.gpus
        self._memory.gpus = {key: title for key, title in known.items() if join_key("gpu.state", key) not in problems}
        self._basis = None, None

    # ---- samples ----

    def extend(self, sample: Sample, rules: Rules) -> None:
        """Add the latest results to a new sample, as metrics and as the parts `readings`, `top`, `idle`, `pending` and `blind_spots`."""
        parts = sample.parts
        metrics = sample.metrics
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
        results = self._memory.results
        part = slow.get("queries")
        queries = part if isinstance(part, Queries) else Queries()
        self.home = queries.home if queries is part else None
        if self._memory.stamp != queries.stamp:
            self._memory.stamp = queries.stamp
            self._memory.refused = {}
        spots = list(find_failed_probes(slow, queries.failed, rules))
        points: tuple[str, ...] = ()
        values: dict[str, float] = {}
        if queries.mounts:
            slow, points = self._add_private_mounts(slow, queries.mounts, rules, spots)
            values |= filesystems.metrics(slow["filesystems"] if isinstance(slow["filesystems"], tuple) else ())
        stamp = f"{queries.stamp} {rules.sudo}"
        self._commands = [
            _Command(name, rule, DORMANT_INTERVAL, stamp=f"{stamp} dormant")
            if name == "containers" and queries.is_dormant
            else _Command(name, rule, interval, stamp=stamp)
            for name, (rule, interval) in _QUERIES.items()
            if name in queries.needed and rule in rules.metrics
        ]
        if points:
            self._commands.append(_Command(_SPACE, "disk", stamp=f"{stamp} {points}", points=points))
        if rules.counts_updates and isinstance(packages := slow.get("packages"), Packages) and packages.age is not None:
            # An upgrade changes the stamp all the time.
            last = results.get(_UPDATES)
            state = last.stamp if last and packages.broken is None else f"{packages.stamp} {packages.has_old_lists}"
            self._commands.append(_Command(_UPDATES, "", 6 * 3600.0, stamp=state))
            values |= last.values if last else {}
        if "updates.unknown" in rules.metrics and isinstance(packages := slow.get("packages"), Packages):
            values["updates.unknown"] = float(_is_count_unknown(packages, results.get(_UPDATES), rules))
        self._commands += [_Command(_identify(check), CHECK, check.interval, check) for check in rules.checks]
        self._commands += [_Command(_SHUTDOWN, "")] if self._memory.has_rebooted else []
        self._commands += [_Command(_RERUNS, "")] if self._memory.awaited_units else []
        for id in results.keys() - {_TOP, *(command.id for command in self._commands)}:
            del results[id]
        if all(command.id in results for command in self._commands):
            self._expired = {}
        readings: dict[str, dict[str, Reading]] = {}
        for part in slow.get("faults"), slow.get("restarts"):
            readings |= part if isinstance(part, dict) else {}
        if "fs.readonly" in readings:
            readings["fs.readonly"] = self._find_turned_read_only(readings["fs.readonly"])
            if queries.stamp and "mounts" not in queries.needed:
                readings["mounts.state"] = {}
        kills = slow.get("oom")
        if isinstance(kills, OomKills):
            readings["oom.kills"] = {"": self._count_kills(kills, sample.time)}
        memory = self._memory
        gpus = get_gpus(slow)
        units = slow.get("units")
        if isinstance(units, tuple) and isinstance(running := slow.get("unfinished"), tuple):
            memory.failed_units = tuple({unit.name for unit in units} | set(running).intersection(memory.failed_units))
        if gpus or (memory.gpus and slow.get("gpus") not in (None, SKIPPED)):
            readings["gpu.state"] = compare_cards(memory.gpus, gpus)
            memory.idle = track_idle(memory.idle, gpus, slow["taken"]["gpus"])
        for command in self._commands:
            result = results.get(command.id)
            check = command.check
            if check:
                if queries.home.hangs:
                    result = _describe_failure(check, f"cannot run: {queries.home.point} hangs")
                check_readings = result.readings if result and result.readings else {check.name: Reading(math.nan)}
                readings.setdefault(CHECK, {}).update(check_readings)
                values |= dict(result.values) if result else {}
            elif result:
                spots += result.blind_spots
                if result.is_measured and command.rule and command.id != _SPACE:
                    readings[command.rule] = dict(result.readings)
        home = queries.home
        if home.hangs:
            readings.setdefault("mounts.state", {})[home.point] = Reading(
                2.0, f"{home.point} hangs: no reply from {home.source}"
            )
        top = results.get(_TOP)
        frequent = [results[command.id] for command in self._commands if command.id in results and not command.interval]
        self._metrics = {**find_maxima(readings), **values}
        self._parts = {
            **slow,
            "readings": readings,
            "queried_at": min((result.time for result in frequent), default=sample.time),
            "idle": memory.idle,
            "reboots": memory.reboots,
            "awaited_units": memory.awaited_units,
            "top": {name: reading.text for name, reading in top.readings.items()} if top else {},
            "pending": any(
                command.id not in results or results[command.id].stamp != command.stamp
                for command in self._commands
                if command.id != _UPDATES or not UPDATE_COUNTS.isdisjoint(rules.metrics)
            ),
            "blind_spots": select_spots(spots, sample.node, rules) if spots else (),
        }

    def _follow_boots(self, sample: Sample) -> None:
        memory = self._memory
        boot = identify_boot(sample)
        if boot.startswith(memory.boot_id):  # either may be unknown, or lack the start of a container
            memory.boot_id = boot
        elif not memory.boot_id.startswith(boot):
            containers = (self._expired | memory.results).get("containers")
            self._memory = _Memory(boot, gpus=memory.gpus, reboots=memory.reboots, has_rebooted=True)
            self._expired = {}
            self._memory.defects = memory.defects
            self._memory.awaited_units = tuple({*memory.failed_units, *memory.awaited_units})
            if containers:  # a reboot does not repair those that cannot be seen
                self._memory.results["containers"] = containers.hide()
        self._memory.reboots = tuple(reboot for reboot in memory.reboots if sample.time - reboot.noticed < RETENTION)

    async def _record_reboot(self, connection: Connection, sample: Sample, sudo: bool) -> Result:
        from .shutdown import read_shutdown

        memory = self._memory
        booted = sample.time - sample.metrics.get("uptime", 0.0)
        reboot = Reboot(sample.node, memory.boot_id, booted, sample.time, await read_shutdown(connection, sudo))
        memory.reboots = (*memory.reboots, reboot)[-MAX_REBOOTS:]
        memory.has_rebooted = False
        return Result(0.0)

    async def _follow_reruns(self, connection: Connection, sample: Sample) -> Result:
        memory = self._memory
        with suppress(ShellError):
            done = await connection.run(
                commands.SHELL, input=unfinished.build_query(memory.awaited_units), timeout=10, limit=commands.LIMIT
            )
            memory.awaited_units = unfinished.parse_awaited(done.stdout, sample.metrics.get("uptime", 0.0))
        return Result(0.0)

    def _add_private_mounts(
        self, slow: Mapping[str, Any], mounts: bytes, rules: Rules, spots: list[BlindSpot]
    ) -> tuple[Mapping[str, Any], tuple[str, ...]]:
        """Return the parts with the file systems that root has measured, and the mount points that need root. Adds to `spots`."""
        own = slow.get("filesystems.own", slow.get("filesystems"))  # a check extends its sample twice
        systems = own if isinstance(own, tuple) else ()
        points = []
        readings = self._memory.results.get(_SPACE, Result()).readings
        for point, line in filesystems.find_unmeasured(mounts, systems).items():
            if line.startswith(filesystems.RISKY):
                text = f"{point} is not watched: it is below a mount that can hang"
                spots.append(
                    BlindSpot("disk", point, text, f"mount it elsewhere, or {suggest_ignoring('disk', point)}")
                )
            elif rules.find("disk", point):
                points.append(point)
                systems += filesystems.parse_one(line, readings[point].text) if point in readings else ()
        return {**slow, "filesystems.own": own, "filesystems": systems or own}, tuple(points)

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
        ahead = max(0, -new) if counters.by_jobs > by_jobs else 0
        memory.oom = counters.total + ahead, counters.by_jobs
        # A kill lies in the future if the clock was set back.
        memory.kills = [(min(when, now), count) for when, count in memory.kills if now - when < OOM_WINDOW]
        if new > 0:
            memory.kills.append((now, new))
        count = sum(count for _, count in memory.kills)
        return Reading(float(count), f"out of memory: the kernel killed {count} process{'es' * (count != 1)}")

    # ---- commands ----

    def take_due(self, sample: Sample, rules: Rules, direct: bool = False) -> list[_Command]:
        """Return the commands that the caller must now `run`. `direct` is for a check, which cron may start a little early."""
        if self.home and self.home.hangs:
            return []  # each session would hang too, and stay
        results = self._memory.results
        wanted = self._commands
        for name in TOP_RESOURCES.keys() & rules.zones.keys():
            low, high = rules.zones[name]
            value = sample.metrics.get(name)
            if value is not None and not low <= value <= high:
                wanted = [*wanted, _Command(_TOP, "")]
                break
        else:
            results.pop(_TOP, None)  # the next alert has its own
        due = []
        for command in wanted:
            pause = 0.95 * (command.interval or 0) if direct else command.interval or INTERVAL
            last = results.get(command.id)
            is_fresh = last and last.stamp == command.stamp and 0 <= sample.time - last.time < pause
            if command.id not in self._running and not is_fresh:
                self._running.add(command.id)
                due.append(command)
        return due

    async def run(self, command: _Command, connection: Connection, sample: Sample, sudo: bool) -> None:
        """Store the result, unless the connection ends."""
        before = self._memory.results.get(command.id) or self._expired.get(command.id) or Result(0.0)
        try:
            async with self._slots:
                if command.check:
                    result = await _run_check(command.check, connection)
                elif command.id == _SHUTDOWN:
                    result = await self._record_reboot(connection, sample, sudo)
                elif command.id == _RERUNS:
                    result = await self._follow_reruns(connection, sample)
                elif command.id == _UPDATES:
                    result = await _count_updates(connection)
                elif command.id == _TOP:
                    result = await _find_top(connection)
                else:
                    result = await self._query(command, connection, before, sample, sudo)
        except SshError:
            return
        finally:
            self._running.discard(command.id)
        self._memory.results[command.id] = replace(result, time=sample.time, stamp=command.stamp)
        self._basis = None, None

    def give_up(self, command: _Command) -> None:
        """Record that a check had no time left for a command. It stays due."""
        check = command.check
        if check:
            self._memory.results[command.id] = _describe_failure(check, "did not finish within --max-runtime")
        elif command.rule:
            before = self._memory.results.get(command.id) or Result()
            spots = _describe_failed_query(command, "did not finish within --max-runtime", "raise --max-runtime")
            self._memory.results[command.id] = before.hide(*spots)
        self._basis = None, None

    async def _query(
        self, command: _Command, connection: Connection, before: Result, sample: Sample, sudo: bool
    ) -> Result:
        refused = self._memory.refused
        paused = [program for program, when in refused.items() if 0 <= sample.time - when < SUDO_PAUSE]
        script = commands.build_input(command.id, NETWORK_TYPES, sudo=sudo, refused=paused)
        output = None
        with suppress(ShellError):
            done = await connection.run(commands.SHELL, input=script, timeout=2 * INTERVAL, limit=commands.LIMIT)
            output = None if done.truncated else commands.strip_noise(done.stdout)
        if output is None:
            return before.hide(*_describe_failed_query(command, "failed", FIND_HANG))
        for program in re.findall(rb"^@refused (gridtui-visibility|smartctl|docker|podman|stat)$", output, re.M):
            refused[program.decode()] = sample.time
        if command.id == "disks":
            return commands.parse_disks(output, before, self._memory.defects, sample.time)
        if command.id == "containers":
            now = sample.time + sample.metrics.get("clock", 0.0)
            return commands.parse_containers(output, before, now, sample.metrics.get("uptime", math.inf))
        return commands.parse_space(output, command.points) if command.points else commands.parse_mounts(output)


def _describe_failed_query(command: _Command, why: str, fix: str) -> list[BlindSpot]:
    subjects = {point: f"{point} is" for point in command.points} or {"": f"{command.id} are"}
    return [
        BlindSpot(command.rule, name, f"{subject} not watched: the query {why}", fix)
        for name, subject in subjects.items()
    ]


def _identify(check: CustomCheck) -> str:
    digest = hashlib.sha256(f"{check.sudo} {check.timeout} {check.command}".encode(errors="replace")).hexdigest()
    return f"{check.name} {digest[:4]}"  # too short to reveal a secret


def _describe_failure(check: CustomCheck, text: str) -> Result:
    return Result(0.0, {check.name: Reading(3.0, f"check {check.name} {text}")}, {f"{CHECK}.{check.name}": 3.0})


async def _run_check(check: CustomCheck, connection: Connection) -> Result:
    script = commands.build_input("plugin", f"{check.timeout:g}", check.command, sudo=check.sudo)
    started = time.monotonic()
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
    return Result(0.0, {check.name: reading}, {f"{CHECK}.{check.name}": reading.value, **values})


def _is_count_unknown(packages: Packages, counted: Result | None, rules: Rules) -> bool:
    """Whether a threshold on the number of updates would pass only because they could not all be counted."""
    if packages.age is None:
        return True
    if counted is None or packages.has_old_lists:  # the count is on its way, or the rule `updates.age` warns
        return False
    wanted = UPDATE_COUNTS.intersection(rules.metrics)
    return "updates.unknown" in counted.values or not wanted.issubset(counted.values)


async def _count_updates(connection: Connection) -> Result:
    from .probes import updates

    try:
        done = await connection.run(
            updates.COMMAND, input=updates.build_count_input(), timeout=3 * INTERVAL, limit=commands.LIMIT
        )
        return Result(0.0, values=updates.parse_updates(updates.split_sections(done.stdout)).count())
    except (ProbeError, ShellError):
        return Result(0.0)


async def _find_top(connection: Connection) -> Result:
    try:
        return Result(0.0, describe_top(await list_processes(connection, MAX_PROCESSES)))
    except (ProbeError, ShellError):
        return Result(0.0)


def describe_top(processes: Iterable[Process]) -> dict[str, Reading]:
    """Name the program and user with the most memory and the most load. Processes that wait for a CPU or a disk are load too."""
    memory = Counter[str]()
    load = Counter[str]()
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
