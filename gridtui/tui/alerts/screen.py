"""The alerts screen: active, muted and recently ended alerts.

A mute (an acknowledgement, a silence or maintenance) keeps a node's problems from raising alerts. A node is "behind" a
parent, such as its gateway, if it is unreachable because that parent is. The controller is the machine that runs
gridtui; it can have an alert too. Marks select nodes for later actions, on all screens.

Styled text is a tuple of spans. A span is a text with its role, such as "dim", which the theme turns into a colour. The
base class `Lines` is a list with a cursor. It calls `heading` for the column titles and `parts` for each row.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import ClassVar, cast

from textual import on
from textual.app import ComposeResult
from textual.binding import BindingType

from ...model import Mute, MuteKind, Reason
from ...monitor.health import CONTROLLER
from ...monitor.health.report import Alert, AlertGroups, group_alerts
from ..actions import bindings
from ..kit.bars import TextLine
from ..kit.key_bar import KeyBar, key_bar_actions
from ..kit.lines import MARK, Lines
from ..kit.text import StyledText, width, wrap
from ..node_actions import NodeActions
from ..page import Page
from . import text
from .text import AlertRow, AlertSection, DependentNode, ResolvedAlert, RowKey, build_rows, format_row, row_key

_GUTTER = 2
"""Cells left of the first column, for the cursor and the marker."""


class AlertLines(Lines):
    """The alert list, most severe and newest first."""

    HEADER_LINES = 1

    def __init__(self, marked: Callable[[str], bool], *, id: str | None = None) -> None:
        """`marked` returns whether the user has marked the node with a given name."""
        super().__init__(id=id)
        self._marked = marked
        self._alerts = AlertGroups()
        self._mutes: Sequence[Mute] = ()
        self._resolved: Sequence[ResolvedAlert] = ()
        self._rows: Sequence[AlertRow] = ()
        self._opened_parents: set[str] = set()
        """The parents whose dependent nodes are listed."""
        self._folded_sections: set[str] = set()
        """The keys of the sections whose rows are hidden."""
        self._now = 0.0
        self._name_width = 10
        """The width of the column of node names. It grows, but never shrinks."""
        self.placeholder = (("● no active, muted or recently ended alerts", "ok"),)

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
        """Build the rows from the stored alerts, and widen the column of names if they need it, up to 24 cells."""
        self._rows = build_rows(self._alerts, self._mutes, self._resolved, self._opened_parents, self._folded_sections)
        widths = [width(row.node) for row in self._rows if not isinstance(row, AlertSection)]
        needed_width = min(24, max(widths, default=0) + 2)  # some rows indent the name by 2 cells
        if needed_width > self._name_width:
            self._name_width = needed_width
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
        # If the selected row has only just disappeared, a key press still means that row.
        key = self.removed_key  # the `row_key` of that row, or None
        if key is None:
            if self.row is None:
                return None
            key = cast("Hashable", row_key(self.row))

        row_type, name, _resolved_at = cast("RowKey", key)
        if row_type is AlertSection or name == CONTROLLER:
            return None
        return name

    @property
    def names(self) -> list[str]:
        """The listed nodes in order, without duplicates."""
        nodes = dict.fromkeys(row.node for row in self._rows if not isinstance(row, AlertSection))
        return [name for name in nodes if name != CONTROLLER]

    @property
    def foldable(self) -> str | None:
        """What the fold key acts on at the cursor: a section's key, the name of a parent node, or None."""
        row = self.row
        if isinstance(row, AlertSection):
            return row.key
        if isinstance(row, DependentNode):
            return row.parent
        return row.node if isinstance(row, Alert) and row.behind else None

    def fold(self) -> None:
        """Fold or unfold the section or the parent at the cursor. The cursor moves to that parent."""
        key = self.foldable
        if key is None:
            return
        is_section = key.startswith(text.SECTION_PREFIX)
        if is_section:
            self._folded_sections ^= {key}
        else:
            self._opened_parents ^= {key}
            for index, row in enumerate(self._rows):
                if isinstance(row, Alert) and row.node == key:
                    self.move_cursor(index)
        self._rebuild_rows()

    def fold_all(self) -> None:
        """Show or hide the nodes behind all parents."""
        parents = {alert.node for alert in (*self._alerts.active, *self._alerts.muted) if alert.behind}
        are_all_open = parents <= self._opened_parents
        self._opened_parents = set() if are_all_open else parents
        self._rebuild_rows()

    def seek(self, name: str) -> None:
        """Put the cursor on a node."""
        for index, row in enumerate(self._rows):
            if not isinstance(row, AlertSection) and row.node == name:
                self.move_cursor(index)
                return

    def parts(self, index: int) -> StyledText:
        """Return the text of a row."""
        row = self._rows[index]
        width = max(1, self.scrollable_content_region.width - _GUTTER)
        if isinstance(row, AlertSection):
            return format_row(row, self._name_width, self._now, width, opened=row.key not in self._folded_sections)
        return format_row(row, self._name_width, self._now, width, opened=row.node in self._opened_parents)

    def heading(self, y: int) -> StyledText:
        return (("  ", "header"), *text.format_titles(self._name_width, self.scrollable_content_region.width - _GUTTER))

    def cells(self, index: int) -> list[tuple[str, str]]:
        """Return the title and the full text of each value in a row, for the clipboard."""
        return text.list_cells(self._rows[index], self._now)

    def marker(self, index: int) -> str:
        """Return the character at the left edge of a row, which shows whether its node is marked."""
        row = self._rows[index]
        return MARK if not isinstance(row, AlertSection) and self._marked(row.node) else " "

    def surface(self, index: int) -> str:
        """Return the name of a row's background style."""
        return "group" if isinstance(self._rows[index], AlertSection) else "base"


class AlertsScreen(Page):
    """The screen that lists the alerts. Nodes behind an unreachable parent are listed under that parent."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("alerts")]
    names_targets = True
    shows_steps = True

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
        yield TextLine(surface="raised", id="summary")
        yield AlertLines(marked=self.context.marks.__contains__, id="list")
        yield TextLine(surface="raised", cut=True, id="detail")
        yield KeyBar(key_bar_actions("alerts"), self.context.keys, id="keys")

    def on_mount(self) -> None:
        self.set_focus(self.rows)

    def on_screen_resume(self) -> None:
        super().on_screen_resume()
        self.update_view(changed=True)

    @property
    def rows(self) -> AlertLines:
        return self.query_one(AlertLines)

    @property
    def node(self) -> str | None:
        """The node under the cursor, unless it has left the inventory."""
        name = self.rows.node
        return name if name in self.context.fleet.nodes else None

    def applies(self, action: str) -> bool:
        """Return whether an action makes sense now. `targets` are the marked nodes, or else the selected one."""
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
                muted_nodes = {mute.node for mute in self._mutes}
                return any(name in muted_nodes for name in self.targets)

        needs_nodes = action in ("silence", "maintenance") or hasattr(NodeActions, f"action_{action}")
        if needs_nodes:
            return self.node is not None or len(self.context.marks) > 0
        return True

    def update_view(self, changed: bool) -> None:
        """Rebuild the list if a node's state or a mute has changed, and otherwise update only the ages."""
        context = self.context
        now = context.clock()
        # A node that was put to sleep has a mute too, but that is not listed here.
        mutes = [mute for mute in context.fleet.alerts.mutes() if mute.kind is not MuteKind.ASLEEP]
        if changed or mutes != self._mutes:
            self._alerts = self._collect_alerts()
            self._mutes = mutes
            resolved = text.find_resolved(context.fleet.live.log())
            self._resolved = [
                alert for alert in resolved if alert.node in context.fleet.nodes or alert.node == CONTROLLER
            ]
            self.rows.set_alerts(self._alerts, mutes, self._resolved, now)
        else:
            self.rows.tick(now)
        self._show_summary(now)

    def _collect_alerts(self) -> AlertGroups:
        """Return the active and the muted alerts of the controller and all nodes."""
        context = self.context
        feed = context.feed
        controller = context.fleet.live.controller
        verdicts = [controller] if controller else []
        verdicts += [feed.status(name).verdict for name in context.fleet.nodes]
        return group_alerts(verdicts)

    def _show_summary(self, now: float) -> None:
        """Draw the counts above the list, and the explanation of the selected row below it."""
        chunks: list[StyledText] = [(("alerts", "title"),)]
        marked = len(self.context.marks)
        if marked:
            chunks.append(((f"{marked} marked", "accent"),))
        watcher_notice = self.context.fleet.live.watcher_notice
        chunks += text.format_summary(self._alerts, self._mutes, len(self._resolved), watcher_notice)
        line = (chunks, self.status_chunks())  # the texts at its left end, and those at its right end
        self.query_one("#summary", TextLine).show(line)
        self._show_explanation(now)

    def _show_explanation(self, now: float) -> None:
        """Explain the selected row in one line, or in three on a tall screen. The last line holds all the rest."""
        row = self.rows.row
        explanation = "" if row is None else text.explain(row, now)
        wrapped = wrap(explanation, max(10, self.size.width - 2))
        max_lines = 3 if self.has_class("-tall") else 1
        first_lines = wrapped[: max_lines - 1]
        last_line = " ".join(wrapped[max_lines - 1 :])

        lines: list[tuple[Sequence[StyledText], Sequence[StyledText]]] = []
        for line in (*first_lines, last_line):
            styled: StyledText = ((line, "text"),)
            lines.append(([styled], ()))  # the texts at the line's left end, and none at its right end
        self.query_one("#detail", TextLine).show(*lines)

    @on(Lines.Moved)
    def _moved(self) -> None:
        self._show_summary(self.context.clock())

    # ---- keys ----

    @on(Lines.Chosen)
    def _chosen(self) -> None:
        self.action_open()

    def action_open(self) -> None:
        """Open the selected node, or what fills its disk if that is the problem. On a heading, fold or unfold."""
        node = self.node
        if node is None:
            self.rows.fold()
            return

        context = self.context
        full_disk = self._find_full_disk()
        # The page of disk usage (the action `du`) is not available in a replay, nor in every browser session.
        if full_disk and context.feed.replay is None and not context.browser_refusal("du"):
            mount_point = full_disk.object
            context.navigator.open_space(node, mount_point, by_files=full_disk.rule == "disk.inodes")
        else:
            context.navigator.open_node(node)

    def _find_full_disk(self) -> Reason | None:
        """Return the selected alert's first reason that is a lack of disk space or inodes, unless the node is down."""
        row = self.rows.row
        if not isinstance(row, Alert) or row.verdict.layer:  # `layer` is the failed step of the connection
            return None
        for reason in row.reasons:
            if reason.rule in ("disk", "disk.inodes"):
                return reason
        return None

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
