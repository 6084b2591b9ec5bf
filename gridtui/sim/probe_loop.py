"""The probe loop of a simulated node. monitor/probes/frame.py describes the protocol.

The real loop is a shell script. Here it is not run, but only searched for its nonce and for the probes that it has.
Each function in `SECTIONS` imitates what one section of the real output would be for a simulated machine. Other
sections stay empty.

The "nonce" is a random text that marks the loop's own lines. The controller sends requests, or "ticks", such as
`12 fast`: a number and a "tier", which says which probes run. The answer to a tick is a "block".
"""

from __future__ import annotations

import functools
import re
import time
import uuid
from collections.abc import Callable
from typing import NamedTuple

from ..monitor import probes
from ..monitor.probes.loop import END_MARK
from . import chores, pools, proc
from .machine import NOTEBOOK, Machine
from .population import Hardware, Volume
from .services import command_line, get_units

BLOCK = 4096
_INODE = 16384  # bytes per inode, the default of mke2fs(8)


def devices(machine: Machine) -> str:
    """Return a line for each physical interface and disk."""
    return _list_devices(machine.profile.hardware)


@functools.lru_cache(maxsize=64)
def _list_devices(hardware: Hardware) -> str:
    nets = [f"net {name}\n" for name, _ in hardware.nics if not name.startswith("wg")]  # WireGuard is virtual
    disks = [f"disk {name}\n" for name in hardware.disks]
    return "".join(nets + disks)


def filesystems(machine: Machine) -> str:
    """Return the device, type, mode and mount point of each local file system."""
    volumes = enumerate(machine.profile.hardware.volumes, start=1)
    return "".join(f"259:{minor} {volume.kind} rw {volume.mount}\n" for minor, volume in volumes)


def figures(machine: Machine) -> str:
    """Imitate `stat -f`: block size, blocks, free blocks, those free for users, inodes, free inodes, mount point."""
    rows = []
    for volume in machine.profile.hardware.volumes:
        blocks, free, available, inodes, free_inodes = measure_volume(machine, volume)
        rows.append(f"{BLOCK} {blocks} {free} {available} {inodes} {free_inodes} {volume.mount}\n")
    return "".join(rows)


class VolumeFigures(NamedTuple):
    """The space of a file system in blocks, and its inodes. Only root may use all `free` blocks."""

    blocks: int
    free: int
    available: int
    inodes: int
    free_inodes: int


def measure_volume(machine: Machine, volume: Volume) -> VolumeFigures:
    """Return the present figures of a file system."""
    blocks = volume.size // BLOCK * 98 // 100  # the rest is the file system's own data
    reserved = blocks // 20 if volume.kind == "ext4" else 0  # ext4 keeps 5 % for root
    available = int((blocks - reserved) * (1 - proc.usage(machine, volume)))
    inodes = volume.size // _INODE
    free_inodes = int(inodes * (1 - volume.inodes))
    return VolumeFigures(blocks, available + reserved, available, inodes, free_inodes)


def nvidia(machine: Machine) -> str:
    """Imitate `nvidia-smi --query-gpu`, followed by its exit status. Without a card, the text is empty.

    The fields are index, UUID, name, load, total, used and free MiB, temperature and power.
    """
    rows = []
    for index, gpu in enumerate(machine.profile.hardware.gpus):
        card_uuid, used, is_working = use_gpu(machine, index)
        share = 0.0  # the card's load, from 0 to 1
        if is_working:  # further cards are a little less busy than the first
            share = min(1.0, machine.gpu if index == 0 else machine.gpu * 0.82)
        reserved = gpu.memory // 90  # by the driver
        free = gpu.memory - reserved - used
        watts = gpu.watts * (0.1 + 0.88 * share)
        celsius = machine.gpu_temperature(index) if share else 34 + index
        rows.append(
            f"{index}, {card_uuid}, {gpu.name}, {share * 100:.0f}, {gpu.memory}, {used}, {free},"
            f" {celsius:.0f}, {watts:.2f}\n"
        )
    if rows:
        rows.append("status 0\n")
    return "".join(rows)


def use_gpu(machine: Machine, index: int) -> tuple[str, int, bool]:
    """Return a card's UUID, the MiB in use, and whether it computes. A notebook only holds memory."""
    card_uuid = uuid.uuid5(uuid.NAMESPACE_OID, f"{machine.profile.name} {index}")
    process = machine.gpu_process(index)
    memory = machine.profile.hardware.gpus[index].memory
    is_working = process is not None and process.command != NOTEBOOK
    if is_working:
        smoothed_load = machine.gpu_heat  # the load from 0 to 1, with the delay of a heat sink
        used = int(memory * min(0.95, 0.15 + 0.7 * smoothed_load))
    elif process:
        used = memory // 3
    else:
        used = 0
    return f"GPU-{card_uuid}", used, is_working


def gpu_apps(machine: Machine) -> str:
    """Imitate `nvidia-smi --query-compute-apps=gpu_uuid,pid,used_memory,process_name`."""
    rows = []
    for index in range(len(machine.profile.hardware.gpus)):
        card_uuid, used, _ = use_gpu(machine, index)
        process = machine.gpu_process(index)
        if process:
            rows.append(f"{card_uuid}, {process.pid}, {used}, {process.command}\n")
    return "".join(rows)


def gpu_owners(machine: Machine) -> str:
    """Return a line for each job that has reserved cards, and imitate `ps -o pid=,user=,etimes=,args=`."""
    gpus = machine.profile.hardware.gpus
    if not gpus:
        return ""

    holders = [attempt for attempt in machine.spool.attempts.values() if attempt.gpus and not attempt.ended]
    # A claim has the fields UID,KEY,USER,PID,START,CPUS,MEMORY,GPUS.
    rows = [f"claim 0,{attempt.key},demo,1,1,0,0,{attempt.gpus}\n" for attempt in holders]
    for index in range(len(gpus)):
        process = machine.gpu_process(index)
        if process:
            age = machine.uptime % (20_000 * 7**index)  # a different one on each card
            command = command_line(process.command)
            rows.append(f"{process.pid} {process.user} {age:.0f} {command}\n")
    return "".join(rows)


def reboot(machine: Machine) -> str:
    """Return the line `file` if a reboot is required, as if /run/reboot-required existed, and then `ok`."""
    return "file\nok\n" if chores.needs_reboot(machine) else "ok\n"


def temperatures(machine: Machine) -> str:
    """Return lines `PATH:VALUE` for the sensors of the CPU and of NVMe disks, or for a board's thermal zone.

    Temperatures are in millidegrees. The lines have the order of the real ones: names, values, labels, limits.
    """
    hardware = machine.profile.hardware
    if not hardware.sensors:
        return ""
    cpu_heat = int(machine.temperature * 1000)
    if hardware.arch == "aarch64":
        zone = "/sys/class/thermal/thermal_zone0"
        return f"{zone}/type:cpu-thermal\n{zone}/temp:{cpu_heat}\n"

    chips: list[dict[str, str | int]] = []
    if "AMD" in hardware.cpu_model:
        chips.append({"name": "k10temp", "temp1_input": cpu_heat, "temp1_label": "Tctl"})
    else:
        chips.append({"name": "coretemp", "temp1_input": cpu_heat, "temp1_label": "Package id 0", "temp1_crit": 100000})
    nvme_disks = [disk for disk in hardware.disks if disk.startswith("nvme")]
    for index in range(len(nvme_disks)):
        disk_heat = 33850 + int(12000 * machine.io60) + 1000 * index
        chips.append({"name": "nvme", "temp1_input": disk_heat, "temp1_label": "Composite", "temp1_crit": 84850})

    rows = []
    for file in ("name", "temp1_input", "temp1_label", "temp1_crit"):
        for number, chip in enumerate(chips, start=1):
            if file in chip:
                rows.append(f"/sys/class/hwmon/hwmon{number}/{file}:{chip[file]}\n")
    return "".join(rows)


def units(machine: Machine) -> str:
    """Imitate `systemctl list-units --state=failed --plain --no-legend`, followed by its exit status."""
    if get_units(machine)["backup.service"].state == "failed":
        return "backup.service loaded failed failed Nightly backup of /srv to the storage node\nstatus 0\n"
    return "status 0\n"


def ids(machine: Machine) -> str:
    """Return the current time, and a status file in which intrusion detection has found nothing."""
    now = int(machine.now)
    return (
        # The status was written at most two minutes ago, and the files were last compared at midnight.
        f"now {now}\nschema=1\ntime={now - now % 120}\nbans=0\nfailed_logins=0\nchanged=0\n"
        f"changed_time={now - now % 86400}\nbaseline=ok\naudit=running\nend=1\n"
    )


def who(machine: Machine) -> str:
    """Say that the node has a utmp file, and imitate `who`."""
    rows = ["utmp yes\n"]
    for session in machine.sessions():
        since = time.strftime("%Y-%m-%d %H:%M", time.gmtime(session.since))
        rows.append(f"{session.user:8} {session.tty:12} {since} ({session.origin})\n")
    return "".join(rows)


def terminals(machine: Machine) -> str:
    """Return the current time, and the time of the last input, the owner and the path of each terminal."""
    rows = [f"now {machine.now:.0f}\n"]
    for uid, session in enumerate(machine.sessions(), start=1000):
        rows.append(f"{session.active:.0f} {uid} /dev/{session.tty}\n")
    rows.append(f"{machine.booted:.0f} 0 /dev/tty1\n")  # the console, which nobody has touched
    return "".join(rows)


SECTIONS: dict[str, Callable[[Machine], str]] = {
    "devices": devices,
    "filesystems": filesystems,
    "filesystems.figures": figures,
    "gpus.nvidia": nvidia,
    "gpus.apps": gpu_apps,
    "gpus.owners": gpu_owners,
    "ids": ids,
    "packages": chores.describe_packages,
    "pools": pools.list_pools,
    "reboot": reboot,
    "temperatures": temperatures,
    "units": units,
    "users.who": who,
    "users.terminals": terminals,
}


_MAX_LINE = 1 << 18
"""Maximum bytes of the script, or of any other line of input."""
_EXIT_INVALID = 2
"""The exit status of a shell after a syntax error."""
_NONCE = re.compile(rb"[0-9a-f]{32}")
_TICK = re.compile(rb"(\d{1,18}) (fast|gpu|slow)")
_SEPARATOR = probes.SEPARATOR.decode()
_END_OF_SCRIPT = END_MARK.encode()
_OVERHEAD = "/proc/self/stat"
"""The file that shows how much CPU time the loop itself has used."""
_INCLUDED_TIERS = {
    probes.Tier.FAST: (probes.Tier.FAST,),
    probes.Tier.GPU: (probes.Tier.FAST, probes.Tier.GPU),
    probes.Tier.SLOW: (probes.Tier.FAST, probes.Tier.GPU, probes.Tier.SLOW),
}
"""The tiers of the probes that run for a request of each tier."""


class SimProbeLoop:
    """A `CommandHandler` that reads the loop's script, and then answers each request ("tick") with a block."""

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
        """Take input from the controller, and return the answers to the ticks that are now complete."""
        *lines, unfinished_line = (self._buffer + data).split(b"\n")
        self._buffer = unfinished_line
        if len(self._script) + len(self._buffer) > _MAX_LINE:
            # Endless input must not fill our memory. Setting `status` makes the simulated command exit.
            self.status = _EXIT_INVALID
            self._script = b""
            self._buffer = b""

        replies = []
        for line in lines:
            if not self._nonce:  # it is set once the script is complete
                self._read_script_line(line)
            elif match := _TICK.fullmatch(line):
                number, tier = match.groups()
                replies.append(self._build_block(int(number), probes.Tier(tier.decode())))
        return "".join(replies).encode()

    def end_input(self) -> bytes:
        """End the loop, as the real one does at the end of its input."""
        self.status = 0
        return b""

    def _read_script_line(self, line: bytes) -> None:
        """Collect the lines of the script, and start the loop after the last one."""
        self._script += line
        if line.endswith(_END_OF_SCRIPT):
            self._start(self._script)
            self._script = b""

    def _start(self, script: bytes) -> None:
        """Find the nonce in the script, and the sections that it would print for each tier."""
        nonce = _NONCE.search(script)
        if nonce is None:
            self.status = _EXIT_INVALID
            self.stderr = b"sh: 1: Syntax error\n"
            return
        self._nonce = nonce[0].decode()

        defined = [probe for probe in probes.PROBES if f"{probe.function}()".encode() in script]
        for tier, included_tiers in _INCLUDED_TIERS.items():
            sections: list[str] = []
            for probe in defined:
                if probe.tier in included_tiers:
                    sections += probe.sections
            self._sections[tier] = tuple(dict.fromkeys(sections))  # a probe may also read the section of another

    def _build_block(self, number: int, tier: probes.Tier) -> str:
        """Advance the machine to the current time, and return the answer to one tick."""
        machine = self._machine
        nonce = self._nonce
        machine.advance(self._clock())
        self._blocks += 1

        # Only the slow tier reports the node's time.
        clock = f"{machine.now:.9f}" if tier is probes.Tier.SLOW else "-"
        parts = [f"@{nonce} begin {number} {tier.value} {clock}\n", self._read_fast_files()]
        # The first block has its sections even in the fast tier.
        if tier is not probes.Tier.FAST or self._blocks == 1:
            for section in self._sections[tier]:
                imitate = SECTIONS.get(section, proc.nothing)
                parts.append(f"@{nonce} {section}\n" + imitate(machine))
        parts.append(f"@{nonce} end {number}\n")
        return "".join(parts)

    def _read_fast_files(self) -> str:
        """Return the texts of the files that every block begins with, joined by their separator."""
        texts = []
        for path in probes.FAST_FILES:
            if path == _OVERHEAD:
                texts.append(proc.overhead(self._machine, self._blocks))
            else:
                imitate = proc.FILES.get(path, proc.nothing)
                texts.append(imitate(self._machine))
        return _SEPARATOR.join(texts)
