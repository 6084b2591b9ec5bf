"""The systemd units and containers of some nodes, with the number of nodes in each state. Failed units come first.

A `Service` is a unit or a container on one node. The base class `SurveyPage` calls `fetch` for each node, and
`build_rows` with the replies. A span is a text with its role, which the theme turns into a colour.

On some nodes, only root can list certain containers. `HiddenContainers` knows these nodes, and handles the action
`sudo`, which asks for the password to list them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, cast

from textual.binding import BindingType

from ...errors import UsageError
from ...monitor.probes.services import CONTAINER, Service
from ..actions import bindings
from ..kit import text
from ..kit.table import TableColumn
from ..kit.text import Span, StyledText
from ..node.survey import SurveyPage
from ..node_actions import open_unit_logs
from . import usage
from .changes import ACTION_VERBS, HiddenContainers, ServiceKeys, describe_effect, label_unit
from .sorting import Sorting
from .unit_screen import StateStyle, UnitScreen, style_state


@dataclass(slots=True)
class UnitSummary:
    """A row of the table: one unit on all nodes that have it."""

    name: str
    variants: dict[Service, list[str]] = field(default_factory=dict)
    """The nodes, grouped by their listing of this unit."""

    @property
    def label(self) -> str:
        return label_unit(self.name)

    @property
    def worst(self) -> Service:
        """The variant with the worst state. Styles are ordered, and that of `failed` is the smallest."""
        return min(self.variants, key=lambda service: style_state(service.state))

    @property
    def states(self) -> list[str]:
        """The states that the unit has on its nodes, the worst first."""
        return sorted({service.state for service in self.variants}, key=style_state)

    def nodes(self, state: str = "") -> list[str]:
        """Return the nodes on which the unit has this state or, by default, all nodes that have the unit."""
        names: list[str] = []
        for service, nodes in self.variants.items():
            if not state or service.state == state:
                names += nodes
        return names

    def locate_usage(self) -> dict[str, list[str]]:
        """Return the nodes from which the figures of CPU and MEM come, and those that lack a figure, by a label."""
        most_cpu = usage.find_highest(service.cpu for service in self.variants)
        most_memory = usage.find_highest(service.memory for service in self.variants)
        labels: dict[str, list[str]] = {"most CPU": [], "most memory": [], "not measured": []}
        for service, nodes in self.variants.items():
            if most_cpu and service.cpu == most_cpu:
                labels["most CPU"] += nodes
            if most_memory and service.memory == most_memory:
                labels["most memory"] += nodes
            if usage.has_processes(service) and None in (service.cpu, service.memory):
                labels["not measured"] += nodes
        return {label: nodes for label, nodes in labels.items() if nodes}


def _state_cell(row: UnitSummary) -> Span:
    """Return a unit's worst state. For `active`, the detail says more, such as `running` or `exited`."""
    worst = row.worst
    style = style_state(worst.state)
    label = worst.detail if worst.state == "active" else worst.state
    return f"{style.glyph} {label}", style.role


def _boot_cell(row: UnitSummary) -> Span:
    """Return whether a unit starts at boot, such as `enabled`, or `mixed` if its nodes differ."""
    values = {service.boot for service in row.variants}
    return (values.pop(), "dim") if len(values) == 1 else ("mixed", "warning")


def _count_column(state: str) -> TableColumn[UnitSummary]:
    """Define the column with the number of nodes on which a unit has this state."""

    def format_cell(row: UnitSummary) -> Span:
        count = len(row.nodes(state))
        content = str(count) if count else ""
        return content, style_state(state).role

    return TableColumn(state.upper(), format_cell, right=True, optional=state != "failed")


_STATE_COLUMN = TableColumn("STATE", _state_cell)
_UNIT_COLUMN: TableColumn[UnitSummary] = TableColumn("UNIT", lambda row: (row.label, "text"), min_width=28)
_CONTAINER_COLUMNS: tuple[TableColumn[UnitSummary], ...] = (
    replace(_UNIT_COLUMN, min_width=38),  # the names of Compose are long, and differ at their end
    TableColumn("CPU", lambda row: usage.format_cpu(list(row.variants)), right=True),
    TableColumn("MEM", lambda row: usage.format_memory(list(row.variants)), right=True),
)
_COUNT_COLUMNS = tuple(map(_count_column, ("failed", "active", "inactive")))
_DETAIL_COLUMNS: tuple[TableColumn[UnitSummary], ...] = (
    TableColumn("AT BOOT", _boot_cell, min_width=8, optional=True),
    TableColumn("DESCRIPTION", lambda row: (row.worst.description, "dim"), optional=True),
)


def _rank_unit(row: UnitSummary) -> tuple[StateStyle, bool, bool, str]:
    """Return a sort key: the worst state first. Within a state, containers come first, then running units."""
    worst = row.worst
    is_container = bool(worst.engine)
    is_running = worst.detail == "running"
    return style_state(worst.state), not is_container, not is_running, row.label.lower()


_SORT_KEYS: Mapping[str, Callable[[UnitSummary], Any]] = {
    "STATE": _rank_unit,
    "UNIT": lambda row: row.label.lower(),
    "CPU": lambda row: usage.rank_highest_first(service.cpu for service in row.variants),
    "MEM": lambda row: usage.rank_highest_first(service.memory for service in row.variants),
}


class ServicesScreen(SurveyPage[UnitSummary, Sequence[Service]]):
    """The page that lists the units and containers of some nodes, with one row per unit."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("services")]
    names_targets = True
    INTERVAL = 30.0  # listing unit files can occupy systemd for a second
    EMPTY = "no units to show"

    def __init__(self, nodes: Sequence[str]) -> None:
        super().__init__(nodes, [_STATE_COLUMN, _UNIT_COLUMN], key=lambda row: row.name)
        self._sorting = Sorting(_SORT_KEYS, self._list_titles, on_change=self._sort_rows)
        self._counts: Counter[str] = Counter()
        """The number of units by their worst state."""
        self._notes: dict[str, str] = {}
        """For each node, why some of its units or containers cannot be listed, or ""."""

    @property
    def breadcrumb(self) -> str:
        return "services"

    def controllers(self) -> Sequence[object]:
        return [ServiceKeys(self.action_open_unit), HiddenContainers(self), self._sorting, *super().controllers()]

    @property
    def selected_nodes(self) -> Sequence[str]:
        row = self.table.selected
        return row.nodes() if row else ()

    def applies(self, action: str) -> bool:
        """Return whether an action makes sense now, so that its key is offered."""
        row = self.table.selected
        verb = ACTION_VERBS.get(action)  # such as `restart` for the action `restart_unit`
        if verb:
            # The effect is empty where the verb would change nothing.
            return row is not None and any(describe_effect(verb, service) for service in row.variants)
        if action == "sudo":
            return bool(HiddenContainers(self).nodes)
        if action in ("open_unit", "logs"):
            return row is not None
        return True

    async def fetch(self, node: str) -> Sequence[Service]:
        """Return a node's units and containers, and keep the note on what could not be listed."""
        services, note = await self.context.fleet.services.list_with_containers(node)
        self._notes[node] = note
        return cast("Sequence[Service]", services)

    def list_notes(self) -> Mapping[str, str]:
        """Return, by node, why its list is incomplete. If a node has two notes, the one from `fetch` wins."""
        notes = HiddenContainers(self).list_notes()  # each says which key lists root's containers too
        for node, note in self._notes.items():
            if note:
                notes[node] = note
        return notes

    def build_rows(self, replies: Mapping[str, Sequence[Service]], problems: Mapping[str, str]) -> list[UnitSummary]:
        """Merge the lists of all nodes into one sorted row per unit, and count the rows in each state."""
        units: dict[str, UnitSummary] = {}
        for node in self.nodes:
            for service in replies.get(node, ()):
                if service.name not in units:
                    units[service.name] = UnitSummary(service.name)
                units[service.name].variants.setdefault(service, []).append(node)

        self._counts = Counter(sorted((row.worst.state for row in units.values()), key=style_state))
        return self._sorting.sort(units.values())

    def _list_columns(self, rows: Sequence[UnitSummary]) -> list[TableColumn[UnitSummary]]:
        """Return the columns for these rows: CPU and MEM if a container runs, and counts if there are several nodes."""
        columns = [_STATE_COLUMN]
        if any(usage.has_processes(service) for row in rows for service in row.variants):
            columns += _CONTAINER_COLUMNS
        else:
            columns.append(_UNIT_COLUMN)
        if len(self.nodes) > 1:
            columns += _COUNT_COLUMNS
        return [*columns, *_DETAIL_COLUMNS]

    def _list_titles(self) -> list[str]:
        return [column.title for column in self._list_columns(self.rows)]

    def set_rows(self, rows: Sequence[UnitSummary], empty: str = "", cursor: int | None = None) -> None:
        columns = [self._sorting.mark(column) for column in self._list_columns(rows)]
        if columns != self.table.columns:
            self.table.set_columns(columns)
        super().set_rows(rows, empty, cursor)

    def _sort_rows(self) -> None:
        """Show the rows in a new order at once, with the cursor at the top."""
        self.set_rows(self._sorting.sort(self.rows), empty=self.EMPTY, cursor=0)
        self.rebuild()  # a thread may still be building rows in the old order

    def search_text(self, row: UnitSummary) -> str:
        return " ".join(
            f"{row.label} {service.state} {service.detail} {service.boot} {service.description}"
            for service in row.variants
        )

    def summary(self) -> list[StyledText]:
        """Return the top line: the numbers of units, containers and nodes, and of the units in each state."""
        # The name of a container has a prefix, as in `container:db`.
        container_count = sum(row.name.startswith(CONTAINER) for row in self.rows)
        total = text.plural(len(self.rows) - container_count, "unit")
        if container_count:
            total += ", " + text.plural(container_count, "container")

        covered_nodes = self.coverage()  # such as `on 9 of 12 nodes`
        chunks: list[StyledText] = [((total, "strong"),), covered_nodes]
        for state, count in self._counts.items():
            chunks.append(((f"{count} {state}", style_state(state).role),))
        return chunks

    def default_detail(self) -> list[StyledText]:
        """Return the line below the table: each state of the selected unit with its nodes, and where it uses most."""
        row = self.table.selected
        if row is None:
            return []
        chunks: list[StyledText] = []
        for state in row.states:
            nodes = text.plain(self.context.fleet.fold(row.nodes(state)))  # such as `web[01-03]`
            chunks.append(((f"{state} ", style_state(state).role), (nodes, "text")))
        if len(row.nodes()) > 1:
            for label, names in row.locate_usage().items():
                chunks.append(((f"{label} ", "dim"), (text.plain(self.context.fleet.fold(names)), "text")))
        return chunks

    def action_open_unit(self, verb: str = "") -> None:
        """Open the page of the selected unit. With a `verb` such as `restart`, that page proposes the change."""
        row = self.table.selected
        if row is None:
            return
        try:
            self.command_services(row.name, verb)
        except UsageError as error:
            self.context.app.warn(error)

    def command_services(self, unit: str, verb: str = "") -> None:
        """Open a unit's page, also for the typed command `:services UNIT`. Raises UsageError for an invalid name."""
        self.app.push_screen(UnitScreen(self.nodes, unit, verb, on_change=self.reload))

    def on_lines_chosen(self) -> None:
        self.action_open_unit()

    def action_logs(self) -> None:
        row = self.table.selected
        if row:
            open_unit_logs(self.context, self.targets, row.name)
