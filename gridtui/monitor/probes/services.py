"""List, inspect and change systemd units, on demand. Formats: systemctl(1) `list-units`, `list-unit-files` and `show`."""

from __future__ import annotations

import calendar
import re
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from ..._base.scripts import read_stripped_script
from ...errors import ProbeError, UsageError
from ...model import clean

VERBS = ("start", "stop", "restart", "reload", "enable", "disable", "reset-failed")
LIMIT = 2 << 20
"""Output limit in bytes: about 10,000 units."""
MISSING = "not installed"
CONTAINER = "container:"
"""Begins the name of a container, as in the sources of logs."""

_TYPES = ("service", "socket", "timer", "path", "mount", "automount", "swap", "target", "scope", "slice", "device")
_NAME = r"[A-Za-z0-9:_.@\\-]{1,255}"
# Older systemd puts a dot or an asterisk in front even of plain lists.
_LOADED = re.compile(rf"(?:[^ -~] |\* )? *({_NAME}) +([a-z-]{{1,32}}) +([a-z-]{{1,32}}) +(\S{{1,32}}) *(.*)")
_FILE = re.compile(rf"^({_NAME}) +([a-z-]{{1,32}})", re.M)
_TIME = re.compile(r"(2\d{3})-(0[1-9]|1[0-2])-(\d\d) (\d\d):(\d\d):(\d\d) UTC", re.A)
_ACCESS = re.compile(
    r"(sshd?|dropbear|network(ing)?|NetworkManager|ifup|dhcpcd|wickedd?|wpa_supplicant|iwd|dbus(-broker)?|sssd|nslcd"
    r"|wg-quick|openvpn(-\w+)?|tailscaled|zerotier-one|nftables|ip6?tables|netfilter-persistent|firewalld|ufw"
    r"|systemd-(networkd|logind|user-sessions|poweroff|(soft-)?reboot|halt|kexec|exit|suspend.*|hibernate|hybrid-sleep)"
    r"|poweroff|(soft-)?reboot|halt|kexec|exit|shutdown|suspend|hibernate|rescue|emergency|sysinit|basic)(@.*)?\.\w+"
)
"""Units that provide logins, the network or a firewall, or that take the node down."""

SCRIPT = read_stripped_script(Path(__file__).with_suffix(".sh"))
"""The text of services.sh. Its arguments are `list`, or else `show` or a verb, and then a unit."""


@dataclass(frozen=True, slots=True)
class Service:
    """A systemd unit on one node. Text is sanitised. A listing fills only the first five fields."""

    name: str
    state: str
    """`active`, `inactive`, `failed`, `activating`, ..., or `MISSING`."""
    detail: str = ""
    """`running`, `exited`, `dead`, ..., or the cause of a failure."""
    boot: str = ""
    """`enabled`, `disabled`, `static`, `masked`, ...; '' if unknown."""
    description: str = ""
    age: int | None = None
    """Seconds in this state."""
    pid: int | None = None
    memory: int | None = None
    """Bytes."""
    restarts: int | None = None
    dependants: tuple[str, ...] = ()
    """Units that stop and restart with this one."""
    triggers: tuple[str, ...] = ()
    """Sockets, timers and paths that start it."""
    linked: bool = False
    """Its file in /etc is a symbolic link, which `disable` removes."""
    affects_access: bool = False
    """A change may cut SSH access."""
    needs_sudo: bool = False
    engine: str = ""
    """`docker` or `podman` for a container."""

    @property
    def running(self) -> bool:
        return self.state in ("active", "activating", "reloading", "refreshing", "unhealthy", "paused")


def unit_name(text: str) -> str:
    """Complete `nginx` to `nginx.service`. Raises UsageError for patterns, templates and other invalid names."""
    if re.fullmatch(rf"{CONTAINER}[A-Za-z0-9][\w.-]{{0,199}}", text, re.ASCII):
        return text
    stem, _, kind = text.rpartition(".")
    if not stem or kind not in _TYPES:
        stem = text
        kind = "service"
    if not stem or stem[0] in "-@." or stem[-1] == "@" or not re.fullmatch(_NAME, f"{stem}.{kind}"):
        raise UsageError(f"invalid unit name `{clean(text, 60)}`", hint="try `nginx`, `getty@tty1` or `fstrim.timer`")
    return f"{stem}.{kind}"


def parse_list(output: bytes) -> tuple[Service, ...]:
    """Parse the reply to `list`. Raises ProbeError."""
    loaded, installed = _split(output, 2)
    files = dict(_FILE.findall(installed))
    services = {}
    for line in loaded.split("\n"):
        match = _LOADED.fullmatch(line)
        if match and (match[2], match[3]) != ("not-found", "inactive"):
            services[match[1]] = _listed(match[1], match[3], match[4], files.get(match[1], ""), match[5][:300])
    # systemd unloads stopped units that nothing refers to. Before version 245, aliases are listed as enabled or static.
    for name, boot in files.items():
        if name not in services and boot == "disabled" and "@." not in name:
            services[name] = _listed(name, "inactive", "dead", boot, "")
    return tuple(services.values())


@lru_cache(4096)  # most nodes have the same units
def _listed(name: str, state: str, detail: str, boot: str, description: str) -> Service:
    return Service(name, state, clean(detail), boot, "" if description == name else clean(description.strip(), 256))


def parse_show(output: bytes) -> Service:
    """Parse the reply to `show`. Raises ProbeError."""
    return _parse_properties(_split(output, 1)[0])


def parse_change(output: bytes) -> tuple[Service, Service, str]:
    """Parse the reply to a verb: the unit before and after, and systemctl's error or ''. Raises ProbeError."""
    before, reply, after = _split(output, 3)
    *lines, status = reply.strip().split("\n")
    causes = [line for line in lines if not line.startswith(("See ", "Warning:", "Synchronizing", "Executing"))]
    error = "" if status == "0" else clean(" ".join(causes) or f"systemctl exited with status {status}", 300)
    return _parse_properties(before), _parse_properties(after), error


def _split(output: bytes, count: int) -> list[str]:
    if len(output) >= LIMIT:
        raise ProbeError(f"too many units: the list exceeds {LIMIT >> 20} MiB")
    body, _, last = output.decode("utf-8", "replace").strip().rpartition("\n")
    if last != "@end":
        raise ProbeError(clean(last, 200) or "no reply from the node")
    parts = re.split(r"^@$", body, flags=re.M)
    if len(parts) != count:
        raise ProbeError("unexpected reply from the node")
    return parts


def _parse_properties(text: str) -> Service:
    lines = text.split("\n")
    fields = {name: value for name, _, value in (line.partition("=") for line in lines)}

    def get(name: str) -> str:
        return clean(fields.get(name, ""), 1024)

    def number(name: str) -> int | None:
        return int(get(name)) if re.fullmatch("[0-9]{1,18}", get(name)) else None  # 2**64 - 1 means "not set"

    name, state, detail = get("Id"), get("ActiveState"), get("SubState")
    if not state or not re.fullmatch(_NAME, name):
        raise ProbeError("unexpected reply from the node")
    if (get("LoadState"), state) == ("not-found", "inactive"):
        return Service(name, MISSING)
    if state == "failed":
        detail = f"exit {get('ExecMainStatus')}" if get("Result") == "exit-code" else get("Result")
    since = _TIME.search(get("StateChangeTimestamp"))
    now = number("Now")
    dependants = tuple(sorted({*f"{get('RequiredBy')} {get('BoundBy')} {get('ConsistsOf')}".split()}))
    return Service(
        name,
        state,
        detail,
        get("UnitFileState"),
        get("Description"),
        age=now - calendar.timegm(tuple(map(int, since.groups()))) if since and now else None,
        pid=number("MainPID") or None,
        memory=number("MemoryCurrent"),
        restarts=number("NRestarts"),
        dependants=dependants,
        triggers=tuple(get("TriggeredBy").split()),
        linked=get("Link") == name,
        affects_access=any(_ACCESS.fullmatch(unit) or f"Carrier={unit}" in lines for unit in (name, *dependants)),
        needs_sudo=get("Uid") != "0",
    )
