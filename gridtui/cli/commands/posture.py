"""`gridtui posture`: security scores, findings and their fixes."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

import click

from ...errors import StateError, UsageError
from ...model import Node, Unsupported, clean, duration
from .. import exits, output, passwords
from ..base import CliContext, Duration, as_json, run, selection_options, subcommand
from ..fixes import format_command

if TYPE_CHECKING:
    from ...monitor.posture import Finding, Posture, PostureDrift, PostureReport

Fold = Callable[[Iterable[str]], str]

_COLOURS = {"high": "red", "medium": "yellow", "low": "cyan"}


@dataclass(frozen=True, slots=True)
class _PostureFixes:
    context: CliContext
    fold: Fold
    locked: set[str]
    """The nodes whose sudo needs a password."""

    def format(self, finding: Finding, nodes: list[str]) -> str:
        """Return the playbook command that fixes a finding on these nodes, or manual instructions."""
        advice, _, arguments = finding.advice.partition("gridtui playbook run ")
        if finding.playbook:
            advice = ""
            arguments = finding.playbook
        if not arguments:
            return advice
        words = [*arguments.split(), "-w", self.fold(nodes)]
        for name, value in finding.variables.items():
            words += ["-e", f"{name}={json.dumps(value)}"]
        if self.locked.intersection(nodes):
            words.append("-K")
        return advice + format_command(self.context, "playbook", "run", *words)


@subcommand("posture")
@selection_options
@click.option("--diff", is_flag=True, help="List all changes since the previous report.")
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

    Exit status: 0 no high-severity finding; 1 a high-severity finding, a score below --fail-under or a rejected sudo password; 2 usage
    error; 3 nothing selected; 4 a node is unreachable (takes precedence over 1).
    """
    fleet = context.prompting_fleet()
    if (known or no_sudo) and (ask_become_pass or become_password_fd is not None):
        raise UsageError(f"cannot use a sudo password with {'--known' if known else '--no-sudo'}")
    password = passwords.offer_prompt(fleet, ask_become_pass, become_password_fd)
    done = 0

    def on_report(_: object) -> None:
        nonlocal done
        done += 1
        output.progress(f"{done} nodes scanned")

    def on_error(error: StateError) -> None:
        output.warning(f"{error}; cannot compare with the previous report")

    if known:
        if every:
            raise UsageError("cannot use --every with --known")

        async def load_stored() -> dict[str, PostureReport]:
            reports = {report.node: report async for report in fleet.queries.stored_posture(on_error)}
            return {name: reports[name] for name in await fleet.selector.choose(where, exclude) if name in reports}

        reports = run(load_stored())
    else:
        sudo = False if no_sudo else None
        reports = run(
            fleet.queries.posture(
                where, exclude, every=every, sudo=sudo, password=password, on_result=on_report, on_error=on_error
            )
        )
    output.progress("")
    if not reports:
        output.warning("no stored report for the selected nodes" if known else "nothing is selected")
        return exits.NOTHING
    _check_accepted(fleet.nodes, reports)
    # Where the scan did not get root by itself, a playbook does not either.
    has_password = bool(password or (fleet.access.ask_sudo and fleet.access.ask_sudo.is_known))
    locked = {
        name for name, report in reports.items() if has_password or not (report.posture and report.posture.privileged)
    }
    fixes = _PostureFixes(context, fleet.fold, locked)
    if as_json:
        nodes = [_node_json(report, fixes) for report in reports.values()]
        output.document({"schema": 1, "time": time.time(), "nodes": nodes}, ascii_only=True)
    else:
        _print_reports(reports, fixes, diff)
    failed = [report for report in reports.values() if report.posture is None]
    for report in failed:
        output.warning(f"{report.node}: {report.layer + ': ' if report.layer else ''}{report.error}")
    if failed:
        return exits.UNREACHABLE if any(report.layer for report in failed) else exits.FAILED
    postures = [report.posture for report in reports.values() if report.posture]
    low = [
        posture
        for posture in postures
        if fail_under is not None and (posture.score is None or posture.score < fail_under)
    ]
    if low and fail_under:
        output.note(f"below {fail_under}: {fleet.fold(posture.node for posture in low)}")
    return exits.FAILED if low or any(posture.high for posture in postures) else exits.OK


def _check_accepted(nodes: Mapping[str, Node], reports: Mapping[str, PostureReport]) -> None:
    """Warn about unknown ids in `gridtui_posture_accept`: a typo would silently accept nothing."""
    from ...monitor import posture
    from ...monitor.posture_scans import get_accepted

    known = {check.id for check in posture.CHECKS}
    unknown = {word for name in reports for word in get_accepted(nodes[name]) - known}
    if unknown:
        output.warning(f"unknown finding in gridtui_posture_accept: {', '.join(sorted(unknown))}")


def _print_reports(reports: Mapping[str, PostureReport], fixes: _PostureFixes, diff: bool) -> None:
    shown = [(report, report.posture) for report in reports.values() if report.posture]
    if not shown:
        return
    head = ("NODE", "SCORE", "GRADE", "CHECKED", "HIGH", "MEDIUM", "LOW", "DRIFT", "WORST")
    output.table(head, (_row(report, posture) for report, posture in shown), (1, 3, 4, 5, 6))
    _print_findings([posture for _, posture in shown], fixes)
    _print_unknowns([posture for _, posture in shown], fixes)
    if diff or len(shown) == 1:
        for report, _ in shown:
            _print_drift(report)
    if len(shown) == 1:
        _print_details(shown[0][0], shown[0][1])


def _row(report: PostureReport, posture: Posture) -> tuple[str, ...]:
    counts = [sum(finding.severity == level for finding in posture.counted) for level in (3, 2, 1)]
    worst = posture.worst
    return (
        posture.node,
        "" if posture.score is None else str(posture.score),
        (posture.grade or "") + ("?" if posture.confidence < 50 else ""),
        f"{posture.confidence}%",
        *map(str, counts),
        _summarise_drift(report.drift),
        worst.title if worst else "",
    )


def _summarise_drift(drift: PostureDrift | None) -> str:
    """Summarise drift: `2 worse, 1 better`, `changed` or `none`. Empty without a previous report."""
    if drift is None:
        return ""
    better = len(drift.resolved) + sum(port.public for port in drift.closed)
    parts = [f"{len(drift.worse)} worse" if drift.worse else "", f"{better} better" if better else ""]
    text = ", ".join(part for part in parts if part)
    if text:
        return text
    return "changed" if drift else "none"


def _print_findings(postures: list[Posture], fixes: _PostureFixes) -> None:
    """Print each finding once, grouping nodes with identical evidence."""
    groups: dict[str, list[tuple[str, Finding]]] = {}
    for posture in postures:
        for finding in posture.findings:
            groups.setdefault(finding.id, []).append((posture.node, finding))
    for group in sorted(groups.values(), key=lambda group: (-group[0][1].severity, -group[0][1].weight)):
        finding = group[0][1]
        word = output.styled(f"{finding.severity.word:<6}", _COLOURS[finding.severity.word])
        output.data(f"\n{word} {finding.title}  [{finding.id}, -{finding.weight}]")
        by_evidence: dict[tuple[str, bool], list[str]] = {}
        for node, instance in group:
            by_evidence.setdefault((instance.seen, instance.accepted), []).append(node)
        for (text, accepted), nodes in by_evidence.items():
            output.data(clean(f"       {fixes.fold(nodes)}: {text}{' (accepted)' if accepted else ''}"))
        open_on = [node for node, finding in group if not finding.accepted]
        if open_on:
            output.data(f"       fix: {fixes.format(finding, open_on)}")


def _print_unknowns(postures: list[Posture], fixes: _PostureFixes) -> None:
    """Print the checks that could not run, grouped by reason."""
    reasons: dict[tuple[str, tuple[str, ...]], list[str]] = {}
    for posture in postures:
        by_reason: dict[str, list[str]] = {}
        for unknown in posture.unknowns:
            by_reason.setdefault(unknown.why, []).append(unknown.id)
        for reason, ids in by_reason.items():
            reasons.setdefault((reason, tuple(ids)), []).append(posture.node)
    if reasons:
        output.data("\n" + output.styled("unknown", "dim") + ": not counted in the score")
    for (reason, checks), nodes in reasons.items():
        output.data(clean(f"       {fixes.fold(nodes)}: {reason}: {', '.join(checks)}"))
    nodes = [posture.node for posture in postures if any(unknown.permission for unknown in posture.unknowns)]
    if nodes:
        output.data(f"       fix: {format_command(fixes.context, 'posture', '-K', '-w', fixes.fold(nodes))}")


def _print_drift(report: PostureReport) -> None:
    drift = report.drift
    if drift is None:
        output.data(f"\ndrift of {report.node}: no previous report")
        return
    ago = duration(max(0.0, (report.posture.time if report.posture else time.time()) - drift.before))
    output.data(f"\ndrift of {report.node} since the previous report, {ago} earlier" + ("" if drift else ": none"))
    for sign, style, lines in (
        ("+", "red", [finding.title for finding in drift.appeared]),
        ("+", "red", [f"{port} opened" for port in drift.opened]),
        ("-", "green", [finding.title for finding in drift.resolved]),
        ("-", "green", [f"{port} closed" for port in drift.closed]),
        ("~", "yellow", map(str, drift.changed)),
    ):
        for text in lines:
            output.data(output.styled(clean(f"     {sign} {text}", 600), style))


def _print_details(report: PostureReport, posture: Posture) -> None:
    """Print the extra details shown for a single node."""
    output.data("")
    if isinstance(posture.ports, Unsupported):
        output.data(f"ports: unknown: {posture.ports.why}")
    elif posture.ports:
        output.table(
            ("PROTOCOL", "ADDRESS", "PORT", "REACHED BY", "PROCESS", "UNIT"),
            (
                (
                    port.protocol,
                    port.address,
                    str(port.port),
                    "network" if port.public else "loopback",
                    port.process,
                    port.unit,
                )
                for port in posture.ports
            ),
            (2,),
        )
    if posture.lynis is not None:
        output.data(f"last Lynis report: hardening index {posture.lynis}")
    if not posture.privileged:
        output.data("scanned without root: for the other checks, log in as root or give the sudo password with -K")
    when = "" if report.fresh else f"; scanned {duration(max(0.0, time.time() - posture.time))} ago"
    output.data(f"{len(posture.passed)} checks passed{when}")


def _node_json(report: PostureReport, fixes: _PostureFixes) -> dict[str, object]:
    posture = report.posture
    document: dict[str, object] = {
        "name": report.node,
        "layer": report.layer,
        "error": report.error or None,
        "fresh": report.fresh,
    }
    if posture is None:
        return {**document, "score": None, "grade": None, "findings": []}
    return document | {
        "time": posture.time,
        "score": posture.score,
        "grade": posture.grade,
        "confidence": posture.confidence,
        "root": posture.privileged,
        "lynis": posture.lynis,
        "findings": [_finding_json(finding, fixes.format(finding, [report.node])) for finding in posture.findings],
        "unknown": [
            {"id": unknown.id, "title": unknown.title, "why": unknown.why, "needs_root": unknown.permission}
            for unknown in posture.unknowns
        ],
        "passed": list(posture.passed),
        "ports": None if isinstance(posture.ports, Unsupported) else [_port_json(port) for port in posture.ports],
        "drift": None if report.drift is None else _drift_json(report.drift),
    }


def _drift_json(drift: PostureDrift) -> dict[str, object]:
    return {
        "since": drift.before,
        "worse": list(drift.worse),
        "appeared": [finding.id for finding in drift.appeared],
        "fixed": [finding.id for finding in drift.resolved],
        "mended": [finding.id for finding in drift.resolved],  # the released name of `fixed`
        "opened": [_port_json(port) for port in drift.opened],
        "closed": [_port_json(port) for port in drift.closed],
        "changed": [{"name": change.name, "before": change.before, "after": change.after} for change in drift.changed],
    }


def _finding_json(finding: Finding, fix: str) -> dict[str, object]:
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


def _port_json(port: object) -> dict[str, object]:
    names = ("protocol", "address", "port", "world", "process", "unit")
    return {name: getattr(port, name) for name in names}
