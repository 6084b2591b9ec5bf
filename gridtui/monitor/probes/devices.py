"""Identify physical disks and network interfaces, so that no byte is counted twice. Starts no process on the node.

A device with a driver has a `device` link in /sys/class/net/NAME or /sys/block/NAME. Bridges, bonds, veth, VLANs, tunnels, loop, RAM,
device-mapper and md devices have none, and their traffic also passes a physical device. If no device has a link (containers, restricted
/sys), they are classified by name. An interface whose master has a driver (a virtual function on Hyper-V) is counted through that master.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache

from .frame import Tier
from .probe import Probe, lines

MAX_DEVICES = 1024
"""Per kind."""

_LINE = re.compile(rb"(net|disk) ([!-.0-~]{1,64})")
NOT_A_NET = re.compile(
    rb"lo|(?:veth|docker|br-|virbr|vnet|tun|tap|wg|bond|team|dummy|ifb|vxlan|flannel|cni|cali|cilium|lxc|lxd|kube|nodelocaldns|tailscale|zt|sit|gre|ip6|ovs|macv|ipvlan|vmnet|podman).*|.*[.@].*"
)
NOT_A_DISK = re.compile(
    rb"(?:loop|ram|dm-|md|zram|sr|fd|nbd|drbd|zd).*|(?:[sv]d|hd|xvd)[a-z]+\d+|(?:nvme\d+n\d+|mmcblk\d+)p\d+|mmcblk\d+(?:boot|rpmb).*"
)


@dataclass(frozen=True, slots=True)
class Devices:
    """Names of physical devices. If a set is empty, devices are classified by name."""

    nets: frozenset[bytes] = frozenset()
    disks: frozenset[bytes] = frozenset()

    def net(self, name: bytes) -> bool:
        """Whether this interface's bytes count."""
        return name in self.nets if self.nets else NOT_A_NET.fullmatch(name) is None

    def disk(self, name: bytes) -> bool:
        """Whether this block device's bytes count."""
        return name in self.disks if self.disks else NOT_A_DISK.fullmatch(name) is None


@lru_cache(16)  # most nodes have the same devices
def parse(text: bytes) -> Devices:
    """The section's lines `net NAME` and `disk NAME`."""
    names: dict[bytes, set[bytes]] = {b"net": set(), b"disk": set()}
    for line in lines(text, 2 * MAX_DEVICES):
        if match := _LINE.fullmatch(line):
            names[match[1]].add(match[2])
    return Devices(frozenset(names[b"net"]), frozenset(names[b"disk"]))


PROBE = Probe("devices", Tier.FAST, parse, sections=("devices",))
