# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# Create the cgroups of a job, with version 2, version 1 or both. This is a part of a launcher (script.py).
#
# The file $job/box lists them, so that they can be found after the keeper, the process that watches the job, has died:
#   v2 PATH
#   v1 PATH...       one for each controller
#   held LIMIT...    those of `memory`, `tasks` and `cpu` that the cgroups enforce
#
# The keeper sets `job` (the job's directory), `unit` (its unique name) and `levels` (the file with the output of
# probe.sh). These come from the other parts:
#   box_limits               `scope` for cgroups in a systemd scope, or `tree` for cgroups below our own /gridtui
#   box_memory               the job's limit in bytes. 0 means unlimited, as in the next two
#   box_tasks, box_cpus      its limits on processes and threads, and in hundredths of a CPU
#   box_mount, box_unified   where all cgroups are mounted, and where those of version 2 are
#   box_find WORD FILE       sets box_rest to the rest of the line that starts with WORD, or fails
#   box_enter_scope          moves us into the scope, and sets box_base to its path, such as /grid.slice/NAME.scope
#   box_nap, box_fail        wait 20 ms; exit with a message

# Move this process into new cgroups for the job, or exit. Sets box_v2, box_v1 and box_held, as in the file above.
# systemd may just be removing a scope whose last job has ended, together with our new cgroups. So try ten times.
box_join() {
    local tries=0
    until box_try_join; do
        tries=$((tries + 1))
        [ $tries -lt 10 ] || box_fail "cannot create a cgroup: $(tail -n 1 "$job/box.error")"
        box_nap
    done
}

# One attempt of box_join. If it fails, $job/box.error has the reason.
box_try_join() {
    local cgroup
    case $box_limits in
        scope) box_enter_scope ;;
        tree) box_base=/gridtui ;;
    esac
    box_plan_cgroups
    box_make_cgroups
    printf 'v2 %s\nv1 %s\n' "$box_v2" "$box_v1" >"$job/box"
    # Fail if no cgroup could be created.
    [ -n "$box_v2$box_v1" ] || return

    box_check_limits || return
    for cgroup in $box_v2 $box_v1; do
        box_set_limits "$cgroup" || return
        # 0 stands for the process that writes it.
        { echo 0 >"$cgroup/cgroup.procs"; } 2>"$job/box.error" || return
    done
    printf 'held%s\n' "$box_held" >>"$job/box"
}

# Set box_v2 and box_v1 to the paths that the job's cgroups should get, below box_base.
# For example, box_v2 may be /sys/fs/cgroup/gridtui/UNIT, and box_v1 may list /sys/fs/cgroup/memory/gridtui/UNIT.
# Each stays empty if the node does not have that version.
box_plan_cgroups() {
    local controllers parent
    box_v2=''
    box_v1=''
    # /proc/self/cgroup has a line ID:CONTROLLERS:PATH for each tree of cgroups.
    while IFS=: read -r _ controllers _; do
        case $controllers in
            # The line of version 2 names no controllers. It counts only if that tree is mounted.
            '') [ ! -e "$box_unified/cgroup.procs" ] || box_v2=$box_unified$box_base/$unit ;;
            # We do not use these.
            name=* | cpuset | devices | blkio | net_* | perf_event | hugetlb | rdma | misc) ;;
            *)
                # This is a controller of version 1. With `tree`, we will create its parent. In a scope, we can use it
                # only if systemd has created the parent.
                parent=$box_mount/$controllers$box_base
                if [ "$box_limits" = tree ] || [ -e "$parent/cgroup.procs" ]; then
                    box_v1="${box_v1:+$box_v1 }$parent/$unit"
                fi
                ;;
        esac
    done </proc/self/cgroup
}

# Create the cgroups box_v2 and box_v1. Afterwards, these variables have only those that exist.
# shellcheck disable=SC2086 # the lists are split on purpose
box_make_cgroups() {
    local parent="$box_unified$box_base" planned="$box_v1" parents_option='' cgroup
    if [ "$box_limits" = tree ]; then
        # Without a scope, systemd creates no parents for us.
        parents_option=-p
        # In version 2, a cgroup has only the controllers that all its ancestors have enabled. So enable them in the
        # root cgroup here, and in the parent below.
        if [ -n "$box_v2" ]; then
            mkdir -p "$parent" 2>/dev/null
            box_delegate "$box_unified"
        fi
    fi
    [ -z "$box_v2" ] || box_delegate "$parent"
    mkdir $parents_option $box_v2 $box_v1 2>"$job/box.error"

    # mkdir may have failed for some of them.
    [ -e "$box_v2/cgroup.procs" ] || box_v2=''
    box_v1=''
    for cgroup in $planned; do
        [ ! -e "$cgroup/cgroup.procs" ] || box_v1="${box_v1:+$box_v1 }$cgroup"
    done
}

# box_delegate CGROUP
# Enable the controllers that we need for the children of this cgroup of version 2.
box_delegate() {
    local file="$1/cgroup.subtree_control" enabled='' name
    read -r enabled <"$file"
    for name in cpu memory pids; do
        case " $enabled " in
            *" $name "*) ;;
            *) echo "+$name" >"$file" ;;
        esac
    done
} 2>/dev/null

# Set box_held to the limits that the new cgroups enforce. box_enter (limits.sh) uses ulimit for the others.
# The probe has recorded which limits this node enforces, and users rely on that. So if the new cgroups lack one of
# those, remove them and fail.
box_check_limits() {
    local cgroup limit
    box_held=''
    for cgroup in $box_v2 $box_v1; do
        if [ -e "$cgroup/memory.max" ] || [ -e "$cgroup/memory.limit_in_bytes" ]; then
            box_held="$box_held memory"
        fi
        [ ! -e "$cgroup/pids.max" ] || box_held="$box_held tasks"
        if [ -e "$cgroup/cpu.max" ] || [ -e "$cgroup/cpu.cfs_quota_us" ]; then
            box_held="$box_held cpu"
        fi
    done

    # The probe's line is like `limits scope cpu memory tasks`. box_rest gets the words after `limits`.
    box_find limits "$levels" || return 0
    for limit in $box_rest; do
        # The word `scope` or `tree` names the method, and is no limit.
        [ "$limit" != "$box_limits" ] || continue
        case " $box_held " in
            *" $limit "*) continue ;;
        esac
        # shellcheck disable=SC2086
        rmdir $box_v2 $box_v1 2>/dev/null
        echo "it cannot limit $limit" >"$job/box.error"
        return 1
    done
}

# box_set_limits CGROUP
# Write the job's limits to those files of version 2 or 1 that the cgroup has. Fails if the kernel rejects one.
box_set_limits() {
    # The quota is the CPU time in microseconds that the job may use in each period of 100000.
    local cgroup="$1" quota=$((box_cpus * 1000))
    [ "$box_tasks" = 0 ] || box_put "$cgroup/pids.max" "$box_tasks" || return
    if [ "$box_memory" != 0 ]; then
        # Version 2: the limit, no swap, and an out-of-memory kill takes the whole job.
        box_put "$cgroup/memory.max" "$box_memory" || return
        box_put "$cgroup/memory.swap.max" 0 || return
        box_put "$cgroup/memory.oom.group" 1 || return
        # Version 1: the limit, and the same limit for memory and swap together.
        box_put "$cgroup/memory.limit_in_bytes" "$box_memory" || return
        box_put "$cgroup/memory.memsw.limit_in_bytes" "$box_memory" || return
    fi
    if [ $quota != 0 ]; then
        box_put "$cgroup/cpu.max" "$quota 100000" || return
        box_put "$cgroup/cpu.cfs_quota_us" $quota
    fi
}

# box_put FILE VALUE
# Write the value if the file exists.
box_put() {
    [ ! -e "$1" ] || printf '%s\n' "$2" >"$1"
} 2>"$job/box.error"
