"""The /proc files of a simulated machine (proc(5)).

Each file uses few format operations, because a thousand machines are sampled every two seconds. The
factors and divisors are invented: they only make the figures plausible. A machine's `cpu_seconds` and `io_seconds` are
its seconds at full activity since the boot. `cpu`, `io` and `memory` are present shares from 0 to 1, and names such as
`io60` are their averages over that many seconds.
"""

# ruff: noqa: UP031 - `%d` truncates floats, and % formatting is fastest here

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from .large_files import sum_remaining_percent
from .machine import HERTZ, Machine
from .population import Volume

_SECTOR = 512
_PRESSURE_RESOURCES = ("cpu", "memory", "io")
"""The order in which `pressure` returns its files."""


def stat(machine: Machine) -> str:
    """/proc/stat without its `intr` and `softirq` lines.

    A `cpu` line has the ticks spent in user, nice, system, idle, iowait, irq, softirq, steal, guest and guest_nice.
    """
    wait_share = 0.02 if machine.profile.role == "web" else 0.06
    steal_share = 0.02 if machine.profile.hardware.virt == "kvm" else 0.0
    elapsed_ticks = machine.uptime * HERTZ
    cores = []
    for busy_seconds in machine.core_seconds():
        busy_ticks = busy_seconds * HERTZ
        free_ticks = elapsed_ticks - busy_ticks
        user = int(busy_ticks * 0.74)
        system = int(busy_ticks * (0.235 - steal_share))
        idle = int(free_ticks * (1 - wait_share))
        iowait = int(free_ticks * wait_share)
        softirq = int(busy_ticks * 0.025)
        steal = int(busy_ticks * steal_share)
        cores.append((user, system, idle, iowait, softirq, steal))

    totals = [sum(column) for column in zip(*cores, strict=True)]
    rows = ["cpu  %d 0 %d %d %d 0 %d %d 0 0\n" % tuple(totals)]
    for number, ticks in enumerate(cores):
        rows.append("cpu%d %d 0 %d %d %d 0 %d %d 0 0\n" % (number, *ticks))

    cpus = machine.profile.hardware.cpus
    context_switches = machine.uptime * 400 + machine.cpu_seconds * cpus * 2500
    clock_error = machine.clock  # seconds by which the machine's clock is ahead
    boot_time = machine.booted + clock_error
    forks = 1200 + machine.uptime * 0.4 + machine.cpu_seconds * cpus * 1.5
    blocked = round(machine.io * 3 - 0.6) if machine.io > 0.4 else 0
    rows.append("ctxt %d\nbtime %d\nprocesses %d\n" % (context_switches, boot_time, forks))
    rows.append("procs_running %d\nprocs_blocked %d\n" % (machine.running, blocked))
    return "".join(rows)


def loadavg(machine: Machine) -> str:
    """/proc/loadavg: three load averages, the runnable and all tasks, and the last pid."""
    tasks = 180 + 9 * machine.profile.hardware.cpus + machine.running
    last_pid = 2000 + int(machine.uptime * 0.4) % 4_000_000
    return "%.2f %.2f %.2f %d/%d %d\n" % (
        machine.load1,
        machine.load5,
        machine.load15,
        machine.running,
        tasks,
        last_pid,
    )


def uptime(machine: Machine) -> str:
    """/proc/uptime: seconds up, and idle seconds of all CPUs."""
    cpus = machine.profile.hardware.cpus
    return "%.2f %.2f\n" % (machine.uptime, (machine.uptime - machine.cpu_seconds) * cpus)


def meminfo(machine: Machine) -> str:
    """/proc/meminfo: the lines that matter, in the kernel's order. kB."""
    hardware = machine.profile.hardware
    total = hardware.memory // 1024 * 97 // 100
    used = int(total * min(0.97, machine.memory))
    cached = int((total - used) * 0.62)
    buffers = total // 90
    free = max(total // 100, total - used - cached - buffers)
    swap = hardware.swap // 1024
    swapped = int(swap * max(0.0, machine.memory - 0.6) * 0.5)
    dirty = int(machine.io * 80000)
    return (
        f"MemTotal:       {total:8d} kB\n"
        f"MemFree:        {free:8d} kB\n"
        f"MemAvailable:   {total - used:8d} kB\n"
        f"Buffers:        {buffers:8d} kB\n"
        f"Cached:         {cached:8d} kB\n"
        "SwapCached:            0 kB\n"
        f"Active:         {used:8d} kB\n"
        f"Inactive:       {cached:8d} kB\n"
        f"SwapTotal:      {swap:8d} kB\n"
        f"SwapFree:       {swap - swapped:8d} kB\n"
        f"Dirty:          {dirty:8d} kB\n"
        "Writeback:             0 kB\n"
        f"Shmem:          {total // 200:8d} kB\n"
        f"SReclaimable:   {cached // 12:8d} kB\n"
    )


def pressure(machine: Machine) -> tuple[str, str, str] | None:
    """Return /proc/pressure/cpu, memory and io; None if the kernel has no pressure stall information (PSI)."""
    if not machine.profile.hardware.pressure:
        return None
    cpu = (machine.cpu10, machine.cpu60, machine.cpu300)
    io = (machine.io10, machine.io60, machine.io300)
    # The share of busy time in which tasks wait for a CPU is much higher on an overloaded machine.
    cpu_percent = 85 if machine.load1 > machine.profile.hardware.cpus else 18
    idle = (0, 0, 0)

    # `some` is the time in which at least one task was stalled, and `full` the time in which all were.
    cpu_some = _stall_line("some", scale=cpu_percent, averages=cpu, seconds=0.18 * machine.cpu_seconds)
    cpu_full = _stall_line("full", scale=0, averages=idle, seconds=0)
    memory_some = _stall_line("some", scale=1, averages=(0, 0.02, 0.01), seconds=4e-5 * machine.uptime)
    memory_full = _stall_line("full", scale=0, averages=idle, seconds=1e-5 * machine.uptime)
    io_some = _stall_line("some", scale=22, averages=io, seconds=0.22 * machine.io_seconds)
    io_full = _stall_line("full", scale=13.2, averages=io, seconds=0.132 * machine.io_seconds)
    return cpu_some + cpu_full, memory_some + memory_full, io_some + io_full


def _stall_line(kind: str, scale: float, averages: tuple[float, float, float], seconds: float) -> str:
    """Return one line of a pressure file. `scale` turns the averages into per cent; the total is in microseconds."""
    avg10, avg60, avg300 = averages
    line = "%s avg10=%.2f avg60=%.2f avg300=%.2f total=%d\n"
    return line % (kind, scale * avg10, scale * avg60, scale * avg300, seconds * 1e6)


def diskstats(machine: Machine) -> str:
    """/proc/diskstats: each disk and one partition of it (Documentation/admin-guide/iostats.rst)."""
    rows = []
    for index, name in enumerate(machine.profile.hardware.disks):
        share = 0.25 if index == 0 else 1.0  # the system disk has less to do
        transferred = machine.io_seconds * machine.disk_rate * share
        read = int(transferred * 0.4)
        written = int(transferred * 0.6)
        figures = (
            read // 32768,  # reads
            read // 400000,  # merged reads
            read // _SECTOR,
            read // 80000,  # milliseconds of reading
            written // 65536,  # writes
            written // 200000,  # merged writes
            written // _SECTOR,
            written // 40000,  # milliseconds of writing
            round(machine.io * 2),  # requests in progress
            machine.io_seconds * 700,  # busy milliseconds
            machine.io_seconds * 900,  # the same, weighted by the number of requests
        )

        major, minor = _get_device_numbers(name, index)
        partition = f"{name}p1" if name[-1].isdigit() else f"{name}1"
        row = "%4d %7d %s %d %d %d %d %d %d %d %d %d %d %d 0 0 0 0 0 0\n"
        rows.append(row % (major, minor, name, *figures))
        rows.append(row % (major, minor + 1, partition, *figures))
    return "".join(rows)


def _get_device_numbers(disk: str, index: int) -> tuple[int, int]:
    """Return the major and minor number of the disk at this position in a machine's list of disks."""
    if disk.startswith("nvme"):
        return 259, index
    if disk.startswith("mmc"):
        return 179, 0
    return 8, 16 * index  # as for SCSI disks, which keep 15 numbers for their partitions


def net_dev(machine: Machine) -> str:
    """/proc/net/dev: loopback and the interfaces of the hardware."""
    rows = [
        "Inter-|   Receive                                                |  Transmit\n"
        " face |bytes    packets errs drop fifo frame compressed multicast"
        "|bytes    packets errs drop fifo colls carrier compressed\n"
    ]
    # The name; received bytes, packets, dropped and multicast packets; sent bytes and packets.
    row = "%6s: %d %d 0 %d 0 0 0 %d %d %d 0 0 0 0 0 0\n"
    local = int(2000 * machine.uptime)
    rows.append(row % ("lo", local, local // 300, 0, 0, local, local // 300))

    # Traffic is 30 % steady, and 70 % follows the activity. An interface has its mean rate at an activity of 0.3.
    active_seconds = 0.7 * machine.cpu_seconds + 0.3 * machine.io_seconds
    seconds_at_mean_rate = 0.3 * machine.uptime + 0.7 / 0.3 * active_seconds
    for (name, _), mean_rate in zip(machine.profile.hardware.nics, machine.network, strict=True):
        received = int(seconds_at_mean_rate * mean_rate)
        sent = int(seconds_at_mean_rate * mean_rate * 1.7)
        dropped = received // 40_000_000_000
        multicast = received // 2_000_000
        rows.append(row % (name, received, received // 900, dropped, multicast, sent, sent // 1100))
    return "".join(rows)


def usage(machine: Machine, volume: Volume) -> float:
    """The share of `volume` in use now, from 0 to 1."""
    remaining_share = sum_remaining_percent(machine, volume) / 100
    return _compute_original_usage(machine, volume) * remaining_share


def _compute_original_usage(machine: Machine, volume: Volume) -> float:
    """The share of `volume` that would be in use if no large file had been deleted."""
    if machine.full and volume is machine.profile.hardware.volumes[-1]:  # the fault DISK fills the last file system
        return 0.962 + 0.004 * machine.io60
    node_factor = 0.8 + 0.4 * (machine.profile.index * 37 % 100) / 100  # from 0.8 to 1.2, so that nodes differ
    return min(0.88, volume.used * node_factor + 0.02 * machine.io300)


def boot_id(machine: Machine) -> str:
    """/proc/sys/kernel/random/boot_id."""
    return machine.boot_id + "\n"


def overhead(machine: Machine, blocks: int) -> str:
    """/proc/PID/stat of the probe loop, the shell script that sends a node's samples.

    `blocks` is the number of replies that the loop has sent. Each has cost about 1.5 ms of CPU time.
    """
    return "4711 (sh) S 4700 4711 4711 0 -1 4194304 412 %d 0 0 %d %d %d %d 20 0 1 0 %d 2654208 224 0\n" % (
        90 * blocks,  # page faults of its children
        blocks * 0.02,  # its own ticks, in user mode and in the kernel
        blocks * 0.02,
        blocks * 0.05,  # those of its children
        blocks * 0.06,
        machine.uptime * HERTZ,  # its start time
    )


def nothing(machine: Machine) -> str:
    """A missing file or section."""
    return ""


def _read_pressure(resource: str, machine: Machine) -> str:
    """The file of one resource in /proc/pressure. It is empty if the kernel has no PSI."""
    files = pressure(machine)
    if files is None:
        return ""
    return files[_PRESSURE_RESOURCES.index(resource)]


FILES: dict[str, Callable[[Machine], str]] = {
    "/proc/sys/kernel/random/boot_id": boot_id,
    "/proc/uptime": uptime,
    "/proc/loadavg": loadavg,
    "/proc/stat": stat,
    "/proc/meminfo": meminfo,
    "/proc/diskstats": diskstats,
    "/proc/net/dev": net_dev,
    "/proc/pressure/cpu": partial(_read_pressure, "cpu"),
    "/proc/pressure/memory": partial(_read_pressure, "memory"),
    "/proc/pressure/io": partial(_read_pressure, "io"),
}
"""Content by path. Other files do not exist."""
