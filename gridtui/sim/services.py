"""The systemd units and containers of simulated nodes. They can be started and stopped."""

from __future__ import annotations

import re
import time
import zlib
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from ..monitor.probes.services import SCRIPT
from ..ssh import portable
from .machine import Machine
from .population import SimFault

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


@dataclass(slots=True)
class SimUnit:
    description: str
    since: float
    state: str = "active"
    boot: str = "enabled"

    @property
    def detail(self) -> str:
        return {"active": "running", "inactive": "dead"}.get(self.state, self.state)

    def apply(self, verb: str, now: float) -> str:
        """Return the output and exit status of `systemctl VERB`."""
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
    if machine not in _units:
        own = {f"{name}.service": _DAEMONS[name][0] for name in machine.profile.hardware.services if name in _DAEMONS}
        _units[machine] = {name: SimUnit(text, machine.booted) for name, text in (_COMMON | own).items()}
        _units[machine]["backup.service"].state = "failed" if SimFault.UNIT in machine.profile.faults else "inactive"
    return _units[machine]


_stopped: WeakKeyDictionary[Machine, set[str]] = WeakKeyDictionary()


def list_containers(nonce: str, machine: Machine, programs: list[str]) -> str:
    """Simulate the output of `probes.containers_command`."""
    reply = ""
    profile = machine.profile
    for engine in {"docker", "podman"}.intersection(programs):
        reply += f"@{nonce} {engine} own 0\n"
        for at, program in enumerate(profile.hardware.services[:3]):
            name = f"{program}-{at + 1}"
            id = f"{zlib.crc32(f'{profile.name} {at}'.encode()):012x}"
            status = "Exited (0) 1 minute ago" if name in _stopped.get(machine, ()) else f"Up {5 + at} days"
            reply += f"{id}\t{name}\tregistry.example/{program}:2.{at}\t{status}\t\n= {id} false unless-stopped\n"
    return f"{reply}@{nonce} end\n"


def change_container(command: str, machine: Machine) -> bool:
    """Return whether the command starts or stops a container."""
    if match := re.search(r"; (?:docker|podman) (start|stop|restart) -- (\S+) && ", command):
        stopped = _stopped.setdefault(machine, set())
        (stopped.add if match[1] == "stop" else stopped.discard)(match[2])
    return bool(match)


def command_line(program: str) -> str:
    return _DAEMONS[program][1] if program in _DAEMONS else f"/usr/bin/{program}"


def simulate_systemctl(command: str, units: dict[str, SimUnit], now: float) -> str | None:
    """Simulate `probes.services.SCRIPT`. Return None for other commands."""
    match = _ARGUMENTS.search(command)
    if not match or command != f"exec {portable(SCRIPT, *match[1].split())}":
        return None
    verb, _, name = match[1].partition(" ")
    if verb == "list":
        parts = [
            "\n".join(f"{name} loaded {unit.state} {unit.detail} {unit.description}" for name, unit in units.items()),
            "\n".join(f"{name} {unit.boot}" for name, unit in units.items()),
        ]
    else:
        unit = units.get(name)
        parts = [_show(name, unit, now)]
        if verb != "show":
            parts += [unit.apply(verb, now) if unit else f"Unit {name} not found.\n5", _show(name, unit, now)]
    return "\n@\n".join(parts) + "\n@end\n"


def _show(name: str, unit: SimUnit | None, now: float) -> str:
    if unit is None:
        return f"Id={name}\nLoadState=not-found\nActiveState=inactive"
    seed = zlib.crc32(f"{name} {unit.since}".encode())
    usage = f"\nMainPID={700 + seed % 30000}\nMemoryCurrent={seed >> 4}" if unit.state == "active" else ""
    return (
        f"Id={name}\nDescription={unit.description}\nActiveState={unit.state}\nSubState={unit.detail}\n"
        f"UnitFileState={unit.boot}\nResult=exit-code\nExecMainStatus=4\nNow={now:.0f}\nUid=0\n"
        f"StateChangeTimestamp={time.strftime('%F %T UTC', time.gmtime(unit.since))}{usage}"
    )
