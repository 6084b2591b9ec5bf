"""File systems that a boot has lost. Mount tables follow proc_pid_mountinfo(5); the lab has real boots."""

import json
import random
import subprocess
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from gridtui.fleet.check_report import build_report
from gridtui.fleet.check_state import CheckState
from gridtui.model import Node, PingMethod, Reach, RoundTrips, Sample
from gridtui.monitor import Examination, data_mounts, health
from gridtui.monitor.commands import NodeCommands
from gridtui.monitor.mutes import MuteStore
from gridtui.monitor.probes import faults, pools, queries
from gridtui.monitor.probes.devices import Devices
from gridtui.monitor.probes.sampler import SampleMetrics, SampleParts
from gridtui.settings import Settings
from tests.programs import need

USB_DISK = "devices/pci0000:00/0000:00:14.0/usb2/2-1/2-1:1.0/host6/target6:0:0/6:0:0:0/block/sdc/sdc1"
SATA_DISK = "devices/pci0000:00/0000:00:17.0/ata2/host1/target1:0:0/1:0:0:0/block/sdb/sdb1"


def make_sysfs(root):
    """Make the devices 8:17 (SATA), 8:33 (USB), and 253:0 and 253:1, which are built on these two."""
    devices = {"8:17": SATA_DISK, "8:33": USB_DISK, "253:0": "virtual/block/dm-0", "253:1": "virtual/block/dm-1"}
    for number, path in devices.items():
        (root / path / "slaves").mkdir(parents=True)
        for link in (root / "dev/block" / number, root / "class/block" / Path(path).name):
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(root / path)
    (root / devices["253:0"] / "slaves/sdb1").symlink_to(root / SATA_DISK)
    (root / devices["253:1"] / "slaves/sdc1").symlink_to(root / USB_DISK)


def build_table(*mounts):
    """Turn entries `DEVICE POINT TYPE SOURCE [OPTION...]` into a mount table."""
    lines = []
    for device, point, kind, source, *options in map(str.split, ("8:1 / ext4 /dev/sda1", *mounts)):
        flags = "rw,nosuid,nodev,relatime" if "/ann/" in point else "rw,relatime"  # udisks adds these two
        lines.append(f"30 1 {device} / {point} {flags} shared:1 - {kind} {source} {','.join(['rw', *options])}")
    return "\n".join(lines)


def list_mounts(tmp_path, table, program="sh", system_state="running"):
    """Return what the script says about this mount table."""
    (tmp_path / "mountinfo").write_text(table)
    script = Path(data_mounts.__file__).with_suffix(".sh").read_text()
    script = script.replace("/sys/dev", f"{tmp_path}/dev").replace("/sys/class", f"{tmp_path}/class")
    fakes = f'timeout() {{ shift; "$@"; }}; systemctl() {{ echo {system_state}; }}'
    script = f"{fakes}; GRIDTUI_MOUNTINFO={tmp_path}/mountinfo\n{script}"
    return data_mounts.parse_data_mounts(subprocess.check_output([*program.split(), "-c", script]))


DATA = {
    "8:17 /data ext4 /dev/sdb1": "/data",
    "8:18 /media/my\\040disk xfs /dev/sdb2": "/media/my disk",
    "8:19 /media/disks/one ext4 /dev/sdb3": "/media/disks/one",
    "253:0 /var/lib/docker ext4 /dev/mapper/vg-docker": "/var/lib/docker",
    "0:40 /pool btrfs /dev/sdb1 subvolid=5 subvol=/": "/pool",
    "0:40 /srv/pictures btrfs /dev/sdb1 subvolid=256 subvol=/pictures": "/srv/pictures",
    "0:41 /media/tank/photos zfs tank/photos": "/media/tank/photos",
    "0:42 /mnt/pve/nas nfs4 nas:/export": "/mnt/pve/nas",
    "0:42 /mnt/other nfs4 nas:/export/other": "/mnt/other",
}
PASSING = [
    "8:1 /srv/bound ext4 /dev/sda1",
    "8:17 /export/data ext4 /dev/sdb1",
    "8:33 /mnt/stick vfat /dev/sdc1",
    "253:1 /mnt/encrypted-stick ext4 /dev/mapper/stick",
    "0:40 /export/pictures btrfs /dev/sdb1 subvolid=256 subvol=/pictures",
    "0:50 /mnt/btrfs-stick btrfs /dev/sdc1 subvolid=5 subvol=/",
    "8:49 /media/ann/Windows ntfs3 /dev/sdd1",
    "8:48 /media/root/Backup ext4 /dev/sdd",
    "8:50 /run/media/ann/Games ext4 /dev/sdd2",
    "0:51 /auto autofs systemd-1",
    "8:51 /auto ext4 /dev/sdd3",
    "0:52 /home autofs auto.home",
    "0:53 /home/ann nfs4 nas:/home/ann",
    "0:54 /mnt/pve/nas/child nfs4 nas:/export/child",
    "0:55 /var/lib/docker/zfs/graph/0a1b zfs rpool/0a1b",
    "0:56 /srv/engine/volumes/db/_data nfs4 nas:/db",
    "0:57 /tank/.zfs/snapshot/daily zfs tank@daily",
    "0:58 /scratch tmpfs tmpfs",
    "0:59 /mnt/remote fuse.sshfs ann@server:",
    "7:0 /mnt/iso iso9660 /dev/loop0",
    "8:2 /boot/efi vfat /dev/sda2",
]


@pytest.mark.parametrize("shell", ["dash", "bash", "busybox sh"])
def test_only_lasting_file_systems_are_data(tmp_path, shell):
    need(shell.split()[0])
    make_sysfs(tmp_path)
    mounts = list_mounts(tmp_path, build_table(*DATA, *PASSING), program=shell)
    assert set(mounts.data) == set(DATA.values())
    assert mounts.data["/media/tank/photos"] == "tank"
    assert mounts.has("/auto")


def test_a_shutdown_is_no_deliberate_unmount(tmp_path):
    assert list_mounts(tmp_path, build_table(), system_state="stopping") is None


@pytest.mark.parametrize("output", [b"", b"data /data -\n", b"data /data\nother / -\n"])
def test_an_incomplete_list_is_no_list(output):
    assert data_mounts.parse_data_mounts(output) is None


def test_a_node_without_data_mounts_needs_no_query():
    local_mounts = b"8:2 ext4 rw /\n8:1 vfat rw /boot/efi\n0:30 tmpfs rw /tmp\n"
    assert queries.parse(b"", b"", b"/run/user/1000/gvfs\n/var/lib/lxcfs\n99", local_mounts).points == ()


@pytest.mark.needs("systemd-escape")
@pytest.mark.parametrize("point", ["/data", "/srv/my-data", "/mnt/my disk", "/.hidden/a.b", "/mnt/größe", "/a:b_c\\d"])
def test_units_are_named_as_by_systemd(point):
    expected = subprocess.check_output(["systemd-escape", "--path", "--suffix=mount", point], text=True)
    assert data_mounts.name_mount_unit(point) == expected.strip()


NODE = Node("n1", "n1")


class Checks:
    """Checks of one node, each by a new process."""

    def __init__(self):
        self.rules = health.rules_by_node([NODE], Settings())["n1"]
        self.stored = None
        self.now = time.time()
        self.boot = 1
        self.sessions = 0
        self.journal = []
        """The units that the journal knows as unmounted on purpose."""

    async def run(self, *lines, missing_from_fstab=""):
        """Return the problems of `mounts.state`. Each line is `POINT POOL`, or a line of the probe `pools`."""
        mounts = [line for line in lines if line.startswith("/")]

        async def answer(_, input=b"", **options):
            self.sessions += 1
            if b"print_mounts" in input:
                reply = [*(f"data {line}" for line in mounts), "other / -"]
            elif b"select_unmounted" in input:
                reply = self.journal
            else:
                reply = [f"missing {missing_from_fstab} nofail"]
            return SimpleNamespace(truncated=False, stdout="\n".join(["@gridtui", *reply, ""]).encode())

        points = " ".join(line.split()[0] for line in mounts if not line.startswith("/subvolume")) + f"\n{len(mounts)}"
        slow = {
            "faults": faults.parse(b"8:1 ext4 rw /", b""),
            "pools": pools.parse("\n".join(line for line in lines if line not in mounts).encode()),
            "queries": queries.parse(b"mounts" if missing_from_fstab else b"", b"", points.encode()),
            "taken": {"queries": self.now},
        }
        parts = SampleParts(b"", None, 0, Devices(), slow)
        sample = Sample("n1", self.now, f"boot {self.boot:04}", parts, SampleMetrics({"uptime": 1.0}, parts))
        self.sample = sample
        commands = NodeCommands(self.stored)
        commands.extend(sample, self.rules)
        for command in commands.take_due(sample, self.rules, direct=True):
            await commands.run(command, SimpleNamespace(run=answer), sample, False)
        commands.extend(sample, self.rules)
        self.stored = json.loads(json.dumps(commands.to_json()))
        return {name: reading.text for name, reading in parts["readings"]["mounts.state"].items()}


class JudgedChecks(Checks):
    """Checks with verdicts and acknowledgements."""

    def __init__(self):
        super().__init__()
        self.state = CheckState(None)
        self.mutes = MuteStore({"n1": NODE})

    async def list_alerts(self, *lines, **options):
        """Return the objects of the problems that are present and not acknowledged."""
        self.now = time.time()
        await self.run(*lines, **options)
        trips = RoundTrips(PingMethod.ICMP)
        exam = Examination(NODE, Reach(self.now), trips, self.sample, counters={"commands": self.stored})
        rules = {"n1": replace(self.rules, flapping=False)}
        report = build_report(self.now, {"n1": exam}, rules, {"n1": None}, self.state, self.mutes, damp=False)
        self.mutes.end(self.state.ended)
        self.state.ended = {}
        self.stored = self.state.counters["n1"]["commands"]
        self.verdict = verdict = report.nodes[0].verdict
        if verdict.mute:
            return set()
        return {reason.object for reason in verdict.reasons if reason.key not in verdict.acknowledged}

    async def acknowledge(self, *lines, **options):
        """Like `gridtui ack`, this makes a check of its own, and stores nothing of it."""
        trial = JudgedChecks()
        trial.boot = self.boot
        trial.stored = self.stored
        trial.state.states = dict(self.state.states)
        await trial.list_alerts(*lines, **options)
        self.mutes.add(self.mutes.build_acknowledgements([NODE], {"n1": trial.verdict}, ""))


POOL = "zfs tank", "/tank tank", "/srv/photos tank"


async def test_a_pool_is_one_loss_with_its_file_systems():
    checks = Checks()
    await checks.run(*POOL, "/data -", "/data/inner -")
    checks.boot += 1
    problems = await checks.run()
    assert set(problems) == {"tank", "/data"}
    assert problems["tank"].startswith("ZFS pool tank was imported before the boot, and is missing now")
    assert set(await checks.run("zfs tank", "/tank tank", "/data -")) == {"/srv/photos", "/data/inner"}


async def test_a_thin_pool_that_is_not_activated_is_lost():
    checks = Checks()
    await checks.run("thin pve-data-tpool")
    checks.boot += 1
    assert (await checks.run())["pve/data"].startswith("thin pool pve/data was active before the boot")


async def test_a_further_subvolume_is_noticed():
    checks = Checks()
    btrfs = "btrfs 0a-1b label media"
    await checks.run(btrfs)
    await checks.run(btrfs, "/subvolume -")
    checks.boot += 1
    assert list(await checks.run(btrfs)) == ["/subvolume"]


async def test_unchanged_mounts_are_listed_only_once():
    checks = Checks()
    for _ in range(3):
        await checks.run("/data -")
    assert checks.sessions == 1


async def test_accepting_a_pool_accepts_its_file_systems():
    checks = Checks()
    await checks.run(*POOL, "/data -")
    checks.boot += 1
    await checks.run()
    commands = NodeCommands(checks.stored)
    commands.forget_removed({"mounts.state:tank"})
    checks.stored = commands.to_json()
    assert set(await checks.run()) == {"/data"}


@pytest.mark.parametrize(("units", "lost"), [(["tank.mount", "srv-photos.mount"], []), (["tank.mount"], ["tank"])])
async def test_the_journal_shows_an_export_between_two_checks(units, lost):
    checks = Checks()
    await checks.run(*POOL)
    checks.boot += 1
    checks.journal = units
    assert list(await checks.run()) == lost


async def test_removing_a_missing_entry_from_fstab_ends_its_problem():
    checks = Checks()
    await checks.run("/data -")
    checks.boot += 1
    assert await checks.run(missing_from_fstab="/data") == {"/data": "/data is in /etc/fstab, but not mounted"}
    assert await checks.run() == {}


async def test_an_acknowledged_entry_of_fstab_alerts_again_only_after_it_was_back():
    checks = JudgedChecks()
    assert await checks.list_alerts(missing_from_fstab="/data") == {"/data"}
    await checks.acknowledge(missing_from_fstab="/data")
    checks.boot += 1
    assert await checks.list_alerts(missing_from_fstab="/data") == set()
    assert await checks.list_alerts("/data -") == set()
    checks.boot += 1
    assert await checks.list_alerts(missing_from_fstab="/data") == {"/data"}
    await checks.acknowledge(missing_from_fstab="/data")
    checks.boot += 1
    assert await checks.list_alerts(missing_from_fstab="/data") == set()


@pytest.mark.parametrize("seed", range(5))
async def test_random_days_follow_a_model(seed):
    """A file system is lost from a boot without it, until it is mounted or accepted. Each step ends with a check."""
    choices = random.Random(seed)
    checks = JudgedChecks()
    mounted = set()
    lost = set()
    await checks.list_alerts()
    for _ in range(80):
        if choices.random() < 0.2:
            await checks.acknowledge(*(f"{name} -" for name in mounted))
            lost.clear()
        point = choices.choice(["/a", "/b", "/c"])
        match choices.choice(["mount", "mount", "mount", "unmount", "boot", "boot"]):
            case "mount":
                mounted.add(point)
                lost.discard(point)
            case "unmount":
                mounted.discard(point)
            case "boot":
                checks.boot += 1
                lost |= mounted - {point}
                mounted &= {point}
        lines = [f"{name} -" for name in mounted]
        if choices.random() < 0.2:
            await checks.acknowledge(*lines)
            lost.clear()
        assert await checks.list_alerts(*lines) == lost
