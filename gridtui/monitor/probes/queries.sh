# The probe `queries`: what other probes could not see, and which queries this node needs. queries.py parses the output.
# A "query" is a function of commands.sh that is too slow or too risky for the loop. Each costs an SSH session of its
# own, so the controller runs only those that this probe asks for: `mounts`, `disks` and `containers`.
#
# It is part of the probe loop. loop.sh has the rules, and defines begin_section, read_uptime (sets $uptime), $newline
# and $login_folder (normally the user's home). Other probes leave these variables for this one:
#   $timed_out_probes     the names of the probes that have run out of time
#   $mount_table          the text of /proc/self/mountinfo; empty if the probe `filesystems` is left out
#   $unmeasured_mounts    the list of local mounts, if some of them could not be measured
#   $risky_points         the mount points of network and FUSE file systems, one per line
#   $candidate_mounts     the lines of the mount table for local file systems
#   $needs_mount_query    set if the query `mounts` is needed
#   $has_pool_query       set if the query `pools` is needed, which the probe of that name tells the controller
# shellcheck disable=SC2086,SC2154

# A network home hangs if it has not answered for this many seconds.
HOME_HANG_SECONDS=5
# The process that tests a network home, and the uptime at its start. They last from one sample to the next.
home_test_pid=
home_test_start=

# Print the probes that ran out of time, the name of each query that is needed, and the lines of print_stamp and
# print_network_home. A second section has the list of local mounts if some of them were not measured, and a
# third has $risky_points, and the length of $candidate_mounts.
probe_queries() {
    begin_section queries
    echo "$timed_out_probes"
    timed_out_probes=

    uses_network_mounts=
    if has_network_mount "$mount_table"; then
        uses_network_mounts=1
        needs_mount_query=1
    fi
    if [ "$needs_mount_query" ]; then
        echo mounts
    fi
    # This word is no query. It reports that the node has a GPU which cannot be measured without this program.
    if [ -e /dev/nvidia0 ] && ! command -v nvidia-smi >/dev/null; then
        echo nvidia-smi
    fi

    may_need_root=
    request_disk_query
    request_container_query
    # The two calls above set $may_need_root. Pools, and mounts that we could not measure, may need root too.
    if [ "$may_need_root" ] || [ "$has_pool_query" ] || [ "$unmeasured_mounts" ]; then
        print_stamp
    fi
    print_network_home

    begin_section queries.mounts
    printf %s "$unmeasured_mounts"
    begin_section queries.points
    printf '%s\n' "$risky_points${#candidate_mounts}"
}

# has_network_mount TABLE: succeed if this mount table has a network file system. The type follows a single `-`.
# The types are those of `NETWORK_TYPES` in faults.py.
has_network_mount() {
    case $1 in
        *' - nfs '* | *' - nfs4 '* | *' - cifs '* | *' - smb3 '* | *' - 9p '*) return 0 ;;
        *' - ceph '* | *' - lustre '* | *' - beegfs '* | *' - gpfs '*) return 0 ;;
        *' - fuse.glusterfs '* | *' - fuse.sshfs '* | *' - fuse.ceph-fuse '*) return 0 ;;
    esac
    return 1
}

# Print `disks` and set $may_need_root if the node has disks or smartctl.
# Sets $disk_stamp for print_stamp: the paths of the disks, and `+` if smartctl is installed, as in `/dev/sda/dev/sdb+`.
request_disk_query() {
    disk_stamp=
    set +f
    for path in /dev/sd*[a-z] /dev/nvme?; do
        if [ -e "$path" ]; then
            disk_stamp=$disk_stamp$path
        fi
    done
    set -f
    if command -v smartctl >/dev/null; then
        disk_stamp=$disk_stamp+
    fi

    if [ "$disk_stamp" ]; then
        echo disks
        may_need_root=1
    fi
}

# Print `containers` and set $may_need_root if podman or Docker is installed.
# Also print `dormant` if there is only Docker, and it has no socket: it does not run, so the controller asks less
# often.
request_container_query() {
    if command -v podman >/dev/null; then
        echo containers
        may_need_root=1
    elif command -v docker >/dev/null || [ -x /snap/bin/docker ]; then
        echo containers
        may_need_root=1
        if [ ! -e /run/docker.sock ] && [ ! -e "$XDG_RUNTIME_DIR/docker.sock" ] && [ -z "$DOCKER_HOST" ]; then
            echo dormant
        fi
    fi
}

# Print lines `stamp ...`, from which the controller learns that a query may now get another result. They change with
# the login, the disks ($disk_stamp), sudoers, and the script that the playbook `visibility` installs.
# Unlike a call of sudo, a look at the times of its files is not logged.
print_stamp() {
    # GRIDTUI_MOUNTINFO is set if we run inside the sandbox of gridtui's own systemd unit.
    echo "stamp $HOME:$disk_stamp${GRIDTUI_MOUNTINFO:+ service}"
    set +f
    TZ=UTC0 stat -c 'stamp %z' /etc/sudoers* /etc/sudoers.d/* /usr/libexec/gridtui-visibility
    set -f
}

# If the login's home is on a network mount, print `home TYPE POINT SOURCE ADDRESS`, and ` hangs` if it does.
# A new session would hang in such a home, so the loop, which is already running, tests it.
# Reads $uses_network_mounts, which probe_queries sets if $mount_table has any network mount.
print_network_home() {
    if [ "$mount_table" ]; then
        [ "$uses_network_mounts" ] || return 0
        find_network_home "$mount_table"
    else
        # The probe `filesystems` is left out, so nobody has read the table.
        find_network_home "$(cat /proc/self/mountinfo)"
    fi
    [ "$network_home" ] || return 0

    if ! test_network_home; then
        network_home="$network_home hangs"
    fi
    printf '%s\n' "$network_home"
}

# find_network_home TABLE: look for the last mount that contains $login_folder, because later mounts cover earlier ones.
# If it is a network mount, set $network_home to `home TYPE POINT SOURCE ADDRESS`. Otherwise that is empty.
find_network_home() {
    network_home=
    # The loop splits the table into lines once, at its start. Inside it, IFS is a space again, to split each line.
    IFS=$newline
    for line in $1; do
        IFS=' '
        # ID PARENT DEVICE ROOT POINT OPTIONS... - TYPE SOURCE SUPER_OPTIONS
        set -- $line
        point=$5
        # Is the folder at or below this point? Removing the slash makes the pattern `/*` for the root directory.
        case $login_folder/ in
            # The further arguments are the three words after the dash.
            "${point%/}"/*) describe_home_mount "$point" ${line#* - } ;;
        esac
    done
    IFS=' '
}

# describe_home_mount POINT TYPE SOURCE SUPER_OPTIONS: set $network_home for this mount. It is empty for a local type.
describe_home_mount() {
    point=$1
    type=$2
    source=$3
    options=$4

    # NFS has the address of the server in its option `addr`.
    address=
    case $options in
        *,addr=*)
            address=${options##*,addr=}
            address=${address%%,*}
            ;;
    esac
    network_home=
    # has_network_mount expects a mount table, so write the type as a table has it.
    if has_network_mount " - $type "; then
        network_home="home $type $point $source $address"
    fi
}

# Fail if the home hangs. The test is a `stat` in the background, so that the loop itself never waits for the home.
test_network_home() {
    read_uptime
    # If the last test still runs, the result depends on how long it has taken.
    if [ "$home_test_pid" ] && kill -0 $home_test_pid; then
        [ $((uptime - home_test_start)) -lt $HOME_HANG_SECONDS ]
        return
    fi

    # Start the next test. In the first sample, $home_test_start is empty: the login has just worked, so none is needed.
    if [ "$home_test_start" ]; then
        stat -f "$login_folder" >/dev/null &
        home_test_pid=$!
    fi
    home_test_start=$uptime
}
