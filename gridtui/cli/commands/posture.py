"""`gridtui posture`: security scores, findings and their fixes.

A `Posture` is the result of one node's security scan: its findings, and the score that follows from them. A
`PostureReport` holds either a posture or the reason why the scan failed. It also has the drift, which is what has
changed since the previous scan. A finding is accepted if the inventory declares it as intended.

A finding's `seen` is its evidence on the node, and its `weight` the points that it takes off the score. A port is
`public` if the network can reach it. A posture is `privileged` if the scan ran as root.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import click

from ...errors import StateError, UsageError
from ...model import Node, Unsupported, clean, duration
from .. import exits, output, passwords
from ..base import CliContext, Duration, as_json, run, selection_options, subcommand
from ..fixes import format_command

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...monitor.posture.model import Finding, ListeningPort, Posture, PostureDrift, PostureReport

Fold = Callable[[Iterable[str]], str]
"""Shortens a list of node names, as in `web[1-3]`."""

_COLOURS = {"high": "red", "medium": "yellow", "low": "cyan"}
_MIN_CONFIDENCE = 50
"""If fewer percent of the checks could run, the grade gets a question mark."""


@dataclass(frozen=True, slots=True)
class _PostureFixes:
    """Formats the fixes of findings as commands that the user can paste."""

    context: CliContext
    fold: Fold
    needs_password: set[str]
    """The nodes whose sudo needs a password."""

    def format(self, finding: Finding, nodes: list[str]) -> str:
        """Return how to fix a finding on these nodes: a playbook command, manual instructions, or both.

        For example: `gridtui playbook run ssh -w web1 -K`. A finding without a playbook has `advice` instead.
        """
        if finding.playbook:
            advice = ""
            arguments = finding.playbook
        else:  # the advice may end with a playbook command, which is cut off here and completed below
            advice, _, arguments = finding.advice.partition("gridtui playbook run ")
        if not arguments:
            return advice

        words = [*arguments.split(), "-w", self.fold(nodes)]
        for name, value in finding.variables.items():
            words += ["-e", f"{name}={json.dumps(value)}"]
        if self.needs_password.intersection(nodes):
            words.append("-K")  # asks for the sudo password
        return advice + format_command(self.context, "playbook", "run", *words)


@subcommand("posture")
@selection_options
@click.option(
    "--diff", is_flag=True, help="List all changes since the previous report. With --known, those of the latest one."
)
@click.option(
    "--every",
    type=Duration(0),
    default=0,
    metavar="TIME",
    help="Scan only nodes whose report is older than TIME: `6h`, `30min`.",
)
@click.option("--known", is_flag=True, help="Show stored reports without connecting.")
@click.option("--no-sudo", is_flag=True, help="Do not try sudo for logins other than root.")
@passwords.sudo_options
@click.option("--fail-under", type=click.IntRange(0, 100), metavar="N", help="Exit with 1 when a score is below N.")
@as_json
def command(
    context: CliContext,
    where: str,
    exclude: str,
    diff: bool,
    every: float,
    known: bool,
    no_sudo: bool,
    ask_become_pass: bool,
    become_password_fd: int | None,
    fail_under: int | None,
    as_json: bool,
) -> int:
    """Audit the security of nodes: listening ports, sshd, firewall, updates, accounts and kernel settings.

    Each finding comes with a fix. Accept intended findings in the inventory: `gridtui_posture_accept: [ssh-x11]`.

    Exit status: 0 no high-severity finding; 1 a high-severity finding, a score below --fail-under or a rejected sudo
    password; 2 usage error; 3 nothing selected; 4 a node is unreachable (takes precedence over 1).
    """
    fleet = context.prompting_fleet()
    has_password_option = ask_become_pass or become_password_fd is not None
    if has_password_option and (known or no_sudo):
        option = "--known" if known else "--no-sudo"
        raise UsageError(f"cannot use a sudo password with {option}")
    # This returns the password that an option gives. Without one, it returns None, and the fleet asks when needed.
    password = passwords.offer_prompt(fleet, ask_become_pass, become_password_fd)
    if known and every:
        raise UsageError("cannot use --every with --known")

    if known:
        reports = run(_load_stored_reports(fleet, where, exclude))
    else:
        reports = _scan_nodes(fleet, where, exclude, every=every, no_sudo=no_sudo, password=password)
    output.progress("")
    if not reports:
        output.warning("no stored report for the selected nodes" if known else "nothing is selected")
        return exits.NOTHING
    _warn_of_unknown_accepted_ids(fleet.nodes, reports)

    fixes = _PostureFixes(context, fleet.fold, _find_nodes_with_password(fleet, reports, password))
    if as_json:
        nodes = [_encode_report(report, fixes) for report in reports.values()]
        output.document({"schema": 1, "time": time.time(), "nodes": nodes}, ascii_only=True)
    else:
        _print_reports(reports, fixes, diff)
    return _report_failures(reports, fail_under, fleet.fold)


async def _load_stored_reports(fleet: FleetCore, where: str, exclude: str) -> dict[str, PostureReport]:
    """Return the latest stored report of each selected node that has one."""
    stored = {report.node: report async for report in fleet.queries.stored_posture(_warn_of_state)}
    names = await fleet.selector.choose(where, exclude)
    return {name: stored[name] for name in names if name in stored}


def _scan_nodes(
    fleet: FleetCore, where: str, exclude: str, *, every: float, no_sudo: bool, password: str | None
) -> dict[str, PostureReport]:
    """Scan the selected nodes while showing the progress, and return their reports by node.

    A node whose stored report is younger than `every` seconds is not scanned again.
    """
    scanned = 0

    def on_report(_: object) -> None:
        nonlocal scanned
        scanned += 1
        output.progress(f"{scanned} nodes scanned")

    sudo = False if no_sudo else None  # None leaves it to the settings
    scanning = fleet.queries.posture(
        where, exclude, every=every, sudo=sudo, password=password, on_result=on_report, on_error=_warn_of_state
    )
    return run(scanning)


def _warn_of_state(error: StateError) -> None:
    output.warning(f"{error}; cannot compare with the previous report")


def _find_nodes_with_password(fleet: FleetCore, reports: Mapping[str, PostureReport], password: str | None) -> set[str]:
    """Return the nodes for which a suggested playbook command must ask for the sudo password.

    These are the nodes on which the scan did not get root. But if the user has given a password, as an option or at a
    prompt, the scan may have used it on any node. Then all nodes are returned.
    """
    prompt = fleet.access.ask_sudo
    has_typed_password = prompt and prompt.is_known
    if password or has_typed_password:
        return set(reports)
    with_root = {name for name, report in reports.items() if report.posture and report.posture.privileged}
    return set(reports) - with_root


def _report_failures(reports: Mapping[str, PostureReport], fail_under: int | None, fold: Fold) -> int:
    """Name the nodes whose scan failed, or else those with a score below `fail_under`. Return the exit status.

    A finding of high severity also makes the status a failure, unless it is accepted.
    """
    failed = [report for report in reports.values() if report.posture is None]
    for report in failed:
        layer = f"{report.layer}: " if report.layer else ""
        output.warning(f"{report.node}: {layer}{report.error}")
    if any(report.layer for report in failed):  # only an error of the connection has a layer
        return exits.UNREACHABLE
    if failed:
        return exits.FAILED

    postures = [report.posture for report in reports.values() if report.posture]
    too_low = []
    if fail_under is not None:
        too_low = [posture.node for posture in postures if posture.score is None or posture.score < fail_under]
    # With `--fail-under 0`, only nodes without a score fail. The note "below 0" would be wrong for them.
    if too_low and fail_under != 0:
        output.note(f"below {fail_under}: {fold(too_low)}")
    has_high_finding = any(posture.high for posture in postures)
    return exits.FAILED if too_low or has_high_finding else exits.OK


def _warn_of_unknown_accepted_ids(nodes: Mapping[str, Node], reports: Mapping[str, PostureReport]) -> None:
    """Warn about unknown ids in `gridtui_posture_accept`: a typo would silently accept nothing."""
    from ...monitor import posture
    from ...monitor.posture_scans import get_accepted

    accepted: set[str] = set()
    for name in reports:
        accepted |= get_accepted(nodes[name])
    unknown = accepted - {check.id for check in posture.CHECKS}
    if unknown:
        ids = ", ".join(sorted(unknown))
        output.warning(f"unknown finding in gridtui_posture_accept: {ids}")


def _print_reports(reports: Mapping[str, PostureReport], fixes: _PostureFixes, diff: bool) -> None:
    """Print the table of scores, the findings, and the checks that could not run.

    The drift follows if `diff` asks for it. A single node always gets its drift, and further details.
    """
    scanned = [(report, report.posture) for report in reports.values() if report.posture]
    if not scanned:
        return
    head = ("NODE", "SCORE", "GRADE", "CHECKED", "HIGH", "MEDIUM", "LOW", "DRIFT", "WORST")
    output.table(head, [_format_row(report, posture) for report, posture in scanned], right=(1, 3, 4, 5, 6))

    postures = [posture for _, posture in scanned]
    _print_findings(postures, fixes)
    _print_unknowns(postures, fixes)

    is_single = len(scanned) == 1
    for report, posture in scanned:
        if diff or is_single:
            _print_drift(report, posture)
        if is_single:
            _print_details(report, posture)


def _format_row(report: PostureReport, posture: Posture) -> tuple[str, ...]:
    """Return a node's row in the table of scores."""
    severities = [finding.severity.word for finding in posture.counted]  # without the accepted findings
    grade = str(posture.grade or "")
    if posture.confidence < _MIN_CONFIDENCE:
        grade += "?"
    worst = posture.worst
    return (
        posture.node,
        "" if posture.score is None else str(posture.score),
        grade,
        f"{posture.confidence}%",
        str(severities.count("high")),
        str(severities.count("medium")),
        str(severities.count("low")),
        _summarise_drift(report.drift),
        worst.title if worst else "",
    )


def _summarise_drift(drift: PostureDrift | None) -> str:
    """Summarise drift: `2 worse, 1 better`, `changed` or `none`. Empty without a previous report."""
    if drift is None:
        return ""
    parts = []
    if drift.worse:
        parts.append(f"{len(drift.worse)} worse")
    closed_public_ports = sum(port.public for port in drift.closed)
    better = len(drift.resolved) + closed_public_ports
    if better:
        parts.append(f"{better} better")

    if parts:
        return ", ".join(parts)
    return "changed" if drift else "none"  # a drift is true if anything has changed


def _print_findings(postures: list[Posture], fixes: _PostureFixes) -> None:
    """Print each kind of finding once, with all its nodes. The most serious comes first."""
    # Both are by the id of the finding. The first finding with an id stands for all others.
    examples: dict[str, Finding] = {}
    occurrences: dict[str, list[tuple[str, Finding]]] = {}
    for posture in postures:
        for finding in posture.findings:
            examples.setdefault(finding.id, finding)
            occurrences.setdefault(finding.id, []).append((posture.node, finding))

    for example in sorted(examples.values(), key=lambda finding: (-finding.severity, -finding.weight)):
        _print_finding(example, occurrences[example.id], fixes)


def _print_finding(example: Finding, occurrences: Sequence[tuple[str, Finding]], fixes: _PostureFixes) -> None:
    """Print one kind of finding: its title, its evidence, and its fix for the nodes that have not accepted it.

    `occurrences` are pairs of a node and its finding. Nodes with identical evidence share a line.
    """
    severity = example.severity.word
    label = output.styled(f"{severity:<6}", _COLOURS[severity])
    output.data(f"\n{label} {example.title}  [{example.id}, -{example.weight}]")

    nodes_by_evidence: dict[tuple[str, bool], list[str]] = {}
    for node, finding in occurrences:
        nodes_by_evidence.setdefault((finding.seen, finding.accepted), []).append(node)
    for (evidence, is_accepted), nodes in nodes_by_evidence.items():
        remark = " (accepted)" if is_accepted else ""
        output.data(clean(f"       {fixes.fold(nodes)}: {evidence}{remark}"))

    nodes_to_fix = [node for node, finding in occurrences if not finding.accepted]
    if nodes_to_fix:
        output.data(f"       fix: {fixes.format(example, nodes_to_fix)}")


def _print_unknowns(postures: list[Posture], fixes: _PostureFixes) -> None:
    """Print the checks that could not run, and suggest the sudo password for the nodes where that would help.

    Nodes share a line if the same checks could not run for the same reason.
    """
    groups: dict[tuple[str, tuple[str, ...]], list[str]] = {}  # the nodes, by reason and ids of checks
    lacking_root = []
    for posture in postures:
        ids_by_reason: dict[str, list[str]] = {}
        for unknown in posture.unknowns:
            ids_by_reason.setdefault(unknown.why, []).append(unknown.id)
        for reason, ids in ids_by_reason.items():
            groups.setdefault((reason, tuple(ids)), []).append(posture.node)
        if any(unknown.permission for unknown in posture.unknowns):  # a check lacked permission
            lacking_root.append(posture.node)

    if groups:
        label = output.styled("unknown", "dim")
        output.data(f"\n{label}: not counted in the score")
    for (reason, check_ids), nodes in groups.items():
        checks = ", ".join(check_ids)
        output.data(clean(f"       {fixes.fold(nodes)}: {reason}: {checks}"))
    if lacking_root:
        fix = format_command(fixes.context, "posture", "-K", "-w", fixes.fold(lacking_root))
        output.data(f"       fix: {fix}")


def _print_drift(report: PostureReport, posture: Posture) -> None:
    """Print what has changed on one node: `+` marks what is new, `-` what is gone, and `~` a changed setting."""
    drift = report.drift
    if drift is None:
        output.data(f"\ndrift of {report.node}: no previous report")
        return
    age = duration(max(0.0, posture.time - drift.before))
    title = f"\ndrift of {report.node} since the previous report, {age} earlier"
    has_changes = bool(drift)
    output.data(title if has_changes else f"{title}: none")

    def print_change(text: str, style: str) -> None:
        output.data(output.styled(clean(f"     {text}", limit=600), style))

    for finding in drift.appeared:
        print_change(f"+ {finding.title}", "red")
    for port in drift.opened:
        print_change(f"+ {port} opened", "red")
    for finding in drift.resolved:
        print_change(f"- {finding.title}", "green")
    for port in drift.closed:
        print_change(f"- {port} closed", "green")
    for change in drift.changed:
        print_change(f"~ {change}", "yellow")


def _print_details(report: PostureReport, posture: Posture) -> None:
    """Print a node's listening ports, its result from the auditing tool Lynis, and how complete and old the scan is."""
    output.data("")
    if isinstance(posture.ports, Unsupported):
        output.data(f"ports: unknown: {posture.ports.why}")
    elif posture.ports:
        rows = [_format_port(port) for port in posture.ports]
        output.table(("PROTOCOL", "ADDRESS", "PORT", "REACHED BY", "PROCESS", "UNIT"), rows, right=(2,))

    if posture.lynis is not None:
        output.data(f"last Lynis report: hardening index {posture.lynis}")
    if not posture.privileged:
        output.data("scanned without root: for the other checks, log in as root or give the sudo password with -K")

    summary = f"{len(posture.passed)} checks passed"
    if not report.fresh:  # it is a stored report
        age = duration(max(0.0, time.time() - posture.time))
        summary += f"; scanned {age} ago"
    output.data(summary)


def _format_port(port: ListeningPort) -> tuple[str, ...]:
    reached_by = "network" if port.public else "loopback"
    return port.protocol, port.address, str(port.port), reached_by, port.process, port.unit


def _encode_report(report: PostureReport, fixes: _PostureFixes) -> dict[str, object]:
    """Return the JSON of one node. A node whose scan failed has fewer fields."""
    posture = report.posture
    document: dict[str, object] = {
        "name": report.node,
        "layer": report.layer,
        "error": report.error or None,
        "fresh": report.fresh,
    }
    if posture is None:
        return {**document, "score": None, "grade": None, "findings": []}

    findings = [_encode_finding(finding, fixes.format(finding, [report.node])) for finding in posture.findings]
    unknowns = [
        {"id": unknown.id, "title": unknown.title, "why": unknown.why, "needs_root": unknown.permission}
        for unknown in posture.unknowns
    ]
    ports = None
    if not isinstance(posture.ports, Unsupported):
        ports = [_encode_port(port) for port in posture.ports]
    return document | {
        "time": posture.time,
        "score": posture.score,
        "grade": posture.grade,
        "confidence": posture.confidence,
        "root": posture.privileged,
        "lynis": posture.lynis,
        "findings": findings,
        "unknown": unknowns,
        "passed": list(posture.passed),
        "ports": ports,
        "drift": None if report.drift is None else _encode_drift(report.drift),
    }


def _encode_drift(drift: PostureDrift) -> dict[str, object]:
    return {
        "since": drift.before,
        "worse": list(drift.worse),
        "appeared": [finding.id for finding in drift.appeared],
        "fixed": [finding.id for finding in drift.resolved],
        "mended": [finding.id for finding in drift.resolved],  # the released name of `fixed`
        "opened": [_encode_port(port) for port in drift.opened],
        "closed": [_encode_port(port) for port in drift.closed],
        "changed": [{"name": change.name, "before": change.before, "after": change.after} for change in drift.changed],
    }


def _encode_finding(finding: Finding, fix: str) -> dict[str, object]:
    return {
        "id": finding.id,
        "severity": finding.severity.word,
        "title": finding.title,
        "seen": finding.seen,
        "weight": finding.weight,
        "playbook": finding.playbook or None,
        "variables": dict(finding.variables),
        "fix": fix,
        "mend": fix,  # the released name of `fix`
        "accepted": finding.accepted,
    }


def _encode_port(port: ListeningPort) -> dict[str, object]:
    return {
        "protocol": port.protocol,
        "address": port.address,
        "port": port.port,
        "world": port.public,
        "process": port.process,
        "unit": port.unit,
    }
