"""`gridtui du`: what fills a disk."""

from __future__ import annotations

import posixpath
import time
from collections.abc import Iterator, Sequence
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any

import click

from ...errors import UsageError
from ...model import clean, size
from .. import exits, output, passwords
from ..base import CliContext, as_json, run, selection_options, subcommand
from ..fixes import format_command
from ..targets import choose_nodes

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...ops.space import SpaceReport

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
def command(
    context: CliContext, where: str, exclude: str, sudo: bool, path: str | None, as_json: bool, **values: Any
) -> int:
    """Show the space below PATH by directory and by owner. The default is each node's fullest file system.

    It stays on one file system and runs at idle priority. It explains the difference from df, and names known caches with the command that
    clears each. It deletes nothing.

    Exit status: 0 ok, 1 failed on a node, 2 usage error, 3 nothing selected, 4 node unreachable, 130 interrupted.
    """
    from ...exec.misplaced import names_nodes

    passwords.require_sudo(sudo, values["ask_become_pass"], values["become_password_fd"])
    fleet = context.prompting_fleet()
    if path is not None and not path.strip():
        raise UsageError("the path is empty")
    if path and not where and "/" not in (nodes := path.partition(":")[0]) and names_nodes(nodes, fleet.inventory):
        fix = format_command(context, "du", "-w", nodes, *filter(None, path.partition(":")[2:]))
        raise UsageError(f"`{clean(path)}` would be a path and select no nodes", hint=f"fix: {fix}")
    passwords.offer_prompt(fleet, values["ask_become_pass"], values["become_password_fd"])
    reports: list[SpaceReport] = []
    try:
        run(_measure(fleet, where, exclude, path, sudo, reports))
        is_stopped = False
    except KeyboardInterrupt:
        is_stopped = True
    output.progress("")
    if as_json:
        output.document({"schema": 1, "time": time.time(), "nodes": [*map(_encode, reports)]}, ascii_only=True)
    elif sections := ["\n".join(_format_report(report)) for report in reports if report.directories]:
        output.data("\n\n".join(sections))
    output.flush()
    for report in reports:
        if report.error:
            output.warning(f"{report.node}: {report.error}")
    if denied := [
        report.node
        for report in reports
        if not (sudo or report.is_root) and (report.unreadable or "ion denied" in report.error)
    ]:
        fix = format_command(context, "du", "--sudo", "-w", fleet.fold(denied), *filter(None, [path]))
        output.note(clean(f"to see everything: {fix}"))
    if is_stopped:
        return exits.INTERRUPTED
    return exits.choose_status({report.status for report in reports})


async def _measure(
    fleet: FleetCore, where: str, exclude: str, path: str | None, sudo: bool, reports: list[SpaceReport]
) -> None:
    import asyncio

    from ...ops.space import SpaceReport, find_fullest, measure_space

    def show(report: SpaceReport) -> None:
        largest = ", ".join(f"{entry.name} {size(entry.bytes)}" for entry in report.top.list_entries()[:4])
        running = sum(other.status == "running" for other in reports)
        text = f"{report.node}:{report.path}: {size(report.top.bytes)} so far: {largest}"
        output.progress(clean(f"{running} nodes at work; " * (running > 1) + text))

    nodes = [fleet.nodes[name] for name in await choose_nodes(fleet, where, exclude)]
    exams = {} if path else await fleet.selector.examine(names=[node.name for node in nodes])
    for node in nodes:
        exam = exams.get(node.name)
        reports.append(report := SpaceReport(node.name, path or find_fullest(exam.sample if exam else None)))
        if exam and not exam.reach.up:
            report.status, report.error = "unreachable", exam.reach.error
    async with fleet.access.run_scripts(nodes if sudo else ()) as runner, asyncio.TaskGroup() as group:
        for node, report in zip(nodes, reports, strict=True):
            if not report.error:
                group.create_task(measure_space(report, node, runner, root=sudo, on_change=partial(show, report)))


def _format_row(used: int | None, text: str) -> str:
    return f"  {'?' if used is None else size(used):>8}  {clean(text)}"


def _format_tree(report: SpaceReport, path: str, depth: int = 0) -> Iterator[str]:
    weigh = attrgetter("files" if report.lacks_inodes else "bytes")
    directory, least = report.directories[path], SHARE * weigh(report.top)
    largest = sorted(directory.list_entries(), key=weigh, reverse=True)[:MAX_ROWS]
    entries = [entry for entry in largest if weigh(entry) >= least or not depth]
    for entry in entries:
        name, below = entry.name, posixpath.join(path, entry.name)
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
    top, state = report.top, "" if report.status == "ok" else ", incomplete"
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
