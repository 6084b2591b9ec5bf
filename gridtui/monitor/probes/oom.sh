# The probe `oom`: processes that the kernel has killed for lack of memory. oom.py parses the output.
# It is part of the probe loop. loop.sh has the rules, and defines begin_section, $newline, $time_limit and
# $cgroup_files (which is set only in a container).
#
# $oom_finding is `BOOT_ID.COUNT` if no cgroup mattered at that count of kills. It lasts from one `gridtui check` to the
# next.
# shellcheck disable=SC2086,SC2154

MAX_OOM_RECORDS=2000
# These last from one sample to the next: the kernel's line `oom_kill COUNT`, and the details at that count.
oom_total=
oom_details=

# Print the kernel's count of kills, with ` container` if that is the host's count, and then the details.
# The details are read again only when the count has changed, and in an order in which a job's kill is never missed.
probe_oom() {
    begin_section oom
    new_oom_total=$(grep '^oom_kill ' /proc/vmstat)
    if [ "$new_oom_total" != "$oom_total" ]; then
        oom_total=$new_oom_total
        oom_count=${oom_total#* }
        if [ "$oom_count" != 0 ]; then
            read_oom_counters
            add_oom_records
        fi
    fi
    printf '%s\n' "$oom_total${cgroup_files:+ container}" "$oom_details"
}

# Set $oom_details to lines `PATH:oom COUNT` and `PATH:oom_kill COUNT` for the cgroups in which these are not 0.
# The search is left out if $oom_finding says that it has found nothing of interest at this $oom_count.
read_oom_counters() {
    oom_details=
    boot_id=
    read -r boot_id </proc/sys/kernel/random/boot_id
    if [ "$boot_id.$oom_count" = "$oom_finding" ]; then
        return
    fi

    oom_details=$($time_limit find /sys/fs/cgroup '(' -name memory.events -o -name memory.oom_control ')' \
        -exec grep -sE '^oom(_kill)? [1-9]' /dev/null {} + | sed 400q)

    # The cgroups of our jobs matter. In a container all do, because they provide its total.
    if [ "$cgroup_files" ] && [ "$oom_details" ]; then
        oom_finding=
        return
    fi
    case $oom_details in
        */gridtui-*) oom_finding= ;;
        *) oom_finding=$boot_id.$oom_count ;;
    esac
}

# Add the records of jobs that have ended to $oom_details. Each is an empty directory with the name `JOB,COUNT`.
add_oom_records() {
    count=0
    set +f
    for path in /tmp/gridtui-oom-*/*; do
        oom_details=$oom_details$newline$path
        count=$((count + 1))
        [ $count -lt $MAX_OOM_RECORDS ] || break
    done
    set -f
}
