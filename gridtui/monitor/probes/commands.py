"""Disks, containers, mounts and custom checks: the calls of `commands.sh`, and parsers for its output.

Formats: `State` of `docker inspect` and `podman inspect`; the monitoring-plugins guidelines, "Plugin Output".
A reading of NaN means that the object exists but was not measured. `before` is the previous result.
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
from .filesystems import unescape
from .restarts import WINDOW
from .smart import Counts, evaluate_disk

SHELL = "exec /bin/sh -s gridtui-query"
LIMIT = 4 << 20
"""Output limit in bytes."""
MAX_PERFORMANCE_DATA = 50
"""Values per check."""
RECENT = 3600.0
"""Seconds for which the exit of a container without a restart policy is news."""
REMEMBERED = 86400.0
"""Seconds after which such an exit is no longer a problem."""
_START = b"@gridtui\n"
_STOPPED = (0, 130, 137, 143)
"""Exit statuses after `docker stop`, `docker kill` or Ctrl-C."""
_NOT_STARTED = (126, 127, 128)
"""Exit statuses that Docker records when it cannot start a container."""
_DATUM = re.compile(r"(?:'((?:[^'=]|'')+)'|([^\s'=]+))=(-?(?:\d+[.,]?\d*|\.\d+)(?:[eE][-+]?\d+)?)([A-Za-z%]*)", re.A)
_FACTORS = {"ms": 1e-3, "us": 1e-6, "ns": 1e-9} | {
    f"{prefix}{unit}": 1024.0**power for power, prefix in enumerate("kmgt", 1) for unit in ("b", "ib")
}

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
    """The list that each container is in, or the kind of each disk. They tell whether an absent one is gone or hidden."""
    stamp: str = ""
    """That of the command."""
    is_measured: bool = True
    """Whether the rule has a value."""

    def hide(self, *spots: BlindSpot) -> Result:
        """Return the same objects, none of them measured."""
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
    return f"{functions}sudo={sudo_prefix}\nrefused={refused_programs}\n{call}\n".encode(errors="replace")


def strip_noise(stdout: bytes) -> bytes | None:
    """Remove what the login shell printed. Returns None if the script did not run."""
    _, mark, output = stdout.partition(_START)
    return output if mark else None


def _suggest_access(output: bytes) -> str:
    if b"@confined\n" in output:  # as in the unit of `watch`
        return "NoNewPrivileges forbids sudo here; if this is the controller, let the inventory reach it over SSH"
    return PLAYBOOK


def parse_disks(output: bytes, before: Result, counts: Counts, now: float) -> Result:
    """A sleeping disk keeps its previous reading. A virtual one is expected to answer only if it did before. Updates `counts`."""
    head, *pieces = re.split(rb"^@disk (.{1,100})\n", output, flags=re.M)
    kinds = {clean(name): clean(kind) for name, kind in re.findall(rb"^@device (\S{1,100}) (\w{1,9})$", head, re.M)}
    if cause := re.search(rb"^@(denied|missing) ", head, re.M):
        text = f"disks are not watched: smartctl {'needs root' if cause[1] == b'denied' else 'is not installed'}"
        is_expected = before.readings or set(kinds.values()) - {"virtual"}
        return (
            before.hide(BlindSpot("smart.state", "", text, _suggest_access(output))) if is_expected else before.hide()
        )
    replies = dict(zip(map(clean, pieces[::2]), pieces[1::2], strict=True))
    kinds = dict.fromkeys(replies, "fixed") | kinds
    readings = {}
    errors = {}
    for name, kind in kinds.items():
        reading, error = _read_disk(name, replies.get(name, b""), counts, now)
        reading = reading or (None if error else before.readings.get(name))
        if reading:
            readings[name] = reading
        elif error and name in before.readings:
            readings[name] = UNMEASURED
            errors[name] = error
        # The volume of a RAID controller has no SMART, but its disks are read.
        elif error and kind != "virtual" and ("," in name or not any("," in other for other in replies)):
            errors[name] = error
    fixed, earlier = ({name for name in disks if disks[name] == "fixed"} for disks in (kinds, before.sources))
    if len(fixed) < len(earlier):  # a replacement may have another name
        for name in sorted(earlier - kinds.keys()):
            kinds[name] = "fixed"
            errors[name] = "it has disappeared"
    spots = tuple(
        BlindSpot(
            "smart.state",
            name,
            f"{name} is not watched: {error}",
            f"check the disk and its cable, or {suggest_ignoring('smart.state', name)}",
        )
        for name, error in errors.items()
    )
    is_measured = any(not math.isnan(reading.value) for reading in readings.values())
    return Result(readings=readings, blind_spots=spots, sources=kinds, is_measured=is_measured)


def _read_disk(name: str, reply: bytes, counts: Counts, now: float) -> tuple[Reading | None, str]:
    """Return a reading or an error; neither if the disk sleeps."""
    try:
        disk = json.loads(reply)
        reading = evaluate_disk(name, disk, counts, now)
        if reading:
            return reading, ""
        message = "; ".join(entry["string"] for entry in disk.get("smartctl", {}).get("messages", ()))
    except (ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError):
        return None, "smartctl is older than version 7" if b"UNRECOGNIZED" in reply else "no reply from smartctl"
    if re.search("Device is in .{1,40} mode", message):
        return None, ""
    return None, clean(message, 150) or "it reports no SMART data"


def parse_containers(output: bytes, before: Result, now: float, uptime: float = math.inf) -> Result:
    """List the containers that have a problem, except those of jobs. `now` is the node's time."""
    readings = dict.fromkeys(before.readings, UNMEASURED)
    sources = dict(before.sources)
    source = ""
    complete = set()
    spots = []
    # Docker soon forgets its events, and all of them at a reboot.
    events = re.findall(rb"^@stopped (\S{1,100}) (\d{1,11})$", output, re.M)
    stops = {name: time for name, time in before.values.items() if now - time < REMEMBERED}
    stops |= {clean(name): float(time) for name, time in events[-1000:]}
    for line in output.decode(errors="replace").split("\n"):
        match line.split(" ", 4):
            case ["@source", name]:
                source = clean(name, 20)
            case ["@complete"]:
                complete.add(source)
            case ["@denied", "docker" | "podman" as engine]:
                spots.append(
                    (f"root's {engine} containers are not watched: {engine} needs root", _suggest_access(output))
                )
            case ["@failed", "docker" | "podman" as engine]:
                command = f"`{'sudo ' * source.startswith('root')}{engine} ps -a`"
                spots.append((f"containers are not watched: {command} fails", f"run {command} on the node to see why"))
            case [name, restarts, terminal, policy, text]:
                with suppress(ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError):
                    name = clean(name.removeprefix("/"), 100)
                    container = _Container(json.loads(text), int(restarts), policy[1:], now)
                    recent = REMEMBERED if name in before.readings else 0 if terminal == "true" else min(RECENT, uptime)
                    problem = container.find_problem(recent, stops.get(name, 0.0))
                    if problem and not name.startswith("gridtui-"):
                        readings[name] = Reading(1.0, f"container {name} {problem}")
                        sources[name] = source
                    elif readings.get(name) is UNMEASURED and sources.get(name, source) == source:
                        del readings[name]
    if complete and not spots:
        complete.add("")  # older releases stored no source
    readings = {
        name: reading
        for name, reading in readings.items()
        if reading is not UNMEASURED or sources.get(name, "") not in complete
    }
    return Result(
        readings=readings,
        values=stops,
        blind_spots=tuple(BlindSpot("containers.failed", "", *spot) for spot in dict.fromkeys(spots)),
        sources={name: source for name, source in sources.items() if name in readings},
    )


@dataclass(frozen=True, slots=True)
class _Container:
    state: dict[str, Any]
    restarts: int
    policy: str
    """Such as `always` or `on-failure:3`. The script of an older release omits the number."""
    now: float

    def find_problem(self, recent: float, stopped: float) -> str:
        """Without a restart policy, an exit counts for `recent` seconds. `stopped` is the time of the last `docker stop`."""
        status = self.state["Status"]
        code = int(self.state["ExitCode"])
        restarting = f"keeps restarting ({self.restarts} restarts)"
        if status == "restarting" or (status == "running" and self.restarts > 2 and self._age("StartedAt") < WINDOW):
            return restarting
        if status == "running":
            health = self.state.get("Health") or self.state.get("Healthcheck") or {}
            return "is unhealthy" if health.get("Status") == "unhealthy" else ""
        if status not in ("exited", "stopped", "dead") or self.state.get("StoppedByUser") or not code:
            return ""
        ended = self._age("FinishedAt")
        if abs(self.now - ended - stopped) < 5:
            return ""
        if self.policy in ("", "no"):
            # People leave failed experiments behind, and a shell exits with the status of its last command.
            if ended >= recent:
                return ""
        elif self._has_restarts_left():
            if self.restarts > 2 and ended < 5:  # podman has no status for the moment between two runs
                return restarting
            if (
                status != "dead"
                and code not in _NOT_STARTED
                and not (self.state.get("Error") or self.state.get("OOMKilled"))
            ):
                return ""  # it would be running, had nobody stopped it
        if self.state.get("OOMKilled"):
            return "was killed for memory"
        return "" if code in _STOPPED else f"crashed with exit status {code}"

    def _has_restarts_left(self) -> bool:
        name, _, limit = self.policy.partition(":")
        return name != "on-failure" or limit == "0" or self.restarts < int(limit or 1)

    def _age(self, field: str) -> float:
        return self.now - datetime.fromisoformat(self.state[field]).timestamp()


def parse_space(output: bytes, points: Iterable[str]) -> Result:
    """The text of each reading has the numbers of `stat -f` for one of the mount points."""
    rows = {clean(name, 256): numbers for numbers, name in re.findall(rb"^((?:\d{1,20} ){6})(/.*)", output, re.M)}
    why = "`stat -f` fails"
    fix = FIND_HANG
    if b"@denied stat\n" in output:
        why = "the login cannot reach it"
        fix = _suggest_access(output)
    readings = {}
    spots = []
    for point in points:
        if point in rows:
            readings[point] = Reading(0.0, rows[point].decode().strip())
        else:
            spots.append(BlindSpot("disk", point, f"{point} is not watched: {why}", fix))
    return Result(readings=readings, blind_spots=tuple(spots))


def parse_mounts(output: bytes) -> Result:
    readings = {}
    spots = []
    for kind, point, detail in re.findall(rb"^(missing|hung|failed) (/\S*) ?(.*)$", output, re.M):
        name = clean(unescape(point), 256).rstrip("/") or "/"
        if kind == b"missing":
            readings[name] = Reading(1.0 if detail == b"nofail" else 2.0, f"{name} is in /etc/fstab, but not mounted")
        elif kind == b"hung":
            readings[name] = Reading(2.0, f"{name} hangs: no reply within 5 s")
        elif re.search(rb"ermission denied|not permitted|[Kk]ey ", detail):
            fix = f"give the login access to it, or {suggest_ignoring('mounts.state', name)}"
            readings[name] = UNMEASURED
            spots.append(BlindSpot("mounts.state", name, f"{name} is not watched: {clean(detail, 80)}", fix))
        elif b"No such file" not in detail:  # just unmounted
            readings[name] = Reading(2.0, f"{name} cannot be read: {clean(detail, 80)}")
    return Result(readings=readings, blind_spots=tuple(sorted(spots)))


def parse_plugin(name: str, status: int, output: bytes, stderr: bytes) -> tuple[Reading, dict[str, float]]:
    """Return a custom check's result, and its performance data in seconds, bytes or its own unit."""
    _, started, output = output.partition(b"@started\n")
    first, _, rest = output[: 1 << 16].decode(errors="replace").strip().partition("\n")
    text, _, data = first.partition("|")
    text = clean(text.strip() or stderr.strip().partition(b"\n")[0], 300)
    if not started:
        return Reading(3.0, f"check {name} cannot run: {text or f'exit status {status}'}"), {}
    if status not in (0, 1, 2, 3) or not text:
        text = f"{text} (exit status {status})" if text else f"exit status {status}"
    values = {}
    for quoted, bare, number, unit in _DATUM.findall(f"{data} {rest.partition('|')[2]}")[:MAX_PERFORMANCE_DATA]:
        value = float(number.replace(",", ".")) * _FACTORS.get(unit.lower(), 1.0)
        if math.isfinite(value):
            values[re.sub(r"\W+", "_", quoted or bare, flags=re.A).strip("_")[:64] or "root"] = value
    return Reading(float(status if 0 <= status <= 3 else 3), f"check {name}: {text}"), values
