"""The playbooks `updates` and `reboot` on real nodes: apt's settings, the reboot window and rolling reboots."""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.program import Program
from tests.waiting import until

from .docker import LabError
from .lab import Lab
from .plays import play

pytestmark = pytest.mark.timeout(240)

NAMES = ("node1", "node2", "node3")
BEFORE = (
    "find /etc -xdev | grep -v -e gridtui-guard -e '/etc/.*-$' | sort; dpkg-query -W; "
    "systemctl is-enabled apt-daily.timer apt-daily-upgrade.timer; systemctl list-units --failed --plain --no-legend"
)
# Prints those ORIGIN/ARCHIVE that unattended-upgrades would take from, if their codename were this node's.
FILTER_ORIGINS = """
import runpy, sys, types
tool = runpy.run_path("/usr/bin/unattended-upgrade")
for text in sys.argv[1:]:
    name, archive = text.split("/")
    origin = types.SimpleNamespace(origin=name, label=name, archive=archive, codename="bookworm", site="a", \
component="main")
    if tool["is_allowed_origin"](origin, tool["get_allowed_origins"]()):
        print(text)
"""


def sh(lab: Lab, command: str, name: str = "node1", check: bool = True) -> str:
    return lab.run(name, ["sh", "-c", command], check=check, timeout=120).stdout


def test_automatic_updates(lab: Lab) -> None:
    owner = 'Unattended-Upgrade { Package-Blacklist { "docker-ce"; }; Origins-Pattern { "site=apt.example"; }; };'
    sh(lab, f"echo '{owner}' >/etc/apt/apt.conf.d/51owner")
    before = sh(lab, BEFORE + "; true")
    settings: dict[str, Any] = {
        "updates_reboot_at": "Sun *-*-* 04:00:00",
        "updates_left_out": ["linux-image-.*"],
        "hosts": "node1",
    }
    would = play(lab, "updates", "--check", "--diff", **settings)
    assert would.changed["node1"] >= 1 and "Unattended-Upgrade::Origins-Pattern" in would.output
    assert "unattended-upgrades" not in sh(lab, "dpkg-query -W")
    assert play(lab, "updates", **settings).changed["node1"] >= 3
    again = play(lab, "updates", **settings)
    assert again.changed == {"node1": 0}, again.output

    # Check the settings as the tools parse them.
    known = sh(lab, "apt-config dump")
    assert 'APT::Periodic::Unattended-Upgrade "1";' in known
    for package in ("linux-image-.*", "docker-ce", "cuda-drivers"):
        assert f'Unattended-Upgrade::Package-Blacklist:: "{package}";' in known
    dry = sh(lab, "timeout 100 unattended-upgrade --dry-run --verbose 2>&1")
    (origins,) = (line for line in dry.splitlines() if line.startswith("Allowed origins"))
    assert "label=Debian-Security" in origins and "site=apt.example" in origins
    allowed = {"Raspbian/stable", "Raspberry Pi Foundation/stable", "Ubuntu/bookworm", "Ubuntu/noble-security"}
    asked = [*allowed, "Ubuntu/bookworm-updates", "Ubuntu/bookworm-proposed", "Docker/bookworm"]
    assert set(lab.run("node1", ["python3", "-c", FILTER_ORIGINS, *asked]).stdout.splitlines()) == allowed
    timers = sh(lab, "systemctl list-timers --all --no-legend")
    assert "Sun" in next(line for line in timers.splitlines() if "gridtui-reboot.timer" in line)
    assert "02:00:00" in sh(lab, "systemctl show -p TimersCalendar apt-daily-upgrade.timer")

    # The window schedules a reboot only if one is required.
    sh(lab, "systemctl start gridtui-reboot.service")
    assert not sh(lab, "cat /run/systemd/shutdown/scheduled 2>/dev/null || true")
    sh(lab, "touch /run/reboot-required; systemctl start gridtui-reboot.service")
    assert "MODE=reboot" in sh(lab, "cat /run/systemd/shutdown/scheduled")
    sh(lab, "shutdown -c; rm /run/reboot-required")

    play(lab, "updates", gridtui_undo=True, hosts="node1")
    assert set(sh(lab, BEFORE + "; true").splitlines()) == set(before.splitlines())
    undone = play(lab, "updates", gridtui_undo=True, hosts="node1")
    assert undone.changed == {"node1": 0}, undone.output


class Firmware:
    """Restarts containers that exit, because they cannot reboot. Records their order."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.ended: list[str] = []
        self.together = 0
        """Most machines that were off at once."""
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._watch)

    def _watch(self) -> None:
        while not self._done.wait(0.2):
            with contextlib.suppress(LabError):
                off = [name for name, state in self.lab.states().items() if state == "exited"]
                self.together = max(self.together, len(off))
                self.ended += off
                for name in off:
                    self.lab.start(name, wait=False)

    def __enter__(self) -> Firmware:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._done.set()
        self._thread.join()


@pytest.fixture
def firmware(lab: Lab) -> Iterator[Firmware]:
    with Firmware(lab) as firmware:
        yield firmware


def test_own_settings_that_win_are_named(lab: Lab, tmp_path: Path) -> None:
    own = "/etc/apt/apt.conf.d/99own"

    def run_with(text: str, path: str = own) -> tuple[int, str]:
        sh(lab, f"echo '{text}' >{path}", "node2")
        done = program.run("-i", lab.inventory, "playbook", "run", "updates", "-w", "node2", "--yes")
        sh(lab, f"rm {path}", "node2")
        return done.status, done.stdout + done.stderr

    with Program(tmp_path) as program:
        status, output = run_with('APT { Periodic { Enable "0"; }; };')
        assert status == 1 and f"because {own} turns off APT::Periodic::Enable" in output
        sh(lab, "test ! -e /var/lib/gridtui/record/updates", "node2")

        for ignored in ("/etc/apt/apt.conf.d/10own", f"{own}.bak"):
            status, output = run_with('APT::Periodic::Enable "0";', ignored)
            assert status == 0 and "overrides" not in output

        status, output = run_with('APT::Periodic::Unattended-Upgrade "0";', "/etc/apt/apt.conf")
        assert status == 1 and "because /etc/apt/apt.conf turns off APT::Periodic::Unattended-Upgrade" in output

        status, output = run_with("#clear Unattended-Upgrade::Package-Blacklist;")
        assert status == 0 and f"{own} overrides this playbook's Unattended-Upgrade::Package-Blacklist" in output
    play(lab, "updates", hosts="node2", gridtui_undo=True)


def test_a_package_that_stays_after_the_undo_upgrades_nothing(lab: Lab) -> None:
    play(lab, "updates", hosts="node1")
    play(lab, "updates", hosts="node1", gridtui_undo=True, gridtui_remove_packages=False)
    assert "Periodic::Unattended-Upgrade" not in sh(lab, "dpkg -s unattended-upgrades >/dev/null && apt-config dump")


def test_a_rolling_reboot_of_the_nodes_that_need_one(lab: Lab, firmware: Firmware) -> None:
    for name in ("node1", "node3"):
        sh(lab, "touch /run/reboot-required", name)
    would = play(lab, "reboot", "--check")
    assert would.changed == {"node1": 1, "node2": 0, "node3": 1} and not firmware.ended
    done = play(lab, "reboot")
    assert done.changed == {"node1": 1, "node2": 0, "node3": 1}
    assert firmware.ended == ["node1", "node3"] and firmware.together == 1
    assert sh(lab, "systemctl is-system-running", "node3").strip() == "running"
    again = play(lab, "reboot")
    assert again.changed == dict.fromkeys(NAMES, 0) and firmware.ended == ["node1", "node3"]


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_a_reboot_names_the_users_and_raises_no_alert(lab: Lab, tmp_path: Path, is_interrupted: bool) -> None:
    with Program(tmp_path) as program:
        program.env["GRIDTUI_INVENTORY"] = str(lab.inventory)
        words = ("playbook", "run", "reboot", "-w", "node1", "-e", "reboot_force=true")
        if not is_interrupted:
            lab.ssh("node1", "nohup sleep 600 >/dev/null 2>&1 &")
            assert " runs sleep\n" in program.run(*words, "--dry-run").stderr
        running = program.start(*words)
        until(lambda: lab.states()["node1"] == "exited", timeout=90)
        if is_interrupted:
            running.send(signal.SIGINT)
            running.wait()
        report = program.run("check", "--json", "node1")
        lab.start("node1")
        assert report.status == 0 and report.json["counts"]["rebooting"] == 1, report
        if is_interrupted:
            program.run("check", "node1")
        else:
            assert running.wait().status == 0
        assert "rebooting" not in program.run("alerts", "node1").stdout


def test_an_unhealthy_node_stops_the_rolling_reboot(lab: Lab, firmware: Firmware) -> None:
    unit = "gridtui-test-breaks.service"
    # node1's unit fails before and after the reboot, which is accepted. node2's fails only afterwards.
    for name in ("node1", "node2"):
        sh(
            lab,
            "printf '[Service]\\nExecStart=/bin/false\\n[Install]\\nWantedBy=multi-user.target\\n' "
            f"> /etc/systemd/system/{unit} && systemctl enable {unit}",
            name,
        )
    sh(lab, f"systemctl start {unit}", "node1")
    until(lambda: "failed" in sh(lab, f"systemctl is-failed {unit}", check=False))
    try:
        stopped = play(lab, "reboot", must_succeed=False, reboot_force=True, reboot_settle_seconds=9)
        assert stopped.failed == {"node1": 0, "node2": 1}, stopped.output
        assert f"failed since the reboot: {unit}" in stopped.output
        assert firmware.ended == ["node1", "node2"], "node3 is left alone"
    finally:
        for name in ("node1", "node2"):
            sh(
                lab,
                f"systemctl disable {unit}; rm -f /etc/systemd/system/{unit}; systemctl daemon-reload; "
                "systemctl reset-failed",
                name,
            )
