"""The list of stored playbook runs.

Each row is an `Activity`, an entry in the form of the activity log. Its `source` is the `StoredRun` that it describes.
A span is a text with its role, such as `dim`, which the theme turns into a colour. A `StyledText` or "chunk" is a tuple
of spans.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, ClassVar, cast

from textual import on
from textual.app import ComposeResult
from textual.binding import BindingType

from ...errors import GridtuiError
from ..actions import bindings
from ..kit import text
from ..kit.lines import Lines
from ..kit.panel import Panel
from ..kit.table import TableColumn
from ..kit.text import Span, StyledText, plural
from ..page import TablePage
from .activity import Activity, entry_glyph, format_counts, format_details
from .activity_log import stored_run_entry
from .pane import TitledPane

if TYPE_CHECKING:
    from ...playbooks.artefacts import StoredRun


def _time_cell(entry: Activity) -> Span:
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(entry.started)), "dim"


def _result_cell(entry: Activity) -> Span:
    """The counts of a run, or its note if it has no results, in the style of its worst status."""
    counts = "".join(content for content, _role in format_counts(entry)).rstrip()
    _glyph, role = entry_glyph(entry)
    return counts or entry.note, role


class RunsScreen(TablePage[Activity]):
    """A table of the stored playbook runs, newest first, with the details of the selected one."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("runs")]

    def __init__(self) -> None:
        columns: list[TableColumn[Activity]] = [
            TableColumn("TIME", _time_cell, optional=True),
            TableColumn("AGE", lambda run: (text.age(self.context.clock() - run.started), "dim"), right=True),
            TableColumn("PLAYBOOKS", lambda run: (run.description, "strong"), min_width=24),
            TableColumn("NODES", lambda run: (f"{run.count:,}", "text"), right=True),
            TableColumn("RESULT", _result_cell, min_width=36),
        ]
        super().__init__(columns, key=lambda run: run.id)

    @property
    def breadcrumb(self) -> str:
        return "runs"

    def compose_details(self) -> ComposeResult:
        yield TitledPane(Panel(title=""), title="Details", id="about")

    def on_screen_resume(self) -> None:
        """Read the stored runs again whenever the screen is shown."""
        try:
            entries = [stored_run_entry(run) for run in reversed(self.context.fleet.queries.playbook_runs())]
            self.set_rows(entries, empty="no stored runs: every playbook run and dry run is listed here")
        except GridtuiError as error:
            self.show_message(str(error))

    def summary(self) -> list[StyledText]:
        return [((plural(len(self.rows), "stored run"), "title"),)]

    def show(self) -> None:
        """Redraw the table, and the details of the selected run. Without a run, the details are hidden."""
        context = self.context
        entry = self.table.selected
        self.table.update_lines()  # repaints the visible rows that have changed
        self.query_one("#about").visible = entry is not None
        if entry is not None:
            nodes_by_status = context.activity.nodes_by_status(entry)
            self.query_one(Panel).show(lambda width: format_details(entry, context.fleet.fold, nodes_by_status, width))
        super().show()  # redraws the summary, the detail line and the keys

    def default_detail(self) -> list[StyledText]:
        run = self._selected_run()
        return [((text.plain(str(run.folder)), "dim"),)] if run else []

    def applies(self, action: str) -> bool:
        return action != "open_run" or self.table.selected is not None

    def copy_choices(self) -> Sequence[tuple[str, str | Callable[[], str]]]:
        run = self._selected_run()
        return [("run id", run.run), ("directory", str(run.folder))] if run else []

    def _selected_run(self) -> StoredRun | None:
        entry = self.table.selected
        return cast("StoredRun", entry.source) if entry else None

    @on(Lines.Chosen)
    def action_open_run(self) -> None:
        """Show the selected run on the playbook screen, unless a playbook is running there."""
        chosen = self._selected_run()
        if chosen is None:
            return
        if "playbook" in self.context.navigator.running():
            self.show_message("cannot open this run: another playbook is still running")
            return
        # The worker belongs to the app, because this screen may close before it finishes.
        self.context.app.run_worker(self._open(chosen), group="stored-run", exclusive=True)

    async def _open(self, run: StoredRun) -> None:
        try:
            await self.context.navigator.open_stored_run(run)
        except GridtuiError as error:
            self.show_message(str(error))
