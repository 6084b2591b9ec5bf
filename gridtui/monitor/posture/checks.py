"""The logic of each posture check. Weights and fixes are in `findings`.

A check looks at the `Scan` of one node, and returns a `CheckResult`:
- one line of evidence if it fails,
- '' if it passes,
- `Unsupported` if the data is missing, or `NotApplicable` if the check does not apply to the node.

`_require` ends a check with one of the last two by raising an exception. So call checks only through `run_check`.

A port is `public` if it is bound to an address other than loopback. `Scan.published` has the ports that containers
publish and that no firewall covers; it is None if that is unknown. `Firewall.drops4` and `drops6` say whether incoming
IPv4 and IPv6 traffic is denied by default. `Scan.privileged` says that the scan ran as root.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from fnmatch import fnmatchcase

from ...model import Unsupported, duration
from ...model.metrics import MAX_LISTS_AGE
from .model import ListeningPort
from .scan import NEEDS_ROOT, NOT_REPORTED, Firewall, MatchBlock, NotApplicable, Scan, Sshd

CheckResult = str | Unsupported | NotApplicable

MAX_NAMES = 6
"""Names listed in one line; further ones are only counted."""
UNSAFE_EXPOSURE = 9.0
"""The exposure that `systemd-analyze security` rates UNSAFE."""

DANGEROUS_PORTS = {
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

DHCP_CLIENT_PORTS = frozenset({("udp", 68), ("udp", 546)})
"""These ports are open, but are not services."""
SSHD_UNITS = frozenset({"ssh.service", "sshd.service", "ssh.socket", "sshd.socket"})

BROKEN_ALGORITHMS = (
    "3des", "arcfour", "blowfish", "cast128", "-cbc", "rijndael", "hmac-md5", "hmac-ripemd", "umac-32", "-96",
    "group1-sha1", "group-exchange-sha1", "group14-sha1", "ssh-dss", "ssh-rsa1",
)  # fmt: skip
"""Name fragments of SSH algorithms that are broken or feasible to attack (RFC 8758, RFC 9142)."""
OLD_ALGORITHMS = ("hmac-sha1", "umac-64", "ssh-rsa")
"""Deprecated algorithms: SHA-1 and 64-bit tags."""


class _MissingPart(Exception):
    """Ends a check whose data the scan lacks. `run_check` returns the `result`."""

    def __init__(self, result: Unsupported | NotApplicable) -> None:
        self.result = result


def _require[Part](part: Part | Unsupported | NotApplicable) -> Part:
    """Return a part of a scan. If the node has none, end the check, with the reason as its result."""
    if isinstance(part, Unsupported | NotApplicable):
        raise _MissingPart(part)
    return part


def run_check(check: Callable[[Scan], CheckResult], scan: Scan) -> CheckResult:
    """Run one of this module's checks. If the scan lacks a part that it requires, return the reason."""
    try:
        return check(scan)
    except _MissingPart as missing:
        return missing.result


def _join_names(names: Iterable[str]) -> str:
    """Join the first `MAX_NAMES` names with commas, and count the others. No names give '', so the check passes."""
    all_names = list(names)
    shown = ", ".join(all_names[:MAX_NAMES])
    left_out = len(all_names) - MAX_NAMES
    return f"{shown} and {left_out} more" if left_out > 0 else shown


# ---- accounts ----


def check_empty_passwords(scan: Scan) -> CheckResult:
    """Fail if an account has an empty password. Passing needs /etc/shadow, which only root can read."""
    accounts = _require(scan.accounts)
    if accounts.empty:
        return _join_names(accounts.empty)
    has_read_shadow = accounts.shadow
    return "" if has_read_shadow else NEEDS_ROOT


def check_other_roots(scan: Scan) -> CheckResult:
    """Fail if an account besides root has uid 0. Passing needs an answer from the node's directories, such as LDAP."""
    names = [name for name in _require(scan.accounts).roots if name != "root"]
    if isinstance(scan.directory_roots, Unsupported):
        return _join_names(names) or scan.directory_roots
    names += scan.directory_roots or ()
    return _join_names(names)


def check_passwordless_sudo(scan: Scan) -> CheckResult:
    """Fail if sudoers allows all commands without a password."""
    rules = _require(scan.sudo)
    return "; ".join(rules[:MAX_NAMES])


def check_writable_files(scan: Scan) -> CheckResult:
    """Fail if every user may change a program or a system file."""
    return _join_names(_require(scan.writable))


# ---- sshd ----


def _require_sshd(scan: Scan, *keywords: str) -> Mapping[str, str]:
    """Return the sshd settings, or end the check unless all `keywords` are known."""
    settings = _require(scan.sshd).settings
    if all(keyword in settings for keyword in keywords):
        return settings
    if scan.privileged:
        raise _MissingPart(Unsupported("cannot be determined from sshd_config"))
    raise _MissingPart(NEEDS_ROOT)


def run_for_other_logins(check: Callable[[Scan], CheckResult], scan: Scan) -> str:
    """Run a check of sshd again for other logins than the scan's: outside the `Match` blocks, and in each of them.

    The scan's settings are those for its own login. `Match` blocks in sshd_config may give other logins weaker ones.
    Return the evidence of the first failure together with its block, or '' if there is none.
    """
    if not isinstance(scan.sshd, Sshd) or not scan.sshd.other_logins:
        return ""
    # The first item has no criteria. It has the global values of the keywords that the real blocks change.
    outside, *blocks = scan.sshd.other_logins
    general_settings = {**scan.sshd.settings, **outside.settings}

    if check is check_ssh_root_password:  # this check is only about logins of root
        blocks = [block for block in blocks if _may_match_root(block)]
        # A block such as `Match User root` applies to every login of root, so its settings count as general ones.
        general_settings |= _merge_user_blocks(blocks)

    for block in (outside, *blocks):
        if block.criteria:
            settings = {**general_settings, **block.settings}
            place = f"Match {block.criteria}"
        else:
            settings = general_settings
            place = "outside the Match blocks"
        # Run the check on a copy of the scan, as if `sshd -T` had reported these (`effective`) settings.
        result = run_check(check, replace(scan, sshd=Sshd(settings, effective=True)))
        if result and isinstance(result, str):  # evidence, so the check has failed
            return f"{result} ({place})"
    return ""


def _may_match_root(block: MatchBlock) -> bool:
    """Whether the block's criteria `User` and `Group` allow root. Root's only group is assumed to be root.

    Each has a list of patterns like `admin*,!root`, in which `!` excludes. See PATTERNS in ssh_config(5).
    """
    # From `User admin*,!root Address 10.*`, this takes `admin*,!root`.
    for pattern_list in re.findall(r"(?i)\b(?:user|group)[ =]+(\S+)", block.criteria):
        patterns = pattern_list.strip('"').split(",")
        matching = [pattern for pattern in patterns if fnmatchcase("root", pattern.removeprefix("!"))]
        is_excluded = any(pattern.startswith("!") for pattern in matching)
        if not matching or is_excluded:
            return False
    return True


def _merge_user_blocks(root_blocks: list[MatchBlock]) -> dict[str, str]:
    """Return the settings of those blocks whose only criterion is `User`. They apply to every login of root."""
    settings: dict[str, str] = {}
    for block in root_blocks:
        if re.fullmatch(r"(?i)user \S+", block.criteria):
            settings = {**block.settings, **settings}  # the first value wins
    return settings


def check_ssh_config(scan: Scan) -> CheckResult:
    """Fail if sshd rejects its configuration. The running sshd still works, but it would not start again."""
    sshd = _require(scan.sshd)
    if sshd.error is None:
        return NotApplicable("the scan is from an earlier release")
    if sshd.error or sshd.effective:  # `effective` means that sshd has accepted it
        return sshd.error
    return Unsupported("`sshd -T` fails") if scan.privileged else NEEDS_ROOT


def check_ssh_password(scan: Scan) -> str:
    """Fail if a password alone is enough to log in."""
    keywords = ("passwordauthentication", "kbdinteractiveauthentication", "usepam", "authenticationmethods")
    settings = _require_sshd(scan, *keywords)

    # Each word is one way to log in, such as `publickey,password`. The default is `any`.
    ways = settings["authenticationmethods"].split()
    if ways and all("publickey" in way or "hostbased" in way for way in ways):
        return ""  # a key is required in addition to the password

    enabled = []
    if settings["passwordauthentication"] == "yes":
        enabled.append("PasswordAuthentication yes")
    if settings["kbdinteractiveauthentication"] == "yes" and settings["usepam"] == "yes":
        enabled.append("KbdInteractiveAuthentication yes with UsePAM yes")
    return ", ".join(enabled)


def check_ssh_root_password(scan: Scan) -> CheckResult:
    """Fail if root may log in with a password."""
    settings = _require_sshd(scan, "permitrootlogin")
    if settings["permitrootlogin"] != "yes":
        return ""
    password_evidence = check_ssh_password(scan)
    return f"PermitRootLogin yes, {password_evidence}" if password_evidence else ""


def check_ssh_empty_password(scan: Scan) -> CheckResult:
    """Fail if sshd accepts empty passwords."""
    settings = _require_sshd(scan, "permitemptypasswords")
    return "PermitEmptyPasswords yes" if settings["permitemptypasswords"] == "yes" else ""


def check_ssh_allow_lists(scan: Scan) -> CheckResult:
    """Fail if every account may log in, because no list restricts the users or groups."""
    settings = _require_sshd(scan, "allowusers", "allowgroups")
    if settings["allowusers"] or settings["allowgroups"]:
        return ""
    return "neither AllowGroups nor AllowUsers"


def check_ssh_x11(scan: Scan) -> CheckResult:
    """Fail if sshd forwards X11."""
    settings = _require_sshd(scan, "x11forwarding")
    return "X11Forwarding yes" if settings["x11forwarding"] == "yes" else ""


def _list_algorithms(scan: Scan) -> list[str]:
    """List all algorithms that sshd accepts.

    End the check if the ciphers, MACs or key exchanges are unknown. The algorithms of host keys are optional.
    """
    settings = _require_sshd(scan, "ciphers", "macs", "kexalgorithms")
    names = []
    for keyword in ("ciphers", "macs", "kexalgorithms", "hostkeyalgorithms"):
        names += settings.get(keyword, "").split(",")
    return [name for name in names if name]


def _is_broken(algorithm: str) -> bool:
    return any(fragment in algorithm for fragment in BROKEN_ALGORITHMS)


def check_ssh_broken_algorithms(scan: Scan) -> CheckResult:
    """Fail if sshd accepts a broken algorithm."""
    return _join_names(name for name in _list_algorithms(scan) if _is_broken(name))


def check_ssh_old_algorithms(scan: Scan) -> CheckResult:
    """Fail if sshd accepts a deprecated algorithm. The broken ones have a check of their own."""
    deprecated = [name for name in _list_algorithms(scan) if name.startswith(OLD_ALGORITHMS)]
    return _join_names(name for name in deprecated if not _is_broken(name))


# ---- network ----


def _list_service_ports(scan: Scan) -> list[ListeningPort] | Unsupported:
    """List the sockets that are open to the network, except those of sshd and of clients."""
    if isinstance(scan.ports, Unsupported):
        return scan.ports

    sshd_ports = {22}
    if isinstance(scan.sshd, Sshd):
        configured = scan.sshd.settings.get("port", "22").split()
        sshd_ports |= {int(word) for word in configured if word.isascii() and word.isdigit()}

    service_ports = []
    for port in scan.ports:
        # `fleeting` is a UDP port in the range that Linux gives to clients.
        is_client = port.fleeting or (port.protocol, port.port) in DHCP_CLIENT_PORTS
        looks_like_sshd = port.port in sshd_ports or port.process == "sshd" or port.unit in SSHD_UNITS
        is_sshd = port.protocol == "tcp" and looks_like_sshd
        if port.public and not is_client and not is_sshd:
            service_ports.append(port)
    return service_ports


def _is_filtered(port: ListeningPort, firewall: Firewall) -> bool:
    """Whether the firewall denies by default for each IP version on which the port listens."""
    if ":" in port.address:  # IPv6
        return firewall.drops6
    if port.address == "*":  # both versions
        return firewall.drops4 and firewall.drops6
    return firewall.drops4


def _list_unfiltered_ports(scan: Scan) -> list[ListeningPort] | Unsupported:
    """List the ports that no default-deny firewall covers. Allow rules are not evaluated.

    Ports that containers publish bypass the firewall, so they are always listed. If there are none, and the other
    ports or the firewall are unknown, the result is the `Unsupported` that says why.
    """
    ports = _list_service_ports(scan)
    published = list(scan.published or ())
    if isinstance(ports, Unsupported):
        return published or ports
    if not ports:
        return published
    if isinstance(scan.firewall, Unsupported):
        return published or scan.firewall

    # Docker's proxy listens on a published port too. Such a port is listed only once.
    published_sockets = {(port.protocol, port.address, port.port) for port in published}
    unfiltered = list(published)
    for port in ports:
        is_proxy = (port.protocol, port.address, port.port) in published_sockets
        if not is_proxy and not _is_filtered(port, scan.firewall):
            unfiltered.append(port)
    return unfiltered


def check_dangerous_ports(scan: Scan) -> CheckResult:
    """Fail if one of the `DANGEROUS_PORTS` is open to the network, and no firewall covers it."""
    # First ignore the firewall. Without any dangerous port, the check passes even if the firewall is unknown.
    open_ports = [*_require(_list_service_ports(scan)), *(scan.published or ())]
    if not any((port.protocol, port.port) in DANGEROUS_PORTS for port in open_ports):
        return ""

    unfiltered = _require(_list_unfiltered_ports(scan))
    services = {port: DANGEROUS_PORTS.get((port.protocol, port.port)) for port in unfiltered}
    return _join_names(f"{service} at {port}" for port, service in services.items() if service)


def check_unfiltered_ports(scan: Scan) -> CheckResult:
    """Fail if a service besides SSH is open to the network, and no firewall covers it."""
    ports = _require(_list_unfiltered_ports(scan))
    return _join_names(str(port) for port in ports)


def check_firewall(scan: Scan) -> CheckResult:
    """Fail unless the firewall denies incoming IPv4 traffic by default."""
    firewall = _require(scan.firewall)
    return "" if firewall.drops4 else "no input chain ends in drop or reject"


def check_firewall_ipv6(scan: Scan) -> CheckResult:
    """Fail if the firewall covers only IPv4, although a port is open to the network over IPv6."""
    firewall = _require(scan.firewall)
    # A firewall that does not cover IPv4 passes here, because `check_firewall` reports it.
    if not firewall.drops4 or firewall.drops6:
        return ""
    public_addresses = [port.address for port in _require(scan.ports) if port.public]
    if any(":" in address or address == "*" for address in public_addresses):  # `*` is both versions
        return f"{firewall.by} does not filter IPv6"
    return ""


def check_exposed_services(scan: Scan) -> CheckResult:
    """Fail if a service that listens on the network runs without a sandbox."""
    services = _require(scan.services)
    public_ports = [port for port in _require(scan.ports) if port.public]
    # Without root, other users' processes and their units are hidden.
    if not scan.privileged and any(not port.process for port in public_ports):
        return NEEDS_ROOT

    listening_units = {port.unit for port in public_ports if port.unit.endswith(".service")}
    listening_units -= SSHD_UNITS  # sshd needs full privileges by design
    return _join_names(
        f"{service.unit} ({service.exposure:.1f} of 10)"
        for service in services.units
        if service.unit in listening_units and service.exposure >= UNSAFE_EXPOSURE
    )


# ---- updates ----


def check_pending_updates(scan: Scan) -> CheckResult:
    """Fail if security updates are pending."""
    updates = _require(scan.updates)
    if not updates.security:
        # Without a security source, an empty list proves nothing.
        return "" if updates.source else Unsupported("no source of security updates")
    count = len(updates.security)
    names = _join_names(updates.security)
    return f"{count}: {names}"


def check_security_source(scan: Scan) -> CheckResult:
    """Fail if no source of security updates is set up."""
    updates = _require(scan.updates)
    return "" if updates.source else "no package list is from a suite for security updates"


def check_age_of_lists(scan: Scan) -> CheckResult:
    """Fail if the package lists were fetched too long ago."""
    updates = _require(scan.updates)
    if updates.age is None:
        return Unsupported("unknown age of package lists")
    if updates.age > MAX_LISTS_AGE:
        age = duration(updates.age)
        return f"fetched {age} ago"
    return ""


def check_automatic_updates(scan: Scan) -> CheckResult:
    """Fail unless security updates are installed automatically."""
    automatic = _require(scan.automatic)
    return "" if automatic.on else automatic.how  # `how` then says why not


def check_reboot(scan: Scan) -> CheckResult:
    """Fail if installed updates need a reboot."""
    reboot = _require(scan.reboot)
    return reboot.why if reboot.required else ""


# ---- clock, intrusion detection and access control ----


def check_clock(scan: Scan) -> CheckResult:
    """Fail unless the clock is synchronised."""
    clock = _require(scan.clock)
    return "" if clock.synchronised else clock.how


def check_intrusion_detection(scan: Scan) -> CheckResult:
    """Fail if the node has no intrusion detection."""
    detection = _require(scan.detection)
    return "" if detection.there else "no intrusion detection has reported"


def check_changed_files(scan: Scan) -> CheckResult:
    """Fail if the intrusion detection has found changed files, or if its baseline was changed or removed."""
    detection = _require(scan.detection)
    is_installed = detection.there
    if not is_installed:
        return NotApplicable("no intrusion detection")
    if detection.baseline in ("changed", "missing"):
        return f"the baseline itself is {detection.baseline}"
    if detection.changed is None:  # the number of files that differ from the baseline
        return Unsupported("never compared")
    return f"{detection.changed} changed" if detection.changed else ""


def check_access_control(scan: Scan) -> CheckResult:
    """Fail if neither AppArmor nor SELinux is enabled."""
    access_control = _require(scan.mandatory)
    return "" if access_control.kind else "no active security module"


def check_selinux_mode(scan: Scan) -> CheckResult:
    """Fail if SELinux is permissive, which means that it only logs violations."""
    access_control = _require(scan.mandatory)
    if access_control.kind != "selinux":
        return NotApplicable("no SELinux")
    return "permissive" if access_control.mode == "permissive" else ""


# ---- kernel settings ----


def _check_sysctls(scan: Scan, bad_values: dict[str, str], more_evidence: Iterable[str] = ()) -> CheckResult:
    """Fail if a kernel setting has its value in `bad_values`, or if there is `more_evidence`.

    Settings that this kernel lacks are skipped. If it lacks all of them, the result is unknown.
    """
    sysctls = _require(scan.sysctls)
    known_names = [name for name in bad_values if name in sysctls]
    if not known_names:
        return NOT_REPORTED
    evidence = [f"{name}={sysctls[name]}" for name in known_names if sysctls[name] == bad_values[name]]
    return _join_names([*evidence, *more_evidence])


def check_aslr(scan: Scan) -> CheckResult:
    """Fail if address space layout randomisation is off."""
    return _check_sysctls(scan, {"kernel.randomize_va_space": "0"})


def check_link_protection(scan: Scan) -> CheckResult:
    """Fail if the kernel does not protect against links, FIFOs and files that others put in shared directories."""
    bad_values = {
        "fs.protected_hardlinks": "0",
        "fs.protected_symlinks": "0",
        "fs.protected_fifos": "0",
        "fs.protected_regular": "0",
    }
    return _check_sysctls(scan, bad_values)


def check_network_settings(scan: Scan) -> CheckResult:
    """Fail if the kernel accepts ICMP redirects or source routes, or uses no SYN cookies."""
    bad_values = {
        "net.ipv4.conf.all.accept_redirects": "1",
        "net.ipv4.conf.all.accept_source_route": "1",
        "net.ipv6.conf.all.accept_redirects": "1",
        "net.ipv6.conf.all.accept_source_route": "1",
        "net.ipv4.tcp_syncookies": "0",
    }
    # `redirects` names the settings of the interfaces that accept redirects, whatever `all` says.
    single_interfaces = [f"{name}=1" for name in scan.redirects or ()]
    return _check_sysctls(scan, bad_values, single_interfaces)


def check_kernel_leaks(scan: Scan) -> CheckResult:
    """Fail if any user can read the kernel log or load BPF programs."""
    return _check_sysctls(scan, {"kernel.dmesg_restrict": "0", "kernel.unprivileged_bpf_disabled": "0"})
