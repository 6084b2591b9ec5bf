# Print the counters of CPU time and memory of some containers. container_usage.py parses the output.
#
# Each argument is PID:ID, the first process of a container and the start of its id. The output is that of `grep -H`:
#   /proc/uptime:SECONDS IDLE_SECONDS   begins each of the two readings, which are a second apart
#   CGROUP/FILE:LINE                    for the files of each container's cgroups, whose paths contain its id
# shellcheck disable=SC2086,SC3043 # the lists are split on purpose; dash, bash and busybox have `local`

cpu_files=''
memory_files=''

# add_files PID ID
# Add a container's files to the two lists, for cgroups of both versions. One without its own cgroup has none.
add_files() {
    local pid="$1" id="$2" base=/sys/fs/cgroup controllers path rest
    # The lines are NUMBER:CONTROLLERS:PATH (cgroups(7)).
    while IFS=: read -r _ controllers path; do
        case $path in
            # Such a path cannot be in the lists.
            *[!A-Za-z0-9/:@._\\-]*) continue ;;
            *"$id"*) ;;
            *) continue ;;
        esac
        # The process may be in a subgroup, such as init.scope. So end the path with the name that has the id.
        rest=${path#*"$id"}
        path=${path%%"$id"*}$id${rest%%/*}

        case ,$controllers, in
            ,,)
                cpu_files="$cpu_files $base$path/cpu.stat"
                memory_files="$memory_files $base$path/memory.current $base$path/memory.stat"
                ;;
            *,cpuacct,*) cpu_files="$cpu_files $base/cpuacct$path/cpuacct.usage" ;;
            *,memory,*)
                memory_files="$memory_files $base/memory$path/memory.usage_in_bytes $base/memory$path/memory.stat"
                ;;
        esac
    done <"/proc/$pid/cgroup"
} 2>/dev/null

# print_counters FILE...
print_counters() {
    grep -sHE '^([0-9]|usage_usec |(total_)?inactive_file )' /proc/uptime "$@"
}

for container; do
    add_files "${container%:*}" "${container#*:}"
done
print_counters $cpu_files
sleep 1
print_counters $cpu_files $memory_files
