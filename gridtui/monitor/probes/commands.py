"""Disks, containers, mounts and custom checks: the calls of `commands.sh`, and parsers for its output.

Formats: smartctl(8) `--json`; `State` of `docker inspect` and `podman inspect`; the monitoring-plugins guidelines, "Plugin Output".
A reading of NaN means that the object exists but was not measured. `before` are the previous readings.
"""

from __future__ import annotations

import json
import math
import re
import shlex
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from functools import cache
from pathlib import Path
from typing import Any

from ...model import Reading, clean
from .filesystems import unescape
from .restarts import WINDOW

SHELL = "exec /bin/sh -s gridtui-query"
LIMIT = 4 << 20
"""Output limit in bytes."""
MAX_PERFORMANCE_DATA = 50
"""Values per check."""
WORN = 90
"""Percent of an SSD's rated life."""
RECENT = 3600.0
"""Seconds for which the exit of a container without a restart policy is news."""
_START = b"@gridtui\n"
_STOPPED = (0, 130, 137, 143)
"""Exit statuses after `docker stop`, `docker kill` or Ctrl-C."""
_NVME_WARNINGS = ("few spare blocks", "temperature", "reliability degraded", "read-only", "backup power failed")
"""By bit of Critical Warning: NVM Express Base Specification, "SMART / Health Information"."""
_DATUM = re.compile(r"(?:'((?:[^'=]|'')+)'|([^\s'=]+))=(-?(?:\d+[.,]?\d*|\.\d+)(?:[eE][-+]?\d+)?)([A-Za-z%]*)", re.A)
_FACTORS = {"ms": 1e-3, "us": 1e-6, "ns": 1e-9} | {
    f"{prefix}{unit}": 1024.0**power for power, prefix in enumerate("kmgt", 1) for unit in ("b", "ib")
}

Readings = Mapping[str, Reading]


@cache
def _read_script() -> bytes:
    return Path(__file__).with_suffix(".sh").read_bytes()


def build_input(function: str, *words: str, sudo: bool) -> bytes:
    """Return the input for `SHELL`. Only a custom check keeps the login's locale."""
    setup = "" if function == "plugin" else "export LC_ALL=C; exec 2>/dev/null; "
    call = f"{setup}sudo='{'sudo -n' * sudo}'; echo; echo @gridtui; {shlex.join((function, *words))} </dev/null; exit\n"
    return _read_script() + call.encode(errors="replace")


def strip_noise(stdout: bytes) -> bytes | None:
    """Remove what the login shell printed. Returns None if the script did not run."""
    _, found, output = stdout.partition(_START)
    return output if found else None


def parse_disks(output: bytes, before: Readings) -> Readings:
    """A sleeping disk keeps its previous reading."""
    readings = {}
    _, *pieces = re.split(rb"^@disk (.{1,100})\n", output, flags=re.M)
    for name, text in zip(map(clean, pieces[::2]), pieces[1::2], strict=True):
        with suppress(ValueError, TypeError, KeyError, AttributeError, RecursionError):
            if reading := _evaluate_disk(name, json.loads(text)) or before.get(name):
                readings[name] = reading
    return readings


def _evaluate_disk(name: str, disk: dict[str, Any]) -> Reading | None:
    log = disk.get("nvme_smart_health_information_log", {})
    raw = {row["id"]: row["raw"]["value"] for row in disk.get("ata_smart_attributes", {}).get("table", ())}
    passed = disk.get("smart_status", {}).get("passed")
    if model := disk.get("model_name"):
        name += f" ({clean(str(model), 40)})"
    if bits := log.get("critical_warning"):
        causes = ", ".join(text for bit, text in enumerate(_NVME_WARNINGS) if bits >> bit & 1)
        return Reading(2.0, f"{name} is failing: {causes or 'critical warning'}")
    if passed is False:
        return Reading(2.0, f"{name} is failing: its SMART health check failed")
    # Current_Pending_Sector and Offline_Uncorrectable. Some vendors use the upper bytes for other counts.
    if sectors := max(raw.get(197, 0) & 0xFFFFFFFF, raw.get(198, 0) & 0xFFFFFFFF):
        return Reading(1.0, f"{name} has {sectors} pending or unreadable sector{'s' * (sectors > 1)}")
    if (used := log.get("percentage_used", 0)) >= WORN:
        return Reading(1.0, f"{name} is worn: {used:.0f} % of its rated life is used")
    return Reading(0.0) if passed or log or raw else None


def parse_containers(output: bytes, before: Readings, now: float) -> Readings:
    """List the containers that have a problem, except those of jobs. `now` is the node's time."""
    lines = output.decode(errors="replace").split("\n")
    readings = dict.fromkeys(before if "@incomplete" in lines else (), Reading(math.nan))
    for line in lines:
        with suppress(ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError):
            name, restarts, terminal, policy, text = line.split(" ", 4)
            name, state = clean(name.removeprefix("/"), 100), json.loads(text)
            is_service = policy not in ("=", "=no") or name in before
            problem = _evaluate_container(state, int(restarts), is_service, terminal == "true", now)
            if problem and not name.startswith("gridtui-"):
                readings[name] = Reading(1.0, f"container {name} {problem}")
            elif name in readings and math.isnan(readings[name].value):
                del readings[name]
    return readings


def _evaluate_container(state: dict[str, Any], restarts: int, is_service: bool, has_terminal: bool, now: float) -> str:
    def age(field: str) -> float:
        return now - datetime.fromisoformat(state[field]).timestamp()

    status, code = state["Status"], int(state["ExitCode"])
    if status == "restarting" or (status == "running" and restarts > 2 and age("StartedAt") < WINDOW):
        return f"keeps restarting ({restarts} restarts)"
    if status == "running":
        health = state.get("Health") or state.get("Healthcheck") or {}
        return "is unhealthy" if health.get("Status") == "unhealthy" else ""
    # People leave failed experiments behind, and a shell exits with the status of its last command.
    if status not in ("exited", "stopped", "dead") or not (
        is_service or (age("FinishedAt") < RECENT and not has_terminal)
    ):
        return ""
    return (
        "was killed for memory"
        if code and state.get("OOMKilled")
        else ""
        if code in _STOPPED
        else f"crashed with exit status {code}"
    )


def parse_mounts(output: bytes) -> Readings:
    readings = {}
    for kind, point, detail in re.findall(rb"^(missing|hung|failed) (/\S*) ?(.*)$", output, re.M):
        name = clean(unescape(point), 256).rstrip("/") or "/"
        if kind == b"missing":
            readings[name] = Reading(1.0 if detail == b"nofail" else 2.0, f"{name} is in /etc/fstab, but not mounted")
        elif kind == b"hung":
            readings[name] = Reading(2.0, f"{name} hangs: no reply within 5 s")
        elif not re.search(rb"ermission denied|not permitted|[Kk]ey |No such file", detail):  # another user's
            readings[name] = Reading(2.0, f"{name} cannot be read: {clean(detail, 80)}")
    return readings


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
