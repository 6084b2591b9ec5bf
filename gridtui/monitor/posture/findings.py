"""The table of posture checks, scoring, and drift between two scans.

The score is 100 minus the weights of unaccepted findings, at least 0. Unknown results lower only the confidence: the share of applicable
weights that could be checked. docs/reference.py publishes the table.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field, replace

from ...model import NOTHING, Obstacle, Unsupported, clean
from . import checks
from .checks import CheckResult
from .model import Finding, Grade, ListeningPort, Posture, PostureDrift, SettingChange, Severity, UnknownCheck
from .scan import (
    AccessControl,
    Accounts,
    AutomaticUpdates,
    ClockSync,
    Firewall,
    IntrusionDetection,
    Lynis,
    NotApplicable,
    Scan,
    Sshd,
)

_MAX_VALUE = 200
HIGH = Severity.HIGH
MEDIUM = Severity.MEDIUM
LOW = Severity.LOW

GRADES = ((90, Grade.A), (75, Grade.B), (60, Grade.C), (40, Grade.D), (0, Grade.F))
"""Minimum score of each grade."""


@dataclass(frozen=True, slots=True)
class PostureCheck:
    """The definition of one check."""

    id: str
    severity: Severity
    weight: int
    title: str
    evaluate: Callable[[Scan], CheckResult]
    """A function from `checks`."""
    playbook: str = ""
    variables: Mapping[str, object] = field(default_factory=lambda: NOTHING)
    advice: str = ""
    fleeting: bool = False


CHECKS: tuple[PostureCheck, ...] = (
    PostureCheck("accounts-empty-password", HIGH, 30, "an account has an empty password", checks.empty_passwords,
          advice="passwd -l NAME"),
    PostureCheck("accounts-uid0", HIGH, 30, "an account besides root has uid 0", checks.other_roots,
          advice="userdel NAME, or give it another uid"),
    PostureCheck("ssh-empty-password", HIGH, 30, "sshd allows empty passwords", checks.ssh_empty_password, "ssh"),
    PostureCheck("ssh-root-password", HIGH, 25, "root may log in with a password", checks.ssh_root_password, "ssh"),
    PostureCheck("files-writable", HIGH, 25, "programs or system files are world-writable", checks.writable,
          advice="chmod o-w PATH"),
    PostureCheck("ports-dangerous", HIGH, 25, "an unauthenticated service is open to the network", checks.dangerous_ports, "firewall"),
    PostureCheck("ports-unfiltered", HIGH, 15, "services besides SSH are exposed without a firewall", checks.unfiltered_ports,
          "firewall"),
    PostureCheck("kernel-aslr", HIGH, 15, "address space randomisation is off", checks.aslr,
          advice="sysctl -w kernel.randomize_va_space=2, and set it in /etc/sysctl.d"),
    PostureCheck("updates-security", MEDIUM, 15, "security updates are pending", checks.pending_updates, "updates", fleeting=True),
    PostureCheck("updates-source", MEDIUM, 10, "no source of security updates is set up", checks.no_source,
          advice="add the suite for security updates to /etc/apt/sources.list.d, then apt-get update"),
    PostureCheck("firewall-missing", MEDIUM, 15, "no default-deny firewall", checks.no_firewall, "firewall"),
    PostureCheck("firewall-ipv6", MEDIUM, 10, "the firewall covers only IPv4", checks.no_firewall6, "firewall"),
    PostureCheck("ssh-password", MEDIUM, 10, "password logins are allowed", checks.ssh_password, "ssh"),
    PostureCheck("ssh-weak", MEDIUM, 8, "sshd accepts broken algorithms", checks.ssh_weak, "ssh"),
    PostureCheck("ids-changed", MEDIUM, 10, "files differ from the baseline", checks.changed_files,
          advice="review the changes, then renew the baseline: gridtui playbook run ids -e ids_baseline=renew"),
    PostureCheck("kernel-links", MEDIUM, 6, "link and FIFO protection is off in shared directories", checks.links,
          advice="set fs.protected_hardlinks=1, fs.protected_symlinks=1, fs.protected_fifos=1 and fs.protected_regular=1 in /etc/sysctl.d"),
    PostureCheck("selinux-permissive", MEDIUM, 6, "SELinux is permissive", checks.permissive, advice="setenforce 1, and set it in /etc/selinux/config"),
    PostureCheck("sudo-everything", MEDIUM, 6, "sudo allows all commands without a password", checks.sudo_everything,
          advice="list specific commands in /etc/sudoers.d; the playbook base writes an unrestricted rule if base_sudo_all is set"),
    PostureCheck("updates-manual", MEDIUM, 6, "automatic security updates are off", checks.manual_updates, "updates"),
    PostureCheck("updates-lists", LOW, 4, "the package lists are old", checks.old_lists, "updates", fleeting=True),
    PostureCheck("reboot-due", LOW, 4, "a reboot is due", checks.reboot_due, "reboot", fleeting=True),
    PostureCheck("clock-free", LOW, 4, "the clock is not synchronised", checks.clock, "base"),
    PostureCheck("ids-missing", LOW, 4, "no intrusion detection", checks.no_detection, "ids"),
    PostureCheck("mac-missing", LOW, 4, "neither AppArmor nor SELinux is enabled", checks.no_mandatory,
          advice="install and enable AppArmor or SELinux"),
    PostureCheck("ssh-open", LOW, 3, "every account may log in over SSH", checks.ssh_open, "ssh"),
    PostureCheck("ssh-old", LOW, 3, "sshd accepts outdated algorithms", checks.ssh_old, "ssh"),
    PostureCheck("ssh-x11", LOW, 2, "sshd forwards X11", checks.ssh_x11, "ssh", {"ssh_settings": {"X11Forwarding": "no"}}),
    PostureCheck("services-exposed", LOW, 3, "a network service runs without a sandbox", checks.exposed_services,
          advice="systemctl edit UNIT: NoNewPrivileges=, ProtectSystem=, ... (systemd.exec(5))"),
    PostureCheck("kernel-network", LOW, 2, "insecure kernel network settings", checks.network_settings,
          advice="set accept_redirects=0, accept_source_route=0 and tcp_syncookies=1 in /etc/sysctl.d"),
    PostureCheck("kernel-leaks", LOW, 2, "any user can read the kernel log or load BPF programs", checks.leaks,
          advice="set kernel.dmesg_restrict=1 and kernel.unprivileged_bpf_disabled=1 in /etc/sysctl.d"),
)  # fmt: skip
"""The order breaks ties between findings of equal severity and weight."""
_MATCH_ADVICE = "edit sshd_config and reload sshd; the playbook ssh changes no Match blocks"


def assess(node: str, scan: Scan, accepted: Collection[str] = ()) -> Posture:
    """Evaluate a scan. `accepted` holds the finding ids from `gridtui_posture_accept`."""
    findings: list[Finding] = []
    unknowns: list[UnknownCheck] = []
    passed: list[str] = []
    known = applies = 0
    for check in CHECKS:
        result = checks.run_check(check.evaluate, scan)
        if isinstance(result, NotApplicable):
            continue
        applies += check.weight
        if isinstance(result, Unsupported):
            needs_root = result.obstacle is Obstacle.NEEDS_ROOT
            unknowns.append(UnknownCheck(check.id, check.title, result.why, needs_root))
            continue
        known += check.weight
        playbook = check.playbook
        advice = check.advice
        if not result and playbook == "ssh":
            result = checks.check_other_logins(check.evaluate, scan)
            playbook = ""
            advice = _MATCH_ADVICE
        if result:
            findings.append(
                Finding(
                    check.id,
                    check.severity,
                    check.title,
                    result,
                    check.weight,
                    playbook or _sysctl_playbook(check, result, scan),
                    check.variables,
                    advice,
                    check.id in accepted,
                    check.fleeting,
                )
            )
        else:
            passed.append(check.id)
    findings.sort(key=lambda finding: (-finding.severity, -finding.weight))
    score = max(0, 100 - sum(finding.weight for finding in findings if not finding.accepted)) if known else None
    high = any(finding.severity is HIGH and not finding.accepted for finding in findings)
    return Posture(
        node,
        scan.time,
        score,
        None if score is None else grade(score, high),
        100 * known // applies if applies else 0,
        tuple(findings),
        tuple(unknowns),
        tuple(passed),
        scan.privileged,
        scan.ports,
        scan.lynis.index if isinstance(scan.lynis, Lynis) else None,
    )


def _sysctl_playbook(check: PostureCheck, evidence: str, scan: Scan) -> str:
    """Return `base` if that playbook sets one of the reported sysctls. In a container it can set only network sysctls."""
    if not check.id.startswith("kernel-") or scan.redirects is None:  # scans by older releases keep their advice
        return ""
    names = ("accept_redirects", *(() if scan.container else ("protected_fifos", "unprivileged_bpf_disabled")))
    return "base" if any(f".{name}=" in evidence for name in names) else ""


def grade(score: int, high: bool) -> Grade:
    """Convert a score into a grade. A high-severity finding caps it at C: passed checks do not offset an open hole."""
    letter = next(letter for minimum, letter in GRADES if score >= minimum)
    return max(letter, Grade.C) if high else letter


def drift(node: str, before: Scan, after: Scan, accepted: Collection[str] = ()) -> PostureDrift:
    """Compare two scans of a node, ignoring anything that is unknown in either.

    Both are assessed with the current checks, so upgrading gridtui causes no drift.
    """
    if before.redirects is None:
        after = replace(after, redirects=None)
    if before.published is None:
        after = replace(after, published=None)
    if isinstance(before.sshd, Sshd) and before.sshd.other_logins is None and isinstance(after.sshd, Sshd):
        after = replace(after, sshd=replace(after.sshd, other_logins=None))
    then = assess(node, before, accepted)
    now = assess(node, after, accepted)
    had = {finding.id for finding in then.findings}
    has = {finding.id for finding in now.findings}
    opened, closed = _compare_ports(before, after)
    old = dict(_tracked_settings(before))
    new = dict(_tracked_settings(after))
    return PostureDrift(
        before.time,
        # A finding is new only if its check passed before, and fixed only if its check passes now.
        tuple(finding for finding in now.findings if finding.id not in had and finding.id in then.passed),
        tuple(finding for finding in then.findings if finding.id not in has and finding.id in now.passed),
        opened,
        closed,
        tuple(SettingChange(name, old[name], new[name]) for name in new if name in old and old[name] != new[name]),
    )


def _compare_ports(before: Scan, after: Scan) -> tuple[tuple[ListeningPort, ...], tuple[ListeningPort, ...]]:
    if isinstance(before.ports, Unsupported) or isinstance(after.ports, Unsupported):
        return (), ()

    def listed(ports: tuple[ListeningPort, ...]) -> dict[tuple[str, str, int], ListeningPort]:
        # Key by socket: only root can see every process name.
        return {(port.protocol, port.address, port.port): port for port in ports if not port.fleeting}

    old = listed(before.ports)
    new = listed(after.ports)
    opened = tuple(port for key, port in new.items() if key not in old)
    return opened, tuple(port for key, port in old.items() if key not in new)


def _tracked_settings(scan: Scan) -> Iterator[tuple[str, str]]:
    """Yield the known settings that are tracked for drift."""
    if isinstance(scan.sshd, Sshd):
        for name, value in scan.sshd.settings.items():
            if name not in ("port", "listenaddress"):  # reported as opened or closed ports
                yield f"sshd.{name}", clean(value, _MAX_VALUE)
    if not isinstance(scan.sysctls, Unsupported):
        yield from ((f"sysctl.{name}", value) for name, value in scan.sysctls.items())
    if isinstance(scan.firewall, Firewall):
        yield "firewall", scan.firewall.by
    if isinstance(scan.automatic, AutomaticUpdates):
        yield "updates.automatic", "on" if scan.automatic.on else "off"
    if isinstance(scan.accounts, Accounts):
        yield "accounts.uid0", " ".join(scan.accounts.roots)
        if scan.accounts.shadow:
            yield "accounts.empty-password", " ".join(scan.accounts.empty)
    if not isinstance(scan.sudo, Unsupported):
        yield "sudo.everything", clean("; ".join(scan.sudo), _MAX_VALUE)
    if not isinstance(scan.writable, Unsupported):
        yield "writable", clean(" ".join(scan.writable), _MAX_VALUE)
    if isinstance(scan.mandatory, AccessControl):
        yield "mandatory", f"{scan.mandatory.kind} {scan.mandatory.mode}".strip()
    if isinstance(scan.clock, ClockSync):
        yield "clock", "synchronised" if scan.clock.synchronised else "free"  # released JSON values
    if isinstance(scan.detection, IntrusionDetection):
        yield (
            "detection",
            f"installed {scan.detection.baseline} {scan.detection.audit}" if scan.detection.there else "none",
        )
