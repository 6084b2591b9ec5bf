# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# shellcheck disable=SC2016 # the inner shell expands its own script
# The sandbox level bwrap (bubblewrap): a read-only system, hidden homes and other jobs, and private process and network
# namespaces. This is a part of a launcher. script.py replaces each line `: NAME` with commands for the job's mounts,
# and sets box_network to 1 if the job may use the network.
#
# The keeper, the process that watches the job, calls `launch` and `usage`. It sets `job` (ALL_JOBS/spool/KEY, with the
# command `cmd`) and `work` (where the job runs). These come from the other parts:
#   box_root                         1 if our login is root, and else 0
#   box_reset                        restores the shell's defaults, and sets box_v2 and box_v1 to the job's cgroups
#   box_begin                        sets the job's environment, and box_home to the login's real home
#   box_devices, box_device_groups   print the paths of the job's GPU devices, and the groups that own them
#   box_choose_user                  sets box_uid, the user of a job that root starts
#   box_name_users                   writes `passwd` and `group` with such users to the directory box_users
#   box_enter                        puts this process under the job's limits; box_limits is `ulimit` without cgroups
#
# sh has only one list, "$@". So each step adds its options for bubblewrap to that, and passes it on to the next step.
# The order matters, because a later mount covers an earlier one. Variables begin with box_, so that they cannot replace
# one in the job's environment.

# This tells control.sh that the job has its own PID namespace.
box_nested=1

# Turn this subshell into the job. This first step shows the node's system, read-only.
launch() {
    box_reset
    box_begin
    set -- --die-with-parent --new-session --unshare-pid --unshare-ipc --unshare-uts --unshare-cgroup-try

    # script.py replaces `: places` with a call of box_can_mount for each of the job's mounts. That sets box_new_root to
    # 1 if a mount point needs a new directory in /.
    box_new_root=0
    : places
    if [ $box_new_root = 0 ]; then
        set -- "$@" --ro-bind / /
    else
        # A new mount point needs a root directory that is writable for a moment. So bind each entry of / separately.
        for box_path in /* /.[!.]*; do
            if [ -L "$box_path" ]; then
                set -- "$@" --symlink "$(readlink "$box_path")" "$box_path"
            elif [ -e "$box_path" ] && [ "$box_path" != /dev ] && [ "$box_path" != /proc ]; then
                set -- "$@" --ro-bind "$box_path" "$box_path"
            fi
        done
    fi
    set -- "$@" --dev /dev --proc /proc
    [ "$box_network" = 1 ] || set -- "$@" --unshare-net
    box_hide_private "$@"
}

# box_hide_private OPTION...
# The second step: hide the homes, the sockets in /run and the workspaces, and give the job its own temporary files.
box_hide_private() {
    for box_path in /run /home /root "$box_home"; do
        if [ -d "$box_path" ] && [ ! -L "$box_path" ]; then
            set -- "$@" --tmpfs "$box_path"
        fi
    done
    for box_path in /tmp /var/tmp; do
        [ ! -d "$box_path" ] || set -- "$@" --bind "$job/tmp" "$box_path"
    done

    if [ "$box_network" = 1 ]; then
        # The list of name servers may be a link into the hidden /run.
        box_path=$(readlink -f /etc/resolv.conf)
        case $box_path in
            /run/*) set -- "$@" --ro-bind-try "$box_path" "$box_path" ;;
        esac
    fi

    # The workspaces are the lasting copies of projects. Their directory is beside ALL_JOBS.
    box_path=${job%/*/*/*}/workspaces
    if [ -d "$box_path" ]; then
        # Hide them, and create the directory in which data sets may be mounted. If bubblewrap had to create the
        # parents of a mount point by itself, the job could not traverse them.
        set -- "$@" --tmpfs "$box_path" --dir "$box_path/data/sets"
        # A job that does not run in its own work/ runs in a workspace. Create that mount point for the same reason.
        [ "$work" = "$job/work" ] || set -- "$@" --dir "$work"
    fi
    box_show_job "$@"
}

# box_show_job OPTION...
# The third step: show the job's mounts, its own directory and its devices, and make the empty directories read-only.
box_show_job() {
    # script.py replaces this line with commands that add an option --bind or --ro-bind for each of the job's mounts.
    : mounts
    # box_begin has set HOME to the job's directory. A job that has mounted the real home gets that instead.
    box_is_mounted "$box_home" && HOME=$box_home

    # Hide the other jobs only now, because a mount may contain them.
    # Create spool/ and spool/KEY/ with --dir, or the job's user could not traverse them.
    box_all_jobs=${job%/*/*}
    set -- "$@" --tmpfs "$box_all_jobs" --dir "${job%/*}" --dir "$job" \
        --ro-bind "$job/cmd" "$job/cmd" --ro-bind-try "$job/script" "$job/script" --bind "$work" "$work" \
        --remount-ro "$box_all_jobs"
    [ "$box_new_root" = 0 ] || set -- "$@" --remount-ro /
    for box_path in $(box_devices); do
        set -- "$@" --dev-bind "$box_path" "$box_path"
    done
    # box_hide_private has covered these with empty, writable directories. Leave those that the job has mounted.
    for box_path in /run /home /root "$box_home"; do
        if [ -d "$box_path" ] && [ ! -L "$box_path" ] && ! box_is_mounted "$box_path"; then
            set -- "$@" --remount-ro "$box_path"
        fi
    done

    if [ "$box_root" = 1 ]; then
        box_drop_root "$@"
    else
        box_run_bwrap "$@"
    fi
}

# box_drop_root OPTION...
# The extra step for root, who sets up the mounts: make the job run as another user, without capabilities.
# shellcheck disable=SC2086 # box_groups is split on purpose
box_drop_root() {
    box_choose_user
    box_name_users
    # Show the copies of /etc/passwd and /etc/group in which the job's user has a name.
    for box_file in passwd group; do
        [ -L /etc/$box_file ] || set -- "$@" --ro-bind-try "$box_users/$box_file" /etc/$box_file
    done

    # Turn the groups of the job's GPU devices into an option of setpriv, such as `--groups 44,109`.
    box_groups=$(box_device_groups)
    if [ -n "$box_groups" ]; then
        box_groups="--groups $(echo $box_groups | tr ' ' ,)"
    else
        box_groups=--clear-groups
    fi
    # Let that user write to /dev/shm, unless it is a directory of the node. Bubblewrap before 0.5 has no such option.
    box_prepare='chmod 1777 /dev/shm; '
    if box_is_mounted /dev/shm; then
        box_prepare=''
    fi
    # Pass on only the capabilities that setpriv needs to switch the user. It then drops them.
    box_run_bwrap "$@" --cap-drop ALL --cap-add CAP_SETUID --cap-add CAP_SETGID --cap-add CAP_SETPCAP \
        /bin/sh -c "$box_prepare"'exec "$@"' sh \
        setpriv --reuid "$box_uid" --regid "$box_uid" $box_groups --inh-caps=-all --bounding-set=-all
}

# box_run_bwrap OPTION...
# The last step: apply the limits, and replace this process with bubblewrap.
box_run_bwrap() {
    # box_inner is the script of the first shell in the sandbox. Its $0 is the job's command, and $1 its directory.
    # Its fd 0 is the file `began`: a line in that tells the keeper that the sandbox works and the job has begun.
    # Its fd 3 is the file `times`, from which `usage` reads the CPU time. The job inherits neither.
    box_inner='umask 077; cd "$1" || exit 70; echo began >&0; '
    if [ "$box_limits" = ulimit ]; then
        # bubblewrap does not wait for its child. So without a cgroup, this shell must stay and measure the CPU time.
        # It survives the signals that are meant for the job, and keeps the job's exit status in $1 meanwhile.
        box_inner=$box_inner'trap : TERM INT HUP QUIT USR1 USR2; /bin/sh "$0" </dev/null 3>&-; '
        box_inner=$box_inner'set -- $?; times >&3; exit "$1"'
    else
        box_inner=$box_inner'exec /bin/sh "$0" </dev/null 3>&-'
    fi
    # This umask is only for bubblewrap. box_inner sets that of the job.
    umask 022
    box_enter
    exec setsid bwrap "$@" /bin/sh -c "$box_inner" "$job/cmd" "$work" 0<>"$job/began" 3>"$job/times"
}

# box_is_mounted PATH
# Succeed if one of the job's mounts contains this path.
box_is_mounted() {
    # For each mount, this becomes: box_begins_with "$1/" MOUNT_POINT/ && return
    : targets
    return 1
}

# box_begins_with TEXT PREFIX
# Succeed if the text begins with this prefix, which is taken literally.
box_begins_with() {
    case $1 in
        "$2"*) return 0 ;;
    esac
    return 1
}

# box_can_mount PATH
# Succeed if this path can be a mount point. None can be created inside the system's directories, which are read-only.
# Sets box_new_root to 1 if the path needs a new directory in /.
box_can_mount() {
    local path="$1" relative="${1#/}"
    [ ! -e "$path" ] || return 0
    case $path in
        # The sandbox has its own, writable directories here.
        /run/* | /home/* | /root/* | /tmp/* | /var/tmp/* | "$box_home"/*) return 0 ;;
    esac
    # For /data/sets/a, this tests /data.
    [ ! -e "/${relative%%/*}" ] || return 1
    box_new_root=1
}

# Print what the job has used, as lines like `cpu SECONDS`. box_counts (counts.sh) reads that from the cgroups.
usage() (
    box_reset
    if [ -n "$box_v2$box_v1" ]; then
        # Keep the counters in a file, because the function `oom` (control.sh) reads them later.
        box_counts >"$job/box.counts"
        cat "$job/box.counts"
    else
        # The second line of `times` has the user and system time of the shell's children, like `0m1.50s 0m0.25s`.
        # Some locales have a decimal comma.
        awk -F '[ms ]+' 'NR == 2 && NF > 3 {
            gsub(",", ".")
            printf "cpu %.3f\n", $1 * 60 + $2 + $3 * 60 + $4
        }' "$job/times"
    fi
) 2>/dev/null
