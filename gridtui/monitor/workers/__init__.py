"""Monitor a large fleet in several processes, with a single view.

Workers ping, log in, sample and evaluate rules (`child`). The main process supervises them (`source`) and keeps a copy
of each node (`reports`). Blame, mutes, history, recording, prompts and the admission of logins stay in the main
process. `link` connects the two.
"""

from __future__ import annotations

import math
from contextlib import suppress
from pathlib import Path

from ..._base import platform
from ...errors import SettingsError
from ...settings import LARGE_FLEET

MAX_WORKERS = 64
MIN_SHARE = 500
"""Nodes that justify the 50 MB of another process."""


def choose_worker_count(setting: int, nodes: int) -> int:
    """Return the number of processes that sample nodes; 1 means the main process. Raises SettingsError.

    `setting` is `monitor.workers`. If it is 0, the result depends on the number of nodes and of cores.
    """
    if not 0 <= setting <= MAX_WORKERS:
        raise SettingsError(f"monitor.workers: invalid count {setting}", hint=f"use 1 to {MAX_WORKERS}")
    if setting:
        return setting
    if nodes <= LARGE_FLEET:
        return 1
    return min(count_usable_cores(), nodes // MIN_SHARE, MAX_WORKERS)


def count_usable_cores(root: Path = Path("/")) -> int:
    """Count the cores that the CPU affinity and the quotas of cgroup v2 allow."""
    cores = platform.count_cores()
    with suppress(OSError):
        membership = (root / "proc/self/cgroup").read_text()  # such as `0::/user.slice/user-1000.slice`
        _, _, own_path = membership.partition("0::/")
        own_group = Path(own_path.strip())
        # cpu.max reads like `150000 100000`: the CPU time that a group may use in each period, here 1.5 cores.
        for group in (own_group, *own_group.parents):
            with suppress(OSError, ValueError):  # without a quota, the file is missing or begins with `max`
                quota, period = (root / "sys/fs/cgroup" / group / "cpu.max").read_text().split()
                cores = min(cores, math.ceil(int(quota) / int(period)))
    return cores
