"""The directories of one node."""

from __future__ import annotations

import asyncio
import contextlib
import posixpath
import stat
import time
from collections.abc import Callable, Sequence
from typing import Any, ClassVar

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
_ORDERS: Sequence[tuple[str, Callable[[FileEntry], Any]]] = (
    ("", lambda entry: ("d" if entry.is_directory else "f") + entry.name.casefold()),
    ("newest first", lambda entry: -entry.modified),
    ("largest first", lambda entry: 1 if entry.is_directory else -entry.size),
)


def _name_cell(entry: FileEntry) -> Span:
    name = format_name(entry.name)
    if entry.is_directory:
        return f"{name}/", "primary"
    if stat.S_ISLNK(entry.mode):
        return name, "accent"
    return name, "warning" if not stat.S_ISREG(entry.mode) else "ok" if entry.mode & 0o111 else "text"


def _target_cell(entry: FileEntry) -> Span:
    return f"→ {format_name(entry.target)}" if entry.target else "", "dim"


def _size_cell(entry: FileEntry) -> Span:
    if stat.S_ISREG(entry.mode):
        return text.amount(entry.size), "text"
    if stat.S_ISLNK(entry.mode):
        return "link", "dim"
    return _SPECIAL.get(stat.S_IFMT(entry.mode), "" if entry.links or entry is PARENT else "mount"), "dim"


def _format_time(entry: FileEntry) -> str:
    try:
        return time.strftime("%Y-%m-%d %H:%M", time.localtime(entry.modified))
    except (OverflowError, OSError, ValueError):
        return text.UNKNOWN


def _attribute_column(title: str, value: Callable[[FileEntry], str]) -> TableColumn[FileEntry]:
    return TableColumn(title, lambda entry: (value(entry) if entry.links else "", "dim"), optional=True)


_COLUMNS = (
    TableColumn("NAME".ljust(24), _name_cell, min_width=24),
    TableColumn("SIZE", _size_cell, right=True),
    _attribute_column("MODIFIED", _format_time),
    _attribute_column("MODE", lambda entry: stat.filemode(entry.mode)),
    _attribute_column("OWNER", lambda entry: f"{entry.owner}:{entry.group}"),
    TableColumn("", _target_cell, optional=True),
)


class FilesScreen(TablePage[FileEntry]):
    BINDINGS: ClassVar[list[BindingType]] = [*bindings("files")]

    def __init__(self, node: str, path: str) -> None:
        super().__init__(_COLUMNS, lambda entry: entry.name)
        self._node = node
        self._sudo = SudoSwitch()
        self._order = 0
        self._listing = DirectoryListing("")
        self._wanted = path or "~"
        """The path that a reload opens: the last one that failed, otherwise the listed one."""
        self._last_edit: object = None
        self._actions = FileActions(self, node, self._sudo, self._selected_path, lambda: self._open(self._wanted))

    def controllers(self) -> Sequence[object]:
        return (self._actions,)

    @property
    def breadcrumb(self) -> str:
        return "files"

    @property
    def selected_nodes(self) -> Sequence[str]:
        return (self._node,)

    def summary(self) -> list[StyledText]:
        listing = self._listing
        count = len(self._listing.entries)
        matches = f"{len(self.table.rows):,} of " if self.filter else ""
        notes = [
            (
                f"{matches}{count:,} {'entry' if count == 1 else 'entries'}" if count else listing.path and "empty",
                "text",
            ),
            (listing.warning, "warning"),
            (_ORDERS[self._order][0], "dim"),
        ]
        location = format_location(self._node, listing.path or self._wanted, self.size.width)
        return [location, *self._sudo.chunks(), *((note,) for note in notes if note[0])]

    def default_detail(self) -> list[StyledText]:
        entry = self.table.selected
        if entry is None or entry is PARENT:
            return []
        exact = f"{entry.size:,} bytes" + f", {entry.links} hard links" * (entry.links > 1)
        return [(_name_cell(entry),), ((exact, "dim") if stat.S_ISREG(entry.mode) else _target_cell(entry),)]

    def search_text(self, row: FileEntry) -> str:
        return "" if row is PARENT else row.name

    def _set_filter(self, words: str) -> None:
        changed = words != self.filter
        super()._set_filter(words)
        if changed and words:
            self.table.move_cursor(0)

    def copy_choices(self) -> Sequence[tuple[str, str]]:
        return [("path", format_name(self._selected_path("download_file") or self._listing.path))]

    def _selected_path(self, action: str) -> str:
        entry = self.table.selected
        if entry is None or entry is PARENT or stat.S_IFMT(entry.mode) in _SPECIAL:
            return ""
        return (
            "" if entry.is_directory and action != "download_file" else posixpath.join(self._listing.path, entry.name)
        )

    def applies(self, action: str) -> bool:
        if action in ("open_file", "sort_files", "filter_lines"):
            return bool(self.rows)
        if action == "undo_edit" and (entry := self.table.selected):
            return self._actions.can_undo(posixpath.join(self._listing.path, entry.target or entry.name))
        return self._listing.path != "/" if action == "parent_directory" else self._actions.applies(action)

    def on_mount(self) -> None:
        self._open(self._wanted)

    def on_screen_resume(self) -> None:
        edits = self.context.feed.fleet.files.edits
        before = self._last_edit
        self._last_edit = edits[-1] if edits else None
        if before is not self._last_edit and self._listing.path:
            self._open(self._listing.path)

    def _open(self, path: str, select: str = "") -> None:
        async def run() -> None:
            files = self.context.fleet.files
            sudo = self._sudo
            try:
                opened = await files.open(self._node, path, sudo.session)
            except GridtuiError as error:
                if not self._listing.path:
                    self.set_rows((), explain_error(self.context, error, sudo))
                raise
            if isinstance(opened, DirectoryListing):
                await self._show_listing(opened, select)
                return
            name = path if path.startswith("/") else opened.path
            if self.is_active:
                self.app.push_screen(FileScreen(opened, name, sudo))
            directory, selected = posixpath.split(name)
            self._wanted = directory
            if directory != self._listing.path:
                with contextlib.suppress(GridtuiError):
                    parent = await files.open(self._node, directory, sudo.session)
                    if not isinstance(parent, FileContent):
                        await self._show_listing(parent, selected)

        self._wanted = path
        start_request(self, self._sudo, f"open {format_name(posixpath.basename(path) or path)}", run)

    async def _show_listing(self, listing: DirectoryListing, select: str = "") -> None:
        rows = await asyncio.to_thread(lambda: sorted(listing.entries, key=_ORDERS[self._order][1]))
        first = int(listing.path != "/")
        rows = [PARENT] * first + rows
        cursor = None
        if listing.path != self._listing.path:
            self.filter = ""
            self.context.navigator.forward.clear()
            self.table.set_columns(_COLUMNS)
            self.table.scroll_to(y=0, animate=False)
            cursor = next((at for at, entry in enumerate(rows) if entry.name == select), first)
        self._listing = listing
        self._wanted = listing.path
        self.set_rows(rows, "empty directory", cursor)
        self.table.pin_cursor()
        self.show_breadcrumbs()

    @on(Lines.Moved)
    def _forget_failure(self) -> None:
        self._wanted = self._listing.path or self._wanted

    @on(Lines.Chosen)
    def action_open_file(self) -> None:
        entry = self.table.selected
        if entry is PARENT:
            self.action_parent_directory()
        elif entry is not None:
            self._open(posixpath.join(self._listing.path, entry.name))

    def action_parent_directory(self) -> None:
        self._open(*posixpath.split(self._listing.path or self._wanted.rstrip("/")))

    def command_files(self, path: str) -> None:
        self._open(path if path.startswith("~") else posixpath.join(self._listing.path, path))

    def action_open_path(self) -> None:
        def complete(typed: str) -> list[Completion]:
            entries = [entry for entry in self._listing.entries if typed and entry.name.startswith(typed)]
            return [Completion(entry.name, entry.name) for entry in entries if entry.name.isprintable()]

        def answered(values: FormValues | None) -> None:
            if values:
                self.command_files(values["path"])

        field = FormField("path", hint="/etc/hosts, ~, or a relative path", complete=complete)
        self.app.push_screen(FormScreen(f"Go to a path on {self._node}", [field]), answered)

    def action_sort_files(self) -> None:
        async def run() -> None:
            await self._show_listing(self._listing)
            self.table.move_cursor(0)

        if self.rows:
            self._order = (self._order + 1) % len(_ORDERS)
            start_request(self, self._sudo, "sort", run)
