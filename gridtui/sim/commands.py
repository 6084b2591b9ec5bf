"""Replies of simulated nodes: facts, processes, journal, containers and a few shell commands.

Commands are recognised by their text and never executed. Unknown ones exit with 127, as in a shell.
"""

from __future__ import annotations

import re
import shlex
import time
from collections.abc import Callable
from typing import Protocol

from ..monitor import probes
from ..monitor.probes.commands import SHELL as QUERY_COMMAND
from . import chores, jobs, proc
from .custom import fill_placeholders
from .file_tree import SimFileRequest, parse_request
from .logs import COMMAND as LOGS_COMMAND
from .logs import SimLogShell
from .machine import HERTZ, Machine, SimProcess
from .population import Hardware, SimFault
from .probe_loop import SimProbeLoop
from .proc import meminfo
from .queries import SimQueryShell
from .services import change_container, command_line, get_units, list_containers, measure_containers, simulate_systemctl

# The programs that every node has, then those of each role, and the further capabilities of each role.
_ALWAYS = "systemctl systemd-run nft python3 rsync tar curl perl sudo tc apt-get"
_PROGRAMS = {
    "web": "tmux git",
    "db": "tmux zstd",
    "render": "tmux git podman crun bwrap zstd",
    "gpu": "tmux git docker containerd runc bwrap zstd gcc make nvidia-smi apptainer",
    "storage": "tmux zstd",
    "gw": "wg iptables",
    "pi": "git gcc make",
}
_HAS = {
    "web": "",
    "db": "tpm efi",
    "render": "kvm userns efi",
    "gpu": "docker.usable kvm tpm sev.host efi",
    "storage": "tpm efi",
    "gw": "efi",
    "pi": "userns",
}


def facts(machine: Machine) -> str:
    """Simulate the output of `probes.facts_command()`, in which a line `@gridtui-facts NAME` begins each part."""
    profile = machine.profile
    hardware = profile.hardware
    is_board = hardware.arch == "aarch64"  # a Raspberry Pi: its model is in `board`, and not in `dmi`
    vendor = "" if is_board else hardware.vendor
    product = "" if is_board else hardware.product
    capabilities = ["systemd", "cgroup2"]
    if hardware.pressure:
        capabilities.append("psi")  # the kernel's pressure stall information
    capabilities += _HAS[profile.role].split()

    parts = {
        "uname": f"{profile.name}\n{hardware.kernel}\n{hardware.arch}",
        "os": f'PRETTY_NAME="{hardware.os_name}"\nID={hardware.os}\nVERSION_ID="{hardware.os_version}"',
        "boot": machine.boot_id,
        "virt": hardware.virt,
        "container": "",
        "dmi": f"sys_vendor={vendor}\nproduct_name={product}\nproduct_version=",
        "board": hardware.product if is_board else "",
        "cpu": _cpuinfo(hardware),
        "flags": _cpu_flags(hardware),
        # The cores are counted twice, from a new and from an old file in /sys.
        "topology": f"{hardware.cores}\n{hardware.cores}\n{hardware.sockets}",
        "online": str(hardware.cpus),
        "memory": meminfo(machine),
        "nvidia": "\n".join(gpu.name for gpu in hardware.gpus),
        "pci": "",
        "programs": "\n".join(programs(machine)),
        "lsm": "lockdown,capability,landlock,yama,apparmor,bpf",
        "has": "\n".join(capabilities),
        "shell": "/bin/bash",
        "end": "",
    }
    return "".join(f"\n@gridtui-facts {name}\n{text}\n" for name, text in parts.items())


def programs(machine: Machine) -> list[str]:
    """List the installed programs."""
    return f"{_ALWAYS} {_PROGRAMS[machine.profile.role]}".split()


def _cpuinfo(hardware: Hardware) -> str:
    """Return the lines of /proc/cpuinfo that describe the CPUs."""
    if hardware.arch == "aarch64":  # ARM names a CPU by numbers. These mean a Cortex-A76.
        rows = [f"processor\t: {number}\nCPU implementer\t: 0x41\nCPU part\t: 0xd0b" for number in range(hardware.cpus)]
        return "\n".join([*rows, f"Model\t\t: {hardware.product}"])

    cores_per_socket = hardware.cores // hardware.sockets
    rows = []
    # With two threads per core, the first threads of all cores come first, and then the second ones.
    for number in range(hardware.cpus):
        socket = number % hardware.cores // cores_per_socket
        core = number % cores_per_socket
        rows.append(
            f"processor\t: {number}\nmodel name\t: {hardware.cpu_model}\nphysical id\t: {socket}\n"
            f"core id\t\t: {core}\ncpu cores\t: {cores_per_socket}"
        )
    return "\n".join(rows)


def _cpu_flags(hardware: Hardware) -> str:
    """Return the line of /proc/cpuinfo with the CPU's features."""
    if hardware.arch == "aarch64":
        return "Features\t: fp asimd evtstrm aes pmull sha1 sha2 crc32 atomics"
    if hardware.virt != "none":
        virtualisation = "hypervisor"
    elif "AMD" in hardware.cpu_model:
        virtualisation = "svm"
    else:
        virtualisation = "vmx"
    return f"flags\t\t: fpu vme de pse tsc msr {virtualisation} avx2"


def top(machine: Machine, pause: float = 0.5) -> str:
    """Simulate the output of `probes.top_command()`: two readings of the processes, `pause` seconds ago and now."""
    processes = machine.processes()
    readings = ""
    for seconds_ago in (pause, 0.0):
        stats = "".join(_format_stat(process, seconds_ago) for process in processes)
        readings += f"@uptime\n{machine.uptime - seconds_ago:.2f} 0.00\n@stat\n{stats}"
    commands = "".join(f"{process.pid}/cmdline:{command_line(process.command)}\n" for process in processes)
    owners = "".join(f"{process.user} /proc/{process.pid}\n" for process in processes)
    login = f"{machine.boot_id}\n0 sim"  # the boot id, and then the uid and name of the login
    page_size = 4096
    return f"{readings}@login\n{login}\n@page\n{page_size}\n@owners\n{owners}@commands\n{commands}@end\n"


def _format_stat(process: SimProcess, seconds_ago: float) -> str:
    """Return /proc/PID/stat as it was some seconds ago (proc(5))."""
    pid = process.pid
    name = process.command[:15]  # as the kernel cuts it
    state = "R" if process.share > 50 else "S"
    parent = 1 if pid > 1 else 0
    # `share` is in per cent of one CPU, and `seconds` is the CPU time until now.
    ticks = int((process.seconds - seconds_ago * process.share / 100) * HERTZ)
    user_ticks = ticks * 4 // 5
    system_ticks = ticks - user_ticks
    threads = 1 + int(process.share / 100)
    start_time = 300 + pid
    virtual_bytes = process.rss * 3
    pages = process.rss // 4096
    # The constants are plausible values for the other fields, such as the flags, page faults and priority.
    return (
        f"{pid} ({name}) {state} {parent} {pid} {pid} 0 -1 4194304 9000 0 12 0"
        f" {user_ticks} {system_ticks} 0 0 20 0 {threads} 0 {start_time} {virtual_bytes} {pages}\n"
    )


_UNIT = re.compile(r" sh '([A-Za-z0-9:_.@\\-]{1,250}\.[a-z]{1,16})'$")
"""Finds the unit at the end of a journal command: ` sh 'backup.service'`."""
_NONCE = re.compile(r"nonce=([0-9a-f]{16});")
"""Finds the random marker with which the sections of a container listing must begin."""
_SIGNAL = re.compile(r"exec /bin/sh -c .*set -- [A-Z]{3,4} \d{1,10} \S{2,40} \d{1,20} .*kill -s .*")
"""Matches the command that sends a signal, such as TERM, to a process."""

# The journal of one night's failed backup.
_STEPS = (
    "Starting backup.service - Nightly backup of /srv to the storage node...",
    "backup[{pid}]: scanning for changes since the last run",
    "backup[{pid}]: {files} files, {size} GB to send",
    "backup[{pid}]: store01: connection reset by peer; trying again in 30 s",
    "backup[{pid}]: store01: connection reset by peer; trying again in 60 s",
    "backup[{pid}]: store01: connection reset by peer; giving up",
    "backup.service: Main process exited, code=exited, status=4/NOPERMISSION",
    "backup.service: Failed with result 'exit-code'.",
    "Failed to start backup.service - Nightly backup of /srv to the storage node.",
)
_SECONDS_PER_STEP = 19
_DAY = 86400


def _reply_to_query(command: str, machine: Machine) -> tuple[str, int] | None:
    """Imitate gridtui's commands for journals, containers, units and signals. Some of them change the machine.

    Returns the output and the exit status, or None for other commands.
    """
    unit = _UNIT.search(command)
    if unit and command == probes.journal_command(unit[1]):
        return _journal(unit[1], machine), 0
    nonce = _NONCE.search(command)
    if nonce:
        for sudo in (False, True):
            if command == probes.containers_command(nonce[1], sudo=sudo):
                return list_containers(nonce[1], machine, programs(machine)), 0
    if usage := measure_containers(command, machine):
        return usage, 0
    has_changed_container = change_container(command, machine)
    if has_changed_container:
        return "", 0
    systemctl_output = simulate_systemctl(command, get_units(machine), machine.now)
    if systemctl_output:
        return systemctl_output, 0
    if " gridtui-uses " in command:  # the script that asks who is using the node
        uses = "job demo has running jobs\n" if machine.spool.has_unfinished() else ""
        return uses + "end\n", 0
    if _SIGNAL.fullmatch(command):
        return "simulated\n", 0
    return None


def _journal(unit: str, machine: Machine) -> str:
    """Simulate the status and the journal of a unit. Only the failed backup has entries, for the last seven nights."""
    if unit != "backup.service" or SimFault.UNIT not in machine.profile.faults:
        return "ActiveState=inactive\nResult=success\n\n-- No entries --\n"

    # The backup starts at 02:00 UTC.
    midnight = machine.now - machine.now % _DAY
    last_start = midnight + 2 * 3600
    if last_start > machine.now:
        last_start -= _DAY

    # The process ids, file counts and sizes are arbitrary. They only have to differ between the nights.
    lines = []
    for nights_ago in range(6, -1, -1):
        pid = 31000 - nights_ago * 2711
        for index, step in enumerate(_STEPS):
            sender = "" if step.startswith("backup[") else "systemd[1]: "
            message = step.format(pid=pid, files=41_200 + 37 * nights_ago, size=12 + nights_ago)
            when = last_start - _DAY * nights_ago + _SECONDS_PER_STEP * index
            stamp = time.strftime("%Y-%m-%dT%H:%M:%S+0000", time.gmtime(when))
            lines.append(f"{stamp} {machine.profile.name} {sender}{message}")

    failed_at = last_start + _SECONDS_PER_STEP * len(_STEPS)
    since = time.strftime("%a %Y-%m-%d %H:%M:%S UTC", time.gmtime(failed_at))
    head = (
        "ActiveState=failed\nSubState=failed\nResult=exit-code\nExecMainCode=1\nExecMainStatus=4\nNRestarts=0\n"
        f"StateChangeTimestamp={since}\n"
    )
    return f"{head}\n" + "\n".join(lines) + "\n"


_PAUSE = re.compile(r"PAUSE=[0-9.]+")
_FACTS = probes.facts_command()
_TOP_WITHOUT_PAUSE = _PAUSE.sub("sleep", probes.top_command())
"""The command that lists processes. Its pause varies, so that is replaced by a fixed word for comparisons."""
_SUDO_MARK = re.compile(r"sudo-runs-\w+:")
"""Finds the text that a command prints on standard error to show that sudo has started it."""


class CommandHandler(Protocol):
    """What answers one command, on one SSH channel."""

    status: int | None
    """The exit status, once it has ended."""
    stderr: bytes
    """Written to standard error at exit."""
    drops_requests: bool
    """Whether requests may be dropped while the client is not reading."""

    @property
    def wake_at(self) -> float | None:
        """Wall-clock time at which to call `feed` with empty data to get unsolicited output, or None."""

    def feed(self, data: bytes) -> bytes:
        """Consume input and return output. The first call has empty data. Never blocks or raises."""

    def end_input(self) -> bytes:
        """Handle the end of input: set `status` and return the remaining output."""


class FixedReply:
    """A command whose output does not depend on its input."""

    wake_at: float | None = None
    drops_requests = True

    def __init__(self, answer: bytes, status: int, stderr: bytes = b"") -> None:
        self.status: int | None = status
        self.stderr = stderr
        self._answer = answer

    def feed(self, data: bytes) -> bytes:
        answer = self._answer
        self._answer = b""
        return answer

    def end_input(self) -> bytes:
        return self.feed(b"")


def create_handler(command: str, machine: Machine) -> CommandHandler:
    """Recognise a command by its text, and return the handler that imitates it."""
    machine.advance(time.time())  # brings the simulation up to the present
    if command == probes.COMMAND:
        return SimProbeLoop(machine)
    if jobs.SERVE.fullmatch(command):
        return jobs.SimRunner(machine)
    file_request = parse_request(command)
    if file_request:
        return SimFileRequest(machine, file_request)
    if command == LOGS_COMMAND:
        return SimLogShell(machine)
    if command == QUERY_COMMAND:
        return SimQueryShell(machine)
    if command == _FACTS:
        return FixedReply(facts(machine).encode(), status=0)
    if _PAUSE.sub("sleep", command) == _TOP_WITHOUT_PAUSE:  # the list of processes, whatever its pause
        return FixedReply(top(machine).encode(), status=0)

    script_output = chores.reply_to_script(command, machine)
    if script_output is not None:
        # If the client has used sudo, it expects its mark on standard error.
        sudo_mark = _SUDO_MARK.search(command)
        stderr = sudo_mark[0] if sudo_mark else ""
        return FixedReply(script_output.encode(), status=0, stderr=stderr.encode())
    answer = _reply_to_query(command, machine)
    if answer is not None:
        output, status = answer
        return FixedReply(output.encode(), status)
    return _simulate_command(command, machine)


def _simulate_command(command: str, machine: Machine) -> FixedReply:
    """Simulate a simple command such as `hostname`, or `cat` of files in /proc. Others fail as they would in sh."""
    try:
        command = fill_placeholders(command)  # unwraps a custom command of the dashboard
        args = shlex.split(command)
    except ValueError:
        return FixedReply(b"", status=2, stderr=b"sh: 1: Syntax error: Unterminated quoted string\n")
    if not args:
        return FixedReply(b"", status=0)

    program, *paths = args
    if program == "cat" and paths and all(path in proc.FILES for path in paths):
        content = "".join(proc.FILES[path](machine) for path in paths)
        return FixedReply(content.encode(), status=0)
    if program == "exec":  # gridtui's own scripts begin like this
        return FixedReply(b"", status=127, stderr=b"simulated nodes cannot run scripts or transfer files\n")
    imitate = _KNOWN.get(program)
    needs_shell = any(character in command for character in ";|&<>`$\n")
    if imitate is None or needs_shell:
        return FixedReply(b"", status=127, stderr=f"sh: 1: {program}: not found\n".encode())
    status, text = imitate(args, machine)
    return FixedReply(text.encode(), status)


def _uptime(machine: Machine) -> str:
    """Imitate `uptime`."""
    clock = time.strftime("%H:%M:%S", time.gmtime(machine.now))
    days, seconds = divmod(int(machine.uptime), _DAY)
    hours, minutes = divmod(seconds // 60, 60)
    day_noun = "day" if days == 1 else "days"
    users = len(machine.sessions())
    user_noun = "user" if users == 1 else "users"
    load = f"{machine.load1:.2f}, {machine.load5:.2f}, {machine.load15:.2f}"
    return f" {clock} up {days} {day_noun}, {hours:2d}:{minutes:02d},  {users} {user_noun},  load average: {load}\n"


def _uname(args: list[str], machine: Machine) -> str:
    """Imitate `uname`. Except with `-a`, only the last option counts."""
    hardware = machine.profile.hardware
    if "-a" in args:
        return f"Linux {machine.profile.name} {hardware.kernel} #1 SMP {hardware.arch} GNU/Linux\n"
    match args[-1]:
        case "-r":
            return f"{hardware.kernel}\n"
        case "-m":
            return f"{hardware.arch}\n"
        case "-n":
            return f"{machine.profile.name}\n"
    return "Linux\n"


# Each function gets the words of the command, and returns its exit status and output.
_KNOWN: dict[str, Callable[[list[str], Machine], tuple[int, str]]] = {
    "true": lambda args, machine: (0, ""),
    ":": lambda args, machine: (0, ""),
    "false": lambda args, machine: (1, ""),
    "echo": lambda args, machine: (0, " ".join(args[1:]) + "\n"),
    "hostname": lambda args, machine: (0, machine.profile.name + "\n"),
    "nproc": lambda args, machine: (0, f"{machine.profile.hardware.cpus}\n"),
    "uname": lambda args, machine: (0, _uname(args, machine)),
    "uptime": lambda args, machine: (0, _uptime(machine)),
    "whoami": lambda args, machine: (0, "sim\n"),
}
