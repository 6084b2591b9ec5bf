"""What fills one file system, to descend as in ncdu. Rows appear while the node still counts."""

from __future__ import annotations

import posixpath
from collections.abc import Iterator, Sequence
from typing import ClassVar, NamedTuple

from textual.binding import BindingType

from ...errors import Cause, GridtuiError
from ...ops.outcome import Status
from ...ops.space import Directory, MeasureSpace, SpaceReport, find_fullest
from ..actions import bindings
from ..files.pages import format_location, format_name
from ..kit import text
from ..kit.table import TableColumn
from ..kit.text import StyledText
from ..page import TablePage

VIEWS = ("directories", "owners", "caches")
BAR = 10


class SpaceRow(NamedTuple):
    bytes: int | None
    name: str
    share: float | None = None
    files: int = 0
    owner: str = ""
    note: str = ""
    directory: str = ""
    """The path that the row opens."""
    role: str = "text"


COLUMNS: Sequence[TableColumn[SpaceRow]] = (
    TableColumn("SIZE", lambda row: ("?" if row.bytes is None else text.amount(row.bytes), "text"), right=True),
    TableColumn(
        "SHARE", lambda row: ("" if row.share is None else text.bar(row.share, BAR)[0], "flow0"), optional=True
    ),
    TableColumn("FILES", lambda row: (f"{row.files:,}" * (row.files > 1), "dim"), right=True),
    TableColumn("OWNER", lambda row: (row.owner, "accent"), min_width=8),
    TableColumn("NAME", lambda row: (row.name, row.role), min_width=30),
    TableColumn("NOTE", lambda row: (row.note, "dim"), min_width=12, optional=True),
)


class SpaceScreen(TablePage[SpaceRow]):
    BINDINGS: ClassVar[list[BindingType]] = [*bindings("space")]
    breadcrumb = "space"

    def __init__(self, node: str, path: str = "", by_files: bool = False) -> None:
        """Without a `path`, it shows the fullest file system."""
        super().__init__(COLUMNS, lambda row: row.directory or row.name)
        self.node = node
        self._path = path
        self._by_files = by_files
        self._reports: list[SpaceReport] = []
        """The scans, the latest last. A directory that was too small to be described gets its own."""
        self._view = VIEWS[0]
        self._sudo = False

    @property
    def selected_nodes(self) -> Sequence[str]:
        return [self.node]

    def on_mount(self) -> None:
        self._path = self._path or find_fullest(self.context.feed.status(self.node).sample)
        self._scan()

    def on_screen_suspend(self) -> None:
        if self not in self.app.screen_stack:
            self.workers.cancel_group(self, "scan")

    def _find_report(self) -> SpaceReport | None:
        return next(
            (report for report in self._reports[::-1] if self._path in (report.path, *report.directories)), None
        )

    def _scan(self) -> None:
        asked = self._path
        report = SpaceReport(self.node, asked)
        self._reports.append(report)

        def on_change(_: SpaceReport) -> None:
            self._path = report.path if self._path == asked else self._path  # the node resolves links
            self._by_files |= report.lacks_inodes and not report.is_running and len(self._reports) == 1
            self._fill()

        async def scan() -> None:
            try:
                fleet = self.context.fleet
                if self.node not in fleet.nodes:
                    raise GridtuiError("no longer in the inventory")
                operation = MeasureSpace(asked, sudo=self._sudo, on_change=on_change)
                operation.reports[self.node] = report  # the screen shows it before the node answers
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
        self._fill(0)

    def _fill(self, cursor: int | None = None) -> None:
        report = self._find_report()
        if report and self.query("#summary"):
            directory = report.directories.get(self._path)
            rows = list(self._build_rows(report, directory)) if directory else []
            empty = "no known cache" if self._view == "caches" else "empty"
            self.set_rows(
                rows, "counting …" if report.is_running else text.strip_address(report.error) or empty, cursor
            )

    def _build_rows(self, report: SpaceReport, directory: Directory) -> Iterator[SpaceRow]:
        def share(used: int, files: int = 0) -> float:
            return 100 * (
                files / max(1, directory.files) if files and self._by_files else used / max(1, directory.bytes)
            )

        def is_below(path: str, top: str) -> bool:
            return f"{path}/".startswith(f"{top.rstrip('/')}/")

        caches = [cache for cache in report.caches if is_below(cache.path, self._path)]
        if self._view == "owners":
            for user, used, files in report.list_owners(directory, self._by_files):
                yield SpaceRow(used, user, share(used, files), files)
            return
        if self._view == "caches":
            for cache in caches:
                note = f"{cache.name}: {cache.command}"
                yield SpaceRow(
                    cache.bytes, format_name(cache.path), share(cache.bytes), note=note, directory=cache.path
                )
            return
        for entry in sorted(directory.list_entries(), key=lambda entry: -entry.files * self._by_files):
            path = posixpath.join(self._path, entry.name)
            inside = [cache for cache in caches if is_below(cache.path, path)]
            note = f"{text.amount(sum(cache.bytes for cache in inside))} of caches" * bool(inside)
            note = next((f"{cache.name}: {cache.command}" for cache in inside if cache.path == path), note)
            is_file = entry.kind == "file"
            yield SpaceRow(
                entry.bytes,
                format_name(entry.name) + "/" * (not is_file),
                share(entry.bytes, entry.files),
                entry.files,
                report.name_user(entry.uid),
                "unreadable" if entry.kind == "unreadable" else note,
                "" if is_file else path,
                "text" if is_file else "strong",
            )
        rest = directory.rest
        if rest[1]:
            yield SpaceRow(rest[0], "smaller entries", share(*rest), rest[1], role="dim")
        if self._path == report.path:
            yield from (
                SpaceRow(
                    used,
                    what.partition(":")[0].partition(" (")[0],
                    note=what.removeprefix("not seen: "),
                    role="warning",
                )
                for used, what in report.explain_difference()
            )

    def summary(self) -> list[StyledText]:
        chunks = [format_location(self.node, self._path, self.size.width)]
        report = self._find_report()
        if report:
            directory = report.directories.get(self._path)
            spans = (
                (f"{text.amount(directory.bytes)} in {directory.files:,} files" if directory else "", "text"),
                ({"running": "counting …", "ok": ""}.get(report.status, "incomplete"), "warning"),
                ("sudo" * self._sudo, "warning"),
                (f"by {self._view.removesuffix('s')}" * (self._view != VIEWS[0]), "accent"),
                (report.describe_system() * bool(report.mount), "dim"),
            )
            chunks += [((text.plain(content), role),) for content, role in spans if content]
        return chunks

    def default_detail(self) -> list[StyledText]:
        report = self._find_report()
        if report is None:
            return []
        row = self.table.selected
        inner = report.directories.get(row.directory) if row else None
        owners = (
            ", ".join(f"{user} {text.amount(used)}" for user, used, _ in report.list_owners(inner)[:5]) if inner else ""
        )
        is_denied = report.root_sees_more and not self._sudo
        spans = (
            (report.error * bool(self.rows), "critical"),
            (row.note if row else "", "text"),
            (owners, "dim"),
            (f"{self.context.key('sudo')} reads as root" * is_denied, "warning"),
        )
        return [((text.plain(content), role),) for content, role in spans if content]

    def applies(self, action: str) -> bool:
        if action == "open_directory":
            row = self.table.selected
            return bool(row and row.directory)
        return action != "parent_directory" or self._has_parent

    @property
    def _has_parent(self) -> bool:
        report = self._find_report()
        return self._path.startswith("/") and self._path not in ("/", report and report.mount)

    def _go_to(self, path: str) -> None:
        before, self._path, self._view = self._path, path, VIEWS[0]
        self.close_subview()
        if self._find_report() is None:
            self._scan()
            return
        self._fill(0)
        self.table.move_cursor(next((at for at, row in enumerate(self.table.rows) if row.directory == before), 0))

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
        self._view = VIEWS[(VIEWS.index(self._view) + 1) % len(VIEWS)]
        self._fill(0)

    def action_sort_space(self) -> None:
        self._by_files = not self._by_files
        self._fill(0)

    def action_sudo(self) -> None:
        self._sudo = not self._sudo
        self.action_refresh_list()

    def action_refresh_list(self) -> None:
        self.workers.cancel_group(self, "scan")
        self._reports.clear()
        self._scan()

    def action_show_node(self) -> None:
        if self.node in self.context.fleet.nodes:
            self.context.navigator.open_node(self.node)
