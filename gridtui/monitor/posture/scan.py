"""The parsed result of a posture scan, and its stored JSON form.

A part that could not be read is `Unsupported`; one that does not apply (no sshd, a container's kernel) is `NotApplicable`. Field names are the
keys of the stored form and must not change.
"""

from __future__ import annotations

import types
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, is_dataclass
from functools import cache
from types import MappingProxyType
from typing import Any, Union, get_args, get_origin, get_type_hints

from ...model import NOTHING, Obstacle, Unsupported
from .model import ListeningPort

NEEDS_ROOT = Unsupported("needs root", obstacle=Obstacle.NEEDS_ROOT)
"""A part that only root can read."""
_NEEDS_ROOT_CODE = "needs root"
"""Stands for it in the output of scan.sh and in stored scans. Never reword it."""
NOT_REPORTED = Unsupported("not reported")


@dataclass(frozen=True, slots=True)
class NotApplicable:
    """The check does not apply to this node."""

    why: str = ""


@dataclass(frozen=True, slots=True)
class Service:
    """A unit's exposure according to `systemd-analyze security`: 0 (sandboxed) to 10 (unrestricted)."""

    unit: str
    exposure: float


@dataclass(frozen=True, slots=True)
class Services:
    """Output of the slow `systemd-analyze security`, cached while the `checksum` of units and their files is unchanged."""

    checksum: str
    units: tuple[Service, ...]


@dataclass(frozen=True, slots=True)
class MatchBlock:
    """The sshd settings that apply to some logins only."""

    criteria: str
    """What follows `Match`; '' for the logins that no block matches."""
    settings: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Sshd:
    """sshd settings by lower-case keyword. Multiple values are joined by spaces."""

    settings: Mapping[str, str]
    effective: bool
    """True if from `sshd -T` for the login user. If parsed from files, unset keywords without a stable default are missing."""
    other_logins: tuple[MatchBlock, ...] | None = None
    """With `effective`: the global values of all keywords that are in `Match` blocks, then each block. None where they were not read."""


@dataclass(frozen=True, slots=True)
class Firewall:
    """Whether incoming traffic is denied by default."""

    drops4: bool
    drops6: bool
    by: str = ""
    """The rule set that denies it (`nft inet gridtui`, `iptables`), or ''."""


@dataclass(frozen=True, slots=True)
class Updates:
    """Pending updates according to the node's cached package lists."""

    manager: str
    security: tuple[str, ...]
    """Packages with a pending security update."""
    others: int
    age: float | None
    """Seconds since the lists were fetched; None when not known."""
    source: bool = True
    """Whether a source of security updates is configured."""


@dataclass(frozen=True, slots=True)
class AutomaticUpdates:
    """Whether security updates are installed automatically."""

    on: bool
    how: str = ""


@dataclass(frozen=True, slots=True)
class ClockSync:
    synchronised: bool
    how: str = ""


@dataclass(frozen=True, slots=True)
class Accounts:
    """Sanitised names of risky accounts."""

    roots: tuple[str, ...]
    """Accounts with uid 0."""
    empty: tuple[str, ...]
    """Accounts with an empty password."""
    shadow: bool
    """Whether /etc/shadow was readable. If not, `empty` may be incomplete."""


@dataclass(frozen=True, slots=True)
class AccessControl:
    """Mandatory access control: `kind` is apparmor, selinux or ''; `mode` enforcing, permissive or ''."""

    kind: str
    mode: str


@dataclass(frozen=True, slots=True)
class IntrusionDetection:
    """The intrusion detection that the playbook `ids` sets up."""

    there: bool
    changed: int | None = None
    """Number of files that differ from the baseline."""
    baseline: str = ""
    audit: str = ""


@dataclass(frozen=True, slots=True)
class PendingReboot:
    """Whether installed updates need a reboot."""

    required: bool
    why: str = ""


@dataclass(frozen=True, slots=True)
class Lynis:
    """The last Lynis report."""

    index: int
    when: str = ""


@dataclass(frozen=True, slots=True)
class Scan:
    """Everything that one scan collected from a node."""

    time: float = 0.0
    """The controller's clock, seconds since the epoch."""
    privileged: bool = False
    user: str = ""
    """The login user."""
    os: str = ""
    """`ID` of os-release(5)."""
    container: bool = False
    ports: tuple[ListeningPort, ...] | Unsupported = NOT_REPORTED
    services: Services | Unsupported | NotApplicable = NOT_REPORTED
    sshd: Sshd | Unsupported | NotApplicable = NOT_REPORTED
    firewall: Firewall | Unsupported = NOT_REPORTED
    updates: Updates | Unsupported = NOT_REPORTED
    automatic: AutomaticUpdates | Unsupported = NOT_REPORTED
    clock: ClockSync | Unsupported | NotApplicable = NOT_REPORTED
    accounts: Accounts | Unsupported = NOT_REPORTED
    sudo: tuple[str, ...] | Unsupported = NOT_REPORTED
    """sudoers lines that allow all commands without a password."""
    writable: tuple[str, ...] | Unsupported = NOT_REPORTED
    """World-writable programs, program directories and system files."""
    mandatory: AccessControl | Unsupported | NotApplicable = NOT_REPORTED
    sysctls: Mapping[str, str] | Unsupported = field(default_factory=lambda: NOTHING)
    """Keyed by dotted name."""
    detection: IntrusionDetection | Unsupported = NOT_REPORTED
    reboot: PendingReboot | Unsupported = NOT_REPORTED
    lynis: Lynis | Unsupported | NotApplicable = NOT_REPORTED
    cpu: float | None = None
    """CPU seconds used on the node, excluding sudo."""
    redirects: tuple[str, ...] | None = None
    """The `accept_redirects` settings of the interfaces that accept ICMP redirects; None where they were not read."""
    published: tuple[ListeningPort, ...] | None = None
    """Published container ports that no firewall covers; None where the rules were not read."""


def to_json(scan: Scan) -> dict[str, Any]:
    """Convert dataclasses into objects of their fields, and `Unsupported` and `NotApplicable` into objects with one key."""
    document: dict[str, Any] = _write(scan)
    return document


def from_json(document: object) -> Scan | None:
    """Restore a scan. Return None for damaged or outdated data; the node then counts as never scanned."""
    try:
        scan = _read(Scan, document)
    except (TypeError, ValueError, KeyError, RecursionError):
        return None
    return scan if isinstance(scan, Scan) else None


_STORED_NAMES = {"public": "world"}
"""The fields that have another key in the file."""


def read_unsupported(why: str) -> Unsupported:
    """Return the value for a part that scan.sh or a stored scan lacks."""
    return NEEDS_ROOT if why == _NEEDS_ROOT_CODE else Unsupported(why)


def _write(value: Any) -> Any:
    if isinstance(value, Unsupported):
        if value.obstacle is Obstacle.NEEDS_ROOT:
            return {"unsupported": _NEEDS_ROOT_CODE}
        return {"unsupported": value.why}
    if isinstance(value, NotApplicable):
        return {"absent": value.why}
    if is_dataclass(value):
        return {_STORED_NAMES.get(item.name, item.name): _write(getattr(value, item.name)) for item in fields(value)}
    if isinstance(value, tuple):
        return [_write(item) for item in value]
    if isinstance(value, Mapping):
        return dict(value)
    return value


@cache
def _hints(kind: type[Any]) -> dict[str, Any]:
    return get_type_hints(kind)


def _read(kind: Any, value: Any) -> Any:
    origin = get_origin(kind)
    if origin in (Union, types.UnionType):
        return _read_union(get_args(kind), value)
    if origin is tuple:
        if not isinstance(value, list):
            raise TypeError(value)
        return tuple(_read(get_args(kind)[0], item) for item in value)
    if origin is not None and issubclass(origin, Mapping):
        if not isinstance(value, dict) or not all(isinstance(text, str) for pair in value.items() for text in pair):
            raise TypeError(value)
        return MappingProxyType(dict(value))
    if is_dataclass(kind) and isinstance(kind, type):
        if not isinstance(value, dict):
            raise TypeError(value)
        hints = _hints(kind)
        names = {_STORED_NAMES.get(name, name): name for name in hints}
        return kind(**{names[key]: _read(hints[names[key]], item) for key, item in value.items()})
    if kind is float and isinstance(value, int) and not isinstance(value, bool):
        return float(value)
    if type(value) is not kind:
        raise TypeError(value)
    return value


def _read_union(kinds: tuple[Any, ...], value: Any) -> Any:
    for kind, key in ((Unsupported, "unsupported"), (NotApplicable, "absent")):
        if kind in kinds and isinstance(value, dict) and value.keys() == {key}:
            why = _read(str, value[key])
            return read_unsupported(why) if kind is Unsupported else NotApplicable(why)
    if value is None and types.NoneType in kinds:
        return None
    (rest,) = (kind for kind in kinds if kind not in (Unsupported, NotApplicable, types.NoneType))
    return _read(rest, value)
