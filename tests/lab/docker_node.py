"""A lab node with a Docker daemon of its own, for the fixture `docker_lab`.

Debian 12 has Docker 20.10 with Compose 1, and Debian 13 has Docker 26.1 with Compose 2. The login `lab` is in the group
`docker`, and `grid` is not. The daemon has one image, `busybox`. Its containers survive `lab.restart`.

For more packages, give the test module `IMAGES` with recipes that are based on these.
"""

from __future__ import annotations

from collections.abc import Sequence

from . import image
from .lab import Lab, Node

_SETUP = r"""
set -eu
usermod --append --groups docker lab

# The node's cgroups are mounted read-only, and Docker must create one for each container. They are the node's own
# part of the host's cgroups, because it has a cgroup namespace.
rm /sbin/init
cat > /sbin/init <<'INIT'
#!/bin/sh
for folder in $(awk '$3 ~ /^cgroup2?$/ { print $2 }' /proc/mounts); do
    mount -o remount,bind,rw "$folder"
done
exec /lib/systemd/systemd
INIT
chmod 755 /sbin/init

# The files of the image busybox. No registry is needed.
root=$(mktemp -d)
mkdir "$root/bin" "$root/etc"
mkdir -m 1777 "$root/tmp"
chmod 755 "$root"
cp /bin/busybox "$root/bin/"
chroot "$root" /bin/busybox --install -s /bin
tar -C "$root" -cf /opt/busybox.tar .
rm -r "$root"
"""
_PACKAGES = ("docker-compose", "busybox-static", "iptables")
_PROGRAMS = {
    12: image.Recipe("docker-packages12", image.NODE, ("docker.io", *_PACKAGES), setup=""),
    13: image.Recipe("docker-packages13", image.NODE_13, ("docker.io", "docker-cli", *_PACKAGES), setup=""),
}
IMAGES = {release: image.Recipe(f"docker{release}", base, (), _SETUP) for release, base in _PROGRAMS.items()}
WITH_PODMAN = {
    release: image.Recipe(f"podman-packages{release}", base, ("crun", "podman", "uidmap"), setup="")
    for release, base in IMAGES.items()
}
"""Both engines: Podman is 4.3 on Debian 12, and 5.4 on Debian 13."""

# An overlay file system cannot be stored on another one, such as the node's root.
_VOLUMES = ("/var/lib/docker", "/var/lib/containerd", "/var/lib/containers", "/srv")
_IMPORT_BUSYBOX = "docker image inspect busybox || docker import /opt/busybox.tar busybox"
_THAW = "echo THAWED | tee /sys/fs/cgroup/freezer/*/*/freezer.state"


class DockerLab(Lab):
    """A lab whose nodes run Docker. Their /srv can hold another data-root."""

    def up(self, count: int = 1) -> None:
        super().up(count)
        for node in self.nodes:
            self.run(node.name, ["sh", "-c", _IMPORT_BUSYBOX], timeout=120)

    def _remove(self, nodes: Sequence[Node]) -> None:
        # With cgroup v1, a paused container cannot be killed, and so its node would never end.
        for node in nodes:
            self.run(node.name, ["sh", "-c", _THAW], check=False)
        super()._remove(nodes)

    def _create(self, node: Node, options: Sequence[str] = (), command: Sequence[str] = ()) -> None:
        volumes = [f"--volume={path}" for path in _VOLUMES]
        super()._create(node, [*options, *volumes], command)
