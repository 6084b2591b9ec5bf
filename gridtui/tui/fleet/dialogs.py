"""Dialogs for saved views and for the table's columns.

A view is a named filter, order, grouping and layout of the fleet screen. `Lines` is a list with a cursor, which calls
`parts` for the text of each line. That text is a tuple of (text, role) pairs, and the theme turns a role into a colour.

A table's `hidden_columns` are those for which no node has data. The `RARE` ones among them stay hidden even if the user
has chosen them.
"""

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
from ..kit.bars import TextLine
from ..kit.key_bar import KeyBar, key_bar_actions
from ..kit.lines import Lines
from ..kit.text import StyledText, fit
from .columns import BY_NAME, RARE
from .table import FleetTable
from .views import SavedView, describe_view

if TYPE_CHECKING:
    from .controls import ViewControls


_ROW_MARGIN = 3
"""The cells of a list that are not for text: the cursor, the marker and the scrollbar."""
_CHECKBOX_WIDTH = 4
_COLUMN_NAME_WIDTH = 9


class ViewLines(Lines):
    """The list of views, each with its name and a description."""

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._views: list[tuple[str, SavedView]] = []
        self._configured: frozenset[str] = frozenset()

    def set_views(self, views: Mapping[str, SavedView], configured: frozenset[str]) -> None:
        """Show these views. `configured` names those that come from the settings file."""
        self._views = list(views.items())
        self._configured = configured
        self.reload_lines(len(self._views))

    @property
    def selected(self) -> str | None:
        """The name of the view under the cursor, or None if there are no views."""
        return self._views[self.cursor][0] if self._views else None

    def seek(self, name: str) -> None:
        for index, (view_name, _) in enumerate(self._views):
            if view_name == name:
                self.move_cursor(index)

    def parts(self, index: int) -> StyledText:
        """Return the line of a view. The names get at most a third of the width."""
        longest_name = max((text.width(name) for name, _ in self._views), default=0)
        name_width = min(longest_name, max(8, self.size.width // 3))
        gap = "  "
        description_width = max(0, self.size.width - _ROW_MARGIN - name_width - len(gap))

        name, view = self._views[index]
        description = describe_view(view)
        if name in self._configured:
            description += "  (settings)"
        return ((text.fit(name, name_width) + gap, "strong"), (text.fit(description, description_width), "dim"))


class ViewsScreen(ModalScreen[None]):
    """Open, save and delete views."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("views")]
    VERTICAL_BREAKPOINTS = [(0, "-tiny"), (9, "-short")]  # noqa: RUF012 - as declared by Textual

    def __init__(self, controls: ViewControls) -> None:
        super().__init__()
        self._controls = controls
        self._pending_delete = ""
        """The view for which the delete key has been pressed once."""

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
    def _name_input(self) -> Input:
        return self.query_one("#name", Input)

    def on_mount(self) -> None:
        self.query_one("#box").border_title = "Views"
        save_key = self._controls.context.key("save_view")
        hint = f"no saved views: press {save_key} to save this one"
        self._lines.placeholder = ((hint, "dim"),)
        self._show_views()
        self.set_focus(self._lines)

    def _show_views(self, message: str = "", role: str = "text") -> None:
        """Redraw the list and the keys, with a `message` below the list."""
        store = self._controls.context.views
        views = store.all()
        configured = frozenset(name for name in views if store.is_configured(name))
        self._lines.set_views(views, configured)
        self.query_one("#box").styles.height = max(1, len(views)) + 5  # with the border and the lines below the list

        message_chunk = ((text.plain(message), role),)
        message_line = ([message_chunk], ())  # the texts on the left, and none on the right
        self.query_one("#message", TextLine).show(message_line)

        actions = list(actions_for("views"))
        if not views:
            actions = [action for action in actions if action.name in ("save_view", "back")]
        self.query_one(KeyBar).set_actions(key_bar_actions("views", actions))

    @on(Lines.Moved)
    def _moved(self) -> None:
        self._pending_delete = ""
        self._show_views()

    @on(Lines.Chosen)
    def action_open_view(self) -> None:
        name = self._lines.selected
        if name is not None and self.is_active:
            view = self._controls.context.views.find(name)
            self.dismiss(None)
            self._controls.show_view(view)

    def action_save_view(self) -> None:
        """Ask for a name for the current view. The name of the selected view is proposed."""
        self._name_input.display = True
        self._name_input.value = self._lines.selected or ""
        self._name_input.cursor_position = len(self._name_input.value)
        self.set_focus(self._name_input)

    @on(Input.Submitted, "#name")
    def _name_submitted(self, event: Input.Submitted) -> None:
        """Save the current view under the entered name. An empty name cancels."""
        event.stop()
        name = event.value.strip()
        if name:
            try:
                self._controls.context.views.save(name, self._controls.view)
            except UsageError as error:
                self._show_views(str(error), "critical")
                return
        self._close_name_input()
        self._show_views(f"saved {name}" if name else "")
        self._lines.seek(name)

    def action_delete_view(self) -> None:
        """Delete the selected view when the key is pressed for the second time."""
        name = self._lines.selected
        if name is None:
            return
        if self._pending_delete != name:
            self._pending_delete = name
            delete_key = self._controls.context.key("delete_view")
            self._show_views(f"press {delete_key} again to delete {name}", "warning")
            return
        self._pending_delete = ""
        try:
            self._controls.context.views.delete(name)
        except UsageError as error:
            self._show_views(str(error), "critical")
        else:
            self._show_views(f"deleted {name}")

    def action_back(self) -> None:
        """Cancel the input of a name if that is open, and otherwise close the dialog."""
        if self._name_input.has_focus:
            self._close_name_input()
            self._show_views()
        elif self.is_active:  # the key may repeat before the screen closes
            self.dismiss(None)

    def on_descendant_focus(self) -> None:
        self._name_input.display = self.focused is self._name_input

    def _close_name_input(self) -> None:
        self._name_input.display = False
        self.set_focus(self._lines)


class ColumnLines(Lines):
    """All columns, the chosen ones first and in their order."""

    def __init__(self, table: FleetTable, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._table = table
        self.read_columns()

    def read_columns(self) -> None:
        """Set `chosen`, the ticked columns, and `names`, all columns in the order of the list.

        If the user has not chosen any, the ticked ones are those that the table shows now, and the `RARE` ones that
        only lack data. The list then has the default order.
        """
        table = self._table
        users_choice = table.chosen
        if users_choice:
            self.chosen = list(users_choice)
        else:
            rare_without_data = table.hidden_columns & RARE  # these will appear once a node has data for them
            default = table.visible_columns | rare_without_data
            self.chosen = [name for name in BY_NAME if name in default]
        others = [name for name in BY_NAME if name not in users_choice]
        self.names = [*users_choice, *others]

    def show(self) -> None:
        self.reload_lines(len(self.names))

    @property
    def selected(self) -> str:
        return self.names[self.cursor]

    def toggle(self) -> bool:
        """Tick or untick the selected column. Return False, and change nothing, if it is the last ticked one."""
        name = self.selected
        if name not in self.chosen:
            # Insert it at its place in the list, which is the order of the columns.
            self.chosen = [other for other in self.names if other in self.chosen or other == name]
        elif len(self.chosen) > 1:
            self.chosen.remove(name)
        else:
            return False
        return True

    def move(self, step: int) -> None:
        """Move the selected column one line down (`step` 1) or up (-1), and the cursor with it."""
        here = self.cursor
        there = self.cursor + step
        if 0 <= there < len(self.names):
            self.names[here], self.names[there] = self.names[there], self.names[here]
            self.chosen = [name for name in self.names if name in self.chosen]
            self.move_cursor(there)

    def parts(self, index: int) -> StyledText:
        """Return the line of a column: a checkbox, its name, and its description or why it is not shown."""
        name = self.names[index]
        is_chosen = name in self.chosen
        checkbox = ("[x] ", "accent") if is_chosen else ("[ ] ", "dim")
        name_role = "strong" if is_chosen else "text"

        note = BY_NAME[name].about
        note_role = "dim"
        if is_chosen and name not in self._table.visible_columns:
            lacks_data = name in RARE and name in self._table.hidden_columns
            note = "no data yet" if lacks_data else "does not fit"
            note_role = "warning"

        note_width = max(0, self.size.width - _ROW_MARGIN - _CHECKBOX_WIDTH - _COLUMN_NAME_WIDTH)
        return (checkbox, (fit(name, _COLUMN_NAME_WIDTH), name_role), (fit(note, note_width), note_role))


class ColumnsScreen(ModalScreen[None]):
    """The dialog that chooses and orders columns. It opens beside the table, which shows each change at once."""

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

    def _apply_choice(self) -> None:
        self._controls.choose_columns(self._lines.chosen)
        self._lines.show()

    @on(Lines.Chosen)
    def action_toggle_column(self) -> None:
        if self._lines.toggle():
            self._apply_choice()
        else:
            self.app.notify("cannot hide the last column", timeout=3)

    def action_move_column_left(self) -> None:
        self._lines.move(-1)
        self._apply_choice()

    def action_move_column_right(self) -> None:
        self._lines.move(1)
        self._apply_choice()

    def action_reset_columns(self) -> None:
        self._controls.reset_columns()
        self._lines.read_columns()
        self._lines.show()

    def action_back(self) -> None:
        if self.is_active:  # the key may repeat before the screen closes
            self.dismiss(None)
