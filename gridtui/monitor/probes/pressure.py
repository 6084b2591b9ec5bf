"""Pressure stall information: how long tasks have waited for CPU, memory or I/O.

Format: the kernel's Documentation/accounting/psi.rst. It is absent before Linux 4.20, and where it is disabled.

If there is nothing to measure, `parse` returns `Unsupported` with the reason. `malformed` builds one for invalid text.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from ...model import Unsupported
from .frame import Tier
from .probe import Probe, malformed

_NAMES = ("psi.cpu", "psi.mem", "psi.io", "psi.mem.full", "psi.io.full")
"""The metrics, in the order of the fields of `Pressure`."""
_SOME = re.compile(rb"some avg10=(\d{1,3}\.\d\d) ")
_FULL = re.compile(rb"\nfull avg10=(\d{1,3}\.\d\d) ")


@dataclass(frozen=True, slots=True)
class Pressure:
    """Percent of the last 10 s in which some (or all) tasks were stalled. Unreported values are None."""

    cpu: float | None
    memory: float | None
    io: float | None
    memory_full: float | None
    io_full: float | None


def parse(cpu: bytes, memory: bytes, io: bytes) -> Pressure | Unsupported:
    """Parse /proc/pressure/cpu, memory and io."""
    out: dict[str, float] = {}
    measure(out, cpu, memory, io)
    if not out:
        return malformed(cpu) if cpu.strip() else Unsupported("the kernel has no pressure information")
    return Pressure(*map(out.get, _NAMES))


def measure(out: dict[str, float], cpu: bytes, memory: bytes, io: bytes) -> None:
    """Write the metrics of the three files in /proc/pressure into `out`.

    A file's line `some avg10=1.25 ...` gives the percentage of time in which some tasks were stalled. A line
    `full ...` may follow, for the time in which all tasks were stalled. If no file has a `some` line, nothing is
    written.
    """
    some_matches = (_SOME.match(cpu), _SOME.match(memory), _SOME.match(io))
    if not any(some_matches):
        return
    matches = (*some_matches, _FULL.search(memory), _FULL.search(io))  # in the order of `_NAMES`
    for index, match in enumerate(matches):
        if match:
            share = float(match[1])
            out[_NAMES[index]] = share if share < 100.0 else 100.0


def metrics(value: Pressure) -> Mapping[str, float]:
    shares = value.cpu, value.memory, value.io, value.memory_full, value.io_full
    return {name: share for name, share in zip(_NAMES, shares, strict=True) if share is not None}


PROBE = Probe(
    "pressure",
    Tier.FAST,
    parse,
    metrics,
    files=("/proc/pressure/cpu", "/proc/pressure/memory", "/proc/pressure/io"),
)
