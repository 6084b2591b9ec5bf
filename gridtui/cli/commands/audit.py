"""`gridtui audit`: list, verify and exchange the logs of changes."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ..._base import inputs
from ...errors import UsageError
from ...model import clean
from .. import exits, output
from ..base import CliContext, Duration, as_json, format_timestamp, run, selection_options, subcommand

if TYPE_CHECKING:
    from ...ops.audit import AuditRecord
    from ...ops.audit.verification import AuditReport, LogReport

KINDS = ("exec", "push", "playbook", "provision", "job", "signal", "service", "file", "shell")
MAX_LOG_BYTES = 256_000_000
"""Of an imported log: several hundred thousand changes."""


class ListByDefault(click.Group):
    """Treats `gridtui audit [OPTIONS]` as `gridtui audit list [OPTIONS]`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        is_list = not args or (args[0].startswith("-") and args[0] not in ("-h", "--help"))
        return super().parse_args(ctx, ["list", *args] if is_list else args)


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
def list_changes(context: CliContext, where: str, exclude: str, as_json: bool, **filters: Any) -> int:
    """List your changes and those in imported logs, oldest first. Use `verify` to check them.

    A change with the result `started` is still running, or its process was killed.
    """
    from ...inventory import fold
    from ...ops.audit import read_records

    names = set(run(context.fleet().selector.choose(where, exclude))) if where or exclude else None
    since = time.time() - filters["since"] if filters["since"] else 0.0
    records = [
        record
        for record in read_records()
        if record.time >= since
        and record.kind in (filters["kinds"] or (record.kind,))
        and filters["user"] in ("", record.user, record.user.partition("@")[0])
        and (names is None or not names.isdisjoint(record.nodes))
        and (not filters["failed"] or record.failed)
    ]
    shown = records[-filters["limit"] :]
    if as_json:
        output.document({"schema": 1, "changes": list(map(_describe_record, shown))})
    elif shown:
        rows = [
            (
                format_timestamp(record.time),
                record.user,
                str(record.number),
                record.kind,
                "; ".join(f"{status}: {clean(fold(nodes), 60)}" for status, nodes in record.results.items()),
                clean(record.what, 200),
            )
            for record in shown
        ]
        output.table(("TIME", "USER", "ENTRY", "KIND", "RESULT", "WHAT"), rows, (2,))
    else:
        output.note("no changes found")
    if len(shown) < len(records):
        output.note(f"{len(records) - len(shown):,} earlier changes; use --limit 0 to list all")
    return exits.OK


def _describe_record(record: AuditRecord) -> dict[str, object]:
    names = ("time", "user", "kind", "what", "nodes", "results", "seconds", "log")
    return {**{name: getattr(record, name) for name in names}, "entry": record.number}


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
        return await fleet.audit.verify(
            [] if offline else [fleet.nodes[name] for name in await fleet.selector.choose(where, exclude)]
        )

    report = run(check())
    if as_json:
        nodes = {"unreachable": report.unreachable, "false_witnesses": sorted(report.false_witnesses)}
        output.document({"schema": 1, "logs": list(map(_describe_log, report.logs)), **nodes})
    elif report.logs:
        rows = [
            (
                log.log,
                str(log.entries),
                str(log.signed),
                str(log.witnessed),
                fleet.fold(log.witnesses),
                ", ".join(dict.fromkeys(problem.kind for problem in log.problems)) or "intact",
            )
            for log in report.logs
        ]
        output.table(("LOG", "ENTRIES", "SIGNED", "WITNESSED", "BY", "RESULT"), rows, (1, 2, 3))
        output.flush()
    else:
        output.note("no changes are recorded")
    for log in report.logs:
        _print_problems(log.log, log)
        if log.signed < log.entries and not log.problems:
            output.warning(f"{log.log}: the entries after {log.signed} are not signed; fix: ssh-add, or set audit.key")
    for name in sorted(report.false_witnesses):
        output.warning(f"{name} is a false witness: it presents a hash that the log's user did not sign")
    for name, error in report.unreachable.items():
        output.warning(f"cannot ask {name}: {error}")
    if report.false_witnesses or any(log.problems for log in report.logs):
        return exits.FAILED
    return exits.UNREACHABLE if report.unreachable else exits.OK


def _describe_log(report: LogReport) -> dict[str, object]:
    return {
        **{name: getattr(report, name) for name in ("log", "user", "entries", "signed", "witnessed")},
        "witnesses": sorted(report.witnesses),
        "problems": [
            {"kind": problem.kind, "entry": problem.entry, "text": problem.text} for problem in report.problems
        ],
    }


def _print_problems(name: str, report: LogReport) -> None:
    for problem in report.problems:
        output.note(clean(f"{name}: {problem.text}"))


@subcommand("export", short_help="Print your log, for other users to import.")
def export(context: CliContext) -> int:
    """Print your log, for other users to import. It contains your commands: read it before you share it."""
    output.raw(context.fleet().audit.export_log())
    return exits.OK


@subcommand("import", short_help="Verify and store the logs of other users.")
@click.argument("paths", nargs=-1, required=True, metavar="FILE...", type=click.Path(path_type=Path, allow_dash=True))
def import_logs(context: CliContext, paths: tuple[Path, ...]) -> int:
    """Verify logs from `audit export` and store them, so that `list` and `verify` include them. A newer copy must extend the stored one."""
    trail = context.fleet().audit
    status = exits.OK
    for path in paths:
        try:
            if str(path) == "-":
                data = inputs.read_limited(sys.stdin.buffer, MAX_LOG_BYTES)
            else:
                data = inputs.read_file(path, MAX_LOG_BYTES)
            report = trail.import_log(data)
        except OSError as error:
            raise UsageError(f"cannot read {path}: {error.strerror}") from None
        except UsageError as error:
            raise UsageError(f"{path}: {error.message}", hint=error.hint) from None
        _print_problems(f"cannot import {path}", report)
        if report.problems:
            status = exits.FAILED
        else:
            output.note(clean(f"imported {report.signed:,} entries of {report.user}"))
    return status


for part in (list_changes, verify, export, import_logs):
    command.add_command(part)
