"""A scrolling list with a cursor that builds only visible lines and repaints only changed ones.

Textual's tables repaint every visible row when one cell changes. This list uses the line API, and caches each line
until its text, the width, the cursor or the theme changes.

Each line has a "line key", such as a node's name, that identifies it when the list is reordered. A line is "displaced"
if an update has just moved it away from under the cursor. A key that is pressed right after that was still meant
for the displaced line.

`StyledText` is a tuple of (text, role) pairs. A role, such as "accent", names the style of the text, and a surface,
such as "raised", names its background. `strip` draws such text as one line.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from typing import ClassVar

from textual import events
from textual.binding import BindingType
from textual.geometry import Region, Size
from textual.message import Message
from textual.scroll_view import ScrollView
from textual.strip import Strip
from textual.widget import Widget

from ..actions import bindings
from .text import StyledText
from .themes import Palette, palette, strip

REACTION_TIME = 0.3
"""Seconds for which keys still apply to the previous line after another one has moved under the cursor."""
IDLE_TIMEOUT = 60.0
"""Seconds without input after which the cursor returns to the top instead of following its line out of view.

This keeps the worst nodes visible.
"""
FRAME_INTERVAL = 0.04
"""Seconds between frames of a background repaint."""
MARK = "*"
RIGHT_BUTTON = 3


class Lines(ScrollView, can_focus=True, inherit_bindings=False):
    """A list of `count` lines. Subclasses implement `parts`."""

    ALLOW_SELECT = False
    BINDINGS: ClassVar[list[BindingType]] = [*bindings("list")]
    HEADER_LINES: ClassVar[int] = 0
    """The number of fixed lines above the list."""
    LINES_PER_FRAME: ClassVar[int] = 32
    """The size of a background repaint: about 5 ms, including Textual's work."""

    class Moved(Message):
        """The cursor moved to another line."""

    class Filled(Message):
        """The list got its first lines."""

    class Chosen(Message):
        """The line under the cursor was clicked again."""

    class Marked(Message):
        """A line was clicked with a modifier key."""

        def __init__(self, extend: bool) -> None:
            super().__init__()
            self.extend = extend
            """Shift was held: mark the range from the last mark."""

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._count = 0
        self._cursor = 0
        self._cursor_key: Hashable = None
        self._displaced: tuple[Hashable, float] = (None, 0.0)
        """The key of the displaced line, or None, and the time until which input still applies to that line."""
        self._last_input: float | None = None
        """The time of the last key or deliberate cursor move."""
        self._saved_top: int | None = None
        """The scroll position before the widget shrank."""
        self._line_cache: dict[int, StyledText] = {}
        """The text of the visible lines, by index."""
        self._strips: dict[int, tuple[tuple[object, ...], Strip]] = {}
        """For each row of the widget, all that its look depends on, and the drawn row."""
        self._unpainted: dict[int, None] = {}
        """The indices of the lines that wait for a repaint, as an ordered set."""
        self._painting = False
        self._placeholder: StyledText = ()

    @property
    def placeholder(self) -> StyledText:
        """Shown while the list is empty."""
        return self._placeholder

    @placeholder.setter
    def placeholder(self, content: StyledText) -> None:
        if content != self._placeholder:
            self._placeholder = content
            if not self._count:
                self.refresh()

    # ---- for subclasses ----

    def parts(self, index: int) -> StyledText:
        """The text of a line, without cursor and marker."""
        raise NotImplementedError

    def cells(self, index: int) -> list[tuple[str, str]]:
        """The (title, value) pairs of a line, for the clipboard. By default, the visible text split at its gaps."""
        text = "".join(content for content, _ in self.parts(index))
        return [("", value) for value in re.split(r" {2,}", text.strip())]

    def line_key(self, index: int) -> Hashable:
        """The identity of a line, such as a node name, or None. The cursor follows it when lines are reordered."""
        return index

    def find(self, key: Hashable) -> int | None:
        """Return the index of the line with this key, or None if there is no such line."""
        if self._cursor < self._count and self.line_key(self._cursor) == key:
            return self._cursor
        for index in range(self._count):
            if self.line_key(index) == key:
                return index
        return None

    def top(self) -> int:
        """The initial position of the cursor."""
        return 0

    def surface(self, index: int) -> str:
        """The background of a line that is not under the cursor."""
        return "base"

    def marker(self, index: int) -> str:
        """The character between the cursor and the text that shows whether a line is marked."""
        return " "

    def heading(self, y: int) -> StyledText:
        """The text of a header line."""
        raise NotImplementedError

    def can_stop(self, index: int) -> bool:
        """Whether the cursor may stop on a line."""
        return True

    # ---- lines ----

    @property
    def count(self) -> int:
        return self._count

    @property
    def cursor(self) -> int:
        """The index of the selected line; 0 in an empty list."""
        return self._cursor

    def reload_lines(self, count: int, cursor: int | None = None, at_once: bool = True) -> None:
        """Update the list after its content changed. The cursor follows its line unless `cursor` is given.

        `at_once` repaints in a single frame, for changes that the user is waiting for.
        """
        before = self._cursor
        was_visible = self._in_view(self._cursor)
        if count != self._count:
            if self._count == 0:
                self.post_message(self.Filled())
            self._count = count
            self.virtual_size = Size(self.size.width, count + self.HEADER_LINES)

        wanted = self._follow_cursor() if cursor is None else cursor
        self._cursor = self._nearest_stop(max(0, min(count - 1, wanted)), direction=1)
        self._track_cursor(automatic=cursor is None)
        if self._cursor != before:
            if was_visible or cursor is not None:  # do not scroll back to a cursor that the user has scrolled away from
                self._show_cursor()
            self.post_message(self.Moved())

        self.update_lines()
        if at_once and self._unpainted:
            self.refresh()  # all lines now, instead of a few per frame

    def _follow_cursor(self) -> int:
        """Return where the cursor belongs after the content changed. Usually that is the new position of its line."""
        if self._last_input is None:
            return self.top()  # the user has not used the list yet
        index = None if self._cursor_key is None else self.find(self._cursor_key)
        if index is None:
            return self._cursor  # its line is gone or has no key, so it keeps its position

        is_idle_at_top = self.scroll_offset.y == 0 and time.monotonic() - self._last_input >= IDLE_TIMEOUT
        if is_idle_at_top and not self._in_view(index):
            return self.top()
        return index

    def _in_view(self, index: int) -> bool:
        first, last = self._visible()
        return first <= index < last

    def _track_cursor(self, automatic: bool = False) -> None:
        """Record which line is now under the cursor.

        `automatic` means that an update, not the user, put it there. The previous line then counts as displaced.
        """
        key = self.line_key(self._cursor) if self._cursor < self._count else None
        if key == self._cursor_key:
            return
        previous_key = self._cursor_key
        self._cursor_key = key
        # A line that has only changed its key is not displaced, if a subclass's `find` still knows its old key.
        is_displaced = automatic and previous_key is not None and self.find(previous_key) != self._cursor
        self._note_displaced(previous_key if is_displaced else None)

    def _note_displaced(self, key: Hashable) -> None:
        """Let input apply to the line with this key for `REACTION_TIME`. None means that no line is displaced."""
        self._displaced = key, time.monotonic() + REACTION_TIME

    def pin_cursor(self) -> None:
        """Treat the cursor's position as the user's choice: it follows its line, and keys apply to it."""
        self._last_input = time.monotonic()
        self._note_displaced(None)

    @property
    def removed_key(self) -> Hashable:
        """The key of the line that an update has just removed from under the cursor; None after `REACTION_TIME`."""
        key, until = self._displaced
        is_recent = key is not None and time.monotonic() < until
        if is_recent and self.find(key) is None:
            return key
        return None

    def on_key(self) -> None:
        """Before a key takes effect, move the cursor back to the line that the user last saw under it."""
        self._last_input = time.monotonic()
        displaced_key, until = self._displaced
        if displaced_key is None or self._last_input >= until:
            return
        index = self.find(displaced_key)
        if index is not None:
            self.move_cursor(index)

    def update_lines(self) -> None:
        """Rebuild the visible lines, and repaint the changed ones over several frames."""
        # Some lists load their lines lazily, and a line has no key until it is loaded. So ask for a missing key again.
        if self._cursor_key is None and self._cursor < self._count:
            self._cursor_key = self.line_key(self._cursor)

        first, last = self._visible()
        fresh = {index: self.parts(index) for index in range(first, last)}
        changed = [index for index, parts in fresh.items() if self._line_cache.get(index) != parts]
        has_lost_lines = any(index >= self._count for index in self._line_cache)
        self._line_cache = fresh
        if has_lost_lines:
            self.refresh()  # repaint the whole widget, which also clears the rows below the new end
        else:
            self.repaint(changed)

    def repaint(self, changed: Iterable[int]) -> None:
        """Repaint lines, a few per frame."""
        self._unpainted.update(dict.fromkeys(changed))
        if not self._painting:
            self._paint()

    def _paint(self) -> None:
        """Repaint the next batch of waiting lines, and set a timer for the rest."""
        batch = list(self._unpainted)[: self.LINES_PER_FRAME]
        for index in batch:
            del self._unpainted[index]
        if batch:  # one call for all lines costs much less than one for each
            first_y = self.HEADER_LINES - self.scroll_offset.y
            width = self.size.width
            self.refresh(*(Region(0, first_y + index, width, 1) for index in batch))
        self._painting = bool(self._unpainted)
        if self._painting:
            self.set_timer(FRAME_INTERVAL, self._paint)

    def _visible(self) -> tuple[int, int]:
        """Return the index of the first visible line, and the index after the last one."""
        first = max(0, self.scroll_offset.y)
        end = min(self._count, first + self.size.height - self.HEADER_LINES)
        return first, max(first, end)

    def repaint_line(self, index: int) -> None:
        self.refresh_line(index + self.HEADER_LINES)

    def render_line(self, y: int) -> Strip:
        """Draw row `y` of the widget, or take it from the cache if nothing about it has changed."""
        colours = palette(self.app)
        index = y - self.HEADER_LINES + self.scroll_offset.y
        width = self.scrollable_content_region.width
        if y < self.HEADER_LINES:
            return strip(self.heading(y), colours, width, surface="raised")
        if index >= self._count:
            is_placeholder_row = self._count == 0 and index == 0
            content = (("  ", "text"), *self.placeholder) if is_placeholder_row else ()
            return strip(content, colours, width)

        parts = self._line_cache.get(index)
        if parts is None:
            parts = self.parts(index)
            self._line_cache[index] = parts
        selected = index == self._cursor
        if not selected:
            surface = self.surface(index)
        elif self.has_focus:
            surface = "cursor"
        else:
            surface = "cursor-blurred"
        marker = self.marker(index)

        look = (parts, surface, width, colours, marker)
        if y in self._strips:
            cached_look, cached_line = self._strips[y]
            if cached_look == look:
                return cached_line
        line = self._draw(parts, colours, width, surface, selected, marker)
        self._strips[y] = (look, line)
        return line

    def _draw(
        self, parts: StyledText, colours: Palette, cells: int, surface: str, selected: bool, marker: str
    ) -> Strip:
        """Draw one line: the cursor, the marker and the text."""
        cursor = "▌" if selected else " "
        return strip(((cursor, "primary"), (marker, "accent"), *parts), colours, cells, surface)

    # ---- cursor ----

    def move_cursor(self, index: int) -> None:
        """Move the cursor to a line and scroll it into view."""
        if not self._count:
            return
        self.pin_cursor()
        direction = 1 if index >= self._cursor else -1
        index = self._nearest_stop(max(0, min(self._count - 1, index)), direction)
        if index == self._cursor:
            # Line 0 may be a group's header, on which the cursor cannot stop. Scroll it into view all the same.
            if index <= 1:
                self.scroll_to(y=0, animate=False)
            return
        before = self._cursor
        self._cursor = index
        self._track_cursor()
        self.repaint_line(before)
        self.repaint_line(index)
        self._show_cursor()
        self.post_message(self.Moved())

    def _nearest_stop(self, index: int, direction: int) -> int:
        """Return the first line from `index` on where the cursor may stop.

        Search in `direction` (1 or -1), and then the other way. If there is no such line, return `index`.
        """
        for step in (direction, -direction):
            candidate = index
            while 0 <= candidate < self._count:
                if self.can_stop(candidate):
                    return candidate
                candidate += step
        return max(0, index)

    def _show_cursor(self) -> None:
        """Scroll as little as possible to bring the cursor into view."""
        first = self.scroll_offset.y
        height = self.size.height - self.HEADER_LINES
        if height <= 0:
            return
        top = self._cursor
        if top > 0 and not self.can_stop(top - 1):
            top -= 1  # a header right above the cursor stays in view
        if top < first:
            self.scroll_to(y=top, animate=False)
        elif self._cursor >= first + height:
            self.scroll_to(y=self._cursor - height + 1, animate=False)

    def watch_scroll_y(self, old_value: float, new_value: float) -> None:
        """After scrolling, forget the position that `on_resize` has saved, and the text of lines out of view."""
        super().watch_scroll_y(old_value, new_value)
        # A resize forces the list to scroll if the old position no longer exists. The saved position then stays.
        is_forced_by_resize = old_value > self.max_scroll_y
        if not is_forced_by_resize:
            self._saved_top = None
        first, last = self._visible()
        self._line_cache = {index: parts for index, parts in self._line_cache.items() if first <= index < last}

    def on_resize(self, event: events.Resize) -> None:
        self.virtual_size = Size(event.size.width, self._count + self.HEADER_LINES)
        self._line_cache.clear()
        self._strips.clear()

        # Go back to the scroll position from before the terminal shrank, if there is one.
        top = self.scroll_offset.y if self._saved_top is None else self._saved_top
        self.scroll_to(y=top, animate=False)
        self._show_cursor()
        # If the old position is not possible at this size, keep it for the next resize.
        self._saved_top = top if self.scroll_offset.y != top else None

    def on_focus(self) -> None:
        self.repaint_line(self._cursor)

    def on_blur(self) -> None:
        self.repaint_line(self._cursor)

    def on_click(self, event: events.Click) -> None:
        """Pass the click to `clicked`.

        Subclasses override that method instead of this one, because Textual calls the `on_` handlers of all bases.
        """
        if event.button == RIGHT_BUTTON:  # only selects; the page then opens the menu
            with self.prevent(self.Chosen, self.Marked):
                self.clicked(event)
        else:
            self.clicked(event)

    def clicked(self, event: events.Click) -> None:
        """A click selects a line, a second click opens it, and a click with a modifier marks it."""
        index = event.y - self.HEADER_LINES + self.scroll_offset.y
        if event.y < self.HEADER_LINES or index >= self._count or not self.can_stop(index):
            return
        if event.shift or event.ctrl or event.meta:
            self.move_cursor(index)
            self.post_message(self.Marked(extend=event.shift))
        elif index == self._cursor:
            self.post_message(self.Chosen())
        else:
            self.move_cursor(index)

    def action_up(self) -> None:
        self.move_cursor(self._cursor - 1)

    def action_down(self) -> None:
        self.move_cursor(self._cursor + 1)

    def advance(self) -> None:
        """Move to the next item after marking one."""
        self.action_down()

    def action_page_up(self) -> None:
        self.move_cursor(self._cursor - max(1, self.size.height - self.HEADER_LINES - 1))

    def action_page_down(self) -> None:
        self.move_cursor(self._cursor + max(1, self.size.height - self.HEADER_LINES - 1))

    def action_first(self) -> None:
        self.move_cursor(0)

    def action_last(self) -> None:
        self.move_cursor(self._count - 1)


class NodeLines(Lines):
    """A list in which each line represents one or more nodes. `marked` returns whether all given nodes are marked."""

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self.marked: Callable[[Iterable[str]], bool] = lambda names: False

    def nodes(self, index: int) -> Collection[str]:
        """The names of the nodes that a line represents."""
        raise NotImplementedError

    @property
    def selected_nodes(self) -> Collection[str]:
        return self.nodes(self.cursor) if self.cursor < self.count else ()

    def marker(self, index: int) -> str:
        names = self.nodes(index)
        return MARK if names and self.marked(names) else " "


class SingleNodeLines(NodeLines):
    """A list with one line per node."""

    _names: Sequence[str] = ()

    def line_key(self, index: int) -> Hashable:
        return self._names[index]

    @property
    def node(self) -> str | None:
        """The node under the cursor."""
        return self._names[self.cursor] if self.cursor < len(self._names) else None

    def nodes(self, index: int) -> Collection[str]:
        return (self._names[index],)


class ColumnTitles(Widget):
    """The line above a list. `titles` gets the width of a row, without the cursor's margin and the scrollbar."""

    ALLOW_SELECT = False

    def __init__(self, titles: Callable[[int], StyledText]) -> None:
        super().__init__(id="titles")
        self._titles = titles

    def render_line(self, y: int) -> Strip:
        width = self.size.width
        titles = self._titles(width - 3)  # the cursor, the marker and the scrollbar take one cell each
        return strip((("  ", "header"), *titles), palette(self.app), width, surface="raised")
