# Reports about disks, containers, file systems and pools that need root. They change nothing.
#
# This file only defines functions. gridtui sends them with its queries (gridtui/monitor/probes/commands.sh), perhaps
# without comment lines and indentation. The playbook `visibility` installs them, followed by main.sh.
# Nodes keep the copy of an older release, so add reports or lines, but never change their format.
# shellcheck disable=SC2086,SC3043 # $as has several words, or none; dash, bash and busybox have `local`

# The words in front of each program that needs root, such as `sudo -n`. The code that follows this file may set it.
as=

# limit SECONDS COMMAND...
# Runs a command with a time limit. If the node's `timeout` can, it kills a command that ignores the first signal.
limit() {
    if timeout -k 1 5 true 2>/dev/null; then
        timeout -k 1 "$@"
    else
        timeout "$@"
    fi
}

# ---- disks

# Prints the paths of the SATA, SCSI and NVMe disks: those in /dev, and those that smartctl finds.
list_disk_devices() {
    {
        ls -d /dev/sd[a-z] /dev/sd[a-z][a-z] /dev/nvme[0-9] /dev/nvme[0-9][0-9]
        limit 10 smartctl --scan
    } | grep -oE '^/dev/(sd[a-z]+|nvme[0-9]+)' | sort -u
}

# describe_disk DEVICE DEFAULT_KIND
# Prints `@device DEVICE KIND`. The kind is DEFAULT_KIND unless the disk's files in /sys tell otherwise.
# The kinds are `fixed` (a built-in disk), `usb` and `virtual` (one that is not expected to have SMART data).
describe_disk() {
    local device="$1"
    local kind="$2"
    local name="${device##*/}"
    local folder="/sys/block/$name"
    local bus_path is_removable vendor_and_model
    [ -d "$folder" ] || folder=/sys/class/nvme/$name
    # The link shows how the disk is attached, as in ../devices/pci0000:00/0000:00:14.0/usb2/.../block/sdb.
    bus_path=$(readlink "$folder")
    # 1 if the medium can be removed, or 0.
    is_removable=$(cat "$folder/removable")
    vendor_and_model=$(cat "$folder/device/vendor" "$folder/device/model" "$folder/model")

    # The first pattern that matches decides.
    case $bus_path:$is_removable:$vendor_and_model in
        */usb*:1:*) kind=virtual ;;                     # a card reader or a USB stick
        */session* | */rport-*) kind=virtual ;;         # iSCSI, or a SAN
        *QEMU* | *VBOX* | *[Vv]irtual*) kind=virtual ;; # a disk of a hypervisor
        */usb*) kind=usb ;;
        *:ATA*) kind=fixed ;; # also if it is passed through to a virtual machine
        ::) kind=fixed ;;     # /sys does not know it
    esac
    echo "@device $device $kind"
}

# Prints `@device PATH KIND` for each disk, without opening it.
# The kinds `fixed` and `usb` are expected to have SMART data, but the kind `virtual` is not.
list_disks() {
    local default_kind=fixed
    local device
    # On a virtual machine or in a container, a disk counts as virtual unless /sys shows that it is real.
    if systemd-detect-virt -q || grep -qw hypervisor /proc/cpuinfo; then
        default_kind=virtual
    fi
    list_disk_devices | while read -r device; do
        describe_disk "$device" "$default_kind"
    done
} 2>/dev/null

# print_smart_data [OPTION...] DEVICE
# Prints a disk's SMART data as JSON. It does not wake a disk that sleeps.
print_smart_data() {
    limit 10 $as smartctl --json --nocheck=standby --info --health --attributes "$@" </dev/null
}

# Prints `@disk DEVICE` and then the SMART data, for each disk that smartctl finds.
# A disk behind a RAID controller is `@disk DEVICE TYPE`, with a type such as megaraid,0.
report_disks() {
    local device type
    # smartctl prints lines such as `/dev/sda -d scsi # /dev/sda, SCSI device`.
    limit 10 $as smartctl --scan | while read -r device _ type _; do
        case $device:$type in
            # Not such a line: the device is no path, or the type is a path, or it is empty.
            [!/]* | *:/* | *:) ;;
            # A type with a comma, such as megaraid,0, selects one of the disks behind a controller.
            *,*)
                echo "@disk $device $type"
                print_smart_data -d "$type" "$device"
                ;;
            *)
                echo "@disk $device"
                print_smart_data "$device"
                ;;
        esac
    done
}

# ---- containers
# An ENGINE is the program docker or podman.

# print_container_states ENGINE IDS
# Prints a line for each of these containers: `NAME RESTARTS HAS_TTY =RESTART_POLICY STATE`, with the state as JSON.
# The last line is `@complete` or `@failed ENGINE`. It is neither if a container was removed meanwhile.
# IDS is the output of `ENGINE ps -aq`: the ids of all containers, on separate lines. It may be empty.
print_container_states() {
    local engine="$1"
    local ids="$2"
    # These are Go templates. The policy is printed as in `=always` or `=on-failure:3`.
    local policy=.HostConfig.RestartPolicy
    local retries="{{if eq (print $policy.Name) \"on-failure\"}}:{{$policy.MaximumRetryCount}}{{end}}"
    local format="{{.Name}} {{.RestartCount}} {{.Config.Tty}} ={{$policy.Name}}$retries {{json .State}}"

    if [ -z "$ids" ] || limit 10 $as "$engine" container inspect --format "$format" $ids; then
        echo @complete
    elif [ "$ids" = "$(limit 10 $as "$engine" ps -aq)" ]; then
        # The containers are still the same, so no removal explains the failure.
        echo "@failed $engine"
    fi
}

# Prints `@stopped NAME TIME` for each `docker stop` of the last hour.
list_docker_stops() {
    local now
    # Without --until, `docker events` would wait for new events. So give it the present time, with nanoseconds.
    now=$(date +%s.%N)
    # A `date` that does not know %N prints `SECONDS.%N`, `SECONDS.N` or `SECONDS.`. Reduce that to SECONDS.
    now=${now%.*N}
    now=${now%.}
    limit 10 $as docker events --since 1h --until "$now" --filter type=container --filter event=stop \
        --format '@stopped {{.Actor.Attributes.name}} {{.Time}}'
}

# inspect_containers ENGINE
# Prints the states of all containers of this engine, as print_container_states does, or `@failed ENGINE`.
inspect_containers() {
    local engine="$1"
    local ids states
    if ! ids=$(limit 10 $as "$engine" ps -aq); then
        echo "@failed $engine"
        return
    fi
    states=$(print_container_states "$engine" "$ids")

    # Errors and the output of health checks may hold secrets. Replace these JSON strings with "-".
    # The pattern matches the key, and a string of plain characters and backslash escapes.
    printf '%s\n' "$states" | sed -E 's/"(Output|Error)":"([^"\\]|\\.)+"/"\1":"-"/g'

    # After `docker stop`, a program may exit with any status. So if one has failed, tell which ones were stopped.
    case $engine:$states in
        docker:*'"ExitCode":'[1-9]*) list_docker_stops ;;
    esac
}

# Succeeds if Docker's daemon runs.
has_docker() {
    [ -S /run/docker.sock ] || return 1
    # If systemd holds the socket, the daemon may be stopped, and a question would start it. So check the service too.
    # Otherwise the socket is proof enough, and this `if` succeeds.
    if systemctl -q is-active docker.socket; then
        systemctl -q is-active docker.service
    fi
}

# Succeeds if root has used podman. Otherwise a question would make podman create its directories.
has_podman() {
    [ -d /run/libpod ] || [ -d /var/lib/containers/storage ]
}

# Prints the states of the containers of the system's Docker daemon, if it runs.
report_docker() {
    if has_docker; then
        inspect_containers docker
    fi
}

# Prints the states of root's podman containers, if root has used podman.
report_podman() {
    if has_podman; then
        inspect_containers podman
    fi
}

# ---- file systems

# Prints the mount points of local disks and of tmpfs mounts that can be measured without the risk of hanging.
# A mount of another type, such as NFS, is "risky": access to it may hang. A mount point is left out if it is at or
# below a risky one. The paths have the escapes of proc_pid_mountinfo(5), such as \040 for a space.
list_safe_mount_points() {
    # For each line, the first rule sets `point` and `type`. The others collect the wanted and the risky mounts.
    awk '
        BEGIN {
            ON_DISK = "^(ext[234]|xfs|btrfs|zfs|f2fs|jfs|reiserfs|vfat|msdos|exfat|ntfs3?|hfs|hfsplus"
            ON_DISK = ON_DISK "|bcachefs|nilfs2|ubifs|jffs2|ufs)$"
            NEVER_HANGS = "^(tmpfs|devtmpfs|ramfs|overlay|squashfs)$"
            # gridtui does not watch the tmpfs mounts here (gridtui/monitor/probes/filesystems.sh).
            OF_SYSTEM = "^/(run|dev|sys|proc|snap|var/snap|var/lib)/"
        }

        # The first test finds a mount point that is below a risky one. The second finds one that is itself risky too,
        # unless the risky mount is the automounter (autofs), which has mounted the disk there.
        function is_at_risk(point,    prefix) {
            for (prefix in risky_type) {
                if (index(point, prefix) == 1) return 1
                if (point "/" == prefix && risky_type[prefix] != "autofs") return 1
            }
            return 0
        }

        # A line is like `36 35 8:1 / /home rw - ext4 /dev/sda1 rw`. The type is the first word after ` - `.
        {
            point = $5
            type = $0
            sub(/.* - /, "", type)
            sub(/ .*/, "", type)
        }
        type ~ ON_DISK { wanted_points[point] = 1 }
        type == "tmpfs" && (point "/") !~ OF_SYSTEM { wanted_points[point] = 1 }
        # The keys of risky_type end in a slash, so that /mnt/a is no prefix of /mnt/ab.
        type !~ ON_DISK && type !~ NEVER_HANGS { risky_type[point "/"] = type }

        END {
            for (point in wanted_points) {
                # \012 is a line break, which would break the lines of the report.
                if (point !~ /\\012/ && !is_at_risk(point)) print point
            }
        }
    ' /proc/self/mountinfo
}

# Reads mount points, with escapes as printf's %b takes them, and prints the sizes of their file systems.
# The columns are: block size, blocks, free blocks, available blocks, inodes, free inodes, and the mount point.
print_file_system_sizes() {
    local point
    # Collect them as arguments, so that one call of stat measures all.
    set --
    while read -r point; do
        case $point in
            # Only a path with a backslash has escapes to decode.
            *\\*) point=$(printf %b "$point") ;;
        esac
        set -- "$@" "$point"
    done
    limit 5 $as stat -f -c '%S %b %f %a %c %d %n' -- "$@"
}

# Prints the sizes of the local file systems, except those below a mount that can hang.
report_space() {
    # sed turns an escape such as \040 into \0040, which is how printf's %b writes it.
    list_safe_mount_points | sed 's/\\/\\0/g' | print_file_system_sizes
}

# ---- pools
# Each report prints a reply for each program that it runs: `@run KEY`, the program's output, and `@status N`.

# Prints `|COMMAND LINE|` for each zpool, zfs and dmsetup that has been running for more than 15 seconds.
list_stuck_commands() {
    local uptime line folder
    read -r uptime _ </proc/uptime
    grep -sE '^[0-9]+ \((zpool|zfs|dmsetup)\) ' /dev/null /proc/[0-9]*/stat | while read -r line; do
        folder=${line%%/stat:*}
        set -- $line
        # The 22nd field is the uptime at the start of the process, in hundredths of a second.
        if [ $((${uptime%.*} - ${22} / 100)) -ge 15 ]; then
            printf '|%s|\n' "$(tr '\0' ' ' <"$folder/cmdline")"
        fi
    done
}

# print_reply KEY COMMAND...
# Runs a command, and succeeds if it does. It may hang in the kernel, where no signal ends it. The reply then lacks its
# status. A command that is among the $stuck_commands is not run again, because such processes would pile up.
print_reply() {
    local key="$1"
    local reply
    shift
    printf '@run %s\n' "$key"
    case $stuck_commands in
        *"$* |"*) return 1 ;;
    esac
    # Nothing waits for the command itself, and it cannot hold our output open: it writes to a `cat` that does end.
    reply=$({ run_and_print_status "$@" & } | limit 17 cat)
    printf '%s\n' "$reply"
    case $reply in
        *'@status 0') return 0 ;;
    esac
    return 1
}

# run_and_print_status COMMAND...
run_and_print_status() {
    limit 15 $as "$@" </dev/null 2>&1
    printf '\n@status %s\n' $?
}

# Prints the names of the imported ZFS pools, without running zpool, which would load the kernel module.
list_zfs_names() {
    local path
    for path in /proc/spl/kstat/zfs/*/state; do
        if [ -e "$path" ]; then
            path=${path%/state}
            echo "${path##*/}"
        fi
    done
    # The pools of zfs-fuse. The source of a mount is a dataset, such as tank/home.
    sed -n 's|.* - fuse\.zfs \([^ /]*\).*|\1|p' /proc/self/mountinfo | sed 's/\\040/ /g' | sort -u
}

# Prints the health and the space of each ZFS pool. A suspended pool is left alone, because questions about it can hang.
report_zfs() {
    local stuck_commands pool space
    stuck_commands=$(list_stuck_commands)
    # A pool of zfs-fuse that has lost its disks has no mount, so list_zfs_names misses it.
    if [ -d /run/zfs ] && [ ! -e /dev/zfs ]; then
        print_reply list zpool list -H -o name,health
    fi
    list_zfs_names | while read -r pool; do
        if grep -qs SUSPENDED "/proc/spl/kstat/zfs/$pool/state"; then
            echo "@run suspended $pool"
            continue
        fi
        print_reply "status $pool" zpool status "$pool" || continue
        space=$(print_reply "space $pool" zfs get -Hp -o property,value used,available,referenced,refquota "$pool")
        printf '%s\n' "$space"
        # A refquota can hide the pool's free space from `zfs get`.
        case $space in
            *refquota?[1-9]*) print_reply "raw $pool" zpool list -Hp -o allocated,free "$pool" ;;
        esac
    done
}

# Prints the kernel's status of each thin pool. lvs shows the same, but it reads every disk and takes LVM's locks.
# Without --noflush, the question would make the pool write its metadata.
report_thin() {
    local stuck_commands
    stuck_commands=$(list_stuck_commands)
    print_reply thin dmsetup status --noflush --target thin-pool
}

# Prints the record that `btrfs scrub` has left of each mounted file system.
report_scrubs() {
    local stuck_commands=''
    local folder record
    for folder in /sys/fs/btrfs/*-*; do
        record=/var/lib/btrfs/scrub.status.${folder##*/}
        if $as cat "$record" >/dev/null || [ -e "$record" ]; then
            print_reply "scrub ${folder##*/}" cat "$record"
        fi
    done
    echo '@run scrubs'
}
