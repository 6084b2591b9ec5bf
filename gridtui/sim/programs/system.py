"""Simulated programs that describe the machine: its load, memory, disks, processes, users and GPUs."""

from __future__ import annotations

import math
import time

from .. import probe_loop, proc
from ..large_files import ACCOUNTS, find_volume
from ..population import Volume
from ..services import command_line, list_running
from .call import Call, NotSimulatedError, Program, ProgramError, format_size, format_table
from .files import require_existing

_DAY = 86400


def run_uptime(call: Call) -> str:
    call.parse()
    machine = call.machine
    clock = time.strftime("%H:%M:%S", time.gmtime(machine.now))
    days, seconds = divmod(int(machine.uptime), _DAY)
    hours, minutes = divmod(seconds // 60, 60)
    day_noun = "day" if days == 1 else "days"
    users = len(machine.sessions())
    user_noun = "user" if users == 1 else "users"
    load = f"{machine.load1:.2f}, {machine.load5:.2f}, {machine.load15:.2f}"
    return f" {clock} up {days} {day_noun}, {hours:2d}:{minutes:02d},  {users} {user_noun},  load average: {load}\n"


def run_uname(call: Call) -> str:
    options, _ = call.parse("asnrm")
    profile = call.machine.profile
    hardware = profile.hardware
    if "-a" in options:
        return f"Linux {profile.name} {hardware.kernel} #1 SMP {hardware.arch} GNU/Linux\n"
    fields = {"-s": "Linux", "-n": profile.name, "-r": hardware.kernel, "-m": hardware.arch}
    chosen = [value for option, value in fields.items() if option in options]
    return " ".join(chosen or ["Linux"]) + "\n"


def run_hostname(call: Call) -> str:
    options, new_name = call.parse("fsI")
    if new_name:
        raise NotSimulatedError
    profile = call.machine.profile
    return f"{profile.address}\n" if "-I" in options else f"{profile.name}\n"


def run_date(call: Call) -> str:
    _, formats = call.parse("u")
    if formats == ["+%s"]:
        return f"{call.machine.now:.0f}\n"
    if formats:
        raise NotSimulatedError
    return time.strftime("%a %b %d %H:%M:%S UTC %Y\n", time.gmtime(call.machine.now))


def run_id(call: Call) -> str:
    options, names = call.parse("u")
    user = names[0] if names else call.session.user
    if user not in ACCOUNTS:
        raise ProgramError(f"id: '{user}': no such user")
    uid = ACCOUNTS[user]
    return f"{uid}\n" if options else f"uid={uid}({user}) gid={uid}({user}) groups={uid}({user})\n"


def run_who(call: Call) -> str:
    call.parse()
    return probe_loop.who(call.machine).removeprefix("utmp yes\n")


def run_df(call: Call) -> str:
    options, paths = call.parse("hi")
    volumes = list(call.machine.profile.hardware.volumes)
    if paths:
        volumes = [find_volume(call.machine, require_existing(call, path)) for path in paths]

    if "-i" in options:
        titles = ("Inodes", "IUsed", "IFree", "IUse%")
    elif "-h" in options:
        titles = ("Size", "Used", "Avail", "Use%")
    else:
        titles = ("1K-blocks", "Used", "Available", "Use%")
    # Wide titles give all nodes the same first line, so that the dashboard shows the line in which they differ.
    rows = [("Filesystem".ljust(14), *(title.rjust(5) for title in titles), "Mounted on")]
    rows += [_describe_volume(call, volume, options) for volume in volumes]
    return format_table(rows, right_aligned=range(1, 5))


def _describe_volume(call: Call, volume: Volume, options: dict[str, str]) -> tuple[str, str, str, str, str, str]:
    """Return one row of `df`."""
    figures = probe_loop.measure_volume(call.machine, volume)
    if "-i" in options:
        amounts = [figures.inodes, figures.inodes - figures.free_inodes, figures.free_inodes]
        unit = 1
    else:
        blocks = [figures.blocks, figures.blocks - figures.free, figures.available]
        amounts = [count * probe_loop.BLOCK for count in blocks]
        unit = 1024
    _, used, available = amounts
    percent = round(100 * used / (used + available))  # the real df rounds up, but the dashboard does not
    texts = [format_size(amount) if "-h" in options else str(amount // unit) for amount in amounts]
    total_text, used_text, available_text = texts
    return volume.device, total_text, used_text, available_text, f"{percent}%", volume.mount


def run_free(call: Call) -> str:
    options, _ = call.parse("hmg")
    kilobytes = {}
    for line in proc.meminfo(call.machine).splitlines():
        name, amount, _ = line.split()
        kilobytes[name.removesuffix(":")] = int(amount)

    def format_amount(amount: int) -> str:
        if "-h" in options:
            return format_size(amount * 1024) + ("i" if amount else "B")
        if "-g" in options:
            return str(amount >> 20)
        return str(amount >> 10) if "-m" in options else str(amount)

    total = kilobytes["MemTotal"]
    available = kilobytes["MemAvailable"]
    cache = kilobytes["Buffers"] + kilobytes["Cached"]
    memory = (total, total - available, kilobytes["MemFree"], kilobytes["Shmem"], cache, available)
    swap = (kilobytes["SwapTotal"], kilobytes["SwapTotal"] - kilobytes["SwapFree"], kilobytes["SwapFree"])
    rows = [
        ["", "total", "used", "free", "shared", "buff/cache", "available"],
        ["Mem:", *map(format_amount, memory)],
        ["Swap:", *map(format_amount, swap), "", "", ""],
    ]
    return format_table(rows, right_aligned=range(1, 7))


def run_ps(call: Call) -> str:
    """List the processes, the busiest first. The columns are always the same, whatever the options say."""
    memory = call.machine.profile.hardware.memory
    rows: list[tuple[object, ...]] = [("USER", "PID", "%CPU", "%MEM", "RSS", "COMMAND")]
    for process in list_running(call.machine):
        cpu_percent = f"{process.share:.1f}"
        memory_percent = f"{100 * process.rss / memory:.1f}"
        command = command_line(process.command)
        rows.append((process.user, process.pid, cpu_percent, memory_percent, process.rss >> 10, command))
    return format_table(rows, right_aligned=range(1, 5))


def run_nvidia_smi(call: Call) -> str:
    options, _ = call.parse("L")
    machine = call.machine
    if not machine.profile.hardware.gpus:
        raise ProgramError("nvidia-smi: this simulated node has no GPU; try a node of the group gpu", status=127)

    *lines, _status = probe_loop.nvidia(machine).splitlines()
    cards = [line.split(", ") for line in lines]
    if "-L" in options:
        return "".join(f"GPU {index}: {name} (UUID: {uuid})\n" for index, uuid, name, *_ in cards)
    rows = [("GPU", "Name", "Temp", "Power", "Memory-Usage", "GPU-Util", "Process")]
    for index, _uuid, name, load, total, used, _free, celsius, watts in cards:
        process = machine.gpu_process(int(index))
        holder = f"{process.pid} {process.command} ({process.user})" if process else ""
        power = f"{math.floor(float(watts))}W"
        rows.append((index, name, f"{celsius}C", power, f"{used}MiB / {total}MiB", f"{load}%", holder))
    return format_table(rows, right_aligned=range(2, 6))


def run_false(call: Call) -> str:
    raise ProgramError


PROGRAMS: dict[str, Program] = {
    ":": lambda call: "",
    "date": run_date,
    "df": run_df,
    "echo": lambda call: " ".join(call.arguments) + "\n",
    "false": run_false,
    "free": run_free,
    "hostname": run_hostname,
    "id": run_id,
    "nproc": lambda call: f"{call.machine.profile.hardware.cpus}\n",
    "nvidia-smi": run_nvidia_smi,
    "ps": run_ps,
    "true": lambda call: "",
    "uname": run_uname,
    "uptime": run_uptime,
    "who": run_who,
    "whoami": lambda call: f"{call.session.user}\n",
}
