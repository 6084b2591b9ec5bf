"""List, inspect and change systemd units on demand: the script services.sh, and parsers for its output.

Formats: systemctl(1) `list-units`, `list-unit-files` and `show`.
"""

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
"""The state of a unit that the node does not have."""
CONTAINER = "container:"
"""Begins the name of a container, as in the sources of logs."""

_TYPES = ("service", "socket", "timer", "path", "mount", "automount", "swap", "target", "scope", "slice", "device")
_NAME = r"[A-Za-z0-9:_.@\\-]{1,255}"
# A line of `list-units`: name, load state, state, detail, description.
# Older systemd puts a dot or an asterisk in front even of plain lists.
_LOADED = re.compile(rf"(?:[^ -~] |\* )? *({_NAME}) +([a-z-]{{1,32}}) +([a-z-]{{1,32}}) +(\S{{1,32}}) *(.*)")
# A line of `list-unit-files`: the name, and whether it starts at the boot.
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
    cpu: float | None = None
    """Per cent of one CPU. It is measured only for containers."""
    has_unmet_condition: bool = False
    """systemd has skipped its latest start, because of a setting such as `ConditionPathExists`."""

    @property
    def running(self) -> bool:
        return self.state in ("active", "activating", "reloading", "refreshing", "unhealthy", "paused")


def unit_name(text: str) -> str:
    """Complete `nginx` to `nginx.service`. Raises UsageError for patterns, templates and other invalid names.

    The name of a container, such as `container:web`, is returned unchanged.
    """
    if re.fullmatch(rf"{CONTAINER}[A-Za-z0-9][\w.-]{{0,199}}", text, re.ASCII):
        return text
    stem, _, kind = text.rpartition(".")
    if not stem or kind not in _TYPES:  # it has no type, and any dot is part of the name
        stem = text
        kind = "service"
    name = f"{stem}.{kind}"

    has_valid_start = bool(stem) and not stem.startswith(("-", "@", "."))
    is_template = stem.endswith("@")  # such as `getty@`, which is no unit without an instance
    if not has_valid_start or is_template or not re.fullmatch(_NAME, name):
        shown = clean(text, limit=60)
        raise UsageError(f"invalid unit name `{shown}`", hint="try `nginx`, `getty@tty1` or `fstrim.timer`")
    return name


def parse_list(output: bytes) -> tuple[Service, ...]:
    """Parse the reply of services.sh to `list` into all units of a node. Raises ProbeError."""
    loaded_units, unit_files = _split_reply(output, count=2)
    boot_states = dict(_FILE.findall(unit_files))

    services = {}
    for line in loaded_units.split("\n"):
        match = _LOADED.fullmatch(line)
        if match is None:
            continue
        name, load_state, state, detail, description = match.groups()
        if not _is_missing(load_state, state):
            services[name] = _build_listed(name, state, detail, boot_states.get(name, ""), description[:300])

    # The list above lacks the stopped units that nothing refers to, because systemd unloads them. So we add units from
    # the list of files, but only disabled ones: before systemd 245, an enabled or static file may be just an alias.
    for name, boot in boot_states.items():
        is_template = "@." in name
        if name not in services and boot == "disabled" and not is_template:
            services[name] = _build_listed(name, state="inactive", detail="dead", boot=boot, description="")
    return tuple(services.values())


def _is_missing(load_state: str, state: str) -> bool:
    """Whether systemd only knows a unit's name: it has no file, and is neither running nor failed."""
    return load_state == "not-found" and state == "inactive"


@lru_cache(4096)  # most nodes have the same units
def _build_listed(name: str, state: str, detail: str, boot: str, description: str) -> Service:
    """Return a unit of a listing, with sanitised text. A description that only repeats the name is dropped."""
    if description == name:
        description = ""
    return Service(name, state, clean(detail), boot, clean(description.strip(), limit=256))


def parse_show(output: bytes) -> Service:
    """Parse the reply to `show`. Raises ProbeError."""
    (properties,) = _split_reply(output, count=1)
    return _parse_properties(properties)


def parse_change(output: bytes) -> tuple[Service, Service, str]:
    """Parse the reply to a verb: the unit before and after, and systemctl's error or ''. Raises ProbeError."""
    before, reply, after = _split_reply(output, count=3)
    *lines, status = reply.strip().split("\n")  # systemctl's output, and its exit status

    error = ""
    if status != "0":
        # Drop the hints and progress messages of systemctl, which do not say why it has failed.
        causes = [line for line in lines if not line.startswith(("See ", "Warning:", "Synchronizing", "Executing"))]
        error = clean(" ".join(causes) or f"systemctl exited with status {status}", limit=300)
    return _parse_properties(before), _parse_properties(after), error


def _split_reply(output: bytes, count: int) -> list[str]:
    """Split the output of services.sh into its `count` parts. Raises ProbeError if it has failed or is incomplete.

    A line `@` separates the parts. The last line is `@end`, or else an error.
    """
    if len(output) >= LIMIT:
        raise ProbeError(f"too many units: the list exceeds {LIMIT >> 20} MiB")
    body, _, last_line = output.decode("utf-8", "replace").strip().rpartition("\n")
    if last_line != "@end":
        raise ProbeError(clean(last_line, limit=200) or "no reply from the node")
    parts = re.split(r"^@$", body, flags=re.M)
    if len(parts) != count:
        raise ProbeError("unexpected reply from the node")
    return parts


class _Properties:
    """The lines `NAME=VALUE` that services.sh prints about one unit."""

    def __init__(self, text: str) -> None:
        self._lines = text.split("\n")
        self._values = {}
        for line in self._lines:
            name, _, value = line.partition("=")
            self._values[name] = value

    def get(self, name: str) -> str:
        """Return a property as sanitised text, or "" if it is missing."""
        return clean(self._values.get(name, ""), limit=1024)

    def get_number(self, name: str) -> int | None:
        """Return a property as a number, or None. For "not set", systemd prints 2**64 - 1, which has 20 digits."""
        text = self.get(name)
        return int(text) if re.fullmatch("[0-9]{1,18}", text) else None

    def is_carrier(self, unit: str) -> bool:
        """Whether our own login, or one of its ancestors, runs in this unit."""
        return f"Carrier={unit}" in self._lines


def _parse_properties(text: str) -> Service:
    """Parse what services.sh prints about one unit. Raises ProbeError.

    Most properties are those of `systemctl show`. The script adds `Now` (the node's time), `Uid` (that of the login),
    and `Link` (the unit's name, if its file is a symbolic link).
    """
    properties = _Properties(text)
    name = properties.get("Id")
    state = properties.get("ActiveState")
    if not state or not re.fullmatch(_NAME, name):
        raise ProbeError("unexpected reply from the node")
    if _is_missing(properties.get("LoadState"), state):
        return Service(name, MISSING)

    dependants: set[str] = set()
    # These properties list the units that stop and restart with this one.
    for relation in ("RequiredBy", "BoundBy", "ConsistsOf"):
        dependants.update(properties.get(relation).split())
    affects_access = any(_ACCESS.fullmatch(unit) or properties.is_carrier(unit) for unit in (name, *dependants))

    has_tested_conditions = bool(properties.get_number("ConditionTimestampMonotonic"))

    return Service(
        name=name,
        state=state,
        detail=_describe_failure(properties) if state == "failed" else properties.get("SubState"),
        boot=properties.get("UnitFileState"),
        description=properties.get("Description"),
        age=_compute_age(properties),
        pid=properties.get_number("MainPID") or None,  # 0 means that it has no process
        memory=properties.get_number("MemoryCurrent"),
        restarts=properties.get_number("NRestarts"),
        dependants=tuple(sorted(dependants)),
        triggers=tuple(properties.get("TriggeredBy").split()),
        linked=properties.get("Link") == name,
        affects_access=affects_access,
        needs_sudo=properties.get("Uid") != "0",
        has_unmet_condition=has_tested_conditions and properties.get("ConditionResult") == "no",
    )


def _describe_failure(properties: _Properties) -> str:
    """Say why a unit has failed, such as `exit 3` or `timeout`."""
    result = properties.get("Result")
    if result == "exit-code":
        return "exit " + properties.get("ExecMainStatus")
    return result


def _compute_age(properties: _Properties) -> int | None:
    """Return the seconds for which a unit has been in its state, or None if that is unknown."""
    timestamp = _TIME.search(properties.get("StateChangeTimestamp"))
    now = properties.get_number("Now")
    if not timestamp or not now:
        return None
    return now - calendar.timegm(tuple(map(int, timestamp.groups())))
