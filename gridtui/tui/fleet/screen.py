"""The home screen: summary, nodes, detail line and filter."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import ClassVar

from textual import on
from textual.app import ComposeResult
from textual.binding import BindingType
from textual.widgets import Input

from ...model import PingMethod
from ..actions import bindings
from ..context import DashboardContext
from ..history.plots import PagePlots, PlotRequest
from ..kit.bars import KeyBar, TextLine, key_bar_actions
from ..kit.lines import Lines
from ..kit.slices import SlicedWork
from ..kit.text import StyledText, fit, plain
from ..page import NodeActions, Page, format_error
from . import summary
from .controls import FilterControls, MarkControls, ViewControls
from .graphs import MIN_HEIGHT, FleetGraphs
from .node_view import NodeView
from .order import GroupHeader, total_nodes
from .table import FleetTable, TableHeader

REORDER_INTERVAL = 1.9
"""Minimum seconds between reorderings while only numbers change, so that rows stay readable. Just under the time between samples."""
BACKOFF_FACTOR = 60
"""Work that took t seconds waits at least this many times t before it repeats, and so uses under 2 % of a core."""
LARGE_FLEET = 500
"""Nodes above which one update does not both total and sort: each takes about 20 ms with 5,000 nodes."""
OTHER_LINES, MIN_TABLE_LINES = 8, 4
"""The lines around the table, including an empty one below it, and the least that the plots leave to it."""


class FleetScreen(Page):
    """All nodes, problems first."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("fleet")]
    plots: PagePlots

    def __init__(self, context: DashboardContext) -> None:
        super().__init__()
        self.nodes = NodeView(self, context, self._update_bars)
        self.filter = FilterControls(self, self.nodes)
        self.marks = MarkControls(self, self.nodes)
        self.views = ViewControls(self, self.nodes)
        self._graphs = FleetGraphs()
        self._plotted_node: str | None = None
        self.plots = PagePlots(self, self._request_plots, self._draw_plots)
        self._total = GroupHeader("", {})
        self._pending_totals: SlicedWork[GroupHeader] | None = None
        self._totals_at = self._totals_seconds = 0.0

    @property
    def breadcrumb(self) -> str:
        return "fleet"

    @property
    def subview(self) -> str:
        return self.nodes.selection

    def close_subview(self) -> None:
        self.filter.action_clear()

    @property
    def selected_nodes(self) -> Sequence[str]:
        return self.nodes.selected_nodes

    def controllers(self) -> Sequence[object]:
        return [self.nodes, self.filter, self.marks, self.views, NodeActions(self.context, lambda: self.targets)]

    def applies(self, action: str) -> bool:
        nodes = self.nodes
        marked = len(self.context.marks)
        match action:
            case "fold":
                return bool(nodes.headers and (nodes.grouping or nodes.foldable))
            case "nodes":
                return self.context.queue.has_cluster(self.context.fleet)
            case "fold_all":
                return bool(nodes.headers)
            case "clear":
                return bool(nodes.selection) or self.has_class("-filtering")
            case "clear_marks" | "mark_range":
                return marked > 0
            case "compare":
                return marked > 0 or 2 <= len(nodes.shown) <= 6
            case "next_metric":
                return nodes.layout != "table"
            case "show_table" | "show_map" | "show_board":
                return action != f"show_{nodes.layout}"
            case "problems":
                return nodes.sort != "problems" or nodes.descending
            case "posture":
                return nodes.node is not None
            case "retry":
                return nodes.node is not None or bool(nodes.header and nodes.header.gateway)
            case "open" | "mark" | "mark_all" | "invert_marks" | "column_left" | "column_right" | "reverse" | "group":
                return bool(nodes.lines)
        needs_nodes = action == "check_posture" or (action != "add_node" and hasattr(NodeActions, f"action_{action}"))
        return bool(marked or nodes.lines) or not needs_nodes

    def compose(self) -> ComposeResult:
        context = self.context
        settings = context.fleet.settings
        yield TextLine("raised", id="summary")
        yield TextLine("raised", cut=True, id="absence")
        yield TableHeader(id="titles")
        yield FleetTable(
            context.feed.fresh_status,
            settings.intervals.fast,
            settings.dashboard.columns,
            context.clock,
            context.posture.posture,
            context.marks.__contains__,
            self.nodes.history,
            context.usage.read,
            id="table",
        )
        yield self._graphs
        yield self.plots.bar
        yield TextLine("raised", cut=True, id="detail")
        yield self.filter.filter_box()
        yield KeyBar(key_bar_actions("fleet"), context.keys, id="keys")

    def on_mount(self) -> None:
        self.views.restore_columns()
        self.set_focus(self.nodes.table)

    def on_screen_resume(self) -> None:
        self.nodes.order()
        self.plots.draw()

    # ---- updates ----

    def update_view(self, changed: bool) -> None:
        now = time.monotonic()
        self._arrange_plots(changed)
        self._survey_usage()
        self.is_outdated = self.is_outdated or changed
        due = self.nodes.ordered_at + max(
            0.0 if self.is_outdated else REORDER_INTERVAL, BACKOFF_FACTOR * self.nodes.order_seconds
        )
        are_totals_due = self._pending_totals is None and now >= self._totals_at + max(
            REORDER_INTERVAL, BACKOFF_FACTOR * self._totals_seconds
        )
        if are_totals_due:
            self._start_totals()
        if (
            now >= due
            and not self.nodes.reordering
            and not (are_totals_due and len(self.context.fleet.nodes) > LARGE_FLEET)
        ):
            self.is_outdated = False
            self.nodes.reorder()
            return
        self.nodes.pane.update_lines()
        self.update_summary()
        self.update_detail()

    def update_clock(self) -> bool:
        """Update only the clock, between two samples. Returns False if that is not enough: the board and the map may show each ping."""
        return self.nodes.layout == "table" and not self.status_chunks()

    def reload_nodes(self) -> None:
        """Follow a changed `fleet.nodes`. Call it before anything is drawn, and after the feed knows the new nodes."""
        vars(self.context).pop("selection_index", None)
        self.context.posture.reload_nodes()
        self.nodes.reload()
        self.update_totals()

    def _update_bars(self) -> None:
        self.filter.show_status()
        self._arrange_plots()
        if self.nodes.node != self._plotted_node:  # another node has moved under the cursor
            self.plots.draw()
        self._survey_usage()
        self.update_summary()
        self.update_detail()

    def update_totals(self) -> None:
        """Compute the fleet's means and sums immediately."""
        total = self._sums()
        total.run_all()
        self._apply_totals(total)

    def _start_totals(self) -> None:
        total = self._pending_totals = self._sums()
        if total.run_slice():
            self._apply_totals(total)
        else:
            self.run_worker(self._finish_totals(total), group="add", exclusive=True)

    async def _finish_totals(self, total: SlicedWork[GroupHeader]) -> None:
        if await total.finish(lambda: total is self._pending_totals):
            self._apply_totals(total)

    def _sums(self) -> SlicedWork[GroupHeader]:
        return SlicedWork(total_nodes(list(self.context.fleet.nodes), self.context.feed.status))

    def _apply_totals(self, total: SlicedWork[GroupHeader]) -> None:
        self._pending_totals = None
        self._total = total.result
        self._totals_seconds = total.elapsed
        self._totals_at = time.monotonic()
        self.nodes.reveal_columns(self._total)

    @on(FleetTable.ColumnsChanged)
    def update_summary(self) -> None:
        context = self.context
        nodes = len(context.fleet.nodes)
        self.query_one("#titles", TableHeader).show(
            self.nodes.table.column_layout, self.nodes.sort, self.nodes.descending
        )
        wide = self.size.width >= 100
        chosen = summary.format_filter(self.nodes.selection, len(self.nodes.shown), nodes)
        first = [
            *([((self._name_inventory(), "title"),)] if wide else ()),
            *summary.format_counts(self.nodes.counts, nodes),
        ]
        if not self.has_class("-tall"):
            first = [*chosen, *first]  # the second line is not shown
        second = [
            *summary.controller_warning(context.fleet.live.controller),
            *self._running_operations(),
            *summary.recording_warning(context.fleet.live.recording_error),
            *chosen,
            *summary.format_marked(len(context.marks)),
            *summary.format_totals(self._total, wide),
            # Only the fallback is worth a notice. The node page always names the method.
            *(summary.format_ping(PingMethod.TCP, wide) if context.fleet.live.ping_method is PingMethod.TCP else ()),
        ]
        order = summary.format_order(self.nodes.sort, self.nodes.descending, self.nodes.grouping)
        self.query_one("#summary", TextLine).show((first, self.status_chunks()), (second, order))
        line = self.query_one("#absence", TextLine)
        news = context.absence.chunks
        line.display = bool(news) and context.feed.replay is None
        line.show((news, [((context.key("events"), "key"), (" events", "dim"))] * wide))

    def _arrange_plots(self, changed: bool = False) -> None:
        context = self.context
        room = self.size.height - OTHER_LINES - bool(self.context.absence.chunks)
        lines = room - max(len(context.fleet.nodes), len(self.nodes.lines), MIN_TABLE_LINES)
        if not context.time_view.is_default:  # the user has asked for them
            lines = max(lines, min(max(MIN_HEIGHT + 1, room // 3), room - 2))
        self._graphs.arrange_plots(context.fleet, self.size.width, 0 if self.nodes.board else lines)
        self.plots.bar.display = bool(self._request_plots().cells)
        self.plots.update(changed)

    def _survey_usage(self) -> None:
        nodes = self.nodes
        is_shown = nodes.layout == "table" and "users" in nodes.table.visible_columns and self.app.app_focus
        is_asked = nodes.has_words and "users" in nodes.search.columns
        may_be_user = nodes.has_words and not nodes.lines
        is_typing = self.has_class("-filtering")  # half a word is no question yet
        self.context.usage.update(is_asked or (may_be_user and not is_typing), is_shown or may_be_user)

    def _request_plots(self) -> PlotRequest:
        board = self.nodes.board
        return board.request if board else self._graphs.request

    def _draw_plots(self) -> None:
        self._plotted_node = self.nodes.node
        board = self.nodes.board
        if board:
            board.set_timeline(self.plots.timeline, self.plots.build_axis(board.request.nodes, self.nodes.node))
        elif self._graphs.display:
            self._graphs.draw(self.plots, self.nodes.node)

    @on(Lines.Moved)
    def _follow_selection(self) -> None:
        self.plots.update()
        self.plots.draw()

    def _name_inventory(self) -> str:
        """Return the file's name, with its directory if all inventories are called like that. A banner says more."""
        from ...inventory.host_list import is_host_list

        sources = () if self.context.banner else self.context.feed.fleet.inventory.sources
        if not sources:
            return "gridtui"
        first = sources[0].absolute()
        if is_host_list(first):
            return "gridtui"
        name = f"{first.parent.name}/{first.name}" if first.stem in ("inventory", "hosts") else first.name
        return fit(plain(name), 32).rstrip() + f" +{len(sources) - 1}" * (len(sources) > 1)

    def _running_operations(self) -> list[StyledText]:
        running = self.context.navigator.running()
        if not running:
            return []
        from ..runs.results import RUNNING

        return [((f"{RUNNING} {name} running on {count}", "accent"),) for name, count in running.items()]

    @on(Lines.Moved)
    def update_detail(self) -> None:
        """Describe the selected node or group."""
        line = self.query_one("#detail", TextLine)
        if self.nodes.filter_error is not None:
            line.show(([((text.strip(), role),) for text, role in format_error(self.nodes.filter_error)], ()))
            return
        now = self.context.clock()
        status = self.context.feed.status
        name = self.nodes.node
        if name is not None:
            login = [((self.context.key("retry"), "key"), (" logs in", "text"))] * status(name).reach.needs_login
            line.show((summary.describe_node(status(name), now), login))
        elif (header := self.nodes.header) is not None:
            worst = status(header.worst) if header.worst is not None else None
            line.show((summary.describe_group(header, worst, now), ()))
        else:
            line.show(((), ()))

    # ---- actions ----

    @on(TableHeader.Clicked)
    def _header_clicked(self, event: TableHeader.Clicked) -> None:
        self.nodes.toggle_sort(event.column)

    @on(Lines.Marked)
    def _mark_clicked(self, event: Lines.Marked) -> None:
        self.marks.clicked(event)

    @on(Input.Changed, "#filter")
    def _filter_changed(self, event: Input.Changed) -> None:
        self.filter.text_changed(event.value)

    def action_clear(self) -> None:
        self.context.absence.dismiss()
        self.filter.action_clear()
        self.update_summary()

    def action_columns(self) -> None:
        from .dialogs import ColumnsScreen

        if not isinstance(self.app.screen, ColumnsScreen):
            self.nodes.set_layout("table")
            self.app.push_screen(ColumnsScreen(self.views, self.nodes.table))

    def action_views(self) -> None:
        from .dialogs import ViewsScreen

        if not isinstance(self.app.screen, ViewsScreen):
            self.app.push_screen(ViewsScreen(self.views))

    @on(Lines.Chosen)
    def action_open(self) -> None:
        if self.nodes.header is not None:
            self.nodes.action_fold()
        elif (name := self.nodes.node) is not None:
            self.context.navigator.open_node(name)

    def action_retry(self) -> None:
        header = self.nodes.header
        name = header.gateway if header else self.nodes.node
        if name and name in self.context.fleet.nodes:
            self.context.retry(name)

    def action_posture(self) -> None:
        name = self.nodes.node
        if name is not None:
            self.context.navigator.open_posture(name)

    def action_check_posture(self) -> None:
        self.context.app.run_worker(
            self.context.posture.check_and_notify(self.context.marks.targets(self.nodes.shown)), group="posture"
        )

    def action_services(self, unit: str = "") -> None:
        self.context.navigator.open_services(self.context.marks.targets(self.nodes.shown), unit)

    def action_processes(self, search: str = "") -> None:
        self.context.navigator.open_processes(self.context.marks.targets(self.nodes.shown), search)

    def action_updates(self) -> None:
        self.context.navigator.open_updates(self.context.marks.targets(self.nodes.shown))

    def action_users(self) -> None:
        self.context.navigator.open_users(self.context.marks.targets(self.nodes.shown))

    command_services = action_services
    command_processes = action_processes

    def action_jobs(self) -> None:
        self.context.navigator.open_jobs()

    def action_alerts(self) -> None:
        self.context.navigator.open_alerts()

    def action_events(self) -> None:
        self.context.absence.dismiss()
        self.context.navigator.open_events()
