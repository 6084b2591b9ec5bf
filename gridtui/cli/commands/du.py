"""`gridtui du`: what fills a disk."""

from __future__ import annotations

import posixpath
from collections.abc import Iterator, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Any

import click

from ...errors import UsageError
from ...model import clean, size
from .. import output, passwords
from ..base import CliContext, as_json, selection_options, subcommand
from ..fixes import format_command
from ..operations import open_fleet, print_document, run_operation

if TYPE_CHECKING:
    from ...ops.space import MeasureSpace, SpaceReport

MAX_ROWS = 10
"""Of the top directory, of the owners and of the caches."""
SHARE = 0.05
"""Deeper entries are listed if they have this share of the total."""


@subcommand("du")
@selection_options
@click.option("--sudo", is_flag=True, help="Read as root, which sees all directories and deleted files.")
@passwords.sudo_options
@as_json
@click.argument("path", required=False, type=click.UNPROCESSED)
def command(context: CliContext, sudo: bool, path: str | None, as_json: bool, **options: Any) -> int:
    """Show the space below PATH by directory and by owner. The default is each node's fullest file system.

    It stays on one file system and runs at idle priority. It explains the difference from df, and names known caches with the command that
    clears each. It deletes nothing.

    Exit status: 0 ok, 1 failed on a node, 2 usage error, 3 nothing selected, 4 node unreachable, 130 interrupted.
    """
    from ...exec.misplaced import names_nodes
    from ...ops.space import MeasureSpace

    passwords.require_sudo(sudo, options["ask_become_pass"], options["become_password_fd"])
    operation: MeasureSpace = MeasureSpace(path, sudo=sudo, on_change=lambda report: _show_progress(report, operation))
    fleet = open_fleet(context, options)
    nodes, _, directory = (path or "").partition(":")
    if path and not options["where"] and "/" not in nodes and names_nodes(nodes, fleet.inventory):
        fix = format_command(context, "du", "-w", nodes, *filter(None, [directory]))
        raise UsageError(f"`{clean(path)}` would be a path and select no nodes", hint=f"fix: {fix}")
    ending = run_operation(fleet, operation, options)
    reports = list(operation.reports.values())
    if as_json:
        print_document([_encode(report) for report in reports], ascii_only=True)
    elif sections := ["\n".join(_format_report(report)) for report in reports if report.directories]:
        output.data("\n\n".join(sections))
    output.flush()
    for report in reports:
        if report.error:
            output.warning(f"{report.node}: {report.error}")
    denied = [report.node for report in reports if report.root_sees_more]
    if denied and not sudo:
        fix = format_command(context, "du", "--sudo", "-w", fleet.fold(denied), *filter(None, [path]))
        output.note(clean(f"to see everything: {fix}"))
    return ending.choose_status()


def _show_progress(report: SpaceReport, operation: MeasureSpace) -> None:
    largest = ", ".join(f"{entry.name} {size(entry.bytes)}" for entry in report.top.list_entries()[:4])
    text = f"{report.node}:{report.path}: {size(report.top.bytes)} so far: {largest}"
    running = sum(other.is_running for other in operation.reports.values())
    output.progress(clean(f"{running} nodes at work; {text}" if running > 1 else text))


def _format_row(used: int | None, text: str) -> str:
    return f"  {'?' if used is None else size(used):>8}  {clean(text)}"


def _format_tree(report: SpaceReport, path: str, depth: int = 0) -> Iterator[str]:
    weigh = attrgetter("files" if report.lacks_inodes else "bytes")
    directory = report.directories[path]
    least = SHARE * weigh(report.top)
    largest = sorted(directory.list_entries(), key=weigh, reverse=True)[:MAX_ROWS]
    entries = [entry for entry in largest if weigh(entry) >= least or not depth]
    for entry in entries:
        name = entry.name
        below = posixpath.join(path, entry.name)
        # A chain of directories with nothing else in them takes one line.
        while (
            (inner := report.directories.get(below))
            and inner.entries
            and weigh(first := max(inner.entries, key=weigh)) > 0.99 * weigh(entry)
        ):
            entry, name, below = first, f"{name}/{first.name}", posixpath.join(below, first.name)
        note = {"file": "", "directory": "/", "unreadable": "/  (unreadable)"}[entry.kind]
        note += f"  ({entry.files:,} files)" * (report.lacks_inodes and entry.files > 1)
        name = name if len(name) < 300 else f"{name[:150]}…{name[-150:]}"
        yield _format_row(entry.bytes, f"{report.name_user(entry.uid):<10}  {'  ' * depth}{name}{note}")
        if weigh(entry) >= least and below in report.directories and depth < 20:
            yield from _format_tree(report, below, depth + 1)
    if not depth and (files := directory.files - 1 - sum(entry.files for entry in entries)) > 0:
        yield _format_row(
            directory.bytes - sum(entry.bytes for entry in entries),
            f"{'':<10}  {files:,} other file{'s' * (files > 1)}",
        )


def _format_report(report: SpaceReport) -> Iterator[str]:
    top = report.top
    state = "" if report.status == "ok" else ", incomplete"
    yield output.styled(clean(f"{report.node}:{report.path}: {size(top.bytes)} in {top.files:,} files{state}"), "bold")
    yield f"  {report.describe_system()}"
    yield from _format_tree(report, report.path)
    sections: dict[str, Sequence[tuple[int | None, str]]] = {
        "by owner": [
            (used, user + f"  ({files:,} files)" * report.lacks_inodes)
            for user, used, files in report.list_owners(top, report.lacks_inodes)[:MAX_ROWS]
        ],
        "caches, for their owners to clear": [
            (cache.bytes, f"{cache.name} in {cache.path}: {cache.command}") for cache in report.caches[:MAX_ROWS]
        ],
        "not counted above": report.explain_difference(),
    }
    for title, rows in sections.items():
        if rows:
            yield f"{title}:"
            yield from (_format_row(*row) for row in rows)


def _encode(report: SpaceReport) -> dict[str, object]:
    def encode_owners(path: str) -> list[dict[str, object]]:
        return [
            {"user": user, "bytes": used, "files": files}
            for user, used, files in report.list_owners(report.directories[path])
        ]

    directories = [
        {
            "path": path,
            "bytes": directory.bytes,
            "files": directory.files,
            "owners": encode_owners(path),
            "entries": [entry._asdict() | {"user": report.name_user(entry.uid)} for entry in directory.list_entries()],
        }
        for path, directory in sorted(report.directories.items())
    ]
    system = {
        name: getattr(report, name) for name in ("mount", "type", "used", "available", "reserved", "inodes_percent")
    }
    return {
        **{name: getattr(report, name) for name in ("node", "status", "error", "path")},
        "filesystem": system if report.mount else None,
        "bytes": report.top.bytes if directories else None,
        "files": report.top.files if directories else None,
        "owners": encode_owners(report.path) if report.path in report.directories else [],
        "directories": directories,
        "caches": [cache._asdict() for cache in report.caches],
        "deleted": [file._asdict() for file in report.deleted],
        **{name: getattr(report, name) for name in ("unreadable", "unreadable_count", "other_systems", "unexplained")},
    }
