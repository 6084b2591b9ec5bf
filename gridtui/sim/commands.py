"""Replies of simulated nodes to gridtui's own commands, such as those for facts, processes and containers.

Commands are recognised by their text and never executed. Those that the user has typed go to `shell`.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from functools import partial
from typing import Protocol

from ..monitor import probes
from ..monitor.posture import COMMAND as POSTURE_COMMAND
from ..monitor.probes.commands import SHELL as QUERY_COMMAND
from . import chores, jobs, network, playbooks, posture, pushes
from .custom import decode_script, fill_placeholders
from .file_tree import answer_request, get_tree, parse_request
from .journal import describe_unit
from .logs import COMMAND as LOGS_COMMAND
from .logs import SimLogShell
from .machine import HERTZ, Machine, SimProcess
from .population import USER, Hardware
from .probe_loop import SimProbeLoop
from .proc import meminfo
from .programs import Session
from .queries import SimQueryShell
from .services import (
    change_container,
    command_line,
    get_units,
    list_containers,
    list_running,
    measure_containers,
    simulate_systemctl,
)
from .shell import run_line
from .terminal import SimTerminal, find_start_directory, format_for_terminal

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
    processes = list_running(machine)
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


def _reply_to_query(command: str, machine: Machine) -> str | None:
    """Imitate gridtui's commands for journals, containers, units and signals. Some of them change the machine.

    Returns the output, or None for other commands.
    """
    unit = _UNIT.search(command)
    if unit and command == probes.journal_command(unit[1]):
        return describe_unit(unit[1], machine)
    nonce = _NONCE.search(command)
    if nonce:
        for sudo in (False, True):
            if command == probes.containers_command(nonce[1], sudo=sudo):
                return list_containers(nonce[1], machine, programs(machine))
    if usage := measure_containers(command, machine):
        return usage
    has_changed_container = change_container(command, machine)
    if has_changed_container:
        return ""
    systemctl_output = simulate_systemctl(command, get_units(machine), machine.now)
    if systemctl_output:
        return systemctl_output
    if " gridtui-uses " in command:  # the script that asks who is using the node
        return chores.list_work(machine) + "end\n"
    if _SIGNAL.fullmatch(command):
        return "simulated\n"
    return None


_PAUSE = re.compile(r"PAUSE=[0-9.]+")
_FACTS = probes.facts_command()
_TOP_WITHOUT_PAUSE = _PAUSE.sub("sleep", probes.top_command())
"""The command that lists processes. Its pause varies, so that is replaced by a fixed word for comparisons."""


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


class ReplyToInput:
    """A command that reads all of its input, and then answers."""

    wake_at: float | None = None
    drops_requests = False

    def __init__(self, answer: Callable[[bytes], bytes]) -> None:
        self.status: int | None = None
        self.stderr = b""
        self._answer = answer
        self._input = bytearray()

    def feed(self, data: bytes) -> bytes:
        self._input += data
        return b""

    def end_input(self) -> bytes:
        if self.status is not None:  # already answered
            return b""
        try:
            answer = self._answer(bytes(self._input))
        except ValueError as error:
            self.status = 1
            self.stderr = f"{error}\n".encode()
            return b""
        self.status = 0
        return answer


_READERS_OF_INPUT: dict[str, Callable[[Machine, bytes], bytes]] = {
    POSTURE_COMMAND: posture.answer_scan,
    playbooks.COMMAND: playbooks.answer_request,
    pushes.COMMAND: pushes.answer_request,
}
"""The commands whose input says what to do, with the functions that answer. These raise ValueError to fail."""


def create_handler(command: str, machine: Machine, user: str = USER, has_terminal: bool = False) -> CommandHandler:
    """Recognise a command by its text, and return the handler that imitates it.

    `user` is the account that runs it. With `has_terminal`, a command that starts a shell gets a prompt.
    """
    machine.advance(time.time())  # brings the simulation up to the present
    if command == probes.COMMAND:
        return SimProbeLoop(machine)
    if jobs.SERVE.fullmatch(command):
        return jobs.SimRunner(machine)
    if file_request := parse_request(command):
        return ReplyToInput(partial(answer_request, get_tree(machine), file_request))
    if command in _READERS_OF_INPUT:
        return ReplyToInput(partial(_READERS_OF_INPUT[command], machine))
    if command == LOGS_COMMAND:
        return SimLogShell(machine)
    if command == QUERY_COMMAND:
        return SimQueryShell(machine)

    output = _reply_to_script(command, machine)
    if output is not None:
        return FixedReply(output.encode(), status=0)
    try:
        command = fill_placeholders(command)  # unwraps a custom command of the dashboard
    except ValueError:
        return FixedReply(b"", status=2, stderr=b"syntax error: a quote is not closed\n")

    session = Session(machine, user)
    if has_terminal and (directory := find_start_directory(command)):
        return SimTerminal(session, directory)
    if command.startswith("exec ") or decode_script(command):  # gridtui's own scripts begin like this
        return FixedReply(b"", status=127, stderr=b"simulated nodes cannot run scripts or transfer files\n")
    result = run_line(session, command)
    if has_terminal:
        return FixedReply(format_for_terminal(result.stdout + result.stderr), result.status)
    return FixedReply(result.stdout.encode(errors="replace"), result.status, result.stderr.encode(errors="replace"))


def _reply_to_script(command: str, machine: Machine) -> str | None:
    """Return the output of one of gridtui's scripts that read no input, or None for other commands."""
    if command == _FACTS:
        return facts(machine)
    if _PAUSE.sub("sleep", command) == _TOP_WITHOUT_PAUSE:  # the list of processes, whatever its pause
        return top(machine)
    for reply in (chores.reply_to_script, network.reply_to_script, _reply_to_query):
        output = reply(command, machine)
        if output is not None:
            return output
    return None
