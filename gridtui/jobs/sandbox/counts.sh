# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# Read what a job has used from its cgroups. This is a part of a launcher (script.py), and it also precedes stop.sh.
#
# box_v2 is the path of the job's cgroup of version 2, and box_v1 lists those of version 1. Both may be empty.

# box_find WORD FILE
# Set box_rest to the rest of the first line that starts with WORD. Fails if there is none, or if the file is missing.
box_find() {
    local word
    while read -r word box_rest; do
        [ "$word" != "$1" ] || return 0
    done <"$2"
    box_rest=''
    return 1
} 2>/dev/null

# Print those counters that are known: `cpu SECONDS`, `throttled SECONDS`, `memory BYTES` (the peak), and `oom`.
box_counts() {
    # `cpu` is in microseconds.
    local cpu='' cgroup file peak
    if box_find usage_usec "$box_v2/cpu.stat"; then
        cpu=$box_rest
    fi
    for cgroup in $box_v1; do
        if [ -z "$cpu" ] && [ -r "$cgroup/cpuacct.usage" ]; then
            # Version 1 counts nanoseconds.
            read -r cpu <"$cgroup/cpuacct.usage" && cpu=$((cpu / 1000))
        fi
    done
    [ -z "$cpu" ] || printf 'cpu %d.%06d\n' $((cpu / 1000000)) $((cpu % 1000000))

    for cgroup in $box_v2 $box_v1; do
        # A shell reads cpu.stat slowly, so report throttling only for jobs with at least two seconds of CPU time.
        if [ "${cpu:-0}" -ge 2000000 ]; then
            # "Throttled" is the time for which the CPU limit has held the job back.
            # Version 2 has throttled_usec, in microseconds. Version 1 has throttled_time, in nanoseconds.
            box_find throttled_usec "$cgroup/cpu.stat" && echo "throttled $((box_rest / 1000000))"
            box_find throttled_time "$cgroup/cpu.stat" && echo "throttled $((box_rest / 1000000000))"
        fi
        # Version 2 has the first of these files, and version 1 the second.
        for file in memory.peak memory.max_usage_in_bytes; do
            if [ -r "$cgroup/$file" ] && read -r peak <"$cgroup/$file"; then
                echo "memory $peak"
            fi
        done
        box_report_oom "$cgroup"
    done
} 2>/dev/null

# box_report_oom CGROUP
# Print `oom` if the kernel has killed a process of this cgroup for lack of memory.
box_report_oom() {
    local cgroup="$1" kills
    # The line `oom_kill COUNT` is in the first file in version 2, and in the second in version 1.
    box_find oom_kill "$cgroup/memory.events" || box_find oom_kill "$cgroup/memory.oom_control" || return 0
    kills=$box_rest
    [ "$kills" != 0 ] || return 0
    echo oom

    # The counter `oom` is 0 if the job never reached its own limit. Then the whole node has run out of memory.
    if box_find oom "$cgroup/memory.events" && [ "$box_rest" = 0 ]; then
        return 0
    fi
    # The job has exceeded its own limit. The monitor must not report that as a problem of the node
    # (../../monitor/probes/oom.py). The cgroup will soon be removed, so leave a note for the monitor: an empty
    # directory whose name is `CGROUP_NAME,KILLS`.
    (umask 022 && mkdir -p "/tmp/gridtui-oom-$(id -u)/${cgroup##*/},$kills")
}
