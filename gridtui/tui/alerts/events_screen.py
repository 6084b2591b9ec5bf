"""The event log screen.

Styled text is a tuple of spans. A span is a text with its role, such as "dim", which the theme turns into a colour. An
event without a node is about gridtui itself.
"""

from __future__ import annotations

from typing import ClassVar

from textual import on
from textual.binding import BindingType

from ...events import Event
from ...monitor.event_text import event_time, is_alarm, label_before
from ..actions import bindings
from ..history.watcher import describe_failure
from ..kit.lines import Lines
from ..kit.table import TableColumn
from ..kit.text import StyledText, plural
from ..page import TablePage
from . import event_text


class EventsScreen(TablePage[Event]):
    """Events, newest last. While the cursor is on the last line, it follows new events."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("events")]

    def __init__(self) -> None:
        columns: list[TableColumn[Event]] = [
            TableColumn("TIME", lambda event: (event_text.format_time(event, self._now), "dim")),
            TableColumn("NODE", lambda event: (event.node or "gridtui", "text"), has_names=True),
            TableColumn("EVENT", event_text.format_kind),
            TableColumn("BEFORE", lambda event: (label_before(event), "faint"), optional=True),
            TableColumn("WHY", lambda event: (event_text.explain(event, self._now), "text"), min_width=36),
        ]
        super().__init__(columns, key=id)  # a row's key is the identity of its event
        self._alerts_only = False
        self._now = 0.0

    @property
    def breadcrumb(self) -> str:
        return "events"

    def on_screen_resume(self) -> None:
        self.update_view(changed=True)

    def update_view(self, changed: bool) -> None:
        """Read the log again if states have `changed` or the table is empty. Otherwise only redraw."""
        self._now = self.context.clock()
        if not changed and self.rows:
            self.show()
            return

        log = self.context.fleet.live.log()
        if self._alerts_only:
            events = list(filter(is_alarm, log))
            empty_message = "no alerts in the log"
        else:
            events = list(filter(event_text.is_listed, log))
            empty_message = "no events yet: changes of state and reboots appear here"

        is_on_last_line = self.table.cursor >= self.table.count - 1
        # A position beyond the end puts the cursor on the new last line. With None, the cursor stays on its event.
        cursor = len(events) if is_on_last_line else None
        self.set_rows(events, empty_message, cursor)

    def summary(self) -> list[StyledText]:
        noun = "alert" if self._alerts_only else "event"
        failure = describe_failure(self.context.fleet.live.team_history)
        return [(("event log", "title"),), ((plural(self.table.count, noun), "dim"),), *failure]

    def default_detail(self) -> list[StyledText]:
        event = self.table.selected
        return [((event_text.explain(event, self._now, full=True), "text"),)] if event else []

    def copy_choices(self) -> list[tuple[str, str]]:
        """Return what the user can copy to the clipboard, as (title, text)."""
        event = self.table.selected
        if not event:
            return []
        return [("details", event_text.explain(event, self._now, full=True))]

    @property
    def selected_time(self) -> float | None:
        event = self.table.selected
        return event_time(event) if event else None

    @property
    def selected_nodes(self) -> list[str]:
        event = self.table.selected
        if event and event.node and event.node in self.context.fleet.nodes:
            return [event.node]
        return []

    def applies(self, action: str) -> bool:
        """Return whether an action makes sense now, so that its key is offered."""
        if action == "open":
            return bool(self.selected_nodes)
        if action == "filter_lines":
            return bool(self.rows)
        return True

    @on(Lines.Chosen)
    def action_open(self) -> None:
        for name in self.selected_nodes:
            self.context.navigator.open_node(name)

    def action_alerts_only(self) -> None:
        self._alerts_only = not self._alerts_only
        self.update_view(changed=True)
