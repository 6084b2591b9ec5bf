# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# Control the job's processes as a group, with cgroup v2, v1 or both. Without cgroups, search /proc.
# $job/box lists the cgroups (`v2 PATH`, `v1 PATH...`), so that they can be found after the keeper dies.
# Limits: box_memory (bytes), box_tasks, box_cpus (hundredths of a CPU). 0 means unlimited.
box_v2='' box_v1=''
box_reset() {
    unset IFS
    set +f
    [ -s "$job/box" ] || return 0
    if box_find v2 "$job/box"; then box_v2=$box_rest; fi
    if box_find v1 "$job/box"; then box_v1=$box_rest; fi
}
: "${box_mount:=/sys/fs/cgroup}"
box_unified=$box_mount
[ -e "$box_mount/cgroup.procs" ] || box_unified=$box_mount/unified

# box_put FILE VALUE: write the value if the file exists.
box_put() { [ ! -e "$1" ] || printf '%s\n' "$2" >"$1"; } 2>"$job/box.error"

# box_join: move this process into new cgroups for the job. systemd may concurrently remove a scope whose last job has just ended,
# including the new cgroups, so retry.
box_join() {
    box_tries=0
    until box_made; do
        box_tries=$((box_tries + 1))
        [ $box_tries -lt 10 ] || box_fail "cannot create a cgroup: $(tail -n 1 "$job/box.error")"
        box_nap
    done
}
box_made() {
    box_v2='' box_v1=''
    case $box_limits in
        scope) box_scope ;;
        tree) box_base=/gridtui ;;
    esac
    while IFS=: read -r box_word box_names box_path; do
        case $box_names in
            '') [ ! -e "$box_unified/cgroup.procs" ] || box_v2=$box_unified$box_base/$unit ;;
            name=* | cpuset | devices | blkio | net_* | perf_event | hugetlb | rdma | misc) ;;
            *)
                # In a scope, systemd creates the directory for each controller that it manages.
                if [ "$box_limits" = tree ] || [ -e "$box_mount/$box_names$box_base/cgroup.procs" ]; then
                    box_v1="$box_v1${box_v1:+ }$box_mount/$box_names$box_base/$unit"
                fi
                ;;
        esac
    done </proc/self/cgroup
    [ "$box_limits" != tree ] || mkdir -p ${box_v2:+"$box_unified$box_base"} 2>/dev/null
    # v2 controllers must be enabled in the parent.
    if [ -n "$box_v2" ] && [ "$box_limits" = tree ]; then box_let "$box_unified"; fi
    [ -z "$box_v2" ] || box_let "$box_unified$box_base"
    # shellcheck disable=SC2086
    if [ "$box_limits" = tree ]; then mkdir -p $box_v2 $box_v1; else mkdir $box_v2 $box_v1; fi 2>"$job/box.error"
    set -- "$box_v2" "$box_v1"
    box_v2='' box_v1=''
    # shellcheck disable=SC2068
    for box_path in $1; do [ ! -e "$box_path/cgroup.procs" ] || box_v2=$box_path; done
    for box_path in $2; do [ ! -e "$box_path/cgroup.procs" ] || box_v1="$box_v1${box_v1:+ }$box_path"; done
    printf 'v2 %s\nv1 %s\n' "$box_v2" "$box_v1" >"$job/box"
    [ -n "$box_v2$box_v1" ] || return
    # Record which limits the cgroups enforce; ulimit covers the rest.
    box_held=''
    for box_path in $box_v2 $box_v1; do
        [ ! -e "$box_path/memory.max" ] && [ ! -e "$box_path/memory.limit_in_bytes" ] || box_held="$box_held memory"
        [ ! -e "$box_path/pids.max" ] || box_held="$box_held tasks"
        [ ! -e "$box_path/cpu.max" ] && [ ! -e "$box_path/cpu.cfs_quota_us" ] || box_held="$box_held cpu"
    done
    # The controller reports the limits that the probe found, so a job must not start with fewer.
    if box_find limits "$levels"; then
        for box_word in $box_rest; do
            case " $box_limits$box_held " in *" $box_word "*) continue ;; esac
            # shellcheck disable=SC2086
            rmdir $box_v2 $box_v1 2>/dev/null
            echo "it cannot limit $box_word" >"$job/box.error"
            return 1
        done
    fi
    for box_path in $box_v2 $box_v1; do
        [ "$box_tasks" = 0 ] || box_put "$box_path/pids.max" "$box_tasks" || return
        if [ "$box_memory" != 0 ]; then
            box_put "$box_path/memory.max" "$box_memory" || return
            box_put "$box_path/memory.swap.max" 0 || return
            box_put "$box_path/memory.oom.group" 1 || return
            box_put "$box_path/memory.limit_in_bytes" "$box_memory" || return
            box_put "$box_path/memory.memsw.limit_in_bytes" "$box_memory" || return
        fi
        if [ "$box_cpus" != 0 ]; then
            box_put "$box_path/cpu.max" "$((box_cpus * 1000)) 100000" || return
            box_put "$box_path/cpu.cfs_quota_us" "$((box_cpus * 1000))" || return
        fi
        { echo 0 >"$box_path/cgroup.procs"; } 2>"$job/box.error" || return
    done
    printf 'held%s\n' "$box_held" >>"$job/box"
}

box_let() {
    read -r box_rest <"$1/cgroup.subtree_control"
    for box_word in cpu memory pids; do
        case " $box_rest " in *" $box_word "*) ;; *) echo "+$box_word" >"$1/cgroup.subtree_control" ;; esac
    done
} 2>/dev/null

# box_scope: enter a delegated systemd scope, so that jobs survive a logout and grid.slice, if present, limits them together.
# Without root, only systemd can move processes. Move this process, the keeper and the listener,
# so that later keepers start inside the scope.
box_scope() {
    box_round=0
    while [ $box_round -lt $((3 + 7 * box_root)) ]; do
        box_round=$((box_round + 1))
        while IFS=: read -r box_word box_names box_path; do
            case $box_names:$box_path in :*/gridtui-*.scope/keepers) box_base=${box_path%/keepers} && return ;; esac
        done </proc/self/cgroup
        box_chain
        if [ "$box_root" = 1 ]; then
            box_base=/grid.slice/gridtui-jobs.scope
            ! box_settle || return 0
            set -- --system gridtui-jobs.scope 5 Slice s grid.slice
        else
            set -- --user "$unit.scope" 4
        fi
        box_manager=$1 box_name=$2 box_count=$3
        shift 3
        # shellcheck disable=SC2086
        set -- PIDs au "$(set -- $box_pids && echo $#)" $box_pids Delegate b true CollectMode s inactive-or-failed Description s 'Jobs of the grid' "$@" 0
        XDG_RUNTIME_DIR=${XDG_RUNTIME_DIR:-/run/user/$uid} busctl "$box_manager" --quiet call org.freedesktop.systemd1 /org/freedesktop/systemd1 org.freedesktop.systemd1.Manager \
            StartTransientUnit 'ssa(sv)a(sa(sv))' "$box_name" fail "$box_count" "$@" >"$job/box.bus" 2>&1 || {
            # The scope exists: another keeper is creating it, or an old one is being removed.
            box_wait=0
            while [ "$box_root" = 1 ] && [ $box_wait -lt 25 ]; do
                box_wait=$((box_wait + 1))
                box_nap
                ! box_settle || return 0
            done
            continue
        }
        # The call is asynchronous, so wait for the move.
        box_wait=0
        while [ $box_wait -lt 100 ]; do
            box_wait=$((box_wait + 1))
            while IFS=: read -r box_word box_names box_path; do
                case $box_names:$box_path in :*/"$box_name" | name=systemd:*/"$box_name") box_base=$box_path && box_settle && box_vacate && return ;; esac
            done </proc/self/cgroup
            box_nap
        done
    done
    box_fail "cannot create a systemd scope: $(tail -n 1 "$job/box.bus")"
}
# box_chain: sets box_pids to the listener, this process and up to two of its ancestors.
box_chain() {
    read -r box_pid box_rest </proc/self/stat
    box_pids=''
    [ ! -d "/proc/$$" ] || box_pids=$$
    box_deep=0
    while [ "$box_pid" != $$ ] && [ "$box_pid" -gt 1 ] && [ $box_deep -lt 3 ]; do
        box_pids="$box_pids $box_pid" box_deep=$((box_deep + 1))
        read -r box_rest <"/proc/$box_pid/stat" || break
        # shellcheck disable=SC2086
        set -- ${box_rest##*') '}
        box_pid=$2
    done
}
# box_settle: move keepers to their own leaf cgroup, where the jobs' limits and kills do not reach them.
box_settle() {
    if [ -e "$box_unified/cgroup.procs" ]; then
        [ -e "$box_unified$box_base/cgroup.procs" ] || return 1
        mkdir "$box_unified$box_base/keepers"
        # The listener may have ended meanwhile.
        for box_pid in $box_pids; do echo "$box_pid" >"$box_unified$box_base/keepers/cgroup.procs" || [ ! -d "/proc/$box_pid" ] || return 1; done
    elif [ ! -e "$box_mount/systemd$box_base/cgroup.procs" ]; then
        return 1
    fi
    while IFS=: read -r box_word box_names box_path; do
        [ -n "$box_names" ] || continue # the line of v2
        box_path=$box_mount/${box_names#name=}$box_base/cgroup.procs
        [ -e "$box_path" ] || [ "$box_names" = name=systemd ] || continue
        for box_pid in $box_pids; do echo "$box_pid" >"$box_path"; done
    done </proc/self/cgroup
    return 0
} 2>/dev/null

# box_vacate: also move what the keepers forked between systemd's move and ours. One process left in the scope's own cgroup
# prevents its controllers from being enabled (cgroups(7), "no internal processes").
box_vacate() {
    box_deep=0
    while box_pids=$(box_listed "$box_unified$box_base") && [ -n "$box_pids" ] && [ $box_deep -lt 20 ]; do
        box_deep=$((box_deep + 1))
        for box_pid in $box_pids; do echo "$box_pid" >"$box_unified$box_base/keepers/cgroup.procs"; done
    done
    return 0
} 2>/dev/null

# Print the job's PIDs, one per line.
box_members() {
    if [ -n "$box_v2" ]; then
        box_listed "$box_v2"
    elif [ -n "$box_v1" ]; then
        box_listed "${box_v1##* }"
    else
        box_tree
    fi
}
# A process outside our namespace is listed as 0, and `kill 0` would hit our own group.
box_listed() { while read -r box_pid; do [ "$box_pid" -le 1 ] || echo "$box_pid"; done <"$1/cgroup.procs"; } 2>/dev/null
# Without a cgroup: the job's session, its descendants, and processes with its GRIDTUI_UNIT in the environment.
# The kernel escapes newlines in names, so the last bracket of a line is the right one.
box_tree() {
    {
        cat /proc/[0-9]*/stat
        grep -lsz "^GRIDTUI_UNIT=$unit\$" /proc/[0-9]*/environ | sed 's,/proc/\([0-9]*\)/.*,mark \1,'
    } 2>/dev/null | awk -v root="${pid:-0}" -v keeper="$$" '
        $1 == "mark" { mine[$2] = 1; next }
        { p = $1; sub(/.*\) /, ""); if ($1 == "Z") next; up[p] = $2; if (root > 1 && ($4 == root || p == root)) mine[p] = 1 }
        END {
            for (more = 1; more;) { more = 0; for (p in up) if (!(p in mine) && (up[p] in mine)) { mine[p] = 1; more = 1 } }
            for (p in mine) if ((p in up) && p != keeper && p > 1) print p
        }'
}

# signal NAME: signal all processes of the job. With a PID namespace, skip those outside it:
# they belong to the sandbox, and their exit would kill the job.
signal() (
    box_reset
    if [ "$1" = KILL ]; then
        sweep
    else
        for box_pid in $(box_members); do
            [ $box_nested = 0 ] || box_within "$box_pid" || continue
            kill -s "$1" "$box_pid" 2>/dev/null
        done
    fi
    :
)
box_nested=0
# box_within PID: whether the process is in a deeper PID namespace than this shell.
box_within() {
    box_rest=$(sed -n 's/^NSpid://p' "/proc/$1/status" 2>/dev/null)
    # shellcheck disable=SC2086
    set -- $box_rest
    box_deep=$#
    box_rest=$(sed -n 's/^NSpid://p' /proc/self/status)
    # shellcheck disable=SC2086
    set -- $box_rest
    [ "$box_deep" -gt $# ]
}
# box_freeze 1|0: use cgroup v2, v1 or SIGSTOP. A process can detect SIGSTOP but not block it.
box_freeze() {
    # A job frozen before it had a cgroup was stopped by signal, and needs SIGCONT.
    [ "$1" = 1 ] || [ ! -e "$job/box.stopped" ] || box_continue
    if [ -e "$box_v2/cgroup.freeze" ]; then
        echo "$1" >"$box_v2/cgroup.freeze"
        return
    fi
    for box_path in $box_v1; do
        [ -e "$box_path/freezer.state" ] || continue
        if [ "$1" = 1 ]; then echo FROZEN; else echo THAWED; fi >"$box_path/freezer.state"
        return
    done
    if [ "$1" = 1 ]; then
        printf '' >"$job/box.stopped" # if the disk is full, `:` would end this shell
        for box_pid in $(box_members); do kill -s STOP "$box_pid" 2>/dev/null; done
    else
        box_continue
    fi
}
box_continue() {
    for box_pid in $(box_members; box_tree); do kill -s CONT "$box_pid" 2>/dev/null; done
    rm -f "$job/box.stopped"
}
freeze() (box_reset && box_freeze 1)
thaw() (box_reset && box_freeze 0)
# weight low|normal: fails if `low` cannot help other users. A cgroup's weight counts only against its siblings, so lower the quota.
weight() (
    box_reset
    box_nice=0 box_quota=$((box_cpus * 1000))
    [ "$1" = normal ] || box_nice=19 box_quota=$((box_cpus < 20 ? 1000 : box_cpus * 50))
    [ $box_quota != 0 ] || box_quota=''
    for box_path in $box_v2 $box_v1; do
        if [ -e "$box_path/cpu.max" ]; then echo "${box_quota:-max} 100000" >"$box_path/cpu.max" && return; fi
        if [ -e "$box_path/cpu.cfs_quota_us" ]; then echo "${box_quota:--1}" >"$box_path/cpu.cfs_quota_us" && return; fi
    done
    # With the cpu controller, the kernel gives each user an equal share, whatever the nice values.
    ! grep -qsw cpu "$box_unified/user.slice/cgroup.subtree_control" || return
    ! grep -Eq '[:,]cpu[:,].*/user-' /proc/self/cgroup || return
    for box_pid in $(box_members); do
        # With autogroup scheduling, nice applies only within the session.
        echo $box_nice >"/proc/$box_pid/autogroup"
        renice -n $box_nice -p "$box_pid" >/dev/null
    done 2>/dev/null
    :
)

# Without a cgroup, the keeper falls back to `times`.
usage() (
    box_reset
    [ -n "$box_v2$box_v1" ] || exit 0
    box_counts >"$job/box.counts"
    while read -r box_word box_rest; do [ "$box_word" = oom ] || echo "$box_word $box_rest"; done <"$job/box.counts"
) 2>/dev/null
oom() { box_find oom "$job/box.counts"; }

sweep() (
    box_reset
    box_sweep
) 2>/dev/null
# box_sweep: fails if processes remain.
box_sweep() {
    if [ -n "$box_v2$box_v1" ]; then
        # Fast path: the cgroups are empty.
        # shellcheck disable=SC2086
        rmdir $box_v1 $box_v2 && return
        # Linux before 5.14 has no cgroup.kill, so freeze first to stop the job from forking.
        [ ! -e "$box_v2/cgroup.kill" ] || echo 1 >"$box_v2/cgroup.kill"
        box_round=0
        for box_path in $box_v1 $box_v2; do
            while [ -e "$box_path" ] && ! rmdir "$box_path" && [ $box_round -lt 250 ]; do
                box_round=$((box_round + 1))
                box_freeze 1
                # shellcheck disable=SC2046
                kill -s KILL $(box_listed "$box_path")
                box_freeze 0
                box_nap
            done
        done
        [ $box_round -lt 250 ]
    elif box_some; then
        box_round=0
        until box_kill || [ $box_round -ge 20 ]; do
            box_round=$((box_round + 1))
            box_nap
        done
        [ $box_round -lt 20 ]
    fi
}
# box_some: whether any process of the job may remain. Such a process has a PID between the job's and the latest one, and a session
# that is no older. Usually there is none, which this detects without forking.
box_some() {
    read -r box_last box_last box_last box_last box_last </proc/loadavg
    case ${pid-} in '' | *[!0-9]*) return 0 ;; esac
    # PIDs wrapped around, or a full scan is cheaper.
    if [ "$box_last" -lt "$pid" ] || [ $((box_last - pid)) -gt 4000 ]; then return 0; fi
    box_now=$pid
    while [ "$box_now" -le "$box_last" ]; do
        if read -r box_rest <"/proc/$box_now/stat"; then
            # shellcheck disable=SC2086
            set -- ${box_rest##*') '}
            [ "$1" = Z ] || [ "$4" -lt "$pid" ] || return 0
        fi
        box_now=$((box_now + 1))
    done
    return 1
} 2>/dev/null
# box_kill: succeeds if no process was left. Stops all processes first, so that they cannot fork.
box_kill() {
    box_last='' box_stop=0
    while [ $box_stop -lt 50 ]; do
        box_now=$(box_tree)
        [ "$box_now" != "$box_last" ] || break
        # shellcheck disable=SC2086
        [ -z "$box_now" ] || kill -s STOP $box_now 2>/dev/null
        box_last=$box_now box_stop=$((box_stop + 1))
    done
    # shellcheck disable=SC2086
    [ -z "$box_last" ] || kill -s KILL $box_last 2>/dev/null
    [ -z "$box_last" ]
}
