# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# Control a running job's processes as a group: list, signal, freeze, slow down, measure and remove them.
# This uses the job's cgroups, or searches /proc if it has none. It is a part of a launcher (script.py).
#
# The keeper, the process that watches the job, calls the functions without `box_`. They run in subshells, so that they
# do not change its settings. It sets `job` (the job's directory), `unit` (its unique name) and `pid` (its first
# process, which leads its session). These come from the other parts:
#   box_root             1 if our login is root, and else 0
#   box_cpus             the job's limit in hundredths of a CPU, or 0
#   box_find WORD FILE   sets box_rest to the rest of the line that starts with WORD, or fails
#   box_counts           prints the counters of the cgroups, and `oom` after a kill for lack of memory
#   box_nap              waits 20 ms

# Where all cgroups are mounted, and where those of version 2 are. Tests set box_mount.
: "${box_mount:=/sys/fs/cgroup}"
box_unified=$box_mount
[ -e "$box_mount/cgroup.procs" ] || box_unified=$box_mount/unified

# The path of the job's cgroup of version 2, and a list of those of version 1. Both may be empty.
box_v2=''
box_v1=''

# A level sets this to 1 if its jobs have their own PID namespace.
box_nested=0

# Restore the shell's default word splitting and globbing, which the keeper may have changed. Then set box_v2 and box_v1
# from the lines `v2 PATH` and `v1 PATH...` of the file $job/box, which exists once the job has cgroups.
box_reset() {
    unset IFS
    set +f
    [ -s "$job/box" ] || return 0
    box_find v2 "$job/box" && box_v2=$box_rest
    box_find v1 "$job/box" && box_v1=$box_rest
    return 0
}

# --- listing

# Print the job's PIDs, one per line.
box_members() {
    if [ -n "$box_v2" ]; then
        box_list_cgroup "$box_v2"
    elif [ -n "$box_v1" ]; then
        # All cgroups of the list have the same processes, so take the last.
        box_list_cgroup "${box_v1##* }"
    else
        box_search_proc
    fi
}

# box_list_cgroup CGROUP
# Print the PIDs in a cgroup, except 0 and 1, which must never get a signal. 1 is init. 0 stands for a process outside
# our namespace, and `kill 0` would hit our own group.
box_list_cgroup() {
    local process
    while read -r process; do
        if [ "$process" -gt 1 ]; then
            echo "$process"
        fi
    done <"$1/cgroup.procs"
} 2>/dev/null

# Set box_tag to a number that no other job on the node has, from the PID and the start time of the keeper.
# If these are unknown, set it to `none`, and fail.
box_find_tag() {
    local keeper='' start=''
    box_tag=none
    read -r keeper start _ <"$job/keeper"
    case $keeper:$start in
        *[!0-9:]* | :* | *:) return 1 ;;
    esac
    # A PID has at most seven digits.
    box_tag=$((start * 10000000 + keeper))
} 2>/dev/null

# Tag this process and its future descendants as the job's, so that they are found without a cgroup.
#
# The variable GRIDTUI_UNIT is not enough: a program that sets its title overwrites it, and ssh-agent hides it. So the
# tag is the soft limit on file locks, which is inherited, and has had no effect since Linux 2.4.25 (getrlimit(2)).
# Root's jobs get none. They may restart a service such as sshd, which would then be killed with the job.
# shellcheck disable=SC3045 # the option is -w in dash, and -x in other shells
box_set_tag() {
    if [ "$box_root" = 0 ] && box_find_tag; then
        ulimit -S -x "$box_tag" || ulimit -S -w "$box_tag"
    fi
} 2>/dev/null

# Print the job's PIDs without the help of a cgroup: the processes in its session, those with its tag or with its
# GRIDTUI_UNIT in their environment, and all their descendants.
box_search_proc() {
    box_find_tag
    # grep needs -z for the environments, whose entries end with NUL. sed turns each path into `mark PID`.
    # awk gets `PID (NAME) STATE PARENT GROUP SESSION ...` for each process, and `mark PID` for each that grep finds.
    # `parent` has every live process, and so no zombies (Z). `leader` is the job's first process, or 0 if unknown.
    {
        cat /proc/[0-9]*/stat
        grep -lsz -e "^GRIDTUI_UNIT=$unit\$" -e "Max file locks  *$box_tag " /proc/[0-9]*/environ /proc/[0-9]*/limits |
            sed 's,/proc/\([0-9]*\)/.*,mark \1,'
    } 2>/dev/null | awk -v leader="${pid:-0}" -v keeper="$$" '
        $1 == "mark" {
            in_job[$2] = 1
            next
        }
        {
            id = $1
            # Remove the PID and the name. The kernel escapes newlines in names, so the last bracket is the right one.
            sub(/.*\) /, "")
            state = $1
            session = $4
            if (state == "Z") next
            parent[id] = $2
            if (leader > 1 && (session == leader || id == leader)) in_job[id] = 1
        }
        END {
            # Add children until there are no more.
            do {
                added = 0
                for (id in parent) {
                    if (!(id in in_job) && (parent[id] in in_job)) {
                        in_job[id] = 1
                        added = 1
                    }
                }
            } while (added)
            for (id in in_job) {
                is_alive = (id in parent)
                if (is_alive && id != keeper && id > 1) print id
            }
        }'
}

# box_read_stat PID
# Set box_state (a letter), box_terminal (0 for none) and box_started (ticks since the boot). See proc_pid_stat(5).
# Fails if the process has ended.
box_read_stat() {
    local line
    read -r line <"/proc/$1/stat" || return
    # Drop `PID (NAME) `. The name may contain spaces.
    # shellcheck disable=SC2086 # split on purpose
    set -- ${line##*) }
    box_state=${1-}
    box_terminal=${5-}
    box_started=${20-}
} 2>/dev/null

# box_sort_by_age [-r]
# Sort the PIDs of the standard input: the oldest process first, or with -r last. A parent is older than its children,
# but its PID may be higher, because PIDs wrap around.
box_sort_by_age() {
    local process
    while read -r process; do
        box_read_stat "$process" || box_started=0
        echo "$box_started $process"
    done | sort -n "$@" -k 1,1 -k 2,2 | cut -d ' ' -f 2
}

# box_is_inside PID
# Succeed if the process is in a deeper PID namespace than this shell. NSpid lists its PID in each namespace.
# shellcheck disable=SC2046 # split the lists to count their words
box_is_inside() {
    local depth
    set -- $(sed -n 's/^NSpid://p' "/proc/$1/status" 2>/dev/null)
    depth=$#
    set -- $(sed -n 's/^NSpid://p' /proc/self/status)
    [ $depth -gt $# ]
}

# box_is_multiplexer PID
# Succeed if the process is screen, or the server of tmux.
box_is_multiplexer() {
    local name=''
    read -r name <"/proc/$1/comm"
    [ "$name" = 'tmux: server' ] || [ "$name" = screen ]
} 2>/dev/null

# --- signals and freezing

# signal NAME
# Send a signal to all processes of the job. If it has a PID namespace, skip those outside: they belong to the sandbox,
# and their exit would kill the job. Skip tmux and screen too, whose exit would send SIGHUP to their programs.
signal() (
    local process targets=''
    box_reset
    if [ "$1" = KILL ]; then
        sweep
    else
        # Send it to all at once, the oldest first. Otherwise a program could see its children die, and exit before it
        # gets the signal on which it would save its work.
        for process in $(box_members | box_sort_by_age); do
            box_is_multiplexer "$process" && continue
            if [ $box_nested = 0 ] || box_is_inside "$process"; then
                targets="$targets $process"
            fi
        done
        [ "$targets" ] || return 0
        # shellcheck disable=SC2086 # the list is split on purpose
        kill -s "$1" $targets 2>/dev/null
        # A program that Ctrl-Z has stopped acts on the signal only after SIGCONT. Children go first (box_freeze).
        # shellcheck disable=SC2046,SC2086
        kill -s CONT $(printf '%s\n' $targets | box_sort_by_age -r) 2>/dev/null
    fi
    return 0
)

# Pause the job, and let it continue.
freeze() (box_reset && box_freeze 1)
thaw() (box_reset && box_freeze 0)

# box_freeze 1|0
# Pause the job (1) or let it continue (0). Use the first way that exists: the freezer of cgroup v2, that of v1, or
# SIGSTOP, which a process can detect but not block. The file box.stopped records that SIGSTOP was used.
box_freeze() {
    local frozen="$1" state=FROZEN cgroup process
    if [ "$frozen" = 0 ]; then
        state=THAWED
        # A job that was frozen before it had a cgroup was stopped by signal, and needs SIGCONT.
        [ ! -e "$job/box.stopped" ] || box_continue
    fi

    if [ -e "$box_v2/cgroup.freeze" ]; then
        echo "$frozen" >"$box_v2/cgroup.freeze"
        return
    fi
    for cgroup in $box_v1; do
        if [ -e "$cgroup/freezer.state" ]; then
            echo $state >"$cgroup/freezer.state"
            return
        fi
    done

    if [ "$frozen" = 1 ]; then
        # If the disk is full, `: >FILE` would end this shell.
        printf '' >"$job/box.stopped"
        # Parents go first. A shell in a terminal that sees its child stop would take that for Ctrl-Z, and go on.
        for process in $(box_members | box_sort_by_age); do
            kill -s STOP "$process" 2>/dev/null && box_await_stop "$process"
        done
    else
        box_continue
    fi
}

# box_await_stop PID
# Wait up to two seconds until a process has stopped, if it has a terminal or provides one.
box_await_stop() {
    local process="$1" tries=0
    while [ $tries -lt 100 ] && box_read_stat "$process"; do
        [ "$box_state" = R ] || [ "$box_state" = S ] || break
        [ "$box_terminal" != 0 ] || box_is_multiplexer "$process" || break
        box_nap
        tries=$((tries + 1))
    done
}

# Send SIGCONT to the job's processes, including those that are not in its cgroup yet. Children go first (box_freeze).
box_continue() {
    local process processes
    processes=$(
        box_members
        box_search_proc
    )
    for process in $(echo "$processes" | box_sort_by_age -r); do
        kill -s CONT "$process" 2>/dev/null
    done
    rm -f "$job/box.stopped"
}

# --- CPU share and usage

# weight low|normal
# Give the job little CPU time, or its normal share. `low` is meant to leave the CPUs to the node's other users, and
# fails if there is no way to achieve that.
weight() (
    # A cgroup's weight counts only against its siblings, so we change its quota instead. That is the CPU time in
    # microseconds that it may use in each period of 100000. So one hundredth of a CPU is 1000.
    local nice=0 quota=$((box_cpus * 1000)) cgroup process
    box_reset
    if [ "$1" != normal ]; then
        nice=19
        # Use a twentieth of the normal quota, but at least 1000, the kernel's minimum.
        quota=$((quota / 20))
        if [ $quota -lt 1000 ]; then
            quota=1000
        fi
    fi
    # A job without a limit has the quota 0. Make that empty, so that it becomes `max` in version 2 and -1 in version 1.
    [ $quota != 0 ] || quota=''
    for cgroup in $box_v2 $box_v1; do
        if [ -e "$cgroup/cpu.max" ]; then
            echo "${quota:-max} 100000" >"$cgroup/cpu.max" && return
        fi
        if [ -e "$cgroup/cpu.cfs_quota_us" ]; then
            echo "${quota:--1}" >"$cgroup/cpu.cfs_quota_us" && return
        fi
    done

    # Only nice is left. It is useless if each user has a cgroup with the cpu controller, because the kernel then gives
    # each user an equal share. The first test is for version 2, and the second for version 1.
    grep -qsw cpu "$box_unified/user.slice/cgroup.subtree_control" && return 1
    grep -Eq '[:,]cpu[:,].*/user-' /proc/self/cgroup && return 1
    for process in $(box_members); do
        # With autogroup scheduling, nice applies only within the session.
        echo $nice >"/proc/$process/autogroup"
        renice -n $nice -p "$process" >/dev/null
    done 2>/dev/null
    return 0
)

# Print what the job has used, as lines like `cpu SECONDS`. Without a cgroup it prints nothing; the keeper uses `times`.
usage() (
    local name value
    box_reset
    [ -n "$box_v2$box_v1" ] || exit 0
    box_counts >"$job/box.counts"
    while read -r name value; do
        [ "$name" = oom ] || echo "$name $value"
    done <"$job/box.counts"
) 2>/dev/null

# Succeed if the kernel has killed a process of the job for lack of memory. Call `usage` first.
oom() {
    box_find oom "$job/box.counts"
}

# --- removing

# Kill the job's processes, and remove its cgroups. Fails if processes remain. Some levels replace this function.
sweep() (
    box_reset
    box_sweep
) 2>/dev/null

# The part of `sweep` that all levels share: kill the job's processes, and remove its cgroups if it has any.
# Without cgroups, kill and search again, up to 20 times, until none is found. Fails if processes remain.
box_sweep() {
    local tries=0
    if [ -n "$box_v2$box_v1" ]; then
        box_remove_cgroups
    elif box_may_have_processes; then
        until box_kill_all || [ $tries -ge 20 ]; do
            tries=$((tries + 1))
            box_nap
        done
        [ $tries -lt 20 ]
    fi
}

# Kill the processes in the job's cgroups, and remove these. Fails if that takes more than about five seconds.
# shellcheck disable=SC2046,SC2086 # the lists are split on purpose
box_remove_cgroups() {
    local tries=0 cgroup
    # Usually, they are empty.
    rmdir $box_v1 $box_v2 && return

    [ ! -e "$box_v2/cgroup.kill" ] || echo 1 >"$box_v2/cgroup.kill"
    for cgroup in $box_v1 $box_v2; do
        while [ -e "$cgroup" ] && ! rmdir "$cgroup" && [ $tries -lt 250 ]; do
            tries=$((tries + 1))
            # Linux before 5.14 has no cgroup.kill, so freeze the job first, to keep it from forking.
            box_freeze 1
            kill -s KILL $(box_list_cgroup "$cgroup")
            box_freeze 0
            box_nap
        done
    done
    [ $tries -lt 250 ]
}

# Succeed if a process of the job may remain. Usually none does, and this finds that out without forking.
# Such a process has a PID between the job's and the newest one, and a session that is no older than the job.
box_may_have_processes() {
    local newest process stat
    # The fifth word is the PID of the newest process on the node.
    read -r _ _ _ _ newest </proc/loadavg
    # Without the job's PID, we cannot tell.
    case ${pid-} in
        '' | *[!0-9]*) return 0 ;;
    esac
    # The PIDs have wrapped around, or there are so many that a full search is cheaper.
    if [ "$newest" -lt "$pid" ] || [ $((newest - pid)) -gt 4000 ]; then
        return 0
    fi

    process=$pid
    while [ "$process" -le "$newest" ]; do
        if read -r stat <"/proc/$process/stat"; then
            # After `PID (NAME) `, $1 is the state (Z for a zombie) and $4 the session.
            # shellcheck disable=SC2086
            set -- ${stat##*') '}
            # A session has the PID of its first process. So one with a lower number than the job's is older.
            if [ "$1" != Z ] && ! [ "$4" -lt "$pid" ]; then
                return 0
            fi
        fi
        process=$((process + 1))
    done
    return 1
} 2>/dev/null

# Kill the processes of a job without a cgroup. Succeeds only if there were none, so call it until it succeeds.
# It first stops them, until it finds no new ones, so that they cannot fork.
# shellcheck disable=SC2086 # the lists are split on purpose
box_kill_all() {
    local stopped='' found tries=0
    while [ $tries -lt 50 ]; do
        tries=$((tries + 1))
        found=$(box_search_proc)
        if [ "$found" = "$stopped" ]; then
            break
        fi
        if [ -n "$found" ]; then
            kill -s STOP $found 2>/dev/null
        fi
        stopped=$found
    done
    if [ -z "$stopped" ]; then
        return 0
    fi
    kill -s KILL $stopped 2>/dev/null
    return 1
}
