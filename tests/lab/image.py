"""Build the nodes' Docker images without a registry.

debootstrap and `docker import` create the base image; the others derive from it. The tag is a hash of the recipe.
"""

from __future__ import annotations

import hashlib
import os
import ssl
import subprocess
import tempfile
from dataclasses import astuple, dataclass, replace
from pathlib import Path

from .docker import ENV, LabError, call, docker

REPOSITORY = "gridtui-lab"
MIRROR = os.environ.get("GRIDTUI_LAB_MIRROR", "")
"""The Debian mirror; empty for debootstrap's default."""
AUTHORITIES = Path(ssl.get_default_verify_paths().cafile or "/etc/ssl/certs/ca-certificates.crt").resolve()
"""The certificates that this machine trusts. pip needs them on a node if the package index is behind a proxy."""

# Runs in the new root folder. Host keys and the machine id are each node's own and are made at its first
# start. sshd_config stays as Debian ships it: root by key only, MaxStartups and MaxSessions at their defaults.
_MACHINE = """
set -eu
rm -f /etc/ssh/ssh_host_*
cat > /etc/systemd/system/lab-host-keys.service <<'UNIT'
[Unit]
Description=Host keys of this node
Before=ssh.service
[Service]
Type=oneshot
# ssh-keygen -A takes three times as long to make a longer RSA key, at the first start of every node.
ExecStart=/bin/sh -c '[ -e /etc/ssh/ssh_host_rsa_key ] || \
ssh-keygen -q -t rsa -b 2048 -N "" -f /etc/ssh/ssh_host_rsa_key'
ExecStart=/usr/bin/ssh-keygen -A
[Install]
WantedBy=ssh.service
UNIT
systemctl enable ssh.service lab-host-keys.service
# A container has no console to log in at, no clock to set and no disks of its own.
systemctl mask console-getty.service getty.target systemd-udevd.service systemd-timesyncd.service \\
    e2scrub_reap.service fstrim.timer apt-daily.timer apt-daily-upgrade.timer
# Each daemon-reload would run the generators for them.
mkdir -p /etc/systemd/system-generators
for name in cryptsetup debug fstab getty gpt-auto hibernate-resume integritysetup rc-local run system-update tpm2 \
veritysetup; do
    ln -s /dev/null "/etc/systemd/system-generators/systemd-$name-generator"
done
: > /etc/machine-id
rm -f /var/lib/dbus/machine-id
apt-get clean
rm -rf /var/lib/apt/lists/* /var/log/bootstrap.log
# Nodes are thrown away: dpkg need not wait for the disk.
echo force-unsafe-io > /etc/dpkg/dpkg.cfg.d/lab
"""

# Packages that playbooks install are downloaded once, into apt's cache in the image.
FETCH = r"""
set -eu
echo 'Acquire::Languages "none";' > /etc/apt/apt.conf.d/lab
apt-get -q update
apt-get -q -y --no-install-recommends --download-only install "$@"
"""

# Download missing packages; update the lists if the mirror no longer has those versions.
INSTALL = r"""
install() { apt-get -q -y --no-install-recommends install "$@"; }
install "$@" || { apt-get -q update && install "$@"; }
"""

SETUP = """
set -eu
useradd --create-home --shell /bin/bash grid
useradd --create-home --shell /bin/bash lab
echo 'lab ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/lab
chmod 440 /etc/sudoers.d/lab
"""
"""The ordinary users of a node. `lab` is the usual login and has sudo, as on a cloud image; `grid` has no rights."""


@dataclass(frozen=True, slots=True)
class Recipe:
    """A Debian suite or another recipe, extra packages, a setup script, and packages to put into apt's cache."""

    name: str
    base: str | Recipe
    packages: tuple[str, ...]
    setup: str
    cached: tuple[str, ...] = ()

    @property
    def tag(self) -> str:
        """The image's full name, with the recipe's hash as its tag."""
        digest = hashlib.sha256(repr(astuple(self)).encode()).hexdigest()[:12]
        return f"{REPOSITORY}-{self.name}:{digest}"


# Packages that the shipped playbooks install.
PLAYBOOKS = (
    "aide",
    "auditd",
    "bubblewrap",
    "chrony",
    "crun",
    "dbus-user-session",
    "fail2ban",
    "fuse-overlayfs",
    "needrestart",
    "nftables",
    "podman",
    "python3",
    "python3-systemd",
    "rsync",
    "rsyslog",
    "slirp4netns",
    "sudo",
    "uidmap",
    "unattended-upgrades",
    "wireguard-go",
    "wireguard-tools",
)

_LOGIND = ("dbus-user-session", "libpam-systemd")
_ADDED = (*_LOGIND, "busybox", "iputils-ping", "nftables", "procps", "python3", "rsync", "sudo")

_BASE = Recipe(
    name="base",
    base="bookworm",
    packages=("dbus", "iproute2", "openssh-server", "systemd", "systemd-sysv"),
    setup=_MACHINE,
    cached=tuple(sorted({*PLAYBOOKS, *_ADDED, "python3-apt"})),
)

# numpy is for functions that run as jobs (test_job_functions.py).
NODE = Recipe(name="node", base=_BASE, packages=_ADDED, setup=SETUP, cached=("python3-numpy",))

NODE_13 = Recipe(
    name="node13",
    base=Recipe(name="base13", base="trixie", packages=_BASE.packages, setup=_MACHINE, cached=_BASE.cached),
    packages=_ADDED,
    setup=SETUP,
)
DEBIAN = {12: NODE, 13: NODE_13}
"""The default recipe for each Debian release."""

# New releases of systemd need cgroup v2. On a host with both versions, Docker mounts only v1.
_CGROUP_V2 = """
rm /sbin/init
cat > /sbin/init <<'INIT'
#!/bin/sh
[ -e /sys/fs/cgroup/cgroup.controllers ] || mount -t cgroup2 cgroup2 /sys/fs/cgroup
exec /lib/systemd/systemd
INIT
chmod 755 /sbin/init
"""

# A mirror may be a snapshot, and Debian 11 gets no new lists. Signatures are still checked.
_OLD_LISTS = """echo 'Acquire::Check-Valid-Until "false";' >/etc/apt/apt.conf.d/snapshot\n"""

# Under their usual names, as on Ubuntu since 25.10.
_RUST = """
set -eu
dpkg-divert --rename --divert /usr/bin/sudo.ws /usr/bin/sudo
dpkg-divert --rename --divert /usr/sbin/visudo.ws /usr/sbin/visudo
ln -s sudo-rs /usr/bin/sudo
ln -s ../bin/visudo-rs /usr/sbin/visudo
for path in /usr/lib/cargo/bin/coreutils/*; do [ ! -e "/usr/bin/${path##*/}" ] || ln -sf "$path" /usr/bin/; done
"""

_BASE_11 = Recipe("base11", "bullseye", _BASE.packages, _MACHINE + _OLD_LISTS)
_BASE_TESTING = Recipe(
    name="rust",
    base=Recipe("base-testing", "testing", _BASE.packages, _MACHINE + _OLD_LISTS + _CGROUP_V2),
    packages=("rust-coreutils", "sudo", "sudo-rs"),
    setup=_RUST,
)
NODE_11 = Recipe("node11", _BASE_11, _ADDED, SETUP)
NODE_TESTING = Recipe("testing", _BASE_TESTING, (*_ADDED, "openssh-client"), SETUP)
"""Debian testing as it is when the image is built, with sudo-rs and the Rust coreutils."""

ADMIN_PASSWORD, ROOT_PASSWORD = "installed-7Qm2-admin", "installed-9Xk4-root"
"""The login secret of bare nodes. Distinctive, so that tests can search for leaks."""

# A machine as an installer leaves it: people log in with passwords.
# There is neither Python nor rsync nor a sudo rule.
BARE = Recipe(
    name="bare",
    base=_BASE,
    packages=_LOGIND,
    setup=f"""
set -eu
useradd --create-home --shell /bin/bash admin
printf '%s\\n' root:{ROOT_PASSWORD} admin:{ADMIN_PASSWORD} | chpasswd
echo 'PermitRootLogin yes' > /etc/ssh/sshd_config.d/installer.conf
""",
)
BARE_11 = replace(BARE, name="bare11", base=_BASE_11)
BARE_TESTING = replace(BARE, name="bare-testing", base=_BASE_TESTING)


def exists(recipe: Recipe) -> bool:
    """Whether Docker holds the image already. Needs a daemon that answers."""
    return docker("image", "inspect", recipe.tag, check=False).returncode == 0


def build(recipe: Recipe) -> None:
    """Build the image. A base recipe's image must exist.

    Raises LabError when debootstrap is missing or fails, or when we are not root.
    """
    if isinstance(recipe.base, Recipe):
        _extend(recipe.base.tag, recipe)
    elif os.geteuid() != 0:
        raise LabError("only root can make the image (debootstrap): run `tests/lab/lab image` as root once")
    else:
        _bootstrap(recipe.base, recipe)


def _bootstrap(suite: str, recipe: Recipe) -> None:
    # /var/tmp, because /tmp is often in memory or mounted without devices.
    with tempfile.TemporaryDirectory(prefix="gridtui-lab-", dir="/var/tmp") as folder:
        root = Path(folder) / "root"
        packages = f"--include={','.join(recipe.packages)}"
        mirror = [MIRROR] if MIRROR else []
        call(["debootstrap", "--variant=minbase", packages, suite, str(root), *mirror], timeout=900)
        call(["chroot", str(root), "/bin/sh", "-c", recipe.setup], timeout=300)
        if recipe.cached:
            call(["chroot", str(root), "/bin/sh", "-c", FETCH, "fetch", *recipe.cached], timeout=300)
        _import(root, recipe.tag)


def _extend(base: str, recipe: Recipe) -> None:
    """Make it in a container of the image `base`."""
    maker = f"{recipe.tag.replace(':', '-')}-maker"
    docker("rm", "--force", maker, check=False)
    inside = ("exec", "--env=DEBIAN_FRONTEND=noninteractive", "--env=PIP_CERT=/run/authorities", maker, "sh", "-c")
    try:
        options = "--network=host", f"--volume={AUTHORITIES}:/run/authorities:ro"
        docker("run", "--detach", f"--name={maker}", *options, base, "sleep", "infinity")
        if recipe.packages:
            docker(*inside, INSTALL, "install", *recipe.packages, timeout=1500)
        docker(*inside, recipe.setup, timeout=300)
        if recipe.cached:
            docker(*inside, FETCH, "fetch", *recipe.cached, timeout=300)
        docker("commit", '--change=CMD ["/sbin/init"]', maker, recipe.tag, timeout=300)
    finally:
        docker("rm", "--force", maker, check=False, timeout=120)


def _import(root: Path, tag: str) -> None:
    """Hand a root folder to Docker as an image of one layer, under `tag`."""
    with subprocess.Popen(
        ["tar", "--numeric-owner", "--one-file-system", "-C", str(root), "-c", "."],
        stdout=subprocess.PIPE,
        env=ENV,
    ) as tar:
        done = subprocess.run(
            ["docker", "import", '--change=CMD ["/sbin/init"]', "-", tag],
            stdin=tar.stdout,
            capture_output=True,
            timeout=300,
            env=ENV,
            check=False,
        )
    if done.returncode or tar.returncode:
        raise LabError(f"docker import: {done.stderr.decode(errors='replace').strip()}")
