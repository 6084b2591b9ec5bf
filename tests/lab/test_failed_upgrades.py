"""Upgrades that the package manager reports badly, or as a success."""

import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.waiting import until

from . import chores
from .chores import sh
from .test_gpu_kernels import gridtui  # noqa: F401

# ruff: noqa: F811
pytestmark = pytest.mark.timeout(180)
IMAGES = {12: chores.IMAGE}
MARKER = "cat /var/lib/gridtui-upgrade/failed"


def test_a_failed_script_of_an_rpm_package(lab, gridtui):
    sh(lab, "node3", chores.REPOSITORY + chores.DNF + "echo 'echo no space for app; exit 1' >/etc/app.hook")
    assert ": no space for app; see " in gridtui("updates", "node3", "--apply", "--yes", status=1)
    assert sh(lab, "node3", MARKER).startswith("failed ")

    # dnf exits with 0 if a script fails after the files are installed.
    post = "'Provides: /bin/sh' %post 'echo first; echo no initramfs >&2; exit 1'"
    sh(lab, "node3", f"rm /etc/app.hook; repository rpm lab tool 3 {post}")
    assert "exit status 1: no initramfs" in gridtui("updates", "node3", "--apply", "--yes", status=1)
    assert "last upgrade: failed" in gridtui("updates", "node3", "--apply", "--yes")
    assert not sh(lab, "node3", MARKER, check=False)


def test_a_check_names_a_running_upgrade_and_the_result_an_ended_container(lab, gridtui):
    hook = "podman stop -t1 cache; touch /run/installing; while [ -e /run/installing ]; do sleep 1; done"
    script = f"""
    repository deb lab slow 1; apt-get -qq update; apt-get -qq install slow
    repository deb lab slow 2; echo '{hook}' >/etc/slow.hook"""
    sh(lab, "node1", chores.REPOSITORY + script)
    chores.start_container(lab, "node1", "cache")
    with ThreadPoolExecutor() as background:
        upgrade = background.submit(gridtui, "updates", "node1", "--apply", "--yes")
        try:
            until(lambda: "installing" in sh(lab, "node1", "ls /run"), timeout=90)
            assert "OK: 1 node up, 1 upgrading" in gridtui("check", "-w", "node1")
        finally:
            sh(lab, "node1", "rm -f /run/installing")
    assert "the container cache ended meanwhile" in upgrade.result()
    assert "upgrading" not in gridtui("check", "-w", "node1")

    chores.start_container(lab, "node1", "db", "--restart=always")
    sh(lab, "node1", "repository deb lab slow 3; echo podman stop -t1 db >/etc/slow.hook")
    for _ in range(2):  # a second upgrade repairs nothing
        assert "have not come back: db" in gridtui("updates", "node1", "--apply", "--yes", status=1)
        assert "the last upgrade has failed" in gridtui("check", "-w", "node1", status=1)
    sh(lab, "node1", "podman start db")
    gridtui("updates", "node1", "--apply", "--yes")
    gridtui("check", "-w", "node1")


def test_a_stopped_socket_and_a_disabled_service(lab, gridtui):
    script = r"""
    cd /etc/systemd/system
    printf '[Service]\nExecStart=/bin/sleep 600\n[Install]\nWantedBy=multi-user.target' | tee web.service >api.service
    printf '[Socket]\nListenStream=/run/api\n[Install]\nWantedBy=sockets.target' >api.socket
    systemctl enable --now web api.socket
    repository deb lab app 1; apt-get -qq update; apt-get -qq install app
    repository deb lab app 2; echo systemctl disable --now web >/etc/app.hook"""
    sh(lab, "node1", chores.REPOSITORY + script)

    def check(status):
        return gridtui("check", "-w", "node1", status=status)

    for _ in range(2):  # a second upgrade repairs nothing
        assert "stopped and disabled web.service" in gridtui("updates", "node1", "--apply", "--yes", status=1)
        assert "web.service is down and disabled since an upgrade" in check(status=1)
    sh(lab, "node1", "systemctl start web")
    assert "web.service is disabled since an upgrade" in check(status=1)
    sh(lab, "node1", "systemctl enable web")
    check(status=0)
    assert "finish the last upgrade" not in gridtui("updates", "node1", "--apply", "--dry-run")

    sh(lab, "node1", "repository deb lab app 3; echo systemctl stop api.socket >/etc/app.hook")
    assert "api.socket is down since an upgrade" in gridtui("updates", "node1", "--apply", "--yes", status=1)
    for _ in range(2):  # the second check confirms it
        assert "api.socket is down since an upgrade" in check(status=1)
    assert "down since the last upgrade: api.socket" in gridtui("updates", "node1")
    sh(lab, "node1", "mount --bind /bin/false /usr/bin/systemctl")
    assert "not measured now (was: api.socket is down" in check(status=1)
    sh(lab, "node1", "umount /usr/bin/systemctl")
    sh(lab, "node1", "sleep 1; systemctl start api.socket")
    check(status=0)
    sh(lab, "node1", "systemctl stop api.socket")  # on purpose this time
    check(status=0)


def test_a_timer_and_an_instance_count_too_and_the_advice_accepts_them(lab, gridtui):
    script = r"""
    cd /etc/systemd/system
    printf '[Service]\nExecStart=/bin/sleep 600\n[Install]\nWantedBy=multi-user.target' >db@.service
    cp db@.service backup.service
    printf '[Timer]\nOnCalendar=yearly\n[Install]\nWantedBy=timers.target' >backup.timer
    systemctl enable --now db@main backup.timer
    systemctl start db@once
    repository deb lab app 1; apt-get -qq update; apt-get -qq install app; repository deb lab app 2
    echo 'systemctl stop backup.timer db@once; systemctl disable --now db@main' >/etc/app.hook"""
    sh(lab, "node2", chores.REPOSITORY + script)
    result = gridtui("updates", "node2", "--apply", "--yes", status=1)
    assert "no longer running: backup.timer, db@main.service\n" in result

    assert "run `sudo systemctl start backup.timer`" in gridtui("check", "-w", "node2", status=1)
    sh(lab, "node2", "systemctl disable backup.timer")
    acceptance = re.search("accept that with `sudo (.*)`", gridtui("check", "-w", "node2", status=1))
    sh(lab, "node2", acceptance[1])
    gridtui("check", "-w", "node2", status=0)
    gridtui("updates", "node2", "--apply", "--yes", status=0)


def test_an_acknowledged_unit_does_not_cover_the_next(lab, gridtui):
    script = r"""
    cd /etc/systemd/system
    printf '[Service]\nExecStart=/bin/sleep 600\n[Install]\nWantedBy=multi-user.target' | tee one.service >two.service
    systemctl enable --now one two
    repository deb lab app 3; apt-get -qq update; apt-get -qq install app
    repository deb lab app 4; echo systemctl stop one >/etc/app.hook"""
    sh(lab, "node2", "rm -f /etc/app.hook" + chores.REPOSITORY + script)
    gridtui("updates", "node2", "--apply", "--yes", status=1)
    gridtui("ack", "node2")
    gridtui("check", "-w", "node2", status=0)
    sh(lab, "node2", "repository deb lab app 5; echo systemctl stop two >/etc/app.hook")
    gridtui("updates", "node2", "--apply", "--yes", status=1)
    assert "two.service is down since an upgrade" in gridtui("check", "-w", "node2", status=1)


def test_units_that_others_start_count_although_they_are_not_enabled(lab, gridtui):
    script = r"""
    cd /lib/systemd/system
    printf '[Service]\nExecStart=/bin/sleep 600\n' | tee vendor.service manual.service helper.service >main.service
    printf '[Install]\nWantedBy=multi-user.target\n' | tee -a helper.service >>main.service
    printf '[Unit]\nWants=helper.service\n' >>main.service
    ln -s ../vendor.service multi-user.target.wants/
    systemctl enable --now main; systemctl start vendor manual
    repository deb lab other 1; apt-get -qq update; apt-get -qq install other
    repository deb lab other 2; echo systemctl stop vendor manual helper >/etc/other.hook"""
    sh(lab, "node1", chores.REPOSITORY + script)
    for _ in range(2):  # a second upgrade repairs nothing
        gridtui("updates", "node1", "--apply", "--yes", status=1)
        advice = re.findall("accept that with `sudo (.*?)`", gridtui("check", "-w", "node1", status=1))
        assert advice == ["systemctl mask helper.service", "systemctl mask vendor.service"]
    sh(lab, "node1", "systemctl mask vendor; systemctl stop main")
    gridtui("check", "-w", "node1", status=0)


def test_a_masked_and_a_removed_service(lab, gridtui):
    script = r"""
    cd /lib/systemd/system
    printf '[Service]\nExecStart=/bin/sleep 600\n[Install]\nWantedBy=multi-user.target' | tee hid.service >old.service
    systemctl enable --now hid old
    repository deb lab third 1; apt-get -qq update; apt-get -qq install third; repository deb lab third 2
    echo 'systemctl mask hid; systemctl stop hid old; rm /lib/systemd/system/old.service' >/etc/third.hook
    echo systemctl daemon-reload >>/etc/third.hook"""
    sh(lab, "node1", chores.REPOSITORY + script)
    gridtui("updates", "node1", "--apply", "--yes", status=1)
    report = gridtui("check", "-w", "node1", status=1)
    assert "hid.service is masked since an upgrade" in report
    assert "old.service is gone since an upgrade" in report

    repair = re.search("fix: run `(.*?)`", report)
    sh(lab, "node1", repair[1])
    assert "hid.service" not in gridtui("check", "-w", "node1", status=1)
    sh(lab, "node1", "rm /var/lib/gridtui-upgrade/disabled")
    gridtui("check", "-w", "node1", status=0)


@pytest.mark.parametrize(("lifetime", "pause"), [(8, 1), (1, 600)])
def test_a_service_that_crashes_fails_the_upgrade_although_systemd_restarts_it(lab, gridtui, lifetime, pause):
    name = f"crash{lifetime}"
    script = rf"""
    echo 'exec sleep 600' >/etc/{name}.sh
    printf '[Service]\nExecStart=/bin/sh /etc/{name}.sh\nRestart=always\nRestartSec={pause}\n' \
        >/etc/systemd/system/{name}.service
    systemctl start {name}
    repository deb lab {name} 1; apt-get -qq update; apt-get -qq install {name}; repository deb lab {name} 2
    echo 'echo "sleep {lifetime}; exit 1" >/etc/{name}.sh; systemctl restart {name}' >/etc/{name}.hook"""
    sh(lab, "node1", chores.REPOSITORY + script)
    for _ in range(2):  # a second upgrade repairs nothing
        result = gridtui("updates", "node1", "--apply", "--yes", status=1)
        assert f"crashed after the upgrade: {name}.service" in result
        assert "the last upgrade has failed" in gridtui("check", "-w", "node1", status=1)
    sh(lab, "node1", f"echo 'exec sleep 600' >/etc/{name}.sh; systemctl restart {name}")
    gridtui("updates", "node1", "--apply", "--yes")
