"""`gridtui audit`: list, verify and exchange the logs of changes.

Each user has a log of the changes that they made on nodes. Its entries are chained by hashes, and signed. Nodes are
witnesses: they keep hashes of the log, so that a log that was rewritten later can be detected.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click

from ..._base import inputs
from ...errors import UsageError
from ...model import clean
from .. import exits, output
from ..base import CliContext, Duration, as_json, format_timestamp, run, selection_options, subcommand

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...ops.audit import AuditRecord
    from ...ops.audit.verification import AuditReport, LogReport

KINDS = ("exec", "push", "playbook", "provision", "job", "signal", "service", "file", "mute", "shell")
MAX_LOG_BYTES = 256_000_000
"""The largest log that can be imported. It holds several hundred thousand changes."""


class ListByDefault(click.Group):
    """Treats `gridtui audit [OPTIONS]` as `gridtui audit list [OPTIONS]`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        starts_with_option = bool(args) and args[0].startswith("-") and args[0] not in ("-h", "--help")
        if not args or starts_with_option:
            args = ["list", *args]
        return super().parse_args(ctx, args)


@click.group("audit", cls=ListByDefault)
def command() -> None:
    """List, verify and exchange the signed logs of all changes on nodes. The default command is `list`."""


@subcommand("list", short_help="List changes, merged by time.")
@selection_options
@click.option("--user", default="", metavar="NAME", help="List only this user's changes: `ann` or `ann@laptop`.")
@click.option("--kind", "kinds", type=click.Choice(KINDS), multiple=True, help="List only this kind. Repeatable.")
@click.option("--since", type=Duration(), metavar="TIME", help="Start this long ago: `2h`, `7d`.")
@click.option("--failed", is_flag=True, help="List only changes that failed on a node.")
@click.option(
    "-n",
    "--limit",
    type=click.IntRange(0),
    default=100,
    show_default=True,
    metavar="N",
    help="List the last N; 0 for all.",
)
@as_json
def list_changes(
    context: CliContext,
    where: str,
    exclude: str,
    user: str,
    kinds: Sequence[str],
    since: float | None,
    failed: bool,
    limit: int,
    as_json: bool,
) -> int:
    """List your changes and those in imported logs, oldest first. Use `verify` to check them.

    A change with the result `started` is still running, or its process was killed.
    """
    from ...ops.audit import read_records

    names = None
    if where or exclude:
        names = set(run(context.fleet().selector.choose(where, exclude)))
    earliest = time.time() - since if since else 0.0

    def is_wanted(record: AuditRecord) -> bool:
        login, _, _machine = record.user.partition("@")
        if record.time < earliest:
            return False
        if kinds and record.kind not in kinds:
            return False
        if user and user not in (record.user, login):
            return False
        if names is not None and names.isdisjoint(record.nodes):
            return False
        return bool(record.failed) if failed else True

    records = [record for record in read_records() if is_wanted(record)]
    shown = records[-limit:] if limit else records

    if as_json:
        output.document({"schema": 1, "changes": [_encode_record(record) for record in shown]})
    elif shown:
        rows = [_format_record(record) for record in shown]
        output.table(("TIME", "USER", "ENTRY", "KIND", "RESULT", "WHAT"), rows, right=(2,))  # align ENTRY right
    else:
        output.note("no changes found")
    omitted = len(records) - len(shown)
    if omitted:
        output.note(f"{omitted:,} earlier changes; use --limit 0 to list all")
    return exits.OK


def _format_record(record: AuditRecord) -> tuple[str, ...]:
    """Return the table's row for one change."""
    from ...inventory import fold

    results = []
    for status, nodes in record.results.items():
        names = clean(fold(nodes), 60)  # such as `web[1-3]`, cut to 60 characters
        results.append(f"{status}: {names}")
    return (
        format_timestamp(record.time),
        record.user,
        str(record.number),
        record.kind,
        "; ".join(results),
        clean(record.what, 200),
    )


def _encode_record(record: AuditRecord) -> dict[str, object]:
    return {
        "time": record.time,
        "user": record.user,
        "kind": record.kind,
        "what": record.what,
        "nodes": record.nodes,
        "results": record.results,
        "seconds": record.seconds,
        "log": record.log,
        "entry": record.number,
    }


@subcommand("verify", short_help="Check hashes, signatures and witnesses.")
@selection_options
@click.option("--offline", is_flag=True, help="Ask no nodes. A log that its own user rewrote is then not detected.")
@as_json
def verify(context: CliContext, where: str, exclude: str, offline: bool, as_json: bool) -> int:
    """Check the hashes and signatures of all logs, and compare them with what the nodes have witnessed.

    Exit status: 0 intact, 1 a log or a witness is wrong, 4 intact as far as known, but a node could not be asked.
    """
    fleet = context.prompting_fleet()

    async def check() -> AuditReport:
        names = [] if offline else await fleet.selector.choose(where, exclude)
        return await fleet.audit.verify([fleet.nodes[name] for name in names])

    report = run(check())
    if as_json:
        body = {
            "schema": 1,
            "logs": [_encode_log(log) for log in report.logs],
            "unreachable": report.unreachable,
            "false_witnesses": sorted(report.false_witnesses),
        }
        output.document(body)
    elif report.logs:
        rows = [_format_log(fleet, log) for log in report.logs]
        output.table(("LOG", "ENTRIES", "SIGNED", "WITNESSED", "BY", "RESULT"), rows, right=(1, 2, 3))
        output.flush()  # so that the table comes before the warnings, which go to standard error
    else:
        output.note("no changes are recorded")
    _print_warnings(report)

    if report.false_witnesses or any(log.problems for log in report.logs):
        return exits.FAILED
    return exits.UNREACHABLE if report.unreachable else exits.OK


def _format_log(fleet: FleetCore, log: LogReport) -> tuple[str, ...]:
    """Return the table's row for one verified log.

    `log.signed` is the number of the last entry that a signature confirms, and `log.witnessed` that of the last entry
    that a node confirms.
    """
    distinct_problems = dict.fromkeys(problem.kind for problem in log.problems)
    result = ", ".join(distinct_problems) or "intact"
    log_name = log.log
    witnesses = fleet.fold(log.witnesses)  # the names of the nodes in short form, such as `web[1-3]`
    return log_name, str(log.entries), str(log.signed), str(log.witnessed), witnesses, result


def _encode_log(report: LogReport) -> dict[str, object]:
    problems = [{"kind": problem.kind, "entry": problem.entry, "text": problem.text} for problem in report.problems]
    return {
        "log": report.log,
        "user": report.user,
        "entries": report.entries,
        "signed": report.signed,
        "witnessed": report.witnessed,
        "witnesses": sorted(report.witnesses),
        "problems": problems,
    }


def _print_warnings(report: AuditReport) -> None:
    """Print the problems of each log, the false witnesses, and the nodes that could not be asked."""
    for log in report.logs:
        _print_problems(log.log, log)
        if log.signed < log.entries and not log.problems:  # `signed` is the number of the last signed entry
            output.warning(f"{log.log}: the entries after {log.signed} are not signed; fix: ssh-add, or set audit.key")
    for name in sorted(report.false_witnesses):
        output.warning(f"{name} is a false witness: it presents a hash that the log's user did not sign")
    for name, error in report.unreachable.items():
        output.warning(f"cannot ask {name}: {error}")


def _print_problems(prefix: str, report: LogReport) -> None:
    for problem in report.problems:
        output.note(clean(f"{prefix}: {problem.text}"))


@subcommand("export", short_help="Print your log, for other users to import.")
def export(context: CliContext) -> int:
    """Print your log, for other users to import. It contains your commands: read it before you share it."""
    output.raw(context.fleet().audit.export_log())
    return exits.OK


@subcommand("import", short_help="Verify and store the logs of other users.")
@click.argument("paths", nargs=-1, required=True, metavar="FILE...", type=click.Path(path_type=Path, allow_dash=True))
def import_logs(context: CliContext, paths: tuple[Path, ...]) -> int:
    """Verify logs from `audit export` and store them, so that `list` and `verify` include them. A newer copy must
    extend the stored one.
    """
    trail = context.fleet().audit
    status = exits.OK
    for path in paths:
        try:
            if str(path) == "-":  # standard input
                data = inputs.read_limited(sys.stdin.buffer, MAX_LOG_BYTES)
            else:
                data = inputs.read_file(path, MAX_LOG_BYTES)
            report = trail.import_log(data)  # a log with problems is not stored
        except OSError as error:
            raise UsageError(f"cannot read {path}: {error.strerror}") from None
        except UsageError as error:
            raise UsageError(f"{path}: {error.message}", hint=error.hint) from None

        if report.problems:
            _print_problems(f"cannot import {path}", report)
            status = exits.FAILED
        else:
            output.note(clean(f"imported {report.signed:,} entries of {report.user}"))
    return status


for part in (list_changes, verify, export, import_logs):
    command.add_command(part)
