"""Real LVM thin pools, btrfs and zfs-fuse: healthy, broken and repaired. The node runs its own kernel."""

import shlex
from pathlib import Path

import pytest

from ..thresholds import disable_rules
from . import image, kernel
from .test_setups import WITH_PASSWORD

DEBIAN = (13,)
PACKAGES = ("btrfs-progs", "lvm2", "thin-provisioning-tools", "zfs-fuse")
NO_DAEMONS = "systemctl mask lvm2-monitor.service dm-event.socket zfs-fuse.service"
IMAGES = {13: image.Recipe("pools13", kernel.IMAGES[13], PACKAGES, NO_DAEMONS)}
ROLE_FILES = Path(__file__).parents[2] / "playbooks/roles/visibility/files"
SCRIPT = "/usr/libexec/gridtui-visibility"

SETUP = """
modprobe -a dm-thin-pool loop fuse
vgcreate -qq pve /dev/ubdb
vgcreate -qq my-vg /dev/ubdc
lvcreate -qq -L 40M -T pve/data -V 200M -n vm-100-disk-0 --errorwhenfull y
lvcreate -qq -L 40M -T my-vg/data
lvcreate -qq -L 8M -T my-vg/inactive
lvchange -an my-vg/inactive

mkdir /photos /subvolume /mail
truncate -s 200M /root/photos1 /root/photos2 /root/mail
losetup /dev/loop1 /root/photos1
losetup /dev/loop2 /root/photos2
mkfs.btrfs -q -L photos -d raid1 -m raid1 /dev/loop1 /dev/loop2
mount /dev/loop1 /photos
btrfs subvolume create /photos/subvolume
mount -o subvol=subvolume /dev/loop1 /subvolume
head -c 64K /dev/zero | tr '\\0' Q > /photos/file
sync
btrfs scrub start -B /photos
mkfs.btrfs -q -L mail /root/mail
mount /root/mail /mail

systemd-run -u zfs zfs-fuse --no-daemon --no-kstat-mount
until zpool list; do sleep 1; done
truncate -s 64M /root/tank
zpool create tank /root/tank
"""
# The data of /mail takes all space, and then leaves holes. Small files are stored in the metadata.
EXHAUST_METADATA = """
import contextlib, itertools, os
with contextlib.suppress(OSError):
    for count in itertools.count():
        with open(f"/mail/large{count}", "w") as file:
            os.posix_fallocate(file.fileno(), 0, 1 << 20)
for number in range(count):
    if number % 4:
        os.remove(f"/mail/large{number}")
os.sync()
allocation = "/sys/fs/btrfs/" + os.popen("findmnt -no uuid /mail").read().strip() + "/allocation/"
def read(name):
    return int(open(allocation + name).read())
for number in itertools.count():
    with open(f"/mail/small{number}", "w") as file:
        file.write(2000 * "x")
    if number % 100 == 0:
        os.sync()
        if read("metadata/bytes_used") + read("global_rsv_size") > 0.81 * read("metadata/total_bytes"):
            break
"""
CORRUPT_BOTH_COPIES = """
for number in (1, 2):
    with open(f"/dev/loop{number}", "r+b", buffering=0) as disk:
        disk.seek(open(f"/root/photos{number}", "rb").read().index(4096 * b"Q"))
        disk.write(b"x")
"""
BREAK = f"""
! dd if=/dev/zero of=/dev/pve/vm-100-disk-0 bs=1M count=50 oflag=direct
python3 -c {shlex.quote(CORRUPT_BOTH_COPIES)}
sync
! btrfs scrub start -B /photos
python3 -c {shlex.quote(EXHAUST_METADATA)}
zfs create -o reservation=$(($(zfs get -Hp -o value available tank) * 97 / 100)) tank/reserved
"""
REPAIR = """
lvextend -qq -L 100M pve/data
rm /photos/file
sync
btrfs scrub start -B /photos
btrfs device stats -z /photos
truncate -s 500M /root/mail
losetup --set-capacity $(findmnt -no source /mail)
btrfs filesystem resize max /mail
zfs set reservation=none tank/reserved
"""
LOSE_ZFS_DISK = """
truncate -s 64M /root/backup
zpool create backup /root/backup
umount /backup /tank/reserved /tank
systemctl stop zfs
rm /root/backup
systemd-run -u zfs2 zfs-fuse --no-daemon --no-kstat-mount
until zpool list; do sleep 1; done
"""
STOP_ZFS_FUSE = """
echo 'lab ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/zzz-all
umount -a -t fuse.zfs
systemctl stop zfs2
"""
LOSE_DISK = """
umount /photos /subvolume
losetup -d /dev/loop2
btrfs device scan --forget
mount -o degraded /dev/loop1 /photos
"""


def install_visibility():
    """Return commands that do what the playbook does. It is slow on this node, and test_blind_spots.py runs it."""
    script = "#!/bin/sh\n" + (ROLE_FILES / "reports.sh").read_text() + (ROLE_FILES / "main.sh").read_text()
    return f"""printf %s {shlex.quote(script)} > {SCRIPT}
    chmod 755 {SCRIPT}
    echo 'lab ALL=(root) NOPASSWD: {SCRIPT} ""' > /etc/sudoers.d/zz-visibility"""


@pytest.mark.timeout(1500)
def test_pools_from_healthy_to_repaired(kernel_lab, tmp_path):
    with kernel.open_program(kernel_lab, tmp_path) as program:
        program.settings(kernel.SLOW + "[posture]\ncheck = false\n" + disable_rules(keep="disk"))

        def check_after(script):
            """Return the node's entry of `check` with the blind spots of pools, and each problem's text by its key."""
            kernel_lab.run("node1", ["sh", "-ec", script], timeout=500)
            (node,) = program.run("check", "--json", "--max-runtime", "300", timeout=400).json["nodes"]
            node["blind_spots"] = [spot for spot in node["blind_spots"] if spot["rule"].startswith("pool")]
            return node, {f"{reason['rule']}:{reason['object']}": reason["text"] for reason in node["reasons"]}

        node, problems = check_after(SETUP + WITH_PASSWORD)
        assert problems == {}
        assert {pool["name"] for pool in node["pools"]} == {"pve/data", "my-vg/data", "tank", "photos", "mail"}
        assert {spot["text"] for spot in node["blind_spots"]} == {
            "thin pool pve/data is not watched: dmsetup needs root",
            "thin pool my-vg/data is not watched: dmsetup needs root",
            "ZFS pool tank is not watched: zpool needs root",
            "scrubs of btrfs photos are not watched: only root may read the record",
        }

        node, problems = check_after(install_visibility())
        assert (problems, node["blind_spots"]) == ({}, [])
        pools = {pool["name"]: pool for pool in node["pools"]}
        by_lvs = kernel_lab.run("node1", ["lvs", "--noheadings", "-o", "metadata_percent", "pve/data"]).stdout
        assert pools["pve/data"]["metadata_percent"] == pytest.approx(float(by_lvs), abs=0.01)

        node, problems = check_after(BREAK)
        assert problems.keys() == {
            "pool:pve/data",
            "pool.state:pve/data",
            "pool:tank",
            "pool.state:photos",
            "fs.errors:photos",
            "pool.meta:mail",
        }
        assert "2 uncorrectable errors" in problems["pool.state:photos"]

        node, problems = check_after(REPAIR)
        assert problems == {}

        node, problems = check_after(LOSE_ZFS_DISK)
        assert problems["pool.state:backup"].startswith("ZFS pool backup is faulted")

        node, problems = check_after(f"{LOSE_DISK}rm {SCRIPT}")
        assert problems["raid.state:photos"] == "btrfs photos is degraded: a disk is missing"
        assert problems["pool.state:pve/data"] == "cannot read thin pool pve/data: dmsetup needs root"

        node, problems = check_after(STOP_ZFS_FUSE)
        assert problems["pool.state:tank"] == "cannot read ZFS pool tank: zfs-fuse does not run"
