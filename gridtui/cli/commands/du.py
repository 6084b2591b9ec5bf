"""`gridtui du`: what fills a disk.

A `SpaceReport` is the result of one node. Its `top` is the directory that was measured. Its `directories` has the
details of that and of directories below it, by path. An entry is one file or subdirectory, with its total size. On a
file system that is short of inodes (`lacks_inodes`), the number of files matters more than their bytes.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

import click

from ...errors import UsageError
from ...model import clean, size
from .. import output, passwords
from ..base import CliContext, as_json, selection_options, subcommand
from ..fixes import format_command
from ..operations import open_fleet, print_document, run_operation

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...ops.space import Directory, Entry, MeasureSpace, SpaceReport

MAX_ROWS = 10
"""The most rows for the entries of one directory, for the owners, and for the caches."""
SHARE = 0.05
"""The least share of the total that an entry in a subdirectory needs in order to be listed."""
_CHAIN_SHARE = 0.99
"""An entry that has more than this share of its directory counts as its only content."""
_MAX_DEPTH = 20
_NAME_END = 150
"""Of a very long name, this many characters are shown from the start and from the end."""
_SUFFIXES = {"file": "", "directory": "/", "unreadable": "/  (unreadable)"}
"""What follows the name of each kind of entry."""


@subcommand("du")
@selection_options
@click.option("--sudo", is_flag=True, help="Read as root, which sees all directories and deleted files.")
@passwords.sudo_options
@as_json
@click.argument("path", required=False, type=click.UNPROCESSED)
def command(context: CliContext, sudo: bool, path: str | None, as_json: bool, **options: Any) -> int:
    """Show the space below PATH by directory and by owner. The default is each node's fullest file system.

    It stays on one file system and runs at idle priority. It explains the difference from df, and names known caches
    with the command that clears each. It deletes nothing.

    Exit status: 0 ok, 1 failed on a node, 2 usage error, 3 nothing selected, 4 node unreachable, 130 interrupted.
    """
    from ...ops.space import MeasureSpace

    # An option for the sudo password is a usage error without `--sudo`.
    passwords.require_sudo(sudo, options["ask_become_pass"], options["become_password_fd"])

    def on_change(report: SpaceReport) -> None:
        _show_progress(report, operation)

    operation: MeasureSpace = MeasureSpace(path, sudo=sudo, on_change=on_change)
    fleet = open_fleet(context, options)
    if path and not options["where"]:
        _reject_node_in_path(context, fleet, path)
    ending = run_operation(fleet, operation, options)

    reports = list(operation.reports.values())
    if as_json:
        print_document([_encode_report(report) for report in reports], ascii_only=True)
    else:
        sections = ["\n".join(_format_report(report)) for report in reports if report.directories]
        if sections:
            output.data("\n\n".join(sections))
    output.flush()  # so that the warnings on stderr come after the data

    for report in reports:
        if report.error:
            output.warning(f"{report.node}: {report.error}")
    denied = [report.node for report in reports if report.root_sees_more]
    if denied and not sudo:
        paths = [path] if path else []
        fix = format_command(context, "du", "--sudo", "-w", fleet.fold(denied), *paths)
        output.note(clean(f"to see everything: {fix}"))
    return ending.choose_status()


def _reject_node_in_path(context: CliContext, fleet: FleetCore, path: str) -> None:
    """Raise UsageError for `du web1` and `du web1:/home`, which would look for such a path on every node."""
    from ...exec.misplaced import names_nodes

    nodes, _, directory = path.partition(":")
    if "/" not in nodes and names_nodes(nodes, fleet.inventory):
        paths = [directory] if directory else []
        fix = format_command(context, "du", "-w", nodes, *paths)
        raise UsageError(f"`{clean(path)}` would be a path and select no nodes", hint=f"fix: {fix}")


def _show_progress(report: SpaceReport, operation: MeasureSpace) -> None:
    """Show on the progress line how much one node has counted so far, and its four largest entries."""
    largest = ", ".join(f"{entry.name} {size(entry.bytes)}" for entry in report.top.list_entries()[:4])
    text = f"{report.node}:{report.path}: {size(report.top.bytes)} so far: {largest}"
    running = sum(other.is_running for other in operation.reports.values())
    if running > 1:
        text = f"{running} nodes at work; {text}"
    output.progress(clean(text))


def _format_report(report: SpaceReport) -> Iterator[str]:
    """Yield the lines about one node: the total, the tree, the owners, the caches, and what only df counts."""
    top = report.top
    title = f"{report.node}:{report.path}: {size(top.bytes)} in {top.files:,} files"
    if report.status != "ok":
        title += ", incomplete"
    yield output.styled(clean(title), "bold")
    yield f"  {report.describe_system()}"
    yield from _format_tree(report, report.path)

    owners = []
    for user, used, files in report.list_owners(top, by_files=report.lacks_inodes)[:MAX_ROWS]:
        text = f"{user}  ({files:,} files)" if report.lacks_inodes else user
        owners.append((used, text))
    caches = [(cache.bytes, f"{cache.name} in {cache.path}: {cache.command}") for cache in report.caches[:MAX_ROWS]]

    yield from _format_section("by owner", owners)
    yield from _format_section("caches, for their owners to clear", caches)
    yield from _format_section("not counted above", report.explain_difference())


def _format_section(title: str, rows: Sequence[tuple[int | None, str]]) -> Iterator[str]:
    """Yield a title and its rows, which are bytes and a text. A section without rows is left out."""
    if rows:
        yield f"{title}:"
    for used, text in rows:
        yield _format_row(used, text)


def _format_row(used: int | None, text: str) -> str:
    """Return a line that starts with a size. `used` is in bytes, or None if unknown."""
    amount = "?" if used is None else size(used)
    return f"  {amount:>8}  {clean(text)}"


def _format_tree(report: SpaceReport, path: str, depth: int = 0) -> Iterator[str]:
    """Yield a line for each large entry of the directory `path`, followed by the lines for the large entries inside it.

    The top directory (`depth` 0) also lists small entries, up to `MAX_ROWS`, and sums the rest up in a last line.
    """
    is_top = depth == 0
    directory = report.directories[path]
    min_weight = SHARE * _weigh(report, report.top)
    entries = sorted(directory.list_entries(), key=lambda entry: _weigh(report, entry), reverse=True)[:MAX_ROWS]
    if not is_top:
        entries = [entry for entry in entries if _weigh(report, entry) >= min_weight]

    for entry in entries:
        innermost, name = _follow_chain(report, path, entry)
        yield _format_entry(report, innermost, name, depth)
        inner_path = posixpath.join(path, name)
        is_large = _weigh(report, innermost) >= min_weight
        if is_large and inner_path in report.directories and depth < _MAX_DEPTH:
            yield from _format_tree(report, inner_path, depth + 1)

    if is_top:
        yield from _format_rest(directory, entries)


def _weigh(report: SpaceReport, item: Entry | Directory) -> int:
    """Return an item's bytes. If the file system is short of inodes, return its number of files instead."""
    return item.files if report.lacks_inodes else item.bytes


def _follow_chain(report: SpaceReport, parent: str, entry: Entry) -> tuple[Entry, str]:
    """Descend from an entry through directories with nothing else in them, so that the chain takes only one line.

    Return the innermost entry and its path relative to `parent`, such as `var/lib/docker`.
    """
    name = entry.name
    while True:
        directory = report.directories.get(posixpath.join(parent, name))
        if not directory or not directory.entries:
            return entry, name
        largest = max(directory.entries, key=lambda inner: _weigh(report, inner))
        has_other_content = _weigh(report, largest) <= _CHAIN_SHARE * _weigh(report, entry)
        if has_other_content:
            return entry, name
        entry = largest
        name = f"{name}/{largest.name}"


def _format_entry(report: SpaceReport, entry: Entry, name: str, depth: int) -> str:
    """Return one line of the tree: the size, the owner and the indented name."""
    if len(name) >= 2 * _NAME_END:
        name = f"{name[:_NAME_END]}…{name[-_NAME_END:]}"
    suffix = _SUFFIXES[entry.kind]
    if report.lacks_inodes and entry.files > 1:
        suffix += f"  ({entry.files:,} files)"
    owner = report.name_user(entry.uid)
    indent = "  " * depth
    return _format_row(entry.bytes, f"{owner:<10}  {indent}{name}{suffix}")


def _format_rest(directory: Directory, listed: Sequence[Entry]) -> Iterator[str]:
    """Yield one line for everything in a directory that is not `listed`, if there is anything."""
    files = directory.files - 1 - sum(entry.files for entry in listed)  # the directory counts itself as one file
    if files > 0:
        used = directory.bytes - sum(entry.bytes for entry in listed)
        no_owner = " " * 10
        noun = "file" if files == 1 else "files"
        yield _format_row(used, f"{no_owner}  {files:,} other {noun}")


def _encode_report(report: SpaceReport) -> dict[str, object]:
    """Return the JSON of one node."""
    directories = [_encode_directory(report, path) for path in sorted(report.directories)]
    filesystem = {
        "mount": report.mount,
        "type": report.type,
        "used": report.used,
        "available": report.available,
        "reserved": report.reserved,
        "inodes_percent": report.inodes_percent,
    }
    return {
        "node": report.node,
        "status": report.status,
        "error": report.error,
        "path": report.path,
        "filesystem": filesystem if report.mount else None,
        "bytes": report.top.bytes if directories else None,
        "files": report.top.files if directories else None,
        "owners": _encode_owners(report, report.path) if report.path in report.directories else [],
        "directories": directories,
        "caches": [cache._asdict() for cache in report.caches],
        "deleted": [file._asdict() for file in report.deleted],
        "unreadable": report.unreadable,
        "unreadable_count": report.unreadable_count,
        "other_systems": report.other_systems,
        "unexplained": report.unexplained,
    }


def _encode_directory(report: SpaceReport, path: str) -> dict[str, object]:
    directory = report.directories[path]
    return {
        "path": path,
        "bytes": directory.bytes,
        "files": directory.files,
        "owners": _encode_owners(report, path),
        "entries": [entry._asdict() | {"user": report.name_user(entry.uid)} for entry in directory.list_entries()],
    }


def _encode_owners(report: SpaceReport, path: str) -> list[dict[str, object]]:
    owners = report.list_owners(report.directories[path])
    return [{"user": user, "bytes": used, "files": files} for user, used, files in owners]
