"""What a node hides, from one check to the next. The messages of smartctl are those of version 7.3."""

import json
import marshal
from dataclasses import replace
from types import SimpleNamespace

import pytest

from gridtui.model import Node, Obstacle, Reach, Sample, Unsupported
from gridtui.monitor import health
from gridtui.monitor.commands import NodeCommands
from gridtui.monitor.probes import filesystems, queries
from gridtui.monitor.probes.devices import Devices
from gridtui.monitor.probes.sampler import SampleMetrics, SampleParts
from gridtui.settings import Settings
from gridtui.tui.node.system_panels import format_blind_spots


class Checks:
    """Checks of a node whose query gives the reply that the test chooses."""

    def __init__(self, needed="", thresholds=None):
        node = Node("n1", "n1", thresholds=thresholds or {})
        self.rules = health.rules_by_node([node], Settings())["n1"].undamped()
        self.needed = needed
        self.stored = None
        self.time = 1.8e9
        self.calls = []
        self.state = health.HealthState.blank("n1", self.time)

    async def run(self, reply="", after=3600, boot="1", mounts=b"", **slow):
        """Return the blind spots and the problems. A reply of None is a failed query."""

        async def answer(_, input=b"shutdown", **options):
            self.calls.append(input.splitlines()[-1].decode())
            return SimpleNamespace(truncated=reply is None, stdout=f"@gridtui\n{reply}\n".encode())

        self.time += after
        parts = SampleParts(b"", None, 0, Devices(), {"queries": queries.parse(self.needed.encode(), mounts), **slow})
        metrics = {"uptime": 1.0}
        if isinstance(slow.get("filesystems"), tuple):
            metrics |= filesystems.metrics(slow["filesystems"])
        self.sample = sample = Sample("n1", self.time, boot, parts, SampleMetrics(metrics, parts))
        commands = NodeCommands(self.stored)
        commands.extend(sample, self.rules)
        for command in commands.take_due(sample, self.rules, direct=True):
            await commands.run(command, SimpleNamespace(run=answer), sample, True)
        commands.extend(sample, self.rules)
        assert marshal.dumps(commands.to_json())
        self.stored = json.loads(json.dumps(commands.to_json(), allow_nan=False))
        observation = health.Observation(Reach(self.time), sample.metrics, parts, self.time)
        self.state = health.evaluate(self.state, observation, self.rules)
        return [spot.text for spot in parts["blind_spots"]], [reason.key for reason in self.state.verdict.reasons]


def disk(kind="fixed", message="", name="/dev/sda", **status):
    reply = {"smartctl": {"messages": [{"string": message}]}, "smart_status": status}
    return f"@device {name} {kind}\n@disk {name}\n{json.dumps(reply)}"


CLOSED = "Smartctl open device: /dev/sda failed: No such device"
DENIED = "@device /dev/sda fixed\n@refused smartctl\n@denied smartctl"


@pytest.mark.parametrize(
    ("before", "reply", "why"),
    [
        ("", DENIED, "smartctl needs root"),
        ("", "@device /dev/sda usb\n@missing smartctl", "smartctl is not installed"),
        ("", DENIED.replace("fixed", "virtual"), None),
        ("", disk("virtual"), None),
        ("", disk(), "it reports no SMART data"),
        ("", disk() + '\n@disk /dev/bus/0 megaraid,0\n{"smart_status": {"passed": true}}', None),
        ("", "@disk /dev/sda", "no reply from smartctl"),
        (disk(passed=False), disk(message="Device is in STANDBY mode, exit(2)"), None),
        (disk(passed=False), disk(message=CLOSED), CLOSED),
        (disk(passed=False), None, "the query failed"),
        (disk("virtual", passed=True), disk("virtual", CLOSED), CLOSED),
        (disk(passed=True), "", "it has disappeared"),
        (disk(passed=True), disk(name="/dev/sdb", passed=True), None),
        (disk("usb", passed=True), "", None),
    ],
)
async def test_disks(before, reply, why):
    checks = Checks("disks")
    _, problems = await checks.run(before)
    for after in (3600, 60, 3600):
        spots, later = await checks.run(reply, after)
        assert ([spot.partition("not watched: ")[2] for spot in spots], later) == ([why] if why else [], problems)
    assert len(checks.calls) == 3


async def test_defects_warn_for_a_day_when_they_are_new():
    checks = Checks("disks")
    hour = 3600
    day = 86400
    for device, serial, count, after, boot, text in (
        ("sda", "A", 304, hour, "1", "has 304 grown defects (reported for a day, and again if the count grows)"),
        ("sda", "A", 304, day, "1", ""),
        ("sdb", "A", 304, hour, "2", ""),
        ("sdb", "A", 305, hour, "3", "has 305 grown defects (up from 304)"),
        ("sdb", "A", 309, day - 1, "3", "has 309 grown defects (up from 304)"),
        ("sdb", "A", 300, day, "3", ""),
        ("sdb", "A", 309, hour, "3", ""),
        ("sdb", "B", 0, hour, "3", ""),
        ("sdb", "B", 1, hour, "3", "has 1 grown defect (up from 0)"),
        ("sdb", "B", 100, hour, "3", "has 100 grown defects (up from 0)"),
        ("sdb", "B", 101, hour, "3", "has 101 grown defects (up from 0)"),
    ):
        reply = {"smart_status": {"passed": True}, "serial_number": serial, "scsi_grown_defect_list": count}
        await checks.run(f"@disk /dev/{device}\n{json.dumps(reply)}", after, boot)
        assert [reason.text for reason in checks.state.verdict.reasons] == [f"/dev/{device} {text}"] * bool(text)
        assert checks.state.verdict.state == bool(text) + (count == 101)


async def test_a_refused_sudo_is_tried_again_when_sudoers_changes():
    checks = Checks("disks\nstamp 1")
    await checks.run(DENIED)
    await checks.run(DENIED)
    assert [line[0][0] for line in format_blind_spots(checks, 80)] == [
        "disks are not watched: smartctl needs root",
        "fix: gridtui playbook run visibility -K -w n1",
    ]
    checks.needed = "disks\nstamp 2"
    assert await checks.run(disk(passed=False), after=1) == ([], ["smart.state:/dev/sda"])
    assert ["refused=smartctl" in call for call in checks.calls] == [False, True, False]


async def test_no_session_starts_while_the_home_hangs():
    checks = Checks("mounts\nhome nfs4 /home nas:/export 192.0.2.9 hangs")
    assert (await checks.run(), checks.calls) == (([], ["mounts.state:/home"]), [])
    checks.needed = checks.needed.removesuffix(" hangs")
    assert (await checks.run(), len(checks.calls)) == (([], []), 1)


async def test_a_container_is_gone_only_if_its_own_list_is_complete():
    checks = Checks("containers")
    crash = '0 false =always {"Status": "restarting", "ExitCode": 1}\n@complete\n'
    assert len((await checks.run(f"@source podman\nown {crash}@source root-podman\nweb {crash}"))[1]) == 2
    assert len((await checks.run(None))[1]) == 2
    hidden = "@source podman\n@complete\n@source root-podman\n"
    for reply, boot in (("@denied podman", "1"), ("@failed podman", "2"), ("", "2")):
        spots, problems = await checks.run(hidden + reply, boot=boot)
        assert (len(spots), problems) == (bool(reply), ["containers.failed:web"])
    assert await checks.run(hidden + "@complete", boot="2") == ([], [])


@pytest.mark.parametrize("reply", [None, "@source docker\n@failed docker"])
async def test_a_container_that_one_check_saw_is_not_resolved_by_a_failing_engine(reply):
    checks = Checks("containers")
    checks.rules = health.rules_for(Node("n1", "n1"), Settings())
    await checks.run("@source docker\n@complete")
    await checks.run('@source docker\nweb 0 false =always {"Status": "restarting", "ExitCode": 1}\n@complete', after=60)
    assert not checks.state.verdict.alert
    checks.rules = checks.rules.undamped()  # as for the report of a plain check
    assert (await checks.run(reply, after=60))[1] == ["containers.failed:web"]
    assert checks.state.verdict.alert


async def test_an_expired_query_is_due_and_leaves_the_sample_incomplete():
    checks = Checks("containers")
    await checks.run("@source docker\n@complete")
    commands = NodeCommands(checks.stored)
    commands.extend(checks.sample, checks.rules)
    assert commands.take_due(checks.sample, checks.rules) == []

    commands.expire_query("containers.failed")
    commands.extend(checks.sample, checks.rules)
    assert checks.sample.parts["pending"]
    assert "containers.failed" not in checks.sample.metrics
    assert [command.id for command in commands.take_due(checks.sample, checks.rules)] == ["containers"]


@pytest.mark.parametrize(("status", "age", "is_due"), [("restarting", 4, 1), ("restarting", 20, 0), ("created", 4, 0)])
async def test_a_failed_container_is_read_often_just_after_an_action(status, age, is_due):
    checks = Checks("containers")
    reply = f'@source docker\nweb 9 false =always {{"Status": "{status}", "ExitCode": 1}}\n@complete'
    await checks.run(reply)
    commands = NodeCommands(checks.stored)
    commands._action_time = checks.time - age
    commands.extend(checks.sample, checks.rules)
    assert len(commands.take_due(replace(checks.sample, time=checks.time + 4), checks.rules)) == is_due


async def test_a_dormant_docker_is_asked_rarely_and_at_once_when_it_starts():
    checks = Checks()
    for needed, after, calls in [("dormant", 1, 1), ("dormant", 60, 1), ("dormant", 1800, 2), ("", 1, 3), ("", 60, 4)]:
        checks.needed = f"containers\n{needed}"
        await checks.run("@source root-docker\n@complete", after=after)
        assert len(checks.calls) == calls


async def test_a_full_drive_that_turns_private_is_not_unplugged():
    mounts = b"8:1 ext4 rw /\n8:2 ext4 rw /media/a\\040b"
    parts = {"mounts": mounts, "filesystems": filesystems.parse(mounts, b"4096 9 9 9 9 9 /")}
    checks = Checks()
    full = ["disk:/media/a b"]
    assert await checks.run("4096 9 0 0 9 9 /media/a b", **parts) == ([], full)
    assert await checks.run("@denied stat", **parts) == (["/media/a b is not watched: the login cannot reach it"], full)


@pytest.mark.parametrize(
    ("needed", "observed", "rule"),
    [
        ("disks", {"reply": disk(message=CLOSED)}, "smart.state:/dev/sda"),
        ("mounts", {"reply": "failed /nfs Permission denied"}, "mounts.state:/nfs"),
        ("temperatures", {}, "temp"),
        (
            "",
            {"temperatures": Unsupported("left out", obstacle=Obstacle.SKIPPED), "units": Unsupported("no systemd")},
            "temp",
        ),
        ("", {"units": Unsupported("status 1", obstacle=Obstacle.SYSTEMCTL_FAILED)}, "units.failed"),
        ("", {"mounts": b"risky 8:1 ext4 rw /nfs/a"}, "disk:/nfs/a"),
    ],
)
async def test_a_rule_that_is_off_has_no_blind_spot(needed, observed, rule):
    spots, problems = await Checks(needed).run(**observed)
    assert (len(spots), problems) == (1, [])
    assert await Checks(needed, {rule: "off"}).run(**observed) == ([], [])


async def test_the_memory_of_an_older_release_is_read():
    checks = Checks("containers")
    result = {"time": 1.8e9, "readings": {"web": [1, "crashed"]}, "values": {}, "problem": ""}
    checks.stored = {"boot_id": "1", "refused": {"disks": 1.8e9}, "writable": ["/"], "oom": None, "kills": []}
    checks.stored["results"] = {"containers": result, "disks": result | {"readings": None}}
    await checks.run("@source root-docker\n@denied docker")
    assert (checks.stored["writable"], list(checks.stored["results"]["containers"]["readings"])) == (["/"], ["web"])
