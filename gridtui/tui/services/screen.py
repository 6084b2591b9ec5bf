"""The units and containers of some nodes, with the number of nodes in each state. Failed units come first."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, cast

from textual.binding import BindingType

from ...errors import UsageError
from ...monitor.probes.services import CONTAINER, Service
from ..actions import bindings
from ..kit import text
from ..kit.table import TableColumn
from ..kit.text import Span, StyledText
from ..node.survey import SurveyPage
from .changes import ACTION_VERBS, HiddenContainers, ServiceKeys, describe_effect, open_unit_logs
from .unit_screen import UnitScreen, style_state


@dataclass(slots=True)
class UnitSummary:
    name: str
    variants: dict[Service, list[str]] = field(default_factory=dict)
    """The nodes, grouped by their listing of this unit."""

    @property
    def worst(self) -> Service:
        return min(self.variants, key=lambda service: style_state(service.state))

    @property
    def states(self) -> list[str]:
        return sorted({service.state for service in self.variants}, key=style_state)

    def nodes(self, state: str = "") -> list[str]:
        return [node for service, nodes in self.variants.items() if state in ("", service.state) for node in nodes]


def _state_cell(row: UnitSummary) -> Span:
    _, glyph, role = style_state(row.worst.state)
    return f"{glyph} {row.worst.detail if row.worst.state == 'active' else row.worst.state}", role


def _boot_cell(row: UnitSummary) -> Span:
    values = {service.boot for service in row.variants}
    return (values.pop(), "dim") if len(values) == 1 else ("mixed", "warning")


def _count_column(state: str) -> TableColumn[UnitSummary]:
    return TableColumn(state.upper(), lambda row: (str(len(row.nodes(state)) or ""), style_state(state)[2]), right=True)


def _columns(counts: bool) -> list[TableColumn[UnitSummary]]:
    return [
        TableColumn("STATE", _state_cell),
        TableColumn("UNIT", lambda row: (row.name, "text"), min_width=28),
        *map(_count_column, ("failed", "active", "inactive") if counts else ()),
        TableColumn("AT BOOT", _boot_cell, min_width=8, optional=True),
        TableColumn("DESCRIPTION", lambda row: (row.worst.description, "dim"), optional=True),
    ]


class ServicesScreen(SurveyPage[UnitSummary, Sequence[Service]]):
    BINDINGS: ClassVar[list[BindingType]] = [*bindings("services")]
    INTERVAL = 30.0  # listing unit files can occupy systemd for a second
    EMPTY = "no units to show"

    def __init__(self, nodes: Sequence[str]) -> None:
        super().__init__(nodes, _columns(len(nodes) > 1), lambda row: row.name)
        self._counts: Counter[str] = Counter()
        self._notes: dict[str, str] = {}

    @property
    def breadcrumb(self) -> str:
        return "services"

    def controllers(self) -> Sequence[object]:
        return [ServiceKeys(self.action_open_unit), HiddenContainers(self), *super().controllers()]

    @property
    def selected_nodes(self) -> Sequence[str]:
        row = self.table.selected
        return row.nodes() if row else ()

    def applies(self, action: str) -> bool:
        row = self.table.selected
        verb = ACTION_VERBS.get(action)
        if verb:
            return row is not None and any(describe_effect(verb, service) for service in row.variants)
        if action == "sudo":
            return bool(HiddenContainers(self).nodes)
        return row is not None or action not in ("open_unit", "logs")

    async def fetch(self, node: str) -> Sequence[Service]:
        services, self._notes[node] = await self.context.fleet.services.list_with_containers(node)
        return cast("Sequence[Service]", services)

    def list_notes(self) -> Mapping[str, str]:
        return HiddenContainers(self).list_notes() | {node: note for node, note in self._notes.items() if note}

    def build_rows(self, replies: Mapping[str, Sequence[Service]], problems: Mapping[str, str]) -> list[UnitSummary]:
        units: dict[str, UnitSummary] = {}
        for node in self.nodes:
            for service in replies.get(node, ()):
                if service.name not in units:
                    units[service.name] = UnitSummary(service.name)
                units[service.name].variants.setdefault(service, []).append(node)
        rows = sorted(
            units.values(),
            key=lambda row: (
                style_state(row.worst.state),
                not row.worst.engine,
                row.worst.detail != "running",
                row.name.lower(),
            ),
        )
        self._counts = Counter(row.worst.state for row in rows)
        return rows

    def search_text(self, row: UnitSummary) -> str:
        return " ".join(
            f"{service.name} {service.state} {service.detail} {service.boot} {service.description}"
            for service in row.variants
        )

    def summary(self) -> list[StyledText]:
        counts = [((f"{count} {state}", style_state(state)[2]),) for state, count in self._counts.items()]
        containers = sum(row.name.startswith(CONTAINER) for row in self.rows)
        total = text.plural(len(self.rows) - containers, "unit") + f", {text.plural(containers, 'container')}" * bool(
            containers
        )
        return [((total, "strong"),), self.coverage(), *counts]

    def default_detail(self) -> list[StyledText]:
        row = self.table.selected
        if row is None:
            return []
        fold = self.context.fleet.fold
        return [
            ((f"{state} ", style_state(state)[2]), (text.plain(fold(row.nodes(state))), "text")) for state in row.states
        ]

    def action_open_unit(self, verb: str = "") -> None:
        row = self.table.selected
        if row is None:
            return
        try:
            self.command_services(row.name, verb)
        except UsageError as error:
            self.context.app.warn(error)

    def command_services(self, unit: str, verb: str = "") -> None:
        self.app.push_screen(UnitScreen(self.nodes, unit, verb, self.reload))

    def on_lines_chosen(self) -> None:
        self.action_open_unit()

    def action_logs(self) -> None:
        row = self.table.selected
        if row:
            open_unit_logs(self.context, self.targets, row.name)
