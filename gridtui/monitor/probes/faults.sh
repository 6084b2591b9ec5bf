# The probe `faults`: read-only or damaged file systems, degraded RAID and under-voltage. faults.py parses the output.
# It is part of the probe loop. loop.sh has the rules, and defines begin_section, $tab and $time_limit. It also
# describes the variables that probes share: $mount_table, $local_mounts and $read_only_devices come from
# `filesystems`, and $needs_mount_query and $timed_out_probes go to `queries`.
# shellcheck disable=SC2034,SC2154

# Print two sections. faults.files has the kernel's files about faults. faults.mounts has what the controller needs to
# find a file system that has become read-only:
#   DEVICE TYPE MODE POINT   each local mount, where MODE is `ro` or `rw`
#   ro DEVICE...             the devices whose file system is read-only
#   fstab MODE POINT         each entry of /etc/fstab
# Sets $needs_mount_query if an entry of fstab seems not to be mounted, so that the controller checks the mounts.
probe_faults() {
    begin_section faults.mounts
    printf %s "$local_mounts"
    echo "ro $read_only_devices"
    needs_mount_query=
    if [ "$mount_table" ] && [ -r /etc/fstab ]; then
        check_fstab </etc/fstab
    fi

    begin_section faults.files
    print_fault_files
}

# Read fstab from the input, and check each entry whose mount point is a path.
check_fstab() {
    # If the last line has no newline, `read` fails, but it still sets the variables.
    while IFS=" $tab" read -r source point type options unused || [ "$source" ]; do
        case $source:$point in
            '#'*) ;;
            *:/*) check_fstab_entry ;;
        esac
        # The loop ends only if `read` fails and $source is empty. So do not leave this line's value in it.
        source=
    done
}

# Print `fstab ro POINT` or `fstab rw POINT` for the entry in $point, $type and $options. The other options are not
# printed, because they may hold passwords.
# Set $needs_mount_query if the entry should be mounted, but is not in the mount table.
check_fstab_entry() {
    case ,$options, in
        *,ro,*) mode=ro ;;
        *) mode=rw ;;
    esac
    printf 'fstab %s %s\n' $mode "$point"

    # Swap and entries with `noauto` are not expected among the mounts.
    case $type,$options, in
        swap,* | *,noauto,*) return ;;
    esac
    # In the mount table, `ro` or `rw` follows the mount point.
    case $mount_table in
        *" $point r"[ow]*) ;;
        *) needs_mount_query=1 ;;
    esac
}

# Print `PATH:LINE` for the files in which the kernel reports faults. They are collected in "$@", for a single grep.
# If grep runs out of time, add this probe to $timed_out_probes.
print_fault_files() {
    set +f
    # The error counts of ext4, and the number of each device, which leads to its mount point.
    set -- /sys/fs/ext4/*/errors_count
    for path in "$@"; do
        folder=${path%/*}
        set -- "$@" "/sys/class/block/${folder##*/}/dev"
    done
    # Software RAID.
    for array in /sys/block/md*/md; do
        set -- "$@" "$array/array_state" "$array/degraded" "$array/level" "$array/sync_action" "$array/metadata_version"
    done
    # Alarms for a low voltage, and the name of their chip.
    for alarm in /sys/class/hwmon/*/in0_lcrit_alarm; do
        set -- "$@" "$alarm" "${alarm%/*}/name"
    done

    # Also read a file that only a NAS of Synology has, and those about the pools of ZFS and btrfs. With /dev/null as a
    # further file, grep always prints the path. A status from 124 on means that the time ran out.
    $time_limit grep -s . /dev/null "$@" /proc/sys/kernel/syno_hw_version /proc/spl/kstat/zfs/*/state \
        /sys/fs/btrfs/*/label /sys/fs/btrfs/*/devinfo/*/error_stats /sys/fs/btrfs/*/devinfo/*/missing
    if [ $? -ge 124 ]; then
        timed_out_probes="$timed_out_probes faults"
    fi
    set -f
}
