"""A node's hardware, system and capabilities, collected once per connection by facts.sh.

That script uses only files that everybody can read, and commands that change nothing. It works in containers, on boards
without a DMI table, and with a restricted /proc. Unknown values are '' or 0. Each section of its output starts with
`@gridtui-facts NAME`. Formats: os-release(5), proc(5), sysfs, systemd-detect-virt(1).

The DMI table is the firmware's description of the machine, with its vendor and product. A capability is a word for
something that a node has, such as `docker` or `kvm`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache
from types import MappingProxyType
from typing import NamedTuple

from ...model import Facts, Unsupported, clean
from . import memory, uptime
from .cpu import CORES
from .probe import lines
from .shell import build_command, read_as_line

FACTS_LIMIT = 256 * 1024
"""Output limit in bytes."""

_MAX_GPUS = 256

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
"""Each installed program is a capability of the same name, unless `_CAPABILITY_NAMES` renames or drops it."""

_CAPABILITY_NAMES: Mapping[str, str] = MappingProxyType(
    {"systemctl": "", "qemu-system-x86_64": "qemu", "apt-get": "apt", "wg": "wireguard", "tpm2_quote": "tpm2-tools"}
)

INTERFACES = read_as_line("interfaces.sh") + "print_interfaces"
"""Shell code that describes the network interfaces. It is one line without single quotes."""


def facts_command() -> str:
    """Return the command that prints the facts, for `Connection.run`."""
    return build_command("interfaces.sh", "facts.sh", variables={"PROGRAMS": " ".join(PROGRAMS)})


def parse_facts(node: str, text: bytes, now: float) -> Facts:
    """Parse the output of `facts_command`, which may be incomplete. Never raises on invalid output."""
    sections = _split_sections(text[:FACTS_LIMIT])

    def read(name: str) -> bytes:
        return sections.get(name, b"")

    hostname, kernel, arch = _parse_uname(read("uname"))
    release = _parse_assignments(read("os"))
    dmi = _parse_assignments(read("dmi"))
    cpu = _parse_cpu(read("cpu"), read("topology"), _first_line(read("online")))
    ram = memory.parse(read("memory").strip(b"\n"))
    boot = uptime.parse(read("boot"), uptime=b"0.00 ")  # a dummy uptime: we only need the validated boot id
    container = _first_line(read("container"), max_length=32)
    capabilities = _find_capabilities(sections)
    extra = {
        "container": container,
        "confidential": _describe_confidentiality(capabilities),
        "network.cards": parse_cards(read("net")),
        "product.version": drop_placeholder(dmi.get("product_version", "")),
    }
    return Facts(
        node=node,
        time=now,
        hostname=hostname,
        os=release.get("ID", ""),
        os_version=release.get("VERSION_ID", ""),
        os_name=release.get("PRETTY_NAME", ""),
        kernel=kernel,
        arch=arch,
        virt=_identify_virtualisation(_first_line(read("virt"), max_length=32), container, dmi, read("flags")),
        vendor=drop_placeholder(dmi.get("sys_vendor", "")),
        product=drop_placeholder(dmi.get("product_name", "")) or _first_line(read("board")),
        cpu_model=cpu.model,
        cpus=cpu.logical,
        cores=cpu.cores,
        sockets=cpu.sockets,
        memory=0 if isinstance(ram, Unsupported) else ram.total,
        gpus=(*_list_nvidia_gpus(read("nvidia")), *_list_other_gpus(read("pci"))),
        boot_id="" if isinstance(boot, Unsupported) else boot.boot_id,
        capabilities=capabilities,
        shell=_first_line(read("shell")),
        extra=MappingProxyType({name: value for name, value in extra.items() if value}),
        interfaces=parse_interfaces(read("net")),
    )


def _split_sections(text: bytes) -> dict[str, bytes]:
    """Return the text of each section by its name. If a name is repeated, the first section counts."""
    # The added newline completes a heading at the very end of the text. What precedes the first heading is dropped.
    _, *pieces = re.split(rb"^@gridtui-facts ([a-z]{1,16})\n", text + b"\n", flags=re.M)
    sections: dict[str, bytes] = {}
    # The pieces are a section's name and its text, in turn.
    for name, body in zip(pieces[::2], pieces[1::2], strict=True):
        sections.setdefault(name.decode("ascii"), body)
    return sections


def _first_line(text: bytes, max_length: int = 128) -> str:
    """Return the first line that is not blank, sanitised and shortened, or "" if the first 64 lines are blank."""
    for line in lines(text, limit=64):
        if line.strip():
            return clean(line.strip(), max_length)
    return ""


def _parse_uname(text: bytes) -> list[str]:
    """Return the host name, the kernel's release and the architecture, from one line each. Missing ones are ""."""
    values = [clean(line.strip(), limit=128) for line in lines(text.strip(b"\n"), limit=3)]
    return [*values, "", "", ""][:3]


def _describe_confidentiality(capabilities: frozenset[str]) -> str:
    """Name the kind of confidential virtual machine that the node claims to be, or return "" if it is none.

    Such a machine's memory is encrypted against its host, by SEV-SNP of AMD or TDX of Intel.
    """
    for kind in ("sev-snp", "tdx"):
        if kind in capabilities:
            return f"{kind} (unverified)"
    return ""


_MAC = r"((?:[0-9a-f]{2}:){5}[0-9a-f]{2})"
_INTERFACE_FOLDER = r"/sys/class/net/([\w.-]{1,15})/"
# A line of `ip -o addr` with a lasting, global address, such as `2: eth0 inet 192.0.2.4/24 brd ... scope global eth0`.
_ADDRESS = re.compile(
    r"^\d+: ([\w.-]{1,15}) +inet6? ([0-9a-f.:]{2,45})(/\d{1,3}| peer) .*scope global(?!.* (?:temporary|deprecated))",
    re.M,
)
# `login CLIENT PORT SERVER PORT`, from $SSH_CONNECTION. The group is the node's address.
_LOGIN = re.compile(r"^login \S+ \d+ (?:::ffff:)?([0-9a-f.:]{2,45}) ", re.M)


def parse_interfaces(text: bytes) -> tuple[str, ...]:
    """Turn the output of `INTERFACES` into `Facts.interfaces`, whose entries are `NAME MAC ADDRESS/PREFIX`.

    The address of our login comes first. Unknown values are `-`.
    """
    listing = text[:FACTS_LIMIT].decode("ascii", "replace")
    # Such as `/sys/class/net/eth0/address:02:00:00:00:00:01`.
    macs = dict(re.findall(rf"^/sys/class/net/([^/]+)/address:{_MAC}$", listing, re.M))
    login = _LOGIN.search(listing)
    login_address = login[1] if login else ""

    login_entries = []
    other_entries = []
    for name, address, prefix in _ADDRESS.findall(listing):
        mac = macs.get(name, "-")
        # A point-to-point address is followed by ` peer` in place of a prefix such as `/24`.
        entry = f"{name} {mac} {address}" + prefix.removesuffix(" peer")
        if address == login_address:
            login_entries.append(entry)
        else:
            other_entries.append(entry)

    entries = login_entries + other_entries
    # Without the output of `ip`, we still know the address of our login.
    if not entries and login_address:
        return (f"- - {login_address}",)
    return tuple(entries[:32])


def parse_cards(text: bytes) -> str:
    """Find the network cards below each bridge, bond or VLAN in the output of `INTERFACES`.

    Return words `INTERFACE,CARD,MAC`, separated by spaces. A card in a bond gets two words, because it has two
    addresses: the bond's, and its own, to which it returns when the node is off.

    The output lists paths in /sys/class/net. `eth0/device` shows that eth0 is a card, and `br0/lower_eth0` shows that
    br0 lies on top of it. A line that ends in `eth0/address:MAC` has a hardware address.
    """
    listing = text[:FACTS_LIMIT].decode("ascii", "replace")
    cards = set(re.findall(_INTERFACE_FOLDER + "device", listing))
    all_links = re.findall(_INTERFACE_FOLDER + r"lower_([\w.-]{1,15})", listing)
    # The search ends at a card, even if that card lies on top of another interface.
    links = [(upper, lower) for upper, lower in all_links if upper not in cards]
    # In a container, a card has no `device`, so we recognise it by a name such as eth0.
    cards |= {lower for _, lower in links if re.fullmatch(r"eth\d+", lower)}
    # Pairs of an interface and a MAC, from the files `address` and `bonding_slave/perm_hwaddr`.
    macs = sorted(set(re.findall(_INTERFACE_FOLDER + r"[\w/]{1,32}:" + _MAC + "$", listing, re.M)))

    words = []
    names_with_address = dict.fromkeys(entry.split()[0] for entry in parse_interfaces(text))
    for name in names_with_address:
        own_cards = _find_interfaces_below(name, links) & cards
        words += [f"{name},{card},{mac}" for card, mac in macs if card in own_cards][:16]
    return " ".join(words)


def _find_interfaces_below(name: str, links: list[tuple[str, str]]) -> set[str]:
    """Return all interfaces that this one lies on, directly or not. `links` has pairs of an upper and a lower one."""
    below = set()
    level = {name}
    for _ in range(8):  # the kernel's limit of nesting
        level = {lower for upper, lower in links if upper in level}
        below |= level
    return below


_ASSIGNMENT = re.compile(rb"([A-Za-z_]{1,32})=(.*)")


def _parse_assignments(text: bytes) -> dict[str, str]:
    """Parse `NAME=value` lines, with the shell quoting of os-release(5)."""
    values: dict[str, str] = {}
    for line in lines(text, limit=128):
        if match := _ASSIGNMENT.fullmatch(line.strip()):
            name, value = match.groups()
            value = value.strip()
            is_quoted = len(value) >= 2 and value[:1] == value[-1:] and value[:1] in b"\"'"
            if is_quoted:
                # Drop the quotes, and each backslash that protects a special character.
                value = re.sub(rb"\\([$\"`\\])", rb"\1", value[1:-1])
            values[name.decode("ascii")] = clean(value, limit=128)
    return values


# Placeholders that board vendors leave in DMI tables.
_PLACEHOLDER = re.compile(
    r"(?i)to be filled by o\.?e\.?m\.?|system (?:manufacturer|product name|version)|default string"
    r"|not specified|none|o\.e\.m\.|0+|n/a|unknown"
)


def drop_placeholder(text: str) -> str:
    """Return a value of the DMI table, or "" if it is only a placeholder."""
    return "" if _PLACEHOLDER.fullmatch(text) else text


# A word in the DMI table of a virtual machine, and the name that systemd-detect-virt has for it.
_GUESTS = (
    ("kvm", "kvm"),
    ("qemu", "qemu"),
    ("vmware", "vmware"),
    ("virtualbox", "oracle"),
    ("xen", "xen"),
    ("google compute", "kvm"),
    ("amazon ec2", "amazon"),
)


def _identify_virtualisation(detected: str, container: str, dmi: Mapping[str, str], flags: bytes) -> str:
    """Return the kind of container or virtual machine, `none` for real hardware, or "" if that is unknown.

    `detected` is the answer of systemd-detect-virt, which prefers a container to a virtual machine. Without it, we use
    the container's marker files, the DMI table and the CPU's flags.
    """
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
    # Finding no sign of a virtual machine only means something if both sources could be read.
    return "none" if flags and product.strip() else ""


class _Cpu(NamedTuple):
    """The model of a node's processors, and how many logical CPUs, cores and sockets it has. Unknown numbers are 0."""

    model: str
    logical: int
    cores: int
    sockets: int


def _parse_cpu(cpuinfo: bytes, topology: bytes, online: str) -> _Cpu:
    """Combine /proc/cpuinfo with the counts from /sys and getconf, because each of them can be incomplete.

    `topology` has three lines with a number each: the cores, the cores as an older file in /sys counts them, and the
    sockets. `online` is the number of logical CPUs that getconf has printed. At most `CORES` logical CPUs are counted.
    """
    info = _parse_cpuinfo(cpuinfo)
    counts = [int(line) if re.fullmatch(rb"\d{1,5}", line.strip()) else 0 for line in lines(topology.strip(), limit=3)]
    cores, cores_by_old_file, sockets = [*counts, 0, 0, 0][:3]
    online_count = int(online) if re.fullmatch(r"[0-9]{1,5}", online) else 0
    return _Cpu(
        model=info.model,
        logical=min(info.logical or online_count, CORES),
        cores=cores or cores_by_old_file or info.cores,
        sockets=sockets or info.sockets,
    )


def _parse_cpuinfo(text: bytes) -> _Cpu:
    """Parse the lines `KEY : VALUE` of /proc/cpuinfo. The key for the model differs between architectures."""
    model = ""
    logical = 0
    cores: set[bytes] = set()
    sockets: set[bytes] = set()
    socket = b""
    for line in lines(text, limit=65536):
        key, _, value = line.partition(b":")
        key = key.strip()
        value = value.strip()
        if key == b"processor":
            logical += 1
        elif key in (b"model name", b"cpu model", b"Model", b"Hardware", b"uarch") and not model:
            model = clean(value, limit=128)
        elif key == b"physical id":
            socket = value[:16]
            sockets.add(socket)
        elif key == b"core id":
            cores.add(socket + b"/" + value[:16])  # the id of a core is unique only within its socket
    return _Cpu(model, logical, len(cores), len(sockets))


_DRM = re.compile(rb"/sys/class/drm/(card\d{1,3})/device/(vendor|device|product_name):(.{1,128})")
_VENDORS = {b"0x1002": "AMD", b"0x8086": "Intel"}
# nvidia-smi prints its errors on standard output too. Unlike a name, they may have a colon or end in a full stop.
_NVIDIA_ERROR = re.compile(rb"NVIDIA-SMI|No devices|NVML|^\[|:|\.\s*$")


def _list_nvidia_gpus(text: bytes) -> list[str]:
    """Return the names of the cards that nvidia-smi has listed."""
    names = [line for line in lines(text, limit=_MAX_GPUS) if not _NVIDIA_ERROR.search(line)]
    return [clean(name.strip(), limit=64) for name in names if name.strip()]


def _list_other_gpus(text: bytes) -> list[str]:
    """Return the names of the cards of AMD and Intel, from lines like `/sys/class/drm/card0/device/vendor:0x1002`.

    A card without a product name is named after its vendor and its device id.
    """
    cards: dict[bytes, dict[bytes, bytes]] = {}
    for line in lines(text, limit=_MAX_GPUS):
        if match := _DRM.fullmatch(line):
            card, file, value = match.groups()
            cards.setdefault(card, {})[file] = value.strip()

    names = []
    for files in cards.values():
        vendor = _VENDORS.get(files.get(b"vendor", b""))
        if vendor:
            product = clean(files.get(b"product_name", b""), limit=64)
            device_id = clean(files.get(b"device", b""), limit=16)
            names.append(product or f"{vendor} GPU {device_id}")
    return names


_WORD = re.compile(rb"[a-z0-9][a-z0-9_.+-]{0,31}")


def _find_capabilities(sections: Mapping[str, bytes]) -> frozenset[str]:
    """Return the words for what a node has: programs, devices, security modules and features of its CPU."""
    capabilities: set[str] = set()
    known_programs = {name.encode() for name in PROGRAMS}
    for line in lines(sections.get("programs", b""), limit=256):
        if line in known_programs:
            program = line.decode("ascii")
            capabilities.add(_CAPABILITY_NAMES.get(program, program))
    capabilities.discard("")  # the name of the programs that `_CAPABILITY_NAMES` drops

    # This section has one finished capability per line, such as `kvm`.
    for line in lines(sections.get("has", b""), limit=256):
        if _WORD.fullmatch(line):
            capabilities.add(line.decode("ascii"))

    security_modules = sections.get("lsm", b"").strip().split(b",")
    capabilities |= {name for name in ("landlock", "selinux", "apparmor") if name.encode() in security_modules}

    cpu_flags = set(sections.get("flags", b"").split())
    if b"tdx_guest" in cpu_flags:
        capabilities.add("tdx")
    if b"vmx" in cpu_flags or b"svm" in cpu_flags:  # the flags of Intel and of AMD
        capabilities.add("hardware-virtualisation")

    # Some confidential virtual machines have no device that shows this, because a further layer (a paravisor) hides it,
    # as on Azure. systemd 254 and later detect them, and the section `cvm` has its answer.
    confidential_kind = sections.get("cvm", b"").strip()
    if confidential_kind in (b"sev-snp", b"tdx"):
        capabilities.add(confidential_kind.decode())
    return _share(frozenset(capabilities))


@lru_cache(256)
def _share(capabilities: frozenset[str]) -> frozenset[str]:
    """Return an equal set that another node already has, if any, to save memory. The cache does the work."""
    return capabilities
