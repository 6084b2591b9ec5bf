"""Homes on NFS, on nodes with their own kernel.

node3 exports them with `root_squash`, and has a quota for each user.
"""

from shlex import quote

from . import controller, image, kernel
from .lab import SUBNET

IMAGE = image.Recipe(
    "nfs",
    kernel.IMAGES[12],
    ("nfs-kernel-server", "quota"),
    "systemctl disable nfs-server quotarpc; systemctl mask nfs-blkmap; mkdir /export",
)
SERVER = "node3"
CLIENTS = ("node1", "node2")


def sh(lab, node, script, **options):
    return lab.run(node, ["sh", "-ec", script], timeout=300, **options).stdout


def share_homes(lab):
    """Start the three nodes. A short lease lets clients go on soon after the server's restart."""
    lab.up(3)
    sh(
        lab,
        SERVER,
        f"""modprobe quota_v2; mkfs.ext4 -q -O quota /dev/ubdb; mount -o usrquota /dev/ubdb /export; \
cp -a /home/. /export
        echo '/export {SUBNET}(rw,root_squash,no_subtree_check)' >/etc/exports
        printf '[nfsd]\\nlease-time=10\\ngrace-time=10\\n' >/etc/nfs.conf.d/lab.conf; systemctl start nfs-server""",
    )
    for node in CLIENTS:
        sh(lab, node, f"echo '{lab.node(SERVER).address}:/export /home nfs4 hard 0 0' >>/etc/fstab; mount /home")


def install_gridtui(lab, node):
    """Show this environment to a node, through its container."""
    paths = controller.INSTALLATION
    controller.copy(lab.node(node).container, *paths)
    for path in paths:
        source = quote(str(path.resolve()))
        target = quote(str(path))
        sh(lab, node, f"mkdir -p {target}; mount -t hostfs -o ro,{source} none {target}; chmod a+x /root")
