"""One file on many nodes, grouped by content."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import ClassVar, NamedTuple

from textual import on
from textual.app import ComposeResult
from textual.binding import BindingType

from ...errors import GridtuiError
from ...model import size
from ...ops.files.content import decode_lines, detect_encoding, diff_contents
from ...ops.files.model import PART_SIZE, FileContent, FileError, FileVersion, group_versions, hash_content
from ..actions import bindings
from ..kit import text
from ..kit.lines import Lines
from ..kit.table import TableColumn
from ..kit.text import Span, StyledText
from ..page import TablePage
from .pages import FileDiffScreen, FileLines, SudoSwitch, format_location, start_request

_STATES = {
    "missing": ("✖ missing", "critical"),
    "unreadable": ("? unreadable", "warning"),
    "unreachable": ("✖ unreachable", "dim"),
    "waiting": ("○ waiting", "dim"),
}
_BATCH_SECONDS = 0.1
_PREVIEW_BYTES = 16 << 10


class VersionRow(NamedTuple):
    state: Span
    first: FileVersion
    names: Sequence[str]
    folded: str
    detail: Span


_COLUMNS: Sequence[TableColumn[VersionRow]] = (
    TableColumn("CONTENT", lambda row: row.state),
    TableColumn("COUNT", lambda row: (str(len(row.names)), "text"), right=True),
    TableColumn("NODES", lambda row: (row.folded, "strong"), min_width=22),
    TableColumn("SIZE", lambda row: (text.amount(row.first.entry.size) if row.first.entry else "", "text"), right=True),
    TableColumn("DETAIL", lambda row: row.detail, min_width=22, optional=True),
    TableColumn("SHA-256", lambda row: (row.first.digest[:12], "faint"), optional=True),
)


class FileVersionsScreen(TablePage[VersionRow]):
    """`view` opens the viewer."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("file_versions")]
    DEFAULT_CSS = """
    FileVersionsScreen {
        #list { max-height: 45%; }
        #preview { height: 1fr; border-top: solid $primary 50%; border-title-color: $primary; border-title-style: bold; }
    }
    """

    def __init__(self, nodes: Sequence[str], path: str, sudo: SudoSwitch, view: Callable[[FileContent], None]) -> None:
        super().__init__(_COLUMNS, lambda row: (row.first.digest, row.first.state, row.first.reason))
        self._names = nodes
        self._path = path
        self._sudo = sudo
        self._view = view
        self._versions: dict[str, FileVersion] = {}
        self._stale = False
        self._preview = FileLines(id="preview")
        self._previewed: object = None

    def compose(self) -> ComposeResult:
        for widget in super().compose():
            yield from (widget, self._preview) if widget is self.table else (widget,)

    def show(self) -> None:
        super().show()
        self._show_preview()

    @property
    def breadcrumb(self) -> str:
        return "compare"

    @property
    def selected_nodes(self) -> Sequence[str]:
        row = self.table.selected
        return row.names if row else ()

    def summary(self) -> list[StyledText]:
        counts = [len(row.names) for row in self.rows if row.first.digest]
        result = f"{text.plural(len(counts), 'version')} on {sum(counts)} of {text.plural(len(self._names), 'node')}"
        role = "ok" if counts == [len(self._names)] else "text"
        return [format_location("", self._path, self.size.width), *self._sudo.chunks(), ((result, role),)]

    def default_detail(self) -> list[StyledText]:
        row = self.table.selected
        return [((text.plain(row.folded), "text"),), (row.detail,)] if row else []

    def search_text(self, row: VersionRow) -> str:
        return " ".join((super().search_text(row), *row.names))

    def applies(self, action: str) -> bool:
        row = self.table.selected
        if action in ("open_file", "diff_file"):
            return row is not None and bool(row.first.digest) and (action == "open_file" or row is not self.rows[0])
        return True

    def on_mount(self) -> None:
        self.table.marked = lambda row: self.context.marks.all(row.names)
        self.action_reload_file()

    def action_reload_file(self) -> None:
        async def run() -> None:
            self._versions = {name: FileVersion(name, state="waiting") for name in self._names}
            self._show_groups()
            await self.context.feed.fleet.files.compare(self._names, self._path, self._add, self._sudo.session)
            self._show_groups()

        self.run_worker(run, group="compare", exclusive=True)  # type: ignore[arg-type]

    def _add(self, version: FileVersion) -> None:
        self._versions[version.node] = version
        if not self._stale:
            self._stale = True
            self.set_timer(_BATCH_SECONDS, self._show_groups)

    def _show_groups(self) -> None:
        self._stale = False
        groups = group_versions(self._versions.values())
        counts = [len(group) for group in groups if group[0].digest]
        common = "identical" if len(counts) < 2 else "most common" if counts[0] > counts[1] else "reference"
        rows: list[VersionRow] = []
        for group in groups:
            names = [version.node for version in group]
            state = _STATES.get(group[0].state) or (("▲ differs", "warning") if rows else (f"● {common}", "ok"))
            details = dict.fromkeys(
                version.entry.permissions if version.entry else text.strip_address(version.reason) for version in group
            )
            role = "warning" if len(details) > 1 and group[0].digest else "dim"
            detail = text.plain(", ".join(details)), role
            rows.append(VersionRow(state, group[0], names, self.context.fleet.fold(names), detail))
        self.table.set_columns(_COLUMNS)
        self.table.styles.height = len(rows) + 1
        self.set_rows(rows, "no nodes")

    async def _read(self, row: VersionRow) -> FileContent:
        return await self.context.fleet.files.read(row.first.node, self._path, self._sudo.session)

    @on(Lines.Chosen)
    def action_open_file(self) -> None:
        async def run(row: VersionRow) -> None:
            content = await self._read(row)
            if self.is_active:
                self._view(content)

        row = self.table.selected
        if row and self.applies("open_file"):
            start_request(self, self._sudo, "open", lambda: run(row))

    async def _diff(self, row: VersionRow) -> tuple[str, str, list[str]]:
        """The nodes of both sides, and the diff against the first row."""
        rows = self.rows[0], row
        common, other = contents = await asyncio.gather(*map(self._read, rows))
        if common.more or other.more:
            raise FileError("large", f"larger than {size(PART_SIZE)}")
        if [hash_content(content.data) for content in contents] != [row.first.digest for row in rows]:
            raise FileError(
                "changed", f"the file has changed; press {self.context.key('reload_file')} to compare again"
            )
        return rows[0].folded, row.folded, await asyncio.to_thread(diff_contents, common.data, other.data)

    def _show_preview(self) -> None:
        """Show the first row's content, or another row's diff, below the table."""

        async def run() -> None:
            if row is None or not row.first.digest:
                preview.set_lines((), "text", row.detail[0] if row else "")
                return
            preview.set_lines((), "text", "waiting for the node…")
            await asyncio.sleep(_BATCH_SECONDS)  # the cursor may be passing through
            try:
                if differs:
                    preview.set_lines((await self._diff(row))[2], "diff", "")
                else:
                    data = (await self._read(row)).data[:_PREVIEW_BYTES]
                    preview.set_lines(decode_lines(data, detect_encoding(data)), "text", "empty file")
            except GridtuiError as error:
                preview.set_lines((), "text", f"no preview: {error}")

        row = self.table.selected
        preview = self._preview
        differs = self.applies("diff_file")
        shown = row and (row.first, self.rows[0].first.digest)
        if shown != self._previewed:
            self._previewed = shown
            preview.border_title = "diff against the first row" if differs else "preview"
            self.run_worker(run, group="preview", exclusive=True)  # type: ignore[arg-type]

    def action_diff_file(self) -> None:
        async def run(row: VersionRow) -> None:
            screen = FileDiffScreen(self._path, *await self._diff(row))
            if self.is_active:
                self.app.push_screen(screen)

        row = self.table.selected
        if row and self.applies("diff_file"):
            start_request(self, self._sudo, "show the diff", lambda: run(row))

    def action_mark(self) -> None:
        self.context.marks.toggle_all([name for name in self.selected_nodes if name in self.context.fleet.nodes])
        self.table.refresh()

    def action_sudo(self) -> None:
        self._sudo.toggle(self.context)
        self.action_reload_file()
