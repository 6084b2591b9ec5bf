# The probe `filesystems`: space and inodes of the local file systems. filesystems.py parses the output, and sets
# $MAX_MOUNTS and $LOCAL_TYPES (the types of file systems on disks, separated by spaces).
# It is part of the probe loop. loop.sh has the rules, and defines begin_section, read_mount_table, $newline, $tab and
# $time_limit (a prefix such as `timeout 5`, or empty). read_mount_table sets $fresh_mount_table to the text of
# /proc/self/mountinfo. All variables are global.
#
# IFS is one space between functions. A loop over the lines of a text sets IFS=$newline, so that `for` splits the text
# into lines. `for` does that only once, so the loop's body can set IFS=' ' to split one line into words.
#
# The results, which other probes read too:
#   $mount_table         the text of the mount table when it was last scanned
#   $local_mounts        a line `DEVICE TYPE MODE POINT` for each local file system, such as `8:1 ext4 rw /home`
#   $read_only_devices   the devices whose file system is read-only
#   $unmeasured_mounts   a copy of $local_mounts if some of them could not be measured, and otherwise empty
#
# "The parsed mount" is the one whose fields parse_mount has last put into $mount_device, $mount_point and so on.
#
# A network mount can hang, and so can any access to a path below it. Such a path is "risky", and is never touched.
# shellcheck disable=SC2034,SC2086,SC2154

# The paths to measure. A path may contain any character, and sh has no arrays. So each path has a variable of its own,
# and this is the shell code that lists them: `"$mount_path_1" "$mount_path_2"`.
mount_path_list=

# Print the local mounts, and then a section with a line of `stat -f` for each. Sets $unmeasured_mounts.
probe_filesystems() {
    # Only the first call finds $fresh_mount_table set, because loop.sh has read the table when it started.
    [ "$fresh_mount_table" ] || read_mount_table
    if [ "$fresh_mount_table" != "$mount_table" ]; then
        mount_table=$fresh_mount_table
        scan_mount_table
    fi
    # Make the next call read the table again.
    fresh_mount_table=

    begin_section filesystems
    printf %s "$local_mounts"

    begin_section filesystems.figures
    unmeasured_mounts=
    # add_postponed_mounts puts `risky` before the line of a mount that is not measured.
    case $local_mounts in
        *'risky '*) unmeasured_mounts=$local_mounts ;;
    esac
    [ "$mount_path_list" ] || return 0
    # The paths become the arguments.
    eval "set -- $mount_path_list"
    # Block size, blocks, free blocks, those free for users, inodes, free inodes, path.
    if ! $time_limit stat -f -c '%S %b %f %a %c %d %n' -- "$@"; then
        unmeasured_mounts=$local_mounts
    fi
}

# Choose the mounts in $mount_table that are measured. Sets $local_mounts, $read_only_devices and $mount_path_list.
scan_mount_table() {
    local_mounts=
    read_only_devices=
    mount_path_list=
    mount_count=0
    # Words `DEVICE:MODE` for the mounts in $local_mounts, each between spaces.
    listed_devices=' '

    classify_mounts
    add_reachable_mounts
    add_postponed_mounts
}

# parse_mount WORD...: set $mount_device, $mount_point, $mount_options, $mount_type and $super_options (those of the
# file system itself) from the words of a line of the mount table:
#   ID PARENT MAJOR:MINOR ROOT POINT OPTIONS [OPTIONAL FIELD...] - TYPE SOURCE SUPER_OPTIONS
parse_mount() {
    mount_device=$3
    mount_point=$5
    mount_options=$6
    # Skip the optional fields. The `-` after them is then $1.
    shift 6
    while [ $# -gt 0 ] && [ "$1" != - ]; do
        shift
    done
    mount_type=$2
    super_options=$4
}

# Go through $mount_table, and set three lists with one entry per line:
#   $candidate_mounts   the lines of the mounts that are worth measuring
#   $risky_points       the mount points that can hang
#   $autofs_points      the mount points of the automounter
classify_mounts() {
    candidate_mounts=
    risky_points=
    autofs_points=
    # Split the table into lines, and then each line into words.
    IFS=$newline
    for mount_line in $mount_table; do
        IFS=' '
        parse_mount $mount_line
        case $mount_type:$mount_point in
            # The system has many tmpfs mounts of its own, and some are full by design.
            tmpfs:/run | tmpfs:/run/* | tmpfs:/dev | tmpfs:/dev/* | tmpfs:/sys/* | tmpfs:/proc/*) ;;
            tmpfs:/snap/* | tmpfs:/var/snap/* | tmpfs:/var/lib/*) ;;
            # Snapshots of ZFS.
            zfs:*/.zfs/*) ;;
            # Any other tmpfs counts, and so does the root of a container.
            tmpfs:* | overlay:/) candidate_mounts=$candidate_mounts$mount_line$newline ;;
            autofs:*) autofs_points=$autofs_points$mount_point$newline ;;
            *) classify_by_type ;;
        esac
    done
    IFS=' '
}

# Add the parsed $mount_line to $candidate_mounts if it is on a disk, or its point to $risky_points if it can hang.
# We assume that every unknown type can hang.
classify_by_type() {
    # These are not disks, and cannot hang.
    case $mount_type in
        overlay | nsfs | proc | sysfs | devtmpfs | devpts | ramfs | rootfs | cgroup | cgroup2 | mqueue) return ;;
        aufs | squashfs | erofs | cramfs | romfs | iso9660 | udf | securityfs | debugfs | tracefs | configfs) return ;;
        bpf | pstore | efivarfs | hugetlbfs | binfmt_misc | rpc_pipefs | fusectl | selinuxfs | nfsd | resctrl) return ;;
    esac
    case " $LOCAL_TYPES " in
        *" $mount_type "*) candidate_mounts=$candidate_mounts$mount_line$newline ;;
        *)
            # Every path is below /, so nothing could be measured if that counted as risky.
            if [ "$mount_point" != / ]; then
                risky_points=$risky_points$mount_point$newline
            fi
            ;;
    esac
}

# The first pass: add the $candidate_mounts that we can reach.
# The lines of the others wait in $postponed_mounts, because their device may also have a better mount point.
add_reachable_mounts() {
    postponed_mounts=
    host_devices=
    IFS=$newline
    for mount_line in $candidate_mounts; do
        IFS=' '
        parse_mount $mount_line
        is_new_device || continue
        [ $mount_count -lt $MAX_MOUNTS ] || break

        decode_mount_point
        if is_risky_mount || is_private_mount; then
            postponed_mounts=$postponed_mounts$mount_line$newline
        elif [ -d "$mount_path" ]; then
            add_mount
        elif [ -e "$mount_path" ]; then
            # A single file is mounted here, such as a container's /etc/hosts. So the device belongs to the container's
            # host, and the second pass must skip it.
            host_devices="$host_devices $mount_device "
        fi
    done
    IFS=' '
}

# The second pass: add the $postponed_mounts whose device is still missing, so that the controller learns of them.
# A risky one is not measured. It is only listed, with `risky` before its line.
add_postponed_mounts() {
    IFS=$newline
    for mount_line in $postponed_mounts; do
        IFS=' '
        parse_mount $mount_line
        is_new_device || continue
        [ $mount_count -lt $MAX_MOUNTS ] || break
        case $host_devices in
            *" $mount_device "*) continue ;;
        esac
        case $mount_type:$mount_point in
            # The layers of Docker and podman are part of a file system that is measured elsewhere.
            */zfs/graph/* | */storage/zfs/* | */devicemapper/mnt/*) continue ;;
            # Docker, podman and Kubernetes mount these for their containers, usually below /var/lib.
            tmpfs:*/mounts/shm | tmpfs:*/userdata/shm | tmpfs:*/pods/*/volume*) continue ;;
        esac

        if is_risky_mount; then
            # Together, these two commands append a line such as `risky 8:1 ext4 rw /nfs/disk`.
            local_mounts="${local_mounts}risky "
            list_mount
        else
            # The mount was postponed because the login cannot enter it. Try to measure it anyway: if `stat` fails,
            # probe_filesystems sets $unmeasured_mounts.
            decode_mount_point
            add_mount
        fi
    done
    IFS=' '
}

# Succeed if the device of the parsed mount is not in $listed_devices yet.
# Also set $mount_mode to `ro` or `rw`, which list_mount needs later.
is_new_device() {
    case ,$mount_options, in
        *,ro,*) mount_mode=ro ;;
        *) mount_mode=rw ;;
    esac
    # An entry `8:1:rw` covers all further mounts of the device 8:1. An entry `8:1:ro` covers only the read-only ones.
    case $listed_devices in
        *" $mount_device:rw "* | *" $mount_device:$mount_mode "*) return 1 ;;
    esac
    return 0
}

# Set $mount_path to the real name of $mount_point, in which the kernel writes some characters as octal escapes.
# For example, `/my\040data` becomes `/my data`.
decode_mount_point() {
    mount_path=
    rest=$mount_point
    while :; do
        # Copy the text up to the next backslash, and stop if there is none.
        mount_path=$mount_path${rest%%\\*}
        case $rest in
            *\\*) rest=${rest#*\\} ;;
            *) return ;;
        esac

        # Translate the three digits that follow, and skip them.
        case $rest in
            040*) mount_path="$mount_path " ;;
            011*) mount_path=$mount_path$tab ;;
            012*) mount_path=$mount_path$newline ;;
            134*) mount_path=$mount_path\\ ;;
            043*) mount_path="$mount_path#" ;;
        esac
        rest=${rest#???}
    done
}

# Succeed if $mount_point is at or below one of the $risky_points, or below one of the $autofs_points.
# Access below a point of the automounter can make it mount something, and that can hang.
is_risky_mount() {
    is_risky=
    IFS=$newline
    for other_point in $risky_points; do
        case $mount_point/ in
            "$other_point"/*) is_risky=1 ;;
        esac
    done
    for other_point in $autofs_points; do
        case $mount_point in
            "$other_point"/*) is_risky=1 ;;
        esac
    done
    IFS=' '
    [ "$is_risky" ]
}

# Succeed if $mount_path is at or below a directory that the login cannot enter.
is_private_mount() {
    # Go up to the first path that we can see.
    ancestor=$mount_path
    while [ "$ancestor" ] && [ ! -e "$ancestor" ]; do
        ancestor=${ancestor%/*}
    done
    # `DIRECTORY/.` can be seen only with the permission to enter the directory.
    [ -d "$ancestor" ] && [ ! -e "$ancestor/." ]
}

# Add the parsed mount to $local_mounts and $listed_devices.
list_mount() {
    local_mounts="$local_mounts$mount_device $mount_type $mount_mode $mount_point$newline"
    listed_devices="$listed_devices$mount_device:$mount_mode "
}

# List the parsed mount, note whether its file system is read-only, and add $mount_path to the paths to measure.
add_mount() {
    list_mount
    case ,$super_options, in
        # The last two mean that the file system has stopped writing, usually after an error.
        *,ro,* | *,emergency_ro,* | *,shutdown,*) read_only_devices="$read_only_devices $mount_device" ;;
    esac

    # Store the path in its own variable, such as mount_path_3, and add that to the list. eval sees only the names of
    # variables, and never the path itself.
    mount_count=$((mount_count + 1))
    eval "mount_path_$mount_count=\$mount_path"
    mount_path_list="$mount_path_list \"\$mount_path_$mount_count\""
}
