# shellcheck shell=sh disable=SC2034,SC2154,SC2016 # variables are shared with the keeper and the other fragments
# Level bwrap: a read-only system, hidden homes and other jobs, and private process and network namespaces.
launch() {
    box_reset
    box_begin
    set -- --die-with-parent --new-session --unshare-pid --unshare-ipc --unshare-uts --unshare-cgroup-try
    # A new mount point needs a temporarily writable root. In that case, bind each entry of / separately.
    box_new=0
    : places
    if [ $box_new = 0 ]; then
        set -- "$@" --ro-bind / /
    else
        for box_path in /* /.[!.]*; do
            if [ -L "$box_path" ]; then
                set -- "$@" --symlink "$(readlink "$box_path")" "$box_path"
            elif [ -e "$box_path" ]; then
                case $box_path in /dev | /proc) ;; *) set -- "$@" --ro-bind "$box_path" "$box_path" ;; esac
            fi
        done
    fi
    set -- "$@" --dev /dev --proc /proc
    [ "$box_network" = 1 ] || set -- "$@" --unshare-net
    for box_path in /run /home /root "$box_home"; do
        if [ -d "$box_path" ] && [ ! -L "$box_path" ]; then set -- "$@" --tmpfs "$box_path"; fi
    done
    for box_path in /tmp /var/tmp; do [ ! -d "$box_path" ] || set -- "$@" --bind "$job/tmp" "$box_path"; done
    # Directories that bubblewrap creates belong to root, but the job does not run as root.
    [ "$box_root" = 0 ] || set -- "$@" --bind "$job/tmp" /dev/shm
    if [ "$box_network" = 1 ]; then
        box_path=$(readlink -f /etc/resolv.conf)
        case $box_path in /run/*) set -- "$@" --ro-bind-try "$box_path" "$box_path" ;; esac
    fi
    # Hide the workspaces. Parents that bubblewrap creates by itself could not be traversed.
    box_path=${job%/*/*/*}/workspaces
    if [ -d "$box_path" ]; then
        set -- "$@" --tmpfs "$box_path" --dir "$box_path/data/sets"
        [ "$work" = "$job/work" ] || set -- "$@" --dir "$work"
    fi
    : mounts
    ! box_mounted "$box_home" || HOME=$box_home
    # After the mounts, which may contain the directory of all jobs.
    set -- "$@" --tmpfs "${job%/*/*}"
    # Create the parents explicitly, or the job's user could not traverse them.
    set -- "$@" --dir "${job%/*}" --dir "$job" --ro-bind "$job/cmd" "$job/cmd" --ro-bind-try "$job/script" "$job/script" --bind "$work" "$work" --remount-ro "${job%/*/*}"
    [ $box_new = 0 ] || set -- "$@" --remount-ro /
    for box_path in $(box_devices); do set -- "$@" --dev-bind "$box_path" "$box_path"; done
    for box_path in /run /home /root "$box_home"; do
        if [ -d "$box_path" ] && [ ! -L "$box_path" ] && ! box_mounted "$box_path"; then set -- "$@" --remount-ro "$box_path"; fi
    done
    if [ "$box_root" = 1 ]; then
        box_own
        box_name_users
        for box_word in passwd group; do [ -L /etc/$box_word ] || set -- "$@" --ro-bind-try "$box_names_in/$box_word" /etc/$box_word; done
        box_groups=$(box_shared)
        # shellcheck disable=SC2086
        if [ -n "$box_groups" ]; then box_groups="--groups $(echo $box_groups | tr ' ' ,)"; else box_groups=--clear-groups; fi
        # shellcheck disable=SC2086
        # Root sets up the mounts. Pass on only the capabilities needed to switch user; setpriv then drops them.
        set -- "$@" --cap-drop ALL --cap-add CAP_SETUID --cap-add CAP_SETGID --cap-add CAP_SETPCAP \
            setpriv --reuid "$box_uid" --regid "$box_uid" $box_groups --inh-caps=-all --bounding-set=-all
    fi
    # The inner shell gets the start marker as fd 0 and the times file as fd 3. The job inherits neither.
    # bubblewrap does not wait for its child, so without a cgroup the CPU time must be measured inside.
    box_inner='umask 077; cd "$1" || exit 70; echo began >&0; exec /bin/sh "$0" </dev/null 3>&-'
    [ "$box_limits" != ulimit ] ||
        box_inner='umask 077; cd "$1" || exit 70; echo began >&0; trap : TERM INT HUP QUIT USR1 USR2; /bin/sh "$0" </dev/null 3>&-; set -- $?; times >&3; exit "$1"'
    umask 022
    box_enter
    exec setsid bwrap "$@" /bin/sh -c "$box_inner" "$job/cmd" "$work" 0<>"$job/began" 3>"$job/times"
}
box_nested=1
# box_mounted PATH: whether one of the job's mounts contains it.
box_mounted() {
    : targets
    return 1
}
# box_place PATH: whether PATH can be a mount point. None can be created inside system directories.
box_place() {
    [ ! -e "$1" ] || return 0
    case $1 in /run/* | /home/* | /root/* | /tmp/* | /var/tmp/* | "$box_home"/*) return 0 ;; esac
    box_path=${1#/}
    [ ! -e "/${box_path%%/*}" ] && box_new=1
}
# Without a cgroup, use the times measured inside.
usage() (
    box_reset
    if [ -n "$box_v2$box_v1" ]; then
        box_counts >"$job/box.counts"
        cat "$job/box.counts"
    else
        awk -F '[ms ]+' 'NR == 2 && NF > 3 { gsub(",", "."); printf "cpu %.3f\n", $1 * 60 + $2 + $3 * 60 + $4 }' "$job/times"
    fi
) 2>/dev/null
