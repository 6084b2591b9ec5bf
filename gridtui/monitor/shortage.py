"""Detect whether the controller is short of memory or disk space, which can make most nodes appear down."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path

from ..model import Layer
from ..settings import state_folder
from . import health

_PRESSURE = Path("/proc/pressure/memory")
_STALL_THRESHOLD = 20.0
"""Percent of the last 10 s in which all tasks waited for memory; the same as the warning for `psi.mem.full`."""


def find_shortages(
    down: list[str], nodes: int, get_layer: Callable[[str], Layer | None] = lambda name: None
) -> dict[str, list[str]]:
    """Map each shortage to the `down` nodes that it can explain, if those are most of `nodes`.

    `get_layer` tells where a node has failed. A full disk does not explain a node that cannot be reached, and must not hide it.
    """
    reached = [name for name in down if get_layer(name) not in (Layer.ICMP, Layer.TCP)]
    shortages = {}
    for check, names in ((_check_memory, down), (_check_disk, reached)):
        are_most = len(names) >= health.MIN_NODES and 2 * len(names) > nodes
        if are_most and (shortage := check()):
            shortages[shortage] = names
    return shortages


def _check_memory() -> str:
    try:
        match = re.search(r"^full avg10=([0-9.]+)", _PRESSURE.read_text(), re.MULTILINE)
    except OSError:  # kernel without PSI
        return ""
    return health.NO_MEMORY if match and float(match[1]) >= _STALL_THRESHOLD else ""


def _check_disk() -> str:
    folder = state_folder()
    while not folder.exists() and folder != folder.parent:
        folder = folder.parent
    try:
        info = os.statvfs(folder)
    except OSError:
        return ""
    full = info.f_blocks and not info.f_bavail and not info.f_flag & os.ST_RDONLY  # read-only images are always full
    return health.NO_DISK if full else ""
