# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# shellcheck disable=SC2016 # the inner shells expand their own scripts
# The sandbox level systemd, with one service per job: a dynamic user, a read-only system, hidden homes and other jobs,
# a system call filter, and cgroup limits.
#
# This is a part of a launcher. script.py replaces the line `: mounts` with options for the job's mounts. It sets
# box_network (1 or 0), box_stop (the text of stop.sh) and the limits, where 0 means unlimited: box_memory in bytes,
# box_cpus in hundredths, box_disk in KiB per file, and box_tasks.
#
# The keeper, the process that watches the job, calls the functions without `box_`. It sets `job` (ALL_JOBS/spool/KEY,
# with the command `cmd`), `work` (where the job runs) and `unit` (its unique name). These come from the other parts:
#   box_mount, box_unified           where all cgroups are mounted, and where those of version 2 are
#   box_reset                        restores the shell's defaults, and sets box_v2 and box_v1 to the job's cgroups
#   box_begin                        sets the job's environment, and box_selection (variables that select the GPUs)
#   box_devices, box_device_groups   print the paths of the job's GPU devices, and the groups that own them
#   box_has_systemd VERSION          succeeds if systemd is that new, after box_read_version
#   box_start_service                runs systemd-run with the restrictions of this level
#   box_find WORD FILE               sets box_rest to the rest of the line that starts with WORD, or fails
#   box_sweep, box_fail              kill the processes in the job's cgroups; exit with a message
#
# sh has only one list, "$@". So each step of `launch` adds its options to that, and passes it on to the next step.

# Run the job, and exit with its status. This first step chooses its user, variables and limits.
launch() {
    local variable
    box_reset
    box_begin
    # At this level, box_join joins nothing. It only notes the cgroups that the service will have.
    box_join
    # Every user can read a service's settings. So the job's own variables, which may be secret, are not set here but in
    # its file `cmd`.
    set -- --wait --pipe --unit="$unit" --description="Job $unit" \
        --setenv=TMPDIR=/tmp --setenv=HOME="$work" --setenv=GRIDTUI_UNIT="$unit" \
        -p DynamicUser=yes -p ProtectHome=tmpfs -p CapabilityBoundingSet= -p RestrictNamespaces=yes \
        -p PrivateUsers=yes -p KeyringMode=private -p KillSignal=SIGKILL -p TasksMax="$box_tasks"
    for variable in $box_selection; do
        set -- "$@" --setenv="$variable"
    done
    # Newer systemd gives the empty /root mode 0700, and then the job cannot reach its folder below. So mount our own.
    # ProtectHome=tmpfs must stay all the same: without it, DynamicUser implies ProtectHome=read-only, which overrides
    # this mount and shows the real homes.
    [ ! -d /root ] || set -- "$@" -p TemporaryFileSystem=/root:ro,mode=0755

    box_read_version
    box_has_systemd 243 && set -- "$@" -p OOMPolicy=kill
    box_has_systemd 247 && set -- "$@" -p ProtectProc=invisible
    box_has_systemd 248 && set -- "$@" -p PrivateIPC=yes

    [ "$box_memory" = 0 ] || set -- "$@" -p MemoryMax="$box_memory" -p MemorySwapMax=0
    [ "$box_cpus" = 0 ] || set -- "$@" -p CPUQuota="$box_cpus%"
    [ "$box_disk" = 0 ] || set -- "$@" -p LimitFSIZE="${box_disk}K"
    box_add_access "$@"
}

# box_add_access OPTION...
# The second step: choose the network, the devices and the files that the job sees. A path after a minus may be missing.
box_add_access() {
    local device group
    if [ "$box_network" = 1 ]; then
        # /etc/resolv.conf may be a link into this directory, and /run is hidden below.
        set -- "$@" -p BindReadOnlyPaths=-/run/systemd/resolve
    else
        set -- "$@" -p PrivateNetwork=yes
    fi
    for device in $(box_devices); do
        set -- "$@" -p DeviceAllow="$device rw" -p BindPaths="$device"
    done
    for group in $(box_device_groups); do
        set -- "$@" -p SupplementaryGroups="$group"
    done

    # Hide /run and ALL_JOBS, and then show the job's own files.
    # box_run_service writes box.start, box.stop and box.end. box.start looks up the job's user in dynamic-uid.
    set -- "$@" -p TemporaryFileSystem=/run:ro -p TemporaryFileSystem=/dev/shm:mode=1777 \
        -p "TemporaryFileSystem=${job%/*/*}:ro" \
        -p BindPaths="$work" -p BindPaths="$job/tmp:/tmp" -p BindPaths="$job/tmp:/var/tmp" \
        -p BindReadOnlyPaths="$job/cmd" -p BindReadOnlyPaths="-$job/script" \
        -p BindReadOnlyPaths="$job/box.start" -p BindReadOnlyPaths="$job/box.stop" -p BindPaths="$job/box.end" \
        -p BindReadOnlyPaths=/run/systemd/dynamic-uid
    # script.py replaces this line with commands that add an option for each of the job's mounts.
    : mounts
    box_run_service "$@"
}

# box_run_service OPTION...
# The last step: run the service, and exit with the job's status.
box_run_service() {
    local status
    # The script box.start runs before the job. It gives the directories in its arguments to the job's dynamic user.
    printf '%s\n' 'user=$(readlink "/run/systemd/dynamic-uid/direct:$USER") || user=$(id -u "$USER") || exit' \
        'chown -R -h "$user:$user" "$@"' >"$job/box.start"
    # Let the dynamic user read the job's command and script.
    box_share_command
    # The script box.stop runs after the job. It writes the status and the counters to box.end.
    printf '%s\n' "job='$job'" "box_v2='$box_v2'" "box_v1='$box_v1'" "$box_stop" >"$job/box.stop"
    : >"$job/box.end"

    # The `+` makes systemd run box.start and box.stop as root, within the job's mounts.
    # The service's shell gets the job's command as $0, and its directory as $1. Before it runs the command, it writes
    # to the file `began`. The service cannot see that file, so it gets it as its standard input, open for writing.
    box_start_service "$@" \
        -p "ExecStartPre=+/bin/sh \"$job/box.start\" \"$work\" /tmp" -p "ExecStopPost=+/bin/sh \"$job/box.stop\"" \
        /bin/sh -c 'cd "$1" || exit 70; echo began >&0; exec /bin/sh "$0" </dev/null' "$job/cmd" "$work" 0<>"$job/began"
    status=$?

    # Prefer box.end. The status of systemd-run hides signals, treats SIGTERM as success, and is meaningless after it
    # has lost the bus.
    box_find status "$job/box.end" && exit "$box_rest"
    # `began` (common.sh) succeeds if the file of that name is not empty. Otherwise the service has failed to start.
    began || exit $status
    # The end is unknown. Clear `began`, so that this counts as the node's failure and not as the job's.
    : >"$job/began"
    box_fail "systemd did not report how the job ended ($status)"
}

# Set box_v2 and box_v1 to the cgroups that systemd will create for the service, and note them in the file $job/box.
box_join() {
    local service="/grid.slice/$unit.service" controller
    if [ -e "$box_unified/cgroup.procs" ]; then
        box_v2=$box_unified$service
    fi
    # Version 1 has a tree for each controller. So box_v1 lists one cgroup for each mounted tree, separated by spaces.
    for controller in freezer memory cpuacct cpu,cpuacct cpu pids; do
        if [ -e "$box_mount/$controller/cgroup.procs" ]; then
            box_v1="${box_v1:+$box_v1 }$box_mount/$controller$service"
        fi
    done
    printf 'v2 %s\nv1 %s\n' "$box_v2" "$box_v1" >"$job/box"
}

# Print what the job has used, as lines like `cpu SECONDS`.
# They come from box.end, which box.stop has written at the end of the service. Its other lines are left out.
usage() {
    local name value
    while read -r name value; do
        case $name in
            cpu | memory | throttled) echo "$name $value" ;;
        esac
    done <"$job/box.end"
} 2>/dev/null

# Succeed if the kernel has killed a process of the job for lack of memory.
oom() {
    box_find oom "$job/box.end"
}

# Stop the service, which kills its whole cgroup. Fails if processes remain.
sweep() (
    # This file exists as long as systemd knows the service.
    if [ -e "/run/systemd/transient/$unit.service" ]; then
        # It refuses `systemctl stop` (service.sh). So start a unit that conflicts with it, and waits for its end.
        systemd-run --quiet --collect --wait -p Conflicts="$unit.service" -p After="$unit.service" \
            /bin/sh -c : </dev/null
    fi
    # The job may have no service: it may have been started through the shared holder (held.sh), before a new probe of
    # the node chose this file. Then its cgroups still exist. Check the one of version 2, and the first of version 1.
    box_reset
    if [ -e "$box_v2" ] || [ -e "${box_v1%% *}" ]; then
        box_sweep
    fi
) 2>/dev/null
