"""GPUs, their faults and their processes: NVIDIA through `nvidia-smi`, AMD through amdgpu's files in /sys.

Formats: `nvidia-smi --help-query-gpu` (CSV; MiB, °C, W, percent; missing values are `[N/A]` or `[Not Supported]`), `nvidia-smi -q -x`, and
the kernel's Documentation/gpu/amdgpu (bytes, percent) and hwmon/sysfs-interface (millidegrees, microwatts).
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
"""Bytes below which load is not a program's: a card that nvidia-smi has just started shows 100 % while it clears its memory."""
IDLE_PERCENT = 2.0
DESKTOP_MEMORY = 4 << 30
"""Bytes that a desktop may use on a card that counts as free."""
DESKTOP_PROCESS_MEMORY = 1 << 30
"""Bytes up to which a process that also draws, of the type C+G, is part of the desktop."""

_MIB = 1024 * 1024
_STATUS = re.compile(rb"status (\d{1,3})")
_INDEX = re.compile(rb"\d{1,2}")
_UUID = re.compile(rb"GPU-.*|[0-9a-f-]{36}|\[?N/A\]?")  # a Jetson's has no prefix
_BUS = re.compile(rb"([0-9a-f]{4}:[0-9a-f]{2}:[0-9a-f]{2}\.\d)", re.I)
_MPS_SERVER = re.compile(r"(\S*/)?nvidia-cuda-mps-server( |$)")
"""It only serves other processes, which are listed too."""
_DRIVER_FAULTS = (
    (b"version mismatch", "the NVIDIA driver and its library differ in version; fix: reboot to load the new driver"),
    (
        b"communicate with the NVIDIA driver",
        "the NVIDIA driver is not loaded; fix: install it for this kernel, then reboot",
    ),
)
_HUNG = f"nvidia-smi does not answer within {NVIDIA_TIMEOUT} s; fix: reboot, or start nvidia-persistenced if it is only slow"
_LOST = "does not respond; fix: reboot, and check its power and seating if it happens again"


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

    @property
    def is_loaded(self) -> bool:
        """Whether the load shows a program, which may be hidden."""
        is_empty = not self.unified and self.memory_used is not None and self.memory_used < MIN_WORKING_MEMORY
        return (self.share or 0) > BUSY_PERCENT and not is_empty

    @property
    def number(self) -> int:
        """Identifies the card among all of the node; see `name_gpu`."""
        if self.instance is not None:
            return FIRST_MIG_GPU + 100 * self.index + self.instance
        return self.index + FIRST_SECONDARY_GPU * self.secondary

    @property
    def key(self) -> str:
        """Identifies the hardware even if other cards are removed. Empty for a fault of the whole driver."""
        return self.bus or self.uuid or ("" if self.index < 0 else str(self.number))

    @property
    def title(self) -> str:
        """Such as `GPU 1 (NVIDIA A10)`."""
        if self.index < 0:
            return f"GPU {self.bus}"
        return f"GPU {name_gpu(self.index + FIRST_SECONDARY_GPU * self.secondary)} ({self.name})"


def is_filled(memory: int | None, free: int | None, is_shared: bool = False) -> bool:
    """Whether more memory is in use than a desktop needs. In a container, that is the only sign of the host's processes.

    A card is free without `processes`, `is_loaded` and this. playbooks/roles/reboot/files/gpus.sh decides the same on a node.
    """
    return not is_shared and memory is not None and free is not None and memory - free > min(memory / 2, DESKTOP_MEMORY)


def parse(
    nvidia: bytes, amd: bytes, pci: bytes = b"", apps: bytes = b"", owners: bytes = b"", types: bytes = b""
) -> tuple[Gpu, ...] | Unsupported:
    """Parse the sections that gpus.sh prints. Each may be empty."""
    gpus, reason = _parse_nvidia(nvidia, pci) if nvidia.strip() else ([], "no GPU")
    gpus = _add_xml(gpus, apps) if b"<gpu id" in apps else _add_apps(gpus, apps)
    gpus = _add_owners([*gpus, *_parse_amd(amd, secondary=bool(gpus))][:MAX_GPUS], owners)
    gpus = _drop_desktop([_add_main_memory(gpu, pci) if gpu.unified else gpu for gpu in gpus], types + apps)
    return tuple(gpus) or Unsupported(reason)


# ---- NVIDIA ----


def _parse_nvidia(text: bytes, pci: bytes) -> tuple[list[Gpu], str]:
    """Return the cards, including broken ones, and the reason in case there is none."""
    *listed, last = lines(text.rstrip(b"\n"), 2 * MAX_GPUS)
    status = _STATUS.fullmatch(last)
    if status is None or status[1] in (b"124", b"137"):
        return [_build_broken("", _HUNG)], ""
    gpus = [gpu for line in listed[:MAX_GPUS] if (gpu := _parse_card(line))]
    for line in listed:
        if b"determine the device handle" in line:
            bus = _find_bus(line)
            gpus = [gpu for gpu in gpus if not bus or gpu.bus != bus]
            gpus.append(_build_broken(bus, _LOST if bus else f"a GPU {_LOST}"))
    # Cards for virtual machines or under nouveau are not the driver's business.
    on_bus = {
        bus.decode(): bool(started)
        for bus, started in re.findall(rb"^([0-9a-f:.]{12}) 0x03\w+ (?:nvidia|-)( started)?$", pci, re.M)[:MAX_GPUS]
    }
    # The reason is on standard output: `NVIDIA-SMI has failed because ...`, `No devices were found`.
    message = clean(b" ".join(listed).strip(), 200) or f"nvidia-smi exited with status {status[1].decode()}"
    if not gpus and (on_bus or b"version mismatch" in text) and not (b"No devices" in text and all(on_bus.values())):
        other = f"nvidia-smi fails: {message.rstrip('.')}; fix: look for NVRM in dmesg, then reboot"
        return [_build_broken("", next((fault for sign, fault in _DRIVER_FAULTS if sign in text), other))], ""
    # A card that the driver has started is only hidden from this login, as by Slurm. One lost card can fail the query for all.
    if all(gpu.bus for gpu in gpus) and any(not gpu.problem for gpu in gpus):
        absent = "is on the PCI bus, but nvidia-smi does not list it; fix: look for NVRM in dmesg, then reboot"
        known = {gpu.bus for gpu in gpus}
        gpus += [_build_broken(bus, absent) for bus, started in on_bus.items() if not started and bus not in known]
    return gpus, message


def _build_broken(bus: str, problem: str) -> Gpu:
    return Gpu("NVIDIA GPU", index=-1, bus=bus, state=State.CRITICAL, problem=problem)


def _find_bus(text: bytes) -> str:
    match = _BUS.search(text)
    return match[1].decode().lower() if match else ""


def _parse_card(line: bytes) -> Gpu | None:
    # Take the values from the end, in case a product name contains a comma.
    fields = [field.strip() for field in line.split(b",")]
    if len(fields) < 9 or not _INDEX.fullmatch(fields[0]) or not _UUID.fullmatch(fields[1]):
        return None
    fields, (bus, ecc, *slowdown, mig) = (fields[:-5], fields[-5:]) if len(fields) >= 14 else (fields, [b""] * 5)
    share, total, used, free, celsius, watts = map(_plain, fields[-6:])
    state = State.CRITICAL
    problem = ""
    lacks_instances = False
    if re.search(rb"GPU is lost|requires reset", line) or fields[-5] == b"[Unknown Error]":
        problem = _LOST
    elif errors := _plain(ecc):
        problem = (
            f"has {errors:.0f} uncorrected ECC error{'s' * (errors != 1)}; fix: reboot, and replace it if they return"
        )
    elif b"Active" in slowdown:
        state = State.WARNING
        problem = "slows down because it is too hot; fix: check its fans and the airflow"
    elif mig == b"Enabled":
        state = State.WARNING
        problem = _NO_INSTANCES
        lacks_instances = True
    return Gpu(
        clean(b",".join(fields[2:-6]), 64),
        "" if b"N/A" in fields[1] else clean(fields[1], 64),
        _percent(share),
        _bytes(total),
        _bytes(used),
        _bytes(free),
        celsius,
        watts,
        int(fields[0]),
        _find_bus(bus),
        state=state if problem else State.OK,
        problem=problem,
        unified=fields[-5] in (b"[N/A]", b"[Not Supported]") and mig != b"Enabled",
        lacks_instances=lacks_instances,
    )


def _add_main_memory(gpu: Gpu, text: bytes) -> Gpu:
    match = re.search(rb"^MemTotal: +(\d{1,12}) kB\nMemAvailable: +(\d{1,12}) kB", text, re.M)
    if not match:
        return gpu
    used = sum(process.memory or 0 for process in gpu.processes)
    return replace(gpu, memory=int(match[1]) << 10, memory_used=used, memory_free=int(match[2]) << 10)


def _drop_desktop(gpus: list[Gpu], xml: bytes) -> list[Gpu]:
    """nvidia-smi lists terminals, browsers and window managers among the compute processes, because they use OpenCL or Vulkan."""
    types = re.findall(rb"<pid>(\d{1,9})</pid>\s*<type>([A-Z+]+)<", xml)
    drawing = {int(pid) for pid, kind in types if kind == b"C+G"}
    drawing -= {int(pid) for pid, kind in types if b"G" not in kind}

    def computes(process: GpuProcess) -> bool:
        is_desktop = process.pid in drawing and (process.memory or 0) <= DESKTOP_PROCESS_MEMORY
        return bool(process.job) or not (is_desktop or _MPS_SERVER.match(process.command))

    return [replace(gpu, processes=tuple(filter(computes, gpu.processes))) for gpu in gpus]


_NO_INSTANCES = "has MIG on, but no instances; fix: create them with `nvidia-smi mig -cgi PROFILE -C`, or turn MIG off"


def _add_apps(cards: list[Gpu], text: bytes) -> list[Gpu]:
    by_uuid: dict[str, list[GpuProcess]] = {}
    for uuid, pid, memory, name in re.findall(rb"^([^,\n]+), *(\d{1,9}), *([^,\n]*),? *(.*)", text, re.M)[
        :MAX_PROCESSES
    ]:
        by_uuid.setdefault(clean(uuid, 64), []).append(_build_process(pid, memory, name))
    return [replace(gpu, processes=tuple(by_uuid.get(gpu.uuid, ()))) for gpu in cards]


def _build_process(pid: bytes, mib: bytes, name: bytes) -> GpuProcess:
    return GpuProcess(int(pid), _bytes(_plain(mib)), command="" if name.startswith(b"[") else clean(name, 200))


def _add_xml(cards: list[Gpu], text: bytes) -> list[Gpu]:
    """Replace each partitioned card by its MIG instances. Only this format says which instance a process uses."""

    def read(element: bytes, *tags: bytes) -> list[bytes]:
        return [match[1] if (match := re.search(rb"<%s>(.*?)(?: MiB)?<" % tag, element)) else b"" for tag in tags]

    elements = {_find_bus(element[:30]): element for element in text.split(b"<gpu id")[1 : MAX_GPUS + 1]}
    ids = (b"gpu_instance_id", b"compute_instance_id")
    gpus = []
    for card in cards:
        devices, *rest = elements.get(card.bus, b"").split(b"<process_info>", MAX_PROCESSES)
        processes = [
            (read(other, *ids), _build_process(*read(other, b"pid", b"used_memory", b"process_name")))
            for other in rest
            if re.search(rb"<pid>\d{1,9}<", other) and b"<type>G<" not in other
        ]
        instances = devices.split(b"<mig_device>")[1:100]
        if not instances:
            gpus.append(replace(card, processes=tuple(process for _, process in processes)))
            continue
        if card.lacks_instances:
            card = replace(card, state=State.OK, problem="", lacks_instances=False)
        for number, element in enumerate(instances):
            total, used, free = (_bytes(_plain(value)) for value in read(element, b"total", b"used", b"free"))
            own = tuple(process for place, process in processes if place == read(element, *ids))
            gpus.append(replace(card, instance=number, memory=total, memory_used=used, memory_free=free, processes=own))
            card = replace(card, celsius=None, watts=None)  # count them once
    return gpus


def _plain(field: bytes) -> float | None:
    value = decimal(field)  # None for `[N/A]`, `[Not Supported]`, `[Unknown Error]`, `[GPU is lost]`, ...
    return value if value is not None and value >= 0 else None


def _percent(value: float | None) -> float | None:
    return None if value is None else min(100.0, value)


def _bytes(mib: float | None) -> int | None:
    return None if mib is None else int(mib) * _MIB


# ---- AMD ----


def _parse_amd(text: bytes, secondary: bool) -> list[Gpu]:
    cards: dict[bytes, dict[bytes, bytes]] = {}
    for card, name, value in re.findall(
        rb"^\S*/card(\d{1,4})/device/(?:[\w/]+/)?(\w+)[:=](.*)", text.replace(b"uevent:", b""), re.M
    ):
        cards.setdefault(card, {})[name] = value.strip()
    # The compute driver names a card by an id. Its topology leads from there to the render node.
    ids = dict(re.findall(rb"/nodes/(\d+)/gpu_id:(\d+)", text))
    minors = {
        b"226:" + minor: ids.get(node)
        for node, minor in re.findall(rb"/nodes/(\d+)/properties:drm_render_minor (\d+)", text)
    }
    users = re.findall(rb"/kfd/proc/(\d{1,9})/vram_(\d+):([1-9]\d{0,14})$", text, re.M)[:MAX_PROCESSES]
    gpus: list[Gpu] = []
    for _, files in sorted(cards.items(), key=lambda item: int(item[0]))[:MAX_GPUS]:
        if files.get(b"vendor") != b"0x1002":
            continue
        total = _plain(files.get(b"mem_info_vram_total", b""))
        used = _plain(files.get(b"mem_info_vram_used", b""))
        celsius = decimal(files.get(b"temp1_input", b""))
        watts = _plain(files.get(b"power1_average", files.get(b"power1_input", b"")))
        own_id = minors.get(files.get(b"dev", b""))
        gpus.append(
            Gpu(
                clean(files.get(b"product_name") or b"AMD GPU " + files.get(b"device", b""), 64).strip(),
                "",
                _percent(_plain(files.get(b"gpu_busy_percent", b""))),
                None if total is None else int(total),
                None if used is None else int(used),
                None if total is None or used is None else max(0, int(total) - int(used)),
                None if celsius is None else celsius / 1000,
                None if watts is None else watts / 1e6,
                len(gpus),
                _find_bus(files.get(b"PCI_SLOT_NAME", b"")),
                secondary=secondary,
                # Only APUs have the northbridge's voltage (amdgpu_pm.c), and not all of them.
                integrated=b"in1_input" in files or (total is not None and total <= 1 << 30),
                processes=tuple(GpuProcess(int(pid), int(size)) for pid, id, size in users if id == own_id),
            )
        )
    return gpus


# ---- both ----


def _add_owners(cards: Iterable[Gpu], text: bytes) -> list[Gpu]:
    """Add the output of ps, the job of each process, and the claims of jobs (see jobs/runner/claims.sh)."""
    key = rb"([0-9a-f]{8}\.\d{1,9}\.(?:-|\d{1,9})\.\d{1,6})(?:-\d+)?"
    listed = {int(row[0]): row[1:] for row in re.findall(rb"^ *(\d{1,9}) +(\S+) +(\d{1,10}) (.*)", text, re.M)}
    jobs = {int(pid): job.decode() for pid, job in re.findall(rb"^/proc/(\d{1,9})/\w+:gridtui-" + key, text, re.M)}
    claims = re.findall(rb"^claim \d+," + key + rb",([^,\n]+)(?:,\d+){4},([\d+]+)$", text, re.M)[:MAX_PROCESSES]
    users = {job.decode(): clean(user, 32) for job, user, _ in claims}

    def describe(process: GpuProcess) -> GpuProcess:
        if process.pid not in listed:
            return process
        user, age, command = listed[process.pid]
        job = jobs.get(process.pid, "")
        # Root's jobs run under temporary accounts.
        return replace(
            process, user=users.get(job) or clean(user, 32), age=float(age), job=job, command=clean(command.strip())
        )

    return [
        replace(
            gpu,
            processes=tuple(map(describe, gpu.processes)),
            claims=tuple(
                (job.decode(), clean(user, 32)) for job, user, held in claims if b"%d" % gpu.number in held.split(b"+")
            ),
        )
        for gpu in cards
    ]


def read_faults(gpus: Iterable[Gpu]) -> dict[str, Reading]:
    """Return the readings of the rule `gpu.state`."""
    return {
        gpu.key: Reading(float(gpu.state), f"{gpu.title} {gpu.problem}" if gpu.key else gpu.problem) for gpu in gpus
    }


def metrics(value: tuple[Gpu, ...]) -> Mapping[str, float]:
    out = {"gpu.count": float(sum(gpu.index >= 0 for gpu in value))}

    def put(name: str, numbers: list[float]) -> None:
        if numbers:
            out[name] = max(numbers)

    put("gpu", [gpu.share for gpu in value if gpu.share is not None])
    put("gpu.mem", [float(gpu.memory) for gpu in value if gpu.memory is not None])
    put("gpu.mem.free", [float(gpu.memory_free) for gpu in value if gpu.memory_free is not None])
    put(
        "gpu.mem.used",
        [
            min(100.0, 100.0 * gpu.memory_used / gpu.memory)
            for gpu in value
            if gpu.memory and gpu.memory_used is not None
        ],
    )
    put("gpu.temp", [gpu.celsius for gpu in value if gpu.celsius is not None])
    put("gpu.state", [float(gpu.state) for gpu in value if gpu.bus or gpu.problem])  # DCGM's cards have neither
    watts = [gpu.watts for gpu in value if gpu.watts is not None]
    if watts:
        out["gpu.power"] = sum(watts)
    return out


PROBE = Probe(
    "gpus",
    Tier.GPU,
    parse,
    metrics,
    sections=("gpus.nvidia", "gpus.amd", "gpus.pci", "gpus.apps", "gpus.owners", "gpus.types"),
    variables={"NVIDIA_TIMEOUT": NVIDIA_TIMEOUT},
)
