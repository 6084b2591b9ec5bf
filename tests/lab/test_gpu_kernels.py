"""A new kernel comes with its NVIDIA module, or not at all.

The tests use real apt, unattended-upgrades and dnf, and mock packages.

The names and dependencies are those of Ubuntu's linux-restricted-modules.
"""

import pytest

from tests.program import Program
from tests.thresholds import disable_rules

from . import chores
from .chores import sh
from .plays import play
from .test_updates import Firmware

pytestmark = pytest.mark.timeout(240)
IMAGES = {12: chores.IMAGE}
MODULES = "linux-modules-nvidia-550-server-open"
DRIVER = "nvidia-kernel-common-550-server"
OWN_ORIGIN = """echo 'Unattended-Upgrade::Origins-Pattern { "archive=lab-security"; };' >/etc/apt/apt.conf.d/51lab"""
RUNNING_MODULE = "mkdir -p /lib/modules/$(uname -r); touch /lib/modules/$(uname -r)/nvidia.ko"


def publish_kernel(lab, node, abi):
    release = f"6.8.0-{abi}-generic"
    script = f"""
    echo 'mkdir -p /lib/modules/{release}; touch /boot/vmlinuz-{release}' >/etc/linux-image-{release}.hook
    repository deb lab-security linux-image-{release} {abi}
    repository deb lab-security linux-image-generic-hwe-22.04 {abi} 'Depends: linux-image-{release}'
    apt-get -qq update"""
    sh(lab, node, script)


def publish_module(lab, node, abi, driver, suite="lab-security"):
    release = f"6.8.0-{abi}-generic"
    exact_driver = f"{DRIVER} (<= {driver}-1), {DRIVER} (>= {driver})"
    script = f"""
    echo 'touch /lib/modules/{release}/nvidia.ko' >/etc/{MODULES}-{release}.hook
    [ -e /srv/deb/lab-security/{DRIVER}_{driver}.deb ] || repository deb lab-security {DRIVER} {driver}
    repository deb {suite} {MODULES}-{release} {abi} 'Depends: linux-image-{release}, {exact_driver}'
    repository deb {suite} {MODULES}-generic-hwe-22.04 {abi} 'Depends: {MODULES}-{release} (= {abi}), {exact_driver}'
    apt-get -qq update"""
    sh(lab, node, script)


def install_first_kernel(lab, node):
    sh(lab, node, f"{chores.REPOSITORY}{RUNNING_MODULE}; repository deb lab-security app 1")
    publish_kernel(lab, node, 45)
    publish_module(lab, node, 45, driver=1)
    sh(lab, node, f"apt-get -qq install app linux-image-generic-hwe-22.04 {MODULES}-generic-hwe-22.04")


def list_kernels(lab, node):
    """Return for each installed ABI whether it has its module."""
    rows = sh(lab, node, "dpkg-query -W -f '${db:Status-Status} ${Package}\\n' 'linux-*'").splitlines()
    return {
        abi: f"installed {MODULES}-6.8.0-{abi}-generic" in rows
        for abi in range(45, 50)
        if f"installed linux-image-6.8.0-{abi}-generic" in rows
    }


@pytest.fixture
def gridtui(lab, tmp_path):
    def run(*words, status=0):
        done = program.run(*words)
        assert done.status == status, done
        return done.stdout

    with Program(tmp_path) as program:
        program.env["GRIDTUI_INVENTORY"] = str(lab.inventory)
        program.settings(disable_rules())
        yield run


def test_apply(lab, gridtui):
    install_first_kernel(lab, "node1")
    publish_kernel(lab, "node1", 46)
    assert "that module cannot be installed" in gridtui("updates", "node1", "--apply", "--reboot", "--dry-run")

    publish_module(lab, "node1", 46, driver=2)
    sh(lab, "node1", "repository deb lab-security app 2")
    plan = gridtui("updates", "node1", "--apply", "--yes")
    assert list_kernels(lab, "node1") == {45: True}
    assert "kernel 6.8.0-46-generic is held" in plan and "only --reboot" in plan and "upgraded 1 package" in plan
    assert "kernel 6.8.0-46-generic is held" in gridtui("updates", "node1")

    # Somebody else installs the kernel alone.
    sh(lab, "node1", "apt-get -qq install linux-image-generic-hwe-22.04")
    assert "skipped: would boot without its GPU" in gridtui("reboot", "node1", "--yes", status=1)
    assert "will reboot; would boot without its GPU" in gridtui("reboot", "node1", "--force", "--dry-run")
    publish_kernel(lab, "node1", 47)
    publish_module(lab, "node1", 47, driver=2)
    with Firmware(lab) as firmware:
        plan = gridtui("updates", "node1", "--apply", "--reboot", "--yes")
    assert f"{MODULES}-6.8.0-45-generic 45 (removed" in plan and firmware.ended == ["node1"]
    assert list_kernels(lab, "node1") == {45: False, 46: False, 47: True}

    # The same driver needs no --reboot, and DKMS no package. Its failed build shows in the result.
    publish_kernel(lab, "node1", 48)
    publish_module(lab, "node1", 48, driver=2)
    gridtui("updates", "node1", "--apply", "--yes")
    publish_kernel(lab, "node1", 49)
    sh(lab, "node1", "repository deb lab nvidia-dkms-550 1; apt-get -qq update; apt-get -qq install nvidia-dkms-550")
    assert "the kernel 6.8.0-49-generic lacks the module" in gridtui("updates", "node1", "--apply", "--yes", status=1)
    assert list_kernels(lab, "node1").items() >= {48: True, 49: False}.items()


def test_the_next_kernel_keeps_its_module(lab, gridtui):
    def plan(status=0):
        return gridtui("updates", "node1", "--apply", "--reboot", "--dry-run", status=status)

    lab.remake(at_least=1)
    install_first_kernel(lab, "node1")
    publish_kernel(lab, "node1", 46)
    publish_module(lab, "node1", 46, driver=1)
    sh(lab, "node1", f"repository deb lab-security {DRIVER} 2; apt-get -qq update")
    text = plan()
    assert f"{MODULES}-6.8.0-46-generic 46 (new)" in text and "the GPU driver is held" in text
    sh(lab, "node1", "apt-mark hold linux-image-generic-hwe-22.04")
    assert "(new)" not in plan()

    publish_kernel(lab, "node1", 49)
    publish_module(lab, "node1", 49, driver=2)
    text = plan()
    assert "fix: apt-mark unhold linux-image-generic-hwe-22.04" in text and "removed" not in text

    pin = "mkdir -p /boot/grub; echo 'set default=\"gnulinux-6.8.0-45-generic-advanced-1\"' >/boot/grub/grub.cfg"
    sh(lab, "node1", f"apt-mark unhold linux-image-generic-hwe-22.04; {pin}; repository deb lab-security app 2")
    text = gridtui("updates", "node1", "--apply", "--reboot", "--yes")
    assert "GRUB is pinned to the kernel 6.8.0-45-generic" in text and "upgraded 1 package" in text
    assert list_kernels(lab, "node1") == {45: True}

    sh(lab, "node1", f"rm /boot/grub/grub.cfg; dpkg -r {MODULES}-generic-hwe-22.04")
    assert f"fix: apt install {MODULES}-generic-hwe-22.04" in plan()

    # Somebody else installs the kernel alone.
    sh(lab, "node1", "apt-get -qq install linux-image-generic-hwe-22.04; touch /run/reboot-required")
    text = plan(status=1)
    assert "no update brings it" in text and "will reboot" not in text and "--apply" not in text


def test_automatic_updates(lab, gridtui):
    def pass_a_night():
        sh(lab, "node2", "unattended-upgrade")
        return list_kernels(lab, "node2")

    sh(lab, "node2", "apt-get -qq update; apt-get -qq install --no-install-recommends unattended-upgrades")
    install_first_kernel(lab, "node2")
    sh(lab, "node2", OWN_ORIGIN)
    publish_kernel(lab, "node2", 46)
    publish_module(lab, "node2", 46, driver=1, suite="lab")  # an origin that automatic updates do not use
    play(lab, "updates", hosts="node2", updates_at="2099-01-01")
    assert pass_a_night() == {45: True}
    assert "kernel 6.8.0-46-generic is held" in gridtui("updates", "node2")

    publish_module(lab, "node2", 46, driver=1)
    assert pass_a_night()[46]

    sh(lab, "node2", "repository deb lab-security app 2")
    publish_kernel(lab, "node2", 47)
    publish_module(lab, "node2", 47, driver=2)
    assert 47 not in pass_a_night()
    assert sh(lab, "node2", "cat /etc/app.conf") == "version 2\n"
    assert "hold the kernel 6.8.0-47-generic" in sh(lab, "node2", "journalctl -t gridtui-updates")

    play(lab, "updates", hosts="node2", gridtui_undo=True)
    assert "gridtui" not in sh(lab, "node2", "ls /etc/apt/apt.conf.d")


def test_a_prebuilt_module_with_dnf(lab, gridtui):
    def read_version(name):
        return sh(lab, "node3", f"rpm -q --qf '%{{version}} ' {name}").split()[-1]

    script = """
    for name in kernel-core kmod-nvidia; do repository rpm lab $name 1; done
    dnf -qy install --refresh kernel-core kmod-nvidia
    repository rpm lab kernel-core 2; repository rpm lab kmod-nvidia 2 'Requires: missing'"""
    sh(lab, "node3", chores.REPOSITORY + chores.DNF + script)
    assert "kernel 2-1 is held" in gridtui("updates", "node3", "--apply", "--yes")
    assert (read_version("kernel-core"), read_version("app")) == ("1", "2")
    assert "kernel-core 1-1 → 2-1" not in gridtui("updates", "node3", "--apply", "--reboot", "--dry-run")
    sh(lab, "node3", "repository rpm lab kmod-nvidia 3")
    plan = gridtui("updates", "node3", "--apply", "--reboot", "--dry-run", "--refresh")
    assert "kernel-core 1-1 → 2-1" in plan and "kmod-nvidia 1-1 → 3-1" in plan
