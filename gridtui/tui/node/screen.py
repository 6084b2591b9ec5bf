"""The node screen: state, plots, panels and events of one node.

The focused panel can be expanded to fill the screen. It then becomes a list with a cursor and a filter.

Most panels show the monitor's last sample. Processes, containers, journals and the node's uses need a query of their
own, which this screen runs. A line of text is a list of chunks, a chunk is a tuple of (text, role) pairs, and the theme
turns a role into a colour. The methods `action_…` are called for keys, and `command_…` for the dashboard's command
line.

`self.plots` loads the node's history and has the time bar; the module `plots` turns that history into curves. In a
replay (`feed.replay`), the dashboard shows a recording instead of the live fleet. `navigator.forward` holds the steps
that the user has gone back from, as in a web browser.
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
from ...model import Status
from ...monitor.probes.top import MAX_PROCESSES, Process
from ...monitor.timeline import NodeTimeline
from ..actions import BY_NAME, bindings
from ..alerts import event_text
from ..fleet.reasons import describe_scheduled_reboot
from ..fleet.rows import is_stale
from ..fleet.usage import format_usage
from ..history.plots import PagePlots, PlotRequest
from ..jobs.controls import toggle_drain
from ..kit import text
from ..kit.bars import TextLine
from ..kit.breadcrumbs import ForwardStep
from ..kit.chart import TimeAxis
from ..kit.key_bar import KeyBar, key_bar_actions
from ..kit.lines import Lines
from ..kit.plot import Plot
from ..kit.states import STATE_ROLES, display_state
from ..kit.text import StyledText
from ..node_actions import NodeActions
from ..page import Page
from . import panels, plots, processes
from .panel_text import PanelData, probe_value
from .processes import ask_signal
from .query import LOADING, NodeQuery, can_query_unasked, keep_processes
from .summaries import find_usage
from .widgets import MAIN_PLOTS, ExpandedPanel, NodeOverview, NodePanel

PROCESS_INTERVAL = 3.0
"""Seconds between refreshes of the process list."""
OVERVIEW_PAUSE = 6.0
"""More seconds between refreshes while only the top processes are visible."""
USES_PAUSE = 15.0
"""Seconds between two queries of who uses the node."""
SHIFT_STEP = 24
"""The cells by which one key scrolls the command lines sideways."""
_AIRY_HEIGHT = 30
_GREAT_HEIGHT = 46
_WIDE_WIDTH = 110
"""From this width, the overview has a third plot, and two columns of minor panels."""
_LARGE_PANEL_LINES = {0: 5, _AIRY_HEIGHT: 7, _GREAT_HEIGHT: 10}
"""The rows of processes and of GPUs, from each height of the terminal on."""
_PANELS = {spec.name: spec for spec in (*panels.PANELS, panels.JOURNAL)}

_PROCESS_ACTIONS = ("signal", "process_tree", "column_left", "column_right", "reverse", "shift_left", "shift_right")


class NodeScreen(Page):
    """The page of one node. It shows either the overview of all panels or one expanded panel."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("node")]
    # Textual declares these without `ClassVar`.
    VERTICAL_BREAKPOINTS = [*Page.VERTICAL_BREAKPOINTS, (_AIRY_HEIGHT, "-airy"), (_GREAT_HEIGHT, "-high")]  # noqa: RUF012
    HORIZONTAL_BREAKPOINTS = [(0, "-narrow"), (_WIDE_WIDTH, "-wide")]  # noqa: RUF012
    shows_steps = True
    plots: PagePlots

    def __init__(self, name: str) -> None:
        super().__init__()
        self.node = name
        # Each NodeQuery holds the latest result of one query. With a clock, it also dates its value, and keeps it when
        # a later query fails.
        self._processes = NodeQuery(self._query_changed, clock=lambda: self.context.clock())
        self._containers = NodeQuery(self._query_changed)
        self._uses = NodeQuery(self._query_changed)
        """Who or what uses the node, for the panel "Users"."""
        self._journal = NodeQuery(self._query_changed)
        self._unit = ""
        """The systemd unit whose journal was opened last."""
        self._order = ("cpu", False)
        """The sort column of the process list, and whether its order is reversed."""
        self._tree = False
        """Whether the expanded process list is a tree."""
        self._shift = 0
        """The cells by which the command lines are scrolled sideways."""
        self._expanded: list[str] = []
        """The stack of expanded panels; the last one is visible."""
        self._events: tuple[Event, ...] = ()
        self._plotted: frozenset[str] = frozenset()
        """The names of the plots that have something to show."""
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
    def _visible_panel(self) -> str:
        """The name of the panel that fills the screen, or "" in the overview."""
        return self._expanded[-1] if self._expanded else ""

    @property
    def subview(self) -> str:
        """The breadcrumb of the expanded panel, or "" in the overview."""
        if not self._expanded:
            return ""
        if self._visible_panel == "journal":
            return f"journal of {self._unit}"
        return _PANELS[self._visible_panel].title.lower()

    def close_subview(self) -> None:
        self._leave_panel()

    def applies(self, action: str) -> bool:
        """Return whether an action makes sense now, so that its key is offered."""
        if action in _PROCESS_ACTIONS:
            return self._selected_process() is not None
        if action == "expand" and self._expanded:
            # In the expanded list of failed units, this key opens the journal of the selected unit.
            return self._visible_panel == "units" and bool(self._selected_unit())
        if action == "filter_lines":
            return bool(self._expanded) or isinstance(self.focused, NodePanel)
        if action in ("next_node", "previous_node"):
            return len(self.context.fleet.nodes) > 1
        if action in ("processes", "containers"):
            return action not in self._expanded
        return True

    def copy_choices(self) -> Sequence[tuple[str, str]]:
        """Return what the user can copy to the clipboard, as (label, text)."""
        process = self._selected_process()
        if process:
            return [("command line", process.command), ("pid", str(process.pid))]
        return [("unit", self._selected_unit())]

    def compose(self) -> ComposeResult:
        # Ask for the slow things first, so that they arrive while the page is laid out.
        self.plots.prefetch((self.node,), plots.SERIES)
        self._start_queries()
        yield TextLine(surface="raised", cut=True, id="summary")
        yield NodeOverview(id="body")
        # The history has the texts that the user has typed into the panel's filter. It is stored as "narrow".
        yield ExpandedPanel(history=lambda: self.context.storage.history("narrow"), id="expanded")
        yield self.plots.bar
        yield KeyBar(key_bar_actions("node"), self.context.keys, id="keys")

    def on_mount(self) -> None:
        self.set_focus(self.query_one("#body"))
        self.set_interval(PROCESS_INTERVAL, self._refresh_processes)

    def on_resize(self) -> None:
        self.call_after_refresh(self._load_node)

    def on_screen_resume(self) -> None:
        self._load_node()

    def _load_node(self) -> None:
        """Start the queries that are due, and redraw the panels and the plots."""
        self._refresh_processes()
        self.update_view(changed=True)
        self.plots.draw()

    # ---- display ----

    def update_view(self, changed: bool) -> None:
        """Show the current data. `changed` is true if states or facts have changed, and not only numbers."""
        context = self.context
        node = self.node
        status = context.feed.fresh_status(node)
        if changed:
            own_events = (event for event in context.fleet.live.log() if getattr(event, "node", "") == node)
            self._events = tuple(event for event in own_events if event_text.is_listed(event))
        context.queue.read_node(node)  # updates `queue.on_node`, the node's jobs
        if not self._uses.active:  # the node's first sample may only just have arrived
            self._start_queries()

        data = self._panel_data(status)
        self._show_summary(data)
        if self._expanded:
            self.query_one(ExpandedPanel).set_data(data)
        else:
            self.query_one(NodeOverview).set_data(data)
        self.plots.update(changed)

    @property
    def _expanded_plot(self) -> str:
        """The name of the plot below the expanded panel. It is empty if that has none, and in the overview."""
        return _PANELS[self._visible_panel].plot if self._expanded else ""

    def _request_plots(self) -> PlotRequest:
        """Return which history to load, and show the time bar only if there are plots."""
        plot_id = "#expanded-plot" if self._expanded else "#plot-cpu"
        cells = self.query_one(plot_id, Plot).cells
        self.plots.bar.display = not self._expanded or bool(self._expanded_plot)
        if not self.plots.bar.display:
            cells = 0  # a width of zero means that nothing is plotted
        return PlotRequest(nodes=(self.node,), series=plots.SERIES, cells=cells)

    @on(Lines.Moved)
    def _draw_plots(self) -> None:
        """Draw the loaded history: the main plots of the overview, or the plot of the expanded panel."""
        timeline = self.plots.timeline.nodes.get(self.node)
        if timeline is None or not self.plots.bar.display:
            return
        axis = self.plots.build_axis([self.node])
        if self._expanded:
            self._draw_expanded_plot(timeline, axis)
        else:
            self._draw_main_plots(timeline, axis)

    def _draw_expanded_plot(self, timeline: NodeTimeline, axis: TimeAxis) -> None:
        """Draw the plot of the expanded panel. That of the file systems shows the selected one."""
        name = self._expanded_plot
        selected_key = self.query_one(ExpandedPanel).lines.key
        if name == "filesystems":
            curves = plots.build_mount_curves(timeline, selected_key)
        else:
            curves = plots.build_curves(timeline, name)
        plot = self.query_one("#expanded-plot", Plot)
        plot.chart = plots.CHARTS[name]
        plot.show(curves, axis, self.plots.note)

    def _draw_main_plots(self, timeline: NodeTimeline, axis: TimeAxis) -> None:
        """Draw the plots of the overview. Also show each minor panel whose plot has history, even without a sample."""
        status = self.context.feed.status(self.node)
        curves = {name: plots.build_curves(timeline, name) for name in plots.CHARTS}
        plotted = frozenset(name for name in plots.CHARTS if plots.is_shown(name, curves[name], status))
        for name in MAIN_PLOTS:
            plot = self.query_one(f"#plot-{name}", Plot)
            has_room = name != "gpu" or self.size.width >= _WIDE_WIDTH
            plot.display = has_room and name in plotted
            plot.show(curves[name], axis, self.plots.note)

        if plotted != self._plotted:
            self._plotted = plotted
            self.query_one(NodeOverview).set_data(self._panel_data(status))

    def _panel_data(self, status: Status) -> PanelData:
        """Collect all that the panels show."""
        context = self.context
        return PanelData(
            status=status,
            now=context.clock(),
            explanations=tuple(context.fleet.live.explain_verdict(self.node)),
            events=self._events,
            jobs=tuple(context.queue.on_node),
            availability=context.queue.availability.get(self.node),
            processes=None if context.feed.replay else self._processes.result,
            containers=self._containers.result,
            unit=self._unit,
            journal=self._journal.result,
            expanded=bool(self._expanded),
            order=self._order,
            tree=self._tree,
            shift=self._shift,
            uses=self._uses.result,
            is_stale=self._is_sample_old(status, context.clock()),
            keys=self._list_step_keys(),
            plotted=self._plotted,
            large_lines=max(lines for height, lines in _LARGE_PANEL_LINES.items() if self.app.size.height >= height),
        )

    def _list_step_keys(self) -> dict[str, str]:
        """Return the key of each next step that works now, by its action."""
        actions = [step.action for step in self.hints.list_steps()]
        return {action: self.context.key(action) for action in actions if self.offers(BY_NAME[action])}

    def _is_sample_old(self, status: Status, now: float) -> bool:
        """Return whether the node's last sample no longer describes the present."""
        return not status.reach.up or is_stale(status, now, self.context.fleet.settings.intervals.fast)

    def _query_changed(self) -> None:
        """Keep the latest process list for later visits, and redraw the page."""
        result = self._processes.result
        if result and result.value:
            keep_processes(self.context.processes, self.node, result)

        if self.is_mounted and self.is_current:
            with self.app.batch_update():
                self.update_view(changed=False)

    def _show_summary(self, data: PanelData) -> None:
        """Fill the two lines at the top of the page."""
        machine = self._describe_machine(data.status, data.now)
        health = self._describe_health(data.status, data.now)
        if usage := format_usage(find_usage(data)):
            health.append(usage)
        # Each line is a pair of its left and its right part.
        self.query_one("#summary", TextLine).show((machine, self.status_chunks()), (health, ()))

    def _describe_machine(self, status: Status, now: float) -> list[StyledText]:
        """Return the node's name, address, uptime and system. The age of an old sample replaces the uptime."""
        state = display_state(status)
        chunks: list[StyledText] = [
            ((f"{state.glyph} ", state.role), (text.plain(self.node), "strong")),
            ((text.plain(status.node.public("address")), "dim"),),  # `<vault>` if the inventory encrypts it
        ]

        sample = status.sample
        if sample is not None:
            uptime = sample.metrics.get("uptime")
            if self._is_sample_old(status, now) and self.context.feed.replay is None:
                age = text.age(now - sample.time)
                chunks.append(((f"last sample {age} ago", "warning"),))
            elif uptime is not None:
                chunks.append((("up ", "dim"), (text.age(uptime), "text")))

        facts = status.facts
        if facts is not None:
            cpus = f"{facts.cpus} CPUs" if facts.cpus else ""
            about = (facts.os_name, facts.kernel, cpus)
            chunks += [((text.plain(fact), "dim"),) for fact in about if fact]
        return chunks

    def _describe_health(self, status: Status, now: float) -> list[StyledText]:
        """Return the node's state, how long it has lasted, and the reasons unless a panel shows them."""
        state = display_state(status)
        verdict = status.verdict
        reach = status.reach
        chunks: list[StyledText] = []

        if self.node not in self.context.fleet.nodes:
            chunks.append((("removed from the inventory", "warning"),))
        else:
            label = state.label
            if verdict.since:
                # `problem_since` is when the worst confirmed problem began. Without a problem, it equals `since`.
                label += " for " + text.age(now - verdict.problem_since)
            chunks.append(((label.rstrip(), state.role),))
            # The latest attempt to connect has failed, but the verdict on the node's health does not say so yet.
            if reach.failed is not None and reach.error and not verdict.reasons:
                chunks.append(((text.plain(reach.error), "text"),))

        if self._expanded:  # in the overview, the panel "Problems" shows the reasons
            for reason in verdict.reasons:
                note = " (pending)" if reason.soft else ""  # too few samples have confirmed it so far
                chunks.append(((text.plain(reason.text), STATE_ROLES[reason.state]), (note, "dim")))
        if not verdict.reasons and reach.up:
            chunks.append((("no problems", "dim"),))
        if reboot := describe_scheduled_reboot(status):
            chunks.append(((reboot, "warning"),))
        return chunks

    # ---- expanded panels ----

    def action_expand(self) -> None:
        """Expand the focused panel, or open the selected row of an expanded one."""
        if self._expanded:
            self._open_selected_row()
        elif isinstance(self.focused, NodePanel):
            self._expand(self.focused.spec.name)
        else:
            self.focus_next(NodePanel)

    @on(NodePanel.Chosen)
    def _chosen(self, event: NodePanel.Chosen) -> None:
        self._expand(event.panel_name)

    @on(Lines.Chosen)
    def _open_selected_row(self) -> None:
        """Open a unit's journal, a file system's use of space, or the signals for a process."""
        key = self.query_one(ExpandedPanel).lines.key  # a unit's name or a mount point; "" if the row is a message
        match self._expanded[-1]:
            case "units" if key:
                self._read_journal(key)
                self._expand("journal")
            case "filesystems" if key:
                self.context.navigator.open_space(self.node, key)
            case "processes":
                self.action_signal()

    def _expand(self, name: str) -> None:
        """Let a panel fill the screen, above any that is already expanded."""
        if name in self._expanded:
            return
        self.context.navigator.forward.clear()
        self._expanded.append(name)
        self._show_expanded()

    def _show_expanded(self) -> None:
        """Redraw the page after the stack of expanded panels has changed."""
        self.set_class(bool(self._expanded), "-expanded")
        self.shows_steps = not self._expanded  # an expanded panel needs the key bar for its own keys
        self.show_breadcrumbs()
        self._shift = 0
        if self._expanded:
            data = self._panel_data(self.context.feed.fresh_status(self.node))
            self.query_one(ExpandedPanel).open(_PANELS[self._expanded[-1]], data)
        self.update_view(changed=True)
        self.plots.draw()

    def _leave_panel(self) -> None:
        """Collapse the top panel and add it to the forward history."""
        expanded = tuple(self._expanded)
        unit = self._unit
        self.context.navigator.forward.push(ForwardStep(self.subview, lambda: self._restore(expanded, unit)))
        self._collapse()

    def _restore(self, expanded: Sequence[str], unit: str) -> None:
        """Expand these panels again and repeat the query of the last one. `unit` is the one whose journal was open."""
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
        """Close the top panel. Back in the overview, that panel gets the focus."""
        name = self._expanded.pop()
        if name == "journal":
            self._journal.reset()
        self._show_expanded()
        if not self._expanded:
            panel = self.query_one(f"#panel-{name}", NodePanel)
            self.set_focus(panel if panel.display else self.query_one("#body"))

    def action_back(self) -> None:
        """Go back one step: clear the filter, or else leave the expanded panel, or else close the page."""
        panel = self.query_one(ExpandedPanel)
        if self._expanded and (panel.filtered or isinstance(self.focused, Input)):
            panel.clear_filter()
        elif self._expanded:
            self._leave_panel()
        elif self.is_active:  # the key may repeat before the screen closes
            self.dismiss(None)

    def action_filter_lines(self) -> None:
        """Open the filter of the expanded panel. A focused panel is expanded first."""
        if not self._expanded and isinstance(self.focused, NodePanel):
            self._expand(self.focused.spec.name)
        if self._expanded:
            self.query_one(ExpandedPanel).open_filter()
        else:
            self._toast("select a panel with Tab to search it")

    def _toast(self, message: str, severity: str = "information") -> None:
        self.app.notify(message, severity=severity, timeout=4)  # type: ignore[arg-type]

    # ---- queries ----

    def _start_query(self, query: NodeQuery, fetch: Callable[[], Awaitable[object]], if_empty: str = "") -> None:
        """Run a query in the background. `if_empty` is the message for an empty result."""
        self.run_worker(query.run(fetch, if_empty), group="query")

    def action_processes(self) -> None:
        """Expand the process list, or leave it if it is expanded."""
        if self._visible_panel == "processes":
            self._leave_panel()
        else:
            self._expanded.clear()
            self._query_processes()
            self._expand("processes")

    def _refresh_processes(self) -> None:
        """Query the node's processes and its uses again if that is due. A timer calls this."""
        if not self.is_current:
            return

        if not self._processes.active:
            self._start_queries()
            return

        result = self._processes.result
        is_watched_closely = "processes" in self._expanded or not (result and result.value)
        pause = 0.0 if is_watched_closely else OVERVIEW_PAUSE
        due_at = self._processes.rested_at + pause  # a query rests after each run, to limit the node's load
        if time.monotonic() >= due_at:
            self._query_processes_and_uses()

    def _start_queries(self) -> None:
        """Show the last known processes of the node at once, and ask for the current ones if it is reachable."""
        if self.context.feed.replay:
            return
        self._processes.result = self._processes.result or self.context.processes.get(self.node)
        if can_query_unasked(self.context.feed, self.node):
            self._query_processes_and_uses()

    def _query_processes_and_uses(self) -> None:
        """Query the processes. Also query the uses, if they have no result yet or `USES_PAUSE` is over."""
        are_uses_due = not self._uses.active or time.monotonic() >= self._uses.rested_at + USES_PAUSE
        # Do this first. A query may end at once and call `update_view`, which would start it again, without end.
        self._uses.result = self._uses.result or LOADING
        self._query_processes()
        if are_uses_due:
            self._start_query(self._uses, lambda: self.context.fleet.queries.list_uses(self.node))

    def _query_processes(self) -> None:
        node = self.node
        self._processes.result = self._processes.result or LOADING  # in time for the first paint
        self._start_query(
            self._processes,
            lambda: self.context.fleet.queries.top(node, MAX_PROCESSES),
            if_empty="no processes reported",
        )

    def action_containers(self) -> None:
        """Expand the list of containers, or leave it if it is expanded."""
        if self._visible_panel == "containers":
            self._leave_panel()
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
        self._sort_by_neighbour(-1)

    def action_column_right(self) -> None:
        self._sort_by_neighbour(1)

    def _sort_by_neighbour(self, step: int) -> None:
        """Sort the processes by the next (`step` 1) or previous (`step` -1) column."""
        if not self._processes.active:
            key = self.context.key("processes")
            self._toast(f"nothing to sort: press {key} to list processes")
            return
        self._set_order(processes.next_order(self._order, step))

    def action_reverse(self) -> None:
        column, is_reversed = self._order
        self._set_order((column, not is_reversed))

    def _set_order(self, order: tuple[str, bool]) -> None:
        """Sort the processes. If their list is expanded, move its cursor to the top."""
        self._order = order
        self.update_view(changed=False)
        is_list_expanded = self._selected_process() is not None
        if is_list_expanded:
            self.query_one(ExpandedPanel).lines.move_cursor(0)

    def action_process_tree(self) -> None:
        """Switch the expanded processes between list and tree, or else expand them as a tree."""
        if self._visible_panel == "processes":
            self._tree = not self._tree
            self.update_view(changed=False)
        else:
            self._tree = True
            self.action_processes()

    def action_shift_left(self) -> None:
        self._shift = max(0, self._shift - SHIFT_STEP)
        self.update_view(changed=False)

    def action_shift_right(self) -> None:
        """Scroll the command lines to the right, but keep the end of the selected one visible."""
        process = self._selected_process()
        if process:
            max_shift = text.width(process.command) - SHIFT_STEP
            self._shift = max(0, min(self._shift + SHIFT_STEP, max_shift))
            self.update_view(changed=False)

    def _selected_process(self) -> Process | None:
        return self.query_one(ExpandedPanel).process if self._expanded else None

    def action_signal(self) -> None:
        process = self._selected_process()
        if process is None:
            key = self.context.key("processes")
            self._toast(f"no process selected: press {key} to list processes")
        else:
            ask_signal(self.context, self.node, process, on_sent=self._query_processes)

    # ---- keys ----

    def _selected_unit(self) -> str:
        """Return the systemd unit that keys act on, or "" if there is none.

        That is the unit under the cursor, the only one in the focused panel, or the one whose journal is open.
        """
        if self._visible_panel == "units":
            return self.query_one(ExpandedPanel).lines.key
        if self.focused is not None and self.focused.id == "panel-units":
            failed_units = probe_value(self.context.feed.status(self.node), "units")  # a tuple, if they are known
            return failed_units[0].name if isinstance(failed_units, tuple) and len(failed_units) == 1 else ""
        return self._unit if "journal" in self._expanded else ""

    def action_logs(self) -> None:
        """Open the logs of the selected unit or container, or else those of the whole node."""
        container = self.query_one(ExpandedPanel).lines.item if "containers" in self._expanded else None
        container_name = container.name if container else ""
        self.context.navigator.open_logs([self.node], unit=self._selected_unit(), container=container_name)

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
        """Stop new jobs from starting on the node, or allow them again."""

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
        self._show_neighbour(1)

    def action_previous_node(self) -> None:
        self._show_neighbour(-1)

    def _show_neighbour(self, step: int) -> None:
        """Switch the page to the next (`step` 1) or previous (`step` -1) node of the fleet screen."""
        neighbour = self.context.navigator.neighbour(self.node, step)
        if neighbour is None or neighbour == self.node:
            return

        self.context.navigator.forward.clear()
        self.node = neighbour
        for query in (self._processes, self._containers, self._uses, self._journal):
            query.reset()
        # These panels showed query results of the previous node.
        if any(name in self._expanded for name in ("processes", "containers", "journal")):
            self._expanded.clear()
            self._show_expanded()
            self.set_focus(self.query_one("#body"))
        self._load_node()
