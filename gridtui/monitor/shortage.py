"""Detect whether the controller is short of memory or disk space, which can make most nodes appear down."""

from __future__ import annotations

import os
import re
from pathlib import Path

from ..settings import state_folder
from . import health

_PRESSURE = Path("/proc/pressure/memory")
_STALL_THRESHOLD = 20.0
"""Percent of the last 10 s in which all tasks waited for memory; the same as the warning for `psi.mem.full`."""


def find_shortages(down: list[str], nodes: int) -> dict[str, list[str]]:
    """Map each shortage to the `down` nodes. Empty unless most of `nodes` are down."""
    if len(down) < health.MIN_NODES or 2 * len(down) <= nodes:
        return {}
    return {shortage: down for shortage in (_check_memory(), _check_disk()) if shortage}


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
