"""Each fault is announced once, and resolved once.

This covers units, containers, hardware, custom checks and ping-only hosts.
"""

import json
import re
import shlex
from pathlib import Path

import pytest
import yaml

from ..program import Program
from ..thresholds import disable_rules
from ..waiting import until
from . import faults, hardened, image
from .docker import docker

PACKAGES = ("crun", "fuse-overlayfs", "monitoring-plugins-basic", "openssl", "perl", "podman", "uidmap")
IMAGES = {12: image.Recipe("alerts", image.NODE, PACKAGES, "true")}
GUIDE = (Path(__file__).parents[2] / "docs" / "reference/monitoring.md").read_text()
PODMAN = "podman --runtime=crun run -d --cgroups=disabled --network=none"
SMARTCTL = '#!/bin/sh\ncase $1 in --scan) echo "/dev/sda -d scsi # disk";; --json) cat /run/disk.json;; esac\n'

pytestmark = pytest.mark.timeout(300)


@pytest.fixture
def program(tmp_path):
    with Program(tmp_path) as program:
        program.settings(disable_rules())
        yield program


def use_inventory(lab, program, **hosts):
    group = yaml.safe_load(lab.inventory.read_text())["lab"]
    group["hosts"] = {name: group["hosts"][name] | variables for name, variables in hosts.items()}
    program.env["GRIDTUI_INVENTORY"] = str(program.inventory(json.dumps({"lab": group})))


def shell(lab, node, script):
    return lambda: lab.run(node, ["sh", "-ec", script], timeout=200)


def test_units_containers_and_power(lab, program):
    use_inventory(lab, program, node1={"gridtui_thresholds": {"units.failed:known": False}})
    shell(
        lab,
        "node1",
        "mount -t tmpfs none /sys/class; mkdir -p /sys/class/hwmon/hwmon0; cd /sys/class/hwmon/hwmon0\n"
        "echo rpi_volt > name; echo 0 > in0_lcrit_alarm; systemd-run -u known false; loginctl enable-linger lab",
    )()
    lab.ssh("node1", hardened.IMAGE, user="lab", timeout=200)

    def inject():
        lab.ssh(
            "node1",
            f"{PODMAN} --name crashed lab /bin/sh -c 'exit 3'; {PODMAN} --name done lab /bin/sh -c :\n"
            f"{PODMAN} --name sick --health-cmd 'exit 1' --health-retries 1 lab /bin/busybox sleep 999\n"
            "podman healthcheck run sick || systemctl --user reset-failed",
            user="lab",
            timeout=200,
        )
        shell(lab, "node1", "systemd-run -u second false; echo 1 > /sys/class/hwmon/hwmon0/in0_lcrit_alarm\n"
              "systemd-run -u loop -p Restart=always -p StartLimitBurst=0 sh -c 'sleep 1; exit 1'")()  # fmt: skip

    def repair():
        lab.ssh("node1", "podman rm -f -t 0 crashed sick", user="lab", timeout=200)
        shell(
            lab,
            "node1",
            "systemctl stop loop; systemctl reset-failed second loop\\*; "
            "echo 0 > /sys/class/hwmon/hwmon0/in0_lcrit_alarm",
        )()

    with faults.watch(program) as pager:
        shell(lab, "node1", "systemd-run -u first false")()
        pager.expect("WARNING node1: first.service has failed")
        assert program.run("ack", "node1").status == 0
        pager.expect_cycle(
            inject,
            repair,
            "WARNING node1: second.service has failed",
            "WARNING node1: loop.service keeps restarting",
            "WARNING node1: container crashed crashed with exit status 3",
            "WARNING node1: container sick is unhealthy",
            "WARNING node1: under-voltage",
        )


def test_a_failing_disk_needs_sudo_and_is_asked_rarely(lab, program):
    use_inventory(lab, program, node2={})
    script = f"printf %s {shlex.quote(SMARTCTL)} > /usr/sbin/smartctl; chmod 755 /usr/sbin/smartctl"
    shell(lab, "node2", f"""{script}; echo '{{"smart_status": {{"passed": false}}}}' > /run/disk.json""")()
    try:
        refused = program.run(
            "-c", program.inventory("posture.sudo = false\n" + disable_rules(), "own.toml"), "check", "--json"
        )
        assert (refused.status, "disks are not watched: smartctl needs root" in refused.stdout) == (0, True)
        assert "/dev/sda is failing" in program.run("check").stdout
        shell(lab, "node2", "rm /run/disk.json")()
        assert "CRITICAL  node2  /dev/sda is failing" in program.run("check").stdout
    finally:
        shell(lab, "node2", "rm /usr/sbin/smartctl")()


def test_the_recipes_of_the_manual_and_a_ping_only_parent(lab, program):
    checks = yaml.safe_load(re.search(r"```yaml\n(gridtui_checks:.*?)```", GUIDE, re.DOTALL)[1])["gridtui_checks"]
    checks = {
        name: (one if isinstance(one, dict) else {"command": one}) | {"interval": 2} for name, one in checks.items()
    }
    use_inventory(
        lab, program, node2={"gridtui_checks": checks, "gridtui_parent": "node3"}, node3={"gridtui_ping_only": True}
    )

    def serve(days):
        return (
            f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=node2 -days {days} -keyout /run/k "
            "-out /run/c 2>/dev/null\n"
            "systemctl stop tls || :; systemd-run -u tls openssl s_server -www -accept 443 -key /run/k -cert /run/c\n"
        )

    start = "mkdir -p /srv/backup; chmod 700 /srv/backup; echo x > /srv/backup/latest; echo ok > /srv/health\n"
    web = "systemd-run -u web python3 -m http.server -d /srv 8080\n"
    shell(lab, "node2", start + serve(90) + web)()
    with faults.watch(program) as pager:
        metrics = program.run("check", "--json", "--direct").json["nodes"][0]["metrics"]
        assert metrics["check.backup"] == 0 < metrics["check.web.time"] < 10
        assert program.run("exec", "--", "hostname").stdout.split() == ["node2:", "node2"]
        pager.expect_cycle(
            shell(lab, "node2", "touch -d '3 days ago' /srv/backup/latest; rm /srv/health\n" + serve(20)),
            shell(lab, "node2", start + serve(90)),
            "CRITICAL node2: check backup: FILE_AGE CRITICAL",
            "WARNING node2: check web: HTTP WARNING",
            "WARNING node2: check certificate: .*expires in",
        )
        pager.expect_cycle(
            lambda: [lab.stop("node3"), lab.stop("node2")],
            lambda: [lab.start("node3"), use_inventory(lab, program, node3={"gridtui_ping_only": True})],
            "CRITICAL node3 is down: no reply to ping",
        )


def test_a_container_reports_its_own_values(lab, program):
    use_inventory(lab, program, node1={}, node3={})
    docker("update", "--memory=400m", "--memory-swap=400m", "--cpus=0.2", lab.node("node3").container)
    shell(lab, "node3", """systemd-run -u hog --uid=lab python3 -c 'x = b"x" * (250 << 20)\nwhile 1: pass'""")()

    def measure():
        idle, busy = program.run("check", "--json", "--warn", "mem=60").json["nodes"]
        return busy["metrics"]["cpu"] > 70 and "mem" in str(busy["reasons"]) and (idle, busy)

    idle, busy = until(measure, timeout=100)
    assert busy["metrics"]["mem.total"] == 400 << 20
    assert idle["metrics"]["mem.used"] < 250 << 20
    assert "top process: python3 (user lab), 2" in busy["reasons"][0]["text"]
