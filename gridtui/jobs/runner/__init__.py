"""The runner: a POSIX shell script that runs jobs on a node, and its client.

`RunnerClient.open` installs the script if needed, and opens one channel to it. An attempt is one run of a job. Attempts
outlive the channel. These processes run on the node:

    sshd ── serve                 forwards requests
              └─ listen           answers one controller; has its own session, and nice 1
                   └─ keeper      supervises one attempt; init adopts it
                        ├─ run_command ── the job in its sandbox
                        └─ limit_output ── dd, which writes the log `out`
    feeder                        starts keepers for a backlog while no dispatcher is connected
    pulse                         wakes all keepers; exits ten seconds after the last, and ends our systemd units

The files are in `~/.local/state/gridtui/jobs`, which older releases share:

    runner-<version>       the script. Installing one removes those that are older than a week
    spool/<key>/           an attempt: work/, tmp/, out, cmd, keeper, pid, report, ended (spool.sh). While a project's
                           job runs, work is a link into its workspace (workspace.sh), or else into root/ (files.sh)
    kept/<key>/            an ended attempt whose files remain: work/, report
    cache/                 inputs, by their digests
    backlog/               attempts that the node starts by itself (backlog.sh)
    cleaning.<host>.<pid>  exists while `gridtui clean` runs. No job starts meanwhile (../cleanup.sh)
    replicas/              copies of queues (../replicas.sh)
    controllers/           who has adopted those queues
    run/<host>@<boot id>/  the state of running processes: ears/ (channels), live/ (keepers), pulse, owner,
                           levels-<version> (the sandboxes that work), probe (tests whether the disk is full), and
                           copying (the lock for large copies)

An attempt starts exactly once, because its file `keeper` is created with O_EXCL. A keeper is identified by its PID, its
start time and the boot id. If it dies without a report, the job is killed, or prevented from starting, before the
attempt is reported as lost.

Reports are complete even on a full disk, because the space for `report` is allocated at the start, and `ended` is
created after it. On a full disk, a channel keeps its files in /dev/shm.
"""

from __future__ import annotations

from ..._base.compat import install_aliases
from .client import RunnerClient
from .installer import VERSION, build_script
from .wire import Greeting

__all__ = ["VERSION", "Greeting", "RunnerClient", "build_script"]


install_aliases(__name__)
