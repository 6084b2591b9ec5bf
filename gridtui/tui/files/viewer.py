"""The file viewer, and the actions on a file that it shares with the browser.

A large file is read in "parts" of `PART_SIZE` bytes, which are numbered from 0. A `FileContent` holds one part,
and its `more` says whether another one follows.

Styled text is a tuple of spans. A span is a text with its role, such as "dim", which the theme turns into a colour.
"""

from __future__ import annotations

import asyncio
import posixpath
from collections.abc import Callable, Sequence
from typing import ClassVar

from textual.binding import BindingType

from ...model import size
from ...ops.files import model
from ...ops.files.content import ENCODINGS, HEX, decode_lines, detect_encoding
from ...ops.files.model import FileContent
from ..actions import bindings
from ..kit.text import StyledText, plain
from ..page import DetailPage
from .downloads import ask_destination
from .editing import edit_file, undo_edit
from .pages import SudoSwitch, TextPage, format_location, format_name, start_request
from .versions import FileVersionsScreen


class FileActions:
    """The key actions on one file: edit, undo, follow, download, compare and reload.

    `path(action)` returns the file that an action applies to, or "" if there is none.
    """

    def __init__(
        self, page: DetailPage, node: str, sudo: SudoSwitch, path: Callable[[str], str], reload: Callable[[], None]
    ) -> None:
        self._page = page
        self._node = node
        self._sudo = sudo
        self._path = path
        self._reload = reload

    def applies(self, action: str) -> bool:
        needs_file = action in ("edit_file", "undo_edit", "follow_file", "download_file", "compare_file")
        return not needs_file or bool(self._path(action))

    def can_undo(self, path: str) -> bool:
        """Whether this dashboard has saved an edit of the file."""
        path = posixpath.normpath(path)
        edits = self._page.context.feed.fleet.files.edits
        return any(edit.before.node == self._node and edit.before.path == path for edit in edits)

    def _with_marked(self) -> list[str]:
        """Return this node and the marked ones, in inventory order. If none is in the inventory, return this node."""
        context = self._page.context
        wanted = {self._node, *context.marks.names}
        return [name for name in context.fleet.nodes if name in wanted] or [self._node]

    def _on_saved(self) -> None:
        if self._page.is_attached:
            self._reload()

    def _start_edit_or_undo(self, action: str, verb: str) -> None:
        """Read the file, and start an edit or an undo. `verb` names the action in an error message."""
        page = self._page
        context = self._page.context
        path = self._path(action)
        if not path:
            return

        async def run() -> None:
            content = await context.fleet.files.read(self._node, path, self._sudo.session)
            if not page.is_active:  # the user has left in the meantime
                return
            if action == "edit_file":
                await edit_file(context, content, self._sudo, self._on_saved)
            else:
                undo_edit(context, content, self._sudo, self._on_saved)

        start_request(page, self._sudo, verb, run)  # it runs in the background, and the page shows any error

    def action_edit_file(self) -> None:
        self._start_edit_or_undo("edit_file", verb="edit")

    def action_undo_edit(self) -> None:
        self._start_edit_or_undo("undo_edit", verb="undo")

    def action_follow_file(self) -> None:
        path = self._path("follow_file")
        if path:
            self._page.context.navigator.open_logs(self._with_marked(), file=path)

    def action_download_file(self) -> None:
        path = self._path("download_file")
        if path:
            ask_destination(self._page.context, self._node, self._with_marked(), path, self._sudo)

    def action_compare_file(self) -> None:
        """Compare the file with that on the marked nodes, or on all nodes if no other one is marked."""
        path = self._path("compare_file")
        if not path:
            return
        app = self._page.app

        def view(content: FileContent) -> None:
            app.push_screen(FileScreen(content, path, self._sudo))

        nodes = self._with_marked()
        if len(nodes) == 1:
            nodes = list(self._page.context.fleet.nodes)
        app.push_screen(FileVersionsScreen(nodes, path, self._sudo, view))

    def action_reload_file(self) -> None:
        self._reload()

    def action_sudo(self) -> None:
        self._sudo.toggle(self._page.context)
        self._reload()


class FileScreen(TextPage):
    """One file, or a part of it. `path` is the name that the user opened, which may be a symbolic link."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("file")]

    def __init__(self, content: FileContent, path: str, sudo: SudoSwitch) -> None:
        super().__init__()
        self._file = content
        self._path = path
        self._sudo = sudo
        self._encoding = detect_encoding(content.data)
        self._actions = FileActions(
            self, content.node, sudo, path=lambda _action: path, reload=lambda: self._load(self._file.part)
        )

    def controllers(self) -> Sequence[object]:
        return (*super().controllers(), self._actions)

    @property
    def breadcrumb(self) -> str:
        return format_name(posixpath.basename(self._path))

    @property
    def selected_nodes(self) -> Sequence[str]:
        return (self._file.node,)

    @property
    def _part_count(self) -> int:
        """The number of parts in the file."""
        file = self._file
        parts_so_far = file.part + 1
        if not file.more:
            return parts_so_far
        parts_by_size = (file.entry.size + model.PART_SIZE - 1) // model.PART_SIZE  # rounded up
        # Sizes in /proc are wrong, but at least one more part follows.
        return max(parts_by_size, parts_so_far + 1)

    def summary(self) -> list[StyledText]:
        """Return the line above the text: location, sudo, the part if there are several, size and encoding."""
        file = self._file
        chunks = [format_location(file.node, file.path, self.size.width), *self._sudo.chunks()]
        if self._part_count > 1:
            chunks.append(((f"part {file.part + 1} of {self._part_count:,}", "warning"),))
            file_size = file.entry.size
        else:
            file_size = len(file.data)  # exact, whereas sizes in /proc are wrong
        chunks.append(((size(file_size), "text"),))
        chunks.append(((self._encoding, "dim"),))
        return chunks

    def default_detail(self) -> list[StyledText]:
        """Return the line below the text: the position of the cursor, and the file's permissions."""
        line_number = min(self.view.cursor + 1, self.view.count)
        position = f"line {line_number:,} of {self.view.count:,}"
        if self._part_count > 1:
            position += " in this part"
        return [((position, "text"),), ((plain(self._file.entry.permissions), "dim"),)]

    def applies(self, action: str) -> bool:
        """Return whether an action makes sense now, so that its key is offered.

        A file of several parts is too large to edit.
        """
        if action in ("next_file_part", "previous_file_part"):
            return self._part_count > 1
        if action == "edit_file":
            return self._part_count == 1
        if action == "undo_edit":
            return self._actions.can_undo(self._file.path)
        return super().applies(action)

    def on_mount(self) -> None:
        self._decode(rewind=True)

    def _decode(self, rewind: bool) -> None:
        """Decode the loaded part in the background, and show it. `rewind` goes to the top."""

        async def run() -> None:
            file = self._file
            offset = file.part * model.PART_SIZE  # the first address of a hex dump
            lines = await asyncio.to_thread(decode_lines, file.data, self._encoding, offset)
            is_first_part = file.part == 0  # line numbers are unknown in later parts
            self.view.numbered = is_first_part and self._encoding != HEX
            placeholder = "empty file" if is_first_part else "past the end of the file"
            self.set_lines(lines, role="text", empty=placeholder, rewind=rewind)

        self.run_worker(run, group="decode", exclusive=True)  # type: ignore[arg-type]

    def _load(self, part: int) -> None:
        """Read a part of the file from the node in the background, and show it."""

        async def run() -> None:
            rewind = part != self._file.part
            self._file = await self.context.fleet.files.read(self._file.node, self._path, self._sudo.session, part)
            self._decode(rewind)

        start_request(self, self._sudo, verb="read", work=run)  # an error is shown as `cannot read: ...`

    def action_next_file_part(self) -> None:
        self._load((self._file.part + 1) % self._part_count)

    def action_previous_file_part(self) -> None:
        self._load((self._file.part - 1) % self._part_count)

    def action_encoding(self) -> None:
        self._encoding = ENCODINGS[(ENCODINGS.index(self._encoding) + 1) % len(ENCODINGS)]
        self._decode(rewind=False)
