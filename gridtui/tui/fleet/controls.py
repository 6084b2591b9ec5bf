"""The fleet screen's controllers for the filter, marks, columns and saved views."""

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
FILTER_DELAY, LARGE_FILTER_DELAY = 0.03, 0.15
"""Seconds without a key press after which a filter is applied."""


class FilterControls:
    """The filter box. While its text is invalid, the last valid filter stays active."""

    def __init__(self, page: Page, nodes: NodeView) -> None:
        self._page = page
        self._nodes = nodes
        self.context = nodes.context
        self._before = ""
        """The filter that was active when the box was opened."""

    def show_status(self) -> None:
        """Show the number of matches beside the text, or mark the text as invalid."""
        invalid = self._nodes.filter_error is not None
        self._box.set_class(invalid, "-invalid")
        total = len(self.context.fleet.nodes)
        self._box.note = (
            summary.format_matches(len(self._nodes.shown), total) if self._nodes.selection and not invalid else ""
        )

    def filter_box(self) -> CompletingInput:
        context = self.context
        return CompletingInput(
            self._complete,
            self._entered,
            self.action_clear,
            lambda: context.storage.history("filter"),
            "a name, label, reason, user or system; free, reboot, kernel; or a selection:  @web & load>4",
            id="filter",
        )

    def _complete(self, query: str) -> list[Completion]:
        """Complete a selection, or the last of several search words as a node name."""
        if self._nodes.search.is_selection(query):
            return complete(query, self.context.selection_index)
        before, blank, last = query.rpartition(" ")
        if not before.strip():
            return complete(query, self.context.selection_index)
        names = best_matches(last, self.context.selection_index.nodes.items()) if last else []
        return [Completion(f"{before}{blank}{name}", name, about) for name, about in names]

    @property
    def _box(self) -> CompletingInput:
        return self._page.query_one("#filter", CompletingInput)

    def action_filter(self) -> None:
        self._page.add_class("-filtering")
        self._box.display = True
        self._page.set_focus(self._box)
        self._before = self._nodes.selection
        self._box.start(self._nodes.selection)
        self._box.select_all()  # typing replaces the filter, an arrow key edits it

    def command_filter(self, query: str) -> None:
        """Raises SelectionError."""
        query = query.strip()
        self._nodes.check_filter(query)
        self.context.navigator.forward.clear()
        if self._page.has_class("-filtering"):
            self._close()
        self._nodes.filter_error = None
        self._show(query)

    def _show(self, query: str) -> None:
        """Apply a filter and select its first match. Clearing the filter keeps the selected node."""
        selected = self._nodes.pane.node if self._nodes.selection else None
        self._nodes.selection = query
        self._nodes.order()
        self._nodes.go_to_match(selected)
        self._page.show_breadcrumbs()

    def action_clear(self) -> None:
        if self._page.has_class("-filtering"):
            self._apply(self._box.value.strip())  # apply text that is still being debounced
        if self._nodes.selection or self._page.has_class("-filtering"):
            left = self._nodes.selection
            if left:
                self.context.navigator.forward.push(ForwardStep(left, lambda: self.command_filter(left)))
            self._close()
            self._show("")

    def text_changed(self, text: str) -> None:
        query = text.strip()
        delay = LARGE_FILTER_DELAY if len(self.context.fleet.nodes) > LARGE_FLEET else FILTER_DELAY
        self._page.set_timer(delay, lambda: self._apply(query))

    def _entered(self, line: str) -> None:
        query = line.strip()
        self._apply(query)
        if self._nodes.selection == query:
            self._box.history.remember(query)
            if self._nodes.has_words and self._nodes.search.names_column:
                self._nodes.set_layout("table")
            self._close()

    def _apply(self, query: str) -> None:
        if self._box.value.strip() != query or not self._page.has_class("-filtering"):
            return  # superseded by further typing
        try:
            self._nodes.check_filter(query)
        except SelectionError as error:
            if (
                self._nodes.selection
                and query.startswith(self._nodes.selection)
                and not self._nodes.search.is_selection(self._nodes.selection)
            ):
                self._show(self._before)  # the `load` of `load>` was not a search word
            self._nodes.filter_error = error
            self._nodes.on_change()
            self._box.show_error(format_error(error))  # the completions cover the detail line
            return
        self._nodes.filter_error = None
        if query != self._nodes.selection:
            self.context.navigator.forward.clear()
            self._show(query)
        else:
            self._nodes.on_change()

    def _close(self) -> None:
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
        names = self._nodes.selected_nodes
        if event.extend:
            self.action_mark_range()
        elif (name := self._nodes.node) is not None:
            self.mark_one(name)
        elif names:
            self.context.marks.toggle_all(names)
            self.redraw()

    def action_mark(self) -> None:
        names = self._nodes.selected_nodes
        marks = self.context.marks
        if names:
            marks.toggle_all(names)
            if names[0] in marks:
                self._anchor = names[0]
            if isinstance(self._nodes.body, Lines):
                self._nodes.body.advance()
            self.redraw()

    def command_mark(self, query: str) -> None:
        """Raises SelectionError."""
        if not query.strip():
            self.action_mark()
        else:
            self.context.marks.add(self.context.fleet.selector.select(query))
            self.redraw()

    def action_mark_range(self) -> None:
        names = self._nodes.selected_nodes
        if names:
            self.context.marks.add(names)  # a range upwards ends at a group's last node
            self.mark_to(names[-1])

    def mark_to(self, name: str) -> None:
        """Mark the visible nodes from the last mark to this node."""
        shown = self._nodes.shown
        if name in shown:
            there = shown.index(name)
            here = shown.index(self._anchor) if self._anchor in shown else there
            self.context.marks.add(shown[min(here, there) : max(here, there) + 1])
            self._anchor = name
            self.redraw()

    def mark_one(self, name: str) -> None:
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
        """Raises SelectionError."""
        self._compare(self.context.fleet.selector.select(query) if query.strip() else self.context.marks.names)

    def _compare(self, names: Sequence[str]) -> None:
        from . import compare

        try:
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
        names = self.context.storage.get("columns").get("names")
        if isinstance(names, list) and (known := [name for name in names if name in BY_NAME]):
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
        """Parse a list such as `state,name,cpu`. Raises SettingsError."""
        self.choose_columns(
            list(dict.fromkeys(validate_columns([part for part in query.replace(",", " ").split() if part])))
        )

    @property
    def view(self) -> SavedView:
        metric = self._nodes.metric_pane.metric if self._nodes.metric_pane is not None else None
        return SavedView(
            self._nodes.selection,
            self._nodes.sort,
            self._nodes.descending,
            self._nodes.grouping,
            tuple(
                sorted(
                    key
                    for key in self._nodes.folded
                    if self._nodes.grouping and key.startswith(f"{self._nodes.grouping}/")
                )
            ),
            tuple(self.columns),
            self._nodes.layout,
            metric.name if metric is not None and metric != metrics.METRICS[0] else "",
        )

    def show_view(self, view: SavedView) -> None:
        """Apply a view. An invalid filter or grouping is skipped with a warning."""
        self._nodes.selection = ""
        try:
            self._nodes.check_filter(view.filter)
            self._nodes.selection = view.filter
        except SelectionError as error:
            self.context.app.warn(f"cannot apply the view's filter: {text.plain(error.message)}")
        self._nodes.sort = view.sort
        self._nodes.descending = view.descending
        self._nodes.grouping = ""
        try:
            self._nodes.group_by(view.group)
        except UsageError as error:
            self.context.app.warn(f"cannot apply the view's grouping: {text.plain(str(error))}")
        self._nodes.folded = frozenset(view.folded)
        self.show_columns(view.columns)
        self._nodes.set_layout(view.look)
        if (
            view.metric
            and self._nodes.metric_pane is not None
            and metrics.BY_NAME[view.metric] in self._nodes.metric_pane.metrics
        ):
            self._nodes.show_metric(metrics.BY_NAME[view.metric])
        self._nodes.order()
        if self._nodes.selection:
            self._nodes.go_to_match()

    def command_view(self, query: str) -> None:
        """Raises UsageError."""
        self.show_view(self.context.views.find(query.strip()))

    def command_save(self, query: str) -> None:
        """Raises UsageError."""
        name = query.strip()
        self.context.views.save(name, self.view)
        self.context.app.notify(f"saved view {name}", timeout=3)
