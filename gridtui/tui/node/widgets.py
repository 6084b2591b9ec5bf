"""The widgets of the node screen: the overview with plots and panels, and the expanded panel."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import Any, ClassVar, cast

from textual import events, on
from textual.app import ComposeResult
from textual.binding import BindingType
from textual.containers import Vertical, VerticalScroll
from textual.message import Message
from textual.strip import Strip
from textual.widgets import Input

from ...monitor.probes import Process
from ..actions import bindings
from ..kit import text
from ..kit.bars import TextLine
from ..kit.completion import search_words
from ..kit.inputs import CompletingInput
from ..kit.lines import Lines
from ..kit.panel import Masonry, Panel
from ..kit.plot import Plot
from ..kit.storage import InputHistory
from ..kit.text import StyledText, fit, width
from ..kit.themes import palette, strip
from .panel_text import PanelData, PanelRow, PanelSpec, filter_rows, find_row
from .panels import PANELS
from .plots import CHARTS

BOXES = (
    *("why", "jobs", "plot:cpu", "processes", "plot:mem", "filesystems", "plot:net", "plot:disk", "units", "blind"),
    *("plot:gpu gpus", "plot:rtt reach", "plot:filesystems", "plot:load pressure", "cpu", "memory", "network", "disks"),
    *("temperatures", "containers", "users", "facts", "inventory", "absent", "events"),
)
"""The boxes of the overview, each with a plot or a panel or both. Those up to the disks fit 80×24."""
FULL_WIDTH_PANELS = frozenset({"why", "blind", "jobs", "events"})


class NodePanel(Panel, can_focus=True):
    """A panel in the overview. It is rebuilt only when its data changes, and hidden while empty."""

    class Chosen(Message):
        """The panel was double-clicked."""

        def __init__(self, name: str) -> None:
            super().__init__()
            self.panel_name = name

    def __init__(self, spec: PanelSpec) -> None:
        super().__init__(spec.title, id=f"panel-{spec.name}")
        self.spec = spec
        self._cache_key: object = None

    def set_data(self, data: PanelData) -> None:
        cache_key = self.spec.cache_key(data), data.status.node.name
        if cache_key == self._cache_key:
            return
        self._cache_key = cache_key
        self.show(lambda width: self.spec.overview_lines(data, width))
        if not self.display and self.has_focus:
            self.screen.focus_next()

    def get_content_height(self, container: object, viewport: object, width: int) -> int:
        height = super().get_content_height(container, viewport, width)  # type: ignore[arg-type]
        return max(0, height - 1)  # the layout adds the gap below

    def render_line(self, y: int) -> Strip:
        if y:
            return super().render_line(y)
        colours = palette(self.app)
        cells = self.size.width
        focused = self.has_focus
        hint = " Enter: expand " if focused and cells > width(self._title) + 30 else ""
        rule = "━" if focused else "─"
        space = max(0, cells - width(self._title) - 3 - width(hint))
        return strip(
            (
                ("▌" if focused else " ", "primary"),
                (fit(self._title, min(width(self._title), max(0, cells - 2))) + " ", "title"),
                (rule * space, "primary" if focused else "track"),
                (hint, "dim"),
            ),
            colours,
            cells,
        )

    def on_focus(self) -> None:
        self.refresh()

    def on_blur(self) -> None:
        self.refresh()

    def on_click(self, event: events.Click) -> None:
        if self.has_focus and event.chain > 1:
            self.post_message(self.Chosen(self.spec.name))


class NodeOverview(VerticalScroll, inherit_bindings=False):
    """All plots and panels. Scrolls with the list keys, even if no panel has the focus."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("list")]

    def compose(self) -> ComposeResult:
        known = {spec.name: spec for spec in PANELS}
        with Masonry(id="panels"):
            for box in BOXES:
                with Vertical(classes="box" + " -span" * (box in FULL_WIDTH_PANELS)):
                    for kind, _, name in (part.rpartition(":") for part in box.split()):
                        yield Plot(CHARTS[name], id=f"plot-{name}") if kind else NodePanel(known[name])

    def set_data(self, data: PanelData) -> None:
        for panel in self.query(NodePanel):
            panel.set_data(data)

    def watch_has_focus(self, _has_focus: bool) -> None:
        """No style depends on this focus. Textual would restyle every panel, three times while the page opens."""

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
    class Resized(Message):
        """The width available to rows may have changed."""

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self.rows: Sequence[PanelRow] = ()

    def set_rows(self, rows: Sequence[PanelRow], follow: bool) -> None:
        """Show these rows; with `follow` the cursor goes to the end."""
        self.rows = rows
        self.reload_lines(len(rows), len(rows) - 1 if follow else None)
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
        self._cache_key: object = None
        self._data: PanelData | None = None
        self._fresh = False

    def compose(self) -> ComposeResult:
        yield TextLine("base", id="expanded-title")
        yield TextLine("base", id="expanded-head")
        yield ExpandedLines(id="expanded-lines")
        yield TextLine("raised", id="expanded-detail")
        yield Plot(CHARTS["filesystems"], id="expanded-plot")
        yield CompletingInput(
            lambda text: (),
            self._filter_submitted,
            self.clear_filter,
            self._history,
            "filter lines by words",
            id="narrow",
        )

    @property
    def lines(self) -> ExpandedLines:
        return self.query_one(ExpandedLines)

    @property
    def filtered(self) -> bool:
        return bool(self._words)

    def open(self, spec: PanelSpec, data: PanelData) -> None:
        self.spec = spec
        self._words = ()
        self._cache_key = None
        self._fresh = True
        self.query_one(Input).display = False
        self.set_class(spec.name == "filesystems", "-plotted")
        self.lines.rows = ()
        self.lines.reload_lines(0)
        self.set_data(data)
        self.screen.set_focus(self.lines)

    def set_data(self, data: PanelData) -> None:
        self._data = data
        spec = self.spec
        width = self.lines.size.width - 3
        if spec is None or width <= 0:
            return
        cache_key = spec.cache_key(data), data.status.node.name, width, self._words
        if cache_key == self._cache_key:
            return
        self._cache_key = cache_key
        all_rows = spec.rows(data, width)
        shown = filter_rows(all_rows, self._words)
        title = f"Journal of {text.plain(data.unit)}" if spec.name == "journal" else spec.title
        count = f"{len(shown):,} of {len(all_rows):,} match {' '.join(self._words)}" if self._words else ""
        self.query_one("#expanded-title", TextLine).show(
            (
                [((title, "title"),), ((text.plain(count), "accent"),)],
                [((f"{len(all_rows):,}" if spec.show_count and all_rows and all_rows[0].key else "", "dim"),)],
            )
        )
        head = spec.header(data, width) if spec.header else ()
        line = self.query_one("#expanded-head", TextLine)
        line.display = bool(head)
        line.show(([((" ", "text"), *head)], ()))
        # A journal starts at its end and follows new lines.
        follow = spec.name == "journal" and (self._fresh or self.lines.cursor >= self.lines.count - 1)
        self._fresh = self._fresh and not (data.journal and data.journal.value)
        empty = f"nothing matches `{' '.join(self._words)}`" if all_rows else "none"
        self.lines.placeholder = ((text.plain(empty), "dim"),)
        self.lines.set_rows(shown, follow)
        self._show_command()

    @property
    def process(self) -> Process | None:
        """The process under the cursor."""
        item = self.lines.item if self.spec and self.spec.name == "processes" else None
        return item[0] if item else None

    @on(Lines.Moved)
    def _show_command(self) -> None:
        line = self.query_one("#expanded-detail", TextLine)
        width = max(8, self.size.width - 2)
        line.set_class(self.process is not None, "-shown")
        process = self.process
        if process:
            command = text.plain(process.command) or "no command line"
            first = text.window(command, 0, width)
            line.show(*(([((part, "text"),)], ()) for part in (first, fit(command[len(first) :], width))))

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
        self._close()

    @on(Input.Changed, "#narrow")
    def _typing(self, event: Input.Changed) -> None:
        event.stop()
        self._set_filter(event.value)

    def _filter_submitted(self, words: str) -> None:
        # Journal searches may be sensitive, so they are not stored.
        self.query_one(CompletingInput).history.remember(words, kept=False)
        self._set_filter(words)
        self._close()

    def _set_filter(self, value: str) -> None:
        self._words = search_words(value)
        if self._data is not None:
            self.set_data(self._data)

    def _close(self) -> None:
        self.query_one(Input).display = False
        self.screen.set_focus(self.lines)
