"""gridtui names the kernel that the real GRUB boots, with and without root.

grub-mkconfig writes the menu, and grub-emu runs it. Debian 12 has GRUB 2.06, and Debian 13 has GRUB 2.12.
"""

import shlex

import pytest

from gridtui._base.scripts import read_script
from gridtui.playbooks.catalogue import shipped

from . import image
from .chores import sh

pytestmark = pytest.mark.timeout(240)
DEBIAN = (12, 13)
# A container has no disk that grub-probe could examine.
_SETUP = r"""
set -eu
cat >/usr/sbin/grub-probe <<'END'
#!/bin/sh
case $* in
    *=device*) echo /dev/sda1 ;;
    *=fs_uuid*) echo 1234 ;;
    *=fs*) echo ext2 ;;
esac
END
mkdir -p /boot/grub /etc/default/grub.d
"""
_PACKAGES = ("grub-common", "grub2-common", "grub-emu")
IMAGES = {release: image.Recipe(f"grub{release}", base, _PACKAGES, _SETUP) for release, base in image.DEBIAN.items()}

FIND_NEXT_KERNEL = read_script(shipped() / "roles/reboot/files/next_boot.sh") + 'find_next_kernel; echo "$next_kernel"'
# A function takes the place of the command `linux`.
RUN_GRUB = """
rm -rf /tmp/grub; cp -r /boot/grub /tmp/grub
echo 'function report { echo "boots $1"; halt; }' >/tmp/grub/grub.cfg
sed -E 's/^([[:space:]]*)linux([[:space:]])/\\1report\\2/' /boot/grub/grub.cfg >>/tmp/grub/grub.cfg
timeout 30 grub-emu --root=host --directory=/tmp/grub </dev/null | grep -ao 'boots /boot/vmlinuz-[A-Za-z0-9.+_~-]*'
"""
OLD, NEW = "6.8.0-9-generic", "6.8.0-45-generic"
SUBMENU = "Advanced options for GNU/Linux"


def make_menu(lab, releases, settings="", command="true"):
    files = " ".join(f"/boot/vmlinuz-{release}" for release in releases)
    script = f"""
    rm -f /boot/vmlinuz-* /boot/grub/*; touch {files}
    printf '%s\\n' GRUB_TIMEOUT=0 GRUB_TERMINAL=console {shlex.quote(settings)} >/etc/default/grub
    grub-mkconfig -o /boot/grub/grub.cfg; grub-editenv - create; {command}"""
    sh(lab, "node1", script)


def ask_gridtui(lab, user):
    return lab.run("node1", ["sh", "-c", FIND_NEXT_KERNEL], user=user).stdout.strip()


def ask_grub(lab):
    return sh(lab, "node1", RUN_GRUB).strip().removeprefix("boots /boot/vmlinuz-")


@pytest.mark.parametrize(
    "releases",
    [
        f"5.15.0-119-generic {OLD} {NEW} {NEW}-64k {NEW}.dpkg-tmp",
        f"{NEW} 6.8.0-1009-nvidia 6.8.0-060800-generic 6.8.0-060800rc7-generic",
        f"{NEW} 6.9.0-rc7 6.9.0 6.9.0.old",
        "6.1.0-9-amd64 6.1.0-13-amd64 6.1.0-13-cloud-amd64 6.1.0-13-rt-amd64",
        "6.12.9+bpo-amd64 6.12.38+deb12-amd64 6.12.38+deb13-amd64 6.12.38+deb13+1-amd64",
        "6.8.4-2-pve 6.8.12-4-pve 6.8.12-10-pve 6.11.0-1-pve",
    ],
)
def test_the_order_of_kernels_is_that_of_grub(lab, releases):
    make_menu(lab, releases.split())
    booted = ask_grub(lab)
    assert (ask_gridtui(lab, "root"), ask_gridtui(lab, "grid")) == (booted, booted)


@pytest.mark.parametrize(
    ("settings", "command", "expected", "needs_root"),
    [
        ('GRUB_DEFAULT="1>2"', "true", OLD, True),
        (f'GRUB_DEFAULT="{SUBMENU}>GNU/Linux, with Linux {OLD}"', "true", OLD, False),
        (f'GRUB_DEFAULT="GNU/Linux, with Linux {OLD}"', "true", NEW, True),
        (f'GRUB_DEFAULT="GNU/Linux, with Linux {OLD}"\nGRUB_DISABLE_SUBMENU=y', "true", OLD, False),
        (f"GRUB_DEFAULT=gnulinux-{OLD}-advanced-1234", "true", NEW, True),
        (f'GRUB_DEFAULT="{SUBMENU}>GNU/Linux, with Linux 5.4.0-1-removed"', "true", NEW, True),
        ("GRUB_DEFAULT=saved", f"grub-set-default 'gnulinux-advanced-1234>gnulinux-{OLD}-advanced-1234'", OLD, False),
        ("GRUB_DEFAULT=0", "grub-set-default '1>2'", NEW, False),
        ("GRUB_DEFAULT=0", "grub-reboot '1>3'", OLD, True),
    ],
)
def test_pins_are_those_of_grub(lab, settings, command, expected, needs_root):
    make_menu(lab, [OLD, NEW], settings, command)
    assert ask_grub(lab) == ask_gridtui(lab, "root") == expected
    assert ask_gridtui(lab, "grid") == ("" if needs_root else expected)
