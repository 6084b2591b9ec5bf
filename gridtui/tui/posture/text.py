"""Format posture reports: score, findings, drift, skipped checks and ports.

A node's posture is the result of its security checks. A finding is a check that failed, and the inventory may accept it
as a known risk. Drift is what has changed since the previous report. Styled text is a tuple of (text, role) pairs, and
the theme turns a role into a colour.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from ...monitor.posture.model import Finding, ListeningPort, Posture, PostureDrift, PostureReport, Severity
from ..kit import text
from ..kit.states import GRADE_ROLES
from ..kit.table import TableColumn
from ..kit.text import Span, StyledText, plural

GLYPHS: Mapping[Severity, str] = {Severity.HIGH: "◆", Severity.MEDIUM: "▲", Severity.LOW: "○"}
ROLES: Mapping[Severity, str] = {Severity.HIGH: "critical", Severity.MEDIUM: "warning", Severity.LOW: "text"}
MAX_PORTS = 24
"""The most listening ports that are listed."""


def _format_severity(finding: Finding) -> Span:
    if finding.accepted:
        return "✓ accepted", "dim"
    return f"{GLYPHS[finding.severity]} {finding.severity.word}", ROLES[finding.severity]


def _format_playbook(finding: Finding) -> Span:
    if finding.accepted or not finding.playbook:
        return "", "accent"
    return finding.playbook, "accent"


COLUMNS: Sequence[TableColumn[Finding]] = (
    TableColumn("SEVERITY", _format_severity),
    TableColumn("FINDING", lambda row: (row.title, "dim" if row.accepted else "text"), min_width=36),
    TableColumn("POINTS", lambda row: ("" if row.accepted else str(-row.weight), "dim"), right=True, optional=True),
    TableColumn("PLAYBOOK", _format_playbook, optional=True),
)


def format_summary(report: PostureReport, now: float) -> list[StyledText]:
    """Return the top line of a report: its score, findings by severity, coverage, age, drift and error."""
    chunks: list[StyledText] = []
    if report.posture is not None:
        chunks += _summarise_posture(report.posture, now)
        if report.drift is not None and report.drift.worse:
            chunks.append(((f"{len(report.drift.worse)} worse than before", "warning"),))
    if report.error:
        chunks.append(((text.plain(report.error), "warning"),))
    return chunks


def _summarise_posture(posture: Posture, now: float) -> list[StyledText]:
    """Return the score, the number of findings of each severity, how much was checked, and when."""
    chunks: list[StyledText] = []
    if posture.score is not None and posture.grade is not None:
        chunks.append((("score ", "dim"), (f"{posture.score} {posture.grade}", GRADE_ROLES[posture.grade])))
    else:
        chunks.append((("no score", "dim"),))

    findings = posture.counted  # without the accepted ones
    for severity in sorted(Severity, reverse=True):
        count = sum(finding.severity is severity for finding in findings)
        if count:
            chunks.append(((f"{GLYPHS[severity]} {count} {severity.word}", ROLES[severity]),))
    if not findings:
        chunks.append((("no findings", "ok"),))

    chunks.append(((f"{posture.confidence}% checked", "dim"),))
    if not posture.privileged:
        chunks.append((("not as root", "warning"),))
    age = text.age(now - posture.time)
    chunks.append(((f"{age} ago", "dim"),))
    return chunks


def format_fleet_summary(reports: Sequence[PostureReport]) -> str:
    """Return a text such as `posture of 40 nodes: 12 with high findings, 2 did not answer`."""
    nodes = plural(len(reports), "node")
    postures = [report.posture for report in reports if report.posture is not None]
    high_count = sum(posture.high > 0 for posture in postures)  # `high` counts the findings of high severity
    result = f"{high_count} with high findings" if high_count else "no high findings"
    unanswered_count = sum(bool(report.error) for report in reports)
    if unanswered_count:
        result += f", {unanswered_count} did not answer"
    return f"posture of {nodes}: {result}"


def format_details(finding: Finding, width: int) -> list[StyledText]:
    """Return what the check has seen, the playbook that fixes it or else some advice, and the finding's id."""
    lines: list[StyledText] = [((line, "text"),) for line in text.wrap(text.plain(finding.seen), width)]
    if finding.accepted:
        lines.append((("accepted in the inventory", "dim"),))
    if finding.playbook:
        lines.append((("fix: ", "dim"), (text.plain(finding.playbook), "accent")))
        for name, value in finding.variables.items():
            variable = text.plain(name) + ": " + text.plain(str(value))
            lines.append(((f"  {variable}", "dim"),))
    elif finding.advice:
        lines += [((line, "accent"),) for line in text.wrap(text.plain(finding.advice), width)]
    lines.append((("id ", "faint"), (text.plain(finding.id), "faint")))
    return lines


def format_drift(report: PostureReport, now: float, width: int) -> list[StyledText]:
    """Return the changes since the previous report: new and fixed findings, opened and closed ports, and others."""
    drift: PostureDrift | None = report.drift
    if report.posture is None:
        return []
    if drift is None:
        return [(("no earlier report to compare with", "dim"),)]
    age = text.age(now - drift.before)  # `before` is the time of the previous report
    since = f"previous report {age} ago"
    if not drift:  # nothing has changed
        return [((f"none; {since}", "dim"),)]

    lines: list[StyledText] = [((since, "dim"),)]
    lines += [(("+ ", "critical"), (text.plain(finding.title), "text")) for finding in drift.appeared]
    lines += [(("✔ ", "ok"), (text.plain(finding.title), "text"), (" fixed", "dim")) for finding in drift.resolved]
    for port in drift.opened:
        role = "warning" if port.public else "dim"  # a public port is not limited to the loopback address
        lines.append((("+ ", role), (text.plain(str(port)) + " opened", "text")))
    lines += [(("- ", "dim"), (text.plain(str(port)) + " closed", "text")) for port in drift.closed]
    for change in drift.changed:
        first, *rest = text.wrap(text.plain(str(change)), max(8, width - 2)) or [""]
        lines.append((("~ ", "accent"), (first, "text")))
        lines += [((f"  {continuation}", "text"),) for continuation in rest]
    return lines


def format_unknowns(posture: Posture, width: int) -> list[StyledText]:
    """The checks that could not run, with the reasons."""
    lines: list[StyledText] = []
    for unknown in posture.unknowns:
        content = f"{text.plain(unknown.title)}: {text.plain(unknown.why)}"
        lines += [((part, "dim"),) for part in text.wrap(content, width)]
    return lines


def format_ports(posture: Posture, width: int) -> list[StyledText]:
    """Return the listening ports with their units, the externally reachable ones first."""
    if not isinstance(posture.ports, tuple):  # they could not be listed
        reason = text.plain(posture.ports.why) or "unknown"
        return [((reason, "faint"),)]

    ports: list[ListeningPort] = sorted(posture.ports, key=lambda port: (not port.public, port.protocol, port.port))
    lines: list[StyledText] = []
    for port in ports[:MAX_PORTS]:
        content = text.plain(str(port))
        if port.unit:
            content += "  " + text.plain(port.unit)
        role = "text" if port.public else "dim"
        lines.append(((text.fit(content, width), role),))

    omitted = len(ports) - MAX_PORTS
    if omitted > 0:
        lines.append(((f"and {omitted} more", "faint"),))
    return lines
