"""The widgets of the node screen: the overview with plots and panels, and the expanded panel.

A `PanelSpec` defines a panel, and builds its rows from `PanelData`. Text is made of chunks, a chunk is a tuple of
(text, role) pairs, and the theme turns a role into a colour. `TextLine.show` takes each line as (left chunks, right
chunks). `text.plain` removes control characters from a text.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import Any, ClassVar, cast

from textual import events, on
from textual.app import ComposeResult
from textual.binding import BindingType
from textual.containers import Grid, Horizontal, Vertical, VerticalScroll
from textual.geometry import Size
from textual.message import Message
from textual.strip import Strip
from textual.widgets import Input

from ...monitor.probes import Process
from ..actions import bindings
from ..kit import text
from ..kit.bars import TextLine
from ..kit.completion import search_words
from ..kit.inputs import CompletingInput
from ..kit.lines import RIGHT_BUTTON, Lines
from ..kit.panel import Panel
from ..kit.plot import Plot
from ..kit.storage import InputHistory
from ..kit.text import Span, StyledText, fit, width
from ..kit.themes import CLICKED_KEY, palette, strip
from .panel_text import MAX_LINES, PanelData, PanelRow, PanelSpec, filter_rows, find_row
from .panels import GPUS, MINOR_PANELS, PROBLEMS, PROCESSES
from .plots import CHARTS

MAIN_PLOTS = ("cpu", "mem", "gpu")
"""The plots of the overview. The others are below their expanded panels."""
_TITLE_WIDTH = 18
"""The cells for the title of a closed panel."""


class NodePanel(Panel, can_focus=True):
    """An open panel in the overview. It is rebuilt only when its data changes, and hidden while empty."""

    class Chosen(Message):
        """The panel was clicked to expand it."""

        def __init__(self, name: str) -> None:
            super().__init__()
            self.panel_name = name

    def __init__(self, spec: PanelSpec) -> None:
        super().__init__(spec.title, id=f"panel-{spec.name}")
        self.spec = spec
        self._cache_key: object = None
        self._was_clicked = False

    def set_data(self, data: PanelData) -> None:
        """Show new data if it changes this panel. A panel that becomes empty passes the focus on."""
        spec = self.spec
        layout = data.large_lines, spec.has_problem(data), spec.plot in data.plotted
        cache_key = spec.cache_key(data), data.status.node.name, layout
        if cache_key == self._cache_key:
            return
        self._cache_key = cache_key
        self.show_data(data)
        is_empty = not self.display  # `show` hides a panel that has no lines
        if is_empty and self.has_focus:
            self.screen.focus_next()

    def show_data(self, data: PanelData) -> None:
        self.show(lambda width: self.spec.list_lines(data, width, MAX_LINES))

    def get_content_height(self, container: Size, viewport: Size, width: int) -> int:
        """Return the height without an empty line at the end. The style sheet adds one where there is room."""
        super().get_content_height(container, viewport, width)  # fits the lines to the width
        return self.title_height + len(self._lines)

    def render_line(self, y: int) -> Strip:
        """Draw line `y`. The first one has the title and a rule, which is heavier while the panel has the focus."""
        if y != 0:
            return super().render_line(y)

        panel_width = self.size.width
        title = fit(self._title, min(width(self._title), max(0, panel_width - 2)))
        margins = 3  # the cursor, the space after the title, and a free cell at the right edge
        rule_width = max(0, panel_width - width(title) - margins)
        rule = ("━" * rule_width, "primary") if self.has_focus else ("─" * rule_width, "track")
        return strip((self._cursor, (title + " ", "title"), rule), palette(self.app), cells=panel_width)

    @property
    def _cursor(self) -> Span:
        return "▌" if self.has_focus else " ", "primary"

    def on_focus(self) -> None:
        self.refresh()

    def on_blur(self) -> None:
        self.refresh()

    def on_click(self, event: events.Click) -> None:
        """Expand the panel after a click on its first line, or a double click elsewhere."""
        hits_button = CLICKED_KEY in event.style.meta
        if event.button == RIGHT_BUTTON or hits_button:
            return
        # The first half of a double click may have been on the previous screen.
        is_chosen = event.y == 0 if event.chain == 1 else self._was_clicked
        self._was_clicked = True
        if is_chosen:
            self.post_message(self.Chosen(self.spec.name))


class LargePanel(NodePanel):
    """A panel that grows with the terminal. Its height is fixed, so that a late result does not move the others."""

    def show_data(self, data: PanelData) -> None:
        def list_lines(width: int) -> list[StyledText]:
            lines = self.spec.list_lines(data, width, data.large_lines)
            title_count = 1 if self.spec.header else 0
            missing_count = title_count + data.large_lines - len(lines)
            return lines + [()] * missing_count if lines else []

        self.show(list_lines)


class MinorPanel(NodePanel):
    """A panel that is closed, and takes a single line, unless it has a problem."""

    title_height = 0

    def show_data(self, data: PanelData) -> None:
        is_open = self.spec.has_problem(data)
        if is_open != self.has_class("-open"):
            self.set_class(is_open, "-open")
            self.title_height = 1 if is_open else 0
            self._lines = []  # makes `show` ask for a new layout
        if is_open:
            super().show_data(data)
        else:
            self.show(lambda width: self._list_closed_lines(data, width))

    def _list_closed_lines(self, data: PanelData, width: int) -> list[StyledText]:
        summary = self.spec.format_summary(data, width)
        return [summary] if summary else []

    def render_line(self, y: int) -> Strip:
        if self.has_class("-open") or not self._lines:
            return super().render_line(y)
        title = (fit(self._title, _TITLE_WIDTH), "primary")
        surface = "cursor" if self.has_focus else "base"
        return strip((self._cursor, title, *self._lines[0]), palette(self.app), self.size.width, surface)


class NodeOverview(VerticalScroll, inherit_bindings=False):
    """The problems, the main plots, the processes and GPUs, and the minor panels. It scrolls with the list keys."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("list")]

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._minor_panels = [MinorPanel(spec) for spec in MINOR_PANELS]

    def compose(self) -> ComposeResult:
        yield NodePanel(PROBLEMS)
        yield Horizontal(*(Plot(CHARTS[name], id=f"plot-{name}") for name in MAIN_PLOTS), id="plots")
        yield Horizontal(LargePanel(PROCESSES), LargePanel(GPUS), id="large")
        yield Grid(*self._minor_panels, id="minor")

    def set_data(self, data: PanelData) -> None:
        for panel in self.query(NodePanel):
            panel.set_data(data)

        # The panels that are open come first.
        grid = self.query_one("#minor")
        in_order = sorted(self._minor_panels, key=lambda panel: not panel.has_class("-open"))
        if in_order != list(grid.children):
            grid.sort_children(key=in_order.index)  # type: ignore[arg-type]

    def watch_has_focus(self, _has_focus: bool) -> None:
        """Do nothing when the focus changes, because no style depends on it.

        Textual's own method would restyle every panel, three times while the page opens.
        """

    # ---- scrolling ----

    def action_up(self) -> None:
        self.scroll_relative(y=-1, animate=False)

    def action_down(self) -> None:
        self.scroll_relative(y=1, animate=False)

    def action_page_up(self) -> None:
        self.scroll_relative(y=1 - self.size.height, animate=False)

    def action_page_down(self) -> None:
        self.scroll_relative(y=self.size.height - 1, animate=False)

    def action_first(self) -> None:
        self.scroll_to(y=0, animate=False)

    def action_last(self) -> None:
        self.scroll_to(y=self.max_scroll_y, animate=False)


class ExpandedLines(Lines):
    """The rows of the expanded panel, as a list with a cursor."""

    class Resized(Message):
        """The width available to rows may have changed."""

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self.rows: Sequence[PanelRow] = ()

    def set_rows(self, rows: Sequence[PanelRow], follow: bool) -> None:
        """Show these rows; with `follow` the cursor goes to the end."""
        self.rows = rows
        self.reload_lines(len(rows), cursor=len(rows) - 1 if follow else None)
        # The scroll range is known only after the next layout.
        self.call_after_refresh(self._show_cursor)

    def line_key(self, index: int) -> Hashable:
        return self.rows[index].key or None

    def find(self, subject: Hashable) -> int | None:
        return find_row(self.rows, cast("str", subject))

    def parts(self, index: int) -> StyledText:
        return self.rows[index].parts

    @property
    def key(self) -> str:
        """The key of the row under the cursor."""
        return self.rows[self.cursor].key if self.cursor < len(self.rows) else ""

    @property
    def item(self) -> Any:
        """The value under the cursor, or None."""
        return self.rows[self.cursor].item if self.cursor < len(self.rows) else None

    def on_resize(self, event: events.Resize) -> None:
        super().on_resize(event)
        self.post_message(self.Resized())


class ExpandedPanel(Vertical):
    """Shows one panel as a full-screen list with a filter."""

    def __init__(self, history: Callable[[], InputHistory], *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._history = history
        self.spec: PanelSpec | None = None
        self._words: tuple[str, ...] = ()
        """The words of the filter."""
        self._cache_key: object = None
        self._data: PanelData | None = None
        self._awaits_journal = False
        """Whether no journal has arrived since the panel was opened."""

    def compose(self) -> ComposeResult:
        yield TextLine(surface="base", id="expanded-title")
        yield TextLine(surface="base", id="expanded-head")
        yield ExpandedLines(id="expanded-lines")
        yield TextLine(surface="raised", id="expanded-detail")
        yield Plot(CHARTS["filesystems"], id="expanded-plot")
        yield CompletingInput(
            complete=lambda text: (),
            on_submit=self._filter_submitted,
            on_cancel=self.clear_filter,
            history=self._history,
            placeholder="filter lines by words",
            id="narrow",
        )

    @property
    def lines(self) -> ExpandedLines:
        return self.query_one(ExpandedLines)

    @property
    def filtered(self) -> bool:
        return bool(self._words)

    def open(self, spec: PanelSpec, data: PanelData) -> None:
        """Switch to the panel `spec`, without a filter, and give the focus to its list."""
        self.spec = spec
        self._words = ()
        self._cache_key = None
        self._awaits_journal = True
        self.query_one(Input).display = False
        self.set_class(bool(spec.plot), "-plotted")  # the style sheet shows the plot only with this class
        # Drop the rows of the previous panel, so that the cursor starts at the top.
        self.lines.rows = ()
        self.lines.reload_lines(count=0)
        self.set_data(data)
        self.screen.set_focus(self.lines)

    def set_data(self, data: PanelData) -> None:
        """Show new data. The rows are built again only if their data, the node, the width or the filter has changed."""
        self._data = data
        spec = self.spec
        row_width = self.lines.size.width - 3  # without the cursor, the marker and the scrollbar
        if spec is None or row_width <= 0:  # not opened or not laid out yet
            return
        cache_key = (spec.cache_key(data), data.status.node.name, row_width, self._words)
        if cache_key == self._cache_key:
            return
        self._cache_key = cache_key

        all_rows = spec.rows(data, row_width)
        shown_rows = filter_rows(all_rows, self._words)
        self._show_title(spec, data, all_rows, len(shown_rows))
        self._show_column_titles(spec.header(data, row_width) if spec.header else ())

        # A journal starts at its end, and follows new lines while the cursor is there.
        is_at_end = self.lines.cursor >= self.lines.count - 1
        follow = spec.name == "journal" and (self._awaits_journal or is_at_end)
        has_journal_arrived = data.journal and data.journal.value  # without a value, it is only a message
        if has_journal_arrived:
            self._awaits_journal = False

        words = " ".join(self._words)
        placeholder = f"nothing matches `{words}`" if all_rows else "none"
        self.lines.placeholder = ((text.plain(placeholder), "dim"),)
        self.lines.set_rows(shown_rows, follow)
        self._show_command()

    def _show_title(self, spec: PanelSpec, data: PanelData, all_rows: Sequence[PanelRow], match_count: int) -> None:
        """Show the panel's title and the filter's matches on the left, and the number of rows on the right."""
        title = "Journal of " + text.plain(data.unit) if spec.name == "journal" else spec.title
        matches = ""
        if self._words:
            words = " ".join(self._words)
            matches = text.plain(f"{match_count:,} of {len(all_rows):,} match {words}")
        total = ""
        if spec.show_count and all_rows and all_rows[0].key:  # a row without a key is only a message
            total = f"{len(all_rows):,}"

        left = [((title, "title"),), ((matches, "accent"),)]
        right = [((total, "dim"),)]
        self.query_one("#expanded-title", TextLine).show((left, right))

    def _show_column_titles(self, titles: StyledText) -> None:
        line = self.query_one("#expanded-head", TextLine)
        line.display = bool(titles)
        indented = ((" ", "text"), *titles)
        line.show(([indented], ()))

    @property
    def process(self) -> Process | None:
        """The process under the cursor, if this is the process list."""
        if self.spec is None or self.spec.name != "processes":
            return None
        item = self.lines.item
        if not item:
            return None
        process, _branch = item  # the branch is the lines that connect it to its parent in the tree
        return cast("Process", process)

    @on(Lines.Moved)
    def _show_command(self) -> None:
        """Show the command line of the selected process in two lines below the list."""
        detail = self.query_one("#expanded-detail", TextLine)
        process = self.process
        detail.set_class(process is not None, "-shown")
        if process is None:
            return

        line_width = max(8, self.size.width - 2)
        command = text.plain(process.command) or "no command line"
        start = text.window(command, start=0, width=line_width)  # as much as fits on the first line
        rest = fit(command[len(start) :], line_width)  # truncated if it does not fit on the second
        first_line = [((start, "text"),)]
        second_line = [((rest, "text"),)]
        detail.show((first_line, ()), (second_line, ()))

    @on(ExpandedLines.Resized)
    def _resized(self) -> None:
        if self._data is not None:
            self.set_data(self._data)

    # ---- filter ----

    def open_filter(self) -> None:
        box = self.query_one(CompletingInput)
        box.display = True
        self.screen.set_focus(box)
        box.start(" ".join(self._words))

    def clear_filter(self) -> None:
        self._set_filter("")
        self._close_filter()

    @on(Input.Changed, "#narrow")
    def _typing(self, event: Input.Changed) -> None:
        event.stop()
        self._set_filter(event.value)

    def _filter_submitted(self, words: str) -> None:
        # Journal searches may be sensitive. With `kept=False`, the history has them in memory, but not on disk.
        self.query_one(CompletingInput).history.remember(words, kept=False)
        self._set_filter(words)
        self._close_filter()

    def _set_filter(self, value: str) -> None:
        self._words = search_words(value)
        if self._data is not None:
            self.set_data(self._data)

    def _close_filter(self) -> None:
        self.query_one(Input).display = False
        self.screen.set_focus(self.lines)
