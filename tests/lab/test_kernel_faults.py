"""Each fault of a disk or of memory is announced once, with its object, and resolved once.

The node runs its own kernel.
"""

import pytest

from . import faults, image, kernel

DEBIAN = (13,)
IMAGES = {13: image.Recipe("faults13", kernel.IMAGES[13], ("btrfs-progs", "mdadm"), "systemctl mask mdmonitor.service")}
SETUP = """
modprobe -a raid1 loop fuse btrfs
mkdir /data /spare /share /pool /usb
mdadm --create --run --assume-clean /dev/md0 --level=1 --raid-devices=2 /dev/ubdb /dev/ubdc
truncate -s 32M /root/spare /root/usb; truncate -s 200M /root/pool
mkfs.ext4 -q /dev/md0; mkfs.ext4 -q /root/spare; mkfs.ext4 -q /root/usb; mkfs.btrfs -q -L pool /root/pool
printf '/dev/md0\t/data/ ext4 defaults 0 0\n/root/spare /spare ext4 loop,nofail\n/dev/sr0 /cd auto noauto 0 0' \
>> /etc/fstab
mount -a; mount /root/pool /pool; mount /root/usb /usb
head -c 1M /dev/zero | tr '\\0' Q > /pool/file; sync
echo check > /sys/block/md0/md/sync_action
loginctl enable-linger lab
"""
BREAK = """
echo idle > /sys/block/md0/md/sync_action
mdadm /dev/md0 --fail /dev/ubdc --remove /dev/ubdc
echo test > /sys/fs/ext4/md0/trigger_fs_error
umount /spare
mount -o remount,ro /usb
systemd-run -u server sh -c 'exec 3<>/dev/fuse; \
mount -i -t fuse.sshfs -o fd=3,rootmode=40000,user_id=0,group_id=0,allow_other,subtype=sshfs x /share; sleep 999'
for at in $(grep -abo "$(printf %4096s | tr ' ' Q)" /root/pool | cut -d: -f1); do
    printf x | dd of=$(findmnt -no source /pool) bs=1 seek=$at conv=notrunc status=none; break
done
sync; echo 3 > /proc/sys/vm/drop_caches; ! cat /pool/file > /dev/null
"""
REPAIR = """
systemctl stop server; umount -l /share
mount /spare; mount -o remount,rw /usb; btrfs device stats -z /pool
umount /data; e2fsck -fy /dev/md0 || :; mount /data
mdadm /dev/md0 --re-add /dev/ubdc || mdadm /dev/md0 --add /dev/ubdc; mdadm --wait /dev/md0 || :
"""


@pytest.mark.timeout(400)
def test_faults_of_disks_and_memory(kernel_lab, tmp_path):
    def run(script):
        return lambda: kernel_lab.run("node1", ["sh", "-ec", script], timeout=300)

    run(SETUP)()
    with kernel.open_program(kernel_lab, tmp_path) as program, faults.watch(program, kernel.SLOW) as pager:
        program.run("job", "submit", "--wait", "--memory", "100M", "--", kernel.GREEDY, timeout=400)
        assert program.run("job", "show", "1", "--json").json["attempts"][0]["cause"] == "memory"
        pager.expect_cycle(
            run(BREAK),
            run(REPAIR),
            "CRITICAL node1: RAID /dev/md0 is degraded",
            "WARNING node1: /data has 1 file system error",
            "WARNING node1: btrfs pool has",
            "WARNING node1: /spare is in /etc/fstab, but not mounted",
            "CRITICAL node1: /usb has turned read-only",
            "CRITICAL node1: /share hangs",
        )
        run("! systemd-run --wait --collect -p MemoryMax=30M -p MemorySwapMax=0 tail /dev/zero")()
        pager.expect("WARNING node1: out of memory: the kernel killed 1 process$")
        assert "oom.kills" in program.run("alerts", timeout=200).stdout
        assert program.run("ack", "node1", timeout=200).status == 0
