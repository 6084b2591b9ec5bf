"""Nodes as an administrator finds them: sudo asks for a password, and updates are pending."""

import shlex
from pathlib import Path

from . import hardened, image

PASSWORD = "week-4Tq9-sudo"
_STORAGE = (
    r"""printf '[storage]\ndriver = "vfs"\ngraphroot = "/var/lib/containers/storage"\nrunroot = "/run/containers"\n'"""
    " >/etc/containers/storage.conf\n"
    "rm -rf /var/lib/containers/storage; "
    "systemctl mask podman.service podman.socket podman-restart.service "
    "podman-auto-update.service podman-auto-update.timer"
)
IMAGE = image.Recipe("chores", image.NODE, ("createrepo-c", "crun", "dnf", "podman", "rpm"), _STORAGE)
PODMAN = "podman --runtime=crun run -d --cgroups=disabled --network=none"

_SUDO = f"echo lab:{PASSWORD} | chpasswd; echo 'lab ALL=(ALL) ALL' >/etc/sudoers.d/lab"
REPOSITORY = f"""
printf %s {shlex.quote(Path(__file__).with_name("repository.sh").read_text())} >/usr/local/bin/repository
chmod 755 /usr/local/bin/repository
rm -rf /etc/apt/sources.list /var/lib/apt/lists/*
"""
# app has an edited configuration file and gets a new dependency. clash could only be upgraded by removing tool.
_APT = """
for name in app pinned tool clash nvidia-driver-535 linux-image-lab; do repository deb lab $name 1; done
apt-get -qq update; apt-get -qq install app pinned tool clash nvidia-driver-535 linux-image-lab
apt-mark hold pinned; apt-mark auto nvidia-driver-535; echo edited >>/etc/app.conf
repository deb lab libapp 1; repository deb lab-security app 2 'Depends: libapp'; repository deb lab-security pinned 2
repository deb lab tool 2; repository deb lab clash 2 'Conflicts: tool'; repository deb lab nvidia-driver-535 2
repository deb lab linux-image-9.9-lab 1; repository deb lab linux-image-lab 2 'Depends: linux-image-9.9-lab'
apt-get -qq update
"""
# Debian's rpm keeps its database in the home directory, and has no release for $releasever.
DNF = """
mv /usr/bin/apt-get /usr/bin/apt-get.hidden; mkdir -p /etc/rpm /etc/dnf/vars
echo '%_dbpath /var/lib/rpm' >/etc/rpm/macros; echo 9 >/etc/dnf/vars/releasever
for name in app pinned tool clash nvidia-driver; do repository rpm lab $name 1; done
dnf -qy install app pinned tool clash nvidia-driver
echo excludepkgs=pinned >>/etc/dnf/dnf.conf; echo edited | tee -a /etc/app.conf /etc/app.rules
repository rpm lab libapp 1; repository rpm lab-security app 2 'Requires: libapp'; repository rpm lab-security pinned 2
repository rpm lab tool 2; repository rpm lab clash 2 'Requires: missing'; repository rpm lab nvidia-driver 2
dnf -q makecache --refresh
"""


def sh(lab, node, script, check=True):
    return lab.run(node, ["sh", "-ec", script], check=check, timeout=200).stdout


def prepare(lab):
    """node1 and node2 use apt, and node3 dnf."""
    for node, packages in (("node1", _APT), ("node2", _APT), ("node3", DNF)):
        sh(lab, node, _SUDO + REPOSITORY + packages)


def start_container(lab, node, name, options=""):
    """Start one as root."""
    sh(lab, node, f"podman image exists lab || {{ {hardened.IMAGE}\n}}")
    script = "trap exit TERM; echo hello; /bin/busybox sleep 9999 & wait"
    sh(lab, node, f"{PODMAN} --name {name} {options} lab /bin/sh -c '{script}'")
