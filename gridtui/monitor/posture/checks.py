"""The logic of each posture check. Weights and fixes are in `findings`.

A check returns one line of evidence if it fails, '' if it passes, `Unsupported` if data is missing, or `NotApplicable` if it does not apply.
`_require` ends a check with one of the last two, so call checks through `run_check`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import TypeVar

from ...model import Unsupported, duration
from ...model.metrics import MAX_LISTS_AGE
from .model import ListeningPort
from .scan import NEEDS_ROOT, NOT_REPORTED, Firewall, MatchBlock, NotApplicable, Scan, Sshd

CheckResult = str | Unsupported | NotApplicable

MAX_NAMES = 6
"""Names listed in one line; further ones are only counted."""
STALE = MAX_LISTS_AGE
EXPOSED = 9.0
"""The exposure that `systemd-analyze security` rates UNSAFE."""

DANGEROUS = {
    ("tcp", 21): "FTP",
    ("tcp", 23): "telnet",
    ("tcp", 512): "rexec",
    ("tcp", 513): "rlogin",
    ("tcp", 514): "rsh",
    ("tcp", 2375): "Docker's API",
    ("tcp", 2379): "etcd",
    ("tcp", 6379): "Redis",
    ("tcp", 9200): "Elasticsearch",
    ("tcp", 10250): "kubelet",
    ("tcp", 11211): "memcached",
    ("udp", 11211): "memcached",
    ("tcp", 27017): "MongoDB",
    ("udp", 69): "TFTP",
    **{("tcp", 6000 + display): "X11" for display in range(10)},
}
"""Ports of services that usually have no authentication or send passwords in clear text."""

CLIENTS = frozenset({("udp", 68), ("udp", 546)})
"""DHCP client ports, which are not services."""
SSHD = frozenset({"ssh.service", "sshd.service", "ssh.socket", "sshd.socket"})

BROKEN = ("3des", "arcfour", "blowfish", "cast128", "-cbc", "rijndael", "hmac-md5", "hmac-ripemd", "umac-32", "-96",
          "group1-sha1", "group-exchange-sha1", "group14-sha1", "ssh-dss", "ssh-rsa1")  # fmt: skip
"""Name fragments of SSH algorithms that are broken or feasible to attack (RFC 8758, RFC 9142)."""
OLD = ("hmac-sha1", "umac-64", "ssh-rsa")
"""Deprecated algorithms: SHA-1 and 64-bit tags."""


Part = TypeVar("Part")


class _MissingPart(Exception):
    def __init__(self, result: Unsupported | NotApplicable) -> None:
        self.result = result


def _require(part: Part | Unsupported | NotApplicable) -> Part:
    """Return a part of a scan. If the node has none, the reason becomes the result of the check."""
    if isinstance(part, Unsupported | NotApplicable):
        raise _MissingPart(part)
    return part


def run_check(check: Callable[[Scan], CheckResult], scan: Scan) -> CheckResult:
    try:
        return check(scan)
    except _MissingPart as missing:
        return missing.result


def _join_names(names: Iterable[str]) -> str:
    listed = list(names)
    rest = len(listed) - MAX_NAMES
    return ", ".join(listed[:MAX_NAMES]) + (f" and {rest} more" if rest > 0 else "")


# ---- accounts ----


def empty_passwords(scan: Scan) -> CheckResult:
    part = _require(scan.accounts)
    if part.empty:
        return _join_names(part.empty)
    return "" if part.shadow else NEEDS_ROOT


def other_roots(scan: Scan) -> CheckResult:
    return _join_names(name for name in _require(scan.accounts).roots if name != "root")


def sudo_everything(scan: Scan) -> CheckResult:
    return "; ".join(_require(scan.sudo)[:MAX_NAMES])


def writable(scan: Scan) -> CheckResult:
    return _join_names(_require(scan.writable))


# ---- sshd ----


def _require_sshd(scan: Scan, *keywords: str) -> Mapping[str, str]:
    """Return the sshd settings, or end the check unless all `keywords` are known."""
    settings = _require(scan.sshd).settings
    if any(keyword not in settings for keyword in keywords):
        raise _MissingPart(Unsupported("cannot be determined from sshd_config") if scan.privileged else NEEDS_ROOT)
    return settings


def check_other_logins(check: Callable[[Scan], CheckResult], scan: Scan) -> str:
    """Run a check of sshd with the settings of each `Match` block. Return the first evidence with its block, or ''."""
    if not isinstance(scan.sshd, Sshd) or not scan.sshd.other_logins:
        return ""
    outside, *blocks = scan.sshd.other_logins
    general = {**scan.sshd.settings, **outside.settings}
    always: dict[str, str] = {}
    if check is ssh_root_password:
        blocks = [block for block in blocks if _may_match_root(block)]
        for block in blocks:
            if re.fullmatch(r"(?i)user \S+", block.criteria):  # no login of root escapes it
                always = {**block.settings, **always}
    for block in (outside, *blocks):
        settings = {**general, **always, **block.settings} if block.criteria else general | always
        evidence = run_check(check, replace(scan, sshd=Sshd(settings, effective=True)))
        if evidence and isinstance(evidence, str):
            where = f"Match {block.criteria}" if block.criteria else "outside the Match blocks"
            return f"{evidence} ({where})"
    return ""


def _may_match_root(block: MatchBlock) -> bool:
    """Whether the block's `User` and `Group` allow root, whose only group is assumed to be root. See PATTERNS in ssh_config(5)."""
    for text in re.findall(r"(?i)\b(?:user|group)[ =]+(\S+)", block.criteria):
        patterns = text.strip('"').split(",")
        matching = [pattern for pattern in patterns if fnmatchcase("root", pattern.removeprefix("!"))]
        if not matching or any(pattern.startswith("!") for pattern in matching):
            return False
    return True


def ssh_password(scan: Scan) -> str:
    keywords = ("passwordauthentication", "kbdinteractiveauthentication", "usepam", "authenticationmethods")
    settings = _require_sshd(scan, *keywords)
    methods = settings["authenticationmethods"].split()
    if methods and methods != ["any"] and all("publickey" in method or "hostbased" in method for method in methods):
        return ""  # a key is required in addition to the password
    enabled = []
    if settings["passwordauthentication"] == "yes":
        enabled.append("PasswordAuthentication yes")
    if settings["kbdinteractiveauthentication"] == "yes" and settings["usepam"] == "yes":
        enabled.append("KbdInteractiveAuthentication yes with UsePAM yes")
    return ", ".join(enabled)


def ssh_root_password(scan: Scan) -> CheckResult:
    settings = _require_sshd(scan, "permitrootlogin")
    if settings["permitrootlogin"] != "yes":
        return ""
    allowed = ssh_password(scan)
    return f"PermitRootLogin yes, {allowed}" if allowed else ""


def ssh_empty_password(scan: Scan) -> CheckResult:
    settings = _require_sshd(scan, "permitemptypasswords")
    return "PermitEmptyPasswords yes" if settings["permitemptypasswords"] == "yes" else ""


def ssh_open(scan: Scan) -> CheckResult:
    settings = _require_sshd(scan, "allowusers", "allowgroups")
    return "" if settings["allowusers"] or settings["allowgroups"] else "neither AllowGroups nor AllowUsers"


def ssh_x11(scan: Scan) -> CheckResult:
    settings = _require_sshd(scan, "x11forwarding")
    return "X11Forwarding yes" if settings["x11forwarding"] == "yes" else ""


def _algorithms(scan: Scan) -> list[str]:
    settings = _require_sshd(scan, "ciphers", "macs", "kexalgorithms")
    lists = (settings.get(name, "") for name in ("ciphers", "macs", "kexalgorithms", "hostkeyalgorithms"))
    return [name for text in lists for name in text.split(",") if name]


def _broken(name: str) -> bool:
    return any(part in name for part in BROKEN)


def ssh_weak(scan: Scan) -> CheckResult:
    return _join_names(name for name in _algorithms(scan) if _broken(name))


def ssh_old(scan: Scan) -> CheckResult:
    return _join_names(name for name in _algorithms(scan) if not _broken(name) and name.startswith(OLD))


# ---- network ----


def _network_ports(scan: Scan) -> list[ListeningPort] | Unsupported:
    """List non-loopback sockets, except those of sshd and of clients."""
    if isinstance(scan.ports, Unsupported):
        return scan.ports
    own = {22}
    if isinstance(scan.sshd, Sshd):
        own |= {int(word) for word in scan.sshd.settings.get("port", "22").split() if word.isascii() and word.isdigit()}
    return [
        port
        for port in scan.ports
        if port.public and not port.fleeting and (port.protocol, port.port) not in CLIENTS
        if not (port.protocol == "tcp" and (port.port in own or port.process == "sshd" or port.unit in SSHD))
    ]


def _is_filtered(port: ListeningPort, firewall: Firewall) -> bool:
    return firewall.drops6 if ":" in port.address else firewall.drops4 and (port.address != "*" or firewall.drops6)


def _unfiltered(scan: Scan) -> list[ListeningPort] | Unsupported:
    """List ports that no default-deny firewall covers. Allow rules are not evaluated."""
    ports = _network_ports(scan)
    published = list(scan.published or ())
    if isinstance(ports, Unsupported) or not ports:
        return published or ports
    firewall = scan.firewall
    if isinstance(firewall, Unsupported):
        return published or firewall
    proxies = {(port.protocol, port.address, port.port) for port in published}
    return published + [
        port
        for port in ports
        if not _is_filtered(port, firewall) and (port.protocol, port.address, port.port) not in proxies
    ]


def dangerous_ports(scan: Scan) -> CheckResult:
    ports = _require(_network_ports(scan))
    if not any((port.protocol, port.port) in DANGEROUS for port in (*ports, *(scan.published or ()))):
        return ""
    names = {port: DANGEROUS.get((port.protocol, port.port)) for port in _require(_unfiltered(scan))}
    return _join_names(f"{name} at {port}" for port, name in names.items() if name)


def unfiltered_ports(scan: Scan) -> CheckResult:
    return _join_names(map(str, _require(_unfiltered(scan))))


def no_firewall(scan: Scan) -> CheckResult:
    part = _require(scan.firewall)
    return "" if part.drops4 else "no input chain ends in drop or reject"


def no_firewall6(scan: Scan) -> CheckResult:
    part = _require(scan.firewall)
    if not part.drops4 or part.drops6:
        return ""
    if not any(port.public and (":" in port.address or port.address == "*") for port in _require(scan.ports)):
        return ""
    return f"{part.by} does not filter IPv6"


def exposed_services(scan: Scan) -> CheckResult:
    services = _require(scan.services)
    ports = _require(scan.ports)
    reached = {port.unit for port in ports if port.public and port.unit.endswith(".service")}
    # Without root, other users' processes and their units are hidden.
    if not scan.privileged and any(port.public and not port.process for port in ports):
        return NEEDS_ROOT
    # sshd needs full privileges by design.
    exposed = [service for service in services.units if service.unit in reached - SSHD and service.exposure >= EXPOSED]
    return _join_names(f"{service.unit} ({service.exposure:.1f} of 10)" for service in exposed)


# ---- updates ----


def pending_updates(scan: Scan) -> CheckResult:
    part = _require(scan.updates)
    if not part.security:
        # Without a security source, an empty list proves nothing.
        return "" if part.source else Unsupported("no source of security updates")
    return f"{len(part.security)}: {_join_names(part.security)}"


def no_source(scan: Scan) -> CheckResult:
    part = _require(scan.updates)
    return "" if part.source else "no package list is from a suite for security updates"


def old_lists(scan: Scan) -> CheckResult:
    part = _require(scan.updates)
    if part.age is None:
        return Unsupported("unknown age of package lists")
    return f"fetched {duration(part.age)} ago" if part.age > STALE else ""


def manual_updates(scan: Scan) -> CheckResult:
    part = _require(scan.automatic)
    return "" if part.on else part.how


def reboot_due(scan: Scan) -> CheckResult:
    part = _require(scan.reboot)
    return part.why if part.required else ""


# ---- clock, intrusion detection and access control ----


def clock(scan: Scan) -> CheckResult:
    part = _require(scan.clock)
    return "" if part.synchronised else part.how


def no_detection(scan: Scan) -> CheckResult:
    part = _require(scan.detection)
    return "" if part.there else "no intrusion detection has reported"


def changed_files(scan: Scan) -> CheckResult:
    part = _require(scan.detection)
    if not part.there:
        return NotApplicable("no intrusion detection")
    if part.baseline in ("changed", "missing"):
        return f"the baseline itself is {part.baseline}"
    if part.changed is None:
        return Unsupported("never compared")
    return f"{part.changed} changed" if part.changed else ""


def no_mandatory(scan: Scan) -> CheckResult:
    part = _require(scan.mandatory)
    return "" if part.kind else "no active security module"


def permissive(scan: Scan) -> CheckResult:
    part = _require(scan.mandatory)
    if part.kind != "selinux":
        return NotApplicable("no SELinux")
    return "permissive" if part.mode == "permissive" else ""


# ---- kernel settings ----


def _settings(scan: Scan, bad: dict[str, tuple[str, ...]], also: Iterable[str] = ()) -> CheckResult:
    """List the sysctls that have a `bad` value. Those missing from this kernel are skipped."""
    part = _require(scan.sysctls)
    known = [name for name in bad if name in part]
    if not known:
        return NOT_REPORTED
    return _join_names([*(f"{name}={part[name]}" for name in known if part[name] in bad[name]), *also])


def aslr(scan: Scan) -> CheckResult:
    return _settings(scan, {"kernel.randomize_va_space": ("0",)})


def links(scan: Scan) -> CheckResult:
    names = ("fs.protected_hardlinks", "fs.protected_symlinks", "fs.protected_fifos", "fs.protected_regular")
    return _settings(scan, dict.fromkeys(names, ("0",)))


def network_settings(scan: Scan) -> CheckResult:
    return _settings(
        scan,
        {
            "net.ipv4.conf.all.accept_redirects": ("1",),
            "net.ipv4.conf.all.accept_source_route": ("1",),
            "net.ipv6.conf.all.accept_redirects": ("1",),
            "net.ipv6.conf.all.accept_source_route": ("1",),
            "net.ipv4.tcp_syncookies": ("0",),
        },
        (f"{name}=1" for name in scan.redirects or ()),
    )


def leaks(scan: Scan) -> CheckResult:
    return _settings(scan, {"kernel.dmesg_restrict": ("0",), "kernel.unprivileged_bpf_disabled": ("0",)})
