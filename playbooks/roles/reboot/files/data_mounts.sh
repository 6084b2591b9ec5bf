# shellcheck shell=sh disable=SC3043
# List the file systems that should be back after a boot. The playbook `reboot` and gridtui's monitor both run this.
# It needs no root, and touches none of them, so a hanging mount cannot block it.
#
# The output has lines `KIND POINT POOL`:
#   KIND    `data` if it should be back after a boot, and `other` if it comes and goes, like a USB stick
#   POINT   the mount point, with the octal escapes of the mount table, such as \040 for a space
#   POOL    the ZFS pool of the file system, or `-`
# The last line is always `other / -`. There is no output during a shutdown, which unmounts what is still expected.

export LC_ALL=C

# The devices of the root and of the data mounts so far, each between spaces.
known_devices=' '
# The points below which the kernel mounts on demand, each with a space before it.
on_demand_points=''

is_network_type() {
    case $1 in
        nfs | nfs4 | cifs | smb3 | ceph | lustre | beegfs | gpfs | fuse.glusterfs | fuse.ceph-fuse) return 0 ;;
    esac
    return 1
}

# Succeed for the type of a file system on disks or on a server, and for the automounter, which stands in for one.
can_hold_data() {
    case $1 in
        ext[234] | xfs | btrfs | zfs | fuse.zfs | f2fs | jfs | reiserfs | bcachefs | nilfs2 | gfs2 | ocfs2) return 0 ;;
        vfat | exfat | ntfs | ntfs3 | fuseblk | fuse.mergerfs | virtiofs | autofs) return 0 ;;
    esac
    is_network_type "$1"
}

# Succeed for a place where the system, or a program, mounts and unmounts for itself.
is_managed_point() {
    case $1 in
        /proc/* | /sys/* | /dev/* | /run/* | /etc/* | /tmp/* | /var/tmp/* | /boot | /boot/* | /efi) return 0 ;;
        /snap/* | /var/snap/*/*/*/* | /var/lib/schroot/*) return 0 ;;
        # Containers and their volumes. A disk at /var/lib/docker itself is data.
        /var/lib/docker/*/* | */containers/storage/* | */io.containerd.*/* | */kubelet/*/* | */_data) return 0 ;;
        */zfs/graph/* | */devicemapper/mnt/* | */storage-pools/* | /var/lib/lxc/*/* | /var/lib/machines/*) return 0 ;;
        # Snapshots of ZFS, and those from which Proxmox makes a backup.
        */.zfs/* | /mnt/vzsnap*) return 0 ;;
    esac
    return 1
}

# is_bind_mount DEVICE TYPE
# Succeed for a further mount of a local file system. Two folders of an NFS server can share a device number too.
is_bind_mount() {
    local device="$1"
    local type="$2"
    case $known_devices in
        *" $device "*) ! is_network_type "$type" ;;
        *) return 1 ;;
    esac
}

# is_mounted_by_desktop POINT OPTIONS
# A desktop mounts at /media/USER/LABEL, with the options nosuid and nodev. People use places like /media/disks/one too.
is_mounted_by_desktop() {
    local folder="${1#/media/}"
    case "$1 $2" in
        /media/*/*' '*nosuid,nodev*) return 0 ;;
        /media/*/*' '*) timeout 5 id -u -- "${folder%%/*}" >/dev/null 2>&1 ;;
        *) return 1 ;;
    esac
}

# is_mounted_on_demand POINT TYPE SOURCE OPTIONS
# Succeed if the automounter, a desktop or someone's login has mounted it.
is_mounted_on_demand() {
    local point="$1"
    local type="$2"
    local source="$3"
    local options="$4"
    local parent
    for parent in $on_demand_points; do
        case $point/ in
            "$parent"/*) return 0 ;;
        esac
    done
    case "$type $source $point" in
        zfs\ *) return 1 ;;
        # systemd-homed mounts a home at each login.
        *' /dev/mapper/home-'*' /home/'*) return 0 ;;
        # pam_mount puts shares into the home.
        cifs\ *' /home/'* | smb3\ *' /home/'*) return 0 ;;
    esac
    is_mounted_by_desktop "$point" "$options"
}

# Succeed if this folder of a block device in /sys leads to a USB disk, also through encryption, LVM or RAID.
# The file `removable` would not do: it is 0 for USB hard disks, and some kernels set it for hot-swap bays.
is_usb_device() (
    cd -P "$1" 2>/dev/null || exit
    case $PWD in
        */usb[0-9]*/*) exit 0 ;;
    esac
    # This folder has the devices on which the device is built.
    set +f
    for lower_device in "$PWD"/slaves/*; do
        is_usb_device "$lower_device" && exit 0
    done
    exit 1
)

# is_on_usb DEVICE SOURCE
is_on_usb() {
    local device="$1"
    local source="$2"
    local real_source
    case "$device $source" in
        # btrfs has a device number of its own, so its disk is found by name. /dev/mapper has links to /dev/dm-N.
        0:*' /dev/'*)
            real_source=$(readlink -f "$source")
            is_usb_device "/sys/class/block/${real_source##*/}"
            ;;
        0:*) return 1 ;;
        *) is_usb_device "/sys/dev/block/$device" ;;
    esac
}

# print_mount DEVICE POINT TYPE SOURCE OPTIONS
# Print the line for one mount, and add it to $known_devices and $on_demand_points where it belongs there.
print_mount() {
    local device="$1"
    local point="$2"
    local type="$3"
    local source="$4"
    local options="$5"
    local kind=data
    local pool=-
    if [ "$type" = zfs ]; then
        pool=${source%%/*}
    fi
    if [ "$type" = autofs ] ||
        is_bind_mount "$device" "$type" ||
        is_mounted_on_demand "$point" "$type" "$source" "$options" ||
        is_on_usb "$device" "$source"; then
        kind=other
    else
        known_devices="$known_devices$device "
    fi
    printf '%s %s %s\n' "$kind" "$point" "$pool"

    # NFS mounts the further file systems of a server when someone enters them.
    if [ "$type" = autofs ] || is_network_type "$type"; then
        on_demand_points="$on_demand_points $point"
    fi
}

# Read the mount table, whose lines are `ID PARENT DEVICE ROOT POINT OPTIONS... - TYPE SOURCE SUPER_OPTIONS`.
print_mounts() {
    local device point details type source subvolume
    while read -r _ _ device _ point details; do
        # shellcheck disable=SC2086 # split it into words
        set -- ${details#* - }
        type=$1
        source=$2
        # The subvolumes of btrfs share a device number, but each holds data of its own.
        case $type,$3 in
            btrfs,*subvolid=*)
                subvolume=${3##*subvolid=}
                device=$device/${subvolume%%,*}
                ;;
        esac
        if [ "$point" = / ]; then
            known_devices="$known_devices$device "
        elif can_hold_data "$type" && ! is_managed_point "$point"; then
            print_mount "$device" "$point" "$type" "$source" "${details%% *}"
        fi
    done
    echo 'other / -'
}

set -f
# If gridtui runs on this very node as a systemd unit, GRIDTUI_MOUNTINFO names the table outside the unit's sandbox.
mount_table=$(cat "${GRIDTUI_MOUNTINFO:-/proc/self/mountinfo}" 2>/dev/null || cat /proc/self/mountinfo) || exit
if [ "$(timeout 5 systemctl is-system-running 2>/dev/null)" != stopping ]; then
    printf '%s\n' "$mount_table" | print_mounts
fi
