"""Compare two to six nodes: shared plots, values side by side, and differing facts."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Callable, Sequence
from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import BindingType
from textual.containers import Container, VerticalScroll

from ...errors import UsageError
from ...model import Facts, Status
from ...model import size as in_bytes
from ..actions import bindings
from ..history.plots import PagePlots, PlotRequest
from ..kit import text
from ..kit.bars import KeyBar, TextLine, key_bar_actions
from ..kit.chart import Curve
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
"""Highlight values that differ from the median by this factor, or for bounded metrics by `OUTLIER_SHARE` of the range."""
OUTLIER_SHARE = 0.2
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


def choose_nodes(marked: Sequence[str], selected: Sequence[str], shown: Sequence[str]) -> tuple[list[str], str]:
    """Return the nodes to compare and a notice for the user. Raises UsageError if there are too few.

    A single marked node is compared with the selected one. Without marks, all visible nodes are compared if there are few enough.
    """
    names = list(dict.fromkeys(marked))
    if len(names) == 1:
        names += [name for name in selected[:1] if name not in names]
    if not names and MIN_NODES <= len(shown) <= MAX_NODES:
        names = list(shown)
    if len(names) < MIN_NODES:
        raise UsageError("mark 2 to 6 nodes to compare")
    detail = f"comparing only the first {MAX_NODES} of {len(names)} nodes" if len(names) > MAX_NODES else ""
    return names[:MAX_NODES], detail


def curve_role(number: int) -> str:
    return f"curve{number % MAX_NODES}"


def format_legend(names: Sequence[str], states: Sequence[DisplayState], width: int, chosen: int) -> list[StyledText]:
    """`A ● web01` for each node, with the selected one in brackets."""
    space = max(4, width // max(1, len(names)) - 7)
    chunks: list[StyledText] = []
    for number, (name, state) in enumerate(zip(names, states, strict=True)):
        words = text.plain(name)
        words = words if text.width(words) <= space else text.fit(words, space)
        left, right = ("[", "]") if number == chosen else ("", "")
        chunks.append(
            (
                (f"{left}{LETTERS[number]} ", curve_role(number)),
                (f"{state.glyph} ", state.role),
                (words, "strong" if number == chosen else "text"),
                (right, curve_role(number)),
            )
        )
    return chunks


def _column_width(width: int, nodes: int) -> int:
    return max(8, min(44, (width - LABEL_WIDTH) // max(1, nodes)))


def value_rows(
    statuses: Sequence[Status], scores: Sequence[float | None], width: int, chosen: int = 0
) -> list[StyledText]:
    """One row per metric, with each node's value and its distance from the median."""
    column = _column_width(width, len(statuses))
    lines = [_header(statuses, column, chosen)]
    states = [display_state(status) for status in statuses]
    lines.append(
        (
            (text.fit("state", LABEL_WIDTH), "dim"),
            *((text.fit(f"{state.glyph} {state.label}", column - 1) + " ", state.role) for state in states),
        )
    )
    for metric in METRICS:
        if metric.name == "state":
            continue
        values = [
            scores[at] if metric.name == "posture" else None if state.no_data else metric.value(status, None)
            for at, (status, state) in enumerate(zip(statuses, states, strict=True))
        ]
        if any(values) or (metric.name != "loss" and 0 in values):
            lines.append(_row(metric, values, column))
    return lines


def _header(statuses: Sequence[Status], column: int, chosen: int) -> StyledText:
    parts: list[Span] = [(text.fit("", LABEL_WIDTH), "header")]
    for number, status in enumerate(statuses):
        left, right = ("[", "]") if number == chosen else ("", "")
        words = text.plain(status.node.name)
        space = column - 3 - len(left + right)
        words = words if text.width(words) <= space else text.fit(words, space)
        parts.append((text.fit(f"{left}{LETTERS[number]} {words}{right}", column), curve_role(number)))
    return tuple(parts)


def _row(metric: DisplayMetric, values: Sequence[float | None], column: int) -> StyledText:
    known = [value for value in values if value is not None]
    median = statistics.median(known)
    best = _best(metric, known)
    parts: list[Span] = [(text.fit(metric.title, LABEL_WIDTH), "dim")]
    width = min(_VALUE_WIDTH, column - 1)
    for value in values:
        shown = text.fit(metric.form(value), width, right=True)
        parts.append((shown, "faint" if value is None else "text"))
        words = ""
        role = "dim"
        if value is not None and len(known) > 1:
            if value == best:
                words = f" {BEST}"
                role = "ok"
            else:
                words = f" {difference(metric, value, median)}"
                role = _difference_role(metric, value, median)
        parts.append((text.fit(words, column - width - 1) + " ", role))
    return tuple(parts)


def _best(metric: DisplayMetric, known: Sequence[float]) -> float | None:
    """None if the metric has no bad direction or all values are equal."""
    if not metric.bad or max(known) == min(known):
        return None
    return min(known) if metric.bad == "high" else max(known)


def difference(metric: DisplayMetric, value: float, median: float) -> str:
    """The distance from the median: in points for bounded metrics, otherwise as a factor. Empty if negligible."""
    if metric.high is not None:
        points = round(value - median)
        return f"{points:+d}".replace("-", "−") if points else ""
    if value <= 0 or median <= 0:
        return ""
    if value >= median:
        return f"×{_format_factor(value / median)}" if value / median >= 1.1 else ""
    return f"÷{_format_factor(median / value)}" if median / value >= 1.1 else ""


def _format_factor(ratio: float) -> str:
    return f"{ratio:.1f}" if ratio < 10 else text.number(float(round(ratio))) if ratio < 10_000 else "9999"


def _difference_role(metric: DisplayMetric, value: float, median: float) -> str:
    if not metric.bad:
        return "dim"
    worse = value > median if metric.bad == "high" else value < median
    if metric.high is not None:
        far = abs(value - median) >= OUTLIER_SHARE * (metric.high - metric.low)
    else:
        far = max(value, median) >= OUTLIER_FACTOR * min(value, median)
    return "warning" if worse and far else "dim"


# ---- facts ----


def fact_rows(statuses: Sequence[Status], width: int) -> list[StyledText]:
    """One row per differing fact, then the names of identical ones. Lists omit the items that all nodes share."""
    column = _column_width(width, len(statuses))
    lines: list[StyledText] = []
    same: list[str] = []
    for title, read in _FACTS:
        values = [text.plain(read(status.facts)) if status.facts is not None else "" for status in statuses]
        _add_fact(lines, same, title, values, column, words=title == "supports")
    _add_fact(lines, same, "groups", [" ".join(status.node.groups) for status in statuses], column, words=True)
    names = dict.fromkeys(name for status in statuses for name in status.node.labels)
    for name in names:
        _add_fact(lines, same, text.plain(name), [status.node.labels.get(name, "") for status in statuses], column)
    if not lines:
        lines.append((("no known differences", "dim"),))
    if same:
        rest = text.wrap(f"identical: {', '.join(same)}", max(8, width))
        lines += [((line, "faint"),) for line in rest]
    return lines


def _add_fact(
    lines: list[StyledText], same: list[str], title: str, values: Sequence[str], column: int, words: bool = False
) -> None:
    known = [value for value in values if value]
    if not known:
        return
    if len(known) == len(values) and len(set(values)) == 1:
        same.append(title)
        return
    common, times = Counter(known).most_common(1)[0]
    shown = list(values)
    if words:
        everywhere = set.intersection(*({*value.split()} for value in known))
        shown = [" ".join(word for word in value.split() if word not in everywhere) for value in values]
    parts: list[Span] = [(text.fit(title, LABEL_WIDTH), "dim")]
    for value, detail in zip(values, shown, strict=True):
        if not value:
            parts.append((text.fit(text.UNKNOWN, column), "faint"))
        elif value == common and times > 1:
            parts.append((text.fit(f"  {detail}", column - 1) + " ", "text"))
        else:
            parts.append((text.fit(f"{DIFFERS} {detail}", column - 1) + " ", "accent"))
    lines.append(tuple(parts))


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
    BINDINGS: ClassVar[list[BindingType]] = [*bindings("compare")]
    plots: PagePlots
    HORIZONTAL_BREAKPOINTS = [(0, "-narrow"), (70, "-medium"), (120, "-wide"), (200, "-huge")]  # noqa: RUF012 - as declared by Textual

    def __init__(self, names: Sequence[str]) -> None:
        super().__init__()
        self.names = list(names)
        self.chosen = 0
        """The index of the selected node."""
        self._plots = {
            metric.name: Plot(build_chart(metric), id=f"plot-{metric.name.replace('.', '-')}")
            for metric in WITH_HISTORY
        }
        self.plots = PagePlots(self, self._request_plots, self._draw_plots)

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
        yield TextLine("raised", cut=True, id="summary")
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
        self.update_view(True)
        self.plots.draw()

    def update_view(self, changed: bool) -> None:
        context = self.context
        names = [name for name in self.names if name in context.fleet.nodes]
        if not names:
            context.app.warn("the compared nodes are no longer in the inventory")
            self.action_back()
            return
        self.names, self.chosen = names, names.index(self.node) if self.node in names else 0
        statuses = [context.feed.fresh_status(name) for name in self.names]
        scores = [context.posture.score(name) for name in self.names]
        legend = format_legend(names, [display_state(status) for status in statuses], self.size.width, self.chosen)
        self.query_one("#summary", TextLine).show((legend, self.status_chunks()))
        self.plots.update(changed)
        body = self.query_one(CompareBody)
        plots = self.query_one("#plots")
        if (body.children[0] is plots) == context.time_view.is_default:  # once the user asks for them, they come first
            body.sort_children(key=lambda child: (child is plots) == context.time_view.is_default)
        chosen = self.chosen
        self.query_one("#values", Panel).show(lambda width: value_rows(statuses, scores, width, chosen))
        self.query_one("#facts", Panel).show(lambda width: fact_rows(statuses, width))

    def _request_plots(self) -> PlotRequest:
        cells = min((plot.cells for plot in self._plots.values() if plot.display and plot.cells), default=0)
        return PlotRequest(tuple(self.names), list_series(*self._plots), cells)

    def _draw_plots(self) -> None:
        timeline = self.plots.timeline
        axis = self.plots.build_axis(self.names, self.node)
        for metric, plot in self._plots.items():
            curves = [
                Curve(
                    "",
                    timeline.track(name, metric),
                    curve_role(at),
                    LETTERS[at],
                    timeline.track(name, "loss" * (metric == "rtt")).means,
                )
                for at, name in enumerate(self.names)
            ]
            curves.append(curves.pop(self.chosen))  # on top
            plot.display = metric == "cpu" or any(curve.track.means or curve.loss for curve in curves)
            plot.show(curves, axis, self.plots.note)

    # ---- keys ----

    def action_pick_left(self) -> None:
        self._pick(-1)

    def action_pick_right(self) -> None:
        self._pick(1)

    def _pick(self, step: int) -> None:
        self.chosen = (self.chosen + step) % len(self.names)
        self.update_view(False)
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
        self.update_view(False)

    def action_back(self) -> None:
        if self.is_active:  # the key may repeat before the screen closes
            self.dismiss(None)
