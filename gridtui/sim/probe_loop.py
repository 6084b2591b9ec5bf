"""The simulated probe loop and the tool output in its sections.

The script is only searched for its nonce and probe fragments. Sections imitate `grep . FILES`, `stat -f`, `who`, `systemctl list-units` and
`nvidia-smi`; probes without an entry in `SECTIONS` get empty output.
"""

from __future__ import annotations

import functools
import re
import time
import uuid
from collections.abc import Callable

from ..monitor import probes
from ..monitor.probes.loop import END_MARK
from . import chores, proc
from .machine import NOTEBOOK, Machine
from .population import Hardware
from .services import command_line, get_units

_BLOCK = 4096
_INODE = 16384  # bytes per inode, the default of mke2fs(8)


def devices(machine: Machine) -> str:
    """The real interfaces and disks: those with a driver."""
    return _devices(machine.profile.hardware)


@functools.lru_cache(maxsize=64)
def _devices(hardware: Hardware) -> str:
    nets = [f"net {name}\n" for name, _ in hardware.nics if not name.startswith("wg")]
    return "".join([*nets, *(f"disk {name}\n" for name in hardware.disks)])


def filesystems(machine: Machine) -> str:
    """Device, type, mode and mount point of each local file system."""
    return "".join(
        f"259:{index + 1} {volume.kind} rw {volume.mount}\n"
        for index, volume in enumerate(machine.profile.hardware.volumes)
    )


def figures(machine: Machine) -> str:
    """`stat -f -c '%S %b %f %a %c %d %n'`: block size, blocks, free, free to users, inodes, free inodes, name. ext4 keeps 5 % for root."""
    rows = []
    for volume in machine.profile.hardware.volumes:
        blocks = volume.size // _BLOCK * 98 // 100
        reserved = blocks // 20 if volume.kind == "ext4" else 0
        free = int((blocks - reserved) * (1 - proc.usage(machine, volume)))
        inodes = volume.size // _INODE
        rows.append(
            f"{_BLOCK} {blocks} {free + reserved} {free} {inodes} {int(inodes * (1 - volume.inodes))} {volume.mount}\n"
        )
    return "".join(rows)


def nvidia(machine: Machine) -> str:
    """`nvidia-smi --query-gpu=index,uuid,name,utilization.gpu,memory.total,memory.used,memory.free,temperature.gpu,power.draw`, and its status."""
    rows = []
    for index, gpu in enumerate(machine.profile.hardware.gpus):
        name, used, works = use_gpu(machine, index)
        share = min(1.0, machine.gpu * (1 if index == 0 else 0.82)) * works
        reserved = gpu.memory // 90
        watts = gpu.watts * (0.1 + 0.88 * share)
        celsius = machine.gpu_temperature(index) if share else 34 + index
        rows.append(
            f"{index}, {name}, {gpu.name}, {share * 100:.0f}, {gpu.memory}, {used}, {gpu.memory - reserved - used},"
            f" {celsius:.0f}, {watts:.2f}\n"
        )
    return "".join(rows) + "status 0\n" * bool(rows)


def use_gpu(machine: Machine, index: int) -> tuple[str, int, bool]:
    """Return a card's UUID, the MiB in use, and whether it works."""
    process = machine.gpu_process(index)
    memory = machine.profile.hardware.gpus[index].memory
    works = process is not None and process.command != NOTEBOOK
    used = int(memory * min(0.95, 0.15 + 0.7 * machine.gpu_heat)) if works else memory // 3 if process else 0
    return f"GPU-{uuid.uuid5(uuid.NAMESPACE_OID, f'{machine.profile.name} {index}')}", used, works


def gpu_apps(machine: Machine) -> str:
    """`nvidia-smi --query-compute-apps=gpu_uuid,pid,used_memory,process_name`."""
    cards = [(use_gpu(machine, at), machine.gpu_process(at)) for at in range(len(machine.profile.hardware.gpus))]
    return "".join(
        f"{name}, {process.pid}, {used}, {process.command}\n" for (name, used, _), process in cards if process
    )


def gpu_owners(machine: Machine) -> str:
    """`ps -o pid=,user=,etimes=,args=`, and the claims of jobs."""
    jobs = machine.spool.attempts.values() if machine.profile.hardware.gpus else ()
    claims = "".join(
        f"claim 0,{attempt.key},demo,1,1,0,0,{attempt.gpus}\n" for attempt in jobs if attempt.gpus and not attempt.ended
    )
    return claims + "".join(
        f"{process.pid} {process.user} {machine.uptime % (20_000 * 7**at):.0f} {command_line(process.command)}\n"
        for at, process in enumerate(map(machine.gpu_process, range(len(machine.profile.hardware.gpus))))
        if process
    )


def reboot(machine: Machine) -> str:
    """`file` if a reboot is required, then `ok`. Rebooting clears it."""
    return "file\nok\n" if chores.needs_reboot(machine) else "ok\n"


def temperatures(machine: Machine) -> str:
    """Lines `PATH:VALUE` of hwmon, or of a board's thermal zone. Millidegrees."""
    hardware = machine.profile.hardware
    if not hardware.sensors:
        return ""
    heat = int(machine.temperature * 1000)
    if hardware.arch == "aarch64":
        return f"/sys/class/thermal/thermal_zone0/type:cpu-thermal\n/sys/class/thermal/thermal_zone0/temp:{heat}\n"
    amd = "AMD" in hardware.cpu_model
    name, label = ("k10temp", "Tctl") if amd else ("coretemp", "Package id 0")
    rows = [f"/sys/class/hwmon/hwmon1/name:{name}\n"]
    disks = [disk for disk in hardware.disks if disk.startswith("nvme")]
    rows += [f"/sys/class/hwmon/hwmon{index + 2}/name:nvme\n" for index in range(len(disks))]
    rows.append(f"/sys/class/hwmon/hwmon1/temp1_input:{heat}\n")
    rows += [
        f"/sys/class/hwmon/hwmon{index + 2}/temp1_input:{33850 + int(12000 * machine.io60) + 1000 * index}\n"
        for index in range(len(disks))
    ]
    rows.append(f"/sys/class/hwmon/hwmon1/temp1_label:{label}\n")
    rows += [f"/sys/class/hwmon/hwmon{index + 2}/temp1_label:Composite\n" for index in range(len(disks))]
    if not amd:
        rows.append("/sys/class/hwmon/hwmon1/temp1_crit:100000\n")
    rows += [f"/sys/class/hwmon/hwmon{index + 2}/temp1_crit:84850\n" for index in range(len(disks))]
    return "".join(rows)


def units(machine: Machine) -> str:
    """`systemctl list-units --state=failed --plain --no-legend`, and its status."""
    if get_units(machine)["backup.service"].state == "failed":
        return "backup.service loaded failed failed Nightly backup of /srv to the storage node\nstatus 0\n"
    return "status 0\n"


def ids(machine: Machine) -> str:
    """The current time and a clean intrusion detection status."""
    now = int(machine.now)
    return (
        f"now {now}\nschema=1\ntime={now - now % 120}\nbans=0\nfailed_logins=0\nchanged=0\n"
        f"changed_time={now - now % 86400}\nbaseline=ok\naudit=running\nend=1\n"
    )


def who(machine: Machine) -> str:
    """The utmp marker and the output of `who`."""
    rows = [
        f"{session.user:8} {session.tty:12} {time.strftime('%Y-%m-%d %H:%M', time.gmtime(session.since))} ({session.origin})\n"
        for session in machine.sessions()
    ]
    return "".join(["utmp yes\n", *rows])


def terminals(machine: Machine) -> str:
    """The time now, and `stat -c '%X %u %n'` of the terminals: access time, owner, name."""
    rows = [
        f"{session.active:.0f} {1000 + index} /dev/{session.tty}\n" for index, session in enumerate(machine.sessions())
    ]
    return "".join([f"now {machine.now:.0f}\n", *rows, f"{machine.booted:.0f} 0 /dev/tty1\n"])


SECTIONS: dict[str, Callable[[Machine], str]] = {
    "devices": devices,
    "filesystems": filesystems,
    "filesystems.figures": figures,
    "gpus.nvidia": nvidia,
    "gpus.apps": gpu_apps,
    "gpus.owners": gpu_owners,
    "ids": ids,
    "packages": chores.describe_packages,
    "reboot": reboot,
    "temperatures": temperatures,
    "units": units,
    "users.who": who,
    "users.terminals": terminals,
}


_MAX_LINE = 1 << 18
"""Maximum bytes in an input line."""
_NONCE = re.compile(rb"[0-9a-f]{32}")
_TICK = re.compile(rb"(\d{1,18}) (fast|gpu|slow)")
_SEPARATOR = probes.SEPARATOR.decode()
_END_OF_SCRIPT = END_MARK.encode()
_OVERHEAD = "/proc/self/stat"


class SimProbeLoop:
    """Reads the script, then replies to each tick with a block."""

    wake_at: float | None = None
    drops_requests = True

    def __init__(self, machine: Machine, clock: Callable[[], float] = time.time) -> None:
        self._clock = clock
        self.status: int | None = None
        self.stderr = b""
        self._machine = machine
        self._buffer = b""
        self._script = b""
        self._nonce = ""
        self._blocks = 0
        self._sections: dict[probes.Tier, tuple[str, ...]] = {}

    def feed(self, data: bytes) -> bytes:
        self._buffer += data
        *lines, self._buffer = self._buffer.split(b"\n")
        if len(self._script) + len(self._buffer) > _MAX_LINE:
            self.status = 2
            self._script = b""
            self._buffer = b""
        replies = []
        for line in lines:
            if not self._nonce:
                self._script += line
                if line.endswith(_END_OF_SCRIPT):
                    self._start(self._script)
                    self._script = b""
            elif tick := _TICK.fullmatch(line):
                replies.append(self._block(int(tick[1]), probes.Tier(tick[2].decode())))
        return "".join(replies).encode()

    def end_input(self) -> bytes:
        self.status = 0
        return b""

    def _start(self, script: bytes) -> None:
        nonce = _NONCE.search(script)
        if nonce is None:
            self.status = 2
            self.stderr = b"sh: 1: Syntax error\n"
            return
        self._nonce = nonce[0].decode()
        text = script.decode("ascii", "replace")
        for tier in probes.Tier:
            self._sections[tier] = tuple(
                section
                for probe in probes.PROBES
                if probe.tier in _INCLUDED_TIERS[tier] and f"{probe.function}()" in text
                for section in probe.sections
            )

    def _block(self, number: int, tier: probes.Tier) -> str:
        machine = self._machine
        nonce = self._nonce
        machine.advance(self._clock())
        self._blocks += 1
        clock = f"{machine.now:.9f}" if tier is probes.Tier.SLOW else "-"
        fast = _SEPARATOR.join(
            [
                proc.overhead(machine, self._blocks)
                if path == _OVERHEAD
                else proc.FILES.get(path, proc.nothing)(machine)
                for path in probes.FAST_FILES
            ]
        )
        parts = [f"@{nonce} begin {number} {tier.value} {clock}\n{fast}"]
        if tier is not probes.Tier.FAST or self._blocks == 1:
            parts += [
                f"@{nonce} {section}\n{SECTIONS.get(section, proc.nothing)(machine)}"
                for section in self._sections[tier]
            ]
        parts.append(f"@{nonce} end {number}\n")
        return "".join(parts)


_INCLUDED_TIERS = {
    probes.Tier.FAST: (probes.Tier.FAST,),
    probes.Tier.GPU: (probes.Tier.FAST, probes.Tier.GPU),
    probes.Tier.SLOW: (probes.Tier.FAST, probes.Tier.GPU, probes.Tier.SLOW),
}
