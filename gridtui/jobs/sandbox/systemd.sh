# shellcheck shell=sh disable=SC2034,SC2154,SC2016 # variables are shared with the keeper and the other fragments
# Level systemd, one service per job: a dynamic user, a read-only system, hidden homes and other jobs, a system call filter, cgroup limits.
box_service=/grid.slice/$unit.service
launch() {
    box_reset
    box_begin
    box_join
    # Every user can read these settings, so the job's own environment is in cmd.
    set -- --wait --pipe --unit="$unit" --description="Job $unit" \
        --setenv=TMPDIR=/tmp --setenv=HOME="$work" --setenv=GRIDTUI_UNIT="$unit" \
        -p DynamicUser=yes -p ProtectHome=tmpfs -p CapabilityBoundingSet= -p RestrictNamespaces=yes -p PrivateUsers=yes \
        -p KeyringMode=private -p KillSignal=SIGKILL -p TasksMax="$box_tasks"
    for box_word in $box_selection; do set -- "$@" --setenv="$box_word"; done
    # Newer systemd gives the empty /root mode 0700, and the job cannot reach its folder below. ProtectHome=tmpfs must stay:
    # without it DynamicUser implies read-only, which overrides this mount and shows the real homes.
    [ ! -d /root ] || set -- "$@" -p TemporaryFileSystem=/root:ro,mode=0755
    box_version=0
    if box_find version "$levels"; then box_version=${box_rest:-0}; fi
    for box_word in 243:OOMPolicy=kill 247:ProtectProc=invisible 248:PrivateIPC=yes; do
        [ "$box_version" -lt "${box_word%%:*}" ] || set -- "$@" -p "${box_word#*:}"
    done
    [ "$box_memory" = 0 ] || set -- "$@" -p MemoryMax="$box_memory" -p MemorySwapMax=0
    [ "$box_cpus" = 0 ] || set -- "$@" -p CPUQuota="$box_cpus%"
    [ "$box_disk" = 0 ] || set -- "$@" -p LimitFSIZE="${box_disk}K"
    if [ "$box_network" = 1 ]; then
        set -- "$@" -p BindReadOnlyPaths=-/run/systemd/resolve
    else
        set -- "$@" -p PrivateNetwork=yes
    fi
    for box_path in $(box_devices); do
        set -- "$@" -p DeviceAllow="$box_path rw" -p BindPaths="$box_path"
    done
    for box_group in $(box_shared); do set -- "$@" -p SupplementaryGroups="$box_group"; done
    set -- "$@" -p TemporaryFileSystem=/run:ro -p TemporaryFileSystem=/dev/shm:mode=1777 -p "TemporaryFileSystem=${job%/*/*}:ro" \
        -p BindPaths="$work" -p BindPaths="$job/tmp:/tmp" -p BindPaths="$job/tmp:/var/tmp" \
        -p BindReadOnlyPaths="$job/cmd" -p BindReadOnlyPaths="-$job/script" \
        -p BindReadOnlyPaths="$job/box.start" -p BindReadOnlyPaths="$job/box.stop" -p BindPaths="$job/box.end" \
        -p BindReadOnlyPaths=/run/systemd/dynamic-uid
    : mounts
    # `+` runs as root within the job's mounts: first chown the directory, and at the end read the counters before the cgroup is removed.
    printf '%s\n' 'user=$(readlink "/run/systemd/dynamic-uid/direct:$USER") || user=$(id -u "$USER") || exit' \
        'chown -R -h "$user:$user" "$@"' >"$job/box.start"
    box_readable
    printf '%s\n' "job='$job'" "box_v2='$box_v2'" "box_v1='$box_v1'" "$box_stop" >"$job/box.stop"
    : >"$job/box.end"
    set -- "$@" -p "ExecStartPre=+/bin/sh \"$job/box.start\" \"$work\" /tmp" -p "ExecStopPost=+/bin/sh \"$job/box.stop\""
    box_unit "$@" /bin/sh -c 'cd "$1" || exit 70; echo began >&0; exec /bin/sh "$0" </dev/null' "$job/cmd" "$work" 0<>"$job/began"
    box_status=$?
    # Ignore systemd-run's status: it hides signals, treats SIGTERM as success, and is meaningless after losing the bus.
    if box_find status "$job/box.end"; then exit "$box_rest"; fi
    began || exit "$box_status"
    : >"$job/began"
    box_fail "systemd did not report how the job ended ($box_status)"
}
box_join() {
    [ ! -e "$box_unified/cgroup.procs" ] || box_v2=$box_unified$box_service
    for box_path in freezer memory cpuacct cpu,cpuacct cpu pids; do
        [ ! -e "$box_mount/$box_path/cgroup.procs" ] || box_v1="$box_v1${box_v1:+ }$box_mount/$box_path$box_service"
    done
    printf 'v2 %s\nv1 %s\n' "$box_v2" "$box_v1" >"$job/box"
}
usage() {
    while read -r box_word box_rest; do case $box_word in cpu | memory | throttled) echo "$box_word $box_rest" ;; esac done <"$job/box.end"
} 2>/dev/null
oom() { box_find oom "$job/box.end"; }
# Stopping the unit kills its whole cgroup. A job started before the last probe may belong to a holder instead.
sweep() (
    [ ! -e "/run/systemd/transient/$unit.service" ] || systemctl stop "$unit.service"
    box_reset
    set -- "$box_v2" "${box_v1%% *}"
    if [ -e "$1" ] || [ -e "$2" ]; then box_sweep; fi
) 2>/dev/null
