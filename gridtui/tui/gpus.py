"""The GPU board. It shows the monitor's samples, so it sends no query of its own."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from textual import on
from textual.app import ComposeResult
from textual.binding import BindingType
from textual.containers import Horizontal

from ..fleet.gpus import HIDDEN, HIDDEN_NOTE, Board, Card, format_holder, list_cards
from .actions import bindings
from .history.plots import PagePlots, PlotRequest
from .kit import text
from .kit.bars import TextLine
from .kit.chart import Chart, Curve
from .kit.lines import Lines
from .kit.plot import Plot
from .kit.table import TableColumn
from .kit.text import Span, StyledText
from .page import TablePage

MAX_PROCESS_LINES = 4
OTHER_LINES = 7
MIN_PLOT_HEIGHT = 7
MAX_PLOT_HEIGHT = 16
_CHARTS = {
    "gpu": Chart("load", text.percent, 100.0),
    "gpu.mem.used": Chart("memory", text.percent, 100.0),
    "gpu.temp": Chart("temperature", text.degrees, 100.0),
}
_STATES = {
    "free": ("○", "ok"),
    "busy": ("●", "text"),
    "idle": ("◐", "warning"),
    "broken": ("✖", "critical"),
    "integrated": ("·", "dim"),
}


def _format_state(card: Card) -> Span:
    glyph, role = _STATES[card.state]
    return f"{glyph} {card.format_state()}", role


def _format_commands(card: Card) -> Span:
    note = card.describe()
    if note:
        return note, {0: "dim", 1: "warning"}.get(card.gpu.state, "critical")
    return "; ".join(
        f"job {cells[4]}: " * bool(cells[4]) + cells[5] for cells in map(format_holder, card.holders)
    ), "dim"


def _format_users(card: Card) -> Span:
    users = [process.user or HIDDEN for process in card.gpu.processes] + [user for _, user in card.gpu.claims]
    return ", ".join(dict.fromkeys(users)), "accent"


COLUMNS: Sequence[TableColumn[Card]] = (
    TableColumn("NODE", lambda card: (card.node, "text"), min_width=12),
    TableColumn("GPU", lambda card: (card.label, "text"), right=True),
    TableColumn("STATE", _format_state),
    TableColumn("USER", _format_users, min_width=8),
    TableColumn("LOAD", lambda card: (card.format_values()[0], "text"), right=True, optional=True),
    TableColumn("MEMORY", lambda card: (card.format_values()[1], "text"), right=True, optional=True),
    TableColumn("MODEL", lambda card: (card.gpu.name.removeprefix("NVIDIA "), "dim"), min_width=8, optional=True),
    TableColumn("TEMP", lambda card: (card.format_values()[2], "text"), right=True, optional=True),
    TableColumn("COMMAND", _format_commands, min_width=12, optional=True),
)


class GpusScreen(TablePage[Card]):
    """One row per card, and below them the processes of the selected one."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("gpus")]
    DEFAULT_CSS = "GpusScreen { #users { height: 1; } #holders { height: 0; } &.-tiny #users, &.-tiny #holders { display: none; } Plot { width: 1fr; height: 100%; } }"
    plots: PagePlots
    breadcrumb = "gpus"

    def __init__(self) -> None:
        super().__init__(COLUMNS, lambda card: (card.node, card.label, card.gpu.key))
        self._board = Board(0.0, ())
        self._users = TextLine("raised", cut=True, id="users")
        self._holders = TextLine("raised", cut=True, id="holders")
        self._plots = {metric: Plot(chart) for metric, chart in _CHARTS.items()}
        self._graphs = Horizontal(*self._plots.values())
        self.plots = PagePlots(self, self._request_plots, self._draw_plots)

    def compose(self) -> ComposeResult:
        summary, table, *rest = super().compose()
        yield from (summary, self._users, table, self._holders, self._graphs, self.plots.bar, *rest)

    def on_mount(self) -> None:
        self.update_view(True)

    def update_view(self, changed: bool) -> None:
        fleet = self.context.fleet
        cards = []
        down = {}
        for name in fleet.nodes:
            status = fleet.live.status(name)
            if status.sample and (node_cards := list_cards(name, status.sample.parts)):
                if status.reach.up:
                    cards += node_cards
                else:  # the last sample says nothing about now
                    down[name] = status.reach.error
        board = Board(0.0, cards, down)
        if board != self._board or not self.rows:
            self._board = board
            self.set_rows(cards, "no node has reported a GPU")
        room = self.size.height - OTHER_LINES - MAX_PROCESS_LINES
        lines = min(MAX_PLOT_HEIGHT, room - len(cards))
        if not self.context.time_view.is_default:  # the user has asked for them
            lines = max(lines, min(MIN_PLOT_HEIGHT, room - 2))
        self._graphs.display = self.plots.bar.display = lines >= MIN_PLOT_HEIGHT and bool(cards)
        self._graphs.styles.height = max(0, lines)
        self._plots["gpu.temp"].display = self.size.width >= 120
        self.plots.update(changed)

    def _request_plots(self) -> PlotRequest:
        card = self.table.selected
        if not card or not self._graphs.display:
            return PlotRequest()
        series = frozenset(f"{metric}:{card.label}" for metric in _CHARTS)
        return PlotRequest((card.node,), series, min(plot.cells for plot in self._plots.values() if plot.display))

    def _draw_plots(self) -> None:
        card = self.table.selected
        if card:
            axis = self.plots.build_axis([card.node])
            for metric, plot in self._plots.items():
                track = self.plots.timeline.track(card.node, f"{metric}:{card.label}")
                plot.show([Curve(text.plain(f"{card.node} GPU {card.label}"), track, "flow3")], axis, self.plots.note)

    def summary(self) -> list[StyledText]:
        board = self._board
        fold = self.context.fleet.fold
        chunks: list[StyledText] = [(("gpus ", "title"), (board.summarise(), "text"))]
        return chunks + [((text.plain(f"down: {fold(board.unreachable)}"), "warning"),)] * bool(board.unreachable)

    def show(self) -> None:
        users: list[StyledText] = [
            (
                (text.plain(user.user), "accent"),
                (f" {user.cards}", "text"),
                (f" ({user.idle} idle)" * bool(user.idle), "warning"),
            )
            for user in self._board.total_users()
        ]
        self._users.show((users or [(("no card is in use", "dim"),)], ()))
        self._show_holders()
        super().show()

    @on(Lines.Moved)
    def _show_holders(self) -> None:
        self.plots.update()
        card = self.table.selected
        holders = card.holders if card else []
        lines: list[StyledText] = []
        for user, pid, memory, age, job, command in map(format_holder, holders[:MAX_PROCESS_LINES]):
            values = f" {pid:>7} {memory:>8} {age:>11}  " + f"job {job}  " * bool(job)
            lines.append(((text.fit(text.plain(user), 10), "accent"), (values, "text"), (text.plain(command), "dim")))
        # A constant height, so that the table does not move with the cursor.
        height = min(
            MAX_PROCESS_LINES, max((len(card.gpu.processes or card.gpu.claims) for card in self.rows), default=0)
        )
        self._holders.styles.height = height
        self._holders.show(*(([line], ()) for line in [*lines, *[()] * height][:height]))

    def search_text(self, row: Card) -> str:
        return f"{super().search_text(row)} {row.gpu.name}"

    def default_detail(self) -> list[StyledText]:
        card = self.table.selected
        if card is None:
            return []
        hidden = any(not process.user for process in card.gpu.processes)
        note = card.describe() or HIDDEN_NOTE.format(card.node) * hidden
        more = len(card.holders) - MAX_PROCESS_LINES
        spans = (
            (f"{card.node} GPU {card.label}", "strong"),
            (note, "warning"),
            (f"{more} more processes" * (more > 0), "text"),
            (card.gpu.name, "dim"),
        )
        return [((text.plain(content), role),) for content, role in spans if content]

    @property
    def selected_nodes(self) -> Sequence[str]:
        card = self.table.selected
        return [card.node] if card else []

    def applies(self, action: str) -> bool:
        card = self.table.selected
        if action == "show_holder":
            return card is not None and bool(card.gpu.processes)
        return card is not None or action not in ("submit_here", "show_node", "logs")

    @on(Lines.Chosen)
    def action_show_holder(self) -> None:
        card = self.table.selected
        if card and card.gpu.processes and not self.context.refuses("processes"):
            largest = max(card.gpu.processes, key=lambda process: process.memory or 0)
            self.context.navigator.open_processes([card.node], str(largest.pid))

    def action_logs(self) -> None:
        self.context.navigator.open_logs(self.selected_nodes)

    def action_show_node(self) -> None:
        card = self.table.selected
        if card:
            self.context.navigator.open_node(card.node)

    def action_submit_here(self) -> None:
        from .jobs.forms import SubmitForm

        card = self.table.selected
        if card:
            if card.gpu.problem:
                self.show_message(f"GPU {card.label} gets no jobs: {card.gpu.problem}", "warning")
            else:
                SubmitForm(self.context).open("", card.node, card.label)
