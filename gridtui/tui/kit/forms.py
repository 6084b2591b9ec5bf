"""Dialogs for filling in fields and for choosing from a menu.

A `Span` is a text with its role, which names a style such as "dim". `fit` pads or cuts a text to a width, and `plain`
sanitises it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, cast

from textual import events, on
from textual.app import ComposeResult
from textual.binding import BindingType
from textual.containers import Horizontal, Vertical
from textual.content import Content
from textual.widgets import Input, Static

from ...errors import GridtuiError, UsageError
from ..actions import actions_for, bindings
from .completion import Completion, find_common_prefix
from .dialogs import Dialog, wrap_styled
from .inputs import PrintableInput
from .key_bar import KeyBar
from .keys import format_key
from .lines import Lines
from .panel import Panel
from .text import Span, StyledText, fit, plain, width

if TYPE_CHECKING:
    from .base_app import BaseApp

FormValues = Mapping[str, str]
"""The text of each field, by its name."""
_MAX_FIELD_LABEL_WIDTH = 24
_MAX_MENU_LABEL_WIDTH = 40


@dataclass(frozen=True, slots=True)
class FormField:
    """The definition of one input of a form."""

    name: str
    """The label, and the key of the value."""
    value: str = ""
    hint: str = ""
    """Shown while the field is empty."""
    choices: Sequence[str] = ()
    """The only valid values, if any."""
    complete: Callable[[str], Sequence[Completion]] | None = None
    """Returns the completions for the typed text. It runs in a thread."""


class FieldInput(PrintableInput):
    """The input widget for a `FormField`. In a field with choices, the left and right keys cycle through them."""

    def __init__(self, field: FormField) -> None:
        super().__init__(field.value, placeholder=plain(field.hint), select_on_focus=bool(field.choices))
        self.field = field

    def on_key(self, event: events.Key) -> None:
        choices = self.field.choices
        if not choices or event.key not in ("left", "right"):
            return
        event.stop()
        if self.value in choices:
            step = 1 if event.key == "right" else -1
            index = (choices.index(self.value) + step) % len(choices)
        else:
            index = 0
        self.value = choices[index]
        self.select_all()

    async def list_completions(self) -> list[Completion]:
        """Return the choices and completions that begin with the typed text."""
        typed = self.value
        field = self.field
        completions = [Completion(text=choice, word=choice) for choice in field.choices]
        if field.complete is not None:
            completions += await asyncio.to_thread(field.complete, typed)
        return [completion for completion in completions if completion.text.startswith(typed)]


async def _describe_choices(box: FieldInput) -> list[Span]:
    """Return a line with the choices or the completions of a field, or no line if it has none."""
    if box.field.choices:
        return [("← → " + "  ".join(box.field.choices), "accent")]
    completions = await box.list_completions()
    # A completion's `text` is the whole value after accepting it, and its `word` is the part to display.
    words = [completion.word for completion in completions if completion.text != box.value]
    if not words:
        return []
    return [(fit("  ".join(words), max(20, box.size.width)), "accent")]


class FormScreen(Dialog[FormValues | None]):
    """A dialog with labelled inputs. Its result has the stripped values by field name, or is None if it was cancelled.

    Enter awaits `submit`. If that raises GridtuiError, the form stays open and shows the error. `submit` must not wait
    for another dialog. `preview` describes the effect after every edit, and may raise GridtuiError too.
    """

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("form")]

    def __init__(
        self,
        title: str,
        fields: Sequence[FormField],
        submit: Callable[[FormValues], Awaitable[object]] | None = None,
        preview: Callable[[FormValues], Awaitable[Sequence[Span]]] | None = None,
    ) -> None:
        super().__init__()
        self._title = title
        self._submit = submit
        self._preview = preview
        self._fields = fields
        self._submitting = False

    @property
    def values(self) -> FormValues:
        return {box.field.name: box.value.strip() for box in self.query(FieldInput)}

    def compose(self) -> ComposeResult:
        longest_label = max(width(field.name) for field in self._fields)
        cells = min(_MAX_FIELD_LABEL_WIDTH, longest_label)
        with Vertical(id="box") as box:
            box.border_title = Content(plain(self._title))
            with Vertical(id="fields"):
                for field in self._fields:
                    yield Horizontal(Static(fit(field.name, cells), markup=False), FieldInput(field))
                yield Panel("", id="note")
            # The key bar shows the form's actions, except for the first one, which goes to the previous field.
            _previous_field, *shown_actions = actions_for("form")
            yield KeyBar(shown_actions, cast("BaseApp", self.app).keys, id="keys")

    def on_mount(self) -> None:
        self.set_focus(self.query(FieldInput).first())

    @on(Input.Changed)
    @on(events.DescendantFocus)
    def _changed(self) -> None:
        """Update the text below the fields. A newer update cancels an older one, but must not cancel a submission."""
        if not self._submitting:
            self.run_worker(self._describe, group="form", exclusive=True)  # type: ignore[arg-type]

    async def _describe(self) -> None:
        """Below the fields, show what the focused field accepts, and the preview."""
        lines: list[Span] = []
        box = self.focused
        if isinstance(box, FieldInput):
            lines += await _describe_choices(box)
        if self._preview:
            try:
                lines += await self._preview(self.values)
            except GridtuiError as error:
                lines.append((str(error), "dim"))
        self._show_note(*lines)

    def _show_note(self, *lines: Span) -> None:
        """Replace the text below the fields."""

        def wrap_lines(width: int) -> list[StyledText]:
            wrapped: list[StyledText] = []
            for content, role in lines:
                wrapped += wrap_styled(plain(content), width, role)
            return wrapped or [()]  # an empty line keeps the panel visible

        self.query_one(Panel).show(wrap_lines)

    async def action_complete_field(self) -> None:
        """Complete the text as far as it is unambiguous. If that adds nothing, go to the next field."""
        box = self.focused
        if isinstance(box, FieldInput) and box.value:
            texts = [completion.text for completion in await box.list_completions()]
            common = find_common_prefix(texts)
            if len(common) > len(box.value):
                box.value = common
                box.cursor_position = len(common)
                return
        self.focus_next()

    def action_next_field(self) -> None:
        self.focus_next()

    def action_previous_field(self) -> None:
        self.focus_previous()

    @on(Input.Submitted)
    def action_submit_form(self) -> None:
        if not self._submitting:
            self._submitting = True
            self.run_worker(self._finish(self.values), group="form", exclusive=True)

    def _check_choices(self, values: FormValues) -> None:
        """Raise UsageError if a field with choices has any other value."""
        for field in self._fields:
            if field.choices and values[field.name] not in field.choices:
                hint = "use one of " + ", ".join(field.choices)
                raise UsageError(f"invalid {field.name} `{values[field.name]}`", hint=hint)

    async def _finish(self, values: FormValues) -> None:
        """Submit the values and close the form. After an error, show it and stay open."""
        try:
            self._check_choices(values)
            if self._submit is not None:
                self._show_note(("working…", "dim"))
                await self._submit(values)
        except GridtuiError as error:
            self._submitting = False
            self._show_note((str(error), "critical"))
        else:
            self.answer(values)

    def action_cancel_form(self) -> None:
        if not self._submitting:  # otherwise the user would not learn whether it took effect
            self.answer(None)


@dataclass(frozen=True, slots=True)
class MenuEntry:
    """One line of a menu, and what happens when it is chosen."""

    label: str
    run: Callable[[], object]
    """Called after the menu has closed; may be asynchronous."""
    detail: str = ""
    key: str = ""
    """A key that chooses the entry, unless it moves the cursor or closes the menu."""
    other_keys: Sequence[str] = ()
    """More such keys, which are not shown."""
    nodes: str = ""
    """To which nodes the entry applies, such as `web1` or `3 marked`."""


class MenuLines(Lines):
    """The list in a menu. Each line has the key, the label, the nodes and the detail of an entry."""

    def __init__(self, entries: Sequence[MenuEntry]) -> None:
        super().__init__()
        self._entries = entries
        gap = 2
        key_widths = [width(format_key(entry.key)) + gap for entry in entries if entry.key]
        self._key_width = max(key_widths, default=0)
        longest_label = max((width(entry.label) for entry in entries), default=0)
        self._label_width = min(_MAX_MENU_LABEL_WIDTH, longest_label)
        self._nodes_width = max((width(entry.nodes) + gap for entry in entries if entry.nodes), default=0)

    def on_mount(self) -> None:
        self.reload_lines(len(self._entries))

    def parts(self, index: int) -> StyledText:
        entry = self._entries[index]
        return (
            (fit(format_key(entry.key), self._key_width), "emphasis"),
            (fit(entry.label, self._label_width) + "  ", "text"),
            (fit(entry.nodes, self._nodes_width), "strong"),
            (plain(entry.detail), "dim"),
        )

    def clicked(self, event: events.Click) -> None:
        """Choose the clicked entry at once. Other lists need a second click."""
        index = event.y + self.scroll_offset.y
        if index < self.count and event.chain == 1:  # the first half of a double click may have opened the menu
            self.move_cursor(index)
            self.post_message(self.Chosen())


class MenuScreen(Dialog[None]):
    """A dialog with a menu. It runs the entry that is chosen with Enter, with its key or with a click."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("menu")]

    def __init__(self, title: str, entries: Sequence[MenuEntry], closes_on_text: bool = False) -> None:
        """`closes_on_text` is for a menu that a letter opens. That letter may be the start of a stray command."""
        super().__init__()
        self._closes_on_text = closes_on_text
        self._title = title
        self.entries = entries

    def compose(self) -> ComposeResult:
        with Vertical(id="box") as box:
            box.border_title = Content(plain(self._title))
            box.styles.height = len(self.entries) + 3  # the key bar and two borders
            yield MenuLines(self.entries)
            yield KeyBar(actions_for("menu"), cast("BaseApp", self.app).keys, id="keys")

    def on_mount(self) -> None:
        self.set_focus(self.query_one(MenuLines))

    def on_key(self, event: events.Key) -> None:
        """Choose the first entry that has this key, unless the menu itself uses the key."""
        if event.key in self.active_bindings:
            return
        for entry in self.entries:
            if event.key in (entry.key, *entry.other_keys):
                event.stop()
                self._choose(entry)
                return
        if self._closes_on_text and event.is_printable:
            event.stop()
            self.withdraw()
            cast("BaseApp", self.app).warn(f"ignored typed text: the menu has no key {format_key(event.key)}")

    def on_click(self, event: events.Click) -> None:
        if event.widget is self and event.chain == 1:  # a single click beside the menu's box
            self.action_close_menu()

    @on(Lines.Chosen)
    def action_choose(self) -> None:
        if self.entries:
            self._choose(self.entries[self.query_one(MenuLines).cursor])

    def _choose(self, entry: MenuEntry) -> None:
        if self.is_active:
            self.dismiss(None)
            self.app.call_later(entry.run)

    def action_close_menu(self) -> None:
        self.answer(None)
