"""Edit a file in the user's editor, review the diff and write it back.

The editor works on a "draft": a local copy that is kept until the edit is saved or discarded. A draft's `base` is the
hash of the content from which it started. Releasing a draft keeps it on disk, so that the edit can be resumed.

An undo has the same review and the same write, but takes the new content from an earlier edit instead of the editor.

Styled text is a tuple of spans. A span is a text with its role, such as "dim", which the theme turns into a colour.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import ClassVar

from textual.binding import BindingType

from ...errors import GridtuiError, UsageError
from ...ops.files.access import SavedEdit
from ...ops.files.content import diff_contents
from ...ops.files.drafts import Draft, open_draft
from ...ops.files.model import FileContent, FileError, short_hash
from ..actions import bindings
from ..context import DashboardContext
from ..editor import editor_may_detach, open_editor
from ..kit.dialogs import confirm
from ..kit.text import StyledText, plain
from .pages import SudoSwitch, TextPage, count_changes, explain_error, format_location, format_name

DETACHED_WITHIN = 2.0
"""An editor that returns within these seconds may have opened a window, which still needs the draft."""


async def run_editor(context: DashboardContext, draft: Draft) -> bytes:
    """Open a draft in the user's editor, and return the edited content."""
    await open_editor(context.shells, draft.path)
    return await asyncio.to_thread(draft.read)


async def edit_file(
    context: DashboardContext, content: FileContent, sudo: SudoSwitch, on_saved: Callable[[], None]
) -> None:
    """Let the user edit a file, and open the review if the content has changed. `content` is the file on the node.

    If an earlier edit has left a draft that differs from the file, skip the editor and review that draft. `on_saved` is
    called when the review has written the file.
    """
    content.require_editable()
    draft = await asyncio.to_thread(open_draft, content)
    screen = None
    started = time.monotonic()
    try:
        data = await asyncio.to_thread(draft.read)
        has_unsaved_edit = data != content.data
        if has_unsaved_edit:
            context.app.notify("restored your unsaved edit")
        else:
            draft.base = short_hash(data)  # the edit starts from the current content
            data = await run_editor(context, draft)

        needs_review = data != content.data
        if needs_review:
            screen = FileReviewScreen(content, data, draft, sudo, on_saved)
            context.app.push_screen(screen)
        elif editor_may_detach() and time.monotonic() - started < DETACHED_WITHIN:
            # Keep the draft: the editor may still have it open in a window.
            key = context.key("edit_file")
            context.app.notify(f"no changes; if the editor is still open, save there and press {key}")
        else:
            await asyncio.to_thread(draft.discard)
            context.app.notify("no changes")
    finally:
        if screen is None:  # otherwise the review releases it
            draft.release()


def undo_edit(context: DashboardContext, content: FileContent, sudo: SudoSwitch, on_saved: Callable[[], None]) -> None:
    """Open a review that would restore what a file had before its latest edit. `content` is the file as it is now.

    Edits whose earlier content equals the current one are skipped. Raises UsageError if no edit is left.
    """
    for edit in reversed(context.fleet.files.edits):
        is_same_file = edit.before.node == content.node and edit.before.path == content.path
        if is_same_file and edit.before.data != content.data:
            content.require_editable()
            context.app.push_screen(FileReviewScreen(content, edit.before.data, edit, sudo, on_saved))
            return
    raise UsageError("this dashboard has no earlier version of the file")


class FileReviewScreen(TextPage):
    """A diff that shows exactly what saving would change on the node.

    `content` is the file as it is now, and `data` is its new content. `source` is where that comes from: a draft, or
    the earlier edit that is being undone.
    """

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("file_review")]

    def __init__(
        self,
        content: FileContent,
        data: bytes,
        source: Draft | SavedEdit,
        sudo: SudoSwitch,
        on_saved: Callable[[], None],
    ) -> None:
        super().__init__()
        self._current = content
        self._data = data
        self._source = source
        self._sudo = sudo
        self._on_saved = on_saved
        self._draft = source if isinstance(source, Draft) else None
        self._counts: StyledText = ()
        """The numbers of added and removed lines, such as `+3 -1`."""
        self._conflict = False
        """Whether the file has changed on the node since the edit began."""
        self._busy = False
        """Whether work that `_start` began is still running."""
        self._ended = False
        """Whether the edit was saved or discarded, or the user has left the screen."""

    @property
    def breadcrumb(self) -> str:
        return "edit" if self._draft else "undo"

    def summary(self) -> list[StyledText]:
        location = format_location(self._current.node, self._current.path, self.size.width)
        reminder = "" if self._ended else "not saved yet"
        return [location, *self._sudo.chunks(), self._counts, ((reminder, "warning"),)]

    def default_detail(self) -> list[StyledText]:
        """Return the line below the diff: a notice if there is one, or else the permissions that the file keeps."""
        if self._ended:
            return [(("this review is closed", "dim"),)]
        if self._conflict:
            return [(("the file has changed on the node: saving overwrites that change", "critical"),)]
        return [(("keeps ", "dim"), (plain(self._current.entry.permissions), "text"))]

    def applies(self, action: str) -> bool:
        """Return whether an action makes sense now, so that its key is offered."""
        is_ready = not self._busy and not self._ended
        if action in ("save_file", "sudo"):
            return is_ready
        if action in ("edit_file", "discard_edit"):
            return is_ready and self._draft is not None
        return super().applies(action)

    def on_mount(self) -> None:
        self._start("compare", self._show_diff)

    def on_screen_suspend(self) -> None:
        """End the review if the screen was closed. An unsaved draft is kept for later."""
        if self not in self.app.screen_stack and not self._ended:
            self._ended = True
            if self._draft and not self._busy:  # running work releases the draft when it ends
                self._draft.release()
                key = self.context.key("edit_file")
                self.notify(f"not saved: {key} on the file resumes your edit")

    def on_unmount(self) -> None:
        if self._draft:
            self._draft.release()

    def _start(self, verb: str, work: Callable[[], Awaitable[None]]) -> None:
        """Run `work` in the background. If it fails, show `cannot VERB: reason`.

        The app owns the worker, so that leaving the screen does not interrupt a write.
        """
        context = self.context

        async def run() -> None:
            try:
                with self._sudo.expect_prompt(context):
                    await work()
                self.set_message("")
            except GridtuiError as error:
                reason = explain_error(context, error, self._sudo)
                message = f"cannot {verb}: {reason}"
                self.set_message(message)
                if self._draft:
                    message += f"\nyour edit is kept in {self._draft.path}"
                context.app.warn(message)
            self._busy = False
            if not self._ended:
                self.show()
            elif self._draft:  # the review has closed in the meantime
                self._draft.release()

        self._busy = True
        self.show_message("working…", "dim")
        context.app.run_worker(run, group="files")  # type: ignore[arg-type]

    async def _show_diff(self) -> None:
        """Show the diff between the file and its new content, and note whether another change of the file conflicts."""
        diff = await asyncio.to_thread(diff_contents, self._current.data, self._data)
        self._conflict = short_hash(self._current.data) != self._source.base
        self._counts = count_changes(diff)
        if not self._ended:
            self.set_lines(diff, role="diff", empty="no changes")

    def action_save_file(self) -> None:
        if not self.applies("save_file"):
            return
        if self._conflict:
            lines = [("The file has changed on the node. The diff shows what will be replaced.", "text")]
            confirm(self.context.app, "Overwrite the other change?", lines, lambda: self._start("save", self._save))
        else:
            self._start("save", self._save)

    async def _save(self) -> None:
        """Write the new content to the node, record the change, and close the review. Raises GridtuiError.

        If the file has changed on the node in the meantime, nothing is written, and the review stays open with a new
        diff. If that change gave it exactly the new content, the review closes as usual.
        """
        context = self.context
        before = self._current
        sudo = self._sudo.session
        files = context.fleet.files
        await self._require_reviewed_draft()

        path = format_name(before.path)
        description = f"edit {path}" if self._draft else f"undo edit of {path}"
        if sudo:
            description += " with sudo"

        try:
            was_atomic = await files.write(before, self._data, sudo)
        except FileError as error:
            # `audited` says that the audit log already has this change, so the list of activity only shows it.
            context.activity.record_change(description, [before.node], error=str(error), audited=True)
            if error.code != "changed":
                raise
            # The file has changed on the node since it was read.
            self._current = await files.read(before.node, before.path, sudo)
            if self._current.data != self._data:
                await self._show_diff()
                raise UsageError(error.message, hint="review the new diff") from None
            context.app.notify("the node already has this content")
        else:
            if isinstance(self._source, SavedEdit) and not self._conflict and self._source in files.edits:
                # This was an undo that reverts exactly one edit, and `write` has appended it to the edits. Forget both,
                # so that the next undo goes further back.
                files.edits.pop()
                files.edits.remove(self._source)
            context.activity.record_change(description, [before.node], audited=True)
            how = "" if was_atomic else " in place"
            context.app.notify(plain(f"saved {before.node}:{path}{how}"))

        self._on_saved()
        await self._finish()

    async def _require_reviewed_draft(self) -> None:
        """Show the new diff and raise UsageError if an editor in another window has changed the draft again."""
        if self._draft is None:
            return
        data = await asyncio.to_thread(self._draft.read)
        if data != self._data:
            self._data = data
            await self._show_diff()
            raise UsageError("the editor has saved more changes", hint="review the new diff")

    async def _finish(self) -> None:
        """Delete the draft and close the review."""
        if self._draft:
            await asyncio.to_thread(self._draft.discard)
        self._ended = True
        self.action_back()

    def action_edit_file(self) -> None:
        async def edit() -> None:
            assert self._draft is not None
            self._data = await run_editor(self.context, self._draft)
            await self._show_diff()

        if self.applies("edit_file"):
            self._start("edit", edit)

    def action_discard_edit(self) -> None:
        if self.applies("discard_edit"):
            lines = [("The file on the node stays as it is.", "text")]
            confirm(self.context.app, "Discard your edit?", lines, lambda: self._start("discard", self._finish))

    def action_sudo(self) -> None:
        self._sudo.toggle(self.context)
        self.show_message("")
