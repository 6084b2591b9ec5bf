"""The table of posture checks, the score of a scan, and the drift between two scans.

A finding is a check that has failed. The score is 100 minus the weights of the findings that the user has not accepted,
and at least 0. A check that could not run lowers only the confidence, which is the share of the applicable weights that
could be checked. Drift is what has changed on a node since its previous scan. docs/reference.py publishes the table.

A check returns one line of evidence if it fails, '' if it passes, `Unsupported` if its data is missing, or
`NotApplicable`. Likewise, a part of a `Scan` is `Unsupported` if it could not be read.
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

_MAX_VALUE_LENGTH = 200
HIGH = Severity.HIGH
MEDIUM = Severity.MEDIUM
LOW = Severity.LOW

GRADES = ((90, Grade.A), (75, Grade.B), (60, Grade.C), (40, Grade.D), (0, Grade.F))
"""Minimum score of each grade."""


@dataclass(frozen=True, slots=True)
class PostureCheck:
    """The definition of one check. Its finding has the fields of the same names, and `Finding` describes them."""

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
    PostureCheck(
        id="accounts-empty-password",
        severity=HIGH,
        weight=30,
        title="an account has an empty password",
        evaluate=checks.check_empty_passwords,
        advice="passwd -l NAME",
    ),
    PostureCheck(
        id="accounts-uid0",
        severity=HIGH,
        weight=30,
        title="an account besides root has uid 0",
        evaluate=checks.check_other_roots,
        advice="userdel NAME, or give it another uid",
    ),
    PostureCheck(
        id="ssh-empty-password",
        severity=HIGH,
        weight=30,
        title="sshd allows empty passwords",
        evaluate=checks.check_ssh_empty_password,
        playbook="ssh",
    ),
    PostureCheck(
        id="ssh-root-password",
        severity=HIGH,
        weight=25,
        title="root may log in with a password",
        evaluate=checks.check_ssh_root_password,
        playbook="ssh",
    ),
    PostureCheck(
        id="ssh-config",
        severity=HIGH,
        weight=15,
        title="sshd would not start again",
        evaluate=checks.check_ssh_config,
        advice="correct that line before sshd or the node restarts; `sudo sshd -t` tests it",
    ),
    PostureCheck(
        id="files-writable",
        severity=HIGH,
        weight=25,
        title="programs or system files are world-writable",
        evaluate=checks.check_writable_files,
        advice="chmod o-w PATH",
    ),
    PostureCheck(
        id="ports-dangerous",
        severity=HIGH,
        weight=25,
        title="an unauthenticated service is open to the network",
        evaluate=checks.check_dangerous_ports,
        playbook="firewall",
    ),
    PostureCheck(
        id="ports-unfiltered",
        severity=HIGH,
        weight=15,
        title="services besides SSH are exposed without a firewall",
        evaluate=checks.check_unfiltered_ports,
        playbook="firewall",
    ),
    PostureCheck(
        id="kernel-aslr",
        severity=HIGH,
        weight=15,
        title="address space randomisation is off",
        evaluate=checks.check_aslr,
        advice="sysctl -w kernel.randomize_va_space=2, and set it in /etc/sysctl.d",
    ),
    PostureCheck(
        id="updates-security",
        severity=MEDIUM,
        weight=15,
        title="security updates are pending",
        evaluate=checks.check_pending_updates,
        playbook="updates",
        fleeting=True,
    ),
    PostureCheck(
        id="updates-source",
        severity=MEDIUM,
        weight=10,
        title="no source of security updates is set up",
        evaluate=checks.check_security_source,
        advice="add the suite for security updates to /etc/apt/sources.list.d, then apt-get update",
    ),
    PostureCheck(
        id="firewall-missing",
        severity=MEDIUM,
        weight=15,
        title="no default-deny firewall",
        evaluate=checks.check_firewall,
        playbook="firewall",
    ),
    PostureCheck(
        id="firewall-ipv6",
        severity=MEDIUM,
        weight=10,
        title="the firewall covers only IPv4",
        evaluate=checks.check_firewall_ipv6,
        playbook="firewall",
    ),
    PostureCheck(
        id="ssh-password",
        severity=MEDIUM,
        weight=10,
        title="password logins are allowed",
        evaluate=checks.check_ssh_password,
        playbook="ssh",
    ),
    PostureCheck(
        id="ssh-weak",
        severity=MEDIUM,
        weight=8,
        title="sshd accepts broken algorithms",
        evaluate=checks.check_ssh_broken_algorithms,
        playbook="ssh",
    ),
    PostureCheck(
        id="ids-changed",
        severity=MEDIUM,
        weight=10,
        title="files differ from the baseline",
        evaluate=checks.check_changed_files,
        advice="review the changes, then renew the baseline: gridtui playbook run ids -e ids_baseline=renew",
    ),
    PostureCheck(
        id="kernel-links",
        severity=MEDIUM,
        weight=6,
        title="link and FIFO protection is off in shared directories",
        evaluate=checks.check_link_protection,
        advice=(
            "set fs.protected_hardlinks=1, fs.protected_symlinks=1, fs.protected_fifos=1 and "
            "fs.protected_regular=1 in /etc/sysctl.d"
        ),
    ),
    PostureCheck(
        id="selinux-permissive",
        severity=MEDIUM,
        weight=6,
        title="SELinux is permissive",
        evaluate=checks.check_selinux_mode,
        advice="setenforce 1, and set it in /etc/selinux/config",
    ),
    PostureCheck(
        id="sudo-everything",
        severity=MEDIUM,
        weight=6,
        title="sudo allows all commands without a password",
        evaluate=checks.check_passwordless_sudo,
        advice=(
            "list specific commands in /etc/sudoers.d; the playbook base writes an unrestricted rule if"
            " base_sudo_all is set"
        ),
    ),
    PostureCheck(
        id="updates-manual",
        severity=MEDIUM,
        weight=6,
        title="automatic security updates are off",
        evaluate=checks.check_automatic_updates,
        playbook="updates",
    ),
    PostureCheck(
        id="updates-lists",
        severity=LOW,
        weight=4,
        title="the package lists are old",
        evaluate=checks.check_age_of_lists,
        playbook="updates",
        fleeting=True,
    ),
    PostureCheck(
        id="reboot-due",
        severity=LOW,
        weight=4,
        title="a reboot is due",
        evaluate=checks.check_reboot,
        playbook="reboot",
        fleeting=True,
    ),
    PostureCheck(
        id="clock-free",
        severity=LOW,
        weight=4,
        title="the clock is not synchronised",
        evaluate=checks.check_clock,
        playbook="base",
    ),
    PostureCheck(
        id="ids-missing",
        severity=LOW,
        weight=4,
        title="no intrusion detection",
        evaluate=checks.check_intrusion_detection,
        playbook="ids",
    ),
    PostureCheck(
        id="mac-missing",
        severity=LOW,
        weight=4,
        title="neither AppArmor nor SELinux is enabled",
        evaluate=checks.check_access_control,
        advice="install and enable AppArmor or SELinux",
    ),
    PostureCheck(
        id="ssh-open",
        severity=LOW,
        weight=3,
        title="every account may log in over SSH",
        evaluate=checks.check_ssh_allow_lists,
        playbook="ssh",
    ),
    PostureCheck(
        id="ssh-old",
        severity=LOW,
        weight=3,
        title="sshd accepts outdated algorithms",
        evaluate=checks.check_ssh_old_algorithms,
        playbook="ssh",
    ),
    PostureCheck(
        id="ssh-x11",
        severity=LOW,
        weight=2,
        title="sshd forwards X11",
        evaluate=checks.check_ssh_x11,
        playbook="ssh",
        variables={"ssh_settings": {"X11Forwarding": "no"}},
    ),
    PostureCheck(
        id="services-exposed",
        severity=LOW,
        weight=3,
        title="a network service runs without a sandbox",
        evaluate=checks.check_exposed_services,
        advice="systemctl edit UNIT: NoNewPrivileges=, ProtectSystem=, ... (systemd.exec(5))",
    ),
    PostureCheck(
        id="kernel-network",
        severity=LOW,
        weight=2,
        title="insecure kernel network settings",
        evaluate=checks.check_network_settings,
        advice="set accept_redirects=0, accept_source_route=0 and tcp_syncookies=1 in /etc/sysctl.d",
    ),
    PostureCheck(
        id="kernel-leaks",
        severity=LOW,
        weight=2,
        title="any user can read the kernel log or load BPF programs",
        evaluate=checks.check_kernel_leaks,
        advice="set kernel.dmesg_restrict=1 and kernel.unprivileged_bpf_disabled=1 in /etc/sysctl.d",
    ),
)
"""All checks. Findings of equal severity and weight are shown in this order."""
_MATCH_ADVICE = "edit sshd_config and reload sshd; the playbook ssh changes no Match blocks"


def assess(node: str, scan: Scan, accepted: Collection[str] = ()) -> Posture:
    """Run all checks on a scan, and score it. `accepted` holds the finding ids from `gridtui_posture_accept`."""
    findings: list[Finding] = []
    unknowns: list[UnknownCheck] = []
    passed: list[str] = []
    applicable_weight = 0
    checked_weight = 0
    for check in CHECKS:
        result = checks.run_check(check.evaluate, scan)
        if isinstance(result, NotApplicable):
            continue
        applicable_weight += check.weight
        if isinstance(result, Unsupported):
            needs_root = result.obstacle is Obstacle.NEEDS_ROOT
            unknowns.append(UnknownCheck(check.id, check.title, why=result.why, permission=needs_root))
            continue
        checked_weight += check.weight
        finding = _make_finding(check, result, scan, accepted)
        if finding is None:
            passed.append(check.id)
        else:
            findings.append(finding)
    findings.sort(key=_rank)

    score, letter = _score(findings) if checked_weight else (None, None)
    return Posture(
        node=node,
        time=scan.time,
        score=score,
        grade=letter,
        confidence=100 * checked_weight // applicable_weight if applicable_weight else 0,
        findings=tuple(findings),
        unknowns=tuple(unknowns),
        passed=tuple(passed),
        privileged=scan.privileged,
        ports=scan.ports,
        lynis=scan.lynis.index if isinstance(scan.lynis, Lynis) else None,  # the score of the audit tool Lynis
    )


def keep_unverified_findings(new: Posture, as_root: Posture) -> Posture:
    """Return an assessment without root, with those findings of an earlier one as root that it could not test."""
    needs_root = {unknown.id for unknown in new.unknowns if unknown.permission}
    kept = [
        replace(finding, seen=f"{finding.seen} (in the last report with root)")
        for finding in as_root.findings
        if finding.id in needs_root
    ]
    if not kept:
        return new
    findings = sorted([*new.findings, *kept], key=_rank)
    score, letter = _score(findings)
    return replace(new, findings=tuple(findings), score=score, grade=letter)


def _rank(finding: Finding) -> tuple[int, int]:
    """Return the key that sorts the worst findings first."""
    return -finding.severity, -finding.weight


def _make_finding(check: PostureCheck, evidence: str, scan: Scan, accepted: Collection[str]) -> Finding | None:
    """Return the finding of a check that could run, or None if it has passed. `evidence` is the check's result.

    A check of sshd that has passed for the scan's own login may still fail for others, because of `Match` blocks.
    """
    playbook = check.playbook
    advice = check.advice
    is_about_sshd = check.playbook == "ssh"
    if not evidence and is_about_sshd:
        evidence = checks.run_for_other_logins(check.evaluate, scan)
        playbook = ""  # it changes no `Match` blocks, so the user must fix them by hand
        advice = _MATCH_ADVICE
    if not evidence:
        return None

    return Finding(
        id=check.id,
        severity=check.severity,
        title=check.title,
        seen=evidence,
        weight=check.weight,
        playbook=playbook or _find_sysctl_playbook(check, evidence, scan),
        variables=check.variables,
        advice=advice,
        accepted=check.id in accepted,
        fleeting=check.fleeting,
    )


def _find_sysctl_playbook(check: PostureCheck, evidence: str, scan: Scan) -> str:
    """Return `base` if that playbook sets one of the kernel settings in the evidence, and otherwise ''.

    The evidence of a kernel check looks like `fs.protected_fifos=0, fs.protected_regular=0`.
    """
    if not check.id.startswith("kernel-"):
        return ""
    is_from_older_release = scan.redirects is None  # older releases of gridtui did not store `redirects`
    if is_from_older_release:
        return ""  # as in those releases, the finding has only the check's `advice`

    fixable = ["accept_redirects"]
    if not scan.container:  # in a container, the playbook can change only network settings
        fixable += ["protected_fifos", "unprivileged_bpf_disabled"]
    return "base" if any(f".{name}=" in evidence for name in fixable) else ""


def _score(findings: list[Finding]) -> tuple[int, Grade]:
    """Return the score and the grade of a node with these findings. Accepted ones do not count."""
    counted = [finding for finding in findings if not finding.accepted]
    score = max(0, 100 - sum(finding.weight for finding in counted))
    has_high_finding = any(finding.severity is HIGH for finding in counted)
    return score, grade(score, has_high_finding)


def grade(score: int, high: bool) -> Grade:
    """Convert a score into a grade.

    With a finding of `high` severity the grade is C at best, because passed checks do not make up for an open hole.
    """
    letter = next(letter for minimum, letter in GRADES if score >= minimum)
    if high:
        return max(letter, Grade.C)  # later letters are worse
    return letter


def drift(node: str, before: Scan, after: Scan, accepted: Collection[str] = ()) -> PostureDrift:
    """Compare two scans of a node, ignoring anything that is unknown in either.

    Both are assessed with the current checks, so upgrading gridtui causes no drift. `accepted` is as in `assess`.
    """
    after = _drop_parts_missing_in(before, after)
    old = assess(node, before, accepted)
    new = assess(node, after, accepted)
    opened, closed = _compare_ports(before, after)

    # A finding is new only if its check passed before, and fixed only if its check passes now.
    appeared = [finding for finding in new.findings if finding.id in old.passed]
    further_cases = _find_further_cases(before, after)
    for finding in new.findings:
        cases = further_cases.get(finding.id)
        if cases and finding.id not in old.passed:
            names = clean(", ".join(cases), _MAX_VALUE_LENGTH)
            # Whoever has accepted the finding did not know of these cases.
            appeared.append(replace(finding, title=f"{finding.title} (now also {names})", accepted=False))

    return PostureDrift(
        before=before.time,
        appeared=tuple(appeared),
        resolved=tuple(finding for finding in old.findings if finding.id in new.passed),
        opened=opened,
        closed=closed,
        changed=_compare_settings(before, after),
    )


def _find_further_cases(before: Scan, after: Scan) -> dict[str, list[str]]:
    """Return the accounts, rules and files that only the later scan lists, by the id of their finding."""
    if after.privileged and not before.privileged:
        return {}  # they may only have been hidden from the earlier scan
    old = _list_cases(before)
    new = _list_cases(after)
    return {id: [case for case in new[id] if case not in old[id]] for id in old.keys() & new.keys()}


def _list_cases(scan: Scan) -> dict[str, tuple[str, ...]]:
    """Return the accounts, rules and files that cause findings, by the finding's id. Unknown ones are left out."""
    cases = {}
    if isinstance(scan.accounts, Accounts):
        cases["accounts-uid0"] = scan.accounts.roots
        if isinstance(scan.directory_roots, tuple):
            cases["accounts-uid0"] += scan.directory_roots
        cases["accounts-empty-password"] = scan.accounts.empty
    if not isinstance(scan.sudo, Unsupported):
        cases["sudo-everything"] = scan.sudo
    if not isinstance(scan.writable, Unsupported):
        cases["files-writable"] = scan.writable
    return cases


def _drop_parts_missing_in(before: Scan, after: Scan) -> Scan:
    """Return `after` without the optional parts that were not read in `before`. They would look like new problems."""
    if before.redirects is None:
        after = replace(after, redirects=None)
    if before.published is None:
        after = replace(after, published=None)
    if not isinstance(before.directory_roots, tuple):
        after = replace(after, directory_roots=before.directory_roots)
    lacked_match_blocks = isinstance(before.sshd, Sshd) and before.sshd.other_logins is None
    if lacked_match_blocks and isinstance(after.sshd, Sshd):
        after = replace(after, sshd=replace(after.sshd, other_logins=None))
    return after


def _compare_ports(before: Scan, after: Scan) -> tuple[tuple[ListeningPort, ...], tuple[ListeningPort, ...]]:
    """Return the ports that were opened between two scans, and those that were closed. Ports of clients are ignored."""
    if isinstance(before.ports, Unsupported) or isinstance(after.ports, Unsupported):
        return (), ()

    def index_by_socket(ports: tuple[ListeningPort, ...]) -> dict[tuple[str, str, int], ListeningPort]:
        # The process is not part of the key, because only root can see the name of every process.
        # A `fleeting` port is a UDP port in the range that Linux gives to clients.
        return {(port.protocol, port.address, port.port): port for port in ports if not port.fleeting}

    old = index_by_socket(before.ports)
    new = index_by_socket(after.ports)
    opened = tuple(port for socket, port in new.items() if socket not in old)
    closed = tuple(port for socket, port in old.items() if socket not in new)
    return opened, closed


def _compare_settings(before: Scan, after: Scan) -> tuple[SettingChange, ...]:
    """List the tracked settings that are known in both scans, and differ."""
    old = dict(_list_tracked_settings(before))
    new = dict(_list_tracked_settings(after))
    changed_names = [name for name in new if name in old and old[name] != new[name]]
    return tuple(SettingChange(name, old[name], new[name]) for name in changed_names)


def _list_tracked_settings(scan: Scan) -> Iterator[tuple[str, str]]:
    """Yield the name and the value of each setting that is tracked for drift, if the scan knows it."""
    if isinstance(scan.sshd, Sshd):
        for name, value in scan.sshd.settings.items():
            if name not in ("port", "listenaddress"):  # reported as opened or closed ports
                yield f"sshd.{name}", clean(value, _MAX_VALUE_LENGTH)
    if not isinstance(scan.sysctls, Unsupported):
        for name, value in scan.sysctls.items():
            yield f"sysctl.{name}", value
    if isinstance(scan.firewall, Firewall):
        yield "firewall", scan.firewall.by  # the rule set that denies by default, such as `iptables`
    if isinstance(scan.automatic, AutomaticUpdates):
        yield "updates.automatic", "on" if scan.automatic.on else "off"
    if isinstance(scan.accounts, Accounts):
        yield "accounts.uid0", " ".join(scan.accounts.roots)
        if scan.accounts.shadow:  # without /etc/shadow, the list may be incomplete
            yield "accounts.empty-password", " ".join(scan.accounts.empty)
    if not isinstance(scan.sudo, Unsupported):
        yield "sudo.everything", clean("; ".join(scan.sudo), _MAX_VALUE_LENGTH)
    if not isinstance(scan.writable, Unsupported):
        yield "writable", clean(" ".join(scan.writable), _MAX_VALUE_LENGTH)
    if isinstance(scan.mandatory, AccessControl):
        yield "mandatory", f"{scan.mandatory.kind} {scan.mandatory.mode}".strip()  # such as `selinux enforcing`
    if isinstance(scan.clock, ClockSync):
        yield "clock", "synchronised" if scan.clock.synchronised else "free"  # released JSON has these words
    if isinstance(scan.detection, IntrusionDetection):
        detection = scan.detection
        # For example `installed ok running`: the states of the files' baseline and of auditing.
        yield "detection", f"installed {detection.baseline} {detection.audit}" if detection.there else "none"
