"""Faults, from output in the documented formats of the kernel, smartctl, Docker, podman and monitoring plugins."""

import json
import subprocess
from pathlib import Path

import pytest

from gridtui.monitor.commands import NodeCommands
from gridtui.monitor.probes import cgroup, commands, cpu, faults, memory, oom, restarts, temperatures

NOW = 1_800_000_000  # 2027-01-15T08:00:00Z


def list_faults(readings):
    return {(rule, name): one.value for rule, found in readings.items() for name, one in found.items() if one.value}


def md(**files):
    files = {"array_state": "clean", "degraded": 0, "sync_action": "idle", "metadata_version": "1.2"} | files
    return "".join(f"/sys/block/md0/md/{name}:{value}\n" for name, value in files.items())


RAID = "raid.state", "/dev/md0"
BTRFS = "/sys/fs/btrfs/u/devinfo/1/error_stats:write_errs {}\n/sys/fs/btrfs/u/devinfo/1/error_stats:corruption_errs 2\n"


@pytest.mark.parametrize(
    ("mounts", "files", "expected"),
    [
        ("8:1 ext4 rw /a\nro  8:1", "", {("fs.readonly", "/a"): 1}),
        ("8:1 ext4 ro /a\\040b\nro  8:1\nfstab rw /a\\040b/", "", {("fs.readonly", "/a b"): 1}),
        ("8:1 ext4 ro /a\nro  8:1\nfstab ro /a", "", {}),
        ("8:1 ext4 ro /image\nro  8:1", "", {}),
        ("8:1 ext4 ro /usr\nro \nfstab rw /usr", "", {}),
        ("0:61 zfs rw /mnt/snapshot\nro  0:61", "", {}),
        ("0:35 overlay ro /\n0:33 btrfs rw /etc\nro  0:35\nfstab rw /", "", {}),
        ("8:1 ext4 rw /a", "/sys/fs/ext4/sda1/errors_count:3\n/sys/class/block/sda1/dev:8:1", {("fs.errors", "/a"): 3}),
        ("", BTRFS.format(1) + "/sys/fs/btrfs/u/label:tank", {("fs.errors", "tank"): 3}),
        ("", "/sys/fs/btrfs/u/devinfo/1/missing:0\n/sys/fs/btrfs/u/devinfo/2/missing:1", {("raid.state", "u"): 2}),
        ("", md(sync_action="check"), {}),
        ("", md(sync_action="resync"), {}),
        ("", md(degraded=1), {RAID: 2}),
        ("", md(degraded=1, sync_action="recover"), {RAID: 1}),
        ("", md(array_state="inactive"), {RAID: 2}),
        ("", md(array_state="inactive", metadata_version="external:imsm"), {}),
        ("", "/proc/spl/kstat/zfs/a/state:ONLINE\n/proc/spl/kstat/zfs/b/state:DEGRADED", {("raid.state", "b"): 2}),
        ("", "/sys/class/hwmon/h/in0_lcrit_alarm:1\n/sys/class/hwmon/h/name:rpi_volt", {("power.undervoltage", ""): 1}),
        ("8:1 xfs rw /", "/sys/class/hwmon/h/in0_lcrit_alarm:1\n/sys/class/hwmon/h/name:ina226", {}),
    ],
)
def test_faults_in_files(mounts, files, expected):
    assert list_faults(faults.parse(mounts.encode(), files.encode())) == expected


@pytest.mark.parametrize(
    ("entry", "output"),
    [
        ("nas:/a /gone nfs defaults 0 0", "missing /gone required\n"),
        ("nas:/a /gone nfs context=system_u:object_r:nfs_t:s0,nofail 0 0", "missing /gone nofail\n"),
        ("/dev/sdb1 /gone:2 ext4 defaults 0 0", "missing /gone:2 required\n"),
        ("nas:/a /gone nfs addr=fe80::1,noauto 0 0", ""),
        ("/dev/sda1 / ext4 defaults 0 0", ""),
        ("/dev/sda2 none swap sw 0 0", ""),
        ("# nas:/a /gone nfs defaults 0 0", ""),
        ("", ""),
    ],
)
def test_entries_of_fstab_that_are_not_mounted(entry, output):
    script = Path(commands.__file__).with_suffix(".sh").read_text()
    script += """
        limit() { shift; "$@"; }
        mount_table='20 1 8:1 / / rw - ext4 /dev/sda1 rw'
        find_missing_mounts
        wait
    """
    assert subprocess.check_output(["sh", "-c", script], input=entry, text=True) == output


def test_a_stopped_service_is_not_restarting():
    text = (
        b"NRestarts=9\nId=a.service\nActiveState=activating\n\nNRestarts=9\nId=b.service\nActiveState=failed\nstatus 0"
    )
    assert list_faults(restarts.parse(text)) == {("units.restarts", "a.service"): 9}


@pytest.mark.parametrize(
    ("files", "names_override"),
    [
        (md(degraded=28, level="raid1"), True),
        (md(degraded=1, level="raid1") + "/proc/sys/kernel/syno_hw_version:DS920+", True),
        (md(degraded=1, level="raid1"), False),
        (md(degraded=2, level="raid6"), False),
    ],
)
def test_an_array_of_a_nas_names_its_override(files, names_override):
    text = faults.parse(b"", files.encode())["raid.state"]["/dev/md0"].text
    assert text.endswith('add `"raid.state:/dev/md0": off` to gridtui_thresholds') == names_override


def ata(id, name, raw, value=100, string="", **more):
    row = {"id": id, "name": name, "value": value, "raw": {"value": raw, "string": string or str(raw)}}
    return {"smart_status": {"passed": True}, "ata_smart_attributes": {"table": [row]}, **more}


def nvme(**log):
    return {"nvme_smart_health_information_log": {"critical_warning": 0, **log}}


PASSED = {"smart_status": {"passed": True}}
PHISON = {"model_family": "Phison Driven SSDs"}


@pytest.mark.parametrize(
    ("disk", "value", "text"),
    [
        (ata(197, "Current_Pending_Sector", 0), 0, ""),
        (ata(1, "Raw_Read_Error_Rate", 9**9), 0, ""),
        (ata(197, "Current_Pending_Sector", 8), 1, "/dev/sda has 8 pending or unreadable sectors"),
        (ata(197, "Pending_Sector_Count", 1), 1, "has 1 pending"),
        (ata(197, "Current_Pending_ECC_Cnt", 1), 0, ""),
        (ata(198, "Host_Reads_GiB", 5120), 0, ""),
        (ata(198, "Uncorrectable_Sector_Ct", 817, string="0/817"), 0, ""),
        (ata(5, "Reallocated_Sector_Ct", 4), 0, ""),
        (ata(5, "Reallocated_Sector_Ct", 387), 1, "has 387 reallocated sectors"),
        (ata(5, "Reallocated_Sector_Ct", 2000 << 16, string="0 (0 2000)"), 0, ""),
        (ata(187, "Reported_Uncorrect", 1), 0, ""),
        (PASSED | {"scsi_grown_defect_list": 56, "scsi_model_name": "X"}, 1, "(X) has 56 grown defects"),
        (nvme(media_errors=7), 1, "has 7 media errors"),
        (
            {"smart_status": {"passed": False}, "model_name": "X"},
            2,
            "/dev/sda (X) is failing: its SMART health check failed",
        ),
        (nvme(critical_warning=5), 2, "few spare blocks, reliability degraded"),
        (nvme(percentage_used=93), 1, "93 % of its"),
        (PASSED | {"scsi_percentage_used_endurance_indicator": 91}, 1, "91 % of its"),
        (PASSED | {"endurance_used": {"current_percent": 90}}, 1, "90 % of its"),
        (ata(233, "Media_Wearout_Indicator", 0, 15), 0, ""),
        (ata(233, "Media_Wearout_Indicator", 0, 4), 1, "96 % of its"),
        (ata(233, "Media_Wearout_Indicator", 4711, 0), 0, ""),
        (ata(230, "Media_Wearout_Indicator", 300, 1), 0, ""),
        (ata(177, "Wear_Leveling_Count", 2900, 1), 1, "99 % of its"),
        (ata(202, "Percent_Lifetime_Remain", 100, 0, in_smartctl_database=True), 1, "100 % of its"),
        (ata(231, "SSD_Life_Left", 1, 100), 0, ""),
        (ata(231, "SSD_Life_Left", 7, 100, **PHISON), 1, "93 % of its"),
        (ata(231, "SSD_Life_Left", 98, 2, endurance_used={"current_percent": 98}, **PHISON), 0, ""),
    ],
)
def test_disks(disk, value, text):
    reply = b"@disk /dev/sda\n" + json.dumps(disk, indent=2).encode()
    found = commands.parse_disks(reply, commands.Result(), {}, NOW).readings
    assert found["/dev/sda"].value == value
    assert text in found["/dev/sda"].text


OLD = "2026-12-01T00:00:00.123456789Z"
NEW = "2027-01-15T08:59:00.5+01:00"
JUST_NOW = "2027-01-15T07:59:55Z"
ON_PROBATION = "kept restarting, and has not yet run for 5 minutes since its restart"
TOO_EARLY = "and has not yet run for 5 minutes since"
JUST_STOPPED = {"Status": "exited", "ExitCode": 137, "FinishedAt": "2027-01-15T07:59:59Z"}


@pytest.mark.parametrize(
    ("head", "state", "text"),
    [
        ("/a 0 false =no", {"Status": "running", "Health": {"Status": "starting"}}, None),
        ("/a 0 false =no", {"Status": "running", "Health": {"Status": "unhealthy"}}, "is unhealthy"),
        ("/a 4 false =always", {"Status": "restarting"}, "keeps restarting (4 restarts)"),
        ("a 4 false =always", {"Status": "running", "StartedAt": JUST_NOW}, "keeps restarting (4 restarts)"),
        ("a 4 false =always", {"Status": "running", "StartedAt": NEW}, f"has restarted 4 times, {TOO_EARLY}"),
        ("a 4 false =always", {"Status": "running"}, None),
        ("/a 0 false =no", {"ExitCode": 1, "FinishedAt": NEW}, "crashed with exit status 1"),
        ("/a 0 true =no", {"ExitCode": 1, "FinishedAt": NEW}, None),
        ("/a 0 false =no", {"ExitCode": 1}, None),
        ("/a 3 false =on-failure:3", {"ExitCode": 1}, "crashed with exit status 1"),
        ("/a 3 false =on-failure", {"ExitCode": 1}, "crashed with exit status 1"),
        ("/a 1 false =on-failure:3", {"ExitCode": 2}, None),
        ("/a 9 false =on-failure:0", {"ExitCode": 2}, None),
        ("/a 0 false =unless-stopped", {"ExitCode": 2, "FinishedAt": NEW}, None),
        ("a 0 false =", {"ExitCode": 2, "FinishedAt": NEW, "StoppedByUser": True}, None),
        ("/a 0 false =always", {"ExitCode": 128}, "crashed with exit status 128"),
        ("/a 0 false =always", {"ExitCode": 255, "Error": "-"}, "crashed with exit status 255"),
        ("a 9 false =always", {"ExitCode": 1, "FinishedAt": "2027-01-15T07:59:59Z"}, "keeps restarting (9 restarts)"),
        ("/a 0 false =always", {"ExitCode": 137}, None),
        ("/a 0 false =always", {"ExitCode": 137, "OOMKilled": True}, "was killed for memory"),
        ("/a 0 false =always", {"ExitCode": 143, "Error": "cannot join network"}, "cannot start: cannot join network"),
        ("/a 0 false =always", {"ExitCode": 143, "Error": ""}, None),
        (
            "/a 0 false =always",
            {"Status": "created", "ExitCode": 128, "Error": "-"},
            "cannot start; see `docker inspect a`",
        ),
        ("/a 0 false =always", {"Status": "created"}, None),
        ("gridtui-1 0 false =", {"ExitCode": 1, "FinishedAt": NEW}, None),
    ],
)
def test_containers(head, state, text):
    state = {"Status": "exited", "ExitCode": 0, "StartedAt": OLD, "FinishedAt": OLD} | state
    found = commands.parse_containers(f"{head} {json.dumps(state)}\n".encode(), commands.Result(), NOW).readings
    assert [one.text for one in found.values()] == ([f"container a {text}"] if text else [])


@pytest.mark.parametrize(
    ("head", "state", "text"),
    [
        ("a 0 false =always", {}, ON_PROBATION),
        ("a 1 false =always", {}, f"has restarted once, {TOO_EARLY}"),
        ("a 1 false =always", {"StartedAt": JUST_NOW}, "keeps restarting (1 restart)"),
        ("a 1 false =always", {"StartedAt": OLD}, None),
        ("a 0 false =always", {"Health": {"Status": "healthy"}}, None),
        ("a 0 false =no", {}, None),
        ("a 0 false =always", {"Status": "stopping"}, "kept restarting, and is being stopped or restarted"),
        ("a 0 false =always", JUST_STOPPED, "kept restarting, and has only just stopped"),
        ("a 0 false =always", JUST_STOPPED | {"StoppedByUser": True}, "kept restarting, and has only just stopped"),
        ("a 0 false =always", JUST_STOPPED | {"FinishedAt": NEW}, None),
        ("a 1 false =always", {"Status": "exited", "ExitCode": 1, "FinishedAt": NEW}, None),
    ],
)
def test_a_restart_by_hand_does_not_end_a_crash_loop(head, state, text):
    def parse(head, state, before):
        state = {"Status": "running", "ExitCode": 0, "StartedAt": NEW} | state
        return commands.parse_containers(f"{head} {json.dumps(state)}\n".encode(), before, NOW)

    stumbled = parse("a 1 false =always", {"Status": "restarting"}, commands.Result())
    assert stumbled.readings and not parse(head, state, stumbled).readings
    looping = parse("a 9 false =always", {}, commands.Result())
    found = parse(head, state, looping).readings
    assert [reading.text for reading in found.values()] == ([f"container a {text}"] if text else [])


def test_an_exit_without_a_restart_policy():
    def parse(before, after, event="", **uptime):
        state = {"Status": "exited", "ExitCode": 2, "FinishedAt": NEW}
        output = f"/a 0 false =no {json.dumps(state)}\n@complete\n{event}"
        return commands.parse_containers(output.encode(), before, NOW + after, **uptime)

    crashed = parse(commands.Result(), 0, f"@stopped a {NOW - 600}")
    assert [list(parse(crashed, after).readings) for after in (0, 7200, 86400)] == [["a"], ["a"], []]
    stopped = parse(commands.Result(), 0, f"@stopped a {NOW - 59}")
    assert not stopped.readings and not parse(stopped.hide(), 60).readings
    assert not parse(commands.Result(), 0, uptime=30).readings, "it ended with the node"


@pytest.mark.parametrize(
    ("status", "output", "state", "text", "values"),
    [
        (
            0,
            "OK | time=120ms;1;2 'a b'=2KB /=1,5%\nmore|n=3c\nu=U",
            0,
            "OK",
            {"time": 0.12, "a_b": 2048, "root": 1.5, "n": 3},
        ),
        (2, "\x1b[2Jbad\r\nmore", 2, "·[2Jbad", {}),
        (1, "", 1, "error", {}),
        (127, "", 3, "error (exit status 127)", {}),
        (0, "fine | x=1e999", 0, "fine", {}),
    ],
)
def test_plugins(status, output, state, text, values):
    reading, data = commands.parse_plugin("a", status, b"@started\n" + output.encode(), b"error\n")
    assert (reading.value, reading.text, data) == (state, f"check a: {text}", values)


def test_a_refused_sudo_is_not_a_warning():
    assert commands.parse_plugin("a", 1, b"", b"sudo: a password is required")[0].value == 3


JOB = "/sys/fs/cgroup/gridtui/gridtui-k/memory.events:"


@pytest.mark.parametrize(
    ("later", "kills"),
    [
        (["oom_kill 7"], 0),
        (["oom_kill 9"], 2),
        ([f"oom_kill 9\n{JOB}oom 1\n{JOB}oom_kill 2", "oom_kill 10\n/tmp/gridtui-oom-0/gridtui-k,2"], 1),
        ([f"oom_kill 8\n{JOB}oom_kill 1"], 1),
        (["oom_kill 7\n/tmp/gridtui-oom-0/gridtui-k,2", "oom_kill 9\n/tmp/gridtui-oom-0/gridtui-k,2"], 0),
        (["oom_kill 9\n/tmp/gridtui-oom-0/gridtui-k,2", "oom_kill 9"], 0),
        (["oom_kill 99 container\n/sys/fs/cgroup/memory.events:oom_kill 8"], 1),
    ],
)
def test_kills_count_unless_a_job_hit_its_limit(later, kills):
    node = NodeCommands()
    for text in ("oom_kill 7", *later):
        node = NodeCommands(json.loads(json.dumps(node.to_json())))
        reading = node._count_kills(oom.parse(text.encode()), NOW)
    assert reading.value == kills
    assert node._count_kills(oom.parse(text.encode()), NOW + 600).value == 0


@pytest.mark.parametrize(
    ("sensor", "celsius", "connected"),
    [
        ("nct6798 AUXTIN1", 96, False),
        ("nct6775 CPUTIN", 127.5, False),
        ("it8686 temp3", 99, False),
        ("platform_nct6775_656 temp4", 110, False),
        ("nct6798 CPUTIN", 95, True),
        ("nct6798 PECI Agent 0", 101, True),
        ("coretemp temp1", 101, True),
    ],
)
def test_unconnected_sensors(sensor, celsius, connected):
    assert temperatures.is_connected(temperatures.Temperature(sensor, celsius)) is connected


def test_a_container_on_cgroup_v2_has_its_own_values():
    limits = cgroup.parse(
        b"cpus 64\nio\n/proc/1/stat:1 (a b) S" + b" 0" * 18 + b" 90000 0\n/sys/fs/cgroup/memory.max:1024000\n"
        b"/sys/fs/cgroup/cpu.max:150000 100000\ntasks 9\n/proc/7/task/7/stat"
    )
    own = (
        b"1 (sh) S\n1024000\nactive_file 102400\ninactive_file 102400\n"
        b"usage_usec 9\nuser_usec 2000000\nsystem_usec 1000000\n"
    )
    host = b"MemTotal: 9999 kB\nMemFree: 1 kB\nSwapTotal: 0 kB\nSwapFree: 0 kB\n"
    disk = b"   8       0 sda 1 2 3 4 5 6 7 8 9 10 11\n"
    files = [
        b"",
        b"1000.00 1.00\n",
        b"40.00 0.50 9.00 2/999 5\n",
        b"",
        host,
        b"",
        disk,
        own + b"8:0 rbytes=1024 wbytes=512 rios=1",
    ]
    _, uptime, load, stat, meminfo, _, disks, _ = cgroup.localise(files, limits)
    assert (uptime, load, disks.split()[5:10:4]) == (b"100.00 0.00\n", b"1.00 0.50 1.00 1/9 0\n", [b"2", b"1"])
    assert (cpu.count(stat), cpu.totals(stat)[:4]) == (2, (200, 0, 100, 149700))
    assert memory.metrics(memory.parse(meminfo))["mem"] == 80
