"""Print the wall time and the node's total CPU time for a `true` job at each sandbox level.

GRIDTUI_LAB_NUMBER=N python -m tests.lab.sandbox_cost     # needs nodes set up as in test_sandboxes
"""

from __future__ import annotations

import statistics
import sys

from gridtui.jobs import sandbox
from gridtui.jobs.model import AttemptKey, JobId, Sandbox, Spec, StartRequest

from .lab import Lab
from .sandboxes import IMAGE, Place

ROUNDS = 10
# One shell runs all jobs, like the runner, so per-connection calls to systemd happen only once.
KEEPER = r"""
cd "$1" || exit
umask 077
uid=$(id -u)
used() {
    cat /sys/fs/cgroup/cpuacct/cpuacct.usage 2>/dev/null ||
        sed -n 's/^usage_usec \(.*\)/\1000/p' /sys/fs/cgroup/cpu.stat
}
cp LEVELS levels
n=0
while [ $n -lt ROUNDS ]; do
    n=$((n + 1))
    # Exclude the one-time setup of the first job.
    [ $n != 2 ] || before=$(used)
    unit=gridtui-cost-$$-$n job=$1/spool/$n work=$1/spool/$n/work levels=$1/levels
    mkdir -p "$work" "$job/tmp"
    echo true >"$job/cmd"
    read -r begun _ </proc/uptime
    begun=$(date +%s%N)
    . ./launcher
    (cd "$work" && launch) >"$job/out" 2>&1 </dev/null &
    pid=$!
    wait $pid || exit
    usage >"$job/usage"
    oom
    began || exit
    sweep
    echo $((($(date +%s%N) - begun) / 1000))
    unset box_v2 box_v1
done
echo $((($(used) - before) / (n - 1) / 1000))
for holder in holder-*/holder; do [ ! -e "$holder" ] || kill "$(cat "$holder")"; done
rm -rf "$1"
"""


def main() -> None:
    lab = Lab(login="root")
    for place in (Place(lab, "node1", "grid"), Place(lab, "node2", "root")):
        levels = f"{place.spool}/../levels"
        offered = sandbox.parse_capabilities(place.sh(f"cat {levels}")).levels
        for level in sorted(offered):
            request = StartRequest(
                AttemptKey("0abcdef0", JobId(1), 1), Spec("true", sandbox=Sandbox(image=IMAGE)), level=level
            )
            folder = f"{place.home}/.local/state/gridtui/jobs/cost"
            keeper = KEEPER.replace("ROUNDS", str(ROUNDS)).replace("LEVELS", levels)
            place.put(folder, {"launcher": sandbox.build_launcher(request, level).encode(), "keeper": keeper.encode()})
            *walls, cpu = map(int, place.login(f"sh {folder}/keeper {folder}").split())
            wall = statistics.median(walls) / 1000
            sys.stdout.write(
                f"{place.user:5} {level.word:10} {wall:7.0f} ms wall {cpu / 1000:6.0f} ms CPU of the node\n"
            )


if __name__ == "__main__":
    main()
