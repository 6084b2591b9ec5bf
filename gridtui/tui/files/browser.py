"""The file browser, which lists the directories of one node.

Network mounts are not examined. Their entries have no attributes, and their number of `links` is 0.

Styled text is a tuple of spans. A span is a text with its role, such as "dim", which the theme turns into a colour.
`PARENT` is the row `..`. The path of the listing is "" until a directory has been listed.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import posixpath
import stat
import time
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, NamedTuple

from textual import on
from textual.binding import BindingType

from ...errors import GridtuiError
from ...ops.files.model import DirectoryListing, FileContent, FileEntry
from ..actions import bindings
from ..kit import text
from ..kit.completion import Completion
from ..kit.forms import FormField, FormScreen, FormValues
from ..kit.lines import Lines
from ..kit.table import TableColumn
from ..kit.text import Span, StyledText
from ..page import TablePage
from .pages import SudoSwitch, explain_error, format_location, format_name, start_request
from .viewer import FileActions, FileScreen

PARENT = FileEntry("..", stat.S_IFDIR)
_SPECIAL = {stat.S_IFIFO: "pipe", stat.S_IFSOCK: "socket", stat.S_IFCHR: "device", stat.S_IFBLK: "device"}
_EXECUTABLE_BITS = 0o111


class _Order(NamedTuple):
    """A way to sort a directory. The summary line shows the label."""

    label: str
    key: Callable[[FileEntry], Any]


def _name_key(entry: FileEntry) -> str:
    """Sort directories before files, and each by name."""
    prefix = "d" if entry.is_directory else "f"
    return prefix + entry.name.casefold()


_ORDERS = (
    _Order("", _name_key),
    _Order("newest first", lambda entry: -entry.modified),
    _Order("largest first", lambda entry: 1 if entry.is_directory else -entry.size),  # directories last
)


def _name_cell(entry: FileEntry) -> Span:
    """Return an entry's name, coloured by its type: directory, link, special file, executable or other file."""
    name = format_name(entry.name)
    if entry.is_directory:
        return f"{name}/", "primary"
    if stat.S_ISLNK(entry.mode):
        return name, "accent"
    if not stat.S_ISREG(entry.mode):
        return name, "warning"
    if entry.mode & _EXECUTABLE_BITS:
        return name, "ok"
    return name, "text"


def _target_cell(entry: FileEntry) -> Span:
    """Where a symbolic link points. Empty for other entries."""
    target = f"→ {format_name(entry.target)}" if entry.target else ""
    return target, "dim"


def _size_cell(entry: FileEntry) -> Span:
    """The size of a regular file, or the kind of another entry. Empty for an ordinary directory."""
    if stat.S_ISREG(entry.mode):
        return text.amount(entry.size), "text"
    if stat.S_ISLNK(entry.mode):
        return "link", "dim"
    file_type = stat.S_IFMT(entry.mode)
    if file_type in _SPECIAL:
        return _SPECIAL[file_type], "dim"
    is_network_mount = not entry.links and entry is not PARENT
    return ("mount" if is_network_mount else ""), "dim"


def _format_time(entry: FileEntry) -> str:
    try:
        return time.strftime("%Y-%m-%d %H:%M", time.localtime(entry.modified))
    except OverflowError, OSError, ValueError:
        return text.UNKNOWN


def _attribute_column(title: str, value: Callable[[FileEntry], str]) -> TableColumn[FileEntry]:
    """A column that stays empty for entries without attributes: network mounts and `..`."""

    def format_cell(entry: FileEntry) -> Span:
        has_attributes = bool(entry.links)  # an examined entry has at least one hard link
        content = value(entry) if has_attributes else ""
        return content, "dim"

    return TableColumn(title, format_cell, optional=True)


_COLUMNS = (
    TableColumn("NAME".ljust(24), _name_cell, min_width=24),
    TableColumn("SIZE", _size_cell, right=True),
    _attribute_column("MODIFIED", _format_time),
    _attribute_column("MODE", lambda entry: stat.filemode(entry.mode)),
    _attribute_column("OWNER", lambda entry: f"{entry.owner}:{entry.group}"),
    TableColumn("", _target_cell, optional=True),
)


class FilesScreen(TablePage[FileEntry]):
    """A table with the entries of one directory on a node."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("files")]

    def __init__(self, node: str, path: str) -> None:
        super().__init__(_COLUMNS, key=lambda entry: entry.name)
        self._node = node
        self._sudo = SudoSwitch()
        self._order_index = 0
        self._listing = DirectoryListing("")
        self._wanted = path or "~"
        """The path that a reload opens: the last one that failed, otherwise the listed one."""
        self._last_edit: object = None
        """The newest saved edit of any file when this screen was last shown."""
        self._opened_at = math.inf
        """When a path was last opened; infinite before the first."""
        self._actions = FileActions(
            self, node, self._sudo, path=self._selected_path, reload=lambda: self._open(self._wanted)
        )

    def controllers(self) -> Sequence[object]:
        return (self._actions,)

    @property
    def breadcrumb(self) -> str:
        return "files"

    @property
    def selected_nodes(self) -> Sequence[str]:
        return (self._node,)

    def action_shell(self) -> None:
        self.context.shells.open([self._node], self._listing.path)

    def summary(self) -> list[StyledText]:
        """Return the line above the table: the location, sudo, the number of entries, a warning and the sort order."""
        listing = self._listing
        location = format_location(self._node, listing.path or self._wanted, self.size.width)
        chunks = [location, *self._sudo.chunks()]
        notes = (
            (self._describe_count(), "text"),
            (listing.warning, "warning"),
            (_ORDERS[self._order_index].label, "dim"),
        )
        chunks += [((note, role),) for note, role in notes if note]
        return chunks

    def _describe_count(self) -> str:
        """For example `12 entries`, or `3 of 12 entries` with a filter. Empty until a directory is listed."""
        count = len(self._listing.entries)
        if not count:
            return "empty" if self._listing.path else ""
        noun = "entry" if count == 1 else "entries"
        total = f"{count:,} {noun}"
        return f"{len(self.table.rows):,} of {total}" if self.filter else total

    def default_detail(self) -> list[StyledText]:
        """The selected entry's name, with the exact size of a file or the target of a link."""
        entry = self.table.selected
        if entry is None or entry is PARENT:
            return []
        if not stat.S_ISREG(entry.mode):
            return [(_name_cell(entry),), (_target_cell(entry),)]

        exact_size = f"{entry.size:,} bytes"
        if entry.links > 1:
            exact_size += f", {entry.links} hard links"
        return [(_name_cell(entry),), ((exact_size, "dim"),)]

    def search_text(self, row: FileEntry) -> str:
        return "" if row is PARENT else row.name

    def _set_filter(self, words: str) -> None:
        """Filter the entries. With new words, the cursor goes to the first match."""
        changed = words != self.filter
        super()._set_filter(words)
        if changed and words:
            self.table.move_cursor(0)

    def copy_choices(self) -> Sequence[tuple[str, str]]:
        # Ask as for a download, because that action accepts both files and directories.
        path = self._selected_path("download_file") or self._listing.path
        return [("path", format_name(path))]

    def _selected_path(self, action: str) -> str:
        """Return the path of the selected entry, or "" if the action does not apply to it.

        No action applies to `..`, pipes, sockets or devices. A directory can only be downloaded.
        """
        entry = self.table.selected
        if entry is None or entry is PARENT or stat.S_IFMT(entry.mode) in _SPECIAL:
            return ""
        if entry.is_directory and action != "download_file":
            return ""
        return posixpath.join(self._listing.path, entry.name)

    def applies(self, action: str) -> bool:
        """Return whether an action makes sense now, so that its key is offered."""
        if action in ("open_file", "sort_files", "filter_lines"):
            return bool(self.rows)
        if action == "parent_directory":
            return self._listing.path != "/"
        entry = self.table.selected
        if action == "undo_edit" and entry is not None:
            edited_name = entry.target or entry.name  # editing a symbolic link changes its target
            return self._actions.can_undo(posixpath.join(self._listing.path, edited_name))
        return self._actions.applies(action)

    def on_mount(self) -> None:
        self._open(self._wanted)

    def on_screen_resume(self) -> None:
        """List the directory again if a file was edited while another screen was shown."""
        edits = self.context.feed.fleet.files.edits
        newest_edit = edits[-1] if edits else None
        was_edited = newest_edit is not self._last_edit
        self._last_edit = newest_edit
        if was_edited and self._listing.path:
            self._open(self._listing.path)

    def update_view(self, changed: bool) -> None:
        """List the directory again when a shell on the node has ended, in which the user may have changed it."""
        if self._listing.path and self.context.shells.find_last_end(self._node) > self._opened_at:
            self._open(self._listing.path)
        super().update_view(changed)

    def _open(self, path: str, select: str = "") -> None:
        """Start to open a path: list a directory with the cursor on the name `select`, or view a file."""
        self._wanted = path
        self._opened_at = self.context.clock()
        name = format_name(posixpath.basename(path) or path)
        start_request(self, self._sudo, f"open {name}", lambda: self._fetch_and_show(path, select))

    async def _fetch_and_show(self, path: str, select: str) -> None:
        """Read a path from the node. List it with the cursor on `select` if it is a directory, or else open the viewer.

        Raises GridtuiError, which the caller shows.
        """
        files = self.context.fleet.files
        sudo = self._sudo
        try:
            opened = await files.open(self._node, path, sudo.session)
        except GridtuiError as error:
            if not self._listing.path:  # the table is still empty, so the error can fill it
                self.set_rows((), explain_error(self.context, error, sudo))
            raise
        if isinstance(opened, DirectoryListing):
            await self._show_listing(opened, select)
            return

        # `opened.path` is absolute, with symbolic links resolved. Prefer the user's own path if that is absolute too.
        file_path = path if path.startswith("/") else opened.path
        if self.is_active:
            self.app.push_screen(FileScreen(opened, file_path, sudo))

        # List the file's directory behind the viewer, for when the user comes back.
        directory, file_name = posixpath.split(file_path)
        self._wanted = directory
        if directory != self._listing.path:
            with contextlib.suppress(GridtuiError):
                parent = await files.open(self._node, directory, sudo.session)
                if not isinstance(parent, FileContent):
                    await self._show_listing(parent, file_name)

    async def _show_listing(self, listing: DirectoryListing, select: str = "") -> None:
        """Sort and show a directory. If it is a new one, put the cursor on `select` or on its first entry."""
        rows = await asyncio.to_thread(lambda: sorted(listing.entries, key=_ORDERS[self._order_index].key))
        first_entry = 0
        if listing.path != "/":
            rows.insert(0, PARENT)
            first_entry = 1

        cursor = None  # stays where it is
        if listing.path != self._listing.path:
            self.filter = ""
            # As in a web browser, going to a new place empties the history of the key "forward".
            self.context.navigator.forward.clear()
            self.table.set_columns(_COLUMNS)  # resets their widths
            self.table.scroll_to(y=0, animate=False)
            cursor = next((index for index, entry in enumerate(rows) if entry.name == select), first_entry)
        self._listing = listing
        self._wanted = listing.path
        self.set_rows(rows, "empty directory", cursor)
        self.table.pin_cursor()  # the position counts as the user's choice, so the next key acts on this entry
        self.show_breadcrumbs()

    @on(Lines.Moved)
    def _forget_failure(self) -> None:
        """Make a reload open the listed directory again, instead of a path that has failed."""
        self._wanted = self._listing.path or self._wanted

    @on(Lines.Chosen)
    def action_open_file(self) -> None:
        entry = self.table.selected
        if entry is PARENT:
            self.action_parent_directory()
        elif entry is not None:
            self._open(posixpath.join(self._listing.path, entry.name))

    def action_parent_directory(self) -> None:
        current = self._listing.path or self._wanted.rstrip("/")
        parent, name = posixpath.split(current)
        self._open(parent, select=name)

    def command_files(self, path: str) -> None:
        """Open the path of `:files PATH`. A relative path starts at the listed directory."""
        self._open(path if path.startswith("~") else posixpath.join(self._listing.path, path))

    def action_open_path(self) -> None:
        """Ask for a path, and open it."""

        def complete(typed: str) -> list[Completion]:
            entries = [entry for entry in self._listing.entries if typed and entry.name.startswith(typed)]
            return [Completion(entry.name, entry.name) for entry in entries if entry.name.isprintable()]

        def on_answer(values: FormValues | None) -> None:
            if values:
                self.command_files(values["path"])

        field = FormField("path", hint="/etc/hosts, ~, or a relative path", complete=complete)
        self.app.push_screen(FormScreen(f"Go to a path on {self._node}", [field]), on_answer)

    def action_sort_files(self) -> None:
        """Switch to the next sort order."""

        async def run() -> None:
            await self._show_listing(self._listing)
            self.table.move_cursor(0)

        if self.rows:
            self._order_index = (self._order_index + 1) % len(_ORDERS)
            # Sorting does not contact the node. Like any request, it runs in the background and cancels the last one.
            start_request(self, self._sudo, verb="sort", work=run)
