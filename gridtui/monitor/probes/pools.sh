# The probe `pools`: which ZFS pools, LVM thin pools and btrfs file systems the node has. pools.py parses the output.
# It starts no process, and reads only files that the kernel answers from memory. So it cannot load a module, wake a
# disk or hang on a broken pool. All else is left to the query `pools` of commands.sh.
#
# It is part of the probe loop. loop.sh has the rules, and defines begin_section, $newline and $cgroup_files, which is
# set only in a container. $mount_table and $local_mounts come from `filesystems`. $has_pool_query goes to `queries`.
# shellcheck disable=SC2034,SC2086,SC2154

# Print the pools. A container sees those of its host in /proc and /sys, but they count only if it can query them.
probe_pools() {
    begin_section pools
    has_pool_query=
    set +f
    if [ -z "$cgroup_files" ] || [ -e /dev/zfs ]; then
        list_zfs_pools
    fi
    if [ -z "$cgroup_files" ] || [ -e /dev/mapper/control ]; then
        list_thin_pools
    fi
    if [ -z "$cgroup_files" ]; then
        list_btrfs_pools
    fi
    set -f

    # The daemon zfs-fuse has its socket in this folder, which only root can enter.
    if [ -d /run/zfs ] && [ ! -e /dev/zfs ]; then
        echo fuse
        has_pool_query=1
    fi
    case $mount_table in
        *' - zfs '* | *' - btrfs '* | *' - fuse.zfs '*) list_pool_mounts ;;
    esac
}

# Print `zfs NAME` for each imported pool.
list_zfs_pools() {
    for path in /proc/spl/kstat/zfs/*/state; do
        [ -e "$path" ] || continue
        folder=${path%/state}
        echo "zfs ${folder##*/}"
        has_pool_query=1
    done
}

# Print `thin GROUP-POOL` for each active thin pool. LVM keeps its data in a device named GROUP-POOL_tdata, and allows
# that ending for no other volume. A repair can activate this device alone; then no other device holds it.
list_thin_pools() {
    for path in /sys/block/dm-*/dm/name; do
        read -r mapped_name <"$path" || continue
        [ "$mapped_name" != "${mapped_name%_tdata}" ] || continue
        set -- "${path%/dm/name}"/holders/*
        [ -e "$1" ] || continue
        echo "thin ${mapped_name%_tdata}"
        has_pool_query=1
    done
}

# Print `btrfs UUID FILE VALUE` for some files of each mounted btrfs file system, and `scrubbed UUID` if there may be a
# record of a scrub. Only root can read that record.
list_btrfs_pools() {
    for folder in /sys/fs/btrfs/*-*; do
        [ -d "$folder" ] || continue
        for path in "$folder"/label "$folder"/devices/*/size "$folder"/allocation/global_rsv_size \
            "$folder"/allocation/*/total_bytes "$folder"/allocation/*/bytes_used "$folder"/allocation/*/disk_total; do
            [ -r "$path" ] || continue
            value=
            read -r value <"$path"
            printf 'btrfs %s %s %s\n' "${folder##*/}" "${path#"$folder"/}" "$value"
        done
        if may_have_scrub_record "${folder##*/}"; then
            echo "scrubbed ${folder##*/}"
            has_pool_query=1
        fi
    done
}

# may_have_scrub_record UUID: succeed if `btrfs scrub` has left a record, or if we may not look into its folder.
may_have_scrub_record() {
    [ -d /var/lib/btrfs ] || return 1
    [ -e "/var/lib/btrfs/scrub.status.$1" ] || [ ! -x /var/lib/btrfs ]
}

# Print `mounted DEVICE POOL` for the file systems in $local_mounts that belong to a pool. The POOL of btrfs is a UUID.
list_pool_mounts() {
    pool_devices=' '
    IFS=$newline
    for line in $mount_table; do
        IFS=' '
        # After the dash of a line come the type and the source.
        set -- $line
        set -- "$3" ${line#* - }
        # zfs-fuse is a daemon, so only its mounts tell the names of its pools.
        if [ "$2" = fuse.zfs ]; then
            printf 'zfs %s\n' "${3%%/*}"
        fi
        case $newline$local_mounts in
            *"$newline$1 zfs "* | *"$newline$1 btrfs "*) print_pool_mount "$1" "$2" "$3" ;;
        esac
    done
    IFS=' '
}

# print_pool_mount DEVICE TYPE SOURCE: print the line of one mount, unless its device is among the $pool_devices.
print_pool_mount() {
    case $pool_devices in
        *" $1 "*) return ;;
    esac
    pool_devices="$pool_devices$1 "

    # The source of ZFS is a dataset, such as tank/home.
    if [ "$2" = zfs ]; then
        printf 'mounted %s %s\n' "$1" "${3%%/*}"
        return
    fi
    # That of btrfs is one of its disks, or a link to it.
    set +f
    for path in /sys/fs/btrfs/*/devices/*; do
        # shellcheck disable=SC3013
        if [ "/dev/${path##*/}" -ef "$3" ]; then
            folder=${path%/devices/*}
            echo "mounted $1 ${folder##*/}"
        fi
    done
    set -f
}
