"""Parse accounts, kernel settings, services and security tools.

Formats: os-release(5), passwd(5), shadow(5), sudoers(5), `systemd-analyze security`, timedatectl(1), /proc/sys, sysfs, the Lynis report,
and lines defined by scan.sh.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from types import MappingProxyType

from ...model import Unsupported, clean
from .scan import (
    NOT_REPORTED,
    AccessControl,
    Accounts,
    ClockSync,
    IntrusionDetection,
    Lynis,
    NotApplicable,
    PendingReboot,
    Service,
    Services,
)

_MAX_ROWS = 64


def _rows(sections: Mapping[str, bytes], name: str, limit: int = _MAX_ROWS) -> list[bytes]:
    """Return the first lines of a section. Raises KeyError if it is missing."""
    return [line.rstrip() for line in sections[name].split(b"\n", limit)[:limit]]


def release(text: bytes) -> str:
    """`ID` of os-release."""
    match = re.search(rb"^ID=[\"']?([a-z0-9._-]{1,32})[\"']?$", text, re.M)
    return match[1].decode("ascii") if match else ""


_EXPOSURE = re.compile(
    r"\s*(?:\S{1,4}\s+)?([A-Za-z0-9:_.@\\-]{1,128}\.service)\s+([0-9]{1,2}\.[0-9])\s+[A-Z]{2,16}\b.{0,40}"
)


def services(sections: Mapping[str, bytes], known: Services | None) -> Services | Unsupported | NotApplicable:
    """Parse service exposure, or return `known` if the node reports no change."""
    if "services.none" in sections:
        return NotApplicable("no systemd")
    if "services.same" in sections:
        checksum = sections["services.same"].strip().decode("ascii", "replace")
        return known if known is not None and known.checksum == checksum else NOT_REPORTED
    if "services" not in sections:
        return NOT_REPORTED
    first, *rows = _rows(sections, "services", 512)
    if not re.fullmatch(rb"[0-9]{1,32}", first):
        return NOT_REPORTED
    matches = [match for row in rows if (match := _EXPOSURE.fullmatch(clean(row, 200)))]
    units = tuple(Service(match[1], float(match[2])) for match in matches if float(match[2]) <= 10)
    return Services(first.decode("ascii"), units) if units else Unsupported("malformed: systemd-analyze security")


_DAEMONS = ("chronyd", "ntpd", "openntpd", "ntpsec", "systemd-timesyn", "systemd-timesyncd")


def clock(sections: Mapping[str, bytes], container: bool) -> ClockSync | Unsupported | NotApplicable:
    if container:
        return NotApplicable("a container uses its host's clock")
    if "clock" not in sections:
        return NOT_REPORTED
    rows = [line.decode("ascii", "replace") for line in _rows(sections, "clock")]
    daemons = [row for row in rows if row in _DAEMONS]
    if "NTPSynchronized=yes" in rows:
        return ClockSync(True, daemons[0] if daemons else "")
    if daemons:
        # Trust a running daemon unless timedatectl explicitly reports an unsynchronised clock.
        return ClockSync("NTPSynchronized=no" not in rows, f"{daemons[0]} is running but not synchronised")
    return ClockSync(False, "no time daemon is running")


def accounts(sections: Mapping[str, bytes]) -> Accounts | Unsupported:
    """Accounts with uid 0 or an empty password."""
    rows = _rows(sections, "accounts", 128)
    names: dict[bytes, list[str]] = {b"uid0": [], b"empty": []}
    for row in rows:
        kind, _, name = row.partition(b" ")
        if name and kind in names:
            names[kind].append(clean(name, 64))
    if not names[b"uid0"]:
        return Unsupported("malformed: no account has uid 0")
    return Accounts(tuple(dict.fromkeys(names[b"uid0"])), tuple(dict.fromkeys(names[b"empty"])), b"shadow" in rows)


_ALL = re.compile(
    r"NOPASSWD\s*:(?:\s*[A-Z_]+\s*:)*\s*(?:.*,\s*)?ALL\s*(?:$|,)|^Defaults\S*\s+(?:.*,\s*)?!authenticate\b"
)


def sudo(sections: Mapping[str, bytes]) -> tuple[str, ...]:
    """List the lines that allow all commands without a password. Aliases are not resolved."""
    rows = (clean(row.strip().replace(b"\t", b" "), 160) for row in _rows(sections, "sudo"))
    return tuple(row for row in rows if row and _ALL.search(row))


def writable(sections: Mapping[str, bytes]) -> tuple[str, ...]:
    return tuple(clean(row, 200) for row in _rows(sections, "writable") if row.startswith(b"/"))


def mandatory(sections: Mapping[str, bytes], container: bool) -> AccessControl | NotApplicable:
    """Parse the mode of AppArmor or SELinux."""
    rows = dict(row.split(b" ", 1) for row in _rows(sections, "mac") if b" " in row)
    modules = rows.get(b"lsm", b"").split(b",")
    if rows.get(b"selinux") in (b"0", b"1"):
        return AccessControl("selinux", "enforcing" if rows[b"selinux"] == b"1" else "permissive")
    if rows.get(b"apparmor") == b"Y" or b"apparmor" in modules:
        return AccessControl("apparmor", "enforcing")
    if container:
        return NotApplicable("a container uses its host's kernel")
    return AccessControl("", "")


_SYSCTL = re.compile(rb"/proc/sys/([a-z0-9_/]{1,64}):(-?[0-9]{1,6})")


def sysctls(sections: Mapping[str, bytes]) -> Mapping[str, str] | Unsupported:
    """Kernel settings by their dotted names."""
    matches = [match for row in _rows(sections, "sysctls") if (match := _SYSCTL.fullmatch(row))]
    values = {match[1].decode("ascii").replace("/", "."): match[2].decode("ascii") for match in matches}
    return MappingProxyType(values) if values else Unsupported("cannot read /proc/sys")


def redirects(sections: Mapping[str, bytes]) -> tuple[str, ...] | None:
    """The settings by which single interfaces accept ICMP redirects. As in sysctl(8), the VLAN eth0.5 is written `eth0/5`."""
    if "sysctls.redirects" not in sections:
        return None
    return tuple(
        clean(row, 80).translate(str.maketrans("./", "/.")) for row in _rows(sections, "sysctls.redirects") if row
    )


def detection(sections: Mapping[str, bytes]) -> IntrusionDetection:
    """Parse the intrusion detection status. `probes.ids` describes the format."""
    rows = _rows(sections, "ids")
    values = {name: value for name, _, value in (row.partition(b"=") for row in rows)}
    if values.get(b"schema") != b"1" or b"end=1" not in rows:
        return IntrusionDetection(False)
    changed = values.get(b"changed", b"")
    baseline = values.get(b"baseline", b"")
    audit = values.get(b"audit", b"")
    return IntrusionDetection(
        True,
        int(changed) if re.fullmatch(rb"[0-9]{1,9}", changed) else None,
        baseline.decode("ascii") if baseline in (b"ok", b"changed", b"missing") else "",
        audit.decode("ascii") if audit in (b"running", b"stopped", b"container", b"none") else "",
    )


def reboot(sections: Mapping[str, bytes]) -> PendingReboot | Unsupported:
    rows = _rows(sections, "reboot")
    if b"complete" not in rows:
        return NOT_REPORTED
    if b"file" in rows:
        return PendingReboot(True, "/run/reboot-required exists")
    kernels = {name: clean(value, 80) for name, _, value in (row.partition(b" ") for row in rows) if value}
    newest = kernels.get(b"newest", "")
    running = kernels.get(b"running", "")
    if newest and running and newest != running:
        return PendingReboot(True, f"kernel {newest} is installed, {running} is running")
    return PendingReboot(False)


def lynis(sections: Mapping[str, bytes]) -> Lynis | Unsupported | NotApplicable:
    """The last report's index and date."""
    if "lynis.none" in sections:
        return NotApplicable("no Lynis report")
    values = dict(row.split(b"=", 1) for row in _rows(sections, "lynis") if b"=" in row)
    index = values.get(b"hardening_index", b"").strip()
    if not re.fullmatch(rb"[0-9]{1,3}", index) or int(index) > 100:
        return Unsupported("the report has no hardening index")
    return Lynis(int(index), clean(values.get(b"report_datetime_end", b""), 40))


_TIMES = re.compile(rb"([0-9]{1,6})m([0-9]{1,2}[.,][0-9]{1,6})s ([0-9]{1,6})m([0-9]{1,2}[.,][0-9]{1,6})s")


def cost(text: bytes) -> float | None:
    """Sum the output of the shell's `times` (user and system, for itself and its children), in seconds."""
    rows = [_TIMES.fullmatch(line.strip()) for line in text.split(b"\n")[:2]]
    if len(rows) < 2 or not all(rows):
        return None
    parts = [(int(row[i]), float(row[i + 1].replace(b",", b"."))) for row in rows if row for i in (1, 3)]
    return sum(60 * minutes + seconds for minutes, seconds in parts)
