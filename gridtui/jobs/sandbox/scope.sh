# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# Enter a systemd scope in which we may create cgroups. This is a part of a launcher (script.py).
#
# In a scope, jobs survive a logout, and grid.slice, if it is set up, limits them together. The scope has one cgroup for
# each job, and the cgroup `keepers`. A keeper is the process that watches one job. The listener ($$) starts the
# keepers. It moves into the scope too, so that later keepers start there.
#
# The keeper sets `job` (the job's directory), `unit` (its unique name) and `uid`. These come from the other parts:
#   box_root                 1 if our login is root, and else 0
#   box_mount, box_unified   where all cgroups are mounted, and where those of version 2 are
#   box_list_cgroup CGROUP   prints the PIDs in a cgroup
#   box_nap, box_fail        wait 20 ms; exit with a message
#
# Each line of /proc/self/cgroup is ID:CONTROLLERS:PATH. That of version 2 names no controllers.

# Move into a scope, or exit. Sets box_base to its path below the mount point, such as /grid.slice/NAME.scope.
# Root has one scope for all jobs. Any other user creates a new one, unless we are in one already.
box_enter_scope() {
    local tries=3
    # Root's keepers may compete for their one scope, so they try more often.
    [ "$box_root" = 0 ] || tries=10
    while [ $tries -gt 0 ]; do
        tries=$((tries - 1))
        box_find_scope && return
        box_list_own_pids
        if [ "$box_root" = 1 ]; then
            box_enter_root_scope && return
        else
            # This scope has only the 4 properties that box_start_scope always sets.
            box_start_scope --user "$unit.scope" 4 || continue
            box_await_scope "$unit.scope" && return
        fi
    done
    box_fail "cannot create a systemd scope: $(tail -n 1 "$job/box.bus")"
}

# Succeed, and set box_base, if this process is in the cgroup `keepers` of one of our scopes.
box_find_scope() {
    local controllers path
    while IFS=: read -r _ controllers path; do
        case $controllers:$path in
            # With no controllers before the colon, this is the line of version 2.
            :*/gridtui-*.scope/keepers)
                box_base=${path%/keepers}
                return 0
                ;;
        esac
    done </proc/self/cgroup
    return 1
}

# Set box_pids to the processes that must move: the listener, this process, and up to two ancestors between them.
box_list_own_pids() {
    local process stat count=0
    # This is our own PID. We run in a subshell, where $$ is still the listener's.
    read -r process _ </proc/self/stat
    box_pids=''
    # The listener may have ended already.
    if [ -d "/proc/$$" ]; then
        box_pids=$$
    fi
    # Go up from this process to the listener. If the listener has ended, the walk may reach init (PID 1) instead.
    while [ "$process" != $$ ] && [ "$process" -gt 1 ] && [ $count -lt 3 ]; do
        box_pids="$box_pids $process"
        count=$((count + 1))
        read -r stat <"/proc/$process/stat" || break
        # After `PID (NAME) ` come the state and the parent's PID.
        # shellcheck disable=SC2086
        set -- ${stat##*') '}
        process=$2
    done
}

# Move into the scope of root's jobs, and create it if needed. Sets box_base. Fails if it does not appear.
box_enter_root_scope() {
    local name=gridtui-jobs.scope naps=0
    # If the scope exists already, we only have to move into it.
    box_base=/grid.slice/$name
    box_move_keepers && return
    # There are five properties: the four of box_start_scope, and Slice, whose type `s` is a string.
    if box_start_scope --system $name 5 Slice s grid.slice; then
        box_await_scope $name
        return
    fi

    # The name is in use: another keeper is creating the scope, or an old one is being removed.
    while [ $naps -lt 25 ]; do
        naps=$((naps + 1))
        box_nap
        box_move_keepers && return
    done
    return 1
}

# box_start_scope --system|--user NAME COUNT [PROPERTY TYPE VALUE]...
# Ask systemd for a new scope with the processes box_pids. Without root, only systemd can move them there.
# COUNT is the number of properties, including the four that this function adds. $job/box.bus gets the error.
box_start_scope() {
    local manager="$1" name="$2" count="$3" pid_count
    shift 3
    # shellcheck disable=SC2086
    pid_count=$(set -- $box_pids && echo $#)
    # StartTransientUnit takes four values. busctl wants their D-Bus types first, and each array after its length:
    #   s           the name
    #   s           the mode; `fail` rejects a conflict with a pending job of systemd
    #   a(sv)       the properties, each as NAME TYPE VALUE
    #   a(sa(sv))   further units; we have 0
    # Delegate lets us create cgroups in the scope, and CollectMode removes the scope even if it has failed.
    # shellcheck disable=SC2086
    XDG_RUNTIME_DIR=${XDG_RUNTIME_DIR:-/run/user/$uid} busctl "$manager" --quiet call \
        org.freedesktop.systemd1 /org/freedesktop/systemd1 org.freedesktop.systemd1.Manager \
        StartTransientUnit 'ssa(sv)a(sa(sv))' "$name" fail "$count" \
        PIDs au "$pid_count" $box_pids \
        Delegate b true CollectMode s inactive-or-failed Description s 'Jobs of the grid' "$@" 0 >"$job/box.bus" 2>&1
}

# box_await_scope NAME
# Wait up to two seconds until systemd has moved us into the new scope. Then set box_base, and move on to `keepers`.
box_await_scope() {
    local name="$1" naps=0 controllers path
    while [ $naps -lt 100 ]; do
        naps=$((naps + 1))
        while IFS=: read -r _ controllers path; do
            case $controllers:$path in
                # This is the line of version 2, or that of systemd's own tree in version 1.
                :*/"$name" | name=systemd:*/"$name")
                    box_base=$path
                    box_move_keepers && box_vacate_scope && return
                    ;;
            esac
        done </proc/self/cgroup
        box_nap
    done
    return 1
}

# Move the processes box_pids to the cgroup `keepers` of the scope box_base, where no job's limits or kills reach them.
# With version 1, they go into the scope itself. Fails if the scope does not exist.
box_move_keepers() {
    local scope="$box_unified$box_base" process controllers file
    # With version 2, move them into `keepers`. Without it, only check that systemd's own tree has the scope.
    if [ -e "$box_unified/cgroup.procs" ]; then
        [ -e "$scope/cgroup.procs" ] || return 1
        mkdir "$scope/keepers"
        for process in $box_pids; do
            # It is no error if the process has ended meanwhile, as the listener may.
            echo "$process" >"$scope/keepers/cgroup.procs" || [ ! -d "/proc/$process" ] || return 1
        done
    elif [ ! -e "$box_mount/systemd$box_base/cgroup.procs" ]; then
        return 1
    fi

    # Version 1 has one tree for each controller. That of `name=systemd` is mounted as `systemd`.
    while IFS=: read -r _ controllers _; do
        # The line of version 2 has no controllers.
        [ -n "$controllers" ] || continue
        file=$box_mount/${controllers#name=}$box_base/cgroup.procs
        # systemd creates the scope in its own tree, but not in that of every controller.
        if [ "$controllers" != name=systemd ] && [ ! -e "$file" ]; then
            continue
        fi
        for process in $box_pids; do
            echo "$process" >"$file"
        done
    done </proc/self/cgroup
    return 0
} 2>/dev/null

# Move all processes that are left in the scope box_base itself to its cgroup `keepers`. These are children that our
# processes have forked between systemd's move and ours. Even one of them would prevent the scope's controllers from
# being enabled (cgroups(7), "no internal processes").
box_vacate_scope() {
    local scope="$box_unified$box_base" tries=0 left process
    while left=$(box_list_cgroup "$scope") && [ -n "$left" ] && [ $tries -lt 20 ]; do
        tries=$((tries + 1))
        for process in $left; do
            echo "$process" >"$scope/keepers/cgroup.procs"
        done
    done
    return 0
} 2>/dev/null
