"""The parsed result of a posture scan, and its stored JSON form.

A part that could not be read is `Unsupported`. A part that does not apply, like sshd's settings on a node without sshd,
is `NotApplicable`. The names of the fields are the keys of the stored form, so they must not change.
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
"""How `NEEDS_ROOT` is written in the output of scan.sh and in stored scans. Never reword it."""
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
    """The result of `systemd-analyze security` on one node.

    That command is slow, so the result is reused as long as the `checksum` of the units and their files is the same.
    """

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
    """True if the settings come from `sshd -T` for the login user, and False if they were parsed from the files.

    In the second case, a keyword is missing if it is not set and its default depends on sshd's version.
    """
    other_logins: tuple[MatchBlock, ...] | None = None
    """What applies to other logins. None if the files were not read, or if the settings are not `effective`.

    The first item has the global values of all keywords that occur in `Match` blocks. The blocks themselves follow.
    """
    error: str | None = None
    """Why sshd rejects its configuration, or "". None in the stored scans of releases that did not ask."""


@dataclass(frozen=True, slots=True)
class Firewall:
    """Whether a node's firewall denies incoming traffic by default, for IPv4 and for IPv6."""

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
    """The number of packages with other pending updates."""
    age: float | None
    """Seconds since the lists were fetched; None when not known."""
    source: bool = True
    """Whether a source of security updates is configured."""


@dataclass(frozen=True, slots=True)
class AutomaticUpdates:
    """Whether security updates are installed automatically. `how` says by what, or why not."""

    on: bool
    how: str = ""


@dataclass(frozen=True, slots=True)
class ClockSync:
    """Whether a node's clock is synchronised. `how` names the time daemon, or says what is wrong."""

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
    """Whether it is installed and has written a status."""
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
    """The `accept_redirects` settings of the interfaces that accept ICMP redirects; None if they were not read."""
    published: tuple[ListeningPort, ...] | None = None
    """Published container ports that no firewall covers; None where the rules were not read."""
    directory_roots: tuple[str, ...] | Unsupported | None = None
    """The accounts with uid 0 in directories, such as `toor (from ldap)`; None if the scan has not asked for them."""


def to_json(scan: Scan) -> dict[str, Any]:
    """Return the stored form of a scan.

    A dataclass becomes an object of its fields. `Unsupported` and `NotApplicable` become objects with one key.
    """
    document: dict[str, Any] = _encode(scan)
    return document


def from_json(document: object) -> Scan | None:
    """Restore a scan. Return None for damaged or outdated data; the node then counts as never scanned."""
    try:
        scan = _decode(Scan, document)
    except TypeError, ValueError, KeyError, RecursionError:
        return None
    return scan if isinstance(scan, Scan) else None


_STORED_NAMES = {"public": "world"}
"""The fields that have another key in the file."""


def read_unsupported(why: str) -> Unsupported:
    """Turn the reason that scan.sh or a stored scan gives for a missing part into an `Unsupported`."""
    return NEEDS_ROOT if why == _NEEDS_ROOT_CODE else Unsupported(why)


def _get_stored_name(field_name: str) -> str:
    return _STORED_NAMES.get(field_name, field_name)


def _encode(value: Any) -> Any:
    """Convert a scan, or any part of it, into values that JSON can hold."""
    if isinstance(value, Unsupported):
        if value.obstacle is Obstacle.NEEDS_ROOT:
            return {"unsupported": _NEEDS_ROOT_CODE}
        return {"unsupported": value.why}
    if isinstance(value, NotApplicable):
        return {"absent": value.why}
    if is_dataclass(value):
        return {_get_stored_name(item.name): _encode(getattr(value, item.name)) for item in fields(value)}
    if isinstance(value, tuple):
        return [_encode(item) for item in value]
    if isinstance(value, Mapping):
        return dict(value)
    return value


@cache
def _get_field_types(dataclass_type: type[Any]) -> dict[str, Any]:
    return get_type_hints(dataclass_type)


def _decode(annotation: Any, value: Any) -> Any:
    """Convert a value from JSON into the type that `annotation` describes. Raises TypeError if it does not fit."""
    origin = get_origin(annotation)  # `tuple` for `tuple[str, ...]`, and None for a plain class
    if origin in (Union, types.UnionType):
        return _decode_union(get_args(annotation), value)
    if origin is tuple:
        if not isinstance(value, list):
            raise TypeError(value)
        item_type = get_args(annotation)[0]  # all tuples of a scan have the form `tuple[X, ...]`
        return tuple(_decode(item_type, item) for item in value)
    if origin is not None and issubclass(origin, Mapping):
        return _decode_mapping(value)
    if is_dataclass(annotation) and isinstance(annotation, type):
        return _decode_dataclass(annotation, value)

    # Any other annotation is a plain type, such as `str`. The value must have exactly that type.
    # The only exception is a whole number, which is accepted as a float.
    is_whole_number = isinstance(value, int) and not isinstance(value, bool)
    if annotation is float and is_whole_number:
        return float(value)
    if type(value) is not annotation:
        raise TypeError(value)
    return value


def _decode_mapping(value: Any) -> Mapping[str, str]:
    """Return a read-only copy of a JSON object. Raises TypeError unless all its keys and values are strings."""
    if not isinstance(value, dict):
        raise TypeError(value)
    if not all(isinstance(key, str) and isinstance(item, str) for key, item in value.items()):
        raise TypeError(value)
    return MappingProxyType(dict(value))


def _decode_dataclass(dataclass_type: type, value: Any) -> Any:
    """Create a dataclass from a JSON object. Raises KeyError for an unknown key, and TypeError for a wrong type."""
    if not isinstance(value, dict):
        raise TypeError(value)
    field_types = _get_field_types(dataclass_type)
    field_names = {_get_stored_name(name): name for name in field_types}

    arguments = {}
    for stored_name, item in value.items():
        name = field_names[stored_name]
        arguments[name] = _decode(field_types[name], item)
    return dataclass_type(**arguments)


def _decode_union(alternatives: tuple[Any, ...], value: Any) -> Any:
    """Convert a value from JSON into one of the alternatives of a type like `Firewall | Unsupported`."""
    if isinstance(value, dict):  # it may be one of the objects with a single key that `_encode` writes
        if Unsupported in alternatives and value.keys() == {"unsupported"}:
            return read_unsupported(_decode(str, value["unsupported"]))
        if NotApplicable in alternatives and value.keys() == {"absent"}:
            return NotApplicable(_decode(str, value["absent"]))
    if value is None and types.NoneType in alternatives:
        return None

    # Each union has exactly one alternative for a real value.
    placeholders = (Unsupported, NotApplicable, types.NoneType)
    (value_type,) = [alternative for alternative in alternatives if alternative not in placeholders]
    return _decode(value_type, value)
