"""The results of a posture scan: findings, the score, and the drift.

A finding is a security check that has failed. Drift is what has changed on a node since its previous scan.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum, StrEnum

from ..._base.compat import renamed_members
from ...model import NOTHING, Unsupported

_FIRST_EPHEMERAL_PORT = 32768
"""Linux gives the ports from here on to clients."""


class Severity(IntEnum):
    """How bad a finding is. Higher is worse."""

    LOW = 1
    """Recommended hardening."""
    MEDIUM = 2
    """A weakness that could let an attacker in or hide an intrusion."""
    HIGH = 3
    """Directly exploitable."""

    @property
    def word(self) -> str:
        """The severity as it is shown: `low`, `medium` or `high`."""
        return self.name.lower()


class Grade(StrEnum):
    """The score as a letter (see `findings.GRADES`). A high-severity finding caps it at C."""

    A = "A"
    B = "B"
    C = "C"
    D = "D"
    F = "F"


@renamed_members(world="public")
@dataclass(frozen=True, slots=True)
class ListeningPort:
    """A TCP listener, or a bound UDP socket without a peer."""

    protocol: str
    """`tcp` or `udp`."""
    address: str
    """`0.0.0.0`, `::`, `*` (both) or a specific address."""
    port: int
    public: bool
    """Whether it is bound to a non-loopback address. Firewalls are not considered."""
    process: str = ""
    """Program name; '' for another user's process when scanned without root."""
    unit: str = ""
    """The process's systemd unit; '' if unknown."""

    @property
    def fleeting(self) -> bool:
        """Whether this is a UDP port in Linux's ephemeral range.

        Such ports belong to clients, so they count neither as services nor as drift.
        """
        return self.protocol == "udp" and self.port >= _FIRST_EPHEMERAL_PORT

    def __str__(self) -> str:
        address = f"[{self.address}]" if ":" in self.address else self.address
        socket = f"{self.protocol} {address}:{self.port}"
        return f"{socket} ({self.process})" if self.process else socket


@dataclass(frozen=True, slots=True)
class Finding:
    """A failed check on one node."""

    id: str
    """The check's id, as used in `gridtui_posture_accept`."""
    severity: Severity
    title: str
    """Short description, identical on all nodes: `password logins are allowed`."""
    seen: str
    """One sanitised line of evidence from this node."""
    weight: int
    """Points deducted from the score."""
    playbook: str = ""
    """The bundled playbook that fixes it, or ''."""
    variables: Mapping[str, object] = field(default_factory=lambda: NOTHING)
    """Playbook variables needed for the fix."""
    advice: str = ""
    """Manual fix, if there is no playbook."""
    accepted: bool = False
    """Whether it is listed in `gridtui_posture_accept`. Then it is shown, but does not lower the score."""
    fleeting: bool = False
    """Whether it appears just because time passes, like pending updates. Then it lowers the score, but is no drift."""


@dataclass(frozen=True, slots=True)
class UnknownCheck:
    """A check that could not run on this node."""

    id: str
    title: str
    why: str
    """One sanitised line."""
    permission: bool = False
    """Whether the reason is that the check needs root."""


@dataclass(frozen=True, slots=True)
class Posture:
    """The assessment of one scan."""

    node: str
    time: float
    """Time of the scan, in seconds since the epoch."""
    score: int | None
    """0 to 100; None when nothing at all could be checked."""
    grade: Grade | None
    confidence: int
    """Percentage of the applicable checks that could run, by weight."""
    findings: tuple[Finding, ...] = ()
    """Sorted by severity, then weight, worst first. Includes accepted findings."""
    unknowns: tuple[UnknownCheck, ...] = ()
    passed: tuple[str, ...] = ()
    """Ids of the checks that passed."""
    privileged: bool = False
    """Whether the scan ran as root."""
    ports: tuple[ListeningPort, ...] | Unsupported = ()
    lynis: int | None = None
    """Hardening index (0 to 100) of the last Lynis report, if readable. Not part of the score."""

    @property
    def counted(self) -> tuple[Finding, ...]:
        """The findings that are not accepted."""
        return tuple(finding for finding in self.findings if not finding.accepted)

    @property
    def worst(self) -> Finding | None:
        """The worst finding that is not accepted, or None if there is none."""
        counted = self.counted
        return counted[0] if counted else None

    @property
    def high(self) -> int:
        """Number of counted high-severity findings."""
        return sum(finding.severity is Severity.HIGH for finding in self.counted)


@dataclass(frozen=True, slots=True)
class SettingChange:
    """A setting that changed between two scans. Text is sanitised."""

    name: str
    """`sshd.passwordauthentication`, `sysctl.kernel.dmesg_restrict`, `firewall`, ..."""
    before: str
    after: str

    def __str__(self) -> str:
        before = self.before or "none"
        after = self.after or "none"
        return f"{self.name}: {before} → {after}"


@renamed_members(mended="resolved")
@dataclass(frozen=True, slots=True)
class PostureDrift:
    """Changes since the previous scan. Values unknown in either scan are ignored."""

    before: float
    """Time of the previous scan, in seconds since the epoch."""
    appeared: tuple[Finding, ...] = ()
    resolved: tuple[Finding, ...] = ()
    """Findings fixed since the previous scan."""
    opened: tuple[ListeningPort, ...] = ()
    closed: tuple[ListeningPort, ...] = ()
    changed: tuple[SettingChange, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.appeared or self.resolved or self.opened or self.closed or self.changed)

    @property
    def worse(self) -> tuple[str, ...]:
        """One line for each change for the worse. The metric `posture.drift` counts them.

        These are the new findings, unless they are accepted or `fleeting`, and the ports opened to the network.
        """
        titles = [finding.title for finding in self.appeared if not (finding.fleeting or finding.accepted)]
        opened = [f"{port} opened" for port in self.opened if port.public]
        return (*titles, *opened)


@dataclass(frozen=True, slots=True)
class PostureReport:
    """One node's result of `Fleet.posture`."""

    node: str
    posture: Posture | None = None
    drift: PostureDrift | None = None
    """None for the first scan."""
    error: str = ""
    """Why the scan failed. `posture` is then None or, on request, the stored one."""
    layer: str | None = None
    """The layer of the connection at which the scan failed, if it did."""
    fresh: bool = False
    """True if just scanned, False if stored."""
    seconds: float = 0.0
    bytes: int = 0
