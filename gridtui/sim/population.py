"""Names, roles, sites, hardware and faults of the simulated nodes.

The fleet depends only on node count, seed and `calm`, so runs are repeatable. The first twelve nodes are fixed, so that
small demos show most faults. The rest follow a pattern, with random faults. "Boards" (the role `pi`) are small
computers at remote sites, and each such site has a gateway (the role `gw`).
"""

from __future__ import annotations

import ipaddress
import random
from collections import Counter
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cache

USER = "sim"
"""The login user of simulated nodes."""


class SimFault(StrEnum):
    """A deliberate problem of a simulated node."""

    DISK = "disk"
    """A file system is nearly full."""
    LOAD = "load"
    """The load is about four times the number of CPUs."""
    UNIT = "unit"
    """A systemd unit failed."""
    HOT = "hot"
    """A GPU runs hot."""
    SLOW = "slow"
    """Replies are delayed."""
    CLOCK = "clock"
    """The clock is off."""
    DIES = "dies"
    """Goes down and reboots periodically.

    The kernel answers ICMP for all of 127.0.0.0/8, so the failing layer is TCP.
    """
    OUTAGE = "outage"
    """A gateway that periodically goes down with its whole site."""
    BEHIND = "behind"
    """Behind a gateway with OUTAGE."""
    UNKNOWN_KEY = "stranger"
    """The host key is not in known_hosts."""
    CHANGED_KEY = "impostor"
    """The host key differs from known_hosts."""
    MAINTENANCE = "maintenance"
    """In maintenance."""
    REBOOT = "reboot"
    """Needs a reboot."""


@dataclass(frozen=True, slots=True)
class Volume:
    """A mounted local file system. Sizes in bytes; `used` is a share from 0 to 1."""

    device: str
    mount: str
    kind: str
    size: int
    used: float
    inodes: float
    """The share of inodes in use."""


@dataclass(frozen=True, slots=True)
class GpuModel:
    """A graphics card: `memory` in MiB, `watts` at full load."""

    name: str
    memory: int
    watts: int


@dataclass(frozen=True, slots=True)
class Hardware:
    """A role's hardware. `busy` is the mean CPU share; `threads` is per core."""

    cpu_model: str
    vendor: str
    product: str
    arch: str
    virt: str
    cores: int
    threads: int
    sockets: int
    memory: int
    """Bytes."""
    swap: int
    volumes: tuple[Volume, ...]
    disks: tuple[str, ...]
    nics: tuple[tuple[str, float], ...]
    """Name and usual mean traffic, bytes a second."""
    gpus: tuple[GpuModel, ...] = ()
    sensors: bool = True
    pressure: bool = True
    busy: float = 0.25
    os: str = "debian"
    os_version: str = "12"
    os_name: str = "Debian GNU/Linux 12 (bookworm)"
    kernel: str = "6.1.0-28-amd64"
    services: tuple[str, ...] = ()
    """Process names, busiest first."""

    @property
    def cpus(self) -> int:
        return self.cores * self.threads


@dataclass(frozen=True, slots=True)
class NodeProfile:
    """One simulated node."""

    index: int
    name: str
    role: str
    site: str
    rack: str
    address: str
    hardware: Hardware
    faults: frozenset[SimFault] = frozenset()
    parent: str | None = None
    labels: dict[str, str] = field(default_factory=dict)


_GIB = 1 << 30
_ROOT = Volume("/dev/vda1", "/", "ext4", 40 * _GIB, 0.35, 0.12)
_NVME = Volume("/dev/nvme0n1p2", "/", "ext4", 220 * _GIB, 0.31, 0.06)

HARDWARE: dict[str, Hardware] = {
    "web": Hardware(
        cpu_model="Intel Xeon Processor (Icelake)",
        vendor="QEMU",
        product="Standard PC (Q35 + ICH9, 2009)",
        arch="x86_64",
        virt="kvm",
        cores=4,
        threads=1,
        sockets=1,
        memory=8 * _GIB,
        swap=1 * _GIB,
        volumes=(_ROOT,),
        disks=("vda",),
        nics=(("ens18", 4.0e6),),
        sensors=False,
        busy=0.28,
        services=("nginx", "php-fpm8.2", "varnishd", "redis-server"),
    ),
    "db": Hardware(
        cpu_model="AMD EPYC 7313P 16-Core Processor",
        vendor="Supermicro",
        product="AS-1114S-WN10RT",
        arch="x86_64",
        virt="none",
        cores=16,
        threads=1,
        sockets=1,
        memory=128 * _GIB,
        swap=8 * _GIB,
        volumes=(_NVME, Volume("/dev/nvme1n1", "/var/lib/postgresql", "xfs", 1800 * _GIB, 0.55, 0.01)),
        disks=("nvme0n1", "nvme1n1"),
        nics=(("enp65s0f0", 2.2e7),),
        busy=0.35,
        services=("postgres", "pgbouncer", "node_exporter", "wal-g"),
    ),
    "render": Hardware(
        cpu_model="AMD Ryzen 9 7950X 16-Core Processor",
        vendor="ASUS",
        product="ProArt X670E-CREATOR WIFI",
        arch="x86_64",
        virt="none",
        cores=16,
        threads=2,
        sockets=1,
        memory=64 * _GIB,
        swap=0,
        volumes=(_NVME, Volume("/dev/nvme1n1p1", "/scratch", "ext4", 930 * _GIB, 0.48, 0.03)),
        disks=("nvme0n1", "nvme1n1"),
        nics=(("enp6s0", 6.0e6),),
        busy=0.2,
        os_version="13",
        os_name="Debian GNU/Linux 13 (trixie)",
        kernel="6.12.48+deb13-amd64",
        services=("blender", "rsync", "python3", "deadlineworker"),
    ),
    "gpu": Hardware(
        cpu_model="AMD EPYC 9354 32-Core Processor",
        vendor="Dell Inc.",
        product="PowerEdge R7625",
        arch="x86_64",
        virt="none",
        cores=32,
        threads=1,
        sockets=1,
        memory=384 * _GIB,
        swap=16 * _GIB,
        volumes=(_NVME, Volume("/dev/nvme1n1", "/data", "xfs", 7100 * _GIB, 0.62, 0.02)),
        disks=("nvme0n1", "nvme1n1"),
        nics=(("ens3f0np0", 8.0e7),),
        gpus=(GpuModel("NVIDIA L40S", 46068, 350), GpuModel("NVIDIA L40S", 46068, 350)),
        busy=0.3,
        os="ubuntu",
        os_version="24.04",
        os_name="Ubuntu 24.04.1 LTS",
        kernel="6.8.0-49-generic",
        services=("python3", "python3", "nvidia-persiste", "containerd"),
    ),
    "storage": Hardware(
        cpu_model="Intel(R) Xeon(R) Silver 4310 CPU @ 2.10GHz",
        vendor="HPE",
        product="ProLiant DL380 Gen10 Plus",
        arch="x86_64",
        virt="none",
        cores=12,
        threads=2,
        sockets=1,
        memory=96 * _GIB,
        swap=8 * _GIB,
        volumes=(_NVME, Volume("/dev/md0", "/srv", "xfs", 65000 * _GIB, 0.66, 0.04)),
        disks=("nvme0n1", "sda", "sdb", "sdc", "sdd"),
        nics=(("eno1np0", 6.0e7),),
        busy=0.15,
        services=("nfsd", "smbd", "borg", "mdadm"),
    ),
    "gw": Hardware(
        cpu_model="Intel(R) Celeron(R) N5105 @ 2.00GHz",
        vendor="Protectli",
        product="VP2420",
        arch="x86_64",
        virt="none",
        cores=4,
        threads=1,
        sockets=1,
        memory=8 * _GIB,
        swap=0,
        volumes=(Volume("/dev/sda2", "/", "ext4", 110 * _GIB, 0.12, 0.03),),
        disks=("sda",),
        nics=(("enp1s0", 2.5e6), ("wg0", 2.0e6)),
        busy=0.08,
        services=("unbound", "dnsmasq", "keepalived", "chronyd"),
    ),
    "pi": Hardware(
        cpu_model="Cortex-A76",
        vendor="",
        product="Raspberry Pi 5 Model B Rev 1.0",
        arch="aarch64",
        virt="none",
        cores=4,
        threads=1,
        sockets=1,
        memory=8 * _GIB,
        swap=200 << 20,
        volumes=(Volume("/dev/mmcblk0p2", "/", "ext4", 58 * _GIB, 0.27, 0.09),),
        disks=("mmcblk0",),
        nics=(("eth0", 9.0e4),),
        pressure=False,
        busy=0.12,
        kernel="6.6.51+rpt-rpi-2712",
        services=("python3", "mosquitto", "chronyd", "rpicam-vid"),
    ),
}
"""Hardware by role. VMs have no sensors and boards no PSI, which exercises unsupported metrics."""

_FIRST = ("web", "db", "gpu", "render", "web", "gw", "pi", "render", "pi", "web", "gpu", "storage")
"""The roles of the first nodes."""
_PATTERN = ("web", "render", "pi", "web", "render", "db", "pi", "web", "gpu", "render")
"""The roles of the later nodes, repeated."""
_SITES = ("harbour", "hill", "orchard", "mill", "quarry", "ferry", "chapel", "meadow")
_SITE_SIZE = 16
"""Boards behind one gateway."""

# The faults that the nodes with these indexes always have.
_FIXED_FAULTS: dict[int, SimFault] = {
    1: SimFault.DISK,
    2: SimFault.HOT,
    3: SimFault.LOAD,
    4: SimFault.DIES,
    6: SimFault.SLOW,
    7: SimFault.UNIT,
    9: SimFault.CLOCK,
    10: SimFault.MAINTENANCE,
    11: SimFault.REBOOT,
    19: SimFault.UNKNOWN_KEY,
    29: SimFault.CHANGED_KEY,
}
_RANDOM_FAULTS = (SimFault.DISK, SimFault.LOAD, SimFault.UNIT, SimFault.SLOW, SimFault.REBOOT)
_FAULT_RATE = 0.02
"""Probability that a later node has a fault."""
_OUTAGE_FROM = 24
"""Minimum fleet size for a gateway outage."""

_FIRST_ADDRESS = ipaddress.IPv4Address("127.77.0.1")
MAX_NODES = 60_000
"""Limited by the address range 127.77.0.0/16."""


def generate_population(count: int, seed: int = 0, calm: bool = False) -> tuple[NodeProfile, ...]:
    """Generate `count` nodes in address order. With `calm`, they have no faults. Raises ValueError."""
    if not 1 <= count <= MAX_NODES:
        raise ValueError(f"invalid node count {count}: must be from 1 to {MAX_NODES}")
    roles = _assign_roles(count)
    totals = Counter(roles)
    rng = random.Random(f"population {seed}")  # noqa: S311 - repeatable on purpose

    numbers: Counter[str] = Counter()
    profiles: list[NodeProfile] = []
    for index, role in enumerate(roles):
        numbers[role] += 1
        number = numbers[role]  # among the nodes of this role
        site, gateway = _place(role, number)
        width = max(2, len(str(totals[role])))  # with equal widths, names can be written as `web[01-20]`
        name = f"gw-{site}" if role == "gw" else f"{role}{number:0{width}d}"
        faults = set() if calm else _choose_faults(index, role, site, count, rng)
        rack = _name_rack(number) if gateway is None else "shelf"
        labels = {"site": site, "rack": rack, "role": role}
        if role == "gpu":
            labels["card"] = "l40s"
        address = _compute_address(index)
        profiles.append(
            NodeProfile(index, name, role, site, rack, address, HARDWARE[role], frozenset(faults), gateway, labels)
        )
    return tuple(profiles)


def find_distance(profile: NodeProfile) -> float:
    """Return a node's invented distance, which is its shortest round trip in seconds."""
    if SimFault.SLOW in profile.faults:  # a bad link
        seconds = 0.09
    elif profile.site != "centre":  # a remote site; its name's length makes the sites differ
        seconds = 0.002 * len(profile.site)
    elif profile.role in ("db", "storage"):  # the server room
        seconds = 0.0003
    else:  # the campus
        seconds = 0.0015
    spread = 1 + profile.index % 5 / 5  # from 1 to 1.8, so that neighbours differ
    return seconds * spread


def find_profile(address: str) -> NodeProfile | None:
    """Return the node that has this address in any fleet, or None. Its name and its random faults may differ."""
    try:
        offset = int(ipaddress.IPv4Address(address)) - int(_FIRST_ADDRESS)
    except ValueError:
        return None
    index = offset - 2 * (offset // 256)  # `_compute_address` skips two addresses in each block
    if not 0 <= index < MAX_NODES:
        return None
    count = min(MAX_NODES, 1 << index.bit_length())  # few distinct sizes, so that the cache stays small
    return _generate_cached(count)[index]


@cache
def _generate_cached(count: int) -> tuple[NodeProfile, ...]:
    return generate_population(count)


def _choose_faults(index: int, role: str, site: str, count: int, rng: random.Random) -> set[SimFault]:
    """Return the faults of one node in a fleet of `count` nodes."""
    is_remote = role in ("gw", "pi")
    faults = set()
    if index in _FIXED_FAULTS:
        faults.add(_FIXED_FAULTS[index])
    elif index >= len(_FIRST) and not is_remote and rng.random() < _FAULT_RATE:
        faults.add(rng.choice(_RANDOM_FAULTS))

    # In a fleet that is large enough, the first remote site has outages.
    if is_remote and site == _SITES[0] and count >= _OUTAGE_FROM:
        faults.add(SimFault.OUTAGE if role == "gw" else SimFault.BEHIND)
    return faults


def _name_rack(number: int) -> str:
    """Return the rack of the node with this number, such as `b3`. A row has five racks of four nodes."""
    row, position = divmod(number - 1, 20)
    letter = "abcdefgh"[row % 8]
    return f"{letter}{position // 4 + 1}"


def _compute_address(index: int) -> str:
    """Return the loopback address of a node. Those that end in .255 and .0 are skipped."""
    skipped = 2 * (index // 254)
    return str(_FIRST_ADDRESS + index + skipped)


def _assign_roles(count: int) -> list[str]:
    """Return the role of each node, with each gateway before its boards."""
    roles = list(_FIRST[:count])
    boards = roles.count("pi")
    gateways = roles.count("gw")
    step = 0
    while len(roles) < count:
        role = _PATTERN[step % len(_PATTERN)]
        are_sites_full = boards >= gateways * _SITE_SIZE
        if role == "pi" and are_sites_full:
            roles.append("gw")  # the board follows in the next round
            gateways += 1
            continue
        roles.append(role)
        step += 1
        if role == "pi":
            boards += 1
    return roles


def _place(role: str, number: int) -> tuple[str, str | None]:
    """Return a node's site, and the name of the gateway that it is behind, or None.

    `number` counts the nodes of this role, from 1. Only boards and gateways are outside the site `centre`.
    """
    if role not in ("gw", "pi"):
        return "centre", None
    if role == "gw":
        return _name_site(number - 1), None
    site = _name_site((number - 1) // _SITE_SIZE)
    return site, f"gw-{site}"


def _name_site(index: int) -> str:
    """Return the name of a remote site. When the names run out, they repeat with a number: `harbour2`."""
    repetition, position = divmod(index, len(_SITES))
    if repetition == 0:
        return _SITES[position]
    return f"{_SITES[position]}{repetition + 1}"
