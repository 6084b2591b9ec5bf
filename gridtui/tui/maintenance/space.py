"""The screen that shows what fills one file system, directory by directory as in ncdu.

A scan measures a directory tree on the node and fills a report. Rows appear while the node still counts. Caches are
known directories that can be emptied, each with the command that does it. A role is the name of a text style.
"""

from __future__ import annotations

import math
import posixpath
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import ClassVar, NamedTuple

from textual.binding import BindingType

from ...errors import Cause, GridtuiError
from ...ops.outcome import Status
from ...ops.space import Cache, Directory, MeasureSpace, SpaceReport, find_fullest
from ..actions import bindings
from ..files.pages import format_location, format_name
from ..kit import text
from ..kit.table import TableColumn
from ..kit.text import Span, StyledText
from ..page import TablePage

VIEWS = ("directories", "owners", "caches")
BAR_WIDTH = 10
MAX_DETAIL_OWNERS = 5
MIN_SHOWN_AGE = 10.0
"""Seconds from which the page says how old its figures are."""
QUICK_SCAN = 5.0
"""A scan that took at most so many seconds is repeated unasked when a shell on the node ends."""


class SpaceRow(NamedTuple):
    """A row of the table: a file, a directory, an owner, a cache, or space that no file explains."""

    bytes: int | None
    name: str
    share: float | None = None
    """The row's percentage of the current directory."""
    files: int = 0
    owner: str = ""
    note: str = ""
    directory: str = ""
    """The path that the row opens."""
    role: str = "text"


def _format_share(row: SpaceRow) -> Span:
    """Return the row's share as a bar, in the theme's darkest colour for amounts."""
    if row.share is None:
        return "", "flow0"
    filled_part, _empty_part = text.bar(row.share, BAR_WIDTH)
    return filled_part, "flow0"


def _is_below(path: str, top: str) -> bool:
    """Return whether `path` is the directory `top` or lies within it."""
    prefix = top.rstrip("/") + "/"
    return f"{path}/".startswith(prefix)


def _describe_unreadable(path: str, kind: str, unreadable: Sequence[str]) -> str:
    """Return a warning if the size of an entry lacks directories that could not be read, or else ""."""
    if kind == "unreadable":
        return "unreadable"
    if any(_is_below(directory, path) for directory in unreadable):
        return "partly unreadable"
    return ""


def _describe_caches(path: str, caches: Sequence[Cache]) -> str:
    """Return how to empty `path` if it is a cache, or else the size of the caches within it, or ""."""
    inside = [cache for cache in caches if _is_below(cache.path, path)]
    if not inside:
        return ""
    for cache in inside:
        if cache.path == path:
            return f"{cache.name}: {cache.command}"
    size = sum(cache.bytes for cache in inside)
    return f"{text.amount(size)} of caches"


def _build_difference_rows(report: SpaceReport) -> Iterator[SpaceRow]:
    """Yield a row for each part of the used space that is not among the files, such as deleted but open files."""
    for used, description in report.explain_difference():
        # The name is the start of the description, up to a colon or a parenthesis. For example,
        # `deleted, but open in nginx (process 812 of root): /var/log/x` gives `deleted, but open in nginx`.
        name, _, _ = description.partition(":")
        name, _, _ = name.partition(" (")
        yield SpaceRow(used, name, note=description.removeprefix("not seen: "), role="warning")


COLUMNS: Sequence[TableColumn[SpaceRow]] = (
    TableColumn("SIZE", lambda row: ("?" if row.bytes is None else text.amount(row.bytes), "text"), right=True),
    TableColumn("SHARE", _format_share, optional=True),
    TableColumn("FILES", lambda row: (f"{row.files:,}" if row.files > 1 else "", "dim"), right=True),
    TableColumn("OWNER", lambda row: (row.owner, "accent"), min_width=8),
    TableColumn("NAME", lambda row: (row.name, row.role), min_width=30),
    TableColumn("NOTE", lambda row: (row.note, "dim"), min_width=12, optional=True),
)


class SpaceScreen(TablePage[SpaceRow]):
    """The table of what one directory holds, by subdirectory, by owner or by cache."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("space")]
    breadcrumb = "space"

    def __init__(self, node: str, path: str = "", by_files: bool = False) -> None:
        """Start at `path`, or else at the fullest file system. `by_files` sorts by the number of files, not by size."""
        super().__init__(COLUMNS, key=lambda row: row.directory or row.name)
        self.node = node
        self._path = path
        self._by_files = by_files
        self._reports: list[SpaceReport] = []
        """The scans, the latest last. A scan leaves out small directories, so opening one starts another scan."""
        self._view = VIEWS[0]
        self._sudo = False
        self._scanned_at = 0.0
        """When the oldest of the scans began."""
        self._scan_seconds = math.inf
        """How long that scan took; infinite while it runs."""

    @property
    def selected_nodes(self) -> Sequence[str]:
        return [self.node]

    def on_mount(self) -> None:
        self._path = self._path or find_fullest(self.context.feed.status(self.node).sample)
        self._scan()

    def on_screen_suspend(self) -> None:
        if self not in self.app.screen_stack:
            self.workers.cancel_group(self, "scan")

    def update_view(self, changed: bool) -> None:
        """Measure again if that is quick and a shell on the node has ended, in which the user may have cleaned up."""
        if self.context.shells.find_last_end(self.node) > self._scanned_at and self._scan_seconds <= QUICK_SCAN:
            self.action_refresh_list()
        self.show()

    def _find_report(self) -> SpaceReport | None:
        """Return the latest scan that covers the current directory, if there is one."""
        for report in reversed(self._reports):
            if self._path == report.path or self._path in report.directories:
                return report
        return None

    def _scan(self) -> None:
        """Start to measure the current directory in the background."""
        requested_path = self._path
        report = SpaceReport(self.node, requested_path)
        if not self._reports:
            self._scanned_at = self.context.clock()
            self._scan_seconds = math.inf
        self._reports.append(report)

        before_first_reply = ExitStack()

        def on_change(_: SpaceReport) -> None:
            """Show what the node has reported so far."""
            before_first_reply.close()
            if self._path == requested_path:  # the user is still in this directory
                self._path = report.path  # the node has resolved the symbolic links in it
            has_first_scan_ended = not report.is_running and len(self._reports) == 1
            if has_first_scan_ended:
                self._scan_seconds = self.context.clock() - self._scanned_at
            if has_first_scan_ended and report.lacks_inodes:  # the number of files is the problem, not their size
                self._by_files = True
            self._fill()

        async def scan() -> None:
            """Fill `report`. If that fails or is cancelled, mark the report as failed."""
            try:
                fleet = self.context.fleet
                if self.node not in fleet.nodes:
                    raise GridtuiError("no longer in the inventory")
                operation = MeasureSpace(requested_path, sudo=self._sudo, on_change=on_change)
                operation.reports[self.node] = report  # the screen shows it before the node answers
                with before_first_reply:
                    before_first_reply.enter_context(self.context.expect_sudo_prompt(needs_sudo=self._sudo))
                    await fleet.operations.run(operation, [self.node])
            except GridtuiError as error:
                report.status = Status.FAILED
                report.fail(error.cause, str(error))
                self._fill()
            finally:
                if report.is_running:
                    report.status = Status.FAILED
                    report.fail(Cause.STOPPED, "stopped before its end")

        self.run_worker(scan, group="scan")  # type: ignore[arg-type]
        self._fill(cursor=0)

    def _fill(self, cursor: int | None = None) -> None:
        """Fill the table for the current directory and view. `cursor` is the row to select, if that should change."""
        report = self._find_report()
        if not report or not self.query("#summary"):  # a page that is being removed has no summary
            return
        directory = report.directories.get(self._path)
        rows = list(self._build_rows(report, directory)) if directory else []

        if report.is_running:
            empty_message = "counting …"
        else:
            nothing_found = "no known cache" if self._view == "caches" else "empty"
            empty_message = text.strip_address(report.error) or nothing_found
        self.set_rows(rows, empty_message, cursor)

    def _build_rows(self, report: SpaceReport, directory: Directory) -> Iterator[SpaceRow]:
        """Yield the rows of the current view."""
        caches = [cache for cache in report.caches if _is_below(cache.path, self._path)]
        if self._view == "owners":
            for user, used, files in report.list_owners(directory, self._by_files):
                yield SpaceRow(used, user, self._compute_share(directory, used, files), files)
        elif self._view == "caches":
            for cache in caches:
                share = self._compute_share(directory, cache.bytes)
                note = f"{cache.name}: {cache.command}"
                yield SpaceRow(cache.bytes, format_name(cache.path), share, note=note, directory=cache.path)
        else:
            yield from self._build_entry_rows(report, directory, caches)
            if self._path == report.path:  # only the top directory of a scan is compared with the file system
                yield from _build_difference_rows(report)

    def _build_entry_rows(
        self, report: SpaceReport, directory: Directory, caches: Sequence[Cache]
    ) -> Iterator[SpaceRow]:
        """Yield a row for each large file or subdirectory, and one for all smaller ones together."""
        entries = list(directory.list_entries())
        if self._by_files:
            entries.sort(key=lambda entry: -entry.files)

        for entry in entries:
            path = posixpath.join(self._path, entry.name)
            name = format_name(entry.name)
            is_file = entry.kind == "file"
            notes = (_describe_unreadable(path, entry.kind, report.unreadable), _describe_caches(path, caches))
            yield SpaceRow(
                entry.bytes,
                name if is_file else f"{name}/",
                share=self._compute_share(directory, entry.bytes, entry.files),
                files=entry.files,
                owner=report.name_user(entry.uid),
                note="; ".join(filter(None, notes)),
                directory="" if is_file else path,
                role="text" if is_file else "strong",
            )

        rest_bytes, rest_files = directory.rest
        if rest_files:
            share = self._compute_share(directory, rest_bytes, rest_files)
            yield SpaceRow(rest_bytes, "smaller entries", share, rest_files, role="dim")

    def _compute_share(self, directory: Directory, used: int, files: int = 0) -> float:
        """Return a row's percentage of the directory's bytes, or of its files if the table is sorted by files."""
        if files and self._by_files:
            return 100 * (files / max(1, directory.files))
        return 100 * (used / max(1, directory.bytes))

    def summary(self) -> list[StyledText]:
        """Return the top line: the directory, its size, the state of the scan, and the file system."""
        chunks = [format_location(self.node, self._path, self.size.width)]
        report = self._find_report()
        if not report:
            return chunks

        age = self.context.clock() - self._scanned_at
        if age >= MIN_SHOWN_AGE and not report.is_running:
            refresh_key = self.context.key("refresh_list")
            chunks.append(((f"{text.age(age)} old: ", "dim"), (refresh_key, "key"), (" refresh", "dim")))

        spans = []
        directory = report.directories.get(self._path)
        if directory:
            spans.append((f"{text.amount(directory.bytes)} in {directory.files:,} files", "text"))
        if report.status == "running":
            spans.append(("counting …", "warning"))
        elif report.status != "ok":
            spans.append(("incomplete", "warning"))
        if self._sudo:
            spans.append(("sudo", "warning"))
        if self._view != "directories":
            singular = self._view.removesuffix("s")
            spans.append((f"by {singular}", "accent"))
        if report.mount:  # the file system is known
            spans.append((report.describe_system(), "dim"))
        return chunks + [((text.plain(content), role),) for content, role in spans if content]

    def default_detail(self) -> list[StyledText]:
        """Return the line below the table: the scan's error, the row's note and owners, and what is left out."""
        report = self._find_report()
        if report is None:
            return []

        spans = []
        if self.rows:  # an empty table shows the error itself
            spans.append((report.error, "critical"))
        row = self.table.selected
        if row:
            spans.append((row.note, "text"))
            subdirectory = report.directories.get(row.directory)
            if subdirectory:
                owners = report.list_owners(subdirectory)[:MAX_DETAIL_OWNERS]
                spans.append((", ".join(f"{user} {text.amount(used)}" for user, used, _ in owners), "dim"))
        chunks: list[StyledText] = [((text.plain(content), role),) for content, role in spans if content]
        if report.root_sees_more and not self._sudo:
            chunks.append(((self.context.key("sudo"), "key"), (" reads as root", "warning")))
        if report.repeated_links:
            links = text.plural(report.repeated_links, "hard link")
            chunks.append(((f"{links} left out: each file counts once", "dim"),))
        return chunks

    def applies(self, action: str) -> bool:
        """Return whether an action would do anything now, so that its key is offered."""
        if action == "open_directory":
            row = self.table.selected
            return bool(row and row.directory)
        if action == "parent_directory":
            return self._has_parent
        return True

    @property
    def _has_parent(self) -> bool:
        """Whether there is a directory above the current one on the same file system."""
        report = self._find_report()
        if report and self._path == report.mount:
            return False
        return self._path.startswith("/") and self._path != "/"

    def _go_to(self, path: str) -> None:
        """Show another directory, and scan it if needed. After going up, the cursor is on the one that was left."""
        previous_path = self._path
        self._path = path
        self._view = VIEWS[0]
        self.close_subview()  # clears the filter
        if self._find_report() is None:
            self._scan()
            return
        self._fill(cursor=0)
        paths = [row.directory for row in self.table.rows]
        self.table.move_cursor(paths.index(previous_path) if previous_path in paths else 0)

    def on_lines_chosen(self) -> None:
        self.action_open_directory()

    def action_open_directory(self) -> None:
        row = self.table.selected
        if row and row.directory:
            self._go_to(row.directory)

    def action_parent_directory(self) -> None:
        if self._has_parent:
            self._go_to(posixpath.dirname(self._path))

    def action_switch_view(self) -> None:
        next_index = (VIEWS.index(self._view) + 1) % len(VIEWS)
        self._view = VIEWS[next_index]
        self._fill(cursor=0)

    def action_sort_space(self) -> None:
        self._by_files = not self._by_files
        self._fill(cursor=0)

    def action_sudo(self) -> None:
        self._sudo = not self._sudo
        self.action_refresh_list()

    def action_refresh_list(self) -> None:
        self.workers.cancel_group(self, "scan")
        self._reports.clear()
        self._scan()

    @property
    def _selected_directory(self) -> str:
        """The directory under the cursor. On any other row, the current directory."""
        row = self.table.selected
        return row.directory if row and row.directory else self._path

    def action_files(self) -> None:
        self.context.navigator.open_files(self.node, self._selected_directory)

    def action_shell(self) -> None:
        self.context.shells.open([self.node], self._path)

    def action_show_node(self) -> None:
        if self.node in self.context.fleet.nodes:
            self.context.navigator.open_node(self.node)
