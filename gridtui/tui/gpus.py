"""The GPU board. It shows the monitor's samples, so it sends no query of its own.

A card is one GPU of a node. Its holders are the processes that use it, or the jobs that have reserved it. A span is a
text and its role, which decides the colour. A chunk (`StyledText`) is a tuple of spans. `TextLine.show` takes a pair
for each line: the chunks on the left, and those on the right. `text.plain` sanitises text that comes from a node.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from textual import on
from textual.app import ComposeResult
from textual.binding import BindingType
from textual.containers import Horizontal

from ..fleet.gpus import HIDDEN, HIDDEN_NOTE, Board, Card, format_holder, list_cards
from ..model import State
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
"""The lines of the screen that hold neither cards, processes nor plots."""
MIN_PLOT_HEIGHT = 7
MAX_PLOT_HEIGHT = 16
_MIN_WIDTH_FOR_TEMPERATURE = 120
_CHARTS = {
    "gpu": Chart("load", text.percent, high=100.0),
    "gpu.mem.used": Chart("memory", text.percent, high=100.0),
    "gpu.temp": Chart("temperature", text.degrees, high=100.0),
}
"""The plots, by their metric. The history of one card's metric is the series `METRIC:CARD`, such as `gpu.temp:0`."""
_STATES = {
    "free": ("○", "ok"),
    "busy": ("●", "text"),
    "idle": ("◐", "warning"),
    "broken": ("✖", "critical"),
    "integrated": ("·", "dim"),
}
"""The glyph and the role of each state of a card."""
_NOTE_ROLES = {State.OK: "dim", State.WARNING: "warning"}
"""The role of a card's note, by the card's health. In any other state, it is "critical"."""
_CURVE_ROLE = "flow3"
"""The middle one of the theme's colours for amounts."""
_LEGEND_NAME_WIDTH = 16


def _format_state(card: Card) -> Span:
    glyph, role = _STATES[card.state]
    return f"{glyph} {card.format_state()}", role


def _format_load(card: Card) -> Span:
    load, _, _ = card.format_values()
    return load, "text"


def _format_memory(card: Card) -> Span:
    _, memory, _ = card.format_values()
    return memory, "text"


def _format_temperature(card: Card) -> Span:
    _, _, temperature = card.format_values()
    return temperature, "text"


def _format_commands(card: Card) -> Span:
    """Return the commands that run on a card. A note, such as the card's problem, takes their place."""
    note = card.describe()
    if note:
        return note, _NOTE_ROLES.get(card.gpu.state, "critical")

    commands = []
    for holder in card.holders:
        *_, job, command = format_holder(holder)
        commands.append(f"job {job}: {command}" if job else command)
    return "; ".join(commands), "dim"


def _format_users(card: Card) -> Span:
    """Return the users who run processes on a card or have reserved it, each once."""
    users = [process.user or HIDDEN for process in card.gpu.processes]  # the name is empty if we may not see it
    users += [user for _job, user in card.gpu.claims]  # the reservations
    return ", ".join(dict.fromkeys(users)), "accent"


COLUMNS: Sequence[TableColumn[Card]] = (
    TableColumn("NODE", lambda card: (card.node, "text"), min_width=12, has_names=True),
    TableColumn("GPU", lambda card: (card.label, "text"), right=True),
    TableColumn("STATE", _format_state),
    TableColumn("USER", _format_users, min_width=8),
    TableColumn("LOAD", _format_load, right=True, optional=True),
    TableColumn("MEMORY", _format_memory, right=True, optional=True),
    TableColumn("MODEL", lambda card: (card.gpu.name.removeprefix("NVIDIA "), "dim"), min_width=8, optional=True),
    TableColumn("TEMP", _format_temperature, right=True, optional=True),
    TableColumn("COMMAND", _format_commands, min_width=12, optional=True),
)


class GpusScreen(TablePage[Card]):
    """A page with one row per card. Below the table are the processes and the plots of the selected card."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("gpus")]
    DEFAULT_CSS = (
        "GpusScreen { "
        "#users { height: 1; } "
        "#holders { height: 0; } "
        "&.-tiny #users, &.-tiny #holders { display: none; } "
        "Plot { width: 1fr; height: 100%; } "
        "}"
    )
    plots: PagePlots
    """Loads the history that the plot widgets show."""
    breadcrumb = "gpus"

    def __init__(self, selected: str = "") -> None:
        """The cursor starts at the first card of the node `selected`, if that has one."""
        super().__init__(COLUMNS, key=lambda card: (card.node, card.label, card.gpu.key))
        self._first_node = selected
        self._board = Board(time=0.0, cards=())
        self._users = TextLine(surface="raised", cut=True, id="users")
        self._holders = TextLine(surface="raised", cut=True, id="holders")
        self._plot_widgets = {metric: Plot(chart) for metric, chart in _CHARTS.items()}
        self._plot_row = Horizontal(*self._plot_widgets.values())
        self.plots = PagePlots(self, request=self._request_plots, on_draw=self._draw_plots)

    def compose(self) -> ComposeResult:
        """Insert our widgets among those of a `TablePage`: the users above the table, and the others below it."""
        summary, table, *rest = super().compose()
        yield from (summary, self._users, table, self._holders, self._plot_row, self.plots.bar, *rest)

    def on_mount(self) -> None:
        self.update_view(changed=True)
        nodes = [card.node for card in self.rows]
        if self._first_node in nodes:
            self.table.move_cursor(nodes.index(self._first_node))

    def update_view(self, changed: bool) -> None:
        """Show the latest samples. `changed` is true if the state of a node has changed, and not only numbers."""
        board = self._collect_board()
        if board != self._board or not self.rows:  # an empty table needs `set_rows` too, to get its text
            self._board = board
            self.set_rows(board.cards, empty="no node has reported a GPU")
        else:
            self.show()  # for the clock and the number of alerts
        self._size_plots(len(board.cards))
        self.plots.update(changed)

    def _collect_board(self) -> Board:
        """Collect the cards of the nodes that are up, and the errors of the nodes that have cards but are down."""
        fleet = self.context.fleet
        cards = []
        down = {}
        for name in fleet.nodes:
            status = fleet.live.status(name)
            if not status.sample:
                continue
            node_cards = list_cards(name, status.sample.parts)
            if status.reach.up:
                cards += node_cards
            elif node_cards:  # the last sample says nothing about now
                down[name] = status.reach.error
        # The time is always 0, so that two boards with the same content are equal.
        return Board(time=0.0, cards=cards, unreachable=down)

    def _size_plots(self, card_count: int) -> None:
        """Give the plots the lines that the table does not need, and hide them if those are too few."""
        room = self.size.height - OTHER_LINES - MAX_PROCESS_LINES
        height = min(MAX_PLOT_HEIGHT, room - card_count)
        if not self.context.time_view.is_default:
            # The user has zoomed or moved the plots, and so wants to see them. The table may shrink to two rows.
            height = max(height, min(MIN_PLOT_HEIGHT, room - 2))

        is_visible = height >= MIN_PLOT_HEIGHT and card_count > 0
        self._plot_row.display = is_visible
        self.plots.bar.display = is_visible
        self._plot_row.styles.height = max(0, height)
        self._plot_widgets["gpu.temp"].display = self.size.width >= _MIN_WIDTH_FOR_TEMPERATURE

    def _request_plots(self) -> PlotRequest:
        """Return which history the plots need: that of the selected card, or none while they are hidden."""
        card = self.table.selected
        if not card or not self._plot_row.display:
            return PlotRequest()
        series = frozenset(f"{metric}:{card.label}" for metric in _CHARTS)
        narrowest_width = min(plot.cells for plot in self._plot_widgets.values() if plot.display)
        return PlotRequest(nodes=(card.node,), series=series, cells=narrowest_width)

    def _draw_plots(self) -> None:
        """Give each plot the history that `self.plots` has loaded for the selected card."""
        card = self.table.selected
        if not card:
            return
        axis = self.plots.build_axis([card.node])
        name = text.fit_name(card.node, _LEGEND_NAME_WIDTH).rstrip() + text.plain(f" GPU {card.label}")
        for metric, plot in self._plot_widgets.items():
            track = self.plots.timeline.track(card.node, f"{metric}:{card.label}")
            plot.show([Curve(name, track, role=_CURVE_ROLE)], axis, self.plots.note)

    def summary(self) -> list[StyledText]:
        """Return the first line: the number of cards in each state, and the nodes with cards that are down."""
        board = self._board
        chunks: list[StyledText] = [(("gpus ", "title"), (board.summarise(), "text"))]
        if board.unreachable:
            names = self.context.fleet.fold(board.unreachable)  # such as `gpu[01-04]`
            chunks.append(((text.plain(f"down: {names}"), "warning"),))
        return chunks

    def show(self) -> None:
        self._show_users()
        self._show_holders()
        super().show()

    def _show_users(self) -> None:
        """Above the table, show how many cards each user has, and how many of them are idle."""
        chunks: list[StyledText] = []
        for total in self._board.total_users():
            idle = f" ({total.idle} idle)" if total.idle else ""
            chunks.append(((text.plain(total.user), "accent"), (f" {total.cards}", "text"), (idle, "warning")))
        if not chunks:
            note = "no card is in use" if self._board.is_unused else "cannot tell who uses the cards"
            chunks.append(((note, "dim"),))
        self._users.show((chunks, ()))

    @on(Lines.Moved)
    def _show_holders(self) -> None:
        """Below the table, show the processes and the plots of the selected card."""
        self.plots.update()  # loads the history if another card is selected now
        selected = self.table.selected
        holders = selected.holders if selected else []
        lines: list[StyledText] = []
        for holder in holders[:MAX_PROCESS_LINES]:
            user, pid, memory, age, job, command = format_holder(holder)
            values = f" {pid:>7} {memory:>8} {age:>11}  "
            if job:
                values += f"job {job}  "
            lines.append(((text.fit(text.plain(user), 10), "accent"), (values, "text"), (text.plain(command), "dim")))

        # The height is the same for all cards, so that the table does not move with the cursor.
        most_holders = max((len(card.holders) for card in self.rows), default=0)
        height = min(MAX_PROCESS_LINES, most_holders)
        self._holders.styles.height = height
        while len(lines) < height:
            lines.append(())  # an empty line
        rows = [([line], ()) for line in lines[:height]]  # one chunk on the left, and none on the right
        self._holders.show(*rows)

    def search_text(self, row: Card) -> str:
        return f"{super().search_text(row)} {row.gpu.name}"

    def default_detail(self) -> list[StyledText]:
        """Describe the selected card: its name, a note, how many processes are not shown, and its model."""
        card = self.table.selected
        if card is None:
            return []
        note = card.describe()
        has_hidden_users = any(not process.user for process in card.gpu.processes)
        if not note and has_hidden_users:
            note = HIDDEN_NOTE.format(card.node)  # says why the node does not show their names
        not_shown = len(card.holders) - MAX_PROCESS_LINES
        more = f"{not_shown} more processes" if not_shown > 0 else ""

        spans = ((f"{card.node} GPU {card.label}", "strong"), (note, "warning"), (more, "text"), (card.gpu.name, "dim"))
        return [((text.plain(content), role),) for content, role in spans if content]

    @property
    def selected_nodes(self) -> Sequence[str]:
        card = self.table.selected
        return [card.node] if card else []

    def applies(self, action: str) -> bool:
        """Whether an action would do anything now. The key bar and the menu hide the others."""
        card = self.table.selected
        if action == "show_holder":
            return card is not None and bool(card.gpu.processes)
        if action in ("submit_here", "show_node", "logs"):
            return card is not None
        return True

    @on(Lines.Chosen)
    def action_show_holder(self) -> None:
        """Open the list of processes at the one that uses most of the selected card's memory."""
        card = self.table.selected
        if card and card.gpu.processes and not self.context.refuses("processes"):  # it is refused in a replay
            largest = max(card.gpu.processes, key=lambda process: process.memory or 0)
            self.context.navigator.open_processes([card.node], search=str(largest.pid))

    def action_logs(self) -> None:
        self.context.navigator.open_logs(self.selected_nodes)

    def action_show_node(self) -> None:
        card = self.table.selected
        if card:
            self.context.navigator.open_node(card.node)

    def action_submit_here(self) -> None:
        """Open the form for a job on the selected card."""
        from .jobs.forms import SubmitForm

        card = self.table.selected
        if not card:
            return
        if card.gpu.problem:
            self.show_message(f"GPU {card.label} gets no jobs: {card.gpu.problem}", role="warning")
        else:
            SubmitForm(self.context).open(node=card.node, gpu=card.label)
