#!/bin/bash
# The command of a container for kernel.py: make disks from the container's files, hand over its address, and boot.
set -eu
address=$(ip -4 -o address show dev eth0 | awk '{ print $4 }')
number=${address##*.}
if [ ! -e /disks/a.img ]; then
    ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/ssh_host_ed25519_key
    # Without -R, the bind mount leaves out /proc, /dev, /disks and what Docker mounts into /etc.
    mount --bind / /mnt
    rm -f /mnt/.dockerenv /mnt/etc/systemd/system/ssh.service.wants/lab-host-keys.service
    cat /etc/hostname >/mnt/etc/hostname
    cat /etc/hosts >/mnt/etc/hosts
    echo "$RESOLVER" >/mnt/etc/resolv.conf
    gateway=$(ip -4 route show default | awk '{ print $3 }')
    printf '[Match]\nName=vec0\n[Network]\nAddress=%s\nGateway=%s\n' "$address" "$gateway" \
        >/mnt/etc/systemd/network/lab.network
    mkfs.ext4 -q -d /mnt /disks/root.img 4G
    umount /mnt
    truncate -s 256M /disks/b.img /disks/a.img
fi

ip address flush dev eth0
ip tuntap add tap0 mode tap
# With more segments, large frames are dropped and connections stall.
ip link set tap0 gso_max_segs 1
ip link add bridge0 type bridge
for link in eth0 tap0; do
    ip link set $link master bridge0 up
done
ip link set bridge0 up

# The guest's memory is a file that must be executable.
export TMPDIR=/tmp
# To reboot, the kernel executes its own name, but then cannot open the tap again.
# So give it a name that fails, and start it anew.
until (
    export LD_PRELOAD=/usr/lib/uml/amx.so # see kernel_amx.c
    exec -a /bin/false linux.uml mem=1200M ubd0=/disks/root.img ubd1=/disks/a.img ubd2=/disks/b.img \
        root=/dev/ubda rw quiet con=null con0=null,fd:1 ssl=null \
        vec0:transport=tap,ifname=tap0,mac="02:00:00:00:00:$(printf %02x "${number%/*}")"
); do
    sleep 2
done
