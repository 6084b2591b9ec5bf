"""The home screen: summary, nodes, detail line and filter.

The nodes are shown as a table, a heat map or a latency board. A line of text is a list of chunks, a chunk is a tuple of
(text, role) pairs, and the theme turns a role into a colour. The methods `action_…` are called for keys, and
`command_…` for the dashboard's command line.

`TextLine.show` takes each line as a pair: the chunks at its left end, and those at its right end. The page has the CSS
class `-filtering` while the filter box is open. `self.nodes.selection` is the active filter. A header's `gateway` is
set if it gathers the nodes that this failed gateway has cut off.
"""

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
from ..hints import Extent
from ..history.plots import PagePlots, PlotRequest
from ..kit.bars import TextLine
from ..kit.key_bar import KeyBar, key_bar_actions
from ..kit.lines import Lines
from ..kit.slices import SlicedWork
from ..kit.text import StyledText, fit, plain
from ..node_actions import NodeActions
from ..page import Page, format_error
from . import summary
from .cards import NodeCards
from .controls import FilterControls, MarkControls, ViewControls
from .graphs import MIN_HEIGHT, FleetGraphs
from .node_view import NodeView
from .order import GroupHeader, total_nodes
from .table import FleetTable, TableHeader

REORDER_INTERVAL = 1.9
"""The least seconds between two reorderings while only numbers change, so that rows stay readable.

It is just under the time between two samples.
"""
BACKOFF_FACTOR = 60
"""Work that took t seconds waits at least this many times t before it repeats, and so uses under 2 % of a core."""
LARGE_FLEET = 500
"""Nodes above which one update does not both total and sort: each takes about 20 ms with 5,000 nodes."""
OTHER_LINES = 9
"""The lines around the table, including an empty one below it."""
_WIDE_WIDTH = 100
"""From this width, the lines above the table have more details."""
_PLOT_LINES = range(MIN_HEIGHT + 1, 16)
"""The least lines in which plots are worth showing beside cards, and the lines that are enough for them."""
_SURVEY_ACTIONS = ("services", "processes", "updates", "users", "check_posture")
"""The actions that cover the marked nodes or, without marks, all that pass the filter."""


class FleetScreen(Page):
    """All nodes, problems first."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("fleet")]
    names_targets = True
    shows_steps = True
    plots: PagePlots

    def __init__(self, context: DashboardContext) -> None:
        super().__init__()
        self.nodes = NodeView(self, context, on_change=self._update_bars)
        self.filter = FilterControls(self, self.nodes)
        self.marks = MarkControls(self, self.nodes)
        self.views = ViewControls(self, self.nodes)
        self._cards = NodeCards(context)
        self._graphs = FleetGraphs()
        self._plotted_node: str | None = None
        self.plots = PagePlots(self, request=self._request_plots, on_draw=self._draw_plots)
        self._total = GroupHeader(title="", counts={})
        """The means and sums of the whole fleet."""
        self._pending_totals: SlicedWork[GroupHeader] | None = None
        self._totals_at = 0.0
        """The monotonic time at which the totals were last computed."""
        self._totals_seconds = 0.0
        """How long that took."""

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
        """Return the objects whose `action_…` and `command_…` methods this screen offers beside its own."""
        return [self.nodes, self.filter, self.marks, self.views, NodeActions(self.context, lambda: self.targets)]

    @property
    def listed_nodes(self) -> Sequence[str]:
        return self.nodes.shown

    def get_extent(self, action: str) -> Extent | None:
        if action in _SURVEY_ACTIONS:
            return Extent.TARGETS if self.context.marks else Extent.LISTED
        return super().get_extent(action)

    def applies(self, action: str) -> bool:
        """Return whether an action makes sense now, so that its key is offered."""
        nodes = self.nodes
        marked_count = len(self.context.marks)
        match action:
            case "fold":  # `foldable` is the group that the key would fold now, if any
                return bool(nodes.headers and (nodes.grouping or nodes.foldable))
            case "nodes":  # lists the nodes of job schedulers, such as Slurm
                return self.context.queue.has_cluster(self.context.fleet)
            case "fold_all":
                return bool(nodes.headers)
            case "clear":
                return bool(nodes.selection) or self.has_class("-filtering")
            case "clear_marks" | "mark_range":
                return marked_count > 0
            case "compare":
                return marked_count > 0 or 2 <= len(nodes.shown) <= 6  # without marks, these few are compared
            case "next_metric":
                return nodes.layout != "table"
            case "show_table" | "show_map" | "show_board":
                return action != f"show_{nodes.layout}"
            case "problems":  # returns to the default order
                return nodes.sort != "problems" or nodes.descending
            case "posture":
                return nodes.node is not None
            case "retry":
                return nodes.node is not None or bool(nodes.header and nodes.header.gateway)
            case "open" | "mark" | "mark_all" | "invert_marks" | "column_left" | "column_right" | "reverse" | "group":
                return bool(nodes.lines)

        acts_on_nodes = hasattr(NodeActions, f"action_{action}")
        if acts_on_nodes or action in ("check_posture", "mute", "install_security"):
            return bool(marked_count or nodes.lines)
        return True

    def compose(self) -> ComposeResult:
        context = self.context
        settings = context.fleet.settings
        yield TextLine(surface="raised", id="summary")
        yield TextLine(surface="raised", cut=True, id="absence")
        yield TableHeader(id="titles")
        yield FleetTable(
            status=context.feed.fresh_status,
            interval=settings.intervals.fast,
            columns=settings.dashboard.columns,
            clock=context.clock,
            posture=context.posture.posture,
            marked=context.marks.__contains__,
            history=self.nodes.history,
            usage=context.usage.read,
            id="table",
        )
        yield self._cards
        yield self._graphs
        yield self.plots.bar
        yield TextLine(surface="raised", cut=True, id="detail")
        yield self.filter.filter_box()
        yield KeyBar(key_bar_actions("fleet"), context.keys, id="keys")

    def on_mount(self) -> None:
        self.views.restore_columns()
        self.set_focus(self.nodes.table)

    def on_screen_resume(self) -> None:
        self.nodes.order()
        self.plots.draw()

    def on_resize(self) -> None:
        self.call_after_refresh(self._update_bars)

    # ---- updates ----

    def update_view(self, changed: bool) -> None:
        """Redraw the screen, and recompute the totals and the order if they are due.

        `changed` is true if states or facts have changed, and not only numbers.
        """
        now = time.monotonic()
        self._arrange_plots(changed)
        self._survey_usage()
        # A change of state is remembered until the nodes have been sorted again, which may have to wait.
        self.is_outdated = self.is_outdated or changed

        min_order_pause = 0.0 if self.is_outdated else REORDER_INTERVAL
        order_pause = max(min_order_pause, BACKOFF_FACTOR * self.nodes.order_seconds)
        is_order_due = not self.nodes.reordering and now >= self.nodes.ordered_at + order_pause

        totals_pause = max(REORDER_INTERVAL, BACKOFF_FACTOR * self._totals_seconds)
        are_totals_due = self._pending_totals is None and now >= self._totals_at + totals_pause
        if are_totals_due:
            self._start_totals()
            if len(self.context.fleet.nodes) > LARGE_FLEET:  # doing both would take too long, so sort next time
                is_order_due = False

        if is_order_due:
            self.is_outdated = False
            self.nodes.reorder()  # redraws when it is done
            return
        self.nodes.pane.update_lines()
        self.update_summary()
        self.update_detail()

    def update_clock(self) -> bool:
        """Update only the clock, between two samples. Return whether that is enough.

        It is not enough for the board and the map, which may show each ping.
        """
        if self.nodes.layout != "table":
            return False
        # This call updates the clock beside the breadcrumbs. If those are hidden, it returns the chunks instead, and
        # only a full update can show them.
        undrawn_chunks = self.status_chunks()
        return not undrawn_chunks

    def reload_nodes(self) -> None:
        """Follow a changed `fleet.nodes`.

        Call this before anything is drawn, and after the feed knows the new nodes.
        """
        vars(self.context).pop("selection_index", None)  # resets this cached property
        self.context.posture.reload_nodes()
        self.nodes.reload()
        self.update_totals()

    def _update_bars(self) -> None:
        """Update all that surrounds the nodes: the filter's status, plots, summary and detail line."""
        self.filter.show_status()
        self._arrange_plots()
        if self.nodes.node != self._plotted_node:  # another node has moved under the cursor
            self.plots.draw()
        self._survey_usage()
        self.update_summary()
        self.update_detail()

    def update_totals(self) -> None:
        """Compute the fleet's means and sums immediately."""
        work = self._prepare_totals()
        work.run_all()
        self._apply_totals(work)

    def _start_totals(self) -> None:
        """Compute the totals in short slices of time. What the first slice leaves continues in the background."""
        work = self._prepare_totals()
        self._pending_totals = work
        is_complete = work.run_slice()
        if is_complete:
            self._apply_totals(work)
        else:
            self.run_worker(self._finish_totals(work), group="totals", exclusive=True)

    async def _finish_totals(self, work: SlicedWork[GroupHeader]) -> None:
        """Run the remaining slices and use the result, unless newer totals were computed in the meantime."""
        is_complete = await work.finish(wanted=lambda: work is self._pending_totals)
        if is_complete:
            self._apply_totals(work)

    def _prepare_totals(self) -> SlicedWork[GroupHeader]:
        return SlicedWork(total_nodes(list(self.context.fleet.nodes), self.context.feed.status))

    def _apply_totals(self, work: SlicedWork[GroupHeader]) -> None:
        """Keep the finished totals, note their cost, and show the table's columns for which they reveal data."""
        self._pending_totals = None
        self._total = work.result
        self._totals_seconds = work.elapsed
        self._totals_at = time.monotonic()
        self.nodes.reveal_columns(self._total)

    @on(FleetTable.ColumnsChanged)
    def update_summary(self) -> None:
        """Redraw the lines above the nodes: the column titles, the two summary lines and the line of missed events."""
        nodes = self.nodes
        self.query_one("#titles", TableHeader).show(nodes.table.column_layout, nodes.sort, nodes.descending)

        is_wide = self.size.width >= _WIDE_WIDTH
        node_count = len(self.context.fleet.nodes)
        filter_chunks = summary.format_filter(nodes.selection, len(nodes.shown), node_count)

        first_line: list[StyledText] = []
        has_second_line = self.has_class("-tall")  # a low terminal shows only the first line
        if not has_second_line:
            first_line += filter_chunks
        if is_wide:
            first_line.append(((self._name_inventory(), "title"),))
        first_line += summary.format_counts(nodes.counts, node_count)

        second_line = self._format_second_line(filter_chunks, is_wide)
        order = summary.format_order(nodes.sort, nodes.descending, nodes.grouping)
        self.query_one("#summary", TextLine).show((first_line, self.status_chunks()), (second_line, order))
        self._show_absence(is_wide)

    def _format_second_line(self, filter_chunks: Sequence[StyledText], is_wide: bool) -> list[StyledText]:
        """Return the left part of the second summary line: warnings, filter, marks and totals."""
        live = self.context.fleet.live
        chunks = [
            *summary.controller_warning(live.controller),  # a problem of the machine that runs gridtui
            *self._running_operations(),
            *summary.recording_warning(live.recording_error),
            *summary.watcher_warning(live.watcher_notice),
            *filter_chunks,
            *summary.format_marked(len(self.context.marks)),
            *summary.format_totals(self._total, is_wide),
        ]
        # Only the fallback from ICMP to TCP is worth a notice. The node page always names the method.
        if live.ping_method is PingMethod.TCP:
            chunks += summary.format_ping(PingMethod.TCP, is_wide)
        return chunks

    def _show_absence(self, is_wide: bool) -> None:
        """Show the line that tells what happened while the user was away, if anything did."""
        context = self.context
        line = self.query_one("#absence", TextLine)
        lines = self._format_absence()
        line.display = bool(lines) and context.feed.replay is None
        if lines:
            line.styles.height = len(lines)
            first, *others = lines
            key_hint = ((context.key("events"), "key"), (" events", "dim"))
            # Each row is a pair of its left and its right part.
            first_row = ([first], [key_hint] if is_wide else [])
            other_rows = [([other], ()) for other in others]
            line.show(first_row, *other_rows)

    def _format_absence(self) -> list[StyledText]:
        """Return the lines about the user's absence, for the cells that the margins and the key hint leave."""
        margins = 2
        hint_cells = 10 if self.size.width >= _WIDE_WIDTH else 0
        return self.context.absence.format_lines(self.size.width - margins - hint_cells)

    def _arrange_plots(self, changed: bool = False) -> None:
        """Share the lines that the table leaves free between the cards and the plots.

        The cards come first, unless the user asks for plots. Those then get about a third of all lines.
        """
        context = self.context
        room = self.size.height - OTHER_LINES
        room -= len(self._format_absence())

        table_lines = max(len(context.fleet.nodes), len(self.nodes.lines))
        free_lines = room - table_lines
        if context.time_view.is_default:
            plot_lines = free_lines - self._arrange_cards(free_lines, _PLOT_LINES)
        else:  # the user has chosen a time, and so asks for plots
            wanted_lines = min(max(MIN_HEIGHT + 1, room // 3), room - 2)  # the table keeps two lines
            card_lines = self._arrange_cards(free_lines - wanted_lines, range(0))
            plot_lines = max(wanted_lines, free_lines - card_lines)
        if self.nodes.board:  # it has its own timelines
            plot_lines = 0

        self._graphs.arrange_plots(context.fleet, self.size.width, plot_lines)
        is_anything_plotted = bool(self._request_plots().cells)
        self.plots.bar.display = is_anything_plotted  # the bar that shows the range of time
        self.plots.update(changed)  # loads the history, if the plots now need other or newer data

    def _arrange_cards(self, lines: int, wanted_by_plots: range) -> int:
        """Show the cards in at most `lines` lines, and return how many they take. Only the table has cards."""
        names = self.nodes.shown if self.nodes.layout == "table" else ()
        return self._cards.arrange_cards(names, self.nodes.node, lines, wanted_by_plots)

    @on(NodeCards.Clicked)
    def _card_clicked(self, event: NodeCards.Clicked) -> None:
        """Select the card's node, or open it if it is selected already, as a click on its row does."""
        if event.node != self.nodes.node:
            self.nodes.pane.seek(event.node)
        elif event.may_open:
            self.action_open()

    def _survey_usage(self) -> None:
        """Tell the usage survey whether the screen needs to know who works on the nodes.

        Finding that out takes a request to each node. So the survey distinguishes a user who searches for the answer
        (`is_asked`) from one who merely sees it (`is_shown`). `has_words` means that the filter is search words.
        """
        nodes = self.nodes
        is_column_shown = nodes.layout == "table" and "users" in nodes.table.visible_columns
        are_users_visible = (is_column_shown or self._cards.display) and self.app.app_focus
        searches_users = nodes.has_words and "users" in nodes.search.columns
        may_be_user = nodes.has_words and not nodes.lines  # a word without a match may be the name of a user
        is_typing = self.has_class("-filtering")  # half a word is no question yet

        is_asked = searches_users or (may_be_user and not is_typing)
        is_shown = are_users_visible or may_be_user
        self.context.usage.update(is_asked, is_shown)

    def _request_plots(self) -> PlotRequest:
        """Return which history the board needs, or else the plots below the table."""
        board = self.nodes.board
        return board.request if board else self._graphs.request

    def _draw_plots(self) -> None:
        """Draw the loaded history on the board, or else in the plots below the table."""
        self._plotted_node = self.nodes.node
        board = self.nodes.board
        if board:
            board.set_timeline(self.plots.timeline, self.plots.build_axis(board.request.nodes, self.nodes.node))
        elif self._graphs.display:
            self._graphs.draw(self.plots, self.nodes.node)

    @on(Lines.Moved)
    def _follow_selection(self) -> None:
        self._arrange_plots()
        self.plots.draw()

    def _name_inventory(self) -> str:
        """Return the title of the screen: the name of the inventory file, and the number of further ones.

        A name that most inventories have gets its directory in front, as in `lab/hosts.ini +1`. The title is just
        `gridtui` if there is no file, if the file is a plain list of hosts, or if the dashboard shows a banner, which
        says more.
        """
        from ...inventory.host_list import is_host_list

        if self.context.banner:
            return "gridtui"
        sources = self.context.feed.fleet.inventory.sources
        if not sources:
            return "gridtui"
        path = sources[0].absolute()
        if is_host_list(path):
            return "gridtui"

        name = path.name
        if path.stem in ("inventory", "hosts"):
            name = f"{path.parent.name}/{name}"
        title = fit(plain(name), 32).rstrip()
        other_count = len(sources) - 1
        return f"{title} +{other_count}" if other_count else title

    def _running_operations(self) -> list[StyledText]:
        """Return a chunk for each operation that is running, with its number of nodes."""
        running = self.context.navigator.running()
        if not running:
            return []
        from ..runs.results import RUNNING

        return [((f"{RUNNING} {name} running on {count}", "accent"),) for name, count in running.items()]

    @on(Lines.Moved)
    def update_detail(self) -> None:
        """Fill the line below the nodes: the filter's error, or else a description of the selected node or group."""
        line = self.query_one("#detail", TextLine)
        if self.nodes.filter_error is not None:
            error = [((text.strip(), role),) for text, role in format_error(self.nodes.filter_error)]
            line.show((error, ()))
            return

        now = self.context.clock()
        name = self.nodes.node
        if name is not None:
            status = self.context.feed.status(name)
            line.show((summary.describe_node(status, now), ()))
            return

        header = self.nodes.header
        if header is not None:
            worst = None if header.worst is None else self.context.feed.status(header.worst)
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
        """Open the selected node, or fold or unfold the selected group."""
        if self.nodes.header is not None:
            self.nodes.action_fold()
            return
        name = self.nodes.node
        if name is not None:
            self.context.navigator.open_node(name)

    def action_retry(self) -> None:
        """Connect again to the selected node, or to the gateway that the selected nodes are behind."""
        header = self.nodes.header
        name = header.gateway if header else self.nodes.node
        if name and name in self.context.fleet.nodes:
            self.context.retry(name)

    def action_posture(self) -> None:
        name = self.nodes.node
        if name is not None:
            self.context.navigator.open_posture(name)

    def _list_marked_or_shown(self) -> list[str]:
        """Return the marked nodes or, without marks, all that pass the filter."""
        return self.context.marks.targets(self.nodes.shown)

    def action_check_posture(self) -> None:
        check = self.context.posture.check_and_notify(self._list_marked_or_shown())
        self.context.app.run_worker(check, group="posture")

    def action_services(self, unit: str = "") -> None:
        self.context.navigator.open_services(self._list_marked_or_shown(), unit)

    def action_processes(self, search: str = "") -> None:
        self.context.navigator.open_processes(self._list_marked_or_shown(), search)

    def action_updates(self) -> None:
        self.context.navigator.open_updates(self._list_marked_or_shown())

    def action_users(self) -> None:
        self.context.navigator.open_users(self._list_marked_or_shown())

    command_services = action_services
    command_processes = action_processes

    def action_logs(self) -> None:
        """Open the logs of the targets. If the cursor of the plots is on a mark, open those of its node instead."""
        pointed_node = self.plots.find_pointed_node()
        self.context.navigator.open_logs([pointed_node] if pointed_node else self.targets)

    def action_jobs(self) -> None:
        self.context.navigator.open_jobs()

    def action_alerts(self) -> None:
        self.context.navigator.open_alerts()

    def action_events(self) -> None:
        self.context.absence.dismiss()
        self.context.navigator.open_events()
