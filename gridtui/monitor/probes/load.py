"""Load averages and processes. Format: proc(5), /proc/loadavg.

If there is nothing to measure, `parse` returns `Unsupported` with the reason. `malformed` builds one for invalid text.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from ...model import Unsupported
from .frame import Tier
from .probe import Probe, malformed

# Such as `0.20 0.18 0.12 1/80 11206`: three averages, then the runnable tasks and all tasks.
_LOAD = re.compile(rb"(\d{1,7}\.\d\d) (\d{1,7}\.\d\d) (\d{1,7}\.\d\d) (\d{1,7})/(\d{1,7}) ")


@dataclass(frozen=True, slots=True)
class Load:
    """Load averages, and threads as the kernel counts them (each thread is a task)."""

    one: float
    five: float
    fifteen: float
    running: int
    """Runnable tasks."""
    tasks: int
    """All tasks."""


def parse(text: bytes) -> Load | Unsupported:
    """Parse /proc/loadavg."""
    match = _LOAD.match(text)
    if match is None:
        return malformed(text) if text else Unsupported("no load average for this node")
    one, five, fifteen, running, tasks = match.groups()
    return Load(float(one), float(five), float(fifteen), int(running), int(tasks))


def measure(out: dict[str, float], text: bytes) -> None:
    """Write the metrics of /proc/loadavg into `out`. This is a faster way than `parse` and `metrics`."""
    if match := _LOAD.match(text):
        out["load"], out["load5"], out["load15"], out["procs.running"], out["procs"] = map(float, match.groups())


def metrics(value: Load) -> Mapping[str, float]:
    return {
        "load": value.one,
        "load5": value.five,
        "load15": value.fifteen,
        "procs": float(value.tasks),
        "procs.running": float(value.running),
    }


PROBE = Probe("load", Tier.FAST, parse, metrics, files=("/proc/loadavg",))
