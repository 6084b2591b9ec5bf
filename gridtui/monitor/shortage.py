"""Detect whether the controller is short of memory or disk space, which can make most nodes appear down."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path

from ..model import NETWORK_LAYERS, Layer
from ..settings import state_folder
from . import health

_PRESSURE = Path("/proc/pressure/memory")
_STALL_THRESHOLD = 20.0
"""Percent of the last 10 s in which all tasks waited for memory; the same as the warning for `psi.mem.full`."""


def find_shortages(
    down: list[str], nodes: int, get_layer: Callable[[str], Layer | None] = lambda name: None
) -> dict[str, list[str]]:
    """Return this machine's shortages, each with the `down` nodes that it can explain: `{NO_MEMORY: ["web1", ...]}`.

    `nodes` is the number of all nodes. A shortage counts only if it explains most of them.
    `get_layer` tells at which layer the connection to a node has failed. A full disk does not explain a node that
    cannot be reached over the network (ICMP or TCP), and must not hide it.
    """

    def are_most(names: list[str]) -> bool:
        return len(names) >= health.MIN_NODES and len(names) > nodes / 2

    reached = [name for name in down if get_layer(name) not in NETWORK_LAYERS]
    shortages = {}
    if are_most(down) and _is_short_of_memory():
        shortages[health.NO_MEMORY] = down
    if are_most(reached) and _is_disk_full():
        shortages[health.NO_DISK] = reached
    return shortages


def _is_short_of_memory() -> bool:
    """Whether this machine's tasks have recently waited for memory much of the time."""
    try:
        pressure = _PRESSURE.read_text()
    except OSError:  # a kernel without pressure stall information
        return False
    match = re.search(r"^full avg10=([0-9.]+)", pressure, re.MULTILINE)  # as in `full avg10=23.50 avg60=…`
    return match is not None and float(match[1]) >= _STALL_THRESHOLD


def _is_disk_full() -> bool:
    """Whether the file system of gridtui's state directory has no space left. The directory need not exist yet."""
    folder = state_folder()
    while not folder.exists() and folder != folder.parent:
        folder = folder.parent
    try:
        info = os.statvfs(folder)
    except OSError:
        return False
    # A virtual file system reports no blocks at all. That does not mean that it is full.
    has_no_space = info.f_blocks > 0 and info.f_bavail == 0
    return has_no_space and not info.f_flag & os.ST_RDONLY  # read-only images are always full
