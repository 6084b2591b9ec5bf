"""The runner: a POSIX shell script that runs jobs on a node, and its client.

`RunnerClient.open` installs the script if needed and opens one channel. Attempts outlive the channel. Processes on the node:

    sshd ── serve                 forwards requests
              └─ listen           one per controller; own session, nice 1
                   └─ keeper      supervises one attempt; adopted by init
                        ├─ run_command ── the job in its sandbox
                        └─ limit_output ── dd, writing `out`
    feeder                        starts keepers for a backlog while no dispatcher is connected
    pulse                         wakes all keepers; exits ten seconds after the last, and ends our systemd units

Files in `~/.local/state/gridtui/jobs`, which older releases share:

    runner-<version>       the script; installing one removes those older than a week
    spool/<key>/           an attempt: work/, tmp/, out, cmd, keeper, pid, report, ended. While a project runs, work is a link into its
                           workspace (workspace.sh), or else into root/
    kept/<key>/            an ended attempt with remaining files: work/, report
    cache/                 inputs by digest
    backlog/               attempts that the node starts by itself (backlog.sh)
    cleaning.<host>.<pid>  while `clean` runs; no job starts (../cleanup.sh)
    replicas/ controllers/ copies of queues, and who has adopted them (../replicas.sh)
    run/<host>@<boot id>/  levels-<version> (sandbox probe), ears/ (channels), live/, pulse, owner

An attempt starts exactly once, because its file `keeper` is created with O_EXCL. A keeper is identified by PID, start time and boot
id. If it dies without a report, the job is killed, or prevented from starting, before the attempt is reported as lost. Space for `report`
is allocated at the start and `ended` is created after it, so reports are complete even on a full disk. A channel then moves to /dev/shm.
"""

from __future__ import annotations

from ..._base.compat import install_aliases
from .client import RunnerClient
from .installer import VERSION, build_script
from .wire import Greeting

__all__ = ["VERSION", "Greeting", "RunnerClient", "build_script"]


install_aliases(__name__)
