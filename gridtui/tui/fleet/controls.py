"""The fleet screen's controllers for the filter, marks, columns and saved views.

A controller has the methods `action_…`, which are called for keys, and `command_…`, which are called for the
dashboard's command line. The filter is either search words, such as `oslo free`, or a selection, such as `@web &
load>4`. Marked nodes are the targets of the next action. A view is a saved filter, order, grouping and layout.

`NodeView` holds what the screen shows. Its `selection` is the active filter of either kind, and `has_words` says
whether that is search words. `shown` are the nodes that pass it. `pane` and `body` are both the visible table, heat map
or latency board. `order()` filters and sorts the nodes again, and `on_change()` redraws the lines around the pane.

`navigator.forward` holds the pages and filters that the user has left, and that the key "forward" brings back. A new
filter clears it.
"""

from __future__ import annotations

from collections.abc import Sequence

from ...errors import SelectionError, UsageError
from ..kit import text
from ..kit.breadcrumbs import ForwardStep
from ..kit.completion import Completion, best_matches
from ..kit.inputs import CompletingInput
from ..kit.lines import Lines
from ..page import Page, format_error
from . import metrics, summary
from .columns import BY_NAME, validate_columns
from .completion import complete
from .node_view import NodeView
from .views import SavedView

LARGE_FLEET = 300
FILTER_DELAY = 0.03
"""Seconds without a key press after which a filter is applied."""
LARGE_FILTER_DELAY = 0.15
"""The same for a fleet of more than `LARGE_FLEET` nodes."""


class FilterControls:
    """The filter box. While its text is invalid, the last valid filter stays active."""

    def __init__(self, page: Page, nodes: NodeView) -> None:
        self._page = page
        self._nodes = nodes
        self.context = nodes.context
        self._previous_filter = ""
        """The filter that was active when the box was opened."""

    def show_status(self) -> None:
        """Show the number of matches beside the text, or mark the text as invalid."""
        is_invalid = self._nodes.filter_error is not None
        self._box.set_class(is_invalid, "-invalid")
        if self._nodes.selection and not is_invalid:
            self._box.note = summary.format_matches(len(self._nodes.shown), len(self.context.fleet.nodes))
        else:
            self._box.note = ""

    def filter_box(self) -> CompletingInput:
        """Create the input box, which the page adds to its widgets."""
        context = self.context
        return CompletingInput(
            complete=self._complete,
            on_submit=self._entered,
            on_cancel=self.action_clear,
            history=lambda: context.storage.history("filter"),
            placeholder="a name, label, reason, user or system; free, reboot, kernel; or a selection:  @web & load>4",
            id="filter",
        )

    def _complete(self, query: str) -> list[Completion]:
        """Complete a selection, or the last of several search words as a node name."""
        if self._nodes.search.is_selection(query):
            return complete(query, self.context.selection_index)

        earlier_words, _, last_word = query.rpartition(" ")
        if not earlier_words.strip():  # a single word may still become a selection
            return complete(query, self.context.selection_index)
        if not last_word:
            return []
        matches = best_matches(last_word, self.context.selection_index.nodes.items())
        # A completion has the whole new input, the word to list, and its description.
        return [Completion(f"{earlier_words} {name}", name, address) for name, address in matches]

    @property
    def _is_open(self) -> bool:
        """Whether the box is shown."""
        return self._page.has_class("-filtering")

    @property
    def _box(self) -> CompletingInput:
        return self._page.query_one("#filter", CompletingInput)

    def action_filter(self) -> None:
        """Open the box with the active filter."""
        self._page.add_class("-filtering")
        self._box.display = True
        self._page.set_focus(self._box)
        self._previous_filter = self._nodes.selection
        self._box.start(self._nodes.selection)
        self._box.select_all()  # typing replaces the filter, an arrow key edits it

    def command_filter(self, query: str) -> None:
        """Apply a filter without the box. Raises SelectionError if it is invalid."""
        query = query.strip()
        self._nodes.check_filter(query)
        self.context.navigator.forward.clear()
        if self._is_open:
            self._close()
        self._nodes.filter_error = None
        self._show(query)

    def _show(self, query: str) -> None:
        """Apply a filter and select its first match. Clearing the filter keeps the selected node."""
        was_filtered = bool(self._nodes.selection)
        node_to_keep = self._nodes.pane.node if was_filtered else None  # `pane.node` is under the cursor
        self._nodes.selection = query
        self._nodes.order()
        self._nodes.go_to_match(node_to_keep)  # uses its argument only if the new filter is empty
        self._page.show_breadcrumbs()

    def action_clear(self) -> None:
        """Close the box and remove the filter. The key for "forward" brings the filter back."""
        if self._is_open:
            self._apply(self._box.value.strip())  # the last keys may still be waiting for their delay

        old_filter = self._nodes.selection
        if old_filter:
            step = ForwardStep(label=old_filter, reopen=lambda: self.command_filter(old_filter))
            self.context.navigator.forward.push(step)
        if old_filter or self._is_open:
            self._close()
            self._show("")

    def text_changed(self, text: str) -> None:
        """Apply the text of the box after a short delay, so that fast typing is not slowed down."""
        query = text.strip()
        delay = LARGE_FILTER_DELAY if len(self.context.fleet.nodes) > LARGE_FLEET else FILTER_DELAY
        self._page.set_timer(delay, lambda: self._apply(query))

    def _entered(self, line: str) -> None:
        """Handle Enter: if the text is a valid filter, apply it, add it to the history and close the box."""
        query = line.strip()
        self._apply(query)
        was_accepted = self._nodes.selection == query
        if was_accepted:
            self._box.history.remember(query)
            # A word such as `who` asks for a column, and only the table has columns.
            if self._nodes.has_words and self._nodes.search.names_column:
                self._nodes.set_layout("table")
            self._close()

    def _apply(self, query: str) -> None:
        """Make `query` the active filter, or show why it is invalid, unless the box no longer holds this text."""
        if self._box.value.strip() != query or not self._is_open:
            return  # the user has typed more, or has closed the box
        try:
            self._nodes.check_filter(query)
        except SelectionError as error:
            self._reject(query, error)
            return

        self._nodes.filter_error = None
        if query != self._nodes.selection:
            self.context.navigator.forward.clear()
            self._show(query)
        else:
            self._nodes.on_change()  # the filter is the same, but an earlier error may still be on the screen

    def _reject(self, query: str, error: SelectionError) -> None:
        """Show the error of an invalid `query`."""
        # While the user typed `load>4`, `load` was applied as a search word. The invalid `load>` shows that it was not
        # meant as one, so return to the filter from before the box was opened.
        if self._nodes.has_words and query.startswith(self._nodes.selection):
            self._show(self._previous_filter)
        self._nodes.filter_error = error
        self._nodes.on_change()
        self._box.show_error(format_error(error))  # the completions cover the detail line

    def _close(self) -> None:
        """Hide the box, and give the focus back to the nodes. The active filter stays."""
        self._page.remove_class("-filtering")
        self._box.display = False
        self._nodes.filter_error = None
        self._page.set_focus(self._nodes.body)
        self._nodes.on_change()


class MarkControls:
    """Mark nodes, and compare the marked ones."""

    def __init__(self, page: Page, nodes: NodeView) -> None:
        self._page = page
        self._nodes = nodes
        self.context = nodes.context
        self._anchor: str | None = None
        """The node marked last, where a range starts."""

    def redraw(self) -> None:
        self._nodes.body.refresh()
        self._nodes.on_change()

    def clicked(self, event: Lines.Marked) -> None:
        """Handle a click with a modifier key: Shift marks a range, and the others toggle the node or group."""
        if event.extend:
            self.action_mark_range()
            return

        names = self._nodes.selected_nodes
        node = self._nodes.node
        if node is not None:
            self.mark_one(node)
        elif names:  # the cursor is on a group's header, and these are its members
            self.context.marks.toggle_all(names)
            self.redraw()

    def action_mark(self) -> None:
        """Toggle the marks of the selected node or group, and move the cursor on."""
        names = self._nodes.selected_nodes
        marks = self.context.marks
        if not names:
            return
        marks.toggle_all(names)
        are_marked_now = names[0] in marks
        if are_marked_now:
            self._anchor = names[0]
        # The table, the map and the board are all `Lines`, but `body` is typed as a plain widget.
        if isinstance(self._nodes.body, Lines):
            self._nodes.body.advance()  # moves the cursor to the next item
        self.redraw()

    def command_mark(self, query: str) -> None:
        """Mark the nodes of a selection. Without one, act like the mark key. Raises SelectionError."""
        if not query.strip():
            self.action_mark()
        else:
            self.context.marks.add(self.context.fleet.selector.select(query))
            self.redraw()

    def action_mark_range(self) -> None:
        """Mark all nodes from the last mark to the cursor."""
        names = self._nodes.selected_nodes
        if names:
            # On a group's header, `names` are all its members. Mark them first, because a range that comes from below
            # ends at the last member, and would miss the others.
            self.context.marks.add(names)
            self.mark_to(names[-1])

    def mark_to(self, name: str) -> None:
        """Mark the visible nodes from the last mark to this node."""
        shown = self._nodes.shown
        if name not in shown:
            return
        node_index = shown.index(name)
        anchor_index = shown.index(self._anchor) if self._anchor in shown else node_index
        first, last = sorted((anchor_index, node_index))
        self.context.marks.add(shown[first : last + 1])
        self._anchor = name
        self.redraw()

    def mark_one(self, name: str) -> None:
        """Toggle the mark of a node. A new mark becomes the start of the next range."""
        if self.context.marks.toggle(name):
            self._anchor = name
        self.redraw()

    def action_mark_all(self) -> None:
        self.context.marks.add(self._nodes.shown)
        self.redraw()

    def action_invert_marks(self) -> None:
        self.context.marks.invert(self._nodes.shown)
        self.redraw()

    def action_clear_marks(self) -> None:
        self.context.marks.clear()
        self._anchor = None
        self.redraw()

    def action_compare(self) -> None:
        self._compare(self.context.marks.names)

    def command_compare(self, query: str) -> None:
        """Compare the nodes of a selection or, without one, the marked nodes. Raises SelectionError."""
        names = self.context.fleet.selector.select(query) if query.strip() else self.context.marks.names
        self._compare(names)

    def _compare(self, names: Sequence[str]) -> None:
        """Open the comparison of these nodes, or warn that there are too few."""
        from . import compare

        try:
            # A single name is compared with the selected node. Without names, a small set of shown nodes is compared.
            chosen, notice = compare.choose_nodes(names, self._nodes.selected_nodes, self._nodes.shown)
        except UsageError as error:
            self.context.app.warn(error)
            return
        if notice:
            self._page.app.notify(notice)
        self._page.app.push_screen(compare.CompareScreen(chosen))


class ViewControls:
    """Choose columns, and save and restore views."""

    def __init__(self, page: Page, nodes: NodeView) -> None:
        self._page = page
        self._nodes = nodes
        self.context = nodes.context

    def restore_columns(self) -> None:
        """Show the columns that the user chose in an earlier session. Unknown names are skipped."""
        names = self.context.storage.get("columns").get("names")
        if not isinstance(names, list):
            return
        known = [name for name in names if name in BY_NAME]
        if known:
            self._nodes.table.choose(list(dict.fromkeys(known)))

    @property
    def columns(self) -> Sequence[str]:
        """The user's columns, in order. Empty means all that fit."""
        return self._nodes.table.chosen

    def choose_columns(self, names: Sequence[str]) -> None:
        """Show these columns, and store the choice for later sessions."""
        self.show_columns(names)
        self.context.storage.put("columns", {"names": list(names)})

    def reset_columns(self) -> None:
        """Return to the columns from the settings."""
        self.show_columns(self.context.fleet.settings.dashboard.columns)
        self.context.storage.put("columns", {})

    def show_columns(self, names: Sequence[str]) -> None:
        self._nodes.table.choose(names)
        self._nodes.on_change()

    def command_columns(self, query: str) -> None:
        """Choose the columns of a list such as `state,name,cpu`. Raises SettingsError for an unknown one."""
        names = query.replace(",", " ").split()
        validate_columns(names)
        self.choose_columns(list(dict.fromkeys(names)))

    @property
    def view(self) -> SavedView:
        """The current state of the screen, as a view that can be saved."""
        nodes = self._nodes
        folded = []
        if nodes.grouping:
            # A group's key starts with its grouping, as in `state/down`. Folds in other groupings are not saved.
            folded = sorted(key for key in nodes.folded if key.startswith(f"{nodes.grouping}/"))

        pane = nodes.metric_pane  # the map or the board; None for the table
        default_metric = metrics.METRICS[0]
        metric = ""  # for the table, and for the default metric
        if pane is not None and pane.metric != default_metric:
            metric = pane.metric.name

        return SavedView(
            filter=nodes.selection,
            sort=nodes.sort,
            descending=nodes.descending,
            group=nodes.grouping,
            folded=tuple(folded),
            columns=tuple(self.columns),
            look=nodes.layout,
            metric=metric,
        )

    def show_view(self, view: SavedView) -> None:
        """Apply a view. An invalid filter or grouping is skipped with a warning."""
        nodes = self._nodes
        nodes.selection = ""
        try:
            nodes.check_filter(view.filter)
            nodes.selection = view.filter
        except SelectionError as error:
            self.context.app.warn(f"cannot apply the view's filter: {text.plain(error.message)}")

        nodes.sort = view.sort
        nodes.descending = view.descending
        nodes.grouping = ""
        try:
            nodes.group_by(view.group)
        except UsageError as error:
            self.context.app.warn(f"cannot apply the view's grouping: {text.plain(str(error))}")
        nodes.folded = frozenset(view.folded)

        self.show_columns(view.columns)
        nodes.set_layout(view.look)  # table, map or board
        if view.metric and nodes.metric_pane is not None:
            metric = metrics.BY_NAME[view.metric]
            if metric in nodes.metric_pane.metrics:  # the board shows only some metrics
                nodes.show_metric(metric)

        nodes.order()
        if nodes.selection:
            nodes.go_to_match()

    def command_view(self, query: str) -> None:
        """Show the view with this name. Raises UsageError if there is none."""
        self.show_view(self.context.views.find(query.strip()))

    def command_save(self, query: str) -> None:
        """Save the current view under this name. Raises UsageError if the name is invalid."""
        name = query.strip()
        self.context.views.save(name, self.view)
        self.context.app.notify(f"saved view {name}", timeout=3)
