"""Storage pools, from the node's output to the alerts. The files in pools/ are real output: see README.md there."""

from pathlib import Path

import pytest

from gridtui.cli.formats import document
from gridtui.fleet.check_state import CheckState
from gridtui.model import Node, State, Unsupported
from gridtui.monitor.health import CheckReport, NodeReport, mutes
from gridtui.monitor.history import measure_objects
from gridtui.monitor.notify import alerts
from gridtui.monitor.probes import faults, filesystems, pools
from gridtui.servers.exporter.families import build_families

from .test_blind_spots import Checks

CAPTURES = Path(__file__).with_name("pools")
UUID = "69644ca6-7b9c-47c4-9c3e-2b8b2bae9d63"
# dmsetup 1.02.205 on Linux 6.12.
EMPTY = "my--vg-data: 0 81920 thin-pool 0 111/1024 0/640 - rw no_discard_passdown queue_if_no_space - 256 \n"
THIN = "pve-data-tpool: 0 81920 thin-pool 1 119/1024 624/640 - rw no_discard_passdown queue_if_no_space - 256 \n"
ROOMY = THIN.replace("624/", "64/")
NO_SPACE = THIN.replace("624/640 - rw", "640/640 - out_of_data_space")
# From OpenZFS's issue tracker.
RESILVERING = "  scan: resilver in progress since Tue Feb 20 23:53:35 2024"  # 15932
SCRUBBED = "  scan: scrub repaired 34K in 3h40m with 0 errors on Sat Apr  6 00:51:24 2013"  # 1391
FAILED_RESILVER = "  scan: resilvered 9.56T in 57h5m with 1 errors on Wed Feb  7 21:00:50 2018"  # 7144
CHECKSUMS = "\t    ata-ST4000VN000-1H4168_S301EJ9F           ONLINE       0     0     3"  # 6817
TOO_MANY = "            /root/test/files/file1   DEGRADED     0     0 1.88K  too many errors"  # 12090


def read(name):
    return (CAPTURES / name).read_text()


def reply(key, output, status=0):
    return f"@run {key}\n{output}\n@status {status}\n"


def zfs(capture="fuse-healthy", used=10, available=90, refquota=0):
    space = f"used\t{used}\navailable\t{available}\nreferenced\t1\nrefquota\t{refquota}\n"
    return reply("status tank", read(f"zpool-{capture}.txt")) + reply("space tank", space)


class PoolChecks(Checks):
    """Checks of a node whose probe `pools` prints `listed`."""

    def __init__(self, listed, thresholds=None, **parts):
        # The rule `mounts.state` would add a query of its own, for the pools that a boot has lost.
        super().__init__(thresholds={"mounts.state": "off", **(thresholds or {})})
        self.parts = {"pools": pools.parse(listed.encode()), **parts}

    async def find(self, output):
        """Return the state of each problem by its key, after a check in which the query prints `output`."""
        self.spots, _ = await self.run(output, **self.parts)
        self.texts = {reason.key: reason.text for reason in self.state.verdict.reasons}
        return {reason.key: reason.state.name for reason in self.state.verdict.reasons}


@pytest.mark.parametrize(
    ("output", "names"),
    [
        ("", []),
        ("zfs tank\nzfs my pool\nzfs $import\nzfs tank", ["tank", "my pool"]),
        ("thin pve-data\nthin my--vg-data\nthin vg-a---b", ["pve/data", "my-vg/data"]),
        ("btrfs a label \nbtrfs b label my disk", ["a", "my disk"]),
        ("btrfs a label same\nbtrfs b label same\nzfs tank\nbtrfs c label tank", ["tank", "a", "b", "c"]),
    ],
)
def test_names(output, names):
    assert [pool.name for pool in pools.parse(output.encode()).pools] == names


def test_an_unknown_line_is_not_dropped():
    assert isinstance(pools.parse(b"zfs tank\nnonsense"), Unsupported)


def test_btrfs_with_the_same_label_do_not_hide_each_other():
    files = "".join(
        f"/sys/fs/btrfs/{uuid}/label:data\n/sys/fs/btrfs/{uuid}/devinfo/1/missing:{missing}\n"
        for uuid, missing in (("a", 1), ("b", 0))
    )
    states = faults.parse(b"", files.encode())["raid.state"]
    assert {name: reading.value for name, reading in states.items()} == {"a": 2, "b": 0}


async def test_a_node_without_pools_is_not_queried():
    checks = PoolChecks("")
    assert (await checks.find(""), checks.spots, checks.calls) == ({}, [], [])
    assert not any(name.startswith("pool") for name in checks.sample.metrics)


@pytest.mark.parametrize(
    ("line", "problems"),
    [
        (ROOMY, {}),
        (THIN, {"pool:pve/data": "thin pool pve/data is 97.5 % full"}),
        (ROOMY.replace("119/", "870/"), {"pool.meta:pve/data": "85 % of its room for metadata"}),
        (NO_SPACE, {"pool:pve/data": "100 % full", "pool.state:pve/data": "is out of space"}),
        ("pve-data-tpool: 0 81920 thin-pool Fail\n", {"pool.state:pve/data": "has failed"}),
        # These two follow the kernel's thin-provisioning.rst.
        (ROOMY.replace(" rw ", " ro "), {"pool.state:pve/data": "is read-only"}),
        (ROOMY.replace(" - 256", " needs_check 256"), {"pool.state:pve/data": "has damaged metadata"}),
    ],
)
async def test_thin_pools(line, problems):
    checks = PoolChecks("thin pve-data\nthin my--vg-data")
    assert (await checks.find(reply("thin", EMPTY + line))).keys() == problems.keys()
    assert all(text in checks.texts[key] for key, text in problems.items())
    assert checks.spots == []
    assert checks.calls[0].endswith("run_query pools thin")
    assert await checks.find(reply("thin", EMPTY + ROOMY)) == {}


@pytest.mark.parametrize(
    ("capture", "problems", "text"),
    [
        ("fuse-healthy", {}, ""),
        ("fuse-data-errors", {"pool.state:tank": "CRITICAL"}, "has 1 permanent error;"),
    ],
)
async def test_zfs_health(capture, problems, text):
    checks = PoolChecks("zfs tank")
    assert (await checks.find(zfs(capture)), checks.spots) == (problems, [])
    (pool,) = checks.sample.parts["pool_details"]
    assert text in " ".join([*checks.texts.values(), pool.condition])


# Each case puts lines from a report in OpenZFS's issue tracker, whose number it names, into an otherwise healthy pool.
@pytest.mark.parametrize(
    ("state", "line", "problems", "text"),
    [
        ("ONLINE", "status: Some supported features are not enabled on the pool. The pool can", {}, ""),  # 6038
        ("ONLINE", "  scan: scrub in progress since Wed Apr 19 01:33:18 2017", {}, "scrub in progress"),  # 6038
        ("ONLINE", "  scan: scrub canceled on Sun Jun 12 04:29:37 2016", {}, "scrub canceled"),  # 4512
        ("ONLINE", RESILVERING, {}, "resilver in progress"),
        ("ONLINE", SCRUBBED, {}, "scrubbed Apr 6, 2013"),
        ("ONLINE", "\t  draid2-0-0                 AVAIL", {}, ""),  # 12090
        ("ONLINE", FAILED_RESILVER, {"pool.state": "WARNING"}, "has 1 error in its last resilver"),
        ("ONLINE", CHECKSUMS, {"pool.state": "WARNING"}, "has 3 checksum errors on ata-ST4000VN000-1H4168_S301EJ9F"),
        ("ONLINE", TOO_MANY.replace("DEGRADED", "ONLINE"), {"pool.state": "WARNING"}, "1.88K checksum errors"),
        ("ONLINE", "\t  ata-SAMSUNG_HD103SJ  UNAVAIL", {"pool.state": "WARNING"}, "HD103SJ is unavail"),  # 3877
        ("DEGRADED", TOO_MANY, {"raid.state": "CRITICAL"}, "ZFS pool tank is degraded"),
        ("DEGRADED", RESILVERING, {"raid.state": "WARNING"}, "is degraded, and is being rebuilt"),
        ("UNAVAIL", TOO_MANY, {"raid.state": "CRITICAL"}, "ZFS pool tank is unavail"),
    ],
)
async def test_lines_of_openzfs(state, line, problems, text):
    output = zfs().replace("state: ONLINE", f"state: {state}")
    is_device = line.lstrip() != line and not line.startswith("  scan:")
    if is_device:
        output = output.replace("\n\nerrors:", f"\n{line}\n\nerrors:")
    else:
        output = output.replace(" scrub: none requested", line)
    checks = PoolChecks("zfs tank", faults=faults.parse(b"", f"/proc/spl/kstat/zfs/tank/state:{state}".encode()))
    assert await checks.find(output) == {f"{rule}:tank": severity for rule, severity in problems.items()}
    (pool,) = checks.sample.parts["pool_details"]
    assert text in " ".join([*checks.texts.values(), pool.condition])
    assert checks.spots == []


async def test_a_refquota_of_the_root_dataset_does_not_make_the_pool_look_full():
    checks = PoolChecks("zfs tank")
    assert await checks.find(zfs(used=1000, available=9, refquota=10) + reply("raw tank", "1000\t3000")) == {}
    assert measure_objects(checks.sample.parts) == {"pool:tank": 25}


def build_system(mount, device, used, free, kind="zfs"):
    return filesystems.FileSystem(mount, kind, device, False, used + free, used, free, 100, 100 * free // (used + free))


@pytest.mark.parametrize(
    ("available", "thresholds", "problems"),
    [
        (30, {}, {"pool:tank", "disk:/quota", "disk.inodes:/quota"}),
        (30, {"disk:/tank/a": "50/60", "disk.inodes": "off"}, {"pool:tank", "disk:/quota", "disk:/tank/a"}),
        (30, {"pool:tank": "off", "disk.inodes": "off"}, {"disk:/quota", "disk:/tank/a", "disk:/tank/b"}),
    ],
)
async def test_a_full_zfs_pool_speaks_for_its_datasets(available, thresholds, problems):
    systems = (
        build_system("/tank/a", "0:41", 480, available),
        build_system("/tank/b", "0:42", 480, available),
        build_system("/quota", "0:43", 10, 0),
    )
    listed = "zfs tank\nmounted 0:41 tank\nmounted 0:42 tank\nmounted 0:43 tank"
    checks = PoolChecks(listed, thresholds, filesystems=systems)
    assert (await checks.find(zfs(used=970, available=available))).keys() == problems


@pytest.mark.parametrize(
    ("output", "why", "is_problem_at_once"),
    [
        ("@refused zpool\n@denied zpool", "zpool needs root", False),
        (None, "the query failed", False),
        (reply("status tank", "", status=127), "zpool is not installed", False),
        (reply("status tank", "something new"), "cannot parse the output of `zpool status tank`", False),
        (reply("status tank", "", status=124), "`zpool status tank` hangs", True),
        ("@run status tank\n", "`zpool status tank` hangs", True),
    ],
)
async def test_a_pool_that_cannot_be_read(output, why, is_problem_at_once):
    checks = PoolChecks("zfs tank")
    assert bool(await checks.find(output)) == is_problem_at_once
    assert checks.spots == [f"ZFS pool tank is not watched: {why}"]
    assert "pool" not in checks.sample.metrics

    assert await checks.find(zfs()) == {}
    for _ in range(2):
        assert await checks.find(output) == {"pool.state:tank": "WARNING"}
        assert checks.texts["pool.state:tank"] == f"cannot read ZFS pool tank: {why}"

    await checks.find(zfs("fuse-data-errors"))
    for _ in range(2):
        assert await checks.find(output) == {"pool.state:tank": "CRITICAL"}


async def test_the_pools_of_a_stopped_zfs_fuse_are_a_problem():
    error = "connect: No such file or directory\nPlease make sure that the zfs-fuse daemon is running."  # of 0.7.0
    stopped = reply("list", error, status=1)
    checks = PoolChecks("fuse")
    assert await checks.find(stopped) == {}
    assert checks.spots == ["pools of zfs-fuse are not watched: zfs-fuse does not run"]

    assert await checks.find(reply("list", "tank\tONLINE")) == {}
    assert checks.spots[0].startswith("the space and the errors of ZFS pool tank are not watched")
    for _ in range(3):
        assert await checks.find(stopped) == {"pool.state:tank": "WARNING"}
    assert checks.texts["pool.state:tank"] == "cannot read ZFS pool tank: zfs-fuse does not run"
    assert await checks.find(reply("list", "tank\tONLINE")) == {}


async def test_no_line_of_zfs_fuse_is_dropped():
    checks = PoolChecks("fuse")
    assert (await checks.find(reply("list", "no pools available")), checks.spots) == ({}, [])
    await checks.find(reply("list", "tank\tONLINE\nbackup  FAULTED"))
    assert checks.spots == ["pools of zfs-fuse are not watched: cannot parse the output of `zpool list`"]


async def test_an_acknowledgement_covers_no_further_loss_of_data():
    checks = PoolChecks("zfs tank")
    await checks.find(zfs("fuse-data-errors"))
    given = mutes.create_acknowledgement(Node("n1", "n1"), checks.state.verdict, checks.time, "ann", "")
    stored = mutes.from_json(mutes.to_json([given]))
    await checks.find(zfs("fuse-data-errors"))
    assert mutes.apply_mutes(checks.state.verdict, stored, checks.time).mute
    await checks.find(zfs("fuse-data-errors").replace("1 data errors", "6 data errors"))
    assert not mutes.apply_mutes(checks.state.verdict, stored, checks.time).mute


def break_disks(first, second, state="ONLINE"):
    """Return the reply for a pool whose two disks have these columns."""
    output = zfs().replace("state: ONLINE", f"state: {state}")
    return output.replace("\n\nerrors:", f"\n\t    sdy  {first}\n\t    sdz  {second}\n\nerrors:")


async def test_each_disk_with_errors_is_named():
    checks = PoolChecks("zfs tank")
    await checks.find(break_disks("ONLINE 0 0 3", "ONLINE 1 0 0"))
    assert "has 3 checksum errors on sdy and 1 read error on sdz;" in checks.texts["pool.state:tank"]


@pytest.mark.parametrize(
    ("before", "after", "is_news"),
    [
        (break_disks("ONLINE 0 0 3", "ONLINE 0 0 0"), break_disks("ONLINE 0 0 9", "ONLINE 0 0 0"), False),
        (break_disks("ONLINE 0 0 3", "ONLINE 0 0 0"), break_disks("ONLINE 0 0 3", "ONLINE 1 0 0"), True),
        (break_disks("ONLINE 0 0 3", "ONLINE 1 0 0"), break_disks("ONLINE 0 0 3", "ONLINE 0 0 0"), False),
        (break_disks("OFFLINE", "ONLINE", "DEGRADED"), break_disks("OFFLINE", "UNAVAIL", "DEGRADED"), True),
        (break_disks("OFFLINE", "UNAVAIL", "DEGRADED"), break_disks("OFFLINE", "ONLINE", "DEGRADED"), False),
    ],
    ids=["more errors", "errors on another disk", "one is cleared", "a second failure", "one is back"],
)
async def test_another_disk_alerts_again(before, after, is_news):
    """Through the acknowledgement, `check --changed` and the notifications."""
    checks = PoolChecks("zfs tank")
    stored = CheckState(None)
    tracked = {}

    def announce(acknowledgements):
        verdict = mutes.apply_mutes(checks.state.verdict, acknowledgements, checks.time)
        alerts.track(tracked, alerts.find_problems({"n1": verdict}, [], "", lambda _: True), checks.time)
        unsent = alerts.list_unsent_changes(tracked)
        for problem in unsent:
            problem.pending = False
            problem.announced = checks.time
        is_printed, _ = stored.announce(verdict)
        stored._read_announcements(stored.to_json())
        return is_printed, bool(unsent)

    await checks.find(before)
    assert announce([]) == (True, True)
    given = mutes.create_acknowledgement(Node("n1", "n1"), checks.state.verdict, checks.time, "ann", "")
    assert announce([given]) == (False, False)
    await checks.find(after)
    assert announce([given]) == (is_news, is_news)
    assert announce([given]) == (False, False)


@pytest.mark.parametrize(
    ("rule", "line"),
    [
        ("raid.state", "/sys/block/md0/md/array_state:clean\n/sys/block/md0/md/degraded:{count}"),
        ("raid.state", "/sys/fs/btrfs/a/devinfo/{count}/missing:1"),
        ("fs.errors", "/sys/fs/btrfs/a/devinfo/{count}/error_stats:read_errs 4"),
    ],
)
def test_a_second_disk_of_an_array_is_new_damage(rule, line):
    def read_incident(files):
        (reading,) = faults.parse(b"", files.encode())[rule].values()
        return reading.incident

    one = line.format(count=1)
    two = line.format(count=2) if "md0" in line else f"{one}\n{line.format(count=2)}"
    assert mutes.has_new_damage(read_incident(two), known=read_incident(one))
    assert not mutes.has_new_damage(read_incident(one), known=read_incident(two))


async def test_a_suspended_pool_gives_one_alert():
    kernel_state = faults.parse(b"", b"/proc/spl/kstat/zfs/tank/state:SUSPENDED")
    checks = PoolChecks("zfs tank")
    await checks.find(zfs())
    checks.parts["faults"] = kernel_state
    assert await checks.find("@run suspended tank") == {"raid.state:tank": "CRITICAL"}
    assert checks.spots == ["ZFS pool tank is not watched: it is suspended"]


async def test_lost_data_is_reported_although_the_space_cannot_be_read():
    checks = PoolChecks("zfs tank")
    await checks.find(reply("status tank", read("zpool-fuse-data-errors.txt")) + "@run space tank\n")
    assert checks.state.verdict.state is State.CRITICAL
    assert checks.spots == ["ZFS pool tank is not watched: `zfs list tank` hangs"]


@pytest.mark.parametrize(
    ("free", "thresholds", "metadata_percent", "problems"),
    [
        (313524224, {}, 1.9, set()),  # what `df` has really shown; `btrfs filesystem usage` had 268 MB unallocated
        (46137344, {}, 14.2, set()),  # only the room in the chunks for data, as with a mirror of unequal disks
        (1000000, {"disk.inodes": "off"}, 14.2, {"disk:/media1"}),
        (313524224, {"pool": "5/50"}, 1.9, {"pool:media"}),
    ],
)
async def test_btrfs_space(free, thresholds, metadata_percent, problems):
    systems = (build_system("/media1", "0:36", 26935296, free, "btrfs"),)
    checks = PoolChecks(read("btrfs-listed.txt"), thresholds, filesystems=systems)
    assert ((await checks.find("")).keys(), checks.calls) == (problems, [])
    assert checks.sample.metrics["pool.meta"] == pytest.approx(metadata_percent, abs=0.1)


async def test_btrfs_scrubs():
    checks = PoolChecks(f"btrfs {UUID} label media\nscrubbed {UUID}")
    assert await checks.find(reply(f"scrub {UUID}", read("btrfs-scrub-errors.txt"))) == {"pool.state:media": "CRITICAL"}
    assert "2 uncorrectable errors" in checks.texts["pool.state:media"]
    for finished, unfinished in (("canceled:0", "canceled:1"), ("finished:1", "finished:0")):
        record = read("btrfs-scrub-clean.txt").replace(finished, unfinished)
        assert await checks.find(reply(f"scrub {UUID}", record)) == {"pool.state:media": "CRITICAL"}
    assert await checks.find(reply(f"scrub {UUID}", read("btrfs-scrub-clean.txt"))) == {}


async def test_each_pool_is_in_the_json_and_in_the_exporter():
    checks = PoolChecks("thin pve-data\nzfs tank")
    await checks.find(reply("thin", THIN) + "@denied zpool")
    node = NodeReport(checks.state.verdict, metrics=checks.sample.metrics.eager, parts=checks.sample.parts)
    report = CheckReport(time=0.0, seconds=1.0, nodes=(node,))

    thin, tank = document.encode_report(report)["nodes"][0]["pools"]
    assert (thin["name"], thin["kind"], thin["free"], thin["percent"]) == ("pve/data", "thin", 1 << 20, 97.5)
    assert (tank["name"], tank["used"], tank["percent"]) == ("tank", None, None)
    families = {family.name: family.samples for family in build_families(report)}
    labels = (("node", "n1"), ("pool", "pve/data"), ("kind", "thin"))
    assert families["gridtui_storage_pool_free_bytes"] == {labels: 1 << 20}
    assert families["gridtui_pool_ratio"] == {labels[:1]: 0.975}
