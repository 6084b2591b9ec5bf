"""A failed unit that starts again stays the same problem until it succeeds. Each check is a process of its own."""

import pytest

from . import test_alerts
from .test_alerts import shell, use_inventory

DEBIAN = (pytest.param(12, marks=pytest.mark.repeat), 13)
# Each service ends with the status in /run/result, as soon as that exists.
SETUP = r"""
cd /run/systemd/system
echo 'until [ -s /run/result ]; do sleep 0.1; done; exit $(cat /run/result)' >/run/work
service() { printf "[Service]\nExecStart=/bin/sh /run/work\n$2\n" >$1.service; }
timer() { printf "[Timer]\nAccuracySec=1ms\n$2\n" >$1.timer; }
service oneshot Type=oneshot; service innocent Type=oneshot; service daemon; service retry
service stopping 'ExecStart=\nExecStart=/bin/true\nExecStopPost=/bin/sh /run/work'
service timed Type=exec; timer nightly 'OnActiveSec=1ms\nOnUnitActiveSec=1d\nUnit=timed.service'
service manual; timer manual OnCalendar=2099-01-01
service delayed; timer delayed OnActiveSec=1ms
echo 1 >/run/result; systemctl daemon-reload
systemctl start --no-block manual.timer oneshot daemon retry stopping timed manual delayed
"""
HELD = ("manual", "oneshot", "retry", "stopping", "timed")

pytestmark = pytest.mark.timeout(200)
program = test_alerts.program


def test_a_reboot_does_not_repair_a_backup(lab, program):
    def check():
        reasons = program.run("check", "--json").json["nodes"][0]["reasons"]
        return {reason["object"]: reason["since"] for reason in reasons if reason["rule"] in ("units.failed", "reach")}

    use_inventory(lab, program, node1={})
    setup = r"""cd /etc/systemd/system
        printf '[Service]\nType=oneshot\nExecStart=test -e /run/fine\n' | tee backup.service >once.service
        printf '[Timer]\nOnCalendar=2099-01-01\n[Install]\nWantedBy=timers.target\n' >backup.timer
        systemctl enable --now backup.timer; ! systemctl start backup once"""
    shell(lab, "node1", setup)()
    before = check()
    assert before.pop("once.service")
    lab.restart("node1")
    assert check() == check() == before != {}
    shell(lab, "node1", "touch /run/fine; systemctl start backup")()
    assert check() == {}


def test_a_failed_unit_is_resolved_when_it_succeeds(lab, program):
    def change(script, **states):
        for name, state in states.items():
            script += f"\nuntil [ $(systemctl show --value -p SubState {name}) = {state} ]; do sleep 0.1; done"
        shell(lab, "node1", script)()
        done = program.run("check", "--json")
        reasons = done.json["nodes"][0]["reasons"]
        return done.status, {reason["text"]: reason["since"] for reason in reasons if reason["rule"] == "units.failed"}

    use_inventory(lab, program, node1={"gridtui_thresholds": {"flapping": False}})
    _, first = change(SETUP, **dict.fromkeys((*HELD, "daemon", "delayed"), "failed"))
    assert len(first) == 7
    assert program.run("ack", "node1").status == 0
    failed = {text: since for text, since in first.items() if text.startswith(HELD)}
    again = r"""
        printf 'Restart=on-failure\nRestartSec=1h\nExecStartPre=/bin/false\n' >>/run/systemd/system/retry.service
        rm /run/result; systemctl daemon-reload
        systemctl start --no-block oneshot innocent daemon retry stopping manual nightly.timer delayed.timer"""
    running = dict.fromkeys(("daemon", "delayed", "timed", "manual"), "running")
    held = 0, {f"{text} and is running again": since for text, since in failed.items()}
    assert (
        change(again, oneshot="start", innocent="start", retry="auto-restart", stopping="stop-post", **running) == held
    )
    assert change("") == change("") == held

    del failed["retry.service has failed"]
    fail = "systemctl stop innocent daemon delayed retry; systemctl reset-failed; echo 1 >/run/result"
    assert change(fail, **{name: "failed" for name in HELD if name != "retry"}) == (0, failed)
    repair = "echo 0 >/run/result; systemctl start oneshot timed manual; systemctl reset-failed stopping"
    assert change(repair, timed="dead", manual="dead") == (0, {})
