# The queries that are too slow or too risky for the probe loop. Each runs in an SSH session of its own.
#
# commands.py sends reports.sh, this file, and then a call of run_query. It also parses the output, and sets:
#   $sudo      `sudo -n` if the node may be asked that way, or else empty
#   $refused   the programs for which sudo has recently refused
# From reports.sh:
#   report_NAME                 prints a report that needs root, with $as (sudo, or empty) before its programs
#   limit SECONDS COMMAND...    runs the command with `timeout`, and so has a status from 124 on if the time runs out
#   list_disks                  prints a line for each disk
#   inspect_containers ENGINE   prints the states of the login's containers in docker or podman
#   has_docker, has_podman      succeed if the system's Docker daemon runs, or if root has used podman
# These functions do without `local`, which ksh93 lacks.
: "${sudo=}" "${refused=}"
PATH=$PATH:/usr/sbin:/usr/bin:/sbin:/bin:/usr/local/sbin:/usr/local/bin:/snap/bin

# run_query NAME [ARGUMENT...]: call query_NAME, and exit with its status.
# The line `@gridtui` separates its output from what the login shell has printed.
run_query() {
    query_name=$1
    shift
    # Only a custom check, the query `plugin`, keeps the login's locale and its standard error.
    if [ "$query_name" != plugin ]; then
        export LC_ALL=C
        exec 2>/dev/null
    fi
    # The login shell's output may end without a line break.
    echo
    echo @gridtui
    "query_$query_name" "$@" </dev/null
    exit
}

# ---- Becoming root ----

# try_sudo PROGRAM [ARGUMENT]: run it through $sudo, and succeed if it does. With an ARGUMENT, this is only a test, and
# the output is dropped. Nodes log each refusal and may mail it to root. So a refusal is reported as `@refused NAME`,
# and the programs in $refused are not tried again.
try_sudo() {
    program_name=${1##*/}
    case " $refused " in
        *" $program_name "*) return 1 ;;
    esac
    [ "$sudo" ] || return 1

    sudo_errors=
    if [ $# = 1 ]; then
        $sudo "$1"
    else
        sudo_errors=$($sudo "$@" 2>&1 >/dev/null)
    fi
    # sudo refuses with 1. The script of the playbook `visibility` exits with 2 if it is too old for a report.
    case $?:$sudo_errors in
        0:*) return 0 ;;
        # sudo has allowed zpool, but the daemon zfs-fuse does not run.
        1:*'failed to initialize ZFS library'*) return 0 ;;
        1:*) echo "@refused $program_name" ;;
    esac
    return 1
}

# report_as_root REPORT PROGRAM [OPTION]: print a report of reports.sh, for which PROGRAM must run as root.
# OPTION makes the program succeed without doing anything; the default is --version.
# Uses the script of the playbook `visibility`, or else sudo for the program itself. Prints `@denied PROGRAM` if neither
# works. This is a subshell, so that $as does not stay set.
report_as_root() (
    report=$1
    program=$2
    visibility_script=/usr/libexec/gridtui-visibility

    # Root runs the report directly. Any other login first needs a way to become root.
    if [ "$(id -u)" != 0 ]; then
        # With NoNewPrivileges, sudo cannot work. `@confined` tells the controller that this is the reason.
        if grep -qs '^NoNewPrivs:.1' /proc/self/status; then
            printf '@confined\n@denied %s\n' "$program"
            return
        fi
        # The script reads the name of a report from its input, and prints that report.
        if [ -x $visibility_script ] && echo "$report" | try_sudo $visibility_script; then
            return
        fi
        if ! try_sudo "$program" "${3:---version}"; then
            echo "@denied $program"
            return
        fi
        # sudo allows the program, so let the report run it that way.
        # shellcheck disable=SC2034
        as=$sudo
    fi
    "report_$report"
)

# ---- Custom checks ----

# query_plugin SECONDS COMMAND: print `@started`, and run the command of a custom check for at most SECONDS.
# The command goes through a pipe, because sudo logs arguments and other users can read them.
query_plugin() {
    check_seconds=$1
    check_command=$2
    plugin_folders=/usr/lib/nagios/plugins:/usr/lib64/nagios/plugins
    plugin_folders=$plugin_folders:/usr/lib/monitoring-plugins:/usr/local/nagios/libexec

    # The script extends PATH with the folders of Nagios plugins. The command must not read the script, which is the
    # input of its shell. So it runs as `{ COMMAND; } </dev/null`.
    # shellcheck disable=SC2016
    printf 'echo @started; PATH=$PATH:%s\n{ %s\n} </dev/null\n' "$plugin_folders" "$check_command" |
        run_input "$check_seconds"
}

# run_input SECONDS: run the input as a shell script, through $sudo and for at most SECONDS.
# An old `timeout` lacks -k, which kills a program that ignores the first signal.
run_input() {
    if timeout -k 1 5 true 2>/dev/null; then
        $sudo timeout -k 1 "$1" /bin/sh -s
    else
        $sudo timeout "$1" /bin/sh -s
    fi
}

# ---- Disks and containers ----

# Print the list of disks, and then what smartctl says about each.
query_disks() {
    list_disks
    if command -v smartctl >/dev/null; then
        report_as_root disks smartctl
    else
        echo '@missing smartctl'
    fi
}

# Print the free space of the local file systems as root, for those that the login cannot reach.
query_space() {
    report_as_root space stat
}

# Print the containers of the login and of root, for each engine that is installed.
# Each list begins with `@source NAME`. It ends with `@complete` if it is complete.
query_containers() {
    if command -v docker >/dev/null; then
        print_docker_containers
    fi
    if command -v podman >/dev/null; then
        print_podman_containers
    fi
}

# Print two lists: that of the login's rootless Docker, and that of the system's Docker.
print_docker_containers() {
    echo '@source docker'
    if [ -S "${XDG_RUNTIME_DIR-}/docker.sock" ]; then
        inspect_containers docker
    fi

    echo '@source root-docker'
    # A login that may use the socket needs no sudo.
    if [ -w /run/docker.sock ]; then
        report_docker
    elif has_docker; then
        # This is the report `docker`, which needs the program docker.
        report_as_root docker docker
    fi
}

# Print two lists: the login's containers in podman, and root's.
print_podman_containers() {
    echo '@source podman'
    # podman creates directories and a process for a user who has never run it, so we first look at its files.
    if grep -qs '"id"' "${XDG_DATA_HOME:-$HOME/.local/share}"/containers/storage/*-containers/containers.json; then
        inspect_containers podman
    else
        echo @complete
    fi

    echo '@source root-podman'
    if has_podman; then
        report_as_root podman podman
    fi
}

# ---- Pools ----

# query_pools KIND...: print the report about each kind of pool that the node has: `zfs`, `thin` or `btrfs`.
query_pools() {
    for pool_kind in "$@"; do
        case $pool_kind in
            zfs) print_zfs_pools ;;
            thin) report_as_root thin dmsetup ;;
            btrfs) report_as_root scrubs cat /dev/null ;;
        esac
    done
}

# OpenZFS lets everybody ask about its pools, unless the administrator has restricted /dev/zfs. zfs-fuse needs root.
print_zfs_pools() {
    if [ -r /dev/zfs ] && [ -w /dev/zfs ]; then
        report_zfs
    else
        report_as_root zfs zpool '-?'
    fi
}

# ---- Mounts ----

# query_mounts TYPES: test the network mounts, whose TYPES are separated by `|`, and look for entries of /etc/fstab that
# are not mounted. Prints `hung POINT`, `failed POINT ERROR` and `missing POINT nofail|required`.
# Mount points have the octal escapes of fstab(5). All tests run at the same time.
query_mounts() {
    network_types=$1
    # test_mounts and is_mounted read these two variables. GRIDTUI_MOUNTINFO may name another mount table.
    mount_table=$(cat "${GRIDTUI_MOUNTINFO:-/proc/self/mountinfo}" || cat /proc/self/mountinfo) || exit
    stuck_tests=$(print_stuck_tests)

    # In the mount table, the type follows ` - `. At most 64 mounts are tested.
    printf '%s\n' "$mount_table" | grep -E " - ($network_types) " | sed 64q | test_mounts &
    if [ -r /etc/fstab ]; then
        find_missing_mounts </etc/fstab
    fi
    wait
}

# Find the tests of earlier queries that still hang, and print their arguments, one per line. Those include the marker
# `gridtui-ID-` of test_mount. Such a test is a `stat` that was killed but has not ended, so its mask of pending signals
# (ShdPnd) is not zero.
print_stuck_tests() {
    grep -ls '^ShdPnd:.*[1-9a-f]' /proc/[0-9]*/status | while read -r status_file; do
        if grep -qs '^Name:.stat$' "$status_file"; then
            tr '\0' '\n' <"${status_file%/*}/cmdline"
        fi
    done
}

# Read lines of the mount table, test each mount in the background, and wait for the tests.
# A mount whose last test is among the $stuck_tests counts as hung at once, because further tests would pile up.
test_mounts() {
    # A line is `ID PARENT DEVICE ROOT POINT OPTIONS... - TYPE SOURCE OPTIONS`. `details` is all after the point.
    while read -r mount_id _ _ _ point details; do
        if is_foreign_fuse_mount "$details"; then
            continue
        fi
        case $stuck_tests in
            # test_mount puts this marker among the arguments of its `stat`.
            *"gridtui-$mount_id-"*) printf 'hung %s\n' "$point" ;;
            *) test_mount "$mount_id" "$point" & ;;
        esac
    done
    wait
}

# is_foreign_fuse_mount OPTIONS: succeed for the private FUSE mount of another user, which even root cannot enter.
# Only FUSE mounts have the option `user_id=UID`, which names their owner. With `allow_other`, they are not private.
is_foreign_fuse_mount() {
    case $1 in
        *allow_other*) return 1 ;;
        *user_id=*) own_option="user_id=$(id -u)," ;;
        *) return 1 ;;
    esac
    case $1 in
        *"$own_option"*) return 1 ;;
    esac
    return 0
}

# test_mount ID POINT: print `hung POINT` or `failed POINT ERROR`, unless the mount answers within 5 seconds.
# The ID is among the arguments of `stat`, so that a later query can tell which mount a stuck process belongs to.
test_mount() {
    mount_id=$1
    point=$2
    limit 5 stat -f -c "gridtui-$mount_id-" -- "$(decode_point "$point")" >/dev/null 2>&1
    # 1 is an error of stat. Any higher status is taken to mean that the time ran out.
    case $? in
        0) ;;
        1)
            # A hung process must not hold our output open, so the error is only read in a second attempt.
            # Its last part is the reason, such as `Stale file handle`.
            if ! error=$(limit 5 stat -f -- "$(decode_point "$point")" 2>&1 >/dev/null); then
                printf 'failed %s %s\n' "$point" "${error##*: }"
            fi
            ;;
        *) printf 'hung %s\n' "$point" ;;
    esac
}

# Read fstab from the input. For each entry that should be mounted but is not in $mount_table, start
# report_missing_mount in the background.
find_missing_mounts() {
    # If the last line has no newline, `read` fails, but it still sets the variables.
    while read -r source point type options _ || [ "$source" ]; do
        entry=$source:$type
        # The loop ends only if `read` fails and $source is empty. So do not leave this line's value in it.
        source=''
        case $entry in
            # Skip comments, and the types that are never mounted.
            '#'* | *:swap | *:ignore) continue ;;
        esac
        # An entry with `noauto` is not mounted at the boot.
        case ,$options, in
            *,noauto,*) continue ;;
        esac
        # A mount point such as `none` is not a path.
        case $point in
            /*) ;;
            *) continue ;;
        esac
        if ! is_mounted "$point"; then
            report_missing_mount "$point" "$options" &
        fi
    done
}

# report_missing_mount POINT OPTIONS: print `missing POINT nofail` or `missing POINT required`, unless POINT is a
# symbolic link to something that is mounted. OPTIONS are those in fstab, where `nofail` marks a mount as optional.
report_missing_mount() {
    point=$1
    options=$2
    # sed escapes backslashes and spaces as the mount table does.
    real_point=$(limit 3 readlink -f -- "$(decode_point "$point")" | sed 's/\\/\\134/g; s/ /\\040/g')
    if is_mounted "${real_point:-$point}"; then
        return
    fi
    case ,$options, in
        *,nofail,*) printf 'missing %s nofail\n' "$point" ;;
        *) printf 'missing %s required\n' "$point" ;;
    esac
}

# is_mounted POINT: succeed if this mount point is in $mount_table, where `ro` or `rw` follows it.
is_mounted() {
    case $mount_table in
        *" $1 r"[ow]*) return 0 ;;
    esac
    return 1
}

# decode_point POINT: print a mount point without its octal escapes. `printf %b` needs `\0040` in place of `\040`.
decode_point() {
    printf %b "$(printf '%s\n' "$1" | sed 's/\\/\\0/g')"
}
