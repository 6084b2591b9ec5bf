"""Ask where to download a path, and show the progress of each node.

`saved` is the local path of a node's download, or None while nothing is saved. A download that has both this path and
an error is incomplete.

Styled text is a tuple of spans. A span is a text with its role, such as "dim", which the theme turns into a colour.
`format_name` makes a file name safe to show in the terminal.
"""

from __future__ import annotations

import asyncio
import os
import posixpath
from collections.abc import Sequence
from typing import ClassVar

from textual.binding import BindingType

from ...errors import UsageError
from ...ops.files.download import DownloadRun, NodeDownload
from ..actions import bindings
from ..context import DashboardContext
from ..kit import text
from ..kit.completion import complete_path
from ..kit.dialogs import confirm
from ..kit.forms import FormField, FormScreen, FormValues
from ..kit.table import TableColumn
from ..kit.text import Span, StyledText
from ..page import TablePage
from .pages import SudoSwitch, format_location, format_name


def ask_destination(context: DashboardContext, node: str, marked: Sequence[str], path: str, sudo: SudoSwitch) -> None:
    """Ask for a local directory, and then download `path` into it.

    `marked` are the marked nodes, including `node`. If there are several, the form also asks from which to download.
    """

    def create_run(values: FormValues) -> DownloadRun:
        nodes = marked if values.get("from") == "marked" else [node]
        destination = os.path.abspath(os.path.expanduser(values["to"]))
        live_fleet = context.feed.fleet  # `context.fleet` may be a recording
        return DownloadRun(live_fleet.files, live_fleet.changes.push, nodes, path, destination, sudo.session)

    async def preview(values: FormValues) -> list[Span]:
        run = create_run(values)
        if await asyncio.to_thread(os.path.isfile, run.destination):
            raise UsageError("invalid destination: it is a file", hint="name a directory")
        # Each node gets a directory of its own. One node set, such as `web[01-03]`, stands for all of them here.
        node_set = context.fleet.fold(download.node for download in run.downloads)
        target = os.path.join(run.destination, node_set, posixpath.basename(path))
        return [(format_name(target), "text"), ("Nothing is overwritten: a name that exists gets a number.", "dim")]

    def on_answer(values: FormValues | None) -> None:
        if values is not None:
            context.app.push_screen(DownloadScreen(create_run(values)))

    fields = [FormField("to", hint="local directory (default: the current one)", complete=complete_path)]
    if len(marked) > 1:
        fields.append(FormField("from", "marked", choices=("marked", "this node")))
    # `preview` also checks the values when the form is submitted.
    form = FormScreen(f"Download {format_name(path)}", fields, submit=preview, preview=preview)
    context.app.push_screen(form, on_answer)


def _state_cell(download: NodeDownload) -> Span:
    if download.error:
        return ("▲ incomplete", "warning") if download.saved else ("✖ failed", "critical")
    return ("● saved", "ok") if download.saved else ("▸ running", "accent")


def _result_cell(download: NodeDownload) -> Span:
    """The error, or the last two parts of the local path. Empty while the download runs."""
    if download.error:
        return text.strip_address(download.error), "critical"  # without `user@host:port: `
    short_path = "/".join(download.saved.parts[-2:]) if download.saved else ""
    return format_name(short_path), "text"


_COLUMNS: Sequence[TableColumn[NodeDownload]] = (
    TableColumn("STATE", _state_cell),
    TableColumn("NODE", lambda download: (download.node, "strong"), has_names=True),
    TableColumn("SIZE", lambda download: (text.amount(download.bytes) if download.bytes else "", "text"), right=True),
    TableColumn("RESULT", _result_cell),
)


class DownloadScreen(TablePage[NodeDownload]):
    """A table with the progress of a download from each node.

    Leaving the screen stops the download, so that none runs unseen.
    """

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("download")]

    def __init__(self, run: DownloadRun) -> None:
        super().__init__(_COLUMNS, key=lambda download: download.node)
        self._run = run
        self._finished = False

    @property
    def breadcrumb(self) -> str:
        return "download"

    def summary(self) -> list[StyledText]:
        complete = [download for download in self.rows if download.saved and not download.error]
        all_nodes = text.plural(len(self.rows), "node")
        role = "ok" if len(complete) == len(self.rows) else "text"
        result = (f"saved from {len(complete)} of {all_nodes}", role)
        remote_path = format_location(node="", path=self._run.path, width=self.size.width)  # without a `node:` prefix
        return [remote_path, (result,)]

    def default_detail(self) -> list[StyledText]:
        """Return the line below the table: the full local path of the selected download, or else its error."""
        row = self.table.selected
        if row is None:
            return []
        if row.saved:
            return [((format_name(str(row.saved)), "text"),)]
        return [(_result_cell(row),)]

    def copy_choices(self) -> Sequence[tuple[str, str]]:
        row = self.table.selected
        return [("local path", format_name(str(row.saved)))] if row and row.saved else []

    def on_mount(self) -> None:
        self.run_worker(self._download)  # type: ignore[arg-type]

    async def _download(self) -> None:
        """Run the download, and fill the table before and after it."""
        self.set_rows(self._run.downloads)
        try:
            await self._run.finish()
        finally:
            self._finished = True
        self.set_rows(self._run.downloads)

    def update_view(self, changed: bool) -> None:
        """Show the current progress. The app calls this regularly."""
        self.set_rows(self._run.downloads)

    def on_screen_suspend(self) -> None:
        """Stop the download if the screen was closed. It continues if another screen only covers this one."""
        if self not in self.app.screen_stack and not self._finished:
            self.workers.cancel_node(self)  # in Textual, a "node" is a widget or a screen
            self.context.app.warn("download stopped")

    def action_back(self) -> None:
        """Go back. If that would leave a running download, ask instead whether to stop it."""
        has_filter = bool(self.subview)
        if self._finished or has_filter:
            super().action_back()  # clears the filter if there is one, and otherwise closes the screen
        else:
            lines = [("Finished downloads are kept.", "text")]
            confirm(self.context.app, "Stop the download?", lines, lambda: self.workers.cancel_node(self))
