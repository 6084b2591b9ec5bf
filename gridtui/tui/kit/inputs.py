"""Text inputs with history and completion.

`StyledText` is a tuple of (text, role) pairs. A role, such as "dim", names the style of the text, and a surface, such
as "raised", names its background. `strip` draws such text as one line. Widths are in cells of the terminal.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import ClassVar

from rich.segment import Segment
from textual import events
from textual.binding import BindingType
from textual.css.query import NoMatches
from textual.message import Message
from textual.strip import Strip
from textual.widget import Widget
from textual.widgets import Input

from ..actions import bindings
from .completion import Completion, inline_suggestion
from .storage import InputHistory
from .text import StyledText, fit, plain, width
from .themes import palette, strip

MAX_VISIBLE_COMPLETIONS = 8
SCREEN_FRACTION = 3
"""The list covers at most this fraction (1/n) of the screen."""
NOTE_GAP = 2
"""Cells between the text and the note."""
_MIN_WORD_WIDTH = 8
_MAX_WORD_WIDTH = 44


class Candidates(Widget):
    """The list of completions and the error message above an input. Hidden when empty."""

    ALLOW_SELECT = False

    class Picked(Message):
        """A completion was clicked."""

        def __init__(self, index: int) -> None:
            super().__init__()
            self.index = index

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._completions: Sequence[Completion] = ()
        self._chosen: int | None = None
        self._first = 0
        """The index of the completion in the first visible line."""
        self._error: StyledText = ()
        self.owner: Widget | None = None
        """The input that the list belongs to."""

    @property
    def completions(self) -> Sequence[Completion]:
        return self._completions

    def show(
        self, owner: Widget, completions: Sequence[Completion], chosen: int | None = None, error: StyledText = ()
    ) -> None:
        """Show the completions and the error of the input `owner`. `chosen` is the index of the highlighted one."""
        self.owner = owner
        self._completions = completions
        self._chosen = chosen
        self._error = error
        self._place()
        # The input may not have its final position yet.
        self.call_after_refresh(self._place)

    def hide(self, owner: Widget) -> None:
        """Hide the list, unless another input has taken it over."""
        if self.owner is owner:
            self.owner = None
            self._completions = ()
            self._chosen = None
            self._error = ()
            self.display = False

    @property
    def _error_lines(self) -> int:
        return 1 if self._error else 0

    def _place(self) -> None:
        """Size the list, put it right above its input, and scroll the chosen completion into view."""
        if self.owner is None or not self.is_attached:
            return
        visible = min(len(self._completions), self._max_rows())
        rows = visible + self._error_lines
        self.display = rows > 0
        if not rows:
            return

        self.styles.height = rows
        # The list is docked at the bottom of the screen, so move it up by the input and all that is below the input.
        is_input_laid_out = self.owner.region.height > 0
        lines_up = (self.screen.size.height - self.owner.region.y) if is_input_laid_out else 1
        self.styles.offset = (0, -max(1, lines_up))

        self._scroll_to_chosen(visible)
        self.refresh()

    def _scroll_to_chosen(self, visible: int) -> None:
        """Scroll as little as possible, so that the chosen completion is among the `visible` lines."""
        chosen = self._chosen or 0
        first_of_last_page = len(self._completions) - visible
        min_first = max(0, chosen - visible + 1)
        max_first = min(chosen, first_of_last_page)
        self._first = max(min_first, min(self._first, max_first))

    def _max_rows(self) -> int:
        return min(MAX_VISIBLE_COMPLETIONS, max(0, (self.screen.size.height - 2) // SCREEN_FRACTION))

    def render_line(self, y: int) -> Strip:
        """Draw row `y`. The error, if there is one, takes the first row, and the completions follow."""
        colours = palette(self.app)
        cells = self.size.width
        if self._error:
            if y == 0:
                return strip(((" ", "text"), *self._error), colours, cells, surface="raised")
            y -= 1
        index = self._first + y
        if index >= len(self._completions):
            return strip((), colours, cells, surface="raised")
        surface = "cursor" if index == self._chosen else "raised"
        return strip(self._format_completion(index, cells), colours, cells, surface)

    def _format_completion(self, index: int, cells: int) -> StyledText:
        """Format one line of the list: the word and its description. The chosen one also has a cursor and a count."""
        if index == self._chosen:
            cursor = ("▌ ", "primary")
            word_role = "strong"
            count = f" {index + 1}/{len(self._completions)} "
        else:
            cursor = ("  ", "text")
            word_role = "key"
            count = " "

        visible = self._completions[self._first : self._first + self.size.height]
        longest = max(width(plain(completion.word)) for completion in visible)
        word_width = max(_MIN_WORD_WIDTH, min(longest, cells // 2, _MAX_WORD_WIDTH))
        help_width = max(0, cells - 4 - word_width - len(count))  # the cursor and the gap take four cells

        completion = self._completions[index]
        return (
            cursor,
            (fit(completion.word, word_width), word_role),
            ("  ", "text"),
            (fit(completion.help, help_width), "dim"),
            (count, "faint"),
        )

    def on_click(self, event: events.Click) -> None:
        event.stop()
        index = self._first + event.y - self._error_lines
        if self.owner is not None and 0 <= index < len(self._completions):
            self.owner.post_message(self.Picked(index))

    def on_mouse_scroll_down(self, event: events.MouseScrollDown) -> None:
        event.stop()
        self._scroll(1)

    def on_mouse_scroll_up(self, event: events.MouseScrollUp) -> None:
        event.stop()
        self._scroll(-1)

    def _scroll(self, step: int) -> None:
        visible = self.size.height - self._error_lines
        last_start = len(self._completions) - visible
        self._first = max(0, min(last_start, self._first + step))
        self.refresh()


class PrintableInput(Input):
    """An input that removes invisible characters from pasted text, which would otherwise be executed."""

    def validate_value(self, value: str) -> str:
        return "".join(filter(str.isprintable, value))

    def action_paste(self) -> None:
        self.app.post_message(events.Paste(self.app.clipboard))  # the app checks it like a terminal's paste


class CompletingInput(PrintableInput):
    """An input with completion and history. The callbacks for Enter and Esc run immediately, before the next key."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("line")]

    def __init__(
        self,
        complete: Callable[[str], Sequence[Completion]],
        on_submit: Callable[[str], None],
        on_cancel: Callable[[], None],
        history: Callable[[], InputHistory],
        placeholder: str = "",
        *,
        submits_when_left: bool = True,
        id: str | None = None,
    ) -> None:
        """`complete` returns the completions of a text. `history` is a function so that it can load on first use.

        `on_submit` receives the text at Enter, and `on_cancel` is called at Esc.

        With `submits_when_left`, `on_submit` is also called when the focus moves to a widget that is no input, as after
        a click on a list. If `on_submit` does not hide the input then, `on_cancel` is called too.
        """
        super().__init__(placeholder=placeholder, select_on_focus=False, id=id)
        self._submits_when_left = submits_when_left
        self._complete = complete
        self._submit = on_submit
        self._cancel = on_cancel
        self._get_history = history
        self._completions: Sequence[Completion] = ()
        self._chosen: int | None = None
        self._draft = ""
        """The text before a completion was selected."""
        self._writing = False
        """Whether this class, and not the user, is changing the text."""
        self._error: StyledText = ()
        self._note = ""

    @property
    def note(self) -> str:
        """A short text at the right end, shown if it fits."""
        return self._note

    @note.setter
    def note(self, note: str) -> None:
        if note != self._note:
            self._note = note
            self.refresh()

    def render_line(self, y: int) -> Strip:
        """Draw the input, with the note at its right end if there is room."""
        line = super().render_line(y)
        note_start = self.scrollable_content_region.width - width(self._note)
        if y != 0 or not self._note:
            return line
        text_end = self.content_width  # Textual's width of the text in the input
        if text_end + NOTE_GAP > note_start:
            return line
        note = Segment(self._note, self.get_component_rich_style("input--placeholder"))
        return Strip([*line.crop(0, note_start), note])

    @property
    def history(self) -> InputHistory:
        """Loaded on first use."""
        return self._get_history()

    def start(self, text: str = "") -> None:
        """Reset the input to `text`. The caller sets the focus."""
        self.history.reset()
        self._error = ()
        self._write(text)
        self._update_completions()

    def show_error(self, error: StyledText) -> None:
        """Show an error until the text changes."""
        self._error = error
        self._show()

    def watch_value(self, before: str, value: str) -> None:
        """After the user has changed the text, stop browsing the history and update the completions."""
        if not self._writing and self.has_focus:
            self.history.reset()
            self._error = ()
            # Textual calls this before it moves the cursor, so the position still refers to the old text, `before`.
            typed_at_the_end = self.cursor_position >= len(before)
            self._update_completions(typed_at_the_end)

    def _update_completions(self, at_the_end: bool = True) -> None:
        """Show the completions of the current text. There are none unless the user types `at_the_end` of it."""
        self._chosen = None
        self._draft = self.value
        self._completions = self._complete(self.value) if at_the_end else []
        if len(self._completions) == 1 and self._completions[0].text == self.value:
            self._completions = []  # already complete
        self._show()

    def _show(self) -> None:
        """Update the suggestion behind the cursor and the list above the input."""
        # Textual's `Input` draws `_suggestion` as faint text.
        self._suggestion = inline_suggestion(self.value, self._completions) if self._chosen is None else ""
        try:
            candidates = self.screen.query_one(Candidates)
        except NoMatches:
            return  # the screen is closing
        candidates.show(self, self._completions, self._chosen, self._error)

    def _write(self, text: str) -> None:
        """Set the text without treating it as typed."""
        self._writing = True
        try:
            self.value = text
            self.cursor_position = len(text)
        finally:
            self._writing = False

    def on_focus(self) -> None:
        self._update_completions()

    def on_blur(self) -> None:
        """Hide the completions. If the focus has gone to something that is no input, submit the text."""
        for candidates in self.screen.query(Candidates).results(Candidates):
            candidates.hide(self)
        focused = self.screen.focused
        has_left_inputs = focused is not None and not isinstance(focused, Input)
        if self._submits_when_left and self.display and has_left_inputs:
            self._close()

    def _close(self) -> None:
        """Submit the text. If the input stays visible, because the text is invalid, cancel it.

        A visible input without the focus would invite typing, but the letters would run shortcuts.
        """
        self._submit(self.value)
        if self.display:
            self._cancel()

    # ---- keys ----

    def _choose(self, step: int) -> None:
        """Go to the next (1) or previous (-1) completion. If there is only one, accept it."""
        if not self._completions:
            return
        self._error = ()
        if len(self._completions) == 1:
            self._accept(self._completions[0])
            return

        # The choices form a ring, in which None stands for the typed text.
        ring = [None, *range(len(self._completions))]
        position = (ring.index(self._chosen) + step) % len(ring)
        self._chosen = ring[position]
        if self._chosen is None:
            self._write(self._draft)
        else:
            self._write(self._completions[self._chosen].text)
        self._show()

    def _accept(self, completion: Completion) -> None:
        self._write(completion.text)
        self._update_completions()

    def on_candidates_picked(self, event: Candidates.Picked) -> None:
        event.stop()
        if event.index < len(self._completions):
            self._accept(self._completions[event.index])
            self.screen.set_focus(self)

    def action_complete(self) -> None:
        self._choose(1)

    def action_complete_back(self) -> None:
        self._choose(-1)

    def action_older(self) -> None:
        """Go to the previous completion if one is chosen, otherwise to the previous line of the history."""
        if self._chosen is not None:
            self._choose(-1)
            return
        line = self.history.older(self.value)
        if line is not None:
            self._recall(line)

    def action_newer(self) -> None:
        """Go to the next line of the history while the user browses it, otherwise to the next completion."""
        if self._chosen is None:
            line = self.history.newer()
            if line is not None:
                self._recall(line)
                return
        self._choose(1)

    def _recall(self, line: str) -> None:
        """Show a line of the history, without completions."""
        self._write(line)
        self._completions = []
        self._chosen = None
        self._show()

    def action_submit_line(self) -> None:
        self._submit(self.value)

    def action_cancel_line(self) -> None:
        self._cancel()


class Prompt(PrintableInput):
    """An input for commands, with an in-memory history."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("prompt")]

    def __init__(self, placeholder: str, *, id: str | None = None) -> None:
        super().__init__(placeholder=placeholder, select_on_focus=False, id=id)
        self._history: list[str] = []
        self._at = 0
        """The index of the shown line in the history. One past the end stands for the typed text, `_draft`."""
        self._draft = ""

    def load_history(self, lines: Sequence[str]) -> None:
        """Prepend lines from earlier sessions, oldest first."""
        known = set(self._history)
        older = [entry for entry in lines if entry not in known and entry.isprintable()]
        self._history[:0] = older
        self._at += len(older)

    def reset_text(self) -> None:
        """Clear the input. Text that was not submitted goes into the history."""
        if self.value.strip():
            self.remember(self.value)
        self.value = ""

    def remember(self, text: str) -> None:
        """Make `text` the newest line of the history, and end browsing."""
        if text in self._history:
            self._history.remove(text)
        self._history.append(text)
        self._at = len(self._history)

    def _browse(self, step: int) -> None:
        """Show the previous (-1) or next (1) line of the history. After the newest comes the text that was typed."""
        if self._at == len(self._history):
            self._draft = self.value
        self._at = max(0, min(len(self._history), self._at + step))
        self.value = self._draft if self._at == len(self._history) else self._history[self._at]
        self.cursor_position = len(self.value)

    def action_older(self) -> None:
        self._browse(-1)

    def action_newer(self) -> None:
        self._browse(1)
