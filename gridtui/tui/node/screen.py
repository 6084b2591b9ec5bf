"""The node screen: state, plots, panels and events of one node.

The focused panel can be expanded to fill the screen. It then becomes a list with a cursor and a filter.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from typing import ClassVar

from textual import on
from textual.app import ComposeResult
from textual.binding import BindingType
from textual.widgets import Input

from ...errors import UsageError
from ...events import Event
from ...model import PingMethod, Status
from ...monitor.probes.top import MAX_PROCESSES, Process
from ..actions import bindings
from ..alerts import event_text
from ..fleet.rows import is_stale
from ..history.plots import PagePlots, PlotRequest
from ..jobs.controls import toggle_drain
from ..kit import text
from ..kit.bars import KeyBar, TextLine, key_bar_actions
from ..kit.breadcrumbs import ForwardStep
from ..kit.lines import Lines
from ..kit.panel import MIN_AIRY_HEIGHT
from ..kit.plot import Plot
from ..kit.states import STATE_ROLES, display_state
from ..kit.text import StyledText
from ..page import NodeActions, Page
from . import panels, plots, processes
from .panel_text import PanelData, probe_value
from .processes import ask_signal
from .query import LOADING, NodeQuery
from .widgets import ExpandedPanel, NodeOverview, NodePanel

PROCESS_INTERVAL = 3.0
"""Seconds between refreshes of the process list."""
OVERVIEW_PAUSE = 6.0
"""More seconds between refreshes while only the top processes are visible."""
USES_PAUSE = 15.0
"""Seconds between two queries of who uses the node."""
KEPT_PROCESS_LISTS = 20
SHIFT_STEP = 24
_BY_NAME = {spec.name: spec for spec in (*panels.PANELS, panels.JOURNAL)}

_PROCESS_ACTIONS = ("signal", "process_tree", "column_left", "column_right", "reverse", "shift_left", "shift_right")


class NodeScreen(Page):
    BINDINGS: ClassVar[list[BindingType]] = [*bindings("node")]
    VERTICAL_BREAKPOINTS = [*Page.VERTICAL_BREAKPOINTS, (MIN_AIRY_HEIGHT, "-airy"), (50, "-high")]  # noqa: RUF012 - Textual's declaration
    plots: PagePlots

    def __init__(self, name: str) -> None:
        super().__init__()
        self.node = name
        self._processes = NodeQuery(self._query_changed, lambda: self.context.clock())
        self._containers = NodeQuery(self._query_changed)
        self._uses = NodeQuery(self._query_changed)
        self._journal = NodeQuery(self._query_changed)
        self._unit = ""
        self._order = ("cpu", False)
        self._tree = False
        self._shift = 0
        self._expanded: list[str] = []
        """The stack of expanded panels; the last one is visible."""
        self._events: tuple[Event, ...] = ()
        self.plots = PagePlots(self, self._request_plots, self._draw_plots)

    def controllers(self) -> Sequence[object]:
        return [NodeActions(self.context, lambda: [self.node])]

    @property
    def selected_nodes(self) -> Sequence[str]:
        return [self.node]

    @property
    def breadcrumb(self) -> str:
        return self.node

    @property
    def subview(self) -> str:
        if not self._expanded:
            return ""
        return (
            f"journal of {self._unit}"
            if self._expanded[-1] == "journal"
            else _BY_NAME[self._expanded[-1]].title.lower()
        )

    def close_subview(self) -> None:
        self._leave()

    def applies(self, action: str) -> bool:
        if action in _PROCESS_ACTIONS:
            return self._process() is not None
        if action == "expand" and self._expanded:
            return self._expanded[-1] == "units" and bool(self._selected_unit())
        if action == "filter_lines":
            return bool(self._expanded) or isinstance(self.focused, NodePanel)
        if action in ("next_node", "previous_node"):
            return len(self.context.fleet.nodes) > 1
        return action not in ("processes", "containers") or action not in self._expanded

    def copy_choices(self) -> Sequence[tuple[str, str]]:
        process = self._process()
        if process:
            return [("command line", process.command), ("pid", str(process.pid))]
        return [("unit", self._selected_unit())]

    def compose(self) -> ComposeResult:
        yield TextLine("raised", cut=True, id="summary")
        yield NodeOverview(id="body")
        yield ExpandedPanel(lambda: self.context.storage.history("narrow"), id="expanded")
        yield self.plots.bar
        yield KeyBar(key_bar_actions("node"), self.context.keys, id="keys")

    def on_mount(self) -> None:
        self.set_focus(self.query_one("#body"))
        self.set_interval(PROCESS_INTERVAL, self._refresh_processes)

    def on_screen_resume(self) -> None:
        self._refresh_processes()
        self.update_view(True)
        self.plots.draw()

    # ---- display ----

    def update_view(self, changed: bool) -> None:
        context = self.context
        node = self.node
        status = context.feed.fresh_status(node)
        if changed:
            log = context.fleet.live.log()
            self._events = tuple(
                event for event in log if getattr(event, "node", "") == node and event_text.is_listed(event)
            )
        context.queue.read_node(node)
        self._summarise(status)
        data = self._panel_data(status)
        (self.query_one(ExpandedPanel) if self._expanded else self.query_one(NodeOverview)).set_data(data)
        self.plots.update(changed)

    def _request_plots(self) -> PlotRequest:
        cells = self.query_one("#expanded-plot" if self._expanded else "#plot-cpu", Plot).cells
        self.plots.bar.display = self._expanded in ([], ["filesystems"])
        return PlotRequest((self.node,), plots.SERIES, cells * self.plots.bar.display)

    @on(Lines.Moved)
    def _draw_plots(self) -> None:
        timeline = self.plots.timeline.nodes.get(self.node)
        if timeline is None or not self.plots.bar.display:
            return
        axis = self.plots.build_axis([self.node])
        note = self.plots.note
        if self._expanded:
            curves = plots.build_mount_curves(timeline, self.query_one(ExpandedPanel).lines.key)
            self.query_one("#expanded-plot", Plot).show(curves, axis, note)
            return
        status = self.context.feed.status(self.node)
        for name in plots.CHARTS:
            plot = self.query_one(f"#plot-{name}", Plot)
            curves = plots.build_curves(timeline, name)
            plot.display = plots.is_shown(name, curves, status)
            plot.show(curves, axis, note)

    def _panel_data(self, status: Status) -> PanelData:
        queue = self.context.queue
        return PanelData(
            status,
            self.context.clock(),
            tuple(self.context.fleet.live.explain_verdict(self.node)),
            self._events,
            tuple(queue.on_node),
            queue.availability.get(self.node),
            None if self.context.feed.replay else self._processes.result,
            self._containers.result,
            self._unit,
            self._journal.result,
            bool(self._expanded),
            self._order,
            self._tree,
            self._shift,
            self._uses.result,
            is_stale(status, self.context.clock(), self.context.fleet.settings.intervals.fast) or not status.reach.up,
        )

    def _query_changed(self) -> None:
        result = self._processes.result
        if result and result.value:
            kept = self.context.processes
            kept.pop(self.node, None)
            kept[self.node] = result
            for name in list(kept)[:-KEPT_PROCESS_LISTS]:
                del kept[name]
        if self.is_mounted and self.is_current:
            with self.app.batch_update():
                self.update_view(False)

    def _summarise(self, status: Status) -> None:
        context = self.context
        now = context.clock()
        style = display_state(status)
        verdict = status.verdict
        sample = status.sample
        facts = status.facts
        first: list[StyledText] = [
            ((f"{style.glyph} ", style.role), (text.plain(self.node), "strong")),
            ((text.plain(status.node.public("address")), "dim"),),
        ]
        is_old = not status.reach.up or is_stale(status, now, context.fleet.settings.intervals.fast)
        if sample is not None and is_old and context.feed.replay is None:
            first.append(((f"last sample {text.age(now - sample.time)} ago", "warning"),))
        elif sample is not None and (up := sample.metrics.get("uptime")) is not None:
            first.append((("up ", "dim"), (text.age(up), "text")))
        if facts is not None:
            about = (facts.os_name, facts.kernel, f"{facts.cpus} CPUs" if facts.cpus else "")
            first += [((text.plain(fact), "dim"),) for fact in about if fact]
        since = f"for {text.age(now - verdict.problem_since)}" if verdict.since else ""
        second: list[StyledText] = [((f"{style.label} {since}".rstrip(), style.role),)]
        if self.node not in self.context.fleet.nodes:
            second = [(("removed from the inventory", "warning"),)]
        elif status.reach.failed is not None and status.reach.error and not verdict.reasons:
            second.append(((text.plain(status.reach.error), "text"),))
        for reason in verdict.reasons if self._expanded else ():  # otherwise the panel `why` shows them
            second.append(((text.plain(reason.text), STATE_ROLES[reason.state]), (" (pending)" * reason.soft, "dim")))
        if status.reach.needs_login:
            second.append(((context.key("retry"), "key"), (" logs in", "text")))
        if not verdict.reasons and status.reach.up:
            second.append((("no problems", "dim"),))
        self.query_one("#summary", TextLine).show((first, self.status_chunks()), (second, ()))

    # ---- expanded panels ----

    def action_expand(self) -> None:
        """Expand the focused panel, or open the selected row of an expanded one."""
        if self._expanded:
            self._enter()
        elif isinstance(panel := self.focused, NodePanel):
            self._expand(panel.spec.name)
        else:
            self.focus_next(NodePanel)

    @on(NodePanel.Chosen)
    def _chosen(self, event: NodePanel.Chosen) -> None:
        self._expand(event.panel_name)

    @on(Lines.Chosen)
    def _enter(self) -> None:
        key = self.query_one(ExpandedPanel).lines.key
        match self._expanded[-1]:
            case "units" if key:
                self._read_journal(key)
                self._expand("journal")
            case "filesystems" if key:
                self.context.navigator.open_space(self.node, key)
            case "processes":
                self.action_signal()

    def _expand(self, name: str) -> None:
        if name in self._expanded:
            return
        self.context.navigator.forward.clear()
        self._expanded.append(name)
        self._show_expanded()

    def _show_expanded(self) -> None:
        self.set_class(bool(self._expanded), "-expanded")
        self.show_breadcrumbs()
        self._shift = 0
        if self._expanded:
            data = self._panel_data(self.context.feed.fresh_status(self.node))
            self.query_one(ExpandedPanel).open(_BY_NAME[self._expanded[-1]], data)
        self.update_view(True)
        self.plots.draw()

    def _leave(self) -> None:
        """Collapse the top panel and add it to the forward history."""
        expanded = tuple(self._expanded)
        unit = self._unit
        self.context.navigator.forward.push(ForwardStep(self.subview, lambda: self._restore(expanded, unit)))
        self._collapse()

    def _restore(self, expanded: Sequence[str], unit: str) -> None:
        """Expand these panels again and repeat the query of the last one."""
        self._expanded[:] = expanded
        match expanded[-1]:
            case "journal":
                self._read_journal(unit)
            case "processes":
                self._query_processes()
            case "containers":
                self._query_containers()
        self._show_expanded()

    def _collapse(self) -> None:
        name = self._expanded.pop()
        if name == "journal":
            self._journal.reset()
        self._show_expanded()
        if not self._expanded:
            panel = self.query_one(f"#panel-{name}", NodePanel)
            self.set_focus(panel if panel.display else self.query_one("#body"))

    def action_back(self) -> None:
        panel = self.query_one(ExpandedPanel)
        if self._expanded and (panel.filtered or isinstance(self.focused, Input)):
            panel.clear_filter()
        elif self._expanded:
            self._leave()
        elif self.is_active:  # the key may repeat before the screen closes
            self.dismiss(None)

    def action_filter_lines(self) -> None:
        if not self._expanded and isinstance(panel := self.focused, NodePanel):
            self._expand(panel.spec.name)
        if self._expanded:
            self.query_one(ExpandedPanel).open_filter()
        else:
            self._toast("select a panel with Tab to search it")

    def _toast(self, message: str, severity: str = "information") -> None:
        self.app.notify(message, severity=severity, timeout=4)  # type: ignore[arg-type]

    # ---- queries ----

    def _start_query(self, query: NodeQuery, fetch: Callable[[], Awaitable[object]], if_empty: str = "") -> None:
        self.run_worker(query.run(fetch, if_empty), group="query")

    def action_processes(self) -> None:
        if self._expanded and self._expanded[-1] == "processes":
            self._leave()
        else:
            self._expanded.clear()
            self._query_processes()
            self._expand("processes")

    def _refresh_processes(self) -> None:
        if not self.is_current:
            return
        feed = self.context.feed
        pause = 0.0 if "processes" in self._expanded else OVERVIEW_PAUSE
        if self._processes.active:
            is_due = time.monotonic() >= self._processes.rested_at + pause
        else:  # with Prometheus, nobody has asked for a login
            status = feed.status(self.node)
            is_due = (
                feed.replay is None
                and status.reach.up
                and status.sample is not None
                and feed.fleet.live.ping_method is not PingMethod.NONE
            )
        if not (is_due or self._processes.active or feed.replay):
            self._processes.result = self.context.processes.get(self.node)
        if is_due:
            self._query_processes()
            if not self._uses.active or time.monotonic() >= self._uses.rested_at + USES_PAUSE:
                self._start_query(self._uses, lambda: self.context.fleet.queries.list_uses(self.node))

    def _query_processes(self) -> None:
        node = self.node
        self._processes.result = self._processes.result or LOADING  # in time for the first paint
        self._start_query(
            self._processes, lambda: self.context.fleet.queries.top(node, MAX_PROCESSES), "no processes reported"
        )

    def action_containers(self) -> None:
        if self._expanded and self._expanded[-1] == "containers":
            self._leave()
            self._containers.reset()
        else:
            self._expanded.clear()
            self._query_containers()
            self._expand("containers")

    def _query_containers(self) -> None:
        node = self.node
        self._containers.reset()
        self._start_query(self._containers, lambda: self.context.fleet.queries.containers(node))

    def _read_journal(self, unit: str) -> None:
        node = self.node
        self._unit = unit
        self._journal.reset()
        self._start_query(self._journal, lambda: self.context.fleet.queries.journal(node, unit))

    # ---- processes ----

    def action_column_left(self) -> None:
        self._sort(-1)

    def action_column_right(self) -> None:
        self._sort(1)

    def _sort(self, step: int) -> None:
        if not self._processes.active:
            self._toast(f"nothing to sort: press {self.context.key('processes')} to list processes")
            return
        self._set_order(processes.next_order(self._order, step))

    def action_reverse(self) -> None:
        self._set_order((self._order[0], not self._order[1]))

    def _set_order(self, order: tuple[str, bool]) -> None:
        self._order = order
        self.update_view(False)
        if self._process():
            self.query_one(ExpandedPanel).lines.move_cursor(0)

    def action_process_tree(self) -> None:
        listed = self._expanded[-1:] == ["processes"]
        self._tree = not (listed and self._tree)
        if listed:
            self.update_view(False)
        else:
            self.action_processes()

    def action_shift_left(self) -> None:
        self._shift = max(0, self._shift - SHIFT_STEP)
        self.update_view(False)

    def action_shift_right(self) -> None:
        process = self._process()
        if process:
            self._shift = max(0, min(self._shift + SHIFT_STEP, text.width(process.command) - SHIFT_STEP))
            self.update_view(False)

    def _process(self) -> Process | None:
        return self.query_one(ExpandedPanel).process if self._expanded else None

    def action_signal(self) -> None:
        process = self._process()
        if process is None:
            self._toast(f"no process selected: press {self.context.key('processes')} to list processes")
        else:
            ask_signal(self.context, self.node, process, self._query_processes)

    # ---- keys ----

    def _selected_unit(self) -> str:
        """The unit under the cursor or of the open journal, or the only one in the focused panel."""
        if self._expanded[-1:] == ["units"]:
            return self.query_one(ExpandedPanel).lines.key
        if self.focused is not None and self.focused.id == "panel-units":
            units = probe_value(self.context.feed.status(self.node), "units")
            return units[0].name if isinstance(units, tuple) and len(units) == 1 else ""
        return self._unit if "journal" in self._expanded else ""

    def action_logs(self) -> None:
        container = self.query_one(ExpandedPanel).lines.item if "containers" in self._expanded else None
        self.context.navigator.open_logs(
            [self.node], unit=self._selected_unit(), container=container.name if container else ""
        )

    def action_services(self) -> None:
        try:
            self.command_services(self._selected_unit())
        except UsageError as error:
            self.context.app.warn(error)

    def command_services(self, unit: str) -> None:
        self.context.navigator.open_services([self.node], unit)

    def command_processes(self, search: str) -> None:
        self.context.navigator.open_processes([self.node], search)

    def action_updates(self) -> None:
        self.context.navigator.open_updates([self.node])

    def action_users(self) -> None:
        self.context.navigator.open_users([self.node])

    def action_retry(self) -> None:
        self.context.retry(self.node)

    def action_posture(self) -> None:
        self.context.navigator.open_posture(self.node)

    def action_drain(self) -> None:
        def show_message(message: str, role: str) -> None:
            self._toast(message, "error" if role == "critical" else "information")

        toggle_drain(self.context, self.node, show_message)

    def action_jobs(self) -> None:
        self.context.navigator.open_jobs()

    def action_alerts(self) -> None:
        self.context.navigator.open_alerts()

    def action_events(self) -> None:
        self.context.navigator.open_events()

    def action_next_node(self) -> None:
        self._step(1)

    def action_previous_node(self) -> None:
        self._step(-1)

    def _step(self, step: int) -> None:
        other = self.context.navigator.neighbour(self.node, step)
        if other is not None and other != self.node:
            self.context.navigator.forward.clear()
            self.node = other
            for query in (self._processes, self._containers, self._uses, self._journal):
                query.reset()
            # These panels showed query results of the previous node.
            if {"processes", "containers", "journal"} & {*self._expanded}:
                self._expanded.clear()
                self._show_expanded()
                self.set_focus(self.query_one("#body"))
            self.on_screen_resume()
