"""GPUs, their faults and their processes: NVIDIA through `nvidia-smi`, AMD through amdgpu's files in /sys.

With MIG (Multi-Instance GPU), an NVIDIA card is split into instances, each of which counts as a GPU here. A "claim" is
a job's reservation of a card.

Formats: `nvidia-smi --help-query-gpu` (CSV; MiB, °C, W, percent; missing values are `[N/A]` or `[Not Supported]`),
`nvidia-smi -q -x`, and the kernel's Documentation/gpu/amdgpu (bytes, percent) and hwmon/sysfs-interface (millidegrees,
microwatts).
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from ...model import FIRST_MIG_GPU, FIRST_SECONDARY_GPU, Reading, State, Unsupported, clean, name_gpu
from .frame import NVIDIA_TIMEOUT, Tier
from .probe import Probe, decimal, lines

MAX_GPUS = 256
MAX_PROCESSES = 512
BUSY_PERCENT = 20.0
"""Load above which a card is in use even without a known process."""
MIN_WORKING_MEMORY = 64 << 20
"""Bytes in use below which the load does not come from a program.

A card that nvidia-smi has just started shows 100 % while it clears its memory.
"""
IDLE_PERCENT = 2.0
"""Load up to which a card counts as idle, although a process holds it."""
DESKTOP_MEMORY = 4 << 30
"""Bytes that a desktop may use on a card that counts as free."""
DESKTOP_PROCESS_MEMORY = 1 << 30
"""Bytes up to which a process that computes and also draws (type C+G) is part of the desktop."""

_MIB = 1024 * 1024
_STATUS = re.compile(rb"status (\d{1,3})")
_INDEX = re.compile(rb"\d{1,2}")
_UUID = re.compile(rb"GPU-.*|[0-9a-f-]{36}|\[?N/A\]?")  # a Jetson's has no prefix
# An address on the PCI bus, such as `0000:01:00.0`.
_BUS = re.compile(rb"([0-9a-f]{4}:[0-9a-f]{2}:[0-9a-f]{2}\.\d)", re.I)
_MPS_SERVER = re.compile(r"(\S*/)?nvidia-cuda-mps-server( |$)")
"""The command of NVIDIA's Multi-Process Service. It only serves other processes, which are listed too."""
_DRIVER_FAULTS = (
    (b"version mismatch", "the NVIDIA driver and its library differ in version; fix: reboot to load the new driver"),
    (
        b"communicate with the NVIDIA driver",
        "the NVIDIA driver is not loaded; fix: install it for this kernel, then reboot",
    ),
)
_HUNG = (
    f"nvidia-smi does not answer within {NVIDIA_TIMEOUT} s; "
    "fix: reboot, or start nvidia-persistenced if it is only slow"
)
_LOST = "does not respond; fix: reboot, and check its power and seating if it happens again"
_UNLISTED = "is on the PCI bus, but nvidia-smi does not list it; fix: look for NVRM in dmesg, then reboot"
_NO_INSTANCES = "has MIG on, but no instances; fix: create them with `nvidia-smi mig -cgi PROFILE -C`, or turn MIG off"
_TIMED_OUT = (b"124", b"137")
"""Exit statuses of `timeout`."""


@dataclass(frozen=True, slots=True)
class GpuProcess:
    """A process that computes on a GPU."""

    pid: int
    memory: int | None = None
    user: str = ""
    """Empty if the node hides the process."""
    age: float | None = None
    job: str = ""
    """The key of the attempt, if the process belongs to a job."""
    command: str = field(default="", repr=False)
    """It may contain secrets: never store or log it."""
    ends_in: float | None = None
    """Only for the stand-in of a detached shell: the seconds until its job ends."""


@dataclass(frozen=True, slots=True)
class Gpu:
    """One card or MIG instance. Unreported values are None."""

    name: str
    uuid: str = ""
    share: float | None = None
    """Per cent of time in use. MIG instances do not report it."""
    memory: int | None = None
    memory_used: int | None = None
    memory_free: int | None = None
    """Bytes. Used plus free is less than the total, because the driver reserves some."""
    celsius: float | None = None
    watts: float | None = None
    index: int = 0
    """Index per vendor: from `nvidia-smi`, or in card order for AMD. -1 if the driver does not list the card."""
    bus: str = ""
    instance: int | None = None
    """The MIG device of the card."""
    secondary: bool = False
    """An AMD card beside NVIDIA's, whose indices overlap."""
    integrated: bool = False
    state: State = State.OK
    problem: str = ""
    processes: tuple[GpuProcess, ...] = ()
    claims: tuple[tuple[str, str], ...] = ()
    """The attempt and user of each job that has reserved the card, of any queue."""
    unified: bool = False
    """Whether it uses the main memory, as in a DGX Spark or Jetson. `memory_used` is then that of its processes."""
    lacks_instances: bool = False
    """Whether its `problem` is that MIG is on, but no instance is known."""
    detached: tuple[tuple[str, int], ...] = ()
    """The attempt of each of the `claims` that is a shell without a terminal, and the seconds until it ends."""

    @property
    def is_loaded(self) -> bool:
        """Whether the load is so high that a program must be using the card, even if we see no process."""
        is_empty = not self.unified and self.memory_used is not None and self.memory_used < MIN_WORKING_MEMORY
        return (self.share or 0) > BUSY_PERCENT and not is_empty

    @property
    def number(self) -> int:
        """The number that identifies the card among all of the node. `name_gpu` turns it into a name."""
        if self.instance is not None:
            return FIRST_MIG_GPU + 100 * self.index + self.instance
        return self._card_number

    @property
    def _card_number(self) -> int:
        """The `number` of the whole card, also for a MIG instance."""
        return FIRST_SECONDARY_GPU + self.index if self.secondary else self.index

    @property
    def key(self) -> str:
        """A text that identifies the hardware even if other cards are removed. Empty for a fault of the driver."""
        if self.bus or self.uuid:
            return self.bus or self.uuid
        return "" if self.index < 0 else str(self.number)

    @property
    def title(self) -> str:
        """The card's name in messages, such as `GPU 1 (NVIDIA A10)`."""
        if self.index < 0:
            return f"GPU {self.bus}"
        label = name_gpu(self._card_number)
        return f"GPU {label} ({self.name})"


def is_filled(memory: int | None, free: int | None, is_shared: bool = False) -> bool:
    """Whether more of a card's memory is in use than a desktop needs.

    `memory` and `free` are its total and free bytes. `is_shared` means that the card uses the node's main memory, whose
    usage says nothing about the card.

    In a container, filled memory is the only sign of the host's processes. A card is free if it has no `processes`, is
    not loaded (`Gpu.is_loaded`) and is not filled. playbooks/roles/reboot/files/gpus.sh decides the same on a node.
    """
    if is_shared or memory is None or free is None:
        return False
    return memory - free > min(memory / 2, DESKTOP_MEMORY)


def parse(
    nvidia: bytes, amd: bytes, pci: bytes = b"", apps: bytes = b"", owners: bytes = b"", types: bytes = b""
) -> tuple[Gpu, ...] | Unsupported:
    """Parse the sections that gpus.sh prints. Each may be empty.

    `nvidia` and `amd` describe the cards. `pci` has NVIDIA's devices on the PCI bus, and the node's main memory. `apps`
    has the processes on NVIDIA's cards: as XML if a card has MIG on, and otherwise as CSV. `owners` has the users and
    jobs of the processes, and the claims. `types` is XML that says which processes also draw.
    """
    gpus: list[Gpu] = []
    why_none = "no GPU"
    if nvidia.strip():
        gpus, why_none = _parse_nvidia(nvidia, pci)
    is_xml = b"<gpu id" in apps
    gpus = _add_xml(gpus, apps) if is_xml else _add_apps(gpus, apps)

    gpus += _parse_amd(amd, secondary=bool(gpus))
    gpus = _add_owners(gpus[:MAX_GPUS], owners)
    gpus = [_add_main_memory(gpu, pci) if gpu.unified else gpu for gpu in gpus]
    gpus = _drop_desktop(gpus, types + apps)  # with MIG, the types are in the XML of `apps`
    return tuple(gpus) or Unsupported(why_none)


# ---- NVIDIA ----


def _parse_nvidia(text: bytes, pci: bytes) -> tuple[list[Gpu], str]:
    """Return the cards, including broken ones, and the reason in case there is none.

    `text` is the output of nvidia-smi, followed by `status N`. `pci` lists NVIDIA's devices on the PCI bus.
    """
    *output, last_line = lines(text.rstrip(b"\n"), limit=2 * MAX_GPUS)
    status = _STATUS.fullmatch(last_line)
    if status is None or status[1] in _TIMED_OUT:  # the line is also missing if the time has run out
        return [_build_broken(bus="", problem=_HUNG)], ""
    gpus = _parse_cards(output)
    started_by_bus = _parse_pci(pci)
    # The reason is on standard output: `NVIDIA-SMI has failed because ...`, `No devices were found`.
    message = clean(b" ".join(output).strip(), limit=200) or "nvidia-smi exited with status " + status[1].decode()

    # If the node has cards, but nvidia-smi lists none, the driver is at fault.
    if not gpus:
        should_have_cards = bool(started_by_bus) or b"version mismatch" in text
        # It is no fault if the driver has started them all. They are then hidden from this login, as by Slurm.
        are_all_hidden = b"No devices" in text and all(started_by_bus.values())
        if should_have_cards and not are_all_hidden:
            return [_build_broken(bus="", problem=_explain_driver_fault(text, message))], ""

    # One lost card can fail the query for all. So a card only counts as missing if another one works.
    are_addresses_known = all(gpu.bus for gpu in gpus)
    if are_addresses_known and any(not gpu.problem for gpu in gpus):
        listed = {gpu.bus for gpu in gpus}
        for bus, is_started in started_by_bus.items():
            if not is_started and bus not in listed:
                gpus.append(_build_broken(bus, _UNLISTED))
    return gpus, message


def _parse_cards(output: list[bytes]) -> list[Gpu]:
    """Return the cards that nvidia-smi lists, and a broken one for each error that says that it has lost a card."""
    cards = map(_parse_card, output[:MAX_GPUS])
    gpus = [card for card in cards if card]
    for line in output:
        if b"determine the device handle" not in line:
            continue
        bus = _find_bus(line)
        if bus:
            gpus = [gpu for gpu in gpus if gpu.bus != bus]
            gpus.append(_build_broken(bus, _LOST))
        else:
            gpus.append(_build_broken(bus="", problem=f"a GPU {_LOST}"))
    return gpus


def _parse_pci(text: bytes) -> dict[str, bool]:
    """Return the address of each graphics card (class 0x03) on the PCI bus, and whether the driver has started it.

    Cards that have another driver, such as nouveau or that for virtual machines, are left out.
    """
    # Such as `0000:01:00.0 0x030000 nvidia started`: address, class, and the driver or `-` for none.
    rows = re.findall(rb"^([0-9a-f:.]{12}) 0x03\w+ (?:nvidia|-)( started)?$", text, re.M)
    return {bus.decode(): bool(started) for bus, started in rows[:MAX_GPUS]}


def _explain_driver_fault(output: bytes, message: str) -> str:
    """Return the problem and its fix for an nvidia-smi that lists no card. `message` is its sanitised output."""
    for sign, fault in _DRIVER_FAULTS:
        if sign in output:
            return fault
    error = message.rstrip(".")
    return f"nvidia-smi fails: {error}; fix: look for NVRM in dmesg, then reboot"


def _build_broken(bus: str, problem: str) -> Gpu:
    """Return a card that the driver does not list. Without a `bus`, it stands for a fault of the whole driver."""
    return Gpu("NVIDIA GPU", index=-1, bus=bus, state=State.CRITICAL, problem=problem)


def _find_bus(text: bytes) -> str:
    """Return the first PCI address in a text, or "" if it has none."""
    match = _BUS.search(text)
    return match[1].decode().lower() if match else ""


def _parse_card(line: bytes) -> Gpu | None:
    """Parse a line of `nvidia-smi --query-gpu`. Return None if it is something else, such as an error.

    It has nine fields: index, UUID, name and six values. Drivers from 450 on add five more. We count from the end,
    because a name may contain a comma.
    """
    fields = [field.strip() for field in line.split(b",")]
    if len(fields) < 9 or not _INDEX.fullmatch(fields[0]) or not _UUID.fullmatch(fields[1]):
        return None
    newer_fields = [b""] * 5
    if len(fields) >= 14:
        newer_fields = fields[-5:]
        fields = fields[:-5]
    index, uuid, *name_parts, share, total, used, free, celsius, watts = fields
    # The two slowdowns, by hardware and by software, are `Active` if the card is throttled because of heat.
    bus, ecc_errors, *slowdowns, mig_mode = newer_fields

    is_lost = bool(re.search(rb"GPU is lost|requires reset", line)) or total == b"[Unknown Error]"
    has_mig = mig_mode == b"Enabled"
    state, problem = _judge_card(is_lost, _parse_number(ecc_errors), is_too_hot=b"Active" in slowdowns, has_mig=has_mig)
    return Gpu(
        name=clean(b",".join(name_parts), limit=64),
        uuid="" if b"N/A" in uuid else clean(uuid, limit=64),
        share=_parse_percent(share),
        memory=_parse_mebibytes(total),
        memory_used=_parse_mebibytes(used),
        memory_free=_parse_mebibytes(free),
        celsius=_parse_number(celsius),
        watts=_parse_number(watts),
        index=int(index),
        bus=_find_bus(bus),
        state=state,
        problem=problem,
        unified=total in (b"[N/A]", b"[Not Supported]") and not has_mig,  # it has no memory of its own
        lacks_instances=problem == _NO_INSTANCES,
    )


def _judge_card(is_lost: bool, ecc_errors: float | None, is_too_hot: bool, has_mig: bool) -> tuple[State, str]:
    """Return the state of a card, and its worst problem or ""."""
    if is_lost:
        return State.CRITICAL, _LOST
    if ecc_errors:
        errors = "error" if ecc_errors == 1 else "errors"
        fix = "reboot, and replace it if they return"
        return State.CRITICAL, f"has {ecc_errors:.0f} uncorrected ECC {errors}; fix: {fix}"
    if is_too_hot:
        return State.WARNING, "slows down because it is too hot; fix: check its fans and the airflow"
    if has_mig:
        return State.WARNING, _NO_INSTANCES  # `_split_into_instances` clears this problem if it finds instances
    return State.OK, ""


def _add_main_memory(gpu: Gpu, text: bytes) -> Gpu:
    """Give a GPU without memory of its own the node's main memory, from two lines of /proc/meminfo in `text`."""
    match = re.search(rb"^MemTotal: +(\d{1,12}) kB\nMemAvailable: +(\d{1,12}) kB", text, re.M)
    if not match:
        return gpu
    used = sum(process.memory or 0 for process in gpu.processes)
    return replace(gpu, memory=int(match[1]) * 1024, memory_used=used, memory_free=int(match[2]) * 1024)


def _drop_desktop(gpus: list[Gpu], xml: bytes) -> list[Gpu]:
    """Remove the processes that do no real computing. `xml` has their types: C computes, and G draws.

    nvidia-smi lists terminals, browsers and window managers among the compute processes, because they use OpenCL or
    Vulkan.
    """
    types = re.findall(rb"<pid>(\d{1,9})</pid>\s*<type>([A-Z+]+)<", xml)
    drawing = {int(pid) for pid, kind in types if kind == b"C+G"}
    # A process is listed once for each card. If it only computes on one of them, it is no part of the desktop.
    drawing -= {int(pid) for pid, kind in types if b"G" not in kind}

    def computes(process: GpuProcess) -> bool:
        """Whether a process does real work: it belongs to a job, or is neither of the desktop nor the MPS server."""
        if process.job:
            return True
        is_desktop = process.pid in drawing and (process.memory or 0) <= DESKTOP_PROCESS_MEMORY
        return not is_desktop and not _MPS_SERVER.match(process.command)

    return [replace(gpu, processes=tuple(filter(computes, gpu.processes))) for gpu in gpus]


def _add_apps(cards: list[Gpu], text: bytes) -> list[Gpu]:
    """Give each card its processes, from lines `UUID, PID, MIB, NAME`."""
    rows = re.findall(rb"^([^,\n]+), *(\d{1,9}), *([^,\n]*),? *(.*)", text, re.M)
    by_uuid: dict[str, list[GpuProcess]] = {}
    for uuid, pid, memory, name in rows[:MAX_PROCESSES]:
        by_uuid.setdefault(clean(uuid, limit=64), []).append(_build_process(pid, memory, name))
    return [replace(gpu, processes=tuple(by_uuid.get(gpu.uuid, ()))) for gpu in cards]


def _build_process(pid: bytes, mebibytes: bytes, name: bytes) -> GpuProcess:
    """Return a process from the values of nvidia-smi. It puts a note such as `[Not Found]` in place of a name."""
    command = "" if name.startswith(b"[") else clean(name, limit=200)
    return GpuProcess(int(pid), _parse_mebibytes(mebibytes), command=command)


def _add_xml(cards: list[Gpu], xml: bytes) -> list[Gpu]:
    """Give each card its processes from `nvidia-smi -q -x`, and replace each partitioned card by its MIG instances.

    Only this format says which instance a process uses.
    """
    # Each element begins like `<gpu id="00000000:01:00.0">`.
    elements = xml.split(b"<gpu id")[1 : MAX_GPUS + 1]
    elements_by_bus = {_find_bus(element[:30]): element for element in elements}
    gpus = []
    for card in cards:
        gpus += _split_into_instances(card, elements_by_bus.get(card.bus, b""))
    return gpus


def _split_into_instances(card: Gpu, xml: bytes) -> list[Gpu]:
    """Return the MIG instances in the XML of one card, or else the card itself, with their processes."""
    devices_xml, *process_elements = xml.split(b"<process_info>", MAX_PROCESSES)
    processes = []  # pairs of the id of an instance and a process on it
    for element in process_elements:
        only_draws = b"<type>G<" in element
        if re.search(rb"<pid>\d{1,9}<", element) and not only_draws:
            pid, memory, name = _read_tags(element, b"pid", b"used_memory", b"process_name")
            processes.append((_read_instance_id(element), _build_process(pid, memory, name)))

    instance_elements = devices_xml.split(b"<mig_device>")[1:100]  # `Gpu.number` has room for 100 instances of a card
    if not instance_elements:
        return [replace(card, processes=tuple(process for _, process in processes))]
    # `_judge_card` warns about every card with MIG, because it cannot see the instances. This card has some.
    if card.lacks_instances:
        card = replace(card, state=State.OK, problem="", lacks_instances=False)

    instances = []
    for number, element in enumerate(instance_elements):
        total, used, free = map(_parse_mebibytes, _read_tags(element, b"total", b"used", b"free"))
        own_id = _read_instance_id(element)
        own = tuple(process for instance_id, process in processes if instance_id == own_id)
        instance = replace(card, instance=number, memory=total, memory_used=used, memory_free=free, processes=own)
        instances.append(instance)
        # Only the first instance has the temperature and power of the card, so that they count once.
        card = replace(card, celsius=None, watts=None)
    return instances


def _read_instance_id(element: bytes) -> list[bytes]:
    """Return the two numbers that identify a MIG instance, from its own XML element or from that of a process."""
    return _read_tags(element, b"gpu_instance_id", b"compute_instance_id")


def _read_tags(element: bytes, *tags: bytes) -> list[bytes]:
    """Return the text in each of these XML tags, without the unit ` MiB`. It is empty if the tag is missing."""
    texts = []
    for tag in tags:
        match = re.search(rb"<%s>(.*?)(?: MiB)?<" % tag, element)
        texts.append(match[1] if match else b"")
    return texts


def _parse_number(text: bytes) -> float | None:
    """Parse a number that is not negative. Return None for anything else, such as `[N/A]` or `[GPU is lost]`."""
    value = decimal(text)
    if value is None or value < 0:
        return None
    return value


def _parse_percent(text: bytes) -> float | None:
    """Like `_parse_number`, but at most 100."""
    value = _parse_number(text)
    return None if value is None else min(100.0, value)


def _parse_mebibytes(text: bytes) -> int | None:
    """Turn a number of MiB into bytes. Return None if it is no number."""
    value = _parse_number(text)
    return None if value is None else int(value) * _MIB


# ---- AMD ----

_AMD_VENDOR = b"0x1002"
# The number of a card, and the name and value of one of its files: `/sys/class/drm/card1/device/vendor:0x1002`.
# It also matches `.../device/PCI_SLOT_NAME=0000:02:00.0`, which is a line of the file uevent without `uevent:`.
_AMD_FILE = re.compile(rb"^\S*/card(\d{1,4})/device/(?:[\w/]+/)?(\w+)[:=](.*)", re.M)


def _parse_amd(text: bytes, secondary: bool) -> list[Gpu]:
    """Parse lines `PATH:VALUE` into AMD's cards. `secondary` says that the node also has cards of NVIDIA."""
    files_by_card: dict[bytes, dict[bytes, bytes]] = {}
    for card, name, value in _AMD_FILE.findall(text.replace(b"uevent:", b"")):
        files_by_card.setdefault(card, {})[name] = value.strip()
    processes_by_device = _parse_amd_processes(text)

    gpus: list[Gpu] = []
    for card in sorted(files_by_card, key=int)[:MAX_GPUS]:
        files = files_by_card[card]
        if files.get(b"vendor") == _AMD_VENDOR:
            # The file `dev` has the number of the render device, such as `226:128`.
            processes = processes_by_device.get(files.get(b"dev", b""), ())
            gpus.append(_build_amd_card(files, index=len(gpus), secondary=secondary, processes=processes))
    return gpus


def _parse_amd_processes(text: bytes) -> dict[bytes, tuple[GpuProcess, ...]]:
    """Return the processes that have memory on each card, by the number of its render device, such as `226:128`.

    The compute driver (kfd) names a card by an id. Three kinds of lines lead from a process to the render device:

        .../kfd/proc/PID/vram_CARD_ID:BYTES
        .../nodes/NODE/gpu_id:CARD_ID
        .../nodes/NODE/properties:drm_render_minor MINOR

    A NODE is an entry in the driver's list of devices. All render devices have the major number 226.
    """
    usages = re.findall(rb"/kfd/proc/(\d{1,9})/vram_(\d+):([1-9]\d{0,14})$", text, re.M)
    by_card_id: dict[bytes, list[GpuProcess]] = {}
    for pid, card_id, memory in usages[:MAX_PROCESSES]:
        by_card_id.setdefault(card_id, []).append(GpuProcess(int(pid), int(memory)))

    card_ids = dict(re.findall(rb"/nodes/(\d+)/gpu_id:(\d+)", text))
    by_device = {}
    for node, minor in re.findall(rb"/nodes/(\d+)/properties:drm_render_minor (\d+)", text):
        card_id = card_ids.get(node, b"")
        by_device[b"226:" + minor] = tuple(by_card_id.get(card_id, ()))
    return by_device


def _build_amd_card(files: dict[bytes, bytes], index: int, secondary: bool, processes: tuple[GpuProcess, ...]) -> Gpu:
    """Return a card from the content of its files in /sys, by their names.

    The other arguments become the fields of `Gpu` with the same names.
    """
    name = files.get(b"product_name") or b"AMD GPU " + files.get(b"device", b"")
    total = _parse_number(files.get(b"mem_info_vram_total", b""))
    used = _parse_number(files.get(b"mem_info_vram_used", b""))
    free = None
    if total is not None and used is not None:
        free = max(0, int(total) - int(used))
    millidegrees = decimal(files.get(b"temp1_input", b""))
    microwatts = _parse_number(files.get(b"power1_average", files.get(b"power1_input", b"")))

    # There are two signs of a GPU inside a processor. Only such a GPU reports the voltage of the northbridge
    # (amdgpu_pm.c). Not each of them does, so at most 1 GiB of memory counts as a sign too.
    has_northbridge = b"in1_input" in files
    has_little_memory = total is not None and total <= 1 << 30
    return Gpu(
        name=clean(name, limit=64).strip(),
        share=_parse_percent(files.get(b"gpu_busy_percent", b"")),
        memory=None if total is None else int(total),
        memory_used=None if used is None else int(used),
        memory_free=free,
        celsius=None if millidegrees is None else millidegrees / 1000,
        watts=None if microwatts is None else microwatts / 1e6,
        index=index,
        bus=_find_bus(files.get(b"PCI_SLOT_NAME", b"")),
        secondary=secondary,
        integrated=has_northbridge or has_little_memory,
        processes=processes,
    )


# ---- Both vendors ----

# The key of a job's attempt, such as `0abcdef0.12.3.1`.
_JOB_KEY = rb"([0-9a-f]{8}\.\d{1,9}\.(?:-|\d{1,9})\.\d{1,6})(?:-\d+)?"
# A line of ps: PID, user, age in seconds, command.
# A user's name may have spaces, as in `jane doe`; the padding after it shows where it ends.
_PS_LINE = re.compile(rb"^ *(\d{1,9}) +(\S+(?: \S+){0,4}?(?=  )|\S+) +(\d{1,10}) (.*)", re.M)
# The PID and the key, if the cgroup or the environment of a process names a job.
_JOB_OF_PROCESS = re.compile(rb"^/proc/(\d{1,9})/\w+:gridtui-" + _JOB_KEY, re.M)
# The key, the user, and the numbers of the cards, such as `0+1`. See jobs/runner/claims.sh.
_CLAIM = re.compile(rb"^claim \d+," + _JOB_KEY + rb",([^,\n]+)(?:,\d+){4},([\d+]+)$", re.M)
# The key, and the seconds that a detached shell has left. See jobs/runner/keep.sh.
_DETACHED = re.compile(rb"^claim \d+," + _JOB_KEY + rb",detached,\d+,\d+,(\d{1,10})$", re.M)


def _add_owners(cards: Iterable[Gpu], text: bytes) -> list[Gpu]:
    """Add the user, age, command and job to each process, and the claims of jobs to each card.

    `text` is the section `gpus.owners`, with lines of `_PS_LINE`, `_JOB_OF_PROCESS`, `_CLAIM` and `_DETACHED`.
    """
    ps_rows = {int(pid): (user, age, command) for pid, user, age, command in _PS_LINE.findall(text)}
    jobs_by_pid = {int(pid): job.decode() for pid, job in _JOB_OF_PROCESS.findall(text)}

    users_by_job = {}
    claims = []
    for job, user, numbers in _CLAIM.findall(text)[:MAX_PROCESSES]:
        users_by_job[job.decode()] = clean(user, limit=32)
        claims.append((job.decode(), clean(user, limit=32), numbers.decode().split("+")))

    seconds_left = {job.decode(): int(seconds) for job, seconds in _DETACHED.findall(text)}

    def describe(process: GpuProcess) -> GpuProcess:
        """Return the process with its user, age, job and command, or unchanged if ps has not listed it."""
        if process.pid not in ps_rows:
            return process
        account, age, command = ps_rows[process.pid]
        job = jobs_by_pid.get(process.pid, "")
        # Root's jobs run under temporary accounts, so we prefer the user in the job's claim.
        user = users_by_job.get(job) or clean(account, limit=32)
        return replace(process, user=user, age=float(age), job=job, command=clean(command.strip()))

    gpus = []
    for card in cards:
        own_claims = tuple((job, user) for job, user, numbers in claims if str(card.number) in numbers)
        detached = tuple((job, seconds_left[job]) for job, _user in own_claims if job in seconds_left)
        processes = tuple(map(describe, card.processes))
        gpus.append(replace(card, processes=processes, claims=own_claims, detached=detached))
    return gpus


def read_faults(gpus: Iterable[Gpu]) -> dict[str, Reading]:
    """Return the state and the problem of each card, by its key. These are the readings of the rule `gpu.state`.

    A fault of the whole driver has an empty key, and its text names no card.
    """
    readings = {}
    for gpu in gpus:
        text = f"{gpu.title} {gpu.problem}" if gpu.key else gpu.problem
        readings[gpu.key] = Reading(float(gpu.state), text)
    return readings


def metrics(value: tuple[Gpu, ...]) -> Mapping[str, float]:
    """Return the number of cards, their total power, and the highest of each other value that any card reports."""
    values_by_metric = {
        "gpu": [gpu.share for gpu in value if gpu.share is not None],
        "gpu.mem": [float(gpu.memory) for gpu in value if gpu.memory is not None],
        "gpu.mem.free": [float(gpu.memory_free) for gpu in value if gpu.memory_free is not None],
        "gpu.mem.used": _list_memory_shares(value),
        "gpu.temp": [gpu.celsius for gpu in value if gpu.celsius is not None],
        # The cards that Prometheus gets from NVIDIA's exporter (DCGM) have no bus and no problem.
        # Their state is unknown, so they are left out.
        "gpu.state": [float(gpu.state) for gpu in value if gpu.bus or gpu.problem],
    }
    listed_count = sum(gpu.index >= 0 for gpu in value)  # a card that the driver does not list has the index -1
    out = {"gpu.count": float(listed_count)}
    for name, values in values_by_metric.items():
        if values:
            out[name] = max(values)

    watts = [gpu.watts for gpu in value if gpu.watts is not None]
    if watts:
        out["gpu.power"] = sum(watts)
    return out


def _list_memory_shares(gpus: Iterable[Gpu]) -> list[float]:
    """Return the percent of its memory that is in use, for each card that reports this."""
    shares = []
    for gpu in gpus:
        if gpu.memory and gpu.memory_used is not None:
            percent = 100.0 * gpu.memory_used / gpu.memory
            shares.append(min(100.0, percent))
    return shares


PROBE = Probe(
    "gpus",
    Tier.GPU,
    parse,
    metrics,
    sections=("gpus.nvidia", "gpus.amd", "gpus.pci", "gpus.apps", "gpus.owners", "gpus.types"),
    variables={"NVIDIA_TIMEOUT": NVIDIA_TIMEOUT},
)
