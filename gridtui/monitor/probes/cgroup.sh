# The probe `cgroup`: the limits and tasks of a container in which /proc describes the host. cgroup.py parses them.
# It is part of the probe loop. loop.sh has the rules, and defines begin_section, $newline, $CGROUP (the folder of the
# container's cgroup), $cgroup_files (its usage counters) and $uses_cgroup (set only in such a container).
# shellcheck disable=SC2086,SC2154

MAX_BUSY_TASKS=4000

# Print the number of CPUs, `io` if I/O is counted, the status of process 1 (for the container's start time), the
# limits, the number of tasks, and a line for each busy task. Outside such a container the section is empty.
probe_cgroup() {
    begin_section cgroup
    [ "$uses_cgroup" ] || return 0

    echo "cpus $(nproc)"
    # The last of the files is that for I/O.
    if [ -e "${cgroup_files##* }" ]; then
        echo io
    fi
    # With several files, grep prints `PATH:LINE`. It skips those of the other cgroup version, which do not exist.
    grep -s . /proc/1/stat $CGROUP/memory.max $CGROUP/cpu.max \
        $CGROUP/memory/memory.limit_in_bytes $CGROUP/cpu/cpu.cfs_quota_us $CGROUP/cpu/cpu.cfs_period_us

    find_busy_tasks
    # Our own SSH login is often the only busy task at first. So look again a moment later, and report that result.
    if [ "$busy_tasks" ]; then
        sleep 0.1
        find_busy_tasks
    fi
    printf 'tasks %s\n%s' $task_count "$busy_tasks"
}

# Set $task_count to the number of all tasks (threads). Set $busy_tasks to the paths /proc/PID/task/ID/stat, one per
# line, of the tasks that run (R) or wait for I/O (D). This shell and its parent do not count as busy.
find_busy_tasks() {
    # The probe loop runs with globbing off, so switch it on for this pattern.
    set +f
    set -- /proc/[0-9]*/task/*/stat
    set -f
    task_count=$#

    busy_tasks=
    count=0
    IFS=$newline
    # Each file begins with `PID (NAME) STATE `.
    # shellcheck disable=SC2013
    for path in $(grep -ls ') [RD] ' "$@"); do
        case $path in
            /proc/$$/* | /proc/$PPID/*) continue ;;
        esac
        busy_tasks=$busy_tasks$path$newline
        count=$((count + 1))
        [ $count -lt $MAX_BUSY_TASKS ] || break
    done
    IFS=' '
}
