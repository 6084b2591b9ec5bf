"""Put together the probe loop, the shell script that runs on a node and answers each request with measurements.

loop.sh is the loop itself, and explains how it works. This module adds its variables and the scripts of the probes.

A probe measures one thing. Its tier (fast, GPU or slow) says which requests run it. The reply to a request is a block,
which has the contents of some files and then the probes' named sections.
"""

from __future__ import annotations

import re
from collections.abc import Set as AbstractSet

from .catalogue import PROBES
from .frame import Tier
from .probe import Probe
from .shell import format_variables, read_as_line, read_compact

FAST_FILES: tuple[str, ...] = tuple(path for probe in PROBES for path in probe.files)
"""The files that every block begins with, in order."""

_SEPARATOR_FILE = "/proc/sys/kernel/ostype"
SEPARATOR = b"Linux\n"
"""The text of `_SEPARATOR_FILE`. The loop reads it between two fast files, so an unreadable file is an empty piece."""

FINDINGS = re.compile(r"KO=(?P<oom>[\w.-]{0,64}) KP=(?P<packages>\d{0,11}) KR=(?P<restarts>\d{0,11})", re.A)
"""The last section of a slow block, which `check` stores and hands to its next loop.

Each value names a state in which that probe has searched and found nothing. The search is not repeated while that
state lasts.
"""

END_MARK = "#end"
"""The end of the loop's last line, up to which bootstrap.sh reads. The requests follow it."""

_PATH = "/usr/sbin:/usr/bin:/sbin:/bin:/usr/local/sbin:/usr/local/bin:/run/current-system/sw/bin:/usr/lib/wsl/lib"
_UNREAD = 20
"""Bytes at the end of the loop that dd leaves to `read`: see bootstrap.sh."""


def script(nonce: str, skip: AbstractSet[str] = frozenset(), findings: str = "") -> bytes:
    """Return the start of a probe channel's input: a line that reads the loop, and then the loop.

    `nonce` marks the lines of the protocol. `skip` names probes to leave out, such as one that hung. `findings` is the
    section of that name from an earlier loop on this node.
    """
    # A probe without sections only reads files, and has no script.
    probes = [probe for probe in PROBES if probe.sections and probe.name not in skip]

    parts = [format_variables(_choose_variables(nonce, probes)), format_variables(_parse_findings(findings))]
    for probe in probes:
        parts.append(format_variables(probe.variables))
        parts.append(read_compact(f"{probe.name}.sh"))
    parts.append(read_compact("loop.sh"))
    parts.append(END_MARK)
    loop = "".join(parts)

    # bootstrap.sh reads `size` bytes of the loop with dd, and the rest with `read`.
    bootstrap = format_variables({"size": len(loop) - _UNREAD}) + read_as_line("bootstrap.sh")
    return f"{bootstrap}\n{loop}\n".encode("ascii")


def _choose_variables(nonce: str, probes: list[Probe]) -> dict[str, str]:
    """Return the variables that tell loop.sh what to read and which probes to call."""

    def list_functions(tier: Tier) -> str:
        return " ".join(probe.function for probe in probes if probe.tier is tier)

    # /proc/self would be the program that reads the file, but we want the loop's shell.
    files = [path.replace("/proc/self/", "/proc/$$/") for path in FAST_FILES]
    return {
        "nonce": nonce,
        "SYSTEM_PATH": _PATH,
        "SEPARATOR": _SEPARATOR_FILE,  # a variable saves bytes, and the loop must fit into one SSH packet
        "fast_files": " $SEPARATOR ".join(files),
        "FAST_PROBES": list_functions(Tier.FAST),
        "GPU_PROBES": list_functions(Tier.GPU),
        "SLOW_PROBES": list_functions(Tier.SLOW),
    }


def _parse_findings(findings: str) -> dict[str, str]:
    """Turn a text that matches `FINDINGS` into the shell variables of three probes, such as `oom_finding`.

    The text came from the node. If it is invalid, all variables are empty.
    """
    match = FINDINGS.fullmatch(findings)
    return {f"{probe}_finding": match[probe] if match else "" for probe in ("oom", "packages", "restarts")}
