# The probe `oom`: processes that the kernel has killed for lack of memory. oom.py parses the output.
# It is part of the probe loop. loop.sh has the rules, and defines begin_section, $newline, $time_limit and
# $cgroup_files (which is set only in a container).
#
# A job of gridtui that exceeds its own memory limit is no problem of the node. To tell such kills apart, the probe adds
# "details" to the kernel's count: the counters of cgroups, and the records that ended jobs have left in /tmp.
#
# Searching the cgroups is costly. If a search finds nothing that matters, $oom_finding is set to `BOOT_ID.COUNT`, and
# there is no further search until that count of kills changes. It lasts from one `gridtui check` to the next.
# shellcheck disable=SC2086,SC2154

MAX_OOM_RECORDS=2000
# These last from one sample to the next: the kernel's line `oom_kill COUNT`, and the details at that count.
oom_total=
oom_details=

# Print the kernel's line `oom_kill COUNT`, and then the details. In a container, that count is the host's, which the
# word `container` after it says. The details are read again only when the count has changed.
probe_oom() {
    begin_section oom
    new_oom_total=$(grep '^oom_kill ' /proc/vmstat)
    if [ "$new_oom_total" != "$oom_total" ]; then
        oom_total=$new_oom_total
        oom_count=${oom_total#* }
        if [ "$oom_count" != 0 ]; then
            # Read the cgroups first. A job may end just now, and it writes its record before its cgroup goes. So if we
            # miss its cgroup, we still find its record.
            read_oom_counters
            add_oom_records
        fi
    fi
    printf '%s\n' "$oom_total${cgroup_files:+ container}" "$oom_details"
}

# Set $oom_details to the counters of cgroups that are not 0, in up to 400 lines such as
# `/sys/fs/cgroup/user.slice/memory.events:oom_kill 2`. The counter `oom` says how often a cgroup has reached its limit.
# Reads $oom_count, the kernel's count of kills. Updates $oom_finding, or skips the search if that is still valid.
read_oom_counters() {
    oom_details=
    boot_id=
    read -r boot_id </proc/sys/kernel/random/boot_id
    if [ "$boot_id.$oom_count" = "$oom_finding" ]; then
        return
    fi

    # The file is memory.events in cgroup v2, and memory.oom_control in v1. /dev/null makes grep always print the path.
    oom_details=$($time_limit find /sys/fs/cgroup '(' -name memory.events -o -name memory.oom_control ')' \
        -exec grep -sE '^oom(_kill)? [1-9]' /dev/null {} + | sed 400q)

    # If a counter matters, clear the finding, so that the next check searches again. In a container all counters
    # matter, because they provide its total. Elsewhere only those of our jobs do, whose cgroups are named gridtui-*.
    if [ "$cgroup_files" ] && [ "$oom_details" ]; then
        oom_finding=
        return
    fi
    case $oom_details in
        */gridtui-*) oom_finding= ;;
        *) oom_finding=$boot_id.$oom_count ;;
    esac
}

# Add the paths of the records of ended jobs to $oom_details. jobs/sandbox/counts.sh leaves each record as an empty
# directory, /tmp/gridtui-oom-UID/JOB,KILLS.
add_oom_records() {
    count=0
    # File name patterns are off in the loop. If this one matches nothing, it is added itself, and oom.py ignores it.
    set +f
    for path in /tmp/gridtui-oom-*/*; do
        oom_details=$oom_details$newline$path
        count=$((count + 1))
        [ $count -lt $MAX_OOM_RECORDS ] || break
    done
    set -f
}
