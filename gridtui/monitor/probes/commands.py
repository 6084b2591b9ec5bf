"""Disks, containers, mounts and custom checks: the calls of commands.sh, and parsers for its output.

Each of these queries feeds a rule of the monitor, such as `smart.state`, with a reading for each object, such as a
disk. A reading is a number, which is 0 if all is well, and a text. NaN means that the object exists but was not
measured. A "blind spot" tells the user that something is not watched, why, and what to do. `before` is always the
previous result of the same query.

Formats: `State` of `docker inspect` and `podman inspect`; the monitoring-plugins guidelines, "Plugin Output".

A blind spot is written as `BlindSpot(rule, object, text, fix)`. Its object is "" if we cannot tell what is hidden.
"""

from __future__ import annotations

import json
import math
import re
import shlex
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any

from ..._base.scripts import read_stripped_script
from ...model import Reading, clean
from ..blind_spots import FIND_HANG, PLAYBOOK, suggest_ignoring
from ..health.report import BlindSpot
from .filesystems import decode_point
from .restarts import ON_PROBATION, WINDOW, describe_loop
from .smart import Counts, evaluate_disk

SHELL = "exec /bin/sh -s gridtui-query"
LIMIT = 4 << 20
"""Output limit in bytes."""
MAX_PERFORMANCE_DATA = 50
"""Values per check."""
_MAX_PLUGIN_OUTPUT = 1 << 16
"""Bytes of a custom check's output that are parsed."""
RECENT = 3600.0
"""Seconds for which the exit of a container without a restart policy is news."""
REMEMBERED = 86400.0
"""Seconds after which such an exit is no longer a problem."""
_STOP_TOLERANCE = 5
"""Seconds. An exit that is this close to a `docker stop` is its result."""
_HARMLESS_RESTARTS = 2
"""Up to this many restarts do not show that a running or exited container keeps crashing."""
_STEADY_RUN = 30.0
"""Seconds of running after which it would be wrong to say that a container keeps restarting."""
_LOOPING = " looping"
"""After a container's name, the key in `Result.values` that marks its problem as a crash loop."""
_RESTART_GAP = 5.0
"""Seconds after an exit that may be only the moment between two runs, for which podman has no status."""
_START = b"@gridtui\n"
_STOPPED = (0, 130, 137, 143)
"""Exit statuses after `docker stop`, `docker kill` or Ctrl-C."""
_NOT_STARTED = (126, 127, 128)
"""Exit statuses that Docker records when it cannot start a container."""
# One value of a check's performance data, such as `time=120ms` or `'free space'=2,5GB`. The groups are the quoted
# label, the bare label, the number and the unit.
_DATUM = re.compile(r"(?:'((?:[^'=]|'')+)'|([^\s'=]+))=(-?(?:\d+[.,]?\d*|\.\d+)(?:[eE][-+]?\d+)?)([A-Za-z%]*)", re.A)
_FACTORS = {
    "ms": 1e-3,
    "us": 1e-6,
    "ns": 1e-9,
    "kb": 1024.0,
    "kib": 1024.0,
    "mb": 1024.0**2,
    "mib": 1024.0**2,
    "gb": 1024.0**3,
    "gib": 1024.0**3,
    "tb": 1024.0**4,
    "tib": 1024.0**4,
}
"""The seconds or bytes in each unit."""

_BAD_JSON = (ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError)
"""What reading a node's JSON raises if it is invalid, or has another shape than we expect."""

# The values of a reading, which are also the exit statuses of a custom check. 0 is OK.
_WARNING = 1.0
_CRITICAL = 2.0
_UNKNOWN = 3.0

UNMEASURED = Reading(math.nan)


@dataclass(frozen=True, slots=True)
class Result:
    """What a command has found."""

    time: float = 0.0
    """0 if the command is still due."""
    readings: Mapping[str, Reading] = field(default_factory=dict)
    values: Mapping[str, float] = field(default_factory=dict)
    """Performance data, or the time at which each container was stopped."""
    blind_spots: tuple[BlindSpot, ...] = ()
    sources: Mapping[str, str] = field(default_factory=dict)
    """The list that each container is in, or the kind of each disk. It tells if an absent one is gone or hidden."""
    stamp: str = ""
    """The stamp of the command that has given this result. If the stamp changes, the result is out of date."""
    is_measured: bool = True
    """Whether the rule has a value."""
    has_reached_node: bool = False
    """For a URL or port check: whether the node itself has accepted or refused a connection, and so is up."""

    def hide(self, *spots: BlindSpot) -> Result:
        """Return the result of a query that could not look: the same objects, all unmeasured, and these blind spots."""
        return Result(
            readings=dict.fromkeys(self.readings, UNMEASURED),
            values=self.values,
            blind_spots=spots,
            sources=self.sources,
            is_measured=False,
        )


def build_input(function: str, *words: str, sudo: bool, refused: Iterable[str] = ()) -> bytes:
    """Return the input for `SHELL`, which calls query_FUNCTION of commands.sh with the arguments `words`.

    `sudo` allows the use of `sudo -n`, except for the programs in `refused`.
    """
    folder = Path(__file__).parent
    functions = read_stripped_script(folder / "reports.sh", folder / "commands.sh")
    sudo_prefix = shlex.quote("sudo -n" if sudo else "")
    refused_programs = shlex.quote(" ".join(refused))
    call = shlex.join(("run_query", function, *words))
    return f"{functions}sudo={sudo_prefix}; refused={refused_programs}; {call}\n".encode(errors="replace")


def wrap_script(script: str, *arguments: str) -> bytes:
    """Return the input for `SHELL` that runs a script other than commands.sh. Read its output with `strip_noise`."""
    lines = [
        f"set -- {shlex.join(arguments)}",
        "export LC_ALL=C PATH=$PATH:/usr/bin:/bin",
        "exec 2>/dev/null",
        "echo",  # the login shell's output may end without a line break
        "echo @gridtui",
        f"{{\n{script}\n}} </dev/null\n",  # the braces keep the script's programs from reading the rest of it
    ]
    return "\n".join(lines).encode()


def strip_noise(stdout: bytes) -> bytes | None:
    """Remove what the login shell printed. Returns None if the script did not run."""
    _, mark, output = stdout.partition(_START)
    return output if mark else None


def suggest_access(output: bytes) -> str:
    """Return the fix for a query that needs root. `output` is that of the query."""
    if b"@confined\n" in output:  # the login runs with NoNewPrivileges, as in the systemd unit of `gridtui watch`
        return "NoNewPrivileges forbids sudo here; if this is the controller, let the inventory reach it over SSH"
    return PLAYBOOK  # the command that runs the playbook `visibility`, which lets the login see more


# ---- Disks ----


def parse_disks(output: bytes, before: Result, counts: Counts, now: float) -> Result:
    """Parse the query `disks` into a reading of each disk's health. Updates `counts`, the history of their defects.

    The output has a line `@device PATH KIND` for each disk, whose kind is `fixed`, `usb` or `virtual`. Then each line
    `@disk NAME` is followed by smartctl's reply. A disk behind a RAID controller has a name like `/dev/sda megaraid,0`.

    If smartctl cannot be run, a line `@denied ...` or `@missing ...` takes the place of the replies.
    """
    head, *pieces = re.split(rb"^@disk (.{1,100})\n", output, flags=re.M)
    devices = re.findall(rb"^@device (\S{1,100}) (\w{1,9})$", head, re.M)
    kinds = {clean(name): clean(kind) for name, kind in devices}

    if obstacle := re.search(rb"^@(denied|missing) ", head, re.M):
        has_real_disks = any(kind != "virtual" for kind in kinds.values())
        if not has_real_disks and not before.readings:
            return before.hide()  # virtual disks have no SMART data, so the user misses nothing
        why = "needs root" if obstacle[1] == b"denied" else "is not installed"
        text = f"disks are not watched: smartctl {why}"
        return before.hide(BlindSpot("smart.state", "", text, suggest_access(output)))

    # The pieces are a name and its reply, in turn. A disk that has no line `@device` counts as fixed.
    replies = {clean(name): reply for name, reply in zip(pieces[::2], pieces[1::2], strict=True)}
    kinds = dict.fromkeys(replies, "fixed") | kinds
    readings, errors = _read_disks(kinds, replies, before, counts, now)
    for name in _find_lost_disks(kinds, before.sources):
        kinds[name] = "fixed"  # it stays in `sources`, so that the next query misses it too
        errors[name] = "it has disappeared"

    spots = []
    for name, error in errors.items():
        fix = "check the disk and its cable, or " + suggest_ignoring("smart.state", name)
        spots.append(BlindSpot("smart.state", name, f"{name} is not watched: {error}", fix))
    is_measured = any(not math.isnan(reading.value) for reading in readings.values())
    return Result(readings=readings, blind_spots=tuple(spots), sources=kinds, is_measured=is_measured)


def _read_disks(
    kinds: Mapping[str, str], replies: Mapping[str, bytes], before: Result, counts: Counts, now: float
) -> tuple[dict[str, Reading], dict[str, str]]:
    """Return the reading of each disk, and the error of each disk that should have answered but has not.

    All dictionaries are by the name of the disk. `kinds` has `fixed`, `usb` or `virtual`, and `replies` has smartctl's
    output. `counts` is the history of the disks' defects, and is updated.
    """
    # A disk behind a RAID controller has a name like `/dev/sda megaraid,0`.
    has_raid_members = any("," in name for name in replies)
    readings = {}
    errors = {}
    for name, kind in kinds.items():
        reading, error = _read_disk(name, replies.get(name, b""), counts, now)
        # The volume of a RAID controller has no SMART, but its disks are read.
        may_be_raid_volume = has_raid_members and "," not in name

        if reading:
            readings[name] = reading
        elif not error:
            # A sleeping disk keeps its previous reading.
            if name in before.readings:
                readings[name] = before.readings[name]
        elif name in before.readings:  # it used to answer
            readings[name] = UNMEASURED
            errors[name] = error
        elif kind != "virtual" and not may_be_raid_volume:
            errors[name] = error
    return readings, errors


def _read_disk(name: str, reply: bytes, counts: Counts, now: float) -> tuple[Reading | None, str]:
    """Turn smartctl's reply into either a reading or an error. If the disk sleeps, return neither: (None, "").

    `counts` is the history of the disks' defects, and is updated.
    """
    try:
        disk = json.loads(reply)
        reading = evaluate_disk(name, disk, counts, now)
        if reading:
            return reading, ""
        message = "; ".join(entry["string"] for entry in disk.get("smartctl", {}).get("messages", ()))
    except _BAD_JSON:
        # An old smartctl says this of the option for JSON.
        if b"UNRECOGNIZED" in reply:
            return None, "smartctl is older than version 7"
        return None, "no reply from smartctl"

    if re.search("Device is in .{1,40} mode", message):  # such as STANDBY
        return None, ""
    return None, clean(message, limit=150) or "it reports no SMART data"


def _find_lost_disks(kinds: Mapping[str, str], earlier_kinds: Mapping[str, str]) -> list[str]:
    """Return the fixed disks that have disappeared. Both arguments have the kind of each disk, by its name."""
    fixed = {name for name, kind in kinds.items() if kind == "fixed"}
    earlier_fixed = {name for name, kind in earlier_kinds.items() if kind == "fixed"}
    if len(fixed) >= len(earlier_fixed):  # a replacement may have another name
        return []
    return sorted(earlier_fixed - kinds.keys())


# ---- Containers ----


def parse_containers(output: bytes, before: Result, now: float, uptime: float = math.inf) -> Result:
    """Parse the query `containers` into a reading for each container that has a problem, except those of jobs.

    `now` is the node's time, and `uptime` is the seconds since its boot. The containers come in several lists, or
    "sources", such as that of root's Docker. A container that had a problem before and is not listed now stays, as not
    measured, unless its list is complete.
    """
    stop_times = _parse_stop_times(output, before, now)
    report = _parse_container_report(output)

    # Each earlier problem starts as UNMEASURED. Below, it is confirmed, or deleted if we see that it has ended.
    readings = dict.fromkeys(before.readings, UNMEASURED)
    sources = dict(before.sources)
    looping = {name for name in before.readings if name + _LOOPING in before.values}
    for container in report.containers:
        name = container.name
        # `recent` is the seconds for which an exit with an error counts, if the container has no restart policy.
        if name in before.readings:
            recent = REMEMBERED
        elif container.has_terminal:
            recent = 0  # a shell exits with the status of its last command
        else:
            recent = min(RECENT, uptime)  # an exit before the boot does not count
        try:
            problem = container.find_problem(now, recent, stop_times.get(name, 0.0))
            if not problem and name in looping:
                problem = container.find_doubt(now)
        except _BAD_JSON:
            continue

        belongs_to_job = name.startswith("gridtui-")
        if problem and not belongs_to_job:
            readings[name] = Reading(_WARNING, f"container {name} {problem}")
            sources[name] = container.source
            if container.restarts > _HARMLESS_RESTARTS:
                looping.add(name)
        elif readings.get(name) is UNMEASURED and sources.get(name, container.source) == container.source:
            # The container has recovered. Two lists may have containers of the same name, so it must be in the list
            # where it had the problem. If that list is unknown, any list counts.
            del readings[name]

    for name, reading in list(readings.items()):
        if reading is UNMEASURED and report.is_complete(sources.get(name, "")):
            del readings[name]  # it was removed
    loop_marks = {name + _LOOPING: now for name in looping if name in readings}
    return Result(
        readings=readings,
        values=stop_times | loop_marks,
        blind_spots=tuple(dict.fromkeys(report.blind_spots)),
        sources={name: source for name, source in sources.items() if name in readings},
    )


def _parse_stop_times(output: bytes, before: Result, now: float) -> dict[str, float]:
    """Return when somebody has last stopped each container, from lines `@stopped NAME TIME`.

    We also keep the earlier times in `before.values` for a while, because Docker soon forgets its events, and all of
    them at a reboot.
    """
    earlier_times = {name: time for name, time in before.values.items() if not name.endswith(_LOOPING)}
    stop_times = {name: time for name, time in earlier_times.items() if now - time < REMEMBERED}
    events = re.findall(rb"^@stopped (\S{1,100}) (\d{1,11})$", output, re.M)
    for name, time in events[-1000:]:
        stop_times[clean(name)] = float(time)
    return stop_times


@dataclass(frozen=True, slots=True)
class _Container:
    """One container, as its engine describes it."""

    name: str
    source: str
    """The list that it is in, such as `root-docker`."""
    restarts: int
    has_terminal: bool
    policy: str
    """Its restart policy, such as `always` or `on-failure:3`. The script of an older release omits the number."""
    state: dict[str, Any]
    """The JSON object `State`. It is not validated, so the methods may raise any of `_BAD_JSON`."""

    def find_problem(self, now: float, recent: float, stop_time: float) -> str:
        """Return what is wrong with it, such as `is unhealthy`, or "" if nothing is.

        Without a restart policy, an exit counts for `recent` seconds. `stop_time` is that of the last `docker stop`.
        """
        status = self.state["Status"]
        exit_code = int(self.state["ExitCode"])
        if status == "restarting":
            return self._describe_restarts()
        if status == "running":
            return self._judge_running(now)

        has_exited = status in ("exited", "stopped", "dead") or (status == "created" and self.state.get("Error"))
        if not has_exited or self.state.get("StoppedByUser"):
            return ""
        # A failed start leaves the exit status of the last orderly stop. The next successful one clears the error.
        has_failed_start = self.state.get("Error") and exit_code in (0, *_STOPPED, *_NOT_STARTED)
        if has_failed_start and self.policy in ("always", "unless-stopped") and not self.state.get("OOMKilled"):
            return self._describe_failed_start()
        if exit_code == 0:
            return ""
        exit_time = self._read_time("FinishedAt")
        was_stopped_on_purpose = abs(exit_time - stop_time) < _STOP_TOLERANCE
        if was_stopped_on_purpose:
            return ""
        return self._judge_exit(exit_code, now - exit_time, recent)

    def find_doubt(self, now: float) -> str:
        """Return why it is too early to end the problem of a container that kept restarting, or "".

        A restart by hand resets the count of restarts, so a crash loop would look repaired for three more crashes.
        """
        if self.policy in ("", "no"):
            return ""
        if self.state["Status"] != "running":
            return self._find_doubt_of_stop(now)
        if now - self._read_time("StartedAt") >= WINDOW:
            return ""
        if self.restarts:
            return self._describe_recent_restarts(now)
        return "" if self._health == "healthy" else f"kept restarting, and {ON_PROBATION}"

    def _find_doubt_of_stop(self, now: float) -> str:
        """Like `find_doubt`, for a container that does not run. A stop may be only the first half of a restart."""
        if self.state["Status"] == "stopping":
            return "kept restarting, and is being stopped or restarted"
        if now - self._read_time("FinishedAt") >= _RESTART_GAP:
            return ""
        was_stopped = self.state.get("StoppedByUser") or int(self.state["ExitCode"]) in _STOPPED
        if self.restarts and not was_stopped:
            return self._describe_restarts()
        return "kept restarting, and has only just stopped"

    @property
    def _health(self) -> str:
        """The result of its health check, such as `unhealthy`, or "" if it has none."""
        health = self.state.get("Health") or self.state.get("Healthcheck") or {}
        return str(health.get("Status", ""))

    def _judge_running(self, now: float) -> str:
        """Return the problem of a running container, or ""."""
        # It may run only for the moment between two crashes. `WINDOW` is the seconds for which a restart is recent.
        if self.restarts > _HARMLESS_RESTARTS and now - self._read_time("StartedAt") < WINDOW:
            return self._describe_recent_restarts(now)
        return "is unhealthy" if self._health == "unhealthy" else ""

    def _judge_exit(self, exit_code: int, age: float, recent: float) -> str:
        """Return the problem of a container that exited with an error `age` seconds ago, or "".

        Without a restart policy, only an exit within the last `recent` seconds is a problem.
        """
        if self.policy in ("", "no"):
            if age >= recent:  # people leave failed experiments behind
                return ""
        elif self._has_restarts_left():
            if self.restarts > _HARMLESS_RESTARTS and age < _RESTART_GAP:
                return self._describe_restarts()
            cannot_start = self.state["Status"] == "dead" or exit_code in _NOT_STARTED or self.state.get("Error")
            if not cannot_start and not self.state.get("OOMKilled"):
                return ""  # the engine could have restarted it and has not, so somebody has stopped it

        # The exit is recent, or the container has used up its restarts, cannot start, or has run out of memory.
        if self.state.get("OOMKilled"):
            return "was killed for memory"
        if exit_code in _STOPPED:
            return ""
        return f"crashed with exit status {exit_code}"

    def _describe_failed_start(self) -> str:
        error = clean(str(self.state["Error"]), limit=120)
        if error == "-":  # the node has hidden it, because it may hold a secret
            engine = "podman" if self.source.endswith("podman") else "docker"
            return f"cannot start; see `{engine} inspect {self.name}`"
        return f"cannot start: {error}"

    def _describe_restarts(self) -> str:
        return describe_loop(self.restarts)

    def _describe_recent_restarts(self, now: float) -> str:
        """Describe a running container whose last restart is recent."""
        if now - self._read_time("StartedAt") < _STEADY_RUN:
            return self._describe_restarts()
        times = "once" if self.restarts == 1 else f"{self.restarts} times"
        return f"has restarted {times}, and has not yet run for 5 minutes since"

    def _has_restarts_left(self) -> bool:
        """Whether its restart policy allows another restart. Only `on-failure` has a limit, and 0 means none."""
        name, _, limit = self.policy.partition(":")
        # The script of an older release sends `on-failure` without its limit. Assume 1 then.
        return name != "on-failure" or limit == "0" or self.restarts < int(limit or 1)

    def _read_time(self, key: str) -> float:
        """Return a time in `state` as seconds since 1970."""
        return datetime.fromisoformat(self.state[key]).timestamp()


@dataclass(slots=True)
class _ContainerReport:
    """The parsed output of the query `containers`. It has several lists, or "sources", such as `root-docker`."""

    containers: list[_Container] = field(default_factory=list)
    complete_sources: set[str] = field(default_factory=set)
    blind_spots: list[BlindSpot] = field(default_factory=list)

    def is_complete(self, source: str) -> bool:
        """Whether we have seen all containers of this source."""
        if source in self.complete_sources:
            return True
        # Older releases stored no source. Such a container could be in any list.
        return not source and bool(self.complete_sources) and not self.blind_spots


def _parse_container_report(output: bytes) -> _ContainerReport:
    """Parse the lines of the query `containers`.

    `@source NAME` begins a list, and `@complete` ends it if nothing is missing. The line of a container is
    `NAME RESTARTS HAS_TERMINAL =POLICY JSON`. Lines that cannot be parsed are skipped.
    """
    report = _ContainerReport()
    source = ""
    for line in output.decode(errors="replace").split("\n"):
        match line.split(" ", 4):
            case ["@source", name]:
                source = clean(name, limit=20)
            case ["@complete"]:
                report.complete_sources.add(source)
            case ["@denied", "docker" | "podman" as engine]:
                text = f"root's {engine} containers are not watched: {engine} needs root"
                report.blind_spots.append(BlindSpot("containers.failed", "", text, suggest_access(output)))
            case ["@failed", "docker" | "podman" as engine]:
                command = f"sudo {engine} ps -a" if source.startswith("root") else f"{engine} ps -a"
                text = f"containers are not watched: `{command}` fails"
                fix = f"run `{command}` on the node to see why"
                report.blind_spots.append(BlindSpot("containers.failed", "", text, fix))
            case [name, restarts, has_terminal, policy, state]:
                with suppress(*_BAD_JSON):
                    container = _Container(
                        name=clean(name.removeprefix("/"), limit=100),
                        source=source,
                        restarts=int(restarts),
                        has_terminal=has_terminal == "true",
                        policy=policy[1:],  # without the `=`
                        state=json.loads(state),
                    )
                    report.containers.append(container)
    return report


# ---- Mounts ----


def parse_space(output: bytes, points: Iterable[str]) -> Result:
    """Parse the query `space`, in which root has run `stat -f`, for these mount points.

    The text of each reading has the six numbers of `stat -f`. A mount point without them gets a blind spot.
    """
    # Block size, blocks, free blocks, available blocks, inodes, free inodes, and the mount point.
    rows = re.findall(rb"^((?:\d{1,20} ){6})(/.*)", output, re.M)
    numbers_by_point = {clean(point, limit=256): numbers.decode().strip() for numbers, point in rows}
    if b"@denied stat\n" in output:
        why = "the login cannot reach it"
        fix = suggest_access(output)
    else:
        why = "root could not measure it"
        # The script that an earlier release has installed measures no tmpfs.
        fix = f"{FIND_HANG}; for a tmpfs, run the playbook `visibility` again"

    readings = {}
    spots = []
    for point in points:
        if point in numbers_by_point:
            readings[point] = Reading(0.0, numbers_by_point[point])
        else:
            spots.append(BlindSpot("disk", point, f"{point} is not watched: {why}", fix))
    return Result(readings=readings, blind_spots=tuple(spots))


def parse_mounts(output: bytes) -> Result:
    """Parse the query `mounts`, whose lines are `missing POINT OPTION`, `hung POINT` or `failed POINT ERROR`."""
    readings = {}
    spots = []
    for kind, point, detail in re.findall(rb"^(missing|hung|failed) (/\S*) ?(.*)$", output, re.M):
        name = decode_point(point)
        error = clean(detail, limit=80)
        if kind == b"missing":
            # With the option `nofail`, fstab says that the node can do without this mount.
            value = _WARNING if detail == b"nofail" else _CRITICAL
            readings[name] = Reading(value, f"{name} is in /etc/fstab, but not mounted")
        elif kind == b"hung":
            readings[name] = Reading(_CRITICAL, f"{name} hangs: no reply within 5 s")
        elif re.search(rb"ermission denied|not permitted|[Kk]ey ", detail):  # such as `Key has expired`, of Kerberos
            fix = "give the login access to it, or " + suggest_ignoring("mounts.state", name)
            readings[name] = UNMEASURED
            spots.append(BlindSpot("mounts.state", name, f"{name} is not watched: {error}", fix))
        elif b"No such file" not in detail:  # that would mean that it was just unmounted
            readings[name] = Reading(_CRITICAL, f"{name} cannot be read: {error}")
    return Result(readings=readings, blind_spots=tuple(sorted(spots)))


# ---- Custom checks ----


def parse_plugin(name: str, status: int, output: bytes, stderr: bytes) -> tuple[Reading, dict[str, float]]:
    """Return a custom check's result, and its performance data in seconds, bytes or its own unit.

    The first line of a check's output is `TEXT | DATA`. After a second `|` in the later lines, more data may follow.

    `status` is its exit status. Our script prints `@started` just before it runs the check.
    """
    _, started, output = output.partition(b"@started\n")
    first_line, _, later_lines = output[:_MAX_PLUGIN_OUTPUT].decode(errors="replace").strip().partition("\n")
    summary, _, data = first_line.partition("|")
    _, _, more_data = later_lines.partition("|")
    first_error, _, _ = stderr.strip().partition(b"\n")
    text = clean(summary.strip() or first_error, limit=300)

    if not started:
        reason = text or f"exit status {status}"
        return Reading(_UNKNOWN, f"check {name} cannot run: {reason}"), {}

    is_valid_status = status in (0, 1, 2, 3)  # OK, warning, critical, unknown
    if not text:
        text = f"exit status {status}"
    elif not is_valid_status:
        text = f"{text} (exit status {status})"
    value = float(status) if is_valid_status else _UNKNOWN
    return Reading(value, f"check {name}: {text}"), _parse_performance_data(f"{data} {more_data}")


def _parse_performance_data(text: str) -> dict[str, float]:
    """Return the values of a custom check by their labels, which are reduced to letters, digits and underscores.

    For example, `time=120ms` gives `{"time": 0.12}`.
    """
    values = {}
    for quoted_label, bare_label, number, unit in _DATUM.findall(text)[:MAX_PERFORMANCE_DATA]:
        value = float(number.replace(",", ".")) * _FACTORS.get(unit.lower(), 1.0)
        label = re.sub(r"\W+", "_", quoted_label or bare_label, flags=re.A).strip("_")[:64]
        if math.isfinite(value):
            values[label or "root"] = value  # nothing is left of the label `/`
    return values
