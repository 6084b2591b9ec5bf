"""Tell physical disks and network interfaces from virtual ones, so that no byte is counted twice.

A device with a driver has a `device` link in /sys/class/net/NAME or /sys/block/NAME. Bridges, bonds, veth, VLANs,
tunnels, loop, RAM, device-mapper and md devices have none, and their traffic also passes a physical device. If no
device has a link, as in containers or with a restricted /sys, they are classified by name. An interface whose master
has a driver, such as a virtual function on Hyper-V, is counted through that master.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache

from .frame import Tier
from .probe import Probe, lines

MAX_DEVICES = 1024
"""The most disks, and also the most interfaces, that are counted."""

_LINE = re.compile(rb"(net|disk) ([!-.0-~]{1,64})")  # a name is printable ASCII without `/`
NOT_A_NET = re.compile(
    rb"lo|(?:veth|docker|br-|virbr|vnet|tun|tap|wg|bond|team|dummy|ifb|vxlan|flannel|cni|cali|cilium|lxc|lxd|kube"
    rb"|nodelocaldns|tailscale|zt|sit|gre|ip6|ovs|macv|ipvlan|vmnet|podman).*|.*[.@].*"
)
"""The names of virtual interfaces, and of VLANs such as `eth0.7`."""
NOT_A_DISK = re.compile(
    rb"(?:loop|ram|dm-|md|zram|sr|fd|nbd|drbd|zd).*"
    rb"|(?:[sv]d|hd|xvd)[a-z]+\d+|(?:nvme\d+n\d+|mmcblk\d+)p\d+|mmcblk\d+(?:boot|rpmb).*"
)
"""The names of virtual disks, and of partitions such as `sda1` or `nvme0n1p2`."""


@dataclass(frozen=True, slots=True)
class Devices:
    """Names of physical devices. If a set is empty, devices are classified by name."""

    nets: frozenset[bytes] = frozenset()
    disks: frozenset[bytes] = frozenset()

    def net(self, name: bytes) -> bool:
        """Whether this network interface is physical, so that its bytes count."""
        return name in self.nets if self.nets else NOT_A_NET.fullmatch(name) is None

    def disk(self, name: bytes) -> bool:
        """Whether this block device is a whole, physical disk, so that its bytes count."""
        return name in self.disks if self.disks else NOT_A_DISK.fullmatch(name) is None


@lru_cache(16)  # most nodes have the same devices
def parse(text: bytes) -> Devices:
    """Parse the lines `net NAME` and `disk NAME`."""
    names: dict[bytes, set[bytes]] = {b"net": set(), b"disk": set()}
    for line in lines(text, limit=2 * MAX_DEVICES):
        if match := _LINE.fullmatch(line):
            kind, name = match.groups()
            names[kind].add(name)
    return Devices(frozenset(names[b"net"]), frozenset(names[b"disk"]))


PROBE = Probe("devices", Tier.FAST, parse, sections=("devices",))
