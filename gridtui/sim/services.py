"""The systemd units and containers of simulated nodes. They can be started and stopped."""

from __future__ import annotations

import re
import time
import zlib
from dataclasses import dataclass
from typing import NamedTuple
from weakref import WeakKeyDictionary

from ..monitor.probes.services import SCRIPT
from ..ssh import portable
from .machine import Machine, SimProcess
from .population import SimFault

# The units that every node has, with their descriptions.
_COMMON = {
    "ssh.service": "OpenBSD Secure Shell server",
    "cron.service": "Regular background program processing daemon",
    "systemd-journald.service": "Journal Service",
    "systemd-networkd.service": "Network Configuration",
    "fstrim.timer": "Discard unused blocks once a week",
    "backup.service": "Nightly backup of /srv to the storage node",
}
_DAEMONS = {
    "nginx": ("A high performance web server", "/usr/sbin/nginx -c /etc/nginx/nginx.conf"),
    "php-fpm8.2": ("The PHP FastCGI Process Manager", "/usr/sbin/php-fpm8.2 --nodaemonize"),
    "redis-server": ("Advanced key-value store", "/usr/bin/redis-server 127.0.0.1:6379"),
    "postgres": ("PostgreSQL database server", "/usr/lib/postgresql/16/bin/postgres -D /var/lib/postgresql/16/main"),
    "pgbouncer": ("Connection pooler for PostgreSQL", "/usr/sbin/pgbouncer /etc/pgbouncer/pgbouncer.ini"),
    "blender": ("Render worker", "/opt/blender/blender -b /srv/shots/harbour.blend -o /srv/frames/ -a"),
    "containerd": ("containerd container runtime", "/usr/bin/containerd"),
    "smbd": ("Samba SMB Daemon", "/usr/sbin/smbd --foreground --no-process-group"),
    "unbound": ("Unbound DNS server", "/usr/sbin/unbound -d -p"),
    "mosquitto": ("Mosquitto MQTT Broker", "/usr/sbin/mosquitto -c /etc/mosquitto/mosquitto.conf"),
}
"""The description and command line of each program that has a unit."""
_ARGUMENTS = re.compile(r'set -- ([\w.@: -]+) "\$@"')
"""Finds the arguments of the script for units: `set -- restart nginx.service "$@"`."""
_CONTAINER_CHANGE = re.compile(r"; (?:docker|podman) (start|stop|restart) -- (\S+) && ")
"""Finds the verb and the container in a command."""
_MEASURED = re.compile(r"'((?: \d+:[0-9a-f]{12})+)$")
"""Finds the arguments of the command that measures containers: ` 812:0f3a0f3a0f3a`."""


@dataclass(slots=True)
class SimUnit:
    """A systemd unit. `since` is when it got its `state`, and `boot` says whether it starts at boot."""

    description: str
    since: float
    state: str = "active"
    boot: str = "enabled"

    @property
    def detail(self) -> str:
        """The unit's sub-state, as systemd calls it."""
        if self.state == "active":
            return "running"
        if self.state == "inactive":
            return "dead"
        return self.state

    def apply(self, verb: str, now: float) -> str:
        """Imitate `systemctl VERB`, and return its output, followed by its exit status as the last line."""
        if verb == "reload" and self.state != "active":
            return "Unit cannot be reloaded because it is inactive.\n1"
        if verb in ("enable", "disable"):
            self.boot = f"{verb}d"
        elif verb == "restart" or (verb == "start" and self.state != "active"):
            self.state = "active"
            self.since = now
        elif (verb, self.state) in (("stop", "active"), ("reset-failed", "failed")):
            self.state = "inactive"
            self.since = now
        return "0"


_units: WeakKeyDictionary[Machine, dict[str, SimUnit]] = WeakKeyDictionary()


def get_units(machine: Machine) -> dict[str, SimUnit]:
    """Return a machine's units by name. They are created at the first call."""
    if machine not in _units:
        _units[machine] = _create_units(machine)
    return _units[machine]


def _create_units(machine: Machine) -> dict[str, SimUnit]:
    units = {name: SimUnit(description, machine.booted) for name, description in _COMMON.items()}
    for program in machine.profile.hardware.services:
        if program in _DAEMONS:
            description, _ = _DAEMONS[program]
            units[f"{program}.service"] = SimUnit(description, machine.booted)
    backup = units["backup.service"]
    backup.state = "failed" if SimFault.UNIT in machine.profile.faults else "inactive"
    backup.since = find_last_backup(machine)
    return units


def find_last_backup(machine: Machine) -> float:
    """Return when the last nightly backup has started, which is at 02:00 UTC."""
    midnight = machine.now - machine.now % 86400
    start = midnight + 2 * 3600
    return start if start <= machine.now else start - 86400


def list_running(machine: Machine) -> list[SimProcess]:
    """Return a machine's processes, without those whose unit has been stopped."""
    stopped_units = {name for name, unit in get_units(machine).items() if unit.state != "active"}
    return [process for process in machine.processes() if f"{process.command}.service" not in stopped_units]


_stopped: WeakKeyDictionary[Machine, set[str]] = WeakKeyDictionary()
"""The names of each machine's stopped containers."""


class SimContainer(NamedTuple):
    """A container as `docker ps` shows it. `pid` is 0 if it is stopped."""

    id: str
    name: str
    image: str
    status: str
    pid: int


def describe_containers(machine: Machine) -> list[SimContainer]:
    """Return a container for each of the machine's first three services."""
    containers = []
    for index, program in enumerate(machine.profile.hardware.services[:3]):
        name = f"{program}-{index + 1}"
        checksum = zlib.crc32(f"{machine.profile.name} {index}".encode())
        is_stopped = name in _stopped.get(machine, ())
        status = "Exited (0) 1 minute ago" if is_stopped else f"Up {5 + index} days"
        pid = 0 if is_stopped else machine.processes()[index].pid
        containers.append(SimContainer(f"{checksum:012x}", name, f"registry.example/{program}:2.{index}", status, pid))
    return containers


def list_containers(nonce: str, machine: Machine, programs: list[str]) -> str:
    """Simulate the output of `probes.containers_command`.

    `programs` are the installed programs, and `nonce` is the random text that marks the script's own lines.

        @NONCE ENGINE own 0                  the login's own containers follow, and listing them has succeeded
        ID NAME IMAGE STATUS PORTS           one container, with tabs between the fields
        = ID IS_TEMPORARY RESTART_POLICY     its settings
        + ID PID WAS_KILLED_FOR_MEMORY       its state
    """
    reply = ""
    for engine in {"docker", "podman"}.intersection(programs):
        reply += f"@{nonce} {engine} own 0\n"
        for id, name, image, status, pid in describe_containers(machine):
            reply += f"{id}\t{name}\t{image}\t{status}\t\n= {id} false unless-stopped\n+ {id} {pid} false\n"
    return f"{reply}@{nonce} end\n"


def measure_containers(command: str, machine: Machine) -> str | None:
    """Simulate the output of `build_usage_command`, from the containers' processes. None for other commands."""
    match = _MEASURED.search(command)
    if not match:
        return None
    processes = {str(process.pid): process for process in machine.processes()}
    first_reading = "/proc/uptime:100.00 0.00\n"
    second_reading = "/proc/uptime:101.00 0.00\n"
    for argument in match[1].split():
        pid, _, id = argument.partition(":")
        if process := processes.get(pid):
            cgroup = f"/sys/fs/cgroup/system.slice/docker-{id:0<64}.scope"
            first_reading += f"{cgroup}/cpu.stat:usage_usec 0\n"
            second_reading += f"{cgroup}/cpu.stat:usage_usec {process.share * 10_000:.0f}\n"
            second_reading += f"{cgroup}/memory.current:{process.rss}\n{cgroup}/memory.stat:inactive_file 0\n"
    return first_reading + second_reading


def change_container(command: str, machine: Machine) -> bool:
    """If the command starts or stops a container, do that and return True. Return False for other commands."""
    match = _CONTAINER_CHANGE.search(command)
    if not match:
        return False
    verb, container = match.groups()
    stopped = _stopped.setdefault(machine, set())
    if verb == "stop":
        stopped.add(container)
    else:
        stopped.discard(container)
    return True


def command_line(program: str) -> str:
    """Return the command line that a process of this program shows."""
    if program not in _DAEMONS:
        return f"/usr/bin/{program}"
    _, line = _DAEMONS[program]
    return line


def simulate_systemctl(command: str, units: dict[str, SimUnit], now: float) -> str | None:
    """Imitate `probes.services.SCRIPT`, which lists, shows or changes units. Return None for other commands.

    In the output, a line `@` separates the sections. A change has three: the unit before, the result, and the unit
    afterwards.
    """
    match = _ARGUMENTS.search(command)
    if not match:
        return None
    arguments = match[1]
    if command != "exec " + portable(SCRIPT, *arguments.split()):  # another script with similar arguments
        return None

    verb, _, name = arguments.partition(" ")
    unit = units.get(name)
    if verb == "list":
        sections = _list_units(units)
    elif verb == "show":
        sections = [_show(name, unit, now)]
    else:
        before = _show(name, unit, now)
        result = unit.apply(verb, now) if unit else f"Unit {name} not found.\n5"  # 5 is the exit status
        after = _show(name, unit, now)
        sections = [before, result, after]
    return "\n@\n".join(sections) + "\n@end\n"


def _list_units(units: dict[str, SimUnit]) -> list[str]:
    """Imitate `systemctl list-units` and `systemctl list-unit-files`, and return both outputs."""
    states = [f"{name} loaded {unit.state} {unit.detail} {unit.description}" for name, unit in units.items()]
    files = [f"{name} {unit.boot}" for name, unit in units.items()]
    return ["\n".join(states), "\n".join(files)]


def _show(name: str, unit: SimUnit | None, now: float) -> str:
    """Imitate `systemctl show`. `unit` is None if there is no unit of this name."""
    if unit is None:
        return f"Id={name}\nLoadState=not-found\nActiveState=inactive"
    usage = ""
    if unit.state == "active":
        seed = zlib.crc32(f"{name} {unit.since}".encode())  # other numbers after each restart
        usage = f"\nMainPID={700 + seed % 30000}\nMemoryCurrent={seed >> 4}"
    since = time.strftime("%F %T UTC", time.gmtime(unit.since))
    # The result and the exit status are those of the failed backup, for every unit.
    return (
        f"Id={name}\nDescription={unit.description}\nActiveState={unit.state}\nSubState={unit.detail}\n"
        f"UnitFileState={unit.boot}\nResult=exit-code\nExecMainStatus=4\nNow={now:.0f}\nUid=0\n"
        f"StateChangeTimestamp={since}{usage}"
    )
