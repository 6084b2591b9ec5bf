"""Format posture reports: score, findings, drift, skipped checks and ports."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from ...monitor.posture.model import Finding, ListeningPort, Posture, PostureDrift, PostureReport, Severity
from ..kit import text
from ..kit.states import GRADE_ROLES
from ..kit.table import TableColumn
from ..kit.text import Span, StyledText, plural

GLYPHS: Mapping[Severity, str] = {Severity.HIGH: "◆", Severity.MEDIUM: "▲", Severity.LOW: "○"}
ROLES: Mapping[Severity, str] = {Severity.HIGH: "critical", Severity.MEDIUM: "warning", Severity.LOW: "text"}


def _format_severity(finding: Finding) -> Span:
    if finding.accepted:
        return "✓ accepted", "dim"
    return f"{GLYPHS[finding.severity]} {finding.severity.word}", ROLES[finding.severity]


COLUMNS: Sequence[TableColumn[Finding]] = (
    TableColumn("SEVERITY", _format_severity),
    TableColumn("FINDING", lambda row: (row.title, "dim" if row.accepted else "text"), min_width=36),
    TableColumn("POINTS", lambda row: ("" if row.accepted else str(-row.weight), "dim"), right=True, optional=True),
    TableColumn("PLAYBOOK", lambda row: ("" if row.accepted else row.playbook or "", "accent"), optional=True),
)


def format_summary(report: PostureReport, now: float) -> list[StyledText]:
    """The score, findings by severity, coverage and age of a report."""
    posture = report.posture
    chunks: list[StyledText] = []
    if posture is not None:
        if posture.score is not None and posture.grade is not None:
            chunks.append((("score ", "dim"), (f"{posture.score} {posture.grade}", GRADE_ROLES[posture.grade])))
        else:
            chunks.append((("no score", "dim"),))
        findings = posture.counted
        counts = {
            severity: sum(finding.severity is severity for finding in findings)
            for severity in sorted(Severity, reverse=True)
        }
        chunks += [
            ((f"{GLYPHS[severity]} {count} {severity.word}", ROLES[severity]),)
            for severity, count in counts.items()
            if count
        ]
        if not findings:
            chunks.append((("no findings", "ok"),))
        chunks.append(((f"{posture.confidence}% checked", "dim"),))
        if not posture.privileged:
            chunks.append((("not as root", "warning"),))
        chunks.append(((f"{text.age(now - posture.time)} ago", "dim"),))
        if report.drift is not None and report.drift.worse:
            chunks.append(((f"{len(report.drift.worse)} worse than before", "warning"),))
    if report.error:
        chunks.append(((text.plain(report.error), "warning"),))
    return chunks


def format_fleet_summary(reports: Sequence[PostureReport]) -> str:
    """`posture of 40 nodes: 12 with high findings, 2 did not answer`."""
    high = sum(report.posture is not None and report.posture.high > 0 for report in reports)
    unanswered = sum(bool(report.error) for report in reports)
    parts = [f"{high} with high findings" if high else "no high findings"]
    parts += [f"{unanswered} did not answer"] if unanswered else []
    return f"posture of {plural(len(reports), 'node')}: {', '.join(parts)}"


def format_details(finding: Finding, width: int) -> list[StyledText]:
    """A finding's evidence and fix."""
    lines: list[StyledText] = [((line, "text"),) for line in text.wrap(text.plain(finding.seen), width)]
    if finding.accepted:
        lines.append((("accepted in the inventory", "dim"),))
    if finding.playbook:
        lines.append((("fix: ", "dim"), (text.plain(finding.playbook), "accent")))
        lines += [
            ((f"  {text.plain(name)}: {text.plain(str(value))}", "dim"),) for name, value in finding.variables.items()
        ]
    elif finding.advice:
        lines += [((line, "accent"),) for line in text.wrap(text.plain(finding.advice), width)]
    lines.append((("id ", "faint"), (text.plain(finding.id), "faint")))
    return lines


def format_drift(report: PostureReport, now: float, width: int) -> list[StyledText]:
    """The changes since the previous report."""
    drift: PostureDrift | None = report.drift
    if report.posture is None:
        return []
    if drift is None:
        return [(("no earlier report to compare with", "dim"),)]
    since = f"previous report {text.age(now - drift.before)} ago"
    if not drift:
        return [((f"none; {since}", "dim"),)]
    lines: list[StyledText] = [((since, "dim"),)]
    lines += [(("+ ", "critical"), (text.plain(finding.title), "text")) for finding in drift.appeared]
    lines += [(("✔ ", "ok"), (text.plain(finding.title), "text"), (" fixed", "dim")) for finding in drift.resolved]
    lines += [
        (("+ ", "warning" if port.public else "dim"), (f"{text.plain(str(port))} opened", "text"))
        for port in drift.opened
    ]
    lines += [(("- ", "dim"), (f"{text.plain(str(port))} closed", "text")) for port in drift.closed]
    for change in drift.changed:
        first, *rest = text.wrap(text.plain(str(change)), max(8, width - 2)) or [""]
        lines += [(("~ ", "accent"), (first, "text")), *((("  " + part, "text"),) for part in rest)]
    return lines


def format_unknowns(posture: Posture, width: int) -> list[StyledText]:
    """The checks that could not run, with the reasons."""
    lines: list[StyledText] = []
    for unknown in posture.unknowns:
        content = f"{text.plain(unknown.title)}: {text.plain(unknown.why)}"
        lines += [((part, "dim"),) for part in text.wrap(content, width)]
    return lines


def format_ports(posture: Posture, width: int) -> list[StyledText]:
    """The listening ports, externally reachable ones first."""
    if not isinstance(posture.ports, tuple):
        return [((text.plain(posture.ports.why) or "unknown", "faint"),)]
    lines: list[StyledText] = []
    ports: list[ListeningPort] = sorted(posture.ports, key=lambda port: (not port.public, port.protocol, port.port))
    for port in ports[:24]:
        content = f"{text.plain(str(port))}{f'  {text.plain(port.unit)}' if port.unit else ''}"
        lines.append(((text.fit(content, width), "text" if port.public else "dim"),))
    return lines + ([((f"and {len(ports) - 24} more", "faint"),)] if len(ports) > 24 else [])
