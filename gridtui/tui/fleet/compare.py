"""Compare two to six nodes: shared plots, values side by side, and differing facts.

Values are measurements, such as the CPU in use. Facts rarely change, such as the kernel. A bounded metric has a fixed
scale, as percentages do. Styled text is a tuple of (text, role) pairs, and the theme turns a role into a colour.

Of a `DisplayMetric`, `high` is the top of the scale, or None if it is not bounded. `bad` says which values are bad:
"high", "low", or "" for neither. `form` formats a value. A node has `no_data` while it has no current values, as when
it is unreachable. The posture is a node's security score.
"""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Callable, Sequence
from typing import ClassVar, NamedTuple

from textual.app import ComposeResult
from textual.binding import BindingType
from textual.containers import Container, VerticalScroll

from ...errors import UsageError
from ...model import Facts, Status
from ...model import size as in_bytes
from ...monitor.timeline import Track
from ..actions import bindings
from ..history.plots import PagePlots, PlotRequest
from ..kit import text
from ..kit.bars import TextLine
from ..kit.chart import Curve
from ..kit.key_bar import KeyBar, key_bar_actions
from ..kit.panel import Panel
from ..kit.plot import Plot
from ..kit.states import DisplayState, display_state
from ..kit.text import Span, StyledText
from ..page import Page
from .metrics import METRICS, WITH_HISTORY, DisplayMetric, build_chart, list_series
from .rows import node_cells

MIN_NODES = 2
MAX_NODES = 6

LETTERS = "ABCDEF"
"""Each node has the same letter and colour in every plot and column."""

BEST = "✓"
DIFFERS = "≠"
"""Marks a fact that differs from the majority."""

LABEL_WIDTH = 16
_VALUE_WIDTH = max(metric.cells for metric in METRICS if metric.name != "state")
OUTLIER_FACTOR = 1.5
"""A value is highlighted if it is worse than the median by this factor."""
OUTLIER_SHARE = 0.2
"""A value of a bounded metric is highlighted if it is worse than the median by this share of the scale."""
MIN_FACTOR = 1.1
"""Smaller distances from the median are not shown."""
_FACTS: tuple[tuple[str, Callable[[Facts], str]], ...] = (
    ("system", lambda facts: facts.os_name or f"{facts.os} {facts.os_version}".strip()),
    ("kernel", lambda facts: facts.kernel),
    ("architecture", lambda facts: facts.arch),
    ("machine", lambda facts: f"{facts.vendor} {facts.product}".strip()),
    ("runs on", lambda facts: "bare metal" if facts.virt == "none" else facts.virt),
    ("CPU", lambda facts: facts.cpu_model),
    ("CPUs", lambda facts: str(facts.cpus or "")),
    ("memory", lambda facts: in_bytes(facts.memory) if facts.memory else ""),
    ("GPUs", lambda facts: ", ".join(facts.gpus)),
    ("shell", lambda facts: facts.shell),
    ("supports", lambda facts: " ".join(sorted(facts.capabilities))),
)
"""The title of each fact, and a function that formats it. An unknown fact gives ""."""


def choose_nodes(marked: Sequence[str], selected: Sequence[str], shown: Sequence[str]) -> tuple[list[str], str]:
    """Return the nodes to compare, and a notice for the user or "". Raises UsageError if there are too few.

    A single marked node is compared with the selected one. Without marks, all visible nodes are compared if there are
    few enough.
    """
    names = list(dict.fromkeys(marked))
    if len(names) == 1 and selected and selected[0] not in names:
        names.append(selected[0])
    if not names and MIN_NODES <= len(shown) <= MAX_NODES:
        names = list(shown)

    if len(names) < MIN_NODES:
        raise UsageError("mark 2 to 6 nodes to compare")
    if len(names) > MAX_NODES:
        return names[:MAX_NODES], f"comparing only the first {MAX_NODES} of {len(names)} nodes"
    return names, ""


def curve_role(number: int) -> str:
    """Return the colour of the node with this index."""
    return f"curve{number % MAX_NODES}"


def format_legend(names: Sequence[str], states: Sequence[DisplayState], width: int, chosen: int) -> list[StyledText]:
    """Return a chunk such as `A ● web01` for each node. The one with the index `chosen` is in brackets."""
    name_width = max(4, width // max(1, len(names)) - 7)  # the letter, glyph, brackets and blanks take the rest
    chunks: list[StyledText] = []
    for number, (name, state) in enumerate(zip(names, states, strict=True)):
        is_chosen = number == chosen
        left, right = ("[", "]") if is_chosen else ("", "")
        name_role = "strong" if is_chosen else "text"
        chunk = (
            (f"{left}{LETTERS[number]} ", curve_role(number)),
            (f"{state.glyph} ", state.role),
            (_shorten_name(name, name_width), name_role),
            (right, curve_role(number)),
        )
        chunks.append(chunk)
    return chunks


def _shorten_name(name: str, width: int) -> str:
    """Sanitise a name and shorten it to `width`, without padding it."""
    return text.fit_name(name, width).rstrip()


def _column_width(width: int, nodes: int) -> int:
    """Return the width of one node's column, if this many nodes share a panel of `width` cells."""
    return max(8, min(44, (width - LABEL_WIDTH) // max(1, nodes)))


def value_rows(
    statuses: Sequence[Status], scores: Sequence[float | None], width: int, chosen: int = 0
) -> list[StyledText]:
    """Return a table with one row per metric, which has each node's value and its distance from the median.

    `scores` are the nodes' posture scores, and `chosen` is the index of the selected node.
    """
    column_width = _column_width(width, len(statuses))
    states = [display_state(status) for status in statuses]
    state_row = [(text.fit("state", LABEL_WIDTH), "dim")]
    for state in states:
        cell = text.fit(f"{state.glyph} {state.label}", column_width - 1)
        state_row.append((cell + " ", state.role))
    lines = [_format_header(statuses, column_width, chosen), tuple(state_row)]

    for metric in METRICS:
        if metric.name == "state":  # it has its own row above
            continue
        if metric.name == "posture":
            values = scores
        else:
            # The second argument of `value` is the posture, which the other metrics do not need.
            values = [
                None if state.no_data else metric.value(status, None)
                for status, state in zip(statuses, states, strict=True)
            ]

        # A row needs a known value, and the row of lost pings needs some loss.
        is_known = any(value is not None for value in values)
        is_worth_showing = any(values) if metric.name == "loss" else is_known
        if is_worth_showing:
            lines.append(_format_metric_row(metric, values, column_width))
    return lines


def _format_header(statuses: Sequence[Status], column_width: int, chosen: int) -> StyledText:
    """Return the column titles: each node's letter and name. The one with the index `chosen` is in brackets."""
    spans: list[Span] = [(text.fit("", LABEL_WIDTH), "header")]
    for number, status in enumerate(statuses):
        left, right = ("[", "]") if number == chosen else ("", "")
        name_width = column_width - 3 - len(left + right)  # the letter and two blanks take three cells
        name = _shorten_name(status.node.name, name_width)
        title = f"{left}{LETTERS[number]} {name}{right}"
        spans.append((text.fit(title, column_width), curve_role(number)))
    return tuple(spans)


def _format_metric_row(metric: DisplayMetric, values: Sequence[float | None], column_width: int) -> StyledText:
    """Return the row of a metric. Each value is followed by a tick if it is the best, or else by its distance."""
    known = [value for value in values if value is not None]
    median = statistics.median(known)
    best = _find_best(metric, known)
    value_width = min(_VALUE_WIDTH, column_width - 1)

    spans: list[Span] = [(text.fit(metric.title, LABEL_WIDTH), "dim")]
    for value in values:
        value_role = "faint" if value is None else "text"
        spans.append((text.fit(metric.form(value), value_width, right=True), value_role))

        if value is None or len(known) == 1:
            note = ""
            note_role = "dim"
        elif value == best:
            note = f" {BEST}"
            note_role = "ok"
        else:
            note = " " + difference(metric, value, median)
            note_role = _difference_role(metric, value, median)
        spans.append((text.fit(note, column_width - value_width - 1) + " ", note_role))
    return tuple(spans)


def _find_best(metric: DisplayMetric, known: Sequence[float]) -> float | None:
    """Return the best value, or None if the metric has no bad direction or all values are equal."""
    if not metric.bad or max(known) == min(known):
        return None
    return min(known) if metric.bad == "high" else max(known)


def difference(metric: DisplayMetric, value: float, median: float) -> str:
    """Return a value's distance from the median, or "" if it is negligible.

    For a bounded metric, it is in points, such as `+12`. Otherwise it is a factor, such as `×2.5` or `÷3.0`.
    """
    if metric.high is not None:
        points = round(value - median)
        if not points:
            return ""
        return f"{points:+d}".replace("-", "−")  # a typographic minus sign

    if value <= 0 or median <= 0:
        return ""
    if value / median >= MIN_FACTOR:
        return "×" + _format_factor(value / median)
    if median / value >= MIN_FACTOR:
        return "÷" + _format_factor(median / value)
    return ""


def _format_factor(ratio: float) -> str:
    """Format a factor in about four cells: `2.5`, `40.0`, `300`."""
    if ratio < 10:
        return f"{ratio:.1f}"
    if ratio < 10_000:
        return text.number(float(round(ratio)))
    return "9999"


def _difference_role(metric: DisplayMetric, value: float, median: float) -> str:
    """Return the colour of a distance: a warning if the value is much worse than the median."""
    if not metric.bad:
        return "dim"
    is_worse = value > median if metric.bad == "high" else value < median
    if metric.high is not None:
        is_far = abs(value - median) >= OUTLIER_SHARE * (metric.high - metric.low)
    else:
        is_far = max(value, median) >= OUTLIER_FACTOR * min(value, median)
    return "warning" if is_worse and is_far else "dim"


# ---- facts ----


class _Fact(NamedTuple):
    """One fact about all compared nodes."""

    title: str
    values: Sequence[str]
    """The value of each node; "" if it is unknown."""
    is_list: bool = False
    """Whether a value is a list of words."""


def fact_rows(statuses: Sequence[Status], width: int) -> list[StyledText]:
    """Return one row for each fact that differs between the nodes, followed by the titles of the identical facts."""
    column_width = _column_width(width, len(statuses))
    lines: list[StyledText] = []
    identical: list[str] = []
    for fact in _collect_facts(statuses):
        if not any(fact.values):
            continue
        if len(set(fact.values)) == 1:
            identical.append(fact.title)
        else:
            lines.append(_format_fact_row(fact, column_width))

    if not lines:
        lines.append((("no known differences", "dim"),))
    if identical:
        note = "identical: " + ", ".join(identical)
        lines += [((line, "faint"),) for line in text.wrap(note, max(8, width))]
    return lines


def _collect_facts(statuses: Sequence[Status]) -> list[_Fact]:
    """Return what the nodes report about themselves, then their groups and labels from the inventory."""
    facts = []
    for title, read in _FACTS:
        values = ["" if status.facts is None else text.plain(read(status.facts)) for status in statuses]
        facts.append(_Fact(title, values, is_list=title == "supports"))

    groups = [" ".join(status.node.groups) for status in statuses]
    facts.append(_Fact("groups", groups, is_list=True))

    labels = dict.fromkeys(label for status in statuses for label in status.node.labels)
    for label in labels:
        values = [status.node.labels.get(label, "") for status in statuses]
        facts.append(_Fact(text.plain(label), values))
    return facts


def _format_fact_row(fact: _Fact, column_width: int) -> StyledText:
    """Return the row of a fact, with `≠` before each value that differs from the most common one.

    If no value occurs twice, all get the sign. Lists omit the items that all nodes share.
    """
    known = [value for value in fact.values if value]
    most_common, count = Counter(known).most_common(1)[0]
    shared_words: set[str] = set()
    if fact.is_list:
        shared_words = set.intersection(*(set(value.split()) for value in known))

    spans: list[Span] = [(text.fit(fact.title, LABEL_WIDTH), "dim")]
    for value in fact.values:
        shown = value
        if fact.is_list:
            shown = " ".join(word for word in value.split() if word not in shared_words)

        if not value:
            spans.append((text.fit(text.UNKNOWN, column_width), "faint"))
        elif value == most_common and count > 1:
            spans.append((text.fit(f"  {shown}", column_width - 1) + " ", "text"))
        else:
            spans.append((text.fit(f"{DIFFERS} {shown}", column_width - 1) + " ", "accent"))
    return tuple(spans)


class CompareBody(VerticalScroll, inherit_bindings=False):
    """Scrolls plots and tables with the keys of a list."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("list")]

    def action_up(self) -> None:
        self.scroll_up(animate=False)

    def action_down(self) -> None:
        self.scroll_down(animate=False)

    def action_page_up(self) -> None:
        self.scroll_page_up(animate=False)

    def action_page_down(self) -> None:
        self.scroll_page_down(animate=False)

    def action_first(self) -> None:
        self.scroll_home(animate=False)

    def action_last(self) -> None:
        self.scroll_end(animate=False)


class CompareScreen(Page):
    """The page that compares a few nodes. One of them is selected, and keys such as "open" act on it."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("compare")]
    plots: PagePlots
    # Textual declares this without `ClassVar`.
    HORIZONTAL_BREAKPOINTS = [(0, "-narrow"), (70, "-medium"), (120, "-wide"), (200, "-huge")]  # noqa: RUF012

    def __init__(self, names: Sequence[str]) -> None:
        super().__init__()
        self.names = list(names)
        self.chosen = 0
        """The index of the selected node."""
        self._plots: dict[str, Plot] = {}
        for metric in WITH_HISTORY:
            widget_id = "plot-" + metric.name.replace(".", "-")
            self._plots[metric.name] = Plot(build_chart(metric), id=widget_id)
        self.plots = PagePlots(self, request=self._request_plots, on_draw=self._draw_plots)

    @property
    def selected_nodes(self) -> Sequence[str]:
        return [self.node]

    @property
    def breadcrumb(self) -> str:
        return "compare"

    @property
    def node(self) -> str:
        return self.names[self.chosen]

    def applies(self, action: str) -> bool:
        return action != "remove_node" or len(self.names) > MIN_NODES

    def copy_choices(self) -> Sequence[tuple[str, str]]:
        return node_cells(self.context.feed.status(self.node), self.context.posture.posture(self.node))

    def compose(self) -> ComposeResult:
        yield TextLine(surface="raised", cut=True, id="summary")
        with CompareBody(id="body"):
            yield Panel("Values and distance from the median", id="values")
            yield Panel("Facts that differ", id="facts")
            with Container(id="plots"):
                yield from self._plots.values()
        yield self.plots.bar
        yield KeyBar(key_bar_actions("compare"), self.context.keys, id="keys")

    def on_mount(self) -> None:
        self.set_focus(self.query_one("#body"))

    def on_screen_resume(self) -> None:
        self.update_view(changed=True)
        self.plots.draw()

    def update_view(self, changed: bool) -> None:
        """Show the current data. `changed` is true if states or facts have changed, and not only numbers.

        Nodes that have left the inventory are dropped. If none is left, the page closes.
        """
        context = self.context
        names = [name for name in self.names if name in context.fleet.nodes]
        if not names:
            context.app.warn("the compared nodes are no longer in the inventory")
            self.action_back()
            return
        chosen = names.index(self.node) if self.node in names else 0
        self.names = names
        self.chosen = chosen

        statuses = [context.feed.fresh_status(name) for name in names]
        scores = [context.posture.score(name) for name in names]
        states = [display_state(status) for status in statuses]
        legend = format_legend(names, states, self.size.width, chosen)
        # The alerts and the clock. They are empty unless the breadcrumbs, which usually show them, are hidden.
        dashboard_status = self.status_chunks()
        self.query_one("#summary", TextLine).show((legend, dashboard_status))

        self.plots.update(changed)  # starts loading newer history, if that is due
        self._place_plots()
        # A panel takes a function that builds its lines for its current width.
        self.query_one("#values", Panel).show(lambda width: value_rows(statuses, scores, width, chosen))
        self.query_one("#facts", Panel).show(lambda width: fact_rows(statuses, width))

    def _place_plots(self) -> None:
        """Put the plots above the tables once the user has chosen a time, and below them otherwise."""
        body = self.query_one(CompareBody)
        plots = self.query_one("#plots")
        are_first = body.children[0] is plots
        should_be_first = not self.context.time_view.is_default
        if should_be_first and not are_first:
            body.sort_children(key=lambda child: 0 if child is plots else 1)
        elif are_first and not should_be_first:
            body.sort_children(key=lambda child: 1 if child is plots else 0)

    def _request_plots(self) -> PlotRequest:
        """Return which history to load: all metrics of all nodes, for the width of the narrowest plot."""
        widths = [plot.cells for plot in self._plots.values() if plot.display and plot.cells]
        return PlotRequest(nodes=tuple(self.names), series=list_series(*self._plots), cells=min(widths, default=0))

    def _draw_plots(self) -> None:
        """Draw one curve per node in every plot. A plot without data is hidden, except that of the CPU."""
        timeline = self.plots.timeline
        axis = self.plots.build_axis(self.names, self.node)
        for metric, plot in self._plots.items():
            curves = []
            for number, name in enumerate(self.names):
                # A track is the history of one metric. Only the plot of round trips also shows lost pings.
                loss = timeline.track(name, "loss") if metric == "rtt" else Track()
                track = timeline.track(name, metric)
                curve = Curve(name="", track=track, role=curve_role(number), letter=LETTERS[number], loss=loss.means)
                curves.append(curve)
            # The selected node is drawn last, and so on top.
            curves.append(curves.pop(self.chosen))

            has_data = any(curve.track.means or curve.loss for curve in curves)
            plot.display = metric == "cpu" or has_data
            plot.show(curves, axis, self.plots.note)

    # ---- keys ----

    def action_pick_left(self) -> None:
        self._pick(-1)

    def action_pick_right(self) -> None:
        self._pick(1)

    def _pick(self, step: int) -> None:
        """Select the next (`step` 1) or previous (`step` -1) node."""
        self.chosen = (self.chosen + step) % len(self.names)
        self.update_view(changed=False)
        self.plots.draw()

    def action_open(self) -> None:
        self.context.navigator.open_node(self.node)

    def action_logs(self) -> None:
        self.context.navigator.open_logs(self.names)

    def action_remove_node(self) -> None:
        if len(self.names) <= MIN_NODES:
            self.context.app.warn(f"a comparison needs at least {MIN_NODES} nodes")
            return
        del self.names[self.chosen]
        self.chosen = min(self.chosen, len(self.names) - 1)
        self.update_view(changed=False)

    def action_back(self) -> None:
        if self.is_active:  # the key may repeat before the screen closes
            self.dismiss(None)
