"""A node's hardware, system and capabilities, collected once per connection.

Uses only world-readable files and read-only commands. Works in containers, on boards without DMI (through the device tree) and with a
restricted /proc; unknown values are '' or 0. Each section starts with `@gridtui-facts NAME`. Formats: os-release(5), proc(5), sysfs,
systemd-detect-virt(1).
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache
from types import MappingProxyType

from ...model import Facts, Unsupported, clean
from . import memory, uptime
from .cpu import CORES
from .probe import lines
from .shell import build_command, read_as_line

FACTS_LIMIT = 256 * 1024
"""Output limit in bytes."""

_GPUS = 256

PROGRAMS: tuple[str, ...] = (
    "systemctl",
    "systemd-run",
    "docker",
    "podman",
    "nerdctl",
    "containerd",
    "crun",
    "runc",
    "bwrap",
    "nft",
    "iptables",
    "python3",
    "rsync",
    "tmux",
    "screen",
    "git",
    "curl",
    "tar",
    "zstd",
    "perl",
    "gcc",
    "make",
    "sudo",
    "doas",
    "slurmd",
    "condor_master",
    "kubelet",
    "apptainer",
    "singularity",
    "nvidia-smi",
    "rocm-smi",
    "qemu-system-x86_64",
    "virsh",
    "wg",
    "tc",
    "apt-get",
    "dnf",
    "apk",
    "pacman",
    "zypper",
    "tpm2_quote",
)
"""Each installed program is a capability of the same name, unless `_CAPABILITY_NAMES` renames it."""

_CAPABILITY_NAMES: Mapping[str, str] = MappingProxyType(
    {"systemctl": "", "qemu-system-x86_64": "qemu", "apt-get": "apt", "wg": "wireguard", "tpm2_quote": "tpm2-tools"}
)

INTERFACES = read_as_line("interfaces.sh") + "print_interfaces"
"""Shell code that describes the network interfaces. It is one line without single quotes."""


def facts_command() -> str:
    """Return the command that prints the facts, for `Connection.run`."""
    return build_command("interfaces.sh", "facts.sh", variables={"PROGRAMS": " ".join(PROGRAMS)})


def parse_facts(node: str, text: bytes, now: float) -> Facts:
    """Parse possibly incomplete output. Never raises on invalid output."""
    parts = _sections(text[:FACTS_LIMIT])

    def first(name: str, limit: int = 128) -> str:
        return clean(next((line.strip() for line in lines(parts.get(name, b""), 64) if line.strip()), b""), limit)

    names = [clean(line.strip(), 128) for line in lines(parts.get("uname", b"").strip(b"\n"), 3)] + ["", "", ""]
    release = _assignments(parts.get("os", b""))
    dmi = _assignments(parts.get("dmi", b""))
    cpu = _CpuInfo(parts.get("cpu", b""), parts.get("topology", b""), first("online"))
    ram = memory.parse(parts.get("memory", b"").strip(b"\n"))
    boot = uptime.parse(parts.get("boot", b""), b"0.00 ")
    capabilities = _capabilities(parts)
    extra = {
        name: value
        for name, value in (
            ("container", first("container", 32)),
            ("confidential", next((f"{kind} (unverified)" for kind in ("sev-snp", "tdx") if kind in capabilities), "")),
            ("network.cards", parse_cards(parts.get("net", b""))),
            ("product.version", drop_placeholder(dmi.get("product_version", ""))),
        )
        if value
    }
    return Facts(
        node=node,
        time=now,
        hostname=names[0],
        os=release.get("ID", ""),
        os_version=release.get("VERSION_ID", ""),
        os_name=release.get("PRETTY_NAME", ""),
        kernel=names[1],
        arch=names[2],
        virt=_virt(first("virt", 32), extra.get("container", ""), dmi, parts.get("flags", b"")),
        vendor=drop_placeholder(dmi.get("sys_vendor", "")),
        product=drop_placeholder(dmi.get("product_name", "")) or first("board"),
        cpu_model=cpu.model,
        cpus=cpu.logical,
        cores=cpu.cores,
        sockets=cpu.sockets,
        memory=0 if isinstance(ram, Unsupported) else ram.total,
        gpus=_gpus(parts),
        boot_id="" if isinstance(boot, Unsupported) else boot.boot_id,
        capabilities=capabilities,
        shell=first("shell"),
        extra=MappingProxyType(extra),
        interfaces=parse_interfaces(parts.get("net", b"")),
    )


def parse_interfaces(text: bytes) -> tuple[str, ...]:
    """Turn the output of `INTERFACES` into `Facts.interfaces`."""
    listing = text[:FACTS_LIMIT].decode("ascii", "replace")
    macs = dict(re.findall(r"^/sys/class/net/([^/]+)/address:((?:[0-9a-f]{2}:){5}[0-9a-f]{2})$", listing, re.M))
    rows = re.findall(
        r"^\d+: ([\w.-]{1,15}) +inet6? ([0-9a-f.:]{2,45})(/\d{1,3}| peer) .*scope global(?!.* (?:temporary|deprecated))",
        listing,
        re.M,
    )
    login = next(iter(re.findall(r"^login \S+ \d+ (?:::ffff:)?([0-9a-f.:]{2,45}) ", listing, re.M)), "")
    rows.sort(key=lambda entry: entry[1] != login)
    entries = (f"{name} {macs.get(name, '-')} {ip}{prefix.removesuffix(' peer')}" for name, ip, prefix in rows[:32])
    return tuple(entries) or ((f"- - {login}",) if login else ())


def parse_cards(text: bytes) -> str:
    """Find the cards below each bridge, bond or VLAN in the output of `INTERFACES`, as words `INTERFACE,CARD,MAC`.

    A card in a bond has two addresses: the bond's, and its own, to which it returns when the node is off.
    """
    listing = text[:FACTS_LIMIT].decode("ascii", "replace")
    path = r"/sys/class/net/([\w.-]{1,15})/"
    hardware = set(re.findall(path + "device", listing))
    links = [link for link in re.findall(path + r"lower_([\w.-]{1,15})", listing) if link[0] not in hardware]
    # In a container, a card has no device.
    hardware |= {lower for _, lower in links if re.fullmatch(r"eth\d+", lower)}
    macs = sorted(set(re.findall(path + r"[\w/]{1,32}:((?:[0-9a-f]{2}:){5}[0-9a-f]{2})$", listing, re.M)))
    words = []
    for name in dict.fromkeys(line.split()[0] for line in parse_interfaces(text)):
        level = {name}
        cards = set()
        for _ in range(8):  # the kernel's limit of nesting
            level = {lower for upper, lower in links if upper in level}
            cards |= level & hardware
        words += [f"{name},{card},{mac}" for card, mac in macs if card in cards][:16]
    return " ".join(words)


def _sections(text: bytes) -> dict[str, bytes]:
    pieces = re.split(rb"^@gridtui-facts ([a-z]{1,16})\n", text + b"\n", flags=re.M)
    sections: dict[str, bytes] = {}
    for name, body in zip(pieces[1::2], pieces[2::2], strict=True):
        sections.setdefault(name.decode("ascii"), body)
    return sections


_ASSIGNMENT = re.compile(rb"([A-Za-z_]{1,32})=(.*)")


def _assignments(text: bytes) -> dict[str, str]:
    """Parse `NAME=value` lines, with the shell quoting of os-release(5)."""
    values: dict[str, str] = {}
    for line in lines(text, 128):
        if match := _ASSIGNMENT.fullmatch(line.strip()):
            value = match[2].strip()
            if len(value) >= 2 and value[:1] == value[-1:] and value[:1] in b"\"'":
                value = re.sub(rb"\\([$\"`\\])", rb"\1", value[1:-1])
            values[match[1].decode("ascii")] = clean(value, 128)
    return values


# Placeholders that board vendors leave in DMI tables.
_EMPTY = re.compile(
    r"(?i)to be filled by o\.?e\.?m\.?|system (?:manufacturer|product name|version)|default string|not specified|none|o\.e\.m\.|0+|n/a|unknown"
)


def drop_placeholder(text: str) -> str:
    return "" if _EMPTY.fullmatch(text) else text


_GUESTS = (
    ("kvm", "kvm"),
    ("qemu", "qemu"),
    ("vmware", "vmware"),
    ("virtualbox", "oracle"),
    ("xen", "xen"),
    ("google compute", "kvm"),
    ("amazon ec2", "amazon"),
)


def _virt(detected: str, container: str, dmi: Mapping[str, str], flags: bytes) -> str:
    """Use `systemd-detect-virt`, which prefers a container to a VM, or else container marker files, DMI and CPU flags."""
    if re.fullmatch(r"[a-z0-9-]{2,32}", detected):
        return detected
    if container:
        return container
    product = " ".join((dmi.get("sys_vendor", ""), dmi.get("product_name", ""))).lower()
    for word, virt in _GUESTS:
        if word in product:
            return virt
    if re.search(rb"\bhypervisor\b", flags):
        return "vm-other"
    return "none" if flags and product.strip() else ""


class _CpuInfo:
    """CPU model and topology, combined from /proc/cpuinfo and /sys because either can be incomplete."""

    def __init__(self, info: bytes, topology: bytes, online: str) -> None:
        model = ""
        logical = 0
        physical: set[bytes] = set()
        packages: set[bytes] = set()
        package = b""
        for line in lines(info, 65536):
            key, _, value = line.partition(b":")
            key = key.strip()
            value = value.strip()
            if key == b"processor":
                logical += 1
            elif key in (b"model name", b"cpu model", b"Model", b"Hardware", b"uarch") and not model:
                model = clean(value, 128)
            elif key == b"physical id":
                package = value[:16]
                packages.add(package)
            elif key == b"core id":
                physical.add(package + b"/" + value[:16])
        counts = [
            int(line) if re.fullmatch(rb"\d{1,5}", line.strip()) else 0 for line in lines(topology.strip(), 3)
        ] + [0, 0, 0]
        count = int(online) if re.fullmatch(r"[0-9]{1,5}", online) else 0
        self.model = model
        self.logical = min(logical or count, CORES)
        self.cores = counts[0] or counts[1] or len(physical) or 0
        self.sockets = counts[2] or len(packages)


_DRM = re.compile(rb"/sys/class/drm/(card\d{1,3})/device/(vendor|device|product_name):(.{1,128})")
_VENDORS = {b"0x1002": "AMD", b"0x8086": "Intel"}


def _gpus(parts: Mapping[str, bytes]) -> tuple[str, ...]:
    models = [
        clean(line.strip(), 64)
        for line in lines(parts.get("nvidia", b""), _GPUS)
        # nvidia-smi prints errors on standard output too.
        if line.strip() and not re.search(rb"NVIDIA-SMI|No devices|NVML|^\[|:|\.\s*$", line)
    ]
    cards: dict[bytes, dict[bytes, bytes]] = {}
    for line in lines(parts.get("pci", b""), _GPUS):
        if match := _DRM.fullmatch(line):
            cards.setdefault(match[1], {})[match[2]] = match[3].strip()
    models += [
        clean(card.get(b"product_name", b""), 64) or f"{vendor} GPU {clean(card.get(b'device', b''), 16)}"
        for card in cards.values()
        if (vendor := _VENDORS.get(card.get(b"vendor", b"")))
    ]
    return tuple(models)


_WORD = re.compile(rb"[a-z0-9][a-z0-9_.+-]{0,31}")


def _capabilities(parts: Mapping[str, bytes]) -> frozenset[str]:
    capabilities: set[str] = set()
    known = {name.encode() for name in PROGRAMS}
    for line in lines(parts.get("programs", b""), 256):
        if line in known:
            word = line.decode("ascii")
            capabilities.add(_CAPABILITY_NAMES.get(word, word))
    for line in lines(parts.get("has", b""), 256):
        if _WORD.fullmatch(line):
            capabilities.add(line.decode("ascii"))
    modules = parts.get("lsm", b"").strip().split(b",")
    capabilities |= {name for name in ("landlock", "selinux", "apparmor") if name.encode() in modules}
    flags = set(parts.get("flags", b"").split())
    if flags & {b"tdx_guest"}:
        capabilities.add("tdx")
    # Guests behind a paravisor, as on Azure, have no device. systemd 254 and later detect them.
    kind = parts.get("cvm", b"").strip()
    if kind in (b"sev-snp", b"tdx"):
        capabilities.add(kind.decode())
    if flags & {b"vmx", b"svm"}:
        capabilities.add("hardware-virtualisation")
    capabilities.discard("")
    return _share(frozenset(capabilities))


@lru_cache(256)
def _share(capabilities: frozenset[str]) -> frozenset[str]:
    """Return an equal set that another node already has, if any."""
    return capabilities
