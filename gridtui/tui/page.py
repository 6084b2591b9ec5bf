"""Base classes of full-screen pages, with the breadcrumbs, the `:` command line and output search.

A page's targets are the nodes that an action applies to: the marked ones, otherwise the selected ones. Its scope names
its set of actions and keys. A chunk is a piece of styled text that is shown whole or not at all. A role is the meaning
of a text, such as "warning", and decides its colour.

`StyledText` is a tuple of (text, role) pairs, and `plain` sanitises untrusted text. `TextLine.show` takes a pair for
each line: the chunks on the left, and those on the right. `context.keys` maps the names of actions to the user's own
keys, separated by commas. A replay shows a recording in place of the live fleet.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, cast

from textual import events, on
from textual.app import ComposeResult
from textual.containers import Horizontal
from textual.screen import Screen
from textual.widget import Widget
from textual.widgets import Input, Static

from ..errors import CommandError, GridtuiError, SelectionError, UsageError
from .actions import BY_NAME, SELECTED_NAMES, TIME_NAMES, TITLES, Action, Handlers, Scope, bindings
from .context import DashboardContext, get_context
from .fleet import summary
from .hints import USUAL_EXTENTS, Extent, PageHints
from .history.plots import PagePlots
from .kit.bars import TextLine
from .kit.breadcrumbs import Breadcrumbs
from .kit.completion import has_words, search_words
from .kit.inputs import Candidates, CompletingInput
from .kit.key_bar import KeyBar, key_bar_actions
from .kit.keys import format_key, list_keys
from .kit.lines import RIGHT_BUTTON, Lines
from .kit.plot import Plot
from .kit.storage import InputHistory
from .kit.table import Table, TableColumn
from .kit.text import StyledText, plain

if TYPE_CHECKING:
    from .kit.output import OutputLines  # imports exec: too slow for the first paint

LAYER = "over"
HABITUAL_PROMPTS = ("push", "filter")
"""The actions after whose key people type on without looking."""
_OPENING_ACTIONS = {"space": "du"}
"""The action that opens the page of a scope, where their names differ."""
_DIRECTORY_SCOPES = ("space", "files", "file")
"""The pages that show a directory. Users would expect a command to run there, but it runs in the home directory."""


def format_error(error: GridtuiError) -> StyledText:
    """Format an error as one line, with its position in the typed text and its hint if it has them."""
    message = plain(error.message)
    if isinstance(error, CommandError | SelectionError) and error.text:
        message = f"at {error.position + 1}: {message}"
    if not error.hint:
        return ((message, "critical"),)
    return ((message, "critical"), (f"  {plain(error.hint)}", "text"))


def _is_used_by_prompts(key: str) -> bool:
    """Whether a text input takes this key itself, so that it runs no action."""
    # Textual names keys like `slash`. If one is displayed as a single character, here `/`, it counts as typing.
    return key in ("enter", "backspace", "delete", "ctrl+d", "space") or len(format_key(key)) == 1


class CommandLine(Horizontal):
    """The `:` prompt. Closing it restores the previous focus."""

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._previous_focus: Widget | None = None
        self._targets: list[str] = []
        """The nodes that a command would have applied to when the user began to type."""

    @property
    def context(self) -> DashboardContext:
        return get_context(self)

    def compose(self) -> ComposeResult:
        context = self.context
        yield Static(":", id="colon")
        yield CompletingInput(
            complete=context.commands.complete,
            on_submit=self._enter,
            on_cancel=self.close,
            history=lambda: context.storage.history("command"),
            submits_when_left=False,  # a click on a list must not run the command
            id="line",
        )

    @property
    def line(self) -> CompletingInput:
        return self.query_one("#line", CompletingInput)

    def open(self, text: str = "", error: StyledText = ()) -> None:
        """Show the prompt and give it the focus, optionally with a text and the error in that text."""
        self._previous_focus = self.screen.focused
        self._targets = self._get_targets()
        self.display = True
        self.screen.set_focus(self.line)
        self.line.start(text)
        if error:
            self.line.show_error(error)

    def close(self) -> None:
        self.display = False
        previous = self._previous_focus
        still_exists = previous is not None and previous.is_attached
        self.screen.set_focus(previous if still_exists else None)

    def _enter(self, line: str) -> None:
        """Run the line that the user has entered. If it is invalid or fails, show it with the error."""
        if not line.strip():
            self.close()
            return
        try:
            call = self.context.commands.parse(line)
            if call.command.changes:  # it may change nodes, so it must not hit the wrong ones
                self._require_same_targets()
        except GridtuiError as error:
            self.line.show_error(format_error(error))
            return

        self.close()
        try:
            self.context.commands.run(call)
        except GridtuiError as error:
            # Reopen the line for correction. The command may already have switched screens.
            page = self.app.screen
            if isinstance(page, Page):
                page.open_command_line(line, format_error(error))
            return
        self.line.history.remember(line, kept=call.command.stored)  # only `kept` lines are written to disk

    def _get_targets(self) -> list[str]:
        return self.screen.targets if isinstance(self.screen, Page) else []

    def _require_same_targets(self) -> None:
        """Raise UsageError if a command would now apply to other nodes than when the user began to type.

        That happens if a node leaves the list and another one gets the cursor. The next call accepts the new nodes.
        """
        before = self._targets
        self._targets = self._get_targets()
        if before and not set(before).issuperset(self._targets):
            fold = self.context.fleet.fold  # writes names in short form, such as `web[01-20]`
            raise UsageError(
                f"this would now apply to {fold(self._targets)}, not {fold(before)}",
                hint="Enter runs it there, Escape cancels",
            )

    def on_descendant_blur(self) -> None:
        if self.display and not self.line.has_focus:
            self.display = False  # a click elsewhere


class Page(Screen[None]):
    """A screen with a breadcrumb. Dialogs and the help are not pages."""

    VERTICAL_BREAKPOINTS = [(0, "-tiny"), (9, "-short"), (16, "-tall")]  # noqa: RUF012 - as declared by Textual

    names_targets = False
    """Whether the key bar says to which nodes each action applies, because the page lists several."""
    shows_steps = False
    """Whether the key bar offers the next steps for the selected node's problems."""

    _breadcrumbs_visible = True
    plots: PagePlots | None = None
    is_outdated = False
    """Whether `update_view` has postponed a part of a change of state."""

    @property
    def context(self) -> DashboardContext:
        return get_context(self)

    @cached_property
    def handlers(self) -> Handlers:
        """The table of the page's actions and `:` commands, including those of its controllers and plots."""
        return Handlers(self, *self.controllers(), self.plots)

    def controllers(self) -> Sequence[object]:
        """Objects that implement more actions and commands for this page."""
        return ()

    @cached_property
    def scope(self) -> Scope:
        """The scope whose bindings the page has."""
        return next(scope for scope in TITLES if bindings(scope) == self.BINDINGS)

    def applies(self, action: str) -> bool:
        """Whether an action would do anything now. The key bar and the menu hide the others.

        This is called after every key, so keep it cheap.
        """
        return True

    def check_action(self, action: str, parameters: tuple[object, ...]) -> bool:
        """Tell Textual whether a key is active. In a replay, the keys of the plots move the replay instead."""
        return action not in TIME_NAMES or self.context.feed.replay is None

    def offers(self, action: Action) -> bool:
        """Whether the key bar and the menu should show an action now.

        The action must be allowed, its key must work, and it must have something to do.
        """
        context = self.context
        if action.changes and context.read_only:
            return False
        if action.live and context.feed.replay is not None:  # the action needs the real nodes, not a recording
            return False
        if context.browser_refusal(action.name):  # in a web browser, some actions are unavailable, such as a shell
            return False
        if not self.check_action(action.name, parameters=()):
            return False
        if isinstance(self.focused, Input):
            first_key, *_ = list_keys(action.name, context.keys)
            if _is_used_by_prompts(first_key):
                return False
        if action.name in ("fix_unit", "why_failed"):
            return any(step.action == action.name for step in self.hints.list_steps())
        return not self.ignores(action.name) and self.applies(action.name)

    def ignores(self, action: str) -> bool:
        """Whether an action of the scope "selected" has no use here: it lacks a node, or would open this page again."""
        if action not in SELECTED_NAMES or self.scope in BY_NAME[action].scopes:
            return False
        if action == _OPENING_ACTIONS.get(self.scope, self.scope):
            return True
        if action == "exec" and self.scope in _DIRECTORY_SCOPES:
            return True
        return self.get_extent(action) is not Extent.ALL and not self.targets

    @cached_property
    def hints(self) -> PageHints:
        return PageHints(self, self.scope, self.context)

    def get_extent(self, action: str) -> Extent | None:
        """Return to which nodes an action applies on this page. None if it does not concern nodes."""
        return USUAL_EXTENTS.get(action)

    @property
    def listed_nodes(self) -> Sequence[str]:
        """The nodes to which an action with `Extent.LISTED` applies."""
        return self.targets

    @on(Lines.Moved)
    @on(Lines.Filled)
    @on(events.ScreenSuspend)
    @on(events.DescendantFocus)
    def show_keys(self) -> None:
        """Update the key bar, because other actions may apply now."""
        for child in self.children:
            if isinstance(child, KeyBar):
                child.update_keys()

    def copy_choices(self) -> Sequence[tuple[str, str | Callable[[], str]]]:
        """Return more (label, text) pairs for the clipboard, such as ("output", ...).

        In place of a long text, a pair can have a function that builds it on demand.
        """
        return ()

    @on(events.Key)
    def _catch_missing_prompt(self, event: events.Key) -> None:
        """Warn about a key that opens a prompt on other screens but not on this one, and ignore the text typed next.

        A user who presses `/` from habit and types a word would otherwise run an action with each letter.
        """
        context = self.context
        for name in HABITUAL_PROMPTS:
            if event.key in list_keys(name, context.keys) and event.key not in self.active_bindings:
                self.refuse_key(name)
                return

    @on(events.Key)
    def _catch_stray_word(self, event: events.Key) -> None:
        """Keep a letter in the middle of a word from changing the selected node, and ignore the rest of the word.

        Typing `exit` would otherwise open the events, then a prompt, and run `it` on the node of some event. The keys
        that a page has had since their release are left alone, because people may press them in quick succession.
        """
        app = self.context.app
        active = self.active_bindings.get(event.key) if app.continues_word else None
        if active is None or active.binding.action not in SELECTED_NAMES:
            return
        action = BY_NAME[active.binding.action]
        is_established = self.scope in action.scopes and not action.is_added
        if action.changes and not is_established and not self.ignores(action.name):
            event.stop()
            app.drop_typing()
            app.warn(f"ignored typed text: wait a moment before you press {app.key(action.name)} ({action.text})")

    def refuse_key(self, action: str) -> None:
        """Say that an action's key does nothing here, and ignore the text that is typed next."""
        context = self.context
        context.app.drop_typing()
        context.app.warn(f"{context.key(action)} ({BY_NAME[action].text}) does nothing on this screen")

    def on_click(self, event: events.Click) -> None:
        if event.button == RIGHT_BUTTON:
            self.app.call_later(self.app.run_action, "menu")

    @on(Plot.Clicked)
    def _point_at(self, event: Plot.Clicked) -> None:
        if self.plots:
            self.plots.point_at(event.moment)

    @on(Plot.Resized)
    def _fit_plots(self) -> None:
        if self.plots:
            self.plots.update()

    def update_view(self, changed: bool) -> None:
        """Show new data. `changed` is true if states or facts changed, and not only numbers."""

    @property
    def selected_nodes(self) -> Sequence[str]:
        """The nodes under the cursor, or the node that the page shows."""
        return ()

    @property
    def targets(self) -> list[str]:
        """The nodes that an action applies to: the marked ones, otherwise the selected ones.

        On a page that shows no marks, a selected node counts for more than the marked ones.
        """
        selected = [name for name in self.selected_nodes if name in self.context.fleet.nodes]
        shows_marks = self.scope in BY_NAME["mark"].scopes
        if selected and not shows_marks:
            return selected
        return self.context.marks.targets(selected)

    @property
    def selected_time(self) -> float | None:
        """The time of the selected event, where a replay starts."""
        return None

    @property
    def breadcrumb(self) -> str:
        """The page's label in the breadcrumbs."""
        raise NotImplementedError

    @property
    def subview(self) -> str:
        """The label of the active filter or expanded panel, if any. Going back leaves it before closing the page."""
        return ""

    def close_subview(self) -> None:
        """Leave the subview."""

    @property
    def layers(self) -> tuple[str, ...]:
        return (*super().layers, LAYER)

    def _extend_compose(self, widgets: list[Widget]) -> None:
        # Add the shared widgets the way Textual adds its own, so that they exist before the first key.
        widgets.insert(0, Breadcrumbs(id="crumbs"))
        widgets += [Candidates(id="candidates"), CommandLine(id="command-line")]
        super()._extend_compose(widgets)

    def on_screen_resume(self) -> None:
        self.show_breadcrumbs()

    def show_breadcrumbs(self) -> None:
        crumbs = self.query_one_optional("#crumbs", Breadcrumbs)
        if crumbs:  # absent while the page opens or closes
            crumbs.show(self.context.navigator.breadcrumbs())
        self.show_keys()

    def status_chunks(self) -> list[StyledText]:
        """Update the status (the banner, the number of alerts and the clock), and return what the page must show of it.

        The status is normally beside the breadcrumbs, and the result is then empty. If the breadcrumbs are hidden, the
        result has the chunks of the status, for the page's first line.
        """
        context = self.context
        chunks = summary.format_status(
            context.banner, context.clock(), self.size.width, context.notifier.count, context.read_only
        )
        crumbs = self.query_one_optional("#crumbs", Breadcrumbs)
        if crumbs:
            crumbs.set_status(chunks)
            self._breadcrumbs_visible = crumbs.display
        else:  # the page is opening or closing
            self._breadcrumbs_visible = False
        return [] if self._breadcrumbs_visible else chunks

    def on_resize(self) -> None:
        self.call_after_refresh(self._resized)

    def _resized(self) -> None:
        """If the new size has hidden or revealed the breadcrumbs, move the status (see `status_chunks`)."""
        if self.query_one("#crumbs").display != self._breadcrumbs_visible:
            self.update_view(changed=False)  # now, instead of at the next regular update

    def open_command_line(self, text: str = "", error: StyledText = ()) -> None:
        self.query_one(CommandLine).open(text, error)


class OutputSearch:
    """Search and sideways scrolling, for a page that composes an `OutputLines` and `build_box()`."""

    def __init__(self, page: Page, find: Callable[[int, bool], None]) -> None:
        """`find(step, including)` goes to the next (1) or previous (-1) match.

        With `including`, it also searches the cursor's line.
        """
        self._page = page
        self._find = find

    @property
    def output(self) -> OutputLines:
        return cast("OutputLines", self._page.query_one("OutputLines"))

    def build_box(self) -> CompletingInput:
        context = self._page.context
        return CompletingInput(
            complete=lambda text: (),
            on_submit=self._search,
            on_cancel=self.close,
            history=lambda: context.storage.history("search"),
            placeholder="search in the output",
            id="search",
        )

    @property
    def box(self) -> CompletingInput:
        return self._page.query_one("#search", CompletingInput)

    def action_search(self) -> None:
        self.box.display = True
        self._page.set_focus(self.box)
        self.box.start(self.output.needle)  # the text of the previous search

    def _search(self, query: str) -> None:
        """Highlight the matches of the entered text, and go to the first one."""
        self.box.history.remember(query, kept=False)  # not on disk: search terms may contain secrets
        self.output.highlight(query)
        self.close()
        if query:
            self._go_to_match(step=1, including_cursor_line=True)

    def _go_to_match(self, *, step: int, including_cursor_line: bool) -> None:
        """Move the cursor to the next match if `step` is 1, or to the previous one if it is -1."""
        self._find(step, including_cursor_line)

    def close(self) -> None:
        self.box.display = False
        self._page.set_focus(self.output)

    def action_next_match(self) -> None:
        self._go_to_match(step=1, including_cursor_line=False)

    def action_previous_match(self) -> None:
        self._go_to_match(step=-1, including_cursor_line=False)

    def action_shift_left(self) -> None:
        self.output.shift(-1)

    def action_shift_right(self) -> None:
        self.output.shift(1)


class DetailPage(Page):
    """A page whose `#detail` line shows the last message or, without one, describes the selection."""

    _detail_message: StyledText = ()

    def show(self) -> None:
        """Redraw the page, including `show_detail`."""
        raise NotImplementedError

    def default_detail(self) -> list[StyledText]:
        """The content of the detail line when there is no message."""
        return []

    def update_view(self, changed: bool) -> None:
        self.show()

    def show_detail(self) -> None:
        chunks = [self._detail_message] if self._detail_message else self.default_detail()
        self.query_one("#detail", TextLine).show((chunks, ()))

    def set_message(self, message: str, role: str = "critical") -> None:
        """Set the message for the next redraw. An empty one clears it."""
        self._detail_message = ((plain(message), role),) if message else ()

    def show_message(self, message: str, role: str = "critical") -> None:
        """Show a message in the detail line now. An empty one clears it."""
        self.set_message(message, role)
        if self.is_mounted:
            self.show()


class TablePage[RowT](DetailPage):
    """A page with a summary line, a table with a `/` filter, a detail line and the key bar.

    Its scope needs the actions `back` and `filter_lines`.
    """

    def __init__(self, columns: Sequence[TableColumn[RowT]], key: Callable[[RowT], Hashable]) -> None:
        """`key(row)` identifies a row, so that the cursor can follow it when the rows change."""
        super().__init__()
        self.table = Table(columns, key, id="list")
        self.rows: Sequence[RowT] = ()
        """All rows, including those that the filter hides."""
        self.filter = ""
        self._empty = ""

    def summary(self) -> list[StyledText]:
        """The chunks of the first line."""
        raise NotImplementedError

    def search_text(self, row: RowT) -> str:
        """The text that the filter searches."""
        cells = (column.cell(row) for column in self.table.columns)
        return " ".join(text for text, _role in cells)

    def compose_details(self) -> ComposeResult:
        """Panes below the table."""
        return ()

    def compose(self) -> ComposeResult:
        history = InputHistory()
        yield TextLine(surface="raised", cut=True, id="summary")
        yield self.table
        yield from self.compose_details()
        yield CompletingInput(
            complete=lambda text: (),
            on_submit=self._close_filter,
            on_cancel=self.close_subview,
            history=lambda: history,
            placeholder="filter by words",
            id="search",
        )
        yield TextLine(surface="raised", cut=True, id="detail")
        yield KeyBar(key_bar_actions(self.scope), self.context.keys, id="keys")

    def on_mount(self) -> None:
        self.set_focus(self.table)
        self.show()

    def set_rows(self, rows: Sequence[RowT], empty: str = "", cursor: int | None = None) -> None:
        """Show new rows, or the text `empty` if there are none."""
        self.fill(rows, empty, cursor)
        self.show()

    def fill(self, rows: Sequence[RowT], empty: str = "", cursor: int | None = None) -> None:
        """Put the rows that match the filter into the table.

        `empty` is the text to show if `rows` is empty. `cursor` is the index of the row to select; with None, the
        cursor follows its row. Unlike `set_rows`, this does not call `show`, so `show` may use it.
        """
        self.rows = rows
        self._empty = empty
        placeholder = f"nothing matches `{self.filter}`" if rows else empty
        self.table.placeholder = ((plain(placeholder), "dim"),)

        words = search_words(self.filter)
        if words:
            rows = [row for row in rows if has_words(self.search_text(row), words)]
        self.table.set_rows(rows, cursor)

    def show(self) -> None:
        self.query_one("#summary", TextLine).show((self.summary(), self.status_chunks()))
        self.show_detail()
        self.show_keys()

    @on(Lines.Moved)
    def _clear_message(self) -> None:
        self.show_message("")

    @property
    def subview(self) -> str:
        return self.filter

    def close_subview(self) -> None:
        self._close_filter("")

    def action_filter_lines(self) -> None:
        box = self.query_one("#search", CompletingInput)
        box.display = True
        self.set_focus(box)
        box.start(self.filter)

    @on(Input.Changed, "#search")
    def _filter_typed(self, event: Input.Changed) -> None:
        if event.input.display:
            self._set_filter(event.input.value)

    def _set_filter(self, words: str) -> None:
        if words != self.filter:
            self.filter = words
            self.set_rows(self.rows, self._empty)

    def _close_filter(self, words: str) -> None:
        """Hide the filter's input, and keep `words` as the filter."""
        self.query_one("#search").display = False
        self.set_focus(self.table)
        self._set_filter(words.strip())

    def action_back(self) -> None:
        """Clear the filter if there is one, otherwise close the page."""
        if self.subview:
            self.close_subview()
        elif self.is_active:  # the key may repeat before the screen closes
            self.dismiss(None)
