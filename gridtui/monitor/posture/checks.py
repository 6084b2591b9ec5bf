"""The logic of each posture check. Weights and fixes are in `findings`.

A check returns one line of evidence if it fails, '' if it passes, `Unsupported` if data is missing, or `NotApplicable` if it does not apply.
"""

from __future__ import annotations

from collections.abc import Iterable

from ...model import Unsupported, duration
from ...model.metrics import MAX_LISTS_AGE
from .model import ListeningPort
from .scan import NEEDS_ROOT, NOT_REPORTED, Firewall, NotApplicable, Scan, Sshd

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


def _join_names(names: Iterable[str]) -> str:
    listed = list(names)
    rest = len(listed) - MAX_NAMES
    return ", ".join(listed[:MAX_NAMES]) + (f" and {rest} more" if rest > 0 else "")


# ---- accounts ----


def empty_passwords(scan: Scan) -> CheckResult:
    part = scan.accounts
    if isinstance(part, Unsupported):
        return part
    if part.empty:
        return _join_names(part.empty)
    return "" if part.shadow else Unsupported(NEEDS_ROOT)


def other_roots(scan: Scan) -> CheckResult:
    part = scan.accounts
    return part if isinstance(part, Unsupported) else _join_names(name for name in part.roots if name != "root")


def sudo_everything(scan: Scan) -> CheckResult:
    part = scan.sudo
    return part if isinstance(part, Unsupported) else "; ".join(part[:MAX_NAMES])


def writable(scan: Scan) -> CheckResult:
    part = scan.writable
    return part if isinstance(part, Unsupported) else _join_names(part)


# ---- sshd ----


def _sshd(scan: Scan, *keywords: str) -> Sshd | Unsupported | NotApplicable:
    """Return the sshd settings if all `keywords` are known."""
    part = scan.sshd
    if isinstance(part, Sshd):
        for keyword in keywords:
            if keyword not in part.settings:
                return Unsupported("cannot be determined from sshd_config" if scan.privileged else NEEDS_ROOT)
    return part


def ssh_password(scan: Scan) -> CheckResult:
    part = _sshd(scan, "passwordauthentication", "kbdinteractiveauthentication", "usepam", "authenticationmethods")
    if not isinstance(part, Sshd):
        return part
    return _password_methods(part)


def _password_methods(part: Sshd) -> str:
    values = part.settings
    methods = values["authenticationmethods"].split()
    if methods and methods != ["any"] and all("publickey" in method or "hostbased" in method for method in methods):
        return ""  # a key is required in addition to the password
    enabled = []
    if values["passwordauthentication"] == "yes":
        enabled.append("PasswordAuthentication yes")
    if values["kbdinteractiveauthentication"] == "yes" and values["usepam"] == "yes":
        enabled.append("KbdInteractiveAuthentication yes with UsePAM yes")
    return ", ".join(enabled)


def ssh_root_password(scan: Scan) -> CheckResult:
    part = _sshd(scan, "permitrootlogin")
    if not isinstance(part, Sshd):
        return part
    if part.settings["permitrootlogin"] != "yes":
        return ""
    allowed = ssh_password(scan)
    return f"PermitRootLogin yes, {allowed}" if isinstance(allowed, str) and allowed else allowed


def ssh_empty_password(scan: Scan) -> CheckResult:
    part = _sshd(scan, "permitemptypasswords")
    if not isinstance(part, Sshd):
        return part
    return "PermitEmptyPasswords yes" if part.settings["permitemptypasswords"] == "yes" else ""


def ssh_open(scan: Scan) -> CheckResult:
    part = _sshd(scan, "allowusers", "allowgroups")
    if not isinstance(part, Sshd):
        return part
    return "" if part.settings["allowusers"] or part.settings["allowgroups"] else "neither AllowGroups nor AllowUsers"


def ssh_x11(scan: Scan) -> CheckResult:
    part = _sshd(scan, "x11forwarding")
    if not isinstance(part, Sshd):
        return part
    return "X11Forwarding yes" if part.settings["x11forwarding"] == "yes" else ""


def _algorithms(scan: Scan) -> list[str] | Unsupported | NotApplicable:
    part = _sshd(scan, "ciphers", "macs", "kexalgorithms")
    if not isinstance(part, Sshd):
        return part
    lists = (part.settings.get(name, "") for name in ("ciphers", "macs", "kexalgorithms", "hostkeyalgorithms"))
    return [name for text in lists for name in text.split(",") if name]


def _broken(name: str) -> bool:
    return any(part in name for part in BROKEN)


def ssh_weak(scan: Scan) -> CheckResult:
    algorithms = _algorithms(scan)
    return _join_names(name for name in algorithms if _broken(name)) if isinstance(algorithms, list) else algorithms


def ssh_old(scan: Scan) -> CheckResult:
    algorithms = _algorithms(scan)
    if not isinstance(algorithms, list):
        return algorithms
    return _join_names(name for name in algorithms if not _broken(name) and name.startswith(OLD))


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
    ports = _network_ports(scan)
    if isinstance(ports, Unsupported):
        return ports
    if not any((port.protocol, port.port) in DANGEROUS for port in (*ports, *(scan.published or ()))):
        return ""
    unfiltered = _unfiltered(scan)
    if isinstance(unfiltered, Unsupported):
        return unfiltered
    names = {port: DANGEROUS.get((port.protocol, port.port)) for port in unfiltered}
    return _join_names(f"{name} at {port}" for port, name in names.items() if name)


def unfiltered_ports(scan: Scan) -> CheckResult:
    ports = _unfiltered(scan)
    return ports if isinstance(ports, Unsupported) else _join_names(map(str, ports))


def no_firewall(scan: Scan) -> CheckResult:
    part = scan.firewall
    if isinstance(part, Unsupported):
        return part
    return "" if part.drops4 else "no input chain ends in drop or reject"


def no_firewall6(scan: Scan) -> CheckResult:
    part = scan.firewall
    if isinstance(part, Unsupported):
        return part
    if not part.drops4 or part.drops6:
        return ""
    ports = _network_ports(scan)
    if isinstance(ports, Unsupported):
        return ports
    if isinstance(scan.ports, Unsupported) or not any(
        port.public and (":" in port.address or port.address == "*") for port in scan.ports
    ):
        return ""
    return f"{part.by} does not filter IPv6"


def exposed_services(scan: Scan) -> CheckResult:
    services = scan.services
    if isinstance(services, Unsupported | NotApplicable):
        return services
    if isinstance(scan.ports, Unsupported):
        return scan.ports
    reached = {port.unit for port in scan.ports if port.public and port.unit.endswith(".service")}
    # Without root, other users' processes and their units are hidden.
    if not scan.privileged and any(port.public and not port.process for port in scan.ports):
        return Unsupported(NEEDS_ROOT)
    # sshd needs full privileges by design.
    exposed = [service for service in services.units if service.unit in reached - SSHD and service.exposure >= EXPOSED]
    return _join_names(f"{service.unit} ({service.exposure:.1f} of 10)" for service in exposed)


# ---- updates ----


def pending_updates(scan: Scan) -> CheckResult:
    part = scan.updates
    if isinstance(part, Unsupported):
        return part
    if not part.security:
        # Without a security source, an empty list proves nothing.
        return "" if part.source else Unsupported("no source of security updates")
    return f"{len(part.security)}: {_join_names(part.security)}"


def no_source(scan: Scan) -> CheckResult:
    part = scan.updates
    if isinstance(part, Unsupported):
        return part
    return "" if part.source else "no package list is from a suite for security updates"


def old_lists(scan: Scan) -> CheckResult:
    part = scan.updates
    if isinstance(part, Unsupported):
        return part
    if part.age is None:
        return Unsupported("unknown age of package lists")
    return f"fetched {duration(part.age)} ago" if part.age > STALE else ""


def manual_updates(scan: Scan) -> CheckResult:
    part = scan.automatic
    if isinstance(part, Unsupported):
        return part
    return "" if part.on else part.how


def reboot_due(scan: Scan) -> CheckResult:
    part = scan.reboot
    return part if isinstance(part, Unsupported) else part.why if part.required else ""


# ---- clock, intrusion detection and access control ----


def clock(scan: Scan) -> CheckResult:
    part = scan.clock
    if isinstance(part, Unsupported | NotApplicable):
        return part
    return "" if part.synchronised else part.how


def no_detection(scan: Scan) -> CheckResult:
    part = scan.detection
    if isinstance(part, Unsupported):
        return part
    return "" if part.there else "no intrusion detection has reported"


def changed_files(scan: Scan) -> CheckResult:
    part = scan.detection
    if isinstance(part, Unsupported):
        return part
    if not part.there:
        return NotApplicable("no intrusion detection")
    if part.baseline in ("changed", "missing"):
        return f"the baseline itself is {part.baseline}"
    return (
        f"{part.changed} changed" if part.changed else "" if part.changed is not None else Unsupported("never compared")
    )


def no_mandatory(scan: Scan) -> CheckResult:
    part = scan.mandatory
    if isinstance(part, Unsupported | NotApplicable):
        return part
    return "" if part.kind else "no active security module"


def permissive(scan: Scan) -> CheckResult:
    part = scan.mandatory
    if isinstance(part, Unsupported | NotApplicable):
        return part
    if part.kind != "selinux":
        return NotApplicable("no SELinux")
    return "permissive" if part.mode == "permissive" else ""


# ---- kernel settings ----


def _settings(scan: Scan, bad: dict[str, tuple[str, ...]], also: Iterable[str] = ()) -> CheckResult:
    """List the sysctls that have a `bad` value. Those missing from this kernel are skipped."""
    part = scan.sysctls
    if isinstance(part, Unsupported):
        return part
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
