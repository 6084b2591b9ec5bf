"""The storage pools of a simulated node: a storage server has a ZFS pool and an LVM thin pool, both healthy.

monitor/probes/pools.py and pool_reports.py describe the formats.
"""

from __future__ import annotations

import time

from .machine import Machine

_ZFS_BYTES = 14 << 40
_THIN_SECTORS = 3 << 30
_THIN_BLOCKS = _THIN_SECTORS // 1024
_METADATA_BLOCKS = 4_145_152
_WEEK = 7 * 86400
_ZPOOL_STATUS = """\
  pool: backup
 state: ONLINE
  scan: scrub repaired 0B in 09:41:07 with 0 errors on {date}
config:

\tNAME        STATE     READ WRITE CKSUM
\tbackup      ONLINE       0     0     0
\t  mirror-0  ONLINE       0     0     0
\t    sdc     ONLINE       0     0     0
\t    sdd     ONLINE       0     0     0

errors: No known data errors
"""


def measure_pools(machine: Machine) -> dict[str, float]:
    """Return how full the pools are in percent, by the name of their series in the history."""
    if machine.profile.role != "storage":
        return {}
    return {"pool:backup": 71.0 + machine.io300, "pool:vms/data": 43.0 + machine.io300, "pool.meta:vms/data": 6.0}


def list_pools(machine: Machine) -> str:
    """Imitate the probe `pools`."""
    return "zfs backup\nthin vms-data\n" if measure_pools(machine) else ""


def report_pools(machine: Machine) -> str:
    """Imitate the output of the query `pools`."""
    percents = measure_pools(machine)
    used = int(_ZFS_BYTES * percents["pool:backup"] / 100)
    data = int(_THIN_BLOCKS * percents["pool:vms/data"] / 100)
    metadata = int(_METADATA_BLOCKS * percents["pool.meta:vms/data"] / 100)
    last_scrub = time.asctime(time.gmtime(machine.now - machine.now % _WEEK))
    thin_figures = f"{metadata}/{_METADATA_BLOCKS} {data}/{_THIN_BLOCKS}"
    outputs = {
        "status backup": _ZPOOL_STATUS.format(date=last_scrub),
        "space backup": f"used\t{used}\navailable\t{_ZFS_BYTES - used}\nreferenced\t98304\nrefquota\t0\n",
        "thin": f"vms-data-tpool: 0 {_THIN_SECTORS} thin-pool 7 {thin_figures} - rw discard_passdown queue_if_no_space",
    }
    return "".join(f"@run {key}\n{output}\n@status 0\n" for key, output in outputs.items())
