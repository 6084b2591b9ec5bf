"""Which nodes the fleet screen shows, in which order and groups, and in which pane: table, map or board.

The map has one coloured tile per node, and the board one timeline per node. The filter is either search words, such as
`oslo free`, or a selection, such as `@web & load>4`. A gateway is a node through which others are reached. When it
fails, the nodes behind it are folded into one row.

The methods `action_…` are called for keys, and `command_…` for the dashboard's command line.

A line is a node's name or a group's header. A function that returns `Work[X]` is a generator with the result X, which
`SlicedWork` runs in short slices of time, so that a large fleet does not delay keys.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, cast

from textual.widget import Widget

from ...errors import SelectionError, UsageError
from ...model import PingMethod
from ..context import DashboardContext
from ..kit import text
from ..kit.completion import suggest
from ..kit.slices import SlicedWork, Work
from ..kit.states import StateKind
from ..page import Page
from . import summary
from .columns import BY_NAME, FAR, OPTIONAL, SORTS
from .metrics import DisplayMetric, cycle_metric, find_metric
from .order import (
    GroupHeader,
    Line,
    arrange_nodes,
    bundle_dependents,
    count_states,
    find_parents,
    group_keys,
    group_paths,
    listed_nodes,
)
from .search import NodeSearch
from .table import FleetLines, FleetTable, MetricPane, Pane, TableHeader
from .views import LAYOUTS, LayoutName

if TYPE_CHECKING:
    from .latency_board import LatencyBoard

Ordered = tuple[list[Line], Mapping[StateKind, int]]
"""The visible lines, and the number of nodes in each state."""
MIN_FAR_RTT = 0.001
"""The mean round-trip time, in seconds, from which a node counts as far away."""


class NodeView:
    """The nodes of the fleet screen: their filter, order and grouping, and the pane that shows them.

    The page creates the table. The map and the board are mounted here, on first use.
    """

    def __init__(self, page: Page, context: DashboardContext, on_change: Callable[[], None]) -> None:
        self._page = page
        self.context = context
        self.on_change = on_change
        """Redraws the lines above and below the pane."""
        self.layout: LayoutName = "table"
        self._metric_panes: dict[LayoutName, MetricPane] = {}
        self.lines: list[Line] = []
        self.selection = ""
        """The active filter: search words or a selection."""
        self.filter_error: SelectionError | None = None
        self._search: NodeSearch | None = None
        self._groupings = group_keys(context.fleet.nodes.values())
        """The available groupings, such as `group`, `state` and `label:site`. The first is "", for none."""
        self._paths = group_paths(context.fleet.nodes)
        """For each node, the inventory groups that it is shown under, outermost first."""
        self.sort = "problems"
        self.descending = False
        self.grouping = ""
        """The grouping; empty for none."""
        self.folded: frozenset[str] = frozenset()
        """The keys of folded groups, remembered across groupings."""
        self.expanded: frozenset[str] = frozenset()
        """The keys of the unfolded rows of nodes behind a gateway."""
        self.headers: Mapping[str, GroupHeader] = {}
        """The headers among `lines`, by key."""
        self._measured_grouping: str | None = None
        """The grouping for which the panes have measured the width of the names."""
        self.counts: Mapping[StateKind, int] = {}
        """The number of nodes in each state, in the whole fleet."""
        self.ordered_at = 0.0
        """The monotonic time at which `lines` was last computed."""
        self.order_seconds = 0.0
        """How long that took."""
        self._pending_order: SlicedWork[Ordered] | None = None

    @property
    def table(self) -> FleetTable:
        return self._page.query_one("#table", FleetTable)

    @property
    def pane(self) -> Pane:
        """The visible pane."""
        return self.metric_pane or self.table

    @property
    def metric_pane(self) -> MetricPane | None:
        """The visible pane if it is the map or the board."""
        return self._metric_panes.get(self.layout)

    @property
    def board(self) -> LatencyBoard | None:
        """The visible pane if it is the board."""
        return cast("LatencyBoard | None", self.metric_pane if self.layout == "board" else None)

    @property
    def body(self) -> Widget:
        """The visible pane, typed as a widget."""
        return cast("Widget", self.pane)

    @property
    def shown(self) -> list[str]:
        """The nodes that pass the filter, in display order. This includes those in folded groups."""
        return listed_nodes(self.lines)

    @property
    def header(self) -> GroupHeader | None:
        """The group whose header is under the cursor."""
        return self.headers.get(self.pane.group or "")

    @property
    def node(self) -> str | None:
        """The node under the cursor, unless it has just left the inventory."""
        name = self.pane.node
        return name if name in self.context.fleet.nodes else None

    @property
    def foldable(self) -> GroupHeader | None:
        """The group that the fold key acts on, if any.

        That is the selected header, the nodes behind the selected gateway, or the innermost group of the selected node.
        """
        name = self.pane.node
        if not self.headers or name is None or name not in self.lines:
            return self.header  # None unless the cursor is on a header

        index = self.lines.index(name)
        if index + 1 < len(self.lines):
            next_line = self.lines[index + 1]
            if isinstance(next_line, GroupHeader) and next_line.gateway == name:
                return next_line
        innermost_groups = find_parents(self.lines[: index + 1])  # one for each line, up to that of the node
        return innermost_groups[index]

    @property
    def selected_nodes(self) -> list[str]:
        """The node under the cursor, or all members of the group under it."""
        name = self.node
        if name is not None:
            return [name]
        header = self.header
        return list(header.members) if header is not None else []

    def neighbour(self, name: str, step: int) -> str | None:
        """Move the cursor to the node `step` rows below `name`, wrapping around, and return that node.

        If `name` is not shown, return the first node, or None if there is none. The cursor then stays.
        """
        names = self.shown
        if name not in names:
            return names[0] if names else None
        other = names[(names.index(name) + step) % len(names)]
        self.pane.seek(other)
        return other

    def reload(self) -> None:
        """Follow a changed inventory: drop all that was derived from the previous nodes, and show the new ones."""
        nodes = self.context.fleet.nodes
        self._groupings = group_keys(nodes.values())
        self._paths = group_paths(nodes)
        if self.grouping not in self._groupings:
            self.grouping = ""
        for pane in (self.table, *self._metric_panes.values()):
            if pane is not self.pane:
                pane.show(())  # a hidden pane must not keep nodes that are gone
        self._measured_grouping = None  # makes the panes measure the width of the names again
        self.table.hide_columns(OPTIONAL)  # until `reveal_columns` finds data for them in the new nodes
        self.order()

    def reveal_columns(self, total: GroupHeader) -> None:
        """Show the optional columns that have data. They then stay, so that the table does not keep moving.

        `total` sums up the whole fleet as one group. Its `means` and `sums` are keyed by the name of a metric.
        """
        fleet = self.context.fleet
        hidden = set(self.table.hidden_columns)
        if "gpu" in total.means:
            hidden.discard("gpu")
        if "temp" in total.means:
            hidden.discard("temp")
        if total.sums.get("updates"):
            hidden.discard("updates")
        if total.means.get("loss"):
            hidden -= {"loss", "trips"}
        if total.unsteady:  # some round trips vary enough for their sparkline, the column `trips`
            hidden.discard("trips")
        # FAR is a flag among the names of the hidden columns. While it is there, the column RTT gives way to others.
        if FAR in hidden and any(map(self._is_far, fleet.nodes)):
            hidden.discard(FAR)
        if any(grouping.startswith("label:") for grouping in self._groupings):
            hidden.discard("labels")

        if fleet.live.ping_method is PingMethod.NONE:
            hidden.add("rtt")
        else:
            hidden.discard("rtt")
        self.table.hide_columns(hidden)

    def _is_far(self, name: str) -> bool:
        mean_rtt = self.context.feed.status(name).trips.avg or 0.0
        return mean_rtt >= MIN_FAR_RTT

    # ---- filter ----

    @property
    def search(self) -> NodeSearch:
        """The search index. It is rebuilt when the set of nodes changes, as in a replay."""
        nodes = self.context.fleet.nodes
        if self._search is None or self._search.nodes is not nodes:
            self._search = NodeSearch(nodes, self.context.feed.status, self.context.usage.read)
        return self._search

    @property
    def has_words(self) -> bool:
        """Whether the filter is made of search words."""
        return bool(self.selection) and not self.search.is_selection(self.selection)

    @property
    def _is_filter_box_open(self) -> bool:
        return self._page.has_class("-filtering")

    def check_filter(self, query: str) -> None:
        """Raises SelectionError for an invalid selection. Search words are always valid."""
        if query and self.search.is_selection(query):
            self.context.fleet.selector.select(query)

    def filtered(self) -> Work[list[str]]:
        """Return the nodes that pass the filter, in inventory order.

        If the selection has become invalid, set `filter_error` and return all nodes.
        """
        if self.has_words:
            return (yield from self.search.find(self.selection))
        if self.selection:
            try:
                names = self.context.fleet.selector.select(self.selection)
            except SelectionError as error:
                self.filter_error = error  # e.g. a group that no longer exists
            else:
                # While the filter box is open, the error is about the text in the box.
                if not self._is_filter_box_open:
                    self.filter_error = None
                return names
        return list(self.context.fleet.nodes)

    def go_to_match(self, node: str | None = None) -> None:
        """Select the best match of the filter, or `node` if there is no filter."""
        if self.selection:
            node = self.search.first(self.selection, self.shown)
            self.pane.pin_cursor()  # the position counts as the user's choice, so the next key acts on the match
        if node is not None:
            self.pane.seek(node)
        self.on_change()

    # ---- table, map or board ----

    def create_pane(self, layout: LayoutName) -> MetricPane:
        """Create the map or the board. Their modules are imported only now, for a faster start."""
        context = self.context
        if layout == "map":
            from .heat_map import HeatMap

            return HeatMap(
                context.feed.status, marked=context.marks.__contains__, posture=context.posture.posture, id="map"
            )
        from .latency_board import LatencyBoard

        return LatencyBoard(context.feed.fresh_status, marked=context.marks.__contains__, id="board")

    def history(self, name: str, metric: str) -> Sequence[float]:
        """Return a node's recent values of a metric. The fleet is looked up each time, because a replay replaces it."""
        return self.context.fleet.live.history(name, metric)

    def set_layout(self, layout: LayoutName) -> None:
        """Switch to the table, the map or the board, and keep the selected node or group."""
        if layout == self.layout:
            return
        node = self.pane.node
        group = self.pane.group

        self.layout = layout
        if layout != "table" and layout not in self._metric_panes:
            self._mount_pane(layout)
        self.table.display = layout == "table"
        self._page.query_one(TableHeader).display = layout == "table"
        for name, pane in self._metric_panes.items():
            cast("Widget", pane).display = name == layout
        self.order()

        if node is not None:
            self.pane.seek(node)
        elif group is not None:
            self.pane.seek_group(group)
        if not self._is_filter_box_open:
            self._page.set_focus(self.body)
        self.on_change()

    def _mount_pane(self, layout: LayoutName) -> None:
        """Add the map or the board to the page. Without pings, the board starts with the CPU instead of round trips."""
        pane = self.create_pane(layout)
        self._metric_panes[layout] = pane
        self._page.mount(cast("Widget", pane), after="#table")
        if layout == "board" and self.context.fleet.live.ping_method is PingMethod.NONE:
            pane.set_metric(find_metric("cpu"))

    def action_show_table(self) -> None:
        self.set_layout("table")

    def action_show_map(self) -> None:
        self.set_layout("map")

    def action_show_board(self) -> None:
        self.set_layout("board")

    def action_next_layout(self) -> None:
        index = LAYOUTS.index(self.layout)
        self.set_layout(LAYOUTS[(index + 1) % len(LAYOUTS)])

    def action_next_metric(self) -> None:
        pane = self.metric_pane
        if pane is None:
            self.context.app.notify("switch to the map or the board to choose a metric", timeout=3)
        else:
            self.show_metric(cycle_metric(pane.metric, pane.metrics))

    def show_metric(self, metric: DisplayMetric) -> None:
        pane = self.metric_pane
        if pane is not None:
            pane.set_metric(metric)
            self.on_change()

    def command_layout(self, query: str) -> None:
        """Switch to the layout that `query` names: `table`, `map [METRIC]` or `board [METRIC]`. Raises UsageError."""
        layout, _, metric_name = query.strip().partition(" ")
        metric_name = metric_name.strip()
        if layout not in LAYOUTS:
            raise UsageError(f"unknown layout `{text.plain(layout)}`", hint=suggest(layout, LAYOUTS))
        metric = find_metric(metric_name) if metric_name else None
        self.set_layout(layout)
        if metric is not None:
            if self.metric_pane is None or metric not in self.metric_pane.metrics:
                raise UsageError(f"the {layout} does not show {metric.title}", hint="the map shows every metric")
            self.show_metric(metric)

    # ---- order ----

    def order(self) -> None:
        """Filter, sort and group now."""
        self._pending_order = None  # stops an unfinished `reorder`
        slices = SlicedWork(self._compute_order())
        slices.run_all()
        self._apply_order(slices)
        # The pane may spread its repaint over several frames. The user is waiting, so repaint all of it at once.
        self.body.refresh()

    def reorder(self) -> None:
        """Filter, sort and group in short slices of time. What the first slice leaves continues in the background."""
        slices = SlicedWork(self._compute_order())
        self._pending_order = slices
        is_complete = slices.run_slice()
        if is_complete:
            self._apply_order(slices)
        else:
            self._page.run_worker(self._finish_order(slices), group="order", exclusive=True)

    @property
    def reordering(self) -> bool:
        return self._pending_order is not None

    async def _finish_order(self, slices: SlicedWork[Ordered]) -> None:
        """Run the remaining slices and show the result, unless a key has started a newer order in the meantime."""
        is_complete = await slices.finish(lambda: slices is self._pending_order)  # stops when that becomes false
        if is_complete:
            self._apply_order(slices)

    def _compute_order(self) -> Work[Ordered]:
        """Return the lines to show, and the number of nodes in each state. This generator yields where it can pause."""
        context = self.context
        status = context.feed.status
        counts = yield from count_states(list(context.fleet.nodes), status)
        names = yield from self.filtered()

        sort = self.sort
        if self.layout == "map" and sort == "problems":
            # Tiles keep their positions unless the user sorts explicitly, so that they are easy to find again.
            sort = "inventory"
        lines = yield from arrange_nodes(
            names,
            status,
            sort,
            self.descending,
            group=self.grouping,
            paths=self._paths,
            score=context.posture.score,
            folded=self.folded,
        )

        # Search words look for particular nodes, so their matches are not folded away.
        has_cut_off_nodes = counts.get(StateKind.EXPLAINED)  # the state of nodes behind a failed gateway
        if has_cut_off_nodes and self.layout != "map" and not self.has_words:
            lines = yield from bundle_dependents(lines, status, self.expanded)
        return lines, counts

    def _keep_selection_visible(self) -> None:
        """Unfold the nodes behind a gateway when the selected node joins them.

        Otherwise the cursor would move to their header, and the next key would act on all of them.
        """
        pane = self.pane
        # Only the table and the board, which are `FleetLines`, fold the nodes behind a gateway. Their `chosen_node` is
        # the node under the cursor, or None until the user has used the list.
        name = pane.chosen_node if isinstance(pane, FleetLines) else None
        if name is None:
            return

        for index, line in enumerate(self.lines):
            if isinstance(line, GroupHeader) and line.gateway and line.folded and name in line.members:
                old_header = self.headers.get(line.key)  # `headers` still has the previous order
                has_just_joined = old_header is None or name not in old_header.members
                if has_just_joined:
                    self._unfold_dependents(line, index)
                return

    def _unfold_dependents(self, header: GroupHeader, index: int) -> None:
        """List the nodes behind a gateway below their folded `header`, which is at `index` in `lines`."""
        self.expanded |= {header.key}
        unfolded: list[Line] = [replace(header, folded=False), *header.members]
        self.lines = self.lines[:index] + unfolded + self.lines[index + 1 :]

    def _apply_order(self, slices: SlicedWork[Ordered]) -> None:
        """Show the result of a finished `_compute_order`, and note how long all of it took."""
        started = time.perf_counter()
        self._pending_order = None
        self.lines, self.counts = slices.result
        self._keep_selection_visible()
        self.headers = {line.key: line for line in self.lines if isinstance(line, GroupHeader)}

        # Another grouping has other headers and indents, so the panes measure the names again.
        if self.grouping != self._measured_grouping:
            self._measured_grouping = self.grouping
            for pane in self._page.query(FleetLines):
                pane.name_width = 0

        # The table makes room for the sort column, and for the columns in which search words matched.
        matched_columns = self.search.columns if self.has_words else ()
        self.table.set_sort(self.sort, matched_columns)
        self.pane.show(self.lines)
        if self.context.posture:  # there is a security report
            self.table.hide_columns(self.table.hidden_columns - {"posture"})
        self.on_change()
        self._update_placeholder()

        self.ordered_at = time.monotonic()
        self.order_seconds = slices.elapsed + time.perf_counter() - started

    def _update_placeholder(self) -> None:
        """Set the text that the pane shows while it has no lines.

        Search words may name a user, so the nodes are asked who works on them. Nodes that have not answered yet may
        still match, and the text mentions them. Call this after `on_change`, which may start these requests.
        """
        has_no_match = self.has_words and not self.lines
        unanswered_nodes = self.context.usage.list_awaited() if has_no_match else ()
        self.pane.placeholder = summary.describe_empty(self.selection, self.context.key("clear"), unanswered_nodes)

    # ---- sorting ----

    def sort_by(self, name: str) -> None:
        """Sort by a column in its default direction, or by one of the other orders: `problems` or `inventory`."""
        self.sort = name
        self.descending = name in BY_NAME and BY_NAME[name].descending
        self.order()

    def action_column_left(self) -> None:
        self._sort_by_neighbour(-1)

    def action_column_right(self) -> None:
        self._sort_by_neighbour(1)

    def _sort_by_neighbour(self, step: int) -> None:
        """Sort by the next sortable column to the right (`step` 1) or to the left (`step` -1)."""
        sortable = [column.name for column, _ in self.table.column_layout.columns if column.key is not None]
        if not sortable:
            return
        if self.sort in sortable:
            index = (sortable.index(self.sort) + step) % len(sortable)
        elif step > 0:  # the order is not that of a visible column, so start at one end
            index = 0
        else:
            index = -1
        self.sort_by(sortable[index])

    def action_reverse(self) -> None:
        self.descending = not self.descending
        self.order()

    def action_problems(self) -> None:
        self.sort_by("problems")

    def command_sort(self, query: str) -> None:
        """Sort by a column; a leading `-` reverses its default direction. Raises UsageError."""
        name = query.strip()
        is_reversed = name.startswith("-")
        name = name.removeprefix("-")
        if name not in SORTS:
            raise UsageError(f"cannot sort by `{text.plain(name)}`", hint=suggest(name, SORTS))
        self.sort_by(name)
        if is_reversed:
            self.action_reverse()

    def toggle_sort(self, column: str) -> None:
        """Sort by a column, or reverse the order if the table is already sorted by it."""
        if column == self.sort:
            self.action_reverse()
        else:
            self.sort_by(column)

    # ---- groups ----

    def action_group(self) -> None:
        """Switch to the next grouping."""
        index = self._groupings.index(self.grouping) if self.grouping in self._groupings else -1
        self.grouping = self._groupings[(index + 1) % len(self._groupings)]
        self.order()

    def command_group(self, query: str) -> None:
        """Group by `group`, `state`, `system`, a label or `none`. Raises UsageError."""
        self.group_by(query.strip())
        self.order()

    def group_by(self, name: str) -> None:
        """Set the grouping without reordering. Raises UsageError for an unknown one."""
        groupings_by_name = {"": "", "none": ""}
        groupings_by_name |= {grouping: grouping for grouping in self._groupings}
        # `site` is short for `label:site`.
        for grouping in self._groupings:
            if grouping.startswith("label:"):
                groupings_by_name[grouping.removeprefix("label:")] = grouping

        if name not in groupings_by_name:
            raise UsageError(f"cannot group by `{text.plain(name)}`", hint=suggest(name, groupings_by_name))
        self.grouping = groupings_by_name[name]

    def action_fold(self) -> None:
        """Fold the group at the cursor, or unfold it if it is folded."""
        header = self.foldable
        if header is None:
            return
        # Nodes behind a gateway are folded by default, and groups are unfolded. Each set holds the exceptions.
        if header.gateway:
            self.expanded ^= {header.key}
        else:
            self.folded ^= {header.key}
        self.order()
        self.pane.seek_group(header.key)

    def action_fold_all(self) -> None:
        """Fold all groups, or unfold them if all are folded."""
        are_all_folded = all(header.folded for header in self.headers.values() if header.depth == 0)
        if self.grouping:
            # A key starts with its grouping, as in `state/down`. What is folded in other groupings stays as it is.
            folded = {key for key in self.folded if not key.startswith(f"{self.grouping}/")}
            if not are_all_folded:
                folded |= {key for key, header in self.headers.items() if not header.gateway}
            self.folded = frozenset(folded)
        elif are_all_folded:  # without a grouping, all headers stand for nodes behind a gateway
            self.expanded = frozenset(self.headers)
        else:
            self.expanded = frozenset()
        self.order()
