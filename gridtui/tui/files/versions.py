"""Compare one file on many nodes, grouped by content.

A version's `digest` is the hash of its content. It is empty if the file could not be read on that node.

A group is the versions with the same content, or with the same reason for having none. Groups with content come first,
the largest first. So the first row of the table is the reference against which the others are compared.

Styled text is a tuple of spans. A span is a text with its role, such as "dim", which the theme turns into a colour.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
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
"""The label and style for each state in which a node has no content to compare."""
_BATCH_SECONDS = 0.1
_PREVIEW_BYTES = 16 << 10


class VersionRow(NamedTuple):
    """A row of the table: the nodes that have the same content, or the same reason for having none."""

    state: Span
    first: FileVersion
    """The version on the first of these nodes."""
    names: Sequence[str]
    folded: str
    """The names as a node set, such as `web[01-03]`."""
    detail: Span


def _describe_reference(groups: Sequence[Sequence[FileVersion]]) -> str:
    """Return the label of the first group.

    The label is `identical` if no other content exists, `most common` if the group is larger than all others with
    content, and `reference` after a tie.
    """
    sizes = [len(group) for group in groups if group[0].digest]
    if len(sizes) < 2:
        return "identical"
    return "most common" if sizes[0] > sizes[1] else "reference"


def _format_detail(group: Sequence[FileVersion]) -> Span:
    """Return the distinct permissions in a group, or its errors if the file could not be read.

    The role is a warning if files with the same content differ in their permissions.
    """
    # Errors lose their `user@host:port: `, so that the same error on several nodes is listed once.
    details = dict.fromkeys(
        version.entry.permissions if version.entry else text.strip_address(version.reason) for version in group
    )
    role = "warning" if len(details) > 1 and group[0].digest else "dim"
    return text.plain(", ".join(details)), role


_COLUMNS: Sequence[TableColumn[VersionRow]] = (
    TableColumn("CONTENT", lambda row: row.state),
    TableColumn("COUNT", lambda row: (str(len(row.names)), "text"), right=True),
    TableColumn("NODES", lambda row: (row.folded, "strong"), min_width=22, has_names=True),
    TableColumn("SIZE", lambda row: (text.amount(row.first.entry.size) if row.first.entry else "", "text"), right=True),
    TableColumn("DETAIL", lambda row: row.detail, min_width=22, optional=True),
    TableColumn("SHA-256", lambda row: (row.first.digest[:12], "faint"), optional=True),
)


class FileVersionsScreen(TablePage[VersionRow]):
    """A table with the versions of one file, above a preview. `view` opens a version in the viewer."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("file_versions")]
    DEFAULT_CSS = """
    FileVersionsScreen {
        #list { max-height: 45%; }
        #preview {
            height: 1fr;
            border-top: solid $primary 50%;
            border-title-color: $primary;
            border-title-style: bold;
        }
    }
    """

    def __init__(self, nodes: Sequence[str], path: str, sudo: SudoSwitch, view: Callable[[FileContent], None]) -> None:
        super().__init__(_COLUMNS, key=lambda row: (row.first.digest, row.first.state, row.first.reason))
        self._names = nodes
        self._path = path
        self._sudo = sudo
        self._view = view
        self._versions: dict[str, FileVersion] = {}
        self._is_update_scheduled = False
        self._preview = FileLines(id="preview")
        self._previewed: object = None
        """What the preview shows: the selected version, and the digest of the reference."""

    def compose(self) -> ComposeResult:
        for widget in super().compose():
            yield widget
            if widget is self.table:
                yield self._preview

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
        """Return the line above the table: the path, sudo, and a result such as `2 versions on 9 of 10 nodes`."""
        node_counts = [len(row.names) for row in self.rows if row.first.digest]
        versions = text.plural(len(node_counts), "version")
        all_nodes = text.plural(len(self._names), "node")
        result = f"{versions} on {sum(node_counts)} of {all_nodes}"
        is_identical_everywhere = node_counts == [len(self._names)]
        role = "ok" if is_identical_everywhere else "text"
        return [
            format_location(node="", path=self._path, width=self.size.width),
            *self._sudo.chunks(),
            ((result, role),),
        ]

    def default_detail(self) -> list[StyledText]:
        row = self.table.selected
        return [((text.plain(row.folded), "text"),), (row.detail,)] if row else []

    def search_text(self, row: VersionRow) -> str:
        return " ".join((super().search_text(row), *row.names))

    def applies(self, action: str) -> bool:
        """Return whether an action makes sense now, so that its key is offered."""
        row = self.table.selected
        has_content = row is not None and bool(row.first.digest)
        if action == "open_file":
            return has_content
        if action == "diff_file":
            return has_content and row is not self.rows[0]
        return True

    def on_mount(self) -> None:
        self.table.marked = lambda row: self.context.marks.all(row.names)
        self.action_reload_file()

    def action_reload_file(self) -> None:
        """Ask all nodes for their version of the file. The table fills as they answer."""

        async def run() -> None:
            self._versions = {name: FileVersion(name, state="waiting") for name in self._names}
            self._show_groups()
            live_fleet = self.context.feed.fleet  # `context.fleet` is a recording during a replay
            with self._sudo.expect_prompt(self.context):
                await live_fleet.files.compare(self._names, self._path, self._record_version, self._sudo.session)
            self._show_groups()

        self.run_worker(run, group="compare", exclusive=True)  # type: ignore[arg-type]

    def _record_version(self, version: FileVersion) -> None:
        """Record a node's version. The table is updated a moment later, once for all nodes that answer by then."""
        self._versions[version.node] = version
        if not self._is_update_scheduled:
            self._is_update_scheduled = True
            self.set_timer(_BATCH_SECONDS, self._show_groups)

    def _show_groups(self) -> None:
        """Rebuild the table from the versions that are known so far."""
        self._is_update_scheduled = False
        groups = group_versions(self._versions.values())
        rows: list[VersionRow] = []
        for index, group in enumerate(groups):
            first = group[0]
            if first.state in _STATES:
                state = _STATES[first.state]
            elif index == 0:
                state = (f"● {_describe_reference(groups)}", "ok")
            else:
                state = ("▲ differs", "warning")
            names = [version.node for version in group]
            rows.append(VersionRow(state, first, names, self.context.fleet.fold(names), _format_detail(group)))

        self.table.set_columns(_COLUMNS)  # resets their widths
        self.table.styles.height = len(rows) + 1  # with the column titles
        self.set_rows(rows, empty="no nodes")

    async def _read(self, row: VersionRow) -> FileContent:
        return await self.context.fleet.files.read(row.first.node, self._path, self._sudo.session)

    @on(Lines.Chosen)
    def action_open_file(self) -> None:
        """Read the selected version in the background, and open it. An error is shown as `cannot open: …`."""

        async def run(row: VersionRow) -> None:
            content = await self._read(row)
            if self.is_active:  # the user may have left in the meantime
                self._view(content)

        row = self.table.selected
        if row and self.applies("open_file"):
            start_request(self, self._sudo, verb="open", work=lambda: run(row))

    async def _diff(self, reference: VersionRow, row: VersionRow) -> list[str]:
        """Read two versions and return their diff. Raises FileError if one is too large or has changed."""
        old, new = await asyncio.gather(self._read(reference), self._read(row))
        if old.more or new.more:  # only the first `PART_SIZE` bytes were read
            raise FileError("large", f"larger than {size(PART_SIZE)}")
        if hash_content(old.data) != reference.first.digest or hash_content(new.data) != row.first.digest:
            key = self.context.key("reload_file")
            raise FileError("changed", f"the file has changed; press {key} to compare again")
        return await asyncio.to_thread(diff_contents, old.data, new.data)

    def _show_preview(self) -> None:
        """Show the first row's content, or another row's diff, below the table."""
        row = self.table.selected
        subject = None if row is None else (row.first, self.rows[0].first.digest)
        if subject == self._previewed:
            return
        self._previewed = subject

        as_diff = self.applies("diff_file")
        self._preview.border_title = "diff against the first row" if as_diff else "preview"
        load = partial(self._load_preview, row, as_diff)
        self.run_worker(load, group="preview", exclusive=True)  # type: ignore[arg-type]

    async def _load_preview(self, row: VersionRow | None, as_diff: bool) -> None:
        """Fill the preview with the start of a row's file, or with its diff against the first row.

        A row without content shows the reason instead.
        """
        preview = self._preview
        if row is None:
            preview.set_lines((), role="text", empty="")
            return
        if not row.first.digest:
            reason, _role = row.detail
            preview.set_lines((), role="text", empty=reason)
            return

        preview.set_lines((), role="text", empty="waiting for the node…")
        # If the cursor moves on during this pause, this worker is cancelled before it asks the node.
        await asyncio.sleep(_BATCH_SECONDS)
        try:
            if as_diff:
                diff = await self._diff(self.rows[0], row)
                preview.set_lines(diff, role="diff", empty="")
            else:
                content = await self._read(row)
                data = content.data[:_PREVIEW_BYTES]
                preview.set_lines(decode_lines(data, detect_encoding(data)), role="text", empty="empty file")
        except GridtuiError as error:
            preview.set_lines((), role="text", empty=f"no preview: {error}")

    def action_diff_file(self) -> None:
        """Compare the selected version with the first row in the background, and open the diff or show the error."""

        async def run(row: VersionRow) -> None:
            reference = self.rows[0]
            diff = await self._diff(reference, row)
            screen = FileDiffScreen(self._path, common=reference.folded, other=row.folded, diff=diff)
            if self.is_active:  # the user may have left in the meantime
                self.app.push_screen(screen)

        row = self.table.selected
        if row and self.applies("diff_file"):
            start_request(self, self._sudo, verb="show the diff", work=lambda: run(row))

    def action_mark(self) -> None:
        self.context.marks.toggle_all([name for name in self.selected_nodes if name in self.context.fleet.nodes])
        self.table.refresh()

    def action_sudo(self) -> None:
        self._sudo.toggle(self.context)
        self.action_reload_file()
