"""The dialog that asks for the duration and the reason of a mute.

A mute keeps a node's problems from raising alerts. It is an acknowledgement, a silence or maintenance.

Styled text is a tuple of spans. A span is a text with its role, such as "dim", which the theme turns into a colour.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import ClassVar

from textual import on
from textual.app import ComposeResult
from textual.binding import BindingType
from textual.containers import Vertical
from textual.widgets import Input

from ...errors import UsageError
from ...model import MuteKind, clean
from ..actions import bindings
from ..context import DashboardContext, get_context
from ..kit import text
from ..kit.base_app import LETTER_GAP
from ..kit.dialogs import Dialog, format_buttons, wrap_styled
from ..kit.panel import Panel
from ..kit.text import StyledText, plural
from . import text as alerts_text

MAX_PROBLEMS = 5
"""How many problems the dialog lists."""


class MuteScreen(Dialog[tuple[float | None, str] | None]):
    """The dialog for a new mute. Its result is the duration in seconds and the reason, or None if cancelled."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("muting")]

    def __init__(self, kind: MuteKind, names: Sequence[str], problems: Sequence[str] = (), duration: str = "") -> None:
        """`problems` describes what an acknowledgement will cover. `duration` is suggested for a silence."""
        super().__init__()
        self._duration = duration or alerts_text.DEFAULT_SILENCE
        self._chosen_at = time.monotonic() if duration else None
        """When a duration was chosen in the menu. None if none was, and after the first change to the input."""
        self._problems = problems
        self._kind = kind
        self._names = names

    @property
    def context(self) -> DashboardContext:
        return get_context(self)

    def compose(self) -> ComposeResult:
        """Yield the explanation, the input for a text such as `1h new fans`, and the preview of its effect."""
        with Vertical(id="box"):
            yield Panel("", id="words")
            suggestion = f"{self._duration} " if self._kind is MuteKind.SILENCED else ""
            yield Input(value=suggestion, id="typed", select_on_focus=False)
            yield Panel("", id="preview")

    def on_mount(self) -> None:
        frame = self.query_one("#box")
        nodes = plural(len(self._names), "node")
        frame.border_title = f"{alerts_text.MUTE_TITLES[self._kind]} {nodes}"
        self.query_one("#words", Panel).show(self._description)

        box = self.query_one("#typed", Input)
        box.placeholder = "reason" if self._kind is MuteKind.ACKNOWLEDGED else "1h  reason"
        box.cursor_position = len(box.value)
        self.set_focus(box)
        self._preview()

    def _description(self, width: int) -> list[StyledText]:
        """Return the lines above the input: the nodes, what the mute does, and the suggested durations."""
        node_set = self.context.fleet.fold(self._names)
        lines = wrap_styled(text.plain(node_set), width, "strong")
        if self._kind is MuteKind.ACKNOWLEDGED:
            for problem in self._problems[:MAX_PROBLEMS]:
                lines += wrap_styled(clean(problem, width), width)
            if len(self._problems) > MAX_PROBLEMS:
                lines += wrap_styled(f"and {len(self._problems) - MAX_PROBLEMS} more", width)
            effect = "The alert returns if the problem gets worse or a new one appears."
            return [*lines, *wrap_styled(effect, width, "dim")]

        # The keys that are bound to `action_shorter` and `action_longer`.
        keys = " ".join(map(self.context.key, ("shorter", "longer")))
        durations = ", ".join(alerts_text.DURATIONS)
        suggestions: StyledText = ((keys, "key"), (" choose", "dim"), (f" {durations}, or type a duration", "dim"))
        if self._kind is MuteKind.SILENCED:
            return [*lines, suggestions]
        effect = "Still monitored, but no alerts and no new jobs. The duration is optional."
        return [*lines, *wrap_styled(effect, width, "dim"), suggestions]

    @on(Input.Changed, "#typed")
    def _preview(self) -> None:
        """Show below the input which mute it would create, or what is wrong with it."""
        value = self.query_one("#typed", Input).value
        now = self.context.clock()
        preview = alerts_text.preview_mute(self._kind, value, now)
        buttons = format_buttons(("Enter", "confirm"), (self.context.key("cancel_mute"), "cancel"))
        self.query_one("#preview", Panel).show(lambda width: [*_wrap_spans(preview, width), (), buttons])

    @on(Input.Changed, "#typed")
    def _refuse_stray_text(self, event: Input.Changed) -> None:
        """Close if a letter follows the menu's key at once. The keys then were a command, such as `i2cdetect`."""
        typed = event.value.removeprefix(f"{self._duration} ")
        if self._chosen_at is None or not typed:
            return
        app = self.context.app
        is_immediate = time.monotonic() - self._chosen_at < LETTER_GAP * app.typing_pause
        self._chosen_at = None
        if is_immediate and typed[0].isalpha():
            self.withdraw()
            app.warn("ignored typed text: wait a moment before you type the reason")

    @on(Input.Submitted, "#typed")
    def _submitted(self, event: Input.Submitted) -> None:
        """Close the dialog with the duration and the reason, unless the input is invalid."""
        event.stop()
        try:
            answer = alerts_text.parse_mute(self._kind, event.value)
        except UsageError:
            return  # the preview shows the error
        if self.is_active and not self._withdrawn:  # the key may repeat before the screen closes
            self.dismiss(answer)

    def action_longer(self) -> None:
        self._cycle_duration(1)

    def action_shorter(self) -> None:
        self._cycle_duration(-1)

    def _cycle_duration(self, step: int) -> None:
        """Replace the duration in the input with the next (1) or previous (-1) suggestion."""
        box = self.query_one("#typed", Input)
        box.value = alerts_text.cycle_duration(self._kind, box.value, step)
        box.cursor_position = len(box.value)

    def action_cancel_mute(self) -> None:
        if self.is_active:
            self.dismiss(None)


def _wrap_spans(spans: StyledText, width: int) -> list[StyledText]:
    """Wrap each span to lines of its own."""
    lines: list[StyledText] = []
    for content, role in spans:
        lines += wrap_styled(content, width, role)
    return lines
