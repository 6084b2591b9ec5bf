"""Dialogs for saved views and for the table's columns."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, ClassVar

from textual import on
from textual.app import ComposeResult
from textual.binding import BindingType
from textual.containers import Vertical
from textual.screen import ModalScreen
from textual.widgets import Input

from ...errors import UsageError
from ..actions import actions_for, bindings
from ..kit import text
from ..kit.bars import KeyBar, TextLine, key_bar_actions
from ..kit.lines import Lines
from ..kit.text import StyledText, fit
from .columns import BY_NAME, RARE
from .table import FleetTable
from .views import SavedView, describe_view

if TYPE_CHECKING:
    from .controls import ViewControls


class ViewLines(Lines):
    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._views: list[tuple[str, SavedView]] = []
        self._settings: frozenset[str] = frozenset()

    def set_views(self, views: Mapping[str, SavedView], settings: frozenset[str]) -> None:
        """`settings` names the views that come from the settings file."""
        self._views = list(views.items())
        self._settings = settings
        self.reload_lines(len(self._views))

    @property
    def selected(self) -> str | None:
        return self._views[self.cursor][0] if self._views else None

    def seek(self, name: str) -> None:
        for index, (view_name, _) in enumerate(self._views):
            if view_name == name:
                self.move_cursor(index)

    def parts(self, index: int) -> StyledText:
        name, view = self._views[index]
        width = max((text.width(view_name) for view_name, _ in self._views), default=0)
        width = min(width, max(8, self.size.width // 3))
        space = max(0, self.size.width - 3 - width - 2)
        more = "  (settings)" if name in self._settings else ""
        return (
            (text.fit(name, width) + "  ", "strong"),
            (text.fit(describe_view(view) + more, space), "dim"),
        )


class ViewsScreen(ModalScreen[None]):
    """Open, save and delete views."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("views")]
    VERTICAL_BREAKPOINTS = [(0, "-tiny"), (9, "-short")]  # noqa: RUF012 - as declared by Textual

    def __init__(self, controls: ViewControls) -> None:
        super().__init__()
        self._controls = controls
        self._pending_delete = ""

    def compose(self) -> ComposeResult:
        with Vertical(id="box"):
            yield ViewLines(id="list")
            yield TextLine(cut=True, id="message")
            yield Input(placeholder="name for the current view", id="name", select_on_focus=False)
            yield KeyBar(key_bar_actions("views", actions_for("views")), self._controls.context.keys, id="keys")

    @property
    def _lines(self) -> ViewLines:
        return self.query_one(ViewLines)

    @property
    def _box(self) -> Input:
        return self.query_one("#name", Input)

    def on_mount(self) -> None:
        self.query_one("#box").border_title = "Views"
        hint = f"no saved views: press {self._controls.context.key('save_view')} to save this one"
        self._lines.placeholder = ((hint, "dim"),)
        self._show()
        self.set_focus(self._lines)

    def _show(self, message: str = "", role: str = "text") -> None:
        views = self._controls.context.views
        known = views.all()
        self._lines.set_views(known, frozenset(filter(views.is_configured, known)))
        self.query_one("#box").styles.height = max(1, len(known)) + 5
        self.query_one("#message", TextLine).show(([((text.plain(message), role),)], ()))
        usable = [action for action in actions_for("views") if known or action.name in ("save_view", "back")]
        self.query_one(KeyBar).set_actions(key_bar_actions("views", usable))

    @on(Lines.Moved)
    def _moved(self) -> None:
        self._pending_delete = ""
        self._show()

    @on(Lines.Chosen)
    def action_open_view(self) -> None:
        name = self._lines.selected
        if name is not None and self.is_active:
            view = self._controls.context.views.find(name)
            self.dismiss(None)
            self._controls.show_view(view)

    def action_save_view(self) -> None:
        self._box.display = True
        self._box.value = self._lines.selected or ""
        self._box.cursor_position = len(self._box.value)
        self.set_focus(self._box)

    @on(Input.Submitted, "#name")
    def _name_submitted(self, event: Input.Submitted) -> None:
        event.stop()
        name = event.value.strip()
        if name:
            try:
                self._controls.context.views.save(name, self._controls.view)
            except UsageError as error:
                self._show(str(error), "critical")
                return
        self._close()
        self._show(f"saved {name}" if name else "")
        self._lines.seek(name)

    def action_delete_view(self) -> None:
        name = self._lines.selected
        if name is None:
            return
        if self._pending_delete != name:
            self._pending_delete = name
            self._show(f"press {self._controls.context.key('delete_view')} again to delete {name}", "warning")
            return
        self._pending_delete = ""
        try:
            self._controls.context.views.delete(name)
        except UsageError as error:
            self._show(str(error), "critical")
        else:
            self._show(f"deleted {name}")

    def action_back(self) -> None:
        if self._box.has_focus:
            self._close()
            self._show()
        elif self.is_active:  # the key may repeat before the screen closes
            self.dismiss(None)

    def on_descendant_focus(self) -> None:
        self._box.display = self.focused is self._box

    def _close(self) -> None:
        self._box.display = False
        self.set_focus(self._lines)


class ColumnLines(Lines):
    """All columns, the chosen ones first and in their order."""

    def __init__(self, table: FleetTable, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._table = table
        self.read_columns()

    def read_columns(self) -> None:
        """Start from the user's choice or, without one, from what the table shows or would show with data."""
        table = self._table
        default = table.visible_columns | (table.hidden_columns & RARE)
        self.chosen = list(table.chosen) or [name for name in BY_NAME if name in default]
        self.names = [*table.chosen, *(name for name in BY_NAME if name not in table.chosen)]

    def show(self) -> None:
        self.reload_lines(len(self.names))

    @property
    def selected(self) -> str:
        return self.names[self.cursor]

    def toggle(self) -> bool:
        """Toggle the selected column. Return False if it is the only one left."""
        name = self.selected
        if name not in self.chosen:
            self.chosen = [other for other in self.names if other in self.chosen or other == name]
        elif len(self.chosen) > 1:
            self.chosen.remove(name)
        else:
            return False
        return True

    def move(self, step: int) -> None:
        """Move the column, and the cursor with it."""
        here = self.cursor
        there = self.cursor + step
        if 0 <= there < len(self.names):
            self.names[here], self.names[there] = self.names[there], self.names[here]
            self.chosen = [name for name in self.names if name in self.chosen]
            self.move_cursor(there)

    def parts(self, index: int) -> StyledText:
        name = self.names[index]
        on_ = name in self.chosen
        space = max(0, self.size.width - 3 - 4 - 9)
        note = ""
        if on_ and name not in self._table.visible_columns:
            note = "no data yet" if name in self._table.hidden_columns & RARE else "does not fit"
        return (
            ("[x] " if on_ else "[ ] ", "accent" if on_ else "dim"),
            (fit(name, 9), "strong" if on_ else "text"),
            (fit(note or BY_NAME[name].about, space), "warning" if note else "dim"),
        )


class ColumnsScreen(ModalScreen[None]):
    """Opens beside the table, which reflects each change immediately."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("columns")]
    VERTICAL_BREAKPOINTS = [(0, "-tiny"), (9, "-short")]  # noqa: RUF012 - as declared by Textual

    def __init__(self, controls: ViewControls, table: FleetTable) -> None:
        super().__init__()
        self._controls = controls
        self._table = table

    def compose(self) -> ComposeResult:
        with Vertical(id="box"):
            yield ColumnLines(self._table, id="list")
            yield KeyBar(key_bar_actions("columns", actions_for("columns")), self._controls.context.keys, id="keys")

    @property
    def _lines(self) -> ColumnLines:
        return self.query_one(ColumnLines)

    def on_mount(self) -> None:
        self.query_one("#box").border_title = "Columns"
        self._lines.show()
        self.set_focus(self._lines)

    def _changed(self) -> None:
        self._controls.choose_columns(self._lines.chosen)
        self._lines.show()

    @on(Lines.Chosen)
    def action_toggle_column(self) -> None:
        if self._lines.toggle():
            self._changed()
        else:
            self.app.notify("cannot hide the last column", timeout=3)

    def action_move_column_left(self) -> None:
        self._lines.move(-1)
        self._changed()

    def action_move_column_right(self) -> None:
        self._lines.move(1)
        self._changed()

    def action_reset_columns(self) -> None:
        self._controls.reset_columns()
        self._lines.read_columns()
        self._lines.show()

    def action_back(self) -> None:
        if self.is_active:  # the key may repeat before the screen closes
            self.dismiss(None)
