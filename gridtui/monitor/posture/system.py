"""Parse the sections of a scan about accounts, kernel settings, services and security tools.

`sections` is the output of scan.sh, split by the names of its sections. If a parser raises KeyError because its section
is missing, the caller reports that part as malformed.

The formats are those of os-release(5), passwd(5), shadow(5), sudoers(5), `systemd-analyze security`, timedatectl(1),
/proc/sys, sysfs and the Lynis report, and lines that scan.sh defines.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from types import MappingProxyType

from ...model import Unsupported, clean
from ..probes.reboot import explain_signs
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


def _read_rows(sections: Mapping[str, bytes], name: str, limit: int = _MAX_ROWS) -> list[bytes]:
    """Return the first lines of a section. Raises KeyError if it is missing."""
    lines = sections[name].split(b"\n", limit)
    return [line.rstrip() for line in lines[:limit]]


def parse_os_id(text: bytes) -> str:
    """Return the value of `ID` in os-release, such as `debian`, or '' if there is none."""
    match = re.search(rb"^ID=[\"']?([a-z0-9._-]{1,32})[\"']?$", text, re.M)
    return match[1].decode("ascii") if match else ""


# A row of `systemd-analyze security`, such as `cron.service  9.6 UNSAFE :-{`. A short mark may stand before it.
_EXPOSURE = re.compile(
    r"\s*(?:\S{1,4}\s+)?"
    r"(?P<unit>[A-Za-z0-9:_.@\\-]{1,128}\.service)\s+"
    r"(?P<exposure>[0-9]{1,2}\.[0-9])\s+[A-Z]{2,16}\b.{0,40}"
)
_MAX_EXPOSURE = 10


def parse_services(sections: Mapping[str, bytes], cached: Services | None) -> Services | Unsupported | NotApplicable:
    """Parse how exposed each service is, or return the `cached` services if the node reports no change."""
    if "services.none" in sections:
        return NotApplicable("no systemd")
    if "services.same" in sections:  # the units are unchanged, so the node sends only their checksum
        reported_checksum = sections["services.same"].strip().decode("ascii", "replace")
        if cached is not None and cached.checksum == reported_checksum:
            return cached
        return NOT_REPORTED
    if "services" not in sections:
        return NOT_REPORTED

    # A checksum of the units comes first, and then the output of `systemd-analyze security`.
    checksum, *rows = _read_rows(sections, "services", limit=512)
    if not re.fullmatch(rb"[0-9]{1,32}", checksum):
        return NOT_REPORTED

    units = []
    for row in rows:
        if match := _EXPOSURE.fullmatch(clean(row, 200)):
            exposure = float(match["exposure"])
            if exposure <= _MAX_EXPOSURE:
                units.append(Service(match["unit"], exposure))
    if not units:
        return Unsupported("malformed: systemd-analyze security")
    return Services(checksum.decode("ascii"), tuple(units))


_TIME_DAEMONS = ("chronyd", "ntpd", "openntpd", "ntpsec", "systemd-timesyn", "systemd-timesyncd")


def parse_clock(sections: Mapping[str, bytes], container: bool) -> ClockSync | Unsupported | NotApplicable:
    """Tell whether the clock is synchronised, from timedatectl's answer and the names of the running time daemons."""
    if container:
        return NotApplicable("a container uses its host's clock")
    if "clock" not in sections:
        return NOT_REPORTED

    rows = [line.decode("ascii", "replace") for line in _read_rows(sections, "clock")]
    daemons = [row for row in rows if row in _TIME_DAEMONS]
    if "NTPSynchronized=yes" in rows:
        return ClockSync(synchronised=True, how=daemons[0] if daemons else "")
    if daemons:
        # Trust a running daemon unless timedatectl explicitly reports an unsynchronised clock.
        synchronised = "NTPSynchronized=no" not in rows
        # The check shows this text only if the clock is not synchronised.
        return ClockSync(synchronised, how=f"{daemons[0]} is running but not synchronised")
    return ClockSync(synchronised=False, how="no time daemon is running")


def parse_accounts(sections: Mapping[str, bytes]) -> Accounts | Unsupported:
    """Parse the accounts with uid 0 (`uid0 NAME`), and those with an empty password (`empty NAME`).

    The row `shadow` says that /etc/shadow was readable. Without it, empty passwords may have been missed.
    """
    rows = _read_rows(sections, "accounts", limit=128)
    roots = _list_account_names(rows, b"uid0")
    if not roots:
        return Unsupported("malformed: no account has uid 0")
    return Accounts(roots, empty=_list_account_names(rows, b"empty"), shadow=b"shadow" in rows)


def parse_directory_roots(sections: Mapping[str, bytes]) -> tuple[str, ...] | Unsupported | None:
    """List the accounts with uid 0 in directories, each as `NAME (from SERVICE)`. None if the scan has not asked."""
    if "accounts.directories" not in sections:
        return None if "end" in sections else NOT_REPORTED
    return tuple(clean(row, 100) for row in _read_rows(sections, "accounts.directories") if row)


def _list_account_names(rows: list[bytes], wanted_label: bytes) -> tuple[str, ...]:
    """Return the names in those rows `LABEL NAME` that have this label. Each name is listed once."""
    names = []
    for row in rows:
        label, _, name = row.partition(b" ")
        if name and label == wanted_label:
            names.append(clean(name, 64))
    return tuple(dict.fromkeys(names))


_ALLOWS_EVERYTHING = re.compile(
    # `NOPASSWD: ALL`, also after further tags or among other commands, as in `NOPASSWD: SETENV: /bin/ls, ALL`
    r"NOPASSWD\s*:(?:\s*[A-Z_]+\s*:)*\s*(?:.*,\s*)?ALL\s*(?:$|,)"
    # or `Defaults:alice !authenticate`
    r"|^Defaults\S*\s+(?:.*,\s*)?!authenticate\b"
)


def parse_sudoers(sections: Mapping[str, bytes]) -> tuple[str, ...]:
    """List the lines of sudoers that allow all commands without a password. Aliases are not resolved."""
    rules = []
    for row in _read_rows(sections, "sudo"):
        rule = clean(row.strip().replace(b"\t", b" "), 160)
        if _ALLOWS_EVERYTHING.search(rule):
            rules.append(rule)
    return tuple(rules)


def parse_writable_files(sections: Mapping[str, bytes]) -> tuple[str, ...]:
    """List the paths of the system files that every user may change."""
    return tuple(clean(row, 200) for row in _read_rows(sections, "writable") if row.startswith(b"/"))


def parse_access_control(sections: Mapping[str, bytes], container: bool) -> AccessControl | NotApplicable:
    """Parse the mode of AppArmor or SELinux. The rows look like `lsm yama,apparmor`, `apparmor Y` and `selinux 1`."""
    # "mac" is mandatory access control, and `lsm` lists the kernel's active security modules.
    values = dict(row.split(b" ", 1) for row in _read_rows(sections, "mac") if b" " in row)
    security_modules = values.get(b"lsm", b"").split(b",")
    if values.get(b"selinux") == b"1":
        return AccessControl("selinux", "enforcing")
    if values.get(b"selinux") == b"0":
        return AccessControl("selinux", "permissive")
    if values.get(b"apparmor") == b"Y" or b"apparmor" in security_modules:
        return AccessControl("apparmor", "enforcing")
    if container:
        return NotApplicable("a container uses its host's kernel")
    return AccessControl(kind="", mode="")  # neither is enabled


# For example `/proc/sys/kernel/sysrq:176`.
_SYSCTL = re.compile(rb"/proc/sys/(?P<path>[a-z0-9_/]{1,64}):(?P<value>-?[0-9]{1,6})")


def parse_sysctls(sections: Mapping[str, bytes]) -> Mapping[str, str] | Unsupported:
    """Return the kernel settings by their dotted names, such as `kernel.sysrq`."""
    values = {}
    for row in _read_rows(sections, "sysctls"):
        if match := _SYSCTL.fullmatch(row):
            name = match["path"].decode("ascii").replace("/", ".")
            values[name] = match["value"].decode("ascii")
    return MappingProxyType(values) if values else Unsupported("cannot read /proc/sys")


def parse_redirects(sections: Mapping[str, bytes]) -> tuple[str, ...] | None:
    """Return the names of the settings by which single interfaces accept ICMP redirects. None if they were not read.

    As in sysctl(8), the dots and slashes of a path are swapped. So the VLAN eth0.5 is written `eth0/5`.
    """
    if "sysctls.redirects" not in sections:
        return None
    swap_dots_and_slashes = str.maketrans("./", "/.")
    paths = [clean(row, 80) for row in _read_rows(sections, "sysctls.redirects") if row]
    return tuple(path.translate(swap_dots_and_slashes) for path in paths)


def parse_intrusion_detection(sections: Mapping[str, bytes]) -> IntrusionDetection:
    """Parse the status of the intrusion detection, which has rows `NAME=VALUE`. `probes.ids` describes the format.

    `changed` counts the files that differ from their baseline. `baseline` is the state of that baseline itself, and
    `audit` is that of auditing. A value that is missing or invalid becomes None or ''.
    """
    rows = _read_rows(sections, "ids")
    values = {}
    for row in rows:
        name, _, value = row.partition(b"=")
        values[name] = value
    if values.get(b"schema") != b"1" or b"end=1" not in rows:
        return IntrusionDetection(there=False)  # the status is missing, has another format, or lacks its last line

    changed = values.get(b"changed", b"")
    baseline = values.get(b"baseline", b"")
    audit = values.get(b"audit", b"")
    return IntrusionDetection(
        there=True,
        changed=int(changed) if re.fullmatch(rb"[0-9]{1,9}", changed) else None,
        baseline=baseline.decode("ascii") if baseline in (b"ok", b"changed", b"missing") else "",
        audit=audit.decode("ascii") if audit in (b"running", b"stopped", b"container", b"none") else "",
    )


def parse_reboot(sections: Mapping[str, bytes]) -> PendingReboot | Unsupported:
    """Tell whether a reboot is due, by the same signs as the probe `reboot`. The last row is `complete`."""
    rows = _read_rows(sections, "reboot")
    if b"complete" not in rows:
        return NOT_REPORTED
    reboot = explain_signs(rows)
    if reboot.doubt:
        return Unsupported(reboot.doubt)
    return PendingReboot(reboot.required, why="; ".join(reboot.reasons))


def parse_lynis(sections: Mapping[str, bytes]) -> Lynis | Unsupported | NotApplicable:
    """Parse the hardening index (0 to 100) and the date of the last Lynis report."""
    if "lynis.none" in sections:
        return NotApplicable("no Lynis report")
    values = dict(row.split(b"=", 1) for row in _read_rows(sections, "lynis") if b"=" in row)
    index = values.get(b"hardening_index", b"").strip()
    if not re.fullmatch(rb"[0-9]{1,3}", index) or int(index) > 100:
        return Unsupported("the report has no hardening index")
    return Lynis(index=int(index), when=clean(values.get(b"report_datetime_end", b""), 40))


# The user time and the system time, each in minutes and seconds: `0m0.010000s 0m0.020000s`.
_TIMES = re.compile(rb"([0-9]{1,6})m([0-9]{1,2}[.,][0-9]{1,6})s ([0-9]{1,6})m([0-9]{1,2}[.,][0-9]{1,6})s")


def parse_cpu_seconds(text: bytes) -> float | None:
    """Add up the output of the shell's `times`. Return None if it is malformed.

    It has two lines: one for the shell itself, and one for its children.
    """
    lines = text.split(b"\n")[:2]
    if len(lines) < 2:
        return None

    durations = []
    for line in lines:
        match = _TIMES.fullmatch(line.strip())
        if not match:
            return None
        user_minutes, user_seconds, system_minutes, system_seconds = match.groups()
        durations.append(_to_seconds(user_minutes, user_seconds))
        durations.append(_to_seconds(system_minutes, system_seconds))
    return sum(durations)


def _to_seconds(minutes: bytes, seconds: bytes) -> float:
    return 60 * int(minutes) + float(seconds.replace(b",", b"."))  # some locales write a decimal comma
