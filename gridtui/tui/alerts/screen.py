"""The alerts screen: active, muted and recently resolved alerts."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import ClassVar, cast

from textual import on
from textual.app import ComposeResult
from textual.binding import BindingType

from ...model import Mute, MuteKind
from ...monitor.health import CONTROLLER
from ...monitor.health.report import Alert, AlertGroups
from ...monitor.health.report import group_alerts as grouped
from ..actions import bindings
from ..kit.bars import KeyBar, TextLine, key_bar_actions
from ..kit.lines import MARK, Lines
from ..kit.text import StyledText, width, wrap
from ..page import NodeActions, Page
from . import text
from .text import AlertRow, AlertSection, DependentNode, ResolvedAlert, RowKey, build_rows, format_row, row_key


class AlertLines(Lines):
    """The alert list, most severe and newest first."""

    HEADER_LINES = 1

    def __init__(self, marked: Callable[[str], bool], *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._marked = marked
        self._alerts = AlertGroups()
        self._mutes: Sequence[Mute] = ()
        self._resolved: Sequence[ResolvedAlert] = ()
        self._rows: Sequence[AlertRow] = ()
        self._opened: set[str] = set()
        self._folded: set[str] = set()
        self._now = 0.0
        self._column = 10
        self.placeholder = (("● no active, muted or recently resolved alerts", "ok"),)

    def set_alerts(
        self, alerts: AlertGroups, mutes: Sequence[Mute], resolved: Sequence[ResolvedAlert], now: float
    ) -> None:
        self._alerts = alerts
        self._mutes = mutes
        self._resolved = resolved
        self._now = now
        self._rebuild_rows()

    def tick(self, now: float) -> None:
        """Update the ages."""
        self._now = now
        self.update_lines()

    def _rebuild_rows(self) -> None:
        self._rows = build_rows(self._alerts, self._mutes, self._resolved, self._opened, self._folded)
        names = (width(row.node) for row in self._rows if not isinstance(row, AlertSection))
        column = min(24, max(names, default=0) + 2)
        if column > self._column:
            self._column = column
            self.refresh()
        self.reload_lines(len(self._rows))

    def line_key(self, index: int) -> Hashable:
        return cast("Hashable", row_key(self._rows[index]))

    @property
    def row(self) -> AlertRow | None:
        """The line under the cursor."""
        return self._rows[self.cursor] if self.cursor < len(self._rows) else None

    @property
    def node(self) -> str | None:
        """The node under the cursor; None on a heading or on the controller's alert."""
        subject = row_key(self.row) if self.removed_key is None and self.row is not None else self.removed_key
        if subject is None:
            return None
        kind, name, _ = cast("RowKey", subject)
        return None if kind is AlertSection or name == CONTROLLER else name

    @property
    def names(self) -> list[str]:
        """The listed nodes in order, without duplicates."""
        nodes = dict.fromkeys(row.node for row in self._rows if not isinstance(row, AlertSection))
        return [name for name in nodes if name != CONTROLLER]

    @property
    def foldable(self) -> str | None:
        """The key of the section, or the parent node, that can be folded at the cursor."""
        row = self.row
        if isinstance(row, AlertSection):
            return row.key
        if isinstance(row, DependentNode):
            return row.parent
        return row.node if isinstance(row, Alert) and row.behind else None

    def fold(self) -> None:
        """Fold or unfold the entry under the cursor."""
        at = self.foldable
        if at is None:
            return
        if at.startswith("\n"):
            self._folded ^= {at}
        else:
            self._opened ^= {at}
            for index, row in enumerate(self._rows):
                if isinstance(row, Alert) and row.node == at:
                    self.move_cursor(index)
        self._rebuild_rows()

    def fold_all(self) -> None:
        """Show or hide the nodes behind all parents."""
        parents = {alert.node for alert in (*self._alerts.active, *self._alerts.muted) if alert.behind}
        self._opened = set() if parents <= self._opened else parents
        self._rebuild_rows()

    def seek(self, name: str) -> None:
        """Put the cursor on a node."""
        for index, row in enumerate(self._rows):
            if not isinstance(row, AlertSection) and row.node == name:
                self.move_cursor(index)
                return

    def parts(self, index: int) -> StyledText:
        row = self._rows[index]
        width = max(1, self.scrollable_content_region.width - 2)
        if isinstance(row, AlertSection):
            return format_row(row, self._column, self._now, width, opened=row.key not in self._folded)
        return format_row(row, self._column, self._now, width, row.node in self._opened)

    def heading(self, y: int) -> StyledText:
        return (("  ", "header"), *text.format_titles(self._column, self.scrollable_content_region.width - 2))

    def cells(self, index: int) -> list[tuple[str, str]]:
        return text.list_cells(self._rows[index], self._now)

    def marker(self, index: int) -> str:
        row = self._rows[index]
        return MARK if not isinstance(row, AlertSection) and self._marked(row.node) else " "

    def surface(self, index: int) -> str:
        return "group" if isinstance(self._rows[index], AlertSection) else "base"


class AlertsScreen(Page):
    """Nodes behind an unreachable parent are listed under that parent."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("alerts")]

    def __init__(self) -> None:
        super().__init__()
        self._alerts = AlertGroups()
        self._mutes: Sequence[Mute] = ()
        self._resolved: Sequence[text.ResolvedAlert] = ()

    def controllers(self) -> Sequence[object]:
        return [NodeActions(self.context, lambda: self.targets)]

    @property
    def selected_nodes(self) -> Sequence[str]:
        return [self.node] if self.node is not None else []

    @property
    def breadcrumb(self) -> str:
        return "alerts"

    def compose(self) -> ComposeResult:
        yield TextLine("raised", id="summary")
        yield AlertLines(self.context.marks.__contains__, id="list")
        yield TextLine("raised", cut=True, id="detail")
        yield KeyBar(key_bar_actions("alerts"), self.context.keys, id="keys")

    def on_mount(self) -> None:
        self.set_focus(self.rows)

    def on_screen_resume(self) -> None:
        super().on_screen_resume()
        self.update_view(True)

    @property
    def rows(self) -> AlertLines:
        return self.query_one(AlertLines)

    @property
    def node(self) -> str | None:
        """The node under the cursor, unless it has left the inventory."""
        name = self.rows.node
        return name if name in self.context.fleet.nodes else None

    def applies(self, action: str) -> bool:
        match action:
            case "open" | "mark" | "retry":
                return self.node is not None
            case "fold":
                return self.rows.foldable is not None
            case "fold_all":
                return any(alert.behind for alert in (*self._alerts.active, *self._alerts.muted))
            case "mark_all":
                return self.rows.count > 0
            case "clear_marks":
                return len(self.context.marks) > 0
            case "acknowledge":
                return any(self.context.feed.status(name).verdict.alert for name in self.targets)
            case "unmute":
                return not {mute.node for mute in self._mutes}.isdisjoint(self.targets)
        needs_nodes = action in ("silence", "maintenance") or hasattr(NodeActions, f"action_{action}")
        return not needs_nodes or bool(self.node or len(self.context.marks))

    def update_view(self, changed: bool) -> None:
        context = self.context
        now = context.clock()
        mutes = [mute for mute in context.fleet.alerts.mutes() if mute.kind is not MuteKind.ASLEEP]
        if changed or mutes != self._mutes:
            status = context.feed.status
            controller = context.fleet.live.controller
            self._alerts = grouped(
                [*([controller] if controller else []), *(status(name).verdict for name in context.fleet.nodes)]
            )
            self._mutes = mutes
            self._resolved = [
                alert
                for alert in text.find_resolved(context.fleet.live.log())
                if alert.node in context.fleet.nodes or alert.node == CONTROLLER
            ]
            self.rows.set_alerts(self._alerts, mutes, self._resolved, now)
        else:
            self.rows.tick(now)
        self._show_summary(now)

    def _show_summary(self, now: float) -> None:
        context = self.context
        counts = text.format_summary(self._alerts, self._mutes, len(self._resolved))
        marked: list[StyledText] = [((f"{len(context.marks)} marked", "accent"),)] if len(context.marks) else []
        self.query_one("#summary", TextLine).show(([(("alerts", "title"),), *marked, *counts], self.status_chunks()))
        detail = self.query_one("#detail", TextLine)
        row = self.rows.row
        lines = wrap("" if row is None else text.explain(row, now), max(10, self.size.width - 2))
        last = 2 if self.has_class("-tall") else 0
        detail.show(*(([((line, "text"),)], ()) for line in (*lines[:last], " ".join(lines[last:]))))

    @on(Lines.Moved)
    def _moved(self) -> None:
        self._show_summary(self.context.clock())

    # ---- keys ----

    @on(Lines.Chosen)
    def _chosen(self) -> None:
        self.action_open()

    def action_open(self) -> None:
        node = self.node
        if node is None:
            self.rows.fold()
            return
        row = self.rows.row
        reasons = row.reasons if isinstance(row, Alert) and not row.verdict.layer else ()
        full = next((reason for reason in reasons if reason.rule in ("disk", "disk.inodes")), None)
        if full and self.context.feed.replay is None and not self.context.browser_refusal("du"):
            self.context.navigator.open_space(node, full.object, by_files=full.rule == "disk.inodes")
        else:
            self.context.navigator.open_node(node)

    def action_fold(self) -> None:
        self.rows.fold()

    def action_fold_all(self) -> None:
        self.rows.fold_all()

    def action_mark(self) -> None:
        node = self.node
        if node is not None:
            self.context.marks.toggle(node)
            self.rows.action_down()
            self._marks_changed()

    def action_mark_all(self) -> None:
        self.context.marks.toggle_all(self.rows.names)
        self._marks_changed()

    def action_clear_marks(self) -> None:
        self.context.marks.clear()
        self._marks_changed()

    def _marks_changed(self) -> None:
        self.rows.update_lines()
        self.rows.refresh()
        self._show_summary(self.context.clock())

    def action_retry(self) -> None:
        node = self.node
        if node is not None:
            self.context.retry(node)

    def action_events(self) -> None:
        self.context.navigator.open_events()

    def action_back(self) -> None:
        if self.is_active:  # the key may repeat before the screen closes
            self.dismiss(None)
