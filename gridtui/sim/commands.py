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
from . import chores, jobs, proc
from .custom import fill_placeholders
from .file_tree import SimFileRequest, parse_request
from .logs import COMMAND as LOGS_COMMAND
from .logs import SimLogShell
from .machine import HERTZ, Machine
from .population import Hardware, SimFault
from .probe_loop import SimProbeLoop
from .proc import meminfo
from .services import change_container, command_line, get_units, list_containers, simulate_systemctl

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
    """Simulate the output of `probes.facts_command()`."""
    profile = machine.profile
    hardware = profile.hardware
    arm = hardware.arch == "aarch64"
    parts = {
        "uname": f"{profile.name}\n{hardware.kernel}\n{hardware.arch}",
        "os": f'PRETTY_NAME="{hardware.os_name}"\nID={hardware.os}\nVERSION_ID="{hardware.os_version}"',
        "boot": machine.boot_id,
        "virt": hardware.virt,
        "container": "",
        "dmi": "sys_vendor=\nproduct_name=\nproduct_version="
        if arm
        else f"sys_vendor={hardware.vendor}\nproduct_name={hardware.product}\nproduct_version=",
        "board": hardware.product if arm else "",
        "cpu": _cpuinfo(hardware),
        "flags": "Features\t: fp asimd evtstrm aes pmull sha1 sha2 crc32 atomics"
        if arm
        else f"flags\t\t: fpu vme de pse tsc msr {'hypervisor' if hardware.virt != 'none' else 'svm' if 'AMD' in hardware.cpu_model else 'vmx'} avx2",
        "topology": f"{hardware.cores}\n{hardware.cores}\n{hardware.sockets}",
        "online": str(hardware.cpus),
        "memory": meminfo(machine),
        "nvidia": "\n".join(gpu.name for gpu in hardware.gpus),
        "pci": "",
        "programs": "\n".join(programs(machine)),
        "lsm": "lockdown,capability,landlock,yama,apparmor,bpf",
        "has": "\n".join(f"systemd cgroup2 {'psi' if hardware.pressure else ''} {_HAS[profile.role]}".split()),
        "shell": "/bin/bash",
        "end": "",
    }
    return "".join(f"\n@gridtui-facts {name}\n{text}\n" for name, text in parts.items())


def programs(machine: Machine) -> list[str]:
    """List the installed programs."""
    return f"{_ALWAYS} {_PROGRAMS[machine.profile.role]}".split()


def _cpuinfo(hardware: Hardware) -> str:
    if hardware.arch == "aarch64":
        rows = [f"processor\t: {number}\nCPU implementer\t: 0x41\nCPU part\t: 0xd0b" for number in range(hardware.cpus)]
        return "\n".join([*rows, f"Model\t\t: {hardware.product}"])
    per_socket = hardware.cores // hardware.sockets
    return "\n".join(
        f"processor\t: {number}\nmodel name\t: {hardware.cpu_model}\nphysical id\t: {number % hardware.cores // per_socket}\n"
        f"core id\t\t: {number % per_socket}\ncpu cores\t: {per_socket}"
        for number in range(hardware.cpus)
    )


def top(machine: Machine, pause: float = 0.5) -> str:
    """Simulate the output of `probes.top_command()`, with the first reading `pause` seconds ago."""
    rows = machine.processes()
    readings = []
    for earlier in (pause, 0.0):
        lines = []
        for row in rows:
            spent = int((row.seconds - earlier * row.share / 100) * HERTZ)
            lines.append(
                f"{row.pid} ({row.command[:15]}) {'R' if row.share > 50 else 'S'} {int(row.pid > 1)} {row.pid} {row.pid} 0 -1 4194304 9000 0 12 0"
                f" {spent * 4 // 5} {spent - spent * 4 // 5} 0 0 20 0 {1 + int(row.share / 100)} 0 {300 + row.pid} {row.rss * 3} {row.rss // 4096}\n"
            )
        readings.append(f"@uptime\n{machine.uptime - earlier:.2f} 0.00\n@stat\n{''.join(lines)}")
    commands = "".join(f"{row.pid}/cmdline:{command_line(row.command)}\n" for row in rows)
    owners = "".join(f"{row.user} /proc/{row.pid}\n" for row in rows)
    return f"{''.join(readings)}@login\n{machine.boot_id}\n0 sim\n@page\n4096\n@owners\n{owners}@commands\n{commands}@end\n"


_UNIT = re.compile(r" sh '([A-Za-z0-9:_.@\\-]{1,250}\.[a-z]{1,16})'$")
_NONCE = re.compile(r"nonce=([0-9a-f]{16});")
_SIGNAL = re.compile(r"exec /bin/sh -c .*set -- [A-Z]{3,4} \d{1,10} \S{2,40} \d{1,20} .*kill -s .*")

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


def _reply_to_query(command: str, machine: Machine) -> tuple[str, int] | None:
    """Return output and exit status of a journal, container or signal command, or None for other commands."""
    unit = _UNIT.search(command)
    if unit and command == probes.journal_command(unit[1]):
        return _journal(unit[1], machine), 0
    if nonce := _NONCE.search(command):
        for sudo in (False, True):
            if command == probes.containers_command(nonce[1], sudo=sudo):
                return list_containers(nonce[1], machine, programs(machine)), 0
    if change_container(command, machine):
        return "", 0
    units = simulate_systemctl(command, get_units(machine), machine.now)
    if units:
        return units, 0
    if " gridtui-uses " in command:
        jobs = any(not attempt.ended for attempt in machine.spool.attempts.values())
        return "job demo has running jobs\n" * jobs + "end\n", 0
    if _SIGNAL.fullmatch(command):
        return "simulated\n", 0
    return None


def _journal(unit: str, machine: Machine) -> str:
    if unit != "backup.service" or SimFault.UNIT not in machine.profile.faults:
        return "ActiveState=inactive\nResult=success\n\n-- No entries --\n"
    began = machine.now - machine.now % 86400 + 2 * 3600
    began -= 86400 if began > machine.now else 0
    lines = []
    for night in range(6, -1, -1):
        pid = 31000 - night * 2711
        for at, step in enumerate(_STEPS):
            who = "systemd[1]: " if not step.startswith("backup[") else ""
            args = step.format(pid=pid, files=41_200 + 37 * night, size=12 + night)
            stamp = time.strftime("%Y-%m-%dT%H:%M:%S+0000", time.gmtime(began - 86400 * night + 19 * at))
            lines.append(f"{stamp} {machine.profile.name} {who}{args}")
    since = time.strftime("%a %Y-%m-%d %H:%M:%S UTC", time.gmtime(began + 19 * len(_STEPS)))
    head = (
        "ActiveState=failed\nSubState=failed\nResult=exit-code\nExecMainCode=1\nExecMainStatus=4\nNRestarts=0\n"
        f"StateChangeTimestamp={since}\n"
    )
    return f"{head}\n" + "\n".join(lines) + "\n"


_PAUSE = re.compile(r"PAUSE=[0-9.]+")
_FACTS = probes.facts_command()
_TOP = _PAUSE.sub("sleep", probes.top_command())


class CommandHandler(Protocol):
    """One command on one channel."""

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
    machine.advance(time.time())
    if command == probes.COMMAND:
        return SimProbeLoop(machine)
    if jobs.SERVE.fullmatch(command):
        return jobs.SimRunner(machine)
    file_request = parse_request(command)
    if file_request:
        return SimFileRequest(machine, file_request)
    if command == LOGS_COMMAND:
        return SimLogShell(machine)
    if command == _FACTS:
        return FixedReply(facts(machine).encode(), 0)
    if _PAUSE.sub("sleep", command) == _TOP:
        return FixedReply(top(machine).encode(), 0)
    reply = chores.reply_to_script(command, machine)
    if reply is not None:
        return FixedReply(reply.encode(), 0, "".join(re.findall(r"sudo-runs-\w+:", command)[:1]).encode())
    answer = _reply_to_query(command, machine)
    if answer is not None:
        return FixedReply(answer[0].encode(), answer[1])
    return _simulate_command(command, machine)


def _simulate_command(command: str, machine: Machine) -> FixedReply:
    """Simulate a simple command such as `hostname`."""
    try:
        command = fill_placeholders(command)
        args = shlex.split(command)
    except ValueError:
        return FixedReply(b"", 2, b"sh: 1: Syntax error: Unterminated quoted string\n")
    if not args:
        return FixedReply(b"", 0)
    if args[0] == "cat" and len(args) > 1 and all(path in proc.FILES for path in args[1:]):
        return FixedReply("".join(proc.FILES[path](machine) for path in args[1:]).encode(), 0)
    if args[0] == "exec":
        return FixedReply(b"", 127, b"simulated nodes cannot run scripts or transfer files\n")
    known = _KNOWN.get(args[0])
    if known is None or any(mark in command for mark in ";|&<>`$\n"):
        return FixedReply(b"", 127, f"sh: 1: {args[0]}: not found\n".encode())
    status, text = known(args, machine)
    return FixedReply(text.encode(), status)


def _uptime(machine: Machine) -> str:
    days, rest = divmod(int(machine.uptime), 86400)
    since = f"{days} days, " if days != 1 else "1 day, "
    users = len(machine.sessions())
    return (
        f" {time.strftime('%H:%M:%S', time.gmtime(machine.now))} up {since}{rest // 3600:2d}:{rest % 3600 // 60:02d}, "
        f" {users} user{'s' * (users != 1)},  load average: {machine.load1:.2f}, {machine.load5:.2f}, {machine.load15:.2f}\n"
    )


def _uname(args: list[str], machine: Machine) -> str:
    hardware = machine.profile.hardware
    if "-a" in args:
        return f"Linux {machine.profile.name} {hardware.kernel} #1 SMP {hardware.arch} GNU/Linux\n"
    return {"-r": hardware.kernel, "-m": hardware.arch, "-n": machine.profile.name}.get(args[-1], "Linux") + "\n"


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
