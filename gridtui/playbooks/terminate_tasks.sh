# Ends the processes that a stopped playbook run has left on this node. remote.py runs it, as root if it can:
#
#   terminate_tasks.sh MARK GRACE_POLLS
#
# MARK is the `NAME=VALUE` that those processes have in their environment. They first get GRACE_POLLS times 0.2 s to
# end by themselves. Prints `left COUNT`, the number of processes that have survived all signals.
mark=$1
grace_polls=$2
POLLS_AFTER_SIGNAL=10

# Sets $pids to the ids of the processes that have $mark in their environment, except for this script.
find_marked_processes() {
    local path pid
    pids=''
    # shellcheck disable=SC2013 # these paths have no spaces
    for path in $(grep -l -s -a -e "$mark" /proc/[0-9]*/environ 2>/dev/null); do
        # The path is /proc/PID/environ.
        pid=${path#/proc/}
        pid=${pid%/environ}
        if [ "$pid" != $$ ] && [ -d "/proc/$pid" ]; then
            pids="$pids $pid"
        fi
    done
}

# Waits until no marked process is left, but at most the given number of times 0.2 s. Sets $pids to those that are left.
wait_for_marked_processes() {
    local polls_left="$1"
    find_marked_processes
    while [ -n "$pids" ] && [ "$polls_left" -gt 0 ]; do
        sleep 0.2
        polls_left=$((polls_left - 1))
        find_marked_processes
    done
}

wait_for_marked_processes "$grace_polls"
for signal in INT TERM KILL; do
    [ -n "$pids" ] || break
    # shellcheck disable=SC2086 # one word for each process
    kill -s "$signal" $pids 2>/dev/null
    wait_for_marked_processes $POLLS_AFTER_SIGNAL
done

# shellcheck disable=SC2086 # this counts the words
set -- $pids
echo "left $#"
